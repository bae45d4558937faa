//! The request to an authentication service, and what its response means.

use std::net::IpAddr;

use clustermesh_api::manifest::{ExternalAuth, RequestVariable, RouteRule};
use http::header::{
    CONNECTION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, EXPECT, HOST, SET_COOKIE, TE,
    TRAILER, TRANSFER_ENCODING, UPGRADE, WWW_AUTHENTICATE,
};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::Denial;
use crate::head::header_value;
use crate::route::{Destination, Plan, Rule};
use crate::{head, path};

/// Longest wait for the service's response.
const TIMEOUT_MS: u64 = 30_000;

/// A request as its client has sent it. A rule with external authentication puts this into the request's extensions.
#[derive(Clone, Debug)]
pub struct Original {
    client: IpAddr,
    scheme: &'static str,
    host: String,
    authority: String,
    method: Method,
    uri: Uri,
}

impl Original {
    /// Notes a canonical request before any rewrite. `host` has no port.
    #[must_use]
    pub fn new<B>(request: &Request<B>, client: IpAddr, scheme: &'static str, host: &str) -> Self {
        Self {
            client,
            scheme,
            host: host.to_owned(),
            authority: head::host(request).to_owned(),
            method: request.method().clone(),
            uri: request.uri().clone(),
        }
    }

    /// The request as backends that decode or merge slashes read it. The service must admit these too, or `/admin%2Fx` would pass its rule for `/admin/`.
    #[must_use]
    pub fn other_readings(&self) -> Vec<Self> {
        let own = self.uri.path();
        let Some(plain) = path::with_plain_slashes(own) else {
            return Vec::new();
        };
        let merged = path::normalise_leniently(own).ok();
        let merged = merged.as_deref().filter(|of| *of != own && *of != plain);
        let paths = merged.into_iter().chain([plain.as_str()]);
        let uris = paths.filter_map(|of| head::with_path(&self.uri, of).ok());
        uris.map(|uri| Self {
            uri,
            ..self.clone()
        })
        .collect()
    }

    pub(crate) fn expand(&self, text: &str) -> Option<String> {
        let target = self.uri.path_and_query().map_or("/", PathAndQuery::as_str);
        RequestVariable::expand(text, |variable, into| match variable {
            RequestVariable::Scheme => into.push_str(self.scheme),
            RequestVariable::Host => into.push_str(&self.host),
            RequestVariable::Authority => into.push_str(&self.authority),
            RequestVariable::Method => escape(self.method.as_str(), into),
            RequestVariable::Target => into.push_str(target),
            RequestVariable::EscapedTarget => escape(target, into),
            RequestVariable::Client => into.push_str(&self.client.to_string()),
        })
    }
}

pub(crate) fn escape(text: &str, into: &mut String) {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~');
    into.extend(utf8_percent_encode(text, RESERVED));
}

/// Whether a header describes one message or connection, and so cannot move to another.
fn frames(name: &HeaderName) -> bool {
    [
        CONNECTION,
        CONTENT_LENGTH,
        EXPECT,
        TE,
        TRAILER,
        TRANSFER_ENCODING,
        UPGRADE,
    ]
    .contains(name)
}

/// Names of headers from a manifest.
#[derive(Debug)]
struct Names {
    are_all: bool,
    listed: Vec<HeaderName>,
}

impl Names {
    fn new(names: &[String]) -> Self {
        Self {
            are_all: names.iter().any(|name| name == "*"),
            listed: names.iter().filter_map(|name| name.parse().ok()).collect(),
        }
    }

    fn has(&self, name: &HeaderName) -> bool {
        (self.are_all || self.listed.contains(name)) && !frames(name)
    }
}

/// The external authentication of one rule.
#[derive(Debug)]
pub struct External {
    /// The timeout and the retries of the request to the service.
    pub rule: Box<Rule>,
    /// Its destination.
    pub plan: Plan,
    spec: ExternalAuth,
    request_headers: Names,
    response_headers: Names,
}

impl External {
    pub(super) fn new(spec: &ExternalAuth, namespace: &str) -> Self {
        let rule = RouteRule {
            timeout_ms: Some(TIMEOUT_MS),
            ..RouteRule::default()
        };
        Self {
            rule: Box::new(Rule::new(&rule, namespace, None)),
            plan: Plan::unfiltered(Destination::new(&spec.backend, namespace, None)),
            request_headers: Names::new(&spec.request_headers),
            response_headers: Names::new(&spec.response_headers),
            spec: spec.clone(),
        }
    }

    /// The request for the service. `None` if the client's values make an invalid one.
    #[must_use]
    pub fn request(&self, original: &Original, headers: &HeaderMap) -> Option<Request<()>> {
        let mut request = Request::new(());
        let target = PathAndQuery::try_from(original.expand(&self.spec.target)?).ok()?;
        *request.uri_mut() = target.into();
        *request.method_mut() = match &self.spec.method {
            Some(method) => method.parse().ok()?,
            None => original.method.clone(),
        };
        let asked = request.headers_mut();
        for (name, value) in headers {
            if self.request_headers.has(name) {
                asked.append(name, value.clone());
            }
        }
        asked.insert(HOST, original.authority.parse().ok()?);
        for (name, value) in &self.spec.set_headers {
            let name: HeaderName = name.parse().ok()?;
            remove_with_aliases(asked, &name);
            if !value.is_empty() {
                asked.insert(name, header_value(&original.expand(value)?)?);
            }
        }
        Some(request)
    }

    /// Whether the client gets the service's response as it is.
    #[must_use]
    pub fn relays(&self, status: StatusCode) -> bool {
        self.spec.relay_denials && status != StatusCode::OK
    }

    /// Removes what a client claims in the headers that backends trust as the service's.
    pub fn remove_claims(&self, request: &mut HeaderMap) {
        for name in &self.response_headers.listed {
            remove_with_aliases(request, name);
        }
    }

    /// Gives an admitted request the service's headers, and returns the service's cookies for the client.
    ///
    /// # Errors
    /// The service has not admitted the request.
    pub fn judge(
        &self,
        original: &Original,
        status: StatusCode,
        answer: &HeaderMap,
        request: &mut HeaderMap,
    ) -> Result<Vec<HeaderValue>, Denial> {
        let all = |name: HeaderName| Vec::from_iter(answer.get_all(name).iter().cloned());
        match (status, &self.spec.sign_in) {
            _ if status.is_success() && !self.relays(status) => {}
            (StatusCode::UNAUTHORIZED, None) => {
                return Err(Denial::Unauthorized(all(WWW_AUTHENTICATE)));
            }
            (StatusCode::UNAUTHORIZED, Some(url)) => {
                let location = original.expand(url).and_then(|url| header_value(&url));
                return Err(Denial::SignIn {
                    location: location.ok_or(Denial::Failed)?,
                    cookies: all(SET_COOKIE),
                });
            }
            (StatusCode::FORBIDDEN, _) => return Err(Denial::Forbidden),
            _ => return Err(Denial::Failed),
        }
        self.remove_claims(request);
        let is_copied = |name: &&HeaderName| {
            self.response_headers.has(name)
                && ![HOST, CONTENT_TYPE, CONTENT_ENCODING].contains(name)
        };
        for name in answer.keys().filter(is_copied) {
            remove_with_aliases(request, name);
            for value in answer.get_all(name) {
                request.append(name, value.clone());
            }
        }
        Ok(if self.spec.relay_denials {
            Vec::new()
        } else {
            all(SET_COOKIE)
        })
    }
}

/// CGI, WSGI and PHP read `X_User` and `X.User` as `X-User`.
fn remove_with_aliases(headers: &mut HeaderMap, name: &HeaderName) {
    fn folded(name: &HeaderName) -> impl Iterator<Item = Option<u8>> {
        let bytes = name.as_str().bytes();
        bytes.map(|byte| byte.is_ascii_alphanumeric().then_some(byte))
    }
    let aliases = headers.keys().filter(|of| folded(of).eq(folded(name)));
    for alias in Vec::from_iter(aliases.cloned()) {
        headers.remove(alias);
    }
}

//! Cross-origin resource sharing, as the Fetch standard and Gateway API's filter define it.

use clustermesh_api::manifest::RouteCors;
use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY,
};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};

const MAX_AGE_SECONDS_DEFAULT: u32 = 5;

/// The value of a header that lists names.
#[derive(Debug)]
enum Names {
    Any,
    Listed(Option<HeaderValue>),
}

impl Names {
    fn new(names: &[String]) -> Self {
        if names.iter().any(|name| name == "*") {
            return Self::Any;
        }
        Self::Listed(names.join(", ").parse().ok().filter(|_| !names.is_empty()))
    }

    /// With credentials, browsers take `*` for a name. So a wildcard repeats what was asked for.
    fn value(&self, any: impl FnOnce() -> Option<HeaderValue>) -> Option<HeaderValue> {
        match self {
            Self::Any => any(),
            Self::Listed(value) => value.clone(),
        }
    }
}

#[derive(Debug)]
pub(super) struct Cors {
    /// In lower case, and without a default port.
    origins: Vec<String>,
    has_credentials: bool,
    methods: Names,
    headers: Names,
    exposed: Names,
    max_age: HeaderValue,
}

fn normal(origin: &str) -> String {
    let origin = origin.to_ascii_lowercase();
    let port = match origin.split_once("://") {
        Some(("http", _)) => ":80",
        Some(("https", _)) => ":443",
        _ => "",
    };
    origin.trim_suffix(port).to_owned()
}

fn covers(pattern: &str, origin: &str) -> bool {
    let Some((scheme, end)) = pattern.split_once('*') else {
        return pattern == origin;
    };
    let labels = origin
        .strip_prefix(scheme)
        .and_then(|rest| rest.strip_suffix(end));
    let is_of_host = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    pattern == "*"
        || labels.is_some_and(|labels| !labels.is_empty() && labels.bytes().all(is_of_host))
}

impl Cors {
    pub(super) fn new(written: &RouteCors) -> Self {
        Self {
            origins: written.allow_origins.iter().map(|of| normal(of)).collect(),
            has_credentials: written.allow_credentials,
            methods: Names::new(&written.allow_methods),
            headers: Names::new(&written.allow_headers),
            exposed: Names::new(&written.expose_headers),
            max_age: written
                .max_age_seconds
                .unwrap_or(MAX_AGE_SECONDS_DEFAULT)
                .into(),
        }
    }

    /// The request's origin, if it is allowed.
    pub(super) fn origin(&self, request: &HeaderMap) -> Option<HeaderValue> {
        let origin = request.get(ORIGIN)?;
        let text = normal(origin.to_str().ok()?);
        let mut patterns = self.origins.iter();
        patterns
            .any(|pattern| covers(pattern, &text))
            .then(|| origin.clone())
    }

    /// The answer to a preflight request, which still needs [`Self::change_response`].
    pub(super) fn preflight<B>(&self, request: &Request<B>) -> Option<Response<&'static str>> {
        let asked = request.headers();
        let is_preflight = request.method() == Method::OPTIONS
            && asked.contains_key(ORIGIN)
            && asked.contains_key(ACCESS_CONTROL_REQUEST_METHOD);
        if !is_preflight {
            return None;
        }
        let mut response = Response::new("");
        *response.status_mut() = StatusCode::NO_CONTENT;
        if self.origin(asked).is_some() {
            let headers = response.headers_mut();
            for (names, question, answer) in [
                (
                    &self.methods,
                    ACCESS_CONTROL_REQUEST_METHOD,
                    ACCESS_CONTROL_ALLOW_METHODS,
                ),
                (
                    &self.headers,
                    ACCESS_CONTROL_REQUEST_HEADERS,
                    ACCESS_CONTROL_ALLOW_HEADERS,
                ),
            ] {
                if let Some(value) = names.value(|| asked.get(&question).cloned()) {
                    headers.insert(answer, value);
                }
            }
            headers.insert(ACCESS_CONTROL_MAX_AGE, self.max_age.clone());
        }
        Some(response)
    }

    /// Replaces what the backend allows. `origin` is the result of [`Self::origin`].
    pub(super) fn change_response(&self, origin: Option<&HeaderValue>, headers: &mut HeaderMap) {
        for name in [
            ACCESS_CONTROL_ALLOW_ORIGIN,
            ACCESS_CONTROL_ALLOW_CREDENTIALS,
        ] {
            headers.remove(name);
        }
        // Also without an origin, or a cache would give this response to a script that needs the headers.
        headers.append(VARY, HeaderValue::from_static("Origin"));
        let Some(origin) = origin else { return };
        let all = || {
            if !self.has_credentials {
                return Some(HeaderValue::from_static("*"));
            }
            let names = Vec::from_iter(headers.keys().map(|name| name.as_str()));
            names.join(", ").parse().ok()
        };
        if let Some(exposed) = self.exposed.value(all) {
            headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, exposed);
        }
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
        if self.has_credentials {
            headers.insert(
                ACCESS_CONTROL_ALLOW_CREDENTIALS,
                HeaderValue::from_static("true"),
            );
        }
    }
}

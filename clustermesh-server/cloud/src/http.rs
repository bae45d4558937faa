//! Requests to a provider, its endpoints and its answers.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use clustermesh_https::{Limits, Proxy};
use http::header::{HOST, RETRY_AFTER};
use http::{HeaderMap, Method, StatusCode, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::error::{invalid, unexpected};
use crate::{Environment, Error, ErrorKind, Settings};

/// Pages of one listing.
pub(crate) const PAGES_MAX: usize = 200;
pub(crate) const FORM: &str = "application/x-www-form-urlencoded";
const LIMITS: Limits = Limits {
    connect_timeout: Duration::from_secs(5),
    answer_timeout: Duration::from_secs(30),
    // A page of Azure NICs is the largest answer: each has up to 256 IP configurations.
    answer_bytes_max: 16 << 20,
};
const RETRY_AFTER_SECONDS_MAX: u64 = 600;

/// A base URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Endpoint {
    is_tls: bool,
    /// In lower case, and without brackets.
    host: String,
    port: u16,
    pub authority: String,
    /// Without a final slash.
    pub path: String,
}

impl Endpoint {
    /// For a service on this machine or its link, which has no TLS.
    pub fn local(url: &str) -> Result<Self, Error> {
        let parts = url
            .parse::<Uri>()
            .ok()
            .filter(|uri| uri.query().is_none())
            .and_then(|uri| {
                let is_tls = match uri.scheme_str()? {
                    "https" => true,
                    "http" => false,
                    _ => return None,
                };
                let authority = uri
                    .authority()
                    .filter(|authority| !authority.as_str().contains('@'))?;
                Some(Self {
                    is_tls,
                    host: authority
                        .host()
                        .trim_matches(['[', ']'])
                        .to_ascii_lowercase(),
                    port: authority
                        .port_u16()
                        .unwrap_or(if is_tls { 443 } else { 80 }),
                    authority: authority.to_string(),
                    path: uri.path().trim_end_matches('/').to_owned(),
                })
            });
        // The URL is not quoted: it may hold a password.
        parts.ok_or_else(|| invalid("an endpoint is not an HTTP URL without user and query"))
    }

    /// For a service that gets secrets over the network.
    pub fn remote(url: &str) -> Result<Self, Error> {
        let endpoint = Self::local(url)?;
        let is_loopback = endpoint
            .host
            .parse()
            .is_ok_and(|host: IpAddr| host.is_loopback());
        if endpoint.is_tls || is_loopback {
            return Ok(endpoint);
        }
        Err(invalid(format!(
            "endpoint {url} would get credentials in clear text, so it must use https"
        )))
    }

    /// The target of a URL in an answer. It gets our token, so it must lead to this endpoint.
    pub fn target_of(&self, link: &str) -> Result<String, Error> {
        let (base, _) = link.split_once('?').unwrap_or((link, ""));
        let linked = Self::local(base).ok().filter(|linked| {
            (linked.is_tls, &linked.host, linked.port) == (self.is_tls, &self.host, self.port)
        });
        let path = linked
            .as_ref()
            .and_then(|linked| linked.path.strip_prefix(&self.path));
        match path.filter(|path| path.starts_with('/')) {
            Some(path) => Ok(format!("{path}{}", &link[base.len()..])),
            None => Err(unexpected(format!(
                "the answer links to {base}, which is not the configured endpoint"
            ))),
        }
    }
}

/// Has no `Debug`: headers and body hold secrets.
pub(crate) struct Request<'a> {
    pub method: Method,
    pub endpoint: &'a Endpoint,
    /// Path and query below the endpoint.
    pub target: &'a str,
    pub headers: Vec<(&'static str, String)>,
    pub body: String,
}

impl<'a> Request<'a> {
    pub fn new(method: Method, endpoint: &'a Endpoint, target: &'a str) -> Self {
        Self {
            method,
            endpoint,
            target,
            headers: Vec::new(),
            body: String::new(),
        }
    }

    pub fn header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    pub fn body(self, content_type: &str, body: String) -> Self {
        Self {
            body,
            ..self.header("content-type", content_type)
        }
    }

    fn build(self) -> Result<http::Request<Bytes>, Error> {
        let Endpoint {
            is_tls,
            authority,
            path,
            ..
        } = self.endpoint;
        let scheme = if *is_tls { "https" } else { "http" };
        let mut builder = http::Request::builder()
            .uri(format!("{scheme}://{authority}{path}{}", self.target))
            // AWS's signature covers this spelling, and hyper would drop a default port.
            .header(HOST, authority)
            .header("user-agent", "clustermesh");
        // hyper sends no length for an empty body, but the metadata service of AWS wants one with PUT.
        if self.method == Method::PUT {
            builder = builder.header("content-length", self.body.len());
        }
        for (name, value) in self.headers {
            builder = builder.header(name, value);
        }
        let request = builder.method(self.method).body(Bytes::from(self.body));
        request.map_err(|error| unexpected(format!("cannot form the request: {error}")))
    }
}

pub(crate) struct Answer {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Answer {
    pub fn json(&self) -> Result<Value, Error> {
        serde_json::from_slice(&self.body).map_err(|_| unexpected("the answer is not JSON"))
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    pub fn retry_after(&self) -> Option<Duration> {
        let seconds: u64 = self.header(RETRY_AFTER.as_str())?.parse().ok()?;
        Some(Duration::from_secs(seconds.min(RETRY_AFTER_SECONDS_MAX)))
    }

    /// The error of a failed call. `known` is the kind that the provider's `code` stands for; else the status decides.
    pub fn failure(&self, known: Option<ErrorKind>, code: &str, text: &str) -> Error {
        let kind = known.unwrap_or(match self.status.as_u16() {
            401 => ErrorKind::Credentials,
            403 => ErrorKind::Denied,
            // A 404 of a proxy or a wrong endpoint has no code, and says nothing about a machine.
            404 if !code.is_empty() => ErrorKind::NotFound,
            409 | 412 => ErrorKind::Conflict,
            429 => ErrorKind::Throttled,
            408 | 500.. => ErrorKind::Unavailable,
            _ => ErrorKind::Unexpected,
        });
        let error = match code {
            "" => Error::new(kind, format!("the answer is {}", self.status)),
            _ => Error::reported(kind, code, text),
        };
        Error {
            retry_after: self.retry_after(),
            ..error
        }
    }
}

pub(crate) struct Client(clustermesh_https::Client);

impl Client {
    pub fn new(settings: &Settings, environment: &Environment) -> Self {
        let proxy = Proxy::new(
            settings.https_proxy.as_deref(),
            settings.no_proxy.as_deref(),
            |name| environment.get(name).map(str::to_owned),
        );
        Self(clustermesh_https::Client::new(
            settings.ca_file.clone(),
            proxy,
            LIMITS,
        ))
    }

    /// Returns any answer, whatever its status.
    pub async fn send(&self, request: Request<'_>) -> Result<Answer, Error> {
        use clustermesh_https::Error::{CaFile, ProxyUrl, TooLarge, Unavailable};
        let endpoint = request.endpoint;
        let answer = self.0.send(request.build()?).await.map_err(|error| {
            let kind = match error {
                CaFile(_) | ProxyUrl(_) => ErrorKind::Invalid,
                TooLarge(_) => ErrorKind::Unexpected,
                Unavailable(_) => ErrorKind::Unavailable,
            };
            Error::new(kind, error.to_string()).about(&endpoint.authority)
        });
        let (head, body) = answer?.into_parts();
        Ok(Answer {
            status: head.status,
            headers: head.headers,
            body,
        })
    }
}

pub(crate) fn too_many_pages() -> Error {
    unexpected(format!("a listing has more than {PAGES_MAX} pages"))
}

/// Percent-encodes all but the unreserved characters of RFC 3986.
pub(crate) fn encode(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

/// A query, or the body of a form.
pub(crate) fn form(pairs: &[(impl AsRef<str>, impl AsRef<str>)]) -> String {
    let pairs = pairs
        .iter()
        .map(|(name, value)| format!("{}={}", encode(name.as_ref()), encode(value.as_ref())));
    pairs.collect::<Vec<_>>().join("&")
}

/// The path of a resource whose ID matches `shape`, in which `*` is one name. Others choose the names, so none may
/// change the path's structure.
pub(crate) fn path(id: &str, shape: &str) -> Result<String, Error> {
    let fits = |(name, wanted): (&str, &str)| match wanted {
        "*" => !matches!(name, "" | "." | ".."),
        _ => name.eq_ignore_ascii_case(wanted),
    };
    let (names, wanted) = (id.split('/'), shape.split('/'));
    if names.clone().count() != wanted.clone().count() || !names.clone().zip(wanted).all(fits) {
        return Err(invalid(format!("{id:?} does not have the form {shape}")));
    }
    Ok(names.map(encode).collect::<Vec<_>>().join("/"))
}

/// A string in an answer; empty if it is missing.
pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// An array in an answer; empty if it is missing.
pub(crate) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_links_to_the_endpoint_itself_are_followed() {
        let endpoint = Endpoint::remote("https://api.test/base/").unwrap();
        assert_eq!(
            endpoint
                .target_of("https://API.test:443/base/a?b=c")
                .unwrap(),
            "/a?b=c"
        );
        for link in [
            "http://api.test/base/a",
            "https://api.test:444/base/a",
            "https://api.test.other.test/base/a",
            "https://api.test@other.test/base/a",
            "https://api.test/basement",
            "//other.test/base/a",
        ] {
            assert!(endpoint.target_of(link).is_err(), "{link}");
        }
    }

    #[test]
    fn credentials_leave_the_machine_only_over_tls() {
        assert!(Endpoint::remote("http://api.test").is_err());
        assert!(Endpoint::remote("http://[::1]:8").is_ok());
    }

    #[test]
    fn names_stay_names_in_a_path() {
        assert_eq!(path("a/b?c#%", "a/*").unwrap(), "a/b%3Fc%23%25");
        for id in ["a/..", "a/", "a/b/c", "x/b"] {
            assert!(path(id, "a/*").is_err(), "{id}");
        }
    }
}

//! Judges a request that nobody sends, for `explain` and `policy preview`. It takes the same steps as the proxy.

use std::fmt;

use http::Request;
use http::header::HOST;

use super::{Grant, Rules};
use crate::head;

/// A client's message that rules evaluate.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Sample {
    /// An HTTP request.
    Http(HttpSample),
    /// A TLS ClientHello with this server name; empty if it has none.
    ServerName(String),
}

/// The head of an HTTP request.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HttpSample {
    /// Such as `GET`.
    pub method: String,
    /// With the port, if the client names one; empty if there is none.
    pub host: String,
    /// Path and query.
    pub target: String,
    /// Names and values. `None` for a request from a flow, which has no headers and a [redacted](crate::redact) target.
    pub headers: Option<Vec<(String, String)>>,
}

/// The verdict on a [`Sample`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding<'a> {
    /// This grant allows it, by the entry of `requests` or `server_names` at this place.
    Allowed(&'a Grant, usize),
    /// The verdict depends on something that flows leave out.
    Unknown,
    /// No entry matches.
    Refused,
    /// The proxy would answer with status 400, for this reason.
    Malformed(String),
}

/// Keeps compiled patterns from one sample to the next.
#[derive(Debug, Default)]
pub struct DryRun(Rules);

impl Sample {
    /// The request of a flow.
    #[must_use]
    pub fn recorded(method: &str, url: &str) -> Self {
        let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
        let (host, target) = rest.split_at(rest.find(['/', '*']).unwrap_or(rest.len()));
        Self::Http(HttpSample {
            method: method.to_owned(),
            host: host.to_owned(),
            target: target.to_owned(),
            headers: None,
        })
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http(http) => write!(f, "{} {}{}", http.method, http.host, http.target),
            Self::ServerName(name) if name.is_empty() => f.write_str("TLS without a server name"),
            Self::ServerName(name) => write!(f, "TLS server name {name}"),
        }
    }
}

impl HttpSample {
    /// The request as rules see it.
    fn normalised(&self) -> Result<Request<()>, String> {
        // Only `CONNECT` has no path.
        let target = if self.target.is_empty() {
            &self.host
        } else {
            &self.target
        };
        let mut request = Request::builder().method(&*self.method).uri(target);
        if !self.host.is_empty() {
            request = request.header(HOST, &self.host);
        }
        for (name, value) in self.headers.iter().flatten() {
            request = request.header(name, value.as_bytes());
        }
        let mut request = request.body(()).map_err(|error| error.to_string())?;
        head::canonicalise(&mut request)
            .and_then(|()| head::normalise_path(&mut request))
            .map_err(|error| error.to_string())?;
        Ok(request)
    }
}

impl DryRun {
    /// Judges by the grants that cover the sample's connection.
    pub fn judge<'a>(&mut self, grants: &'a [Grant], sample: &Sample) -> Finding<'a> {
        match sample {
            Sample::Http(http) => match http.normalised() {
                Ok(request) => self.judge_request(grants, http, &request),
                Err(reason) => Finding::Malformed(reason),
            },
            Sample::ServerName(name) => {
                let name = super::normal_server_name(name);
                let found = grants.iter().find_map(|grant| {
                    let place = grant.server_names.iter().position(|of| of.matches(&name));
                    Some(Finding::Allowed(grant, place.filter(|_| !name.is_empty())?))
                });
                found.unwrap_or(Finding::Refused)
            }
        }
    }

    fn judge_request<'a>(
        &mut self,
        grants: &'a [Grant],
        sample: &HttpSample,
        request: &Request<()>,
    ) -> Finding<'a> {
        let (mut finding, none) = (Finding::Refused, Rules::default());
        for grant in grants {
            for (place, rule) in grant.requests.iter().enumerate() {
                let Ok(mut matcher) = self.0.compile(rule, &none) else {
                    continue;
                };
                if matcher.matches(request) {
                    return Finding::Allowed(grant, place);
                }
                if sample.headers.is_some() {
                    continue;
                }
                matcher.headers.clear();
                let reads_values = rule.path.contains(['=', ';']) || rule.path.contains("\\?");
                if reads_values && sample.target.contains('*') {
                    matcher.path = None;
                }
                if matcher.matches(request) {
                    finding = Finding::Unknown;
                }
            }
        }
        finding
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_api::manifest::{CiliumHttpRule, CiliumName};
    use proptest::prelude::*;

    use super::super::tests::{WEB, compiled, from, grant, request, rule};
    use super::*;
    use crate::redact;

    fn grants() -> Vec<Grant> {
        let with_key = CiliumHttpRule {
            headers: vec!["X-Key: 7".to_owned()],
            ..rule("POST", "/echo")
        };
        let mut all = grant(WEB, rule("GET", "/orders/.*"));
        all.requests
            .extend([with_key, rule("PUT", "/echo\\?id=[0-9]+")]);
        all.server_names.push(CiliumName {
            match_pattern: "*.example".to_owned(),
            ..CiliumName::default()
        });
        vec![all]
    }

    #[test]
    fn a_flow_decides_only_what_it_has_recorded() {
        let grants = grants();
        let recorded = Sample::recorded;
        let named = |name: &str| Sample::ServerName(name.to_owned());
        let allowed = Finding::Allowed(&grants[0], 0);
        for (sample, expected) in [
            (recorded("GET", "http://api//orders/7?a=*"), &allowed),
            (recorded("GET", "http://api/admin?a=*"), &Finding::Refused),
            (recorded("POST", "http://api/echo"), &Finding::Unknown),
            (recorded("PUT", "http://api/echo?id=*"), &Finding::Unknown),
            (recorded("CONNECT", "http://api:443"), &Finding::Refused),
            (named("Shop.example."), &allowed),
            (named("shop.test"), &Finding::Refused),
            (named(""), &Finding::Refused),
        ] {
            let found = DryRun::default().judge(&grants, &sample);
            assert_eq!(found, *expected, "{sample}");
        }
    }

    proptest! {
        #[test]
        fn it_agrees_with_the_proxy(
            method in "GET|POST|PUT",
            target in "(/(orders|echo|\\.\\.|7|%2F|)){1,3}(\\?id=[7x])?",
            key in "[78]",
        ) {
            let mut sent = request(&method, &target, &[("host", "api"), ("x-key", &key)]);
            let passes = head::normalise_path(&mut sent).is_ok()
                && compiled(grants()).0.allow(&from(WEB, [10, 2, 0, 4]), &sent);
            let (grants, mut run) = (grants(), DryRun::default());
            let recorded = Sample::recorded(&method, &redact::url("http", "api", &target));
            let described = Sample::Http(HttpSample {
                method,
                host: "api".to_owned(),
                target,
                headers: Some(vec![("X-Key".to_owned(), key)]),
            });
            let is_allowed = |finding: &Finding<'_>| matches!(finding, Finding::Allowed(..));
            prop_assert_eq!(is_allowed(&run.judge(&grants, &described)), passes);
            let of_flow = run.judge(&grants, &recorded);
            prop_assert!(of_flow == Finding::Unknown || is_allowed(&of_flow) == passes);
        }
    }
}

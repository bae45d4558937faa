//! Access control of a route's rule: source addresses, limits, basic and external authentication.

use std::collections::BTreeMap;

use ipnetwork::IpNetwork;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::proxy_route::is_default;
use super::{Reference, RouteService};

/// Checks that a request must pass before a backend gets it, in the order of the fields. Redirects and CORS preflights come first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct RouteAccess {
    /// Clients in these CIDRs get status 403.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(with = "Vec<String>")]
    pub deny: Vec<IpNetwork>,
    /// Clients outside these CIDRs get status 403. Empty: all are allowed.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(with = "Vec<String>")]
    pub allow: Vec<IpNetwork>,
    /// Clients in these CIDRs need no authentication.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(with = "Vec<String>")]
    pub trusted: Vec<IpNetwork>,
    /// A request with a longer body gets status 413. Left out or 0: no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub body_bytes_max: u64,
    /// Rate limits for each client address. Each node counts on its own.
    #[serde(skip_serializing_if = "is_default")]
    pub limits: Option<ClientLimits>,
    /// HTTP basic authentication. Backends do not get the header `Authorization`.
    #[serde(skip_serializing_if = "is_default")]
    pub basic: Option<BasicAuth>,
    /// A Service decides about each request.
    #[serde(skip_serializing_if = "is_default")]
    pub external: Option<ExternalAuth>,
}

/// Limits for each client address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClientLimits {
    /// Rules of one namespace share their counters if they name the same zone. They should then have the same limits.
    pub zone: String,
    /// At most two. A request must fit both.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rates: Vec<RateLimit>,
    /// Limit of concurrent requests. Left out or 0: none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub concurrent: u32,
    /// Clients in these CIDRs have no limits.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Vec<String>")]
    pub exempt: Vec<IpNetwork>,
    /// The status beyond a limit. Left out: 429.
    #[serde(default, skip_serializing_if = "is_default")]
    pub status: Option<u16>,
    /// All clients count together.
    #[serde(default, skip_serializing_if = "is_default")]
    pub shared: bool,
    /// Responses get `X-RateLimit-Limit`, `-Remaining` and `-Reset`, for the first rate.
    #[serde(default, skip_serializing_if = "is_default")]
    pub headers: bool,
}

/// A token bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RateLimit {
    /// The sustained number of requests in `seconds`.
    pub requests: u32,
    /// The length of that period.
    pub seconds: u32,
    /// Requests that a client may be ahead of the rate. Left out: 0.
    #[serde(default, skip_serializing_if = "is_default")]
    pub burst: u32,
}

/// HTTP basic authentication (RFC 7617).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BasicAuth {
    /// The ProxyPasswordFile. Without it, requests get status 503.
    pub passwords: Reference,
    /// The realm in the header `WWW-Authenticate`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub realm: String,
}

/// A request without a body to an authentication service. Its texts may have nginx's variables, such as `$host`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ExternalAuth {
    /// The service. Status 2xx admits the request, and clients get 401 and 403. They get status 500 for anything else.
    pub backend: RouteService,
    /// Path and query, such as `/oauth2/auth` or `/check$request_uri`.
    pub target: String,
    /// Left out: the client's.
    #[serde(default, skip_serializing_if = "is_default")]
    pub method: Option<String>,
    /// The client's headers that the service gets, besides `Host`. `*` stands for all.
    #[serde(default, skip_serializing_if = "is_default")]
    pub request_headers: Vec<String>,
    /// Headers that replace those. An empty value only removes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub set_headers: BTreeMap<String, String>,
    /// The service's headers that backends get instead of the client's. `*` stands for all that it sends.
    #[serde(default, skip_serializing_if = "is_default")]
    pub response_headers: Vec<String>,
    /// A URL to which status 401 redirects.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sign_in: Option<String>,
    /// As in Gateway API: only status 200 admits the request, and clients get any other response unchanged.
    #[serde(default, skip_serializing_if = "is_default")]
    pub relay_denials: bool,
}

/// A part of a request that a text can name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestVariable {
    /// `http` or `https`.
    Scheme,
    /// In lower case and without a port.
    Host,
    /// The header `Host`.
    Authority,
    /// Such as `GET`.
    Method,
    /// The normalised path, and the query.
    Target,
    /// The same, percent-encoded.
    EscapedTarget,
    /// The client's address.
    Client,
}

impl RequestVariable {
    /// Replaces each `$name` and `${name}` by what `write` appends. `None` if a name is unknown.
    pub fn expand(text: &str, mut write: impl FnMut(Self, &mut String)) -> Option<String> {
        let mut parts = text.split('$');
        let mut expanded = parts.next()?.to_owned();
        for part in parts {
            let (name, rest) = match part.strip_prefix('{') {
                Some(braced) => braced.split_once('}')?,
                None => {
                    let end = part.find(|of: char| !of.is_ascii_alphanumeric() && of != '_');
                    part.split_at(end.unwrap_or(part.len()))
                }
            };
            write(Self::named(name)?, &mut expanded);
            expanded.push_str(rest);
        }
        Some(expanded)
    }

    fn named(name: &str) -> Option<Self> {
        Some(match name {
            "scheme" | "pass_access_scheme" => Self::Scheme,
            "host" => Self::Host,
            "http_host" | "best_http_host" => Self::Authority,
            "request_method" => Self::Method,
            "request_uri" => Self::Target,
            "escaped_request_uri" => Self::EscapedTarget,
            "remote_addr" => Self::Client,
            _ => return None,
        })
    }
}

//! The kind `ProxyRoute`: the one route model to which Ingress and Gateway API are translated.

mod backends;
mod filters;
mod hosts;

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::descriptor::joined;
use super::{
    ApiKind, Definition, Descriptor, Fault, InKubernetes, Listing, Object, Receivers, Reference,
    RouteAccess, ServiceParent, check,
};
pub use backends::{
    BackendProtocol, BackendTls, RouteBackend, RouteRetry, RouteService, RouteSession, SessionKind,
};
pub use filters::{
    HeaderChanges, RouteCors, RouteFilters, RouteMirror, RouteRedirect, RouteRewrite,
};
pub use hosts::{ClientAuth, ProxyFeature, RouteHost};

/// `kind` of a ProxyRoute.
pub const KIND_PROXY_ROUTE: &str = "ProxyRoute";

/// A ProxyRoute, and the value of `clustermesh.io/proxyroutes/v1/<ns>/<name>`.
pub type ProxyRouteManifest = Object<ProxyRouteSpec>;

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Rules for the requests of some listeners.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProxyRouteSpec {
    /// The gateways that serve it, and the Services whose requests follow it.
    pub parents: Vec<RouteParent>,
    /// Of routes that match equally well, the one with the lowest number wins. The controller writes the creation time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub order: i64,
    /// `*.` stands for exactly one label, as in an Ingress. Otherwise it stands for one or more.
    #[serde(default, skip_serializing_if = "is_default")]
    pub single_label_wildcards: bool,
    /// Certificates for HTTPS listeners that have none of their own.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tls: Vec<RouteCertificate>,
    /// Client certificates and TLS passthrough for single hostnames.
    #[serde(default, skip_serializing_if = "is_default")]
    pub hosts: Vec<RouteHost>,
    /// Of rules that match equally well, the first one wins.
    pub rules: Vec<RouteRule>,
}

/// Listeners of one gateway, or a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RouteParent {
    /// A Service, in place of all other fields.
    #[serde(default, skip_serializing_if = "is_default")]
    pub service: Option<ServiceParent>,
    /// The ProxyGateway.
    #[serde(default, skip_serializing_if = "is_default")]
    pub gateway: Reference,
    /// Their names; empty: all.
    #[serde(default, skip_serializing_if = "is_default")]
    pub listeners: Vec<String>,
    /// The ProxyCertificate that this gateway shows to the route's backends with `tls`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub client_certificate: Option<Reference>,
}

/// A certificate that a route brings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RouteCertificate {
    /// The server names for which it is used; empty: all that have no other.
    #[serde(default, skip_serializing_if = "is_default")]
    pub hostnames: Vec<String>,
    /// The ProxyCertificate.
    pub certificate: Reference,
}

/// Requests, and what happens to them: `status` goes before `redirect`, and that before `backends`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct RouteRule {
    /// A name for people. It has no effect on requests.
    #[serde(skip_serializing_if = "is_default")]
    pub name: Option<String>,
    /// DNS names, perhaps with `*.` in front; empty: all.
    #[serde(skip_serializing_if = "is_default")]
    pub hostnames: Vec<String>,
    /// A request must fit one of them. A rule without any gets what no other rule of its hostnames matches.
    #[serde(skip_serializing_if = "is_default")]
    pub matches: Vec<RouteMatch>,
    /// The proxy itself answers with this error.
    #[serde(skip_serializing_if = "is_default")]
    pub status: Option<u16>,
    /// `HostTLS`, `HeaderVariables` or `TrustedProxies`. Only proxies that lack one of them answer with `status`.
    #[serde(skip_serializing_if = "is_default")]
    pub requires: Vec<ProxyFeature>,
    /// Requests in clear text are redirected to HTTPS.
    #[serde(skip_serializing_if = "is_default")]
    pub https_only: bool,
    /// The proxy answers with a redirect.
    #[serde(skip_serializing_if = "is_default")]
    pub redirect: Option<RouteRedirect>,
    /// Access control and rate limits.
    #[serde(skip_serializing_if = "is_default")]
    pub access: Option<Box<RouteAccess>>,
    /// Changes to the URL that backends get.
    #[serde(skip_serializing_if = "is_default")]
    pub rewrite: RouteRewrite,
    /// Changes to the headers that backends get.
    #[serde(skip_serializing_if = "is_default")]
    pub request_headers: HeaderChanges,
    /// Changes to the headers that clients get.
    #[serde(skip_serializing_if = "is_default")]
    pub response_headers: HeaderChanges,
    /// Headers that are added to responses with a status below 400.
    #[serde(skip_serializing_if = "is_default")]
    pub success_headers: BTreeMap<String, String>,
    /// Cross-origin resource sharing.
    #[serde(skip_serializing_if = "is_default")]
    pub cors: Option<RouteCors>,
    /// Services that get copies of requests.
    #[serde(skip_serializing_if = "is_default")]
    pub mirrors: Vec<RouteMirror>,
    /// Longest wait for the response's headers, with the upload and all retries. Left out or 0: no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub timeout_ms: Option<u64>,
    /// The same for each try. Left out or 0: no limit of its own.
    #[serde(skip_serializing_if = "is_default")]
    pub backend_timeout_ms: Option<u64>,
    /// Longest time without progress of the upload, until the response's headers. Left out: five minutes, unless `timeoutMs` is set; 0: no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub idle_timeout_ms: Option<u64>,
    /// Longest wait for a connection to a backend. Left out or 0: five seconds.
    #[serde(skip_serializing_if = "is_default")]
    pub connect_timeout_ms: Option<u64>,
    /// Overrides the gateway's setting.
    #[serde(skip_serializing_if = "is_default")]
    pub buffer_requests: Option<bool>,
    /// Overrides the gateway's setting.
    #[serde(skip_serializing_if = "is_default")]
    pub access_log: Option<bool>,
    /// Left out: only requests that are safe to repeat are retried, and never for their status.
    #[serde(skip_serializing_if = "is_default")]
    pub retry: Option<RouteRetry>,
    /// Keeps a client with one backend.
    #[serde(skip_serializing_if = "is_default")]
    pub session: Option<RouteSession>,
    /// Without any, requests get status 500.
    #[serde(skip_serializing_if = "is_default")]
    pub backends: Vec<RouteBackend>,
}

/// Conditions that a request must all fulfil.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct RouteMatch {
    /// `{exact: PATH}`, `{prefix: PATH}` or `{regex: EXPRESSION}`; left out: the prefix `/`.
    pub path: RoutePath,
    /// Such as `GET`.
    #[serde(skip_serializing_if = "is_default")]
    pub method: Option<String>,
    /// Exact values, by names in any case.
    #[serde(skip_serializing_if = "is_default")]
    pub headers: BTreeMap<String, String>,
    /// Exact values of query parameters.
    #[serde(skip_serializing_if = "is_default")]
    pub query: BTreeMap<String, String>,
    /// Regular expressions for whole values of headers.
    #[serde(skip_serializing_if = "is_default")]
    pub header_regexes: BTreeMap<String, String>,
    /// Regular expressions for whole values of query parameters.
    #[serde(skip_serializing_if = "is_default")]
    pub query_regexes: BTreeMap<String, String>,
    /// Exact values of cookies.
    #[serde(skip_serializing_if = "is_default")]
    pub cookies: BTreeMap<String, String>,
}

/// A path, its beginning, or a regular expression.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum RoutePath {
    /// The whole path.
    Exact(String),
    /// Whole segments at its beginning. A slash at the end has no effect.
    Prefix(String),
    /// An expression in RE2's syntax for the whole path, without the query. `(?i)` in front ignores case.
    Regex(String),
}

impl Default for RoutePath {
    fn default() -> Self {
        Self::Prefix("/".to_owned())
    }
}

impl RoutePath {
    /// The path as it is written.
    #[must_use]
    pub fn text(&self) -> &str {
        let (Self::Exact(text) | Self::Prefix(text) | Self::Regex(text)) = self;
        text
    }
}

impl RouteRule {
    /// Checks one rule, so that a translation can leave it out and keep the others.
    ///
    /// # Errors
    /// The first broken rule, with the path of its field.
    pub fn check(&self) -> Result<(), (String, Fault)> {
        check::routing::rule(self)
    }

    /// The rule's own filters, in the form that a backend's have.
    #[must_use]
    pub fn filters(&self) -> RouteFilters {
        RouteFilters {
            redirect: self.redirect.clone(),
            rewrite: self.rewrite.clone(),
            request_headers: self.request_headers.clone(),
            response_headers: self.response_headers.clone(),
            cors: self.cors.clone(),
            mirrors: self.mirrors.clone(),
        }
    }

    /// Replaces the rule's own filters.
    pub fn set_filters(&mut self, filters: RouteFilters) {
        RouteFilters {
            redirect: self.redirect,
            rewrite: self.rewrite,
            request_headers: self.request_headers,
            response_headers: self.response_headers,
            cors: self.cors,
            mirrors: self.mirrors,
        } = filters;
    }

    /// All Services that get requests of the rule: backends, mirrors and the authentication service.
    pub fn services(&self) -> impl Iterator<Item = RouteService> {
        let filters = self.backends.iter().filter_map(|of| of.filters.as_deref());
        let mirrors = self
            .mirrors
            .iter()
            .chain(filters.flat_map(|of| &of.mirrors));
        let backends = self.backends.iter().filter_map(RouteBackend::to_service);
        let external = self.access.iter().flat_map(|of| &of.external);
        backends
            .chain(mirrors.map(|mirror| mirror.backend.clone()))
            .chain(external.map(|of| of.backend.clone()))
    }
}

impl Definition for ProxyRouteManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/proxyroutes/v1/",
        kinds: &[ApiKind {
            name: KIND_PROXY_ROUTE,
            plural: "proxyroutes",
            summary: "A ProxyRoute",
            kubernetes: InKubernetes::BuiltIn,
            ..ApiKind::BASE
        }],
        receivers: Receivers::RoutingNodes,
        listing: Some(Listing {
            summary: "Routes of those gateways, and between Services",
            columns: &["NAMESPACE", "NAME", "PARENTS", "HOSTNAMES", "RULES"],
        }),
    };
    type Stored = Self;

    fn faults(&self) -> Vec<(String, Fault)> {
        Vec::from_iter(check::routing::route(&self.spec).err())
    }

    fn cells(route: &Self) -> Vec<String> {
        let (namespace, spec) = (&route.metadata.namespace, &route.spec);
        let parents = spec.parents.iter().map(|of| match &of.service {
            Some(service) => format!("Service {}", service.resolve(namespace)),
            None => of.gateway.resolve(namespace),
        });
        let mut hostnames = BTreeSet::new();
        for rule in &spec.rules {
            hostnames.extend(rule.hostnames.iter().map(String::as_str));
            hostnames.extend(rule.hostnames.is_empty().then_some("*"));
        }
        vec![
            namespace.clone(),
            route.metadata.name.clone(),
            joined(parents, ", "),
            joined(hostnames, ", "),
            spec.rules.len().to_string(),
        ]
    }

    fn details(route: &Self) -> impl Serialize {
        json!({"spec": route.spec})
    }
}

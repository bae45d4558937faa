//! The kind `ProxyRoute`: the one route model to which Ingress and Gateway API are translated.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::descriptor::joined;
use super::{
    ApiKind, Definition, Descriptor, Fault, InKubernetes, ListenerProtocol, Listing, Object,
    Receivers, Reference, check,
};

/// `kind` of a ProxyRoute.
pub const KIND_PROXY_ROUTE: &str = "ProxyRoute";

/// A ProxyRoute, and the value of `clustermesh.io/proxyroutes/v1/<ns>/<name>`.
pub type ProxyRouteManifest = Object<ProxyRouteSpec>;

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Rules for the requests of some listeners.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProxyRouteSpec {
    /// The gateways that serve it.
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
    /// Of rules that match equally well, the first one wins.
    pub rules: Vec<RouteRule>,
}

/// Listeners of one gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RouteParent {
    /// The ProxyGateway.
    pub gateway: Reference,
    /// Their names; empty: all.
    #[serde(default, skip_serializing_if = "is_default")]
    pub listeners: Vec<String>,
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
    /// DNS names, perhaps with `*.` in front; empty: all.
    #[serde(skip_serializing_if = "is_default")]
    pub hostnames: Vec<String>,
    /// A request must fit one of them. A rule without any gets what no other rule of its hostnames matches.
    #[serde(skip_serializing_if = "is_default")]
    pub matches: Vec<RouteMatch>,
    /// The proxy itself answers with this error.
    #[serde(skip_serializing_if = "is_default")]
    pub status: Option<u16>,
    /// Requests in clear text are redirected to HTTPS.
    #[serde(skip_serializing_if = "is_default")]
    pub https_only: bool,
    /// The proxy answers with a redirect.
    #[serde(skip_serializing_if = "is_default")]
    pub redirect: Option<RouteRedirect>,
    /// Changes to the URL that backends get.
    #[serde(skip_serializing_if = "is_default")]
    pub rewrite: RouteRewrite,
    /// Changes to the headers that backends get.
    #[serde(skip_serializing_if = "is_default")]
    pub request_headers: HeaderChanges,
    /// Changes to the headers that clients get.
    #[serde(skip_serializing_if = "is_default")]
    pub response_headers: HeaderChanges,
    /// Longest wait for the response's headers. Left out: five minutes; 0: no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub timeout_ms: Option<u64>,
    /// Without any, requests get status 500.
    #[serde(skip_serializing_if = "is_default")]
    pub backends: Vec<RouteBackend>,
}

/// Conditions that a request must all fulfil.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RouteMatch {
    /// `{exact: PATH}` or `{prefix: PATH}`; left out: the prefix `/`.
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
}

/// A path, or its beginning.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum RoutePath {
    /// The whole path.
    Exact(String),
    /// Whole segments at its beginning. A slash at the end has no effect.
    Prefix(String),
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
        let (Self::Exact(text) | Self::Prefix(text)) = self;
        text
    }
}

/// A redirect. Parts that are left out come from the request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RouteRedirect {
    /// Left out: 302.
    #[serde(skip_serializing_if = "is_default")]
    pub status: Option<u16>,
    /// With a protocol and no port, the port is the protocol's default.
    #[serde(skip_serializing_if = "is_default")]
    pub protocol: Option<ListenerProtocol>,
    /// The new host.
    #[serde(skip_serializing_if = "is_default")]
    pub hostname: Option<String>,
    /// The new port.
    #[serde(skip_serializing_if = "is_default")]
    pub port: Option<u16>,
    /// `{exact: PATH}` replaces the whole path, `{prefix: PATH}` the prefix that has matched.
    #[serde(skip_serializing_if = "is_default")]
    pub path: Option<RoutePath>,
}

/// Changes to a request's URL.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RouteRewrite {
    /// The new `Host` header.
    #[serde(skip_serializing_if = "is_default")]
    pub hostname: Option<String>,
    /// `{exact: PATH}` replaces the whole path, `{prefix: PATH}` the prefix that has matched.
    #[serde(skip_serializing_if = "is_default")]
    pub path: Option<RoutePath>,
}

/// Changes to headers, in the order of the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HeaderChanges {
    /// Names of headers to remove.
    #[serde(skip_serializing_if = "is_default")]
    pub remove: Vec<String>,
    /// Values that replace all others.
    #[serde(skip_serializing_if = "is_default")]
    pub set: BTreeMap<String, String>,
    /// Values that follow the others.
    #[serde(skip_serializing_if = "is_default")]
    pub add: BTreeMap<String, String>,
}

/// A Service's port, and its share of a rule's requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RouteBackend {
    /// Left out for a reference that is invalid: its share gets status 500.
    #[serde(default, skip_serializing_if = "is_default")]
    pub service: Option<Reference>,
    /// A TCP port of the Service.
    pub port: u16,
    /// Its share, relative to the rule's other backends.
    #[serde(default = "one")]
    pub weight: u32,
    /// Used while the mesh does not serve the Service, as when kube-proxy does.
    #[serde(default, rename = "clusterIP", skip_serializing_if = "is_default")]
    pub cluster_ip: Option<IpAddr>,
}

const fn one() -> u32 {
    1
}

impl RouteRule {
    /// Checks one rule, so that a translation can leave it out and keep the others.
    ///
    /// # Errors
    /// The first broken rule, with the path of its field.
    pub fn check(&self) -> Result<(), (String, Fault)> {
        check::routing::rule(self)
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
        receivers: Receivers::AllNodes,
        capabilities: &[],
        listing: Some(Listing {
            summary: "Routes of those gateways: HTTPRoutes and Ingresses",
            columns: &["NAMESPACE", "NAME", "GATEWAYS", "HOSTNAMES", "RULES"],
        }),
    };
    type Stored = Self;

    fn faults(&self) -> Vec<(String, Fault)> {
        Vec::from_iter(check::routing::route(&self.spec).err())
    }

    fn cells(route: &Self) -> Vec<String> {
        let (namespace, spec) = (&route.metadata.namespace, &route.spec);
        let gateways = spec.parents.iter().map(|of| of.gateway.resolve(namespace));
        let mut hostnames = BTreeSet::new();
        for rule in &spec.rules {
            hostnames.extend(rule.hostnames.iter().map(String::as_str));
            hostnames.extend(rule.hostnames.is_empty().then_some("*"));
        }
        vec![
            namespace.clone(),
            route.metadata.name.clone(),
            joined(gateways, ", "),
            joined(hostnames, ", "),
            spec.rules.len().to_string(),
        ]
    }

    fn details(route: &Self) -> impl Serialize {
        json!({"spec": route.spec})
    }
}

//! The fields of Gateway API that the controller reads. The API server has filled in the defaults of its CRDs.

use std::collections::BTreeMap;

use clustermesh_api::manifest::LabelSelector;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube_core::{ApiResource, DynamicObject, GroupVersionKind, TypeMeta};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tracing::warn;

pub const GROUP: &str = "gateway.networking.k8s.io";

/// Fields that a type does not name. A newer release of the API may have added them.
pub type Others = BTreeMap<String, Value>;

/// Describes an error in the value at `place`, with the whole path of its field.
pub fn at(place: &str, error: &serde_path_to_error::Error<serde_json::Error>) -> String {
    match error.path().iter().next() {
        Some(_) => format!("{place}.{}: {}", error.path(), error.inner()),
        None => format!("{place}: {}", error.inner()),
    }
}

/// Version `v1` of a kind.
pub fn resource(kind: &str) -> ApiResource {
    in_version(kind, "v1")
}

fn in_version(kind: &str, version: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, version, kind))
}

/// The versions that cover all releases since 1.0, the preferred one first.
pub fn versions(kind: &str) -> Vec<ApiResource> {
    let all: &[&str] = match kind {
        "ReferenceGrant" => &["v1", "v1beta1"],
        "BackendTLSPolicy" => &["v1", "v1alpha3", "v1alpha2"],
        "GRPCRoute" | "TLSRoute" | "TCPRoute" | "UDPRoute" => &["v1", "v1alpha2"],
        _ => &["v1"],
    };
    all.iter().map(|of| in_version(kind, of)).collect()
}

/// The kinds of routes. One type, [`Route`], reads them all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteKind {
    Http,
    Grpc,
    Tls,
    Tcp,
    Udp,
}

impl RouteKind {
    pub const ALL: [Self; 5] = [Self::Http, Self::Grpc, Self::Tls, Self::Tcp, Self::Udp];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Http => "HTTPRoute",
            Self::Grpc => "GRPCRoute",
            Self::Tls => "TLSRoute",
            Self::Tcp => "TCPRoute",
            Self::Udp => "UDPRoute",
        }
    }

    /// Whether it routes requests, and not connections or datagrams.
    pub const fn is_http(self) -> bool {
        matches!(self, Self::Http | Self::Grpc)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Custom<Spec> {
    pub types: Option<TypeMeta>,
    pub metadata: ObjectMeta,
    pub spec: Spec,
    pub status: Value,
}

impl<Spec> Custom<Spec> {
    /// Its kind, in the version in which it was read. The API server may have no other.
    pub fn resource(&self, kind: &str) -> ApiResource {
        let parts = self
            .types
            .as_ref()
            .and_then(|of| of.api_version.split_once('/'));
        in_version(kind, parts.map_or("v1", |(_, version)| version))
    }
}

impl<Spec: PartialEq> Custom<Spec> {
    /// Whether two versions mean the same for other objects.
    pub fn is_alike(&self, other: &Self) -> bool {
        self.spec == other.spec
            && self.metadata.creation_timestamp == other.metadata.creation_timestamp
    }
}

impl<Spec: DeserializeOwned + Default> Custom<Spec> {
    /// An unreadable spec counts as empty, which serves and grants nothing.
    pub fn read(mut object: DynamicObject) -> Self {
        let spec = Spec::deserialize(&object.data["spec"]).unwrap_or_else(|error| {
            let ObjectMeta { namespace, name, .. } = &object.metadata;
            warn!(%error, namespace, name, "an object of Gateway API does not fit its schema and is ignored");
            Spec::default()
        });
        object.metadata.managed_fields = None;
        Self {
            types: object.types,
            spec,
            status: object.data["status"].clone(),
            metadata: object.metadata,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewayClass {
    pub controller_name: String,
    pub parameters_ref: Option<Value>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Gateway {
    pub gateway_class_name: String,
    pub listeners: Vec<Listener>,
    pub addresses: Vec<Address>,
    pub infrastructure: Infrastructure,
    pub allowed_listeners: AllowedListeners,
    pub tls: GatewayTls,
    #[serde(flatten)]
    pub others: Others,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Address {
    pub r#type: Option<String>,
    pub value: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AllowedListeners {
    pub namespaces: AllowedNamespaces,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewayTls {
    pub backend: GatewayBackendTls,
    pub frontend: FrontendTls,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewayBackendTls {
    pub client_certificate_ref: Option<ObjectRef>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FrontendTls {
    pub default: ClientTls,
    pub per_port: Vec<PortTls>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PortTls {
    pub port: u16,
    pub tls: ClientTls,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClientTls {
    pub validation: Option<FrontendValidation>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FrontendValidation {
    pub ca_certificate_refs: Vec<ObjectRef>,
    pub mode: Option<String>,
}

impl FrontendValidation {
    pub fn has_fallback(&self) -> bool {
        self.mode.as_deref() == Some("AllowInsecureFallback")
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerSet {
    pub parent_ref: ObjectRef,
    pub listeners: Vec<Listener>,
}

impl ListenerSet {
    /// Its parent, if that is a Gateway. `own` is its namespace.
    pub fn gateway(&self, own: &str) -> Option<(String, String)> {
        let parent = &self.parent_ref;
        parent.is(GROUP, "Gateway").then(|| parent.resolve(own))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Infrastructure {
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub parameters_ref: Option<Value>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Listener {
    pub name: String,
    pub hostname: Option<String>,
    pub port: u16,
    pub protocol: String,
    pub tls: ListenerTls,
    pub allowed_routes: AllowedRoutes,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerTls {
    pub mode: Option<String>,
    pub certificate_refs: Vec<ObjectRef>,
    #[serde(flatten)]
    pub others: Others,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct AllowedRoutes {
    pub namespaces: AllowedNamespaces,
    pub kinds: Vec<ObjectRef>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct AllowedNamespaces {
    pub from: Option<String>,
    pub selector: Option<LabelSelector>,
}

/// All kinds of references.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ObjectRef {
    pub group: Option<String>,
    pub kind: Option<String>,
    pub namespace: Option<String>,
    pub name: String,
    pub section_name: Option<String>,
    pub port: Option<u16>,
    pub weight: Option<u32>,
    pub filters: Vec<Filter>,
}

impl ObjectRef {
    /// `group` and `kind` are also the defaults.
    pub fn is(&self, group: &str, kind: &str) -> bool {
        self.group.as_deref().unwrap_or(group) == group
            && self.kind.as_deref().unwrap_or(kind) == kind
    }

    /// Namespace and name, for a reference in an object of namespace `own`.
    pub fn resolve(&self, own: &str) -> (String, String) {
        let namespace = self.namespace.as_deref().unwrap_or(own);
        (namespace.to_owned(), self.name.clone())
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ReferenceGrant {
    pub from: Vec<ObjectRef>,
    pub to: Vec<ObjectRef>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Route {
    /// Each an [`ObjectRef`]. The status repeats them as they are written.
    pub parent_refs: Vec<Value>,
    pub hostnames: Vec<String>,
    pub rules: Vec<Rule>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Rule {
    pub name: Option<String>,
    pub matches: Vec<Match>,
    pub filters: Vec<Filter>,
    pub backend_refs: Vec<ObjectRef>,
    pub timeouts: Timeouts,
    pub retry: Option<Retry>,
    pub session_persistence: Option<SessionPersistence>,
    #[serde(flatten)]
    pub others: Others,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Timeouts {
    pub request: Option<String>,
    pub backend_request: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Retry {
    pub codes: Vec<u16>,
    pub attempts: Option<u32>,
    pub backoff: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SessionPersistence {
    pub session_name: Option<String>,
    pub r#type: Option<String>,
    pub absolute_timeout: Option<String>,
    pub cookie_config: CookieConfig,
    #[serde(flatten)]
    pub others: Others,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CookieConfig {
    pub lifetime_type: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Match {
    pub path: Option<Term>,
    pub method: Option<Method>,
    pub headers: Vec<Term>,
    pub query_params: Vec<Term>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(untagged)]
pub enum Method {
    Http(String),
    Grpc {
        r#type: Option<String>,
        service: Option<String>,
        method: Option<String>,
    },
}

/// A path, a header or a query parameter.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Term {
    pub r#type: Option<String>,
    pub name: String,
    pub value: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Filter {
    pub r#type: String,
    pub request_header_modifier: HeaderModifier,
    pub response_header_modifier: HeaderModifier,
    pub request_redirect: UrlChange,
    pub url_rewrite: UrlChange,
    pub request_mirror: Box<Mirror>,
    pub cors: Cors,
    pub external_auth: Box<Auth>,
}

impl Filter {
    /// Other implementations attach their authentication as an extension.
    pub fn may_restrict(&self) -> bool {
        self.is_access_check() || self.r#type == "ExtensionRef"
    }

    pub fn is_access_check(&self) -> bool {
        self.r#type == "ExternalAuth"
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Auth {
    pub protocol: String,
    pub backend_ref: ObjectRef,
    pub http: HttpAuth,
    pub forward_body: ForwardBody,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HttpAuth {
    pub path: String,
    pub allowed_headers: Vec<String>,
    pub allowed_response_headers: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ForwardBody {
    pub max_size: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Mirror {
    pub backend_ref: ObjectRef,
    pub percent: Option<u32>,
    pub fraction: Fraction,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Fraction {
    pub numerator: Option<u32>,
    pub denominator: Option<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Cors {
    pub allow_origins: Vec<String>,
    pub allow_credentials: bool,
    pub allow_methods: Vec<String>,
    pub allow_headers: Vec<String>,
    pub expose_headers: Vec<String>,
    pub max_age: Option<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct HeaderModifier {
    pub set: Vec<Term>,
    pub add: Vec<Term>,
    pub remove: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct UrlChange {
    pub scheme: Option<String>,
    pub hostname: Option<String>,
    pub port: Option<u16>,
    pub status_code: Option<u16>,
    pub path: PathChange,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PathChange {
    pub replace_full_path: Option<String>,
    pub replace_prefix_match: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackendTlsPolicy {
    target_refs: Vec<ObjectRef>,
    /// This field and the aliases are those of `v1alpha2`.
    target_ref: Option<ObjectRef>,
    #[serde(alias = "tls")]
    pub validation: BackendValidation,
    pub options: Others,
}

impl BackendTlsPolicy {
    pub fn targets(&self) -> impl Iterator<Item = &ObjectRef> {
        self.target_refs.iter().chain(&self.target_ref)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackendValidation {
    #[serde(alias = "caCertRefs")]
    pub ca_certificate_refs: Vec<ObjectRef>,
    #[serde(rename = "wellKnownCACertificates", alias = "wellKnownCACerts")]
    pub well_known: Option<String>,
    pub hostname: String,
    pub subject_alt_names: Vec<SubjectAltName>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SubjectAltName {
    pub hostname: Option<String>,
    pub uri: Option<String>,
}

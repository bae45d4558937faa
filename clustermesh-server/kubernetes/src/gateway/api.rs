//! The fields of Gateway API that the controller reads. The API server has filled in the defaults of its CRDs.

use std::collections::BTreeMap;

use clustermesh_api::manifest::LabelSelector;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tracing::warn;

pub const GROUP: &str = "gateway.networking.k8s.io";

/// Fields that a type does not name. A newer release of the API may have added them.
pub type Others = BTreeMap<String, Value>;

pub fn resource(kind: &str) -> ApiResource {
    let (version, plural) = match kind {
        // Releases before 1.5 have no other version.
        "ReferenceGrant" => ("v1beta1", "referencegrants"),
        "GatewayClass" => ("v1", "gatewayclasses"),
        "Gateway" => ("v1", "gateways"),
        _ => ("v1", "httproutes"),
    };
    ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(GROUP, version, kind), plural)
}

#[derive(Clone, Debug)]
pub struct Custom<Spec> {
    pub metadata: ObjectMeta,
    pub spec: Spec,
    pub status: Value,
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
            spec,
            status: object.data["status"].clone(),
            metadata: object.metadata,
        }
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewayClass {
    pub controller_name: String,
    pub parameters_ref: Option<Value>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Gateway {
    pub gateway_class_name: String,
    pub listeners: Vec<Listener>,
    pub addresses: Vec<Value>,
    pub infrastructure: Infrastructure,
    #[serde(flatten)]
    pub others: Others,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Infrastructure {
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub parameters_ref: Option<Value>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Listener {
    pub name: String,
    pub hostname: Option<String>,
    pub port: u16,
    pub protocol: String,
    pub tls: ListenerTls,
    pub allowed_routes: AllowedRoutes,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerTls {
    pub mode: Option<String>,
    pub certificate_refs: Vec<ObjectRef>,
    #[serde(flatten)]
    pub others: Others,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct AllowedRoutes {
    pub namespaces: AllowedNamespaces,
    pub kinds: Vec<ObjectRef>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct AllowedNamespaces {
    pub from: Option<String>,
    pub selector: Option<LabelSelector>,
}

/// All kinds of references.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ObjectRef {
    pub group: Option<String>,
    pub kind: Option<String>,
    pub namespace: Option<String>,
    pub name: String,
    pub section_name: Option<String>,
    pub port: Option<u16>,
    pub weight: Option<u32>,
    pub filters: Vec<Value>,
}

impl ObjectRef {
    /// `group` and `kind` are also the defaults.
    pub fn is(&self, group: &str, kind: &str) -> bool {
        self.group.as_deref().unwrap_or(group) == group
            && self.kind.as_deref().unwrap_or(kind) == kind
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ReferenceGrant {
    pub from: Vec<ObjectRef>,
    pub to: Vec<ObjectRef>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HttpRoute {
    /// Each an [`ObjectRef`]. The status repeats them as they are written.
    pub parent_refs: Vec<Value>,
    pub hostnames: Vec<String>,
    pub rules: Vec<Rule>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Rule {
    pub matches: Vec<Match>,
    pub filters: Vec<Filter>,
    pub backend_refs: Vec<ObjectRef>,
    pub timeouts: BTreeMap<String, String>,
    #[serde(flatten)]
    pub others: Others,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Match {
    pub path: Option<Term>,
    pub method: Option<String>,
    pub headers: Vec<Term>,
    pub query_params: Vec<Term>,
}

/// A path, a header or a query parameter.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Term {
    pub r#type: Option<String>,
    pub name: String,
    pub value: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Filter {
    pub r#type: String,
    pub request_header_modifier: HeaderModifier,
    pub response_header_modifier: HeaderModifier,
    pub request_redirect: UrlChange,
    pub url_rewrite: UrlChange,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct HeaderModifier {
    pub set: Vec<Term>,
    pub add: Vec<Term>,
    pub remove: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct UrlChange {
    pub scheme: Option<String>,
    pub hostname: Option<String>,
    pub port: Option<u16>,
    pub status_code: Option<u16>,
    pub path: PathChange,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PathChange {
    pub replace_full_path: Option<String>,
    pub replace_prefix_match: Option<String>,
}

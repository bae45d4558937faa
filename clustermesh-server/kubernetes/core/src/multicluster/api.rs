//! The API's objects, as far as they matter here. Clusters have several versions of the API, so missing fields are no
//! error.

use std::collections::BTreeMap;

use clustermesh_api::manifest::IpFamily;
use k8s_openapi::api::core::v1::{Service, ServicePort, SessionAffinityConfig};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::{Metadata, NamespaceResourceScope, Resource};
use serde::{Deserialize, Deserializer, Serialize};

pub use crate::names::MANAGER;

/// Group of both kinds.
pub const GROUP: &str = "multicluster.x-k8s.io";
/// The version that all releases of the API serve. `v1beta1` has the same fields, and shows the same objects.
pub const VERSION: &str = "v1alpha1";
/// `apiVersion` of both kinds.
pub const API_VERSION: &str = "multicluster.x-k8s.io/v1alpha1";
/// Type of an import with virtual addresses.
pub const CLUSTER_SET_IP: &str = "ClusterSetIP";
/// Type of an import whose pods are reached themselves.
pub const HEADLESS: &str = "Headless";
/// Label of an object that belongs to the import of this name.
pub const SERVICE_LABEL: &str = "multicluster.kubernetes.io/service-name";
/// Label of what the controller makes, with [`MANAGER`].
pub const MANAGED_BY_LABEL: &str = "app.kubernetes.io/managed-by";
/// Start of the name of each Service that has an import's addresses.
pub const ADDRESS_PREFIX: &str = "clusterset-";
/// Longest name of a Service, bytes.
const SERVICE_NAME_BYTES_MAX: usize = 63;

/// Makes the Service of the same name available to all clusters.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceExport {
    /// Its name is the Service's.
    pub metadata: ObjectMeta,
    /// Additions to the imports.
    pub spec: ExportSpec,
    /// Its status.
    pub status: ExportStatus,
}

/// Metadata that an export gives the imports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ExportSpec {
    /// Labels.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub exported_labels: BTreeMap<String, String>,
    /// Annotations.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub exported_annotations: BTreeMap<String, String>,
}

/// All that an export contributes to the imports. Controllers of other clusters read this JSON, so it only gains fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Properties {
    /// From the Service; without addresses.
    pub spec: ImportSpec,
    /// From the ServiceExport.
    pub export: ExportSpec,
}

/// Status of an export.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExportStatus {
    /// One of each type.
    pub conditions: Vec<Condition>,
}

/// A condition. In early versions of the API, most of its fields are optional.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Condition {
    /// Type of the condition.
    #[serde(rename = "type")]
    pub kind: String,
    /// `True` or `False`.
    pub status: String,
    /// One word.
    pub reason: String,
    /// For people.
    pub message: String,
    /// Since when `status` is as it is.
    pub last_transition_time: Option<Time>,
    /// The generation of the object that it describes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
}

/// A service that clusters export, as this cluster uses it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceImport {
    /// Its name is the exported Services'.
    pub metadata: ObjectMeta,
    /// How to reach it.
    pub spec: ImportSpec,
    /// Its origin.
    pub status: ImportStatus,
}

/// How to reach an import.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImportSpec {
    /// [`CLUSTER_SET_IP`] or [`HEADLESS`].
    #[serde(rename = "type")]
    pub kind: String,
    /// Ports.
    pub ports: Vec<ImportPort>,
    /// Virtual addresses in this cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ips: Vec<String>,
    /// One for each address. Those of the exported Services if it is headless.
    #[serde(
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "known_families"
    )]
    pub ip_families: Vec<IpFamily>,
    /// As in a Service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_affinity: Option<String>,
    /// As in a Service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_affinity_config: Option<SessionAffinityConfig>,
    /// As in a Service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub internal_traffic_policy: Option<String>,
    /// As in a Service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traffic_distribution: Option<String>,
}

/// The CRD takes any word here, and one unreadable import must not fail the list of all.
fn known_families<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<IpFamily>, D::Error> {
    Ok(families(&Vec::<String>::deserialize(from)?))
}

/// The families that these words name.
#[must_use]
pub fn families(names: &[String]) -> Vec<IpFamily> {
    let all = [IpFamily::IPv4, IpFamily::IPv6];
    let named = |name: &String| all.into_iter().find(|of| of.name() == name.as_str());
    names.iter().filter_map(named).collect()
}

/// A port of an import.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImportPort {
    /// Name; may be empty if there is only one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// Number.
    pub port: i32,
    /// As in a Service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app_protocol: Option<String>,
}

impl ImportPort {
    /// Whether clients reach both at the same number and protocol.
    #[must_use]
    pub fn has_number_of(&self, other: &Self) -> bool {
        self.port == other.port && self.protocol == other.protocol
    }

    /// The same port in a Service.
    #[must_use]
    pub fn of_service(&self) -> ServicePort {
        ServicePort {
            name: Some(self.name.clone()).filter(|name| !name.is_empty()),
            protocol: Some(self.protocol.clone()),
            port: self.port,
            app_protocol: self.app_protocol.clone(),
            ..ServicePort::default()
        }
    }
}

/// Origin of an import.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImportStatus {
    /// Clusters that export it.
    pub clusters: Vec<ImportCluster>,
    /// One of each type.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
    /// `Present`: the import has EndpointSlices.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint_slice_objects: Option<String>,
}

/// A cluster that exports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImportCluster {
    /// Its name.
    pub cluster: String,
}

impl ServiceExport {
    /// When somebody made it, seconds since 1970. The oldest export of a name counts.
    #[must_use]
    pub fn created_unix_s(&self) -> i64 {
        let created = self.metadata.creation_timestamp.as_ref();
        created.map_or(0, |created| created.0.as_second())
    }
}

impl ServiceImport {
    /// Whether this controller keeps it. Another implementation of the API may keep others.
    #[must_use]
    pub fn is_ours(&self) -> bool {
        let labels = self.metadata.labels.as_ref();
        labels.is_some_and(|labels| labels.get(MANAGED_BY_LABEL).is_some_and(|by| by == MANAGER))
    }
}

/// Name of the Service without pods that has the addresses of an import.
#[must_use]
pub fn address_name(import: &str) -> String {
    let name = format!("{ADDRESS_PREFIX}{import}");
    if name.len() <= SERVICE_NAME_BYTES_MAX {
        return name;
    }
    // FNV-1a: the same in every release.
    let hash = import
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
    format!("{ADDRESS_PREFIX}{hash:016x}")
}

/// The import whose addresses a Service has, if it is such a one.
#[must_use]
pub fn import_of(service: &Service) -> Option<&str> {
    let labels = service.metadata.labels.as_ref()?;
    let import = labels.get(SERVICE_LABEL)?.as_str();
    let name = service.metadata.name.as_deref()?;
    (name == address_name(import)).then_some(import)
}

impl Resource for ServiceExport {
    const API_VERSION: &'static str = API_VERSION;
    const GROUP: &'static str = GROUP;
    const KIND: &'static str = "ServiceExport";
    const VERSION: &'static str = VERSION;
    const URL_PATH_SEGMENT: &'static str = "serviceexports";
    type Scope = NamespaceResourceScope;
}

impl Metadata for ServiceExport {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl Resource for ServiceImport {
    const API_VERSION: &'static str = API_VERSION;
    const GROUP: &'static str = GROUP;
    const KIND: &'static str = "ServiceImport";
    const VERSION: &'static str = VERSION;
    const URL_PATH_SEGMENT: &'static str = "serviceimports";
    type Scope = NamespaceResourceScope;
}

impl Metadata for ServiceImport {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_have_a_name_that_a_service_may_have() {
        assert_eq!(address_name("orders"), "clusterset-orders");
        let (long, other) = ("a".repeat(63), "b".repeat(63));
        assert_eq!(address_name(&long).len(), "clusterset-".len() + 16);
        assert_ne!(address_name(&long), address_name(&other));
    }

    #[test]
    fn objects_of_older_versions_are_read() {
        let export = r#"{"metadata": {"name": "a", "creationTimestamp": "1970-01-01T00:01:00Z"},
            "status": {"conditions": [{"type": "Valid", "status": "True"}]}}"#;
        let export: ServiceExport = serde_json::from_str(export).unwrap();
        assert_eq!(export.created_unix_s(), 60);
        assert_eq!(export.status.conditions[0].last_transition_time, None);
        let import = r#"{"metadata": {"name": "a"}, "spec": {"type": "Headless", "ports": []}}"#;
        let import: ServiceImport = serde_json::from_str(import).unwrap();
        assert!(!import.is_ours() && import.spec.ips.is_empty());
    }
}

//! Annotations by which the Kubernetes controller implements the Multi-Cluster Services API (KEP-1645).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Annotation of an exported Service: its properties for the ServiceImports, as JSON that only controllers read. The service's
/// record has no annotations, so other clusters find it among the record's labels. With it, a service is shared without being global.
pub const EXPORT_ANNOTATION: &str = "clustermesh.io/export";
/// Annotation of a Service that serves a ServiceImport: an [`Import`], as JSON.
pub const IMPORT_ANNOTATION: &str = "clustermesh.io/import";
/// Annotation of a Workload: `HOSTNAME.SERVICE`, from its pod's `hostname` and `subdomain`.
pub const HOSTNAME_ANNOTATION: &str = "clustermesh.io/hostname";

/// The backends of a ServiceImport.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// Name of the exported Services, in the same namespace. The import takes over their name in `clusterset.local`.
    pub service: String,
    /// For each exporting cluster, the import's ports that it serves. Each is mapped to the name that the port has there.
    pub clusters: BTreeMap<String, BTreeMap<String, String>>,
}

impl Import {
    /// Returns `None` if the annotation is missing or malformed.
    #[must_use]
    pub fn read(annotations: &BTreeMap<String, String>) -> Option<Self> {
        serde_json::from_str(annotations.get(IMPORT_ANNOTATION)?).ok()
    }

    /// The value of [`IMPORT_ANNOTATION`].
    #[must_use]
    pub fn to_annotation(&self) -> String {
        // Maps of strings always serialise.
        serde_json::to_string(self).unwrap_or_default()
    }

    /// The name of the import's port in a cluster; `None` if that cluster does not export the port.
    #[must_use]
    pub fn port_in(&self, cluster: &str, port: &str) -> Option<&str> {
        self.clusters.get(cluster)?.get(port).map(String::as_str)
    }
}

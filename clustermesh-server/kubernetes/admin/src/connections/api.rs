//! The kind `ClusterConnection`. It has no secrets: each cluster makes the key of its certificate from that of its CA
//! ([`connection_key`](crate::certificates::connection_key)).

use clustermesh_api::peer_secret::Peer;
use ipnetwork::IpNetwork;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta};
use k8s_openapi::{Metadata, NamespaceResourceScope, Resource};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// `apiVersion` of the kind.
pub const API_VERSION: &str = "clustermesh.io/v1alpha1";
/// Name of the kind.
pub const KIND: &str = "ClusterConnection";

/// Another cluster whose records this one reads.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterConnection {
    /// Its name is the other cluster's.
    pub metadata: ObjectMeta,
    /// The other cluster.
    pub spec: ConnectionSpec,
    /// The controller's answer.
    pub status: ConnectionStatus,
}

/// Facts about the other cluster, and how both recognise each other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(extend("required" = ["clusterID", "podCIDRs", "endpoints", "ca", "certificate"]))]
pub struct ConnectionSpec {
    /// ID of the other cluster.
    #[serde(rename = "clusterID")]
    #[schemars(with = "i64", range(min = 1, max = 511))]
    pub cluster_id: u32,
    /// Pod CIDRs of the other cluster.
    #[serde(rename = "podCIDRs")]
    #[schemars(length(min = 1, max = 16))]
    pub pod_cidrs: Vec<String>,
    /// Pods of both clusters may have the same IPv4 range.
    pub allow_overlap: bool,
    /// Its IPv4 pods keep their real addresses within these ranges, unless those are in use here. All others are mapped.
    #[serde(rename = "acceptedPodCIDRs", skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 16))]
    pub accepted_pod_cidrs: Option<Vec<String>>,
    /// The clusters meet at an entry point, and the servers relay.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub relay: bool,
    /// Both clusters only dial out, and meet at these other peers, separated by commas.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub via: String,
    /// `https://HOST:PORT` of its servers. Empty with `relay`: it dials in.
    #[schemars(length(max = 16))]
    pub endpoints: Vec<String>,
    /// Certificate of the other cluster's CA, PEM.
    pub ca: String,
    /// Certificate that the other cluster gave to this one, PEM.
    pub certificate: String,
}

/// The controller's answer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConnectionStatus {
    /// `Accepted` and `Ready`.
    pub conditions: Vec<Condition>,
}

/// Returns the object that declares `peer` under the name `name`.
#[must_use]
pub fn declaration(namespace: &str, name: &str, peer: &Peer) -> Value {
    let texts =
        |ranges: &[IpNetwork]| -> Vec<String> { ranges.iter().map(IpNetwork::to_string).collect() };
    let spec = ConnectionSpec {
        cluster_id: peer.id,
        pod_cidrs: texts(&peer.pod_cidrs),
        accepted_pod_cidrs: peer.accepted_pod_cidrs.as_deref().map(texts),
        allow_overlap: peer.allow_overlap,
        relay: peer.relay,
        via: peer.via.clone().unwrap_or_default(),
        endpoints: peer.endpoints.clone(),
        ca: peer.ca.clone(),
        certificate: peer.certificate.clone(),
    };
    json!({
        "apiVersion": API_VERSION,
        "kind": KIND,
        "metadata": {"name": name, "namespace": namespace},
        "spec": spec
    })
}

impl Resource for ClusterConnection {
    const API_VERSION: &'static str = API_VERSION;
    const GROUP: &'static str = "clustermesh.io";
    const KIND: &'static str = KIND;
    const VERSION: &'static str = "v1alpha1";
    const URL_PATH_SEGMENT: &'static str = "clusterconnections";
    type Scope = NamespaceResourceScope;
}

impl Metadata for ClusterConnection {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

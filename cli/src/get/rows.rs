//! Records as rows, in order.

use std::collections::BTreeMap;

use clustermesh_api::{
    Record, RecordKey,
    etcd::mvcc::KeyValue,
    manifest::{ManifestKind, Scope, StoredManifest, StoredService},
    records::{ClusterService, EndpointSlice, Identity, IpIdentityPair, Node, PortMap},
};
use serde::Serialize;

use crate::get::GetArgs;

/// One line. The JSON field names are an interface.
#[derive(Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub enum Row {
    Node(NodeRow),
    Endpoint(EndpointRow),
    Service(ServiceRow),
    Identity(IdentityRow),
    Manifest(Box<ManifestRow>),
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeRow {
    pub cluster: String,
    pub name: String,
    pub addresses: Vec<AddressCell>,
    #[serde(rename = "podCIDRs")]
    pub pod_cidrs: Vec<String>,
    pub cluster_id: u32,
    pub labels: BTreeMap<String, String>,
    pub agent_version: String,
    pub encryption_key: u8,
}

#[derive(Debug, PartialEq, Serialize)]
pub struct AddressCell {
    #[serde(rename = "type")]
    pub role: String,
    pub address: String,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EndpointRow {
    pub cluster: String,
    pub namespace: String,
    pub name: String,
    pub address: String,
    pub identity: u32,
    pub node: String,
    pub host_address: String,
}

#[derive(Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceRow {
    pub cluster: String,
    pub namespace: String,
    pub name: String,
    pub addresses: Vec<String>,
    pub ports: Vec<String>,
    /// Published backends; absent for a service that is not shared.
    pub backends: Option<Vec<String>>,
    /// Backends that take new connections, of the address family that has more.
    pub ready_backends: usize,
    /// All of them.
    pub total_backends: usize,
    pub global: bool,
    pub shared: bool,
    pub affinity: String,
    /// `evacuated`: its backends get no new connections; `partly`: they get fewer; `kept`: they do, though their cluster is evacuated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub evacuation: Option<&'static str>,
    /// No ServiceImportPolicy allows this peer to back the service.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub excluded: bool,
}

#[derive(Debug, PartialEq, Serialize)]
pub struct IdentityRow {
    pub cluster: String,
    pub id: u32,
    pub namespace: String,
    pub labels: Vec<String>,
}

#[derive(Debug, PartialEq, Serialize)]
pub struct ManifestRow {
    /// For an object that is named after a cluster: that one.
    pub cluster: String,
    /// Absent if no object of this type has one; empty for one of the whole cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    namespace: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    #[serde(flatten, serialize_with = "StoredManifest::details")]
    pub stored: StoredManifest,
}

impl Row {
    pub fn matches(&self, args: &GetArgs) -> bool {
        let (cluster, namespace) = match self {
            Self::Node(row) => (&row.cluster, None),
            Self::Endpoint(row) => (&row.cluster, Some(&row.namespace)),
            Self::Service(row) => (&row.cluster, Some(&row.namespace)),
            Self::Identity(row) => (&row.cluster, Some(&row.namespace)),
            Self::Manifest(row) => (
                &row.cluster,
                row.namespace
                    .as_ref()
                    .filter(|namespace| !namespace.is_empty()),
            ),
        };
        args.cluster.as_ref().is_none_or(|wanted| wanted == cluster)
            && args
                .namespace
                .as_ref()
                .filter(|_| !args.all_namespaces)
                .is_none_or(|wanted| namespace.is_none_or(|namespace| namespace == wanted))
    }

    fn order(&self) -> (&str, (u32, i32), &str, &str) {
        match self {
            Self::Node(row) => (&row.cluster, (0, 0), "", &row.name),
            Self::Endpoint(row) => (&row.cluster, (0, 0), &row.namespace, &row.name),
            Self::Service(row) => (&row.cluster, (0, 0), &row.namespace, &row.name),
            Self::Identity(row) => (&row.cluster, (row.id, 0), "", ""),
            Self::Manifest(row) => (
                &row.cluster,
                row.stored.rank(),
                row.namespace.as_deref().unwrap_or_default(),
                row.name.as_deref().unwrap_or_default(),
            ),
        }
    }
}

/// Rows in order, and what could not be read.
pub fn read(kvs: &[KeyValue], own: &str) -> (Vec<Row>, Vec<String>) {
    let mut rows = Vec::new();
    let mut faults = Vec::new();
    let mut services: BTreeMap<(String, String, String), ServiceRow> = BTreeMap::new();
    let mut counts: BTreeMap<(String, String, String), Backends> = BTreeMap::new();
    for kv in kvs {
        let (key, record) = match Record::decode_pair(&kv.key, &kv.value) {
            Ok(pair) => pair,
            Err(error) => {
                faults.push(error.to_string());
                continue;
            }
        };
        let cluster = key.cluster().unwrap_or(own).to_owned();
        match (key, record) {
            (_, Record::Node(node)) => rows.push(Row::Node(node_row(cluster, &node))),
            (_, Record::Ip(pair)) => rows.push(Row::Endpoint(endpoint_row(cluster, &pair))),
            (RecordKey::Identity { id, .. }, Record::Identity(identity)) => {
                rows.push(Row::Identity(identity_row(cluster, id, &identity)));
            }
            (
                RecordKey::Service {
                    namespace, name, ..
                },
                Record::Service(service),
            ) => {
                published(
                    services.entry((cluster, namespace, name)).or_default(),
                    &service,
                );
            }
            (
                RecordKey::Manifest {
                    namespace, name, ..
                },
                Record::Manifest(StoredManifest::Service(service)),
            ) => {
                stored(
                    services.entry((cluster, namespace, name)).or_default(),
                    &service,
                );
            }
            (
                RecordKey::Manifest {
                    kind,
                    namespace,
                    name,
                },
                Record::Manifest(stored),
            ) => {
                rows.push(manifest_row(cluster, kind, (namespace, name), stored));
            }
            (
                RecordKey::EndpointSlice { namespace, .. }
                | RecordKey::LocalEndpointSlice { namespace, .. },
                Record::EndpointSlice(slice),
            ) => {
                if let Some(name) = slice.service_name() {
                    let service = (cluster, namespace, name.to_owned());
                    let count = counts.entry(service).or_default();
                    count.add(&slice);
                }
            }
            _ => {}
        }
    }
    for (service, count) in counts {
        // A slice without its service is about to go.
        if let Some(row) = services.get_mut(&service) {
            (row.ready_backends, row.total_backends) = count.largest();
        }
    }
    rows.extend(
        services
            .into_iter()
            .map(|((cluster, namespace, name), row)| {
                Row::Service(ServiceRow {
                    cluster,
                    namespace,
                    name,
                    ..row
                })
            }),
    );
    rows.sort_by(|a, b| a.order().cmp(&b.order()));
    (rows, faults)
}

fn node_row(cluster: String, node: &Node) -> NodeRow {
    let address = |address: &clustermesh_api::records::NodeAddress| AddressCell {
        role: serde_json::to_value(&address.address_type)
            .ok()
            .and_then(|value| value.as_str().map(str::to_owned))
            .unwrap_or_default(),
        address: address.ip.to_string(),
    };
    let extension = node.extension.as_ref();
    NodeRow {
        cluster,
        name: node.name.clone(),
        addresses: node.ip_addresses.iter().map(address).collect(),
        pod_cidrs: node.pod_cidrs().map(|cidr| cidr.to_string()).collect(),
        cluster_id: node.cluster_id,
        labels: node.labels.clone(),
        agent_version: extension
            .map(|extension| extension.agent_version.clone())
            .unwrap_or_default(),
        encryption_key: node.encryption_key,
    }
}

fn endpoint_row(cluster: String, pair: &IpIdentityPair) -> EndpointRow {
    EndpointRow {
        cluster,
        namespace: pair.k8s_namespace.clone(),
        name: pair.k8s_pod_name.clone(),
        address: pair.address_or_prefix().to_string(),
        identity: pair.id,
        node: pair.node().unwrap_or_default().to_owned(),
        host_address: pair.host_ip.map(|ip| ip.to_string()).unwrap_or_default(),
    }
}

fn identity_row(cluster: String, id: u32, identity: &Identity) -> IdentityRow {
    IdentityRow {
        cluster,
        id,
        namespace: identity.namespace().unwrap_or_default().to_owned(),
        labels: identity.labels().map(|label| label.to_string()).collect(),
    }
}

fn manifest_row(
    own: String,
    kind: ManifestKind,
    (namespace, name): (String, String),
    stored: StoredManifest,
) -> Row {
    let has = |scope| kind.descriptor().has_scope(scope);
    let (cluster, name) = match has(Scope::NamedCluster) {
        true => (name, None),
        false => (own, Some(name)),
    };
    Row::Manifest(Box::new(ManifestRow {
        cluster,
        namespace: has(Scope::Namespace).then_some(namespace),
        name,
        stored,
    }))
}

/// Ready and all endpoints of a service, for each family.
#[derive(Debug, Default)]
struct Backends(BTreeMap<String, (usize, usize)>);

impl Backends {
    fn add(&mut self, slice: &EndpointSlice) {
        let (ready, total) = self.0.entry(slice.address_type.clone()).or_default();
        *ready += slice.endpoints.iter().filter(|e| e.is_ready()).count();
        *total += slice.endpoints.len();
    }

    /// A pod has an address of each family: the family that has more of them counts.
    fn largest(&self) -> (usize, usize) {
        let ready = self.0.values().map(|(ready, _)| *ready).max();
        let total = self.0.values().map(|(_, total)| *total).max();
        (ready.unwrap_or(0), total.unwrap_or(0))
    }
}

fn published(row: &mut ServiceRow, service: &ClusterService) {
    row.backends = Some(service.backends.keys().cloned().collect());
    // A peer without slices names only its ready backends.
    let v4 = service
        .backends
        .keys()
        .filter(|ip| !ip.contains(':'))
        .count();
    let most = v4.max(service.backends.len() - v4);
    (row.ready_backends, row.total_backends) = (most, most);
    row.global = true;
    row.shared = service.shared;
    row.excluded = service.is_excluded();
    // The manifest knows better, where there is one.
    if row.addresses.is_empty() {
        row.addresses = service.frontends.keys().cloned().collect();
    }
    if row.ports.is_empty() {
        let port = |ports: &PortMap| -> Vec<String> {
            ports
                .values()
                .map(|port| format!("{}/{}", port.port, port.protocol))
                .collect()
        };
        row.ports = service
            .frontends
            .values()
            .next()
            .map(port)
            .unwrap_or_default();
    }
}

fn stored(row: &mut ServiceRow, service: &StoredService) {
    let annotations = service.object.service_annotations();
    row.addresses = service
        .status
        .cluster_ips
        .iter()
        .map(ToString::to_string)
        .collect();
    let ports = service.object.spec.ports.iter();
    row.ports = ports
        .map(|port| format!("{}/{}", port.port, port.protocol.name()))
        .collect();
    row.global = annotations.global;
    row.shared = annotations.shared;
    row.affinity = annotations.affinity.to_string();
}

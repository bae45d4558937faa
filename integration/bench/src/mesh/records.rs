//! Records of the clusters that the load generator plays, as their own servers would write them.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use clustermesh_api::IdentitySplit;
use clustermesh_api::keys::{Kind, Origin, RecordKey, Tree};
use clustermesh_api::limits::ENDPOINTS_PER_SLICE;
use clustermesh_api::records::{
    ClusterConfig, ClusterConfigCapabilities, ClusterService, Endpoint, EndpointConditions,
    EndpointPort, EndpointSlice, EndpointSlicesExportMode, Identity, IpExtension, IpIdentityPair,
    PortMap, SERVICE_NAME_LABEL, ServicePortNumber, Timestamp,
};

use clustermesh_integration::scenario::{NAMESPACE, node_record};

/// Cluster id of the measured server. The played clusters have the ids behind it.
pub(super) const OWN_ID: u32 = 1;
/// Most nodes of one cluster: one for each /24 of its pod CIDR.
pub(super) const NODES_MAX: u32 = 250;
/// Last byte of the first pod's address.
const FIRST_POD: u32 = 4;
/// Most pods of one node.
pub(super) const PODS_PER_NODE_MAX: u32 = 250;
/// Identities of one cluster, which its endpoints take turns with.
const IDENTITIES: u32 = 20;
/// Number of the first one in its cluster.
const FIRST_IDENTITY: u32 = 1_000;
/// Port of the services.
const PORT: u16 = 8_080;
/// Name of that port.
const PORT_NAME: &str = "http";
/// Beginning of the name of a pod whose record was written while time is taken. The microsecond follows.
const MOVED: &str = "moved-";

/// A cluster that is played.
#[derive(Clone, Debug)]
pub(super) struct Cluster {
    /// Its name.
    pub(super) name: String,
    /// Its cluster id.
    pub(super) id: u32,
    pub(super) nodes: u32,
    endpoints_per_node: u32,
    identities: u32,
    /// Bits of a pod's address that number its node, and the pod there.
    node_bits: u32,
    pod_bits: u32,
}

impl Cluster {
    /// A cluster with a /16, and a /24 for each node.
    pub(super) fn new(id: u32, nodes: u32, endpoints_per_node: u32) -> Self {
        Self {
            name: format!("played-{id}"),
            id,
            nodes,
            endpoints_per_node,
            identities: IDENTITIES,
            node_bits: 8,
            pod_bits: 8,
        }
    }

    /// A cluster with a /14, and a /26 and an identity for each node. Its id is below 64.
    pub(super) fn large(id: u32, nodes: u32, endpoints_per_node: u32) -> Self {
        Self {
            identities: nodes,
            node_bits: 12,
            pod_bits: 6,
            ..Self::new(id, nodes, endpoints_per_node)
        }
    }

    /// Its ranges in a server's configuration.
    pub(super) fn ranges(&self) -> String {
        let mask = 32 - self.pod_bits;
        format!(
            "pod_cidr_v4 = \"{}/{}\"\nnode_mask_size_v4 = {mask}",
            self.network(0),
            mask - self.node_bits
        )
    }

    /// Address of a node on the underlay.
    pub(super) const fn node_address(&self, node: u32) -> Ipv4Addr {
        Ipv4Addr::from_bits(0xac10_0000 | self.id << self.node_bits | (node + 1))
    }

    /// First address of a node's pod CIDR.
    pub(super) const fn network(&self, node: u32) -> Ipv4Addr {
        Ipv4Addr::from_bits(0x0a00_0000 | (self.id << self.node_bits | node) << self.pod_bits)
    }

    /// Number of its endpoints.
    pub(super) const fn endpoints(&self) -> u32 {
        self.nodes * self.endpoints_per_node
    }

    pub(super) const fn pod(&self, node: u32, pod: u32) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.network(node).to_bits() | (FIRST_POD + pod))
    }

    /// Everything that the cluster has at the beginning.
    pub(super) fn all(&self) -> Result<Vec<(Bytes, Bytes)>> {
        let mut records = vec![self.config()];
        for kind in Kind::ALL {
            let canary = RecordKey::Synced {
                cluster: self.name.clone(),
                tree: Tree::State,
                kind,
            };
            records.push((bytes_of(&canary), Timestamp::from_unix_ms(0).encode()));
        }
        for number in 0..self.identities {
            records.push(self.identity(number)?);
        }
        for node in 0..self.nodes {
            let address = self.node_address(node).to_string();
            let network = self.network(node).to_string();
            let cluster = (self.name.as_str(), self.id);
            let (key, mut value) =
                node_record("state", cluster, &node_name(node), &address, &network);
            value["IPv4AllocCIDR"]["Mask"] = BASE64_STANDARD
                .encode((u32::MAX << self.pod_bits).to_be_bytes())
                .into();
            records.push((key.into(), value.to_string().into()));
        }
        let endpoints = 0..self.endpoints();
        records.extend(endpoints.map(|number| self.endpoint(number, &format!("pod-{number}"))));
        Ok(records)
    }

    fn config(&self) -> (Bytes, Bytes) {
        let key = RecordKey::ClusterConfig {
            cluster: self.name.clone(),
        };
        let config = ClusterConfig {
            id: self.id,
            capabilities: ClusterConfigCapabilities {
                synced_canaries: true,
                max_connected_clusters: IdentitySplit::Clusters255.max_cluster_id(),
                endpoint_slices_export_mode: EndpointSlicesExportMode::ServicesAndEndpointSlices,
                ..ClusterConfigCapabilities::default()
            },
            extension: None,
        };
        (bytes_of(&key), config.encode())
    }

    pub(super) fn identity_of(&self, number: u32) -> u32 {
        self.id << IdentitySplit::Clusters255.local_bits()
            | (FIRST_IDENTITY + number % self.identities)
    }

    fn identity(&self, number: u32) -> Result<(Bytes, Bytes)> {
        let key = RecordKey::Identity {
            origin: Origin::Own,
            id: self.identity_of(number),
        };
        let labels = BTreeMap::from([("app".to_owned(), format!("app-{number}"))]);
        let identity = Identity::of_workload(&self.name, NAMESPACE, None, &labels)
            .context("labels of an identity")?;
        Ok((bytes_of(&key), identity.encode()))
    }

    /// The record of an endpoint by its number.
    fn endpoint(&self, number: u32, pod: &str) -> (Bytes, Bytes) {
        let node = number / self.endpoints_per_node;
        let address = IpAddr::V4(self.pod(node, number % self.endpoints_per_node));
        let key = RecordKey::Ip {
            origin: Origin::Own,
            address: address.into(),
        };
        let host = IpAddr::V4(self.node_address(node));
        let mut pair = IpIdentityPair::new(address, self.identity_of(number), Some(host));
        NAMESPACE.clone_into(&mut pair.k8s_namespace);
        pod.clone_into(&mut pair.k8s_pod_name);
        pair.extension = Some(IpExtension {
            outside_pod_cidr: false,
            node: node_name(node),
        });
        (bytes_of(&key), pair.encode())
    }

    /// The record of an endpoint whose address another pod has since `at_us`.
    pub(super) fn moved(&self, number: u32, at_us: u64) -> (Bytes, Bytes) {
        self.endpoint(number % self.endpoints(), &format!("{MOVED}{at_us}"))
    }

    /// A shared service with this many backends: its endpoint slices, and its service record, which names only those
    /// that are ready. `away` is the number of the one that is not.
    pub(super) fn service(
        &self,
        name: &str,
        backends: u32,
        away: Option<u32>,
    ) -> Vec<(Bytes, Bytes)> {
        let place = |number: u32| {
            let node = number / PODS_PER_NODE_MAX;
            let address = self.pod(node, number % PODS_PER_NODE_MAX).to_string();
            (node, address)
        };
        let numbers: Vec<u32> = (0..backends).collect();
        let mut records = Vec::new();
        for (index, part) in numbers.chunks(ENDPOINTS_PER_SLICE).enumerate() {
            let endpoints = part.iter().map(|number| {
                let (node, address) = place(*number);
                let is_ready = away != Some(*number);
                Endpoint {
                    addresses: vec![address],
                    conditions: Some(EndpointConditions {
                        ready: Some(is_ready),
                        serving: Some(is_ready),
                        terminating: Some(false),
                    }),
                    node_name: Some(node_name(node)),
                    ..Endpoint::default()
                }
            });
            let slice = EndpointSlice {
                cluster: self.name.clone(),
                cluster_id: self.id,
                namespace: NAMESPACE.to_owned(),
                name: format!("{name}-ipv4-{index}"),
                labels: BTreeMap::from([(SERVICE_NAME_LABEL.to_owned(), name.to_owned())]),
                address_type: "IPv4".to_owned(),
                endpoints: endpoints.collect(),
                ports: vec![EndpointPort {
                    name: Some(PORT_NAME.to_owned()),
                    protocol: Some("TCP".to_owned()),
                    port: Some(PORT.into()),
                    app_protocol: None,
                }],
                ..EndpointSlice::default()
            };
            let key = RecordKey::EndpointSlice {
                tree: Tree::State,
                cluster: self.name.clone(),
                namespace: NAMESPACE.to_owned(),
                name: slice.name.clone(),
            };
            records.push((bytes_of(&key), slice.encode()));
        }
        let ready = numbers.iter().filter(|number| away != Some(**number));
        let frontend = Ipv4Addr::from_bits(0xc613_0000 | self.id << 8 | 1);
        let service = ClusterService {
            cluster: self.name.clone(),
            namespace: NAMESPACE.to_owned(),
            name: name.to_owned(),
            frontends: BTreeMap::from([(frontend.to_string(), ports())]),
            backends: ready.map(|number| (place(*number).1, ports())).collect(),
            include_external: true,
            shared: true,
            cluster_id: self.id,
            ..ClusterService::default()
        };
        let key = RecordKey::Service {
            tree: Tree::State,
            cluster: self.name.clone(),
            namespace: NAMESPACE.to_owned(),
            name: name.to_owned(),
        };
        records.push((bytes_of(&key), service.encode()));
        records
    }
}

/// Returns the microsecond at which a record was written by [`Cluster::moved`]; `None` for all other records.
pub(super) fn moved_at_us(key: &[u8], value: &[u8]) -> Option<u64> {
    if !key.starts_with(b"cilium/cache/ip/") {
        return None;
    }
    let pair = IpIdentityPair::decode(value).ok()?;
    pair.k8s_pod_name.strip_prefix(MOVED)?.parse().ok()
}

fn node_name(number: u32) -> String {
    format!("n{number}")
}

fn ports() -> PortMap {
    let port = ServicePortNumber {
        protocol: "TCP".to_owned(),
        port: PORT,
    };
    BTreeMap::from([(PORT_NAME.to_owned(), port)])
}

fn bytes_of(key: &RecordKey) -> Bytes {
    key.to_bytes().into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clustermesh_api::Record;
    use clustermesh_api::validate::Claimant;

    use super::*;

    #[test]
    fn every_record_is_one_that_its_cluster_may_publish() {
        let cluster = Cluster::new(250, NODES_MAX, 2);
        assert_eq!((cluster.id, cluster.endpoints()), (250, 500));
        let mut records = cluster.all().unwrap();
        records.extend(cluster.service("large", 450, Some(3)));
        let claimant = Claimant {
            cluster: &cluster.name,
            cluster_id: cluster.id,
            split: IdentitySplit::Clusters255,
        };
        let mut keys = BTreeSet::new();
        for (key, value) in &records {
            assert!(keys.insert(key.clone()), "{key:?} is there twice");
            let key = RecordKey::parse(key).unwrap();
            claimant
                .check(&key, &Record::decode(&key, value).unwrap())
                .unwrap();
        }
    }

    #[test]
    fn one_backend_that_goes_changes_one_slice_and_the_service_record() {
        let cluster = Cluster::new(2, 10, 10);
        let before = cluster.service("large", 450, None);
        let after = cluster.service("large", 450, Some(3));
        assert_eq!((before.len(), after.len()), (6, 6));
        let changed = before.iter().zip(&after).filter(|(old, new)| old != new);
        assert_eq!(changed.count(), 2);
    }

    #[test]
    fn a_moved_endpoint_says_when() {
        let cluster = Cluster::new(2, 10, 10);
        let (key, value) = cluster.moved(103, 1_234);
        assert_eq!(key, cluster.endpoint(3, "x").0);
        let copy = format!("cilium/cache/ip/v1/{}/10.2.0.7", cluster.name);
        assert_eq!(moved_at_us(copy.as_bytes(), &value), Some(1_234));
        let (_, other) = cluster.endpoint(3, "x");
        assert_eq!(moved_at_us(copy.as_bytes(), &other), None);
    }
}

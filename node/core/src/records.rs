//! The values of decoded and checked records. Every feature reads them.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::num::NonZeroU64;
use std::sync::Arc;

use clustermesh_api::manifest::{ClusterPreference, ExportedHost, Failover, Import};
use clustermesh_api::records::{NodeEgress, NodeSending};
use ipnetwork::IpNetwork;

use crate::labels::Labels;

/// IP protocol number of TCP.
pub const PROTOCOL_TCP: u8 = 6;
/// IP protocol number of UDP.
pub const PROTOCOL_UDP: u8 = 17;

/// Name of a cluster, shared by everything that it describes.
pub type ClusterName = Arc<str>;

/// Namespace and name of a service.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ServiceName {
    /// Namespace.
    pub namespace: Box<str>,
    /// Name.
    pub name: Box<str>,
}

/// Namespace and name of a workload.
pub type WorkloadName = ServiceName;

/// A pod, or a machine that is a workload itself, by its names.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PodName {
    /// Cluster.
    pub cluster: ClusterName,
    /// Namespace.
    pub namespace: Box<str>,
    /// Name.
    pub name: Box<str>,
}

impl std::fmt::Display for ServiceName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// The parts of a node's record that the model needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeRecord {
    /// Addresses on the underlay in order of preference: internal, then external, then others.
    pub underlay: Vec<IpAddr>,
    /// Addresses of its side of the pair between host and pods.
    pub routers: Vec<IpAddr>,
    /// The addresses of a peer's node that our server has not accepted.
    pub unaccepted_addresses: Vec<IpAddr>,
    /// Further addresses of a peer's node, by its own word. They only restrict it.
    pub claimed_addresses: Vec<IpAddr>,
    /// Further addresses of a node of this cluster, by its own word.
    pub other_addresses: Vec<IpAddr>,
    /// The same for those with a prefix of /32 or /128, and those of loopback and dummy devices.
    pub virtual_addresses: Vec<IpAddr>,
    /// The networks in which its policies believe the further addresses of other nodes.
    pub node_networks: Vec<IpNetwork>,
    /// Patterns in the `interfaces` of L2 announcements that match none of its devices with a link.
    pub unmatched_interfaces: Vec<String>,
    /// Networks with addresses of Services in which none of its devices has a link.
    pub unlinked_networks: Vec<IpNetwork>,
    /// It is of this cluster, and enforces host policies.
    pub has_host_firewall: bool,
    /// Health addresses.
    pub health: Vec<IpAddr>,
    /// Ingress addresses.
    pub ingress: Vec<IpAddr>,
    /// Pod CIDRs.
    pub pod_cidrs: Vec<IpNetwork>,
    /// Networks from which its pods have single addresses. Its pod CIDRs then hold only its router addresses.
    pub pod_networks: Vec<IpNetwork>,
    /// WireGuard keys: the present one, and while keys change the next; empty = it does not encrypt.
    pub keys: Vec<NodeKey>,
    /// By its record it encrypts its pods' traffic, and not that of its host.
    pub host_in_clear: bool,
    /// Its routing and encryption settings; `None` if its server publishes none.
    pub sending: Option<NodeSending>,
    /// UDP port of its end of the tunnel; 0 = the same as here.
    pub tunnel_port: u16,
    /// The SRv6 block in which it has its SIDs.
    pub srv6_block: Option<ipnetwork::Ipv6Network>,
    /// Its programs are ours: they refuse connections to addresses that no pod has.
    pub is_ours: bool,
    /// Its addresses lead nowhere from outside its own network: it is reached through connections that it has opened.
    pub is_behind_nat: bool,
    /// It comes by its cluster's entry point, whose servers relay between it and their other nodes.
    pub is_relayed: bool,
    /// Address from which its connections come, as its server sees it.
    pub nat_address: Option<IpAddr>,
    /// Its address in its own network, if `underlay` does not say it.
    pub device_address: Option<IpAddr>,
    /// Its part as an egress gateway, by its own record.
    pub egress: Option<Box<NodeEgress>>,
    /// Packets to and from it are translated, so they take the tunnel.
    pub has_stand_ins: bool,
    /// How they are translated; `None`: to the fixed ranges, in a stored copy that names none.
    pub mapping: Option<Box<clustermesh_api::stand_in::NodeMapping>>,
    /// Another CNI plugin attaches its pods.
    pub is_chained: bool,
    /// Its zone.
    pub zone: Zone,
    /// Its labels.
    pub labels: Labels,
    /// For a machine that has joined by itself: SHA-256 of its certificate's public key, in hex.
    pub machine_key: Option<Box<str>>,
    /// It is a machine that the server revokes unless it answers probes.
    pub is_suspect: bool,
}

/// Whether it is a single address of 240.0.0.0/4.
#[must_use]
pub fn is_tunnel_address(cidr: IpNetwork) -> bool {
    matches!(cidr, IpNetwork::V4(v4) if v4.prefix() == 32 && v4.ip().octets()[0] >= 240)
}

impl NodeRecord {
    /// Whether the two differ at most in their WireGuard keys. Getting the first key or losing the last one changes more.
    pub(crate) fn is_same_but_for_keys(&self, other: &Self) -> bool {
        let rekeyed = Self {
            keys: self.keys.clone(),
            ..other.clone()
        };
        self.keys.is_empty() == other.keys.is_empty() && *self == rekeyed
    }

    /// The addresses of the first CNI plugin's tunnel devices, from which the node sends to other nodes' pods.
    ///
    /// Flannel takes the first address of the pod CIDR, which the server gives to no pod. Calico's IPAM takes any of a pod network, so
    /// only the node's report names it. The node could claim the same address for a pod.
    pub fn overlay_addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        let has = |all: &[IpNetwork], ip: &IpAddr| all.iter().any(|of| of.contains(*ip));
        let cidrs = self
            .pod_cidrs
            .iter()
            .filter(|_| self.pod_networks.is_empty());
        // In a VPC, such an address is a VIP on the nodes' network.
        let reported = self.virtual_addresses.iter().copied();
        let reported =
            reported.filter(move |ip| has(&self.pod_networks, ip) && !has(&self.node_networks, ip));
        let all = cidrs.map(|cidr| cidr.network()).chain(reported);
        all.filter(|_| self.is_chained && self.machine_key.is_none())
    }

    /// The prefixes that the host routes to it. Backends in the node's own network have its tunnel address.
    pub(crate) fn routed(&self) -> impl Iterator<Item = IpNetwork> + '_ {
        let own = self.underlay.iter().map(|ip| IpNetwork::from(*ip));
        // A peer can write the mark itself, which must not draw the route to a real host.
        let own = own.filter(move |cidr| self.has_tunnel_address() && is_tunnel_address(*cidr));
        self.pod_cidrs.iter().copied().chain(own)
    }

    /// Whether its IPv4 address in `underlay` is valid only inside WireGuard. `device_address` is its real one.
    #[must_use]
    pub fn has_tunnel_address(&self) -> bool {
        self.mapping
            .as_ref()
            .is_some_and(|how| how.tunnel_addresses)
    }
}

/// A zone, by a number made of its name: names would cost memory for each backend. The default is that none is known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Zone(Option<NonZeroU64>);

impl Zone {
    /// The zone of that name.
    #[must_use]
    pub fn named(name: &str) -> Self {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        Self(NonZeroU64::new(hasher.finish()).filter(|_| !name.is_empty()))
    }

    /// Whether both are known and the same.
    #[must_use]
    pub fn is_same(self, other: Self) -> bool {
        self.0.is_some() && self == other
    }
}

/// A WireGuard public key.
pub type WireguardKey = [u8; 32];

/// A key of a node and where its device listens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeKey {
    /// Keys of one epoch belong together.
    pub epoch: u32,
    /// The public key.
    pub key: WireguardKey,
    /// UDP port.
    pub port: u16,
    /// Changes when the key gets a new device; 0 if the record names no device, as those of Cilium.
    pub device_id: u32,
}

/// Identity and node behind an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressOwner {
    /// Security identity, as claimed.
    pub identity: u32,
    /// Underlay address of the node that holds it.
    pub host: Option<IpAddr>,
}

/// An endpoint slice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SliceRecord {
    /// Service that the slice belongs to.
    pub service: ServiceName,
    /// Ports and endpoints.
    pub group: EndpointGroup,
}

/// Endpoints that serve the same ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EndpointGroup {
    /// Named ports.
    pub ports: Vec<BackendPort>,
    /// Addresses and what is known of them.
    pub endpoints: Vec<BackendEndpoint>,
    /// Names that single endpoints have below that of their service.
    pub hostnames: Vec<(IpAddr, Box<str>)>,
    /// The addresses are those of nodes, which forward only these ports to an exported host.
    pub is_by_nodes: bool,
    /// That host, by its cluster's word. Servers of 0.3.0 do not name it.
    pub host: Option<Box<ExportedHost>>,
}

/// A port of a backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackendPort {
    /// Name, may be empty.
    pub name: Box<str>,
    /// IP protocol number.
    pub protocol: u8,
    /// Port.
    pub port: u16,
}

/// A backend's address and condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackendEndpoint {
    /// Address.
    pub address: IpAddr,
    /// Condition.
    pub condition: Condition,
    /// Its zone.
    pub zone: Zone,
}

/// Condition of an endpoint for a load-balancer, from Kubernetes' three flags (KEP-1669).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Condition {
    /// Takes new connections.
    Ready,
    /// Leaving but still answering: used when nothing is ready.
    Draining,
    /// Not to be used.
    Unusable,
}

/// Settings of a cluster, as it publishes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    /// Cluster id.
    pub id: u16,
    /// It publishes endpoint slices; otherwise its backends are read from service records.
    pub slices: bool,
    /// Selectors in the rules of its policies mean only itself, unless they name a cluster.
    pub is_policy_local: bool,
}

/// `dsr`, `snat` or `hybrid`: how external traffic reaches backends on other nodes.
pub const FORWARDING_MODE_ANNOTATION: &str = "service.cilium.io/forwarding-mode";

/// A service of this cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceDeclaration {
    /// VIPs.
    pub addresses: Vec<IpAddr>,
    /// Ports.
    pub ports: Vec<ServicePort>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Labels of the workloads behind it; empty = none.
    pub selector: BTreeMap<String, String>,
    /// Merged with services of the same name in peer clusters.
    pub global: bool,
    /// It serves a ServiceImport, and takes only the backends that this names.
    pub import: Option<Import>,
    /// Preference for backends of this cluster or of others.
    pub affinity: Affinity,
    /// Preferred clusters, beyond the affinity.
    pub clusters: ClusterPreference,
    /// Reactions to failing backends.
    pub failover: Failover,
    /// Each node prefers backends of its own zone.
    pub own_zone_first: bool,
    /// Each node prefers its own backends to those.
    pub own_node_first: bool,
    /// It has no VIP: its name leads to its backends.
    pub is_headless: bool,
    /// Checks that each backend has to pass; empty: each port has to take connections.
    pub checks: Vec<Arc<DeclaredCheck>>,
    /// Ports of every node that lead to it.
    pub node_ports: Vec<NodePort>,
    /// Addresses besides its own by which external traffic reaches it.
    pub external_addresses: Vec<IpAddr>,
    /// Those of them that only clients in `source_ranges` may use.
    pub restricted_addresses: Vec<IpAddr>,
    /// See `restricted_addresses`.
    pub source_ranges: Vec<IpNetwork>,
    /// Only pods are balanced, and kube-proxy serves the host.
    pub is_for_pods_only: bool,
    /// A client keeps its backend for so long after its last connection began.
    pub affinity_seconds: Option<u32>,
    /// Pods and nodes get backends of their own node only.
    pub is_internal_traffic_local: bool,
    /// External traffic gets backends of the node by which it comes.
    pub is_external_traffic_local: bool,
    /// The value of [`FORWARDING_MODE_ANNOTATION`].
    pub forwarding_mode: Option<String>,
    /// Its frontends may have backends of the other address family.
    pub translates: bool,
    /// Port on which each node says whether it has backends.
    pub health_port: Option<u16>,
    /// Hosts without an agent that other clusters reach through this cluster's nodes.
    pub exported_hosts: Vec<ExportedHost>,
    /// The peers that must not reach them.
    pub hidden_from: Vec<String>,
}

impl ServiceDeclaration {
    /// False if it serves an import that the cluster does not export.
    #[must_use]
    pub fn takes_backends_of(&self, cluster: &str) -> bool {
        let import = self.import.as_ref();
        import.is_none_or(|import| import.clusters.contains_key(cluster))
    }

    /// The port at which a cluster's backends serve one of its ports.
    #[must_use]
    pub fn target<'a>(
        &self,
        port: &ServicePort,
        cluster: &str,
        group: &'a EndpointGroup,
    ) -> Option<&'a BackendPort> {
        let name = match &self.import {
            Some(import) => import.port_in(cluster, &port.name)?,
            None => &*port.name,
        };
        let mut ports = group.ports.iter();
        ports.find(|of| &*of.name == name && of.protocol == port.protocol)
    }

    /// True if external traffic can reach it.
    #[must_use]
    pub fn is_open(&self) -> bool {
        !self.node_ports.is_empty() || !self.external_addresses.is_empty()
    }
}

/// A port of every node that leads to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodePort {
    /// Port of the node.
    pub node_port: u16,
    /// Port of the service.
    pub port: u16,
    /// IP protocol number.
    pub protocol: u8,
}

/// A check that a service declares for its backends.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DeclaredCheck {
    /// Port of the workload.
    pub port: u16,
    /// Kind of the check.
    pub question: Question,
    /// Time between two checks; `None` = the node's own, milliseconds.
    pub interval_ms: Option<u64>,
    /// Longest wait for the answer, milliseconds.
    pub timeout_ms: u64,
}

/// Kind of a check.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Question {
    /// Nothing: the port has to take a connection.
    Tcp,
    /// A path, by HTTP.
    Http {
        /// The path.
        path: Box<str>,
        /// Statuses that pass; empty = 200 to 399.
        statuses: Vec<u16>,
    },
    /// The health service of gRPC.
    Grpc {
        /// The service that is asked about; empty = the whole server.
        service: Box<str>,
    },
}

/// A port of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePort {
    /// Name, may be empty; backends' ports are matched by it.
    pub name: Box<str>,
    /// IP protocol number.
    pub protocol: u8,
    /// Port of the VIP.
    pub port: u16,
    /// Port of the workloads.
    pub target_port: u16,
}

/// Choice of a global service between backends of this cluster and of others (`service.cilium.io/affinity`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Affinity {
    /// All alike.
    #[default]
    None,
    /// This cluster's while one is ready.
    Local,
    /// Other clusters' while one is usable.
    Remote,
}

/// A workload of this cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkloadDeclaration {
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// Security identity that the server gave it; `None` until then.
    pub identity: Option<u32>,
    /// It stands for a pod of Kubernetes.
    pub is_of_kubernetes: bool,
    /// Its sockets are not balanced, so that a proxy in the pod sees their VIPs.
    pub has_sidecar: bool,
    /// Its owner and containers as JSON, for process events.
    pub details: String,
}

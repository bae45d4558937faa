//! Expected types and sizes of all maps of this layout.

use clustermesh_ebpf_abi::{
    AFFINITIES_MAX, Address, AffinityKey, AffinityValue, BACKENDS_MAX, BALANCE_IDLE_ENTRIES,
    BEGUN_MAX, BLOCKS_MAX, BackendKey, BackendValue, BlockKey, BlockValue, CONNECTIONS_MAX,
    ConnectionKey, ConnectionValue, DROP_REASONS_MAX, EGRESS_ENTRIES_MAX, EXCHANGES_MAX, EgressKey,
    EgressValue, EndpointValue, Exchange, FLOW_RING_BYTES, FRONTENDS_MAX, FrontendKey,
    FrontendValue, IPCACHE_ENTRIES_MAX, InterfaceValue, IpcacheKey, IpcacheValue, KEPT_MAX,
    LOCAL_ENDPOINTS_MAX, MAGLEV_PAGES_MAX, MAGLEV_TABLES_MAX, MESH_PREFIXES_MAX, MOVED_SLOTS,
    MaglevValue, MeshKey, MeshValue, NODES_MAX, NOTICE_RING_BYTES, NodeAddressValue, NodeConfig,
    NodeIdentityKey, NodeValue, OUTSIDE_MAX, OVERFLOW_MAX, OutsideValue, POLICED_MAX,
    POLICY_ENTRIES_MAX, PolicedValue, PolicyKey, PolicyValue, QUOTA_SLOTS, QuotaUsage, ROUTED_MAX,
    RoutedKey, SOURCE_RANGES_MAX, SOURCES_MAX, SUSPECTS_MAX, SentValue, SocketChoice, SourceKey,
    SourceRangeKey, SourceValue, Streak, TCP_CHOICES_MAX, TRAFFIC_PATHS_MAX, TrafficValue,
    UNANSWERED_MAX, UdpSocketChoices,
};
use clustermesh_ebpf_abi::{ALIASES_MAX, AliasValue, MAP_SCALE_MAX, NODE_INDEXES_MAX, Nat64Config};

use crate::Error;
use crate::sys::bpf::MapInfo;

/// `enum bpf_map_type`, the ones in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
enum Kind {
    Hash = 1,
    Array = 2,
    PerCpuHash = 5,
    PerCpuArray = 6,
    LruHash = 9,
    Trie = 11,
    SocketStorage = 24,
    Ring = 27,
}

/// Expected type and sizes of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Spec {
    /// Name in pins and errors.
    pub(crate) name: &'static str,
    /// Name in the object.
    pub(crate) symbol: &'static str,
    kind: Kind,
    key_size_bytes: usize,
    value_size_bytes: usize,
    /// Room, in entries; of the ring, bytes.
    pub(crate) entries_max: u32,
}

/// Maps for single packets: small where nothing is balanced.
const FOR_BALANCE: [Spec; 3] = [OUTSIDE, MAGLEV, MAGLEV_PAGES];

/// The maps that fill with the mesh's nodes and Services.
pub(crate) const OF_MESH: [Spec; 7] = [
    NODES,
    NODE_ADDRESSES,
    NODE_SENT,
    FRONTENDS,
    ROUTED,
    BACKENDS,
    AFFINITIES,
];
/// The maps for pods, their namespaces' quotas, and NAT64.
pub(crate) const UNUSED_ON_VMS: [Spec; 6] = [
    SIDECARS,
    OVERFLOW,
    QUOTA_SLOT_OF,
    QUOTA_USAGE,
    QUOTA_CEILINGS,
    ALIASES,
];

impl Spec {
    const fn of<K, V>(
        name: &'static str,
        symbol: &'static str,
        kind: Kind,
        entries_max: u32,
    ) -> Self {
        Self {
            name,
            symbol,
            kind,
            key_size_bytes: size_of::<K>(),
            value_size_bytes: size_of::<V>(),
            entries_max,
        }
    }

    /// True for maps that are shared with programs of an earlier layout if they look the same there. They hold what
    /// sockets remember, and the node's own pods with their policies and connections. Pods may come and go while the
    /// other maps are being filled.
    ///
    /// Connections name their egress gateways by indexes that a new layout gives anew. A release that changes the layout must
    /// renumber these.
    pub(crate) fn outlives_its_layout(&self) -> bool {
        self.kind == Kind::SocketStorage
            || [
                TCP_CHOICES,
                AFFINITIES,
                ENDPOINTS,
                INTERFACES,
                SIDECARS,
                POLICED,
                POLICIES,
                BLOCKS,
                POLICY_VERSION,
                CONNECTIONS,
                KEPT,
                BEGUN,
                OVERFLOW,
                QUOTA_SLOT_OF,
                QUOTA_USAGE,
                QUOTA_CEILINGS,
                MOVED_PORTS,
                ALIASES,
            ]
            .contains(self)
    }

    /// How many entries the map is to have where single packets are balanced, or are not; `None`: always the same.
    pub(crate) fn entries_where(&self, balances: bool) -> Option<u32> {
        let of_balance = || {
            if balances {
                self.entries_max
            } else {
                BALANCE_IDLE_ENTRIES
            }
        };
        FOR_BALANCE.contains(self).then(of_balance)
    }

    /// Its capacity at a [map scale](crate::Options::map_scale); `None`: it does not grow with the mesh.
    pub(crate) fn entries_at(&self, scale: u32) -> Option<u32> {
        let scaled = self
            .entries_max
            .saturating_mul(scale.clamp(1, MAP_SCALE_MAX));
        if [NODES, NODE_SENT].contains(self) {
            return Some(scaled.min(NODE_INDEXES_MAX));
        }
        [NODE_ADDRESSES, IPCACHE, NODE_IDENTITIES, MESH, BACKENDS]
            .contains(self)
            .then_some(scaled)
    }

    /// Whether a VM may have this map with less than a node's capacity.
    pub(crate) fn may_be_small(&self) -> bool {
        OF_MESH.contains(self)
            || UNUSED_ON_VMS.contains(self)
            || [NOTICES, CONNECTIONS, BEGUN].contains(self)
    }

    /// Creates a map of this type without flags.
    pub(crate) fn create(&self, entries: u32) -> std::io::Result<std::os::fd::OwnedFd> {
        let (key, value) = (self.key_size_bytes, self.value_size_bytes);
        crate::sys::bpf::map_create(self.kind as u32, key, value, entries, 0)
    }

    pub(crate) fn matches(&self, info: &MapInfo) -> bool {
        let idle = self.entries_where(false);
        info.map_type == self.kind as u32
            && info.key_size_bytes as usize == self.key_size_bytes
            && info.value_size_bytes as usize == self.value_size_bytes
            && (info.entries_max == self.entries_max
                || Some(info.entries_max) == idle
                || (info.entries_max < self.entries_max && self.may_be_small())
                || (1..=MAP_SCALE_MAX)
                    .any(|scale| self.entries_at(scale) == Some(info.entries_max)))
    }

    /// Checks a pinned map.
    pub(crate) fn check(&self, info: &MapInfo) -> Result<(), Error> {
        if self.matches(info) {
            return Ok(());
        }
        let describe = |kind, key, value, entries| {
            format!("type {kind}, keys of {key} B, values of {value} B, {entries} entries")
        };
        Err(Error::PinnedMapMismatch {
            map: self.name,
            expected: describe(
                self.kind as u32,
                self.key_size_bytes,
                self.value_size_bytes,
                self.entries_max,
            ),
            found: describe(
                info.map_type,
                info.key_size_bytes as usize,
                info.value_size_bytes as usize,
                info.entries_max,
            ),
        })
    }
}

pub(crate) const CONFIG: Spec = Spec::of::<u32, NodeConfig>("config", "CONFIG", Kind::Array, 1);
pub(crate) const NODES: Spec = Spec::of::<u32, NodeValue>("nodes", "NODES", Kind::Array, NODES_MAX);
pub(crate) const NODE_ADDRESSES: Spec = Spec::of::<Address, NodeAddressValue>(
    "node_addresses",
    "NODE_ADDRESSES",
    Kind::Hash,
    NODES_MAX,
);
pub(crate) const IPCACHE: Spec =
    Spec::of::<IpcacheKey, IpcacheValue>("ipcache", "IPCACHE", Kind::Trie, IPCACHE_ENTRIES_MAX);
pub(crate) const NODE_IDENTITIES: Spec = Spec::of::<NodeIdentityKey, u32>(
    "node_identities",
    "NODE_IDENTITIES",
    Kind::Trie,
    IPCACHE_ENTRIES_MAX,
);
pub(crate) const MESH: Spec =
    Spec::of::<MeshKey, MeshValue>("mesh", "MESH", Kind::Trie, MESH_PREFIXES_MAX);
pub(crate) const SRV6: Spec =
    Spec::of::<clustermesh_ebpf_abi::Srv6Key, clustermesh_ebpf_abi::Srv6Value>(
        "srv6",
        "SRV6",
        Kind::Trie,
        clustermesh_ebpf_abi::SRV6_ENTRIES_MAX,
    );
pub(crate) const ENDPOINTS: Spec =
    Spec::of::<Address, EndpointValue>("endpoints", "ENDPOINTS", Kind::Hash, LOCAL_ENDPOINTS_MAX);
pub(crate) const INTERFACES: Spec =
    Spec::of::<u32, InterfaceValue>("interfaces", "INTERFACES", Kind::Hash, LOCAL_ENDPOINTS_MAX);
pub(crate) const SIDECARS: Spec =
    Spec::of::<u64, u32>("sidecars", "SIDECARS", Kind::Hash, LOCAL_ENDPOINTS_MAX);
pub(crate) const FRONTENDS: Spec =
    Spec::of::<FrontendKey, FrontendValue>("frontends", "FRONTENDS", Kind::Hash, FRONTENDS_MAX);
pub(crate) const ROUTED: Spec =
    Spec::of::<RoutedKey, u32>("routed", "ROUTED", Kind::Hash, ROUTED_MAX);
pub(crate) const BACKENDS: Spec =
    Spec::of::<BackendKey, BackendValue>("backends", "BACKENDS", Kind::Hash, BACKENDS_MAX);
pub(crate) const POLICED: Spec =
    Spec::of::<u32, PolicedValue>("policed", "POLICED", Kind::Hash, POLICED_MAX);
pub(crate) const POLICIES: Spec =
    Spec::of::<PolicyKey, PolicyValue>("policies", "POLICIES", Kind::Trie, POLICY_ENTRIES_MAX);
pub(crate) const BLOCKS: Spec =
    Spec::of::<BlockKey, BlockValue>("blocks", "BLOCKS", Kind::Trie, BLOCKS_MAX);
pub(crate) const POLICY_VERSION: Spec =
    Spec::of::<u32, u32>("policy_version", "POLICY_VERSION", Kind::Array, 1);
pub(crate) const PROXY: Spec = Spec::of::<u32, u32>("proxy", "PROXY", Kind::Array, 1);
pub(crate) const EGRESS: Spec =
    Spec::of::<EgressKey, EgressValue>("egress", "EGRESS", Kind::Trie, EGRESS_ENTRIES_MAX);
pub(crate) const SOURCES: Spec =
    Spec::of::<SourceKey, SourceValue>("sources", "SOURCES", Kind::Hash, SOURCES_MAX);
pub(crate) const NOTICES: Spec =
    Spec::of::<(), ()>("notices", "NOTICES", Kind::Ring, NOTICE_RING_BYTES);
pub(crate) const CONNECTIONS: Spec = Spec::of::<ConnectionKey, ConnectionValue>(
    "connections",
    "CONNECTIONS",
    Kind::LruHash,
    CONNECTIONS_MAX,
);
pub(crate) const KEPT: Spec =
    Spec::of::<ConnectionKey, ConnectionValue>("kept_connections", "KEPT", Kind::Hash, KEPT_MAX);
pub(crate) const BEGUN: Spec =
    Spec::of::<ConnectionKey, ConnectionValue>("begun", "BEGUN", Kind::LruHash, BEGUN_MAX);
pub(crate) const OVERFLOW: Spec =
    Spec::of::<ConnectionKey, ConnectionValue>("overflow", "OVERFLOW", Kind::LruHash, OVERFLOW_MAX);
pub(crate) const QUOTA_SLOT_OF: Spec = Spec::of::<Address, u32>(
    "quota_slots",
    "QUOTA_SLOT_OF",
    Kind::Hash,
    LOCAL_ENDPOINTS_MAX,
);
pub(crate) const QUOTA_USAGE: Spec =
    Spec::of::<u32, QuotaUsage>("quota_usage", "QUOTA_USAGE", Kind::Array, QUOTA_SLOTS);
pub(crate) const QUOTA_CEILINGS: Spec =
    Spec::of::<u32, u32>("quota_ceilings", "QUOTA_CEILINGS", Kind::Array, QUOTA_SLOTS);
pub(crate) const OUTSIDE: Spec =
    Spec::of::<FrontendKey, OutsideValue>("outside", "OUTSIDE", Kind::Hash, OUTSIDE_MAX);
pub(crate) const MAGLEV: Spec =
    Spec::of::<u32, MaglevValue>("maglev", "MAGLEV", Kind::Hash, MAGLEV_TABLES_MAX);
pub(crate) const MAGLEV_PAGES: Spec = Spec::of::<BackendKey, MaglevValue>(
    "maglev_pages",
    "MAGLEV_PAGES",
    Kind::Hash,
    MAGLEV_PAGES_MAX,
);
pub(crate) const SOURCE_RANGES: Spec = Spec::of::<SourceRangeKey, u32>(
    "source_ranges",
    "SOURCE_RANGES",
    Kind::Trie,
    SOURCE_RANGES_MAX,
);
pub(crate) const DROPS: Spec =
    Spec::of::<u32, u64>("drops", "DROPS", Kind::PerCpuArray, DROP_REASONS_MAX);
pub(crate) const TRAFFIC: Spec =
    Spec::of::<u32, TrafficValue>("traffic", "TRAFFIC", Kind::PerCpuArray, TRAFFIC_PATHS_MAX);
pub(crate) const NODE_SENT: Spec =
    Spec::of::<u32, SentValue>("node_sent", "NODE_SENT", Kind::PerCpuHash, NODES_MAX);
pub(crate) const DESTINATIONS: Spec = Spec::of::<Address, u32>(
    "destinations",
    "DESTINATIONS",
    Kind::Hash,
    clustermesh_ebpf_abi::DESTINATIONS_MAX,
);
pub(crate) const DENIALS: Spec = Spec::of::<clustermesh_ebpf_abi::DeniedCall, u32>(
    "denials",
    "DENIALS",
    Kind::Hash,
    clustermesh_ebpf_abi::DENIALS_MAX,
);
pub(crate) const DENIED_OPEN: Spec = Spec::of::<ConnectionKey, u32>(
    "denied_open",
    "DENIED_OPEN",
    Kind::Hash,
    clustermesh_ebpf_abi::DENIED_CONNECTIONS_MAX,
);
pub(crate) const UNANSWERED: Spec =
    Spec::of::<ConnectionKey, Streak>("unanswered", "UNANSWERED", Kind::Hash, UNANSWERED_MAX);
pub(crate) const EXCHANGES: Spec =
    Spec::of::<FrontendKey, Exchange>("exchanges", "EXCHANGES", Kind::Hash, EXCHANGES_MAX);
pub(crate) const FLOWS: Spec = Spec::of::<(), ()>("flows", "FLOWS", Kind::Ring, FLOW_RING_BYTES);
pub(crate) const TCP_CHOICES: Spec =
    Spec::of::<u64, SocketChoice>("tcp_choices", "TCP_CHOICES", Kind::Hash, TCP_CHOICES_MAX);
pub(crate) const SUSPECTS: Spec =
    Spec::of::<FrontendKey, u32>("suspects", "SUSPECTS", Kind::Hash, SUSPECTS_MAX);
pub(crate) const HANDSHAKES: Spec = Spec::of::<FrontendKey, clustermesh_ebpf_abi::HandshakeCounts>(
    "handshakes",
    "HANDSHAKES",
    Kind::Hash,
    clustermesh_ebpf_abi::HANDSHAKES_MAX,
);
pub(crate) const AFFINITIES: Spec = Spec::of::<AffinityKey, AffinityValue>(
    "client_affinities",
    "AFFINITIES",
    Kind::LruHash,
    AFFINITIES_MAX,
);
pub(crate) const MOVED_PORTS: Spec =
    Spec::of::<u32, u32>("moved_ports", "MOVED_PORTS", Kind::Array, MOVED_SLOTS);
pub(crate) const TUNNEL_ADDRESS: Spec =
    Spec::of::<u32, u32>("tunnel_address", "TUNNEL_ADDRESS", Kind::Array, 1);
pub(crate) const MAPPED_NETWORKS: Spec = Spec::of::<clustermesh_ebpf_abi::MappedNetworkKey, u32>(
    "mapped_networks",
    "MAPPED_NETWORKS",
    Kind::Trie,
    clustermesh_ebpf_abi::MAPPED_NETWORKS_MAX,
);
pub(crate) const NAT64: Spec = Spec::of::<u32, Nat64Config>("nat64", "NAT64", Kind::Array, 1);
pub(crate) const ALIASES: Spec =
    Spec::of::<u32, AliasValue>("aliases", "ALIASES", Kind::Hash, ALIASES_MAX);
pub(crate) const SOCKET_CHOICES: Spec =
    Spec::of::<u32, SocketChoice>("socket_choices", "SOCKET_CHOICES", Kind::SocketStorage, 0);
pub(crate) const UDP_CHOICES: Spec =
    Spec::of::<u32, UdpSocketChoices>("udp_choices", "UDP_CHOICES", Kind::SocketStorage, 0);

/// All maps that are pinned.
pub(crate) const SPECS: [Spec; 52] = [
    CONFIG,
    NODES,
    NODE_ADDRESSES,
    IPCACHE,
    NODE_IDENTITIES,
    MESH,
    SRV6,
    ENDPOINTS,
    INTERFACES,
    SIDECARS,
    FRONTENDS,
    ROUTED,
    BACKENDS,
    POLICED,
    POLICIES,
    BLOCKS,
    POLICY_VERSION,
    PROXY,
    EGRESS,
    SOURCES,
    NOTICES,
    CONNECTIONS,
    KEPT,
    BEGUN,
    OVERFLOW,
    QUOTA_SLOT_OF,
    QUOTA_USAGE,
    QUOTA_CEILINGS,
    OUTSIDE,
    MAGLEV,
    MAGLEV_PAGES,
    SOURCE_RANGES,
    DROPS,
    TRAFFIC,
    NODE_SENT,
    DESTINATIONS,
    FLOWS,
    TCP_CHOICES,
    SUSPECTS,
    HANDSHAKES,
    UNANSWERED,
    EXCHANGES,
    DENIALS,
    DENIED_OPEN,
    AFFINITIES,
    MOVED_PORTS,
    NAT64,
    TUNNEL_ADDRESS,
    MAPPED_NETWORKS,
    ALIASES,
    SOCKET_CHOICES,
    UDP_CHOICES,
];

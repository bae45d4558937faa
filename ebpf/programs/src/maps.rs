//! The maps that the programs share with user space. Keys and values are those of `clustermesh-ebpf-abi`.
//!
//! Hash maps take memory per entry (`BPF_F_NO_PREALLOC`): their limits are far above what a usual node holds. The
//! kernel still reuses the memory of a deleted entry at once. A program that reads two related entries must check that
//! they belong together.

use aya_ebpf::bindings::BPF_F_NO_PREALLOC;
use aya_ebpf::btf_maps::SkStorage;
use aya_ebpf::macros::{btf_map, map};
use aya_ebpf::maps::{Array, HashMap, LpmTrie, LruHashMap, PerCpuArray, PerCpuHashMap, RingBuf};
use clustermesh_ebpf_abi::{
    AFFINITIES_MAX, ALIASES_MAX, Address, AffinityKey, AffinityValue, AliasValue, BACKENDS_MAX,
    BEGUN_MAX, BLOCKS_MAX, BackendKey, BackendValue, BlockValue, CONNECTIONS_MAX, ConnectionKey,
    ConnectionValue, DROP_REASONS_MAX, EGRESS_ENTRIES_MAX, EXCHANGES_MAX, EgressValue,
    EndpointValue, Exchange, FLOW_RING_BYTES, FRONTENDS_MAX, FrontendKey, FrontendValue,
    HANDSHAKES_MAX, HandshakeCounts, IPCACHE_ENTRIES_MAX, InterfaceValue, IpcacheValue, KEPT_MAX,
    LOCAL_ENDPOINTS_MAX, MAGLEV_PAGES_MAX, MAGLEV_TABLES_MAX, MESH_PREFIXES_MAX, MOVED_SLOTS,
    MaglevValue, MeshValue, NODES_MAX, NOTICE_RING_BYTES, Nat64Config, NodeAddressValue,
    NodeConfig, NodeValue, OUTSIDE_MAX, OVERFLOW_MAX, OutsideValue, POLICED_MAX,
    POLICY_ENTRIES_MAX, PolicedValue, PolicyValue, QUOTA_SLOTS, QuotaUsage, ROUTED_MAX, RoutedKey,
    SOURCE_RANGES_MAX, SOURCES_MAX, SUSPECTS_MAX, SentValue, SocketChoice, SourceKey, SourceValue,
    Streak, TCP_CHOICES_MAX, TRAFFIC_PATHS_MAX, TrafficValue, UNANSWERED_MAX, UdpSocketChoices,
};

/// An `IpcacheKey` without the prefix length, as the trie's key type wants it:
/// cluster id, zero, address. `Address` has no alignment, so there is no padding.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct IpcacheData {
    /// See `IpcacheKey::cluster_id_be`.
    pub cluster_id_be: [u8; 2],
    /// Zero.
    pub reserved: [u8; 2],
    /// Mapped address.
    pub address: Address,
}

/// The node's settings; one entry, zeros until user space has written it.
#[map]
pub static CONFIG: Array<NodeConfig> = Array::with_max_entries(1, 0);

/// This node's tunnel address, in network order; 0 = none. See `NODE_TUNNEL_ADDRESS`.
#[map]
pub static TUNNEL_ADDRESS: Array<u32> = Array::with_max_entries(1, 0);

/// The pod networks that peers know by mapped addresses; the key in user space is `MappedNetworkKey`.
#[map]
pub static MAPPED_NETWORKS: LpmTrie<[u32; 2], u32> =
    LpmTrie::with_max_entries(clustermesh_ebpf_abi::MAPPED_NETWORKS_MAX, BPF_F_NO_PREALLOC);

/// Local endpoints by address.
#[map]
pub static ENDPOINTS: HashMap<Address, EndpointValue> =
    HashMap::with_max_entries(LOCAL_ENDPOINTS_MAX, BPF_F_NO_PREALLOC);

/// Addresses and identity with which an interface may send, by its index.
#[map]
pub static INTERFACES: HashMap<u32, InterfaceValue> =
    HashMap::with_max_entries(LOCAL_ENDPOINTS_MAX, BPF_F_NO_PREALLOC);

/// The cookies of the network namespaces whose sockets are not balanced. The values mean nothing.
#[map]
pub static SIDECARS: HashMap<u64, u32> =
    HashMap::with_max_entries(LOCAL_ENDPOINTS_MAX, BPF_F_NO_PREALLOC);

/// Address prefix to identity and node; the key in user space is `IpcacheKey`.
#[map]
pub static IPCACHE: LpmTrie<IpcacheData, IpcacheValue> =
    LpmTrie::with_max_entries(IPCACHE_ENTRIES_MAX, BPF_F_NO_PREALLOC);

/// The identities that each node runs; the key in user space is `NodeIdentityKey`.
#[map]
pub static NODE_IDENTITIES: LpmTrie<[u32; 2], u32> =
    LpmTrie::with_max_entries(IPCACHE_ENTRIES_MAX, BPF_F_NO_PREALLOC);

/// Prefixes of the mesh; the key in user space is `MeshKey`.
#[map]
pub static MESH: LpmTrie<Address, MeshValue> =
    LpmTrie::with_max_entries(MESH_PREFIXES_MAX, BPF_F_NO_PREALLOC);

/// This node's SRv6 locator, and foreign routers; the key in user space is `Srv6Key`.
#[map]
pub static SRV6: LpmTrie<[u32; 5], clustermesh_ebpf_abi::Srv6Value> =
    LpmTrie::with_max_entries(clustermesh_ebpf_abi::SRV6_ENTRIES_MAX, BPF_F_NO_PREALLOC);

/// An `EgressKey` without the prefix length, as the trie's key type wants it.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct EgressData {
    /// See `EgressKey::identity`.
    pub identity: u32,
    /// Mapped address.
    pub address: Address,
}

/// Gateways by which packets leave; the key in user space is `EgressKey`.
#[map]
pub static EGRESS: LpmTrie<EgressData, EgressValue> =
    LpmTrie::with_max_entries(EGRESS_ENTRIES_MAX, BPF_F_NO_PREALLOC);

/// Addresses under which connections leave by this node as a gateway.
#[map]
pub static SOURCES: HashMap<SourceKey, SourceValue> =
    HashMap::with_max_entries(SOURCES_MAX, BPF_F_NO_PREALLOC);

/// Conntrack events of these connections, for the log.
#[map]
pub static NOTICES: RingBuf = RingBuf::with_byte_size(NOTICE_RING_BYTES, 0);

/// Nodes by index.
#[map]
pub static NODES: Array<NodeValue> = Array::with_max_entries(NODES_MAX, 0);

/// Underlay address to node.
#[map]
pub static NODE_ADDRESSES: HashMap<Address, NodeAddressValue> =
    HashMap::with_max_entries(NODES_MAX, BPF_F_NO_PREALLOC);

/// Identities of this node's pods that policies select.
#[map]
pub static POLICED: HashMap<u32, PolicedValue> =
    HashMap::with_max_entries(POLICED_MAX, BPF_F_NO_PREALLOC);

/// Connections that policies allow or deny; the key in user space is `PolicyKey`.
#[map]
pub static POLICIES: LpmTrie<[u32; 3], PolicyValue> =
    LpmTrie::with_max_entries(POLICY_ENTRIES_MAX, BPF_F_NO_PREALLOC);

/// Address ranges that policies name; the key in user space is `BlockKey`.
#[map]
pub static BLOCKS: LpmTrie<[u32; 5], BlockValue> =
    LpmTrie::with_max_entries(BLOCKS_MAX, BPF_F_NO_PREALLOC);

/// The agent counts it up after each write to those three maps.
#[map]
pub static POLICY_VERSION: Array<u32> = Array::with_max_entries(1, 0);

/// The host's end of the proxy's veth pair; 0 without a proxy.
#[map]
pub static PROXY: Array<u32> = Array::with_max_entries(1, 0);

/// The conntrack table, as far as its entries may be evicted; the programs make them.
#[map]
pub static CONNECTIONS: LruHashMap<ConnectionKey, ConnectionValue> =
    LruHashMap::with_max_entries(CONNECTIONS_MAX, 0);

/// Established TCP connections of that table. They are never evicted.
#[map]
pub static KEPT: HashMap<ConnectionKey, ConnectionValue> =
    HashMap::with_max_entries(KEPT_MAX, BPF_F_NO_PREALLOC);

/// Entries of pods that their namespace's quota has kept out of [`CONNECTIONS`].
#[map]
pub static OVERFLOW: LruHashMap<ConnectionKey, ConnectionValue> =
    LruHashMap::with_max_entries(OVERFLOW_MAX, 0);

/// The quota slot of each pod's namespace, by the pod's address.
#[map]
pub static QUOTA_SLOT_OF: HashMap<Address, u32> =
    HashMap::with_max_entries(LOCAL_ENDPOINTS_MAX, BPF_F_NO_PREALLOC);

/// The counts of each quota slot; the programs write them.
#[map]
pub static QUOTA_USAGE: Array<QuotaUsage> = Array::with_max_entries(QUOTA_SLOTS, 0);

/// The value of `QuotaUsage::established` at which each slot is full; 0 = never.
#[map]
pub static QUOTA_CEILINGS: Array<u32> = Array::with_max_entries(QUOTA_SLOTS, 0);

/// The second until which new connections are refused, see [`crate::conntrack::is_full`]; as in [`crate::scratch`].
#[map]
pub static FULL_UNTIL: PerCpuArray<u32> = PerCpuArray::with_max_entries(1, 0);

/// TCP connections and UDP flows of pods without policies: who began them.
#[map]
pub static BEGUN: LruHashMap<ConnectionKey, ConnectionValue> =
    LruHashMap::with_max_entries(BEGUN_MAX, 0);

/// Node ports, external and VIPs of services.
#[map]
pub static OUTSIDE: HashMap<FrontendKey, OutsideValue> =
    HashMap::with_max_entries(OUTSIDE_MAX, BPF_F_NO_PREALLOC);

/// Maglev tables by the number of their backend list.
#[map]
pub static MAGLEV: HashMap<u32, MaglevValue> =
    HashMap::with_max_entries(MAGLEV_TABLES_MAX, BPF_F_NO_PREALLOC);

/// The larger tables of long lists, by the list's number and the page's.
#[map]
pub static MAGLEV_PAGES: HashMap<BackendKey, MaglevValue> =
    HashMap::with_max_entries(MAGLEV_PAGES_MAX, BPF_F_NO_PREALLOC);

/// Clients of restricted load balancer addresses; the key in user space is `SourceRangeKey`.
#[map]
pub static SOURCE_RANGES: LpmTrie<[u32; 8], u32> =
    LpmTrie::with_max_entries(SOURCE_RANGES_MAX, BPF_F_NO_PREALLOC);

/// The translator's settings.
#[map]
pub static NAT64: Array<Nat64Config> = Array::with_max_entries(1, 0);

/// The IPv6 address behind each alias.
#[map]
pub static ALIASES: HashMap<u32, AliasValue> =
    HashMap::with_max_entries(ALIASES_MAX, BPF_F_NO_PREALLOC);

/// Drop counters by `DropReason`.
#[map]
pub static DROPS: PerCpuArray<u64> = PerCpuArray::with_max_entries(DROP_REASONS_MAX, 0);

/// Traffic counters by `TrafficPath`.
#[map]
pub static TRAFFIC: PerCpuArray<TrafficValue> = PerCpuArray::with_max_entries(TRAFFIC_PATHS_MAX, 0);

/// Bytes sent to each node, by its index; the programs make the entries.
#[map]
pub static NODE_SENT: PerCpuHashMap<u32, SentValue> =
    PerCpuHashMap::with_max_entries(NODES_MAX, BPF_F_NO_PREALLOC);

/// Addresses to which this node has sent lately; the agent reads and deletes the entries.
#[map]
pub static DESTINATIONS: HashMap<Address, u32> =
    HashMap::with_max_entries(clustermesh_ebpf_abi::DESTINATIONS_MAX, BPF_F_NO_PREALLOC);

/// Calls that policies have dropped; the agent reads and deletes the entries.
#[map]
pub static DENIALS: HashMap<clustermesh_ebpf_abi::DeniedCall, u32> =
    HashMap::with_max_entries(clustermesh_ebpf_abi::DENIALS_MAX, BPF_F_NO_PREALLOC);

/// Open TCP connections that policies have denied; the agent reads and deletes the entries.
#[map]
pub static DENIED_OPEN: HashMap<ConnectionKey, u32> = HashMap::with_max_entries(
    clustermesh_ebpf_abi::DENIED_CONNECTIONS_MAX,
    BPF_F_NO_PREALLOC,
);

/// Calls that get no answer. An answer deletes an entry, and the agent deletes those that no longer change.
#[map]
pub static UNANSWERED: HashMap<ConnectionKey, Streak> =
    HashMap::with_max_entries(UNANSWERED_MAX, BPF_F_NO_PREALLOC);

/// The UDP backends of global Services; the agent makes the entries.
#[map]
pub static EXCHANGES: HashMap<FrontendKey, Exchange> =
    HashMap::with_max_entries(EXCHANGES_MAX, BPF_F_NO_PREALLOC);

/// Flow records, while somebody listens.
#[map]
pub static FLOWS: RingBuf = RingBuf::with_byte_size(FLOW_RING_BYTES, 0);

/// VIPs.
#[map]
pub static FRONTENDS: HashMap<FrontendKey, FrontendValue> =
    HashMap::with_max_entries(FRONTENDS_MAX, BPF_F_NO_PREALLOC);

/// VIPs with routes, and the pods to which these apply.
#[map]
pub static ROUTED: HashMap<RoutedKey, u32> =
    HashMap::with_max_entries(ROUTED_MAX, BPF_F_NO_PREALLOC);

/// Backend lists.
#[map]
pub static BACKENDS: HashMap<BackendKey, BackendValue> =
    HashMap::with_max_entries(BACKENDS_MAX, BPF_F_NO_PREALLOC);

/// Service and backend of each connected socket, by its cookie. Only the agent needs the entries of UDP sockets.
#[map]
pub static TCP_CHOICES: HashMap<u64, SocketChoice> =
    HashMap::with_max_entries(TCP_CHOICES_MAX, BPF_F_NO_PREALLOC);

/// Backends at which TCP connections have ended before their programs closed them; the agent reads and deletes the entries.
#[map]
pub static SUSPECTS: HashMap<FrontendKey, u32> =
    HashMap::with_max_entries(SUSPECTS_MAX, BPF_F_NO_PREALLOC);

/// The handshakes of the backends that the agent watches.
#[map]
pub static HANDSHAKES: HashMap<FrontendKey, HandshakeCounts> =
    HashMap::with_max_entries(HANDSHAKES_MAX, BPF_F_NO_PREALLOC);

/// The backend of each client of a sticky frontend.
#[map]
pub static AFFINITIES: LruHashMap<AffinityKey, AffinityValue> =
    LruHashMap::with_max_entries(AFFINITIES_MAX, 0);

/// The filter of ports that moved connections have.
#[map]
pub static MOVED_PORTS: Array<u32> = Array::with_max_entries(MOVED_SLOTS, 0);

/// Service and backend of a connected UDP socket.
#[btf_map]
pub static SOCKET_CHOICES: SkStorage<SocketChoice> = SkStorage::new();

/// Services and backends of an unconnected UDP socket.
#[btf_map]
pub static UDP_CHOICES: SkStorage<UdpSocketChoices> = SkStorage::new();

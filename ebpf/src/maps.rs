//! Typed access to the maps of one layout.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use aya::maps::MapData;
use clustermesh_ebpf_abi::{
    Address, BackendKey, BackendValue, BlockKey, BlockValue, ConnectionKey, ConnectionValue,
    DropReason, EgressKey, EgressValue, EndpointValue, FrontendKey, FrontendValue, InterfaceValue,
    IpcacheKey, IpcacheValue, MaglevValue, MeshKey, MeshValue, NodeAddressValue, NodeConfig,
    NodeIdentityKey, NodeValue, Notice, OutsideValue, PolicedValue, PolicyKey, PolicyValue,
    QuotaUsage, RoutedKey, SentValue, SocketChoice, SourceKey, SourceRangeKey, SourceValue,
    TRAFFIC_MOVED_SLOT, TRAFFIC_XDP_SLOT, TrafficPath, TrafficValue, WireTraffic,
};
use clustermesh_ebpf_abi::{
    AffinityKey, AffinityValue, AliasValue, Exchange, MappedNetworkKey, Nat64Config, Streak,
};

use crate::layout::{
    AFFINITIES, ALIASES, DENIALS, DENIED_OPEN, DESTINATIONS, EXCHANGES, MAPPED_NETWORKS, NAT64,
    POLICY_VERSION, TUNNEL_ADDRESS, UNANSWERED,
};
use crate::layout::{
    BACKENDS, BEGUN, BLOCKS, CONFIG, CONNECTIONS, DROPS, EGRESS, ENDPOINTS, FLOWS, FRONTENDS,
    INTERFACES, IPCACHE, KEPT, MAGLEV, MAGLEV_PAGES, MESH, MOVED_PORTS, NODE_ADDRESSES,
    NODE_IDENTITIES, NODE_SENT, NODES, NOTICES, OUTSIDE, OVERFLOW, POLICED, POLICIES,
    QUOTA_CEILINGS, QUOTA_SLOT_OF, QUOTA_USAGE, ROUTED, SIDECARS, SOURCE_RANGES, SOURCES, SUSPECTS,
    Spec, TCP_CHOICES, TRAFFIC,
};
use crate::pins::Pins;
use crate::sys::bpf;
use crate::sys::plain::Plain;
use crate::{ArrayTable, Error, FlowReader, RingReader, Table};

/// Typed access to the maps of this layout. Clones are the same maps.
///
/// To change a service, write its new backends under a new list number, then the frontend, then delete the old list. So
/// a connection always meets the old list or the new one.
#[derive(Clone, Debug)]
pub struct Maps {
    /// Nodes by index.
    pub nodes: ArrayTable<NodeValue>,
    /// Underlay address to node.
    pub node_addresses: Table<Address, NodeAddressValue>,
    /// Address prefix to identity and node.
    pub ipcache: Table<IpcacheKey, IpcacheValue>,
    /// The identities that the ipcache has for each node.
    pub node_identities: Table<NodeIdentityKey, u32>,
    /// Prefixes of the mesh.
    pub mesh: Table<MeshKey, MeshValue>,
    /// This node's SRv6 locator, and foreign routers.
    pub srv6: Table<clustermesh_ebpf_abi::Srv6Key, clustermesh_ebpf_abi::Srv6Value>,
    /// Local endpoints by address.
    pub endpoints: Table<Address, EndpointValue>,
    /// Addresses and identity with which an interface may send, by its index.
    pub interfaces: Table<u32, InterfaceValue>,
    /// The cookies of the network namespaces whose sockets are not balanced.
    pub sidecars: Table<u64, u32>,
    /// Virtual addresses.
    pub frontends: Table<FrontendKey, FrontendValue>,
    /// Backend lists.
    pub backends: Table<BackendKey, BackendValue>,
    /// Identities of this node's pods that policies select.
    pub policed: Table<u32, PolicedValue>,
    /// Connections that policies allow or deny.
    pub policies: Table<PolicyKey, PolicyValue>,
    /// Address ranges that policies name.
    pub blocks: Table<BlockKey, BlockValue>,
    /// The connection table, as far as its entries may give way to others.
    pub connections: Table<ConnectionKey, ConnectionValue>,
    /// Open TCP connections of that table, which do not give way to others.
    pub kept_connections: Table<ConnectionKey, ConnectionValue>,
    /// TCP connections that pods began or accepted without a policy. Their end is not noted.
    pub begun: Table<ConnectionKey, ConnectionValue>,
    /// Entries of pods that their namespace's quota has kept out of `connections`.
    pub overflow: Table<ConnectionKey, ConnectionValue>,
    /// The quota slot of each pod's namespace, by the pod's address.
    pub quota_slots: Table<Address, u32>,
    /// The programs' counts for each quota slot.
    pub quota_usage: ArrayTable<QuotaUsage>,
    /// The count of established entries at which each quota slot is full.
    pub quota_ceilings: ArrayTable<u32>,
    /// Gateways by which packets for outside networks leave.
    pub egress: Table<EgressKey, EgressValue>,
    /// Addresses under which the programs of this gateway let connections leave.
    pub sources: Table<SourceKey, SourceValue>,
    /// Services behind node ports and external addresses, for single packets from outside.
    pub outside: Table<FrontendKey, OutsideValue>,
    /// Maglev tables, which decide the backends of those connections, by the backend list's number.
    pub maglev: Table<u32, MaglevValue>,
    /// The larger tables of long lists, by the list's number and the page's.
    pub maglev_pages: Table<BackendKey, MaglevValue>,
    /// Clients that may use restricted load balancer addresses.
    pub source_ranges: Table<SourceRangeKey, u32>,
    /// VIPs with routes, and the pods to which these apply.
    pub routed: Table<RoutedKey, u32>,
    /// Service and backend of each connected socket, by the socket's cookie.
    pub tcp_choices: Table<u64, SocketChoice>,
    /// Backends at which connections have failed, as frontends are written; whoever reads an entry deletes it.
    pub suspects: Table<FrontendKey, u32>,
    /// The UDP backends whose answers the programs follow.
    pub exchanges: Table<FrontendKey, Exchange>,
    /// Calls that get no answer.
    pub unanswered: Table<ConnectionKey, Streak>,
    /// Calls that policies have dropped; whoever reads an entry deletes it.
    pub denials: Table<clustermesh_ebpf_abi::DeniedCall, u32>,
    /// Open TCP connections that policies have denied; whoever reads an entry deletes it.
    pub denied_open: Table<ConnectionKey, u32>,
    /// Addresses to which this node has sent lately; whoever reads an entry deletes it.
    pub destinations: Table<Address, u32>,
    /// The handshakes of watched backends, which are written as frontends are.
    pub handshakes: Table<FrontendKey, clustermesh_ebpf_abi::HandshakeCounts>,
    /// The filter of ports that moved connections have.
    pub moved_ports: ArrayTable<u32>,
    /// One number. After a change of it, each connection is judged again at its next reply.
    pub policy_version: ArrayTable<u32>,
    /// The settings of the translator between IPv4 and IPv6.
    pub nat64: ArrayTable<Nat64Config>,
    /// The IPv6 address behind each of its aliases.
    pub aliases: Table<u32, AliasValue>,
    /// The address by which peers in other networks know this node, in network order.
    pub tunnel_address: ArrayTable<u32>,
    /// The pod networks that peers know by mapped addresses.
    pub mapped_networks: Table<MappedNetworkKey, u32>,
    pub(crate) affinities: Table<AffinityKey, AffinityValue>,
    /// Capacity of the ring of notices.
    pub(crate) notices_bytes: u32,
    config: ArrayTable<NodeConfig>,
    /// Counters and flow records are missing where there are no programs to write them.
    drops: Option<Arc<OwnedFd>>,
    traffic: Option<Arc<OwnedFd>>,
    node_sent: Option<Arc<OwnedFd>>,
    flows: Option<Arc<OwnedFd>>,
    notices: Option<Arc<OwnedFd>>,
    possible_cpus: usize,
}

impl Maps {
    /// Opens the maps that a running or former agent pinned below `bpffs`, and no program. This is for tools that look
    /// at a node's state beside its agent.
    ///
    /// # Errors
    ///
    /// [`Error::BpffsNotMounted`]; [`Error::Pin`] if a map of this layout is not there;
    /// [`Error::PinnedMapMismatch`].
    pub fn open_pinned(bpffs: &Path) -> Result<Self, Error> {
        Self::open(&Pins::below(bpffs)?)
    }

    /// Opens the pinned maps; all of them exist.
    pub(crate) fn open(pins: &Pins) -> Result<Self, Error> {
        let possible_cpus = aya::util::nr_cpus().map_err(|(path, source)| Error::Pin {
            action: "read the number of CPUs from",
            path: path.into(),
            source,
        })?;
        let notices = open_checked(&pins.map(&NOTICES), &NOTICES)?;
        Ok(Self {
            nodes: array(pins, &NODES)?,
            node_addresses: table(pins, &NODE_ADDRESSES)?,
            ipcache: table(pins, &IPCACHE)?,
            node_identities: table(pins, &NODE_IDENTITIES)?,
            mesh: table(pins, &MESH)?,
            srv6: table(pins, &crate::layout::SRV6)?,
            endpoints: table(pins, &ENDPOINTS)?,
            interfaces: table(pins, &INTERFACES)?,
            sidecars: table(pins, &SIDECARS)?,
            frontends: table(pins, &FRONTENDS)?,
            backends: table(pins, &BACKENDS)?,
            policed: table(pins, &POLICED)?,
            policies: table(pins, &POLICIES)?,
            blocks: table(pins, &BLOCKS)?,
            connections: table(pins, &CONNECTIONS)?,
            kept_connections: table(pins, &KEPT)?,
            begun: table(pins, &BEGUN)?,
            overflow: table(pins, &OVERFLOW)?,
            quota_slots: table(pins, &QUOTA_SLOT_OF)?,
            quota_usage: array(pins, &QUOTA_USAGE)?,
            quota_ceilings: array(pins, &QUOTA_CEILINGS)?,
            egress: table(pins, &EGRESS)?,
            sources: table(pins, &SOURCES)?,
            outside: table(pins, &OUTSIDE)?,
            maglev: table(pins, &MAGLEV)?,
            maglev_pages: table(pins, &MAGLEV_PAGES)?,
            source_ranges: table(pins, &SOURCE_RANGES)?,
            routed: table(pins, &ROUTED)?,
            tcp_choices: table(pins, &TCP_CHOICES)?,
            suspects: table(pins, &SUSPECTS)?,
            unanswered: table(pins, &UNANSWERED)?,
            exchanges: table(pins, &EXCHANGES)?,
            denials: table(pins, &DENIALS)?,
            denied_open: table(pins, &DENIED_OPEN)?,
            destinations: table(pins, &DESTINATIONS)?,
            handshakes: table(pins, &crate::layout::HANDSHAKES)?,
            moved_ports: array(pins, &MOVED_PORTS)?,
            policy_version: array(pins, &POLICY_VERSION)?,
            nat64: array(pins, &NAT64)?,
            aliases: table(pins, &ALIASES)?,
            tunnel_address: array(pins, &TUNNEL_ADDRESS)?,
            mapped_networks: table(pins, &MAPPED_NETWORKS)?,
            affinities: table(pins, &AFFINITIES)?,
            notices_bytes: capacity(&notices, &NOTICES)?,
            config: array(pins, &CONFIG)?,
            drops: Some(Arc::new(open_checked(&pins.map(&DROPS), &DROPS)?)),
            traffic: Some(Arc::new(open_checked(&pins.map(&TRAFFIC), &TRAFFIC)?)),
            node_sent: Some(Arc::new(open_checked(&pins.map(&NODE_SENT), &NODE_SENT)?)),
            flows: Some(Arc::new(open_checked(&pins.map(&FLOWS), &FLOWS)?)),
            notices: Some(Arc::new(notices)),
            possible_cpus: possible_cpus.get() as usize,
        })
    }

    /// Empty tables in this process, for a kernel that takes no programs. Whoever reads maps works on.
    pub(crate) fn in_process(scale: u32) -> Self {
        fn table<K: Plain, V: Plain>(spec: &Spec) -> Table<K, V> {
            Table::in_process(spec.name, spec.entries_max)
        }
        let most = |spec: &Spec| spec.entries_at(scale).unwrap_or(spec.entries_max);
        Self {
            nodes: ArrayTable::in_process(NODES.name, most(&NODES)),
            node_addresses: Table::in_process(NODE_ADDRESSES.name, most(&NODE_ADDRESSES)),
            ipcache: Table::in_process(IPCACHE.name, most(&IPCACHE)),
            node_identities: Table::in_process(NODE_IDENTITIES.name, most(&NODE_IDENTITIES)),
            mesh: Table::in_process(MESH.name, most(&MESH)),
            srv6: table(&crate::layout::SRV6),
            endpoints: table(&ENDPOINTS),
            interfaces: table(&INTERFACES),
            sidecars: table(&SIDECARS),
            frontends: table(&FRONTENDS),
            backends: Table::in_process(BACKENDS.name, most(&BACKENDS)),
            policed: table(&POLICED),
            policies: table(&POLICIES),
            blocks: table(&BLOCKS),
            connections: table(&CONNECTIONS),
            kept_connections: table(&KEPT),
            begun: table(&BEGUN),
            overflow: table(&OVERFLOW),
            quota_slots: table(&QUOTA_SLOT_OF),
            quota_usage: ArrayTable::in_process(QUOTA_USAGE.name, QUOTA_USAGE.entries_max),
            quota_ceilings: ArrayTable::in_process(QUOTA_CEILINGS.name, QUOTA_CEILINGS.entries_max),
            egress: table(&EGRESS),
            sources: table(&SOURCES),
            outside: table(&OUTSIDE),
            maglev: table(&MAGLEV),
            maglev_pages: table(&MAGLEV_PAGES),
            source_ranges: table(&SOURCE_RANGES),
            routed: table(&ROUTED),
            tcp_choices: table(&TCP_CHOICES),
            suspects: table(&SUSPECTS),
            unanswered: table(&UNANSWERED),
            exchanges: table(&EXCHANGES),
            denials: table(&DENIALS),
            denied_open: table(&DENIED_OPEN),
            destinations: table(&DESTINATIONS),
            handshakes: table(&crate::layout::HANDSHAKES),
            moved_ports: ArrayTable::in_process(MOVED_PORTS.name, MOVED_PORTS.entries_max),
            policy_version: ArrayTable::in_process(POLICY_VERSION.name, POLICY_VERSION.entries_max),
            nat64: ArrayTable::in_process(NAT64.name, NAT64.entries_max),
            aliases: table(&ALIASES),
            tunnel_address: ArrayTable::in_process(TUNNEL_ADDRESS.name, TUNNEL_ADDRESS.entries_max),
            mapped_networks: table(&MAPPED_NETWORKS),
            affinities: table(&AFFINITIES),
            notices_bytes: NOTICES.entries_max,
            config: ArrayTable::in_process(CONFIG.name, CONFIG.entries_max),
            drops: None,
            traffic: None,
            node_sent: None,
            flows: None,
            notices: None,
            possible_cpus: 0,
        }
    }

    /// The node's settings; `None` until they have been written.
    ///
    /// # Errors
    ///
    /// [`Error::Map`].
    pub fn config(&self) -> Result<Option<NodeConfig>, Error> {
        self.config.get(0)
    }

    /// Makes the programs judge open connections again. Call it after policies or the identities of addresses have changed.
    ///
    /// # Errors
    ///
    /// [`Error::Map`].
    pub fn raise_policy_version(&self) -> Result<(), Error> {
        // Two writers could otherwise store one version twice, and a connection judged between them would miss a change.
        static WRITER: Mutex<()> = Mutex::new(());
        let _alone = WRITER.lock().unwrap_or_else(PoisonError::into_inner);
        let version = self.policy_version.get(0)?.unwrap_or(0);
        self.policy_version.upsert(&[(0, version.wrapping_add(1))])
    }

    /// Replaces the node's settings.
    ///
    /// # Errors
    ///
    /// [`Error::Map`].
    pub fn set_config(&self, config: &NodeConfig) -> Result<(), Error> {
        self.config.upsert(&[(0, *config)])
    }

    /// The entries of the connection table that `is_meant` names. One of an open connection replaces what it has left in the other
    /// map.
    ///
    /// # Errors
    ///
    /// [`Error::Map`].
    pub fn connections_where(
        &self,
        is_meant: impl Fn(&ConnectionKey) -> bool,
    ) -> Result<HashMap<ConnectionKey, ConnectionValue>, Error> {
        let mut all = HashMap::new();
        // In this order, a connection that moves meanwhile is found: it leaves the first map only after it is in the second.
        for table in [&self.kept_connections, &self.connections, &self.overflow] {
            for (key, value) in table
                .entries()?
                .into_iter()
                .filter(|(key, _)| is_meant(key))
            {
                all.entry(key).or_insert(value);
            }
        }
        Ok(all)
    }

    /// Dropped packets for every reason, all CPUs together, since the maps were made.
    ///
    /// # Errors
    ///
    /// [`Error::Map`].
    pub fn drops(&self) -> Result<Vec<(DropReason, u64)>, Error> {
        DropReason::ALL
            .into_iter()
            .map(|reason| {
                let counts = self.per_cpu::<u64>(&DROPS, self.drops.as_deref(), reason as u32)?;
                Ok((reason, counts.iter().sum()))
            })
            .collect()
    }

    /// Packets and bytes on every path, all CPUs together, since the maps were made.
    ///
    /// # Errors
    ///
    /// [`Error::Map`].
    pub fn traffic(&self) -> Result<Vec<(TrafficPath, TrafficValue)>, Error> {
        TrafficPath::ALL
            .into_iter()
            .map(|path| Ok((path, self.traffic_sum(path as u32)?)))
            .collect()
    }

    /// Packets and bytes that went over the wire encrypted and in clear, all CPUs together, since the maps were made.
    ///
    /// # Errors
    ///
    /// [`Error::Map`].
    pub fn wire_traffic(&self) -> Result<Vec<(WireTraffic, TrafficValue)>, Error> {
        WireTraffic::ALL
            .into_iter()
            .map(|kind| Ok((kind, self.traffic_sum(kind as u32)?)))
            .collect()
    }

    /// SYNs that were moved to another backend, since the maps were made.
    ///
    /// # Errors
    ///
    /// [`Error::Map`].
    pub fn moved_syns(&self) -> Result<u64, Error> {
        Ok(self.traffic_sum(TRAFFIC_MOVED_SLOT)?.packets)
    }

    /// Packets that XDP has forwarded, since the maps were made.
    ///
    /// # Errors
    ///
    /// [`Error::Map`].
    pub fn xdp_packets(&self) -> Result<u64, Error> {
        Ok(self.traffic_sum(TRAFFIC_XDP_SLOT)?.packets)
    }

    /// Bytes sent to the node with that index, all CPUs together, since it is known.
    ///
    /// # Errors
    ///
    /// [`Error::Map`].
    pub fn sent_to(&self, node_index: u32) -> Result<SentValue, Error> {
        let sent = self.per_cpu::<SentValue>(&NODE_SENT, self.node_sent.as_deref(), node_index)?;
        Ok(sent
            .iter()
            .fold(SentValue::default(), |sum, one| SentValue {
                encrypted_bytes: sum.encrypted_bytes + one.encrypted_bytes,
                clear_bytes: sum.clear_bytes + one.clear_bytes,
            }))
    }

    /// Deletes the counters of these indexes, so that their next nodes begin at zero.
    ///
    /// # Errors
    ///
    /// [`Error::Map`].
    pub fn forget_sent(&self, node_indexes: &[u32]) -> Result<(), Error> {
        let Some(node_sent) = &self.node_sent else {
            return Ok(());
        };
        for index in node_indexes {
            match bpf::delete(node_sent.as_fd(), index) {
                // Nothing was sent to it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => result.map_err(|source| Error::Map {
                    map: NODE_SENT.name,
                    action: "delete",
                    keys: 1,
                    source,
                })?,
            }
        }
        Ok(())
    }

    fn traffic_sum(&self, slot: u32) -> Result<TrafficValue, Error> {
        let counts = self.per_cpu::<TrafficValue>(&TRAFFIC, self.traffic.as_deref(), slot)?;
        Ok(counts
            .iter()
            .fold(TrafficValue::default(), |sum, one| TrafficValue {
                packets: sum.packets + one.packets,
                bytes: sum.bytes + one.bytes,
            }))
    }

    /// A reader of the node's flow records.
    ///
    /// # Errors
    ///
    /// [`Error::Ring`] if the ring cannot be mapped; [`Error::Map`] if the process is out of descriptors;
    /// [`Error::NoPrograms`].
    pub fn flows(&self) -> Result<FlowReader, Error> {
        reader(&FLOWS, self.flows.as_deref())
    }

    /// A reader of the notices of connections that the programs translate as an egress gateway. Nothing wakes it.
    ///
    /// # Errors
    ///
    /// As [`Self::flows`].
    pub fn notices(&self) -> Result<RingReader<Notice>, Error> {
        reader(&NOTICES, self.notices.as_deref())
    }

    /// The entry of a connection, from whichever map of the table has it.
    ///
    /// # Errors
    ///
    /// [`Error::Map`].
    pub fn connection(&self, key: &ConnectionKey) -> Result<Option<ConnectionValue>, Error> {
        match self.kept_connections.get(key)? {
            None => self.connections.get(key),
            found => Ok(found),
        }
    }

    /// One value for each CPU; none where there are no programs.
    fn per_cpu<V: Plain>(
        &self,
        spec: &Spec,
        map: Option<&OwnedFd>,
        index: u32,
    ) -> Result<Vec<V>, Error> {
        let Some(map) = map else {
            return Ok(Vec::new());
        };
        bpf::lookup_per_cpu(map.as_fd(), index, self.possible_cpus).map_err(|source| Error::Map {
            map: spec.name,
            action: "read",
            keys: 1,
            source,
        })
    }
}

fn reader<T: Plain>(spec: &Spec, ring: Option<&OwnedFd>) -> Result<RingReader<T>, Error> {
    let fd = ring.ok_or(Error::NoPrograms)?.try_clone();
    let map = MapData::from_fd(fd.map_err(|e| open_error(spec, e))?);
    RingReader::new(map.map_err(|error| Error::Ring(Box::new(error)))?)
}

/// The pinned map at `path`, checked.
pub(crate) fn open_checked(path: &Path, spec: &Spec) -> Result<OwnedFd, Error> {
    let fd = bpf::get_pinned(path).map_err(|source| Error::Pin {
        action: "open the pinned map",
        path: path.to_owned(),
        source,
    })?;
    let info = bpf::map_info(fd.as_fd()).map_err(|e| open_error(spec, e))?;
    spec.check(&info)?;
    Ok(fd)
}

/// The number of entries for which a map was made.
pub(crate) fn capacity(map: &OwnedFd, spec: &Spec) -> Result<u32, Error> {
    let info = bpf::map_info(map.as_fd()).map_err(|e| open_error(spec, e))?;
    Ok(info.entries_max)
}

fn open_error(spec: &Spec, source: io::Error) -> Error {
    Error::Map {
        map: spec.name,
        action: "open",
        keys: 0,
        source,
    }
}

fn table<K: Plain, V: Plain>(pins: &Pins, spec: &Spec) -> Result<Table<K, V>, Error> {
    let fd = open_checked(&pins.map(spec), spec)?;
    let capacity = capacity(&fd, spec)?;
    Ok(Table::new(fd, spec.name, capacity))
}

pub(crate) fn array<V: Plain>(pins: &Pins, spec: &Spec) -> Result<ArrayTable<V>, Error> {
    let fd = open_checked(&pins.map(spec), spec)?;
    let capacity = capacity(&fd, spec)?;
    Ok(ArrayTable::new(fd, spec.name, capacity))
}

//! The contents of the eBPF maps as plain values: what is wanted and what is there have the same type.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use clustermesh_ebpf_abi::{
    Address, BackendKey, BackendValue, FrontendKey, FrontendValue, IPCACHE_PREFIX_BASE_BITS,
    IpcacheKey, IpcacheValue, NodeAddressValue, NodeValue, SHARED_ADDRESS_SPACE, V4_MAPPED_BITS,
    v4_mapped,
};
use ipnetwork::IpNetwork;

use crate::shared::SharedMap;

/// The number that stands for "no list": a frontend with it refuses connections.
pub const LIST_ID_NONE: u32 = 0;

/// The maps that follow from records, by key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tables {
    /// Node map; only slots in use.
    pub nodes: SharedMap<u32, NodeValue>,
    /// Underlay address → node.
    pub node_addresses: SharedMap<Address, NodeAddressValue>,
    /// Address prefix → identity and node.
    pub ipcache: SharedMap<IpcacheKey, IpcacheValue>,
    /// VIP and port → list.
    pub frontends: SharedMap<FrontendKey, FrontendValue>,
    /// Complete backend lists by number.
    pub lists: SharedMap<u32, Arc<[BackendValue]>>,
    /// Backend entries that belong to no complete list (left by a crash between writes).
    pub loose_backends: BTreeSet<BackendKey>,
}

/// A key of any of the [`Tables`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Key {
    /// Node index.
    Node(u32),
    /// Underlay address.
    NodeAddress(Address),
    /// Address prefix.
    Ipcache(IpcacheKey),
    /// VIP and port.
    Frontend(FrontendKey),
    /// Number of a backend list, complete or not.
    List(u32),
}

impl Tables {
    /// Tables that have only these backends. A list with a gap in its slots is taken as loose entries.
    #[must_use]
    pub fn of_backends(mut backends: Vec<(BackendKey, BackendValue)>) -> Self {
        let mut tables = Self::default();
        backends.sort_unstable_by_key(|(key, _)| *key);
        for list in backends.chunk_by(|(a, _), (b, _)| a.list_id == b.list_id) {
            let list_id = list.first().map_or(LIST_ID_NONE, |(key, _)| key.list_id);
            let is_whole = (0..).zip(list).all(|(slot, (key, _))| key.slot == slot);
            if is_whole && list_id != LIST_ID_NONE {
                let list = list.iter().map(|(_, backend)| *backend);
                tables.lists.insert(list_id, list.collect());
            } else {
                let keys = list.iter().map(|(key, _)| *key);
                tables.loose_backends.extend(keys);
            }
        }
        tables
    }

    /// All keys. A list with loose entries may come several times.
    pub fn keys(&self) -> impl Iterator<Item = Key> {
        let nodes = self.nodes.keys().copied().map(Key::Node);
        let loose = self.loose_backends.iter().map(|key| key.list_id);
        nodes
            .chain(self.node_addresses.keys().copied().map(Key::NodeAddress))
            .chain(self.ipcache.keys().copied().map(Key::Ipcache))
            .chain(self.frontends.keys().copied().map(Key::Frontend))
            .chain(self.lists.keys().copied().chain(loose).map(Key::List))
    }

    /// Whether there is an entry, or a complete list.
    #[must_use]
    pub fn contains(&self, key: &Key) -> bool {
        match key {
            Key::Node(key) => self.nodes.contains_key(key),
            Key::NodeAddress(key) => self.node_addresses.contains_key(key),
            Key::Ipcache(key) => self.ipcache.contains_key(key),
            Key::Frontend(key) => self.frontends.contains_key(key),
            Key::List(key) => self.lists.contains_key(key),
        }
    }

    /// The cluster of the node that an entry is about; `None` without an entry or its node, and for services.
    #[must_use]
    pub fn cluster_of(&self, key: &Key) -> Option<u16> {
        Some(self.nodes.get(&self.node_index_of(key)?)?.cluster_id)
    }

    /// The index of that node.
    pub(crate) fn node_index_of(&self, key: &Key) -> Option<u32> {
        match key {
            Key::Node(key) => Some(*key),
            Key::NodeAddress(key) => Some(self.node_addresses.get(key)?.node_index),
            Key::Ipcache(key) => Some(self.ipcache.get(key)?.node_index),
            Key::Frontend(_) | Key::List(_) => None,
        }
    }

    /// True if nothing is in any map.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys().next().is_none()
    }

    /// Returns the owner of an address: the entry of the smallest prefix that it is in.
    #[must_use]
    pub fn owner_of(&self, ip: IpAddr) -> Option<&IpcacheValue> {
        let host = host_key(ip);
        let mut lengths = (IPCACHE_PREFIX_BASE_BITS..=host.prefix_len_bits).rev();
        lengths.find_map(|bits| self.ipcache.get(&enclosing_key(host, bits)))
    }

    /// The node whose tunnel endpoint is this address, with its index.
    pub(crate) fn node_at(&self, endpoint: Address) -> Option<(u32, &NodeValue)> {
        let index = self.node_addresses.get(&endpoint)?.node_index;
        let node = self.nodes.get(&index)?;
        (node.endpoint == endpoint).then_some((index, node))
    }

    /// The backends of a frontend; empty if the frontend or its list is missing.
    pub(crate) fn backends_of(&self, frontend: &FrontendKey) -> &[BackendValue] {
        self.list_of(frontend).map_or(&[], |(_, list)| list)
    }

    /// The list that a frontend uses; empty for one without backends, `None` where the frontend or its list is missing.
    #[must_use]
    pub fn list_of(&self, frontend: &FrontendKey) -> Option<(u32, &[BackendValue])> {
        let value = self.frontends.get(frontend)?;
        if value.backend_count == 0 {
            return Some((value.list_id, &[]));
        }
        let list = self.lists.get(&value.list_id)?;
        (list.len() == usize::from(value.backend_count)).then_some((value.list_id, &**list))
    }
}

/// An address in the form of the maps.
#[must_use]
pub fn address(ip: IpAddr) -> Address {
    match ip {
        IpAddr::V4(v4) => v4_mapped(v4.octets()),
        IpAddr::V6(v6) => v6.octets(),
    }
}

/// The textual form of a map address: IPv4 where it is mapped.
#[must_use]
pub fn ip(address: &Address) -> IpAddr {
    std::net::Ipv6Addr::from(*address).to_canonical()
}

/// The length of a prefix in the form of the maps, bits.
pub(crate) fn prefix_bits(prefix: IpNetwork) -> u32 {
    let mapped = if prefix.is_ipv4() { V4_MAPPED_BITS } else { 0 };
    mapped + u32::from(prefix.prefix())
}

/// Keeps the first `bits` of an address.
pub(crate) fn masked(address: Address, bits: u32) -> Address {
    let mask = u128::MAX.checked_shl(u128::BITS.saturating_sub(bits));
    (u128::from_be_bytes(address) & mask.unwrap_or(0)).to_be_bytes()
}

/// The ipcache key of a prefix.
pub(crate) fn ipcache_key(prefix: IpNetwork) -> IpcacheKey {
    IpcacheKey {
        prefix_len_bits: IPCACHE_PREFIX_BASE_BITS + prefix_bits(prefix),
        ..host_key(prefix.network())
    }
}

/// The ipcache key of the prefix around an address. The length is that of the key.
pub(crate) fn enclosing_key(host: IpcacheKey, prefix_len_bits: u32) -> IpcacheKey {
    IpcacheKey {
        prefix_len_bits,
        address: masked(
            host.address,
            prefix_len_bits.saturating_sub(IPCACHE_PREFIX_BASE_BITS),
        ),
        ..host
    }
}

/// The addresses of a prefix.
pub(crate) fn addresses_in(prefix: &IpcacheKey) -> RangeInclusive<Address> {
    let hosts = u128::MAX.checked_shr(
        prefix
            .prefix_len_bits
            .saturating_sub(IPCACHE_PREFIX_BASE_BITS),
    );
    prefix.address..=(u128::from_be_bytes(prefix.address) | hosts.unwrap_or(0)).to_be_bytes()
}

/// The key of a frontend without `FRONTEND_*` bits.
#[must_use]
pub fn frontend_key(ip: IpAddr, port: u16, protocol: u8) -> FrontendKey {
    FrontendKey {
        address: address(ip),
        port_be: port.to_be_bytes(),
        protocol,
        reserved: 0,
    }
}

/// The ipcache key of a single address.
#[must_use]
pub fn host_key(ip: IpAddr) -> IpcacheKey {
    IpcacheKey {
        prefix_len_bits: IPCACHE_PREFIX_BASE_BITS + 128,
        cluster_id_be: SHARED_ADDRESS_SPACE.to_be_bytes(),
        reserved: [0; 2],
        address: address(ip),
    }
}

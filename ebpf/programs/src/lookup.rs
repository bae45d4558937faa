//! Finds out whose an address is.

pub mod mesh;

use aya_ebpf::maps::lpm_trie::Key;
use clustermesh_ebpf_abi::{
    BLOCK_BASE_BITS, ENDPOINT_HOST, EndpointValue, IDENTITY_ANY, IDENTITY_HOST, IDENTITY_WORLD,
    IPCACHE_PREFIX_BASE_BITS, IpcacheValue, NodeConfig,
};

use crate::maps::{BLOCKS, CONFIG, ENDPOINTS, IPCACHE, IpcacheData, NODE_ADDRESSES};
use crate::packet::parse::{Family, Words, in_network};

/// An `IpcacheKey` for one address, aligned so that it is written by words.
#[repr(C, align(8))]
pub struct AddressKey {
    prefix_len_bits: u32,
    cluster_id_and_zero: u32,
    address: [u32; 4],
}

/// Identity and node of an address.
#[inline(always)]
pub fn ipcache(address: &Words) -> Option<&'static IpcacheValue> {
    let key = AddressKey {
        prefix_len_bits: IPCACHE_PREFIX_BASE_BITS + 128,
        cluster_id_and_zero: 0,
        address: address.0,
    };
    ipcache_by(&key)
}

/// As [`ipcache`], with a key that lies in `key` and not on the stack.
#[inline(always)]
pub fn ipcache_in(key: &mut AddressKey, address: &Words) -> Option<&'static IpcacheValue> {
    key.prefix_len_bits = IPCACHE_PREFIX_BASE_BITS + 128;
    key.cluster_id_and_zero = 0;
    key.address = address.0;
    ipcache_by(key)
}

#[inline(always)]
fn ipcache_by(key: &AddressKey) -> Option<&'static IpcacheValue> {
    // SAFETY: same size and layout, weaker alignment.
    let key: &Key<IpcacheData> = unsafe { &*core::ptr::from_ref(key).cast() };
    IPCACHE.get(key)
}

/// The endpoint of this node that has an address.
#[inline(always)]
pub fn endpoint(address: &Words) -> Option<&'static EndpointValue> {
    // SAFETY: the entry may be replaced while it is read; a packet then goes by a mixture, once.
    ENDPOINTS
        .get_ptr(address.as_key())
        .map(|value| unsafe { &*value })
}

/// True if the address is in this node's pod CIDR.
#[inline(always)]
pub fn in_pod_cidr(config: &NodeConfig, family: Family, address: &Words) -> bool {
    match family {
        Family::V4 => in_network(
            address,
            &Words::from_value(&config.pod_cidr_v4),
            config.pod_cidr_v4_bits,
        ),
        Family::V6 => in_network(
            address,
            &Words::from_value(&config.pod_cidr_v6),
            config.pod_cidr_v6_bits,
        ),
    }
}

/// True for an address of a node itself; routers, health addresses and pods have no part in node to node.
#[inline(always)]
pub fn is_node(address: &Words) -> bool {
    NODE_ADDRESSES.get_ptr(address.as_key()).is_some()
}

/// True for the node's own addresses: those on its side of the pair between host and pods, and of the underlay.
#[inline(always)]
pub fn is_own_host(config: &NodeConfig, address: &Words) -> bool {
    is_underlay(config, address)
        || endpoint(address).is_some_and(|endpoint| endpoint.flags & ENDPOINT_HOST != 0)
}

#[inline(always)]
pub fn is_underlay(config: &NodeConfig, address: &Words) -> bool {
    let family = if address.is_mapped() {
        Family::V4
    } else {
        Family::V6
    };
    let own = match family {
        Family::V4 => Words::from_value(&config.underlay_v4),
        Family::V6 => Words::from_value(&config.underlay_v6),
    };
    !own.is_zero() && own.equals(address)
}

/// The ipcache's last answer for the present packet. Policies, routing and the flow record all ask about its destination.
#[repr(C)]
pub struct LastAnswer {
    key: AddressKey,
    value: IpcacheValue,
    state: Answer,
}

#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
enum Answer {
    Unasked,
    Missing,
    Found,
}

impl LastAnswer {
    /// No answer may outlast its packet.
    #[inline(always)]
    pub const fn forget(&mut self) {
        self.state = Answer::Unasked;
    }

    /// As [`ipcache`].
    #[inline(always)]
    pub fn of(&mut self, address: &Words) -> Option<&IpcacheValue> {
        // NAT may have changed the packet's destination since.
        if self.state == Answer::Unasked || !Words(self.key.address).equals(address) {
            self.state = Answer::Missing;
            self.value = *ipcache_in(&mut self.key, address)?;
            self.state = Answer::Found;
        }
        (self.state == Answer::Found).then_some(&self.value)
    }
}

/// Keys of lookups.
#[repr(C)]
pub struct Keys {
    pub ipcache: LastAnswer,
    pub policy: PolicyWords,
    pub block: BlockWords,
}

/// A `PolicyKey`, written by words.
#[repr(C)]
pub struct PolicyWords {
    pub prefix_len_bits: u32,
    pub own: u32,
    pub other: u32,
    pub direction_protocol_port: u32,
}

/// A `BlockKey`, written by words.
#[repr(C)]
pub struct BlockWords {
    pub prefix_len_bits: u32,
    pub own: u32,
    pub address: [u32; 4],
}

impl Keys {
    /// Identity of an address: of a pod, this node itself ([`IDENTITY_HOST`]), another node, or the world.
    #[inline(always)]
    pub fn identity_of(&mut self, address: &Words) -> u32 {
        if let Some(endpoint) = endpoint(address) {
            return if endpoint.flags & ENDPOINT_HOST == 0 {
                endpoint.identity
            } else {
                IDENTITY_HOST
            };
        }
        if let Some(value) = self.ipcache.of(address) {
            return value.identity;
        }
        match CONFIG.get(0) {
            Some(config) if is_underlay(config, address) => IDENTITY_HOST,
            _ => further_identity(&self.ipcache.key),
        }
    }
}

/// Identity of an address that the ipcache lacks. Its key there is also its `BlockKey` among the further addresses of nodes.
#[inline(always)]
fn further_identity(key: &AddressKey) -> u32 {
    const _: () = assert!(IPCACHE_PREFIX_BASE_BITS == BLOCK_BASE_BITS && IDENTITY_ANY == 0);
    // SAFETY: same size and layout, weaker alignment.
    let key: &Key<[u32; 5]> = unsafe { &*core::ptr::from_ref(key).cast() };
    BLOCKS.get(key).map_or(IDENTITY_WORLD, |found| found.other)
}

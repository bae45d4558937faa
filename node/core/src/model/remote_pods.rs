//! Pods of other clusters whose addresses the records leave out. The pod CIDRs of their nodes stand for them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_ebpf_abi::{IDENTITY_WORLD, IPCACHE_PREFIX_BASE_BITS, IpcacheKey, IpcacheValue};

use super::Model;
use super::sources::{OWN, SourceId};
use crate::kernel::tables::{addresses_in, enclosing_key, host_key};
use crate::policy::{Numbering, RemoteSet};
use crate::records::NodeRecord;
use crate::shared::SharedMap;

/// Length of the key of a single address.
const HOST_BITS: u32 = IPCACHE_PREFIX_BASE_BITS + u128::BITS;

/// The knowledge of other clusters' pods.
#[derive(Clone, Default)]
pub(super) struct RemotePods {
    /// Addresses are left out.
    are_lacking: bool,
    held: Arc<RemoteSet>,
    /// Addresses that were left out before are not in the kernel yet.
    pub(super) are_new: bool,
    /// Lengths of the keys of nodes' pod CIDRs.
    range_lengths_bits: BTreeSet<u32>,
}

impl RemotePods {
    /// Takes note of a prefix that a node claims.
    pub(super) fn note(&mut self, key: &IpcacheKey) {
        if key.prefix_len_bits < HOST_BITS {
            self.range_lengths_bits.insert(key.prefix_len_bits);
        }
    }

    /// Returns the entry of an address. If addresses are left out, it may be that of the smallest pod CIDR around it.
    pub(super) fn entry_of<'a>(
        &self,
        ipcache: &'a SharedMap<IpcacheKey, IpcacheValue>,
        address: IpAddr,
    ) -> Option<(IpcacheKey, &'a IpcacheValue)> {
        let host = host_key(address);
        if let Some(value) = ipcache.get(&host) {
            return Some((host, value));
        }
        if !self.are_lacking {
            return None;
        }
        self.range_lengths_bits.iter().rev().find_map(|bits| {
            let key = enclosing_key(host, *bits);
            ipcache.get(&key).map(|value| (key, value))
        })
    }
}

impl Model {
    /// Says which addresses of other clusters' pods the records have. Only a listing changes this from or to all of them, right
    /// after [`Model::begin_listing`].
    pub fn set_remote_pods(&mut self, held: RemoteSet) {
        let pods = &mut self.remote_pods;
        pods.are_new |= !pods.held.covers(&held);
        self.policies.has_changed |= *pods.held != held;
        pods.are_lacking = held != RemoteSet::All;
        pods.held = Arc::new(held);
    }

    /// The pods of other clusters whose addresses the records have.
    #[must_use]
    pub fn remote_pods(&self) -> &RemoteSet {
        &self.remote_pods.held
    }

    /// Whether the records leave out addresses of other clusters' pods.
    #[must_use]
    pub fn lacks_remote_pods(&self) -> bool {
        self.remote_pods.are_lacking
    }

    /// The pods of other clusters whose addresses the kernel has.
    #[must_use]
    pub fn remote_pods_in_kernel(&self) -> RemoteSet {
        self.numbering()
            .remote(self.actual.ipcache.values().map(|of| of.identity))
    }

    /// The division of identities among the clusters.
    #[must_use]
    pub fn numbering(&self) -> Numbering {
        Numbering {
            split: self.settings.split,
            cluster_id: self.settings.cluster_id,
        }
    }

    /// Whether the records would lack a pod of this identity at an address that has no entry.
    pub(super) fn leaves_out(&self, address: IpAddr, identity: u32) -> bool {
        matches!(self.remote_pods(), RemoteSet::Of(held) if !held.contains(&identity))
            && self
                .entry_of(address)
                .is_some_and(|(_, of)| self.numbering().is_anonymous(of.identity))
    }

    /// Returns the identity for a node's claim. A pod CIDR that stands for pods must not count as `world`.
    pub(super) fn claimed_identity(
        &self,
        source: SourceId,
        node: &NodeRecord,
        identity: u32,
    ) -> u32 {
        let stands_in =
            self.lacks_remote_pods() && identity == IDENTITY_WORLD && source != OWN && node.is_ours;
        let cluster_id = self.sources.cluster_id(source).filter(|_| stands_in);
        cluster_id.map_or(identity, |id| self.numbering().anonymous(id))
    }

    /// Whether egress policies name this node as a gateway. It knows by their addresses whose connections it serves.
    #[must_use]
    pub fn is_gateway(&self) -> bool {
        self.is_egress_gateway(OWN, &self.settings.node)
    }

    /// Whether addresses that were left out before have to reach the kernel before the policies that need them.
    #[must_use]
    pub fn has_new_remote_pods(&self) -> bool {
        self.remote_pods.are_new
    }

    /// The wanted entry of an address, as [`RemotePods::entry_of`] finds it.
    pub(super) fn entry_of(&self, address: IpAddr) -> Option<(IpcacheKey, &IpcacheValue)> {
        let ipcache = &self.wanted.ipcache;
        self.remote_pods.entry_of(ipcache, address)
    }

    /// The entry of a prefix has changed, and with it the way to backends that have none of their own. After a listing,
    /// all services are looked at.
    pub(super) fn mark_backends_in(&mut self, range: IpcacheKey) {
        let bits = range.prefix_len_bits;
        if self.remote_pods.are_lacking
            && !self.listing
            && bits < HOST_BITS
            && self
                .services
                .backends
                .range(addresses_in(&range))
                .next()
                .is_some()
        {
            self.services
                .mark_backends(|backend| enclosing_key(host_key(backend), bits) == range);
        }
    }
}

//! Pods that have ended: their backends leave this node's services at once, whatever records of before say.

use std::collections::HashSet;
use std::net::IpAddr;

use super::{Model, addresses::IPCACHE_WANTED_MAX};

/// Addresses that endpoints of this node have, or had. The allocator bounds how many there are.
#[derive(Clone, Default)]
pub(super) struct OwnPods {
    pub(super) attached: HashSet<IpAddr>,
    ended: HashSet<IpAddr>,
    /// Backends on other nodes that have no pod, as these nodes say.
    pub(super) absent: HashSet<IpAddr>,
    /// Addresses of pods on other nodes whose records were deleted.
    pub(super) deleted: HashSet<IpAddr>,
}

impl Model {
    /// Sets the addresses of all endpoints of this node. One that is missing now has ended: it backs no service here
    /// until an endpoint has the address again, or another node. True if services may change.
    pub fn set_attached(&mut self, attached: HashSet<IpAddr>) -> bool {
        let own = &mut *self.own_pods;
        let before = std::mem::replace(&mut own.attached, attached);
        let attached = &own.attached;
        let mut changed: HashSet<IpAddr> = before.difference(attached).copied().collect();
        own.ended.extend(changed.iter().copied());
        changed.extend(own.ended.extract_if(|address| attached.contains(address)));
        self.services.mark_changed_backends(&changed)
    }

    /// Backends on other nodes, by the records.
    #[must_use]
    pub fn remote_backends(&self) -> HashSet<IpAddr> {
        let backends = self.services.backends_in_use();
        backends.filter(|ip| self.node_of(*ip).is_some()).collect()
    }

    /// Sets the backends on other nodes that have no pod. True if services may change.
    pub fn set_absent(&mut self, absent: HashSet<IpAddr>) -> bool {
        let changed = &self.own_pods.absent ^ &absent;
        self.own_pods.absent = absent;
        self.services.mark_changed_backends(&changed)
    }

    /// Returns those of the addresses that no record gives to a pod or lists as a backend.
    #[must_use]
    pub fn unrecorded(&self, mut addresses: HashSet<IpAddr>) -> HashSet<IpAddr> {
        // Other nodes still keep the records that a new store lacks.
        if self.awaits_own_records() {
            return HashSet::new();
        }
        addresses.retain(|ip| self.source_of_pod(*ip).is_none());
        if !addresses.is_empty() {
            for backend in self.services.backends_in_use() {
                addresses.remove(&backend);
            }
        }
        addresses
    }

    pub(super) fn note_deleted(&mut self, address: IpAddr) {
        // Only a model whose caller never flushes them gets that far.
        if self.own_pods.deleted.len() < IPCACHE_WANTED_MAX {
            self.own_pods.deleted.insert(address);
        }
    }

    /// The addresses of other nodes' pods whose records were deleted, until they are flushed.
    #[must_use]
    pub fn deleted_pods(&self) -> &HashSet<IpAddr> {
        &self.own_pods.deleted
    }

    /// True if a pod had the address, and nobody has it now.
    pub(super) fn has_ended(&self, address: IpAddr) -> bool {
        let own = &self.own_pods;
        own.absent.contains(&address)
            || (own.ended.contains(&address) && self.node_of(address).is_none())
    }

    /// Another node has the address now, or has it no longer.
    pub(super) fn mark_if_ended(&mut self, address: IpAddr) {
        if self.own_pods.ended.contains(&address) {
            self.services.mark_backends(|backend| backend == address);
        }
    }
}

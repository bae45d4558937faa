//! Names of the pods behind addresses, where the decoder keeps them.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::Model;
use super::sources::SourceId;
use crate::kernel::tables::{host_key, ip};
use crate::policy::Owners;
use crate::records::PodName;
use crate::shared::SharedMap;

/// By the cluster that says so.
#[derive(Clone, Default)]
pub(super) struct Pods(SharedMap<(SourceId, IpAddr), Arc<PodName>>);

impl Pods {
    pub(super) fn set(&mut self, source: SourceId, address: IpAddr, pod: Option<Arc<PodName>>) {
        match pod {
            Some(pod) => self.0.insert((source, address), pod),
            None => self.0.remove(&(source, address)),
        };
    }
}

impl Model {
    /// The pod that has an address, by the records of the cluster that owns the address.
    #[must_use]
    pub fn pod_at(&self, address: IpAddr) -> Option<&Arc<PodName>> {
        let source = self.source_of_pod(address)?;
        self.pods.0.get(&(source, address))
    }

    /// The cluster of the pod that has an address. Unlike its name, that is known while flows are off.
    #[must_use]
    pub fn cluster_of_pod(&self, address: IpAddr) -> Option<&str> {
        match self.source_of_pod(address) {
            Some(source) => Some(self.sources.name(source)),
            None => self.cluster_of_left_out(address),
        }
    }

    /// The identities of all known addresses, with those of this node's `pods`.
    #[must_use]
    pub fn owners(&self, pods: impl Iterator<Item = (IpAddr, u32)>) -> Owners {
        self.policies().owners(&self.wanted.ipcache, pods)
    }

    /// Addresses of other nodes' pods with these identities.
    #[must_use]
    pub fn pods_with(&self, identities: &HashSet<u32>) -> BTreeMap<IpAddr, u32> {
        let entries = self.wanted.ipcache.iter();
        let meant = entries.filter(|(_, entry)| identities.contains(&entry.identity));
        let meant = meant.map(|(key, entry)| (ip(&key.address), key, entry.identity));
        // Prefixes stand for pods that are not known one by one.
        let single = meant.filter(|(address, key, _)| **key == host_key(*address));
        single
            .map(|(address, _, identity)| (address, identity))
            .collect()
    }
}

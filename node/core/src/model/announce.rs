//! The records of address pools, of the claims on them, and of BGP neighbors.

mod bgp;
mod vips;

use std::collections::BTreeMap;

use clustermesh_api::bgp::Password;
use clustermesh_api::manifest::{
    BgpNeighborSpec, LabelSelector, LoadBalancerPoolSpec, StoredLoadBalancerIp,
};

use super::Model;
use super::sources::OWN;
use crate::announce::Announced;
use crate::records::{NodeRecord, ServiceName};
use crate::shared::Shared;

/// Selectors often name a node by this label, which its record does not have.
const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

#[derive(Clone, Default)]
pub(super) struct Records {
    pools: Shared<BTreeMap<String, Box<LoadBalancerPoolSpec>>>,
    claims: Shared<BTreeMap<ServiceName, Box<StoredLoadBalancerIp>>>,
    neighbors: Shared<BTreeMap<String, Box<BgpNeighborSpec>>>,
    passwords: Shared<BTreeMap<String, Password>>,
    /// Since somebody last asked.
    pub(super) has_changed: bool,
}

impl Records {
    /// The route to an anycast address depends on backends that the eBPF maps may not contain.
    pub(super) fn backends_changed(&mut self, service: &ServiceName) {
        let claim = self.claims.get(service);
        self.has_changed |= claim.is_some_and(|claim| claim.object.spec.anycast.is_some());
    }

    pub(super) fn apply(&mut self, record: Announced) {
        fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
            match value {
                Some(value) => map.insert(key, value),
                None => map.remove(&key),
            };
        }
        self.has_changed = true;
        match record {
            Announced::Pool(name, pool) => set(&mut self.pools, name, pool),
            Announced::Claim(name, claim) => set(&mut self.claims, name, claim),
            Announced::Neighbor(name, neighbor) => set(&mut self.neighbors, name, neighbor),
            Announced::Password(name, password) => set(&mut self.passwords, name, password),
        }
    }
}

/// A VM chooses its own name, so only the labels of its token count.
fn selects(selector: Option<&LabelSelector>, name: &str, node: &NodeRecord) -> bool {
    let label = |key: &str| {
        node.labels
            .get(key)
            .or((key == HOSTNAME_LABEL && node.machine_key.is_none()).then_some(name))
    };
    selector.is_none_or(|selector| selector.matches(label))
}

impl Model {
    /// True once after a pool, a claim or a BGP neighbor changed.
    pub fn take_announced_changed(&mut self) -> bool {
        std::mem::take(&mut self.announced.has_changed)
    }

    /// Whether the cluster has an address pool.
    #[must_use]
    pub fn has_pools(&self) -> bool {
        !self.announced.pools.is_empty()
    }

    /// Whether nodes must answer ARP and NDP for the `externalIPs` of a Service.
    #[must_use]
    pub fn has_external_l2(&self) -> bool {
        let mut claims = self.announced.claims.values();
        claims.any(|claim| !claim.object.spec.external_announcements.is_empty())
    }

    /// Whether the cluster has a BGP neighbor, for any node.
    #[must_use]
    pub fn has_bgp_neighbors(&self) -> bool {
        !self.announced.neighbors.is_empty()
    }

    fn own_nodes(&self) -> impl Iterator<Item = (&str, &NodeRecord)> {
        self.nodes.of(OWN).map(|(name, node)| (name, &*node.record))
    }

    /// The nodes whose death can make this one announce an address: by an election, or although it is drained.
    pub(super) fn rival_announcers(&self) -> Vec<&str> {
        let name = &*self.settings.node;
        let own = self.nodes.get(OWN, name).map(|own| &*own.record);
        let pools = self.announced.pools.values().filter(|pool| {
            own.is_some_and(|own| {
                (pool.is_l2() || bgp::is_drained(own)) && vips::is_in_pool(pool, name, own)
            })
        });
        let (mut pools, mut rivals) = (Vec::from_iter(pools.map(|pool| &**pool)), Vec::new());
        // External IPs have the nodes of a pool without a selector.
        let of_external = LoadBalancerPoolSpec::default();
        if own.is_some_and(|own| own.machine_key.is_none()) && self.has_external_l2() {
            pools.push(&of_external);
        }
        for (name, node) in self.own_nodes().take_while(|_| !pools.is_empty()) {
            rivals.extend(
                pools
                    .iter()
                    .any(|pool| vips::is_in_pool(pool, name, node))
                    .then_some(name),
            );
        }
        rivals
    }

    /// A VM may be on any network, so it has BGP sessions only if a pool selects it.
    fn may_announce(&self, name: &str, node: &NodeRecord) -> bool {
        let mut pools = self.announced.pools.values();
        node.machine_key.is_none() || pools.any(|pool| vips::is_in_pool(pool, name, node))
    }
}

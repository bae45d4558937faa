//! Finds the policies whose ingress rules can admit pods of another cluster, before it is connected.

use std::collections::BTreeMap;

use clustermesh_api::manifest::{
    CiliumEntity, CiliumSide, ClusterPolicyAction, ClusterPolicyPeer, IpBlock, LabelSelector,
    PolicyPeer, PolicyType,
};
use clustermesh_api::records::CLUSTER_LABEL;
use ipnetwork::IpNetwork;
use serde::Serialize;

use super::{PolicyRecords, PolicyRef};

/// Why a rule admits pods of a peer. The least expected reason comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Admission {
    /// A selector names no cluster, and so means all.
    AnyCluster,
    /// An `ipBlock` has addresses of the peer's pods.
    Addresses,
    /// A selector or the entity `cluster-mesh` includes the peer.
    Named,
    /// The rule is for every sender.
    Everybody,
}

struct Peer<'a> {
    name: &'a str,
    pod_cidrs: &'a [IpNetwork],
    records: &'a PolicyRecords,
}

impl Peer<'_> {
    fn by_selector(&self, pods: Option<&LabelSelector>) -> Option<Admission> {
        match pods.filter(|selector| selector.has_key(CLUSTER_LABEL)) {
            Some(selector) => selector.fits_cluster(self.name).then_some(Admission::Named),
            None => self
                .records
                .local_cluster
                .is_none()
                .then_some(Admission::AnyCluster),
        }
    }

    fn is_in(&self, block: &IpBlock) -> bool {
        let covers = |outer: &IpNetwork, inner: &IpNetwork| {
            outer.prefix() <= inner.prefix() && outer.contains(inner.network())
        };
        block.ranges().is_some_and(|(whole, holes)| {
            !self.records.spares_peers(&whole, &holes)
                && self.pod_cidrs.iter().any(|pods| {
                    (covers(&whole, pods) || covers(pods, &whole))
                        && !holes.iter().any(|hole| covers(hole, pods))
                })
        })
    }

    fn by_peer(&self, peer: &PolicyPeer) -> Option<Admission> {
        match &peer.ip_block {
            Some(block) => self.is_in(block).then_some(Admission::Addresses),
            None => self.by_selector(peer.pod_selector.as_ref()),
        }
    }

    fn by_side(&self, side: &CiliumSide<'_>) -> Option<Admission> {
        let entities = side.entities.unwrap_or_default();
        let has_ports = !side.ports.is_empty() || side.icmps.is_some();
        let is_for_all =
            entities.contains(&CiliumEntity::All) || (has_ports && !side.names_peers());
        let selectors = side.endpoints.into_iter().flatten();
        let by_labels = selectors.filter_map(|selector| self.by_selector(Some(selector)));
        let is_named = entities.contains(&CiliumEntity::ClusterMesh);
        by_labels
            .chain(is_named.then_some(Admission::Named))
            .chain(is_for_all.then_some(Admission::Everybody))
            .min()
    }
}

impl PolicyRecords {
    /// The policies with a rule that lets pods of the cluster `name` in, if they have the right labels. Denials are not considered.
    #[must_use]
    pub fn admitting(&self, name: &str, pod_cidrs: &[IpNetwork]) -> BTreeMap<PolicyRef, Admission> {
        let peer = Peer {
            name,
            pod_cidrs,
            records: self,
        };
        let mut found = BTreeMap::new();
        for (name, spec) in self.policies.iter() {
            let rules = spec.rules(PolicyType::Ingress);
            let rules = rules.filter(|_| spec.is_for(PolicyType::Ingress));
            let why = rules.filter_map(|(_, peers)| match peers {
                [] => Some(Admission::Everybody),
                _ => peers.iter().filter_map(|of| peer.by_peer(of)).min(),
            });
            found.extend(why.min().map(|why| (PolicyRef::of_kubernetes(name), why)));
        }
        for (name, rules) in self.cilium.iter() {
            let sides = rules.iter().flat_map(|rule| rule.sides());
            let sides = sides.filter(|side| side.direction == PolicyType::Ingress && !side.is_deny);
            let why = sides.filter_map(|side| peer.by_side(&side)).min();
            found.extend(why.map(|why| (PolicyRef::of_cilium(name), why)));
        }
        for (name, spec) in self.tiers.iter() {
            let rules = spec.rules(PolicyType::Ingress);
            let rules = rules.filter(|rule| rule.action == ClusterPolicyAction::Accept);
            let pods = rules.flat_map(|rule| rule.peers);
            let pods = pods.filter_map(ClusterPolicyPeer::as_pods);
            let why = pods.filter_map(|of| peer.by_peer(&of)).min();
            found.extend(why.map(|why| (PolicyRef::in_tier(name), why)));
        }
        found
    }
}

//! Finds the policies whose meaning can change with an upgrade, by their text.

use clustermesh_api::manifest::{
    CiliumEntity, CiliumRule, CiliumSide, ClusterPolicyAction, ClusterPolicyPeer, LabelSelector,
    PolicyPeer, PolicyPort, PolicyType,
};
use clustermesh_api::records::CLUSTER_LABEL;

use super::compile::is_port_of;
use super::{Attempt, DIRECTIONS, PolicyRecords, PolicyRef};
use crate::records::PROTOCOL_TCP;

/// Whether a rule is limited to ports, and has that of the API server's Service.
fn names_https(ports: &[PolicyPort]) -> bool {
    let attempt = Attempt {
        direction: PolicyType::Egress,
        own: 0,
        other: 0,
        protocol: PROTOCOL_TCP,
        port: 443,
    };
    !ports.is_empty() && is_port_of(ports, &attempt)
}

fn is_loose_rule(
    direction: PolicyType,
    ports: &[PolicyPort],
    peers: &[PolicyPeer],
    is_chained: bool,
) -> bool {
    let is_egress = direction == PolicyType::Egress;
    let mut blocks = peers.iter().filter_map(|of| of.ip_block.as_ref()?.ranges());
    (is_egress && peers.is_empty() && names_https(ports))
        || blocks.any(|(whole, holes)| {
            let is_single = whole.prefix() == if whole.is_ipv4() { 32 } else { 128 };
            whole.prefix() == 0
                || !holes.is_empty()
                || (is_egress && !is_single)
                || (is_chained && !is_egress)
        })
}

fn is_loose_side(rule: &CiliumRule, side: &CiliumSide<'_>, is_chained: bool) -> bool {
    let has = |entity| side.entities.is_some_and(|all| all.contains(&entity));
    let is_external = has(CiliumEntity::World)
        || side.cidr.is_some()
        || side.cidr_set.is_some()
        || side.names.is_some();
    if side.direction == PolicyType::Ingress {
        let names_nodes =
            side.nodes.is_some() || (side.entities.is_some() && !has(CiliumEntity::All));
        return rule.node_selector.is_some()
            || (is_chained && (is_external || names_nodes || side.is_deny));
    }
    let is_broad = !side.names_peers() || has(CiliumEntity::All) || has(CiliumEntity::Cluster);
    is_external
        || (side.is_deny && (side.includes_own_node() || has(CiliumEntity::RemoteNode)))
        || (is_broad && side.enforced_ports().is_some_and(|all| names_https(&all)))
}

impl PolicyRecords {
    /// The host policies that deny by default.
    #[must_use]
    pub fn closing_hosts(&self) -> Vec<PolicyRef> {
        let closes = |rule: &CiliumRule| {
            rule.node_selector.is_some()
                && DIRECTIONS.into_iter().any(|of| rule.is_default_deny(of))
        };
        let found = self
            .cilium
            .iter()
            .filter(|(_, rules)| rules.iter().any(closes));
        found.map(|(name, _)| PolicyRef::of_cilium(name)).collect()
    }

    /// The policies with an allow rule that has matched other clusters in 0.3.0, without naming one.
    #[must_use]
    pub fn with_unconfined_permissions(&self) -> Vec<PolicyRef> {
        let was_wide = self.local_cluster.is_none();
        let is_wide = |selector: Option<&LabelSelector>| {
            was_wide && !selector.is_some_and(|of| of.has_key(CLUSTER_LABEL))
        };
        let is_wide_peer =
            |peer: &PolicyPeer| peer.ip_block.is_none() && is_wide(peer.pod_selector.as_ref());
        let of_kubernetes = self.policies.iter().filter(|(_, spec)| {
            let directions = DIRECTIONS.into_iter().filter(|of| spec.is_for(*of));
            let rules = directions.flat_map(|direction| spec.rules(direction));
            rules.flat_map(|(_, peers)| peers).any(is_wide_peer)
        });
        let of_cilium = self.cilium.iter().filter(|(_, rules)| {
            let sides = rules.iter().flat_map(CiliumRule::sides);
            sides.filter(|side| !side.is_deny).any(|side| {
                let has = |entity| side.entities.is_some_and(|all| all.contains(&entity));
                let mut selectors = [side.endpoints, side.nodes].into_iter().flatten().flatten();
                (has(CiliumEntity::Cluster) && !has(CiliumEntity::ClusterMesh))
                    || selectors.any(|of| is_wide(Some(of)))
            })
        });
        let in_tiers = self.tiers.iter().filter(|(_, spec)| {
            let rules = DIRECTIONS.into_iter().flat_map(|of| spec.rules(of));
            let permissions = rules.filter(|rule| rule.action != ClusterPolicyAction::Deny);
            permissions.flat_map(|rule| rule.peers).any(|peer| {
                peer.means_all_nodes()
                    || peer.as_pods().is_some_and(|of| is_wide_peer(&of))
                    || peer.nodes.as_ref().is_some_and(|of| is_wide(Some(of)))
            })
        });
        of_kubernetes
            .map(|(name, _)| PolicyRef::of_kubernetes(name))
            .chain(of_cilium.map(|(name, _)| PolicyRef::of_cilium(name)))
            .chain(in_tiers.map(|(name, _)| PolicyRef::in_tier(name)))
            .collect()
    }

    /// The policies that deny the egress of pods by default.
    #[must_use]
    pub fn closing_egress(&self) -> Vec<PolicyRef> {
        let of_kubernetes = self
            .policies
            .iter()
            .filter(|(_, spec)| spec.is_for(PolicyType::Egress));
        let closes = |rule: &CiliumRule| {
            rule.node_selector.is_none() && rule.is_default_deny(PolicyType::Egress)
        };
        let of_cilium = self
            .cilium
            .iter()
            .filter(|(_, rules)| rules.iter().any(closes));
        of_kubernetes
            .map(|(name, _)| PolicyRef::of_kubernetes(name))
            .chain(of_cilium.map(|(name, _)| PolicyRef::of_cilium(name)))
            .collect()
    }

    /// The host policies that deny anything.
    #[must_use]
    pub fn restricting_hosts(&self) -> Vec<PolicyRef> {
        let restricts =
            |rule: &CiliumRule| rule.node_selector.is_some() && super::host::restricts(rule);
        let found = self
            .cilium
            .iter()
            .filter(|(_, rules)| rules.iter().any(restricts));
        found.map(|(name, _)| PolicyRef::of_cilium(name)).collect()
    }

    /// The policies with a denial that spared the pods of peers in 0.3.0: by the entity `cluster`, or by `policy_default_local_cluster`.
    #[must_use]
    pub fn with_confined_denials(&self) -> Vec<PolicyRef> {
        let was_local = self.local_cluster.is_some();
        let is_confined = |selector: &LabelSelector| was_local && !selector.has_key(CLUSTER_LABEL);
        let of_cilium = self.cilium.iter().filter(|(_, rules)| {
            let sides = rules.iter().flat_map(CiliumRule::sides);
            sides.filter(|side| side.is_deny).any(|side| {
                let has = |entity| side.entities.is_some_and(|all| all.contains(&entity));
                let mut selectors = [side.endpoints, side.nodes].into_iter().flatten().flatten();
                (has(CiliumEntity::Cluster) && !has(CiliumEntity::ClusterMesh))
                    || selectors.any(is_confined)
            })
        });
        let in_tiers = self.tiers.iter().filter(|_| was_local).filter(|(_, spec)| {
            let rules = DIRECTIONS
                .into_iter()
                .flat_map(|direction| spec.rules(direction));
            let denials = rules.filter(|rule| rule.action == ClusterPolicyAction::Deny);
            denials
                .flat_map(|rule| rule.peers)
                .any(|peer| match &peer.pods {
                    Some(pods) => is_confined(&pods.pod_selector),
                    None => {
                        peer.namespaces.is_some() || peer.nodes.as_ref().is_some_and(is_confined)
                    }
                })
        });
        of_cilium
            .map(|(name, _)| PolicyRef::of_cilium(name))
            .chain(in_tiers.map(|(name, _)| PolicyRef::in_tier(name)))
            .collect()
    }

    /// The policies to review before a cluster adopts strict peers, because they may then allow less.
    /// `is_chained`: it has chained nodes, whose overlay addresses are then no longer external. Rules for nodes then allow more.
    #[must_use]
    pub fn with_loose_peers(&self, is_chained: bool) -> Vec<PolicyRef> {
        let of_kubernetes = self.policies.iter().filter(|(_, spec)| {
            let mut directions = DIRECTIONS.into_iter().filter(|of| spec.is_for(*of));
            directions.any(|direction| {
                let mut rules = spec.rules(direction);
                rules.any(|(ports, peers)| is_loose_rule(direction, ports, peers, is_chained))
            })
        });
        let of_cilium = self.cilium.iter().filter(|(_, rules)| {
            let mut rules = rules.iter();
            rules.any(|rule| {
                rule.sides()
                    .iter()
                    .any(|side| is_loose_side(rule, side, is_chained))
            })
        });
        let in_tiers = self.tiers.iter().filter(|(_, spec)| {
            let mut peers = spec.rules(PolicyType::Egress).flat_map(|rule| rule.peers);
            peers.any(|peer: &ClusterPolicyPeer| peer.as_pods().is_none())
        });
        of_kubernetes
            .map(|(name, _)| PolicyRef::of_kubernetes(name))
            .chain(of_cilium.map(|(name, _)| PolicyRef::of_cilium(name)))
            .chain(in_tiers.map(|(name, _)| PolicyRef::in_tier(name)))
            .collect()
    }
}

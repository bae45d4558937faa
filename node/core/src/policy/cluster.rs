//! Policies in tiers (`ClusterNetworkPolicy`): before the policies of namespaces, or after them.

use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_api::manifest::{
    CiliumName, ClusterNetworkPolicySpec, ClusterPolicyAction, ClusterPolicyPeer,
    ClusterPolicyRule, ClusterPolicyTier, LabelSelector, PolicyPeer, PolicyType,
};
use clustermesh_ebpf_abi::{
    IDENTITY_HEALTH, IDENTITY_HOST, IDENTITY_REMOTE_NODE, IDENTITY_WORLD, of_peer,
};
use ipnetwork::IpNetwork;

use super::compile::{Rule, Subjects, is_port_of};
use super::meant::Meant;
use super::{Attempt, PolicyName, PolicyNode, PolicyRecords, PolicyRef, Subject};

/// The rules of one policy in a tier.
pub type TierSpec = Arc<ClusterNetworkPolicySpec>;

/// A connection, as far as it is known.
#[derive(Clone, Copy)]
pub(super) struct Asked<'a> {
    pub(super) attempt: &'a Attempt,
    /// Of the other side. Without it each range counts for everybody outside.
    pub(super) address: Option<IpAddr>,
    /// Without a port, rules about any port count.
    pub(super) has_port: bool,
}

impl PolicyRecords {
    /// Policies in tiers that select pods with these labels, the strongest first. Names decide between equal priorities.
    pub(super) fn selecting_in_tiers<'a>(
        &'a self,
        subject: &Subject,
    ) -> Vec<(&'a PolicyName, &'a ClusterNetworkPolicySpec)> {
        let selecting = self.tiers.iter();
        let selecting = selecting.filter(|(_, spec)| subject.is_of_tier(&spec.subject));
        let mut selecting: Vec<_> = selecting.map(|(name, spec)| (name, &**spec)).collect();
        selecting.sort_by_key(|(_, spec)| (spec.tier, spec.priority));
        selecting
    }

    /// The rules of a policy without selectors, in order.
    pub(super) fn rules_in_tiers(
        &self,
        subjects: &Subjects,
        spec: &ClusterNetworkPolicySpec,
    ) -> Vec<(ClusterPolicyAction, Rule)> {
        let mut rules = Vec::new();
        for direction in super::DIRECTIONS {
            for rule in spec.rules(direction) {
                let pods = pods_of(&rule);
                let ports = rule.ports();
                let is_deny = rule.action == ClusterPolicyAction::Deny;
                let meant = |subject: &Subject| {
                    Meant::by_peers(&pods, "", self.confinement(is_deny), subject)
                };
                let selectors = pods.iter().map(|peer| peer.pod_selector.as_ref());
                let among = subjects.among(None, selectors);
                let mut compiled = subjects.rule(direction, &ports, false, &among, meant);
                if rule.peers.iter().any(ClusterPolicyPeer::means_all_nodes) {
                    compiled
                        .others
                        .extend([IDENTITY_HOST, IDENTITY_REMOTE_NODE]);
                    if self.confinement(is_deny).is_none() {
                        compiled.others.push(of_peer(IDENTITY_REMOTE_NODE));
                    }
                }
                compiled.blocks = ranges_of(&rule);
                compiled.nodes = self.addresses_of_nodes(&labels_of_nodes(&rule), is_deny);
                let mut named = compiled.without_peers();
                let with_hosts = self.with_hosts(compiled, is_deny).into_iter();
                rules.extend(with_hosts.map(|compiled| (rule.action, compiled)));
                let names = names_of(&rule);
                if !names.is_empty() {
                    named.is_for_outside = true;
                    named.addresses = self.names.meant_by(&names).into_iter().collect();
                    rules.push((rule.action, named));
                }
            }
        }
        rules
    }

    /// Ranges of addresses that a rule means, and the addresses of nodes that it names by labels.
    fn ranges_in_tiers(&self, rule: &ClusterPolicyRule<'_>) -> Vec<(IpNetwork, Vec<IpNetwork>)> {
        let is_deny = rule.action == ClusterPolicyAction::Deny;
        let mut ranges = ranges_of(rule);
        ranges.extend(self.ranges_of_nodes(&labels_of_nodes(rule), is_deny));
        ranges
    }

    /// Names that policies in tiers allow.
    pub(super) fn names_in_tiers(&self) -> impl Iterator<Item = CiliumName> {
        let rules = self.tiers.values();
        let rules = rules.flat_map(|spec| spec.rules(PolicyType::Egress));
        rules.flat_map(|rule| names_of(&rule))
    }

    /// The first rule of a tier that means a connection. `None`: the tier does not decide about it.
    pub(super) fn decision(
        &self,
        tier: ClusterPolicyTier,
        own: &Subject,
        asked: Asked<'_>,
    ) -> Option<(PolicyRef, ClusterPolicyAction)> {
        let selecting = self.selecting_in_tiers(own).into_iter();
        let mut selecting = selecting.filter(|(_, spec)| spec.tier == tier);
        let (name, action) = selecting.find_map(|(name, spec)| {
            let mut rules = spec.rules(asked.attempt.direction);
            let rule = rules.find(|rule| self.is_meant(rule, own, asked))?;
            Some((name, rule.action))
        })?;
        (action != ClusterPolicyAction::Pass).then(|| (PolicyRef::in_tier(name), action))
    }

    fn is_meant(&self, rule: &ClusterPolicyRule<'_>, own: &Subject, asked: Asked<'_>) -> bool {
        let attempt = asked.attempt;
        let host = asked.address.and_then(|address| self.host_at(address));
        let other = host.and_then(PolicyNode::workload).unwrap_or(attempt.other);
        let other = self.subjects.get(&other);
        let ports = rule.ports();
        let has_port = |asked_one: Option<&Subject>| {
            !asked.has_port
                || is_port_of(&ports, attempt)
                || asked_one.is_some_and(|subject| subject.has_named_port(&ports, attempt))
        };
        let asked_one = match attempt.direction {
            PolicyType::Ingress => Some(own),
            PolicyType::Egress => other,
        };
        let is_pod = other.is_some_and(|other| {
            let pods = pods_of(rule);
            let local = self.confinement(rule.action == ClusterPolicyAction::Deny);
            pods.iter().any(|peer| other.is_peer("", local, peer))
        });
        if is_pod && has_port(asked_one) {
            return true;
        }
        let is_outside = attempt.other == IDENTITY_WORLD;
        let is_reached = self
            .confinement(rule.action == ClusterPolicyAction::Deny)
            .is_none()
            || !asked.address.is_some_and(|ip| self.nodes.is_of_peer(ip));
        // Without an address, any labels of nodes count.
        let means_some = asked.address.is_none() && !labels_of_nodes(rule).is_empty();
        let is_node = matches!(
            attempt.other,
            IDENTITY_HOST | IDENTITY_HEALTH | IDENTITY_REMOTE_NODE
        ) && (means_some
            || (is_reached && rule.peers.iter().any(ClusterPolicyPeer::means_all_nodes)));
        let is_in_range = match asked.address {
            Some(address) => {
                let ranges = self.ranges_in_tiers(rule);
                let mut addresses = host
                    .into_iter()
                    .flat_map(PolicyNode::underlay)
                    .chain([address]);
                addresses.any(|ip| ranges.iter().any(|(range, _)| range.contains(ip)))
                    || (is_outside && self.names.meant_by(&names_of(rule)).contains(&address))
            }
            None => is_outside && !ranges_of(rule).is_empty(),
        };
        (is_node || is_in_range) && has_port(None)
    }
}

impl Subject {
    /// Whether a policy in a tier is for pods with these labels.
    fn is_of_tier(&self, pods: &ClusterPolicyPeer) -> bool {
        match (&pods.namespaces, &pods.pods) {
            (Some(namespaces), _) => self.is_in_selected(namespaces),
            (None, Some(pods)) => {
                self.is_in_selected(&pods.namespace_selector)
                    && self.is_selected(&pods.pod_selector)
            }
            (None, None) => false,
        }
    }
}

fn pods_of(rule: &ClusterPolicyRule<'_>) -> Vec<PolicyPeer> {
    let peers = rule.peers.iter();
    peers.filter_map(|peer| peer.as_pods()).collect()
}

fn labels_of_nodes<'a>(rule: &ClusterPolicyRule<'a>) -> Vec<&'a LabelSelector> {
    let peers = rule.peers.iter();
    peers
        .filter_map(ClusterPolicyPeer::labels_of_nodes)
        .collect()
}

fn ranges_of(rule: &ClusterPolicyRule<'_>) -> Vec<(IpNetwork, Vec<IpNetwork>)> {
    let blocks = rule.peers.iter().flat_map(|peer| peer.blocks());
    blocks.filter_map(|block| block.ranges()).collect()
}

fn names_of(rule: &ClusterPolicyRule<'_>) -> Vec<CiliumName> {
    rule.peers.iter().flat_map(|peer| peer.names()).collect()
}

//! Rules that name the ClusterIP of a Service that kube-proxy serves, too.
//!
//! A pod's socket is connected to a backend, so the datapath never sees the ClusterIP. But people have written rules for it, which
//! hold wherever kube-proxy serves the pod. Each such rule gets a second one for the backends, at their own port.
//!
//! A rule counts only if it names the ClusterIP as a single address, or the Service. So `world` neither opens nor cuts off an API server
//! on a node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use clustermesh_api::manifest::{ClusterPolicyAction, IpBlock, PolicyType};
use clustermesh_ebpf_abi::{IDENTITY_ANY, IDENTITY_WORLD};
use ipnetwork::IpNetwork;

use super::tiers::{Ranked, Tier};
use super::{PortSet, Rule};
use crate::policy::PolicyRecords;

/// Backends of one port that a rule allows by the ClusterIP. Each takes one of the node's ranges for each identity.
const BACKENDS_MAX: usize = 256;

/// A port of a service, with its backends in this cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct KnownPort {
    /// The service is that of Kubernetes' API server.
    pub is_api_server: bool,
    /// It is the DNS port of a service in `kube-system`.
    pub is_cluster_dns: bool,
    /// kube-proxy serves it, too.
    pub is_for_pods_only: bool,
    /// The service's addresses.
    pub cluster_ips: Vec<IpAddr>,
    /// IP protocol number.
    pub protocol: u8,
    /// The service's port.
    pub port: u16,
    /// The backends with their own ports.
    pub backends: BTreeSet<SocketAddr>,
}

impl PolicyRecords {
    /// The ranges by which egress rules may name the ClusterIP of a Service other than the API server's.
    pub(crate) fn egress_ranges(&self) -> BTreeSet<IpNetwork> {
        let (mut blocks, mut ranges) = (Vec::<IpBlock>::new(), Vec::new());
        for spec in self.policies.values() {
            let peers = spec.rules(PolicyType::Egress).flat_map(|(_, peers)| peers);
            blocks.extend(peers.filter_map(|peer| peer.ip_block.clone()));
        }
        for spec in self.tiers.values() {
            let peers = spec.rules(PolicyType::Egress).flat_map(|rule| rule.peers);
            blocks.extend(peers.flat_map(|peer| peer.blocks()));
        }
        let rules = self.cilium.values().flat_map(|rules| rules.iter());
        let sides = rules.flat_map(|rule| rule.sides());
        for side in sides.filter(|side| side.direction == PolicyType::Egress) {
            blocks.extend(side.blocks());
            ranges.extend(self.ranges_of_groups(&side));
        }
        ranges.extend(blocks.iter().filter_map(IpBlock::ranges));
        let whole = ranges.into_iter().map(|(whole, _)| whole);
        whole.filter(|range| range.prefix() != 0).collect()
    }
}

impl Rule {
    /// The same rule for single addresses, inside or outside the mesh.
    pub(in crate::policy) fn for_addresses(
        &self,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) -> Self {
        let mut rule = self.without_peers();
        if rule.is_deny {
            // Addresses may be left out for lack of room, blocks never are.
            let blocks = addresses
                .into_iter()
                .map(|ip| (IpNetwork::from(ip), Vec::new()));
            rule.blocks = blocks.collect();
        } else {
            rule.addresses = addresses.into_iter().collect();
        }
        rule
    }

    /// The same rule for one port.
    pub(in crate::policy) fn at_port(self, protocol: u8, port: u16) -> Self {
        Self {
            ports: PortSet::range(protocol, (port, port)).prefixes(),
            names: Vec::new(),
            ..self
        }
    }

    /// Whether it has this port by its number.
    pub(in crate::policy) fn has_port(&self, protocol: u8, port: u16) -> bool {
        let asked = PortSet::range(protocol, (port, port));
        asked.and(&PortSet::of(&self.ports)) == asked
    }

    /// Its ranges that have an address outside their holes.
    pub(super) fn ranges_with(&self, address: IpAddr) -> impl Iterator<Item = IpNetwork> {
        let has = move |range: &IpNetwork| range.contains(address);
        let blocks = self.blocks.iter();
        let blocks = blocks.filter(move |(whole, holes)| has(whole) && !holes.iter().any(has));
        let node = self.nodes.get(&address).copied().map(IpNetwork::from);
        blocks.map(|(whole, _)| *whole).chain(node)
    }

    /// Whether its author has named exactly this address. A DNS answer names nothing.
    fn names_alone(&self, address: IpAddr) -> bool {
        let is_named = !self.is_for_outside && !self.is_implied;
        (is_named && self.addresses.contains(&address))
            || self
                .ranges_with(address)
                .any(|of| of == IpNetwork::from(address))
    }

    /// Whether it means a connection that leaves a pod for an address outside the mesh.
    pub(super) fn means(&self, address: IpAddr, protocol: u8, port: u16) -> bool {
        self.direction == PolicyType::Egress
            && (self.ranges_with(address).next().is_some()
                || self.addresses.contains(&address)
                || self.others.contains(&IDENTITY_ANY)
                || self.others.contains(&IDENTITY_WORLD))
            && self.has_port(protocol, port)
    }
}

/// Returns the rules for backends, each with the place in `ranked` of the rule from which it follows.
pub(super) fn for_backends(records: &PolicyRecords, ranked: &[Ranked<'_>]) -> Vec<(usize, Rule)> {
    let mut found = Vec::new();
    for known in records.ports.iter().filter(|known| known.is_for_pods_only) {
        for &cluster_ip in &known.cluster_ips {
            let mut meant: Vec<(usize, Ranked<'_>)> = ranked.iter().copied().enumerate().collect();
            meant.retain(|(_, of)| of.rule.means(cluster_ip, known.protocol, known.port));
            // A denial that does not carry over must still keep the permissions that it overrides from doing so.
            let is_denied = is_denied(&meant);
            meant.retain(|(_, of)| (of.action == ClusterPolicyAction::Deny) == is_denied);
            meant.retain(|(_, of)| of.rule.names_alone(cluster_ip));
            for (place, of) in meant {
                let rules = carried_over(of.rule, is_denied, known, cluster_ip);
                found.extend(rules.into_iter().map(|rule| (place, rule)));
            }
        }
    }
    found
}

/// Whether these rules, which all mean a connection, deny it.
pub(super) fn is_denied(meant: &[(usize, Ranked<'_>)]) -> bool {
    let decisions = [Tier::Admin, Tier::Middle, Tier::Baseline].map(|tier| {
        let mut actions = meant
            .iter()
            .filter(|(_, of)| of.tier == tier)
            .map(|(_, of)| of.action);
        let first = actions
            .next()
            .filter(|action| *action != ClusterPolicyAction::Pass)?;
        let is_deny = |action| action == ClusterPolicyAction::Deny;
        Some(is_deny(first) || (tier == Tier::Middle && actions.any(is_deny)))
    });
    decisions.into_iter().flatten().next() == Some(true)
}

/// The rules that follow from one that means the ClusterIP: one for each port that backends have.
fn carried_over(rule: &Rule, is_deny: bool, known: &KnownPort, cluster_ip: IpAddr) -> Vec<Rule> {
    let ranges: Vec<IpNetwork> = rule.ranges_with(cluster_ip).collect();
    let follows = |backend: &&SocketAddr| {
        if is_deny {
            ranges.contains(&cluster_ip.into())
        } else if known.is_api_server || known.is_cluster_dns {
            !(rule.others.contains(&IDENTITY_ANY) && rule.has_port(known.protocol, backend.port()))
        } else {
            ranges.iter().any(|range| !range.contains(backend.ip()))
        }
    };
    let backends = known
        .backends
        .iter()
        .filter(|of| of.is_ipv4() == cluster_ip.is_ipv4());
    let most = if is_deny { usize::MAX } else { BACKENDS_MAX };
    let mut by_port: BTreeMap<u16, Vec<IpAddr>> = BTreeMap::new();
    for backend in backends.filter(follows).take(most) {
        by_port
            .entry(backend.port())
            .or_default()
            .push(backend.ip());
    }
    // In a tier the action stands beside the rule.
    let pattern = Rule {
        is_deny,
        ..rule.without_peers()
    };
    let groups = by_port.into_iter();
    groups
        .map(|(port, ips)| pattern.for_addresses(ips).at_port(known.protocol, port))
        .collect()
}

/// Puts each rule of [`for_backends`] after the one from which it follows. Returns all rules, and those of the middle tier.
pub(super) fn merged<'a>(
    ranked: &[Ranked<'a>],
    for_backends: &'a [(usize, Rule)],
) -> (Vec<Ranked<'a>>, Vec<&'a Rule>) {
    let mut all: Vec<(usize, Ranked<'a>)> = ranked.iter().copied().enumerate().collect();
    for (place, rule) in for_backends {
        all.extend(
            ranked
                .get(*place)
                .map(|of| (*place, Ranked { rule, ..*of })),
        );
    }
    all.sort_by_key(|(place, _)| *place);
    let all: Vec<Ranked<'a>> = all.into_iter().map(|(_, of)| of).collect();
    let middle = all.iter().filter(|of| of.tier == Tier::Middle);
    let middle = middle.map(|of| of.rule).collect();
    (all, middle)
}

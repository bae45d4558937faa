//! A node or VM has several addresses, and a rule that means the host at one of them means it at the others, too.
//!
//! | the rule | also holds for |
//! |---|---|
//! | has the underlay address in a range | the router and overlay addresses, from which the host sends to pods |
//! | has it in an `except` of a range | none of the host's addresses in that range |
//! | selects a VM as receiver | its underlay addresses |
//! | denies egress to the host | all its addresses, of both families |
//! | is one of Cilium's for a single address, or denies a CIDR | a node's further address there |
//!
//! Only addresses that the server has checked, and that nobody else has, lead to a permission.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use clustermesh_api::manifest::{ClusterPolicyAction, PolicyType};
use clustermesh_ebpf_abi::{
    BlockKey, BlockValue, IDENTITY_ANY, IDENTITY_HEALTH, IDENTITY_HOST, IDENTITY_INGRESS,
    IDENTITY_REMOTE_NODE, IDENTITY_WORLD, RESERVED_IDENTITY_MAX, all_of_cluster, of_peer,
};
use ipnetwork::IpNetwork;

use super::tiers::{Ranked, Tier};
use super::{Compiled, PortSet, RANGES_PER_IDENTITY_MAX, Room, Rule, block_key};
use crate::policy::nodes::{HostAddress, IDENTITY_CLAIMED, PolicyNode, Role};
use crate::policy::{IDENTITY_ORPHAN, PolicyRecords};

/// Further addresses of hosts that the policies of one identity get if the node's maps lack capacity for those of all identities.
pub const HOST_ADDRESSES_PER_IDENTITY_MAX: usize = RANGES_PER_IDENTITY_MAX / 2;

/// The further addresses of all nodes may take this part of a node's ranges.
pub(super) const FURTHER_ADDRESSES_PART: usize = 4;

/// The identities that the hosts of all clusters share.
pub(super) const HOSTS: [u32; 3] = [IDENTITY_REMOTE_NODE, IDENTITY_HEALTH, IDENTITY_INGRESS];

/// The key under which the kernel's ranges have the identity of a node's further address.
#[must_use]
pub fn further_address_key(address: IpAddr) -> BlockKey {
    block_key(IDENTITY_ANY, address.into())
}

/// Addresses of hosts, each with the identity that the datapath finds at it.
pub(super) type Hosts = BTreeMap<IpAddr, u32>;

fn hosts<'a>(addresses: impl Iterator<Item = &'a HostAddress>) -> Hosts {
    addresses.map(|of| (of.ip, of.identity)).collect()
}

impl Rule {
    /// Whether it names either the hosts of this cluster or those of peers.
    pub(super) fn tells_peer_hosts_apart(&self) -> bool {
        let differs = |host| self.others.contains(&host) != self.others.contains(&of_peer(host));
        HOSTS.into_iter().any(differs)
    }

    fn has_in_ranges(&self, ip: IpAddr) -> bool {
        !self.is_for_outside && self.ranges_with(ip).next().is_some()
    }

    /// Whether each range with this address of the host has its underlay address in a hole.
    fn excepts(&self, node: &PolicyNode, ip: IpAddr) -> bool {
        let has = |ranges: &[IpNetwork], ip| ranges.iter().any(|range| range.contains(ip));
        let with_ip = |(whole, holes): &&(IpNetwork, Vec<_>)| whole.contains(ip) && !has(holes, ip);
        let mut blocks = self.blocks.iter().filter(with_ip).peekable();
        blocks.peek().is_some()
            && blocks.all(|(_, holes)| node.underlay().any(|own| has(holes, own)))
    }

    /// Whether its ranges lack this address of the host, and mean it all the same.
    fn implies(&self, node: &PolicyNode, address: &HostAddress, is_deny: bool) -> bool {
        let is_egress = self.direction == PolicyType::Egress;
        let mut meant = node.underlay().filter(|own| self.has_in_ranges(*own));
        if is_deny {
            return (is_egress || address.faces_pods()) && meant.next().is_some();
        }
        // A permission stays within the family, unless the host's underlay lacks that.
        let is_of_family = |own: IpAddr| own.is_ipv4() == address.ip.is_ipv4();
        let mut holes = self.blocks.iter().flat_map(|(_, holes)| holes);
        address.faces_pods()
            && meant.any(|own| is_of_family(own) || !node.underlay().any(is_of_family))
            && !(is_egress && holes.any(|hole| hole.contains(address.ip)))
    }

    /// Whether a rule for external addresses keeps its effect at one that a node reports. A report lifts no denial on other nodes.
    /// And the author of a single address means its holder, such as the node with a VIP of keepalived.
    fn outlasts_report(&self, node: &PolicyNode, address: &HostAddress, is_deny: bool) -> bool {
        let counts = |range| (is_deny && !node.is_local()) || range == IpNetwork::from(address.ip);
        self.is_for_outside && address.is_further() && self.ranges_with(address.ip).any(counts)
    }

    /// Whether it means the receiver at this address by the identity that the host has at another one.
    fn names_receiver(&self, node: &PolicyNode, address: &HostAddress, is_deny: bool) -> bool {
        let names = |identity: u32| self.others.contains(&identity);
        let is_workload = node
            .workload()
            .is_some_and(|own| names(own) || names(all_of_cluster(own)));
        match address.role {
            Role::Underlay => is_workload,
            Role::Health => is_workload && is_deny,
            Role::Other | Role::Overlay if node.is_local() => names(IDENTITY_HOST),
            Role::Router | Role::Other | Role::Overlay => false,
        }
    }
}

impl PolicyRecords {
    /// Gives the further addresses of nodes their identities, once for all pods.
    pub(super) fn add_further_addresses(&self, compiled: &mut Compiled, room: Room) {
        if self.is_empty() {
            return;
        }
        let tables = &mut compiled.tables;
        for (ip, other) in self.further_addresses() {
            if tables.blocks.len() >= room.blocks_max / FURTHER_ADDRESSES_PART {
                compiled.lacking_hosts.extend(tables.policed.keys());
                return;
            }
            let entry = tables.blocks.entry(further_address_key(ip));
            entry.or_insert(BlockValue { other });
        }
    }

    /// The rule, followed by rules for the further addresses of the hosts that it means.
    pub(in crate::policy) fn with_hosts(&self, mut rule: Rule, is_deny: bool) -> Vec<Rule> {
        let is_egress = rule.direction == PolicyType::Egress;
        let has_ranges =
            !rule.is_for_outside && (!rule.blocks.is_empty() || !rule.nodes.is_empty());
        let (mut implied, mut excepted, mut rules) = (Hosts::new(), Hosts::new(), Vec::new());
        for node in self
            .nodes
            .special_or(has_ranges)
            .take_while(|_| is_egress || has_ranges)
        {
            for address in node.own_addresses() {
                let is_implied = if has_ranges && rule.has_in_ranges(address.ip) {
                    if address.role != Role::Underlay && rule.excepts(node, address.ip) {
                        excepted.insert(address.ip, address.identity);
                    }
                    false
                } else {
                    has_ranges && rule.implies(node, address, is_deny)
                };
                let is_receiver = || {
                    rule.names_receiver(node, address, is_deny)
                        || rule.outlasts_report(node, address, is_deny)
                };
                if is_implied || (is_egress && is_receiver()) {
                    implied.insert(address.ip, address.identity);
                }
            }
            let Some(workload) = node.workload() else {
                continue;
            };
            for (_, port) in rule.ports_of_others.iter().filter(|of| of.0 == workload) {
                let underlay = node.own_addresses().filter(|of| of.role == Role::Underlay);
                rules.push(Rule {
                    is_deny,
                    hosts: hosts(underlay),
                    ports: vec![*port],
                    ..rule.without_peers()
                });
            }
        }
        if is_deny && is_egress && rule.others.contains(&IDENTITY_REMOTE_NODE) {
            // The host's servers listen at its health address, too.
            rule.others
                .extend([IDENTITY_HEALTH, of_peer(IDENTITY_HEALTH)]);
        }
        let denies = |other| is_deny && is_egress && rule.others.contains(&other);
        if denies(IDENTITY_WORLD) || denies(IDENTITY_REMOTE_NODE) {
            rule.others.push(IDENTITY_CLAIMED);
        }
        // After a restore, a disputed address may be that of a denied pod.
        if is_deny && rule.others.iter().any(|of| *of > RESERVED_IDENTITY_MAX) {
            rule.others.push(IDENTITY_ORPHAN);
        }
        if !implied.is_empty() {
            rules.push(Rule {
                is_deny,
                hosts: implied,
                ..rule.without_peers()
            });
        }
        rule.excepted_hosts = excepted;
        rules.insert(0, rule);
        rules
    }

    /// The rule for [`IDENTITY_CLAIMED`]: the ports that these rules open to both the world and all nodes.
    pub(super) fn claimed_rule(&self, rules: &[&Rule]) -> Option<Rule> {
        let open_to = |other: u32| {
            let allowing = rules.iter().filter(|rule| {
                rule.direction == PolicyType::Egress
                    && !rule.is_deny
                    && rule.others.contains(&other)
            });
            allowing.fold(PortSet::default(), |all, rule| {
                all.union(&PortSet::of(&rule.ports))
            })
        };
        let ports = open_to(IDENTITY_WORLD)
            .and(&open_to(IDENTITY_REMOTE_NODE))
            .prefixes();
        (!ports.is_empty()).then(|| Rule {
            others: vec![IDENTITY_CLAIMED],
            ports,
            ..Rule::open(PolicyType::Egress)
        })
    }

    /// Denials and an `except` hold for the pod's own node, too. If these rules have one, this returns a rule that exempts the rest of
    /// the node from the default denial. `is_closed`: there is a default denial of egress.
    pub(super) fn own_node_rule(&self, ranked: &[Ranked<'_>], is_closed: bool) -> Option<Rule> {
        let is_egress = |of: &&Ranked<'_>| of.rule.direction == PolicyType::Egress;
        let any = |test: fn(&Ranked<'_>) -> bool| ranked.iter().filter(is_egress).any(test);
        let is_excepted = |ip: IpAddr| {
            let rules = ranked
                .iter()
                .filter(is_egress)
                .filter(|of| !of.rule.is_deny);
            let mut holes = rules
                .flat_map(|of| &of.rule.blocks)
                .flat_map(|(_, holes)| holes);
            holes.any(|hole| hole.contains(ip))
        };
        if is_closed
            && !self.closes_own_node()
            && any(|of| !of.rule.blocks.is_empty())
            && let Some(node) = self.nodes.local().next()
            && node.own_addresses().any(|of| is_excepted(of.ip))
        {
            let is_whole = node.underlay().any(is_excepted);
            let own = node
                .own_addresses()
                .filter(|of| of.identity == IDENTITY_HOST);
            return Some(Rule {
                others: Vec::new(),
                hosts: hosts(own.filter(|of| !is_whole && !is_excepted(of.ip))),
                ..Rule::open(PolicyType::Egress)
            });
        }
        if !any(|of| of.action == ClusterPolicyAction::Deny) {
            return None;
        }
        let mut rule = Rule {
            others: vec![IDENTITY_HOST],
            ..Rule::open(PolicyType::Egress)
        };
        if self.closes_own_node() || !is_closed {
            rule.ports.clear();
        }
        // Beside the ranges of tiers, only addresses of hosts get exact entries.
        if any(|of| of.tier != Tier::Middle && of.rule.has_ranges()) {
            let local = self.nodes.local();
            let addresses = local.flat_map(PolicyNode::own_addresses);
            rule.hosts = hosts(addresses.filter(|of| of.identity == IDENTITY_HOST));
        }
        Some(rule)
    }
}

/// Chooses the addresses of hosts that get a range of their own, `most` beside those of the own node. Restrictions go first.
/// Returns false if some are left out.
pub(super) fn add_hosts(rules: &[&Rule], most: usize, ranges: &mut BTreeSet<IpNetwork>) -> bool {
    let of = |is_deny: bool| {
        let rules = rules.iter().filter(move |rule| rule.is_deny == is_deny);
        rules.flat_map(|rule| &rule.hosts)
    };
    let excepted = rules.iter().flat_map(|rule| &rule.excepted_hosts);
    let limit = ranges.len().saturating_add(most);
    let mut has_all = true;
    for (ip, identity) in of(true).chain(excepted).chain(of(false)) {
        let range = IpNetwork::from(*ip);
        if *identity == IDENTITY_HOST || ranges.len() < limit {
            ranges.insert(range);
        } else {
            has_all &= ranges.contains(&range);
        }
    }
    has_all
}

//! Policies in tiers, compiled to entries without an order.
//!
//! In the kernel any entry that denies wins over all that allow, so that it needs no priorities and no further look-ups. This file
//! asks the rules in their order instead: once for each group of others that they treat alike, and for each group of address
//! ranges. The entries are the outcome. Most pods need none of their own, because an entry for everybody comes first.
//!
//! One outcome has no such form: addresses of pods that are open to some pods, closed to others, and open elsewhere to none of
//! them. There the entries allow less than the rules, never more.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use clustermesh_api::manifest::{
    ClusterNetworkPolicySpec, ClusterPolicyAction, ClusterPolicyTier, PolicyType,
};
use clustermesh_ebpf_abi::{
    DIRECTION_DENIES, DIRECTION_OUTSIDE, IDENTITY_ANY, IDENTITY_HOST, IDENTITY_WORLD,
    OTHER_IS_BLOCK, OTHER_IS_CLUSTER, RESERVED_IDENTITY_MAX, all_of_cluster, of_peer,
};

use super::hosts::HOSTS;
use super::ports::PortSet;
use super::{PortPrefix, Rule, Share, block_key};
use crate::policy::{IDENTITY_ORPHAN, PolicyName, Subject, direction_number};

/// Groups of others, times groups of ranges, that are judged for one identity. With more of them its policies are too large.
const JUDGED_MAX: usize = 1 << 16;
/// Number of times that rules are looked at for all identities of a node. That takes some seconds, in which nothing else of the
/// records is followed.
const LOOKS_MAX: usize = 1 << 24;
/// One identity may take this part of those that are left. So there are always some for small policies.
const LOOKS_PART: usize = 8;

/// The looks at rules that are left.
pub(super) struct Looks(usize);

impl Looks {
    /// Those for one compilation.
    pub(super) const fn all() -> Self {
        Self(LOOKS_MAX)
    }

    /// Takes some. Returns false if they are too many for one identity.
    const fn take(&mut self, looks: usize) -> bool {
        if looks > self.0 / LOOKS_PART {
            return false;
        }
        self.0 -= looks;
        true
    }
}

/// The rules of one policy, in order.
pub(super) type TierRules = Vec<(ClusterPolicyAction, Rule)>;

/// Groups of rules, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tier {
    Admin,
    /// The policies of namespaces, and Cilium's.
    Middle,
    Baseline,
}

/// A rule with its place.
#[derive(Clone, Copy)]
pub(super) struct Ranked<'a> {
    pub(super) tier: Tier,
    pub(super) action: ClusterPolicyAction,
    pub(super) rule: &'a Rule,
}

impl<'a> Ranked<'a> {
    /// One of the middle tier, where the order does not matter.
    pub(super) const fn in_middle(rule: &'a Rule) -> Self {
        Self {
            tier: Tier::Middle,
            action: if rule.is_deny {
                ClusterPolicyAction::Deny
            } else {
                ClusterPolicyAction::Accept
            },
            rule,
        }
    }
}

/// Puts the rules for one identity in order. `selecting` are its policies in tiers, the strongest first, and `middle` has all
/// other rules.
pub(super) fn in_order<'a>(
    selecting: &[(&'a PolicyName, &ClusterNetworkPolicySpec)],
    rules: &'a HashMap<&'a PolicyName, TierRules>,
    middle: &[&'a Rule],
) -> Vec<Ranked<'a>> {
    let of_tier = |wanted: ClusterPolicyTier, tier: Tier| {
        let mut ranked: Vec<Ranked<'a>> = Vec::new();
        for (name, _) in selecting.iter().filter(|(_, spec)| spec.tier == wanted) {
            let rules = rules.get(name).into_iter().flatten();
            ranked.extend(rules.map(|(action, rule)| Ranked {
                tier,
                action: *action,
                rule,
            }));
        }
        ranked
    };
    let mut ranked = of_tier(ClusterPolicyTier::Admin, Tier::Admin);
    ranked.extend(middle.iter().copied().map(Ranked::in_middle));
    ranked.extend(of_tier(ClusterPolicyTier::Baseline, Tier::Baseline));
    ranked
}

/// A rule that names somebody, by its place, and the port if it means only that one of theirs.
type Naming = (usize, Option<PortPrefix>);

/// The rules of one direction, in order.
struct Judge<'a> {
    rules: &'a [Ranked<'a>],
    /// The rules' ports.
    ports: Vec<PortSet>,
    by_other: HashMap<u32, Vec<Naming>>,
    /// A policy of the middle tier drops what none of them allows.
    is_closed: bool,
}

impl<'a> Judge<'a> {
    fn new(subject: &Subject, rules: &'a [Ranked<'a>], is_closed: bool) -> Self {
        let mut by_other: HashMap<u32, Vec<Naming>> = HashMap::new();
        let mut all_ports = Vec::with_capacity(rules.len());
        for (place, Ranked { rule, .. }) in rules.iter().enumerate() {
            all_ports.push(PortSet::of(&rule.ports_for(subject)));
            for other in &rule.others {
                by_other.entry(*other).or_default().push((place, None));
            }
            for (other, port) in &rule.ports_of_others {
                let naming = (place, Some(*port));
                by_other.entry(*other).or_default().push(naming);
            }
        }
        Self {
            rules,
            ports: all_ports,
            by_other,
            is_closed,
        }
    }

    /// The rules that name one of these.
    fn naming(&self, others: &[u32]) -> Vec<Naming> {
        let naming = others.iter().filter_map(|other| self.by_other.get(other));
        let mut naming: Vec<Naming> = naming.flatten().copied().collect();
        naming.sort_unstable();
        naming.dedup();
        naming
    }

    /// Ports that are open to others whom certain rules name, at addresses that certain rules have in their ranges.
    fn open(&self, naming: &[Naming], covering: &[usize], is_outside: bool) -> PortSet {
        let is_for_pods = |place: &usize| {
            let ranked = self.rules.get(*place);
            ranked.is_some_and(|ranked| !ranked.rule.is_for_outside)
        };
        let covering = covering.iter().copied();
        let covering = covering.filter(|place| is_outside || is_for_pods(place));
        let mut meant: BTreeMap<usize, PortSet> = BTreeMap::new();
        let covering = covering.map(|place| (place, None));
        for (place, port) in naming.iter().copied().chain(covering) {
            let ports = match port {
                Some(port) => PortSet::of(&[port]),
                None => self.ports.get(place).cloned().unwrap_or_default(),
            };
            let held = meant.entry(place).or_default();
            *held = held.union(&ports);
        }
        let of_tier = |tier: Tier| {
            let rules = meant.iter().filter_map(move |(place, ports)| {
                let ranked = self.rules.get(*place)?;
                (ranked.tier == tier).then_some((ranked.action, ports))
            });
            rules.collect::<Vec<_>>()
        };
        let (accepted, left) = first_match(PortSet::all(), &of_tier(Tier::Admin));
        let (mut allowed, mut denied) = (PortSet::default(), PortSet::default());
        for (action, ports) in of_tier(Tier::Middle) {
            if action == ClusterPolicyAction::Deny {
                denied = denied.union(ports);
            } else {
                allowed = allowed.union(ports);
            }
        }
        let open = accepted.union(&left.and(&allowed).minus(&denied));
        if self.is_closed {
            return open;
        }
        let left = left.minus(&allowed).minus(&denied);
        let (accepted, left) = first_match(left, &of_tier(Tier::Baseline));
        open.union(&accepted).union(&left)
    }
}

/// Returns the ports that a tier accepts, and those about which it does not decide.
fn first_match(asked: PortSet, rules: &[(ClusterPolicyAction, &PortSet)]) -> (PortSet, PortSet) {
    let (mut accepted, mut passed) = (PortSet::default(), PortSet::default());
    let mut left = asked;
    for (action, ports) in rules {
        let meant = left.and(ports);
        left = left.minus(ports);
        match action {
            ClusterPolicyAction::Accept => accepted = accepted.union(&meant),
            ClusterPolicyAction::Deny => {}
            ClusterPolicyAction::Pass => passed = passed.union(&meant),
        }
    }
    (accepted, left.union(&passed))
}

/// Ports that are in all sets.
fn common(sets: &[PortSet]) -> PortSet {
    let all = PortSet::all();
    sets.iter().fold(all, |common, set| common.and(set))
}

impl Share {
    /// Adds what the rules of one direction let pass. `clusters` are all values of [`all_of_cluster`] that somebody has.
    /// `looks` bounds the time.
    pub(super) fn add_in_tiers(
        &mut self,
        subject: &Subject,
        direction: PolicyType,
        rules: &[Ranked<'_>],
        is_closed: bool,
        clusters: &BTreeSet<u32>,
        looks: &mut Looks,
    ) {
        let rules = rules.iter().copied();
        let rules = rules.filter(|ranked| ranked.rule.direction == direction);
        let rules: Vec<Ranked<'_>> = rules.collect();
        let judge = Judge::new(subject, &rules, is_closed);
        let kind = direction_number(direction);
        // Ranges that the same rules have.
        let mut ranges: BTreeMap<Vec<usize>, Vec<u32>> = BTreeMap::new();
        // The receiver at a host's address is known, so its entries are exact and cost other receivers nothing.
        let of_hosts = rules.iter().filter(|_| direction == PolicyType::Egress);
        let holders: HashMap<_, u32> = of_hosts
            .flat_map(|of| of.rule.hosts.iter().chain(&of.rule.excepted_hosts))
            .map(|(ip, holder)| (block_key(self.identity, (*ip).into()), *holder))
            .collect();
        let mut hosts: BTreeMap<(u32, Vec<usize>), Vec<u32>> = BTreeMap::new();
        for (key, value) in &self.blocks {
            let covering = rules.iter().enumerate();
            let covering = covering.filter(|(_, ranked)| ranked.rule.covers(key));
            let covering = covering.map(|(place, _)| place).collect();
            match holders.get(key) {
                Some(holder) => hosts.entry((*holder, covering)).or_default(),
                None => ranges.entry(covering).or_default(),
            }
            .push(value.other);
        }
        let has_ranges = ranges.keys().any(|covering| !covering.is_empty());
        if !has_ranges {
            ranges = BTreeMap::from([(Vec::new(), Vec::new())]);
        }
        let mut of_clusters: BTreeMap<Vec<Naming>, Vec<u32>> = BTreeMap::new();
        for cluster in clusters {
            let naming = judge.naming(&[IDENTITY_ANY, *cluster]);
            of_clusters.entry(naming).or_default().push(*cluster);
        }
        let mut of_pods: BTreeMap<(u32, Vec<Naming>), Vec<u32>> = BTreeMap::new();
        for &identity in judge
            .by_other
            .keys()
            .filter(|other| is_pod(**other) || **other == IDENTITY_ORPHAN)
        {
            let cluster = all_of_cluster(identity);
            let naming = judge.naming(&[IDENTITY_ANY, cluster, identity]);
            of_pods.entry((cluster, naming)).or_default().push(identity);
        }
        let groups = of_clusters.len() + of_pods.len() + hosts.len();
        let of_pods_named = of_pods.keys().map(|(_, naming)| naming);
        let named: usize = of_clusters.keys().chain(of_pods_named).map(Vec::len).sum();
        let covering: usize = ranges.keys().map(Vec::len).sum();
        let needed = (groups + named)
            .saturating_mul(ranges.len())
            .saturating_add(groups.saturating_mul(covering));
        if groups.saturating_mul(ranges.len()) > JUDGED_MAX || !looks.take(needed) {
            self.is_cut = true;
            return;
        }
        let open = |naming: &[Naming]| -> Vec<PortSet> {
            let ranges = ranges.keys();
            ranges
                .map(|covering| judge.open(naming, covering, false))
                .collect()
        };

        for ((holder, covering), numbers) in &hosts {
            let naming = judge.naming(&[IDENTITY_ANY, all_of_cluster(*holder), *holder]);
            let open_at =
                |covering: &[usize]| judge.open(&naming, covering, *holder == IDENTITY_WORLD);
            let here = open_at(covering);
            // Entries for its identity allow nothing that is closed in all other ranges.
            let elsewhere = ranges
                .keys()
                .fold(PortSet::default(), |all, of| all.union(&open_at(of)));
            let (allowed, denied) = (here.prefixes(), elsewhere.minus(&here).prefixes());
            for number in numbers {
                self.add(kind, *number, &allowed);
                self.add(kind | DIRECTION_DENIES, *number, &denied);
            }
        }

        // Whatever is open to each cluster, and to others in the mesh that nobody names. Nothing must be denied to a whole
        // cluster then, which would count for pods that are allowed more.
        let of_clusters: Vec<(Vec<PortSet>, Vec<u32>)> = of_clusters
            .into_iter()
            .map(|(naming, clusters)| (open(&naming), clusters))
            .collect();
        let mut floor = open(&judge.naming(&[IDENTITY_ANY]));
        for (open, _) in &of_clusters {
            for (floor, open) in floor.iter_mut().zip(open) {
                *floor = floor.and(open);
            }
        }
        let of_pods = of_pods.into_iter();
        let of_pods =
            of_pods.map(|((cluster, naming), identities)| (cluster, open(&naming), identities));
        let of_pods: Vec<(u32, Vec<PortSet>, Vec<u32>)> = of_pods.collect();
        let world = judge.naming(&[IDENTITY_ANY, IDENTITY_WORLD]);
        let of_world = ranges
            .keys()
            .map(|covering| judge.open(&world, covering, true));
        let of_world: Vec<PortSet> = of_world.collect();
        // Ports that are closed to everybody in a range get a denial there, so they need not be withheld from identities.
        let mut closed: Vec<PortSet> = of_world.iter().map(|of| PortSet::all().minus(of)).collect();
        let groups = of_clusters
            .iter()
            .map(|of| &of.0)
            .chain(of_pods.iter().map(|of| &of.1));
        for open in groups {
            for (closed, open) in closed.iter_mut().zip(open) {
                *closed = closed.minus(open);
            }
        }
        let by_identity = |open: &[PortSet]| {
            let somewhere = open
                .iter()
                .fold(PortSet::default(), |all, of| all.union(of));
            let each = open.iter().zip(&closed);
            each.fold(somewhere, |all, (open, closed)| {
                all.and(&open.union(closed))
            })
        };
        let mut granted = PortSet::default();
        let everywhere = common(&floor);
        self.add(kind, IDENTITY_ANY, &everywhere.prefixes());
        for (numbers, floor) in ranges.values().zip(&floor) {
            let more = floor.minus(&everywhere).prefixes();
            for number in numbers {
                self.add(kind, *number, &more);
            }
        }
        let mut more_of_cluster: HashMap<u32, PortSet> = HashMap::new();
        for (open, clusters) in of_clusters {
            let more = by_identity(&open).minus(&everywhere);
            granted = granted.union(&more);
            let prefixes = more.prefixes();
            for cluster in clusters {
                self.add(kind, cluster, &prefixes);
                more_of_cluster.insert(cluster, more.clone());
            }
        }
        for (cluster, open, identities) in &of_pods {
            let held = more_of_cluster.get(cluster).cloned().unwrap_or_default();
            let more = by_identity(open).minus(&everywhere).minus(&held);
            granted = granted.union(&more);
            let more = more.prefixes();
            let mut less = PortSet::default();
            for ((floor, open), closed) in floor.iter().zip(open).zip(&closed) {
                less = less.union(&floor.union(&held).minus(open).minus(closed));
            }
            let less = less.prefixes();
            for identity in identities {
                self.add(kind, *identity, &more);
                self.add(kind | DIRECTION_DENIES, *identity, &less);
            }
        }
        for (numbers, closed) in ranges.values().zip(&closed) {
            let denied = closed.and(&granted).prefixes();
            for number in numbers {
                self.add(kind | DIRECTION_DENIES, *number, &denied);
            }
        }
        for ((numbers, floor), open) in ranges.values().zip(&floor).zip(&of_world) {
            let (more, less) = (open.minus(floor).prefixes(), floor.minus(open).prefixes());
            if !has_ranges {
                self.add(kind, IDENTITY_WORLD, &more);
                self.add(kind | DIRECTION_DENIES, IDENTITY_WORLD, &less);
            }
            let kind = kind | DIRECTION_OUTSIDE;
            for number in numbers {
                self.add(kind, *number, &more);
                self.add(kind | DIRECTION_DENIES, *number, &less);
            }
        }
    }
}

/// The values of [`all_of_cluster`] that these identities have, and others in the mesh that are of no pod.
pub(super) fn clusters(identities: impl Iterator<Item = u32>) -> BTreeSet<u32> {
    let clusters = identities.filter(|other| is_pod(*other));
    let clusters = clusters.map(all_of_cluster);
    clusters
        .chain([IDENTITY_HOST])
        .chain(HOSTS)
        .chain(HOSTS.map(of_peer))
        .collect()
}

const fn is_pod(other: u32) -> bool {
    other > RESERVED_IDENTITY_MAX && other & (OTHER_IS_BLOCK | OTHER_IS_CLUSTER) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identities_that_need_much_time_leave_some_for_others() {
        let mut looks = Looks::all();
        assert!(!looks.take(LOOKS_MAX / LOOKS_PART + 1));
        let large = LOOKS_MAX / LOOKS_PART / 2;
        let taken = (0..100).filter(|_| looks.take(large)).count();
        assert!(taken > 1 && taken * large < LOOKS_MAX, "{taken}");
        assert!(looks.take(large / 2));
    }
}

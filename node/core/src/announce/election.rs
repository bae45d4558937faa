//! Chooses the node that answers ARP and NDP for an address.
//!
//! All nodes rank the eligible ones by a hash of node and address (rendezvous hashing), and the first live one answers. That
//! needs no lease and no server. The first nodes of each ranking probe each other as often as egress gateways are probed. For
//! the others, the slower probes of all nodes decide.
//!
//! Nodes rank lower if they have no link in the address's network, still lower outside that network, and last without a device for
//! its `interfaces`. A winner that cannot answer reports that. Only the nodes' records count, so all nodes agree.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::Vip;
use crate::hashes::weight;
use crate::health::reachability::{DeadNodes, Probe, Reachability, Target};

/// Live nodes of each ranking that probe each other: the holder, and two that can replace it at once.
const WATCHERS: usize = 3;

/// One node's view of all elections.
#[derive(Debug)]
pub struct Election {
    cluster: Box<str>,
    own: Box<str>,
    probes: Reachability,
    /// The nodes that `probes` asks.
    watched: BTreeSet<Box<str>>,
    /// The verdict of the slower probes.
    dead: DeadNodes,
    /// Nodes that are silent, by the faster probes where those have a verdict.
    silent: BTreeSet<Box<str>>,
    /// For each address that this node may have, the nodes that rank before it.
    ahead: BTreeMap<IpAddr, Vec<Box<str>>>,
}

impl Election {
    /// Creates the view of node `own`. `interval_ms` is that of the slower probes.
    #[must_use]
    pub fn new(cluster: &str, own: &str, interval_ms: u64, first_sequence: u16) -> Self {
        Self {
            cluster: cluster.into(),
            own: own.into(),
            probes: Reachability::of_gateways(interval_ms, first_sequence),
            watched: BTreeSet::new(),
            dead: DeadNodes::default(),
            silent: BTreeSet::new(),
            ahead: BTreeMap::new(),
        }
    }

    /// Takes the addresses, the other nodes of this cluster, and the verdict of the slower probes. Returns true if a node has
    /// died or returned.
    pub fn set(&mut self, vips: &[Vip], others: &[Target], dead: &DeadNodes, now_ms: u64) -> bool {
        self.dead = dead.clone();
        self.ahead.clear();
        self.watched.clear();
        for vip in vips.iter().filter(|vip| vip.l2_nodes.contains(&self.own)) {
            let mut ranked: Vec<&str> = vip.l2_nodes.iter().map(|node| &**node).collect();
            ranked.sort_by_cached_key(|node| {
                let lower = [&vip.unmatched_nodes, &vip.far_nodes, &vip.unlinked_nodes];
                (
                    lower.map(|nodes| nodes.contains(*node)),
                    weight(node, vip.address),
                )
            });
            let is_live = |node: &str| !dead.contains(&self.cluster, node);
            let mut live = ranked.iter().enumerate().filter(|(_, node)| is_live(node));
            let first = live
                .nth(WATCHERS - 1)
                .map_or(&ranked[..], |(last, _)| &ranked[..=last]);
            // The other nodes get their turn when the slower probes have found some of the first ones dead.
            if let Some(place) = first.iter().position(|node| **node == *self.own) {
                self.ahead.insert(
                    vip.address,
                    first[..place].iter().copied().map(Box::from).collect(),
                );
                self.watched.extend(first.iter().copied().map(Box::from));
            }
        }
        let targets = others
            .iter()
            .filter(|target| self.watched.contains(&target.name.node));
        let targets: Vec<Target> = targets
            .map(|target| Target {
                is_needed: true,
                ..target.clone()
            })
            .collect();
        self.watched = targets
            .iter()
            .map(|target| target.name.node.clone())
            .collect();
        self.probes.set_targets(targets, now_ms);
        self.evaluate()
    }

    /// Whether [`Self::poll`] has anything to do.
    #[must_use]
    pub fn is_probing(&self) -> bool {
        !self.watched.is_empty()
    }

    /// Returns the requests to send now, and true if a node has died or returned.
    pub fn poll(&mut self, now_ms: u64) -> (Vec<Probe>, bool) {
        (self.probes.poll(now_ms), self.evaluate())
    }

    /// The answer to a request has come.
    pub fn answered(&mut self, sequence: u16, now_ms: u64) {
        self.probes.answered(sequence, now_ms);
    }

    /// A node that has flapped gets no quarantine here. It holds its addresses by its own view, and two holders are worse.
    fn evaluate(&mut self) -> bool {
        let heard = self.probes.known().into_iter().map(|known| known.name.node);
        let heard: BTreeSet<Box<str>> = heard.filter(|node| self.watched.contains(node)).collect();
        let fast = self.probes.doubts().silent;
        let slow = self
            .dead
            .iter()
            .filter(|(cluster, node)| **cluster == *self.cluster && !heard.contains(*node));
        let silent = slow
            .chain(fast.iter())
            .map(|(_, node)| node.into())
            .collect();
        std::mem::replace(&mut self.silent, silent) != self.silent
    }

    /// The nodes that do not answer.
    #[must_use]
    pub const fn silent(&self) -> &BTreeSet<Box<str>> {
        &self.silent
    }

    /// The addresses for which this node must answer.
    pub fn won(&self) -> impl Iterator<Item = IpAddr> {
        let all = self.ahead.iter();
        all.filter(|(_, ahead)| ahead.iter().all(|node| self.silent.contains(node)))
            .map(|(address, _)| *address)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;
    use crate::health::reachability::gateways::{LEFT_WITHIN_MS, TICK_MS};
    use crate::health::reachability::{INTERVAL_MS_DEFAULT, NodeName};
    use crate::records::ServiceName;

    const ADDRESSES: u8 = 60;

    fn target(number: u8) -> Target {
        Target {
            name: NodeName {
                cluster: "a".into(),
                node: format!("n{number}").into(),
            },
            address: [10, 1, number, 2].into(),
            is_needed: false,
            door: None,
        }
    }

    struct World {
        nodes: BTreeMap<u8, Election>,
        now_ms: u64,
    }

    impl World {
        /// The slower probes have found the nodes `dead`.
        fn new(count: u8, dead: &BTreeSet<u8>) -> Self {
            let nodes: Arc<BTreeSet<_>> =
                Arc::new((0..count).map(|number| target(number).name.node).collect());
            let vip = |host| Vip {
                pool: None,
                far_nodes: Arc::default(),
                unlinked_nodes: Arc::default(),
                unmatched_nodes: Arc::default(),
                interfaces: Vec::new(),
                labels: BTreeMap::new(),
                is_draining: false,
                address: [192, 0, 2, host].into(),
                service: ServiceName {
                    namespace: "shop".into(),
                    name: "web".into(),
                },
                ports: Vec::new(),
                is_published: true,
                l2_nodes: Arc::clone(&nodes),
                is_bgp: false,
                nodes: Arc::clone(&nodes),
            };
            let vips: Vec<Vip> = (0..ADDRESSES).map(vip).collect();
            let verdict = dead.iter().map(|number| target(*number).name).collect();
            let node = |own: u8| {
                let mut election =
                    Election::new("a", &target(own).name.node, INTERVAL_MS_DEFAULT, 1);
                let others: Vec<Target> = (0..count)
                    .filter(|other| *other != own)
                    .map(target)
                    .collect();
                election.set(&vips, &others, &verdict, 0);
                (own, election)
            };
            Self {
                nodes: (0..count)
                    .filter(|own| !dead.contains(own))
                    .map(node)
                    .collect(),
                now_ms: 0,
            }
        }

        /// Node `cut` hears nobody, and nobody hears it. Returns the nodes that have seen a change.
        fn pass(&mut self, ms: u64, cut: Option<u8>) -> BTreeSet<u8> {
            let mut changed = BTreeSet::new();
            let live: Vec<IpAddr> = self
                .nodes
                .keys()
                .filter(|own| Some(**own) != cut)
                .map(|own| target(*own).address)
                .collect();
            for _ in 0..ms / TICK_MS {
                self.now_ms += TICK_MS;
                for (own, election) in &mut self.nodes {
                    let (probes, has_changed) = election.poll(self.now_ms);
                    changed.extend(has_changed.then_some(*own));
                    for probe in probes
                        .iter()
                        .filter(|probe| Some(*own) != cut && live.contains(&probe.address))
                    {
                        election.answered(probe.sequence, self.now_ms);
                    }
                }
            }
            changed
        }

        /// Panics unless each address has exactly one holder, apart from node `cut`.
        fn holders(&self, cut: Option<u8>) -> BTreeMap<IpAddr, u8> {
            let nodes = self.nodes.iter().filter(|(own, _)| Some(**own) != cut);
            let all: Vec<_> = nodes
                .flat_map(|(own, election)| election.won().map(|address| (address, *own)))
                .collect();
            let holders = BTreeMap::from_iter(all.iter().copied());
            assert_eq!(
                [all.len(), holders.len()],
                [usize::from(ADDRESSES); 2],
                "{all:?}"
            );
            holders
        }
    }

    #[test]
    fn only_the_addresses_of_a_silent_node_move_and_they_return_with_it() {
        let mut world = World::new(6, &BTreeSet::new());
        world.pass(1_000, None);
        let before = world.holders(None);
        assert_eq!(BTreeSet::from_iter(before.values()).len(), 6);
        for _ in 0..5 {
            world.pass(LEFT_WITHIN_MS, Some(2));
            let moved = world.holders(Some(2));
            assert!(
                before
                    .iter()
                    .all(|(address, own)| *own == 2 || moved[address] == *own)
            );
            // Each holder learns that it must announce its addresses again.
            assert_eq!(world.pass(1_000, None).len(), 6);
            assert_eq!(world.holders(None), before);
        }
    }

    proptest! {
        #[test]
        fn each_address_has_one_live_holder(count in 1_u8..9, mut dead in prop::collection::btree_set(1_u8..9, 0..8)) {
            dead.retain(|number| *number < count);
            let mut world = World::new(count, &dead);
            let first = world.holders(None);
            world.pass(1_000, None);
            prop_assert_eq!(world.holders(None), first);
        }
    }
}

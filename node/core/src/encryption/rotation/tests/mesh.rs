//! Two clusters of two nodes, in which every pair has traffic, and records arrive when chance wants it.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::DAY_MS;
use crate::encryption::pairing::partner;
use crate::encryption::rotation::{Decision, OwnKeys, PeerKeys, decide};

const NODES: usize = 4;

/// The epochs of the sender's key and of the receiver's.
type Pair = (u32, u32);

#[derive(Debug)]
struct Mesh {
    /// `views[node][other]` has the epochs of `other`, as `node` has last heard of them.
    views: Vec<Vec<Vec<u32>>>,
    handshakes: BTreeSet<(usize, usize, Pair)>,
}

fn links() -> impl Iterator<Item = (usize, usize)> {
    (0..NODES).flat_map(|node| others(node).map(move |other| (node, other)))
}

fn others(node: usize) -> impl Iterator<Item = usize> {
    (0..NODES).filter(move |other| *other != node)
}

impl Mesh {
    fn new(epochs: Vec<Vec<u32>>) -> Self {
        Self {
            views: vec![epochs; NODES],
            handshakes: BTreeSet::new(),
        }
    }

    fn pairs(&self, node: usize, other: usize) -> Vec<Pair> {
        let (own, other) = (&self.views[node][node], &self.views[node][other]);
        let paired = |epoch: &u32| Some((*epoch, partner(*epoch, own, other)?));
        own.iter().filter_map(paired).collect()
    }

    fn is_accepted(&self, node: usize, other: usize, pair: Pair) -> bool {
        self.pairs(other, node).contains(&(pair.1, pair.0))
    }

    /// Chooses as the model does: the newest pair with a handshake, otherwise the oldest.
    fn pair_in_use(&self, node: usize, other: usize) -> Pair {
        let pairs = self.pairs(node, other);
        let has_handshake = |pair: &&Pair| self.handshakes.contains(&(node, other, **pair));
        *pairs.iter().rfind(has_handshake).unwrap_or(&pairs[0])
    }

    fn assert_all_talk(&self) {
        for (node, other) in links() {
            let pair = self.pair_in_use(node, other);
            let is_accepted = self.is_accepted(node, other, pair);
            assert!(is_accepted, "{node} to {other}: {:?}", self.views);
        }
    }

    fn deliver_record(&mut self, node: usize, other: usize) {
        self.views[node][other] = self.views[other][other].clone();
    }

    fn shake_hands(&mut self, node: usize, other: usize) {
        for pair in self.pairs(node, other) {
            if self.is_accepted(node, other, pair) {
                self.handshakes.insert((node, other, pair));
                self.handshakes.insert((other, node, (pair.1, pair.0)));
            }
        }
    }

    /// Lets the node decide, a year after its last step, so that every timer has run out.
    fn step(&mut self, node: usize, is_asked: bool) {
        let year_ms = 365 * DAY_MS;
        let epochs = &self.views[node][node];
        let own = OwnKeys {
            current: epochs[0],
            age_ms: year_ms,
            next: epochs.get(1).copied(),
            since_ms: year_ms,
            is_settled: true,
            awaits_laggards: false,
            was_behind: true,
        };
        let peers = others(node).map(|other| {
            let known = &self.views[node][other];
            let uses_old_key = self.pair_in_use(other, node).1 == own.current;
            let has_handshake = |next| {
                partner(next, epochs, known)
                    .is_some_and(|theirs| self.handshakes.contains(&(node, other, (next, theirs))))
            };
            PeerKeys {
                is_own: other % 2 == node % 2,
                oldest: known[0],
                newest: known[known.len() - 1],
                has_answered: own.next.is_some_and(has_handshake),
                silent_ms: if uses_old_key { 0 } else { year_ms },
                has_spoken: true,
                asked_ms: if own.next.is_some_and(has_handshake) {
                    0
                } else {
                    year_ms
                },
                has_session: true,
            }
        });
        match decide(own, &Vec::from_iter(peers), 0, is_asked) {
            Decision::Begin { epoch } => self.views[node][node].push(epoch),
            Decision::Finish { .. } => _ = self.views[node][node].remove(0),
            Decision::Wait => {}
        }
    }
}

proptest! {
    #[test]
    fn no_packet_is_lost_however_late_records_arrive(
        lead in prop_oneof![Just(0_u32), 1_u32..6],
        steps in prop::collection::vec((0..NODES, 0..NODES, 0_u8..4), 1..400),
    ) {
        let mut mesh = Mesh::new(vec![vec![1], vec![1 + lead], vec![1], vec![1 + lead]]);
        for (node, other, action) in steps {
            match action {
                0 => mesh.deliver_record(node, other),
                1 => mesh.shake_hands(node, other),
                _ => mesh.step(node, node < 2),
            }
            mesh.assert_all_talk();
        }
    }

    #[test]
    fn rival_rotations_lose_no_packet_however_late_records_arrive(
        higher in 3_u32..6,
        steps in prop::collection::vec((0..NODES, 0..NODES, 0_u8..4), 1..400),
    ) {
        let mut mesh = Mesh::new(vec![vec![1, 2], vec![1, higher], vec![1, 2], vec![1, higher]]);
        for (node, other, action) in steps {
            match action {
                0 => mesh.deliver_record(node, other),
                1 => mesh.shake_hands(node, other),
                _ => mesh.step(node, false),
            }
            mesh.assert_all_talk();
        }
    }

    #[test]
    fn nodes_with_any_epochs_talk_and_then_meet_at_one(
        epochs in prop::collection::vec(prop::collection::btree_set(0_u32..7, 1..=2), NODES),
    ) {
        let mut mesh = Mesh::new(epochs.into_iter().map(Vec::from_iter).collect());
        for node in (0..NODES).cycle().take(10 * NODES) {
            mesh.assert_all_talk();
            links().for_each(|(node, other)| mesh.shake_hands(node, other));
            mesh.step(node, false);
            others(node).for_each(|other| mesh.deliver_record(other, node));
        }
        let reached = mesh.views[0][0][0];
        prop_assert_eq!(&mesh.views[0], &vec![vec![reached]; NODES]);
    }
}

//! Tells idle nodes that have not joined a [rotation](super::rotation) from dead ones.
//!
//! A node without its server knows only our old key, and may need it at any time. Its device answers a handshake even without
//! an agent. So this node greets such nodes in rounds, and keeps the old key for those that answer.

use std::collections::BTreeMap;

use crate::WireguardPeer;
use crate::records::WireguardKey;

/// Most rotations are over before the first round.
const ROUND_MS: u64 = 30_000;
/// A node that has had no session for so many rounds is dead. A paused host misses none.
const MISSED_ROUNDS_MAX: u64 = 14;

/// Returns the newest key of each node that is not past the epoch `current`. `peers` are sorted by node, then by epoch.
pub fn lagging(current: u32, peers: &[WireguardPeer]) -> impl Iterator<Item = &WireguardPeer> {
    let nodes = peers.chunk_by(|one, next| one.node_index == next.node_index);
    nodes
        .filter_map(<[_]>::last)
        .filter(move |peer| peer.key.epoch <= current)
}

/// The state of one rotation.
#[derive(Debug, Default)]
pub struct Laggards {
    round: u64,
    round_ms: Option<u64>,
    /// The last round in which each had a session.
    answered: BTreeMap<WireguardKey, u64>,
}

impl Laggards {
    /// Begins the next round if that is due.
    pub fn begins_round(&mut self, now_ms: u64) -> bool {
        let is_due = now_ms.saturating_sub(*self.round_ms.get_or_insert(now_ms)) >= ROUND_MS;
        if is_due {
            (self.round, self.round_ms) = (self.round + 1, Some(now_ms));
            self.answered
                .retain(|_, round| self.round - *round <= MISSED_ROUNDS_MAX);
        }
        is_due
    }

    /// Notes a lagging node's state in this round, and returns whether to greet it.
    pub fn note(&mut self, key: WireguardKey, has_session: bool) -> bool {
        if has_session {
            self.answered.insert(key, self.round);
        }
        !has_session && (self.round <= MISSED_ROUNDS_MAX || self.answered.contains_key(&key))
    }

    /// The keys of the living ones. Some may have joined the rotation since.
    pub fn living(&self) -> impl Iterator<Item = WireguardKey> {
        self.answered.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_node_is_awaited_as_long_as_its_device_answers() {
        let (idle, dead, dies_at) = ([1; 32], [2; 32], 7 * 86_400);
        let (mut laggards, mut session_until) = (Laggards::default(), 0);
        for second in (0..dies_at + 700).step_by(10) {
            if laggards.begins_round(second * 1_000) {
                if laggards.note(idle, second < session_until) && second < dies_at {
                    session_until = second + 180;
                }
                assert!(!laggards.note(dead, false) || second < 600);
            }
            assert!(!(60..dies_at).contains(&second) || laggards.living().eq([idle]));
        }
        assert_eq!(laggards.living().count(), 0);
    }
}

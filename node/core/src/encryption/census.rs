//! Counts of the other nodes, and [key rotation](super::rotation) in a large mesh, which goes by them.
//!
//! There a node shakes hands under its next key only with the peers that it talks to. Among those are the witnesses of each cluster,
//! so a firewall or a peer that lacks the records still holds the rotation up. For all others it is enough that their record has the
//! next key. They may still send a first packet to the old device, which therefore outlasts its key's place in the record.

use std::collections::BTreeMap;

use super::rotation::{OwnKeys, PeerKeys, SILENCE_MS_MAX};
use crate::shared::SharedMap;
use crate::{Protection, WireguardNodes};

/// The time that all nodes get to apply a changed record.
pub const SPREAD_MS: u64 = 30_000;
/// A handshake that takes longer has failed. New pairs begin to talk all the time, so younger ones hold nothing up.
const HANDSHAKE_MS: u64 = 5_000;

/// Numbers of other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Census {
    /// Packets to them travel unencrypted.
    pub clear: u32,
    /// They get none for lack of a key.
    pub withheld: u32,
    /// They get them through WireGuard.
    pub encrypted: u32,
    /// Those of this cluster to which the forwarder chooses the path.
    pub relayed: u32,
    /// By whether they are of this cluster, and by their oldest and newest epoch.
    epochs: SharedMap<(bool, u32, u32), u32>,
    /// Those of other clusters, by cluster, newest epoch and oldest epoch.
    clusters: SharedMap<(Box<str>, [u32; 2]), u32>,
}

impl Census {
    /// Adds these nodes, or takes them out.
    pub fn count(&mut self, nodes: &WireguardNodes, own_cluster: &str, is_added: bool) {
        let mut traffic = Vec::from_iter(nodes.keyless.iter().map(|node| node.protection));
        for keys in nodes.peers.chunk_by(|a, b| a.node_index == b.node_index) {
            traffic.push(keys[0].protection);
            if keys[0].is_relayed {
                self.relayed = self
                    .relayed
                    .saturating_add_signed(if is_added { 1 } else { -1 });
            }
            if let Some((oldest, newest)) =
                PeerKeys::epochs_of(&Vec::from_iter(keys.iter().map(|of| of.key)))
            {
                let cluster = &keys[0].cluster;
                let is_own = **cluster == *own_cluster;
                self.epochs.count((is_own, oldest, newest), is_added);
                if !is_own {
                    self.clusters
                        .count((cluster.clone(), [newest, oldest]), is_added);
                }
            }
        }
        for protection in traffic {
            let count = match protection {
                Protection::Clear => &mut self.clear,
                Protection::Withheld => &mut self.withheld,
                Protection::Encrypted { .. } => &mut self.encrypted,
            };
            *count = count.saturating_add_signed(if is_added { 1 } else { -1 });
        }
    }

    /// The nodes that have no key of this epoch or a later one yet.
    #[must_use]
    pub fn behind(&self, epoch: u32) -> u32 {
        self.epochs
            .iter()
            .filter(|(of, _)| of.2 < epoch)
            .map(|(_, count)| count)
            .sum()
    }

    /// Returns the other clusters that a rotation from `current` to `next` waits for: their most advanced node has yet to follow.
    #[must_use]
    pub fn awaited_clusters(&self, current: u32, next: u32) -> Vec<String> {
        // The keys are sorted, so each cluster's newest epoch replaces its earlier ones.
        let mut newest = BTreeMap::new();
        newest.extend(self.clusters.keys().cloned());
        // A lower rival waits for us.
        newest.retain(|_, &mut [newest, oldest]| {
            newest == current || (newest == next.saturating_sub(1) && oldest != current)
        });
        newest.into_keys().map(String::from).collect()
    }

    /// Returns the peers by which a large mesh decides. `talking` are those with recent traffic. `calm_ms` is the time since the
    /// number of nodes [behind](Self::behind) the next epoch has changed.
    #[must_use]
    pub fn peer_keys(
        &self,
        own: &OwnKeys,
        mut talking: Vec<PeerKeys>,
        calm_ms: u64,
    ) -> Vec<PeerKeys> {
        if own.next.is_none() && self.epochs.keys().all(|of| of.2 <= own.current) {
            return Vec::new();
        }
        talking.retain(|peer| {
            own.yields_to(peer)
                || own.next.is_some_and(|next| {
                    !peer.has_answered && (peer.newest < next || peer.asked_ms >= HANDSHAKE_MS)
                })
        });
        let has_spread = calm_ms.min(own.since_ms) >= SPREAD_MS || own.since_ms >= SILENCE_MS_MAX;
        for (&(is_own, oldest, newest), count) in &self.epochs {
            let has_answered = has_spread && own.next.is_some_and(|next| newest >= next);
            let idle = PeerKeys {
                is_own,
                oldest,
                newest,
                has_answered,
                silent_ms: u64::MAX,
                has_spoken: false,
                asked_ms: 0,
                has_session: false,
            };
            talking.extend(std::iter::repeat_n(idle, *count as usize));
        }
        talking
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encryption::rotation::{Decision, decide};

    #[test]
    fn a_cluster_is_as_far_as_its_most_advanced_node() {
        let mut census = Census::default();
        for (cluster, epoch) in [("b", 5), ("b", 4), ("c", 4), ("c", 1), ("d", 3)] {
            census.clusters.count((cluster.into(), [epoch; 2]), true);
        }
        census.clusters.count(("rival".into(), [5, 4]), true);
        assert_eq!(census.awaited_clusters(4, 5), ["c"]);
        assert_eq!(census.awaited_clusters(4, 6), ["b", "c"]);
    }

    #[test]
    fn idle_nodes_need_only_a_record_and_talking_ones_a_handshake() {
        let decided = |next, behind: u32, asked_ms, (since_ms, calm_ms)| {
            let epochs = [((true, 4, 5), 900), ((false, 4, 4), behind)].into();
            let own = OwnKeys {
                current: 4,
                age_ms: 0,
                next,
                since_ms,
                is_settled: true,
                awaits_laggards: false,
                was_behind: false,
            };
            let talking = PeerKeys {
                is_own: true,
                oldest: 4,
                newest: 5,
                has_answered: false,
                silent_ms: 0,
                has_spoken: true,
                asked_ms,
                has_session: true,
            };
            decide(
                own,
                &Census {
                    epochs,
                    ..Census::default()
                }
                .peer_keys(&own, vec![talking], calm_ms),
                0,
                false,
            )
        };
        let (calm, late) = ((SPREAD_MS, SPREAD_MS), (SILENCE_MS_MAX, 0));
        assert_eq!(decided(None, 0, 0, calm), Decision::Begin { epoch: 5 });
        assert_eq!(
            decided(Some(5), 0, 0, calm),
            Decision::Finish { left_behind: 0 }
        );
        assert_eq!(decided(Some(5), 0, 0, (SPREAD_MS, 1_000)), Decision::Wait);
        assert_eq!(decided(Some(5), 3, 0, calm), Decision::Wait);
        assert_eq!(
            decided(Some(5), 3, 0, late),
            Decision::Finish { left_behind: 3 }
        );
        assert_eq!(decided(Some(5), 0, HANDSHAKE_MS, late), Decision::Wait);
    }
}

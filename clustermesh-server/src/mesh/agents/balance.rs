//! Evens out the agents among the replicas. Agents stay where they are, so a rolling restart leaves them all at one.

use std::collections::HashMap;
use std::time::Duration;

use clustermesh_process::Drain;

use super::registry::Registry;
use crate::metrics::SessionMetrics;

const ROUND: Duration = Duration::from_secs(1);
/// A replica may have the mean, a tenth of it, and this many more. Small clusters are thus left alone.
const SLACK_SESSIONS: usize = 32;
const SHED_PER_ROUND: usize = 25;
/// A node that returns is left alone for so long. It may reach no other replica.
const SPARED_ROUNDS: u64 = 3_600;

#[derive(Debug, Default)]
pub(super) struct Balancer {
    round: u64,
    /// Nodes with the round in which they were sent away.
    shed: HashMap<String, u64>,
}

impl Balancer {
    /// Returns the nodes that leave in this round. `others` has the numbers of sessions at the other replicas.
    pub(super) fn choose<'a>(
        &mut self,
        here: impl ExactSizeIterator<Item = &'a String>,
        others: &[usize],
    ) -> Vec<String> {
        self.round += 1;
        self.shed
            .retain(|_, round| self.round < *round + SPARED_ROUNDS);
        let mean = (here.len() + others.iter().sum::<usize>()) / (others.len() + 1);
        let surplus = here.len().saturating_sub(mean + mean / 10 + SLACK_SESSIONS);
        let movable = here.filter(|node| !self.shed.contains_key(*node));
        let chosen = Vec::from_iter(movable.take(surplus.min(SHED_PER_ROUND)).cloned());
        self.shed
            .extend(chosen.iter().map(|node| (node.clone(), self.round)));
        chosen
    }
}

/// Runs until the drain begins.
pub async fn run(sessions: Registry, metrics: SessionMetrics, drain: Drain) {
    let mut balancer = Balancer::default();
    while tokio::time::timeout(ROUND, drain.draining()).await.is_err() {
        metrics.shed.inc_by(sessions.shed(&mut balancer));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// All nodes begin at the first replica, and move on by `step`. Returns the most at one replica, and the moves.
    fn settled(nodes: usize, step: usize) -> (usize, usize) {
        let (mut at, mut balancers, mut moves) =
            <([BTreeSet<String>; 3], [Balancer; 3], usize)>::default();
        at[0].extend((0..nodes).map(|number| number.to_string()));
        for replica in (0..3).cycle().take(3 * 120) {
            let others = [1, 2].map(|next| at[(replica + next) % 3].len());
            for node in balancers[replica].choose(at[replica].iter(), &others) {
                at[replica].remove(&node);
                at[(replica + step) % 3].insert(node);
                moves += 1;
            }
        }
        (at.iter().map(BTreeSet::len).max().unwrap(), moves)
    }

    #[test]
    fn agents_spread_within_two_minutes_and_none_is_sent_away_twice() {
        assert!(settled(4_000, 1).0 <= 1_500);
        assert_eq!(settled(40, 1), (40, 0));
        assert_eq!(settled(400, 0), (400, 400));
    }
}

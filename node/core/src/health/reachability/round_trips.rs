//! The round trip to each cluster. Medians ignore a busy node, and an answer that was read late.

use std::collections::BTreeMap;

use super::{Life, Reachability};
use crate::lb::nearest::RoundTrips;

/// Answers of a node that count.
const SAMPLES_MAX: usize = 9;
/// The first ones may have waited for ARP or a WireGuard handshake.
const SAMPLES_MIN: usize = 5;

/// The times of a node's latest answers, milliseconds.
#[derive(Clone, Debug, Default)]
pub(super) struct Samples {
    latest_ms: [u16; SAMPLES_MAX],
    count: usize,
}

impl Samples {
    pub(super) fn add(&mut self, took_ms: u64) {
        self.latest_ms.rotate_right(1);
        self.latest_ms[0] = u16::try_from(took_ms).unwrap_or(u16::MAX);
        self.count = SAMPLES_MAX.min(self.count + 1);
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.count == 0
    }

    fn median_ms(&self) -> Option<u16> {
        let mut latest_ms = self.latest_ms;
        median(
            latest_ms
                .get_mut(..self.count)
                .filter(|all| all.len() >= SAMPLES_MIN)?,
        )
    }
}

fn median(all: &mut [u16]) -> Option<u16> {
    let middle = all.len().checked_sub(1)? / 2;
    Some(*all.select_nth_unstable(middle).1)
}

impl Reachability {
    /// The median of each cluster's living nodes. In a large mesh it is that of the cluster's latest answers.
    #[must_use]
    pub fn round_trips(&self) -> RoundTrips {
        if self.schedule.is_large() {
            let clusters = self.schedule.answering.keys();
            return clusters
                .filter_map(|of| Some((of.clone(), self.samples.get(of)?.median_ms()?.into())))
                .collect();
        }
        let mut clusters: BTreeMap<&str, Vec<u16>> = BTreeMap::new();
        for (name, node) in self
            .nodes
            .iter()
            .filter(|(_, node)| node.life == Life::Alive)
        {
            clusters
                .entry(&name.cluster)
                .or_default()
                .extend(node.samples.median_ms());
        }
        let medians = clusters.into_iter();
        medians
            .filter_map(|(cluster, mut all)| Some((cluster.into(), median(&mut all)?.into())))
            .collect()
    }
}

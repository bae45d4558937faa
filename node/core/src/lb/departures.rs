//! Schedules the resets of connections that must leave a cluster, after a switchover, a fail-back or an evacuation.
//!
//! A departure is carried out once, although it stays in force. A connection to a headless Service looks like one to a pod's own name, and
//! replication needs those to last.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

/// Times from a departure's start to its scans. The second finds clients that have connected by a cached DNS answer.
pub const SCANS_MS: [u64; 2] = [0, 7_000];

/// The order for a service's connections to leave.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Departure {
    /// `NAMESPACE/NAME`.
    pub service: String,
    /// The clusters that they leave.
    pub leaving: Leaving,
}

/// The clusters that connections leave.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Leaving {
    /// An evacuated or less preferred one.
    Cluster(String),
    /// All but the active one.
    Passive {
        /// Its name.
        active: String,
        /// Each decision is carried out, even if this node has missed the one between two equal ones.
        generation: u64,
    },
}

impl Leaving {
    /// `None` stands for a backend that no record names any more, such as one of a removed peer.
    pub(crate) fn covers(&self, cluster: Option<&str>) -> bool {
        match self {
            Self::Cluster(left) => cluster == Some(left.as_str()),
            Self::Passive { active, .. } => cluster != Some(active.as_str()),
        }
    }
}

struct Run<C> {
    start_ms: u64,
    seconds: u32,
    scans: usize,
    /// The connections of one scan, by their time.
    queue: VecDeque<(u64, C)>,
}

impl<C> Run<C> {
    fn next_scan_ms(&self) -> Option<u64> {
        Some(self.start_ms + SCANS_MS.get(self.scans)?)
    }

    fn next_ms(&self) -> Option<u64> {
        self.queue
            .front()
            .map(|(due_ms, _)| *due_ms)
            .into_iter()
            .chain(self.next_scan_ms())
            .min()
    }
}

/// The progress of all departures. `C` is the caller's handle of a connection.
pub struct Schedule<C> {
    running: BTreeMap<Departure, Run<C>>,
    finished: BTreeSet<Departure>,
}

impl<C> Schedule<C> {
    /// Continues after the departures that an earlier agent has [finished](Self::finished).
    #[must_use]
    pub const fn new(finished: BTreeSet<Departure>) -> Self {
        Self {
            running: BTreeMap::new(),
            finished,
        }
    }

    /// The departures in force that need no more work.
    #[must_use]
    pub const fn finished(&self) -> &BTreeSet<Departure> {
        &self.finished
    }

    /// Starts new departures, and cancels those that are no longer in force. Returns those that need a scan now.
    pub fn update(&mut self, in_force: BTreeMap<Departure, u32>, now_ms: u64) -> Vec<Departure> {
        self.finished
            .retain(|departure| in_force.contains_key(departure));
        self.running
            .retain(|departure, run| in_force.get(departure) == Some(&run.seconds));
        for (departure, seconds) in in_force {
            if !self.finished.contains(&departure) {
                self.running.entry(departure).or_insert(Run {
                    start_ms: now_ms,
                    seconds,
                    scans: 0,
                    queue: VecDeque::new(),
                });
            }
        }
        let due = self
            .running
            .iter()
            .filter(|(_, run)| run.next_scan_ms().is_some_and(|due_ms| due_ms <= now_ms));
        due.map(|(departure, _)| departure.clone()).collect()
    }

    /// Spreads the connections of a scan evenly over the remaining time. `random` keeps nodes with few connections from acting together.
    pub fn scanned(
        &mut self,
        departure: &Departure,
        connections: Vec<C>,
        now_ms: u64,
        random: u64,
    ) {
        let Some(run) = self.running.get_mut(departure) else {
            return;
        };
        let left_ms = (run.start_ms + u64::from(run.seconds) * 1_000).saturating_sub(now_ms);
        let (count, offset) = (connections.len().max(1) as u64, random % left_ms.max(1));
        let times = (0..count).map(|place| now_ms + (place * left_ms + offset) / count);
        run.queue = times.zip(connections).collect();
        run.scans += 1;
    }

    /// Takes the connections to reset now.
    pub fn take_due(&mut self, now_ms: u64) -> Vec<C> {
        let mut due = Vec::new();
        self.running.retain(|departure, run| {
            let count = run.queue.partition_point(|(due_ms, _)| *due_ms <= now_ms);
            due.extend(run.queue.drain(..count).map(|(_, connection)| connection));
            let goes_on = run.next_ms().is_some();
            if !goes_on {
                self.finished.insert(departure.clone());
            }
            goes_on
        });
        due
    }

    /// The time of the next scan or reset.
    #[must_use]
    pub fn next_ms(&self) -> Option<u64> {
        self.running.values().filter_map(Run::next_ms).min()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn in_force(seconds: u32) -> BTreeMap<Departure, u32> {
        let departure = Departure {
            service: "shop/db".to_owned(),
            leaving: Leaving::Cluster("b".to_owned()),
        };
        [(departure, seconds)].into()
    }

    proptest! {
        #[test]
        fn each_connection_is_reset_once_and_evenly_within_the_time(count in 0..100_u64, seconds in 0..60_u32, random: u64) {
            let (mut schedule, mut open) = (Schedule::new(BTreeSet::new()), BTreeSet::from_iter(0..count));
            let (mut next_ms, total_ms) = (Some(0), u64::from(seconds) * 1_000);
            while let Some(now_ms) = next_ms {
                for departure in schedule.update(in_force(seconds), now_ms) {
                    schedule.scanned(&departure, Vec::from_iter(open.clone()), now_ms, random);
                }
                for connection in schedule.take_due(now_ms) {
                    prop_assert!(open.remove(&connection) && now_ms <= total_ms);
                }
                let expected = (count * total_ms.saturating_sub(now_ms)) / total_ms.max(1);
                prop_assert!(expected.abs_diff(open.len() as u64) <= 3);
                next_ms = schedule.next_ms();
            }
            prop_assert!(open.is_empty());
            let mut restarted = Schedule::<u64>::new(schedule.finished().clone());
            prop_assert!(restarted.update(in_force(seconds), 0).is_empty());
            restarted.update(BTreeMap::new(), 0);
            prop_assert_eq!(restarted.update(in_force(seconds), 0).len(), 1);
        }
    }

    #[test]
    fn a_cancelled_departure_resets_no_more() {
        let mut schedule = Schedule::new(BTreeSet::new());
        let due = schedule.update(in_force(4), 0);
        schedule.scanned(&due[0], vec![1, 2], 0, 0);
        assert_eq!(schedule.take_due(1_000), [1]);
        schedule.update(BTreeMap::new(), 1_500);
        assert_eq!(
            (schedule.take_due(9_000).len(), schedule.next_ms()),
            (0, None)
        );
    }
}

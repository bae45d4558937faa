//! A daemon's conditions over time. It alone logs them and sets their gauge.

mod grace;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use tracing::{info, warn};

use crate::catalogue::kind_of;
use crate::list::{LIST_BYTES_MAX, bounded};
use crate::{Condition, Conditions, Wait};
use grace::Grace;

/// A cause may contain a number that keeps changing, so only this many causes of one code and object are logged.
const LOGGED_CAUSES_MAX: usize = 8;

/// Further conditions are logged in a later minute, if they last.
const LINES_PER_MINUTE_MAX: usize = 120;

/// Limit of the conditions that do not hold now, and are remembered because they may flap.
const PAUSED_MAX: usize = 256;

/// Code and object.
type Key = (&'static str, String);

/// The number of raised conditions, by `code` and `severity`.
pub type Gauges = Family<[(&'static str, &'static str); 2], Gauge>;

/// The caller's clocks.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// Since any fixed moment. It measures grace periods, so that a step of the wall clock raises and hides nothing.
    pub monotonic: Duration,
    /// For the start times that people read.
    pub unix_ms: i64,
}

#[derive(Debug)]
struct Track {
    grace: Grace,
    is_raised: bool,
    /// Stands in for a flapping condition during its pauses. Otherwise no alert would outlast its `for`.
    flapping: Option<Condition>,
    logged_causes: BTreeSet<String>,
}

/// The conditions that hold now, and since when.
#[derive(Debug, Default)]
pub struct Registry {
    tracks: BTreeMap<Key, Track>,
    gauges: Gauges,
    counts: BTreeMap<[(&'static str, &'static str); 2], i64>,
    /// The present minute, and its lines.
    lines: (u64, usize),
    /// The codes that were logged as pending in that minute.
    logged_pending: BTreeSet<&'static str>,
}

impl Registry {
    /// Starts without conditions.
    #[must_use]
    pub fn new(gauges: Gauges) -> Self {
        Self {
            gauges,
            ..Self::default()
        }
    }

    /// Takes everything that holds now, and clears the rest. Returns the list with start times, the worst first.
    ///
    /// An entry that has a start time comes from another daemon's registry, which has applied the grace period.
    pub fn update(&mut self, found: Conditions, now: Now) -> Conditions {
        let mut list = bounded(found, LIST_BYTES_MAX);
        let minute = now.monotonic.as_secs() / 60;
        if self.lines.0 != minute {
            self.lines = (minute, 0);
            self.logged_pending.clear();
        }
        self.follow(&mut list.entries, now);
        // A series that once existed falls to zero, so that graphs show the end.
        self.counts.values_mut().for_each(|count| *count = 0);
        for entry in &list.entries {
            let kind = kind_of(entry);

            let Some(track) = self
                .tracks
                .get_mut(&key_of(entry))
                .filter(|_| !entry.pending)
            else {
                continue;
            };
            let labels = [("code", kind.code), ("severity", kind.severity.name())];
            *self.counts.entry(labels).or_default() += 1;
            let logged = &mut track.logged_causes;
            let has_room = logged.len() < LOGGED_CAUSES_MAX && self.lines.1 < LINES_PER_MINUTE_MAX;
            if has_room && logged.insert(entry.cause.clone()) {
                self.lines.1 += 1;
                warn!(condition = kind.code, remedy = entry.remedy, "{entry}");
            }
        }

        for (labels, count) in &self.counts {
            self.gauges.get_or_create(labels).set(*count);
        }
        list.entries
            .sort_by_key(|entry| (entry.pending, std::cmp::Reverse(entry.severity)));
        list
    }

    /// Sets `pending` and the start times, and adds the flapping conditions that pause.
    fn follow(&mut self, entries: &mut Vec<Condition>, now: Now) {
        let mut absent = std::mem::take(&mut self.tracks);
        let mut groups = BTreeMap::<Key, Vec<&mut Condition>>::new();
        for entry in entries.iter_mut() {
            groups.entry(key_of(entry)).or_default().push(entry);
        }
        for (key, mut group) in groups {
            let kind = kind_of(group[0]);
            let mut track = absent.remove(&key).unwrap_or_else(|| Track {
                grace: Grace::new(Duration::from_secs(kind.grace_seconds), now),
                is_raised: false,
                flapping: None,
                logged_causes: BTreeSet::new(),
            });
            group.retain(|entry| entry.since_unix_ms == 0);

            let nodes = group.iter().flat_map(|entry| entry.nodes.iter().cloned());
            track.is_raised =
                group.is_empty() || !track.grace.hold(&nodes.collect(), track.is_raised, now);
            track.flapping = None;
            for entry in group {
                (entry.pending, entry.since_unix_ms) =
                    (!track.is_raised, track.grace.start.unix_ms);
                if entry.pending && self.logged_pending.insert(kind.code) {
                    info!(condition = kind.code, "pending: {entry}");
                }
                if track.grace.flaps {
                    entry.cause += "; it comes and goes";
                    // `status --wait` must not fail for an object that is in force by now.
                    track.flapping =
                        matches!(kind.wait, Wait::No | Wait::Always).then(|| entry.clone());
                }
            }
            self.tracks.insert(key, track);
        }
        let tracks_max = self.tracks.len() + PAUSED_MAX;
        for ((condition, object), mut track) in absent {
            if track.grace.pause(track.is_raised, now) && self.tracks.len() < tracks_max {
                entries.extend(track.flapping.clone());
                self.tracks.insert((condition, object), track);
            } else if !track.logged_causes.is_empty() {
                info!(condition, object, "the condition has ended");
            }
        }
    }
}

fn key_of(entry: &Condition) -> Key {
    (kind_of(entry).code, entry.object.clone())
}

#[cfg(test)]
mod tests;

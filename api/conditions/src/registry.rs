//! A daemon's conditions over time. It alone logs them and sets their gauge.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use tracing::{info, warn};

use crate::Conditions;
use crate::catalogue::kind_of;
use crate::list::{LIST_BYTES_MAX, bounded};

/// A cause may contain a number that keeps changing, so only this many causes of one code and object are logged.
const LOGGED_CAUSES_MAX: usize = 8;

/// Further conditions are logged in a later minute, if they last.
const LINES_PER_MINUTE_MAX: usize = 120;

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
    start: Now,
    logged_causes: BTreeSet<String>,
}

/// The conditions that hold now, and since when.
#[derive(Debug, Default)]
pub struct Registry {
    /// By code and object.
    tracks: BTreeMap<(&'static str, String), Track>,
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
        let mut ended = std::mem::take(&mut self.tracks);
        let minute = now.monotonic.as_secs() / 60;
        if self.lines.0 != minute {
            self.lines = (minute, 0);
            self.logged_pending.clear();
        }
        // A series that once existed falls to zero, so that graphs show the end.
        self.counts.values_mut().for_each(|count| *count = 0);
        for entry in &mut list.entries {
            let kind = kind_of(entry);
            let key = (kind.code, entry.object.clone());
            let track = self.tracks.entry(key).or_insert_with_key(|key| {
                ended.remove(key).unwrap_or(Track {
                    start: now,
                    logged_causes: BTreeSet::new(),
                })
            });
            if entry.since_unix_ms == 0 {
                let lasted = now.monotonic.saturating_sub(track.start.monotonic);
                entry.pending = lasted.as_secs() < kind.grace_seconds;
                entry.since_unix_ms = track.start.unix_ms;
                // A fault that keeps coming and going may never outlast its grace period.
                if entry.pending && self.logged_pending.insert(kind.code) {
                    info!(condition = kind.code, "pending: {entry}");
                }
            }
            if entry.pending {
                continue;
            }
            let labels = [("code", kind.code), ("severity", kind.severity.name())];
            *self.counts.entry(labels).or_default() += 1;
            let logged = &mut track.logged_causes;
            let has_room = logged.len() < LOGGED_CAUSES_MAX && self.lines.1 < LINES_PER_MINUTE_MAX;
            if has_room && logged.insert(entry.cause.clone()) {
                self.lines.1 += 1;
                warn!(condition = kind.code, remedy = entry.remedy, "{entry}");
            }
        }
        for ((condition, object), track) in ended {
            if !track.logged_causes.is_empty() {
                info!(condition, object, "the condition has ended");
            }
        }
        for (labels, count) in &self.counts {
            self.gauges.get_or_create(labels).set(*count);
        }
        list.entries.sort_by_key(|entry| entry.pending);
        list
    }
}

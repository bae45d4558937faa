//! Decides when a condition's grace period is over. Short episodes add up if they follow each other closely, and concern the same node.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Now;

/// A longer pause ends a series of episodes.
const PAUSE_MAX: Duration = Duration::from_secs(20);
/// A restart or a rollout causes fewer episodes.
const EPISODES_MIN: u32 = 4;
/// A pause forgives this fraction of its length. So a fault must hold for over a fifth of the time to add up.
const PAUSE_DIVISOR: u32 = 4;

/// The history of one code and object.
#[derive(Debug)]
pub(super) struct Grace {
    period: Duration,
    pub start: Now,
    /// The begin of the present episode or pause.
    changed: Duration,
    holds: bool,
    episodes: u32,
    /// The length of the earlier episodes, less what the pauses have forgiven.
    earlier: Duration,
    /// The nodes that had it whenever it held. Empty: they are not known.
    nodes: BTreeSet<String>,
    /// It was raised by its episodes together.
    pub flaps: bool,
}

impl Grace {
    pub(super) const fn new(period: Duration, now: Now) -> Self {
        Self {
            period,
            start: now,
            changed: now.monotonic,
            holds: true,
            episodes: 1,
            earlier: Duration::ZERO,
            nodes: BTreeSet::new(),
            flaps: false,
        }
    }

    /// The condition holds now, on these nodes. Returns whether it is pending.
    pub(super) fn hold(&mut self, nodes: &BTreeSet<String>, was_raised: bool, now: Now) -> bool {
        let pause = (!self.holds).then(|| now.monotonic.saturating_sub(self.changed));
        // In a rolling restart some agent is always away, but none for long.
        let has_moved = !was_raised
            && !nodes.is_empty()
            && !self.nodes.is_empty()
            && self.nodes.is_disjoint(nodes);
        if has_moved || pause > Some(PAUSE_MAX) {
            *self = Self::new(self.period, now);
        } else if let Some(pause) = pause {
            self.earlier = self.earlier.saturating_sub(pause / PAUSE_DIVISOR);
            if self.earlier.is_zero() && !self.flaps {
                (self.start, self.episodes) = (now, 0);
            }
            (self.changed, self.holds, self.episodes) =
                (now.monotonic, true, self.episodes.saturating_add(1));
        }
        self.nodes = if self.nodes.is_empty() {
            nodes.clone()
        } else {
            &self.nodes & nodes
        };
        let lasted = now.monotonic.saturating_sub(self.changed);
        let adds_up = self.episodes >= EPISODES_MIN && self.earlier + lasted >= 2 * self.period;
        // A fault that has become steady ends as soon as it is repaired.
        self.flaps = (self.flaps || adds_up) && lasted < self.period.max(PAUSE_MAX);
        !self.flaps && lasted < self.period
    }

    /// The condition does not hold now. Returns whether its history is still needed.
    pub(super) fn pause(&mut self, was_raised: bool, now: Now) -> bool {
        let lasted = now.monotonic.saturating_sub(self.changed);
        if !std::mem::take(&mut self.holds) {
            return lasted <= PAUSE_MAX;
        }
        // The host may have been paused since the last look.
        self.earlier += lasted.min(self.period);
        self.changed = now.monotonic;
        self.flaps || !was_raised
    }
}

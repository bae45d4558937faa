//! Measures packet loss with the probes that find dead nodes.
//!
//! A probe is lost only once a later one is answered. A busy machine answers late but in order, so it loses none. A restart or a
//! change of path leaves one gap, whereas a bad link leaves gaps again and again. So only repeated, short gaps count.

use std::collections::BTreeMap;

use clustermesh_api::facts::LinkReport;

use super::Reachability;

const SLOT_MS: u64 = 2_000;
/// The slots of the sliding window.
const SLOTS: usize = 12;
/// A longer run of unanswered probes is an outage.
const GAP_PROBES_MAX: u8 = 4;
/// Loss becomes a fault at these limits. The lower ones keep it, so that chance does not end and raise it in turns.
const BEGINS: Limit = Limit {
    slots: 5,
    percent: 5,
};
const LASTS: Limit = Limit {
    slots: 2,
    percent: 2,
};
/// Servers accept no more names in one report.
const NAMED_MAX: usize = 5;

#[derive(Clone, Copy)]
struct Limit {
    /// Slots with a gap.
    slots: u32,
    percent: u32,
}

/// The latest probes to one node.
#[derive(Clone, Debug, Default)]
pub(super) struct Window {
    /// Answered and lost probes, the newest slot first.
    slots: [(u8, u8); SLOTS],
    newest_slot: u64,
}

impl Window {
    /// Takes an answer that follows so many unanswered probes.
    pub(super) fn answered(&mut self, skipped: usize, now_ms: u64) {
        let passed = self.slots_passed(now_ms);
        self.slots.rotate_right(passed);
        self.slots[..passed].fill((0, 0));
        self.newest_slot = now_ms / SLOT_MS;
        let gap = u8::try_from(skipped)
            .ok()
            .filter(|gap| *gap <= GAP_PROBES_MAX);
        let (answered, lost) = self.slots[0];
        self.slots[0] = (
            answered.saturating_add(1),
            lost.saturating_add(gap.unwrap_or(0)),
        );
    }

    fn slots_passed(&self, now_ms: u64) -> usize {
        let passed = (now_ms / SLOT_MS).saturating_sub(self.newest_slot);
        usize::try_from(passed).map_or(SLOTS, |passed| passed.min(SLOTS))
    }

    fn tally(&self, now_ms: u64) -> Tally {
        let slots = (self.slots_passed(now_ms)..SLOTS).zip(self.slots);
        let tally = Tally::sum(slots.map(|(age, (answered, lost))| Tally {
            answered: answered.into(),
            lost: lost.into(),
            gaps: u16::from(lost > 0) << age,
        }));
        // Otherwise a rolling restart of many nodes would add up.
        if tally.gaps.is_power_of_two() {
            return Tally {
                lost: 0,
                gaps: 0,
                ..tally
            };
        }
        tally
    }
}

#[derive(Clone, Copy, Default)]
struct Tally {
    answered: u32,
    lost: u32,
    /// A bit for each slot with a gap.
    gaps: u16,
}

impl Tally {
    fn sum(parts: impl Iterator<Item = Self>) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            answered: sum.answered + part.answered,
            lost: sum.lost + part.lost,
            gaps: sum.gaps | part.gaps,
        })
    }

    fn percent(self) -> u32 {
        self.lost.saturating_mul(100) / (self.answered + self.lost).max(1)
    }

    fn reaches(self, limit: Limit) -> bool {
        self.gaps.count_ones() >= limit.slots && self.percent() >= limit.percent
    }
}

impl Reachability {
    /// The links to all clusters that answer, sorted. Figures of `reported` stay until they change much, so an idle node reports nothing.
    #[must_use]
    pub fn links(&self, reported: &[LinkReport], now_ms: u64) -> Vec<LinkReport> {
        let mut clusters = BTreeMap::<&str, Vec<(&str, Tally)>>::new();
        for (name, node) in &self.nodes {
            let tally = node.window.tally(now_ms);
            if tally.answered > 0 {
                clusters
                    .entry(&name.cluster)
                    .or_default()
                    .push((&name.node, tally));
            }
        }
        let (round_trips, mut links) = (self.round_trips(), Vec::new());
        for (cluster, nodes) in clusters {
            let before = reported.iter().find(|link| link.cluster == cluster);
            let was_lossy = before.is_some_and(|link| !link.lossy_nodes.is_empty());
            let (loss_percent, lossy_nodes) = judge(nodes, if was_lossy { LASTS } else { BEGINS });
            let round_trip_ms = match round_trips.get(cluster) {
                Some(measured) => u32::try_from(*measured).unwrap_or(u32::MAX),
                None if lossy_nodes.is_empty() => continue,
                // Heavy loss makes all nodes count as dead.
                None => before.map_or(0, |link| link.round_trip_ms),
            };
            let link = LinkReport {
                cluster: cluster.to_owned(),
                round_trip_ms,
                loss_percent,
                lossy_nodes,
            };
            links.push(
                before
                    .filter(|before| is_alike(before, &link))
                    .cloned()
                    .unwrap_or(link),
            );
        }
        links
    }
}

/// The loss to one cluster, and its worst nodes if that is a fault.
fn judge(mut nodes: Vec<(&str, Tally)>, limit: Limit) -> (u32, Vec<String>) {
    let mut total = Tally::sum(nodes.iter().map(|(_, tally)| *tally));
    if !total.reaches(limit) {
        // Among many pairs of nodes, chance gives some far more than the average.
        let alone = Limit {
            percent: 2 * limit.percent,
            ..limit
        };
        nodes.retain(|(_, tally)| tally.reaches(alone));
        if !nodes.is_empty() {
            total = Tally::sum(nodes.iter().map(|(_, tally)| *tally));
        }
    }
    nodes.retain(|(_, tally)| tally.lost > 0);
    nodes.sort_unstable_by_key(|(name, tally)| (std::cmp::Reverse(tally.lost), *name));
    let mut names = Vec::from_iter(
        nodes
            .iter()
            .take(NAMED_MAX)
            .map(|(name, _)| (*name).to_owned()),
    );
    names.sort_unstable();
    (total.percent(), names)
}

fn is_alike(before: &LinkReport, now: &LinkReport) -> bool {
    let is_near = |before: u32, now: u32| before.abs_diff(now) <= 2 + before / 4;
    // The worst of many lossy nodes change all the time.
    let are_many = before.lossy_nodes.len().min(now.lossy_nodes.len()) == NAMED_MAX;
    is_near(before.round_trip_ms, now.round_trip_ms)
        && is_near(before.loss_percent, now.loss_percent)
        && (now.loss_percent > 0 || before.loss_percent == 0)
        && (are_many || before.lossy_nodes == now.lossy_nodes)
}

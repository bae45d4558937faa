//! Applied revisions: a vector with one for each source cluster, and the lowest of those that the features have reached.

use std::collections::BTreeMap;

use crate::records::ClusterName;
use crate::shared::Shared;

/// A place in the history of one cluster's store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The store.
    pub store_id: u64,
    /// Its revision.
    pub revision: i64,
}

/// Revisions by source cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Vector(Shared<BTreeMap<ClusterName, Position>>);

impl Vector {
    /// Moves a source; another store replaces the position, the same one only moves it forward.
    pub fn advance(&mut self, cluster: &ClusterName, position: Position) {
        let held = self.0.entry(cluster.clone()).or_default();
        if held.store_id != position.store_id || held.revision < position.revision {
            *held = position;
        }
    }

    /// The position in one source.
    #[must_use]
    pub fn get(&self, cluster: &str) -> Option<Position> {
        self.0.get(cluster).copied()
    }

    /// Drops a source that is no peer any more.
    pub fn forget(&mut self, cluster: &str) {
        self.0.remove(cluster);
    }

    /// All sources, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&ClusterName, Position)> {
        self.0.iter().map(|(name, position)| (name, *position))
    }
}

/// Follows features that apply records after the round that delivers them.
#[derive(Debug, Default)]
pub struct Tracker {
    latest: Vector,
    features: Vec<Tracked>,
}

#[derive(Debug)]
struct Tracked {
    name: &'static str,
    /// Number of changes that concern it.
    changes: u64,
    /// `None` while it has applied all of them, and so is as far as the rounds.
    reached: Option<Vector>,
}

/// One attempt of a feature to apply the records.
#[derive(Debug)]
#[must_use = "the node's revision waits until a pass is finished"]
pub struct Pass {
    number: usize,
    changes: u64,
    vector: Vector,
}

impl Tracker {
    /// Adds a feature that has applied nothing yet, and returns its number.
    pub fn add(&mut self, name: &'static str) -> usize {
        self.features.push(Tracked {
            name,
            changes: 0,
            reached: Some(Vector::default()),
        });
        self.features.len() - 1
    }

    /// Notes a change for a feature. Call it before [`Self::advance`] of the same round.
    pub fn invalidate(&mut self, number: usize) {
        if let Some(feature) = self.features.get_mut(number) {
            feature.changes += 1;
            feature.reached.get_or_insert_with(|| self.latest.clone());
        }
    }

    /// Takes the revisions of a round.
    pub fn advance(&mut self, latest: Vector) {
        self.latest = latest;
    }

    /// Returns the revisions of the last round.
    #[must_use]
    pub const fn latest(&self) -> &Vector {
        &self.latest
    }

    /// Starts a pass, before the feature reads the records.
    pub fn begin(&self, number: usize) -> Pass {
        Pass {
            number,
            changes: self.features.get(number).map_or(0, |of| of.changes),
            vector: self.latest.clone(),
        }
    }

    /// Ends a successful pass. It may have missed changes since its start.
    pub fn finish(&mut self, pass: Pass) {
        if let Some(feature) = self.features.get_mut(pass.number) {
            let mut reached = pass.vector;
            // Rounds that did not concern the feature may have taken it further than this pass.
            for (cluster, held) in feature.reached.iter().flat_map(Vector::iter) {
                if reached
                    .get(cluster)
                    .is_some_and(|of| of.store_id == held.store_id)
                {
                    reached.advance(cluster, held);
                }
            }
            feature.reached = (feature.changes != pass.changes).then_some(reached);
        }
    }

    /// Returns the revisions that all features have applied. A source is left out while one of them lacks its present store.
    #[must_use]
    pub fn reached(&self) -> Vector {
        let mut lowest = self.latest.clone();
        for reached in self.features.iter().filter_map(|of| of.reached.as_ref()) {
            lowest.0.retain(|cluster, position| {
                let own = reached.get(cluster);
                let own = own.filter(|own| own.store_id == position.store_id);
                own.inspect(|own| position.revision = position.revision.min(own.revision))
                    .is_some()
            });
        }
        lowest
    }

    /// Returns the names of the features that are behind the rounds.
    pub fn lagging(&self) -> impl Iterator<Item = &'static str> {
        let lags = |of: &&Tracked| of.reached.as_ref().is_some_and(|own| *own != self.latest);
        self.features.iter().filter(lags).map(|of| of.name)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn east(store_id: u64, revision: i64) -> Vector {
        Vector([("east".into(), at(store_id, revision))].into())
    }

    #[test]
    fn a_feature_that_has_not_applied_a_new_store_hides_its_source() {
        let mut tracker = Tracker::default();
        let lb = tracker.add("lb");
        tracker.advance(east(7, 10));
        tracker.finish(tracker.begin(lb));
        tracker.invalidate(lb);
        tracker.advance(east(8, 3));
        assert_eq!(tracker.reached(), Vector::default());
        assert!(tracker.lagging().eq(["lb"]));
    }

    #[test]
    fn the_end_of_an_early_pass_takes_no_revision_back() {
        let mut tracker = Tracker::default();
        let lb = tracker.add("lb");
        tracker.advance(east(7, 10));
        tracker.finish(tracker.begin(lb));
        let early = tracker.begin(lb);
        tracker.advance(east(7, 11));
        tracker.invalidate(lb);
        tracker.advance(east(7, 12));
        tracker.finish(early);
        assert_eq!(tracker.reached(), east(7, 11));
    }

    proptest! {
        /// Steps are rounds, which concern some features, and starts, ends and failures of passes.
        #[test]
        fn the_revision_is_never_ahead_of_a_feature_and_catches_up(
            steps in prop::collection::vec((0..4_u8, 0..3_usize, 0..8_u8), 0..80),
        ) {
            let mut tracker = Tracker::default();
            let numbers = ["a", "b", "c"].map(|name| tracker.add(name));
            // The revisions of the changes that each feature has not applied.
            let mut missing = [(); 3].map(|()| vec![0]);
            let mut passes: [Option<(Pass, i64)>; 3] = Default::default();
            let (mut revision, mut reported) = (0, -1);
            tracker.advance(east(7, revision));
            for (step, number, concerned) in steps {
                match step {
                    0 => {
                        revision += 1;
                        for number in numbers.into_iter().filter(|n| concerned >> n & 1 == 1) {
                            tracker.invalidate(number);
                            missing[number].push(revision);
                        }
                        tracker.advance(east(7, revision));
                    }
                    1 => passes[number] = Some((tracker.begin(number), revision)),
                    2 => passes[number] = None,
                    _ => if let Some((pass, read)) = passes[number].take() {
                        missing[number].retain(|change| *change > read);
                        tracker.finish(pass);
                    },
                }
                let now = tracker.reached().get("east").map_or(-1, |at| at.revision);
                let first_missing = missing.iter().flatten().min();
                prop_assert!(now < *first_missing.unwrap_or(&i64::MAX) && now >= reported);
                prop_assert!(first_missing.is_some() || now == revision);
                prop_assert_eq!(tracker.lagging().next().is_some(), now != revision);
                reported = now;
            }
        }
    }

    fn at(store_id: u64, revision: i64) -> Position {
        Position { store_id, revision }
    }

    #[test]
    fn a_source_moves_forward_only_while_its_store_is_the_same() {
        let east: ClusterName = "east".into();
        let mut vector = Vector::default();
        vector.advance(&east, at(7, 10));
        vector.advance(&east, at(7, 9));
        assert_eq!(vector.get("east"), Some(at(7, 10)));
        vector.advance(&east, at(8, 3));
        assert_eq!(vector.get("east"), Some(at(8, 3)));
        vector.forget("east");
        assert_eq!(vector.iter().count(), 0);
    }
}

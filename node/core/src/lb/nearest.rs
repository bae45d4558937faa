//! Orders clusters by their round trip. The order has hysteresis, because each change shifts all of a node's new connections.

use std::collections::BTreeMap;

/// A cluster must be nearer by one part in so many to overtake another one.
const MARGIN_PARTS: u64 = 5;
/// And by at least this much, milliseconds.
const MARGIN_MS_MIN: u64 = 2;
/// And for so long without a break, milliseconds.
const HOLD_MS: u64 = 10_000;

/// The round trip to each cluster, milliseconds.
pub type RoundTrips = BTreeMap<Box<str>, u64>;

const fn is_clearly_nearer(ms: u64, than_ms: u64) -> bool {
    ms + MARGIN_MS_MIN <= than_ms && ms + than_ms / MARGIN_PARTS <= than_ms
}

#[derive(Debug)]
struct Place {
    cluster: Box<str>,
    round_trip_ms: u64,
    /// Since when a later cluster is clearly nearer.
    beaten_since_ms: Option<u64>,
}

/// The measured clusters, the nearest first.
#[derive(Debug, Default)]
pub struct Nearest {
    places: Vec<Place>,
}

impl Nearest {
    /// Takes new measurements. A cluster that was not measured before takes its place at once.
    pub fn update(&mut self, measured: &RoundTrips, now_ms: u64) {
        let mut new = measured.clone();
        self.places.retain_mut(|place| {
            let found = new.remove(&place.cluster);
            found.map(|ms| place.round_trip_ms = ms).is_some()
        });
        let mut new = Vec::from_iter(new);
        new.sort_by_key(|(_, ms)| *ms);
        let mut unplaced = Vec::from_iter(new.into_iter().map(|(cluster, round_trip_ms)| Place {
            cluster,
            round_trip_ms,
            beaten_since_ms: None,
        }));
        let mut least_ms = None;
        for place in self.places.iter_mut().rev() {
            let is_beaten = least_ms.is_some_and(|ms| is_clearly_nearer(ms, place.round_trip_ms));
            place.beaten_since_ms = is_beaten.then(|| place.beaten_since_ms.unwrap_or(now_ms));
            least_ms = Some(place.round_trip_ms.min(least_ms.unwrap_or(u64::MAX)));
        }
        let is_due = |place: &mut Place| {
            place
                .beaten_since_ms
                .is_some_and(|since_ms| since_ms + HOLD_MS <= now_ms)
        };
        unplaced.extend(self.places.extract_if(.., is_due));
        for mut place in unplaced {
            place.beaten_since_ms = None;
            let mut others = self.places.iter();
            let farther =
                others.position(|of| is_clearly_nearer(place.round_trip_ms, of.round_trip_ms));
            self.places
                .insert(farther.unwrap_or(self.places.len()), place);
        }
    }

    /// The clusters, the nearest first.
    #[must_use]
    pub fn order(&self) -> Vec<Box<str>> {
        self.places
            .iter()
            .map(|place| place.cluster.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Clusters are named by their place in a list of round trips.
    #[derive(Default)]
    struct World {
        core: Nearest,
        now_ms: u64,
    }

    impl World {
        fn run(&mut self, seconds: u64, round_trips: &[u64]) -> Vec<usize> {
            let names = (0_usize..).map(|number| number.to_string().into());
            let measured = names.zip(round_trips.iter().copied()).collect();
            for _ in 0..seconds {
                self.now_ms += 1_000;
                self.core.update(&measured, self.now_ms);
            }
            self.core
                .order()
                .iter()
                .map(|name| name.parse().unwrap())
                .collect()
        }
    }

    #[test]
    fn a_cluster_overtakes_after_ten_seconds_of_a_clear_lead() {
        let mut world = World::default();
        assert_eq!(world.run(1, &[40, 30]), [1, 0]);
        assert_eq!(world.run(60, &[25, 30]), [1, 0]);
        assert_eq!(world.run(10, &[24, 30]), [1, 0]);
        assert_eq!(world.run(1, &[24, 30]), [0, 1]);
        assert_eq!(world.run(1, &[24, 30, 5]), [2, 0, 1], "a new one");
        assert_eq!(world.run(1, &[24]), [0]);
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(54),
            ..ProptestConfig::with_cases(128)
        })]

        #[test]
        fn the_order_settles_and_then_withstands_short_spikes(
            pairs in prop::collection::vec((0..200_u64, 0..200_u64, 0..900_u64), 1..6),
        ) {
            let earlier = Vec::from_iter(pairs.iter().map(|of| of.0));
            let usual = Vec::from_iter(pairs.iter().map(|of| of.1));
            let spike = Vec::from_iter(pairs.iter().map(|of| of.2));
            let mut world = World::default();
            world.run(5, &earlier);
            let order = world.run(60, &usual);
            prop_assert_eq!(order.len(), usual.len());
            for (place, before) in order.iter().enumerate() {
                for after in &order[place..] {
                    prop_assert!(!is_clearly_nearer(usual[*after], usual[*before]), "{:?}", order);
                }
            }
            for _ in 0..5 {
                prop_assert_eq!(&world.run(9, &spike), &order);
                prop_assert_eq!(&world.run(1, &usual), &order);
            }
        }

        #[test]
        fn jitter_of_a_tenth_never_changes_the_order(
            usual_ms in 20..500_u64,
            jitter in prop::collection::vec((1..30_u64, [0..=10_u64, 0..=10_u64, 0..=10_u64]), 1..20),
        ) {
            let mut world = World::default();
            let order = world.run(1, &[usual_ms; 3]);
            for (seconds, percents) in jitter {
                let round_trips = percents.map(|percent| usual_ms + usual_ms * percent / 100);
                prop_assert_eq!(&world.run(seconds, &round_trips), &order);
            }
        }
    }
}

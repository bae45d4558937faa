use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::kernel::tables::frontend_key;

/// The path to a backend: its handshake time, and the share of SYNs that it loses, percent.
type Path = (u64, u64);
const GOOD: Path = (1, 0);

/// One frontend whose backends in use each get `rate` connections a second.
struct World {
    core: Ejections,
    settings: OutlierDetection,
    rate: u64,
    /// So many of the first paths lead to spares.
    spares: usize,
    now_ms: u64,
    /// Losses that have not made a whole SYN yet, percent.
    owed: BTreeMap<SocketAddr, u64>,
}

fn backend(number: usize) -> SocketAddr {
    SocketAddr::from(([10, 2, 0, u8::try_from(number).unwrap()], 80))
}

impl World {
    fn new(rate: u64) -> Self {
        Self {
            core: Ejections::default(),
            settings: OutlierDetection::default(),
            rate,
            spares: 0,
            now_ms: 0,
            owed: BTreeMap::new(),
        }
    }

    fn ejected(&self) -> BTreeSet<SocketAddr> {
        self.core
            .ejected(self.now_ms)
            .into_values()
            .flatten()
            .collect()
    }

    fn run(&mut self, seconds: u64, paths: &[Path]) -> Vec<Ejection> {
        let watched = Watched {
            settings: self.settings,
            backends: (self.spares..paths.len()).map(backend).collect(),
            spares: (0..self.spares).map(backend).collect(),
        };
        let watched = BTreeMap::from([(frontend_key([10, 96, 0, 1].into(), 80, 6), watched)]);
        let mut all = Vec::new();
        for _ in 0..seconds {
            let (ejected, mut new) = (self.ejected(), BTreeMap::new());
            for (address, (took_ms, lost_percent)) in (0..).map(backend).zip(paths) {
                let is_idle_spare =
                    address < backend(self.spares) && ejected.len() + self.spares < paths.len();
                let sent = if is_idle_spare || ejected.contains(&address) {
                    0
                } else {
                    self.rate
                };
                let owed = self.owed.entry(address).or_default();
                let failed = (*owed + sent * lost_percent) / 100;
                *owed = (*owed + sent * lost_percent) % 100;
                let answered = sent - failed;
                let answered_us = answered * took_ms * 1_000;
                new.insert(
                    address,
                    HandshakeCounts {
                        answered,
                        answered_us,
                        failed,
                    },
                );
            }
            self.now_ms += INTERVAL_MS;
            all.extend(self.core.evaluate(&watched, &new, self.now_ms));
        }
        all
    }
}

#[test]
fn a_lasting_fault_is_ejected_for_ever_longer_and_a_later_one_starts_anew() {
    for (bad, cause) in [((300, 0), Cause::Latency), ((1, 30), Cause::Failures)] {
        let mut world = World::new(20);
        let ejections = world.run(1_000, &[GOOD, bad]);
        assert!(
            ejections
                .iter()
                .all(|of| (of.backend, of.cause) == (backend(1), cause))
        );
        let seconds = Vec::from_iter(ejections.iter().map(|of| of.duration_ms / 1_000));
        assert_eq!(seconds, [30, 60, 120, 240, 300, 300]);
        assert_eq!(world.run(700, &[GOOD, GOOD]), []);
        assert!(world.ejected().is_empty());
        assert_eq!(world.run(10, &[GOOD, bad])[0].duration_ms, 30_000);
    }
}

#[test]
fn the_cap_leaves_room_for_the_worst() {
    let mut world = World::new(20);
    world.settings.max_ejection_percent = 34;
    world.run(5, &[GOOD, GOOD, GOOD, (300, 0), (600, 0), (1, 50)]);
    assert_eq!(world.ejected(), [backend(4), backend(5)].into());
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(54),
        ..ProptestConfig::with_cases(64)
    })]

    #[test]
    fn the_ejected_share_stays_below_the_cap_whatever_paths_and_backends_do(
        percent in 1..=99_u8,
        phases in prop::collection::vec((1..40_u64, prop::collection::vec((1..900_u64, 0..=100_u64), 1..9)), 1..8),
    ) {
        let mut world = World::new(20);
        world.settings.max_ejection_percent = percent;
        for (seconds, paths) in phases {
            for _ in 0..seconds {
                world.run(1, &paths);
                prop_assert!(world.ejected().len() * 100 <= paths.len() * usize::from(percent));
            }
        }
    }

    #[test]
    fn backends_that_are_alike_or_within_the_tolerance_stay(
        rate in 1..200_u64,
        shared in (1..900_u64, 0..=100_u64),
        further_ms in prop::collection::vec(0..100_u64, 1..9),
    ) {
        let paths = Vec::from_iter(further_ms.iter().map(|ms| (shared.0 + ms, shared.1)));
        prop_assert_eq!(World::new(rate).run(120, &paths), []);
    }

    #[test]
    fn one_bad_backend_among_good_ones_is_ejected_within_fifteen_seconds(
        rate in 2..200_u64,
        good in 1..8_usize,
        bad in prop_oneof![(300..900_u64, Just(0_u64)), (Just(1_u64), 40..=100_u64)],
    ) {
        let mut world = World::new(rate);
        let mut paths = vec![GOOD; good + 1];
        world.run(60, &paths);
        paths[0] = bad;
        world.run(15, &paths);
        prop_assert_eq!(world.ejected(), BTreeSet::from([backend(0)]));
    }
}

proptest! {
    #[test]
    fn failing_backends_leave_together_unless_their_spares_fail_too(count in 1..8_usize, lost in 30..=100_u64) {
        let mut world = World { spares: 1, ..World::new(20) };
        let mut paths = vec![GOOD; 1 + count];
        prop_assert!(world.run(10, &paths).is_empty());
        paths[1..].fill((1, lost));
        world.run(10, &paths);
        prop_assert_eq!(world.ejected().len(), count);
        paths[0] = (1, lost);
        world.run(10, &paths);
        prop_assert!(world.ejected().len() <= count / 2);
        paths[0] = GOOD;
        world.run(60, &paths);
        prop_assert_eq!(world.ejected().len(), count);
    }
}

use proptest::prelude::*;

use super::*;

const TICK_MS: u64 = 50;

/// The round trip of each of [`paths`] in milliseconds; `None` if it is down.
type Network = [Option<u64>; 6];

fn paths() -> [Path; 6] {
    let link = |stream| Link { stream, id: 1 };
    [
        Path::Direct(([10, 0, 0, 1], 1).into()),
        Path::Public(([192, 0, 2, 1], 1).into()),
        Path::RelayUdp(link(1)),
        Path::RelayUdp(link(2)),
        Path::RelayTcp(link(1)),
        Path::RelayTcp(link(2)),
    ]
}

fn place(path: Path) -> usize {
    paths().iter().position(|of| *of == path).unwrap()
}

fn network() -> impl Strategy<Value = Network> {
    proptest::array::uniform6(proptest::option::weighted(0.5, 0..100_u64))
}

#[derive(Default)]
struct World {
    chooser: Chooser,
    now: Duration,
    is_idle: bool,
    loses_large: bool,
    is_narrow: bool,
    dropped_shape: Option<Shape>,
    /// WireGuard gets no answer on paths with a lower rank.
    wireguard_from_rank: u8,
    /// The time without such an answer: in a row, and in all.
    silent_ms: u64,
    lost_ms: u64,
    /// Answers under way: probe, times of probe and arrival, and size.
    flying: Vec<(Ping, Duration, Duration, Size)>,
}

impl World {
    /// Returns the numbers of probes and of moves.
    fn run(&mut self, network: Network, ms: u64) -> (usize, usize) {
        self.chooser.set_paths(&paths(), self.now);
        let (mut probes, mut moves) = (0, 0);
        for _ in 0..ms / TICK_MS {
            self.now += Duration::from_millis(TICK_MS);
            let (now, before) = (self.now, self.chooser.current());
            for (Ping { path, shape, .. }, sent, _, size) in
                self.flying.extract_if(.., |pong| pong.2 <= now)
            {
                if path.address().is_none() || shape == Shape::Transport {
                    self.chooser.note_pong(path, sent, size, now);
                } else {
                    self.chooser.note_shape_passed(path, sent, shape, now);
                }
            }
            if before.is_some_and(|path| path.rank() < self.wireguard_from_rank) {
                self.silent_ms += TICK_MS;
                self.lost_ms += TICK_MS;
                if self.silent_ms >= 3_000 {
                    self.chooser.note_unanswered(now);
                }
            } else if std::mem::take(&mut self.silent_ms) >= 3_000 {
                self.chooser.note_answered(now);
            }
            if !self.is_idle {
                self.chooser.note_traffic(now);
            }
            for ping in self.chooser.poll(now) {
                probes += 1;
                let is_lost = (ping.is_full_size && self.loses_large)
                    || Some(ping.shape) == self.dropped_shape;
                if let Some(ms) = network[place(ping.path)].filter(|_| !is_lost) {
                    let arrival = now + Duration::from_millis(ms);
                    let sizes: &[Size] = match (ping.is_full_size, self.is_narrow) {
                        (false, _) => &[Size::Small],
                        (true, true) => &[Size::Narrow],
                        (true, false) => &[Size::Narrow, Size::Full],
                    };
                    self.flying
                        .extend(sizes.iter().map(|size| (ping, now, arrival, *size)));
                }
            }
            moves += usize::from(before != self.chooser.current());
        }
        (probes, moves)
    }

    fn kind(&self) -> Option<&'static str> {
        self.chooser.working().map(|(path, _)| path.name())
    }
}

proptest! {
    #[test]
    fn after_any_history_traffic_settles_on_the_best_kind_and_stays(
        history in proptest::collection::vec((network(), 0..5_000_u64), 0..6),
        last in network(),
    ) {
        let mut world = World::default();
        for (network, ms) in history {
            world.run(network, ms);
        }
        world.run(last, 13_000);
        let best = last.iter().position(Option::is_some);
        prop_assert_eq!(world.kind(), best.map(|best| paths()[best].name()));
        prop_assert_eq!(world.run(last, 12_000).1, 0);
        world.is_idle = true;
        world.run(last, 32_000);
        prop_assert_eq!(world.run(last, 12_000), (0, 0));
    }

    #[test]
    fn a_silent_path_is_left_within_850_ms(before in network(), dies: [bool; 6], ms in 2_000..4_000_u64) {
        let mut world = World::default();
        world.run(before, ms);
        let after: Network = std::array::from_fn(|at| before[at].filter(|_| !dies[at]));
        world.run(after, 850);
        // Without a relay, the successor may first have to pass two more shapes.
        if let [None, Some(round_trip_ms), None, None, None, None] = after {
            world.run(after, 2 * round_trip_ms.max(1).next_multiple_of(TICK_MS));
        }
        let works = world.chooser.working().map(|(path, _)| after[place(path)].is_some());
        prop_assert_eq!(works, after.iter().any(Option::is_some).then_some(true));
    }
}

#[test]
fn one_lost_probe_moves_nothing() {
    let (mut world, all) = (World::default(), [Some(10); 6]);
    world.run(all, 2_000);
    let mut lossy = all;
    lossy[0] = None;
    assert_eq!(world.run(lossy, 200).1 + world.run(all, 2_000).1, 0);
}

#[test]
fn paths_that_begin_to_lose_large_datagrams_are_left() {
    let mut world = World::default();
    world.run([Some(10); 6], 1_000);
    assert_eq!(world.kind(), Some("direct"));
    world.loses_large = true;
    world.run([Some(10); 6], 20_000);
    assert_eq!(world.kind(), Some("relay-tcp"));
}

#[test]
fn a_slow_path_is_used_and_a_replayed_answer_does_not_revive_it() {
    let mut world = World::default();
    world.run([Some(900), None, None, None, None, None], 5_000);
    let (direct, slow) = (paths()[0], Duration::from_millis(900));
    assert_eq!(world.chooser.working(), Some((direct, slow)));
    world.run([None; 6], 5_000);
    for sent in [Duration::from_millis(TICK_MS), 2 * world.now] {
        world.chooser.note_pong(direct, sent, Size::Full, world.now);
    }
    assert_eq!(world.kind(), None);
    assert_eq!(world.chooser.current(), Some(direct));
}

#[test]
fn a_narrow_path_is_known_before_traffic_moves_up_and_can_widen() {
    let mut world = World::default();
    world.run([None, None, None, None, None, Some(10)], 1_000);
    world.is_narrow = true;
    for _ in 0..300 {
        world.run([Some(10); 6], TICK_MS);
        assert_eq!(world.chooser.is_narrow(), world.kind() != Some("relay-tcp"));
    }
    assert_eq!(world.kind(), Some("direct"));
    for is_narrow in [false, true] {
        world.is_narrow = is_narrow;
        assert_eq!(world.run([Some(10); 6], 4_500).1, 0);
        assert_eq!(world.chooser.is_narrow(), is_narrow);
    }
}

const ALL: Network = [Some(10); 6];

proptest! {
    #[test]
    fn traffic_never_tries_a_filtered_path_and_takes_it_after_the_repair(drops_handshakes: bool, round_trip_ms in 0..400_u64) {
        let network = [Some(round_trip_ms), None, None, None, None, Some(10)];
        let shape = if drops_handshakes { Shape::Handshake } else { Shape::Transport };
        let mut world = World { dropped_shape: Some(shape), ..World::default() };
        prop_assert_eq!(world.run(network, 60_000).1, 1);
        prop_assert!(world.kind() == Some("relay-tcp") && world.chooser.is_filtered(world.now));
        world.dropped_shape = None;
        world.run(network, 14_000);
        prop_assert!(world.kind() == Some("direct") && !world.chooser.is_filtered(world.now));
        world.run([None, None, None, None, None, Some(10)], 20_000);
        prop_assert!(!world.chooser.is_filtered(world.now), "a closed path is no filter");
    }
}

#[test]
fn a_path_that_passes_only_probes_is_retried_ever_more_rarely() {
    for (wireguard_from_rank, kind, lost_ms_max) in
        [(2, "relay-udp", 16_000), (3, "relay-tcp", 41_000)]
    {
        let mut world = World {
            wireguard_from_rank,
            ..World::default()
        };
        world.run(ALL, 3_600_000);
        assert_eq!(world.kind(), Some(kind));
        assert!(
            world.chooser.is_filtered(world.now) && world.chooser.is_banned(paths()[0], world.now)
        );
        assert!(world.lost_ms <= lost_ms_max, "{}", world.lost_ms);
        world.wireguard_from_rank = 0;
        world.run(ALL, 4_500_000);
        assert_eq!(world.kind(), Some("direct"));
    }
}

#[test]
fn a_dead_device_earns_its_paths_no_long_ban() {
    for seconds in 100..130 {
        let mut world = World {
            wireguard_from_rank: u8::MAX,
            ..World::default()
        };
        world.run(ALL, seconds * 1_000);
        world.wireguard_from_rank = 0;
        for _ in 0..22 {
            world.run(ALL, 1_000);
            assert!(!world.chooser.is_filtered(world.now));
        }
        assert_eq!(world.kind(), Some("direct"));
    }
}

#[test]
fn a_ban_ends_when_no_other_path_is_left() {
    let mut world = World {
        wireguard_from_rank: 2,
        ..World::default()
    };
    world.run(ALL, 60_000);
    assert_eq!(world.kind(), Some("relay-udp"));
    world.run([Some(10), None, None, None, None, None], 5_000);
    assert_eq!(world.kind(), Some("direct"));
}

#[test]
fn on_demand_nothing_is_probed_before_traffic_and_that_takes_a_relay() {
    let relay = |stream| Path::RelayTcp(Link { stream, id: 1 });
    let direct = Path::Direct(([192, 0, 2, 1], 51_871).into());
    let (mut chooser, now) = (Chooser::on_demand(), Duration::from_secs(100));
    chooser.set_paths(&[relay(1), relay(2), direct], now);
    assert!(chooser.poll(now).is_empty());
    for (heard, taken) in [(1, 1), (9, 2)] {
        chooser.note_heard(relay(heard), DATA, now);
        assert!(chooser.paths_for(DATA, now).eq([relay(taken)]));
    }
    assert_eq!(chooser.poll(now).len(), 3);
}

#[test]
fn an_answer_takes_the_relay_of_its_request_before_any_link_is_listed() {
    let (mut chooser, now) = (Chooser::on_demand(), Duration::from_secs(100));
    assert_eq!(chooser.paths_for(DATA, now).count(), 0);
    chooser.note_heard(paths()[4], DATA, now);
    assert!(chooser.paths_for(DATA, now).eq([paths()[4]]));
}

const DATA: &[u8] = &[4, 0, 0, 0];
const INITIATION: &[u8] = &[1, 0, 0, 0];

#[test]
fn a_node_that_answers_no_probes_gets_all_paths_until_it_is_heard_on_a_relay() {
    let all = [paths()[0], Path::NodeRelay(0), Path::NodeRelay(1)];
    let (mut chooser, now) = (Chooser::with_fallback(), Duration::from_secs(100));
    chooser.set_paths(&all, now);
    // This needs no counter of the device, which the kernel's does not raise without a route.
    assert!(chooser.is_guessing() && chooser.poll(now).is_empty());
    assert!(chooser.paths_for(DATA, now).eq(all));
    chooser.note_heard(all[2], &[4; KEEPALIVE_BYTES], now);
    assert!(chooser.poll(now).is_empty(), "a keepalive starts no search");
    assert!(chooser.paths_for(DATA, now).eq([all[2]]));
    assert!(chooser.paths_for(INITIATION, now).eq(all));
    assert!(chooser.paths_for(DATA, now + HEARD_FOR).eq(all));
    chooser.set_paths(&all[..2], now);
    assert!(chooser.paths_for(DATA, now).eq([all[0], all[1]]));
}

proptest! {
    #[test]
    fn a_faster_relay_takes_no_traffic_from_a_direct_path(direct_ms in 0..250_u64, relay_ms in 0..100_u64) {
        let mut world = World { chooser: Chooser::with_fallback(), ..World::default() };
        let (_, moves) = world.run([Some(direct_ms), None, None, None, None, Some(relay_ms)], 5_000);
        prop_assert_eq!((moves, world.kind()), (1, Some("direct")));
    }

    /// The other node's forwarder starts and ends.
    #[test]
    fn probes_choose_while_they_are_answered_and_wireguard_otherwise(history in proptest::collection::vec(network(), 1..5)) {
        let mut world = World { chooser: Chooser::with_fallback(), ..World::default() };
        for network in history {
            world.run(network, 13_000);
            let best = network.iter().position(Option::is_some);
            let taken = Vec::from_iter(world.chooser.paths_for(INITIATION, world.now).map(Path::name));
            prop_assert_eq!(taken, Vec::from_iter(best.map_or(paths().to_vec(), |best| vec![paths()[best]]).into_iter().map(Path::name)));
            world.run([None; 6], 1_000);
            prop_assert!(world.chooser.is_guessing() && world.chooser.paths_for(DATA, world.now).eq(paths()));
        }
    }
}

const ONLY_TCP: Network = [None, None, None, None, Some(10), Some(20)];

impl World {
    /// A pair on the TCP relay whose last traffic was over 30 seconds ago.
    fn resting() -> Self {
        let mut world = Self::default();
        world.run(ONLY_TCP, 1_000);
        world.is_idle = true;
        world.chooser.set_resting(true);
        world.rest(ONLY_TCP, 36);
        assert_eq!(world.chooser.current(), Some(paths()[4]));
        world
    }

    /// Only the agents' echoes pass: a request and a reply in each direction. Returns the number of probes.
    fn rest(&mut self, network: Network, seconds: u64) -> usize {
        let mut probes = 0;
        for _ in 0..seconds / 6 {
            let relay = self
                .chooser
                .current()
                .filter(|path| path.address().is_none());
            for path in [relay; 2].into_iter().flatten() {
                self.chooser.note_datagrams(DATA, self.now);
                self.chooser.note_heard(path, DATA, self.now);
            }
            probes += self.run(network, 6_000).0;
        }
        probes
    }
}

#[test]
fn at_rest_each_better_path_gets_two_probes_a_minute_and_is_taken_once_it_works() {
    for better in 0..3 {
        let mut world = World::resting();
        assert_eq!(world.rest(ONLY_TCP, 120), 4 * 4);
        assert!(world.chooser.is_asleep(world.now));
        let mut network = ONLY_TCP;
        network[better] = Some(5);
        world.loses_large = true;
        world.rest(network, 72);
        assert_eq!(world.chooser.current(), Some(paths()[4]));
        world.loses_large = false;
        world.rest(network, 48);
        assert_eq!(world.chooser.current(), Some(paths()[better]));
    }
}

#[test]
fn at_rest_a_filter_shows_until_it_is_gone() {
    let mut world = World::resting();
    let mut network = ONLY_TCP;
    (network[0], world.dropped_shape) = (Some(5), Some(Shape::Handshake));
    world.rest(network, 60);
    for _ in 0..20 {
        world.rest(network, 6);
        assert!(world.chooser.is_filtered(world.now));
    }
    world.dropped_shape = None;
    world.rest(network, 12);
    assert_eq!(world.kind(), Some("direct"));
}

#[test]
fn at_rest_signs_of_a_failed_path_start_probes() {
    let signs: [fn(&mut Chooser, Duration); 3] = [
        |chooser, now| (0..UNHEARD_MAX).for_each(|_| chooser.note_datagrams(DATA, now)),
        |chooser, now| chooser.note_heard(paths()[5], DATA, now),
        |chooser, now| {
            chooser.set_resting(false);
            chooser.note_datagrams(DATA, now);
        },
    ];
    for sign in signs {
        let mut world = World::resting();
        sign(&mut world.chooser, world.now);
        world.run([None, None, None, None, None, Some(20)], 850);
        assert_eq!(world.chooser.current(), Some(paths()[5]));
    }
}

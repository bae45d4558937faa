//! A balancer under load, in virtual time.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use proptest::prelude::*;

use super::*;
use crate::route::{Item, Router, SPARES_PREFIX, spill_over_key};

const MS: Duration = Duration::from_millis(1);

fn address(number: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], number))
}

fn balancer(groups: &[&[u16]]) -> Balancer {
    let group = |numbers: &&[u16]| Vec::from_iter(numbers.iter().copied().map(address));
    let mut balancer = Balancer::default();
    balancer.set("web", &Vec::from_iter(groups.iter().map(group)));
    balancer
}

/// Sends a request each `every`. `serve` gives a backend's latency and whether it fails. Returns backend and failure of each request.
fn load(
    balancer: &mut Balancer,
    seed: u64,
    (requests, every): (u32, Duration),
    serve: impl Fn(u16, Duration) -> (Duration, bool),
) -> Vec<(u16, bool)> {
    let (mut random, mut sent) = (Random(seed), Vec::new());
    let mut pending: BinaryHeap<Reverse<(Duration, SocketAddr, Duration, bool)>> =
        BinaryHeap::new();
    for now in (0..requests).map(|number| every * number) {
        while let Some(Reverse((end, address, took, fails))) = pending.peek().copied()
            && end <= now
        {
            pending.pop();
            let outcome = if fails {
                Outcome::Failed
            } else {
                Outcome::Served
            };
            balancer.finish(address, end, took, outcome);
        }
        let address = balancer.choose(now, random.draw(), &[]).unwrap();
        assert!(balancer.begin(address));
        let (took, fails) = serve(address.port(), now);
        pending.push(Reverse((now + took, address, took, fails)));
        sent.push((address.port(), fails));
    }
    sent
}

fn percent(sent: &[(u16, bool)], backends: &[u16]) -> usize {
    100 * sent.iter().filter(|(to, _)| backends.contains(to)).count() / sent.len()
}

#[test]
fn a_backend_that_fails_for_a_while_gets_its_share_again() {
    let serve = |to: u16, now: Duration| (MS, to == 0 && now.as_secs() < 300);
    let sent = load(&mut balancer(&[&[0, 1, 2, 3]]), 1, (20_000, 20 * MS), serve);
    assert_eq!(percent(&sent[..15_000], &[0]), 0);
    let share = percent(&sent[18_500..], &[0]);
    assert!((20..30).contains(&share), "{share}");
}

#[test]
fn one_slow_response_does_not_starve_its_backend() {
    let mut balancer = balancer(&[&[0, 1]]);
    balancer.begin(address(0));
    balancer.finish(address(0), Duration::ZERO, 60_000 * MS, Outcome::Served);
    let sent = load(&mut balancer, 1, (5_000, MS), |_, _| (2 * MS, false));
    assert!(percent(&sent, &[0]) >= 25, "{}", percent(&sent, &[0]));
}

#[test]
fn a_token_is_the_same_in_every_version() {
    assert_eq!(
        token("backends/shop/web:80", address(8080)),
        0x7520_3344_afc8_fbe0
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// Round robin would fail a quarter of the requests.
    #[test]
    fn one_failing_backend_of_four_causes_a_twentieth_of_round_robins_errors(
        seed: u64,
        every_ms in 1..100_u32,
        good_ms in 1..50_u32,
        bad_ms in prop::sample::select(&[0_u32, 1, 20, 200][..]),
    ) {
        let serve = |to: u16, _| if to == 0 { (bad_ms * MS, true) } else { (good_ms * MS, false) };
        let sent = load(&mut balancer(&[&[0, 1, 2, 3]]), seed, (10_000, every_ms * MS), serve);
        let errors = sent.iter().filter(|(_, fails)| *fails).count();
        prop_assert!(errors <= sent.len() / 4 / 20, "{errors}");
    }

    #[test]
    fn a_slow_backend_is_avoided_and_equal_ones_share(seed: u64, every_ms in 1..20_u32) {
        let serve = |to: u16, _| (if to == 0 { 100 * MS } else { 2 * MS }, false);
        let sent = load(&mut balancer(&[&[0, 1, 2, 3]]), seed, (3_000, every_ms * MS), serve);
        let shares = [0, 1, 2, 3].map(|to| percent(&sent, &[to]));
        prop_assert!(shares[0] < 2 && shares[1..].iter().all(|share| (25..42).contains(share)), "{shares:?}");
    }

    #[test]
    fn a_slow_cluster_keeps_its_weight(seed: u64, weight in 1..9_usize) {
        let serve = |to: u16, _| (if to < 2 { MS } else { 80 * MS }, false);
        let mut balancer = balancer(&[&[0, 1].repeat(10 - weight), &[2, 3].repeat(weight)]);
        let share = percent(&load(&mut balancer, seed, (3_000, MS), serve), &[2, 3]);
        prop_assert!(share.abs_diff(10 * weight) <= 4, "{share}");
    }

    #[test]
    fn whatever_happens_ejections_are_capped_and_a_choice_is_in_the_list(
        steps in prop::collection::vec((prop::collection::vec(0..9_u16, 0..12), 0..9_u16, any::<u64>()), 1..30),
    ) {
        let (mut balancer, mut now) = (Balancer::default(), Duration::ZERO);
        for (list, failing_below, random) in steps {
            let list = Vec::from_iter(list.into_iter().map(address));
            balancer.set("web", std::slice::from_ref(&list));
            for to in list.repeat(6) {
                now += 50 * MS;
                balancer.begin(to);
                let outcome = if to.port() < failing_below { Outcome::Failed } else { Outcome::Served };
                balancer.finish(to, now, MS, outcome);
                let ejected = balancer.backends.iter().filter(|of| of.is_ejected).count();
                prop_assert!(ejected == balancer.ejected && 2 * ejected <= balancer.backends.len());
            }
            let mut tried = Vec::new();
            while let Some(chosen) = balancer.choose(now, random, &tried) {
                prop_assert!(list.contains(&chosen) && !tried.contains(&chosen));
                tried.push(chosen);
            }
            prop_assert!(list.iter().all(|of| tried.contains(of)));
        }
    }

    #[test]
    fn in_an_outage_retries_add_a_fifth_and_ten_a_second(every_ms in 1..20_u32) {
        let (mut balancer, mut retries) = (Balancer::default(), 0);
        let requests = 60_000 / every_ms;
        for now in (0..requests).map(|number| number * every_ms * MS) {
            balancer.count_request(now);
            retries += (0..3).map(|_| u32::from(balancer.take_retry(now))).sum::<u32>();
        }
        prop_assert!((requests / 5..=requests / 5 + 100 + 600).contains(&retries), "{retries} of {requests}");
    }
}

#[test]
fn spares_get_the_share_that_the_preferred_backends_cannot_make_up_for() {
    for (preferred, failing, expected) in [
        (&[0][..], &[0][..], 98..=100),
        (&[0, 1, 2], &[0, 1, 2], 98..=100),
        (&[0, 1, 2], &[0, 1], 60..=72),
        (&[0, 1, 2], &[0], 0..=0),
        (&[0], &[0, 9], 0..=1),
    ] {
        let mut balancer = balancer(&[preferred]);
        balancer.set_spares("web", &[vec![address(9)]]);
        let serve = |to: u16, now: Duration| (MS, failing.contains(&to) && now.as_secs() < 40);
        let sent = load(&mut balancer, 1, (12_000, MS * 10), serve);
        let share = percent(&sent[..4_000], &[9]);
        assert!(expected.contains(&share), "{failing:?}: {share}");
        assert_eq!(percent(&sent[11_000..], &[9]), 0, "{failing:?}");
    }
}

#[test]
fn ejected_backends_count_as_not_ready_for_spill_over() {
    const NEXT: &[u16] = &[6, 7, 8, 9];
    // `minReady` is 4, or 1 at the health of 4000.
    for (preferred, helpers, health, failing, expected, recovered) in [
        (&[0, 1, 2, 3][..], &[][..], 1_000, &[0][..], 22..=28, 0..=0),
        (&[0, 1, 2, 3], &[], 4_000, &[0, 1, 2], 0..=0, 0..=0),
        (&[0, 1], &[6, 7], 500, &[0], 62..=70, 43..=57),
        (&[0, 1], &[6, 7], 500, &[0, 1], 98..=100, 43..=57),
    ] {
        let list = |groups: &[&[u16]]| {
            let group = |numbers: &&[u16]| Vec::from_iter(numbers.iter().copied().map(address));
            Item::Backends(groups.iter().map(group).collect())
        };
        let mut router = Router::default();
        router.set("web", Some(&list(&[preferred, helpers])));
        if helpers.is_empty() {
            router.set(&format!("{SPARES_PREFIX}web"), Some(&list(&[NEXT])));
        }
        // The feed may remove the previous key after it has set the next.
        router.set(&spill_over_key("web", 1), Some(&list(&[])));
        router.set(&spill_over_key("web", health), Some(&list(&[helpers])));
        router.set(&spill_over_key("web", 1), None);
        let serve = |to: u16, now: Duration| (MS, failing.contains(&to) && now.as_secs() < 40);
        let balancer = router.balancer("web").unwrap();
        let sent = balancer.with(|all| load(all, 1, (12_000, MS * 10), serve));
        let shares = [&sent[..4_000], &sent[11_000..]].map(|part| percent(part, NEXT));
        assert!(
            expected.contains(&shares[0]) && recovered.contains(&shares[1]),
            "{health} {failing:?}: {shares:?}"
        );
    }
}

#[test]
fn nothing_spills_to_an_ejected_backend_if_no_other_fits() {
    let mut balancer = balancer(&[&[0, 1, 2, 3]]);
    balancer.set_spares("web", &[vec![address(9)]]);
    balancer.set_spill_over(1_000, &[]);
    for _ in 0..FAILURES_MAX {
        balancer.begin(address(0));
        balancer.finish(address(0), MS, MS, Outcome::Failed);
    }
    for random in 0..200 {
        let chosen = balancer.choose(MS, random, &[address(9)]).unwrap();
        assert!((1..=3).contains(&chosen.port()), "{chosen}");
    }
}

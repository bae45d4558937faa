use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use clustermesh_api::facts::LinkReport;
use proptest::prelude::{ProptestConfig, prop_assert, proptest};

use super::{IpAddr, World, address};

fn passes(loss_percent: u64, to: IpAddr, now_ms: u64) -> bool {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((to, now_ms)) % 100 >= loss_percent
}

/// Runs for so long, and returns for how many seconds the loss was a fault.
fn lossy_seconds(
    world: &mut World,
    links: &mut Vec<LinkReport>,
    seconds: u32,
    answers: impl Fn(IpAddr, u64) -> bool,
) -> u32 {
    let mut lossy = 0;
    for _ in 0..seconds {
        world.run(1_000, &answers);
        *links = world.core.links(links, world.now_ms);
        lossy += u32::from(links.iter().any(|link| !link.lossy_nodes.is_empty()));
    }
    lossy
}

#[test]
fn loss_to_one_node_or_all_is_found_stays_and_ends() {
    for (nodes, lossy_nodes) in [(1, 1), (20, 1), (20, 20)] {
        let (mut world, mut links) = (World::new(nodes, 50), Vec::new());
        assert_eq!(lossy_seconds(&mut world, &mut links, 30, |_, _| true), 0);
        assert_eq!((links[0].round_trip_ms, links[0].loss_percent), (50, 0));
        let lossy = |to: IpAddr, now_ms| to > address(lossy_nodes) || passes(15, to, now_ms);
        assert!(lossy_seconds(&mut world, &mut links, 30, lossy) > 0);
        assert_eq!(lossy_seconds(&mut world, &mut links, 60, lossy), 60);
        assert_eq!(links[0].lossy_nodes.len(), usize::from(lossy_nodes).min(5));
        assert!((5..=30).contains(&links[0].loss_percent), "{links:?}");
        assert!(lossy_seconds(&mut world, &mut links, 30, |_, _| true) <= 24);
        assert_eq!(links[0].loss_percent, 0);
    }
}

#[test]
fn slight_loss_is_no_fault() {
    let slight = |to, now_ms| passes(1, to, now_ms);
    assert_eq!(
        lossy_seconds(&mut World::new(20, 50), &mut Vec::new(), 300, slight),
        0
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn a_rolling_restart_is_no_loss(down_ms in 300..3_000_u64, apart_ms in 0..4_000_u64) {
        let is_up = |to: IpAddr, now_ms: u64| !(1..=8_u16).any(|number| {
            let begin_ms = 2_000 + u64::from(number) * apart_ms;
            to == address(number) && (begin_ms..begin_ms + down_ms).contains(&now_ms)
        });
        let (mut world, mut links) = (World::new(8, 0), Vec::new());
        for _ in 0..40 {
            lossy_seconds(&mut world, &mut links, 1, is_up);
            prop_assert!(links.iter().all(|link| link.loss_percent == 0));
        }
    }

    #[test]
    fn a_busy_machine_loses_nothing(stall_ms in 100..5_000_u64, pause_ms in 50..1_000_u64) {
        let mut world = World::new(3, 0);
        for _ in 0..500 {
            // The other side answers in bursts, and this one wakes up late.
            world.round_trip_ms = stall_ms - (world.now_ms + pause_ms) % stall_ms;
            world.tick_after(pause_ms, |_, _| true);
            prop_assert!(world.core.links(&[], world.now_ms).iter().all(|link| link.loss_percent == 0));
        }
    }
}

#[test]
fn slight_loss_does_not_prolong_the_longest_hold_down() {
    let mut world = World::new(1, 5);
    world.run(2_000, |_, _| true);
    for _ in 0..8 {
        world.until_dead(0, |_, _| true);
        world.until_dead(1, |_, _| false);
    }
    let took_ms = world.until_dead(0, |to, now_ms| passes(4, to, now_ms));
    assert!((60_000..63_000).contains(&took_ms), "{took_ms} ms");
}

use proptest::prelude::{ProptestConfig, proptest};

use super::{Target, World, address, drill_of, target};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn nodes_with_blocked_probes_live_by_any_backend_and_die_as_fast(nodes in 1..16_u16, ports in [0..3_u16, 0..3_u16], before_ms in 2_000..3_000_u64) {
        let mut world = World::new(nodes, 5);
        world.run(before_ms, |_, _| true);
        assert_eq!(world.handshakes, 0);
        for port in ports {
            world.open_port = Some(port);
            for _ in 0..100 {
                world.tick(|_, _| false);
                assert!(world.core.dead().is_empty());
            }
            assert_eq!(world.core.blocked().len(), usize::from(nodes));
        }
        let mut drill = drill_of("west", &world);
        for passed_ms in (0..1_500).step_by(50) {
            drill.poll(world.now_ms + passed_ms);
        }
        assert_eq!(drill.dead().count("west"), usize::from(nodes));

        world.open_port = None;
        assert!(world.until_dead(nodes.into(), |_, _| false) <= 1_300);
        assert!(world.core.blocked().is_empty());
        world.open_port = Some(0);
        assert!(world.until_dead(0, |_, _| false) <= 3_000);

        // The echo replies come after the backends' answers.
        world.run(1_000, |_, _| true);
        world.handshakes = 0;
        world.run(5_000, |_, _| true);
        assert!(world.handshakes == 0 && world.core.blocked().is_empty());
        world.core.set_targets([], world.now_ms);
        assert!(world.core.waiting.is_empty());
    }
}

#[test]
fn a_node_whose_probes_were_always_blocked_lives_until_its_backends_stop() {
    let mut world = World::new(0, 5);
    world.core.set_targets(
        [Target {
            door: Some(address(0)),
            ..target(1, true)
        }],
        0,
    );
    world.open_port = Some(1);
    for _ in 0..300 {
        world.tick(|_, _| false);
        for knock in world.core.take_tcp_probes(world.now_ms) {
            world.core.knocked(&knock.name, Some(false), world.now_ms);
        }
    }
    assert_eq!(world.core.answering(), ["west"]);
    assert_eq!(world.core.blocked().len(), 1);
    world.open_port = None;
    assert!(world.until_dead(1, |_, _| false) <= 1_300);
}

#[test]
fn the_limit_of_searches_leaves_no_node_out() {
    let mut world = World::new(200, 5);
    world.run(3_000, |_, _| true);
    world.until_dead(200, |_, _| false);
    world.open_port = Some(2);
    assert!(world.until_dead(0, |_, _| false) <= 10_000);
}

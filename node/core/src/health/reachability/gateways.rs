//! Egress gateways: how soon new connections leave one that dies.
//!
//! Each node decides for itself, and nobody has to agree. Open connections stay until the node is dead by the rules for all
//! nodes. So a wrong guess costs little, and two lost requests are enough. One is not: a path that loses each hundredth packet
//! would lose a gateway every fifteen seconds.
//!
//! ```text
//! last answer ─ FIRST_REQUEST_MS ─▶ first lost request ─ SECOND_REQUEST_MS ─▶ second one ─ GRACE_MS ─▶ overdue ─ TICK_MS ─▶ left
//! ```
//!
//! An address that gateways share waits for others. The server gives it to the next one when most nodes have not heard its
//! holder for `EGRESS_FENCE_SECONDS`.

use super::{
    ANSWERS_MIN, DeadNodes, GRACE_MS, INTERVAL_MS_DEFAULT, INTERVAL_MS_MIN, Life, Patience,
    Reachability,
};

/// Gateways are probed this many times as often as other nodes that are needed.
const TIMES_AS_OFTEN: u64 = 2;
/// Longest time between two calls of [`Reachability::poll`] on a machine that is not overloaded, milliseconds.
pub const TICK_MS: u64 = 50;
/// Time between two requests to a gateway, unless the configuration says otherwise, milliseconds.
const ASKED_EVERY_MS: u64 = INTERVAL_MS_DEFAULT / TIMES_AS_OFTEN;
/// Longest time from the last answer to the first request that is lost, milliseconds.
const FIRST_REQUEST_MS: u64 = ASKED_EVERY_MS + TICK_MS;
/// Longest time from that one to the second, milliseconds.
const SECOND_REQUEST_MS: u64 = ASKED_EVERY_MS + TICK_MS;
/// Longest time from a gateway's last answer until new connections use the next one, milliseconds.
pub const LEFT_WITHIN_MS: u64 = FIRST_REQUEST_MS + SECOND_REQUEST_MS + GRACE_MS + TICK_MS;

const PATIENCE: Patience = Patience {
    lost_min: 2,
    silence_intervals: 1,
    prompt_ms: 2 * TICK_MS,
};

// Connections must succeed again within a second. The rest of it is for machines that are busy.
const _: () = assert!(LEFT_WITHIN_MS <= 600);

/// The gateways that new connections avoid.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AvoidedGateways {
    /// All of them.
    pub avoided: DeadNodes,
    /// Those of them that do not answer now. The others do, but have failed too lately to be trusted.
    pub silent: DeadNodes,
}

impl Reachability {
    /// Returns the gateways that new connections avoid.
    #[must_use]
    pub fn doubts(&self) -> AvoidedGateways {
        let silent = self.nodes.iter().filter(
            |(_, node)| matches!(node.life, Life::Dead { answers, .. } if answers < ANSWERS_MIN),
        );
        AvoidedGateways {
            avoided: self.dead(),
            silent: silent
                .map(|(name, _)| super::NodeName::clone(name))
                .collect(),
        }
    }

    /// Probes egress gateways. Other nodes that are needed are probed every `interval_ms`.
    #[must_use]
    pub fn of_gateways(interval_ms: u64, first_sequence: u16) -> Self {
        let interval_ms = (interval_ms / TIMES_AS_OFTEN).max(INTERVAL_MS_MIN);
        Self {
            patience: PATIENCE,
            ..Self::new(interval_ms, first_sequence, Vec::new())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{NodeName, Target};
    use super::*;

    /// A gateway that answers until it dies.
    struct World {
        core: Reachability,
        now_ms: u64,
        round_trip_ms: u64,
        /// When each answer arrives.
        answers: Vec<(u64, u16)>,
        /// When the last one was read.
        heard_ms: u64,
    }

    impl World {
        fn new(round_trip_ms: u64) -> Self {
            let mut core = Reachability::of_gateways(INTERVAL_MS_DEFAULT, 1);
            let gateway = Target {
                name: NodeName {
                    cluster: "a".into(),
                    node: "gw1".into(),
                },
                address: "10.1.0.2".parse().unwrap(),
                is_needed: true,
                door: None,
            };
            core.set_targets([gateway], 0);
            Self {
                core,
                now_ms: 0,
                round_trip_ms,
                answers: Vec::new(),
                heard_ms: 0,
            }
        }

        /// The process sleeps for so long, reads what has come, and asks again.
        fn wake(&mut self, after_ms: u64, answers: bool) {
            self.now_ms += after_ms;
            let now_ms = self.now_ms;
            let (come, waiting) = self.answers.iter().partition(|(at_ms, _)| *at_ms <= now_ms);
            self.answers = waiting;
            for (_, sequence) in Vec::<(u64, u16)>::from_iter(come) {
                self.core.answered(sequence, now_ms);
                self.heard_ms = now_ms;
            }
            for probe in self.core.poll(now_ms) {
                if answers {
                    let at_ms = now_ms + self.round_trip_ms;
                    self.answers.push((at_ms, probe.sequence));
                }
            }
        }

        /// Time from the last answer until the gateway is left.
        fn until_left(&mut self) -> u64 {
            while self.core.dead().is_empty() {
                self.wake(TICK_MS, false);
                assert!(self.now_ms - self.heard_ms < 10_000);
            }
            self.now_ms - self.heard_ms
        }
    }

    #[test]
    fn a_gateway_is_left_within_the_sum_of_the_steps_after_its_last_answer() {
        for round_trip_ms in [0, 5, 40, 150] {
            for ticks in 60..70 {
                let mut world = World::new(round_trip_ms);
                for _ in 0..ticks {
                    world.wake(TICK_MS, true);
                }
                assert!(world.core.dead().is_empty());
                let took_ms = world.until_left();
                assert!(took_ms <= LEFT_WITHIN_MS, "{round_trip_ms}: {took_ms} ms");
            }
        }
    }

    #[test]
    fn a_process_that_was_held_up_does_not_take_the_path_for_slow() {
        let mut world = World::new(5);
        for round in 0..200 {
            // Every answer that comes in the long pauses is read late.
            world.wake(if round % 10 == 9 { 900 } else { TICK_MS }, true);
            assert!(world.core.dead().is_empty(), "round {round}");
        }
        let took_ms = world.until_left();
        assert!(took_ms <= LEFT_WITHIN_MS + TICK_MS, "{took_ms} ms");
    }

    #[test]
    fn a_gateway_that_answers_again_is_avoided_for_a_while_but_not_silent() {
        let mut world = World::new(5);
        for _ in 0..10 {
            world.wake(TICK_MS, true);
        }
        world.until_left();
        assert!(!world.core.doubts().silent.is_empty());
        while !world.core.doubts().silent.is_empty() {
            world.wake(TICK_MS, true);
            assert!(world.now_ms < 10_000);
        }
        assert!(!world.core.doubts().avoided.is_empty());
        // It is found silent again no later than any other gateway.
        for _ in 0..LEFT_WITHIN_MS / TICK_MS {
            world.wake(TICK_MS, false);
        }
        assert!(!world.core.doubts().silent.is_empty());
    }

    #[test]
    fn single_losses_leave_a_gateway_where_it_is() {
        let mut world = World::new(20);
        for tick in 0..2_000 {
            // A request goes out at every second or third tick.
            world.wake(TICK_MS, tick % 40 > 2);
            assert!(world.core.dead().is_empty(), "tick {tick}");
        }
    }
}

//! Nodes that have never answered an echo request: are they dead, or does their host not answer any?
//!
//! Our programs refuse connections to addresses of the node's pod CIDR that no pod has, whatever the host's settings
//! say. So a connection is tried there. A refusal is a sign of life. The node is dead after `LOST_MIN` TCP probes in a row
//! without one.

use std::net::IpAddr;

use super::{Life, NodeName, Reachability, SPARE_INTERVALS};

/// Time limit for a node to refuse the connection, milliseconds.
pub const TCP_PROBE_WAIT_MS: u64 = 1_000;
/// TCP probes in a row without a sign of life that make a death.
const LOST_MIN: u32 = 3;

/// TCP probes that are under way at most.
const RUNNING_MAX: usize = 50;

/// A TCP probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TcpProbe {
    /// The node.
    pub name: NodeName,
    /// An address there that no pod has.
    pub address: IpAddr,
}

/// The state of these TCP probes for one node.
#[derive(Clone, Debug, Default)]
pub(super) struct TcpProbeState {
    /// `None`: the node may refuse nothing.
    pub(super) door: Option<IpAddr>,
    pub(super) is_running: bool,
    pub(super) has_refused: bool,
    due_ms: u64,
    pub(super) lost: u32,
}

impl Reachability {
    /// TCP probes to send now; [`Self::knocked`] wants the outcome of each.
    pub fn take_tcp_probes(&mut self, now_ms: u64) -> Vec<TcpProbe> {
        let unheard = self.schedule.unheard.values();
        let running = unheard.clone().filter(|name| {
            self.nodes
                .get(*name)
                .is_some_and(|node| node.knocking.is_running)
        });
        let room = RUNNING_MAX.saturating_sub(running.count());
        let due = unheard.filter_map(|name| {
            let knocking = &mut self.nodes.get_mut(name)?.knocking;
            let address = knocking
                .door
                .filter(|_| !knocking.is_running && knocking.due_ms <= now_ms)?;
            knocking.is_running = true;
            Some(TcpProbe {
                name: NodeName::clone(name),
                address,
            })
        });
        due.take(room).collect()
    }

    /// Whether the node has refused the connection; `None`: it could not be tried.
    pub fn knocked(&mut self, name: &NodeName, refused: Option<bool>, now_ms: u64) {
        let interval_ms = self.interval_ms;
        let Some(node) = self.nodes.get_mut(name) else {
            return;
        };
        let knocking = &mut node.knocking;
        let intervals = if node.is_needed { 2 } else { SPARE_INTERVALS };
        knocking.is_running = false;
        knocking.due_ms = now_ms.saturating_add(interval_ms * intervals);
        if node.is_proven {
            return;
        }
        match refused {
            Some(true) => {
                knocking.lost = 0;
                knocking.has_refused = true;
                (node.heard_ms, node.earlier_silence_ms) = (now_ms, 0);
                if node.is_dead() {
                    node.life = Life::Unproven;
                    self.has_news = true;
                }
            }
            Some(false) => {
                knocking.lost = knocking.lost.saturating_add(1);
                if knocking.lost >= LOST_MIN && !node.is_dead() {
                    node.die(now_ms);
                    self.has_news = true;
                }
            }
            None => {}
        }
        self.schedule.update(node, now_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::super::{KnownNode, Target};
    use super::*;

    const INTERVAL_MS: u64 = 300;

    fn target() -> Target {
        Target {
            name: NodeName {
                cluster: "west".into(),
                node: "w1".into(),
            },
            address: "10.2.0.1".parse().unwrap(),
            is_needed: true,
            door: Some("10.2.0.0".parse().unwrap()),
        }
    }

    fn core(known: Vec<KnownNode>) -> Reachability {
        let mut core = Reachability::new(INTERVAL_MS, 1, known);
        core.set_targets([target()], 0);
        core
    }

    /// Runs until `until_ms`; true after `true` if the node is dead then.
    fn run(core: &mut Reachability, from_ms: u64, until_ms: u64, refuses: Option<bool>) -> bool {
        for now_ms in (from_ms..until_ms).step_by(50) {
            core.poll(now_ms);
            for knock in core.take_tcp_probes(now_ms) {
                assert_eq!(knock.address, target().door.unwrap());
                core.knocked(&knock.name, refuses, now_ms);
            }
        }
        core.dead().contains("west", "w1")
    }

    #[test]
    fn a_node_that_was_dead_before_the_first_start_is_found_and_comes_back() {
        let mut core = core(Vec::new());
        assert!(!run(&mut core, 0, 1_500, Some(false)));
        assert!(run(&mut core, 1_500, 6_000, Some(false)));
        assert!(core.take_news());
        assert!(core.gone(5_000, 6_000).contains("west", "w1"));
        // The next run knows it, and its first answer brings it back at once.
        let mut next = self::core(core.known());
        assert!(run(&mut next, 0, 1_000, Some(false)));
        let probe = next.poll(2_000).pop().unwrap();
        next.answered(probe.sequence, 2_000);
        assert!(next.dead().is_empty());
    }

    #[test]
    fn a_host_that_answers_no_echo_requests_lives_as_long_as_it_refuses_connections() {
        let mut core = core(Vec::new());
        assert!(!run(&mut core, 0, 30_000, Some(true)));
        assert!(run(&mut core, 30_000, 40_000, Some(false)));
        assert!(!run(&mut core, 40_000, 45_000, Some(true)));
        // A try that could not be made means nothing.
        assert!(!run(&mut core, 45_000, 90_000, None));
    }

    #[test]
    fn a_cluster_answers_only_by_evidence_of_this_run() {
        let mut core = core(Vec::new());
        run(&mut core, 0, 5_000, None);
        assert!(core.answering().is_empty());
        run(&mut core, 5_000, 10_000, Some(true));
        assert_eq!(core.answering(), ["west"]);
        run(&mut core, 10_000, 20_000, Some(false));
        assert!(core.answering().is_empty());

        let mut first = self::core(Vec::new());
        let probe = first.poll(0).pop().unwrap();
        first.answered(probe.sequence, 1);
        assert_eq!(first.answering(), ["west"]);
        assert!(self::core(first.known()).answering().is_empty());
    }

    #[test]
    fn a_node_that_may_refuse_nothing_is_not_judged() {
        let mut core = core(Vec::new());
        let target = Target {
            door: None,
            ..target()
        };
        core.set_targets([target], 0);
        assert!(!run(&mut core, 0, 60_000, Some(false)));
    }
}

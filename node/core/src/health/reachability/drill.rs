//! A failover drill: a copy of the failure detector that gets no answers from one cluster.
//!
//! The copy starts with the real detector's schedule and round trips, so it takes as long as that one would. The real one continues
//! beside it. It alone decides what the node reports and stores, so a drill moves no gateway, raises no alert and leaves no hold-down.

use std::collections::{BTreeSet, VecDeque};

use clustermesh_api::facts::DrillReport;
use clustermesh_api::limits::MAX_DRILL_SERVICES_NAMED;

use super::knocks::TCP_PROBE_WAIT_MS;
use super::{DeadNodes, NodeName, Reachability, Target};
use crate::records::{ClusterName, ServiceName};

/// A drill in which this node takes part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    /// The cluster that counts as dead.
    pub cluster: ClusterName,
    /// Tells it from other drills.
    pub since_unix_ms: i64,
    /// How long it lasts.
    pub duration_seconds: u32,
}

/// How a node's services use the drilled cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Services whose new connections can go there.
    pub services: BTreeSet<ServiceName>,
    /// Some of them use a node that the drill has not found dead yet. Otherwise they all have nowhere else to go.
    pub is_failing_over: bool,
}

/// A running drill.
#[derive(Debug)]
pub struct Drill {
    order: Order,
    detector: Reachability,
    /// Lost TCP probes, with the times of their timeouts. The detector limits their number.
    tcp_probes: VecDeque<(u64, NodeName)>,
    begun_ms: u64,
    recovery_ms: Option<u64>,
    /// Services that used the cluster at the start.
    affected: BTreeSet<ServiceName>,
    stranded: BTreeSet<ServiceName>,
}

impl Drill {
    /// Starts it. All times are of the real detector's monotonic clock.
    #[must_use]
    pub fn new(order: Order, real: &Reachability, before: Usage, now_ms: u64) -> Self {
        let mut detector = real.clone();
        // The outcomes of TCP probes that are under way reach only the real detector.
        for node in detector.nodes.values_mut() {
            node.knocking.is_running = false;
        }
        // A drill measures the failover of nodes in use.
        detector.set_use(|_| true, now_ms);
        Self {
            order,
            detector,
            tcp_probes: VecDeque::new(),
            begun_ms: now_ms,
            recovery_ms: None,
            affected: before.services,
            stranded: BTreeSet::new(),
        }
    }

    /// Its order.
    #[must_use]
    pub const fn order(&self) -> &Order {
        &self.order
    }

    /// True once its duration has passed.
    #[must_use]
    pub fn is_over(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.begun_ms) >= u64::from(self.order.duration_seconds) * 1000
    }

    /// See [`Reachability::set_targets`].
    pub fn set_targets(&mut self, targets: &[Target], now_ms: u64) {
        self.detector.set_targets(targets.iter().cloned(), now_ms);
        if self.detector.schedule.is_part {
            self.detector
                .presume_alive(|node| *node.name.cluster == *self.order.cluster, now_ms);
        }
    }

    /// See [`Reachability::pause_ms`].
    #[must_use]
    pub fn pause_ms(&self, now_ms: u64) -> u64 {
        self.detector.pause_ms(now_ms)
    }

    /// Loses the due probes of the cluster. True if [`Self::dead`] may have changed.
    pub fn poll(&mut self, now_ms: u64) -> bool {
        let detector = &mut self.detector;
        // Other clusters stay in the copy, because they take their share of the probe rate.
        for probe in detector.poll(now_ms) {
            let name = detector.waiting.get(&probe.sequence);
            if name.is_some_and(|name| *name.cluster != *self.order.cluster) {
                detector.answered(probe.sequence, now_ms);
            }
        }
        let due = detector.take_tcp_probes(now_ms).into_iter();
        self.tcp_probes
            .extend(due.map(|probe| (now_ms + TCP_PROBE_WAIT_MS, probe.name)));
        let expired = self
            .tcp_probes
            .partition_point(|(at_ms, _)| *at_ms <= now_ms);
        for (_, name) in self.tcp_probes.drain(..expired) {
            detector.knocked(&name, Some(false), now_ms);
        }
        detector.take_news()
    }

    /// The nodes of the cluster that it has found dead so far.
    #[must_use]
    pub fn dead(&self) -> DeadNodes {
        let mut dead = self.detector.dead();
        dead.0.retain(|cluster, _| **cluster == *self.order.cluster);
        dead
    }

    /// Takes the usage by the eBPF maps, after they have followed [`Self::dead`].
    pub fn observe(&mut self, usage: Usage, now_ms: u64) {
        if !usage.is_failing_over {
            self.recovery_ms
                .get_or_insert(now_ms.saturating_sub(self.begun_ms));
            self.stranded.extend(usage.services);
        }
    }

    /// The findings so far.
    #[must_use]
    pub fn report(&self) -> DrillReport {
        let moved = self
            .recovery_ms
            .map_or(0, |_| self.affected.difference(&self.stranded).count());
        let named = self.stranded.iter().take(MAX_DRILL_SERVICES_NAMED);
        DrillReport {
            since_unix_ms: self.order.since_unix_ms,
            recovery_ms: self.recovery_ms,
            moved_total: moved as u64,
            stranded: named.map(ToString::to_string).collect(),
            stranded_total: self.stranded.len() as u64,
        }
    }
}

//! Starts and ends failover drills, and makes the backend lists follow them. The task of the failure detector drives it.

use clustermesh_node_core::health::reachability::drill::Drill;
use clustermesh_node_core::health::reachability::{DeadNodes, Reachability};
use clustermesh_node_core::{Observation, Snapshot};
use clustermesh_process::Stopwatch;
use clustermesh_rpc::v1::DrillReport;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::base::metrics::{Gauges, label};
use crate::contract::node::Node;

pub(super) struct Drills {
    node: Node,
    report: watch::Sender<Option<DrillReport>>,
    active: Gauges,
    clock: Stopwatch,
    running: Option<Drill>,
}

impl Drills {
    /// `clock` is that of the failure detector.
    pub(super) const fn new(
        node: Node,
        report: watch::Sender<Option<DrillReport>>,
        active: Gauges,
        clock: Stopwatch,
    ) -> Self {
        Self {
            node,
            report,
            active,
            clock,
            running: None,
        }
    }

    /// Follows the records.
    pub(super) fn refresh(&mut self, real: &Reachability, now: &Snapshot) {
        let (order, new) = (now.drill().cloned(), now.new_drill().cloned());
        if let Some(order) = &new {
            self.node
                .reconciler
                .observe(Observation::DrillStarted(order.clone()));
        }
        if self.running.as_ref().map(Drill::order) != order.as_ref() {
            self.end("it was deleted");
        }
        if let Some(order) = new.filter(|_| self.running.is_none()) {
            warn!(
                cluster = &*order.cluster,
                seconds = order.duration_seconds,
                "drill started: services on this node treat the cluster as dead; `clustermesh delete drill CLUSTER` ends it early"
            );
            self.active
                .get_or_create(&label("cluster", &order.cluster))
                .set(1);
            let before = self
                .node
                .reconciler
                .read(|model| model.usage_of(&order.cluster, model.actual()));
            self.running = Some(Drill::new(
                order,
                real,
                before.unwrap_or_default(),
                self.clock.now_ms(),
            ));
        }
        if let Some(drill) = &mut self.running {
            let mut targets = now.reachability_targets();
            targets.retain(|of| {
                !now.is_large_mesh() || (of.is_needed && *of.name.cluster == *drill.order().cluster)
            });
            drill.set_targets(&targets, self.clock.now_ms());
            self.publish();
        }
    }

    /// Advances the drill. Returns how long the next call can wait, milliseconds.
    pub(super) fn poll(&mut self) -> u64 {
        let now_ms = self.clock.now_ms();
        if let Some(drill) = &mut self.running {
            if drill.is_over(now_ms) {
                self.end("its time is over");
            } else if drill.poll(now_ms) {
                self.publish();
            }
        }
        self.running
            .as_ref()
            .map_or(u64::MAX, |drill| drill.pause_ms(now_ms))
    }

    fn publish(&mut self) {
        let Some(drill) = &mut self.running else {
            return;
        };
        let reconciler = &self.node.reconciler;
        reconciler.observe(Observation::DrilledNodes(drill.dead()));
        let now_ms = self.clock.now_ms();
        if let Some(usage) =
            reconciler.read(|model| model.usage_of(&drill.order().cluster, model.actual()))
        {
            drill.observe(usage, now_ms);
        }
        let report = drill.report();
        self.set_report(Some(report));
    }

    /// Ends the drill, if one is running. Its backends return at once.
    pub(super) fn end(&mut self, cause: &str) {
        let Some(drill) = self.running.take() else {
            return;
        };
        self.node
            .reconciler
            .observe(Observation::DrilledNodes(DeadNodes::default()));
        self.active.clear();
        self.set_report(None);
        let report = drill.report();
        info!(
            cluster = &*drill.order().cluster,
            cause,
            recovery_ms = report.recovery_ms,
            stranded = report.stranded.join(", "),
            "drill ended"
        );
    }

    fn set_report(&self, report: Option<DrillReport>) {
        if self.report.send_replace(report.clone()) != report {
            self.node.inputs.report_again();
        }
    }
}

//! The task that owns the agent's registry of conditions. It only reads snapshots and results, so no failover waits for it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_conditions::catalogue::agent::{KERNEL_WRITE_FAILS, RECORD_STREAM_BROKEN};
use clustermesh_conditions::catalogue::in_force::{
    POD_ISOLATED, POD_NOT_RECORDED, POD_OUTSIDE_CIDR,
};
use clustermesh_conditions::catalogue::steps;
use clustermesh_conditions::{Collected, Condition, Conditions, Gauges, Now, Registry, node_state};
use clustermesh_node_core::policy::IDENTITY_ORPHAN;
use clustermesh_process::clock::unix_ms;
use clustermesh_process::step::{self, Purpose};
use clustermesh_process::tick::coming_tick;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use crate::base::metrics::metrics;
use crate::base::state::StoredEndpoint;
use crate::contract::node::Node;
use crate::endpoints::Endpoints;

/// Changes within this time are collected together.
const GATHER: Duration = Duration::from_millis(250);
/// Interval while a condition is pending. Grace periods are whole seconds.
const PENDING_EVERY: Duration = Duration::from_secs(1);
/// Interval for the conditions whose change wakes nobody.
const BACKSTOP_EVERY: Duration = Duration::from_secs(5);
/// Further callers wait.
const REQUESTS_MAX: usize = 16;

metrics! {
    /// Metrics of conditions.
    pub struct ConditionMetrics in "clustermesh_node" {
        /// Conditions of this node that have outlasted their grace period, by `code` and `severity`; `clustermesh-node status` names them
        conditions: Gauges,
    }
}

/// Asks the task. Clones share it.
#[derive(Clone)]
pub struct Collector(mpsc::Sender<oneshot::Sender<Collected>>);

impl Collector {
    /// Returns it with its task, which never ends.
    pub fn start(
        node: Node,
        endpoints: Arc<Endpoints>,
        metrics: ConditionMetrics,
    ) -> (Self, impl Future<Output = ()>) {
        let (sender, requests) = mpsc::channel(REQUESTS_MAX);
        (Self(sender), run(node, endpoints, metrics, requests))
    }

    /// Collects after this call has begun. So the result has the refusals of every revision that the caller has seen.
    pub async fn collect(&self) -> anyhow::Result<Collected> {
        let (sender, answer) = oneshot::channel();
        // A failure drops the sender.
        let _ = self.0.send(sender).await;
        answer.await.context("the agent ends")
    }
}

async fn run(
    node: Node,
    endpoints: Arc<Endpoints>,
    metrics: ConditionMetrics,
    mut requests: mpsc::Receiver<oneshot::Sender<Collected>>,
) {
    let mut registry = Registry::new(metrics.conditions);
    let (mut changes, started) = (node.inputs.applied(), Instant::now());
    let (mut due, mut is_gathering, mut last) = (started, false, Conditions::default());
    loop {
        let caller = tokio::select! {
            Some(caller) = requests.recv() => Some(caller),
            () = sleep_until(due) => None,
            Ok(()) = changes.changed(), if !is_gathering => {
                (due, is_gathering) = (due.min(Instant::now() + GATHER), true);
                continue;
            }
        };
        let refused = changes.borrow_and_update().refused.clone();
        let (mut found, mut unnamed) = (Vec::new(), refused.clone());
        for problem in node
            .reconciler
            .read(|now| now.problems())
            .unwrap_or_default()
        {
            found.push(node_state::of_problem(&problem));
            unnamed
                .entry(problem.reason)
                .and_modify(|count| *count = count.saturating_sub(1));
        }
        find(&node, &endpoints, &mut found);
        let now = Now {
            monotonic: started.elapsed(),
            unix_ms: unix_ms().cast_signed(),
        };
        let all = Conditions {
            entries: found.clone(),
            omitted: unnamed.values().sum(),
        };
        let list = registry.update(all, now);
        let has_pending = list.entries.iter().any(|entry| entry.pending);
        let next = if has_pending {
            Instant::now() + PENDING_EVERY
        } else {
            coming_tick(BACKSTOP_EVERY)
        };
        (due, is_gathering) = (next, false);
        if list != last {
            last.clone_from(&list);
            node.inputs.report_again();
        }
        let collected = Collected {
            found,
            list,
            refused,
        };
        if let Some(caller) = caller {
            // It may have given up.
            let _ = caller.send(collected);
        }
    }
}

/// Adds everything but the model's refusals.
fn find(node: &Node, endpoints: &Endpoints, found: &mut Vec<Condition>) {
    node.findings.add_to(found);
    found.extend(step::failing().into_iter().map(of_step));
    // The file is absent until something fails, and without Kubernetes.
    let of_sidecar =
        std::fs::read_to_string(node.config.state_dir.join(step::SIDECAR_FILE)).unwrap_or_default();
    found.extend(
        of_sidecar
            .lines()
            .map(|cause| steps::SIDECAR_FAILS.raise("", cause)),
    );
    if !*node.signals.connected.borrow() {
        // The missing session explains the first, and outdates the second.
        found.retain(|held| !RECORD_STREAM_BROKEN.matches(held) && !POD_NOT_RECORDED.matches(held));
        let failure = node.signals.session_failure.borrow().clone();
        found.push(failure.unwrap_or_else(node_state::no_session_yet));
    }
    if node.reconciler.has_missed() {
        found.push(KERNEL_WRITE_FAILS.raise(
            "",
            "cannot write all entries of the eBPF maps; the agent's log names the map",
        ));
    }
    let pods = node.pods.borrow().clone();
    found.extend(pods.iter().filter_map(|pod| of_pod(node, pod)));
    found.extend(endpoints.lost());
    for feature in node.features.all() {
        feature.conditions(found);
    }
}

fn of_step((purpose, cause): (Purpose, String)) -> Condition {
    let kind = match purpose {
        Purpose::Export => steps::EXPORT_FAILS,
        Purpose::Store => steps::STATE_NOT_STORED,
        Purpose::KernelFeature => steps::KERNEL_FEATURE_MISSING,
        Purpose::KernelWrite => KERNEL_WRITE_FAILS,
        Purpose::Listen => steps::PORT_UNAVAILABLE,
        Purpose::Resolver => steps::VM_RESOLVER_FAILS,
        Purpose::EgressSync => steps::EGRESS_SYNC_FAILS,
        Purpose::Limit => steps::LIMIT_REACHED,
        Purpose::Certificate => steps::CERTIFICATE_UNUSABLE,
        Purpose::Accept => steps::PORT_FULL,
        Purpose::Enrol | Purpose::Task => steps::TASK_FAILS,
    };
    kind.raise("", cause)
}

/// Why a pod no longer fits the store.
pub(super) fn of_pod(node: &Node, pod: &StoredEndpoint) -> Option<Condition> {
    let cidrs = node
        .signals
        .facts
        .borrow()
        .as_ref()
        .map(|facts| (facts.pod_cidr_v4, facts.pod_cidr_v6));
    let (kind, cause) = if cidrs.is_some_and(|(v4, v6)| pod.address_outside(v4, v6).is_some()) {
        (
            POD_OUTSIDE_CIDR,
            "its address is no longer this node's; restart it",
        )
    } else if pod.identity == IDENTITY_ORPHAN {
        (
            POD_ISOLATED,
            "the store has lost its Workload; apply that again",
        )
    } else {
        return None;
    };
    Some(kind.raise(format!("pod {}", pod.workload()), cause))
}

//! Gives running pods the identities that their workloads have now.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use clustermesh_node_core::policy::IDENTITY_ORPHAN;
use clustermesh_node_core::{Observation, Snapshot};
use clustermesh_process::step::{Purpose, Step};
use tokio::time::sleep;
use tracing::warn;

use crate::base::state::StoredEndpoint;
use crate::contract::inputs::{Input, Topic};
use crate::contract::node::Node;
use crate::contract::reconciler::RETRY_AFTER;
use crate::endpoints::Endpoints;
use crate::kernel::open_connections::prepare_for_policies;

/// Follows the workloads.
pub async fn run(node: Node, endpoints: Arc<Endpoints>, mut input: Input) {
    let step = Step::new(
        Purpose::KernelWrite,
        "cannot update the identities of this node's pods",
    );
    loop {
        input.changed().await;
        let pass = input.begin();
        // The end of a listing counts as another change.
        let Some(snapshot) = node.reconciler.read(Snapshot::clone) else {
            continue;
        };
        let pods = node.pods.borrow().clone();
        let states = pods
            .iter()
            .filter_map(|pod| Some((pod.workload(), state_of(&snapshot, pod)?)));
        let states: HashMap<_, _> = states.collect();
        let reused = snapshot.retained().reused().clone();
        drop(snapshot);
        // The workloads may change again meanwhile, and these identities must keep their policies all the same.
        let next = states.values().map(|(identity, _)| *identity).collect();
        node.reconciler.observe(Observation::NextIdentities(next));
        let is_relabelled = |pod: &StoredEndpoint| {
            states
                .get(&pod.workload())
                .is_some_and(|of| of.0 != pod.identity)
        };
        if pods.iter().any(is_relabelled) && !wait_for_policies(&node).await {
            continue;
        }
        let refreshed = async {
            let is_paused = pods.iter().any(|pod| pod.is_chained && is_relabelled(pod));
            let prepare =
                || prepare_for_policies(&node.maps, &node.settings, &node.pods, is_relabelled);
            let _pause = is_paused.then(prepare).transpose()?;
            endpoints.refresh(|name| states.get(name).copied()).await
        };
        match refreshed.await {
            Ok(()) => {
                node.reconciler.observe_all(vec![
                    Observation::NextIdentities(BTreeSet::new()),
                    Observation::Relabelled(reused),
                ]);
                input.finish(pass);
                step.clear();
            }
            Err(error) => {
                step.fail(error);
                sleep(RETRY_AFTER).await;
                input.retry();
            }
        }
    }
}

/// Returns the identity that a pod should have, and whether it has a sidecar.
fn state_of(snapshot: &Snapshot, pod: &StoredEndpoint) -> Option<(u32, bool)> {
    let workload = pod.workload();
    let known = snapshot
        .workload(&workload)
        .and_then(|of| Some((of.identity?, of.has_sidecar)));
    if known.is_some() || !snapshot.retained().reused().contains(&pod.identity) {
        return known;
    }
    warn!(
        %workload,
        "the store has lost this pod's Workload and reused its identity; the pod is isolated until the Workload is applied again"
    );
    Some((IDENTITY_ORPHAN, false))
}

/// Waits until the kernel has all policies of the present snapshot. Returns false if a listing runs.
async fn wait_for_policies(node: &Node) -> bool {
    let mut compiled = node.inputs.subscribe(&[Topic::Policies]);
    let version = node.reconciler.read(|now| now.policy_job().version);
    let written = |now: &Snapshot| now.has_policies_in_force().then(|| now.policies_written());
    while node.reconciler.read(written).flatten() < version && compiled.changed().await.is_ok() {}
    version.is_some()
}

//! Probes the nodes of peers whose addresses lie in a network of this node, until one answers there.

use std::time::Duration;

use clustermesh_api::v1::Problem;
use clustermesh_node_core::model::UnprovenNode;
use clustermesh_node_core::refused::Reason;
use clustermesh_node_core::{Observation, Snapshot};
use clustermesh_process::Drain;
use rand::seq::SliceRandom as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use crate::base::state::SHARED_NETWORKS_FILE;
use crate::contract::inputs::Topic;
use crate::contract::node::Node;
use crate::kernel::mesh_echo::MeshEcho;

const PROBES_MAX: usize = 16;
/// A round lasts this long. It starts short, because a shared network is the usual case.
const ROUND_MIN: Duration = Duration::from_millis(50);
const ROUND_MAX: Duration = Duration::from_secs(2);

fn problem(model: &Snapshot) -> Option<Problem> {
    let first = model.unproven_nodes().next()?;
    let ((cluster, node), (_, network)) = (model.node_at(first.index)?, first.shares);
    let object = format!("address {} of node {cluster}/{node}", first.address);
    let detail = format!(
        "it stays external until a node of {cluster} answers in our network {network}; if the networks differ, connect through an entry point"
    );
    Some(Problem::new(
        Reason::AddressConflict.name(),
        object,
        &detail,
    ))
}

/// `shown` gets a problem once the first rounds have had no answer.
pub(super) async fn run(node: Node, shown: watch::Sender<Option<Problem>>, drain: Drain) {
    tokio::select! {
        () = follow(&node, &shown) => {}
        () = drain.draining() => {}
    }
}

async fn follow(node: &Node, shown: &watch::Sender<Option<Problem>>) {
    let mut changes = node.inputs.subscribe(&[Topic::Mesh]);
    let (mut stored, mut round) = (None, ROUND_MIN);
    loop {
        let read = node
            .reconciler
            .read(|now| Some((now.shared_networks()?, Vec::from_iter(now.unproven_nodes()))));
        if let Some((mut shared, unproven)) = read.flatten() {
            let is_done = unproven.is_empty();
            if !is_done {
                shared.extend(
                    first_answer(node, unproven, round)
                        .await
                        .map(|of| of.shares),
                );
                round = ROUND_MAX.min(2 * round);
            }
            if stored.as_ref() != Some(&shared) {
                node.files
                    .write_behind(SHARED_NETWORKS_FILE, shared.clone());
                node.reconciler
                    .observe(Observation::SharedNetworks(shared.clone()));
                stored = Some(shared);
            }
            let found = node
                .reconciler
                .read(problem)
                .flatten()
                .filter(|_| round == ROUND_MAX);
            if shown.send_replace(found.clone()) != found {
                node.inputs.report_again();
                if let Some(Problem { object, detail, .. }) = found {
                    warn!("{object}: {detail}");
                }
            }
            if !is_done {
                continue;
            }
        }
        round = ROUND_MIN;
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Each round has a new token, so a late answer is never taken for another node's.
async fn first_answer(
    node: &Node,
    mut nodes: Vec<UnprovenNode>,
    within: Duration,
) -> Option<UnprovenNode> {
    let (echo, deadline) = (MeshEcho::open(|_, _| {}), Instant::now() + within);
    nodes.shuffle(&mut rand::rng());
    // A node sees the token, and could answer with another sequence number. So one round proves one fact.
    let asked = nodes.first()?.clone();
    for other in nodes
        .iter()
        .filter(|of| of.shares == asked.shares)
        .take(PROBES_MAX)
    {
        echo.ask(other.target, 0, node.signals.own_pod_cidrs());
    }
    tokio::select! {
        Some(_) = echo.answer() => Some(asked),
        () = sleep_until(deadline) => None,
    }
}

//! Probes native routing to the nodes that wait for it in the tunnel.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::settings::ROUTING_PENDING;
use clustermesh_ebpf::abi::{NATIVE_PROBE_BYTES, NATIVE_PROBE_SEQUENCE};
use clustermesh_node_core::health::reachability::NodeName;
use clustermesh_node_core::{Observation, Snapshot};
use clustermesh_process::Drain;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::mismatches::{FURTHER_NODES, NAMED_MAX};
use crate::contract::findings::Findings;
use crate::contract::inputs::Topic;
use crate::contract::node::Node;
use crate::kernel::mesh_echo::{MeshEcho, leads_into_the_mesh};

/// Nodes that are probed at once.
const PROBES_MAX: usize = 16;
const ANSWER_WAIT: Duration = Duration::from_secs(1);
/// Shortest time between two passes. Each reads all nodes, so a large mesh has the longer one.
const PAUSES: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(10)];

pub(super) async fn run(node: Node, findings: Findings, drain: Drain) {
    tokio::select! {
        () = follow(&node, &findings) => {}
        () = drain.draining() => {}
    }
}

async fn follow(node: &Node, findings: &Findings) {
    let mut changes = node.inputs.subscribe(&[Topic::Nodes]);
    loop {
        let read = node.reconciler.read(|now| {
            let awaited = now.awaited_routes();
            findings.replace("native routes", conditions(now, &awaited));
            (awaited, now.is_large_mesh())
        });
        let (awaited, is_large) = read.unwrap_or_default();
        for batch in awaited.chunks(PROBES_MAX) {
            let mut probes = Vec::new();
            for (name, addresses) in batch {
                probes.push(async move { answers(node, addresses).await.then(|| name.clone()) });
            }
            let proven = join_all(probes).await.into_iter().flatten().collect();
            node.reconciler.observe(Observation::ProvenRoutes(proven));
        }
        // The node map has the results now. A pair that returns to the tunnel needs a new proof.
        node.reconciler
            .observe(Observation::ProvenRoutes(BTreeSet::new()));
        sleep(PAUSES[usize::from(is_large)]).await;
        if awaited.is_empty() && changes.changed().await.is_err() {
            return;
        }
    }
}

/// A dead node says nothing about the routes, and has its own condition.
fn conditions(now: &Snapshot, awaited: &[(NodeName, Vec<IpAddr>)]) -> Vec<Condition> {
    let cause = "no answer to a natively routed probe, so the traffic still uses the tunnel";
    let living = awaited.iter().filter(|(_, addresses)| {
        !addresses
            .iter()
            .any(|address| now.is_on_dead_node(*address))
    });
    let objects = living
        .take(NAMED_MAX + 1)
        .enumerate()
        .map(|(place, (name, _))| match place {
            NAMED_MAX => FURTHER_NODES.to_owned(),
            _ => format!("node {}/{}", name.cluster, name.node),
        });
    objects
        .map(|object| ROUTING_PENDING.raise(object, cause))
        .collect()
}

/// Whether each address of a family that this node's pods have answers.
async fn answers(node: &Node, addresses: &[IpAddr]) -> bool {
    let own = node.signals.own_pod_cidrs();
    for &address in addresses {
        if own
            .iter()
            .flatten()
            .all(|cidr| cidr.is_ipv4() != address.is_ipv4())
        {
            continue;
        }
        // Each probe has a token of its own, so no node can answer for another.
        let echo = MeshEcho::open(|_, _| {});
        let is_sent = leads_into_the_mesh(address, own)
            && echo.send(address, NATIVE_PROBE_BYTES, NATIVE_PROBE_SEQUENCE);
        if !is_sent || !matches!(timeout(ANSWER_WAIT, echo.answer()).await, Ok(Some(_))) {
            return false;
        }
    }
    own.iter().any(Option::is_some)
}

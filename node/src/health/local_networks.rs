//! Probes the nodes of peers whose addresses lie in a network of this node, until one answers there.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::in_force::LOCAL_ADDRESS_CONFLICT;
use clustermesh_node_core::model::{ForeignHosts, SharedNetwork, UnprovenAddress};
use clustermesh_node_core::{Observation, Snapshot};
use clustermesh_process::Drain;
use clustermesh_process::step::{Purpose, Step};
use rand::seq::SliceRandom as _;
use tokio::time::{Instant, sleep_until};

use super::closed_ports;
use crate::base::state::SHARED_NETWORKS_FILE;
use crate::contract::findings::Findings;
use crate::contract::inputs::Topic;
use crate::contract::node::Node;
use crate::kernel::mesh_echo::MeshEcho;

const PROBES_MAX: usize = 16;
/// A round lasts this long. It starts short, because a shared network is the usual case.
const ROUND_MIN: Duration = Duration::from_millis(50);
const ROUND_MAX: Duration = Duration::from_secs(2);
/// A host of the local network refuses a datagram within this time.
const REFUSAL_WAIT: Duration = Duration::from_millis(200);

fn problem(model: &Snapshot) -> Option<Condition> {
    let unproven = model.unproven_addresses().filter(|of| of.target.is_some());
    // An address that is taken from the local network may be an outage.
    let first = unproven.min_by_key(|of| of.is_external)?;
    let ((cluster, node), (_, network)) = (model.node_at(first.index)?, first.shares);
    let object = format!("address {} of node {cluster}/{node}", first.address);
    let state = match first.is_external {
        true => "it stays external until a node",
        false => {
            "a local host with it is cut off, because nothing may go there unencrypted, and no node"
        }
    };
    let detail = format!(
        "{state} of {cluster} answers in our network {network}; if the networks differ, connect through an entry point"
    );
    Some(LOCAL_ADDRESS_CONFLICT.raise(object, detail))
}

/// `shown` gets a problem once the first rounds have had no answer.
pub(super) async fn run(node: Node, shown: Findings, drain: Drain) {
    tokio::select! {
        () = follow(&node, &shown) => {}
        () = drain.draining() => {}
    }
}

async fn follow(node: &Node, shown: &Findings) {
    let mut changes = node.inputs.subscribe(&[Topic::Mesh]);
    let mut hosts = ForeignHosts::new(node.config.tunnel_port);
    let (mut stored, mut round) = (None, ROUND_MIN);
    let step = Step::new(
        Purpose::Task,
        "cannot probe local hosts with the addresses of peers' nodes; pods do not reach them",
    );
    loop {
        let read = node.reconciler.read(|now| {
            let unproven = now.unproven_addresses();
            let unproven = unproven.filter(|of| of.target.is_some() || of.ports.is_some());
            Some((now.local_facts()?.clone(), Vec::from_iter(unproven)))
        });
        if let Some((facts, mut unproven)) = read.flatten() {
            if stored.as_ref() != Some(&facts) {
                node.files.write_behind(SHARED_NETWORKS_FILE, facts.clone());
                stored = Some(facts);
                node.signals.hello_changes.send_replace(());
            }
            let found = node
                .reconciler
                .read(problem)
                .flatten()
                .filter(|_| round == ROUND_MAX);
            shown.replace("local networks", found);
            unproven.shuffle(&mut rand::rng());
            let deadline = Instant::now() + round;
            let find_hosts = async {
                let closed = refused(hosts.questions(&unproven)).await;
                step.note(&closed);
                let found = hosts.conclude(&unproven, &closed.unwrap_or_default());
                node.reconciler.observe(Observation::ForeignHosts(found));
            };
            let find_peer = async {
                match first_answer(node, &unproven, deadline).await {
                    Some(shared) => _ = node.reconciler.observe(Observation::PeerAnswered(shared)),
                    None if unproven.is_empty() => {}
                    None => sleep_until(deadline).await,
                }
            };
            tokio::join!(find_hosts, find_peer);
            if !unproven.is_empty() {
                round = ROUND_MAX.min(2 * round);
                continue;
            }
        }
        round = ROUND_MIN;
        if changes.changed().await.is_err() {
            return;
        }
    }
}

async fn refused(asked: BTreeSet<SocketAddr>) -> io::Result<BTreeSet<SocketAddr>> {
    if asked.is_empty() {
        return Ok(asked);
    }
    tokio::task::spawn_blocking(move || closed_ports::among(&asked, REFUSAL_WAIT)).await?
}

/// Each round has a new token, so a late answer is never taken for another node's.
async fn first_answer(
    node: &Node,
    unproven: &[UnprovenAddress],
    deadline: Instant,
) -> Option<SharedNetwork> {
    // A node sees the token, and could answer with another sequence number. So one round proves one fact.
    let asked = &unproven.iter().find(|of| of.target.is_some())?.shares;
    let echo = MeshEcho::open(|_, _| {});
    let others = unproven.iter().filter(|of| of.shares == *asked);
    for target in others.filter_map(|of| of.target).take(PROBES_MAX) {
        echo.ask(target, 0, node.signals.own_pod_cidrs());
    }
    tokio::select! {
        Some(_) = echo.answer() => Some(asked.clone()),
        () = sleep_until(deadline) => None,
    }
}

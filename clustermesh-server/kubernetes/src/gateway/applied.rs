//! Asks the server whether the nodes have applied the Gateways whose `Programmed` is held back.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use clustermesh_api::manifest::{ManifestKind, StoredManifest};
use clustermesh_client::{Client, ClientError};
use clustermesh_kubernetes_core::gateway::applied::{Awaited, Outcomes, WAITING, hold_back};
use clustermesh_kubernetes_core::gateway::{Action, Planner, State};
use clustermesh_kubernetes_core::objects::Key;
use clustermesh_process::{Backoff, TaskGroup};
use clustermesh_rpc::v1::{MeshStatusResponse, NodeStatus, node_status};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::writer::Store;

const POLLS: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// Limit of the nodes that a message names.
const NAMED_MAX: usize = 4;

/// Asks the server about the Gateways that wait.
pub struct Applied {
    awaited: watch::Sender<Awaited>,
    outcomes: watch::Receiver<Outcomes>,
}

impl Applied {
    pub fn start(store: Store, tasks: &mut TaskGroup) -> Self {
        let (awaited, asked) = watch::channel(Awaited::new());
        let (answers, outcomes) = watch::channel(Outcomes::new());
        tasks.spawn_finite("gateways-applied", poll(store, asked, answers));
        Self { awaited, outcomes }
    }

    /// Waits until a new plan may have other conditions.
    pub async fn changed(&mut self) {
        if self.outcomes.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Returns the actions of the gateways' plan that may be performed now.
    pub fn hold_back(&self, state: &State, planner: &Planner) -> Vec<Action> {
        let mut plan = planner.gateways();
        let new = hold_back(state, &mut plan, &self.outcomes.borrow());
        self.awaited
            .send_if_modified(|held| std::mem::replace(held, new) != *held);
        plan.actions
    }
}

async fn poll(
    mut store: Store,
    mut asked: watch::Receiver<Awaited>,
    answers: watch::Sender<Outcomes>,
) {
    let (mut targets, mut backoff) = (Targets::new(), POLLS);
    loop {
        let awaited = asked.borrow_and_update().clone();
        targets.retain(|key, target| awaited.get(key) == Some(&target.manifest));
        let status = match awaited.is_empty() {
            true => Ok(MeshStatusResponse::default()),
            false => look(store.client(), &awaited, &mut targets).await,
        };
        if status.is_err() {
            store.look_again().await;
        }
        let outcomes = awaited.iter().map(|(key, manifest)| {
            let outcome = match (&status, targets.get(key)) {
                (Err(error), _) => Err(format!("cannot ask the cluster's server: {error}")),
                (Ok(status), Some(target)) => target.outcome(status),
                (Ok(_), None) => Err(WAITING.to_owned()),
            };
            (key.clone(), (manifest.clone(), outcome))
        });
        let outcomes: Outcomes = outcomes.collect();
        answers.send_if_modified(|held| std::mem::replace(held, outcomes) != *held);
        tokio::select! {
            changed = asked.changed() => match changed {
                Ok(()) => backoff.reset(),
                Err(_) => return,
            },
            () = sleep(backoff.pause()), if !awaited.is_empty() => {}
        }
    }
}

/// The revision that the nodes of a gateway must reach.
struct Target {
    manifest: Bytes,
    nodes: Vec<String>,
    store_id: u64,
    revision: i64,
}

type Targets = BTreeMap<Key, Target>;

/// Gives a target to each manifest that the store has. It is the store's revision, not the manifest's own, so that it covers the
/// gateway's address and the routes that came with it.
async fn look(
    client: &Client,
    awaited: &Awaited,
    targets: &mut Targets,
) -> Result<MeshStatusResponse, ClientError> {
    let (kind, mut stored) = (ManifestKind::ProxyGateway, Vec::new());
    for (key, manifest) in awaited.iter().filter(|of| !targets.contains_key(of.0)) {
        let found = client.get(kind.key(&key.namespace, &key.name).to_bytes());
        let found = found.await?.and_then(|kv| kind.decode(&kv.value).ok());
        if let Some(StoredManifest::ProxyGateway(gateway)) = found {
            let nodes = gateway.spec.nodes.clone();
            if StoredManifest::ProxyGateway(gateway)
                .into_manifest()
                .to_json()
                == *manifest
            {
                stored.push((key, manifest, nodes));
            }
        }
    }
    let status = client.mesh_status().await?;
    targets.retain(|_, target| target.store_id == status.store_id);
    for (key, manifest, nodes) in stored {
        let target = Target {
            manifest: manifest.clone(),
            nodes,
            store_id: status.store_id,
            revision: status.revision,
        };
        targets.insert(key.clone(), target);
    }
    Ok(status)
}

impl Target {
    /// Only nodes with a session count, so one that is down delays the condition until its session expires.
    fn outcome(&self, status: &MeshStatusResponse) -> Result<(), String> {
        let serves = |node: &&NodeStatus| {
            node.state() == node_status::State::Connected && self.nodes.contains(&node.node)
        };
        let lags = |node: &&NodeStatus| {
            !node.applied.iter().any(|source| {
                (&source.cluster, source.store_id) == (&status.cluster, self.store_id)
                    && source.revision >= self.revision
            })
        };
        let serving = Vec::from_iter(status.nodes.iter().filter(serves));
        if serving.is_empty() {
            return Err(
                "no node with a proxy has a connected agent; see `clustermesh status`".into(),
            );
        }
        let lagging = serving.into_iter().filter(lags).take(NAMED_MAX);
        match Vec::from_iter(lagging.map(|node| node.node.as_str())).join(", ") {
            names if names.is_empty() => Ok(()),
            names => Err(format!("{WAITING} for {names}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::SourceRevision;

    use super::*;

    #[test]
    fn only_connected_nodes_of_the_gateway_are_awaited() {
        let target = Target {
            manifest: Bytes::new(),
            nodes: ["n1", "n2", "never-joined"].map(str::to_owned).into(),
            store_id: 1,
            revision: 10,
        };
        let node = |name: &str, state: node_status::State, store_id, revision| NodeStatus {
            node: name.to_owned(),
            state: state.into(),
            applied: vec![SourceRevision {
                cluster: "east".to_owned(),
                store_id,
                revision,
            }],
            ..NodeStatus::default()
        };
        let (up, down) = (node_status::State::Connected, node_status::State::Stale);
        for (first, second, expected) in [
            (up, node("n2", up, 1, 11), None),
            (up, node("n2", up, 1, 9), Some("for n2")),
            (up, node("n2", up, 2, 99), Some("for n2")),
            (up, node("n2", down, 1, 9), None),
            (up, node("without-proxy", up, 1, 9), None),
            (down, node("n2", down, 1, 11), Some("no node")),
        ] {
            let status = MeshStatusResponse {
                cluster: "east".to_owned(),
                nodes: vec![node("n1", first, 1, 10), second],
                ..MeshStatusResponse::default()
            };
            match (target.outcome(&status), expected) {
                (Ok(()), None) => {}
                (Err(message), Some(part)) if message.contains(part) => {}
                other => panic!("{other:?}: {status:?}"),
            }
        }
    }
}

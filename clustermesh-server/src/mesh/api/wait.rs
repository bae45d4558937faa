//! `Wait`: until every node of this cluster holds, of each source cluster, the revision that it had at the start.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::keys::{Kind, RecordKey};
use clustermesh_api::limits::WAIT_MAX_MS;
use clustermesh_api::records::{Node, Session, SessionState};
use clustermesh_core::auth::Access;
use clustermesh_decisions::peering::imports::placeholders;
use clustermesh_decisions::{Kv, Reader as _};
use clustermesh_rpc::v1::{Laggard, SourceRevision, WaitProgress, WaitRequest};
use tokio::sync::mpsc;
use tokio::task::block_in_place;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::Shared;
use crate::mesh::agents::report::Report;
use crate::mesh::peering::effective;
use crate::mesh::reader::{LiveReader, StateReader};
use crate::store::Store;

/// Reports are looked at no more often than this.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);
/// And no more often than every so many times what a look takes: in a large cluster it reads thousands of nodes.
const LOOK_PAUSE_FACTOR: u32 = 10;
/// Without a report, the waiter hears of the state this often.
const SILENT_INTERVAL: Duration = Duration::from_secs(1);
/// A peer that did not say its revision is asked again after this.
const ASK_INTERVAL: Duration = Duration::from_millis(500);
/// Laggards named in one message.
const MAX_NAMED_LAGGARDS: usize = 1_000;

type Progress = mpsc::Sender<Result<WaitProgress, Status>>;

/// Runs one wait for as long as `asker` may read; `timeout_ms` 0 asks for the longest one.
pub(super) async fn run(
    shared: Arc<Shared>,
    asker: Store,
    request: WaitRequest,
    progress: Progress,
) {
    let WaitRequest {
        timeout_ms,
        ignore_peers,
    } = request;
    let limit = if timeout_ms == 0 {
        WAIT_MAX_MS
    } else {
        timeout_ms.min(WAIT_MAX_MS)
    };
    let deadline = Instant::now() + Duration::from_millis(limit.into());
    let waited = tokio::select! {
        waited = timeout_at(deadline, wait(&shared, ignore_peers, &progress)) => waited,
        refusal = asker.refused(|asker| asker.permit_records(Access::Read)) => Ok(Err(refusal)),
        () = shared.drain.draining() => Ok(Err(Status::unavailable("etcdserver: server stopped"))),
        () = progress.closed() => return,
    };
    if let Ok(Err(status)) = waited {
        // The waiter may have given up.
        let _ = progress.send(Err(status)).await;
    }
}

async fn wait(shared: &Shared, ignore_peers: bool, progress: &Progress) -> Result<(), Status> {
    wait_for_exclusions(shared, progress).await?;
    let own = SourceRevision {
        cluster: shared.settings.name.clone(),
        store_id: shared.store.cluster_id(),
        revision: shared.store.revision(),
    };
    let mut targets = vec![own];
    // A peer that cannot be asked stays in the way until it answers or the wait runs out: it is never dropped silently.
    let mut silent: BTreeMap<String, String> = shared
        .peers
        .all(&shared.store)
        .into_iter()
        .filter(|_| !ignore_peers)
        .map(|peer| (peer.cluster, String::new()))
        .collect();
    let mut changes = shared.registry.changes();
    let mut next_ask = Instant::now();
    loop {
        if !silent.is_empty() && Instant::now() >= next_ask {
            ask(shared, &mut silent, &mut targets).await;
            next_ask = Instant::now() + ASK_INTERVAL;
        }
        changes.mark_unchanged();
        let begun = Instant::now();
        let now = look(shared, &targets, &silent);
        let rest = LOOK_INTERVAL.max(begun.elapsed() * LOOK_PAUSE_FACTOR);
        let done = now.done;
        if progress.send(Ok(now)).await.is_err() || done {
            return Ok(());
        }
        if !ignore_peers {
            shared.peers.await_revisions();
        }
        let pause = if silent.is_empty() {
            SILENT_INTERVAL
        } else {
            ASK_INTERVAL
        };
        // The registry outlives this call.
        let _ = tokio::time::timeout(pause, changes.changed()).await;
        tokio::time::sleep(rest).await;
    }
}

/// The leader removes excluded backends from its copies of peers only after a policy is stored, so that revision comes later.
async fn wait_for_exclusions(shared: &Shared, progress: &Progress) -> Result<(), Status> {
    let config = effective::caught_up(&shared.store, &shared.current).await?;
    for peer in shared.peers.all(&shared.store) {
        let tie = config.members.ties.get(&peer.cluster).copied();
        let reader = LiveReader(&shared.store);
        while !block_in_place(|| placeholders(&reader, &peer.cluster, tie)).is_empty() {
            let reason = format!(
                "the copy of {} still has backends that no ServiceImportPolicy allows",
                peer.cluster
            );
            let pending = WaitProgress {
                laggards: vec![Laggard {
                    node: String::new(),
                    reason,
                }],
                ..WaitProgress::default()
            };
            // The caller ends this wait when the waiter has gone.
            _ = progress.send(Ok(pending)).await;
            tokio::time::sleep(ASK_INTERVAL).await;
        }
    }
    Ok(())
}

async fn ask(
    shared: &Shared,
    silent: &mut BTreeMap<String, String>,
    targets: &mut Vec<SourceRevision>,
) {
    let asked: Vec<String> = silent.keys().cloned().collect();
    let answers = futures_util::future::join_all(
        asked
            .iter()
            .map(|peer| shared.peers.present_revision(&shared.store, peer)),
    )
    .await;
    for (peer, answer) in asked.into_iter().zip(answers) {
        match answer {
            Ok(target) => {
                silent.remove(&peer);
                targets.push(target);
            }
            Err(reason) => {
                silent.insert(peer, reason);
            }
        }
    }
}

fn look(
    shared: &Shared,
    targets: &[SourceRevision],
    silent: &BTreeMap<String, String>,
) -> WaitProgress {
    let nodes = node_names(shared);
    let nodes_total = u32::try_from(nodes.len()).unwrap_or(u32::MAX);
    let mut lagging = 0;
    let mut laggards: Vec<Laggard> = silent
        .values()
        .map(|reason| Laggard {
            node: String::new(),
            reason: reason.clone(),
        })
        .collect();
    for node in nodes {
        let has_all = |report: &Report| targets.iter().all(|target| report.has_applied(target));
        if shared.registry.read(&node, has_all) == Some(true) {
            continue;
        }
        if laggards.len() < MAX_NAMED_LAGGARDS {
            let reason = shared.registry.read(&node, |report| lag(targets, report));
            let reason = reason.unwrap_or_else(|| Some(absence(shared, &node)));
            // It may have reported meanwhile.
            let Some(reason) = reason else {
                continue;
            };
            laggards.push(Laggard { node, reason });
        }
        lagging += 1;
    }
    WaitProgress {
        targets: targets.to_vec(),
        nodes_total,
        nodes_applied: nodes_total.saturating_sub(lagging),
        done: lagging == 0 && silent.is_empty(),
        laggards,
    }
}

/// All nodes on record. The key of a connected one spares decoding its record.
fn node_names(shared: &Shared) -> Vec<String> {
    let prefix = Kind::Nodes.state_prefix(&shared.settings.name);
    let records = shared
        .store
        .read(|state| StateReader(state).list(prefix.as_bytes()));
    let name = |kv: &Kv| {
        let keyed = str::from_utf8(&kv.key)
            .ok()
            .and_then(|key| key.strip_prefix(&*prefix));
        match keyed.filter(|name| shared.registry.is_open(name)) {
            Some(name) => Some(name.to_owned()),
            None => Node::decode(&kv.value).ok().map(|record| record.name),
        }
    };
    records.iter().filter_map(name).collect()
}

/// The reason for a node without a session.
fn absence(shared: &Shared, node: &str) -> String {
    let key = RecordKey::Session {
        node: node.to_owned(),
    };
    let record = shared
        .store
        .read(|state| StateReader(state).get(&key.to_bytes()));
    let session = record.and_then(|kv| Session::decode(&kv.value).ok());
    match session.filter(|session| session.state == SessionState::Stale) {
        Some(session) => format!(
            "stale since {} ms (Unix time): its agent is not connected",
            session.since_unix_ms
        ),
        None => "its agent is not connected".to_owned(),
    }
}

/// Why a connected node does not count as having applied; `None`: it has.
fn lag(targets: &[SourceRevision], report: &Report) -> Option<String> {
    let missing: Vec<String> = targets
        .iter()
        .filter(|target| !report.has_applied(target))
        .map(|target| {
            let held = report
                .applied
                .iter()
                .find(|source| source.cluster == target.cluster);
            match held {
                Some(held) if held.store_id == target.store_id => {
                    format!(
                        "has applied cluster {} up to revision {}, must reach {}",
                        target.cluster, held.revision, target.revision
                    )
                }
                _ => format!(
                    "has applied nothing from the current store of cluster {} yet, must reach revision {}",
                    target.cluster, target.revision
                ),
            }
        })
        .collect();
    let waits = match report.lagging_features.join(", ") {
        features if features.is_empty() => String::new(),
        features => format!(" (waits for {features}; see the agent's log)"),
    };
    (!missing.is_empty()).then(|| missing.join("; ") + &waits)
}

//! Answers which calls the nodes deny, here and at the peers.
//!
//! Any pod can cause denials at any rate, so they stay in memory and never enter the store.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_api::keys::Kind;
use clustermesh_api::limits::MAX_DENIALS_PER_CLUSTER;
use clustermesh_client::{Client, ClientError};
use clustermesh_core::auth::Access;
use clustermesh_decisions::Reader as _;
use clustermesh_decisions::services::denials::{accepted_from_peer, is_enforced_by, shown_to_peer};
use clustermesh_process::tick::tick;
use clustermesh_rpc::v1::{ClusterDenials, Denial, DenialsRequest, DenialsResponse, peer_status};
use prost::Message as _;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::{Code, Request, Status};

use super::traffic::view_of;
use super::{QUORUM_PATIENCE, Shared};
use crate::auth::Caller;
use crate::mesh::reader::LiveReader;
use crate::store::Store;

/// `troubleshoot` waits two seconds for the answers of all peers.
const OPERATOR_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A call waits this long for a change.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Pause after a failed call, and between two looks at the list of peers.
const RETRY_PAUSE: Duration = Duration::from_secs(3);
/// In a large and busy mesh, a replica looks for the changes of ten peers a second on average.
const PAUSE_PER_PEER: Duration = Duration::from_millis(100);
/// A peer's last answer outlasts an election there. Otherwise an intended denial would look like an outage.
const KEPT_FOR: Duration = Duration::from_secs(30);
const SILENT: &str = "its server does not answer";
const UNSUPPORTED: &str = "its server does not report denied calls";
/// All callers within this time share one pass over the nodes' reports.
const CACHED_FOR: Duration = Duration::from_millis(500);

/// Callers take turns at this lock, so together they occupy one thread.
pub(super) type Cache = Arc<Mutex<Reported>>;

/// The denials of this cluster's nodes.
#[derive(Debug, Default)]
pub(super) struct Reported {
    denials: Vec<Denial>,
    collected: Option<Instant>,
}

impl Reported {
    fn current(&mut self, shared: &Shared) -> &[Denial] {
        if self
            .collected
            .is_none_or(|time| time.elapsed() >= CACHED_FOR)
        {
            let (reader, own) = (LiveReader(&shared.store), &shared.settings.name);
            let prefix = Kind::Nodes.state_prefix(own);
            self.denials.clear();
            for record in reader.list(prefix.as_bytes()) {
                let node = String::from_utf8_lossy(&record.key[prefix.len()..]);
                let told = shared.registry.read(&node, |report| {
                    Some(report.policies.as_ref()?.denials.clone())
                });
                let told = told.flatten().into_iter().flatten();
                self.denials
                    .extend(told.filter(|denial| is_enforced_by(&reader, own, &node, denial)));
            }
            self.collected = Some(Instant::now());
        }
        &self.denials
    }
}

pub(super) async fn answer(
    shared: &Arc<Shared>,
    request: &Request<DenialsRequest>,
) -> Result<DenialsResponse, Status> {
    let caller = Caller::of(request)?;
    let store = shared.store.asked_by(request)?;
    let DenialsRequest {
        peers,
        known_digest,
    } = *request.get_ref();
    let peer = caller.peer().map(str::to_owned);
    let peer = peer.as_deref();
    if peer.is_none() {
        caller.check_access(Access::Read)?;
    }
    if known_digest != 0 {
        tokio::select! {
            changed = until_changed(shared, &store, peer, known_digest) => changed?,
            () = sleep(WAIT_MAX) => {}
            () = shared.drain.draining() => {}
        }
    }
    if peer.is_some() {
        // A new PeerView counts at once. `Unavailable` would make the peer drop the connection that carries its watch.
        store
            .linearize()
            .await
            .map_err(|status| Status::failed_precondition(status.message()))?;
    } else {
        store.linearize_within(QUORUM_PATIENCE).await?;
    }
    let own = shown(shared, &store, peer).await?;
    let (digest, mut clusters) = (digest(&own), vec![own]);
    if peers && peer.is_none() {
        clusters.extend(ask_all(shared).await);
    }
    Ok(DenialsResponse { clusters, digest })
}

/// This cluster's denials, as far as the peer or operator may see them.
async fn shown(
    shared: &Arc<Shared>,
    store: &Store,
    peer: Option<&str>,
) -> Result<ClusterDenials, Status> {
    let peer = if let Some(cluster) = peer {
        Some((cluster.to_owned(), view_of(store, cluster)?))
    } else {
        store.permit_records(Access::Read)?;
        None
    };
    let server = Arc::clone(shared);
    let mut reported = Arc::clone(&shared.denials).lock_owned().await;
    let pass = tokio::task::spawn_blocking(move || {
        let all = reported.current(&server);
        let Some((peer, view)) = &peer else {
            return Denial::bounded(all.iter().cloned(), MAX_DENIALS_PER_CLUSTER);
        };
        let limits = view.as_ref().map(crate::store::PeerView::limits);
        shown_to_peer(
            &LiveReader(&server.store),
            &server.settings.name,
            peer,
            limits,
            all,
        )
    });
    let denials = pass
        .await
        .map_err(|error| Status::internal(format!("cannot list the denied calls: {error}")))?;
    Ok(ClusterDenials {
        cluster: shared.settings.name.clone(),
        denials,
        problem: String::new(),
    })
}

fn digest(denials: &ClusterDenials) -> u64 {
    let mut hasher = DefaultHasher::new();
    denials.encode_to_vec().hash(&mut hasher);
    hasher.finish().max(1)
}

async fn until_changed(
    shared: &Arc<Shared>,
    store: &Store,
    peer: Option<&str>,
    known_digest: u64,
) -> Result<(), Status> {
    // At least the cache's lifetime, so that each look includes the report that has caused it.
    let pause = CACHED_FOR.max(shared.peers.clients().iter().map(|_| PAUSE_PER_PEER).sum());
    let mut reports = shared.registry.changes();
    loop {
        sleep(pause).await;
        let present = shown(shared, store, peer).await?;
        if digest(&present) != known_digest || reports.changed().await.is_err() {
            return Ok(());
        }
    }
}

/// Gives the monitor the denials of the peers. Never returns.
pub(super) async fn follow_peers(shared: &Arc<Shared>) {
    // Dropping a set ends its task.
    let mut followers = BTreeMap::<String, JoinSet<()>>::new();
    loop {
        tick(RETRY_PAUSE).await;
        let mut before = std::mem::take(&mut followers);
        before.retain(|_, task| task.try_join_next().is_none());
        for peer in shared.peers.all(&shared.store) {
            let task = before.remove(&peer.cluster).unwrap_or_else(|| {
                JoinSet::from_iter([follow(Arc::clone(shared), peer.cluster.clone())])
            });
            followers.insert(peer.cluster, task);
        }
        shared
            .monitor
            .services
            .peer_denials
            .lock()
            .retain(|peer, _| followers.contains_key(peer));
    }
}

/// Keeps one call to the peer open. Never returns.
async fn follow(shared: Arc<Shared>, peer: String) {
    let (told, mut known_digest, mut failing_since) =
        (&shared.monitor.services.peer_denials, 0, None);
    loop {
        let outcome = match synced_client(&shared, &peer) {
            Some(client) => ask(&client, known_digest, WAIT_MAX + RETRY_PAUSE).await,
            None => Err(SILENT),
        };
        let pause = match outcome {
            Ok(answer) => {
                (known_digest, failing_since) = (answer.digest, None);
                let denials = accepted_from_peer(&shared.settings.name, &peer, answer);
                told.lock().insert(peer.clone(), denials.into());
                CACHED_FOR
            }
            Err(problem) => {
                known_digest = 0;
                if failing_since.get_or_insert_with(Instant::now).elapsed() >= KEPT_FOR {
                    told.lock().remove(&peer);
                }
                if problem == UNSUPPORTED {
                    WAIT_MAX
                } else {
                    RETRY_PAUSE
                }
            }
        };
        sleep(pause).await;
    }
}

fn synced_client(shared: &Shared, name: &str) -> Option<Client> {
    let mut peers = shared.peers.all(&shared.store).into_iter();
    peers.find(|peer| peer.cluster == name && peer.state() == peer_status::State::Synced)?;
    let mut clients = shared.peers.clients().into_iter();
    Some(clients.find(|(peer, _)| peer == name)?.1)
}

async fn ask(
    client: &Client,
    known_digest: u64,
    limit: Duration,
) -> Result<DenialsResponse, &'static str> {
    match timeout(limit, client.next_denials(known_digest)).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(ClientError::Status { status, .. })) if status.code() == Code::Unimplemented => {
            Err(UNSUPPORTED)
        }
        Ok(Err(_)) | Err(_) => Err(SILENT),
    }
}

/// Asks all peers at the same time. Returns their answers in the order of their names.
async fn ask_all(shared: &Shared) -> Vec<ClusterDenials> {
    let mut asking = JoinSet::new();
    for (cluster, client) in shared.peers.clients() {
        let own = shared.settings.name.clone();
        asking.spawn(async move {
            let (denials, problem) = match ask(&client, 0, OPERATOR_TIMEOUT).await {
                Ok(answer) => (accepted_from_peer(&own, &cluster, answer), ""),
                Err(problem) => (Vec::new(), problem),
            };
            ClusterDenials {
                cluster,
                denials,
                problem: problem.to_owned(),
            }
        });
    }
    let mut answers = asking.join_all().await;
    answers.sort_by(|one, other| one.cluster.cmp(&other.cluster));
    answers
}

//! Answers which calls network policies drop, here and at the peers.
//!
//! Any pod can cause denials at any rate, so they stay in memory and never enter the store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_api::keys::Kind;
use clustermesh_api::limits::MAX_DENIALS_PER_CLUSTER;
use clustermesh_api::v1::{ClusterDenials, Denial, DenialsRequest, DenialsResponse, peer_status};
use clustermesh_client::{Client, ClientError};
use clustermesh_core::auth::Access;
use clustermesh_mesh::Reader as _;
use clustermesh_mesh::services::denials::{accepted_from_peer, is_enforced_by, shown_to_peer};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::{Code, Request, Status};

use super::traffic::view_of;
use super::{QUORUM_PATIENCE, Shared};
use crate::auth::Caller;
use crate::mesh::reader::LiveReader;

/// `troubleshoot` waits two seconds for the answers of all peers.
const OPERATOR_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Shortest pause between two questions to a peer.
const ASK_EVERY: Duration = Duration::from_secs(3);
/// In a large mesh, a replica asks ten peers a second on average.
const PAUSE_PER_PEER: Duration = Duration::from_millis(100);
/// Pause for a peer whose server lacks the call.
const UNSUPPORTED_PAUSE: Duration = Duration::from_secs(60);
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
    let peer = if let Some(cluster) = caller.peer() {
        // A new PeerView counts at once. `Unavailable` would make the peer drop the connection that carries its watch.
        store
            .linearize()
            .await
            .map_err(|status| Status::failed_precondition(status.message()))?;
        Some((cluster.to_owned(), view_of(&store, cluster)?))
    } else {
        caller.check_access(Access::Read)?;
        store.linearize_within(QUORUM_PATIENCE).await?;
        store.permit_records(Access::Read)?;
        None
    };
    let asks_peers = request.get_ref().peers && peer.is_none();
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
    let mut clusters = vec![ClusterDenials {
        cluster: shared.settings.name.clone(),
        denials,
        problem: String::new(),
    }];
    if asks_peers {
        clusters.extend(
            ask(
                &shared.settings.name,
                shared.peers.clients(),
                OPERATOR_TIMEOUT,
            )
            .await,
        );
    }
    Ok(DenialsResponse { clusters })
}

/// Gives the monitor the peers' answers. Never returns.
pub(super) async fn follow_peers(shared: &Shared) {
    let (mut pause, mut unsupported) = (ASK_EVERY, BTreeMap::<String, Instant>::new());
    loop {
        sleep(pause).await;
        unsupported.retain(|_, since| since.elapsed() < UNSUPPORTED_PAUSE);
        let mut synced = shared.peers.all(&shared.store);
        synced.retain(|peer| peer.state() == peer_status::State::Synced);
        let mut peers = shared.peers.clients();
        peers.retain(|(name, _)| {
            !unsupported.contains_key(name) && synced.iter().any(|peer| peer.cluster == *name)
        });
        pause = ASK_EVERY.max(peers.iter().map(|_| PAUSE_PER_PEER).sum());
        let answers = ask(&shared.settings.name, peers, ASK_EVERY).await;
        for answer in answers
            .iter()
            .filter(|answer| answer.problem == UNSUPPORTED)
        {
            unsupported.insert(answer.cluster.clone(), Instant::now());
        }
        shared.monitor.services.set_peer_denials(answers);
    }
}

/// Asks all peers at the same time. Returns their answers in the order of their names.
async fn ask(own: &str, peers: Vec<(String, Client)>, limit: Duration) -> Vec<ClusterDenials> {
    let mut asking = JoinSet::new();
    for (cluster, client) in peers {
        let own = own.to_owned();
        asking.spawn(async move {
            let (denials, problem) = match timeout(limit, client.denials(false)).await {
                Ok(Ok(answer)) => (accepted_from_peer(&own, &cluster, answer), ""),
                Ok(Err(ClientError::Status { status, .. }))
                    if status.code() == Code::Unimplemented =>
                {
                    (Vec::new(), UNSUPPORTED)
                }
                Ok(Err(_)) | Err(_) => (Vec::new(), "its server does not answer"),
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

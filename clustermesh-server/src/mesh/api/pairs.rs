//! Answers how the pairs of the mesh are. Peers are asked only when an operator asks, so an idle mesh sends nothing for it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_api::limits::MAX_PEERS;
use clustermesh_client::Client;
use clustermesh_conditions::pairs::{Ends, accepted_from_peer, bare, own_ends, shown_to_peer};
use clustermesh_core::auth::Access;
use clustermesh_rpc::v1::pair_end::State;
use clustermesh_rpc::v1::{
    ClusterPairs, MeshStatusResponse, PairsRequest, PairsResponse, PeerStatus, peer_status,
};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::{Request, Status};

use super::Shared;
use super::traffic::view_of;
use crate::auth::Caller;
use crate::mesh::conditions::PAUSE_MAX;
use crate::mesh::reader::LiveReader;

/// Time limit for a peer's answer. `status` waits that long for a peer that has just been lost.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// The result of an older pass over the conditions counts as unknown.
const AGE_MAX: Duration = PAUSE_MAX.saturating_mul(2);
const NOT_CONNECTED: &str = "this cluster is not connected to its server";
const SILENT: &str = "its server does not answer";
const UNSUPPORTED: &str = "its server does not report pairs";

/// This cluster's ends at the last pass over the conditions. A peer's call starts no pass, which is costly in a large cluster.
#[derive(Debug, Default)]
pub(super) struct Judged(Mutex<Option<(Instant, Arc<Ends>)>>);

impl Judged {
    pub(super) fn update(&self, status: &MeshStatusResponse) {
        let ends = Arc::new(own_ends(status));
        *self.0.lock() = Some((Instant::now(), ends));
    }

    /// One end for each present peer. A peer that was added or lost since the pass is unknown.
    fn ends(&self, peers: &[PeerStatus]) -> Ends {
        let last = self.0.lock().clone();
        let last = last.filter(|(time, _)| time.elapsed() < AGE_MAX);
        let ends = peers.iter().map(|peer| {
            let end = last.as_ref().and_then(|(_, ends)| ends.get(&peer.cluster));
            let is_synced = peer.state() == peer_status::State::Synced;
            let end = end.filter(|end| is_synced || end.state() != State::Ok);
            let end = end.cloned().unwrap_or_else(|| bare(State::Unknown));
            (peer.cluster.clone(), end)
        });
        ends.collect()
    }
}

pub(super) async fn answer(
    shared: &Shared,
    request: Request<PairsRequest>,
) -> Result<PairsResponse, Status> {
    let asker = Caller::of(&request)?.peer().map(str::to_owned);
    let clusters = match asker {
        Some(asker) => vec![for_peer(shared, &asker, request).await?],
        None => {
            shared.permit(&request, Access::Read).await?;
            for_operator(shared).await
        }
    };
    Ok(PairsResponse { clusters })
}

async fn for_peer(
    shared: &Shared,
    asker: &str,
    request: Request<PairsRequest>,
) -> Result<ClusterPairs, Status> {
    let store = shared.store.asked_by(&request)?;
    let asked = request.into_inner().clusters;
    if asked.len() > MAX_PEERS + 1 {
        return Err(Status::invalid_argument(format!(
            "the call names {} clusters; the limit is the caller and {MAX_PEERS} peers",
            asked.len()
        )));
    }
    // A new PeerView counts at once. `Unavailable` would make the peer drop the connection that carries its watch.
    store
        .linearize()
        .await
        .map_err(|status| Status::failed_precondition(status.message()))?;
    let has_view = view_of(&store, asker)?.is_some();
    let ends = shared.pairs.ends(&shared.peers.all(&shared.store));
    let roster = clustermesh_decisions::roster::stored(&LiveReader(&shared.store));
    Ok(ClusterPairs {
        cluster: shared.settings.name.clone(),
        ends: shown_to_peer(&ends, &roster, asker, has_view, asked),
        problem: String::new(),
    })
}

async fn for_operator(shared: &Shared) -> Vec<ClusterPairs> {
    let peers = shared.peers.all(&shared.store);
    let own = ClusterPairs {
        cluster: shared.settings.name.clone(),
        ends: shared.pairs.ends(&peers),
        problem: String::new(),
    };
    let names = BTreeSet::from_iter(own.ends.keys().chain([&own.cluster]).cloned());
    let (names, clients) = (&names, &shared.peers.clients());
    let asking = peers.into_iter().map(|peer| async move {
        let is_connected = matches!(
            peer.state(),
            peer_status::State::Synced | peer_status::State::Syncing
        );
        let told = match clients.iter().find(|(name, _)| *name == peer.cluster) {
            Some((_, client)) if is_connected => ask(client, names).await,
            _ => Err(NOT_CONNECTED),
        };
        ClusterPairs {
            cluster: peer.cluster,
            problem: told.as_ref().err().copied().unwrap_or("").to_owned(),
            ends: told.unwrap_or_default(),
        }
    });
    let answers = join_all(asking).await;
    std::iter::once(own).chain(answers).collect()
}

async fn ask(client: &Client, names: &BTreeSet<String>) -> Result<Ends, &'static str> {
    let asked = names.iter().cloned().collect();
    match timeout(PEER_TIMEOUT, client.peer_pairs(asked)).await {
        Ok(Ok(answer)) => Ok(accepted_from_peer(names, answer)),
        Ok(Err(error)) if error.is_unimplemented() => Err(UNSUPPORTED),
        Ok(Err(_)) | Err(_) => Err(SILENT),
    }
}

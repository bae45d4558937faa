//! Answers who spoke to whom, here and at the peers.

use std::time::Duration;

use clustermesh_api::keys::{RecordKey, Tree};
use clustermesh_api::limits::MAX_PROBLEM_BYTES;
use clustermesh_api::manifest::ManifestKind;
use clustermesh_client::{Client, ClientError};
use clustermesh_core::State;
use clustermesh_core::auth::Access;
use clustermesh_rpc::v1::{ClusterTraffic, FlowEnd, FlowPair, TrafficRequest, TrafficResponse};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::{Code, Request, Status};

use super::{QUORUM_PATIENCE, Shared};
use crate::auth::{Caller, PERMISSION_DENIED};
use crate::mesh::agents::traffic::{PAIRS_MAX, Sums};
use crate::store::{PeerView, Store};

/// Time limit for a peer's answer.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// Least room for pairs of one peer. All peers together have as much as this cluster.
const PAIRS_PER_PEER_MIN: usize = 50;
/// Records that another cluster's server must be allowed to read to learn of flows.
const EXPORTED: &[u8] = b"cilium/state/";
/// The answer to a cluster that may not see all names.
const LIMITED: &str = "a PeerView there limits what this cluster sees, so it shows no flows";

pub(super) async fn answer(
    shared: &Shared,
    request: &Request<TrafficRequest>,
) -> Result<TrafficResponse, Status> {
    let caller = Caller::of(request)?;
    let peer = caller.peer();
    if peer.is_none() {
        caller.check_access(Access::Read)?;
    }
    let store = shared.store.asked_by(request)?;
    // Operators get an answer without a quorum, too: the sums are in memory. The limits of a peer stand in the store.
    let is_newest = store.linearize_within(QUORUM_PATIENCE).await?;
    match peer {
        Some(_) if !is_newest => {
            return Err(Status::unavailable(
                "no quorum confirms what other clusters may see here",
            ));
        }
        Some(cluster) if view_of(&store, cluster)?.is_some() => {
            let own = ClusterTraffic {
                cluster: shared.settings.name.clone(),
                problem: LIMITED.to_owned(),
                ..ClusterTraffic::default()
            };
            return Ok(TrafficResponse {
                clusters: vec![own],
            });
        }
        Some(_) => {}
        None => store.permit_records(Access::Read)?,
    }
    let TrafficRequest { minutes, peers } = *request.get_ref();
    let own = shared.registry.traffic().last(minutes, peer);
    let name = &shared.settings.name;
    let mut own = own.answer(name, peer);
    if peer.is_some() && !shared.peers_see_all_flows {
        store.read(|state| own.pairs.retain(|pair| !is_private(state, name, pair)));
    }
    let mut clusters = vec![own];
    // A peer gets no answers of others: they have not allowed it.
    if peers && peer.is_none() {
        let asked = shared.peers.clients();
        clusters.extend(ask_peers(&shared.settings.name, asked, minutes).await);
    }
    Ok(TrafficResponse { clusters })
}

/// Checks that another cluster may read what this one shares, and returns its limits.
pub(super) fn view_of(store: &Store, cluster: &str) -> Result<Option<PeerView>, Status> {
    if cluster.is_empty() {
        return Err(Status::permission_denied(format!(
            "{PERMISSION_DENIED}: this certificate does not name a cluster"
        )));
    }
    let end = clustermesh_decisions::prefix_end(EXPORTED);
    store.permit(|state, actor| {
        let rights = state.auth();
        rights.check_range(actor, EXPORTED, &end, Access::Read)
    })?;
    Ok(store.peer_view(cluster)?.0)
}

/// Returns whether an end of these flows is a service of cluster `own` that other clusters do not know.
fn is_private(state: &State, own: &str, pair: &FlowPair) -> bool {
    let ends = pair.source.iter().chain(&pair.destination);
    ends.filter(|end| end.cluster == own).any(|end| {
        let (namespace, name) = (end.namespace.clone(), end.name.clone());
        let shared = RecordKey::Service {
            tree: Tree::State,
            cluster: own.to_owned(),
            namespace: namespace.clone(),
            name: name.clone(),
        };
        let declared = ManifestKind::Service.key(&namespace, &name);
        let is_there = |key: RecordKey| state.get(&key.to_bytes()).is_some();
        is_there(declared) && !is_there(shared)
    })
}

/// Asks all peers at the same time. Returns their answers in the order of their names.
async fn ask_peers(own: &str, peers: Vec<(String, Client)>, minutes: u32) -> Vec<ClusterTraffic> {
    let pairs_max = (PAIRS_MAX / peers.len().max(1)).max(PAIRS_PER_PEER_MIN);
    let mut asking = JoinSet::new();
    for (cluster, client) in peers {
        let own = own.to_owned();
        asking.spawn(async move {
            let answer = timeout(PEER_TIMEOUT, client.traffic(minutes, false)).await;
            let problem = match answer {
                Ok(Ok(answer)) => return checked(cluster, &own, answer, pairs_max),
                Ok(Err(ClientError::Status { status, .. }))
                    if status.code() == Code::Unimplemented =>
                {
                    "its server does not aggregate flows".to_owned()
                }
                Ok(Err(error)) => error.to_string(),
                Err(_) => "its server does not answer".to_owned(),
            };
            ClusterTraffic {
                cluster,
                problem,
                ..ClusterTraffic::default()
            }
        });
    }
    let mut answers = asking.join_all().await;
    answers.sort_by(|one, other| one.cluster.cmp(&other.cluster));
    answers
}

/// The peer's answer, under the name by which this cluster knows it, and not longer than an honest one. It has what the
/// peer can know: flows between `own`, this cluster, and others.
fn checked(
    cluster: String,
    own: &str,
    answer: TrafficResponse,
    pairs_max: usize,
) -> ClusterTraffic {
    let told = answer.clusters.into_iter().next().unwrap_or_default();
    let is_own = |end: &Option<FlowEnd>| end.as_ref().is_some_and(|end| end.cluster == own);
    let pairs = told.pairs.into_iter();
    let pairs = pairs.filter(|pair| is_own(&pair.source) != is_own(&pair.destination));
    let mut sums = Sums::default();
    sums.add(pairs, 0);
    let mut answer = sums.answer(&cluster, None);
    answer.pairs.truncate(pairs_max);
    answer.problem = told.problem;
    let end = answer.problem.floor_char_boundary(MAX_PROBLEM_BYTES);
    answer.problem.truncate(end);
    answer
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::FlowPair;

    use super::*;

    #[test]
    fn a_peer_speaks_only_of_itself_and_this_cluster_and_not_for_long() {
        let pair = |from: &str, to: &str, port: u32| {
            let end = |cluster: &str| {
                Some(FlowEnd {
                    cluster: cluster.to_owned(),
                    name: "web".to_owned(),
                    ..FlowEnd::default()
                })
            };
            FlowPair {
                source: end(from),
                destination: end(to),
                port,
                flows: port.into(),
                ..FlowPair::default()
            }
        };
        let told = |cluster: &str| ClusterTraffic {
            cluster: cluster.to_owned(),
            pairs: (1..9)
                .map(|port| pair("c1", "c2", port))
                .chain([pair("c1", "c1", 99), pair("c2", "c3", 99)])
                .collect(),
            ..ClusterTraffic::default()
        };
        let answer = TrafficResponse {
            clusters: vec![told("c9"), told("c1")],
        };
        let answer = checked("c2".to_owned(), "c1", answer, 3);
        assert_eq!(answer.cluster, "c2");
        let ports: Vec<u32> = answer.pairs.iter().map(|pair| pair.port).collect();
        assert_eq!(ports, [8, 7, 6]);
    }
}

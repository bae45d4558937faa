//! Agents that this process plays for `clustermesh flows` and `hubble-relay`. Each has a full history, and looks through it
//! like a real one.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use clustermesh_api::hubble::observer::observer_server::{Observer, ObserverServer};
use clustermesh_api::hubble::observer::{
    GetFlowsRequest, GetFlowsResponse, GetNamespacesRequest, GetNamespacesResponse,
    ServerStatusRequest, ServerStatusResponse,
};
use clustermesh_api::hubble::peer::peer_server::{Peer, PeerServer};
use clustermesh_api::hubble::peer::{ChangeNotification, NotifyRequest};
use clustermesh_ebpf_abi::{FlowRecord, HOOK_FROM_POD, VERDICT_FORWARDED, v4_mapped};
use clustermesh_node_core::records::PodName;
use clustermesh_observer::{End, History, LookBack, Members, Query, Seen, Selection, flow};
use clustermesh_process::{ServerTls, TlsPaths};
use nix::sys::signal::Signal;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use crate::mesh::serve::accept;
use clustermesh_integration::compare::Series;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{ip_batch, netns_path, run};
use clustermesh_integration::lab::tap::in_netns;
use clustermesh_integration::scenario::hubble::{Hubble, RELAY};
use clustermesh_integration::scenario::node_record;

/// Played nodes.
const NODES: u8 = 100;
/// Last byte of the first one's address.
const FIRST_HOST: u8 = 101;
/// Port of all of them.
const PORT: u16 = 4_244;
/// Flows that each of them keeps.
const FLOWS_KEPT: u32 = 16_384;
/// Time between two flows.
const FLOW_EVERY_NS: u64 = 1_000_000;
/// Pods on both sides of the flows.
const PODS: u8 = 50;
/// Connections that wait to be served.
const CONNECTIONS_WAITING_MAX: usize = 8;

/// Nodes by name.
type Nodes = BTreeMap<Box<str>, IpAddr>;

/// Makes the nodes and their records. They answer until the result is dropped.
///
/// # Errors
/// When an address, a certificate or a record cannot be had.
pub(super) async fn play(cluster: &Cluster) -> Result<JoinSet<Result<()>>> {
    let tls = certificate(cluster).await?;
    let id = cluster.id();
    let hosts = (0..NODES).map(|number| {
        let address = Ipv4Addr::new(172, 30, id, FIRST_HOST + number);
        (format!("n{number}").into(), IpAddr::V4(address))
    });
    let nodes: Arc<Nodes> = Arc::new(hosts.collect());
    let addresses: String = nodes
        .values()
        .map(|address| format!("addr add {address}/32 dev lo\n"))
        .collect();
    ip_batch(Some(cluster.router_netns()), &addresses).await?;
    let (store, history) = (cluster.store()?, Arc::new(history()?));
    let mut played = JoinSet::new();
    for (number, (name, address)) in nodes.iter().enumerate() {
        let network = format!("10.{id}.{number}.0");
        let own = (cluster.name(), u32::from(id));
        let (key, record) = node_record("state", own, name, &address.to_string(), &network);
        store.put(&key, record.to_string()).await?;
        let place = SocketAddr::new(*address, PORT);
        let listener = in_netns(&netns_path(cluster.router_netns()), move || {
            let listener = std::net::TcpListener::bind(place)?;
            listener.set_nonblocking(true)?;
            Ok(listener)
        })?;
        let node = Node {
            cluster: cluster.name().into(),
            name: format!("{}/{name}", cluster.name()).into(),
            nodes: Arc::clone(&nodes),
            history: Arc::clone(&history),
        };
        played.spawn(serve(node, tls.clone(), TcpListener::from_std(listener)?));
    }
    Ok(played)
}

/// One certificate that has the names of all nodes.
async fn certificate(cluster: &Cluster) -> Result<ServerTls> {
    let pki = cluster.authority()?;
    let names = format!("*.{}.hubble-grpc.cilium.io", cluster.name());
    let mut issue = Command::new(cluster.binaries().join("clustermesh"));
    issue.args(["dev-ca", "issue", "node", "played"]);
    issue.args(["--cluster", cluster.name(), "--san", &names]);
    run(issue.arg("--dir").arg(&pki)).await?;
    Ok(ServerTls::load(TlsPaths {
        ca: pki.join("ca.crt"),
        cert: pki.join("played.crt"),
        key: pki.join("played.key"),
    })?)
}

/// Connections between [`PODS`] clients and as many servers.
fn history() -> Result<History> {
    let pods = |kind: &str| -> Vec<Arc<PodName>> {
        let name = |number| PodName {
            cluster: "a".into(),
            namespace: "shop".into(),
            name: format!("{kind}-{number}").into(),
        };
        (0..PODS).map(|number| Arc::new(name(number))).collect()
    };
    let (clients, servers) = (pods("web"), pods("cart"));
    let end = |pods: &[Arc<PodName>], number: u8| End {
        pod: pods.get(usize::from(number)).cloned(),
        ..End::default()
    };
    let now_unix_ns = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos())?;
    let mut history = History::new(usize::try_from(FLOWS_KEPT)?);
    for number in 0..FLOWS_KEPT {
        let [.., high, low] = number.to_be_bytes();
        let (client, server) = (low % PODS, high % PODS);
        let age_ns = u64::from(FLOWS_KEPT - number) * FLOW_EVERY_NS;
        history.push(Seen {
            l7: None,
            time_unix_ns: now_unix_ns - age_ns,
            lost_before: 0,
            record: FlowRecord {
                time_ns: 0,
                source: v4_mapped([10, 1, 0, client]),
                destination: v4_mapped([10, 1, 1, server]),
                source_identity: 65_900 + u32::from(client),
                path_or_reason: 0,
                flags_or_type: 2,
                lost_before: 0,
                length_bytes: 60,
                source_port_be: [high | 0x80, low],
                destination_port_be: [0, 80],
                protocol: 6,
                hook: HOOK_FROM_POD,
                verdict: VERDICT_FORWARDED,
                policy_direction: 0,
                destination_identity: 66_000 + u32::from(server),
            },
            source: end(&clients, client),
            destination: end(&servers, server),
            is_reply: Some(false),
        });
    }
    Ok(history)
}

async fn serve(node: Node, tls: ServerTls, listener: TcpListener) -> Result<()> {
    let (accepted, incoming) = mpsc::channel(CONNECTIONS_WAITING_MAX);
    let router = Server::builder()
        .add_service(ObserverServer::new(node.clone()))
        .add_service(PeerServer::new(node));
    tokio::select! {
        ended = accept(listener, tls, accepted) => ended,
        served = router.serve_with_incoming(ReceiverStream::new(incoming)) => {
            served.context("the port of a played node")
        }
    }
}

/// One played node. All have the same flows.
#[derive(Clone)]
struct Node {
    cluster: Arc<str>,
    /// `CLUSTER/NODE`.
    name: Arc<str>,
    nodes: Arc<Nodes>,
    history: Arc<History>,
}

impl Node {
    /// The latest flows that are wanted, found and described as agents do it.
    fn last(&self, query: Query) -> Vec<Result<GetFlowsResponse, Status>> {
        let end = self.history.next();
        let mut back = LookBack::new(&query, end);
        let mut before = end;
        while let Some(piece) = self.history.piece_before(before)
            && back.goes_on(piece.newest_unix_ns().unwrap_or(u64::MAX))
        {
            let part = piece.unpack();
            let numbers = (part.first..part.next).rev();
            for (number, seen) in numbers.zip(part.flows.iter().rev()) {
                back.look(number, seen, || flow(seen, &self.name, None));
            }
            before = part.first;
        }
        let mut from = back.begin();
        let mut selection = Selection::new(query);
        let mut messages = Vec::new();
        while from < end {
            let part = self.history.piece(from).unpack();
            for seen in &part.flows {
                let answer = selection.judge(seen, || flow(seen, &self.name, None));
                let answers = answer.into_iter();
                messages
                    .extend(answers.flat_map(|one| one.messages(&self.name, seen.time_unix_ns)));
            }
            from = part.next;
        }
        messages.into_iter().map(Ok).collect()
    }
}

#[tonic::async_trait]
impl Observer for Node {
    type GetFlowsStream = tokio_stream::Iter<std::vec::IntoIter<Result<GetFlowsResponse, Status>>>;

    async fn get_flows(
        &self,
        request: Request<GetFlowsRequest>,
    ) -> Result<Response<Self::GetFlowsStream>, Status> {
        let query = Query::parse(request.get_ref());
        let query = query.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(tokio_stream::iter(self.last(query))))
    }

    async fn get_namespaces(
        &self,
        _: Request<GetNamespacesRequest>,
    ) -> Result<Response<GetNamespacesResponse>, Status> {
        let namespaces = self.history.namespaces();
        Ok(Response::new(GetNamespacesResponse { namespaces }))
    }

    async fn server_status(
        &self,
        _: Request<ServerStatusRequest>,
    ) -> Result<Response<ServerStatusResponse>, Status> {
        let kept = u64::from(FLOWS_KEPT);
        Ok(Response::new(ServerStatusResponse {
            num_flows: kept,
            max_flows: kept,
            seen_flows: kept,
            ..ServerStatusResponse::default()
        }))
    }
}

#[tonic::async_trait]
impl Peer for Node {
    type NotifyStream = ReceiverStream<Result<ChangeNotification, Status>>;

    async fn notify(
        &self,
        _: Request<NotifyRequest>,
    ) -> Result<Response<Self::NotifyStream>, Status> {
        let (sender, stream) = mpsc::channel(NODES.into());
        let mut members = Members::new(&self.cluster, PORT);
        let nodes = members.changes(Nodes::clone(&self.nodes));
        tokio::spawn(async move {
            for node in nodes {
                if sender.send(Ok(node)).await.is_err() {
                    return;
                }
            }
            // The relay asks again if the stream ends.
            sender.closed().await;
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

/// Times `hubble observe` through a relay that knows all nodes, ms.
///
/// # Errors
/// When the relay does not find them, or an answer is missing.
pub(super) async fn ask_relay(cluster: &Cluster, programs: &Path, rounds: usize) -> Result<Series> {
    let folder = cluster.authority()?;
    let hubble = Hubble::new(cluster, cluster.router_netns(), &folder, programs).await?;
    let first = format!("172.30.{}.{FIRST_HOST}:{PORT}", cluster.id());
    let relay = hubble.start_relay(&first, NODES.into()).await?;
    let mut series = Series::new();
    for _ in 0..rounds {
        let begun = Instant::now();
        let flows = hubble.ask(RELAY, &["observe", "--last", "20"]).await?;
        series.push(begun.elapsed().as_secs_f64() * 1e3);
        ensure!(flows.lines().count() >= 20, "{flows}");
    }
    relay.stop(Signal::SIGTERM).await?;
    Ok(series)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_played_node_answers_with_its_latest_flows() {
        let node = Node {
            cluster: "a".into(),
            name: "a/n1".into(),
            nodes: Arc::default(),
            history: Arc::new(history().unwrap()),
        };
        let request = GetFlowsRequest {
            number: 20,
            ..GetFlowsRequest::default()
        };
        let flows = node.last(Query::parse(&request).unwrap());
        assert_eq!(flows.len(), 20);
        let times = flows
            .iter()
            .map(|flow| flow.as_ref().unwrap().time.unwrap());
        let times: Vec<_> = times.map(|time| (time.seconds, time.nanos)).collect();
        assert!(times.is_sorted());
        let newest = node.history.piece(node.history.next() - 1).unpack();
        let newest_ns = newest.flows[0].time_unix_ns;
        let (seconds, nanos) = times[19];
        assert_eq!(
            u64::try_from(seconds).unwrap() * 1_000_000_000 + u64::try_from(nanos).unwrap(),
            newest_ns
        );
    }
}

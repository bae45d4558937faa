//! `flows`: what the nodes of the cluster saw of its traffic, asked of every node's agent.

mod others;
pub mod summary;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use clustermesh_api::Kind;
use clustermesh_api::hubble::Timestamp;
use clustermesh_api::hubble::flow::layer4::Protocol;
use clustermesh_api::hubble::flow::{Endpoint, Flow, FlowFilter, Verdict};
use clustermesh_api::hubble::observer::get_flows_response::ResponseTypes;
use clustermesh_api::hubble::observer::observer_client::ObserverClient;
use clustermesh_api::hubble::observer::{GetFlowsRequest, GetFlowsResponse};
use clustermesh_api::hubble_json;
use clustermesh_api::names::hubble_server_name;
use clustermesh_api::records::Node;
use clustermesh_client::{Client, ClientConfig, local};
use tokio::sync::{Semaphore, mpsc};
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::connect::{Way, connect};
use crate::global::{GlobalArgs, Output, parse_duration};
use crate::output;
use crate::resume::Resume;
pub use others::Others;

/// Nodes that are asked at most; a cluster has fewer.
const NODES_MAX: usize = 65_536;
/// Nodes that are asked at once for flows of the past. Shells usually allow a process 1,024 open files.
const NODES_AT_ONCE_MAX: usize = 256;
/// A node that has not begun to answer by then counts as one that does not.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Flows that wait to be printed.
const FLOWS_WAITING_MAX: usize = 1_024;
/// Flows that are kept to be sorted.
pub const LAST_MAX: u64 = 100_000;
/// So many more are held before the oldest are dropped: each node may send that many.
const FLOWS_SPARE_MAX: usize = 10_000;
/// `hubble.port` of agents whose configuration names no other.
pub const AGENT_PORT: u16 = 4_244;

#[derive(Debug, Args)]
pub struct FlowsArgs {
    /// Sums in place of single flows: which services and workloads speak to each other; the server answers for all
    /// nodes and for the peers, for the last minute or --since up to 10m
    #[arg(long, conflicts_with_all = ["follow", "last", "pod", "to_service", "to_fqdn", "protocol", "node"])]
    pub summary: bool,
    /// New flows as they come, until interrupted
    #[arg(short, long, conflicts_with_all = ["last", "since"])]
    pub follow: bool,
    /// Number of latest flows [default: 20]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..=LAST_MAX))]
    pub last: Option<u64>,
    /// Only flows not older than this: a number with ms, s or m
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub since: Option<Duration>,
    /// Flows from or to pods of this namespace
    #[arg(short, long, conflicts_with = "pod")]
    pub namespace: Option<String>,
    /// Flows from or to these pods; can be repeated, as all that follow
    #[arg(long, value_name = "NAMESPACE/NAME")]
    pub pod: Vec<String>,
    /// Flows from these pods; the beginning of a name is enough, and NAMESPACE/ means all of its pods
    #[arg(long, value_name = "NAMESPACE/NAME", conflicts_with_all = ["pod", "namespace"])]
    pub from: Vec<String>,
    /// Flows to these pods
    #[arg(long, value_name = "NAMESPACE/NAME", conflicts_with_all = ["pod", "namespace"])]
    pub to: Vec<String>,
    /// Flows to these services, by whichever of their backends
    #[arg(long, value_name = "NAMESPACE/NAME", conflicts_with_all = ["pod", "namespace"])]
    pub to_service: Vec<String>,
    /// Flows to addresses outside the mesh with these names of DNS; * stands for any text
    #[arg(long, value_name = "NAME", conflicts_with_all = ["pod", "namespace"])]
    pub to_fqdn: Vec<String>,
    /// Flows to this port
    #[arg(long)]
    pub port: Vec<u16>,
    /// tcp, udp, sctp, icmp, or http for the requests that a proxy saw
    #[arg(long)]
    pub protocol: Vec<String>,
    /// Only packets that were dropped
    #[arg(long)]
    pub dropped: bool,
    /// Only packets that passed because the policies that would drop them are on trial
    #[arg(long, conflicts_with = "dropped")]
    pub audited: bool,
    /// Only what this node saw
    #[arg(long)]
    pub node: Vec<String>,
    /// Port on which the agents listen: `hubble.port` in their configuration
    #[arg(long, value_name = "PORT", default_value_t = AGENT_PORT)]
    pub agent_port: u16,
    #[command(flatten)]
    pub others: Others,
}

impl FlowsArgs {
    fn request(&self, now: SystemTime) -> GetFlowsRequest {
        let base = FlowFilter {
            source_pod: self.from.clone(),
            destination_pod: self.to.clone(),
            destination_service: self.to_service.clone(),
            destination_fqdn: self.to_fqdn.clone(),
            destination_port: self.port.iter().map(u16::to_string).collect(),
            protocol: self.protocol.clone(),
            verdict: match (self.dropped, self.audited) {
                (true, _) => vec![Verdict::Dropped.into()],
                (_, true) => vec![Verdict::Audit.into()],
                _ => Vec::new(),
            },
            ..FlowFilter::default()
        };
        let namespace = self.namespace.iter().map(|name| format!("{name}/"));
        let either: Vec<String> = self.pod.iter().cloned().chain(namespace).collect();
        let whitelist = if either.is_empty() {
            vec![base]
        } else {
            let from = FlowFilter {
                source_pod: either.clone(),
                ..base.clone()
            };
            let to = FlowFilter {
                destination_pod: either,
                ..base
            };
            vec![from, to]
        };
        let since = self.since.and_then(|since| now.checked_sub(since));
        GetFlowsRequest {
            number: if self.follow { 0 } else { self.last_max() },
            follow: self.follow,
            whitelist,
            since: since.map(timestamp),
            ..GetFlowsRequest::default()
        }
    }

    /// With `--since` alone, all flows of that time are wanted.
    fn last_max(&self) -> u64 {
        match (self.last, self.since) {
            (Some(last), _) => last,
            (None, Some(_)) => LAST_MAX,
            (None, None) => 20,
        }
    }
}

pub fn timestamp(time: SystemTime) -> Timestamp {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp {
        seconds: i64::try_from(since.as_secs()).unwrap_or(i64::MAX),
        nanos: i32::try_from(since.subsec_nanos()).unwrap_or(0),
    }
}

/// A request that agents answer with a stream: for flows, or for process events.
pub trait Question: Clone + Send + Sync + 'static {
    type Answer: Send + 'static;

    /// Whether the stream has no end.
    fn follows(&self) -> bool;
    /// Makes it begin at this time, after a break.
    fn resume_at(&mut self, time: Timestamp);
    fn time_of(answer: &Self::Answer) -> Option<Timestamp>;
    fn send(
        self,
        to: Channel,
    ) -> impl Future<Output = Result<Response<Streaming<Self::Answer>>, Status>> + Send;
}

impl Question for GetFlowsRequest {
    type Answer = GetFlowsResponse;

    fn follows(&self) -> bool {
        self.follow
    }

    fn resume_at(&mut self, time: Timestamp) {
        self.since = Some(time);
    }

    fn time_of(answer: &GetFlowsResponse) -> Option<Timestamp> {
        answer.time
    }

    async fn send(self, to: Channel) -> Result<Response<Streaming<GetFlowsResponse>>, Status> {
        ObserverClient::new(to).get_flows(self).await
    }
}

/// A node's name with one of its answers, or with the reason why no more will come. Its last flow ends silently.
type Said<Q> = (String, Result<<Q as Question>::Answer, String>);

pub async fn run(global: &GlobalArgs, args: &FlowsArgs) -> Result<()> {
    if args.summary {
        return summary::run(global, args).await;
    }
    let server = connect(global).await?;
    let nodes = args.others.nodes(global, &server, args.agent_port);
    let nodes = nodes.await?;
    let request = args.request(SystemTime::now());
    let print = |message: &GetFlowsResponse| match global.output {
        Output::Json => output::print(&format!("{}\n", hubble_json::response(message))),
        Output::Table => {
            let line = line(message, !args.others.is_empty());
            output::print(&format!("{}\n", output::printable(&line)))
        }
    };
    if !print_answers(nodes, &args.node, &request, args.last_max(), print).await? {
        bail!(
            "no node has answered: agents do if `[hubble] enabled = true` stands in their configuration, which on Kubernetes is the \
             Helm value node.config"
        );
    }
    Ok(())
}

/// Prints the answers of the nodes in `only`, or of all. Returns false if none has answered to the end.
pub async fn print_answers<Q: Question>(
    mut nodes: Vec<(String, Client)>,
    only: &[String],
    request: &Q,
    last_max: u64,
    print: impl Fn(&Q::Answer) -> Result<()>,
) -> Result<bool> {
    nodes.retain(|(name, _)| only.is_empty() || only.contains(name));
    if nodes.is_empty() {
        bail!("no such node is on record; `clustermesh get nodes` lists all");
    }
    let asked = nodes.len();
    let mut silent = 0;
    let mut note_silent = |node: &str, reason: &str| {
        silent += 1;
        output::note(&format!("clustermesh: node {node}: {reason}"));
    };
    if request.follows() {
        let mut said = ask_all(nodes, request);
        while let Some((node, said)) = said.recv().await {
            match said {
                Ok(message) => print(&message)?,
                Err(reason) => note_silent(&node, &reason),
            }
        }
    } else {
        let last_max = usize::try_from(last_max).unwrap_or(usize::MAX);
        let latest = latest_of(nodes, request, last_max).await;
        for (node, reason) in &latest.silent {
            note_silent(node, reason);
        }
        for message in &latest.flows {
            print(message)?;
        }
    }
    Ok(silent < asked)
}

/// The latest flows of several nodes.
#[derive(Debug)]
pub struct Latest<Answer = GetFlowsResponse> {
    /// In the order of their times.
    pub flows: Vec<Answer>,
    /// Nodes that did not answer to the end, and why.
    pub silent: Vec<(String, String)>,
}

/// Asks the nodes for flows of the past, and keeps the latest `flows_max` of all.
pub async fn latest_of<Q: Question>(
    nodes: Vec<(String, Client)>,
    request: &Q,
    flows_max: usize,
) -> Latest<Q::Answer> {
    let mut said = ask_all(nodes, request);
    let mut latest = Latest {
        flows: Vec::new(),
        silent: Vec::new(),
    };
    while let Some((node, said)) = said.recv().await {
        match said {
            Ok(message) => {
                latest.flows.push(message);
                if latest.flows.len() >= flows_max.saturating_add(FLOWS_SPARE_MAX) {
                    keep_last::<Q>(&mut latest.flows, flows_max);
                }
            }
            Err(reason) => latest.silent.push((node, reason)),
        }
    }
    keep_last::<Q>(&mut latest.flows, flows_max);
    latest
}

/// Asks all nodes, and returns their answers as they arrive.
fn ask_all<Q: Question>(nodes: Vec<(String, Client)>, request: &Q) -> mpsc::Receiver<Said<Q>> {
    let (sender, said) = mpsc::channel(FLOWS_WAITING_MAX);
    // Answers with new flows have no end, so nobody can wait for a turn.
    let turns = match request.follows() {
        true => Semaphore::MAX_PERMITS,
        false => NODES_AT_ONCE_MAX,
    };
    let turns = Arc::new(Semaphore::new(turns));
    for (node, client) in nodes {
        let (request, sender) = (request.clone(), sender.clone());
        let turns = Arc::clone(&turns);
        tokio::spawn(async move {
            let _turn = turns.acquire().await;
            if let Err(reason) = keep_asking(&node, &client, request, &sender).await {
                // This fails only if the receiver is gone.
                let _ = sender.send((node, Err(reason))).await;
            }
        });
    }
    said
}

/// The latest `number` flows of all nodes, and which nodes do not answer and why.
pub async fn latest(
    global: &GlobalArgs,
    number: u64,
) -> Result<(Vec<GetFlowsResponse>, Vec<String>)> {
    let server = connect(global).await?;
    let nodes = nodes(global, &server, AGENT_PORT).await?;
    let request = GetFlowsRequest {
        number,
        ..GetFlowsRequest::default()
    };
    let flows_max = usize::try_from(number).unwrap_or(usize::MAX);
    let latest = latest_of(nodes, &request, flows_max).await;
    let silent = latest.silent.into_iter();
    let silent = silent.map(|(node, reason)| format!("node {node}: {reason}"));
    Ok((latest.flows, silent.collect()))
}

/// The latest `number` flows of this machine's agent, asked at its socket for Hubble.
pub async fn latest_here(socket: &Path, number: u64) -> Result<Vec<GetFlowsResponse>> {
    let channel = local::connect(socket)
        .await
        .map_err(|error| anyhow!(error))?;
    let request = GetFlowsRequest {
        number,
        ..GetFlowsRequest::default()
    };
    let answer = ObserverClient::new(channel).get_flows(request).await?;
    let (mut stream, mut flows) = (answer.into_inner(), Vec::new());
    while let Some(message) = stream.message().await? {
        flows.push(message);
    }
    Ok(flows)
}

/// Sorts by time and keeps the latest ones.
fn keep_last<Q: Question>(flows: &mut Vec<Q::Answer>, last_max: usize) {
    flows.sort_by_key(|message| {
        let time = Q::time_of(message).unwrap_or_default();
        (time.seconds, time.nanos)
    });
    flows.drain(..flows.len().saturating_sub(last_max));
}

/// All nodes of the cluster, each with a connection that is still to be made.
pub async fn nodes(
    global: &GlobalArgs,
    server: &Client,
    agent_port: u16,
) -> Result<Vec<(String, Client)>> {
    let cluster = server.mesh_status().await?.cluster;
    let listed = server.list_prefix(&Kind::Nodes.state_prefix(&cluster));
    let way = Way::of(global).await?;
    let mut nodes = Vec::new();
    for kv in listed.collect(NODES_MAX).await?.kvs {
        let node = Node::decode(&kv.value).context("a node's record")?;
        let address = node
            .tunnel_endpoint(true)
            .or_else(|| node.tunnel_endpoint(false));
        let Some(address) = address else {
            continue;
        };
        let address = std::net::SocketAddr::new(address, agent_port);
        let config = ClientConfig {
            endpoints: vec![format!("https://{address}")],
            server_name: Some(hubble_server_name(&cluster, &node.name)),
            ..way.config.clone()
        };
        let route = way
            .access
            .as_ref()
            .map(|access| access.to_agent(server, &node.name));
        nodes.push((node.name, Client::new_through(&config, route)?));
    }
    Ok(nodes)
}

/// The root cause if a connection failed, else the agent's message.
fn reason(status: &Status) -> String {
    let source = std::error::Error::source(status);
    let causes = std::iter::successors(source, |error| error.source());
    causes
        .last()
        .map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// Asks a node. A request for new flows is repeated after a break, and continues behind the last flow.
async fn keep_asking<Q: Question>(
    node: &str,
    client: &Client,
    mut request: Q,
    sender: &mpsc::Sender<Said<Q>>,
) -> Result<(), String> {
    let mut resume = Resume::new(node);
    let mut next = timestamp(SystemTime::now());
    loop {
        let ended = ask(
            node,
            client,
            request.clone(),
            sender,
            &mut resume,
            &mut next,
        )
        .await;
        let ended = ended.map_err(|status| reason(&status));
        let why = ended
            .as_ref()
            .err()
            .map_or("its agent has stopped", String::as_str);
        if !request.follows() || sender.is_closed() || !resume.again(why).await {
            return ended;
        }
        request.resume_at(next);
    }
}

/// Passes the answers on, and sets `next` to the time after the last one.
async fn ask<Q: Question>(
    node: &str,
    client: &Client,
    request: Q,
    sender: &mpsc::Sender<Said<Q>>,
    resume: &mut Resume,
    next: &mut Timestamp,
) -> Result<(), Status> {
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, request.send(client.channel())).await;
    let answer = answer.map_err(|_| Status::unavailable("its agent does not answer"))?;
    let mut flows = answer?.into_inner();
    resume.answered();
    loop {
        let message = tokio::select! {
            message = flows.message() => message?,
            () = sender.closed() => None,
        };
        let Some(message) = message else {
            return Ok(());
        };
        if let Some(time) = Q::time_of(&message) {
            *next = Timestamp {
                nanos: time.nanos.saturating_add(1),
                ..time
            }
            .normalized();
        }
        if sender.send((node.to_owned(), Ok(message))).await.is_err() {
            return Ok(());
        }
    }
}

/// `TIME NODE SOURCE -> DESTINATION VERDICT (SUMMARY)`. If several clusters are asked, NODE is `CLUSTER/NODE`.
fn line(message: &GetFlowsResponse, several: bool) -> String {
    let time = message.time.unwrap_or_default();
    let node = match message.node_name.split_once('/') {
        Some((_, node)) if !several => node,
        _ => message.node_name.as_str(),
    };
    let what = match &message.response_types {
        Some(ResponseTypes::Flow(flow)) => {
            let (source, destination) = ends(flow);
            let verdict = match flow.verdict() {
                Verdict::Dropped => "dropped",
                Verdict::Audit => "audited",
                Verdict::Forwarded | Verdict::Unknown => "forwarded",
            };
            format!("{source} -> {destination} {verdict} ({})", flow.summary)
        }
        Some(ResponseTypes::LostEvents(lost)) => {
            format!("{} flows were lost", lost.num_events_lost)
        }
        None => String::new(),
    };
    format!("{time} {node} {what}")
}

/// Source and destination port, where the protocol has them.
pub fn ports(flow: &Flow) -> Option<(u32, u32)> {
    let protocol = flow.l4.as_ref().and_then(|l4| l4.protocol.as_ref());
    match protocol {
        Some(Protocol::Tcp(tcp)) => Some((tcp.source_port, tcp.destination_port)),
        Some(Protocol::Udp(udp)) => Some((udp.source_port, udp.destination_port)),
        Some(Protocol::Sctp(sctp)) => Some((sctp.source_port, sctp.destination_port)),
        Some(Protocol::IcmPv4(_) | Protocol::IcmPv6(_)) | None => None,
    }
}

fn ends(flow: &Flow) -> (String, String) {
    let ports = ports(flow);
    let ip = flow.ip.clone().unwrap_or_default();
    let end = |end: &Option<Endpoint>, names: &[String], address: String, port: Option<u32>| {
        let pod = end.as_ref().filter(|end| !end.pod_name.is_empty());
        let name = match (pod, names.first()) {
            (Some(pod), _) => format!("{}/{}", pod.namespace, pod.pod_name),
            (None, Some(name)) => name.clone(),
            (None, None) if port.is_some() && address.contains(':') => format!("[{address}]"),
            (None, None) => address,
        };
        match port {
            Some(port) => format!("{name}:{port}"),
            None => name,
        }
    };
    let (source_port, destination_port) = ports.unzip();
    (
        end(&flow.source, &flow.source_names, ip.source, source_port),
        end(
            &flow.destination,
            &flow.destination_names,
            ip.destination,
            destination_port,
        ),
    )
}

#[cfg(test)]
mod tests {
    use clustermesh_api::hubble::flow::{Ip, Layer4, Udp};

    use super::*;

    fn arguments() -> FlowsArgs {
        FlowsArgs {
            summary: false,
            follow: false,
            last: None,
            since: None,
            namespace: None,
            pod: Vec::new(),
            from: Vec::new(),
            to: Vec::new(),
            to_service: Vec::new(),
            to_fqdn: Vec::new(),
            port: vec![80],
            protocol: Vec::new(),
            dropped: true,
            audited: false,
            node: Vec::new(),
            agent_port: 4_244,
            others: Others::default(),
        }
    }

    #[test]
    fn a_namespace_may_be_at_either_end() {
        let request = FlowsArgs {
            namespace: Some("shop".to_owned()),
            since: Some(Duration::from_secs(1)),
            ..arguments()
        }
        .request(UNIX_EPOCH + Duration::from_secs(5));
        let [from, to] = &request.whitelist[..] else {
            panic!("{request:?}");
        };
        assert_eq!(from.source_pod, ["shop/"]);
        assert_eq!(to.destination_pod, ["shop/"]);
        for filter in [from, to] {
            assert_eq!(filter.destination_port, ["80"]);
            assert_eq!(filter.verdict, [i32::from(Verdict::Dropped)]);
        }
        assert_eq!(request.since.unwrap().seconds, 4);
        assert_eq!(request.number, LAST_MAX);
        assert_eq!(arguments().request(UNIX_EPOCH).number, 20);
    }

    #[test]
    fn the_latest_flows_of_all_nodes_are_kept_in_their_order() {
        let at = |seconds| GetFlowsResponse {
            time: Some(Timestamp { seconds, nanos: 0 }),
            ..GetFlowsResponse::default()
        };
        let mut flows = vec![at(3), at(1), at(4), at(2)];
        keep_last::<GetFlowsRequest>(&mut flows, 2);
        assert_eq!(flows, [at(3), at(4)]);
        keep_last::<GetFlowsRequest>(&mut flows, 5);
        assert_eq!(flows.len(), 2);
    }

    #[tokio::test]
    async fn more_nodes_than_can_be_asked_at_once_get_their_turn() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let config = ClientConfig {
            endpoints: vec![format!("http://{}", listener.local_addr().unwrap())],
            tls: None,
            server_name: None,
        };
        // It closes each connection at once.
        let closing = tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        let count = NODES_AT_ONCE_MAX + 44;
        let nodes = (0..count).map(|number| (format!("n{number}"), Client::new(&config).unwrap()));
        let latest = latest_of(nodes.collect(), &GetFlowsRequest::default(), 1).await;
        assert_eq!((latest.flows.len(), latest.silent.len()), (0, count));
        closing.abort();
    }

    #[test]
    fn a_flow_is_one_line_with_names_where_there_are_some() {
        let flow = Flow {
            verdict: Verdict::Dropped.into(),
            ip: Some(Ip {
                source: "fd00::1".to_owned(),
                destination: "10.1.0.5".to_owned(),
                ip_version: 1,
            }),
            l4: Some(Layer4 {
                protocol: Some(Protocol::Udp(Udp {
                    source_port: 4_000,
                    destination_port: 53,
                })),
            }),
            destination: Some(Endpoint {
                namespace: "shop".to_owned(),
                pod_name: "dns-1".to_owned(),
                ..Endpoint::default()
            }),
            summary: "UDP; no-route".to_owned(),
            ..Flow::default()
        };
        let message = GetFlowsResponse {
            node_name: "c1/n1".to_owned(),
            time: Some(Timestamp::default()),
            response_types: Some(ResponseTypes::Flow(flow)),
        };
        assert_eq!(
            line(&message, false),
            "1970-01-01T00:00:00Z n1 [fd00::1]:4000 -> shop/dns-1:53 dropped (UDP; no-route)"
        );
    }
}

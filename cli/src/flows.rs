//! `flows`: what the nodes of the cluster saw of its traffic, asked of every node's agent.

mod ask;
mod clients;
mod others;
pub mod summary;

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use clustermesh_api::Kind;
use clustermesh_api::hubble::Timestamp;
use clustermesh_api::hubble::flow::layer4::Protocol;
use clustermesh_api::hubble::flow::{Endpoint, Flow, FlowFilter, HttpHeader, Verdict};
use clustermesh_api::hubble::observer::get_flows_response::ResponseTypes;
use clustermesh_api::hubble::observer::observer_client::ObserverClient;
use clustermesh_api::hubble::observer::{GetFlowsRequest, GetFlowsResponse};
use clustermesh_api::hubble_json;
use clustermesh_api::names::hubble_server_name;
use clustermesh_api::records::Node;
use clustermesh_client::{Client, ClientConfig, local};
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::connect::{Way, connect};
use crate::global::{GlobalArgs, Output, parse_duration};
use crate::output;
pub use ask::{Question, latest_of, print_answers};
pub use others::Others;

/// Nodes that are asked at most; a cluster has fewer.
const NODES_MAX: usize = 65_536;
/// Flows that are kept to be sorted.
pub const LAST_MAX: u64 = 100_000;
/// `hubble.port` of agents whose configuration names no other.
pub const AGENT_PORT: u16 = 4_244;

#[derive(Debug, Args)]
pub struct FlowsArgs {
    /// Aggregates in place of single flows: the service map; the server answers for all
    /// nodes and for the peers, for the last minute or --since up to 10m
    #[arg(long, conflicts_with_all = ["follow", "last", "pod", "to_service", "to_fqdn", "protocol", "node", "http_method", "http_path", "http_url", "http_status", "http_header", "trace_id", "dns_query"])]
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
    /// Flows to addresses outside the mesh with these DNS names; * stands for any text
    #[arg(long, value_name = "NAME", conflicts_with_all = ["pod", "namespace"])]
    pub to_fqdn: Vec<String>,
    /// Flows to this port
    #[arg(long)]
    pub port: Vec<u16>,
    /// tcp, udp, sctp, icmp, or http, kafka and dns for requests and queries
    #[arg(long)]
    pub protocol: Vec<String>,
    /// HTTP requests with this method, and their responses
    #[arg(long, value_name = "METHOD")]
    pub http_method: Vec<String>,
    /// The same by a regular expression that matches a part of the path
    #[arg(long, value_name = "REGEX")]
    pub http_path: Vec<String>,
    /// The same for the whole URL
    #[arg(long, value_name = "REGEX")]
    pub http_url: Vec<String>,
    /// HTTP responses with this status, such as 404, or 5+ for all from 500 on
    #[arg(long, value_name = "STATUS")]
    pub http_status: Vec<String>,
    /// HTTP requests with this header, and their responses; `proxy.flow_headers` of the agents must name it
    #[arg(long, value_name = "NAME:VALUE", value_parser = parse_header)]
    pub http_header: Vec<HttpHeader>,
    /// HTTP requests of this trace, and their responses
    #[arg(long, value_name = "ID")]
    pub trace_id: Vec<String>,
    /// DNS queries and answers, by a regular expression that matches a part of the name
    #[arg(long, value_name = "REGEX")]
    pub dns_query: Vec<String>,
    /// Only packets that were dropped
    #[arg(long)]
    pub dropped: bool,
    /// Only packets that passed because the policies that would drop them are in audit mode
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

fn parse_header(text: &str) -> Result<HttpHeader> {
    let (key, value) = text.split_once(':').context("expected NAME:VALUE")?;
    let (key, value) = (key.to_owned(), value.to_owned());
    Ok(HttpHeader { key, value })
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
            http_method: self.http_method.clone(),
            http_path: self.http_path.clone(),
            http_url: self.http_url.clone(),
            http_status_code: self.http_status.clone(),
            http_header: self.http_header.clone(),
            trace_id: self.trace_id.clone(),
            dns_query: self.dns_query.clone(),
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

    async fn complete(nodes: &mut Vec<(String, Client)>, answers: &mut [GetFlowsResponse]) {
        clients::add_clients(nodes, answers).await;
    }
}

pub async fn run(global: &GlobalArgs, args: &FlowsArgs) -> Result<()> {
    if args.summary {
        return summary::run(global, args).await;
    }
    let server = connect(global).await?;
    let nodes = args.others.nodes(global, &server, args.agent_port);
    let nodes = nodes.await?;
    let request = args.request(SystemTime::now());
    let print = |message: &GetFlowsResponse| match global.output {
        Output::Json => output::json_line(&hubble_json::response(message).to_string()),
        Output::Table => {
            let line = line(message, !args.others.is_empty());
            output::print(&format!("{}\n", output::printable(&line)))
        }
    };
    if !print_answers(nodes, &args.node, &request, args.last_max(), print).await? {
        bail!(
            "no node has answered: agents do if `[hubble] enabled = true` stands in their configuration, which on Kubernetes is the \
             Helm value node.config. Host policies and firewalls must admit this client at `hubble.port`"
        );
    }
    Ok(())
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
            format!("{source} -> {destination} {verdict} ({})", described(flow))
        }
        Some(ResponseTypes::LostEvents(lost)) => {
            format!("{} flows were lost", lost.num_events_lost)
        }
        None => String::new(),
    };
    format!("{time} {node} {what}")
}

/// The flow's summary, and the process that has opened its connection.
pub fn described(flow: &Flow) -> String {
    match &flow.client_process {
        Some(client) => format!(
            "{}; client {}, pid {}",
            flow.summary, client.binary, client.pid
        ),
        None => flow.summary.clone(),
    }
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
            http_method: Vec::new(),
            http_path: Vec::new(),
            http_url: Vec::new(),
            http_status: Vec::new(),
            http_header: Vec::new(),
            trace_id: Vec::new(),
            dns_query: Vec::new(),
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

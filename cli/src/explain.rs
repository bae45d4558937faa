//! `explain`: what becomes of a connection, from the records of its cluster and, if asked, of another one.

mod url;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::{Args, ValueEnum};
use clustermesh_api::{
    IdentitySplit, Record, RecordKey,
    keys::{CILIUM_PREFIX, LOCAL_SLICES_PREFIX},
    manifest::{ManifestKind, Receivers},
};
use clustermesh_client::Client;
use clustermesh_conditions::catalogue::in_force::{MTLS_FAILS, PROXY_FAILS};
use clustermesh_explain::{
    Enforcement, Explanation, Fault, Name, NodeReport, PROTOCOL_ICMP, Question, Sending,
    ServiceAnswer, Stage, Target, Verdict, Way, World, explain,
};
use clustermesh_node_core::change::Change;
use clustermesh_node_core::decode::Decoder;
use clustermesh_node_core::health::reachability::NodeName;
use clustermesh_node_core::policy::{HttpSample, Sample};
use clustermesh_node_core::records::{ClusterName, PROTOCOL_TCP, PROTOCOL_UDP};
use clustermesh_node_core::{EncryptionMode, EncryptionSettings};
use clustermesh_rpc::v1::{
    MeshStatusResponse, NodeStatus, PolicyReport, SendingReport, node_status, peer_status,
};

use crate::{
    connect::connect,
    drill_notice,
    evacuate::has_applied,
    global::{GlobalArgs, Output},
    output::{self, Table, printable},
};

/// Most records that are read below one prefix.
const MAX_RECORDS: usize = 1_000_000;
/// Ways that are shown to people one by one.
const MAX_WAYS_SHOWN: usize = 10;

/// Prefixes of the records by which agents decide about connections.
fn prefixes() -> impl Iterator<Item = &'static str> {
    let kinds = ManifestKind::ALL.iter().map(|kind| kind.descriptor());
    let of_nodes = kinds.filter(|kind| {
        matches!(
            kind.receivers,
            Receivers::AllNodes | Receivers::RoutingNodes
        )
    });
    [CILIUM_PREFIX, LOCAL_SLICES_PREFIX]
        .into_iter()
        .chain(of_nodes.map(|kind| kind.prefix))
}

#[derive(Clone, Debug)]
pub enum Source {
    Name(Name),
    Url(String),
}

fn parse_source(text: &str) -> Result<Source, Fault> {
    match text.contains("://") {
        true => Ok(Source::Url(text.to_owned())),
        false => text.parse().map(Source::Name),
    }
}

#[derive(Debug, Args)]
pub struct ExplainArgs {
    /// Source of the connection: NAMESPACE/POD, a service (one of its pods), a machine, or an address; or alone, the URL of a request to a gateway
    #[arg(value_name = "SRC", value_parser = parse_source)]
    pub source: Source,
    /// Destination: NAMESPACE/POD, a service, a machine, or an address
    #[arg(value_name = "DST[:PORT]")]
    pub destination: Option<Target>,
    /// Protocol
    #[arg(long, value_enum, default_value_t = Protocol::Tcp)]
    pub protocol: Protocol,
    #[command(flatten)]
    pub request: RequestArgs,
    /// Context of the other cluster in the kubeconfig, to check its network policies, too
    #[arg(long, value_name = "NAME", conflicts_with = "peer_endpoint")]
    pub peer_context: Option<String>,
    /// Server of the other cluster, to check its network policies, too; only its own store has them
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    pub peer_endpoint: Vec<String>,
    /// As --ca, for that server [default: the same]
    #[arg(long, value_name = "FILE", requires = "peer_endpoint")]
    pub peer_ca: Option<PathBuf>,
    /// As --cert, for that server [default: the same]
    #[arg(long, value_name = "FILE", requires = "peer_endpoint")]
    pub peer_cert: Option<PathBuf>,
    /// As --key, for that server [default: the same]
    #[arg(long, value_name = "FILE", requires = "peer_endpoint")]
    pub peer_key: Option<PathBuf>,
    /// As --server-name, for that server
    #[arg(long, value_name = "NAME", requires = "peer_endpoint")]
    pub peer_server_name: Option<String>,
}

// A request on the connection. A doc comment would replace the help text of the command.
#[derive(Debug, Args)]
pub struct RequestArgs {
    /// Judge an HTTP request with this method [default: GET]
    #[arg(long, value_name = "METHOD")]
    pub method: Option<String>,
    /// Judge an HTTP request with this path and query [default: /]
    #[arg(long, value_name = "PATH")]
    pub path: Option<String>,
    /// Judge an HTTP request for this host, with the port if the client names one
    #[arg(long, value_name = "HOST")]
    pub host: Option<String>,
    /// Judge an HTTP request with this header; may be repeated
    #[arg(long, value_name = "NAME: VALUE", value_parser = parse_header)]
    pub header: Vec<(String, String)>,
    /// Judge a TLS connection with this server name
    #[arg(long, value_name = "NAME", conflicts_with_all = ["method", "path", "host", "header"])]
    pub sni: Option<String>,
}

fn parse_header(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once(':').ok_or("write it as 'Name: value'")?;
    Ok((name.to_owned(), value.trim().to_owned()))
}

impl RequestArgs {
    fn sample(&self) -> Option<Sample> {
        if let Some(name) = &self.sni {
            return Some(Sample::ServerName(name.clone()));
        }
        let parts = [&self.method, &self.path, &self.host];
        let is_given = parts.iter().any(|part| part.is_some()) || !self.header.is_empty();
        let [method, path, host] = parts.map(Option::as_deref);
        is_given.then(|| {
            Sample::Http(HttpSample {
                method: method.unwrap_or("GET").to_owned(),
                host: host.unwrap_or_default().to_owned(),
                target: path.unwrap_or("/").to_owned(),
                headers: Some(self.header.clone()),
            })
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Protocol {
    /// TCP
    Tcp,
    /// UDP
    Udp,
    /// Pings; a number in place of the port means another type of message
    Icmp,
}

impl Protocol {
    const fn number(self) -> u8 {
        match self {
            Self::Tcp => PROTOCOL_TCP,
            Self::Udp => PROTOCOL_UDP,
            Self::Icmp => PROTOCOL_ICMP,
        }
    }
}

pub async fn run(global: &GlobalArgs, args: &ExplainArgs) -> Result<()> {
    let source = match &args.source {
        Source::Name(name) => name.clone(),
        Source::Url(url) => return url::run(global, args, url).await,
    };
    let destination = args.destination.clone();
    let destination =
        destination.context("name a DST too, or a URL such as https://shop.example/cart")?;
    let mut worlds = vec![world(&connect(global).await?).await?];
    if !args.peer_endpoint.is_empty() {
        let peer = peer(global, args);
        let client = connect(&peer).await.context("--peer-endpoint")?;
        worlds.push(world(&client).await.context("--peer-endpoint")?);
    }
    if let Some(context) = &args.peer_context {
        let client = connect(&global.of_context(context))
            .await
            .context("--peer-context")?;
        worlds.push(world(&client).await.context("--peer-context")?);
    }
    let question = Question {
        source,
        destination,
        protocol: args.protocol.number(),
        request: args.request.sample(),
    };
    let found = explain(&worlds, &question).map_err(|fault| match fault {
        Fault::ElsewhereSource { .. } => anyhow!(
            "{fault} with --endpoint or --peer-endpoint, or with --context or --peer-context"
        ),
        other => other.into(),
    })?;
    match global.output {
        Output::Json => output::json(&found),
        Output::Table => output::print(&to_text(&found)),
    }
}

/// The flags for the other cluster's server.
fn peer(global: &GlobalArgs, args: &ExplainArgs) -> GlobalArgs {
    GlobalArgs {
        endpoint: args.peer_endpoint.clone(),
        ca: args.peer_ca.clone().or_else(|| global.ca.clone()),
        cert: args.peer_cert.clone().or_else(|| global.cert.clone()),
        key: args.peer_key.clone().or_else(|| global.key.clone()),
        server_name: args.peer_server_name.clone(),
        ..global.blank()
    }
}

/// All that a store knows, as its agents read it.
pub async fn world(client: &Client) -> Result<World> {
    let status = client.mesh_status().await?;
    drill_notice::note(&status);
    let cluster: ClusterName = status.cluster.as_str().into();
    let split = split(client, &status.cluster).await?;
    let decoder = Decoder::new(cluster.clone(), split).with_pod_names(true);
    let (mut changes, mut refused) = (Vec::new(), Vec::new());
    for prefix in prefixes().collect::<Vec<_>>() {
        let mut pages = client.list_prefix(prefix);
        let mut count = 0;
        while let Some(page) = pages.next_page().await? {
            count += page.len();
            ensure!(
                count <= MAX_RECORDS,
                "more than {MAX_RECORDS} records below {prefix}"
            );
            for kv in page {
                match decoder.decode(&kv.key, Some(&*kv.value)) {
                    Ok(Change::Nothing) => {}
                    Ok(change) => changes.push(change),
                    Err(refusal) => refused.push(refusal.object),
                }
            }
        }
    }
    if let Some(first) = refused.first() {
        output::note(&format!(
            "clustermesh: ignored {} malformed records, as nodes do; the first is {first}",
            refused.len()
        ));
    }
    let id = u16::try_from(status.cluster_id).context("the server's cluster id")?;
    let world = World::new(cluster, id, split, changes, reports(&status));
    Ok(world.with_old_copies(old_copies(&status, SystemTime::now())))
}

/// Clusters that the server does not follow now, with the time since it heard them last.
fn old_copies(status: &MeshStatusResponse, now: SystemTime) -> BTreeMap<String, Option<Duration>> {
    let peers = status.peers.iter();
    let old = peers.filter(|peer| peer.state() != peer_status::State::Synced);
    let age = |unix_ms: i64| {
        let heard = u64::try_from(unix_ms).ok().filter(|ms| *ms > 0)?;
        now.duration_since(UNIX_EPOCH + Duration::from_millis(heard))
            .ok()
    };
    old.map(|peer| (peer.cluster.clone(), age(peer.last_contact_unix_ms)))
        .collect()
}

/// How the mesh numbers identities.
pub async fn split(client: &Client, cluster: &str) -> Result<IdentitySplit> {
    let key = RecordKey::ClusterConfig {
        cluster: cluster.to_owned(),
    };
    let Some(kv) = client.get(key.to_bytes()).await? else {
        return Ok(IdentitySplit::default());
    };
    match Record::decode_pair(&kv.key, &kv.value)? {
        (_, Record::ClusterConfig(config)) if config.capabilities.max_connected_clusters > 0 => {
            Ok(config.capabilities.max_connected_clusters.try_into()?)
        }
        _ => Ok(IdentitySplit::default()),
    }
}

fn reports(status: &MeshStatusResponse) -> BTreeMap<String, NodeReport> {
    // `proxy_fault` also names a single pod without an SVID, which leaves the proxy working.
    let entries = || status.conditions.iter().flat_map(|list| &list.entries);
    let is_only_mtls = entries().any(|entry| MTLS_FAILS.matches(entry))
        && !entries().any(|entry| PROXY_FAILS.matches(entry));
    let report = |node: &NodeStatus| {
        let dead = node.reachability.iter().flat_map(|told| &told.dead);
        // Reports name only some nodes of a cluster with many dead ones.
        let (whole, some): (Vec<_>, Vec<_>) =
            dead.partition(|of| of.dead_total >= of.nodes_total && of.cluster != status.cluster);
        let names = some.into_iter().flat_map(|of| {
            of.nodes.iter().map(move |node| NodeName {
                cluster: of.cluster.as_str().into(),
                node: node.as_str().into(),
            })
        });
        let report = NodeReport {
            is_connected: node.state() == node_status::State::Connected,
            is_current: has_applied(status, node, status.revision),
            age: u64::try_from(node.last_report_age_ms)
                .ok()
                .filter(|ms| *ms > 0)
                .map(Duration::from_millis),
            sending: node.sending.as_ref().map(sending),
            enforcement: node
                .policies
                .as_ref()
                .map_or_else(Enforcement::default, |told| enforcement(told, is_only_mtls)),
            dead: names.collect(),
            dead_clusters: whole.iter().map(|of| of.cluster.as_str().into()).collect(),
        };
        (node.node.clone(), report)
    };
    status.nodes.iter().map(report).collect()
}

fn enforcement(told: &PolicyReport, is_only_mtls: bool) -> Enforcement {
    Enforcement {
        is_for_node: told.for_node,
        is_to_node: told.to_node,
        is_on_trial: told.on_trial,
        has_host_firewall: told.host_firewall,
        lacks_proxy: !told.proxy_fault.is_empty() && !is_only_mtls,
    }
}

fn sending(told: &SendingReport) -> Sending {
    let clusters = told.clusters.iter();
    Sending {
        direct_routing: told.routing == "direct",
        nat64: told.nat64_prefix.parse().ok(),
        encryption: EncryptionSettings {
            mode: match told.encryption.as_str() {
                "all" => EncryptionMode::All,
                "inter-cluster" => EncryptionMode::InterCluster,
                _ => EncryptionMode::Off,
            },
            clusters: clusters
                .map(|(cluster, is_on)| (cluster.as_str().into(), *is_on))
                .collect(),
            strict: told.strict,
        },
    }
}

/// A bare "unknown" would look like a fault, although nothing on record stops the connection.
fn heading(found: &Explanation) -> String {
    let mut steps = found.ways.iter().flat_map(|way| &way.steps);
    let is_open = steps.all(|step| {
        step.verdict == Verdict::Allowed
            || (step.verdict == Verdict::Unknown && found.not_asked.contains(&step.cluster))
    });
    if !is_open || found.not_asked.is_empty() {
        return found.verdict.to_string();
    }
    let clusters = Vec::from_iter(found.not_asked.iter().map(String::as_str)).join(", ");
    format!(
        "nothing on record drops it, but the policies of {clusters} are unknown here; `clustermesh troubleshoot SRC DST` tries it"
    )
}

fn to_text(found: &Explanation) -> String {
    let mut lines = vec![
        heading(found),
        String::new(),
        format!("from  {}", found.source),
    ];
    if let Some(service) = &found.service {
        let port = service
            .port
            .map_or_else(String::new, |port| format!(" port {port}"));
        let (name, address) = (&service.name, service.address);
        lines.push(format!("to    service {name} ({address}{port})"));
        if !service.text.is_empty() {
            lines.push(format!("      {}", service.text));
        }
        if service.moves_syns {
            lines.push(
                "      a SYN that is refused or not answered moves to another backend, if policies allow that one"
                    .to_owned(),
            );
        }
    }
    let mut text = to_lines(&lines);
    if let Some(service) = found.service.as_ref().filter(|of| !of.backends.is_empty()) {
        text = text + "\n" + &backends(service).render();
    }
    for way in found.ways.iter().take(MAX_WAYS_SHOWN) {
        text = text + "\n" + &way_text(way);
    }
    if found.ways.len() > MAX_WAYS_SHOWN {
        let more = found.ways.len() - MAX_WAYS_SHOWN;
        text.push_str(&format!("\n{more} more backends; see -o json\n"));
    }
    let notes = found.notes.iter().map(|note| format!("note: {note}"));
    let mut notes: Vec<String> = notes.collect();
    notes.extend(found.not_asked.iter().map(|cluster| {
        format!(
            "note: to learn what cluster {cluster} decides, name its server with --peer-endpoint"
        )
    }));
    if !notes.is_empty() {
        text = text + "\n" + &to_lines(&notes);
    }
    text
}

fn to_lines(lines: &[String]) -> String {
    lines.iter().map(|line| printable(line) + "\n").collect()
}

fn backends(service: &ServiceAnswer) -> Table {
    let mut table = Table::new(&["CLUSTER", "NODE", "POD", "ADDRESS", "SHARE", "WHY"]);
    for backend in &service.backends {
        let side = &backend.side;
        table.row(vec![
            side.cluster.clone(),
            side.node.clone(),
            side.name.clone(),
            side.address.to_string(),
            match backend.used {
                true => format!("{}%", backend.share_percent),
                false if backend.standby => "standby".to_owned(),
                false => "none".to_owned(),
            },
            backend.text.clone(),
        ]);
    }
    table
}

fn way_text(way: &Way) -> String {
    let port = way
        .port
        .map_or_else(String::new, |port| format!(", port {port}"));
    let mut lines = vec![format!("to    {}{port}: {}", way.to, way.verdict)];
    for step in &way.steps {
        let stage = match step.stage {
            Stage::Leave => "leaves",
            Stage::Travel => "travels",
            Stage::Enter => "enters",
        };
        lines.push(format!(
            "      {stage:<8} {:<8} {}",
            step.verdict, step.text
        ));
        lines.extend(step.rules.iter().map(|rule| {
            let (policy, place, text) = (&rule.policy, &rule.place, &rule.text);
            format!("{:24}{policy}, {place}: {text}", "")
        }));
    }
    to_lines(&lines)
}

#[cfg(test)]
mod tests {
    use clustermesh_explain::{Kind, Path, Side, Step};
    use clustermesh_rpc::v1::{DeadNodes, PeerStatus, ReachabilityReport};

    use super::*;

    fn side(name: &str, node: &str, address: &str) -> Side {
        Side {
            kind: Kind::Pod,
            cluster: "east".to_owned(),
            node: node.to_owned(),
            name: name.to_owned(),
            address: address.parse().unwrap(),
            identity: 65_836,
        }
    }

    fn step(stage: Stage, verdict: Verdict, path: Option<Path>, text: &str) -> Step {
        Step {
            stage,
            cluster: "east".to_owned(),
            node: "e1".to_owned(),
            verdict,
            policies: Vec::new(),
            rules: Vec::new(),
            path,
            encrypted: false,
            text: text.to_owned(),
        }
    }

    #[test]
    fn people_read_the_verdict_first_and_then_each_step() {
        let way = Way {
            to: side("shop/db-1", "e2", "10.1.1.4"),
            port: Some(5432),
            verdict: Verdict::Dropped,
            steps: vec![
                step(
                    Stage::Travel,
                    Verdict::Allowed,
                    Some(Path::Tunnel),
                    "by the tunnel",
                ),
                step(Stage::Enter, Verdict::Dropped, None, "not allowed"),
            ],
        };
        let found = Explanation {
            verdict: Verdict::Dropped,
            source: side("shop/web-1", "e1", "10.1.0.4"),
            service: None,
            ways: vec![way],
            not_asked: ["west".to_owned()].into(),
            notes: Vec::new(),
        };
        assert_eq!(
            to_text(&found),
            "\
dropped

from  pod shop/web-1 (10.1.0.4) on node e1 of cluster east

to    pod shop/db-1 (10.1.1.4) on node e2 of cluster east, port 5432: dropped
      travels  allowed  by the tunnel
      enters   dropped  not allowed

note: to learn what cluster west decides, name its server with --peer-endpoint
"
        );
        let json = serde_json::to_value(&found).unwrap();
        assert_eq!(json["ways"][0]["steps"][0]["path"], "tunnel");
        assert_eq!(json["notAsked"][0], "west");

        let mut open = found;
        let enter = &mut open.ways[0].steps[1];
        (enter.verdict, enter.cluster) = (Verdict::Unknown, "west".to_owned());
        assert!(heading(&open).starts_with("nothing on record drops it, but the policies of west"));
    }

    #[test]
    fn reports_of_nodes_say_how_they_send_and_who_is_dead_to_them() {
        let dead = |cluster: &str, total| DeadNodes {
            cluster: cluster.to_owned(),
            nodes: vec!["n1".to_owned()],
            dead_total: 1,
            nodes_total: total,
        };
        let status = MeshStatusResponse {
            cluster: "east".to_owned(),
            nodes: vec![NodeStatus {
                node: "e1".to_owned(),
                sending: Some(SendingReport {
                    routing: "direct".to_owned(),
                    encryption: "all".to_owned(),
                    ..SendingReport::default()
                }),
                reachability: Some(ReachabilityReport {
                    dead: vec![dead("east", 1), dead("west", 1), dead("north", 2)],
                    ..ReachabilityReport::default()
                }),
                ..NodeStatus::default()
            }],
            ..MeshStatusResponse::default()
        };
        let hour = Duration::from_secs(3_600);
        let now = UNIX_EPOCH + hour;
        let peer = |cluster: &str, state: peer_status::State, last_contact_unix_ms| PeerStatus {
            cluster: cluster.to_owned(),
            state: state.into(),
            last_contact_unix_ms,
            ..PeerStatus::default()
        };
        let with_peers = MeshStatusResponse {
            peers: vec![
                peer("west", peer_status::State::Synced, 1),
                peer("north", peer_status::State::Unreachable, 3_000),
                peer("south", peer_status::State::Connecting, 0),
            ],
            ..MeshStatusResponse::default()
        };
        assert_eq!(
            old_copies(&with_peers, now),
            BTreeMap::from([
                ("north".to_owned(), Some(hour - Duration::from_secs(3))),
                ("south".to_owned(), None),
            ])
        );
        let reports = reports(&status);
        let report = &reports["e1"];
        let sending = report.sending.as_ref().unwrap();
        assert!(report.is_connected && sending.direct_routing);
        assert_eq!(sending.encryption.mode, EncryptionMode::All);
        let dead: Vec<String> = report.dead.iter().map(ToString::to_string).collect();
        assert_eq!(dead, ["east/n1", "north/n1"]);
        assert!(report.dead_clusters.contains("west"));
    }
}

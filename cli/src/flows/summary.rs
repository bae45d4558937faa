//! `flows --summary`: who spoke to whom in the last minutes. Each cluster's server answers for all of its nodes.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Error, Result, bail};
use clustermesh_api::hubble::flow::{FlowFilter, Verdict};
use clustermesh_api::limits::MAX_TRAFFIC_MINUTES;
use clustermesh_client::Client;
use clustermesh_rpc::v1::{ClusterTraffic, FlowEnd, FlowPair, Requests};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::FlowsArgs;
use super::others::Others;
use crate::connect::{connect, explain};
use crate::global::{GlobalArgs, Output};
use crate::output::{self, Table};

/// Minutes before the present one, if the command names none.
const MINUTES: u32 = 1;
const MINUTE: Duration = Duration::from_secs(60);

/// The table has these if any pair has HTTP requests.
const REQUEST_COLUMNS: [&str; 4] = ["REQ/S", "5XX", "MEAN-MS", "MAX-MS"];

/// The joined answers of all clusters.
#[derive(Debug, Default)]
pub struct Summary {
    /// The cluster that was asked first.
    pub cluster: String,
    /// Those with dropped flows first, then by the number of flows.
    pub pairs: Vec<FlowPair>,
    /// Flows of further pairs.
    pub others: u64,
    /// Clusters that did not answer, and why.
    pub silent: Vec<(String, String)>,
}

/// Asks the server for this cluster and its peers, and the servers of `others` for themselves.
pub async fn ask(
    global: &GlobalArgs,
    server: &Client,
    others: &Others,
    minutes: u32,
) -> Result<Summary> {
    let mut asking = JoinSet::new();
    for (file, other) in others.places(global)? {
        asking.spawn(async move {
            let answer = async {
                let server = connect(&other).await?;
                server.traffic(minutes, false).await.map_err(Error::from)
            };
            let answer = answer.await.map_err(|error| explain(&other, &error));
            (file, answer)
        });
    }
    let told = server.traffic(minutes, true).await?;
    let mut clusters = told.clusters;
    let mut silent = Vec::new();
    for (file, answer) in asking.join_all().await {
        match answer {
            // An operator's certificate shows more than a peer's, so this answer replaces the other one.
            Ok(answer) => clusters.extend(answer.clusters),
            Err(reason) => silent.push((format!("of {file}"), reason)),
        }
    }
    let mut summary = join(clusters);
    summary.silent.extend(silent);
    Ok(summary)
}

/// Joins the answers of clusters. Of several by one cluster the last one counts.
fn join(clusters: Vec<ClusterTraffic>) -> Summary {
    let mut summary = Summary {
        cluster: clusters
            .first()
            .map(|first| first.cluster.clone())
            .unwrap_or_default(),
        ..Summary::default()
    };
    let by_name: BTreeMap<String, ClusterTraffic> = clusters
        .into_iter()
        .map(|told| (told.cluster.clone(), told))
        .collect();
    let mut pairs: BTreeMap<_, FlowPair> = BTreeMap::new();
    for (cluster, told) in by_name {
        if !told.problem.is_empty() {
            summary.silent.push((cluster, told.problem));
        }
        summary.others = summary.others.saturating_add(told.others);
        for pair in told.pairs {
            let key = (place(&pair.source), place(&pair.destination));
            let key = (key, pair.protocol, pair.port);
            match pairs.get_mut(&key) {
                Some(held) => {
                    // Both clusters have counted a connection between them, but only one has dropped it.
                    held.flows = held.flows.max(pair.flows);
                    held.dropped = held.dropped.saturating_add(pair.dropped);
                    held.audited = held.audited.saturating_add(pair.audited);
                    Requests::add(&mut held.client_requests, pair.client_requests);
                    Requests::add(&mut held.server_requests, pair.server_requests);
                    if held.reason.is_empty() {
                        held.reason = pair.reason;
                    }
                }
                None => {
                    pairs.insert(key, pair);
                }
            }
        }
    }
    summary.pairs = pairs.into_values().collect();
    summary
        .pairs
        .sort_by_key(|pair| std::cmp::Reverse((pair.dropped > 0, flows(pair))));
    summary
}

/// Number of flows. A node that reports none may have sent those that another one dropped.
pub fn flows(pair: &FlowPair) -> u64 {
    pair.flows.max(pair.dropped)
}

/// Rate, errors and latency of HTTP requests.
pub fn requests_json(requests: Requests) -> Value {
    // Two decimals. The precision of 32 bits is enough for display.
    let ratio = |above: u64, below: u64| {
        let hundredths = above.saturating_mul(100).div_ceil(below.max(1));
        f64::from(u32::try_from(hundredths).unwrap_or(u32::MAX)) / 100.0
    };
    json!({
        "requests": requests.count,
        "requests_per_second": ratio(requests.count, requests.seconds),
        "errors": requests.errors,
        "latency_mean_ms": ratio(requests.latency_sum_us, requests.count.saturating_mul(1_000)),
        "latency_max_ms": ratio(requests.latency_max_us, 1_000),
    })
}

/// The cells for [`REQUEST_COLUMNS`].
fn request_cells(pair: &FlowPair) -> [String; 4] {
    let Some(http) = pair.requests().map(requests_json) else {
        return Default::default();
    };
    let fields = [
        "requests_per_second",
        "errors",
        "latency_mean_ms",
        "latency_max_ms",
    ];
    fields.map(|field| http[field].to_string())
}

/// Cluster and name of an end; the name has its namespace before it.
pub fn place(end: &Option<FlowEnd>) -> (String, String) {
    let FlowEnd {
        cluster,
        namespace,
        name,
    } = end.clone().unwrap_or_default();
    let name = match namespace.as_str() {
        "" => name,
        namespace => format!("{namespace}/{name}"),
    };
    (cluster, name)
}

/// The port with its protocol, such as `80/TCP`.
pub fn port(pair: &FlowPair) -> String {
    let protocol = protocol(pair.protocol);
    match pair.port {
        0 => protocol,
        port => format!("{port}/{protocol}"),
    }
}

fn protocol(number: u32) -> String {
    let name = match number {
        0 => "other",
        1 => "ICMP",
        6 => "TCP",
        17 => "UDP",
        132 => "SCTP",
        other => return format!("protocol {other}"),
    };
    name.to_owned()
}

pub async fn run(global: &GlobalArgs, args: &FlowsArgs) -> Result<()> {
    let now = SystemTime::now();
    let age = args.since.map(|since| now.duration_since(since.time(now)));
    let minutes = minutes(age.transpose().context("--since is in the future")?)?;
    let server = connect(global).await?;
    super::omitted::note(&server).await;
    let mut summary = ask(global, &server, &args.others, minutes).await?;
    for (cluster, reason) in &summary.silent {
        output::note(&format!("clustermesh: cluster {cluster}: {reason}"));
    }
    if summary.pairs.is_empty() {
        output::note(
            "clustermesh: no flows: agents report them every 10 s if `[hubble] enabled = true` stands in their \
             configuration",
        );
    }
    summary.pairs.retain(|pair| is_wanted(args, pair));
    match global.output {
        Output::Json => {
            let pairs: Vec<Value> = summary.pairs.iter().map(to_json).collect();
            output::json(&pairs)
        }
        Output::Table => {
            output::print(&table(&summary))?;
            if summary.others > 0 {
                output::note(&format!(
                    "clustermesh: {} flows of further pairs are not shown",
                    summary.others
                ));
            }
            Ok(())
        }
    }
}

/// Whole minutes, which the server counts.
fn minutes(since: Option<Duration>) -> Result<u32> {
    let Some(since) = since else {
        return Ok(MINUTES);
    };
    let minutes = since.as_secs().div_ceil(MINUTE.as_secs());
    let minutes = u32::try_from(minutes).context("--since")?;
    if minutes > MAX_TRAFFIC_MINUTES {
        bail!("--since: the servers remember {MAX_TRAFFIC_MINUTES} minutes");
    }
    Ok(minutes)
}

fn is_wanted(args: &FlowsArgs, pair: &FlowPair) -> bool {
    let (source, destination) = (place(&pair.source).1, place(&pair.destination).1);
    let begins = |name: &str, wanted: &[String]| {
        let fits = |wanted: &String| match wanted.strip_prefix('/') {
            Some(in_any_namespace) => name
                .split_once('/')
                .is_some_and(|(_, own)| own.starts_with(in_any_namespace)),
            None => name.starts_with(wanted.as_str()),
        };
        wanted.is_empty() || wanted.iter().any(fits)
    };
    let has = |verdict: Verdict| match verdict {
        Verdict::Dropped => pair.dropped > 0,
        Verdict::Audit => pair.audited > 0,
        Verdict::Forwarded | Verdict::Unknown => pair.flows > pair.dropped,
    };
    args.filters.wanted.iter().any(|filter: &FlowFilter| {
        let ports = &filter.destination_port;
        begins(&source, &filter.source_pod)
            && begins(&destination, &filter.destination_pod)
            && (ports.is_empty() || ports.contains(&pair.port.to_string()))
            && (filter.verdict.is_empty() || filter.verdict().any(has))
    })
}

fn table(summary: &Summary) -> String {
    let has_requests = summary.pairs.iter().any(|pair| pair.requests().is_some());
    let mut columns = vec!["FROM", "TO", "PORT", "FLOWS", "DROPPED"];
    columns.extend(REQUEST_COLUMNS.into_iter().filter(|_| has_requests));
    columns.push("WHY");
    let mut table = Table::new(&columns);
    let name = |end: &Option<FlowEnd>| {
        let (cluster, name) = place(end);
        match cluster.is_empty() || cluster == summary.cluster {
            true => name,
            false => format!("{name} ({cluster})"),
        }
    };
    for pair in &summary.pairs {
        let why = match (pair.reason.as_str(), pair.audited) {
            ("", 1..) => "policies in audit mode would drop them",
            (reason, _) => reason,
        };
        let mut row = vec![
            name(&pair.source),
            name(&pair.destination),
            port(pair),
            flows(pair).to_string(),
            pair.dropped.to_string(),
        ];
        row.extend(request_cells(pair).into_iter().filter(|_| has_requests));
        row.push(why.to_owned());
        table.row(row);
    }
    table.render()
}

fn to_json(pair: &FlowPair) -> Value {
    let end = |end: &Option<FlowEnd>| {
        let end = end.clone().unwrap_or_default();
        json!({ "cluster": end.cluster, "namespace": end.namespace, "name": end.name })
    };
    let mut row = json!({
        "source": end(&pair.source),
        "destination": end(&pair.destination),
        "protocol": protocol(pair.protocol),
        "port": pair.port,
        "flows": flows(pair),
        "dropped": pair.dropped,
        "audited": pair.audited,
        "reason": pair.reason,
    });
    if let Some(requests) = pair.requests() {
        row["http"] = requests_json(requests);
    }
    row
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(cluster: &str, name: &str) -> Option<FlowEnd> {
        Some(FlowEnd {
            cluster: cluster.to_owned(),
            namespace: "shop".to_owned(),
            name: name.to_owned(),
        })
    }

    fn pair(flows: u64, dropped: u64) -> FlowPair {
        FlowPair {
            source: end("a", "web"),
            destination: end("b", "db"),
            protocol: 6,
            port: 5_432,
            flows,
            dropped,
            reason: if dropped > 0 { "policy-denied" } else { "" }.to_owned(),
            ..FlowPair::default()
        }
    }

    fn told(cluster: &str, pairs: Vec<FlowPair>) -> ClusterTraffic {
        ClusterTraffic {
            cluster: cluster.to_owned(),
            pairs,
            ..ClusterTraffic::default()
        }
    }

    #[test]
    fn a_connection_between_clusters_is_one_row_with_the_drops_of_both() {
        let inside = FlowPair {
            destination: end("a", "cart"),
            ..pair(90, 0)
        };
        let gone = ClusterTraffic {
            problem: "its server does not answer".to_owned(),
            ..told("c", Vec::new())
        };
        let summary = join(vec![
            told("a", vec![inside, pair(7, 0)]),
            told("b", vec![pair(3, 1)]),
            gone,
            // Asked with a certificate of its own.
            told("b", vec![pair(7, 2)]),
        ]);
        assert_eq!(
            table(&summary),
            "FROM      TO           PORT      FLOWS  DROPPED  WHY\n\
             shop/web  shop/db (b)  5432/TCP  7      2        policy-denied\n\
             shop/web  shop/cart    5432/TCP  90     0        -\n"
        );
        assert_eq!(summary.silent.len(), 1);
        assert_eq!(to_json(&summary.pairs[0])["destination"]["cluster"], "b");
    }

    #[test]
    fn a_request_that_both_sides_saw_counts_once() {
        let requests = Some(Requests {
            count: 30,
            errors: 3,
            latency_sum_us: 60_000,
            latency_max_us: 9_500,
            seconds: 60,
        });
        let of_client = FlowPair {
            client_requests: requests,
            ..pair(7, 0)
        };
        let of_server = FlowPair {
            server_requests: requests,
            ..pair(7, 0)
        };
        let summary = join(vec![told("a", vec![of_client]), told("b", vec![of_server])]);
        assert_eq!(
            table(&summary),
            "FROM      TO           PORT      FLOWS  DROPPED  REQ/S  5XX  MEAN-MS  MAX-MS  WHY\n\
             shop/web  shop/db (b)  5432/TCP  7      0        0.5    3    2.0      9.5     -\n"
        );
    }

    #[test]
    fn the_servers_count_whole_minutes() {
        let minutes = |seconds| minutes(Some(Duration::from_secs(seconds)));
        assert_eq!(minutes(1).unwrap(), 1);
        assert_eq!(minutes(120).unwrap(), 2);
        assert!(minutes(601).unwrap_err().to_string().contains("10 minutes"));
    }

    #[test]
    fn rows_are_chosen_as_flows_are() {
        let parse = |flags: &[&str]| crate::global::parse(&[&["--summary"], flags].concat());
        let is_shown = |flags: &[&str]| is_wanted(&parse(flags).unwrap().1, &pair(1, 0));
        assert!(is_shown(&[]));
        assert!(is_shown(&["--namespace", "shop", "--port", "5432"]));
        assert!(is_shown(&["--from", "shop/w", "--to", "shop/"]));
        assert!(!is_shown(&["--namespace", "sho"]));
        assert!(!is_shown(&["--from", "shop/db"]));
        assert!(!is_shown(&["--dropped"]));
        assert!(is_shown(&["-A", "--verdict", "FORWARDED"]));
        assert!(!is_shown(&["--to-all-namespaces", "--to", "shop"]));
        assert!(!is_shown(&["--port", "80"]));
        assert!(parse(&["--follow"]).is_err());
    }
}

//! `status`: the cluster, its peers and nodes, and what every node's kernel holds; and waiting for it.

mod in_force;
pub mod pairs;
mod revisions;

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Result, bail};
use clap::Args;
use clustermesh_client::Client;
use clustermesh_conditions::catalogue::commands::{STATUS, WAIT_FAILED};
use clustermesh_conditions::causes::{Group, grouped};
use clustermesh_conditions::mesh::{Silence, applied, some_of, targets};
use clustermesh_conditions::pairs::merged;
use clustermesh_conditions::{Conditions, Verdict};
use clustermesh_kubernetes_admin::access::{Installation, wait_until_ready};
use clustermesh_kubernetes_admin::install::agents_wanted;
use clustermesh_process::release;
use clustermesh_rpc::v1::{MeshStatusResponse, NodeStatus, PeerStatus, node_status, peer_status};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{
    bgp, cloud, conditions,
    connect::{Way, connect},
    drill_notice, evacuate,
    global::{GlobalArgs, Output, parse_duration},
    output::{self, NONE, Table},
    overview::Overview,
    replicas, skew, unenforced,
};
use pairs::{Listed, Report};

/// With more peers, the tables have only those that need attention.
const PEERS_LISTED_MAX: usize = 10;

#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Wait until every node of this cluster has applied the revision that each source cluster has now. Fail if anything stays refused, retained or not enforced, or if a peer or node stays cut off. On Kubernetes, first wait until as many agents have connected as their DaemonSet wants
    #[arg(long)]
    pub wait: bool,
    /// Let --wait succeed once the revisions have arrived, whatever is refused or cut off, and however many agents are missing
    #[arg(long, env = "CLUSTERMESH_REVISIONS_ONLY")]
    pub revisions_only: bool,
    /// Let --wait consider only this cluster's own records and nodes, so that it succeeds while a peer is down
    #[arg(long, requires = "wait")]
    pub ignore_peers: bool,
    /// Longest wait: a number with ms, s or m
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = parse_duration, requires = "wait")]
    pub timeout: Duration,
    /// List every peer and every pair of clusters, also the healthy ones
    #[arg(long)]
    pub all: bool,
}

/// Waits if that is asked for. The text says why the command must fail after it has printed the status.
async fn gather(
    global: &GlobalArgs,
    args: &StatusArgs,
) -> Result<(Way, Client, Overview, Option<String>)> {
    let way = Way::within(global, args.wait.then_some(args.timeout)).await?;
    let deadline = Instant::now() + args.timeout;
    if let Some(access) = way.access.as_ref().filter(|_| args.wait) {
        wait_until_started(&way.client()?, access.installation(), args).await?;
    }
    let client = connect(global).await?;
    let mut failure = None;
    if args.wait {
        revisions::wait(&client, deadline, args.timeout, args.ignore_peers).await?;
        if !args.revisions_only {
            failure = wait_in_force(&client, deadline, args.ignore_peers).await?;
        }
    }
    let seen = Overview::ask(global, &client).await?;
    Ok((way, client, seen, failure))
}

/// The verdict of a command that ends without a status. Its error follows on stderr.
fn print_without_status(global: &GlobalArgs, args: &StatusArgs) -> Result<()> {
    let entry = match args.wait {
        true => WAIT_FAILED.raise(
            "cluster",
            "not every node has confirmed the current revisions",
        ),
        false => STATUS
            .raise(
                "server",
                "this command gets no status, so the state of the mesh is unknown",
            )
            .with_remedy("`clustermesh troubleshoot` finds the step that fails"),
    };
    let found = Conditions::from(vec![entry]);
    match global.output {
        // A script would take missing fields for a cluster without peers and nodes.
        Output::Json => Ok(()),
        Output::Table => output::print(
            &(conditions::verdict_line(&found.entries) + &conditions::to_text(&found)),
        ),
    }
}

pub async fn run(global: &GlobalArgs, args: &StatusArgs) -> Result<()> {
    let (way, client, seen, failure) = match gather(global, args).await {
        Ok(gathered) => gathered,
        Err(error) => {
            print_without_status(global, args)?;
            return Err(error);
        }
    };
    let servers = match &seen.status {
        Some(status) if seen.quorum => {
            replicas::versions(&way, &seen.replicas, &status.server_version).await
        }
        _ => Vec::new(),
    };
    let pairs = pairs::ask_if_many(&client, &seen).await;
    let status = seen.status.as_ref();
    let skew = status.and_then(|status| skew::find(release::VERSION, &servers, status));
    match global.output {
        Output::Json => {
            let mut value = overview_json(&seen);
            if let (Some(value), Some(skew)) = (value.as_object_mut(), skew) {
                value.insert("versionSkew".to_owned(), json!(skew));
            }
            match &pairs {
                Some(Ok(clusters)) => value["pairs"] = json!(merged(clusters)),
                Some(Err(reason)) => value["pairsUnknown"] = json!(reason),
                None => {}
            }
            output::json(&value)?;
        }
        Output::Table => {
            let mut cluster = status.map_or_else(String::new, |status| to_text(status, args.all));
            if let Some(told) = &pairs {
                let listed = if args.all {
                    Listed::All
                } else {
                    Listed::Problems
                };
                cluster += &Report::of(told, listed).to_text();
            }
            cluster += &cloud::to_text(seen.cloud_nodes.as_deref().unwrap_or_default());
            cluster += &skew.as_ref().map_or_else(String::new, skew::to_text);
            let replicas = indent(&replicas::table(&seen.replicas).render());
            let gap = if cluster.is_empty() { "" } else { "\n" };
            let list = seen.conditions();
            let verdict = conditions::verdict_line(&list.entries) + &conditions::to_text(&list);
            output::print(&format!("{verdict}\n{cluster}{gap}Replicas\n{replicas}"))?;
        }
    }
    if let Some(error) = seen.failed {
        return Err(error.into());
    }
    if !seen.quorum {
        bail!(
            "the store has no quorum: more than half of its replicas must run and reach each other"
        );
    }
    if let Some(failure) = failure {
        bail!(failure);
    }
    Ok(())
}

/// Just after an installation, the server gives certificates before it serves, and it knows no node to wait for.
async fn wait_until_started(
    client: &Client,
    cluster: &Installation,
    args: &StatusArgs,
) -> Result<()> {
    let check = || async {
        let status = match client.mesh_status().await {
            Err(error) if error.is_transient() => {
                return Err(cluster.pending("the server", &error.to_string()).into());
            }
            status => status?,
        };
        if args.revisions_only {
            return Ok(());
        }
        let (known, wanted) = (status.nodes.len(), agents_wanted(cluster).await?);
        if known >= wanted {
            return Ok(());
        }
        let reason = format!("{known} of {wanted} agents have connected");
        Err(cluster
            .pending("the DaemonSet clustermesh-node", &reason)
            .into())
    };
    wait_until_ready(args.timeout, output::note, check).await
}

/// Returns why the command must fail after it has printed the status.
async fn wait_in_force(
    client: &Client,
    deadline: Instant,
    ignore_peers: bool,
) -> Result<Option<String>> {
    let found = in_force::wait(client, Instant::now(), ignore_peers).await?;
    if found.is_empty() {
        return Ok(None);
    }
    output::note(&format!("waiting: {}", in_force::summary(&found)));
    let left = in_force::wait(client, deadline, ignore_peers).await?;
    Ok((!left.is_empty()).then(|| in_force::summary(&left)))
}

/// The JSON of `status`, which the UI gets too.
pub fn overview_json(seen: &Overview) -> Value {
    let mut value = seen.status.as_ref().map_or_else(|| json!({}), to_json);
    let conditions = seen.conditions();
    let unread = seen.unread_policies.clone().and_then(Result::ok);
    for (name, field) in [
        ("verdict", json!(Verdict::of(&conditions.entries).name())),
        (
            "conditions",
            grouped(&conditions.entries)
                .iter()
                .map(Group::to_json)
                .collect(),
        ),
        ("omittedConditions", json!(conditions.omitted)),
        ("quorum", json!(seen.quorum)),
        ("replicas", json!(replicas::to_json(&seen.replicas))),
        ("unreadyServerPods", json!(seen.unready_servers)),
        ("unreadPolicies", json!(unread)),
        ("cloudNodes", json!(seen.cloud_nodes)),
    ] {
        if !field.is_null() {
            value[name] = field;
        }
    }
    value
}

fn peer_state(peer: &PeerStatus) -> &'static str {
    match peer.state() {
        peer_status::State::Connecting => "connecting",
        peer_status::State::Syncing => "syncing",
        peer_status::State::Synced => "synced",
        peer_status::State::Unreachable => "unreachable",
        peer_status::State::Refused => "refused",
    }
}

fn node_state(node: &NodeStatus) -> &'static str {
    match node.state() {
        node_status::State::Connected => "connected",
        node_status::State::Stale => "stale",
    }
}

fn to_text(status: &MeshStatusResponse, all: bool) -> String {
    let is_brief = !all && status.peers.len() > PEERS_LISTED_MAX;
    let targets = targets(status);
    let mut text = format!(
        "Cluster {} (id {}), store {:x}, revision {}, server {}\n",
        output::printable(&status.cluster),
        status.cluster_id,
        status.store_id,
        status.revision,
        output::printable(&status.server_version)
    );
    text.push_str(&evacuate::to_text(status));
    text.push_str(&drill_notice::to_text(status));
    text.push_str(&peers_text(&status.peers, is_brief));
    let is_current = |node: &&NodeStatus| {
        applied(node, &targets)
            .iter()
            .all(|(_, _, behind)| *behind == Some(0))
    };
    let current = status.nodes.iter().filter(is_current).count();
    text.push_str(&format!(
        "\nNodes: everything applied on {current} of {}\n",
        status.nodes.len()
    ));
    if !status.nodes.is_empty() {
        text.push_str(&indent(&node_table(status, &targets, is_brief).render()));
    }
    if let Some((heading, table)) = bgp::summary(&status.nodes) {
        text += &format!("\n{heading}\n{}", indent(&table));
    }
    text + &unenforced::tracing_policies(&status.nodes)
}

fn peers_text(peers: &[PeerStatus], is_brief: bool) -> String {
    let mut listed = Vec::from_iter(peers);
    let mut text = "\nPeers\n".to_owned();
    if is_brief {
        let is_synced = |peer: &PeerStatus| peer.state() == peer_status::State::Synced;
        let synced = peers.iter().filter(|peer| is_synced(peer)).count();
        text = format!(
            "\nPeers: {synced} of {} synced; --all lists each\n",
            peers.len()
        );
        listed.retain(|peer| {
            !(is_synced(peer) && complaint(peer).is_empty() && peer.refused_records.is_empty())
        });
    }
    if peers.is_empty() {
        text.push_str("  none configured\n");
    } else if !listed.is_empty() {
        text.push_str(&indent(&peer_table(&listed).render()));
    }
    for peer in listed {
        for (real, mapped) in &peer.mapped_pod_cidrs {
            let line = format!("{}: pod CIDR {real} is mapped to {mapped}", peer.cluster);
            text += &format!("  {}\n", output::printable(&line));
        }
    }
    text
}

fn peer_table(peers: &[&PeerStatus]) -> Table {
    let mut table = Table::new(&[
        "CLUSTER",
        "ID",
        "STATE",
        "REVISION",
        "NODES",
        "ENDPOINTS",
        "IDENTITIES",
        "SERVICES",
        "REFUSED",
        "LAST ERROR",
    ]);
    for peer in peers {
        table.row(vec![
            peer.cluster.clone(),
            peer.cluster_id.to_string(),
            peer_state(peer).to_owned(),
            peer.revision.to_string(),
            peer.nodes.to_string(),
            peer.endpoints.to_string(),
            peer.identities.to_string(),
            peer.services.to_string(),
            refused_of(peer),
            complaint(peer).to_owned(),
        ]);
    }
    table
}

/// Why the peer is not connected, or what should be changed although it is.
fn complaint(peer: &PeerStatus) -> &str {
    if peer.last_error.is_empty() {
        &peer.warning
    } else {
        &peer.last_error
    }
}

fn node_table(
    status: &MeshStatusResponse,
    targets: &BTreeMap<&str, (u64, i64)>,
    is_brief: bool,
) -> Table {
    let mut table = Table::new(&[
        "NAME",
        "STATE",
        "APPLIED",
        "REPORT",
        "POD CIDRS",
        "ENCRYPTION",
        "REFUSED",
        "VERSION",
    ]);
    for node in &status.nodes {
        let cell = |(cluster, applied, behind): (String, Option<i64>, Option<i64>)| match (
            applied, behind,
        ) {
            (Some(revision), Some(0)) => format!("{cluster}={revision}"),
            (Some(revision), Some(behind)) => format!("{cluster}={revision} ({behind} behind)"),
            _ => format!("{cluster}={NONE}"),
        };
        let mut sources = applied(node, targets);
        if is_brief {
            sources.retain(|(cluster, _, behind)| *cluster == status.cluster || *behind != Some(0));
            sources.sort_by_key(|(cluster, _, _)| *cluster != status.cluster);
        }
        let mut cells: Vec<String> = sources.into_iter().map(cell).collect();
        if is_brief {
            cells = vec![some_of(cells.iter().map(String::as_str))];
        }
        if !node.lagging_features.is_empty() {
            cells.push(format!("(waits for {})", node.lagging_features.join(", ")));
        }
        table.row(vec![
            node.node.clone(),
            node_state(node).to_owned(),
            cells.join(" "),
            age(node.last_report_age_ms),
            node.pod_cidrs.join(","),
            encryption(node),
            reasons(&node.refused_records),
            node.agent_version.clone(),
        ]);
    }
    table
}

/// The backend of the node's device, and the number of other nodes for each way in which packets travel.
fn encryption(node: &NodeStatus) -> String {
    let Some(report) = &node.encryption else {
        return String::new();
    };
    let ways = [
        (report.encrypted, "encrypted"),
        (report.clear, "clear"),
        (report.withheld, "withheld"),
    ];
    let parts: Vec<String> = ways
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, way)| format!("{count} {way}"))
        .collect();
    match (report.backend.as_str(), parts.join(", ")) {
        (backend, parts) if parts.is_empty() => backend.to_owned(),
        (backend, parts) => format!("{backend}: {parts}"),
    }
}

fn age(ms: i64) -> String {
    match ms {
        ..0 => NONE.to_owned(),
        0..1000 => format!("{ms} ms ago"),
        _ => format!("{} s ago", ms / 1000),
    }
}

/// Shown for a count that the server does not know.
const UNKNOWN: &str = "unknown";

/// Refused records of a peer by reason. After a restart, the server does not know all of them until it has listed the
/// peer again.
fn refused_of(peer: &PeerStatus) -> String {
    match (reasons(&peer.refused_records), peer.refused_incomplete) {
        (reasons, false) => reasons,
        (reasons, true) if reasons.is_empty() => UNKNOWN.to_owned(),
        (reasons, true) => format!("{reasons},{UNKNOWN}"),
    }
}

fn reasons(refused: &BTreeMap<String, u64>) -> String {
    let parts: Vec<String> = refused
        .iter()
        .map(|(reason, count)| format!("{reason}:{count}"))
        .collect();
    parts.join(",")
}

fn indent(text: &str) -> String {
    text.lines().map(|line| format!("  {line}\n")).collect()
}

pub fn to_json(status: &MeshStatusResponse) -> Value {
    let targets = targets(status);
    let peer = |peer: &PeerStatus| {
        json!({
            "cluster": peer.cluster,
            "clusterID": peer.cluster_id,
            "state": peer_state(peer),
            "storeID": hex(peer.store_id),
            "revision": peer.revision,
            "nodes": peer.nodes,
            "endpoints": peer.endpoints,
            "identities": peer.identities,
            "services": peer.services,
            "reconnects": peer.reconnects,
            "lastContactUnixMs": peer.last_contact_unix_ms,
            "lastError": peer.last_error,
            "warning": peer.warning,
            "meetingPoints": peer.meeting_points,
            "mappedPodCIDRs": peer.mapped_pod_cidrs,
            "refusedRecords": peer.refused_records,
            "refusedIncomplete": peer.refused_incomplete,
        })
    };
    let node = |node: &NodeStatus| {
        let applied: BTreeMap<String, Value> = applied(node, &targets)
            .into_iter()
            .map(|(cluster, revision, behind)| {
                (cluster, json!({ "revision": revision, "behind": behind }))
            })
            .collect();
        json!({
            "name": node.node,
            "state": node_state(node),
            "applied": applied,
            "laggingFeatures": node.lagging_features,
            "bgpSessions": bgp::to_json(node),
            "lastReportAgeMs": node.last_report_age_ms,
            "agentVersion": node.agent_version,
            "mapLayoutVersion": node.map_layout_version,
            "podCIDRs": node.pod_cidrs,
            "underlayAddresses": node.underlay_addresses,
            "links": Vec::from_iter(node.reachability.iter().flat_map(|report| &report.links).map(|link| json!({
                "cluster": link.cluster,
                "roundTripMs": link.round_trip_ms,
                "lossPercent": link.loss_percent,
                "lossyNodes": link.lossy_nodes,
            }))),
            "refusedRecords": node.refused_records,
            "encryption": node.encryption.as_ref().map(|report| json!({
                "backend": report.backend,
                "encrypted": report.encrypted,
                "clear": report.clear,
                "withheld": report.withheld,
                "paths": Vec::from_iter(report.paths.iter().map(|of| json!({
                    "cluster": of.cluster, "path": of.path, "nodes": of.nodes, "roundTripMicros": of.round_trip_micros,
                }))),
            })),
            "policies": node.policies.as_ref().map(|report| json!({
                "forNode": report.for_node,
                "toNode": report.for_node || report.to_node,
                "onTrial": report.on_trial,
                "hostFirewall": report.host_firewall,
                "tracingPolicies": report.tracing_policies,
            })),
        })
    };
    json!({
        "cluster": status.cluster,
        "clusterID": status.cluster_id,
        "storeID": hex(status.store_id),
        "revision": status.revision,
        "serverVersion": status.server_version,
        "dead": Silence::of(status).to_json(),
        "drill": drill_notice::to_json(status),
        "evacuations": status.evacuations.iter().map(evacuate::to_json).collect::<Vec<_>>(),
        "peers": status.peers.iter().map(peer).collect::<Vec<_>>(),
        "nodes": status.nodes.iter().map(node).collect::<Vec<_>>(),
    })
}

/// Store ids need 64 bits, which many JSON readers do not have.
fn hex(store_id: u64) -> String {
    format!("{store_id:x}")
}

#[cfg(test)]
mod tests;

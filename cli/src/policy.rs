//! `policy preview`: what new policies would change for connections that the nodes have recorded.

pub mod admitting;
mod nodes;
mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Result, bail, ensure};
use clap::{Args, Subcommand};
use clustermesh_api::hubble::Timestamp;
use clustermesh_api::hubble::flow::layer4::Protocol;
use clustermesh_api::hubble::flow::{DropReason, Endpoint, Flow, FlowFilter, Verdict};
use clustermesh_api::hubble::observer::get_flows_response::ResponseTypes;
use clustermesh_api::hubble::observer::{GetFlowsRequest, GetFlowsResponse};
use clustermesh_api::keys::{CACHE_PREFIX, RecordKey};
use clustermesh_api::manifest::{
    CiliumRule, ClusterPolicyPeer, Manifest, ManifestKind, PolicyType,
};
use clustermesh_api::{IdentitySplit, Kind};
use clustermesh_client::Client;
use clustermesh_node_core::change::Change;
use clustermesh_node_core::decode::Decoder;
use clustermesh_node_core::policy::{
    ConnectionSide, ObservedConnection, Outcome, PolicyGateway, PolicyName, PolicyRecords, Preview,
    Rules,
};
use clustermesh_process::clock::unix_seconds;
use serde::Serialize;

use crate::connect::connect;
use crate::global::{GlobalArgs, Output, parse_duration};
use crate::output::{self, Table};
use crate::{explain, flows, manifests};
use nodes::Nodes;

/// Flows that are looked at: the latest ones of all nodes.
const FLOWS_MAX: usize = 100_000;
/// Most records of a kind that are read.
const RECORDS_MAX: usize = 1_000_000;
/// Types of the ICMP messages that ask for an echo.
const PING: u16 = 8;
const PING_V6: u16 = 128;

#[derive(Debug, Args)]
pub struct PolicyArgs {
    #[command(subcommand)]
    pub command: PolicyCommand,
}

#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// List the policies whose ingress rules admit pods of another cluster, connected or not
    #[command(after_help = "\
Examples:
  clustermesh policy admitting west --pod-cidr 10.2.0.0/16")]
    Admitting(admitting::AdmittingArgs),
    /// List recorded connections and requests that new policies would drop or let pass; nothing is changed
    #[command(after_help = "\
Nodes record connections while `[hubble] enabled = true` stands in their configuration.

Examples:
  clustermesh policy preview -f new.yaml
  clustermesh policy preview -f old.yaml --delete --since 10m
  clustermesh policy preview -f new.yaml -o json | jq '.[] | select(.then == \"dropped\")'")]
    Preview(PreviewArgs),
}

#[derive(Debug, Args)]
pub struct PreviewArgs {
    /// Network policies in YAML or JSON, those in audit mode as if enforced; - reads standard input
    #[arg(short, long, value_name = "FILE")]
    pub file: PathBuf,
    /// As if these policies were deleted
    #[arg(long)]
    pub delete: bool,
    /// Only connections not older than this: a number with ms, s or m
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub since: Option<Duration>,
    /// Port on which the agents listen: `hubble.port` in their configuration
    #[arg(long, value_name = "PORT", default_value_t = 4_244)]
    pub agent_port: u16,
}

pub async fn run(global: &GlobalArgs, args: &PolicyArgs) -> Result<()> {
    match &args.command {
        PolicyCommand::Admitting(args) => admitting::run(global, args).await,
        PolicyCommand::Preview(args) => preview(global, args).await,
    }
}

async fn preview(global: &GlobalArgs, args: &PreviewArgs) -> Result<()> {
    let given = given(manifests::read(&args.file)?)?;
    for (name, _) in given.iter().filter(|(_, rules)| is_for_nodes(rules)) {
        output::note(&format!(
            "note: policy {} has a nodeSelector; nodes do not record their own connections, so this list lacks what it would drop there",
            name.name
        ));
    }
    let client = connect(global).await?;
    let status = client.mesh_status().await?;
    flows::omitted::note(&client).await;
    let nodes = flows::nodes(global, &client, args.agent_port).await?;
    let asked = nodes.len();
    let latest = flows::latest_of(nodes, &request(args.since), FLOWS_MAX).await;
    for (node, reason) in &latest.silent {
        output::note(&format!("clustermesh: node {node}: {reason}"));
    }
    if latest.silent.len() == asked {
        bail!(
            "no node has answered, so nothing is known of connections: agents record them if `[hubble] enabled = true` stands in their configuration"
        );
    }
    let split = explain::split(&client, &status.cluster).await?;
    let nodes = Nodes::read(&client, &status, split).await?;
    let talks = talks(&latest.flows);
    let recorded = requests::recorded(&latest.flows);
    let speakers = talks
        .keys()
        .chain(recorded.keys())
        .flat_map(|talk| [talk.source, talk.destination]);
    let identities: BTreeSet<u32> = speakers.map(|speaker| speaker.identity).collect();
    let mut now = records(&client, &status.cluster, split, &identities).await?;
    now.nodes = nodes.labelled.clone().into();
    let mut then = now.clone();
    for (name, rules) in given {
        let rules = match rules {
            Rules::Cilium(all) => Rules::Cilium(
                all.iter()
                    .map(|rule| rule.lowered(&status.cluster).in_namespace(&name.namespace))
                    .collect(),
            ),
            other => other,
        };
        if args.delete {
            then.remove(&name, &rules);
        } else {
            then.insert(name, rules);
        }
    }
    let is_own = |identity: &u32| split.cluster_of(*identity) == status.cluster_id;
    let own: BTreeSet<u32> = identities.into_iter().filter(is_own).collect();
    let preview = Preview::new(&now, &then, &own);
    let for_node = |records: &PolicyRecords| PolicyRecords {
        is_enforced_for_node: true,
        ..records.clone()
    };
    let has_strict = !nodes.judged.is_empty() || !nodes.closed.is_empty();
    let strict = has_strict.then(|| (for_node(&now), for_node(&then)));
    let strict = strict
        .as_ref()
        .map(|(now, then)| Preview::new(now, then, &own));
    let judge = |talk: &ObservedConnection| {
        let strict = strict.as_ref().filter(|_| nodes.is_judged(talk));
        strict.unwrap_or(&preview)
    };
    let mut rows = rows(&talks, |talk| judge(talk).outcome(talk));
    let mut changes = format!("{} of {} recorded connections", rows.len(), talks.len());
    let of_requests = requests::rows(&talks, &recorded, |talk| judge(talk).l7_rules(talk));
    if !recorded.is_empty() {
        let known = of_requests
            .iter()
            .filter(|row| row.then != requests::UNKNOWN);
        let all: usize = recorded.values().map(|(_, samples)| samples.len()).sum();
        changes += &format!(" and {} of {all} recorded requests", known.count());
    }
    rows.extend(of_requests);
    // Traffic that would break comes first.
    rows.sort_by_key(|row| (row.then == verdict(true), std::cmp::Reverse(row.flows)));
    match global.output {
        Output::Json => output::json(&rows)?,
        Output::Table if rows.is_empty() => {}
        Output::Table => output::print(&table(&rows).render())?,
    }
    output::note(&format!("{changes} would change"));
    for note in requests::notes(&rows) {
        output::note(&note);
    }
    let mut rules = then.cilium.values().flat_map(|rules| rules.iter());
    let in_tiers = then.tiers.values();
    let mut in_tiers = in_tiers.flat_map(|spec| spec.rules(PolicyType::Egress));
    let has_names = |peer: &ClusterPolicyPeer| !peer.domain_names.is_empty();
    if rules.any(allows_names) || in_tiers.any(|rule| rule.peers.iter().any(has_names)) {
        output::note(
            "note: only nodes know the addresses of names in toFQDNs and domainNames, of toServices, and of kube-apiserver; connections that these allow may be listed as dropped",
        );
    }
    Ok(())
}

fn is_for_nodes(rules: &Rules) -> bool {
    matches!(rules, Rules::Cilium(rules) if rules.iter().any(|rule| rule.node_selector.is_some()))
}

/// Whether a rule allows addresses that only nodes know.
fn allows_names(rule: &CiliumRule) -> bool {
    let mut sides = rule.sides().into_iter();
    sides.any(|side| side.names.is_some() || side.services.is_some() || side.names_api_server())
}

/// The policies of a file. Other objects say nothing here.
fn given(manifests: Vec<Manifest>) -> Result<Vec<(PolicyName, Rules)>> {
    let all = manifests.len();
    let policies: Vec<(PolicyName, Rules)> = manifests
        .into_iter()
        .filter_map(|manifest| {
            let name = PolicyName {
                namespace: manifest.namespace().into(),
                name: manifest.metadata().name.as_str().into(),
            };
            let rules = match manifest {
                Manifest::NetworkPolicy(policy) => Rules::Kubernetes(Arc::new(policy.spec)),
                Manifest::CiliumPolicy(policy) => {
                    Rules::Cilium(policy.spec.into_iter().chain(policy.specs).collect())
                }
                Manifest::ClusterNetworkPolicy(policy) => Rules::InTier(Arc::new(policy.spec)),
                _ => return None,
            };
            Some((name, rules))
        })
        .collect();
    ensure!(!policies.is_empty(), "there is no network policy in it");
    if policies.len() < all {
        let others = all - policies.len();
        output::note(&format!(
            "clustermesh: {others} objects are no network policies"
        ));
    }
    Ok(policies)
}

fn request(since: Option<Duration>) -> GetFlowsRequest {
    let since = since.and_then(|since| SystemTime::now().checked_sub(since));
    GetFlowsRequest {
        number: FLOWS_MAX as u64,
        // Replies pass whenever their connection does.
        whitelist: vec![FlowFilter {
            reply: vec![false],
            ..FlowFilter::default()
        }],
        since: since.map(|since| Timestamp {
            seconds: unix_seconds(since),
            nanos: 0,
        }),
        ..GetFlowsRequest::default()
    }
}

/// The namespaces that have pods with strict mTLS.
pub async fn strict_namespaces(
    client: &Client,
    cluster: &str,
    split: IdentitySplit,
) -> Result<Vec<String>> {
    let decoder = Decoder::new(cluster.into(), split);
    let prefix = Kind::Identities.state_prefix(cluster);
    let mut found = BTreeSet::new();
    for kv in client.list_prefix(&prefix).collect(RECORDS_MAX).await?.kvs {
        if let Ok(Change::Identity {
            subject: Some(subject),
            ..
        }) = decoder.decode(&kv.key, Some(&*kv.value))
            && subject.is_strict()
        {
            found.insert(format!("namespace {}", subject.namespace()));
        }
    }
    Ok(Vec::from_iter(found))
}

/// The nodes that run behind another CNI plugin.
pub async fn chained_nodes(
    client: &Client,
    cluster: &str,
    split: IdentitySplit,
) -> Result<Vec<String>> {
    let decoder = Decoder::new(cluster.into(), split);
    let prefix = Kind::Nodes.state_prefix(cluster);
    let mut found = Vec::new();
    for kv in client.list_prefix(&prefix).collect(RECORDS_MAX).await?.kvs {
        if let Ok(Change::Node {
            name,
            node: Some(record),
            ..
        }) = decoder.decode(&kv.key, Some(&*kv.value))
            && record.is_chained
        {
            found.push(format!("node {name}"));
        }
    }
    Ok(found)
}

/// The policies in force, and the labels of these identities.
pub async fn records(
    client: &Client,
    cluster: &str,
    split: IdentitySplit,
    identities: &BTreeSet<u32>,
) -> Result<PolicyRecords> {
    let decoder = Decoder::new(cluster.into(), split);
    let (mut records, mut gateways) = (PolicyRecords::default(), Vec::new());
    let labels = [
        Kind::Identities.state_prefix(cluster),
        format!("{CACHE_PREFIX}{}/v1/", Kind::Identities),
    ];
    let labels = labels.into_iter().filter(|_| !identities.is_empty());
    let config = RecordKey::ClusterConfig {
        cluster: cluster.to_owned(),
    };
    for prefix in labels.chain([
        config.to_string(),
        ManifestKind::NetworkPolicy.prefix().to_owned(),
        ManifestKind::CiliumPolicy.prefix().to_owned(),
        ManifestKind::ClusterNetworkPolicy.prefix().to_owned(),
        ManifestKind::CidrGroup.prefix().to_owned(),
        ManifestKind::ProxyGateway.prefix().to_owned(),
    ]) {
        let listed = client.list_prefix(&prefix).collect(RECORDS_MAX).await?;
        for kv in listed.kvs {
            // Nodes leave out what they cannot read, too.
            let Ok(change) = decoder.decode(&kv.key, Some(&*kv.value)) else {
                continue;
            };
            match change {
                Change::Identity {
                    identity,
                    subject: Some(subject),
                } if identities.contains(&identity) => {
                    records.subjects.insert(identity, *subject);
                }
                Change::Cluster {
                    name,
                    config: Some(config),
                    ..
                } if *name == *cluster => {
                    records.local_cluster = config.is_policy_local.then(|| cluster.into());
                }
                Change::Policy {
                    policy,
                    spec: Some(spec),
                } => records.insert(policy, Rules::Kubernetes(spec)),
                Change::CiliumPolicy {
                    policy,
                    rules: Some(rules),
                } => records.insert(policy, Rules::Cilium(rules)),
                Change::CidrGroup {
                    name,
                    group: Some(group),
                } => drop(Arc::make_mut(&mut records.groups).insert(name, *group)),
                Change::ClusterPolicy {
                    policy,
                    spec: Some(spec),
                } => records.insert(policy, Rules::InTier(spec)),
                Change::Routing {
                    record: Some(record),
                    ..
                } => gateways.extend(PolicyGateway::of(&record)),
                _ => {}
            }
        }
    }
    records.gateways = gateways.into();
    Ok(records)
}

/// How people call the two sides of a connection, and how often it was seen.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Seen {
    source: String,
    destination: String,
    flows: u64,
}

/// Connections that passed, or that policies dropped.
fn talks(messages: &[GetFlowsResponse]) -> BTreeMap<ObservedConnection, Seen> {
    let mut talks = BTreeMap::new();
    for message in messages {
        let Some(ResponseTypes::Flow(flow)) = &message.response_types else {
            continue;
        };
        let is_policys = flow.drop_reason_desc() == DropReason::PolicyDenied;
        // The connection of a request has flows of its own.
        if flow.l7.is_some() || (flow.verdict() == Verdict::Dropped && !is_policys) {
            continue;
        }
        let Some((talk, seen)) = talk(flow) else {
            continue;
        };
        let held = talks.entry(talk).or_insert(seen);
        held.flows += 1;
    }
    talks
}

fn talk(flow: &Flow) -> Option<(ObservedConnection, Seen)> {
    let ip = flow.ip.as_ref()?;
    let own_cluster = flow.node_name.split_once('/').map_or("", |(own, _)| own);
    let speaker = |end: &Option<Endpoint>, address: &str| {
        let end = end.as_ref()?;
        let is_near = end.cluster_name.is_empty() || end.cluster_name == own_cluster;
        let name = match (end.pod_name.is_empty(), is_near) {
            (true, _) => address.to_owned(),
            (false, true) => format!("{}/{}", end.namespace, end.pod_name),
            // As `explain` takes it.
            (false, false) => format!("{}/{}/{}", end.cluster_name, end.namespace, end.pod_name),
        };
        let speaker = ConnectionSide {
            identity: end.identity,
            address: address.parse().ok()?,
        };
        Some((speaker, name))
    };
    let (source, source_name) = speaker(&flow.source, &ip.source)?;
    let (destination, destination_name) = speaker(&flow.destination, &ip.destination)?;
    // Policies take the type of an ICMP message for a port.
    let (protocol, kind) = match flow.l4.as_ref()?.protocol.as_ref()? {
        Protocol::Tcp(_) => (6, 0),
        Protocol::Udp(_) => (17, 0),
        Protocol::Sctp(_) => (132, 0),
        Protocol::IcmPv4(icmp) => (1, icmp.r#type),
        Protocol::IcmPv6(icmp) => (58, icmp.r#type),
    };
    let port = flows::ports(flow).map_or(kind, |(_, port)| port);
    let talk = ObservedConnection {
        source,
        destination,
        protocol,
        port: u16::try_from(port).ok()?,
    };
    let seen = Seen {
        source: source_name,
        destination: destination_name,
        flows: 0,
    };
    Some((talk, seen))
}

/// A connection or request whose verdict would change. The JSON field names are an interface.
#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    source: String,
    destination: String,
    protocol: &'static str,
    port: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    icmp_type: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    request: Option<String>,
    /// How often it was seen.
    flows: u64,
    now: &'static str,
    then: &'static str,
    /// Policies that drop it, now or after the change.
    policies: Vec<String>,
    /// The traffic that one of them would have to allow, or must not deny.
    missing: String,
}

const fn verdict(passes: bool) -> &'static str {
    if passes { "allowed" } else { "dropped" }
}

impl Row {
    /// A connection that passes, now and then.
    fn new(talk: &ObservedConnection, seen: &Seen) -> Self {
        let is_icmp = matches!(talk.protocol, 1 | 58);
        Self {
            source: seen.source.clone(),
            destination: seen.destination.clone(),
            protocol: match talk.protocol {
                6 => "TCP",
                17 => "UDP",
                132 => "SCTP",
                _ => "ICMP",
            },
            port: if is_icmp { 0 } else { talk.port },
            icmp_type: is_icmp.then_some(talk.port),
            request: None,
            flows: seen.flows,
            now: verdict(true),
            then: verdict(true),
            policies: Vec::new(),
            missing: String::new(),
        }
    }
}

fn rows(
    talks: &BTreeMap<ObservedConnection, Seen>,
    outcome: impl Fn(&ObservedConnection) -> Outcome,
) -> Vec<Row> {
    let rows = talks.iter().filter_map(|(talk, seen)| {
        let outcome = outcome(talk);
        let denial = outcome.denial.unwrap_or_default();
        (outcome.passes_now != outcome.passes_then).then(|| Row {
            now: verdict(outcome.passes_now),
            then: verdict(outcome.passes_then),
            policies: denial.policies.iter().map(ToString::to_string).collect(),
            missing: denial.missing,
            ..Row::new(talk, seen)
        })
    });
    rows.collect()
}

fn table(rows: &[Row]) -> Table {
    let has_requests = rows.iter().any(|row| row.request.is_some());
    let mut columns = vec![
        "SOURCE",
        "DESTINATION",
        "PORT",
        "FLOWS",
        "NOW",
        "THEN",
        "BY",
    ];
    columns.extend(has_requests.then_some("REQUEST"));
    let mut table = Table::new(&columns);
    for row in rows {
        let mut cells = vec![
            row.source.clone(),
            row.destination.clone(),
            match (row.port, row.icmp_type) {
                (0, None | Some(PING | PING_V6)) => row.protocol.to_owned(),
                (0, Some(kind)) => format!("{} type {kind}", row.protocol),
                (port, _) => format!("{port}/{}", row.protocol),
            },
            row.flows.to_string(),
            row.now.to_owned(),
            row.then.to_owned(),
            row.policies.join(", "),
        ];
        cells.extend(has_requests.then(|| row.request.clone().unwrap_or_default()));
        table.row(cells);
    }
    table
}

#[cfg(test)]
mod tests;

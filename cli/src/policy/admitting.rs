//! `policy admitting`, and the same list for `connect`: the policies that let pods of another cluster in.

use std::collections::BTreeSet;

use anyhow::Result;
use clap::Args;
use clustermesh_client::Client;
use clustermesh_node_core::policy::Admission;
use ipnetwork::IpNetwork;
use serde::Serialize;

use crate::connect::connect;
use crate::explain;
use crate::global::{GlobalArgs, Output};
use crate::output::{self, Table};

/// Policies that `connect` names.
const SHOWN_MAX: usize = 20;

#[derive(Debug, Args)]
pub struct AdmittingArgs {
    /// Name of the other cluster
    #[arg(value_name = "CLUSTER")]
    pub peer: String,
    /// Its pod CIDRs, to check ipBlocks as well
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub pod_cidr: Vec<IpNetwork>,
}

/// A policy that admits pods of a peer. The JSON field names are an interface.
#[derive(Debug, Serialize)]
pub struct Admitting {
    kind: &'static str,
    /// Empty: it is for all.
    namespace: String,
    name: String,
    reason: Admission,
}

pub(super) async fn run(global: &GlobalArgs, args: &AdmittingArgs) -> Result<()> {
    let client = connect(global).await?;
    let policies = admitting(&client, &args.peer, &args.pod_cidr).await?;
    match global.output {
        Output::Json => output::json(&policies)?,
        Output::Table if policies.is_empty() => {
            output::note(&format!("no policy admits pods of cluster {}", args.peer));
        }
        Output::Table => output::print(&table(&policies).render())?,
    }
    output::note("note: pods that no ingress policy selects admit everybody");
    Ok(())
}

/// Lists the policies of the client's cluster that admit pods of `peer`, the least expected first.
pub async fn admitting(
    client: &Client,
    peer: &str,
    peer_pod_cidrs: &[IpNetwork],
) -> Result<Vec<Admitting>> {
    let status = client.mesh_status().await?;
    let split = explain::split(client, &status.cluster).await?;
    let mut records = super::records(client, &status.cluster, split, &BTreeSet::new()).await?;
    let nodes = super::Nodes::read(client, &status, split).await?;
    records.nodes = nodes.labelled.into();
    let found = records.admitting(peer, peer_pod_cidrs).into_iter();
    let row = found.map(|(policy, reason)| Admitting {
        kind: policy.kind,
        namespace: policy.name.namespace.into(),
        name: policy.name.name.into(),
        reason,
    });
    let mut policies: Vec<Admitting> = row.collect();
    policies.sort_by_key(|policy| policy.reason);
    Ok(policies)
}

/// The list as `connect` prints it; empty if there is no such policy.
pub fn to_text(own: &str, peer: &str, policies: &[Admitting]) -> String {
    if policies.is_empty() {
        return String::new();
    }
    let (shown, more) = policies.split_at(policies.len().min(SHOWN_MAX));
    let mut text = format!("These policies of cluster {own} admit pods of cluster {peer}:\n");
    text += &table(shown).render();
    if !more.is_empty() {
        let more = more.len();
        text += &format!("{more} more: see `clustermesh policy admitting {peer}`\n");
    }
    if policies.iter().any(|of| of.reason == Admission::AnyCluster) {
        text += "To confine selectors to their own cluster, remove the Helm value clustermesh.policyDefaultLocalCluster=false, \
                 or the server's cluster.policy_default_local_cluster = false.\n";
    }
    text
}

fn table(policies: &[Admitting]) -> Table {
    let mut table = Table::new(&["KIND", "NAMESPACE", "NAME", "REASON"]);
    for policy in policies {
        let reason = match policy.reason {
            Admission::AnyCluster => "a selector names no cluster",
            Admission::Addresses => "an ipBlock has its pods' addresses",
            Admission::Named => "a rule includes that cluster",
            Admission::Everybody => "a rule admits everybody",
        };
        let cells = [policy.kind, &policy.namespace, &policy.name, reason];
        table.row(cells.map(str::to_owned).to_vec());
    }
    table
}

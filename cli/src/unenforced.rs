//! For `status`: the rules of policies that the mesh cannot enforce, and by which it therefore allows nothing.

use std::time::Duration;

use clustermesh_api::manifest::ManifestKind;
use clustermesh_api::v1::{NodeStatus, PolicyReport};
use clustermesh_client::Client;
use clustermesh_kubernetes_admin::access::Installation;
use clustermesh_kubernetes_admin::install::{unread_policies, unread_warning};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::get::{self, GetKind};
use crate::output;

/// Policies that the text names.
const SHOWN_MAX: usize = 10;
/// Time limit for reading the policies. `status` must also answer while the store is in trouble.
const READ_WITHIN: Duration = Duration::from_secs(3);

/// A policy with such rules. The JSON field names are an interface.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Unenforced {
    /// Empty: it is for all.
    namespace: String,
    name: String,
    not_enforced: Vec<String>,
}

impl std::fmt::Display for Unenforced {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let separator = if self.namespace.is_empty() { "" } else { "/" };
        let fields = self.not_enforced.join(", ");
        write!(f, "{}{separator}{}: {fields}", self.namespace, self.name)
    }
}

/// Reads those of the cluster `own`; `None` if the asker may not read policies, or the store does not answer.
pub async fn ask(client: &Client, own: &str) -> Option<Vec<Unenforced>> {
    timeout(READ_WITHIN, read(client, own)).await.ok()?.ok()
}

/// The same with the cause of a failure, and with the client's own time limits.
pub async fn read(client: &Client, own: &str) -> anyhow::Result<Vec<Unenforced>> {
    let (rows, _) =
        get::records(client, GetKind::Manifest(ManifestKind::CiliumPolicy), own).await?;
    let mut policies: Vec<Unenforced> = serde_json::from_value(rows)?;
    policies.retain(|policy| !policy.not_enforced.is_empty());
    Ok(policies)
}

pub fn to_text(policies: &[Unenforced]) -> String {
    if policies.is_empty() {
        return String::new();
    }
    let mut text =
        "\nRules that are not enforced; traffic that only they allow is dropped\n".to_owned();
    for policy in policies.iter().take(SHOWN_MAX) {
        text += &format!("  {}\n", output::printable(&policy.to_string()));
    }
    if policies.len() > SHOWN_MAX {
        let more = policies.len() - SHOWN_MAX;
        text += &format!("  {more} more policies: see `clustermesh get cnp`\n");
    }
    text
}

/// Names the policies of a chained cluster's first CNI plugin. Only Kubernetes has them, so this needs a kubeconfig.
pub async fn of_first_plugin(cluster: Option<&Installation>) -> Option<Vec<String>> {
    let cluster = cluster?;
    cluster
        .setting("chaining")
        .filter(|is_on| *is_on == "true")?;
    let cause = match timeout(READ_WITHIN, unread_policies(cluster)).await {
        Ok(Ok(policies)) => return Some(policies),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the API server does not answer".to_owned(),
    };
    // Kubernetes also forbids a reader to list kinds that the cluster does not have.
    if cluster.setting("calico").is_some() {
        output::note(&format!(
            "warning: traffic with other clusters bypasses Calico's own policies, and they cannot be listed: {cause}"
        ));
    }
    None
}

pub fn first_plugin_text(policies: &[String]) -> String {
    let section = |text: String| format!("\nCNI chaining\n  {}\n", output::printable(&text));
    unread_warning(policies).map(section).unwrap_or_default()
}

/// Names the nodes whose proxy is missing, and those on which TracingPolicies are not in force as they are written.
pub fn node_faults(nodes: &[NodeStatus]) -> String {
    section("Proxy", nodes, |report| &report.proxy_fault)
        + &section("Runtime security", nodes, |report| &report.tracing_fault)
        + &tracing_policies(nodes)
}

/// Says how faithfully each TracingPolicy is evaluated. Nodes that agree share a line.
fn tracing_policies(nodes: &[NodeStatus]) -> String {
    let mut states = std::collections::BTreeMap::<_, Vec<&str>>::new();
    for node in nodes {
        for state in node
            .policies
            .iter()
            .flat_map(|report| &report.tracing_policies)
        {
            states.entry(state).or_default().push(&node.node);
        }
    }
    if states.is_empty() {
        return String::new();
    }
    let lines = states.iter().map(|((policy, state), nodes)| {
        let more = match nodes.len() - 1 {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        output::printable(&format!("{policy} on {}{more}: {state}", nodes[0]))
    });
    format!(
        "\nTracingPolicies\n  {}\n",
        Vec::from_iter(lines).join("\n  ")
    )
}

fn section(title: &str, nodes: &[NodeStatus], fault: fn(&PolicyReport) -> &str) -> String {
    let lines = nodes.iter().filter_map(|node| {
        let fault = fault(node.policies.as_ref()?);
        (!fault.is_empty()).then(|| output::printable(&format!("{}: {fault}", node.node)))
    });
    let mut lines: Vec<String> = lines.collect();
    if lines.is_empty() {
        return String::new();
    }
    if lines.len() > SHOWN_MAX {
        let more = lines.drain(SHOWN_MAX..).count();
        lines.push(format!(
            "{more} more nodes: see `clustermesh status -o json`"
        ));
    }
    format!("\n{title}\n  {}\n", lines.join("\n  "))
}

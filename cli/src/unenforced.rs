//! For `status`: the first CNI plugin's policies, which the mesh does not enforce, and the states of TracingPolicies.

use std::time::Duration;

use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::commands::POLICIES_BYPASSED;
use clustermesh_kubernetes_admin::access::Installation;
use clustermesh_kubernetes_admin::install::{unread_policies, unread_warning};
use clustermesh_rpc::v1::NodeStatus;
use tokio::time::timeout;

use crate::output;

/// Time limit for reading the policies. `status` must also answer while the store is in trouble.
const READ_WITHIN: Duration = Duration::from_secs(3);

/// Names the policies of a chained cluster's first CNI plugin. Only Kubernetes has them, so this needs a kubeconfig.
pub async fn of_first_plugin(cluster: &Installation) -> Option<Result<Vec<String>, String>> {
    cluster
        .setting("chaining")
        .filter(|is_on| *is_on == "true")?;
    let cause = match timeout(READ_WITHIN, unread_policies(cluster)).await {
        Ok(Ok(policies)) => return Some(Ok(policies)),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the API server does not answer".to_owned(),
    };
    // Kubernetes also forbids a reader to list kinds that the cluster does not have.
    cluster.setting("calico").map(|_| Err(cause))
}

pub fn bypassed(policies: &Result<Vec<String>, String>) -> Option<Condition> {
    let cause = match policies {
        Ok(policies) => unread_warning(policies)?,
        Err(cause) => format!(
            "traffic with other clusters bypasses Calico's own policies, and they cannot be listed: {cause}"
        ),
    };
    Some(POLICIES_BYPASSED.raise("CNI chaining", cause))
}

/// Says how faithfully each TracingPolicy is evaluated. Nodes that agree share a line.
pub fn tracing_policies(nodes: &[NodeStatus]) -> String {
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

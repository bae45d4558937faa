//! For `status` and `install`: the nodes to which the cloud does not deliver the whole pod CIDR.

use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_api::manifest::ManifestKind;
use clustermesh_client::Client;
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::commands::CLOUD_CIDR_INCOMPLETE;
use clustermesh_kubernetes_admin::access::{Installation, wait_until_ready};
use clustermesh_rpc::v1::MeshStatusResponse;
use serde_json::Value;
use tokio::time::timeout;

use crate::connect::connect;
use crate::get::{self, GetKind};
use crate::global::GlobalArgs;
use crate::output;

/// `status` must also answer while the store is in trouble.
const READ_WITHIN: Duration = Duration::from_secs(3);

/// Reads the rows of `get cloudnodes`; `None` if no node has cloud addresses, or the store does not answer.
pub async fn ask(client: &Client, status: &MeshStatusResponse) -> Option<Vec<Value>> {
    status.nodes.iter().find(|node| node.cloud_addresses)?;
    let kind = GetKind::Manifest(ManifestKind::CloudNode);
    let records = get::records(client, kind, &status.cluster);
    let (rows, _) = timeout(READ_WITHIN, records).await.ok()?.ok()?;
    serde_json::from_value(rows).ok()
}

/// Waits until the cloud delivers addresses to each node. Agents are ready before that, but start no pod.
pub async fn wait(global: &GlobalArgs, limit: Duration) -> Result<()> {
    let cluster = Installation::find(&global.target()).await?;
    let client = connect(global).await?;
    let check = || async {
        let nodes = match client.mesh_status().await {
            Ok(status) => ask(&client, &status).await.map(|mut rows| {
                // A Node without an agent stays Pending.
                rows.retain(|row| status.nodes.iter().any(|of| row["name"] == of.node));
                rows
            }),
            Err(_) => None,
        };
        let lacks = |node: &&Value| node["phase"] != "Releasing" && node["delivered"] == 0;
        let reason = match nodes.as_ref().map(|nodes| nodes.iter().find(lacks)) {
            Some(None) => return Ok(()),
            Some(Some(node)) => describe(node),
            None => "the server lists no CloudNodes".to_owned(),
        };
        Err(cluster.pending("the cloud addresses", &reason).into())
    };
    let delivered = wait_until_ready(limit, output::note, check).await;
    delivered.context("the chart is applied, and the same command waits again")
}

fn describe(node: &Value) -> String {
    let [name, phase, problem] =
        ["name", "phase", "problem"].map(|key| node[key].as_str().unwrap_or_default());
    let line = format!(
        "{name}: {phase}, {} of {} addresses. {problem}",
        node["delivered"], node["addresses"]
    );
    output::printable(line.trim_end())
}

fn is_whole(node: &Value) -> bool {
    node["phase"] == "Ready" && node["delivered"] == node["addresses"]
}

pub fn condition(node: &Value) -> Option<Condition> {
    let is_faulty = !is_whole(node) || node["problem"] != "";
    is_faulty.then(|| CLOUD_CIDR_INCOMPLETE.raise("cloud", describe(node)))
}

pub fn to_text(nodes: &[Value]) -> String {
    let whole = nodes.iter().filter(|node| is_whole(node)).count();
    match nodes.len() {
        0 => String::new(),
        all => format!("\nCloud addresses: the whole pod CIDR reaches {whole} of {all} nodes\n"),
    }
}

//! Tells the reader of flows which traffic the agents of a chained cluster do not record.

use anyhow::Result;
use clustermesh_api::Kind;
use clustermesh_api::records::Node;
use clustermesh_client::Client;

use super::NODES_MAX;
use crate::output;

const NOTE: &str = "note: with CNI chaining, flows omit TCP and UDP within the cluster that no policy concerns, except the first \
     packet to a TCP Service. Agents with chaining.all_flows = true record them";

/// Prints the note if it applies. The command's own requests report a server that fails.
pub async fn note(server: &Client) {
    if omits(server).await.unwrap_or(false) {
        output::note(NOTE);
    }
}

async fn omits(server: &Client) -> Result<bool> {
    let cluster = server.mesh_status().await?.cluster;
    let listed = server.list_prefix(&Kind::Nodes.state_prefix(&cluster));
    let kvs = listed.collect(NODES_MAX).await?.kvs;
    let mut nodes = kvs.iter().filter_map(|kv| Node::decode(&kv.value).ok());
    Ok(nodes.any(|node| node.extension.as_ref().is_some_and(|own| own.chained)))
}

//! The agent's cache of records.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::scenario::until;
use clustermesh_rpc::v1::AgentWatchResponse;
use clustermesh_rpc::v1::agent_watch_response::Message;
use nix::sys::signal::Signal;
use prost::Message as _;

pub const REPLAYED: &str = "using the records of the last run";

pub fn path(node: &Node) -> PathBuf {
    node.state_folder().join("records.log")
}

/// Waits until the present run of the agent has logged a text.
pub async fn until_logged(node: &Node, text: &str) -> Result<()> {
    until(&format!("the agent logs {text:?}"), || async {
        let log = fs::read_to_string(node.agent()?.log())?;
        let run = log.rsplit("kernel state opened").next();
        Ok(run.filter(|run| run.contains(text)).map(drop))
    })
    .await
}

/// Kills the server and the first agent, and starts that agent from its cache.
pub async fn restart_alone(cluster: &mut Cluster) -> Result<()> {
    cluster.stop_server(Signal::SIGKILL).await?;
    let node = cluster.node_mut(0);
    node.stop_agent(Signal::SIGKILL).await?;
    node.start_agent().await?;
    until_logged(node, REPLAYED).await
}

/// Returns a cache that has only the records with these prefixes.
pub fn with_only(node: &Node, prefixes: &[&str]) -> Result<Vec<u8>> {
    let is_kept = |key: &[u8]| prefixes.iter().any(|of| key.starts_with(of.as_bytes()));
    let (whole, mut kept) = (fs::read(path(node))?, Vec::new());
    let mut rest = &whole[..];
    while let Some((&[a, b, c, d, ..], tail)) = rest.split_first_chunk::<8>() {
        let length = u32::from_le_bytes([a, b, c, d]) as usize;
        let (body, tail) = tail.split_at_checked(length).context("a torn message")?;
        let mut response = AgentWatchResponse::decode(body)?;
        match &mut response.message {
            Some(Message::Listing(all)) => all.kvs.retain(|kv| is_kept(&kv.key)),
            Some(Message::Events(all)) => all
                .events
                .retain(|of| of.kv.iter().any(|kv| is_kept(&kv.key))),
            _ => {}
        }
        let body = response.encode_to_vec();
        kept.extend(u32::try_from(body.len())?.to_le_bytes());
        kept.extend(crc32c::crc32c(&body).to_le_bytes());
        kept.extend(body);
        rest = tail;
    }
    Ok(kept)
}

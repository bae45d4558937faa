//! The end of `connect`: waits until the nodes of both clusters get answers from the other one.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::settings::STRICT_CUTS_OFF;
use clustermesh_conditions::mesh::PeerPath;
use clustermesh_kubernetes_admin::access::Installation;
use clustermesh_kubernetes_admin::connect::Connected;
use clustermesh_rpc::v1::MeshStatusResponse;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{ANSWER_TIMEOUT, client_of, name_of};
use crate::output;

/// Nodes try the direct path first, so they may be cut off for a while before they use the relay.
const CUT_OFF_WAIT: Duration = Duration::from_secs(60);
/// Nodes without an address family in common never have a result.
const UNDECIDED_WAIT: Duration = Duration::from_secs(20);
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// Tells the user how packets travel, and returns that as JSON. Fails if none passes.
pub(super) async fn check(
    [one, other]: [&Installation; 2],
    connected: &Connected,
    limit: Duration,
) -> Result<Value> {
    output::note("waiting for the nodes' probes in both directions");
    let (there, back) = tokio::join!(
        settled(one, name_of(other), connected, limit),
        settled(other, name_of(one), connected, limit)
    );
    let (mut verified, mut encrypted) = (true, Some(true));
    let mut paths = json!({});
    for (from, found) in [(one, there), (other, back)] {
        let (path, mismatch) = match found {
            Ok(found) => found,
            // A user who may write the Secrets need not be allowed to ask the server.
            Err(error) => {
                output::note(&format!("packets are not verified: {error:#}"));
                (verified, encrypted) = (false, None);
                continue;
            }
        };
        let mut text = path.finding();
        if path.is_faulty() {
            text += &format!("; {}", mismatch.unwrap_or_else(|| path.remedy()));
            ensure!(
                path.passing > 0,
                "the clusters have each other's records, but {text}"
            );
        }
        output::note(&text);
        paths[name_of(from)] = json!(path.paths);
        verified &= path.passing > 0 && path.cut_off.is_empty();
        encrypted = match (encrypted, path.encrypts) {
            (Some(false), _) | (_, Some(false)) => Some(false),
            (so_far, here) => so_far.and(here),
        };
    }
    let mut entry_points = Vec::new();
    let mut way = "from node to node".to_owned();
    if connected.relay {
        entry_points = connected.endpoints.concat();
        let addresses = entry_points.join(" or ").replace("https://", "");
        way = format!("through {addresses} where nodes have no direct path");
    }
    match encrypted {
        Some(true) if verified => {
            output::note(&format!("traffic goes {way}, encrypted by WireGuard"))
        }
        Some(false) => output::note(&format!(
            "traffic goes {way}, and is NOT encrypted on all nodes. Run `clustermesh upgrade --set encryption.interCluster=true` for both clusters"
        )),
        _ => {}
    }
    Ok(
        json!({"verified": verified, "encrypted": encrypted, "entryPoints": entry_points, "paths": paths}),
    )
}

/// The cause and remedy if the clusters disagree about encryption. No open port would help then.
fn mismatch(status: &MeshStatusResponse, peer: &str) -> Option<String> {
    let (entries, node) = (
        &status.conditions.as_ref()?.entries,
        format!("node {peer}/"),
    );
    let is_of_peer =
        |entry: &&Condition| entry.object.starts_with(&node) || entry.cause.starts_with(&node);
    let found = entries
        .iter()
        .filter(is_of_peer)
        .find(|entry| STRICT_CUTS_OFF.matches(entry))?;
    Some(format!("{}: {}", found.cause, found.remedy))
}

/// Returns the findings and any [`mismatch`] once all nodes get answers, or when waiting no longer helps.
async fn settled(
    cluster: &Installation,
    peer: &str,
    connected: &Connected,
    limit: Duration,
) -> Result<(PeerPath, Option<String>)> {
    let client = client_of(cluster).await?;
    let begun = Instant::now();
    loop {
        let status = timeout(ANSWER_TIMEOUT, client.mesh_status()).await;
        let status = status.with_context(|| format!("the server of {cluster} does not answer"));
        let status = status.and_then(|status| Ok(status?));
        let found = status.map(|status| (PeerPath::of(&status, peer), mismatch(&status, peer)));
        let patience = match found.as_ref().map(|(path, _)| path) {
            Ok(path) if path.is_faulty() => CUT_OFF_WAIT,
            // The agents are still starting.
            Ok(path) if path.encrypts.is_none() => CUT_OFF_WAIT,
            // The report of the path can follow that of the first answer.
            Ok(path) if connected.relay && path.paths.is_empty() => UNDECIDED_WAIT,
            Ok(path) if path.passing > 0 && path.undecided == 0 => Duration::ZERO,
            _ => UNDECIDED_WAIT,
        };
        if begun.elapsed() >= patience.min(limit) {
            return found;
        }
        sleep(LOOK_INTERVAL).await;
    }
}

//! For `status --wait`: waits until everything that the store has accepted is in force as written, and no path is cut.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use clustermesh_client::Client;
use clustermesh_conditions::catalogue::kind_of;
use clustermesh_conditions::{Condition, Wait};
use clustermesh_rpc::v1::EvacuationStatus;
use tokio::time::{Instant, sleep};

use crate::conditions;

const SHOWN_MAX: usize = 10;
const ASK_EVERY: Duration = Duration::from_millis(500);
/// Related records arrive one by one, so a refusal may end by itself. One that lasts this long needs an operator.
const SETTLED_AFTER: Duration = Duration::from_secs(10);

/// Waits until everything is in force, a refusal has settled, or the deadline has passed. Returns what is left.
pub async fn wait(
    client: &Client,
    deadline: Instant,
    ignore_peers: bool,
) -> Result<Vec<Condition>> {
    let mut since = BTreeMap::<String, Instant>::new();
    loop {
        let status = client.mesh_status().await?;
        let mut left = conditions::of_server(&status).entries;
        left.retain(|entry| kind_of(entry).wait != Wait::No);
        left.retain(|entry| !(ignore_peers && entry.object.starts_with("peer ")));
        // An evacuated peer may be down for maintenance, which must not stop deployments here.
        let is_whole =
            |order: &&EvacuationStatus| order.staying_percent == 0 && order.namespaces.is_empty();
        for order in status.evacuations.iter().filter(is_whole) {
            let peer = format!("peer {}", order.cluster);
            left.retain(|entry| !is_cut(entry) || entry.object != peer);
        }
        let now = Instant::now();
        let first_seen = |line: String| {
            let seen = since.get(&line).copied().unwrap_or(now);
            (line, seen)
        };
        let refusals = left
            .iter()
            .filter(|entry| kind_of(entry).wait == Wait::Briefly);
        since = refusals.map(conditions::line).map(first_seen).collect();
        let has_settled = since.values().any(|at| *at + SETTLED_AFTER <= now);
        if left.is_empty() || has_settled || now >= deadline {
            return Ok(left);
        }
        sleep(ASK_EVERY).await;
    }
}

fn is_cut(entry: &Condition) -> bool {
    kind_of(entry).wait == Wait::Always
}

/// The first of them, for an error message.
pub fn summary(left: &[Condition]) -> String {
    let first = Vec::from_iter(left.iter().take(SHOWN_MAX).map(conditions::line));
    let finding = match left.iter().all(is_cut) {
        true => "traffic does not pass",
        false => "not everything is in force",
    };
    format!("{finding}: {}", first.join("; "))
}

//! Adapts the gateways of egress policies to the nodes that come and go. If the gateways of a policy share an address,
//! the next one gets it when its holder is dead. A holder that lives and is cut off gives the address up by itself. The server
//! waits for that, so that two machines do not have it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_api::keys::{CACHE_PREFIX, EGRESS_POLICIES_PREFIX, EGRESS_POOLS_PREFIX, Kind};
use clustermesh_api::limits::EGRESS_FENCE_SECONDS;
use clustermesh_api::manifest::ManifestKind;
use clustermesh_core::KeyRange;
use clustermesh_decisions::egress::{Followed, plan_gateways};
use clustermesh_decisions::store_copy::awaits_nodes;
use clustermesh_decisions::{ClusterSettings, Reader, prefix_end};
use clustermesh_process::Drain;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::tick::next_tick;
use clustermesh_raft::{WatchItem, WatchSpec};
use tonic::Status;
use tracing::info;

use crate::mesh::agents::dead::{Evidence, NodeName};
use crate::mesh::agents::registry::Registry;
use crate::mesh::planner::Planner;
use crate::mesh::reader::LiveReader;
use crate::metrics::ControllerMetrics;
use crate::retried;
use crate::store::{Store, TokioWatcher};

/// Changes of nodes are followed this often: they come in groups.
const FOLLOW_EVERY: Duration = Duration::from_millis(500);
/// A node that has been dead for so long has no address any more that gateways share.
const FENCE: Duration = Duration::from_secs(EGRESS_FENCE_SECONDS);

/// The nodes that are dead to most others, and since when.
#[derive(Debug, Default)]
struct Fence(BTreeMap<NodeName, Instant>);

impl Fence {
    /// Takes the nodes that are dead now. Returns those whose addresses others may have.
    fn passed(&mut self, dead: BTreeSet<NodeName>, now: Instant) -> BTreeSet<NodeName> {
        let before = std::mem::take(&mut self.0);
        for name in dead {
            let since = before.get(&name).copied().unwrap_or(now);
            self.0.insert(name, since);
        }
        let is_past = |since: Instant| now.saturating_duration_since(since) >= FENCE;
        let passed = self.0.iter().filter(|(_, since)| is_past(**since));
        passed.map(|(name, _)| name.clone()).collect()
    }
}

/// Runs until the drain begins; writes while this replica leads.
pub async fn follow_nodes(
    store: Store,
    planner: Planner,
    settings: Arc<ClusterSettings>,
    sessions: Registry,
    metrics: ControllerMetrics,
    drain: Drain,
) {
    let first = next_tick(tokio::time::Instant::now(), FOLLOW_EVERY);
    let mut tick = tokio::time::interval_at(first, FOLLOW_EVERY);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    let mut nodes = watch(&store, &settings);
    let mut is_due = true;
    let mut dead = Arc::new(BTreeSet::new());
    let mut fence = Fence::default();
    let left_out = Step::new(
        Purpose::Limit,
        "a node stays out of the gateways of an egress policy",
    );
    loop {
        tokio::select! {
            item = nodes.next() => {
                match item {
                    Ok(WatchItem::Events(_)) => {}
                    Ok(_) => continue,
                    // Compacted away: whatever has changed meanwhile is read anew.
                    Err(_) => nodes = watch(&store, &settings),
                }
                is_due = true;
                continue;
            }
            _ = tick.tick() => {}
            () = drain.draining() => return,
        }
        let now = fence.passed(
            sessions.dead_nodes(&settings.name, Evidence::Majority),
            Instant::now(),
        );
        if now != *dead {
            dead = Arc::new(now);
            is_due = true;
        }
        if !store.is_leader() {
            // Once this replica leads, it does what the leader before it left undone.
            is_due = true;
            left_out.clear();
        } else if is_due && !awaits_nodes(&LiveReader(&store), clustermesh_raft::wall_clock()) {
            is_due = match bring_up_to_date(&planner, &settings, &dead).await {
                Ok(followed) => {
                    left_out.set(followed.left_out.first());
                    // One plan changes only so many.
                    !followed.changed.is_empty()
                }
                Err(status) => {
                    metrics.count_failure("egress");
                    retried::failed(
                        "cannot update the gateways of egress policies",
                        status.message(),
                    );
                    true
                }
            };
        }
    }
}

fn watch(store: &Store, settings: &ClusterSettings) -> TokioWatcher {
    let copies = format!("{CACHE_PREFIX}{}/v1/", Kind::Nodes);
    let range = |prefix: String| {
        let end = prefix_end(prefix.as_bytes());
        KeyRange::Between(prefix.into(), end)
    };
    store.watch(WatchSpec {
        ranges: vec![
            range(Kind::Nodes.state_prefix(&settings.name)),
            range(copies),
            // A policy may be new while its first gateway is dead, and a pool may have an address again.
            range(EGRESS_POLICIES_PREFIX.to_owned()),
            range(EGRESS_POOLS_PREFIX.to_owned()),
            // These have the nodes' subnets.
            range(ManifestKind::CloudNode.prefix().to_owned()),
        ],
        start_revision: 0,
        filter: None,
        cursors: false,
    })
}

async fn bring_up_to_date(
    planner: &Planner,
    settings: &Arc<ClusterSettings>,
    dead: &Arc<BTreeSet<NodeName>>,
) -> Result<Followed, Status> {
    let (settings, dead) = (Arc::clone(settings), Arc::clone(dead));
    let done = planner
        .commit(move |reader: &dyn Reader, _| Ok::<_, !>(plan_gateways(reader, &settings, &dead)))
        .await?;
    if !done.result.changed.is_empty() {
        info!(policies = ?done.result.changed, "changed the gateways of egress policies");
    }
    Ok(done.result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_moves_only_when_its_holder_must_have_given_it_up() {
        let mut fence = Fence::default();
        let begin = Instant::now();
        let mut passed = |seconds: u64, dead: &[&str]| -> Vec<String> {
            let dead = dead.iter().map(|node| ("a".to_owned(), (*node).to_owned()));
            let passed = fence.passed(dead.collect(), begin + Duration::from_secs(seconds));
            passed.into_iter().map(|(_, node)| node).collect()
        };
        assert!(passed(0, &["n1"]).is_empty());
        assert!(passed(EGRESS_FENCE_SECONDS - 1, &["n1", "n2"]).is_empty());
        assert_eq!(passed(EGRESS_FENCE_SECONDS, &["n1", "n2"]), ["n1"]);
        // It has answered in between.
        assert!(passed(EGRESS_FENCE_SECONDS + 1, &["n2"]).is_empty());
        assert_eq!(passed(2 * EGRESS_FENCE_SECONDS, &["n1", "n2"]), ["n2"]);
    }
}

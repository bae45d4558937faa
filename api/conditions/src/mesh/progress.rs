//! How far each node has applied each cluster's records, and which nodes stand still.

use std::collections::BTreeMap;
use std::time::Duration;

use clustermesh_rpc::v1::{MeshStatusResponse, NodeStatus, node_status};

use crate::Condition;
use crate::catalogue::mesh::NODE_BEHIND;
use crate::list::merged;

/// A node that is behind and makes no progress for this long counts as stuck.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// The state that every node should have applied: for each source cluster, this server's store id and revision.
#[must_use]
pub fn targets(status: &MeshStatusResponse) -> BTreeMap<&str, (u64, i64)> {
    let own = (status.cluster.as_str(), (status.store_id, status.revision));
    let peers = status
        .peers
        .iter()
        .map(|peer| (peer.cluster.as_str(), (peer.store_id, peer.revision)));
    std::iter::once(own).chain(peers).collect()
}

/// Per source cluster: the applied revision, and how far it is behind.
#[must_use]
pub fn applied(
    node: &NodeStatus,
    targets: &BTreeMap<&str, (u64, i64)>,
) -> Vec<(String, Option<i64>, Option<i64>)> {
    let row = |(cluster, (store_id, revision)): (&&str, &(u64, i64))| {
        // Revisions of different stores cannot be compared.
        let found = node
            .applied
            .iter()
            .find(|source| source.cluster == **cluster && source.store_id == *store_id);
        let applied = found.map(|source| source.revision);
        let behind = applied.map(|applied| revision.saturating_sub(applied).max(0));
        ((**cluster).to_owned(), applied, behind)
    };
    targets.iter().map(row).collect()
}

/// Nodes that are behind, by node and cluster: the revision that they have applied, and since when.
#[derive(Debug, Default)]
pub struct Progress(BTreeMap<(String, String), (Option<i64>, Duration)>);

impl Progress {
    /// Takes the newest status. `now` counts from any fixed time.
    pub fn update(&mut self, status: &MeshStatusResponse, now: Duration) -> Vec<Condition> {
        let mut targets = targets(status);
        // The server has no copy of such a peer yet.
        targets.retain(|_, (_, revision)| *revision > 0);
        let (before, mut stuck) = (std::mem::take(&mut self.0), Vec::new());
        // Without a quorum, sessions stay on record although no agent can report.
        let is_connected =
            |node: &&NodeStatus| !status.stale && node.state() == node_status::State::Connected;
        for node in status.nodes.iter().filter(is_connected) {
            let mut clusters = Vec::new();
            for (cluster, revision, missing) in applied(node, &targets) {
                if missing == Some(0) {
                    continue;
                }
                let key = (node.node.clone(), cluster.clone());
                let since = match before.get(&key) {
                    Some((held, since)) if *held == revision => *since,
                    _ => now,
                };
                self.0.insert(key, (revision, since));
                clusters.extend((now.saturating_sub(since) >= STUCK_AFTER).then_some(cluster));
            }
            if !clusters.is_empty() {
                let cause = format!(
                    "the latest changes of {} are not applied",
                    clusters.join(", ")
                );
                stuck.push((node.node.as_str(), NODE_BEHIND.raise("", cause)));
            }
        }
        merged(stuck)
    }
}

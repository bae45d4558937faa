//! Finds whose clock is wrong. All are compared with a server's, so a wrong one there makes every other look wrong.

use clustermesh_rpc::v1::MeshStatusResponse;

use super::peers::is_connected;
use crate::catalogue::certificates::CLOCK_DIFFERS;
use crate::{Condition, clock};

/// Adds the clocks of replicas and peers to `entries`, which has those of the nodes.
pub(super) fn judge(status: &MeshStatusResponse, entries: &mut Vec<Condition>) {
    let mut others = Vec::from_iter(entries.extract_if(.., |entry| CLOCK_DIFFERS.matches(entry)));
    let nodes: u64 = others.iter().map(|entry| entry.nodes_total).sum();
    let peers = status.peers.iter().filter(|peer| is_connected(peer));
    let peers = Vec::from_iter(peers.filter_map(|peer| {
        clock::condition(&format!("peer {}", peer.cluster), peer.clock_ahead_seconds)
    }));
    let heard = &status.replica_clocks_ahead_seconds;
    let replicas = Vec::from_iter(
        heard
            .iter()
            .filter_map(|(name, ahead)| clock::condition(&format!("replica {name}"), *ahead)),
    );
    let are_most = |count: u64, total: usize| count >= 2 && count * 2 > total as u64;
    let is_own_wrong = if replicas.is_empty() {
        let are_most =
            are_most(nodes, status.nodes.len()) || are_most(peers.len() as u64, status.peers.len());
        others.extend(peers);
        are_most
    } else {
        // Nodes and peers may have been compared with the wrong replica.
        others = replicas;
        are_most(others.len() as u64, heard.len())
    };
    match others.iter().max_by_key(|entry| entry.nodes_total) {
        Some(example) if is_own_wrong => {
            let cause = format!(
                "its clock is probably wrong, because most others differ from it. For example, {example}"
            );
            entries.push(CLOCK_DIFFERS.raise("server", cause));
        }
        _ => entries.extend(others),
    }
}

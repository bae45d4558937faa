//! Sums up the nodes' lost probes. Each node has other figures, so the ordinary merge would give one lossy link many entries.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_rpc::v1::MeshStatusResponse;
use clustermesh_rpc::v1::node_status::State;

use super::some_of;
use crate::Condition;
use crate::catalogue::paths::PACKET_LOSS;
use crate::list::merged;

/// The loss on the paths to one cluster.
#[derive(Default)]
struct Loss<'a> {
    senders: BTreeSet<&'a str>,
    /// The number of senders that name each receiver.
    receivers: BTreeMap<&'a str, usize>,
    percent_max: u32,
}

impl Loss<'_> {
    /// A node with a bad link names all others, but they all name only that node.
    fn suspects(&self) -> Vec<&str> {
        let most = self.receivers.values().copied().max().unwrap_or(0);
        let often = self
            .receivers
            .iter()
            .filter(|(_, count)| **count * 2 > most);
        often.map(|(node, _)| *node).collect()
    }

    fn cause(&self) -> String {
        let senders = some_of(self.senders.iter().copied());
        format!(
            "packet loss: up to {} % of the probes from {senders} are lost",
            self.percent_max
        )
    }
}

pub(super) fn find(status: &MeshStatusResponse) -> Vec<Condition> {
    let mut clusters = BTreeMap::<&str, Loss<'_>>::new();
    for node in status
        .nodes
        .iter()
        .filter(|node| node.state() == State::Connected)
    {
        let links = node.reachability.iter().flat_map(|report| &report.links);
        for link in links.filter(|link| !link.lossy_nodes.is_empty()) {
            let loss = clusters.entry(&link.cluster).or_default();
            loss.senders.insert(&node.node);
            loss.percent_max = loss.percent_max.max(link.loss_percent);
            for receiver in &link.lossy_nodes {
                *loss.receivers.entry(receiver).or_default() += 1;
            }
        }
    }
    let mut within = clusters.remove(status.cluster.as_str()).unwrap_or_default();
    if !within.receivers.is_empty() {
        // These names become labels of alerts, so no node may invent one.
        let recorded = BTreeSet::from_iter(status.nodes.iter().map(|node| node.node.as_str()));
        within.receivers.retain(|node, _| recorded.contains(node));
    }
    let (suspects, entry) = (within.suspects(), PACKET_LOSS.raise("", within.cause()));
    let mut found = merged(suspects.iter().map(|node| (*node, entry.clone())));
    for peer in &status.peers {
        // A node's own bad link also explains its loss to every peer.
        let is_unexplained = |loss: &&Loss<'_>| {
            suspects.len() * 2 > status.nodes.len()
                || loss
                    .senders
                    .iter()
                    .any(|node| suspects.binary_search(node).is_err())
        };
        if let Some(loss) = clusters.get(peer.cluster.as_str()).filter(is_unexplained) {
            let cause = format!(
                "{} on the path to {}",
                loss.cause(),
                some_of(loss.suspects().into_iter())
            );
            found.push(PACKET_LOSS.raise(format!("peer {}", peer.cluster), cause));
        }
    }
    found
}

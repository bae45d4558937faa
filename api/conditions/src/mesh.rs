//! Finds the conditions in a cluster's status.

mod clocks;
mod loss;
mod peer_path;
mod peers;
mod progress;
mod settings;
mod silence;

use clustermesh_rpc::v1::{EvacuationStatus, MeshStatusResponse, NodeStatus, node_status};

use crate::catalogue::mesh::{
    AGENT_DISCONNECTED, DRILL, EVACUATED, NO_QUORUM, NODE_DEAD, NODE_UNREACHABLE, SERVICE_STRANDED,
};
use crate::catalogue::paths::PACKET_LOSS;
use crate::list::{NODES_NAMED_MAX, merged};
use crate::{Condition, Conditions, handshake};
pub use peer_path::{PathUse, PeerPath};
pub use progress::{Progress, applied, targets};
pub use silence::Silence;

/// The conditions of the nodes, merged, and those that only all reports together show.
#[must_use]
pub fn find(status: &MeshStatusResponse) -> Conditions {
    let silence = Silence::of(status);
    let mut entries = Vec::from_iter(status.stale.then(no_quorum));
    for peer in &status.peers {
        entries.extend(peers::find(status, &silence, peer));
    }
    entries.extend(merged(status.nodes.iter().flat_map(|node| {
        let found = of_node(status, &silence, node).into_iter();
        found.map(|entry| (node.node.as_str(), entry))
    })));
    clocks::judge(status, &mut entries);
    entries.extend(loss::find(status));
    entries.extend(settings::encryption(status));
    for order in &status.evacuations {
        let (cluster, cause) = (&order.cluster, format!("it {}", evacuation_effect(order)));
        let remedy = format!(
            "to end it, run `clustermesh evacuate {cluster} --undo` where the order was given"
        );
        entries.push(Condition {
            since_unix_ms: order.since_unix_ms,
            ..EVACUATED
                .raise(format!("cluster {cluster}"), cause)
                .with_remedy(remedy)
        });
    }
    entries.extend(status.drill.iter().map(|drill| {
        let nodes = some_of(drill.nodes.iter().map(String::as_str));
        let cause = format!("it counts as dead on {nodes}");
        DRILL.raise(format!("peer {}", drill.cluster), cause)
    }));
    let reports = status.nodes.iter().flat_map(|node| &node.conditions);
    Conditions {
        entries,
        omitted: reports.map(|report| report.omitted).max().unwrap_or(0),
    }
}

/// Commands raise it too, because a plain store has no status of a mesh.
#[must_use]
pub fn no_quorum() -> Condition {
    let cause = "it has no quorum: nothing can be changed, and this is what one replica knew last";
    NO_QUORUM.raise("store", cause)
}

fn of_node(status: &MeshStatusResponse, silence: &Silence, node: &NodeStatus) -> Vec<Condition> {
    let mut found = Vec::new();
    let is_connected = node.state() == node_status::State::Connected && !node.is_overdue;
    let witnesses = silence.silent_to(&status.cluster, &node.node);
    match (
        is_connected,
        witnesses.is_empty(),
        handshake::diagnose(node.handshake_failure()),
    ) {
        (true, true, _) => {}
        (true, false, _) => {
            let witnesses = some_of(witnesses.into_iter());
            let cause = format!("the agent is connected, but probes of {witnesses} get no answer");
            found.push(NODE_UNREACHABLE.raise("", cause));
        }
        (false, _, Some(diagnosis)) => {
            let cause = format!(
                "the agent is not connected, and TLS handshakes from its address fail: {}",
                diagnosis.cause
            );
            found.push(
                AGENT_DISCONNECTED
                    .raise("", cause)
                    .with_remedy(diagnosis.remedy),
            );
        }
        (false, true, None) if node.is_overdue => {
            found.push(AGENT_DISCONNECTED.raise("", "the agent has missed a heartbeat"));
        }
        (false, true, None) => {
            found.push(AGENT_DISCONNECTED.raise("", "the agent is not connected"))
        }
        (false, false, None) => {
            found.push(NODE_DEAD.raise("", "the agent is not connected, and probes get no answer"));
        }
    }
    // The last report of a node that is gone proves nothing.
    if !is_connected {
        return found;
    }
    found.extend(node.conditions.iter().flat_map(|list| list.entries.clone()));
    // `loss::find` sums these up.
    found.retain(|entry| !PACKET_LOSS.matches(entry));
    let probes = node.reachability.iter();
    for service in probes.flat_map(|report| &report.services_without_others) {
        let cause = "all its backends are on nodes that do not answer";
        found.push(SERVICE_STRANDED.raise(format!("service {service}"), cause));
    }
    found
}

/// Such as `a, b, c, d, e and 2 more`.
#[must_use]
pub fn some_of<'a>(mut names: impl ExactSizeIterator<Item = &'a str>) -> String {
    let named = Vec::from_iter(names.by_ref().take(NODES_NAMED_MAX)).join(", ");
    match names.len() {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// The effect of an evacuation, to follow its cluster's name.
#[must_use]
pub fn evacuation_effect(order: &EvacuationStatus) -> String {
    let mut text = match order.staying_percent {
        0 => "gets no new connections".to_owned(),
        staying => format!(
            "loses {} % of its new connections",
            100_u32.saturating_sub(staying)
        ),
    };
    if !order.namespaces.is_empty() {
        text += &format!(
            " in namespace {}",
            some_of(order.namespaces.iter().map(String::as_str))
        );
    }
    if order.kept_services_total > 0 {
        text += &format!(
            ", except for {} services without a ready backend elsewhere: {}",
            order.kept_services_total,
            some_of(order.kept_services.iter().map(String::as_str))
        );
    }
    text
}

#[cfg(test)]
mod large_tests;

#[cfg(test)]
mod tests;

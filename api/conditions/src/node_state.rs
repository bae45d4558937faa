//! Conditions that follow from state which agents of all releases report.

use std::collections::BTreeMap;

use clustermesh_api::v1::{BgpSession, LinkReport, PathStatus};

use crate::Condition;
use crate::catalogue::agent::{MTU_BLACK_HOLE, SESSION_LOST};
use crate::catalogue::features::{BGP_SESSION_DEGRADED, BGP_SESSION_DOWN};
use crate::catalogue::in_force::TRACING_POLICY_REFUSED;
use crate::catalogue::paths::PACKET_LOSS;
use crate::catalogue::wireguard::TRAFFIC_WITHHELD;

/// The agent has no session, and no attempt has failed.
#[must_use]
pub fn no_session_yet() -> Condition {
    SESSION_LOST.raise("", "no session yet")
}

/// A BGP session that is down or has a problem.
#[must_use]
pub fn bgp_session(session: &BgpSession) -> Option<Condition> {
    let object = format!("BGPNeighbor {}", session.neighbor);
    // The state changes with each attempt, so the cause leaves it out.
    Some(match (session.state.as_str(), session.problem.as_str()) {
        ("established", "") => return None,
        ("established", problem) => BGP_SESSION_DEGRADED.raise(object, problem),
        (_, "") => BGP_SESSION_DOWN.raise(object, "the session is down"),
        (_, problem) => BGP_SESSION_DOWN.raise(object, format!("the session is down: {problem}")),
    })
}

/// The refused ones among TracingPolicies' states.
pub fn tracing_policies(states: &BTreeMap<String, String>) -> impl Iterator<Item = Condition> {
    let refused = states
        .iter()
        .filter(|(_, state)| state.starts_with("refused"));
    refused
        .map(|(name, state)| TRACING_POLICY_REFUSED.raise(format!("TracingPolicy {name}"), state))
}

/// Packets to so many nodes are dropped for lack of a key.
#[must_use]
pub fn withheld(nodes: u32) -> Option<Condition> {
    (nodes > 0).then(|| {
        let cause = format!(
            "packets to {nodes} of the other nodes are dropped, because they cannot be encrypted"
        );
        TRAFFIC_WITHHELD.raise("", cause)
    })
}

/// One condition for each cluster to which a node loses probes.
pub fn losses(own_cluster: &str, links: &[LinkReport]) -> impl Iterator<Item = Condition> {
    let lossy = links.iter().filter(|link| !link.lossy_nodes.is_empty());
    lossy.map(move |link| {
        let object = (link.cluster != own_cluster).then(|| format!("peer {}", link.cluster));
        let cause = format!(
            "{} % of the probes to {} are lost",
            link.loss_percent,
            link.lossy_nodes.join(", ")
        );
        PACKET_LOSS.raise(object.unwrap_or_default(), cause)
    })
}

/// One condition for each cluster behind an MTU black hole.
#[must_use]
pub fn black_holes(own_cluster: &str, paths: &[PathStatus]) -> Vec<Condition> {
    let mut clusters = BTreeMap::<&str, (&PathStatus, usize)>::new();
    for path in paths.iter().filter(|path| path.black_hole) {
        clusters.entry(&path.cluster).or_insert((path, 0)).1 += 1;
    }
    let raise = |(cluster, (first, count)): (&str, (&PathStatus, usize))| {
        let object = (cluster != own_cluster).then(|| format!("peer {cluster}"));
        let more = (count > 1).then(|| format!(" and {} more", count - 1));
        let cause = format!(
            "large packets to {cluster}/{}{} vanish in an MTU black hole, although the devices take {} bytes",
            first.node,
            more.unwrap_or_default(),
            first.device_mtu_bytes
        );
        // The size changes during the search. In the cause, each step would be logged.
        let remedy = format!(
            "{}; until then the agent sends at most {} bytes",
            MTU_BLACK_HOLE.remedy, first.mtu_bytes
        );
        MTU_BLACK_HOLE
            .raise(object.unwrap_or_default(), cause)
            .with_remedy(remedy)
    };
    clusters.into_iter().map(raise).collect()
}

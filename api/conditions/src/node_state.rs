//! Conditions that follow from a node's state.

use std::collections::BTreeMap;

use clustermesh_rpc::v1::{AgentStatusResponse, BgpSession, LinkReport, PathStatus, Problem};

use crate::catalogue::agent::{MTU_BLACK_HOLE, SESSION_LOST, SESSION_MISMATCH, SESSION_REFUSED};
use crate::catalogue::features::{BGP_SESSION_DEGRADED, BGP_SESSION_DOWN};
use crate::catalogue::in_force::{self, TRACING_POLICY_REFUSED};
use crate::catalogue::paths::PACKET_LOSS;
use crate::catalogue::wireguard::TRAFFIC_WITHHELD;
use crate::{Condition, Kind};

/// Their codes are the reasons for which the model refuses or retains a record.
const REFUSALS: &[Kind] = &[
    in_force::MALFORMED,
    in_force::TOO_LARGE,
    in_force::NOT_OWN_NAME,
    in_force::FOREIGN_IDENTITY,
    in_force::ADDRESS_CONFLICT,
    in_force::CLUSTER_ID_CONFLICT,
    in_force::FRONTEND_CONFLICT,
    in_force::FOREIGN_BACKEND,
    in_force::NO_UNDERLAY_FAMILY,
    in_force::MAP_FULL,
    in_force::TOO_MANY_BACKENDS,
    in_force::DUPLICATE_KEY,
    in_force::RETAINED,
    in_force::REFUSED,
];

/// The conditions in an agent's own status.
#[must_use]
pub fn of_agent(status: &AgentStatusResponse) -> &[Condition] {
    match &status.conditions {
        Some(list) => &list.entries,
        None => &[],
    }
}

/// The condition for a record that the model refuses or retains.
#[must_use]
pub fn of_problem(problem: &Problem) -> Condition {
    let Problem {
        reason,
        object,
        detail,
    } = problem;
    match REFUSALS.iter().find(|kind| kind.code == reason) {
        Some(kind) => kind.raise(object, detail),
        None => in_force::REFUSED.raise(object, format!("{reason}: {detail}")),
    }
}

/// Whether it comes from [`of_problem`].
#[must_use]
pub fn is_refusal(condition: &Condition) -> bool {
    REFUSALS.iter().any(|kind| kind.matches(condition))
}

/// Whether it says why the agent has no session.
#[must_use]
pub fn is_about_session(condition: &Condition) -> bool {
    let kinds = [SESSION_LOST, SESSION_REFUSED, SESSION_MISMATCH];
    kinds.iter().any(|kind| kind.matches(condition))
}

/// Why the agent's last attempt at a session has failed. `None` while it has a session, and before its first attempt ends.
#[must_use]
pub fn session_failure(status: &AgentStatusResponse) -> Option<&str> {
    let lost = of_agent(status).iter().find(|of| is_about_session(of))?;
    (lost.cause != no_session_yet().cause).then_some(lost.cause.as_str())
}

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

//! Translates between conditions and the fields in which releases up to 0.2.0 report faults.
//!
//! The tables keep each field's released meaning, so a new kind belongs in none of them.

pub mod fill;
#[cfg(test)]
mod tests;

use clustermesh_api::v1::{AgentStatusResponse, NodeStatus, Problem};

use crate::catalogue::{agent, features, in_force, wireguard};
use crate::{Condition, Kind, node_state};

/// The object of a condition that concerns all network policies of a node.
pub const ALL_POLICIES: &str = "network policies";

/// Their codes are the reasons of `problems` and `refused_records`.
const PROBLEMS: &[Kind] = &[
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
    in_force::POD_OUTSIDE_CIDR,
    in_force::POD_ISOLATED,
    in_force::POD_NOT_RECORDED,
    in_force::POD_LOST,
    in_force::NOT_ENFORCED,
    in_force::POLICY_NOT_IN_STORE,
    in_force::POLICY_TOO_LARGE,
    in_force::NOT_ANNOUNCED,
    in_force::NOT_SERVED,
    in_force::TRUST_DOMAIN,
];
/// The first of each pair counts under the reason of the second.
const PROBLEM_ALIASES: &[(Kind, Kind)] = &[
    (in_force::LOCAL_ADDRESS_CONFLICT, in_force::ADDRESS_CONFLICT),
    (
        in_force::EGRESS_POLICY_TOO_LARGE,
        in_force::POLICY_TOO_LARGE,
    ),
];
/// The agent's `warnings` that `clustermesh_node_warnings` counts.
pub const HOST_WARNINGS: &[Kind] = &[
    agent::FOREIGN_PROGRAM,
    agent::TUNNEL_SETTINGS,
    agent::BANDWIDTH_BYPASSED,
    agent::UNDERLAY_DIFFERS,
    agent::UNDERLAY_DOUBTFUL,
    agent::BRIDGE_FILTERS,
    agent::HOST_UNREPAIRED,
    agent::PODS_MISROUTED,
    wireguard::KILL_SWITCH_MISSING,
];
/// The rest of its `warnings`.
const FEATURE_WARNINGS: &[Kind] = &[
    agent::OTHER,
    agent::CHAINING_INCOMPLETE,
    agent::CHAINING_UNPROVEN,
    in_force::LOCAL_ADDRESS_CONFLICT,
    in_force::NOT_ANNOUNCED,
    in_force::NOT_SERVED,
    in_force::GATEWAY_WITHOUT_IDENTITY,
    in_force::EXCLUDED_FEATURES,
    in_force::SETTING_IGNORED,
    features::BACKEND_REFUSES,
    features::BACKEND_EJECTED,
    features::PROXY_WITHOUT_FAILOVER,
    features::ROUTE_NOT_APPLIED,
    features::SVID_MISSING,
    features::DNS_NOT_LISTENING,
    features::L2_FAILS,
    features::L2_UNAVAILABLE,
    features::L2_CONFLICT,
    features::SRV6_INCOMPLETE,
    features::CLOUD_ADDRESSES_MISSING,
    features::CONNECTOR_PORT_CLOSED,
];
const POLICY_FAULTS: &[Kind] = &[
    in_force::POLICY_FAULT,
    in_force::POLICY_TOO_LARGE,
    in_force::POLICY_NOT_IN_STORE,
    in_force::TOO_MANY_ADDRESSES,
    in_force::TRACING_FAILS,
    in_force::PROXY_FAILS,
    in_force::MTLS_FAILS,
];
const PROXY_FAULTS: &[Kind] = &[
    in_force::PROXY_FAILS,
    in_force::GATEWAY_WITHOUT_IDENTITY,
    in_force::MTLS_FAILS,
];
const SERVER_PROBLEMS: &[Kind] = &[
    agent::SESSION_LOST,
    agent::SESSION_REFUSED,
    agent::SESSION_MISMATCH,
];
/// The `warnings` of `encryption status`.
pub const ENCRYPTION_WARNINGS: &[Kind] = &[
    wireguard::ENCRYPTION_CLUSTER_UNKNOWN,
    wireguard::HOST_TRAFFIC_DROPPED,
    wireguard::NO_HANDSHAKE,
    wireguard::NEXT_KEY_UNANSWERED,
    wireguard::WIREGUARD_BLOCKED,
    wireguard::KEY_ROTATION_OVERDUE,
    wireguard::STRICT_MODE_INCOMPLETE,
    wireguard::FORWARDER_DOWN,
    wireguard::RELAY_NEEDS_ENCRYPTION,
];

/// Whether `condition` is of one of these kinds.
#[must_use]
pub fn is_among(kinds: &[Kind], condition: &Condition) -> bool {
    kinds.iter().any(|kind| kind.matches(condition))
}

/// Its `reason` in `problems` and `refused_records`, if it belongs there.
#[must_use]
pub fn reason(condition: &Condition) -> Option<&'static str> {
    let alias = PROBLEM_ALIASES
        .iter()
        .find(|(kind, _)| kind.matches(condition));
    let own = PROBLEMS.iter().find(|kind| kind.matches(condition));
    Some(own.or(alias.map(|(_, kind)| kind))?.code)
}

/// Whether released JSON lists it under `problems`.
#[must_use]
pub fn is_problem(condition: &Condition) -> bool {
    reason(condition).is_some()
}

/// Whether the agent's status lists it under `warnings`.
#[must_use]
pub fn is_warning(condition: &Condition) -> bool {
    is_among(HOST_WARNINGS, condition) || is_among(FEATURE_WARNINGS, condition)
}

/// Whether the agent's status lists it under `policy_faults`.
#[must_use]
pub fn is_policy_fault(condition: &Condition) -> bool {
    is_among(POLICY_FAULTS, condition)
        || (in_force::NOT_ENFORCED.matches(condition) && condition.object == ALL_POLICIES)
}

/// Whether it says why the agent has no session.
#[must_use]
pub fn is_server_problem(condition: &Condition) -> bool {
    is_among(SERVER_PROBLEMS, condition)
}

/// The condition for a refused object.
#[must_use]
pub fn of_problem(problem: &Problem) -> Condition {
    let Problem {
        reason,
        object,
        detail,
    } = problem;
    match PROBLEMS.iter().find(|kind| kind.code == reason) {
        Some(kind) => kind.raise(object, detail),
        None => in_force::REFUSED.raise(object, format!("{reason}: {detail}")),
    }
}

/// The conditions that a node has reported to the server, whatever its release.
#[must_use]
pub fn of_node(node: &NodeStatus) -> Vec<Condition> {
    if let Some(conditions) = &node.conditions {
        return conditions.entries.clone();
    }
    // The server adds that reason itself.
    let own = node
        .problems
        .iter()
        .filter(|problem| problem.reason != "allocated-twice");
    let mut found = Vec::from_iter(own.map(of_problem));
    if let Some(report) = &node.policies {
        found.extend(node_state::tracing_policies(&report.tracing_policies));
        found.extend(raise_each(&in_force::PROXY_FAILS, [&report.proxy_fault]));
        found.extend(raise_each(
            &in_force::TRACING_FAILS,
            [&report.tracing_fault],
        ));
        found.extend(raise_each(&in_force::EXCLUDED_FEATURES, &report.exclusions));
    }
    if let Some(report) = &node.encryption {
        if report.fault {
            let fault = wireguard::WIREGUARD_FAILS.raise("", "WireGuard has a fault");
            found.push(
                fault.with_remedy("`clustermesh encryption status` on that node names the cause"),
            );
        }
        found.extend(node_state::withheld(report.withheld));
    }
    found.extend(node.bgp_sessions.iter().filter_map(node_state::bgp_session));
    found
}

/// The conditions in an agent's own status, whatever its release.
#[must_use]
pub fn of_agent(status: &AgentStatusResponse) -> Vec<Condition> {
    if let Some(conditions) = &status.conditions {
        return conditions.entries.clone();
    }
    let mut found = match status.server_problem.as_str() {
        _ if status.server_connected => Vec::new(),
        "" => vec![node_state::no_session_yet()],
        // Those releases give the cause only as text.
        problem
            if problem.contains("the server refuses this node")
                || problem.contains("was revoked") =>
        {
            vec![agent::SESSION_REFUSED.raise("", problem)]
        }
        problem => vec![agent::SESSION_LOST.raise("", problem)],
    };
    found.extend(raise_each(&in_force::POLICY_FAULT, &status.policy_faults));
    found.extend(node_state::black_holes(&status.cluster, &status.paths));
    found.extend(
        status
            .bgp_sessions
            .iter()
            .filter_map(node_state::bgp_session),
    );
    found.extend(raise_each(&agent::OTHER, &status.warnings));
    found
}

fn raise_each<'a>(kind: &Kind, causes: impl IntoIterator<Item = &'a String>) -> Vec<Condition> {
    let causes = causes.into_iter().filter(|cause| !cause.is_empty());
    causes.map(|cause| kind.raise("", cause)).collect()
}

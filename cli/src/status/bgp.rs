//! The nodes' sessions with routers.

use clustermesh_api::bgp::ESTABLISHED;
use clustermesh_api::v1::NodeStatus;
use serde_json::{Value, json};

use super::indent;
use crate::output::Table;

/// A table of all sessions; empty if there are none.
pub(super) fn to_text(nodes: &[NodeStatus]) -> String {
    let mut table = Table::new(&["NODE", "NEIGHBOR", "STATE", "ROUTES", "PROBLEM"]);
    let (mut count, mut established) = (0, 0);
    for node in nodes {
        for session in &node.bgp_sessions {
            count += 1;
            established += usize::from(session.state == ESTABLISHED);
            table.row(vec![
                node.node.clone(),
                session.neighbor.clone(),
                session.state.clone(),
                session.routes.to_string(),
                session.problem.clone(),
            ]);
        }
    }
    if count == 0 {
        return String::new();
    }
    format!(
        "\nBGP sessions: {established} of {count} established\n{}",
        indent(&table.render())
    )
}

pub(super) fn to_json(node: &NodeStatus) -> Value {
    let sessions = node.bgp_sessions.iter();
    sessions
        .map(|of| json!({"neighbor": of.neighbor, "state": of.state, "routes": of.routes, "problem": of.problem}))
        .collect()
}

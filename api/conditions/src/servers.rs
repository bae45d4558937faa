//! Conditions of the servers. The commands raise some of them too, because a plain store has no status of a mesh.

use clustermesh_rpc::v1::MeshStatusResponse;

use crate::Condition;
use crate::catalogue::mesh::{
    AGENT_OUTDATED, AGENT_TOO_NEW, NO_STABLE_ADDRESS, RULES_UNSUPPORTED, STORE_ALARM,
};
use crate::list::merged;

/// `alarm` is etcd's name, such as `NOSPACE`.
#[must_use]
pub fn store_alarm(object: &str, alarm: &str) -> Condition {
    STORE_ALARM.raise(object, format!("it has raised the alarm {alarm}"))
}

/// The namespace of a cluster-wide policy is empty.
#[must_use]
pub fn rules_unsupported(namespace: &str, name: &str, fields: &[String]) -> Condition {
    let separator = if namespace.is_empty() { "" } else { "/" };
    let fields = fields.join(", ");
    RULES_UNSUPPORTED.raise(
        format!("policy {namespace}{separator}{name}"),
        format!("no node enforces {fields}; traffic that only these rules allow is dropped"),
    )
}

/// `connect` warns of it too.
#[must_use]
pub fn no_stable_address(peer: &str) -> Condition {
    let cause = "neither cluster is dialled at a stable address, so they can lose each other if all their nodes are replaced at once";
    NO_STABLE_ADDRESS.raise(format!("peer {peer}"), cause)
}

/// Agents may be older than the server, never newer. `numbers` parses a version.
#[must_use]
pub fn newer_agents(status: &MeshStatusResponse, numbers: fn(&str) -> Vec<u64>) -> Vec<Condition> {
    let server = &status.server_version;
    let nodes = status.nodes.iter();
    let newer = nodes.filter(|node| numbers(&node.agent_version) > numbers(server));
    merged(newer.map(|node| {
        let cause = format!(
            "the agent runs {}, the server only {server}",
            node.agent_version
        );
        (node.node.as_str(), AGENT_TOO_NEW.raise("", cause))
    }))
}

/// The nodes whose last accepted agent is one that the server now refuses.
#[must_use]
pub fn outdated_agents(
    status: &MeshStatusResponse,
    is_too_old: fn(&str) -> bool,
) -> Vec<Condition> {
    let nodes = status.nodes.iter();
    let outdated = nodes.filter(|node| is_too_old(&node.agent_version));
    merged(outdated.map(|node| {
        let cause = format!(
            "the agent runs {}, so the server of {} refuses it",
            node.agent_version, status.server_version
        );
        (node.node.as_str(), AGENT_OUTDATED.raise("", cause))
    }))
}

/// Adds a command's findings to the server's list. The server's entry wins unless it is pending, because it has the start time.
pub fn add_own(list: &mut Vec<Condition>, mut own: Vec<Condition>) {
    let has = |entries: &[Condition], wanted: &Condition| {
        let mut raised = entries.iter().filter(|entry| !entry.pending);
        raised.any(|entry| entry.code == wanted.code && entry.object == wanted.object)
    };
    own.retain(|entry| !has(list, entry));
    list.retain(|entry| !has(&own, entry));
    list.extend(own);
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::NodeStatus;

    use super::*;

    #[test]
    fn only_the_agents_that_are_too_old_are_named() {
        let node = |(name, version): (&str, &str)| NodeStatus {
            node: name.to_owned(),
            agent_version: version.to_owned(),
            ..NodeStatus::default()
        };
        let status = MeshStatusResponse {
            nodes: [("n1", "0.2.0"), ("n2", "0.3.0")].map(node).into(),
            ..MeshStatusResponse::default()
        };
        let found = outdated_agents(&status, |version| version == "0.2.0");
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].nodes, ["n1"]);
    }

    #[test]
    fn a_fault_that_server_and_command_find_is_listed_once() {
        let own = |replica: &str| store_alarm(replica, "NOSPACE");
        let told = |replica: &str, pending| Condition {
            since_unix_ms: 7,
            pending,
            ..own(replica)
        };
        let mut list = vec![told("r1", false), told("r2", true)];
        add_own(&mut list, vec![own("r1"), own("r2"), own("r3")]);
        assert_eq!(list, [told("r1", false), own("r2"), own("r3")]);
    }
}

//! Finds version skew between this command, the servers and the agents, and says how to end it. Pure.

use std::collections::BTreeMap;

use clustermesh_process::release::numbers;
use clustermesh_rpc::v1::{MeshStatusResponse, node_status};
use serde::Serialize;

use crate::output;

/// Replicas or nodes that one remedy names.
const NAMED_MAX: usize = 10;
const HOW: &str =
    "  On Kubernetes, `clustermesh upgrade` replaces the servers and the agents of nodes.
  On VMs and other hosts, install the new package or program. See docs/install/upgrade.md.\n";

/// The JSON field names are an interface.
#[derive(Debug, Serialize)]
pub struct Skew<'a> {
    client: &'a str,
    /// Replicas by version.
    servers: Groups<'a>,
    /// Connected nodes by version.
    agents: Groups<'a>,
    /// In the order in which to apply them.
    remedies: Vec<String>,
}

type Groups<'a> = BTreeMap<&'a str, Vec<&'a str>>;

/// `replicas` has names and versions. Returns `None` if all run one version.
pub fn find<'a>(
    client: &'a str,
    replicas: &'a [(String, String)],
    status: &'a MeshStatusResponse,
) -> Option<Skew<'a>> {
    let servers = by_version(replicas.iter().map(|(name, version)| (name, version)));
    // Without the servers' versions, a remedy could put the agents ahead of them.
    if servers.is_empty() {
        return None;
    }
    // The record of a stale node has the version that ran last, perhaps long ago.
    let nodes = status.nodes.iter();
    let connected = nodes.filter(|node| node.state() == node_status::State::Connected);
    let agents = by_version(connected.map(|node| (&node.node, &node.agent_version)));
    let versions = servers.keys().chain(agents.keys()).copied().chain([client]);
    let newest = versions.max_by_key(|version| numbers(version))?;
    let is_behind = |version: &str| numbers(version) < numbers(newest);
    let mut remedies = Vec::new();
    if is_behind(client) {
        remedies.push(format!("install the command of {newest}"));
    }
    for (part, groups) in [("servers", &servers), ("agents", &agents)] {
        let behind = groups.iter().filter(|(version, _)| is_behind(version));
        let names: Vec<&str> = behind.flat_map(|(_, names)| names).copied().collect();
        if !names.is_empty() {
            let names = first_names(&names);
            remedies.push(format!("upgrade these {part} to {newest}: {names}"));
        }
    }
    (!remedies.is_empty()).then_some(Skew {
        client,
        servers,
        agents,
        remedies,
    })
}

fn by_version<'a>(all: impl Iterator<Item = (&'a String, &'a String)>) -> Groups<'a> {
    let mut groups = Groups::new();
    for (name, version) in all.filter(|(_, version)| !version.is_empty()) {
        let names = groups.entry(version.as_str()).or_default();
        names.push(name.as_str());
    }
    groups
}

fn first_names(names: &[&str]) -> String {
    match names.split_at_checked(NAMED_MAX) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

pub fn to_text(skew: &Skew<'_>) -> String {
    let mut parts = vec![format!("client {}", skew.client)];
    for (part, groups) in [("servers", &skew.servers), ("agents", &skew.agents)] {
        for (version, names) in groups {
            parts.push(format!("{part} {version} ({})", names.len()));
        }
    }
    let mut text = format!("\nVersion skew: {}\n", output::printable(&parts.join(", ")));
    for (number, remedy) in (1..).zip(&skew.remedies) {
        text += &format!("  {number}. {}\n", output::printable(remedy));
    }
    text + HOW
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::NodeStatus;
    use node_status::State::{Connected, Stale};
    use serde_json::json;

    use super::*;

    fn replicas(versions: &[&str]) -> Vec<(String, String)> {
        let numbered = versions.iter().enumerate();
        Vec::from_iter(numbered.map(|(at, version)| (format!("r{at}"), (*version).to_owned())))
    }

    fn status(agents: &[(&str, node_status::State)]) -> MeshStatusResponse {
        let mut status = MeshStatusResponse::default();
        for (at, (version, state)) in agents.iter().enumerate() {
            status.nodes.push(NodeStatus {
                node: format!("w{at}"),
                agent_version: (*version).to_owned(),
                state: (*state).into(),
                ..NodeStatus::default()
            });
        }
        status
    }

    #[test]
    fn stale_nodes_and_unknown_versions_are_no_skew() {
        let status = status(&[("0.2.0", Connected), ("0.1.0", Stale), ("", Connected)]);
        assert!(find("0.2.0", &replicas(&["0.2.0"]), &status).is_none());
        assert!(find("0.3.0", &[], &status).is_none());
    }

    #[test]
    fn each_part_that_is_behind_has_its_remedy_and_servers_come_before_agents() {
        let replicas = replicas(&["0.10.0", "0.9.0", "0.9.0"]);
        let status = status(&[("0.9.0", Connected), ("0.10.0", Connected)]);
        let skew = find("0.9.0", &replicas, &status).unwrap();
        assert_eq!(
            to_text(&skew),
            "
Version skew: client 0.9.0, servers 0.10.0 (1), servers 0.9.0 (2), agents 0.10.0 (1), agents 0.9.0 (1)
  1. install the command of 0.10.0
  2. upgrade these servers to 0.10.0: r1, r2
  3. upgrade these agents to 0.10.0: w0
  On Kubernetes, `clustermesh upgrade` replaces the servers and the agents of nodes.
  On VMs and other hosts, install the new package or program. See docs/install/upgrade.md.
"
        );
        assert_eq!(json!(skew)["servers"]["0.9.0"], json!(["r1", "r2"]));
    }

    #[test]
    fn a_remedy_names_only_the_first_nodes() {
        let (replicas, status) = (replicas(&["0.2.0"]), status(&[("0.1.0", Connected); 12]));
        let remedies = find("0.2.0", &replicas, &status).unwrap().remedies;
        assert_eq!(remedies.len(), 1);
        assert!(remedies[0].ends_with("w9 and 2 more"), "{remedies:?}");
    }
}

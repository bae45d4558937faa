//! Shows the conditions of the cluster and of this node as checks, and what was found in order. Pure.

use std::collections::BTreeSet;

use clustermesh_api::records::ClusterConfig;
use clustermesh_conditions::catalogue::mesh::{
    ENCRYPTION_MIXED, PEER_NODES_DEAD, SERVICE_STRANDED,
};
use clustermesh_conditions::catalogue::{commands, kind_of};
use clustermesh_conditions::causes::{Group, similar};
use clustermesh_conditions::mesh::PeerPath;
use clustermesh_conditions::{Condition, node_state};
use clustermesh_rpc::v1::{AgentStatusResponse, MeshStatusResponse};

use super::judge::Check;

/// Applies to clusters whose record does not give the number (Cilium's default).
const MAX_CONNECTED_CLUSTERS_DEFAULT: u32 = 255;
/// The checks of the own cluster that also concern the path to a peer.
const CHECKS_FOR_PEERS: [&str; 5] = ["store", "history", "versions", "encryption", "server"];

/// The cluster's conditions; with `peer`, only those that concern it.
pub fn judge(
    status: &MeshStatusResponse,
    conditions: &[Condition],
    peer: Option<&str>,
) -> Vec<Check> {
    let place = format!("cluster {}", status.cluster);
    let mut passed = vec![
        Check::ok(&place, "store", format!("revision {}", status.revision)),
        Check::ok(&place, "versions", versions(status)),
    ];
    for known in &status.peers {
        if peer.is_none_or(|peer| known.cluster == peer) {
            let place = format!("peer {}", known.cluster);
            let copied = format!("its records are copied up to revision {}", known.revision);
            passed.push(Check::ok(&place, "connection", copied));
            let path = PeerPath::of(status, &known.cluster).finding();
            passed.extend((known.nodes > 0).then(|| Check::ok(&place, "packets", path)));
        }
    }
    let mut checks = with_conditions(passed, &place, conditions, peer);
    if let Some(peer) = peer
        && !status.peers.iter().any(|known| known.cluster == peer)
    {
        checks.push(no_such_peer(&place, peer));
    }
    checks
}

/// A condition takes the place of the passed check of the same name.
fn with_conditions(
    mut passed: Vec<Check>,
    place: &str,
    conditions: &[Condition],
    peer: Option<&str>,
) -> Vec<Check> {
    let wanted = conditions
        .iter()
        .filter(|entry| peer.is_none_or(|peer| concerns(entry, peer, conditions)));
    // Each peer has checks of its own.
    let (mut shown, others): (Vec<_>, Vec<_>) = wanted
        .cloned()
        .partition(|entry| entry.object.starts_with("peer "));
    shown.extend(similar(&others).iter().map(Group::summary));
    let raised = Vec::from_iter(shown.iter().map(|entry| Check::of(place, entry)));
    passed.retain(|ok| {
        !raised
            .iter()
            .any(|check| check.check == ok.check && check.place == ok.place)
    });
    [passed, raised].concat()
}

fn concerns(entry: &Condition, peer: &str, all: &[Condition]) -> bool {
    match entry.object.split_once(' ') {
        Some(("peer" | "cluster", name)) => name == peer,
        Some(("node", name)) if name.contains('/') => name.split('/').next() == Some(peer),
        _ if SERVICE_STRANDED.matches(entry) => all
            .iter()
            .any(|other| PEER_NODES_DEAD.matches(other) && concerns(other, peer, all)),
        _ => CHECKS_FOR_PEERS.contains(&kind_of(entry).check) && !ENCRYPTION_MIXED.matches(entry),
    }
}

pub fn no_such_peer(place: &str, peer: &str) -> Check {
    let found = format!("{peer} is none of its peers");
    Check::wrong(place, &commands::PEERS, found, commands::PEERS.remedy)
}

fn versions(status: &MeshStatusResponse) -> String {
    let server = &status.server_version;
    let agents: BTreeSet<&str> = status
        .nodes
        .iter()
        .map(|node| node.agent_version.as_str())
        .filter(|version| !version.is_empty())
        .collect();
    let agents: Vec<&str> = agents.into_iter().collect();
    let layouts: BTreeSet<u32> = status
        .nodes
        .iter()
        .map(|node| node.map_layout_version)
        .filter(|layout| *layout > 0)
        .collect();
    let layouts: Vec<String> = layouts.iter().map(ToString::to_string).collect();
    let mut text = format!("server {server}");
    if !agents.is_empty() {
        text += &format!(
            ", agents {} with map layout {}",
            agents.join(" and "),
            layouts.join(" and ")
        );
    }
    text
}

/// Judges a peer's own record, read with the certificate that the server shows it. `own` is this cluster's id and
/// `max_connected_clusters`.
pub fn features(place: &str, config: &ClusterConfig, own: Option<(u32, u32)>) -> Check {
    let theirs = match config.capabilities.max_connected_clusters {
        0 => MAX_CONNECTED_CLUSTERS_DEFAULT,
        clusters => clusters,
    };
    let text = format!("cluster id {}, max_connected_clusters {theirs}", config.id);
    match own {
        Some((id, _))
            if id == config.id
                && config
                    .addressing()
                    .is_none_or(|of| of.aliases.values().all(|peer| peer.real_id != id)) =>
        {
            Check::wrong(
                place,
                &commands::FEATURES,
                format!("{text}: the id is that of this cluster"),
                "give every cluster its own `cluster.id`, or set `allow_overlap` in both",
            )
        }
        Some((_, ours)) if ours != theirs => Check::wrong(
            place,
            &commands::FEATURES,
            format!("{text}: this cluster has {ours}"),
            "`cluster.max_connected_clusters` must be the same in the whole mesh",
        ),
        _ => Check::ok(place, "features", text),
    }
}

/// This node's conditions, which the server may not have, and its paths; with `peer`, only those that concern it.
pub fn paths(status: &AgentStatusResponse, peer: Option<&str>) -> Vec<Check> {
    let place = format!("node {}", status.node);
    let paths = status.paths.iter();
    let wanted = Vec::from_iter(paths.filter(|path| peer.is_none_or(|peer| path.cluster == peer)));
    let passed = wanted.iter().map(|path| path.mtu_bytes).min().map(|least| {
        let text = format!("{} paths to other nodes take {least} bytes", wanted.len());
        Check::ok(&place, "MTU", text)
    });
    with_conditions(
        Vec::from_iter(passed),
        &place,
        node_state::of_agent(status),
        peer,
    )
}

#[cfg(test)]
mod tests {
    use clustermesh_conditions::catalogue::in_force::{MAP_FULL, TRACING_FAILS};
    use clustermesh_conditions::catalogue::wireguard::WIREGUARD_FAILS;
    use clustermesh_conditions::{mesh, servers};
    use clustermesh_process::release::numbers;
    use clustermesh_rpc::v1::{NodeStatus, PathStatus, PeerStatus, node_status, peer_status};

    use super::*;

    fn judge(status: &MeshStatusResponse, peer: Option<&str>) -> Vec<Check> {
        let mut found = mesh::find(status).entries;
        found.extend(servers::newer_agents(status, numbers));
        super::judge(status, &found, peer)
    }

    fn passes(status: &MeshStatusResponse, name: &str) -> bool {
        judge(status, None)
            .iter()
            .all(|check| check.ok || check.check != name)
    }

    fn peer(name: &str, state: peer_status::State, error: &str) -> PeerStatus {
        PeerStatus {
            cluster: name.to_owned(),
            state: state.into(),
            last_error: error.to_owned(),
            ..PeerStatus::default()
        }
    }

    #[test]
    fn a_fault_of_wireguard_is_named_while_its_agent_is_connected() {
        use node_status::State::{Connected, Stale};
        for (state, fault, is_named) in [
            (Connected, false, false),
            (Connected, true, true),
            (Stale, true, false),
        ] {
            let mut node = NodeStatus {
                state: state.into(),
                ..NodeStatus::default()
            };
            let found = fault.then(|| WIREGUARD_FAILS.raise("", "no device"));
            node.conditions = Some(Vec::from_iter(found).into());
            let status = MeshStatusResponse {
                nodes: vec![node],
                ..status()
            };
            let checks = judge(&status, None);
            assert_eq!(checks.iter().any(|of| of.check == "encryption"), is_named);
        }
    }

    #[test]
    fn a_refused_tracing_policy_and_a_stopped_part_are_wrong() {
        for (state, fault, is_wrong) in [
            ("exact", "", false),
            ("refused: gone", "", true),
            ("exact", "not running", true),
        ] {
            let mut node = NodeStatus::default();
            let states = [("guard".to_owned(), state.to_owned())].into();
            let mut found = Vec::from_iter(node_state::tracing_policies(&states));
            found.extend((!fault.is_empty()).then(|| TRACING_FAILS.raise("", fault)));
            node.conditions = Some(found.into());
            let checks = judge(
                &MeshStatusResponse {
                    nodes: vec![node],
                    ..status()
                },
                None,
            );
            assert_eq!(checks.iter().any(|of| of.check == "in force"), is_wrong);
        }
    }

    fn status() -> MeshStatusResponse {
        MeshStatusResponse {
            cluster: "east".to_owned(),
            server_version: "0.4.0".to_owned(),
            peers: vec![
                peer("west", peer_status::State::Synced, ""),
                peer(
                    "north",
                    peer_status::State::Unreachable,
                    "cannot connect: https://n:1: invalid peer certificate: UnknownIssuer",
                ),
            ],
            nodes: vec![NodeStatus {
                node: "w1".to_owned(),
                agent_version: "0.3.9".to_owned(),
                map_layout_version: 5,
                ..NodeStatus::default()
            }],
            ..MeshStatusResponse::default()
        }
    }

    #[test]
    fn an_object_that_a_node_refuses_is_wrong() {
        let mut status = status();
        status.nodes[0].conditions = Some(vec![MAP_FULL.raise("service shop/web", "")].into());
        let is_named = |check: &Check| !check.ok && check.found.contains("w1: service shop/web");
        assert!(judge(&status, None).iter().any(is_named));
    }

    #[test]
    fn a_peer_that_cannot_be_reached_comes_with_the_key_to_mend() {
        let mut untrusted = status();
        untrusted.peers[1].set_failure(clustermesh_rpc::v1::ConnectionFailure::UnknownIssuer);
        let checks = judge(&untrusted, None);
        let wrong: Vec<&Check> = checks.iter().filter(|check| !check.ok).collect();
        let [north] = wrong[..] else {
            panic!("{checks:?}");
        };
        assert_eq!(north.place, "peer north");
        assert!(north.remedy.as_ref().unwrap().contains("`ca`"));
        assert!(judge(&status(), Some("west")).iter().all(|check| check.ok));
        let mut warned = status();
        warned.peers[0].warning = "set it in both clusters".to_owned();
        assert!(judge(&warned, Some("west")).iter().any(|check| !check.ok));
        let unknown = judge(&status(), Some("south"));
        assert!(
            unknown
                .iter()
                .any(|check| check.check == "peers" && !check.ok)
        );
    }

    #[test]
    fn a_synced_peer_is_wrong_if_no_packet_passes() {
        let mut status = status();
        status.peers[0].nodes = 2;
        let report = status.nodes[0].reachability.get_or_insert_default();
        report.dead.push(clustermesh_rpc::v1::DeadNodes {
            cluster: "west".to_owned(),
            nodes: Vec::new(),
            dead_total: 2,
            nodes_total: 2,
        });
        let checks = judge(&status, Some("west"));
        assert!(checks.iter().any(|of| of.check == "packets" && !of.ok));
    }

    #[test]
    fn a_dead_node_is_wrong_while_its_agent_runs_or_a_service_needs_it() {
        use node_status::State::{Connected, Stale};
        assert!(passes(&status(), "nodes"));
        for (state, services, is_ok) in [(Stale, 0, true), (Stale, 1, false), (Connected, 0, false)]
        {
            let mut status = status();
            status.nodes.push(NodeStatus {
                node: "w2".to_owned(),
                state: state.into(),
                ..NodeStatus::default()
            });
            let report = status.nodes[0].reachability.get_or_insert_default();
            report.services_without_others = vec!["shop/web".to_owned(); services];
            report.dead.push(clustermesh_rpc::v1::DeadNodes {
                cluster: "east".to_owned(),
                nodes: vec!["w2".to_owned()],
                dead_total: 1,
                nodes_total: 9,
            });
            assert_eq!(passes(&status, "nodes"), is_ok);
        }
    }

    #[test]
    fn agents_may_be_older_than_the_server_and_not_newer() {
        let mut status = status();
        for (version, is_ok) in [("0.3.9", true), ("0.10.0", false), ("", true)] {
            status.nodes[0].agent_version = version.to_owned();
            assert_eq!(passes(&status, "versions"), is_ok);
        }
        status.stale = true;
        assert!(!passes(&status, "store"));
    }

    #[test]
    fn two_clusters_need_two_ids_and_one_size_of_the_mesh() {
        let config = ClusterConfig {
            id: 2,
            ..ClusterConfig::default()
        };
        let judged = |own| features("p", &config, own).ok;
        assert!(judged(None) && judged(Some((1, 255))));
        assert!(!judged(Some((2, 255))) && !judged(Some((1, 511))));
    }

    #[test]
    fn a_black_hole_is_named_and_paths_without_one_are_counted() {
        let path = |cluster: &str, black_hole| PathStatus {
            cluster: cluster.to_owned(),
            node: "n1".to_owned(),
            mtu_bytes: 1_300,
            device_mtu_bytes: 1_450,
            black_hole,
            ..PathStatus::default()
        };
        let mut status = AgentStatusResponse {
            node: "w1".to_owned(),
            server_connected: true,
            paths: vec![path("west", true), path("north", false)],
            ..AgentStatusResponse::default()
        };
        status.conditions = Some(node_state::black_holes(&status.cluster, &status.paths).into());
        let all = paths(&status, None);
        assert!(all.len() == 1 && all[0].found.contains("to west/n1 vanish"));
        assert!(all[0].remedy.as_ref().unwrap().contains("1300 bytes"));
        let north = paths(&status, Some("north"));
        assert!(north.len() == 1 && north[0].ok, "{north:?}");
        assert!(paths(&status, Some("south")).is_empty());
    }
}

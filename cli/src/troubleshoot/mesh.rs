//! Judges what the server and the node agent report about the mesh. Pure.

use std::collections::BTreeSet;

use clustermesh_api::records::ClusterConfig;
use clustermesh_api::v1::{
    AgentStatusResponse, MeshStatusResponse, PathStatus, PeerStatus, node_status, peer_status,
};
use clustermesh_process::release::numbers;

use super::judge::Check;
use super::settings;
use crate::peer_path::PeerPath;
use crate::problems;

/// Applies to clusters whose record does not give the number (Cilium's default).
const MAX_CONNECTED_CLUSTERS_DEFAULT: u32 = 255;
/// The remedies for connections of servers to peers, by what their errors contain.
const PEER_REMEDIES: &[(&str, &str)] = &[
    (
        "UnknownIssuer",
        "`ca` in this server's [[peers]] must name the CA of the peer's server",
    ),
    (
        "not valid for name",
        "give a name of the peer's certificate as `server_name` in [[peers]], or issue that certificate anew",
    ),
    (
        "certificate expired",
        "issue a new certificate for the peer's server, or set this server's clock",
    ),
    (
        "not valid yet",
        "set the clocks of both servers from the network",
    ),
    (
        "fatal alert",
        "`tls.ca` of the peer's server must have the CA of our certificate for it, which must not have expired",
    ),
    (
        "permission denied",
        "our certificate for the peer needs O = clustermesh:peer and this cluster's name as OU",
    ),
    (
        "lookup",
        "correct `endpoints` in [[peers]], or give the name an address in the DNS of this server's machine",
    ),
    (
        "refused",
        "is the peer's server running, and does `endpoints` in [[peers]] name its `listen_client`?",
    ),
    (
        "timed out",
        "let the port of the peer's server through firewalls between the clusters",
    ),
];

/// Judges the server's report about itself, its agents and its peers; of the peers only `peer`, if one is given.
pub fn judge(status: &MeshStatusResponse, peer: Option<&str>) -> Vec<Check> {
    let place = format!("cluster {}", status.cluster);
    let mut checks = vec![store(&place, status), versions(&place, status)];
    if let Some(first) = problems::first(&status.nodes).filter(|_| peer.is_none()) {
        checks.push(Check::wrong(
            &place,
            "in force",
            first,
            "`clustermesh status` names all such objects",
        ));
    }
    checks.extend(wireguard_devices(&place, status));
    checks.extend(settings::judge(&place, status).filter(|_| peer.is_none()));
    checks.extend(dead_nodes(&place, status).filter(|_| peer.is_none()));
    let is_wanted = |known: &&PeerStatus| peer.is_none_or(|peer| known.cluster == peer);
    for known in status.peers.iter().filter(is_wanted) {
        checks.push(connection(known));
        checks.extend((known.nodes > 0).then(|| packets(status, &known.cluster)));
    }
    if let Some(peer) = peer
        && !status.peers.iter().any(|known| known.cluster == peer)
    {
        checks.push(no_such_peer(&place, peer));
    }
    checks
}

pub fn no_such_peer(place: &str, peer: &str) -> Check {
    let found = format!("{peer} is none of its peers");
    let remedy = "add it to [[peers]] in the server's configuration, or correct the name";
    Check::wrong(place, "peers", found, remedy)
}

fn store(place: &str, status: &MeshStatusResponse) -> Check {
    if status.stale {
        let remedy = "more than half of its replicas must run and reach each other: `clustermesh status` names them";
        return Check::wrong(place, "store", "it has no quorum", remedy);
    }
    Check::ok(place, "store", format!("revision {}", status.revision))
}

/// Such a node looks dead to all that encrypt to it, also in other clusters.
fn wireguard_devices(place: &str, status: &MeshStatusResponse) -> Option<Check> {
    let faulty = status.nodes.iter().filter(|of| {
        of.state() == node_status::State::Connected
            && of.encryption.as_ref().is_some_and(|report| report.fault)
    });
    let faulty = Vec::from_iter(faulty.map(|of| &of.node));
    let found = format!(
        "WireGuard has a fault on {} of its nodes, such as {}",
        faulty.len(),
        faulty.first()?
    );
    let remedy = "`clustermesh encryption status` on that node names the cause";
    Some(Check::wrong(place, "encryption", found, remedy))
}

/// A machine that is switched off is no fault of the mesh, as long as its Services have other backends.
fn dead_nodes(place: &str, status: &MeshStatusResponse) -> Option<Check> {
    let reports = || {
        status
            .nodes
            .iter()
            .filter_map(|of| of.reachability.as_ref())
    };
    let own = reports()
        .flat_map(|of| &of.dead)
        .filter(|of| of.cluster == status.cluster);
    let dead: BTreeSet<&String> = own.flat_map(|of| &of.nodes).collect();
    let found = format!(
        "at least {} of its nodes answer no probes, such as {}",
        dead.len(),
        dead.first()?
    );
    let mut connected = status
        .nodes
        .iter()
        .filter(|of| of.state() == node_status::State::Connected);
    let harm = if let Some(running) = connected.find(|of| dead.contains(&of.node)) {
        format!("the agent of {} is connected", running.node)
    } else if let Some(service) = reports().find_map(|of| of.services_without_others.first()) {
        format!("Service {service} has no other backends")
    } else {
        return Some(Check::ok(place, "nodes", found));
    };
    let remedy =
        "check these machines and the network between the nodes: `clustermesh status` names them";
    Some(Check::wrong(
        place,
        "nodes",
        format!("{found}; {harm}"),
        remedy,
    ))
}

/// Agents may be older than the server, never newer.
fn versions(place: &str, status: &MeshStatusResponse) -> Check {
    let server = &status.server_version;
    let newer: Vec<&str> = status
        .nodes
        .iter()
        .filter(|node| numbers(&node.agent_version) > numbers(server))
        .map(|node| node.node.as_str())
        .collect();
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
    if newer.is_empty() {
        return Check::ok(place, "versions", text);
    }
    let (count, first) = (newer.len(), newer.first().copied().unwrap_or_default());
    Check::wrong(
        place,
        "versions",
        format!("{text}: {count} agents are newer than the server, {first} for one"),
        "upgrade the servers: they come before the agents",
    )
}

fn connection(peer: &PeerStatus) -> Check {
    let place = format!("peer {}", peer.cluster);
    let state = match peer.state() {
        peer_status::State::Synced | peer_status::State::Syncing if !peer.warning.is_empty() => {
            // It names the remedy itself.
            return Check::wrong(&place, "connection", &peer.warning, "");
        }
        peer_status::State::Synced | peer_status::State::Syncing => {
            let text = format!("its records are copied up to revision {}", peer.revision);
            return Check::ok(&place, "connection", text);
        }
        peer_status::State::Connecting => "not connected yet",
        peer_status::State::Unreachable => "unreachable",
        peer_status::State::Refused => "refused",
    };
    if peer.last_error.is_empty() {
        let remedy = "try again in a few seconds; the server's log says more";
        return Check::wrong(&place, "connection", state, remedy);
    }
    let found = format!("{state}: {}", peer.last_error);
    Check::wrong(&place, "connection", found, peer_remedy(&peer.last_error))
}

fn packets(status: &MeshStatusResponse, peer: &str) -> Check {
    let (place, path) = (format!("peer {peer}"), PeerPath::of(status, peer));
    if !path.is_faulty() {
        Check::ok(&place, "packets", path.finding())
    } else {
        Check::wrong(&place, "packets", path.finding(), path.remedy())
    }
}

/// Empty where the error names the remedy itself.
fn peer_remedy(error: &str) -> &'static str {
    PEER_REMEDIES
        .iter()
        .find(|(said, _)| error.contains(*said))
        .map_or("", |(_, remedy)| *remedy)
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
                "features",
                format!("{text}: the id is that of this cluster"),
                "give every cluster its own `cluster.id`, or set `allow_overlap` in both",
            )
        }
        Some((_, ours)) if ours != theirs => Check::wrong(
            place,
            "features",
            format!("{text}: this cluster has {ours}"),
            "`cluster.max_connected_clusters` must be the same in the whole mesh",
        ),
        _ => Check::ok(place, "features", text),
    }
}

/// Paths from this node to others, as its agent measures them; to `peer` alone, if one is given.
pub fn paths(status: &AgentStatusResponse, peer: Option<&str>) -> Vec<Check> {
    let place = format!("node {}", status.node);
    let mut checks = Vec::new();
    if !status.server_connected {
        let remedy = "its log says why: `server.endpoints` and the certificate in its configuration, or a firewall";
        checks.push(Check::wrong(&place, "server", "no session", remedy));
    }
    let is_wanted = |path: &&PathStatus| peer.is_none_or(|peer| path.cluster == peer);
    let wanted: Vec<&PathStatus> = status.paths.iter().filter(is_wanted).collect();
    for path in wanted.iter().filter(|path| path.black_hole) {
        checks.push(Check::wrong(
            &place,
            "MTU",
            format!(
                "packets over {} bytes to {}/{} vanish, the devices take {}",
                path.mtu_bytes, path.cluster, path.node, path.device_mtu_bytes
            ),
            "give the devices between the nodes the MTU of the path; until then the agent sends smaller packets",
        ));
    }
    if !wanted.is_empty() && wanted.iter().all(|path| !path.black_hole) {
        let least = wanted.iter().map(|path| path.mtu_bytes).min().unwrap_or(0);
        let text = format!("{} paths to other nodes take {least} bytes", wanted.len());
        checks.push(Check::ok(&place, "MTU", text));
    }
    checks
}

#[cfg(test)]
mod tests {
    use clustermesh_api::v1::NodeStatus;

    use super::*;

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
            node.encryption.get_or_insert_default().fault = fault;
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
            let report = node.policies.get_or_insert_default();
            report
                .tracing_policies
                .insert("guard".to_owned(), state.to_owned());
            report.tracing_fault = fault.to_owned();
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
            server_version: "0.2.0".to_owned(),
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
                agent_version: "0.1.9".to_owned(),
                map_layout_version: 5,
                ..NodeStatus::default()
            }],
            ..MeshStatusResponse::default()
        }
    }

    #[test]
    fn an_object_that_a_node_refuses_is_wrong() {
        let mut status = status();
        status.nodes[0].problems = vec![clustermesh_api::v1::Problem::new(
            "map-full",
            "service shop/web",
            "",
        )];
        let is_named = |check: &Check| !check.ok && check.found.contains("w1: service shop/web");
        assert!(judge(&status, None).iter().any(is_named));
    }

    #[test]
    fn a_peer_that_cannot_be_reached_comes_with_the_key_to_mend() {
        let checks = judge(&status(), None);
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
        report.dead.push(clustermesh_api::v1::DeadNodes {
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
        assert!(dead_nodes("", &status()).is_none());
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
            report.dead.push(clustermesh_api::v1::DeadNodes {
                cluster: "east".to_owned(),
                nodes: vec!["w2".to_owned()],
                dead_total: 1,
                nodes_total: 9,
            });
            assert!(
                judge(&status, None)
                    .iter()
                    .any(|of| of.check == "nodes" && of.ok == is_ok)
            );
        }
    }

    #[test]
    fn agents_may_be_older_than_the_server_and_not_newer() {
        let mut status = status();
        assert!(versions("c", &status).ok);
        status.nodes[0].agent_version = "0.10.0".to_owned();
        let wrong = versions("c", &status);
        assert!(!wrong.ok && wrong.found.contains("w1 for one"), "{wrong:?}");
        status.nodes[0].agent_version = String::new();
        assert!(versions("c", &status).ok);
        status.stale = true;
        assert!(!store("c", &status).ok);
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
        let status = AgentStatusResponse {
            node: "w1".to_owned(),
            server_connected: true,
            paths: vec![path("west", true), path("north", false)],
            ..AgentStatusResponse::default()
        };
        let all = paths(&status, None);
        assert!(all.len() == 1 && all[0].found.contains("over 1300 bytes to west/n1"));
        let north = paths(&status, Some("north"));
        assert!(north.len() == 1 && north[0].ok, "{north:?}");
        assert!(paths(&status, Some("south")).is_empty());
    }
}

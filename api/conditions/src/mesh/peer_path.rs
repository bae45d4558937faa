//! Judges whether packets pass to a peer, by the probes that the agents send along the path of pods' packets. Pure.

use std::collections::BTreeMap;

use clustermesh_rpc::v1::node_status::State;
use clustermesh_rpc::v1::{ConnectionFailure, MeshStatusResponse, PeerStatus, SendingReport};
use serde::Serialize;

use super::peers;
use crate::Condition;

/// Nodes that a message names.
const NAMED_MAX: usize = 5;

/// The pairs of nodes on one kind of path. The JSON field names are an interface.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PathUse {
    pairs: u64,
    /// Of the slowest pair; 0 if it is not measured.
    round_trip_micros: u32,
}

/// The findings of one cluster's nodes about one peer.
#[derive(Debug, Default)]
pub struct PeerPath {
    /// Nodes that get answers from a node of the peer.
    pub passing: usize,
    /// Nodes to which all nodes of the peer are dead, with their addresses.
    pub cut_off: Vec<String>,
    /// Nodes that probe, but have neither result.
    pub undecided: usize,
    /// All nodes that have reported encrypt to the peer, if that has keys. `None`: no node has reported yet.
    pub encrypts: Option<bool>,
    /// WireGuard's paths, by name.
    pub paths: BTreeMap<String, PathUse>,
    /// That of the slowest node. `None`: no node has measured it.
    pub round_trip_ms: Option<u32>,
    /// That of the node with the most loss.
    pub loss_percent: Option<u32>,
    /// How the peer has ended the peering. Its nodes then ignore ours, which looks like a closed port.
    pub rejection: Option<&'static str>,
    cluster: String,
    peer: String,
    relay: bool,
    is_routed: bool,
    /// Why the servers have no connection, which the relay needs.
    disconnected: Option<Condition>,
}

fn encrypts(sending: &SendingReport, peer: &str) -> bool {
    let by_mode = matches!(sending.encryption.as_str(), "inter-cluster" | "all");
    sending.clusters.get(peer).copied().unwrap_or(by_mode)
}

fn rejection(peer: &PeerStatus) -> Option<&'static str> {
    if peers::is_connected(peer) {
        return peer
            .omits_this_cluster
            .then_some("does not list this cluster as a peer");
    }
    matches!(
        peer.failure(),
        ConnectionFailure::Denied | ConnectionFailure::ClientRevoked
    )
    .then_some("does not list this cluster as a peer, or refuses its certificate")
}

impl PeerPath {
    /// Sums up the reports of the connected nodes.
    pub fn of(status: &MeshStatusResponse, peer: &str) -> Self {
        // The last report of a node that is gone proves nothing.
        let nodes = || {
            status
                .nodes
                .iter()
                .filter(|node| node.state() == State::Connected)
        };
        let settings = || nodes().filter_map(|node| node.sending.as_ref());
        let down = status
            .peers
            .iter()
            .find(|known| known.cluster == peer && !peers::is_connected(known));
        let mut path = Self {
            rejection: status
                .peers
                .iter()
                .find(|known| known.cluster == peer)
                .and_then(rejection),
            disconnected: down.and_then(|down| peers::link("", down)),
            cluster: status.cluster.clone(),
            peer: peer.to_owned(),
            relay: status.peers.iter().any(|of| of.cluster == peer && of.relay),
            encrypts: settings().map(|sending| encrypts(sending, peer)).min(),
            is_routed: settings().any(|of| of.routing != "tunnel"),
            ..Self::default()
        };
        for node in nodes() {
            let Some(report) = &node.reachability else {
                continue;
            };
            if let Some(link) = report.links.iter().find(|link| link.cluster == peer) {
                path.round_trip_ms = path.round_trip_ms.max(Some(link.round_trip_ms));
                path.loss_percent = path.loss_percent.max(Some(link.loss_percent));
            }
            let mut dead = report.dead.iter();
            if report.answering.iter().any(|cluster| cluster == peer) {
                path.passing += 1;
                let reports = node.encryption.iter().flat_map(|of| &of.paths);
                for report in reports.filter(|of| of.cluster == peer) {
                    let sum = path.paths.entry(report.path.clone()).or_default();
                    sum.pairs += u64::from(report.nodes);
                    sum.round_trip_micros = sum.round_trip_micros.max(report.round_trip_micros);
                }
            } else if dead.any(|of| of.cluster == peer && of.dead_total >= of.nodes_total) {
                let addresses = node.underlay_addresses.join(" ");
                path.cut_off.push(format!("{} ({addresses})", node.node));
            } else {
                path.undecided += 1;
            }
        }
        path
    }

    /// All agents that can use the relay report answers, so with it the lack of any is a fault, too.
    pub fn is_faulty(&self) -> bool {
        !self.cut_off.is_empty() || (self.relay && self.passing == 0 && self.undecided > 0)
    }

    /// One sentence about the path.
    pub fn finding(&self) -> String {
        let Self {
            cluster,
            peer,
            passing,
            ..
        } = self;
        let total = passing + self.cut_off.len() + self.undecided;
        match (self.cut_off.len(), *passing) {
            (0, 0) => {
                format!("not verified: no node of {cluster} has a result of probes to {peer}")
            }
            (0, _) => format!(
                "{passing} of {total} nodes of {cluster} get answers from {peer}{}",
                self.way()
            ),
            (count, _) => format!(
                "no packet passes between {peer} and {count} of {total} nodes of {cluster}, such as {}",
                self.cut_off[..count.min(NAMED_MAX)].join(", ")
            ),
        }
    }

    fn way(&self) -> String {
        let paths = self.paths.iter().map(|(name, sum)| {
            let time = match sum.round_trip_micros {
                0 => String::new(),
                micros => format!(", round trip up to {:.1} ms", f64::from(micros) / 1e3),
            };
            format!(
                "; WireGuard path {} (pairs of nodes: {}{time})",
                name.escape_debug(),
                sum.pairs
            )
        });
        let plaintext =
            (self.encrypts == Some(false)).then(|| "; NOT encrypted on all nodes".to_owned());
        paths.chain(plaintext).collect()
    }

    /// The remedy for nodes that are cut off.
    pub fn remedy(&self) -> String {
        if let Some(rejection) = self.rejection {
            return format!(
                "{} {rejection}: run `clustermesh connect` again, or add {} to its [[peers]]. If that is intended, remove the peer here too",
                self.peer, self.cluster
            );
        }
        if let Some(link) = self.disconnected.as_ref().filter(|_| self.relay) {
            return format!(
                "restore the servers' connection, which carries the relay ({}): {}",
                link.cause, link.remedy
            );
        }
        if self.relay {
            return "both clusters need `relay = true` for each other, and encryption on all nodes. Each node must reach all \
                    replicas of its own server; `clustermesh encryption status` names its path"
                .to_owned();
        }
        let plain = if self.is_routed {
            "route the pod CIDRs or SRv6 locators"
        } else {
            "open UDP 8472 (`tunnel_port`)"
        };
        let step = if self.encrypts == Some(true) {
            format!(
                "open UDP 51871 and 51872 (`encryption.port`). If {} does not encrypt, turn its encryption on, or exempt it in \
                 `[encryption.clusters]` and {plain}",
                self.peer
            )
        } else {
            plain.to_owned()
        };
        format!(
            "between the nodes of both clusters, {step}. Or use an entry point: docs/guides/entry-point.md"
        )
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::{
        DeadNodes, EncryptionReport, NodeStatus, PathReport, ReachabilityReport,
    };

    use super::*;

    fn path(answering: &str, dead_total: u32, encryption: &str) -> PeerPath {
        let dead = DeadNodes {
            cluster: "west".to_owned(),
            dead_total,
            nodes_total: 2,
            ..DeadNodes::default()
        };
        let node = NodeStatus {
            node: "n1".to_owned(),
            underlay_addresses: vec!["192.0.2.1".to_owned()],
            reachability: Some(ReachabilityReport {
                dead: vec![dead],
                answering: vec![answering.to_owned()],
                ..ReachabilityReport::default()
            }),
            sending: Some(SendingReport {
                routing: "tunnel".to_owned(),
                encryption: encryption.to_owned(),
                ..SendingReport::default()
            }),
            encryption: Some(EncryptionReport {
                paths: ["west", "north"]
                    .map(|cluster| PathReport {
                        cluster: cluster.to_owned(),
                        path: "relay-tcp".to_owned(),
                        nodes: 2,
                        round_trip_micros: 40_100,
                    })
                    .into(),
                ..EncryptionReport::default()
            }),
            ..NodeStatus::default()
        };
        let status = MeshStatusResponse {
            nodes: vec![
                node.clone(),
                NodeStatus::default(),
                NodeStatus {
                    state: State::Stale.into(),
                    ..node
                },
            ],
            ..MeshStatusResponse::default()
        };
        PeerPath::of(&status, "west")
    }

    #[test]
    fn only_an_answer_of_that_peer_proves_a_path() {
        let counts = |path: PeerPath| (path.passing, path.cut_off.len(), path.undecided);
        assert_eq!(counts(path("west", 1, "off")), (1, 0, 0));
        assert_eq!(counts(path("north", 1, "off")), (0, 0, 1));
        assert_eq!(counts(path("north", 2, "off")), (0, 1, 0));
        let mut undecided = path("north", 1, "all");
        assert!(!undecided.is_faulty());
        undecided.relay = true;
        assert!(undecided.is_faulty());
    }

    #[test]
    fn a_working_path_is_named_and_so_is_plaintext() {
        let text = path("west", 0, "all").finding();
        assert!(
            text.ends_with("relay-tcp (pairs of nodes: 2, round trip up to 40.1 ms)"),
            "{text}"
        );
        assert!(path("west", 0, "off").finding().contains("NOT encrypted"));
        let starting = PeerPath::of(&MeshStatusResponse::default(), "west");
        assert_eq!(starting.encrypts, None);
    }

    #[test]
    fn a_relay_without_its_servers_is_not_blamed_on_the_settings() {
        let peer = clustermesh_rpc::v1::PeerStatus {
            cluster: "west".to_owned(),
            relay: true,
            last_error: "timed out".to_owned(),
            ..Default::default()
        };
        let status = MeshStatusResponse {
            peers: vec![peer],
            ..MeshStatusResponse::default()
        };
        let remedy = PeerPath::of(&status, "west").remedy();
        assert!(
            remedy.contains("timed out") && !remedy.contains("relay = true"),
            "{remedy}"
        );
    }

    #[test]
    fn a_cut_names_the_address_and_the_port() {
        let plain = path("north", 2, "off");
        assert!(plain.finding().contains("n1 (192.0.2.1)"), "{plain:?}");
        assert!(plain.remedy().contains("8472") && !plain.remedy().contains("51871"));
        assert!(path("north", 2, "inter-cluster").remedy().contains("51871"));
    }

    #[test]
    fn a_peer_that_has_removed_this_cluster_is_no_closed_port() {
        use clustermesh_rpc::v1::peer_status::State::{Synced, Unreachable};

        for (state, omits_this_cluster, failure, is_removed) in [
            (Synced, true, ConnectionFailure::Other, true),
            (Unreachable, false, ConnectionFailure::Denied, true),
            (Synced, false, ConnectionFailure::Denied, false),
            (Unreachable, true, ConnectionFailure::NoAnswer, false),
        ] {
            let peer = PeerStatus {
                cluster: "west".to_owned(),
                state: state.into(),
                failure: failure.into(),
                omits_this_cluster,
                ..PeerStatus::default()
            };
            let status = MeshStatusResponse {
                peers: vec![peer],
                ..MeshStatusResponse::default()
            };
            let remedy = PeerPath::of(&status, "west").remedy();
            let said = ["does not list", "UDP"].map(|words| remedy.contains(words));
            assert_eq!(said, [is_removed, !is_removed], "{remedy}");
        }
    }
}

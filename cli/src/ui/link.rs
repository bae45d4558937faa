//! Sums up what some agents report about their packets to one cluster. It measures, and judges nothing. Pure.

use std::collections::BTreeSet;

use clustermesh_rpc::v1::node_status::State;
use clustermesh_rpc::v1::{MeshStatusResponse, NodeStatus, PathReport};
use serde::Serialize;

/// The pairs of nodes that use WireGuard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Encrypted {
    All,
    Some,
    None,
}

/// A node or VM of this cluster.
#[derive(Clone, Copy, Debug)]
pub struct Member<'a> {
    pub node: &'a NodeStatus,
    pub is_behind_nat: bool,
}

/// A line of the picture. `None` is a value that no agent reports.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Link {
    pub paths: BTreeSet<String>,
    pub encrypted: Option<Encrypted>,
    /// The median of the agents; 0 is below a millisecond.
    pub round_trip_ms: Option<u32>,
    /// Of the worst agent.
    pub loss_percent: Option<u32>,
    /// Agents whose probes some node of the cluster answers.
    pub answered: usize,
    /// Agents to which all its nodes are dead.
    pub unanswered: usize,
}

impl Link {
    /// The link from `members` to `cluster`, which may be their own.
    pub fn of(status: &MeshStatusResponse, members: &[Member<'_>], cluster: &str) -> Self {
        let mut link = Self::default();
        let mut round_trips = Vec::new();
        // The last report of an agent that is gone proves nothing.
        for member in members.iter().filter(|member| member.is_connected()) {
            let encrypted = member.encrypted(status, cluster);
            link.paths
                .extend(member.path_names(status, cluster, encrypted));
            link.encrypted = match (link.encrypted, encrypted) {
                (Some(others), Some(own)) if others != own => Some(Encrypted::Some),
                (others, own) => others.or(own),
            };
            let Some(probes) = &member.node.reachability else {
                continue;
            };
            let mut dead = probes.dead.iter();
            if probes.answering.iter().any(|name| name == cluster) {
                link.answered += 1;
            } else if dead
                .any(|dead| dead.cluster == cluster && dead.dead_total >= dead.nodes_total)
            {
                link.unanswered += 1;
                link.loss_percent = Some(100);
                continue;
            }
            if let Some(report) = probes.links.iter().find(|report| report.cluster == cluster) {
                round_trips.push(report.round_trip_ms);
                link.loss_percent = link.loss_percent.max(Some(report.loss_percent));
            }
        }
        round_trips.sort_unstable();
        link.round_trip_ms = round_trips.get(round_trips.len() / 2).copied();
        link
    }
}

impl Member<'_> {
    pub fn is_connected(&self) -> bool {
        self.node.state() == State::Connected
    }

    fn wireguard_paths(&self, cluster: &str) -> Vec<&PathReport> {
        let paths = self.node.encryption.iter().flat_map(|report| &report.paths);
        paths.filter(|path| path.cluster == cluster).collect()
    }

    fn path_names(
        &self,
        status: &MeshStatusResponse,
        cluster: &str,
        encrypted: Option<Encrypted>,
    ) -> Vec<String> {
        let paths = self.wireguard_paths(cluster);
        let mut names = Vec::from_iter(paths.iter().map(|path| path.path.clone()));
        match encrypted {
            // Within their cluster, agents report only relayed paths.
            Some(Encrypted::All) if names.is_empty() && cluster == status.cluster => {
                names.push("direct".to_owned())
            }
            Some(Encrypted::Some | Encrypted::None) => {
                names.extend(
                    self.node
                        .sending
                        .iter()
                        .map(|sending| sending.routing.clone()),
                );
            }
            Some(Encrypted::All) | None => {}
        }
        names
    }

    /// The settings alone do not tell: a node sends in clear to one without a key. So its counts must bear them out.
    fn encrypted(&self, status: &MeshStatusResponse, cluster: &str) -> Option<Encrypted> {
        let sending = self.node.sending.as_ref()?;
        let Some(counts) = &self.node.encryption else {
            return Some(Encrypted::None);
        };
        if counts.clear == 0 {
            return (counts.encrypted > 0).then_some(Encrypted::All);
        }
        let is_covered = |name: &str| {
            let is_own = name == status.cluster;
            let by_mode =
                sending.encryption == "all" || (sending.encryption == "inter-cluster" && !is_own);
            (is_own && self.is_behind_nat) || sending.clusters.get(name).copied().unwrap_or(by_mode)
        };
        let peers = status.peers.iter().map(|peer| (&peer.cluster, peer.nodes));
        let sizes = peers.chain([(&status.cluster, status.nodes.len().saturating_sub(1) as u64)]);
        let exempt: u64 = sizes
            .filter(|(name, _)| !is_covered(name))
            .map(|(_, nodes)| nodes)
            .sum();
        let is_as_configured = u64::from(counts.clear) <= exempt;
        let Some(peer) = status.peers.iter().find(|peer| peer.cluster == cluster) else {
            return match is_covered(cluster) {
                true => is_as_configured.then_some(Encrypted::All),
                false => Some(Encrypted::None),
            };
        };
        let paths = self.wireguard_paths(cluster);
        let reached: u64 = paths.iter().map(|path| u64::from(path.nodes)).sum();
        match (reached, is_covered(cluster) && is_as_configured) {
            // There is no handshake yet.
            (0, true) => None,
            (0, false) => Some(Encrypted::None),
            (_, false) if reached < peer.nodes => Some(Encrypted::Some),
            _ => Some(Encrypted::All),
        }
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::{EncryptionReport, LinkReport, PeerStatus, SendingReport};

    use super::*;
    use crate::fixtures::{observer, status};

    fn link_to(cluster: &str, nodes: Vec<NodeStatus>) -> Link {
        let mut status = status(nodes);
        status.peers.push(PeerStatus {
            cluster: "b".to_owned(),
            nodes: 2,
            ..PeerStatus::default()
        });
        let members = status.nodes.iter().map(|node| Member {
            node,
            is_behind_nat: false,
        });
        Link::of(&status, &Vec::from_iter(members), cluster)
    }

    #[test]
    fn a_link_has_the_median_round_trip_and_the_worst_loss_of_connected_agents() {
        let node = |round_trip_ms, loss_percent| {
            let mut node = observer("n", &[]);
            let probes = node.reachability.as_mut().unwrap();
            probes.answering.push("b".to_owned());
            probes.links.push(LinkReport {
                cluster: "b".to_owned(),
                round_trip_ms,
                loss_percent,
                ..LinkReport::default()
            });
            node
        };
        let mut gone = node(900, 90);
        gone.set_state(State::Stale);
        let link = link_to(
            "b",
            vec![node(80, 0), node(10, 15), node(12, 0), gone.clone()],
        );
        assert_eq!(
            (link.round_trip_ms, link.loss_percent, link.answered),
            (Some(12), Some(15), 3)
        );
        assert_eq!(link_to("b", vec![gone]), Link::default());
        let link = link_to(
            "b",
            vec![node(10, 0), observer("cut", &[("b", &["b1", "b2"], 2)])],
        );
        assert_eq!((link.loss_percent, link.unanswered), (Some(100), 1));
    }

    #[test]
    fn a_link_is_encrypted_only_if_the_counts_agree_with_the_settings() {
        // The node knows one more of its own cluster, and two of b.
        for (mode, clear, reached, cluster, encrypted, paths) in [
            ("all", 0, 2, "a", Some(Encrypted::All), "direct"),
            ("all", 1, 2, "a", None, ""),
            ("inter-cluster", 1, 2, "a", Some(Encrypted::None), "tunnel"),
            (
                "inter-cluster",
                1,
                2,
                "b",
                Some(Encrypted::All),
                "relay-udp",
            ),
            ("inter-cluster", 1, 0, "b", None, ""),
            (
                "inter-cluster",
                2,
                1,
                "b",
                Some(Encrypted::Some),
                "relay-udp tunnel",
            ),
            ("inter-cluster", 3, 0, "b", Some(Encrypted::None), "tunnel"),
        ] {
            let path = PathReport {
                cluster: "b".to_owned(),
                path: "relay-udp".to_owned(),
                nodes: reached,
                ..PathReport::default()
            };
            let node = NodeStatus {
                sending: Some(SendingReport {
                    routing: "tunnel".to_owned(),
                    encryption: mode.to_owned(),
                    ..SendingReport::default()
                }),
                encryption: Some(EncryptionReport {
                    encrypted: 3 - clear,
                    clear,
                    paths: Vec::from_iter((reached > 0).then_some(path)),
                    ..EncryptionReport::default()
                }),
                ..NodeStatus::default()
            };
            let link = link_to(cluster, vec![node, NodeStatus::default()]);
            let names = Vec::from_iter(link.paths).join(" ");
            assert_eq!(
                (link.encrypted, &*names),
                (encrypted, paths),
                "{mode}, {clear} clear, to {cluster}"
            );
        }
    }
}

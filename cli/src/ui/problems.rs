//! Finds problems of the mesh, in the order in which an operator should look at them.

use std::collections::BTreeMap;
use std::time::Duration;

use clustermesh_api::v1::{MeshStatusResponse, NodeStatus, PeerStatus, node_status, peer_status};
use serde::Serialize;
use serde_json::Value;

use super::services::{Service, State};
use crate::drill_notice::some_of;
use crate::silence::Silence;
use crate::status::{applied, targets};

/// Problems of one kind that are named one by one.
const NAMED_MAX: usize = 8;
/// A node that is behind and makes no progress for this long counts as stuck.
const STUCK_MIN: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Something does not work.
    Error,
    /// Something may not be as it should.
    Warning,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Problem {
    pub level: Level,
    pub text: String,
    /// Advice for the operator; may be empty.
    pub remedy: String,
}

impl Problem {
    pub fn error(text: impl Into<String>, remedy: &str) -> Self {
        Self::new(Level::Error, text, remedy)
    }

    pub fn warning(text: impl Into<String>, remedy: &str) -> Self {
        Self::new(Level::Warning, text, remedy)
    }

    fn new(level: Level, text: impl Into<String>, remedy: &str) -> Self {
        Self {
            level,
            text: text.into(),
            remedy: remedy.to_owned(),
        }
    }
}

/// Problems of the replicas, given as `status -o json` has them.
pub fn of_replicas(replicas: &[Value], quorum: bool) -> Vec<Problem> {
    let mut problems = Vec::new();
    if !quorum {
        problems.push(Problem::error(
            "The store has no quorum: nothing can be changed, and this page shows what one replica knew last.",
            "More than half of the replicas must run and reach each other.",
        ));
    }
    for replica in replicas {
        let name = replica["name"].as_str().unwrap_or_default();
        if replica["state"] == "unreachable" {
            let reason = replica["errors"][0].as_str().unwrap_or_default();
            problems.push(Problem::error(
                format!("Replica {name} of the store does not answer: {reason}"),
                "Check that clustermesh-server runs there.",
            ));
        }
        for alarm in replica["alarms"].as_array().into_iter().flatten() {
            let alarm = alarm.as_str().unwrap_or_default();
            problems.push(Problem::error(
                format!("Replica {name} of the store has raised the alarm {alarm}."),
                "`clustermesh alarm list` says what to do.",
            ));
        }
    }
    problems
}

/// Problems of clusters and nodes.
pub fn of_mesh(status: &MeshStatusResponse, stuck: &[Stuck]) -> Vec<Problem> {
    let mut problems = of_silence(&Silence::of(status).to_json());
    problems.extend(named("clusters", status.peers.iter().filter_map(of_peer)));
    let is_stale = |node: &&NodeStatus| node.state() == node_status::State::Stale;
    let lost = status.nodes.iter().filter(is_stale).map(|node| {
        Problem::error(
            format!("The agent of node {} is not connected.", node.node),
            "Its kernel goes on forwarding with what it knew last. Check clustermesh-node there.",
        )
    });
    problems.extend(named("nodes without a connected agent", lost));
    let faults = status.nodes.iter().filter(|node| {
        let report = node.encryption.as_ref();
        report.is_some_and(|report| report.fault)
    });
    let faults = faults.map(|node| {
        Problem::error(
            format!("Encryption on node {} has a fault.", node.node),
            "`clustermesh encryption status` on that node says more.",
        )
    });
    problems.extend(named("nodes with a fault of encryption", faults));
    let late = stuck.iter().map(|stuck| {
        let (node, cluster, seconds) = (&stuck.node, &stuck.cluster, stuck.time.as_secs());
        Problem::warning(
            format!("Node {node} has not applied changes of cluster {cluster} for {seconds} s."),
            "The log of clustermesh-node there says why.",
        )
    });
    problems.extend(named("nodes that are behind", late));
    let refused = status.nodes.iter().filter_map(|node| {
        let what = counts(&node.refused_records)?;
        let text = format!("Node {} refuses records: {what}.", node.node);
        Some(Problem::warning(text, "Its log names them."))
    });
    problems.extend(named("nodes that refuse records", refused));
    let refused = status.peers.iter().filter_map(|peer| {
        let what = counts(&peer.refused_records)?;
        let text = format!("Records of cluster {} are refused: {what}.", peer.cluster);
        Some(Problem::warning(text, "The server's log names them."))
    });
    problems.extend(named("clusters with refused records", refused));
    let evacuated = status.evacuations.iter().map(|order| {
        Problem::warning(
            format!(
                "Cluster {} is evacuated: it gets no new connections.",
                order.cluster
            ),
            "`clustermesh evacuate CLUSTER --undo` takes that back.",
        )
    });
    problems.extend(evacuated);
    problems.extend(status.drill.iter().map(|drill| {
        let (cluster, nodes) = (&drill.cluster, some_of(&drill.nodes));
        Problem::warning(
            format!("A drill is running: cluster {cluster} counts as dead on {nodes}."),
            "It ends by itself, or with `clustermesh delete drill CLUSTER`.",
        )
    }));
    problems
}

/// Dead nodes and clusters, in the form of `status -o json`.
fn of_silence(dead: &Value) -> Vec<Problem> {
    let remedy =
        "New connections to services go elsewhere. Check that machine, and the network to it.";
    let list = |of: &Value| -> Vec<Value> { of.as_array().cloned().unwrap_or_default() };
    let text = |of: &Value| of.as_str().unwrap_or_default().to_owned();
    let observers = |of: &Value| {
        let observers = list(&of["silentTo"]);
        let named: Vec<String> = observers.iter().take(3).map(text).collect();
        match observers.len() - named.len() {
            0 => named.join(", "),
            more => format!("{} and {more} more", named.join(", ")),
        }
    };
    let clusters = list(&dead["clusters"]);
    let whole = clusters.iter().map(|of| {
        let (cluster, to) = (text(&of["cluster"]), observers(of));
        Problem::error(
            format!("No node of cluster {cluster} answers {to}."),
            remedy,
        )
    });
    let mut problems: Vec<Problem> = named("clusters", whole);
    let nodes = list(&dead["nodes"]);
    let is_in_part = |of: &&Value| {
        !clusters
            .iter()
            .any(|whole| whole["cluster"] == of["cluster"])
    };
    let in_part = nodes.iter().filter(is_in_part).map(|of| {
        let (cluster, node) = (text(&of["cluster"]), text(&of["node"]));
        let to = observers(of);
        Problem::error(
            format!("Node {cluster}/{node} does not answer {to}."),
            remedy,
        )
    });
    problems.extend(named("dead nodes", in_part));
    let services = list(&dead["servicesWithoutOthers"]);
    let services = services.iter().map(|name| {
        Problem::error(
            format!("Service {} has backends on dead nodes only.", text(name)),
            "They are tried all the same.",
        )
    });
    problems.extend(named("services on dead nodes", services));
    problems
}

fn of_peer(peer: &PeerStatus) -> Option<Problem> {
    let name = &peer.cluster;
    let reason = match peer.last_error.as_str() {
        "" => String::new(),
        reason => format!(": {reason}"),
    };
    match peer.state() {
        peer_status::State::Synced if !peer.warning.is_empty() => Some(Problem::warning(
            format!("Cluster {name} is connected, but {}", peer.warning),
            "",
        )),
        peer_status::State::Synced => None,
        peer_status::State::Unreachable => Some(Problem::error(
            format!("Cluster {name} cannot be reached{reason}"),
            "Nodes go on with what was known last. Check the network to its server.",
        )),
        peer_status::State::Refused => Some(Problem::error(
            format!("Cluster {name} refuses this cluster{reason}"),
            "Check the certificate for that cluster in `[[peers]]` of the server's configuration.",
        )),
        peer_status::State::Connecting => Some(Problem::warning(
            format!("Cluster {name} is not connected yet{reason}"),
            "",
        )),
        peer_status::State::Syncing => Some(Problem::warning(
            format!("Records of cluster {name} are being copied."),
            "",
        )),
    }
}

/// Problems of services. Those without any backend may be meant to be so.
pub fn of_services(services: &[Service]) -> Vec<Problem> {
    let of = |state: State| {
        services
            .iter()
            .filter(move |service| service.state == state)
    };
    let down = of(State::Down).map(|service| {
        let (namespace, name, total) = (&service.namespace, &service.name, service.total);
        Problem::error(
            format!("Service {namespace}/{name} has no ready backend ({total} are not ready)."),
            "Its entry below says why.",
        )
    });
    let mut problems = named("services without a ready backend", down);
    let empty = of(State::Empty).map(|service| {
        let (namespace, name) = (&service.namespace, &service.name);
        Problem::warning(
            format!("Service {namespace}/{name} has no backend."),
            "Its entry below says why.",
        )
    });
    problems.extend(named("services without a backend", empty));
    problems
}

/// The first ones, and how many more there are.
fn named(what: &str, found: impl Iterator<Item = Problem>) -> Vec<Problem> {
    let mut problems: Vec<Problem> = found.collect();
    if problems.len() > NAMED_MAX {
        let more = problems.len() - NAMED_MAX;
        problems.truncate(NAMED_MAX);
        let level = problems.first().map_or(Level::Warning, |first| first.level);
        problems.push(Problem::new(level, format!("{more} more {what}."), ""));
    }
    problems
}

/// `REASON 3, REASON 1`; `None` where nothing is counted.
fn counts(refused: &BTreeMap<String, u64>) -> Option<String> {
    let parts: Vec<String> = refused
        .iter()
        .map(|(reason, count)| format!("{reason} {count}"))
        .collect();
    (!parts.is_empty()).then(|| parts.join(", "))
}

/// A node that makes no progress in applying the records of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stuck {
    pub node: String,
    pub cluster: String,
    pub time: Duration,
}

/// Nodes that are behind, by node and cluster: the revision that they have applied, and since when.
#[derive(Debug, Default)]
pub struct Progress(BTreeMap<(String, String), (Option<i64>, Duration)>);

impl Progress {
    /// Takes the newest status. `now` counts from any fixed time.
    pub fn update(&mut self, status: &MeshStatusResponse, now: Duration) -> Vec<Stuck> {
        let targets = targets(status);
        let mut behind = BTreeMap::new();
        let is_connected = |node: &&NodeStatus| node.state() == node_status::State::Connected;
        for node in status.nodes.iter().filter(is_connected) {
            for (cluster, revision, missing) in applied(node, &targets) {
                if missing == Some(0) {
                    continue;
                }
                let key = (node.node.clone(), cluster);
                let since = match self.0.get(&key) {
                    Some((held, since)) if *held == revision => *since,
                    _ => now,
                };
                behind.insert(key, (revision, since));
            }
        }
        self.0 = behind;
        let stuck = self.0.iter().map(|((node, cluster), (_, since))| Stuck {
            node: node.clone(),
            cluster: cluster.clone(),
            time: now.saturating_sub(*since),
        });
        stuck.filter(|stuck| stuck.time >= STUCK_MIN).collect()
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_api::v1::SourceRevision;
    use serde_json::json;

    use super::super::services::{join, tests::row};
    use super::*;
    use crate::silence::tests::{observer, status};

    fn texts(problems: &[Problem]) -> Vec<&str> {
        problems
            .iter()
            .map(|problem| problem.text.as_str())
            .collect()
    }

    #[test]
    fn a_sound_mesh_has_no_problems() {
        let healthy = status(vec![NodeStatus::default()]);
        assert!(of_mesh(&healthy, &[]).is_empty());
        let replicas = [json!({"name": "r1", "state": "leader", "alarms": [], "errors": []})];
        assert!(of_replicas(&replicas, true).is_empty());
        let services = join(vec![row("a", "web", 1, 1, true)], "a");
        assert!(of_services(&services).is_empty());
    }

    #[test]
    fn each_fault_is_one_sentence_with_its_object() {
        let replicas = [
            json!({"name": "r1", "state": "leader", "alarms": ["NOSPACE"]}),
            json!({"name": "r2", "state": "unreachable", "alarms": [], "errors": ["refused"]}),
        ];
        assert_eq!(
            texts(&of_replicas(&replicas, true)),
            [
                "Replica r1 of the store has raised the alarm NOSPACE.",
                "Replica r2 of the store does not answer: refused",
            ]
        );
        let mut mesh = status(vec![
            observer("n1", &[("b", &["m1"], 1), ("c", &["k1"], 9)]),
            NodeStatus {
                state: node_status::State::Stale.into(),
                node: "n2".to_owned(),
                ..NodeStatus::default()
            },
        ]);
        mesh.peers.push(PeerStatus {
            cluster: "b".to_owned(),
            state: peer_status::State::Unreachable.into(),
            last_error: "timed out".to_owned(),
            ..PeerStatus::default()
        });
        assert_eq!(
            texts(&of_mesh(&mesh, &[])),
            [
                "No node of cluster b answers n1.",
                "Node c/k1 does not answer n1.",
                "Service shop/cart has backends on dead nodes only.",
                "Cluster b cannot be reached: timed out",
                "The agent of node n2 is not connected.",
            ]
        );
    }

    #[test]
    fn many_of_a_kind_are_counted() {
        let rows = (0..20).map(|number| row("a", &format!("s{number:02}"), 0, 2, false));
        let problems = of_services(&join(rows.collect(), "a"));
        assert_eq!(problems.len(), NAMED_MAX + 1);
        let last = &problems[NAMED_MAX];
        assert_eq!(last.text, "12 more services without a ready backend.");
        assert_eq!(last.level, Level::Error);
    }

    #[test]
    fn a_node_that_moves_on_is_busy_and_one_that_does_not_is_stuck() {
        let at = |revision| {
            let mut mesh = status(vec![NodeStatus {
                node: "n1".to_owned(),
                applied: vec![SourceRevision {
                    cluster: "a".to_owned(),
                    store_id: 0,
                    revision,
                }],
                ..NodeStatus::default()
            }]);
            mesh.revision = 100;
            mesh
        };
        let mut progress = Progress::default();
        let seconds = Duration::from_secs;
        assert!(progress.update(&at(90), seconds(0)).is_empty());
        assert!(progress.update(&at(95), seconds(9)).is_empty());
        assert!(progress.update(&at(95), seconds(18)).is_empty());
        let stuck = progress.update(&at(95), seconds(20));
        assert_eq!((stuck[0].node.as_str(), stuck[0].time), ("n1", seconds(11)));
        let problems = of_mesh(&at(95), &stuck);
        assert!(
            problems[0].text.contains("cluster a for 11 s"),
            "{problems:?}"
        );
        assert!(progress.update(&at(100), seconds(40)).is_empty());
    }
}

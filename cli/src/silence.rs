//! Dead nodes, as the nodes of this cluster find them.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::v1::{MeshStatusResponse, NodeStatus, node_status};
use serde_json::{Value, json};

use crate::output::printable;

/// Nodes that one line names.
const MAX_NODES_SHOWN: usize = 10;

/// Nodes that do not answer, each with the nodes of this cluster that get no answer from it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Silence {
    /// By cluster and name of the silent node: the nodes that get no answer. Of many dead nodes, reports name some.
    nodes: BTreeMap<(String, String), BTreeSet<String>>,
    /// For each cluster without a node that answers: the nodes that get no answer.
    clusters: BTreeMap<String, BTreeSet<String>>,
    /// By cluster: the largest number of dead nodes that one observer reports.
    counts: BTreeMap<String, u32>,
    /// Connected nodes of this cluster.
    observers: BTreeSet<String>,
    own: String,
    services_without_others: BTreeSet<String>,
}

impl Silence {
    pub fn of(status: &MeshStatusResponse) -> Self {
        let mut silence = Self {
            own: status.cluster.clone(),
            ..Self::default()
        };
        let is_connected = |node: &&NodeStatus| node.state() == node_status::State::Connected;
        for observer in status.nodes.iter().filter(is_connected) {
            silence.observers.insert(observer.node.clone());
            let Some(told) = &observer.reachability else {
                continue;
            };
            let services = told.services_without_others.iter().cloned();
            silence.services_without_others.extend(services);
            for of in &told.dead {
                let count = silence.counts.entry(of.cluster.clone()).or_default();
                *count = of.dead_total.max(*count);
                if of.dead_total >= of.nodes_total && of.cluster != status.cluster {
                    let to = silence.clusters.entry(of.cluster.clone()).or_default();
                    to.insert(observer.node.clone());
                }
                for node in &of.nodes {
                    let name = (of.cluster.clone(), node.clone());
                    let to = silence.nodes.entry(name).or_default();
                    to.insert(observer.node.clone());
                }
            }
        }
        silence
    }

    /// The nodes of this cluster that get no answer from that node.
    pub fn silent_to(&self, cluster: &str, node: &str) -> BTreeSet<&str> {
        let node = self.nodes.get(&(cluster.to_owned(), node.to_owned()));
        let cluster = self.clusters.get(cluster);
        let to = node.into_iter().chain(cluster).flatten();
        to.map(String::as_str).collect()
    }

    /// True if no other connected node of this cluster gets an answer from that node.
    pub fn is_dead(&self, cluster: &str, node: &str) -> bool {
        let to = self.silent_to(cluster, node);
        let is_itself = |observer: &str| cluster == self.own && observer == node;
        let mut others = self.observers.iter().filter(|name| !is_itself(name));
        !to.is_empty() && others.all(|name| to.contains(name.as_str()))
    }

    /// The warning at the top of `status`; empty while all nodes answer.
    pub fn text(&self) -> String {
        if self.nodes.is_empty() && self.clusters.is_empty() {
            return String::new();
        }
        let mut text = "DEAD: new connections to services go to backends elsewhere\n".to_owned();
        for (cluster, to) in &self.clusters {
            let count = self.counts.get(cluster).copied().unwrap_or_default();
            let cluster = printable(cluster);
            let to = self.observers_text(to);
            text.push_str(&format!(
                "  cluster {cluster}: none of its {count} nodes answers {to}\n"
            ));
        }
        let in_part = self.nodes.iter().filter(|((cluster, _), to)| {
            let whole = self.clusters.get(cluster);
            whole.is_none_or(|whole| !to.is_subset(whole))
        });
        let in_part: Vec<_> = in_part.collect();
        for ((cluster, node), to) in in_part.iter().take(MAX_NODES_SHOWN) {
            let name = printable(&format!("{cluster}/{node}"));
            let to = self.observers_text(to);
            text.push_str(&format!("  node {name}: does not answer {to}\n"));
        }
        if in_part.len() > MAX_NODES_SHOWN {
            let more = in_part.len() - MAX_NODES_SHOWN;
            text.push_str(&format!("  {more} more nodes; see -o json\n"));
        }
        text.push_str(
            "  Check that these machines run and that the network between them and the nodes named passes traffic.\n",
        );
        if !self.services_without_others.is_empty() {
            let services: Vec<_> = self.services_without_others.iter().cloned().collect();
            text.push_str(&format!(
                "  No other backends are left for {}: the dead ones are tried all the same.\n",
                printable(&services.join(", "))
            ));
        }
        text.push('\n');
        text
    }

    fn observers_text(&self, to: &BTreeSet<String>) -> String {
        let named: Vec<&str> = to
            .iter()
            .take(MAX_NODES_SHOWN)
            .map(String::as_str)
            .collect();
        let named = printable(&named.join(", "));
        let total = self.observers.len();
        match to.len() {
            // A node that is cut off finds all others dead.
            1 if total > 2 => format!("{named} (1 of {total} nodes: check that one, too)"),
            count => format!("{named} ({count} of {total} nodes)"),
        }
    }

    pub fn to_json(&self) -> Value {
        let nodes = self.nodes.iter().map(
            |((cluster, node), to)| json!({ "cluster": cluster, "node": node, "silentTo": to }),
        );
        let clusters = self.clusters.iter();
        let clusters = clusters.map(|(cluster, to)| json!({ "cluster": cluster, "silentTo": to }));
        json!({
            "nodes": nodes.collect::<Vec<_>>(),
            "clusters": clusters.collect::<Vec<_>>(),
            "servicesWithoutOthers": self.services_without_others,
        })
    }
}

#[cfg(test)]
pub mod tests {
    use clustermesh_api::v1::{DeadNodes, ReachabilityReport};

    use super::*;

    /// A node of cluster `a` that reports, for each cluster, the dead nodes and how many nodes there are.
    pub fn observer(name: &str, dead: &[(&str, &[&str], u32)]) -> NodeStatus {
        let dead = dead.iter().map(|(cluster, nodes, total)| DeadNodes {
            cluster: (*cluster).to_owned(),
            nodes: nodes.iter().map(|node| (*node).to_owned()).collect(),
            dead_total: u32::try_from(nodes.len()).unwrap(),
            nodes_total: *total,
        });
        NodeStatus {
            node: name.to_owned(),
            reachability: Some(ReachabilityReport {
                dead: dead.collect(),
                services_without_others: vec!["shop/cart".to_owned()],
                ..ReachabilityReport::default()
            }),
            ..NodeStatus::default()
        }
    }

    pub fn status(nodes: Vec<NodeStatus>) -> MeshStatusResponse {
        MeshStatusResponse {
            cluster: "a".to_owned(),
            nodes,
            ..MeshStatusResponse::default()
        }
    }

    #[test]
    fn dead_clusters_and_nodes_are_named_with_those_who_say_so() {
        let whole = ("b", &["n1", "n2"][..], 2);
        let silence = Silence::of(&status(vec![
            observer("n1", &[whole, ("c", &["n7"], 9)]),
            observer("n2", &[whole]),
            observer("n3", &[whole]),
        ]));
        assert_eq!(
            silence.text(),
            "\
DEAD: new connections to services go to backends elsewhere
  cluster b: none of its 2 nodes answers n1, n2, n3 (3 of 3 nodes)
  node c/n7: does not answer n1 (1 of 3 nodes: check that one, too)
  Check that these machines run and that the network between them and the nodes named passes traffic.
  No other backends are left for shop/cart: the dead ones are tried all the same.

"
        );
        assert!(silence.is_dead("b", "n1") && silence.is_dead("b", "not-named"));
        assert!(!silence.is_dead("c", "n7") && !silence.is_dead("c", "n8"));
        assert_eq!(silence.silent_to("c", "n7").len(), 1);
        assert_eq!(Silence::of(&status(vec![])).text(), "");
    }

    #[test]
    fn a_dead_node_of_the_own_cluster_does_not_speak_for_itself() {
        let silence = Silence::of(&status(vec![
            observer("n1", &[("a", &["n2"], 1)]),
            NodeStatus {
                state: node_status::State::Stale.into(),
                ..observer("n2", &[])
            },
        ]));
        assert!(silence.is_dead("a", "n2") && !silence.is_dead("a", "n1"));
        // It still has its session, so either of the two may be cut off.
        let silence = Silence::of(&status(vec![
            observer("n1", &[("a", &["n2"], 1)]),
            observer("n2", &[("a", &["n1"], 1)]),
        ]));
        assert!(silence.is_dead("a", "n2") && silence.is_dead("a", "n1"));
    }
}

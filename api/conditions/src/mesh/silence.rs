//! Dead nodes, as the nodes of this cluster find them.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_rpc::v1::{MeshStatusResponse, NodeStatus, node_status};
use serde_json::{Value, json};

/// Nodes that do not answer, each with the nodes of this cluster that get no answer from it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Silence {
    /// By cluster and name of the silent node: the nodes that get no answer. Of many dead nodes, reports name some.
    nodes: BTreeMap<(String, String), BTreeSet<String>>,
    /// For each cluster without a node that answers: the nodes that get no answer.
    clusters: BTreeMap<String, BTreeSet<String>>,
    /// Connected nodes of this cluster.
    observers: BTreeSet<String>,
    own: String,
    services_without_others: BTreeSet<String>,
}

impl Silence {
    /// Reads the reports of the connected nodes.
    #[must_use]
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

    pub(super) fn has_observers(&self) -> bool {
        !self.observers.is_empty()
    }

    /// The silent nodes of `cluster`, and the nodes of this cluster that miss any of them.
    pub(super) fn dead_in(&self, cluster: &str) -> (Vec<&str>, BTreeSet<&str>) {
        let from = self.nodes.range((cluster.to_owned(), String::new())..);
        let silent = from.take_while(|((name, _), _)| name == cluster);
        let witnesses = silent.clone().flat_map(|(_, witnesses)| witnesses);
        (
            silent.map(|((_, node), _)| node.as_str()).collect(),
            witnesses.map(String::as_str).collect(),
        )
    }

    /// The field `dead` of `status -o json`.
    #[must_use]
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

//! Asks agents where they send a service's new connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use clustermesh_client::Client;
use clustermesh_node_core::diagnosis::{Backends, ServiceUse};
use clustermesh_rpc::v1::MeshStatusResponse;
use clustermesh_rpc::v1::node_status::State;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::diagnosis::Agents;
use crate::global::GlobalArgs;

/// Limit of the agents that are asked.
const NODES_MAX: usize = 16;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// The agents' answers.
#[derive(Debug, Default)]
pub struct Usage {
    pub by_node: BTreeMap<String, ServiceUse>,
    /// Number of the cluster's nodes.
    pub nodes_total: usize,
}

impl Usage {
    /// Leaves out agents that are silent.
    pub async fn ask(
        global: &GlobalArgs,
        server: &Client,
        mesh: &MeshStatusResponse,
        question: Backends,
    ) -> Self {
        let mut asking = JoinSet::new();
        if let Ok(agents) = Agents::of(global, server, &mesh.cluster).await {
            let connected = Vec::from_iter(
                mesh.nodes
                    .iter()
                    .filter(|node| node.state() == State::Connected),
            );
            // Names of one zone or pool are adjacent.
            for node in connected
                .iter()
                .step_by(connected.len().div_ceil(NODES_MAX).max(1))
            {
                let (agents, node, question) =
                    (agents.clone(), node.node.clone(), question.clone());
                asking.spawn(timeout(ANSWER_TIMEOUT, async move {
                    let mut agent = agents.connect(&node).await.ok()?;
                    let used = agent.backends(&question).await.ok()??;
                    Some((node, used))
                }));
            }
        }
        Self {
            by_node: asking
                .join_all()
                .await
                .into_iter()
                .flatten()
                .flatten()
                .collect(),
            nodes_total: mesh.nodes.len(),
        }
    }

    /// The backends in use. `predict` stands in for nodes whose choice the answers do not show.
    pub fn used(&self, predict: impl FnOnce() -> BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
        let answers = || self.by_node.values();
        let mut used: BTreeSet<IpAddr> = answers()
            .flat_map(|answer| answer.shares.keys().copied())
            .collect();
        let others_differ =
            self.by_node.len() < self.nodes_total && answers().any(|answer| answer.depends_on_node);
        if self.by_node.is_empty() || others_differ {
            used.extend(predict());
        }
        used
    }

    /// The mean of the nodes' shares for a pod with these addresses.
    pub fn share_percent(&self, addresses: &[IpAddr]) -> Option<f64> {
        let mut sum = 0.0_f64;
        for answer in self.by_node.values() {
            for address in addresses {
                sum += answer
                    .shares
                    .get(address)
                    .map_or(0.0, |percent| percent.clamp(0.0, 100.0));
            }
        }
        (!self.by_node.is_empty()).then(|| (1e3 * sum / self.by_node.len() as f64).round() / 1e3)
    }

    /// Such as `not from n1, n2: it refuses connections`.
    pub fn avoidance(&self, address: IpAddr) -> Option<String> {
        let without = self
            .by_node
            .iter()
            .filter(|(_, answer)| !answer.shares.contains_key(&address));
        let (nodes, reasons): (Vec<&str>, Vec<&String>) = without
            .filter_map(|(node, answer)| Some((node.as_str(), answer.avoided.get(&address)?)))
            .unzip();
        Some(format!(
            "not from {}: {:.200}",
            nodes.join(", "),
            reasons.first()?
        ))
    }

    /// Says where the column USED comes from.
    pub fn source(&self) -> String {
        match self.by_node.len() {
            0 => "USED is predicted from the records, because no agent has answered.".to_owned(),
            count => format!(
                "USED is as the agents of {count} of {} nodes report it.",
                self.nodes_total
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_records_stand_in_only_for_nodes_that_may_choose_otherwise() {
        let [used, ejected] = [1, 2].map(|host| IpAddr::from([192, 0, 2, host]));
        let predict = || BTreeSet::from([used, ejected]);
        assert_eq!(Usage::default().used(predict).len(), 2);
        assert_eq!(Usage::default().share_percent(&[used]), None);
        for (nodes_total, depends_on_node, expected) in [(1, true, 1), (9, false, 1), (9, true, 2)]
        {
            let answer = ServiceUse {
                shares: [(used, 100.0)].into(),
                avoided: [(ejected, "ejected".to_owned())].into(),
                depends_on_node,
            };
            let usage = Usage {
                by_node: [("n1".to_owned(), answer)].into(),
                nodes_total,
            };
            assert_eq!(usage.used(predict).len(), expected);
            assert_eq!(usage.avoidance(ejected).unwrap(), "not from n1: ejected");
            assert_eq!(usage.share_percent(&[used]), Some(100.0));
        }
    }
}

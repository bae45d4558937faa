//! Chooses the nodes of a drill.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use clap::Args;
use clustermesh_api::{keys::Kind, records::Node};
use clustermesh_client::Client;
use clustermesh_rpc::v1::{MeshStatusResponse, NodeStatus, node_status};

use crate::{drill_notice::some_of, output, vm::parse_label};

/// Most node records that are read.
const MAX_NODES: usize = 100_000;

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct NodeArgs {
    /// Nodes and VMs of this cluster whose clients take part
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    node: Vec<String>,
    /// The nodes and VMs that have all these labels
    #[arg(short = 'l', long, value_name = "KEY=VALUE,…", value_delimiter = ',', value_parser = parse_label)]
    selector: Vec<(String, String)>,
    /// All nodes and VMs of this cluster
    #[arg(long)]
    all: bool,
}

impl NodeArgs {
    /// A node that cannot take part is an error if the user has named it. Otherwise it is left out with a note.
    pub async fn choose(
        &self,
        client: &Client,
        status: &MeshStatusResponse,
    ) -> Result<BTreeSet<String>> {
        let cluster = &status.cluster;
        let states: BTreeMap<_, _> = status.nodes.iter().map(|of| (&of.node, of)).collect();
        if let Some(name) = self.node.iter().find(|name| !states.contains_key(name)) {
            bail!("cluster {cluster} has no node {name}; `clustermesh get nodes` lists them");
        }
        let prefix = Kind::Nodes.state_prefix(cluster);
        let listing = client.list_prefix(&prefix).collect(MAX_NODES).await?;
        let records = listing
            .kvs
            .iter()
            .filter_map(|kv| Node::decode(&kv.value).ok());
        let (mut chosen, mut left_out) = (BTreeSet::new(), BTreeMap::<_, Vec<_>>::new());
        for node in records.filter(|node| self.matches(node)) {
            if let Some(why) = obstacle(&node, states.get(&node.name).copied()) {
                ensure!(
                    self.node.is_empty(),
                    "node {} cannot take part: {why}",
                    node.name
                );
                left_out.entry(why).or_default().push(node.name);
            } else {
                chosen.insert(node.name);
            }
        }
        for (why, names) in &left_out {
            output::note(&format!("leaving out {}: {why}", some_of(names)));
        }
        if chosen.is_empty() {
            ensure!(
                left_out.is_empty() && !self.all,
                "no node of cluster {cluster} can take part"
            );
            let terms = self
                .selector
                .iter()
                .map(|(key, value)| format!("{key}={value}"));
            bail!(
                "no node of cluster {cluster} has the labels {}; the selector is for nodes and VMs, not for pods",
                Vec::from_iter(terms).join(",")
            );
        }
        Ok(chosen)
    }

    fn matches(&self, node: &Node) -> bool {
        let has = |(key, value): &(String, String)| node.labels.get(key) == Some(value);
        (self.node.is_empty() || self.node.contains(&node.name)) && self.selector.iter().all(has)
    }
}

/// Why a node would ignore a drill.
fn obstacle(record: &Node, status: Option<&NodeStatus>) -> Option<&'static str> {
    let has_reported =
        |of: &&NodeStatus| of.state() == node_status::State::Connected && !of.applied.is_empty();
    let Some(status) = status.filter(has_reported) else {
        return Some("the agent is not connected, or is still starting; see `clustermesh status`");
    };
    if record.extension.as_ref().is_some_and(|of| of.reduced) {
        Some("a VM in reduced mode has no eBPF maps")
    } else if status.reachability.is_none() {
        Some("node_probe_interval_ms is 0, so the agent would not notice a dead cluster")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::{ReachabilityReport, SourceRevision};

    use super::*;

    #[test]
    fn a_node_that_would_ignore_the_drill_cannot_take_part() {
        let why =
            |status: &NodeStatus| obstacle(&Node::default(), Some(status)).unwrap_or_default();
        let mut status = NodeStatus::default();
        assert!(why(&status).contains("not connected"));
        status.applied.push(SourceRevision::default());
        assert!(why(&status).contains("node_probe_interval_ms"));
        status.reachability = Some(ReachabilityReport::default());
        assert_eq!(why(&status), "");
    }
}

//! Statuses for tests.

use clustermesh_rpc::v1::{DeadNodes, MeshStatusResponse, NodeStatus, ReachabilityReport};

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

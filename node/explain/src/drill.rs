//! Predicts the result of a failover drill.

use std::collections::BTreeSet;

use clustermesh_node_core::health::reachability::{DeadNodes, NodeName};
use clustermesh_node_core::records::{ClusterName, ServiceName};

use crate::view::model;
use crate::world::World;

/// The services that would have nowhere to go on any of these nodes without `cluster`.
#[must_use]
pub fn stranded_without(
    world: &World,
    cluster: &ClusterName,
    nodes: &BTreeSet<String>,
) -> BTreeSet<ServiceName> {
    let drilled = world.nodes().filter(|(of, _, _)| *of == cluster);
    let drilled: DeadNodes = drilled
        .map(|(_, node, _)| NodeName {
            cluster: (&**cluster).into(),
            node: node.into(),
        })
        .collect();
    let (mut stranded, mut seen) = (BTreeSet::new(), Vec::new());
    for node in nodes {
        // A model is costly, and nodes that find the same others dead have the same answer.
        let dead = world.dead_nodes(node);
        if seen.contains(&dead) {
            continue;
        }
        seen.push(dead);
        let underlay = world.own_node(node).map(|record| record.underlay.clone());
        let mut model = model(world, node, underlay.unwrap_or_default());
        model.set_drilled_nodes(drilled.clone());
        model.plan();
        stranded.extend(model.usage_of(cluster, model.wanted()).services);
    }
    stranded
}

//! A running drill, as `status` and other commands mention it.

use clustermesh_rpc::v1::{DrillReport, DrillStatus, MeshStatusResponse};
use serde_json::{Value, json};

use crate::output::{self, printable};

/// Nodes that one line names.
const MAX_NODES_SHOWN: usize = 10;

/// The nodes that are in this drill now, with their findings.
pub fn reports<'a>(
    status: &'a MeshStatusResponse,
    drill: &'a DrillStatus,
) -> impl Iterator<Item = (&'a String, &'a DrillReport)> {
    status.nodes.iter().filter_map(|node| {
        let report = node.reachability.as_ref()?.drill.as_ref()?;
        let is_in = report.since_unix_ms == drill.since_unix_ms
            && drill.nodes.binary_search(&node.node).is_ok();
        is_in.then_some((&node.node, report))
    })
}

/// Names the first few nodes.
pub fn some_of(nodes: &[String]) -> String {
    let (shown, more) = nodes.split_at(nodes.len().min(MAX_NODES_SHOWN));
    printable(&match more.len() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    })
}

/// One line; empty without a drill.
pub fn to_text(status: &MeshStatusResponse) -> String {
    status.drill.as_ref().map_or_else(String::new, |drill| {
        format!(
            "DRILL: cluster {0} counts as dead on {1} for {2} s (active on {3} of {4} nodes); `clustermesh delete drill {0}` ends it\n",
            printable(&drill.cluster),
            some_of(&drill.nodes),
            drill.duration_seconds,
            reports(status, drill).count(),
            drill.nodes.len()
        )
    })
}

/// Warns the user of a command whose answer leaves a drill out.
pub fn note(status: &MeshStatusResponse) {
    if status.drill.is_some() {
        output::note(&(to_text(status) + "This answer does not include the drill."));
    }
}

pub fn to_json(status: &MeshStatusResponse) -> Value {
    status.drill.as_ref().map_or(Value::Null, |drill| {
        json!({
            "cluster": drill.cluster,
            "sinceUnixMs": drill.since_unix_ms,
            "durationSeconds": drill.duration_seconds,
            "nodes": drill.nodes,
            "activeNodes": Vec::from_iter(reports(status, drill).map(|(node, _)| node)),
        })
    })
}

//! The result of a drill, or of a dry run. The JSON field names are an interface.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::{Result, ensure};
use clustermesh_rpc::v1::{DrillReport, DrillStatus, MeshStatusResponse, PeerStatus};
use serde_json::json;

use crate::{
    drill_notice::{reports, some_of},
    global::Output,
    output::{self, Table, printable},
};

/// The command has worked, and has found clients that would suffer from the loss. It has an exit code of its own.
#[derive(Debug)]
pub struct DrillFailed(String);

impl fmt::Display for DrillFailed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for DrillFailed {}

/// The latest report of each node.
pub struct Findings<'a> {
    drill: &'a DrillStatus,
    reports: BTreeMap<String, DrillReport>,
    /// Nodes that were in the drill, and were out of it before its time was over.
    left_early: BTreeSet<String>,
}

impl<'a> Findings<'a> {
    pub const fn new(drill: &'a DrillStatus) -> Self {
        Self {
            drill,
            reports: BTreeMap::new(),
            left_early: BTreeSet::new(),
        }
    }

    pub fn add(&mut self, status: &MeshStatusResponse) {
        let found = reports(status, self.drill);
        self.reports
            .extend(found.map(|(node, report)| (node.clone(), report.clone())));
    }

    /// Notes the nodes that have left the drill. Call it only with a status from before any node's time can be over.
    pub fn add_departures(&mut self, status: &MeshStatusResponse) {
        for node in &status.nodes {
            // Without a report of its probes, the node may only have lost its server.
            let Some(reachability) = &node.reachability else {
                continue;
            };
            if reachability.drill.is_some() {
                self.left_early.remove(&node.node);
            } else if self.reports.contains_key(&node.node) {
                self.left_early.insert(node.node.clone());
            }
        }
    }

    fn times_ms(&self) -> impl Iterator<Item = u64> {
        self.reports.values().filter_map(|of| of.recovery_ms)
    }

    pub fn progress(&self) -> String {
        let mut text = format!(
            "{} of {} nodes have failed over",
            self.times_ms().count(),
            self.drill.nodes.len()
        );
        if !self.left_early.is_empty() {
            let nodes = Vec::from_iter(self.left_early.iter().cloned());
            text += &format!(
                "; a stop or restart of the agent has ended the drill on {}",
                some_of(&nodes)
            );
        }
        text
    }

    /// The time of the slowest node, if all have failed over.
    fn recovery_ms(&self) -> Option<u64> {
        self.times_ms()
            .max()
            .filter(|_| self.times_ms().count() == self.drill.nodes.len())
    }

    fn stranded(&self) -> BTreeSet<String> {
        self.reports
            .values()
            .flat_map(|of| &of.stranded)
            .cloned()
            .collect()
    }

    pub fn print(&self, form: Output) -> Result<()> {
        let nodes = self
            .drill
            .nodes
            .iter()
            .map(|node| (node, self.reports.get(node)));
        let is_complete = self
            .reports
            .values()
            .all(|of| of.stranded_total == of.stranded.len() as u64);
        if matches!(form, Output::Json) {
            let nodes = nodes.map(|(node, report)| {
                json!({
                    "node": node,
                    "reported": report.is_some(),
                    "leftEarly": self.left_early.contains(node),
                    "recoveryMs": report.and_then(|of| of.recovery_ms),
                    "movedServicesTotal": report.map(|of| of.moved_total),
                    "strandedServices": report.map(|of| &of.stranded),
                    "strandedServicesTotal": report.map(|of| of.stranded_total),
                })
            });
            return output::json(&json!({
                "cluster": self.drill.cluster,
                "dryRun": false,
                "passed": self.verdict().is_ok(),
                "recoveryMs": self.recovery_ms(),
                "strandedServices": self.stranded(),
                "nodes": Vec::from_iter(nodes),
            }));
        }
        let mut table = Table::new(&["NODE", "RECOVERED AFTER", "SERVICES MOVED", "NOWHERE TO GO"]);
        for (node, report) in nodes {
            let mut row = vec![node.clone()];
            match report.map(|of| (of, of.recovery_ms)) {
                Some((of, Some(ms))) => row.extend([
                    format!("{ms} ms"),
                    of.moved_total.to_string(),
                    of.stranded_total.to_string(),
                ]),
                Some((_, None)) => row.push("not recovered".to_owned()),
                None => row.push("no report".to_owned()),
            }
            table.row(row);
        }
        let mut text = table.render();
        match self.recovery_ms() {
            Some(_)
                if self
                    .reports
                    .values()
                    .all(|of| of.moved_total == 0 && of.stranded_total == 0) =>
            {
                text += &format!(
                    "\nNo service on these nodes was using cluster {}.\n",
                    self.drill.cluster
                );
            }
            Some(ms) => text += &format!("\nTime to recover: {ms} ms\n"),
            None => {}
        }
        text += &list("Services that had nowhere to go", &self.stranded());
        if !is_complete {
            text += "  and more; --dry-run lists all\n";
        }
        text += &list(
            "Nodes that left the drill early, because their agents stopped or restarted",
            &self.left_early,
        );
        output::print(&text)
    }

    pub fn verdict(&self) -> Result<()> {
        let silent = self
            .drill
            .nodes
            .iter()
            .filter(|node| !self.reports.contains_key(*node));
        let silent = Vec::from_iter(silent.cloned());
        ensure!(
            silent.is_empty(),
            "no report of the drill from {}; see `clustermesh status`",
            some_of(&silent)
        );
        let has_recovered = |node: &String| self.reports[node].recovery_ms.is_some();
        ensure!(
            self.left_early.iter().all(has_recovered),
            DrillFailed(format!("only {}; run the drill again", self.progress()))
        );
        ensure!(
            self.recovery_ms().is_some(),
            DrillFailed(format!(
                "only {}; try a longer --duration, and check that the nodes of cluster {} answer echo requests",
                self.progress(),
                self.drill.cluster
            ))
        );
        check_stranded(&self.drill.cluster, &self.stranded())
    }
}

/// The peers that have `cluster` as a meeting point, and no other one that works now.
pub fn reached_only_through(status: &MeshStatusResponse, cluster: &str) -> BTreeSet<String> {
    let depends = |peer: &&PeerStatus| {
        let mut points = peer.meeting_points.iter();
        peer.meeting_points.contains_key(cluster)
            && points.all(|(name, fault)| name == cluster || !fault.is_empty())
    };
    let peers = status.peers.iter().filter(depends);
    peers.map(|peer| peer.cluster.clone()).collect()
}

pub fn print_prediction(
    form: Output,
    cluster: &str,
    nodes: &BTreeSet<String>,
    stranded: &BTreeSet<String>,
    behind: &BTreeSet<String>,
) -> Result<()> {
    match form {
        Output::Json => output::json(&json!({
            "cluster": cluster,
            "dryRun": true,
            "passed": stranded.is_empty(),
            "strandedServices": stranded,
            "clustersBehind": behind,
            "nodes": Vec::from_iter(nodes.iter().map(|node| json!({"node": node}))),
        }))?,
        Output::Table => {
            let nodes = some_of(&Vec::from_iter(nodes.iter().cloned()));
            let services = match stranded.is_empty() {
                true => "No service depends on it alone.\n".to_owned(),
                false => list("Services that would have nowhere to go", stranded),
            };
            let behind = list(
                "Clusters that are reached only through it (their services are not counted above)",
                behind,
            );
            output::print(&format!(
                "Cluster {cluster} would count as dead on {nodes} (dry run).\n{services}{behind}"
            ))?;
        }
    }
    check_stranded(cluster, stranded)
}

fn list(heading: &str, services: &BTreeSet<String>) -> String {
    let heading = (!services.is_empty()).then(|| format!("{heading}:\n"));
    let lines = services
        .iter()
        .map(|name| format!("  {}\n", printable(name)));
    heading.into_iter().chain(lines).collect()
}

fn check_stranded(cluster: &str, stranded: &BTreeSet<String>) -> Result<()> {
    ensure!(
        stranded.is_empty(),
        DrillFailed(format!(
            "some services have no ready backend outside cluster {cluster}; `clustermesh service status NAME` shows their backends"
        ))
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_behind_a_hub_unless_a_spare_works() {
        let peer = |name: &str, points: &[(&str, &str)]| PeerStatus {
            cluster: name.to_owned(),
            meeting_points: points
                .iter()
                .map(|&(name, fault)| (name.to_owned(), fault.to_owned()))
                .collect(),
            ..PeerStatus::default()
        };
        let status = MeshStatusResponse {
            peers: vec![
                peer("hub", &[]),
                peer("east", &[("hub", "")]),
                peer("north", &[("hub", ""), ("spare", "")]),
                peer("south", &[("spare", "timed out")]),
                peer("west", &[("hub", ""), ("spare", "timed out")]),
            ],
            ..MeshStatusResponse::default()
        };
        let behind = Vec::from_iter(reached_only_through(&status, "hub"));
        assert_eq!(behind, ["east", "west"]);
    }

    #[test]
    fn a_drill_passes_only_if_every_node_has_moved_every_service() {
        let drill = DrillStatus {
            nodes: vec!["n1".to_owned(), "n2".to_owned()],
            ..DrillStatus::default()
        };
        let mut findings = Findings::new(&drill);
        let mut with = |node: &str, recovery_ms, stranded: Option<&str>| {
            let stranded = Vec::from_iter(stranded.map(str::to_owned));
            let report = DrillReport {
                recovery_ms,
                stranded,
                ..DrillReport::default()
            };
            findings.reports.insert(node.to_owned(), report);
            (
                findings.recovery_ms(),
                findings
                    .verdict()
                    .map_err(|error| error.is::<DrillFailed>()),
            )
        };
        assert_eq!(with("n1", Some(900), None), (None, Err(false)));
        assert_eq!(with("n2", None, None), (None, Err(true)));
        assert_eq!(with("n2", Some(950), None), (Some(950), Ok(())));
        assert_eq!(with("n2", Some(0), Some("shop/db")), (Some(900), Err(true)));
        assert_eq!(with("n2", None, None), (None, Err(true)));
        findings.left_early.insert("n2".to_owned());
        let advice = findings.verdict().unwrap_err().to_string();
        assert!(advice.ends_with("on n2; run the drill again"), "{advice}");
    }
}

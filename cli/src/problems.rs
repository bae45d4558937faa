//! For `status`: everything that the store has accepted and that is not in force as written.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use clustermesh_api::v1::{MeshStatusResponse, NodeStatus, Problem};
use clustermesh_client::{Client, ClientError};
use tokio::time::{Instant, sleep};

use crate::output;
use crate::unenforced::{self, Unenforced};

const SHOWN_MAX: usize = 10;
const NODES_SHOWN_MAX: usize = 3;
const ASK_EVERY: Duration = Duration::from_millis(500);
/// Related records arrive one by one, so a refusal may end by itself. One that lasts this long needs an operator.
const SETTLED_AFTER: Duration = Duration::from_secs(10);

/// Gives nodes with the same text one line.
fn grouped(nodes: &[NodeStatus], texts: impl Fn(&NodeStatus) -> Vec<String>) -> Vec<String> {
    let mut groups = BTreeMap::<String, Vec<&str>>::new();
    for node in nodes {
        for text in texts(node) {
            groups.entry(text).or_default().push(&node.node);
        }
    }
    let line = |(text, mut names): (String, Vec<&str>)| {
        let more = match names.len().saturating_sub(NODES_SHOWN_MAX) {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        names.truncate(NODES_SHOWN_MAX);
        format!("{}{more}: {text}", names.join(", "))
    };
    groups.into_iter().map(line).collect()
}

/// Lines for the problems that nodes name. Released agents name none, and their counts include past refusals.
pub fn of_nodes(nodes: &[NodeStatus], is_meant: impl Fn(&Problem) -> bool) -> Vec<String> {
    let lines = |is_retained: bool| {
        grouped(nodes, |node| {
            let meant = node
                .problems
                .iter()
                .filter(|of| is_meant(of) && (of.reason == "retained") == is_retained);
            let texts = meant.map(|of| format!("{} ({}): {}", of.object, of.reason, of.detail));
            texts.collect()
        })
    };
    // Retained addresses are many and end by themselves, so they come last.
    [false, true].map(lines).concat()
}

/// A section with the features that nodes use and that do not work together. They are warnings, for which nobody waits.
pub fn exclusions(nodes: &[NodeStatus]) -> String {
    let lines = grouped(nodes, |node| {
        node.policies
            .iter()
            .flat_map(|of| of.exclusions.clone())
            .collect()
    });
    section("Features that exclude each other", &lines)
}

/// Lines for the connections of one service, or of all, that remain on a cluster which gets no new ones. Nobody waits for these.
pub fn displaced(nodes: &[NodeStatus], service: Option<&str>) -> Vec<String> {
    grouped(nodes, |node| {
        let all = node
            .reachability
            .iter()
            .flat_map(|report| &report.displaced);
        let meant = all.filter(|found| service.is_none_or(|name| name == found.service));
        meant.map(ToString::to_string).collect()
    })
}

/// The lines below a heading; nothing if there are none.
pub fn section(heading: &str, lines: &[String]) -> String {
    if lines.is_empty() {
        return String::new();
    }
    let mut text = format!("\n{heading}\n");
    for line in lines {
        text += &format!("  {}\n", output::printable(line));
    }
    text
}

fn refused_by(nodes: &[NodeStatus]) -> Vec<String> {
    let mut lines = of_nodes(nodes, |_| true);
    lines.extend(grouped(nodes, |node| {
        let states = node.policies.iter().flat_map(|of| &of.tracing_policies);
        let refused = states.filter(|(_, state)| state.starts_with("refused"));
        let texts = refused.map(|(name, state)| format!("TracingPolicy {name}: {state}"));
        texts.collect()
    }));
    lines
}

/// The first refusal or fault of a node.
pub fn first(nodes: &[NodeStatus]) -> Option<String> {
    refused_by(nodes).into_iter().chain(faults(nodes)).next()
}

/// Lines for everything that has been refused, by a node or by the server.
fn refusals(status: &MeshStatusResponse, policies: &[Unenforced]) -> Vec<String> {
    let mut lines = refused_by(&status.nodes);
    for policy in policies {
        lines.push(format!("no node enforces these rules of policy {policy}"));
    }
    for peer in &status.peers {
        for (reason, count) in &peer.refused_records {
            lines.push(format!(
                "peer {}: the server refuses {count} of its records ({reason}); its log names them",
                peer.cluster
            ));
        }
    }
    lines
}

/// Lines for the faults of proxies and of runtime security. These end when a process has started, which may take long.
fn faults(nodes: &[NodeStatus]) -> Vec<String> {
    grouped(nodes, |node| {
        let reports = node.policies.iter();
        let all = reports.flat_map(|of| [&of.proxy_fault, &of.tracing_fault]);
        all.filter(|fault| !fault.is_empty()).cloned().collect()
    })
}

/// Waits until everything is in force, a refusal has settled, or the deadline has passed. Returns what is left.
pub async fn wait(client: &Client, deadline: Instant) -> Result<Vec<String>> {
    let mut since = BTreeMap::<String, Instant>::new();
    loop {
        let status = client.mesh_status().await?;
        let policies = match unenforced::read(client, &status.cluster).await {
            Err(error) if error.downcast_ref().is_some_and(ClientError::is_denied) => Vec::new(),
            read => read?,
        };
        let mut left = refusals(&status, &policies);
        let now = Instant::now();
        let first_seen = |line: &String| (line.clone(), since.get(line).copied().unwrap_or(now));
        since = left.iter().map(first_seen).collect();
        left.extend(faults(&status.nodes));
        let has_settled = since.values().any(|at| *at + SETTLED_AFTER <= now);
        if left.is_empty() || has_settled || now >= deadline {
            return Ok(left);
        }
        sleep(ASK_EVERY).await;
    }
}

/// A section with the first lines; empty without any.
pub fn to_text(lines: &[String]) -> String {
    if lines.is_empty() {
        return String::new();
    }
    let mut text = "\nNot in force\n".to_owned();
    for line in lines.iter().take(SHOWN_MAX) {
        text += &format!("  {}\n", output::printable(line));
    }
    if lines.len() > SHOWN_MAX {
        let more = lines.len() - SHOWN_MAX;
        text += &format!("  {more} more: see `clustermesh status -o json`\n");
    }
    text
}

/// The same for an error message.
pub fn summary(lines: &[String]) -> String {
    let first = Vec::from_iter(lines.iter().take(SHOWN_MAX).map(String::as_str));
    output::printable(&format!("not everything is in force: {}", first.join("; ")))
}

#[cfg(test)]
mod tests {
    use clustermesh_api::v1::{PeerStatus, PolicyReport};

    use super::*;

    #[test]
    fn nodes_and_objects_are_named_and_past_refusals_of_released_agents_are_not() {
        let node = |number| NodeStatus {
            node: format!("n{number}"),
            refused_records: [("foreign-backend".to_owned(), 35)].into(),
            ..NodeStatus::default()
        };
        let mut status = MeshStatusResponse {
            nodes: (1..=5).map(node).collect(),
            ..MeshStatusResponse::default()
        };
        assert!(refusals(&status, &[]).is_empty() && faults(&status.nodes).is_empty());
        for node in &mut status.nodes {
            node.problems = vec![Problem::new("map-full", "service shop/web", "no room")];
        }
        let states = [("a", "approximate: late"), ("b", "refused: no hook")];
        status.nodes[4].policies = Some(PolicyReport {
            proxy_fault: "no proxy".to_owned(),
            tracing_policies: states.map(|(a, b)| (a.to_owned(), b.to_owned())).into(),
            ..PolicyReport::default()
        });
        status.peers.push(PeerStatus {
            cluster: "west".to_owned(),
            refused_records: [("overlap".to_owned(), 2)].into(),
            ..PeerStatus::default()
        });
        let expected = [
            "n1, n2, n3 and 2 more: service shop/web (map-full): no room",
            "n5: TracingPolicy b: refused: no hook",
            "peer west: the server refuses 2 of its records (overlap); its log names them",
        ];
        assert_eq!(refusals(&status, &[]), expected);
        assert_eq!(faults(&status.nodes), ["n5: no proxy"]);
    }
}

//! Metrics and JSON fields of a running release must still be there after its upgrade.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, ensure};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::scenario::until;
use serde_json::Value;

use super::interfaces::missing;

/// Commands whose JSON operators read.
const READ: [&[&str]; 7] = [
    &["status"],
    &["get", "nodes"],
    &["get", "endpoints"],
    &["get", "services"],
    &["get", "identities"],
    &["member", "list"],
    &["alarm", "list"],
];

/// The JSON fields that the changelog withdraws.
const WITHDRAWN: [&str; 11] = [
    "agent.policy_faults",
    "agent.server_problem",
    "agent.warnings",
    "status.nodes.encryption.fault",
    "status.nodes.ignoredPolicyParts",
    "status.nodes.policies.exclusions",
    "status.nodes.policies.proxyFault",
    "status.nodes.policies.tracingFault",
    "status.nodes.problems",
    "status.oldDefaults",
    "status.partlyEnforcedPolicies",
];

/// Names of metrics and of JSON fields that a running cluster reports.
#[derive(Debug)]
pub struct Reports(BTreeSet<String>);

impl Reports {
    pub async fn of(cluster: &Cluster) -> Self {
        let mut names = told(cluster).await.unwrap();
        let changelog =
            std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../CHANGELOG.md"))
                .unwrap();
        let (_, replacements) = changelog.split_once("| removed | use |").unwrap();
        let removed = replacements
            .lines()
            .take_while(|line| line.is_empty() || line.starts_with("  |"));
        let removed = String::from_iter(removed.filter_map(|row| row.split('|').nth(1)));
        names.retain(|name| {
            let is_metric = !name.contains('.');
            !(WITHDRAWN.iter().any(|field| name.starts_with(field))
                || is_metric && removed.contains(&format!("`{name}`")))
        });
        Self(names)
    }

    /// Waits until all are reported, because some metrics appear only after something has happened.
    pub async fn are_still_told_by(&self, cluster: &Cluster) {
        let all = until("everything that was told before", || async {
            let missing = missing(&self.0, &told(cluster).await?);
            ensure!(missing.is_empty(), "not told any more: {missing:#?}");
            Ok(Some(()))
        });
        all.await.unwrap();
    }
}

async fn told(cluster: &Cluster) -> Result<BTreeSet<String>> {
    let mut told = BTreeSet::new();
    for arguments in READ {
        let text = cluster
            .run_cli(&[arguments, &["-o", "json"]].concat())
            .await?;
        add_fields(
            &arguments.join(" "),
            &serde_json::from_str(&text)?,
            &mut told,
        );
    }
    let node = cluster.node(0);
    add_fields("agent", &node.agent_status().await?, &mut told);
    add_fields("encryption", &node.encryption_status().await?, &mut told);
    for (netns, port) in [(cluster.server_netns(), 9_962), (node.netns(), 9_964)] {
        let mut command = command_in(netns, None, Path::new("curl"));
        let page = format!("http://127.0.0.1:{port}/metrics");
        let page = run(command.args(["-sf", &page])).await?;
        let page = String::from_utf8(page.stdout)?;
        let samples = page.lines().filter(|line| !line.starts_with('#'));
        told.extend(samples.filter_map(|line| line.split(['{', ' ']).next().map(str::to_owned)));
    }
    Ok(told)
}

/// Adds the paths of all fields. The members of a list have the same paths.
fn add_fields(path: &str, value: &Value, fields: &mut BTreeSet<String>) {
    match value {
        Value::Object(object) => {
            for (name, value) in object {
                let path = format!("{path}.{name}");
                add_fields(&path, value, fields);
                fields.insert(path);
            }
        }
        Value::Array(list) => {
            for member in list {
                add_fields(path, member, fields);
            }
        }
        _ => {}
    }
}

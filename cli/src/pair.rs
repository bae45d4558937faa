//! `connect`: introduces two Kubernetes clusters to each other.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use clustermesh_api::names::check_cluster_name;
use clustermesh_kubernetes::access::{Installation, Target, wait_until_ready};
use clustermesh_kubernetes::connect::{Declaration, check_started, connect, declare};
use serde_json::{Value, json};

use crate::global::{GlobalArgs, Output, parse_duration};
use crate::output;

#[derive(Debug, Args)]
pub struct ConnectArgs {
    /// Context of the other cluster; --context names the first one
    #[arg(long, value_name = "NAME", required_unless_present = "to_kubeconfig")]
    pub to_context: Option<String>,
    /// kubeconfig of the other cluster [default: the same]
    #[arg(long, value_name = "FILE")]
    pub to_kubeconfig: Option<PathBuf>,
    /// Namespace of the chart in both clusters [default: wherever it is found]
    #[arg(short, long, value_name = "NAME")]
    pub namespace: Option<String>,
    /// Longest wait for each server to start: a number with ms, s or m
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    pub timeout: Duration,
    /// Connect them also if their pods have the same IPv4 range. They then reach each other's global services
    #[arg(long)]
    pub allow_overlap: bool,
    /// Check both clusters, change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Change nothing, and write manifests that connect the clusters, for GitOps. Each cluster gets a directory, to be applied
    /// there
    #[arg(long, value_name = "DIR", conflicts_with = "dry_run")]
    pub declare: Option<PathBuf>,
}

pub async fn run(global: &GlobalArgs, args: &ConnectArgs) -> Result<()> {
    let form = global.output;
    let mut one = global.target();
    one.namespace = args.namespace.clone().or(one.namespace);
    let other = Target {
        kubeconfig: args.to_kubeconfig.clone().or(one.kubeconfig.clone()),
        context: args.to_context.clone(),
        namespace: one.namespace.clone(),
    };
    let (one, other) = (
        Installation::find(&one).await?,
        Installation::find(&other).await?,
    );
    for cluster in [&one, &other] {
        wait_until_ready(args.timeout, output::note, || check_started(cluster)).await?;
    }
    if let Some(folder) = &args.declare {
        let mut files = Vec::new();
        for declaration in declare(&one, &other, args.allow_overlap).await? {
            files.push(write(folder, &declaration)?);
        }
        match form {
            Output::Table => {
                for file in &files {
                    output::print(&format!("{}\n", file.display()))?;
                }
            }
            Output::Json => output::json(&json!({"files": files}))?,
        }
        return Ok(());
    }
    let connected = connect(&one, &other, args.allow_overlap, args.dry_run).await?;
    let [a, b] = &connected.clusters;
    let action = match (connected.is_changed, args.dry_run) {
        (false, _) => "unchanged",
        (true, true) => "possible",
        (true, false) => "connected",
    };
    match form {
        Output::Table => output::print(&format!("{a} and {b}: {action}\n")),
        Output::Json => output::json(&json!({"clusters": connected.clusters, "action": action})),
    }
}

/// Writes the object into the folder of the cluster where it belongs.
fn write(folder: &Path, declaration: &Declaration) -> Result<PathBuf> {
    // The names become parts of paths, and the clusters have told them.
    check_cluster_name(&declaration.cluster)?;
    check_cluster_name(&declaration.other)?;
    let folder = folder.join(&declaration.cluster);
    fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
    let path = folder.join(format!("{}.yaml", declaration.other));
    fs::write(&path, yaml(&declaration.object, 0))
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path)
}

/// Writes an object as YAML. Texts of several lines are blocks. Everything else but objects looks as in JSON, which YAML
/// includes.
fn yaml(object: &Value, margin: usize) -> String {
    let mut text = String::new();
    for (key, value) in object.as_object().into_iter().flatten() {
        let space = " ".repeat(margin);
        match value {
            Value::Object(_) => {
                text.push_str(&format!("{space}{key}:\n{}", yaml(value, margin + 2)));
            }
            Value::String(lines) if lines.starts_with("-----BEGIN ") && lines.ends_with('\n') => {
                text.push_str(&format!("{space}{key}: |\n"));
                for line in lines.lines() {
                    text.push_str(&format!("{space}  {line}\n"));
                }
            }
            _ => text.push_str(&format!("{space}{key}: {value}\n")),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cluster_gets_a_folder_with_an_object_for_each_other_one() {
        let dir = tempfile::tempdir().unwrap();
        let pem = "-----BEGIN X-----\nab\n-----END X-----\n";
        let mut declaration = Declaration {
            cluster: "east".to_owned(),
            other: "west".to_owned(),
            object: json!({"kind": "ClusterConnection", "spec": {"ca": pem, "clusterID": 2, "podCIDRs": ["fd02::/48"]}}),
        };
        let path = write(dir.path(), &declaration).unwrap();
        assert_eq!(path, dir.path().join("east/west.yaml"));
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            "kind: \"ClusterConnection\"\nspec:\n  ca: |\n    -----BEGIN X-----\n    ab\n    -----END X-----\n  clusterID: 2\n  \
             podCIDRs: [\"fd02::/48\"]\n"
        );
        declaration.other = "../west".to_owned();
        assert!(write(dir.path(), &declaration).is_err());
    }
}

//! Tries the chart's values before any pod is replaced. Server and agent judge their own settings, as made for an imaginary node.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, Parser};
use clustermesh_kubernetes_admin::cluster::{
    CONFIG, NODE, NODE_METRICS_PORT, SERVER, SERVER_METRICS_PORT, endpoint,
};
use clustermesh_kubernetes_admin::connections::values;
use clustermesh_kubernetes_admin::settings::{NODE_CONFIG, apply_defaults, check_protection_kept};
use clustermesh_kubernetes_core::peers::Facts;
use ipnetwork::IpNetwork;
use serde_json::{Value, json};
use toml::Table;

use super::machines::AGENT_SETTINGS;
use super::record::{KEYS, Record, cidrs};
use super::replicas::Start;
use super::server::{Place, complete};
use super::{NodeArgs, ServerArgs, chaining, replace, settings};

/// Address of the imaginary node (RFC 5737). Nothing connects to it.
const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
/// The program of connectors.
const CONNECTOR: &str = "clustermesh-vm";
const CONTROLLER: &str = "clustermesh-controller";

/// Arguments of `check-values`.
#[derive(Debug, Args)]
pub struct CheckArgs {
    /// The new objects of the chart, YAML
    #[arg(value_name = "FILE")]
    manifest: PathBuf,
    /// A mounted ConfigMap with the running values. The first one that names a cluster counts
    #[arg(long, value_name = "DIR")]
    running: Vec<PathBuf>,
}

#[derive(Parser)]
struct Flags<T: Args> {
    #[command(flatten)]
    args: T,
}

/// Checks new values against the programs and the running cluster.
///
/// # Errors
/// Names the value that is wrong.
pub fn check(args: &CheckArgs) -> Result<()> {
    let text = std::fs::read_to_string(&args.manifest);
    let text = text.with_context(|| args.manifest.display().to_string())?;
    let (server, is_chained, agent) = check_settings(&text)?;
    for folder in &args.running {
        // Settings that are no TOML protect nothing, and this upgrade may be their repair.
        let running = settings(&folder.join(AGENT_SETTINGS)).unwrap_or_default();
        check_protection_kept(&running, &agent)?;
    }
    let Some(folder) = args.running.iter().find(|of| of.join("name").exists()) else {
        return Ok(());
    };
    let read = |key: &str| {
        Some((
            key.to_owned(),
            std::fs::read_to_string(folder.join(key)).ok()?,
        ))
    };
    Record(KEYS.into_iter().filter_map(read).collect())
        .check(&server)
        .and_then(|()| check_mode(&args.running, is_chained, &server))
        .context("the values do not fit the running cluster (upgradeCheck=false skips this check)")
}

/// Refuses values with which the running pods would leave the mesh. Only the chart's own ConfigMap has these keys.
fn check_mode(running: &[PathBuf], is_chained: bool, server: &ServerArgs) -> Result<()> {
    let read = |key: &str| {
        let mut folders = running.iter();
        folders.find_map(|of| std::fs::read_to_string(of.join(key)).ok())
    };
    // Helm would delete the agents and leave their CNI configuration, or start them in front of the cluster's own plugin.
    // After an uninstallation only the record is left, and either mode may follow.
    let has_connectors = read("connectors").is_some();
    ensure!(
        read("server.toml").is_none() || has_connectors == server.giving.connectors,
        "connector.enabled is {has_connectors}, and cannot change while Clustermesh runs. Keep the value, or run `clustermesh uninstall` first"
    );
    if let Some(before) = read("chaining") {
        ensure!(
            before == is_chained.to_string(),
            "cni.chaining is {is_chained}, but the nodes run with {before}, and no agent would start. Keep the value, or uninstall first"
        );
    }
    // Narrower networks are the remedy for a peer that overlaps, so one common range is enough.
    let before = read("podNetworks").unwrap_or_default();
    let is_kept = |used: &IpNetwork| {
        let mut wanted = server.pod_networks.iter();
        wanted.any(|of| of.contains(used.network()) || used.contains(of.network()))
    };
    ensure!(
        before.is_empty() || cidrs(&before).iter().any(is_kept),
        "pods have addresses of {before}, and cluster.podNetworks names none of them. Keep the networks that are in use"
    );
    Ok(())
}

/// Checks the settings in the chart's objects, if server and agent are beside this program, as in the image.
///
/// # Errors
/// Names the value that is wrong.
pub fn check_manifest(text: &str) -> Result<()> {
    let has_connectors = text.contains("- --connectors\n");
    let agent = if has_connectors { CONNECTOR } else { NODE };
    if program(SERVER)?.exists() && program(agent)?.exists() && tempfile::tempdir().is_ok() {
        return check_settings(text).map(drop);
    }
    eprintln!(
        "note: server.config and node.config are not checked; that needs the image's programs and a writable /tmp"
    );
    Ok(())
}

fn program(name: &str) -> Result<PathBuf> {
    Ok(std::env::current_exe()?.with_file_name(name))
}

/// Returns the server's arguments, the value `cni.chaining`, and the agents' settings.
fn check_settings(manifest: &str) -> Result<(ServerArgs, bool, Table)> {
    let mut objects: Vec<Value> = Vec::new();
    for document in manifest.split("\n---\n") {
        objects.push(serde_saphyr::from_str(document)?);
    }
    let find = |kind: &str, name: &str| {
        let found = objects
            .iter()
            .find(|of| of["kind"] == kind && of["metadata"]["name"] == name);
        found.with_context(|| format!("the manifest has no {kind} {name}"))
    };
    let folder = tempfile::tempdir().context("cannot create a temporary directory")?;
    for file in ["server.toml", AGENT_SETTINGS] {
        let text = find("ConfigMap", CONFIG)?["data"][file]
            .as_str()
            .unwrap_or_default();
        replace(&folder.path().join(file), text.as_bytes(), 0o600)?;
    }
    let agent = settings(&folder.path().join(AGENT_SETTINGS))?;
    let mut server: ServerArgs = flags(find("StatefulSet", SERVER)?)?;
    server.settings = folder.path().join("server.toml");
    server.out = folder.path().join("out");
    server.giving.api_host = Some(ADDRESS.to_string());
    if server.giving.connectors {
        check_connector(folder.path())
            .context("the connectors would not start; check node.config")?;
    } else {
        check_agent(&flags(find("DaemonSet", NODE)?)?, &server)
            .context("the agents would not start; check node.config")?;
    }
    check_server(&server)
        .context("the server would not start; check server.config and the values below cluster")?;
    check_controller(find("Deployment", CONTROLLER)?, &server)
        .context("the controller would not start; check the values below cloud")?;
    let pod_cidrs = server.pod_cidr.iter().filter_map(|cidr| cidr.parse().ok());
    let own = Facts {
        name: server.cluster.clone(),
        id: server.cluster_id,
        pod_cidrs: pod_cidrs.chain(server.pod_networks.clone()).collect(),
        ..Facts::default()
    };
    values::check(
        &own,
        find("ConfigMap", CONFIG)?["data"][values::KEY].as_str(),
    )?;
    let is_chained = find("ConfigMap", CONFIG)?["data"]["chaining"] == "true";
    Ok((server, is_chained, agent))
}

/// The arguments of a workload's `setup` container.
fn flags<T: Args>(workload: &Value) -> Result<T> {
    let given = workload["spec"]["template"]["spec"]["initContainers"][0]["args"].as_array();
    let mut words = vec!["setup", "--namespace=check", "--node=check"];
    words.extend(given.into_iter().flatten().filter_map(Value::as_str));
    Ok(Flags::<T>::try_parse_from(words)?.args)
}

/// The pod CIDRs of an imaginary node: the smallest range of each family, so that every range can hold such a block.
fn blocks(args: &ServerArgs) -> Vec<String> {
    let smallest = |is_v6: bool| {
        let ranges = args
            .pod_cidr
            .iter()
            .filter(|cidr| cidr.contains(':') == is_v6);
        ranges
            .max_by_key(|cidr| cidr.rsplit('/').next()?.parse::<u8>().ok())
            .cloned()
    };
    [false, true].into_iter().filter_map(smallest).collect()
}

fn check_agent(args: &NodeArgs, server: &ServerArgs) -> Result<()> {
    let addresses = json!([{"type": "InternalIP", "address": ADDRESS}]);
    let node = json!({"spec": {"podCIDRs": blocks(server)}, "status": {"addresses": addresses}});
    let mut given = settings(&server.settings.with_file_name(AGENT_SETTINGS))?;
    chaining::check_networks(&given, &args.pod_networks)?;
    apply_defaults(&mut given)?;
    // This machine's hierarchy says nothing about the nodes'.
    given
        .entry("cgroup")
        .or_insert(super::path_value(&args.cgroup));
    let endpoints = vec![endpoint(ADDRESS, args.port)];
    let table = super::node::configuration(args, given, endpoints, &serde_json::from_value(node)?)?;
    check_probed(&table, "admin", NODE_METRICS_PORT)?;
    ask(NODE, &table, &server.out)
}

/// Connectors get `node.config` without the chart's own keys.
fn check_connector(folder: &Path) -> Result<()> {
    let both = std::fs::read_to_string(folder.join(AGENT_SETTINGS))?;
    let (_, config) = both.split_once(NODE_CONFIG).unwrap_or_default();
    let file = "connector.toml";
    replace(&folder.join(file), config.as_bytes(), 0o600)?;
    run(CONNECTOR, &["check-connector", file], folder)
}

fn check_controller(workload: &Value, server: &ServerArgs) -> Result<()> {
    let variables = workload["spec"]["template"]["spec"]["containers"][0]["env"].as_array();
    let found = variables.and_then(|all| all.iter().find(|one| one["name"] == "CLOUD"));
    let Some(json) = found.and_then(|one| one["value"].as_str()) else {
        return Ok(());
    };
    crate::cloud::check(json, &server.cluster, cidrs(&server.pod_cidr.join(",")))
}

fn check_server(args: &ServerArgs) -> Result<()> {
    let place = Place {
        listen: "0.0.0.0",
        address: ADDRESS,
        pod_cidrs: blocks(args),
        is_new: false,
        start: Start::Alone,
    };
    let table = complete(args, place)?;
    check_probed(&table, "listen_admin", SERVER_METRICS_PORT)?;
    ask(SERVER, &table, &args.out)
}

fn check_probed(table: &Table, key: &str, port: u16) -> Result<()> {
    let probed = format!("127.0.0.1:{port}");
    let fits = table
        .get(key)
        .is_none_or(|given| given.as_str() == Some(probed.as_str()));
    ensure!(
        fits,
        "{key} must stay {probed}, where the kubelet probes the pod. Leave the key out"
    );
    Ok(())
}

fn ask(name: &str, table: &Table, folder: &Path) -> Result<()> {
    let file = format!("{name}.toml");
    replace(&folder.join(&file), table.to_string().as_bytes(), 0o600)?;
    let words = ["--check-config", "--without-files", "--config", &file];
    run(name, &words, folder)
}

fn run(name: &str, words: &[&str], folder: &Path) -> Result<()> {
    let mut command = Command::new(program(name)?);
    command.args(words).current_dir(folder);
    let output = command
        .output()
        .with_context(|| format!("cannot start {name}"))?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}

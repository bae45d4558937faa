//! The agent's pod: the node's certificate and settings, and the CNI plugin on the node.

mod plugin;

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clustermesh_api::bgp::DRAIN_LABEL;
use clustermesh_api::limits::MAX_LABELS_PER_OBJECT;
use clustermesh_kubernetes_admin::cluster::{self, Said as _};
use clustermesh_kubernetes_admin::settings::{apply_defaults, overridden, settings};
use clustermesh_process::TlsPaths;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, ResourceExt as _};
use tokio::process::Command;
use tokio::time::timeout;
use toml::{Table, Value};
use tracing::{info, warn};

use super::enrolment::{AskingArgs, Pod};
use super::{chaining, path_value, replace, section, wait};
use crate::installation;
use plugin::install_plugin;
pub use plugin::{RemoveArgs, remove_cni};

/// If Kubernetes does not answer for so long, the files of an earlier start are used.
const ANSWER_WAIT: Duration = Duration::from_secs(20);
/// A new node waits for the server, which may still be starting.
const FIRST_WAIT: Duration = Duration::from_secs(300);
/// Labels of a node that say where it stands.
const PLACE: &str = "topology.kubernetes.io/";
/// Labels that nobody chooses: the node's name and its kind of machine.
const COMMON: [&str; 2] = ["kubernetes.io/", "beta.kubernetes.io/"];
/// Of those, selectors of nodes often name these.
const PLATFORM: [&str; 2] = ["kubernetes.io/arch", "kubernetes.io/os"];
/// The agent's program, and two of its files: what the server said of this node, and the node's pods.
const AGENT: &str = "clustermesh-node";
const FACTS: &str = "node.json";
const PODS: &str = "endpoints.json";
/// The name that `clean-node` gives to the agent's configuration.
pub(super) const UNINSTALLED: &str = "uninstalled.toml";

/// Arguments of `setup node`.
#[derive(Clone, Debug, clap::Args)]
pub struct NodeArgs {
    /// Name of the cluster
    #[arg(long, value_name = "NAME")]
    pub cluster: String,
    /// Number of the cluster. If it or the name has changed, what the node's kernel has of before is removed
    #[arg(long, value_name = "NUMBER", env = "CLUSTER_ID")]
    pub cluster_id: Option<u32>,
    /// Networks from which another CNI plugin gives pods single addresses, separated by commas
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub pod_networks: Vec<ipnetwork::IpNetwork>,
    /// Port of the cluster's server
    #[arg(long, value_name = "PORT", default_value_t = 12379)]
    pub port: u16,
    /// Port by which the server's replicas reach each other
    #[arg(long, value_name = "PORT", env = "PEER_PORT", default_value_t = 12380)]
    pub peer_port: u16,
    /// Namespace of the chart
    #[arg(long, value_name = "NAME", env = "NAMESPACE")]
    pub namespace: String,
    /// Node of this pod
    #[arg(long, value_name = "NAME", env = "NODE_NAME")]
    pub node: String,
    /// Further settings of the agent, TOML
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/etc/clustermesh/node.toml"
    )]
    pub settings: PathBuf,
    /// State directory of the agent; certificate and settings stay there
    #[arg(long, value_name = "DIR", default_value = "/var/lib/clustermesh/node")]
    pub state_dir: PathBuf,
    /// CNI plugin to install
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/usr/local/bin/clustermesh-cni"
    )]
    pub plugin: PathBuf,
    /// Directory of the node's CNI plugins
    #[arg(long, value_name = "DIR", default_value = "/host/opt/cni/bin")]
    pub cni_bin: PathBuf,
    /// Directory of the node's CNI configuration
    #[arg(long, value_name = "DIR", default_value = "/host/etc/cni/net.d")]
    pub cni_conf: PathBuf,
    /// On a new node, let `renew node` activate the CNI configuration once the agent is ready
    #[arg(long, env = "DEFER_CNI")]
    pub defer_cni: bool,
    /// cgroup hierarchy of the node
    #[arg(long, value_name = "DIR", default_value = "/host/cgroup")]
    pub cgroup: PathBuf,
    /// BPF file system; mounted when it is not
    #[arg(long, value_name = "DIR", default_value = "/sys/fs/bpf")]
    pub bpffs: PathBuf,
    /// Certificate of the node
    #[command(flatten)]
    pub asking: AskingArgs,
}

/// Makes the files of the agent and installs the CNI plugin.
///
/// # Errors
/// Kubernetes does not answer and there is nothing from an earlier start, or a file cannot be written.
pub async fn node(client: &Client, args: &NodeArgs) -> Result<()> {
    for key in overridden(&args.settings)? {
        warn!(
            key,
            "another Helm value overrides this key of node.config; remove it there"
        );
    }
    chaining::wait_for_plugin(
        &settings(&args.settings)?,
        &args.cni_conf,
        &args.pod_networks,
    )
    .await?;
    mount_bpffs(&args.bpffs)?;
    let path = configuration_path(args);
    // Settings of the cluster's earlier name lead nowhere.
    let is_known = path.exists() && !was_renamed(args, &settings(&path).unwrap_or_default());
    let limit = if is_known { ANSWER_WAIT } else { FIRST_WAIT };
    let made = timeout(limit, configure(client, args, &path, is_known)).await;
    match made.context("Kubernetes or the server does not answer") {
        Ok(Ok(())) => {}
        // Pods of this node must be able to start without any of them.
        Ok(Err(error)) | Err(error) if is_known => {
            let error = format!("{error:#}");
            warn!(
                error,
                "using the settings and the certificate of the last start"
            );
        }
        Ok(Err(error)) | Err(error) => return Err(error),
    }
    let setting = settings(&path)?.remove("kube_proxy_replacement");
    install_plugin(args, setting == Some(Value::Boolean(true)))?;
    info!(path = %path.display(), "the agent may start");
    Ok(())
}

async fn configure(client: &Client, args: &NodeArgs, path: &Path, is_known: bool) -> Result<()> {
    let node = Api::<Node>::all(client.clone())
        .get(&args.node)
        .await
        .said()
        .with_context(|| format!("cannot read node {}", args.node))?;
    let ca = wait("the server's CA", || {
        cluster::published_ca(client, &args.namespace)
    })
    .await?;
    // The server may refuse the new name or id. This node's datapath must then stay.
    wait("a server with this cluster.name and cluster.id", || async {
        let record = super::record::Record::read(client, &args.namespace).await?;
        let other = args
            .cluster_id
            .and_then(|id| record.other_than(&args.cluster, id));
        Ok(other.is_none().then_some(()))
    })
    .await?;
    // Until then, labelled nodes may be those of an earlier installation.
    wait("the server's replicas", || {
        cluster::first_replicas(client, &args.namespace)
    })
    .await?;
    let endpoints = wait("the server's node", || async {
        let endpoints = cluster::server_endpoints(client, &args.cluster, args.port).await?;
        Ok((!endpoints.is_empty()).then_some(endpoints))
    })
    .await?;
    let pod = pod(client, args);
    let held = std::fs::read_to_string(&pod.files.ca).unwrap_or_default();
    if is_known && held == ca {
        pod.try_to_renew().await;
    } else {
        pod.wait_for_certificate().await?;
    }
    let mut table = configuration(args, settings(&args.settings)?, endpoints, &node)?;
    apply_defaults(&mut table)?;
    if !is_known && chaining::is_on(&table) {
        wait("the controller", || async {
            let admits = installation::admits_agents(client, &args.namespace).await?;
            Ok(admits.then_some(()))
        })
        .await?;
    }
    let uninstalled = args.state_dir.join(UNINSTALLED);
    let was_uninstalled = !path.exists() && uninstalled.exists();
    let earlier_path = if was_uninstalled { &uninstalled } else { path };
    let earlier = settings(earlier_path)?;
    // Only pods of our own plugin need the earlier state, which gives them their network back. Those of another plugin are adopted
    // again, after the agent has learnt the other nodes' pods.
    if was_uninstalled && (chaining::is_on(&earlier) || chaining::is_on(&table)) {
        run_agent(earlier_path, "cleanup").await?;
    }
    // Not before the server is there: until the agent has spoken to it, pods have no network.
    if was_renamed(args, &earlier) {
        forget(args, earlier_path).await?;
    }
    replace(path, table.to_string().as_bytes(), 0o600)
}

/// Whether the last agent served the cluster under another name or number. `known` are its settings.
fn was_renamed(args: &NodeArgs, known: &Table) -> bool {
    let facts = std::fs::read(args.state_dir.join(FACTS)).unwrap_or_default();
    let facts: serde_json::Value = serde_json::from_slice(&facts).unwrap_or_default();
    let id = facts["cluster_id"].as_u64();
    let name = known.get("cluster").and_then(Value::as_str);
    name.is_some_and(|name| name != args.cluster)
        || matches!((id, args.cluster_id), (Some(id), Some(wanted)) if id != u64::from(wanted))
}

/// Removes what the kernel and the state folder have of the cluster's earlier name. Pods keep interfaces and addresses.
async fn forget(args: &NodeArgs, path: &Path) -> Result<()> {
    info!(
        "the cluster has another name or number than before; pods of this node have no network for some seconds"
    );
    run_agent(path, "uninstall").await?;
    for entry in std::fs::read_dir(&args.state_dir)? {
        let path = entry?.path();
        let is_state = path.extension().is_some_and(|suffix| suffix == "json");
        if is_state && path.file_name().is_some_and(|name| name != PODS) {
            std::fs::remove_file(&path).with_context(|| path.display().to_string())?;
        }
    }
    Ok(())
}

/// Runs `uninstall` or `cleanup` of the agent with the configuration at `path`.
pub(super) async fn run_agent(path: &Path, command: &str) -> Result<()> {
    let outcome = Command::new(AGENT)
        .arg("--config")
        .arg(path)
        .arg(command)
        .output()
        .await
        .context("cannot start clustermesh-node")?;
    ensure!(
        outcome.status.success(),
        "cannot remove the last agent's programs: {}",
        String::from_utf8_lossy(&outcome.stderr).trim()
    );
    Ok(())
}

fn configuration_path(args: &NodeArgs) -> PathBuf {
    args.state_dir.join("node.toml")
}

/// Tells the agent where the servers are now, and its Node's labels: it reads its configuration again.
pub(super) fn refresh(args: &NodeArgs, servers: &[Arc<Node>], own: &[Arc<Node>]) -> Result<()> {
    let addresses = servers
        .iter()
        .flat_map(|node| cluster::internal_addresses(node));
    let endpoints = addresses.map(|address| cluster::endpoint(address, args.port));
    replace_endpoints(&configuration_path(args), endpoints.collect())?;
    own.iter().try_for_each(|node| replace_labels(args, node))
}

fn replace_labels(args: &NodeArgs, node: &Node) -> Result<()> {
    let path = configuration_path(args);
    let (mut table, mut wanted) = (settings(&path)?, settings(&args.settings)?);
    add_labels(&mut wanted, node)?;
    let wanted = section(&mut wanted, "labels")?;
    if table.is_empty() || section(&mut table, "labels")? == wanted {
        return Ok(());
    }
    info!("the node's labels have changed");
    table.insert("labels".to_owned(), Value::Table(wanted.clone()));
    replace(&path, table.to_string().as_bytes(), 0o600)
}

/// Changes nothing without need, and leaves the agent its last addresses where there are no others.
fn replace_endpoints(path: &Path, endpoints: Vec<String>) -> Result<()> {
    let mut table = settings(path)?;
    let node = table.get("node").and_then(Value::as_str).map(str::to_owned);
    let found: BTreeSet<String> = endpoints.into_iter().collect();
    let server = section(&mut table, "server")?;
    let known = server.get("endpoints").and_then(Value::as_array);
    let known = known.into_iter().flatten().filter_map(Value::as_str);
    let known: BTreeSet<String> = known.map(str::to_owned).collect();
    if found.is_empty() || known.is_empty() || found == known {
        return Ok(());
    }
    info!(?found, ?known, "the servers' addresses have changed");
    let mut found = Vec::from_iter(found);
    if let Some(node) = node {
        found = spread(found, &node);
    }
    let found = found.into_iter().map(Value::String).collect();
    server.insert("endpoints".to_owned(), Value::Array(found));
    replace(path, table.to_string().as_bytes(), 0o600)
}

/// An agent begins with its first endpoint, so each node's list starts at a replica of its own. The first address family stays.
fn spread(mut endpoints: Vec<String>, node: &str) -> Vec<String> {
    let family = endpoints.first().map(|url| url.contains('['));
    let starts = endpoints
        .iter()
        .enumerate()
        .filter(|(_, url)| Some(url.contains('[')) == family);
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let first = starts
        .max_by_key(|(_, url)| hasher.hash_one((node, url)))
        .map_or(0, |(place, _)| place);
    endpoints.rotate_left(first);
    endpoints
}

fn tls(args: &NodeArgs) -> PathBuf {
    args.state_dir.join("tls")
}

/// This pod, as it asks for the node's certificate.
pub(super) fn pod<'a>(client: &'a Client, args: &'a NodeArgs) -> Pod<'a> {
    Pod {
        client,
        args: &args.asking,
        cluster: &args.cluster,
        namespace: &args.namespace,
        node: &args.node,
        files: TlsPaths {
            ca: tls(args).join("ca.crt"),
            cert: tls(args).join("node.crt"),
            key: tls(args).join("node.key"),
        },
    }
}

/// The agent's configuration file: ours and the operator's.
pub(super) fn configuration(
    args: &NodeArgs,
    mut table: Table,
    endpoints: Vec<String>,
    node: &Node,
) -> Result<Table> {
    let list = |texts: Vec<String>| Value::Array(texts.into_iter().map(Value::String).collect());
    table.insert("node".to_owned(), Value::String(args.node.clone()));
    table.insert("cluster".to_owned(), Value::String(args.cluster.clone()));
    table.insert("state_dir".to_owned(), path_value(&args.state_dir));
    table.insert("bpffs".to_owned(), path_value(&args.bpffs));
    let admin = format!("127.0.0.1:{}", cluster::NODE_METRICS_PORT);
    table.entry("admin").or_insert(admin.into());
    table.insert("pod_cidrs".to_owned(), list(cluster::pod_cidrs(node)));
    if table.get("cloud_addresses") == Some(&Value::Boolean(true)) {
        // Kubernetes knows nothing of the cloud's subnets.
        table.remove("pod_cidrs");
    }
    chaining::configure(
        &mut table,
        &args.cni_conf,
        &cluster::pod_cidrs(node),
        &args.pod_networks,
    )?;
    let node_ips = cluster::internal_addresses(node).into_iter();
    let node_ips = list(node_ips.map(|address| address.to_string()).collect());
    table.entry("node_ips").or_insert(node_ips);
    add_labels(&mut table, node)?;
    table
        .entry("cgroup")
        .or_insert_with(|| Value::String(cgroup(&args.cgroup)));
    // `clustermesh flows` and the service map work with the chart's defaults.
    let hubble = section(&mut table, "hubble")?;
    hubble.entry("enabled").or_insert(Value::Boolean(true));
    let server = section(&mut table, "server")?;
    server.insert("endpoints".to_owned(), list(spread(endpoints, &args.node)));
    super::set_tls(server, &tls(args), "node")?;
    // Nodes reach the server without encryption, so that they can learn each other's keys. So do its replicas: nobody learns a key
    // before most of them have found each other.
    let encryption = section(&mut table, "encryption")?;
    // The device's own pod looks for it there.
    encryption
        .entry("socket_dir")
        .or_insert("/run/clustermesh/wireguard".into());
    let ports = [args.port, args.peer_port];
    super::enrolment::add_control_port(encryption, &ports, args.asking.enrolment_port)?;
    if let Some(address) = public_address(node) {
        encryption.insert("public_address".to_owned(), address.to_string().into());
    }
    Ok(table)
}

/// Returns the address in the Node's annotation, or its first ExternalIP.
fn public_address(node: &Node) -> Option<std::net::IpAddr> {
    let address = *cluster::public_addresses(node).first()?;
    let parsed = address.parse().ok();
    if parsed.is_none() {
        warn!(
            address,
            "the node's public address is no IP address; ignoring it"
        );
    }
    parsed
}

/// Adds the Node's labels to those of the settings.
fn add_labels(table: &mut Table, node: &Node) -> Result<()> {
    let labels = section(table, "labels")?;
    labels.insert(
        cluster::NODE_MARK.to_owned(),
        Value::String("true".to_owned()),
    );
    if node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true) {
        labels.insert(DRAIN_LABEL.to_owned(), Value::String("cordoned".to_owned()));
    }
    let is_common =
        |key: &str| COMMON.iter().any(|prefix| key.starts_with(prefix)) && !PLATFORM.contains(&key);
    let chosen = node.labels().iter().filter(|(key, _)| !is_common(key));
    // The server refuses a node with more labels than a record may have.
    let (places, others): (Vec<_>, Vec<_>) = chosen.partition(|(key, _)| key.starts_with(PLACE));
    let room = MAX_LABELS_PER_OBJECT.saturating_sub(labels.len());
    for (key, value) in places.into_iter().chain(others).take(room) {
        labels.insert(key.clone(), Value::String(value.clone()));
    }
    Ok(())
}

/// The second version of the hierarchy, below the first where a machine has both; empty if there is none.
fn cgroup(root: &Path) -> String {
    let candidates = [root.join("unified"), root.to_owned()];
    let found = candidates
        .iter()
        .find(|folder| folder.join("cgroup.controllers").exists());
    match found {
        Some(folder) => folder.display().to_string(),
        None => {
            warn!(root = %root.display(), "no cgroup v2: services are reached through kube-proxy only");
            String::new()
        }
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn mount_bpffs(_: &Path) -> Result<()> {
    anyhow::bail!("a node needs Linux")
}

#[cfg(target_os = "linux")]
pub(super) fn mount_bpffs(path: &Path) -> Result<()> {
    let is_bpf = |path: &Path| {
        nix::sys::statfs::statfs(path)
            .is_ok_and(|found| found.filesystem_type() == nix::sys::statfs::BPF_FS_MAGIC)
    };
    if is_bpf(path) {
        return Ok(());
    }
    let nothing = None::<&str>;
    nix::mount::mount(
        Some("bpf"),
        path,
        Some("bpf"),
        nix::mount::MsFlags::empty(),
        nothing,
    )
    .with_context(|| format!("cannot mount a BPF file system at {}", path.display()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    pub(super) fn args(dir: &Path) -> NodeArgs {
        NodeArgs {
            pod_networks: Vec::new(),
            cluster: "east".to_owned(),
            cluster_id: Some(1),
            port: 12379,
            peer_port: 12380,
            namespace: "clustermesh".to_owned(),
            node: "n1".to_owned(),
            settings: dir.join("none"),
            state_dir: "/state".into(),
            plugin: dir.join("plugin"),
            cni_bin: dir.join("bin"),
            cni_conf: dir.join("conf"),
            defer_cni: false,
            cgroup: dir.join("cgroup"),
            bpffs: "/sys/fs/bpf".into(),
            asking: AskingArgs {
                enrolment_port: 12381,
                token: dir.join("token"),
            },
        }
    }

    #[test]
    fn agents_begin_with_different_replicas() {
        let all = Vec::from_iter((1..=3).flat_map(|host| {
            [
                format!("https://192.0.2.{host}:1"),
                format!("https://[fd00::{host}]:1"),
            ]
        }));
        for url in all.iter().step_by(2) {
            let first =
                (0..900).filter(|number| spread(all.clone(), &format!("node-{number}"))[0] == *url);
            assert!(first.count() > 240, "{url}");
        }
    }

    #[test]
    fn only_the_servers_addresses_are_replaced_and_never_by_none() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.toml");
        let replaced = |endpoints: &[&str]| -> Table {
            let endpoints = endpoints.iter().map(|url| (*url).to_owned()).collect();
            replace_endpoints(&path, endpoints).unwrap();
            settings(&path).unwrap()
        };
        assert!(replaced(&["https://192.0.2.1:1"]).is_empty());
        assert!(!path.exists(), "only `setup` makes the file");
        let text = "mtu = 1400\n[server]\nendpoints = [\"https://192.0.2.1:1\"]\n[server.tls]\nca = \"/ca\"\n";
        std::fs::write(&path, text).unwrap();
        let before: Table = text.parse().unwrap();
        assert_eq!(replaced(&[]), before);
        let mut after = replaced(&["https://192.0.2.3:1", "https://192.0.2.2:1"]);
        let server = section(&mut after, "server").unwrap();
        let old = before["server"]["endpoints"].clone();
        let new = server.insert("endpoints".to_owned(), old).unwrap();
        assert_eq!(new[0].as_str(), Some("https://192.0.2.2:1"));
        assert_eq!(new.as_array().unwrap().len(), 2);
        assert_eq!(after, before, "the rest is as it was");
    }

    #[test]
    fn the_configuration_keeps_the_operators_settings() {
        let dir = tempfile::tempdir().unwrap();
        let args = args(dir.path());
        let extra = "mtu = 1400\nhubble.enabled = false\n[encryption]\nmode = \"all\""
            .parse()
            .unwrap();
        let endpoints = vec!["https://192.0.2.1:12379".to_owned()];
        let node: Node = serde_json::from_value(json!({
            "metadata": {"labels": {"topology.kubernetes.io/zone": "z1", "kubernetes.io/os": "linux",
                "node-role.kubernetes.io/control-plane": ""}},
            "spec": {"podCIDRs": ["10.1.2.0/24"]}
        }))
        .unwrap();
        let table = configuration(&args, extra, endpoints.clone(), &node).unwrap();
        let table: Table = table.to_string().parse().unwrap();
        assert_eq!(table["encryption"]["mode"].as_str(), Some("all"));
        assert_eq!(
            table["encryption"]["control_ports"],
            vec![12379, 12380, 12381].into()
        );
        assert_eq!(
            table["server"]["endpoints"][0].as_str(),
            Some("https://192.0.2.1:12379")
        );
        assert_eq!(table["hubble"]["enabled"].as_bool(), Some(false));
        assert_eq!(table["pod_cidrs"][0].as_str(), Some("10.1.2.0/24"));
        assert_eq!(table["admin"].as_str(), Some("127.0.0.1:19964"));
        let labels = table["labels"].as_table().unwrap();
        assert_eq!(labels.len(), 4);
        assert!(labels.contains_key("kubernetes.io/os"));
        assert!(labels.contains_key("node-role.kubernetes.io/control-plane"));
        assert_eq!(table["cgroup"].as_str(), Some(""), "there is no cgroup v2");

        std::fs::create_dir_all(args.cgroup.join("unified")).unwrap();
        std::fs::write(args.cgroup.join("unified/cgroup.controllers"), "").unwrap();
        let table = configuration(&args, Table::new(), endpoints, &node).unwrap();
        assert_eq!(table["hubble"]["enabled"].as_bool(), Some(true));
        assert!(
            table["cgroup"]
                .as_str()
                .unwrap()
                .ends_with("/cgroup/unified")
        );
    }

    #[test]
    fn the_configuration_has_the_nodes_address_and_follows_its_labels() {
        let dir = tempfile::tempdir().unwrap();
        let mut args = args(dir.path());
        args.state_dir = dir.path().to_owned();
        std::fs::write(&args.settings, "labels.own = \"1\"").unwrap();
        let node = |label: &str| -> Node {
            let status = json!({"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]});
            serde_json::from_value(json!({"metadata": {"labels": {label: "x"}}, "status": status}))
                .unwrap()
        };
        let table = configuration(&args, Table::new(), Vec::new(), &node("old")).unwrap();
        std::fs::write(configuration_path(&args), table.to_string()).unwrap();
        replace_labels(&args, &node("gateway")).unwrap();
        let table = settings(&configuration_path(&args)).unwrap();
        let labels = Vec::from_iter(table["labels"].as_table().unwrap().keys().cloned());
        assert_eq!(labels, [cluster::NODE_MARK, "gateway", "own"]);
        assert_eq!(table["node_ips"][0].as_str(), Some("192.0.2.1"));
        for is_cordoned in [true, false] {
            let mut node = node("gateway");
            node.spec.get_or_insert_default().unschedulable = Some(is_cordoned);
            replace_labels(&args, &node).unwrap();
            let table = settings(&configuration_path(&args)).unwrap();
            assert_eq!(table["labels"].get(DRAIN_LABEL).is_some(), is_cordoned);
        }
    }

    #[test]
    fn an_agent_of_another_name_or_number_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let mut args = args(dir.path());
        args.state_dir = dir.path().to_owned();
        let known = |name: &str| format!("cluster = \"{name}\"").parse::<Table>().unwrap();
        assert!(!was_renamed(&args, &Table::new()), "a new node");
        assert!(!was_renamed(&args, &known("east")));
        assert!(was_renamed(&args, &known("west")));
        std::fs::write(dir.path().join(FACTS), r#"{"cluster_id": 2}"#).unwrap();
        assert!(was_renamed(&args, &known("east")));
        args.cluster_id = None;
        assert!(!was_renamed(&args, &known("east")));
    }
}

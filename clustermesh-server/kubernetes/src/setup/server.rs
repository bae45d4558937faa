//! The server's pod: the cluster's CA, the server's certificate, its settings and its peers.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clustermesh_kubernetes_admin::cluster;
use kube::Client;
use toml::{Table, Value};
use tracing::info;

use super::enrolment::{self, GivingArgs};
use super::machines::{self, MachineArgs};
use super::pod_certificates::{self, Keys};
use super::spiffe::SpiffeArgs;
use super::{authority, notes, path_value, record, replace, replicas, seats, section, settings};

/// The server keeps the entries of the Secret of peers in this file.
pub(super) const PEERS_CACHE: &str = "peers.json";

/// Arguments of `setup server`.
#[derive(Clone, Debug, clap::Args)]
pub struct ServerArgs {
    /// Name of the cluster
    #[arg(long, value_name = "NAME")]
    pub cluster: String,
    /// Number of the cluster, unique in the mesh
    #[arg(long, value_name = "NUMBER")]
    pub cluster_id: u32,
    /// Earlier name and number of a renamed cluster. Only its store may be put aside for an empty one
    #[arg(long, value_name = "NAME-ID")]
    pub replaces: Option<String>,
    /// Ranges of the cluster's pods, of either family, separated by commas
    #[arg(long, value_name = "CIDR", required = true, value_delimiter = ',')]
    pub pod_cidr: Vec<String>,
    /// Networks from which another CNI plugin gives pods single addresses, separated by commas
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub pod_networks: Vec<ipnetwork::IpNetwork>,
    /// Ranges of the hosts without an agent that global Services may export, separated by commas
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub exportable_ranges: Vec<ipnetwork::IpNetwork>,
    /// With cloud addresses: prefix length of a node's pod CIDR
    #[arg(long, value_name = "BITS")]
    pub cloud_node_mask_size: Option<u8>,
    /// Replicas, each on a node of its own: 1, 3 or 5
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    pub replicas: usize,
    /// Port for the other replicas
    #[arg(long, value_name = "PORT", default_value_t = 12380)]
    pub peer_port: u16,
    /// Port for agents, operators and other clusters
    #[arg(long, value_name = "PORT", default_value_t = 12379)]
    pub port: u16,
    /// Port behind the entry point, which admits only other clusters
    #[arg(long, value_name = "PORT")]
    pub entry_port: Option<u16>,
    /// File from which the server takes an invitation to a mesh
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Namespace of the chart
    #[arg(long, value_name = "NAME", env = "NAMESPACE")]
    pub namespace: String,
    /// Node of this pod
    #[arg(long, value_name = "NAME", env = "NODE_NAME")]
    pub node: String,
    /// This pod. It is deleted where another node has the data and is ready: Kubernetes then starts it there
    #[arg(long, value_name = "NAME", env = "POD_NAME")]
    pub pod: Option<String>,
    /// Further settings of the server, TOML
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/etc/clustermesh/server.toml"
    )]
    pub settings: PathBuf,
    /// Directory for what is made here
    #[arg(long, value_name = "DIR", default_value = "/run/clustermesh-server")]
    pub out: PathBuf,
    /// Data directory of the server
    #[arg(
        long,
        value_name = "DIR",
        default_value = "/var/lib/clustermesh/server"
    )]
    pub data_dir: PathBuf,
    /// Directory for snapshots of the data, on a volume that outlives the node. A store whose replicas are all lost begins
    /// with the newest one
    #[arg(long, value_name = "DIR")]
    pub snapshots: Option<PathBuf>,
    /// Hours between two snapshots
    #[arg(long, value_name = "HOURS", default_value_t = 6)]
    pub snapshot_hours: u64,
    /// Snapshots that are kept
    #[arg(long, value_name = "NUMBER", default_value_t = 12)]
    pub snapshots_kept: usize,
    /// Selectors in the rules of policies mean only this cluster, unless they name one
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, require_equals = true, num_args = 0..=1, default_missing_value = "true")]
    pub policy_default_local_cluster: bool,
    /// Certificates and tokens of workloads
    #[command(flatten)]
    pub svids: SpiffeArgs,
    /// Certificates of nodes
    #[command(flatten)]
    pub giving: GivingArgs,
    /// Machines outside Kubernetes
    #[command(flatten)]
    pub machines: MachineArgs,
}

/// Makes the files of the server.
///
/// # Errors
/// The API server does not answer, another node has the data, or a file cannot be written.
pub async fn server(client: &Client, args: &ServerArgs) -> Result<()> {
    authority::check_not_pruned(client, args).await?;
    record::check_name(client, args).await?;
    let uses_entry_point = notes::uses_entry_point(client, args).await?;
    let node = seats::own_node(client, args).await?;
    let pair = authority::open(client, args).await?;
    let addresses = cluster::internal_addresses(&node);
    pod_certificates::write(
        args,
        &pair,
        &addresses,
        Keys::New,
        pod_certificates::generation(args),
    )?;
    super::copy::check_original(client, args).await?;
    // A deleted Secret must stop this pod before it starts a generation.
    cluster::peers(client, &args.namespace).await?;
    let address = addresses.first().context("this node has no InternalIP")?;
    let replicas::Entered {
        start,
        generation,
        is_new,
    } = replicas::enter(client, args, *address).await?;
    // The CA may have been rotated while this pod waited.
    let pair = authority::open(client, args).await?;
    pod_certificates::write(args, &pair, &addresses, Keys::Keep, Some(generation))?;
    record::write(client, args, &node).await?;
    let peers = cluster::peers(client, &args.namespace).await?;
    let has_ipv6 = addresses.iter().any(IpAddr::is_ipv6);
    let listen = if has_ipv6 { "[::]" } else { "0.0.0.0" };
    let place = Place {
        listen,
        address: *address,
        pod_cidrs: cluster::pod_cidrs(&node),
        is_new,
        start,
    };
    let mut table = complete(args, place)?;
    if uses_entry_point {
        machines::prefer_entry_point(args, &mut table)?;
    }
    super::copy::configure(client, args, generation.number, &mut table).await?;
    replace(
        &args.out.join(PEERS_CACHE),
        &serde_json::to_vec(&peers)?,
        0o600,
    )?;
    replace(
        &args.out.join("server.toml"),
        table.to_string().as_bytes(),
        0o600,
    )?;
    info!(peers = peers.len(), "the server may start");
    Ok(())
}

/// Facts about the server's node and its group.
pub(super) struct Place {
    pub listen: &'static str,
    pub address: IpAddr,
    pub pod_cidrs: Vec<String>,
    pub is_new: bool,
    pub start: replicas::Start,
}

/// Makes the whole configuration.
pub(super) fn complete(args: &ServerArgs, place: Place) -> Result<Table> {
    let Place {
        listen,
        address,
        pod_cidrs,
        is_new,
        start,
    } = place;
    let mut table = configuration(args, settings(&args.settings)?, listen, is_new)?;
    let cluster = section(&mut table, "cluster")?;
    if !args.policy_default_local_cluster {
        cluster.insert("policy_default_local_cluster".to_owned(), false.into());
    }
    // Agents report mistakes in their own settings. The server must start all the same.
    let agents =
        settings(&args.settings.with_file_name(machines::AGENT_SETTINGS)).unwrap_or_default();
    let port = agents
        .get("hubble")
        .and_then(|hubble| hubble.get("port")?.as_integer());
    if let Some(port) = port.filter(|port| u16::try_from(*port).is_ok()) {
        cluster.entry("agent_port").or_insert(Value::Integer(port));
    }
    // Nodes keep the ranges that Kubernetes gives them.
    for cidr in pod_cidrs {
        let family = if cidr.contains(':') { "v6" } else { "v4" };
        if let Some(length) = cidr
            .rsplit_once('/')
            .and_then(|(_, length)| length.parse().ok())
        {
            cluster
                .entry(format!("node_mask_size_{family}"))
                .or_insert(Value::Integer(length));
        }
    }
    section(&mut table, "replica")?.extend(replicas::section(args, listen, address, start));
    enrolment::serve(args, listen, &mut table)?;
    machines::admit(args, address, &mut table)?;
    super::spiffe::enable(args, &mut table)?;
    Ok(table)
}

/// The server's certificate.
pub(super) fn certificate_path(args: &ServerArgs) -> PathBuf {
    args.out.join("server.crt")
}

/// Issues the certificates of the server's pod anew.
pub(super) async fn renew(client: &Client, args: &ServerArgs) -> Result<()> {
    let pair = cluster::authority(client, &args.namespace).await?;
    let pair = pair.context("the Secret of the CA is gone")?;
    pod_certificates::issue(client, args, &pair, Keys::New).await
}

/// The server's configuration file: ours and the operator's.
fn configuration(args: &ServerArgs, mut table: Table, listen: &str, is_new: bool) -> Result<Table> {
    table.insert("data_dir".to_owned(), path_value(&args.data_dir));
    table.insert(
        "listen_client".to_owned(),
        Value::String(format!("{listen}:{}", args.port)),
    );
    let admin = format!("127.0.0.1:{}", cluster::SERVER_METRICS_PORT);
    table.entry("listen_admin").or_insert(admin.into());
    if let Some(port) = args.entry_port {
        table.insert("listen_entry".to_owned(), format!("{listen}:{port}").into());
    }
    if let Some(path) = &args.token_file {
        section(&mut table, "roster")?.insert("token_file".to_owned(), path_value(path));
    }
    super::set_tls(&mut table, &args.out, "server")?;
    let cache = path_value(&args.out.join(PEERS_CACHE));
    section(&mut table, "secrets")?.insert("peers_cache".to_owned(), cache);
    let cluster = section(&mut table, "cluster")?;
    cluster.insert("name".to_owned(), Value::String(args.cluster.clone()));
    cluster.insert("id".to_owned(), Value::Integer(args.cluster_id.into()));
    for (key, is_v6) in [("pod_cidr_v4", false), ("pod_cidr_v6", true)] {
        let ranges = args
            .pod_cidr
            .iter()
            .filter(|cidr| cidr.contains(':') == is_v6);
        let ranges = Vec::from_iter(ranges.cloned().map(Value::String));
        if !ranges.is_empty() {
            cluster.insert(key.to_owned(), Value::Array(ranges));
        }
    }
    for (key, ranges) in [
        ("pod_networks", &args.pod_networks),
        ("exportable_ranges", &args.exportable_ranges),
    ] {
        if !ranges.is_empty() {
            let ranges = ranges.iter().map(|cidr| cidr.to_string().into());
            cluster.insert(key.to_owned(), Value::Array(ranges.collect()));
        }
    }
    if let Some(bits) = args.cloud_node_mask_size {
        cluster.insert("node_mask_size_v4".to_owned(), Value::Integer(bits.into()));
    }
    if is_new {
        // Nobody has to come back first.
        cluster.insert("settle_seconds".to_owned(), Value::Integer(0));
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configuration_has_our_settings_and_the_operators() {
        let args = ServerArgs {
            entry_port: None,
            token_file: Some("/invitation/token".into()),
            cloud_node_mask_size: None,
            cluster: "east".to_owned(),
            cluster_id: 1,
            replaces: None,
            pod_networks: vec!["172.30.0.0/16".parse().unwrap()],
            exportable_ranges: vec!["198.51.100.0/24".parse().unwrap()],
            pod_cidr: vec!["10.1.0.0/16".to_owned(), "fd01::/48".to_owned()],
            replicas: 3,
            peer_port: 12380,
            port: 12379,
            namespace: "clustermesh".to_owned(),
            node: "n1".to_owned(),
            pod: None,
            settings: PathBuf::new(),
            out: "/out".into(),
            data_dir: "/data".into(),
            snapshots: None,
            snapshot_hours: 6,
            snapshots_kept: 12,
            policy_default_local_cluster: true,
            svids: SpiffeArgs::default(),
            giving: GivingArgs::default(),
            machines: MachineArgs::default(),
        };
        let extra = "quota_bytes = 1\n[cluster]\nnode_mask_size_v4 = 26\n[roster]\nallow_further_peers = true\n\
                     [[peers]]\nname = \"west\"\nfollow_evacuations = true";
        let extra = extra.parse().unwrap();
        let mut table = configuration(&args, extra, "[::]", true).unwrap();
        let start = replicas::Start::Alone;
        let replica = replicas::section(&args, "[::]", "fd00::1".parse().unwrap(), start);
        section(&mut table, "replica").unwrap().extend(replica);
        // The written file must be readable.
        let table: Table = table.to_string().parse().unwrap();
        assert_eq!(table["quota_bytes"].as_integer(), Some(1));
        assert_eq!(table["listen_admin"].as_str(), Some("127.0.0.1:19962"));
        assert_eq!(table["cluster"]["node_mask_size_v4"].as_integer(), Some(26));
        assert_eq!(
            table["cluster"]["pod_networks"][0].as_str(),
            Some("172.30.0.0/16")
        );
        assert_eq!(
            table["cluster"]["pod_cidr_v6"][0].as_str(),
            Some("fd01::/48")
        );
        assert_eq!(
            table["cluster"]["exportable_ranges"][0].as_str(),
            Some("198.51.100.0/24")
        );
        assert_eq!(table["cluster"]["settle_seconds"].as_integer(), Some(0));
        assert_eq!(table["tls"]["cert"].as_str(), Some("/out/server.crt"));
        let roster = &table["roster"];
        assert_eq!(roster["token_file"].as_str(), Some("/invitation/token"));
        assert_eq!(roster["allow_further_peers"].as_bool(), Some(true));
        let replica = &table["replica"];
        assert_eq!(
            replica["client_urls"][0].as_str(),
            Some("https://[fd00::1]:12379")
        );
        let first = replica["initial_cluster"][0].as_str();
        assert_eq!(first, Some("n1=https://[fd00::1]:12380"));
        assert_eq!(table["peers"][0]["name"].as_str(), Some("west"));
        assert_eq!(
            table["secrets"]["peers_cache"].as_str(),
            Some("/out/peers.json")
        );
    }
}

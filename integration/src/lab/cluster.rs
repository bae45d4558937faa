//! One cluster of the lab: its router, the replicas of its server, its nodes, its certificates.

mod cli;

use std::fmt::Write as _;
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use futures_util::future::join_all;
use nix::sys::signal::Signal;
use tokio::process::Command;

use super::Lab;
use super::host::{command_in, ip_batch, netns_path, run, sh};
use super::node::{Home, Node};
use super::process::Process;
use super::replica::Replica;
use super::tap::{in_netns, open_tap};

/// Last part of the first node's addresses. Those of the other nodes follow.
const FIRST_NODE_HOST: u8 = 11;

/// Second part of pods' addresses where all clusters have the same range.
const SAME_POD_RANGE: u8 = 50;

fn node_netns(prefix: &str, number: usize) -> String {
    format!("{prefix}-n{number}")
}

/// A cluster with its namespaces and processes.
#[derive(Debug)]
pub struct Cluster {
    name: String,
    id: u8,
    prefix: String,
    folder: PathBuf,
    pki: PathBuf,
    binaries: PathBuf,
    router: String,
    replicas: Vec<Replica>,
    nodes: Vec<Node>,
    same_pod_range: bool,
    selects_all_clusters: bool,
    server_keys: String,
    server_sections: &'static str,
    server_edit: fn(String) -> String,
    /// The end of the keys of ranges that the cluster does not have.
    left_out_ranges: Option<&'static str>,
}

/// Everything that one cluster must know of another to be its peer.
#[derive(Clone, Debug)]
pub struct Peer {
    name: String,
    id: u8,
    endpoints: Vec<String>,
    pki: PathBuf,
}

impl Cluster {
    pub(super) async fn wire(lab: &Lab, name: &str, id: u8) -> Result<Self> {
        let prefix = format!("{}-{name}", lab.prefix());
        let router = format!("{prefix}-r");
        let folder = lab.folder().join(name);
        std::fs::create_dir_all(&folder)?;
        add_namespace(&router).await?;
        ip_batch(
            Some(&router),
            &format!(
                "link set lo up\nlink add br0 type bridge mcast_snooping 0\naddr add 172.30.{id}.1/24 dev br0\n\
                 addr add fd30:{id}::1/64 dev br0 nodad\nlink set br0 up\n"
            ),
        )
        .await?;
        sysctls(
            &router,
            &[
                "net.ipv4.ip_forward=1",
                "net.ipv6.conf.all.forwarding=1",
                "net.ipv4.conf.all.rp_filter=0",
            ],
        )
        .await?;
        let pki = match lab.config().separate || lab.config().own_authorities {
            true => folder.join("pki"),
            false => lab.folder().join("pki"),
        };
        let mut cluster = Self {
            name: name.to_owned(),
            id,
            prefix,
            folder,
            pki,
            binaries: lab.config().binaries.clone(),
            router,
            replicas: Vec::new(),
            nodes: Vec::new(),
            same_pod_range: lab.config().same_pod_range,
            selects_all_clusters: lab.config().selects_all_clusters,
            server_keys: String::new(),
            server_sections: "",
            server_edit: std::convert::identity,
            left_out_ranges: None,
        };
        for number in 1..=lab.config().replicas {
            if lab.config().servers_on_nodes {
                let host = FIRST_NODE_HOST + u8::try_from(number - 1)?;
                cluster.put_replica(number, host, node_netns(&cluster.prefix, number));
            } else {
                cluster.add_replica().await?;
            }
        }
        for _ in 0..lab.config().nodes_per_cluster {
            let node = cluster.wire_next_node(lab).await?;
            cluster.nodes.push(node);
        }
        Ok(cluster)
    }

    pub(super) async fn wire_next_node(&self, lab: &Lab) -> Result<Node> {
        let netns = node_netns(&self.prefix, self.nodes.len() + 1);
        let number = u8::try_from(self.nodes.len() + 1)?;
        let (port, host) = (format!("n{number}"), FIRST_NODE_HOST + number - 1);
        add_machine(&self.router, &netns, &port, self.id, host).await?;
        // Nodes take turns with the settings for reverse path checks: none, strict, loose.
        let filter = format!("net.ipv4.conf.all.rp_filter={}", number % 3);
        sysctls(&netns, &[&filter]).await?;
        Node::prepare(lab, self.home(), &netns, number).await
    }

    fn home(&self) -> Home {
        Home {
            cluster: self.name.clone(),
            cluster_id: self.id,
            folder: self.folder.clone(),
            pki: self.pki.clone(),
            endpoints: self.endpoints(),
        }
    }

    /// Makes the machine of one more replica, without starting anything there.
    async fn add_replica(&mut self) -> Result<()> {
        let number = self.replicas.len() + 1;
        let port = match number {
            1 => "s".to_owned(),
            _ => format!("s{number}"),
        };
        let netns = format!("{}-{port}", self.prefix);
        let host = u8::try_from(1 + number)?;
        add_machine(&self.router, &netns, &port, self.id, host).await?;
        self.put_replica(number, host, netns);
        Ok(())
    }

    /// Adds a replica on the machine with that number in the cluster's network.
    fn put_replica(&mut self, number: usize, host: u8, netns: String) {
        self.replicas.push(Replica::prepare(
            &self.name,
            number,
            format!("172.30.{}.{host}", self.id),
            netns,
            &self.folder,
            self.binaries.join("clustermesh-server"),
        ));
    }

    /// Opens the router's device on the wide-area link.
    pub(super) async fn open_wan(&self) -> Result<File> {
        let tap = in_netns(&netns_path(&self.router), || open_tap("wan0"))?;
        ip_batch(
            Some(&self.router),
            &format!(
                "addr add 172.30.0.{0}/24 dev wan0\naddr add fd30:0::{0}/64 dev wan0 nodad\nlink set wan0 up\n",
                self.id
            ),
        )
        .await?;
        Ok(tap)
    }

    /// Routes from this router to the networks of the other clusters.
    pub(super) async fn route_to_others(&self, all: &[Self]) -> Result<()> {
        let mut lines = String::new();
        for other in all.iter().filter(|other| other.id != self.id) {
            let id = other.id;
            writeln!(lines, "route add 172.30.{id}.0/24 via 172.30.0.{id}")?;
            writeln!(lines, "route add fd30:{id}::/64 via fd30:0::{id}")?;
            writeln!(lines, "route add 10.{id}.0.0/16 via 172.30.0.{id}")?;
            writeln!(lines, "route add fd0c:{id}::/48 via fd30:0::{id}")?;
        }
        ip_batch(Some(&self.router), &lines).await
    }

    /// Routes from this router to the pods of its own nodes, as direct routing needs them.
    ///
    /// # Errors
    /// When a node's pod CIDR is not known yet, or `ip` fails.
    pub async fn route_to_pods(&self) -> Result<()> {
        let mut lines = String::new();
        for node in &self.nodes {
            let (v4, v6) = node.underlay_addresses();
            for cidr in node.pod_cidrs().await? {
                let via = if cidr.contains(':') { &v6 } else { &v4 };
                writeln!(lines, "route replace {cidr} via {via}")?;
            }
        }
        ip_batch(Some(&self.router), &lines).await
    }

    pub(super) fn as_peer(&self) -> Peer {
        Peer {
            pki: self.pki.clone(),
            name: self.name.clone(),
            id: self.id,
            endpoints: self.endpoints(),
        }
    }

    pub(super) fn pki(&self) -> Result<PathBuf> {
        Ok(self.pki.clone())
    }

    /// Makes the certificate authority (once) and this cluster's certificates, in a folder of its own.
    pub(super) async fn issue_certificates(&mut self) -> Result<()> {
        let pki = self.pki()?;
        let authority = pki.to_str().context("folder name")?.to_owned();
        self.dev_ca(&["init", "--dir", &authority]).await?;
        for replica in &self.replicas {
            self.issue_server_certificate(replica).await?;
        }
        self.issue(&authority, "operator", "admin", &[]).await?;
        self.issue(&authority, "peer", "remote", &[]).await?;
        for node in &self.nodes {
            self.issue(&authority, "node", node.name(), &[]).await?;
        }
        Ok(())
    }

    /// Gets the files with which this cluster reads those peers that have another CA.
    pub(super) async fn issue_for_peers(&self, all: &[Peer]) -> Result<()> {
        for peer in all.iter().filter(|peer| peer.pki != self.pki) {
            let authority = peer.pki.to_str().context("folder name")?;
            self.issue(authority, "peer", "remote", &[]).await?;
            std::fs::copy(
                peer.pki.join("ca.crt"),
                peer.pki.join(&self.name).join("ca.crt"),
            )?;
        }
        Ok(())
    }

    async fn issue_server_certificate(&self, replica: &Replica) -> Result<()> {
        self.issue_server_certificate_from(&self.pki()?, replica)
            .await
    }

    /// Makes the certificate that a replica shows to clients and to the other replicas. `authority` signs it, and its
    /// folder gets the files.
    ///
    /// # Errors
    /// When the command fails.
    pub async fn issue_server_certificate_from(
        &self,
        authority: &Path,
        replica: &Replica,
    ) -> Result<()> {
        let authority = authority.to_str().context("folder name")?;
        let names = ["--san", replica.address(), "--san", "127.0.0.1"];
        self.issue(authority, "server", replica.certificate(), &names)
            .await
    }

    /// Makes the operator's certificate. `authority` signs it, and its folder gets the files.
    ///
    /// # Errors
    /// When the command fails.
    pub async fn issue_operator_certificate_from(&self, authority: &Path) -> Result<()> {
        let authority = authority.to_str().context("folder name")?;
        self.issue(authority, "operator", "admin", &[]).await
    }

    /// Makes a further certificate authority in `folder`.
    ///
    /// # Errors
    /// When the command fails.
    pub async fn make_authority(&self, folder: &Path) -> Result<()> {
        let folder = folder.to_str().context("folder name")?;
        self.dev_ca(&["init", "--dir", folder]).await
    }

    /// Folder of the certificate authority; this cluster's certificates are below it.
    ///
    /// # Errors
    /// When the lab's folder is not there.
    pub fn authority(&self) -> Result<PathBuf> {
        self.pki()
    }

    /// Folder of the binaries under test.
    #[must_use]
    pub fn binaries(&self) -> &Path {
        &self.binaries
    }

    /// Issues `NAME.crt` and `NAME.key` into this cluster's folder below `authority`.
    ///
    /// # Errors
    /// When the command fails.
    pub async fn issue(
        &self,
        authority: &str,
        role: &str,
        name: &str,
        more: &[&str],
    ) -> Result<()> {
        let out = format!("{authority}/{}", self.name);
        let mut arguments = vec!["issue", role, name, "--cluster", &self.name];
        arguments.extend(["--dir", authority, "--out", &out]);
        arguments.extend(more);
        self.dev_ca(&arguments).await
    }

    async fn dev_ca(&self, arguments: &[&str]) -> Result<()> {
        let mut command = Command::new(self.binaries.join("clustermesh"));
        run(command.arg("dev-ca").args(arguments)).await?;
        Ok(())
    }

    /// Starts all replicas and waits until they are ready.
    pub(super) async fn start_server(&mut self, all: &[Peer]) -> Result<()> {
        let initial: Vec<String> = self
            .replicas
            .iter()
            .map(|replica| format!("{}={}", replica.name(), replica.replica_url()))
            .collect();
        for replica in &self.replicas {
            let group = match initial.len() {
                1 => String::new(),
                _ => format!("initial_cluster = {initial:?}\n"),
            };
            let text = self.server_config(replica, all, &group)?;
            std::fs::write(replica.config_path(), text)?;
        }
        // A replica is ready when its group has a leader.
        self.restart_server().await
    }

    /// Makes a further replica, which joins the group when it is started. Returns its place.
    ///
    /// # Errors
    /// When its machine, certificate or configuration cannot be made.
    pub async fn add_joining_replica(&mut self) -> Result<usize> {
        let join: Vec<String> = self.replicas.iter().map(Replica::replica_url).collect();
        self.add_replica().await?;
        let place = self.replicas.len() - 1;
        let replica = &self.replicas[place];
        self.issue_server_certificate(replica).await?;
        let group = format!("peer_url = {:?}\njoin = {join:?}\n", replica.replica_url());
        let text = self.server_config(replica, &[], &group)?;
        std::fs::write(replica.config_path(), text)?;
        Ok(place)
    }

    /// The configuration of one replica. `group` has the settings of the group that it founds or joins; empty for a
    /// single replica.
    fn server_config(&self, replica: &Replica, all: &[Peer], group: &str) -> Result<String> {
        let pki = self.pki()?;
        let pki = pki.display();
        let (name, id) = (&self.name, self.id);
        let pods = if self.same_pod_range {
            SAME_POD_RANGE
        } else {
            id
        };
        let selectors = match self.selects_all_clusters {
            true => "policy_default_local_cluster = false\n",
            false => "",
        };
        let mut config = format!(
            r#"{keys}data_dir = "{data}"
listen_client = "0.0.0.0:2379"
listen_admin = "127.0.0.1:9962"

[cluster]
name = "{name}"
id = {id}
settle_seconds = 0
{selectors}pod_cidr_v4 = "10.{pods}.0.0/16"
pod_cidr_v6 = "fd0c:{id}::/48"
service_cidr_v4 = "10.1{id:02}.0.0/16"
service_cidr_v6 = "fd60:{id}::/112"

[tls]
ca = "{pki}/ca.crt"
cert = "{pki}/{name}/{certificate}.crt"
key = "{pki}/{name}/{certificate}.key"
"#,
            keys = self.server_keys,
            data = replica.data().display(),
            certificate = replica.certificate(),
        );
        if let Some(end) = self.left_out_ranges {
            let lines = config.split_inclusive('\n');
            config = lines
                .filter(|line| !line.contains(&format!("{end} =")))
                .collect();
        }
        if !group.is_empty() {
            write!(
                config,
                "\n[replica]\nname = {:?}\nclient_urls = [{:?}]\n{group}",
                replica.name(),
                replica.endpoint(),
            )?;
        }
        // Older servers do not know this key.
        let overlap = if self.same_pod_range {
            "allow_overlap = true\n"
        } else {
            ""
        };
        for peer in all.iter().filter(|peer| peer.id != id) {
            let pki = peer.pki.display();
            let ca = match peer.pki == self.pki {
                true => String::new(),
                false => format!("ca = \"{pki}/{name}/ca.crt\"\n"),
            };
            write!(
                config,
                r#"
[[peers]]
name = "{peer_name}"
endpoints = {endpoints:?}
{overlap}{ca}cert = "{pki}/{name}/remote.crt"
key = "{pki}/{name}/remote.key"
"#,
                peer_name = peer.name,
                endpoints = peer.endpoints,
            )?;
        }
        Ok((self.server_edit)(config + self.server_sections))
    }

    /// Changes the configuration with which the replicas start for the first time.
    pub const fn set_server_edit(&mut self, edit: fn(String) -> String) {
        self.server_edit = edit;
    }

    /// Puts top-level keys into the configuration with which the replicas start for the first time.
    pub fn add_server_keys(&mut self, lines: &str) {
        self.server_keys += lines;
    }

    /// Adds sections to the configuration with which the replicas start for the first time.
    pub const fn set_server_sections(&mut self, sections: &'static str) {
        self.server_sections = sections;
    }

    /// Gives pods and services one family only, before the first start. `end` is `_v4` or `_v6`.
    pub const fn leave_out_ranges(&mut self, end: &'static str) {
        self.left_out_ranges = Some(end);
    }

    /// Changes the configuration file of every replica. A server reads it at its next start.
    ///
    /// # Errors
    /// When a file cannot be read or written.
    pub fn edit_server_config(&self, edit: impl Fn(String) -> String) -> Result<()> {
        for replica in &self.replicas {
            replica.edit_config(&edit)?;
        }
        Ok(())
    }

    /// Restarts all replicas with the configuration in their files.
    ///
    /// # Errors
    /// When one does not get ready.
    pub async fn restart_server(&mut self) -> Result<()> {
        let starting: Vec<_> = self.replicas.iter_mut().map(Replica::start).collect();
        for started in join_all(starting).await {
            started?;
        }
        Ok(())
    }

    /// Ends all replicas by `signal`.
    ///
    /// # Errors
    /// When one does not run or does not end.
    pub async fn stop_server(&mut self, signal: Signal) -> Result<()> {
        for replica in &mut self.replicas {
            replica.stop(signal).await?;
        }
        Ok(())
    }

    /// Uses the programs of another build for everything that starts from now on.
    pub fn set_programs(&mut self, folder: &Path) {
        folder.clone_into(&mut self.binaries);
        for replica in &mut self.replicas {
            replica.set_program(&folder.join("clustermesh-server"));
        }
        for node in &mut self.nodes {
            node.set_programs(folder);
        }
    }

    /// The process of the first replica.
    ///
    /// # Errors
    /// When it does not run.
    pub fn server(&self) -> Result<&Process> {
        self.replicas[0].process()
    }

    /// A replica of the server by its place, from 0.
    #[must_use]
    pub fn replica(&self, index: usize) -> &Replica {
        &self.replicas[index]
    }

    /// A replica by its place, to change it.
    pub fn replica_mut(&mut self, index: usize) -> &mut Replica {
        &mut self.replicas[index]
    }

    /// All replicas.
    #[must_use]
    pub fn replicas(&self) -> &[Replica] {
        &self.replicas
    }

    /// URLs of the replicas for clients.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        self.replicas.iter().map(Replica::endpoint).collect()
    }

    /// Name of the cluster.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Cluster id.
    #[must_use]
    pub const fn id(&self) -> u8 {
        self.id
    }

    /// Network namespace of the first replica.
    #[must_use]
    pub fn server_netns(&self) -> &str {
        self.replicas[0].netns()
    }

    /// Network namespace of the cluster's router.
    #[must_use]
    pub fn router_netns(&self) -> &str {
        &self.router
    }

    /// A node by its place, from 0.
    #[must_use]
    pub fn node(&self, index: usize) -> &Node {
        &self.nodes[index]
    }

    /// A node by its place, to change it.
    pub fn node_mut(&mut self, index: usize) -> &mut Node {
        &mut self.nodes[index]
    }

    /// All nodes.
    #[must_use]
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    pub(super) fn nodes_mut(&mut self) -> &mut Vec<Node> {
        &mut self.nodes
    }

    pub(super) async fn stop(mut self) {
        for node in self.nodes {
            node.stop().await;
        }
        // A drain would wait for the calls of machines that the scenario has killed.
        for process in self.replicas.iter_mut().filter_map(Replica::take_process) {
            let _ = process.stop(Signal::SIGKILL).await;
        }
    }
}

/// Makes a namespace with `eth0` on the cluster's bridge.
async fn add_machine(router: &str, netns: &str, port: &str, id: u8, host: u8) -> Result<()> {
    add_namespace(netns).await?;
    ip_batch(
        Some(router),
        &format!(
            "link add {port} type veth peer name eth0 netns {netns}\nlink set {port} master br0\nlink set {port} up\n"
        ),
    )
    .await?;
    ip_batch(
        Some(netns),
        &format!(
            "link set lo up\naddr add 172.30.{id}.{host}/24 dev eth0\naddr add fd30:{id}::{host}/64 dev eth0 nodad\n\
             link set eth0 up\nroute add default via 172.30.{id}.1\nroute add default via fd30:{id}::1\n"
        ),
    )
    .await
}

/// Makes a namespace whose IPv6 addresses can be used at once, without duplicate address detection.
async fn add_namespace(netns: &str) -> Result<()> {
    sh("ip", &["netns", "add", netns]).await?;
    sysctls(
        netns,
        &[
            "net.ipv6.conf.all.accept_dad=0",
            "net.ipv6.conf.default.accept_dad=0",
            "net.ipv6.conf.default.dad_transmits=0",
            "net.ipv6.conf.default.router_solicitations=0",
        ],
    )
    .await
}

async fn sysctls(netns: &str, settings: &[&str]) -> Result<()> {
    let mut command = command_in(netns, None, Path::new("sysctl"));
    run(command.arg("-qw").args(settings)).await?;
    Ok(())
}

//! The lab: clusters as network namespaces on one machine, real binaries as processes.
//!
//! Each cluster is a bridge with a router, the replicas of a server and its nodes. The routers are joined by a
//! [`wan::Wan`] that delays, cuts and heals. Every name starts with a prefix of the run, so that runs do not collide.
//! Everything is removed at the end, or by a later run after a crash.

pub mod capture;
pub mod clock;
pub mod cluster;
mod flows;
pub mod guest;
pub mod host;
pub mod machine;
pub mod nat;
pub mod node;
mod observe;
pub mod partition;
pub mod pod;
pub mod power;
pub mod process;
pub mod proxy;
pub mod ptrace;
pub mod replica;
pub mod requirements;
mod runtime;
pub mod store;
pub mod tap;
pub mod teardown;
pub mod wan;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, bail, ensure};

use cluster::Cluster;
use teardown::PREFIX_START;
use wan::Wan;

/// Clusters in one lab.
pub const CLUSTERS_MAX: usize = 32;
/// Nodes in one cluster of a lab.
pub const NODES_PER_CLUSTER_MAX: usize = 21;
/// Replicas that the server of a cluster may begin with.
pub const REPLICAS: [usize; 3] = [1, 3, 5];

/// How the agents attach their programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttachMode {
    /// tcx links where the kernel has them, else clsact.
    Auto,
    /// tcx links (kernel 6.6).
    Tcx,
    /// The clsact queueing discipline.
    Clsact,
}

/// How pods of different nodes reach each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoutingMode {
    /// VXLAN.
    Tunnel,
    /// The underlay routes pod addresses.
    Direct,
}

/// Settings of a lab.
#[derive(Clone, Debug)]
pub struct LabConfig {
    /// Cluster names; ids are 1, 2, …
    pub clusters: Vec<String>,
    /// Replicas of each cluster's server: 1, 3 or 5.
    pub replicas: usize,
    /// Whether they run on the first nodes instead of on machines of their own.
    pub servers_on_nodes: bool,
    /// Machines in each cluster besides those of replicas; 0 for a server alone.
    pub nodes_per_cluster: usize,
    /// Number of them that run an agent. The others are bare machines, for comparison.
    pub agents_per_cluster: usize,
    /// How programs are attached.
    pub attach_mode: AttachMode,
    /// How packets travel.
    pub routing_mode: RoutingMode,
    /// Whether the underlay between tunnel ends is IPv6.
    pub underlay_v6: bool,
    /// Settings below `[encryption]` in the agents' configuration; empty: nothing is encrypted.
    pub encryption: &'static str,
    /// Whether pods of all clusters have the same IPv4 range.
    pub same_pod_range: bool,
    /// Whether the selectors of allow rules match the pods of all clusters, unlike by default.
    pub selects_all_clusters: bool,
    /// Whether each cluster has a CA of its own, and begins without peers. Otherwise all share one CA, and are peers.
    pub separate: bool,
    /// Each cluster has its own CA, although they are peers. A roster needs that.
    pub own_authorities: bool,
    /// Whether the kernel programs of egress gateways translate in place of netfilter.
    pub fast_egress: bool,
    /// Folder of the binaries under test.
    pub binaries: PathBuf,
}

impl LabConfig {
    /// Two clusters of two nodes with the best attach mode, a tunnel, an IPv4 underlay, and the binaries in the running
    /// program's folder.
    ///
    /// # Errors
    /// When that folder is not known.
    pub fn two_by_two() -> Result<Self> {
        Ok(Self {
            clusters: vec!["a".to_owned(), "b".to_owned()],
            replicas: 1,
            servers_on_nodes: false,
            nodes_per_cluster: 2,
            agents_per_cluster: 2,
            attach_mode: AttachMode::Auto,
            routing_mode: RoutingMode::Tunnel,
            underlay_v6: false,
            encryption: "",
            same_pod_range: false,
            selects_all_clusters: false,
            separate: false,
            own_authorities: false,
            fast_egress: true,
            binaries: binaries_folder()?,
        })
    }

    /// The same with cluster `a` alone, and that many nodes, each with an agent.
    ///
    /// # Errors
    /// As [`Self::two_by_two`].
    pub fn one_cluster(nodes: usize) -> Result<Self> {
        Ok(Self {
            clusters: vec!["a".to_owned()],
            nodes_per_cluster: nodes,
            agents_per_cluster: nodes,
            ..Self::two_by_two()?
        })
    }
}

/// Folder of the running build's binaries.
///
/// # Errors
/// When the running program's path is not known.
pub fn binaries_folder() -> Result<PathBuf> {
    let program = std::env::current_exe().context("path of the running program")?;
    let folder = program.parent().context("no parent folder")?;
    // Cargo leaves a test in `build/PACKAGE/HASH/out`, below the folder of the programs.
    let of_test = folder
        .ancestors()
        .nth(4)
        .filter(|_| folder.ends_with("out"));
    Ok(of_test.unwrap_or(folder).to_owned())
}

/// A running lab. [`Lab::remove`] removes it. If it is dropped instead, the next lab removes it.
#[derive(Debug)]
pub struct Lab {
    prefix: String,
    folder: PathBuf,
    config: LabConfig,
    wan: Wan,
    joined: Option<wan::Joined>,
    clusters: Vec<Cluster>,
}

impl Lab {
    /// Builds the namespaces and links; no process runs yet.
    ///
    /// # Errors
    /// When the machine lacks something, or a command fails; what was made is removed again.
    pub async fn build(config: LabConfig) -> Result<Self> {
        let missing = requirements::missing();
        if !missing.is_empty() {
            bail!("this machine lacks: {}", missing.join("; "));
        }
        if config.clusters.is_empty()
            || config.clusters.len() > CLUSTERS_MAX
            || config.nodes_per_cluster > NODES_PER_CLUSTER_MAX
        {
            bail!("a lab has 1 to {CLUSTERS_MAX} clusters of up to {NODES_PER_CLUSTER_MAX} nodes");
        }
        if !REPLICAS.contains(&config.replicas) {
            bail!(
                "{} replicas: the server of a cluster begins with 1, 3 or 5",
                config.replicas
            );
        }
        for prefix in teardown::abandoned() {
            teardown::remove_lab(&prefix).await;
        }
        let prefix = new_prefix();
        let folder = teardown::make_folder(&prefix)?;
        let mut lab = Self {
            prefix,
            folder,
            config,
            wan: Wan::default(),
            joined: None,
            clusters: Vec::new(),
        };
        if let Err(error) = lab.wire().await {
            lab.remove().await;
            return Err(error);
        }
        Ok(lab)
    }

    /// Builds a lab and starts everything in it.
    ///
    /// # Errors
    /// As [`Self::build`] and [`Self::start`].
    pub async fn running(config: LabConfig) -> Result<Self> {
        let mut lab = Self::build(config).await?;
        lab.start().await?;
        Ok(lab)
    }

    /// Runs `body` in a lab that is built but not started, and removes the lab, also after a failure.
    ///
    /// # Errors
    /// As [`Self::build`], and when `body` fails or something of the lab is left.
    pub async fn within<T>(
        config: LabConfig,
        body: impl AsyncFnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let mut lab = Self::build(config).await?;
        let result = body(&mut lab).await;
        let failures = lab.remove().await;
        let value = result?;
        ensure!(failures.is_empty(), "clean-up: {}", failures.join("; "));
        Ok(value)
    }

    async fn wire(&mut self) -> Result<()> {
        let mut taps = Vec::new();
        for (index, name) in self.config.clusters.clone().iter().enumerate() {
            let id = u8::try_from(index + 1)?;
            let cluster = Cluster::wire(self, name, id).await?;
            if self.config.clusters.len() > 1 {
                taps.push(cluster.open_wan().await?);
            }
            self.clusters.push(cluster);
        }
        if !taps.is_empty() {
            self.joined = Some(self.wan.join(taps)?);
            for cluster in &self.clusters {
                cluster.route_to_others(&self.clusters).await?;
            }
        }
        Ok(())
    }

    /// Starts every server and every agent and waits until all are ready.
    ///
    /// # Errors
    /// When one does not get ready; the message ends with its log.
    pub async fn start(&mut self) -> Result<()> {
        let peers = self.clusters.iter().filter(|_| !self.config.separate);
        let all: Vec<_> = peers.map(Cluster::as_peer).collect();
        for cluster in &mut self.clusters {
            cluster.issue_certificates().await?;
        }
        for cluster in &mut self.clusters {
            cluster.issue_for_peers(&all).await?;
            cluster.start_server(&all).await?;
        }
        for cluster in &mut self.clusters {
            for node in cluster
                .nodes_mut()
                .iter_mut()
                .take(self.config.agents_per_cluster)
            {
                node.start_agent().await?;
            }
        }
        Ok(())
    }

    /// Gives a cluster one more machine, without an agent. Returns its place among the nodes.
    ///
    /// # Errors
    /// When a command fails.
    pub async fn add_bare_node(&mut self, cluster: usize) -> Result<usize> {
        let node = self.clusters[cluster].wire_next_node(self).await?;
        let nodes = self.clusters[cluster].nodes_mut();
        nodes.push(node);
        Ok(nodes.len() - 1)
    }

    /// The commands to enter each machine of the lab, for people.
    #[must_use]
    pub fn how_to_enter(&self) -> String {
        use std::fmt::Write as _;
        let mut text = format!("The lab runs; its files are in {}\n", self.folder.display());
        for cluster in &self.clusters {
            // Writing to a string does not fail.
            let _ = writeln!(text, "  cluster {}: {}", cluster.name(), cluster.cli_text());
            for replica in cluster.replicas() {
                let _ = writeln!(
                    text,
                    "    server {}: nsenter --net=/run/netns/{}",
                    replica.name(),
                    replica.netns()
                );
            }
            for node in cluster.nodes() {
                let _ = writeln!(
                    text,
                    "    node {}: nsenter --net=/run/netns/{}",
                    node.name(),
                    node.netns()
                );
                let _ = writeln!(
                    text,
                    "      its agent: clustermesh encryption --socket {} status",
                    node.socket().display()
                );
            }
        }
        text
    }

    /// First part of every name of this lab.
    #[must_use]
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Folder of the lab's files.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Settings with which it was built.
    #[must_use]
    pub const fn config(&self) -> &LabConfig {
        &self.config
    }

    /// The link between the clusters.
    #[must_use]
    pub const fn wan(&self) -> &Wan {
        &self.wan
    }

    /// A cluster by its place, from 0.
    #[must_use]
    pub fn cluster(&self, index: usize) -> &Cluster {
        &self.clusters[index]
    }

    /// A cluster by its place, to change it.
    pub fn cluster_mut(&mut self, index: usize) -> &mut Cluster {
        &mut self.clusters[index]
    }

    /// All clusters.
    #[must_use]
    pub fn clusters(&self) -> &[Cluster] {
        &self.clusters
    }

    /// Ends every process and removes every name. Returns what could not be removed.
    pub async fn remove(mut self) -> Vec<String> {
        let clusters = std::mem::take(&mut self.clusters);
        futures_util::future::join_all(clusters.into_iter().map(Cluster::stop)).await;
        self.joined = None;
        teardown::remove_lab(&self.prefix).await
    }
}

fn new_prefix() -> String {
    static LABS: AtomicU32 = AtomicU32::new(0);
    let number = LABS.fetch_add(1, Ordering::Relaxed);
    format!("{PREFIX_START}{:x}x{number}", std::process::id())
}

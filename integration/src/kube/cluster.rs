//! A whole Kubernetes cluster on the machines of a lab's cluster.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::control_plane::ControlPlane;
use super::machine::Machine;
use super::manifests::NAMESPACE;
use super::{Tools, family};
use crate::lab::cluster::Cluster;
use crate::lab::host::{command_in, ip_batch, patience, run};
use crate::lab::node::Node;

/// Seconds that one `kubectl` waits.
const WAIT_SECONDS: u32 = 60;
/// Longest wait for anything, seconds. On an idle machine a tenth of it is enough.
const WAIT_SECONDS_MAX: u64 = 300;
/// Arguments of `kubectl` for a report after a failure.
const REPORT: [&str; 3] = [
    "get nodes,pods --all-namespaces --output=wide --request-timeout=10s",
    "get events --all-namespaces --field-selector=type=Warning --request-timeout=10s",
    "logs --namespace=clustermesh --selector=app.kubernetes.io/name --all-containers --prefix --tail=15 \
     --ignore-errors --request-timeout=10s",
];

/// A running cluster.
#[derive(Debug)]
pub struct KubeCluster {
    name: String,
    folder: PathBuf,
    /// The namespace outside the clusters from which both can be reached.
    outside: String,
    kubectl: PathBuf,
    control_plane: ControlPlane,
    machines: Vec<Machine>,
    /// For machines that are added later.
    images: Vec<PathBuf>,
    /// The lab's first machine that has never been a node.
    next_machine: usize,
}

impl KubeCluster {
    /// Starts the control plane, and makes nodes of the first `nodes` machines.
    ///
    /// # Errors
    /// When the control plane does not get ready.
    pub async fn start(
        tools: &Tools,
        cluster: &Cluster,
        nodes: usize,
        lab: &str,
        images: &[PathBuf],
    ) -> Result<Self> {
        let folder = cluster
            .node(0)
            .folder()
            .parent()
            .context("cluster folder")?;
        let folder = folder.join("kube");
        family::prepare(cluster, nodes).await?;
        let kubeconfig = ControlPlane::prepare(tools, cluster, &folder).await?;
        let mut machines = Vec::new();
        let dns = tools.coredns().map(|_| family::control_plane(cluster));
        let dns = dns.as_deref();
        for node in cluster.nodes().iter().take(nodes) {
            let cgroup = format!("{lab}/{}-{}", cluster.name(), node.name());
            let machine = Machine::start(tools, node, &cgroup, &kubeconfig, images, dns)?;
            machines.push(machine);
        }
        let control_plane = ControlPlane::start(tools, cluster, &folder, kubeconfig).await?;
        Ok(Self {
            name: cluster.name().to_owned(),
            folder,
            outside: cluster.router_netns().to_owned(),
            kubectl: tools.programs.join("kubectl"),
            control_plane,
            machines,
            images: images.to_vec(),
            next_machine: nodes,
        })
    }

    /// Makes a node of the next machine of `cluster`, as an autoscaler does. Returns when it is ready.
    ///
    /// # Errors
    /// When it does not get ready.
    pub async fn add_node(&mut self, tools: &Tools, cluster: &Cluster, lab: &str) -> Result<()> {
        let name = self.boot_node(tools, cluster, lab).await?.name();
        self.wait(&format!("wait --for=create node/{name}")).await?;
        self.wait(&format!("wait --for=condition=Ready node/{name}"))
            .await
    }

    /// The same without waiting.
    pub(super) async fn boot_node<'a>(
        &mut self,
        tools: &Tools,
        cluster: &'a Cluster,
        lab: &str,
    ) -> Result<&'a Node> {
        let node = cluster.node(self.next_machine);
        self.next_machine += 1;
        family::prepare(cluster, self.next_machine).await?;
        let cgroup = format!("{lab}/{}-{}", cluster.name(), node.name());
        let machine = Machine::start(tools, node, &cgroup, self.kubeconfig(), &self.images, None)?;
        self.machines.push(machine);
        Ok(node)
    }

    /// The oldest nodes vanish with their disks. Their Nodes are deleted, as by a cloud's controller.
    pub(super) async fn lose_nodes(&mut self, cluster: &Cluster, count: usize) -> Result<()> {
        for name in self.unplug(cluster, count).await? {
            self.kubectl(&format!("delete node {name}")).await?;
        }
        Ok(())
    }

    /// The cable goes first, so that no connection is closed.
    async fn unplug(&mut self, cluster: &Cluster, count: usize) -> Result<Vec<String>> {
        let names = Vec::from_iter(self.nodes().take(count).map(str::to_owned));
        let lines = Vec::from_iter(names.iter().map(|name| format!("link set {name} down\n")));
        ip_batch(Some(cluster.router_netns()), &lines.concat()).await?;
        for machine in self.machines.drain(..names.len()) {
            machine.stop().await;
        }
        Ok(names)
    }

    /// Destroys the cluster, and returns a new one without nodes or objects.
    pub(super) async fn rebuild(
        mut self,
        tools: &Tools,
        cluster: &Cluster,
        lab: &str,
    ) -> Result<Self> {
        self.unplug(cluster, usize::MAX).await?;
        self.control_plane.stop().await;
        std::fs::remove_dir_all(&self.folder)?;
        let new = Self::start(tools, cluster, 0, lab, &self.images).await?;
        Ok(Self {
            next_machine: self.next_machine,
            ..new
        })
    }

    /// Drains the oldest node, switches it off and deletes it, as an autoscaler does.
    ///
    /// # Errors
    /// When its pods do not leave.
    pub async fn remove_node(&mut self) -> Result<()> {
        let name = self.nodes().next().context("no node")?.to_owned();
        self.wait(&format!(
            "drain {name} --ignore-daemonsets --delete-emptydir-data --force"
        ))
        .await?;
        self.machines.remove(0).stop().await;
        self.kubectl(&format!("delete node {name}")).await.map(drop)
    }

    /// Runs `kubectl` with the words of `line` and returns what it printed.
    ///
    /// # Errors
    /// When it fails.
    pub async fn kubectl(&self, line: &str) -> Result<String> {
        let mut command = self.outside_command(&self.kubectl);
        let output = run(command.args(line.split_whitespace())).await?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Runs a `kubectl` command that waits for something. Repeats it as long as a busy machine may need.
    ///
    /// # Errors
    /// When it does not come.
    pub async fn wait(&self, line: &str) -> Result<()> {
        let begun = Instant::now();
        let line = format!("{line} --timeout={WAIT_SECONDS}s");
        while let Err(error) = self.kubectl(&line).await {
            ensure!(begun.elapsed() < patience(WAIT_SECONDS_MAX), "{error:#}");
            // Some failures come immediately.
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    }

    /// Gives the machine of the control plane routes to the pods of each node. The API server passes requests on to pods.
    /// `cluster` is the lab's, with the same nodes.
    ///
    /// # Errors
    /// When Kubernetes gives a node no range, or `ip` fails.
    pub async fn route_to_pods(&self, cluster: &Cluster) -> Result<()> {
        let field = "jsonpath={.spec.podCIDR}";
        let mut routes = String::new();
        for node in cluster.nodes().iter().take(self.machines.len()) {
            let (name, address) = (node.name(), family::node(node));
            self.wait(&format!("wait --for={field} node/{name}"))
                .await?;
            let range = self
                .kubectl(&format!("get node {name} --output={field}"))
                .await?;
            writeln!(routes, "route replace {range} via {address}")?;
        }
        ip_batch(Some(cluster.server_netns()), &routes).await
    }

    /// Returns objects of the demo as `kubectl get` prints them.
    ///
    /// # Errors
    /// When they are not there.
    pub async fn get(&self, what: &str) -> Result<serde_json::Value> {
        let ask = format!("get {what} --namespace={NAMESPACE} --output=json");
        Ok(serde_json::from_str(&self.kubectl(&ask).await?)?)
    }

    /// Applies manifests.
    ///
    /// # Errors
    /// When the API server refuses them.
    pub async fn apply(&self, name: &str, manifests: &str) -> Result<()> {
        let path = self.folder.join(name).with_extension("yaml");
        std::fs::write(&path, manifests)?;
        self.kubectl(&format!("apply --filename {}", path.display()))
            .await
            .map(drop)
    }

    /// A program that runs outside the cluster, like an operator's.
    #[must_use]
    pub fn outside_command(&self, program: &Path) -> tokio::process::Command {
        let mut command = command_in(&self.outside, None, program);
        command
            .env("KUBECONFIG", self.control_plane.kubeconfig())
            // Its cache of the API server is for this lab only.
            .env("KUBECACHEDIR", self.folder.join("cache"));
        command
    }

    /// Name of the cluster.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Names of its nodes.
    pub fn nodes(&self) -> impl Iterator<Item = &str> {
        self.machines.iter().map(Machine::name)
    }

    /// The root directory of each node, as the lab sees it.
    ///
    /// # Errors
    /// When a node is off.
    pub fn roots(&self) -> Result<Vec<PathBuf>> {
        let root = |machine: &Machine| {
            Ok(PathBuf::from(format!(
                "/proc/{}/root",
                machine.first_process()?
            )))
        };
        self.machines.iter().map(root).collect()
    }

    /// Returns the nftables rules of all nodes.
    ///
    /// # Errors
    /// When a node is off, or `nft` fails.
    pub async fn rulesets(&self) -> Result<String> {
        let mut text = String::new();
        for machine in &self.machines {
            let mut nft = tokio::process::Command::new("nsenter");
            nft.arg(format!("--net=/proc/{}/ns/net", machine.first_process()?));
            let listed = run(nft.args(["nft", "list", "ruleset"])).await?;
            text += &String::from_utf8_lossy(&listed.stdout);
        }
        Ok(text)
    }

    /// Gives all nodes a further image.
    ///
    /// # Errors
    /// When a node is off, or refuses the file.
    pub async fn import_image(&self, file: &Path) -> Result<()> {
        for machine in &self.machines {
            let mut import = tokio::process::Command::new("nsenter");
            import.arg(format!("--target={}", machine.first_process()?));
            import.args(["--mount", "ctr", "--namespace=k8s.io", "images", "import"]);
            run(import.arg(file)).await?;
        }
        Ok(())
    }

    /// Gives new pods the DNS server at this address.
    pub(super) fn use_dns(&self, address: &str) -> Result<()> {
        let mut machines = self.machines.iter();
        machines.try_for_each(|machine| machine.use_dns(address))
    }

    /// Cuts the power of a node.
    ///
    /// # Errors
    /// When there is no such node, or it is off already.
    pub fn cut_power(&self, node: &str) -> Result<()> {
        let machine = self.machines.iter().find(|machine| machine.name() == node);
        machine.context("no such node")?.cut_power()
    }

    /// Folder of its files.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Configuration for clients of the API server.
    #[must_use]
    pub fn kubeconfig(&self) -> &Path {
        self.control_plane.kubeconfig()
    }

    /// The commands to enter it, for people.
    #[must_use]
    pub fn how_to_enter(&self) -> String {
        let mut text = format!(
            "cluster {}: nsenter --net=/run/netns/{} {} --kubeconfig {} get pods --all-namespaces\n",
            self.name,
            self.outside,
            self.kubectl.display(),
            self.kubeconfig().display()
        );
        for machine in &self.machines {
            if let Ok(pid) = machine.first_process() {
                text.push_str(&format!(
                    "  node {}: nsenter --all --target {pid}\n",
                    machine.name()
                ));
            }
        }
        text
    }

    /// State and logs of the cluster, to find the cause of a failure.
    pub async fn report(&self) -> String {
        let mut text = format!("cluster {}:\n", self.name);
        text.push_str(&self.control_plane.log_tails());
        for machine in &self.machines {
            if let Err(error) = machine.first_process() {
                text.push_str(&format!("{error:#}\n"));
            }
        }
        for line in REPORT {
            text.push_str(&match self.kubectl(line).await {
                Ok(said) => said,
                Err(error) => format!("{error:#}\n"),
            });
        }
        text
    }

    /// Switches everything off.
    pub async fn stop(self) {
        for machine in self.machines {
            machine.stop().await;
        }
        self.control_plane.stop().await;
    }
}

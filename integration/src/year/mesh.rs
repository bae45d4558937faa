//! The installation in the lab. As from the packages, each cluster has its own CA, and each host its own copies of files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tokio::process::Command;

use super::facts::{
    CLUSTER_BEHIND_NAT, CLUSTERS, Facts, MEMBERS, NODES, Name, VM_BEHIND_NAT, VMS, cluster_of,
};
use super::files::{self, host_name, peers_of};
use super::workload::Workload;
use crate::lab::clock::WallClock;
use crate::lab::cluster::Cluster;
use crate::lab::host::{command_in, run, run_unchecked};
use crate::lab::machine::{Machine, TOOLS};
use crate::lab::nat::{Nat, Ports};
use crate::lab::node::Node;
use crate::lab::pod::Pod;
use crate::lab::process::Process;
use crate::lab::{Lab, binaries_folder};
use crate::scenario::{NAMESPACE, behind_nat};
use crate::views::Operator;
use crate::wait::until;

/// In the maps, a cluster's name stands for its server.
pub struct Mesh<'lab> {
    pub lab: &'lab mut Lab,
    pub clock: WallClock,
    /// The configuration files follow these.
    pub facts: Facts,

    /// The directory of programs that an upgrade installs.
    pub newest: PathBuf,
    pub server_addresses: BTreeMap<Name, String>,
    /// The servers and agents that should run.
    pub daemons: BTreeMap<Name, Pid>,
    pub workloads: BTreeMap<Name, Workload>,
    /// The stores that a control fills.
    pub growing: BTreeSet<Name>,
    /// Each member's place among the lab's nodes.
    pub places: BTreeMap<Name, usize>,
    /// Those daemons that the lab has started itself.
    children: BTreeMap<Name, Process>,
    pods: BTreeMap<Name, Pod>,
    machines: BTreeMap<Name, Machine>,
}

fn cluster_index(name: Name) -> usize {
    usize::from(name.as_bytes()[0] - b'a')
}

/// A VM cannot follow a symbolic link out of its root.
fn link_or_copy(from: &Path, to: &Path) -> Result<()> {
    let _ = fs::remove_file(to);
    let made = fs::hard_link(from, to).or_else(|_| fs::copy(from, to).map(drop));
    made.with_context(|| from.display().to_string())
}

impl<'lab> Mesh<'lab> {
    /// The lab's directory of binaries must be empty. It gets the files that all hosts share, because VMs mount it.
    pub async fn new(lab: &'lab mut Lab, newest: PathBuf) -> Result<Self> {
        let tools = &lab.config().binaries;
        let (traffic, plugin) = ("clustermesh-lab-traffic", "clustermesh-cni");
        link_or_copy(&binaries_folder()?.join(traffic), &tools.join(traffic))?;
        symlink(newest.join(plugin), tools.join(plugin))?;
        let address = |name| {
            lab.cluster(cluster_index(name))
                .replica(0)
                .address()
                .to_owned()
        };
        Ok(Self {
            clock: WallClock::new(tools, "year").await?,
            server_addresses: CLUSTERS.map(|name| (name, address(name))).into(),
            lab,
            newest,
            facts: Facts::default(),
            daemons: BTreeMap::new(),
            workloads: BTreeMap::new(),
            growing: BTreeSet::new(),
            places: BTreeMap::new(),
            children: BTreeMap::new(),
            pods: BTreeMap::new(),
            machines: BTreeMap::new(),
        })
    }

    pub async fn install(&mut self) -> Result<()> {
        behind_nat::hide_cluster(self.cluster(CLUSTER_BEHIND_NAT)).await?;
        self.publish_names()?;
        for cluster in CLUSTERS {
            // Nine daemons that sync their files at each jump would mostly wait for the one disk.
            run(Command::new("mount")
                .args(["-t", "tmpfs", "-o", "mode=755", "year"])
                .arg(self.folder(cluster)))
            .await?;
        }
        for cluster in CLUSTERS {
            self.cli(cluster, "dev-ca init").await?;
            self.certify_server(cluster).await?;
            self.certify_operator(cluster).await?;
            for peer in peers_of(cluster) {
                self.certify_peer(cluster, peer).await?;
            }
        }
        for cluster in CLUSTERS {
            self.start(cluster).await?;
            self.apply(cluster, &files::manifests(cluster)).await?;
        }
        for node in NODES {
            self.add_node(node).await?;
        }
        for vm in VMS {
            self.add_vm(vm).await?;
        }
        MEMBERS
            .into_iter()
            .try_for_each(|member| self.start_workload(member))
    }

    pub fn cluster(&self, name: Name) -> &Cluster {
        self.lab.cluster(cluster_index(name))
    }

    pub fn host(&self, member: Name) -> &Node {
        self.cluster(member).node(self.places[member])
    }

    fn tools(&self) -> &Path {
        &self.lab.config().binaries
    }

    /// The directory of a daemon's configuration.
    pub fn folder(&self, name: Name) -> PathBuf {
        match CLUSTERS.contains(&name) {
            true => self.lab.folder().join(name),
            false => self.host(name).folder().to_owned(),
        }
    }

    pub fn state_folder(&self, name: Name) -> PathBuf {
        match self.machines.get(name) {
            Some(machine) => machine.root().join("var/lib/clustermesh/vm"),
            None if CLUSTERS.contains(&name) => self.folder(name).join("data"),
            None => self.host(name).state_folder(),
        }
    }

    fn log(&self, name: Name) -> PathBuf {
        match self.machines.get(name) {
            Some(machine) => machine.root().join("var/log/clustermesh-vm.log"),
            None => self.lab.folder().join(format!("{name}.log")),
        }
    }

    pub fn save_logs(&self, folder: &Path) {
        for name in CLUSTERS.into_iter().chain(MEMBERS) {
            // A failed installation has not started every daemon.
            let _ = fs::copy(self.log(name), folder.join(format!("{name}.log")));
        }
    }

    /// Writes the `/etc/hosts` of all hosts, which stands in for DNS.
    pub fn publish_names(&self) -> Result<()> {
        let line = |cluster| {
            format!(
                "{} {}\n",
                self.server_addresses[cluster],
                host_name(cluster)
            )
        };
        Ok(fs::write(
            self.tools().join("hosts"),
            CLUSTERS.map(line).concat(),
        )?)
    }

    /// A command on the host of a server or node, with the mesh's clock and names.
    pub fn command(&self, name: Name, program: &Path) -> Command {
        let unshare = Path::new("unshare");
        let mut command = match CLUSTERS.contains(&name) {
            true => command_in(self.cluster(name).server_netns(), None, unshare),
            false => self.host(name).command(unshare),
        };
        // The namespaces of later pods must appear in the agent's mounts.
        command.args(["--mount", "--propagation", "slave", "sh", "-c"]);
        command.arg("mount --bind \"$0\" /etc/hosts && exec \"$@\"");
        command.arg(self.tools().join("hosts")).arg(program);
        command.current_dir(self.folder(name)).env_clear();
        command.envs(
            std::env::vars_os()
                .filter(|(variable, _)| variable == "PATH" || variable == "RUST_LOG"),
        );
        self.clock.give(|variable, path| {
            command.env(variable, path);
        });
        command
    }

    fn program(&self, name: Name, program: &str) -> Command {
        self.command(name, &self.tools().join(cluster_of(name)).join(program))
    }

    /// `clustermesh-vm` on a VM.
    pub fn vm_command(&self, vm: Name) -> Command {
        let mut command = self.machines[vm].command("env");
        self.clock.give(|variable, path| {
            command.arg(format!(
                "{variable}={TOOLS}/{}",
                path.file_name().unwrap_or_default().display()
            ));
        });
        command.arg(format!("{TOOLS}/{}/clustermesh-vm", cluster_of(vm)));
        command
    }

    fn cli_command(&self, name: Name, line: &str) -> Command {
        let mut command = self.program(name, "clustermesh");
        let endpoint = format!("https://{}:2379", host_name(cluster_of(name)));
        command.args(line.split(' ')).envs([
            ("CLUSTERMESH_ENDPOINT", endpoint.as_str()),
            ("CLUSTERMESH_CA", "pki/ca.crt"),
            ("CLUSTERMESH_CERT", "pki/admin.crt"),
            ("CLUSTERMESH_KEY", "pki/admin.key"),
        ]);
        command
    }

    /// Runs `clustermesh` on the host of a server or node. A server may still be busy with a jump, so it tries again.
    pub async fn cli(&self, name: Name, line: &str) -> Result<String> {
        let attempt = || async { run(&mut self.cli_command(name, line)).await.map(Some) };
        Ok(String::from_utf8(until(line, attempt).await?.stdout)?)
    }

    /// The operator of the cluster that `name` is in, on its server's host.
    pub fn operator(&self, name: Name) -> Operator<'_> {
        let netns = self.cluster(name).server_netns();
        Operator {
            cli: Box::new(move |line: &str| Ok(self.cli_command(cluster_of(name), line))),
            netns,
            server_netns: netns,
        }
    }

    /// A cluster's status or a member's encryption status; `null` if the command prints none.
    pub async fn status(&self, name: Name) -> Result<Value> {
        let output = run_unchecked(self.status_command(name).args(["-o", "json"])).await?;
        Ok(serde_json::from_slice(&output.stdout).unwrap_or_default())
    }

    /// The same as text, with any error.
    pub async fn describe(&self, name: Name) -> Result<Vec<u8>> {
        let output = run_unchecked(&mut self.status_command(name)).await?;
        Ok([
            format!("\n== {name}\n").into_bytes(),
            output.stdout,
            output.stderr,
        ]
        .concat())
    }

    fn status_command(&self, name: Name) -> Command {
        let socket = match self.machines.get(name) {
            Some(machine) => machine.root().join("run/clustermesh/agent.sock"),
            None if NODES.contains(&name) => self.host(name).socket(),
            None => return self.cli_command(name, "status"),
        };
        self.cli_command(
            name,
            &format!("encryption status --socket {}", socket.display()),
        )
    }

    pub async fn apply(&self, cluster: Name, manifests: &str) -> Result<()> {
        fs::write(self.folder(cluster).join("apply.yaml"), manifests)?;
        self.cli(cluster, "apply -f apply.yaml").await.map(drop)
    }

    /// Issues a certificate with the default lifetime, and puts the CA's beside it.
    async fn issue(&self, cluster: Name, holder: &str, out: &Path) -> Result<()> {
        self.cli(
            cluster,
            &format!("dev-ca issue {holder} --force --out {}", out.display()),
        )
        .await?;
        let pki = self.folder(cluster).join("pki");
        if pki != out {
            fs::copy(pki.join("ca.crt"), out.join("ca.crt"))?;
        }
        Ok(())
    }

    pub async fn certify_server(&self, cluster: Name) -> Result<()> {
        let (host, address) = (host_name(cluster), &self.server_addresses[cluster]);
        let holder = format!("server server --cluster {cluster} --san {host} --san {address}");
        self.issue(cluster, &holder, &self.folder(cluster).join("pki"))
            .await
    }

    /// The operator is the observer of the run, so this certificate alone outlasts it.
    pub async fn certify_operator(&self, cluster: Name) -> Result<()> {
        let holder = format!("operator admin --cluster {cluster} --days 3000");
        self.issue(cluster, &holder, &self.folder(cluster).join("pki"))
            .await
    }

    async fn certify_peer(&self, cluster: Name, peer: Name) -> Result<()> {
        let out = self.folder(peer).join(format!("peer-{cluster}"));
        self.issue(cluster, &format!("peer remote --cluster {peer}"), &out)
            .await
    }

    async fn add_host(&mut self, member: Name) -> Result<()> {
        let place = self.lab.add_bare_node(cluster_index(member)).await?;
        self.places.insert(member, place);
        Ok(())
    }

    /// Installs a new host, with its pod.
    pub async fn add_node(&mut self, node: Name) -> Result<()> {
        self.add_host(node).await?;
        let cluster = cluster_of(node);
        let holder = format!("node {} --cluster {cluster}", self.host(node).name());
        self.issue(cluster, &holder, &self.folder(node).join("pki"))
            .await?;
        let mut pod = self.host(node).prepare_pod(NAMESPACE, node).await?;
        self.start(node).await?;
        pod.attach().await?;
        self.pods.insert(node, pod);
        Ok(())
    }

    async fn add_vm(&mut self, vm: Name) -> Result<()> {
        self.add_host(vm).await?;
        if vm == VM_BEHIND_NAT {
            Nat::before(self.lab, self.host(vm), Ports::Kept).await?;
        }
        let machine = Machine::boot(self.host(vm), vm).await?;
        symlink(format!("{TOOLS}/hosts"), machine.root().join("etc/hosts"))?;
        fs::write(
            machine.root().join("etc/nsswitch.conf"),
            "hosts: files dns\n",
        )?;
        fs::write(
            machine.root().join("etc/resolv.conf"),
            format!("nameserver 172.30.{}.1\n", self.cluster(vm).id()),
        )?;
        self.machines.insert(vm, machine);

        self.join(vm).await
    }

    /// Replaces the cluster's program files, as a package does. Helper processes notice that, and end.
    pub fn install_programs(&self, cluster: Name, source: &Path) -> Result<()> {
        let folder = self.tools().join(cluster);
        fs::create_dir_all(&folder)?;
        for suffix in ["", "-server", "-node", "-vm", "-wireguard"] {
            let program = format!("clustermesh{suffix}");
            link_or_copy(&source.join(&program), &folder.join(&program))?;
        }
        Ok(())
    }

    pub async fn join(&mut self, vm: Name) -> Result<()> {
        let create = format!("vm token create -n {NAMESPACE} --labels app={vm}");
        let line = self.cli(cluster_of(vm), &create).await?;
        let (_, arguments) = line.rsplit_once(" join ").with_context(|| line.clone())?;
        run(self
            .vm_command(vm)
            .arg("join")
            .args(arguments.trim_end_matches([')', '\n']).split(' ')))
        .await?;
        self.daemons.insert(vm, self.machines[vm].agent_pid()?);
        Ok(())
    }

    pub fn start_workload(&mut self, member: Name) -> Result<()> {
        let traffic = match self.machines.get(member) {
            Some(machine) => machine.traffic_command(),
            None => self.pods[member].traffic_command(),
        };
        self.workloads
            .insert(member, Workload::start(traffic, member)?);
        Ok(())
    }

    /// Writes the files of a server or node. Nobody edits those of a VM.
    pub fn configure(&self, name: Name) -> Result<()> {
        let folder = self.folder(name);
        let write = |file, text: String| {
            fs::write(folder.join("next.toml"), text)?;
            Ok(fs::rename(folder.join("next.toml"), folder.join(file))?)
        };
        if NODES.contains(&name) {
            return write(
                "config.toml",
                files::node(cluster_of(name), self.host(name), &self.facts),
            );
        }
        write("shared.toml", files::shared(name, &self.facts))?;
        write(
            "config.toml",
            files::server(
                name,
                self.cluster(name).id(),
                &self.server_addresses[name],
                &self.facts,
            ),
        )
    }

    /// Starts a daemon. It waits for a server, and for a node that has one.
    pub async fn start(&mut self, name: Name) -> Result<()> {
        let log = self.log(name);
        let process = if let Some(machine) = self.machines.get(name) {
            let process = Process::start(name, self.vm_command(name).arg("run"), &log)?;
            fs::write(
                machine.root().join("run/clustermesh-vm.pid"),
                process.pid().to_string(),
            )?;
            process
        } else {
            self.configure(name)?;
            let program = if NODES.contains(&name) {
                "clustermesh-node"
            } else {
                "clustermesh-server"
            };
            let mut command = self.program(name, program);
            command
                .arg("--config")
                .arg(self.folder(name).join("config.toml"));
            match self.facts.reaches_server(name) {
                true => Process::start_ready(name, &mut command, &log).await?,
                false => Process::start(name, &mut command, &log)?,
            }
        };
        self.daemons.insert(name, process.pid());
        self.children.insert(name, process);
        Ok(())
    }

    /// Stops a daemon, if it runs.
    pub async fn stop(&mut self, name: Name, signal: Signal) -> Result<()> {
        let pid = self.daemons.remove(name);
        if let Some(child) = self.children.remove(name) {
            child.stop(signal).await?;
        } else if let Some(pid) = pid.filter(|pid| kill(*pid, signal).is_ok()) {
            let program = format!("/proc/{pid}/exe");
            until("the agent ends", || async {
                Ok(fs::read_link(&program).err())
            })
            .await?;
        }
        Ok(())
    }
}

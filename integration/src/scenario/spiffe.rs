//! Two trust domains, a VM, and workloads that run the SPIFFE project's Python client.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::process::Command;

use super::{NAMESPACE, until};
use crate::lab::cluster::Cluster;
use crate::lab::host::{run, sh};
use crate::lab::machine::Machine;
use crate::lab::node::Node;
use crate::lab::pod::Pod;
use crate::lab::process::Process;
use crate::lab::{Lab, LabConfig};

/// The workload's program.
pub const CLIENT: &str = include_str!("../../spiffe/client.py");
/// The socket, as pods on Kubernetes and processes of a VM see it.
pub const SOCKET: &str = "/run/clustermesh/spiffe/workload.sock";
/// The copy of the client's environment on a VM.
const ON_VM: &str = "spiffe";
const PORT: &str = "8443";

/// Returns the virtual environment that `deploy/setup.sh` makes.
///
/// # Errors
/// It is not there.
pub fn environment() -> Result<PathBuf> {
    crate::judges::programs::tool("spiffe", "demo")
}

/// Returns the SPIFFE ID of an account in the scenarios' namespace.
#[must_use]
pub fn id(cluster: &str, account: &str) -> String {
    format!("spiffe://{cluster}/ns/{NAMESPACE}/sa/{account}")
}

/// Returns two clusters with one agent each. The second node of each can become a VM.
///
/// # Errors
/// As [`LabConfig::two_by_two`].
pub fn lab_config() -> Result<LabConfig> {
    Ok(LabConfig {
        agents_per_cluster: 1,
        ..LabConfig::two_by_two()?
    })
}

/// Returns the directory with `ca.crt`, `ca.key` and `jwt.key` of a cluster's servers.
///
/// # Errors
/// The lab's folder is not there.
pub fn keys(cluster: &Cluster) -> Result<PathBuf> {
    Ok(cluster
        .authority()?
        .join(format!("spiffe-{}", cluster.name())))
}

/// Creates a cluster's keys, and adds `[spiffe]` with further settings to its servers' configuration.
///
/// # Errors
/// A file cannot be written.
pub async fn configure(cluster: &Cluster, more: &str) -> Result<()> {
    let directory = keys(cluster)?;
    cluster.make_authority(&directory).await?;
    let [certificate, key, jwt] = ["ca.crt", "ca.key", "jwt.key"].map(|name| directory.join(name));
    let create = "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out".split(' ');
    run(Command::new("openssl").args(create).arg(&jwt)).await?;
    let table = format!(
        "\n[spiffe]\nca_cert = {certificate:?}\nca_key = {key:?}\njwt_key = {jwt:?}\n{more}"
    );
    cluster.edit_server_config(|config| config + &table)
}

/// Gives both running clusters keys for workloads, and joins the VM `db-1` to the second with the account `db`.
/// `wrapper` is a command that runs the join command, or empty.
///
/// # Errors
/// A server does not restart, or the VM cannot join.
pub async fn enable_and_join(lab: &mut Lab, wrapper: &str) -> Result<Machine> {
    for cluster in lab.clusters() {
        configure(cluster, "").await?;
    }
    lab.cluster_mut(0).stop_server(Signal::SIGTERM).await?;
    lab.cluster_mut(0).restart_server().await?;
    lab.cluster_mut(1).open_enrolment().await?;
    let cluster = lab.cluster(1);
    let machine = Machine::boot(cluster.node(1), "db-1").await?;
    let create = [
        "vm",
        "token",
        "create",
        "-n",
        NAMESPACE,
        "--service-account",
        "db",
    ];
    let line = cluster.run_cli(&create).await?;
    machine
        .paste(&format!("{wrapper} sh -c \"{}\"", line.trim()))
        .await?;
    let mut copy = Command::new("cp");
    run(copy
        .arg("-a")
        .arg(environment()?)
        .arg(machine.root().join(ON_VM)))
    .await?;
    Ok(machine)
}

/// Starts a pod on the cluster's first node, with a Workload that names the node.
///
/// # Errors
/// The server or the CNI plugin refuses.
pub async fn add_pod(cluster: &Cluster, name: &str, account: &str) -> Result<Pod> {
    let node = cluster.node(0);
    let spec = format!(
        "spec: {{node: {}, serviceAccount: {account}}}\n---",
        node.name()
    );
    cluster
        .apply(&super::workload(name, name).replace("---", &spec))
        .await?;
    node.add_pod(NAMESPACE, name).await
}

/// A place where the client runs.
#[derive(Clone, Copy, Debug)]
pub enum Workload<'a> {
    /// A pod of the node.
    Pod(&'a Node, &'a Pod),
    /// The node's own network namespace, as a hostNetwork pod has it.
    Host(&'a Node),
    /// A VM, as the user with this number.
    Vm(&'a Machine, u32),
}

impl Workload<'_> {
    fn command(self, arguments: &[&str]) -> Result<Command> {
        let python = environment()?.join("bin/python");
        let of_node = |node: &Node| node.socket().with_file_name("spiffe/workload.sock");
        let (mut command, socket) = match self {
            Self::Pod(node, pod) => (pod.command(&python), of_node(node)),
            Self::Host(node) => (node.command(&python), of_node(node)),
            Self::Vm(machine, user) => {
                let mut command = machine.command("setpriv");
                command.args([format!("--reuid={user}"), format!("/{ON_VM}/bin/python")]);
                (command, SOCKET.into())
            }
        };
        command.env(
            "SPIFFE_ENDPOINT_SOCKET",
            format!("unix://{}", socket.display()),
        );
        command.args(["-W", "ignore", "-c", CLIENT]).args(arguments);
        Ok(command)
    }

    /// Runs a command of the client, and returns its report.
    ///
    /// # Errors
    /// The client reports an error.
    pub async fn run(self, arguments: &[&str]) -> Result<Value> {
        let output = run(&mut self.command(arguments)?).await?;
        let report: Value = serde_json::from_slice(&output.stdout)?;
        ensure!(report["error"].is_null(), "{}", report["error"]);
        Ok(report)
    }

    /// Starts a command of the client.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start(self, arguments: &[&str], log: &Path) -> Result<Process> {
        Process::start("SPIFFE client", &mut self.command(arguments)?, log)
    }

    /// Fetches the SVID and the bundles. Returns the report, and a directory with their PEM files.
    ///
    /// # Errors
    /// The Workload API refuses.
    pub async fn fetch(self) -> Result<(Value, tempfile::TempDir)> {
        let (directory, inside) = match self {
            Self::Vm(machine, _) => {
                let directory = tempfile::tempdir_in(machine.root().join("tmp"))?;
                let inside = Path::new("/").join(directory.path().strip_prefix(machine.root())?);
                (directory, inside)
            }
            _ => {
                let directory = tempfile::tempdir()?;
                let inside = directory.path().to_owned();
                (directory, inside)
            }
        };
        let report = self.run(&["fetch", &inside.to_string_lossy()]).await?;
        Ok((report, directory))
    }
}

/// Checks by `openssl verify` the SVID in one directory of [`Workload::fetch`] against a bundle in another.
///
/// # Errors
/// The chain does not verify, for clients or for servers.
pub async fn verify(svid: &Path, bundles: &Path, domain: &str) -> Result<()> {
    let (svid, roots) = (svid.join("svid.pem"), bundles.join(format!("{domain}.pem")));
    let (svid, roots) = (svid.to_string_lossy(), roots.to_string_lossy());
    for purpose in ["sslclient", "sslserver"] {
        sh(
            "openssl",
            &[
                "verify",
                "-x509_strict",
                "-purpose",
                purpose,
                "-trusted",
                &roots,
                "-untrusted",
                &svid,
                &svid,
            ],
        )
        .await?;
    }
    Ok(())
}

/// Starts a TLS server on the VM, which accepts only the account `web` of cluster `a`. Returns it with its address.
///
/// # Errors
/// The VM is not listed, or the server cannot be started.
pub async fn serve_on_vm(lab: &Lab, machine: &Machine) -> Result<(Process, String)> {
    let log = lab.folder().join("spiffe-server.log");
    let server = Workload::Vm(machine, 0).start(&["serve", PORT, &id("a", "web")], &log)?;
    let address = until("the VM has an address", || async {
        let listed = lab.cluster(1).machines().await?;
        let addresses = listed
            .iter()
            .filter_map(|vm| vm["addresses"].as_array())
            .flatten();
        Ok(addresses
            .filter_map(Value::as_str)
            .find(|text| !text.contains(':'))
            .map(str::to_owned))
    });
    Ok((server, address.await?))
}

/// Opens mutual TLS to the VM's server, and returns the protocol version.
///
/// # Errors
/// One end has not verified the other.
pub async fn dial_vm(client: Workload<'_>, address: &str) -> Result<String> {
    let report = client.run(&["dial", address, PORT, &id("b", "db")]).await?;
    ensure!(
        report["client"] == id("a", "web"),
        "the VM refused: {report}"
    );
    Ok(report["version"].as_str().unwrap_or_default().to_owned())
}

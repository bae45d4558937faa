//! The measured server, the group of replicas that takes its place, and the certificates of everybody.

use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, bail, ensure};
use clustermesh_ca::{Authority, DAY, Pair, Profile, Subject};
use clustermesh_client::{Client, ClientConfig, TlsPaths};
use futures_util::future::try_join_all;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use tokio::process::Command;

use super::Played;
use super::records::{Cluster, OWN_ID};
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::process::Process;

/// Name of the measured cluster.
pub(super) const CLUSTER: &str = "measured";
/// Name of the certificate by which it reads others.
const REMOTE: &str = "remote";
/// Name of all servers' certificates.
const SERVER: &str = "server";
/// Name of the operator's certificate.
const OPERATOR: &str = "admin";
/// Its command `agent` holds the records like an agent.
const AGENT_PROGRAM: &str = "clustermesh-bench";
/// Replicas of the group.
pub(super) const REPLICAS: usize = 3;

/// Folder, addresses and processes of the measured cluster's servers.
pub(super) struct Site {
    programs: PathBuf,
    folder: PathBuf,
    pub(super) ca: Pair,
    pub(super) own: Cluster,
    /// Niceness of the servers.
    pub(super) nice: u8,
    /// Those of the group. The single server has the first one.
    addresses: [Ipv4Addr; REPLICAS],
    /// By the place of the address.
    processes: [Option<Process>; REPLICAS],
}

impl Site {
    /// Makes the authority and the server's own certificates.
    ///
    /// # Errors
    /// When a program is missing or a file cannot be written.
    pub(super) fn make(
        programs: &Path,
        folder: &Path,
        addresses: [Ipv4Addr; REPLICAS],
        own: Cluster,
    ) -> Result<Self> {
        let path = programs.join("clustermesh-server");
        ensure!(
            path.is_file(),
            "{} is missing: run `make build`",
            path.display()
        );
        let site = Self {
            programs: programs.to_owned(),
            folder: folder.to_owned(),
            ca: Authority::create("bench", SystemTime::now())?,
            own,
            nice: 0,
            addresses,
            processes: [const { None }; REPLICAS],
        };
        site.issue_server(CLUSTER, &addresses)?;
        site.issue(Subject::new(Profile::Peer, CLUSTER, REMOTE))?;
        site.issue(Subject::new(Profile::Operator, CLUSTER, OPERATOR))?;
        std::fs::write(site.server_tls(CLUSTER).ca, &site.ca.certificate)?;
        Ok(site)
    }

    fn pki(&self) -> PathBuf {
        self.folder.join("pki")
    }

    fn issue(&self, subject: Subject<'_>) -> Result<()> {
        let pair = Authority::load(&self.ca)?.issue(None, subject, SystemTime::now(), 365 * DAY)?;
        let paths = self.tls(subject.cluster, subject.name);
        std::fs::create_dir_all(self.pki().join(subject.cluster))?;
        std::fs::write(paths.cert, pair.certificate)?;
        Ok(std::fs::write(paths.key, pair.key)?)
    }

    /// An operator's client of the server at this place.
    pub(super) fn operator(&self, place: usize) -> Result<Client> {
        Ok(Client::new(&ClientConfig {
            endpoints: vec![endpoint(self.addresses[place])],
            tls: Some(self.tls(CLUSTER, OPERATOR).into()),
            server_name: None,
        })?)
    }

    /// Issues the certificate of a cluster's servers.
    ///
    /// # Errors
    /// When it cannot be written.
    pub(super) fn issue_server(&self, cluster: &str, addresses: &[Ipv4Addr]) -> Result<()> {
        let hosts = Vec::from_iter(addresses.iter().map(ToString::to_string));
        self.issue(Subject {
            hosts: &hosts,
            ..Subject::new(Profile::Server, cluster, SERVER)
        })
    }

    /// The files of that certificate.
    pub(super) fn server_tls(&self, cluster: &str) -> TlsPaths {
        self.tls(cluster, SERVER)
    }

    fn tls(&self, cluster: &str, name: &str) -> TlsPaths {
        let folder = self.pki().join(cluster);
        TlsPaths {
            ca: self.pki().join("ca.crt"),
            cert: folder.join(format!("{name}.crt")),
            key: folder.join(format!("{name}.key")),
        }
    }

    /// Issues the certificate of the node with this number. Returns how its agent reaches the servers. Agents begin with
    /// different ones.
    ///
    /// # Errors
    /// When it cannot be written.
    pub(super) fn node(&self, number: u32, name: &str) -> Result<ClientConfig> {
        self.issue(Subject::new(Profile::Node, CLUSTER, name))?;
        let mut endpoints = self.addresses.map(endpoint).to_vec();
        endpoints.rotate_left(usize::try_from(number)? % REPLICAS);
        Ok(ClientConfig {
            endpoints,
            tls: Some(self.tls(CLUSTER, name).into()),
            server_name: None,
        })
    }

    /// Runs the program that holds the records like the agent of this client's node, and takes so many pods of other
    /// clusters (0 = all). Returns the bytes that its memory grew by.
    ///
    /// # Errors
    /// When it fails.
    pub(super) async fn agent_bytes(
        &self,
        config: &ClientConfig,
        remote_pods_max: u32,
    ) -> Result<f64> {
        let tls = config.tls.as_ref().context("no certificate")?;
        let [server, ..] = self.addresses;
        let mut command = Command::new(self.programs.join(AGENT_PROGRAM));
        command
            .args([
                "agent",
                "--endpoint",
                &endpoint(server),
                "--remote-pods-max",
            ])
            .arg(remote_pods_max.to_string())
            .args([
                Path::new("--ca"),
                tls.ca.place(),
                Path::new("--cert"),
                tls.cert.place(),
            ])
            .args([Path::new("--key"), tls.key.place()]);
        let said = String::from_utf8(run(&mut command).await?.stdout)?;
        Ok(said.trim().parse()?)
    }

    /// Writes the configurations of the server and of the group. They copy these clusters.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub(super) fn configure(&self, others: &[Played]) -> Result<()> {
        let remote = self.tls(CLUSTER, REMOTE);
        let mut peers = String::new();
        for Played {
            cluster, endpoint, ..
        } in others
        {
            let name = &cluster.name;
            write!(
                peers,
                "\n[[peers]]\nname = {name:?}\nendpoints = [{endpoint:?}]\ncert = {:?}\nkey = {:?}\n",
                remote.cert, remote.key,
            )?;
        }
        let group = (0..).zip(&self.addresses);
        let group: Vec<String> = group
            .map(|(place, address)| format!("{}=https://{address}:2380", replica(place)))
            .collect();
        let [first, ..] = self.addresses;
        self.write_config(SERVER, first, "", &peers)?;
        for (place, address) in (0..).zip(&self.addresses) {
            let name = replica(place);
            let section = format!(
                "\n[replica]\nname = {name:?}\nlisten_peer = \"{address}:2380\"\ninitial_cluster = {group:?}\n"
            );
            self.write_config(&name, *address, &section, &peers)?;
        }
        Ok(())
    }

    fn write_config(
        &self,
        name: &str,
        address: Ipv4Addr,
        replica: &str,
        peers: &str,
    ) -> Result<()> {
        let own = self.server_tls(CLUSTER);
        let config = format!(
            "data_dir = {data:?}\nlisten_client = \"{address}:2379\"\nlisten_admin = \"{address}:9962\"\nonly_listed_peers = false\n\n\
             [cluster]\nname = {CLUSTER:?}\nid = {OWN_ID}\nsettle_seconds = 0\n\
             {ranges}\nservice_cidr_v4 = \"198.18.0.0/16\"\n\n\
             [tls]\nca = {ca:?}\ncert = {cert:?}\nkey = {key:?}\n{replica}{peers}",
            data = self.folder.join(format!("data-{name}")),
            ranges = self.own.ranges(),
            ca = own.ca,
            cert = own.cert,
            key = own.key,
        );
        let path = self.config_path(name);
        std::fs::write(&path, config).with_context(|| path.display().to_string())
    }

    fn config_path(&self, name: &str) -> PathBuf {
        self.folder.join(format!("{name}.toml"))
    }

    /// Starts the server with this name and waits until it is ready.
    async fn run(&self, name: &str) -> Result<Process> {
        let mut command = Command::new("nice");
        command
            .arg(format!("-n{}", self.nice))
            .arg(self.programs.join("clustermesh-server"))
            .arg("--config")
            .arg(self.config_path(name))
            .env("RUST_LOG", "warn");
        let log = self.folder.join(format!("{name}.log"));
        Process::start_ready(name, &mut command, &log).await
    }

    /// Starts the single server and waits until it is ready.
    ///
    /// # Errors
    /// When it does not get ready; the message ends with its log.
    pub(super) async fn start(&mut self) -> Result<()> {
        self.processes[0] = Some(self.run(SERVER).await?);
        Ok(())
    }

    /// Starts the group of replicas, with an empty store, and waits until all are ready.
    ///
    /// # Errors
    /// When one does not get ready; the message ends with its log.
    pub(super) async fn start_group(&mut self) -> Result<()> {
        let names: Vec<String> = (0..REPLICAS).map(replica).collect();
        let started = try_join_all(names.iter().map(|name| self.run(name))).await?;
        for (place, process) in self.processes.iter_mut().zip(started) {
            *place = Some(process);
        }
        Ok(())
    }

    /// Ends the leader of the group without letting it finish anything.
    ///
    /// # Errors
    /// When no replica leads.
    pub(super) async fn kill_leader(&mut self) -> Result<()> {
        let leader = self.leader().await?;
        let process = self.processes.get_mut(leader).and_then(Option::take);
        let process = process.context("the leader does not run")?;
        process.stop(Signal::SIGKILL).await?;
        Ok(())
    }

    /// The place of the leader.
    async fn leader(&self) -> Result<usize> {
        for place in 0..REPLICAS {
            let status = self.operator(place)?.store_status().await?;
            if status.header.map(|header| header.member_id) == Some(status.leader) {
                return Ok(place);
            }
        }
        bail!("no replica leads")
    }

    /// The process id of the single server.
    ///
    /// # Errors
    /// When it does not run.
    pub(super) fn pid(&self) -> Result<Pid> {
        let [server, ..] = &self.processes;
        Ok(server.as_ref().context("the server does not run")?.pid())
    }

    /// Ends all servers without letting them finish anything.
    ///
    /// # Errors
    /// When one does not end.
    pub(super) async fn kill(&mut self) -> Result<()> {
        for process in self.processes.iter_mut().filter_map(Option::take) {
            process.stop(Signal::SIGKILL).await?;
        }
        Ok(())
    }

    /// The servers that run.
    pub(super) fn pids(&self) -> Vec<Pid> {
        self.processes.iter().flatten().map(Process::pid).collect()
    }
}

/// The most memory that a process had at any time, MiB.
pub(super) fn peak_mib(process: Pid) -> Result<f64> {
    let path = format!("/proc/{process}/status");
    let status = std::fs::read_to_string(&path).with_context(|| path.clone())?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = line.and_then(|rest| rest.split_whitespace().next());
    let kib: f64 = kib
        .with_context(|| format!("no VmHWM in {path}"))?
        .parse()?;
    Ok(kib / 1_024.0)
}

fn endpoint(server: Ipv4Addr) -> String {
    format!("https://{server}:2379")
}

/// Name of the replica at this place.
fn replica(place: usize) -> String {
    format!("r{}", place + 1)
}

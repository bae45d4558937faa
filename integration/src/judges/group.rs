//! A group of replicas, etcd's or ours, as processes on loopback addresses of its own, behind mutual TLS.

use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use clustermesh_api::etcd::rpc::StatusRequest;
use clustermesh_api::etcd::rpc::maintenance_client::MaintenanceClient;
use clustermesh_client::{Client, ClientConfig, TlsPaths};
use nix::sys::signal::Signal;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::programs::Programs;
use crate::lab::host::run;
use crate::lab::process::Process;

/// Cluster name in the certificates.
const CERTIFICATE_CLUSTER: &str = "judged";
/// Addresses of one process. After the last one it starts again from the first.
const LAST_OCTETS: u16 = 250;
/// Longest wait for a leader.
const ELECTION_TIME_MAX: Duration = Duration::from_secs(30);
/// Pause between two questions for the leader.
const ELECTION_POLL: Duration = Duration::from_millis(10);

/// Maker of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The server that ours is compared with.
    Etcd,
    /// `clustermesh-server` as a plain store.
    Ours,
}

impl Kind {
    /// Name in reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Ours => "clustermesh",
        }
    }
}

/// Settings of a group.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Replicas: 1, 3 or 5.
    pub replicas: u8,
    /// Whether every acknowledged write must be on disk. Tests that only compare answers turn this off for speed, if a
    /// server can.
    pub durable: bool,
    /// Bytes of log after which ours take a snapshot; `None` for their default.
    pub snapshot_log_bytes: Option<u64>,
}

/// Certificates of one group.
#[derive(Clone, Debug)]
pub struct Pki {
    folder: PathBuf,
}

impl Pki {
    /// The authority.
    #[must_use]
    pub fn authority(&self) -> PathBuf {
        self.folder.join("ca.crt")
    }

    /// Certificate and key of the operator.
    #[must_use]
    pub fn operator(&self) -> (PathBuf, PathBuf) {
        self.pair("admin")
    }

    fn pair(&self, name: &str) -> (PathBuf, PathBuf) {
        let folder = self.folder.join(CERTIFICATE_CLUSTER);
        (
            folder.join(format!("{name}.crt")),
            folder.join(format!("{name}.key")),
        )
    }

    async fn make(programs: &Programs, folder: &Path, addresses: &[Ipv4Addr]) -> Result<Self> {
        let authority = folder.to_str().context("folder name")?;
        let out = folder.join(CERTIFICATE_CLUSTER);
        let dev_ca = || {
            let mut command = Command::new(programs.cli());
            command.arg("dev-ca");
            command
        };
        run(dev_ca().args(["init", "--dir", authority])).await?;
        let issue = |role: &str, name: &str| {
            let mut command = dev_ca();
            command
                .args(["issue", role, name, "--cluster", CERTIFICATE_CLUSTER])
                .args(["--dir", authority, "--out"])
                .arg(&out);
            command
        };
        let mut server = issue("server", "server");
        server.args(["--san", "localhost"]);
        for address in addresses {
            server.args(["--san", &address.to_string()]);
        }
        run(&mut server).await?;
        run(&mut issue("operator", "admin")).await?;
        Ok(Self {
            folder: folder.to_owned(),
        })
    }
}

/// One replica.
#[derive(Debug)]
pub struct Member {
    name: String,
    address: Ipv4Addr,
    folder: PathBuf,
    /// Whether it begins as a member that a running group has added.
    joins: bool,
    process: Option<Process>,
}

impl Member {
    fn new(number: usize, address: Ipv4Addr, folder: &Path, joins: bool) -> Result<Self> {
        // All names have the same length, because tables are as wide as the names in them.
        let name = format!("member-{number}");
        let folder = folder.join(&name);
        std::fs::create_dir_all(&folder)?;
        Ok(Self {
            name,
            address,
            folder,
            joins,
            process: None,
        })
    }

    /// Its process.
    ///
    /// # Errors
    /// When it does not run.
    pub fn process(&self) -> Result<&Process> {
        self.process
            .as_ref()
            .with_context(|| format!("{} does not run", self.name))
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its address.
    #[must_use]
    pub const fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Its data folder.
    #[must_use]
    pub fn data(&self) -> PathBuf {
        self.folder.join("data")
    }

    /// URL for clients.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("https://{}:2379", self.address)
    }

    /// URL for the other replicas.
    #[must_use]
    pub fn peer_url(&self) -> String {
        format!("https://{}:2380", self.address)
    }
}

/// A running group.
#[derive(Debug)]
pub struct Group {
    kind: Kind,
    settings: Settings,
    programs: Programs,
    pki: Pki,
    members: Vec<Member>,
    folder: PathBuf,
    /// Address for a replica that joins later. The certificate contains it, too.
    joining: Ipv4Addr,
    /// Further tables of our configuration.
    sections: String,
}

impl Group {
    /// Makes certificates and data folders below `folder`, starts the replicas and waits until all are ready.
    ///
    /// # Errors
    /// When something cannot be made or a replica does not get ready.
    pub async fn start(
        kind: Kind,
        settings: Settings,
        programs: &Programs,
        folder: &Path,
    ) -> Result<Self> {
        Self::start_with(kind, settings, String::new(), programs, folder).await
    }

    /// Starts the servers of a cluster, with these lines in `[history]`. A plain store has no history.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn start_cluster(
        replicas: u8,
        history: &str,
        programs: &Programs,
        folder: &Path,
    ) -> Result<Self> {
        let settings = Settings {
            replicas,
            durable: true,
            snapshot_log_bytes: None,
        };
        let sections = format!(
            "[history]\n{history}\n[cluster]\nname = \"{CERTIFICATE_CLUSTER}\"\nid = 1\nsettle_seconds = 0\n\
             pod_cidr_v4 = \"10.1.0.0/16\"\nservice_cidr_v4 = \"10.101.0.0/16\"\n"
        );
        Self::start_with(Kind::Ours, settings, sections, programs, folder).await
    }

    async fn start_with(
        kind: Kind,
        settings: Settings,
        sections: String,
        programs: &Programs,
        folder: &Path,
    ) -> Result<Self> {
        let mut addresses = own_addresses(settings.replicas + 1)?;
        std::fs::create_dir_all(folder).with_context(|| folder.display().to_string())?;
        let pki = Pki::make(programs, &folder.join("pki"), &addresses).await?;
        let joining = addresses.pop().context("an address")?;
        let members = (1..)
            .zip(addresses)
            .map(|(number, address)| Member::new(number, address, folder, false))
            .collect::<Result<_>>()?;
        let mut group = Self {
            kind,
            settings,
            programs: programs.clone(),
            pki,
            members,
            folder: folder.to_owned(),
            joining,
            sections,
        };
        group.launch_all().await?;
        Ok(group)
    }

    /// Maker of its servers.
    #[must_use]
    pub const fn kind(&self) -> Kind {
        self.kind
    }

    /// Its replicas.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Its certificates.
    #[must_use]
    pub const fn pki(&self) -> &Pki {
        &self.pki
    }

    /// Prepares one more replica, which [`Self::launch_all`] starts once the group has added it.
    ///
    /// # Errors
    /// When its folder cannot be made.
    pub fn expect_member(&mut self) -> Result<()> {
        let number = self.members.len() + 1;
        let joining = Member::new(number, self.joining, &self.folder, true)?;
        self.members.push(joining);
        Ok(())
    }

    /// Id of a replica, and of the one that it takes for the leader.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn ids(&self, member: usize) -> Result<(u64, u64)> {
        let channel = self.connect(member).await?.channel();
        let status = MaintenanceClient::new(channel)
            .status(StatusRequest::default())
            .await?
            .into_inner();
        Ok((
            status.header.map_or(0, |header| header.member_id),
            status.leader,
        ))
    }

    /// The replica that leads.
    ///
    /// # Errors
    /// When none does in time, or one cannot be asked.
    pub async fn leader(&self) -> Result<usize> {
        let asked = async {
            loop {
                for number in 0..self.members.len() {
                    let (own, leader) = self.ids(number).await?;
                    if own != 0 && leader == own {
                        return anyhow::Ok(number);
                    }
                }
                sleep(ELECTION_POLL).await;
            }
        };
        timeout(ELECTION_TIME_MAX, asked)
            .await
            .context("no replica leads")?
    }

    /// A connection to one replica, for the operator.
    ///
    /// # Errors
    /// When it cannot be made.
    pub async fn connect(&self, member: usize) -> Result<Client> {
        let member = &self.members[member % self.members.len()];
        let (cert, key) = self.pki.operator();
        let config = ClientConfig {
            endpoints: vec![member.endpoint()],
            tls: Some(
                TlsPaths {
                    ca: self.pki.authority(),
                    cert,
                    key,
                }
                .into(),
            ),
            server_name: None,
        };
        Client::connect(&config)
            .await
            .with_context(|| format!("connection to {}", member.name))
    }

    /// Ends one replica.
    ///
    /// # Errors
    /// When it does not run or does not end.
    pub async fn stop(&mut self, member: usize, signal: Signal) -> Result<()> {
        let member = &mut self.members[member];
        let process = member
            .process
            .take()
            .with_context(|| format!("{} does not run", member.name))?;
        process.stop(signal).await?;
        Ok(())
    }

    /// Ends all replicas at once, without letting them finish anything.
    ///
    /// # Errors
    /// When one does not end.
    pub async fn kill(&mut self) -> Result<()> {
        for number in 0..self.members.len() {
            if self.members[number].process.is_some() {
                self.stop(number, Signal::SIGKILL).await?;
            }
        }
        Ok(())
    }

    /// Starts all replicas that do not run and waits until they are ready.
    ///
    /// # Errors
    /// When one does not get ready.
    pub async fn launch_all(&mut self) -> Result<()> {
        let mut starting = tokio::task::JoinSet::new();
        for (number, member) in self.members.iter().enumerate() {
            if member.process.is_some() {
                continue;
            }
            let mut command = self.command(member)?;
            let (name, log) = (member.name.clone(), member.folder.join("log"));
            starting.spawn(async move {
                let started = Process::start_ready(&name, &mut command, &log).await;
                (number, started)
            });
        }
        while let Some(started) = starting.join_next().await {
            let (number, process) = started?;
            self.members[number].process = Some(process?);
        }
        Ok(())
    }

    fn command(&self, member: &Member) -> Result<Command> {
        match self.kind {
            Kind::Etcd => Ok(self.etcd_command(member)),
            Kind::Ours => self.our_command(member),
        }
    }

    /// `NAME=URL` of every replica, a form that both servers accept.
    fn initial_cluster(&self) -> Vec<String> {
        let pair = |member: &Member| format!("{}={}", member.name, member.peer_url());
        self.members.iter().map(pair).collect()
    }

    fn etcd_command(&self, member: &Member) -> Command {
        let (cert, key) = self.pki.pair("server");
        let mut command = Command::new(self.programs.etcd());
        command
            .args(["--name", &member.name, "--log-level", "warn"])
            .args(["--listen-client-urls", &member.endpoint()])
            .args(["--advertise-client-urls", &member.endpoint()])
            .args(["--listen-peer-urls", &member.peer_url()])
            .args(["--initial-advertise-peer-urls", &member.peer_url()])
            .args(["--initial-cluster", &self.initial_cluster().join(",")])
            .args([
                "--initial-cluster-state",
                if member.joins { "existing" } else { "new" },
            ])
            .args(["--client-cert-auth", "--peer-client-cert-auth"])
            .arg("--data-dir")
            .arg(member.folder.join("data"));
        for prefix in ["", "peer-"] {
            command
                .arg(format!("--{prefix}trusted-ca-file"))
                .arg(self.pki.authority())
                .arg(format!("--{prefix}cert-file"))
                .arg(&cert)
                .arg(format!("--{prefix}key-file"))
                .arg(&key);
        }
        if !self.settings.durable {
            command.arg("--unsafe-no-fsync");
        }
        command
    }

    fn our_command(&self, member: &Member) -> Result<Command> {
        let (cert, key) = self.pki.pair("server");
        let mut config = format!(
            "data_dir = {:?}\nlisten_client = \"{address}:2379\"\nlisten_admin = \"{address}:9962\"\n",
            member.folder.join("data"),
            address = member.address,
        );
        if let Some(bytes) = self.settings.snapshot_log_bytes {
            writeln!(config, "snapshot_log_bytes = {bytes}")?;
        }
        write!(
            config,
            "\n[tls]\nca = {:?}\ncert = {cert:?}\nkey = {key:?}\n\n[compaction]\nmode = \"off\"\n\n\
             [replica]\nname = {:?}\nlisten_peer = \"{}:2380\"\n",
            self.pki.authority(),
            member.name,
            member.address,
        )?;
        if member.joins {
            let (own, others) = (member.peer_url(), self.members[0].peer_url());
            writeln!(config, "peer_url = {own:?}\njoin = [{others:?}]")?;
        } else {
            writeln!(config, "initial_cluster = {:?}", self.initial_cluster())?;
        }
        let path = member.folder.join("server.toml");
        std::fs::write(&path, config + &self.sections)
            .with_context(|| path.display().to_string())?;
        let mut command = Command::new(self.programs.server());
        command.arg("--config").arg(path).env("RUST_LOG", "warn");
        Ok(command)
    }
}

/// Loopback addresses that no other group on this machine uses. So all groups can use well-known ports.
///
/// # Errors
/// None that can happen.
pub fn own_addresses(count: u8) -> Result<Vec<Ipv4Addr>> {
    static USED: AtomicU16 = AtomicU16::new(0);
    // The middle octets tell processes apart, the last one the replicas of this process.
    let [high, low] = u16::try_from(std::process::id() % 0x1_0000)?.to_be_bytes();
    (0..count)
        .map(|_| {
            let used = USED.fetch_add(1, Ordering::Relaxed);
            let last = u8::try_from(used % LAST_OCTETS)? + 1;
            Ok(Ipv4Addr::new(127, high | 0x40, low, last))
        })
        .collect()
}

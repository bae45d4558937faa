//! The server's configuration file: TOML, unknown keys refused, checked once as a whole.

mod address;
mod advertise;
mod cluster;
mod compaction;
mod enrolment;
mod history;
mod issuers;
mod limits;
mod members;
mod peers;
mod replica;
mod secrets;
mod spiffe;
mod store_copy;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clustermesh_decisions::ClusterSettings;
use clustermesh_process::{Pem, TlsMaterial, TlsPaths};
use serde::{Deserialize, Serialize};

pub use advertise::AdvertiseSection;
pub(crate) use advertise::url_of;
pub use cluster::ClusterConfig;
pub use compaction::{CompactionConfig, CompactionMode, Retention};
pub use enrolment::{EnrolmentSection, KubernetesSection};
pub use history::HistoryConfig;
pub use issuers::IssuerSection;
pub use limits::LimitsConfig;
pub use members::{Declarations, KnownMember, Members, RosterSection};
pub use peers::{MAX_ENDPOINTS_PER_PEER, Origin, PeerConfig};
pub use replica::ReplicaSection;
pub use secrets::SecretsSection;
pub use spiffe::SpiffeSection;
pub use store_copy::StoreCopySection;

/// `auth_token_ttl_seconds`.
const AUTH_TOKEN_TTL_SECONDS: std::ops::RangeInclusive<u32> = 1..=86_400;
/// `watch_progress_notify_interval_ms`.
const WATCH_PROGRESS_NOTIFY_INTERVAL_MS: std::ops::RangeInclusive<u64> = 100..=86_400_000;
/// `snapshot_log_bytes`.
const SNAPSHOT_LOG_BYTES: std::ops::RangeInclusive<u64> = 1 << 20..=4 << 30;
/// `drain_seconds`.
const DRAIN_MAX_SECONDS: u64 = 3_600;
/// The configuration file has at most so many bytes.
pub const MAX_CONFIG_FILE_BYTES: u64 = 1 << 20;

/// Everything that the file says, with defaults filled in.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The cluster that this server owns. Absent: a plain store that writes nothing of its own.
    pub cluster: Option<ClusterConfig>,
    /// Folder of log, vote and snapshots.
    #[serde(default = "default_data_dir")]
    pub data_dir: PathBuf,
    /// gRPC and HTTP over mutual TLS.
    #[serde(
        default = "default_listen_client",
        deserialize_with = "address::deserialize"
    )]
    pub listen_client: SocketAddr,
    /// The client port once more, in clear and without certificates: every process of this machine has an operator's
    /// rights there. Loopback only; absent: none.
    #[serde(default, deserialize_with = "address::deserialize_some")]
    pub listen_client_clear: Option<SocketAddr>,
    /// TCP and UDP port for an entry point. It admits peers, and VMs with `enrolment.entry_point`. Absent: none.
    #[serde(default, deserialize_with = "address::deserialize_some")]
    pub listen_entry: Option<SocketAddr>,
    /// Peers with `relay` may reach each other through this server.
    #[serde(default)]
    pub meeting_point: bool,
    /// Proxy for the connections to peers with `relay` and to token issuers; default: `HTTPS_PROXY`.
    pub https_proxy: Option<String>,
    /// Hosts that are dialled without it; default: `NO_PROXY` and loopback.
    pub no_proxy: Option<String>,
    /// How clients reach this server, for those who go on with the list of replicas; default: `listen_client`, if that
    /// is one address.
    #[serde(default)]
    pub client_urls: Vec<String>,
    /// Port where machines without a certificate get one, over TLS that asks for none. Needs `[enrolment]`; absent:
    /// none.
    #[serde(default, deserialize_with = "address::deserialize_some")]
    pub listen_enrolment: Option<SocketAddr>,
    /// Metrics and health in clear; loopback only.
    #[serde(
        default = "default_listen_admin",
        deserialize_with = "address::deserialize"
    )]
    pub listen_admin: SocketAddr,
    /// This server's certificate, and the CA of its clients.
    pub tls: TlsConfig,
    /// This server as one of several replicas. Absent: the only one, without a port for others.
    pub replica: Option<ReplicaSection>,
    /// The CA with which this server issues and renews certificates, and the files that `listen_enrolment` hands out.
    pub enrolment: Option<EnrolmentSection>,
    /// Clouds and CI systems whose signed tokens let machines in.
    #[serde(default)]
    pub issuers: Vec<IssuerSection>,
    /// The CA that signs the SVIDs of workloads. Absent: the cluster has no Workload API.
    pub spiffe: Option<SpiffeSection>,
    /// The Kubernetes namespace that keeps a copy of the records. Absent: there is none.
    pub store_copy: Option<StoreCopySection>,
    /// The Secrets of Kubernetes that have the CA, further peers and the keys of SVIDs. Absent: only files count.
    pub secrets: Option<SecretsSection>,
    /// Clusters to copy from.
    #[serde(default)]
    pub peers: Vec<PeerConfig>,
    /// This cluster's own terms for the members of its mesh.
    #[serde(default)]
    pub roster: RosterSection,
    /// Those members. In the running configuration, `peers` has their entries too.
    #[serde(skip)]
    pub members: Members,
    /// The addresses that this cluster names to them.
    #[serde(default)]
    pub advertise: AdvertiseSection,
    /// Other clusters also learn of flows between them and services that are not shared.
    #[serde(default)]
    pub peers_see_all_flows: bool,
    /// Only the clusters in `peers` may read this one. Otherwise each one with a trusted certificate may.
    #[serde(default = "default_only_listed_peers")]
    pub only_listed_peers: bool,
    /// Bounds of requests.
    #[serde(default)]
    pub limits: LimitsConfig,
    /// Limit of live and historic data, in bytes. Past it writes are refused and the NOSPACE alarm stands. 0 for no
    /// limit.
    #[serde(default = "default_quota_bytes")]
    pub quota_bytes: u64,
    /// A snapshot is taken after so many bytes of log, or after a quarter of the data's size where that is more. Up to
    /// three times as much log is kept.
    #[serde(default = "default_snapshot_log_bytes")]
    pub snapshot_log_bytes: u64,
    /// A user's token ends after so long without use, in seconds.
    #[serde(default = "default_auth_token_ttl_seconds")]
    pub auth_token_ttl_seconds: u32,
    /// A quiet watch that asked for it hears of the revision this often, in milliseconds.
    #[serde(default = "default_watch_progress_notify_interval_ms")]
    pub watch_progress_notify_interval_ms: u64,
    /// Automatic compaction of history.
    #[serde(default)]
    pub compaction: CompactionConfig,
    /// The change history.
    #[serde(default)]
    pub history: HistoryConfig,
    /// Logging.
    #[serde(default)]
    pub log: LogConfig,
    /// Time that running calls get on SIGTERM, in seconds.
    #[serde(default = "default_drain_seconds")]
    pub drain_seconds: u64,
    /// The file that this was read from. The server follows its `[[peers]]`.
    #[serde(skip)]
    pub file: Option<PathBuf>,
}

/// `[tls]`.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct TlsConfig {
    /// PEM file with the CA of clients and peers.
    pub ca: PathBuf,
    /// PEM file with the server's chain.
    pub cert: PathBuf,
    /// PEM file with the server's key.
    pub key: PathBuf,
}

/// `[log]`.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    /// `text` or `json`.
    pub format: String,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            format: "text".to_owned(),
        }
    }
}

const fn default_only_listed_peers() -> bool {
    true
}

fn default_data_dir() -> PathBuf {
    PathBuf::from("/var/lib/clustermesh/server")
}

fn default_listen_client() -> SocketAddr {
    SocketAddr::from(([0, 0, 0, 0], 2379))
}

fn default_listen_admin() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 9962))
}

fn default_quota_bytes() -> u64 {
    clustermesh_raft::DEFAULT_QUOTA_BYTES
}

fn default_snapshot_log_bytes() -> u64 {
    clustermesh_raft::DEFAULT_SNAPSHOT_LOG_BYTES
}

/// etcd's `--auth-token-ttl`.
fn default_auth_token_ttl_seconds() -> u32 {
    300
}

/// etcd's `--watch-progress-notify-interval`.
fn default_watch_progress_notify_interval_ms() -> u64 {
    600_000
}

fn default_drain_seconds() -> u64 {
    10
}

/// Why the configuration is refused.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error(
        "cannot read the configuration {path}, which --config names: {reason}; --help shows an example"
    )]
    Read {
        /// The file.
        path: String,
        /// The cause.
        reason: String,
    },
    /// Not TOML, an unknown key or a value of another type.
    #[error("{path}: {}; docs/reference/server.md lists all keys", said(source))]
    Parse {
        /// The file.
        path: String,
        /// Line, column and reason.
        source: Box<toml::de::Error>,
    },
    /// A value is not possible.
    #[error("{path}: {key}: {reason}")]
    Invalid {
        /// The file.
        path: String,
        /// The key at fault.
        key: String,
        /// The mistake, and what would be right.
        reason: String,
    },
}

impl Config {
    /// The proxy that the configuration or the environment names.
    pub(crate) fn proxy(&self) -> Option<clustermesh_https::Proxy> {
        let (url, exceptions) = (self.https_proxy.as_deref(), self.no_proxy.as_deref());
        clustermesh_https::Proxy::new(url, exceptions, |name| std::env::var(name).ok())
    }

    /// Reads and checks `path`; relative file names in it are relative to its folder.
    ///
    /// # Errors
    /// When the file is unreadable, is not valid TOML of this shape, or says something impossible.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let shown = path.display().to_string();
        let read = |reason: String| ConfigError::Read {
            path: shown.clone(),
            reason,
        };
        let size = std::fs::metadata(path)
            .map_err(|error| read(error.to_string()))?
            .len();
        if size > MAX_CONFIG_FILE_BYTES {
            return Err(read(format!(
                "{size} bytes is more than {MAX_CONFIG_FILE_BYTES}"
            )));
        }
        let text = std::fs::read_to_string(path).map_err(|error| read(error.to_string()))?;
        Ok(Self {
            file: Some(path.to_owned()),
            ..Self::parse(&text, path)?
        })
    }

    /// Checks `text`, which stands in the file at `path`.
    ///
    /// # Errors
    /// When it is not valid TOML of this shape, or says something impossible.
    pub fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        let shown = path.display().to_string();
        let mut config: Self = toml::from_str(text).map_err(|source| ConfigError::Parse {
            path: shown.clone(),
            source: Box::new(source),
        })?;
        config
            .check()
            .map_err(|(key, reason)| ConfigError::Invalid {
                path: shown,
                key,
                reason,
            })?;
        config.resolve(path.parent().unwrap_or(Path::new("")));
        config.complete_peers();
        Ok(config)
    }

    /// Adds the settings about peers to those of the cluster.
    #[must_use]
    pub fn with_peers(&self, settings: ClusterSettings) -> ClusterSettings {
        let overlapping = self
            .peers
            .iter()
            .filter(|peer| peer.allow_overlap == Some(true));
        let relayed = self.peers.iter().filter(|peer| peer.relay);
        let ranges = |peer: &PeerConfig| (peer.name.clone(), peer.agreed_ranges(self));
        ClusterSettings {
            overlapping_peers: overlapping.map(|peer| peer.name.clone()).collect(),
            relayed_peers: relayed.map(|peer| peer.name.clone()).collect(),
            peer_ranges: self.peers.iter().map(ranges).collect(),
            ties: self.members.ties.clone(),
            ..settings
        }
    }

    /// Names of the peers.
    #[must_use]
    pub fn peer_names(&self) -> Vec<String> {
        self.peers.iter().map(|peer| peer.name.clone()).collect()
    }

    /// Names of the peers with `relay`.
    #[must_use]
    pub fn relayed_peers(&self) -> Vec<String> {
        let relayed = self.peers.iter().filter(|peer| peer.relay);
        relayed.map(|peer| peer.name.clone()).collect()
    }

    /// Whether `listen_entry` serves machines.
    #[must_use]
    pub fn has_entry_for_machines(&self) -> bool {
        let admits = self
            .enrolment
            .as_ref()
            .is_some_and(|section| section.machines && section.entry_point);
        admits && self.listen_entry.is_some()
    }

    /// The URLs that machines get for the entry point; `None` without `enrolment.entry_point`.
    #[must_use]
    pub fn machines_entry_points(&self) -> Option<Vec<String>> {
        let urls = self
            .advertise
            .endpoints
            .iter()
            .map(|endpoint| url_of(endpoint));
        self.enrolment.as_ref()?.entry_point.then(|| urls.collect())
    }

    /// The peers that the file or the Secret lists. Only those can have certificates for the pair.
    pub fn listed_peers(&self) -> impl Iterator<Item = &PeerConfig> {
        self.peers
            .iter()
            .filter(|peer| peer.origin != Origin::Roster)
    }

    /// TLS material of the client port, of each listed peer, and of the replicas' port.
    #[must_use]
    pub fn all_tls(&self) -> Vec<TlsMaterial> {
        let peers = self.listed_peers().map(|peer| self.peer_tls(peer));
        let replica = self.replica.iter();
        let replica = replica.map(|section| section.tls_paths(&self.tls).into());
        let own = std::iter::once(self.server_tls_paths().into());
        own.chain(peers).chain(replica).collect()
    }

    /// TLS files of the client port.
    #[must_use]
    pub fn server_tls_paths(&self) -> TlsPaths {
        TlsPaths {
            ca: self.tls.ca.clone(),
            cert: self.tls.cert.clone(),
            key: self.tls.key.clone(),
        }
    }

    /// Returns the configured URLs by which clients reach this server.
    #[must_use]
    pub fn own_client_urls(&self) -> &[String] {
        match &self.replica {
            Some(section) if !section.client_urls.is_empty() => &section.client_urls,
            _ => &self.client_urls,
        }
    }

    /// TLS material used towards `peer`.
    #[must_use]
    pub fn peer_tls(&self, peer: &PeerConfig) -> TlsMaterial {
        let or = |own: &Option<Pem>, default: &Path| own.clone().unwrap_or_else(|| default.into());
        TlsMaterial {
            ca: or(&peer.ca, &self.tls.ca),
            cert: or(&peer.cert, &self.tls.cert),
            key: or(&peer.key, &self.tls.key),
        }
    }

    /// Every path of the file, as often as it stands there.
    pub(crate) fn all_paths(&self) -> Vec<PathBuf> {
        self.clone().paths_mut().map(std::mem::take).collect()
    }

    fn paths_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        let tls = [&mut self.tls.ca, &mut self.tls.cert, &mut self.tls.key];
        let peers = self
            .peers
            .iter_mut()
            .flat_map(|peer| {
                [
                    &mut peer.ca,
                    &mut peer.cert,
                    &mut peer.key,
                    &mut peer.next_key,
                ]
            })
            .filter_map(|pem| pem.as_mut()?.file_mut());
        let replica = self.replica.iter_mut().flat_map(ReplicaSection::paths_mut);
        let enrolment = self.enrolment.iter_mut();
        let enrolment = enrolment.flat_map(EnrolmentSection::paths_mut);
        let issuers = self.issuers.iter_mut();
        let issuers = issuers.flat_map(IssuerSection::paths_mut);
        let spiffe = self.spiffe.iter_mut();
        let spiffe = spiffe.flat_map(SpiffeSection::paths_mut);
        tls.into_iter()
            .chain(peers)
            .chain(replica)
            .chain(enrolment)
            .chain(issuers)
            .chain(spiffe)
            .chain(&mut self.roster.token_file)
            .chain([&mut self.data_dir])
    }

    fn resolve(&mut self, folder: &Path) {
        for path in self.paths_mut() {
            if path.is_relative() {
                *path = folder.join(&*path);
            }
        }
    }

    fn check(&self) -> Result<(), (String, String)> {
        self.check_clear_ports()?;
        self.history.check()?;
        if !AUTH_TOKEN_TTL_SECONDS.contains(&self.auth_token_ttl_seconds) {
            return Err(fault(
                "auth_token_ttl_seconds",
                format!(
                    "{} is outside {} to {}",
                    self.auth_token_ttl_seconds,
                    AUTH_TOKEN_TTL_SECONDS.start(),
                    AUTH_TOKEN_TTL_SECONDS.end()
                ),
            ));
        }
        if !WATCH_PROGRESS_NOTIFY_INTERVAL_MS.contains(&self.watch_progress_notify_interval_ms) {
            let bounds = &WATCH_PROGRESS_NOTIFY_INTERVAL_MS;
            return Err(fault(
                "watch_progress_notify_interval_ms",
                format!(
                    "{} is outside {} to {}",
                    self.watch_progress_notify_interval_ms,
                    bounds.start(),
                    bounds.end()
                ),
            ));
        }
        if !SNAPSHOT_LOG_BYTES.contains(&self.snapshot_log_bytes) {
            let (low, high) = (SNAPSHOT_LOG_BYTES.start(), SNAPSHOT_LOG_BYTES.end());
            return Err(fault(
                "snapshot_log_bytes",
                format!("{} is outside {low} to {high}", self.snapshot_log_bytes),
            ));
        }
        if self.drain_seconds > DRAIN_MAX_SECONDS {
            return Err(fault(
                "drain_seconds",
                format!("{} is more than {DRAIN_MAX_SECONDS}", self.drain_seconds),
            ));
        }
        self.log
            .format
            .parse::<clustermesh_process::LogFormat>()
            .map_err(|error| fault("log.format", error.to_string()))?;
        self.limits.check()?;
        self.compaction.policy()?;
        if let Some(replica) = &self.replica {
            replica.check()?;
        }
        self.check_enrolment()?;
        issuers::check(&self.issuers, self.enrolment.is_some())?;
        if let Some(spiffe) = &self.spiffe {
            spiffe.check(self.cluster.is_some())?;
        }
        match &self.cluster {
            Some(cluster) => cluster.check()?,
            None if !self.peers.is_empty() => {
                return Err(fault(
                    "peers",
                    "a server without [cluster] is a plain store and has no peers; add [cluster]",
                ));
            }
            None => {}
        }
        self.roster.check()?;
        self.check_peers()
    }

    fn check_clear_ports(&self) -> Result<(), (String, String)> {
        for url in &self.client_urls {
            replica::check_client_url(url).map_err(|reason| fault("client_urls", reason))?;
        }
        if !self.listen_admin.ip().is_loopback() {
            return Err(fault(
                "listen_admin",
                format!(
                    "{} is not loopback; metrics and health are in clear there (the client port serves them over TLS)",
                    self.listen_admin
                ),
            ));
        }
        match self.listen_client_clear {
            Some(address) if !address.ip().is_loopback() => Err(fault(
                "listen_client_clear",
                format!(
                    "{address} is not loopback; calls there are in clear and need no certificate (listen_client takes those from elsewhere, over TLS)"
                ),
            )),
            _ => Ok(()),
        }
    }

    fn check_enrolment(&self) -> Result<(), (String, String)> {
        if self.machines_entry_points().is_some() && self.listen_entry.is_none() {
            return Err(fault("enrolment.entry_point", "it needs listen_entry"));
        }
        match (&self.enrolment, self.listen_enrolment, &self.cluster) {
            (None, None, _) => Ok(()),
            (Some(section), Some(_), Some(_)) => section.check(),
            // It only renews, which needs no further port.
            (Some(section), None, Some(_)) if !section.machines && section.kubernetes.is_none() => {
                section.check()
            }
            (Some(_), Some(_), None) => Err(fault(
                "listen_enrolment",
                "a server without [cluster] has no nodes; add [cluster]",
            )),
            (Some(_), None, _) => Err(fault(
                "enrolment",
                "say with listen_enrolment where machines ask, as in \"0.0.0.0:2381\"",
            )),
            (None, Some(_), _) => Err(fault(
                "listen_enrolment",
                "add [enrolment] with ca_cert and ca_key, which sign the certificates",
            )),
        }
    }
}

/// The parser's picture of the place ends in an empty line.
fn said(error: &toml::de::Error) -> String {
    error.to_string().trim_end().to_owned()
}

fn fault(key: &str, reason: impl Into<String>) -> (String, String) {
    (key.to_owned(), reason.into())
}

#[cfg(test)]
mod tests;

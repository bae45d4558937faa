//! The agent's configuration file.

use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clustermesh_api::limits::{
    SESSION_TTL_DEFAULT_SECONDS, SESSION_TTL_MAX_SECONDS, SESSION_TTL_MIN_SECONDS,
};
use clustermesh_api::names::{check_cluster_name, check_dns_subdomain};
use clustermesh_client::{ClientConfig, TlsPaths};
use clustermesh_ebpf::abi::TUNNEL_PORT;
use clustermesh_node_core::endpoints::locations::{
    DEFAULT_RUN_DIR, DEFAULT_STATE_DIR, QUEUE_NAME, SOCKET_NAME,
};
use clustermesh_node_core::endpoints::readiness::{INTERVAL_MS_DEFAULT, INTERVAL_MS_MIN};
use clustermesh_node_core::health::reachability;
use clustermesh_node_core::host_routes::{ENTRIES_MAX, RouteSettings};
use clustermesh_rpc::v1::SendingReport;
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use toml::de::{DeTable, Deserializer};

pub mod chaining;
pub mod encryption;
mod help;
mod inspect;
pub mod relay;
pub mod section;
pub mod shared;
pub mod srv6;

use chaining::Chaining;
use encryption::Encryption;
pub use help::help;
use relay::Relay;
use section::{Section, SectionReader, Sections, with_line};

/// Largest number of prefixes in `masquerade_except`.
const MASQUERADE_EXCEPT_MAX: usize = 64;
/// Default path of the configuration file.
pub const DEFAULT_CONFIG: &str = "/etc/clustermesh/node.toml";
/// Name of the file with the id of a machine's last agent in `run_dir`.
const INSTANCE_NAME: &str = "agent.instance";
/// File of the last session, in the state directory.
const LAST_SESSION_NAME: &str = "last-session.json";

/// All settings.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Path of the configuration file; empty if the configuration was not read from a file.
    #[serde(skip)]
    pub file: PathBuf,
    /// Node name; must be the CN of the certificate.
    pub node: String,
    /// Cluster name; must be the OU of the certificate.
    pub cluster: String,
    /// How to reach the cluster's server.
    pub server: Server,
    /// Labels of the node.
    #[serde(default)]
    pub labels: std::collections::BTreeMap<String, String>,
    /// Directory of durable state.
    #[serde(default = "default_state_dir")]
    pub state_dir: PathBuf,
    /// Directory of the socket.
    #[serde(default = "default_run_dir")]
    pub run_dir: PathBuf,
    /// Mount point of a BPF file system.
    #[serde(default = "default_bpffs")]
    pub bpffs: PathBuf,
    /// cgroup (v2) whose sockets are load-balanced; an empty path turns that off.
    #[serde(default = "default_cgroup")]
    pub cgroup: PathBuf,
    /// How programs are attached.
    #[serde(default)]
    pub attach_mode: AttachMode,
    /// How packets travel between nodes.
    #[serde(default)]
    pub routing: Routing,
    /// Settings of `routing = "srv6"`.
    #[serde(default)]
    pub srv6: srv6::Srv6,
    /// UDP port on which this node takes tunnel packets. Other nodes learn it from the server.
    #[serde(default = "default_tunnel_port")]
    pub tunnel_port: u16,
    /// Devices of the underlay; empty = the device of the default route.
    #[serde(default)]
    pub underlay_devices: Vec<String>,
    /// Addresses on the underlay; empty = the first global one of each family on these devices.
    #[serde(default)]
    pub underlay_addresses: Vec<IpAddr>,
    /// The node's addresses as Kubernetes has them. Without the two keys above, these and their devices are preferred.
    #[serde(default)]
    pub node_ips: Vec<IpAddr>,
    /// Pod CIDRs that another system chose for this node, as Kubernetes does. The server grants them if they are free.
    #[serde(default)]
    pub pod_cidrs: Vec<IpNetwork>,
    /// Whether pods get only addresses that a cloud delivers to this machine.
    #[serde(default)]
    pub cloud_addresses: bool,
    /// Largest packet of pods, bytes; 0 = the underlay's MTU minus the tunnel's headers.
    #[serde(default)]
    pub mtu: u16,
    /// Whether packets of pods to outside networks get the node's address as their source.
    #[serde(default)]
    pub masquerade: Masquerade,
    /// Networks outside the mesh that have routes to pods nevertheless.
    #[serde(default)]
    pub masquerade_except: Vec<IpNetwork>,
    /// Address of metrics and health checks, on loopback.
    #[serde(default = "default_admin")]
    pub admin: SocketAddr,
    /// Whether the eBPF programs forward outside connections to services, in place of kube-proxy.
    #[serde(default)]
    pub kube_proxy_replacement: bool,
    /// Whether network policies drop anything.
    #[serde(default)]
    pub policy_mode: PolicyMode,
    /// Whether policies are also for what the node itself sends to its pods, such as the kubelet's probes.
    #[serde(default)]
    pub policies_for_node: bool,
    /// Whether a default deny of egress includes the pod's own node. `policies_for_node` implies it.
    #[serde(default = "default_egress_policies_for_node")]
    pub egress_policies_for_node: bool,
    /// It has no effect. The manual of 0.3.0 told operators to set it.
    #[serde(default, skip_serializing)]
    pub host_firewall: Option<bool>,
    /// The networks in which policies believe the further addresses of other nodes. Empty: those to which this node is attached.
    #[serde(default)]
    pub node_networks: std::collections::BTreeSet<IpNetwork>,
    /// Time between two readiness probes of a port, milliseconds.
    #[serde(default = "default_probe_interval")]
    pub probe_interval_ms: u64,
    /// Interval of echo requests to a node that hosts backends, milliseconds; 0 = dead nodes keep their backends.
    #[serde(default = "default_node_probe_interval")]
    pub node_probe_interval_ms: u64,
    /// Interval at which the largest packet on the path to each other node is measured, seconds; 0 = never.
    #[serde(default = "default_path_probe")]
    pub path_probe_seconds: u32,
    /// Factor for the capacity of the eBPF maps of nodes, addresses and backends.
    #[serde(default = "default_map_scale")]
    pub map_scale: u32,
    /// With more pods in other clusters, the agent holds only those addresses that this node needs; 0 = it holds all.
    #[serde(default = "default_remote_pods_max")]
    pub remote_pods_max: u32,
    /// Under which workloads' identities other nodes may send.
    #[serde(default)]
    pub identity_check: IdentityCheck,
    /// Time without a message after which the server calls this node stale, seconds.
    #[serde(default = "default_session_ttl")]
    pub session_ttl_seconds: u32,
    /// `text` or `json`.
    #[serde(default = "default_log_format")]
    pub log_format: String,
    /// This agent behind another CNI plugin.
    #[serde(default)]
    pub chaining: Chaining,
    /// Encryption between nodes.
    #[serde(default)]
    pub encryption: Encryption,
    /// The Workload that this machine itself is, if it runs no pods; `clustermesh-vm` sets it.
    #[serde(default)]
    pub machine: Option<MachineWorkload>,
    /// Relays, and this node as one.
    #[serde(default)]
    pub relay: Relay,
    /// On a VM, the addresses that the host keeps or gives up.
    #[serde(default)]
    pub routes: RouteSettings,
    #[serde(skip)]
    sections: Sections,
}

/// `[machine]`: the Workload that a machine outside Kubernetes represents.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct MachineWorkload {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Address of the machine's end of the tunnel; it is valid only there. Machines behind NATs need one, because other
    /// machines may have the same local addresses.
    #[serde(default)]
    pub tunnel_address: Option<Ipv4Addr>,
    /// Check that must pass before services use the machine.
    #[serde(default)]
    pub check: Option<MachineCheck>,
    /// Whether `clustermesh vm upgrade` may replace a downloaded agent. Default: yes, unless the machine joined with 0.2.0 or earlier.
    #[serde(default)]
    pub upgrades: Option<bool>,
}

/// `[machine.check]`: a command that the machine's owner provides. Only the local file can set it.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct MachineCheck {
    /// Program and arguments. The check passes if the exit code is 0.
    pub command: Vec<String>,
    /// Pause between two runs.
    #[serde(default = "default_check_seconds")]
    pub interval_seconds: u32,
    /// Time limit of a run. A run that takes longer counts as failed.
    #[serde(default = "default_check_seconds")]
    pub timeout_seconds: u32,
}

const fn default_check_seconds() -> u32 {
    5
}

/// How to reach the server.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Server {
    /// Servers as `https://host:port`, tried in turn.
    pub endpoints: Vec<String>,
    /// Name in the server's certificate, when it is not the endpoint's host.
    #[serde(default)]
    pub server_name: Option<String>,
    /// HTTP proxy for the connections to them; empty = none.
    #[serde(default)]
    pub https_proxy: String,
    /// Hosts that are dialled without it, as in `NO_PROXY`.
    #[serde(default)]
    pub no_proxy: String,
    /// Certificates.
    pub tls: Option<Tls>,
}

impl Server {
    /// The environment does not count, because a node's proxy is for the internet, and not for its own cluster.
    #[must_use]
    pub fn proxy(&self) -> Option<clustermesh_process::proxy::Proxy> {
        let (url, exceptions) = (self.https_proxy.as_str(), self.no_proxy.as_str());
        clustermesh_process::proxy::Proxy::new(Some(url), Some(exceptions), |_| None)
    }
}

/// PEM files.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Tls {
    /// CA.
    pub ca: PathBuf,
    /// Certificate of this node.
    pub cert: PathBuf,
    /// Its key.
    pub key: PathBuf,
}

/// How programs are attached.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum AttachMode {
    /// tcx if the kernel has it, else clsact.
    #[default]
    Auto,
    /// tcx links.
    Tcx,
    /// clsact filters.
    Clsact,
}

/// Treatment of packets that no network policy allows.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum PolicyMode {
    /// They are dropped.
    #[default]
    Enforce,
    /// They pass, and their flows say so.
    Audit,
}

/// Under which workloads' identities a node may send tunnel packets.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum IdentityCheck {
    /// Any of its cluster.
    Cluster,
    /// Others than those of its own workloads gain it nothing, as long as this node has the records.
    #[default]
    Node,
    /// Only those of its own workloads, always.
    Strict,
}

/// How packets travel between nodes.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum Routing {
    /// Encapsulated in VXLAN.
    #[default]
    Tunnel,
    /// Without encapsulation. The network must route pod addresses, or the nodes must be neighbours.
    Direct,
    /// Encapsulated in IPv6, with a SID as destination. VXLAN remains for other nodes, and for packets that are not between pods.
    Srv6,
}

impl Routing {
    /// Returns the name used in the configuration.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tunnel => "tunnel",
            Self::Direct => "direct",
            Self::Srv6 => "srv6",
        }
    }
}

/// Whether packets of pods to outside networks get the node's address as their source.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum Masquerade {
    /// On with a tunnel, because outside networks have no routes to pods then.
    #[default]
    Auto,
    /// Outside networks have no routes to pods.
    On,
    /// Outside networks have routes to pods, or another program masquerades.
    Off,
}

fn default_state_dir() -> PathBuf {
    DEFAULT_STATE_DIR.into()
}
fn default_run_dir() -> PathBuf {
    DEFAULT_RUN_DIR.into()
}
fn default_bpffs() -> PathBuf {
    "/sys/fs/bpf".into()
}
fn default_cgroup() -> PathBuf {
    // On a machine with both hierarchies, v2 is mounted below v1.
    let unified = Path::new("/sys/fs/cgroup/unified");
    if unified.is_dir() {
        unified.into()
    } else {
        "/sys/fs/cgroup".into()
    }
}
fn default_admin() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 9964))
}
const fn default_egress_policies_for_node() -> bool {
    true
}
const fn default_probe_interval() -> u64 {
    INTERVAL_MS_DEFAULT
}
const fn default_node_probe_interval() -> u64 {
    reachability::INTERVAL_MS_DEFAULT
}
const fn default_map_scale() -> u32 {
    1
}
const fn default_path_probe() -> u32 {
    15
}
const fn default_remote_pods_max() -> u32 {
    16_384
}
const fn default_session_ttl() -> u32 {
    SESSION_TTL_DEFAULT_SECONDS
}
const fn default_tunnel_port() -> u16 {
    TUNNEL_PORT
}
fn default_log_format() -> String {
    "text".to_owned()
}

impl Config {
    /// Reads and checks the file.
    ///
    /// # Errors
    /// It cannot be read, is not TOML of this shape, or a value cannot work; the error names file and key.
    pub fn load(path: &Path, sections: &[SectionReader]) -> anyhow::Result<Self> {
        let text = std::fs::read_to_string(path).with_context(|| {
            format!(
                "cannot read the configuration {}, which --config names; --help shows what belongs into it",
                path.display()
            )
        })?;
        let parsed = shared::merged(&text).and_then(|merged| match merged {
            Some(merged) => Self::parse(&merged, sections).context(
                "together with the cluster's shared settings, which this file can override",
            ),
            None => Self::parse(&text, sections),
        });
        let mut config = parsed.with_context(|| format!("in {}", path.display()))?;
        config.find_certificates(path.parent().unwrap_or(Path::new("")));
        config.file = path.to_owned();
        Ok(config)
    }

    /// Reads the same file again.
    ///
    /// # Errors
    /// As [`Config::load`].
    pub fn reload(&self) -> anyhow::Result<Self> {
        Self::load(&self.file, &self.sections.readers)
    }

    /// Checks the text of another configuration for the same program.
    pub(crate) fn parse_other(&self, text: &str) -> anyhow::Result<Self> {
        Self::parse(text, &self.sections.readers)
    }

    /// Returns the settings of a feature.
    #[must_use]
    pub fn section<S: Section>(&self) -> Cow<'_, S> {
        self.sections.get()
    }

    /// Resolves file names relative to the directory of the configuration. A file that exists only in the working
    /// directory is taken from there, as the first releases did.
    fn find_certificates(&mut self, folder: &Path) {
        let files = self.server.tls.iter_mut();
        for file in files.flat_map(|tls| [&mut tls.ca, &mut tls.cert, &mut tls.key]) {
            let beside = folder.join(&*file);
            if beside.exists() || !file.exists() {
                *file = beside;
            }
        }
    }

    /// Checks the text of a configuration.
    ///
    /// # Errors
    /// As [`Config::load`].
    pub fn parse(text: &str, sections: &[SectionReader]) -> anyhow::Result<Self> {
        let mut file = DeTable::parse(text)?;
        let sections = Sections::take(sections, file.get_mut(), text)?;
        let own = Self::deserialize(Deserializer::from(file));
        let mut config = own.map_err(|error| sections.complete(with_line(error, text)))?;
        config.sections = sections;
        check_dns_subdomain(&config.node).context("node")?;
        check_cluster_name(&config.cluster).context("cluster")?;
        if config.server.endpoints.is_empty() {
            bail!("server.endpoints is empty: name at least one https://host:port");
        }
        if config.probe_interval_ms < INTERVAL_MS_MIN {
            bail!("probe_interval_ms is below {INTERVAL_MS_MIN}");
        }
        let most = clustermesh_ebpf::abi::MAP_SCALE_MAX;
        if !(1..=most).contains(&config.map_scale) {
            bail!("map_scale is not between 1 and {most}");
        }
        let node_probes = reachability::INTERVAL_MS_MIN..=reachability::INTERVAL_MS_MAX;
        if config.node_probe_interval_ms != 0
            && !node_probes.contains(&config.node_probe_interval_ms)
        {
            bail!(
                "node_probe_interval_ms is neither 0 nor between {} and {}",
                node_probes.start(),
                node_probes.end()
            );
        }
        let ttl = SESSION_TTL_MIN_SECONDS..=SESSION_TTL_MAX_SECONDS;
        if !ttl.contains(&config.session_ttl_seconds) {
            bail!(
                "session_ttl_seconds is not between {} and {}",
                ttl.start(),
                ttl.end()
            );
        }
        if config.tunnel_port == 0 {
            bail!("tunnel_port is 0: name a UDP port that is free on this machine");
        }
        if config.encryption.is_on()
            && (config.encryption.port..=config.encryption.port.saturating_add(1))
                .contains(&config.tunnel_port)
        {
            bail!(
                "tunnel_port is {}, which WireGuard has, or the one after encryption.port while keys change",
                config.tunnel_port
            );
        }
        if config.cloud_addresses && !config.pod_cidrs.is_empty() {
            bail!(
                "cloud_addresses does not work with pod_cidrs, because the machine's subnet decides about the pod CIDR"
            );
        }
        let routes = config
            .routes
            .except
            .len()
            .max(config.routes.take_over.len());
        if routes > ENTRIES_MAX {
            bail!("a list in [routes] has more than {ENTRIES_MAX} prefixes");
        }
        if routes > 0 && config.machine.is_none() {
            bail!("[routes] is only for VMs: remove it");
        }
        srv6::check(&config)?;
        if !config.translates_pods() && !config.masquerade_except.is_empty() {
            bail!(
                "masquerade_except needs masquerade = \"on\": pods keep their addresses everywhere"
            );
        }
        if config.masquerade_except.len() > MASQUERADE_EXCEPT_MAX {
            bail!("masquerade_except has more than {MASQUERADE_EXCEPT_MAX} prefixes");
        }
        let is_encrypting = config.encryption.is_on();
        config
            .relay
            .check(config.server.tls.is_some(), is_encrypting)?;
        // Relays must be reachable before nodes have a way for encrypted packets.
        for port in config.relay.ports() {
            if !config.encryption.control_ports.contains(&port) {
                config.encryption.control_ports.push(port);
            }
        }
        config.encryption.check()?;
        Ok(config)
    }

    /// Returns whether packets of pods to outside networks get the node's address.
    #[must_use]
    pub fn translates_pods(&self) -> bool {
        match self.masquerade {
            Masquerade::Auto => self.routing != Routing::Direct && !self.chaining.enabled,
            Masquerade::On => true,
            Masquerade::Off => false,
        }
    }

    /// Returns whether the agent turns IP forwarding on. A VM has no pods, and another CNI plugin does that itself.
    #[must_use]
    pub const fn forwards(&self) -> bool {
        self.machine.is_none() && !self.chaining.enabled
    }

    /// Returns whether any network outside the mesh has routes to pods.
    #[must_use]
    pub fn is_world_routed(&self) -> bool {
        // A network that routes between nodes' pods also routes for others.
        self.routing == Routing::Direct
            || !self.translates_pods()
            || !self.masquerade_except.is_empty()
    }

    /// Returns how many pods of other clusters the agent takes before it does without some; 0 = all. SRv6 and the strict
    /// check of identities drop the packets of unknown pods, so they need all.
    #[must_use]
    pub fn remote_pods_max(&self) -> u32 {
        let needs_all =
            self.routing == Routing::Srv6 || self.identity_check == IdentityCheck::Strict;
        if needs_all { 0 } else { self.remote_pods_max }
    }

    /// Returns the settings to which other nodes adapt.
    #[must_use]
    pub fn sending(&self) -> SendingReport {
        let clusters = self.encryption.for_model().clusters.into_iter();
        SendingReport {
            routing: self.routing.name().to_owned(),
            encryption: self.encryption.mode.name().to_owned(),
            clusters: clusters.map(|(name, is_on)| (name.into(), is_on)).collect(),
            strict: self.encryption.strict,
            ..SendingReport::default()
        }
    }

    /// Path of the local API's socket.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.run_dir.join(SOCKET_NAME)
    }

    /// Returns the file in which the agent of a machine outside Kubernetes leaves its `instance_id`. A copy of the
    /// machine's disk does not have the file.
    #[must_use]
    pub fn instance_file(&self) -> PathBuf {
        self.run_dir.join(INSTANCE_NAME)
    }

    /// Returns the file that says which agent of a machine outside Kubernetes had the last session.
    #[must_use]
    pub fn last_session_file(&self) -> PathBuf {
        self.state_dir.join(LAST_SESSION_NAME)
    }

    /// Returns the directory of DELs that came while no agent answered.
    #[must_use]
    pub fn queue_dir(&self) -> PathBuf {
        self.state_dir.join(QUEUE_NAME)
    }

    /// Returns the settings of the client.
    #[must_use]
    pub fn client(&self) -> ClientConfig {
        ClientConfig {
            endpoints: self.server.endpoints.clone(),
            tls: self.tls_files().map(Into::into),
            server_name: self.server.server_name.clone(),
        }
    }

    /// Returns the files of this node's certificate.
    #[must_use]
    pub fn tls_files(&self) -> Option<TlsPaths> {
        self.server.tls.as_ref().map(|tls| TlsPaths {
            ca: tls.ca.clone(),
            cert: tls.cert.clone(),
            key: tls.key.clone(),
        })
    }

    /// Returns the place of the kernel state and the way in which programs are attached.
    #[must_use]
    pub fn datapath(&self) -> clustermesh_ebpf::Options {
        clustermesh_ebpf::Options {
            bpffs: self.bpffs.clone(),
            attach_mode: match self.attach_mode {
                AttachMode::Auto => clustermesh_ebpf::AttachMode::detect(),
                AttachMode::Tcx => clustermesh_ebpf::AttachMode::Tcx,
                AttachMode::Clsact => clustermesh_ebpf::AttachMode::Clsact,
            },
            cgroup: (!self.cgroup.as_os_str().is_empty()).then(|| self.cgroup.clone()),
            nat64: false,
            balances_packets: self.kube_proxy_replacement,
            map_scale: self.map_scale,
            vm: None,
            srv6: self.routing == Routing::Srv6,
        }
    }
}

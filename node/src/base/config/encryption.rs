//! Settings of encryption between nodes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clustermesh_api::names::check_cluster_name;
use clustermesh_api::records::WIREGUARD_PORT_DEFAULT;
use clustermesh_ebpf::abi::CONTROL_PORTS_MAX;
use clustermesh_encryption::process::{OWN_FILE, PROGRAM};
use clustermesh_encryption::userspace::control_socket::SOCKET_DIR;
use clustermesh_node_core::{EncryptionMode, EncryptionSettings};
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

/// Default TCP ports of a server, for its clients and for other replicas.
const CONTROL_PORTS_DEFAULT: [u16; 2] = [2_379, 2_380];

/// Largest number of prefixes in `strict_cidrs`.
const STRICT_CIDRS_MAX: usize = 1_024;
/// Shortest prefixes allowed there, IPv4 and IPv6. A typing error must not cut the node off from half the Internet.
const STRICT_CIDR_BITS_MIN: (u8, u8) = (8, 7);

/// All settings.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Encryption {
    /// Selects the traffic that is encrypted.
    pub mode: Mode,
    /// True if the nodes' own traffic to each other is encrypted, too.
    pub nodes: bool,
    /// True if all devices are guarded, and also the addresses of the mesh that have no record.
    pub strict: bool,
    /// Selects the program that runs the WireGuard device: the kernel or a process of ours.
    pub backend: BackendChoice,
    /// UDP port. During a change of keys, the next port is used as well.
    pub port: u16,
    /// Interval of keepalives on idle connections, seconds; 0 = none. Nodes behind NAT need them.
    pub keepalive_seconds: u16,
    /// Address that leads to this node's UDP ports from outside, for peers with `relay`; empty = their entry points tell it.
    pub public_address: String,
    /// False if something else runs `clustermesh-node forwarder`.
    pub start_forwarder: bool,
    /// Age at which this node changes its key, hours; 0 = never. The first node to change makes all others change
    /// theirs.
    pub rotate_hours: u32,
    /// Program of the device in user space; empty = the one in the directory of the agent's own program.
    pub program: PathBuf,
    /// Directory of that device's control socket.
    pub socket_dir: PathBuf,
    /// TCP ports of servers. Nodes reach them without the mesh's encryption, because they learn the keys from there.
    pub control_ports: Vec<u16>,
    /// Ranges that contain only pods and nodes of the mesh. Strict mode always guards them, whatever the records say.
    pub strict_cidrs: Vec<IpNetwork>,
    /// Exceptions from `mode` for single clusters.
    pub clusters: BTreeMap<String, Switch>,
}

impl Default for Encryption {
    fn default() -> Self {
        Self {
            mode: Mode::default(),
            nodes: false,
            strict: false,
            backend: BackendChoice::Auto,
            port: WIREGUARD_PORT_DEFAULT,
            keepalive_seconds: 0,
            public_address: String::new(),
            start_forwarder: true,
            rotate_hours: 24,
            program: PathBuf::new(),
            socket_dir: SOCKET_DIR.into(),
            control_ports: CONTROL_PORTS_DEFAULT.to_vec(),
            strict_cidrs: Vec::new(),
            clusters: BTreeMap::new(),
        }
    }
}

/// Traffic to other nodes that is encrypted.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// No traffic.
    Off,
    /// Traffic to other clusters.
    #[default]
    InterCluster,
    /// All traffic.
    All,
}

impl Mode {
    /// Returns the name used in the configuration.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::InterCluster => "inter-cluster",
            Self::All => "all",
        }
    }
}

/// Program that runs the WireGuard device.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum BackendChoice {
    /// The kernel if it can, else a process of ours.
    #[default]
    Auto,
    /// The kernel.
    Kernel,
    /// A process of ours, which runs boringtun.
    #[serde(alias = "boringtun")]
    Userspace,
}

/// On or off.
#[derive(Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum Switch {
    /// On.
    On,
    /// Off.
    Off,
}

impl Encryption {
    pub(super) fn check(&self) -> anyhow::Result<()> {
        if self.port == 0 || self.port == u16::MAX {
            bail!("encryption.port is not between 1 and {}", u16::MAX - 1);
        }
        if !self.public_address.is_empty() {
            let address = self.public_address.parse::<std::net::IpAddr>();
            address.context("encryption.public_address")?;
        }
        if self.control_ports.len() > CONTROL_PORTS_MAX {
            bail!(
                "encryption.control_ports has more than {CONTROL_PORTS_MAX} ports, with those of [relay]"
            );
        }
        for cluster in self.clusters.keys() {
            check_cluster_name(cluster).context("encryption.clusters")?;
        }
        if !self.is_on() && (self.strict || self.nodes) {
            bail!(
                "encryption.strict and encryption.nodes need encryption.mode \"inter-cluster\" or \"all\", or a \
                 cluster that is \"on\" in encryption.clusters"
            );
        }
        self.check_strict_cidrs()
    }

    fn check_strict_cidrs(&self) -> anyhow::Result<()> {
        if !self.strict && !self.strict_cidrs.is_empty() {
            bail!("encryption.strict_cidrs needs encryption.strict");
        }
        if self.strict_cidrs.len() > STRICT_CIDRS_MAX {
            bail!("encryption.strict_cidrs has more than {STRICT_CIDRS_MAX} prefixes");
        }
        let (v4_min, v6_min) = STRICT_CIDR_BITS_MIN;
        let is_short = |cidr: &&IpNetwork| {
            let least = if cidr.is_ipv4() { v4_min } else { v6_min };
            cidr.prefix() < least
        };
        if let Some(cidr) = self.strict_cidrs.iter().find(is_short) {
            bail!(
                "encryption.strict_cidrs has {cidr}, which is too large: give /{v4_min} or longer (IPv6: /{v6_min}). \
                 Strict mode cuts off everything in it that is not part of the mesh"
            );
        }
        Ok(())
    }

    /// Returns whether any traffic is encrypted.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.mode != Mode::Off || self.clusters.values().any(|switch| *switch == Switch::On)
    }

    /// Returns the settings that the model needs.
    #[must_use]
    pub fn for_model(&self) -> EncryptionSettings {
        EncryptionSettings {
            mode: match self.mode {
                Mode::Off => EncryptionMode::Off,
                Mode::InterCluster => EncryptionMode::InterCluster,
                Mode::All => EncryptionMode::All,
            },
            clusters: self
                .clusters
                .iter()
                .map(|(name, switch)| (name.as_str().into(), *switch == Switch::On))
                .collect(),
            strict: self.strict,
        }
    }

    /// Returns the path of the program that runs the device in user space.
    #[must_use]
    pub fn program(&self) -> PathBuf {
        if !self.program.as_os_str().is_empty() {
            return self.program.clone();
        }
        let own = std::env::current_exe().unwrap_or_default();
        let beside = own.parent().unwrap_or(Path::new("")).join(PROGRAM);
        if beside.exists() {
            beside
        } else {
            OWN_FILE.into()
        }
    }
}

//! The messages between the agent and the forwarder.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clustermesh_relay_core::chooser::NARROW_BYTES;
pub use clustermesh_relay_core::probe::Keys;
use serde::{Deserialize, Serialize};

/// The feed's socket, below the agent's `run_dir`.
pub const SOCKET: &str = "forwarder/feed.sock";
/// The running forwarder locks this file.
pub const LOCK: &str = "forwarder/lock";
/// The key of [`Item::Settings`]. Without that entry, no peer is relayed.
pub const SETTINGS: &str = "settings";

/// The pods' MTU on a narrow path. WireGuard adds 32 bytes, and the tunnel at most 70.
pub const NARROW_MTU_BYTES: u16 = 1_290;
const _: () = assert!(NARROW_MTU_BYTES as usize + 32 + 70 == NARROW_BYTES);

/// Each device has an alias in 127.64.0.0/10.
pub(super) const ALIASES: u32 = 0x7f40_0000;
pub(super) const ALIAS_MASK: u32 = 0x003f_ffff;

/// Returns whether this endpoint leads to a forwarder.
#[must_use]
pub fn is_alias(endpoint: SocketAddr) -> bool {
    matches!(endpoint.ip().to_canonical(), IpAddr::V4(address) if address.to_bits() & !ALIAS_MASK == ALIASES)
}

/// One entry.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    /// This node.
    Settings(Settings),
    /// A device of a peer's node, by its public key.
    Device(Device),
}

/// This node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Its cluster.
    #[serde(default)]
    pub cluster: String,
    /// `relay.servers`: the addresses of the nodes that relay, by their names.
    #[serde(default)]
    pub node_relays: BTreeMap<String, String>,
    /// URLs of all replicas of its server; none if it relays nothing for this node.
    pub servers: Vec<String>,
    /// Those URLs lead to an entry point, where each connection may end at any replica.
    #[serde(default)]
    pub is_entry_point: bool,
    /// The name in their certificates, if it is not their host.
    pub server_name: Option<String>,
    /// The HTTP proxy that leads to them.
    #[serde(default)]
    pub proxy: Option<clustermesh_process::proxy::Proxy>,
    /// CA, certificate and key.
    pub tls: Option<[PathBuf; 3]>,
    /// Names of its WireGuard devices.
    pub interfaces: Vec<String>,
    /// Their UDP ports.
    pub ports: [u16; 2],
    /// The mark of their datagrams.
    pub mark: u32,
    /// The mark of connections to servers.
    pub control_mark: u32,
    /// Size of a full-size probe.
    pub probe_bytes: usize,
    /// The agent can lower the MTU to single nodes.
    pub can_narrow: bool,
    /// Bulk traffic may go to the servers by UDP.
    pub has_channels: bool,
    /// An address that leads to those ports from outside.
    pub public_address: Option<IpAddr>,
}

/// A WireGuard device of a peer's node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// The peer.
    pub cluster: String,
    /// Its node.
    pub node: String,
    /// The device's UDP port.
    pub port: u16,
    /// The port of this node's device of the same epoch.
    pub own_port: u16,
    /// For probes.
    pub keys: Keys,
    /// Its endpoint by the node's record.
    pub direct: Option<SocketAddr>,
    /// The two devices have exchanged packets lately. The forwarder sees only relayed ones.
    pub is_busy: bool,
    /// They exchange only the agents' slow probes, keepalives and handshakes, as far as the agent knows.
    #[serde(default)]
    pub is_resting: bool,
    /// Zero, unless its answer is overdue. Then it grows whenever this node's device sends more.
    #[serde(default)]
    pub unanswered_bytes: u64,
    /// Its path is searched only when there is traffic. Until then, its endpoint is the forwarder.
    #[serde(default)]
    pub is_on_demand: bool,
    /// Its relays are [`Settings::node_relays`], not the servers. It may run no forwarder, and then answers no probes.
    #[serde(default)]
    pub uses_node_relays: bool,
}

/// A report of the forwarder.
#[derive(Debug, Serialize, Deserialize)]
pub enum Event {
    /// The path to the device with this key; `None` if none answers.
    Path(String, Option<Chosen>),
    /// Datagrams since the last such report. It comes every second, as a heartbeat.
    Counted(Counts),
    /// The [`Settings::node_relays`] without a connection, and the reasons. It comes every second while there are such settings.
    RelayFaults(BTreeMap<String, String>),
    /// It comes every second with [`Settings::is_entry_point`].
    Replicas {
        /// Those with an open stream.
        reached: usize,
        /// As the reached ones count them.
        running: usize,
    },
}

/// A working path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chosen {
    /// `direct`, `public`, `relay-udp` or `relay-tcp`. It is empty before a search on demand, and if the node answers no probes.
    pub kind: String,
    /// It takes only packets of [`NARROW_MTU_BYTES`].
    pub is_narrow: bool,
    /// A better path passes other UDP, but not WireGuard.
    #[serde(default)]
    pub is_filtered: bool,
    /// The endpoint that this node's device must use.
    pub endpoint: SocketAddr,
    /// Smoothed.
    pub round_trip_micros: u32,
}

/// Numbers of datagrams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Taken from a device and sent on.
    pub sent: u64,
    /// Given to a device.
    pub received: u64,
    /// Dropped, because the other device or a path to it is unknown.
    pub unknown: u64,
    /// Dropped at a full queue.
    pub full: u64,
    /// Dropped, because a node's relay has sent no valid frame.
    #[serde(default)]
    pub malformed: u64,
}

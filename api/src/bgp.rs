//! The messages between the agent and its BGP speaker. They travel as JSON, and may only gain fields.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

/// The speaker's socket, below the agent's `run_dir`. It has a directory of its own, so that a container can mount only that.
pub const SOCKET: &str = "bgp/feed.sock";
/// [`SessionReport::state`] of a session that works.
pub const ESTABLISHED: &str = "established";

/// One session and its routes. The feed has one for each `BGPNeighbor` of this node, by name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Neighbor {
    /// A change of these resets the session.
    pub settings: SessionSettings,
    /// All routes that the router must have from this node.
    pub prefixes: BTreeSet<IpNetwork>,
}

/// The parameters of a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionSettings {
    /// The router.
    pub address: SocketAddr,
    /// Its AS number.
    pub asn: u32,
    /// That of this node.
    pub local_asn: u32,
    /// The BGP identifier of this node.
    pub router_id: Ipv4Addr,
    /// The hold time to offer.
    pub hold_seconds: u16,
    /// The restart time to offer; 0: no graceful restart.
    pub restart_seconds: u16,
    /// The next hop for routes of the family that the TCP connection does not have. `None`: that family is not offered.
    pub other_next_hop: Option<IpAddr>,
}

/// The state of one session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SessionReport {
    /// As RFC 4271 names it, in lower case.
    pub state: String,
    /// Why it is down, or why some routes are not announced.
    pub problem: String,
    /// Number of routes that it announces.
    pub routes: u32,
}

/// The speaker's only event: all its sessions, by name.
pub type SessionReports = BTreeMap<String, SessionReport>;

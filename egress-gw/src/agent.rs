//! The gateway's view of the agent that runs it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use clustermesh_process::TlsConnection;
use futures_util::future::BoxFuture;

use crate::duty::{Faults, Numbers};

/// Everything that needs the agent's records, state file or settings. Calls may block for a round of the agent.
pub trait Agent: Send + Sync {
    /// Returns the present state.
    fn state(&self) -> State;

    /// Returns the source ports that SNAT may choose; `None` = any.
    fn source_ports(&self) -> Option<RangeInclusive<u16>>;

    /// Makes the host forward packets between its devices.
    fn forward(&self) -> BoxFuture<'static, anyhow::Result<()>>;

    /// Switches SNAT in the eBPF programs on or off.
    ///
    /// # Errors
    /// Their settings cannot be written.
    fn set_fast(&self, is_fast: bool) -> Result<(), clustermesh_ebpf::Error>;

    /// Reports whether the table does SNAT for these addresses. The eBPF programs accept packets only while it does.
    fn set_ready(&self, numbers: &Numbers, is_ready: bool);

    /// Reports the current faults to the other nodes.
    fn set_faults(&self, faults: &Faults);

    /// Stores whether an address belongs to [`State::taken`].
    fn set_taken(&self, ip: IpAddr, is_taken: bool);

    /// Reports the addresses of some of [`State::devices`].
    fn set_devices(&self, found: BTreeMap<String, Vec<IpAddr>>);

    /// Returns the pod and the policy behind a connection.
    fn owner(&self, identity: u32, from: IpAddr, to: IpAddr) -> Option<Owner>;

    /// Opens the connection log; `None` = it is off.
    ///
    /// # Errors
    /// The disk refused it.
    fn open_log(&self) -> anyhow::Result<Option<Box<dyn LogFile + '_>>>;

    /// Returns the gateways whose addresses this node may have next, by node name.
    fn holders(&self) -> BTreeMap<String, Holder>;

    /// Returns the addresses of this gateway that `node` may have next. None unless `connection` proves that it is a member.
    fn addresses_for(&self, node: &str, connection: &TlsConnection) -> BTreeSet<IpAddr>;

    /// Returns whether a node has this underlay address.
    fn is_node(&self, ip: IpAddr) -> bool;
}

/// The agent's state, as far as a gateway needs it.
#[derive(Clone, Debug, Default)]
pub struct State {
    /// The last argument of [`Agent::set_ready`].
    pub numbers: Numbers,
    /// Addresses that the node has only as a gateway. They outlive the process.
    pub taken: BTreeSet<IpAddr>,
    /// Network devices that policies name here.
    pub devices: Vec<String>,
    /// Indexes of the devices that have the eBPF programs for SNAT.
    pub fast_devices: Vec<u32>,
    /// MTU of pods.
    pub packet_bytes: u32,
}

/// The pod and the policy behind a connection.
#[derive(Debug, Default)]
pub struct Owner {
    /// Name of the policy.
    pub policy: String,
    /// Namespace, labels and, if it is known, name of the pod.
    pub pod: serde_json::Value,
}

/// A gateway that has shared addresses now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// Its underlay address.
    pub underlay: IpAddr,
    /// Those of its addresses that this node may have next.
    pub addresses: BTreeSet<IpAddr>,
}

/// A file of lines, which rotates itself.
pub trait LogFile: Send {
    /// Appends a line to the buffer.
    ///
    /// # Errors
    /// The disk refused it.
    fn add(&mut self, line: &str) -> io::Result<()>;

    /// Writes the buffer.
    ///
    /// # Errors
    /// The disk refused it.
    fn flush(&mut self) -> io::Result<()>;
}

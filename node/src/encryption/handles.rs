//! Everything that the task of keys and devices needs.

use std::sync::Arc;

use rtnetlink::Handle;
use tokio::sync::watch;

use super::devices::Encryption;
use super::metrics::{DeviceMetrics, FaultMetrics};
use crate::contract::node::Node;

/// Everything that the task of keys and devices needs.
#[derive(Clone)]
pub struct Handles {
    /// This node.
    pub node: Node,
    /// The keys and devices.
    pub encryption: Arc<Encryption>,
    /// Connection to the kernel's network configuration.
    pub netlink: Handle,
    /// Channels to and from the main loop.
    pub signals: DeviceSignals,
    /// Faults and warnings.
    pub faults: FaultMetrics,
    /// Counters of the devices.
    pub metrics: DeviceMetrics,
}

/// Channels between the task and the main loop, which attaches the eBPF programs. Clones share them.
#[derive(Clone, Default)]
pub struct DeviceSignals {
    /// The task has added or removed a device.
    pub changed: watch::Sender<()>,
    /// The main loop has told the programs of the present devices.
    pub attached: watch::Sender<()>,
    /// Reasons why devices that strict mode guards have no program.
    pub unguarded: watch::Sender<Vec<String>>,
}

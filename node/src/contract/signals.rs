//! Facts about this node that tasks share. Each channel holds the latest value, and only one task writes it.

use std::collections::HashSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Instant;

use clustermesh_api::v1::EgressReport;
use clustermesh_node_core::endpoints::ipam::Attachment;
use clustermesh_node_core::health::reachability::DeadNodes;
use ipnetwork::IpNetwork;
use tokio::sync::watch;

use crate::base::state::NodeFacts;
use crate::kernel::host::Underlay;

/// The latest facts about this node. Those from the records are in [`crate::contract::reconciler::Reconciler`].
pub struct Signals {
    /// Devices, addresses and MTU of the underlay on which the kernel's state is based. The main loop follows them.
    pub underlay: watch::Sender<Underlay>,
    /// The server's facts about this node. The session writes them; until it is open, they are from the last run.
    /// `None` until the server has welcomed this node for the first time.
    pub facts: watch::Sender<Option<NodeFacts>>,
    /// True while a session is open.
    pub connected: watch::Sender<bool>,
    /// Time at which the session sent the last heartbeat that a server has answered; `None` before the first one. Only egress
    /// gateways with shared addresses ask for answers.
    pub answered: watch::Sender<Option<Instant>>,
    /// Reason why there is no session; empty while there is one.
    pub server_problem: watch::Sender<String>,
    /// Other nodes that no longer answer echo requests on the path of pods' packets.
    pub dead_nodes: watch::Sender<DeadNodes>,
    /// Those of them that have been silent for so long that nothing should wait for them.
    pub gone_nodes: watch::Sender<DeadNodes>,
    /// Attachments whose endpoints the server has stored. The session writes them.
    pub registered: watch::Sender<HashSet<Attachment>>,
    /// Why the kernel takes no programs from the agent; `None` = it does. Written once, at the start.
    pub reduced: watch::Sender<Option<String>>,
    /// True once a machine has tried to put its last known egress policies into force for its own programs.
    pub has_own_egress: watch::Sender<bool>,
    /// True while programs of an earlier map layout continue with their maps. The main loop writes it.
    pub is_taking_over: watch::Sender<bool>,
    /// True while the maps of node ports are filled from records that are trusted. From [`crate::lb::external`].
    pub is_balanced: watch::Sender<bool>,
    /// Notifies tasks when a WireGuard device was added or removed. The task that keeps the devices sends it.
    pub wireguard_changes: watch::Sender<()>,
    /// Reasons why devices that strict mode guards have no program. The main loop writes them.
    pub unguarded: watch::Sender<Vec<String>>,
    /// Warnings about this machine for the operator. The main loop writes them.
    pub warnings: watch::Sender<Vec<String>>,
    /// Tells the session to announce changed devices to other nodes. The main loop sends it once the programs know the
    /// devices.
    pub announcements: watch::Sender<()>,
    /// This node's report as an egress gateway, from [`crate::egress`]; `None` = nothing to report.
    pub egress: watch::Sender<Option<EgressReport>>,
    /// True while this node is an egress gateway whose programs translate connections. From [`crate::egress`].
    pub is_fast_gateway: watch::Sender<bool>,
    /// Devices by which such connections may leave, because they have the programs for it. The main loop writes them.
    pub gateway_devices: watch::Sender<Vec<u32>>,
    /// Ports that translated connections may have, because no service has them; `None` = any. From [`crate::masquerade`].
    pub source_ports: watch::Sender<Option<RangeInclusive<u16>>>,
    /// Addresses on which this node answers names, from the task of [`crate::dns`]; `None` until it has tried to
    /// listen.
    pub resolvers: watch::Sender<Option<Vec<IpAddr>>>,
}

impl Signals {
    /// Creates the channels. Only the underlay is known yet.
    #[must_use]
    pub fn new(underlay: Underlay) -> Self {
        Self {
            underlay: watch::Sender::new(underlay),
            facts: watch::Sender::new(None),
            connected: watch::Sender::new(false),
            answered: watch::Sender::new(None),
            server_problem: watch::Sender::new(String::new()),
            dead_nodes: watch::Sender::new(DeadNodes::default()),
            gone_nodes: watch::Sender::new(DeadNodes::default()),
            registered: watch::Sender::new(HashSet::new()),
            reduced: watch::Sender::new(None),
            has_own_egress: watch::Sender::new(false),
            is_taking_over: watch::Sender::new(false),
            is_balanced: watch::Sender::new(false),
            wireguard_changes: watch::Sender::new(()),
            unguarded: watch::Sender::new(Vec::new()),
            warnings: watch::Sender::new(Vec::new()),
            announcements: watch::Sender::new(()),
            egress: watch::Sender::new(None),
            is_fast_gateway: watch::Sender::new(false),
            gateway_devices: watch::Sender::new(Vec::new()),
            source_ports: watch::Sender::new(None),
            resolvers: watch::Sender::new(None),
        }
    }

    /// Returns this node's pod CIDRs, IPv4 first, as far as it has them.
    #[must_use]
    pub fn own_pod_cidrs(&self) -> [Option<IpNetwork>; 2] {
        let facts = self.facts.borrow();
        facts
            .as_ref()
            .map_or([None; 2], |facts| [facts.pod_cidr_v4, facts.pod_cidr_v6])
    }
}

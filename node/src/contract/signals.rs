//! Facts about this node that tasks share. Each channel holds the latest value, and only one task writes it.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use clustermesh_conditions::Condition;
use clustermesh_node_core::endpoints::ipam::Attachment;
use clustermesh_node_core::health::reachability::NodeName;
use clustermesh_node_core::health::reachability::rest::ActiveNodes;
use clustermesh_node_core::policy::Interest;
use clustermesh_process::Startup;
use clustermesh_rpc::v1::Membership;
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
    /// Time at which the session sent the last heartbeat that a server has answered; `None` before the first one. Only
    /// features that need a lease ask for answers.
    pub answered: watch::Sender<Option<Instant>>,
    /// True while the record stream is open and has finished its listing.
    pub has_records: watch::Sender<bool>,
    remote_pods: Mutex<Interest>,
    /// Why the last session or attempt has failed; `None` while there is a session.
    pub session_failure: watch::Sender<Option<Condition>>,
    /// Attachments whose endpoints the server has stored. The session writes them.
    pub registered: watch::Sender<HashSet<Attachment>>,
    /// Why the kernel takes no programs from the agent; `None` = it does. Written once, at the start.
    pub reduced: watch::Sender<Option<String>>,
    /// True while programs of an earlier map layout continue with their maps. The main loop writes it.
    pub is_taking_over: watch::Sender<bool>,
    /// The labels of the configuration file, once they differ from those at the start.
    pub labels: watch::Sender<Option<BTreeMap<String, String>>>,
    /// Changes with the text of the configuration file.
    pub config_edits: watch::Sender<()>,
    /// The server's last record for members; empty before the first one. The session writes it.
    pub membership: watch::Sender<Membership>,
    /// The servers' URLs that the agent uses; `None`: those of the configuration.
    pub server_endpoints: watch::Sender<Option<Vec<String>>>,
    /// The peers for which the servers relay. The record stream writes them.
    pub relayed_peers: watch::Sender<Option<Vec<String>>>,
    /// The nodes of those peers to which the forwarder has chosen a narrow path.
    pub narrow_paths: watch::Sender<BTreeSet<NodeName>>,
    /// The nodes that are in use or in doubt. The paths to all others need no probes. `None` while no node is probed.
    pub active_nodes: watch::Sender<Option<ActiveNodes>>,
    /// The median round trip to each cluster, milliseconds.
    pub round_trips: watch::Sender<std::collections::BTreeMap<Box<str>, u64>>,
    /// Makes the session reconnect if the features would now send another `Hello`.
    pub hello_changes: watch::Sender<()>,
    /// Number of call backs that servers have asked for. The session counts them.
    pub call_backs: watch::Sender<u64>,
    /// `/readyz` fails while a task holds one of its tokens.
    pub startup: Startup,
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
            has_records: watch::Sender::new(false),
            remote_pods: Mutex::default(),
            session_failure: watch::Sender::new(None),
            registered: watch::Sender::new(HashSet::new()),
            reduced: watch::Sender::new(None),
            is_taking_over: watch::Sender::new(false),
            labels: watch::Sender::new(None),
            config_edits: watch::Sender::new(()),
            membership: watch::Sender::default(),
            server_endpoints: watch::Sender::new(None),
            relayed_peers: watch::Sender::new(None),
            narrow_paths: watch::Sender::default(),
            active_nodes: watch::Sender::default(),
            round_trips: watch::Sender::default(),
            hello_changes: watch::Sender::new(()),
            call_backs: watch::Sender::new(0),
            startup: Startup::new(),
        }
    }

    /// The pods of other clusters that features need. The record stream fetches their addresses.
    pub fn remote_pods(&self) -> MutexGuard<'_, Interest> {
        self.remote_pods
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether this node neither uses nor doubts another one.
    #[must_use]
    pub fn is_resting(&self, cluster: &str, node: &str) -> bool {
        let active = self.active_nodes.borrow();
        active
            .as_ref()
            .is_some_and(|active| !active.contains(&NodeName::new(cluster, node)))
    }

    /// Returns this node's pod CIDRs, IPv4 first, as far as it has them. Probes are sent only from these.
    ///
    /// Behind another CNI plugin they cover all addresses, because that plugin's routes choose other sources.
    #[must_use]
    pub fn own_pod_cidrs(&self) -> [Option<IpNetwork>; 2] {
        let facts = self.facts.borrow();
        if facts.as_ref().is_some_and(|facts| facts.is_chained) {
            return ["0.0.0.0/0".parse().ok(), "::/0".parse().ok()];
        }
        facts
            .as_ref()
            .map_or([None; 2], |facts| [facts.pod_cidr_v4, facts.pod_cidr_v6])
    }
}

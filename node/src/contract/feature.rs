//! The calls that a running agent makes to each of its features.

use std::any::{Any, type_name};
use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use anyhow::Context as _;
use clustermesh_node_core::endpoints::cni::CniError;
use clustermesh_node_core::lb::external::HostPort;
use clustermesh_node_core::records::WorkloadName;
use clustermesh_node_core::{Observation, Snapshot};
use clustermesh_process::Drain;
use clustermesh_rpc::v1::session_request::Message;
use clustermesh_rpc::v1::{AgentStatusResponse, CniDns, Condition, Hello, ReportApplied};

use super::inputs::Topic;
use crate::base::state::StoredEndpoint;

/// A feature of the agent. The agent calls its features in the order of their list.
///
/// There are two ways to follow the records. Fast work that must be ordered with the address maps goes into
/// [`Self::reconcile`]. All other work is a task with an [`Input`](super::inputs::Input). In both cases the node reports a
/// revision only after the feature has applied it.
#[tonic::async_trait]
pub trait Feature: Any + Send + Sync {
    /// Spawns the feature's tasks, or only a clean-up while it is off. Inputs are created here, not in the tasks, so that
    /// no revision is reported before they count.
    ///
    /// # Errors
    /// The feature cannot work with its configuration. The agent then exits.
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()>;

    /// Waits until services that depend on the agent may start.
    async fn wait_started(&self) {}

    /// Waits until the maps of a new layout have this feature's entries, so that the new programs may take over.
    async fn wait_filled(&self) {}

    /// Takes part in a round, once for each [`Stage`], on the thread that owns the model. Returns false to ask for a retry.
    ///
    /// Every failover waits for it. So it must not wait for the disk, for a round, or for a lock whose holder does.
    fn reconcile(&self, _round: &mut Round<'_>) -> bool {
        true
    }

    /// Notes that tasks can read the result of a round. The same rules apply.
    fn published(&self, _snapshot: &Snapshot) {}

    /// Returns whether the feature needs the address of every pod in other clusters. A large mesh leaves most of them out.
    fn needs_remote_pods(&self) -> bool {
        false
    }

    /// Prepares for a pod, before CNI ADD creates its interface.
    ///
    /// # Errors
    /// The pod must not start.
    async fn admit<'a>(&'a self, _pod: &mut Admission<'a>) -> Result<(), CniError> {
        Ok(())
    }

    /// Waits until a pod that has its interface may start.
    async fn attached(&self, _pod: &StoredEndpoint) {}

    /// Adds the ports that host policies must leave open.
    fn ports(&self, _ports: &mut Ports) {}

    /// Adds what other nodes must know to the first message of a session. After a change, notify
    /// [`Signals::hello_changes`](super::signals::Signals::hello_changes).
    fn hello(&self, _hello: &mut Hello) {}

    /// Adds to the report of applied revisions. After a change, call
    /// [`Inputs::report_again`](super::inputs::Inputs::report_again).
    fn report(&self, _report: &mut ReportApplied) {}

    /// Adds every condition that holds now. This is the only way to report a fault. After a change, call
    /// [`Inputs::report_again`](super::inputs::Inputs::report_again).
    fn conditions(&self, _found: &mut Vec<Condition>) {}

    /// Returns statistics since the last call, which the session sends every ten seconds.
    fn take_statistics(&self) -> Option<Message> {
        None
    }

    /// Returns whether the session must get a heartbeat answered every second, for
    /// [`Signals::answered`](super::signals::Signals::answered).
    fn needs_lease(&self) -> bool {
        false
    }

    /// Adds to the answer of `clustermesh-node status`.
    fn status(&self, _status: &mut AgentStatusResponse) {}
}

/// The place of a feature's work in a round, relative to the maps of nodes, addresses and services.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// For observations that the plan of this round needs.
    Prepare,
    /// For entries that must be in force before an address is reachable.
    BeforeAddresses,
    /// For entries that refer to nodes.
    AfterAddresses,
}

/// One stage of a round. The records have been listed.
pub struct Round<'a> {
    /// The stage.
    pub stage: Stage,
    /// The records.
    pub snapshot: &'a Snapshot,
    /// The model takes these at the end of the stage.
    pub observations: &'a mut Vec<Observation>,
    /// The topics that this round has changed so far.
    pub changed: &'a mut Vec<Topic>,
}

/// A pod that CNI ADD is about to attach.
pub struct Admission<'a> {
    /// Its name.
    pub workload: WorkloadName,
    /// ID of its sandbox container.
    pub container_id: String,
    /// Its UID; empty if the runtime passes none.
    pub pod_uid: String,
    /// Its security identity.
    pub identity: u32,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Its `hostPort` mappings.
    pub host_ports: Vec<HostPort>,
    /// Limit of segments in one GSO packet of its interface.
    pub segments_max: Option<u32>,
    /// Entries for its `resolv.conf`.
    pub dns: Option<CniDns>,
    /// Guards that are dropped once the pod is an endpoint, or has been refused.
    pub held: Vec<Box<dyn Send + 'a>>,
}

/// Ports of this node that the mesh itself needs.
#[derive(Clone, Debug, Default)]
pub struct Ports {
    /// TCP ports for other nodes.
    pub tcp: Vec<u16>,
    /// UDP ports for other nodes.
    pub udp: Vec<u16>,
    /// Port of the resolver for pods.
    pub dns: u16,
    /// Port at which operators read flows.
    pub flows: Option<u16>,
}

/// The features that are open, in the order of their list. Clones share them.
#[derive(Clone, Default)]
pub struct Features(Arc<RwLock<Vec<Arc<dyn Feature>>>>);

impl Features {
    /// Returns all of them.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<dyn Feature>> {
        let all = self.0.read().unwrap_or_else(PoisonError::into_inner);
        all.clone()
    }

    /// Returns one of them.
    ///
    /// # Errors
    /// It is not open yet, because the list has it after the caller.
    pub fn get<F: Feature>(&self) -> anyhow::Result<Arc<F>> {
        let mut all = self.all().into_iter();
        all.find_map(|feature| (feature as Arc<dyn Any + Send + Sync>).downcast().ok())
            .with_context(|| format!("{} is needed before it is open", type_name::<F>()))
    }

    /// Adds a feature at the end.
    pub fn push(&self, feature: Arc<dyn Feature>) {
        let mut all = self.0.write().unwrap_or_else(PoisonError::into_inner);
        all.push(feature);
    }
}

//! Records the mesh's own events while this replica leads.

use std::time::Duration;

use clustermesh_history::conditions::{Observed, plan};
use clustermesh_process::TaskGroup;
use clustermesh_process::tick::tick;
use clustermesh_raft::REVISION_BUMP;
use tokio::time::Instant;
use tonic::Status;

use crate::mesh::agents::dead::Evidence;
use crate::mesh::conditions::Monitor;
use crate::mesh::gossip::Gossip;
use crate::mesh::reader::StateReader;
use crate::retried;
use crate::store::Store;

const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Time for agents to connect and report again after an election.
const SETTLE: Duration = Duration::from_secs(15);

pub(crate) struct Events {
    store: Store,
    gossip: Gossip,
    monitor: Monitor,
    cluster: String,
    is_restored: bool,
}

impl Events {
    /// Call it before the server's first write, which hides that the data is freshly restored.
    pub fn new(store: Store, gossip: Gossip, monitor: Monitor, cluster: String) -> Self {
        let is_restored = store.read(|state| {
            state.revision() > REVISION_BUMP && state.revision() == state.compact_revision()
        });
        Self {
            store,
            gossip,
            monitor,
            cluster,
            is_restored,
        }
    }

    /// Call it once the configured peers are known. A restore is then on record before the first client's change.
    pub async fn start(self, tasks: &mut TaskGroup) {
        if self.store.leading_term().is_some() {
            // The task tries again, and reports a failure.
            let _ = self.record(false).await;
        }
        tasks.spawn("history-events", self.run());
    }

    async fn run(self) {
        let mut followed = Instant::now();
        loop {
            if self.store.leading_term().is_none() {
                followed = Instant::now();
            } else if let Err(status) = self.record(followed.elapsed() >= SETTLE).await {
                retried::failed(
                    "cannot record an event of the mesh in the history",
                    status.message(),
                );
            }
            tick(LOOK_INTERVAL).await;
        }
    }

    async fn record(&self, is_settled: bool) -> Result<(), Status> {
        let store = &self.store;
        let members = store.replica().status().members;
        let own = members.iter().find(|member| member.id == store.member_id());
        let observed = Observed {
            cluster: self.cluster.clone(),
            store_id: store.cluster_id(),
            leader: own.map(|own| own.node.name.clone()).unwrap_or_default(),
            replicas: members
                .iter()
                .filter(|of| of.voter)
                .map(|of| of.node.name.clone())
                .collect(),
            is_restored: self.is_restored,
            peers: self.gossip.peers.all(store),
            dead_nodes: self
                .gossip
                .sessions
                .dead_nodes(&self.cluster, Evidence::Witnesses),
            conditions: self.monitor.latest(),
            is_settled,
        };
        let planned = || store.read(|state| plan(&StateReader(state), &observed));
        if !planned().is_empty() {
            // A new leader may not have applied the last writes of the old one.
            store.linearize().await?;
            store.txn_as_leader(planned().into_request()).await?;
        }
        Ok(())
    }
}

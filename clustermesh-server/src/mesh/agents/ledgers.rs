//! Takes the ledgers of returning nodes, and lets the planner give out new numbers once they have had their say.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::limits::MAX_SESSIONS;
use clustermesh_decisions::allocate::{
    RESERVATION_BINDS_MS, Settling, connected_nodes, lost_allocations, plan_reserve,
};
use clustermesh_decisions::conflicts::{conflicts, plan_repair, repairable};
use clustermesh_decisions::{ClusterSettings, Reader};
use clustermesh_rpc::v1::{AgentWatchRequest, LedgerReport};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;
use tracing::{info, warn};

use super::listing::has_lost;
use super::registry::Registry;
use crate::auth::Caller;
use crate::mesh::planner::Planner;
use crate::mesh::reader::StateReader;
use crate::mesh::removals;
use crate::store::Store;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After this time from the start, clients rely on the stored numbers. Conflicts are then only reported.
const REPAIRS_FOR: Duration = Duration::from_millis(RESERVATION_BINDS_MS);

/// The ledgers that this replica has been offered since its start.
#[derive(Debug)]
pub struct Ledgers {
    store: Store,
    planner: Planner,
    settings: Arc<ClusterSettings>,
    sessions: Registry,
    settling: Mutex<Settling>,
    /// When the group first had a leader.
    serving_since: Mutex<Option<Instant>>,
    /// Hashes of the ledgers without news, and of all reporting nodes. Most nodes have the same ledger, and none needs a second one.
    /// Locked while one is being stored.
    taken: tokio::sync::Mutex<HashSet<u64>>,
    hasher: RandomState,
}

impl Ledgers {
    /// New numbers wait for `settle_ms` at most.
    #[must_use]
    pub fn new(
        store: Store,
        planner: Planner,
        settings: ClusterSettings,
        sessions: Registry,
        settle_ms: u64,
    ) -> Arc<Self> {
        Arc::new(Self {
            store,
            planner,
            settings: Arc::new(settings),
            sessions,
            settling: Mutex::new(Settling::new(settle_ms)),
            serving_since: Mutex::default(),
            taken: tokio::sync::Mutex::default(),
            hasher: RandomState::new(),
        })
    }

    /// Reserves what the caller has seen allocated and the store has lost. The caller's listing, which replaces its ledger, must
    /// wait for this.
    ///
    /// # Errors
    /// `DataLoss` asks for the same request with the allocations. Others: the store has no leader.
    pub async fn take(
        &self,
        caller: &Caller,
        request: &mut AgentWatchRequest,
    ) -> Result<(), Status> {
        let Some(node) = caller.node() else {
            return Ok(());
        };
        if !self.store.read(|state| has_lost(state, request)) {
            return Ok(());
        }
        self.settling.lock().note_loss();
        // An alarm stops all writes, and must not keep records from nodes.
        let has_alarm = self.store.read(|state| state.alarms().next().is_some());
        if let Some(ledger) = request.ledger.as_ref().filter(|_| !has_alarm) {
            let parts = (&self.store, &self.planner, &self.settings);
            removals::repeat(parts, node, &ledger.receipts).await?;
        }
        // Allocations have no proof, so a VM answers only for itself.
        let is_machine = caller.node_certificate().is_some_and(|of| of.is_machine);
        match request.ledger.as_mut().filter(|_| !is_machine) {
            None => Ok(()),
            Some(ledger) if !ledger.has_allocations => Err(Status::data_loss(
                "the store has lost changes, and asks for the allocations that this node knows",
            )),
            Some(_) if has_alarm => Ok(()),
            Some(ledger) => self.reserve(node, ledger).await,
        }
    }

    async fn reserve(&self, node: &str, ledger: &mut LedgerReport) -> Result<(), Status> {
        let allocations = std::mem::take(&mut ledger.allocations);
        let hashes = [
            self.hasher.hash_one(&allocations),
            self.hasher.hash_one(node),
        ];
        let mut taken = self.taken.lock().await;
        if hashes.iter().any(|hash| taken.contains(hash)) {
            return Ok(());
        }
        let lost = self.store.read(|state| {
            lost_allocations(&StateReader(state), node, ledger.revision, allocations)
        });
        let (numbers, past_limit) = (lost.numbers.len(), lost.past_limit);
        let plan = move |reader: &dyn Reader, now: i64, from: &usize| {
            Ok::<_, !>(plan_reserve(reader, &lost, *from, now))
        };
        self.planner.submit_steps(plan).await?.await?;
        if numbers > 0 {
            warn!(
                node,
                numbers,
                past_limit,
                "the store has lost identities or addresses that this node knows; reserving them for their owners"
            );
            self.repair(node).await;
        }
        if taken.len() < 2 * MAX_SESSIONS {
            taken.insert(hashes[1]);
            taken.extend((numbers == 0).then_some(hashes[0]));
        }
        self.settling.lock().note_ledger();
        Ok(())
    }

    /// Gives stored objects other numbers where the ledgers contradict them. A failure must not keep records from the node.
    async fn repair(&self, node: &str) {
        let since = *self.serving_since.lock();
        if since.is_some_and(|since| since.elapsed() > REPAIRS_FOR) {
            return;
        }
        let all = self.store.read(|state| conflicts(&StateReader(state)));
        let due = repairable(all, node, |name| self.sessions.is_open(name));
        for conflict in due {
            let (object, settings) = (conflict.condition().object, Arc::clone(&self.settings));
            warn!(node, %object, "nodes know another owner of this object's identity or address; taking it from the object");
            let plan = move |reader: &dyn Reader, now: i64, _: &()| {
                Ok::<_, !>(plan_repair(reader, &settings, &conflict, now))
            };
            let Ok(done) = self.planner.submit_steps(plan).await else {
                return;
            };
            if let Err(error) = done.await {
                warn!(%object, error = %Status::from(error), "cannot change the object; `clustermesh status` names the conflict");
            }
        }
    }

    /// Returns once the planner may give out new numbers. Nodes count at whichever replica they return.
    pub async fn settle(self: Arc<Self>) {
        while self.store.linearize().await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let since = Instant::now();
        *self.serving_since.lock() = Some(since);
        let mut absent = self
            .store
            .read(|state| connected_nodes(&StateReader(state)));
        let known = absent.len();
        loop {
            absent.retain(|node| !self.sessions.is_open(node));
            let ms = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
            if self.settling.lock().is_over(ms, known, absent.len()) {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        // The lock is fair, so all ledgers that have arrived come first.
        drop(self.taken.lock().await);
        self.planner.settle();
        info!(
            absent_nodes = absent.len(),
            "giving out new identities and addresses"
        );
    }
}

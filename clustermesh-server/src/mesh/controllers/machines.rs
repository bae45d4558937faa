//! Carries out the [`Fate`] of machines without a session, and repairs the records that earlier releases wrote for machines. Both
//! follow what has changed. Signed tokens that were used are forgotten once they have ended.

use std::sync::Arc;
use std::time::Duration;

use clustermesh_decisions::allocate::Plan;
use clustermesh_decisions::enrolment::{
    Agenda, EnrolmentError, Fate, fate, has_nodes, machine, plan_fate, plan_forget_signed,
    plan_repair, plan_revoke_removed,
};
use clustermesh_decisions::{ClusterSettings, Reader};
use clustermesh_process::Drain;
use tokio::time::Instant;
use tonic::Status;
use tracing::info;

use crate::mesh::agents::dead::silent_vms;
use crate::mesh::agents::registry::Registry;
use crate::mesh::planner::Planner;
use crate::mesh::reader::{ChangedKeys, LiveReader};
use crate::metrics::ControllerMetrics;
use crate::retried;
use crate::store::Store;

const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// Used signed tokens are looked through this often. There may be thousands.
const SIGNED_INTERVAL: Duration = Duration::from_secs(300);
/// After the servers were away, a machine has this long to open a session again, or its own time if that is shorter.
const RETURN_GRACE: Duration = Duration::from_secs(120);
/// A new leader waits this long for reports before it concludes that nobody probes.
const REPORTS_WAIT: Duration = Duration::from_secs(30);
/// Probes age while a round commits, so the other machines wait for the next one.
const STEPS_PER_ROUND_MAX: usize = 256;
/// Machines of one plan. Raft waits while it is made.
const REPAIRED_AT_ONCE_MAX: usize = 64;

/// The state of one term as the leader.
struct Term<'a> {
    store: &'a Store,
    planner: &'a Planner,
    settings: &'a Arc<ClusterSettings>,
    sessions: &'a Registry,
    metrics: &'a ControllerMetrics,
    begun: Instant,
    changes: ChangedKeys,
    agenda: Agenda,
    signed_seen: Option<Instant>,
}

/// Runs on the leader until the drain begins.
pub async fn forget(
    store: Store,
    planner: Planner,
    settings: Arc<ClusterSettings>,
    sessions: Registry,
    metrics: ControllerMetrics,
    drain: Drain,
) {
    let mut tick = tokio::time::interval(ROUND_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut leading: Option<Term<'_>> = None;
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = drain.draining() => return,
        }
        // A leader without a quorum still calls itself one.
        if !store.is_leader() || store.check_leader().is_err() {
            leading = None;
            continue;
        }
        let term = leading.get_or_insert_with(|| Term {
            store: &store,
            planner: &planner,
            settings: &settings,
            sessions: &sessions,
            metrics: &metrics,
            begun: Instant::now(),
            changes: ChangedKeys::default(),
            agenda: Agenda::default(),
            signed_seen: None,
        });
        term.forget_signed().await;
        term.follow_changes().await;
        term.take_steps().await;
        term.revoke_surplus().await;
    }
}

impl Term<'_> {
    /// Counts and reports a failure, with the `object` of the plan.
    async fn commit<T: Send + 'static>(
        &self,
        object: &str,
        plan: impl Fn(&dyn Reader, i64) -> Result<Plan<T>, EnrolmentError> + Send + 'static,
    ) -> Option<T> {
        match self.planner.commit(plan).await {
            Ok(done) => Some(done.result),
            Err(error) => {
                self.metrics.count_failure("machines");
                let error = Status::from(error);
                retried::failed(
                    "cannot update the records of machines",
                    format_args!("{object}: {}", error.message()),
                );
                None
            }
        }
    }

    async fn forget_signed(&mut self) {
        if self
            .signed_seen
            .is_some_and(|seen| seen.elapsed() < SIGNED_INTERVAL)
        {
            return;
        }
        self.signed_seen = Some(Instant::now());
        let plan = |reader: &dyn Reader, now| Ok(plan_forget_signed(reader, now));
        while self.commit("used signed tokens", plan).await == Some(true) {}
    }

    async fn follow_changes(&mut self) {
        let changed = self.changes.take(self.store);
        let changed = self.agenda.note(&LiveReader(self.store), changed);
        for names in changed.chunks(REPAIRED_AT_ONCE_MAX) {
            let (settings, names) = (Arc::clone(self.settings), names.to_vec());
            let plan = move |reader: &dyn Reader, _| Ok(plan_repair(reader, &settings, &names));
            match self.commit("changed machines", plan).await {
                Some(machines) if machines.is_empty() => {}
                Some(machines) => info!(?machines, "updated the records of machines"),
                None => {
                    self.changes = ChangedKeys::default();
                    return;
                }
            }
        }
    }

    async fn take_steps(&mut self) {
        for (node, is_silent) in self.due() {
            let (settings, name) = (Arc::clone(self.settings), node.clone());
            let plan =
                move |reader: &dyn Reader, now| plan_fate(reader, &settings, &name, is_silent, now);
            match self.commit(&node, plan).await.flatten() {
                Some(Fate::Replaced) => info!(node, "revoked a dead machine for its successor"),
                Some(Fate::Removed) => info!(node, "removed a silent machine until it returns"),
                Some(Fate::Expired { seconds }) => info!(
                    node,
                    seconds, "the machine has been gone for too long: revoked"
                ),
                _ => {}
            }
        }
    }

    async fn revoke_surplus(&self) {
        for node in self.agenda.surplus().into_iter().take(STEPS_PER_ROUND_MAX) {
            let (settings, name) = (Arc::clone(self.settings), node.clone());
            let plan = move |reader: &dyn Reader, _| plan_revoke_removed(reader, &settings, &name);
            if self.commit(&node, plan).await == Some(true) {
                info!(node, "too many machines are removed: revoked the oldest");
            }
        }
    }

    /// The machines that need a step, and whether each is silent. Those with a waiting successor come first.
    fn due(&mut self) -> Vec<(String, bool)> {
        let (reader, now) = (LiveReader(self.store), clustermesh_raft::wall_clock());
        let mut absent = self.agenda.due(&reader, self.settings, now);
        absent.retain(|node| !self.sessions.is_open(node));
        if absent.is_empty() {
            return Vec::new();
        }
        let is_vm = |node: &str| machine(&reader, node).is_some_and(|record| !record.revoked);
        let (told, leads_for) = (self.sessions.reachability(), self.begun.elapsed());
        let silent = silent_vms(&self.settings.name, told, is_vm, || has_nodes(&reader));
        let mut due = Vec::from_iter(absent.into_iter().filter_map(|node| {
            let is_silent = silent
                .as_ref()
                .map_or(leads_for >= REPORTS_WAIT, |names| names.contains(&node));
            match fate(&reader, self.settings, &node, is_silent, now)? {
                Fate::Expired { seconds }
                    if leads_for < Duration::from_secs(seconds.into()).min(RETURN_GRACE) =>
                {
                    None
                }
                step => Some((step != Fate::Replaced, (node, is_silent))),
            }
        }));
        due.sort_unstable();
        let first = due.into_iter().take(STEPS_PER_ROUND_MAX);
        first.map(|(_, machine)| machine).collect()
    }
}

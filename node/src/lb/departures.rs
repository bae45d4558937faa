//! Resets the connections that a switchover, a fail-back or an evacuation has left behind.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_node_core::Snapshot;
use clustermesh_node_core::lb::departures::{Departure, Schedule};
use clustermesh_process::{Drain, Stopwatch};
use rand::seq::SliceRandom as _;
use tokio::time::sleep;
use tracing::warn;

use super::LbFeature;
use super::connections::Holder;
use crate::contract::inputs::Topic;
use crate::kernel::sockets::Visitor;
use crate::netlink::sock_diag::SocketTable;

/// The departures that are carried out. A restarted agent repeats none of them, and catches up with the others.
pub const FINISHED_FILE: &str = "departures.json";
/// Pause before each pass. It gathers changes and resets, and lets the proxy and the resolver follow first.
const PAUSE: Duration = Duration::from_millis(200);

/// Runs until the drain.
pub async fn run(lb: Arc<LbFeature>, visitor: Visitor, drain: Drain) {
    let mut changes = lb.node.inputs.subscribe(&[Topic::Maps, Topic::Services]);
    // Without the file, departures are only repeated.
    let mut stored: BTreeSet<Departure> = lb
        .node
        .files
        .read(FINISHED_FILE)
        .ok()
        .flatten()
        .unwrap_or_default();
    let (mut schedule, clock) = (Schedule::new(stored.clone()), Stopwatch::start());
    let follow = async {
        loop {
            sleep(PAUSE).await;
            if let Some(model) = lb.node.reconciler.read(Snapshot::clone)
                && let Err(error) = lb
                    .depart(&visitor, &model, &mut schedule, clock.now_ms())
                    .await
            {
                warn!(
                    error = format!("{error:#}"),
                    "cannot reset all connections to passive or drained clusters; some may stay there"
                );
            }
            if stored != *schedule.finished() {
                stored.clone_from(schedule.finished());
                lb.node.files.write_behind(FINISHED_FILE, stored.clone());
            }
            let wait = schedule
                .next_ms()
                .map(|due_ms| Duration::from_millis(due_ms.saturating_sub(clock.now_ms())));
            tokio::select! {
                _ = changes.changed() => {}
                () = sleep(wait.unwrap_or_default().saturating_sub(PAUSE)), if wait.is_some() => {}
            }
        }
    };
    tokio::select! {
        () = drain.draining() => {}
        () = follow => {}
    }
}

impl LbFeature {
    async fn depart(
        &self,
        visitor: &Visitor,
        model: &Snapshot,
        schedule: &mut Schedule<Holder>,
        now_ms: u64,
    ) -> anyhow::Result<()> {
        let (unscanned, mut outcome) = (schedule.update(model.departures(), now_ms), Ok(()));
        if !unscanned.is_empty() {
            // A SYN to a dead cluster would succeed when that returns.
            let list = SocketTable::connected_or_connecting_tcp;
            let scan = self
                .list_sockets_and_sessions(visitor, model, list, |_| true)
                .await;
            for (departure, indexes) in unscanned
                .iter()
                .zip(model.departing(&unscanned, &scan.connections))
            {
                let mut holders = Vec::from_iter(
                    indexes
                        .into_iter()
                        .filter_map(|index| scan.holders.get(index).cloned()),
                );
                // Otherwise each pod would lose its whole pool at once.
                holders.shuffle(&mut rand::rng());
                schedule.scanned(departure, holders, now_ms, rand::random());
            }
            outcome = scan.outcome;
        }
        let mut due = schedule.take_due(now_ms);
        due.retain(|holder| self.may_exist(holder));
        if due.is_empty() {
            return outcome;
        }
        let ended = self
            .end_connections(visitor, &due, "passive or drained clusters")
            .await;
        outcome.and(ended)
    }

    /// Since the scan, a pod may have ended, or an external client may have reused its port for another backend.
    pub(super) fn may_exist(&self, holder: &Holder) -> bool {
        let maps = &self.node.maps;
        match holder {
            Holder::Socket(namespace, _) => {
                namespace.is_empty() || Path::new(&**namespace).exists()
            }
            Holder::Session(key, scanned) => {
                let entries = [maps.kept_connections.get(key), maps.connections.get(key)];
                entries
                    .into_iter()
                    .flatten()
                    .flatten()
                    .any(|entry| entry.destination == scanned.destination)
            }
        }
    }
}

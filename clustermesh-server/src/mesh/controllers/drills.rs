//! Deletes the record of a drill whose time is over. Agents do not wait for that: each has a timer of its own.

use std::time::Duration;

use clustermesh_api::manifest::StoredDrill;
use clustermesh_decisions::Reader;
use clustermesh_decisions::drill::{plan_end, running};
use clustermesh_process::Drain;
use tokio::time::Instant;
use tracing::info;

use crate::mesh::planner::Planner;
use crate::mesh::reader::StateReader;
use crate::metrics::ControllerMetrics;
use crate::retried;
use crate::store::Store;

const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the drain begins. Every replica times the drill from when it first sees it, so a new leader needs nobody's wall clock.
pub async fn expire(store: Store, planner: Planner, metrics: ControllerMetrics, drain: Drain) {
    let mut seen: Option<(StoredDrill, Instant)> = None;
    let mut changes = store.changes(LOOK_INTERVAL);
    loop {
        tokio::select! {
            () = changes.due() => {}
            () = drain.draining() => return,
        }
        let found = store.read(|state| running(&StateReader(state)));
        if let Some((ended, _)) = seen.take_if(|(held, _)| found.as_ref() != Some(held)) {
            info!(cluster = ended.object.metadata.name, "drill ended");
        }
        let Some(drill) = found else { continue };
        changes.again();
        let (_, end) = seen.get_or_insert_with(|| {
            let (cluster, spec) = (&drill.object.metadata.name, &drill.object.spec);
            let (nodes, seconds) = (spec.nodes.len(), spec.duration_seconds);
            info!(
                cluster,
                nodes, seconds, "drill started: some nodes treat the cluster as dead"
            );
            (
                drill.clone(),
                Instant::now() + Duration::from_secs(seconds.into()),
            )
        });
        if Instant::now() < *end || !store.is_leader() {
            continue;
        }
        let plan = move |reader: &dyn Reader, _| Ok::<_, !>(plan_end(reader, &drill));
        if let Err(error) = planner.commit(plan).await {
            metrics.count_failure("drills");
            let error = tonic::Status::from(error);
            retried::failed("cannot delete a drill whose time is over", error.message());
        }
    }
}

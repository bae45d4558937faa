//! Machines that have been gone for as long as their owner allows lose their records, and those that never came. Signed
//! tokens that were used are forgotten once they have ended. Records that earlier releases wrote for machines are repaired.

use std::sync::Arc;
use std::time::Duration;

use clustermesh_mesh::enrolment::{
    EnrolmentError, machines_to_forget, plan_forget, plan_forget_revoked, plan_forget_signed,
    plan_repair,
};
use clustermesh_mesh::{ClusterSettings, Reader};
use clustermesh_process::Drain;
use tokio::time::Instant;
use tracing::{info, warn};

use super::groups;
use crate::mesh::agents::registry::Registry;
use crate::mesh::planner::Planner;
use crate::mesh::reader::StateReader;
use crate::metrics::ControllerMetrics;
use crate::store::Store;

/// Machines that are gone are looked for this often.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// Used signed tokens are looked through this often. There may be thousands.
const SIGNED_INTERVAL: Duration = Duration::from_secs(300);
/// Repairs repeat, because a replica of an earlier release may still write records.
const REPAIR_INTERVAL: Duration = Duration::from_secs(30);
/// After the servers were away, a machine has this long to open a session again, or its own time if that is shorter.
const RETURN_GRACE: Duration = Duration::from_secs(120);

/// Runs on the leader until the drain begins.
pub async fn forget(
    store: Store,
    planner: Planner,
    settings: Arc<ClusterSettings>,
    sessions: Registry,
    metrics: ControllerMetrics,
    drain: Drain,
) {
    let mut tick = tokio::time::interval(LOOK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut leads_since: Option<Instant> = None;
    let mut repaired: Option<Instant> = None;
    let mut signed_seen: Option<Instant> = None;
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = drain.draining() => return,
        }
        // A leader without a quorum still calls itself one.
        if !store.is_leader() || store.check_leader().is_err() {
            leads_since = None;
            continue;
        }
        let leads_for = leads_since.get_or_insert_with(Instant::now).elapsed();
        if signed_seen.is_none_or(|seen| seen.elapsed() >= SIGNED_INTERVAL) {
            signed_seen = Some(Instant::now());
            forget_signed(&planner, &metrics).await;
        }
        if repaired.is_none_or(|at| at.elapsed() >= REPAIR_INTERVAL) {
            repaired = Some(Instant::now());
            repair(&planner, &settings, &metrics).await;
            forget_revoked(&planner, &metrics).await;
        }
        groups::tend(&store, &planner, &settings, &sessions, &metrics, leads_for).await;
        let now_unix_ms = clustermesh_raft::wall_clock();
        let gone = store.read(|state| machines_to_forget(&StateReader(state), now_unix_ms));
        for (node, seconds) in gone {
            let own_time = Duration::from_secs(seconds.into());
            if leads_for < own_time.min(RETURN_GRACE) {
                continue;
            }
            let (settings, name) = (Arc::clone(&settings), node.clone());
            let planned = planner
                .commit(move |reader: &dyn Reader, now| plan_forget(reader, &settings, &name, now));
            match planned.await {
                Ok(done) if done.result => {
                    info!(
                        node,
                        seconds, "the machine has been gone for too long: revoked"
                    );
                }
                Ok(_) => {}
                Err(error) => {
                    metrics.count_failure("machines");
                    let error = tonic::Status::from(error);
                    warn!(
                        node,
                        error = error.message(),
                        "records of a dead machine stay; trying again"
                    );
                }
            }
        }
    }
}

async fn repair(planner: &Planner, settings: &Arc<ClusterSettings>, metrics: &ControllerMetrics) {
    loop {
        let settings = Arc::clone(settings);
        let planned = planner.commit(move |reader: &dyn Reader, _| {
            Ok::<_, EnrolmentError>(plan_repair(reader, &settings))
        });
        match planned.await {
            Ok(done) if done.result.is_empty() => return,
            Ok(done) => info!(machines = ?done.result, "updated the records of machines"),
            Err(error) => {
                metrics.count_failure("machines");
                let error = tonic::Status::from(error);
                warn!(
                    error = error.message(),
                    "cannot update the records of machines; retrying"
                );
                return;
            }
        }
    }
}

async fn forget_revoked(planner: &Planner, metrics: &ControllerMetrics) {
    let planned = planner.commit(|reader: &dyn Reader, now| {
        Ok::<_, EnrolmentError>(plan_forget_revoked(reader, now))
    });
    if let Err(error) = planned.await {
        metrics.count_failure("machines");
        let error = tonic::Status::from(error);
        warn!(
            error = error.message(),
            "records of revoked machines stay; trying again"
        );
    }
}

async fn forget_signed(planner: &Planner, metrics: &ControllerMetrics) {
    loop {
        let planned = planner.commit(|reader: &dyn Reader, now| {
            Ok::<_, EnrolmentError>(plan_forget_signed(reader, now))
        });
        match planned.await {
            Ok(done) if done.result => {}
            Ok(_) => return,
            Err(error) => {
                metrics.count_failure("machines");
                let error = tonic::Status::from(error);
                warn!(
                    error = error.message(),
                    "records of used signed tokens stay; trying again"
                );
                return;
            }
        }
    }
}

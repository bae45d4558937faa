//! Releases unused identities, ends quarantines and reservations, and keeps the gauges of the allocators.

use std::sync::Arc;
use std::time::Duration;

use clustermesh_decisions::allocate::{Plan, Released, Reservations, plan_release, pod_cidr_usage};
use clustermesh_decisions::manifests::plan_reservation_ageing;
use clustermesh_decisions::{ClusterSettings, Reader, Txn};
use tokio::time::Instant;
use tonic::Status;
use tracing::info;

use crate::mesh::planner::Planner;
use crate::metrics::{AllocationMetrics, ControllerMetrics, NamespaceLabels};
use crate::retried;
use crate::store::Store;

/// While identities are scarce, unused ones are released this often.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Otherwise they stay for up to so long, so that a pod's successor changes no policy map.
const RELEASE_INTERVAL: Duration = Duration::from_secs(60);

/// Works while this replica leads. Never returns.
pub async fn run(
    store: Store,
    planner: Planner,
    settings: Arc<ClusterSettings>,
    gauges: AllocationMetrics,
    metrics: ControllerMetrics,
) {
    let (mut released, mut seen) = (Instant::now(), None);
    let mut changes = store.changes(CHECK_INTERVAL);
    loop {
        changes.due().await;
        if !store.is_leader() {
            if seen.take().is_some() {
                clear(&gauges);
            }
            continue;
        }
        let is_due = released.elapsed() >= RELEASE_INTERVAL;
        if !is_due && seen == Some(store.revision()) {
            continue;
        }
        seen = Some(store.revision());
        match pass(&planner, &settings, &gauges, is_due).await {
            Ok(()) if is_due => released = Instant::now(),
            Ok(()) => {}
            Err(status) => {
                metrics.count_failure("identities");
                retried::failed("cannot release unused identities", status.message());
            }
        }
    }
}

async fn pass(
    planner: &Planner,
    settings: &Arc<ClusterSettings>,
    gauges: &AllocationMetrics,
    is_due: bool,
) -> Result<(), Status> {
    loop {
        let (settings, gauges) = (Arc::clone(settings), gauges.clone());
        let release = planner.commit(move |reader: &dyn Reader, now| {
            measure(reader, &settings, &gauges);
            if is_due
                || reader
                    .identity_usage()
                    .is_scarce(settings.split.max_local())
            {
                return plan_release(reader, &settings, now);
            }
            Ok(Plan {
                txn: Txn::new(),
                result: Released::default(),
            })
        });
        let Released { identities, more } = release.await?.result;
        if !identities.is_empty() {
            info!(count = identities.len(), "unused identities released");
        }
        if !more {
            break;
        }
    }
    if is_due {
        let settings = Arc::clone(settings);
        let ageing = planner.commit(move |reader: &dyn Reader, now| {
            Ok::<_, !>(plan_reservation_ageing(reader, &settings, now))
        });
        ageing.await?;
    }
    Ok(())
}

fn number(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

fn measure(reader: &dyn Reader, settings: &ClusterSettings, gauges: &AllocationMetrics) {
    let usage = reader.identity_usage();
    gauges.identities_allocated.set(number(usage.allocated()));
    gauges
        .identities_quarantined
        .set(number(usage.quarantined()));
    gauges
        .identities_limit
        .set(settings.split.max_local().into());
    gauges.identities_of_largest_namespace.clear();
    if let Some((name, count)) = usage.largest_namespace() {
        let labels = NamespaceLabels {
            workload_namespace: name,
        };
        gauges
            .identities_of_largest_namespace
            .get_or_create(&labels)
            .set(number(count));
    }
    let (allocated, limit) = pod_cidr_usage(reader, settings);
    gauges.pod_cidrs_allocated.set(number(allocated));
    gauges.pod_cidrs_limit.set(number(limit));
    gauges
        .reserved_numbers
        .set(number(Reservations::read(reader).unwrap_or_default().count));
}

fn clear(gauges: &AllocationMetrics) {
    gauges.identities_of_largest_namespace.clear();
    for gauge in [
        &gauges.identities_allocated,
        &gauges.identities_quarantined,
        &gauges.identities_limit,
        &gauges.pod_cidrs_allocated,
        &gauges.pod_cidrs_limit,
        &gauges.reserved_numbers,
    ] {
        gauge.set(0);
    }
}

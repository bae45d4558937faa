//! Publishes the nodes that a new store still waits for, so that agents can drop their entries of all others.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clustermesh_decisions::store_copy::{Recovery, awaited_nodes, plan_awaited};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::info;

use crate::mesh::reader::LiveReader;
use crate::metrics::ControllerMetrics;
use crate::retried;
use crate::store::Store;

const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// A look reads all Workloads. The pause after it is at least so many times as long.
const PAUSE_FACTOR: u32 = 20;
/// Agents retain nothing for longer, and a VM may stay off for good.
const WAIT_MAX: Duration = Duration::from_mins(10);

/// Never returns.
pub(super) async fn publish(store: Store, metrics: ControllerMetrics) {
    let (store_id, mut pause) = (store.cluster_id(), LOOK_INTERVAL);
    let mut first_look: Option<Instant> = None;
    let mut previous: Option<BTreeSet<String>> = None;
    while first_look.is_none_or(|first| first.elapsed() < WAIT_MAX) {
        sleep(pause).await;
        let recovery = Recovery::read(&LiveReader(&store), store_id);
        if recovery == Recovery::Complete {
            break;
        }
        if recovery != Recovery::AwaitsNodes || !store.is_leader() {
            continue;
        }
        let (begun, shared) = (Instant::now(), store.clone());
        first_look.get_or_insert(begun);
        let found = spawn_blocking(move || awaited_nodes(&LiveReader(&shared), store_id)).await;
        pause = LOOK_INTERVAL.max(begun.elapsed() * PAUSE_FACTOR);
        // The result is one look late, because endpoint slices are written after the claims.
        let Some(nodes) = std::mem::replace(&mut previous, found.ok().flatten()) else {
            continue;
        };
        let (count, first) = (nodes.len(), nodes.first().cloned());
        let txn = plan_awaited(&LiveReader(&store), store_id, nodes);
        if txn.is_empty() {
            continue;
        }
        match store.txn_as_leader(txn.into_request()).await {
            Ok(_) => info!(
                count,
                first = first.as_deref(),
                "published the nodes whose records the store still awaits"
            ),
            Err(status) => {
                metrics.count_failure("store-copy");
                retried::failed("cannot publish the awaited nodes", status.message());
            }
        }
    }
    std::future::pending::<()>().await;
}

//! Adopts the peers' decisions about active clusters. The plan is guarded and idempotent, so each replica runs it, and none polls for the lead.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use clustermesh_api::keys::{CACHE_PREFIX, Kind, STATE_PREFIX, STORED_SERVICES_PREFIX};
use clustermesh_core::KeyRange;
use clustermesh_mesh::active_cluster::{PREFIX, is_mentioned, plan_following};
use clustermesh_mesh::{Reader, prefix_end};
use clustermesh_process::Drain;
use clustermesh_raft::{WatchItem, WatchSpec};
use tokio::time::sleep;
use tonic::Status;
use tracing::warn;

use crate::mesh::planner::Planner;
use crate::mesh::reader::LiveReader;
use crate::metrics::ControllerMetrics;
use crate::store::Store;

const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Limits the writes that a peer can cause, and how fast it can raise a generation.
const WRITE_PAUSE: Duration = Duration::from_millis(50);

/// Runs until the drain begins.
pub async fn follow_peers(
    store: Store,
    planner: Planner,
    metrics: ControllerMetrics,
    drain: Drain,
) {
    let run = async {
        loop {
            if let Err(status) = follow(&store, &planner).await {
                metrics.count_failure("active-clusters");
                warn!(
                    error = status.message(),
                    "cannot record a peer's decision about an active cluster; retrying"
                );
            }
            sleep(RETRY_PAUSE).await;
        }
    };
    tokio::select! {
        () = run => {}
        () = drain.draining() => {}
    }
}

/// Returns when the watch ends.
async fn follow(store: &Store, planner: &Planner) -> Result<(), Status> {
    // A peer's record can arrive between the plan that stores a Service and its commit. Our own record can confirm a decision.
    let prefixes = [
        format!("{CACHE_PREFIX}{}/v1/", Kind::Services),
        format!("{STATE_PREFIX}{}/v1/", Kind::Services),
        STORED_SERVICES_PREFIX.to_owned(),
        PREFIX.to_owned(),
    ];
    let ranges = prefixes.map(|prefix| {
        let end = prefix_end(prefix.as_bytes());
        KeyRange::Between(prefix.into(), end)
    });
    let mut watcher = store.watch(WatchSpec {
        ranges: ranges.into(),
        start_revision: store.revision() + 1,
        filter: None,
        cursors: false,
    });
    let recorded = LiveReader(store).list(PREFIX.as_bytes());
    let mut due = BTreeSet::from_iter(recorded.iter().filter_map(|kv| service_of(&kv.key)));
    loop {
        for (namespace, name) in std::mem::take(&mut due) {
            let is_current = plan_following(&LiveReader(store), &namespace, &name)
                .txn
                .writes()
                .is_empty();
            if !is_current {
                planner
                    .commit(move |reader: &dyn Reader, _| {
                        Ok::<_, Infallible>(plan_following(reader, &namespace, &name))
                    })
                    .await?;
                sleep(WRITE_PAUSE).await;
            }
        }
        match watcher.next().await {
            Ok(WatchItem::Events(events)) => {
                for event in events.events() {
                    if is_mentioned(event.key()) || is_mentioned(event.kv().value_bytes()) {
                        due.extend(service_of(event.key()));
                    }
                }
            }
            Ok(_) => {}
            Err(_) => return Ok(()),
        }
    }
}

/// All watched keys end with a namespace and a name.
fn service_of(key: &[u8]) -> Option<(String, String)> {
    let mut parts = str::from_utf8(key).ok()?.rsplit('/');
    let name = parts.next()?;
    Some((parts.next()?.to_owned(), name.to_owned()))
}

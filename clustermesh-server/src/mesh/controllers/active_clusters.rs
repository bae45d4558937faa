//! Adopts the peers' decisions about active clusters. The plan is guarded and idempotent, so each replica runs it, and none polls for the lead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clustermesh_api::keys::{CACHE_PREFIX, Kind, STATE_PREFIX, STORED_SERVICES_PREFIX};
use clustermesh_core::KeyRange;
use clustermesh_decisions::active_cluster::{PREFIX, is_mentioned, plan_following};
use clustermesh_decisions::{Reader, prefix_end};
use clustermesh_process::Drain;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_raft::{WatchItem, WatchSpec};
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;

use crate::mesh::planner::Planner;
use crate::mesh::reader::LiveReader;
use crate::metrics::ControllerMetrics;
use crate::store::Store;

const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Limits the writes that a peer can cause, and how fast it can raise a generation.
const WRITE_PAUSE: Duration = Duration::from_millis(50);

/// Namespace and name.
type Service = (String, String);

/// The Services whose last write has failed, each with its error. They are a condition, and hold up no other Service.
struct Failures {
    errors: BTreeMap<Service, String>,
    step: Step,
}

impl Failures {
    const fn new() -> Self {
        Self {
            errors: BTreeMap::new(),
            step: Step::new(
                Purpose::Task,
                "cannot record the decision about an active cluster, so clients may use the old one",
            ),
        }
    }

    /// Tries each Service once.
    async fn try_all<F>(&mut self, due: BTreeSet<Service>, record: impl Fn(Service) -> F)
    where
        F: Future<Output = Result<(), Status>>,
    {
        for service in due {
            match record(service.clone()).await {
                Ok(()) => self.errors.remove(&service),
                Err(status) => self.errors.insert(service, status.message().to_owned()),
            };
            let first = self.errors.first_key_value();
            self.step.set(first.map(|((namespace, name), error)| {
                format!(
                    "service {namespace}/{name} (1 of {}): {error}",
                    self.errors.len()
                )
            }));
        }
    }
}

/// Runs until the drain begins.
pub async fn follow_peers(
    store: Store,
    planner: Planner,
    metrics: ControllerMetrics,
    drain: Drain,
) {
    let run = async {
        let mut failures = Failures::new();
        loop {
            follow(&store, &planner, &metrics, &mut failures).await;
            sleep(RETRY_PAUSE).await;
        }
    };
    tokio::select! {
        () = run => {}
        () = drain.draining() => {}
    }
}

/// Returns when the watch ends.
async fn follow(
    store: &Store,
    planner: &Planner,
    metrics: &ControllerMetrics,
    failures: &mut Failures,
) {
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
    let mut retry_at = None;
    loop {
        let attempt = |service| record(store, planner, metrics, service);
        failures.try_all(std::mem::take(&mut due), attempt).await;
        let next_retry = *retry_at.get_or_insert_with(|| Instant::now() + RETRY_PAUSE);
        let item = tokio::select! {
            item = watcher.next() => item,
            () = sleep_until(next_retry), if !failures.errors.is_empty() => {
                due.extend(failures.errors.keys().cloned());
                retry_at = None;
                continue;
            }
        };
        match item {
            Ok(WatchItem::Events(events)) => {
                for event in events.events() {
                    if is_mentioned(event.key()) || is_mentioned(event.kv().value_bytes()) {
                        due.extend(service_of(event.key()));
                    }
                }
            }
            Ok(_) => {}
            Err(_) => return,
        }
    }
}

async fn record(
    store: &Store,
    planner: &Planner,
    metrics: &ControllerMetrics,
    (namespace, name): Service,
) -> Result<(), Status> {
    let is_current = plan_following(&LiveReader(store), &namespace, &name)
        .txn
        .writes()
        .is_empty();
    if is_current {
        return Ok(());
    }
    let outcome = planner
        .commit(move |reader: &dyn Reader, _| Ok::<_, !>(plan_following(reader, &namespace, &name)))
        .await;
    if outcome.is_err() {
        metrics.count_failure("active-clusters");
    }
    sleep(WRITE_PAUSE).await;
    outcome?;
    Ok(())
}

/// All watched keys end with a namespace and a name.
fn service_of(key: &[u8]) -> Option<Service> {
    let mut parts = str::from_utf8(key).ok()?.rsplit('/');
    let name = parts.next()?;
    Some((parts.next()?.to_owned(), name.to_owned()))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn a_failing_write_is_a_condition_and_holds_up_no_other_service() {
        let all = ["cart", "db", "queue"].map(|name| ("shop".to_owned(), name.to_owned()));
        let (mut failures, written) = (Failures::new(), RefCell::new(Vec::new()));
        // Other tests of this process have steps too.
        let reported = || {
            let causes = clustermesh_process::step::failing().into_iter();
            causes
                .map(|(_, cause)| cause)
                .find(|cause| cause.contains("active cluster"))
        };
        let refuse_first = |(_, name): Service| {
            if name == "cart" {
                return ready(Err(Status::resource_exhausted("too large")));
            }
            written.borrow_mut().push(name);
            ready(Ok(()))
        };
        failures.try_all(all.into(), refuse_first).await;
        assert_eq!(*written.borrow(), ["db", "queue"]);
        let cause = reported().unwrap();
        assert!(
            cause.ends_with("service shop/cart (1 of 1): too large"),
            "{cause}"
        );

        let again = failures.errors.keys().cloned().collect();
        failures.try_all(again, |_| ready(Ok(()))).await;
        assert_eq!(reported(), None);
    }
}

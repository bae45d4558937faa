//! The way to the model. One thread owns it: tasks send observations, and read snapshots.

mod owner;

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clustermesh_ebpf::Maps;
use clustermesh_node_core::{Model, Observation, Snapshot};
use tokio::sync::watch;

use super::feature::Features;
use super::inputs::Inputs;
use crate::base::metrics::Metrics;
use crate::base::threads;

/// Pause before the next attempt after a failed map call.
pub const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Limit of requests in the queue. Further senders wait. One round serves the whole queue.
const REQUESTS_MAX: usize = 64;

struct Request {
    observations: Vec<Observation>,
    rereads_maps: bool,
    /// The sender waits until this is dropped.
    _done: SyncSender<()>,
}

/// Keeps the kernel's maps in step with the model, in rounds, and publishes the consequences.
pub struct Reconciler {
    maps: Maps,
    metrics: Metrics,
    features: Features,
    inputs: Inputs,
    requests: OnceLock<SyncSender<Request>>,
    snapshot: watch::Sender<Option<Snapshot>>,
    /// True if the last round could not complete.
    has_missed: AtomicBool,
    /// True once the kernel has held everything of a complete listing.
    pub synced: watch::Sender<bool>,
    /// The same for a listing that is not provisional. So a rolling upgrade stops at an agent that reaches no server.
    pub ready: watch::Sender<bool>,
    /// True if a kernel state that is filled from the records alone would be complete.
    pub trusted: watch::Sender<bool>,
}

impl Reconciler {
    /// Creates the reconciler without a model. Until it has one, it drops observations.
    #[must_use]
    pub fn new(maps: Maps, metrics: Metrics, features: Features, inputs: Inputs) -> Self {
        Self {
            maps,
            metrics,
            features,
            inputs,
            requests: OnceLock::new(),
            snapshot: watch::Sender::new(None),
            has_missed: AtomicBool::new(false),
            synced: watch::Sender::new(false),
            ready: watch::Sender::new(false),
            trusted: watch::Sender::new(false),
        }
    }

    /// Hands the model to its thread.
    ///
    /// # Errors
    /// The thread cannot start, or runs already.
    pub fn start(self: &Arc<Self>, model: Model) -> io::Result<()> {
        let (requests, queue) = sync_channel(REQUESTS_MAX);
        self.requests
            .set(requests)
            .map_err(|_| io::ErrorKind::AlreadyExists)?;
        self.snapshot.send_replace(Some(model.snapshot()));
        let this = Arc::clone(self);
        threads::spawn("reconciler", move || this.own(model, &queue)).map(drop)
    }

    /// Returns the state after the last round; `None` until the server's facts about this node are known.
    #[must_use]
    pub fn snapshot(&self) -> Option<Snapshot> {
        self.snapshot.borrow().clone()
    }

    /// Reads that state; `None` until the records have been listed.
    pub fn read<T>(&self, read: impl FnOnce(&Snapshot) -> T) -> Option<T> {
        self.snapshot()
            .filter(|of| of.is_listed())
            .as_ref()
            .map(read)
    }

    /// Sends an observation, and waits until the maps and the snapshot have it. Returns false at once if it is no news.
    pub fn observe(&self, observation: Observation) -> bool {
        let is_news = self.snapshot().is_some_and(|of| !of.knows(&observation));
        if is_news {
            self.observe_all(vec![observation]);
        }
        is_news
    }

    /// Sends several observations for one round, and waits for that.
    pub fn observe_all(&self, observations: Vec<Observation>) {
        self.request(observations, false);
    }

    /// Waits for a round, after a change of a feature's own state. Returns false if that could not complete.
    pub fn round(&self) -> bool {
        self.observe_all(Vec::new());
        !self.has_missed()
    }

    /// Has the maps read again, after a write outside the rounds.
    pub fn reread_maps(&self) {
        self.request(Vec::new(), true);
    }

    /// Returns whether the last round could not complete. The owner then tries again by itself.
    #[must_use]
    pub fn has_missed(&self) -> bool {
        self.has_missed.load(Ordering::Relaxed)
    }

    fn request(&self, observations: Vec<Observation>, rereads_maps: bool) {
        let Some(queue) = self.requests.get() else {
            return;
        };
        let (_done, served) = sync_channel(0);
        let queued = queue.try_send(Request {
            observations,
            rereads_maps,
            _done,
        });
        threads::blocking(move || {
            match queued {
                Ok(()) => {}
                Err(TrySendError::Full(request) | TrySendError::Disconnected(request)) => {
                    self.metrics.observations_delayed.inc();
                    drop(queue.send(request));
                }
            }
            let _ = served.recv();
        });
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf::abi::{NODES_MAX, NodeAddressValue, v4_mapped};

    use crate::contract::inputs::Topic;
    use crate::fixture::Fixture;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_revision_waits_for_a_feature_only_after_changes_of_its_topics() {
        let fixture = Fixture::new("");
        let mut input = fixture.inputs.track("slow", &[Topic::Nodes]);
        let applied = fixture.inputs.applied();
        let round_at = |revision| {
            fixture.know_up_to(revision);
            assert!(fixture.round());
        };
        let state = || {
            let applied = applied.borrow();
            let revision = applied.vector.get("a").map(|at| at.revision);
            (revision, applied.lagging.join(","))
        };
        round_at(1);
        assert_eq!(state(), (None, "slow".into()));
        let pass = input.begin();
        input.finish(pass);
        round_at(2);
        assert_eq!(state(), (Some(2), String::new()));
        fixture.add_node(2);
        round_at(3);
        assert_eq!(state(), (Some(2), "slow".into()));
        input.changed().await;
        let pass = input.begin();
        input.finish(pass);
        assert_eq!(state(), (Some(3), String::new()));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_reader_holds_up_no_round_and_sees_no_change() {
        let fixture = Fixture::new("");
        let seen = fixture.reconciler.read(|before| {
            fixture.add_node(2);
            before.has_node("n2")
        });
        assert_eq!(seen, Some(false));
        assert_eq!(fixture.maps.node_addresses.len().unwrap(), 1);
        assert_eq!(
            fixture.reconciler.read(|after| after.has_node("n2")),
            Some(true)
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_a_round_of_any_task_has_missed_is_known_until_it_is_made_up_for() {
        let fixture = Fixture::new("");
        let reconciler = &fixture.reconciler;
        fixture.know_all();
        assert!(reconciler.round() && !reconciler.has_missed());
        // Another program fills the map without the model's knowledge.
        let foreign = |number: u32| {
            let [_, b, c, d] = number.to_be_bytes();
            (
                v4_mapped([100, b, c, d]),
                NodeAddressValue { node_index: 7 },
            )
        };
        let foreign: Vec<_> = (0..NODES_MAX).map(foreign).collect();
        fixture.maps.node_addresses.upsert(&foreign).unwrap();
        fixture.add_node(2);
        assert!(!reconciler.round(), "there is no room");
        assert!(reconciler.has_missed());
        assert!(!reconciler.round(), "there is still none");
        // The other program makes room again.
        let keys: Vec<_> = foreign.iter().map(|(address, _)| *address).collect();
        fixture.maps.node_addresses.delete(&keys).unwrap();
        assert!(reconciler.round());
        assert!(!reconciler.has_missed());
        let held = fixture.maps.node_addresses.entries().unwrap();
        assert!(
            held.iter()
                .any(|(address, _)| *address == v4_mapped([192, 0, 2, 2]))
        );
    }
}

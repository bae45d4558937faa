//! Wakes tasks when their part of the records has changed, and publishes the revision that all of them have applied.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use clustermesh_node_core::progress::{Pass, Tracker, Vector};
use clustermesh_rpc::v1::SourceRevision;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;

use crate::base::metrics::{Gauges, label};
use crate::base::ticks;

/// A part of the records. The end of a listing changes all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    /// Any record.
    Records,
    /// The maps of nodes, addresses and services, or whether the records behind them are trusted.
    Maps,
    /// Other nodes, or the paths to them.
    Nodes,
    /// Pod CIDRs of other nodes, or whether all of them are known.
    PodCidrs,
    /// The prefixes of the mesh.
    Mesh,
    /// Declarations of services.
    Services,
    /// Backends of UDP services, once they are in the kernel.
    UdpBackends,
    /// Address pools, claims on them, and BGP neighbors.
    Announced,
    /// This node's CloudNode.
    Cloud,
    /// Workloads of this cluster.
    Workloads,
    /// Network policies, once they are compiled.
    Policies,
    /// TracingPolicies, or whether all of them are known.
    Tracing,
    /// Gateways, their routes and their certificates.
    Routes,
    /// Egress policies, or the labels of identities.
    EgressRecords,
    /// Egress policies, once their entries are in the kernel.
    Egress,
}

/// State of the kernel as it is reported to the server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// The lowest revision of all features, by source cluster.
    pub vector: Vector,
    /// Features that hold it back.
    pub lagging: Vec<String>,
    /// Numbers of refused records, by reason.
    pub refused: BTreeMap<String, u64>,
}

impl Applied {
    /// Converts the revisions to their wire form.
    #[must_use]
    pub fn source_revisions(&self) -> Vec<SourceRevision> {
        self.vector
            .iter()
            .map(|(cluster, position)| SourceRevision {
                cluster: cluster.to_string(),
                store_id: position.store_id,
                revision: position.revision,
            })
            .collect()
    }
}

/// The subscriptions of all tasks. Clones share them.
#[derive(Clone)]
pub struct Inputs {
    state: Arc<Mutex<State>>,
    applied: watch::Sender<Applied>,
    revisions: Gauges,
}

#[derive(Default)]
struct State {
    tracker: Tracker,
    subscribers: Vec<Subscriber>,
    refused: BTreeMap<String, u64>,
}

struct Subscriber {
    topics: &'static [Topic],
    wake: watch::Sender<()>,
    /// Its number in the tracker, if the reported revision waits for it.
    tracked: Option<usize>,
}

/// A subscription that holds the node's revision back, from a change of its topics until the task has applied that change.
pub struct Input {
    inputs: Inputs,
    wake: watch::Receiver<()>,
    number: usize,
}

impl Inputs {
    /// Creates it without subscriptions. `revisions` gets the applied revision of each source cluster.
    #[must_use]
    pub fn new(revisions: Gauges) -> Self {
        Self {
            state: Arc::default(),
            applied: watch::Sender::default(),
            revisions,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Subscribes a task that only observes, such as a probe. The revision does not wait for it.
    #[must_use]
    pub fn subscribe(&self, topics: &'static [Topic]) -> watch::Receiver<()> {
        self.lock().subscribe(topics, None)
    }

    /// Subscribes a task that enforces records. `status` shows `name` while it lags, which it does until its first pass.
    #[must_use]
    pub fn track(&self, name: &'static str, topics: &'static [Topic]) -> Input {
        let mut state = self.lock();
        let number = state.tracker.add(name);
        let mut wake = state.subscribe(topics, Some(number));
        wake.mark_changed();
        self.publish(&state);
        Input {
            inputs: self.clone(),
            wake,
            number,
        }
    }

    /// Returns the state to report. The session reports it after each notification.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<Applied> {
        self.applied.subscribe()
    }

    /// Makes the session send a report, because a feature's part of it has changed.
    pub fn report_again(&self) {
        self.applied.send_modify(|_| ());
    }

    /// Wakes the subscribers of a topic outside a round.
    pub fn notify(&self, topic: Topic) {
        self.lock().notify(&[topic]);
        ticks::note_change();
    }

    /// Takes the result of a round: the revisions in the maps, and the topics that have changed on the way there.
    pub(super) fn advance(
        &self,
        vector: Vector,
        refused: BTreeMap<String, u64>,
        mut changed: Vec<Topic>,
    ) {
        let mut state = self.lock();
        // Revisions also advance in an idle mesh.
        if changed.iter().any(|topic| *topic != Topic::Records) {
            ticks::note_change();
        }
        if *state.tracker.latest() != vector {
            changed.push(Topic::Records);
        }
        // The tracker must know who is affected before it has the new revisions.
        state.notify(&changed);
        state.tracker.advance(vector);
        state.refused = refused;
        self.publish(&state);
    }

    fn publish(&self, state: &State) {
        let applied = Applied {
            vector: state.tracker.reached(),
            lagging: state.tracker.lagging().map(str::to_owned).collect(),
            refused: state.refused.clone(),
        };
        self.applied.send_if_modified(|held| {
            let all = applied.vector.iter();
            for (cluster, position) in all.filter(|(of, at)| held.vector.get(of) != Some(*at)) {
                let gauge: &Gauge = &self.revisions.get_or_create(&label("source", cluster));
                gauge.set(position.revision);
            }
            std::mem::replace(held, applied) != *held
        });
    }
}

impl State {
    fn subscribe(
        &mut self,
        topics: &'static [Topic],
        tracked: Option<usize>,
    ) -> watch::Receiver<()> {
        // Clients of the local API come and go.
        self.subscribers
            .retain(|held| held.tracked.is_some() || !held.wake.is_closed());
        let (wake, receiver) = watch::channel(());
        self.subscribers.push(Subscriber {
            topics,
            wake,
            tracked,
        });
        receiver
    }

    fn notify(&mut self, changed: &[Topic]) {
        for subscriber in &self.subscribers {
            if changed
                .iter()
                .any(|topic| subscriber.topics.contains(topic))
            {
                if let Some(number) = subscriber.tracked {
                    self.tracker.invalidate(number);
                }
                subscriber.wake.send_replace(());
            }
        }
    }
}

impl Input {
    /// Waits for a change. It is cancel-safe.
    pub async fn changed(&mut self) {
        // `inputs` owns the sender, so the channel stays open.
        let _ = self.wake.changed().await;
    }

    /// Returns whether [`Self::changed`] would return at once.
    #[must_use]
    pub fn has_changed(&self) -> bool {
        self.wake.has_changed().unwrap_or_default()
    }

    /// Makes [`Self::changed`] return at once, after a pass that failed.
    pub fn retry(&mut self) {
        self.wake.mark_changed();
    }

    /// Starts a pass. Call it before taking a snapshot.
    pub fn begin(&mut self) -> Pass {
        let state = self.inputs.lock();
        self.wake.mark_unchanged();
        state.tracker.begin(self.number)
    }

    /// Ends a pass that has applied everything it has read. A pass that failed is dropped instead.
    pub fn finish(&self, pass: Pass) {
        let mut state = self.inputs.lock();
        state.tracker.finish(pass);
        self.inputs.publish(&state);
    }
}

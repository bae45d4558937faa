//! Writes the manifests that come from Ingress and Gateway API. They have a writer of their own, so that no pod queues behind them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clustermesh_api::manifest::{API_VERSION, ManifestKind};
use clustermesh_client::ClientError;
use clustermesh_kubernetes_admin::cluster::FIRST_PAUSE;
use clustermesh_kubernetes_core::gateway::{INGRESS_PREFIX, Update};
use clustermesh_kubernetes_core::note::Note;
use clustermesh_kubernetes_core::objects::{Difference, Key};
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Backoff, TaskGroup};
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::{BATCH_MANIFESTS, COMPARE_INTERVAL, Calls, Metrics, RETRY_PAUSE_MAX, Store, batches};
use crate::events;

pub(super) const KINDS: [ManifestKind; 4] = [
    ManifestKind::ProxyCertificate,
    ManifestKind::ProxyGateway,
    ManifestKind::ProxyPasswordFile,
    ManifestKind::ProxyRoute,
];
/// Limit of updates that wait. Beyond it the translation waits.
const QUEUE: usize = 64;

#[derive(Default)]
struct Routing {
    wanted: BTreeMap<Key, Bytes>,
    /// `None`: not known.
    stored: Option<BTreeMap<Key, Bytes>>,
    changed: BTreeSet<Key>,
    is_partial: bool,
}

impl Routing {
    fn take(&mut self, update: Update) {
        self.is_partial = update.is_partial;
        for (key, json) in update.manifests {
            self.changed.insert(key.clone());
            match json {
                Some(json) => self.wanted.insert(key, json),
                None => self.wanted.remove(&key),
            };
        }
    }

    fn set_stored(&mut self, stored: BTreeMap<Key, Bytes>) {
        self.changed = stored.keys().chain(self.wanted.keys()).cloned().collect();
        self.stored = Some(stored);
    }

    /// The differences count as written.
    fn take_difference(&mut self) -> Difference {
        let mut difference = Difference::default();
        let Some(stored) = &mut self.stored else {
            return difference;
        };
        for key in std::mem::take(&mut self.changed) {
            if self.is_partial && !key.name.starts_with(INGRESS_PREFIX) {
                self.changed.insert(key);
            } else if let Some(json) = self.wanted.get(&key) {
                if stored.insert(key.clone(), json.clone()).as_ref() != Some(json) {
                    difference.apply.push((key, json.clone()));
                }
            } else if stored.remove(&key).is_some() {
                difference.delete.push(key);
            }
        }
        difference
    }

    async fn write(&mut self, calls: &mut Calls) -> Result<(), ClientError> {
        if self.stored.is_none() {
            self.set_stored(calls.stored(&KINDS).await?);
            calls.refused.0.clear();
        }
        let Difference { delete, apply, .. } = self.take_difference();
        // A route or certificate stays until its replacement is there, so that no request fails in between.
        for batch in batches(&apply) {
            calls.apply(batch, "").await?;
        }
        for keys in delete.chunks(BATCH_MANIFESTS) {
            calls.delete(keys).await?;
        }
        Ok(())
    }
}

/// Starts the writer. It ends when the sender is dropped and all updates are written.
pub fn start(store: Store, metrics: Metrics, tasks: &mut TaskGroup) -> mpsc::Sender<Update> {
    let (updates, queue) = mpsc::channel(QUEUE);
    let (notes, for_events) = watch::channel(BTreeSet::new());
    tasks.spawn_finite(
        "routing-events",
        events::tell(store.kubernetes.clone(), for_events),
    );
    tasks.spawn_finite("routing", run(Calls::new(store, metrics), queue, notes));
    updates
}

async fn run(
    mut calls: Calls,
    mut queue: mpsc::Receiver<Update>,
    notes: watch::Sender<BTreeSet<Note>>,
) {
    // Before the first update, nothing is known to be gone.
    let Some(first) = queue.recv().await else {
        return;
    };
    let mut routing = Routing::default();
    routing.take(first);
    let mut compare = interval(COMPARE_INTERVAL);
    compare.set_missed_tick_behavior(MissedTickBehavior::Delay);
    compare.reset();
    let mut backoff = Backoff::new(FIRST_PAUSE, RETRY_PAUSE_MAX);
    let step = Step::new(Purpose::Task, "cannot write routes to the server");
    loop {
        while let Ok(update) = queue.try_recv() {
            routing.take(update);
        }
        if let Err(error) = routing.write(&mut calls).await {
            calls.metrics.failures.inc();
            routing.stored = None;
            step.fail(error);
            sleep(backoff.pause()).await;
            calls.store.look_again().await;
            continue;
        }
        backoff.reset();
        step.clear();
        notes.send_replace(calls.refused.0.iter().map(refusal).collect());
        tokio::select! {
            update = queue.recv() => match update {
                Some(update) => routing.take(update),
                None => return,
            },
            _ = compare.tick() => routing.stored = None,
        }
    }
}

fn refusal((key, cause): (&Key, &String)) -> Note {
    Note {
        api_version: API_VERSION,
        kind: key.kind,
        namespace: key.namespace.clone(),
        name: key.name.clone(),
        uid: None,
        reason: "NotEnforced",
        message: format!("the server refuses it: {cause}"),
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_api::manifest::KIND_PROXY_ROUTE;

    use super::*;

    #[test]
    fn stored_routes_stay_until_their_api_has_been_listed() {
        let [ingress, route, new] = ["ingress.a", "httproute.a", "ingress.b"].map(|name| Key {
            kind: KIND_PROXY_ROUTE,
            namespace: "shop".to_owned(),
            name: name.to_owned(),
        });
        let mut routing = Routing::default();
        routing.set_stored(
            [&ingress, &route]
                .map(|key| (key.clone(), Bytes::new()))
                .into(),
        );
        let mut step = |json, is_partial| {
            let manifests = [(new.clone(), json)].into();
            routing.take(Update {
                manifests,
                is_partial,
            });
            let difference = routing.take_difference();
            (difference.delete, difference.apply.len())
        };
        assert_eq!(step(Some(Bytes::new()), true), (vec![ingress], 1));
        assert_eq!(step(Some(Bytes::new()), false), (vec![route], 0));
        assert_eq!(step(None, false), (vec![new.clone()], 0));
    }
}

//! Writes to the cluster's server what differs, by the same calls as `clustermesh apply` and `delete`.

mod applied;
mod intake;
pub(crate) mod routing;
mod sweep;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use clustermesh_api::keys::Kind;
use clustermesh_api::manifest::{
    ApiKind, InKubernetes, KIND_LOAD_BALANCER_IP, KIND_LOAD_BALANCER_POOL, KIND_NODE, Manifest,
    ManifestKind, StoredLoadBalancerIp,
};
use clustermesh_api::records::Node;
use clustermesh_client::ClientError;
use clustermesh_kubernetes_admin::cluster::{FIRST_PAUSE, NODE_MARK};
use clustermesh_kubernetes_core::load_balancer::Status;
use clustermesh_kubernetes_core::note::Note;
use clustermesh_kubernetes_core::objects::connectors::Front;
use clustermesh_kubernetes_core::objects::{Difference, Key, Objects, Validity};
use clustermesh_kubernetes_core::translate::{OWNER, Served};
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Backoff, ReadyToken, metrics};
use clustermesh_rpc::v1::ApplyRequest;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::warn;

pub use crate::store::Store;
pub use clustermesh_kubernetes_core::objects::Change;
pub use intake::follow_many;

/// Manifests of one call: few enough that one refused object costs little.
const BATCH_MANIFESTS: usize = 200;
/// Bytes of one call; the server takes four times as many.
const BATCH_BYTES: usize = 1024 * 1024;
/// The store is compared as a whole this often: others may have deleted something.
const COMPARE_INTERVAL: Duration = Duration::from_secs(60);
/// Longest pause after a failed write: new pods wait for it.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);

metrics! {
    /// Metrics of the writer.
    pub struct Metrics in "clustermesh_kubernetes" {
        /// Manifests written to the store
        applied: Counter,
        /// Objects deleted from the store
        deleted: Counter,
        /// Objects that the server refused
        refused: Counter,
        /// Calls to the server that failed
        failures: Counter,
        /// Translations of one Ingress, route or BackendTLSPolicy, or of the gateways
        gateway_translations: Counter,
        /// Pods, global services and policies that the mesh cannot have as they are written; the log says why
        left_out: Gauge,
    }
}

/// Keeps the store equal to the objects.
pub struct Writer {
    calls: Calls,
    cluster: String,
    objects: Objects,
    sweep: sweep::Sweep,
    applied: applied::Applied,
    /// All kinds but Workloads are to be read again.
    is_comparison_due: bool,
    notes: watch::Sender<BTreeSet<Note>>,
    /// The claims of Services on address pools, with the server's answers.
    claims: Vec<StoredLoadBalancerIp>,
    statuses: watch::Sender<BTreeSet<Status>>,
    validities: watch::Sender<BTreeSet<Validity>>,
    secrets: watch::Sender<BTreeSet<(String, String)>>,
    fronts: watch::Sender<BTreeSet<Front>>,
    is_installing: watch::Sender<Option<bool>>,
}

/// Objects that the server refuses, and why.
#[derive(Debug, Default)]
struct Refused(BTreeMap<Key, String>);

impl Refused {
    /// The server refuses the object for this cause, or has taken it.
    fn take(&mut self, key: &Key, cause: Option<&str>) {
        match cause {
            Some(cause) => drop(self.0.insert(key.clone(), cause.to_owned())),
            None => drop(self.0.remove(key)),
        }
    }

    fn notes(&self, objects: &Objects) -> impl Iterator<Item = Note> {
        let refused = self.0.iter();
        refused.map(|(key, cause)| objects.refusal(key, cause))
    }
}

impl Writer {
    /// Nothing is known yet.
    #[must_use]
    pub fn new(store: Store, cluster: String, served: Served, metrics: Metrics) -> Self {
        Self {
            calls: Calls::new(store, metrics),
            cluster,
            objects: Objects::new(served),
            sweep: sweep::Sweep::default(),
            applied: applied::Applied::default(),
            is_comparison_due: false,
            notes: watch::Sender::default(),
            claims: Vec::new(),
            statuses: watch::Sender::default(),
            validities: watch::Sender::default(),
            secrets: watch::Sender::default(),
            fronts: watch::Sender::default(),
            is_installing: watch::Sender::default(),
        }
    }

    /// Notes for operators about their objects.
    #[must_use]
    pub fn notes(&self) -> watch::Receiver<BTreeSet<Note>> {
        self.notes.subscribe()
    }

    /// The statuses that Services of type LoadBalancer must get.
    #[must_use]
    pub fn statuses(&self) -> watch::Receiver<BTreeSet<Status>> {
        self.statuses.subscribe()
    }

    /// The statuses that Cilium's policies must get.
    #[must_use]
    pub fn validities(&self) -> watch::Receiver<BTreeSet<Validity>> {
        self.validities.subscribe()
    }

    /// The imports that must be led to the connectors.
    #[must_use]
    pub fn fronts(&self) -> watch::Receiver<BTreeSet<Front>> {
        self.fronts.subscribe()
    }

    /// Whether the last write was part of an installation. `None` before the first complete one.
    #[must_use]
    pub fn is_installing(&self) -> watch::Receiver<Option<bool>> {
        self.is_installing.subscribe()
    }

    /// Namespaces and names of the Secrets that have the passwords of BGP neighbors.
    #[must_use]
    pub fn secrets(&self) -> watch::Receiver<BTreeSet<(String, String)>> {
        self.secrets.subscribe()
    }

    /// Writes what the changes of `queue` make different, until nobody sends any more. `ready` is dropped when all was
    /// compared once.
    pub async fn run(&mut self, mut queue: mpsc::Receiver<Change>, ready: ReadyToken) {
        let mut ready = Some(ready);
        let mut compare = interval(COMPARE_INTERVAL);
        compare.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                change = queue.recv() => match change {
                    Some(change) => change(&mut self.objects),
                    None => return,
                },
                _ = compare.tick() => {
                    // A server whose Node was deleted may keep answering.
                    self.calls.store.look_again().await;
                    self.is_comparison_due = true;
                    self.sweep.begin(&mut self.objects);
                }
                () = self.sweep.due() => {}
            }
            self.take_waiting(&mut queue);
            let mut backoff = Backoff::new(FIRST_PAUSE, RETRY_PAUSE_MAX);
            let step = Step::new(
                Purpose::Task,
                "cannot write pods, Services and policies to the server",
            );
            // Pods that start wait for their Workload, so a failure is not left for the next change.
            while let Err(error) = self.write().await {
                self.calls.metrics.failures.inc();
                self.objects.forget_stored();
                step.fail(error);
                sleep(backoff.pause()).await;
                self.calls.store.look_again().await;
                self.take_waiting(&mut queue);
            }
            if self.objects.is_complete() {
                drop(ready.take());
                self.is_installing
                    .send_replace(Some(self.objects.is_installing()));
            }
        }
    }

    fn take_waiting(&mut self, queue: &mut mpsc::Receiver<Change>) {
        while let Ok(change) = queue.try_recv() {
            change(&mut self.objects);
        }
    }

    /// Each kind has its own watch, so an object may arrive before the one that it names, such as a policy before its pool. The
    /// server refuses it then, and it need not wait for the next comparison of everything.
    async fn write(&mut self) -> Result<(), ClientError> {
        if self.write_difference().await? && !self.calls.refused.0.is_empty() {
            self.is_comparison_due = true;
            self.write_difference().await?;
        }
        self.applied.finish(&self.calls, &self.objects).await;
        Ok(())
    }

    /// Returns whether the server took an object of the whole cluster. Only operators write those.
    async fn write_difference(&mut self) -> Result<bool, ClientError> {
        if !self.objects.is_complete() {
            return Ok(false);
        }
        self.sweep
            .step(&self.calls.store.client, &mut self.objects)
            .await?;
        let is_compared_anew =
            std::mem::take(&mut self.is_comparison_due) || self.objects.needs_stored();
        if is_compared_anew {
            self.applied
                .begin(&self.calls.store.client, &mut self.objects)
                .await?;
            let with_pods = self.objects.needs_stored();
            let stored = self.stored(with_pods).await?;
            if with_pods {
                self.objects.set_stored(stored);
            } else {
                self.objects
                    .set_stored_others(stored, self.calls.refused.0.keys());
            }
            // The next round applies what the store lacks.
            self.calls.refused = Refused::default();
        }
        let Difference {
            delete,
            apply,
            left_out,
        } = self.objects.take_difference();
        let secrets = self.objects.password_secrets();
        self.secrets
            .send_if_modified(|held| std::mem::replace(held, secrets) != *held);
        for (key, lack) in &left_out {
            let (namespace, name) = (&key.namespace, &key.name);
            warn!("{} {namespace}/{name} {lack}", key.kind);
        }
        let count = self.objects.left_out().len();
        self.calls
            .metrics
            .left_out
            .set(i64::try_from(count).unwrap_or(i64::MAX));
        for keys in delete.chunks(BATCH_MANIFESTS) {
            self.calls.delete(keys).await?;
        }
        let managers = self.objects.managers.take();
        let manager = |(key, _): &(Key, Bytes)| managers.get(key).map_or("", String::as_str);
        for batch in apply
            .chunk_by(|one, next| manager(one) == manager(next))
            .flat_map(batches)
        {
            self.calls
                .apply(batch, batch.first().map_or("", manager))
                .await?;
        }
        let mut written = delete.iter().chain(apply.iter().map(|(key, _)| key));
        if is_compared_anew
            || written
                .any(|key| [KIND_LOAD_BALANCER_IP, KIND_LOAD_BALANCER_POOL].contains(&key.kind))
        {
            self.claims = self.stored_claims().await?;
        }
        let (statuses, pending) = self.objects.answers(&self.claims);
        self.statuses
            .send_if_modified(|held| std::mem::replace(held, statuses) != *held);
        // After the writes: what the server refuses is among them.
        let validities = self.objects.validities(&self.calls.refused.0);
        self.validities
            .send_if_modified(|held| std::mem::replace(held, validities) != *held);
        let fronts = self.objects.fronts();
        self.fronts
            .send_if_modified(|held| std::mem::replace(held, fronts) != *held);
        let mut notes = self.objects.notes();
        notes.extend(pending);
        notes.extend(self.objects.condition_notes());
        notes.extend(self.calls.refused.notes(&self.objects));
        self.notes.send_if_modified(|held| {
            let is_news = *held != notes;
            *held = notes;
            is_news
        });
        let is_taken = |key: &Key| !self.calls.refused.0.contains_key(key);
        Ok(apply
            .iter()
            .any(|(key, _)| key.namespace.is_empty() && is_taken(key)))
    }

    async fn stored_nodes(&self) -> Result<BTreeMap<Key, Bytes>, ClientError> {
        let mut nodes = BTreeMap::new();
        let prefix = Kind::Nodes.state_prefix(&self.cluster);
        let mut pages = self.calls.store.client.list_prefix(&prefix);
        while let Some(kvs) = pages.next_page().await? {
            let found = kvs.iter().filter_map(|kv| node_of_kubernetes(&kv.value));
            nodes.extend(found.map(|key| (key, Bytes::new())));
        }
        Ok(nodes)
    }

    async fn stored_claims(&self) -> Result<Vec<StoredLoadBalancerIp>, ClientError> {
        let mut claims = Vec::new();
        let mut pages = self
            .calls
            .store
            .client
            .list_prefix(ManifestKind::LoadBalancerIp.prefix());
        while let Some(kvs) = pages.next_page().await? {
            claims.extend(
                kvs.iter()
                    .filter_map(|kv| StoredLoadBalancerIp::decode(&kv.value).ok()),
            );
        }
        Ok(claims)
    }

    /// Reads our objects from the store.
    async fn stored(&self, with_pods: bool) -> Result<BTreeMap<Key, Bytes>, ClientError> {
        let mut stored = self.stored_nodes().await?;
        let is_watched = |kind: &ApiKind| !matches!(kind.kubernetes, InKubernetes::Absent);
        let mut kinds = ManifestKind::ALL.to_vec();
        kinds.retain(|kind| {
            kind.descriptor().kinds.iter().any(is_watched) && !routing::KINDS.contains(kind)
        });
        kinds.retain(|kind| with_pods || *kind != ManifestKind::Workload);
        stored.extend(self.calls.stored(&kinds).await?);
        Ok(stored)
    }
}

/// A writer's calls to the server.
struct Calls {
    store: Store,
    metrics: Metrics,
    refused: Refused,
}

impl Calls {
    fn new(store: Store, metrics: Metrics) -> Self {
        Self {
            store,
            metrics,
            refused: Refused::default(),
        }
    }

    /// One bad object does not keep the others out. It is tried again with the next comparison of everything.
    fn judge(&self, done: Result<(), ClientError>, counter: &Counter) -> Result<(), ClientError> {
        match done {
            Ok(()) => {
                counter.inc();
                Ok(())
            }
            Err(error) if error.is_invalid() => {
                self.metrics.refused.inc();
                warn!(%error, "the server refuses an object");
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    async fn delete(&self, keys: &[Key]) -> Result<(), ClientError> {
        let client = &self.store.client;
        match client
            .delete(keys.iter().map(Key::reference).collect())
            .await
        {
            Ok(_) => {
                self.metrics.deleted.inc_by(keys.len() as u64);
                return Ok(());
            }
            Err(error) if error.is_invalid() => {}
            Err(error) => return Err(error),
        }
        for key in keys {
            let done = client.delete(vec![key.reference()]).await.map(drop);
            self.judge(done, &self.metrics.deleted)?;
        }
        Ok(())
    }

    async fn apply(&mut self, batch: &[(Key, Bytes)], manager: &str) -> Result<(), ClientError> {
        let client = &self.store.client;
        let manifests = batch.iter().map(|(_, json)| json.clone()).collect();
        let apply = |manifests_json| {
            client.apply_request(ApplyRequest {
                manifests_json,
                dry_run: false,
                manager: manager.to_owned(),
            })
        };
        match apply(manifests).await {
            Ok(_) => {
                self.metrics.applied.inc_by(batch.len() as u64);
                for (key, _) in batch {
                    self.refused.take(key, None);
                }
                return Ok(());
            }
            Err(error) if error.is_invalid() => {}
            Err(error) => return Err(error),
        }
        for (key, json) in batch {
            let done = apply(vec![json.clone()]).await.map(drop);
            self.refused.take(key, cause(&done));
            self.judge(done, &self.metrics.applied)?;
        }
        Ok(())
    }

    /// Reads our manifests of these kinds.
    async fn stored(&self, kinds: &[ManifestKind]) -> Result<BTreeMap<Key, Bytes>, ClientError> {
        let mut stored = BTreeMap::new();
        for kind in kinds {
            let mut pages = self.store.client.list_prefix(kind.prefix());
            while let Some(kvs) = pages.next_page().await? {
                let found = kvs.iter().filter_map(|kv| kind.decode(&kv.value).ok());
                stored.extend(found.filter_map(|found| owned(&found.into_manifest())));
            }
        }
        Ok(stored)
    }
}

/// Why the server refuses an object, if it does.
fn cause(done: &Result<(), ClientError>) -> Option<&str> {
    match done {
        Err(error @ ClientError::Status { status, .. }) if error.is_invalid() => {
            Some(status.message())
        }
        _ => None,
    }
}

/// A machine that has joined in another way is nothing of ours.
fn node_of_kubernetes(value: &[u8]) -> Option<Key> {
    let node = Node::decode(value).ok()?;
    node.labels.contains_key(NODE_MARK).then(|| Key {
        kind: KIND_NODE,
        namespace: String::new(),
        name: node.name,
    })
}

/// Objects of people and of other controllers are not touched.
fn owned(manifest: &Manifest) -> Option<(Key, Bytes)> {
    let metadata = manifest.metadata();
    (metadata.owner.as_deref() == Some(OWNER)).then(|| {
        let key = Key {
            kind: manifest.kind(),
            namespace: manifest.namespace().to_owned(),
            name: metadata.name.clone(),
        };
        (key, manifest.to_json())
    })
}

/// Cuts a list into calls of bounded size.
fn batches(list: &[(Key, Bytes)]) -> Vec<&[(Key, Bytes)]> {
    let mut batches = Vec::new();
    let (mut start, mut bytes) = (0, 0);
    for (index, (_, json)) in list.iter().enumerate() {
        if index > start && (bytes + json.len() > BATCH_BYTES || index - start >= BATCH_MANIFESTS) {
            batches.extend(list.get(start..index));
            (start, bytes) = (index, 0);
        }
        bytes += json.len();
    }
    batches.extend(list.get(start..).filter(|rest| !rest.is_empty()));
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(owner: &str) -> Manifest {
        let json = format!(
            r#"{{"apiVersion":"clustermesh.io/v1","kind":"Workload","metadata":{{"name":"a"{owner}}}}}"#
        );
        Manifest::from_json(json.as_bytes()).unwrap()
    }

    #[test]
    fn only_objects_from_kubernetes_are_ours() {
        assert!(owned(&manifest(r#","owner":"kubernetes""#)).is_some());
        assert!(owned(&manifest(r#","owner":"other""#)).is_none());
        assert!(owned(&manifest("")).is_none());
    }

    #[test]
    fn what_the_server_refuses_is_noted_until_it_takes_it() {
        let key = Key {
            kind: "ClusterNetworkPolicy",
            namespace: String::new(),
            name: "guard".to_owned(),
        };
        let objects = Objects::new(Served::All);
        let mut refused = Refused::default();
        refused.take(&key, Some("the agents of w1 would ignore it"));
        let notes: Vec<Note> = refused.notes(&objects).collect();
        assert_eq!((notes.len(), notes[0].reason), (1, "NotEnforced"));
        assert!(notes[0].message.contains("agents of w1"), "{notes:?}");
        refused.take(&key, None);
        assert_eq!(refused.notes(&objects).count(), 0);
    }

    #[test]
    fn calls_have_a_bounded_size_and_lose_nothing() {
        let key = owned(&manifest(r#","owner":"kubernetes""#)).unwrap().0;
        let list =
            |count: usize, bytes: usize| vec![(key.clone(), Bytes::from(vec![0; bytes])); count];
        assert!(batches(&[]).is_empty());
        for (count, bytes, expected) in [
            (1, 2 * BATCH_BYTES, 1),
            (201, 10, 2),
            (5, BATCH_BYTES / 2, 3),
        ] {
            let list = list(count, bytes);
            let cut = batches(&list);
            assert_eq!(cut.len(), expected, "{count} of {bytes}");
            assert_eq!(cut.concat().len(), count);
        }
    }
}

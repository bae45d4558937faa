//! The leading controller's loop for cloud addresses.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::manifest::{
    API_VERSION, CloudNodeManifest, DEFAULT_NAMESPACE, KIND_CLOUD_NODE, KIND_NODE, ManifestKind,
    Metadata, StoredCloudNode,
};
use clustermesh_client::ClientError;
use clustermesh_cloud::{Assigned, Cloud, Error};
use clustermesh_kubernetes_admin::cluster;
use clustermesh_kubernetes_core::note::Note;
use clustermesh_kubernetes_core::objects::Seen;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Stopwatch, metrics};
use clustermesh_rpc::v1::ObjectRef;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};

use super::plan::{Action, Answer, Call, Plan, Planner, Ranges, Write};
use super::world::{KubeNode, World};
use crate::writer::Store;

/// Interval at which the server is asked for its nodes and for the holders of floating addresses.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The CloudNodes are read after each write, and at this interval. Only the controller should change them.
const RECORDS_READ_EVERY_MS: u64 = 30_000;
/// Objects of one kind that are read.
const OBJECTS_MAX: usize = 100_000;

metrics! {
    /// Metrics of cloud addresses.
    pub struct CloudMetrics in "clustermesh_kubernetes" {
        /// Operations on the cloud, by `outcome`: `ok`, or the reason of the Node's event
        cloud_calls: Family<[(&'static str, &'static str); 1], Counter>,
        /// Nodes that have a problem with cloud addresses; see their events
        cloud_nodes_failing: Gauge,
    }
}

/// Keeps the cloud and the CloudNodes in step with the Nodes.
pub struct Keeper {
    /// The server.
    pub store: Store,
    /// The cloud.
    pub cloud: Arc<Cloud>,
    /// Its addresses.
    pub ranges: Ranges,
    /// The metrics.
    pub metrics: CloudMetrics,
    /// Gets the events on Nodes.
    pub notes: watch::Sender<BTreeSet<Note>>,
}

impl Keeper {
    /// Runs until the watch of Nodes ends.
    pub async fn run(mut self, mut nodes: mpsc::Receiver<Seen<Node>>) {
        let (mut planner, mut world) = (Planner::new(self.ranges.clone()), World::default());
        let clock = Stopwatch::start();
        let step = Step::new(
            Purpose::Task,
            "cannot keep cloud addresses without the server",
        );
        // Calls are tasks, so that a slow server does not hold them up.
        let mut calls = JoinSet::new();
        let mut looks = interval(LOOK_INTERVAL);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The store of the records, and the time at which they were read.
        let mut read = None;
        let mut is_listed = false;
        loop {
            tokio::select! {
                seen = nodes.recv() => {
                    let Some(seen) = seen else { return };
                    is_listed |= matches!(seen, Seen::All(_));
                    see(&mut world, seen);
                    continue;
                }
                Some(ended) = calls.join_next() => {
                    // After a panic, the end of this task ends the process.
                    let Ok((call, outcome)) = ended else { return };
                    self.count(&call, &outcome);
                    planner.answered(&call, outcome, clock.now_ms());
                }
                _ = looks.tick() => {}
            }
            // A Node that is not listed yet would count as deleted.
            if !is_listed {
                continue;
            }
            let round = async {
                self.read(&mut world, &mut read, clock.now_ms()).await?;
                let mut plan = planner.plan(&world, clock.now_ms());
                let started = std::mem::take(&mut plan.calls).into_iter();
                calls.extend(started.map(|call| perform(Arc::clone(&self.cloud), call)));
                self.report(&world, &plan);
                for (name, write) in plan.writes {
                    read = None;
                    match self.write(&name, write).await {
                        Err(error) if error.is_invalid() => {
                            planner.refused(&name, error.to_string(), clock.now_ms())
                        }
                        other => other?,
                    }
                    looks.reset_immediately();
                }
                Ok::<_, ClientError>(())
            };
            let outcome = round.await;
            step.note(&outcome);
            if outcome.is_err() {
                self.store.look_again().await;
            }
        }
    }

    async fn read(
        &self,
        world: &mut World,
        read: &mut Option<(u64, u64)>,
        now_ms: u64,
    ) -> Result<(), ClientError> {
        let status = self.store.client().mesh_status().await?;
        if read.is_none_or(|(store, at_ms)| {
            store != status.store_id || now_ms >= at_ms + RECORDS_READ_EVERY_MS
        }) {
            let (records, unreadable) = self.list(ManifestKind::CloudNode).await?;
            world.unreadable = unreadable;
            let named = |record: StoredCloudNode| (record.object.metadata.name.clone(), record);
            world.records = records.into_iter().map(named).collect();
            *read = Some((status.store_id, now_ms));
        }
        let (policies, _) = self.list(ManifestKind::EgressGatewayPolicy).await?;
        let (pools, _) = self.list(ManifestKind::LoadBalancerPool).await?;
        let (claims, _) = self.list(ManifestKind::LoadBalancerIp).await?;
        world.see(&status, &policies, (&pools, &claims));
        Ok(())
    }

    /// Returns the objects, and the names of those that do not decode.
    async fn list<T: DeserializeOwned>(
        &self,
        kind: ManifestKind,
    ) -> Result<(Vec<T>, BTreeSet<String>), ClientError> {
        let listing = self
            .store
            .client()
            .list_prefix(kind.prefix())
            .collect(OBJECTS_MAX)
            .await?;
        let (mut objects, mut unreadable) = (Vec::new(), BTreeSet::new());
        for kv in &listing.kvs {
            if let Ok(object) = serde_json::from_slice(&kv.value) {
                objects.push(object);
            } else {
                let key = String::from_utf8_lossy(&kv.key);
                unreadable.extend(key.strip_prefix(kind.prefix()).map(str::to_owned));
            }
        }
        Ok((objects, unreadable))
    }

    async fn write(&self, name: &str, write: Write) -> Result<(), ClientError> {
        let client = self.store.client();
        match write {
            Write::Record(spec) => {
                let manifest = CloudNodeManifest {
                    api_version: API_VERSION.to_owned(),
                    kind: KIND_CLOUD_NODE.to_owned(),
                    metadata: Metadata {
                        name: name.to_owned(),
                        namespace: DEFAULT_NAMESPACE.to_owned(),
                        ..Metadata::default()
                    },
                    spec,
                };
                client.apply(vec![manifest.encode()], false).await.map(drop)
            }
            Write::Forget { with_node } => {
                let kinds = with_node
                    .then_some(KIND_NODE)
                    .into_iter()
                    .chain([KIND_CLOUD_NODE]);
                let objects = kinds.map(|kind| ObjectRef {
                    kind: kind.to_owned(),
                    namespace: String::new(),
                    name: name.to_owned(),
                });
                client.delete(objects.collect()).await.map(drop)
            }
        }
    }

    fn count(&self, call: &Call, outcome: &Result<Answer, Error>) {
        let fault = Answer::fault(outcome);
        let label = [("outcome", fault.map_or("ok", |error| error.kind.reason()))];
        self.metrics.cloud_calls.get_or_create(&label).inc();
        let Call { node, action, .. } = call;
        match (fault, action) {
            (Some(error), _) => warn!(node, ?action, %error, "a call to the cloud has failed"),
            (None, Action::Subnets | Action::Inspect | Action::Refresh) => {}
            (None, _) => info!(node, ?action, "changed the addresses of a machine"),
        }
    }

    fn report(&self, world: &World, plan: &Plan) {
        let failing = i64::try_from(plan.problems.len()).unwrap_or(i64::MAX);
        self.metrics.cloud_nodes_failing.set(failing);
        let notes = plan.problems.iter().flat_map(|(name, problems)| {
            problems.iter().map(move |problem| Note {
                api_version: "v1",
                kind: "Node",
                namespace: String::new(),
                name: name.clone(),
                uid: world.nodes.get(name).and_then(|node| node.uid.clone()),
                reason: problem.reason,
                message: problem.message.clone(),
            })
        });
        let notes = BTreeSet::from_iter(notes);
        self.notes
            .send_if_modified(|held| std::mem::replace(held, notes) != *held);
    }
}

fn see(world: &mut World, seen: Seen<Node>) {
    let changed = match seen {
        Seen::All(nodes) => {
            world.nodes.clear();
            nodes
        }
        Seen::Changed(node) => vec![node],
        Seen::Gone(node) => return drop(world.nodes.remove(&node.name_any())),
        Seen::Hidden => return,
    };
    let is_linux = |node: &Node| {
        node.labels()
            .get("kubernetes.io/os")
            .is_none_or(|os| os == "linux")
    };
    for node in changed.into_iter().filter(is_linux) {
        let known = KubeNode {
            uid: node.uid(),
            provider_id: node
                .spec
                .as_ref()
                .and_then(|spec| spec.provider_id.clone())
                .unwrap_or_default(),
            boot_id: node
                .status
                .iter()
                .flat_map(|status| &status.node_info)
                .map(|info| &*info.boot_id)
                .collect(),
            addresses: cluster::internal_addresses(&node),
            labels: node.labels().clone(),
        };
        world.nodes.insert(node.name_any(), known);
    }
}

async fn perform(cloud: Arc<Cloud>, call: Call) -> (Call, Result<Answer, Error>) {
    let listed = |machine| {
        let shortfall = None;
        Answer::Listed(Assigned { machine, shortfall })
    };
    let id = &call.machine;
    let outcome = match &call.action {
        Action::Subnets => cloud.subnets().await.map(Answer::Subnets),
        Action::Inspect | Action::Refresh => cloud.inspect(id).await.map(listed),
        Action::Assign(cidr) => cloud.assign(id, &[*cidr]).await.map(Answer::Listed),
        Action::Unassign(prefixes) | Action::Release(prefixes) => {
            cloud.unassign(id, prefixes).await.map(|()| Answer::Done)
        }
        Action::Move(ip, holders) => cloud.move_address(*ip, id, holders).await.map(listed),
    };
    (call, outcome)
}

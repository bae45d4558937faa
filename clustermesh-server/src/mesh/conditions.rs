//! The cluster's list of conditions. Each replica derives it from the records and from the agents' reports, which all replicas have.

mod services;

use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_conditions::catalogue::mesh::SPIFFE_FILES_REFUSED;
use clustermesh_conditions::list::merged;
use clustermesh_conditions::mesh::{self, Progress};
use clustermesh_conditions::servers::{newer_agents, outdated_agents};
use clustermesh_conditions::{Condition, Conditions, Now, ObjectSeries, Registry};
use clustermesh_decisions::agent_versions::OutdatedPeers;
use clustermesh_decisions::conflicts::conflicts;
use clustermesh_decisions::evacuation::ignored_drains;
use clustermesh_decisions::kubernetes_faults;
use clustermesh_decisions::peering::{aliases, pools, relay};
use clustermesh_decisions::unsupported_rules::UnsupportedRules;
use clustermesh_process::release;
use clustermesh_process::tick::tick;
use clustermesh_rpc::v1::MeshStatusResponse;
use parking_lot::Mutex;

use super::leader_faults::LeaderFaults;
use super::reader::{LiveReader, StateReader};
use super::replica_health::ReplicaHealth;
use crate::mesh::store_copy::StoreCopy;
use crate::metrics::{Flag, Metrics};
use crate::store::Store;
use crate::trust::{FailedHandshakes, GatewayCertificates, Trust};
use services::Services;

/// A costly pass is followed by a pause this many times as long, so it takes 2 % of a core.
pub(super) const PAUSE_FACTOR: u32 = 50;
/// Limit of that pause. A process that was frozen during a pass must not stay blind.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Pause between two passes of a plain store.
const PLAIN_INTERVAL: Duration = Duration::from_secs(2);
const CONFLICTS_NAMED_MAX: usize = 32;

/// Follows the conditions over time; clones share them.
#[derive(Clone, Debug)]
pub struct Monitor {
    state: Arc<Mutex<State>>,
    /// Apart from the state, so that readers wait for no pass.
    latest: Arc<Mutex<Arc<Conditions>>>,
    pub(super) failed_handshakes: FailedHandshakes,
    pub(super) services: Arc<Services>,
}

#[derive(Debug)]
struct State {
    started: Instant,
    registry: Registry,
    series: ObjectSeries,
    spiffe_files_refused: Flag,
    replicas: ReplicaHealth,
    leader: LeaderFaults,
    rules: UnsupportedRules,
    progress: Progress,
    outdated_peers: OutdatedPeers,
    gateways: GatewayCertificates,
    trust: Arc<Trust>,
    copy: StoreCopy,
}

impl Monitor {
    /// Starts without conditions.
    #[must_use]
    pub fn new(
        metrics: &Metrics,
        replicas: ReplicaHealth,
        leader: LeaderFaults,
        trust: Arc<Trust>,
        copy: StoreCopy,
    ) -> Self {
        let failed_handshakes = trust.failed_handshakes.clone();
        let state = State {
            started: Instant::now(),
            registry: Registry::new(metrics.health.conditions.clone()),
            series: ObjectSeries::new(metrics.health.condition_objects.clone()),
            spiffe_files_refused: metrics.spiffe_files_refused.clone(),
            replicas,
            leader,
            rules: UnsupportedRules::default(),
            progress: Progress::default(),
            outdated_peers: OutdatedPeers::default(),
            gateways: GatewayCertificates::default(),
            trust,
            copy,
        };
        Self {
            state: Arc::new(state.into()),
            latest: Arc::default(),
            failed_handshakes,
            services: Arc::new(Services::new(metrics.health.clone())),
        }
    }

    /// The result of the last pass.
    #[must_use]
    pub fn latest(&self) -> Arc<Conditions> {
        Arc::clone(&self.latest.lock())
    }

    /// Makes a pass. It may read all Services, so it must not run on a worker of the runtime.
    pub(super) fn update(&self, store: &Store, status: &MeshStatusResponse) -> Conditions {
        let mut state = self.state.lock();
        let now = state.now();
        let mut found = state.find(store, status, now);
        self.services.add_to(&mut found.entries, store, status);
        let list = state.registry.update(found, now);
        state.series.update(&list.entries);
        *self.latest.lock() = Arc::new(list.clone());
        list
    }

    /// Keeps log and metrics of a plain store up to date. It has only the conditions of its replicas. Never returns.
    pub async fn watch_plain_store(self, store: Store) {
        loop {
            tick(PLAIN_INTERVAL).await;
            self.state.lock().update_plain_store(&store);
        }
    }
}

/// Names each number with two owners at the node that has reported it, or else at the first one.
fn allocated_twice(store: &Store, status: &MeshStatusResponse) -> Vec<Condition> {
    let all = store.read(|state| conflicts(&StateReader(state)));
    merged(all.iter().take(CONFLICTS_NAMED_MAX).filter_map(|conflict| {
        let mut names = status.nodes.iter().map(|of| &of.node);
        let first = names.clone().next();
        let node = names.find(|name| conflict.witness.as_ref() == Some(*name));
        Some((node.or(first)?.as_str(), conflict.condition()))
    }))
}

impl State {
    fn now(&self) -> Now {
        Now {
            monotonic: self.started.elapsed(),
            unix_ms: clustermesh_raft::wall_clock(),
        }
    }

    fn update_plain_store(&mut self, store: &Store) {
        let (found, now) = (self.replicas.conditions(store), self.now());
        let list = self.registry.update(Conditions::from(found), now);
        self.series.update(&list.entries);
    }

    fn find(&mut self, store: &Store, status: &MeshStatusResponse, now: Now) -> Conditions {
        let mut list = mesh::find(status);
        let found = &mut list.entries;
        if self.spiffe_files_refused.get() {
            found.push(SPIFFE_FILES_REFUSED.raise(
                "server",
                "a file of the CA or the JWT key is missing or unusable",
            ));
        }
        found.extend(self.replicas.conditions(store));
        found.extend(self.leader.all(store.leading_term().is_some()));
        found.extend_from_slice(self.rules.conditions(&LiveReader(store)));
        found.extend(allocated_twice(store, status));
        found.extend(newer_agents(status, release::numbers));
        found.extend(outdated_agents(status, release::is_too_old));
        found.extend(self.outdated_peers.conditions(
            &LiveReader(store),
            &status.peers,
            release::is_too_old,
        ));
        found.extend(self.progress.update(status, now.monotonic));
        found.extend(self.trust.conditions());
        found.extend(
            self.gateways
                .conditions(&LiveReader(store), now.unix_ms / 1_000),
        );
        found.extend(self.copy.conditions(now.unix_ms));
        if self.trust.is_on_kubernetes() {
            found.extend(kubernetes_faults::conditions(&LiveReader(store)));
        }
        let peers = status.peers.iter().map(|peer| peer.cluster.as_str());
        found.extend(ignored_drains(
            &LiveReader(store),
            &status.cluster,
            peers.clone(),
        ));
        found.extend(pools::conditions(&LiveReader(store), peers.clone()));
        found.extend(relay::conditions(
            &LiveReader(store),
            &status.cluster,
            peers,
        ));
        found.extend(status.peers.iter().filter_map(aliases::condition));
        found.extend(super::agents::shared_settings::conditions(store));
        list
    }
}

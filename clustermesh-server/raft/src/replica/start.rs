//! Starts a replica: data, recovery, openraft, tasks.

use std::{
    path::Path,
    sync::{Arc, atomic::AtomicBool},
};

use clustermesh_core::pb;
use clustermesh_durable::{DataDir, DurableError, Identity, LogId, SnapshotStore};
use openraft::{
    Raft,
    async_runtime::{AsyncRuntime, Mpsc},
    storage::{RaftLogReader, RaftLogStorage},
};
use parking_lot::Mutex;
use rand::Rng;

use super::{Inner, LogHandle, Replica, bootstrap};
use crate::{
    Types,
    batcher::Batcher,
    compaction,
    config::{
        Data, MAX_HUB_QUEUE_ENTRIES, MAX_WATCHER_QUEUE_ITEMS, MemoryData, ReplicaConfig, Start,
    },
    disk_room::PromisedRoom,
    divergence::{Comparer, stand_aside},
    entries::Entries,
    error::StartError,
    expiry,
    forward::Router,
    handler::{Bound, Refused, ReplicaHandler},
    identity::{IdentityKeeper, Kept, random_id},
    maintenance,
    membership::Members,
    metrics::Metrics,
    network::Network,
    reads::ReadIndexer,
    shared::{Observers, Reports},
    state_machine::StateMachine,
    task::{Stopper, Supervisor},
    transport::{Incoming, Links, NoTransport, Transport},
    watch::{Hub, distribute},
};

/// Data that is open and locked.
struct Opened<R: AsyncRuntime> {
    identity: Identity,
    log: LogHandle<R>,
    purged: Option<LogId>,
    snapshots: SnapshotStore,
    kept: Kept,
}

/// Whether the data already belongs to a replica.
fn is_used(data: &Data) -> Result<bool, StartError> {
    Ok(match data {
        Data::Folder(path) => DataDir::is_used(path)?,
        Data::Memory(data) => data.identity.lock().is_some(),
    })
}

/// `new` is the identity of a new replica. With `None` the folder must belong to an existing one.
fn open_folder<R: AsyncRuntime>(
    path: &Path,
    new: Option<Identity>,
    cluster_name: &str,
) -> Result<Opened<R>, StartError> {
    let mut data_dir = match new {
        Some(identity) => DataDir::create(path, identity)?,
        None => DataDir::open(path, cluster_name)?,
    };
    if data_dir.move_next_in()? {
        tracing::warn!(
            "finished an interrupted --force-new-cluster: this replica starts a new group"
        );
    }
    let log = data_dir.open_log()?;
    let last_index = log.stats().last_index;
    if let Some(committed) = log.recorded_committed()
        && committed.index > last_index
    {
        // With this replica's vote, a group could continue without writes that it has acknowledged.
        return Err(StartError::Durable(DurableError::Damaged {
            what: "the log".into(),
            path: data_dir.log_path(),
            reason: format!("it ends at entry {last_index}, but {committed} was committed"),
        }));
    }
    Ok(Opened {
        identity: data_dir.identity().clone(),
        purged: log.purged(),
        log: LogHandle::Durable(log),
        snapshots: SnapshotStore::folder(&data_dir.snapshots_path())?,
        kept: Kept::Folder(data_dir),
    })
}

fn open_memory<R: AsyncRuntime>(
    data: &MemoryData,
    new: Option<Identity>,
) -> Result<Opened<R>, StartError> {
    let mut kept = data.identity.lock();
    let refused = |reason: &str| StartError::Config {
        name: "start",
        reason: reason.into(),
    };
    let identity = match (&*kept, new) {
        (Some(_), Some(_)) => return Err(refused("the data in memory is not empty")),
        (None, None) => return Err(refused("the data in memory holds no replica")),
        (Some(identity), None) => identity.clone(),
        (None, Some(identity)) => identity,
    };
    *kept = Some(identity.clone());
    drop(kept);
    Ok(Opened {
        identity,
        purged: data.log.purged(),
        log: LogHandle::Memory(data.log.clone()),
        snapshots: data.snapshots.clone(),
        kept: Kept::Memory(data.identity.clone()),
    })
}

async fn open<R: AsyncRuntime>(
    config: &ReplicaConfig,
    transport: &dyn Transport,
) -> Result<Opened<R>, StartError> {
    let fresh = |replica_id, cluster_id| Identity {
        replica_id,
        cluster_name: config.cluster_name.clone(),
        cluster_id,
    };
    let used = is_used(&config.data)?;
    let new = match &config.start {
        Start::Existing => None,
        Start::NewGroup => Some(fresh(random_id::<R>(), 0)),
        _ if used => None,
        Start::NewOrExisting | Start::Static(_) => Some(fresh(random_id::<R>(), 0)),
        Start::Join(urls) => {
            let (replica_id, cluster_id) =
                bootstrap::ask_to_join::<R>(config, transport, urls).await?;
            Some(fresh(replica_id, cluster_id))
        }
    };
    let mut opened: Opened<R> = match &config.data {
        Data::Folder(path) => open_folder(path, new, &config.cluster_name)?,
        Data::Memory(data) => open_memory(data, new)?,
    };
    if let Start::Join(urls) = &config.start
        && opened.never_began().await?
    {
        // This replica waited for a group that started without it, or that refused it. So nobody knows its id.
        let (replica_id, cluster_id) = bootstrap::ask_to_join::<R>(config, transport, urls).await?;
        opened.identity = fresh(replica_id, cluster_id);
        opened.kept.replace(opened.identity.clone())?;
    }
    Ok(opened)
}

impl<R: AsyncRuntime> Opened<R> {
    /// Whether no group has ever addressed this replica. Then no group relies on its votes or entries.
    async fn never_began(&mut self) -> Result<bool, StartError> {
        if self.identity.cluster_id != 0 {
            return Ok(false);
        }
        match &mut self.log {
            LogHandle::Durable(log) => is_blank::<R, _>(log).await,
            LogHandle::Memory(log) => is_blank::<R, _>(log).await,
        }
    }
}

/// Whether a log has neither entries nor a vote.
async fn is_blank<R: AsyncRuntime, L: RaftLogStorage<Types<R>> + RaftLogReader<Types<R>>>(
    log: &mut L,
) -> Result<bool, StartError> {
    let unreadable = |error: std::io::Error| StartError::Raft(error.to_string());
    let state = log.get_log_state().await.map_err(unreadable)?;
    let vote = log.read_vote().await.map_err(unreadable)?;
    Ok(state.last_log_id.is_none() && vote.is_none())
}

impl<R: AsyncRuntime> Replica<R> {
    /// Starts the only replica of a group; see [`Replica::start_with`].
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(config: ReplicaConfig) -> Result<Self, StartError> {
        Self::start_with(config, Arc::new(NoTransport), &ReplicaHandler::default()).await
    }

    /// Opens the data, recovers the state, and creates or joins a group if there is none. Returns once a leader is
    /// known and everything committed is applied. `handler` receives what other replicas send, already before this
    /// call.
    ///
    /// # Errors
    /// [`StartError`]: the data cannot be used, a setting is wrong, the group refuses this replica, or there is no
    /// leader in time.
    pub async fn start_with(
        config: ReplicaConfig,
        transport: Arc<dyn Transport>,
        handler: &ReplicaHandler<R>,
    ) -> Result<Self, StartError> {
        let raft_config = Arc::new(config.raft()?);
        let opened: Opened<R> = open(&config, &*transport).await?;
        let replica_id = opened.identity.replica_id;
        let metrics = Arc::new(Metrics::default());
        let (hub_sender, publications) = R::Mpsc::channel(MAX_HUB_QUEUE_ENTRIES);
        let (reports, observers) = Reports::new(config.snapshot_log_bytes);
        let Observers {
            progress,
            milestones,
        } = observers;
        let mut machine = StateMachine::open(
            opened.snapshots.clone(),
            metrics.clone(),
            hub_sender,
            reports,
            replica_id,
            // Far below the largest number, so that counting up never reaches it.
            R::thread_rng().next_u64() >> 1,
        )?;
        machine.on_apply.clone_from(&config.on_apply);
        if let Some(purged) = opened.purged
            && machine.last_applied().map(|last| last.index) < Some(purged.index)
        {
            let snapshot = machine
                .last_applied()
                .map_or_else(|| "nothing".to_owned(), |last| last.to_string());
            return Err(StartError::Gap { purged, snapshot });
        }
        let shared = machine.shared();
        let (stopper, stop) = Stopper::new();
        let tasks = Supervisor::new();
        let hub = Arc::new(Hub::new(
            metrics.clone(),
            shared.applied.read().state.revision(),
            MAX_WATCHER_QUEUE_ITEMS,
        ));
        // Recovery already applies entries, so the hub must run before.
        tasks.spawn(
            "raft-watches",
            distribute(hub.clone(), publications, stop.clone()),
        );

        let identity = Arc::new(IdentityKeeper::new(opened.kept, opened.identity.cluster_id));
        let links = Arc::new(Links::new(transport, replica_id, identity.shared_id()));
        let network = Network::new(links.clone());
        let started = match &opened.log {
            LogHandle::Durable(log) => {
                Raft::new(replica_id, raft_config, network, log.clone(), machine).await
            }
            LogHandle::Memory(log) => {
                Raft::new(replica_id, raft_config, network, log.clone(), machine).await
            }
        };
        let raft = started.map_err(|error| StartError::Raft(error.to_string()))?;

        let leader = {
            let (shared, clock) = (shared.clone(), config.wall_clock_unix_ms.clone());
            let quota_bytes = config.quota_bytes;
            move || pb::Leader {
                id: replica_id,
                time_unix_ms: clock(),
                quota_bytes,
                feature_level: shared.group.feature_level(),
            }
        };
        let timeout = config.request_timeout;
        let router = Arc::new(Router {
            own: replica_id,
            raft: raft.clone(),
            links: links.clone(),
            entries: Entries {
                raft: raft.clone(),
                leader: Box::new(leader),
                metrics: metrics.clone(),
            },
            pending: shared.pending.clone(),
            progress: progress.clone(),
        });
        let (proposer, batcher) = Batcher::new(metrics.clone(), timeout);
        let (readers, indexer) = ReadIndexer::new(metrics, raft.clone(), progress.clone());
        let members = Members {
            router: router.clone(),
            shared: shared.clone(),
            readers: readers.clone(),
            proposer: proposer.clone(),
            feature_level: config.feature_level,
            timeout,
            silence: 2 * config.election_timeout,
        };
        let bound = Arc::new(Bound {
            own: replica_id,
            cluster_name: config.cluster_name.clone(),
            node: config.node.clone(),
            feature_level: config.feature_level,
            asides: handler.asides(),
            raft: raft.clone(),
            shared: shared.clone(),
            proposer: proposer.clone(),
            readers: readers.clone(),
            identity,
            links: links.clone(),
            members: members.clone(),
            incoming: Incoming::new(opened.snapshots.clone(), shared.metrics.clone()),
            refused: Refused::default(),
            ending: AtomicBool::new(false),
        });
        handler.bind(&bound);
        tasks.spawn(
            "raft-proposals",
            batcher.run(router.clone(), config.yield_now, stop.clone()),
        );
        tasks.spawn(
            "raft-reads",
            indexer.run(router.clone(), timeout, stop.clone()),
        );
        tasks.spawn(
            "raft-leadership",
            maintenance::follow_leadership(
                raft.clone(),
                shared.clone(),
                links.clone(),
                stop.clone(),
            ),
        );
        tasks.spawn(
            "raft-snapshots",
            maintenance::take_snapshots(
                raft.clone(),
                milestones.clone(),
                opened.snapshots.clone(),
                stop.clone(),
            ),
        );
        tasks.spawn(
            "raft-leave",
            maintenance::leave(
                raft.clone(),
                shared.clone(),
                links,
                milestones.clone(),
                stop.clone(),
            ),
        );
        tasks.spawn(
            "raft-leases",
            expiry::expire(shared.clone(), proposer.clone(), stop.clone()),
        );
        tasks.spawn(
            "raft-compaction",
            compaction::run(
                config.auto_compaction,
                shared.clone(),
                proposer.clone(),
                stop.clone(),
            ),
        );
        tasks.spawn("raft-members", members.clone().run(stop.clone()));
        tasks.spawn(
            "raft-divergence",
            stand_aside(
                shared.clone(),
                milestones,
                hub.clone(),
                members.clone(),
                stop.clone(),
            ),
        );
        let comparer = Comparer {
            router: router.clone(),
            shared: shared.clone(),
            members: members.clone(),
            proposer: proposer.clone(),
            every: config.compare_every,
        };
        tasks.spawn("raft-compare", comparer.run(stop.clone()));
        // Other replicas use the addresses that this one publishes, and its settings may have changed.
        if !matches!(config.start, Start::Existing | Start::NewGroup) {
            tasks.spawn("raft-publish", members.publish(config.node.clone(), stop));
        }

        let inner = Inner {
            replica_id,
            quota_bytes: config.quota_bytes,
            raft,
            shared,
            hub,
            bound,
            router,
            timeout,
            proposer,
            readers,
            stopper,
            tasks,
            snapshots: opened.snapshots,
            promised_room: PromisedRoom::default(),
            log: Mutex::new(Some(opened.log)),
        };
        let replica = Self {
            inner: Arc::new(inner),
        };
        if let Err(error) = replica.enter_group(&config).await {
            replica.shutdown().await;
            return Err(error);
        }
        Ok(replica)
    }
}

//! Settings of a replica, with their limits.

use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use clustermesh_core::{Applied, State, limits::FEATURE_LEVEL, pb::Batch};
use clustermesh_durable::{DiskFaults, Identity, MemoryLog, Node, ReplicaId, SnapshotStore};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::error::StartError;

/// Most proposals that wait for an answer.
pub(crate) const MAX_WAITING_PROPOSALS: usize = 16_384;
/// Most proposals in one log entry.
pub(crate) const MAX_BATCH_PROPOSALS: usize = 512;
/// Most bytes of encoded proposals in one log entry. A larger proposal gets its own entry.
pub(crate) const MAX_BATCH_BYTES: usize = 1 << 20;
/// Most bytes of one encoded proposal. Copies of other clusters are the largest.
pub(crate) const MAX_PROPOSAL_BYTES: usize = 4 << 20;
/// Most log entries in progress at once: one is synced while the next one collects.
pub(crate) const MAX_ENTRIES_IN_FLIGHT: usize = 2;
/// Most readers that wait for a read index.
pub(crate) const MAX_WAITING_READERS: usize = 65_536;
/// Most items that wait for one watcher. Past this limit, the watcher reads history instead.
pub(crate) const MAX_WATCHER_QUEUE_ITEMS: usize = 1024;
/// Most bytes of encoded events that wait for one watcher.
pub(crate) const MAX_WATCHER_QUEUE_BYTES: usize = 8 << 20;
/// Bytes of history that a watcher reads at once.
pub(crate) const MAX_CATCH_UP_BYTES: usize = 1 << 20;
/// Most applied entries that wait for the watch hub.
pub(crate) const MAX_HUB_QUEUE_ENTRIES: usize = 1024;
/// Most leases that one entry expires.
pub(crate) const MAX_EXPIRED_LEASES_PER_ENTRY: usize = 1000;
/// Pause before a failed lease expiry is proposed again, ms.
pub(crate) const LEASE_RETRY_MS: u64 = 500;
/// One chunk of a snapshot, bytes.
pub(crate) const SNAPSHOT_CHUNK_BYTES: usize = 256 << 10;
/// Most batches that are on their way to the leader.
pub(crate) const MAX_FORWARDS_IN_FLIGHT: usize = 8;
/// Most members of a group, including learners.
pub(crate) const MAX_MEMBERS: usize = 9;
/// Most learners of a group.
pub(crate) const MAX_LEARNERS: usize = 3;
/// A learner has caught up when it lacks at most this many entries.
pub(crate) const CAUGHT_UP_ENTRIES: u64 = 128;
/// Longest wait for an answer to entries before the stream ends.
pub(crate) const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for a read index. Then the replica looks for the leader again.
pub(crate) const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause before looking for a leader again.
pub(crate) const ROUTE_RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Longest wait for the answer of a leader that was replaced.
pub(crate) const LEADER_CHANGE_GRACE: Duration = Duration::from_millis(50);
/// Longest pause in a snapshot's stream, in addition to the time for its size.
pub(crate) const SNAPSHOT_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Slowest speed at which a receiver checks and loads a snapshot, bytes/s.
pub(crate) const SNAPSHOT_BYTES_PER_SECOND_MIN: u64 = 4 << 20;
/// openraft's limit for one snapshot transfer. It is high, so that only ours applies.
const SNAPSHOT_TIMEOUT_MS: u64 = 24 * 3600 * 1000;
/// How often a replica that waits for its group asks the other replicas.
pub(crate) const BOOTSTRAP_POLL: Duration = Duration::from_millis(200);
/// Time that a removed replica stays, so that a leader can hand over.
pub(crate) const LEAVE_DELAY: Duration = Duration::from_millis(1000);
/// How often the leader checks its members while a change is unfinished.
pub(crate) const MEMBERS_POLL: Duration = Duration::from_millis(250);
/// The next snapshot waits until the log has grown by this part of the data, if that is more than `snapshot_log_bytes`.
pub(crate) const SNAPSHOT_DATA_SHARE: u64 = 4;
/// An idle cluster would need months to make its log long, and the log would grow for a year.
pub(crate) const SNAPSHOT_AGE_MAX: Duration = Duration::from_hours(24);
/// How often a wanted snapshot is requested and checked for.
pub(crate) const SNAPSHOT_POLL: Duration = Duration::from_millis(50);
/// How often the replicas' data is compared.
const COMPARE_INTERVAL: Duration = Duration::from_secs(600);
/// Longest time for a replica to hash its data.
pub(crate) const COMPARE_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause before a comparison is repeated that found no other replica or no leader.
pub(crate) const COMPARE_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a stopped replica waits for its log to close, ms.
pub(crate) const CLOSE_TIMEOUT_MS: u64 = 5000;

/// Default quota for live and historic data of a group, bytes (etcd's default).
pub const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;
/// Bytes of log after which a snapshot is taken, unless configured.
pub const DEFAULT_SNAPSHOT_LOG_BYTES: u64 = 64 << 20;

/// Storage of a replica's data.
#[derive(Debug, Clone)]
pub enum Data {
    /// In a folder on disk.
    Folder(PathBuf),
    /// In memory: for simulation and tests.
    Memory(MemoryData),
}

/// A replica's data in memory. To restart a replica, pass a clone to the next one.
#[derive(Debug, Clone)]
pub struct MemoryData {
    pub(crate) log: MemoryLog,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) identity: Arc<Mutex<Option<Identity>>>,
    faults: DiskFaults,
}

impl Default for MemoryData {
    fn default() -> Self {
        Self {
            log: MemoryLog::default(),
            snapshots: SnapshotStore::memory(),
            identity: Arc::default(),
            faults: DiskFaults::default(),
        }
    }
}

impl MemoryData {
    /// Data on a simulated disk. A sync of the log takes as long as `sync_time` says. [`MemoryData::crash`] loses what
    /// was not synced, and [`MemoryData::faults`] break the disk.
    pub fn on_disk(sync_time: impl Fn() -> Duration + Send + Sync + 'static) -> Self {
        let faults = DiskFaults::default();
        Self {
            log: MemoryLog::on_disk(sync_time, faults.clone()),
            snapshots: SnapshotStore::on_disk(faults.clone()),
            identity: Arc::default(),
            faults,
        }
    }

    /// The data after a crash. `keep` gets the number of log changes that were not synced and returns how many of the
    /// oldest remain. The disk works again. All tasks of the replica must have ended.
    pub fn crash(&self, keep: impl FnOnce(usize) -> usize) {
        self.log.crash(keep);
        self.faults.set(None);
    }

    /// The disk's state.
    #[must_use]
    pub const fn faults(&self) -> &DiskFaults {
        &self.faults
    }

    /// The replica that owns the data.
    #[must_use]
    pub fn replica_id(&self) -> Option<ReplicaId> {
        self.identity.lock().as_ref().map(|own| own.replica_id)
    }
}

/// One of the first replicas of a new group.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct InitialMember {
    /// Its name, unique in the group.
    pub name: String,
    /// URL at which other replicas reach it.
    pub replica_url: String,
}

/// Whether to start a new group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Start {
    /// Starts a new group with this replica alone. The data must be empty.
    NewGroup,
    /// Continues with existing data, which must belong to a replica.
    Existing,
    /// Continues with existing data; without any, starts a new group.
    NewOrExisting,
    /// Continues with existing data. Without any, starts a group with these replicas, which include this one by name.
    /// The replica with the lowest name creates the group once it has reached all others.
    Static(Vec<InitialMember>),
    /// Continues with existing data. Without any, asks the group at one of these addresses for an id, and joins it.
    Join(Vec<String>),
}

/// Automatic compaction by the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Nothing.
    Off,
    /// Compacts all but the newest revisions.
    Revisions {
        /// How many to keep.
        keep: u64,
        /// How often to check.
        every: Duration,
    },
    /// Compacts revisions above an age.
    Age {
        /// How long to keep revisions.
        keep: Duration,
    },
}

impl Default for AutoCompaction {
    /// Like kube-apiserver's own compaction: five minutes.
    fn default() -> Self {
        Self::Age {
            keep: Duration::from_secs(300),
        }
    }
}

/// Settings of a replica.
#[derive(Clone)]
pub struct ReplicaConfig {
    /// Storage of the data.
    pub data: Data,
    /// Whether to start a new group.
    pub start: Start,
    /// Name of the cluster, which must match the data. Empty for a plain store.
    pub cluster_name: String,
    /// This replica as others reach it.
    pub node: Node,
    /// Time between heartbeats of the leader.
    pub heartbeat: Duration,
    /// A follower without a leader stands for election after 0.9 to 1.0 of this time, at random. It must be at least
    /// three heartbeats. Below seven heartbeats, a follower waits for up to six.
    pub election_timeout: Duration,
    /// Longest wait for the answer to a proposal or a read.
    pub request_timeout: Duration,
    /// Longest wait at the start without a leader and without new data from one. A joining replica may need longer in
    /// total for the group's data.
    pub start_timeout: Duration,
    /// Bytes of log after which a snapshot is taken, or a quarter of the data's size if that is more. The log keeps up
    /// to three times as much.
    pub snapshot_log_bytes: u64,
    /// Automatic compaction by the leader.
    pub auto_compaction: AutoCompaction,
    /// Limit for live and historic data while this replica leads, bytes; 0 for none.
    pub quota_bytes: u64,
    /// How often the leader compares the replicas' data. Each replica also does so when it starts.
    pub compare_every: Duration,
    /// Feature level that this replica supports. Lower than the build's own only to act as an older release.
    pub feature_level: u32,
    /// Wall clock, ms since 1970, for the time in log entries.
    pub wall_clock_unix_ms: Arc<dyn Fn() -> i64 + Send + Sync>,
    /// Sees each applied batch, also those that a start applies again.
    pub on_apply: Option<OnApply>,
    /// Makes batches larger under load. openraft's runtime has no such function.
    pub yield_now: Option<YieldNow>,
}

/// Resolves once the runtime's other ready tasks have run.
pub type YieldNow = fn() -> BoxFuture<'static, ()>;

/// Gets a batch, its effects and the state after it. It runs under the state's lock, so it must not block.
pub type OnApply = Arc<dyn Fn(&Batch, &Applied, &State) + Send + Sync>;

impl ReplicaConfig {
    /// Defaults for data in `data`.
    pub fn new(data: Data, cluster_name: impl Into<String>) -> Self {
        Self {
            data,
            start: Start::NewOrExisting,
            cluster_name: cluster_name.into(),
            node: Node::default(),
            heartbeat: Duration::from_millis(100),
            election_timeout: Duration::from_secs(1),
            // As in etcd: 5 s and two election timeouts.
            request_timeout: Duration::from_secs(7),
            start_timeout: Duration::from_secs(60),
            snapshot_log_bytes: DEFAULT_SNAPSHOT_LOG_BYTES,
            auto_compaction: AutoCompaction::default(),
            quota_bytes: DEFAULT_QUOTA_BYTES,
            compare_every: COMPARE_INTERVAL,
            feature_level: FEATURE_LEVEL,
            wall_clock_unix_ms: Arc::new(wall_clock),
            on_apply: None,
            yield_now: None,
        }
    }

    pub(crate) fn raft(&self) -> Result<openraft::Config, StartError> {
        let ms = |name, duration: Duration| {
            u64::try_from(duration.as_millis())
                .ok()
                .filter(|ms| (1..=600_000).contains(ms))
                .ok_or_else(|| StartError::Config {
                    name,
                    reason: format!("{duration:?} is not within 1 ms and 10 min"),
                })
        };
        let silence = ms("election timeout", self.election_timeout)?;
        let heartbeat_interval = ms("heartbeat", self.heartbeat)?;
        if silence < 3 * heartbeat_interval {
            return Err(StartError::Config {
                name: "election timeout",
                reason: format!(
                    "{silence} ms are less than three heartbeats of {heartbeat_interval} ms"
                ),
            });
        }
        openraft::Config {
            cluster_name: self.cluster_name.clone(),
            heartbeat_interval,
            // An openraft follower stands for election after its leader's lease (the longer timeout) plus a random
            // timeout. `min` is also the time limit for vote replies, `max` the age limit of the last heartbeat that a
            // quorum acknowledged. So neither may come near the time between two heartbeats.
            election_timeout_min: (2 * silence / 5).max(2 * heartbeat_interval),
            election_timeout_max: (silence / 2).max(3 * heartbeat_interval),
            // Snapshots and purges depend on the log's bytes, see `maintenance`.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            install_snapshot_timeout: SNAPSHOT_TIMEOUT_MS,
            backoff: Some("50ms 100ms 200ms ...500ms".to_owned()),
            enable_pre_vote: Some(true),
            allow_log_reversion: Some(false),
            // Otherwise a leader could continue in its old term after a restart. It would not know all committed
            // entries that it had acknowledged, and would serve stale reads.
            enable_leader_restore: Some(false),
            ..openraft::Config::default()
        }
        .validate()
        .map_err(|error| StartError::Config {
            name: "raft timing",
            reason: error.to_string(),
        })
    }
}

/// The system's clock, ms since 1970.
#[must_use]
pub fn wall_clock() -> i64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .ok()
        .and_then(|since| i64::try_from(since.as_millis()).ok())
        .unwrap_or(0)
}

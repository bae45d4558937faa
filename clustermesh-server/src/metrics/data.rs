//! Metrics of the store and of the process. They are read during a scrape.

use std::sync::atomic::{AtomicU64, Ordering};

use clustermesh_process::{memory, metrics};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;

use super::ClusterLabels;
use crate::store::Store;

type Gauge = prometheus_client::metrics::gauge::Gauge<u64, AtomicU64>;

metrics! {
    /// Prometheus' name for any process: `etcdctl check datascale` reads it.
    struct ProcessMetrics in "process" {
        /// Resident memory of the server
        resident_memory_bytes: Gauge,
    }
}

metrics! {
    /// The replica's work.
    struct ReplicaMetrics in "clustermesh_server" {
        /// Writes that were accepted; divided by the proposed log entries, this is the batch size
        raft_proposals: Counter,
        /// Writes that wait. Thousands for a long time mean that the disk is too slow
        raft_proposals_waiting: Gauge,
        /// Writes that were refused because too many wait
        raft_proposals_queue_full: Counter,
        /// Writes without a known outcome: leadership changed, or no answer came in time
        raft_proposals_unknown: Counter,
        /// Log entries proposed
        raft_entries_proposed: Counter,
        /// Log entries applied. If this stands still, the replica is cut off
        raft_entries_applied: Counter,
        /// Bytes of applied commands
        raft_entry_applied_bytes: Counter,
        /// Linearizable reads
        linearizable_reads: Counter,
        /// `ReadIndex` rounds to the other replicas for linearizable reads
        read_index_rounds: Counter,
        /// Current watchers
        watchers: Gauge,
        /// Event groups handed to watchers
        watch_groups: Counter,
        /// Times that a watcher was too slow and continued from history
        watch_fallbacks: Counter,
        /// Leases that expired
        leases_expired: Counter,
        /// Snapshots taken
        snapshots: Counter,
        /// Snapshots that failed: the disk is full or faulty; see the log
        snapshot_failures: Counter,
        /// Chunks of snapshots received from a leader
        snapshot_chunks_received: Counter,
    }
}

metrics! {
    /// The state that the replica has applied.
    struct DataMetrics in "clustermesh_server" {
        /// Size of live and historic data
        data_bytes: Gauge,
        /// Size of live data, which no compaction frees
        data_live_bytes: Gauge,
        /// Compactions before the end of the retention, for lack of space
        early_compactions: Counter,
        /// Limit of the data's size; 0 for no limit
        data_quota_bytes: Gauge,
        /// Newest applied revision
        revision: Gauge,
        /// Lowest revision that can be read
        compact_revision: Gauge,
        /// Current leases
        leases: Gauge,
        /// Active alarms of all replicas
        alarms: Gauge,
        /// Records in the copy of a peer, by cluster
        peer_copy_records: Family<ClusterLabels, Gauge>,
        /// Bytes of keys and values in the copy of a peer, by cluster
        peer_copy_bytes: Family<ClusterLabels, Gauge>,
    }
}

metrics! {
    /// The disk of the data directory.
    struct DiskMetrics in "clustermesh_server_disk" {
        /// Free space on the data's disk
        free_bytes: Gauge,
        /// Space that log and snapshots may need on the data's disk
        needed_bytes: Gauge,
    }
}

fn gauge(value: impl TryInto<u64>) -> Gauge {
    let gauge = Gauge::default();
    gauge.set(value.try_into().unwrap_or_default());
    gauge
}

/// Asks the system about this process.
#[derive(Debug)]
pub(super) struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let Some(bytes) = memory::resident_bytes() else {
            return Ok(());
        };
        let resident_memory_bytes = gauge(bytes);
        ProcessMetrics {
            resident_memory_bytes,
        }
        .encode(encoder)
    }
}

/// Reads the replica, which counts in plain atomics.
#[derive(Debug)]
pub(super) struct ReplicaCollector(pub(super) Store);

impl Collector for ReplicaCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let counted = self.0.replica().metrics();
        let counter = |value: &AtomicU64| {
            let counter: Counter = Counter::default();
            counter.inc_by(value.load(Ordering::Relaxed));
            counter
        };
        let metrics = ReplicaMetrics {
            raft_proposals: counter(&counted.proposals_total),
            raft_proposals_waiting: gauge(counted.proposals_waiting.load(Ordering::Relaxed)),
            raft_proposals_queue_full: counter(&counted.proposals_queue_full_total),
            raft_proposals_unknown: counter(&counted.proposals_unknown_total),
            raft_entries_proposed: counter(&counted.entries_proposed_total),
            raft_entries_applied: counter(&counted.entries_applied_total),
            raft_entry_applied_bytes: counter(&counted.entry_bytes_applied_total),
            linearizable_reads: counter(&counted.linearizable_reads_total),
            read_index_rounds: counter(&counted.read_index_rounds_total),
            watchers: gauge(counted.watchers.load(Ordering::Relaxed)),
            watch_groups: counter(&counted.watch_groups_total),
            watch_fallbacks: counter(&counted.watch_fallbacks_total),
            leases_expired: counter(&counted.leases_expired_total),
            snapshots: counter(&counted.snapshots_total),
            snapshot_failures: counter(&counted.snapshot_failures_total),
            snapshot_chunks_received: counter(&counted.snapshot_chunks_received_total),
        };
        metrics.encode(encoder)
    }
}

/// Reads the store.
#[derive(Debug)]
pub(super) struct DataCollector(pub(super) Store);

impl Collector for DataCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let status = self.0.replica().status();
        let metrics = self.0.read(|state| {
            let metrics = DataMetrics {
                data_bytes: gauge(status.state_bytes),
                data_live_bytes: gauge(state.live_bytes()),
                data_quota_bytes: gauge(status.quota_bytes),
                revision: gauge(status.revision),
                compact_revision: gauge(state.compact_revision()),
                leases: gauge(state.leases().count()),
                alarms: gauge(state.alarms().count()),
                ..DataMetrics::default()
            };
            metrics.early_compactions.inc_by(self.0.early_compactions());
            for (cluster, usage) in state.peer_usages() {
                let labels = ClusterLabels { cluster };
                metrics
                    .peer_copy_records
                    .get_or_create(&labels)
                    .set(usage.records);
                metrics
                    .peer_copy_bytes
                    .get_or_create(&labels)
                    .set(usage.bytes);
            }
            metrics
        });
        metrics.encode(encoder)
    }
}

/// Reads the state of the data's disk.
#[derive(Debug)]
pub(super) struct DiskCollector(pub(super) Store);

impl Collector for DiskCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let Some(disk) = self.0.replica().disk_room() else {
            return Ok(());
        };
        let metrics = DiskMetrics {
            free_bytes: gauge(disk.free_bytes),
            needed_bytes: gauge(disk.needed_bytes),
        };
        metrics.encode(encoder)
    }
}

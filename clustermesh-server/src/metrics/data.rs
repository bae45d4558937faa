//! Metrics of the store's size and limits, and of the process. They are read when the metrics are asked for.

use clustermesh_process::memory;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

use super::ClusterLabels;
use crate::store::Store;

/// Asks the system about this process.
#[derive(Debug)]
pub(super) struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let Some(bytes) = memory::resident_bytes() else {
            return Ok(());
        };
        let metric = encoder.encode_descriptor(
            "process_resident_memory_bytes",
            "Resident memory size in bytes",
            None,
            MetricType::Gauge,
        )?;
        ConstGauge::new(bytes).encode(metric)
    }
}

/// Reads the store.
#[derive(Debug)]
pub(super) struct DataCollector(pub(super) Store);

impl Collector for DataCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let status = self.0.replica().status();
        let (compacted, leases, alarms, peers) = self.0.read(|state| {
            let peers: Vec<_> = state.peer_usages().collect();
            let leases = state.leases().count();
            let alarms = state.alarms().count();
            (state.compact_revision(), leases, alarms, peers)
        });
        let number = |value: usize| u64::try_from(value).unwrap_or(u64::MAX);
        let gauges = [
            ("data_bytes", "Live and historic data", status.state_bytes),
            (
                "data_quota_bytes",
                "Limit for the size of the data in bytes; 0 for no limit",
                status.quota_bytes,
            ),
            (
                "revision",
                "Newest applied revision",
                status.revision.max(0).unsigned_abs(),
            ),
            (
                "compact_revision",
                "Lowest revision that can be read",
                compacted.max(0).unsigned_abs(),
            ),
            ("leases", "Leases", number(leases)),
            ("alarms", "Active alarms of all replicas", number(alarms)),
        ];
        for (name, help, value) in gauges {
            let metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            ConstGauge::new(value).encode(metric)?;
        }
        if let Some(room) = self.0.replica().disk_room() {
            for (name, help, value) in [
                (
                    "disk_free_bytes",
                    "Free space on the data's disk",
                    room.free_bytes,
                ),
                (
                    "disk_needed_bytes",
                    "Space that log and snapshots may need on the data's disk",
                    room.needed_bytes,
                ),
            ] {
                let metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
                ConstGauge::new(value).encode(metric)?;
            }
        }
        let families = [
            (
                "peer_copy_records",
                "Records of the copy of a peer",
                peers
                    .iter()
                    .map(|(_, usage)| usage.records)
                    .collect::<Vec<_>>(),
            ),
            (
                "peer_copy_bytes",
                "Bytes of keys and values of the copy of a peer",
                peers.iter().map(|(_, usage)| usage.bytes).collect(),
            ),
        ];
        for (name, help, values) in families {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for ((cluster, _), value) in peers.iter().zip(values) {
                let labels = ClusterLabels {
                    cluster: cluster.clone(),
                };
                ConstGauge::new(value).encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

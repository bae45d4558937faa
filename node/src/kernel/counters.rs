//! The datapath's counters, as metrics.

use clustermesh_ebpf::Maps;
use clustermesh_ebpf::abi::TrafficValue;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::gauge::ConstGauge;

use crate::base::metrics::{Counters, label};

/// Returns the numbers of packets and bytes by name.
fn traffic(
    key: &'static str,
    values: impl Iterator<Item = (&'static str, TrafficValue)>,
) -> (Counters, Counters) {
    let packets = Counters::default();
    let bytes = Counters::default();
    for (name, value) in values {
        let labels = label(key, name);
        packets.get_or_create(&labels).inc_by(value.packets);
        bytes.get_or_create(&labels).inc_by(value.bytes);
    }
    (packets, bytes)
}

/// Reads the kernel's counters when the metrics are requested.
#[derive(Debug)]
pub struct DatapathCounters(pub Maps);

impl Collector for DatapathCounters {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let drops = Counters::default();
        for (reason, count) in self.0.drops().unwrap_or_default() {
            drops
                .get_or_create(&label("reason", reason.name()))
                .inc_by(count);
        }
        let descriptor = encoder.encode_descriptor(
            "dropped_packets",
            "Packets that the eBPF programs dropped, by reason",
            None,
            prometheus_client::metrics::MetricType::Counter,
        )?;
        drops.encode(descriptor)?;
        let paths = self.0.traffic().unwrap_or_default();
        let paths = paths.into_iter().map(|(path, value)| (path.name(), value));
        let (packets, bytes) = traffic("path", paths);
        let ways = self.0.wire_traffic().unwrap_or_default();
        let ways = ways.into_iter().map(|(way, value)| (way.name(), value));
        let (wire_packets, wire_bytes) = traffic("way", ways);
        for (name, help, family) in [
            ("packets", "Packets by path", packets),
            ("bytes", "Bytes by path", bytes),
            (
                "wire_packets",
                "Packets to and from other nodes, encrypted and in clear",
                wire_packets,
            ),
            (
                "wire_bytes",
                "Bytes to and from other nodes, encrypted and in clear",
                wire_bytes,
            ),
        ] {
            let descriptor = encoder.encode_descriptor(
                name,
                help,
                None,
                prometheus_client::metrics::MetricType::Counter,
            )?;
            family.encode(descriptor)?;
        }
        let entries = ConstGauge::new(
            self.0
                .ipcache
                .len()
                .map_or(0, |n| i64::try_from(n).unwrap_or(i64::MAX)),
        );
        let descriptor = encoder.encode_descriptor(
            "ipcache_entries",
            "Entries of the ipcache",
            None,
            entries.metric_type(),
        )?;
        entries.encode(descriptor)
    }
}

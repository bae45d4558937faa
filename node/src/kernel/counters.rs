//! The datapath's counters, as metrics.

use clustermesh_ebpf::Maps;
use clustermesh_ebpf::abi::TrafficValue;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use crate::base::metrics::{Counters, label};

/// Returns the numbers of packets and bytes by name.
fn traffic<T>(
    key: &str,
    name: fn(T) -> &'static str,
    values: Vec<(T, TrafficValue)>,
) -> [Counters; 2] {
    let [packets, bytes] = <[Counters; 2]>::default();
    for (of, value) in values {
        let labels = label(key, name(of));
        packets.get_or_create(&labels).inc_by(value.packets);
        bytes.get_or_create(&labels).inc_by(value.bytes);
    }
    [packets, bytes]
}

/// Reads the kernel's counters when the metrics are requested.
#[derive(Debug)]
pub struct DatapathCounters(pub Maps);

impl Collector for DatapathCounters {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let maps = &self.0;
        let drops = Counters::default();
        for (reason, count) in maps.drops().unwrap_or_default() {
            let labels = label("reason", reason.name());
            drops.get_or_create(&labels).inc_by(count);
        }
        let paths = maps.traffic().unwrap_or_default();
        let [packets, bytes] = traffic("path", |path| path.name(), paths);
        let wire = maps.wire_traffic().unwrap_or_default();
        let [wire_packets, wire_bytes] = traffic("way", |way| way.name(), wire);
        let entries = maps.ipcache.len().unwrap_or(0);
        let entries = ConstGauge::new(i64::try_from(entries).unwrap_or(i64::MAX));
        let mut encode = |name: &str, help: &str, metric: &dyn EncodeMetric| {
            metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
        };
        let help = "Packets that the eBPF programs dropped, by reason";
        encode("dropped_packets", help, &drops)?;
        encode("packets", "Packets by path", &packets)?;
        encode("bytes", "Bytes by path", &bytes)?;
        let help = "to and from other nodes, encrypted and in clear";
        encode("wire_packets", &format!("Packets {help}"), &wire_packets)?;
        encode("wire_bytes", &format!("Bytes {help}"), &wire_bytes)?;
        let moved = ConstCounter::new(maps.moved_syns().unwrap_or(0));
        let help = "Unanswered SYNs that were moved to another backend";
        encode("moved_syns", help, &moved)?;
        encode("ipcache_entries", "Entries of the ipcache", &entries)
    }
}

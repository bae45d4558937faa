//! The datapath's counters, as metrics.

use clustermesh_ebpf::Maps;
use clustermesh_ebpf::abi::TrafficValue;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use crate::base::metrics::{Counters, label, metrics};

metrics! {
    /// Metrics that the eBPF maps hold.
    struct DatapathMetrics in "clustermesh_node" {
        /// Packets that the eBPF programs dropped, by `reason`; see docs/reference/drop-reasons.md
        dropped_packets: Counters,
        /// Packets, by `path`
        packets: Counters,
        /// Bytes, by `path`
        bytes: Counters,
        /// Packets to and from other nodes, by `way`: encrypted or in clear, in or out
        wire_packets: Counters,
        /// Bytes to and from other nodes, by `way`: encrypted or in clear, in or out
        wire_bytes: Counters,
        /// Refused or unanswered SYNs that were moved to another backend
        moved_syns: Counter,
        /// Packets of external clients that XDP has forwarded to the node of their backend
        xdp_packets: Counter,
        /// Entries of the ipcache
        ipcache_entries: Gauge,
    }
}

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
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let maps = &self.0;
        let paths = maps.traffic().unwrap_or_default();
        let [packets, bytes] = traffic("path", |path| path.name(), paths);
        let wire = maps.wire_traffic().unwrap_or_default();
        let [wire_packets, wire_bytes] = traffic("way", |way| way.name(), wire);
        let metrics = DatapathMetrics {
            packets,
            bytes,
            wire_packets,
            wire_bytes,
            ..DatapathMetrics::default()
        };
        for (reason, count) in maps.drops().unwrap_or_default() {
            let labels = label("reason", reason.name());
            metrics.dropped_packets.get_or_create(&labels).inc_by(count);
        }
        metrics.moved_syns.inc_by(maps.moved_syns().unwrap_or(0));
        metrics.xdp_packets.inc_by(maps.xdp_packets().unwrap_or(0));
        let entries = maps.ipcache.len().unwrap_or(0);
        metrics
            .ipcache_entries
            .set(i64::try_from(entries).unwrap_or(i64::MAX));
        metrics.encode(encoder)
    }
}

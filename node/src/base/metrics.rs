//! Counters of the agent and of the kernel programs.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use clustermesh_ebpf::Maps;
use clustermesh_ebpf::abi::TrafficValue;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use crate::egress::EgressMetrics;
use crate::encryption::relay::RelayMetrics;
use crate::flows::hubble::HubbleMetrics;

/// Labels of one value.
pub type Labels = Vec<(String, String)>;

/// The agent's own metrics. Clones share them.
#[derive(Clone)]
pub struct Metrics {
    /// Records that were refused, by reason.
    pub refused_records: Family<Labels, Counter>,
    /// Map calls that failed, by map.
    pub map_failures: Family<Labels, Counter>,
    /// Applied revision, by source cluster.
    pub applied_revision: Family<Labels, Gauge>,
    /// Entries that stay although a new store does not name them.
    pub kept_entries: Gauge,
    /// 1 while the underlay cannot be used in its present state. Traffic then uses the previous one.
    pub underlay_unusable: Gauge,
    /// Warnings about the machine that the operator should check.
    pub warnings: Gauge,
    /// Changes of the underlay that were followed.
    pub underlay_changes: Counter,
    /// 1 while programs of an earlier build continue with their maps, because the new ones may lack entries.
    pub takeover_pending: Gauge,
    /// Duration of one round of map calls, seconds.
    pub apply_seconds: Histogram,
    /// Reconnects of stream and session.
    pub reconnects: Family<Labels, Counter<u64, AtomicU64>>,
    /// CNI calls, by command and code.
    pub cni_calls: Family<Labels, Counter>,
    /// 1 while pods' addresses towards outside networks are not translated though they should be.
    pub masquerade_fault: Gauge,
    /// 1 while the WireGuard devices are not as the records want them.
    pub encryption_fault: Gauge,
    /// Warnings about encryption that are not faults.
    pub encryption_warnings: Gauge,
    /// Identities of pods whose policies do not fit into the kernel's maps.
    pub policies_too_large: Gauge,
    /// Largest packet that the path to each node takes, bytes.
    pub path_mtu: Family<Labels, Gauge>,
    /// 1 for each node on whose path larger packets are lost though the devices accept them.
    pub path_black_hole: Family<Labels, Gauge>,
    /// 1 for each node that no longer answers.
    pub dead_nodes: Family<Labels, Gauge>,
    /// Backends that refuse connections though the records say that they are ready.
    pub refusing_backends: Gauge,
    /// Connected UDP sockets that were ended because their backend was gone.
    pub ended_sockets: Counter,
    /// Flow records that Hubble's clients could not get, because the agent was too slow for them.
    pub lost_flows: Counter,
    /// Flows sent to a log collector, by outcome.
    pub sent_flows: Family<Labels, Counter>,
    /// Metrics of the WireGuard devices.
    pub encryption: EncryptionMetrics,
    /// Metrics of the DNS resolver.
    pub dns: DnsMetrics,
    /// Metrics of flows.
    pub hubble: HubbleMetrics,
    /// Metrics of egress policies.
    pub egress: EgressMetrics,
    /// Metrics of relays.
    pub relay: RelayMetrics,
}

/// Metrics of the DNS resolver. Clones share them.
#[derive(Clone)]
pub struct DnsMetrics {
    /// Queries by outcome.
    pub queries: Family<Labels, Counter>,
    /// Response time of upstream resolvers, seconds.
    pub forward_seconds: Histogram,
    /// 1 while pods get no answers, because the port is taken.
    pub fault: Gauge,
}

impl DnsMetrics {
    fn new() -> Self {
        Self {
            queries: Family::default(),
            forward_seconds: Histogram::new(exponential_buckets(0.000_5, 2.0, 14)),
            fault: Gauge::default(),
        }
    }

    fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("dns");
        registry.register("queries", "DNS queries, by outcome", self.queries.clone());
        registry.register(
            "forward_seconds",
            "Time until an upstream resolver has answered",
            self.forward_seconds.clone(),
        );
        registry.register(
            "fault",
            "1 while this node answers no names, because it cannot listen; see the log",
            self.fault.clone(),
        );
    }
}

/// Metrics of the WireGuard devices. Clones share them.
#[derive(Clone, Default)]
pub struct EncryptionMetrics {
    /// Bytes from each peer.
    pub received_bytes: Family<Labels, Gauge>,
    /// Bytes to each peer.
    pub sent_bytes: Family<Labels, Gauge>,
    /// Age of the last handshake with each peer, seconds; -1 = none so far.
    pub handshake_age: Family<Labels, Gauge>,
    /// Finished handshakes with each peer.
    pub handshakes: Family<Labels, Gauge>,
    /// Packets to and from each peer that were dropped.
    pub errors: Family<Labels, Gauge>,
    /// Bytes sent to each node, by how they travelled.
    pub node_sent_bytes: Family<Labels, Gauge>,
    /// Nodes by how packets to them travel.
    pub nodes: Family<Labels, Gauge>,
    /// Packets that a device dropped, by device and reason.
    pub device_events: Family<Labels, Gauge>,
}

impl EncryptionMetrics {
    /// Forgets all peers, so that those that are gone are no longer shown.
    pub fn clear_peers(&self) {
        self.received_bytes.clear();
        self.sent_bytes.clear();
        self.handshake_age.clear();
        self.handshakes.clear();
        self.errors.clear();
        self.node_sent_bytes.clear();
    }

    fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("wireguard");
        for (name, help, family) in [
            (
                "peer_received_bytes",
                "Bytes from a peer, since its device knows it",
                &self.received_bytes,
            ),
            (
                "peer_sent_bytes",
                "Bytes to a peer, since its device knows it",
                &self.sent_bytes,
            ),
            (
                "peer_last_handshake_seconds",
                "Time since the last handshake with a peer; -1 if there was none",
                &self.handshake_age,
            ),
            (
                "peer_handshakes",
                "Finished handshakes with a peer, since its device knows it",
                &self.handshakes,
            ),
            (
                "peer_errors",
                "Packets to and datagrams from a peer that did not pass, since its device knows it",
                &self.errors,
            ),
            (
                "node_sent_bytes",
                "Bytes sent to a node, encrypted and in clear, since it is known",
                &self.node_sent_bytes,
            ),
            (
                "nodes",
                "Other nodes, by how packets to them travel: encrypted, clear or withheld",
                &self.nodes,
            ),
            (
                "device_events",
                "Packets and handshakes that did not pass, by device and reason",
                &self.device_events,
            ),
        ] {
            registry.register(name, help, family.clone());
        }
    }
}

/// Returns a single label.
#[must_use]
pub fn label(name: &str, value: &str) -> Labels {
    vec![(name.to_owned(), value.to_owned())]
}

/// Returns the labels of a node.
#[must_use]
pub fn node_labels(cluster: &str, node: &str) -> Labels {
    vec![
        ("cluster".to_owned(), cluster.to_owned()),
        ("node".to_owned(), node.to_owned()),
    ]
}

impl Metrics {
    /// Registers everything.
    #[must_use]
    pub fn register(registry: &mut Registry, maps: Maps) -> Self {
        let metrics = Self {
            refused_records: Family::default(),
            map_failures: Family::default(),
            applied_revision: Family::default(),
            kept_entries: Gauge::default(),
            underlay_unusable: Gauge::default(),
            underlay_changes: Counter::default(),
            warnings: Gauge::default(),
            takeover_pending: Gauge::default(),
            apply_seconds: Histogram::new(exponential_buckets(0.000_05, 2.0, 16)),
            reconnects: Family::default(),
            cni_calls: Family::default(),
            masquerade_fault: Gauge::default(),
            encryption_fault: Gauge::default(),
            encryption_warnings: Gauge::default(),
            policies_too_large: Gauge::default(),
            path_mtu: Family::default(),
            path_black_hole: Family::default(),
            dead_nodes: Family::default(),
            refusing_backends: Gauge::default(),
            ended_sockets: Counter::default(),
            lost_flows: Counter::default(),
            sent_flows: Family::default(),
            encryption: EncryptionMetrics::default(),
            dns: DnsMetrics::new(),
            hubble: HubbleMetrics::register(registry),
            egress: EgressMetrics::register(registry),
            relay: RelayMetrics::default(),
        };
        let registry = registry.sub_registry_with_prefix("clustermesh_node");
        registry.register(
            "refused_records",
            "Records that were not taken, by reason",
            metrics.refused_records.clone(),
        );
        registry.register(
            "map_failures",
            "Map calls that failed, by map",
            metrics.map_failures.clone(),
        );
        registry.register(
            "applied_revision",
            "Revision that the kernel holds, by source cluster",
            metrics.applied_revision.clone(),
        );
        registry.register(
            "kept_entries",
            "Kernel entries that are kept although the new store of the server does not list them",
            metrics.kept_entries.clone(),
        );
        registry.register(
            "underlay_unusable",
            "1 while the underlay's devices or addresses cannot be used as they are; see the log",
            metrics.underlay_unusable.clone(),
        );
        registry.register(
            "underlay_changes",
            "Changes of the underlay's devices, addresses or MTU that were followed",
            metrics.underlay_changes.clone(),
        );
        registry.register(
            "warnings",
            "Things about this machine to look at in `clustermesh-node status`",
            metrics.warnings.clone(),
        );
        registry.register(
            "takeover_pending",
            "1 while programs and maps of an earlier layout are in use",
            metrics.takeover_pending.clone(),
        );
        registry.register(
            "policies_too_large",
            "Identities whose policies do not fit into the kernel maps: their pods get and send nothing; see the log",
            metrics.policies_too_large.clone(),
        );
        registry.register(
            "path_mtu_bytes",
            "Largest packet of pods that the path to each node takes",
            metrics.path_mtu.clone(),
        );
        registry.register(
            "path_black_hole",
            "1 for each node on the path to which packets vanish that the devices take; see the log",
            metrics.path_black_hole.clone(),
        );
        registry.register(
            "dead_nodes",
            "1 for each node that does not answer this one any more; its backends get no new connections",
            metrics.dead_nodes.clone(),
        );
        registry.register(
            "refusing_backends",
            "Backends that refuse connections though they are said to be ready; they get no new ones from this node",
            metrics.refusing_backends.clone(),
        );
        registry.register(
            "ended_sockets",
            "Connected UDP sockets that the agent has ended because their backend was gone",
            metrics.ended_sockets.clone(),
        );
        registry.register(
            "lost_flows",
            "Flow records that the agent was too slow to keep for Hubble's clients",
            metrics.lost_flows.clone(),
        );
        registry.register(
            "sent_flows",
            "Flows sent to the collector in `hubble.otlp`, by whether it has taken them",
            metrics.sent_flows.clone(),
        );
        registry.register(
            "apply_seconds",
            "Time of one round of map calls",
            metrics.apply_seconds.clone(),
        );
        registry.register(
            "reconnects",
            "Connections made again, by stream",
            metrics.reconnects.clone(),
        );
        registry.register(
            "cni_calls",
            "CNI calls, by command and error code (0 = success)",
            metrics.cni_calls.clone(),
        );
        registry.register(
            "masquerade_fault",
            "1 while masquerade rules cannot be installed and pods may not reach outside networks; see the log",
            metrics.masquerade_fault.clone(),
        );
        registry.register(
            "encryption_fault",
            "1 while the WireGuard devices are not as the records want them; see the log",
            metrics.encryption_fault.clone(),
        );
        registry.register(
            "encryption_warnings",
            "Things to look at in `clustermesh encryption status` though there is no fault",
            metrics.encryption_warnings.clone(),
        );
        metrics.encryption.register(registry);
        metrics.dns.register(registry);
        metrics.relay.register(registry);
        registry.register_collector(Box::new(Kernel(Arc::new(maps))));
        metrics
    }
}

/// Returns the numbers of packets and bytes by name.
fn traffic(
    key: &'static str,
    values: impl Iterator<Item = (&'static str, TrafficValue)>,
) -> (Family<Labels, Counter>, Family<Labels, Counter>) {
    let packets = Family::<Labels, Counter>::default();
    let bytes = Family::<Labels, Counter>::default();
    for (name, value) in values {
        let labels = label(key, name);
        packets.get_or_create(&labels).inc_by(value.packets);
        bytes.get_or_create(&labels).inc_by(value.bytes);
    }
    (packets, bytes)
}

/// Reads the kernel's counters when the metrics are requested.
#[derive(Debug)]
struct Kernel(Arc<Maps>);

impl Collector for Kernel {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let drops = Family::<Labels, Counter>::default();
        for (reason, count) in self.0.drops().unwrap_or_default() {
            drops
                .get_or_create(&label("reason", reason.name()))
                .inc_by(count);
        }
        let descriptor = encoder.encode_descriptor(
            "dropped_packets",
            "Packets that the kernel programs dropped, by reason",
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

//! Metrics with Hubble's names and labels, so that its dashboards show them.

mod l7;

use std::collections::HashSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use clustermesh_ebpf::abi::{
    FlowRecord, IDENTITY_HEALTH, IDENTITY_HOST, IDENTITY_INGRESS, IDENTITY_REMOTE_NODE,
    IDENTITY_WORLD,
};
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_node_core::records::PodName;
use clustermesh_observer::{ByLabels, Seen, TcpFlag, metric_labels, protocol_name};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use crate::base::metrics::{Counters, Labels, labels, metrics};
use crate::flows::config::Hubble;

/// Kinds of HTTP requests, and DNS names, that have time series of their own: so many for each of `metric_pairs`.
const L7_SERIES_PER_PAIR: usize = 2;
/// The default buckets of Prometheus, which Hubble has.
const DURATION_BUCKETS: [f64; 11] = [
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];
/// Limit of [`HubbleMetrics::found`]. Past it all are forgotten.
const FOUND_MAX: usize = 4_096;
/// Label of everything without a time series of its own.
const OTHER: &str = "other";

metrics! {
    /// Metrics of the delivery of flows.
    pub struct ExportMetrics in "clustermesh_node" {
        /// Flow records that the agent was too slow to keep for Hubble's clients
        lost_flows: Counter,
        /// Flows sent to the collector in `hubble.otlp`, by whether it has taken them
        sent_flows: Counters,
        /// Spans for the collector in `proxy.traces_otlp`, by `outcome`: taken, refused, or dropped from a full queue
        sent_spans: Counters,
        /// Process events for `runtime.otlp` and `runtime.export_file`, by `outcome`: taken or refused by the collector, written
        /// to the file, or lost before either export
        sent_process_events: Counters,
    }
}

metrics! {
    pub struct Families in "hubble" {
        /// Flows that the agent has recorded
        flows_processed: Counters,
        /// Dropped packets, by reason
        drop: Counters,
        /// Packets that begin or end a TCP connection
        tcp_flags: Counters,
        /// ICMP packets, by type
        icmp: Counters,
        /// Flows from clients, by destination port
        port_distribution: Counters,
        /// DNS queries to the node's resolver
        dns_queries: Counters,
        /// Answers of the node's resolver
        dns_responses: Counters,
        /// Records in the resolver's answers, by type
        dns_response_types: Counters,
        /// HTTP requests that the node's proxy has seen, by workloads, `method`, `status` and `reporter`
        http_requests: Counters,
        /// Time from such a request to the head of its response
        http_request_duration_seconds: Histograms = Histograms::new_with_constructor(|| Histogram::new(DURATION_BUCKETS)),
    }
}

type Histograms = Family<Labels, Histogram, fn() -> Histogram>;
/// Namespace, workload, and the label `source` or `destination`.
type Workload = [String; 3];

/// Counters of flows, with a limit on their cardinality.
pub struct HubbleMetrics {
    families: Families,
    cluster: String,
    /// Pairs of namespaces.
    pairs: Series<(String, String)>,
    /// Protocols and ports.
    ports: Series<(u8, u16)>,
    /// Client, server, method and status.
    requests: Series<(Workload, Workload, &'static str, u16)>,
    /// Both ends, and a DNS name.
    queries: Series<(Labels, String)>,
    /// The time series of earlier flows, by everything that their labels depend on. Building labels takes microseconds.
    ///
    /// An entry stays right: no series is ever removed, and [`Series::admits`] never changes its answer.
    found: Mutex<ByLabels<Found>>,
}

/// The time series in which one flow counts.
#[derive(Default)]
struct Found {
    counters: Vec<Counter>,
    durations: Option<Histogram>,
}

impl Found {
    fn add(&mut self, family: &Counters, own: &[(&str, &str)], context: &Labels) {
        let mut all = labels(own);
        all.extend_from_slice(context);
        self.counters.push(family.get_or_create_owned(&all));
    }

    fn count(&self, latency_ns: u64) {
        for counter in &self.counters {
            counter.inc();
        }
        if let Some(durations) = &self.durations {
            durations.observe(Duration::from_nanos(latency_ns).as_secs_f64());
        }
    }
}

/// One end of a flow.
#[derive(Clone, Copy)]
struct Side<'a> {
    /// A pod's namespace, or a name for any other kind of end.
    name: &'a str,
    is_pod: bool,
}

/// Values with a time series of their own: the first ones that were seen. All others count as [`OTHER`].
struct Series<T> {
    values: Mutex<HashSet<T>>,
    values_max: usize,
}

impl<T: Eq + std::hash::Hash> Series<T> {
    fn new(values_max: usize) -> Self {
        let values = Mutex::default();
        Self { values, values_max }
    }

    fn admits(&self, value: T) -> bool {
        let mut values = self.values.lock().unwrap_or_else(PoisonError::into_inner);
        if values.len() < self.values_max {
            values.insert(value);
            return true;
        }
        values.contains(&value)
    }
}

impl HubbleMetrics {
    pub fn new(registry: &mut Registry, cluster: &str, settings: &Hubble) -> Self {
        Self {
            families: Families::register(registry),
            cluster: cluster.to_owned(),
            pairs: Series::new(settings.metric_pairs),
            ports: Series::new(settings.metric_ports),
            requests: Series::new(settings.metric_pairs * L7_SERIES_PER_PAIR),
            queries: Series::new(settings.metric_pairs * L7_SERIES_PER_PAIR),
            found: Mutex::default(),
        }
    }

    /// Counts a flow in its time series. `find` must depend only on `texts` and `numbers`.
    fn count_in(
        &self,
        texts: &[&str],
        numbers: [u16; 4],
        latency_ns: u64,
        find: impl FnOnce() -> Found,
    ) {
        let mut found = self.found.lock().unwrap_or_else(PoisonError::into_inner);
        if found.count() >= FOUND_MAX {
            found.take();
        }
        found
            .get_or_insert_with(texts, numbers, find)
            .count(latency_ns);
    }

    /// Counts the flow of a packet.
    pub(super) fn count(&self, seen: &Seen) {
        let record = &seen.record;
        let ([from, to], words) = (sides(seen), metric_labels(record));
        let is_of_client = seen.is_reply == Some(false) && words.reason.is_none();
        let port = is_of_client.then(|| u16::from_be_bytes(record.destination_port_be));
        let is_ipv4 = ip(&record.source).is_ipv4();
        let reason = words.reason.unwrap_or_default();
        let texts = [
            words.kind,
            words.subtype,
            words.verdict,
            reason,
            from.name,
            to.name,
        ];
        let numbers = [
            bits([from.is_pod, to.is_pod, is_ipv4, is_of_client]),
            record.protocol.into(),
            record.flags_or_type.into(),
            port.unwrap_or(0),
        ];
        self.count_in(&texts, numbers, 0, || self.find(record, [from, to], port));
    }

    /// Only a forwarded packet of a client has a `port`.
    fn find(&self, record: &FlowRecord, sides: [Side<'_>; 2], port: Option<u16>) -> Found {
        let words = metric_labels(record);
        let protocol = protocol_name(record.protocol).unwrap_or("Unknown");
        let (context, mut found) = (self.context(sides), Found::default());
        let mut count = |family: &Counters, own: &[(&str, &str)]| found.add(family, own, &context);
        let all = &self.families;
        count(
            &all.flows_processed,
            &[
                ("protocol", protocol),
                ("type", words.kind),
                ("subtype", words.subtype),
                ("verdict", words.verdict),
            ],
        );
        if let Some(reason) = words.reason {
            count(&all.drop, &[("reason", reason), ("protocol", protocol)]);
            return found;
        }
        let family = if ip(&record.source).is_ipv4() {
            "IPv4"
        } else {
            "IPv6"
        };
        for flag in flags(record) {
            count(&all.tcp_flags, &[("flag", flag), ("family", family)]);
        }
        if matches!(record.protocol, 1 | 58) {
            let kind = icmp_type(record);
            count(&all.icmp, &[("family", family), ("type", &kind)]);
        }
        if let Some(port) = port {
            let port = if self.ports.admits((record.protocol, port)) {
                port.to_string()
            } else {
                OTHER.to_owned()
            };
            count(
                &all.port_distribution,
                &[("protocol", protocol), ("port", &port)],
            );
        }
        found
    }

    /// Returns the labels of both ends.
    fn context(&self, [mut from, mut to]: [Side<'_>; 2]) -> Labels {
        if !self
            .pairs
            .admits((from.name.to_owned(), to.name.to_owned()))
        {
            (from.name, to.name) = (OTHER, OTHER);
        }
        let [from_namespace, to_namespace] = [from, to].map(|side| {
            let has_namespace = side.is_pod || side.name == OTHER;
            if has_namespace { side.name } else { "" }
        });
        labels(&[
            ("cluster", &self.cluster),
            ("source_namespace", from_namespace),
            ("destination_namespace", to_namespace),
            ("source", from.name),
            ("destination", to.name),
        ])
    }
}

fn bits([a, b, c, d]: [bool; 4]) -> u16 {
    u16::from(a) | (u16::from(b) << 1) | (u16::from(c) << 2) | (u16::from(d) << 3)
}

/// Returns the source and the destination.
fn sides(seen: &Seen) -> [Side<'_>; 2] {
    [
        side(seen.source.pod.as_deref(), seen.record.source_identity),
        side(
            seen.destination.pod.as_deref(),
            seen.record.destination_identity,
        ),
    ]
}

fn side(pod: Option<&PodName>, identity: u32) -> Side<'_> {
    let name = match (pod, identity) {
        (Some(pod), _) => &*pod.namespace,
        (None, IDENTITY_HOST) => "host",
        (None, IDENTITY_WORLD) => "world",
        (None, IDENTITY_HEALTH) => "health",
        (None, IDENTITY_INGRESS) => "ingress",
        (None, IDENTITY_REMOTE_NODE) => "remote-node",
        (None, _) => "unknown",
    };
    let is_pod = pod.is_some();
    Side { name, is_pod }
}

/// Returns the flags that begin or end a connection.
fn flags(record: &FlowRecord) -> impl Iterator<Item = &'static str> {
    let has = |flag: TcpFlag| flag.is_in(record);
    let begins = match (has(TcpFlag::Syn), has(TcpFlag::Ack)) {
        (true, true) => Some("SYN-ACK"),
        (true, false) => Some("SYN"),
        (false, _) => None,
    };
    let ends = has(TcpFlag::Fin).then_some("FIN");
    let breaks = has(TcpFlag::Rst).then_some("RST");
    begins.into_iter().chain(ends).chain(breaks)
}

fn icmp_type(record: &FlowRecord) -> String {
    match (record.protocol, record.flags_or_type) {
        (1, 8) | (58, 128) => "EchoRequest".to_owned(),
        (1, 0) | (58, 129) => "EchoReply".to_owned(),
        (1, 3) | (58, 1) => "DestinationUnreachable".to_owned(),
        (1, 11) | (58, 3) => "TimeExceeded".to_owned(),
        (58, 2) => "PacketTooBig".to_owned(),
        (_, kind) => kind.to_string(),
    }
}

#[cfg(test)]
mod tests;

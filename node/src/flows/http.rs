//! Requests that the node's proxy or resolver has served, on their way to Hubble's history.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clustermesh_ebpf::abi::IDENTITY_WORLD;
use clustermesh_node_core::kernel::tables::host_key;
use clustermesh_observer::{
    DnsQuery, FastMap, L7, L7Ends, L7Request, Seen, denied_flow, http_flows, kafka_flows,
    mtls_flow, server_name_flow,
};
use clustermesh_process::Drain;
use clustermesh_proxy_core::feed::{DeniedConnection, Exchange, KafkaExchange, RefusedName};
use clustermesh_proxy_core::mtls::Report;
use tokio::sync::Notify;

use super::FlowsFeature;
use super::hubble::now_unix_ns;

/// Limit of flows that wait for the recorder. A request has two.
const WAITING_MAX: usize = 16_384;
/// An empty queue keeps memory for so many.
const ROOM_KEPT: usize = 1_024;

/// A query that the node's resolver has answered.
pub struct Answered<'a> {
    pub client: SocketAddr,
    /// As the client has addressed it.
    pub server: SocketAddr,
    /// The identities of both, as the datapath sees them.
    pub identities: [u32; 2],
    /// IP protocol number.
    pub protocol: u8,
    pub is_denied: bool,
    pub latency: Duration,
    pub answer: &'a [u8],
}

/// The queue to the recorder. One lock moves a whole batch.
#[derive(Default)]
pub(super) struct Requests {
    waiting: Mutex<VecDeque<Seen>>,
    grown: Notify,
    /// Flows that the proxy has lost, until a flow tells clients of them.
    lost_by_proxy: AtomicU64,
}

impl Requests {
    fn waiting(&self) -> MutexGuard<'_, VecDeque<Seen>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the flows that find no room. The newest flow that waits tells clients their number, because no other may follow.
    fn put(&self, mut flows: Vec<Seen>) -> Vec<Seen> {
        let mut waiting = self.waiting();
        let refused = flows.split_off(flows.len().min(WAITING_MAX - waiting.len()));
        waiting.append(&mut flows.into());
        if let Some(newest) = waiting.back_mut() {
            newest.lost_before += refused.len() as u64;
        }
        drop(waiting);
        self.grown.notify_one();
        refused
    }

    /// Returns when flows wait.
    pub(super) async fn until_some(&self) {
        // Other tasks get a turn, even if the queue is never empty.
        tokio::task::coop::consume_budget().await;
        while self.waiting().is_empty() {
            self.grown.notified().await;
        }
    }

    /// Moves the oldest flows to `taken`, at most `count`.
    pub(super) fn take(&self, count: usize, taken: &mut Vec<Seen>) {
        let mut waiting = self.waiting();
        let count = count.min(waiting.len());
        taken.extend(waiting.drain(..count));
        if let Some(newest) = taken.last_mut() {
            newest.lost_before += self.lost_by_proxy.swap(0, Ordering::Relaxed);
        }
        if waiting.is_empty() {
            waiting.shrink_to(ROOM_KEPT);
        }
    }
}

/// The flows of HTTP requests that have come together. They are queued when this is dropped.
pub struct RequestFlows<'a> {
    feature: &'a FlowsFeature,
    /// The requests are older than these look-ups, so a later look-up would not be more exact.
    identities: FastMap<IpAddr, u32>,
    flows: Vec<Seen>,
}

impl RequestFlows<'_> {
    /// Adds a request and its response.
    pub fn add(&mut self, mut exchange: Exchange) {
        if exchange.source_identity == 0 {
            exchange.source_identity = self.identity_at(exchange.source.ip());
        }
        let receiver = self.identity_at(exchange.destination.ip());
        self.flows.extend(http_flows(exchange, receiver));
    }

    fn identity_at(&mut self, address: IpAddr) -> u32 {
        let known = self.identities.entry(address);
        *known.or_insert_with(|| self.feature.identity_at(address))
    }
}

impl Drop for RequestFlows<'_> {
    fn drop(&mut self) {
        self.feature.queue(std::mem::take(&mut self.flows));
    }
}

impl FlowsFeature {
    /// Begins a batch of HTTP requests. `None`: this node records no flows.
    pub fn record_requests(&self) -> Option<RequestFlows<'_>> {
        self.outside.as_ref().map(|_| RequestFlows {
            feature: self,
            identities: FastMap::default(),
            flows: Vec::new(),
        })
    }

    /// Counts events that the proxy could not report as requests, with two flows each. Clients hear of them with the next flow.
    pub fn record_lost(&self, events: u64) {
        if self.outside.is_some() {
            let (flows, lost) = (events.saturating_mul(2), &self.requests.lost_by_proxy);
            self.metrics.lost_flows.inc_by(flows);
            lost.fetch_add(flows, Ordering::Relaxed);
        }
    }

    /// Adds a refused TLS server name to the flows, or counts it as lost. It never waits.
    pub fn record_server_name(&self, refused: RefusedName) {
        if self.outside.is_none() {
            return;
        }
        let pod = if refused.is_egress {
            refused.source
        } else {
            refused.destination
        };
        let own = self.identity_at(pod.ip());
        self.queue([server_name_flow(refused, own, now_unix_ns())]);
    }

    /// The same for a connection of mTLS.
    pub fn record_mtls(&self, report: &Report) {
        if self.outside.is_none() {
            return;
        }
        let pod = if report.is_egress {
            report.source
        } else {
            report.destination
        };
        self.queue([mtls_flow(report, self.identity_at(pod.ip()), now_unix_ns())]);
    }

    /// The same for a connection that the policies of a gateway deny.
    pub fn record_denied(&self, denied: DeniedConnection) {
        if self.outside.is_some() {
            let identities =
                [denied.source, denied.destination].map(|of| self.identity_at(of.ip()));
            self.queue([denied_flow(denied, identities, now_unix_ns())]);
        }
    }

    /// The same for a Kafka request.
    pub fn record_kafka(&self, mut exchange: KafkaExchange) {
        if self.outside.is_none() {
            return;
        }
        if exchange.source_identity == 0 {
            exchange.source_identity = self.identity_at(exchange.source.ip());
        }
        let receiver = self.identity_at(exchange.destination.ip());
        self.queue(kafka_flows(&exchange, receiver));
    }

    /// The same for a DNS query and its answer.
    pub fn record_query(&self, answered: &Answered<'_>) {
        let Some(query) = DnsQuery::of_answer(answered.answer) else {
            return;
        };
        let latency_ns = u64::try_from(answered.latency.as_nanos()).unwrap_or(u64::MAX);
        let l7 = L7 {
            is_egress: true,
            latency_ns,
            request: L7Request::Dns(query),
        };
        self.queue(l7.flows(L7Ends {
            time_unix_ns: now_unix_ns().saturating_sub(latency_ns),
            client: (answered.client, answered.identities[0]),
            server: (answered.server, answered.identities[1]),
            protocol: answered.protocol,
            is_denied: answered.is_denied,
        }));
    }

    /// Sends the spans of sampled requests to the collector at `url`, until the drain.
    pub fn export_spans(&self, url: &str, drain: &Drain) -> anyhow::Result<()> {
        self.spans.export(url, drain)
    }

    pub(super) fn queue(&self, flows: impl IntoIterator<Item = Seen>) {
        for flow in self.requests.put(Vec::from_iter(flows)) {
            self.metrics.lost_flows.inc();
            self.spans.lose(&flow);
        }
    }

    pub(super) fn identity_at(&self, address: IpAddr) -> u32 {
        let pods = self.node.pods.borrow().clone();
        let own = pods.iter().find(|pod| pod.addresses.contains(&address));
        let remote = || {
            Some(
                self.node
                    .maps
                    .ipcache
                    .get(&host_key(address))
                    .ok()??
                    .identity,
            )
        };
        own.map(|pod| pod.identity)
            .or_else(remote)
            .unwrap_or(IDENTITY_WORLD)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn the_queue_keeps_the_order_refuses_the_excess_and_wakes_the_recorder() {
        let address = SocketAddr::from(([10, 1, 0, 4], 80));
        let ends = DeniedConnection {
            source: address,
            destination: address,
            is_udp: false,
        };
        let flows =
            Vec::from_iter((0..WAITING_MAX as u64 + 2).map(|time| denied_flow(ends, [1, 2], time)));
        let queue = Requests::default();
        let mut woken = Box::pin(queue.until_some());
        assert_eq!((&mut woken).now_or_never(), None);
        assert!(queue.put(flows[..3].to_vec()).is_empty());
        assert_eq!(woken.now_or_never(), Some(()));
        assert_eq!(queue.put(flows[3..].to_vec()), flows[WAITING_MAX..]);
        let mut taken = Vec::new();
        queue.take(2, &mut taken);
        assert_eq!(taken, flows[..2]);
        queue.take(usize::MAX, &mut taken);
        assert!(taken[..WAITING_MAX - 1] == flows[..WAITING_MAX - 1]);
        assert_eq!(taken.len(), WAITING_MAX);
        assert_eq!(taken[WAITING_MAX - 1].lost_before, 2);
        assert_eq!(queue.until_some().now_or_never(), None);

        // The proxy's losses wait for a flow, which may be one of a packet, and are told once.
        queue.lost_by_proxy.store(5, Ordering::Relaxed);
        queue.take(1, &mut Vec::new());
        for expected in [5, 0] {
            let mut taken = flows[..1].to_vec();
            queue.take(1, &mut taken);
            assert_eq!(taken[0].lost_before, expected);
        }
    }
}

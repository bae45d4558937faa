//! Requests that the node's proxy or resolver has served, on their way to Hubble's history.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_ebpf::abi::IDENTITY_WORLD;
use clustermesh_node_core::kernel::tables::host_key;
use clustermesh_observer::{
    DnsQuery, L7, L7Ends, L7Request, Seen, denied_flow, http_flows, kafka_flows, mtls_flow,
    server_name_flow,
};
use clustermesh_process::Drain;
use clustermesh_proxy_core::feed::{DeniedConnection, Exchange, KafkaExchange, RefusedName};
use clustermesh_proxy_core::mtls::Report;
use tokio::sync::mpsc;

use super::FlowsFeature;
use super::hubble::now_unix_ns;

/// Limit of flows that wait for the recorder. A request has two.
const WAITING_MAX: usize = 16_384;

/// The flows of requests and of their responses.
pub(super) type Receiver = mpsc::Receiver<Seen>;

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

/// The queue to the recorder.
pub(super) struct Requests {
    sender: mpsc::Sender<Seen>,
    receiver: Mutex<Option<Receiver>>,
}

impl Requests {
    pub(super) fn new() -> Self {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        let receiver = Mutex::new(Some(receiver));
        Self { sender, receiver }
    }

    pub(super) fn take_receiver(&self) -> anyhow::Result<Receiver> {
        let mut receiver = self.receiver.lock().unwrap_or_else(PoisonError::into_inner);
        receiver.take().context("flows have one recorder only")
    }
}

impl FlowsFeature {
    /// Adds a request and its response to the flows, or counts them as lost. It never waits.
    pub fn record_request(&self, mut exchange: Exchange) {
        if self.outside.is_none() {
            return;
        }
        if exchange.source_identity == 0 {
            exchange.source_identity = self.identity_at(exchange.source.ip());
        }
        let receiver = self.identity_at(exchange.destination.ip());
        self.queue(http_flows(exchange, receiver));
    }

    /// The same for a refused TLS server name.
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
        for flow in flows {
            if let Err(refused) = self.requests.sender.try_send(flow) {
                self.metrics.lost_flows.inc();
                self.spans.lose(&refused.into_inner());
            }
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

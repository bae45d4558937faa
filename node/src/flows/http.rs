//! Requests that the node's proxy has served, on their way to Hubble's history.

use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};

use anyhow::Context as _;
use clustermesh_ebpf::abi::IDENTITY_WORLD;
use clustermesh_node_core::kernel::tables::host_key;
use clustermesh_observer::{Seen, http_flows};
use clustermesh_proxy_core::feed::Exchange;
use tokio::sync::mpsc;

use super::FlowsFeature;

/// Limit of requests that wait for the recorder.
const WAITING_MAX: usize = 8_192;

/// The flows of each request and its response.
pub(super) type Receiver = mpsc::Receiver<[Seen; 2]>;

/// The queue to the recorder.
pub(super) struct Requests {
    sender: mpsc::Sender<[Seen; 2]>,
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
        let queued = self
            .requests
            .sender
            .try_send(http_flows(exchange, receiver));
        if queued.is_err() {
            self.metrics.lost_flows.inc_by(2);
        }
    }

    fn identity_at(&self, address: IpAddr) -> u32 {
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

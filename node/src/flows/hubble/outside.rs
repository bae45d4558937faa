//! DNS names of addresses outside the mesh.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use clustermesh_ebpf::abi::IDENTITY_WORLD;
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_observer::{ExternalDnsNames, Seen, dns_labels};

use super::metrics::HubbleMetrics;
use crate::contract::reconciler::Reconciler;

/// Information from the node's resolver: names of addresses outside the mesh for flows, and counters. Clones share it.
#[derive(Clone)]
pub struct Outside {
    names: Arc<Mutex<ExternalDnsNames>>,
    pub(super) metrics: Arc<HubbleMetrics>,
}

impl Outside {
    /// Creates it without any names.
    pub fn new(metrics: HubbleMetrics) -> Self {
        Self {
            names: Arc::default(),
            metrics: Arc::new(metrics),
        }
    }

    /// Learns names from an upstream resolver's answer.
    pub fn learn(&self, answer: &[u8]) {
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        names.learn(answer);
    }

    /// Counts an answer to that client.
    pub fn count(&self, reconciler: &Reconciler, client: IpAddr, answer: &[u8]) {
        if let Some(words) = dns_labels(answer) {
            let model = reconciler.model();
            let pod = model.as_ref().and_then(|model| model.pod_at(client));
            self.metrics.count_dns(pod.map(Arc::as_ref), &words);
        }
    }

    pub(super) fn name(&self, flows: &mut [Seen]) {
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        for seen in flows {
            let record = &seen.record;
            if record.source_identity == IDENTITY_WORLD {
                seen.source.outside = names.of(ip(&record.source));
            }
            if record.destination_identity == IDENTITY_WORLD {
                seen.destination.outside = names.of(ip(&record.destination));
            }
        }
    }
}

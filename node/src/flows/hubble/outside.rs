//! DNS names of addresses outside the mesh.

use std::sync::{Arc, Mutex, PoisonError};

use clustermesh_ebpf::abi::IDENTITY_WORLD;
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_observer::{ExternalDnsNames, Seen};

use super::metrics::HubbleMetrics;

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

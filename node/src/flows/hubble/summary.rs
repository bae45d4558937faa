//! Aggregates of this node's flows. The session sends them to the server, so that nobody has to ask every node.

use std::sync::{Arc, Mutex, PoisonError};

use clustermesh_observer::{FlowAggregates, FlowNames, Seen};
use clustermesh_rpc::v1::ReportFlows;

/// Flows since the last report. Clones share them.
#[derive(Clone)]
pub struct Summary(Arc<Mutex<FlowAggregates>>);

impl Summary {
    /// Begins with nothing, on a node of that cluster.
    pub fn new(cluster: &str) -> Self {
        Self(Arc::new(Mutex::new(FlowAggregates::new(cluster))))
    }

    /// Adds flows.
    pub(super) fn add(&self, flows: &[Seen], names: &FlowNames<'_>) {
        let mut tally = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for seen in flows {
            tally.add(seen, names);
        }
    }

    /// Returns the report and begins anew. `None`: there were no flows.
    pub fn take(&self) -> Option<ReportFlows> {
        let mut tally = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        tally.take()
    }
}

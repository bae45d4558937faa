//! Whether this cluster should get a Service's outside users.

use super::{Model, OWN};
use crate::records::ServiceName;

/// The answer of a Service's health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceHealth {
    /// It should.
    Serving,
    /// It has no ready backend on a live node, or is the passive cluster.
    NoBackend,
    /// It is evacuated, and a peer can take over. The last cluster keeps its users.
    Evacuated,
}

impl Model {
    /// Whether some Service has `failover.publishHealth`.
    #[must_use]
    pub fn publishes_health(&self) -> bool {
        let mut declarations = self.services.declarations();
        declarations.any(|(_, declared)| declared.failover.publish_health)
    }

    /// `None` for a Service that does not exist, and for one that has not asked for the check.
    #[must_use]
    pub fn published_health(&self, name: &ServiceName) -> Option<ServiceHealth> {
        let declared = self.services.named(name)?.declaration.as_deref()?;
        declared.failover.publish_health.then_some(())?;
        let (v4, v6) = (self.has_ready(name, true)?, self.has_ready(name, false)?);
        let (here, elsewhere) = (v4.0 || v6.0, v4.1 || v6.1);
        Some(if !here {
            ServiceHealth::NoBackend
        } else if elsewhere && self.sources.is_evacuated(OWN, &name.namespace) {
            ServiceHealth::Evacuated
        } else {
            ServiceHealth::Serving
        })
    }
}

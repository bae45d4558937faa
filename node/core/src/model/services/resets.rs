//! Decides which established TCP connections are reset because the node of their backend is dead.

use std::collections::HashSet;
use std::net::SocketAddr;

use clustermesh_ebpf_abi::{FRONTEND_STANDBY, FrontendKey};

use super::Model;
use crate::kernel::tables::ip;
use crate::records::PROTOCOL_TCP;

/// The connections to reset: those by one of some frontends to one of some nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resets {
    frontends: HashSet<FrontendKey>,
    nodes: HashSet<u32>,
    /// Of the same services. The proxy connects to these without a frontend.
    backends: HashSet<SocketAddr>,
}

impl Resets {
    /// True if it has connections that `earlier` had not. No new one reaches a dead node, so nothing else needs a scan.
    #[must_use]
    pub fn exceeds(&self, earlier: &Self) -> bool {
        let is_covered =
            self.frontends.is_subset(&earlier.frontends) && self.nodes.is_subset(&earlier.nodes);
        !is_covered && !self.frontends.is_empty()
    }

    /// True if it may have connections of the proxy to this backend.
    #[must_use]
    pub fn has_backend(&self, backend: SocketAddr) -> bool {
        self.backends.contains(&backend)
    }

    /// True if it may have connections by this frontend.
    #[must_use]
    pub fn has_frontend(&self, frontend: &FrontendKey) -> bool {
        self.frontends.contains(frontend)
    }
}

impl Model {
    /// The connections to reset now. A frontend without a backend on a living node keeps its connections: their clients have nowhere
    /// to go, and the probes may be wrong.
    #[must_use]
    pub fn resets(&self) -> Resets {
        if self.nodes.dead.is_empty() {
            return Resets::default();
        }
        let services = self.services.declarations();
        let asking = services.filter(|(_, declared)| declared.failover.reset_connections);
        let frontends = asking
            .flat_map(|(service, _)| &service.frontends)
            .filter(|key| {
                let mut backends = self.actual.backends_of(key).iter();
                key.protocol == PROTOCOL_TCP
                    && key.reserved & FRONTEND_STANDBY == 0
                    && backends.any(|backend| {
                        !self.is_on_dead_node(self.real_backend(ip(&backend.address)))
                    })
            });
        let frontends: HashSet<FrontendKey> = frontends.copied().collect();
        let mut backends = HashSet::new();
        let due = self
            .services
            .declarations()
            .filter(|(of, _)| of.frontends.iter().any(|key| frontends.contains(key)));
        for group in due
            .flat_map(|(of, _)| &of.origins)
            .flat_map(|of| of.groups.iter())
        {
            for port in &group.ports {
                backends.extend(
                    group
                        .endpoints
                        .iter()
                        .map(|of| SocketAddr::new(of.address, port.port)),
                );
            }
        }
        if let Some(translation) = self.translated() {
            let other =
                |of: &SocketAddr| Some(SocketAddr::new(translation.find(of.ip())?, of.port()));
            let others = Vec::from_iter(backends.iter().filter_map(other));
            backends.extend(others);
        }
        Resets {
            frontends,
            backends,
            nodes: HashSet::clone(&self.nodes.dead),
        }
    }
}

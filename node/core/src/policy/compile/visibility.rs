//! L7 visibility without a policy: entries that lead allowed connections through the proxy, and queries through the resolver.
//!
//! These entries allow and deny nothing. A node without a proxy has none.

use std::collections::BTreeSet;

use clustermesh_api::manifest::{PolicyProtocol, Visibility};
use clustermesh_ebpf_abi::{
    DIRECTION_EGRESS, DIRECTION_INGRESS, DIRECTION_OBSERVED, IDENTITY_ANY, POLICED_PROXIED,
};

use super::{PortPrefix, Share};
use crate::policy::{PolicyRecords, Subject};

impl PolicyRecords {
    /// The visibility of pods with these labels on this node; `None` if they have none.
    pub(super) fn visibility(&self, subject: &Subject) -> Option<Visibility> {
        let value = subject.visibility.as_deref().filter(|_| self.has_proxy)?;
        let mut visibility = Visibility::parse(value).ok()?;
        let named = subject.named_ports.iter();
        let named = named.filter(|(_, protocol, _)| *protocol == PolicyProtocol::Tcp);
        visibility.declare(named.map(|(_, _, port)| *port));
        Some(visibility)
    }
}

impl Share {
    /// Adds entries for the ports on which the proxy is `listening`, and returns the `POLICED_*` bits that they need.
    pub(super) fn add_observed(
        &mut self,
        visibility: Option<&Visibility>,
        listening: &BTreeSet<u16>,
    ) -> u32 {
        // Entries may have been copied from an identity with the same policies.
        self.entries
            .retain(|key| key.direction & DIRECTION_OBSERVED == 0);
        let Some(visibility) = visibility.filter(|of| of.ports().next().is_some()) else {
            return 0;
        };
        let ports = visibility.ports().filter(|port| listening.contains(port));
        let ports: Vec<PortPrefix> = ports
            .map(|port| PortPrefix::one(PolicyProtocol::Tcp, port))
            .collect();
        self.add(DIRECTION_INGRESS | DIRECTION_OBSERVED, IDENTITY_ANY, &ports);
        if !visibility.is_ingress_only {
            self.add(DIRECTION_EGRESS | DIRECTION_OBSERVED, IDENTITY_ANY, &ports);
        }
        // Also without entries, because open connections stay with the proxy while the agent restarts.
        POLICED_PROXIED
    }
}

//! The backends that get a service's new connections now.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::Model;
use crate::diagnosis::ServiceUse;
use crate::kernel::tables::ip;
use crate::records::ServiceName;

impl Model {
    /// Reads the lists that the eBPF maps hold, or the DNS answers for a headless service. `None` if the service is unknown.
    #[must_use]
    pub fn service_use(&self, name: &ServiceName) -> Option<ServiceUse> {
        let service = self.services.named(name)?;
        let declaration = service.declaration.as_deref()?;
        let named = self.named_backends(name, declaration);
        let chosen = named.iter().filter(|backend| backend.is_chosen);
        let (v4, v6): (Vec<IpAddr>, Vec<IpAddr>) = chosen
            .map(|backend| backend.address)
            .partition(IpAddr::is_ipv4);
        let (mut lists, mut ejected) = (vec![v4, v6], BTreeSet::new());
        // The other lists are for standbys and external clients.
        for frontend in service
            .frontends
            .iter()
            .filter(|frontend| frontend.reserved == 0)
        {
            let list = self.actual.backends_of(frontend).iter();
            lists.push(
                list.map(|backend| self.real_backend(ip(&backend.address)))
                    .collect(),
            );
            ejected.extend(
                self.ejected
                    .get(frontend)
                    .into_iter()
                    .flatten()
                    .map(SocketAddr::ip),
            );
        }
        let mut found = ServiceUse {
            depends_on_node: declaration.own_zone_first
                || declaration.own_node_first
                || declaration.is_internal_traffic_local,
            ..ServiceUse::default()
        };
        lists.retain(|list| !list.is_empty());
        for list in &lists {
            for address in list {
                *found.shares.entry(*address).or_default() +=
                    100.0 / (list.len() * lists.len()) as f64;
            }
        }
        for group in service
            .origins
            .iter()
            .flat_map(|origin| origin.groups.iter())
        {
            for address in group.endpoints.iter().map(|endpoint| endpoint.address) {
                let mut sockets = group
                    .ports
                    .iter()
                    .map(|port| SocketAddr::new(address, port.port));
                let reason = if ejected.contains(&address) {
                    "outlier detection has ejected it"
                } else if sockets.any(|socket| self.refusing.contains(&socket)) {
                    "it refuses connections"
                } else if self.is_drilled(address) {
                    "a failover drill treats its cluster as dead"
                } else {
                    continue;
                };
                found.avoided.insert(address, reason.to_owned());
            }
        }
        Some(found)
    }
}

//! Ports of services with their backends, for rules that name a ClusterIP or the API server.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use clustermesh_ebpf_abi::DNS_PORT;

use super::Services;
use crate::model::policies::{is_api_server, is_cluster_dns};
use crate::model::sources::OWN;
use crate::policy::KnownPort;
use crate::records::{ServiceDeclaration, ServiceName, ServicePort};

impl Services {
    /// The ports of the API server's service, and of the services that `is_named` chooses.
    pub(in crate::model) fn known_ports(
        &self,
        is_named: impl Fn(&ServiceName, &ServiceDeclaration) -> bool,
    ) -> Vec<KnownPort> {
        let mut known = Vec::new();
        for (service, declaration) in self.declarations() {
            let is_api_server = is_api_server(&service.name);
            if !is_api_server && !is_named(&service.name, declaration) {
                continue;
            }
            let backends = |port: &ServicePort| {
                let mut backends = BTreeSet::new();
                let own = service.origins.iter().filter(|of| of.source == OWN);
                for group in own.flat_map(|origin| origin.groups.iter()) {
                    let mut targets = group.ports.iter();
                    if let Some(target) = targets.find(|of| of.name == port.name) {
                        let addresses = group.endpoints.iter().map(|of| of.address);
                        backends.extend(addresses.map(|ip| SocketAddr::new(ip, target.port)));
                    }
                }
                backends
            };
            known.extend(declaration.ports.iter().map(|port| KnownPort {
                is_api_server,
                is_cluster_dns: port.port == DNS_PORT && is_cluster_dns(&service.name, declaration),
                is_for_pods_only: declaration.is_for_pods_only,
                cluster_ips: declaration.addresses.clone(),
                protocol: port.protocol,
                port: port.port,
                backends: backends(port),
            }));
        }
        // Each compilation must leave out the same addresses if room is short.
        known.sort_unstable();
        known
    }
}

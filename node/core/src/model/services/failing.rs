//! Finds the Services that failing backends belong to.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use clustermesh_ebpf_abi::MTLS_PORT;

use clustermesh_ebpf_abi::FrontendKey;

use super::Model;
use crate::kernel::tables::{frontend_key, ip};
use crate::records::{Condition, PROTOCOL_TCP, PROTOCOL_UDP, ServiceName};

/// A backend with its IP protocol.
type Target = (SocketAddr, u8);

/// Finds the global Services of backends. That reads all backends, so the result is kept until the question or a Service changes.
#[derive(Debug, Default)]
pub struct ServicesOfBackends {
    question: (BTreeSet<Target>, u64),
    found: BTreeMap<Target, BTreeSet<String>>,
}

impl ServicesOfBackends {
    /// `NAMESPACE/NAME` of the global Services that can use each target. An import has the name of the exported Service.
    pub fn find(
        &mut self,
        model: &Model,
        targets: BTreeSet<Target>,
    ) -> &BTreeMap<Target, BTreeSet<String>> {
        let question = (targets, model.services_version());
        if question != self.question {
            self.found = model.global_services_at(&question.0);
            self.question = question;
        }
        &self.found
    }
}

impl Model {
    fn global_services_at(&self, targets: &BTreeSet<Target>) -> BTreeMap<Target, BTreeSet<String>> {
        let mut found = BTreeMap::<Target, BTreeSet<String>>::new();
        if targets.is_empty() {
            return found;
        }
        for (service, declaration) in self
            .services
            .declarations()
            .filter(|(_, declaration)| declaration.global)
        {
            let import = declaration.import.as_ref();
            let name = import.map_or(&*service.name.name, |import| import.service.as_str());
            for group in service
                .origins
                .iter()
                .flat_map(|origin| origin.groups.iter())
            {
                for endpoint in group
                    .endpoints
                    .iter()
                    .filter(|endpoint| endpoint.condition != Condition::Unusable)
                {
                    // A tunnel of mTLS may be for any port.
                    let ports = group
                        .ports
                        .iter()
                        .flat_map(|port| [(port, port.port), (port, MTLS_PORT)]);
                    for (port, dialled) in ports {
                        let target = (SocketAddr::new(endpoint.address, dialled), port.protocol);
                        if targets.contains(&target)
                            && !self.is_given_up(endpoint.address, port.port, port.protocol)
                        {
                            found
                                .entry(target)
                                .or_default()
                                .insert(format!("{}/{name}", service.name.namespace));
                        }
                    }
                }
            }
        }
        found
    }

    /// The UDP backends of all global Services.
    #[must_use]
    pub fn global_udp_backends(&self) -> BTreeSet<FrontendKey> {
        let mut found = BTreeSet::new();
        for (service, _) in self
            .services
            .declarations()
            .filter(|(_, declaration)| declaration.global)
        {
            for group in service
                .origins
                .iter()
                .flat_map(|origin| origin.groups.iter())
            {
                for port in group
                    .ports
                    .iter()
                    .filter(|port| port.protocol == PROTOCOL_UDP)
                {
                    found.extend(
                        group.endpoints.iter().map(|endpoint| {
                            frontend_key(endpoint.address, port.port, PROTOCOL_UDP)
                        }),
                    );
                }
            }
        }
        found
    }

    /// `NAMESPACE/NAME` of the frontend's Service, if that is global and the frontend has no backend.
    #[must_use]
    pub fn global_service_closed_at(&self, frontend: &FrontendKey) -> Option<String> {
        let service = self
            .services
            .list
            .get(self.services.owners.get(frontend)?)?;
        let declaration = service.declaration.as_ref()?;
        let import = declaration.import.as_ref();
        let name = import.map_or(&*service.name.name, |import| import.service.as_str());
        (declaration.global && self.wanted.backends_of(frontend).is_empty())
            .then(|| format!("{}/{name}", service.name.namespace))
    }

    /// The Services with a port whose backends all refuse connections, each with that port and its target port.
    #[must_use]
    pub fn refusing_services(&self) -> BTreeMap<&ServiceName, (u16, u16)> {
        let mut found = BTreeMap::new();
        if self.refusing().is_empty() {
            return found;
        }
        for (service, _) in self.services.declarations() {
            for key in service
                .frontends
                .iter()
                .filter(|key| key.reserved == 0 && key.protocol == PROTOCOL_TCP)
            {
                let list = self.wanted.backends_of(key);
                let all_refuse = list.iter().all(|backend| {
                    let listed =
                        SocketAddr::new(ip(&backend.address), u16::from_be_bytes(backend.port_be));
                    self.refusing().contains(&self.real_socket(listed))
                });
                if let Some(first) = list.first().filter(|_| all_refuse) {
                    found.insert(
                        &service.name,
                        (
                            u16::from_be_bytes(key.port_be),
                            u16::from_be_bytes(first.port_be),
                        ),
                    );
                }
            }
        }
        found
    }
}

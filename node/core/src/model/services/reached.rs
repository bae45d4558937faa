//! Addresses and ports of services, which give packets their names.

use std::net::IpAddr;

use super::{Model, Service};
use crate::records::{ServiceDeclaration, ServiceName};

impl Model {
    /// Addresses and ports of the declared services and of their backends, with the IP protocol. Several services may
    /// have a backend in common: those with a virtual address come first, then by name.
    pub fn service_ports(&self) -> impl Iterator<Item = (&ServiceName, IpAddr, u16, u8)> {
        let services = self.services.list.values();
        let declared =
            services.filter_map(|service| Some((service, service.declaration.as_deref()?)));
        let mut declared: Vec<(&Service, &ServiceDeclaration)> = declared.collect();
        declared.sort_by(|(a, declared_a), (b, declared_b)| {
            let is_headless = |declaration: &ServiceDeclaration| declaration.addresses.is_empty();
            is_headless(declared_a)
                .cmp(&is_headless(declared_b))
                .then_with(|| a.name.cmp(&b.name))
        });
        declared.into_iter().flat_map(|(service, declaration)| {
            let addresses = declaration.addresses.iter();
            let own = addresses.flat_map(move |address| {
                let ports = declaration.ports.iter();
                ports.map(move |port| (&service.name, *address, port.port, port.protocol))
            });
            let groups = service.origins.iter().flat_map(|origin| &origin.groups);
            let backends = groups.flat_map(move |group| {
                group.endpoints.iter().flat_map(move |endpoint| {
                    let ports = group.ports.iter();
                    ports.map(move |port| {
                        (&service.name, endpoint.address, port.port, port.protocol)
                    })
                })
            });
            own.chain(backends)
        })
    }

    /// Another number after each change of a service or its backends.
    #[must_use]
    pub fn services_version(&self) -> u64 {
        self.services.version
    }
}

//! Addresses and ports of services, which give packets their names.

use std::net::IpAddr;

use super::Model;
use crate::records::ServiceName;

impl Model {
    /// Addresses and ports of the declared services and of their backends, with the IP protocol. Several services may
    /// have a backend in common: those with a virtual address come first, then by name.
    pub fn service_ports(&self) -> impl Iterator<Item = (&ServiceName, IpAddr, u16, u8)> {
        let mut declared: Vec<_> = self.services.declarations().collect();
        declared.sort_by_key(|&(service, of)| (of.addresses.is_empty(), &service.name));
        declared.into_iter().flat_map(|(service, declaration)| {
            let addresses = declaration.addresses.iter();
            let own = addresses.flat_map(move |address| {
                let ports = declaration.ports.iter();
                ports.map(move |port| (&service.name, *address, port.port, port.protocol))
            });
            let groups = service
                .origins
                .iter()
                .flat_map(|origin| origin.groups.iter());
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

//! Finds the service behind an address and a port.

use std::sync::Arc;

use clustermesh_ebpf_abi::Address;

use clustermesh_node_core::Model;
use clustermesh_node_core::kernel::tables::address;
use clustermesh_node_core::records::ServiceName;

use crate::FastMap;

/// Addresses with ports that have a name.
const PORTS_MAX: usize = 1 << 18;

/// Services by their addresses, and by those of their backends.
#[derive(Debug, Default)]
pub struct ServicePorts {
    /// By address, port (big-endian) and IP protocol.
    ports: FastMap<(Address, [u8; 2], u8), Arc<ServiceName>>,
    /// The first service at each address, whatever the port.
    addresses: FastMap<Address, Arc<ServiceName>>,
}

impl ServicePorts {
    /// Those of all services that this cluster declares.
    #[must_use]
    pub fn of(model: &Model) -> Self {
        let mut ports = Self::default();
        let mut last: Option<Arc<ServiceName>> = None;
        for (name, at, port, protocol) in model.service_ports().take(PORTS_MAX) {
            let service = match last.take() {
                Some(held) if *held == *name => held,
                _ => Arc::new(name.clone()),
            };
            let at = address(at);
            let key = (at, port.to_be_bytes(), protocol);
            let shared = || Arc::clone(&service);
            ports.ports.entry(key).or_insert_with(shared);
            ports.addresses.entry(at).or_insert_with(shared);
            last = Some(service);
        }
        ports
    }

    /// The service there.
    #[must_use]
    pub fn at(
        &self,
        address: &Address,
        port_be: [u8; 2],
        protocol: u8,
    ) -> Option<Arc<ServiceName>> {
        self.ports.get(&(*address, port_be, protocol)).cloned()
    }

    /// The service to which the pod at this address belongs. Of several it is always the same one.
    #[must_use]
    pub fn behind(&self, address: &Address) -> Option<&ServiceName> {
        self.addresses.get(address).map(Arc::as_ref)
    }
}

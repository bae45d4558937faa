//! Finds connected UDP sockets whose backend is gone. They keep the backend that they chose at `connect()` for ever, so
//! that somebody has to move them.

use std::net::{IpAddr, SocketAddr};

use clustermesh_ebpf_abi::FrontendKey;

use super::Model;
use super::frontends::usable;
use crate::health::reachability::DeadNodes;
use crate::kernel::tables::ip;
use crate::lb::external::is_of_pod;
use crate::records::{Condition, EndpointGroup, PROTOCOL_UDP};

impl Model {
    /// True once after the backends of any UDP port have changed.
    pub fn take_udp_lists_changed(&mut self) -> bool {
        std::mem::take(&mut self.services.has_new_udp_lists)
    }

    /// True if a UDP socket that is connected to this frontend needs another backend. That is so if its backend no
    /// longer serves, or is on one of the nodes that are `gone`, and there are other backends. One that only gets no
    /// new connections keeps its sockets, unless its cluster is passive.
    #[must_use]
    pub fn has_lost_backend(
        &self,
        key: &FrontendKey,
        backend: SocketAddr,
        gone: &DeadNodes,
    ) -> bool {
        if is_of_pod(key) {
            return backend != SocketAddr::new(ip(&key.address), u16::from_be_bytes(key.port_be));
        }
        let list = self.wanted.backends_of(key);
        let is_chosen = list.iter().any(|held| {
            ip(&held.address) == backend.ip() && held.port_be == backend.port().to_be_bytes()
        });
        if !is_chosen
            && self.is_passive_backend(key, self.real_backend(backend.ip()), backend.port())
        {
            return true;
        }
        if is_chosen || list.is_empty() {
            return false;
        }
        let backend = SocketAddr::new(self.real_backend(backend.ip()), backend.port());
        !self.serves(key, backend) || self.has_ended(backend.ip()) || self.is_on(backend.ip(), gone)
    }

    fn is_passive_backend(&self, key: &FrontendKey, backend: IpAddr, port: u16) -> bool {
        let service = self
            .services
            .owners
            .get(key)
            .and_then(|id| self.services.list.get(id));
        let Some((service, declared)) =
            service.and_then(|service| Some((service, service.declaration.as_deref()?)))
        else {
            return false;
        };
        service.origins.iter().any(|origin| {
            declared
                .clusters
                .is_passive(self.sources.name(origin.source))
                && origin
                    .groups
                    .iter()
                    .any(|group| has(group, SocketAddr::new(backend, port)))
        })
    }

    fn serves(&self, key: &FrontendKey, backend: SocketAddr) -> bool {
        let owner = self.services.owners.get(key);
        let service = owner.and_then(|id| self.services.list.get(id));
        let origins = service.into_iter().flat_map(|service| &service.origins);
        let mut usable = origins.filter(|origin| usable(&self.sources, origin).is_some());
        usable.any(|origin| origin.groups.iter().any(|group| has(group, backend)))
    }

    fn is_on(&self, backend: IpAddr, nodes: &DeadNodes) -> bool {
        let index = self.node_of(backend);
        let mut named = nodes
            .iter()
            .filter_map(|(cluster, node)| self.node_named(cluster, node));
        index.is_some() && named.any(|node| node.index == index)
    }
}

fn has(group: &EndpointGroup, backend: SocketAddr) -> bool {
    let (mut ports, mut endpoints) = (group.ports.iter(), group.endpoints.iter());
    ports.any(|held| (held.protocol, held.port) == (PROTOCOL_UDP, backend.port()))
        && endpoints
            .any(|held| held.address == backend.ip() && held.condition != Condition::Unusable)
}

//! TCP ports that serve, whatever service they belong to.

use std::net::SocketAddr;

use super::Services;
use crate::records::PROTOCOL_TCP;
use crate::records::{BackendEndpoint, Condition, EndpointGroup};

impl Services {
    /// TCP backends that serve, of all services that this cluster declares.
    pub(in crate::model) fn tcp_backends(&self) -> impl Iterator<Item = SocketAddr> {
        let declared = self.list.values().filter(|s| s.declaration.is_some());
        let origins = declared.flat_map(|service| &service.origins);
        origins.flat_map(|origin| &origin.groups).flat_map(serving)
    }
}

fn serving(group: &EndpointGroup) -> impl Iterator<Item = SocketAddr> {
    let is_serving = |e: &&BackendEndpoint| e.condition != Condition::Unusable;
    let ports = group.ports.iter().filter(|p| p.protocol == PROTOCOL_TCP);
    ports.flat_map(move |port| {
        let endpoints = group.endpoints.iter().filter(is_serving);
        endpoints.map(|endpoint| SocketAddr::new(endpoint.address, port.port))
    })
}

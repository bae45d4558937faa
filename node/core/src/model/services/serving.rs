//! TCP ports that serve, whatever service they belong to.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::{Model, OWN};
use crate::records::{BackendEndpoint, Condition, EndpointGroup, PROTOCOL_TCP, ServiceName};

impl Model {
    /// Those of `suspects` that are said to serve, in any service that this cluster declares.
    #[must_use]
    pub fn serving_among(&self, suspects: &BTreeSet<SocketAddr>) -> BTreeSet<SocketAddr> {
        let origins = self.services.declarations().flat_map(|(of, _)| &of.origins);
        let backends = origins.flat_map(|origin| &origin.groups).flat_map(serving);
        backends.filter(|of| suspects.contains(of)).collect()
    }

    /// This cluster's ready backends of a service. Backends that are draining count while none is ready.
    pub(in crate::model) fn own_backends(&self, name: &ServiceName) -> Vec<IpAddr> {
        let origins = self
            .services
            .named(name)
            .into_iter()
            .flat_map(|of| &of.origins);
        let groups = origins
            .filter(|origin| origin.source == OWN)
            .flat_map(|origin| &origin.groups);
        let all = groups.flat_map(|group| &group.endpoints);
        let best = all
            .clone()
            .map(|of| of.condition)
            .min()
            .filter(|best| *best != Condition::Unusable);
        all.filter(|of| Some(of.condition) == best)
            .map(|of| of.address)
            .collect()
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

//! TCP ports that serve, whatever service they belong to.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use super::{Model, OWN};
use crate::health::reachability::NodeName;
use crate::lb::select::Candidate as _;
use crate::records::{BackendEndpoint, Condition, EndpointGroup, PROTOCOL_TCP, ServiceName};

impl Model {
    /// Those of `suspects` that are said to serve, in any service that this cluster declares.
    #[must_use]
    pub fn serving_among(&self, suspects: &BTreeSet<SocketAddr>) -> BTreeSet<SocketAddr> {
        let origins = self.services.declarations().flat_map(|(of, _)| &of.origins);
        let backends = origins
            .flat_map(|origin| origin.groups.iter())
            .flat_map(serving);
        backends.filter(|of| suspects.contains(of)).collect()
    }

    /// The serving TCP backends of each other node, sorted. This reads all backends.
    ///
    /// Those in a host's own network are left out: they answer also while no pod there can be reached.
    #[must_use]
    pub fn backends_by_node(&self) -> HashMap<NodeName, Vec<SocketAddr>> {
        let mut by_index = HashMap::<u32, BTreeSet<SocketAddr>>::new();
        let origins = self
            .services
            .declarations()
            .flat_map(|(service, _)| &service.origins);
        for backend in origins
            .flat_map(|origin| origin.groups.iter())
            .flat_map(serving)
        {
            if let Some(index) = self.node_of(backend.ip()) {
                by_index.entry(index).or_default().insert(backend);
            }
        }
        let named = by_index.into_iter().filter_map(|(index, mut backends)| {
            let node = self.remote_node_at(index)?;
            let hosts = [
                &node.record.underlay,
                &node.record.other_addresses,
                &node.record.virtual_addresses,
            ];
            backends.retain(|backend| {
                !hosts
                    .iter()
                    .any(|addresses| addresses.contains(&backend.ip()))
            });
            Some((
                NodeName::new(node.cluster, node.name),
                Vec::from_iter(backends),
            ))
        });
        named.collect()
    }

    /// Whether a service has a ready backend for clients of one family on a live node: in this cluster, and in a peer that is not evacuated.
    /// `None` if this cluster does not declare the service.
    pub(in crate::model) fn has_ready(
        &self,
        name: &ServiceName,
        is_ipv4: bool,
    ) -> Option<(bool, bool)> {
        let service = self.services.named(name)?;
        let declaration = service.declaration.as_deref()?;
        // Only the kube-proxy replacement translates for external clients.
        let translates = self.translation.is_some()
            && declaration.translates
            && !declaration.is_external_traffic_local
            && self.services.own_ranges.is_none();
        let (mut here, mut elsewhere) = (false, false);
        for origin in &service.origins {
            let Some(choice_of) = self.choices_from(&name.namespace, origin, declaration) else {
                continue;
            };
            for group in origin.groups.iter() {
                let endpoints = group.endpoints.iter().filter(|of| {
                    of.condition == Condition::Ready
                        && (of.address.is_ipv4() == is_ipv4
                            || (translates && self.is_translatable(of.address)))
                });
                let targets =
                    endpoints.flat_map(|of| group.ports.iter().map(move |port| (of, port)));
                let mut choices =
                    targets.filter_map(|(of, port)| choice_of(of, port.port, port.protocol));
                if let Some(choice) = choices
                    .find(|choice| choice.condition == Condition::Ready && !choice.on_dead_node)
                {
                    here |= choice.local;
                    elsewhere |= !choice.local && !choice.is_evacuated();
                }
            }
        }
        Some((here, elsewhere))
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
            .flat_map(|origin| origin.groups.iter());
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

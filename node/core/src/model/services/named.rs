//! Backends of services without a virtual address: the names of these services lead to them.

use std::collections::BTreeSet;
use std::iter::repeat;
use std::net::IpAddr;

use clustermesh_ebpf_abi::Address;

use super::{Choice, Model, ServiceId};
use crate::dns::{NAMED_BACKENDS_MAX, NamedBackend, NamedPort};
use crate::kernel::tables::address;
use crate::lb::select::{Wish, spread};
use crate::records::{Condition, EndpointGroup, ServiceDeclaration, ServiceName};

impl Model {
    /// Whether the name of a headless service with an active cluster leads only to dead nodes.
    pub(super) fn is_active_name_stranded(
        &self,
        id: ServiceId,
        declaration: &ServiceDeclaration,
    ) -> bool {
        declaration.clusters.active.is_some()
            && self.services.list.get(&id).is_some_and(|service| {
                let mut chosen = self.named_backends(&service.name, declaration);
                chosen.retain(|backend| backend.is_chosen);
                !chosen.is_empty()
                    && chosen
                        .iter()
                        .all(|backend| self.is_on_dead_node(backend.address))
            })
    }

    /// Backends of a service without virtual addresses, each with a name below the service's own. The service's name
    /// leads to those backends that would get new connections from a virtual address.
    #[must_use]
    pub fn named_backends(
        &self,
        name: &ServiceName,
        declaration: &ServiceDeclaration,
    ) -> Vec<NamedBackend> {
        let Some(service) = self
            .services
            .named(name)
            .filter(|_| declaration.is_headless)
        else {
            return Vec::new();
        };
        let (mut named, mut choices) = (Vec::new(), Vec::new());
        for origin in &service.origins {
            let Some(choice_of) = self.choices_from(&name.namespace, origin, declaration) else {
                continue;
            };
            let cluster = self.sources.name(origin.source);
            let groups = origin.groups.iter();
            for (group, endpoint) in groups.flat_map(|of| repeat(of).zip(&of.endpoints)) {
                let ip = endpoint.address;
                // A name has no port, no protocol and no weights.
                let Some(mut choice) = choice_of(endpoint, 0, 0).filter(|_| !self.has_ended(ip))
                else {
                    continue;
                };
                choice.weight = None;
                choices.push(choice);
                if endpoint.condition != Condition::Unusable {
                    let ports = declaration.ports.iter().filter_map(|port| {
                        let target = declaration.target(port, cluster, group)?;
                        Some(NamedPort::new(port, target.port))
                    });
                    named.push(NamedBackend {
                        ports: ports.collect(),
                        cluster: cluster.to_owned(),
                        hostname: hostname(group, ip),
                        address: ip,
                        is_chosen: false,
                    });
                }
            }
        }
        let wish = Wish::of(declaration);
        let (v4, v6): (Vec<Choice>, Vec<Choice>) = choices
            .into_iter()
            .partition(|choice| clustermesh_ebpf_abi::is_v4_mapped(&choice.value.address));
        let parts = [v4, v6].map(|of_family| spread(of_family, &wish).0);
        let chosen = parts.iter().flatten().flat_map(|part| &part.backends);
        let chosen: BTreeSet<Address> = chosen.map(|choice| choice.value.address).collect();
        for backend in &mut named {
            backend.is_chosen = chosen.contains(&address(backend.address));
        }
        // A service that becomes shared has two records of one backend for a moment.
        named.sort_unstable();
        named.dedup();
        named.truncate(NAMED_BACKENDS_MAX);
        named
    }
}

/// As its record says; one without a name has its address instead, as in Kubernetes.
fn hostname(group: &EndpointGroup, ip: IpAddr) -> String {
    let mut names = group.hostnames.iter();
    let found = names.find(|(address, _)| *address == ip);
    found.map_or_else(
        || ip.to_string().replace(['.', ':'], "-"),
        |(_, name)| name.to_ascii_lowercase(),
    )
}

//! Backends of services without a virtual address: the names of these services lead to them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use clustermesh_ebpf_abi::{Address, BackendValue};

use super::frontends::usable;
use super::{Choice, Model, OWN};
use crate::dns::{NAMED_BACKENDS_MAX, NamedBackend};
use crate::kernel::tables::address;
use crate::lb::select::{Wish, spread};
use crate::records::{Condition, EndpointGroup, ServiceDeclaration, ServiceName};

impl Model {
    /// Backends of a service without virtual addresses, each with a name below the service's own. The service's name
    /// leads to those backends that would get new connections from a virtual address.
    #[must_use]
    pub fn named_backends(
        &self,
        name: &ServiceName,
        declaration: &ServiceDeclaration,
    ) -> Vec<NamedBackend> {
        let id = self.services.by_name.get(name);
        let service = id.and_then(|id| self.services.list.get(id));
        let Some(service) = service.filter(|_| declaration.is_headless) else {
            return Vec::new();
        };
        let (mut named, mut choices) = (Vec::new(), Vec::new());
        for origin in &service.origins {
            let (source, local) = (origin.source, origin.source == OWN);
            let cluster_id = usable(&self.sources, origin).filter(|_| local || declaration.global);
            let Some(cluster_id) = cluster_id else {
                continue;
            };
            let cluster = self.sources.name(source);
            for (group, endpoint) in origin.groups.iter().flat_map(|group| {
                group
                    .endpoints
                    .iter()
                    .map(move |endpoint| (group, endpoint))
            }) {
                let ip = endpoint.address;
                if self.has_ended(ip) || !(local || self.accepted_from(source, ip)) {
                    continue;
                }
                choices.push(Choice {
                    value: BackendValue {
                        frontend_tag: 0,
                        address: address(ip),
                        port_be: [0; 2],
                        cluster_id,
                    },
                    local,
                    condition: endpoint.condition,
                    on_dead_node: self.is_on_dead_node(ip),
                    evacuated: self.sources.is_evacuated(source),
                    rank: declaration.clusters.rank(cluster),
                    in_own_zone: endpoint.zone.is_same(self.nodes.own_zone),
                    has_weight: false,
                });
                if endpoint.condition != Condition::Unusable {
                    named.push(NamedBackend {
                        cluster: cluster.to_owned(),
                        hostname: hostname(group, ip),
                        address: ip,
                        is_chosen: false,
                    });
                }
            }
        }
        let wish = Wish {
            global: declaration.global,
            affinity: declaration.affinity,
            min_ready_percent: declaration.clusters.min_ready_percent,
            own_zone_first: declaration.own_zone_first,
        };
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

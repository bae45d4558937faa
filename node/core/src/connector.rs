//! Connectors: machines that carry the exported and imported Services of a cluster whose nodes have no agent.
//!
//! Each port of such a Service has a port of its own on every connector, its `targetPort`. So a connection names no destination,
//! and a client of another cluster can reach only what is exported.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

pub use clustermesh_api::connector::{CONNECTOR_LABEL, DNS_PORT, PORTS};
use clustermesh_ebpf_abi::{BackendValue, affinity_seconds};

use crate::hashes::weight;
use crate::kernel::tables::{Tables, frontend_key, ip};
use crate::records::{ServiceDeclaration, ServiceName};

/// Backends that one connection tries.
const ATTEMPTS_MAX: usize = 3;

/// The way in which a Service crosses the connector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// From the mesh to the ClusterIP.
    Export,
    /// From the cluster's pods to the backends in the mesh.
    Import,
}

/// One port of one Service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// The Service.
    pub service: ServiceName,
    /// Its direction.
    pub side: Side,
    /// The connector's port.
    pub port: u16,
    /// IP protocol number.
    pub protocol: u8,
    /// The ClusterIP, with the Service's own port.
    pub frontend: SocketAddr,
}

/// Returns the IPv4 ports of all exports and imports.
pub fn routes<'a>(
    services: impl Iterator<Item = (&'a ServiceName, &'a ServiceDeclaration)>,
) -> BTreeSet<Route> {
    let mut routes = BTreeSet::new();
    for (name, service) in services {
        let side = if service.selector.contains_key(CONNECTOR_LABEL) {
            Side::Export
        } else if service.import.is_some() {
            Side::Import
        } else {
            continue;
        };
        for address in service.addresses.iter().filter(|of| of.is_ipv4()) {
            routes.extend(service.ports.iter().map(|port| Route {
                service: name.clone(),
                side,
                port: port.target_port,
                protocol: port.protocol,
                frontend: SocketAddr::new(*address, port.port),
            }));
        }
    }
    routes
}

impl Route {
    /// The backends of an import that take new connections. Weights repeat them.
    #[must_use]
    pub fn backends<'a>(&self, tables: &'a Tables) -> &'a [BackendValue] {
        let key = frontend_key(self.frontend.ip(), self.frontend.port(), self.protocol);
        tables.backends_of(&key)
    }

    /// Returns the backends that a new connection tries, in order. With session affinity, all connectors agree on them.
    #[must_use]
    pub fn choose(&self, tables: &Tables, client: IpAddr, random: usize) -> Vec<BackendValue> {
        let key = frontend_key(self.frontend.ip(), self.frontend.port(), self.protocol);
        let frontend = tables.frontends.get(&key);
        let is_sticky = frontend.is_some_and(|of| affinity_seconds(of.flags) != 0);
        order(self.backends(tables), is_sticky.then_some(client), random)
    }
}

fn order(list: &[BackendValue], sticky: Option<IpAddr>, random: usize) -> Vec<BackendValue> {
    if let Some(client) = sticky {
        let client = client.to_string();
        let rank = |backend: &BackendValue| (weight(&client, ip(&backend.address)), *backend);
        let ranked: BTreeMap<u64, BackendValue> = list.iter().map(rank).collect();
        return ranked.into_values().take(ATTEMPTS_MAX).collect();
    }
    let (before, after) = list.split_at(random.checked_rem(list.len()).unwrap_or(0));
    let mut chosen: Vec<BackendValue> = Vec::new();
    // The first one may have failed together with its whole cluster.
    let other_cluster = after
        .first()
        .and_then(|first| list.iter().find(|of| of.cluster_id != first.cluster_id));
    let (first, rest) = (after.iter().take(1), after.iter().chain(before));
    for backend in first.chain(other_cluster).chain(rest) {
        if chosen.len() == ATTEMPTS_MAX {
            break;
        }
        if !chosen.contains(backend) {
            chosen.push(*backend);
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use clustermesh_api::manifest::Import;

    use super::*;
    use crate::kernel::tables::address;
    use crate::records::{PROTOCOL_TCP, ServicePort};

    #[test]
    fn only_exports_and_imports_get_a_port() {
        let service = |label: &str, is_import: bool| ServiceDeclaration {
            addresses: ["10.96.0.7", "fd60::7"]
                .map(|ip| ip.parse().unwrap())
                .into(),
            selector: BTreeMap::from([(label.to_owned(), "true".to_owned())]),
            import: is_import.then(|| Import {
                service: "cart".to_owned(),
                clusters: BTreeMap::new(),
            }),
            global: true,
            ports: vec![ServicePort {
                name: "http".into(),
                protocol: PROTOCOL_TCP,
                port: 80,
                target_port: 20_001,
            }],
            ..ServiceDeclaration::default()
        };
        let name = ServiceName {
            namespace: "shop".into(),
            name: "cart".into(),
        };
        for (service, expected) in [
            (service(CONNECTOR_LABEL, false), vec![Side::Export]),
            (service("app", true), vec![Side::Import]),
            (service("app", false), vec![]),
        ] {
            let found = routes([(&name, &service)].into_iter());
            assert_eq!(Vec::from_iter(found.iter().map(|of| of.side)), expected);
            for route in found {
                assert_eq!(route.port, 20_001);
                assert_eq!(route.frontend.to_string(), "10.96.0.7:80");
            }
        }
    }

    fn backend(cluster: u8, host: u8) -> BackendValue {
        BackendValue {
            frontend_tag: 0,
            address: address(IpAddr::from([10, cluster, 0, host])),
            port_be: [0, 80],
            cluster_id: cluster.into(),
        }
    }

    #[test]
    fn a_second_attempt_goes_to_another_cluster_and_none_repeats() {
        let list = [(1, 1), (1, 1), (1, 2), (1, 3), (2, 1)].map(|(of, host)| backend(of, host));
        for random in 0..10 {
            let found = order(&list, None, random);
            assert_eq!(found[0], list[random % list.len()]);
            assert_ne!(found[0].cluster_id, found[1].cluster_id);
            assert_eq!(BTreeSet::from_iter(&found).len(), ATTEMPTS_MAX);
        }
        assert!(order(&[], None, 7).is_empty());
    }

    #[test]
    fn a_sticky_client_keeps_its_backend_when_another_one_leaves() {
        let list = [1, 2, 3, 4].map(|host| backend(1, host));
        let mut used = BTreeSet::new();
        for host in 0..40 {
            let client = Some(IpAddr::from([192, 0, 2, host]));
            let found = order(&list, client, 0);
            let without = Vec::from_iter(list.into_iter().filter(|of| *of != found[1]));
            assert_eq!(order(&without, client, 1)[0], found[0]);
            used.insert(found[0]);
        }
        assert_eq!(used.len(), list.len());
    }
}

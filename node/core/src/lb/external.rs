//! Node ports, external addresses and VIPs, as the eBPF programs look them up for each packet.
//!
//! They use the backend lists of their service's VIP. The eBPF programs also need the VIP
//! behind such a port or address. And they need a table for each list, which assigns connections to backends
//! ([`crate::lb::maglev`]).

mod host_ports;
mod source_ranges;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use clustermesh_ebpf_abi::{
    BackendKey, FRONTEND_DRAINING, FRONTEND_EXTERNAL, FRONTEND_HERE, FRONTEND_HOST, FrontendKey,
    MAGLEV_PAGES_MAX, MAGLEV_TABLES_MAX, OUTSIDE_DSR, OUTSIDE_FOREIGN, OUTSIDE_LOCAL, OUTSIDE_MAX,
    OutsideValue, SourceRangeKey,
};
use ipnetwork::IpNetwork;

use crate::kernel::tables::{LIST_ID_NONE, Tables, address, frontend_key};
use crate::lb::forwarding::Forwarding;
use crate::lb::maglev::page_count;
use crate::records::{NodePort, ServiceDeclaration, ServiceName, ServicePort};

pub use host_ports::{HostPort, is_of_pod, is_pod_behind, pod_behind};

/// Limit of [`Outside::frontends`].
pub const EXTERNAL_WANTED_MAX: usize = OUTSIDE_MAX as usize / 8 * 7;
/// Limit of [`Outside::lists`]. A table that changes is in the map twice for a moment.
pub const MAGLEV_WANTED_MAX: usize = MAGLEV_TABLES_MAX as usize / 2;
/// Limit of [`Outside::pages`], likewise.
pub const PAGES_WANTED_MAX: usize = MAGLEV_PAGES_MAX as usize / 2;

/// First port for which a program needs no privilege.
pub const UNPRIVILEGED_FIRST: u16 = 1_024;
/// Ports that connections of pods may get when they leave with this node's address: those above Kubernetes' node ports.
pub const SOURCE_PORTS: RangeInclusive<u16> = 32_768..=u16::MAX;

/// Kubernetes' default range of NodePorts. A manifest may name any port, and must not take that of a host's program at 127.0.0.1.
const LOCALHOST_NODE_PORTS: RangeInclusive<u16> = 30_000..=32_767;
/// kube-proxy's health port. Cloud load balancers probe it for the Services without a `healthCheckNodePort`.
pub const NODE_HEALTH_PORT: u16 = 10_256;
/// Load balancers and DNS failover ask here whether this cluster should get a Service's outside users.
pub const SERVICE_HEALTH_PORT: u16 = 4_248;

/// Addresses that this node uses for clients outside the mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExternalAddresses {
    /// Its addresses on the underlay, which have the node ports.
    pub addresses: Vec<IpAddr>,
    /// SNAT addresses, so that replies come back here; at most one for each family. A family
    /// without one is not served.
    pub sources: Vec<IpAddr>,
    /// The ranges of its pods.
    pub pod_cidrs: Vec<IpNetwork>,
    /// When it does without SNAT.
    pub forwarding: Forwarding,
}

impl ExternalAddresses {
    /// The SNAT address for clients of a frontend of this family.
    fn source_for(&self, frontend: IpAddr) -> Option<IpAddr> {
        let mut sources = self.sources.iter().copied();
        sources.find(|ip| ip.is_ipv4() == frontend.is_ipv4())
    }
}

/// Contents of the eBPF maps for such ports and addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outside {
    /// The ports and addresses, each with its VIP.
    pub frontends: BTreeMap<FrontendKey, OutsideValue>,
    /// Numbers of the backend lists that have a table.
    pub lists: BTreeSet<u32>,
    /// Pages of the larger tables that the long ones among them have.
    pub pages: BTreeSet<BackendKey>,
    /// Clients that may use the restricted ones.
    pub source_ranges: BTreeSet<SourceRangeKey>,
    /// Frontends and source ranges for which the maps have no capacity.
    pub left_out: usize,
    /// The services whose external frontends or source ranges are among them.
    pub incomplete: BTreeSet<ServiceName>,
}

impl Outside {
    /// Repeats the NodePorts at 127.0.0.1 for the host's own sockets, as kube-proxy does. They take only the room that all else has left.
    pub fn add_localhost<'a>(
        &mut self,
        services: impl Iterator<Item = &'a ServiceDeclaration>,
        entrance: &ExternalAddresses,
    ) {
        let Some(own) = entrance.addresses.iter().find(|ip| ip.is_ipv4()) else {
            return;
        };
        for port in services.flat_map(|service| &service.node_ports) {
            let at = |ip| frontend_key(ip, port.node_port, port.protocol);
            if LOCALHOST_NODE_PORTS.contains(&port.node_port)
                && let Some(&value) = self.frontends.get(&at(*own))
                && self.frontends.len() < EXTERNAL_WANTED_MAX
            {
                let key = FrontendKey {
                    reserved: FRONTEND_HOST,
                    ..at(Ipv4Addr::LOCALHOST.into())
                };
                let frontend_tag = key.tag();
                self.frontends.insert(
                    key,
                    OutsideValue {
                        frontend_tag,
                        ..value
                    },
                );
            }
        }
    }

    /// Adds a frontend that leads to `service`, unless it is taken or the map is full.
    fn insert(&mut self, frontend: FrontendKey, service: FrontendKey, source: IpAddr, flags: u32) {
        if self.frontends.contains_key(&frontend) {
            return;
        }
        if self.frontends.len() >= EXTERNAL_WANTED_MAX {
            self.left_out += 1;
            return;
        }
        let value = OutsideValue {
            frontend_tag: frontend.tag(),
            service,
            source: address(source),
            flags,
        };
        self.frontends.insert(frontend, value);
    }

    /// Gives a list its table. Without one connections are spread by the number of backends.
    fn add_table(&mut self, tables: &Tables, frontend: &FrontendKey) {
        if let Some((list_id, list)) = tables.list_of(frontend)
            && list_id != LIST_ID_NONE
            && !list.is_empty()
            && self.lists.len() < MAGLEV_WANTED_MAX
        {
            self.lists.insert(list_id);
            let count = page_count(list);
            if count > 1 && self.pages.len() + count as usize <= PAGES_WANTED_MAX {
                self.pages
                    .extend((0..count).map(|slot| BackendKey { list_id, slot }));
            }
        }
    }
}

/// Returns the ports and addresses that services want, where the kernel holds `tables`. Of two services with the same
/// port or address, the first by name has it. If the maps overflow, the namespace that needs the most comes last.
#[must_use]
pub fn outside<'a>(
    services: impl Iterator<Item = (&'a ServiceName, &'a ServiceDeclaration)>,
    tables: &Tables,
    entrance: &ExternalAddresses,
) -> Outside {
    let mut services: Vec<_> = services.collect();
    services.sort_unstable_by_key(|(name, _)| *name);
    let mut owners = BTreeMap::new();
    let by_name = in_order(&services, tables, entrance, &mut owners);
    if by_name.left_out == 0 {
        return by_name;
    }
    let services = crate::fair::by_namespace(services, |&(name, of)| {
        let frontends = of.ports.len() * (of.addresses.len() + of.external_addresses.len())
            + of.node_ports.len();
        (&name.namespace, frontends + of.source_ranges.len())
    });
    in_order(&services, tables, entrance, &mut owners)
}

/// `owners` keeps the first claimant of each frontend, so that another order gives it to no other service.
fn in_order<'a>(
    services: &[(&'a ServiceName, &ServiceDeclaration)],
    tables: &Tables,
    entrance: &ExternalAddresses,
    owners: &mut BTreeMap<FrontendKey, &'a ServiceName>,
) -> Outside {
    let mut outside = Outside::default();
    let vips = services.iter().flat_map(|&(name, service)| {
        let addresses = service.addresses.iter();
        addresses.filter_map(move |vip| Some((name, service, *vip, entrance.source_for(*vip)?)))
    });
    for (name, service, vip, source) in vips.clone() {
        let left_out = outside.left_out;
        let restriction = outside.restrict(service, vip, entrance);
        for port in &service.ports {
            let inside = frontend_key(vip, port.port, port.protocol);
            let behind = FrontendKey {
                reserved: external_list(service),
                ..inside
            };
            let frontends = external_frontends(service, port, vip.is_ipv4(), restriction, entrance);
            for (frontend, flags) in &frontends {
                if *owners.entry(*frontend).or_insert(name) == name {
                    outside.insert(*frontend, behind, source, *flags);
                }
            }
            if service.affinity_seconds.is_some() {
                outside.add_table(tables, &inside);
            }
            if !frontends.is_empty() {
                outside.add_table(tables, &behind);
            }
            if !frontends.is_empty() && service.is_external_traffic_local {
                outside.add_table(tables, &local_key(service, vip, port));
            }
        }
        if outside.left_out > left_out {
            outside.incomplete.insert(name.clone());
        }
    }
    // VIPs go last: if the map is full, socket load balancing still serves them.
    for (_, service, vip, source) in vips {
        for port in &service.ports {
            let frontend = frontend_key(vip, port.port, port.protocol);
            outside.insert(frontend, frontend, source, OUTSIDE_FOREIGN);
        }
    }
    outside
}

/// Ports and addresses of a family by which external traffic reaches a port of a service, with `OUTSIDE_*` bits.
fn external_frontends(
    service: &ServiceDeclaration,
    port: &ServicePort,
    v4: bool,
    restriction: u32,
    entrance: &ExternalAddresses,
) -> Vec<(FrontendKey, u32)> {
    let local = if service.is_external_traffic_local {
        OUTSIDE_LOCAL
    } else {
        0
    };
    let is_port = |of: &&NodePort| (of.port, of.protocol) == (port.port, port.protocol);
    let of_nodes = service.node_ports.iter().find(is_port).map(|of| {
        let addresses = entrance.addresses.iter();
        addresses.map(|ip| (*ip, of.node_port, local))
    });
    let dsr = if entrance.forwarding.is_dsr(service, port.protocol) {
        OUTSIDE_DSR
    } else {
        0
    };
    let external = service.external_addresses.iter().map(|ip| {
        let is_own = entrance.addresses.contains(ip);
        let foreign = if is_own { 0 } else { OUTSIDE_FOREIGN | dsr };
        let is_restricted = service.restricted_addresses.contains(ip);
        (
            *ip,
            port.port,
            local | foreign | if is_restricted { restriction } else { 0 },
        )
    });
    let all = of_nodes.into_iter().flatten().chain(external);
    all.filter(|(ip, _, _)| ip.is_ipv4() == v4)
        .map(|(ip, number, flags)| (frontend_key(ip, number, port.protocol), flags))
        .collect()
}

/// Backends on this node, for a service that gives external traffic only those.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalBackends {
    /// The service.
    pub service: ServiceName,
    /// How many ready backends are here. Terminating ones still serve, but load balancers are to drain the node.
    pub count: usize,
}

/// Ports on which external load balancers ask whether to send anything for a service to this node.
#[must_use]
pub fn health_ports<'a>(
    services: impl Iterator<Item = (&'a ServiceName, &'a ServiceDeclaration)>,
    tables: &Tables,
) -> BTreeMap<u16, LocalBackends> {
    let mut ports = BTreeMap::new();
    for (name, service) in services.filter(|(_, service)| service.is_external_traffic_local) {
        let Some(health_port) = service.health_port else {
            continue;
        };
        let is_ready = |key: &FrontendKey| {
            tables
                .frontends
                .get(key)
                .is_some_and(|of| of.flags & FRONTEND_DRAINING == 0)
        };
        // A pod has an address of each family.
        let counts = service.addresses.iter().map(|vip| {
            let keys = service
                .ports
                .iter()
                .map(|port| local_key(service, *vip, port));
            let backends = keys
                .filter(is_ready)
                .flat_map(|key| tables.backends_of(&key));
            BTreeSet::from_iter(backends.map(|backend| backend.address)).len()
        });
        let backends = LocalBackends {
            service: name.clone(),
            count: counts.max().unwrap_or_default(),
        };
        ports.insert(health_port, backends);
    }
    ports
}

/// Returns the ports that connections of pods may get when they leave with one of this node's `addresses`. At a port of
/// a service, their answers would be taken for packets of clients. If services have some of [`SOURCE_PORTS`], the
/// result is the widest range from `least` on without any.
pub fn source_ports<'a>(
    services: impl Iterator<Item = &'a ServiceDeclaration>,
    addresses: &[IpAddr],
    least: u16,
) -> RangeInclusive<u16> {
    let mut taken = BTreeSet::new();
    for service in services {
        taken.extend(service.node_ports.iter().map(|of| of.node_port));
        let external = &service.external_addresses;
        if external.iter().any(|ip| addresses.contains(ip)) {
            taken.extend(service.ports.iter().map(|of| of.port));
        }
    }
    if taken.range(SOURCE_PORTS).next().is_none() {
        return SOURCE_PORTS;
    }
    let (mut widest, mut width) = (SOURCE_PORTS, 0);
    let mut first = least;
    for end in taken.range(first..).copied().chain([u16::MAX]) {
        let free = end.saturating_sub(first);
        if free > width {
            (widest, width) = (first..=end - 1, free);
        }
        first = end.saturating_add(1);
    }
    widest
}

/// Returns [`FrontendKey::reserved`] of the list behind NodePorts and external addresses. `internalTrafficPolicy` does not apply to them.
pub(crate) const fn external_list(service: &ServiceDeclaration) -> u8 {
    if service.is_internal_traffic_local {
        FRONTEND_EXTERNAL
    } else {
        0
    }
}

/// The frontend that has only the backends on this node.
fn local_key(service: &ServiceDeclaration, vip: IpAddr, port: &ServicePort) -> FrontendKey {
    FrontendKey {
        reserved: external_list(service) | FRONTEND_HERE,
        ..frontend_key(vip, port.port, port.protocol)
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf_abi::{
        BackendValue, FrontendValue, OUTSIDE_NOT_HOST, OUTSIDE_NOT_PODS, OUTSIDE_RESTRICTED,
        v4_mapped,
    };

    use super::*;
    use crate::lb::forwarding::Mode;
    use crate::records::{PROTOCOL_TCP, PROTOCOL_UDP};

    const VIRTUAL: [u8; 4] = [10, 96, 0, 7];
    const ROUTER: [u8; 4] = [10, 1, 1, 2];
    const NODE: [u8; 4] = [192, 0, 2, 1];
    const EXTERNAL: [u8; 4] = [203, 0, 113, 7];

    fn named(name: &str) -> ServiceName {
        ServiceName {
            namespace: "shop".into(),
            name: name.into(),
        }
    }

    fn entrance() -> ExternalAddresses {
        ExternalAddresses {
            addresses: vec![NODE.into(), "fd00::1".parse().unwrap()],
            sources: vec![ROUTER.into()],
            forwarding: Forwarding::default(),
            pod_cidrs: vec!["10.1.1.0/24".parse().unwrap()],
        }
    }

    fn frontend(ip: [u8; 4], port: u16, protocol: u8) -> FrontendKey {
        FrontendKey {
            address: v4_mapped(ip),
            port_be: port.to_be_bytes(),
            protocol,
            reserved: 0,
        }
    }

    /// Port 80 of TCP with node port 30,080, port 53 of UDP without, and an external address.
    fn service(virtual_address: [u8; 4]) -> ServiceDeclaration {
        let port = |port: u16, protocol| ServicePort {
            name: port.to_string().into(),
            protocol,
            port,
            target_port: 8_080,
        };
        ServiceDeclaration {
            addresses: vec![virtual_address.into()],
            ports: vec![port(80, PROTOCOL_TCP), port(53, PROTOCOL_UDP)],
            node_ports: vec![NodePort {
                node_port: 30_080,
                port: 80,
                protocol: PROTOCOL_TCP,
            }],
            external_addresses: vec![EXTERNAL.into()],
            ..ServiceDeclaration::default()
        }
    }

    fn closed(virtual_address: [u8; 4]) -> ServiceDeclaration {
        ServiceDeclaration {
            node_ports: Vec::new(),
            external_addresses: Vec::new(),
            ..service(virtual_address)
        }
    }

    /// The kernel has a backend for TCP in list 5, and one of this node in list 6.
    fn tables() -> Tables {
        let mut tables = Tables::default();
        for (list_id, reserved) in [(5, 0), (6, FRONTEND_HERE)] {
            let key = FrontendKey {
                reserved,
                ..frontend(VIRTUAL, 80, PROTOCOL_TCP)
            };
            let backend = BackendValue {
                frontend_tag: key.tag(),
                address: v4_mapped([10, 1, 1, 4]),
                port_be: 8_080_u16.to_be_bytes(),
                cluster_id: 1,
            };
            let value = FrontendValue {
                list_id,
                backend_count: 1,
                flags: 0,
            };
            tables.frontends.insert(key, value);
            tables.lists.insert(list_id, [backend].into());
        }
        tables
    }

    fn wanted(service: &ServiceDeclaration, entrance: &ExternalAddresses) -> Outside {
        let name = named("cart");
        outside([(&name, service)].into_iter(), &tables(), entrance)
    }

    #[test]
    fn node_ports_and_external_addresses_lead_to_the_virtual_address() {
        let found = wanted(&service(VIRTUAL), &entrance());
        let ways: Vec<_> = found
            .frontends
            .iter()
            .map(|(key, value)| (*key, value.service, value.flags))
            .collect();
        let (tcp, udp) = (
            frontend(VIRTUAL, 80, PROTOCOL_TCP),
            frontend(VIRTUAL, 53, PROTOCOL_UDP),
        );
        let mut expected = [
            (frontend(NODE, 30_080, PROTOCOL_TCP), tcp, 0),
            (frontend(EXTERNAL, 80, PROTOCOL_TCP), tcp, OUTSIDE_FOREIGN),
            (frontend(EXTERNAL, 53, PROTOCOL_UDP), udp, OUTSIDE_FOREIGN),
            (tcp, tcp, OUTSIDE_FOREIGN),
            (udp, udp, OUTSIDE_FOREIGN),
        ];
        expected.sort_unstable();
        assert_eq!(ways, expected);
        assert!(found.frontends.iter().all(
            |(key, value)| value.frontend_tag == key.tag() && value.source == v4_mapped(ROUTER)
        ));
        assert_eq!(found.lists, BTreeSet::from([5]));
    }

    #[test]
    fn only_node_ports_are_at_localhost_and_only_for_the_host() {
        let mut service = service(VIRTUAL);
        // It would take the port of the host's own resolver.
        service.node_ports.push(NodePort {
            node_port: 53,
            port: 53,
            protocol: PROTOCOL_UDP,
        });
        let mut found = wanted(&service, &entrance());
        let before = found.frontends.clone();
        found.add_localhost([&service].into_iter(), &entrance());
        found.frontends.retain(|key, _| !before.contains_key(key));
        let key = FrontendKey {
            reserved: FRONTEND_HOST,
            ..frontend([127, 0, 0, 1], 30_080, PROTOCOL_TCP)
        };
        let added = found
            .frontends
            .iter()
            .map(|(key, value)| (*key, value.frontend_tag, value.service));
        assert_eq!(
            Vec::from_iter(added),
            [(key, key.tag(), frontend(VIRTUAL, 80, PROTOCOL_TCP))]
        );
    }

    #[test]
    fn the_outside_gets_a_list_of_this_nodes_backends_where_it_is_to() {
        let service = ServiceDeclaration {
            is_external_traffic_local: true,
            health_port: Some(32_000),
            ..service(VIRTUAL)
        };
        let found = wanted(&service, &entrance());
        let flags = |ip, port| {
            let way = found.frontends.get(&frontend(ip, port, PROTOCOL_TCP));
            way.map(|value| value.flags)
        };
        assert_eq!(flags(NODE, 30_080), Some(OUTSIDE_LOCAL));
        assert_eq!(flags(EXTERNAL, 80), Some(OUTSIDE_LOCAL | OUTSIDE_FOREIGN));
        assert_eq!(flags(VIRTUAL, 80), Some(OUTSIDE_FOREIGN));
        assert_eq!(found.lists, BTreeSet::from([5, 6]));
        let name = named("cart");
        let asked = health_ports([(&name, &service)].into_iter(), &tables());
        assert_eq!(asked.get(&32_000).map(|backends| backends.count), Some(1));
        let none = health_ports([(&name, &service)].into_iter(), &Tables::default());
        assert_eq!(none.get(&32_000).map(|backends| backends.count), Some(0));
        let mut draining = tables();
        for key in Vec::from_iter(draining.frontends.keys().copied()) {
            let value = draining.frontends.get_mut(&key).unwrap();
            value.flags = FRONTEND_DRAINING;
        }
        assert_eq!(
            health_ports([(&name, &service)].into_iter(), &draining),
            none
        );
    }

    #[test]
    fn source_ranges_restrict_only_their_addresses_and_the_sockets_that_they_do_not_cover() {
        for (ranges, entries, sockets) in [
            (
                &["198.51.100.9/24", "198.51.100.0/24"][..],
                1,
                OUTSIDE_NOT_HOST | OUTSIDE_NOT_PODS,
            ),
            (&["10.1.1.0/25", "192.0.2.0/24"], 2, OUTSIDE_NOT_PODS),
            (&["10.0.0.0/8"], 1, OUTSIDE_NOT_HOST),
            (&["0.0.0.0/0"], 1, 0),
            (&["::/0"], 0, OUTSIDE_NOT_HOST | OUTSIDE_NOT_PODS),
        ] {
            let service = ServiceDeclaration {
                restricted_addresses: vec![EXTERNAL.into()],
                source_ranges: ranges.iter().map(|range| range.parse().unwrap()).collect(),
                ..service(VIRTUAL)
            };
            let found = wanted(&service, &entrance());
            let flags = |ip, port| found.frontends[&frontend(ip, port, PROTOCOL_TCP)].flags;
            assert_eq!(
                flags(EXTERNAL, 80),
                OUTSIDE_FOREIGN | OUTSIDE_RESTRICTED | sockets,
                "{ranges:?}"
            );
            assert_eq!(
                (flags(NODE, 30_080), flags(VIRTUAL, 80)),
                (0, OUTSIDE_FOREIGN)
            );
            assert_eq!(found.source_ranges.len(), entries, "{ranges:?}");
        }
    }

    #[test]
    fn mode_and_annotation_choose_dsr_for_external_addresses() {
        let both = [
            frontend(EXTERNAL, 53, PROTOCOL_UDP),
            frontend(EXTERNAL, 80, PROTOCOL_TCP),
        ];
        for (mode, by_annotation, annotation, expected, is_ignored) in [
            (Mode::Dsr, false, None, &both[..], false),
            (Mode::Hybrid, true, None, &both[1..], false),
            (Mode::Snat, true, Some("DSR"), &both, false),
            (Mode::Dsr, true, Some("snat"), &[], false),
            (Mode::Snat, false, Some("dsr"), &[], true),
            (Mode::Dsr, true, Some("direct"), &both, true),
        ] {
            let forwarding = Forwarding {
                mode,
                by_annotation,
            };
            let service = ServiceDeclaration {
                forwarding_mode: annotation.map(str::to_owned),
                ..service(VIRTUAL)
            };
            let mut found = wanted(
                &service,
                &ExternalAddresses {
                    forwarding,
                    ..entrance()
                },
            )
            .frontends;
            found.retain(|_, value| value.flags & OUTSIDE_DSR != 0);
            assert!(found.keys().eq(expected), "{forwarding:?} {annotation:?}");
            assert_eq!(forwarding.mode_of(&service).is_err(), is_ignored);
        }
    }

    #[test]
    fn of_two_services_the_first_by_name_has_a_port_in_whatever_order_they_come() {
        let (first, second) = (named("a"), named("b"));
        let (one, other) = (service(VIRTUAL), service([10, 96, 0, 8]));
        let services = [(&first, &one), (&second, &other)];
        let forwards = outside(services.into_iter(), &tables(), &entrance());
        let backwards = outside(services.into_iter().rev(), &tables(), &entrance());
        assert_eq!(forwards, backwards);
        let port = frontend(NODE, 30_080, PROTOCOL_TCP);
        let behind = forwards.frontends.get(&port).map(|way| way.service.address);
        assert_eq!(behind, Some(v4_mapped(VIRTUAL)));
    }

    #[test]
    fn tables_are_for_what_the_outside_reaches_and_for_clients_that_keep_their_backend() {
        let closed = closed(VIRTUAL);
        let found = wanted(&closed, &entrance());
        assert_eq!((found.frontends.len(), found.lists.len()), (2, 0));
        let sticky = ServiceDeclaration {
            affinity_seconds: Some(10),
            ..closed
        };
        assert_eq!(wanted(&sticky, &entrance()).lists, BTreeSet::from([5]));
    }

    #[test]
    fn connections_of_pods_leave_from_ports_that_no_service_has() {
        let ports = |node_ports: &[u16], external: [u8; 4]| {
            let of = |node_port: &u16| NodePort {
                node_port: *node_port,
                port: 80,
                protocol: PROTOCOL_UDP,
            };
            let mut service = ServiceDeclaration {
                node_ports: node_ports.iter().map(of).collect(),
                external_addresses: vec![external.into()],
                ..service(VIRTUAL)
            };
            service.ports[0].port = 50_000;
            source_ports([&service].into_iter(), &[NODE.into()], UNPRIVILEGED_FIRST)
        };
        assert_eq!(ports(&[30_000, 32_767], EXTERNAL), SOURCE_PORTS);
        assert_eq!(ports(&[80, 40_000], EXTERNAL), 1_024..=39_999);
        assert_eq!(ports(&[10_000, 40_000], EXTERNAL), 10_001..=39_999);
        assert_eq!(ports(&[1_024, 33_000], EXTERNAL), 33_001..=65_534);
        assert_eq!(ports(&[65_535], EXTERNAL), 1_024..=65_534);
        // The node itself has the address.
        assert_eq!(ports(&[30_000], NODE), 1_024..=29_999);
        let all: Vec<u16> = (0..=u16::MAX).collect();
        assert_eq!(ports(&all, EXTERNAL), SOURCE_PORTS);
    }

    #[test]
    fn nothing_is_served_that_has_no_way_back() {
        let unknown = ExternalAddresses {
            sources: Vec::new(),
            ..entrance()
        };
        assert_eq!(wanted(&service(VIRTUAL), &unknown), Outside::default());
    }
}

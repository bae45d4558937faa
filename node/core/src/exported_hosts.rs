//! Hosts without an agent that this cluster exports. Other clusters connect to a port of a node's router address, and DNAT leads there.
//!
//! Every node forwards, so connections last when the choice of nodes changes. Only a few nodes check each host, and other clusters
//! use those that find it ready. A port is open only to the [senders] that the PeerViews and the host's policies admit.

pub mod senders;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use clustermesh_api::manifest::{ExportedHost, ExportedPort, Protocol};
use clustermesh_nftables::End::{Destination, Source};
use clustermesh_nftables::Protocol::{Tcp, Udp};
use clustermesh_nftables::{Chain, Hook, Ip, Rule, Table, TableId};
use ipnetwork::IpNetwork;

use crate::endpoints::readiness::{Job, Look, Target, Wanted};
use crate::hashes::weight;
use crate::records::{DeclaredCheck, NodeRecord, PROTOCOL_TCP, PROTOCOL_UDP, ServiceDeclaration};
use senders::Senders;

/// Nodes that check one host, and so carry its connections.
pub const CARRIERS: usize = 3;
/// Before the DNAT of other programs (-100), such as that of a hostPort with the same number.
const PRIORITY: i32 = -105;
/// The agent's devices, by which the mesh's packets reach the host.
const OWN_DEVICES: &str = "cm_*";

/// The nodes of the mesh, as far as exported hosts depend on them.
#[derive(Clone, Debug, Default)]
pub struct Nodes<'a> {
    /// This node's name.
    pub own: &'a str,
    /// Its router addresses.
    pub routers: &'a [IpAddr],
    /// The other living nodes of this cluster that export hosts.
    pub others: Vec<(&'a str, &'a NodeRecord)>,
    /// The addresses of all clusters' nodes and pods.
    pub mesh: BTreeSet<IpNetwork>,
}

impl Nodes<'_> {
    /// Rendezvous hashing: all nodes agree without a message, and a node that leaves is replaced alone.
    fn is_carrier(&self, host: IpAddr) -> bool {
        let own = (weight(self.own, host), self.own);
        let before = self.others.iter().filter(|(name, record)| {
            (weight(name, host), *name) > own && router_for(&record.routers, host).is_some()
        });
        before.take(CARRIERS).count() < CARRIERS
    }
}

fn router_for(routers: &[IpAddr], host: IpAddr) -> Option<IpAddr> {
    routers
        .iter()
        .copied()
        .find(|router| router.is_ipv4() == host.is_ipv4())
}

pub(crate) const fn protocol_number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => PROTOCOL_TCP,
        Protocol::Udp => PROTOCOL_UDP,
    }
}

/// The work of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exports {
    /// The host behind each port of a router address.
    pub forwarded: BTreeMap<Target, SocketAddr>,
    /// The checks of this node. A target has the host's address and the router's port, so that no two Services share one.
    pub checked: Wanted,
    /// Ports that this node would check, if their host were not a node or pod of the mesh.
    pub refused: BTreeSet<Target>,
    /// The hosts within this cluster's pod networks, and whether a pod has that address.
    pub among_pods: BTreeMap<IpAddr, bool>,
    /// The ports of the router addresses, by who may use them.
    pub open_to: BTreeMap<Senders, BTreeSet<u16>>,
    /// The identities whose pods are listed there one by one.
    pub named: HashSet<u32>,
}

impl Exports {
    /// Decides it for the declared Services.
    #[must_use]
    pub fn new<'a>(
        services: impl Iterator<Item = &'a ServiceDeclaration>,
        nodes: &Nodes<'_>,
    ) -> Self {
        let mut exports = Self::default();
        for service in services {
            for host in &service.exported_hosts {
                exports.add(service, host, nodes);
            }
        }
        exports
    }

    fn add(&mut self, service: &ServiceDeclaration, host: &ExportedHost, nodes: &Nodes<'_>) {
        let Some(router) = router_for(nodes.routers, host.address) else {
            return;
        };
        let is_of_mesh = nodes.mesh.iter().any(|range| range.contains(host.address));
        let is_carrier = nodes.is_carrier(host.address);
        for port in &host.ports {
            let at = |address| Target {
                address,
                port: port.router_port,
                protocol: protocol_number(port.protocol),
            };
            if is_of_mesh {
                self.refused.extend(is_carrier.then(|| at(router)));
                continue;
            }
            self.forwarded
                .insert(at(router), SocketAddr::new(host.address, port.port));
            if is_carrier {
                self.checked
                    .insert(at(host.address), jobs(service, host, port));
            }
        }
    }

    /// Whether a sender may use a port of a router address.
    #[must_use]
    pub fn admits(&self, sender: IpAddr, port: u16) -> bool {
        let mut groups = self.open_to.iter();
        groups.any(|(senders, ports)| ports.contains(&port) && senders::has(senders, sender))
    }

    /// `None` if there is nothing to forward. The masquerade table gives these connections the node's address.
    ///
    /// This cluster's pods and VMs get no DNAT, because their egress policies may allow nodes and deny the host.
    #[must_use]
    pub fn table(&self, id: TableId) -> Option<Table> {
        let ports = self.forwarded.iter().map(|(at, host)| {
            let protocol = if at.protocol == PROTOCOL_UDP {
                Udp
            } else {
                Tcp
            };
            Rule::new()
                .address(Destination, at.address)
                .ports(&[protocol], Destination, &[at.port])
                .dnat(*host)
        });
        let routers = BTreeSet::from_iter(self.forwarded.keys().map(|at| at.address));
        let arriving = routers.iter().flat_map(|router| {
            self.open_to.iter().map(|(senders, ports)| {
                Rule::new()
                    .iif(OWN_DEVICES)
                    .address(Destination, *router)
                    .ports(
                        &[Tcp, Udp],
                        Destination,
                        &Vec::from_iter(ports.iter().copied()),
                    )
                    .address_in(Source, Ip::of(*router), senders.iter().copied())
                    .goto("hosts")
            })
        });
        (!routers.is_empty()).then(|| Table {
            id,
            sets: Vec::new(),
            chains: vec![
                Chain::regular("hosts").with(ports),
                Chain::nat("arriving", Hook::Prerouting, PRIORITY).with(arriving),
            ],
        })
    }
}

/// The checks on which one port of a host depends.
fn jobs(service: &ServiceDeclaration, host: &ExportedHost, port: &ExportedPort) -> BTreeSet<Job> {
    let tcp_ports = || {
        host.ports
            .iter()
            .filter(|port| port.protocol == Protocol::Tcp)
    };
    // A check names the `targetPort`, and each host has its own number for that.
    let declared = service.checks.iter().map(|check| {
        let mut ports = service.ports.iter();
        let named =
            ports.find(|port| (port.protocol, port.target_port) == (PROTOCOL_TCP, check.port));
        let given = named.and_then(|named| tcp_ports().find(|port| *port.name == *named.name));
        Look::Declared(Arc::new(DeclaredCheck {
            port: given.map_or(check.port, |given| given.port),
            ..DeclaredCheck::clone(check)
        }))
    });
    let mut looks: Vec<Look> = declared.collect();
    if looks.is_empty() {
        // A dead host refuses no datagram.
        let witness = tcp_ports()
            .next()
            .filter(|_| port.protocol == Protocol::Udp);
        looks.extend([port].into_iter().chain(witness).map(|port| Look::Port {
            port: port.port,
            protocol: protocol_number(port.protocol),
        }));
    }
    let address = host.address;
    looks
        .into_iter()
        .map(|look| Job { address, look })
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::records::{Question, ServicePort};

    const ROUTER: [IpAddr; 1] = [IpAddr::V4(std::net::Ipv4Addr::new(10, 1, 0, 1))];

    fn service(host: IpAddr) -> ServiceDeclaration {
        let port = |name: &str, protocol, router_port| ExportedPort {
            name: name.to_owned(),
            protocol,
            port: 5353,
            router_port,
        };
        ServiceDeclaration {
            ports: vec![ServicePort {
                name: "t".into(),
                protocol: PROTOCOL_TCP,
                port: 53,
                target_port: 53,
            }],
            exported_hosts: vec![ExportedHost {
                address: host,
                ports: vec![
                    port("t", Protocol::Tcp, 20_001),
                    port("u", Protocol::Udp, 20_002),
                ],
                terminating: false,
            }],
            ..ServiceDeclaration::default()
        }
    }

    fn alone() -> Nodes<'static> {
        Nodes {
            routers: &ROUTER,
            ..Nodes::default()
        }
    }

    #[test]
    fn a_host_that_has_become_a_node_is_neither_forwarded_to_nor_probed() {
        let (host, mut nodes) = (IpAddr::from([192, 0, 2, 9]), alone());
        assert_eq!(
            Exports::new([service(host)].iter(), &nodes).forwarded.len(),
            2
        );
        nodes.mesh.insert(host.into());
        let found = Exports::new([service(host)].iter(), &nodes);
        assert!(found.checked.is_empty() && found.table(TableId::inet("t")).is_none());
        assert_eq!(found.refused.len(), 2);
    }

    #[test]
    fn checks_go_to_the_hosts_own_port_and_udp_depends_on_tcp() {
        let mut service = service(IpAddr::from([192, 0, 2, 9]));
        let looks = |service: &ServiceDeclaration| {
            let mut found = Exports::new([service].into_iter(), &alone());
            let (_, of_udp) = found.checked.pop_last().unwrap();
            Vec::from_iter(of_udp.into_iter().map(|job| job.look))
        };
        let bare = |protocol| Look::Port {
            port: 5353,
            protocol,
        };
        assert_eq!(looks(&service), [bare(PROTOCOL_TCP), bare(PROTOCOL_UDP)]);
        let check = |port| {
            Arc::new(DeclaredCheck {
                port,
                question: Question::Tcp,
                interval_ms: None,
                timeout_ms: 1_000,
            })
        };
        service.checks = vec![check(53), check(9_000)];
        assert_eq!(
            looks(&service),
            [check(5353), check(9_000)].map(Look::Declared)
        );
    }

    proptest! {
        #[test]
        fn all_nodes_forward_and_a_few_check_and_the_loss_of_one_moves_no_other(count in 2..12_usize, host: [u8; 4]) {
            let services = [service(host.into())];
            let record = NodeRecord { routers: ROUTER.into(), ..NodeRecord::default() };
            let carriers = |names: &[String]| -> BTreeSet<String> {
                let carries = |own: &&String| {
                    let others = names.iter().filter(|name| name != own).map(|name| (name.as_str(), &record));
                    let nodes = Nodes { own: own.as_str(), routers: &ROUTER, others: others.collect(), mesh: BTreeSet::new() };
                    let found = Exports::new(services.iter(), &nodes);
                    assert_eq!(found.forwarded.len(), 2);
                    !found.checked.is_empty()
                };
                names.iter().filter(carries).cloned().collect()
            };
            let names = Vec::from_iter((0..count).map(|number| format!("n{number}")));
            let (before, after) = (carriers(&names), carriers(&names[1..]));
            prop_assert_eq!((before.len(), after.len()), (count.min(CARRIERS), (count - 1).min(CARRIERS)));
            prop_assert!(before.difference(&after).all(|gone| *gone == names[0]));
        }
    }
}

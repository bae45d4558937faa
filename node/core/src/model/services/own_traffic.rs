//! The traffic of Services, BGP and egress gateways that a host policy need not name.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use clustermesh_api::manifest::{ListenerProtocol, PolicyProtocol, PolicyType, StoredManifest};
use clustermesh_ebpf_abi::{INGRESS_MARK, MARK_MASK, PROBE_MARK};
use clustermesh_nftables::End::{Destination, Source};
use clustermesh_nftables::Protocol::{Tcp, Udp};
use clustermesh_nftables::{Rule, tcp};

use super::{Model, OWN};
use crate::lb::external::{NODE_HEALTH_PORT, SERVICE_HEALTH_PORT};
use crate::policy::OwnTraffic;
use crate::records::ServiceDeclaration;

/// Single-hop and multihop (RFC 5881, RFC 5883).
const BFD_PORTS: [u16; 2] = [3_784, 4_784];

impl Model {
    /// That traffic of this node. The mesh's packets come by `pod_devices`. With `has_health_port`, the agent answers at [`NODE_HEALTH_PORT`].
    #[must_use]
    pub fn own_traffic(&self, pod_devices: &str, has_health_port: bool) -> OwnTraffic {
        let mut traffic = self.traffic_of_services(pod_devices, has_health_port);
        let is_shared = |of: &ServiceDeclaration| of.global || of.import.is_some();
        traffic.shared_ports = self.backend_ports(is_shared);
        traffic.shared_ports.extend(self.gateway_ports());
        traffic.local_ports = self.backend_ports(|of| !is_shared(of));
        let OwnTraffic { coming, going, .. } = &mut traffic;
        going.extend([
            Rule::new().mark(MARK_MASK, &[PROBE_MARK]),
            // The policies of gateways and backends judge these.
            Rule::new()
                .oif(pod_devices)
                .mark(MARK_MASK, &[INGRESS_MARK]),
        ]);
        let to = |at: SocketAddr| {
            Rule::new()
                .address(Destination, at.ip())
                .ports(&[Tcp], Destination, &[at.port()])
        };
        for neighbor in self
            .bgp_neighbors(&[], &BTreeSet::new())
            .into_values()
            .flatten()
        {
            let router = neighbor.settings.address;
            let at = |end| Rule::new().address(end, router.ip());
            going.push(to(router));
            // The session may be older than conntrack, which then takes the router for its client. Such packets are no SYNs.
            coming.push(
                at(Source)
                    .tcp_flags(tcp::SYN, 0)
                    .ports(&[Tcp], Source, &[router.port()]),
            );
            if neighbor.bfd.is_some() {
                coming.push(at(Source).ports(&[Udp], Destination, &BFD_PORTS));
                going.push(at(Destination).ports(&[Udp], Destination, &BFD_PORTS));
            }
        }
        let own = (&*self.settings.cluster, &*self.settings.node);
        for policy in self.egress_policies().values() {
            if policy
                .status
                .gateways
                .iter()
                .any(|of| (&*of.cluster, &*of.node) == own)
            {
                going.extend(policy.object.spec.checks.iter().copied().map(to));
            }
        }
        traffic
    }

    /// Names the gateways' listeners on this node that its host policies close to external clients.
    #[must_use]
    pub fn closed_listeners(&self, replaces_kube_proxy: bool) -> Vec<String> {
        let (cluster, node) = (&*self.settings.cluster, &*self.settings.node);
        let mut warnings = Vec::new();
        for record in self.routing_records() {
            let StoredManifest::ProxyGateway(gateway) = &**record else {
                continue;
            };
            if !gateway.spec.nodes.iter().any(|of| of == node) {
                continue;
            }
            for listener in &gateway.spec.listeners {
                // The clients of its Service need no rule.
                if replaces_kube_proxy && listener.host_port.is_some() {
                    continue;
                }
                let port = listener.host_port.unwrap_or(listener.port);
                let protocol = match listener.protocol {
                    ListenerProtocol::Udp => PolicyProtocol::Udp,
                    _ => PolicyProtocol::Tcp,
                };
                if self.policies().closes_port(cluster, node, protocol, port) {
                    let (namespace, name) = (&gateway.metadata.namespace, &gateway.metadata.name);
                    warnings.push(format!(
                        "host policies admit no external client at port {port} of gateway {namespace}/{name}. Allow it, unless clients come by \
                         the kube-proxy replacement"
                    ));
                }
            }
        }
        warnings
    }

    /// Names the deny rules of this node's host policies that the clients of a Service escape.
    #[must_use]
    pub fn denials_lost_by_snat(&self) -> Vec<String> {
        let (cluster, node) = (&*self.settings.cluster, &*self.settings.node);
        if !self
            .policies()
            .has_host_policy(cluster, node, PolicyType::Ingress)
        {
            return Vec::new();
        }
        let mut warnings = BTreeSet::new();
        for (protocol, port) in self.served_ports(|of| !of.is_external_traffic_local) {
            for policy in self
                .policies()
                .denials_lost_by_snat(cluster, node, protocol, port)
            {
                warnings.insert(format!(
                    "a deny rule of {policy} misses the clients that reach port {port} of this host by a NodePort or an external address. \
                     SNAT hides them. Give the Service externalTrafficPolicy: Local"
                ));
            }
        }
        warnings.into_iter().collect()
    }

    /// Protocols and ports at which this host is a backend of such Services with NodePorts or external addresses.
    fn served_ports(&self, which: impl Fn(&ServiceDeclaration) -> bool) -> BTreeSet<(u8, u16)> {
        self.backend_ports(|of| {
            !(of.node_ports.is_empty() && of.external_addresses.is_empty()) && which(of)
        })
    }

    /// Protocols and ports that the gateways on this node bind.
    fn gateway_ports(&self) -> impl Iterator<Item = (u8, u16)> {
        let gateways = self.routing_records().filter_map(|record| match &**record {
            StoredManifest::ProxyGateway(gateway) => Some(&gateway.spec),
            _ => None,
        });
        let own = gateways.filter(|spec| spec.nodes.iter().any(|of| **of == *self.settings.node));
        own.flat_map(|spec| &spec.listeners).map(|listener| {
            let protocol = match listener.protocol {
                ListenerProtocol::Udp => Udp,
                _ => Tcp,
            };
            (protocol as u8, listener.bound_port())
        })
    }

    /// Protocols and ports at which this host is a backend of such Services.
    fn backend_ports(&self, which: impl Fn(&ServiceDeclaration) -> bool) -> BTreeSet<(u8, u16)> {
        let own = self.nodes.get(OWN, &self.settings.node);
        let mut served = BTreeSet::new();
        for (service, _) in self.services.declarations().filter(|(_, of)| which(of)) {
            let origins = service.origins.iter().filter(|of| of.source == OWN);
            for group in origins.flat_map(|of| of.groups.iter()) {
                if group
                    .endpoints
                    .iter()
                    .any(|of| own.is_some_and(|own| own.record.underlay.contains(&of.address)))
                {
                    served.extend(group.ports.iter().map(|of| (of.protocol, of.port)));
                }
            }
        }
        served
    }

    /// Health checks of load balancers, and the clients of other nodes' NodePorts whose backend is this host.
    fn traffic_of_services(&self, pod_devices: &str, has_health_port: bool) -> OwnTraffic {
        let declarations = self.services.declarations();
        let health_ports = declarations.filter_map(|(_, declared)| {
            let of_node =
                (has_health_port && !declared.node_ports.is_empty()).then_some(NODE_HEALTH_PORT);
            declared.health_port.or(of_node)
        });
        let health_ports =
            health_ports.chain(self.publishes_health().then_some(SERVICE_HEALTH_PORT));
        let health_ports = Vec::from_iter(BTreeSet::from_iter(health_ports));
        let served = self.served_ports(|_| true);
        let mut traffic = OwnTraffic {
            coming: vec![Rule::new().ports(&[Tcp], Destination, &health_ports)],
            ..OwnTraffic::default()
        };
        for protocol in [Tcp, Udp] {
            let ports = Vec::from_iter(
                served
                    .iter()
                    .filter(|of| of.0 == protocol as u8)
                    .map(|of| of.1),
            );
            if !ports.is_empty() {
                traffic.add_node_ports(pod_devices, protocol, &ports);
            }
        }
        traffic
    }
}

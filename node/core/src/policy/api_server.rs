//! Cilium's entity `kube-apiserver`. It has no identity in the kernel, so rules mean its addresses, inside or outside the mesh.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use clustermesh_api::manifest::{CiliumSide, PolicyType};

use super::PolicyRecords;
use super::compile::{KnownPort, Rule};
use super::names::API_SERVER_NAME;

impl PolicyRecords {
    /// Rules with the ports of `rule`, for the API server of `cluster`.
    pub(super) fn rules_for_api_server(
        &self,
        side: &CiliumSide<'_>,
        rule: &Rule,
        cluster: Option<&str>,
    ) -> Vec<Rule> {
        if side.direction == PolicyType::Ingress {
            return vec![rule.for_addresses(self.senders_of_api_server(cluster, side.is_deny))];
        }
        let mut to_server = rule.for_addresses(self.names.of(API_SERVER_NAME));
        to_server.is_implied = !side.names_api_server();
        let mut rules = vec![to_server];
        // A connection that kube-proxy serves has the Service's port, and must not escape a denial of the backend's.
        for known in self.ports_of_api_server().filter(|_| side.is_deny) {
            let backends = || known.backends.iter();
            if backends().any(|backend| rule.has_port(known.protocol, backend.port())) {
                let all = self.names.of(API_SERVER_NAME);
                let in_front = all.filter(|ip| backends().all(|backend| backend.ip() != *ip));
                rules.push(
                    rule.for_addresses(in_front)
                        .at_port(known.protocol, known.port),
                );
            }
        }
        rules
    }

    /// The addresses from which the API server of `cluster` connects.
    pub(super) fn senders_of_api_server(
        &self,
        cluster: Option<&str>,
        is_deny: bool,
    ) -> BTreeSet<IpAddr> {
        // A ClusterIP never sends, and a load balancer may send for others.
        let backends = self.ports_of_api_server().flat_map(|port| &port.backends);
        let mut senders: BTreeSet<IpAddr> = backends.map(SocketAddr::ip).collect();
        let of_nodes = self.addresses_of_hosts(cluster, &senders, is_deny);
        senders.extend(of_nodes);
        senders
    }

    fn ports_of_api_server(&self) -> impl Iterator<Item = &KnownPort> {
        self.ports.iter().filter(|port| port.is_api_server)
    }
}

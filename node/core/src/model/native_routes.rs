//! A pair leaves the tunnel for native routing only after a probe has shown that the network routes its pod CIDRs.
//!
//! As for the [other settings](super::pairs), the node map remembers the pair's old way. A pair without one has nothing to lose.

use std::collections::BTreeSet;
use std::net::IpAddr;

use clustermesh_ebpf_abi::{NODE_DIRECT, NODE_ENCRYPTED, NODE_WITHHELD};

use super::sources::SourceId;
use super::{Model, Protection};
use crate::health::reachability::NodeName;
use crate::records::NodeRecord;
use crate::shared::Shared;

impl Model {
    /// Whether packets to the node do without the tunnel.
    pub(super) fn sends_directly(&self, source: SourceId, name: &str, record: &NodeRecord) -> bool {
        self.agrees_on_direct(record) && !self.awaits_route(source, name, record)
    }

    /// WireGuard needs no routes to pods, and so proves none. A node that publishes no settings may not accept the tunnel.
    fn awaits_route(&self, source: SourceId, name: &str, record: &NodeRecord) -> bool {
        let is_unproven =
            |flags| flags & (NODE_DIRECT | NODE_ENCRYPTED | NODE_WITHHELD) != NODE_DIRECT;
        record.sending.is_some()
            && self.kernel_flags(source, record).is_some_and(is_unproven)
            && self.protection(source, name, record) == Protection::Clear
            && !self.route_probes(record).is_empty()
            && !self.has_proven_route(source, name, record)
    }

    /// Only the tunnel follows routes through a VPN device, so an answer by that way proves nothing.
    fn has_proven_route(&self, source: SourceId, name: &str, record: &NodeRecord) -> bool {
        let name = NodeName::new(self.sources.name(source), name);
        self.nodes.proven_routes.contains(&name)
            && self
                .path_to(record)
                .is_some_and(|(endpoint, _)| !self.nodes.vpn_routes.contains_key(&endpoint))
    }

    /// One address of each family that would leave the tunnel. IPv6 cannot have an IPv4 next hop.
    fn route_probes(&self, record: &NodeRecord) -> Vec<IpAddr> {
        let addresses = || record.health.iter().chain(&record.routers).copied();
        let is_over_ipv6 = self
            .path_to(record)
            .is_some_and(|(endpoint, _)| endpoint.is_ipv6());
        let v6 = addresses().find(|address| is_over_ipv6 && address.is_ipv6());
        addresses()
            .find(IpAddr::is_ipv4)
            .into_iter()
            .chain(v6)
            .collect()
    }

    /// The nodes that stay in the tunnel until these addresses have answered a natively routed probe.
    #[must_use]
    pub fn awaited_routes(&self) -> Vec<(NodeName, Vec<IpAddr>)> {
        let is_tunnelled = |index| {
            self.wanted
                .nodes
                .get(&index)
                .is_some_and(|node| node.flags & NODE_DIRECT == 0)
        };
        self.remote_nodes()
            .filter(|node| self.agrees_on_direct(node.record) && is_tunnelled(node.index))
            .map(|node| {
                (
                    NodeName::new(node.cluster, node.name),
                    self.route_probes(node.record),
                )
            })
            .collect()
    }

    pub(super) fn set_proven_routes(&mut self, nodes: BTreeSet<NodeName>) {
        let named = nodes
            .iter()
            .filter_map(|name| Some((self.sources.find(&name.cluster)?, name.node.clone())));
        let named = named.collect();
        self.nodes.proven_routes = Shared::new(nodes);
        self.renew_named(named);
    }
}

//! This node's BGP sessions and their routes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use clustermesh_api::bgp::{DRAIN_LABEL, Drain, Neighbor};
use clustermesh_api::manifest::{
    BgpAdvertisement, BgpNeighborSpec, BgpRouteKind, DEFAULT_NAMESPACE,
};
use ipnetwork::IpNetwork;

use super::{Model, OWN, selects};
use crate::announce::Vip;
use crate::announce::bgp::{MissingPassword, Routes, prefix_of, settings};
use crate::records::NodeRecord;
use crate::srv6::Locator;

pub(super) fn is_drained(node: &NodeRecord) -> bool {
    node.labels.get(DRAIN_LABEL).is_some()
}

impl Model {
    /// This node's BGP sessions, by the names of their neighbors. It serves the addresses `served`, and has `held` on its devices.
    #[must_use]
    pub fn bgp_neighbors(
        &self,
        served: &[Vip],
        held: &BTreeSet<IpAddr>,
    ) -> BTreeMap<String, Result<Neighbor, MissingPassword>> {
        let own = &*self.settings.node;
        let Some(node) = self
            .nodes
            .get(OWN, own)
            .map(|node| &*node.record)
            .filter(|node| self.may_announce(own, node))
        else {
            return BTreeMap::new();
        };
        let others = is_drained(node).then(|| self.undrained_advertisements());
        let drain = |vip: &Vip| {
            let takes_over = |(of, nodes): &(BgpAdvertisement, Vec<&str>)| {
                prefix_of(of, vip).is_some() && nodes.iter().any(|name| vip.nodes.contains(*name))
            };
            match &others {
                _ if vip.is_draining => Drain::Withdraw,
                None => Drain::No,
                Some(others) if others.iter().any(takes_over) => Drain::Withdraw,
                Some(_) => Drain::Deprefer,
            }
        };
        let vips = served
            .iter()
            .filter(|vip| vip.is_bgp && vip.nodes.contains(own));
        let vips = Vec::from_iter(vips.map(|vip| (vip, drain(vip))));
        let egress = Vec::from_iter(
            self.bgp_egress_addresses()
                .intersection(held)
                .copied()
                .map(IpNetwork::from),
        );
        let locator = self.recorded_locator();
        let pods = Vec::from_iter(
            node.pod_cidrs
                .iter()
                .copied()
                .chain(locator.map(Locator::prefix)),
        );
        let session = |spec: &BgpNeighborSpec| {
            let mut settings = settings(spec, own, node)?;
            settings.srv6 = self.nodes.srv6_block.is_some();
            if let Some(name) = spec
                .password_secret
                .as_ref()
                .map(|of| of.resolve(DEFAULT_NAMESPACE))
            {
                let Some(password) = self.announced.passwords.get(&name) else {
                    return Some(Err(MissingPassword(name)));
                };
                settings.transport.password = Some(password.clone());
            }
            let mut routes = Routes::default();
            for of in spec
                .advertised()
                .iter()
                .filter(|of| selects(of.node_selector.as_ref(), own, node))
            {
                // No other node can take over a pod CIDR, and an egress address moves with its gateway.
                let fixed = |prefix: &IpNetwork| (*prefix, Drain::No);
                match of.kind {
                    BgpRouteKind::PodCidr => routes.add(of, pods.iter().map(fixed)),
                    BgpRouteKind::EgressIp => routes.add(of, egress.iter().map(fixed)),
                    BgpRouteKind::LoadBalancerIp | BgpRouteKind::ExternalIp => routes.add(
                        of,
                        vips.iter()
                            .filter_map(|(vip, drain)| Some((prefix_of(of, vip)?, *drain))),
                    ),
                }
            }
            if let Some(locator) = locator {
                routes.add_sids(locator, &node.pod_cidrs);
            }
            Some(Ok(routes.into_neighbor(spec, settings)))
        };
        let selected = self
            .announced
            .neighbors
            .iter()
            .filter(|(_, spec)| selects(spec.node_selector.as_ref(), own, node));
        // A router takes one session from each address, and two would end each other.
        let mut taken = BTreeSet::new();
        selected
            .filter(|(_, spec)| {
                taken.insert((spec.socket_address(), spec.local_asn, spec.source_address))
            })
            .filter_map(|(name, spec)| Some((name.clone(), session(spec)?)))
            .collect()
    }

    /// All advertisements, each with its live nodes that are not drained.
    fn undrained_advertisements(&self) -> Vec<(BgpAdvertisement, Vec<&str>)> {
        let mut all = Vec::new();
        for spec in self.announced.neighbors.values() {
            for of in spec.advertised() {
                let nodes = self.own_nodes().filter(|(name, node)| {
                    // A VM gets no passwords, so such a session never comes up.
                    (spec.password_secret.is_none() || node.machine_key.is_none())
                        && !is_drained(node)
                        && !self.dead_nodes.contains(self.sources.name(OWN), name)
                        && selects(spec.node_selector.as_ref(), name, node)
                        && selects(of.node_selector.as_ref(), name, node)
                });
                let nodes = nodes.map(|(name, _)| name).collect();
                all.push((of, nodes));
            }
        }
        all
    }

    /// The addresses that egress policies give this node, if a neighbor wants such routes.
    #[must_use]
    pub fn bgp_egress_addresses(&self) -> BTreeSet<IpAddr> {
        let mut advertised = self
            .announced
            .neighbors
            .values()
            .flat_map(|spec| spec.advertised());
        if !advertised.any(|of| of.kind == BgpRouteKind::EgressIp) {
            return BTreeSet::new();
        }
        let gateways = self
            .egress_policies()
            .values()
            .flat_map(|policy| &policy.status.gateways);
        let own = gateways
            .filter(|of| of.cluster == self.sources.name(OWN) && *of.node == *self.settings.node);
        own.flat_map(|of| &of.addresses).copied().collect()
    }

    /// The pod CIDRs of all nodes of the mesh.
    pub fn all_pod_cidrs(&self) -> impl Iterator<Item = IpNetwork> {
        self.nodes
            .by_name
            .values()
            .flat_map(|node| &node.record.pod_cidrs)
            .copied()
    }
}

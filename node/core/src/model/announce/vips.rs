//! Chooses the nodes that announce each address of a Service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_api::manifest::{
    Anycast, L2Announcement, LoadBalancerIpSpec, LoadBalancerPoolSpec,
};
use ipnetwork::IpNetwork;

use super::{Model, OWN, selects};
use crate::announce::Vip;
use crate::records::{NodeRecord, PROTOCOL_TCP, PROTOCOL_UDP, ServiceName};

const PROTOCOLS: [(&str, u8); 3] = [("TCP", PROTOCOL_TCP), ("UDP", PROTOCOL_UDP), ("SCTP", 132)];

type Nodes = Arc<BTreeSet<Box<str>>>;
/// A Service that has an address.
type Holder<'a> = (&'a ServiceName, &'a LoadBalancerIpSpec);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Route {
    Announced,
    Draining,
    Withdrawn,
}

pub(super) fn is_in_pool(pool: &LoadBalancerPoolSpec, name: &str, node: &NodeRecord) -> bool {
    (pool.vms || node.machine_key.is_none()) && selects(pool.node_selector.as_ref(), name, node)
}

fn ports(claim: &LoadBalancerIpSpec) -> Vec<(u8, u16)> {
    let all = PROTOCOLS.iter().flat_map(|(name, number)| {
        let ports = claim.ports.get(*name).into_iter().flatten();
        ports.map(|port| (*number, *port))
    });
    all.collect()
}

/// The networks to which the cluster's nodes are attached.
#[derive(Default)]
struct Networks<'a> {
    members: BTreeMap<IpNetwork, BTreeSet<&'a str>>,
    /// Nodes that report their networks. VMs do not.
    known: BTreeSet<&'a str>,
    /// The results so far, by the networks that contain an address.
    far: BTreeMap<Vec<IpNetwork>, Nodes>,
}

impl<'a> Networks<'a> {
    fn new(nodes: impl Iterator<Item = (&'a str, &'a NodeRecord)>) -> Self {
        let mut found = Self::default();
        for (name, node) in nodes {
            for network in &node.node_networks {
                found.known.insert(name);
                // An operator may list networks that only other nodes are in.
                let mut own = node.underlay.iter().chain(&node.other_addresses);
                if own.any(|ip| network.contains(*ip)) {
                    found.members.entry(*network).or_default().insert(name);
                }
            }
        }
        found
    }

    /// See [`Vip::far_nodes`].
    fn far_from(&mut self, address: IpAddr) -> Nodes {
        let networks = self.members.keys().copied();
        let around = Vec::from_iter(networks.filter(|network| network.contains(address)));
        if around.is_empty() {
            return Nodes::default();
        }
        let far = self.far.entry(around).or_insert_with_key(|around| {
            let near = Vec::from_iter(around.iter().filter_map(|of| self.members.get(of)));
            let all = self.known.iter().copied();
            let far = all.filter(|name| !near.iter().any(|nodes| nodes.contains(name)));
            Arc::new(far.map(Box::from).collect())
        });
        Arc::clone(far)
    }
}

/// The announcements of a pool that apply to an address of these Services.
fn announcements(pool: &LoadBalancerPoolSpec, holders: &[Holder<'_>]) -> Vec<L2Announcement> {
    // Two clusters on one network would both answer for an anycast address.
    if !pool.is_l2() || holders.iter().any(|(_, claim)| claim.anycast.is_some()) {
        return Vec::new();
    }
    if pool.l2_announcements.is_empty() {
        return vec![L2Announcement::default()];
    }
    let applies = |one: &&L2Announcement| {
        let selector = one.service_selector.as_ref();
        selector.is_none_or(|selector| {
            let mut claims = holders.iter();
            claims.any(|(_, claim)| claim.is_selected_by(selector))
        })
    };
    let all = pool.l2_announcements.iter();
    all.filter(applies).cloned().collect()
}

/// The patterns for a node's devices; none: all may answer. Announcements add up, so one without a limit ends the limits of the others.
fn interfaces(announcements: &[L2Announcement], name: &str, node: &NodeRecord) -> Vec<String> {
    let all = announcements.iter();
    let applying = all.filter(|one| selects(one.node_selector.as_ref(), name, node));
    if applying.clone().any(|one| one.interfaces.is_empty()) {
        return Vec::new();
    }
    applying.flat_map(|one| one.interfaces.clone()).collect()
}

/// See [`Vip::unlinked_nodes`].
fn unlinked(nodes: &[(&str, &NodeRecord)], address: IpAddr) -> Nodes {
    let found = nodes.iter().filter(|(_, node)| {
        let mut networks = node.unlinked_networks.iter();
        networks.any(|network| network.contains(address))
    });
    Arc::new(found.map(|(name, _)| Box::from(*name)).collect())
}

/// See [`Vip::unmatched_nodes`].
fn unmatched(nodes: &[(&str, &NodeRecord)], announcements: &[L2Announcement]) -> Nodes {
    let found = nodes.iter().filter(|(name, node)| {
        let patterns = interfaces(announcements, name, node);
        let is_unmatched = |pattern: &String| node.unmatched_interfaces.contains(pattern);
        !patterns.is_empty() && patterns.iter().all(is_unmatched)
    });
    Arc::new(found.map(|(name, _)| Box::from(*name)).collect())
}

impl Model {
    /// The addresses of Services that may be announced: those from pools, and external IPs.
    #[must_use]
    pub fn vips(&self) -> Vec<Vip> {
        let mut by_address: BTreeMap<(IpAddr, Option<&str>), Vec<Holder<'_>>> = BTreeMap::new();
        let mut external: BTreeMap<IpAddr, Vec<Holder<'_>>> = BTreeMap::new();
        let claims = self.announced.claims.iter();
        for (service, claim) in claims.filter(|(_, claim)| claim.object.spec.blocked.is_none()) {
            let holder = (service, &claim.object.spec);
            for (address, pool) in &claim.status.addresses {
                let key = (*address, Some(pool.as_str()));
                by_address.entry(key).or_default().push(holder);
            }
            for address in &claim.object.spec.external_ips {
                external.entry(*address).or_default().push(holder);
            }
        }
        if !external.is_empty() {
            self.keep_unowned(&mut external);
        }
        let mut groups = Vec::from_iter(by_address);
        for (address, holders) in external {
            // Any Service may name the address. One that no announcement selects must not change who answers for it.
            let (selected, others): (Vec<_>, Vec<_>) = holders
                .into_iter()
                .partition(|(_, claim)| !claim.external_announcements.is_empty());
            let all = others.into_iter().map(|one| vec![one]).chain([selected]);
            groups.extend(all.map(|holders| ((address, None), holders)));
        }
        let (mut of_pools, mut vips) = (BTreeMap::new(), Vec::new());
        let mut networks = Networks::new(self.own_nodes());
        let with_gaps = Vec::from_iter(self.own_nodes().filter(|(_, node)| {
            !(node.unmatched_interfaces.is_empty() && node.unlinked_networks.is_empty())
        }));
        let of_external = LoadBalancerPoolSpec::default();
        for ((address, pool_name), holders) in groups {
            let (pool, l2) = match pool_name.map(|name| self.announced.pools.get(name)) {
                Some(Some(pool)) => (&**pool, announcements(pool, &holders)),
                Some(None) => continue,
                None => {
                    let all = holders
                        .iter()
                        .flat_map(|(_, of)| &of.external_announcements);
                    (&of_external, all.cloned().collect())
                }
            };
            let is_ipv4 = address.is_ipv4();
            let all = of_pools
                .entry((pool_name, is_ipv4))
                .or_insert_with(|| self.nodes_of_pool(pool, is_ipv4));
            let nodes = holders.iter().fold(Arc::clone(all), |nodes, holder| {
                self.by_traffic_policy(nodes, *holder)
            });
            let l2_nodes = self.l2_nodes(&nodes, &l2);
            let unlinked_nodes = unlinked(&with_gaps, address);
            let unmatched_nodes = unmatched(&with_gaps, &l2);
            for (service, claim) in holders {
                let route = self.anycast_route((service, claim), is_ipv4);
                vips.push(Vip {
                    address,
                    service: service.clone(),
                    ports: ports(claim),
                    is_published: pool_name.is_none() || claim.published.contains(&address),
                    pool: pool_name.map(str::to_owned),
                    labels: claim.labels.clone(),
                    is_draining: route == Route::Draining,
                    l2_nodes: Arc::clone(&l2_nodes),
                    far_nodes: networks.far_from(address),
                    unlinked_nodes: Arc::clone(&unlinked_nodes),
                    unmatched_nodes: Arc::clone(&unmatched_nodes),
                    interfaces: self.own_interfaces(all, &l2),
                    is_bgp: pool.is_bgp() && route != Route::Withdrawn,
                    nodes: Arc::clone(&nodes),
                });
            }
        }
        vips
    }

    /// Leaves out the external IPs that have an owner in the mesh. They are often nodes' own addresses, and their holder would cut those off.
    fn keep_unowned<T>(&self, external: &mut BTreeMap<IpAddr, T>) {
        let nodes = self.nodes.by_name.values().map(|node| &*node.record);
        let of_nodes = nodes.flat_map(|node| {
            let further = node.other_addresses.iter().chain(&node.virtual_addresses);
            node.underlay.iter().chain(further)
        });
        let claims = self.announced.claims.values();
        let of_pools = claims.flat_map(|claim| claim.status.addresses.keys());
        let of_services = self.services.declared().flat_map(|(_, of)| &of.addresses);
        let policies = self.egress_policies().values();
        let gateways = policies.flat_map(|policy| &policy.status.gateways);
        let of_gateways = gateways.flat_map(|gateway| &gateway.addresses);
        for ip in of_nodes
            .chain(of_pools)
            .chain(of_services)
            .chain(of_gateways)
        {
            external.remove(ip);
        }
        for cidr in self.all_pod_cidrs() {
            external.retain(|ip, _| !cidr.contains(*ip));
        }
        external.retain(|ip, _| !(ip.is_loopback() || ip.is_multicast() || ip.is_unspecified()));
    }

    fn nodes_of_pool(&self, pool: &LoadBalancerPoolSpec, is_ipv4: bool) -> Nodes {
        // A node without a pod CIDR of a family can reach no backend of it.
        let nodes = self.own_nodes().filter(|(name, node)| {
            is_in_pool(pool, name, node)
                && node.pod_cidrs.iter().any(|cidr| cidr.is_ipv4() == is_ipv4)
        });
        Arc::new(nodes.map(|(name, _)| name.into()).collect())
    }

    /// Those of `nodes` that a Service's traffic policy allows.
    fn by_traffic_policy(&self, nodes: Nodes, (service, claim): Holder<'_>) -> Nodes {
        if claim.external_traffic_policy.is_cluster() {
            return nodes;
        }
        let mut hosts: BTreeSet<&str> = match &claim.nodes {
            Some(hosts) => hosts.iter().map(String::as_str).collect(),
            None => self.hosts_of(service),
        };
        hosts.retain(|host| nodes.contains(*host));
        Arc::new(hosts.into_iter().map(Box::from).collect())
    }

    /// The nodes on which a service has a ready backend.
    fn hosts_of(&self, service: &ServiceName) -> BTreeSet<&str> {
        let backends = self.own_backends(service);
        let hosts = self.own_nodes().filter(|(_, node)| {
            let mut backends = backends.iter();
            backends.any(|ip| {
                node.underlay.contains(ip) || node.pod_cidrs.iter().any(|cidr| cidr.contains(*ip))
            })
        });
        hosts.map(|(name, _)| name).collect()
    }

    /// Those of `nodes` that one of the announcements selects.
    fn l2_nodes(&self, nodes: &Nodes, announcements: &[L2Announcement]) -> Nodes {
        let selectors = Vec::from_iter(announcements.iter().map(|one| one.node_selector.as_ref()));
        if selectors.is_empty() {
            return Nodes::default();
        }
        if selectors.contains(&None) {
            return Arc::clone(nodes);
        }
        let selected = self.own_nodes().filter(|(name, node)| {
            nodes.contains(*name) && selectors.iter().any(|one| selects(*one, name, node))
        });
        Arc::new(selected.map(|(name, _)| name.into()).collect())
    }

    /// See [`Vip::interfaces`]. A node outside the pool has none, so it reports none as unmatched.
    fn own_interfaces(&self, of_pool: &Nodes, announcements: &[L2Announcement]) -> Vec<String> {
        let name = &*self.settings.node;
        let own = self.nodes.get(OWN, name).filter(|_| of_pool.contains(name));
        own.map_or_else(Vec::new, |own| interfaces(announcements, name, &own.record))
    }

    /// An evacuation ends a route only while a peer can serve the address, so the last cluster keeps it.
    fn anycast_route(&self, (service, claim): Holder<'_>, is_ipv4: bool) -> Route {
        let Some(anycast) = claim.anycast else {
            return Route::Announced;
        };
        let by_kubernetes = claim.nodes.as_ref().is_some_and(|nodes| !nodes.is_empty());
        let (here, elsewhere) = self
            .has_ready(service, is_ipv4)
            .unwrap_or((by_kubernetes, false));
        let can_serve = here || (elsewhere && anycast == Anycast::Forward);
        if !can_serve {
            Route::Withdrawn
        } else if elsewhere && self.sources.is_evacuated(OWN, &service.namespace) {
            Route::Draining
        } else {
            Route::Announced
        }
    }
}

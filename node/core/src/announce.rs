//! Decides what this node announces to the network: addresses of Services by ARP and NDP, and routes by BGP.

pub mod election;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use clustermesh_api::bgp::{Neighbor, SessionSettings};
use clustermesh_api::manifest::{BgpNeighborSpec, LoadBalancerPoolSpec, StoredLoadBalancerIp};
use ipnetwork::IpNetwork;

use crate::egress::hash;
use crate::records::{NodeRecord, ServiceName};

/// One record; `None` means that it was deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Announced {
    /// A `LoadBalancerIPPool`.
    Pool(String, Option<Box<LoadBalancerPoolSpec>>),
    /// A `LoadBalancerIP`.
    Claim(ServiceName, Option<Box<StoredLoadBalancerIp>>),
    /// A `BGPNeighbor`.
    Neighbor(String, Option<Box<BgpNeighborSpec>>),
}

/// An address that a Service has from a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vip {
    /// The address.
    pub address: IpAddr,
    /// The Service.
    pub service: ServiceName,
    /// Its IP protocol numbers and ports.
    pub ports: Vec<(u8, u16)>,
    /// The Service's status in Kubernetes has the address, so kube-proxy knows it.
    pub is_published: bool,
    /// One of `nodes` answers ARP and NDP for it.
    pub is_l2: bool,
    /// All of `nodes` announce it by BGP.
    pub is_bgp: bool,
    /// The nodes that may announce it. All nodes find the same ones.
    pub nodes: Arc<BTreeSet<Box<str>>>,
}

/// Returns a node's session with a router. `vips` are the addresses that the node serves.
pub(crate) fn neighbor(
    spec: &BgpNeighborSpec,
    name: &str,
    node: &NodeRecord,
    vips: &[Vip],
) -> Option<Neighbor> {
    let address = spec.socket_address()?;
    let mut prefixes = BTreeSet::new();
    if spec.gets_pod_cidrs() {
        prefixes.extend(&node.pod_cidrs);
    }
    if spec.gets_load_balancer_ips() {
        let own = vips
            .iter()
            .filter(|vip| vip.is_bgp && vip.nodes.contains(name));
        prefixes.extend(own.map(|vip| IpNetwork::from(vip.address)));
    }
    let ipv4 = node.underlay.iter().find_map(|ip| match ip {
        IpAddr::V4(v4) => Some(*v4),
        IpAddr::V6(_) => None,
    });
    let settings = SessionSettings {
        address,
        asn: spec.asn,
        local_asn: spec.local_asn,
        // RFC 6286 allows any number but 0.
        router_id: ipv4.unwrap_or_else(|| Ipv4Addr::from_bits(hash([name]).max(1))),
        hold_seconds: spec.hold_seconds(),
        restart_seconds: spec.restart_seconds(),
        other_next_hop: node
            .underlay
            .iter()
            .copied()
            .find(|ip| ip.is_ipv4() != address.is_ipv4()),
    };
    Some(Neighbor { settings, prefixes })
}

/// Groups addresses by the protocols and ports at which they serve.
#[must_use]
pub fn by_port(vips: &[Vip]) -> BTreeMap<(u8, u16), Vec<IpAddr>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for vip in vips {
        for port in &vip.ports {
            groups.entry(*port).or_default().push(vip.address);
        }
    }
    groups
}

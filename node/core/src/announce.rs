//! Decides what this node announces to the network: addresses of Services by ARP and NDP, and routes by BGP.

pub mod bgp;
pub mod conflicts;
pub mod election;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_api::bgp::Password;
use clustermesh_api::manifest::{BgpNeighborSpec, LoadBalancerPoolSpec, StoredLoadBalancerIp};

use crate::records::ServiceName;

/// One record; `None` means that it was deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Announced {
    /// A `LoadBalancerIPPool`.
    Pool(String, Option<Box<LoadBalancerPoolSpec>>),
    /// A `LoadBalancerIP`.
    Claim(ServiceName, Option<Box<StoredLoadBalancerIp>>),
    /// A `BGPNeighbor`.
    Neighbor(String, Option<Box<BgpNeighborSpec>>),
    /// A `BGPPassword`, by `NAMESPACE/NAME`.
    Password(String, Option<Password>),
}

/// An address that a Service has from a pool, or among its `externalIPs`. Each Service that shares an address has its own `Vip`.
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
    /// The name of its pool; `None` for an external IP.
    pub pool: Option<String>,
    /// The Service's labels, as selectors see them.
    pub labels: BTreeMap<String, String>,
    /// This cluster is evacuated, and another one can serve the address. BGP withdraws it gracefully.
    pub is_draining: bool,
    /// One of these nodes answers ARP and NDP for it.
    pub l2_nodes: Arc<BTreeSet<Box<str>>>,
    /// These are not in its network, although another node is.
    pub far_nodes: Arc<BTreeSet<Box<str>>>,
    /// These report that they have no link in its network.
    pub unlinked_nodes: Arc<BTreeSet<Box<str>>>,
    /// These report that none of their devices with a link matches its `interfaces`.
    pub unmatched_nodes: Arc<BTreeSet<Box<str>>>,
    /// Patterns for the devices on which this node may answer for it; empty: all.
    pub interfaces: Vec<String>,
    /// All of `nodes` announce it by BGP.
    pub is_bgp: bool,
    /// The nodes that may announce it. All nodes find the same ones.
    pub nodes: Arc<BTreeSet<Box<str>>>,
}

/// Groups addresses by the protocols and ports at which kube-proxy serves them.
#[must_use]
pub fn by_port(vips: &[&Vip]) -> BTreeMap<(u8, u16), Vec<IpAddr>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for vip in vips.iter().filter(|vip| vip.is_published) {
        for port in &vip.ports {
            groups.entry(*port).or_default().push(vip.address);
        }
    }
    groups
}

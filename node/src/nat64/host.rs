//! The translator's parts of the host's network.

use anyhow::Context as _;
use clustermesh_ebpf::abi::{HOMEWARDS_MARK, NAT64_GROWTH_BYTES};
use clustermesh_nftables::End::{Destination, Source};
use clustermesh_nftables::{Chain, Hook, Rule, priority};
use clustermesh_node_core::nat64::ALIAS_NETWORK;
use ipnetwork::IpNetwork;
use rtnetlink::Handle;

use super::Nat64;
use crate::base::config::{Config, Routing};
use crate::contract::node::Node;
use crate::kernel::host::Underlay;
use crate::netlink::{self, VethPair};

/// The translator runs at its egress hook. It is a veth, because no node can work without that driver.
pub(super) const DEVICE: &str = "cm_nat64";
const PEER_DEVICE: &str = "cm_nat46";
/// Old kernels let no packet grow beyond the MTU of its device.
const DEVICE_MTU_BYTES: u32 = 65_535;
/// The tunnel's headers over IPv6.
const TUNNEL_BYTES: u32 = 70;
/// Smallest MTU of IPv6 (RFC 8200, 5).
const V6_MTU_BYTES_MIN: u32 = 1_280;

/// Creates the device if it is missing, and returns its index.
pub(super) async fn ensure_device(handle: &Handle) -> anyhow::Result<u32> {
    if netlink::link_by_name(handle, DEVICE).await?.is_none() {
        netlink::delete_link(handle, PEER_DEVICE).await?;
        let pair = VethPair {
            name: DEVICE,
            peer: PEER_DEVICE,
            peer_namespace: None,
            mtu: DEVICE_MTU_BYTES,
            peer_segments_max: None,
        };
        netlink::create_veth(handle, pair).await?;
    }
    let mut index = 0;
    for name in [PEER_DEVICE, DEVICE] {
        let link = netlink::link_by_name(handle, name).await?;
        let link = link.with_context(|| format!("interface {name} vanished"))?;
        netlink::keep_quiet(handle, &link).await?;
        index = link.index;
    }
    Ok(index)
}

/// Returns the largest translated packet. It fits the paths to all nodes, because IPv4 senders without DF rely on this node to
/// fragment. Translated packets use the tunnel also with native routing.
fn v6_mtu_bytes(node: &Node, underlay: &Underlay) -> u32 {
    let snapshot = node.reconciler.snapshot();
    let nodes = snapshot.iter().flat_map(|now| now.actual().nodes.values());
    let paths = nodes.map(|of| u32::from(of.path_mtu_bytes));
    let narrowest = paths
        .filter(|bytes| *bytes != 0)
        .fold(underlay.pod_mtu, u32::min);
    let tunnel_bytes = match node.config.routing {
        Routing::Tunnel | Routing::Srv6 => 0,
        Routing::Direct => TUNNEL_BYTES,
    };
    narrowest.saturating_sub(tunnel_bytes).max(V6_MTU_BYTES_MIN)
}

/// Returns the largest IPv4 packet that is translated.
pub(super) fn v4_mtu_bytes(node: &Node, underlay: &Underlay) -> u32 {
    v6_mtu_bytes(node, underlay) - NAT64_GROWTH_BYTES
}

/// Returns the ranges that the host must route to `cm_host`, each with its MTU. Without IPv6 pods it needs none for the prefix.
#[must_use]
pub fn routes(node: &Node, underlay: &Underlay, has_v6: bool) -> Vec<(IpNetwork, u32)> {
    let Some(prefix) = Nat64::prefix(&node.config) else {
        return Vec::new();
    };
    let mut routes = vec![(ALIAS_NETWORK, v4_mtu_bytes(node, underlay))];
    routes.extend(has_v6.then(|| (prefix.network(), v6_mtu_bytes(node, underlay))));
    routes
}

/// Returns the ranges of translated addresses, if this node translates.
#[must_use]
pub fn ranges(config: &Config) -> Option<[IpNetwork; 2]> {
    Some([ALIAS_NETWORK, Nat64::prefix(config)?.network()])
}

/// Returns the chains that keep external hosts from these routes.
#[must_use]
pub fn guards(config: &Config) -> Vec<Chain> {
    let Some(ranges) = ranges(config) else {
        return Vec::new();
    };
    let drops = |rule: Rule, end| ranges.map(|range| rule.clone().address(end, range).drop());
    // This runs before netfilter's reverse NAT. Replies with that mark have had the one of the eBPF programs.
    let external = Chain::filter("nat64", Hook::Prerouting, priority::RAW)
        .with([
            Rule::new().iif("cm_*").accept(),
            Rule::new().mark(u32::MAX, &[HOMEWARDS_MARK]).accept(),
        ])
        .with(drops(Rule::new(), Source))
        .with(drops(Rule::new(), Destination));
    // Without their routes, packets that no policy has seen yet would leave by the default route.
    let strays = Chain::filter("nat64_strays", Hook::Postrouting, priority::FILTER)
        .with(drops(Rule::new().not_oif("cm_*"), Destination));
    vec![external, strays]
}

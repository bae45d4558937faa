//! Lets the tunnel follow the host's routes through VPN devices, such as those of Tailscale and OpenVPN.
//!
//! The programs redirect a tunnel packet to the device in the node map. WireGuard needs none of this: its socket takes the routes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

use clustermesh_ebpf::abi::{NODE_ENCRYPTED, NODE_PRESENT};
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_node_core::{Observation, VpnDevice};

use super::MainLoop;
use crate::base::config::Routing;
use crate::netlink;

/// Known addresses whose route one check asks for again. If one has changed, it asks for all.
const ASKED_AGAIN_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Vpn {
    pub(super) routes: BTreeMap<IpAddr, VpnDevice>,
    /// The addresses whose route is known, the oldest answer first.
    asked: VecDeque<IpAddr>,
    /// `None`: an earlier run may have left programs.
    attached: Option<BTreeSet<u32>>,
}

impl MainLoop {
    /// Follows the routes, and attaches the program for tunnel packets to their devices.
    pub(super) async fn check_vpn(&mut self) -> anyhow::Result<()> {
        if self.find_vpn_routes().await? {
            let routes = Observation::VpnRoutes(self.vpn.routes.clone());
            self.node.reconciler.observe(routes);
            tokio::task::block_in_place(|| self.reroute_nodes())?;
        }
        let used: BTreeSet<u32> = self.vpn.routes.values().map(|of| of.ifindex).collect();
        if self.facts.is_some() && !self.layout_changed && self.vpn.attached.as_ref() != Some(&used)
        {
            let refused = self
                .lock_datapath()
                .set_vpn_devices(&Vec::from_iter(used.clone()))?;
            if let Some(error) = refused.into_iter().next() {
                return Err(error.into());
            }
            self.vpn.attached = Some(used);
        }
        Ok(())
    }

    /// Returns whether they have changed.
    pub(super) async fn find_vpn_routes(&mut self) -> anyhow::Result<bool> {
        if self.node.config.routing == Routing::Srv6 || self.is_reduced() {
            return Ok(false);
        }
        let handle = &self.handles.netlink;
        let mut devices = netlink::links(handle).await?;
        devices.retain(|of| {
            of.up && !of.has_ethernet_header && !of.is_loopback && !of.name.starts_with("cm_")
        });
        let mut new = if devices.is_empty() {
            BTreeSet::new()
        } else {
            self.plain_peer_endpoints()?
        };
        let (vpn, mut is_changed) = (&mut self.vpn, false);
        let count = vpn.routes.len();
        vpn.routes.retain(|to, _| new.contains(to));
        let has_fewer = vpn.routes.len() < count;
        vpn.asked.retain(|to| new.remove(to));
        let least = new.len() + ASKED_AGAIN_MAX;
        for to in new {
            vpn.asked.push_front(to);
        }
        let mut done = 0;
        while let Some(&to) = vpn.asked.get(done).filter(|_| done < least || is_changed) {
            let route = netlink::route_to(handle, self.underlay.of_family(to.is_ipv4()), to).await;
            let device = route.and_then(|route| devices.iter().find(|of| of.index == route.device));
            let device = device.map(|of| VpnDevice {
                ifindex: of.index,
                mtu_bytes: u16::try_from(of.mtu).unwrap_or(u16::MAX),
            });
            is_changed |= vpn.routes.remove(&to) != device;
            vpn.routes.extend(device.map(|device| (to, device)));
            done += 1;
        }
        vpn.asked.rotate_left(done);
        Ok(is_changed || has_fewer)
    }

    /// Until the records are listed, the node map of the last run says which they are.
    fn plain_peer_endpoints(&self) -> anyhow::Result<BTreeSet<IpAddr>> {
        if let Some(listed) = self.node.reconciler.read(|now| now.plain_peer_endpoints()) {
            return Ok(listed);
        }
        let own = self.facts.as_ref().map(|facts| facts.cluster_id);
        let mut nodes = self.node.maps.nodes.entries()?;
        nodes.retain(|(_, node)| {
            node.flags & (NODE_PRESENT | NODE_ENCRYPTED) == NODE_PRESENT
                && own.is_some_and(|own| own != node.cluster_id)
        });
        Ok(nodes.iter().map(|(_, node)| ip(&node.endpoint)).collect())
    }
}

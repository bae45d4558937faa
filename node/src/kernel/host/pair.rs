//! Makes and removes the pair `cm_host` and `cm_net` between host and pods, and the devices for receive offload.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use clustermesh_ebpf::Features;
use rtnetlink::Handle;
use tracing::warn;

use super::HOST_DEVICE;
use super::tunnel_guard::remove_tunnel_guard;
use super::tunnels::unseal;
use crate::netlink::{self, Link, NetlinkError, VethPair};

/// Devices that own the tunnel's UDP port, over IPv4 and over IPv6. Only the kernel's receive offload needs them.
const OFFLOAD_DEVICES: [(&str, bool); 2] = [("cm_gro", false), ("cm_gro6", true)];
/// Device by which the machine's own packets come to routing rules.
pub(super) const LOOPBACK_DEVICE: &str = "lo";
/// The other end. eBPF programs there take what the host sends to pods.
pub const NET_DEVICE: &str = "cm_net";
/// MTU of the pair itself. The routes carry the real ones.
const PAIR_MTU_BYTES: u32 = 65_535;

/// The pair between host and pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostPair {
    /// Host's end.
    pub host_ifindex: u32,
    /// Its MAC.
    pub host_mac: [u8; 6],
    /// The other end.
    pub net_ifindex: u32,
}

impl HostPair {
    /// Returns whether these devices of the host include the pair as it was set up.
    #[must_use]
    pub fn is_intact(&self, links: &[Link]) -> bool {
        let find = |name: &str, index: u32, arp: bool| {
            links
                .iter()
                .find(|link| link.name == name && link.index == index && is_set_up(link, arp))
        };
        // In reduced mode one device stands for both ends.
        find(HOST_DEVICE, self.host_ifindex, false).is_some_and(|host| host.mac == self.host_mac)
            && (self.net_ifindex == self.host_ifindex
                || find(NET_DEVICE, self.net_ifindex, true).is_some())
    }
}

/// Lets the host communicate with pods. If it `has_pods`, the host also forwards packets between them and outside
/// networks. A program that applies the machine's settings again may turn that off.
pub async fn ensure_forwarding(has_pods: bool) -> Result<(), NetlinkError> {
    if has_pods {
        netlink::write_sysctl("net/ipv4/ip_forward", "1")?;
        forward_from(HOST_DEVICE)?;
    }
    if has_pods && netlink::has_ipv6() {
        let forwarding = "net/ipv6/conf/all/forwarding";
        if netlink::read_sysctl(forwarding)? == "0" {
            netlink::keep_advertised_routes().await?;
        }
        netlink::write_sysctl(forwarding, "1")?;
    }
    // Packets of pods to the host come in by this device, even if the host's routes to them lead elsewhere. No setting
    // for all devices makes "loose" strict.
    netlink::accept_other_paths(HOST_DEVICE)
}

/// IPv4 forwarding is a setting of each device, which network managers may write by itself.
pub fn forward_from(device: &str) -> Result<(), NetlinkError> {
    netlink::write_sysctl(&format!("net/ipv4/conf/{device}/forwarding"), "1")
}

/// Makes the pair if it is missing, and leaves an existing one as it is. `has_pods`: see [`ensure_forwarding`].
pub async fn ensure_pair(handle: &Handle, has_pods: bool) -> anyhow::Result<HostPair> {
    create_if_missing(handle, [0; 2]).await?;
    let net = set_up(handle, NET_DEVICE, true).await?;
    // Packets of the host to pods all go to one place, whatever their MAC address, so this end needs no ARP.
    let host = set_up(handle, HOST_DEVICE, false).await?;
    ensure_forwarding(has_pods).await?;
    if !has_pods {
        end_reduced_mode(handle).await?;
    }
    Ok(HostPair {
        host_ifindex: host.index,
        host_mac: host.mac,
        net_ifindex: net.index,
    })
}

/// Makes a deleted or renamed pair again under its indexes, which conntrack entries name. [`ensure_pair`] must follow.
pub async fn recreate_pair(handle: &Handle, pair: HostPair) {
    if let Err(error) = create_if_missing(handle, [pair.host_ifindex, pair.net_ifindex]).await {
        warn!(%error, "{HOST_DEVICE} gets a new index; open connections through this node's NAT may break");
    }
}

async fn create_if_missing(handle: &Handle, indexes: [u32; 2]) -> Result<(), NetlinkError> {
    let ends = (
        netlink::link_by_name(handle, HOST_DEVICE).await?,
        netlink::link_by_name(handle, NET_DEVICE).await?,
    );
    if matches!(ends, (Some(_), Some(_))) {
        return Ok(());
    }
    netlink::delete_link(handle, HOST_DEVICE).await?;
    netlink::delete_link(handle, NET_DEVICE).await?;
    let pair = VethPair {
        name: HOST_DEVICE,
        peer: NET_DEVICE,
        peer_namespace: None,
        mtu: PAIR_MTU_BYTES,
        peer_segments_max: None,
    };
    netlink::create_veth_at(handle, pair, indexes).await
}

const fn is_set_up(link: &Link, arp: bool) -> bool {
    link.up && link.noarp != arp && link.mtu == PAIR_MTU_BYTES
}

/// Sets one end of the pair up, with or without ARP.
pub(super) async fn set_up(handle: &Handle, name: &str, arp: bool) -> anyhow::Result<Link> {
    let link = netlink::link_by_name(handle, name).await?;
    let link = link.with_context(|| format!("interface {name} vanished"))?;
    if !is_set_up(&link, arp) {
        netlink::set_link(handle, link.index, PAIR_MTU_BYTES, arp).await?;
    }
    Ok(link)
}

/// Removes the rules by which a machine worked before its kernel took programs. They may drop everything that now comes
/// through the pair.
async fn end_reduced_mode(handle: &Handle) -> anyhow::Result<()> {
    remove_tunnel_guard().await?;
    let refuses = netlink::set_unreachable(handle, LOOPBACK_DEVICE, &[]).await;
    if let Err(error) = refuses.and(unseal(handle).await) {
        warn!(%error, "routing rules from the time without eBPF programs may be left");
    }
    Ok(())
}

/// Keeps the devices that let the kernel coalesce received tunnel packets. `port` is the tunnel's; `None` removes the
/// devices. Returns the name of another program's device if that already has the port.
///
/// The kernel's receive offload recognises VXLAN only while a VXLAN socket owns the port. Without one, the programs get
/// every segment on its own. The devices themselves receive nothing, because our programs take the packets before.
///
/// # Errors
/// The kernel is too old or refused something. Traffic continues without offload, only slower.
pub async fn keep_receive_offload(
    handle: &Handle,
    port: Option<u16>,
) -> anyhow::Result<Option<String>> {
    let mut devices = netlink::links(handle).await?;
    devices.retain(|device| device.vxlan_port.is_some());
    let is_ours = |device: &Link| OFFLOAD_DEVICES.iter().any(|(name, _)| device.name == *name);
    let (ours, others): (Vec<_>, Vec<_>) = devices.into_iter().partition(is_ours);
    let mut missing = Vec::new();
    for (name, v6) in OFFLOAD_DEVICES {
        let held = ours.iter().find(|device| device.name == name);
        // An earlier release made a device that kept flannel from using the port.
        if let Some(held) = held.filter(|held| held.vxlan_port == port && !held.is_external) {
            netlink::keep_quiet(handle, held).await?;
            continue;
        }
        if held.is_some() {
            netlink::delete_link(handle, name).await?;
        }
        if !v6 || netlink::has_ipv6() {
            missing.push((name, v6));
        }
    }
    let Some(port) = port.filter(|_| !missing.is_empty()) else {
        return Ok(None);
    };
    ensure!(
        Features::probe().closed_vxlan,
        "receive offload for the tunnel needs Linux 5.18 or newer"
    );
    if let Some(other) = others
        .into_iter()
        .find(|device| device.vxlan_port == Some(port))
    {
        return Ok(Some(other.name));
    }
    for (name, v6) in missing {
        netlink::create_quiet_vxlan(handle, name, port, v6).await?;
    }
    Ok(None)
}

/// Removes the pair, and with it its addresses, routes and rules.
pub async fn remove(handle: &Handle) -> anyhow::Result<()> {
    for (name, _) in OFFLOAD_DEVICES {
        netlink::delete_link(handle, name).await?;
    }
    netlink::delete_link(handle, HOST_DEVICE).await?;
    netlink::delete_link(handle, NET_DEVICE).await?;
    // This comes last, because a kernel without such rules returns an error.
    let removed = netlink::set_unreachable(handle, HOST_DEVICE, &[]).await;
    let copies = async {
        netlink::SourceRules::read(handle)
            .await?
            .copy(handle, HOST_DEVICE, &[])
            .await
    };
    let removed = removed.and(copies.await);
    let removed = removed.and(netlink::set_silent(handle, &[]).await);
    let removed = removed.and(netlink::set_sizes_table(handle, None).await);
    let removed = removed.and(netlink::set_unreachable(handle, LOOPBACK_DEVICE, &[]).await);
    let removed = removed.and(unseal(handle).await);
    let removed = removed.and(netlink::limit_sizes(handle, &BTreeMap::new()).await);
    if let Err(error) = removed.and(netlink::set_first_table(handle, None).await) {
        warn!(%error, "routing rules for {HOST_DEVICE} may be left");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::test_support::in_own_namespace;

    fn ip(arguments: &str) -> bool {
        let mut command = std::process::Command::new("ip");
        command
            .args(arguments.split(' '))
            .status()
            .unwrap()
            .success()
    }

    #[test]
    fn the_devices_for_receive_offload_follow_the_port_and_leave_it_to_others() {
        if !Features::probe().closed_vxlan {
            return;
        }
        in_own_namespace(async {
            let handle = netlink::connect().unwrap();
            let held = async || -> Vec<(String, u16)> {
                let devices = netlink::links(&handle).await.unwrap().into_iter();
                let mut held: Vec<_> = devices
                    .filter_map(|d| Some((d.name, d.vxlan_port?)))
                    .collect();
                held.sort();
                held
            };
            let ours = |port| OFFLOAD_DEVICES.map(|(name, _)| (name.to_owned(), port));
            // An earlier release left this device.
            netlink::create_external_vxlan(&handle, "cm_gro", 8_472)
                .await
                .unwrap();
            for port in [8_472, 8_472, 8_223, 8_472] {
                let other = keep_receive_offload(&handle, Some(port)).await.unwrap();
                assert_eq!(other, None);
                assert_eq!(held().await, ours(port));
            }
            // Flannel makes its device like this, and starts after the agent here.
            let flannel =
                "link add flannel.1 type vxlan id 1 local 192.0.2.1 dstport 8472 nolearning";
            assert!(ip(flannel) && ip("link set flannel.1 up"));
            assert_eq!(
                keep_receive_offload(&handle, Some(8_472)).await.unwrap(),
                None
            );
            assert_eq!(held().await.len(), 3);

            assert_eq!(keep_receive_offload(&handle, None).await.unwrap(), None);
            assert_eq!(held().await, [("flannel.1".to_owned(), 8_472)]);
            let other = keep_receive_offload(&handle, Some(8_472)).await.unwrap();
            assert_eq!(other.as_deref(), Some("flannel.1"));
            assert_eq!(held().await.len(), 1);
        });
    }
}

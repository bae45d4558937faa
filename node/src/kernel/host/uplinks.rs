//! The devices by which packets can leave the machine.

use rtnetlink::Handle;

use super::pair::HostPair;
use crate::netlink;

/// Returns the network cards, and all other devices with a global address except the host's own link to its pods,
/// sorted. The eBPF programs cannot check packets without an Ethernet header, such as those of VPN tunnels.
pub async fn ways_out(
    handle: &Handle,
    pair: HostPair,
    is_chained: bool,
) -> anyhow::Result<Vec<u32>> {
    let addressed = netlink::addressed(handle).await?;
    let mut found: Vec<u32> = netlink::links(handle)
        .await?
        .into_iter()
        .filter(|device| device.has_ethernet_header && !device.is_loopback)
        .filter(|device| device.is_card || addressed.contains(&device.index))
        // Another CNI plugin may give the host's end of each pod's pair an address.
        .filter(|device| !is_chained || device.peer_namespace.is_none())
        .map(|device| device.index)
        .filter(|index| *index != pair.host_ifindex)
        .collect();
    found.sort_unstable();
    Ok(found)
}

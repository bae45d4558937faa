//! The network interface of a WireGuard device. It must be up, have the right MTU, and accept what other nodes send.

use anyhow::Context as _;
use rtnetlink::Handle;
use tracing::warn;

use crate::netlink::{self, Link};

async fn find(handle: &Handle, name: &str) -> anyhow::Result<Link> {
    let link = netlink::link_by_name(handle, name).await?;
    link.with_context(|| format!("interface {name} vanished"))
}

/// Sets the interface up and returns its index. Repeated calls do no harm.
pub async fn set_up(
    handle: &Handle,
    name: &str,
    mtu: u32,
    has_calico: bool,
) -> anyhow::Result<u32> {
    let link = find(handle, name).await?;
    // Packets of other nodes come in by this device, though routes to them lead to the underlay.
    netlink::loosen_reverse_path(handle, name).await?;
    // The device gets no link-local address, because no peer would accept packets from it.
    if netlink::has_ipv6()
        && let Err(error) =
            netlink::write_sysctl(&format!("net/ipv6/conf/{name}/addr_gen_mode"), "1")
    {
        warn!(
            %error,
            device = name,
            "cannot turn off the link-local address of the WireGuard device; peers drop packets from that address"
        );
    }
    if !link.up || link.mtu != mtu {
        netlink::set_link(handle, link.index, mtu, false).await?;
    }
    // If reverse paths are checked at all, a device without an address accepts nothing.
    netlink::add_dummy_address(handle, link.index, has_calico).await?;
    Ok(link.index)
}

/// Returns whether the interface is still as [`set_up`] made it. Other programs manage networks, too.
pub async fn is_ready(
    handle: &Handle,
    name: &str,
    mtu: u32,
    has_calico: bool,
) -> anyhow::Result<bool> {
    let link = find(handle, name).await?;
    let is_ready = link.up && link.mtu == mtu && netlink::accepts_other_paths(name)?;
    Ok(is_ready && netlink::has_dummy_address(handle, link.index, has_calico).await?)
}

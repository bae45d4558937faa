//! The address of a machine's end of the tunnel, for machines whose own addresses mean nothing to others.

use std::net::IpAddr;

use anyhow::Context as _;
use rtnetlink::Handle;

use crate::base::config::Config;
use crate::netlink;

/// Device of the address. It stays there, whatever network the machine is in.
const DEVICE: &str = "lo";

/// Gives the machine its `machine.tunnel_address`, if it has one.
pub async fn ensure_tunnel_address(handle: &Handle, config: &Config) -> anyhow::Result<()> {
    if let Some(ip) = wanted(config) {
        let device = netlink::link_by_name(handle, DEVICE).await?;
        let device = device.with_context(|| format!("there is no interface {DEVICE}"))?;
        if !netlink::addresses(handle, device.index)
            .await?
            .contains(&ip)
        {
            netlink::add_address(handle, device.index, ip).await?;
        }
    }
    Ok(())
}

/// Removes the address again.
///
/// # Errors
/// The kernel refused it.
pub async fn remove_tunnel_address(handle: &Handle, config: &Config) -> anyhow::Result<()> {
    if let Some(ip) = wanted(config) {
        netlink::drop_address(handle, ip).await?;
    }
    Ok(())
}

fn wanted(config: &Config) -> Option<IpAddr> {
    let machine = config.machine.as_ref()?;
    machine.tunnel_address.map(IpAddr::V4)
}

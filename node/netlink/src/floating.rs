//! Floating addresses. The machine answers for them, but never chooses them as the source of its own packets.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use ipnetwork::IpNetwork;
use rtnetlink::Handle;
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressCacheInfo, AddressHeaderFlags, AddressMessage,
};
use tracing::warn;

use super::NetlinkError;
use super::Table;
use super::announce::{announce, holders};
use super::link::{Link, address_of, all_addresses, link_by_index};
use super::route::{default_devices, saved_routes};

/// An unlimited lifetime.
const FOREVER: u32 = u32::MAX;
/// Number and interval of repeated announcements: a switch that learns the path loses packets.
const ANNOUNCED_AGAIN: u32 = 3;
const ANNOUNCED_EVERY: Duration = Duration::from_secs(1);

/// An address of the machine, whatever its use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldAddress {
    /// The address.
    pub ip: IpAddr,
    /// It has the form of those that [`add_floating`] adds.
    pub is_floating: bool,
    /// Bits of its network.
    prefix_bits: u8,
    /// Its device.
    pub index: u32,
}

impl HeldAddress {
    /// Returns whether it has a network. Addresses of kube-proxy's IPVS mode and floating ones have none.
    #[must_use]
    pub fn has_network(&self) -> bool {
        self.prefix_bits < if self.ip.is_ipv4() { 32 } else { 128 }
    }

    /// Returns its network, without the bits of the host.
    #[must_use]
    pub fn network(&self) -> Option<IpNetwork> {
        let own = IpNetwork::new(self.ip, self.prefix_bits).ok()?;
        IpNetwork::new(own.network(), self.prefix_bits).ok()
    }

    /// Returns whether `ip` is in this address's network.
    #[must_use]
    pub fn is_near(&self, ip: IpAddr) -> bool {
        let network = IpNetwork::new(self.ip, self.prefix_bits);
        !self.ip.is_loopback()
            && self.has_network()
            && network.is_ok_and(|network| network.contains(ip))
    }
}

/// Returns all addresses of the machine.
///
/// # Errors
/// The kernel refused the question.
pub async fn held_addresses(handle: &Handle) -> Result<Vec<HeldAddress>, NetlinkError> {
    let held = |message: AddressMessage| {
        Some(HeldAddress {
            ip: address_of(&message)?,
            is_floating: is_floating(&message),
            prefix_bits: message.header.prefix_len,
            index: message.header.index,
        })
    };
    let all = all_addresses(handle).await?;
    Ok(all.into_iter().filter_map(held).collect())
}

/// Returns the device for an address: the one whose network contains it, or else that of the default route. `held` are
/// the present addresses.
async fn device(handle: &Handle, ip: IpAddr, held: &[HeldAddress]) -> Result<u32, NetlinkError> {
    if let Some(near) = held.iter().find(|held| held.is_near(ip)) {
        return Ok(near.index);
    }
    let mut devices = default_devices(handle, ip.is_ipv4()).await?.into_iter();
    // The route of that table leads into the mesh.
    let first = devices.find(|(_, table)| *table != Table::Egress.number());
    first.map(|(index, _)| index).ok_or_else(|| {
        let cause = "no device is in its network, and no default route leads out";
        NetlinkError::other(format!("take the address {ip}"), io::Error::other(cause))
    })
}

/// Returns the hardware address of another machine that answers for an address on its network, if there is one. Returns
/// `None` also where routers answer for every address, as in some clouds.
///
/// # Errors
/// There is no such device, or the kernel refused the question.
pub async fn other_holder(
    handle: &Handle,
    ip: IpAddr,
    held: &[HeldAddress],
) -> Result<Option<[u8; 6]>, NetlinkError> {
    let index = device(handle, ip, held).await?;
    Ok(holders_at(handle, index, &[ip], held).await?.remove(&ip))
}

/// As [`other_holder`], for many addresses at once. It skips those outside the machine's networks, where proxy ARP would answer.
///
/// # Errors
/// The kernel refused a question.
pub async fn other_holders(
    handle: &Handle,
    ips: &[IpAddr],
) -> Result<BTreeMap<IpAddr, [u8; 6]>, NetlinkError> {
    let held = held_addresses(handle).await?;
    let mut groups: BTreeMap<(u32, bool), Vec<IpAddr>> = BTreeMap::new();
    for ip in ips {
        if let Some(near) = held.iter().find(|held| held.is_near(*ip)) {
            groups
                .entry((near.index, ip.is_ipv4()))
                .or_default()
                .push(*ip);
        }
    }
    let mut found = BTreeMap::new();
    for ((index, _), ips) in groups {
        found.extend(holders_at(handle, index, &ips, &held).await?);
    }
    Ok(found)
}

/// Asks on one device for addresses of one family.
async fn holders_at(
    handle: &Handle,
    index: u32,
    ips: &[IpAddr],
    held: &[HeldAddress],
) -> Result<BTreeMap<IpAddr, [u8; 6]>, NetlinkError> {
    let link = link_by_index(handle, index).await?;
    if link.noarp {
        return Ok(BTreeMap::new());
    }
    let failed =
        |error| NetlinkError::other(format!("ask who has addresses on {}", link.name), error);
    let mut found = holders(&link, ips).await.map_err(failed)?;
    let own = held.iter().find(|own| {
        own.index == index
            && !own.is_floating
            && found.keys().any(|ip| ip.is_ipv4() == own.ip.is_ipv4())
    });
    if let Some(own) = own {
        let for_all = holders(&link, &[own.ip])
            .await
            .map_err(failed)?
            .remove(&own.ip);
        found.retain(|_, mac| Some(*mac) != for_all);
    }
    Ok(found)
}

/// Adds an address to the device for its network, without telling the neighbours. Returns the index of that device.
///
/// # Errors
/// There is no such device, or the kernel refused it.
pub async fn add_floating(
    handle: &Handle,
    ip: IpAddr,
    held: &[HeldAddress],
) -> Result<u32, NetlinkError> {
    let index = device(handle, ip, held).await?;
    add_floating_at(handle, ip, index).await.map(|()| index)
}

/// As [`add_floating`], on a given device.
///
/// # Errors
/// The kernel refused it.
pub async fn add_floating_at(handle: &Handle, ip: IpAddr, index: u32) -> Result<(), NetlinkError> {
    let action = || format!("take the address {ip}");
    let bits = if ip.is_ipv4() { 32 } else { 128 };
    let mut request = handle.address().replace_ip(index, ip, bits);
    let message = request.message_mut();
    let mut lifetime = AddressCacheInfo::default();
    (lifetime.ifa_preferred, lifetime.ifa_valid) = (0, FOREVER);
    message
        .attributes
        .push(AddressAttribute::CacheInfo(lifetime));
    if ip.is_ipv6() {
        message.header.flags |= AddressHeaderFlags::NoDad;
    }
    let added = request.execute().await;
    added.map_err(|error| NetlinkError::new(action(), error))
}

/// Sends one gratuitous ARP request or neighbour advertisement for each floating address that `is_meant`.
///
/// # Errors
/// The kernel refused one of them.
pub async fn announce_floating(
    handle: &Handle,
    is_meant: impl Fn(IpAddr) -> bool,
) -> Result<(), NetlinkError> {
    let mut by_device: BTreeMap<u32, Vec<IpAddr>> = BTreeMap::new();
    for held in held_addresses(handle).await? {
        if held.is_floating && is_meant(held.ip) {
            by_device.entry(held.index).or_default().push(held.ip);
        }
    }
    let mut outcome = Ok(());
    for (index, ips) in by_device {
        let link = link_by_index(handle, index).await?;
        if !link.noarp {
            let failed =
                |error| NetlinkError::other(format!("announce addresses on {}", link.name), error);
            outcome = outcome.and(announce(&link, &ips).map_err(failed));
        }
    }
    outcome
}

/// Adds an address to the device for its network, and tells the neighbours.
///
/// # Errors
/// There is no such device, or the kernel refused it.
pub async fn take_floating(
    handle: &Handle,
    ip: IpAddr,
    held: &[HeldAddress],
) -> Result<(), NetlinkError> {
    let link = link_by_index(handle, add_floating(handle, ip, held).await?).await?;
    if !link.noarp {
        if let Err(error) = announce(&link, &[ip]) {
            // They ask by themselves once what they know is too old.
            warn!(%error, %ip, "cannot announce an address to the neighbours; packets for it may go to its last holder for a minute");
        }
        tokio::spawn(announce_again(handle.clone(), link, ip));
    }
    Ok(())
}

/// Ends early if the address has left: neighbours must not come back from its next holder.
async fn announce_again(handle: Handle, link: Link, ip: IpAddr) {
    for _ in 0..ANNOUNCED_AGAIN {
        tokio::time::sleep(ANNOUNCED_EVERY).await;
        let held = held_addresses(&handle).await.unwrap_or_default();
        let is_here = |held: &HeldAddress| held.ip == ip && held.index == link.index;
        if !held.iter().any(is_here) || announce(&link, &[ip]).is_err() {
            return;
        }
    }
}

/// Takes an address away that [`take_floating`] has given to the machine; none is fine. One that somebody has made the machine's
/// own since stays.
///
/// # Errors
/// The kernel refused it.
pub async fn drop_floating(handle: &Handle, ip: IpAddr) -> Result<(), NetlinkError> {
    delete(handle, ip, is_floating).await
}

/// As [`drop_floating`], from one device.
///
/// # Errors
/// The kernel refused it.
pub async fn drop_floating_at(handle: &Handle, ip: IpAddr, index: u32) -> Result<(), NetlinkError> {
    delete(handle, ip, |of| is_floating(of) && of.header.index == index).await
}

fn is_floating(message: &AddressMessage) -> bool {
    let is_ipv4 = address_of(message).is_some_and(|ip| ip.is_ipv4());
    let (header, all_bits) = (&message.header, if is_ipv4 { 32 } else { 128 });
    header.prefix_len == all_bits && header.flags.contains(AddressHeaderFlags::Deprecated)
}

/// Takes an address away from whatever device has it; none is fine.
///
/// # Errors
/// The kernel refused it.
pub async fn drop_address(handle: &Handle, ip: IpAddr) -> Result<(), NetlinkError> {
    delete(handle, ip, |_| true).await
}

async fn delete(
    handle: &Handle,
    ip: IpAddr,
    is_meant: impl Fn(&AddressMessage) -> bool,
) -> Result<(), NetlinkError> {
    let all = all_addresses(handle).await?;
    let meant = all
        .iter()
        .filter(|message| address_of(message) == Some(ip) && is_meant(message));
    for message in meant {
        let index = message.header.index;
        let has_other = all.iter().any(|other| {
            other.header.index == index
                && address_of(other).is_some_and(|other| other.is_ipv4() && other != ip)
        });
        // With a device's last IPv4 address, the kernel deletes all its routes, also those that it had before.
        let routes = match ip.is_ipv4() && is_floating(message) && !has_other {
            true => saved_routes(index).await?,
            false => Vec::new(),
        };
        let deleted = handle.address().del(message.clone()).execute().await;
        deleted.map_err(|error| NetlinkError::new(format!("give up the address {ip}"), error))?;
        for route in routes {
            let added = handle.route().add(route).execute().await;
            let action = format!("restore a route of interface {index} after giving up {ip}");
            if let Err(error) =
                added.or_else(|error| NetlinkError::new(action, error).unless(libc::EEXIST))
            {
                warn!(%error, "a route has gone with the last address of its device; add it again");
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::in_own_namespace;
    use crate::{add_address, addresses, connect, link_by_name};

    #[test]
    fn an_address_goes_to_the_device_of_its_network_and_nobody_speaks_by_it() {
        in_own_namespace(async {
            let handle = connect().unwrap();
            for line in [
                "link add far type bridge",
                "link add near type bridge",
                "link set far up",
                "link set near up",
                "address add 192.0.2.1/24 dev far",
                "address add 198.51.100.1/24 dev near",
            ] {
                let mut ip = std::process::Command::new("ip");
                assert!(
                    ip.args(line.split(' ')).status().unwrap().success(),
                    "{line}"
                );
            }
            let near = link_by_name(&handle, "near").await.unwrap().unwrap().index;
            let ip: IpAddr = "198.51.100.7".parse().unwrap();
            let is_held = async || {
                let held = held_addresses(&handle).await.unwrap();
                held.iter()
                    .find(|held| held.ip == ip)
                    .map(|held| held.index)
            };
            let held = held_addresses(&handle).await.unwrap();
            take_floating(&handle, ip, &held).await.unwrap();
            assert_eq!(is_held().await, Some(near));
            assert!(!addresses(&handle, near).await.unwrap().contains(&ip));
            drop_floating(&handle, ip).await.unwrap();
            assert_eq!(is_held().await, None);
            let elsewhere = "203.0.113.7".parse().unwrap();
            take_floating(&handle, elsewhere, &held).await.unwrap_err();
            // Its operator makes it the machine's own.
            take_floating(&handle, ip, &held).await.unwrap();
            add_address(&handle, near, ip).await.unwrap();
            drop_floating(&handle, ip).await.unwrap();
            assert_eq!(is_held().await, Some(near));
            drop_address(&handle, ip).await.unwrap();
            assert_eq!(is_held().await, None);
        });
    }

    #[test]
    fn a_device_keeps_its_routes_of_all_tables_without_its_last_address() {
        in_own_namespace(async {
            let run = |line: &str| {
                let mut ip = std::process::Command::new("ip");
                let output = ip.args(line.split(' ')).output().unwrap();
                assert!(output.status.success(), "{line}");
                String::from_utf8(output.stdout).unwrap()
            };
            for line in [
                "link add lan type veth peer name other",
                "link set other up",
                "link set lan up",
                "route add 192.0.2.0/24 dev lan",
                "route add default via 192.0.2.1 dev lan table 100",
                "route add default via 192.0.2.1 dev lan table 1000",
            ] {
                run(line);
            }
            let handle = connect().unwrap();
            let lan = link_by_name(&handle, "lan").await.unwrap().unwrap().index;
            let ip = "192.0.2.7".parse().unwrap();
            add_floating_at(&handle, ip, lan).await.unwrap();
            drop_floating(&handle, ip).await.unwrap();
            let routes = run("-4 route show table all dev lan");
            assert_eq!(routes.lines().count(), 3, "{routes}");
            assert!(routes.contains("table 1000"), "{routes}");
        });
    }
}

//! Lists this host's addresses, and detects whether this machine is behind a NAT: the server then sees an address that the machine does not have.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;
use tracing::warn;

/// Limit of addresses that the server is told. It reads no more.
const REPORTED_MAX: usize = 64;
/// Prefixes of the names of devices whose addresses stand for Services, and of the agent's own.
const SERVICE_DEVICES: [&str; 4] = ["kube-ipvs", "kube-dummy", "nodelocaldns", "cm_"];

/// Returns the addresses of all devices of this machine; none if the kernel does not say.
#[must_use]
pub fn own_addresses() -> Vec<IpAddr> {
    let interfaces = match getifaddrs() {
        Ok(interfaces) => interfaces,
        Err(error) => {
            warn!(
                %error,
                "cannot list this machine's addresses; if it is behind a NAT, other nodes may try its private \
                 address in vain"
            );
            return Vec::new();
        }
    };
    let mut found: Vec<IpAddr> = Vec::new();
    for interface in interfaces {
        if let Some(ip) = address_of(&interface)
            && found.len() < REPORTED_MAX
            && !found.contains(&ip)
        {
            found.push(ip);
        }
    }
    found
}

/// The addresses at which others can reach this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostAddresses {
    /// Those on its networks.
    pub lasting: BTreeSet<IpAddr>,
    /// Those with a prefix of /32 or /128, and those of loopback and dummy devices.
    pub virtual_ones: BTreeSet<IpAddr>,
    /// The networks to which it is attached.
    pub networks: BTreeSet<IpNetwork>,
}

/// Lists them; `None` if the kernel does not say.
#[must_use]
pub fn host_addresses() -> Option<HostAddresses> {
    let mut found = HostAddresses::default();
    for interface in getifaddrs().ok()? {
        let mask = interface.netmask.as_ref().and_then(ip_of);
        let (ip, is_single) = match (address_of(&interface), mask) {
            (Some(IpAddr::V4(ip)), Some(IpAddr::V4(mask))) if !ip.is_link_local() => {
                (IpAddr::V4(ip), mask.is_broadcast())
            }
            (Some(IpAddr::V6(ip)), Some(IpAddr::V6(mask))) if !ip.is_unicast_link_local() => {
                (IpAddr::V6(ip), mask.to_bits() == u128::MAX)
            }
            _ => continue,
        };
        let has = |flag| interface.flags.contains(flag);
        let is_virtual = has(InterfaceFlags::IFF_LOOPBACK)
            || (has(InterfaceFlags::IFF_NOARP) && !has(InterfaceFlags::IFF_POINTOPOINT));
        let is_on = |device: &&str| interface.interface_name.starts_with(*device);
        if !is_virtual && !is_single {
            found.lasting.insert(ip);
            let network = |mask| {
                IpNetwork::with_netmask(IpNetwork::with_netmask(ip, mask).ok()?.network(), mask)
                    .ok()
            };
            found.networks.extend(mask.and_then(network));
        } else if !ip.is_loopback() && !SERVICE_DEVICES.iter().any(is_on) {
            found.virtual_ones.insert(ip);
        }
    }
    Some(found)
}

fn address_of(interface: &InterfaceAddress) -> Option<IpAddr> {
    ip_of(interface.address.as_ref()?)
}

fn ip_of(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
    let v6 = address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip()));
    v4.or(v6)
}

/// Name of the device that has the address.
#[must_use]
pub fn device_with(ip: IpAddr) -> Option<String> {
    let mut interfaces = getifaddrs().ok()?;
    let found = interfaces.find(|interface| address_of(interface) == Some(ip));
    found.map(|interface| interface.interface_name)
}

/// Whether `seen`, which a server says of this machine, is none of its `own` addresses.
#[must_use]
pub fn is_behind_nat(seen: &str, own: &[IpAddr]) -> bool {
    let seen = seen.parse::<IpAddr>();
    seen.is_ok_and(|seen| !own.is_empty() && !own.contains(&seen.to_canonical()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_that_is_seen_under_an_address_of_its_own_is_behind_no_nat() {
        let own = own_addresses();
        let loopback = IpAddr::from([127, 0, 0, 1]);
        assert!(own.contains(&loopback), "{own:?}");
        assert_eq!(device_with(loopback).as_deref(), Some("lo"));
        assert!(!is_behind_nat("127.0.0.1", &own));
        assert!(!is_behind_nat("::ffff:127.0.0.1", &own));
        assert!(is_behind_nat("203.0.113.77", &own));
        // A server that names no address, and a kernel that does not list addresses.
        assert!(!is_behind_nat("", &own) && !is_behind_nat("203.0.113.77", &[]));
    }
}

//! The underlay: devices, addresses and paths that lead to other nodes, and the packet size that they leave for pods.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{bail, ensure};
use clustermesh_api::Endpoint;
use clustermesh_node_core::UnderlayPath;
use rtnetlink::Handle;

use super::own_addresses::device_with;
use crate::base::config::{Config, Routing};
use crate::netlink::{self, DefaultRoute, Link, LinkAddress};

/// Bytes that the tunnel adds to a packet, IPv4 outside.
const TUNNEL_V4_BYTES: u32 = 50;
/// Bytes that the tunnel adds to a packet, IPv6 outside.
const TUNNEL_V6_BYTES: u32 = 70;
/// Bytes that WireGuard adds to a packet, IPv4 outside: IP, UDP, its own header and tag.
const WIREGUARD_V4_BYTES: u32 = 60;
/// The same, IPv6 outside.
const WIREGUARD_V6_BYTES: u32 = 80;
/// WireGuard pads packets to a multiple of this before it encrypts them.
const WIREGUARD_PADDING_BYTES: u32 = 16;

/// VirtualBox and QEMU give this address to the NAT card of every guest, so no other node reaches it.
const GUEST_NAT_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 2, 15));

/// The underlay as this node has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Underlay {
    /// Device indices.
    pub devices: Vec<u32>,
    /// Their names. Those of devices that are gone stay, so that rules which name them fit when they are recreated.
    pub names: Vec<String>,
    /// True if one of them is a bridge.
    pub has_bridge: bool,
    /// Addresses. The first one of each family is the tunnel's end.
    pub addresses: Vec<IpAddr>,
    /// The node's address on its own network, if `addresses` are valid only in the tunnel.
    pub device_address: Option<IpAddr>,
    /// Path to other nodes over IPv4.
    pub path_v4: Option<UnderlayPath>,
    /// Path to other nodes over IPv6.
    pub path_v6: Option<UnderlayPath>,
    /// Largest packet of pods, bytes.
    pub pod_mtu: u32,
    /// Largest IPv6 packet of pods to other nodes, bytes. With direct routing over IPv4, such packets still use the
    /// tunnel.
    pub pod_mtu_v6: u32,
    /// Largest packet that WireGuard accepts, bytes. It fits the underlay once it is encrypted.
    pub wireguard_mtu: u32,
}

/// Returns the largest packet that is no longer than `mtu` once it is padded and encrypted.
const fn inside_wireguard(mtu: u32, v4: bool) -> u32 {
    let overhead = if v4 {
        WIREGUARD_V4_BYTES
    } else {
        WIREGUARD_V6_BYTES
    };
    let inner = mtu.saturating_sub(overhead);
    inner - inner % WIREGUARD_PADDING_BYTES
}

/// Returns the rank of a device's address as the tunnel's end, the best first. Floating addresses, such as those of
/// kube-vip, come and go. They have no network of their own, or are younger than the machine's.
fn preference(address: &LinkAddress, default_sources: &[IpAddr]) -> impl Ord + use<> {
    let all_bits = if address.ip.is_ipv4() { 32 } else { 128 };
    (
        !default_sources.contains(&address.ip),
        address.prefix_bits == all_bits,
        address.created,
    )
}

/// Returns the devices that the configuration names.
async fn configured_devices(handle: &Handle, config: &Config) -> anyhow::Result<Vec<u32>> {
    let mut devices = Vec::new();
    for name in &config.underlay_devices {
        let Some(link) = netlink::link_by_name(handle, name).await? else {
            bail!("underlay_devices: there is no interface {name}");
        };
        devices.push(link.index);
    }
    Ok(devices)
}

/// Returns the device from whose address this host reaches its server, if that can be an underlay. Servers that the
/// configuration names by DNS do not count.
pub async fn device_to_server(handle: &Handle, config: &Config) -> Option<Link> {
    let server = config
        .server
        .endpoints
        .iter()
        .find_map(|url| Endpoint::of_client_url(url)?.address())?;
    let source = netlink::route_to(handle, None, server).await?.source?;
    let link = netlink::link_by_name(handle, &device_with(source)?)
        .await
        .ok()??;
    (link.has_ethernet_header && !link.is_loopback && !link.name.starts_with("cm_")).then_some(link)
}

/// Returns the devices that have one of the addresses. Loopback, dummy and point-to-point devices cannot carry the tunnel.
async fn devices_with(handle: &Handle, addresses: &[IpAddr]) -> anyhow::Result<Vec<u32>> {
    let mut devices = Vec::new();
    if addresses.is_empty() {
        return Ok(devices);
    }
    let addressed = netlink::addressed(handle).await?;
    for device in netlink::links(handle).await? {
        let can_carry = device.has_ethernet_header && !device.is_loopback && !device.noarp;
        if can_carry && addressed.contains(&device.index) {
            let own = netlink::link_addresses(handle, device.index).await?;
            if own.iter().any(|address| addresses.contains(&address.ip)) {
                devices.push(device.index);
            }
        }
    }
    Ok(devices)
}

/// Chooses the first address of each family, IPv4 first, and the devices that have them. `found` are devices with
/// addresses, the best first. If addresses are `configured`, only these count.
fn choose(
    found: &[(u32, IpAddr)],
    configured: &[IpAddr],
) -> anyhow::Result<(Vec<IpAddr>, [Option<u32>; 2])> {
    let mut addresses = Vec::new();
    let mut devices = [None, None];
    for (device, ip) in found {
        let wanted = configured.is_empty() || configured.contains(ip);
        let place = usize::from(ip.is_ipv6());
        if let Some(slot) = devices.get_mut(place)
            && slot.is_none()
            && wanted
        {
            *slot = Some(*device);
            addresses.push(*ip);
        }
    }
    if let Some(missing) = configured.iter().find(|ip| !addresses.contains(ip)) {
        bail!(
            "underlay_addresses: no underlay device has {missing}, or another of its family is named before"
        );
    }
    if addresses.is_empty() {
        bail!(
            "the underlay devices have no global address: if one is a port of a bridge or bond, name the bridge or bond in \
             underlay_devices"
        );
    }
    addresses.sort_by_key(IpAddr::is_ipv6);
    Ok((addresses, devices))
}

/// Returns the path to other nodes through a device that takes packets of up to `mtu` bytes.
fn path_through(device: u32, mtu: u32, v4: bool, config: &Config) -> UnderlayPath {
    let overhead = match (config.routing, v4) {
        // SRv6 needs less, but some packets for the same node take the tunnel.
        (Routing::Tunnel | Routing::Srv6, true) => TUNNEL_V4_BYTES,
        (Routing::Tunnel | Routing::Srv6, false) => TUNNEL_V6_BYTES,
        (Routing::Direct, _) => 0,
    };
    let inner = |mtu: u32| {
        let measured = u16::try_from(mtu.saturating_sub(overhead)).unwrap_or(u16::MAX);
        match config.mtu {
            0 => measured,
            most => measured.min(most),
        }
    };
    UnderlayPath {
        egress_ifindex: device,
        mtu_bytes: inner(mtu),
        encrypted_mtu_bytes: inner(inside_wireguard(mtu, v4)),
    }
}

impl Underlay {
    /// Finds devices and addresses. `held` are the present addresses. They stay the tunnel's ends while their devices
    /// have them, whatever addresses are added.
    ///
    /// # Errors
    /// A configured device is missing, or there is no address.
    pub async fn find(handle: &Handle, config: &Config, held: &[IpAddr]) -> anyhow::Result<Self> {
        let mut devices = configured_devices(handle, config).await?;
        let default = netlink::default_route().await?;
        if devices.is_empty() && config.underlay_addresses.is_empty() {
            devices = devices_with(handle, &config.node_ips).await?;
            if !devices.is_empty() {
                // Outside clients come by the default route, and pods leave by it.
                for device in netlink::links(handle).await? {
                    let is_new = !devices.contains(&device.index);
                    if is_new
                        && device.has_ethernet_header
                        && default.devices.contains(&device.index)
                    {
                        devices.push(device.index);
                    }
                }
            }
        }
        if devices.is_empty() {
            ensure!(
                !default.devices.is_empty(),
                "there is no default route: name the devices that lead to other nodes in underlay_devices"
            );
            devices.clone_from(&default.devices);
            if let [only] = devices[..]
                && config.underlay_addresses.is_empty()
                && netlink::addresses(handle, only)
                    .await?
                    .contains(&GUEST_NAT_ADDRESS)
                && let Some(shared) = device_to_server(handle, config).await
            {
                devices = vec![shared.index];
            }
        }
        if config.cloud_addresses {
            // Packets for pods also come by the machine's further interfaces.
            for (device, _) in netlink::source_routed(handle).await? {
                if !devices.contains(&device) {
                    devices.push(device);
                }
            }
        }
        Self::on(devices, handle, config, held, &default).await
    }

    /// Finds what has become of this underlay.
    ///
    /// The configured devices or the default route may lead to nothing usable, although this node still has its
    /// addresses. That happens when a device is renamed or joins a bridge. The underlay is then on the devices that
    /// have the addresses, and the fault is returned with it.
    ///
    /// # Errors
    /// As [`Self::find`]; or the device of an address is down.
    pub async fn find_again(
        &self,
        handle: &Handle,
        config: &Config,
    ) -> anyhow::Result<(Self, Option<anyhow::Error>)> {
        let configured = async {
            let found = Self::find(handle, config, &self.addresses).await?;
            found.if_up(handle).await
        };
        let fault = match configured.await {
            Ok(found) => return Ok((found, None)),
            Err(fault) => fault,
        };
        match self.find_by_addresses(handle, config).await {
            Ok(found) => Ok((found, Some(fault))),
            Err(_) => Err(fault),
        }
    }

    async fn find_by_addresses(&self, handle: &Handle, config: &Config) -> anyhow::Result<Self> {
        let held = self.device_addresses();
        let addressed = netlink::addressed(handle).await?;
        let mut devices = self.devices.clone();
        devices.retain(|device| addressed.contains(device));
        for device in netlink::links(handle).await? {
            let index = device.index;
            if addressed.contains(&index) && !device.is_loopback && !devices.contains(&index) {
                let addresses = netlink::link_addresses(handle, index).await?;
                if addresses.iter().any(|address| held.contains(&address.ip)) {
                    devices.push(index);
                }
            }
        }
        let found = Self::on(devices, handle, config, held, &DefaultRoute::default()).await?;
        let is_held = |ip| held.contains(ip);
        ensure!(
            found.device_addresses().iter().any(is_held),
            "no device has one of this node's addresses"
        );
        found.if_up(handle).await
    }

    /// Returns the addresses that the underlay's devices have.
    fn device_addresses(&self) -> &[IpAddr] {
        match &self.device_address {
            Some(address) => std::slice::from_ref(address),
            None => &self.addresses,
        }
    }

    /// Returns whether other nodes reach both underlays at the same addresses.
    #[must_use]
    pub fn has_addresses_of(&self, other: &Self) -> bool {
        (&self.addresses, self.device_address) == (&other.addresses, other.device_address)
    }

    /// Returns whether `next` lacks a device or an address that this underlay uses.
    #[must_use]
    pub fn is_lost_in(&self, next: &Self) -> bool {
        let is_kept = |ip| next.device_addresses().contains(ip);
        !self.device_addresses().iter().all(is_kept)
            || !self.devices.iter().all(|held| next.devices.contains(held))
    }

    /// A device that is down keeps its IPv4 addresses, but carries nothing.
    async fn if_up(self, handle: &Handle) -> anyhow::Result<Self> {
        let paths = [self.path_v4, self.path_v6];
        for device in netlink::links(handle).await? {
            let mut paths = paths.iter().flatten();
            ensure!(
                device.up || !paths.any(|path| path.egress_ifindex == device.index),
                "the underlay device {} is down",
                device.name
            );
        }
        Ok(self)
    }

    /// Chooses addresses and paths on these devices.
    async fn on(
        devices: Vec<u32>,
        handle: &Handle,
        config: &Config,
        held: &[IpAddr],
        default: &DefaultRoute,
    ) -> anyhow::Result<Self> {
        let facts = netlink::links(handle).await?;
        let of = |device: u32| facts.iter().find(|facts| facts.index == device);
        if let Some(bare) = devices
            .iter()
            .filter_map(|device| of(*device))
            .find(|facts| !facts.has_ethernet_header)
        {
            bail!(
                "the underlay device {} has no Ethernet header, which the eBPF programs need: name another one in underlay_devices",
                bare.name
            );
        }
        let mut found = Vec::new();
        for device in &devices {
            let mut of_device = netlink::link_addresses(handle, *device).await?;
            of_device.sort_by_key(|address| preference(address, &default.sources));
            found.extend(of_device.into_iter().map(|address| (*device, address.ip)));
        }
        // The sort is stable, so otherwise the order of the devices decides.
        found.sort_by_key(|(_, ip)| (!held.contains(ip), !config.node_ips.contains(ip)));
        let (mut addresses, mut egress) = choose(&found, &config.underlay_addresses)?;
        let machine = config.machine.as_ref();
        let mut device_address = None;
        if let Some(tunnel) = machine.and_then(|machine| machine.tunnel_address) {
            ensure!(
                egress[0].is_some(),
                "the underlay devices have no IPv4 address, which machine.tunnel_address needs"
            );
            egress[1] = None;
            device_address = addresses.first().copied();
            addresses = vec![tunnel.into()];
        }
        // A machine behind NAT reaches other nodes by its default route. In a pod, Cilium lowers only that route's MTU.
        let route_mtu = default.mtu.filter(|_| device_address.is_some());
        let mtu_of = |device: u32| {
            let own = of(device).map_or(1500, |facts| facts.mtu);
            let of_route = route_mtu.filter(|_| default.devices.contains(&device));
            of_route.map_or(own, |of_route| of_route.min(own))
        };
        let path = |device: Option<u32>, v4: bool| {
            device.map(|device| path_through(device, mtu_of(device), v4, config))
        };
        let [v4, v6] = egress;
        let path_v4 = path(v4, true);
        let path_v6 = path(v6, false);
        let is_srv6 = config.routing == Routing::Srv6;
        ensure!(
            !is_srv6 || path_v6.is_some(),
            "routing = \"srv6\" needs a global IPv6 address on an underlay device; see underlay_devices and underlay_addresses"
        );
        // Nodes with both families are reached over IPv4, unless they have SRv6. WireGuard over IPv4 leaves room for that.
        let pod_mtu = path_v4
            .filter(|_| !is_srv6 || config.encryption.is_on())
            .or(path_v6)
            .map_or(1430, |path| {
                u32::from(if config.encryption.is_on() {
                    path.encrypted_mtu_bytes
                } else {
                    path.mtu_bytes
                })
            });
        // This is too large for packets to nodes of the other family, but those are limited to their path's size
        // before.
        let inside = |device: Option<u32>, v4| device.map(|d| inside_wireguard(mtu_of(d), v4));
        let wireguard_mtu = inside(v4, true).max(inside(v6, false)).unwrap_or(1_280);
        let pod_mtu_v6 = match config.routing {
            Routing::Direct if path_v4.is_some() => pod_mtu.saturating_sub(TUNNEL_V4_BYTES),
            Routing::Direct | Routing::Tunnel | Routing::Srv6 => pod_mtu,
        };
        let links = || devices.iter().filter_map(|device| of(*device));
        Ok(Self {
            names: links().map(|facts| facts.name.clone()).collect(),
            has_bridge: links().any(|facts| facts.is_bridge),
            devices,
            addresses,
            device_address,
            path_v4,
            path_v6,
            pod_mtu,
            pod_mtu_v6,
            wireguard_mtu,
        })
    }

    /// Makes the devices send ARP requests only from their own addresses. With routed pods, the host talks to pods of
    /// other machines from the address of `cm_host`. Machines with a strict reverse path filter ignore requests from
    /// there.
    ///
    /// # Errors
    /// A device's setting cannot be written.
    pub fn ask_by_own_addresses(&self) -> anyhow::Result<()> {
        for name in &self.names {
            netlink::write_sysctl(&format!("net/ipv4/conf/{name}/arp_announce"), "2")?;
        }
        Ok(())
    }

    /// Returns the bridges of the underlay on which netfilter routes packets after NAT under a strict reverse path
    /// filter. That drops those of directly routed pods before the eBPF programs see them.
    ///
    /// # Errors
    /// The kernel does not list the devices, or a bridge is gone.
    pub async fn strict_bridges(&self, handle: &Handle) -> anyhow::Result<Vec<String>> {
        let mut found = Vec::new();
        // The setting does not exist without the module br_netfilter.
        if netlink::read_sysctl("net/bridge/bridge-nf-call-iptables").is_ok_and(|on| on == "1") {
            for device in netlink::links(handle).await? {
                if device.is_bridge
                    && self.devices.contains(&device.index)
                    && !netlink::accepts_other_paths(&device.name)?
                {
                    found.push(device.name);
                }
            }
        }
        Ok(found)
    }

    /// Returns the names of the devices.
    #[must_use]
    pub fn device_names(&self) -> Vec<String> {
        self.names.clone()
    }

    /// Returns the addresses as text.
    #[must_use]
    pub fn address_texts(&self) -> Vec<String> {
        self.addresses.iter().map(ToString::to_string).collect()
    }

    /// Returns the tunnel's end for a family.
    #[must_use]
    pub fn of_family(&self, v4: bool) -> Option<IpAddr> {
        self.addresses.iter().copied().find(|ip| ip.is_ipv4() == v4)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_floating_address_is_no_end_of_the_tunnel_beside_the_machines_own() {
        let address = |ip: &str, prefix_bits, created| LinkAddress {
            ip: ip.parse().unwrap(),
            prefix_bits,
            created,
        };
        let best = |mut addresses: Vec<LinkAddress>, sources: &[IpAddr]| {
            addresses.sort_by_key(|address| preference(address, sources));
            addresses[0].ip.to_string()
        };
        // The kernel's order: over IPv6 the youngest address first, over IPv4 the last one that was set again.
        let v6 = vec![address("2001:db8::2", 64, 9), address("2001:db8::1", 64, 5)];
        assert_eq!(best(v6.clone(), &[]), "2001:db8::1");
        assert_eq!(best(v6.clone(), &[v6[0].ip]), "2001:db8::2");
        let v4 = vec![address("192.0.2.200", 32, 5), address("192.0.2.1", 24, 9)];
        assert_eq!(best(v4, &[]), "192.0.2.1");
    }

    #[test]
    fn a_packet_that_fills_its_path_fits_the_underlay_sealed() {
        for (underlay, v4, inside) in [
            (1_500, true, 1_440),
            (1_500, false, 1_408),
            (9_000, true, 8_928),
            (1_280, true, 1_216),
            (40, true, 0),
        ] {
            assert_eq!(inside_wireguard(underlay, v4), inside);
            let overhead = if v4 {
                WIREGUARD_V4_BYTES
            } else {
                WIREGUARD_V6_BYTES
            };
            let sealed = inside.next_multiple_of(WIREGUARD_PADDING_BYTES) + overhead;
            assert!(inside == 0 || sealed <= underlay);
        }
    }
}

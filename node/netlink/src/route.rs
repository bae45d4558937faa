//! Routes and neighbours.

mod scan;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::net::IpAddr;

use clustermesh_ebpf_abi::{
    ROUTE_PROTOCOL, ROUTE_TABLE_EGRESS, ROUTE_TABLE_FIRST, ROUTE_TABLE_INTERFACES,
    ROUTE_TABLE_INTERFACES_COUNT, ROUTE_TABLE_SEALED, ROUTE_TABLE_SIZES,
};
use futures_util::TryStreamExt as _;
use ipnetwork::IpNetwork;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::neighbour::NeighbourState;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteIp6Tunnel, RouteIpTunnel,
    RouteMessage, RouteMetric, RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::{Handle, NeighbourMessageBuilder, RouteMessageBuilder};

use super::list::list;
use super::{NetlinkError, interface_name, sysctl};

pub use scan::{ForeignRoute, foreign_routes, held_routes, on_link_routes, routes_of};
pub(crate) use scan::{routes_by, routes_in};

/// Protocol number of our routes and rules (`RTPROT_*`, free range). We never change those with another number.
pub(super) const PROTOCOL: RouteProtocol = RouteProtocol::Other(ROUTE_PROTOCOL);

/// A route through one device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// Destination.
    pub destination: IpNetwork,
    /// Next hop. The device reaches it even if no other route says so.
    pub gateway: Option<IpAddr>,
    /// Source address of the machine's own packets.
    pub source: Option<IpAddr>,
    /// Largest packet, bytes; 0 = the device's.
    pub mtu: u32,
    /// The table that contains the route.
    pub table: Table,
    /// The tunnel that a VXLAN device for all networks puts the packets into.
    pub tunnel: Option<Tunnel>,
}

impl Route {
    /// A route without next hop, source, MTU or tunnel.
    #[must_use]
    pub const fn on_link(table: Table, destination: IpNetwork) -> Self {
        Self {
            destination,
            gateway: None,
            source: None,
            mtu: 0,
            table,
            tunnel: None,
        }
    }
}

/// A tunnel to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tunnel {
    /// This machine's end.
    pub from: IpAddr,
    /// The other node's end, of the same family.
    pub to: IpAddr,
    /// Identity of the sender, which the tunnel's packets carry.
    pub identity: u32,
}

/// A routing table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Table {
    /// The machine's main table.
    Main,
    /// Our own table. It precedes those that other programs' rules choose by a packet's source.
    First,
    /// Routes of the machine's own packets to some addresses, with a size limit. It directly precedes the main table.
    Sizes,
    /// Routes into WireGuard for tunnel packets, on machines without eBPF programs.
    Sealed,
    /// The route of a machine's own packets to their egress gateway.
    Egress,
    /// Table of a pod's further interface ([`Table::of_interface`]), or of a machine's interface in a cloud.
    Interface(u8),
}

/// Metric of refusals. It is higher than the kernel's own for IPv6 routes (1024), so every real route goes first.
const REFUSAL_METRIC: u32 = 4_096;

impl Table {
    /// Returns the table of an interface. Only packets from the interface's own address use it.
    #[must_use]
    pub fn of_interface(index: u32) -> Self {
        let place =
            u8::try_from(index % u32::from(ROUTE_TABLE_INTERFACES_COUNT)).unwrap_or_default();
        Self::Interface(ROUTE_TABLE_INTERFACES + place)
    }

    /// Returns the table's number in the kernel.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Self::Main => RouteHeader::RT_TABLE_MAIN,
            Self::First => ROUTE_TABLE_FIRST,
            Self::Sizes => ROUTE_TABLE_SIZES,
            Self::Sealed => ROUTE_TABLE_SEALED,
            Self::Egress => ROUTE_TABLE_EGRESS,
            Self::Interface(number) => number,
        }
    }
}

fn invalid(destination: IpNetwork, cause: &dyn Display) -> NetlinkError {
    let cause = io::Error::new(io::ErrorKind::InvalidInput, cause.to_string());
    NetlinkError::other(format!("make a route to {destination}"), cause)
}

/// Begins a route of ours.
pub(super) fn own_route(table: Table, to: IpNetwork) -> RouteMessageBuilder<IpAddr> {
    RouteMessageBuilder::<IpAddr>::new_static()
        .protocol(PROTOCOL)
        .table_id(table.number().into())
        .destination_prefix(to.network(), to.prefix())
}

pub(super) fn message(index: u32, route: &Route) -> Result<RouteMessage, NetlinkError> {
    let destination = route.destination;
    let bad = |cause: &dyn Display| invalid(destination, cause);
    let mut builder = own_route(route.table, destination).output_interface(index);
    if let Some(gateway) = route.gateway {
        builder = builder.gateway(gateway).onlink();
    } else if destination.is_ipv4() {
        builder = builder.scope(RouteScope::Link);
    }
    if let Some(source) = route.source {
        if source.is_ipv4() != destination.is_ipv4() {
            return Err(bad(&format!("the source {source} is of another family")));
        }
        builder = builder.pref_source(source);
    }
    if let Some(tunnel) = route.tunnel {
        let id = tunnel.identity.into();
        builder = match (tunnel.from, tunnel.to) {
            (IpAddr::V4(from), IpAddr::V4(to)) => builder.encap_ip(vec![
                RouteIpTunnel::Id(id),
                RouteIpTunnel::Source(from),
                RouteIpTunnel::Destination(to),
            ]),
            (IpAddr::V6(from), IpAddr::V6(to)) => builder.encap_ip6(vec![
                RouteIp6Tunnel::Id(id),
                RouteIp6Tunnel::Source(from),
                RouteIp6Tunnel::Destination(to),
            ]),
            _ => return Err(bad(&"the tunnel's ends are of two families")),
        };
    }
    let mut message = builder.build();
    if route.mtu != 0 {
        message
            .attributes
            .push(RouteAttribute::Metrics(vec![RouteMetric::Mtu(route.mtu)]));
    }
    Ok(message)
}

/// Adds a route, or replaces the one to the same destination.
///
/// # Errors
/// The kernel refused it.
pub async fn put_route(handle: &Handle, index: u32, route: &Route) -> Result<(), NetlinkError> {
    let request = handle.route().replace(message(index, route)?);
    request.execute().await.map_err(|error| {
        let to = route.destination;
        NetlinkError::new(
            format!("add a route to {to} through interface {index}"),
            error,
        )
    })
}

/// Makes an IPv4 address the host's own, although no link has it. The route goes with the link.
///
/// # Errors
/// The kernel refused it.
pub async fn put_local_route(handle: &Handle, index: u32, ip: IpAddr) -> Result<(), NetlinkError> {
    let builder = own_route(Table::Main, ip.into()).table_id(libc::RT_TABLE_LOCAL.into());
    let builder = builder.kind(RouteType::Local).scope(RouteScope::Host);
    let request = handle
        .route()
        .replace(builder.output_interface(index).build());
    let added = request.execute().await;
    added.map_err(|error| NetlinkError::new(format!("add a local route to {ip}"), error))
}

fn refusal(table: Table, destination: IpNetwork) -> RouteMessage {
    let builder = own_route(table, destination).priority(REFUSAL_METRIC);
    builder.kind(RouteType::Unreachable).build()
}

/// Makes a table refuse packets to these destinations whenever it has no other route to them. Earlier refusals go if the
/// list is `complete`.
///
/// # Errors
/// The kernel refused something.
pub async fn refuse_without_route(
    handle: &Handle,
    table: Table,
    wanted: &BTreeSet<IpNetwork>,
    complete: bool,
) -> Result<(), NetlinkError> {
    let mut held = BTreeSet::new();
    for message in routes_in(table).await? {
        let header = &message.header;
        if header.kind == RouteType::Unreachable && header.protocol == PROTOCOL {
            held.extend(destination(&message));
        }
    }
    for missing in wanted.difference(&held) {
        let request = handle.route().add(refusal(table, *missing));
        let added = request.execute().await;
        added.map_err(|e| NetlinkError::new(format!("refuse packets to {missing}"), e))?;
    }
    for gone in held.difference(wanted).filter(|_| complete) {
        let deleted = handle.route().del(refusal(table, *gone)).execute().await;
        deleted.map_err(|e| NetlinkError::new(format!("allow packets to {gone}"), e))?;
    }
    Ok(())
}

/// Removes a route. It is no error if the route is already gone.
///
/// # Errors
/// The kernel refused it.
pub async fn delete_route(
    handle: &Handle,
    index: u32,
    table: Table,
    destination: IpNetwork,
) -> Result<(), NetlinkError> {
    delete(handle, message(index, &Route::on_link(table, destination))?).await
}

/// The route may be gone already, for example together with its device.
pub(super) async fn delete(handle: &Handle, route: RouteMessage) -> Result<(), NetlinkError> {
    let to = destination(&route).map_or("default".to_owned(), |to| to.to_string());
    let deleted = handle.route().del(route).execute().await;
    deleted
        .or_else(|e| NetlinkError::new(format!("delete the route to {to}"), e).unless(libc::ESRCH))
}

/// Returns the IPv4 routes of all tables through a device, in a form and order in which the kernel takes them again.
pub(super) async fn saved_routes(index: u32) -> Result<Vec<RouteMessage>, NetlinkError> {
    let mut routes = scan::routes_through(index).await?;
    routes.retain(|route| route.header.address_family == AddressFamily::Inet);
    for route in &mut routes {
        route.header.flags &= RouteFlags::OnLink;
    }
    // A next hop needs a route itself.
    routes.sort_by_key(|route| route.header.scope != RouteScope::Link);
    Ok(routes)
}

pub(super) fn ip_of(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some(IpAddr::V4(*ip)),
        RouteAddress::Inet6(ip) => Some(IpAddr::V6(*ip)),
        _ => None,
    }
}

/// The route that the kernel chooses for a packet of this host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChosenRoute {
    /// The outgoing device.
    pub device: u32,
    /// The source address, unless the question had one.
    pub source: Option<IpAddr>,
    /// The destination is this host.
    pub is_local: bool,
}

/// Asks the kernel as `ip route get` does, so all routing rules apply. `None`: there is no route.
pub async fn route_to(handle: &Handle, from: Option<IpAddr>, to: IpAddr) -> Option<ChosenRoute> {
    let address = |ip| match ip {
        IpAddr::V4(ip) => RouteAddress::Inet(ip),
        IpAddr::V6(ip) => RouteAddress::Inet6(ip),
    };
    let mut question = RouteMessage::default();
    let bits = IpNetwork::from(to).prefix();
    question.header.address_family = if to.is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    };
    question.header.destination_prefix_length = bits;
    question
        .attributes
        .push(RouteAttribute::Destination(address(to)));
    if let Some(from) = from {
        question.header.source_prefix_length = bits;
        question
            .attributes
            .push(RouteAttribute::Source(address(from)));
    }
    let mut answers = std::pin::pin!(handle.route().lookup(question).ok()?.execute());
    let answer = answers.try_next().await.ok()??;
    let mut chosen = ChosenRoute {
        is_local: answer.header.kind == RouteType::Local,
        ..ChosenRoute::default()
    };
    for attribute in &answer.attributes {
        match attribute {
            RouteAttribute::Oif(index) => chosen.device = *index,
            RouteAttribute::PrefSource(address) => chosen.source = ip_of(address),
            _ => {}
        }
    }
    Some(chosen)
}

/// The machine's default route.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DefaultRoute {
    /// The device, or several that share the load.
    pub devices: Vec<u32>,
    /// Source addresses that the machine uses on default routes, of both families.
    pub sources: Vec<IpAddr>,
    /// The MTU that the route itself carries, bytes.
    pub mtu: Option<u32>,
}

/// Returns the default route with the lowest metric, IPv4 first; without a device if there is none.
///
/// # Errors
/// The kernel refused the question.
pub async fn default_route() -> Result<DefaultRoute, NetlinkError> {
    let mut found = Vec::new();
    let mut sources = Vec::new();
    for message in scan::main_defaults().await? {
        if !is_default(&message) {
            continue;
        }
        let mut metric = 0;
        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Priority(found) => metric = *found,
                RouteAttribute::PrefSource(RouteAddress::Inet(ip)) => sources.push(IpAddr::V4(*ip)),
                RouteAttribute::PrefSource(RouteAddress::Inet6(ip)) => {
                    sources.push(IpAddr::V6(*ip));
                }
                _ => {}
            }
        }
        let v6 = message.header.address_family != AddressFamily::Inet;
        let devices = next_devices(&message);
        if !devices.is_empty() {
            found.push((v6, metric, devices, super::sizes::size(&message)));
        }
    }
    let (_, _, devices, mtu) = found.into_iter().min().unwrap_or_default();
    Ok(DefaultRoute {
        devices,
        sources,
        mtu,
    })
}

/// Returns the devices of one family's default routes, each with the number of the route's table.
///
/// # Errors
/// The kernel refused the question.
pub async fn default_devices(handle: &Handle, v4: bool) -> Result<Vec<(u32, u8)>, NetlinkError> {
    let mut found = Vec::new();
    for message in dump(handle).await? {
        let is_v4 = message.header.address_family == AddressFamily::Inet;
        if is_default(&message) && is_v4 == v4 {
            let devices = next_devices(&message).into_iter();
            found.extend(devices.map(|device| (device, message.header.table)));
        }
    }
    Ok(found)
}

fn is_default(message: &RouteMessage) -> bool {
    message.header.destination_prefix_length == 0 && message.header.kind == RouteType::Unicast
}

/// Returns the devices of a route. One with several next hops has no device of its own.
fn next_devices(message: &RouteMessage) -> Vec<u32> {
    let mut devices = Vec::new();
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Oif(oif) => devices.push(*oif),
            RouteAttribute::MultiPath(hops) => {
                devices.extend(hops.iter().map(|hop| hop.interface_index));
            }
            _ => {}
        }
    }
    devices.sort_unstable();
    devices.dedup();
    devices
}

/// Keeps IPv6 default routes from router advertisements on a machine that forwards, where the kernel would drop them.
/// Only devices with such a route continue to accept advertisements. On others, containers could send the host routes.
///
/// # Errors
/// The kernel refused the question, or a setting cannot be written.
pub async fn keep_advertised_routes() -> Result<(), NetlinkError> {
    for message in routes_by(RouteProtocol::Ra).await? {
        if message.header.destination_prefix_length != 0 {
            continue;
        }
        let device = message.attributes.iter().find_map(|a| match a {
            RouteAttribute::Oif(oif) => interface_name(*oif),
            _ => None,
        });
        let Some(device) = device else { continue };
        let setting = format!("net/ipv6/conf/{device}/accept_ra");
        // 0: another program handles advertisements.
        if sysctl::read(&setting)? == "1" {
            sysctl::write(&setting, "2")?;
        }
    }
    Ok(())
}

async fn dump(handle: &Handle) -> Result<Vec<RouteMessage>, NetlinkError> {
    let mut found = Vec::new();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let request = || handle.route().dump().match_family(family).execute();
        found.extend(list("routes", request).await?);
    }
    Ok(found)
}

pub(super) fn destination(message: &RouteMessage) -> Option<IpNetwork> {
    let ip: IpAddr = message.attributes.iter().find_map(|a| match a {
        RouteAttribute::Destination(RouteAddress::Inet(ip)) => Some(IpAddr::V4(*ip)),
        RouteAttribute::Destination(RouteAddress::Inet6(ip)) => Some(IpAddr::V6(*ip)),
        _ => None,
    })?;
    IpNetwork::new(ip, message.header.destination_prefix_length).ok()
}

/// Adds a fixed neighbour entry, which needs no resolution.
///
/// # Errors
/// The kernel refused it.
pub async fn add_neighbour(
    handle: &Handle,
    index: u32,
    ip: IpAddr,
    mac: [u8; 6],
) -> Result<(), NetlinkError> {
    let neighbour = NeighbourMessageBuilder::new()
        .ifindex(index)
        .destination(ip)
        .link_layer_address(&mac)
        .state(NeighbourState::Permanent);
    handle
        .neighbour()
        .replace(neighbour.build())
        .execute()
        .await
        .map_err(|error| NetlinkError::new(format!("fix the neighbour {ip}"), error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::in_own_namespace;

    fn ip(arguments: &str) {
        let mut command = std::process::Command::new("ip");
        let status = command.args(arguments.split(' ')).status().unwrap();
        assert!(status.success(), "ip {arguments}");
    }

    #[test]
    fn only_devices_with_an_advertised_default_route_go_on_taking_advertisements() {
        in_own_namespace(async {
            for device in ["advertised", "configured", "handled"] {
                ip(&format!(
                    "link add {device} type veth peer name {}x",
                    &device[..5]
                ));
                ip(&format!("link set {device} up"));
                let accepts = if device == "handled" { "0" } else { "1" };
                sysctl::write(&format!("net/ipv6/conf/{device}/accept_ra"), accepts).unwrap();
            }
            ip("-6 route add default via fe80::1 dev advertised proto ra metric 1");
            ip("-6 route add default via fe80::1 dev configured proto static metric 2");
            ip("-6 route add default via fe80::1 dev handled proto ra metric 3");
            keep_advertised_routes().await.unwrap();
            for (device, expected) in [("advertised", "2"), ("configured", "1"), ("handled", "0")] {
                let setting = format!("net/ipv6/conf/{device}/accept_ra");
                assert_eq!(sysctl::read(&setting).unwrap(), expected, "{device}");
            }
        });
    }

    #[test]
    fn a_route_names_the_ends_of_its_tunnel_and_the_sender() {
        in_own_namespace(async {
            let handle = crate::connect().unwrap();
            let create = crate::create_external_vxlan(&handle, "tunnels", 8_472);
            create.await.unwrap();
            ip("link set tunnels up");
            let index = nix::net::if_::if_nametoindex("tunnels").unwrap();
            for (from, to) in [
                ("192.0.2.1", "192.0.2.2"),
                ("192.0.2.1", "192.0.2.3"),
                ("2001:db8::1", "2001:db8::2"),
            ] {
                let route = Route {
                    destination: "10.1.2.0/24".parse().unwrap(),
                    gateway: None,
                    source: None,
                    mtu: 1_400,
                    table: Table::First,
                    tunnel: Some(Tunnel {
                        from: from.parse().unwrap(),
                        to: to.parse().unwrap(),
                        identity: 70_001,
                    }),
                };
                put_route(&handle, index, &route).await.unwrap();
                let mut command = std::process::Command::new("ip");
                command.args(["route", "show", "table", "88"]);
                let shown = String::from_utf8(command.output().unwrap().stdout).unwrap();
                let is_there = shown.contains("id 70001") && shown.contains(&format!("dst {to}"));
                assert!(is_there && shown.lines().count() == 1, "{shown}");
            }
            let destination = "10.1.2.0/24".parse().unwrap();
            let held = routes_of(index).await.unwrap();
            assert!(held.contains(&(Table::First, destination)), "{held:?}");
            delete_route(&handle, index, Table::First, destination)
                .await
                .unwrap();
            assert!(routes_of(index).await.unwrap().is_empty());
        });
    }

    #[test]
    fn a_machine_with_two_equal_ways_out_has_a_default_route() {
        in_own_namespace(async {
            for (device, number) in [("up1", 1), ("up2", 2)] {
                ip(&format!("link add {device} type veth peer name {device}x"));
                ip(&format!("link set {device} up"));
                ip(&format!("link set {device}x up"));
                ip(&format!("address add 192.0.{number}.2/24 dev {device}"));
            }
            assert!(default_route().await.unwrap().devices.is_empty());
            ip("route add default nexthop via 192.0.1.1 nexthop via 192.0.2.1");
            let found = default_route().await.unwrap();
            let devices = ["up1", "up2"].map(|name| nix::net::if_::if_nametoindex(name).unwrap());
            assert_eq!(found.devices, devices);
            assert_eq!(found.mtu, None);
            ip("route replace default via 192.0.1.1 mtu 1450");
            assert_eq!(default_route().await.unwrap().mtu, Some(1450));
        });
    }
}

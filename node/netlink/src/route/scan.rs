//! Reads routes one by one, in the network namespace of the calling thread. A large mesh has too many to parse and collect them all.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use clustermesh_ebpf_abi::ROUTE_PROTOCOL;
use ipnetwork::IpNetwork;
use libc::NETLINK_ROUTE;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::route::{RouteMessage, RouteProtocol};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};

use super::{Route, Table};
use crate::NetlinkError;
use crate::raw::{self, find, number};

/// `struct rtmsg`, and the places of its fields.
type Header = [u8; 12];
const PREFIX_LENGTH: usize = 1;
const TABLE: usize = 4;
const PROTOCOL: usize = 5;
const TYPE: usize = 7;
const RTAX_MTU: u16 = 2;
/// A next hop of the other address family.
const RTA_VIA: u16 = 18;
/// Another CNI plugin may have one for each pod.
const ON_LINK_ROUTES_MAX: usize = 16_384;

/// Gives `note` the header and the attributes of each route, until it returns false for that family.
async fn scan<T: Default + Send + 'static>(
    table: u8,
    note: impl Fn(&mut T, &Header, &[u8]) -> bool + Send + 'static,
) -> Result<T, NetlinkError> {
    let sockets = [AddressFamily::Inet, AddressFamily::Inet6]
        .map(|family| (u8::from(family), raw::open(NETLINK_ROUTE)));
    let read = move || {
        let (mut found, mut datagram) = (T::default(), vec![0; raw::DATAGRAM_BYTES_MAX]);
        for (family, socket) in sockets {
            let (socket, mut request, mut goes_on) = (socket?, Header::default(), true);
            (request[0], request[TABLE]) = (family, table);
            // Without this, as before Linux 4.20, the kernel lists all tables.
            drop(socket.set_netlink_strict_chk(true));
            socket.send(&raw::request(libc::RTM_GETROUTE, raw::DUMP, &request)?, 0)?;
            while goes_on {
                let length = socket.recv(&mut datagram, 0)?;
                let has_ended = raw::read(&datagram[..length], |_, body| {
                    if let Some((header, attributes)) = body.split_first_chunk::<12>() {
                        // A kernel without this family answers with the others.
                        goes_on =
                            goes_on && header[0] == family && note(&mut found, header, attributes);
                    }
                });
                goes_on &= match has_ended {
                    // The table has never had a route.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => false,
                    other => !other?,
                };
            }
        }
        Ok(found)
    };
    let found = tokio::task::spawn_blocking(read)
        .await
        .unwrap_or_else(|error| Err(io::Error::from(error)));
    found.map_err(|error| NetlinkError::other("list routes", error))
}

fn address(attributes: &[u8], kind: u16) -> Option<IpAddr> {
    let bytes = find(attributes, kind);
    number::<4, _>(bytes, IpAddr::from).or(number::<16, _>(bytes, IpAddr::from))
}

fn parse(header: &Header, attributes: &[u8]) -> Option<RouteMessage> {
    let bytes = raw::request(libc::RTM_NEWROUTE, 0, &[&header[..], attributes].concat()).ok()?;
    match NetlinkMessage::deserialize(&bytes).ok()?.payload {
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewRoute(route)) => Some(route),
        _ => None,
    }
}

/// Returns the routes of one table.
pub(crate) async fn routes_in(table: Table) -> Result<Vec<RouteMessage>, NetlinkError> {
    select(table.number(), TABLE, table.number()).await
}

/// Returns the routes of one protocol.
pub(crate) async fn routes_by(protocol: RouteProtocol) -> Result<Vec<RouteMessage>, NetlinkError> {
    select(libc::RT_TABLE_UNSPEC, PROTOCOL, protocol.into()).await
}

/// Returns the unicast routes of all tables whose only next hop is on this device.
pub(super) async fn routes_through(index: u32) -> Result<Vec<RouteMessage>, NetlinkError> {
    scan(
        libc::RT_TABLE_UNSPEC,
        move |found: &mut Vec<_>, header, attributes| {
            if header[TYPE] == libc::RTN_UNICAST
                && number(find(attributes, libc::RTA_OIF), u32::from_ne_bytes) == Some(index)
            {
                found.extend(parse(header, attributes));
            }
            true
        },
    )
    .await
}

async fn select(table: u8, field: usize, value: u8) -> Result<Vec<RouteMessage>, NetlinkError> {
    scan(table, move |found: &mut Vec<_>, header, attributes| {
        if header[field] == value {
            found.extend(parse(header, attributes));
        }
        true
    })
    .await
}

/// Returns the default routes of the main table.
pub(super) async fn main_defaults() -> Result<Vec<RouteMessage>, NetlinkError> {
    scan(
        libc::RT_TABLE_MAIN,
        |found: &mut Vec<_>, header, attributes| {
            if header[TABLE] != libc::RT_TABLE_MAIN {
                return true;
            }
            if header[PREFIX_LENGTH] == 0 {
                found.extend(parse(header, attributes));
            }
            // The kernel lists the IPv4 routes of a table by their addresses.
            address(attributes, libc::RTA_DST).is_none_or(|to| to.is_ipv6() || to.is_unspecified())
        },
    )
    .await
}

/// Returns our own routes through a device, each as its table and destination.
///
/// # Errors
/// The kernel refused the question.
pub async fn routes_of(index: u32) -> Result<BTreeSet<(Table, IpNetwork)>, NetlinkError> {
    Ok(held_routes(index).await?.into_keys().collect())
}

/// Like [`routes_of`], with the content of each route except its tunnel.
///
/// # Errors
/// The kernel refused the question.
pub async fn held_routes(index: u32) -> Result<BTreeMap<(Table, IpNetwork), Route>, NetlinkError> {
    scan(
        libc::RT_TABLE_UNSPEC,
        move |found: &mut BTreeMap<_, _>, header, attributes| {
            let mut tables = [Table::Main, Table::First, Table::Sealed].into_iter();
            if header[PROTOCOL] == ROUTE_PROTOCOL
                && number(find(attributes, libc::RTA_OIF), u32::from_ne_bytes) == Some(index)
                && let Some(table) = tables.find(|table| table.number() == header[TABLE])
                && let Some(Ok(to)) = address(attributes, libc::RTA_DST)
                    .map(|to| IpNetwork::new(to, header[PREFIX_LENGTH]))
            {
                let mtu = find(attributes, libc::RTA_METRICS).and_then(|all| find(all, RTAX_MTU));
                let route = Route {
                    gateway: address(attributes, libc::RTA_GATEWAY),
                    source: address(attributes, libc::RTA_PREFSRC),
                    mtu: number(mtu, u32::from_ne_bytes).unwrap_or(0),
                    ..Route::on_link(table, to)
                };
                found.insert((table, to), route);
            }
            true
        },
    )
    .await
}

/// A unicast route of another program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForeignRoute {
    /// Its prefix.
    pub destination: IpNetwork,
    /// The outgoing device, if it has only one.
    pub device: Option<u32>,
    /// It is in the main table.
    pub is_main: bool,
}

/// Returns at most `limit` such routes of each address family, from all tables, without default routes.
///
/// # Errors
/// The kernel refused the question.
pub async fn foreign_routes(limit: usize) -> Result<Vec<ForeignRoute>, NetlinkError> {
    let note = move |found: &mut [Vec<ForeignRoute>; 2], header: &Header, attributes: &[u8]| {
        let found = &mut found[usize::from(i32::from(header[0]) == libc::AF_INET6)];
        if header[PROTOCOL] != ROUTE_PROTOCOL
            && header[TYPE] == libc::RTN_UNICAST
            && let Some(Ok(destination)) = address(attributes, libc::RTA_DST)
                .map(|to| IpNetwork::new(to, header[PREFIX_LENGTH]))
        {
            found.push(ForeignRoute {
                destination,
                device: number(find(attributes, libc::RTA_OIF), u32::from_ne_bytes),
                is_main: header[TABLE] == libc::RT_TABLE_MAIN,
            });
        }
        found.len() < limit
    };
    Ok(scan(libc::RT_TABLE_UNSPEC, note).await?.concat())
}

/// Returns other programs' routes without a next hop in the main table, each as its destination and device.
///
/// # Errors
/// The kernel refused the question.
pub async fn on_link_routes() -> Result<Vec<(IpNetwork, u32)>, NetlinkError> {
    let note = |found: &mut Vec<(IpNetwork, u32)>, header: &Header, attributes: &[u8]| {
        let has = |kind| find(attributes, kind).is_some();
        if (header[TABLE], header[TYPE]) == (libc::RT_TABLE_MAIN, libc::RTN_UNICAST)
            && header[PROTOCOL] != ROUTE_PROTOCOL
            // The kernel adds such a route for each floating IPv6 address.
            && (header[PROTOCOL], header[PREFIX_LENGTH]) != (libc::RTPROT_KERNEL, 128)
            && !(has(libc::RTA_GATEWAY) || has(RTA_VIA))
            && let Some(device) = number(find(attributes, libc::RTA_OIF), u32::from_ne_bytes)
            && let Some(Ok(to)) = address(attributes, libc::RTA_DST)
                .map(|to| IpNetwork::new(to, header[PREFIX_LENGTH]))
        {
            found.push((to, device));
        }
        found.len() < ON_LINK_ROUTES_MAX
    };
    scan(libc::RT_TABLE_MAIN, note).await
}

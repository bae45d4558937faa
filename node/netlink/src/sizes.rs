//! Limits the size of the machine's own packets to single addresses, with copies of the main table's routes that carry
//! an MTU.
//!
//! These routes are in a table directly before the main one, so rules of other programs still come first. Marked
//! packets skip it, because a size that the kernel learns for a route applies to all packets on it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use rtnetlink::Handle;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteNextHopFlags,
    RouteType,
};

use super::NetlinkError;
use super::route::{PROTOCOL, Table, delete, destination, routes_in};

/// Limits the machine's own packets to these addresses to the given sizes, bytes. All other addresses lose their limit.
///
/// # Errors
/// The kernel refused something. Routes that it has already accepted stay.
pub async fn limit_sizes(
    handle: &Handle,
    most_bytes: &BTreeMap<IpAddr, u32>,
) -> Result<(), NetlinkError> {
    let mut machines: BTreeMap<IpNetwork, RouteMessage> = BTreeMap::new();
    let mut held: BTreeMap<IpAddr, RouteMessage> = BTreeMap::new();
    let mut routes = routes_in(Table::Sizes).await?;
    if !most_bytes.is_empty() {
        routes.extend(routes_in(Table::Main).await?);
    }
    for route in routes {
        let prefix = destination(&route).or_else(|| everything(&route));
        let Some(prefix) = prefix else { continue };
        if route.header.table == Table::Sizes.number() && route.header.protocol == PROTOCOL {
            held.insert(prefix.network(), route);
        } else if route.header.table == RouteHeader::RT_TABLE_MAIN && is_alive(&route) {
            let known = machines.get(&prefix);
            if known.is_none_or(|known| metric(&route) < metric(known)) {
                machines.insert(prefix, route);
            }
        }
    }
    for (address, most_bytes) in most_bytes {
        let Some(route) = route_to(&machines, *address) else {
            continue;
        };
        let wanted = limited(route, *address, *most_bytes);
        let is_held = held
            .remove(address)
            .is_some_and(|held| path(&held) == path(&wanted));
        if !is_held {
            let added = handle.route().replace(wanted).execute().await;
            added.map_err(|error| {
                NetlinkError::new(format!("limit the size of packets to {address}"), error)
            })?;
        }
    }
    for route in held.into_values() {
        delete(handle, route).await?;
    }
    Ok(())
}

/// Moves packets with a size limit to the machine's present routes. The limits stay the same.
///
/// # Errors
/// As [`limit_sizes`].
pub async fn follow_routes(handle: &Handle) -> Result<(), NetlinkError> {
    let mut most_bytes = BTreeMap::new();
    for route in routes_in(Table::Sizes).await? {
        if route.header.protocol == PROTOCOL
            && let (Some(prefix), Some(bytes)) = (destination(&route), size(&route))
        {
            most_bytes.insert(prefix.network(), bytes);
        }
    }
    limit_sizes(handle, &most_bytes).await
}

/// Returns the prefix of a default route, because its message contains none.
fn everything(route: &RouteMessage) -> Option<IpNetwork> {
    let any: IpAddr = match route.header.address_family {
        AddressFamily::Inet => Ipv4Addr::UNSPECIFIED.into(),
        AddressFamily::Inet6 => Ipv6Addr::UNSPECIFIED.into(),
        _ => return None,
    };
    let everything = IpNetwork::new(any, 0).ok();
    everything.filter(|_| route.header.destination_prefix_length == 0)
}

/// Returns whether a route works at present and does not depend on a packet's source.
fn is_alive(route: &RouteMessage) -> bool {
    let gone = RouteFlags::Dead | RouteFlags::LinkDown;
    route.header.kind == RouteType::Unicast
        && route.header.source_prefix_length == 0
        && !route.header.flags.intersects(gone)
}

fn metric(route: &RouteMessage) -> u32 {
    let metric = route.attributes.iter().find_map(|a| match a {
        RouteAttribute::Priority(metric) => Some(*metric),
        _ => None,
    });
    metric.unwrap_or(0)
}

/// Returns the route that the kernel would choose: the one with the longest prefix.
fn route_to(routes: &BTreeMap<IpNetwork, RouteMessage>, address: IpAddr) -> Option<&RouteMessage> {
    let most_bits = if address.is_ipv4() { 32 } else { 128 };
    (0..=most_bits).rev().find_map(|bits| {
        let around = IpNetwork::new(address, bits).ok()?;
        routes.get(&IpNetwork::new(around.network(), bits).ok()?)
    })
}

/// Returns the MTU that a route itself carries, bytes.
pub(super) fn size(route: &RouteMessage) -> Option<u32> {
    let metrics = route.attributes.iter().filter_map(|a| match a {
        RouteAttribute::Metrics(metrics) => Some(metrics),
        _ => None,
    });
    metrics.flatten().find_map(|metric| match metric {
        RouteMetric::Mtu(bytes) if *bytes != 0 => Some(*bytes),
        _ => None,
    })
}

/// Returns a copy of the route for one address, with this MTU or the route's own if that is smaller.
fn limited(route: &RouteMessage, address: IpAddr, most_bytes: u32) -> RouteMessage {
    let most_bytes = size(route).map_or(most_bytes, |own_bytes| own_bytes.min(most_bytes));
    let mut limited = route.clone();
    limited.header.destination_prefix_length = if address.is_ipv4() { 32 } else { 128 };
    limited.header.table = Table::Sizes.number();
    limited.header.protocol = PROTOCOL;
    limited.header.flags &= RouteFlags::OnLink;
    limited.attributes = path(route)
        .into_iter()
        .filter(|attribute| !matches!(attribute, RouteAttribute::Metrics(_)))
        .collect();
    limited.attributes.extend([
        RouteAttribute::Destination(address.into()),
        RouteAttribute::Metrics(vec![RouteMetric::Mtu(most_bytes)]),
    ]);
    limited
}

/// Returns the attributes that define a path: next hops, source address and MTU.
fn path(route: &RouteMessage) -> Vec<RouteAttribute> {
    let mut path = Vec::new();
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Oif(_)
            | RouteAttribute::Gateway(_)
            | RouteAttribute::Via(_)
            | RouteAttribute::PrefSource(_) => path.push(attribute.clone()),
            RouteAttribute::MultiPath(hops) => {
                let mut hops = hops.clone();
                for hop in &mut hops {
                    hop.flags &= RouteNextHopFlags::OnLink;
                }
                path.push(RouteAttribute::MultiPath(hops));
            }
            RouteAttribute::Metrics(metrics) => {
                let sizes = metrics.iter().filter(|m| matches!(m, RouteMetric::Mtu(_)));
                path.push(RouteAttribute::Metrics(sizes.cloned().collect()));
            }
            _ => {}
        }
    }
    // The kernel returns the attributes in an order of its own.
    path.sort_by_key(|attribute| match attribute {
        RouteAttribute::Oif(_) => 0,
        RouteAttribute::Gateway(_) => 1,
        RouteAttribute::Via(_) => 2,
        RouteAttribute::PrefSource(_) => 3,
        RouteAttribute::MultiPath(_) => 4,
        _ => 5,
    });
    path
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::in_own_namespace;
    use crate::{connect, set_sizes_table};

    const MARK: u32 = 0xe00;

    fn ip(arguments: &str) -> String {
        let mut command = std::process::Command::new("ip");
        let output = command.args(arguments.split(' ')).output().unwrap();
        assert!(output.status.success(), "ip {arguments}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn packets_to_an_address_are_limited_and_marked_ones_are_not() {
        in_own_namespace(async {
            let handle = connect().unwrap();
            for command in [
                "link add up0 type veth peer name up0x",
                "link add up1 type veth peer name up1x",
                "link set up0x up",
                "link set up1x up",
                "link set up0 up",
                "link set up1 up",
                "address add 192.0.2.1/24 dev up0",
                "address add 198.51.100.1/24 dev up1",
                "-6 address add 2001:db8::1/64 dev up0 nodad",
                "route add default via 192.0.2.254",
                "-6 route add default via 2001:db8::fe",
            ] {
                ip(command);
            }
            set_sizes_table(&handle, Some(MARK)).await.unwrap();
            let neighbour: IpAddr = "192.0.2.2".parse().unwrap();
            let far: IpAddr = "203.0.113.7".parse().unwrap();
            let far_v6: IpAddr = "2001:db8:1::7".parse().unwrap();
            let mut sizes = BTreeMap::from([(neighbour, 1_440), (far, 1_380), (far_v6, 1_408)]);
            for _ in 0..2 {
                limit_sizes(&handle, &sizes).await.unwrap();
                assert!(ip("route get 192.0.2.2").contains("mtu 1440"));
                let far = ip("route get 203.0.113.7");
                assert!(
                    far.contains("via 192.0.2.254") && far.contains("mtu 1380"),
                    "{far}"
                );
                let far = ip("-6 route get 2001:db8:1::7");
                assert!(
                    far.contains("via 2001:db8::fe") && far.contains("mtu 1408"),
                    "{far}"
                );
                assert!(!ip("route get 192.0.2.2 mark 0xe00").contains("mtu"));
                assert!(!ip("route get 192.0.2.3").contains("mtu"));
            }
            // The route changes, also to one with several next hops.
            ip("route replace default via 198.51.100.254");
            follow_routes(&handle).await.unwrap();
            let far = ip("route get 203.0.113.7");
            assert!(
                far.contains("via 198.51.100.254") && far.contains("mtu 1380"),
                "{far}"
            );
            ip(
                "route replace default nexthop via 192.0.2.254 weight 1 nexthop via 198.51.100.254 weight 1",
            );
            limit_sizes(&handle, &sizes).await.unwrap();
            assert_eq!(
                ip("route show table 89 203.0.113.7")
                    .matches("nexthop")
                    .count(),
                2
            );
            assert!(ip("route get 203.0.113.7").contains("mtu 1380"));

            sizes.remove(&neighbour);
            limit_sizes(&handle, &sizes).await.unwrap();
            assert!(!ip("route get 192.0.2.2").contains("mtu"));
            limit_sizes(&handle, &BTreeMap::new()).await.unwrap();
            set_sizes_table(&handle, None).await.unwrap();
            assert!(!ip("rule show").contains("lookup 89"));
        });
    }
}

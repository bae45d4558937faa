//! Routes that were learnt by BGP, in the main table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use clustermesh_ebpf_abi::ROUTE_PROTOCOL;
use ipnetwork::IpNetwork;
use rtnetlink::Handle;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteMessage, RouteNextHop, RouteNextHopAttribute, RouteProtocol,
};

use super::NetlinkError;
use super::route::{Table, delete, destination, ip_of, own_route, routes_by};

/// Not `RTPROT_BGP`, because FRR on the same host would delete those. Our other routes have other owners in the agent.
const PROTOCOL: RouteProtocol = RouteProtocol::Other(ROUTE_PROTOCOL + 1);
/// Above the 1024 of DHCP and router advertisements, so the host's own route to the same prefix wins.
const METRIC: u32 = 2_089;

/// By destination. Several share the load.
pub type NextHops = BTreeMap<IpNetwork, BTreeSet<IpAddr>>;

fn message(to: IpNetwork) -> RouteMessage {
    own_route(Table::Main, to)
        .protocol(PROTOCOL)
        .priority(METRIC)
        .build()
}

fn gateways(attributes: &[RouteAttribute]) -> Vec<IpAddr> {
    let of = |attribute: &RouteAttribute| match attribute {
        RouteAttribute::Gateway(address) => Vec::from_iter(ip_of(address)),
        RouteAttribute::MultiPath(hops) => hops
            .iter()
            .flat_map(|hop| &hop.attributes)
            .filter_map(|attribute| match attribute {
                RouteNextHopAttribute::Gateway(address) => ip_of(address),
                _ => None,
            })
            .collect(),
        _ => Vec::new(),
    };
    attributes.iter().flat_map(of).collect()
}

async fn held() -> Result<NextHops, NetlinkError> {
    let mut held = NextHops::new();
    for route in routes_by(PROTOCOL).await? {
        let any = match route.header.address_family {
            AddressFamily::Inet => IpAddr::from(Ipv4Addr::UNSPECIFIED),
            _ => Ipv6Addr::UNSPECIFIED.into(),
        };
        if route.header.table == Table::Main.number()
            && let Some(to) = destination(&route).or(IpNetwork::new(any, 0).ok())
        {
            held.entry(to)
                .or_default()
                .extend(gateways(&route.attributes));
        }
    }
    Ok(held)
}

/// Installs the routes, and returns those that the kernel refuses. Earlier ones go if `wanted` is `complete`.
///
/// # Errors
/// The kernel refused to list or to delete routes.
pub async fn set_learnt_routes(
    handle: &Handle,
    wanted: &NextHops,
    complete: bool,
) -> Result<BTreeMap<IpNetwork, NetlinkError>, NetlinkError> {
    let (held, mut refused) = (held().await?, BTreeMap::new());
    for (to, hops) in wanted
        .iter()
        .filter(|(to, hops)| held.get(to) != Some(hops))
    {
        let hop = |ip: &IpAddr| {
            let mut hop = RouteNextHop::default();
            hop.attributes
                .push(RouteNextHopAttribute::Gateway((*ip).into()));
            hop
        };
        let mut route = message(*to);
        route
            .attributes
            .push(RouteAttribute::MultiPath(hops.iter().map(hop).collect()));
        if let Err(error) = handle.route().replace(route).execute().await {
            refused.insert(
                *to,
                NetlinkError::new(format!("add a route to {to}"), error),
            );
        }
    }
    for to in held.keys() {
        if refused.contains_key(to) || (complete && !wanted.contains_key(to)) {
            delete(handle, message(*to)).await?;
        }
    }
    Ok(refused)
}

//! Routes of a transparent proxy's network namespace.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use rtnetlink::Handle;
use rtnetlink::packet_route::route::{RouteScope, RouteType};
use rtnetlink::packet_route::rule::RuleAttribute;

use super::route::{Route, Table, own_route, put_route};
use super::rule::set_table;
use super::{Link, NetlinkError, has_ipv6};
use clustermesh_ebpf_abi::RULE_PRIORITY;

/// Index of the loopback device in every namespace.
const LOOPBACK: u32 = 1;

/// Makes all packets that come by `link` local, whatever their destination, and sends all own packets by it.
///
/// # Errors
/// The kernel refused it, or has no routing rules (`EOPNOTSUPP`).
pub async fn route_transparently(handle: &Handle, link: &Link) -> Result<(), NetlinkError> {
    super::set_link(handle, LOOPBACK, 1 << 16, true).await?;
    let v6 = has_ipv6().then_some(IpAddr::V6(Ipv6Addr::UNSPECIFIED));
    let families = [IpAddr::V4(Ipv4Addr::UNSPECIFIED)].into_iter().chain(v6);
    for all in families.flat_map(|first| IpNetwork::new(first, 0)) {
        put_route(handle, link.index, &Route::on_link(Table::Main, all)).await?;
        let local = own_route(Table::First, all).kind(RouteType::Local);
        let local = local.scope(RouteScope::Host).output_interface(LOOPBACK);
        let added = handle.route().replace(local.build()).execute().await;
        added.map_err(|error| NetlinkError::new(format!("make {all} local"), error))?;
    }
    let selector = [RuleAttribute::IifName(link.name.clone())];
    set_table(handle, Table::First, RULE_PRIORITY, Some(&selector)).await
}

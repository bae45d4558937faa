//! Makes packets leave by the interface that has their source address. Clouds drop them on any other.

use std::net::{IpAddr, Ipv4Addr};

use clustermesh_ebpf_abi::{
    EGRESS_MARK_BIT, PRIMARY_MARK_BIT, ROUTE_TABLE_CLOUD, ROUTE_TABLE_CLOUD_COUNT,
    RULE_PRIORITY_CLOUD,
};
use ipnetwork::{IpNetwork, Ipv4Network};
use rtnetlink::Handle;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::RouteScope;
use rtnetlink::packet_route::rule::{RuleAttribute, RuleMessage};

use super::{delete_where, new_rule};
use crate::NetlinkError;
use crate::route::{Route, Table, default_devices, delete, message, put_route};

const TABLES: std::ops::Range<u8> = ROUTE_TABLE_CLOUD..ROUTE_TABLE_CLOUD + ROUTE_TABLE_CLOUD_COUNT;
const EVERYWHERE: IpNetwork = IpNetwork::V4(
    Ipv4Network::new_checked(Ipv4Addr::UNSPECIFIED, 0).expect("0 is a prefix length"),
);

/// An interface with its IPv4 sources.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceRoute {
    /// Its index.
    pub device: u32,
    /// The next hop of all packets.
    pub gateway: IpAddr,
    /// A source with the name of a device counts only for packets that come by that one.
    pub sources: Vec<(IpNetwork, Option<String>)>,
}

/// Returns the devices that [`set_source_routes`] has given a table, each with its number.
///
/// # Errors
/// The kernel refused the question.
pub async fn source_routed(handle: &Handle) -> Result<Vec<(u32, u8)>, NetlinkError> {
    let mut found = default_devices(handle, true).await?;
    found.retain(|(_, table)| TABLES.contains(table));
    found.sort_unstable();
    Ok(found)
}

/// Gives each interface a table with a default route, and rules for its sources. Removes all earlier ones.
///
/// # Errors
/// The kernel refused something.
pub async fn set_source_routes(
    handle: &Handle,
    routes: &[SourceRoute],
) -> Result<(), NetlinkError> {
    let default = |table, gateway| Route {
        gateway,
        ..Route::on_link(Table::Interface(table), EVERYWHERE)
    };
    let mut stale = source_routed(handle).await?;
    let mut missing = Vec::new();
    for (route, table) in routes.iter().zip(TABLES) {
        if !stale.contains(&(route.device, table)) {
            put_route(handle, route.device, &default(table, Some(route.gateway))).await?;
        }
        stale.retain(|(_, held)| *held != table);
        let sources = route.sources.iter().cloned();
        missing.extend(sources.map(|(source, from)| (table, source, from)));
    }
    let is_stale = |rule: &RuleMessage| {
        let (held, before) = (selector(rule), missing.len());
        missing.retain(|wanted| Some(wanted) != held.as_ref());
        TABLES.contains(&rule.header.table) && missing.len() == before
    };
    delete_where(handle, [AddressFamily::Inet], is_stale).await?;
    for (table, source, from) in missing {
        // NAT is about to give the marked packets an address of the primary interface.
        let mut rule = new_rule(AddressFamily::Inet, Some(Table::Interface(table)))
            .priority(RULE_PRIORITY_CLOUD)
            .source_prefix(source.network(), source.prefix())
            .fw_mark(0)
            .fw_mask(EGRESS_MARK_BIT | PRIMARY_MARK_BIT)
            .build();
        rule.attributes.extend(from.map(RuleAttribute::IifName));
        let added = handle.rule().add(rule).execute().await;
        added.map_err(|e| {
            NetlinkError::new(format!("add the routing rule for packets from {source}"), e)
        })?;
    }
    for (device, table) in stale {
        let mut route = message(device, &default(table, None))?;
        // With any other scope, the kernel would not find a route that has a gateway.
        route.header.scope = RouteScope::Nowhere;
        delete(handle, route).await?;
    }
    Ok(())
}

/// The table, source and incoming device of a rule.
fn selector(rule: &RuleMessage) -> Option<(u8, IpNetwork, Option<String>)> {
    let (mut source, mut from) = (None, None);
    for attribute in &rule.attributes {
        match attribute {
            RuleAttribute::Source(ip) => source = IpNetwork::new(*ip, rule.header.src_len).ok(),
            RuleAttribute::IifName(name) => from = Some(name.clone()),
            _ => {}
        }
    }
    Some((rule.header.table, source?, from))
}

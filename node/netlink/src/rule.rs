//! Routing rules, which choose the table for a packet.

mod by_interface;
mod by_source;

use std::collections::BTreeSet;
use std::net::IpAddr;

use clustermesh_ebpf_abi::{RULE_PRIORITY, RULE_PRIORITY_SIZES};
use ipnetwork::IpNetwork;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use rtnetlink::packet_route::{AddressFamily, IpProtocol};
use rtnetlink::{Handle, RuleMessageBuilder};

use super::NetlinkError;
use super::list::list;
use super::route::{PROTOCOL, Table};

pub use by_interface::{SourceRoute, set_source_routes, source_routed};
pub use by_source::SourceRules;

/// Adds the rule for [`Table::First`] with this priority, or removes it.
///
/// # Errors
/// The kernel refused it, or has no rules (`EOPNOTSUPP`).
pub async fn set_first_table(handle: &Handle, priority: Option<u32>) -> Result<(), NetlinkError> {
    set_table(
        handle,
        Table::First,
        priority.unwrap_or_default(),
        priority.and(Some(&[])),
    )
    .await
}

/// Returns whether the host has a rule before the main table's, be it ours or another program's.
///
/// # Errors
/// The kernel refused the question, or has no rules (`EOPNOTSUPP`).
pub async fn has_routing_rules(handle: &Handle) -> Result<bool, NetlinkError> {
    let is_added =
        |part: &RuleAttribute| matches!(part, RuleAttribute::Priority(1..=RULE_PRIORITY_SIZES));
    for version in versions() {
        let request = || handle.rule().dump().match_family(version).execute();
        let rules = list("routing rules", request).await?;
        if rules.iter().flat_map(|rule| &rule.attributes).any(is_added) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Adds or removes the rule for [`Table::Sizes`]. It applies to packets with none of the mark's bits.
///
/// # Errors
/// The kernel refused it, or has no rules (`EOPNOTSUPP`).
pub async fn set_sizes_table(
    handle: &Handle,
    skipped_mark: Option<u32>,
) -> Result<(), NetlinkError> {
    let selector = skipped_mark.map(|mark| [RuleAttribute::FwMark(0), RuleAttribute::FwMask(mark)]);
    let selector = selector.as_ref().map(<[_; 2]>::as_slice);
    set_table(handle, Table::Sizes, RULE_PRIORITY_SIZES, selector).await
}

/// Adds or removes the rule for [`Table::Egress`]. It applies to packets with a mark, which is given with its mask.
///
/// # Errors
/// The kernel refused it, or has no rules (`EOPNOTSUPP`).
pub async fn set_egress_table(
    handle: &Handle,
    mark: Option<(u32, u32)>,
) -> Result<(), NetlinkError> {
    let selector =
        mark.map(|(mark, mask)| [RuleAttribute::FwMark(mark), RuleAttribute::FwMask(mask)]);
    let selector = selector.as_ref().map(<[_; 2]>::as_slice);
    set_table(handle, Table::Egress, RULE_PRIORITY, selector).await
}

/// Adds or removes the rule for [`Table::Sealed`]. It applies to tunnel packets, which go to this UDP port.
///
/// # Errors
/// The kernel refused it, or has no rules (`EOPNOTSUPP`).
pub async fn set_sealed_table(
    handle: &Handle,
    tunnel_port: Option<u16>,
) -> Result<(), NetlinkError> {
    let selector = tunnel_port.map(|port| {
        [
            RuleAttribute::IpProtocol(IpProtocol::Udp),
            RuleAttribute::DestinationPortRange(RulePortRange::new(port, port)),
        ]
    });
    let selector = selector.as_ref().map(<[_; 2]>::as_slice);
    set_table(handle, Table::Sealed, RULE_PRIORITY, selector).await
}

/// Returns whether a rule has this priority, and selects exactly the packets with these attributes.
fn selects(rule: &RuleMessage, priority: u32, selector: &[RuleAttribute]) -> bool {
    // The kernel omits a mark of 0.
    let is_held =
        |part: &RuleAttribute| *part == RuleAttribute::FwMark(0) || rule.attributes.contains(part);
    let is_foreign = |part: &RuleAttribute| {
        let narrows = matches!(
            part,
            RuleAttribute::Source(_)
                | RuleAttribute::Destination(_)
                | RuleAttribute::IifName(_)
                | RuleAttribute::OifName(_)
                | RuleAttribute::FwMark(_)
                | RuleAttribute::UidRange(_)
        );
        narrows && !selector.contains(part)
    };
    rule.attributes.contains(&RuleAttribute::Priority(priority))
        && selector.iter().all(is_held)
        && !rule.attributes.iter().any(is_foreign)
}

/// Makes packets with these attributes use a table; `None` removes the rule.
pub(super) async fn set_table(
    handle: &Handle,
    table: Table,
    priority: u32,
    selector: Option<&[RuleAttribute]>,
) -> Result<(), NetlinkError> {
    let number = table.number();
    let is_for_table = |rule: &RuleMessage| {
        rule.header.action == RuleAction::ToTable && rule.header.table == number
    };
    let Some(selector) = selector else {
        return delete_where(handle, versions(), is_for_table).await;
    };
    let is_stale = |rule: &RuleMessage| is_for_table(rule) && !selects(rule, priority, selector);
    delete_where(handle, versions(), is_stale).await?;
    for version in versions() {
        if !ours(handle, version).await?.iter().any(is_for_table) {
            let mut rule = new_rule(version, Some(table)).priority(priority).build();
            rule.attributes.extend_from_slice(selector);
            let added = handle.rule().add(rule).execute().await;
            added.map_err(|e| {
                NetlinkError::new(format!("add the rule for routing table {number}"), e)
            })?;
        }
    }
    Ok(())
}

/// Begins a rule of ours. Without a `table`, its packets are unreachable.
fn new_rule(family: AddressFamily, table: Option<Table>) -> RuleMessageBuilder<IpAddr> {
    let mut rule = RuleMessageBuilder::<IpAddr>::new().protocol(PROTOCOL);
    rule.get_mut().header.family = family;
    match table {
        Some(table) => rule.table_id(table.number().into()),
        None => rule.action(RuleAction::Unreachable),
    }
}

async fn add_for_source(
    handle: &Handle,
    source: IpAddr,
    table: Option<Table>,
) -> Result<(), NetlinkError> {
    let rule = new_rule(source.into(), table)
        .priority(RULE_PRIORITY)
        .source_prefix(source, IpNetwork::from(source).prefix());
    let added = handle.rule().add(rule.build()).execute().await;
    added.map_err(|e| {
        NetlinkError::new(format!("add the routing rule for packets from {source}"), e)
    })
}

/// Deletes those of our rules that `is_stale` chooses.
async fn delete_where(
    handle: &Handle,
    versions: impl IntoIterator<Item = AddressFamily>,
    mut is_stale: impl FnMut(&RuleMessage) -> bool,
) -> Result<(), NetlinkError> {
    for version in versions {
        for rule in ours(handle, version).await? {
            if is_stale(&rule) {
                let deleted = handle.rule().del(rule).execute().await;
                deleted.map_err(|e| NetlinkError::new("delete a routing rule", e))?;
            }
        }
    }
    Ok(())
}

/// Makes packets from one address use that table, and removes earlier rules for the table.
///
/// # Errors
/// The kernel refused it, or has no rules (`EOPNOTSUPP`).
pub async fn choose_by_source(
    handle: &Handle,
    source: IpAddr,
    table: Table,
) -> Result<(), NetlinkError> {
    let is_stale = |rule: &RuleMessage| rule.header.table == table.number();
    delete_where(handle, [source.into()], is_stale).await?;
    add_for_source(handle, source, Some(table)).await
}

fn versions() -> impl Iterator<Item = AddressFamily> {
    let v6 = super::has_ipv6().then_some(AddressFamily::Inet6);
    [AddressFamily::Inet].into_iter().chain(v6)
}

/// Makes the host answer "unreachable" to packets that arrive by the interface for these prefixes. All our other such
/// rules are removed. DNAT happens earlier, so only packets without it get this answer.
///
/// # Errors
/// The kernel refused it, or has no rules (`EOPNOTSUPP`).
pub async fn set_unreachable(
    handle: &Handle,
    interface: &str,
    prefixes: &[IpNetwork],
) -> Result<(), NetlinkError> {
    let mut missing: BTreeSet<IpNetwork> = prefixes.iter().copied().collect();
    let device = RuleAttribute::IifName(interface.to_owned());
    let is_stale = |rule: &RuleMessage| {
        rule.header.action == RuleAction::Unreachable
            && rule.attributes.contains(&device)
            && !destination(rule).is_some_and(|prefix| missing.remove(&prefix))
    };
    delete_where(handle, versions(), is_stale).await?;
    for prefix in missing {
        let rule = new_rule(prefix.network().into(), None)
            .priority(RULE_PRIORITY)
            .input_interface(interface)
            .destination_prefix(prefix.network(), prefix.prefix());
        let added = handle.rule().add(rule.build()).execute().await;
        added.map_err(|e| NetlinkError::new(format!("make {prefix} unreachable"), e))?;
    }
    Ok(())
}

/// Makes the host send nothing from these addresses, not even answers. All our other such rules are removed.
///
/// # Errors
/// The kernel refused it, or has no rules (`EOPNOTSUPP`).
pub async fn set_silent(handle: &Handle, sources: &[IpAddr]) -> Result<(), NetlinkError> {
    let mut missing: BTreeSet<IpAddr> = sources.iter().copied().collect();
    let is_stale = |rule: &RuleMessage| {
        let source = rule.attributes.iter().find_map(|a| match a {
            RuleAttribute::Source(ip) => Some(ip),
            _ => None,
        });
        rule.header.action == RuleAction::Unreachable
            && source.is_some_and(|ip| !missing.remove(ip))
    };
    delete_where(handle, versions(), is_stale).await?;
    for source in missing {
        add_for_source(handle, source, None).await?;
    }
    Ok(())
}

async fn ours(handle: &Handle, version: AddressFamily) -> Result<Vec<RuleMessage>, NetlinkError> {
    let request = || handle.rule().dump().match_family(version).execute();
    let mut rules = list("routing rules", request).await?;
    rules.retain(|rule| rule.attributes.contains(&RuleAttribute::Protocol(PROTOCOL)));
    Ok(rules)
}

fn destination(rule: &RuleMessage) -> Option<IpNetwork> {
    rule.attributes.iter().find_map(|a| match a {
        RuleAttribute::Destination(ip) => IpNetwork::new(*ip, rule.header.dst_len).ok(),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::in_own_namespace;

    #[test]
    fn rules_follow_what_is_wanted_and_leave_others_alone() {
        in_own_namespace(async {
            let handle = crate::connect().unwrap();
            assert!(!has_routing_rules(&handle).await.unwrap());
            let other = RuleMessageBuilder::<std::net::Ipv4Addr>::new().priority(7);
            handle.rule().add(other.build()).execute().await.unwrap();
            assert!(has_routing_rules(&handle).await.unwrap());
            let held = async || {
                let mut prefixes = BTreeSet::new();
                for version in [AddressFamily::Inet, AddressFamily::Inet6] {
                    let rules = ours(&handle, version).await.unwrap();
                    prefixes.extend(rules.iter().filter_map(destination));
                }
                prefixes
            };
            for wanted in [
                vec!["10.96.0.0/12", "fd60::/112"],
                vec!["10.96.0.0/12", "fd60::/112"],
                vec!["10.97.0.0/16", "fd60::/112"],
                vec![],
            ] {
                let wanted: Vec<IpNetwork> = wanted.iter().map(|t| t.parse().unwrap()).collect();
                set_unreachable(&handle, "cm_host", &wanted).await.unwrap();
                assert_eq!(held().await, wanted.into_iter().collect());
            }
            let request = || {
                handle
                    .rule()
                    .dump()
                    .match_family(AddressFamily::Inet)
                    .execute()
            };
            let count = async || list("rules", request).await.unwrap().len();
            assert_eq!(count().await, 4, "three of the kernel's, and the other");
            let health: [IpAddr; 2] = ["10.1.0.2", "fd00:1::2"].map(|ip| ip.parse().unwrap());
            for (silent, rules) in [(&health[..], 5), (&health, 5), (&health[1..], 4), (&[], 4)] {
                set_silent(&handle, silent).await.unwrap();
                assert_eq!(count().await, rules);
            }
            let ours = ours(&handle, AddressFamily::Inet6).await.unwrap();
            assert!(ours.is_empty(), "{ours:?}");
            for (wanted, rules) in [(true, 5), (true, 5), (false, 4), (false, 4)] {
                set_first_table(&handle, wanted.then_some(RULE_PRIORITY))
                    .await
                    .unwrap();
                assert_eq!(count().await, rules);
            }
        });
    }
}

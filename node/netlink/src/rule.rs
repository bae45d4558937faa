//! Routing rules, which choose the table for a packet.

use std::collections::BTreeSet;
use std::net::IpAddr;

use clustermesh_ebpf_abi::{RULE_PRIORITY, RULE_PRIORITY_SIZES};
use ipnetwork::IpNetwork;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use rtnetlink::packet_route::{AddressFamily, IpProtocol};
use rtnetlink::{Handle, IpVersion};

use super::NetlinkError;
use super::list::list;
use super::route::{PROTOCOL, Table};

/// Adds or removes the rule for [`Table::First`].
///
/// # Errors
/// The kernel refused it, or has no rules (`EOPNOTSUPP`).
pub async fn set_first_table(handle: &Handle, wanted: bool) -> Result<(), NetlinkError> {
    set_table(handle, Table::First, RULE_PRIORITY, wanted.then_some(&[])).await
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
            RuleAttribute::DestinationPortRange(RulePortRange {
                start: port,
                end: port,
            }),
        ]
    });
    let selector = selector.as_ref().map(<[_; 2]>::as_slice);
    if let Some(selector) = selector {
        // With a rule for an earlier port, packets to the present one would leave in clear.
        for version in versions() {
            for rule in ours(handle, version).await? {
                let is_wanted = selector.iter().all(|part| rule.attributes.contains(part));
                if rule.header.table == Table::Sealed.number() && !is_wanted {
                    let deleted = handle.rule().del(rule).execute().await;
                    deleted.map_err(|e| NetlinkError::new("delete a routing rule", e))?;
                }
            }
        }
    }
    set_table(handle, Table::Sealed, RULE_PRIORITY, selector).await
}

/// Makes packets with these attributes use a table; `None` removes the rule.
async fn set_table(
    handle: &Handle,
    table: Table,
    priority: u32,
    selector: Option<&[RuleAttribute]>,
) -> Result<(), NetlinkError> {
    for version in versions() {
        let family = match version {
            IpVersion::V4 => AddressFamily::Inet,
            IpVersion::V6 => AddressFamily::Inet6,
        };
        let rules = ours(handle, version).await?;
        let present = rules.into_iter().find(|rule| {
            rule.header.action == RuleAction::ToTable && rule.header.table == table.number()
        });
        match (present, selector) {
            (Some(rule), None) => {
                let deleted = handle.rule().del(rule).execute().await;
                deleted.map_err(|e| NetlinkError::new("delete a routing rule", e))?;
            }
            (None, Some(selector)) => {
                let mut request = handle
                    .rule()
                    .add()
                    .table_id(table.number().into())
                    .priority(priority)
                    .action(RuleAction::ToTable);
                let message = request.message_mut();
                message.header.family = family;
                message.attributes.push(RuleAttribute::Protocol(PROTOCOL));
                message.attributes.extend_from_slice(selector);
                let added = request.execute().await;
                added.map_err(|e| {
                    NetlinkError::new(
                        format!("add the rule for routing table {}", table.number()),
                        e,
                    )
                })?;
            }
            (Some(_), Some(_)) | (None, None) => {}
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
    let (version, family, bits) = match source {
        IpAddr::V4(_) => (IpVersion::V4, AddressFamily::Inet, 32),
        IpAddr::V6(_) => (IpVersion::V6, AddressFamily::Inet6, 128),
    };
    for rule in ours(handle, version).await? {
        if rule.header.table == table.number() {
            let deleted = handle.rule().del(rule).execute().await;
            deleted.map_err(|e| NetlinkError::new("delete a routing rule", e))?;
        }
    }
    let mut request = handle
        .rule()
        .add()
        .table_id(table.number().into())
        .priority(RULE_PRIORITY)
        .action(RuleAction::ToTable);
    let message = request.message_mut();
    message.header.family = family;
    message.header.src_len = bits;
    message.attributes.extend([
        RuleAttribute::Source(source),
        RuleAttribute::Protocol(PROTOCOL),
    ]);
    let added = request.execute().await;
    added.map_err(|e| {
        NetlinkError::new(format!("add the routing rule for packets from {source}"), e)
    })
}

fn versions() -> impl Iterator<Item = IpVersion> {
    let v6 = super::has_ipv6().then_some(IpVersion::V6);
    [IpVersion::V4].into_iter().chain(v6)
}

/// Makes the host answer "unreachable" to packets that arrive by the interface for these prefixes. All our other such
/// rules are removed. Programs that translate destinations do so earlier, so only untranslated packets get this answer.
///
/// # Errors
/// The kernel refused it, or has no rules (`EOPNOTSUPP`).
pub async fn set_unreachable(
    handle: &Handle,
    interface: &str,
    prefixes: &[IpNetwork],
) -> Result<(), NetlinkError> {
    let mut missing: BTreeSet<IpNetwork> = prefixes.iter().copied().collect();
    let device = RuleAttribute::Iifname(interface.to_owned());
    for version in versions() {
        let rules = ours(handle, version).await?;
        for rule in rules
            .into_iter()
            .filter(|rule| rule.attributes.contains(&device))
        {
            if !destination(&rule).is_some_and(|prefix| missing.remove(&prefix)) {
                let deleted = handle.rule().del(rule).execute().await;
                deleted.map_err(|e| NetlinkError::new("delete a routing rule", e))?;
            }
        }
    }
    for prefix in missing {
        let mut request = handle
            .rule()
            .add()
            .input_interface(interface)
            .priority(RULE_PRIORITY)
            .action(RuleAction::Unreachable);
        let message = request.message_mut();
        message.header.family = match prefix {
            IpNetwork::V4(_) => AddressFamily::Inet,
            IpNetwork::V6(_) => AddressFamily::Inet6,
        };
        message.header.dst_len = prefix.prefix();
        message.attributes.extend([
            RuleAttribute::Destination(prefix.network()),
            RuleAttribute::Protocol(PROTOCOL),
        ]);
        let added = request.execute().await;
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
    for version in versions() {
        for rule in ours(handle, version).await? {
            let silent = rule
                .attributes
                .iter()
                .find_map(|attribute| match attribute {
                    RuleAttribute::Source(ip) => Some(*ip),
                    _ => None,
                });
            let silent = silent.filter(|_| rule.header.action == RuleAction::Unreachable);
            if silent.is_some_and(|ip| !missing.remove(&ip)) {
                let deleted = handle.rule().del(rule).execute().await;
                deleted.map_err(|e| NetlinkError::new("delete a routing rule", e))?;
            }
        }
    }
    for source in missing {
        let rule = handle.rule().add().priority(RULE_PRIORITY);
        let mut request = rule.action(RuleAction::Unreachable);
        let message = request.message_mut();
        (message.header.family, message.header.src_len) = match source {
            IpAddr::V4(_) => (AddressFamily::Inet, 32),
            IpAddr::V6(_) => (AddressFamily::Inet6, 128),
        };
        message.attributes.extend([
            RuleAttribute::Source(source),
            RuleAttribute::Protocol(PROTOCOL),
        ]);
        let added = request.execute().await;
        added.map_err(|e| NetlinkError::new(format!("let {source} send nothing"), e))?;
    }
    Ok(())
}

async fn ours(handle: &Handle, version: IpVersion) -> Result<Vec<RuleMessage>, NetlinkError> {
    let mut found = Vec::new();
    let request = || handle.rule().get(version.clone()).execute();
    for message in list("routing rules", request).await? {
        if message
            .attributes
            .contains(&RuleAttribute::Protocol(PROTOCOL))
        {
            found.push(message);
        }
    }
    Ok(found)
}

fn destination(rule: &RuleMessage) -> Option<IpNetwork> {
    let ip = rule
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            RuleAttribute::Destination(ip) => Some(*ip),
            _ => None,
        })?;
    IpNetwork::new(ip, rule.header.dst_len).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::in_own_namespace;

    #[test]
    fn rules_follow_what_is_wanted_and_leave_others_alone() {
        in_own_namespace(async {
            let handle = crate::connect().unwrap();
            let other = handle.rule().add().v4().priority(7).table_id(254);
            other.execute().await.unwrap();
            let held = async || {
                let mut prefixes = BTreeSet::new();
                for version in [IpVersion::V4, IpVersion::V6] {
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
            let request = || handle.rule().get(IpVersion::V4).execute();
            let count = async || list("rules", request).await.unwrap().len();
            assert_eq!(count().await, 4, "three of the kernel's, and the other");
            let health: [IpAddr; 2] = ["10.1.0.2", "fd00:1::2"].map(|ip| ip.parse().unwrap());
            for (silent, rules) in [(&health[..], 5), (&health, 5), (&health[1..], 4), (&[], 4)] {
                set_silent(&handle, silent).await.unwrap();
                assert_eq!(count().await, rules);
            }
            let ours = ours(&handle, IpVersion::V6).await.unwrap();
            assert!(ours.is_empty(), "{ours:?}");
            for (wanted, rules) in [(true, 5), (true, 5), (false, 4), (false, 4)] {
                set_first_table(&handle, wanted).await.unwrap();
                assert_eq!(count().await, rules);
            }
        });
    }
}

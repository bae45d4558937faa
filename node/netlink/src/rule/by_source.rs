//! Applies the host's source-based routing rules to an egress gateway's packets.
//!
//! The kernel routes a forwarded packet before SNAT, when it still has the pod's address. Its mark already names the egress IP.
//! So each rule for an egress IP gets a copy that matches the mark instead.

use std::net::IpAddr;

use clustermesh_ebpf_abi::{EGRESS_ADDRESS_MASK, EGRESS_ADDRESS_SHIFT, EGRESS_MARK_BIT};
use ipnetwork::IpNetwork;
use rtnetlink::Handle;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};

use super::versions;
use crate::NetlinkError;
use crate::list::list;
use crate::route::PROTOCOL;

const MASK: RuleAttribute = RuleAttribute::FwMask(EGRESS_MARK_BIT | EGRESS_ADDRESS_MASK);
const OURS: RuleAttribute = RuleAttribute::Protocol(PROTOCOL);

/// The rules of other programs that choose a table by source address, and our copies of them.
#[derive(Debug, Default)]
pub struct SourceRules {
    originals: Vec<(IpNetwork, RuleMessage)>,
    copies: Vec<RuleMessage>,
}

impl SourceRules {
    /// Reads them. A kernel without routing rules has none.
    ///
    /// # Errors
    /// The kernel refused the question.
    pub async fn read(handle: &Handle) -> Result<Self, NetlinkError> {
        let mut found = Self::default();
        for version in versions() {
            let request = || handle.rule().dump().match_family(version).execute();
            let rules = match list("routing rules", request).await {
                Err(error)
                    if matches!(error.errno(), Some(libc::EOPNOTSUPP | libc::EAFNOSUPPORT)) =>
                {
                    continue;
                }
                rules => rules?,
            };
            for rule in rules {
                if !rule.attributes.contains(&OURS) {
                    found
                        .originals
                        .extend(sources(&rule).map(|sources| (sources, rule)));
                } else if rule.attributes.contains(&MASK) {
                    found.copies.push(rule);
                }
            }
        }
        Ok(found)
    }

    /// Returns whether a rule matches packets from this address.
    #[must_use]
    pub fn cover(&self, ip: IpAddr) -> bool {
        self.originals
            .iter()
            .any(|(sources, _)| sources.contains(ip))
    }

    /// Keeps the copies for packets that come by `device`, and removes all others. Each address has its number in marks.
    ///
    /// # Errors
    /// The kernel refused a rule.
    pub async fn copy(
        self,
        handle: &Handle,
        device: &str,
        addresses: &[(IpAddr, u8)],
    ) -> Result<(), NetlinkError> {
        let mut wanted: Vec<RuleMessage> = Vec::new();
        for (sources, original) in &self.originals {
            for (_, number) in addresses.iter().filter(|(ip, _)| sources.contains(*ip)) {
                let copy = copy_of(original, device, *number);
                if !wanted.contains(&copy) {
                    wanted.push(copy);
                }
            }
        }
        // The kernel deletes the first rule that has the given attributes, so stale ones go before similar ones are added.
        for stale in self
            .copies
            .iter()
            .filter(|held| !wanted.iter().any(|copy| is_same(held, copy)))
        {
            let deleted = handle.rule().del(stale.clone()).execute().await;
            deleted
                .map_err(|e| NetlinkError::new("delete the routing rule for an egress IP", e))?;
        }
        wanted.retain(|copy| !self.copies.iter().any(|held| is_same(held, copy)));
        for copy in wanted {
            let added = handle.rule().add(copy).execute().await;
            added.map_err(|e| NetlinkError::new("add the routing rule for an egress IP", e))?;
        }
        Ok(())
    }
}

/// Returns the source prefix of a rule that would apply to a plain socket of the host.
fn sources(rule: &RuleMessage) -> Option<IpNetwork> {
    let (mut found, mut has_priority) = (None, false);
    for attribute in &rule.attributes {
        match attribute {
            RuleAttribute::Source(ip) => found = IpNetwork::new(*ip, rule.header.src_len).ok(),
            RuleAttribute::Priority(_) => has_priority = true,
            RuleAttribute::IifName(name) if name != "lo" => return None,
            RuleAttribute::OifName(_)
            | RuleAttribute::FwMark(_)
            | RuleAttribute::FwMask(_)
            | RuleAttribute::UidRange(_)
            | RuleAttribute::SourcePortRange(_) => return None,
            _ => {}
        }
    }
    let is_plain =
        rule.header.action == RuleAction::ToTable && !rule.header.flags.contains(RuleFlags::Invert);
    found.filter(|_| is_plain && has_priority)
}

/// The copy has the original's priority, and so its place among the other rules.
fn copy_of(original: &RuleMessage, device: &str, number: u8) -> RuleMessage {
    let mut copy = original.clone();
    (copy.header.src_len, copy.header.flags) = (0, RuleFlags::empty());
    copy.attributes.retain(|attribute| {
        !matches!(
            attribute,
            RuleAttribute::Source(_) | RuleAttribute::IifName(_) | RuleAttribute::Protocol(_)
        )
    });
    let mark = RuleAttribute::FwMark(EGRESS_MARK_BIT | u32::from(number) << EGRESS_ADDRESS_SHIFT);
    copy.attributes
        .extend([RuleAttribute::IifName(device.to_owned()), mark, MASK, OURS]);
    copy
}

fn is_same(one: &RuleMessage, other: &RuleMessage) -> bool {
    let head = |rule: &RuleMessage| {
        (
            rule.header.family,
            rule.header.dst_len,
            rule.header.tos,
            rule.attributes.len(),
        )
    };
    head(one) == head(other)
        && one
            .attributes
            .iter()
            .all(|attribute| other.attributes.contains(attribute))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::in_own_namespace;

    fn ip(line: &str) -> String {
        let output = std::process::Command::new("ip")
            .args(line.split(' '))
            .output()
            .unwrap();
        assert!(output.status.success(), "{line}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn rules_for_an_egress_ip_are_copied_for_its_mark_until_they_go() {
        in_own_namespace(async {
            let handle = crate::connect().unwrap();
            for line in [
                "rule add from 192.0.2.0/24 table 1001 priority 10001",
                "rule add from 192.0.2.12 to 10.0.0.0/8 iif lo table main priority 10000",
                "rule add from 192.0.2.13 table 7 priority 7",
                "rule add from 192.0.2.12 fwmark 1 table 8 priority 8",
                "rule add not from 192.0.2.12 table 9 priority 9",
                "-6 rule add from 2001:db8::/64 table 102 priority 10002",
            ] {
                ip(line);
            }
            let addresses: [(IpAddr, u8); 2] =
                ["192.0.2.12", "2001:db8::12"].map(|ip| (ip.parse().unwrap(), 2));
            let copies = async |addresses: &[(IpAddr, u8)]| {
                let rules = SourceRules::read(&handle).await.unwrap();
                rules.copy(&handle, "lo", addresses).await.unwrap();
                crate::set_unreachable(&handle, "lo", &[]).await.unwrap();
                let all = ip("rule") + &ip("-6 rule");
                let ours = all.lines().filter(|line| line.contains("0x21000/0xff1000"));
                let short = |line: &str| line.split(':').next().unwrap().to_owned();
                ours.map(short).collect::<Vec<_>>()
            };
            for _ in 0..2 {
                assert_eq!(copies(&addresses).await, ["10000", "10001", "10002"]);
            }
            assert!(ip("rule").contains("iif lo lookup 1001"), "{}", ip("rule"));
            ip("rule delete from 192.0.2.0/24 table 1001");
            assert_eq!(copies(&addresses).await, ["10000", "10002"]);
            assert!(copies(&[]).await.is_empty());
        });
    }
}

//! The netfilter table, as input of `nft`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use clustermesh_ebpf_abi::{
    EGRESS_ADDRESS_MASK, EGRESS_ADDRESS_SHIFT, EGRESS_MARK_BIT, HOMEWARDS_MARK,
};

use crate::shares::Greedy;

/// Name of the table, of family `inet`.
pub const TABLE: &str = "clustermesh_egress";
/// Runs before the rules of others (100) and those of the agent for all pods (110), because a connection is translated
/// only once.
const PRIORITY: i32 = 90;
/// Device by which the programs give packets to the host. Others, such as VPNs, use the same bits for their own marks.
const FROM_PODS: &str = "iifname \"cm_host\"";
/// Connections with other source ports keep a privileged one, which some servers ask for.
const UNPRIVILEGED: &str = "meta l4proto { tcp, udp } th sport 1024-65535";

/// Sets of pods that get no new connections to a receiver, by family, with the type of addresses.
const GREEDY: [(&str, &str); 2] = [("ip", "ipv4_addr"), ("ip6", "ipv6_addr")];
/// Limit of such pods. Others are not kept back.
const GREEDY_MAX: usize = 1_000;
/// Seconds after which they get some again, unless [`greedy`] names them anew. So nothing is left without the agent.
const GREEDY_SECONDS: u32 = 3;

/// Contents of the table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    /// Sets of source addresses, each with its number in the packets' marks.
    pub addresses: BTreeMap<Vec<IpAddr>, u8>,
    /// Ports that connections may get; `None` = any. Answers to a port that is a service's would be taken for its clients'
    /// packets.
    pub ports: Option<RangeInclusive<u16>>,
}

impl Table {
    /// Adds the rules for some packets. `to` is how they are translated, without the port.
    fn translate(&self, rules: &mut String, packets: &str, to: &str) {
        if let Some(ports) = &self.ports {
            let (first, last) = (ports.start(), ports.end());
            let separator = if to.contains(" to ") { "" } else { " to " };
            *rules +=
                &format!("{packets} {UNPRIVILEGED} {to}{separator}:{first}-{last} fully-random\n");
        }
        // At random, because two connections that are translated at the same time must not get the same port.
        *rules += &format!("{packets} {to} fully-random\n");
    }
}

/// Replaces the table's rules, in one step.
#[must_use]
pub fn table(table: &Table) -> String {
    let mask = EGRESS_MARK_BIT | EGRESS_ADDRESS_MASK;
    let marked = |mark: u32| format!("meta mark & {mask:#x} == {mark:#x}");
    let mut rules = String::new();
    let packets = format!("{FROM_PODS} {}", marked(EGRESS_MARK_BIT));
    table.translate(&mut rules, &packets, "masquerade");
    for (addresses, number) in &table.addresses {
        let mark = marked(EGRESS_MARK_BIT | u32::from(*number) << EGRESS_ADDRESS_SHIFT);
        for address in addresses {
            let (protocol, to) = match address {
                IpAddr::V4(ip) => ("ipv4", format!("snat ip to {ip}")),
                IpAddr::V6(ip) => ("ipv6", format!("snat ip6 to [{ip}]")),
            };
            let packets = format!("{FROM_PODS} meta nfproto {protocol} {mark}");
            table.translate(&mut rules, &packets, &to);
        }
    }
    // Drop the rest: no packet may leave under an address that was not chosen.
    let any = format!("{FROM_PODS} meta mark & {EGRESS_MARK_BIT:#x} == {EGRESS_MARK_BIT:#x}");
    rules += &format!("{any} drop\n");
    let (mut sets, mut limits) = (String::new(), String::new());
    for (family, kind) in GREEDY {
        sets += &format!(
            "set greedy_{family} {{ type {kind} . inet_proto . {kind} . inet_service; flags timeout; size {GREEDY_MAX}; }}\n"
        );
        limits += &format!(
            "{any} ct state new meta l4proto {{ tcp, udp }} \
             {family} saddr . meta l4proto . {family} daddr . th dport @greedy_{family} drop\n"
        );
    }
    // Netfilter translates no packet that fits no connection, such as the end of one that it has forgotten or that another
    // gateway had. It would leave under the pod's own address.
    //
    // Answers that the programs have translated back are not tracked. Packets of the pod would seem to answer them, and get no
    // address either. Fragments are joined before.
    format!(
        "add table inet {TABLE}\nflush table inet {TABLE}\ntable inet {TABLE} {{\n{sets}\
         chain leaving {{\ntype nat hook postrouting priority {PRIORITY};\n{rules}}}\n\
         chain answers {{\ntype filter hook prerouting priority raw;\n\
         iifname != \"cm_host\" meta mark {HOMEWARDS_MARK:#x} notrack\n}}\n\
         chain strays {{\ntype filter hook forward priority filter;\n{any} ct state invalid,untracked drop\n{limits}}}\n}}\n"
    )
}

/// Replaces the pods that get no new connections to a receiver.
#[must_use]
pub fn greedy(all: &BTreeSet<Greedy>) -> String {
    let mut input = String::new();
    for (family, _) in GREEDY {
        input += &format!("flush set inet {TABLE} greedy_{family}\n");
    }
    for greedy in all.iter().take(GREEDY_MAX) {
        let Greedy { pod, protocol, to } = greedy;
        let family = if pod.is_ipv4() { "ip" } else { "ip6" };
        input += &format!(
            "add element inet {TABLE} greedy_{family} {{ {pod} . {protocol} . {} . {} timeout {GREEDY_SECONDS}s }}\n",
            to.ip(),
            to.port()
        );
    }
    input
}

/// Removes the table.
#[must_use]
pub fn removal() -> String {
    format!("delete table inet {TABLE}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mark_has_its_address() {
        let addresses = vec![
            "198.51.100.7".parse().unwrap(),
            "2001:db8::7".parse().unwrap(),
        ];
        let mut wanted = Table {
            addresses: [(addresses, 2)].into(),
            ports: None,
        };
        let rules = |text: &str| -> Vec<String> {
            let lines = text.lines().filter(|line| line.contains("meta mark &"));
            let rules = lines.map(|line| line.strip_prefix(FROM_PODS).unwrap().trim().to_owned());
            rules.collect()
        };
        let any_port = rules(&table(&wanted));
        let expected = [
            "meta mark & 0xff1000 == 0x1000 masquerade fully-random",
            "meta nfproto ipv4 meta mark & 0xff1000 == 0x21000 snat ip to 198.51.100.7 fully-random",
            "meta nfproto ipv6 meta mark & 0xff1000 == 0x21000 snat ip6 to [2001:db8::7] fully-random",
            "meta mark & 0x1000 == 0x1000 drop",
            "meta mark & 0x1000 == 0x1000 ct state invalid,untracked drop",
        ];
        assert_eq!(any_port[..5], expected);
        // A pod must not free its packets from tracking by this mark.
        let answers = format!("iifname != \"cm_host\" meta mark {HOMEWARDS_MARK:#x} notrack");
        assert!(table(&wanted).lines().any(|line| line == answers));
        // Some ports belong to services.
        wanted.ports = Some(40_000..=50_000);
        let chosen = rules(&table(&wanted));
        assert_eq!(chosen.len(), any_port.len() + 3);
        assert!(any_port.iter().all(|rule| chosen.contains(rule)));
        for (place, to) in [
            (0, "masquerade to "),
            (2, "snat ip to 198.51.100.7"),
            (4, "snat ip6 to [2001:db8::7]"),
        ] {
            let expected = format!("{UNPRIVILEGED} {to}:40000-50000 fully-random");
            assert!(chosen[place].ends_with(&expected), "{}", chosen[place]);
        }
    }
}

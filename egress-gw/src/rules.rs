//! The gateway's nftables table.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use clustermesh_ebpf::abi::{
    EGRESS_ADDRESS_MASK, EGRESS_ADDRESS_SHIFT, EGRESS_MARK_BIT, HOMEWARDS_MARK,
};
use clustermesh_nftables::Protocol::{Tcp, Udp};
use clustermesh_nftables::{
    self as nftables, Batch, Chain, End, Flow, Hook, Ip, Rule, Set, TableId, ct, priority,
};

use crate::Numbers;
use crate::shares::Greedy;

/// The table.
pub const TABLE: TableId = TableId::inet("clustermesh_egress");
/// See [`clustermesh_netlink::Standby`], also for the space.
pub const STANDBY: TableId = TableId::inet("clustermesh_egress_standby ").owned();
/// Runs before the rules of others (100) and those of the agent for all pods (110), because a connection is translated
/// only once.
const PRIORITY: i32 = 90;
/// Device by which the programs give packets to the host. Others, such as VPNs, use the same bits for their own marks.
pub const FROM_PODS: &str = "cm_host";
/// Connections with other source ports keep a privileged one, which some servers ask for.
const UNPRIVILEGED: RangeInclusive<u16> = 1_024..=u16::MAX;

/// The mark with which kube-proxy asks for masquerading. All of the lower bits count, because the marks of VPNs have this one too.
const KUBE_MARK_MASQ: u32 = 0x4000;
const KUBE_MARK_MASK: u32 = 0xffff;

/// Sets of pods that get no new connections to a receiver.
const GREEDY: &str = "greedy";
/// Limit of such pods. Others are not kept back.
const GREEDY_MAX: usize = 1_000;
/// Time after which they get some again, unless [`greedy`] names them anew. So nothing is left without the agent.
const GREEDY_TIMEOUT: Duration = Duration::from_secs(3);

/// Contents of the table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    pub addresses: Numbers,
    /// Ports that connections may get; `None` = any. Answers to a port that is a service's would be taken for its clients'
    /// packets.
    pub ports: Option<RangeInclusive<u16>>,
}

impl Table {
    /// Returns the SNAT rules for some packets. `to` is their new address; `None` = that of the outgoing device.
    fn snat(&self, packets: Rule, to: Option<IpAddr>) -> impl Iterator<Item = Rule> {
        // Ports are random, because two connections that are translated at the same time must not get the same one.
        let snat = |rule: Rule, ports| match to {
            Some(address) => rule.snat_random(address, ports),
            None => rule.masquerade(ports),
        };
        let limited = self.ports.as_ref().map(|ports| {
            let unprivileged = packets
                .clone()
                .port_range(&[Tcp, Udp], End::Source, UNPRIVILEGED);
            snat(unprivileged, Some(ports))
        });
        limited.into_iter().chain([snat(packets, None)])
    }
}

/// Returns the table with empty sets. [`greedy`] fills them.
pub fn table(table: &Table) -> nftables::Table {
    let from_pods = || Rule::new().iif(FROM_PODS);
    let mask = EGRESS_MARK_BIT | EGRESS_ADDRESS_MASK;
    let mut leaving = Chain::nat("leaving", Hook::Postrouting, PRIORITY)
        .with(table.snat(from_pods().mark(mask, &[EGRESS_MARK_BIT]), None));
    for (addresses, number) in &table.addresses {
        let mark = EGRESS_MARK_BIT | u32::from(*number) << EGRESS_ADDRESS_SHIFT;
        for &address in addresses {
            let packets = from_pods().ip(Ip::of(address)).mark(mask, &[mark]);
            leaving = leaving.with(table.snat(packets, Some(address)));
        }
    }
    // kube-proxy would choose any port, also one that the eBPF programs use for the same receiver. It clears its mark as well.
    let leaving = leaving.with(table.ports.as_ref().map(|ports| {
        let marked = Rule::new()
            .mark(KUBE_MARK_MASK, &[KUBE_MARK_MASQ])
            .not_oif("cm_*");
        let unprivileged = marked.port_range(&[Tcp, Udp], End::Source, UNPRIVILEGED);
        unprivileged
            .set_mark(KUBE_MARK_MASQ, 0)
            .masquerade(Some(ports))
    }));
    let any = || from_pods().mark(EGRESS_MARK_BIT, &[EGRESS_MARK_BIT]);
    // Drop the rest: no packet may leave under an address that was not chosen.
    let leaving = leaving.with([any().drop()]);
    // Replies whose SNAT the eBPF programs have reversed are not tracked. Packets of the pod would seem to answer them, and get no
    // address either. Fragments are joined before.
    let answer = Rule::new()
        .not_iif(FROM_PODS)
        .mark(u32::MAX, &[HOMEWARDS_MARK]);
    let answers =
        Chain::filter("answers", Hook::Prerouting, priority::RAW).with([answer.notrack()]);
    // Netfilter does no SNAT for a packet that fits no connection, such as the end of one that it has forgotten or that another
    // gateway had. It would leave under the pod's own address.
    let limit = |ip| {
        any()
            .ct_state(ct::NEW)
            .in_flows(&[Tcp, Udp], ip, GREEDY)
            .drop()
    };
    let strays = Chain::filter("strays", Hook::Forward, priority::FILTER)
        .with([any().ct_state(ct::INVALID | ct::UNTRACKED).drop()])
        .with(Ip::BOTH.map(limit));
    nftables::Table {
        id: TABLE,
        sets: greedy_sets(&BTreeSet::new()).into(),
        chains: vec![leaving, answers, strays],
    }
}

/// Returns the rules of [`table`] that must also hold during a firewall reload. Packets would leave under other addresses.
pub fn standby(rules: &nftables::Table) -> nftables::Table {
    let mut standby = rules.behind(STANDBY, &["leaving", "answers"]);
    let marked = Rule::new()
        .iif(FROM_PODS)
        .mark(EGRESS_MARK_BIT, &[EGRESS_MARK_BIT]);
    let stray = marked.ct_state(ct::INVALID | ct::UNTRACKED).drop();
    standby
        .chains
        .push(Chain::filter("strays", Hook::Forward, priority::FILTER).with([stray]));
    standby
}

/// Replaces the pods that get no new connections to a receiver.
pub fn greedy(all: &BTreeSet<Greedy>) -> Batch {
    Batch::new(TABLE).refill(&greedy_sets(all))
}

fn greedy_sets(all: &BTreeSet<Greedy>) -> [Set; 2] {
    let flows = all.iter().map(|greedy| Flow {
        from: greedy.pod,
        protocol: greedy.protocol,
        to: greedy.to,
    });
    Ip::BOTH.map(|ip| Set::flows(GREEDY, ip, GREEDY_MAX, GREEDY_TIMEOUT, flows.clone()))
}

#[cfg(test)]
mod tests {
    use clustermesh_netlink::test_support::{
        add_set_of_newer_nft, assert_ruleset, in_own_namespace, nft,
    };
    use clustermesh_netlink::{commit, has_table};

    use super::*;

    /// The table with these SNAT rules, and with a greedy pod.
    fn text(snat: &str) -> String {
        format!(
            r#"table inet clustermesh_egress {{
            set greedy_ip {{
                type ipv4_addr . inet_proto . ipv4_addr . inet_service; flags timeout; size 1000
                elements = {{ 10.1.1.4 . tcp . 203.0.113.9 . 443 timeout 1h }}
            }}
            set greedy_ip6 {{ type ipv6_addr . inet_proto . ipv6_addr . inet_service; flags timeout; size 1000; }}
            chain leaving {{
                type nat hook postrouting priority 90
                {snat}
                iifname "cm_host" meta mark & 0x1000 == 0x1000 drop
            }}
            chain answers {{
                type filter hook prerouting priority raw
                iifname != "cm_host" meta mark {HOMEWARDS_MARK} notrack
            }}
            chain strays {{
                type filter hook forward priority filter
                iifname "cm_host" meta mark & 0x1000 == 0x1000 ct state invalid,untracked drop
                iifname "cm_host" meta mark & 0x1000 == 0x1000 ct state new meta l4proto {{ tcp, udp }} \
                    ip saddr . meta l4proto . ip daddr . th dport @greedy_ip drop
                iifname "cm_host" meta mark & 0x1000 == 0x1000 ct state new meta l4proto {{ tcp, udp }} \
                    ip6 saddr . meta l4proto . ip6 daddr . th dport @greedy_ip6 drop
            }}
            }}"#
        )
    }

    #[test]
    fn each_mark_has_its_address_and_the_sets_of_an_earlier_run_stay() {
        in_own_namespace(async {
            nft(&text("masquerade"));
            let addresses = ["198.51.100.7", "2001:db8::7"].map(|ip| ip.parse().unwrap());
            let mut wanted = Table {
                addresses: [(addresses.into(), 2)].into(),
                ports: None,
            };
            let own = r#"iifname "cm_host" meta mark & 0xff1000 == 0x1000"#;
            let [v4, v6] = ["ipv4", "ipv6"].map(|ip| {
                format!(r#"iifname "cm_host" meta nfproto {ip} meta mark & 0xff1000 == 0x21000"#)
            });
            commit(Batch::replace_rules(&table(&wanted))).await.unwrap();
            assert_ruleset(&text(&format!(
                "{own} masquerade fully-random
                {v4} snat ip to 198.51.100.7 fully-random
                {v6} snat ip6 to 2001:db8::7 fully-random"
            )));
            // Some ports belong to services.
            wanted.ports = Some(40_000..=50_000);
            commit(Batch::replace_rules(&table(&wanted))).await.unwrap();
            let unprivileged = "meta l4proto { tcp, udp } th sport 1024-65535";
            assert_ruleset(&text(&format!(
                "{own} {unprivileged} masquerade to :40000-50000 fully-random
                {own} masquerade fully-random
                {v4} {unprivileged} snat ip to 198.51.100.7:40000-50000 fully-random
                {v4} snat ip to 198.51.100.7 fully-random
                {v6} {unprivileged} snat ip6 to [2001:db8::7]:40000-50000 fully-random
                {v6} snat ip6 to 2001:db8::7 fully-random
                meta mark & 0xffff == 0x4000 oifname != \"cm_*\" {unprivileged} \
                meta mark set meta mark & 0xffffbfff masquerade to :40000-50000 fully-random"
            )));
        });
    }

    #[test]
    fn full_sets_are_replaced_beside_a_set_of_a_newer_nft() {
        in_own_namespace(async {
            add_set_of_newer_nft();
            commit(Batch::replace_rules(&table(&Table::default())))
                .await
                .unwrap();
            let pod = |port| Greedy {
                pod: "fd00::4".parse().unwrap(),
                protocol: 6,
                to: format!("[2001:db8::9]:{port}").parse().unwrap(),
            };
            for first in [1, 500] {
                let too_many = (first..).map(pod).take(GREEDY_MAX + 1).collect();
                commit(greedy(&too_many)).await.unwrap();
            }
            assert!(has_table(TABLE).unwrap());
        });
    }
}

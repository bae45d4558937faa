//! The kernel and the program `nft` check what [`clustermesh_nftables`] encodes. Each feature tests its own table as well.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use clustermesh_nftables::End::{Destination, Source};
use clustermesh_nftables::Protocol::{Sctp, Udp};
use clustermesh_nftables::{Chain, Hook, Ip, Rule, Set, Table};
use ipnetwork::IpNetwork;

use super::*;
use crate::test_support::{assert_ruleset, in_own_namespace, nft, ruleset};

const TABLE: TableId = TableId::inet("test");
const NO_NETWORKS: [IpNetwork; 0] = [];

fn table(sets: Vec<Set>, rules: impl IntoIterator<Item = Rule>) -> Table {
    let chains = vec![Chain::filter("sent", Hook::Output, 0).with(rules)];
    Table {
        id: TABLE,
        sets,
        chains,
    }
}

fn text(sets: &str, rules: &str) -> String {
    format!(
        "table inet test {{\n{sets}\nchain sent {{\ntype filter hook output priority 0\n{rules}\n}}\n}}"
    )
}

fn networks(list: &str) -> Vec<IpNetwork> {
    list.split(", ").map(|cidr| cidr.parse().unwrap()).collect()
}

#[test]
fn networks_may_overlap_touch_and_reach_both_ends_of_the_address_space() {
    in_own_namespace(async {
        for (given, v4, v6) in [
            ("0.0.0.0/0, 10.0.0.0/8, ::/0", "0.0.0.0/0", "::/0"),
            (
                "255.255.255.255/32, 0.0.0.0/32, ffff::/16, ::1/128",
                "0.0.0.0, 255.255.255.255",
                "::1, ffff::/16",
            ),
            (
                "10.0.1.9/24, 10.0.0.0/24, 10.0.2.0/24, 10.0.1.128/25, 10.0.4.0/24, fd00::1/64, fd00::/64",
                "10.0.0.0-10.0.2.255, 10.0.4.0/24",
                "fd00::/64",
            ),
        ] {
            let sets = Ip::BOTH.map(|ip| Set::networks("all", ip, networks(given)));
            // The first round creates the sets, the others replace their elements.
            let batch = Batch::replace_rules(&table(sets.to_vec(), [])).refill(&sets);
            commit(batch).await.unwrap();
            let sets = format!(
                "set all_ip {{ type ipv4_addr; flags interval; auto-merge; elements = {{ {v4} }}; }}
                set all_ip6 {{ type ipv6_addr; flags interval; auto-merge; elements = {{ {v6} }}; }}"
            );
            assert_ruleset(&text(&sets, ""));
        }
    });
}

#[test]
fn rules_that_cannot_match_are_left_out_and_empty_exceptions_except_nothing() {
    in_own_namespace(async {
        let (v4, v6) = (networks("10.0.0.0/8")[0], networks("fd00::/8")[0]);
        let rules = [
            Rule::new().iif_in(&[]),
            Rule::new().ports(&[Udp], Source, &[]),
            Rule::new().address_in(Source, Ip::V4, [v6]),
            Rule::new().address(Source, v4).icmp(Ip::V6, &[128]),
            Rule::new().address(Source, v4).original_destination(v6),
            Rule::new().dnat_random(Ip::V4, &[v6.ip()], 53),
            Rule::new()
                .address(Source, v4)
                .address_not_in(Source, Ip::V4, NO_NETWORKS),
            Rule::new().ports(&[Sctp], Destination, &[7, 7]),
        ];
        let table = table(Vec::new(), rules.map(Rule::drop));
        commit(Batch::replace(&table)).await.unwrap();
        assert_ruleset(&text("", "ip saddr 10.0.0.0/8 drop\nsctp dport 7 drop"));
    });
}

#[test]
fn a_batch_far_beyond_the_default_send_buffer_is_committed_whole() {
    const ELEMENTS: u16 = 20_000;
    const RULES: u16 = 5_000;
    in_own_namespace(async {
        let mut ip = std::process::Command::new("ip");
        assert!(
            ip.args(["link", "set", "lo", "up"])
                .status()
                .unwrap()
                .success()
        );
        // Every second address, so that no intervals merge.
        let v4 = |index: u16| IpAddr::from(Ipv4Addr::from_bits(0x7f01_0000 + 2 * u32::from(index)));
        let v6 = |index| IpAddr::from(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, index, 0));
        let all = (0..ELEMENTS).flat_map(|index| [v4(index), v6(index)]);
        let sets = Ip::BOTH.map(|ip| Set::networks("many", ip, all.clone().map(IpNetwork::from)));
        let to_port = |port| Rule::new().ports(&[Udp], Destination, &[port]);
        let rules = (1..=RULES).map(to_port).chain([
            to_port(10_001).in_set(Destination, Ip::V4, "many"),
            to_port(10_002).address_in(Destination, Ip::V4, all.clone()),
        ]);
        let batch = Batch::replace(&table(sets.into(), rules.map(Rule::drop)));
        assert!(batch.encode().len() > 2 << 20);
        commit(batch).await.unwrap();
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let is_dropped = |to: IpAddr, port| match socket.send_to(b"x", (to, port)) {
            Ok(_) => false,
            Err(error) if error.raw_os_error() == Some(libc::EPERM) => true,
            Err(error) => panic!("{error}"),
        };
        assert!(is_dropped(v4(0), RULES) && !is_dropped(v4(0), RULES + 1));
        for port in [10_001, 10_002] {
            assert!(
                (0..ELEMENTS)
                    .step_by(97)
                    .all(|index| is_dropped(v4(index), port))
            );
            assert!(is_dropped(v4(ELEMENTS - 1), port));
            assert!(!is_dropped(v4(ELEMENTS), port) && !is_dropped([127, 1, 0, 1].into(), port));
        }
        let listed = nft("list set inet test many_ip6");
        assert_eq!(listed.matches("fd00::").count(), usize::from(ELEMENTS));
    });
}

#[test]
fn a_refused_batch_changes_nothing_and_its_error_names_the_table_and_the_object() {
    in_own_namespace(async {
        let good = table(Vec::new(), [Rule::new().oif("eth0").drop()]);
        commit(Batch::replace(&good)).await.unwrap();
        let before = ruleset();
        let unknown_set = || Rule::new().in_set(Source, Ip::V4, "missing").drop();
        let mut looping = table(Vec::new(), [Rule::new().jump("again")]);
        looping
            .chains
            .push(Chain::regular("again").with([Rule::new().jump("again")]));
        for (wrong, cause) in [
            (
                table(
                    Vec::new(),
                    [Rule::new().drop(), unknown_set(), Rule::new().drop()],
                ),
                "rule 2 of chain sent (meta, cmp, payload, lookup, immediate): No such file",
            ),
            // More errors than the socket holds.
            (
                table(Vec::new(), vec![unknown_set(); 5_000]),
                "rule 1 of chain sent",
            ),
            // The kernel finds a loop only when it validates the whole table.
            (looping, "Too many l"),
        ] {
            let error = commit(Batch::replace(&wrong))
                .await
                .unwrap_err()
                .to_string();
            let names_table = error.starts_with("cannot write nftables table inet test: ");
            assert!(names_table && error.contains(cause), "{error}");
            assert_eq!(ruleset(), before);
        }
    });
}

#[test]
fn tables_are_found_and_deleted_by_family_and_name() {
    in_own_namespace(async {
        assert!(has_nftables().unwrap());
        nft("add table inet test; add table netdev test; add table inet other");
        for _ in 0..2 {
            delete_table(TABLE).await.unwrap();
            assert!(!has_table(TABLE).unwrap());
        }
        assert!(has_table(TableId::netdev("test")).unwrap());
        assert!(has_table(TableId::inet("other")).unwrap());
    });
}

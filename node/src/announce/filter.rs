//! The nftables tables that keep the node's own ports closed at the addresses of Services, and ARP to the devices that may answer.
//!
//! The holder of an address has it on a device. Without this table, clients would reach SSH, the kubelet and every NodePort there.

use std::collections::BTreeMap;
use std::net::IpAddr;

use clustermesh_nftables::End::Destination;
use clustermesh_nftables::{Chain, Hook, Ip, Protocol, Rule, Set, Table, TableId, ct, priority};
use clustermesh_node_core::announce::{Vip, by_port};

use super::placement::Place;

pub const TABLE: TableId = TableId::inet("clustermesh_vips");
pub const ARP_TABLE: TableId = TableId::arp("clustermesh_vips");
const VIPS: &str = "vips";
const PORTS: &str = "ports";
const ECHO_REQUEST: u8 = 8;
/// Echo request, neighbour solicitation and neighbour advertisement.
const ICMPV6_ALLOWED: [u8; 3] = [128, 135, 136];

/// Returns the table. The kube-proxy replacement takes its packets before netfilter, so it needs no open port here.
pub fn table(vips: &[&Vip], has_kube_proxy: bool) -> Table {
    let mut rules = vec![
        Rule::new().ct_state(ct::ESTABLISHED | ct::RELATED).accept(),
        Rule::new().icmp(Ip::V4, &[ECHO_REQUEST]).accept(),
        Rule::new().icmp(Ip::V6, &ICMPV6_ALLOWED).accept(),
    ];
    for ((number, port), addresses) in by_port(if has_kube_proxy { vips } else { &[] }) {
        let mut protocols = vec![Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
        protocols.retain(|protocol| *protocol as u8 == number);
        rules.extend(Ip::BOTH.map(|ip| {
            let to_port = Rule::new().ports(&protocols, Destination, &[port]);
            to_port
                .address_in(Destination, ip, addresses.iter().copied())
                .accept()
        }));
    }
    rules.push(Rule::new().counter().drop());
    let to_vips = Ip::BOTH.map(|ip| Rule::new().in_set(Destination, ip, VIPS).goto(PORTS));
    Table {
        id: TABLE,
        sets: Ip::BOTH
            .map(|ip| Set::addresses(VIPS, ip, vips.iter().map(|vip| vip.address)))
            .into(),
        chains: vec![
            Chain::regular(PORTS).with(rules),
            // After conntrack, and before kube-proxy's DNAT.
            Chain::filter("prerouting", Hook::Prerouting, priority::MANGLE).with(to_vips),
        ],
    }
}

/// Returns the table for ARP, if an address needs it. Linux answers ARP on every device, whichever one has the address. It does not for NDP.
pub fn arp_table(places: &BTreeMap<IpAddr, Place>) -> Option<Table> {
    let mut groups: BTreeMap<&[String], Vec<IpAddr>> = BTreeMap::new();
    for (ip, place) in places.iter().filter(|(ip, _)| ip.is_ipv4()) {
        if let Some(names) = &place.answering {
            groups.entry(names).or_default().push(*ip);
        }
    }
    let rules = groups.iter().flat_map(|(names, addresses)| {
        let request = Rule::new().arp_request_for(addresses);
        [request.clone().iif_in(names).accept(), request.drop()]
    });
    (!groups.is_empty()).then(|| Table {
        id: ARP_TABLE,
        sets: Vec::new(),
        chains: vec![Chain::filter("input", Hook::ArpInput, priority::FILTER).with(rules)],
    })
}

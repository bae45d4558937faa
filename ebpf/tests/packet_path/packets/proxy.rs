//! The redirection to the proxy. A redirected packet shows by its mark.

use clustermesh_ebpf_abi::{
    CONFIG_DIRECT, CONFIG_POLICY, CONNECTION_ENDED, CONNECTION_FROM_POD, CONNECTION_OF_POD,
    ConnectionKey, DIRECTION_DENIES, DIRECTION_EGRESS, DIRECTION_INGRESS, DIRECTION_PROXIED,
    DropReason, IDENTITY_ANY, NodeConfig, POLICED_DENIES, POLICED_EGRESS, POLICED_INGRESS,
    POLICED_PROXIED, PROXY_EGRESS_MARK_BIT, proxy_mark,
};

use crate::support::bpf::addr;
use crate::support::packet::{ICMP, TCP, UDP, ethernet, packet, tcp, tunnelled, udp};

use super::fixture::*;
use super::hosts::machine;
use super::policy::{comes_in, policed, port, segment};

const CLIENT: &str = "10.2.0.9";
const PROXIED: u8 = DIRECTION_INGRESS | DIRECTION_PROXIED;
const PROXY_IFINDEX: u32 = 77;

#[test]
fn only_tcp_that_no_plain_entry_allows_goes_to_the_proxy() {
    let datapath = policed(POLICED_INGRESS | POLICED_PROXIED | POLICED_DENIES);
    for number in [80, 81, 82] {
        datapath.allow(&port(PROXIED, IDENTITY_ANY, TCP, number));
    }
    datapath.allow(&port(PROXIED, IDENTITY_ANY, UDP, 80));
    datapath.allow(&port(DIRECTION_INGRESS, REMOTE, TCP, 81));
    datapath.allow(&port(PROXIED | DIRECTION_DENIES, REMOTE, TCP, 82));
    let run = |inner: &[u8]| {
        let outcome = datapath.run(
            "from_network",
            &tunnelled("192.168.2.1", "192.168.1.1", REMOTE, inner),
        );
        (outcome.verdict, outcome.mark)
    };
    let syn = |number| segment((CLIENT, 40_000), (V4, number), SYN);
    assert_eq!(
        (run(&syn(80)).0, datapath.drops(DropReason::NoProxy)),
        (DROP, 1)
    );
    assert_eq!(run(&syn(81)), (REDIRECT, 0), "a plain entry needs no proxy");

    datapath.set_proxy(PROXY_IFINDEX);
    let redirected = (REDIRECT, proxy_mark(REMOTE));
    assert_eq!(run(&syn(80)), redirected);
    assert_eq!(run(&segment((CLIENT, 40_001), (V4, 80), ACK)), redirected);
    assert_eq!(run(&syn(81)), (REDIRECT, 0));
    for denied in [
        syn(82),
        syn(83),
        packet(CLIENT, V4, UDP, &udp(40_000, 80, b"")),
    ] {
        assert_eq!(run(&denied).0, DROP);
    }
    assert_eq!(datapath.drops(DropReason::PolicyDenied), 3);

    // "Fragmentation needed" goes to whoever has sent the quoted packet.
    for (number, expected) in [(80, redirected), (81, (REDIRECT, 0))] {
        let quoted = segment((V4, number), (CLIENT, 40_000), ACK);
        let error = [&[3, 4, 0, 0, 0, 0, 5, 0][..], &quoted].concat();
        assert_eq!(run(&packet(CLIENT, V4, ICMP, &error)), expected, "{number}");
    }
}

#[test]
fn the_proxy_may_answer_its_clients_and_connect_to_their_pod() {
    let datapath = policed(POLICED_INGRESS | POLICED_PROXIED);
    datapath.allow(&port(PROXIED, REMOTE, TCP, 80));
    datapath.remove_interface(LOOPBACK);
    datapath.set_proxy(LOOPBACK);
    let sent = |inner: &[u8]| datapath.run("from_pod", &ethernet(inner));
    let (client, pod) = ((CLIENT, 40_000), (V4, 80));
    let reply = segment(pod, client, SYN | ACK);
    assert_eq!(sent(&reply).verdict, DROP, "nobody has asked");
    assert!(comes_in(&datapath, &segment(client, pod, SYN)));
    assert_tunnelled(
        &sent(&reply).packet,
        "192.168.1.1",
        "192.168.2.1",
        POD,
        &reply,
    );

    let mut long = tcp(ACK, &[0; MTU as usize]);
    long[..4].copy_from_slice(&reply[20..24]);
    let answer = sent(&packet(V4, CLIENT, TCP, &long));
    assert_eq!(
        (answer.verdict, &answer.packet[34..36]),
        (REDIRECT, &[3, 4][..]),
        "fragmentation needed"
    );

    assert_eq!(
        sent(&segment(client, pod, ACK)).verdict,
        DROP,
        "it has not connected yet"
    );
    let upstream = sent(&segment(client, pod, SYN));
    assert_eq!(
        (upstream.verdict, &upstream.packet[..6]),
        (REDIRECT, &POD_MAC[..])
    );
    for elsewhere in [("10.1.0.1", 80), client] {
        assert_eq!(sent(&segment(pod, elsewhere, SYN)).verdict, DROP);
    }
}

#[test]
fn a_pods_connection_goes_to_the_proxy_which_may_answer_it() {
    const OUTGOING: u8 = DIRECTION_EGRESS | DIRECTION_PROXIED;
    let datapath = policed(POLICED_EGRESS | POLICED_PROXIED | POLICED_DENIES);
    for number in [80, 81, 82] {
        datapath.allow(&port(OUTGOING, IDENTITY_ANY, TCP, number));
    }
    datapath.allow(&port(DIRECTION_EGRESS, IDENTITY_ANY, TCP, 81));
    datapath.allow(&port(OUTGOING | DIRECTION_DENIES, IDENTITY_ANY, TCP, 82));
    let sent = |inner: &[u8]| datapath.run("from_pod", &ethernet(inner));
    let (pod, server) = ((V4, 40_000), |number| (CLIENT, number));
    let syn = |number| sent(&segment(pod, server(number), SYN));
    assert_eq!(
        (syn(80).verdict, datapath.drops(DropReason::NoProxy)),
        (DROP, 1)
    );

    datapath.set_proxy(PROXY_IFINDEX);
    let redirected = (REDIRECT, proxy_mark(REMOTE) | PROXY_EGRESS_MARK_BIT);
    assert_eq!((syn(80).verdict, syn(80).mark), redirected);
    assert_eq!((syn(81).verdict, syn(81).mark), (REDIRECT, 0));
    assert_eq!([syn(82).verdict, syn(83).verdict], [DROP; 2]);
    assert_eq!(datapath.drops(DropReason::PolicyDenied), 2);

    datapath.remove_interface(LOOPBACK);
    datapath.set_proxy(LOOPBACK);
    let answer = |number| sent(&segment(server(number), pod, SYN | ACK));
    assert_eq!(
        (answer(80).verdict, &answer(80).packet[..6]),
        (REDIRECT, &POD_MAC[..])
    );
    assert_eq!(
        answer(81).verdict,
        DROP,
        "that connection is not the proxy's"
    );
    assert_eq!(syn(80).verdict, DROP, "its socket lacks the mark");
}

#[test]
fn only_a_syn_that_could_collide_with_the_proxy_gets_another_source_port() {
    let datapath = policed(POLICED_EGRESS | POLICED_PROXIED);
    datapath.allow(&port(
        DIRECTION_EGRESS | DIRECTION_PROXIED,
        IDENTITY_ANY,
        TCP,
        80,
    ));
    datapath.allow(&port(DIRECTION_EGRESS, IDENTITY_ANY, TCP, 81));
    datapath.set_proxy(PROXY_IFINDEX);
    // The pod is its own server, so both ends have L7 rules.
    for (from, to, is_moved) in [
        (2_000, (V4, 80), true),
        (700, (V4, 80), false),
        (40_000, (V4, 80), false),
        (2_001, (V4, 81), false),
        (2_002, (CLIENT, 80), false),
    ] {
        let sent = datapath.run("from_pod", &ethernet(&segment((V4, from), to, SYN)));
        assert_eq!(sent.verdict, REDIRECT, "{from}");
        let port = u16::from_be_bytes([sent.packet[34], sent.packet[35]]);
        assert_eq!(port != from, is_moved, "{from} became {port}");
    }
}

#[test]
fn a_pods_syn_leaves_a_half_closed_connection_of_the_proxy_alone() {
    let datapath = policed(POLICED_EGRESS | POLICED_PROXIED);
    datapath.allow(&port(
        DIRECTION_EGRESS | DIRECTION_PROXIED,
        IDENTITY_ANY,
        TCP,
        80,
    ));
    datapath.set_proxy(PROXY_IFINDEX);
    let syn = ethernet(&segment((V4, 2_000), (CLIENT, 80), SYN));
    assert_eq!(datapath.run("from_pod", &syn).verdict, REDIRECT);
    let of_pod = ConnectionKey {
        source: addr(V4),
        destination: addr(CLIENT),
        source_port_be: 2_000_u16.to_be_bytes(),
        destination_port_be: 80_u16.to_be_bytes(),
        protocol: TCP,
        kind: CONNECTION_OF_POD,
        reserved: [0; 2],
    };
    let of_proxy = ConnectionKey {
        reserved: [1, 0],
        ..of_pod
    };
    let mut entry = datapath.connection("CONNECTIONS", &of_pod).unwrap();
    entry.flags = CONNECTION_FROM_POD | CONNECTION_ENDED;
    datapath.set_connection("CONNECTIONS", &of_proxy, &entry);
    assert_eq!(datapath.run("from_pod", &syn).verdict, REDIRECT);
    assert!(datapath.has_connection("CONNECTIONS", &of_proxy));
}

/// Other features use the same bits of the mark.
#[test]
fn a_vms_proxy_gets_every_bit_of_a_directly_routed_clients_identity() {
    let datapath = machine(POLICED_INGRESS | POLICED_PROXIED);
    datapath.set_config(&NodeConfig {
        flags: CONFIG_POLICY | CONFIG_DIRECT,
        ..config()
    });
    datapath.allow(&port(PROXIED, IDENTITY_ANY, TCP, 80));
    datapath.set_proxy(PROXY_IFINDEX);
    let (client, identity) = ("10.5.0.9", REMOTE | 0xffff);
    datapath.set_ipcache(addr(client), 128, identity, 5);
    let syn = segment((client, 40_000), ("192.168.1.1", 80), SYN);
    let outcome = datapath.run("from_network", &ethernet(&syn));
    assert_eq!(
        (outcome.verdict, outcome.mark),
        (REDIRECT, proxy_mark(identity))
    );
}

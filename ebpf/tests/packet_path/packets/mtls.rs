//! Transparent mTLS: which packets go to the proxy, and which clear text is dropped.

use clustermesh_ebpf_abi::{
    DIRECTION_EGRESS, DIRECTION_INGRESS, DIRECTION_MTLS, DNS_IDENTITY_SHIFT, DNS_UPSTREAM_MARK,
    DropReason, IDENTITY_ANY, IDENTITY_WORLD, MTLS_PORT, POLICED_EGRESS, POLICED_MTLS,
    POLICED_MTLS_LABELLED, POLICED_MTLS_STRICT, POLICED_OBSERVED, POLICY_BASE_BITS,
    PROXY_MTLS_EGRESS_MARK, PROXY_MTLS_MARK_BIT, PolicyKey, proxy_mark,
};

use crate::support::bpf::{Datapath, addr};
use crate::support::packet::{TCP, UDP, ethernet, packet, tunnelled, udp};

use super::fixture::*;
use super::policy::{policed, port, segment};

const PEER: &str = "10.2.0.9";
const OUTSIDE: &str = "198.51.100.7";
const PROXY_IFINDEX: u32 = 77;
const MEMBER: u32 = POLICED_MTLS | POLICED_OBSERVED;
const PERMISSIVE: u32 = MEMBER | POLICED_MTLS_LABELLED;
const STRICT: u32 = PERMISSIVE | POLICED_MTLS_STRICT;

#[derive(Debug, PartialEq)]
enum Fate {
    Clear,
    /// To the proxy, with this mark.
    Proxy(u32),
    Dropped(DropReason),
}
use Fate::{Clear, Dropped, Proxy};

const INTO_TUNNEL: Fate = Proxy(proxy_mark(REMOTE) | PROXY_MTLS_EGRESS_MARK);
const REFUSED: Fate = Dropped(DropReason::MtlsRequired);

fn fate(datapath: &Datapath, program: &str, frame: &[u8]) -> Fate {
    let before = DropReason::ALL.map(|reason| (reason, datapath.drops(reason)));
    let outcome = datapath.run(program, frame);
    let counted = before
        .iter()
        .find(|(reason, count)| datapath.drops(*reason) > *count);
    assert_eq!(outcome.verdict == DROP, counted.is_some());
    match (counted, outcome.mark) {
        (Some((reason, _)), _) => Dropped(*reason),
        (None, 0) => Clear,
        (None, mark) => Proxy(mark),
    }
}

fn received_as(datapath: &Datapath, identity: u32, inner: &[u8]) -> Fate {
    let frame = tunnelled("192.168.2.1", "192.168.1.1", identity, inner);
    fate(datapath, "from_network", &frame)
}

fn received(datapath: &Datapath, ports: (u16, u16), flags: u8) -> Fate {
    received_as(
        datapath,
        REMOTE,
        &segment((PEER, ports.0), (V4, ports.1), flags),
    )
}

fn sent(datapath: &Datapath, ports: (u16, u16), flags: u8) -> Fate {
    let inner = segment((V4, ports.0), (PEER, ports.1), flags);
    fate(datapath, "from_pod", &ethernet(&inner))
}

/// Lists the peer as labelled: strict with `DIRECTION_INGRESS`, else permissive.
fn label_peer(datapath: &Datapath, direction: u8) {
    datapath.allow(&PolicyKey {
        prefix_len_bits: POLICY_BASE_BITS,
        own: IDENTITY_ANY,
        ..port(direction | DIRECTION_MTLS, REMOTE, 0, 0)
    });
}

#[test]
fn a_strict_pod_takes_tunnels_datagrams_and_replies_and_no_other_clear_text() {
    let datapath = policed(STRICT);
    assert_eq!(received(&datapath, (40_000, 80), SYN), REFUSED);
    assert_eq!(received(&datapath, (40_001, 80), ACK), REFUSED);
    let datagram = packet(PEER, V4, UDP, &udp(40_000, 53, b""));
    assert_eq!(received_as(&datapath, REMOTE, &datagram), Clear);

    // A late reply of a forgotten connection does not leave, and opens nothing.
    assert_eq!(sent(&datapath, (80, 20_000), ACK), REFUSED);
    assert_eq!(received(&datapath, (20_000, 80), ACK), REFUSED);

    assert_eq!(
        sent(&datapath, (40_002, 5432), SYN),
        Clear,
        "the peer has no label"
    );
    assert_eq!(received(&datapath, (5432, 40_002), SYN | ACK), Clear);
    assert_eq!(sent(&datapath, (40_002, 5432), ACK), Clear);
    assert_eq!(received(&datapath, (5432, 40_002), ACK), Clear);

    let tunnel = (20_001, MTLS_PORT);
    assert_eq!(
        received(&datapath, tunnel, SYN),
        Dropped(DropReason::NoProxy)
    );
    datapath.set_proxy(PROXY_IFINDEX);
    for flags in [SYN, ACK] {
        let to_proxy = Proxy(proxy_mark(REMOTE) | PROXY_MTLS_MARK_BIT);
        assert_eq!(received(&datapath, tunnel, flags), to_proxy);
    }
    let of_world = segment((PEER, 20_002), (V4, MTLS_PORT), SYN);
    assert_eq!(
        received_as(&datapath, IDENTITY_WORLD, &of_world),
        Dropped(DropReason::MtlsPort)
    );
}

#[test]
fn connections_go_into_a_tunnel_after_the_egress_rules_and_never_around_them() {
    let datapath = policed(PERMISSIVE | POLICED_EGRESS);
    for number in [80, MTLS_PORT] {
        datapath.allow(&port(DIRECTION_EGRESS, IDENTITY_ANY, TCP, number));
    }
    label_peer(&datapath, DIRECTION_INGRESS);
    assert_eq!(
        sent(&datapath, (40_000, 80), SYN),
        Dropped(DropReason::NoProxy)
    );
    datapath.set_proxy(PROXY_IFINDEX);
    for flags in [SYN, ACK] {
        assert_eq!(sent(&datapath, (40_000, 80), flags), INTO_TUNNEL);
    }
    assert_eq!(received(&datapath, (80, 40_000), ACK), REFUSED, "injected");
    assert_eq!(
        sent(&datapath, (40_000, 81), SYN),
        Dropped(DropReason::PolicyDenied)
    );
    assert_eq!(
        sent(&datapath, (40_000, MTLS_PORT), SYN),
        Dropped(DropReason::MtlsPort)
    );
    let to_world = ethernet(&segment((V4, 40_000), (OUTSIDE, MTLS_PORT), SYN));
    assert_eq!(fate(&datapath, "from_pod", &to_world), Clear);
}

#[test]
fn an_open_connection_stays_until_one_end_is_strict() {
    let datapath = policed(PERMISSIVE);
    label_peer(&datapath, DIRECTION_EGRESS);
    assert_eq!(
        sent(&datapath, (40_000, 80), SYN),
        Clear,
        "there is no proxy"
    );
    assert_eq!(received(&datapath, (80, 40_000), SYN | ACK), Clear);
    datapath.set_proxy(PROXY_IFINDEX);
    assert_eq!(sent(&datapath, (40_000, 80), ACK), Clear);
    assert_eq!(sent(&datapath, (40_001, 80), SYN), INTO_TUNNEL);

    assert_eq!(received(&datapath, (40_002, 80), SYN), Clear);
    label_peer(&datapath, DIRECTION_INGRESS);
    assert_eq!(sent(&datapath, (80, 40_002), SYN | ACK), Clear, "a reply");
    assert_eq!(sent(&datapath, (40_000, 80), ACK), INTO_TUNNEL);
}

#[test]
fn a_rule_requires_mtls_only_for_its_ports() {
    let datapath = policed(MEMBER);
    datapath.set_proxy(PROXY_IFINDEX);
    label_peer(&datapath, DIRECTION_INGRESS);
    for direction in [DIRECTION_INGRESS, DIRECTION_EGRESS] {
        datapath.allow(&port(direction | DIRECTION_MTLS, REMOTE, TCP, 80));
    }
    assert_eq!(received(&datapath, (40_000, 80), SYN), REFUSED);
    assert_eq!(received(&datapath, (40_000, 81), SYN), Clear);
    assert_eq!(sent(&datapath, (40_000, 80), SYN), INTO_TUNNEL);
    assert_eq!(sent(&datapath, (40_000, 81), SYN), Clear);
}

#[test]
fn port_15008_of_other_pods_is_an_ordinary_one() {
    let datapath = policed(POLICED_OBSERVED);
    datapath.set_proxy(PROXY_IFINDEX);
    assert_eq!(received(&datapath, (40_000, MTLS_PORT), SYN), Clear);
    assert_eq!(sent(&datapath, (40_000, MTLS_PORT), SYN), Clear);
}

#[test]
fn a_strict_client_sends_nothing_to_a_pod_without_a_record() {
    for (flags, unknown) in [(STRICT, REFUSED), (PERMISSIVE, Clear)] {
        let datapath = policed(flags);
        datapath.set_proxy(PROXY_IFINDEX);
        label_peer(&datapath, DIRECTION_EGRESS);
        for (own, cidr, peer, outside) in [
            (V4, "10.2.0.0", PEER, OUTSIDE),
            (V6, "fd10:0:0:2::", "fd10:0:0:2::9", "2001:db8::7"),
        ] {
            let connect = |to| {
                let syn = segment((own, 40_000), (to, 80), SYN);
                fate(&datapath, "from_pod", &ethernet(&syn))
            };
            datapath.set_ipcache(addr(cidr), 120, IDENTITY_WORLD, 2);
            assert_eq!(connect(peer), unknown);
            assert_eq!(connect(outside), Clear);
            datapath.set_ipcache(addr(peer), 128, REMOTE, 2);
            assert_eq!(connect(peer), INTO_TUNNEL, "the retransmission");
        }
    }
}

#[test]
fn a_permissive_server_refuses_clear_text_from_a_strict_client_that_can_tunnel() {
    for (flags, expected) in [(PERMISSIVE, REFUSED), (MEMBER, Clear)] {
        let datapath = policed(flags);
        label_peer(&datapath, DIRECTION_INGRESS);
        assert_eq!(received(&datapath, (40_000, 80), SYN), Clear, "no SVIDs");
        label_peer(&datapath, DIRECTION_EGRESS);
        assert_eq!(received(&datapath, (40_001, 80), SYN), expected);
    }
}

#[test]
fn the_resolver_sends_no_clear_text_where_its_strict_client_would_not() {
    let datapath = policed(STRICT);
    let ask = |query: &[u8]| {
        let mark = DNS_UPSTREAM_MARK | ((POD & 0xffff) << DNS_IDENTITY_SHIFT);
        datapath
            .run_marked("from_host", &ethernet(query), mark)
            .verdict
    };
    let syn = segment(("10.1.0.1", 40_000), (PEER, 53), SYN);
    assert_eq!(ask(&syn), REDIRECT, "the server has no label");
    label_peer(&datapath, DIRECTION_EGRESS);
    assert_eq!(ask(&syn), DROP);
    assert_eq!(
        ask(&packet("10.1.0.1", PEER, UDP, &udp(40_000, 53, b""))),
        REDIRECT
    );
}

//! Network policies: what may leave a pod and what may enter one, and that answers pass.

use clustermesh_ebpf_abi::{
    CONFIG_POLICY, DIRECTION_DENIES, DIRECTION_EGRESS, DIRECTION_INGRESS, DIRECTION_OUTSIDE,
    DropReason, ENDPOINT_HOST, EndpointValue, FORWARDED_MARK_BIT, IDENTITY_ANY, IDENTITY_HEALTH,
    IDENTITY_HOST, IDENTITY_REMOTE_NODE, InterfaceValue, NodeConfig, OTHER_IS_BLOCK,
    POLICED_BLOCKS, POLICED_DENIES, POLICED_EGRESS, POLICED_HOST, POLICED_INGRESS,
    POLICY_BASE_BITS, POLICY_PORT_BITS, PROBE_MARK, PolicyKey, REFERRAL_PORT, TrafficPath,
    all_of_cluster,
};

use crate::support::bpf::{Context, Datapath, addr};
use crate::support::packet::{
    FRAGMENT, ICMP, ICMPV6, TCP, UDP, ethernet, fix_v4, packet, tcp, tunnelled, udp,
};

use super::fixture::*;

/// A pod of another node: IPv4, IPv6.
const OTHER: [&str; 2] = ["10.2.0.9", "fd10:0:0:2::9"];
const OWN: [&str; 2] = [V4, V6];

/// The fixture's node, with policies for its pod.
pub fn policed(flags: u32) -> Datapath {
    let datapath = datapath();
    datapath.set_config(&NodeConfig {
        flags: CONFIG_POLICY,
        ..config()
    });
    datapath.set_policed(POD, flags);
    datapath
}

/// Makes a fragment: number of its datagram, offset in units of 8 bytes, payload.
type Fragment<'a> = dyn Fn(u8, u8, &[u8]) -> Vec<u8> + 'a;

pub fn port(direction: u8, other: u32, protocol: u8, port: u16) -> PolicyKey {
    PolicyKey {
        prefix_len_bits: POLICY_PORT_BITS,
        own: POD,
        other,
        direction,
        protocol,
        port_be: port.to_be_bytes(),
    }
}

/// TCP with ports of choice.
pub fn segment(from: (&str, u16), to: (&str, u16), flags: u8) -> Vec<u8> {
    let mut segment = tcp(flags, b"");
    segment[..2].copy_from_slice(&from.1.to_be_bytes());
    segment[2..4].copy_from_slice(&to.1.to_be_bytes());
    packet(from.0, to.0, TCP, &segment)
}

pub fn comes_in(datapath: &Datapath, inner: &[u8]) -> bool {
    let frame = tunnelled("192.168.2.1", "192.168.1.1", REMOTE, inner);
    passes(datapath, "from_network", &frame)
}

pub fn goes_out(datapath: &Datapath, inner: &[u8]) -> bool {
    passes(datapath, "from_pod", &ethernet(inner))
}

/// Whether the packet was sent on; if not, a policy dropped it, and that was counted.
pub fn passes(datapath: &Datapath, program: &str, frame: &[u8]) -> bool {
    let reasons = [
        DropReason::PolicyDenied,
        DropReason::PolicyFragment,
        DropReason::PolicyRevoked,
    ];
    let denied = || {
        reasons
            .map(|reason| datapath.drops(reason))
            .iter()
            .sum::<u64>()
    };
    let before = denied();
    let verdict = datapath.run(program, frame).verdict;
    let was_denied = denied() > before;
    assert_eq!(was_denied, verdict == DROP, "{:?}", datapath.all_drops());
    assert!(was_denied || verdict == REDIRECT, "{verdict}");
    !was_denied
}

#[test]
fn what_a_policy_allows_comes_in_and_is_answered() {
    let datapath = policed(POLICED_INGRESS | POLICED_EGRESS);
    datapath.allow(&port(DIRECTION_INGRESS, REMOTE, TCP, 5432));
    for (own, other) in OWN.into_iter().zip(OTHER) {
        let answer = segment((own, 5432), (other, 1000), SYN | ACK);
        assert!(!goes_out(&datapath, &answer), "to nothing that was asked");
        for (source_port, target_port, expected) in
            [(1000, 5432, true), (1000, 5433, false), (5432, 1000, false)]
        {
            let packet = segment((other, source_port), (own, target_port), SYN);
            assert_eq!(comes_in(&datapath, &packet), expected, "{target_port}");
        }
        assert!(goes_out(&datapath, &answer));
        // The pod may not open a connection to the port from which it was asked.
        assert!(!goes_out(
            &datapath,
            &segment((own, 5432), (other, 1000), SYN)
        ));
    }
}

#[test]
fn what_a_pod_asks_for_is_let_in_and_nothing_else() {
    let datapath = policed(POLICED_INGRESS);
    for (own, other) in OWN.into_iter().zip(OTHER) {
        let answer = packet(other, own, UDP, &udp(53, 4000, b"answer"));
        assert!(!comes_in(&datapath, &answer));
        assert!(goes_out(
            &datapath,
            &packet(own, other, UDP, &udp(4000, 53, b"question"))
        ));
        assert!(comes_in(&datapath, &answer));
        let beside = packet(other, own, UDP, &udp(53, 4001, b"answer"));
        assert!(!comes_in(&datapath, &beside));
        // A TCP connection the other way round is a new one.
        assert!(goes_out(&datapath, &segment((own, 4000), (other, 80), SYN)));
        assert!(comes_in(
            &datapath,
            &segment((other, 80), (own, 4000), SYN | ACK)
        ));
        assert!(!comes_in(
            &datapath,
            &segment((other, 80), (own, 4000), SYN)
        ));
    }
}

#[test]
fn pings_are_answered_and_errors_belong_to_their_connection() {
    let datapath = policed(POLICED_INGRESS);
    for (place, (own, other)) in OWN.into_iter().zip(OTHER).enumerate() {
        let (protocol, request, reply, unreachable) =
            [(ICMP, 8, 0, 3), (ICMPV6, 128, 129, 1)][place];
        let echo = |from, to, kind: u8| packet(from, to, protocol, &[kind, 0, 0, 0, 7, 7, 0, 1]);
        assert!(!comes_in(&datapath, &echo(other, own, reply)));
        assert!(goes_out(&datapath, &echo(own, other, request)));
        assert!(comes_in(&datapath, &echo(other, own, reply)));
        assert!(!comes_in(&datapath, &echo(other, own, request)));
        let error = |port| {
            let mut message = vec![unreachable, 0, 0, 0, 0, 0, 0, 0];
            message.extend(packet(own, other, UDP, &udp(port, 53, b"question")));
            packet(other, own, protocol, &message)
        };
        assert!(!comes_in(&datapath, &error(4000)));
        let question = packet(own, other, UDP, &udp(4000, 53, b"question"));
        assert!(goes_out(&datapath, &question));
        assert!(comes_in(&datapath, &error(4000)));
        assert!(!comes_in(&datapath, &error(4001)));
    }
}

#[test]
fn what_a_pod_sends_is_judged_by_who_has_the_address() {
    let datapath = policed(POLICED_EGRESS);
    datapath.allow(&port(DIRECTION_EGRESS, REMOTE, UDP, 53));
    datapath.allow(&port(DIRECTION_EGRESS, IDENTITY_ANY, UDP, 123));
    for (to, target_port, expected) in [
        ("10.2.0.9", 53, true),
        ("10.2.0.9", 54, false),
        ("10.2.0.9", 123, true),
        ("1.1.1.1", 53, false),
        ("1.1.1.1", 123, true),
        // The node itself.
        ("10.1.0.1", 54, true),
    ] {
        let question = packet(V4, to, UDP, &udp(4000, target_port, b"question"));
        assert_eq!(
            goes_out(&datapath, &question),
            expected,
            "{to} {target_port}"
        );
    }
}

#[test]
fn one_entry_names_all_pods_of_a_cluster_and_nobody_else() {
    let datapath = policed(POLICED_EGRESS);
    datapath.allow(&port(DIRECTION_EGRESS, all_of_cluster(REMOTE), UDP, 53));
    let asks = |to| {
        let question = packet(V4, to, UDP, &udp(4000, 53, b"question"));
        goes_out(&datapath, &question)
    };
    assert!(asks("10.2.0.9") && !asks("1.1.1.1"));
    datapath.set_policed(POD, POLICED_EGRESS | POLICED_DENIES);
    let denies = DIRECTION_EGRESS | DIRECTION_DENIES;
    datapath.allow(&port(denies, all_of_cluster(POD), UDP, 53));
    assert!(asks("10.2.0.9"), "a denial for another cluster");
    datapath.allow(&port(denies, all_of_cluster(REMOTE), UDP, 53));
    assert!(!asks("10.2.0.9"));
}

#[test]
fn an_address_counts_to_the_smallest_range_that_has_it() {
    let datapath = policed(POLICED_INGRESS | POLICED_EGRESS | POLICED_BLOCKS);
    let (whole, hole) = (OTHER_IS_BLOCK | 1, OTHER_IS_BLOCK | 2);
    for (prefix, bits, other) in [
        ("10.0.0.0", 104, whole),
        ("10.2.0.8", 126, hole),
        ("fd10::", 32, whole),
        ("fd10:0:0:2::8", 126, hole),
    ] {
        datapath.set_block(POD, (addr(prefix), bits), other);
        // Ranges of other pods say nothing.
        datapath.set_block(POD + 1, (addr("::"), 0), whole);
    }
    datapath.allow(&port(DIRECTION_INGRESS, whole, TCP, 80));
    datapath.allow(&port(DIRECTION_EGRESS, hole, TCP, 80));
    for (own, other, in_whole) in [
        (V4, "10.2.0.9", false),
        (V4, "10.2.0.12", true),
        (V6, "fd10:0:0:2::9", false),
        (V6, "fd10:0:0:2::c", true),
    ] {
        let request = |from, to| segment((from, 1000), (to, 80), SYN);
        assert_eq!(
            comes_in(&datapath, &request(other, own)),
            in_whole,
            "{other}"
        );
        assert_eq!(
            goes_out(&datapath, &request(own, other)),
            !in_whole,
            "{other}"
        );
    }
}

#[test]
fn the_type_of_an_icmp_message_counts_as_its_port() {
    let datapath = policed(POLICED_EGRESS);
    datapath.allow(&port(DIRECTION_EGRESS, REMOTE, ICMP, 8));
    datapath.allow(&port(DIRECTION_EGRESS, REMOTE, ICMPV6, 128));
    for (own, other, protocol, kind, expected) in [
        (V4, OTHER[0], ICMP, 8, true),
        (V4, OTHER[0], ICMP, 13, false),
        (V6, OTHER[1], ICMPV6, 128, true),
        (V6, OTHER[1], ICMPV6, 139, false),
    ] {
        let message = packet(own, other, protocol, &[kind, 0, 0, 0, 7, 7, 0, 1]);
        assert_eq!(goes_out(&datapath, &message), expected, "{protocol} {kind}");
    }
}

#[test]
fn denials_come_first_and_some_ranges_mean_only_the_outside() {
    let datapath = policed(POLICED_EGRESS | POLICED_BLOCKS | POLICED_DENIES);
    let range = OTHER_IS_BLOCK | 1;
    datapath.set_block(POD, (addr("::"), 0), range);
    let outside = DIRECTION_EGRESS | DIRECTION_OUTSIDE;
    datapath.allow(&port(outside, range, UDP, 53));
    datapath.allow(&port(DIRECTION_EGRESS, IDENTITY_ANY, UDP, 123));
    let denies = DIRECTION_EGRESS | DIRECTION_DENIES;
    datapath.allow(&port(denies, REMOTE, UDP, 123));
    for (to, target_port, expected) in [
        ("10.2.0.9", 53, false),
        ("203.0.113.9", 53, true),
        ("10.2.0.9", 123, false),
        ("203.0.113.9", 123, true),
    ] {
        let question = packet(V4, to, UDP, &udp(4000, target_port, b"question"));
        assert_eq!(
            goes_out(&datapath, &question),
            expected,
            "{to} {target_port}"
        );
    }
}

#[test]
fn the_next_packet_of_a_connection_sees_the_new_identity_of_its_receiver() {
    super::connections::stay_on_this_cpu();
    let datapath = policed(POLICED_EGRESS);
    datapath.allow(&port(DIRECTION_EGRESS, REMOTE, TCP, 80));
    let sends = |flags| goes_out(&datapath, &segment((V4, 1000), (OTHER[0], 80), flags));
    assert!(sends(SYN));
    for (identity, expected) in [(REMOTE + 1, false), (REMOTE, true)] {
        datapath.set_ipcache(addr(OTHER[0]), 128, identity, 2);
        assert_eq!(sends(ACK), expected);
    }
}

#[test]
fn a_first_policy_knows_who_began_the_open_connections() {
    let datapath = datapath();
    for (own, other) in OWN.into_iter().zip(OTHER) {
        assert!(comes_in(&datapath, &segment((other, 1000), (own, 80), SYN)));
        assert!(goes_out(&datapath, &segment((own, 2000), (other, 80), SYN)));
    }
    datapath.set_config(&NodeConfig {
        flags: CONFIG_POLICY,
        ..config()
    });
    datapath.set_policed(POD, POLICED_INGRESS);
    for (own, other) in OWN.into_iter().zip(OTHER) {
        // The pod's own packet may come first, and opens nothing.
        assert!(!goes_out(
            &datapath,
            &segment((own, 80), (other, 1000), ACK)
        ));
        assert!(!comes_in(
            &datapath,
            &segment((other, 1000), (own, 80), ACK)
        ));
        assert!(comes_in(&datapath, &segment((other, 80), (own, 2000), ACK)));
    }
}

#[test]
fn a_first_policy_goes_by_the_latest_connection_with_the_same_ports() {
    let datapath = datapath();
    let inward = |port, flags| comes_in(&datapath, &segment((OTHER[0], port), (V4, 80), flags));
    let outward = |port, flags| goes_out(&datapath, &segment((V4, 80), (OTHER[0], port), flags));
    assert!(outward(1000, SYN) && inward(1000, SYN));
    assert!(inward(2000, SYN) && outward(2000, SYN));
    datapath.set_config(&NodeConfig {
        flags: CONFIG_POLICY,
        ..config()
    });
    datapath.set_policed(POD, POLICED_INGRESS);
    assert!(!inward(1000, ACK));
    assert!(inward(2000, ACK));
}

#[test]
fn what_the_host_hands_on_is_marked_and_what_it_sends_itself_is_not() {
    let datapath = datapath();
    let frame = ethernet(&segment(("10.1.0.1", 1000), (V4, 80), SYN));
    for (came_in_on, before, after) in [
        (0, 0, 0),
        (0, 5, 5),
        (LOOPBACK, 0, FORWARDED_MARK_BIT),
        (LOOPBACK, 5, FORWARDED_MARK_BIT | 5),
    ] {
        let context = Context {
            came_in_on,
            mark: before,
            ..Context::default()
        };
        let outcome = datapath.run_with("to_pods", &frame, context);
        assert_eq!((outcome.verdict, outcome.mark), (PASS, after));
    }
}

#[test]
fn a_machine_that_is_a_workload_is_under_its_policies_and_answers_pings_of_nodes() {
    const MACHINE: u32 = POD + 7;
    let datapath = policed(0);
    let host = 7;
    datapath.set_config(&NodeConfig {
        flags: CONFIG_POLICY,
        host_ifindex: host,
        ..config()
    });
    let (own, other) = ("10.1.0.1", OTHER[0]);
    let request = |port| segment((other, 1000), (own, port), SYN);
    let own_request = ethernet(&segment((own, 1000), (other, 80), SYN));
    let asks = || passes(&datapath, "from_host", &own_request);
    datapath.set_policed(MACHINE, POLICED_INGRESS | POLICED_EGRESS);
    assert!(
        comes_in(&datapath, &request(81)) && asks(),
        "a node that runs pods"
    );
    let machine = InterfaceValue {
        address_v4: addr(own),
        address_v6: [0; 16],
        identity: MACHINE,
        flags: 0,
    };
    datapath.set_interface(host, &machine);
    datapath.allow(&PolicyKey {
        own: MACHINE,
        ..port(DIRECTION_INGRESS, REMOTE, TCP, 80)
    });
    assert!(comes_in(&datapath, &request(80)) && !comes_in(&datapath, &request(81)));
    assert!(!asks());
    let answer = ethernet(&segment((own, 80), (other, 1000), SYN | ACK));
    assert!(passes(&datapath, "from_host", &answer));
    let ping = |from, to| packet(from, to, ICMP, &[8, 0, 0, 0, 7, 7, 0, 1]);
    let pong = |from, to| ethernet(&packet(from, to, ICMP, &[0, 0, 0, 0, 7, 7, 0, 1]));
    assert!(!comes_in(&datapath, &ping(other, own)));
    let own_ping = ethernet(&ping(own, other));
    assert!(!passes(&datapath, "from_host", &own_ping));
    let probe = datapath.run_marked("from_host", &own_ping, PROBE_MARK);
    assert_eq!(probe.verdict, REDIRECT);
    let reply = |id| packet(other, own, ICMP, &[0, 0, 0, 0, 7, id, 0, 1]);
    assert!(comes_in(&datapath, &reply(7)) && !comes_in(&datapath, &reply(8)));
    // A node asks, and then another machine.
    let (router, health) = ("10.2.0.1", "10.1.0.2");
    datapath.set_ipcache(addr(router), 128, IDENTITY_REMOTE_NODE, 2);
    let (asking, asked) = ("192.168.2.1", "192.168.1.1");
    let of_node = tunnelled(asking, asked, IDENTITY_REMOTE_NODE, &ping(router, own));
    assert!(passes(&datapath, "from_network", &of_node));
    assert!(passes(&datapath, "from_host", &pong(own, router)));
    // Only the agent may ask for the servers, and only a node.
    for (to, mark, is_allowed) in [
        ((router, REFERRAL_PORT), 0, false),
        ((other, REFERRAL_PORT), PROBE_MARK, false),
        ((router, 80), PROBE_MARK, false),
        ((router, REFERRAL_PORT), PROBE_MARK, true),
    ] {
        let asked = ethernet(&segment((own, 1001), to, SYN));
        let verdict = datapath.run_marked("from_host", &asked, mark).verdict;
        assert_eq!(verdict == REDIRECT, is_allowed, "{to:?} {mark}");
    }
    let endpoint = EndpointValue {
        ifindex: host,
        identity: IDENTITY_HEALTH,
        pod_mac: POD_MAC,
        host_mac: END_MAC,
        flags: ENDPOINT_HOST,
    };
    datapath.set_endpoint(addr(health), &endpoint);
    assert!(!passes(&datapath, "from_host", &pong(health, other)));
    assert!(comes_in(&datapath, &ping(other, health)));
    assert!(passes(&datapath, "from_host", &pong(health, other)));
    // A policy allows pings.
    datapath.allow(&PolicyKey {
        own: MACHINE,
        ..port(DIRECTION_INGRESS, REMOTE, ICMP, 8)
    });
    assert!(comes_in(&datapath, &ping(other, own)));
    assert!(passes(&datapath, "from_host", &pong(own, other)));
}

#[test]
fn the_nodes_own_host_comes_in_and_the_world_and_other_nodes_do_not() {
    let datapath = policed(POLICED_INGRESS);
    for (from, expected) in [
        ("10.1.0.1", true),
        ("192.168.1.1", true),
        ("198.51.100.1", false),
        ("10.2.0.9", false),
    ] {
        let frame = ethernet(&segment((from, 1000), (V4, 80), SYN));
        assert_eq!(passes(&datapath, "from_host", &frame), expected, "{from}");
        // Whoever has got the host's address on the way is not the host.
        let handed_on = datapath.run_marked("from_host", &frame, FORWARDED_MARK_BIT);
        assert_eq!(handed_on.verdict, DROP, "{from}");
    }
}

#[test]
fn policies_may_be_for_the_nodes_own_host_too() {
    let datapath = policed(POLICED_INGRESS | POLICED_HOST);
    let host = "10.1.0.1";
    let from_host = |port, flags| {
        let frame = ethernet(&segment((host, 1000), (V4, port), flags));
        passes(&datapath, "from_host", &frame)
    };
    assert!(!from_host(80, SYN));
    datapath.allow(&port(DIRECTION_INGRESS, IDENTITY_HOST, TCP, 80));
    assert_eq!([80, 81].map(|port| from_host(port, SYN)), [true, false]);
    // The pod may still ask the host, and gets its answer.
    assert!(!from_host(4000, SYN | ACK));
    let question = ethernet(&segment((V4, 4000), (host, 1000), SYN));
    datapath.run("from_pod", &question);
    assert!(from_host(4000, SYN | ACK));
}

#[test]
fn later_fragments_pass_after_the_first_one_or_where_every_port_is_allowed() {
    let datapath = policed(POLICED_INGRESS);
    datapath.allow(&port(DIRECTION_INGRESS, REMOTE, UDP, 53));
    let v4 = |datagram: u8, offset: u8, payload: &[u8]| {
        let mut packet = packet(OTHER[0], V4, UDP, payload);
        let more = if offset == 0 { 0x20 } else { 0 };
        packet[4..8].copy_from_slice(&[0, datagram, more, offset]);
        fix_v4(&mut packet);
        packet
    };
    let v6 = |datagram: u8, offset: u8, payload: &[u8]| {
        let more = u8::from(offset == 0);
        let mut fragment = vec![UDP, 0, 0, offset * 8 + more, 0, 0, 0, datagram * 2];
        fragment.extend(payload);
        packet(OTHER[1], V6, FRAGMENT, &fragment)
    };
    let families: [&Fragment<'_>; 2] = [&v4, &v6];
    for fragment in families {
        let later = |datagram| fragment(datagram, 2, &[0; 8]);
        let before = datapath.drops(DropReason::PolicyFragment);
        assert!(!comes_in(&datapath, &later(1)));
        assert_eq!(datapath.drops(DropReason::PolicyFragment), before + 1);
        // To a port that nobody may ask.
        assert!(!comes_in(&datapath, &fragment(1, 0, &udp(1, 54, &[0; 8]))));
        assert!(!comes_in(&datapath, &later(1)));
        assert!(comes_in(&datapath, &fragment(2, 0, &udp(1, 53, &[0; 8]))));
        assert!(comes_in(&datapath, &later(2)));
        assert!(!comes_in(&datapath, &later(3)));
    }
    datapath.allow(&PolicyKey {
        prefix_len_bits: POLICY_BASE_BITS,
        ..port(DIRECTION_INGRESS, REMOTE, 0, 0)
    });
    assert!(comes_in(&datapath, &v4(4, 2, &[0; 8])) && comes_in(&datapath, &v6(4, 2, &[0; 8])));
}

#[test]
fn pods_without_policies_are_not_asked_and_a_changed_policy_counts_at_once() {
    let datapath = policed(POLICED_INGRESS);
    let request = segment((OTHER[0], 1000), (V4, 80), ACK);
    assert!(!comes_in(&datapath, &request));
    datapath.set_policed(POD, 0);
    assert!(comes_in(&datapath, &request));
    datapath.set_policed(POD, POLICED_INGRESS);
    assert!(!comes_in(&datapath, &request), "of an open connection");
    // Without the flag of the settings nobody looks.
    datapath.set_config(&config());
    forwarded(
        &datapath,
        "from_network",
        &tunnelled("192.168.2.1", "192.168.1.1", REMOTE, &request),
        TrafficPath::TunnelIn,
    );
}

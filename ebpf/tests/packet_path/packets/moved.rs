//! Packets of a connection that has moved to another backend. The move itself needs a real socket, so scenarios test it.

use clustermesh_ebpf_abi::{
    CONFIG_POLICY, CONNECTION_ASKED, CONNECTION_ENDED, CONNECTION_MOVED, ConnectionKey,
    ConnectionValue, DIRECTION_EGRESS, DIRECTION_PROXIED, DropReason, InterfaceValue,
    MOVED_ANY_SLOT, MOVED_IDLE_SECONDS, NodeConfig, POLICED_EGRESS, POLICED_PROXIED, moved_slot,
};

use crate::support::bpf::{Datapath, addr};
use crate::support::packet::{ICMP, ICMPV6, TCP, ethernet, fix_transport, ip, packet, tunnelled};

use super::connections::now_seconds;
use super::fixture::*;
use super::hosts::{ROUTER, machine};
use super::policy::{goes_out, policed, port, segment};

type End = (&'static str, u16);

/// The pod as its socket knows it, the pod as the new backend does, the first backend, and the new one.
const FAMILIES: [[End; 4]; 2] = [
    [
        (V4, 40_000),
        (V4, 20_000),
        ("10.2.0.8", 80),
        ("10.2.0.9", 81),
    ],
    [
        (V6, 40_000),
        (V6, 20_000),
        ("fd10:0:0:2::8", 80),
        ("fd10:0:0:2::9", 81),
    ],
];
/// The headers before the inner packet, in a tunnel over IPv4.
const TUNNEL_BYTES: usize = 64;

/// Its sequence number is 100, and it acknowledges 200.
fn checked(from: End, to: End, flags: u8) -> Vec<u8> {
    let mut packet = segment(from, to, flags);
    let at = packet.len() - 20;
    fix_transport(&mut packet, at, 16);
    packet
}

fn open(datapath: &Datapath, [pod, known_as, first, new]: [End; 4], flags: u32, seen_seconds: u32) {
    let key = ConnectionKey {
        source: addr(pod.0),
        destination: addr(first.0),
        source_port_be: pod.1.to_be_bytes(),
        destination_port_be: first.1.to_be_bytes(),
        protocol: TCP,
        kind: CONNECTION_MOVED,
        reserved: [0; 2],
    };
    let value = |key: &ConnectionKey, from: End, to: End| ConnectionValue {
        tag: key.tag(),
        source: addr(from.0),
        destination: addr(to.0),
        source_port_be: from.1.to_be_bytes(),
        destination_port_be: to.1.to_be_bytes(),
        flags,
        seen_seconds,
        ..ConnectionValue::default()
    };
    let request = value(&key, known_as, new);
    let reply_key = key.of_other_side(&request);
    datapath.set_connection("CONNECTIONS", &key, &request);
    datapath.set_connection("CONNECTIONS", &reply_key, &value(&reply_key, first, pod));
    let slots = [pod.1, known_as.1].map(|port| moved_slot(port.to_be()));
    datapath.mark_moved(&[slots[0], slots[1], MOVED_ANY_SLOT]);
}

fn sent(datapath: &Datapath, packet: &[u8]) -> Vec<u8> {
    datapath.run("from_pod", &ethernet(packet)).packet[TUNNEL_BYTES..].to_vec()
}

fn received(datapath: &Datapath, packet: &[u8]) -> Vec<u8> {
    let frame = tunnelled("192.168.2.1", "192.168.1.1", REMOTE, packet);
    datapath.run("from_network", &frame).packet[14..].to_vec()
}

#[test]
fn requests_replies_and_errors_of_a_moved_connection_get_nat() {
    let datapath = datapath();
    for ends @ [pod, known_as, first, new] in FAMILIES {
        open(&datapath, ends, 0, now_seconds());
        let (asked, translated) = (checked(pod, first, ACK), checked(known_as, new, ACK));
        assert_eq!(sent(&datapath, &asked), translated);
        let reply = received(&datapath, &checked(new, known_as, ACK));
        assert_eq!(reply, checked(first, pod, ACK));

        let (icmp, too_big) = if ip(pod.0).is_ipv4() {
            (ICMP, [3, 4])
        } else {
            (ICMPV6, [2, 0])
        };
        let message = [&too_big[..], &[0, 0, 0, 0, 5, 0], &translated].concat();
        let error = received(&datapath, &packet(new.0, pod.0, icmp, &message));
        // The quoted TCP checksum stays: nobody checks it.
        let quoted = &error[error.len() - asked.len()..];
        assert_eq!(quoted[..asked.len() - 4], asked[..asked.len() - 4]);
    }
}

#[test]
fn a_pod_that_acknowledges_the_first_backend_stays_with_it() {
    let datapath = datapath();
    for ends @ [pod, known_as, first, new] in FAMILIES {
        for has_answered in [false, true] {
            open(&datapath, ends, CONNECTION_ASKED, now_seconds());
            if has_answered {
                received(&datapath, &checked(new, known_as, SYN | ACK));
            }
            let acknowledgement = checked(pod, first, ACK);
            assert_eq!(sent(&datapath, &acknowledgement), acknowledgement);
            let late = checked(new, known_as, SYN | ACK);
            assert_eq!(received(&datapath, &late), late);
        }
    }
}

#[test]
fn a_session_never_applies_to_a_later_connection() {
    let datapath = datapath();
    for ends @ [pod, known_as, first, new] in FAMILIES {
        let (opening, data) = (checked(pod, first, SYN), checked(pod, first, ACK));
        open(&datapath, ends, 0, now_seconds());
        assert_eq!(sent(&datapath, &opening), opening);
        assert_eq!(sent(&datapath, &data), data);

        let long_ago = now_seconds().wrapping_sub(MOVED_IDLE_SECONDS + 2);
        open(&datapath, ends, CONNECTION_ENDED, long_ago);
        assert_eq!(sent(&datapath, &data), data);

        // The pod's own choice of a port collides with the session's.
        open(&datapath, ends, 0, now_seconds());
        let colliding = checked(known_as, new, SYN);
        let other = sent(&datapath, &colliding);
        let port = &other[other.len() - 20..][..2];
        let port = u16::from_be_bytes([port[0], port[1]]);
        assert!(port != known_as.1 && other == checked((pod.0, port), new, SYN));
        assert_eq!(sent(&datapath, &data), checked(known_as, new, ACK));
    }
}

#[test]
fn policies_evaluate_the_new_backend_and_a_forged_source_changes_no_session() {
    let datapath = policed(POLICED_EGRESS);
    let ends @ [pod, known_as, first, new] = FAMILIES[0];
    let allow = |end: End| datapath.allow(&port(DIRECTION_EGRESS, REMOTE, TCP, end.1));
    open(&datapath, ends, 0, now_seconds());
    allow(first);
    assert!(!goes_out(&datapath, &checked(pod, first, ACK)));
    allow(new);
    assert!(goes_out(&datapath, &checked(pod, first, ACK)));

    let neighbour = ("10.1.0.5", pod.1);
    open(
        &datapath,
        [neighbour, (neighbour.0, known_as.1), first, new],
        0,
        now_seconds(),
    );
    let forged = checked(neighbour, first, ACK);
    assert_eq!(
        datapath.run("from_pod", &ethernet(&forged)).packet[14..],
        forged
    );
    assert_eq!(datapath.drops(DropReason::SourceNotOwn), 1);
}

#[test]
fn a_vms_moved_connection_gets_nat_also_by_way_of_its_proxy() {
    let [_, _, first, new] = FAMILIES[0];
    let ends @ [vm, known_as, ..] = [(ROUTER, 40_000), (ROUTER, 20_000), first, new];
    let request = ethernet(&checked(vm, first, ACK));
    let (reply, restored) = (checked(new, known_as, ACK), checked(first, vm, ACK));

    let datapath = machine(POLICED_EGRESS);
    open(&datapath, ends, 0, now_seconds());
    datapath.allow(&port(DIRECTION_EGRESS, REMOTE, TCP, first.1));
    assert_eq!(datapath.run("from_host", &request).verdict, DROP);
    datapath.allow(&port(DIRECTION_EGRESS, REMOTE, TCP, new.1));
    let sent = datapath.run("from_host", &request).packet;
    assert_eq!(sent[TUNNEL_BYTES..], checked(known_as, new, ACK));
    assert_eq!(received(&datapath, &reply), restored);

    let datapath = machine(POLICED_EGRESS | POLICED_PROXIED);
    open(&datapath, ends, 0, now_seconds());
    datapath.allow(&port(
        DIRECTION_EGRESS | DIRECTION_PROXIED,
        REMOTE,
        TCP,
        new.1,
    ));
    datapath.set_proxy(LOOPBACK + 1);
    assert_eq!(datapath.run("from_host", &request).verdict, REDIRECT);
    // The loopback device becomes the proxy's, and another one the VM's own.
    datapath.set_proxy(LOOPBACK);
    datapath.remove_interface(LOOPBACK);
    let own = InterfaceValue {
        address_v4: addr(ROUTER),
        address_v6: [0; 16],
        identity: POD,
        ..crate::support::bpf::value_of(&[0; size_of::<InterfaceValue>()])
    };
    datapath.set_interface(LOOPBACK + 1, &own);
    datapath.set_config(&NodeConfig {
        flags: CONFIG_POLICY,
        host_ifindex: LOOPBACK + 1,
        ..config()
    });
    let answered = datapath.run("from_pod", &ethernet(&reply));
    assert_eq!(
        answered.packet[14..],
        restored,
        "{:?}",
        datapath.all_drops()
    );
}

//! Connections of pods under policies: how long they are known, and what happens when there are too many.

use clustermesh_ebpf_abi::{
    CONNECTION_ASKED, CONNECTION_ENDED, CONNECTIONS_MAX, ConnectionKey, ConnectionValue,
    DIRECTION_INGRESS, DropReason, KEPT_MAX, POLICED_EGRESS, POLICED_INGRESS, QUOTA_BURST_ENTRIES,
    QUOTA_SLOT_FIRST,
};
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;

use super::fixture::*;
use super::policy::{comes_in, goes_out, policed, port, segment};
use crate::support::bpf::{Datapath, addr};
use crate::support::packet::{ICMP, TCP, UDP, ethernet, packet, tunnelled, udp};

const OTHER: &str = "10.2.0.9";
const PORT: u16 = 80;
pub const FIN: u8 = 1;

/// A connection to the pod's port, or one with another protocol between the same two.
fn key(protocol: u8, other_port: u16) -> ConnectionKey {
    ConnectionKey {
        source: addr(V4),
        destination: addr(OTHER),
        source_port_be: PORT.to_be_bytes(),
        destination_port_be: other_port.to_be_bytes(),
        protocol,
        kind: 0,
        reserved: [0; 2],
    }
}

/// The other side asked first, and its last packet came at that time.
fn value(flags: u32, seen_seconds: u32) -> ConnectionValue {
    ConnectionValue {
        flags,
        seen_seconds,
        ..ConnectionValue::default()
    }
}

/// Since the machine started, as the programs count.
pub fn now_seconds() -> u32 {
    let text = std::fs::read_to_string("/proc/uptime").expect("the kernel's clock");
    let (seconds, _) = text.split_once('.').expect("a fraction");
    seconds.parse().expect("a number")
}

fn asks(datapath: &Datapath, other_port: u16, flags: u8) -> i32 {
    let request = segment((OTHER, other_port), (V4, PORT), flags);
    let frame = tunnelled("192.168.2.1", "192.168.1.1", REMOTE, &request);
    datapath.run("from_network", &frame).verdict
}

/// Whether the pod may send on the connection. Without one it may send nothing.
fn answers(datapath: &Datapath, other_port: u16, flags: u8) -> bool {
    goes_out(datapath, &segment((V4, PORT), (OTHER, other_port), flags))
}

fn open(datapath: &Datapath, other_port: u16) {
    assert_eq!(asks(datapath, other_port, SYN), REDIRECT);
    assert!(answers(datapath, other_port, SYN | ACK));
    assert_eq!(asks(datapath, other_port, ACK), REDIRECT);
}

/// Each CPU learns for itself that there is no room.
pub fn stay_on_this_cpu() {
    let mut only = CpuSet::new();
    only.set(sched_getcpu().expect("a number"))
        .expect("a possible CPU");
    sched_setaffinity(Pid::from_raw(0), &only).expect("this CPU");
}

fn of_others(number: u32) -> ConnectionKey {
    let mut key = key(TCP, 1000);
    key.source[12..].copy_from_slice(&number.to_be_bytes());
    key
}

/// Pushes out all entries that may give way, by connections of somebody else that nobody has answered.
pub fn flood(datapath: &Datapath) {
    let asked = value(CONNECTION_ASKED, now_seconds());
    for number in 0..2 * CONNECTIONS_MAX {
        datapath.set_connection("CONNECTIONS", &of_others(number), &asked);
    }
}

/// Takes all room for open connections but the entries that are `taken` already.
pub fn fill(datapath: &Datapath, taken: u32) {
    let open = value(0, now_seconds());
    for number in taken..KEPT_MAX {
        datapath.set_connection("KEPT", &of_others(number), &open);
    }
}

#[test]
fn open_connections_outlive_a_flood_and_new_ones_are_refused_while_there_is_no_room() {
    stay_on_this_cpu();
    let datapath = policed(POLICED_INGRESS | POLICED_EGRESS);
    datapath.allow(&port(DIRECTION_INGRESS, REMOTE, TCP, PORT));
    open(&datapath, 1000);
    flood(&datapath);
    assert!(answers(&datapath, 1000, ACK), "after a flood");

    fill(&datapath, 1);
    // The last one that begins finds no room, and lives all the same.
    open(&datapath, 1001);
    assert!(answers(&datapath, 1001, ACK));
    assert_eq!(asks(&datapath, 1002, SYN), DROP);
    assert_eq!(datapath.drops(DropReason::ConnectionsFull), 1);
    assert!(answers(&datapath, 1000, ACK));
    assert_eq!(asks(&datapath, 1000, ACK), REDIRECT);

    // One ends, and the one without room takes its place.
    assert_eq!(asks(&datapath, 1000, FIN | ACK), REDIRECT);
    assert!(answers(&datapath, 1000, FIN | ACK));
    assert_eq!(asks(&datapath, 1001, ACK), REDIRECT);
    assert!(datapath.has_connection("KEPT", &key(TCP, 1001)));
    assert!(!datapath.has_connection("KEPT", &key(TCP, 1000)));
}

#[test]
fn a_namespace_at_its_ceiling_gets_no_new_connections_until_one_ends() {
    let datapath = policed(POLICED_INGRESS | POLICED_EGRESS);
    datapath.allow(&port(DIRECTION_INGRESS, REMOTE, TCP, PORT));
    datapath.set_quota(addr(V4), QUOTA_SLOT_FIRST, 2);
    datapath.set_quota(addr(V6), QUOTA_SLOT_FIRST + 1, 2);
    // This one has begun in time, and is established too late.
    assert_eq!(asks(&datapath, 999, SYN), REDIRECT);
    open(&datapath, 1000);
    open(&datapath, 1001);
    assert!(answers(&datapath, 999, SYN | ACK));
    assert_eq!(asks(&datapath, 999, ACK), REDIRECT);
    assert!(!datapath.has_connection("KEPT", &key(TCP, 999)));
    assert_eq!(asks(&datapath, 1002, SYN), DROP);
    assert_eq!(datapath.drops(DropReason::ConnectionQuota), 1);
    assert!(answers(&datapath, 1000, ACK));
    let to_other_namespace = segment(("fd10:0:0:2::9", 1002), (V6, PORT), SYN);
    assert!(comes_in(&datapath, &to_other_namespace));
    assert_eq!(asks(&datapath, 1000, FIN | ACK), REDIRECT);
    open(&datapath, 1002);
    assert_eq!(asks(&datapath, 1003, SYN), DROP);
}

#[test]
fn a_flood_of_one_namespace_evicts_no_entry_of_another() {
    let datapath = policed(POLICED_INGRESS);
    datapath.set_quota(addr(V4), QUOTA_SLOT_FIRST, 0);
    datapath.set_quota(addr(V6), QUOTA_SLOT_FIRST + 1, 0);
    let datagram = |from, to, (own, other)| packet(from, to, UDP, &udp(own, other, b""));
    let server = "fd10:0:0:2::9";
    assert!(goes_out(&datapath, &datagram(V6, server, (4000, 53))));
    let mut frame = ethernet(&datagram(V4, OTHER, (0, 0)));
    for ports in 0..CONNECTIONS_MAX + 2 * QUOTA_BURST_ENTRIES {
        frame[34..38].copy_from_slice(&ports.to_be_bytes());
        datapath.run("from_pod", &frame);
    }
    let quiet = ConnectionKey {
        source: addr(V6),
        destination: addr(server),
        source_port_be: 4000_u16.to_be_bytes(),
        ..key(UDP, 53)
    };
    // On a busy machine the entry may have expired meanwhile, so a reply would prove nothing.
    assert!(datapath.has_connection("CONNECTIONS", &quiet));
    // The flood's own namespace still gets replies. The rate may admit some of these entries.
    let has_overflowed = (1000..u16::MAX).any(|other_port| {
        let answer = datagram(OTHER, V4, (other_port, PORT));
        assert!(!comes_in(&datapath, &answer));
        assert!(goes_out(
            &datapath,
            &datagram(V4, OTHER, (PORT, other_port))
        ));
        assert!(comes_in(&datapath, &answer));
        datapath.has_connection("OVERFLOW", &key(UDP, other_port))
    });
    assert!(has_overflowed);
}

#[test]
fn connections_are_forgotten_after_the_same_time_as_linux_forgets_them() {
    let datapath = policed(POLICED_EGRESS);
    let answered = 0;
    for (protocol, flags, quiet_seconds, expected) in [
        (TCP, answered, 200, true),
        (TCP, CONNECTION_ASKED, 100, true),
        (TCP, CONNECTION_ASKED, 200, false),
        (TCP, CONNECTION_ENDED, 200, false),
        (UDP, answered, 100, true),
        (UDP, answered, 200, false),
        (UDP, CONNECTION_ASKED, 100, false),
        (ICMP, answered, 20, true),
        (ICMP, answered, 100, false),
    ] {
        let seen_seconds = now_seconds().wrapping_sub(quiet_seconds);
        let (key, answer) = match protocol {
            TCP => (key(TCP, 1000), segment((V4, PORT), (OTHER, 1000), ACK)),
            UDP => (
                key(UDP, 1000),
                packet(V4, OTHER, UDP, &udp(PORT, 1000, b"")),
            ),
            // The identifier stands in place of both ports.
            _ => (
                ConnectionKey {
                    source_port_be: [7; 2],
                    destination_port_be: [7; 2],
                    ..key(ICMP, 0)
                },
                packet(V4, OTHER, ICMP, &[0, 0, 0, 0, 7, 7, 0, 1]),
            ),
        };
        datapath.set_connection("CONNECTIONS", &key, &value(flags, seen_seconds));
        let found = goes_out(&datapath, &answer);
        assert_eq!(found, expected, "{protocol} {flags} {quiet_seconds}");
    }
}

#[test]
fn the_time_of_a_busy_connection_follows_the_clock() {
    stay_on_this_cpu();
    let datapath = policed(POLICED_INGRESS);
    datapath.allow(&port(DIRECTION_INGRESS, REMOTE, TCP, PORT));
    open(&datapath, 1000);
    let seen_seconds = || {
        let entry = datapath.connection("KEPT", &key(TCP, 1000));
        entry.expect("it is established").seen_seconds
    };
    let (first, begun) = (seen_seconds(), now_seconds());
    while seen_seconds() == first {
        assert!(now_seconds() < begun + 60, "the time stands still");
        assert_eq!(asks(&datapath, 1000, ACK), REDIRECT);
    }
}

#[test]
fn a_connection_that_has_ended_makes_room_and_can_begin_anew() {
    let datapath = policed(POLICED_INGRESS);
    datapath.allow(&port(DIRECTION_INGRESS, REMOTE, TCP, PORT));
    for _ in 0..2 {
        open(&datapath, 1000);
        assert!(datapath.has_connection("KEPT", &key(TCP, 1000)));
        assert!(answers(&datapath, 1000, FIN | ACK));
        // The other side may go on for as long as it wants.
        assert_eq!(asks(&datapath, 1000, ACK), REDIRECT);
        assert!(!datapath.has_connection("KEPT", &key(TCP, 1000)));
    }
}

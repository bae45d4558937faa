//! Flow records.

use std::time::{Duration, Instant};

use aya::maps::RingBuf;
use clustermesh_ebpf_abi::{
    Address, CONFIG_FLOWS, CONFIG_FLOWS_BRIEF, CONFIG_STRICT, DropReason, FORWARDED_MARK_BIT,
    FlowRecord, HOOK_FROM_NETWORK, IDENTITY_HOST, IDENTITY_REMOTE_NODE, IDENTITY_WORLD, NodeConfig,
    TrafficPath, VERDICT_DROPPED, VERDICT_FORWARDED,
};

use crate::support::bpf::addr;
use crate::support::packet::{UDP, datagram, ethernet, framed, tunnelled};

use super::fixture::*;
use super::policy::segment;

fn record(ring: &mut RingBuf<aya::maps::MapData>) -> Option<[u8; size_of::<FlowRecord>()]> {
    ring.next()
        .map(|item| item[..].try_into().expect("a record"))
}

#[test]
fn flow_records_say_who_sent_what_and_are_written_only_on_demand() {
    let datapath = datapath();
    let mut ring = RingBuf::try_from(datapath.take_map("FLOWS")).expect("a ring buffer");
    let frame = tunnelled(
        "192.168.2.1",
        "192.168.1.1",
        REMOTE,
        &datagram("10.2.0.9", V4),
    );
    datapath.run("from_network", &frame);
    assert!(record(&mut ring).is_none(), "nobody asked");

    datapath.set_config(&NodeConfig {
        flags: CONFIG_FLOWS,
        ..config()
    });
    datapath.run("from_network", &frame);
    let forged = tunnelled("192.168.2.1", "192.168.1.1", POD, &datagram("10.2.0.9", V4));
    datapath.run("from_network", &forged);
    for (identity, verdict, what) in [
        (REMOTE, VERDICT_FORWARDED, TrafficPath::TunnelIn as u32),
        (
            POD,
            VERDICT_DROPPED,
            DropReason::TunnelForgedIdentity as u32,
        ),
    ] {
        let bytes = record(&mut ring).expect("a record");
        let field = |at: usize| -> u32 {
            u32::from_ne_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
        };
        let address =
            |at: usize| -> Address { bytes[at..at + 16].try_into().expect("sixteen bytes") };
        assert!(u64::from_ne_bytes(bytes[..8].try_into().expect("eight bytes")) > 0);
        assert_eq!((address(8), address(24)), (addr("10.2.0.9"), addr(V4)));
        assert_eq!((field(40), field(44), field(48)), (identity, what, 33));
        assert_eq!(
            bytes[52..59],
            [3, 232, 0, 53, UDP, HOOK_FROM_NETWORK, verdict]
        );
    }
}

#[test]
fn a_record_tells_the_host_from_those_whose_packets_it_hands_on() {
    let datapath = datapath();
    let mut ring = RingBuf::try_from(datapath.take_map("FLOWS")).expect("a ring buffer");
    datapath.set_config(&NodeConfig {
        flags: CONFIG_FLOWS,
        ..config()
    });
    let handed_on = FORWARDED_MARK_BIT;
    for (source, mark, identity) in [
        ("198.51.100.1", 0, IDENTITY_WORLD),
        ("10.1.0.1", 0, IDENTITY_HOST),
        ("192.168.1.1", 0, IDENTITY_HOST),
        ("10.1.0.1", handed_on, IDENTITY_REMOTE_NODE),
        ("10.2.0.9", 0, IDENTITY_REMOTE_NODE),
    ] {
        datapath.run_marked("from_host", &ethernet(&datagram(source, V4)), mark);
        let bytes = record(&mut ring).expect("a record");
        assert_eq!(bytes[40..44], identity.to_ne_bytes(), "{source} {mark}");
    }
}

#[test]
fn packets_that_look_alike_share_a_record_unless_they_are_dropped() {
    const PACKETS: usize = 200;
    let datapath = datapath();
    let mut ring = RingBuf::try_from(datapath.take_map("FLOWS")).expect("a ring buffer");
    datapath.set_config(&NodeConfig {
        flags: CONFIG_FLOWS | CONFIG_FLOWS_BRIEF,
        ..config()
    });
    let mut records_of = |identity: u32, inner: &dyn Fn(u16) -> Vec<u8>| {
        for number in (1_000..).take(PACKETS) {
            let frame = tunnelled("192.168.2.1", "192.168.1.1", identity, &inner(number));
            datapath.run("from_network", &frame);
        }
        std::iter::from_fn(|| record(&mut ring)).count()
    };
    let from = |port, flags| segment(("10.2.0.9", port), (V4, 80), flags);
    // Each CPU, and each few ticks of the kernel, has a record of its own.
    let few = 1..PACKETS / 2;
    for flags in [SYN, ACK, RST] {
        let count = records_of(REMOTE, &|_| from(999, flags));
        assert!(few.contains(&count), "{count} records with flags {flags}");
    }
    assert_eq!(records_of(REMOTE, &|port| from(port, ACK)), PACKETS);
    let forged = POD;
    assert_eq!(records_of(forged, &|_| from(999, ACK)), PACKETS);
    // A connection that goes on is recorded again.
    let began = Instant::now();
    while records_of(REMOTE, &|_| from(999, RST)) == 0 {
        assert!(began.elapsed() < Duration::from_secs(60));
    }
}

#[test]
fn a_record_shows_nothing_of_the_packet_before() {
    let datapath = datapath();
    let mut ring = RingBuf::try_from(datapath.take_map("FLOWS")).expect("a ring buffer");
    datapath.set_config(&NodeConfig {
        flags: CONFIG_FLOWS | CONFIG_STRICT,
        ..config()
    });
    let for_host = ethernet(&datagram("198.51.100.1", "192.168.1.1"));
    let forwarded = tunnelled(
        "192.168.2.1",
        "192.168.1.1",
        REMOTE,
        &datagram("10.2.0.9", V4),
    );
    let no_ip = framed(0x88b5, &[0; 46]);
    for before in [for_host, forwarded] {
        for program in ["from_wireguard", "from_pod", "from_host"] {
            datapath.run("from_network", &before);
            while record(&mut ring).is_some() {}
            assert_eq!(datapath.run(program, &no_ip).verdict, DROP);
            let bytes = record(&mut ring).expect("a record");
            // Addresses and identity; then length, ports and protocol.
            assert_eq!(bytes[8..44], [0; 36], "{program}");
            assert_eq!(bytes[48..57], [0; 9], "{program}");
        }
    }
}

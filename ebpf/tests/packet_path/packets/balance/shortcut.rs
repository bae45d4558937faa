//! External packets that get SNAT without passing `cm_host`.

use aya::maps::RingBuf;
use clustermesh_ebpf_abi::{
    CONFIG_FLOWS, ENDPOINT_HOST, EndpointValue, FlowRecord, OUTSIDE_RESTRICTED,
};

use super::{V4, V6, *};
use crate::support::bpf::value_of;

const EXTERNAL: Context = Context {
    segment_bytes: 0,
    mark: 0,
    came_in_on: UNDERLAY,
};

fn datagram(family: &Family, bytes: usize) -> Vec<u8> {
    let datagram = udp(1_000, 80, &vec![7; bytes]);
    packet(family.client, family.node, UDP, &datagram)
}

#[test]
fn from_network_sends_and_records_the_same_as_the_way_by_cm_host() {
    let datapath = balancing();
    let mut ring = RingBuf::try_from(datapath.take_map("FLOWS")).expect("a ring buffer");
    let mut record = || FlowRecord {
        time_ns: 0,
        ..value_of::<FlowRecord>(&ring.next().expect("a record"))
    };
    datapath.set_config(&NodeConfig {
        flags: CONFIG_BALANCE | CONFIG_FLOWS,
        ..config()
    });
    for family in [V4, V6] {
        for (number, backend) in (1_u8..).zip(family.backends) {
            open(&datapath, &family, &[backend], 0);
            for packet in [
                segment(&family, family.node, ACK),
                segment(&family, family.node, FIN | ACK),
                datagram(&family, 5),
                datagram(&family, 5),
                datagram(&family, MTU.into()),
            ] {
                // Each backend gets flows from another port.
                let frame = ethernet(&edited(packet, family.header, &[number]));
                let short = datapath.run_with("from_network", &frame, EXTERNAL);
                let of_short = record();
                let long = datapath.run_with("to_pods", &frame, EXTERNAL);
                let long = datapath.run_marked("from_host", &long.packet, long.mark);
                assert_eq!(
                    (short.verdict, short.mark, short.packet, of_short),
                    (REDIRECT, long.mark, long.packet, record()),
                    "{backend}"
                );
            }
        }
    }
}

#[test]
fn what_needs_more_than_snat_still_goes_by_cm_host() {
    let frame = ethernet(&datagram(&V4, 5));
    for (what, backend, flags, router_identity) in [
        ("no pod", "198.51.100.7", 0, IDENTITY_REMOTE_NODE),
        (
            "excluded",
            V4.backends[1],
            OUTSIDE_RESTRICTED,
            IDENTITY_REMOTE_NODE,
        ),
        ("a VM", V4.backends[1], 0, POD),
    ] {
        let datapath = balancing();
        open(&datapath, &V4, &[backend], flags);
        let router = EndpointValue {
            ifindex: LOOPBACK,
            identity: router_identity,
            pod_mac: POD_MAC,
            host_mac: END_MAC,
            flags: ENDPOINT_HOST,
        };
        datapath.set_endpoint(addr(V4.router), &router);
        let outcome = datapath.run_with("from_network", &frame, EXTERNAL);
        assert_eq!(
            (outcome.verdict, &outcome.packet),
            (REDIRECT, &frame),
            "{what}"
        );
    }
}

#[test]
fn the_host_gets_a_known_flows_datagrams_as_soon_as_the_last_backend_is_gone() {
    let (datapath, frame) = (balancing(), ethernet(&datagram(&V4, 5)));
    for (backends, verdict) in [(&V4.backends[..], REDIRECT), (&V4.backends[..0], PASS)] {
        open(&datapath, &V4, backends, 0);
        let outcome = datapath.run_with("from_network", &frame, EXTERNAL);
        assert_eq!(outcome.verdict, verdict);
    }
}

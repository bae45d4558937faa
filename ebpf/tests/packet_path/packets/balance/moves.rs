//! An external client's SYN that its backend refuses, or does not answer.

use std::time::{Duration, Instant};

use aya::maps::RingBuf;
use clustermesh_ebpf_abi::{
    CONFIG_DSR, CONFIG_FLOWS, FLOW_MOVED, FORWARDED_MARK_BIT, FRONTEND_RETRIES, FRONTEND_STANDBY,
    FlowRecord, NODE_PRESENT, OUTSIDE_DSR,
};

use super::*;
use crate::support::bpf::value_of;

/// The sequence number of the client's SYN.
const SEQUENCE: u32 = 100;

/// The way of a SYN: its source and source port after SNAT, and its backend.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Sent {
    client: (IpAddr, u16),
    backend: IpAddr,
}

/// A node whose service has both backends of the family, with these `FRONTEND_*` bits.
fn serving(family: &Family, flags: u16) -> Datapath {
    let datapath = balancing();
    open(&datapath, family, &[], 0);
    let backends = with_ports(&family.backends);
    datapath.set_service_with(&frontend(family.service, TCP), 7, &backends, flags);
    datapath
}

fn send(datapath: &Datapath, family: &Family, segment: &[u8]) -> Sent {
    let packet = segment_of(family, family.client, family.node, segment);
    let (source, backend, payload) = translated(datapath, &packet, UNDERLAY);
    let client = (source, ports(&payload)[0]);
    Sent { client, backend }
}

fn syn(datapath: &Datapath, family: &Family) -> Sent {
    send(datapath, family, &tcp(SYN, b""))
}

/// Lets the backend answer. Returns the number that the client sees acknowledged; `None` if it gets nothing.
fn answered(datapath: &Datapath, family: &Family, sent: Sent, flags: u8) -> Option<u32> {
    let mut segment = tcp(flags, b"");
    segment[..2].copy_from_slice(&BACKEND_PORT.to_be_bytes());
    segment[2..4].copy_from_slice(&sent.client.1.to_be_bytes());
    segment[8..12].copy_from_slice(&(SEQUENCE + 1).to_be_bytes());
    let (from, to) = (sent.backend.to_string(), sent.client.0.to_string());
    let frame = ethernet(&segment_of(family, &from, &to, &segment));
    let outcome = datapath.run("from_pods", &frame);
    let (_, to, _, payload) = verified(&outcome.packet[14..]);
    let acknowledged = u32::from_be_bytes(payload[8..12].try_into().expect("four bytes"));
    (to == ip(family.client)).then_some(acknowledged)
}

#[test]
fn an_unanswered_syn_moves_and_a_late_answer_does_not_reach_the_client() {
    for family in &[V4, V6] {
        let datapath = serving(family, FRONTEND_RETRIES);
        let (first, second) = (syn(&datapath, family), syn(&datapath, family));
        assert_ne!(first.backend, second.backend);
        assert_eq!(answered(&datapath, family, first, SYN | ACK), None);
        assert!(answered(&datapath, family, second, SYN | ACK).is_some());
        assert_eq!(send(&datapath, family, &tcp(ACK, b"hello")), second);
        assert_eq!(syn(&datapath, family), second, "an old duplicate");

        let mut another = tcp(SYN, b"");
        another[4] = 9;
        assert_eq!(send(&datapath, family, &another), first, "a new connection");
    }
}

#[test]
fn an_answered_syn_moves_only_if_its_backend_falls_silent() {
    let datapath = serving(&V4, FRONTEND_RETRIES);
    let first = syn(&datapath, &V4);
    for _ in 0..2 {
        answered(&datapath, &V4, first, SYN | ACK);
        assert_eq!(syn(&datapath, &V4), first);
    }
    assert_ne!(syn(&datapath, &V4).backend, first.backend);
}

#[test]
fn the_first_refusal_makes_the_client_retransmit_and_the_second_reaches_it() {
    for family in &[V4, V6] {
        let datapath = serving(family, FRONTEND_RETRIES);
        let first = syn(&datapath, family);
        assert_eq!(
            answered(&datapath, family, first, RST | ACK),
            Some(SEQUENCE)
        );
        let suspect = FrontendKey {
            port_be: BACKEND_PORT.to_be_bytes(),
            ..frontend(&first.backend.to_string(), TCP)
        };
        assert!(datapath.lookup("SUSPECTS", &suspect, 0_u32).is_some());
        let second = syn(&datapath, family);
        assert_ne!(first.backend, second.backend);
        assert_eq!(
            answered(&datapath, family, second, RST | ACK),
            Some(SEQUENCE + 1)
        );

        let alone = serving(family, 0);
        let only = syn(&alone, family);
        assert_eq!(
            answered(&alone, family, only, RST | ACK),
            Some(SEQUENCE + 1)
        );
    }
}

#[test]
fn fast_open_and_session_affinity_keep_a_syn_with_its_backend() {
    let datapath = serving(&V4, FRONTEND_RETRIES);
    let first = send(&datapath, &V4, &tcp(SYN, b"hello"));
    let other = V4.backends.into_iter().filter(|of| ip(of) != first.backend);
    open(&datapath, &V4, &Vec::from_iter(other), 0);
    assert_eq!(syn(&datapath, &V4), first, "even if it has left the list");
    assert_eq!(
        answered(&datapath, &V4, first, RST | ACK),
        Some(SEQUENCE + 1)
    );

    let sticky = serving(&V4, FRONTEND_STICKY);
    assert_eq!(syn(&sticky, &V4), syn(&sticky, &V4));
}

#[test]
#[expect(
    clippy::disallowed_methods,
    reason = "the programs decide by the age of a SYN"
)]
fn with_dsr_refusals_are_hidden_until_an_old_syn_has_moved() {
    let datapath = serving(&V4, FRONTEND_RETRIES);
    datapath.set_config(&NodeConfig {
        flags: CONFIG_BALANCE | CONFIG_DSR,
        ..config()
    });
    // A backend in another cluster has its session here, as the local one has.
    datapath.set_node(2, &node("192.168.2.1", 2, NODE_PRESENT));
    let (port, service) = (frontend(V4.node, TCP), frontend(V4.service, TCP));
    datapath.set_outside(&port, &service, addr(V4.router), OUTSIDE_DSR);
    let other = |port, data: &[u8]| send(&datapath, &V4, &edited(tcp(SYN, data), 0, &[port]));
    let wait = |ms| std::thread::sleep(Duration::from_millis(ms));

    let began = Instant::now();
    let (first, slow, fast_open) = (syn(&datapath, &V4), other(8, b""), other(9, b"hello"));
    let refusal = || answered(&datapath, &V4, first, RST | ACK);
    wait(2);
    let early = (refusal(), syn(&datapath, &V4), refusal());
    wait(1_500);
    let later = (syn(&datapath, &V4) == first, other(8, b"") == slow);
    // The programs read the kernel's clock.
    if began.elapsed() < Duration::from_secs(2) {
        assert_eq!(early, (Some(SEQUENCE), first, Some(SEQUENCE)));
        assert_eq!(later, (false, true));
    }
    wait(3_500);
    assert_eq!(refusal(), Some(SEQUENCE + 1));
    let second = syn(&datapath, &V4);
    assert_ne!(second.backend, first.backend);
    assert_eq!(send(&datapath, &V4, &tcp(ACK, b"hello")), second);
    assert_ne!(other(8, b"").backend, slow.backend);
    assert_eq!(other(9, b""), fast_open);
}

#[test]
fn a_standby_takes_the_syn_of_the_only_backend_and_its_flow_record_says_so() {
    let datapath = balancing();
    let mut ring = RingBuf::try_from(datapath.take_map("FLOWS")).expect("a ring buffer");
    datapath.set_config(&NodeConfig {
        flags: CONFIG_BALANCE | CONFIG_FLOWS,
        ..config()
    });
    open(&datapath, &V4, &V4.backends[..1], 0);
    let standby = FrontendKey {
        reserved: FRONTEND_STANDBY,
        ..frontend(V4.service, TCP)
    };
    datapath.set_service(&standby, 8, &with_ports(&V4.backends[1..]));
    stay_on_this_cpu();
    for (backend, remark) in V4.backends.into_iter().zip([0, FLOW_MOVED]) {
        let request = segment_of(&V4, V4.client, V4.node, &tcp(SYN, b""));
        let (source, _, payload) = translated(&datapath, &request, UNDERLAY);
        let onwards = ethernet(&packet(&source.to_string(), backend, TCP, &payload));
        datapath.run_marked("from_host", &onwards, FORWARDED_MARK_BIT);
        let record: FlowRecord = value_of(&ring.next().expect("a record"));
        assert_eq!(record.policy_direction, remark, "{backend}");
    }
}

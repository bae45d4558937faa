//! Open connections that a later policy denies.

use clustermesh_ebpf_abi::{
    CONFIG_POLICY, CONNECTION_OF_POD, ConnectionKey, DIRECTION_DENIES, DIRECTION_EGRESS,
    DIRECTION_INGRESS, DropReason, NodeConfig, POLICED_DENIES, POLICED_EGRESS, POLICED_INGRESS,
};

use super::fixture::*;
use super::policy::{comes_in, goes_out, policed, port, segment};
use crate::support::bpf::{Datapath, addr};
use crate::support::packet::{TCP, UDP, packet, tcp, udp};

const OTHER: &str = "10.2.0.9";
const SCTP: u8 = 132;

fn change(datapath: &Datapath, flags: u32, version: u32) {
    datapath.set_config(&NodeConfig {
        flags: CONFIG_POLICY,
        ..config()
    });
    datapath.set_policed(POD, flags);
    datapath.update("POLICY_VERSION", &0_u32, &version);
}

fn is_noted(datapath: &Datapath, own_port: u16, other_port: u16) -> bool {
    let key = ConnectionKey {
        source: addr(V4),
        destination: addr(OTHER),
        source_port_be: own_port.to_be_bytes(),
        destination_port_be: other_port.to_be_bytes(),
        protocol: TCP,
        kind: CONNECTION_OF_POD,
        reserved: [0; 2],
    };
    datapath.lookup("DENIED_OPEN", &key, 0_u32).is_some()
}

#[test]
fn a_denial_stops_the_replies_of_either_side_and_lets_a_reset_pass() {
    for (direction, flags) in [
        (DIRECTION_INGRESS, POLICED_INGRESS),
        (DIRECTION_EGRESS, POLICED_EGRESS),
    ] {
        let datapath = policed(flags);
        let is_server = direction == DIRECTION_INGRESS;
        let send = |is_request: bool, client: u16, flags| match (is_server, is_request) {
            (true, true) => comes_in(&datapath, &segment((OTHER, client), (V4, 80), flags)),
            (true, false) => goes_out(&datapath, &segment((V4, 80), (OTHER, client), flags)),
            (false, true) => goes_out(&datapath, &segment((V4, client), (OTHER, 80), flags)),
            (false, false) => comes_in(&datapath, &segment((OTHER, 80), (V4, client), flags)),
        };
        let noted = |client| {
            if is_server {
                is_noted(&datapath, 80, client)
            } else {
                is_noted(&datapath, client, 80)
            }
        };
        datapath.allow(&port(direction, REMOTE, TCP, 80));
        for client in [1_000, 1_001] {
            assert!(
                send(true, client, SYN)
                    && send(false, client, SYN | ACK)
                    && send(true, client, ACK)
            );
        }
        change(&datapath, flags, 1);
        assert!(send(false, 1_000, ACK), "another change ends nothing");

        datapath.allow(&port(direction | DIRECTION_DENIES, REMOTE, TCP, 80));
        change(&datapath, flags | POLICED_DENIES, 2);
        assert!(!noted(1_000) && !noted(1_001));
        assert!(!send(false, 1_000, ACK) && !send(false, 1_000, ACK) && !send(true, 1_001, ACK));
        assert_eq!(datapath.drops(DropReason::PolicyRevoked), 2);
        assert!(noted(1_000) && noted(1_001));
        // A stranger's packet belongs to no connection, so it can neither pass nor have one reset.
        assert!(!send(true, 1_002, ACK) && !send(true, 1_002, RST) && !noted(1_002));
        assert!(send(true, 1_001, RST) && send(false, 1_001, ACK) && send(true, 1_001, RST));
        for flags in [ACK, RST] {
            let (own, other) = if is_server { (80, 1_001) } else { (1_001, 80) };
            let with_data = |from: (&str, u16), to: (&str, u16)| {
                let mut data = tcp(flags, b"x");
                data[..4].copy_from_slice([from.1, to.1].map(u16::to_be_bytes).as_flattened());
                packet(from.0, to.0, TCP, &data)
            };
            assert!(!comes_in(&datapath, &with_data((OTHER, other), (V4, own))));
            assert!(!goes_out(&datapath, &with_data((V4, own), (OTHER, other))));
        }

        change(&datapath, flags, 3);
        assert!(
            send(false, 1_000, ACK),
            "a connection outlives a short denial"
        );
    }
}

#[test]
fn a_first_policy_ends_the_feed_of_a_client_and_not_that_of_the_pod() {
    for protocol in [UDP, SCTP] {
        let datapath = datapath();
        let datagram = |source, destination, from, to| {
            packet(source, destination, protocol, &udp(from, to, b"news"))
        };
        let inward = |from, to| comes_in(&datapath, &datagram(OTHER, V4, from, to));
        let outward = |from, to| goes_out(&datapath, &datagram(V4, OTHER, from, to));
        assert!(inward(40_000, 7_000) && outward(7_000, 40_000));
        assert!(outward(40_001, 7_001) && inward(7_001, 40_001));
        change(&datapath, POLICED_INGRESS, 1);
        assert!(!outward(7_000, 40_000) && !outward(7_000, 40_000) && !inward(40_000, 7_000));
        assert!(inward(7_001, 40_001) && outward(40_001, 7_001));
    }
}

#[test]
fn a_silent_client_is_judged_by_its_present_labels() {
    let datapath = policed(POLICED_INGRESS);
    let (also_allowed, forbidden, anonymous) = (REMOTE + 1, REMOTE + 2, 2 << 16);
    for client in [REMOTE, also_allowed] {
        datapath.allow(&port(DIRECTION_INGRESS, client, TCP, 80));
    }
    let reply = || goes_out(&datapath, &segment((V4, 80), (OTHER, 1_000), ACK));
    let record = |identity, version| {
        datapath.set_ipcache(addr(OTHER), 128, identity, 2);
        change(&datapath, POLICED_INGRESS, version);
    };
    record(forbidden, 1);
    assert!(comes_in(&datapath, &segment((OTHER, 1_000), (V4, 80), SYN)));
    assert!(reply(), "the record of its predecessor does not count");
    record(anonymous, 2);
    assert!(reply());
    record(forbidden, 3);
    assert!(!reply() && !reply());

    datapath.allow(&port(DIRECTION_INGRESS | DIRECTION_DENIES, REMOTE, TCP, 80));
    datapath.set_ipcache(addr(OTHER), 128, also_allowed, 2);
    change(&datapath, POLICED_INGRESS | POLICED_DENIES, 4);
    assert!(reply(), "its former identity does not count");
}

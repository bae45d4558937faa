//! The host as one side of a connection, at each of its addresses.

use clustermesh_ebpf_abi::{
    CONFIG_DIRECT, CONFIG_POLICY, DIRECTION_EGRESS, DIRECTION_INGRESS, DropReason, ENDPOINT_HOST,
    EndpointValue, FORWARDED_MARK_BIT, IDENTITY_HOST, IDENTITY_REMOTE_NODE, NodeConfig,
    POLICED_EGRESS, POLICED_INGRESS, POLICED_TO_HOST,
};

use super::fixture::*;
use super::policy::{comes_in, goes_out, passes, policed, port, segment};
use crate::support::bpf::{Datapath, addr};
use crate::support::packet::{TCP, ethernet};

pub const ROUTER: &str = "10.1.0.1";
const UNDERLAY: &str = "192.168.1.1";
const OTHER: &str = "10.2.0.9";

/// The fixture's node as a VM with the identity [`POD`].
pub fn machine(flags: u32) -> Datapath {
    let datapath = policed(flags);
    let own = EndpointValue {
        ifindex: LOOPBACK,
        identity: POD,
        pod_mac: HOST_MAC,
        host_mac: HOST_MAC,
        flags: ENDPOINT_HOST,
    };
    datapath.set_endpoint(addr(ROUTER), &own);
    datapath
}

#[test]
fn a_pod_reaches_only_the_resolver_of_a_closed_node_and_still_answers_its_probes() {
    let datapath = policed(POLICED_EGRESS | POLICED_TO_HOST);
    datapath.set_config(&NodeConfig {
        flags: CONFIG_POLICY,
        dns_port_be: 53_u16.to_be_bytes(),
        // With the pod's device as its own, the host would be a VM.
        host_ifindex: LOOPBACK + 1,
        ..config()
    });
    let opens = |own, to, port| goes_out(&datapath, &segment((own, 1000), (to, port), SYN));
    for (own, router, underlay) in [(V4, ROUTER, UNDERLAY), (V6, "fd10:0:0:1::1", "fd00::1")] {
        assert!(!opens(own, router, 22) && !opens(own, underlay, 22));
        assert!(opens(own, router, 53) && !opens(own, underlay, 53));
        let answer = segment((own, 80), (router, 2000), SYN | ACK);
        assert!(!goes_out(&datapath, &answer));
        let probe = ethernet(&segment((router, 2000), (own, 80), SYN));
        assert!(passes(&datapath, "from_host", &probe));
        assert!(goes_out(&datapath, &answer));
    }
    datapath.allow(&port(DIRECTION_EGRESS, IDENTITY_HOST, TCP, 22));
    assert!(opens(V4, UNDERLAY, 22) && !opens(V4, UNDERLAY, 23));
    datapath.set_policed(POD, POLICED_EGRESS);
    assert!(opens(V4, UNDERLAY, 23));
}

#[test]
fn a_vm_answers_for_all_that_leaves_under_its_addresses() {
    let datapath = machine(POLICED_INGRESS | POLICED_EGRESS);
    datapath.allow(&port(DIRECTION_EGRESS, REMOTE, TCP, 80));
    let forwarded = FORWARDED_MARK_BIT;
    for (source, own_port, mark) in [
        (ROUTER, 1, forwarded),
        (UNDERLAY, 2, forwarded),
        (UNDERLAY, 3, 0),
    ] {
        let request = |port| segment((source, own_port), (OTHER, port), SYN);
        let denied = datapath.run_marked("from_host", &ethernet(&request(81)), mark);
        assert_eq!(denied.verdict, DROP, "{source}");
        let sent = datapath.run_marked("from_host", &ethernet(&request(80)), mark);
        assert_tunnelled(&sent.packet, UNDERLAY, "192.168.2.1", POD, &request(80));
        let answer = |port| segment((OTHER, port), (source, own_port), SYN | ACK);
        assert!(comes_in(&datapath, &answer(80)) && !comes_in(&datapath, &answer(81)));
    }
}

#[test]
fn a_node_is_no_external_host_at_its_underlay_address() {
    let request = segment((UNDERLAY, 1000), (OTHER, 80), SYN);
    let sent = datapath().run("from_host", &ethernet(&request));
    assert_tunnelled(
        &sent.packet,
        UNDERLAY,
        "192.168.2.1",
        IDENTITY_REMOTE_NODE,
        &request,
    );
}

#[test]
fn direct_routing_to_the_underlay_address_of_a_vm_meets_its_policies() {
    meets_policies(CONFIG_DIRECT, REDIRECT);
    // A VM with the tunnel accepts such packets from nodes that route directly, and leaves them on their device.
    meets_policies(0, PASS);
}

fn meets_policies(flags: u32, if_allowed: i32) {
    let datapath = machine(POLICED_INGRESS);
    datapath.set_config(&NodeConfig {
        flags: CONFIG_POLICY | flags,
        ..config()
    });
    datapath.allow(&port(DIRECTION_INGRESS, REMOTE, TCP, 80));
    for (from, to) in [("10.5.0.9", UNDERLAY), ("fd10:0:0:5::9", "fd00::1")] {
        let verdict = |port| {
            let frame = ethernet(&segment((from, 1000), (to, port), SYN));
            datapath.run("from_network", &frame).verdict
        };
        assert_eq!([80, 81].map(verdict), [if_allowed, DROP], "{to}");
    }
    assert_eq!(datapath.drops(DropReason::PolicyDenied), 2);
}

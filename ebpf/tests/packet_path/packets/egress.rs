//! Egress gateways: who sends to them, what they take, and whose answers come in.

use clustermesh_ebpf_abi::{
    CONFIG_DIRECT, CONFIG_EGRESS, CONFIG_POLICY, DIRECTION_EGRESS, DropReason, EGRESS_EXCEPTION,
    EGRESS_GROUP_SHIFT, EGRESS_MARK_BIT, EGRESS_OPEN, EGRESS_OTHERS, EGRESS_SERVED, ENDPOINT_HOST,
    EgressValue, EndpointValue, FORWARDED_MARK_BIT, IDENTITY_ANY, IDENTITY_WORLD, NODE_DIRECT,
    NODE_GATEWAY, NODE_INDEX_LOCAL, NODE_PRESENT, NodeConfig, POLICED_EGRESS, POLICED_INGRESS,
    POLICY_PORT_BITS, PolicyKey, TrafficPath,
};

use crate::support::bpf::{Datapath, addr};
use crate::support::packet::{
    ICMP, TCP, UDP, datagram, ethernet, packet, tcp, tunnelled, udp, verified,
};

use super::fixture::*;

/// Outside networks, as the policy names them: IPv4, IPv6.
const OUTSIDE: [(&str, u32); 2] = [("203.0.113.0", 96 + 24), ("2001:db8:1::", 48)];
const SERVERS: [&str; 2] = ["203.0.113.9", "2001:db8:1::9"];

/// The fixture's node, where a policy says this of an identity and the outside.
fn selected(identity: u32, node_index: u32, flags: u32) -> Datapath {
    let datapath = datapath();
    datapath.set_config(&NodeConfig {
        flags: CONFIG_EGRESS,
        ..config()
    });
    for (prefix, bits) in OUTSIDE {
        let value = EgressValue { node_index, flags };
        datapath.set_egress(identity, (addr(prefix), bits), &value);
    }
    datapath
}

fn dropped(datapath: &Datapath, program: &str, frame: &[u8], reason: DropReason) {
    let before = datapath.drops(reason);
    assert_eq!(datapath.run(program, frame).verdict, DROP);
    assert_eq!(
        datapath.drops(reason),
        before + 1,
        "{:?}",
        datapath.all_drops()
    );
}

#[test]
fn selected_pods_reach_the_outside_through_the_tunnel_to_their_gateway() {
    let datapath = selected(POD, 2, EGRESS_OPEN);
    for (own, server) in [V4, V6].into_iter().zip(SERVERS) {
        let inner = datagram(own, server);
        let frame = ethernet(&inner);
        let out = forwarded(&datapath, "from_pod", &frame, TrafficPath::TunnelOut);
        assert_tunnelled(&out.packet, "192.168.1.1", "192.168.2.1", POD, &inner);
    }
    for elsewhere in ["203.0.114.1", "198.51.100.1"] {
        let frame = ethernet(&datagram(V4, elsewhere));
        forwarded(&datapath, "from_pod", &frame, TrafficPath::ToHost);
    }
    let exception = EgressValue {
        node_index: NODE_INDEX_LOCAL,
        flags: EGRESS_EXCEPTION,
    };
    datapath.set_egress(POD, (addr(SERVERS[0]), 128), &exception);
    let frame = ethernet(&datagram(V4, SERVERS[0]));
    forwarded(&datapath, "from_pod", &frame, TrafficPath::ToHost);
    // Other pods have nothing to do with it.
    let datapath = selected(POD + 1, 2, EGRESS_OPEN);
    forwarded(&datapath, "from_pod", &frame, TrafficPath::ToHost);
}

#[test]
fn where_pods_are_routed_to_gateways_are_tunnelled_to_all_the_same() {
    let datapath = selected(POD, 5, EGRESS_OPEN);
    for (own, server) in [V4, V6].into_iter().zip(SERVERS) {
        let inner = datagram(own, server);
        let frame = ethernet(&inner);
        let out = forwarded(&datapath, "from_pod", &frame, TrafficPath::TunnelOut);
        assert_tunnelled(&out.packet, "192.168.1.1", "192.168.5.1", POD, &inner);
    }
    // So are the answers, from the gateway on.
    let datapath = selected(REMOTE, NODE_INDEX_LOCAL, EGRESS_OPEN | EGRESS_SERVED);
    datapath.set_config(&NodeConfig {
        flags: CONFIG_EGRESS | CONFIG_DIRECT,
        ..config()
    });
    let inner = datagram(SERVERS[0], "10.5.0.9");
    let out = forwarded(
        &datapath,
        "from_host",
        &ethernet(&inner),
        TrafficPath::TunnelOut,
    );
    assert_tunnelled(
        &out.packet,
        "192.168.1.1",
        "192.168.5.1",
        IDENTITY_WORLD,
        &inner,
    );
}

/// Writes which gateway new connections of the pod have, of a group of gateways.
fn prefer(datapath: &Datapath, node_index: u32, flags: u32, group: u32) {
    for (prefix, bits) in OUTSIDE {
        let flags = flags | group << EGRESS_GROUP_SHIFT;
        let value = EgressValue { node_index, flags };
        datapath.set_egress(POD, (addr(prefix), bits), &value);
    }
}

/// The tunnel's end to which a packet of the pod goes.
fn gateway_of(datapath: &Datapath, inner: &[u8]) -> String {
    let path = TrafficPath::TunnelOut;
    let out = forwarded(datapath, "from_pod", &ethernet(inner), path);
    verified(&out.packet[14..]).1.to_string()
}

#[test]
fn connections_keep_their_gateway_when_another_one_is_preferred_again() {
    const SECOND: &str = "192.168.2.1";
    const FIRST: &str = "192.168.5.1";
    let datapath = selected(POD, 2, EGRESS_OPEN);
    for (own, server) in [V4, V6].into_iter().zip(SERVERS) {
        prefer(&datapath, 2, EGRESS_OPEN, 7);
        let segment = |flags| packet(own, server, TCP, &tcp(flags, b""));
        let known = datagram(own, server);
        let new = packet(own, server, UDP, &udp(1001, 53, b"hello"));
        assert_eq!(gateway_of(&datapath, &segment(SYN)), SECOND);
        assert_eq!(gateway_of(&datapath, &known), SECOND);
        prefer(&datapath, 5, EGRESS_OPEN, 7);
        assert_eq!(gateway_of(&datapath, &segment(ACK)), SECOND);
        assert_eq!(gateway_of(&datapath, &known), SECOND);
        assert_eq!(gateway_of(&datapath, &new), FIRST);
        // The same ports once more, for a new connection.
        assert_eq!(gateway_of(&datapath, &segment(SYN)), FIRST);
        assert_eq!(gateway_of(&datapath, &segment(ACK)), FIRST);
        // The policy has other gateways now.
        prefer(&datapath, 2, EGRESS_OPEN, 8);
        assert_eq!(gateway_of(&datapath, &segment(ACK)), SECOND);
        prefer(&datapath, 0, 0, 8);
        let frame = ethernet(&segment(ACK));
        dropped(&datapath, "from_pod", &frame, DropReason::NoEgressGateway);
    }
}

#[test]
fn what_this_node_translated_as_the_gateway_leaves_by_it_only_while_it_is_one() {
    let datapath = selected(POD, NODE_INDEX_LOCAL, EGRESS_OPEN | EGRESS_SERVED);
    let frame = ethernet(&datagram(V4, SERVERS[0]));
    forwarded(&datapath, "from_pod", &frame, TrafficPath::ToHost);
    prefer(&datapath, 2, EGRESS_OPEN | EGRESS_SERVED, 0);
    let out = forwarded(&datapath, "from_pod", &frame, TrafficPath::ToHost);
    assert_eq!(out.mark & EGRESS_MARK_BIT, EGRESS_MARK_BIT);
    prefer(&datapath, 2, EGRESS_OPEN, 0);
    dropped(&datapath, "from_pod", &frame, DropReason::NoEgressGateway);
}

#[test]
fn who_comes_from_outside_is_answered_the_way_he_came() {
    let datapath = selected(POD, 2, EGRESS_OPEN);
    for (own, server) in [V4, V6].into_iter().zip(SERVERS) {
        let local = TrafficPath::Local;
        let to_host = TrafficPath::ToHost;
        // The pod's port is the client's destination.
        let question = packet(server, own, UDP, &udp(53, 1000, b"question"));
        let answer = datagram(own, server);
        assert_eq!(
            gateway_of(&datapath, &packet(own, server, UDP, &udp(1000, 54, b""))),
            "192.168.2.1"
        );
        forwarded(&datapath, "from_host", &ethernet(&question), local);
        let out = forwarded(&datapath, "from_pod", &ethernet(&answer), to_host);
        assert_eq!(out.mark & EGRESS_MARK_BIT, 0);
        // Also without any gateway.
        prefer(&datapath, 0, 0, 0);
        forwarded(&datapath, "from_pod", &ethernet(&answer), to_host);
        prefer(&datapath, 2, EGRESS_OPEN, 0);
        // Nobody outside can take over the pod's own connection.
        let segment = |flags| packet(own, server, TCP, &tcp(flags, b""));
        assert_eq!(gateway_of(&datapath, &segment(SYN)), "192.168.2.1");
        let mut forged = tcp(SYN, b"");
        forged[..4].copy_from_slice(&[0, 80, 3, 232]);
        let forged = ethernet(&packet(server, own, TCP, &forged));
        forwarded(&datapath, "from_host", &forged, local);
        assert_eq!(gateway_of(&datapath, &segment(ACK)), "192.168.2.1");
    }
}

#[test]
fn without_a_living_gateway_nothing_leaves() {
    let datapath = selected(POD, NODE_INDEX_LOCAL, 0);
    let frame = ethernet(&datagram(V4, SERVERS[0]));
    dropped(&datapath, "from_pod", &frame, DropReason::NoEgressGateway);
    // A gateway whose node is withdrawn.
    let datapath = selected(POD, 4, EGRESS_OPEN);
    dropped(&datapath, "from_pod", &frame, DropReason::NodeWithdrawn);
}

#[test]
fn a_packet_that_is_too_big_for_the_way_to_the_gateway_is_answered_and_not_let_out_here() {
    let datapath = selected(POD, 2, EGRESS_OPEN);
    let large = packet(V4, SERVERS[0], 17, &udp(1, 2, &[0; 1400]));
    let before = datapath.drops(DropReason::TooBig);
    let out = datapath.run("from_pod", &ethernet(&large));
    assert_eq!(out.verdict, REDIRECT);
    assert_eq!(datapath.drops(DropReason::TooBig), before + 1);
    // Destination unreachable, to be cut.
    assert_eq!(
        (out.packet[23], &out.packet[34..36]),
        (ICMP, &[3_u8, 4][..])
    );
}

#[test]
fn a_gateway_takes_what_its_policies_select_and_nothing_else() {
    let from = |inner: &[u8]| tunnelled("192.168.2.1", "192.168.1.1", REMOTE, inner);
    let open = EGRESS_OPEN | EGRESS_SERVED;
    let datapath = selected(REMOTE, NODE_INDEX_LOCAL, open);
    for (pod, server) in ["10.2.0.9", "fd10:0:0:2::9"].into_iter().zip(SERVERS) {
        let inner = datagram(pod, server);
        let out = forwarded(
            &datapath,
            "from_network",
            &from(&inner),
            TrafficPath::ToHost,
        );
        assert_eq!(out.packet[..6], HOST_MAC);
        assert_eq!(out.packet[14..], inner);
    }
    let elsewhere = from(&datagram("10.2.0.9", "198.51.100.1"));
    let not_here = DropReason::TunnelNotHere;
    dropped(&datapath, "from_network", &elsewhere, not_here);
    // A pod of a third node: this one is no way to it, whatever the policy names.
    let everywhere = EgressValue {
        node_index: NODE_INDEX_LOCAL,
        flags: open,
    };
    datapath.set_egress(REMOTE, (addr("0.0.0.0"), 96), &everywhere);
    let third = from(&datagram("10.2.0.9", "10.5.0.9"));
    dropped(&datapath, "from_network", &third, not_here);
    // A node that is no gateway, though its own pods have one.
    let datapath = selected(REMOTE, 5, EGRESS_OPEN);
    let inner = from(&datagram("10.2.0.9", SERVERS[0]));
    dropped(&datapath, "from_network", &inner, not_here);
}

#[test]
fn a_gateway_may_serve_pods_of_other_nodes_only() {
    let flags = EGRESS_OTHERS | EGRESS_SERVED;
    let datapath = selected(POD, NODE_INDEX_LOCAL, flags);
    let own = ethernet(&datagram(V4, SERVERS[0]));
    let out = forwarded(&datapath, "from_pod", &own, TrafficPath::ToHost);
    assert_eq!(out.mark & EGRESS_MARK_BIT, 0);
    let datapath = selected(REMOTE, NODE_INDEX_LOCAL, flags);
    let inner = datagram("10.2.0.9", SERVERS[0]);
    let others = tunnelled("192.168.2.1", "192.168.1.1", REMOTE, &inner);
    forwarded(&datapath, "from_network", &others, TrafficPath::ToHost);
}

#[test]
fn answers_from_outside_come_in_from_gateways_only() {
    let from = |source: &str, identity| {
        let inner = datagram(source, V4);
        tunnelled("192.168.2.1", "192.168.1.1", identity, &inner)
    };
    let datapath = selected(POD, 2, EGRESS_OPEN);
    let answer = from(SERVERS[0], IDENTITY_WORLD);
    let forged = DropReason::TunnelForgedSource;
    dropped(&datapath, "from_network", &answer, forged);
    datapath.set_node(2, &node("192.168.2.1", 2, NODE_PRESENT | NODE_GATEWAY));
    forwarded(&datapath, "from_network", &answer, TrafficPath::TunnelIn);
    for frame in [
        from("198.51.100.1", IDENTITY_WORLD),
        from(SERVERS[0], REMOTE),
        from("10.5.0.9", IDENTITY_WORLD),
    ] {
        dropped(&datapath, "from_network", &frame, forged);
    }
    // Pods that have no gateway get nothing from it.
    let datapath = selected(POD + 1, 2, EGRESS_OPEN);
    let gateway = node("192.168.2.1", 2, NODE_PRESENT | NODE_GATEWAY | NODE_DIRECT);
    datapath.set_node(2, &gateway);
    dropped(&datapath, "from_network", &answer, forged);
}

#[test]
fn a_machine_that_is_a_workload_has_gateways_as_a_pod_has() {
    const MACHINE: u32 = POD + 7;
    const OWN: &str = "10.1.0.1";
    let datapath = selected(MACHINE, 2, EGRESS_OPEN);
    datapath.set_node(2, &node("192.168.2.1", 2, NODE_PRESENT | NODE_GATEWAY));
    let inner = datagram(OWN, SERVERS[0]);
    let (request, answer) = (ethernet(&inner), datagram(SERVERS[0], OWN));
    let answer = tunnelled("192.168.2.1", "192.168.1.1", IDENTITY_WORLD, &answer);
    // The host of a node that runs pods has none.
    dropped(&datapath, "from_host", &request, DropReason::NoRoute);
    let forged = DropReason::TunnelForgedSource;
    dropped(&datapath, "from_network", &answer, forged);
    let machine = EndpointValue {
        ifindex: LOOPBACK,
        identity: MACHINE,
        pod_mac: HOST_MAC,
        host_mac: HOST_MAC,
        flags: ENDPOINT_HOST,
    };
    datapath.set_endpoint(addr(OWN), &machine);
    let out = forwarded(&datapath, "from_host", &request, TrafficPath::TunnelOut);
    assert_tunnelled(&out.packet, "192.168.1.1", "192.168.2.1", MACHINE, &inner);
    forwarded(&datapath, "from_network", &answer, TrafficPath::ToHost);
    // The machine answers for packets that it forwards under its own address.
    let handed_on = datapath.run_marked("from_host", &request, FORWARDED_MARK_BIT);
    assert_eq!(handed_on.verdict, REDIRECT);
}

#[test]
fn network_policies_judge_what_takes_a_gateway_and_let_its_answers_in() {
    let datapath = selected(POD, 2, EGRESS_OPEN);
    datapath.set_config(&NodeConfig {
        flags: CONFIG_EGRESS | CONFIG_POLICY,
        ..config()
    });
    datapath.set_node(2, &node("192.168.2.1", 2, NODE_PRESENT | NODE_GATEWAY));
    datapath.set_policed(POD, POLICED_INGRESS | POLICED_EGRESS);
    datapath.allow(&PolicyKey {
        prefix_len_bits: POLICY_PORT_BITS,
        own: POD,
        other: IDENTITY_ANY,
        direction: DIRECTION_EGRESS,
        protocol: UDP,
        port_be: 123_u16.to_be_bytes(),
    });
    let denied = DropReason::PolicyDenied;
    for (own, server) in [V4, V6].into_iter().zip(SERVERS) {
        let question = |port| ethernet(&packet(own, server, UDP, &udp(4000, port, b"question")));
        let answer = packet(server, own, UDP, &udp(123, 4000, b"answer"));
        let answer = tunnelled("192.168.2.1", "192.168.1.1", IDENTITY_WORLD, &answer);
        dropped(&datapath, "from_pod", &question(124), denied);
        dropped(&datapath, "from_network", &answer, denied);
        let path = TrafficPath::TunnelOut;
        forwarded(&datapath, "from_pod", &question(123), path);
        forwarded(&datapath, "from_network", &answer, TrafficPath::TunnelIn);
    }
}

#[test]
fn a_connection_under_both_kinds_of_policies_keeps_its_gateway_to_its_end() {
    const FIN: u8 = 1;
    let datapath = selected(POD, 2, EGRESS_OPEN);
    datapath.set_config(&NodeConfig {
        flags: CONFIG_EGRESS | CONFIG_POLICY,
        ..config()
    });
    datapath.set_node(2, &node("192.168.2.1", 2, NODE_PRESENT | NODE_GATEWAY));
    datapath.set_policed(POD, POLICED_INGRESS);
    for (own, server) in [V4, V6].into_iter().zip(SERVERS) {
        prefer(&datapath, 2, EGRESS_OPEN, 0);
        let segment = |flags| packet(own, server, TCP, &tcp(flags, b""));
        let mut answer = tcp(SYN | ACK, b"");
        answer[..4].copy_from_slice(&[0, 80, 3, 232]);
        let answer = packet(server, own, TCP, &answer);
        let answer = tunnelled("192.168.2.1", "192.168.1.1", IDENTITY_WORLD, &answer);
        assert_eq!(gateway_of(&datapath, &segment(SYN)), "192.168.2.1");
        forwarded(&datapath, "from_network", &answer, TrafficPath::TunnelIn);
        prefer(&datapath, 5, EGRESS_OPEN, 0);
        // Open, closed by the pod, and what follows.
        for flags in [ACK, ACK, FIN | ACK, ACK] {
            assert_eq!(gateway_of(&datapath, &segment(flags)), "192.168.2.1");
        }
        assert_eq!(gateway_of(&datapath, &segment(SYN)), "192.168.5.1");
    }
}

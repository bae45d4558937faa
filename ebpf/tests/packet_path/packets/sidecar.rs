//! Packets of a pod whose sockets keep their VIPs.

use clustermesh_ebpf_abi::{
    CONFIG_POLICY, CONFIG_ROUTES, CONNECTION_SIDECAR, ConnectionKey, DIRECTION_EGRESS, DropReason,
    ENDPOINT_BALANCED, EndpointValue, FORWARDED_MARK_BIT, FrontendKey, INTERFACE_BALANCED,
    INTERFACE_SIDECAR, InterfaceValue, NodeConfig, POLICED_EGRESS, POLICED_INGRESS, ROUTED_ALL,
    RoutedKey,
};

use crate::support::bpf::{Context, Datapath, addr};
use crate::support::packet::{
    ICMP, TCP, UDP, ethernet, fix_transport, fix_v4, packet, tunnelled, udp, verified,
};

use super::fixture::*;
use super::policy::{goes_out, port, segment};

type End = (&'static str, u16);

/// The pod, the VIP, a backend, and the source that the pod sees as its own backend.
const FAMILIES: [[&str; 4]; 2] = [
    [V4, "10.96.0.7", "10.2.0.9", "169.254.42.1"],
    [V6, "fd60::7", "fd10:0:0:2::9", "100::42:1"],
];
/// A port of the pod, and the one that backends see for it.
const OWN: u16 = 40_000;
const SEEN: u16 = 8_256;
const SIDECAR: u32 = INTERFACE_BALANCED | INTERFACE_SIDECAR;
/// The headers before the inner packet, in a tunnel over IPv4.
const TUNNEL_BYTES: usize = 64;

fn set_flags(datapath: &Datapath, flags: u32) {
    let interface = InterfaceValue {
        address_v4: addr(V4),
        address_v6: addr(V6),
        identity: POD,
        flags,
    };
    datapath.set_interface(LOOPBACK, &interface);
}

fn with_sidecar() -> Datapath {
    let datapath = datapath();
    set_flags(&datapath, SIDECAR);
    let pod = EndpointValue {
        ifindex: LOOPBACK,
        identity: POD,
        pod_mac: POD_MAC,
        host_mac: END_MAC,
        flags: ENDPOINT_BALANCED,
    };
    for address in [V4, V6] {
        datapath.set_endpoint(addr(address), &pod);
    }
    datapath
}

/// Port 80 of the VIP leads to port 8080 of the backends, for TCP and UDP.
fn serve(datapath: &Datapath, vip: &str, list_id: u32, backends: &[&str]) {
    let backends: Vec<_> = backends.iter().map(|at| (addr(at), 8080)).collect();
    for protocol in [TCP, UDP] {
        let key = FrontendKey {
            address: addr(vip),
            port_be: 80_u16.to_be_bytes(),
            protocol,
            reserved: 0,
        };
        datapath.set_service(&key, list_id << 8 | u32::from(protocol), &backends);
    }
}

/// The key of the pod's IPv4 session with the VIP.
fn session(protocol: u8) -> ConnectionKey {
    ConnectionKey {
        source: addr(V4),
        destination: addr(FAMILIES[0][1]),
        source_port_be: OWN.to_be_bytes(),
        destination_port_be: 80_u16.to_be_bytes(),
        protocol,
        kind: CONNECTION_SIDECAR,
        reserved: [0; 2],
    }
}

fn tcp(from: End, to: End, flags: u8) -> Vec<u8> {
    let mut packet = segment(from, to, flags);
    let at = packet.len() - 20;
    fix_transport(&mut packet, at, 16);
    packet
}

fn datagram(from: End, to: End) -> Vec<u8> {
    let mut packet = packet(from.0, to.0, UDP, &udp(from.1, to.1, b"question"));
    let at = packet.len() - 16;
    fix_transport(&mut packet, at, 6);
    packet
}

fn sent(datapath: &Datapath, packet: &[u8]) -> Vec<u8> {
    let outcome = datapath.run("from_pod", &ethernet(packet));
    assert_eq!(outcome.verdict, REDIRECT, "{:?}", datapath.all_drops());
    let is_tunnelled = outcome.packet.len() > packet.len() + 14;
    outcome.packet[if is_tunnelled { TUNNEL_BYTES } else { 14 }..].to_vec()
}

fn received(datapath: &Datapath, packet: &[u8]) -> Vec<u8> {
    let frame = tunnelled("192.168.2.1", "192.168.1.1", REMOTE, packet);
    datapath.run("from_network", &frame).packet[14..].to_vec()
}

#[test]
fn packets_for_a_vip_get_a_backend_and_direct_ones_from_the_same_port_stay() {
    let datapath = with_sidecar();
    for (list_id, [pod, vip, backend, _]) in (1..).zip(FAMILIES) {
        serve(&datapath, vip, list_id, &[backend]);
        let (own, seen, vip, backend) = ((pod, OWN), (pod, SEEN), (vip, 80), (backend, 8080));
        for (asks, answers) in [(SYN, SYN | ACK), (ACK, ACK)] {
            assert_eq!(
                sent(&datapath, &tcp(own, vip, asks)),
                tcp(seen, backend, asks)
            );
            let reply = received(&datapath, &tcp(backend, seen, answers));
            assert_eq!(reply, tcp(vip, own, answers));
            let (direct, reply) = (tcp(own, backend, asks), tcp(backend, own, answers));
            assert_eq!(sent(&datapath, &direct), direct);
            assert_eq!(received(&datapath, &reply), reply);
        }
        assert_eq!(
            sent(&datapath, &datagram(own, vip)),
            datagram(seen, backend)
        );
        assert_eq!(
            received(&datapath, &datagram(backend, seen)),
            datagram(vip, own)
        );

        // A pod of another CNI plugin.
        let chained = datapath.run("from_chained", &ethernet(&datagram(own, vip)));
        assert_eq!(chained.packet[TUNNEL_BYTES..], datagram(seen, backend));
        let chained = datapath.run("to_chained", &ethernet(&datagram(backend, seen)));
        assert_eq!(chained.packet[14..], datagram(vip, own));
    }
}

#[test]
fn a_pod_may_be_its_own_backend_and_a_service_without_any_refuses() {
    let datapath = with_sidecar();
    for (list_id, [pod, vip, _, hairpin]) in (1..).zip(FAMILIES) {
        serve(&datapath, vip, list_id, &[pod]);
        let (own, seen, server) = ((pod, OWN), (hairpin, SEEN), (pod, 8080));
        assert_eq!(
            sent(&datapath, &tcp(own, (vip, 80), SYN)),
            tcp(seen, server, SYN)
        );
        let reply = sent(&datapath, &tcp(server, seen, SYN | ACK));
        assert_eq!(reply, tcp((vip, 80), own, SYN | ACK));

        serve(&datapath, vip, 0, &[]);
        let (from, to, _, reset) = verified(&sent(&datapath, &tcp((pod, 1), (vip, 80), SYN)));
        assert_eq!([from.to_string(), to.to_string()], [vip, pod]);
        assert_eq!(reset[13], RST | ACK);
        // The open connection outlives the Service's last backend.
        assert_eq!(
            sent(&datapath, &tcp(own, (vip, 80), ACK)),
            tcp(seen, server, ACK)
        );
    }
    assert_eq!(datapath.drops(DropReason::NoBackend), 2);
}

#[test]
fn fragments_and_errors_follow_their_session() {
    let datapath = with_sidecar();
    let [pod, vip, backend, _] = FAMILIES[0];
    serve(&datapath, vip, 1, &[backend]);
    let fragment = |mut whole: Vec<u8>, word: [u8; 2]| {
        whole[6..8].copy_from_slice(&word);
        fix_v4(&mut whole);
        whole
    };
    let (first, rest) = (
        |of| fragment(of, [0x20, 0]),
        |from, to| fragment(packet(from, to, UDP, b"the rest"), [0, 2]),
    );
    let (asked, translated) = (
        datagram((pod, OWN), (vip, 80)),
        datagram((pod, SEEN), (backend, 8080)),
    );
    assert_eq!(
        sent(&datapath, &first(asked.clone())),
        first(translated.clone())
    );
    assert_eq!(sent(&datapath, &rest(pod, vip)), rest(pod, backend));
    let reply = received(&datapath, &first(datagram((backend, 8080), (pod, SEEN))));
    assert_eq!(reply, first(datagram((vip, 80), (pod, OWN))));
    assert_eq!(received(&datapath, &rest(backend, pod)), rest(vip, pod));

    // Both addresses of the error, and the quoted header with its ports.
    let ends = |error: Vec<u8>| [&error[12..20], &error[28..52]].concat();
    let closed = |from, quoted: &[u8]| {
        packet(
            from,
            pod,
            ICMP,
            &[&[3, 3, 0, 0, 0, 0, 0, 0], quoted].concat(),
        )
    };
    let error = received(&datapath, &closed(backend, &translated));
    assert_eq!(ends(error), ends(closed(vip, &asked)));

    // The node's own answer, for a backend of its pod CIDR that is gone.
    serve(&datapath, vip, 2, &["10.1.0.99"]);
    let (from, _, _, reset) = verified(&sent(&datapath, &tcp((pod, OWN), (vip, 80), SYN)));
    assert_eq!(from.to_string(), vip);
    assert_eq!(reset[..4], [80, OWN].map(u16::to_be_bytes).concat());
}

#[test]
fn a_udp_session_keeps_its_backend_while_the_service_has_it() {
    let datapath = with_sidecar();
    let [pod, vip, backend, _] = FAMILIES[0];
    let key = session(UDP);
    for (list_id, backends, expected) in [
        (1, &[backend][..], backend),
        (2, &["10.2.0.7", "10.2.0.8", backend], backend),
        (3, &[backend, "10.2.0.10", "10.2.0.11"], backend),
        (4, &["10.2.0.7"], "10.2.0.7"),
    ] {
        serve(&datapath, vip, list_id, backends);
        // A session is checked once a second.
        if let Some(mut session) = datapath.connection("CONNECTIONS", &key) {
            session.seen_seconds -= 1;
            datapath.set_connection("CONNECTIONS", &key, &session);
        }
        let left = sent(&datapath, &datagram((pod, OWN), (vip, 80)));
        assert_eq!(left, datagram((pod, SEEN), (expected, 8080)), "{list_id}");
    }
}

#[test]
fn policies_see_the_backend_and_routes_apply_only_without_the_sidecar() {
    let datapath = with_sidecar();
    let [pod, vip, backend, _] = FAMILIES[0];
    serve(&datapath, vip, 1, &[backend]);
    datapath.set_config(&NodeConfig {
        flags: CONFIG_POLICY | CONFIG_ROUTES,
        ..config()
    });
    let routed = RoutedKey {
        address: addr(vip),
        port_be: 80_u16.to_be_bytes(),
        reserved: [0; 2],
        ifindex: 0,
        cookie: 0,
    };
    datapath.update("ROUTED", &routed, &ROUTED_ALL);
    datapath.set_policed(POD, POLICED_INGRESS | POLICED_EGRESS);
    let (own, vip) = ((pod, OWN), (vip, 80));
    assert!(!goes_out(&datapath, &tcp(own, vip, SYN)));
    assert!(!datapath.has_connection("CONNECTIONS", &session(TCP)));
    datapath.allow(&port(DIRECTION_EGRESS, REMOTE, TCP, 8080));
    assert!(goes_out(&datapath, &tcp(own, vip, SYN)));
    assert!(datapath.has_connection("CONNECTIONS", &session(TCP)));
    let reply = received(&datapath, &tcp((backend, 8080), (pod, SEEN), SYN | ACK));
    assert_eq!(reply, tcp(vip, own, SYN | ACK));

    set_flags(&datapath, INTERFACE_BALANCED);
    assert!(goes_out(&datapath, &tcp(own, vip, ACK)));
    datapath.run("from_pod", &ethernet(&tcp((pod, OWN + 1), vip, SYN)));
    assert_eq!(datapath.drops(DropReason::NoProxy), 1);
}

#[test]
fn the_probes_of_ambient_mode_pass_policies_if_the_host_itself_sends_them() {
    let datapath = super::policy::policed(POLICED_INGRESS | POLICED_EGRESS);
    let probers = ["169.254.7.127", "fd16:9254:7127:1337:ffff:ffff:ffff:ffff"];
    for (prober, pod) in probers.into_iter().zip([V4, V6]) {
        for (program, verdict, from) in [("from_host", REDIRECT, 1), ("to_chained", PASS, 2)] {
            let probe = ethernet(&tcp((prober, from), (pod, 8080), SYN));
            let forwarded = Context {
                mark: FORWARDED_MARK_BIT,
                came_in_on: 2,
                ..Context::default()
            };
            assert_eq!(datapath.run_with(program, &probe, forwarded).verdict, DROP);
            assert_eq!(datapath.run(program, &probe).verdict, verdict);
            assert!(goes_out(
                &datapath,
                &tcp((pod, 8080), (prober, from), SYN | ACK)
            ));
        }
        assert!(!goes_out(&datapath, &tcp((pod, 9), (prober, 80), SYN)));
    }
}

#[test]
fn a_gateway_does_not_pass_a_chained_pods_policies_as_the_host_does() {
    let datapath = super::policy::policed(POLICED_INGRESS);
    let request = |from| ethernet(&tcp(("10.1.1.1", from), (V4, 8080), SYN));
    let of_gateway = || Context {
        mark: clustermesh_ebpf_abi::INGRESS_MARK,
        ..Context::default()
    };
    assert_eq!(datapath.run("to_chained", &request(1)).verdict, PASS);
    assert_eq!(
        datapath
            .run_with("to_chained", &request(2), of_gateway())
            .verdict,
        DROP
    );
    let node = clustermesh_ebpf_abi::IDENTITY_REMOTE_NODE;
    datapath.allow(&port(
        clustermesh_ebpf_abi::DIRECTION_INGRESS,
        node,
        TCP,
        8080,
    ));
    assert_eq!(
        datapath
            .run_with("to_chained", &request(3), of_gateway())
            .verdict,
        PASS
    );
}

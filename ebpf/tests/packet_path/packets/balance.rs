//! Single packets for a service: which are taken, what becomes of them, and of their answers.

mod clients;
mod dsr;
mod moves;
mod shortcut;

use std::net::IpAddr;

use clustermesh_ebpf_abi::{
    BackendKey, CONFIG_BALANCE, CONFIG_POLICY, CONFIG_STRICT, CONNECTION_OF_BACKEND,
    CONNECTION_OF_CLIENT, ConnectionKey, ConnectionValue, DIRECTION_INGRESS, DropReason,
    FRONTEND_HERE, FRONTEND_STICKY, FrontendKey, IDENTITY_HEALTH, IDENTITY_REMOTE_NODE,
    MAGLEV_ROOM, MESH_PODS, MaglevValue, NodeConfig, OUTSIDE_FOREIGN, OUTSIDE_LOCAL,
    POLICED_INGRESS, POLICY_BASE_BITS, PolicyKey,
};

use crate::support::bpf::{Context, Datapath, addr};
use crate::support::packet::{
    TCP, UDP, ethernet, fix_transport, fix_v4, ip, packet, tcp, udp, verified,
};

use super::connections::{FIN, fill, flood, stay_on_this_cpu};
use super::fixture::*;

/// Addresses of one family.
struct Family {
    client: &'static str,
    node: &'static str,
    /// Stands for clients.
    router: &'static str,
    service: &'static str,
    /// On this node, and on another one.
    backends: [&'static str; 2],
    /// Bytes of an IP header.
    header: usize,
}

const V4: Family = Family {
    client: "203.0.113.9",
    node: "192.168.1.1",
    router: "10.1.0.1",
    service: "10.96.0.7",
    backends: ["10.1.0.4", "10.2.0.9"],
    header: 20,
};
const V6: Family = Family {
    client: "2001:db8::9",
    node: "fd00::1",
    router: "fd10:0:0:1::1",
    service: "fd60::7",
    backends: ["fd10:0:0:1::4", "fd10:0:0:2::9"],
    header: 40,
};
const BACKEND_PORT: u16 = 8_080;
/// Offset of the checksum in a TCP header.
const TCP_CHECKSUM: usize = 16;
/// A device of the underlay; the pair between host and pods is the loopback device here.
const UNDERLAY: u32 = 2;

fn frontend(address: &str, protocol: u8) -> FrontendKey {
    FrontendKey {
        address: addr(address),
        port_be: 80_u16.to_be_bytes(),
        protocol,
        reserved: 0,
    }
}

fn with_ports(backends: &[&str]) -> Vec<([u8; 16], u16)> {
    backends.iter().map(|ip| (addr(ip), BACKEND_PORT)).collect()
}

/// The fixture's node, which balances single packets.
fn balancing() -> Datapath {
    let datapath = datapath();
    datapath.set_config(&NodeConfig {
        flags: CONFIG_BALANCE,
        ..config()
    });
    datapath
}

/// Leads port 80 of the node to a service with these backends. `flags` are `OUTSIDE_*` bits.
fn open(datapath: &Datapath, family: &Family, backends: &[&str], flags: u32) {
    for protocol in [TCP, UDP] {
        let service = frontend(family.service, protocol);
        datapath.set_service(&service, protocol.into(), &with_ports(backends));
        for way in [family.node, family.service] {
            let way = frontend(way, protocol);
            datapath.set_outside(&way, &service, addr(family.router), flags);
        }
    }
}

fn segment_of(family: &Family, source: &str, destination: &str, segment: &[u8]) -> Vec<u8> {
    let mut packet = packet(source, destination, TCP, segment);
    fix_transport(&mut packet, family.header, TCP_CHECKSUM);
    packet
}

/// From port 1,000 of the client to port 80.
fn segment(family: &Family, destination: &str, flags: u8) -> Vec<u8> {
    segment_of(family, family.client, destination, &tcp(flags, b"hello"))
}

/// Source, destination and payload of the packet that leaves `cm_host` after a program has taken it from that device.
fn translated(datapath: &Datapath, packet: &[u8], came_in_on: u32) -> (IpAddr, IpAddr, Vec<u8>) {
    let frame = ethernet(packet);
    let program = if came_in_on == LOOPBACK {
        "from_pods"
    } else {
        "from_network"
    };
    let context = Context {
        came_in_on,
        ..Context::default()
    };
    assert_eq!(
        datapath.run_with(program, &frame, context).verdict,
        REDIRECT
    );
    let outcome = datapath.run_with("to_pods", &frame, context);
    assert_eq!(outcome.verdict, PASS, "{:?}", datapath.all_drops());
    let (source, destination, _, payload) = verified(&outcome.packet[14..]);
    (source, destination, payload)
}

fn ports(payload: &[u8]) -> [u16; 2] {
    [0, 2].map(|at| u16::from_be_bytes([payload[at], payload[at + 1]]))
}

/// A backend's answer to that address and port.
fn answer(family: &Family, backend: &str, to: IpAddr, port: u16) -> Vec<u8> {
    answer_with(family, backend, (to, port), SYN | ACK)
}

fn answer_with(family: &Family, backend: &str, (to, port): (IpAddr, u16), flags: u8) -> Vec<u8> {
    let mut segment = tcp(flags, b"");
    segment[..2].copy_from_slice(&BACKEND_PORT.to_be_bytes());
    segment[2..4].copy_from_slice(&port.to_be_bytes());
    ethernet(&segment_of(family, backend, &to.to_string(), &segment))
}

#[test]
fn a_connection_gets_a_backend_and_its_answers_go_back_to_the_client() {
    let datapath = balancing();
    for family in [V4, V6] {
        let [backend, _] = family.backends;
        open(&datapath, &family, &[backend], 0);
        let (source, chosen, payload) =
            translated(&datapath, &segment(&family, family.node, SYN), UNDERLAY);
        assert_eq!((source, chosen), (ip(family.router), ip(backend)));
        let [port, backend_port] = ports(&payload);
        assert!(port >= 16_384, "{port}");
        assert_eq!(backend_port, BACKEND_PORT);
        // The same way for what follows.
        let next = segment(&family, family.node, ACK);
        let (_, _, next) = translated(&datapath, &next, UNDERLAY);
        assert_eq!(ports(&next), [port, BACKEND_PORT]);

        let outcome = datapath.run("from_pods", &answer(&family, backend, source, port));
        assert_eq!(outcome.verdict, REDIRECT);
        let (source, destination, _, payload) = verified(&outcome.packet[14..]);
        assert_eq!((source, destination), (ip(family.node), ip(family.client)));
        assert_eq!(ports(&payload), [80, 1_000]);
        // Packets of pods for the host itself stay with it.
        let others = answer(&family, backend, ip(family.router), port ^ 1);
        let outcome = datapath.run("from_pods", &others);
        assert_eq!((outcome.verdict, outcome.packet), (PASS, others));
    }
}

const RST: u8 = 4;

/// Makes a connection to the family's first backend. Returns the address and port under which that knows the client.
fn shake_hands(datapath: &Datapath, family: &Family) -> (IpAddr, u16) {
    let (source, _, payload) = translated(datapath, &segment(family, family.node, SYN), UNDERLAY);
    let client = (source, ports(&payload)[0]);
    assert!(is_answered(datapath, family, client, SYN | ACK));
    assert_eq!(
        kept(datapath, family, client),
        [false; 2],
        "anybody may ask"
    );
    translated(datapath, &segment(family, family.node, ACK), UNDERLAY);
    client
}

fn is_answered(datapath: &Datapath, family: &Family, client: (IpAddr, u16), flags: u8) -> bool {
    let answer = answer_with(family, family.backends[0], client, flags);
    datapath.run("from_pods", &answer).verdict == REDIRECT
}

/// The keys of both entries of that connection.
fn keys(family: &Family, (router, port): (IpAddr, u16)) -> [ConnectionKey; 2] {
    let request = ConnectionKey {
        source: addr(family.client),
        destination: addr(family.node),
        source_port_be: 1_000_u16.to_be_bytes(),
        destination_port_be: 80_u16.to_be_bytes(),
        protocol: TCP,
        kind: CONNECTION_OF_CLIENT,
        reserved: [0; 2],
    };
    let answer = ConnectionKey {
        source: addr(family.backends[0]),
        destination: addr(&router.to_string()),
        source_port_be: BACKEND_PORT.to_be_bytes(),
        destination_port_be: port.to_be_bytes(),
        kind: CONNECTION_OF_BACKEND,
        ..request
    };
    [request, answer]
}

/// Whether they stand among the open connections.
fn kept(datapath: &Datapath, family: &Family, client: (IpAddr, u16)) -> [bool; 2] {
    keys(family, client).map(|key| datapath.has_connection("KEPT", &key))
}

#[test]
fn replies_follow_an_external_client_to_another_device() {
    const RECREATED: u32 = 3;
    for (first, next, expected) in [
        (UNDERLAY, RECREATED, RECREATED),
        (UNDERLAY, LOOPBACK, UNDERLAY),
        (LOOPBACK, UNDERLAY, LOOPBACK),
    ] {
        let datapath = balancing();
        open(&datapath, &V4, &V4.backends[..1], 0);
        let (source, _, payload) = translated(&datapath, &segment(&V4, V4.node, SYN), first);
        translated(&datapath, &segment(&V4, V4.node, ACK), next);
        let [_, replies] = keys(&V4, (source, ports(&payload)[0]));
        let entry = datapath.connection("CONNECTIONS", &replies);
        assert_eq!(entry.map(|entry| entry.ifindex), Some(expected));
    }
}

#[test]
fn clients_outlive_a_flood_and_new_ones_are_refused_while_there_is_no_room() {
    stay_on_this_cpu();
    let datapath = balancing();
    let clients = [V4, V6].map(|family| {
        open(&datapath, &family, &family.backends[..1], 0);
        let client = shake_hands(&datapath, &family);
        // From now on, who has lost its entries gets another backend.
        open(&datapath, &family, &family.backends[1..], 0);
        (family, client)
    });
    // Both families have the same list here.
    open(&datapath, &V4, &V4.backends[1..], 0);
    flood(&datapath);
    fill(&datapath, 4);
    let request = |port: u16, flags: u8| {
        let mut request = tcp(flags, b"");
        request[..2].copy_from_slice(&port.to_be_bytes());
        segment_of(&V4, V4.client, V4.node, &request)
    };
    // The last one that begins finds no room, and lives all the same.
    let (source, _, payload) = translated(&datapath, &request(1_001, SYN), UNDERLAY);
    let accepted = answer(&V4, V4.backends[1], source, ports(&payload)[0]);
    for _ in 0..2 {
        assert_eq!(datapath.run("from_pods", &accepted).verdict, REDIRECT);
        translated(&datapath, &request(1_001, ACK), UNDERLAY);
    }
    let [_, answers] = keys(&V4, (source, ports(&payload)[0]));
    let answers = ConnectionKey {
        source: addr(V4.backends[1]),
        ..answers
    };
    let entry = datapath.connection("CONNECTIONS", &answers);
    assert_eq!(entry.map(|entry| entry.flags), Some(0), "it is open");
    let context = Context {
        came_in_on: UNDERLAY,
        ..Context::default()
    };
    let refused = datapath.run_with("to_pods", &ethernet(&request(1_002, SYN)), context);
    assert_eq!(refused.verdict, DROP);
    assert_eq!(datapath.drops(DropReason::ConnectionsFull), 1);
    for (family, client) in clients {
        assert!(is_answered(&datapath, &family, client, ACK));
        let (_, chosen, _) = translated(&datapath, &segment(&family, family.node, ACK), UNDERLAY);
        assert_eq!(chosen, ip(family.backends[0]));
    }
}

#[test]
fn a_handshake_that_the_client_abandons_holds_its_port_for_two_minutes() {
    for (quiet_seconds, is_free) in [(100, false), (130, true)] {
        let datapath = balancing();
        open(&datapath, &V4, &V4.backends[..1], 0);
        let ask = || {
            let (source, _, payload) = translated(&datapath, &segment(&V4, V4.node, SYN), UNDERLAY);
            (source, ports(&payload)[0])
        };
        let first = ask();
        assert!(is_answered(&datapath, &V4, first, SYN | ACK));
        // As if another client had left it so long ago. The same request tries the same port first.
        let [_, key] = keys(&V4, first);
        let mut left = datapath.connection("CONNECTIONS", &key).expect("an entry");
        left.destination = addr("203.0.113.10");
        left.seen_seconds = left.seen_seconds.wrapping_sub(quiet_seconds);
        datapath.set_connection("CONNECTIONS", &key, &left);
        assert_eq!(ask() == first, is_free, "after {quiet_seconds} s");
    }
}

#[test]
fn a_clients_connection_makes_room_however_it_ends() {
    let datapath = balancing();
    open(&datapath, &V4, &V4.backends[..1], 0);
    for (is_clients, flags) in [
        (true, FIN | ACK),
        (false, FIN | ACK),
        (true, RST),
        (false, RST),
        (true, SYN),
    ] {
        let client = shake_hands(&datapath, &V4);
        assert_eq!(kept(&datapath, &V4, client), [true; 2]);
        if is_clients {
            translated(&datapath, &segment(&V4, V4.node, flags), UNDERLAY);
        } else {
            assert!(is_answered(&datapath, &V4, client, flags));
        }
        assert_eq!(
            kept(&datapath, &V4, client),
            [false; 2],
            "{is_clients} {flags}"
        );
        // The other side may go on.
        assert!(is_answered(&datapath, &V4, client, ACK));
    }
}

#[test]
fn the_programs_take_an_entry_that_an_upgrade_has_written() {
    let datapath = balancing();
    for family in [V4, V6] {
        let client = (ip(family.router), 20_000);
        let [request, answer] = keys(&family, client);
        let back = ConnectionValue {
            tag: answer.tag(),
            source: request.destination,
            destination: request.source,
            ..ConnectionValue::default()
        };
        assert!(!is_answered(&datapath, &family, client, ACK));
        datapath.set_connection("CONNECTIONS", &answer, &back);
        assert!(is_answered(&datapath, &family, client, ACK));
    }
}

#[test]
fn datagrams_without_a_checksum_stay_without() {
    let [_, backend] = V4.backends;
    let datapath = balancing();
    open(&datapath, &V4, &[backend], 0);
    let datagram = packet(V4.client, V4.node, UDP, &udp(1_000, 80, b"question"));
    let (source, chosen, payload) = translated(&datapath, &datagram, UNDERLAY);
    assert_eq!((source, chosen), (ip(V4.router), ip(backend)));
    assert_eq!(ports(&payload)[1], BACKEND_PORT);
    assert_eq!(payload[6..8], [0, 0]);
}

#[test]
fn the_table_of_a_list_says_who_takes_new_connections_and_open_ones_stay() {
    let datapath = balancing();
    open(&datapath, &V4, &V4.backends, 0);
    let lead_to = |place: u16| {
        let slots = [place; MAGLEV_ROOM];
        datapath.set_maglev(TCP.into(), &MaglevValue { slots });
    };
    for (place, backend) in (0..).zip(V4.backends) {
        lead_to(place);
        let (_, chosen, _) = translated(&datapath, &segment(&V4, V4.node, SYN), UNDERLAY);
        assert_eq!(chosen, ip(backend));
    }
    lead_to(0);
    let (_, chosen, _) = translated(&datapath, &segment(&V4, V4.node, ACK), UNDERLAY);
    assert_eq!(chosen, ip(V4.backends[1]));
}

#[test]
fn a_long_list_uses_its_pages_and_else_its_small_table() {
    let datapath = balancing();
    let backends: Vec<String> = (0..100).map(|n| format!("10.2.0.{n}")).collect();
    open(
        &datapath,
        &V4,
        &Vec::from_iter(backends.iter().map(String::as_str)),
        0,
    );
    let (list_id, all) = (TCP.into(), |place| MaglevValue {
        slots: [place; MAGLEV_ROOM],
    });
    datapath.set_maglev(list_id, &all(3));
    for page in 0..3 {
        datapath.update(
            "MAGLEV_PAGES",
            &BackendKey {
                list_id,
                slot: u32::from(page),
            },
            &all(page),
        );
    }
    let chosen = std::collections::BTreeSet::from_iter((1..64).map(|n| {
        let request = segment_of(&V4, &format!("203.0.113.{n}"), V4.node, &tcp(SYN, b""));
        translated(&datapath, &request, UNDERLAY).1.to_string()
    }));
    assert_eq!(Vec::from_iter(chosen), backends[..4]);
}

#[test]
fn a_sticky_service_gives_a_client_the_same_backend_from_all_its_ports() {
    let datapath = balancing();
    open(&datapath, &V4, &[], 0);
    let backends: Vec<String> = (1..=100).map(|n| format!("10.2.0.{n}")).collect();
    let backends: Vec<&str> = backends.iter().map(String::as_str).collect();
    let chosen = |flags: u16| {
        let service = frontend(V4.service, TCP);
        datapath.set_service_with(&service, 7, &with_ports(&backends), flags);
        let mut chosen: Vec<IpAddr> = (1_000_u16..1_010)
            .map(|port| {
                let mut request = tcp(SYN, b"");
                request[..2].copy_from_slice(&port.to_be_bytes());
                let request = segment_of(&V4, V4.client, V4.node, &request);
                translated(&datapath, &request, UNDERLAY).1
            })
            .collect();
        chosen.sort_unstable();
        chosen.dedup();
        chosen.len()
    };
    assert_eq!(chosen(FRONTEND_STICKY), 1);
    assert!(chosen(0) > 1);
}

#[test]
fn who_comes_from_outside_for_backends_of_this_node_keeps_address_and_port() {
    let datapath = balancing();
    for family in [V4, V6] {
        let [here, elsewhere] = family.backends;
        open(&datapath, &family, &[elsewhere], OUTSIDE_LOCAL);
        let local = FrontendKey {
            reserved: FRONTEND_HERE,
            ..frontend(family.service, TCP)
        };
        datapath.set_service(&local, 9, &with_ports(&[here]));
        let request = segment(&family, family.node, SYN);
        let (source, chosen, payload) = translated(&datapath, &request, UNDERLAY);
        assert_eq!((source, chosen), (ip(family.client), ip(here)));
        assert_eq!(ports(&payload), [1_000, BACKEND_PORT]);
        let outcome = datapath.run("from_pods", &answer(&family, here, source, 1_000));
        let (source, _, _, payload) = verified(&outcome.packet[14..]);
        assert_eq!((outcome.verdict, source), (REDIRECT, ip(family.node)));
        assert_eq!(ports(&payload), [80, 1_000]);
        // Pods get backends of all nodes and appear under an address of this node. So nobody outside can use a pod's
        // address by forging it.
        let pods = segment_of(&family, here, family.node, &tcp(SYN, b""));
        let (source, chosen, _) = translated(&datapath, &pods, LOOPBACK);
        assert_eq!((source, chosen), (ip(family.router), ip(elsewhere)));
        let forged = segment_of(&family, here, family.node, &tcp(SYN, b""));
        let context = Context {
            came_in_on: UNDERLAY,
            ..Context::default()
        };
        let outcome = datapath.run_with("to_pods", &ethernet(&forged), context);
        assert_eq!(verified(&outcome.packet[14..]).0, ip(family.router));
    }
}

#[test]
fn pods_reach_virtual_addresses_past_their_sockets() {
    let datapath = balancing();
    for family in [V4, V6] {
        let [pod, backend] = family.backends;
        open(&datapath, &family, &[backend], OUTSIDE_FOREIGN);
        let request = segment_of(&family, pod, family.service, &tcp(SYN, b""));
        let (source, chosen, payload) = translated(&datapath, &request, LOOPBACK);
        assert_eq!((source, chosen), (ip(family.router), ip(backend)));
        let [port, _] = ports(&payload);
        let outcome = datapath.run("from_pods", &answer(&family, backend, source, port));
        assert_eq!(outcome.verdict, REDIRECT);
        let (source, destination, _, _) = verified(&outcome.packet[14..]);
        assert_eq!((source, destination), (ip(family.service), ip(pod)));
    }
}

#[test]
fn everything_else_is_left_to_the_hosts_stack() {
    let datapath = balancing();
    open(&datapath, &V4, &V4.backends, 0);
    let first_fragment = |mut packet: Vec<u8>| {
        packet[6] = 0x20;
        fix_v4(&mut packet);
        packet
    };
    for (what, packet) in [
        ("another address", segment(&V4, "192.168.1.9", SYN)),
        (
            "another port",
            packet(V4.client, V4.node, UDP, &udp(1, 81, b"")),
        ),
        (
            "a fragment for another port",
            first_fragment(packet(V4.client, V4.node, UDP, &udp(1, 81, b""))),
        ),
    ] {
        let outcome = datapath.run("from_network", &ethernet(&packet));
        assert_eq!(outcome.verdict, PASS, "{what}");
    }
    let mut flooded = ethernet(&segment(&V4, V4.node, SYN));
    flooded[0] = 2;
    let outcome = datapath.run("from_network", &flooded);
    assert_eq!(outcome.verdict, PASS, "another machine's");
    let onwards = segment_of(&V4, "10.1.0.0", V4.service, &tcp(SYN, b""));
    let outcome = datapath.run("from_pods", &ethernet(&onwards));
    assert_eq!(outcome.verdict, PASS, "a client's that has a backend");
    let frame = ethernet(&segment(&V4, V4.node, SYN));
    // Its backends are gone: the host refuses the connection.
    open(&datapath, &V4, &[], 0);
    assert_eq!(datapath.run("from_network", &frame).verdict, PASS);
    // The node does not balance single packets.
    datapath.set_config(&config());
    for program in ["from_network", "from_pods"] {
        assert_eq!(datapath.run(program, &frame).verdict, PASS, "{program}");
    }
    assert_eq!(datapath.all_drops(), vec![]);
}

#[test]
fn answers_to_connections_of_this_node_are_its_own_also_at_the_number_of_a_node_port() {
    let datapath = balancing();
    for family in [V4, V6] {
        open(&datapath, &family, &family.backends, 0);
        let verdict = |flags: u8| {
            let frame = ethernet(&segment(&family, family.node, flags));
            datapath.run("from_network", &frame).verdict
        };
        // From another port, because it opens a session.
        let moved = edited(segment(&family, family.node, ACK), family.header, &[9]);
        let outcome = datapath.run("from_network", &ethernet(&moved));
        assert_eq!(
            outcome.verdict, REDIRECT,
            "a client that came by another node"
        );
        assert_eq!(verdict(SYN | ACK), PASS);
        assert_eq!(verdict(ACK), PASS);
        assert_eq!(verdict(SYN), REDIRECT, "a client");
    }
}

#[test]
fn strict_mode_lets_the_outside_reach_a_service_that_this_host_backs() {
    let datapath = balancing();
    datapath.set_config(&NodeConfig {
        flags: CONFIG_BALANCE | CONFIG_STRICT,
        ..config()
    });
    datapath.set_mesh(addr("10.0.0.0"), 104, MESH_PODS);
    datapath.set_mesh(addr("fd10::"), 16, MESH_PODS);
    for (family, first) in [(V4, "10.1.0.0"), (V6, "fd10:0:0:1::")] {
        open(&datapath, &family, &[family.node], 0);
        let request = segment(&family, family.node, SYN);
        let (source, chosen, _) = translated(&datapath, &request, UNDERLAY);
        assert_eq!((source, chosen), (ip(first), ip(family.node)));
    }
}

#[test]
fn without_a_backend_a_packet_for_an_address_of_nobody_is_dropped_and_counted() {
    let datapath = balancing();
    open(&datapath, &V4, &[], OUTSIDE_FOREIGN);
    let frame = ethernet(&segment(&V4, V4.service, SYN));
    assert_eq!(datapath.run("from_network", &frame).verdict, REDIRECT);
    let context = Context {
        came_in_on: UNDERLAY,
        ..Context::default()
    };
    assert_eq!(datapath.run_with("to_pods", &frame, context).verdict, DROP);
    assert_eq!(datapath.drops(DropReason::NoBackend), 1);
}

#[test]
fn pods_of_other_nodes_take_clients_for_a_node_also_with_direct_routing() {
    let datapath = datapath();
    datapath.set_config(&NodeConfig {
        flags: CONFIG_POLICY,
        ..config()
    });
    datapath.set_policed(POD, POLICED_INGRESS);
    for (allowed, verdict) in [(IDENTITY_HEALTH, DROP), (IDENTITY_REMOTE_NODE, REDIRECT)] {
        datapath.allow(&PolicyKey {
            prefix_len_bits: POLICY_BASE_BITS,
            own: POD,
            other: allowed,
            direction: DIRECTION_INGRESS,
            protocol: 0,
            port_be: [0; 2],
        });
        // An address of another node, which stands for clients there.
        for (family, client) in [(V4, "10.5.0.2"), (V6, "fd10:0:0:5::2")] {
            datapath.set_ipcache(addr(client), 128, IDENTITY_HEALTH, 5);
            let request = segment_of(&family, client, family.backends[0], &tcp(SYN, b""));
            let outcome = datapath.run("from_network", &ethernet(&request));
            assert_eq!(outcome.verdict, verdict, "{client}, {allowed} is allowed");
        }
    }
}

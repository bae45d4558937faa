//! Direct server return: on the node that selects, in tc and XDP, and on the backend's node.

use clustermesh_ebpf::Features;
use clustermesh_ebpf_abi::{
    CONFIG_DSR, CONNECTION_DSR, DSR_MAC_PREFIX, IDENTITY_WORLD, NODE_CLEAR_REFUSED, NODE_ENCRYPTED,
    NODE_MACHINE, NODE_PRESENT, NODE_WITHHELD, NodeValue, OUTSIDE_DSR, OUTSIDE_RESTRICTED,
};

use super::{V4, V6, *};
use crate::support::bpf::Outcome;
use crate::support::net::{self, Namespaces};
use crate::support::packet::{FRAGMENT, ICMP, ICMPV6, fold, sum, tunnelled};

const DSR: u32 = OUTSIDE_FOREIGN | OUTSIDE_DSR;
/// The other node.
const OTHER: &str = "192.168.2.1";
/// Offset of the inner frame in a tunnel packet over IPv4.
const INNER: usize = 50;
const XDP_PASS: i32 = 2;
const XDP_TX: i32 = 3;

/// A node whose service has the backend with that index: 0 is its own, 1 is on another node of its cluster.
fn serving(family: &Family, backend: usize) -> Datapath {
    let datapath = datapath();
    datapath.set_config(&NodeConfig {
        flags: CONFIG_BALANCE | CONFIG_DSR | CONFIG_POLICY,
        ..config()
    });
    datapath.set_node(2, &node(OTHER, 1, NODE_PRESENT));
    open(&datapath, family, &[family.backends[backend]], DSR);
    datapath
}

fn naming(backend: &str, port: u16) -> Vec<u8> {
    [
        &DSR_MAC_PREFIX[..],
        &port.to_be_bytes(),
        &addr(backend)[8..],
    ]
    .concat()
}

/// Whether tc sends the packet unchanged to that backend's node.
fn is_dispatched(datapath: &Datapath, packet: &[u8], backend: &str) -> bool {
    let frame = ethernet(packet);
    let outcome = datapath.run("from_network", &frame);
    let inner = edited(frame, 0, &naming(backend, BACKEND_PORT));
    outcome.verdict == REDIRECT
        && outcome.packet.ends_with(&inner)
        && verified(&outcome.packet[14..]).1 == ip(OTHER)
}

/// Takes a packet of the other node as far towards the pod as it gets.
fn received(datapath: &Datapath, packet: &[u8], named: &[u8]) -> Outcome {
    let frame = edited(
        tunnelled(OTHER, V4.node, IDENTITY_WORLD, packet),
        INNER,
        named,
    );
    let mut outcome = datapath.run("from_network", &frame);
    for program in ["to_pods", "from_host"] {
        if outcome.verdict != DROP {
            let context = Context {
                came_in_on: UNDERLAY,
                mark: outcome.mark,
                ..Context::default()
            };
            outcome = datapath.run_with(program, &outcome.packet, context);
        }
    }
    outcome
}

/// A router's "packet too big" about a reply of the service.
fn too_big(family: &Family) -> Vec<u8> {
    let quoted = packet(family.service, family.client, TCP, &udp(80, 1_000, b""));
    if family.header == V4.header {
        let error = [&[3, 4, 0, 0, 0, 0, 5, 0][..], &quoted].concat();
        let checksum = !fold(sum(&error, 0));
        return packet(
            "198.51.100.1",
            family.service,
            ICMP,
            &edited(error, 2, &checksum.to_be_bytes()),
        );
    }
    let error = [&[2, 0, 0, 0, 0, 0, 5, 0][..], &quoted].concat();
    let mut error = packet("2001:db8:1::1", family.service, ICMPV6, &error);
    fix_transport(&mut error, family.header, 2);
    error
}

fn fragments(family: &Family) -> [Vec<u8>; 2] {
    let datagram = udp(1_000, 80, &[7; 24]);
    [
        (&datagram[..16], [0x20, 0], 1),
        (&datagram[16..], [0, 2], 16),
    ]
    .map(|(part, of_v4, of_v6)| {
        if family.header == V6.header {
            let payload = [&[UDP, 0, 0, of_v6, 0, 0, 0, 9][..], part].concat();
            return packet(family.client, family.service, FRAGMENT, &payload);
        }
        let mut fragment = edited(packet(family.client, family.service, UDP, part), 6, &of_v4);
        fix_v4(&mut fragment);
        fragment
    })
}

#[test]
fn a_node_that_has_not_seen_a_flow_dispatches_its_errors_segments_and_fragments() {
    for family in [V4, V6] {
        let (datapath, [local, remote]) = (serving(&family, 1), family.backends);
        let [syn, ack] = [SYN, ACK].map(|flags| segment(&family, family.service, flags));
        for packet in [too_big(&family), ack.clone()]
            .iter()
            .chain(&fragments(&family))
        {
            assert!(is_dispatched(&datapath, packet, remote), "{packet:x?}");
        }
        let large = segment_of(
            &family,
            family.client,
            family.service,
            &tcp(ACK, &[0; MTU as usize]),
        );
        let (_, to, _, error) =
            verified(&datapath.run("from_network", &ethernet(&large)).packet[14..]);
        assert_eq!((to, ports(&error[4..])[1]), (ip(family.client), MTU));

        // The connection keeps its backend. The next one gets the new backend, which sees the client, too.
        open(&datapath, &family, &[local], DSR);
        assert!(is_dispatched(&datapath, &ack, remote));
        let (source, chosen, _) = translated(&datapath, &syn, UNDERLAY);
        assert_eq!((source, chosen), (ip(family.client), ip(local)));
        open(&datapath, &family, &[remote], DSR);
        assert!(!is_dispatched(&datapath, &ack, remote));
    }
}

#[test]
fn a_flow_notices_in_its_next_second_that_its_frontend_has_changed() {
    let (datapath, remote) = (serving(&V4, 1), V4.backends[1]);
    let ack = segment(&V4, V4.node, ACK);
    assert!(is_dispatched(&datapath, &ack, remote));
    open(&datapath, &V4, &[remote], OUTSIDE_FOREIGN);
    let [of_client, _] = keys(&V4, (ip(V4.router), 0));
    let key = ConnectionKey {
        kind: CONNECTION_DSR,
        ..of_client
    };
    let mut entry = datapath.connection("CONNECTIONS", &key).expect("an entry");
    entry.seen_seconds -= 2;
    datapath.set_connection("CONNECTIONS", &key, &entry);
    assert!(!is_dispatched(&datapath, &ack, remote));
}

#[test]
fn other_clusters_vms_and_clients_in_the_mesh_get_snat() {
    let (datapath, remote) = (serving(&V4, 1), V4.backends[1]);
    for (cluster, flags, client) in [
        (2, 0, V4.client),
        (1, NODE_MACHINE, V4.client),
        (1, 0, "10.3.0.1"),
    ] {
        datapath.set_node(2, &node(OTHER, cluster, NODE_PRESENT | flags));
        let request = segment_of(&V4, client, V4.service, &tcp(SYN, b""));
        assert!(!is_dispatched(&datapath, &request, remote));
        assert_eq!(translated(&datapath, &request, UNDERLAY).0, ip(V4.router));
    }
    open(&datapath, &V4, &[remote], DSR | OUTSIDE_RESTRICTED);
    assert!(!is_dispatched(
        &datapath,
        &segment(&V4, V4.service, SYN),
        remote
    ));
}

#[test]
fn the_named_backend_sees_the_client_and_answers_as_the_service() {
    for family in [V4, V6] {
        let (datapath, local) = (serving(&family, 0), family.backends[0]);
        let requests = [segment(&family, family.service, SYN), too_big(&family)];
        for packet in requests.iter().chain(&fragments(&family)) {
            let outcome = received(&datapath, packet, &naming(local, BACKEND_PORT));
            assert_eq!(outcome.packet[..6], POD_MAC, "{:?}", datapath.all_drops());
            if requests.contains(packet) {
                let (source, destination, ..) = verified(&outcome.packet[14..]);
                assert_eq!((source, destination), (ip(family.client), ip(local)));
            }
        }
        let reply = datapath.run(
            "from_pods",
            &answer(&family, local, ip(family.client), 1_000),
        );
        let (source, _, _, payload) = verified(&reply.packet[14..]);
        assert_eq!((source, ports(&payload)), (ip(family.service), [80, 1_000]));
    }
}

#[test]
fn the_backends_node_checks_sender_client_backend_and_policies() {
    let (datapath, local) = (serving(&V4, 0), V4.backends[0]);
    let refused = |client, destination, port, reason| {
        let before = datapath.drops(reason);
        let request = segment_of(&V4, client, destination, &tcp(SYN, b""));
        assert_eq!(
            received(&datapath, &request, &naming(local, port)).verdict,
            DROP,
            "{reason:?}"
        );
        assert_eq!(
            datapath.drops(reason),
            before + 1,
            "{reason:?}: {:?}",
            datapath.all_drops()
        );
    };
    refused(V4.client, V4.service, 22, DropReason::NoBackend);
    refused(V4.client, "10.3.0.1", BACKEND_PORT, DropReason::NoBackend);
    refused(V4.client, local, BACKEND_PORT, DropReason::TunnelNotHere);
    refused(V4.router, V4.service, BACKEND_PORT, DropReason::NoBackend);
    refused(
        "10.3.0.1",
        V4.service,
        BACKEND_PORT,
        DropReason::TunnelForgedSource,
    );
    datapath.set_policed(POD, POLICED_INGRESS);
    for (cluster, flags, reason) in [
        (2, 0, DropReason::TunnelForgedSource),
        (1, NODE_MACHINE, DropReason::TunnelForgedSource),
        (1, NODE_CLEAR_REFUSED, DropReason::ClearReceived),
        (1, 0, DropReason::PolicyDenied),
    ] {
        datapath.set_node(2, &node(OTHER, cluster, NODE_PRESENT | flags));
        refused(V4.client, V4.service, BACKEND_PORT, reason);
    }
    open(&datapath, &V4, &[local], DSR | OUTSIDE_RESTRICTED);
    refused(V4.client, V4.service, BACKEND_PORT, DropReason::SourceRange);

    // In SNAT mode, no other node may vouch for an external client.
    open(&datapath, &V4, &[local], OUTSIDE_FOREIGN);
    datapath.set_config(&NodeConfig {
        flags: CONFIG_BALANCE,
        ..config()
    });
    refused(
        V4.client,
        V4.service,
        BACKEND_PORT,
        DropReason::TunnelNotHere,
    );
}

/// A namespace whose `eth0` leads to the other node.
fn with_routes(namespaces: &mut Namespaces) -> String {
    let netns = namespaces.add("xdp");
    for line in [
        "link add eth0 up type veth peer name far",
        "link set far up",
    ] {
        net::ip(&format!("-n {netns} {line}"));
    }
    for (version, other) in [(4, OTHER), (6, "fd00::2")] {
        net::sysctl(
            &netns,
            &format!("net/ipv{version}/conf/all/forwarding"),
            "1",
        );
        net::ip(&format!("-n {netns} route add {other} dev eth0"));
        net::ip(&format!(
            "-n {netns} neighbour add {other} lladdr 2:2:2:2:2:2 dev eth0"
        ));
    }
    netns
}

#[test]
fn xdp_sends_the_same_packets_as_tc_and_passes_the_rest() {
    if !Features::probe().closed_vxlan {
        eprintln!("NOT TESTED: older kernels run XDP programs only for the loopback device");
        return;
    }
    let mut namespaces = Namespaces::new();
    let netns = with_routes(&mut namespaces);
    let (ifindex, mac) = net::device(&netns, "eth0");
    for family in [V4, V6] {
        let datapath = serving(&family, 1);
        let backends: Vec<_> = (0..9)
            .map(|n| format!("{}{n}", family.backends[1]))
            .collect();
        open(
            &datapath,
            &family,
            &Vec::from_iter(backends.iter().map(String::as_str)),
            DSR,
        );
        let run = |packet: &[u8], to: [u8; 6]| {
            let frame = edited(ethernet(packet), 0, &to);
            let outcome = net::inside(&netns, || datapath.run_xdp(&frame, ifindex));
            assert!(
                outcome.verdict == XDP_TX
                    || (outcome.verdict == XDP_PASS && outcome.packet == frame)
            );
            (outcome.verdict == XDP_TX).then_some(outcome.packet)
        };
        let syn = segment(&family, family.service, SYN);
        for (other, port_at) in [(OTHER, 34), ("fd00::2", 54)] {
            datapath.set_node(2, &node(other, 1, NODE_PRESENT));
            let sent = run(&syn, mac).expect("XDP sends it");
            let of_tc = datapath.run("from_network", &ethernet(&syn)).packet;
            // The kernel writes tc's link addresses later, and has its own hash for the source port.
            let of_tc = edited(of_tc, 0, &[[2; 6], mac].concat());
            assert_eq!(sent, edited(of_tc, port_at, &sent[port_at..port_at + 2]));
        }
        assert_eq!(run(&syn, [2; 6]), None);
        let large = segment_of(
            &family,
            family.client,
            family.service,
            &tcp(ACK, &[0; MTU as usize]),
        );
        let others = [
            large,
            too_big(&family),
            segment(&family, family.router, SYN),
        ];
        for packet in others.iter().chain(&fragments(&family)) {
            assert_eq!(run(packet, mac), None);
        }
        for length in 1..syn.len() {
            assert_eq!(run(&syn[..length], mac), None);
        }
        for flags in [NODE_ENCRYPTED, NODE_WITHHELD] {
            datapath.set_node(2, &node(OTHER, 1, NODE_PRESENT | flags));
            assert_eq!(run(&syn, mac), None);
        }
    }
}

#[test]
#[expect(
    clippy::disallowed_methods,
    reason = "the programs forget a next hop with the kernel's next tick"
)]
fn tc_and_xdp_follow_a_changed_neighbour_after_one_tick() {
    let mut namespaces = Namespaces::new();
    let netns = with_routes(&mut namespaces);
    let (ifindex, mac) = net::device(&netns, "eth0");
    let datapath = serving(&V4, 1);
    let other = NodeValue {
        egress_ifindex: ifindex,
        ..node(OTHER, 1, NODE_PRESENT)
    };
    datapath.set_node(2, &other);
    let frame = ethernet(&segment(&V4, V4.service, ACK));
    let for_device = edited(frame.clone(), 0, &mac);
    // The loopback device, on which tc runs here, has no address. XDP needs a newer kernel.
    for is_xdp in [false, Features::probe().closed_vxlan] {
        for last in [4, 6] {
            net::ip(&format!(
                "-n {netns} neighbour replace {OTHER} lladdr 2:2:2:2:2:{last} dev eth0"
            ));
            std::thread::sleep(std::time::Duration::from_millis(30));
            let send = || {
                if is_xdp {
                    datapath.run_xdp(&for_device, ifindex)
                } else {
                    datapath.run("from_network", &frame)
                }
            };
            // tc leaves the first packet of each tick to the kernel.
            let addressed = net::inside(&netns, || {
                let mut sent = (0..1_000).map(|_| send().packet);
                sent.find(|packet| packet[..6] != frame[..6])
            });
            let addressed = addressed.expect("a packet with its next hop");
            assert_eq!(addressed[..12], [[2, 2, 2, 2, 2, last], mac].concat());
        }
    }
}

#[test]
fn xdp_leaves_a_packet_to_tc_now_and_then_so_that_a_stale_neighbour_is_probed() {
    if !Features::probe().closed_vxlan {
        eprintln!("NOT TESTED: older kernels run XDP programs only for the loopback device");
        return;
    }
    let mut namespaces = Namespaces::new();
    let netns = with_routes(&mut namespaces);
    let (ifindex, mac) = net::device(&netns, "eth0");
    let datapath = serving(&V4, 1);
    let frame = edited(ethernet(&segment(&V4, V4.service, ACK)), 0, &mac);
    let (sent, next) = net::inside(&netns, || {
        let verdict = || datapath.run_xdp(&frame, ifindex).verdict;
        let packets = (0..20_000_000).map(|_| verdict());
        (packets.take_while(|is| *is == XDP_TX).count(), verdict())
    });
    assert!((1_000..20_000_000).contains(&sent), "{sent}");
    assert_eq!(next, XDP_TX);
}

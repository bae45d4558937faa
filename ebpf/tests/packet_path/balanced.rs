//! Real traffic for a service: from outside by a port of node 1, and from a pod, to pods of both nodes.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use clustermesh_ebpf_abi::{
    FRONTEND_HERE, FrontendKey, OUTSIDE_FOREIGN, OUTSIDE_LOCAL, TrafficPath,
};

use crate::support::bpf::mapped;
use crate::support::net::{Namespaces, check, inside, sysctl};
use crate::support::node::{Node, in_cidr, underlay};
use crate::support::packet::{TCP, UDP, ip};
use crate::support::tcp::{accept, transfer_to};
use crate::tunnel::pair;

/// Enough for offloaded packets and a grown window.
const TRANSFER_BYTES: usize = 8 << 20;
const PATIENCE: Duration = Duration::from_secs(60);
const NODE_PORT: u16 = 30_080;
const BACKEND_PORT: u16 = 8_080;

/// Two nodes, and a client beyond them that knows only node 1.
struct World {
    _namespaces: Namespaces,
    a: Node,
    b: Node,
    client: String,
    v6: bool,
}

fn frontend(address: IpAddr, port: u16, protocol: u8) -> FrontendKey {
    FrontendKey {
        address: mapped(address),
        port_be: port.to_be_bytes(),
        protocol,
        reserved: 0,
    }
}

impl World {
    fn new() -> Self {
        let (namespaces, mut a, b) = pair(false, false);
        a.balance();
        let client = a.host.replace("node1", "router");
        let world = Self {
            _namespaces: namespaces,
            a,
            b,
            client,
            v6: false,
        };
        world.open(0);
        world
    }

    /// From now on all is of that family.
    fn turn(&mut self, v6: bool) {
        self.v6 = v6;
        self.open(0);
    }

    /// Leads node port and virtual address to the service. `flags` are `OUTSIDE_*` bits of the port.
    fn open(&self, flags: u32) {
        let router = mapped(in_cidr(1, 1, self.v6));
        let maps = &self.a.datapath;
        for protocol in [TCP, UDP] {
            let service = self.service(protocol);
            let port = frontend(self.entrance().ip(), NODE_PORT, protocol);
            maps.set_outside(&port, &service, router, flags);
            maps.set_outside(&service, &service, router, OUTSIDE_FOREIGN);
        }
    }

    fn virtual_address(&self) -> SocketAddr {
        SocketAddr::new(ip(if self.v6 { "fd60::7" } else { "10.96.0.7" }), 80)
    }

    fn service(&self, protocol: u8) -> FrontendKey {
        frontend(self.virtual_address().ip(), 80, protocol)
    }

    fn entrance(&self) -> SocketAddr {
        SocketAddr::new(underlay(1, self.v6), NODE_PORT)
    }

    /// Address at which the pod of node `n` listens.
    fn backend(&self, n: u8) -> SocketAddr {
        SocketAddr::new(in_cidr(n, 4, self.v6), BACKEND_PORT)
    }

    /// From now on the pod of node `n` is the only backend.
    fn lead_to(&self, n: u8) {
        for protocol in [TCP, UDP] {
            let backends = [(mapped(self.backend(n).ip()), BACKEND_PORT)];
            let list_id = u32::from(n) * 100 + u32::from(protocol);
            self.a
                .datapath
                .set_service(&self.service(protocol), list_id, &backends);
        }
    }

    fn pod(&self, n: u8) -> &str {
        if n == 1 { &self.a.pod } else { &self.b.pod }
    }

    fn listen(&self, n: u8) -> TcpListener {
        inside(self.pod(n), || TcpListener::bind(self.backend(n))).expect("bind")
    }

    fn connect(&self, from: &str, to: SocketAddr) -> std::io::Result<TcpStream> {
        inside(from, || TcpStream::connect_timeout(&to, PATIENCE))
    }

    fn drops(&self) -> String {
        let [a, b] = [&self.a, &self.b].map(|node| node.datapath.all_drops());
        format!("drops {a:?} {b:?}")
    }
}

#[test]
fn a_client_outside_reaches_pods_of_this_and_of_another_node() {
    let mut world = World::new();
    for v6 in [false, true] {
        world.turn(v6);
        for n in [1, 2] {
            world.lead_to(n);
            let listener = world.listen(n);
            transfer_to(&world.client, &listener, world.entrance(), TRANSFER_BYTES).unwrap_or_else(
                |error| panic!("to the pod of node {n}: {error}; {}", world.drops()),
            );
        }
        assert!(world.a.datapath.traffic(TrafficPath::TunnelOut).bytes > TRANSFER_BYTES as u64);
        assert_eq!(world.drops(), "drops [] []");
    }
}

#[test]
fn a_pod_reaches_virtual_addresses_and_node_ports_by_single_packets() {
    let mut world = World::new();
    for v6 in [false, true] {
        world.turn(v6);
        world.lead_to(2);
        let listener = world.listen(2);
        for target in [world.virtual_address(), world.entrance()] {
            transfer_to(&world.a.pod, &listener, target, TRANSFER_BYTES)
                .unwrap_or_else(|error| panic!("to {target}: {error}; {}", world.drops()));
        }
        assert_eq!(world.drops(), "drops [] []");
    }
}

#[test]
fn the_host_itself_backs_a_service_for_clients_outside_and_for_pods() {
    let mut world = World::new();
    for v6 in [false, true] {
        world.turn(v6);
        let host = SocketAddr::new(underlay(1, v6), BACKEND_PORT);
        let backends = [(mapped(host.ip()), BACKEND_PORT)];
        world
            .a
            .datapath
            .set_service(&world.service(TCP), 9, &backends);
        let listener = inside(&world.a.host, || TcpListener::bind(host)).expect("bind");
        for (client, target) in [
            (&world.client, world.entrance()),
            (&world.a.pod, world.virtual_address()),
            (&world.b.pod, world.entrance()),
        ] {
            transfer_to(client, &listener, target, TRANSFER_BYTES)
                .unwrap_or_else(|error| panic!("{client} to {target}: {error}; {}", world.drops()));
        }
        assert_eq!(world.drops(), "drops [] []");
    }
}

#[test]
fn a_pod_reaches_a_backend_outside_the_mesh_by_single_packets() {
    const RULES: &str = "table inet out { chain nat { type nat hook postrouting priority 100; \
                         ip saddr 10.1.0.0/24 masquerade; ip6 saddr fd10:0:0:1::/64 masquerade; }; }";
    let mut world = World::new();
    check(&world.a.host, "nft", &[RULES]);
    for v6 in [false, true] {
        world.turn(v6);
        let outside = if v6 {
            "fd00:0:0:1::fe"
        } else {
            "192.168.1.254"
        };
        let outside = SocketAddr::new(ip(outside), BACKEND_PORT);
        let backends = [(mapped(outside.ip()), BACKEND_PORT)];
        let service = world.service(TCP);
        world.a.datapath.set_service(&service, 9, &backends);
        let listener = inside(&world.client, || TcpListener::bind(outside)).expect("bind");
        let target = world.virtual_address();
        transfer_to(&world.a.pod, &listener, target, TRANSFER_BYTES)
            .unwrap_or_else(|error| panic!("{target}: {error}; {}", world.drops()));
        assert_eq!(world.drops(), "drops [] []");
    }
}

#[test]
fn backends_of_this_node_see_the_clients_own_address() {
    let mut world = World::new();
    for v6 in [false, true] {
        world.turn(v6);
        world.open(OUTSIDE_LOCAL);
        let local = FrontendKey {
            reserved: FRONTEND_HERE,
            ..world.service(TCP)
        };
        let backends = [(mapped(world.backend(1).ip()), BACKEND_PORT)];
        world.a.datapath.set_service(&local, 9, &backends);
        let listener = world.listen(1);
        for from in [&world.client, &world.b.host] {
            let mut client = world
                .connect(from, world.entrance())
                .unwrap_or_else(|error| panic!("{from}: {error}; {}", world.drops()));
            let mut server = accept(&listener).expect("accept");
            assert_eq!(
                server.peer_addr().expect("peer"),
                client.local_addr().expect("own")
            );
            talks(&mut client, &mut server);
        }
    }
}

#[test]
fn the_host_as_a_local_backend_sees_the_clients_own_address() {
    let mut world = World::new();
    sysctl(&world.a.host, "net/ipv4/conf/cm_host/rp_filter", "2");
    // At the node port, the backend is its own frontend.
    for (v6, port) in [
        (false, BACKEND_PORT),
        (true, BACKEND_PORT),
        (false, NODE_PORT),
    ] {
        world.turn(v6);
        world.open(OUTSIDE_LOCAL);
        let host = SocketAddr::new(underlay(1, v6), port);
        for protocol in [TCP, UDP] {
            let local = FrontendKey {
                reserved: FRONTEND_HERE,
                ..world.service(protocol)
            };
            let backends = [(mapped(host.ip()), port)];
            world
                .a
                .datapath
                .set_service(&local, protocol.into(), &backends);
        }
        let listener = inside(&world.a.host, || TcpListener::bind(host)).expect("bind");
        for from in [&world.client, &world.b.host] {
            let mut client = world
                .connect(from, world.entrance())
                .unwrap_or_else(|error| panic!("{from} to {host}: {error}; {}", world.drops()));
            let mut server = accept(&listener).expect("accept");
            assert_eq!(
                server.peer_addr().expect("peer"),
                client.local_addr().expect("own")
            );
            talks(&mut client, &mut server);
        }
        for from in [&world.client, &world.b.pod] {
            transfer_to(from, &listener, world.entrance(), TRANSFER_BYTES)
                .unwrap_or_else(|error| panic!("{from} to {host}: {error}; {}", world.drops()));
        }

        let any = if v6 { "[::]:0" } else { "0.0.0.0:0" };
        let client = inside(&world.client, || UdpSocket::bind(any)).expect("bind");
        client.set_read_timeout(Some(PATIENCE)).expect("timeout");
        client.connect(world.entrance()).expect("connect");
        client.send(b"anybody?").expect("send");
        let error = client.recv(&mut [0; 16]).expect_err("nobody listens");
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{host}");
        let server = inside(&world.a.host, || UdpSocket::bind(host)).expect("bind");
        server.set_read_timeout(Some(PATIENCE)).expect("timeout");
        // Fragments through the service. Then the same port of the client asks the backend directly.
        for (target, bytes) in [(world.entrance(), 5_000), (host, 5)] {
            let mut buffer = vec![7; bytes];
            client.connect(target).expect("connect");
            client.send(&buffer).expect("send");
            let own = client.local_addr().expect("own");
            assert_eq!(
                server.recv_from(&mut buffer).ok(),
                Some((bytes, own)),
                "{target}"
            );
            server.send_to(&buffer, own).expect("answer");
            assert_eq!(client.recv(&mut buffer).ok(), Some(bytes), "{target}");
        }
    }
}

/// Calls `check` with a UDP socket that is connected to the NodePort, and the number of the backend's node.
fn with_each_udp_client(check: impl Fn(&World, &UdpSocket, u8, &str)) {
    let mut world = World::new();
    sysctl(&world.a.host, "net/ipv4/conf/cm_host/accept_local", "1");
    for v6 in [false, true] {
        world.turn(v6);
        let local = FrontendKey {
            reserved: FRONTEND_HERE,
            ..world.service(UDP)
        };
        let backends = [(mapped(world.backend(1).ip()), BACKEND_PORT)];
        world.a.datapath.set_service(&local, 9, &backends);
        for (from, flags, n) in [
            (&world.client, 0, 1),
            (&world.client, 0, 2),
            (&world.a.pod, 0, 2),
            (&world.client, OUTSIDE_LOCAL, 1),
            (&world.b.host, OUTSIDE_LOCAL, 1),
        ] {
            world.open(flags);
            world.lead_to(n);
            let any = if v6 { "[::]:0" } else { "0.0.0.0:0" };
            let client = inside(from, || UdpSocket::bind(any)).expect("bind");
            client.set_read_timeout(Some(PATIENCE)).expect("timeout");
            client.connect(world.entrance()).expect("connect");
            check(
                &world,
                &client,
                n,
                &format!("from {from} to {}, flags {flags}", world.backend(n)),
            );
        }
    }
}

#[test]
fn fragments_reach_the_backend_and_the_client() {
    const RESEND_AFTER: Duration = Duration::from_millis(100);
    with_each_udp_client(|world, client, n, case| {
        let server = inside(world.pod(n), || UdpSocket::bind(world.backend(n))).expect("bind");
        server
            .set_read_timeout(Some(RESEND_AFTER))
            .expect("timeout");
        let (sent, mut buffer) = (Vec::from_iter((0..=250_u8).cycle().take(5_000)), [0; 6_000]);
        // An IPv6 client must first learn the MTU of the tunnel from an ICMP error, which also fails one call.
        let received = (0..PATIENCE.as_millis() / RESEND_AFTER.as_millis()).find_map(|_| {
            client.send(&sent).ok()?;
            server.recv_from(&mut buffer).ok()
        });
        let (length, from) = received.unwrap_or_else(|| panic!("{case}: {}", world.drops()));
        assert_eq!(buffer[..length], sent, "{case}");
        client.take_error().expect("the socket's error");
        server.send_to(&sent, from).expect("answer");
        let length = client
            .recv(&mut buffer)
            .unwrap_or_else(|error| panic!("{case}: {error}; {}", world.drops()));
        assert_eq!(buffer[..length], sent, "{case}");
    });
}

#[test]
fn a_client_learns_that_the_backends_port_is_closed() {
    with_each_udp_client(|world, client, n, case| {
        for family in ["ipv4/icmp_ratelimit", "ipv6/icmp/ratelimit"] {
            sysctl(world.pod(n), &format!("net/{family}"), "0");
        }
        client.send(b"anybody?").expect("send");
        let error = client.recv(&mut [0; 16]).expect_err("nobody listens");
        assert_eq!(
            error.kind(),
            ErrorKind::ConnectionRefused,
            "{case}: {}",
            world.drops()
        );
    });
}

#[test]
fn a_backend_learns_that_the_clients_port_is_closed() {
    let mut world = World::new();
    for (v6, n) in [(false, 1), (false, 2), (true, 1), (true, 2)] {
        world.turn(v6);
        world.lead_to(n);
        let server = inside(world.pod(n), || UdpSocket::bind(world.backend(n))).expect("bind");
        server.set_read_timeout(Some(PATIENCE)).expect("timeout");
        let any = if v6 { "[::]:0" } else { "0.0.0.0:0" };
        let client = inside(&world.client, || UdpSocket::bind(any)).expect("bind");
        client.send_to(b"question", world.entrance()).expect("send");
        // Not `drop`: a process that another test is starting would keep the port open.
        client.connect((world.entrance().ip(), 9)).expect("connect");
        let (_, from) = server.recv_from(&mut [0; 16]).expect("the question");
        server.connect(from).expect("connect");
        server.send(b"answer").expect("send");
        let error = server.recv(&mut [0; 16]).expect_err("nobody listens");
        assert_eq!(
            error.kind(),
            ErrorKind::ConnectionRefused,
            "{from}, node {n}: {}",
            world.drops()
        );
    }
}

#[test]
fn datagrams_are_answered_from_the_address_that_the_client_named() {
    let world = World::new();
    for n in [1, 2] {
        world.lead_to(n);
        let server = inside(world.pod(n), || UdpSocket::bind(world.backend(n))).expect("bind");
        let client = inside(&world.client, || UdpSocket::bind("0.0.0.0:0")).expect("bind");
        for socket in [&server, &client] {
            socket.set_read_timeout(Some(PATIENCE)).expect("timeout");
        }
        // A connected socket takes answers of that address only.
        client.connect(world.entrance()).expect("connect");
        let mut buffer = [0; 16];
        for question in [&b"one"[..], b"two"] {
            client.send(question).expect("send");
            let (length, from) = server
                .recv_from(&mut buffer)
                .unwrap_or_else(|error| panic!("node {n}: {error}; {}", world.drops()));
            assert_eq!(&buffer[..length], question);
            assert_eq!(from.ip(), in_cidr(1, 1, false));
            server.send_to(b"answer", from).expect("answer");
            let length = client
                .recv(&mut buffer)
                .unwrap_or_else(|error| panic!("from node {n}: {error}; {}", world.drops()));
            assert_eq!(&buffer[..length], b"answer");
        }
    }
}

fn talks(client: &mut TcpStream, server: &mut TcpStream) {
    let mut buffer = [0; 4];
    for stream in [&*client, &*server] {
        stream.set_read_timeout(Some(PATIENCE)).expect("timeout");
    }
    client.write_all(b"ping").expect("write");
    server.read_exact(&mut buffer).expect("read");
    server.write_all(&buffer).expect("write");
    client.read_exact(&mut buffer).expect("read");
    assert_eq!(&buffer, b"ping");
}

#[test]
fn open_connections_keep_their_backend_and_new_ones_get_another() {
    let world = World::new();
    let connect = || world.connect(&world.client, world.entrance());
    let listeners = [1, 2].map(|n| world.listen(n));
    world.lead_to(2);
    let mut old = connect().expect("connect");
    let mut old_server = accept(&listeners[1]).expect("accept");
    talks(&mut old, &mut old_server);
    world.lead_to(1);
    let mut new = connect().expect("connect");
    let mut new_server = accept(&listeners[0]).expect("accept");
    talks(&mut new, &mut new_server);
    talks(&mut old, &mut old_server);
    // Without any backend the host refuses.
    world.a.datapath.set_service(&world.service(TCP), 0, &[]);
    let error = connect().expect_err("nobody is there");
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    talks(&mut new, &mut new_server);
}

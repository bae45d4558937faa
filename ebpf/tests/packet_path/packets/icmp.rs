//! ICMP errors: which of them are related to a connection, and that no other message gets their privileges.

use clustermesh_ebpf_abi::{
    CONFIG_EGRESS, CONFIG_EGRESS_FAST, CONFIG_POLICY, CONNECTION_OUTWARDS, ConnectionKey,
    ConnectionValue, DIRECTION_EGRESS, DropReason, EGRESS_OPEN, EGRESS_SERVED, EgressValue,
    IDENTITY_WORLD, InterfaceValue, NODE_GATEWAY, NODE_INDEX_LOCAL, NODE_PRESENT, NODE_STAND_IN,
    NodeConfig, POLICED_EGRESS, POLICED_INGRESS, PolicyKey, TrafficPath,
};

use crate::support::bpf::{Context, Datapath, addr};
use crate::support::packet::{
    FRAGMENT, ICMP, ICMPV6, UDP, ethernet, fix_v4, packet, tunnelled, udp,
};

use super::connections::now_seconds;
use super::fixture::*;
use super::policy::{comes_in, goes_out, passes, policed, port};

/// Addresses and numbers of one IP version.
struct Family {
    pod: &'static str,
    /// Another pod of this node.
    neighbour: &'static str,
    host: &'static str,
    /// Two pods of another node.
    db: &'static str,
    third: &'static str,
    /// Outside the mesh. Policies of egress gateways name the first.
    server: &'static str,
    router: &'static str,
    icmp: u8,
    echo: u8,
    errors: &'static [u8],
}

const FAMILIES: [Family; 2] = [
    Family {
        pod: V4,
        neighbour: "10.1.0.5",
        host: "10.1.0.1",
        db: "10.2.0.9",
        third: "10.2.0.10",
        server: "203.0.113.9",
        router: "198.51.100.1",
        icmp: ICMP,
        echo: 8,
        errors: &[3, 11, 12],
    },
    Family {
        pod: V6,
        neighbour: "fd10:0:0:1::5",
        host: "fd10:0:0:1::1",
        db: "fd10:0:0:2::9",
        third: "fd10:0:0:2::a",
        server: "2001:db8:1::9",
        router: "2001:db8:2::1",
        icmp: ICMPV6,
        echo: 128,
        errors: &[1, 2, 3, 4],
    },
];

impl Family {
    fn message(&self, kind: u8, from: &str, to: &str, quoted: &[u8]) -> Vec<u8> {
        let message = [&[kind, 0, 0, 0, 0, 0, 0, 0], quoted].concat();
        packet(from, to, self.icmp, &message)
    }

    fn error(&self, from: &str, to: &str, quoted: &[u8]) -> Vec<u8> {
        self.message(self.errors[0], from, to, quoted)
    }
}

fn query(from: &str, to: &str) -> Vec<u8> {
    packet(from, to, UDP, &udp(4000, 53, b"query"))
}

fn reply(from: &str, to: &str) -> Vec<u8> {
    packet(from, to, UDP, &udp(53, 4000, b"reply"))
}

/// The pod may send nothing but queries to pods of the other node, and has sent one to `db`.
fn connected() -> Datapath {
    let datapath = policed(POLICED_INGRESS | POLICED_EGRESS);
    datapath.allow(&port(DIRECTION_EGRESS, REMOTE, UDP, 53));
    for f in FAMILIES {
        assert!(goes_out(&datapath, &query(f.pod, f.db)));
    }
    datapath
}

/// Sends the packets of `identity` for both `server` addresses through the gateway `node_index`.
fn set_gateway(datapath: &Datapath, identity: u32, node_index: u32, flags: u32) {
    for f in FAMILIES {
        let value = EgressValue { node_index, flags };
        datapath.set_egress(identity, (addr(f.server), 128), &value);
    }
}

/// The pod leaves through node 2.
fn behind_gateway() -> Datapath {
    let datapath = datapath();
    datapath.set_config(&NodeConfig {
        flags: CONFIG_EGRESS,
        ..config()
    });
    datapath.set_node(2, &node("192.168.2.1", 2, NODE_PRESENT | NODE_GATEWAY));
    set_gateway(&datapath, POD, 2, EGRESS_OPEN);
    datapath
}

#[test]
fn of_all_types_only_errors_are_related_to_a_connection() {
    let datapath = connected();
    for f in FAMILIES {
        for kind in 0..=u8::MAX {
            let sent = f.message(kind, f.pod, f.db, &reply(f.db, f.pod));
            let received = f.message(kind, f.db, f.pod, &query(f.pod, f.db));
            let passed = [goes_out(&datapath, &sent), comes_in(&datapath, &received)];
            assert_eq!(passed, [f.errors.contains(&kind); 2], "{} {kind}", f.pod);
        }
        // The other version's ICMP is just some protocol.
        let icmp = ICMP + ICMPV6 - f.icmp;
        let foreign = Family { icmp, ..f };
        let sent = foreign.message(3, f.pod, f.db, &reply(f.db, f.pod));
        assert!(!goes_out(&datapath, &sent), "{}", f.pod);
    }
}

#[test]
fn a_pod_sends_errors_only_to_the_sender_of_a_packet_for_itself() {
    let datapath = connected();
    for f in FAMILIES {
        let sends = |to, quoted: Vec<u8>| goes_out(&datapath, &f.error(f.pod, to, &quoted));
        assert!(sends(f.db, reply(f.db, f.pod)));
        for to in [f.third, f.server] {
            assert!(!sends(to, reply(f.db, f.pod)), "{to}");
            assert!(!sends(to, reply(to, f.pod)), "{to}");
        }
        assert!(!sends(f.db, reply(f.third, f.pod)));
        assert!(!sends(f.db, reply(f.db, f.neighbour)));
        assert!(!sends(f.db, query(f.pod, f.db)));
    }
}

#[test]
fn a_pod_gets_errors_from_anybody_but_only_about_its_own_packets() {
    let datapath = connected();
    for f in FAMILIES {
        for from in [f.db, f.third] {
            let gets = |quoted: Vec<u8>| comes_in(&datapath, &f.error(from, f.pod, &quoted));
            assert!(gets(query(f.pod, f.db)));
            assert!(!gets(query(f.neighbour, f.db)), "{from}");
            assert!(!gets(query(f.pod, f.third)), "{from}");
            assert!(!gets(reply(f.db, f.pod)), "{from}");
        }
    }
}

#[test]
fn a_quotation_is_read_as_its_receiver_reads_it() {
    let datapath = connected();
    let [v4, v6] = FAMILIES;
    let ports = udp(4000, 53, b"");
    let with_options = |options: &[u8], payload: &[u8]| {
        let quoted = packet(v4.pod, v4.db, UDP, &[options, payload].concat());
        edited(quoted, 0, &[0x47])
    };
    let fragment = |offset: u8| {
        let header = [UDP, 0, 0, offset * 8 + 1, 0, 0, 0, 1];
        packet(v6.pod, v6.db, FRAGMENT, &[&header, &ports[..]].concat())
    };
    let [whole, whole_v6] = [&v4, &v6].map(|f| query(f.pod, f.db));
    for (what, f, quoted, is_related) in [
        ("options", &v4, with_options(&[1; 8], &ports), true),
        (
            "ports in options",
            &v4,
            with_options(&ports, &[1; 8]),
            false,
        ),
        (
            "first fragment",
            &v4,
            edited(whole.clone(), 6, &[0x20, 0]),
            true,
        ),
        (
            "later fragment",
            &v4,
            edited(whole.clone(), 6, &[0, 1]),
            false,
        ),
        ("version", &v4, edited(whole.clone(), 0, &[0x55]), false),
        ("shortest", &v4, whole[..28].to_vec(), true),
        ("cut off", &v4, whole[..22].to_vec(), false),
        ("first fragment", &v6, fragment(0), true),
        ("later fragment", &v6, fragment(1), false),
        ("version", &v6, edited(whole_v6.clone(), 0, &[0x40]), false),
        ("shortest", &v6, whole_v6[..48].to_vec(), true),
        ("cut off", &v6, whole_v6[..42].to_vec(), false),
    ] {
        let passed = comes_in(&datapath, &f.error(f.db, f.pod, &quoted));
        assert_eq!(passed, is_related, "{what}, {}", f.pod);
    }
}

#[test]
fn errors_about_a_ping_are_related_to_it() {
    let datapath = policed(POLICED_INGRESS);
    for f in FAMILIES {
        let ping = |id| packet(f.pod, f.db, f.icmp, &[f.echo, 0, 0, 0, 7, id, 0, 1]);
        assert!(goes_out(&datapath, &ping(1)));
        let gets = |id| comes_in(&datapath, &f.error(f.third, f.pod, &ping(id)));
        assert_eq!([1, 2].map(gets), [true, false], "{}", f.pod);
    }
}

#[test]
fn an_error_in_fragments_lets_in_its_own_fragments_and_no_others() {
    let datapath = connected();
    let [f, _] = FAMILIES;
    let gets = |packet: Vec<u8>, field: [u8; 2]| {
        let mut fragment = edited(packet, 6, &field);
        fix_v4(&mut fragment);
        comes_in(&datapath, &fragment)
    };
    assert!(gets(
        f.error(f.third, f.pod, &query(f.pod, f.db)),
        [0x20, 0]
    ));
    assert!(!gets(packet(f.db, f.pod, UDP, &[0; 8]), [0, 5]));
    assert!(gets(packet(f.third, f.pod, ICMP, &[0; 8]), [0, 5]));
}

#[test]
fn errors_from_a_cluster_with_the_same_pod_range_quote_the_mapped_address() {
    let (own, other, its_node) = ("100.65.0.4", "100.66.0.9", "192.168.7.1");
    let datapath = policed(POLICED_INGRESS);
    datapath.set_node(7, &node(its_node, 2, NODE_PRESENT | NODE_STAND_IN));
    datapath.set_ipcache(addr("100.66.0.0"), 112, REMOTE, 7);
    assert!(goes_out(&datapath, &query(V4, other)));
    let gets = |sender| {
        let error = FAMILIES[0].error(other, own, &query(sender, other));
        let frame = tunnelled(its_node, "192.168.1.1", REMOTE, &error);
        passes(&datapath, "from_network", &frame)
    };
    assert_eq!([own, "100.65.0.5"].map(gets), [true, false]);
}

#[test]
fn a_connection_from_outside_takes_only_its_own_errors_past_the_gateway() {
    let datapath = behind_gateway();
    for f in FAMILIES {
        let value = EgressValue {
            node_index: 2,
            flags: EGRESS_OPEN,
        };
        datapath.set_egress(POD, (addr(f.router), 128), &value);
        let asked = query(f.server, f.pod);
        forwarded(
            &datapath,
            "from_host",
            &ethernet(&asked),
            TrafficPath::Local,
        );
        for (message, path) in [
            (f.error(f.pod, f.server, &asked), TrafficPath::ToHost),
            (f.error(f.pod, f.router, &asked), TrafficPath::TunnelOut),
            (
                f.message(13, f.pod, f.server, &asked),
                TrafficPath::TunnelOut,
            ),
        ] {
            forwarded(&datapath, "from_pod", &ethernet(&message), path);
        }
    }
}

#[test]
fn from_other_outside_addresses_a_gateway_brings_only_errors_about_its_traffic() {
    let datapath = behind_gateway();
    let brought = |inner: &[u8]| tunnelled("192.168.2.1", "192.168.1.1", IDENTITY_WORLD, inner);
    for f in FAMILIES {
        let sent = query(f.pod, f.server);
        let error = brought(&f.error(f.router, f.pod, &sent));
        forwarded(&datapath, "from_network", &error, TrafficPath::TunnelIn);
        for message in [
            f.message(f.echo, f.router, f.pod, &sent),
            f.error(f.router, f.pod, &query(f.pod, f.router)),
            f.error(f.router, f.pod, &query(f.neighbour, f.server)),
        ] {
            let before = datapath.drops(DropReason::TunnelForgedSource);
            datapath.run("from_network", &brought(&message));
            assert_eq!(datapath.drops(DropReason::TunnelForgedSource), before + 1);
        }
    }
}

#[test]
fn a_machines_errors_and_echo_replies_need_a_connection_as_those_of_a_pod() {
    const MACHINE: u32 = POD + 7;
    let datapath = datapath();
    let host_ifindex = 7;
    datapath.set_config(&NodeConfig {
        flags: CONFIG_POLICY | CONFIG_EGRESS,
        host_ifindex,
        ..config()
    });
    let machine = InterfaceValue {
        address_v4: addr(FAMILIES[0].host),
        address_v6: addr(FAMILIES[1].host),
        identity: MACHINE,
        flags: 0,
    };
    datapath.set_interface(host_ifindex, &machine);
    datapath.set_policed(MACHINE, POLICED_INGRESS | POLICED_EGRESS);
    datapath.allow(&PolicyKey {
        own: MACHINE,
        ..port(DIRECTION_EGRESS, REMOTE, UDP, 53)
    });
    set_gateway(
        &datapath,
        REMOTE,
        NODE_INDEX_LOCAL,
        EGRESS_OPEN | EGRESS_SERVED,
    );
    let sends = |packet: Vec<u8>| passes(&datapath, "from_host", &ethernet(&packet));
    let gets = |packet: Vec<u8>| comes_in(&datapath, &packet);
    for f in FAMILIES {
        for is_connected in [false, true] {
            let passed = [
                sends(f.error(f.host, f.db, &reply(f.db, f.host))),
                gets(f.error(f.db, f.host, &query(f.host, f.db))),
            ];
            assert_eq!(passed, [is_connected; 2], "{}", f.host);
            assert!(sends(query(f.host, f.db)));
        }
        assert!(!sends(f.error(f.host, f.third, &reply(f.db, f.host))));
        let echo_reply = if f.icmp == ICMP { 0 } else { 129 };
        assert!(!sends(f.message(echo_reply, f.host, f.db, &[])));
        assert!(!gets(f.message(echo_reply, f.db, f.host, &[])));
        assert!(!sends(f.message(f.echo, f.host, f.server, &[])));
        // As a gateway it refuses a packet that it was to forward.
        assert!(sends(f.error(f.host, f.db, &query(f.db, f.server))));
        assert!(!sends(f.error(f.host, f.third, &query(f.db, f.server))));
        assert!(!sends(f.error(f.host, f.db, &query(f.db, f.router))));
    }
}

#[test]
fn a_gateway_translates_the_errors_of_its_host_and_none_that_it_forwards() {
    let datapath = datapath();
    datapath.set_config(&NodeConfig {
        flags: CONFIG_EGRESS | CONFIG_EGRESS_FAST,
        ..config()
    });
    for (f, gateway) in FAMILIES.into_iter().zip(["192.168.1.1", "fd00::1"]) {
        let key = ConnectionKey {
            source: addr(f.db),
            destination: addr(f.server),
            source_port_be: 4000_u16.to_be_bytes(),
            destination_port_be: 53_u16.to_be_bytes(),
            protocol: UDP,
            kind: CONNECTION_OUTWARDS,
            reserved: [0; 2],
        };
        let value = ConnectionValue {
            tag: key.tag(),
            source: addr(gateway),
            destination: key.destination,
            seen_seconds: now_seconds(),
            ..ConnectionValue::default()
        };
        datapath.set_connection("CONNECTIONS", &key, &value);
        let is_translated = |from, came_in_on| {
            let frame = ethernet(&f.error(from, f.server, &reply(f.server, f.db)));
            let context = Context {
                came_in_on,
                ..Context::default()
            };
            datapath.run_with("to_network", &frame, context).packet != frame
        };
        assert!(is_translated(f.host, 0), "{}", f.host);
        assert!(!is_translated(f.pod, LOOPBACK), "{}", f.pod);
    }
}

//! The small maps of a VM: how they grow, and how they meet pinned maps of a node's size.

use std::fs;
use std::num::NonZero;

use clustermesh_ebpf::abi::{
    BACKENDS_MAX, CONNECTIONS_MAX, ConnectionKey, ConnectionValue, LAYOUT_VERSION, v4_mapped,
};
use clustermesh_ebpf::{Datapath, Maps, Options, VmSizes};

use crate::node::{Node, TCP, UDP, in_node, set_service, tcp_server};
use crate::sockets::connect;

const V4: &str = "10.96.0.1:80";

fn first() -> VmSizes {
    VmSizes::first(NonZero::new(2).unwrap())
}

fn open(node: &Node, sizes: VmSizes) -> Datapath {
    let options = Options {
        vm: Some(sizes),
        ..node.options()
    };
    Datapath::open(&options).unwrap().0
}

fn grown(maps: &Maps) -> VmSizes {
    let sizes = first().for_mesh(maps).unwrap();
    sizes.for_connections(maps).unwrap()
}

fn flow(port: u16) -> (ConnectionKey, ConnectionValue) {
    let key = ConnectionKey {
        source: v4_mapped([10, 1, 0, 2]),
        destination: v4_mapped([10, 2, 0, 2]),
        source_port_be: port.to_be_bytes(),
        destination_port_be: [0, 53],
        protocol: UDP,
        kind: 0,
        reserved: [0; 2],
    };
    (key, ConnectionValue::default())
}

#[test]
fn maps_grow_with_their_entries_also_those_made_until_the_switch() {
    in_node(|node| {
        let mut small = open(node, first());
        small.activate(node.cm_net, &[]).unwrap();
        let (maps, server) = (small.maps().clone(), tcp_server("127.0.0.1:0"));
        set_service(&maps, V4, TCP, 1, &[server]);
        assert_eq!(grown(&maps), first());
        let flows = Vec::from_iter((1..=2_100).map(flow));
        maps.connections.upsert(&flows).unwrap();
        set_service(&maps, "10.96.0.2:80", TCP, 2, &vec![server; 20_000]);
        let grown = grown(&maps);
        assert!(first().fit(&maps) && !grown.fit(&maps));

        // This start ends before it has switched the programs.
        drop((small, open(node, grown)));
        let mut large = open(node, grown);
        maps.connections.upsert(&[flow(0)]).unwrap();
        large.activate(node.cm_net, &[]).unwrap();
        let maps = large.maps();
        assert!(grown.fit(maps));
        assert_eq!(maps.backends.capacity(), BACKENDS_MAX);
        assert_eq!(maps.connections.capacity(), 32_768);
        assert_eq!(maps.connections.len().unwrap(), flows.len() + 1);
        assert_eq!(connect(V4).unwrap().1, server);
        assert!(grown.fit(open(node, first()).maps()), "maps never shrink");
    });
}

#[test]
fn a_burst_during_the_restart_evicts_no_earlier_connection_for_good() {
    in_node(|node| {
        let mut small = open(node, first());
        let maps = small.maps().clone();
        let earlier = Vec::from_iter((0..1_100).map(flow));
        maps.connections.upsert(&earlier).unwrap();
        let grown = grown(&maps);
        grown.prepare(&node.options().bpffs, &maps).unwrap();
        small.activate(node.cm_net, &[]).unwrap();
        let burst = Vec::from_iter((10_000..30_000).map(flow));
        maps.connections.upsert(&burst).unwrap();
        assert_eq!(maps.connections.get(&flow(1).0).unwrap(), None);
        let mut refreshed = flow(0);
        refreshed.1.seen_seconds = 7;
        maps.connections.upsert(&[refreshed]).unwrap();

        let large = open(node, grown);
        for (key, value) in earlier.into_iter().skip(1).chain([refreshed, flow(29_999)]) {
            assert_eq!(large.maps().connections.get(&key).unwrap(), Some(value));
        }
    });
}

#[test]
fn an_upgrade_keeps_the_maps_of_a_nodes_size() {
    in_node(|node| {
        let earlier = node.active();
        let upgraded = open(node, first());
        earlier.maps().connections.upsert(&[flow(1)]).unwrap();
        let connections = &upgraded.maps().connections;
        assert_eq!(connections.capacity(), CONNECTIONS_MAX);
        assert_eq!(connections.entries().unwrap(), [flow(1)]);
    });
}

#[test]
fn a_small_map_that_is_left_beside_one_of_a_nodes_size_is_ignored() {
    in_node(|node| {
        let pin = |name: &str| node.pins().join(format!("{name}_v{LAYOUT_VERSION}"));
        drop(open(node, first()));
        assert!(!pin("connections").exists() && pin("kept_connections").exists());
        fs::rename(pin("connections_small"), pin("unknown")).unwrap();
        let earlier = node.open().0;
        earlier.maps().connections.upsert(&[flow(1)]).unwrap();
        fs::rename(pin("unknown"), pin("connections_small")).unwrap();
        let upgraded = open(node, first());
        assert_eq!(upgraded.maps().connections.entries().unwrap(), [flow(1)]);
    });
}

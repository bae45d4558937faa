//! Packet sizes that probes find for paths.

use clustermesh_api::stand_in::{NodeMapping, StandIns};
use clustermesh_ebpf_abi::{
    MAPPED_NETWORK_ARRIVING, MAPPED_NETWORK_SPARE, NODE_CLEAR_REFUSED, NODE_HOST_CLEAR,
    NODE_NARROW, NODE_PRESENT, NODE_RENUMBERED, NODE_STAND_IN, NODE_TUNNEL_ADDRESS, NODE_WITHHELD,
    stand_in_half,
};

use super::*;

fn path(model: &Model) -> (u16, u16) {
    let place = model.actual().node_addresses[&address(parse("192.0.2.21"))];
    let node = model.actual().nodes[&place.node_index];
    (node.flags & !NODE_PRESENT, node.path_mtu_bytes)
}

fn with_range(of: &str, name: &str, underlay: &str, health: &str, cidr: &str) -> Change {
    Change::Node {
        cluster: cluster(of),
        name: name.into(),
        node: Some(Box::new(NodeRecord {
            underlay: vec![parse(underlay)],
            health: vec![parse(health)],
            pod_cidrs: vec![cidr.parse().unwrap()],
            ..NodeRecord::default()
        })),
    }
}

fn world() -> Vec<Change> {
    vec![
        config("west", 2),
        with_range("east", "e1", "192.0.2.1", "10.1.0.2", "10.1.0.0/24"),
        with_range("west", "w1", "192.0.2.21", "10.2.0.2", "10.2.0.0/24"),
    ]
}

fn ranges(model: &Model) -> Vec<(String, u16)> {
    let cidrs = model.remote_pod_cidrs().into_iter();
    cidrs.map(|(cidr, mtu)| (cidr.to_string(), mtu)).collect()
}

#[test]
fn a_chained_node_leaves_routes_to_its_chained_neighbours_to_the_first_plugin() {
    let mut world = world();
    for (name, host, machine_key) in [("e2", 2, None), ("vm", 3, Some("key".into()))] {
        world.push(Change::Node {
            cluster: cluster("east"),
            name: name.into(),
            node: Some(Box::new(NodeRecord {
                underlay: vec![parse(&format!("192.0.2.{host}"))],
                pod_cidrs: vec![format!("10.1.{host}.0/24").parse().unwrap()],
                is_chained: true,
                machine_key,
                ..NodeRecord::default()
            })),
        });
    }
    let mut model = listed(Vec::new(), Tables::default());
    model.set_chained();
    model.begin_listing();
    let routed = ranges(&list(model, world));
    let routed: Vec<&str> = routed.iter().map(|(cidr, _)| cidr.as_str()).collect();
    assert_eq!(routed, ["10.1.3.0/24", "10.2.0.0/24"]);
}

#[test]
fn the_host_has_a_route_for_each_pod_in_a_peers_pod_network() {
    let node = Change::Node {
        cluster: cluster("west"),
        name: "w1".into(),
        node: Some(Box::new(NodeRecord {
            underlay: vec![parse("192.0.2.21")],
            pod_networks: vec!["192.0.2.16/28".parse().unwrap()],
            ..NodeRecord::default()
        })),
    };
    let mut model = listed(vec![config("west", 2), node], Tables::default());
    model.take_pod_cidrs_changed();
    for address in ["192.0.2.21", "192.0.2.22", "192.0.2.99"] {
        model.apply(pod("west", address, WEST_ID << 16 | 300, "192.0.2.21"));
    }
    assert!(model.take_pod_cidrs_changed());
    assert_eq!(ranges(&model), [("192.0.2.22/32".to_owned(), 1450)]);
    model.apply(no_pod("west", "192.0.2.22"));
    assert!(model.take_pod_cidrs_changed() && ranges(&model).is_empty());
}

#[test]
fn what_is_found_is_written_and_outlives_a_restart_until_more_is_proven() {
    let mut model = listed(world(), Tables::default());
    settle(&mut model);
    assert_eq!(path(&model), (0, 1450));
    let [target] = <[_; 1]>::try_from(model.path_targets()).unwrap();
    assert_eq!(target.address, parse("10.2.0.2"));
    assert_eq!((target.most_bytes, target.usable_bytes), (1450, 1450));
    model.take_pod_cidrs_changed();
    model.set_path_mtu("west", "w1", 1390);
    let plan = settle(&mut model);
    assert_eq!(
        entries!(plan, Nodes, Upsert).len(),
        1,
        "one write and nothing else"
    );
    assert_eq!(path(&model), (NODE_NARROW, 1390));
    assert!(model.take_pod_cidrs_changed());
    assert_eq!(ranges(&model), [("10.2.0.0/24".to_owned(), 1390)]);
    // Another run begins with what the kernel has.
    let mut model = listed(world(), model.actual().clone());
    assert_eq!(settle(&mut model), Plan::default());
    let [target] = <[_; 1]>::try_from(model.path_targets()).unwrap();
    assert_eq!((target.most_bytes, target.usable_bytes), (1450, 1390));
    // And goes on from there: a new listing changes nothing of it.
    model.set_path_mtu("west", "w1", 1450);
    settle(&mut model);
    assert_eq!(path(&model), (0, 1450));
    model.begin_listing();
    model.set_path_mtu("west", "w1", 1400);
    let mut model = list(model, world());
    settle(&mut model);
    assert_eq!(path(&model), (NODE_NARROW, 1400));
    model.forget_path_mtu("west", "w1");
    model.forget_measured();
    model.change_underlay(
        vec![parse("192.0.2.1")],
        settings().path_v4,
        settings().path_v6,
    );
    settle(&mut model);
    assert_eq!(path(&model), (0, 1450));
}

#[test]
fn devices_bound_what_is_found() {
    let mut model = listed(world(), Tables::default());
    model.set_path_mtu("west", "w1", 9_000);
    model.set_path_mtu("nobody", "w1", 1_300);
    settle(&mut model);
    assert_eq!(path(&model), (0, 1450));
}

#[test]
fn nobody_is_probed_that_nothing_is_sent_to() {
    let withheld = Settings {
        encryption: EncryptionSettings {
            mode: EncryptionMode::All,
            strict: true,
            ..EncryptionSettings::default()
        },
        ..settings()
    };
    let model = list(Model::new(withheld, Tables::default()), world());
    assert_eq!(model.path_targets(), []);
    // Directly routed packets of the other family would take another way.
    let direct = Settings {
        direct_routing: true,
        ..settings()
    };
    let changes = vec![
        config("west", 2),
        with_range("west", "w1", "192.0.2.21", "fd00:2::2", "fd00:2::/64"),
    ];
    let model = list(Model::new(direct, Tables::default()), changes);
    assert_eq!(model.path_targets(), []);
}

#[test]
fn nodes_that_may_be_ciliums_are_named_where_the_tunnel_goes_over_ipv6() {
    let six = Settings {
        underlay: vec![parse("2001:db8::1")],
        path_v4: None,
        path_v6: settings().path_v4,
        ..settings()
    };
    let changes = vec![
        config("west", 2),
        with_range("west", "w1", "2001:db8::21", "10.2.0.2", "10.2.0.0/24"),
    ];
    let model = list(Model::new(six, Tables::default()), changes);
    assert_eq!(model.silent_nodes_over_ipv6(), ["west/w1"]);
    let model = listed(world(), Tables::default());
    assert!(model.silent_nodes_over_ipv6().is_empty());
}

#[test]
fn a_node_sends_from_addresses_that_its_record_names() {
    let named = |name: &str, underlay: &[&str]| Change::Node {
        cluster: cluster("east"),
        name: name.into(),
        node: Some(Box::new(NodeRecord {
            underlay: underlay.iter().map(|ip| parse(ip)).collect(),
            ..NodeRecord::default()
        })),
    };
    let settings = Settings {
        path_v6: settings().path_v4,
        underlay: vec![parse("192.0.2.1"), parse("2001:db8::1")],
        ..settings()
    };
    let other = named("e2", &["192.0.2.2", "2001:db8::2"]);
    let mut model = list(Model::new(settings, Tables::default()), vec![other]);
    for (own, expected) in [
        (&["192.0.2.1", "2001:db8::1"][..], "192.0.2.2"),
        (&["2001:db8::1"], "2001:db8::2"),
        (&["192.0.2.1"], "192.0.2.2"),
    ] {
        model.apply(named("e1", own));
        settle(&mut model);
        let place = model.actual().node_addresses[&address(parse("192.0.2.2"))];
        let node = model.actual().nodes[&place.node_index];
        assert_eq!(node.endpoint, address(parse(expected)), "{own:?}");
    }
}

#[test]
fn pods_with_stand_ins_are_reached_by_the_tunnel_also_with_direct_routing() {
    for (direct_routing, mtu_bytes) in [(false, 1450), (true, 1400)] {
        let settings = Settings {
            direct_routing,
            ..settings()
        };
        let west = Change::Node {
            cluster: cluster("west"),
            name: "w1".into(),
            node: Some(Box::new(NodeRecord {
                underlay: vec![parse("192.0.2.21")],
                pod_cidrs: vec!["100.66.0.0/24".parse().unwrap()],
                has_stand_ins: true,
                ..NodeRecord::default()
            })),
        };
        let changes = vec![config("west", 2), west];
        let mut model = list(Model::new(settings, Tables::default()), changes);
        settle(&mut model);
        assert_eq!(path(&model), (NODE_STAND_IN, mtu_bytes));
    }
}

#[test]
fn a_node_takes_only_its_own_spare_tunnel_address_and_no_other_address() {
    let (own, split) = (cluster("east"), clustermesh_api::IdentitySplit::Clusters255);
    let config = format!(
        r#"{{"id": {WEST_ID}, "clustermesh.io": {{"addressing": {{"aliases": {{
            "east": {{"spares": {{"192.0.2.1": "254.252.0.7", "192.0.2.2": "10.1.0.9"}}}},
            "north": {{"spares": {{"192.0.2.3": "254.252.0.8"}}}}}}}}}}}}"#
    );
    let decoder = crate::decode::Decoder::new(own, split);
    let change = |value| {
        decoder
            .decode(b"cilium/cluster-config/west", value)
            .unwrap()
    };
    let mut model = list(model_of(Tables::default()), world());
    model.take_pod_cidrs_changed();
    model.apply(change(Some(config.as_bytes())));
    assert!(model.take_pod_cidrs_changed());
    let entries = |model: &Model, host: u8| {
        let entries = model.spare_entries([192, 0, 2, host].into()).into_iter();
        Vec::from_iter(entries.map(|(key, value)| (key.scope, key.address, value.to_ne_bytes())))
    };
    let spare = [254, 252, 0, 7];
    assert_eq!(
        entries(&model, 1),
        [
            (MAPPED_NETWORK_SPARE | WEST_ID, [0; 4], spare),
            (MAPPED_NETWORK_SPARE | MAPPED_NETWORK_ARRIVING, spare, spare)
        ]
    );
    assert!(entries(&model, 2).is_empty() && entries(&model, 3).is_empty());
    model.apply(change(None));
    assert!(entries(&model, 1).is_empty());
}

#[test]
fn kernel_programs_and_servers_use_the_same_stand_ins() {
    for id in [1, 2, 63] {
        let range: ipnetwork::IpNetwork = "10.1.0.0/16".parse().unwrap();
        let all = StandIns::fixed([range], 1, u32::from(id)).unwrap();
        let half = stand_in_half(id).to_be_bytes();
        let expected = [half[2], half[3], 5, 7];
        assert_eq!(all.address(parse("10.1.5.7")), IpAddr::from(expected));
    }
}

#[test]
fn a_twin_gets_the_mapped_pod_cidr_in_either_order_and_no_plaintext() {
    let mapping = NodeMapping {
        reader: StandIns(
            [(
                "10.0.0.0/12".parse().unwrap(),
                "244.16.0.0/12".parse().unwrap(),
            )]
            .into(),
        ),
        tunnel_addresses: true,
        renumbered: true,
    };
    for place in [1, 2] {
        let twin = Change::Node {
            cluster: cluster("west"),
            name: "w1".into(),
            node: Some(Box::new(NodeRecord {
                underlay: vec![parse("249.0.0.1")],
                device_address: Some(parse("192.0.2.21")),
                has_stand_ins: true,
                mapping: Some(Box::new(mapping.clone())),
                ..NodeRecord::default()
            })),
        };
        let mut changes = world();
        changes.pop();
        changes.insert(place, twin);
        let mut model = list(Model::new(settings(), Tables::default()), changes);
        settle(&mut model);
        let node = model.actual().nodes.values().next().unwrap();
        assert_eq!(
            node.flags,
            NODE_PRESENT
                | NODE_STAND_IN
                | NODE_TUNNEL_ADDRESS
                | NODE_RENUMBERED
                | NODE_WITHHELD
                | NODE_CLEAR_REFUSED
                | NODE_HOST_CLEAR
        );
        assert_eq!(node.srv6_node.to_be_bytes(), [244, 17, 0, 0]);
        assert_eq!(model.remote_pod_cidrs()[0].0.ip(), parse("249.0.0.1"));
    }
}

#[test]
fn a_peer_maps_only_the_pod_networks_that_this_node_has() {
    let ranges = [
        ("192.168.0.0/16", "244.1.0.0/16"),
        ("172.16.0.0/16", "244.2.0.0/16"),
    ];
    let ranges = ranges.map(|(real, mapped)| (real.parse().unwrap(), mapped.parse().unwrap()));
    let mut changes = world();
    changes.pop();
    changes.push(Change::Node {
        cluster: cluster("west"),
        name: "w1".into(),
        node: Some(Box::new(NodeRecord {
            underlay: vec![parse("192.0.2.21")],
            has_stand_ins: true,
            mapping: Some(Box::new(NodeMapping {
                reader: StandIns(ranges.into()),
                ..NodeMapping::default()
            })),
            ..NodeRecord::default()
        })),
    });
    let mut model = model_of(Tables::default());
    model.set_chained();
    let mut model = list(model, changes);
    settle(&mut model);
    let node = model.actual().nodes.values().next().unwrap();
    assert_eq!(node.flags, NODE_PRESENT | NODE_STAND_IN);
    assert_eq!(node.srv6_node.to_be_bytes(), [10, 1, 0, 0]);

    let own = ["192.168.0.0/16", "10.9.0.0/16"].map(|network| network.parse().unwrap());
    let entries = model.mapped_networks(&own).into_iter();
    let found = entries.map(|(key, bits)| (key.scope, key.prefix_len_bits, key.address, bits));
    let bits = u32::from_ne_bytes([192 ^ 244, 168 ^ 1, 0, 0]);
    assert_eq!(
        Vec::from_iter(found),
        [
            (WEST_ID, 48, [192, 168, 0, 0], bits),
            (WEST_ID | MAPPED_NETWORK_ARRIVING, 48, [244, 1, 0, 0], bits)
        ]
    );
    assert!(model.take_pod_cidrs_changed());
    model.apply(Change::Node {
        cluster: cluster("west"),
        name: "w1".into(),
        node: None,
    });
    assert!(model.take_pod_cidrs_changed() && model.mapped_networks(&own).is_empty());
}

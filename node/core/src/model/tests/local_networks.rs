//! A peer's nodes with addresses of this node's network.

use clustermesh_ebpf_abi::{IDENTITY_REMOTE_NODE, NODE_CLEAR_REFUSED, NODE_WITHHELD};

use super::*;
use crate::health::reachability::NodeName;
use crate::records::NodeKey;

/// Of a node of this cluster, two of the peer in our network, and one of the peer elsewhere.
const ADDRESSES: [&str; 4] = ["192.0.2.2", "192.0.2.21", "192.0.2.22", "198.51.100.1"];
const UNPROVEN: [bool; 4] = [true, false, false, true];

fn ours(mut change: Change) -> Change {
    if let Change::Node {
        node: Some(node), ..
    } = &mut change
    {
        node.is_ours = true;
        node.node_networks = vec!["192.0.2.0/24".parse().unwrap()];
        node.keys = vec![NodeKey {
            epoch: 0,
            key: [address(node.underlay[0])[15]; 32],
            port: 51_871,
            device_id: 0,
        }];
    }
    change
}

/// The records of a peer with the id 2.
fn peer(name: &str) -> [Change; 4] {
    [
        config(name, 2),
        node(name, "w1", ADDRESSES[1], "10.2.0.1"),
        node(name, "w2", ADDRESSES[2], "10.2.1.1"),
        node(name, "w3", ADDRESSES[3], "10.2.2.1"),
    ]
    .map(ours)
}

fn started(name: &str, stored: Option<&LocalFacts>, kernel: &Tables, strict: bool) -> Model {
    let mut settings = settings();
    settings.encryption.mode = EncryptionMode::All;
    settings.encryption.strict = strict;
    let mut model = Model::new(settings, kernel.clone());
    model.guard_local_networks(stored.cloned(), strict);
    model.set_configured_peers(Some([cluster(name)].into()));
    let own = [
        node("east", "e1", "192.0.2.1", "10.1.0.1"),
        node("east", "e2", ADDRESSES[0], "10.1.1.1"),
    ];
    list(model, [&peer(name)[..], &own.map(ours)].concat())
}

fn taken(model: &mut Model) -> [bool; 4] {
    settle(model);
    ADDRESSES.map(parse).map(|address| {
        let entry = model.actual().ipcache.get(&host_key(address));
        let is_of_mesh = model
            .mesh_prefixes()
            .iter()
            .any(|of| of.prefix.contains(address));
        assert_eq!(
            entry.map(|of| of.identity),
            is_of_mesh.then_some(IDENTITY_REMOTE_NODE)
        );
        let is_external = model
            .external_prefixes()
            .any(|of| of.prefix.contains(address));
        assert_ne!(is_external, is_of_mesh);
        is_of_mesh
    })
}

fn answer(model: &mut Model) {
    let shares = model.unproven_addresses().next().unwrap().shares;
    model.observe(Observation::PeerAnswered(shares));
}

#[test]
fn one_answer_gives_a_peer_its_addresses_also_after_a_reboot_or_an_upgrade() {
    let empty = Tables::default();
    let mut model = started("west", None, &empty, false);
    assert_eq!(taken(&mut model), UNPROVEN);
    let mut model = started("west", model.local_facts(), model.actual(), false);
    assert_eq!(taken(&mut model), UNPROVEN);

    answer(&mut model);
    assert_eq!(taken(&mut model), [true; 4]);
    let mut rebooted = started("west", model.local_facts(), &empty, false);
    assert_eq!(taken(&mut rebooted), [true; 4]);
    let upgraded = started("west", None, model.actual(), false);
    let mut rebooted = started("west", upgraded.local_facts(), &empty, false);
    assert_eq!(taken(&mut rebooted), [true; 4]);
}

#[test]
fn the_next_peer_inherits_no_proof_by_its_id_or_its_name() {
    let empty = Tables::default();
    let mut model = started("west", None, &empty, false);
    let shares = model.unproven_addresses().next().unwrap().shares;
    answer(&mut model);
    let mut replaced = started("north", model.local_facts(), &empty, false);
    assert_eq!(taken(&mut replaced), UNPROVEN);

    let no_records = || Change::Cluster {
        name: cluster("west"),
        config: None,
        evacuates: Box::default(),
        spiffe_roots: None,
        spares: Default::default(),
        pod_ranges: Box::default(),
    };
    let connect = |model: &mut Model| {
        model.set_configured_peers(Some([cluster("west")].into()));
        model.apply(config("west", 2));
        let position = Position {
            store_id: 7,
            revision: 11,
        };
        model.progress(&cluster("west"), position);
        taken(model)
    };
    model.apply(no_records());
    assert_eq!(connect(&mut model), [true; 4], "it was not disconnected");
    model.set_configured_peers(Some(BTreeSet::new()));
    model.apply(no_records());
    model.observe(Observation::PeerAnswered(shares));
    assert_eq!(connect(&mut model), UNPROVEN);
}

#[test]
fn strict_mode_leaves_an_address_only_to_a_host_that_is_no_node() {
    let empty = Tables::default();
    let mut model = started("west", None, &empty, true);
    assert_eq!(taken(&mut model), [true; 4]);
    assert!(
        model
            .unproven_addresses()
            .all(|of| of.ports == Some([0, 51_871]))
    );
    let foreign = || Observation::ForeignHosts(ADDRESSES.map(parse).into_iter().skip(2).collect());
    model.observe(foreign());
    assert_eq!(taken(&mut model), [true, true, false, true]);
    // Its pods' traffic stays encrypted.
    let mut nodes = model.actual().nodes.values();
    assert!(nodes.all(|of| of.flags & NODE_CLEAR_REFUSED != 0));
    let mut model = started("west", model.local_facts(), &empty, true);
    assert_eq!(taken(&mut model), [true, true, false, true]);

    // From now on, a refusal is that of a dead node.
    answer(&mut model);
    model.observe(foreign());
    assert_eq!(taken(&mut model), [true; 4]);
    assert_eq!(model.unproven_addresses().count(), 0);
}

#[test]
fn nothing_of_the_mesh_leads_to_an_external_address_or_trusts_it() {
    let (host, pod_there) = (parse(ADDRESSES[2]), "10.2.1.4");
    let mut model = started("west", None, &Tables::default(), true);
    model.apply(service("172.20.0.1", Affinity::None));
    model.apply(pod("west", pod_there, WEST_ID << 16 | 300, ADDRESSES[2]));
    model.apply(slice(
        "west",
        "web-w",
        &[(ADDRESSES[2], Ready), (pod_there, Ready)],
    ));
    for is_external in [false, true, false] {
        let foreign = is_external.then_some(host).into_iter().collect();
        model.observe(Observation::ForeignHosts(foreign));
        settle(&mut model);
        let expected = &[pod_there, ADDRESSES[2]][..if is_external { 1 } else { 2 }];
        assert_eq!(backends(&model, "172.20.0.1"), expected);
        // Without an entry, its packets are `world`.
        assert_eq!(model.actual().owner_of(host).is_none(), is_external);
        // Packets for its pods, for an egress gateway there and for probes take the node's entry.
        let probed = model.target_named(&NodeName::new("west", "w2"), true);
        for there in [parse(pod_there), probed.unwrap().address] {
            let index = model.actual().owner_of(there).unwrap().node_index;
            let closed = NODE_WITHHELD | NODE_CLEAR_REFUSED;
            assert_eq!(model.actual().nodes[&index].flags & closed, closed);
        }
    }
}

#[test]
fn an_unaccepted_address_ends_the_tunnel_but_attracts_no_packets() {
    let (mut model, host) = (
        started("west", None, &Tables::default(), false),
        parse(ADDRESSES[3]),
    );
    for is_accepted in [false, true, false] {
        let mut change = ours(node("west", "w3", ADDRESSES[3], "10.2.2.1"));
        if let Change::Node {
            node: Some(node), ..
        } = &mut change
        {
            node.unaccepted_addresses
                .extend((!is_accepted).then_some(host));
        }
        model.apply(change);
        settle(&mut model);
        let kernel = model.actual();
        assert_eq!(kernel.ipcache.contains_key(&host_key(host)), is_accepted);
        let router = kernel.ipcache[&host_key(parse("10.2.2.1"))];
        assert_eq!(kernel.nodes[&router.node_index].endpoint, address(host));
    }
}

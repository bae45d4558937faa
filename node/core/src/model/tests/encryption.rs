//! Nodes to which packets are encrypted, in clear, or not sent at all.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_ebpf_abi::{
    NODE_CLEAR_REFUSED, NODE_ENCRYPTED, NODE_HOST_CLEAR, NODE_PRESENT, NODE_WITHHELD,
};
use proptest::prelude::*;

use super::*;
use crate::records::{NodeKey, WireguardKey};
use crate::refused::Reason;

/// Of the WireGuard device.
const DEVICE: u32 = 40;
/// Of the second one.
const NEXT_DEVICE: u32 = 41;

fn key(number: u8, epoch: u32) -> NodeKey {
    NodeKey {
        epoch,
        key: [number; 32],
        port: 51_871,
        device_id: 0,
    }
}

fn node_with(of: &str, name: &str, underlay: &[&str], keys: &[NodeKey]) -> Change {
    Change::Node {
        cluster: cluster(of),
        name: name.into(),
        node: Some(Box::new(NodeRecord {
            underlay: underlay.iter().map(|ip| parse(ip)).collect(),
            pod_cidrs: vec![format!("10.{}.0.0/24", name.len()).parse().unwrap()],
            keys: keys.to_vec(),
            ..NodeRecord::default()
        })),
    }
}

fn encrypting(mode: EncryptionMode, strict: bool) -> Settings {
    Settings {
        encryption: EncryptionSettings {
            mode,
            clusters: BTreeMap::new(),
            strict,
        },
        ..settings()
    }
}

fn knows(peers: &[(u8, u32, bool)]) -> WireguardState {
    WireguardState {
        own_keys: BTreeSet::from([[1; 32]]),
        peers: peers
            .iter()
            .map(|(number, ifindex, has_answered)| {
                let state = PeerState {
                    ifindex: *ifindex,
                    has_answered: *has_answered,
                };
                ([*number; 32], state)
            })
            .collect(),
        ..WireguardState::default()
    }
}

fn world() -> Vec<Change> {
    vec![
        config("west", 2),
        node_with("east", "e1", &["192.0.2.1"], &[key(1, 0)]),
        node_with("east", "e2", &["192.0.2.2"], &[key(2, 0)]),
        node_with("west", "w1", &["192.0.2.21"], &[key(21, 0)]),
        node_with("west", "w22", &["192.0.2.22"], &[]),
    ]
}

/// Flags beside "present", device and largest packet of the node at that address.
fn path(model: &Model, underlay: &str) -> (u16, u32, u16) {
    let place = model.actual().node_addresses[&address(parse(underlay))];
    let node = model.actual().nodes[&place.node_index];
    (
        node.flags & !NODE_PRESENT,
        node.egress_ifindex,
        node.path_mtu_bytes,
    )
}

const CLEAR: (u16, u32, u16) = (0, 3, 1450);
const PODS_REFUSED: u16 = NODE_CLEAR_REFUSED | NODE_HOST_CLEAR;
const ENCRYPTED: (u16, u32, u16) = (NODE_ENCRYPTED | PODS_REFUSED, DEVICE, 1390);
const AWAITED: (u16, u32, u16) = (NODE_WITHHELD | PODS_REFUSED, 3, 1450);
/// In strict mode.
const WITHHELD: (u16, u32, u16) = (NODE_WITHHELD | NODE_CLEAR_REFUSED, 3, 1450);

#[test]
fn the_kill_switch_guards_a_covered_node_even_before_the_device_knows_a_key() {
    let settings = encrypting(EncryptionMode::InterCluster, false);
    let mut records = world();
    // In place of w1, whose pod CIDR is also e2's.
    records[3] = node_with("west", "w333", &["192.0.2.23"], &[key(23, 0)]);
    let mut model = list(Model::new(settings, Tables::default()), records);
    for peers in [&[][..], &[(23, DEVICE, true)]] {
        model.set_wireguard(knows(peers));
        settle(&mut model);
        assert_eq!(
            model.encrypted_pod_cidrs(),
            ["10.3.0.0/24", "10.4.0.0/24"]
                .map(|cidr| cidr.parse().unwrap())
                .into()
        );
        let ends = BTreeSet::from(["192.0.2.22", "192.0.2.23"].map(parse));
        assert_eq!(model.encrypted_endpoints(), ends);
        assert_eq!(model.encrypted_senders(), ends);
    }
}

#[test]
fn a_node_is_sent_to_encrypted_once_the_device_knows_its_key() {
    let settings = encrypting(EncryptionMode::All, false);
    let mut model = list(Model::new(settings, Tables::default()), world());
    settle(&mut model);
    assert_eq!(path(&model, "192.0.2.2"), AWAITED, "not in clear first");
    assert_eq!(path(&model, "192.0.2.22"), AWAITED, "it has no key");
    assert!(model.take_nodes_changed());
    let wanted: Vec<_> = model
        .wireguard_peers()
        .into_iter()
        .map(|peer| (peer.node.to_string(), peer.endpoint, peer.allowed_ips))
        .collect();
    let only = |ip: &str| BTreeSet::from([parse(ip).into()]);
    assert_eq!(
        wanted,
        [
            ("e2".to_owned(), parse("192.0.2.2"), only("192.0.2.2")),
            ("w1".to_owned(), parse("192.0.2.21"), only("192.0.2.21")),
        ]
    );
    model.set_wireguard(knows(&[(2, DEVICE, false)]));
    let plan = settle(&mut model);
    assert_eq!(
        entries!(plan, Nodes, Upsert).len(),
        1,
        "one write and nothing else"
    );
    assert_eq!(path(&model, "192.0.2.2"), ENCRYPTED);
    // The host's own packets take no tunnel.
    let sizes = BTreeMap::from([(parse("192.0.2.2"), 1_440)]);
    assert_eq!(model.encrypted_mtus(), sizes);
    assert_eq!(path(&model, "192.0.2.21"), AWAITED);
    model.set_wireguard(knows(&[(2, DEVICE, false), (21, DEVICE, false)]));
    settle(&mut model);
    assert_eq!(path(&model, "192.0.2.21"), ENCRYPTED);
    // A device that is made anew has another number and knows nobody.
    model.set_wireguard(knows(&[]));
    settle(&mut model);
    assert_eq!(path(&model, "192.0.2.2"), AWAITED);
}

#[test]
fn strict_mode_withholds_what_cannot_be_encrypted_and_refuses_what_comes_in_clear() {
    let settings = encrypting(EncryptionMode::All, true);
    let mut model = list(Model::new(settings, Tables::default()), world());
    settle(&mut model);
    for node in ["192.0.2.2", "192.0.2.21", "192.0.2.22"] {
        assert_eq!(path(&model, node), WITHHELD);
    }
    model.set_wireguard(knows(&[(2, DEVICE, true)]));
    settle(&mut model);
    let (_, device, mtu) = ENCRYPTED;
    assert_eq!(
        path(&model, "192.0.2.2"),
        (NODE_ENCRYPTED | NODE_CLEAR_REFUSED, device, mtu)
    );
    // A node that no longer has a key is not sent to in clear.
    model.apply(node_with("east", "e2", &["192.0.2.2"], &[]));
    settle(&mut model);
    assert_eq!(path(&model, "192.0.2.2"), WITHHELD);
}

#[test]
fn mode_and_clusters_say_who_is_sent_to_encrypted_not_who_may_send() {
    for (mode, cluster, expected) in [
        (EncryptionMode::Off, None, (CLEAR, CLEAR)),
        (
            EncryptionMode::Off,
            Some(("west", true)),
            (CLEAR, ENCRYPTED),
        ),
        (EncryptionMode::InterCluster, None, (CLEAR, ENCRYPTED)),
        (EncryptionMode::All, None, (ENCRYPTED, ENCRYPTED)),
        (
            EncryptionMode::All,
            Some(("west", false)),
            (ENCRYPTED, CLEAR),
        ),
        (
            EncryptionMode::InterCluster,
            Some(("east", true)),
            (ENCRYPTED, ENCRYPTED),
        ),
    ] {
        let mut settings = encrypting(mode, false);
        let clusters = cluster.map(|(name, on)| (name.into(), on));
        settings.encryption.clusters.extend(clusters);
        let mut model = list(Model::new(settings, Tables::default()), world());
        model.set_wireguard(knows(&[(2, DEVICE, true), (21, DEVICE, true)]));
        settle(&mut model);
        let found = (path(&model, "192.0.2.2"), path(&model, "192.0.2.21"));
        assert_eq!(found, expected, "{mode:?} {cluster:?}");
        assert_eq!(model.wireguard_peers().len(), 2);
    }
}

/// As [`node_with`], behind a NAT or not.
fn machine(name: &str, underlay: &str, number: u8, is_behind_nat: bool) -> Change {
    Change::Node {
        cluster: cluster("east"),
        name: name.into(),
        node: Some(Box::new(NodeRecord {
            underlay: vec![parse(underlay)],
            keys: vec![key(number, 0)],
            is_behind_nat,
            ..NodeRecord::default()
        })),
    }
}

#[test]
fn a_machine_behind_a_nat_dials_in_and_is_sent_to_encrypted_whatever_the_mode() {
    // Of the node's own cluster, which this mode leaves in clear.
    let settings = encrypting(EncryptionMode::InterCluster, false);
    let mut model = list(Model::new(settings, Tables::default()), world());
    model.set_wireguard(knows(&[(2, DEVICE, true), (9, DEVICE, false)]));
    model.apply(machine("vm", "192.168.7.2", 9, true));
    settle(&mut model);
    assert_eq!(path(&model, "192.168.7.2"), ENCRYPTED);
    assert_eq!(path(&model, "192.0.2.2"), CLEAR);
    let ways = |model: &Model| -> Vec<(String, bool, bool)> {
        let peers = model.wireguard_peers().into_iter();
        let way = peers.map(|peer| (peer.node.to_string(), peer.dials_in, peer.is_held_open));
        way.collect()
    };
    let of = |name: &str, dials_in, is_held_open| (name.to_owned(), dials_in, is_held_open);
    let from_outside = [
        of("e2", false, false),
        of("vm", true, false),
        of("w1", false, false),
    ];
    assert_eq!(ways(&model), from_outside);

    // This node moves behind a NAT itself: it dials everybody, and keeps the way back open.
    model.take_nodes_changed();
    model.apply(machine("e1", "192.0.2.1", 1, true));
    settle(&mut model);
    assert!(model.take_nodes_changed());
    assert_eq!(path(&model, "192.0.2.2"), ENCRYPTED);
    let from_inside = ["e2", "vm", "w1"].map(|name| of(name, false, true));
    assert_eq!(ways(&model), from_inside);
    model.apply(Change::Node {
        cluster: cluster("east"),
        name: "e1".into(),
        node: None,
    });
    settle(&mut model);
    assert_eq!(path(&model, "192.0.2.2"), ENCRYPTED, "after its revocation");
    model.apply(machine("e1", "192.0.2.1", 1, false));
    settle(&mut model);
    assert_eq!(path(&model, "192.0.2.2"), CLEAR);
    assert_eq!(ways(&model), from_outside);

    // Without a device here, nothing is changed by it.
    model.set_wireguard(WireguardState::default());
    model.apply(machine("vm", "192.168.7.2", 9, false));
    model.apply(machine("vm", "192.168.7.2", 9, true));
    settle(&mut model);
    assert_eq!(path(&model, "192.168.7.2"), CLEAR);
}

#[test]
fn a_machine_without_a_key_is_sent_to_as_the_settings_say() {
    let settings = encrypting(EncryptionMode::InterCluster, true);
    let mut model = list(Model::new(settings, Tables::default()), world());
    model.set_wireguard(knows(&[(2, DEVICE, true)]));
    // A load balancer hides it from the server, and nothing is between it and this node.
    model.apply(Change::Node {
        cluster: cluster("east"),
        name: "vm".into(),
        node: Some(Box::new(NodeRecord {
            underlay: vec![parse("192.168.7.2")],
            is_behind_nat: true,
            ..NodeRecord::default()
        })),
    });
    settle(&mut model);
    assert_eq!(path(&model, "192.168.7.2"), CLEAR);
}

#[test]
fn machines_behind_nats_look_for_each_other_at_the_nats_or_in_their_own_network() {
    let at = |text: &str| Some(text.parse::<IpAddr>().unwrap());
    let hidden = |name: &str, tunnel: &str, number, nat, device| {
        let Change::Node {
            cluster,
            name,
            node,
        } = machine(name, tunnel, number, true)
        else {
            unreachable!()
        };
        let node = node.map(|node| {
            Box::new(NodeRecord {
                nat_address: at(nat),
                device_address: at(device),
                ..*node
            })
        });
        Change::Node {
            cluster,
            name,
            node,
        }
    };
    let settings = encrypting(EncryptionMode::All, false);
    let mut model = list(Model::new(settings, Tables::default()), world());
    model.apply(hidden("e1", "240.0.0.1", 1, "203.0.113.1", "10.0.2.15"));
    model.apply(hidden("near", "240.0.0.2", 8, "203.0.113.1", "10.0.2.16"));
    model.apply(hidden("far", "240.0.0.3", 9, "203.0.113.9", "10.0.2.15"));
    // The server sees it under the address of e2.
    model.apply(hidden("passed", "240.0.0.4", 7, "192.0.2.2", "10.0.2.17"));
    settle(&mut model);
    let peers = model.wireguard_peers();
    let endpoint = |name: &str| {
        let peer = peers.iter().find(|peer| *peer.node == *name).unwrap();
        assert!(peer.is_held_open && !peer.dials_in);
        peer.endpoint.to_string()
    };
    assert_eq!(endpoint("near"), "10.0.2.16");
    assert_eq!(endpoint("far"), "203.0.113.9");
    assert_eq!(endpoint("passed"), "10.0.2.17");
    assert_eq!(endpoint("e2"), "192.0.2.2");
}

#[test]
fn the_earlier_of_two_nodes_keeps_a_key_and_both_are_named() {
    let settings = encrypting(EncryptionMode::All, false);
    let mut changes = world();
    changes.push(node_with("west", "w333", &["192.0.2.23"], &[key(21, 0)]));
    let mut model = list(Model::new(settings, Tables::default()), changes);
    model.set_wireguard(knows(&[(21, DEVICE, true)]));
    settle(&mut model);
    assert_eq!(path(&model, "192.0.2.21"), ENCRYPTED);
    assert_eq!(path(&model, "192.0.2.23"), AWAITED);
    assert_eq!(model.wireguard_peers().len(), 2, "e2 and w1");
    let refused = model.refused().take_newest();
    let [refusal] = refused.as_slice() else {
        panic!("{refused:?}");
    };
    assert_eq!(refusal.reason, Reason::DuplicateKey);
    assert!(refusal.object.contains("west/w1 and west/w333"));
    // One of them gets a key of its own.
    let other = node_with("west", "w333", &["192.0.2.23"], &[key(23, 0)]);
    model.apply(other);
    settle(&mut model);
    assert_eq!(path(&model, "192.0.2.21"), ENCRYPTED);
    assert_eq!(model.wireguard_peers().len(), 3);
    // A peer cluster that claims a key of ours gets nothing and takes nothing.
    model.set_wireguard(knows(&[(2, DEVICE, true)]));
    for (name, claimed) in [("w1", 2), ("w333", 1)] {
        let thief = node_with("west", name, &["192.0.2.29"], &[key(claimed, 0)]);
        model.apply(thief);
        settle(&mut model);
    }
    assert_eq!(path(&model, "192.0.2.2"), ENCRYPTED);
    assert_eq!(model.wireguard_peers().len(), 1, "only e2");
    // Also if the peer has named it first.
    model.apply(node_with("east", "e2", &["192.0.2.2"], &[]));
    model.apply(node_with("east", "e2", &["192.0.2.2"], &[key(2, 0)]));
    settle(&mut model);
    assert_eq!(path(&model, "192.0.2.2"), ENCRYPTED);
}

#[test]
fn a_new_key_is_used_when_its_owner_has_answered_under_it() {
    let settings = encrypting(EncryptionMode::All, true);
    let mut model = list(Model::new(settings, Tables::default()), world());
    let two = [key(2, 0), key(102, 1)];
    model.apply(node_with("east", "e2", &["192.0.2.2"], &two));
    let device = |model: &mut Model, peers: &[(u8, u32, bool)]| {
        model.set_wireguard(knows(peers));
        settle(model);
        path(model, "192.0.2.2").1
    };
    let both = model.wireguard_peers();
    let of_e2 = both.iter().filter(|peer| &*peer.node == "e2").count();
    assert_eq!(of_e2, 2);
    let m = &mut model;
    assert_eq!(device(m, &[(2, DEVICE, true)]), DEVICE);
    let silent = (102, NEXT_DEVICE, false);
    assert_eq!(device(m, &[(2, DEVICE, true), silent]), DEVICE);
    let answered = (102, NEXT_DEVICE, true);
    assert_eq!(device(m, &[(2, DEVICE, true), answered]), NEXT_DEVICE);
    model.apply(node_with("east", "e2", &["192.0.2.2"], &[key(102, 1)]));
    assert_eq!(device(&mut model, &[answered]), NEXT_DEVICE);
}

#[test]
fn a_rotation_changes_no_prefix_of_the_mesh() {
    let settings = encrypting(EncryptionMode::All, false);
    let mut model = list(Model::new(settings, Tables::default()), world());
    model.set_wireguard(knows(&[(2, DEVICE, true), (3, NEXT_DEVICE, false)]));
    settle(&mut model);
    assert!(model.take_nodes_changed() && model.take_mesh_changed());
    for (keys, expected, is_whole) in [
        (vec![key(2, 0), key(3, 1)], ENCRYPTED, false),
        (vec![key(3, 1)], (ENCRYPTED.0, NEXT_DEVICE, 1390), false),
        (vec![key(4, 2)], AWAITED, true),
        (Vec::new(), AWAITED, true),
    ] {
        model.apply(node_with("east", "e2", &["192.0.2.2"], &keys));
        settle(&mut model);
        assert_eq!(path(&model, "192.0.2.2"), expected);
        assert!(model.take_nodes_changed());
        assert_eq!(model.take_mesh_changed(), is_whole, "{keys:?}");
    }
}

proptest! {
    #[test]
    fn other_keys_alone_have_the_effect_of_a_whole_record(
        steps in proptest::collection::vec((0..2_usize, proptest::collection::btree_set(1..7_u8, 0..3)), 1..20),
        strict in any::<bool>(),
    ) {
        let mut short = list(Model::new(encrypting(EncryptionMode::All, strict), Tables::default()), world());
        short.set_wireguard(knows(&[(2, DEVICE, true), (3, DEVICE, false), (4, NEXT_DEVICE, true), (5, NEXT_DEVICE, false)]));
        let mut whole = short.clone();
        for (step, (place, numbers)) in steps.into_iter().enumerate() {
            let (of, name, underlay) = [("east", "e2", "192.0.2.2"), ("west", "w1", "192.0.2.21")][place];
            let keys = Vec::from_iter((0_u32..).zip(numbers).map(|(epoch, number)| key(number, epoch)));
            let mut change = node_with(of, name, &[underlay], &keys);
            short.apply(change.clone());
            if let Change::Node { node: Some(record), .. } = &mut change {
                record.zone = Zone::named(&step.to_string());
            }
            whole.apply(change);
            let [one, other] = [&mut short, &mut whole].map(|model| {
                settle(model);
                let maps = model.actual();
                (maps.nodes.clone(), maps.node_addresses.clone(), maps.ipcache.clone(), model.wireguard_nodes())
            });
            prop_assert_eq!(one, other);
        }
    }
}

#[test]
fn no_node_with_a_key_is_sent_to_in_clear_whatever_the_keys_epochs() {
    let settings = encrypting(EncryptionMode::All, false);
    let mut model = list(Model::new(settings, Tables::default()), world());
    model.set_wireguard(knows(&[(2, DEVICE, true), (21, DEVICE, true)]));
    settle(&mut model);
    // Our keys have changed without both.
    model.set_wireguard(WireguardState {
        epoch: 1,
        ..knows(&[])
    });
    // One of Cilium's counts no epochs, and one has gone further than we have.
    for (cluster, name, underlay, key) in [
        ("west", "w22", "192.0.2.22", key(22, u32::MAX)),
        ("east", "e2", "192.0.2.2", key(102, 7)),
    ] {
        model.apply(node_with(cluster, name, &[underlay], &[key]));
    }
    settle(&mut model);
    for node in ["192.0.2.2", "192.0.2.21", "192.0.2.22"] {
        assert_eq!(path(&model, node), AWAITED, "{node}");
    }
}

#[test]
fn with_direct_routing_pods_may_come_from_their_node_and_no_other() {
    let mut settings = encrypting(EncryptionMode::All, false);
    settings.direct_routing = true;
    let mut changes = world();
    // Of one range, by the length of their names.
    changes.push(node_with("west", "w333", &["192.0.2.23"], &[key(23, 0)]));
    changes.push(node_with("west", "w444", &["192.0.2.24"], &[key(24, 0)]));
    let mut model = list(Model::new(settings, Tables::default()), changes);
    settle(&mut model);
    let peers = model.wireguard_peers();
    let range = "10.4.0.0/24".parse().unwrap();
    let owners = peers
        .iter()
        .filter(|peer| peer.allowed_ips.contains(&range))
        .count();
    assert_eq!(owners, 1, "{peers:?}");
}

/// Of which cluster and name, and where it is and which keys it has, if it is there.
type Told = (bool, u8, Option<(u8, Vec<u8>)>);

fn records() -> impl Strategy<Value = Vec<Told>> {
    let node = proptest::option::of((1u8..7, proptest::collection::vec(1u8..6, 0..3)));
    proptest::collection::vec((any::<bool>(), 1u8..5, node), 0..24)
}

proptest! {
    #[test]
    fn no_key_and_no_address_is_given_twice_and_none_without_need(
        records in records(),
        known in proptest::collection::btree_set(1u8..6, 0..5),
        strict in any::<bool>(),
    ) {
        let changes = records.iter().map(|(west, name, node)| {
            let (side, name) = (if *west { "west" } else { "east" }, format!("n{name}"));
            match node {
                Some((underlay, keys)) => {
                    let distinct: BTreeSet<u8> = keys.iter().copied().collect();
                    let keys: Vec<NodeKey> = (0u32..).zip(distinct).map(|(epoch, k)| key(k, epoch)).collect();
                    node_with(side, &name, &[&format!("192.0.2.{underlay}")], &keys)
                }
                None => Change::Node { cluster: cluster(side), name: name.into(), node: None },
            }
        });
        let all: Vec<Change> = std::iter::once(config("west", 2)).chain(changes).collect();
        let state = WireguardState {
            own_keys: BTreeSet::from([[5; 32]]),
            peers: known.iter().map(|k| ([*k; 32], PeerState { ifindex: DEVICE, has_answered: true })).collect(),
            ..WireguardState::default()
        };
        let mut model = list(Model::new(encrypting(EncryptionMode::All, strict), Tables::default()), Vec::new());
        model.set_wireguard(state.clone());
        for change in &all {
            model.apply(change.clone());
        }
        settle(&mut model);
        let mut keys: BTreeSet<WireguardKey> = BTreeSet::new();
        let mut prefixes = BTreeSet::new();
        for peer in model.wireguard_peers() {
            prop_assert!(peer.key.key != [5; 32]);
            prop_assert!(keys.insert(peer.key.key), "{:?} twice", peer.key);
            for prefix in peer.allowed_ips {
                prop_assert!(prefixes.insert((peer.key.epoch, prefix)));
            }
        }
        for node in model.actual().nodes.values() {
            let is_encrypted = node.flags & NODE_ENCRYPTED != 0;
            prop_assert_eq!(is_encrypted, node.egress_ifindex == DEVICE);
            // Strict: no node is sent to in clear.
            prop_assert!(!strict || is_encrypted || node.flags & NODE_WITHHELD != 0);
        }
        // A listing of the present records gives the same keys. Only the holder of a disputed one depends on the order.
        let mut last = BTreeMap::new();
        for (place, change) in all.iter().enumerate() {
            if let Change::Node { cluster, name, .. } = change {
                last.insert((cluster.clone(), name.clone()), place);
            }
        }
        let kept = all.iter().enumerate().filter(|(place, change)| match change {
            Change::Node { cluster, name, node } => {
                node.is_some() && last[&(cluster.clone(), name.clone())] == *place
            }
            _ => true,
        });
        let kept: Vec<Change> = kept.map(|(_, change)| change.clone()).collect();
        let mut again = Model::new(encrypting(EncryptionMode::All, strict), Tables::default());
        again.set_wireguard(state);
        let mut again = list(again, kept);
        settle(&mut again);
        let keys_again: BTreeSet<WireguardKey> = again.wireguard_peers().iter().map(|p| p.key.key).collect();
        // So does the holder of a disputed address, and with it the keys.
        let is_disputed = model.problem_counts().contains_key("address-conflict");
        prop_assert_eq!(again.problem_counts().contains_key("address-conflict"), is_disputed);
        if !is_disputed {
            prop_assert_eq!(keys_again, keys);
        }
    }
}

#[test]
fn only_nodes_of_the_own_cluster_are_members() {
    let model = listed(world(), Tables::default());
    assert!(model.is_member("e2", None));
    assert!(!model.is_member("w1", None));
    assert!(!model.is_member("e3", None));
}

#[test]
fn a_revoked_machine_is_no_member_when_its_name_is_used_again() {
    let mut model = listed(world(), Tables::default());
    let mut successor = node_with("east", "vm", &["192.0.2.9"], &[]);
    if let Change::Node {
        node: Some(record), ..
    } = &mut successor
    {
        record.machine_key = Some("new".into());
    }
    model.apply(successor);
    assert!(model.is_member("vm", Some("new")));
    assert!(!model.is_member("vm", Some("old")));
    assert!(!model.is_member("e2", Some("old")));
}

//! Two node records with one address.

use clustermesh_ebpf_abi::NODE_ENCRYPTED;

use super::*;
use crate::health::reachability::NodeName;
use crate::records::NodeKey;

const ADDRESS: &str = "192.0.2.21";
const POD: &str = "10.2.0.4";

/// A node of west at [`ADDRESS`].
fn twin(name: &str, range: u8, key: u8) -> Change {
    Change::Node {
        cluster: cluster("west"),
        name: name.into(),
        node: Some(Box::new(NodeRecord {
            underlay: vec![parse(ADDRESS)],
            routers: vec![[10, 2, range, 1].into()],
            keys: vec![NodeKey {
                epoch: 0,
                key: [key; 32],
                port: 51_871,
                device_id: 0,
            }],
            ..NodeRecord::default()
        })),
    }
}

fn gone(of: &str, name: &str) -> Change {
    Change::Node {
        cluster: cluster(of),
        name: name.into(),
        node: None,
    }
}

fn started(nodes: &[Change], before: Option<&Model>) -> Model {
    let mut settings = settings();
    settings.encryption.mode = EncryptionMode::All;
    let kernel = before.map(|of| of.actual().clone()).unwrap_or_default();
    let mut model = Model::new(settings, kernel);
    model.set_wireguard(before.map(|of| of.wireguard().clone()).unwrap_or_default());
    let others = [
        config("west", 2),
        pod("west", POD, WEST_ID << 16 | 300, ADDRESS),
    ];
    list(model, [&others[..], nodes].concat())
}

/// The node at [`ADDRESS`], on which the maps, WireGuard and the probes must agree.
fn reached(model: &mut Model) -> String {
    settle(model);
    let (peers, probed) = (model.wireguard_peers(), model.reachability_targets());
    let ([peer], [probed]) = (&peers[..], &probed[..]) else {
        panic!("{peers:?} {probed:?}");
    };
    let state = PeerState {
        ifindex: 40,
        has_answered: false,
    };
    model.set_wireguard(WireguardState {
        peers: [(peer.key.key, state)].into_iter().collect(),
        ..WireguardState::default()
    });
    settle(model);
    let (index, node) = model.actual().node_at(address(parse(ADDRESS))).unwrap();
    assert_ne!(node.flags & NODE_ENCRYPTED, 0);
    assert_eq!((peer.node_index, &peer.node), (index, &probed.name.node));
    assert_eq!(peer.allowed_ips, [parse(ADDRESS).into()].into());
    for there in [parse(POD), parse(ADDRESS), probed.address] {
        assert_eq!(model.actual().ipcache[&host_key(there)].node_index, index);
    }
    peer.node.to_string()
}

fn probed(model: &mut Model, dead: &[&str], now_ms: u64) -> String {
    let dead = dead.iter().map(|name| NodeName::new("west", name));
    model.observe(Observation::DeadNodes(dead.collect()));
    let time = Observation::ProbeTime(now_ms);
    if !model.knows(&time) {
        model.observe(time);
    }
    reached(model)
}

fn conflicts(model: &Model) -> Vec<String> {
    let named = model.problems().into_iter();
    let named =
        named.filter(|of| of.reason == "address-conflict" && of.detail.contains("192.0.2."));
    named.map(|of| of.object).collect()
}

#[test]
fn a_live_node_keeps_its_address_while_a_duplicate_comes_and_goes() {
    let mut model = started(&[twin("live", 0, 1)], None);
    assert_eq!(reached(&mut model), "live");
    // The second time, a known node moves there.
    for _ in 0..2 {
        model.apply(twin("copy", 1, 2));
        assert_eq!(probed(&mut model, &[], 60_000), "live");
        assert_eq!(conflicts(&model), ["node west/copy"]);
        assert!(model.always_needed().any(|of| &*of.node == "live"));
        model.apply(gone("west", "copy"));
        assert_eq!(reached(&mut model), "live");
        assert!(conflicts(&model).is_empty());
        model.apply(node("west", "copy", "192.0.2.22", "10.2.1.1"));
    }
}

#[test]
fn a_replaced_or_renamed_machine_is_reached_once_the_old_record_is_dead_or_gone() {
    for (range, key) in [(1, 2), (1, 1), (0, 2)] {
        let both = [twin("old", 0, 1), twin("new", range, key)];
        let mut model = started(&both, None);
        assert_eq!(reached(&mut model), "old");
        assert_eq!(probed(&mut model, &["old"], 0), "new");
        assert_eq!(conflicts(&model), ["node west/old"]);
        assert_eq!(probed(&mut model, &[], 60_000), "new");
        assert_eq!(reached(&mut started(&both, Some(&model))), "new");

        let mut model = started(&both, None);
        model.apply(gone("west", "old"));
        assert_eq!(reached(&mut model), "new");
        assert!(conflicts(&model).is_empty());
    }
}

#[test]
fn records_take_turns_while_none_answers() {
    let mut model = started(&[twin("a", 0, 1), twin("b", 1, 2), twin("c", 2, 3)], None);
    let turns = [0, 9_999, 10_000, 20_000].map(|ms| probed(&mut model, &["a", "b", "c"], ms));
    assert_eq!(turns, ["b", "b", "c", "a"]);
}

#[test]
fn a_duplicate_of_this_node_gets_none_of_its_pods() {
    let mut changes = two_clusters();
    changes.push(node("east", "e9", "192.0.2.1", "10.1.9.1"));
    for _ in 0..2 {
        changes.reverse();
        let mut model = listed(changes.clone(), Tables::default());
        settle(&mut model);
        assert!(model.is_own_pod(parse("10.1.0.4")));
        assert_eq!(conflicts(&model), ["node east/e9"]);
        model.apply(gone("east", "e9"));
        assert!(model.is_own_pod(parse("10.1.0.4")));
    }
}

#[test]
fn pods_stay_with_their_node_while_another_names_its_address_as_a_further_one() {
    let mut model = listed(two_clusters(), Tables::default());
    settle(&mut model);
    let mut other = node("west", "w2", "192.0.2.22", "10.2.1.1");
    if let Change::Node {
        node: Some(record), ..
    } = &mut other
    {
        record.underlay.push(parse(ADDRESS));
    }
    for change in [other, gone("west", "w2")] {
        model.apply(change);
        let index = model.node_of(parse(POD)).unwrap();
        assert_eq!(model.node_at(index), Some(("west", "w1")));
    }
}

//! Deltas between snapshots of a large mesh.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::encryption::mesh_prefixes::MeshPrefix;
use crate::health::focus::{Focus, IN_USE_MS, Need, WITNESSES_MAX};
use crate::health::reachability::{DeadNodes, NodeName, Reachability};
use crate::policy::HostSets;
use crate::records::NodeKey;

/// Node NUMBER of west, with the pod CIDR of that `place`. Its further address is in the next one.
fn west(number: u16, place: Option<u16>) -> Change {
    let at = |first: u8, number: u16, last: u8| {
        let [high, low] = number.to_be_bytes();
        IpAddr::from([first, 100 + high, low, last])
    };
    let record = |place: u16| NodeRecord {
        underlay: vec![at(172, number, 1), at(173, place, 1)],
        health: vec![at(10, place, 2)],
        other_addresses: vec![at(10, place + 1, 9)],
        pod_cidrs: vec![ipnetwork::IpNetwork::new(at(10, place, 0), 24).unwrap()],
        is_ours: true,
        keys: Vec::from_iter(u8::try_from(place).map(|byte| NodeKey {
            epoch: 0,
            key: [byte; 32],
            port: 51_871,
            device_id: 0,
        })),
        ..NodeRecord::default()
    };
    Change::Node {
        cluster: cluster("west"),
        name: format!("x{number}").into(),
        node: place.map(record).map(Box::new),
    }
}

/// Checks that a short delta leads from one state to the other.
fn leads<K: Ord, V: PartialEq>(
    mut old: BTreeMap<K, V>,
    delta: Option<Delta<K, V>>,
    new: &BTreeMap<K, V>,
) -> bool {
    for (key, value) in delta.filter(|all| all.len() <= 4).unwrap() {
        old.remove(&key);
        old.extend(value.map(|value| (key, value)));
    }
    old == *new
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(6))]
    #[test]
    fn deltas_add_up_to_the_whole(steps in prop::collection::vec((0..4_u8, 0..5_u16, 0..5_u16), 20)) {
        let nodes = (0..270).map(|number| west(number, Some(number)));
        let mut model = listed(two_clusters().into_iter().chain(nodes).collect(), Tables::default());
        let policy = ServiceName { namespace: "shop".into(), name: "closed".into() };
        model.apply(Change::Policy { policy, spec: Some(Arc::default()) });
        model.take_policies_changed();
        let whole = |of: &Model| HostSets::new(of.policies(), "east", &[], of.prefixes_of_nodes(), Some(of.health_addresses_since(None)));
        let mut host_sets = whole(&model);
        let mut sets = host_sets.sets();

        for (kind, number, other) in steps {
            let before = model.snapshot();
            match kind {
                0 => model.apply(west(number, None)),
                1 => model.apply(west(number, Some(other))),
                2 => model.set_path_mtu("west", &format!("x{number}"), 1_300 + other),
                _ => {
                    model.apply(pod("west", "10.2.0.9", WEST_ID << 16 | 300, &format!("172.100.{number}.1")));
                    model.apply(slice("west", "more", &[("10.2.0.9", Ready)]));
                }
            }
            settle(&mut model);
            let cidrs = |of: &Model| BTreeMap::from_iter(of.remote_pod_cidrs());
            assert!(leads(cidrs(&before), model.remote_pod_cidrs_since(&before), &cidrs(&model)));
            let mut networks = Vec::from_iter(before.mesh_networks());
            for (MeshPrefix { prefix, .. }, is_added) in model.mesh_prefixes_since(&before).unwrap() {
                match networks.iter().position(|of| *of == prefix && !is_added) {
                    Some(place) => _ = networks.swap_remove(place),
                    None => networks.push(prefix),
                }
            }
            assert!(BTreeSet::from_iter(networks) == model.mesh_networks().collect());
            let ([old, new], mut peers) = (model.wireguard_nodes_since(&before).unwrap(), before.wireguard_peers());
            assert!(new.peers.len() <= 5);
            peers.retain(|of| !old.peers.contains(of));
            peers.extend(new.peers);
            peers.sort_by(|a, b| a.node.cmp(&b.node));
            assert!(peers == model.wireguard_peers());
            let named = |to: PathTarget| (NodeName { cluster: (*to.cluster).into(), node: to.node.clone() }, to);
            let paths = |of: &Model| BTreeMap::from_iter(of.path_targets().into_iter().map(named));
            assert!(leads(paths(&before), model.changed_nodes(&before).map(|all| all.iter().map(|of| (of.clone(), model.path_named(of))).collect()), &paths(&model)));
            model.take_policies_changed();
            assert!(model.policies().nodes == model.policy_nodes().into());
            let health = Some(model.health_addresses_since(Some(&*before)));
            let [gone, come] = host_sets.follow(model.policies(), &[], model.mesh_prefixes_since(&before).unwrap(), health).unwrap();
            assert!(gone.iter().chain(&come).all(|set| set.encoded_elements().len() <= 12));
            assert_eq!(sets.len(), 16);
            for (set, whole) in sets.iter_mut().zip(whole(&model).sets()) {
                set.amend(&gone, &come);
                assert!(BTreeSet::from_iter(set.encoded_elements()) == whole.encoded_elements().collect());
            }
        }
    }

    #[test]
    fn the_deltas_of_the_kill_switch_add_up(steps in prop::collection::vec((254..258_u16, prop::option::of(254..258_u16), any::<bool>()), 40)) {
        // This node only follows the peer's settings, so a node there is guarded while it has a key.
        let west = |number, place| {
            let mut change = west(number, place);
            if let Change::Node { node: Some(node), .. } = &mut change {
                node.sending.get_or_insert_default().encryption.mode = EncryptionMode::All;
            }
            change
        };
        let mut model = Model::new(settings(), Tables::default());
        model.set_wireguard(WireguardState { own_keys: [*b"the key of this node, not a peer"].into(), ..WireguardState::default() });
        let nodes = (0..270).map(|number| west(number, Some(number)));
        let mut model = list(model, two_clusters().into_iter().chain(nodes).collect());
        settle(&mut model);
        let mut guarded = model.encrypted_pod_cidrs();
        assert_eq!(guarded.len(), 256, "the others have no key");
        for (number, place, loses_key) in steps {
            let (before, mut change) = (model.snapshot(), west(number, place));
            if loses_key && let Change::Node { node: Some(node), .. } = &mut change {
                node.keys.clear();
            }
            model.apply(change);
            settle(&mut model);
            for (cidr, is_added) in model.encrypted_pod_cidrs_since(&before).unwrap() {
                assert!(if is_added { guarded.insert(cidr) } else { guarded.remove(&cidr) });
            }
            assert!(guarded == model.encrypted_pod_cidrs());
        }
    }

    #[test]
    fn routes_to_single_pods_change_one_by_one(steps in prop::collection::vec((0..8_u8, 0..2_u16, 0..3_u8), 60)) {
        let in_vpc = |number: u16| {
            let mut change = west(number, Some(number));
            if let Change::Node { node: Some(node), .. } = &mut change {
                node.pod_networks.push("10.0.0.0/8".parse().unwrap());
            }
            change
        };
        // The last one is the health address of x0, so a record for it changes no entry.
        let addresses = ["10.9.0.1", "10.9.0.2", "10.100.0.2"];
        let pod_at = |address: &str, number: u16| pod("west", address, WEST_ID << 16 | 300, &format!("172.100.{number}.1"));
        let nodes = (2..270).map(|number| west(number, Some(number))).chain([in_vpc(0), in_vpc(1), pod_at(addresses[0], 0)]);
        let mut model = listed(two_clusters().into_iter().chain(nodes).collect(), Tables::default());
        settle(&mut model);
        let cidrs = |of: &Model| BTreeMap::from_iter(of.remote_pod_cidrs());
        assert!(cidrs(&model).contains_key(&ipnetwork::IpNetwork::from(parse(addresses[0]))));

        for (kind, number, other) in steps {
            let (before, address) = (model.snapshot(), addresses[usize::from(other)]);
            match kind {
                0 => model.apply(west(number, (other == 0).then_some(number))),
                1 | 2 => model.apply(in_vpc(number)),
                3 => model.set_path_mtu("west", &format!("x{number}"), 1_300 + u16::from(other)),
                4 => model.apply(no_pod("west", address)),
                _ => model.apply(pod_at(address, number)),
            }
            settle(&mut model);
            assert!(leads(cidrs(&before), model.remote_pod_cidrs_since(&before), &cidrs(&model)));
        }
    }
}

#[test]
fn this_nodes_next_key_concerns_only_the_nodes_that_claim_it() {
    let record = |bytes: &[u8]| {
        let mut change = node("east", "e1", "192.0.2.1", "10.1.0.1");
        if let Change::Node {
            node: Some(own), ..
        } = &mut change
        {
            own.keys.extend(bytes.iter().map(|byte| NodeKey {
                epoch: 0,
                key: [*byte; 32],
                port: 51_871,
                device_id: 0,
            }));
        }
        change
    };
    let devices = |bytes: &[u8]| WireguardState {
        own_keys: bytes.iter().map(|byte| [*byte; 32]).collect(),
        ..WireguardState::default()
    };
    let mut records = two_clusters();
    records.extend((10..280).map(|number| west(number, Some(number))));
    let mut model = listed(records, Tables::default());
    model.set_wireguard(devices(&[1]));
    model.apply(record(&[1]));
    settle(&mut model);
    let before = model.snapshot();
    let peers = |now: &Model| {
        let both = now.wireguard_nodes_since(&before)?;
        Some(both.map(|of| of.peers.len()))
    };
    // West's x20 has that key, too.
    model.set_wireguard(devices(&[1, 20]));
    assert_eq!(peers(&model), Some([1, 0]));
    model.apply(record(&[1, 20]));
    assert_eq!(peers(&model), Some([1, 0]));
    assert_eq!(model.remote_pod_cidrs_since(&before), Some(Vec::new()));
    model.apply(node("east", "e1", "192.0.2.1", "10.1.0.9"));
    assert_eq!(peers(&model), None);
}

/// West has 300 further nodes, each with a backend.
fn with_backends() -> Snapshot {
    let mut records = two_clusters();
    for number in 0..300 {
        let at = |first, last| format!("{first}.{}.{}.{last}", 100 + number / 256, number % 256);
        records.extend([
            west(number, Some(number)),
            pod("west", &at(10, 5), WEST_ID << 16 | 300, &at(172, 1)),
            slice(
                "west",
                &format!("s{number}"),
                &[(at(10, 5).as_str(), Ready)],
            ),
        ]);
    }
    listed(records, Tables::default()).snapshot()
}

#[test]
fn a_large_mesh_probes_witnesses_and_the_nodes_in_use() {
    let (now, mut focus) = (with_backends(), Focus::default());
    let needed = |focus: &mut Focus, now_ms| {
        let chosen = focus.choose(&now, &DeadNodes::default(), &[], now_ms);
        assert!((3..=5).contains(&chosen.len()), "{chosen:?}");
        Vec::from_iter(
            chosen
                .into_iter()
                .filter(|of| of.1 == Need::Urgent)
                .map(|of| of.0.to_string()),
        )
    };
    assert_eq!(needed(&mut focus, 0), ["east/e2"]);
    // The second address is no backend, and the last one is outside the mesh.
    for (to, is_news) in [
        ("10.100.7.5", true),
        ("10.100.8.6", true),
        ("10.100.7.5", false),
        ("203.0.113.1", false),
    ] {
        assert_eq!(focus.note(&now, to.parse().unwrap(), 1), is_news);
    }
    assert_eq!(needed(&mut focus, IN_USE_MS), ["west/x7"]);
    assert!(focus.is_fading(IN_USE_MS) && !focus.is_fading(1_000));
    assert!(needed(&mut focus, IN_USE_MS + 1).is_empty());
    assert!(!focus.is_fading(IN_USE_MS + 1));
}

#[test]
fn open_connections_keep_a_node_in_use_unless_they_are_between_hosts() {
    let now = with_backends();
    let kept = |backends: &[&str], peers: &[&str]| {
        let [backends, peers] =
            [backends, peers].map(|all| all.iter().map(|ip| ip.parse().unwrap()).collect());
        let kept = now.kept_in_use(backends, peers);
        Vec::from_iter(kept.iter().map(ToString::to_string))
    };
    let (backend, host) = ("10.100.7.5", "172.100.9.1");
    assert_eq!(
        kept(
            &[backend],
            &[backend, "10.100.8.6", "10.100.8.7", host, "203.0.113.1"]
        ),
        [backend, "10.100.8.7"]
    );
}

#[test]
fn a_large_mesh_probes_a_vm_while_the_server_suspects_it() {
    for is_suspect in [false, true] {
        let mut records = two_clusters();
        records.extend((0..9).map(|number| Change::Node {
            cluster: cluster("east"),
            name: format!("vm{number}").into(),
            node: Some(Box::new(NodeRecord {
                underlay: vec![IpAddr::from([172, 99, 0, number])],
                is_suspect: is_suspect && number == 7,
                ..NodeRecord::default()
            })),
        }));
        let (now, mut focus) = (
            listed(records, Tables::default()).snapshot(),
            Focus::default(),
        );
        // New nodes count as in use for a while.
        focus.choose(&now, &DeadNodes::default(), &[], 0);
        let chosen = focus.choose(&now, &DeadNodes::default(), &[], IN_USE_MS);
        assert_eq!(
            chosen.contains_key(&NodeName::new("east", "vm7")),
            is_suspect
        );
        assert_eq!(now.is_suspect("east", "vm7"), is_suspect);
    }
}

#[test]
fn a_cluster_that_was_never_used_leaves_as_a_whole_and_returns() {
    let (now, mut focus, mut now_ms) = (with_backends(), Focus::default(), 0);
    let mut core = Reachability::new(300, 0, Vec::new());
    let mut run = |ms: u64, answers: bool| {
        let mut count = 0;
        for _ in 0..ms / 50 {
            if now_ms % 500 == 0 {
                let chosen = focus.choose(&now, &core.dead(), &core.answering(), now_ms);
                core.set_targets(
                    chosen
                        .iter()
                        .filter_map(|(name, need)| now.target_named(name, *need == Need::Urgent)),
                    now_ms,
                );
                core.set_large(true, now_ms);
                count = chosen.len();
            }
            now_ms += 50;
            for probe in core.poll(now_ms).into_iter().filter(|_| answers) {
                core.answered(probe.sequence, now_ms);
            }
        }
        (count <= WITNESSES_MAX, core.dead().count("west"))
    };
    assert_eq!(run(3_000, true), (true, 0));
    assert_eq!(run(9_000, false), (false, 300));
    assert_eq!(run(6_000, true), (true, 0));
}

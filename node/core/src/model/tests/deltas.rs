//! Deltas between snapshots of a large mesh.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::health::reachability::NodeName;

/// Node NUMBER of west, with the pod CIDR of that `place`. Its further address is in the next one.
fn west(number: u16, place: Option<u16>) -> Change {
    let at = |first: u8, number: u16, last: u8| {
        let [high, low] = number.to_be_bytes();
        IpAddr::from([first, 100 + high, low, last])
    };
    let record = |place| NodeRecord {
        underlay: vec![at(172, number, 1)],
        health: vec![at(10, place, 2)],
        other_addresses: vec![at(10, place + 1, 9)],
        pod_cidrs: vec![ipnetwork::IpNetwork::new(at(10, place, 0), 24).unwrap()],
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
        let mut needed = None;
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
            let targets = |of: &Model| BTreeMap::from_iter(of.reachability_targets().into_iter().map(|to| (to.name.clone(), to)));
            assert!(leads(targets(&before), model.reachability_targets_since(&before, &mut needed), &targets(&model)));
            let named = |to: PathTarget| (NodeName { cluster: (*to.cluster).into(), node: to.node.clone() }, to);
            let paths = |of: &Model| BTreeMap::from_iter(of.path_targets().into_iter().map(named));
            assert!(leads(paths(&before), model.path_targets_since(&before), &paths(&model)));
            model.take_policies_changed();
            assert!(model.policies().nodes == model.policy_nodes().into());
        }
    }
}

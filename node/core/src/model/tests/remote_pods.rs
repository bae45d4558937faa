//! Pods of other clusters whose addresses the records leave out.

use std::collections::HashSet;

use ipnetwork::IpNetwork;

use super::*;
use crate::health::reachability::NodeName;
use crate::policy::RemoteSet;

const VIP: &str = "172.20.0.1";
const OWN_BACKENDS: [&str; 2] = ["10.1.0.4", "10.1.1.4"];
const ALL_BACKENDS: [&str; 3] = ["10.1.0.4", "10.1.1.4", "10.2.0.4"];

/// A node with the range of its pods.
fn with_range(of: &str, name: &str, underlay: &str, range: &str) -> Change {
    let range: IpNetwork = range.parse().unwrap();
    Change::Node {
        cluster: cluster(of),
        name: name.into(),
        node: Some(Box::new(NodeRecord {
            underlay: vec![parse(underlay)],
            routers: vec![range.iter().nth(1).unwrap()],
            pod_cidrs: vec![range],
            is_ours: true,
            ..NodeRecord::default()
        })),
    }
}

fn west_node() -> Change {
    with_range("west", "w1", "192.0.2.21", "10.2.0.0/24")
}

/// [`two_clusters`] without the addresses of west's pods.
fn few() -> Vec<Change> {
    let of_west = |change: &Change| {
        matches!(change, Change::Node { cluster, .. } | Change::Address { cluster, .. }
            if &**cluster == "west")
    };
    let mut changes = two_clusters();
    changes.retain(|change| !of_west(change));
    changes.push(west_node());
    changes
}

fn listed_with_few() -> Model {
    let mut model = model_of(Tables::default());
    model.set_remote_pods(RemoteSet::EMPTY);
    let mut model = list(model, few());
    settle(&mut model);
    model
}

#[test]
fn services_know_a_backend_by_the_range_of_its_node() {
    let model = listed_with_few();
    assert_eq!(backends(&model, VIP), ALL_BACKENDS);
    assert!(
        !model
            .actual()
            .ipcache
            .contains_key(&host_key(parse("10.2.0.4")))
    );
    let (_, entry) = model.entry_of(parse("10.2.0.4")).unwrap();
    assert!(model.numbering().is_anonymous(entry.identity));
    let asked = |address| model.cluster_of_left_out(parse(address));
    assert_eq!(asked("10.2.0.9"), Some("west"));
    assert_eq!(asked("10.2.0.1"), None, "the records name it");
    assert_eq!(asked("10.1.1.4"), None);
    assert_eq!(asked("198.51.100.1"), None);
    // If nothing is left out, a backend without a record is nobody's.
    let mut strict = listed(few(), Tables::default());
    settle(&mut strict);
    assert_eq!(backends(&strict, VIP), OWN_BACKENDS);
    assert_eq!(strict.cluster_of_left_out(parse("10.2.0.9")), None);
}

#[test]
fn services_follow_the_node_of_such_a_backend() {
    let mut model = listed_with_few();
    model.apply(Change::Node {
        cluster: cluster("west"),
        name: "w1".into(),
        node: None,
    });
    settle(&mut model);
    assert_eq!(backends(&model, VIP), OWN_BACKENDS);
    model.apply(west_node());
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ALL_BACKENDS);
    let dead = NodeName {
        cluster: "west".into(),
        node: "w1".into(),
    };
    assert!(model.set_dead_nodes(&[dead].into_iter().collect()));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), OWN_BACKENDS);
}

#[test]
fn a_pod_that_has_ended_here_is_no_backend_whatever_range_its_address_is_in() {
    let mut model = listed_with_few();
    model.apply(with_range("east", "e1", "192.0.2.1", "10.1.0.0/24"));
    model.set_attached([parse("10.1.0.4")].into());
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ALL_BACKENDS);
    model.set_attached(HashSet::new());
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.1.4", "10.2.0.4"]);
}

#[test]
fn addresses_are_new_until_the_kernel_has_those_that_were_left_out() {
    let mut model = listed_with_few();
    assert!(model.lacks_remote_pods() && !model.has_new_remote_pods());
    model.begin_listing();
    model.set_remote_pods(RemoteSet::All);
    let mut model = list(model, two_clusters());
    assert!(model.has_new_remote_pods());
    settle(&mut model);
    assert!(!model.has_new_remote_pods());
    assert!(
        model
            .actual()
            .ipcache
            .contains_key(&host_key(parse("10.2.0.4")))
    );
}

#[test]
fn a_deleted_address_is_flushed_unless_its_identity_has_left_the_selection() {
    let (pod, identity) = (parse("10.2.0.4"), 2 << 16 | 300);
    let selected = RemoteSet::Of([identity].into());
    for (next, has_ended) in [(selected.clone(), true), (RemoteSet::EMPTY, false)] {
        let mut model = listed_with_few();
        let west = model.sources.find("west").unwrap();
        model.set_remote_pods(selected.clone());
        let host = Some(parse("192.0.2.21"));
        model.apply_address(west, pod.into(), Some(AddressOwner { identity, host }));
        model.set_remote_pods(next);
        model.apply_address(west, pod.into(), None);
        assert_eq!(model.deleted_pods().contains(&pod), has_ended);
    }
}

//! Pods that have ended, while records still name them.

use std::collections::HashSet;

use super::*;

const VIP: &str = "172.20.0.1";

fn addresses(texts: &[&str]) -> HashSet<IpAddr> {
    texts.iter().map(|text| parse(text)).collect()
}

#[test]
fn a_backend_leaves_with_its_pod_and_counts_again_with_the_next_one_that_has_the_address() {
    let mut model = listed(two_clusters(), Tables::default());
    assert!(!model.set_attached(addresses(&["10.1.0.4", "10.1.0.5"])));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.0.4", "10.1.1.4", "10.2.0.4"]);
    assert!(model.set_attached(addresses(&["10.1.0.5"])));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.1.4", "10.2.0.4"]);
    // The server is back and has not heard of it yet.
    model.begin_listing();
    let mut model = list(model, two_clusters());
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.1.4", "10.2.0.4"]);
    assert!(model.set_attached(addresses(&["10.1.0.4", "10.1.0.5"])));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.0.4", "10.1.1.4", "10.2.0.4"]);
}

#[test]
fn other_clusters_serve_after_the_last_pod_of_a_service_with_local_affinity() {
    let mut changes = two_clusters();
    changes.push(slice("east", "web-e", &[("10.1.0.4", Ready)]));
    changes.push(service(VIP, Affinity::Local));
    let mut model = listed(changes, Tables::default());
    model.set_attached(addresses(&["10.1.0.4"]));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.0.4"]);
    model.set_attached(HashSet::new());
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.2.0.4"]);
}

#[test]
fn a_pod_of_another_node_may_have_the_address_of_one_that_has_ended_here() {
    let mut model = listed(two_clusters(), Tables::default());
    model.set_attached(addresses(&["10.1.0.4"]));
    model.set_attached(HashSet::new());
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.1.4", "10.2.0.4"]);
    model.apply(pod("east", "10.1.0.4", 1 << 16 | 300, "192.0.2.2"));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.0.4", "10.1.1.4", "10.2.0.4"]);
}

#[test]
fn a_backend_whose_node_has_no_such_pod_leaves_until_there_is_one() {
    let mut model = listed(two_clusters(), Tables::default());
    settle(&mut model);
    assert_eq!(
        model.remote_backends(),
        addresses(&["10.1.1.4", "10.2.0.4"])
    );
    assert!(model.set_absent(addresses(&["10.1.1.4"])));
    assert!(!model.set_absent(addresses(&["10.1.1.4"])));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.0.4", "10.2.0.4"]);
    // It is asked for as long as the records name it.
    assert!(model.remote_backends().contains(&parse("10.1.1.4")));
    assert!(model.set_absent(HashSet::new()));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.0.4", "10.1.1.4", "10.2.0.4"]);
}

#[test]
fn an_address_is_recorded_until_its_pod_and_its_backends_are_gone() {
    let mut model = listed(two_clusters(), Tables::default());
    model.apply(pod("east", "10.1.1.9", 1 << 16 | 300, "192.0.2.2"));
    let both = addresses(&["10.1.1.4", "10.1.1.9"]);
    assert_eq!(model.unrecorded(both.clone()), addresses(&[]));
    model.apply(no_pod("east", "10.1.1.4"));
    model.apply(no_pod("east", "10.1.1.9"));
    assert_eq!(model.unrecorded(both.clone()), addresses(&["10.1.1.9"]));
    model.apply(slice("east", "web-e", &[]));
    assert_eq!(model.unrecorded(both.clone()), both);
    assert_eq!(*model.deleted_pods(), both);
    model.observe(Observation::Flushed(both));
    assert_eq!(*model.deleted_pods(), addresses(&[]));
}

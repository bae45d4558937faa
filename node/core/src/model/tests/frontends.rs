//! Services: their lists of backends and their frontends.

use super::*;

#[test]
fn a_backend_counts_only_while_its_address_is_accepted_from_that_cluster() {
    let mut model = listed(two_clusters(), Tables::default());
    model.apply(no_pod("west", "10.2.0.4"));
    settle(&mut model);
    assert_eq!(backends(&model, "172.20.0.1"), ["10.1.0.4", "10.1.1.4"]);
    model.apply(slice("west", "web-w", &[("10.1.1.4", Ready)]));
    settle(&mut model);
    assert_eq!(backends(&model, "172.20.0.1"), ["10.1.0.4", "10.1.1.4"]);
}

#[test]
fn a_switch_writes_the_new_list_first_and_the_old_one_is_removed_last() {
    let mut model = listed(two_clusters(), Tables::default());
    settle(&mut model);
    let (old, _) = model.actual().list_of(&frontend("172.20.0.1")).unwrap();
    model.apply(slice(
        "east",
        "web-e",
        &[("10.1.0.4", Unusable), ("10.1.1.4", Draining)],
    ));
    let plan = settle(&mut model);
    assert_eq!(entries!(plan, Backends, Upsert).len(), 1);
    assert_eq!(entries!(plan, Frontends, Upsert).len(), 1);
    assert!(
        entries!(plan, Backends, Delete)
            .iter()
            .all(|key| key.list_id == old)
    );
    assert_eq!(entries!(plan, Backends, Delete).len(), 3);
    assert_eq!(backends(&model, "172.20.0.1"), ["10.2.0.4"]);
}

#[test]
fn lists_keep_away_from_the_numbers_of_an_earlier_layout() {
    let mut model = model_of(Tables::default());
    model.number_lists_after(1_000);
    model.begin_listing();
    let mut model = list(model, two_clusters());
    settle(&mut model);
    let (id, _) = model.actual().list_of(&frontend("172.20.0.1")).unwrap();
    assert!(id > 1_000, "{id}");
}

#[test]
fn a_service_without_backends_refuses_connections_instead_of_vanishing() {
    let mut model = listed(
        vec![service("172.20.0.1", Affinity::Local)],
        Tables::default(),
    );
    settle(&mut model);
    assert_eq!(backends(&model, "172.20.0.1"), Vec::<String>::new());
    let gone = Change::Service {
        service: ServiceName {
            namespace: "shop".into(),
            name: "web".into(),
        },
        declaration: None,
    };
    model.apply(gone);
    assert_eq!(entries!(settle(&mut model), Frontends, Delete).len(), 1);
}

#[test]
fn without_backends_kubernetes_addresses_are_left_to_kube_proxy() {
    let mut model = listed(two_clusters(), Tables::default());
    model.set_service_ranges(&["172.21.0.0/16".parse().unwrap()]);
    settle(&mut model);
    assert_eq!(backends(&model, "172.20.0.1").len(), 3);
    for (of, name) in [("east", "web-e"), ("west", "web-w")] {
        model.apply(slice(of, name, &[]));
    }
    settle(&mut model);
    assert_eq!(model.actual().list_of(&frontend("172.20.0.1")), None);
    // Once it has backends again, and in the mesh's own range, it is as ever.
    model.apply(slice("east", "web-e", &[("10.1.0.4", Ready)]));
    settle(&mut model);
    assert_eq!(backends(&model, "172.20.0.1"), ["10.1.0.4"]);
    model.apply(slice("east", "web-e", &[]));
    // The ranges that the server has named outlive its records.
    model.begin_listing();
    let mut model = list(model, vec![service("172.20.0.1", Affinity::None)]);
    settle(&mut model);
    assert!(
        !model
            .wanted()
            .frontends
            .contains_key(&frontend("172.20.0.1"))
    );
    model.set_service_ranges(&["172.20.0.0/16".parse().unwrap()]);
    settle(&mut model);
    assert_eq!(backends(&model, "172.20.0.1"), Vec::<String>::new());
}

#[test]
fn a_frontend_has_one_owner_and_goes_to_the_next_when_it_is_free() {
    let mut model = listed(two_clusters(), Tables::default());
    settle(&mut model);
    model.apply(named_service("other", "172.20.0.1", Affinity::None));
    assert!(settle(&mut model).is_empty());
    model.apply(service("172.20.0.2", Affinity::None));
    settle(&mut model);
    assert_eq!(backends(&model, "172.20.0.1"), Vec::<String>::new());
    assert_eq!(backends(&model, "172.20.0.2").len(), 3);
}

#[test]
fn peers_without_slices_are_read_from_their_service_records() {
    let mut changes = two_clusters();
    changes.push(Change::Cluster {
        evacuates: Box::default(),
        spiffe_roots: None,
        spares: Default::default(),
        pod_ranges: Box::default(),
        name: cluster("west"),
        config: Some(ClusterConfig {
            id: 2,
            slices: false,
            is_policy_local: false,
        }),
    });
    changes.push(pod("west", "10.2.0.5", WEST_ID << 16 | 300, "192.0.2.21"));
    changes.push(Change::LegacyBackends {
        cluster: cluster("west"),
        service: ServiceName {
            namespace: "shop".into(),
            name: "web".into(),
        },
        groups: Some(vec![group(&[("10.2.0.5", Ready)])]),
    });
    let mut model = listed(changes, Tables::default());
    settle(&mut model);
    assert_eq!(
        backends(&model, "172.20.0.1"),
        ["10.1.0.4", "10.1.1.4", "10.2.0.5"]
    );
}

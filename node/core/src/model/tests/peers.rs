//! Peers that come, leave, or are not in sync.

use super::*;

#[test]
fn a_peer_with_our_cluster_id_gives_nothing() {
    let mut changes = two_clusters();
    changes.push(config("west", 1));
    let mut model = listed(changes, Tables::default());
    settle(&mut model);
    assert_eq!(backends(&model, "172.20.0.1"), ["10.1.0.4", "10.1.1.4"]);
    assert!(
        model
            .refused()
            .take_newest()
            .iter()
            .any(|r| r.reason == Reason::ClusterIdConflict)
    );
}

#[test]
fn nothing_of_a_known_peer_is_removed_before_it_is_in_sync() {
    let mut first = listed(two_clusters(), Tables::default());
    settle(&mut first);
    let mut model = model_of(first.actual().clone());
    let of_west = |change: &Change| {
        matches!(change, Change::Node { cluster, .. } | Change::Address { cluster, .. }
            | Change::Slice { cluster, .. } if &**cluster == "west")
    };
    for change in two_clusters().into_iter().filter(|c| !of_west(c)) {
        model.apply(change);
    }
    model.end_listing();
    let plan = model.plan();
    assert_eq!(plan, Plan::default());
    model.progress(
        &cluster("west"),
        Position {
            store_id: 9,
            revision: 1,
        },
    );
    let plan = settle(&mut model);
    assert_eq!(entries!(plan, Nodes, Delete).len(), 1);
    assert_eq!(entries!(plan, Frontends, Upsert).len(), 1);
    assert_eq!(entries!(plan, Ipcache, Delete).len(), 3);
}

#[test]
fn a_peer_that_leaves_is_removed() {
    let mut model = listed(two_clusters(), Tables::default());
    settle(&mut model);
    model.apply(Change::Cluster {
        evacuates: Box::default(),
        spiffe_roots: None,
        spares: Default::default(),
        pod_ranges: Box::default(),
        name: cluster("west"),
        config: None,
    });
    settle(&mut model);
    assert_eq!(backends(&model, "172.20.0.1"), ["10.1.0.4", "10.1.1.4"]);
    assert!(model.applied().get("west").is_none());
}

#[test]
fn an_evacuated_cluster_gives_its_backends_back_when_the_order_is_taken_back() {
    let mut model = listed(two_clusters(), Tables::default());
    settle(&mut model);
    let all = backends(&model, "172.20.0.1");
    let own = ["10.1.0.4", "10.1.1.4"];
    assert!(all.len() > own.len());
    let ordered = |name: &str, is_ordered| Change::Evacuation {
        cluster: cluster(name),
        is_ordered,
    };
    // By this cluster's operator.
    model.apply(ordered("west", true));
    settle(&mut model);
    assert_eq!(backends(&model, "172.20.0.1"), own);
    model.apply(ordered("west", false));
    settle(&mut model);
    assert_eq!(backends(&model, "172.20.0.1"), all);
    // By the cluster's own word.
    let said = |evacuated| Change::Cluster {
        evacuates: Box::default(),
        spiffe_roots: None,
        spares: Default::default(),
        pod_ranges: Box::default(),
        name: cluster("west"),
        config: Some(ClusterConfig {
            id: 2,
            slices: true,
            evacuated,
            is_policy_local: false,
        }),
    };
    model.apply(said(true));
    settle(&mut model);
    assert_eq!(backends(&model, "172.20.0.1"), own);
    // By the operator of a third cluster, who also takes it back.
    model.apply(said(false));
    let third = |orders: &[&str]| Change::Cluster {
        evacuates: orders.iter().map(|name| (cluster(name), None)).collect(),
        spiffe_roots: None,
        spares: Default::default(),
        pod_ranges: Box::default(),
        name: cluster("north"),
        config: Some(ClusterConfig {
            id: 3,
            slices: true,
            evacuated: false,
            is_policy_local: false,
        }),
    };
    let mut after = |orders: &[&str]| {
        model.apply(third(orders));
        settle(&mut model);
        backends(&model, "172.20.0.1")
    };
    assert_eq!(after(&["west"]), own);
    assert_eq!(after(&["east"]), ["10.2.0.4"]);
    assert_eq!(after(&[]), all);
    model.apply(said(true));
    // With every cluster evacuated, a service keeps what it has.
    model.apply(ordered("east", true));
    settle(&mut model);
    assert_eq!(backends(&model, "172.20.0.1"), all);
    model.apply(said(false));
    settle(&mut model);
    assert_eq!(backends(&model, "172.20.0.1").len(), all.len() - own.len());
}

#[test]
fn only_a_mismatch_that_lasts_is_a_problem_and_it_ends_with_its_cause() {
    let mut model = listed(two_clusters(), Tables::default());
    let mut after = |change: Change, now_ms: u64| {
        model.apply(change);
        settle(&mut model);
        model.pass_time(now_ms);
        let reasons = Vec::from_iter(model.problems().into_iter().map(|of| of.reason));
        assert!(model.problem_counts().keys().eq(&reasons));
        (reasons.join(" "), model.refused().take_newest().len())
    };
    let gone = |address: &str| Change::Address {
        cluster: cluster("west"),
        prefix: address.parse().unwrap(),
        owner: None,
        pod: None,
    };
    let there = |address| pod("west", address, WEST_ID << 16 | 300, "192.0.2.21");
    for (change, now_ms, problem, logged) in [
        (gone("10.2.0.4"), 0, "", 0),
        (there("10.2.0.4"), 9_000, "", 0),
        (gone("10.2.0.4"), 20_000, "", 0),
        (Change::Nothing, 25_000, "foreign-backend", 1),
        (there("10.2.0.4"), 26_000, "", 0),
        (there("10.1.1.4"), 27_000, "address-conflict", 1),
        (gone("10.1.1.4"), 28_000, "", 0),
    ] {
        assert_eq!(
            after(change, now_ms),
            (problem.to_owned(), logged),
            "{now_ms}"
        );
    }
}

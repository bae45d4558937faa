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
    let all = Vec::from_iter(all.iter().map(String::as_str));
    for (teller, id, evacuated, expected) in [
        ("east", 1, &["west"][..], &own[..]),
        ("east", 1, &[], &all),
        ("west", 2, &["west"], &own),
        ("west", 2, &[], &all),
        ("north", 3, &["west"], &own),
        ("north", 3, &["east"], &["10.2.0.4"]),
        // With every cluster evacuated, a service keeps what it has.
        ("west", 2, &["west"], &all),
        ("north", 3, &[], &own),
    ] {
        model.apply(super::ordering(teller, id, evacuated));
        settle(&mut model);
        assert_eq!(
            backends(&model, "172.20.0.1"),
            expected,
            "{teller} {evacuated:?}"
        );
    }
}

#[test]
fn a_partial_evacuation_moves_its_share_whatever_the_number_of_backends() {
    for (there, percent, prefers_own_node) in [
        (1, 10, false),
        (30, 1, false),
        (30, 5, false),
        (200, 50, false),
        (30, 99, false),
        (2, 10, true),
    ] {
        let addresses = Vec::from_iter((0..there).map(|number| format!("10.2.0.{}", number + 4)));
        let mut changes = two_clusters();
        changes.extend(
            addresses
                .iter()
                .map(|ip| pod("west", ip, WEST_ID << 16 | 300, "192.0.2.21")),
        );
        changes.push(slice(
            "west",
            "web-w",
            &Vec::from_iter(addresses.iter().map(|ip| (ip.as_str(), Ready))),
        ));
        let mut declared = service(
            "172.20.0.1",
            if prefers_own_node {
                Affinity::None
            } else {
                Affinity::Local
            },
        );
        if let Change::Service {
            declaration: Some(declaration),
            ..
        } = &mut declared
        {
            declaration.own_node_first = prefers_own_node;
        }
        changes.push(declared);
        let mut order = super::ordering("east", 1, &["east"]);
        if let Change::Cluster { evacuates, .. } = &mut order {
            evacuates[0].extent.percent = percent;
        }
        changes.push(order);
        if prefers_own_node {
            // The node knows its pods by its range.
            for change in &mut changes {
                if let Change::Node {
                    name,
                    node: Some(node),
                    ..
                } = change
                    && &**name == "e1"
                {
                    node.pod_cidrs = vec!["10.1.0.0/24".parse().unwrap()];
                }
            }
        }
        let mut model = listed(changes, Tables::default());
        settle(&mut model);
        let list = backends(&model, "172.20.0.1");
        let moved = list.iter().filter(|ip| ip.starts_with("10.2.")).count() * 1_000 / list.len();
        let error = moved.abs_diff(usize::from(percent) * 10);
        assert!(
            error <= 10 + usize::from(percent),
            "{moved} of 1,000 in place of {percent} % to {there} backends"
        );
    }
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

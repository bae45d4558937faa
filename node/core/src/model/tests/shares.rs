//! Services that prefer clusters.

use clustermesh_api::manifest::ClusterPreference;

use super::*;

const VIP: &str = "172.20.0.1";

fn preferring(preference: &str) -> Change {
    let preference: ClusterPreference = serde_json::from_str(preference).unwrap();
    let Change::Service {
        service,
        declaration: Some(mut declaration),
    } = service(VIP, Affinity::None)
    else {
        panic!("not a service");
    };
    declaration.clusters = preference;
    Change::Service {
        service,
        declaration: Some(declaration),
    }
}

#[test]
fn each_cluster_gets_its_share_and_an_order_gives_all_to_the_first() {
    let mut model = listed(two_clusters(), Tables::default());
    let mut with = |preference: &str| {
        model.apply(preferring(preference));
        settle(&mut model);
        backends(&model, VIP)
    };
    let [e1, e2, west] = ["10.1.0.4", "10.1.1.4", "10.2.0.4"];
    assert_eq!(
        with(r#"{"weights":{"east":1,"west":1}}"#),
        [e1, e2, west, west]
    );
    assert_eq!(
        with(r#"{"weights":{"east":4,"west":1}}"#),
        [e1, e1, e2, e2, west]
    );
    assert_eq!(with(r#"{"weights":{"west":1}}"#), [west]);
    assert_eq!(with(r#"{"order":["west","east"]}"#), [west]);
    assert_eq!(with(r#"{"order":["north","east"]}"#), [e1, e2]);
    assert_eq!(with("{}"), [e1, e2, west]);
    // Without the preferred cluster the others take over.
    model.apply(preferring(r#"{"weights":{"west":1}}"#));
    model.apply(slice("west", "web-w", &[("10.2.0.4", Unusable)]));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), [e1, e2]);
}

#[test]
fn the_nearest_cluster_follows_the_own_one() {
    let mut changes = two_clusters();
    changes.extend([
        config("north", 3),
        node("north", "n1", "192.0.2.31", "10.3.0.1"),
        pod("north", "10.3.0.4", 3 << 16 | 300, "192.0.2.31"),
        slice("north", "web-n", &[("10.3.0.4", Ready)]),
        preferring(r#"{"nearest":true}"#),
    ]);
    let mut model = listed(changes, Tables::default());
    let position = Position {
        store_id: 7,
        revision: 10,
    };
    model.progress(&cluster("north"), position);
    let with = |model: &mut Model, order: &[&str]| {
        model.set_nearest(order.iter().map(|name| (*name).into()).collect());
        settle(model);
        backends(model, VIP)
    };
    let [west, north] = ["10.2.0.4", "10.3.0.4"];
    assert_eq!(
        with(&mut model, &["west", "east"]),
        ["10.1.0.4", "10.1.1.4"]
    );
    model.apply(slice("east", "web-e", &[]));
    assert_eq!(with(&mut model, &["west", "north"]), [west]);
    assert_eq!(with(&mut model, &["north", "west"]), [north]);
    assert_eq!(with(&mut model, &["west"]), [west]);
    assert_eq!(with(&mut model, &[]), [west, north], "nothing is measured");
    model.apply(slice("west", "web-w", &[("10.2.0.4", Unusable)]));
    assert_eq!(with(&mut model, &["west", "north"]), [north]);
}

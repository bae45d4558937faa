use clustermesh_api::manifest::{
    GLOBAL_ANNOTATION, IMPORT_ANNOTATION, KIND_SERVICE, SHARED_ANNOTATION,
};
use clustermesh_rpc::v1::ObjectRef;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::manifests::{plan_apply, plan_delete};
use crate::services::{ServiceJoin, survey};
use crate::store_copy::{Records, Selection};
use crate::test_support::{Lab, commit, service, with};

const NAMES: [&str; 3] = ["a", "b", "c"];

fn plain() -> Bytes {
    service("db", &[("app", "db")], &[(GLOBAL_ANNOTATION, "true")])
}

fn manifest(active: &str, generation: u64) -> Bytes {
    let passive = Vec::from_iter(NAMES.into_iter().filter(|name| *name != active));
    with(
        &plain(),
        "/spec/clusters",
        json!({"active": active, "passive": passive, "generation": generation}),
    )
}

fn empty(name: &str) -> Lab {
    let mut lab = Lab::new();
    lab.settings.name = name.to_owned();
    lab
}

fn cluster(name: &str) -> Lab {
    let mut lab = empty(name);
    lab.apply(&[manifest("a", 0)]);
    lab
}

/// The decision as agents get it.
fn in_force(lab: &Lab) -> Decision {
    *services(&lab.reader, "shop", "db")
        .pop()
        .unwrap()
        .1
        .status
        .active
        .unwrap()
}

fn command(cluster: &str, generation: u64) -> Bytes {
    ActiveClusterSpec {
        cluster: cluster.to_owned(),
        generation,
    }
    .for_service("shop", "db")
    .encode()
}

fn activate(lab: &mut Lab, cluster: &str) {
    lab.apply(&[command(cluster, in_force(lab).generation + 1)]);
}

fn published(lab: &Lab) -> (String, Bytes) {
    let mut join = ServiceJoin::from_view(lab.settings.clone(), &lab.reader);
    join.take_slices();
    let value = join
        .take_services(0)
        .into_iter()
        .find_map(|change| change.value);
    (
        format!("{}shop/db", Kind::Services.cache_prefix(&lab.settings.name)),
        value.unwrap(),
    )
}

fn hear(lab: &mut Lab, (key, value): (String, Bytes)) {
    lab.reader.put(key, value);
    let plan = plan_following(&lab.reader, "shop", "db");
    commit(&mut lab.reader, plan);
}

fn reported(lab: &Lab) -> Vec<String> {
    let own = lab.settings.name.as_str();
    let peers = Vec::from_iter(["a", "b", "c", "d"].into_iter().filter(|name| *name != own));
    let found = survey(&lab.reader, own, &peers).conditions;
    found
        .iter()
        .filter_map(|entry| Some(entry.code.strip_prefix("active-cluster-")?.to_owned()))
        .collect()
}

#[test]
fn a_manifest_switches_only_with_a_higher_generation() {
    let mut b = cluster("b");
    activate(&mut b, "b");
    assert_eq!(b.apply(&[manifest("a", 0)])[0].action(), Action::Unchanged);
    let service = ObjectRef {
        kind: KIND_SERVICE.to_owned(),
        namespace: "shop".to_owned(),
        name: "db".to_owned(),
    };
    let plan = plan_delete(&b.reader, &b.settings, &[service], 0).unwrap();
    commit(&mut b.reader, plan);
    for (named, generation, active) in [
        ("a", 0, "b"),
        ("a", 1, "b"),
        ("b", 1, "b"),
        ("c", 2, "c"),
        ("b", 1, "c"),
    ] {
        b.apply(&[manifest(named, generation)]);
        assert_eq!(in_force(&b).cluster, active);
        assert_eq!(
            reported(&b).concat(),
            if named == active { "" } else { "outdated" }
        );
    }
}

/// The manifest for `a`, with another name in its place.
fn mistyped(name: &str, generation: u64) -> Bytes {
    with(
        &manifest("a", generation),
        "/spec/clusters/active",
        json!(name),
    )
}

#[test]
fn a_corrected_manifest_ends_a_typo_in_all_clusters() {
    for (typo, generation) in [("aa", 0), ("z", 0), ("z", 3)] {
        let [mut a, mut b] = ["a", "b"].map(empty);
        for lab in [&mut a, &mut b] {
            lab.apply(&[mistyped(typo, generation)]);
            assert_eq!(in_force(lab).cluster, typo);
        }
        hear(&mut a, published(&b));
        hear(&mut b, published(&a));
        a.apply(&[manifest("a", generation)]);
        assert_eq!(in_force(&a).cluster, "a");
        assert_eq!(reported(&a), ["differs"]);
        b.apply(&[manifest("a", generation)]);
        hear(&mut a, published(&b));
        hear(&mut b, published(&a));
        for lab in [&a, &b] {
            assert_eq!(in_force(lab).cluster, "a");
            assert_eq!(reported(lab).concat(), "");
        }
    }
}

#[test]
fn a_typo_that_has_lost_is_no_rival_once_it_is_corrected() {
    let [mut a, mut b] = ["a", "b"].map(empty);
    a.apply(&[mistyped("z", 0)]);
    b.apply(&[manifest("b", 0)]);
    hear(&mut a, published(&b));
    assert!(reported(&a).concat().contains("conflict"));
    a.apply(&[manifest("b", 0)]);
    assert_eq!(reported(&a).concat(), "");
}

#[test]
fn a_typo_does_not_undo_a_command_or_a_cluster_that_has_served() {
    let mut commanded = cluster("b");
    activate(&mut commanded, "a");
    commanded.apply(&[mistyped("z", 1)]);
    assert_eq!(in_force(&commanded).cluster, "a");

    for (name, prefix) in [
        ("a", Kind::Services.state_prefix("a")),
        ("b", Kind::Services.cache_prefix("a")),
    ] {
        let (mut served, mut late) = (cluster(name), cluster("c"));
        let mut record = ClusterService::default();
        record
            .backends
            .insert("10.1.0.4".to_owned(), Default::default());
        let key = format!("{prefix}shop/db");
        hear(&mut served, (key.clone(), record.encode()));
        served.reader.delete(key.as_bytes());
        hear(&mut late, published(&served));
        late.reader.delete(published(&served).0.as_bytes());
        for lab in [&mut served, &mut late] {
            lab.apply(&[mistyped("z", 0)]);
            assert_eq!(in_force(lab).cluster, "a");
            assert_eq!(reported(lab), ["outdated"]);
        }
    }
}

#[test]
fn a_decision_outlives_its_cluster_and_the_store() {
    let [mut a, mut b, mut c] = NAMES.map(cluster);
    activate(&mut b, "b");
    hear(&mut c, published(&b));
    c.reader.delete(published(&b).0.as_bytes());
    hear(&mut c, published(&a));
    assert_eq!(reported(&c), ["outdated", "differs"]);
    hear(&mut a, published(&c));
    assert_eq!(in_force(&a), in_force(&b));

    a.apply(&[with(
        &manifest("a", 0),
        "/metadata/owner",
        json!("kubernetes"),
    )]);
    let (mut copy, mut restored) = (Selection::new("a"), empty("a"));
    for kv in a.reader.list(b"clustermesh.io/") {
        copy.apply(&kv.key, Some(kv.value));
    }
    for (key, value) in serde_json::from_slice::<Records>(&copy.encode()).unwrap() {
        restored.reader.put(key, value);
    }
    restored.apply(&[manifest("a", 0)]);
    assert_eq!(in_force(&restored), in_force(&b));
}

#[test]
fn rivals_are_reported_on_both_sides_until_the_next_decision() {
    for (commands_in_b, winner) in [(1, "a"), (2, "b")] {
        let [mut a, mut b] = ["a", "b"].map(cluster);
        activate(&mut a, "a");
        (0..commands_in_b).for_each(|_| activate(&mut b, "b"));
        for is_reported in [true, false] {
            hear(&mut a, published(&b));
            hear(&mut b, published(&a));
            for lab in [&a, &b] {
                assert_eq!(in_force(lab).cluster, winner);
                assert_eq!(reported(lab).concat().contains("conflict"), is_reported);
            }
            activate(&mut b, winner);
        }
    }
}

#[test]
fn a_command_in_a_rebuilt_cluster_rivals_only_what_its_manifest_lacks() {
    // Cluster a has switched to c and then to b, at generation 2.
    for (named, generation, is_rival) in [
        ("b", 2, false),
        ("b", 5, false),
        ("a", 2, true),
        ("c", 1, true),
    ] {
        let [mut a, mut rebuilt] = [cluster("a"), empty("b")];
        activate(&mut a, "c");
        activate(&mut a, "b");
        rebuilt.apply(&[manifest(named, generation)]);
        activate(&mut rebuilt, "a");
        activate(&mut rebuilt, "c");
        let before = published(&a);
        hear(&mut a, published(&rebuilt));
        hear(&mut rebuilt, before);
        for lab in [&a, &rebuilt] {
            assert_eq!(in_force(lab).cluster, "c");
            let found = reported(lab).concat();
            assert_eq!(
                found.contains("conflict"),
                is_rival,
                "{named} at {generation}: {found}"
            );
        }
    }
}

#[test]
fn a_peer_decides_only_within_the_local_manifest() {
    let to_stranger = with(&manifest("a", 1), "/spec/clusters/active", json!("d"));
    for (peer, theirs) in [
        ("d", manifest("b", 1)),
        ("b", manifest("b", 1 << 53)),
        ("b", to_stranger),
        ("b", plain()),
    ] {
        let [mut a, mut peer] = ["a", peer].map(cluster);
        peer.apply(&[theirs]);
        hear(&mut a, published(&peer));
        assert_eq!(in_force(&a), in_force(&cluster("a")));
        assert_eq!(reported(&a), ["differs"]);
    }
    let mut a = empty("a");
    a.apply(&[plain()]);
    hear(&mut a, published(&cluster("b")));
    assert_eq!(recorded(&a.reader, "shop", "db"), None);
    assert_eq!(reported(&a), ["differs"]);
}

#[test]
fn a_command_that_no_peer_would_follow_is_refused() {
    for (lab, command, expected) in [
        (empty("a"), command("b", 1), "no such Service"),
        (cluster("a"), command("d", 1), "names d neither"),
        (cluster("d"), command("b", 1), "in one of them"),
        (cluster("a"), command("b", 0), "next generation"),
        (cluster("a"), command("b", u64::MAX), "next generation"),
    ] {
        let errors = plan_apply(&lab.reader, &lab.settings, &[command], 0)
            .err()
            .unwrap();
        assert!(errors[0].to_string().contains(expected), "{errors:?}");
    }
}

#[test]
fn an_export_publishes_the_decision_of_its_import() {
    let import = with(&manifest("a", 0), "/metadata/name", json!("derived"));
    let annotations = json!({GLOBAL_ANNOTATION: "true", SHARED_ANNOTATION: "false", IMPORT_ANNOTATION: r#"{"service":"db","clusters":{}}"#});
    let (mut a, mut b) = (cluster("a"), empty("b"));
    b.apply(&[with(&import, "/metadata/annotations", annotations), plain()]);
    activate(&mut b, "b");
    hear(&mut a, published(&b));
    assert_eq!(in_force(&a).cluster, "b");
    let active = services(&b.reader, "shop", "db")
        .into_iter()
        .map(|(_, service)| service.clusters_in_force().active);
    assert_eq!(Vec::from_iter(active), [None, Some("b".to_owned())]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn all_clusters_agree_on_the_highest_decision(steps in prop::collection::vec((0..4_u8, 0..3_usize, 0..3_usize, 0..5_u64), 0..16)) {
        let mut labs = NAMES.map(cluster);
        let rank = |lab: &Lab| (in_force(lab).generation, Reverse(in_force(lab).cluster));
        for (kind, here, other, generation) in steps {
            let (before, record) = (rank(&labs[here]), published(&labs[other]));
            match kind {
                0 => activate(&mut labs[here], NAMES[other]),
                1 => drop(labs[here].apply(&[manifest(NAMES[other], generation)])),
                _ => hear(&mut labs[here], record),
            }
            prop_assert!(rank(&labs[here]) >= before);
        }
        let highest = labs.iter().map(rank).max().unwrap();
        for from in (0..3).cycle().take(6) {
            let record = published(&labs[from]);
            hear(&mut labs[(from + 1) % 3], record);
        }
        for lab in &labs {
            prop_assert_eq!(&rank(lab), &highest);
            prop_assert_eq!(in_force(lab), in_force(&labs[0]));
        }
    }
}

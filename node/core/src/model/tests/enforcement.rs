//! Rounds while the policy compiler lags.

use super::*;
use crate::health::reachability::NodeName;
use crate::policy::Subject;

const VIP: &str = "172.20.0.1";

fn compile(model: &mut Model, snapshot: &Snapshot) {
    model.observe(Observation::PoliciesWritten(snapshot.policy_mark(true)));
    settle(model);
}

fn enforced() -> Model {
    let mut model = listed(two_clusters(), Tables::default());
    model.observe(Observation::PolicyInputs(Box::default()));
    settle(&mut model);
    assert!(!model.has_policies_in_force() && revision(&model).is_none());
    let snapshot = model.snapshot();
    compile(&mut model, &snapshot);
    assert!(model.has_policies_in_force() && model.actual() == model.wanted());
    model
}

/// Adds the pod 10.2.0.NUMBER with a new identity, at revision NUMBER.
fn add_backend(model: &mut Model, number: u32) -> Snapshot {
    let (identity, ip) = (WEST_ID << 16 | (400 + number), format!("10.2.0.{number}"));
    model.apply(Change::Identity {
        identity,
        subject: Some(Box::new(Subject::default())),
    });
    model.apply(pod("west", &ip, identity, "192.0.2.21"));
    model.apply(slice("west", &ip, &[(&ip, Ready)]));
    model.progress(
        &cluster("west"),
        Position {
            store_id: 7,
            revision: number.into(),
        },
    );
    settle(model);
    model.snapshot()
}

fn revision(model: &Model) -> Option<i64> {
    Some(model.applied().get("west")?.revision)
}

#[test]
fn an_address_and_its_revision_wait_only_for_their_own_version() {
    let mut model = enforced();
    let state = |model: &Model| {
        let has = |ip| model.actual().ipcache.contains_key(&host_key(parse(ip)));
        (has("10.2.0.11"), has("10.2.0.12"), revision(model))
    };
    let [first, second] = [11, 12].map(|number| add_backend(&mut model, number));
    assert_eq!(state(&model), (false, false, Some(10)));
    assert_eq!(backends(&model, VIP).len(), 3);
    compile(&mut model, &first);
    assert_eq!(state(&model), (true, false, Some(11)));
    assert_eq!(backends(&model, VIP).len(), 4);
    compile(&mut model, &second);
    assert_eq!(state(&model), (true, true, Some(12)));
    assert_eq!(model.actual(), model.wanted());
    assert_eq!(state(&first), (false, false, Some(10)));
}

#[test]
fn a_dead_node_leaves_while_a_new_backend_waits() {
    let mut model = enforced();
    add_backend(&mut model, 11);
    let dead = NodeName {
        cluster: "east".into(),
        node: "e2".into(),
    };
    model.observe(Observation::DeadNodes([dead].into_iter().collect()));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.0.4", "10.2.0.4"]);
}

#[test]
fn an_address_that_waits_names_no_deleted_node() {
    let mut model = enforced();
    add_backend(&mut model, 11);
    model.apply(node("east", "e3", "192.0.2.3", "10.1.3.1"));
    model.apply(pod("east", "10.1.1.4", 1 << 16 | 301, "192.0.2.3"));
    model.apply(Change::Node {
        cluster: cluster("east"),
        name: "e2".into(),
        node: None,
    });
    settle(&mut model);
    let actual = model.actual();
    assert!(
        actual
            .ipcache
            .values()
            .all(|of| actual.nodes.contains_key(&of.node_index))
    );
    let snapshot = model.snapshot();
    compile(&mut model, &snapshot);
    assert_eq!(model.actual(), model.wanted());
}

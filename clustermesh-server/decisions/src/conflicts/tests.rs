use serde_json::{Value, json};

use super::*;
use crate::allocate::lost_allocations;
use crate::test_support::{Lab, commit, service, with, workload};

fn object(kind: &str, metadata: &Value, spec: &Value) -> Bytes {
    let all = json!({"apiVersion": "clustermesh.io/v1", "kind": kind, "metadata": metadata, "spec": spec});
    all.to_string().into()
}

/// Creates one object of each kind that has numbers.
fn populate(lab: &mut Lab, name: &str, underlay: &str) {
    lab.node(name, underlay);
    lab.connect(name);
    let (pool, own) = (
        json!({"name": "pool"}),
        json!({"name": name, "namespace": "shop"}),
    );
    let egress = json!({"destinationCIDRs": ["100.64.0.0/24"], "gateways": [{"node": name, "pool": "pool"}]});
    lab.apply(&[
        object(
            "LoadBalancerIPPool",
            &pool,
            &json!({"addresses": ["198.51.100.0/24"]}),
        ),
        object("EgressIPPool", &pool, &json!({"cidrs": ["203.0.113.0/24"]})),
        object("EgressGatewayPolicy", &own, &egress),
        workload(name, &[("app", name)]),
        with(
            &service(name, &[("app", name)], &[]),
            "/spec/type",
            json!("LoadBalancer"),
        ),
    ]);
}

fn ledger(lab: &Lab) -> BTreeMap<String, u64> {
    let mut all = BTreeMap::new();
    scan_allocated(&lab.reader, |number, owner, _| {
        _ = all.insert(number, owner)
    });
    all
}

/// Returns the objects that are still in conflict.
fn report(lab: &mut Lab, node: &str, ledger: &BTreeMap<String, u64>, running: &str) -> Vec<String> {
    lab.reserve(node, ledger.clone());
    for conflict in repairable(conflicts(&lab.reader), node, |name| name == running) {
        loop {
            let plan = plan_repair(&lab.reader, &lab.settings, &conflict, lab.now_unix_ms);
            assert!(!plan.txn.allocates());
            if commit(&mut lab.reader, plan) == Step::Done(()) {
                break;
            }
        }
    }
    let left = conflicts(&lab.reader)
        .into_iter()
        .map(|of| of.condition().object);
    Vec::from_iter(BTreeSet::from_iter(left))
}

#[test]
fn objects_from_the_backup_give_up_the_numbers_that_have_passed_on() {
    let (mut lab, mut lost) = (Lab::new(), Lab::new());
    populate(&mut lab, "old", "192.0.2.1");
    populate(&mut lost, "new", "192.0.2.2");
    let mut known = ledger(&lost);
    assert!(known.keys().eq(ledger(&lab).keys()));

    let named = ["egress policy old", "node old", "service shop/old"];
    assert_eq!(report(&mut lab, "n1", &known, ""), named);
    let outdated = lost_allocations(&lab.reader, "n2", 0, known.clone());
    assert!(outdated.numbers.is_empty(), "{outdated:?}");
    assert_eq!(report(&mut lab, "n2", &known, "old"), ["node old"]);
    assert!(report(&mut lab, "n3", &known, "").is_empty());

    populate(&mut lab, "new", "192.0.2.2");
    let now = ledger(&lab);
    assert!(known.remove("65537").is_some() && !now.contains_key("65537"));
    for (number, owner) in &known {
        assert_eq!(now.get(number), Some(owner), "{number}");
    }
}

#[test]
fn one_node_renumbers_few_identities_however_many_workloads_have_them() {
    let mut lab = Lab::new();
    for batch in 0..11 {
        let replica = |index: u32| workload(&format!("web-{batch}-{index}"), &[]);
        lab.apply(&Vec::from_iter((0..100).map(replica)));
    }
    for index in 0..RENUMBERED_BY_ONE_MAX {
        let name = format!("w{index}");
        lab.apply(&[workload(&name, &[("app", &name)])]);
    }
    let known = ledger(&lab).into_keys().map(|number| (number, 7)).collect();
    assert_eq!(report(&mut lab, "n1", &known, "").len(), 1);
    let usage = lab.reader.identity_usage();
    assert!(usage.workloads_of(65_537).is_empty());
    assert_eq!(usage.allocated(), RENUMBERED_BY_ONE_MAX + 1);
    assert!(report(&mut lab, "n2", &known, "").is_empty());
}

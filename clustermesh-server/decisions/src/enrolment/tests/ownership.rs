//! A machine and a pod, or a machine and a node, that want one name.

use clustermesh_api::records::IpIdentityPair;
use clustermesh_rpc::v1::ObjectRef;

use super::*;
use crate::claims::{ClaimError, NodeMemo, plan_upsert};
use crate::manifests::{ApplyError, plan_apply, plan_delete};
use crate::members::stored_workload;
use crate::test_support::{claim, with};

/// Addresses of the first machine, and of a pod on the first node.
const OF_MACHINE: &str = "10.1.255.253";
const OF_POD: &str = "10.1.0.4";

/// Node `n1`, and the machine `db-0` with its endpoint.
fn joined() -> Lab {
    let mut lab = lab(5);
    lab.node("n1", "192.0.2.1");
    join(&mut lab, &asked("db-0", "k1")).unwrap();
    lab.node("db-0", "192.0.2.7");
    lab.endpoint("db-0", "db-0", OF_MACHINE);
    lab
}

fn revoke(lab: &mut Lab) {
    let plan = plan_revoke_machine(&lab.reader, &lab.settings, "db-0").unwrap();
    commit(&mut lab.reader, plan);
}

fn of_pod() -> Bytes {
    pod("db-0", &[("app", "secret")])
}

fn of_kubernetes() -> Bytes {
    let owned = with(&of_pod(), "/metadata/owner", "kubernetes".into());
    with(&owned, "/spec/node", "n1".into())
}

fn delete_workload(lab: &mut Lab) -> Result<(), Vec<ApplyError>> {
    let object = ObjectRef {
        kind: KIND_WORKLOAD.to_owned(),
        namespace: "shop".to_owned(),
        name: "db-0".to_owned(),
    };
    let plan = plan_delete(&lab.reader, &lab.settings, &[object], 0)?;
    commit(&mut lab.reader, plan);
    Ok(())
}

fn refusal(lab: &Lab, node: &str, address: &str) -> ClaimError {
    let (claim, memo) = (claim("db-0", &[address]), &mut NodeMemo::default());
    plan_upsert(&lab.reader, &lab.settings, node, memo, &claim).unwrap_err()
}

fn identity_at(lab: &Lab, address: &str) -> Option<u32> {
    let kv = lab.reader.get(&keys::address(address.parse().unwrap()))?;
    Some(IpIdentityPair::decode(&kv.value).unwrap().id)
}

fn stored(lab: &Lab) -> Option<StoredWorkload> {
    stored_workload(&lab.reader, "shop", "db-0")
}

#[test]
fn a_pod_gets_the_workload_name_of_a_machine_only_after_its_revocation() {
    let mut lab = joined();
    let on_machine = with(&of_kubernetes(), "/spec/node", "db-0".into());
    let on_node = with(&of_pod(), "/spec/node", "n1".into());
    for manifest in [of_pod(), of_kubernetes(), on_machine, on_node] {
        let errors = plan_apply(&lab.reader, &lab.settings, &[manifest], 0).unwrap_err();
        assert!(
            errors[0].to_string().contains("vm revoke db-0"),
            "{errors:?}"
        );
    }
    let errors = delete_workload(&mut lab).unwrap_err();
    assert!(matches!(errors[0], ApplyError::OfMachine { .. }));
    let error = refusal(&lab, "n1", OF_POD);
    assert!(matches!(error, ClaimError::WorkloadOfMachine { .. }));
    // Other nodes do not learn of it, so they attach no pod under its identity.
    assert_eq!(stored(&lab).unwrap().object.spec.node.unwrap(), "db-0");
    lab.apply(&[with(&of_pod(), "/metadata/namespace", "pay".into())]);

    revoke(&mut lab);
    lab.apply(&[of_kubernetes()]);
    lab.endpoint("n1", "db-0", OF_POD);
    revoke(&mut lab);
    assert!(stored(&lab).is_some() && identity_at(&lab, OF_POD).is_some());
}

#[test]
fn an_operator_changes_the_labels_of_a_machine_by_naming_it_as_the_node() {
    let mut lab = joined();
    let outcomes = lab.apply(&[with(&of_pod(), "/spec/node", "db-0".into())]);
    assert_eq!(identity_at(&lab, OF_MACHINE), Some(outcomes[0].identity));
}

#[test]
fn of_a_concurrent_join_and_apply_only_one_is_committed() {
    let lab = lab(1);
    let joining = plan_redeem(&lab.reader, &lab.settings, &asked("db-0", "k1"), 1_000_000);
    let applying = plan_apply(&lab.reader, &lab.settings, &[of_pod()], 0);
    let (joining, applying) = (joining.unwrap().txn, applying.unwrap().txn);
    for (first, second) in [(&joining, &applying), (&applying, &joining)] {
        let mut reader = lab.reader.clone();
        reader.apply(first.writes().clone());
        assert!(!second.holds(&reader));
    }
}

#[test]
fn a_machine_does_not_take_the_name_of_a_pod_that_outlives_its_workload() {
    let mut lab = lab(1);
    lab.node("n1", "192.0.2.1");
    lab.apply(&[of_pod()]);
    lab.endpoint("n1", "db-0", OF_POD);
    delete_workload(&mut lab).unwrap();
    let error = join(&mut lab, &asked("db-0", "k1")).unwrap_err();
    assert!(matches!(error, EnrolmentError::NameTaken { .. }), "{error}");
}

#[test]
fn a_pods_workload_that_an_earlier_release_gave_to_a_machine_goes_back_to_the_pod() {
    let mut lab = joined();
    let Ok(Manifest::Workload(manifest)) = Manifest::from_json(&of_kubernetes()) else {
        panic!("no Workload")
    };
    let mut draft = Draft::new(&lab.reader);
    let outcome = apply_workload(&mut draft, &lab.settings, manifest, 0).unwrap();
    let txn = draft.into_txn();
    lab.reader.apply(txn.writes().clone());
    assert_eq!(identity_at(&lab, OF_MACHINE), Some(outcome.identity));

    assert_eq!(repair(&mut lab), ["db-0"]);
    assert_eq!(identity_at(&lab, OF_MACHINE), None);
    assert_eq!(repair(&mut lab), [""; 0]);
    let error = refusal(&lab, "db-0", OF_MACHINE);
    assert!(matches!(error, ClaimError::Displaced { .. }), "{error}");
    // A repeated join would overwrite the pod's Workload.
    join(&mut lab, &asked("db-0", "k1")).unwrap_err();
    lab.endpoint("n1", "db-0", OF_POD);
    revoke(&mut lab);
    assert_eq!(stored(&lab).unwrap().status.identity, outcome.identity);
}

#[test]
fn a_machines_workload_of_an_earlier_release_is_bound_to_its_node() {
    let mut lab = joined();
    let present = stored(&lab).unwrap();
    let mut earlier = present.clone();
    earlier.object.spec.node = None;
    let key = keys::workload("shop", "db-0");
    lab.reader.put(key.clone(), earlier.encode());
    assert_eq!(repair(&mut lab), ["db-0"]);
    assert_eq!(stored(&lab), Some(present));

    // A pod that runs under it keeps it.
    lab.reader.put(key, earlier.encode());
    let holders = format!(r#"{{"db-0":["{OF_MACHINE}"],"n1":["{OF_POD}"]}}"#);
    lab.reader
        .put("clustermesh.io/alloc/endpoints/shop/db-0", holders);
    assert_eq!(repair(&mut lab), ["db-0"]);
    assert_eq!(stored(&lab).unwrap().object.spec.node.unwrap(), "n1");
    assert_eq!(identity_at(&lab, OF_MACHINE), None);
}

#[test]
fn a_revoked_machine_blocks_its_own_certificates_and_no_node() {
    let mut lab = joined();
    let check = |lab: &Lab, key_sha256, is_machine| {
        let certificate = NodeCertificate {
            node: "db-0",
            key_sha256,
            is_machine,
        };
        check_certificate(&lab.reader, certificate)
    };
    let name = || "db-0".to_owned();
    assert_eq!(check(&lab, "k1", true), Ok(()));
    let taken = Err(ClaimError::NameOfMachine(name()));
    assert_eq!(check(&lab, "of-node", false), taken);
    revoke(&mut lab);
    for (key, is_machine) in [("k1", true), ("k1", false), ("earlier", true)] {
        let revoked = Err(ClaimError::Revoked(name()));
        assert_eq!(check(&lab, key, is_machine), revoked);
    }
    assert_eq!(check(&lab, "of-node", false), Ok(()));

    // It is a node in every respect: it gets a node's block, and runs pods.
    lab.node("db-0", "192.0.2.7");
    lab.apply(&[pod("cart-0", &[])]);
    lab.endpoint("db-0", "cart-0", "10.1.1.4");
    revoke(&mut lab);
    assert!(identity_at(&lab, "10.1.1.4").is_some());
    join(&mut lab, &asked("db-0", "k2")).unwrap_err();
}

#[test]
fn a_repeated_join_keeps_the_labels_that_an_operator_has_changed() {
    let mut lab = lab(1);
    join(&mut lab, &asked("db-1", "aa")).unwrap();
    let labelled = pod("db-1", &[("tier", "quarantine")]);
    lab.apply(&[with(&labelled, "/spec/node", "db-1".into())]);
    let stored = |lab: &Lab| {
        lab.reader
            .get(&keys::workload("shop", "db-1"))
            .unwrap()
            .value
    };
    let edited = stored(&lab);
    assert!(String::from_utf8_lossy(&edited).contains("quarantine"));
    join(&mut lab, &asked("db-1", "aa")).unwrap();
    assert_eq!(stored(&lab), edited);
}

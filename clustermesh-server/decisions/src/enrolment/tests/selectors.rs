//! A machine's own labels and name do not make it an egress gateway.

use clustermesh_api::manifest::{KIND_EGRESS_GATEWAY_POLICY, StoredEgressGatewayPolicy};
use clustermesh_api::records::{HOST_NAME_LABEL, Node, ZONE_LABEL};
use clustermesh_rpc::v1::ObjectRef;
use serde_json::{Value, json};

use super::*;
use crate::claims::plan_hello_from;
use crate::egress::plan_gateways;
use crate::manifests::plan_delete;
use crate::members::APPROVAL_PROOF;
use crate::test_support::{hello, with};

const NONE: [&str; 0] = [];

/// The machine `gw` joins, and says that it is in the zone `dmz`.
fn arrive(lab: &mut Lab, key: &str) {
    join(lab, &asked("gw", key)).unwrap();
    connect(lab);
}

fn connect(lab: &mut Lab) {
    let mut says = hello("gw", "192.0.2.7");
    for (key, value) in [(ZONE_LABEL, "dmz"), (HOST_NAME_LABEL, "gw")] {
        says.labels.insert(key.to_owned(), value.to_owned());
    }
    let seen = "192.0.2.7".parse().ok();
    let plan = plan_hello_from(&lab.reader, &lab.settings, &says, seen).unwrap();
    commit(&mut lab.reader, plan);
}

fn by_label(key: &str, value: &str) -> Value {
    json!({"nodeSelector": {"matchLabels": {key: value}}})
}

/// Applies a policy with this gateway. Returns the nodes that it gets.
fn apply(lab: &mut Lab, gateway: &Value) -> Vec<String> {
    let policy = json!({
        "apiVersion": "clustermesh.io/v1", "kind": "EgressGatewayPolicy",
        "metadata": {"name": "billing", "namespace": "shop"},
        "spec": {"destinationCIDRs": ["203.0.113.0/24"], "gateways": [gateway]}
    });
    lab.apply(&[policy.to_string().into()]);
    let applied = stored(lab);
    assert_eq!(gateways(lab), applied);
    applied
}

fn stored(lab: &Lab) -> Vec<String> {
    let kv = lab.reader.get(&keys::egress_policy("shop", "billing"));
    let stored = StoredEgressGatewayPolicy::decode(&kv.unwrap().value).unwrap();
    stored
        .status
        .gateways
        .into_iter()
        .map(|of| of.node)
        .collect()
}

/// The gateways after a pass of the controller.
fn gateways(lab: &mut Lab) -> Vec<String> {
    let plan = plan_gateways(&lab.reader, &lab.settings, &Default::default());
    commit(&mut lab.reader, plan);
    stored(lab)
}

fn record(lab: &Lab) -> Node {
    Node::decode(&lab.reader.get(&keys::node("c1", "gw")).unwrap().value).unwrap()
}

#[test]
fn selectors_see_only_the_labels_that_the_operator_gave() {
    let mut lab = lab(1);
    arrive(&mut lab, "k1");
    assert_eq!(record(&lab).zone(), Some("dmz"));
    let others = json!({"nodeSelector": {"matchExpressions": [
        {"key": HOST_NAME_LABEL, "operator": "NotIn", "values": ["gw"]}
    ]}});
    for gateway in [by_label(ZONE_LABEL, "dmz"), others] {
        assert_eq!(apply(&mut lab, &gateway), NONE, "{gateway}");
    }
    assert_eq!(apply(&mut lab, &by_label("app", "db")), ["gw"]);
    assert_eq!(apply(&mut lab, &json!({"node": "gw"})), ["gw"]);

    let granted = pod("gw", &[(ZONE_LABEL, "north"), (HOST_NAME_LABEL, "gw")]);
    lab.apply(&[with(&granted, "/spec/node", "gw".into())]);
    assert_eq!(repair(&mut lab), ["gw"]);
    assert_eq!(record(&lab).zone(), Some("north"));
    for gateway in [
        by_label(ZONE_LABEL, "north"),
        by_label(HOST_NAME_LABEL, "gw"),
    ] {
        assert_eq!(apply(&mut lab, &gateway), ["gw"], "{gateway}");
    }
}

#[test]
fn a_name_means_the_machine_that_had_it_when_the_policy_first_named_it() {
    let (mut lab, named) = (lab(2), json!({"node": "gw"}));
    apply(&mut lab, &named);
    arrive(&mut lab, "k1");
    assert_eq!(gateways(&mut lab), NONE);
    assert_eq!(apply(&mut lab, &named), NONE);

    let policy = ObjectRef {
        kind: KIND_EGRESS_GATEWAY_POLICY.to_owned(),
        namespace: "shop".to_owned(),
        name: "billing".to_owned(),
    };
    let plan = plan_delete(&lab.reader, &lab.settings, &[policy], 0).unwrap();
    commit(&mut lab.reader, plan);
    assert_eq!(apply(&mut lab, &named), ["gw"]);
    assert_eq!(apply(&mut lab, &named), ["gw"]);

    // Another machine takes the name between two passes of the controller.
    let plan = plan_revoke_machine(&lab.reader, &lab.settings, "gw").unwrap();
    commit(&mut lab.reader, plan);
    arrive(&mut lab, "k2");
    assert_eq!(apply(&mut lab, &named), NONE);
}

#[test]
fn a_name_counts_that_the_operator_has_approved() {
    let mut lab = lab(1);
    apply(&mut lab, &json!({"node": "gw"}));
    join(&mut lab, &asked("gw", "k1")).unwrap();
    let approved = MachineRecord {
        token: APPROVAL_PROOF.to_owned(),
        ..machine(&lab.reader, "gw").unwrap()
    };
    lab.reader.put(machine_key("gw"), write(&approved));
    connect(&mut lab);
    assert_eq!(gateways(&mut lab), ["gw"]);
}

#[test]
fn a_machine_of_a_peer_does_not_take_a_vacant_name_either() {
    let mut lab = lab(1);
    arrive(&mut lab, "k1");
    apply(&mut lab, &json!({"cluster": "c2", "node": "gw"}));
    let copy = record(&lab).encode();
    lab.reader.put("cilium/cache/nodes/v1/c2/gw", copy);
    assert_eq!(gateways(&mut lab), NONE);
    apply(&mut lab, &json!({"node": "other"}));
    let named = json!({"cluster": "c2", "node": "gw"});
    assert_eq!(apply(&mut lab, &named), ["gw"]);
}

#[test]
fn after_an_upgrade_a_gateway_keeps_its_name_and_loses_its_own_labels() {
    for (gateway, expected) in [
        (json!({"node": "gw"}), &["gw"][..]),
        (by_label(HOST_NAME_LABEL, "gw"), &["gw"]),
        (by_label(ZONE_LABEL, "dmz"), &[]),
    ] {
        let mut lab = lab(1);
        arrive(&mut lab, "k1");
        let (present, mut earlier) = (record(&lab), record(&lab));
        earlier.extension.as_mut().unwrap().machine = None;
        earlier.labels.insert(ZONE_LABEL.into(), "dmz".into());
        lab.reader.put(keys::node("c1", "gw"), earlier.encode());
        assert_eq!(apply(&mut lab, &gateway), ["gw"]);
        lab.reader
            .delete(b"clustermesh.io/alloc/egress-machines/shop/billing");

        assert_eq!(repair(&mut lab), ["gw"]);
        assert_eq!(record(&lab), present);
        assert_eq!(gateways(&mut lab), expected, "{gateway}");
        assert_eq!(apply(&mut lab, &gateway), expected, "{gateway}");
    }
}

#[test]
fn a_host_name_in_a_selector_counts_like_the_field_node() {
    let listed = json!({"nodeSelector": {"matchExpressions": [
        {"key": HOST_NAME_LABEL, "operator": "In", "values": ["other", "gw"]}
    ]}});
    for gateway in [by_label(HOST_NAME_LABEL, "gw"), listed] {
        let mut lab = lab(2);
        arrive(&mut lab, "k1");
        assert_eq!(apply(&mut lab, &gateway), ["gw"], "{gateway}");

        let plan = plan_revoke_machine(&lab.reader, &lab.settings, "gw").unwrap();
        commit(&mut lab.reader, plan);
        arrive(&mut lab, "k2");
        assert_eq!(apply(&mut lab, &gateway), NONE, "{gateway}");
        let plan = plan_gateways(&lab.reader, &lab.settings, &Default::default());
        let told = plan.result.left_out.first().unwrap();
        assert!(told.contains("machine c1/gw"), "{told}");
    }
}

#[test]
fn a_policy_of_an_earlier_release_keeps_its_machine_over_an_absence() {
    let mut lab = lab(2);
    arrive(&mut lab, "k1");
    apply(&mut lab, &json!({"node": "gw"}));
    lab.reader
        .delete(b"clustermesh.io/alloc/egress-machines/shop/billing");
    assert_eq!(gateways(&mut lab), ["gw"]);
    let plan = plan_gateways(&lab.reader, &lab.settings, &Default::default());
    assert_eq!(plan.result.changed, NONE);

    let present = record(&lab).encode();
    lab.reader.delete(&keys::node("c1", "gw"));
    assert_eq!(gateways(&mut lab), NONE);
    lab.reader.put(keys::node("c1", "gw"), present);
    assert_eq!(gateways(&mut lab), ["gw"]);

    let plan = plan_revoke_machine(&lab.reader, &lab.settings, "gw").unwrap();
    commit(&mut lab.reader, plan);
    arrive(&mut lab, "k2");
    assert_eq!(gateways(&mut lab), NONE);
}

#[test]
fn a_machine_of_a_peer_stays_a_gateway_when_the_peer_upgrades() {
    const COPY: &str = "cilium/cache/nodes/v1/c2/gw";
    for (was_vacant, expected) in [(false, &["gw"][..]), (true, &[])] {
        let mut lab = lab(1);
        arrive(&mut lab, "k1");
        let (present, mut earlier) = (record(&lab), record(&lab));
        earlier.extension.as_mut().unwrap().machine = None;
        lab.reader.put(COPY, earlier.encode());
        let named = json!({"cluster": "c2", "node": "gw"});
        assert_eq!(apply(&mut lab, &named), ["gw"]);
        if was_vacant {
            lab.reader.delete(COPY.as_bytes());
            assert_eq!(gateways(&mut lab), NONE);
        }
        lab.reader.put(COPY, present.encode());
        assert_eq!(gateways(&mut lab), expected);

        let mut successor = present;
        let machine = successor.extension.as_mut().unwrap().machine.as_mut();
        machine.unwrap().key_sha256 = "another".to_owned();
        lab.reader.put(COPY, successor.encode());
        assert_eq!(gateways(&mut lab), NONE);
    }
}

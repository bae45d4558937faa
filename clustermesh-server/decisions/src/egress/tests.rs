use clustermesh_api::manifest::KIND_EGRESS_GATEWAY_POLICY;
use clustermesh_api::records::{NodeEgress, NodeExtension, SessionState};
use clustermesh_rpc::v1::ObjectRef;

use super::*;
use crate::claims::plan_session;
use crate::manifests::{plan_apply, plan_delete};
use crate::test_support::{Lab, commit, with};

fn policy(gateways: &serde_json::Value) -> bytes::Bytes {
    serde_json::json!({
        "apiVersion": "clustermesh.io/v1", "kind": "EgressGatewayPolicy",
        "metadata": {"name": "billing", "namespace": "shop"},
        "spec": {"destinationCIDRs": ["203.0.113.0/24"], "gateways": gateways}
    })
    .to_string()
    .into()
}

fn planned(lab: &Lab) -> Vec<String> {
    let kv = lab.reader.get(&keys::egress_policy("shop", "billing"));
    let stored = StoredEgressGatewayPolicy::decode(&kv.unwrap().value).unwrap();
    let gateways = stored.status.gateways.into_iter();
    gateways
        .map(|g| format!("{}/{}", g.cluster, g.node))
        .collect()
}

fn put_node(lab: &mut Lab, tree: Tree, cluster: &str, name: &str, role: &str) {
    let node = Node {
        name: name.to_owned(),
        cluster: cluster.to_owned(),
        labels: [("role".to_owned(), role.to_owned())].into(),
        ..Node::default()
    };
    let key = RecordKey::Node {
        tree,
        cluster: cluster.to_owned(),
        name: name.to_owned(),
    };
    lab.reader.put(key.to_bytes(), node.encode());
}

#[test]
fn gateways_are_the_named_nodes_that_there_are_in_their_order() {
    let mut lab = Lab::new();
    put_node(&mut lab, Tree::State, "c1", "n1", "worker");
    put_node(&mut lab, Tree::State, "c1", "n2", "egress");
    put_node(&mut lab, Tree::State, "c1", "n3", "egress");
    put_node(&mut lab, Tree::Cache, "c2", "m1", "egress");
    let egress = serde_json::json!({"matchLabels": {"role": "egress"}});
    let gateways = serde_json::json!([
        {"node": "n3"}, {"node": "n9"}, {"nodeSelector": egress},
        {"cluster": "c2", "nodeSelector": egress}
    ]);
    let outcomes = lab.apply(&[policy(&gateways)]);
    assert_eq!(outcomes[0].action(), Action::Created);
    assert_eq!(planned(&lab), ["c1/n3", "c1/n2", "c2/m1"]);
    let again = lab.apply(&[policy(&gateways)]);
    assert_eq!(again[0].action(), Action::Unchanged);
}

#[test]
fn a_policy_from_kubernetes_does_not_replace_an_operators() {
    let mut lab = Lab::new();
    let of_operator = policy(&serde_json::json!([{"node": "n1"}]));
    let mut owned: serde_json::Value = serde_json::from_slice(&of_operator).unwrap();
    owned["metadata"]["owner"] = "kubernetes".into();
    let owned = [bytes::Bytes::from(owned.to_string())];
    lab.apply(&owned);
    lab.apply(&owned);
    lab.apply(&[of_operator]);
    let refused = plan_apply(&lab.reader, &lab.settings, &owned, 0);
    let text = refused.err().unwrap()[0].to_string();
    assert!(text.contains("choose another name"), "{text}");
}

#[test]
fn the_plan_follows_the_nodes() {
    let mut lab = Lab::new();
    lab.apply(&[policy(&serde_json::json!([{"node": "n1"}, {"node": "n2"}]))]);
    assert_eq!(planned(&lab), Vec::<String>::new());
    put_node(&mut lab, Tree::State, "c1", "n2", "worker");
    let plan = plan_gateways(&lab.reader, &lab.settings, &BTreeSet::new());
    assert_eq!(commit(&mut lab.reader, plan).changed, ["shop/billing"]);
    assert_eq!(planned(&lab), ["c1/n2"]);
    let plan = plan_gateways(&lab.reader, &lab.settings, &BTreeSet::new());
    assert!(plan.result.changed.is_empty() && plan.txn.writes().is_empty());
}

#[test]
fn two_machines_do_not_get_one_address() {
    let mut lab = Lab::new();
    put_node(&mut lab, Tree::State, "c1", "n1", "worker");
    put_node(&mut lab, Tree::State, "c1", "n2", "worker");
    let gateway = |node: &str| serde_json::json!([{"node": node, "addresses": ["198.51.100.7"]}]);
    lab.apply(&[policy(&gateway("n1"))]);
    let other = |node: &str| {
        let manifest = String::from_utf8(policy(&gateway(node)).to_vec()).unwrap();
        bytes::Bytes::from(manifest.replace("billing", "other"))
    };
    let refused = plan_apply(&lab.reader, &lab.settings, &[other("n2")], 0);
    let errors = refused.err().unwrap();
    let text = errors[0].to_string();
    assert!(
        text.contains("198.51.100.7") && text.contains("c1/n1"),
        "{text}"
    );
    lab.apply(&[other("n1")]);
}

fn pool(ranges: &[&str]) -> bytes::Bytes {
    serde_json::json!({
        "apiVersion": "clustermesh.io/v1", "kind": "EgressIPPool",
        "metadata": {"name": "bank"}, "spec": {"cidrs": ranges}
    })
    .to_string()
    .into()
}

fn addresses(lab: &Lab) -> Vec<String> {
    let kv = lab.reader.get(&keys::egress_policy("shop", "billing"));
    let stored = StoredEgressGatewayPolicy::decode(&kv.unwrap().value).unwrap();
    let gateways = stored.status.gateways.iter();
    let addresses = gateways.flat_map(|gateway| &gateway.addresses);
    addresses.map(ToString::to_string).collect()
}

/// The gateways that may have the shared address next.
fn next(lab: &Lab) -> Vec<String> {
    let kv = lab.reader.get(&keys::egress_policy("shop", "billing"));
    let stored = StoredEgressGatewayPolicy::decode(&kv.unwrap().value).unwrap();
    stored.status.next
}

#[test]
fn gateways_have_addresses_of_their_pool_and_keep_them() {
    let mut lab = Lab::new();
    for name in ["n2", "n3"] {
        put_node(&mut lab, Tree::State, "c1", name, "egress");
    }
    let egress = serde_json::json!({"matchLabels": {"role": "egress"}});
    let gateways = serde_json::json!([{"nodeSelector": egress, "pool": "bank"}]);
    let refusal = |lab: &Lab, manifest: &bytes::Bytes| {
        let refused = plan_apply(
            &lab.reader,
            &lab.settings,
            std::slice::from_ref(manifest),
            0,
        );
        refused.err().unwrap()[0].to_string()
    };
    let text = refusal(&lab, &policy(&gateways));
    assert!(text.contains("no EgressIPPool bank"), "{text}");
    let pod_cidr = lab.settings.pod_cidrs[0].to_string();
    let text = refusal(&lab, &pool(&[&pod_cidr]));
    assert!(text.contains("belongs to pods"), "{text}");
    lab.apply(&[pool(&["198.51.100.0/29"]), policy(&gateways)]);
    assert_eq!(addresses(&lab), ["198.51.100.1", "198.51.100.2"]);
    // One that comes takes nothing away.
    put_node(&mut lab, Tree::State, "c1", "n1", "egress");
    let plan = plan_gateways(&lab.reader, &lab.settings, &BTreeSet::new());
    commit(&mut lab.reader, plan);
    assert_eq!(planned(&lab), ["c1/n1", "c1/n2", "c1/n3"]);
    let expected = ["198.51.100.3", "198.51.100.1", "198.51.100.2"];
    assert_eq!(addresses(&lab), expected);
    let reference = ObjectRef {
        kind: KIND_EGRESS_IP_POOL.to_owned(),
        name: "bank".to_owned(),
        ..ObjectRef::default()
    };
    let refused = plan_delete(&lab.reader, &lab.settings, &[reference], 0);
    let text = refused.err().unwrap()[0].to_string();
    assert!(text.contains("shop/billing"), "{text}");
}

#[test]
fn a_cloud_address_goes_only_to_a_gateway_in_its_subnet() {
    use clustermesh_api::manifest::ManifestKind;
    use serde_json::{Value, json};

    let mut lab = Lab::new();
    for (name, zone) in [("n1", 0), ("n2", 1), ("n3", 1), ("n4", 2)] {
        put_node(&mut lab, Tree::State, "c1", name, "egress");
        let record = json!({"apiVersion": "clustermesh.io/v1", "kind": "CloudNode", "metadata": {"name": name},
            "spec": {"floatingSubnet": format!("172.31.{zone}.0/24"), "interfaces": [{"address": format!("172.31.{zone}.4")}]},
            "status": {"podCIDR": "10.1.0.0/25"}});
        let key = ManifestKind::CloudNode.key("", name).to_bytes();
        lab.reader.put(key, bytes::Bytes::from(record.to_string()));
    }
    let egress = json!({"matchLabels": {"role": "egress"}});
    let shared = |gateways: Value, address: &str| {
        let mut manifest: Value = serde_json::from_slice(&policy(&gateways)).unwrap();
        manifest["spec"]["addresses"] = json!([address]);
        [bytes::Bytes::from(manifest.to_string())]
    };
    lab.apply(&shared(
        json!([{"node": "n1"}, {"nodeSelector": egress}]),
        "172.31.1.9",
    ));
    assert_eq!(planned(&lab), ["c1/n2"]);
    assert_eq!(next(&lab), ["n3"]);
    let dead = ["n2", "n3"].map(|name| ("c1".to_owned(), name.to_owned()));
    let plan = plan_gateways(&lab.reader, &lab.settings, &dead.into());
    commit(&mut lab.reader, plan);
    assert_eq!(planned(&lab), ["c1/n2"], "no other zone can take over");
    // No gateway is in its subnet, so it may come in another way.
    lab.apply(&shared(json!([{"nodeSelector": egress}]), "198.51.100.7"));
    assert_eq!(next(&lab), ["n1", "n3", "n4"]);

    // Only a policy of the whole cluster may give an address to one of the nodes of a selector.
    let own = json!([{"nodeSelector": egress, "addresses": ["172.31.2.9"]}]);
    let spec = json!({"destinationCIDRs": ["203.0.113.0/24"], "gateways": own});
    let spec: EgressGatewayPolicySpec = serde_json::from_value(spec).unwrap();
    let found = {
        let (mut draft, mut memo) = (Draft::new(&lab.reader), Memo::default());
        let machines = NamedMachines::plan(&lab.reader, &lab.settings, &spec, None);
        gateways(&mut draft, &lab.settings, &mut memo, &spec, &machines, None).unwrap()
    };
    assert_eq!(Vec::from_iter(found.into_iter().map(|of| of.node)), ["n4"]);

    let pooled = json!([{"nodeSelector": egress, "pool": "bank"}]);
    lab.apply(&[pool(&["172.31.1.64/29", "172.31.0.64/29"]), policy(&pooled)]);
    assert_eq!(planned(&lab), ["c1/n1", "c1/n2", "c1/n3"]);
    assert_eq!(
        addresses(&lab),
        ["172.31.0.65", "172.31.1.65", "172.31.1.66"]
    );
    let plan = plan_gateways(&lab.reader, &lab.settings, &BTreeSet::new());
    let left_out = Vec::from_iter(plan.result.left_out);
    assert!(left_out[0].contains("subnet of n4"), "{left_out:?}");
}

#[test]
fn the_plan_follows_the_nodes_while_their_pool_is_empty() {
    let mut lab = Lab::new();
    let egress = serde_json::json!({"matchLabels": {"role": "egress"}});
    let gateways = serde_json::json!([{"nodeSelector": egress, "pool": "bank"}]);
    lab.apply(&[pool(&["198.51.100.0/30"]), policy(&gateways)]);
    let settle = |lab: &mut Lab| {
        for _ in 0..2 {
            let plan = plan_gateways(&lab.reader, &lab.settings, &BTreeSet::new());
            commit(&mut lab.reader, plan);
        }
        planned(lab)
    };
    for name in ["n1", "n2", "n3", "n4"] {
        put_node(&mut lab, Tree::State, "c1", name, "egress");
    }
    assert_eq!(settle(&mut lab), ["c1/n1", "c1/n2"]);
    put_node(&mut lab, Tree::State, "c1", "n1", "worker");
    assert_eq!(settle(&mut lab), ["c1/n2", "c1/n3"]);
    assert_eq!(addresses(&lab), ["198.51.100.2", "198.51.100.1"]);
    let plan = plan_gateways(&lab.reader, &lab.settings, &BTreeSet::new());
    assert_eq!(
        Vec::from_iter(plan.result.left_out),
        ["EgressIPPool bank has no IPv4 address left for the gateway c1/n4: add a range"]
    );
}

#[test]
fn an_address_that_gateways_share_goes_to_the_next_one_and_stays_there() {
    let mut lab = Lab::new();
    for name in ["n1", "n2", "n3"] {
        put_node(&mut lab, Tree::State, "c1", name, "egress");
    }
    let manifest = policy(&serde_json::json!([{"node": "n2"}, {"node": "n3"}]));
    let manifest = String::from_utf8(manifest.to_vec()).unwrap();
    let shared = r#""addresses":["198.51.100.7"],"destinationCIDRs""#;
    let manifest = manifest.replace(r#""destinationCIDRs""#, shared);
    lab.apply(&[manifest.clone().into()]);
    let mut follow = |dead: &[&str]| {
        let dead = dead
            .iter()
            .map(|node| ("c1".to_owned(), (*node).to_owned()));
        let plan = plan_gateways(&lab.reader, &lab.settings, &dead.collect());
        commit(&mut lab.reader, plan);
        assert_eq!(addresses(&lab), ["198.51.100.7"]);
        planned(&lab).concat()
    };
    assert_eq!(follow(&[]), "c1/n2");
    assert_eq!(follow(&["n2"]), "c1/n3");
    assert_eq!(follow(&[]), "c1/n3");
    assert_eq!(follow(&["n2", "n3"]), "c1/n3");
    assert_eq!(follow(&["n3"]), "c1/n2");
    assert_eq!(next(&lab), ["n3"]);
    // The policy is applied again.
    lab.apply(&[manifest.into()]);
    assert_eq!(planned(&lab), ["c1/n2"]);
    assert_eq!(next(&lab), ["n3"]);
}

#[test]
fn a_shared_address_goes_to_a_gateway_that_is_connected() {
    let mut lab = Lab::new();
    for name in ["n1", "n2"] {
        put_node(&mut lab, Tree::State, "c1", name, "egress");
    }
    let plan = plan_session(&lab.reader, "n2", SessionState::Connected, "i", 5, 0);
    commit(&mut lab.reader, plan);
    let manifest = policy(&serde_json::json!([{"node": "n1"}, {"node": "n2"}]));
    let addresses = serde_json::json!(["198.51.100.7"]);
    lab.apply(&[with(&manifest, "/spec/addresses", addresses)]);
    assert_eq!(planned(&lab), ["c1/n2"]);
}

#[test]
fn a_living_gateway_that_hears_nothing_keeps_the_address() {
    let mut lab = Lab::new();
    for name in ["n1", "n2"] {
        put_node(&mut lab, Tree::State, "c1", name, "egress");
    }
    let manifest = policy(&serde_json::json!([{"node": "n1"}, {"node": "n2"}]));
    let addresses = serde_json::json!(["198.51.100.7"]);
    lab.apply(&[with(&manifest, "/spec/addresses", addresses)]);
    assert_eq!(planned(&lab), ["c1/n1"]);
    let plan = plan_session(&lab.reader, "n1", SessionState::Connected, "i", 5, 0);
    commit(&mut lab.reader, plan);
    let drained = Node {
        extension: Some(NodeExtension {
            egress: Some(Box::new(NodeEgress {
                drains: true,
                ..NodeEgress::default()
            })),
            ..NodeExtension::default()
        }),
        ..Node::default()
    };
    lab.reader.put(keys::node("c1", "n1"), drained.encode());
    let mut follow = |state: SessionState, dead: &[&str]| {
        let plan = plan_session(&lab.reader, "n1", state, "i", 5, 0);
        commit(&mut lab.reader, plan);
        let dead = dead
            .iter()
            .map(|node| ("c1".to_owned(), (*node).to_owned()));
        let plan = plan_gateways(&lab.reader, &lab.settings, &dead.collect());
        commit(&mut lab.reader, plan);
        planned(&lab).concat()
    };
    assert_eq!(follow(SessionState::Stale, &[]), "c1/n1");
    assert_eq!(follow(SessionState::Stale, &["n1"]), "c1/n2");
    // Its own state does not matter to a gateway that hears.
    assert_eq!(follow(SessionState::Connected, &["n2"]), "c1/n1");
    assert_eq!(follow(SessionState::Connected, &[]), "c1/n2");
}

#[test]
fn policies_with_one_address_have_one_gateway() {
    let mut lab = Lab::new();
    for name in ["n1", "n2"] {
        put_node(&mut lab, Tree::State, "c1", name, "egress");
    }
    let shared = |name: &str| -> bytes::Bytes {
        serde_json::json!({
            "apiVersion": "clustermesh.io/v1", "kind": "EgressGatewayPolicy",
            "metadata": {"name": name, "namespace": "shop"},
            "spec": {
                "destinationCIDRs": ["203.0.113.0/24"], "addresses": ["198.51.100.7"],
                "gateways": [{"node": "n1"}, {"node": "n2"}]
            }
        })
        .to_string()
        .into()
    };
    let follow = |lab: &mut Lab, dead: &[&str]| -> Vec<String> {
        let dead = dead
            .iter()
            .map(|node| ("c1".to_owned(), (*node).to_owned()));
        let plan = plan_gateways(&lab.reader, &lab.settings, &dead.collect());
        commit(&mut lab.reader, plan);
        let policies = stored_policies(&lab.reader).into_iter();
        policies
            .map(|(_, stored)| stored.status.gateways[0].node.clone())
            .collect()
    };
    lab.apply(&[shared("billing")]);
    assert_eq!(follow(&mut lab, &["n1"]), ["n2"]);
    // The address stays where it is, also for a policy that comes later.
    lab.apply(&[shared("orders")]);
    assert_eq!(follow(&mut lab, &[]), ["n2", "n2"]);
    // A gateway that cannot serve one of the policies gets the address for none.
    let fault = ("shop/orders".to_owned(), "no route".to_owned());
    let egress = NodeEgress {
        policies: [fault].into(),
        ..NodeEgress::default()
    };
    let node = Node {
        extension: Some(NodeExtension {
            egress: Some(Box::new(egress)),
            ..NodeExtension::default()
        }),
        ..Node::default()
    };
    lab.reader.put(keys::node("c1", "n2"), node.encode());
    assert_eq!(follow(&mut lab, &[]), ["n1", "n1"]);
}

#[test]
fn two_machines_never_have_an_address_that_gateways_share() {
    let mut lab = Lab::new();
    for name in ["n1", "n2", "n3"] {
        put_node(&mut lab, Tree::State, "c1", name, "egress");
    }
    let shared = |name: &str, second: &str| -> bytes::Bytes {
        serde_json::json!({
            "apiVersion": "clustermesh.io/v1", "kind": "EgressGatewayPolicy",
            "metadata": {"name": name, "namespace": "shop"},
            "spec": {
                "destinationCIDRs": ["203.0.113.0/24"], "addresses": ["198.51.100.1"],
                "gateways": [{"node": "n1"}, {"node": second}]
            }
        })
        .to_string()
        .into()
    };
    // Each cluster would choose one of them.
    let both = String::from_utf8(shared("first", "n2").to_vec()).unwrap();
    let both = both.replacen(r#"{"node""#, r#"{"cluster":"c2","node""#, 1);
    let refused = plan_apply(&lab.reader, &lab.settings, &[both.into()], 0);
    let text = refused.err().unwrap()[0].to_string();
    assert!(text.contains("several clusters"), "{text}");
    lab.apply(&[shared("first", "n2"), shared("second", "n3")]);
    // A gateway's own address is another one.
    let by_pool = policy(&serde_json::json!([{"node": "n1", "pool": "bank"}]));
    lab.apply(&[pool(&["198.51.100.0/29"]), by_pool]);
    assert_eq!(addresses(&lab), ["198.51.100.2"]);
    // The policies do not agree on who is next.
    let dead = BTreeSet::from([("c1".to_owned(), "n1".to_owned())]);
    let plan = plan_gateways(&lab.reader, &lab.settings, &dead);
    commit(&mut lab.reader, plan);
    let policies = stored_policies(&lab.reader).into_iter();
    let holders = policies
        .filter(|(_, stored)| !stored.object.spec.addresses.is_empty())
        .flat_map(|(_, stored)| stored.status.gateways);
    let holders: Vec<String> = holders.map(|gateway| gateway.node).collect();
    assert_eq!(holders, ["n2"]);
}

#[test]
fn a_namespace_has_a_limited_number_of_policies() {
    let mut lab = Lab::new();
    let gateways = serde_json::json!([{"node": "n1"}]);
    let named = |number: usize| -> bytes::Bytes {
        let manifest = String::from_utf8(policy(&gateways).to_vec()).unwrap();
        manifest.replace("billing", &format!("p{number}")).into()
    };
    let all: Vec<_> = (0..MAX_EGRESS_POLICIES_PER_NAMESPACE).map(named).collect();
    lab.apply(&all);
    // Existing policies may still change.
    lab.apply(&all[..1]);
    let refused = plan_apply(&lab.reader, &lab.settings, &[policy(&gateways)], 0);
    let text = refused.err().unwrap()[0].to_string();
    assert!(text.contains("100 egress policies"), "{text}");
}

#[test]
fn a_policy_of_cilium_is_stored_for_the_whole_cluster() {
    let mut lab = Lab::new();
    put_node(&mut lab, Tree::State, "c1", "n2", "worker");
    let manifest = serde_json::json!({
        "apiVersion": "cilium.io/v2", "kind": "CiliumEgressGatewayPolicy",
        "metadata": {"name": "billing"},
        "spec": {
            "selectors": [{"podSelector": {"matchLabels": {"app": "billing"}}}],
            "destinationCIDRs": ["203.0.113.0/24"],
            "egressGateway": {"nodeSelector": {"matchLabels": {"kubernetes.io/hostname": "n2"}}, "interface": "eth1"}
        }
    });
    let outcomes = lab.apply(&[manifest.to_string().into()]);
    assert_eq!(outcomes[0].namespace, "");
    let kv = lab.reader.get(&keys::egress_policy("", "billing")).unwrap();
    let stored = StoredEgressGatewayPolicy::decode(&kv.value).unwrap();
    let gateway = &stored.status.gateways[0];
    assert_eq!(gateway.node, "n2");
    assert_eq!(gateway.interface.as_deref(), Some("eth1"));
}

#[test]
fn a_deleted_policy_is_gone() {
    let mut lab = Lab::new();
    lab.apply(&[policy(&serde_json::json!([{"node": "n1"}]))]);
    let reference = ObjectRef {
        kind: KIND_EGRESS_GATEWAY_POLICY.to_owned(),
        namespace: "shop".to_owned(),
        name: "billing".to_owned(),
    };
    for expected in [Action::Deleted, Action::NotFound] {
        let objects = [reference.clone()];
        let plan = plan_delete(&lab.reader, &lab.settings, &objects, 0).unwrap();
        let outcomes = commit(&mut lab.reader, plan);
        assert_eq!(outcomes[0].action(), expected);
    }
}

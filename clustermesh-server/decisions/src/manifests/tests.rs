use clustermesh_api::manifest::{
    KIND_CILIUM_CLUSTERWIDE_POLICY, KIND_CILIUM_POLICY, KIND_CLUSTER_NETWORK_POLICY,
    KIND_NETWORK_POLICY,
};

use super::*;
use crate::reader::Reader;
use crate::test_support::{Lab, commit, service, with, workload};

fn actions(outcomes: &[ObjectOutcome]) -> Vec<Action> {
    outcomes.iter().map(|outcome| outcome.action()).collect()
}

#[test]
fn apply_says_created_configured_unchanged() {
    let mut lab = Lab::new();
    let list = [
        workload("a", &[("app", "x")]),
        service("s", &[("app", "x")], &[]),
    ];
    assert_eq!(
        actions(&lab.apply(&list)),
        [Action::Created, Action::Created]
    );
    let revision = lab.reader.revision();
    assert_eq!(
        actions(&lab.apply(&list)),
        [Action::Unchanged, Action::Unchanged]
    );
    assert_eq!(lab.reader.revision(), revision, "nothing to propose");
    let changed = [
        workload("a", &[("app", "y")]),
        service("s", &[("app", "y")], &[]),
    ];
    assert_eq!(
        actions(&lab.apply(&changed)),
        [Action::Configured, Action::Configured]
    );
}

#[test]
fn one_label_set_has_one_identity_within_a_list_too() {
    let mut lab = Lab::new();
    let outcomes = lab.apply(&[
        workload("a", &[("app", "x")]),
        workload("b", &[("app", "x")]),
        workload("c", &[]),
    ]);
    assert_eq!(outcomes[0].identity, outcomes[1].identity);
    assert_ne!(outcomes[0].identity, outcomes[2].identity);
    let key = format!("cilium/state/identities/v1/id/{}", outcomes[0].identity);
    let labels = lab.reader.get(key.as_bytes()).unwrap().value;
    assert_eq!(
        labels,
        "k8s:app=x;k8s:io.cilium.k8s.policy.cluster=c1;k8s:io.kubernetes.pod.namespace=shop;"
    );
}

#[test]
fn services_get_an_address_of_each_family_and_keep_it() {
    let mut lab = Lab::new();
    let first = lab.apply(&[
        service("s", &[("app", "x")], &[]),
        service("t", &[("app", "x")], &[]),
    ]);
    assert_eq!(first[0].addresses, ["10.96.1.1", "fd00:96:1::1"]);
    assert_eq!(first[1].addresses, ["10.96.1.2", "fd00:96:1::2"]);
    let again = lab.apply(&[service("s", &[("app", "z")], &[])]);
    assert_eq!(again[0].addresses, first[0].addresses);
}

#[test]
fn one_bad_manifest_stops_the_list_and_every_fault_is_told() {
    let lab = Lab::new();
    let list = [
        workload("a", &[]),
        "{".into(),
        workload("a", &[]),
        service("S!", &[("app", "x")], &[]),
    ];
    let errors = plan_apply(&lab.reader, &lab.settings, &list, 0).unwrap_err();
    let texts: Vec<_> = errors.iter().map(ToString::to_string).collect();
    assert_eq!(texts.len(), 3, "{texts:?}");
    assert!(
        texts[0].starts_with("object 1:") && texts[1].contains("Workload shop/a occurs twice"),
        "{texts:?}"
    );
}

#[test]
fn changed_labels_rewrite_the_addresses_in_the_same_plan() {
    let mut lab = Lab::new();
    let old = lab.apply(&[workload("a", &[("app", "x")])])[0].identity;
    lab.node("n1", "192.0.2.1");
    lab.endpoint("n1", "a", "10.1.0.4");
    let plan = plan_apply(
        &lab.reader,
        &lab.settings,
        &[workload("a", &[("app", "y")])],
        0,
    )
    .unwrap();
    let keys: Vec<_> = plan
        .txn
        .writes()
        .keys()
        .map(|key| String::from_utf8_lossy(key).into_owned())
        .collect();
    assert!(
        keys.contains(&"cilium/state/ip/v1/default/10.1.0.4".to_owned()),
        "{keys:?}"
    );
    let new = commit(&mut lab.reader, plan)[0].identity;
    assert_ne!(new, old);
    let pair = lab
        .reader
        .get(b"cilium/state/ip/v1/default/10.1.0.4")
        .unwrap();
    assert_eq!(IpIdentityPair::decode(&pair.value).unwrap().id, new);
}

#[test]
fn delete_reports_what_was_there() {
    let mut lab = Lab::new();
    lab.apply(&[workload("a", &[]), service("s", &[("app", "x")], &[])]);
    let reference = |kind: &str, name: &str| ObjectRef {
        kind: kind.to_owned(),
        namespace: "shop".to_owned(),
        name: name.to_owned(),
    };
    let list = [
        reference("Workload", "a"),
        reference("Service", "s"),
        reference("Service", "none"),
    ];
    let plan = plan_delete(&lab.reader, &lab.settings, &list, 5).unwrap();
    let outcomes = commit(&mut lab.reader, plan);
    assert_eq!(
        actions(&outcomes),
        [Action::Deleted, Action::Deleted, Action::NotFound]
    );
    assert!(lab.reader.list(b"clustermesh.io/services/").is_empty());
    let bad = plan_delete(&lab.reader, &lab.settings, &[reference("Pod", "a")], 5).unwrap_err();
    assert!(bad[0].to_string().contains("Pod shop/a"));
}

#[test]
fn a_freed_address_is_not_given_to_another_service_for_a_while() {
    let mut lab = Lab::new();
    lab.apply(&[service("s", &[("app", "x")], &[])]);
    let gone = ObjectRef {
        kind: "Service".into(),
        namespace: "shop".into(),
        name: "s".into(),
    };
    let plan = plan_delete(&lab.reader, &lab.settings, &[gone], lab.now_unix_ms).unwrap();
    commit(&mut lab.reader, plan);
    // 254 usable IPv4 addresses, one in quarantine.
    for index in 0..253 {
        let outcome = lab.apply(&[service(&format!("f{index}"), &[("app", "x")], &[])]);
        assert_ne!(outcome[0].addresses[0], "10.96.1.1");
    }
    let full = plan_apply(
        &lab.reader,
        &lab.settings,
        &[service("late", &[("a", "b")], &[])],
        lab.now_unix_ms,
    );
    let text = full.unwrap_err()[0].to_string();
    assert!(
        text.contains("no free IPv4 address for Service shop/late")
            && text.contains("10.96.1.0/24"),
        "{text}"
    );
    lab.now_unix_ms += crate::allocate::VIRTUAL_ADDRESS_QUARANTINE_MS;
    assert_eq!(
        lab.apply(&[service("late", &[("a", "b")], &[])])[0].addresses[0],
        "10.96.1.1"
    );
}

#[test]
fn a_node_with_many_endpoints_is_removed_in_bounded_steps() {
    let mut lab = Lab::new();
    lab.node("n1", "192.0.2.1");
    let count = MAX_STEP_WRITES;
    for part in (0..count).collect::<Vec<_>>().chunks(500) {
        let manifests: Vec<_> = part
            .iter()
            .map(|number| workload(&format!("w-{number}"), &[]))
            .collect();
        lab.apply(&manifests);
    }
    for number in 0..count {
        let address = format!("fd01::{:x}", 0x1000 + number);
        lab.endpoint("n1", &format!("w-{number}"), &address);
    }
    let node = [ObjectRef {
        kind: KIND_NODE.to_owned(),
        namespace: String::new(),
        name: "n1".to_owned(),
    }];
    let mut steps = 0;
    let outcomes = loop {
        let plan = plan_delete_step(&lab.reader, &lab.settings, &node, 1).unwrap();
        assert!(plan.txn.writes().len() <= MAX_STEP_WRITES + 2);
        steps += 1;
        if let Step::Done(outcomes) = commit(&mut lab.reader, plan) {
            break outcomes;
        }
    };
    assert!(steps > 1);
    assert_eq!(outcomes[0].action, i32::from(Action::Deleted));
    assert!(lab.reader.addresses_of("n1").is_empty());
    assert!(
        lab.reader
            .list(b"clustermesh.io/alloc/endpoints/")
            .is_empty()
    );
}

#[test]
fn a_network_policy_is_stored_as_it_is_and_deleted() {
    let mut lab = Lab::new();
    let policy = Bytes::from_static(
        br#"{"apiVersion":"networking.k8s.io/v1","kind":"NetworkPolicy","metadata":{"name":"db","namespace":"shop"},
            "spec":{"podSelector":{"matchLabels":{"app":"db"}}}}"#,
    );
    let list = [policy];
    assert_eq!(actions(&lab.apply(&list)), [Action::Created]);
    assert_eq!(actions(&lab.apply(&list)), [Action::Unchanged]);
    let stored = lab
        .reader
        .get(b"clustermesh.io/policies/v1/shop/db")
        .unwrap();
    let text = String::from_utf8_lossy(&stored.value).into_owned();
    assert!(text.contains(r#""matchLabels":{"app":"db"}"#), "{text}");
    let reference = ObjectRef {
        kind: KIND_NETWORK_POLICY.to_owned(),
        namespace: "shop".to_owned(),
        name: "db".to_owned(),
    };
    let plan = plan_delete(&lab.reader, &lab.settings, &[reference], 0).unwrap();
    assert_eq!(actions(&plan.result), [Action::Deleted]);
}

#[test]
fn ciliums_policies_stand_in_a_namespace_or_in_none() {
    let mut lab = Lab::new();
    for (kind, namespace, key) in [
        (KIND_CILIUM_POLICY, "shop", "shop/db"),
        (KIND_CILIUM_CLUSTERWIDE_POLICY, "", "db"),
    ] {
        let place = if namespace.is_empty() {
            String::new()
        } else {
            format!(r#","namespace":"{namespace}""#)
        };
        let policy = format!(
            r#"{{"apiVersion":"cilium.io/v2","kind":"{kind}","metadata":{{"name":"db"{place}}},
                "spec":{{"endpointSelector":{{}},"ingress":[{{}}]}}}}"#
        );
        assert_eq!(actions(&lab.apply(&[policy.into()])), [Action::Created]);
        let key = format!("clustermesh.io/ciliumpolicies/v1/{key}");
        assert!(lab.reader.get(key.as_bytes()).is_some(), "{key}");
        let reference = ObjectRef {
            kind: kind.to_owned(),
            namespace: namespace.to_owned(),
            name: "db".to_owned(),
        };
        let plan = plan_delete(&lab.reader, &lab.settings, &[reference], 0).unwrap();
        assert_eq!(actions(&plan.result), [Action::Deleted]);
    }
}

#[test]
fn a_policy_in_a_tier_stands_in_no_namespace() {
    let mut lab = Lab::new();
    let policy = Bytes::from_static(
        br#"{"apiVersion":"policy.networking.k8s.io/v1alpha2","kind":"ClusterNetworkPolicy","metadata":{"name":"guard"},
            "spec":{"tier":"Admin","priority":1,"subject":{"namespaces":{}}}}"#,
    );
    assert_eq!(actions(&lab.apply(&[policy])), [Action::Created]);
    let key = b"clustermesh.io/clusterpolicies/v1/guard";
    assert!(lab.reader.get(key).is_some());
    let reference = ObjectRef {
        kind: KIND_CLUSTER_NETWORK_POLICY.to_owned(),
        namespace: String::new(),
        name: "guard".to_owned(),
    };
    let plan = plan_delete(&lab.reader, &lab.settings, &[reference], 0).unwrap();
    assert_eq!(actions(&plan.result), [Action::Deleted]);
}

#[test]
fn a_service_keeps_the_addresses_that_its_manifest_brings() {
    let mut lab = Lab::new();
    let given = |name: &str, address: &str| {
        with(
            &service(name, &[("app", "x")], &[]),
            "/spec/clusterIPs",
            serde_json::json!([address]),
        )
    };
    // The address is outside the cluster's service CIDRs; another system allocates it.
    let outcomes = lab.apply(&[given("s", "172.20.0.7")]);
    assert_eq!(outcomes[0].addresses, ["172.20.0.7"]);
    let refusal = |lab: &Lab, manifest: Bytes| {
        let errors =
            plan_apply(&lab.reader, &lab.settings, &[manifest], lab.now_unix_ms).unwrap_err();
        errors[0].to_string()
    };
    let taken = refusal(&lab, given("t", "172.20.0.7"));
    assert!(taken.contains("Service shop/s has it"), "{taken}");
    let of_pods = refusal(&lab, given("t", "10.1.0.9"));
    assert!(of_pods.contains("is in the pod CIDR"), "{of_pods}");

    // Kubernetes may give an address out again at once.
    assert_eq!(
        lab.apply(&[given("s", "172.20.0.8")])[0].addresses,
        ["172.20.0.8"]
    );
    assert_eq!(
        lab.apply(&[given("t", "172.20.0.7")])[0].addresses,
        ["172.20.0.7"]
    );

    let headless = with(
        &service("s", &[("app", "x")], &[]),
        "/spec/clusterIP",
        "None".into(),
    );
    assert!(lab.apply(&[headless])[0].addresses.is_empty());
    assert_eq!(
        lab.apply(&[given("u", "172.20.0.8")])[0].addresses,
        ["172.20.0.8"]
    );
}

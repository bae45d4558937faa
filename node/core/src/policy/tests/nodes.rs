//! Rules that name nodes by their labels.

use clustermesh_api::manifest::CiliumRule;
use clustermesh_ebpf_abi::IDENTITY_HOST;

use super::*;
use crate::records::NodeRecord;

const CONTROL: [u8; 4] = [192, 0, 2, 1];
const WORKER: [u8; 4] = [192, 0, 2, 2];
const WORKER_OF_WEST: [u8; 4] = [192, 0, 2, 3];

fn record(role: &str, address: [u8; 4]) -> NodeRecord {
    NodeRecord {
        underlay: vec![address.into()],
        labels: [("role", role)].into_iter().collect(),
        ..NodeRecord::default()
    }
}

fn node(cluster: &str, role: &str, address: [u8; 4]) -> PolicyNode {
    let name = format!("{cluster}-{role}");
    PolicyNode::new(cluster, &name, &record(role, address), |_| true)
}

fn records() -> PolicyRecords {
    PolicyRecords {
        subjects: [
            (300, subject("shop", &[("app", "db")])),
            (301, subject("shop", &[("app", "web")])),
        ]
        .into(),
        nodes: [
            node("here", "control", CONTROL),
            node("here", "worker", WORKER),
            node("west", "worker", WORKER_OF_WEST),
        ]
        .into(),
        ..PolicyRecords::default()
    }
}

/// Verdicts on what the three nodes send or get, and on a judgement of the same.
fn found(records: &PolicyRecords, direction: PolicyType) -> [bool; 3] {
    let tables = records.compile(&[300].into(), ROOM, &HashMap::new()).tables;
    [CONTROL, WORKER, WORKER_OF_WEST].map(|address| {
        let attempt = Attempt {
            direction,
            own: 300,
            other: IDENTITY_REMOTE_NODE,
            protocol: 6,
            port: 80,
        };
        let is_open = passes(&tables, &attempt, address.into());
        let judgement = records.judge(&attempt, address.into(), true).unwrap();
        assert_eq!(judgement.allows(80), is_open, "{judgement:?}");
        is_open
    })
}

#[test]
fn rules_of_cilium_mean_nodes_with_the_labels_and_of_the_cluster() {
    for (rules, direction, expected) in [
        (
            r#""ingress":[{"fromNodes":[{"matchLabels":{"role":"worker"}}]}]"#,
            PolicyType::Ingress,
            [false, true, true],
        ),
        (
            r#""ingress":[{"fromNodes":[{"matchLabels":{"role":"worker","io.cilium.k8s.policy.cluster":"west"}}]}]"#,
            PolicyType::Ingress,
            [false, false, true],
        ),
        (
            r#""ingress":[{"fromNodes":[{"matchLabels":{"kubernetes.io/hostname":"here-worker"}}]}]"#,
            PolicyType::Ingress,
            [false, true, false],
        ),
        (
            r#""ingress":[{"fromNodes":[{}]}]"#,
            PolicyType::Ingress,
            [true; 3],
        ),
        (
            r#""ingress":[{"fromNodes":[]}]"#,
            PolicyType::Ingress,
            [false; 3],
        ),
        (
            r#""egress":[{"toEntities":["all"]}],"egressDeny":[{"toNodes":[{"matchLabels":{"role":"control"}}]}]"#,
            PolicyType::Egress,
            [false, true, true],
        ),
    ] {
        let rule = format!(r#"{{"endpointSelector":{{"matchLabels":{{"app":"db"}}}},{rules}}}"#);
        let rule: CiliumRule = serde_json::from_str(&rule).unwrap();
        let mut records = records();
        records
            .cilium
            .insert(name("shop/db"), CiliumRules::from([rule]));
        assert_eq!(found(&records, direction), expected, "{rules}");
    }
}

#[test]
fn a_tier_denies_some_nodes_and_names_the_policy() {
    let spec = r#"{"tier":"Admin","priority":1,"subject":{"namespaces":{}},"egress":[
        {"action":"Deny","to":[{"nodes":{"matchLabels":{"role":"control"}}}]},
        {"action":"Accept","to":[{"nodes":{}}]}]}"#;
    let mut records = records();
    let guard = PolicyName {
        namespace: "".into(),
        name: "guard".into(),
    };
    records
        .tiers
        .insert(guard, Arc::new(serde_json::from_str(spec).unwrap()));
    assert_eq!(found(&records, PolicyType::Egress), [false, true, true]);
    let attempt = Attempt {
        direction: PolicyType::Egress,
        own: 300,
        other: IDENTITY_REMOTE_NODE,
        protocol: 6,
        port: 80,
    };
    let judgement = records.judge(&attempt, CONTROL.into(), true).unwrap();
    let denying: Vec<String> = judgement.denying.iter().map(ToString::to_string).collect();
    assert_eq!(denying, ["ClusterNetworkPolicy guard"]);
}

#[test]
fn the_name_of_a_machine_gains_it_nothing_unless_it_is_also_a_label() {
    let named = r#"{"matchLabels":{"kubernetes.io/hostname":"bastion"}}"#;
    let others = r#"{"matchExpressions":[{"key":"kubernetes.io/hostname","operator":"NotIn","values":["bastion"]}]}"#;
    let node = record("worker", CONTROL);
    let machine = NodeRecord {
        machine_key: Some("k1".into()),
        ..node.clone()
    };
    let granted = NodeRecord {
        labels: [("kubernetes.io/hostname", "bastion")]
            .into_iter()
            .collect(),
        ..machine.clone()
    };
    // Whether an allowing rule means it, and whether a denial does.
    for (record, selector, expected) in [
        (&node, named, [true, true]),
        (&node, others, [false, false]),
        (&machine, named, [false, true]),
        (&machine, others, [false, true]),
        (&granted, named, [true, true]),
        (&granted, others, [false, false]),
    ] {
        let mut records = records();
        records.nodes = [PolicyNode::new("here", "bastion", record, |_| true)].into();
        let parsed = serde_json::from_str(selector).unwrap();
        let is_meant = |is_deny| !records.ranges_of_nodes(&[&parsed], is_deny).is_empty();
        assert_eq!(
            [false, true].map(is_meant),
            expected,
            "{record:?} {selector}"
        );
        let rule = format!(r#"{{"nodeSelector":{selector},"ingress":[{{}}]}}"#);
        let rule: CiliumRule = serde_json::from_str(&rule).unwrap();
        records
            .cilium
            .insert(name("/host"), CiliumRules::from([rule]));
        // A host policy goes by the name, for a machine as for a node.
        let is_for_it = selector == named;
        assert_eq!(!records.for_node("here", "bastion").is_empty(), is_for_it);
        let ingress = clustermesh_api::manifest::PolicyType::Ingress;
        assert_eq!(
            records.has_host_policy("here", "bastion", ingress),
            is_for_it
        );
    }
}

#[test]
fn an_address_that_two_claim_is_denied_and_never_allowed() {
    let claimant = PolicyNode::new("west", "w", &record("worker", CONTROL), |_| false);
    for (rules, direction) in [
        (
            r#""ingress":[{"fromNodes":[{"matchLabels":{"role":"worker"}}]}]"#,
            PolicyType::Ingress,
        ),
        (
            r#""egress":[{"toEntities":["all"]}],"egressDeny":[{"toNodes":[{"matchLabels":{"role":"worker"}}]}]"#,
            PolicyType::Egress,
        ),
    ] {
        let rule = format!(r#"{{"endpointSelector":{{}},{rules}}}"#);
        let rule: CiliumRule = serde_json::from_str(&rule).unwrap();
        let mut records = records();
        records.nodes = [claimant.clone()].into();
        records
            .cilium
            .insert(name("shop/db"), CiliumRules::from([rule]));
        assert!(!found(&records, direction)[0], "{rules}");
    }
}

#[test]
fn the_pods_own_node_needs_a_rule_only_if_policies_are_for_it() {
    let rule =
        r#"{"endpointSelector":{},"ingress":[{"fromNodes":[{"matchLabels":{"role":"worker"}}]}]}"#;
    let rule: CiliumRule = serde_json::from_str(rule).unwrap();
    let mut records = records();
    records
        .cilium
        .insert(name("shop/db"), CiliumRules::from([rule]));
    for (is_enforced_for_node, expected) in [(false, [true, true]), (true, [false, true])] {
        records.is_enforced_for_node = is_enforced_for_node;
        let tables = records.compile(&[300].into(), ROOM, &HashMap::new()).tables;
        let attempt = Attempt {
            direction: PolicyType::Ingress,
            own: 300,
            other: IDENTITY_HOST,
            protocol: 6,
            port: 80,
        };
        let found = [CONTROL, WORKER].map(|own| passes(&tables, &attempt, own.into()));
        assert_eq!(found, expected);
    }
}

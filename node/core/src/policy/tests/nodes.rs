//! Rules that name nodes by their labels.

use clustermesh_api::manifest::CiliumRule;
use clustermesh_ebpf_abi::{IDENTITY_HEALTH, IDENTITY_HOST};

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
    PolicyNode::new(
        cluster,
        &name,
        &record(role, address),
        cluster == "west",
        |_| true,
    )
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
        records.nodes = [PolicyNode::new("here", "bastion", record, false, |_| true)].into();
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
    let claimant = PolicyNode::new("west", "w", &record("worker", CONTROL), true, |_| false);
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

const WORKERS: u16 = 4_000;

/// The underlay, router and health address of a worker.
fn addresses_of(worker: u16) -> [IpAddr; 3] {
    let [high, low] = worker.to_be_bytes();
    [[172, 16, high, low], [10, high, low, 1], [10, high, low, 2]].map(IpAddr::from)
}

fn large_cluster() -> PolicyRecords {
    let workers = (0..WORKERS).map(|worker| {
        let [underlay, routers, health] = addresses_of(worker).map(|ip| vec![ip]);
        let record = NodeRecord {
            underlay,
            routers,
            health,
            ..record("worker", WORKER)
        };
        PolicyNode::new("here", &format!("w{worker}"), &record, false, |_| true)
    });
    PolicyRecords {
        nodes: workers.chain([node("west", "control", CONTROL)]).collect(),
        local_cluster: Some("here".into()),
        ..records()
    }
}

#[test]
fn a_rule_holds_at_all_addresses_of_4000_nodes() {
    let cilium = |rules: &str| {
        let json = format!(r#"{{"endpointSelector":{{}},{rules}}}"#);
        let rule: CiliumRule = serde_json::from_str(&json).unwrap();
        Rules::Cilium([rule].into())
    };
    let in_tier = r#"{"tier":"Admin","priority":1,"subject":{"namespaces":{}},"egress":[
        {"action":"Deny","to":[{"nodes":{"matchLabels":{"role":"worker"}}}]}]}"#;
    let by_network =
        r#"{"podSelector":{},"ingress":[{"from":[{"ipBlock":{"cidr":"172.16.0.0/12"}}]}]}"#;
    let (admitted, denied) = ([true, true, false, false], [false, false, false, true]);
    let cluster = large_cluster();
    for (rules, direction, expected) in [
        (
            cilium(r#""ingress":[{"fromNodes":[{}]}]"#),
            PolicyType::Ingress,
            admitted,
        ),
        (
            Rules::Kubernetes(spec(by_network)),
            PolicyType::Ingress,
            admitted,
        ),
        (
            cilium(
                r#""egress":[{"toNodes":[{}],"toPorts":[{"ports":[{"port":"80"}],"rules":{"dns":[{"matchPattern":"*"}]}}]}]"#,
            ),
            PolicyType::Egress,
            admitted,
        ),
        (
            cilium(
                r#""egress":[{"toEntities":["all"]}],"egressDeny":[{"toNodes":[{"matchLabels":{"role":"worker"}}]}]"#,
            ),
            PolicyType::Egress,
            denied,
        ),
        (
            Rules::InTier(Arc::new(serde_json::from_str(in_tier).unwrap())),
            PolicyType::Egress,
            denied,
        ),
    ] {
        let mut records = cluster.clone();
        records.insert(name("shop/db"), rules.clone());
        let compiled = records.compile(&[300].into(), Room::OF_KERNEL, &HashMap::new());
        assert!(
            compiled.too_large.is_empty() && compiled.lacking_hosts.is_empty(),
            "{rules:?}"
        );
        let [underlay, router, health] = addresses_of(WORKERS - 1);
        let found = [
            (IDENTITY_REMOTE_NODE, underlay),
            (IDENTITY_REMOTE_NODE, router),
            (IDENTITY_HEALTH, health),
            (IDENTITY_REMOTE_NODE, IpAddr::from(CONTROL)),
        ]
        .map(|(other, address)| {
            let attempt = Attempt {
                direction,
                own: 300,
                other,
                protocol: 6,
                port: 80,
            };
            passes(&compiled.tables, &attempt, address)
        });
        assert_eq!(found, expected, "{rules:?}");
    }
}

#[test]
fn identities_share_the_capacity_for_further_addresses_of_hosts() {
    let mut records = large_cluster();
    let policy =
        r#"{"podSelector":{},"ingress":[{"from":[{"ipBlock":{"cidr":"172.16.0.0/12"}}]}]}"#;
    records.policies.insert(name("shop/all"), spec(policy));
    let room = Room {
        blocks_max: 5_000,
        ..ROOM
    };
    let compiled = records.compile(&[300, 301].into(), room, &HashMap::new());
    assert_eq!(compiled.too_large, []);
    assert_eq!(compiled.lacking_hosts, [300, 301].into());
    assert_eq!(
        compiled.tables.blocks.len(),
        2 * (1 + HOST_ADDRESSES_PER_IDENTITY_MAX)
    );
}

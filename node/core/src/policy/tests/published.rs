//! The forms that published policies use, from the manifest to the verdict.

use clustermesh_api::manifest::Manifest;
use clustermesh_ebpf_abi::IDENTITY_INGRESS;
use serde_json::{Value, json};

use super::*;

pub(super) const WEB: u32 = 65_836;
/// `app=op` in the policy's namespace, in another one, and in the same one of cluster `west`.
pub(super) const OP: u32 = 65_837;
const OP_OF_BANK: u32 = 65_838;
const OP_OF_WEST: u32 = 131_372;
const SENDERS: [(u32, &str); 6] = [
    (OP, "op"),
    (OP_OF_BANK, "bank"),
    (OP_OF_WEST, "west"),
    (IDENTITY_INGRESS, "gateway"),
    (IDENTITY_REMOTE_NODE, "node"),
    (IDENTITY_WORLD, "world"),
];

/// The records of cluster `east` with one policy, which must be valid and enforced in full.
pub(super) fn records(kind: &str, spec: &Value) -> PolicyRecords {
    let version = match kind {
        "NetworkPolicy" => "networking.k8s.io/v1",
        "ClusterNetworkPolicy" => "policy.networking.k8s.io/v1alpha2",
        _ => "cilium.io/v2",
    };
    let mut object =
        json!({"apiVersion": version, "kind": kind, "metadata": {"name": "p"}, "spec": spec});
    if !kind.contains("Cluster") {
        object["metadata"]["namespace"] = "shop".into();
    }
    let manifest = Manifest::from_json(object.to_string().as_bytes()).unwrap();
    let name = PolicyName {
        namespace: manifest.namespace().into(),
        name: "p".into(),
    };
    let rules = match manifest {
        Manifest::NetworkPolicy(policy) => Rules::Kubernetes(Arc::new(policy.spec)),
        Manifest::ClusterNetworkPolicy(policy) => Rules::InTier(Arc::new(policy.spec)),
        Manifest::CiliumPolicy(policy) => {
            assert_eq!(policy.dropped(), [""; 0], "{spec}");
            Rules::Cilium(policy.lowered("east").collect())
        }
        _ => panic!("{kind} is no policy"),
    };
    let pod =
        |namespace, app, cluster| subject(namespace, &[("app", app), (CLUSTER_LABEL, cluster)]);
    let mut records = PolicyRecords {
        subjects: [
            (WEB, pod("shop", "web", "east")),
            (OP, pod("shop", "op", "east")),
            (OP_OF_BANK, pod("bank", "op", "east")),
            (OP_OF_WEST, pod("shop", "op", "west")),
        ]
        .into(),
        ..PolicyRecords::default()
    };
    records.insert(name, rules);
    records
}

fn with_ingress(rule: &Value) -> PolicyRecords {
    let spec = json!({"endpointSelector": {}, "ingress": [rule]});
    records("CiliumNetworkPolicy", &spec)
}

/// The names of the senders that reach a port of `web`.
fn admitted(records: &PolicyRecords, protocol: u8, port: u16) -> String {
    let tables = records.compile(&[WEB].into(), ROOM, &HashMap::new()).tables;
    let passing = SENDERS.into_iter().filter(|(other, _)| {
        let attempt = Attempt {
            direction: PolicyType::Ingress,
            own: WEB,
            other: *other,
            protocol,
            port,
        };
        let passes = tables.passes(&attempt, ELSEWHERE);
        let judged = records.judge(&attempt, ELSEWHERE, true).unwrap();
        assert_eq!(judged.allows(port), passes, "{attempt:?}");
        passes
    });
    Vec::from_iter(passing.map(|(_, name)| name)).join(" ")
}

#[test]
fn entities_and_reserved_labels_mean_what_they_do_in_cilium() {
    let entities = |names: &[&str]| json!({"fromEntities": names});
    let term = |key: &str, operator: &str| json!([{"key": key, "operator": operator}]);
    let labelled = |selector: Value| json!({"fromEndpoints": [selector]});
    let others = term("reserved:ingress", "DoesNotExist");
    for (rule, expected) in [
        (entities(&["ingress"]), "gateway"),
        (entities(&["host", "remote-node"]), "node"),
        (entities(&["cluster"]), "op bank gateway node"),
        (entities(&["cluster-mesh"]), "op bank west gateway node"),
        (entities(&["none", "init", "unmanaged"]), ""),
        (
            labelled(json!({"matchLabels": {"reserved:world": ""}})),
            "world",
        ),
        (
            labelled(json!({"matchLabels": {"reserved:world": "", "app": "op"}})),
            "",
        ),
        (
            labelled(json!({"matchExpressions": term("reserved:ingress", "Exists")})),
            "gateway",
        ),
        (
            labelled(json!({"matchExpressions": others, "matchLabels": {"app": "op"}})),
            "op bank west",
        ),
        (
            labelled(json!({"matchLabels": {CLUSTER_LABEL: "default"}})),
            "op",
        ),
    ] {
        assert_eq!(admitted(&with_ingress(&rule), 6, 80), expected, "{rule}");
    }
    for (pods, expected) in [
        (json!({"matchLabels": {CLUSTER_LABEL: "default"}}), "world"),
        (json!({"matchExpressions": others}), "world"),
        (
            json!({"matchLabels": {"reserved:init": ""}}),
            "op bank west gateway node world",
        ),
    ] {
        let spec = json!({"endpointSelector": pods, "ingress": [entities(&["world"])]});
        let records = records("CiliumClusterwideNetworkPolicy", &spec);
        assert_eq!(admitted(&records, 6, 80), expected, "{pods}");
    }
}

#[test]
fn a_policy_selects_in_its_own_namespace_whichever_it_names() {
    let pods = json!({"matchLabels": {"k8s:io.kubernetes.pod.namespace": "bank"}});
    let spec = json!({"endpointSelector": pods, "ingress": [{"fromEntities": ["world"]}]});
    for (kind, expected) in [
        ("CiliumNetworkPolicy", "world"),
        (
            "CiliumClusterwideNetworkPolicy",
            "op bank west gateway node world",
        ),
    ] {
        assert_eq!(admitted(&records(kind, &spec), 6, 80), expected, "{kind}");
    }
}

#[test]
fn an_empty_list_of_icmp_types_counts_as_absent() {
    let spec = json!({"endpointSelector": {}, "ingress": [{"fromEntities": ["world", "ingress"]}],
        "ingressDeny": [{"fromEntities": ["world"], "icmps": []}]});
    let records = records("CiliumNetworkPolicy", &spec);
    assert_eq!(admitted(&records, 6, 80), "gateway");
}

#[test]
fn port_zero_protocols_without_ports_and_any_request_open_just_those() {
    let probes = [(6, 80), (6, 81), (17, 80), (112, 0)];
    let any_get = json!({"http": [{"method": "GET"}, {"path": "/.*"}]});
    for (ports, expected) in [
        (
            json!({"ports": [{"port": "0", "protocol": "TCP"}]}),
            [true, true, false, false],
        ),
        (json!({"ports": [{"port": "0"}]}), [true; 4]),
        (
            json!({"ports": [{"port": "0", "protocol": "VRRP"}]}),
            [false, false, false, true],
        ),
        (
            json!({"ports": [{"protocol": "VRRP"}, {"port": "80"}]}),
            [true, false, true, true],
        ),
        (
            json!({"ports": [{"port": "80"}], "rules": any_get}),
            [true, false, false, false],
        ),
    ] {
        let mut records = with_ingress(&json!({"fromEntities": ["world"], "toPorts": [ports]}));
        let found = probes.map(|(protocol, port)| admitted(&records, protocol, port));
        assert_eq!(
            found,
            expected.map(|is| if is { "world" } else { "" }),
            "{ports}"
        );
        for has_proxy in [false, true] {
            records.has_proxy = has_proxy;
            let compiled = records.compile(&[WEB].into(), ROOM, &HashMap::new());
            let is_proxied = has_proxy && ports.get("rules").is_some();
            assert_eq!(!compiled.grants.is_empty(), is_proxied, "{ports}");
        }
    }
}

#[test]
fn a_list_of_names_restricts_only_a_pod_whose_egress_is_closed() {
    for (is_closed, expected) in [(true, false), (false, true)] {
        let ports =
            json!([{"ports": [{"port": "53"}], "rules": {"dns": [{"matchName": "a.org"}]}}]);
        let spec = json!({"endpointSelector": {}, "enableDefaultDeny": {"egress": is_closed},
            "egress": [{"toEndpoints": [{}], "toPorts": ports}]});
        let records = records("CiliumNetworkPolicy", &spec);
        let compiled = records.compile(&[WEB].into(), ROOM, &HashMap::new());
        let server = DnsServer {
            address: (ELSEWHERE, 53).into(),
            protocol: 17,
            identity: Some(OP),
        };
        assert_eq!(compiled.dns[&WEB].allow(&server, "a.org"), Some(true));
        assert_eq!(compiled.dns[&WEB].allow(&server, "b.org"), Some(expected));
        assert_eq!(
            records.asked_names(&records.subjects[&WEB]).is_none(),
            expected
        );
    }
}

#[test]
fn the_setting_confines_selectors_without_a_cluster_and_the_list_of_admitting_policies_agrees() {
    let op = json!({"matchLabels": {"app": "op"}});
    let of_west = json!({"matchLabels": {"app": "op", CLUSTER_LABEL: "west"}});
    let of_all = json!({"matchExpressions": [{"key": CLUSTER_LABEL, "operator": "Exists"}]});
    let of_east = json!({"matchLabels": {CLUSTER_LABEL: "east"}});
    for (pods, by_default, when_local) in [
        (op, "op west", "op"),
        (json!({}), "op west", "op"),
        (of_west, "west", "west"),
        (of_all, "op west", "op west"),
        (of_east, "op", "op"),
    ] {
        let shop = json!({"matchLabels": {"kubernetes.io/metadata.name": "shop"}});
        let in_tier = json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "ingress": [
            {"action": "Accept", "from": [{"pods": {"namespaceSelector": shop, "podSelector": pods}}]}]});
        let mut in_tier = records("ClusterNetworkPolicy", &in_tier);
        in_tier.insert(name("shop/closed"), Rules::Kubernetes(spec("{}")));
        let from = json!({"ingress": [{"from": [{"podSelector": pods}]}]});
        let of_cilium = with_ingress(&json!({"fromEndpoints": [pods]}));
        for mut records in [records("NetworkPolicy", &from), of_cilium, in_tier] {
            for (local, expected) in [(None, by_default), (Some("east"), when_local)] {
                records.local_cluster = local.map(Box::from);
                assert_eq!(admitted(&records, 6, 80), expected, "{pods} {local:?}");
                let is_listed = !records.admitting("west", &[]).is_empty();
                assert_eq!(is_listed, expected.contains("west"), "{pods} {local:?}");
            }
        }
    }
    for (block, expected) in [
        (json!({"cidr": "10.0.0.0/8"}), Some(Admission::Addresses)),
        (
            json!({"cidr": "10.0.0.0/8", "except": ["10.2.0.0/15"]}),
            None,
        ),
        (json!({"cidr": "10.1.0.0/16"}), None),
    ] {
        let records = records(
            "NetworkPolicy",
            &json!({"ingress": [{"from": [{"ipBlock": block}]}]}),
        );
        let found = records.admitting("west", &["10.2.0.0/16".parse().unwrap()]);
        assert_eq!(found.into_values().next(), expected, "{block}");
    }
}

#[test]
fn a_denial_covers_all_clusters_unless_it_names_one() {
    let of_east = json!({"matchLabels": {"app": "op", CLUSTER_LABEL: "east"}});
    for (pods, expected) in [
        (
            json!({"matchLabels": {"app": "op"}}),
            "bank gateway node world",
        ),
        (json!({}), "bank gateway node world"),
        (of_east, "bank west gateway node world"),
    ] {
        let shop = json!({"matchLabels": {"kubernetes.io/metadata.name": "shop"}});
        let in_tier = |tier| {
            let spec = json!({"tier": tier, "priority": 1, "subject": {"namespaces": {}}, "ingress": [
                {"action": "Deny", "from": [{"pods": {"namespaceSelector": shop, "podSelector": pods}}]}]});
            records("ClusterNetworkPolicy", &spec)
        };
        let of_cilium = json!({"endpointSelector": {}, "ingress": [{"fromEntities": ["all"]}],
            "ingressDeny": [{"fromEndpoints": [pods]}]});
        let of_cilium = records("CiliumNetworkPolicy", &of_cilium);
        for mut records in [in_tier("Admin"), in_tier("Baseline"), of_cilium] {
            for local in [None, Some("east")] {
                records.local_cluster = local.map(Box::from);
                assert_eq!(admitted(&records, 6, 80), expected, "{pods} {local:?}");
            }
        }
    }
}

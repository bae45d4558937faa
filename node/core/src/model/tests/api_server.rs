//! The API server and other Services that kube-proxy serves, too: from records to the verdicts of the datapath.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;

use clustermesh_api::manifest::PolicyType::{self, Egress, Ingress};
use clustermesh_api::records::CLUSTER_LABEL;
use clustermesh_ebpf_abi::{FRONTEND_PODS_ONLY, IDENTITY_REMOTE_NODE, IDENTITY_WORLD};
use serde_json::{Value, from_value, json};

use super::*;
use crate::policy::{Attempt, CiliumRules, Room, Subject};

const CLIENT: u32 = 0x1_0300;
const BACKEND: u32 = 0x1_0301;
const CLUSTER_IP: &str = "10.96.0.1";
/// One API server runs on node `e2`, and one outside the mesh.
const SERVERS: [&str; 2] = ["192.0.2.2", "198.51.100.6"];

fn name(namespace: &str, name: &str) -> ServiceName {
    ServiceName {
        namespace: namespace.into(),
        name: name.into(),
    }
}

/// A Service with port 443, whose backends have port 6443.
fn for_pods(service: &ServiceName, cluster_ip: &str, backends: &[&str]) -> [Change; 2] {
    let declaration = ServiceDeclaration {
        addresses: vec![parse(cluster_ip)],
        ports: vec![ServicePort {
            name: "http".into(),
            protocol: 6,
            port: 443,
            target_port: 6443,
        }],
        is_for_pods_only: true,
        ..ServiceDeclaration::default()
    };
    let backends: Vec<_> = backends.iter().map(|ip| (*ip, Ready)).collect();
    let mut group = group(&backends);
    group.ports[0].port = 6443;
    let slice = SliceRecord {
        service: service.clone(),
        group,
    };
    [
        Change::Service {
            service: service.clone(),
            declaration: Some(Box::new(declaration)),
        },
        Change::Slice {
            cluster: cluster("east"),
            name: service.to_string().into(),
            slice: Some(Box::new(slice)),
        },
    ]
}

fn with_policies(policies: Vec<Change>) -> Model {
    let labels = [(CLUSTER_LABEL.to_owned(), "east".to_owned())];
    let mut changes = vec![
        config("east", 1),
        node("east", "e2", "192.0.2.2", "10.1.1.1"),
        node("east", "e3", "192.0.2.3", "10.1.2.1"),
        Change::Identity {
            identity: CLIENT,
            subject: Some(Box::new(Subject::new("shop", labels))),
        },
    ];
    changes.extend(for_pods(
        &name("default", "kubernetes"),
        CLUSTER_IP,
        &SERVERS,
    ));
    changes.extend(for_pods(
        &name("shop", "sticky"),
        "10.96.0.7",
        &["10.1.1.4"],
    ));
    changes.extend(policies);
    let mut model = listed(changes, Tables::default());
    follow(&mut model);
    model
}

/// Does what a round of the agent does. Returns whether it compiles the policies.
fn follow(model: &mut Model) -> bool {
    settle(model);
    let is_due = model.take_policies_changed();
    model.set_known_names(&Arc::default());
    is_due
}

fn cilium(mut rule: Value) -> Change {
    rule["endpointSelector"] = json!({});
    Change::CiliumPolicy {
        policy: name("shop", "cilium"),
        rules: Some(CiliumRules::from([from_value(rule).unwrap()])),
    }
}

fn kubernetes(egress: Value) -> Change {
    let spec = json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [egress]});
    Change::Policy {
        policy: name("shop", "kubernetes"),
        spec: Some(Arc::new(from_value(spec).unwrap())),
    }
}

fn tier(tier: &str, rules: &[(&str, &str)]) -> Change {
    let rule =
        |(action, range): &(&str, &str)| json!({"action": action, "to": [{"networks": [range]}]});
    let egress: Vec<Value> = rules.iter().map(rule).collect();
    let spec =
        json!({"tier": tier, "priority": 1, "subject": {"namespaces": {}}, "egress": egress});
    Change::ClusterPolicy {
        policy: name("", tier),
        spec: Some(Arc::new(from_value(spec).unwrap())),
    }
}

fn port(number: &str) -> Value {
    json!([{"ports": [{"port": number, "protocol": "TCP"}]}])
}

/// The verdict of the kernel's entries, with which `explain` must agree.
fn passes(model: &Model, direction: PolicyType, address: &str, port: u16) -> bool {
    let other = match address {
        "10.1.1.4" | "10.1.1.5" => BACKEND,
        "192.0.2.2" | "192.0.2.3" | "10.1.1.1" | "10.1.2.1" => IDENTITY_REMOTE_NODE,
        _ => IDENTITY_WORLD,
    };
    let attempt = Attempt {
        direction,
        own: CLIENT,
        other,
        protocol: 6,
        port,
    };
    let policies = model.policies();
    let compiled = policies.compile(&[CLIENT].into(), Room::OF_KERNEL, &HashMap::new());
    let passes = compiled.tables.passes(&attempt, parse(address));
    let judged = policies.judge(&attempt, parse(address), true).unwrap();
    assert_eq!((judged.allows(port), judged.naming.len()), (passes, 0));
    passes
}

fn reaches_servers(model: &Model) -> [bool; 2] {
    SERVERS.map(|server| passes(model, Egress, server, 6443))
}

#[test]
fn a_rule_allows_the_api_server_by_its_own_port_or_by_that_of_its_service() {
    let block = |cidr: &str, port: u16| {
        kubernetes(json!({"to": [{"ipBlock": {"cidr": cidr}}], "ports": [{"port": port}]}))
    };
    let entity = |entity: &str, number| {
        cilium(json!({"egress": [{"toEntities": [entity], "toPorts": port(number)}]}))
    };
    let service = json!([{"k8sService": {"serviceName": "kubernetes", "namespace": "default"}}]);
    for (policy, expected) in [
        (kubernetes(json!({"ports": [{"port": 6443}]})), [true, true]),
        (block("192.0.2.2/32", 6443), [true, false]),
        (entity("kube-apiserver", "6443"), [true, true]),
        (entity("cluster", "6443"), [true, true]),
        (entity("remote-node", "6443"), [true, false]),
        (
            cilium(json!({"egress": [{"toServices": service, "toPorts": port("6443")}]})),
            [true, true],
        ),
        (
            kubernetes(json!({"ports": [{"port": 443}]})),
            [false, false],
        ),
        (block("10.96.0.1/32", 443), [true, true]),
        (entity("kube-apiserver", "443"), [true, true]),
        (entity("world", "443"), [false, false]),
        (entity("remote-node", "443"), [false, false]),
        (block("10.96.0.1/32", 80), [false, false]),
        (block("10.96.0.2/32", 443), [false, false]),
    ] {
        let text = format!("{policy:?}");
        let model = with_policies(vec![policy]);
        assert_eq!(reaches_servers(&model), expected, "{text}");
        assert!(!passes(&model, Egress, SERVERS[0], 22), "{text}");
    }
}

#[test]
fn no_denial_is_lost_on_the_way_from_the_cluster_ip_to_the_backends() {
    let both = |allowed: &str, denied: Value| {
        cilium(json!({"egress": [{"toEntities": [allowed]}], "egressDeny": [denied]}))
    };
    let by_address = || kubernetes(json!({"to": [{"ipBlock": {"cidr": "10.96.0.1/32"}}]}));
    let all = "0.0.0.0/0";
    for (policies, expected) in [
        (
            vec![both("all", json!({"toCIDR": [CLUSTER_IP]}))],
            [false, false],
        ),
        (
            vec![both("all", json!({"toEntities": ["kube-apiserver"]}))],
            [false, false],
        ),
        (
            vec![both("world", json!({"toCIDR": ["10.96.0.0/12"]}))],
            [false, true],
        ),
        (
            vec![both("kube-apiserver", json!({"toEntities": ["world"]}))],
            [true, false],
        ),
        (
            vec![by_address(), tier("Baseline", &[("Deny", all)])],
            [true, true],
        ),
        (
            vec![by_address(), tier("Admin", &[("Deny", "10.96.0.0/12")])],
            [false, false],
        ),
        (
            vec![by_address(), tier("Admin", &[("Deny", "192.0.2.0/24")])],
            [false, true],
        ),
        (
            vec![
                by_address(),
                tier("Admin", &[("Pass", "10.96.0.1/32"), ("Deny", all)]),
            ],
            [true, true],
        ),
        (
            vec![tier("Admin", &[("Accept", "10.96.0.1/32"), ("Deny", all)])],
            [true, true],
        ),
        (
            vec![tier("Admin", &[("Deny", "10.96.0.1/32")])],
            [false, false],
        ),
    ] {
        let text = format!("{policies:?}");
        assert_eq!(
            reaches_servers(&with_policies(policies)),
            expected,
            "{text}"
        );
    }
    // A pod that kube-proxy serves is denied, too.
    let denied = json!({"toEntities": ["kube-apiserver"], "toPorts": port("6443")});
    let model = with_policies(vec![both("all", denied)]);
    assert!(!passes(&model, Egress, CLUSTER_IP, 443) && passes(&model, Egress, SERVERS[0], 443));
}

#[test]
fn the_cluster_ip_of_another_service_stands_for_its_backends_only_if_a_rule_names_it_alone() {
    let range = |cidr: &str| cilium(json!({"egress": [{"toCIDR": [cidr]}]}));
    for (policy, expected) in [
        (range("10.96.0.7/32"), true),
        (range("10.96.0.0/12"), false),
        (range("10.0.0.0/8"), false),
        (
            cilium(json!({"egress": [{"toEntities": ["world"]}]})),
            false,
        ),
    ] {
        let mut model = with_policies(vec![policy]);
        assert_eq!(passes(&model, Egress, "10.1.1.4", 6443), expected);
        assert!(!passes(&model, Egress, "10.1.1.4", 443));
        for change in for_pods(&name("shop", "sticky"), "10.96.0.7", &["10.1.1.5"]) {
            model.apply(change);
        }
        assert!(follow(&mut model) || !expected);
        assert_eq!(passes(&model, Egress, "10.1.1.5", 6443), expected);
        assert!(!passes(&model, Egress, "10.1.1.4", 6443));
    }
}

#[test]
fn only_a_rule_that_names_the_cluster_ip_of_the_dns_service_opens_another_port_of_its_backends() {
    let world = || cilium(json!({"egress": [{"toEntities": ["world"], "toPorts": port("53")}]}));
    let by_port = |port: u16| kubernetes(json!({"ports": [{"port": port}]}));
    for (namespace, policy, expected) in [
        (
            "kube-system",
            cilium(json!({"egress": [{"toCIDR": ["10.96.0.10/32"]}]})),
            true,
        ),
        ("kube-system", world(), false),
        ("kube-system", by_port(53), false),
        ("kube-system", by_port(80), false),
        ("shop", world(), false),
    ] {
        let mut model = with_policies(vec![policy]);
        for mut change in for_pods(&name(namespace, "dns"), "10.96.0.10", &["10.1.1.5"]) {
            if let Change::Service {
                declaration: Some(of),
                ..
            } = &mut change
            {
                of.ports[0].port = 53;
            }
            model.apply(change);
        }
        assert!(follow(&mut model) || !expected);
        assert_eq!(passes(&model, Egress, "10.1.1.5", 6443), expected);
        assert!(!passes(&model, Egress, "10.1.1.5", 22));
    }
}

#[test]
fn the_api_server_sends_from_its_own_address_and_from_those_of_its_node() {
    let side = json!([{"fromEntities": ["kube-apiserver"], "toPorts": port("9443")}]);
    let denies = json!({"ingressDeny": side, "enableDefaultDeny": {"ingress": false}});
    for (rule, is_allowed) in [(json!({"ingress": side}), true), (denies, false)] {
        let mut model = with_policies(vec![cilium(rule)]);
        for sender in ["192.0.2.2", "10.1.1.1", "198.51.100.6"] {
            assert_eq!(
                passes(&model, Ingress, sender, 9443),
                is_allowed,
                "{sender}"
            );
            assert_ne!(passes(&model, Ingress, sender, 80), is_allowed, "{sender}");
        }
        for other in [
            "192.0.2.3",
            "10.1.2.1",
            "10.1.1.4",
            "198.51.100.7",
            CLUSTER_IP,
        ] {
            assert_ne!(passes(&model, Ingress, other, 9443), is_allowed, "{other}");
        }
        model.apply(node("east", "e2", "192.0.2.2", "10.1.3.1"));
        assert!(follow(&mut model));
        assert_eq!(passes(&model, Ingress, "10.1.3.1", 9443), is_allowed);
    }
}

#[test]
fn a_machine_or_a_peer_gains_nothing_by_naming_the_api_servers_address() {
    for (of, machine_key) in [("east", Some("key".into())), ("west", None)] {
        let claim = Change::Node {
            cluster: cluster(of),
            name: "other".into(),
            node: Some(Box::new(NodeRecord {
                underlay: vec![parse(SERVERS[1])],
                routers: vec![parse("10.1.9.1")],
                machine_key,
                ..NodeRecord::default()
            })),
        };
        let rule = cilium(json!({"ingress": [{"fromEntities": ["kube-apiserver"]}]}));
        let model = with_policies(vec![config("west", 2), claim, rule]);
        assert!(!passes(&model, Ingress, "10.1.9.1", 9443), "{of}");
    }
}

#[test]
fn egress_gateways_leave_out_the_api_server_only_beside_kube_proxy() {
    let mut model = with_policies(Vec::new());
    assert_eq!(model.api_servers_beside_kube_proxy(), SERVERS.map(parse));
    model.apply(Change::Service {
        service: name("default", "kubernetes"),
        declaration: Some(Box::default()),
    });
    assert_eq!(model.api_servers_beside_kube_proxy().len(), 0);
}

#[test]
fn kube_proxy_serves_the_host_and_also_the_pods_while_no_backend_answers() {
    let mut model = with_policies(Vec::new());
    let key = FrontendKey {
        port_be: 443_u16.to_be_bytes(),
        ..frontend(CLUSTER_IP)
    };
    let flags = |model: &mut Model| {
        settle(model);
        let value = model.actual().frontends.get(&key);
        value.map(|value| value.flags & FRONTEND_PODS_ONLY)
    };
    assert_eq!(flags(&mut model), Some(0), "there is no kube-proxy");
    model.set_service_ranges(&[]);
    assert_eq!(flags(&mut model), Some(FRONTEND_PODS_ONLY));
    let refusing = SERVERS.map(|server| SocketAddr::new(parse(server), 6443));
    model.set_refusing(&BTreeSet::from(refusing));
    assert_eq!(flags(&mut model), None);
}

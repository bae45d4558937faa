//! Two clusters with a service each, and one policy.

mod urls;

use std::collections::BTreeMap;
use std::sync::Arc;

use clustermesh_api::IdentitySplit;
use clustermesh_api::manifest::StoredEgressGatewayPolicy;
use clustermesh_api::records::CLUSTER_LABEL;

use crate::*;
use clustermesh_node_core::change::Change;
use clustermesh_node_core::policy::{HttpSample, Subject};
use clustermesh_node_core::records::PROTOCOL_TCP;
use clustermesh_node_core::records::{
    AddressOwner, BackendEndpoint, BackendPort, ClusterConfig, Condition, EndpointGroup, NodeKey,
    NodeRecord, PodName, ServiceDeclaration, ServiceName, ServicePort, SliceRecord, Zone,
};
use clustermesh_node_core::settings::{EncryptionMode, EncryptionSettings};

mod mtls;
mod nat64;
mod requests;

const EAST: u32 = 1 << 16;
const WEST: u32 = 2 << 16;
const WEB: u32 = 300;
const DB: u32 = 301;

const DB_POLICY: &str = r#"{"podSelector":{"matchLabels":{"app":"db"}},
    "ingress":[{"from":[{"podSelector":{"matchLabels":{"app":"web"}}}],"ports":[{"port":5432}]}]}"#;

fn name(name: &str) -> ServiceName {
    ServiceName {
        namespace: "shop".into(),
        name: name.into(),
    }
}

fn node(cluster: &str, name: &str, underlay: &str, router: &str, key: u8) -> Change {
    Change::Node {
        cluster: cluster.into(),
        name: name.into(),
        node: Some(Box::new(NodeRecord {
            underlay: vec![underlay.parse().unwrap()],
            routers: vec![router.parse().unwrap()],
            keys: vec![NodeKey {
                epoch: 1,
                key: [key; 32],
                port: 51_871,
                device_id: 0,
            }],
            ..NodeRecord::default()
        })),
    }
}

fn pod(cluster: &str, name: &str, address: &str, identity: u32, host: &str) -> Change {
    let address: IpAddr = address.parse().unwrap();
    Change::Address {
        cluster: cluster.into(),
        prefix: address.into(),
        owner: Some(AddressOwner {
            identity,
            host: Some(host.parse().unwrap()),
        }),
        pod: Some(Arc::new(PodName {
            cluster: cluster.into(),
            namespace: "shop".into(),
            name: name.into(),
        })),
    }
}

fn slice(cluster: &str, address: &str) -> Change {
    Change::Slice {
        cluster: cluster.into(),
        name: "shop/db".into(),
        slice: Some(Box::new(SliceRecord {
            service: name("db"),
            group: EndpointGroup {
                ports: vec![BackendPort {
                    name: "pg".into(),
                    protocol: PROTOCOL_TCP,
                    port: 5432,
                }],
                endpoints: vec![BackendEndpoint {
                    address: address.parse().unwrap(),
                    condition: Condition::Ready,
                    zone: Zone::default(),
                }],
                hostnames: Vec::new(),
                is_by_nodes: false,
                host: None,
            },
        })),
    }
}

fn labels(identity: u32, app: &str) -> Change {
    let subject = Subject::new("shop", [("app".to_owned(), app.to_owned())]);
    Change::Identity {
        identity,
        subject: Some(Box::new(subject)),
    }
}

/// The records that both stores have: a web server in the east, databases in both clusters.
fn shared() -> Vec<Change> {
    let config = |name: &str, id| Change::Cluster {
        name: name.into(),
        config: Some(ClusterConfig {
            id,
            slices: true,
            is_policy_local: false,
        }),
        evacuates: Box::default(),
        spiffe_roots: None,
        spares: Default::default(),
        pod_ranges: Box::default(),
    };
    vec![
        config("east", 1),
        config("west", 2),
        node("east", "e1", "192.0.2.1", "10.1.0.1", 1),
        node("east", "e2", "192.0.2.2", "10.1.1.1", 2),
        node("west", "w1", "192.0.2.21", "10.2.0.1", 3),
        pod("east", "web-1", "10.1.0.4", EAST | WEB, "192.0.2.1"),
        pod("east", "db-1", "10.1.1.4", EAST | DB, "192.0.2.2"),
        pod("west", "db-2", "10.2.0.4", WEST | DB, "192.0.2.21"),
        slice("east", "10.1.1.4"),
        slice("west", "10.2.0.4"),
        labels(EAST | WEB, "web"),
        labels(EAST | DB, "db"),
        labels(WEST | DB, "db"),
        Change::Service {
            service: name("db"),
            declaration: Some(Box::new(ServiceDeclaration {
                addresses: vec!["172.20.0.1".parse().unwrap()],
                ports: vec![ServicePort {
                    name: "pg".into(),
                    protocol: PROTOCOL_TCP,
                    port: 5432,
                    target_port: 5432,
                }],
                global: true,
                ..ServiceDeclaration::default()
            })),
        },
        Change::Policy {
            policy: name("db"),
            spec: Some(Arc::new(serde_json::from_str(DB_POLICY).unwrap())),
        },
    ]
}

fn world(cluster: &str, id: u16, changes: Vec<Change>, sending: &Sending) -> World {
    let report = NodeReport {
        is_connected: true,
        is_current: true,
        sending: Some(sending.clone()),
        ..NodeReport::default()
    };
    let nodes = ["e1", "e2", "w1"].into_iter();
    let reports = nodes
        .map(|node| (node.to_owned(), report.clone()))
        .collect();
    World::new(
        cluster.into(),
        id,
        IdentitySplit::Clusters255,
        changes,
        reports,
    )
}

fn east(more: Vec<Change>) -> World {
    let changes = shared().into_iter().chain(more).collect();
    world("east", 1, changes, &Sending::default())
}

fn west() -> World {
    world("west", 2, shared(), &Sending::default())
}

fn ask(worlds: &[World], source: &str, destination: &str) -> Result<Explanation, Fault> {
    let question = Question {
        source: source.parse().unwrap(),
        destination: destination.parse().unwrap(),
        protocol: PROTOCOL_TCP,
        request: None,
    };
    explain(worlds, &question)
}

fn texts(way: &Way) -> Vec<&str> {
    way.steps.iter().map(|step| step.text.as_str()).collect()
}

#[test]
fn rules_for_the_api_server_and_for_services_get_a_verdict() {
    let rule = r#"{"endpointSelector":{"matchLabels":{"app":"web"}},"ingress":[{"fromEntities":["kube-apiserver"]}],
        "egress":[{"toEntities":["kube-apiserver"]},{"toServices":[{"k8sService":{"serviceName":"db"}}]}]}"#;
    let api_server = ServiceName {
        namespace: "default".into(),
        name: "kubernetes".into(),
    };
    let mut changes = vec![Change::CiliumPolicy {
        policy: name("web"),
        rules: Some([serde_json::from_str(rule).unwrap()].into()),
    }];
    let web = [("app", "web"), (CLUSTER_LABEL, "east")];
    let web = web.map(|(key, value)| (key.to_owned(), value.to_owned()));
    changes.push(Change::Identity {
        identity: EAST | WEB,
        subject: Some(Box::new(Subject::new("shop", web))),
    });
    // It is a copy of the database's service, on the second node.
    for mut change in shared().into_iter().chain([slice("east", "192.0.2.2")]) {
        match &mut change {
            Change::Service {
                service,
                declaration: Some(declaration),
            } => {
                *service = api_server.clone();
                declaration.addresses = vec!["10.96.0.1".parse().unwrap()];
            }
            Change::Slice {
                name,
                slice: Some(slice),
                ..
            } if slice.group.endpoints[0].address == IpAddr::from([192, 0, 2, 2]) => {
                *name = "default/kubernetes".into();
                slice.service = api_server.clone();
            }
            _ => continue,
        }
        changes.push(change);
    }
    let worlds = [east(changes)];
    for (source, destination, expected) in [
        ("shop/web-1", "10.96.0.1:5432", Verdict::Allowed),
        ("shop/web-1", "shop/db-1:5432", Verdict::Allowed),
        ("shop/web-1", "198.51.100.7:5432", Verdict::Dropped),
        ("e2", "shop/web-1:9443", Verdict::Allowed),
        ("10.1.1.1", "shop/web-1:9443", Verdict::Allowed),
        ("shop/db-1", "shop/web-1:9443", Verdict::Dropped),
    ] {
        let found = ask(&worlds, source, destination).unwrap();
        assert_eq!(found.verdict, expected, "{found:#?}");
    }
}

#[test]
fn a_service_leads_to_backends_of_both_clusters_and_each_has_its_own_policies() {
    for destination in ["shop/db", "172.20.0.1:5432", "db.shop.svc.clusterset.local"] {
        let found = ask(&[east(vec![])], "shop/web-1", destination).unwrap();
        let service = found.service.as_ref().unwrap();
        assert_eq!((service.port, service.backends.len()), (Some(5432), 2));
        assert_eq!(service.backends[0].share_percent, 50);
        assert!(service.moves_syns);
        assert_eq!(
            texts(&found.ways[0]),
            [
                "no network policy limits what it sends",
                "by the tunnel to node e2 of cluster east, not encrypted",
                "allowed by network policy shop/db",
            ]
        );
        // Only the west knows what it lets in.
        assert_eq!(found.ways[1].verdict, Verdict::Unknown);
        assert_eq!(found.not_asked, BTreeSet::from(["west".to_owned()]));
        assert_eq!(found.verdict, Verdict::Partly);
    }
    let found = ask(&[east(vec![]), west()], "shop/web-1", "shop/db").unwrap();
    assert_eq!(
        (found.verdict, found.not_asked.len()),
        (Verdict::Allowed, 0)
    );
    assert!(found.notes.is_empty(), "{:?}", found.notes);
    let of_node = ask(&[east(vec![])], "e2", "shop/db").unwrap();
    assert!(!of_node.service.unwrap().moves_syns);
}

#[test]
fn an_evacuated_cluster_gets_nothing_and_the_reason_is_named() {
    let mut order = shared().remove(0);
    if let Change::Cluster { evacuates, .. } = &mut order {
        *evacuates = [clustermesh_api::records::EvacuationOrder::whole("west", 0)].into();
    }
    let found = ask(&[east(vec![order])], "shop/web-1", "shop/db").unwrap();
    let service = found.service.unwrap();
    assert!(!service.moves_syns, "no other backend is left");
    let backends = service.backends.iter();
    let backends: Vec<_> = backends
        .map(|of| (of.side.name.as_str(), of.used, of.text.as_str()))
        .collect();
    assert_eq!(
        backends,
        [
            ("shop/db-1", true, "ready"),
            ("shop/db-2", false, "its cluster is evacuated"),
        ]
    );
    assert_eq!((found.verdict, found.ways.len()), (Verdict::Allowed, 1));
}

#[test]
fn the_policy_that_drops_is_named_with_what_it_lacks() {
    let worlds = [east(vec![])];
    let found = ask(&worlds, "shop/web-1", "shop/db-1:5433").unwrap();
    assert_eq!(found.verdict, Verdict::Dropped);
    let step = found.ways[0].steps.last().unwrap();
    assert_eq!((step.stage, step.node.as_str()), (Stage::Enter, "e2"));
    assert_eq!(step.policies, ["shop/db"]);
    assert_eq!(
        step.text,
        "ingress from shop/app=web to TCP port 5433 of shop/app=db is not allowed by network policy shop/db"
    );
    // Without a port the answer names those that are open.
    let found = ask(&worlds, "shop/web-1", "shop/db-1").unwrap();
    assert_eq!(found.verdict, Verdict::Partly);
    let step = found.ways[0].steps.last().unwrap();
    assert_eq!(
        step.text,
        "only TCP port 5432 allowed by network policy shop/db"
    );
    // The world is no pod with that label, and the node itself always gets through.
    let found = ask(&worlds, "198.51.100.1", "shop/db-1:5432").unwrap();
    assert_eq!(found.verdict, Verdict::Dropped);
    let found = ask(&worlds, "e2", "shop/db-1:5432").unwrap();
    assert_eq!(found.verdict, Verdict::Allowed);
}

#[test]
fn the_node_needs_a_permission_where_policies_are_for_it_and_on_trial_nothing_is_dropped() {
    for (is_for_node, is_on_trial, expected) in [
        (false, false, Verdict::Allowed),
        (true, false, Verdict::Dropped),
        (true, true, Verdict::Allowed),
    ] {
        let mut world = east(vec![]);
        for report in world.reports.values_mut() {
            report.enforcement = Enforcement {
                is_for_node,
                is_on_trial,
                ..Enforcement::default()
            };
        }
        let found = ask(&[world], "e2", "shop/db-1:5432").unwrap();
        let step = found.ways[0].steps.last().unwrap();
        assert_eq!(step.verdict, expected, "{}", step.text);
        assert_eq!(step.text.contains("in audit mode"), is_on_trial);
    }
}

#[test]
fn a_policy_for_a_node_itself_counts_only_if_that_node_enforces_it() {
    for (has_host_firewall, expected) in [(false, Verdict::Allowed), (true, Verdict::Unknown)] {
        let rule = r#"{"nodeSelector":{},"ingress":[{"fromEntities":["cluster"]}],"egress":[{"toEntities":["cluster"]}]}"#;
        let mut world = east(vec![cilium_policy(rule)]);
        for report in world.reports.values_mut() {
            report.enforcement.has_host_firewall = has_host_firewall;
        }
        let worlds = [world];
        let found = ask(&worlds, "shop/web-1", "e2").unwrap();
        let step = found.ways[0].steps.last().unwrap();
        assert_eq!(step.verdict, expected, "{}", step.text);
        // Packets that leave a node are judged, unless they go to another one.
        for (to, expected) in [("192.0.2.77", expected), ("e1", Verdict::Allowed)] {
            let found = ask(&worlds, "e2", to).unwrap();
            let step = &found.ways[0].steps[0];
            assert_eq!(step.verdict, expected, "{to}: {}", step.text);
        }
    }
}

#[test]
fn a_question_about_icmp_means_pings_or_the_type_that_it_names() {
    let pings = cilium_policy(
        r#"{"endpointSelector":{"matchLabels":{"app":"web"}},"egress":[
            {"toEntities":["all"],"icmps":[{"fields":[{"type":8}]}]}]}"#,
    );
    let worlds = [east(vec![pings])];
    for (destination, expected) in [
        ("shop/db-1", Verdict::Allowed),
        ("shop/db-1:8", Verdict::Allowed),
        ("shop/db-1:13", Verdict::Dropped),
    ] {
        let question = Question {
            source: "shop/web-1".parse().unwrap(),
            destination: destination.parse().unwrap(),
            protocol: PROTOCOL_ICMP,
            request: None,
        };
        let found = explain(&worlds, &question).unwrap();
        let leaves = &found.ways[0].steps[0];
        assert_eq!(leaves.verdict, expected, "{destination}: {}", leaves.text);
        assert_eq!(
            leaves.text.contains("ICMP type 13"),
            destination.ends_with("13")
        );
    }
}

fn cilium_policy(rule: &str) -> Change {
    Change::CiliumPolicy {
        policy: name("more"),
        rules: Some(Arc::new([serde_json::from_str(rule).unwrap()])),
    }
}

#[test]
fn a_denial_of_ciliums_policies_counts_whatever_others_allow() {
    let denial = cilium_policy(
        r#"{"endpointSelector":{"matchLabels":{"app":"db"}},"enableDefaultDeny":{"ingress":false},
            "ingressDeny":[{"fromEndpoints":[{"matchLabels":{"app":"web"}}]}]}"#,
    );
    let found = ask(&[east(vec![denial])], "shop/web-1", "shop/db-1:5432").unwrap();
    let step = found.ways[0].steps.last().unwrap();
    assert_eq!(step.verdict, Verdict::Dropped);
    assert_eq!(step.policies, ["CiliumNetworkPolicy shop/more"]);
    assert_eq!(
        step.text,
        "ingress from shop/app=web to TCP port 5432 of shop/app=db is denied by CiliumNetworkPolicy shop/more"
    );
}

#[test]
fn ranges_of_ciliums_policies_mean_the_world_and_names_are_for_the_node_to_know() {
    let allowed = cilium_policy(
        r#"{"endpointSelector":{"matchLabels":{"app":"web"}},"egress":[
            {"toCIDR":["0.0.0.0/0"],"toPorts":[{"ports":[{"port":"443"}]}]},
            {"toFQDNs":[{"matchName":"example.com"}],"toPorts":[{"ports":[{"port":"80"}]}]}]}"#,
    );
    let worlds = [east(vec![allowed])];
    for (destination, expected) in [
        ("203.0.113.7:443", Verdict::Allowed),
        ("203.0.113.7:80", Verdict::Unknown),
        // A range does not mean pods.
        ("shop/db-1:443", Verdict::Dropped),
    ] {
        let found = ask(&worlds, "shop/web-1", destination).unwrap();
        let leaves = &found.ways[0].steps[0];
        assert_eq!(leaves.verdict, expected, "{destination}: {}", leaves.text);
    }
}

#[test]
fn the_way_follows_what_the_node_says_of_itself() {
    let sending = Sending {
        direct_routing: true,
        encryption: EncryptionSettings {
            mode: EncryptionMode::InterCluster,
            ..EncryptionSettings::default()
        },
        nat64: None,
    };
    let worlds = [world("east", 1, shared(), &sending)];
    for (destination, encrypted) in [("shop/db-1:5432", false), ("shop/db-2:5432", true)] {
        let found = ask(&worlds, "shop/web-1", destination).unwrap();
        let travel = &found.ways[0].steps[1];
        assert_eq!(travel.path, Some(Path::Direct));
        assert_eq!(travel.encrypted, encrypted, "{}", travel.text);
    }
    let found = ask(&worlds, "shop/db-1", "e2").unwrap();
    assert_eq!(found.ways[0].steps[1].path, Some(Path::SameNode));
}

fn billing() -> Change {
    let json = r#"{"apiVersion":"clustermesh.io/v1","kind":"EgressGatewayPolicy",
        "metadata":{"name":"billing","namespace":"shop"},
        "spec":{"podSelector":{"matchLabels":{"app":"web"}},"destinationCIDRs":["203.0.113.0/24"],
            "gateways":[{"node":"e2"}]},
        "status":{"gateways":[{"cluster":"east","node":"e2","addresses":["192.0.2.99"]}]}}"#;
    Change::EgressPolicy {
        policy: name("billing"),
        record: Some(Arc::new(
            StoredEgressGatewayPolicy::decode(json.as_bytes()).unwrap(),
        )),
    }
}

#[test]
fn outside_networks_are_reached_by_the_gateway_of_the_policy() {
    let worlds = [east(vec![billing()])];
    let found = ask(&worlds, "shop/web-1", "203.0.113.7:443").unwrap();
    let travel = &found.ways[0].steps[1];
    assert_eq!(travel.path, Some(Path::EgressGateway));
    assert_eq!(travel.policies, ["shop/billing"]);
    assert_eq!(
        travel.text,
        "by gateway e2 of cluster east under 192.0.2.99, as egress policy shop/billing says"
    );
    let found = ask(&worlds, "shop/web-1", "198.51.100.1:443").unwrap();
    assert_eq!(found.ways[0].steps[1].path, Some(Path::Host));
}

#[test]
fn old_knowledge_is_told_with_its_age() {
    let old = BTreeMap::from([
        ("west".to_owned(), Some(Duration::from_secs(42))),
        ("north".to_owned(), None),
    ]);
    let mut world = east(vec![]).with_old_copies(old);
    let report = world.reports.get_mut("e2").unwrap();
    report.is_connected = false;
    report.age = Some(Duration::from_secs(7));
    let found = ask(&[world], "shop/web-1", "shop/db").unwrap();
    assert_eq!(
        found.notes,
        [
            "cluster east has not heard of cluster west for 42 s: what it knows of it may be old",
            "node e2 of cluster east is not connected to its server for 7 s: it does what it knew last",
        ]
    );
}

#[test]
fn what_cannot_be_answered_says_why() {
    let worlds = [east(vec![])];
    let not_found = |name: &str| Err(Fault::NotFound(name.to_owned()));
    assert_eq!(ask(&worlds, "shop/none", "shop/db"), not_found("shop/none"));
    assert_eq!(ask(&worlds, "shop/web-1", "x"), not_found("x"));
    assert!(matches!(
        ask(&worlds, "shop/db-2", "shop/web-1"),
        Err(Fault::ElsewhereSource { cluster, .. }) if cluster == "west"
    ));
    assert!(matches!(
        ask(&worlds, "198.51.100.1", "198.51.100.2"),
        Err(Fault::Outside(..))
    ));
    assert!(matches!(
        ask(&worlds, "198.51.100.1", "shop/db"),
        Err(Fault::ServiceFromOutside(..))
    ));
    let found = ask(&worlds, "shop/web-1", "shop/db:80").unwrap();
    assert_eq!((found.verdict, found.ways.len()), (Verdict::Dropped, 0));
    assert_eq!(
        found.service.unwrap().text,
        "it has no port 80/TCP; its ports are 5432/TCP"
    );
}

#[test]
fn sides_are_written_as_people_write_them() {
    let parse = |text: &str| {
        text.parse::<Target>()
            .map(|of| (of.name.to_string(), of.port))
    };
    for (text, name, port) in [
        ("shop/db:5432", "shop/db", Some(5432)),
        ("west/shop/db-0", "west/shop/db-0", None),
        ("e1", "e1", None),
        ("10.1.0.4:80", "10.1.0.4", Some(80)),
        ("fd00::1", "fd00::1", None),
        ("[fd00::1]:80", "fd00::1", Some(80)),
        ("db.shop.svc.clusterset.local:80", "shop/db", Some(80)),
        ("db.shop.svc", "shop/db", None),
        (
            "db-0.west.db.shop.svc.clusterset.local",
            "west/shop/db-0",
            None,
        ),
    ] {
        assert_eq!(parse(text), Ok((name.to_owned(), port)), "{text}");
    }
    for text in [
        "",
        "shop/",
        "a/b/c/d",
        "db:0",
        "db:http",
        "Shop/db",
        "10.1.0.4:0",
        ":80",
    ] {
        assert_eq!(parse(text), Err(Fault::Malformed(text.to_owned())));
    }
    // Whoever opens a connection has no port that counts.
    assert!("shop/web-1:80".parse::<Name>().is_err());
}

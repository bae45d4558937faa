//! Services whose clients get backends of one node, or keep theirs.

use clustermesh_api::manifest::CiliumRule;
use clustermesh_ebpf_abi::{
    FRONTEND_DRAINING, FRONTEND_EXTERNAL, FRONTEND_HERE, FRONTEND_RETRIES, affinity_seconds,
};

use super::*;
use crate::policy::CiliumRules;
use crate::records::NodePort;

const VIRTUAL: &str = "172.20.0.1";

/// The service of [`two_clusters`], changed.
fn web(change: impl FnOnce(&mut ServiceDeclaration)) -> Change {
    let mut service = service(VIRTUAL, Affinity::None);
    if let Change::Service {
        declaration: Some(declaration),
        ..
    } = &mut service
    {
        change(declaration);
    }
    service
}

/// This node's record says which pods are its own.
fn own_node(cidr: &str) -> Change {
    Change::Node {
        cluster: cluster("east"),
        name: "e1".into(),
        node: Some(Box::new(NodeRecord {
            underlay: vec![parse("192.0.2.1")],
            pod_cidrs: vec![cidr.parse().unwrap()],
            ..NodeRecord::default()
        })),
    }
}

fn here(model: &Model) -> Option<Vec<String>> {
    let key = FrontendKey {
        reserved: FRONTEND_HERE,
        ..frontend(VIRTUAL)
    };
    let (_, list) = model.actual().list_of(&key)?;
    Some(list.iter().map(|b| ip(&b.address).to_string()).collect())
}

#[test]
fn the_outside_has_a_second_list_with_backends_of_this_node() {
    let mut model = listed(two_clusters(), Tables::default());
    model.apply(own_node("10.1.0.0/24"));
    model.apply(web(|service| {
        service.is_external_traffic_local = true;
        service.node_ports = vec![NodePort {
            node_port: 30_080,
            port: 80,
            protocol: 6,
        }];
    }));
    settle(&mut model);
    assert_eq!(backends(&model, VIRTUAL).len(), 3);
    assert_eq!(here(&model), Some(vec!["10.1.0.4".to_owned()]));
    // It gets another range of addresses for its pods.
    model.apply(own_node("10.1.1.0/24"));
    settle(&mut model);
    assert_eq!(here(&model), Some(vec!["10.1.1.4".to_owned()]));
    model.apply(service(VIRTUAL, Affinity::None));
    settle(&mut model);
    assert_eq!(here(&model), None);
}

#[test]
fn pods_get_backends_of_their_node_where_the_service_says_so() {
    let mut model = listed(two_clusters(), Tables::default());
    model.apply(own_node("10.1.0.0/24"));
    model.apply(web(|service| service.is_internal_traffic_local = true));
    settle(&mut model);
    assert_eq!(backends(&model, VIRTUAL), ["10.1.0.4"]);
}

#[test]
fn each_traffic_policy_holds_for_its_own_clients_and_falls_back_to_terminating_backends() {
    let mut model = listed(two_clusters(), Tables::default());
    model.apply(own_node("10.1.0.0/24"));
    model.apply(web(|service| {
        service.is_internal_traffic_local = true;
        service.is_external_traffic_local = true;
        service.external_addresses = vec![parse("203.0.113.7")];
    }));
    for (condition, all, flags) in [(Ready, 3, 0), (Condition::Draining, 2, FRONTEND_DRAINING)] {
        model.apply(slice(
            "east",
            "web-e",
            &[("10.1.0.4", condition), ("10.1.1.4", Ready)],
        ));
        settle(&mut model);
        let list = |reserved| {
            let value = model.actual().frontends[&FrontendKey {
                reserved,
                ..frontend(VIRTUAL)
            }];
            (value.backend_count, value.flags)
        };
        assert_eq!(backends(&model, VIRTUAL), ["10.1.0.4"]);
        assert_eq!(list(FRONTEND_EXTERNAL), (all, FRONTEND_RETRIES));
        assert_eq!(list(FRONTEND_EXTERNAL | FRONTEND_HERE), (1, flags));
    }
}

#[test]
fn a_node_prefers_its_own_backends_while_one_is_ready() {
    let mut model = listed(two_clusters(), Tables::default());
    model.apply(web(|service| service.own_node_first = true));
    settle(&mut model);
    model.apply(own_node("10.1.0.0/24"));
    settle(&mut model);
    assert_eq!(backends(&model, VIRTUAL), ["10.1.0.4"]);
    model.apply(slice(
        "east",
        "web-e",
        &[("10.1.0.4", Condition::Draining), ("10.1.1.4", Ready)],
    ));
    settle(&mut model);
    assert_eq!(backends(&model, VIRTUAL), ["10.1.1.4", "10.2.0.4"]);
}

#[test]
fn policies_know_the_backends_of_the_api_server() {
    let slice_of = |of: &str, address: &str| Change::Slice {
        cluster: cluster(of),
        name: "default/kubernetes".into(),
        slice: Some(Box::new(SliceRecord {
            service: ServiceName {
                namespace: "default".into(),
                name: "kubernetes".into(),
            },
            group: group(&[(address, Ready)]),
        })),
    };
    let mut model = listed(two_clusters(), Tables::default());
    settle(&mut model);
    model.take_policies_changed();
    model.apply(slice_of("east", "192.0.2.2"));
    // Another cluster has no say.
    model.apply(slice_of("west", "192.0.2.21"));
    settle(&mut model);
    assert!(model.take_policies_changed());
    model.set_known_names(&Arc::default());
    let known = model.policies().names.addresses();
    let addresses: Vec<IpAddr> = known.map(|known| known.address).collect();
    assert_eq!(addresses, [parse("192.0.2.2")]);
}

#[test]
fn rules_for_a_service_follow_its_backends() {
    let mut model = listed(two_clusters(), Tables::default());
    settle(&mut model);
    let rule = r#"{"endpointSelector":{},"egress":[{"toServices":[{"k8sService":{"serviceName":"web"}}]}]}"#;
    let rule: CiliumRule = serde_json::from_str(rule).unwrap();
    model.take_policies_changed();
    model.apply(web(|declaration| declaration.affinity_seconds = Some(1)));
    settle(&mut model);
    assert!(!model.take_policies_changed(), "nobody names it");
    model.apply(Change::CiliumPolicy {
        policy: ServiceName {
            namespace: "shop".into(),
            name: "to-web".into(),
        },
        rules: Some(CiliumRules::from([rule])),
    });
    assert!(model.take_policies_changed());
    // The cluster has slices, so that its service records may be old.
    model.apply(Change::LegacyBackends {
        cluster: cluster("west"),
        service: ServiceName {
            namespace: "shop".into(),
            name: "web".into(),
        },
        groups: Some(vec![group(&[("10.2.0.99", Ready)])]),
    });
    settle(&mut model);
    model.take_policies_changed();
    model.set_known_names(&Arc::default());
    let names = format!("{:?}", model.policies().names);
    assert!(
        names.contains("10.2.0.4") && !names.contains("10.2.0.99"),
        "{names}"
    );
    model.apply(web(|declaration| declaration.affinity_seconds = None));
    settle(&mut model);
    assert!(model.take_policies_changed());
}

#[test]
fn the_kernel_knows_whether_clients_keep_their_backend() {
    let mut model = listed(two_clusters(), Tables::default());
    settle(&mut model);
    let flags = |model: &Model| model.actual().frontends[&frontend(VIRTUAL)].flags;
    for (seconds, expected) in [
        (Some(10_800), 10_800),
        (Some(1), 1),
        (Some(2_047), 2_047),
        (Some(2_048), 2_100),
        (Some(86_400), 86_400),
        (None, 0),
    ] {
        model.apply(web(|service| service.affinity_seconds = seconds));
        settle(&mut model);
        assert_eq!(affinity_seconds(flags(&model)), expected);
        assert_eq!(backends(&model, VIRTUAL).len(), 3);
    }
}

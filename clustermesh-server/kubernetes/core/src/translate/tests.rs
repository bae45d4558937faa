use clustermesh_api::manifest::{SessionAffinity, TrafficPolicy};
use serde_json::json;

use super::*;

fn pod(changes: serde_json::Value) -> Pod {
    let mut pod = json!({
        "metadata": {"name": "cart-0", "namespace": "shop", "labels": {"app": "cart", "pod-template-hash": "x"}},
        "spec": {"nodeName": "n1", "serviceAccountName": "cart", "containers": []},
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
    });
    merge(&mut pod, changes);
    serde_json::from_value(pod).unwrap()
}

fn merge(into: &mut serde_json::Value, changes: serde_json::Value) {
    match (into, changes) {
        (serde_json::Value::Object(into), serde_json::Value::Object(changes)) => {
            for (key, value) in changes {
                merge(into.entry(key).or_insert(serde_json::Value::Null), value);
            }
        }
        (into, value) => *into = value,
    }
}

fn cart(changes: serde_json::Value) -> Service {
    let mut service = json!({
        "metadata": {"name": "cart", "namespace": "shop",
            "annotations": {"service.cilium.io/global": "true", "other": "x"}},
        "spec": {"clusterIPs": ["10.96.0.7"], "selector": {"app": "cart"}, "ports": [
            {"name": "http", "port": 80, "targetPort": "web", "nodePort": 30080, "protocol": "TCP"},
            {"name": "sctp", "port": 90, "protocol": "SCTP"}
        ]}
    });
    merge(&mut service, changes);
    serde_json::from_value(service).unwrap()
}

fn translated(changes: serde_json::Value) -> ServiceManifest {
    let backends = Backends {
        ports: TargetPorts::from([("http".to_owned(), 8080)]),
        ..Backends::default()
    };
    match service(&cart(changes), &backends) {
        Ok(Manifest::Service(service)) => service,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_workload_names_the_uid_of_its_pod() {
    let workload = workload(pod(json!({"metadata": {"uid": "u1"}}))).unwrap();
    assert_eq!(workload.metadata.annotations[POD_UID_ANNOTATION], "u1");
}

#[test]
fn a_pod_is_a_workload_of_its_node_with_the_labels_of_its_namespace() {
    let workload = workload(pod(json!({}))).unwrap();
    assert_eq!(
        workload.spec,
        WorkloadSpec {
            service_account: Some("cart".to_owned()),
            node: Some("n1".to_owned()),
            ready: Some(true),
            terminating: false,
        }
    );
    let namespace = Labels::from([("kubernetes.io/metadata.name".to_owned(), "shop".to_owned())]);
    let Manifest::Workload(workload) = in_namespace(workload, &namespace, None).unwrap() else {
        panic!("not a Workload")
    };
    assert_eq!(workload.metadata.owner.as_deref(), Some(OWNER));
    let labels: Vec<_> = workload.metadata.labels.into_iter().collect();
    assert_eq!(
        labels,
        [
            ("app", "cart"),
            (
                "io.cilium.k8s.namespace.labels.kubernetes.io/metadata.name",
                "shop"
            ),
        ]
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
    );
}

#[test]
fn pods_without_an_address_of_their_own_are_left_out() {
    for changes in [
        json!({"spec": {"hostNetwork": true}}),
        json!({"spec": {"nodeName": null}}),
        json!({"status": {"phase": "Succeeded"}}),
        json!({"status": {"phase": "Failed"}}),
    ] {
        assert_eq!(workload(pod(changes.clone())), None, "{changes}");
    }
}

#[test]
fn kubernetes_says_whether_a_pod_is_ready_and_whether_it_ends() {
    let spec = |changes| workload(pod(changes)).unwrap().spec;
    let starting = spec(json!({"status": {"phase": "Pending", "conditions": null}}));
    assert_eq!((starting.ready, starting.terminating), (Some(false), false));
    let ending = spec(json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}));
    assert_eq!((ending.ready, ending.terminating), (Some(true), true));
}

#[test]
fn a_service_prefers_clusters_by_an_annotation_and_zones_by_its_field() {
    let annotated = |value: &str| {
        json!({"metadata": {"annotations": {"clustermesh.io/clusters": value}},
            "spec": {"trafficDistribution": "PreferClose"}})
    };
    let spec = translated(annotated(r#"{"order":["west","east"]}"#)).spec;
    assert_eq!(spec.clusters.order, ["west", "east"]);
    assert!(spec.traffic_distribution.is_some());
    let mistaken = service(&cart(annotated("west")), &Backends::default());
    let Err(LeftOut::Refused(why)) = mistaken else {
        panic!("{mistaken:?}");
    };
    assert!(why.contains("clustermesh.io/clusters"), "{why}");
}

#[test]
fn a_service_asks_for_more_failover_by_an_annotation() {
    let annotated =
        |value: &str| json!({"metadata": {"annotations": {"clustermesh.io/failover": value}}});
    let spec = translated(annotated(r#"{"resetConnections":true}"#)).spec;
    assert_eq!(spec.failover.reset_connections, Some(true));
    let spec = translated(annotated(r#"{"outlierDetection":{}}"#)).spec;
    assert_eq!(
        spec.failover
            .outlier_detection
            .unwrap()
            .max_ejection_percent,
        50
    );
    for (value, text) in [
        (
            r#"{"outlierDetection":{"maxEjectionPercent":100}}"#,
            "maxEjectionPercent: must be 1 to 99",
        ),
        (
            r#"{"resetAfterSeconds":0}"#,
            "resetAfterSeconds: must be 1 to 3600",
        ),
        (
            r#"{"resetAfterSeconds":5,"resetConnections":false}"#,
            "resetAfterSeconds: has no effect",
        ),
    ] {
        let refused = format!(
            "{:?}",
            service(&cart(annotated(value)), &Backends::default())
        );
        assert!(refused.contains(text), "{refused}");
    }
    let mut local = cart(annotated(r#"{"resetConnections":true}"#));
    local
        .metadata
        .annotations
        .as_mut()
        .unwrap()
        .remove("service.cilium.io/global");
    let backends = Backends {
        is_for_kube_proxy: true,
        ..Backends::default()
    };
    let left = format!("{:?}", service(&local, &backends));
    assert!(left.contains("has no effect, because kube-proxy"), "{left}");
    let mistaken = service(&cart(annotated(r#"{"reset":true}"#)), &Backends::default());
    let Err(LeftOut::Refused(why)) = mistaken else {
        panic!("{mistaken:?}");
    };
    assert_eq!(
        why,
        "annotation clustermesh.io/failover: unknown field reset"
    );
}

#[test]
fn a_global_service_keeps_its_addresses_and_gets_the_numbers_of_named_ports() {
    let service = translated(json!({}));
    assert_eq!(
        service.spec.cluster_ips,
        ["10.96.0.7".parse::<std::net::IpAddr>().unwrap()]
    );
    assert_eq!(service.spec.ports.len(), 1, "no SCTP");
    let port = &service.spec.ports[0];
    assert_eq!(
        (port.port, port.target(), port.node_port),
        (80, 8080, Some(30080))
    );
    assert_eq!(service.metadata.annotations.len(), 1);
    assert!(!service.spec.is_headless());

    let headless = translated(json!({"spec": {"clusterIPs": ["None"]}}));
    assert!(headless.spec.is_headless() && headless.spec.cluster_ips.is_empty());
}

#[test]
fn what_comes_from_outside_is_balanced_where_any_pod_may_get_it() {
    let open = json!({
        "spec": {"externalIPs": ["203.0.113.7"]},
        "status": {"loadBalancer": {"ingress": [
            {"ip": "203.0.113.8", "ipMode": "VIP"}, {"ip": "203.0.113.9", "ipMode": "Proxy"}, {"hostname": "lb"}
        ]}}
    });
    let spec = translated(open.clone()).spec;
    let expected = ["203.0.113.7", "203.0.113.8"].map(|ip| ip.parse::<IpAddr>().unwrap());
    assert_eq!(spec.external_ips, expected);
    assert_eq!(spec.ports[0].node_port, Some(30080));
    for more in [
        json!({"externalTrafficPolicy": "Local"}),
        json!({"sessionAffinity": "ClientIP"}),
        json!({"loadBalancerSourceRanges": ["198.51.100.0/24"]}),
    ] {
        let mut changes = open.clone();
        merge(&mut changes, json!({ "spec": more }));
        let spec = translated(changes).spec;
        assert!(spec.external_ips.is_empty());
        assert_eq!(spec.ports[0].node_port, None);
    }
}

#[test]
fn a_global_service_needs_no_selector_unless_its_endpoints_are_pods() {
    let stub = cart(json!({"spec": {"selector": null}}));
    for is_last_resort in [false, true] {
        let mut backends = Backends {
            is_last_resort,
            ..Backends::default()
        };
        let Manifest::Service(found) = service(&stub, &backends).unwrap() else {
            panic!("no Service")
        };
        assert!(found.service_annotations().global && found.spec.selector.is_empty());
        (backends.are_irregular, backends.exports_no_hosts) = (true, true);
        let refusal = service(&stub, &backends).unwrap_err().to_string();
        assert!(refusal.contains("cluster.exportableRanges"), "{refusal}");
        backends.pods.insert("cart-0".to_owned());
        assert!(matches!(
            service(&stub, &backends),
            Err(LeftOut::NoSelector)
        ));
    }
}

#[test]
fn services_that_the_mesh_cannot_have_say_why() {
    for (changes, expected) in [
        (
            json!({"spec": {"type": "ExternalName"}}),
            "it has no selector",
        ),
        (
            json!({"spec": {"ports": null}}),
            "spec.ports: must not be empty",
        ),
        (
            json!({"metadata": {"annotations": {"service.cilium.io/affinity": "near"}}}),
            "service.cilium.io/affinity is \"near\"",
        ),
    ] {
        let reason = service(&cart(changes), &Backends::default())
            .unwrap_err()
            .to_string();
        assert!(reason.contains(expected), "{reason}");
    }
}

#[test]
fn an_ordinary_service_is_balanced_for_pods_only_if_it_asks_for_more() {
    let plain = |changes| {
        let mut service = cart(changes);
        service.metadata.annotations = None;
        service
            .spec
            .as_mut()
            .unwrap()
            .ports
            .as_mut()
            .unwrap()
            .truncate(1);
        service
    };
    let endpoints = json!([{"addresses": ["10.1.0.3"], "ports": [{"name": "http", "port": 8080}]}]);
    let backends = Backends {
        endpoints: serde_json::from_value(endpoints).unwrap(),
        ..Backends::default()
    };
    // Whether it is for pods only, and whether it names its backends one by one.
    let found = |changes, backends: &Backends| match service(&plain(changes), backends) {
        Ok(Manifest::Service(of)) => Some((of.spec.pods_only, of.spec.selector.is_empty())),
        Err(LeftOut::KubeProxy) => None,
        other => panic!("{other:?}"),
    };
    let sticky = |seconds: u32| json!({"sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": seconds}}});
    let one_pod = json!({"statefulset.kubernetes.io/pod-name": "cart-0"});
    for (spec, expected) in [
        (json!({}), Some((false, false))),
        (json!({"sessionAffinity": "ClientIP"}), Some((true, false))),
        (
            json!({"internalTrafficPolicy": "Local"}),
            Some((true, false)),
        ),
        (sticky(10_800), Some((true, false))),
        (sticky(10), Some((true, false))),
        (json!({"selector": null}), Some((true, true))),
        (json!({"selector": one_pod}), Some((true, true))),
        (
            json!({"publishNotReadyAddresses": true}),
            Some((true, true)),
        ),
        (json!({"clusterIPs": ["None"]}), None),
        (json!({"type": "ExternalName", "clusterIPs": null}), None),
        (json!({"ports": [{"port": 90, "protocol": "SCTP"}]}), None),
    ] {
        assert_eq!(found(json!({"spec": spec}), &backends), expected, "{spec}");
    }
    let of_another = json!({"spec": {"selector": null},
        "metadata": {"labels": {"service.kubernetes.io/service-proxy-name": "other"}}});
    assert_eq!(found(of_another, &backends), None);
    let irregular = Backends {
        are_irregular: true,
        ..backends
    };
    assert_eq!(found(json!({}), &irregular), Some((true, true)));
}

#[test]
fn slices_give_the_numbers_of_ports_and_the_pods() {
    let read = |endpoints| {
        let object = json!({
            "metadata": {"name": "cart-x", "namespace": "shop", "labels": {SERVICE_LABEL: "cart"}},
            "addressType": "IPv4", "endpoints": endpoints,
            "ports": [{"name": "http", "port": 8080}, {"name": "any"}, {"name": "wrong", "port": 70000}]
        });
        slice(&serde_json::from_value(object).unwrap()).unwrap()
    };
    let pod = json!({"addresses": ["10.1.0.3"], "targetRef": {"kind": "Pod", "name": "cart-0"}});
    let expected = Slice {
        service: "cart".to_owned(),
        ports: TargetPorts::from([("http".to_owned(), 8080)]),
        pods: ["cart-0".to_owned()].into(),
        has_others: false,
        ..read(json!([pod]))
    };
    assert_eq!(read(json!([pod])), expected);
    let other = json!({"addresses": ["192.0.2.1"]});
    assert!(read(json!([pod, other])).has_others);
}

#[test]
fn a_global_service_keeps_its_clients_and_its_node_if_it_asks_for_that() {
    let asks = json!({"spec": {"sessionAffinity": "ClientIP", "internalTrafficPolicy": "Local"}});
    let spec = translated(asks).spec;
    assert_eq!(spec.session_affinity, SessionAffinity::ClientIp);
    assert_eq!(spec.internal_traffic_policy, TrafficPolicy::Local);
}

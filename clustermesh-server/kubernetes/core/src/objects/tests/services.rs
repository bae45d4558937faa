//! Services where the mesh replaces kube-proxy.

use super::*;

/// Sees the Service `cart`, after a JSON merge of each part. Returns the stored spec, or null, and the events' reasons and messages.
fn seen(served: Served, metadata: &Value, spec: &Value, slice: EndpointSlice) -> (Value, String) {
    let mut object = json!({
        "metadata": {"name": "cart", "namespace": "shop"},
        "spec": {"clusterIPs": ["10.96.0.7"], "selector": {"app": "cart"}, "ports": [{"port": 80}]},
        "status": {"loadBalancer": {"ingress": [{"ip": "203.0.113.8"}]}}
    });
    for (part, changes) in [("metadata", metadata), ("spec", spec)] {
        for (key, value) in changes.as_object().unwrap() {
            object[part][key] = value.clone();
        }
    }
    let mut objects = settled_with(served);
    // The Service is new, so it has no previous annotations to keep.
    objects.set_stored(BTreeMap::new());
    objects.see(Seen::<Service>::Changed(from_value(object).unwrap()));
    objects.see(Seen::Changed(slice));
    objects.take_difference();
    let key = Key::new(KIND_SERVICE, &("shop".to_owned(), "cart".to_owned()));
    let stored = objects.stored.as_ref().unwrap().get(&key);
    let manifest = stored.map_or(Value::Null, |json| serde_json::from_slice(json).unwrap());
    let notes = objects
        .notes()
        .into_iter()
        .map(|note| format!("{}: {}", note.reason, note.message));
    (manifest["spec"].clone(), Vec::from_iter(notes).join("; "))
}

fn alone(spec: &Value) -> (Value, String) {
    seen(Served::Every, &json!({}), spec, slice(8080))
}

#[test]
fn all_that_is_not_served_gets_an_event() {
    let ports =
        Vec::from_iter((1..=129).map(|port| json!({"name": format!("p{port}"), "port": port})));
    let addresses = Vec::from_iter((1..=17).map(|host| format!("192.0.2.{host}")));
    let sctp = json!({"name": "s", "port": 90, "protocol": "SCTP"});
    let annotated = |key: &str, value: &str| json!({"annotations": {key: value}});
    let global = |value| annotated("service.cilium.io/global", value);
    for (metadata, spec, is_served, reason, cause) in [
        (
            json!({}),
            json!({"ports": ports}),
            false,
            "NotInMesh",
            "spec.ports",
        ),
        (
            json!({}),
            json!({"externalIPs": addresses}),
            false,
            "NotInMesh",
            "spec.externalIPs",
        ),
        (
            json!({}),
            json!({"ports": [sctp]}),
            false,
            "NotInMesh",
            "SCTP",
        ),
        (
            json!({}),
            json!({"ports": [sctp, {"name": "t", "port": 80}]}),
            true,
            "Ignored",
            "SCTP",
        ),
        (
            json!({}),
            json!({"loadBalancerSourceRanges": ["office"]}),
            false,
            "NotInMesh",
            "no CIDR",
        ),
        (
            global("yes"),
            json!({}),
            true,
            "NotGlobal",
            "service.cilium.io/global",
        ),
        (
            global("true"),
            json!({"selector": null}),
            true,
            "NotGlobal",
            "no selector",
        ),
        (
            annotated("clustermesh.io/clusters", "west"),
            json!({}),
            true,
            "NotGlobal",
            "clustermesh.io/clusters",
        ),
        (
            annotated("service.kubernetes.io/topology-mode", "Auto"),
            json!({}),
            true,
            "Ignored",
            "hints",
        ),
    ] {
        let (stored, events) = seen(Served::Every, &metadata, &spec, slice(8080));
        assert_eq!(!stored.is_null(), is_served, "{cause}");
        assert!(
            events.starts_with(reason) && events.contains(cause),
            "{cause}: {events}"
        );
    }
    for spec in [
        json!({"clusterIPs": ["None"]}),
        json!({"type": "ExternalName", "clusterIPs": null}),
    ] {
        assert_eq!(alone(&spec), (Value::Null, String::new()));
    }
}

#[test]
fn a_global_service_without_a_selector_names_the_ready_hosts_of_its_slice() {
    let global = json!({"annotations": {"service.cilium.io/global": "true"}});
    let hosts = |ready: bool| {
        let mut hosts = slice(5432);
        let endpoint = json!({"addresses": ["198.51.100.7"], "conditions": {"ready": ready}});
        hosts.endpoints = from_value(json!([endpoint])).unwrap();
        hosts
    };
    for served in [Served::Global, Served::All, Served::Every] {
        let (stored, events) = seen(served, &global, &json!({"selector": null}), hosts(true));
        let group =
            json!({"addresses": ["198.51.100.7"], "ports": [{"protocol": "TCP", "port": 5432}]});
        assert_eq!(
            (&stored["endpoints"], &*events),
            (&json!([group]), ""),
            "{served:?}"
        );
        let (stored, events) = seen(served, &global, &json!({}), hosts(true));
        assert!(
            stored["endpoints"].is_null() && events.contains("ignores the hosts"),
            "{events}"
        );
        // It stays global, so that its clients fail over.
        let (stored, events) = seen(served, &global, &json!({"selector": null}), hosts(false));
        assert!(
            stored["ports"].is_array() && stored["endpoints"].is_null() && events.is_empty(),
            "{events}"
        );
        let headless = json!({"selector": null, "clusterIPs": ["None"]});
        let (stored, events) = seen(served, &global, &headless, hosts(true));
        assert!(stored.is_null() && events.contains("ClusterIP"), "{events}");
    }
}

#[test]
fn labels_for_service_proxies_are_obeyed() {
    for served in [Served::All, Served::Every] {
        let of_another = json!({"labels": {"service.kubernetes.io/service-proxy-name": "other"}});
        assert_eq!(
            seen(served, &of_another, &json!({}), slice(8080)),
            (Value::Null, String::new())
        );
        let mut headless = slice(8080);
        let labels = headless.metadata.labels.as_mut().unwrap();
        labels.insert("service.kubernetes.io/headless".to_owned(), String::new());
        let (stored, events) = seen(served, &json!({}), &json!({"selector": null}), headless);
        assert!(
            stored["endpoints"][0]["addresses"][0].is_null() && events.is_empty(),
            "{stored} {events}"
        );
        assert_eq!(
            stored.is_null(),
            served == Served::All,
            "alone, the mesh refuses connections"
        );
    }
}

#[test]
fn timeout_distribution_and_source_ranges_reach_the_manifest() {
    let timeout = json!({"clientIP": {"timeoutSeconds": 2}});
    let (stored, events) = alone(&json!({
        "sessionAffinity": "ClientIP", "sessionAffinityConfig": timeout, "trafficDistribution": "PreferSameNode",
        "externalIPs": ["203.0.113.7"], "loadBalancerSourceRanges": [" 198.51.100.0/24 "]
    }));
    assert_eq!(events, "");
    assert_eq!(stored["sessionAffinityConfig"], timeout);
    assert_eq!(stored["trafficDistribution"], "PreferSameNode");
    assert_eq!(stored["externalIPs"], json!(["203.0.113.7"]));
    assert_eq!(stored["loadBalancerIngress"], json!(["203.0.113.8"]));
    assert_eq!(
        stored["loadBalancerSourceRanges"],
        json!(["198.51.100.0/24"])
    );
}

#[test]
fn terminating_backends_are_named_beside_ready_ones_while_they_serve() {
    let endpoint = |address: &str, ready: bool, serving: bool| json!({"addresses": [address], "zone": "a", "conditions": {"ready": ready, "serving": serving, "terminating": !ready}});
    let mut given = slice(8080);
    let all = [
        endpoint("192.0.2.1", true, true),
        endpoint("192.0.2.2", false, true),
        endpoint("192.0.2.3", false, false),
    ];
    given.endpoints = from_value(json!(all)).unwrap();
    let (stored, _) = seen(Served::Every, &json!({}), &json!({}), given);
    let ports = json!([{"protocol": "TCP", "port": 8080}]);
    let expected = json!([
        {"addresses": ["192.0.2.1"], "ports": ports, "zone": "a"},
        {"addresses": ["192.0.2.2"], "ports": ports, "zone": "a", "terminating": true}
    ]);
    assert_eq!(stored["endpoints"], expected);
}

#[test]
fn a_global_service_may_select_by_labels_that_workloads_lack() {
    let global = json!({"annotations": {"service.cilium.io/global": "true"}});
    let namespace = json!({"io.cilium.k8s.namespace.labels.kubernetes.io/metadata.name": "shop"});
    for served in [Served::Global, Served::All, Served::Every] {
        for (selector, rest) in [
            (
                json!({"app": "cart", "rollouts-pod-template-hash": "5d4f"}),
                json!({"app": "cart"}),
            ),
            (
                json!({"statefulset.kubernetes.io/pod-name": "cart-0"}),
                namespace.clone(),
            ),
        ] {
            let (stored, events) =
                seen(served, &global, &json!({"selector": selector}), slice(8080));
            assert_eq!((&stored["selector"], events.as_str()), (&rest, ""));
            assert_eq!(stored["workloads"], json!(["cart-0"]));
        }
    }
}

#[test]
fn a_local_namespace_has_no_global_or_exported_service() {
    let annotated = |value: &str| -> Namespace {
        let annotations = json!({"clustermesh.cilium.io/global": value});
        from_value(json!({"metadata": {"name": "shop", "annotations": annotations}})).unwrap()
    };
    let key = Key::new(KIND_SERVICE, &("shop".to_owned(), "cart".to_owned()));
    let is_open = |objects: &mut Objects| {
        objects.take_difference();
        let stored = objects.stored.as_ref().unwrap().get(&key);
        stored.is_some_and(|json| {
            let manifest = clustermesh_api::manifest::ServiceManifest::decode(json).unwrap();
            let annotations = manifest.service_annotations();
            annotations.global || annotations.shared
        })
    };
    for served in [Served::All, Served::Global, Served::Every] {
        for is_exported in [false, true] {
            let mut objects = settled_with(served);
            let export = json!({"metadata": {"name": "cart", "namespace": "shop"}});
            let exports = Vec::from_iter(is_exported.then(|| from_value(export).unwrap()));
            objects.see(Seen::<ServiceExport>::All(exports));
            objects.see(Seen::<ServiceImport>::All(Vec::new()));
            objects.see(Seen::Changed(service(&(!is_exported).to_string())));
            for (value, is_global) in [("false", false), ("True", true), ("ture", false)] {
                objects.see(Seen::Changed(annotated(value)));
                assert_eq!(is_open(&mut objects), is_global, "{served:?} {value}");
                let is_told = objects
                    .notes()
                    .iter()
                    .any(|note| note.message.contains("this cluster only"));
                assert_eq!(is_told, !is_global);
            }
            // The Service's watch may be ahead of the namespace's.
            objects.see(Seen::Gone(annotated("false")));
            objects.see(Seen::Changed(slice(8081)));
            assert!(!is_open(&mut objects));
            objects.see(Seen::Changed(namespace(json!({}))));
            assert!(is_open(&mut objects));
        }
    }
}

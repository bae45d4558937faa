use proptest::prelude::*;

use super::*;
use crate::limits::MAX_MANIFEST_BYTES;

const SERVICE: &str = r#"{
  "apiVersion": "clustermesh.io/v1", "kind": "Service",
  "metadata": {"name": "cart", "namespace": "shop", "annotations": {"service.cilium.io/global": "true"}},
  "spec": {"selector": {"app": "cart"}, "ports": [{"name": "http", "port": 80, "targetPort": 8080}]}
}"#;

fn read(json: &str) -> Result<Manifest, ManifestError> {
    Manifest::from_json(json.as_bytes())
}

fn refusal(json: &str) -> String {
    read(json).unwrap_err().to_string()
}

#[test]
fn only_a_global_service_needs_no_selector() {
    let stub = SERVICE.replace(r#"{"app": "cart"}"#, "{}");
    read(&stub).unwrap();
    let said = refusal(&stub.replace("true", "false"));
    assert!(said.contains("spec.selector: must not be empty"), "{said}");
}

#[test]
fn annotations_give_a_service_its_clusters_and_failover() {
    let annotated = SERVICE.replace(
        r#""true""#,
        r#""true", "clustermesh.io/failover": "{\"drainSeconds\": 7}",
           "clustermesh.io/clusters": "{\"active\": \"a\", \"passive\": [\"b\"]}""#,
    );
    let Manifest::Service(service) = read(&annotated).unwrap() else {
        panic!("not a Service")
    };
    assert_eq!(service.spec.clusters.active.as_deref(), Some("a"));
    assert_eq!(service.spec.failover.drain_seconds, Some(7));
    let said = refusal(&annotated.replace("passive", "standby"));
    assert!(
        said.contains("clustermesh.io/clusters: unknown field standby"),
        "{said}"
    );
}

#[test]
fn a_service_is_read_with_defaults() {
    let Manifest::Service(service) = read(SERVICE).unwrap() else {
        panic!("not a Service")
    };
    let port = &service.spec.ports[0];
    assert_eq!(
        (port.protocol, port.port, port.target()),
        (Protocol::Tcp, 80, 8080)
    );
    assert!(service.spec.ip_families.is_empty());
    assert_eq!(
        service.service_annotations(),
        ServiceAnnotations {
            global: true,
            shared: true,
            affinity: Affinity::None,
            translates: false
        }
    );
}

#[test]
fn a_workload_needs_no_namespace_and_no_account() {
    let json = r#"{"apiVersion":"clustermesh.io/v1","kind":"Workload","metadata":{"name":"vm-1"},"spec":{}}"#;
    let manifest = read(json).unwrap();
    assert_eq!(
        (manifest.kind(), manifest.metadata().namespace.as_str()),
        ("Workload", "default")
    );
    assert_eq!(Manifest::from_json(&manifest.to_json()).unwrap(), manifest);
}

#[test]
fn mistakes_are_refused_with_object_field_and_reason() {
    for (from, to, expected) in [
        (
            "targetPort",
            "targetPrt",
            "Service shop/cart: unknown field spec.ports.0.targetPrt",
        ),
        (
            r#""metadata": {"#,
            r#""metadata": {"uid":"1","#,
            "Service shop/cart: unknown field metadata.uid",
        ),
        (
            "clustermesh.io/v1",
            "v1",
            "Service shop/cart: apiVersion \"v1\" is not known",
        ),
        (
            r#""Service""#,
            r#""Pod""#,
            "Pod shop/cart: kind \"Pod\" is not known",
        ),
        (
            "8080",
            "80800",
            "Service shop/cart: spec.ports[0].targetPort: invalid value: integer `80800`",
        ),
        (
            "8080",
            "0",
            "Service shop/cart: spec.ports[0].targetPort: must be 1 to 65535",
        ),
        (
            r#""port": 80,"#,
            r#""port": 0,"#,
            "Service shop/cart: spec.ports[0].port: must be 1 to 65535",
        ),
        (
            r#"{"app": "cart"}"#,
            r#"{"app": "a b"}"#,
            "Service shop/cart: spec.selector: label \"app=a b\"",
        ),
        (
            r#""name": "cart""#,
            r#""name": "Cart""#,
            "metadata.name: name \"Cart\"",
        ),
        (
            r#""name": "cart""#,
            r#""name": "a.b""#,
            "metadata.name: name \"a.b\"",
        ),
        (r#""shop""#, r#""a.b""#, "metadata.namespace: name \"a.b\""),
        (
            r#"global": "true""#,
            r#"global": "yes""#,
            "annotation service.cilium.io/global is \"yes\", expected",
        ),
        (
            r#"global": "true""#,
            r#"affinity": "near""#,
            "annotation service.cilium.io/affinity is \"near\"",
        ),
        (
            r#"global": "true""#,
            r#"globl": "true""#,
            "no annotation service.cilium.io/globl: service.cilium.io/global is meant",
        ),
        (
            r#""port": 80,"#,
            r#""port": 80, "protocol": "SCTP","#,
            "unknown variant `SCTP`",
        ),
        (
            r#""spec": {"#,
            r#""spec": {"ipFamilies":["IPv4","IPv4"],"#,
            "spec.ipFamilies: a family occurs twice",
        ),
    ] {
        let json = SERVICE.replacen(from, to, 1);
        assert_ne!(json, SERVICE, "{from} is not in the example");
        let error = refusal(&json);
        assert!(error.contains(expected), "{error}\n  expected {expected}");
    }
}

#[test]
fn several_ports_need_different_names_and_numbers() {
    let with = |ports: &str| {
        SERVICE.replace(
            r#"[{"name": "http", "port": 80, "targetPort": 8080}]"#,
            ports,
        )
    };
    read(&with(r#"[{"port":53,"protocol":"UDP"}]"#)).unwrap();
    read(&with(
        r#"[{"name":"a","port":53,"protocol":"UDP"},{"name":"b","port":53}]"#,
    ))
    .unwrap();
    assert!(refusal(&with("[]")).contains("spec.ports: must not be empty"));
    assert!(refusal(&with(r#"[{"name":"a","port":1},{"port":2}]"#)).contains("spec.ports[1].name"));
    assert!(
        refusal(&with(r#"[{"name":"a","port":1},{"name":"a","port":2}]"#))
            .contains("a occurs twice")
    );
    assert!(
        refusal(&with(r#"[{"name":"a","port":1},{"name":"b","port":1}]"#))
            .contains("1/TCP occurs twice")
    );
}

#[test]
fn a_workload_cannot_set_the_labels_of_the_mesh() {
    let json = r#"{"apiVersion":"clustermesh.io/v1","kind":"Workload","metadata":{"name":"a",
        "labels":{"io.cilium.k8s.policy.cluster":"other"}},"spec":{}}"#;
    assert!(refusal(json).contains("label \"io.cilium.k8s.policy.cluster\" is set by the mesh"));
}

#[test]
fn manifests_that_are_none_are_refused() {
    for json in ["", "[]", "{}", "null", "{\"kind\":1}"] {
        assert!(
            matches!(read(json), Err(ManifestError::NotAManifest(_))),
            "{json}"
        );
    }
    let large = vec![b' '; MAX_MANIFEST_BYTES + 1];
    assert!(matches!(
        Manifest::from_json(&large),
        Err(ManifestError::TooLarge(_))
    ));
}

#[test]
fn annotations_are_read_as_cilium_reads_them() {
    let read = |pairs: &[(&str, &str)]| {
        let pair = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
        let annotations = ServiceAnnotations::read(&pairs.iter().map(pair).collect());
        (annotations.global, annotations.shared, annotations.affinity)
    };
    assert_eq!(read(&[]), (false, false, Affinity::None));
    assert_eq!(
        read(&[(SHARED_ANNOTATION, "true")]),
        (false, false, Affinity::None)
    );
    assert_eq!(
        read(&[(GLOBAL_ANNOTATION, "True")]),
        (true, true, Affinity::None)
    );
    assert_eq!(
        read(&[(GLOBAL_ANNOTATION, "true"), (SHARED_ANNOTATION, "false")]),
        (true, false, Affinity::None)
    );
    assert_eq!(
        read(&[
            ("io.cilium/global-service", "true"),
            (AFFINITY_ANNOTATION, "LOCAL")
        ]),
        (true, true, Affinity::Local)
    );
    assert_eq!(
        read(&[("io.cilium/service-affinity", "remote")]),
        (false, false, Affinity::Remote)
    );
    assert_eq!(
        read(&[(AFFINITY_ANNOTATION, "near")]),
        (false, false, Affinity::None)
    );
}

#[test]
fn a_stored_object_is_the_manifest_and_its_status() {
    let Manifest::Service(object) = read(SERVICE).unwrap() else {
        panic!("not a Service")
    };
    let cluster_ips = vec!["10.96.0.7".parse().unwrap()];
    let stored = Stored {
        object,
        status: ServiceStatus {
            cluster_ips,
            ..ServiceStatus::default()
        },
    };
    let text = String::from_utf8(stored.encode().to_vec()).unwrap();
    assert!(
        text.starts_with(
            r#"{"apiVersion":"clustermesh.io/v1","kind":"Service","metadata":{"name":"cart","#
        ),
        "{text}"
    );
    assert!(
        text.ends_with(r#","status":{"clusterIPs":["10.96.0.7"]}}"#),
        "{text}"
    );
    let newer = text.replace(r#""status":{"#, r#""later":1,"status":{"later":2,"#);
    assert_eq!(StoredService::decode(newer.as_bytes()).unwrap(), stored);
}

proptest! {
    #[test]
    fn reading_any_text_does_not_panic(text in any::<String>()) {
        let _ = read(&text);
    }

    #[test]
    fn reading_a_damaged_manifest_does_not_panic(position in 0..SERVICE.len(), byte in any::<u8>()) {
        let mut json = SERVICE.as_bytes().to_vec();
        json[position] = byte;
        if let Ok(manifest) = Manifest::from_json(&json) {
            prop_assert_eq!(Manifest::from_json(&manifest.to_json()).unwrap(), manifest);
        }
    }
}

#[test]
fn a_workload_needs_no_spec_and_a_service_does() {
    let manifest = |kind: &str| {
        format!(
            r#"{{"apiVersion":"clustermesh.io/v1","kind":"{kind}","metadata":{{"name":"web","namespace":"shop","labels":{{"app":"web"}}}}}}"#
        )
    };
    let read = |kind: &str| Manifest::from_json(manifest(kind).as_bytes());
    assert!(read("Workload").is_ok());
    assert!(read("Service").is_err());
}

#[test]
fn a_field_without_a_value_counts_as_not_there() {
    let json = br#"{"apiVersion":"clustermesh.io/v1","kind":"Workload","metadata":{"name":"a","namespace":null,
        "labels":{"app":"a","tier":null},"annotations":null},"spec":null}"#;
    let manifest = Manifest::from_json(json).unwrap();
    let metadata = manifest.metadata();
    assert_eq!(metadata.namespace, DEFAULT_NAMESPACE);
    assert_eq!(metadata.labels.keys().collect::<Vec<_>>(), ["app"]);
    let error = Manifest::from_json(br#"{"metadata":{"name":null}}"#).unwrap_err();
    assert!(!error.to_string().contains("null"), "{error}");
}

#[test]
fn addresses_of_a_service_are_given_once_for_a_family_or_there_are_none() {
    let with = |fields: &str| SERVICE.replace(r#""spec": {"#, &format!(r#""spec": {{{fields},"#));
    for fields in [
        r#""clusterIP":"None""#,
        r#""clusterIPs":["10.96.0.1"]"#,
        r#""clusterIPs":["10.96.0.1","fd00::1"]"#,
        r#""externalIPs":["203.0.113.7"]"#,
    ] {
        let manifest = read(&with(fields)).unwrap();
        assert_eq!(Manifest::from_json(&manifest.to_json()).unwrap(), manifest);
    }
    for (fields, expected) in [
        (
            r#""clusterIPs":["10.96.0.1","10.96.0.2"]"#,
            "IPv4 occurs twice",
        ),
        (
            r#""clusterIPs":["127.0.0.1"]"#,
            "127.0.0.1 cannot be the address of a service",
        ),
        (
            r#""clusterIP":"None","clusterIPs":["10.96.0.1"]"#,
            "clusterIP None has no addresses",
        ),
        (
            r#""externalIPs":["0.0.0.0"]"#,
            "spec.externalIPs: 0.0.0.0 cannot be the address of a service",
        ),
        (
            r#""clusterIP":"10.96.0.1""#,
            "spec.clusterIP: unknown variant",
        ),
    ] {
        let refusal = refusal(&with(fields));
        assert!(refusal.contains(expected), "{refusal}");
    }
}

#[test]
fn labels_of_a_namespace_may_have_a_long_key() {
    let json = |prefix: &str| {
        let key = "k".repeat(63);
        format!(
            r#"{{"apiVersion":"clustermesh.io/v1","kind":"Workload","metadata":{{"name":"a","labels":{{"{prefix}{key}":"v"}}}}}}"#
        )
    };
    read(&json("io.cilium.k8s.namespace.labels.")).unwrap();
    assert!(refusal(&json("io.cilium.k8s.")).contains("must have a key of letters"));
}

#[test]
fn a_wrong_option_of_a_bgp_neighbor_is_named() {
    let neighbor = |more: &str| {
        format!(
            r#"{{"apiVersion": "clustermesh.io/v1", "kind": "BGPNeighbor", "metadata": {{"name": "a"}},
            "spec": {{"address": "192.0.2.1", "asn": 1, "localASN": 2, {more}}}}}"#
        )
    };
    for (more, field) in [
        (
            r#""advertisements": [{"type": "PodCIDR", "communities": ["7", "No-Export", "1:2:3", "65536:1"]}]"#,
            "[0].communities[3]",
        ),
        (
            r#""advertisements": [{"type": "PodCIDR", "pools": ["a"]}]"#,
            "[0].type",
        ),
        (
            r#""advertisements": [{"type": "LoadBalancerIP", "aggregationLength": 0}]"#,
            "[0].aggregationLength",
        ),
        (
            r#""advertisements": [], "podCIDRs": true"#,
            "spec.advertisements",
        ),
        (r#""sourceAddress": "2001:db8::1""#, "spec.sourceAddress"),
        (
            r#""bfd": {"receiveIntervalMs": 0}"#,
            "spec.bfd.receiveIntervalMs",
        ),
        (
            r#""learn": {"maxPrefixes": 10001}"#,
            "spec.learn.maxPrefixes",
        ),
    ] {
        let refusal = refusal(&neighbor(more));
        assert!(refusal.contains(field), "{refusal}");
    }
}

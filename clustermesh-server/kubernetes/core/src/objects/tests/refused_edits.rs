//! Edits of a Service's annotations that the mesh refuses.

use super::*;

/// Sees the Service `cart` with these annotations and this port. Returns its stored manifest, or null.
fn edited(objects: &mut Objects, annotations: &[(&str, &str)], port: i32) -> Value {
    let mut changed = service("true");
    let pairs = annotations
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    changed.metadata.annotations = Some(pairs.collect());
    changed.spec.as_mut().unwrap().ports.as_mut().unwrap()[0].port = port;
    objects.see(Seen::Changed(changed));
    objects.take_difference();
    stored(objects, "cart")
}

fn stored(objects: &Objects, name: &str) -> Value {
    let key = Key::new(KIND_SERVICE, &("shop".to_owned(), name.to_owned()));
    let stored = objects.stored.as_ref().unwrap().get(&key);
    stored.map_or(Value::Null, |json| serde_json::from_slice(json).unwrap())
}

const GLOBAL: (&str, &str) = ("service.cilium.io/global", "true");
const CLUSTERS: &str = "clustermesh.io/clusters";
const AFFINITY: &str = "service.cilium.io/affinity";

#[test]
fn a_refused_annotation_leaves_the_previous_ones_in_force() {
    let local = (AFFINITY, "local");
    let active = (CLUSTERS, r#"{"active":"a","passive":["b"]}"#);
    let weights = (CLUSTERS, r#"{"weights":{"a":9,"b":1}}"#);
    let failover = ("clustermesh.io/failover", r#"{"outlierDetection":{}}"#);
    for (good, bad) in [
        (&[GLOBAL, local][..], &[GLOBAL, local, weights][..]),
        (&[GLOBAL, local], &[GLOBAL, (AFFINITY, "near")]),
        (
            &[GLOBAL, weights],
            &[GLOBAL, (CLUSTERS, r#"{"weights":{"a":0.9}}"#)],
        ),
        (
            &[GLOBAL, active],
            &[GLOBAL, (CLUSTERS, r#"{"active":"b","passive":["b"]}"#)],
        ),
        (&[GLOBAL, failover], &[GLOBAL, (failover.0, "{")]),
        (&[GLOBAL], &[(GLOBAL.0, "yes")]),
        (&[GLOBAL], &[("service.cilium.io/globl", "true")]),
    ] {
        let mut objects = settled();
        let expected = edited(&mut objects, good, 81);
        assert!(objects.left_out().is_empty(), "{good:?}");
        edited(&mut objects, bad, 80);
        // The rest of the Service still follows Kubernetes.
        let mut kept = edited(&mut objects, bad, 81);
        let annotations = kept["metadata"]["annotations"].as_object_mut().unwrap();
        assert!(
            annotations.remove("clustermesh.io/refused").is_some(),
            "{bad:?}"
        );
        assert_eq!(kept, expected, "{bad:?}");
        assert_eq!(objects.notes().pop_first().unwrap().reason, "EditRefused");
        assert_eq!(edited(&mut objects, good, 81), expected, "{bad:?}");
    }
}

#[test]
fn a_refused_annotation_does_not_keep_a_service_shared_that_is_withdrawn() {
    let bad = (AFFINITY, "near");
    let unshared = ("service.cilium.io/shared", "false");
    for before in [&[GLOBAL][..], &[GLOBAL, unshared]] {
        for withdrawn in [&[bad][..], &[(GLOBAL.0, "false"), bad]] {
            let mut objects = settled();
            assert_ne!(edited(&mut objects, before, 80), Value::Null);
            assert_eq!(edited(&mut objects, withdrawn, 80), Value::Null);
        }
    }
    let mut objects = settled();
    edited(&mut objects, &[GLOBAL], 80);
    let kept = edited(&mut objects, &[GLOBAL, unshared, bad], 80);
    assert_eq!(kept["metadata"]["annotations"][unshared.0], "false");
}

#[test]
fn an_export_and_its_import_outlast_a_refused_annotation() {
    let export = json!({"metadata": {"name": "cart", "namespace": "shop"}});
    let import = json!({
        "metadata": {"name": "cart", "namespace": "shop",
            "annotations": {"clustermesh.io/import": r#"{"service": "cart", "clusters": {}}"#},
            "labels": {"app.kubernetes.io/managed-by": "clustermesh"}},
        "spec": {"type": "ClusterSetIP", "ips": ["10.96.0.9"], "ports": [{"protocol": "TCP", "port": 80}]}
    });
    let address = json!({
        "metadata": {"name": "clusterset-cart", "namespace": "shop",
            "labels": {"multicluster.kubernetes.io/service-name": "cart"}},
        "spec": {"clusterIPs": ["10.96.0.9"], "ports": [{"port": 80}]}
    });
    let good = [(CLUSTERS, r#"{"weights":{"a":9,"b":1}}"#)];
    for served in [Served::All, Served::Global, Served::Every] {
        for bad in [(AFFINITY, "near"), (CLUSTERS, r#"{"weights":{"a":0.9}}"#)] {
            let mut objects = settled_with(served);
            objects.see(Seen::<ServiceExport>::All(vec![
                from_value(export.clone()).unwrap(),
            ]));
            objects.see(Seen::<ServiceImport>::All(vec![
                from_value(import.clone()).unwrap(),
            ]));
            objects.see(Seen::<Service>::Changed(
                from_value(address.clone()).unwrap(),
            ));
            edited(&mut objects, &good, 80);
            let names = ["cart", "clusterset-cart"];
            let expected = names.map(|name| stored(&objects, name));
            assert_eq!(expected[1]["spec"]["clusters"]["weights"]["a"], 9);
            edited(&mut objects, &[bad], 80);
            for (name, expected) in names.into_iter().zip(expected) {
                let mut kept = stored(&objects, name);
                let annotations = kept["metadata"]["annotations"].as_object_mut().unwrap();
                assert!(
                    annotations.remove("clustermesh.io/refused").is_some(),
                    "{name} {bad:?}"
                );
                assert_eq!(kept, expected, "{name} {bad:?}");
            }
        }
    }
}

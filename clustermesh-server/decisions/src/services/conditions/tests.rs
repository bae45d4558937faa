use bytes::Bytes;
use serde_json::json;

use super::*;
use crate::services::ServiceJoin;
use crate::test_support::{Lab, service, with, workload};

const GLOBAL: (&str, &str) = ("service.cilium.io/global", "true");

/// A Service's manifest, and whether its one pod is ready. `None`: there is no pod.
type Side<'a> = (&'a Bytes, Option<bool>);

fn cart(annotations: &[(&str, &str)]) -> Bytes {
    service("cart", &[("app", "cart")], annotations)
}

fn cluster((manifest, pod): Side<'_>) -> Lab {
    let mut lab = Lab::new();
    lab.apply(&[workload("cart-0", &[("app", "cart")]), manifest.clone()]);
    lab.node("n1", "192.0.2.1");
    if let Some(is_ready) = pod {
        lab.endpoint("n1", "cart-0", "10.1.0.4");
        lab.ready("n1", "10.1.0.4", is_ready);
    }
    let mut join = ServiceJoin::from_view(lab.settings.clone(), &lab.reader);
    let changes = join.take_slices().into_iter().chain(join.take_services(0));
    lab.reader
        .apply(changes.map(|change| (change.key, change.value)));
    lab
}

/// The state of `c1`, which has copies of these kinds of records from its peer `b`.
fn surveyed(own: Side<'_>, peer: Side<'_>, kinds: &[Kind]) -> Survey {
    let (mut own, peer) = (cluster(own), cluster(peer));
    for kind in kinds {
        let prefix = kind.state_prefix("c1");
        for kv in peer.reader.list(prefix.as_bytes()) {
            let key = [kind.cache_prefix("b").as_bytes(), &kv.key[prefix.len()..]].concat();
            own.reader.put(key, kv.value);
        }
    }
    survey(&own.reader, "c1", &["b"])
}

fn found(own: Side<'_>, peer: Side<'_>, kinds: &[Kind]) -> String {
    let found = surveyed(own, peer, kinds).conditions;
    Vec::from_iter(found.iter().map(|entry| format!("{} {entry}", entry.code))).concat()
}

#[test]
fn a_refused_edit_of_a_working_service_is_reported() {
    let kept = cart(&[GLOBAL, (REFUSED_ANNOTATION, "affinity is \"near\"")]);
    let text = found((&kept, Some(true)), (&kept, Some(true)), &[]);
    assert!(
        text.starts_with("service-edit-refused") && text.contains("near"),
        "{text}"
    );
}

#[test]
fn a_weight_for_an_unknown_cluster_is_reported() {
    for (peer, is_known) in [("b", true), ("wset", false)] {
        let mut manifest: serde_json::Value = serde_json::from_slice(&cart(&[GLOBAL])).unwrap();
        manifest["spec"]["clusters"] = json!({"weights": {"c1": 0, peer: 100}});
        let manifest = Bytes::from(manifest.to_string());
        let text = found(
            (&manifest, Some(true)),
            (&manifest, Some(true)),
            &[Kind::Services],
        );
        assert_eq!(text.is_empty(), is_known, "{text}");
        assert_eq!(text.contains("unknown cluster wset"), !is_known, "{text}");
    }
}

#[test]
fn each_fault_names_its_cluster_and_cause() {
    let (global, local) = (cart(&[GLOBAL]), cart(&[]));
    let preferring = cart(&[GLOBAL, ("service.cilium.io/affinity", "local")]);
    let renamed = with(&global, "/spec/ports/0/name", json!("web"));
    let moved = with(&renamed, "/spec/ports/0/port", json!(81));
    let mistyped = with(&global, "/spec/ports/0/targetPort", json!(8081));
    let ports =
        json!([{"name": "http", "port": 80, "targetPort": 8080}, {"name": "admin", "port": 90}]);
    let two_ports = with(&global, "/spec/ports", ports);
    let stub = service("cart", &[], &[GLOBAL]);
    let (ready, failing) = (Some(true), Some(false));
    for (own, peer, code, cause) in [
        ((&global, ready), (&global, ready), "", ""),
        ((&global, None), (&global, ready), "", ""),
        ((&global, ready), (&local, None), "", ""),
        ((&local, ready), (&global, ready), "", ""),
        ((&local, None), (&local, ready), "", ""),
        (
            (&local, None),
            (&global, ready),
            "service-not-global",
            "those of b",
        ),
        (
            (&local, failing),
            (&global, ready),
            "service-not-ready",
            "In c1: no backend is ready",
        ),
        (
            (&global, None),
            (&mistyped, ready),
            "service-unusable",
            "In b: no backend is ready at port 8081/TCP",
        ),
        (
            (&global, None),
            (&renamed, ready),
            "service-unusable",
            "In b: port 80 is named \"web\" there",
        ),
        (
            (&global, None),
            (&moved, ready),
            "service-unusable",
            "In b: its backends serve only the ports \"web\"",
        ),
        (
            (&global, None),
            (&local, ready),
            "service-unusable",
            "In b: not shared",
        ),
        (
            (&global, None),
            (&global, None),
            "service-unusable",
            "In c1, b: no running pod",
        ),
        (
            (&global, None),
            (&stub, None),
            "service-unusable",
            "In b: it has no selector",
        ),
        (
            (&global, ready),
            (&renamed, ready),
            "service-mismatch",
            "\"web\"",
        ),
        (
            (&global, ready),
            (&global, failing),
            "service-without-failover",
            "In b: no backend is ready",
        ),
        (
            (&preferring, ready),
            (&global, None),
            "service-without-failover",
            "In b: no running pod",
        ),
        (
            (&two_ports, None),
            (&two_ports, ready),
            "service-port-closed",
            "90/TCP",
        ),
    ] {
        let text = found(own, peer, &[Kind::Services, Kind::EndpointSlices]);
        assert_eq!(text.split(' ').next(), Some(code), "{text}");
        assert!(text.contains(cause), "{text}");
    }
}

#[test]
fn either_kind_of_a_peers_records_is_enough() {
    let global = cart(&[GLOBAL]);
    for kind in [Kind::Services, Kind::EndpointSlices] {
        for is_ready in [false, true] {
            let text = found((&global, None), (&global, Some(is_ready)), &[kind]);
            assert_eq!(text.is_empty(), is_ready, "{text}");
        }
    }
}

#[test]
fn backends_are_usable_if_they_are_ready_under_our_port_names() {
    let global = cart(&[GLOBAL]);
    let renamed = with(&global, "/spec/ports/0/name", json!("web"));
    for (manifest, is_ready, count) in
        [(&global, true, 1), (&global, false, 0), (&renamed, true, 0)]
    {
        for kind in [Kind::Services, Kind::EndpointSlices] {
            let usable =
                surveyed((&global, None), (manifest, Some(is_ready)), &[kind]).usable_backends;
            let counts = Vec::from_iter(
                usable
                    .iter()
                    .map(|(labels, count)| (labels[2].as_str(), *count)),
            );
            assert_eq!(counts, [("c1", 0), ("b", count)]);
        }
    }
}

#[test]
fn a_pods_reason_reaches_the_condition_as_bounded_text() {
    let mut lab = cluster((&cart(&[GLOBAL]), Some(true)));
    let mut pod: serde_json::Value =
        serde_json::from_slice(&workload("cart-0", &[("app", "cart")])).unwrap();
    pod["spec"] = json!({"ready": false});
    pod["metadata"]["annotations"] =
        json!({"clustermesh.io/not-ready": format!("OOM\u{1b}\u{202e}\"{}", "x".repeat(900))});
    lab.apply(&[Bytes::from(pod.to_string())]);
    let changes = ServiceJoin::from_view(lab.settings.clone(), &lab.reader).take_slices();
    lab.reader
        .apply(changes.into_iter().map(|change| (change.key, change.value)));
    let cause = survey(&lab.reader, "c1", &[]).conditions.remove(0).cause;
    assert!(
        cause.contains(r#"("the pod is not ready: OOM  \"xx"#) && cause.len() < 300,
        "{cause}"
    );
}

#[test]
fn only_the_active_cluster_makes_a_service_usable() {
    let manifest = with(
        &cart(&[GLOBAL]),
        "/spec/clusters",
        json!({"active": "b", "passive": ["c1"]}),
    );
    let (ready, failing) = ((&manifest, Some(true)), (&manifest, Some(false)));
    let kinds = [Kind::Services, Kind::EndpointSlices];
    assert_eq!(found(failing, ready, &kinds), "");
    let text = found(ready, failing, &kinds);
    assert!(
        text.starts_with("service-unusable")
            && text.contains("active cluster b: no backend is ready"),
        "{text}"
    );
}

mod refused_edits;
mod services;

use serde_json::{Value, from_value, json};

use super::*;
use crate::custom::{kinds, named};
use crate::multicluster::api::{ServiceExport, ServiceImport};

fn pod(name: &str) -> Pod {
    from_value(json!({
        "metadata": {"name": name, "namespace": "shop", "labels": {"app": "cart"}},
        "spec": {"nodeName": "n1", "containers": []}
    }))
    .unwrap()
}

fn node(name: &str) -> Node {
    from_value(json!({"metadata": {"name": name}})).unwrap()
}

fn namespace(labels: Value) -> Namespace {
    from_value(json!({"metadata": {"name": "shop", "labels": labels}})).unwrap()
}

fn service(global: &str) -> Service {
    from_value(json!({
        "metadata": {"name": "cart", "namespace": "shop", "annotations": {"service.cilium.io/global": global}},
        "spec": {"clusterIPs": ["10.96.0.7"], "selector": {"app": "cart"},
            "ports": [{"port": 80, "targetPort": "web"}]}
    }))
    .unwrap()
}

fn slice(port: u16) -> EndpointSlice {
    from_value(json!({
        "metadata": {"name": "cart-x", "namespace": "shop", "labels": {"kubernetes.io/service-name": "cart"}},
        "addressType": "IPv4", "ports": [{"name": "", "port": port}],
        "endpoints": [{"addresses": ["10.1.0.3"], "targetRef": {"kind": "Pod", "name": "cart-0"}}]
    }))
    .unwrap()
}

/// Everything listed and written once.
pub(super) fn settled() -> Objects {
    settled_with(Served::All)
}

fn settled_with(served: Served) -> Objects {
    let mut objects = Objects::new(served);
    objects.see(Seen::All(vec![pod("cart-0"), pod("cart-1")]));
    objects.see(Seen::All(vec![namespace(json!({"team": "a"}))]));
    objects.see(Seen::All(vec![service("true")]));
    objects.see(Seen::All(vec![slice(8080)]));
    objects.see(Seen::All(Vec::<NetworkPolicy>::new()));
    for kind in kinds() {
        objects.see_custom(kind, Seen::All(Vec::new()));
    }
    objects.see(Seen::All(vec![node("n1")]));
    objects.set_stored(BTreeMap::new());
    assert_eq!(
        applied(&objects.take_difference()),
        ["cart", "cart-0", "cart-1"]
    );
    objects
}

fn applied(difference: &Difference) -> Vec<&str> {
    difference
        .apply
        .iter()
        .map(|(key, _)| key.name.as_str())
        .collect()
}

fn deleted(difference: &Difference) -> Vec<&str> {
    difference
        .delete
        .iter()
        .map(|key| key.name.as_str())
        .collect()
}

#[test]
fn nothing_is_deleted_before_every_kind_was_listed() {
    let stale = settled().stored.unwrap();
    let mut objects = Objects::default();
    objects.set_stored(stale);
    objects.see(Seen::All(Vec::<Pod>::new()));
    objects.see(Seen::All(vec![namespace(json!({"team": "a"}))]));
    objects.see(Seen::All(vec![service("true")]));
    objects.see(Seen::All(Vec::<NetworkPolicy>::new()));
    for kind in kinds() {
        objects.see_custom(kind, Seen::All(Vec::new()));
    }
    objects.see(Seen::All(vec![node("n1")]));
    assert_eq!(objects.take_difference(), Difference::default());
    objects.see(Seen::All(vec![slice(8080)]));
    let difference = objects.take_difference();
    assert_eq!(deleted(&difference), ["cart-0", "cart-1"]);
    assert!(difference.apply.is_empty());
}

#[test]
fn a_pod_whose_namespace_is_not_known_yet_stays() {
    let stale = settled().stored.unwrap();
    let mut objects = settled();
    objects.see(Seen::All(Vec::<Namespace>::new()));
    objects.set_stored(stale);
    assert_eq!(objects.take_difference(), Difference::default());
    objects.see(Seen::Changed(namespace(json!({"team": "b"}))));
    assert_eq!(applied(&objects.take_difference()), ["cart-0", "cart-1"]);
}

#[test]
fn a_new_listing_deletes_what_went_while_nobody_watched() {
    let mut objects = settled();
    objects.see(Seen::All(vec![pod("cart-1")]));
    let difference = objects.take_difference();
    assert_eq!(deleted(&difference), ["cart-0"]);
    assert!(difference.apply.is_empty(), "{difference:?}");
    assert_eq!(objects.take_difference(), Difference::default());
}

#[test]
fn a_change_writes_what_depends_on_it_and_no_more() {
    let mut objects = settled();
    objects.see(Seen::Changed(pod("cart-0")));
    objects.see(Seen::Changed(service("true")));
    assert_eq!(objects.take_difference(), Difference::default());

    objects.see(Seen::Changed(namespace(json!({"team": "b"}))));
    assert_eq!(applied(&objects.take_difference()), ["cart-0", "cart-1"]);
    objects.see(Seen::Changed(slice(9090)));
    let difference = objects.take_difference();
    assert_eq!(applied(&difference), ["cart"]);
    assert!(String::from_utf8_lossy(&difference.apply[0].1).contains("9090"));
    objects.see(Seen::Gone(service("true")));
    assert_eq!(deleted(&objects.take_difference()), ["cart"]);
    objects.see(Seen::Gone(pod("cart-0")));
    assert_eq!(deleted(&objects.take_difference()), ["cart-0"]);
}

#[test]
fn after_a_failed_write_the_store_is_compared_again() {
    let mut objects = settled();
    let stored = objects.stored.clone().unwrap();
    objects.see(Seen::Gone(pod("cart-0")));
    assert_eq!(deleted(&objects.take_difference()), ["cart-0"]);
    objects.forget_stored();
    assert_eq!(objects.take_difference(), Difference::default());
    objects.set_stored(stored);
    assert_eq!(deleted(&objects.take_difference()), ["cart-0"]);
}

#[test]
fn what_the_mesh_cannot_have_is_said_once() {
    let mut objects = settled();
    let mut odd = service("true");
    odd.spec.as_mut().unwrap().type_ = Some("ExternalName".to_owned());
    objects.see(Seen::Changed(odd.clone()));
    let difference = objects.take_difference();
    assert_eq!(deleted(&difference), ["cart"]);
    assert_eq!(difference.left_out.len(), 1);
    objects.see(Seen::Changed(odd));
    assert_eq!(objects.take_difference(), Difference::default());
    assert_eq!(objects.left_out().len(), 1);
    objects.see(Seen::Changed(service("true")));
    assert_eq!(applied(&objects.take_difference()), ["cart"]);
    assert!(objects.left_out().is_empty());
}

/// Whether the only change of a Service names its backends one by one, for pods.
fn is_given(objects: &mut Objects) -> bool {
    let difference = objects.take_difference();
    assert_eq!(applied(&difference), ["cart"]);
    let manifest: Value = serde_json::from_slice(&difference.apply[0].1).unwrap();
    let spec = &manifest["spec"];
    spec["podsOnly"] == true && spec["endpoints"][0]["addresses"][0] == "10.1.0.3"
}

#[test]
fn a_service_of_pods_that_are_no_workloads_names_them_one_by_one() {
    let mut objects = settled();
    objects.see(Seen::Changed(service("false")));
    assert!(!is_given(&mut objects));
    let mut host = pod("cart-0");
    host.spec.as_mut().unwrap().host_network = Some(true);
    objects.see(Seen::Changed(host));
    assert!(is_given(&mut objects));
    objects.see(Seen::Gone(slice(8080)));
    assert!(!is_given(&mut objects));
}

#[test]
fn the_api_servers_addresses_are_in_the_store_whoever_serves_it() {
    let metadata = json!({"name": "kubernetes", "namespace": "default",
        "labels": {"kubernetes.io/service-name": "kubernetes"}});
    let service = json!({"metadata": metadata, "spec": {"clusterIPs": ["10.96.0.1"],
        "ports": [{"name": "https", "port": 443, "targetPort": 6443}]}});
    let slice = json!({"metadata": metadata, "addressType": "IPv4",
        "ports": [{"name": "https", "port": 6443}], "endpoints": [{"addresses": ["192.0.2.1"]}]});
    for (served, has_address, is_for_pods) in [
        (Served::All, true, true),
        (Served::Every, true, false),
        (Served::Global, false, false),
    ] {
        let mut objects = settled_with(served);
        objects.see(Seen::<Service>::Changed(
            from_value(service.clone()).unwrap(),
        ));
        objects.see(Seen::<EndpointSlice>::Changed(
            from_value(slice.clone()).unwrap(),
        ));
        let manifest: Value =
            serde_json::from_slice(&objects.take_difference().apply[0].1).unwrap();
        let spec = &manifest["spec"];
        assert_eq!(spec["endpoints"][0]["addresses"][0], "192.0.2.1");
        let found = (
            spec["clusterIPs"][0] == "10.96.0.1",
            spec["podsOnly"] == true,
        );
        assert_eq!(found, (has_address, is_for_pods), "{served:?}");
    }
}

#[test]
fn a_service_whose_pods_serve_different_ports_names_them_one_by_one() {
    let mut objects = settled();
    objects.see(Seen::Changed(service("false")));
    assert_eq!(applied(&objects.take_difference()), ["cart"]);
    let mut other = slice(9090);
    other.metadata.name = Some("cart-y".to_owned());
    other.ports.as_mut().unwrap()[0].name = Some("metrics".to_owned());
    objects.see(Seen::Changed(other.clone()));
    assert!(is_given(&mut objects));
    // Kubernetes keeps an empty slice for a moment.
    other.endpoints.clear();
    objects.see(Seen::Changed(other));
    assert!(!is_given(&mut objects));
}

#[test]
fn policies_come_and_go() {
    let mut objects = settled();
    let policy: NetworkPolicy = from_value(json!({
        "metadata": {"name": "db", "namespace": "shop"}, "spec": {"podSelector": {}}
    }))
    .unwrap();
    objects.see(Seen::Changed(policy.clone()));
    assert_eq!(applied(&objects.take_difference()), ["db"]);
    objects.see(Seen::Gone(policy));
    assert_eq!(deleted(&objects.take_difference()), ["db"]);
}

#[test]
fn a_policy_that_cannot_be_enforced_opens_no_pod() {
    let policy = |pods: Value, from: Value| -> NetworkPolicy {
        from_value(json!({
            "metadata": {"name": "db", "namespace": "shop", "uid": "u"},
            "spec": {"podSelector": {"matchLabels": pods}, "ingress": [{"from": [{"podSelector": {"matchLabels": from}}]}]}
        }))
        .unwrap()
    };
    let (db, web) = (json!({"app": "db"}), json!({"app": "web"}));
    // No identity has it.
    let replica = json!({"io.cilium.k8s.policy.name": "db-0"});
    let written = |difference: &Difference| -> Value {
        assert_eq!(applied(difference), ["db"]);
        let manifest: Value = serde_json::from_slice(&difference.apply[0].1).unwrap();
        manifest["spec"].clone()
    };
    let closed = json!({"podSelector": {"matchLabels": db}, "policyTypes": ["Ingress"]});
    let reason = |objects: &Objects| objects.notes().first().map(|note| note.reason);

    // A new one, and one that is edited.
    for begins_well in [false, true] {
        let mut objects = settled();
        if begins_well {
            objects.see(Seen::Changed(policy(db.clone(), web.clone())));
            assert_ne!(written(&objects.take_difference()), closed);
        }
        objects.see(Seen::Changed(policy(db.clone(), replica.clone())));
        let difference = objects.take_difference();
        assert_eq!(written(&difference), closed);
        assert_eq!(difference.left_out[0].1.instead, Instead::Closed);
        assert_eq!(reason(&objects), Some("NotEnforced"));
        // Nobody knows which pods it selects now.
        objects.see(Seen::Changed(policy(replica.clone(), web.clone())));
        let difference = objects.take_difference();
        assert!(difference.apply.is_empty() && difference.delete.is_empty());
        assert_eq!(difference.left_out[0].1.instead, Instead::Before);
        objects.see(Seen::Changed(policy(db.clone(), web.clone())));
        assert_ne!(written(&objects.take_difference()), closed);
        assert_eq!(reason(&objects), None);
        objects.see(Seen::Gone(policy(db.clone(), web.clone())));
        assert_eq!(deleted(&objects.take_difference()), ["db"]);
    }
    let mut objects = settled();
    objects.see(Seen::Changed(policy(replica, web)));
    let difference = objects.take_difference();
    assert!(difference.apply.is_empty() && difference.left_out.len() == 1);
    assert_eq!(reason(&objects), Some("NotInMesh"));
}

#[test]
fn ciliums_policies_come_and_go_under_their_own_kinds() {
    let kind = named("CiliumNetworkPolicy");
    let wide = named("CiliumClusterwideNetworkPolicy");
    let mut objects = settled();
    let spec = json!({"endpointSelector": {}, "ingress": [{}]});
    let one: DynamicObject =
        from_value(json!({"metadata": {"name": "db", "namespace": "shop"}, "spec": spec})).unwrap();
    let all: DynamicObject =
        from_value(json!({"metadata": {"name": "all"}, "specs": [spec]})).unwrap();
    objects.see_custom(kind, Seen::Changed(one.clone()));
    objects.see_custom(wide, Seen::Changed(all));
    assert_eq!(applied(&objects.take_difference()), ["all", "db"]);
    objects.see_custom(wide, Seen::All(Vec::new()));
    assert_eq!(deleted(&objects.take_difference()), ["all"]);
    objects.see_custom(kind, Seen::Gone(one));
    assert_eq!(deleted(&objects.take_difference()), ["db"]);
}

#[test]
fn people_are_told_which_rules_of_a_policy_allow_nothing() {
    let kind = named("CiliumNetworkPolicy");
    let mut objects = settled();
    let policy = |rules: Value| -> DynamicObject {
        let ports = json!([{"ports": [{"port": "80"}], "rules": rules}]);
        let spec = json!({"endpointSelector": {}, "ingress": [{"toPorts": ports}]});
        from_value(json!({"metadata": {"name": "web", "namespace": "shop"}, "spec": spec})).unwrap()
    };
    objects.see_custom(kind, Seen::Changed(policy(json!({"l7proto": "cassandra"}))));
    assert_eq!(applied(&objects.take_difference()), ["web"]);
    let notes = objects.notes();
    let note = notes.first().unwrap();
    assert_eq!(note.reason, "PartlyEnforced");
    assert!(
        note.message.contains("spec.ingress[0].toPorts[0].rules"),
        "{note:?}"
    );
    objects.see_custom(kind, Seen::Changed(policy(json!({}))));
    objects.take_difference();
    assert!(objects.notes().is_empty());
    for (method, lacks_proxy) in [("GET", false), ("PUT", true)] {
        objects.lacks_proxy = lacks_proxy;
        let rules = json!({"http": [{"method": method}]});
        objects.see_custom(kind, Seen::Changed(policy(rules)));
        objects.take_difference();
        let names_remedy = |note: &crate::note::Note| note.message.contains("proxy.enabled");
        assert_eq!(objects.notes().iter().any(names_remedy), lacks_proxy);
    }
    let invalid = json!({"kafka": [{"role": "admin"}]});
    objects.see_custom(kind, Seen::Changed(policy(invalid)));
    assert_eq!(
        objects.take_difference().apply.len(),
        1,
        "the rest is enforced"
    );
    let names_fault = |note: &crate::note::Note| note.message.contains("kafka[0].role (must be");
    assert!(objects.notes().iter().any(names_fault));
    objects.see_custom(kind, Seen::Changed(policy(json!({"http": [{}]}))));
    objects.take_difference();
    assert!(objects.notes().is_empty(), "any request needs no proxy");
    objects.cluster = "east".to_owned();
    let labels = |key: &str, value: &str| json!({"matchLabels": {key: value}});
    for (cluster, peer, expected) in [
        ("default", "app", None),
        ("east", "app", None),
        ("home", "app", Some("selects no pod here")),
        (
            "east",
            "kubernetes.io/metadata.name",
            Some("spec.ingress[0] (no identity has"),
        ),
    ] {
        let mut object = policy(json!({}));
        object.data["spec"] = json!({"endpointSelector": labels("io.cilium.k8s.policy.cluster", cluster),
            "ingress": [{"fromEndpoints": [labels(peer, "shop")]}]});
        objects.see_custom(kind, Seen::Changed(object));
        objects.take_difference();
        let notes = objects.notes();
        let is_expected = match (notes.first(), expected) {
            (Some(note), Some(words)) => {
                note.reason == "PartlyEnforced" && note.message.contains(words)
            }
            (note, words) => note.is_none() && words.is_none(),
        };
        assert!(is_expected, "{cluster} {peer}: {notes:?}");
    }
}

#[test]
fn people_are_told_of_a_headless_service_and_of_a_denial_that_spares_the_node() {
    let headless: Service = from_value(json!({
        "metadata": {"name": "db", "namespace": "shop", "labels": {"tier": "data"}},
        "spec": {"clusterIPs": ["None"], "selector": {"app": "db"}, "ports": [{"port": 5432}]}
    }))
    .unwrap();
    let by_name = |name: &str| json!({"toServices": [{"k8sService": {"serviceName": name}}]});
    let by_labels = json!({"toServices": [{"k8sServiceSelector": {"selector": {"matchLabels": {"tier": "data"}}}}]});
    for (field, rule, expected) in [
        ("egress", by_name("cart"), None),
        ("egress", by_name("db"), Some("shop/db")),
        ("egress", by_labels, Some("shop/db")),
        ("ingressDeny", json!({"fromEntities": ["world"]}), None),
        (
            "ingressDeny",
            json!({"fromEntities": ["all"]}),
            Some("own node"),
        ),
    ] {
        let mut objects = settled();
        objects.see(Seen::Changed(headless.clone()));
        let policy = json!({"metadata": {"name": "web", "namespace": "shop"},
            "spec": {"endpointSelector": {}, field: [rule]}});
        let policy: DynamicObject = from_value(policy).unwrap();
        objects.see_custom(named("CiliumNetworkPolicy"), Seen::Changed(policy));
        objects.take_difference();
        let notes = objects.notes();
        assert_eq!(notes.len(), usize::from(expected.is_some()), "{rule}");
        let words = expected.unwrap_or_default();
        assert!(
            notes.iter().all(|note| note.message.contains(words)),
            "{notes:?}"
        );
    }
}

#[test]
fn a_policy_in_a_tier_comes_and_goes_and_is_closed_if_it_cannot_be_enforced() {
    let kind = named("ClusterNetworkPolicy");
    let policy = |peer: Value| -> DynamicObject {
        from_value(json!({"metadata": {"name": "guard"}, "spec": {
            "tier": "Admin", "priority": 1, "subject": {"namespaces": {}},
            "egress": [{"action": "Deny", "to": [peer]}]}}))
        .unwrap()
    };
    let mut objects = settled();
    objects.see_custom(kind, Seen::Changed(policy(json!({"namespaces": {}}))));
    assert_eq!(applied(&objects.take_difference()), ["guard"]);
    let by_name = policy(json!({"domainNames": ["example.org"]}));
    objects.see_custom(kind, Seen::Changed(by_name.clone()));
    let difference = objects.take_difference();
    assert_eq!(applied(&difference), ["guard"]);
    assert_eq!(difference.left_out[0].1.instead, Instead::Closed);
    objects.see_custom(kind, Seen::Gone(by_name));
    assert_eq!(deleted(&objects.take_difference()), ["guard"]);
}

#[test]
fn policies_of_a_kind_that_is_not_shown_stay() {
    let kind = named("CiliumNetworkPolicy");
    let policy: DynamicObject = from_value(json!({
        "metadata": {"name": "db", "namespace": "shop"}, "spec": {"endpointSelector": {}, "ingress": [{}]}
    }))
    .unwrap();
    let mut objects = settled();
    objects.see_custom(kind, Seen::Changed(policy));
    assert_eq!(applied(&objects.take_difference()), ["db"]);
    let stored = objects.stored.unwrap();

    // Another controller takes over, and may not read the kind.
    let mut next = settled();
    next.listed.remove(kind.plural);
    assert!(!next.is_complete());
    next.see_custom(kind, Seen::Hidden);
    assert!(next.is_complete());
    next.set_stored(stored.clone());
    assert_eq!(next.take_difference(), Difference::default());
    next.see_custom(kind, Seen::All(Vec::new()));
    next.set_stored(stored);
    assert_eq!(deleted(&next.take_difference()), ["db"]);
}

#[test]
fn only_nodes_that_kubernetes_has_deleted_go() {
    let mut objects = settled();
    let stored = ["n1", "n2"].map(|name| {
        let name = (String::new(), name.to_owned());
        (Key::new(KIND_NODE, &name), Bytes::new())
    });
    objects.see(Seen::Changed(node("n2")));
    objects.see(Seen::Changed(node("n3")));
    let mut all = objects.stored.clone().unwrap();
    all.extend(stored);
    objects.set_stored(all);
    assert_eq!(objects.take_difference(), Difference::default());
    objects.see(Seen::Gone(node("n1")));
    assert_eq!(deleted(&objects.take_difference()), ["n1"]);
    objects.see(Seen::Gone(node("n2")));
    objects.see(Seen::Gone(node("n3")));
    objects.see(Seen::Changed(node("n3")));
    assert_eq!(deleted(&objects.take_difference()), ["n2"]);
}

#[test]
fn kube_proxy_keeps_ordinary_services_if_it_is_told_so() {
    let mut objects = settled_with(Served::Global);
    objects.see(Seen::Changed(service("false")));
    assert_eq!(deleted(&objects.take_difference()), ["cart"]);
}

#[test]
fn an_exported_service_stays_global_until_exports_are_known() {
    let export: ServiceExport =
        from_value(json!({"metadata": {"name": "cart", "namespace": "shop"}})).unwrap();
    let mut objects = settled();
    objects.see(Seen::Changed(service("false")));
    assert_eq!(applied(&objects.take_difference()), ["cart"]);
    objects.see(Seen::All(vec![export]));
    let difference = objects.take_difference();
    assert_eq!(applied(&difference), ["cart"]);
    assert!(translate::multicluster::is_by_export(
        &difference.apply[0].1
    ));

    // Another controller takes over.
    let mut next = settled();
    next.see(Seen::Changed(service("false")));
    next.set_stored(objects.stored.clone().unwrap());
    assert_eq!(next.take_difference(), Difference::default());
    next.see(Seen::All(Vec::<ServiceImport>::new()));
    assert_eq!(next.take_difference(), Difference::default());
    next.see(Seen::All(Vec::<ServiceExport>::new()));
    let difference = next.take_difference();
    assert_eq!(applied(&difference), ["cart"]);
    assert!(!translate::multicluster::is_by_export(
        &difference.apply[0].1
    ));
}

#[test]
fn a_service_that_only_other_clusters_have_is_there_once_it_has_an_address() {
    let import: ServiceImport = from_value(json!({
        "metadata": {"name": "pay", "namespace": "shop",
            "annotations": {"clustermesh.io/import": r#"{"service": "pay", "clusters": {}}"#},
            "labels": {"app.kubernetes.io/managed-by": "clustermesh"}},
        "spec": {"type": "ClusterSetIP", "ips": ["10.96.0.9"], "ports": [{"protocol": "TCP", "port": 80}]}
    }))
    .unwrap();
    let address: Service = from_value(json!({
        "metadata": {"name": "clusterset-pay", "namespace": "shop",
            "labels": {"multicluster.kubernetes.io/service-name": "pay"}},
        "spec": {"clusterIPs": ["10.96.0.9"], "ports": [{"port": 80}]}
    }))
    .unwrap();
    let mut objects = settled();
    objects.see(Seen::All(Vec::<ServiceExport>::new()));
    objects.see(Seen::All(vec![import.clone()]));
    assert_eq!(objects.take_difference(), Difference::default());
    objects.see(Seen::Changed(address));
    assert_eq!(applied(&objects.take_difference()), ["pay"]);
    // A local Service takes the name first, and then the import's service moves on with its address.
    let mut local = service("false");
    local.metadata.name = Some("pay".to_owned());
    objects.see(Seen::Changed(local.clone()));
    let difference = objects.take_difference();
    let names: Vec<_> = difference.apply.iter().map(|(key, _)| &key.name).collect();
    assert_eq!(names, ["pay", "clusterset-pay"]);
    objects.see(Seen::Gone(local));
    let difference = objects.take_difference();
    assert_eq!(deleted(&difference), ["clusterset-pay"]);
    assert_eq!(applied(&difference), ["pay"]);
    objects.see(Seen::Gone(import));
    assert_eq!(deleted(&objects.take_difference()), ["pay"]);
}

#[test]
fn an_export_leaves_the_cluster_ip_local_unless_its_service_is_global() {
    for (global, is_global) in [("false", false), ("true", true)] {
        for served in [Served::All, Served::Global, Served::Every] {
            let mut objects = settled_with(served);
            let mut cart = service(global);
            cart.spec.as_mut().unwrap().publish_not_ready_addresses = Some(true);
            let order = r#"{"order": ["west"]}"#.to_owned();
            let annotations = cart.metadata.annotations.as_mut().unwrap();
            annotations.insert("clustermesh.io/clusters".to_owned(), order);
            objects.see(Seen::Changed(cart));
            let export = json!({"metadata": {"name": "cart", "namespace": "shop"}});
            objects.see(Seen::<ServiceExport>::All(vec![
                from_value(export).unwrap(),
            ]));
            let read = Manifest::from_json(&objects.take_difference().apply[0].1);
            let Ok(Manifest::Service(found)) = read else {
                panic!("{read:?}")
            };
            let annotations = found.service_annotations();
            assert_eq!((annotations.global, annotations.shared), (is_global, true));
            assert_eq!(found.spec.clusters.is_empty(), !is_global);
            assert!(found.spec.publish_not_ready_addresses);
            assert!(objects.notes().is_empty());
        }
    }
}

#[test]
fn people_are_told_what_the_mesh_ignores_or_lacks() {
    let mut objects = settled();
    assert!(objects.notes().is_empty());
    let mut affine = service("true");
    affine.metadata.uid = Some("u".to_owned());
    let annotations = affine.metadata.annotations.as_mut().unwrap();
    annotations.insert(
        "service.kubernetes.io/topology-mode".to_owned(),
        "Auto".to_owned(),
    );
    annotations.insert("clustermesh.io/cluster".to_owned(), "{}".to_owned());
    objects.see(Seen::Changed(affine.clone()));
    objects.take_difference();
    let notes = objects.notes();
    let note = notes.first().unwrap();
    assert_eq!((note.kind, note.uid.as_deref()), ("Service", Some("u")));
    assert!(note.message.contains("topology-aware hints"), "{note:?}");
    assert!(
        note.message.contains("write clustermesh.io/clusters"),
        "{note:?}"
    );
    affine.metadata.annotations = None;
    objects.see(Seen::Changed(affine));
    objects.take_difference();
    assert!(objects.notes().is_empty());
    let mut foreign = service("true");
    foreign.spec.as_mut().unwrap().type_ = Some("ExternalName".to_owned());
    objects.see(Seen::Changed(foreign));
    objects.take_difference();
    let notes = objects.notes();
    assert!(
        notes.first().unwrap().message.contains("no selector"),
        "{notes:?}"
    );
}

#[test]
fn an_ordinary_service_has_backends_that_are_no_pods() {
    for (served, expected) in [
        (Served::Global, false),
        (Served::All, true),
        (Served::Every, true),
    ] {
        let mut objects = settled_with(served);
        let mut given = slice(8080);
        given.endpoints[0].target_ref = None;
        objects.see(Seen::Changed(given));
        objects.see(Seen::Changed(service("false")));
        let difference = objects.take_difference();
        let text = difference
            .apply
            .first()
            .map(|(_, json)| String::from_utf8_lossy(json));
        let has_it = text.is_some_and(|text| text.contains(r#""addresses":["10.1.0.3"]"#));
        assert_eq!(has_it, expected, "{served:?}");
    }
}

#[test]
fn an_egress_policy_outlives_a_slip_and_not_its_grant() {
    let kind = named("EgressGatewayPolicy");
    let policy = |node: &str| -> Seen<DynamicObject> {
        let spec = json!({"destinationCIDRs": ["203.0.113.0/24"], "gateways": [{"node": node}]});
        let metadata = json!({"namespace": "shop", "name": "bank"});
        Seen::Changed(from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
    };
    let grant = |nodes: &str| {
        let mut namespace = namespace(json!({"team": "a"}));
        let annotation = ("clustermesh.io/egress-gateways".into(), nodes.into());
        namespace.metadata.annotations = Some([annotation].into());
        Seen::Changed(namespace)
    };
    let mut objects = settled();
    objects.see_custom(kind, policy("gw1"));
    assert!(objects.take_difference().apply.is_empty());
    let note = objects.notes().pop_first().unwrap();
    assert_eq!(
        (note.api_version, note.reason),
        ("clustermesh.io/v1", "NotInMesh")
    );
    objects.see(grant("gw1"));
    assert_eq!(applied(&objects.take_difference()), ["bank"]);
    objects.see_custom(kind, policy("gw11"));
    let difference = objects.take_difference();
    assert!(difference.apply.is_empty() && difference.delete.is_empty());
    assert_eq!(difference.left_out[0].1.instead, Instead::Before);
    // The earlier version goes even if the server refuses the new one.
    objects.see(grant("gw11"));
    let difference = objects.take_difference();
    assert_eq!([deleted(&difference), applied(&difference)], [["bank"]; 2]);
    objects.see(grant("gw2"));
    assert_eq!(deleted(&objects.take_difference()), ["bank"]);
}

#[test]
fn a_note_names_an_egress_policy_of_ciliums_as_kubernetes_does() {
    let kind = named("CiliumEgressGatewayPolicy");
    let policy = json!({"metadata": {"name": "bank", "uid": "7"}, "spec": {"destinationCIDRs": 3}});
    let policy: DynamicObject = from_value(policy).unwrap();
    let mut objects = settled();
    objects.see_custom(kind, Seen::Changed(policy));
    objects.take_difference();
    let note = objects.notes().pop_first().unwrap();
    assert_eq!(
        (note.api_version, note.kind, note.uid.as_deref()),
        ("cilium.io/v2", "CiliumEgressGatewayPolicy", Some("7"))
    );
}

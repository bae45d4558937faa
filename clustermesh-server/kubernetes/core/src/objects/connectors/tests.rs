use clustermesh_api::manifest::IMPORT_ANNOTATION;
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde::de::DeserializeOwned;
use serde_json::{Value, from_value, json};

use super::*;
use crate::custom::{kinds, named};
use crate::multicluster::api::{
    MANAGED_BY_LABEL, MANAGER, SERVICE_LABEL, ServiceExport, ServiceImport,
};
use crate::objects::{Seen, Watched};

fn see<K: Watched + DeserializeOwned>(objects: &mut Objects, object: Value) {
    objects.see(Seen::Changed(from_value::<K>(object).unwrap()));
}

fn in_shop(name: &str) -> Value {
    json!({"name": name, "namespace": "shop"})
}

fn slice(namespace: &str, service: &str, addresses: &[&str], port: u16) -> Value {
    let labels = json!({"kubernetes.io/service-name": service});
    let endpoints = Vec::from_iter(addresses.iter().map(|ip| json!({"addresses": [ip]})));
    json!({
        "metadata": {"name": service, "namespace": namespace, "labels": labels},
        "addressType": "IPv4", "ports": [{"name": "http", "port": port}], "endpoints": endpoints,
    })
}

/// A cluster that exports `cart`, imports `db`, and has two connectors.
fn cluster(stored: BTreeMap<Key, Bytes>) -> Objects {
    let mut objects = Objects::default();
    objects.use_connectors("mesh".to_owned());
    objects.see(Seen::All(Vec::<Node>::new()));
    objects.see(Seen::All(Vec::<Pod>::new()));
    objects.see(Seen::All(Vec::<Namespace>::new()));
    objects.see(Seen::All(Vec::<Service>::new()));
    objects.see(Seen::All(Vec::<EndpointSlice>::new()));
    objects.see(Seen::All(Vec::<NetworkPolicy>::new()));
    objects.see(Seen::All(Vec::<ServiceExport>::new()));
    objects.see(Seen::All(Vec::<ServiceImport>::new()));
    for kind in kinds() {
        objects.see_custom(kind, Seen::All(Vec::new()));
    }
    let all = &mut objects;
    see::<Namespace>(all, json!({"metadata": {"name": "shop"}}));
    let pod = json!({"metadata": in_shop("cart-0"), "spec": {"nodeName": "n1", "containers": []}});
    see::<Pod>(all, pod);
    let ports = json!([{"name": "http", "protocol": "TCP", "port": 80}]);
    for (name, address) in [("cart", "10.96.0.7"), ("private", "10.96.0.8")] {
        let spec = json!({"clusterIPs": [address], "selector": {"app": name}, "ports": ports});
        see::<Service>(all, json!({"metadata": in_shop(name), "spec": spec}));
    }
    see::<ServiceExport>(all, json!({"metadata": in_shop("cart")}));
    see::<EndpointSlice>(all, slice("shop", "cart", &["10.8.0.3"], 8080));
    let connectors = slice("mesh", PODS_SERVICE, &["10.8.0.4", "10.8.1.4"], 10_053);
    see::<EndpointSlice>(all, connectors);

    let (mut import, mut address) = (in_shop("db"), in_shop(&address_name("db")));
    let backends = json!({"service": "db", "clusters": {"west": {"http": "http"}}});
    import["labels"] = json!({MANAGED_BY_LABEL: MANAGER});
    import["annotations"] = json!({IMPORT_ANNOTATION: backends.to_string()});
    let spec = json!({"type": "ClusterSetIP", "ips": ["10.96.0.9"], "ports": ports});
    see::<ServiceImport>(all, json!({"metadata": import, "spec": spec}));
    address["labels"] = json!({SERVICE_LABEL: "db"});
    let spec = json!({"clusterIPs": ["10.96.0.9"], "ports": ports});
    see::<Service>(all, json!({"metadata": address, "spec": spec}));
    objects.set_stored(stored);
    objects
}

/// Everything that is written next, by name.
fn written(objects: &mut Objects) -> BTreeMap<String, Value> {
    let all = objects.take_difference().apply.into_iter();
    all.map(|(key, json)| {
        Manifest::from_json(&json).unwrap();
        (key.name, serde_json::from_slice(&json).unwrap())
    })
    .collect()
}

fn note_on(objects: &Objects, name: &str) -> String {
    let notes = objects.notes().into_iter();
    let of_it = notes.filter(|note| note.name == name);
    of_it.map(|note| note.message).collect()
}

#[test]
fn the_mesh_has_only_exports_and_imports_and_an_export_needs_a_ready_pod() {
    let mut objects = cluster(BTreeMap::new());
    let all = written(&mut objects);
    assert_eq!(Vec::from_iter(all.keys()), ["cart", "db"]);
    let cart = &all["cart"]["spec"];
    assert_eq!(cart["selector"], json!({CONNECTOR_LABEL: "true"}));
    assert_eq!(cart["clusterIPs"], json!(["10.96.0.7"]));
    assert!(cart["workloads"].is_null());
    assert_eq!(objects.notes(), BTreeSet::new());

    see::<EndpointSlice>(&mut objects, slice("shop", "cart", &[], 8080));
    let unready = &written(&mut objects)["cart"]["spec"];
    assert_eq!(unready["workloads"], json!([]));
    assert_eq!(unready["ports"], cart["ports"]);
}

#[test]
fn an_import_takes_the_resets_of_its_local_export_but_no_outlier_detection() {
    let mut objects = cluster(BTreeMap::new());
    let mut metadata = in_shop("db");
    let failover = json!({"resetAfterSeconds": 30, "outlierDetection": {}});
    metadata["annotations"] = json!({"clustermesh.io/failover": failover.to_string()});
    let spec = json!({"clusterIPs": ["10.96.0.10"], "ports": [{"port": 80}]});
    see::<Service>(&mut objects, json!({"metadata": metadata, "spec": spec}));
    see::<ServiceExport>(&mut objects, json!({"metadata": in_shop("db")}));
    let all = written(&mut objects);
    let import = all
        .values()
        .find(|service| service["spec"]["clusterIPs"] == json!(["10.96.0.9"]));
    let failover = &import.unwrap()["spec"]["failover"];
    assert_eq!(*failover, json!({"resetAfterSeconds": 30}));
}

#[test]
fn a_new_controller_keeps_the_stored_ports_and_gives_none_twice() {
    let mut first = cluster(BTreeMap::new());
    let all = written(&mut first);
    let of_db = &all["db"]["spec"]["ports"][0]["targetPort"];
    // The port that `db` would choose is taken.
    let mut cart = all["cart"].clone();
    cart["spec"]["ports"][0]["targetPort"] = of_db.clone();
    let cart = Manifest::from_json(cart.to_string().as_bytes()).unwrap();
    let key = Key::new(KIND_SERVICE, &("shop".to_owned(), "cart".to_owned()));
    let next = written(&mut cluster([(key, cart.to_json())].into()));
    assert_eq!(Vec::from_iter(next.keys()), ["db"]);
    assert_ne!(next["db"]["spec"]["ports"][0]["targetPort"], *of_db);
}

#[test]
fn a_namespace_cannot_take_all_ports() {
    let port: ServicePort = from_value(json!({"port": 80})).unwrap();
    let mut ports = Ports::default();
    let mut assign = |namespace: &str, name: usize, count: usize| {
        let key = Key::new(KIND_SERVICE, &(namespace.to_owned(), name.to_string()));
        let named = |index: usize| ServicePort {
            name: index.to_string(),
            ..port.clone()
        };
        let mut wanted = Vec::from_iter((0..count).map(named));
        ports.assign(&key, &mut wanted).is_ok()
    };
    assert!((0..10).all(|name| assign("shop", name, 100)));
    assert!(!assign("shop", 10, 1) && assign("bank", 0, 1));
    assert!(assign("shop", 0, 0) && assign("shop", 10, 1));
    assert_eq!(ports.used.len(), 902);
}

#[test]
fn an_import_leads_to_the_ready_connectors_at_its_port() {
    let mut objects = cluster(BTreeMap::new());
    objects.take_difference();
    let front = objects.fronts().pop_first().unwrap();
    let (name, number) = (address_name("db"), front.ports[0].3);
    assert_eq!((&front.service.1, front.addresses.len()), (&name, 2));
    assert!(PORTS.contains(&number) && !front.has_other_ports);
    for (addresses, port, is_right) in [
        (&["10.8.0.4", "10.8.1.4"][..], number, true),
        (&["10.8.0.4", "10.8.1.4"][..], 80, false),
        (&["10.8.0.4"][..], number, false),
    ] {
        see::<EndpointSlice>(&mut objects, slice("shop", &name, addresses, port));
        assert_eq!(objects.fronts().is_empty(), is_right, "{addresses:?}");
    }
    let mut address = objects.services[&front.service].clone();
    address.spec.as_mut().unwrap().ports.as_mut().unwrap()[0].port = 81;
    objects.see(Seen::Changed(address));
    assert!(objects.fronts().pop_first().unwrap().has_other_ports);
}

#[test]
fn an_unready_connector_stays_in_an_import_with_its_conditions() {
    let mut objects = cluster(BTreeMap::new());
    objects.take_difference();
    let port = objects.fronts().pop_first().unwrap().ports[0].3;
    let both = ["10.8.0.4", "10.8.1.4"];
    let mut pods = slice("mesh", PODS_SERVICE, &both, 10_053);
    let mut written = slice("shop", &address_name("db"), &both, port);
    see::<EndpointSlice>(&mut objects, written.clone());
    for (ready, serving, terminating) in [
        (false, false, false),
        (true, true, false),
        (false, true, true),
        (false, false, true),
    ] {
        let conditions = json!({"ready": ready, "serving": serving, "terminating": terminating});
        pods["endpoints"][0]["conditions"] = conditions.clone();
        see::<EndpointSlice>(&mut objects, pods.clone());
        let addresses = objects.fronts().pop_first().unwrap().addresses;
        let wanted = Vec::from_iter(addresses.values().map(|of| json!(of.conditions())));
        assert_eq!((wanted.len(), &wanted[0]), (2, &conditions));
        written["endpoints"][0]["conditions"] = conditions;
        see::<EndpointSlice>(&mut objects, written.clone());
        assert!(objects.fronts().is_empty());
    }
}

#[test]
fn all_that_connectors_cannot_enforce_gets_an_event() {
    let mut objects = cluster(BTreeMap::new());
    objects.take_difference();
    let all = &mut objects;
    let by_cluster = json!([{"from": [{"podSelector": {"matchLabels": {CLUSTER_LABEL: "west"}}}]}]);
    for (name, ingress) in [("plain", json!([])), ("by-cluster", by_cluster)] {
        let spec = json!({"podSelector": {}, "ingress": ingress});
        see::<NetworkPolicy>(all, json!({"metadata": in_shop(name), "spec": spec}));
    }
    let pool = json!({"metadata": {"name": "lan"}, "spec": {"addresses": ["192.0.2.0/28"]}});
    let pool = Seen::Changed(from_value(pool).unwrap());
    all.see_custom(named("LoadBalancerIPPool"), pool);
    let strict = json!({"metadata": {"name": "shop", "labels": {MTLS_LABEL: "strict"}}});
    see::<Namespace>(all, strict);
    for (name, address) in [("annotated", "10.96.0.20"), ("headless", "None")] {
        let mut metadata = in_shop(name);
        metadata["annotations"] = json!({"service.cilium.io/global": "true"});
        let spec =
            json!({"clusterIPs": [address], "selector": {"a": "b"}, "ports": [{"port": 80}]});
        see::<Service>(all, json!({"metadata": metadata, "spec": spec}));
    }
    see::<ServiceExport>(all, json!({"metadata": in_shop("headless")}));
    // The periodic comparison notices the policies of an export's namespace.
    let stored = objects.stored.clone().unwrap();
    objects.set_stored(stored);
    assert_eq!(written(&mut objects), BTreeMap::new());
    for (name, part) in [
        ("by-cluster", CLUSTER_LABEL),
        ("lan", "no effect"),
        ("cart-0", "mTLS"),
        ("cart", "network policies"),
        ("annotated", "ServiceExport"),
        ("headless", "IPv4 ClusterIP"),
    ] {
        let said = note_on(&objects, name);
        assert!(said.contains(part), "{name}: {said}");
    }
    assert_eq!(note_on(&objects, "plain"), "");
}

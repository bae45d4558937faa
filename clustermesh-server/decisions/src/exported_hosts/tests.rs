use bytes::Bytes;
use clustermesh_api::manifest::ServiceStatus;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::allocate::Plan;
use crate::claims::plan_hello;
use crate::test_support::{Lab, commit, hello, service, with};

/// The global Service `name`, whose port `http` these hosts serve at 5432.
pub(crate) fn of_hosts(name: &str, addresses: &[impl serde::Serialize]) -> Bytes {
    let global = service(name, &[], &[("service.cilium.io/global", "true")]);
    let group = json!({"addresses": addresses, "ports": [{"name": "http", "port": 5432}]});
    with(&global, "/spec/endpoints", json!([group]))
}

pub(crate) fn lab(ranges: &[&str]) -> Lab {
    let mut lab = Lab::new();
    lab.settings.exportable_ranges = ranges.iter().map(|range| range.parse().unwrap()).collect();
    introduce(&mut lab, "n1", "192.0.2.1");
    lab
}

pub(crate) fn introduce(lab: &mut Lab, node: &str, underlay: &str) {
    let hello = hello(node, underlay);
    let plan = plan_hello(&lab.reader, &lab.settings, &hello).unwrap();
    commit(&mut lab.reader, plan);
}

pub(crate) fn status(lab: &Lab, name: &str) -> ServiceStatus {
    let key = format!("{STORED_SERVICES_PREFIX}shop/{name}");
    let stored = lab.reader.get(key.as_bytes()).unwrap();
    StoredService::decode(&stored.value).unwrap().status
}

#[test]
fn no_range_allows_the_addresses_of_nodes_pods_or_metadata() {
    let mut lab = lab(&["0.0.0.0/0", "::/0"]);
    // The host that passes shares a VPC with pods.
    lab.settings.pod_networks = vec!["198.51.100.0/24".parse().unwrap()];
    for (address, cause) in [
        ("169.254.169.254", "special"),
        ("100.100.100.200", "special"),
        ("168.63.129.16", "special"),
        ("255.255.255.255", "special"),
        ("0.0.0.1", "special"),
        ("fe80::1", "special"),
        ("fd00:ec2::254", "special"),
        ("::ffff:127.0.0.1", "special"),
        ("64:ff9b::a9fe:a9fe", "special"),
        ("192.0.2.1", "a node's address"),
        ("10.1.0.1", "pods or Services"),
        ("10.96.1.9", "pods or Services"),
    ] {
        lab.apply(&[of_hosts("db", &[address, "198.51.100.7"])]);
        let found = status(&lab, "db");
        let exported = found
            .exported_hosts
            .iter()
            .map(|host| host.address.to_string());
        assert_eq!(Vec::from_iter(exported), ["198.51.100.7"]);
        assert!(found.export_refusal.unwrap().contains(cause), "{address}");
    }
}

#[test]
fn a_change_of_the_ranges_applies_to_stored_services() {
    let mut lab = lab(&[]);
    lab.apply(&[of_hosts("db", &["198.51.100.7"])]);
    for (range, count) in [("198.51.100.0/24", 1), ("203.0.113.0/24", 0)] {
        assert_eq!(status(&lab, "db").exported_hosts.len(), 1 - count);
        lab.settings.exportable_ranges = vec![range.parse().unwrap()];
        let mut draft = Draft::new(&lab.reader);
        review(&mut draft, &lab.settings);
        let txn = draft.into_txn();
        commit(&mut lab.reader, Plan { txn, result: () });
        let found = status(&lab, "db");
        assert_eq!(found.exported_hosts.len(), count);
        assert_eq!(found.export_refusal.is_none(), count == 1);
    }
}

#[test]
fn a_service_that_is_not_shared_exports_nothing_and_gets_no_warning() {
    let mut lab = lab(&["198.51.100.0/24"]);
    let manifest = of_hosts("db", &["198.51.100.7", "203.0.113.7"]);
    lab.apply(&[with(&manifest, "/metadata/annotations", json!({}))]);
    let found = status(&lab, "db");
    assert!(found.exported_hosts.is_empty() && found.export_refusal.is_none());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn ports_are_unique_and_limited_and_stay_with_their_host(
        changes in prop::collection::vec((0..3_usize, prop::collection::vec(1..100_u8, 0..90)), 1..8),
    ) {
        let mut lab = lab(&["198.51.100.0/24"]);
        let mut held = BTreeMap::<usize, BTreeMap<IpAddr, u16>>::new();
        for (service, hosts) in changes {
            let name = format!("db{service}");
            let wanted = Vec::from_iter(hosts.iter().map(|host| IpAddr::from([198, 51, 100, *host])));
            lab.apply(&[of_hosts(&name, &wanted)]);
            let found = status(&lab, &name);
            let ports = found.exported_hosts.iter().map(|host| (host.address, host.ports[0].router_port));
            let now = BTreeMap::from_iter(ports);
            prop_assert_eq!(now.len(), found.exported_hosts.len());
            prop_assert_eq!(found.export_refusal.is_none(), wanted.iter().all(|host| now.contains_key(host)));
            for (address, port) in held.insert(service, now.clone()).unwrap_or_default() {
                prop_assert_eq!(now.get(&address), wanted.contains(&address).then_some(&port));
            }
            let all = Vec::from_iter(held.values().flat_map(BTreeMap::values));
            prop_assert!(all.len() <= MAX_EXPORTED_PORTS_PER_NAMESPACE);
            prop_assert_eq!(BTreeSet::from_iter(&all).len(), all.len());
        }
    }
}

#[test]
fn the_status_names_the_peers_whose_view_hides_the_service() {
    let view = |name: &str, spec| {
        let view = json!({"apiVersion": "clustermesh.io/v1", "kind": "PeerView", "metadata": {"name": name}, "spec": spec});
        Bytes::from(view.to_string())
    };
    let mut lab = lab(&["198.51.100.0/24"]);
    lab.apply(&[
        view("c2", json!({"namespaces": ["other"]})),
        view("c3", json!({"namespaces": ["shop"]})),
    ]);
    lab.apply(&[of_hosts("db", &["198.51.100.7"])]);
    assert_eq!(status(&lab, "db").hidden_from, ["c2"]);
    lab.apply(&[
        view("c3", json!({"selector": {"tier": "public"}})),
        view("c4", json!({"kinds": []})),
    ]);
    assert_eq!(status(&lab, "db").hidden_from, ["c2", "c3", "c4"]);
    let gone = clustermesh_rpc::v1::ObjectRef {
        kind: "PeerView".to_owned(),
        namespace: String::new(),
        name: "c2".to_owned(),
    };
    let plan = crate::manifests::plan_delete(&lab.reader, &lab.settings, &[gone], 0);
    commit(&mut lab.reader, plan.unwrap());
    assert_eq!(status(&lab, "db").hidden_from, ["c3", "c4"]);
}

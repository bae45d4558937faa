//! Names of pods.

use clustermesh_api::manifest::Manifest;
use clustermesh_api::records::Identity;

use super::*;
use crate::health::reachability::NodeName;
use crate::policy::Subject;

fn name_at(model: &Model, address: &str) -> Option<String> {
    let pod = model.pod_at(parse(address))?;
    Some(format!("{}/{}", pod.cluster, pod.name))
}

#[test]
fn pods_have_names_here_and_elsewhere() {
    let mut model = listed(two_clusters(), Tables::default());
    assert_eq!(name_at(&model, "10.1.0.4").unwrap(), "east/10.1.0.4");
    assert_eq!(name_at(&model, "10.2.0.4").unwrap(), "west/10.2.0.4");
    assert_eq!(name_at(&model, "10.2.0.1"), None, "a node's own address");
    model.apply(no_pod("west", "10.2.0.4"));
    assert_eq!(name_at(&model, "10.2.0.4"), None);
}

#[test]
fn pods_of_other_nodes_are_found_by_their_identities() {
    let model = listed(two_clusters(), Tables::default());
    let identity = WEST_ID << 16 | 300;
    let found = model.pods_with(&[identity, 77].into());
    let found: Vec<(IpAddr, u32)> = found.into_iter().collect();
    assert_eq!(found, [(parse("10.2.0.4"), identity)]);
}

#[test]
fn a_cluster_does_not_name_addresses_with_identities_of_another() {
    let mut changes = two_clusters();
    changes.push(pod("west", "10.1.1.9", 1 << 16 | 300, "192.0.2.21"));
    let model = listed(changes, Tables::default());
    assert_eq!(name_at(&model, "10.1.1.9"), None);
    assert_eq!(name_at(&model, "10.1.1.4").unwrap(), "east/10.1.1.4");
}

#[test]
fn members_are_the_nodes_of_the_own_cluster_with_this_one() {
    let model = listed(two_clusters(), Tables::default());
    let members = model.members().into_iter();
    let members: Vec<(Box<str>, IpAddr)> = members.collect();
    let node = |name: &str, address: &str| (Box::from(name), parse(address));
    assert_eq!(members, [node("e1", "192.0.2.1"), node("e2", "192.0.2.2")]);
}

#[test]
fn the_next_nodes_are_living_ones_of_the_own_cluster_after_this_one() {
    let mut changes = two_clusters();
    for (name, number) in [("e0", 7), ("e3", 3), ("vm", 9)] {
        let (underlay, router) = (format!("192.0.2.{number}"), format!("10.1.{number}.1"));
        changes.push(node("east", name, &underlay, &router));
    }
    // A machine outside Kubernetes: its own address is a workload's.
    changes.push(pod("east", "10.1.9.1", 1 << 16 | 300, "192.0.2.9"));
    let mut model = listed(changes, Tables::default());
    let routers = |model: &Model, nodes_max| {
        let routers = model.next_routers(nodes_max).into_iter();
        routers.map(|ip| ip.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(routers(&model, 9), ["10.1.1.1", "10.1.3.1", "10.1.7.1"]);
    let dead = NodeName {
        cluster: "east".into(),
        node: "e2".into(),
    };
    model.set_dead_nodes(&[dead].into_iter().collect());
    assert_eq!(routers(&model, 1), ["10.1.3.1"]);
}

#[test]
fn a_pod_that_nobody_has_told_of_has_the_identity_of_others_with_its_labels() {
    let workload = |app: &str, account: &str| {
        let json = format!(
            r#"{{"apiVersion": "clustermesh.io/v1", "kind": "Workload", "metadata": {{"namespace": "shop",
                "name": "new", "labels": {{"app": "{app}"}}}}, "spec": {{"serviceAccount": "{account}"}}}}"#
        );
        match Manifest::from_json(json.as_bytes()).unwrap() {
            Manifest::Workload(workload) => workload,
            other => panic!("{other:?}"),
        }
    };
    let cart = workload("cart", "default");
    let known = |cluster: &str, identity| {
        let labels = &cart.metadata.labels;
        let of_cart = Identity::of_workload(cluster, "shop", Some("default"), labels).unwrap();
        Change::Identity {
            identity,
            subject: Some(Box::new(Subject::of_identity(&of_cart))),
        }
    };
    let mut changes = two_clusters();
    changes.push(known("west", 2 << 16 | 301));
    let mut model = listed(changes, Tables::default());
    assert_eq!(model.identity_of(&cart), None);
    model.apply(known("east", 1 << 16 | 301));
    assert_eq!(model.identity_of(&cart), Some(1 << 16 | 301));
    for other in [workload("web", "default"), workload("cart", "admin")] {
        assert_eq!(model.identity_of(&other), None);
    }
}

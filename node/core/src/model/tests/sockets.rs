//! Connected UDP sockets whose backend is gone.

use std::collections::HashSet;
use std::net::SocketAddr;

use super::*;
use crate::health::reachability::{DeadNodes, NodeName};
use crate::kernel::tables::frontend_key;
use crate::records::PROTOCOL_UDP;

const VIP: &str = "172.20.0.1";

/// The two clusters with their service over UDP.
fn udp() -> Model {
    let changes = two_clusters().into_iter().map(|mut change| {
        match &mut change {
            Change::Slice {
                slice: Some(slice), ..
            } => slice.group.ports[0].protocol = PROTOCOL_UDP,
            Change::Service {
                declaration: Some(declaration),
                ..
            } => declaration.ports[0].protocol = PROTOCOL_UDP,
            _ => {}
        }
        change
    });
    let mut model = listed(changes.collect(), Tables::default());
    settle(&mut model);
    model
}

fn east(condition: Condition) -> Change {
    let change = slice(
        "east",
        "web-e",
        &[("10.1.0.4", Ready), ("10.1.1.4", condition)],
    );
    let Change::Slice {
        cluster,
        name,
        slice: Some(mut slice),
    } = change
    else {
        panic!("not a slice");
    };
    slice.group.ports[0].protocol = PROTOCOL_UDP;
    Change::Slice {
        cluster,
        name,
        slice: Some(slice),
    }
}

fn is_lost(model: &Model, backend: &str, gone: &DeadNodes) -> bool {
    let service = frontend_key(parse(VIP), 80, PROTOCOL_UDP);
    model.has_lost_backend(&service, SocketAddr::new(parse(backend), 8080), gone)
}

#[test]
fn a_socket_is_lost_when_its_host_port_leads_to_another_pod() {
    let mut pod = frontend_key(parse("10.1.0.7"), 8125, PROTOCOL_UDP);
    pod.reserved = clustermesh_ebpf_abi::FRONTEND_POD;
    let lost = ["10.1.0.6:8125", "10.1.0.7:8125"].map(|backend| {
        udp().has_lost_backend(&pod, backend.parse().unwrap(), &DeadNodes::default())
    });
    assert_eq!(lost, [true, false]);
}

#[test]
fn a_socket_is_lost_when_its_backend_serves_only_other_ports() {
    let mut model = udp();
    let mut change = east(Ready);
    if let Change::Slice {
        slice: Some(slice), ..
    } = &mut change
    {
        slice.group.ports[0].name = "other".into();
        slice.group.ports[0].port = 8081;
    }
    model.apply(change);
    settle(&mut model);
    assert!(is_lost(&model, "10.1.0.4", &DeadNodes::default()));
}

#[test]
fn a_socket_is_lost_when_its_backend_serves_no_longer_and_another_one_does() {
    let mut model = udp();
    assert!(model.take_udp_lists_changed() && !model.take_udp_lists_changed());
    let none = DeadNodes::default();
    assert!(!is_lost(&model, "10.1.1.4", &none));
    assert!(is_lost(&model, "10.9.9.9", &none), "it is gone");
    model.apply(east(Unusable));
    settle(&mut model);
    assert!(model.take_udp_lists_changed());
    assert!(is_lost(&model, "10.1.1.4", &none));
    // It gets no new connections and keeps those that it has.
    model.apply(east(Draining));
    settle(&mut model);
    assert!(!is_lost(&model, "10.1.1.4", &none));
    // No service of ours.
    let other = frontend_key(parse("172.20.0.9"), 80, PROTOCOL_UDP);
    assert!(!model.has_lost_backend(&other, "10.1.1.4:8080".parse().unwrap(), &none));
}

#[test]
fn a_socket_is_lost_with_a_pod_of_this_node_whatever_records_say() {
    let mut model = udp();
    let none = DeadNodes::default();
    model.set_attached(HashSet::from([parse("10.1.0.4")]));
    settle(&mut model);
    assert!(!is_lost(&model, "10.1.0.4", &none));
    model.set_attached(HashSet::new());
    settle(&mut model);
    assert!(is_lost(&model, "10.1.0.4", &none));
}

#[test]
fn sockets_outlive_a_node_that_is_only_said_to_be_dead() {
    let mut model = udp();
    let west: DeadNodes = [NodeName {
        cluster: "west".into(),
        node: "w1".into(),
    }]
    .into_iter()
    .collect();
    model.set_dead_nodes(&west);
    settle(&mut model);
    assert!(!is_lost(&model, "10.2.0.4", &DeadNodes::default()));
    assert!(is_lost(&model, "10.2.0.4", &west));
    // All others are gone, too: nobody knows better.
    model.apply(east(Unusable));
    let Change::Slice { cluster, name, .. } = east(Ready) else {
        panic!("not a slice");
    };
    model.apply(Change::Slice {
        cluster,
        name,
        slice: None,
    });
    settle(&mut model);
    assert!(!is_lost(&model, "10.2.0.4", &west));
}

#[test]
fn a_socket_leaves_a_passive_cluster_even_if_the_active_one_has_no_backend() {
    for (active, expected) in [("east", false), ("west", true), ("north", true)] {
        let mut model = udp();
        let (name, declaration) = model.declared_services().next().unwrap();
        let (service, mut declaration) = (name.clone(), Box::new(declaration.clone()));
        declaration.clusters.active = Some(active.to_owned());
        model.apply(Change::Service {
            service,
            declaration: Some(declaration),
        });
        settle(&mut model);
        assert_eq!(is_lost(&model, "10.1.1.4", &DeadNodes::default()), expected);
    }
}

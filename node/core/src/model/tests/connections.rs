//! Established connections during a failover.

use std::collections::HashSet;

use clustermesh_api::manifest::Failover;

use super::*;
use crate::health::reachability::{NodeName, Silence};

const VIP: &str = "172.20.0.1";
const EAST: (&str, &str) = ("east", "e2");
const WEST: (&str, &str) = ("west", "w1");

/// A cluster whose service has a backend on each of these two nodes.
fn declared(edit: impl FnOnce(&mut ServiceDeclaration)) -> Model {
    let mut changes = two_clusters();
    if let Some(Change::Service {
        declaration: Some(declaration),
        ..
    }) = changes.last_mut()
    {
        edit(declaration);
    }
    changes.push(slice("east", "web-e", &[("10.1.1.4", Ready)]));
    listed(changes, Tables::default())
}

fn headless(declaration: &mut ServiceDeclaration) {
    (declaration.addresses, declaration.is_headless) = (Vec::new(), true);
}

fn to_west(via: Via) -> Connection {
    Connection {
        via,
        backend: parse("10.2.0.4"),
        quiet_ms: None,
    }
}

fn by_vip() -> Connection {
    to_west(Via::Frontend(frontend(VIP)))
}

fn silence(model: &mut Model, nodes: &[(&str, &str)], seconds: u64) -> Silence {
    let names = nodes
        .iter()
        .map(|(cluster, node)| NodeName::new(cluster, node));
    model.set_dead_nodes(&names.clone().collect());
    settle(model);
    names.map(|name| (name, seconds)).collect()
}

fn uses(model: &Model, connection: Connection) -> HashSet<BackendUse> {
    let found = model
        .backend_uses(&[connection], &HashSet::new())
        .into_iter();
    found.map(|(_, used)| used).collect()
}

/// The first second of these nodes' silence in which the connection is reset.
fn reset_after(model: &mut Model, nodes: &[(&str, &str)], connection: Connection) -> Option<u64> {
    (0..100).find(|seconds| {
        let mut silence = silence(model, nodes, *seconds);
        model.overrule_probes(&mut silence, &[connection]);
        !model
            .due_resets(&uses(model, connection), &silence)
            .is_empty()
    })
}

#[test]
fn the_service_decides_when_a_connection_is_reset() {
    for (setting, expected) in [
        ("{}", Some(10)),
        (r#"{"resetConnections":true}"#, Some(0)),
        (r#"{"resetConnections":false}"#, None),
        (r#"{"resetAfterSeconds":45}"#, Some(45)),
    ] {
        let failover = Failover::from_annotation(setting).unwrap();
        let mut model = declared(|service| service.failover = failover);
        assert_eq!(
            reset_after(&mut model, &[EAST], by_vip()),
            None,
            "{setting}"
        );
        assert_eq!(
            reset_after(&mut model, &[WEST], by_vip()),
            expected,
            "{setting}"
        );
    }
}

#[test]
fn nothing_is_reset_until_the_client_has_somewhere_to_go() {
    for (mut model, connection) in [
        (declared(|_| ()), by_vip()),
        (declared(|_| ()), to_west(Via::Balancer(8080))),
        (declared(headless), to_west(Via::Address(8080))),
    ] {
        let silence = silence(&mut model, &[WEST, EAST], 600);
        let waiting = uses(&model, connection);
        assert_eq!(model.due_resets(&waiting, &silence).len(), 0);
        // The dead pods are replaced.
        model.apply(slice("west", "web-w", &[]));
        model.apply(slice("east", "web-e", &[("10.1.0.4", Ready)]));
        settle(&mut model);
        assert_eq!(model.due_resets(&waiting, &silence).len(), 1);
        assert_eq!(model.backend_uses(&[connection], &waiting).len(), 1);
    }
}

#[test]
fn requests_wait_for_a_backend_whose_connections_outlast_the_default_time() {
    for (setting, dead, expected) in [
        ("{}", &[WEST][..], &[][..]),
        ("{}", &[WEST, EAST], &["10.1.1.4", "10.2.0.4"]),
        (r#"{"resetConnections":true}"#, &[WEST], &[]),
        (r#"{"resetAfterSeconds":45}"#, &[WEST], &["10.2.0.4"]),
        (r#"{"resetConnections":false}"#, &[WEST], &["10.2.0.4"]),
        (r#"{"resetConnections":false}"#, &[], &[]),
    ] {
        let failover = Failover::from_annotation(setting).unwrap();
        let mut model = declared(|service| service.failover = failover);
        let mut known = HashSet::new();
        let mut spared = |model: &Model| {
            Vec::from_iter(
                model
                    .spared_backends(&mut known)
                    .iter()
                    .map(ToString::to_string),
            )
        };
        silence(&mut model, dead, 0);
        assert_eq!(spared(&model), expected, "{setting} {dead:?}");
        model.apply(slice("west", "web-w", &[]));
        settle(&mut model);
        assert_eq!(spared(&model), expected, "{setting} without the pod");
    }
}

#[test]
fn a_connection_to_a_pods_address_counts_only_at_the_ports_of_a_headless_service() {
    let reset = |mut model, port| reset_after(&mut model, &[WEST], to_west(Via::Address(port)));
    assert_eq!(reset(declared(|_| ()), 8080), None);
    assert_eq!(reset(declared(headless), 8080), Some(10));
    assert_eq!(reset(declared(headless), 22), None);
}

#[test]
fn the_choice_of_a_sidecar_counts_only_while_its_node_is_dead() {
    let mut model = declared(|_| ());
    for (port, expected) in [(8080, Some(10)), (15_008, Some(10)), (22, None)] {
        let connection = to_west(Via::Sidecar(port));
        assert_eq!(reset_after(&mut model, &[WEST], connection), expected);
        silence(&mut model, &[], 0);
        assert_eq!(uses(&model, connection).len(), 0);
    }
}

#[test]
fn the_default_of_a_second_service_does_not_overrule_a_setting() {
    let mut model = declared(|service| service.failover.reset_after_seconds = Some(45));
    model.apply(named_service("second", "172.20.0.2", Affinity::None));
    for (cluster, backend) in [("east", "10.1.1.4"), ("west", "10.2.0.4")] {
        let mut change = slice(cluster, "second", &[(backend, Ready)]);
        if let Change::Slice {
            slice: Some(slice), ..
        } = &mut change
        {
            slice.service.name = "second".into();
        }
        model.apply(change);
    }
    let by_second = to_west(Via::Frontend(frontend("172.20.0.2")));
    assert_eq!(reset_after(&mut model, &[WEST], by_second), Some(10));
    assert_eq!(
        reset_after(&mut model, &[WEST], to_west(Via::Balancer(8080))),
        Some(45)
    );
}

#[test]
fn a_node_that_answers_connections_but_no_probes_keeps_them() {
    let quiet = |ms| Connection {
        quiet_ms: Some(ms),
        ..by_vip()
    };
    let mut model = declared(|_| ());
    assert_eq!(reset_after(&mut model, &[WEST], quiet(9_999)), None);
    assert_eq!(reset_after(&mut model, &[WEST], quiet(10_000)), Some(10));
}

#[test]
fn connections_on_the_standby_are_displaced_once_the_first_cluster_is_back() {
    let displaced = |model: &mut Model, dead: &[(&str, &str)]| {
        silence(model, dead, 0);
        let found = model.displaced(&uses(model, by_vip())).into_iter();
        Vec::from_iter(found.map(|(service, cluster)| format!("{service} {cluster}")))
    };
    let mut ordered =
        declared(|service| service.clusters.order = vec!["east".into(), "west".into()]);
    assert_eq!(displaced(&mut ordered, &[EAST]), [""; 0]);
    assert_eq!(displaced(&mut ordered, &[]), ["shop/web west"]);
    let mut local = declared(|service| service.affinity = Affinity::Local);
    assert_eq!(displaced(&mut local, &[]), [""; 0]);
}

fn west_is_active(declaration: &mut ServiceDeclaration) {
    declaration.clusters.active = Some("west".into());
}

#[test]
fn no_failure_gives_a_passive_cluster_connections() {
    let mut model = declared(west_is_active);
    // The VIP is also kube-proxy's.
    model.set_service_ranges(&[]);
    model.apply(super::ordering("east", 1, &["west"]));
    model.set_drilled_nodes([NodeName::new("west", "w1")].into_iter().collect());
    for dead in [&[][..], &[WEST]] {
        silence(&mut model, dead, 0);
        assert_eq!(backends(&model, VIP), ["10.2.0.4"]);
        assert_eq!(model.actual().frontends.len(), 1, "it has a standby list");
    }
    model.apply(slice("west", "web-w", &[]));
    settle(&mut model);
    assert_eq!(model.actual().list_of(&frontend(VIP)).unwrap().1.len(), 0);
}

#[test]
fn passive_pods_keep_only_their_own_names() {
    let mut model = declared(|service| {
        headless(service);
        west_is_active(service);
    });
    silence(&mut model, &[WEST], 0);
    assert_eq!(model.services_on_dead_nodes().count(), 1);
    let (name, declaration) = model.declared_services().next().unwrap();
    let named = model.named_backends(name, declaration);
    let chosen = named
        .iter()
        .map(|backend| (&*backend.cluster, backend.is_chosen));
    assert_eq!(Vec::from_iter(chosen), [("east", false), ("west", true)]);
}

/// The drain time of the departure that resets the connection, while these nodes are dead.
fn departs(model: &mut Model, dead: &[(&str, &str)], connection: Connection) -> Option<u32> {
    silence(model, dead, 0);
    let (departures, seconds): (Vec<_>, Vec<_>) = model.departures().into_iter().unzip();
    let mut found = model
        .departing(&departures, &[connection])
        .into_iter()
        .zip(seconds);
    found.find_map(|(indexes, seconds)| indexes.contains(&0).then_some(seconds))
}

#[test]
fn connections_leave_a_passive_cluster_at_once_and_others_only_for_a_better_one() {
    for (clusters, drain_seconds, dead, expected) in [
        (r#"{"active":"east"}"#, Some(30), &[EAST][..], Some(0)),
        (r#"{"active":"west"}"#, None, &[WEST], None),
        (r#"{"order":["east"]}"#, Some(30), &[], Some(30)),
        (r#"{"order":["east"]}"#, None, &[], None),
        (r#"{"order":["east"]}"#, Some(30), &[EAST], None),
        (r#"{"order":["east"],"minReady":2}"#, Some(30), &[], None),
        (r#"{"order":["west"]}"#, Some(30), &[WEST], None),
        ("{}", Some(30), &[WEST], None),
    ] {
        for via in [by_vip().via, Via::Balancer(8080), Via::Address(8080)] {
            let mut model = declared(|service| {
                service.clusters = serde_json::from_str(clusters).unwrap();
                service.failover.drain_seconds = drain_seconds;
                if matches!(via, Via::Address(_)) {
                    headless(service);
                }
            });
            assert_eq!(
                departs(&mut model, dead, to_west(via)),
                expected,
                "{clusters} {dead:?} {via:?}"
            );
        }
    }
}

#[test]
fn an_evacuation_resets_on_request_unless_the_service_forbids_it_or_has_no_other_backend() {
    for (ordered, failover, dead, expected) in [
        (None, "{}", &[][..], None),
        (Some(60), "{}", &[], Some(60)),
        (Some(60), "{}", &[EAST], None),
        (Some(60), r#"{"resetConnections":false}"#, &[], None),
        (None, r#"{"drainSeconds":5}"#, &[], Some(5)),
    ] {
        let mut model =
            declared(|service| service.failover = Failover::from_annotation(failover).unwrap());
        let mut order = super::ordering("west", 2, &["west"]);
        if let Change::Cluster { evacuates, .. } = &mut order {
            evacuates[0].drain_seconds = ordered;
        }
        model.apply(order);
        assert_eq!(
            departs(&mut model, dead, by_vip()),
            expected,
            "{ordered:?} {failover}"
        );
    }
}

#[test]
fn deleting_a_dead_node_ends_the_wait_of_its_connections() {
    let mut model = declared(|_| ());
    let silent = silence(&mut model, &[WEST], 2);
    let waiting = uses(&model, by_vip());
    assert_eq!(model.due_resets(&waiting, &silent).len(), 0);
    model.apply(Change::Node {
        cluster: cluster("west"),
        name: "w1".into(),
        node: None,
    });
    let silent = silence(&mut model, &[], 0);
    assert_eq!(model.due_resets(&waiting, &silent).len(), 1);
}

#[test]
fn a_backend_on_the_clients_own_node_counts_for_its_cluster() {
    let to_own_node = Connection {
        backend: parse("10.1.0.4"),
        ..by_vip()
    };
    for (first, connection) in [("east", by_vip()), ("west", to_own_node)] {
        let mut model = declared(|service| {
            service.clusters.order = vec![first.into()];
            service.failover.drain_seconds = Some(30);
        });
        let mut own_node = node("east", "e1", "192.0.2.1", "10.1.0.1");
        if let Change::Node {
            node: Some(record), ..
        } = &mut own_node
        {
            record.pod_cidrs = vec!["10.1.0.0/24".parse().unwrap()];
        }
        model.apply(own_node);
        model.apply(slice("east", "web-e", &[("10.1.0.4", Ready)]));
        assert_eq!(departs(&mut model, &[], connection), Some(30), "{first}");
        assert_eq!(
            model.displaced(&uses(&model, connection)).len(),
            1,
            "{first}"
        );
    }
}

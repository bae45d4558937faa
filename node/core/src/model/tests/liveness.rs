//! Dead nodes and the backends on them.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use clustermesh_ebpf_abi::{FRONTEND_RETRIES, FRONTEND_STANDBY};

use super::*;
use crate::health::reachability::{DeadNodes, NodeName};

const VIP: &str = "172.20.0.1";

fn dead(names: &[(&str, &str)]) -> DeadNodes {
    let names = names.iter().map(|(cluster, node)| NodeName {
        cluster: (*cluster).into(),
        node: (*node).into(),
    });
    names.collect()
}

#[test]
fn only_pods_can_answer_for_their_node_also_while_it_is_dead() {
    let mut records = two_clusters();
    records.push(slice("west", "web-host", &[("192.0.2.21", Ready)]));
    let mut model = listed(records, Tables::default());
    model.set_dead_nodes(&dead(&[("west", "w1")]));
    settle(&mut model);
    let found = model.backends_by_node();
    let addresses = found[&NodeName::new("west", "w1")]
        .iter()
        .map(|backend| backend.ip().to_string());
    assert_eq!(Vec::from_iter(addresses), ["10.2.0.4"]);
}

#[test]
fn backends_of_a_dead_node_leave_the_list_and_come_back() {
    let mut model = listed(two_clusters(), Tables::default());
    settle(&mut model);
    model.set_dead_nodes(&dead(&[("west", "w1")]));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.0.4", "10.1.1.4"]);
    // A node of the own cluster, too. Backends on this node always live.
    model.set_dead_nodes(&dead(&[("west", "w1"), ("east", "e2"), ("east", "e1")]));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.0.4"]);
    assert_eq!(model.services_on_dead_nodes().count(), 0);
    model.set_dead_nodes(&dead(&[]));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.0.4", "10.1.1.4", "10.2.0.4"]);
}

#[test]
fn affinity_local_counts_only_backends_on_living_nodes() {
    let mut changes = two_clusters();
    changes.push(slice("east", "web-e", &[("10.1.1.4", Ready)]));
    changes.push(service(VIP, Affinity::Local));
    let mut model = listed(changes, Tables::default());
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.1.4"]);
    model.set_dead_nodes(&dead(&[("east", "e2")]));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.2.0.4"]);
    // All are dead: the probes are not believed, and status can say so.
    model.set_dead_nodes(&dead(&[("east", "e2"), ("west", "w1")]));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.1.4"]);
    let names: Vec<_> = model.services_on_dead_nodes().collect();
    assert_eq!(names[0].to_string(), "shop/web");
    // Readiness always counts.
    model.apply(slice("east", "web-e", &[("10.1.1.4", Unusable)]));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.2.0.4"]);
}

#[test]
fn a_backend_that_refuses_leaves_as_long_as_others_serve() {
    let mut model = listed(two_clusters(), Tables::default());
    settle(&mut model);
    let all = backends(&model, VIP);
    assert_eq!(all, ["10.1.0.4", "10.1.1.4", "10.2.0.4"]);
    let at = |hosts: &[&str], port| -> BTreeSet<SocketAddr> {
        let hosts = hosts.iter();
        hosts.map(|host| (parse(host), port).into()).collect()
    };
    let port = 8080;
    let suspects = at(&["10.2.0.4", "10.2.0.5"], port);
    assert_eq!(model.serving_among(&suspects), at(&["10.2.0.4"], port));
    assert!(model.set_refusing(&at(&["10.2.0.4", "10.1.1.4"], port)));
    assert!(!model.set_refusing(&at(&["10.2.0.4", "10.1.1.4"], port)));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.0.4"]);
    // Another port of the same pod says nothing of this one.
    model.set_refusing(&at(&["10.2.0.4"], port + 1));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), all);
    model.set_refusing(&at(&["10.1.0.4", "10.1.1.4", "10.2.0.4"], port));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), all, "nobody else is there");
}

#[test]
fn a_refused_syn_is_retried_only_while_another_backend_may_accept_it() {
    let mut changes = two_clusters();
    changes.push(slice("east", "web-e", &[("10.1.1.4", Ready)]));
    changes.push(service(VIP, Affinity::Local));
    let mut model = listed(changes, Tables::default());
    let standby = FrontendKey {
        reserved: FRONTEND_STANDBY,
        ..frontend(VIP)
    };
    let mut with_refusing = |hosts: &[&str]| {
        model.set_refusing(
            &hosts
                .iter()
                .map(|host| (parse(host), 8080).into())
                .collect(),
        );
        settle(&mut model);
        let standbys = model.actual().backends_of(&standby).iter();
        let standbys = Vec::from_iter(standbys.map(|of| (ip(&of.address), of.frontend_tag)));
        (model.actual().frontends[&frontend(VIP)].flags, standbys)
    };
    let west = vec![(parse("10.2.0.4"), standby.tag())];
    assert_eq!(with_refusing(&[]), (FRONTEND_RETRIES, west));
    for hosts in [&["10.2.0.4"][..], &["10.1.1.4"], &["10.1.1.4", "10.2.0.4"]] {
        assert_eq!(with_refusing(hosts), (0, vec![]), "{hosts:?}");
    }
}

#[test]
fn ejected_backends_leave_within_the_cap_and_stay_watched() {
    let mut changes = two_clusters();
    let mut asking = service(VIP, Affinity::None);
    if let Change::Service {
        declaration: Some(declaration),
        ..
    } = &mut asking
    {
        declaration.failover.outlier_detection = Some(Default::default());
    }
    changes.push(asking);
    let mut model = listed(changes, Tables::default());
    let ejected = [(frontend(VIP), [(parse("10.2.0.4"), 8080).into()].into())];
    assert!(model.set_ejected(ejected.clone().into()) && !model.set_ejected(ejected.into()));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.0.4", "10.1.1.4"]);
    assert_eq!(model.watched_frontends()[&frontend(VIP)].backends.len(), 3);
    model.apply(slice("east", "web-e", &[]));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.2.0.4"], "the last one");
    model.apply(slice("east", "web-e", &[("10.1.0.4", Ready)]));
    model.apply(service(VIP, Affinity::None));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.0.4", "10.2.0.4"]);
    assert!(model.watched_frontends().is_empty());
}

#[test]
fn a_service_whose_outlier_detection_measures_nothing_is_named() {
    for (is_on, is_headless, is_reduced, protocol, expected) in [
        (true, false, false, 6, None),
        (false, true, true, 17, None),
        (true, true, false, 6, Some("headless")),
        (true, false, true, 6, Some("reduced mode")),
        (true, false, false, 17, Some("no TCP port")),
    ] {
        let mut web = service(VIP, Affinity::None);
        let Change::Service {
            declaration: Some(declaration),
            ..
        } = &mut web
        else {
            panic!("no Service")
        };
        declaration.failover.outlier_detection = is_on.then(Default::default);
        declaration.is_headless = is_headless;
        declaration.ports[0].protocol = protocol;
        let mut model = listed(vec![web], Tables::default());
        if is_reduced {
            model.set_reduced();
        }
        let found = Vec::from_iter(model.unwatched_services());
        assert_eq!(found.len(), usize::from(expected.is_some()), "{found:?}");
        for ((name, reason), expected) in found.into_iter().zip(expected) {
            assert!(
                &*name.name == "web" && reason.contains(expected),
                "{reason}"
            );
        }
    }
}

#[test]
fn ejected_backends_count_as_not_ready_for_the_preference() {
    for (ejected, min_ready, expected) in [
        (&["10.1.0.4"][..], 0, &["10.1.1.4"][..]),
        (&["10.1.0.4"], 2, &["10.1.1.4", "10.2.0.4"]),
        (&["10.1.0.4", "10.1.1.4"], 0, &["10.2.0.4"]),
    ] {
        let (mut changes, mut asking) = (two_clusters(), service(VIP, Affinity::Local));
        let Change::Service {
            service: name,
            declaration: Some(declaration),
        } = &mut asking
        else {
            panic!("no Service")
        };
        declaration.failover.outlier_detection = Some(Default::default());
        declaration.clusters.min_ready = min_ready;
        let name = name.clone();
        changes.push(asking);
        let mut model = listed(changes, Tables::default());
        settle(&mut model);
        let socket = |host: &&str| SocketAddr::new(parse(host), 8080);
        assert_eq!(model.proxy_spares(&name, (80, 6)), [socket(&"10.2.0.4")]);
        let spill_over = |health, helpers| (min_ready > 0).then_some((health, helpers));
        assert_eq!(
            model.proxy_spill_over(&name, (80, 6)),
            spill_over(1_000, vec![])
        );
        model.set_ejected([(frontend(VIP), ejected.iter().map(socket).collect())].into());
        settle(&mut model);
        assert_eq!(
            model.proxy_spill_over(&name, (80, 6)),
            spill_over(500, vec![socket(&"10.2.0.4")])
        );
        let mut used = backends(&model, VIP);
        used.dedup();
        assert_eq!(used, expected);
        model.set_dead_nodes(&dead(&[("west", "w1")]));
        settle(&mut model);
        assert_eq!(
            backends(&model, VIP),
            ["10.1.1.4"],
            "without spares, the cap holds"
        );
    }
}

#[test]
fn a_listing_and_a_new_record_of_the_node_change_nothing_about_its_death() {
    let mut model = listed(two_clusters(), Tables::default());
    settle(&mut model);
    model.set_dead_nodes(&dead(&[("west", "w1")]));
    settle(&mut model);
    model.begin_listing();
    let mut model = list(model, two_clusters());
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.0.4", "10.1.1.4"]);
    model.apply(node("west", "w1", "192.0.2.99", "10.2.0.1"));
    model.apply(pod("west", "10.2.0.4", WEST_ID << 16 | 300, "192.0.2.99"));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.0.4", "10.1.1.4"]);
    model.set_dead_nodes(&dead(&[]));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.0.4", "10.1.1.4", "10.2.0.4"]);
}

#[test]
fn nodes_with_backends_of_declared_services_are_needed() {
    let mut changes = two_clusters();
    changes.push(node("west", "w2", "192.0.2.22", "10.2.1.1"));
    let model = listed(changes, Tables::default());
    let mut targets = model.reachability_targets();
    targets.sort_by(|a, b| a.name.cmp(&b.name));
    let seen: Vec<_> = targets
        .iter()
        .map(|target| (&*target.name.node, target.is_needed))
        .collect();
    assert_eq!(seen, [("e2", true), ("w1", true), ("w2", false)]);
    assert_eq!(targets[0].address, parse("10.1.1.1"));
}

#[test]
fn a_drill_moves_a_service_only_while_a_living_backend_takes_over() {
    let mut changes = two_clusters();
    changes.push(slice("east", "web-e", &[("10.1.1.4", Ready)]));
    let mut model = listed(changes, Tables::default());
    settle(&mut model);
    let usage = |model: &Model| {
        let usage = model.usage_of(&"west".into(), model.actual());
        (usage.services.len(), usage.is_failing_over)
    };
    assert_eq!(usage(&model), (1, true));
    // Node names repeat in other clusters.
    model.set_drilled_nodes(dead(&[("west", "w1"), ("west", "e2")]));
    assert_eq!(usage(&model), (1, true), "the maps have not followed");
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.1.1.4"]);
    assert_eq!(usage(&model), (0, false));
    assert!(!model.is_on_dead_node(parse("10.2.0.4")));
    model.set_dead_nodes(&dead(&[("east", "e2")]));
    settle(&mut model);
    assert_eq!(backends(&model, VIP), ["10.2.0.4"]);
    assert_eq!(usage(&model), (1, false));
    assert_eq!(model.services_on_dead_nodes().count(), 0);
}

#[test]
fn a_drill_starts_once_on_its_nodes_and_never_from_a_listing() {
    let drill = |node: &str| {
        let json = serde_json::json!({"apiVersion": "clustermesh.io/v1", "kind": "Drill", "metadata": {"name": "west"},
            "spec": {"nodes": [node], "durationSeconds": 5}, "status": {}});
        Change::Drill {
            cluster: "west".into(),
            record: serde_json::from_value(json).unwrap(),
        }
    };
    let mut model = listed(vec![drill("e1")], Tables::default());
    assert!(model.drill().is_some() && model.new_drill().is_none());
    model.apply(drill("e2"));
    assert!(model.drill().is_none() && model.new_drill().is_none());
    model.apply(drill("e1"));
    model.observe(Observation::DrillStarted(
        model.new_drill().unwrap().clone(),
    ));
    assert!(model.new_drill().is_none());
    model.begin_listing();
    model.end_listing();
    assert!(model.drill().is_none());
}

//! Backends of the other family.

use std::net::SocketAddr;

use clustermesh_ebpf_abi::{FRONTEND_RETRIES, FRONTEND_STANDBY, FrontendKey};

use super::*;
use crate::connector::CONNECTOR_LABEL;
use crate::nat64::{Prefix, alias_candidates};

const V4_VIP: &str = "172.20.0.1";
const V6_VIP: &str = "fd60::1";
const WEST: &str = "fd0c:2::4";

/// East has a dual-stack backend, and west one with IPv6 only.
fn model(is_on: bool, is_asked: bool) -> Model {
    let mut model = model_of(Tables::default());
    if is_on {
        model.set_nat64(Prefix::default());
    }
    let mut changes = two_clusters();
    let mut web = service(V4_VIP, Affinity::None);
    if let Change::Service {
        declaration: Some(declaration),
        ..
    } = &mut web
    {
        declaration.addresses.push(parse(V6_VIP));
        declaration.translates = is_asked;
    }
    changes.extend([
        web,
        east(Ready),
        pod("west", WEST, WEST_ID << 16 | 300, "192.0.2.21"),
        slice("west", "web-w", &[(WEST, Ready)]),
    ]);
    let mut model = list(model, changes);
    settle(&mut model);
    model
}

fn east(of_v6: Condition) -> Change {
    slice(
        "east",
        "web-e",
        &[("10.1.0.4", Ready), ("fd0c:1::4", of_v6)],
    )
}

#[test]
fn both_the_node_and_the_service_must_ask_for_translation() {
    for (is_on, is_asked) in [(false, true), (true, false)] {
        assert_eq!(backends(&model(is_on, is_asked), V4_VIP), ["10.1.0.4"]);
    }
}

#[test]
fn a_cluster_without_a_ready_backend_of_the_family_gives_those_of_the_other() {
    let mut model = model(true, true);
    let alias = alias_candidates(WEST.parse().unwrap()).next().unwrap();
    assert_eq!(backends(&model, V4_VIP), ["10.1.0.4", &alias.to_string()]);
    assert_eq!(backends(&model, V6_VIP), ["fd0c:1::4", WEST]);
    assert_eq!(model.aliases_in_use(), [alias].into());
    model.apply(east(Unusable));
    model.apply(slice("west", "web-w", &[]));
    settle(&mut model);
    assert_eq!(backends(&model, V6_VIP), ["64:ff9b:1::a01:4"]);
    assert!(model.aliases_in_use().is_empty());
}

#[test]
fn an_ipv6_frontend_refuses_the_export_of_connectors() {
    let mut model = model(true, true);
    let mut connector = node("west", "c1", "192.0.2.23", "10.2.3.1");
    if let Change::Node {
        node: Some(record), ..
    } = &mut connector
    {
        record.labels = [(CONNECTOR_LABEL.to_owned(), "true".to_owned())]
            .into_iter()
            .collect();
    }
    model.apply(connector);
    model.apply(pod("west", "10.2.3.1", WEST_ID << 16 | 301, "192.0.2.23"));
    model.apply(slice("west", "web-w", &[("10.2.3.1", Ready)]));
    settle(&mut model);
    assert_eq!(backends(&model, V4_VIP), ["10.1.0.4", "10.2.3.1"]);
    assert_eq!(backends(&model, V6_VIP), ["fd0c:1::4"]);
    for now_ms in [0, 60_000] {
        model.refused().pass_time(now_ms);
    }
    let refused = model.refused().take_newest();
    let [refusal] = refused.as_slice() else {
        panic!("{refused:?}");
    };
    assert!(refusal.detail.contains("cluster west, whose connectors"));
}

#[test]
fn a_sweep_forgets_unused_aliases_and_a_mesh_without_any_copies_nothing() {
    let west = |health: Option<&str>| Change::Node {
        cluster: cluster("west"),
        name: "w2".into(),
        node: health.map(|health| {
            Box::new(NodeRecord {
                underlay: vec![parse("192.0.2.22")],
                health: vec![parse(health)],
                ..NodeRecord::default()
            })
        }),
    };
    let mut model = model(true, false);
    let before = model.snapshot();
    model.apply(west(Some("10.2.1.2")));
    model.observe(Observation::AliasesSwept);
    assert!(std::ptr::eq(
        model.translated().unwrap(),
        before.translated().unwrap()
    ));
    for health in [Some("fd0c:2:1::2"), None] {
        model.apply(west(health));
        model.observe(Observation::AliasesSwept);
        assert_eq!(model.translated().unwrap().has_aliases(), health.is_some());
    }
}

#[test]
fn an_anycast_address_is_served_by_translated_backends() {
    let name = model(true, true)
        .declared_services()
        .next()
        .unwrap()
        .0
        .clone();
    for (is_on, expected) in [(true, (true, true)), (false, (true, false))] {
        assert_eq!(model(is_on, true).has_ready(&name, true), Some(expected));
    }
    let mut model = model(true, true);
    model.apply(slice("east", "web-e", &[("2001:db8::1", Ready)]));
    assert_eq!(model.has_ready(&name, true), Some((false, true)));
}

#[test]
fn a_translated_backend_takes_moved_syns_also_as_a_standby() {
    let mut model = model(true, true);
    let key = frontend(V4_VIP);
    assert_ne!(model.wanted().frontends[&key].flags & FRONTEND_RETRIES, 0);

    let mut web = service(V4_VIP, Affinity::Local);
    if let Change::Service {
        declaration: Some(declaration),
        ..
    } = &mut web
    {
        declaration.translates = true;
    }
    model.apply(web);
    settle(&mut model);
    let standby = FrontendKey {
        reserved: FRONTEND_STANDBY,
        ..key
    };
    let real = SocketAddr::new(parse(WEST), 80);
    let listed = model.listed_socket(&key, real);
    assert!(listed.is_ipv4() && model.real_socket(listed) == real);
    assert_eq!(
        crate::kernel::tables::ip(&model.wanted().backends_of(&standby)[0].address),
        listed.ip()
    );
}

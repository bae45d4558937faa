//! The nodes and devices that announce the addresses of Services.

use std::collections::BTreeSet;

use clustermesh_api::manifest::StoredLoadBalancerIp;
use serde_json::{Value, from_value, json};

use super::*;
use crate::announce::Announced;
use crate::announce::election::Election;
use crate::health::reachability::DeadNodes;

/// The nodes `e1` to `e3` in 192.0.2.0/24. Only `e2` is also in 198.51.100.0/24, which `e3` merely lists.
fn model() -> Model {
    model_of(|_| NodeRecord::default())
}

/// The same. `rest` gives the other fields of each node, by its number.
fn model_of(rest: impl Fn(u8) -> NodeRecord) -> Model {
    let mut changes = vec![config("east", 1), service("172.20.0.1", Affinity::None)];
    for n in 1..=3_u8 {
        let networks = ["192.0.2.0/24", "198.51.100.0/24"].map(|of| of.parse().unwrap());
        changes.push(Change::Node {
            cluster: cluster("east"),
            name: format!("e{n}").into(),
            node: Some(Box::new(NodeRecord {
                underlay: vec![[192, 0, 2, n].into()],
                other_addresses: Vec::from_iter((n == 2).then(|| parse("198.51.100.2"))),
                node_networks: networks[..usize::from(n.min(2))].to_vec(),
                pod_cidrs: vec![format!("10.1.{n}.0/24").parse().unwrap()],
                ..rest(n)
            })),
        });
    }
    listed(changes, Tables::default())
}

fn set_pool(model: &mut Model, spec: Value) {
    let pool = Some(from_value(spec).unwrap());
    model
        .announced
        .apply(Announced::Pool("lan".to_owned(), pool));
}

fn set_claim(model: &mut Model, spec: &Value, address: Option<IpAddr>) {
    set_named_claim(model, "web", spec, address);
}

fn set_named_claim(model: &mut Model, name: &str, spec: &Value, address: Option<IpAddr>) {
    let addresses = Value::from_iter(address.map(|ip| (ip.to_string(), "lan")));
    let claim = json!({"apiVersion": "clustermesh.io/v1", "kind": "LoadBalancerIP", "metadata": {"name": "web"},
        "spec": spec, "status": {"addresses": addresses}});
    let claim = StoredLoadBalancerIp::decode(claim.to_string().as_bytes()).unwrap();
    let name = ServiceName {
        namespace: "shop".into(),
        name: name.into(),
    };
    model
        .announced
        .apply(Announced::Claim(name, Some(Box::new(claim))));
}

/// The nodes that win some of 50 addresses of a network. Each address must have one winner.
fn winners(model: &mut Model, [a, b, c]: [u8; 3]) -> Vec<&'static str> {
    let mut winners = BTreeSet::new();
    for host in 100..150_u8 {
        set_claim(model, &json!({}), Some([a, b, c, host].into()));
        let found = Vec::from_iter(["e1", "e2", "e3"].into_iter().filter(|name| {
            let mut election = Election::new("east", name, 300, 1);
            election.set(&model.vips(), &[], &DeadNodes::default(), 0);
            election.won().next().is_some()
        }));
        assert_eq!(found.len(), 1, "{found:?}");
        winners.extend(found);
    }
    Vec::from_iter(winners)
}

#[test]
fn a_node_in_the_network_of_an_address_wins_it() {
    let mut model = model();
    set_pool(&mut model, json!({}));
    for (network, expected) in [
        ([198, 51, 100], &["e2"][..]),
        ([192, 0, 2], &["e1", "e2", "e3"]),
        ([203, 0, 113], &["e1", "e2", "e3"]),
    ] {
        assert_eq!(winners(&mut model, network), expected, "{network:?}");
    }
}

#[test]
fn a_node_without_a_link_in_a_network_leaves_its_addresses_to_the_others_there() {
    let mut model = model_of(|n| NodeRecord {
        unlinked_networks: match n {
            1 => vec!["192.0.2.0/24".parse().unwrap()],
            2 => vec!["198.51.100.0/24".parse().unwrap()],
            _ => Vec::new(),
        },
        ..NodeRecord::default()
    });
    set_pool(&mut model, json!({}));
    assert_eq!(winners(&mut model, [192, 0, 2]), ["e2", "e3"]);
    assert_eq!(winners(&mut model, [203, 0, 113]), ["e1", "e2", "e3"]);
    // No other node is in that network. One that held these addresses would hide the fault.
    assert_eq!(winners(&mut model, [198, 51, 100]), ["e2"]);
}

#[test]
fn a_node_without_a_device_for_the_interfaces_leaves_the_addresses_to_those_with_one() {
    let lacking = [&["a", "c"][..], &["a", "b", "c"], &["c"]];
    let mut model = model_of(|n| NodeRecord {
        unmatched_interfaces: Vec::from_iter(
            lacking[usize::from(n - 1)].iter().map(ToString::to_string),
        ),
        ..NodeRecord::default()
    });
    for (interfaces, network, expected) in [
        (json!(["a"]), [203, 0, 113], &["e3"][..]),
        (json!(["a"]), [198, 51, 100], &["e3"]),
        (json!(["a", "b"]), [203, 0, 113], &["e1", "e3"]),
        (json!([]), [203, 0, 113], &["e1", "e2", "e3"]),
        // The winner reports that it cannot answer.
        (json!(["c"]), [203, 0, 113], &["e1", "e2", "e3"]),
    ] {
        set_pool(
            &mut model,
            json!({"l2Announcements": [{"interfaces": interfaces}]}),
        );
        assert_eq!(winners(&mut model, network), expected, "{interfaces}");
    }
}

#[test]
fn the_interfaces_of_a_node_are_those_of_all_announcements_that_select_it() {
    let mut model = model();
    set_claim(&mut model, &json!({}), Some(parse("192.0.2.240")));
    let on = |node: &str, interfaces: &[&str]| json!({"nodeSelector": {"matchLabels": {"kubernetes.io/hostname": node}}, "interfaces": interfaces});
    for (announcements, expected) in [
        ([on("e1", &["a"]), on("e2", &[])], &["a"][..]),
        ([on("e1", &["a"]), on("e1", &["b"])], &["a", "b"]),
        ([on("e1", &["a"]), on("e1", &[])], &[]),
    ] {
        set_pool(&mut model, json!({"l2Announcements": announcements}));
        assert_eq!(model.vips()[0].interfaces, expected);
    }
}

#[test]
fn an_external_ip_is_announced_only_on_request_and_never_if_it_has_an_owner() {
    let mut model = model();
    set_pool(&mut model, json!({}));
    let owned = [
        "192.0.2.3",
        "198.51.100.2",
        "10.1.2.9",
        "172.20.0.1",
        "192.0.2.240",
    ];
    let mut spec = json!({"externalIPs": ([&owned[..], &["192.0.2.99"]].concat())});
    for (announcements, count) in [(json!([]), 0), (json!([{}]), 3)] {
        spec["externalAnnouncements"] = announcements;
        set_claim(&mut model, &spec, Some(parse("192.0.2.240")));
        let vips = model.vips();
        let [pooled, external] = &vips[..] else {
            panic!("{vips:?}")
        };
        assert_eq!(external.address, parse("192.0.2.99"));
        assert_eq!((external.l2_nodes.len(), pooled.l2_nodes.len()), (count, 3));
    }
    for (kind, expected) in [
        ("ExternalIP", "192.0.2.99/32"),
        ("LoadBalancerIP", "192.0.2.240/32"),
    ] {
        let advertisement = from_value(json!({"type": kind})).unwrap();
        let vips = model.vips();
        let routes = vips
            .iter()
            .filter_map(|vip| crate::announce::bgp::prefix_of(&advertisement, vip));
        assert_eq!(Vec::from_iter(routes.map(|of| of.to_string())), [expected]);
    }
}

#[test]
fn a_service_that_no_announcement_selects_does_not_disturb_an_external_ip() {
    let mut model = model();
    let selected = json!({"externalIPs": ["192.0.2.99"], "externalAnnouncements": [{}]});
    let other =
        json!({"externalIPs": ["192.0.2.99"], "externalTrafficPolicy": "Local", "nodes": []});
    set_claim(&mut model, &selected, None);
    set_named_claim(&mut model, "other", &other, None);
    let vips = model.vips();
    let found = vips
        .iter()
        .map(|vip| (&*vip.service.name, vip.l2_nodes.len(), vip.nodes.len()));
    assert_eq!(Vec::from_iter(found), [("other", 0, 0), ("web", 3, 3)]);
}

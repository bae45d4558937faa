//! The hosts to which this node forwards, and those that it checks.

use clustermesh_api::manifest::{ExportedHost, ExportedPort, Protocol};

use super::*;
use crate::exported_hosts::Exports;
use crate::health::reachability::DeadNodes;

const HOST: &str = "192.0.2.100";

fn exporting(hosts: &[&str]) -> Change {
    let host = |(address, router_port): (&&str, u16)| ExportedHost {
        address: parse(address),
        ports: vec![ExportedPort {
            name: "http".to_owned(),
            protocol: Protocol::Tcp,
            port: 5_432,
            router_port,
        }],
        terminating: false,
    };
    let mut change = service("10.96.0.9", Affinity::None);
    if let Change::Service {
        declaration: Some(declaration),
        ..
    } = &mut change
    {
        declaration.exported_hosts = hosts.iter().zip(20_000..30_000).map(host).collect();
    }
    change
}

fn in_vpc(home: &str, number: u8, network: &str) -> Change {
    Change::Node {
        cluster: cluster(home),
        name: format!("e{number}").into(),
        node: Some(Box::new(NodeRecord {
            underlay: vec![[192, 0, 2, number].into()],
            routers: vec![[10, 1, number, 1].into()],
            pod_networks: vec![network.parse().unwrap()],
            is_chained: true,
            ..NodeRecord::default()
        })),
    }
}

fn decided(model: &Model) -> Exports {
    model.exports(&[parse("10.1.1.1")], &DeadNodes::default())
}

#[test]
fn a_host_in_the_own_pod_network_is_exported_while_no_pod_has_its_address() {
    let world = vec![
        config("east", 1),
        config("west", 2),
        in_vpc("east", 1, "192.0.2.0/24"),
        in_vpc("east", 2, "192.0.2.0/24"),
        in_vpc("west", 21, "198.51.100.0/24"),
        exporting(&[HOST, "192.0.2.2", "198.51.100.7"]),
    ];
    let mut model = listed(world, Tables::default());
    settle(&mut model);
    let identity = (1 << 16) + 300;
    for (change, is_news, is_exported) in [
        (
            pod("east", "192.0.2.101", identity, "192.0.2.2"),
            false,
            true,
        ),
        (pod("east", HOST, identity, "192.0.2.2"), true, false),
        (no_pod("east", HOST), true, true),
        // This node's pods are not in the ipcache.
        (pod("east", HOST, identity, "192.0.2.1"), true, false),
    ] {
        let before = decided(&model);
        model.apply(change);
        assert_eq!(model.have_pods_changed(&before), is_news);
        let hosts = decided(&model).forwarded.into_values();
        let expected = is_exported.then(|| parse(HOST));
        assert_eq!(
            Vec::from_iter(hosts.map(|host| host.ip())),
            Vec::from_iter(expected)
        );
    }
}

#[test]
fn the_nodes_share_the_checks_of_hosts() {
    let hosts = Vec::from_iter((100..140).map(|last| format!("198.51.100.{last}")));
    let hosts = Vec::from_iter(hosts.iter().map(String::as_str));
    for (nodes, is_shared) in [(1, false), (9, true)] {
        let mut world = vec![config("east", 1), exporting(&hosts)];
        world.extend((1..=nodes).map(|number| in_vpc("east", number, "192.0.2.0/24")));
        let checked = decided(&listed(world, Tables::default())).checked;
        assert_eq!(checked.len() < hosts.len(), is_shared);
    }
}

#[test]
fn a_number_in_a_rule_stands_for_one_port_of_a_peers_host() {
    let ports = [("http", 80, 8_080, 20_001), ("admin", 8_080, 9_090, 20_002)];
    let mut declared = service("10.96.0.9", Affinity::None);
    if let Change::Service {
        declaration: Some(declaration),
        ..
    } = &mut declared
    {
        declaration.ports = Vec::from(ports.map(|(name, port, target_port, _)| ServicePort {
            name: name.into(),
            protocol: 6,
            port,
            target_port,
        }));
    }
    let mut of_nodes = slice("west", "web.host", &[("10.2.0.1", Ready)]);
    if let Change::Slice {
        slice: Some(record),
        ..
    } = &mut of_nodes
    {
        record.group.is_by_nodes = true;
        record.group.ports = Vec::from(ports.map(|(name, _, _, port)| BackendPort {
            name: name.into(),
            protocol: 6,
            port,
        }));
    }
    let mut world = two_clusters();
    world.extend([declared, of_nodes]);
    let mut model = listed(world, Tables::default());
    settle(&mut model);
    let services = model.services.reached_by(&model.sources, |_, _| true);
    let known = services.into_values().next().unwrap();
    assert!(!known.addresses.contains(&parse("10.2.0.1")));
    let numbers = known.forwarded.keys().map(|port| port.declared);
    assert_eq!(Vec::from_iter(numbers), [[80, 8_080], [9_090, 9_090]]);
}

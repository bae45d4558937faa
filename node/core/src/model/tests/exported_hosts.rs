//! The hosts to which this node forwards, and those that it checks.

use clustermesh_api::manifest::{ExportedHost, ExportedPort, PolicyType, Protocol};
use clustermesh_api::records::CLUSTER_LABEL;
use clustermesh_ebpf_abi::{IDENTITY_REMOTE_NODE, of_peer};

use super::*;
use crate::exported_hosts::Exports;
use crate::health::reachability::DeadNodes;
use crate::policy::{Attempt, CiliumRules, Room, Subject};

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
    model.exports(&[parse("10.1.1.1")], &DeadNodes::default(), true)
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

fn identity(identity: u32, cluster: &str, app: &str) -> Change {
    let labels = [("app", app), (CLUSTER_LABEL, cluster)];
    let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
    Change::Identity {
        identity,
        subject: Some(Box::new(Subject::new("shop", labels))),
    }
}

fn policy(rule: &str) -> Change {
    Change::CiliumPolicy {
        policy: ServiceName {
            namespace: "shop".into(),
            name: "p".into(),
        },
        rules: Some(CiliumRules::from([serde_json::from_str(rule).unwrap()])),
    }
}

#[test]
fn a_port_is_open_to_those_whom_the_views_and_the_hosts_policies_admit() {
    let (web, batch) = (2 << 16 | 300, 2 << 16 | 301);
    let senders = [
        "198.51.100.30",
        "198.51.100.31",
        "198.51.100.32",
        "10.1.21.1",
        "10.1.2.1",
    ];
    let of_west = r#"{"app":"web","io.cilium.k8s.policy.cluster":"west"}"#;
    let allows_web = format!(
        r#""ingress":[{{"fromEndpoints":[{{"matchLabels":{of_west}}}],"toPorts":[{{"ports":[{{"port":"PORT"}}]}}]}}]"#
    );
    let denies_batch = r#""ingress":[{"fromEntities":["all"]}],"ingressDeny":[{"fromEndpoints":[{"matchLabels":{"app":"batch"}}]}]"#;
    // The pods web and batch, one without a record, the peer's node, and a node of this cluster.
    for (rules, is_hidden, admitted) in [
        (None, false, [true, true, true, true, false]),
        (None, true, [false; 5]),
        (Some(r#""ingress":[{}]"#.to_owned()), false, [false; 5]),
        (
            Some(allows_web.replace("PORT", "5432")),
            false,
            [true, false, false, false, false],
        ),
        (
            Some(allows_web.replace("PORT", "http")),
            false,
            [true, false, false, false, false],
        ),
        (Some(allows_web.replace("PORT", "20000")), false, [false; 5]),
        (Some(allows_web.replace("PORT", "5432")), true, [false; 5]),
        (
            Some(denies_batch.to_owned()),
            false,
            [true, false, false, true, false],
        ),
    ] {
        let mut service = exporting(&[HOST]);
        if let Change::Service {
            declaration: Some(declaration),
            ..
        } = &mut service
        {
            declaration
                .hidden_from
                .extend(is_hidden.then(|| "west".to_owned()));
        }
        let mut world = vec![
            config("east", 1),
            config("west", 2),
            in_vpc("east", 1, "192.0.2.0/28"),
            in_vpc("east", 2, "192.0.2.0/28"),
            in_vpc("west", 21, "198.51.100.0/24"),
            identity(web, "west", "web"),
            identity(batch, "west", "batch"),
            pod("west", senders[0], web, "192.0.2.21"),
            pod("west", senders[1], batch, "192.0.2.21"),
            service,
        ];
        world.extend(
            rules
                .iter()
                .map(|rules| policy(&format!(r#"{{"endpointSelector":{{}},{rules}}}"#))),
        );
        let mut model = listed(world, Tables::default());
        settle(&mut model);
        model.take_policies_changed();
        let exports = decided(&model);
        let found = senders.map(|sender| exports.admits(parse(sender), 20_000));
        assert_eq!(found, admitted, "{rules:?} {is_hidden}");
    }
}

#[test]
fn a_denial_of_a_peers_host_closes_its_port_of_that_peers_nodes() {
    let client = 1 << 16 | 300;
    for (denial, is_denied) in [
        (r#"{"toCIDR":["203.0.113.5/32"]}"#, true),
        (r#"{"toEntities":["world"]}"#, true),
        (r#"{"toPorts":[{"ports":[{"port":"5432"}]}]}"#, true),
        (r#"{"toCIDR":["203.0.113.6/32"]}"#, false),
        (
            r#"{"toCIDR":["203.0.113.5/32"],"toPorts":[{"ports":[{"port":"22"}]}]}"#,
            false,
        ),
    ] {
        let rule = format!(
            r#"{{"endpointSelector":{{}},"egress":[{{"toEntities":["all"]}}],"egressDeny":[{denial}]}}"#
        );
        let mut world = two_clusters();
        world.extend([identity(client, "east", "web"), policy(&rule)]);
        let mut model = listed(world, Tables::default());
        settle(&mut model);
        model.take_policies_changed();
        let mut of_nodes = slice("west", "web.host", &[("10.2.0.1", Ready)]);
        if let Change::Slice {
            slice: Some(record),
            ..
        } = &mut of_nodes
        {
            let host = r#"{"address":"203.0.113.5","ports":[{"name":"http","protocol":"TCP","port":5432,"routerPort":20001}]}"#;
            record.group.host = serde_json::from_str(host).unwrap();
        }
        model.apply(of_nodes);
        assert!(model.take_policies_changed());
        model.set_known_names(&Arc::default());
        let compiled = model
            .policies()
            .compile(&[client].into(), Room::OF_KERNEL, &HashMap::new());
        let passes = |other, port| {
            let attempt = Attempt {
                direction: PolicyType::Egress,
                own: client,
                other,
                protocol: 6,
                port,
            };
            compiled.tables.passes(&attempt, parse("10.2.0.1"))
        };
        assert_eq!(
            passes(of_peer(IDENTITY_REMOTE_NODE), 20_001),
            !is_denied,
            "{denial}"
        );
        assert!(
            passes(of_peer(IDENTITY_REMOTE_NODE), 20_002) && passes(IDENTITY_REMOTE_NODE, 20_001)
        );
    }
}

#[test]
fn a_denial_of_one_peers_host_leaves_another_peers_host_at_the_same_port() {
    let client = 1 << 16 | 300;
    let rule = r#"{"endpointSelector":{},"egress":[{"toEntities":["all"]}],"egressDeny":[{"toCIDR":["203.0.113.2/32"]}]}"#;
    let mut world = two_clusters();
    world.extend([identity(client, "east", "web"), policy(rule)]);
    world.push(node("north", "n1", "192.0.2.31", "10.3.0.1"));
    for (name, id) in [("west", 2), ("north", 3)] {
        let mut of_cluster = config(name, id);
        if let Change::Cluster { pod_ranges, .. } = &mut of_cluster {
            *pod_ranges = [format!("10.{id}.0.0/16").parse().unwrap()].into();
        }
        let mut of_nodes = slice(name, "web.host", &[(&format!("10.{id}.0.1"), Ready)]);
        if let Change::Slice {
            slice: Some(record),
            ..
        } = &mut of_nodes
        {
            let ports = r#"[{"name":"http","protocol":"TCP","port":5432,"routerPort":20001}]"#;
            let host = format!(r#"{{"address":"203.0.113.{id}","ports":{ports}}}"#);
            record.group.host = serde_json::from_str(&host).unwrap();
        }
        world.extend([of_cluster, of_nodes]);
    }
    let mut model = listed(world, Tables::default());
    settle(&mut model);
    model.set_known_names(&Arc::default());
    let compiled = model
        .policies()
        .compile(&[client].into(), Room::OF_KERNEL, &HashMap::new());
    let attempt = Attempt {
        direction: PolicyType::Egress,
        own: client,
        other: of_peer(IDENTITY_REMOTE_NODE),
        protocol: 6,
        port: 20_001,
    };
    let passes =
        ["10.2.0.1", "10.2.7.1", "10.3.0.1"].map(|to| compiled.tables.passes(&attempt, parse(to)));
    assert_eq!(passes, [false, false, true]);
}

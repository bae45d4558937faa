//! The traffic of other features that passes a host policy.

use std::collections::BTreeMap;

use clustermesh_api::manifest::{CiliumRule, StoredEgressGatewayPolicy};
use clustermesh_nftables::End::{Destination, Source};
use clustermesh_nftables::Protocol::{Tcp, Udp};
use clustermesh_nftables::{Ip, Rule, Set, TableId, tcp};
use serde_json::{from_value, json};

use super::*;
use crate::announce::Announced;
use crate::policy::{Host, HostMode, HostSets};

fn in_shop(name: &str) -> ServiceName {
    ServiceName {
        namespace: "shop".into(),
        name: name.into(),
    }
}

/// Whether a host policy that admits only the cluster accepts these packets: on ingress, and on egress.
fn accepts(model: &Model, packets: Rule) -> [bool; 2] {
    let cluster = json!(["cluster"]);
    let rule = json!({"nodeSelector": {}, "ingress": [{"fromEntities": cluster}], "egress": [{"toEntities": cluster}]});
    let rule: CiliumRule = from_value(rule).unwrap();
    let mut records = model.policies().clone();
    records.nodes = model.policy_nodes().into();
    records.cilium.insert(in_shop("hosts"), [rule].into());
    let table = records.host_rules(&Host {
        translated: &[],
        is_firewall: true,
        is_guarded: false,
        table: TableId::inet("host"),
        cluster: "east",
        node: "e1",
        pod_devices: "cm_*",
        pods: &[],
        named_pods: &BTreeMap::new(),
        udp_ports: &[],
        tcp_ports: &[],
        relay_port: None,
        server_ports: &[],
        dns_port: 53,
        own_traffic: &model.own_traffic("cm_*", true),
        mode: HostMode::Drop,
    });
    let table = format!("{table:?}");
    let (_, table) = table.split_once(r#""coming""#).unwrap();
    let (coming, going) = table.split_once(r#""going""#).unwrap();
    let [accept, default] =
        [packets.accept(), Rule::new().counter().drop()].map(|of| format!("{of:?}"));
    [coming, going].map(|chain| chain.split_once(&default).unwrap().0.contains(&accept))
}

fn declare(model: &mut Model, edit: impl FnOnce(&mut ServiceDeclaration)) {
    let mut web = service("172.20.0.1", Affinity::None);
    if let Change::Service {
        declaration: Some(declaration),
        ..
    } = &mut web
    {
        edit(declaration);
    }
    model.apply(web);
}

#[test]
fn bgp_and_bfd_pass_only_on_the_nodes_that_use_them() {
    let router = |end| Rule::new().address(end, parse("192.0.2.254"));
    let bfd = |end| router(end).ports(&[Udp], Destination, &[3_784, 4_784]);
    let elsewhere = json!({"matchLabels": {"kubernetes.io/hostname": "e2"}});
    for (mut spec, has_bgp, has_bfd) in [
        (json!({"bfd": {}, "nodeSelector": elsewhere}), false, false),
        (json!({}), true, false),
        (json!({"bfd": {}}), true, true),
    ] {
        let mut model = listed(two_clusters(), Tables::default());
        spec["address"] = json!("192.0.2.254");
        let neighbor = Some(from_value(spec).unwrap());
        model
            .announced
            .apply(Announced::Neighbor("tor".to_owned(), neighbor));
        let to_router = router(Destination).ports(&[Tcp], Destination, &[179]);
        let from_router = router(Source)
            .tcp_flags(tcp::SYN, 0)
            .ports(&[Tcp], Source, &[179]);
        assert_eq!(accepts(&model, to_router), [false, has_bgp]);
        assert_eq!(accepts(&model, from_router), [has_bgp, false]);
        assert_eq!(accepts(&model, bfd(Destination)), [false, has_bfd]);
        assert_eq!(accepts(&model, bfd(Source)), [has_bfd, false]);
    }
}

#[test]
fn a_health_check_node_port_is_open_while_a_service_has_it() {
    let mut model = listed(two_clusters(), Tables::default());
    for port in [Some(32_000), None] {
        declare(&mut model, |of| of.health_port = port);
        let checks = Rule::new().ports(&[Tcp], Destination, &[32_000]);
        assert_eq!(accepts(&model, checks), [port.is_some(), false]);
    }
}

#[test]
fn the_nodes_health_port_is_open_while_a_service_has_node_ports() {
    let mut model = listed(two_clusters(), Tables::default());
    let node_port = crate::records::NodePort {
        node_port: 30_080,
        port: 80,
        protocol: 6,
    };
    for node_ports in [vec![node_port], Vec::new()] {
        let is_open = !node_ports.is_empty();
        declare(&mut model, |declared| declared.node_ports = node_ports);
        let checks = Rule::new().ports(&[Tcp], Destination, &[10_256]);
        assert_eq!(accepts(&model, checks), [is_open, false]);
        let depends_on_agent = model.own_traffic("cm_*", false) != model.own_traffic("cm_*", true);
        assert_eq!(depends_on_agent, is_open);
    }
}

#[test]
fn only_a_gateway_of_an_egress_policy_may_send_its_checks() {
    let mut model = listed(two_clusters(), Tables::default());
    for (cluster, node, passes) in [
        ("east", "e1", true),
        ("east", "e2", false),
        ("west", "e1", false),
    ] {
        let policy = json!({"apiVersion": "clustermesh.io/v1", "kind": "EgressGatewayPolicy", "metadata": {"name": "out", "namespace": "shop"},
            "spec": {"podSelector": {}, "destinationCIDRs": ["203.0.113.0/24"], "gateways": [{"node": node}], "checks": ["203.0.113.7:443"]},
            "status": {"gateways": [{"cluster": cluster, "node": node}]}});
        let policy = StoredEgressGatewayPolicy::decode(policy.to_string().as_bytes()).unwrap();
        model.apply(Change::EgressPolicy {
            policy: in_shop("out"),
            record: Some(Arc::new(policy)),
        });
        let checks = Rule::new()
            .address(Destination, parse("203.0.113.7"))
            .ports(&[Tcp], Destination, &[443]);
        assert_eq!(accepts(&model, checks), [false, passes], "{cluster}/{node}");
    }
}

#[test]
fn node_ports_of_other_nodes_reach_this_host_by_a_set_that_follows_the_nodes() {
    let mut model = listed(two_clusters(), Tables::default());
    declare(&mut model, |of| {
        of.node_ports.push(crate::records::NodePort {
            node_port: 30_080,
            port: 80,
            protocol: 6,
        });
    });
    let clients = Rule::new()
        .iif("cm_*")
        .in_set(Source, Ip::V4, "health")
        .ports(&[Tcp], Destination, &[8_080]);
    assert_eq!(accepts(&model, clients.clone()), [false; 2]);
    assert!(!model.own_traffic("cm_*", true).needs_health);
    model.apply(slice("east", "web-e", &[("192.0.2.1", Ready)]));
    assert_eq!(accepts(&model, clients), [true, false]);

    let before = model.own_traffic("cm_*", true);
    // This node, another one, and a VM.
    for number in [1, 2, 3_u8] {
        model.apply(Change::Node {
            cluster: cluster("east"),
            name: format!("e{number}").into(),
            node: Some(Box::new(NodeRecord {
                underlay: vec![[192, 0, 2, number].into()],
                health: vec![[10, 1, number, 2].into()],
                machine_key: (number == 3).then(|| "key".into()),
                ..NodeRecord::default()
            })),
        });
    }
    assert!(before.needs_health && model.own_traffic("cm_*", true) == before);
    let (records, health) = (model.policies(), Some(model.health_addresses_since(None)));
    let expected = Set::addresses("health", Ip::V4, [parse("10.1.2.2")]);
    let sets = HostSets::new(records, "east", &[], [], health.clone()).sets();
    assert!(sets.contains(&expected), "{sets:?}");
    let mut without = HostSets::new(records, "east", &[], [], None);
    assert_eq!(without.follow(records, &[], Vec::new(), health), None);
}

#[test]
fn a_denial_that_the_clients_of_a_node_port_escape_is_named_with_its_remedy() {
    let (world, some) = (
        json!({"fromEntities": ["world"]}),
        json!({"fromCIDR": ["198.51.100.0/24"]}),
    );
    let one_family = json!({"fromCIDR": ["0.0.0.0/0", "2001:db8::/32"]});
    let other_port =
        json!({"fromCIDR": ["198.51.100.0/24"], "toPorts": [{"ports": [{"port": "22"}]}]});
    for (denial, is_local, remedy) in [
        (&world, false, None),
        (&some, false, Some("externalTrafficPolicy")),
        (&one_family, false, Some("externalTrafficPolicy")),
        (&other_port, false, None),
        (&some, true, None),
    ] {
        let mut model = listed(two_clusters(), Tables::default());
        declare(&mut model, |of| {
            of.external_addresses.push(parse("203.0.113.1"));
            of.is_external_traffic_local = is_local;
        });
        model.apply(slice("east", "web-e", &[("192.0.2.1", Ready)]));
        let rule: CiliumRule =
            from_value(json!({"nodeSelector": {}, "ingressDeny": [denial]})).unwrap();
        let nodes = model.policy_nodes().into();
        let records = &mut model.policies.records;
        records.nodes = nodes;
        records.cilium.insert(in_shop("hosts"), [rule].into());
        let warnings = model.denials_lost_by_snat();
        assert_eq!(
            warnings.len(),
            usize::from(remedy.is_some()),
            "{denial} {warnings:?}"
        );
        assert!(
            warnings
                .iter()
                .zip(remedy)
                .all(|(of, remedy)| of.contains(remedy)),
            "{warnings:?}"
        );
    }
}

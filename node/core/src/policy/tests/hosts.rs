//! A host is the same at each of its addresses.

use clustermesh_api::manifest::{CiliumRule, StoredManifest};
use clustermesh_ebpf_abi::{IDENTITY_HEALTH, IDENTITY_HOST, POLICED_HOST};

use super::*;
use crate::records::NodeRecord;

const POD: u32 = 300;
const VM: u32 = 301;
const PEER: u32 = 302;
const NODES: &str = "192.0.2.0/24";

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Host `n` has 192.0.2.n and 2001:db8::n on the underlay, and its pod CIDRs are 10.1.n.0/24 and fd0c:n::/64.
fn host(n: u8, is_its_own: bool) -> PolicyNode {
    let record = NodeRecord {
        underlay: vec![[192, 0, 2, n].into(), ip(&format!("2001:db8::{n}"))],
        routers: vec![[10, 1, n, 1].into(), ip(&format!("fd0c:{n}::1"))],
        health: vec![[10, 1, n, 2].into()],
        other_addresses: vec![[198, 51, 100, 10 + n].into()],
        ..NodeRecord::default()
    };
    PolicyNode::new("east", &format!("n{n}"), &record, false, |_| is_its_own)
}

/// Host 1 is the own node, 2 another one and 3 a VM. Somebody else has the addresses that 4 names.
fn records() -> PolicyRecords {
    let of = |app| subject("shop", &[("app", app)]);
    PolicyRecords {
        subjects: [(POD, of("web")), (VM, of("db")), (PEER, of("cache"))].into(),
        nodes: [
            host(1, true).into_local(),
            host(2, true),
            host(3, true).into_workload(VM),
            host(4, false),
        ]
        .into(),
        ..PolicyRecords::default()
    }
}

fn with_policy(rules: &str) -> PolicyRecords {
    let json = format!(r#"{{"podSelector":{{"matchLabels":{{"app":"web"}}}},{rules}}}"#);
    let mut records = records();
    records.policies.insert(name("shop/web"), spec(&json));
    records
}

fn add_cilium(records: &mut PolicyRecords, rules: &str) {
    let rule = format!(r#"{{"endpointSelector":{{"matchLabels":{{"app":"web"}}}},{rules}}}"#);
    let rule: CiliumRule = serde_json::from_str(&rule).unwrap();
    records.cilium.insert(name("shop/web"), [rule].into());
}

fn add_denial(records: &mut PolicyRecords, peer: &str) {
    let spec = format!(
        r#"{{"tier":"Admin","priority":1,"subject":{{"namespaces":{{}}}},"egress":[{{"action":"Deny","to":[{peer}]}}]}}"#
    );
    let spec = Arc::new(serde_json::from_str(&spec).unwrap());
    records.tiers.insert(name("/guard"), spec);
}

/// Compares the entries and the evaluation for `explain` with the expected verdicts.
#[track_caller]
fn check(records: &PolicyRecords, direction: PolicyType, cases: &[(u32, &str, bool)]) {
    let tables = records.compile(&[POD].into(), ROOM, &HashMap::new()).tables;
    for &(other, address, expected) in cases {
        let mut attempt = Attempt {
            direction,
            own: POD,
            other,
            protocol: 6,
            port: 22,
        };
        assert_eq!(tables.passes(&attempt, ip(address)), expected, "{address}");
        if other == IDENTITY_WORLD {
            attempt.other = records.further_identity(ip(address));
        }
        let evaluation = records.judge(&attempt, ip(address), true).unwrap();
        assert_eq!(evaluation.allows(22), expected, "{address}: {evaluation:?}");
    }
}

#[test]
fn a_range_with_the_underlay_address_admits_the_host_and_a_hole_does_not() {
    let from = |block: &str| {
        with_policy(&format!(
            r#""ingress":[{{"from":[{{"ipBlock":{block}}}]}}]"#
        ))
    };
    for (block, v4, v6) in [
        (r#"{"cidr":"192.0.2.0/24"}"#, true, false),
        (r#"{"cidr":"2001:db8::/64"}"#, false, true),
        (r#"{"cidr":"10.1.0.0/16"}"#, true, false),
        (
            r#"{"cidr":"0.0.0.0/0","except":["10.1.0.0/16"]}"#,
            true,
            false,
        ),
        (
            r#"{"cidr":"0.0.0.0/0","except":["192.0.2.0/24"]}"#,
            false,
            false,
        ),
        // A node's own word about further addresses grants nothing.
        (r#"{"cidr":"198.51.100.0/24"}"#, false, false),
    ] {
        let cases = [
            (IDENTITY_REMOTE_NODE, "10.1.2.1", v4),
            (IDENTITY_REMOTE_NODE, "fd0c:2::1", v6),
            (VM, "10.1.3.1", v4),
        ];
        check(&from(block), PolicyType::Ingress, &cases);
    }
    let others = [
        (PEER, "10.1.2.9", false),
        (IDENTITY_REMOTE_NODE, "10.1.4.1", false),
    ];
    check(
        &from(r#"{"cidr":"192.0.2.0/24"}"#),
        PolicyType::Ingress,
        &others,
    );
}

#[test]
fn a_rule_for_a_vm_holds_at_its_underlay_addresses() {
    let to_vm = r#""policyTypes":["Egress"],"egress":[{"to":[{"podSelector":{"matchLabels":{"app":"db"}}}]}]"#;
    let cases = |is_vm_open: bool| {
        [
            (IDENTITY_REMOTE_NODE, "192.0.2.3", is_vm_open),
            (IDENTITY_REMOTE_NODE, "2001:db8::3", is_vm_open),
            (IDENTITY_HEALTH, "10.1.3.2", false),
            (IDENTITY_REMOTE_NODE, "192.0.2.2", !is_vm_open),
        ]
    };
    check(&with_policy(to_vm), PolicyType::Egress, &cases(true));
    let mut denied = records();
    let rules = r#""egress":[{"toEntities":["all"]}],"egressDeny":[{"toEndpoints":[{"matchLabels":{"app":"db"}}]}]"#;
    add_cilium(&mut denied, rules);
    check(&denied, PolicyType::Egress, &cases(false));
    // In a tier, the denial costs those whom a namespace allows nothing.
    let mut denied = records();
    add_cilium(
        &mut denied,
        r#""egress":[{"toEntities":["remote-node","health"]}]"#,
    );
    add_denial(
        &mut denied,
        r#"{"pods":{"podSelector":{"matchLabels":{"app":"db"}}}}"#,
    );
    check(&denied, PolicyType::Egress, &cases(false));
}

#[test]
fn a_denial_of_nodes_covers_all_their_addresses_and_nobody_else() {
    let to_pods = r#""policyTypes":["Egress"],"egress":[{"to":[{"podSelector":{}}]}]"#;
    for peer in [r#"{"nodes":{}}"#, &format!(r#"{{"networks":["{NODES}"]}}"#)] {
        for (mut records, is_open) in [(records(), true), (with_policy(to_pods), false)] {
            add_denial(&mut records, peer);
            let cases = [
                (IDENTITY_REMOTE_NODE, "192.0.2.2", false),
                (IDENTITY_REMOTE_NODE, "2001:db8::2", false),
                (IDENTITY_REMOTE_NODE, "10.1.2.1", false),
                (IDENTITY_HEALTH, "10.1.2.2", false),
                (IDENTITY_WORLD, "198.51.100.12", false),
                (IDENTITY_HOST, "192.0.2.1", false),
                (IDENTITY_HOST, "fd0c:1::1", false),
                (IDENTITY_WORLD, "198.51.100.11", false),
                (PEER, "10.1.2.9", true),
                (IDENTITY_WORLD, "198.51.100.14", is_open),
            ];
            check(&records, PolicyType::Egress, &cases);
        }
    }
}

#[test]
fn the_own_node_is_closed_by_a_denial_or_where_policies_are_for_it() {
    let closed = || with_policy(r#""policyTypes":["Egress"]"#);
    let own = |records: &PolicyRecords, expected| {
        let cases = ["192.0.2.1", "10.1.1.1"].map(|at| (IDENTITY_HOST, at, expected));
        check(records, PolicyType::Egress, &cases);
    };
    let mut records = closed();
    own(&records, true);
    add_denial(&mut records, r#"{"networks":["169.254.0.0/16"]}"#);
    own(&records, true);
    records.is_enforced_for_node = true;
    own(&records, false);
    add_cilium(&mut records, r#""egress":[{"toEntities":["host"]}]"#);
    own(&records, true);
    let mut records = with_policy(r#""policyTypes":["Ingress","Egress"]"#);
    records.is_enforced_to_node = true;
    own(&records, false);
    assert_eq!(records.policed(&records.subjects[&POD]) & POLICED_HOST, 0);
    add_denial(&mut records, r#"{"networks":["169.254.0.0/16"]}"#);
    own(&records, false);
    add_cilium(&mut records, r#""egress":[{"toEntities":["host"]}]"#);
    own(&records, true);
    for (entity, expected) in [("host", false), ("remote-node", true)] {
        let mut records = closed();
        add_cilium(
            &mut records,
            &format!(r#""egressDeny":[{{"toEntities":["{entity}"]}}]"#),
        );
        own(&records, expected);
    }
}

#[test]
fn a_vm_restricts_a_node_whose_addresses_somebody_else_claims() {
    let records = with_policy(r#""policyTypes":["Ingress"]"#);
    let tables = records.compile(&[POD].into(), ROOM, &HashMap::new()).tables;
    let table = |other: PolicyNode| {
        tables.machine_rules(&Machine {
            table: clustermesh_nftables::TableId::inet("vm"),
            identity: POD,
            device: "host",
            nodes: &[host(1, true).into_local(), other].into(),
            pods: &[],
            udp_ports: &[8472],
            tcp_ports: &[4240],
            external_backends: &[].into(),
        })
    };
    assert_ne!(table(host(2, true)), table(host(3, true)));
    // It no longer counts as a node, but as one of the senders that nobody can identify.
    let disputed = format!("{:?}", table(host(2, false)));
    let addresses = ["192.0.2.2", "198.51.100.12"].map(ip);
    let from = clustermesh_nftables::Rule::new().address_in(
        clustermesh_nftables::End::Source,
        clustermesh_nftables::Ip::V4,
        addresses,
    );
    assert!(
        disputed.contains(&format!("{:?}", from.goto("hosts"))) && !disputed.contains("nodes_0")
    );
}

#[test]
fn too_many_hosts_isolate_no_pod_and_are_reported() {
    let block = format!(r#""ingress":[{{"from":[{{"ipBlock":{{"cidr":"{NODES}"}}}}]}}]"#);
    for (blocks_max, is_lacking) in [(20, false), (2, true)] {
        let room = Room { blocks_max, ..ROOM };
        let compiled = with_policy(&block).compile(&[POD].into(), room, &HashMap::new());
        assert_eq!(compiled.too_large, []);
        assert_eq!(compiled.lacking_hosts.contains(&POD), is_lacking);
    }
}

#[test]
fn the_entity_ingress_is_the_listeners_on_their_nodes_and_at_their_load_balancer() {
    let gateway = r#"{"apiVersion":"clustermesh.io/v1","kind":"ProxyGateway","metadata":{"name":"edge"},"spec":{"nodes":["n2"],
        "loadBalancerIPs":["203.0.113.7"],"listeners":[{"name":"https","protocol":"HTTPS","port":443,"hostPort":20443},
        {"name":"quic","protocol":"UDP","port":443,"hostPort":20444}]}}"#;
    let gateway = StoredManifest::ProxyGateway(serde_json::from_str(gateway).unwrap());
    let listener = [
        (IDENTITY_REMOTE_NODE, "192.0.2.2", 6, 20_443),
        (IDENTITY_REMOTE_NODE, "192.0.2.2", 17, 20_444),
        (IDENTITY_WORLD, "203.0.113.7", 6, 443),
        (IDENTITY_WORLD, "203.0.113.7", 17, 443),
    ];
    let others = [
        (IDENTITY_REMOTE_NODE, "192.0.2.2", 6, 443),
        (IDENTITY_REMOTE_NODE, "192.0.2.2", 6, 20_444),
        (IDENTITY_REMOTE_NODE, "192.0.2.3", 6, 20_443),
        (IDENTITY_WORLD, "203.0.113.7", 6, 22),
        (IDENTITY_WORLD, "203.0.113.8", 6, 443),
    ];
    for (rules, to_listener, to_others) in [
        (r#""egress":[{"toEntities":["ingress"]}]"#, true, false),
        (
            r#""egress":[{"toEntities":["ingress"],"toPorts":[{"ports":[{"port":"443"}]}]}]"#,
            true,
            false,
        ),
        (
            r#""egress":[{"toEntities":["ingress"],"toPorts":[{"ports":[{"port":"80"}]}]}]"#,
            false,
            false,
        ),
        (
            r#""egress":[{"toEntities":["all"]}],"egressDeny":[{"toEntities":["ingress"]}]"#,
            false,
            true,
        ),
    ] {
        let mut records = records();
        let web = subject("shop", &[("app", "web"), (CLUSTER_LABEL, "east")]);
        records.subjects.insert(POD, web);
        records.gateways = PolicyGateway::of(&gateway).into_iter().collect();
        add_cilium(&mut records, rules);
        let tables = records.compile(&[POD].into(), ROOM, &HashMap::new()).tables;
        for (cases, expected) in [(&listener[..], to_listener), (&others[..], to_others)] {
            for &(other, address, protocol, port) in cases {
                let attempt = Attempt {
                    direction: PolicyType::Egress,
                    own: POD,
                    other,
                    protocol,
                    port,
                };
                let judged = records.judge(&attempt, ip(address), true).unwrap();
                let found = [tables.passes(&attempt, ip(address)), judged.allows(port)];
                assert_eq!(found, [expected; 2], "{rules}: {address} {port}/{protocol}");
            }
        }
    }
}

#[test]
fn a_host_policy_admits_a_vm_by_its_labels_and_not_as_a_node() {
    use clustermesh_nftables::{End::Source, Ip, Rule, TableId};

    let of_vm = ["192.0.2.3", "10.1.3.1", "198.51.100.13"].map(ip);
    let nodes = || Rule::new().in_set(Source, Ip::V4, "nodes");
    for (peers, expected) in [
        (
            r#""fromEntities":["remote-node"]"#,
            nodes().address_not_in(Source, Ip::V4, of_vm),
        ),
        (
            r#""fromEndpoints":[{"matchLabels":{"app":"db"}}]"#,
            Rule::new().address_in(Source, Ip::V4, of_vm),
        ),
    ] {
        let rule = format!(r#"{{"nodeSelector":{{}},"ingress":[{{{peers}}}]}}"#);
        let rule: CiliumRule = serde_json::from_str(&rule).unwrap();
        let mut records = records();
        records.cilium.insert(name("/hosts"), [rule].into());
        let table = records.host_rules(&Host {
            table: TableId::inet("host"),
            cluster: "east",
            node: "n1",
            pod_devices: "cm_*",
            pods: &[],
            named_pods: &BTreeMap::new(),
            udp_ports: &[],
            tcp_ports: &[],
            relay_port: None,
            server_ports: &[],
            dns_port: 53,
            own_traffic: &Default::default(),
            translated: &[],
            is_firewall: true,
            is_guarded: false,
            mode: crate::policy::HostMode::Drop,
        });
        let table = format!("{table:?}");
        let has = |rule: Rule| table.contains(&format!("{:?}", rule.accept()));
        assert!(has(expected) && !has(nodes()), "{peers}");
    }
}

//! Rules for external addresses match nothing inside the mesh.

use std::net::SocketAddr;

use clustermesh_ebpf_abi::IDENTITY_HOST;
use serde_json::{Value, json};

use super::published::{OP, WEB, records};
use super::*;
use crate::records::NodeRecord;

const OF_WEST: u32 = 131_372;
const CLUSTER_IP: [u8; 4] = [10, 96, 0, 1];
const API_SERVER: [u8; 4] = [192, 0, 1, 2];

/// Receivers with their identities in the ipcache.
const RECEIVERS: [(&str, u32, &str, u16); 11] = [
    ("api", IDENTITY_REMOTE_NODE, "192.0.1.2", 6443),
    ("own", IDENTITY_WORLD, "198.51.1.1", 443),
    ("own/128", IDENTITY_WORLD, "2001:db8:1::1", 443),
    ("node", IDENTITY_WORLD, "198.51.1.2", 443),
    ("node/128", IDENTITY_WORLD, "2001:db8:1::2", 443),
    ("pod", OP, "10.1.2.9", 443),
    ("peer", OF_WEST, "10.2.7.9", 443),
    ("peer6", OF_WEST, "fd0c:2:7::9", 443),
    ("lan", IDENTITY_WORLD, "10.3.0.9", 443),
    ("net", IDENTITY_WORLD, "203.0.113.9", 443),
    ("net6", IDENTITY_WORLD, "2001:db8:9::9", 443),
];

fn node(cluster: u8, n: u8) -> PolicyNode {
    let pods = [
        format!("10.{cluster}.{n}.0/24"),
        format!("fd0c:{cluster}:{n}::/64"),
    ];
    let mut record = NodeRecord {
        underlay: vec![[192, 0, cluster, n].into()],
        pod_cidrs: pods.map(|cidr| cidr.parse().unwrap()).into(),
        ..NodeRecord::default()
    };
    if cluster == 1 {
        record.other_addresses = vec![[198, 51, 1, n].into()];
        record.virtual_addresses = vec![format!("2001:db8:1::{n}").parse().unwrap()];
    }
    let of = if cluster == 1 { "east" } else { "west" };
    PolicyNode::new(of, &format!("n{n}"), &record, cluster != 1, |_| true)
}

/// Two nodes, of which the second has the API server, and a peer with 200.
fn in_mesh(policies: &PolicyRecords) -> PolicyRecords {
    let own = [node(1, 1).into_local(), node(1, 2)];
    let of_peer = (1..=200).map(|n| node(2, n));
    let port = KnownPort {
        is_api_server: true,
        is_for_pods_only: true,
        cluster_ips: vec![CLUSTER_IP.into()],
        protocol: 6,
        port: 443,
        backends: [SocketAddr::from((API_SERVER, 6443))].into(),
        ..KnownPort::default()
    };
    let api_server = [CLUSTER_IP, API_SERVER].map(IpAddr::from);
    PolicyRecords {
        nodes: own.into_iter().chain(of_peer).collect(),
        ports: vec![port].into(),
        names: Arc::new(FqdnCache::default().with_api_server(api_server)),
        is_enforced_to_node: true,
        ..policies.clone()
    }
}

/// The receivers that `web` reaches, by the entries and by the evaluation for `explain`.
fn reached(records: &PolicyRecords) -> String {
    let tables = records.compile(&[WEB].into(), ROOM, &HashMap::new()).tables;
    assert!(
        tables.blocks.len() < 20,
        "the ranges follow the peer's size"
    );
    let passing = RECEIVERS.into_iter().filter(|&(name, other, ip, port)| {
        let ip: IpAddr = ip.parse().unwrap();
        let mut attempt = Attempt {
            direction: PolicyType::Egress,
            own: WEB,
            other,
            protocol: 6,
            port,
        };
        let passes = tables.passes(&attempt, ip);
        if other == IDENTITY_WORLD {
            attempt.other = records.further_identity(ip);
        }
        let judged = records.judge(&attempt, ip, true).unwrap();
        assert_eq!(judged.allows(port), passes, "{name}");
        passes
    });
    Vec::from_iter(passing.map(|of| of.0)).join(" ")
}

/// `old` is what the policy allowed in clusters of 0.1.2. The check before an upgrade must list a policy that now allows less.
#[track_caller]
fn check(kind: &str, spec: &Value, strict: &str, old: &str) {
    let policies = records(kind, spec);
    assert_eq!(reached(&in_mesh(&policies)), strict, "{spec}");
    let is_kept = |name: &str| strict.split(' ').any(|kept| kept == name);
    if !old.split_whitespace().all(is_kept) {
        assert_eq!(
            policies.with_loose_peers(false).len(),
            1,
            "not listed: {spec}"
        );
    }
}

#[test]
fn only_a_rule_that_names_a_node_or_the_api_server_opens_it() {
    let entity = |name: &str| json!({"toEntities": [name]});
    let cidr = |range: &str| json!({"toCIDR": [range]});
    let nodes = "own own/128 node node/128";
    let everybody = format!("{nodes} pod peer peer6 lan net net6");
    let cases: [(Value, &str, &str); 9] = [
        (
            entity("world"),
            "lan net net6",
            &format!("api {nodes} lan net net6"),
        ),
        (cidr("0.0.0.0/0"), "lan net", "api own node lan net"),
        (cidr("10.0.0.0/8"), "lan", "api lan"),
        (cidr("10.96.0.1/32"), "api", "api"),
        (entity("kube-apiserver"), "api", "api"),
        (entity("host"), "own own/128", "own"),
        (entity("remote-node"), "node node/128", ""),
        (entity("cluster"), &format!("{nodes} pod"), "api own pod"),
        (json!({}), &everybody, &format!("api {everybody}")),
    ];
    for (mut rule, strict, old) in cases {
        rule["toPorts"] = json!([{"ports": [{"port": "443"}]}]);
        let spec = json!({"endpointSelector": {}, "egress": [rule]});
        check("CiliumNetworkPolicy", &spec, strict, old);
    }
}

#[test]
fn a_denial_of_the_world_spares_nodes_and_one_of_nodes_has_all_their_addresses() {
    let spec = json!({"endpointSelector": {}, "egress": [{"toEntities": ["host"]}],
        "egressDeny": [{"toEntities": ["world"]}]});
    check("CiliumNetworkPolicy", &spec, "own own/128", "");
    let spec = json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}},
        "egress": [{"action": "Deny", "to": [{"nodes": {}}]}]});
    let rest = "pod peer peer6 lan net net6";
    check(
        "ClusterNetworkPolicy",
        &spec,
        rest,
        &format!("own/128 node/128 {rest}"),
    );
}

#[test]
fn a_block_for_external_addresses_opens_no_peer_and_nothing_in_its_exceptions() {
    for (cidr, except, strict, old) in [
        (
            "0.0.0.0/0",
            "192.0.1.0/24",
            "pod lan net",
            "api pod peer lan net",
        ),
        ("10.0.0.0/8", "10.1.0.0/16", "lan", "api peer lan"),
        ("10.0.0.0/8", "10.3.0.0/16", "pod peer", "api pod peer"),
        ("0.0.0.0/0", "10.0.0.0/8", "net", "own node net"),
        ("::/0", "2001:db8:1::/64", "net6", "peer6 net6"),
        ("10.2.0.0/16", "10.2.0.0/24", "peer", "peer"),
    ] {
        let peers = json!([{"ipBlock": {"cidr": cidr, "except": [except]}}]);
        let spec = json!({"policyTypes": ["Ingress", "Egress"], "ingress": [{"from": peers}],
            "egress": [{"to": peers, "ports": [{"port": 443}]}]});
        check("NetworkPolicy", &spec, strict, old);
        let west = ["10.2.0.0/16", "fd0c:2::/32"].map(|cidr| cidr.parse().unwrap());
        let listed = in_mesh(&records("NetworkPolicy", &spec)).admitting("west", &west);
        assert_eq!(!listed.is_empty(), strict.contains("peer"), "{spec}");
    }
}

#[test]
fn a_claim_opens_nothing_and_lifts_no_denial() {
    let entity = |name: &str| json!({"toEntities": [name]});
    let cidr = |range: &str| json!({"toCIDR": [range]});
    let all = || vec![entity("all")];
    // A policy in a tier makes the compiler take its other way.
    let idle = json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}},
        "egress": [{"action": "Deny", "to": [{"networks": ["233.252.0.0/24"]}]}]});
    for (allowed, denied, if_believed, if_claimed) in [
        (vec![entity("remote-node")], None, true, false),
        (vec![entity("cluster")], None, true, false),
        (
            vec![json!({"toNodes": [{"matchLabels": {"kubernetes.io/hostname": "n2"}}]})],
            None,
            true,
            false,
        ),
        (vec![entity("world")], None, false, false),
        (vec![entity("world"), entity("cluster")], None, true, true),
        (vec![cidr("198.51.1.2/32")], None, true, true),
        (all(), None, true, true),
        (all(), Some(entity("world")), true, false),
        (all(), Some(entity("remote-node")), false, false),
        (all(), Some(cidr("198.51.0.0/16")), false, false),
    ] {
        let spec = json!({"endpointSelector": {}, "egress": allowed, "egressDeny": Vec::from_iter(denied)});
        for (network, expected) in [("198.51.1.0/24", if_believed), ("192.0.1.0/24", if_claimed)] {
            let mut mesh = in_mesh(&records("CiliumNetworkPolicy", &spec));
            let other = node(1, 2).believed_within(&[network.parse().unwrap()]);
            mesh.nodes = [node(1, 1).into_local(), other].into_iter().collect();
            for tiers in [
                Default::default(),
                records("ClusterNetworkPolicy", &idle).tiers,
            ] {
                mesh.tiers = tiers;
                let is_open = reached(&mesh).split(' ').any(|name| name == "node");
                assert_eq!(is_open, expected, "{network} {spec}");
            }
        }
    }
}

#[test]
fn a_block_for_the_internet_opens_no_node_and_the_api_server_only_by_its_own_port() {
    let block = |cidr: &str| json!({"ipBlock": {"cidr": cidr}});
    let but_nodes = json!({"ipBlock": {"cidr": "0.0.0.0/0", "except": ["192.0.1.0/24"]}});
    for (to, ports, expected) in [
        (json!([block("0.0.0.0/0")]), json!([]), "pod lan net"),
        (
            json!([block("0.0.0.0/0"), block("::/0")]),
            json!([]),
            "pod lan net net6",
        ),
        (
            json!([block("0.0.0.0/0")]),
            json!([{"port": 1, "endPort": 65535}]),
            "pod lan net",
        ),
        (json!([block("0.0.0.0/0")]), json!([{"port": 6443}]), "api"),
        (
            json!([block("0.0.0.0/1"), block("128.0.0.0/1")]),
            json!([]),
            "pod lan net",
        ),
        (json!([but_nodes]), json!([{"port": 6443}]), ""),
        (
            json!([block("::/0"), block("192.0.0.0/16")]),
            json!([]),
            "api net6",
        ),
    ] {
        let spec = json!({"policyTypes": ["Egress"], "egress": [{"to": to, "ports": ports}]});
        let mut mesh = in_mesh(&records("NetworkPolicy", &spec));
        assert_eq!(reached(&mesh), expected, "{spec}");

        let router = IpAddr::from([10, 1, 3, 1]);
        let record = NodeRecord {
            routers: vec![router],
            pod_cidrs: vec!["10.1.3.0/24".parse().unwrap()],
            ..NodeRecord::default()
        };
        let third = PolicyNode::new("east", "n3", &record, false, |_| true);
        mesh.nodes = mesh.nodes.iter().cloned().chain([third]).collect();
        let attempt = Attempt {
            direction: PolicyType::Egress,
            own: WEB,
            other: IDENTITY_REMOTE_NODE,
            protocol: 6,
            port: 6443,
        };
        assert!(
            !mesh.judge(&attempt, router, true).unwrap().allows(6443),
            "{spec}"
        );
    }
}

#[test]
fn an_exception_holds_for_the_own_node_without_any_setting() {
    for (except, expected) in [
        ("192.0.1.1/32", ""),
        ("198.51.1.0/24", "own/128"),
        ("233.252.0.0/24", "own own/128"),
    ] {
        let block = json!({"cidr": "0.0.0.0/0", "except": [except]});
        let plain = json!({"policyTypes": ["Egress"], "egress": [{"to": [{"ipBlock": block}]}]});
        let cilium = json!({"endpointSelector": {}, "egress": [{"toCIDRSet": [block]}]});
        for policies in [
            records("NetworkPolicy", &plain),
            records("CiliumNetworkPolicy", &cilium),
        ] {
            let mut mesh = in_mesh(&policies);
            mesh.is_enforced_to_node = false;
            let all = reached(&mesh);
            let own = Vec::from_iter(all.split(' ').filter(|name| name.starts_with("own")));
            assert_eq!(own.join(" "), expected, "{except}");
            assert!(all.ends_with("lan net"), "{all}");
        }
    }
}

#[test]
fn a_denial_of_pods_holds_at_a_disputed_address() {
    let cilium = |denied: Value| {
        let spec = json!({"endpointSelector": {}, "egress": [{"toEntities": ["all"]}], "egressDeny": [denied]});
        records("CiliumNetworkPolicy", &spec)
    };
    let in_tier = json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}},
        "egress": [{"action": "Deny", "to": [{"namespaces": {}}]}]});
    let all = [
        cilium(json!({"toEntities": ["world"]})),
        cilium(json!({"toEndpoints": [{}]})),
        records("ClusterNetworkPolicy", &in_tier),
    ];
    let attempt = Attempt {
        direction: PolicyType::Egress,
        own: WEB,
        other: crate::policy::IDENTITY_ORPHAN,
        protocol: 6,
        port: 443,
    };
    let passes = all.map(|policies| {
        let compiled = in_mesh(&policies).compile(&[WEB].into(), ROOM, &HashMap::new());
        compiled.tables.passes(&attempt, [10, 1, 2, 9].into())
    });
    assert_eq!(passes, [true, false, false]);
}

#[test]
fn rules_mean_a_chained_node_at_the_first_address_of_its_pod_cidr() {
    let chained = |n: u8| {
        let record = NodeRecord {
            underlay: vec![[192, 0, 1, n].into()],
            pod_cidrs: vec![format!("10.1.{n}.0/24").parse().unwrap()],
            is_chained: true,
            ..NodeRecord::default()
        };
        PolicyNode::new("east", &format!("n{n}"), &record, false, |_| true)
    };
    let cilium = |rule: Value| {
        let spec = json!({"endpointSelector": {}, "ingress": [rule]});
        records("CiliumNetworkPolicy", &spec)
    };
    let entity = |name: &str| cilium(json!({"fromEntities": [name]}));
    let named = |name: &str| {
        cilium(json!({"fromNodes": [{"matchLabels": {"kubernetes.io/hostname": name}}]}))
    };
    let block = |cidr: &str| {
        let spec = json!({"podSelector": {}, "ingress": [{"from": [{"ipBlock": {"cidr": cidr}}]}]});
        records("NetworkPolicy", &spec)
    };
    let attempt = Attempt {
        direction: PolicyType::Ingress,
        own: WEB,
        other: IDENTITY_REMOTE_NODE,
        protocol: 6,
        port: 443,
    };
    for (name, policies, is_admitted) in [
        ("remote-node", entity("remote-node"), true),
        ("API server", entity("kube-apiserver"), true),
        ("world", entity("world"), false),
        ("its name", named("n2"), true),
        ("another name", named("n1"), false),
        ("all addresses", block("0.0.0.0/0"), true),
        ("pod range", block("10.1.0.0/16"), true),
        ("nodes' network", block("192.0.1.0/24"), true),
        ("another network", block("198.51.100.0/24"), false),
    ] {
        let mut all = in_mesh(&policies);
        all.nodes = [chained(1).into_local(), chained(2), node(2, 1)].into();
        let tables = all.compile(&[WEB].into(), ROOM, &HashMap::new()).tables;
        let passes = tables.passes(&attempt, IpAddr::from([10, 1, 2, 0]));
        assert_eq!(passes, is_admitted, "{name}");
        assert_eq!(all.further_identity([10, 1, 1, 0].into()), IDENTITY_HOST);
    }
    for (name, expected) in [("world", [0, 1]), ("cluster", [0, 1]), ("all", [0, 0])] {
        let listed =
            [false, true].map(|is_chained| entity(name).with_loose_peers(is_chained).len());
        assert_eq!(listed, expected, "{name}");
    }
}

#[test]
fn the_check_before_an_upgrade_lists_the_denials_that_name_no_cluster() {
    let named = json!({"matchLabels": {"io.cilium.k8s.policy.cluster": "east"}});
    let cilium = |field: &str, rule: Value| {
        records(
            "CiliumNetworkPolicy",
            &json!({"endpointSelector": {}, field: [rule]}),
        )
    };
    let tier = |action: &str, peer: Value| {
        let spec = json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}},
            "ingress": [{"action": action, "from": [peer]}]});
        records("ClusterNetworkPolicy", &spec)
    };
    for (place, (mut policies, expected)) in [
        (cilium("ingressDeny", json!({"fromEndpoints": [{}]})), 1),
        (cilium("egressDeny", json!({"toNodes": [{}]})), 1),
        (cilium("ingressDeny", json!({"fromEndpoints": [named]})), 0),
        (cilium("egressDeny", json!({"toEntities": ["world"]})), 0),
        (cilium("ingress", json!({"fromEndpoints": [{}]})), 0),
        (tier("Deny", json!({"namespaces": {}})), 1),
        (
            tier(
                "Deny",
                json!({"pods": {"namespaceSelector": {}, "podSelector": named}}),
            ),
            0,
        ),
        (tier("Accept", json!({"namespaces": {}})), 0),
    ]
    .into_iter()
    .enumerate()
    {
        assert_eq!(policies.with_confined_denials().len(), 0, "{place}");
        policies.local_cluster = Some("east".into());
        assert_eq!(policies.with_confined_denials().len(), expected, "{place}");
    }
}

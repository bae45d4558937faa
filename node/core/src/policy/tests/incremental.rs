//! The incremental compiler against the whole one.

use clustermesh_api::manifest::{CiliumRule, MTLS_LABEL};

use super::*;
use crate::records::NodeRecord;

const APPS: [&str; 3] = ["web", "db", "job"];
const KUBERNETES: [&str; 4] = [
    r#""ingress":[{"from":[{"podSelector":{"matchLabels":{"app":"web"}}}]}]"#,
    r#""ingress":[{"from":[{"namespaceSelector":{}}],"ports":[{"port":80}]}]"#,
    r#""ingress":[{"from":[{"ipBlock":{"cidr":"192.0.2.0/24"}}]}]"#,
    r#""egress":[{"to":[{"podSelector":{"matchLabels":{"app":"db"}}},{"ipBlock":{"cidr":"0.0.0.0/0"}}]}]"#,
];
const CILIUM: [&str; 6] = [
    r#""ingress":[{"fromEntities":["cluster"]}],"ingressDeny":[{"fromEndpoints":[{"matchLabels":{"app":"job"}}]}]"#,
    r#""ingress":[{"fromEndpoints":[{"matchLabels":{"app":"web"}}],"toPorts":[{"ports":[{"port":"80","protocol":"TCP"}],"rules":{"http":[{"method":"GET"}]}}]}]"#,
    r#""egress":[{"toEndpoints":[{"matchLabels":{"app":"db"}}],"toPorts":[{"ports":[{"port":"53"}],"rules":{"dns":[{"matchPattern":"*"}]}}]}]"#,
    r#""ingress":[{"fromEndpoints":[{"matchLabels":{"app":"db"}}],"authentication":{"mode":"required"}}]"#,
    r#""ingress":[{"fromEntities":["cluster"],"authentication":{"mode":"required"}}]"#,
    r#""egress":[{"toEndpoints":[{"matchLabels":{"app":"job"}}],"toPorts":[{"ports":[{"port":"80"}]}],"authentication":{"mode":"required"}}]"#,
];

fn identity(number: u8) -> u32 {
    (1 + u32::from(number / 4)) << 16 | (300 + u32::from(number))
}

fn label(records: &mut PolicyRecords, number: u8, app: &str) {
    label_for_mtls(records, number, app, "disabled");
}

fn label_for_mtls(records: &mut PolicyRecords, number: u8, app: &str, mode: &str) {
    let cluster = if number < 4 { "east" } else { "west" };
    records.subjects.insert(
        identity(number),
        subject(
            "shop",
            &[("app", app), (CLUSTER_LABEL, cluster), (MTLS_LABEL, mode)],
        ),
    );
}

fn selecting(field: &str, app: &str, rules: &str) -> String {
    format!(r#"{{"{field}":{{"matchLabels":{{"app":"{app}"}}}},{rules}}}"#)
}

fn add_cilium(records: &mut PolicyRecords, app: &str, rules: &str) {
    let rule: CiliumRule =
        serde_json::from_str(&selecting("endpointSelector", app, rules)).unwrap();
    records
        .cilium
        .insert(name(&format!("shop/{app}")), [rule].into());
}

/// Returns a function that compares both compilers, and counts the identities that the incremental one has compiled.
fn counter(own: BTreeSet<u32>) -> impl FnMut(&PolicyRecords) -> usize {
    let (mut compiler, mut held) = (Compiler::default(), HashMap::new());
    move |records: &PolicyRecords| {
        let whole = records.compile(&own, ROOM, &held);
        assert_eq!(compiler.compile(records, &own, ROOM, &held), whole);
        held = whole.tables.blocks;
        compiler.compiled_identities
    }
}

fn world() -> (PolicyRecords, BTreeSet<u32>) {
    let mut records = PolicyRecords::default();
    for number in [0, 1, 2, 4] {
        label(&mut records, number, APPS[usize::from(number) % 3]);
    }
    (records, (0..3).map(identity).collect())
}

#[test]
fn a_new_identity_recompiles_only_those_whose_rules_name_it() {
    let (mut records, own) = world();
    let mut count = counter(own);
    assert_eq!(count(&records), 3);
    records.policies.insert(
        name("shop/db"),
        spec(&selecting("podSelector", "db", KUBERNETES[0])),
    );
    assert_eq!(count(&records), 1);
    label(&mut records, 5, "job");
    assert_eq!(count(&records), 0);
    label(&mut records, 6, "web");
    assert_eq!(count(&records), 1);
}

#[test]
fn with_mtls_a_new_identity_recompiles_only_its_peers_or_one_member() {
    let (mut records, own) = world();
    let mut count = counter(own);
    add_cilium(&mut records, "web", CILIUM[3]);
    assert_eq!(count(&records), 3);
    label(&mut records, 5, "job");
    assert_eq!(count(&records), 0);
    // One member is compiled for the list of all.
    label_for_mtls(&mut records, 6, "job", "strict");
    assert_eq!(count(&records), 1);
    // No policy selects `db`, but it needs an entry for this new server.
    label(&mut records, 3, "web");
    assert_eq!(count(&records), 2);
    records.cilium.clear();
    assert_eq!(count(&records), 3);
}

/// Rules that depend on nodes, each with its kind.
const FOR_NODES: [(&str, &str); 12] = [
    (
        "plain",
        r#""ingress":[{"from":[{"ipBlock":{"cidr":"0.0.0.0/0"}}]}]"#,
    ),
    (
        "plain",
        r#""egress":[{"to":[{"ipBlock":{"cidr":"0.0.0.0/0"}}]}]"#,
    ),
    (
        "cilium",
        r#""ingress":[{"fromNodes":[{"matchLabels":{"role":"control"}}]}]"#,
    ),
    (
        "plain",
        r#""egress":[{"to":[{"ipBlock":{"cidr":"0.0.0.0/0","except":["10.1.2.0/24"]}}]}]"#,
    ),
    (
        "plain",
        r#""ingress":[{"from":[{"ipBlock":{"cidr":"10.0.0.0/8","except":["10.1.2.0/23"]}}]}]"#,
    ),
    (
        "plain",
        r#""ingress":[{"from":[{"ipBlock":{"cidr":"192.0.1.0/24"}}]}]"#,
    ),
    (
        "plain",
        r#""egress":[{"to":[{"podSelector":{"matchLabels":{"app":"db"}}}]}]"#,
    ),
    (
        "cilium",
        r#""egress":[{"toEntities":["all"]}],"egressDeny":[{"toNodes":[{"matchLabels":{"role":"control"}}]}]"#,
    ),
    (
        "cilium",
        r#""egress":[{"toEntities":["all"]}],"egressDeny":[{"toCIDR":["198.51.0.0/16"]}]"#,
    ),
    (
        "cilium",
        r#""ingress":[{"fromNodes":[{"matchLabels":{"role":"control"}}],"toPorts":[{"ports":[{"port":"80","protocol":"TCP"}],"rules":{"http":[{"method":"GET"}]}}]}]"#,
    ),
    (
        "tier",
        r#""egress":[{"action":"Deny","to":[{"nodes":{"matchLabels":{"role":"control"}}}]}]"#,
    ),
    (
        "tier",
        r#""egress":[{"action":"Deny","to":[{"networks":["192.0.2.0/24"]}]}]"#,
    ),
];

/// The world with a mesh of two nodes in each cluster, and one of [`FOR_NODES`] for each app.
fn mesh(rules: [usize; 3]) -> (PolicyRecords, BTreeSet<u32>) {
    let (mut records, own) = world();
    for (app, (kind, rules)) in APPS.into_iter().zip(rules.map(|place| FOR_NODES[place])) {
        let policy = name(&format!("shop/{app}"));
        match kind {
            "plain" => records.insert(
                policy,
                Rules::Kubernetes(spec(&selecting("podSelector", app, rules))),
            ),
            "cilium" => add_cilium(&mut records, app, rules),
            _ => {
                let pods = selecting("podSelector", app, r#""namespaceSelector":{}"#);
                let json = format!(
                    r#"{{"tier":"Admin","priority":1,"subject":{{"pods":{pods}}},{rules}}}"#
                );
                records.insert(
                    policy,
                    Rules::InTier(Arc::new(serde_json::from_str(&json).unwrap())),
                );
            }
        }
    }
    for (cluster, n) in [(1, 0), (1, 1), (2, 0), (2, 1)] {
        set_node(&mut records, cluster, n, "plain");
    }
    (records, own)
}

/// Sets or removes the node `n` of cluster 1 or 2. The first one of cluster 1 is the local node.
fn set_node(records: &mut PolicyRecords, cluster: u8, n: u8, shape: &str) {
    let mut record = NodeRecord {
        underlay: vec![[192, 0, cluster, n].into()],
        routers: vec![[10, cluster, n, 1].into()],
        health: vec![[10, cluster, n, 2].into()],
        pod_cidrs: vec![format!("10.{cluster}.{n}.0/24").parse().unwrap()],
        ..NodeRecord::default()
    };
    let of_other = IpAddr::from([192, 0, 2, 3]);
    match shape {
        "further" => record.other_addresses.push([198, 51, cluster, n].into()),
        "among pods" => record.underlay = vec![[10, cluster, 200, n].into()],
        "dual stack" => record
            .pod_cidrs
            .push(format!("fd0c:{cluster}:{n}::/64").parse().unwrap()),
        "claiming" => record.underlay.push(of_other),
        _ => {}
    }
    if matches!(shape, "control" | "claiming") {
        record.labels = [("role", "control")].into_iter().collect();
    }
    let is_its_own = |ip: IpAddr| shape != "claiming" || ip != of_other;
    let (of, node_name) = (if cluster == 1 { "east" } else { "west" }, format!("n{n}"));
    let mut node = PolicyNode::new(of, &node_name, &record, cluster != 1, is_its_own);
    if (cluster, n) == (1, 0) {
        node = node.into_local();
    } else if shape == "vm" {
        node = node.into_workload(identity(4));
    }
    records
        .nodes
        .set(of, &node_name, (shape != "gone").then_some(node));
}

#[test]
fn a_changed_node_recompiles_only_those_whose_rules_it_alters() {
    let (mut records, own) = mesh([0, 1, 2]);
    let mut count = counter(own);
    assert_eq!(count(&records), 3);
    for (cluster, n, shape, expected) in [
        (2, 2, "plain", 0),
        (1, 2, "plain", 0),
        (2, 1, "gone", 0),
        (1, 2, "control", 1),
        // The peer's aggregated pod range shrinks.
        (2, 2, "among pods", 1),
        (1, 0, "further", 3),
    ] {
        set_node(&mut records, cluster, n, shape);
        assert_eq!(count(&records), expected, "{cluster} {n} {shape}");
    }
}

#[test]
fn a_new_node_gets_the_denial_of_the_node_that_names_its_address() {
    let (mut records, own) = mesh([7, 0, 0]);
    let mut count = counter(own);
    set_node(&mut records, 1, 1, "claiming");
    count(&records);
    set_node(&mut records, 2, 3, "plain");
    assert_eq!(count(&records), 3);
}

proptest! {
    #![proptest_config(cases(128))]
    #[test]
    fn after_changes_of_nodes_each_result_is_that_of_a_whole_compilation(
        rules in prop::array::uniform3(0..FOR_NODES.len()),
        steps in prop::collection::vec(
            (1..3_u8, 0..4_u8, select(vec!["plain", "gone", "control", "further", "among pods", "dual stack", "claiming", "vm"]), any::<bool>()),
            20,
        ),
    ) {
        let (mut records, own) = mesh(rules);
        let mut compare = counter(own);
        for (cluster, n, shape, is_compiled) in steps {
            set_node(&mut records, cluster, n, shape);
            if is_compiled {
                compare(&records);
            }
        }
    }

    #[test]
    fn each_result_is_that_of_a_whole_compilation(
        steps in prop::collection::vec((0..11_u8, 0..8_u8, select(&APPS[..])), 40),
        entries_max in select(&[6_usize, 1_000, 1_000][..]),
    ) {
        let ((mut records, mut own), mut compiler) = (world(), Compiler::default());
        let (room, mut held) = (Room { entries_max, ..ROOM }, HashMap::new());
        for (kind, number, app) in steps {
            let (policy, which) = (name(&format!("shop/{app}")), usize::from(number % 4));
            match kind {
                0 => _ = records.policies.insert(policy, spec(&selecting("podSelector", app, KUBERNETES[which]))),
                1 => add_cilium(&mut records, app, CILIUM[usize::from(number) % CILIUM.len()]),
                2 => _ = (records.policies.remove(&policy), records.cilium.remove(&policy)),
                3 => own = &own ^ &BTreeSet::from([identity(number % 4)]),
                4 => {
                    let at = |network: u8| vec![IpAddr::from([192, 0, network, number])];
                    let node = NodeRecord { underlay: at(2), routers: at(3), other_addresses: at(4), ..NodeRecord::default() };
                    records.nodes = [PolicyNode::new("east", "e2", &node, false, |_| true)].into();
                }
                5 => _ = records.subjects.remove(&identity(number)),
                6 => label_for_mtls(&mut records, number, app, if app == "db" { "strict" } else { "permissive" }),
                _ => label(&mut records, number, app),
            }
            let whole = records.compile(&own, room, &held);
            prop_assert_eq!(&compiler.compile(&records, &own, room, &held), &whole);
            held = whole.tables.blocks;
        }
    }
}

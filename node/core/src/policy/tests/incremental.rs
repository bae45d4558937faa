//! The incremental compiler against the whole one.

use super::*;
use crate::records::NodeRecord;

const APPS: [&str; 3] = ["web", "db", "job"];
const KUBERNETES: [&str; 4] = [
    r#""ingress":[{"from":[{"podSelector":{"matchLabels":{"app":"web"}}}]}]"#,
    r#""ingress":[{"from":[{"namespaceSelector":{}}],"ports":[{"port":80}]}]"#,
    r#""ingress":[{"from":[{"ipBlock":{"cidr":"192.0.2.0/24"}}]}]"#,
    r#""egress":[{"to":[{"podSelector":{"matchLabels":{"app":"db"}}},{"ipBlock":{"cidr":"0.0.0.0/0"}}]}]"#,
];
const CILIUM: [&str; 4] = [
    r#""ingress":[{"fromEntities":["cluster"]}],"ingressDeny":[{"fromEndpoints":[{"matchLabels":{"app":"job"}}]}]"#,
    r#""ingress":[{"fromEndpoints":[{"matchLabels":{"app":"web"}}],"toPorts":[{"ports":[{"port":"80","protocol":"TCP"}],"rules":{"http":[{"method":"GET"}]}}]}]"#,
    r#""egress":[{"toEndpoints":[{"matchLabels":{"app":"db"}}],"toPorts":[{"ports":[{"port":"53"}],"rules":{"dns":[{"matchPattern":"*"}]}}]}]"#,
    r#""ingress":[{"fromEndpoints":[{"matchLabels":{"app":"db"}}],"authentication":{"mode":"required"}}]"#,
];

fn identity(number: u8) -> u32 {
    (1 + u32::from(number / 4)) << 16 | (300 + u32::from(number))
}

fn label(records: &mut PolicyRecords, number: u8, app: &str) {
    let cluster = if number < 4 { "east" } else { "west" };
    records.subjects.insert(
        identity(number),
        subject("shop", &[("app", app), (CLUSTER_LABEL, cluster)]),
    );
}

fn selecting(field: &str, app: &str, rules: &str) -> String {
    format!(r#"{{"{field}":{{"matchLabels":{{"app":"{app}"}}}},{rules}}}"#)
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
    let ((mut records, own), mut compiler) = (world(), Compiler::default());
    let mut count = |records: &PolicyRecords| {
        compiler.compile(records, &own, ROOM, &HashMap::new());
        compiler.compiled_identities
    };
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

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn each_result_is_that_of_a_whole_compilation(
        steps in prop::collection::vec((0..10_u8, 0..8_u8, select(&APPS[..])), 40),
        entries_max in select(&[6_usize, 1_000, 1_000][..]),
        is_strict: bool,
    ) {
        let ((mut records, mut own), mut compiler) = (world(), Compiler::default());
        let (room, mut held) = (Room { entries_max, ..ROOM }, HashMap::new());
        records.has_strict_peers = is_strict;
        for (kind, number, app) in steps {
            let (policy, which) = (name(&format!("shop/{app}")), usize::from(number % 4));
            match kind {
                0 => _ = records.policies.insert(policy, spec(&selecting("podSelector", app, KUBERNETES[which]))),
                1 => {
                    let rule = serde_json::from_str(&selecting("endpointSelector", app, CILIUM[which])).unwrap();
                    records.cilium.insert(policy, std::iter::once::<clustermesh_api::manifest::CiliumRule>(rule).collect());
                }
                2 => _ = (records.policies.remove(&policy), records.cilium.remove(&policy)),
                3 => own = &own ^ &BTreeSet::from([identity(number % 4)]),
                4 => {
                    let at = |network: u8| vec![IpAddr::from([192, 0, network, number])];
                    let node = NodeRecord { underlay: at(2), routers: at(3), other_addresses: at(4), ..NodeRecord::default() };
                    records.nodes = [PolicyNode::new("east", "e2", &node, |_| true).into_strict(&node, false, |_| true)].into();
                }
                5 => _ = records.subjects.remove(&identity(number)),
                _ => label(&mut records, number, app),
            }
            let whole = records.compile(&own, room, &held);
            prop_assert_eq!(&compiler.compile(&records, &own, room, &held), &whole);
            held = whole.tables.blocks;
        }
    }
}

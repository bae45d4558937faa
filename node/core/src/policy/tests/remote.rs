//! Verdicts without the addresses of most remote pods.

use clustermesh_api::manifest::CiliumRule;
use clustermesh_ebpf_abi::IdentitySplit;

use super::*;

const NUMBERING: Numbering = Numbering {
    split: IdentitySplit::CLUSTERS_255,
    cluster_id: 1,
};
const OWN: u32 = 1 << 16 | 300;
const WEST: u32 = 2 << 16;
const CILIUM: [&str; 4] = [
    r#""egress":[{"toEntities":["world"]}],"ingress":[{"fromCIDR":["10.0.0.0/8"]}]"#,
    r#""egress":[{"toEntities":["all"]}],"egressDeny":[{"toEndpoints":[{"matchLabels":{"a":"x"}}]}]"#,
    r#""ingress":[{"fromEntities":["all"]}],"ingressDeny":[{"fromEntities":["world"]}]"#,
    r#""egress":[{"toEndpoints":[{"matchLabels":{"b":"y"}}],"toPorts":[{"ports":[{"port":"7","protocol":"TCP"}],"rules":{"http":[{"method":"GET"}]}}]}]"#,
];

fn records(west: impl IntoIterator<Item = (u32, BTreeMap<String, String>)>) -> PolicyRecords {
    let mut records = PolicyRecords {
        split: Some(NUMBERING.split),
        ..PolicyRecords::default()
    };
    records
        .subjects
        .insert(OWN, subject("shop", &[(CLUSTER_LABEL, "east")]));
    for (local, mut labels) in west {
        labels.insert(CLUSTER_LABEL.to_owned(), "west".to_owned());
        records
            .subjects
            .insert(WEST | local, Subject::new("shop", labels));
    }
    records
}

fn compiled(records: &PolicyRecords, by_address: bool) -> (PolicyTables, RemoteSet) {
    let Compiled { tables, grants, .. } = records.compile(&[OWN].into(), ROOM, &HashMap::new());
    let need = RemoteSet::union(NUMBERING.named(&tables, &grants, by_address).values());
    (tables, need)
}

fn of(identities: &[u32]) -> RemoteSet {
    RemoteSet::Of(identities.iter().copied().collect())
}

#[test]
fn only_selectors_with_labels_need_addresses() {
    let mut records = records(
        [1_u32, 2, 40_000].map(|local| (local, [("n".to_owned(), local.to_string())].into())),
    );
    let policy = r#"{"podSelector":{},"ingress":[{"from":[{"podSelector":{"matchLabels":{"n":"2"}}}]}],"egress":[
        {"to":[{"podSelector":{"matchLabels":{"n":"1"}}},{"ipBlock":{"cidr":"0.0.0.0/0"}}]},
        {"to":[{"namespaceSelector":{}}],"ports":[{"port":53}]}]}"#;
    records.policies.insert(name("shop/a"), spec(policy));
    assert_eq!(compiled(&records, false).1, of(&[WEST | 1]));
    assert_eq!(compiled(&records, true).1, of(&[WEST | 1, WEST | 2]));
    assert_eq!(NUMBERING.remote(WEST..WEST + 9_000), RemoteSet::All);
}

#[test]
fn a_rule_for_a_cluster_with_only_high_numbers_needs_no_addresses() {
    let plain = r#"{"podSelector":{},"egress":[{"to":[{"namespaceSelector":{}}]}]}"#;
    let in_tier = r#"{"tier":"Admin","priority":1,"subject":{"namespaces":{}},"egress":[
        {"action":"Accept","to":[{"namespaces":{}}]},{"action":"Deny","to":[{"nodes":{}}]}]}"#;
    let in_tier = Rules::InTier(Arc::new(serde_json::from_str(in_tier).unwrap()));
    for rules in [Rules::Kubernetes(spec(plain)), in_tier] {
        let mut records = records([(40_000, BTreeMap::new())]);
        records.insert(name("shop/a"), rules);
        let passes = |tables: &PolicyTables| {
            let attempt = Attempt {
                direction: PolicyType::Egress,
                own: OWN,
                other: NUMBERING.anonymous(2),
                protocol: 6,
                port: 80,
            };
            tables.passes(&attempt, ELSEWHERE)
        };
        let (tables, need) = compiled(&records, false);
        assert_eq!((passes(&tables), need), (true, RemoteSet::EMPTY));
        // With 15 bits, the lower numbers are another cluster's. An earlier release wrote these entries with 16 bits, too.
        records.split = Some(IdentitySplit::CLUSTERS_511);
        let (tables, need) = compiled(&records, false);
        assert_eq!((passes(&tables), need), (false, RemoteSet::All));
    }
}

#[test]
fn a_stream_keeps_the_pods_that_became_necessary_after_its_request() {
    let mut interest = Interest::default();
    assert!(interest.accept(&of(&[1, 2])));
    interest.add("policies", &of(&[2, 3]));
    assert!(!interest.accept(&of(&[1, 3])));
    assert!(interest.accept(&of(&[2])));
    assert_eq!(*interest.held(), of(&[2]));
}

#[test]
fn rules_wait_for_the_addresses_of_all_but_new_identities() {
    let mut awaited = Awaited::default();
    let mut waits = |last: u32, need| {
        let records = records((1..=last).map(|local| (local, BTreeMap::new())));
        !awaited
            .waiting(&[(OWN, need)].into(), &of(&[WEST | 1]), &records.subjects)
            .is_empty()
    };
    assert!(waits(2, of(&[WEST | 2])) && waits(2, of(&[WEST | 2])));
    assert!(!waits(3, of(&[WEST | 1, WEST | 3])));
    assert!(!waits(4, of(&[WEST | 3, WEST | 4])));
    assert!(waits(4, RemoteSet::All));
}

proptest! {
    #[test]
    fn a_pod_that_is_left_out_gets_the_verdicts_of_its_identity(
        west in prop::collection::btree_map(select(vec![1_u32, 2, 3, 32_768, 40_000]), any_labels(), 1..4),
        mut policy in any_spec(),
        cilium in prop::option::of(select(&CILIUM[..])),
    ) {
        let mut records = records(west.clone());
        policy.pod_selector = LabelSelector::default();
        records.policies.insert(name("shop/a"), Arc::new(policy));
        if let Some(rules) = cilium {
            let rule: CiliumRule = serde_json::from_str(&format!(r#"{{"endpointSelector":{{}},{rules}}}"#)).unwrap();
            records.cilium.insert(name("shop/a"), [rule].into());
        }
        for direction in DIRECTIONS {
            let (tables, need) = compiled(&records, direction == PolicyType::Ingress);
            for identity in west.keys().map(|local| WEST | local).filter(|one| !need.covers(&of(&[*one]))) {
                for port in 1..12 {
                    let verdict = |other| tables.passage(&Attempt { direction, own: OWN, other, protocol: 6, port }, [10_u8, 2, 0, 1].into());
                    prop_assert_eq!(verdict(NUMBERING.anonymous(2)), verdict(identity));
                }
            }
        }
    }
}

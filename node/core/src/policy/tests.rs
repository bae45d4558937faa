use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use clustermesh_api::manifest::{
    EgressRule, IngressRule, IpBlock, LabelOperator, LabelRequirement, PolicyPort,
    PortNumberOrName, port_name_label,
};
use clustermesh_ebpf_abi::{IDENTITY_REMOTE_NODE, IDENTITY_WORLD};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::*;

mod cilium;
mod clusters;
mod dns;
mod flows;
mod gateway;
mod hosts;
mod http;
mod incremental;
mod model;
mod mtls;
mod names;
mod nodes;
mod published;
mod remote;
mod requests;
mod strict;
mod tiers;

use model::{
    ModelPod, Other, block_has, model_allows, model_judges, port_matches, selector_matches,
};

/// Room for everything that a test makes.
const ROOM: Room = Room {
    entries_max: 100_000,
    blocks_max: 10_000,
};

fn subject(namespace: &str, labels: &[(&str, &str)]) -> Subject {
    let labels = labels
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
    Subject::new(namespace, labels)
}

fn spec(json: &str) -> Arc<NetworkPolicySpec> {
    Arc::new(serde_json::from_str(json).unwrap())
}

fn name(text: &str) -> PolicyName {
    let (namespace, name) = text.split_once('/').unwrap();
    PolicyName {
        namespace: namespace.into(),
        name: name.into(),
    }
}

fn passes(tables: &PolicyTables, attempt: &Attempt, address: IpAddr) -> bool {
    tables.passes(attempt, address)
}

/// An address that no range of the tests has.
const ELSEWHERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(198, 51, 100, 1));

#[test]
fn web_reaches_the_database_and_nobody_else_does() {
    let policy = spec(
        r#"{"podSelector":{"matchLabels":{"app":"db"}},
            "ingress":[{"from":[{"podSelector":{"matchLabels":{"app":"web"}}}],"ports":[{"port":5432}]}]}"#,
    );
    let records = PolicyRecords {
        policies: [(name("shop/db"), policy)].into(),
        subjects: [
            (300, subject("shop", &[("app", "db")])),
            (301, subject("shop", &[("app", "web")])),
            (302, subject("shop", &[("app", "other")])),
            (303, subject("else", &[("app", "web")])),
        ]
        .into(),
        ..PolicyRecords::default()
    };
    let compiled = records.compile(&[300, 301].into(), ROOM, &HashMap::new());
    assert_eq!(compiled.tables.entries.len(), 1);
    let attempt = |other, port| Attempt {
        direction: PolicyType::Ingress,
        own: 300,
        other,
        protocol: 6,
        port,
    };
    for (other, port, expected) in [
        (301, 5432, true),
        (301, 5433, false),
        (302, 5432, false),
        (303, 5432, false),
        (IDENTITY_WORLD, 5432, false),
    ] {
        assert_eq!(
            passes(&compiled.tables, &attempt(other, port), ELSEWHERE),
            expected,
            "{other} {port}"
        );
    }
    let denial = records.explain(&attempt(302, 5432));
    assert_eq!(
        denial.policies,
        [PolicyRef::of_kubernetes(&name("shop/db"))]
    );
    assert_eq!(
        denial.missing,
        "ingress from shop/app=other to TCP port 5432 of shop/app=db"
    );
}

#[test]
fn policies_without_room_close_their_own_pods_and_no_others() {
    let many = r#"{"podSelector":{"matchLabels":{"app":"many"}},"ingress":[{"from":[{"podSelector":{}}]}]}"#;
    let few =
        r#"{"podSelector":{"matchLabels":{"app":"few"}},"ingress":[{"ports":[{"port":80}]}]}"#;
    let mut records = PolicyRecords {
        policies: [(name("a/many"), spec(many)), (name("a/few"), spec(few))].into(),
        subjects: (0..50)
            .map(|i| (400 + i, subject("a", &[("n", &i.to_string())])))
            .collect(),
        ..PolicyRecords::default()
    };
    records
        .subjects
        .insert(300, subject("a", &[("app", "many")]));
    records
        .subjects
        .insert(301, subject("a", &[("app", "few")]));
    let room = Room {
        entries_max: 20,
        blocks_max: 2,
    };
    let compiled = records.compile(&[300, 301, 999].into(), room, &HashMap::new());
    assert_eq!(compiled.tables.policed.len(), 2);
    assert_eq!(compiled.tables.entries.len(), 1);
    assert_eq!(
        compiled.too_large,
        [TooLarge {
            identity: 300,
            policies: vec![PolicyRef::of_kubernetes(&name("a/many"))]
        }]
    );
    assert_eq!(compiled.unknown, [999].into());
    // The same with ranges: a policy that names too many of them.
    let blocks = (0..3).map(|i| format!(r#"{{"ipBlock":{{"cidr":"10.{i}.0.0/16"}}}}"#));
    let blocks = blocks.collect::<Vec<_>>().join(",");
    let many = format!(
        r#"{{"podSelector":{{"matchLabels":{{"app":"many"}}}},"ingress":[{{"from":[{blocks}]}}]}}"#
    );
    records.policies.insert(name("a/many"), spec(&many));
    let compiled = records.compile(&[300, 301].into(), room, &HashMap::new());
    assert_eq!(compiled.too_large.len(), 1);
    assert!(compiled.tables.blocks.is_empty());
    assert_eq!(compiled.tables.entries.len(), 1);
}

fn any_labels() -> impl Strategy<Value = BTreeMap<String, String>> {
    let key = select(vec!["a", "b"]).prop_map(str::to_owned);
    let value = select(vec!["x", "y"]).prop_map(str::to_owned);
    prop::collection::btree_map(key, value, 0..3)
}

fn any_selector() -> impl Strategy<Value = LabelSelector> {
    let operator = select(vec![
        LabelOperator::In,
        LabelOperator::NotIn,
        LabelOperator::Exists,
        LabelOperator::DoesNotExist,
    ]);
    let term = (select(vec!["a", "b"]), operator, select(vec!["x", "y"])).prop_map(
        |(key, operator, value)| LabelRequirement {
            key: key.to_owned(),
            operator,
            values: match operator {
                LabelOperator::In | LabelOperator::NotIn => vec![value.to_owned()],
                _ => Vec::new(),
            },
        },
    );
    let terms = prop::collection::vec(term, 0..2);
    (any_labels(), terms).prop_map(|(match_labels, match_expressions)| LabelSelector {
        match_labels,
        match_expressions,
    })
}

fn any_ports() -> impl Strategy<Value = Vec<PolicyPort>> {
    let protocol = || select(vec![PolicyProtocol::Tcp, PolicyProtocol::Udp]);
    let range = prop::option::of((1_u16..12, prop::option::of(0_u16..9)));
    let number = (protocol(), range).prop_map(|(protocol, range)| PolicyPort {
        protocol,
        port: range.map(|(first, _)| PortNumberOrName::Number(first.into())),
        end_port: range.and_then(|(first, more)| Some(i32::from(first + more?))),
    });
    let name = (protocol(), select(vec!["web", "dns"])).prop_map(|(protocol, name)| PolicyPort {
        protocol,
        port: Some(PortNumberOrName::Name(name.to_owned())),
        end_port: None,
    });
    prop::collection::vec(prop_oneof![2 => number, 1 => name], 0..3)
}

/// Ranges around the addresses of the tests, with holes.
fn any_block() -> impl Strategy<Value = IpBlock> {
    let v4 = (select(vec![0_u8, 8, 14, 15, 16, 32]), 0_u8..4, 1_u8..9)
        .prop_map(|(bits, net, more)| (format!("10.{net}.0.1"), bits, (bits + more).min(32)));
    let v6 = (select(vec![0_u8, 16, 62, 64, 128]), 0_u8..4, 1_u8..9)
        .prop_map(|(bits, net, more)| (format!("fd10:0:0:{net}::1"), bits, (bits + more).min(128)));
    (prop_oneof![3 => v4, 1 => v6], any::<bool>()).prop_map(|((address, bits, inner), has_hole)| {
        IpBlock {
            cidr: format!("{address}/{bits}"),
            except: Vec::from_iter(
                (has_hole && inner > bits).then(|| format!("{address}/{inner}")),
            ),
        }
    })
}

fn any_peers() -> impl Strategy<Value = Vec<PolicyPeer>> {
    let selectors = (
        prop::option::of(any_selector()),
        prop::option::of(any_selector()),
    )
        .prop_map(|(pod_selector, namespace_selector)| PolicyPeer {
            pod_selector,
            namespace_selector,
            ip_block: None,
        });
    let block = any_block().prop_map(|block| PolicyPeer {
        ip_block: Some(block),
        ..PolicyPeer::default()
    });
    prop::collection::vec(prop_oneof![selectors, block], 0..3)
}

fn any_spec() -> impl Strategy<Value = NetworkPolicySpec> {
    let types = prop::sample::subsequence(vec![PolicyType::Ingress, PolicyType::Egress], 0..=2);
    let rules = || prop::collection::vec((any_ports(), any_peers()), 0..3);
    (any_selector(), types, rules(), rules()).prop_map(
        |(pod_selector, policy_types, ingress, egress)| NetworkPolicySpec {
            pod_selector,
            policy_types,
            ingress: ingress
                .into_iter()
                .map(|(ports, from)| IngressRule { ports, from })
                .collect(),
            egress: egress
                .into_iter()
                .map(|(ports, to)| EgressRule { ports, to })
                .collect(),
        },
    )
}

/// Policies, each in a namespace.
type Policies = Vec<(String, NetworkPolicySpec)>;

fn any_policies() -> impl Strategy<Value = Policies> {
    let namespace = select(vec!["n0", "n1"]).prop_map(str::to_owned);
    prop::collection::vec((namespace, any_spec()), 0..5)
}

fn any_pods() -> impl Strategy<Value = Vec<ModelPod>> {
    let ports = (
        prop::option::of(1_u16..12),
        prop::option::of((
            select(vec![PolicyProtocol::Tcp, PolicyProtocol::Udp]),
            1_u16..12,
        )),
    )
        .prop_map(|(web, dns)| {
            let web = web.map(|port| ("web".to_owned(), (PolicyProtocol::Tcp, port)));
            web.into_iter()
                .chain(dns.map(|dns| ("dns".to_owned(), dns)))
                .collect()
        });
    let pods = prop::collection::vec((0_usize..2, any_labels(), ports), 1..5);
    (prop::collection::vec(any_labels(), 2), pods).prop_map(|(namespaces, pods)| {
        let pods = pods.into_iter().map(|(place, labels, ports)| ModelPod {
            namespace: format!("n{place}"),
            labels,
            namespace_labels: namespaces[place].clone(),
            ports,
        });
        pods.collect()
    })
}

/// Pods belong to two clusters by turns.
fn identity(place: usize) -> u32 {
    let place = u32::try_from(place).unwrap();
    ((1 + place % 2) << 15) | (300 + place)
}

fn records(policies: &Policies, pods: &[ModelPod]) -> PolicyRecords {
    let numbered = policies.iter().enumerate();
    let subject = |pod: &ModelPod| {
        let namespace = pod.namespace_labels.iter();
        let namespace = namespace
            .map(|(key, value)| (format!("{NAMESPACE_LABELS_PREFIX}{key}"), value.clone()));
        let ports = pod.ports.iter();
        let ports = ports.map(|(name, (protocol, port))| port_name_label(name, *protocol, *port));
        Subject::new(
            &pod.namespace,
            namespace.chain(ports).chain(pod.labels.clone()),
        )
    };
    PolicyRecords {
        policies: numbered
            .map(|(place, (namespace, spec))| {
                (
                    name(&format!("{namespace}/p{place}")),
                    Arc::new(spec.clone()),
                )
            })
            .collect(),
        subjects: pods
            .iter()
            .enumerate()
            .map(|(place, pod)| (identity(place), subject(pod)))
            .collect(),
        ..PolicyRecords::default()
    }
}

/// Every pod against every other and the world, in both directions, with addresses of all ranges. Of the TCP ports
/// every `nth` one is tried.
fn attempts(pods: &[ModelPod], nth: usize) -> impl Iterator<Item = (usize, Other<'_>, Attempt)> {
    let ports = move || {
        (0..22)
            .step_by(nth)
            .map(|port| (6, port))
            .chain([(17, 5), (17, 11), (1, 0)])
    };
    let addresses = [
        "10.0.0.1",
        "10.1.0.1",
        "10.3.255.255",
        "192.0.2.1",
        "fd10:0:0:1::1",
        "::1",
    ];
    let others = pods
        .iter()
        .enumerate()
        .map(|(place, pod)| (identity(place), Some(pod)));
    let others: Vec<_> = others.chain([(IDENTITY_WORLD, None)]).collect();
    (0..pods.len()).flat_map(move |own| {
        let others = others.clone().into_iter().enumerate();
        others.flat_map(move |(turn, (other, pod))| {
            // Each pod has another address of both families; the world has all.
            let of_pod = [addresses[turn % 4], addresses[4 + turn % 2]];
            let own_addresses = if pod.is_some() {
                of_pod.to_vec()
            } else {
                addresses.to_vec()
            };
            own_addresses.into_iter().flat_map(move |address| {
                DIRECTIONS.into_iter().flat_map(move |direction| {
                    ports().map(move |(protocol, port)| {
                        let attempt = Attempt {
                            direction,
                            own: identity(own),
                            other,
                            protocol,
                            port,
                        };
                        let address = address.parse().unwrap();
                        (own, Other { address, pod }, attempt)
                    })
                })
            })
        })
    })
}

/// The same cases in every run.
fn cases(cases: u32) -> ProptestConfig {
    ProptestConfig {
        rng_seed: RngSeed::Fixed(30),
        ..ProptestConfig::with_cases(cases)
    }
}

proptest! {
    #![proptest_config(cases(200))]

    #[test]
    fn compiled_policies_decide_as_the_apis_text_says(policies in any_policies(), pods in any_pods()) {
        let own: BTreeSet<u32> = (0..pods.len()).map(identity).collect();
        let compiled = records(&policies, &pods).compile(&own, ROOM, &HashMap::new());
        prop_assert!(compiled.too_large.is_empty());
        for (own, other, attempt) in attempts(&pods, 1) {
            prop_assert_eq!(
                passes(&compiled.tables, &attempt, other.address),
                model_allows(&policies, &pods[own], other, &attempt),
                "{:?} {:?}", attempt, other
            );
        }
    }
}

proptest! {
    #![proptest_config(cases(40))]

    #[test]
    fn between_two_states_every_packet_is_judged_by_one_of_them(
        before in any_policies(),
        after in any_policies(),
        pods in any_pods(),
    ) {
        let own: BTreeSet<u32> = (0..pods.len()).map(identity).collect();
        let before = records(&before, &pods).compile(&own, ROOM, &HashMap::new()).tables;
        let after = records(&after, &pods).compile(&own, ROOM, &before.blocks).tables;
        let judged = |tables: &PolicyTables| -> Vec<bool> {
            let attempts = attempts(&pods, 3);
            attempts.map(|(_, other, attempt)| passes(tables, &attempt, other.address)).collect()
        };
        let (first, last) = (judged(&before), judged(&after));
        let mut tables = before.clone();
        for step in before.steps_to(&after) {
            tables.commit(&step);
            for (place, now) in judged(&tables).into_iter().enumerate() {
                prop_assert!(
                    now == first[place] || now == last[place],
                    "{:?} after {:?}", attempts(&pods, 3).nth(place), step
                );
            }
        }
        prop_assert_eq!(tables, after);
    }
}

proptest! {
    #![proptest_config(cases(10))]

    #[test]
    fn a_judgement_says_what_the_compiled_policies_do(policies in any_policies(), pods in any_pods()) {
        let records = records(&policies, &pods);
        let own: BTreeSet<u32> = (0..pods.len()).map(identity).collect();
        let compiled = records.compile(&own, ROOM, &HashMap::new());
        for (_, other, attempt) in attempts(&pods, 7) {
            let judgement = records.judge(&attempt, other.address, true).unwrap();
            let passes = passes(&compiled.tables, &attempt, other.address);
            prop_assert_eq!(judgement.allows(attempt.port), passes, "{:?} {:?}", attempt, other);
            let is_named = judgement.selecting.is_empty() || !judgement.allowing.is_empty();
            prop_assert_eq!(is_named, passes, "{:?} {:?}", attempt, judgement);
        }
    }
}

//! Cilium's policies, beside those of Kubernetes, against a model that is written from Cilium's documentation.

use clustermesh_api::manifest::{
    CidrGroupManifest, CiliumCidr, CiliumDefaultDeny, CiliumEgress, CiliumEntity, CiliumIngress,
    CiliumPort, CiliumPortRule, CiliumProtocol, CiliumRule,
};

use super::*;
use crate::kernel::plan::Entries;

/// Names of the clusters of the tests; the first one's pods are under the policies.
const CLUSTERS: [&str; 2] = ["here", "west"];

/// One rule: the other side and ports.
#[derive(Clone, Debug)]
struct ModelSide {
    direction: PolicyType,
    is_deny: bool,
    endpoints: Option<Vec<LabelSelector>>,
    entities: Option<Vec<CiliumEntity>>,
    ranges: Option<Vec<IpBlock>>,
    ports: Vec<ModelPort>,
}

#[derive(Clone, Debug)]
struct ModelPort {
    port: CiliumPort,
    /// With a rule about requests, which nothing enforces.
    has_requests: bool,
}

#[derive(Clone, Debug)]
struct ModelRule {
    /// Empty: a clusterwide policy.
    namespace: String,
    pods: LabelSelector,
    sides: Vec<ModelSide>,
    default_deny: CiliumDefaultDeny,
}

/// "k8s:" and "any:" say where a label comes from.
fn without_sources(selector: &LabelSelector) -> LabelSelector {
    let plain = |key: &String| match key.split_once(':') {
        Some((_, key)) => key.to_owned(),
        None => key.clone(),
    };
    let labels = selector.match_labels.iter();
    LabelSelector {
        match_labels: labels
            .map(|(key, value)| (plain(key), value.clone()))
            .collect(),
        match_expressions: selector.match_expressions.clone(),
    }
}

/// An endpoint has its namespace, and the labels of its namespace, among its own labels.
fn endpoint_matches(selector: &LabelSelector, pod: &ModelPod) -> bool {
    let mut labels = pod.labels.clone();
    labels.insert(
        "io.kubernetes.pod.namespace".to_owned(),
        pod.namespace.clone(),
    );
    for (key, value) in &pod.namespace_labels {
        let key = format!("io.cilium.k8s.namespace.labels.{key}");
        labels.insert(key, value.clone());
    }
    selector_matches(&without_sources(selector), &labels)
}

/// "the policy … applies to endpoints in the namespace of the policy", unless a selector names another one.
fn is_in_scope(selector: &LabelSelector, namespace: &str, pod: &ModelPod) -> bool {
    let selector = without_sources(selector);
    let mut keys = selector.match_labels.keys();
    let names_it = keys.any(|key| {
        key == "io.kubernetes.pod.namespace" || key.starts_with("io.cilium.k8s.namespace.labels.")
    });
    namespace.is_empty() || names_it || pod.namespace == namespace
}

fn side_matches(
    side: &ModelSide,
    namespace: &str,
    own: &ModelPod,
    other: Other<'_>,
    attempt: &Attempt,
) -> bool {
    let names_peers = side.endpoints.is_some() || side.entities.is_some() || side.ranges.is_some();
    // "{}" puts the pod into default deny, and allows nothing.
    if !names_peers && side.ports.is_empty() {
        return false;
    }
    let asked = match side.direction {
        PolicyType::Ingress => Some(own),
        PolicyType::Egress => other.pod,
    };
    let has_port = |port: &ModelPort| {
        let ports = port.port.ports();
        let mut ports = ports.iter();
        !port.has_requests
            && ports.any(|port| port_matches(port, attempt.protocol, attempt.port, asked))
    };
    if !side.ports.is_empty() && !side.ports.iter().any(has_port) {
        return false;
    }
    let is_endpoint = |selector: &LabelSelector| {
        other.pod.is_some_and(|pod| {
            is_in_scope(selector, namespace, pod) && endpoint_matches(selector, pod)
        })
    };
    let is_entity = |entity: &CiliumEntity| match entity {
        CiliumEntity::All => true,
        CiliumEntity::World => attempt.other == IDENTITY_WORLD,
        CiliumEntity::RemoteNode => attempt.other == IDENTITY_REMOTE_NODE,
        CiliumEntity::Cluster => {
            let is_own = |pod: &ModelPod| side.is_deny || pod.labels[CLUSTER_LABEL] == CLUSTERS[0];
            attempt.other == IDENTITY_REMOTE_NODE || other.pod.is_some_and(is_own)
        }
        _ => false,
    };
    // "CIDR rules do not apply to traffic where both sides … are managed by Cilium", nor to nodes.
    let is_range =
        |range: &IpBlock| attempt.other == IDENTITY_WORLD && block_has(range, other.address);
    !names_peers
        || side.endpoints.iter().flatten().any(is_endpoint)
        || side.entities.iter().flatten().any(is_entity)
        || side.ranges.iter().flatten().any(is_range)
}

/// "Deny policies … take precedence over allow policies". Kubernetes' policies isolate and allow as any other.
fn model_passes(
    (kubernetes, cilium): &(Policies, Vec<ModelRule>),
    own: &ModelPod,
    other: Other<'_>,
    attempt: &Attempt,
) -> bool {
    let (mut closed, mut allowed) = model_judges(kubernetes, own, other, attempt);
    for rule in cilium {
        let is_selected = rule.namespace.is_empty() || rule.namespace == own.namespace;
        if !is_selected || !endpoint_matches(&rule.pods, own) {
            continue;
        }
        let sides = rule.sides.iter();
        let sides: Vec<&ModelSide> = sides
            .filter(|side| side.direction == attempt.direction)
            .collect();
        let switch = match attempt.direction {
            PolicyType::Ingress => rule.default_deny.ingress,
            PolicyType::Egress => rule.default_deny.egress,
        };
        closed |= switch.unwrap_or(!sides.is_empty());
        for side in sides {
            if side_matches(side, &rule.namespace, own, other, attempt) {
                if side.is_deny {
                    return false;
                }
                allowed = true;
            }
        }
    }
    !closed || allowed
}

fn any_endpoints() -> impl Strategy<Value = LabelSelector> {
    let more = prop::option::of(select(vec![
        ("io.kubernetes.pod.namespace", "n0"),
        ("k8s:io.kubernetes.pod.namespace", "n1"),
        ("io.cilium.k8s.namespace.labels.a", "x"),
        ("any:io.cilium.k8s.policy.cluster", "west"),
        ("io.cilium.k8s.policy.cluster", "here"),
    ]));
    (any_selector(), more).prop_map(|(mut selector, more)| {
        let more = more.map(|(key, value)| (key.to_owned(), value.to_owned()));
        selector.match_labels.extend(more);
        selector
    })
}

fn any_port() -> impl Strategy<Value = ModelPort> {
    let protocol = select(vec![
        CiliumProtocol::Any,
        CiliumProtocol::Tcp,
        CiliumProtocol::Udp,
    ]);
    let number = (1_u16..12, prop::option::of(0_u16..9))
        .prop_map(|(first, more)| (first.to_string(), more.map(|more| i32::from(first + more))));
    let name = select(vec!["web", "dns"]).prop_map(|name| (name.to_owned(), None::<i32>));
    let port = prop_oneof![3 => number, 1 => name];
    (protocol, port, prop::bool::weighted(0.2)).prop_map(
        |(protocol, (port, end_port), has_requests)| ModelPort {
            port: CiliumPort {
                port,
                end_port,
                protocol,
            },
            has_requests,
        },
    )
}

fn any_side() -> impl Strategy<Value = ModelSide> {
    let entity = select(vec![
        CiliumEntity::All,
        CiliumEntity::Cluster,
        CiliumEntity::World,
        CiliumEntity::RemoteNode,
        CiliumEntity::KubeApiserver,
    ]);
    let direction = select(vec![PolicyType::Ingress, PolicyType::Egress]);
    let peers = (
        prop::option::weighted(0.5, prop::collection::vec(any_endpoints(), 0..3)),
        prop::option::weighted(0.3, prop::collection::vec(entity, 0..3)),
        prop::option::weighted(0.3, prop::collection::vec(any_block(), 0..3)),
    );
    let ports = prop::collection::vec(any_port(), 0..3);
    (direction, prop::bool::weighted(0.3), peers, ports).prop_map(
        |(direction, is_deny, (endpoints, entities, ranges), mut ports)| {
            for port in &mut ports {
                // Rules that deny cannot have them: manifests that say so are refused.
                port.has_requests &= !is_deny;
            }
            ModelSide {
                direction,
                is_deny,
                endpoints,
                entities,
                ranges,
                ports,
            }
        },
    )
}

fn any_rules() -> impl Strategy<Value = Vec<ModelRule>> {
    let namespace = select(vec!["", "n0", "n1"]);
    let switch = || prop::option::weighted(0.2, any::<bool>());
    let sides = prop::collection::vec(any_side(), 1..4);
    let rule = (namespace, any_selector(), sides, switch(), switch()).prop_map(
        |(namespace, pods, sides, ingress, egress)| ModelRule {
            namespace: namespace.to_owned(),
            pods,
            sides,
            default_deny: CiliumDefaultDeny { ingress, egress },
        },
    );
    prop::collection::vec(rule, 0..4)
}

/// Few of Kubernetes' own, so that Cilium's decide.
fn any_mixture() -> impl Strategy<Value = (Policies, Vec<ModelRule>)> {
    let kubernetes = any_policies().prop_map(|mut policies| {
        policies.truncate(1);
        policies
    });
    (kubernetes, any_rules())
}

/// Every second pod is of the other cluster.
fn in_clusters(mut pods: Vec<ModelPod>) -> Vec<ModelPod> {
    for (place, pod) in pods.iter_mut().enumerate() {
        let cluster = CLUSTERS[place % 2].to_owned();
        pod.labels.insert(CLUSTER_LABEL.to_owned(), cluster);
    }
    pods
}

fn written(rule: &ModelRule) -> CiliumRule {
    let mut written = CiliumRule {
        endpoint_selector: Some(rule.pods.clone()),
        enable_default_deny: rule.default_deny,
        ..CiliumRule::default()
    };
    for side in &rule.sides {
        let ranges = side.ranges.as_ref().map(|ranges| {
            let ranges = ranges.iter().map(|range| CiliumCidr {
                cidr: range.cidr.clone(),
                except: range.except.clone(),
                ..CiliumCidr::default()
            });
            ranges.collect()
        });
        let ports = side.ports.iter().map(|port| CiliumPortRule {
            ports: vec![port.port.clone()],
            rules: port
                .has_requests
                .then(|| serde_json::json!({"l7proto": "cassandra"})),
            ..CiliumPortRule::default()
        });
        let to_ports = ports.collect();
        let (endpoints, entities) = (side.endpoints.clone(), side.entities.clone());
        match side.direction {
            PolicyType::Ingress => {
                let rules = if side.is_deny {
                    &mut written.ingress_deny
                } else {
                    &mut written.ingress
                };
                rules.push(CiliumIngress {
                    from_endpoints: endpoints,
                    from_entities: entities,
                    from_cidr_set: ranges,
                    to_ports,
                    ..CiliumIngress::default()
                });
            }
            PolicyType::Egress => {
                let rules = if side.is_deny {
                    &mut written.egress_deny
                } else {
                    &mut written.egress
                };
                rules.push(CiliumEgress {
                    to_endpoints: endpoints,
                    to_entities: entities,
                    to_cidr_set: ranges,
                    to_ports,
                    ..CiliumEgress::default()
                });
            }
        }
    }
    written
}

fn mixed((kubernetes, cilium): &(Policies, Vec<ModelRule>), pods: &[ModelPod]) -> PolicyRecords {
    let mut records = records(kubernetes, pods);
    for (place, rule) in cilium.iter().enumerate() {
        let name = PolicyName {
            namespace: rule.namespace.as_str().into(),
            name: format!("c{place}").into(),
        };
        records
            .cilium
            .insert(name, CiliumRules::from([written(rule)]));
    }
    records
}

/// The pods of the first cluster.
fn own_of(pods: &[ModelPod]) -> BTreeSet<u32> {
    (0..pods.len()).step_by(2).map(identity).collect()
}

/// Those of the first cluster's pods; nodes try what the world tries.
fn tries(pods: &[ModelPod], nth: usize) -> impl Iterator<Item = (usize, Other<'_>, Attempt)> {
    let all = attempts(pods, nth).filter(|(own, _, _)| own % 2 == 0);
    all.flat_map(|(own, other, attempt)| {
        let by_node = Attempt {
            other: IDENTITY_REMOTE_NODE,
            ..attempt
        };
        let by_node = other.pod.is_none().then_some((own, other, by_node));
        std::iter::once((own, other, attempt)).chain(by_node)
    })
}

/// The part of a step that a map takes when it has no room for all of it.
fn half(step: &PolicyStep) -> PolicyStep {
    match step.clone() {
        PolicyStep::Policies(Entries::Upsert(mut pairs)) => {
            pairs.truncate(pairs.len().div_ceil(2));
            PolicyStep::Policies(Entries::Upsert(pairs))
        }
        PolicyStep::Blocks(Entries::Upsert(mut pairs)) => {
            pairs.truncate(pairs.len().div_ceil(2));
            PolicyStep::Blocks(Entries::Upsert(pairs))
        }
        other => other,
    }
}

proptest! {
    #![proptest_config(cases(200))]

    #[test]
    fn compiled_policies_decide_as_ciliums_documentation_says(policies in any_mixture(), pods in any_pods()) {
        let pods = in_clusters(pods);
        let compiled = mixed(&policies, &pods).compile(&own_of(&pods), ROOM, &HashMap::new());
        prop_assert!(compiled.too_large.is_empty());
        for (own, other, attempt) in tries(&pods, 3) {
            prop_assert_eq!(
                passes(&compiled.tables, &attempt, other.address),
                model_passes(&policies, &pods[own], other, &attempt),
                "{:?} {:?}", attempt, other
            );
        }
    }
}

proptest! {
    #![proptest_config(cases(40))]

    #[test]
    fn denials_are_in_force_at_every_step_between_two_states(
        before in any_mixture(),
        after in any_mixture(),
        pods in any_pods(),
    ) {
        let pods = in_clusters(pods);
        let own = own_of(&pods);
        let before = mixed(&before, &pods).compile(&own, ROOM, &HashMap::new()).tables;
        let after = mixed(&after, &pods).compile(&own, ROOM, &before.blocks).tables;
        let judged = |tables: &PolicyTables| -> Vec<bool> {
            let tries = tries(&pods, 5);
            tries.map(|(_, other, attempt)| passes(tables, &attempt, other.address)).collect()
        };
        let (first, last) = (judged(&before), judged(&after));
        let mut tables = before.clone();
        for step in before.steps_to(&after) {
            tables.commit(&step);
            for (place, now) in judged(&tables).into_iter().enumerate() {
                prop_assert!(
                    now == first[place] || now == last[place],
                    "{:?} after {:?}", tries(&pods, 5).nth(place), step
                );
            }
        }
        prop_assert_eq!(&tables, &after);
        // Without room for both states too much may be dropped, and nothing else passes.
        let mut tables = before.clone();
        for step in before.steps_to_capacity_for(&after) {
            tables.commit(&step);
            for (place, now) in judged(&tables).into_iter().enumerate() {
                prop_assert!(!now || first[place] || last[place], "after {:?}", step);
            }
        }
        // Of a step that finds no room the kernel has a part, and nobody knows which.
        let mut held = before.clone();
        for cut in before.steps_to(&after) {
            let (mut kernel, mut known) = (held.clone(), held.clone());
            kernel.commit(&half(&cut));
            for steps in [PolicyTables::steps_to_capacity_for, PolicyTables::steps_to] {
                for step in steps(&known, &after) {
                    known.commit(&step);
                    kernel.commit(&step);
                }
            }
            prop_assert_eq!(&kernel, &after, "after a part of {:?}", cut);
            held.commit(&cut);
        }
    }
}

proptest! {
    #![proptest_config(cases(30))]

    #[test]
    fn a_judgement_says_what_the_compiled_policies_do_and_who_denies(policies in any_mixture(), pods in any_pods()) {
        let pods = in_clusters(pods);
        let records = mixed(&policies, &pods);
        let compiled = records.compile(&own_of(&pods), ROOM, &HashMap::new());
        for (_, other, attempt) in tries(&pods, 11) {
            let judgement = records.judge(&attempt, other.address, true).unwrap();
            let passes = passes(&compiled.tables, &attempt, other.address);
            prop_assert_eq!(judgement.allows(attempt.port), passes, "{:?} {:?}", attempt, other);
            let is_denied = !judgement.denying.is_empty();
            prop_assert!(!(is_denied && passes), "{:?} {:?}", attempt, judgement);
            let is_allowed = !judgement.allowing.is_empty();
            prop_assert!(passes || is_denied || !is_allowed, "{:?} {:?}", attempt, judgement);
        }
    }
}

#[test]
fn a_drop_names_the_policy_that_denies() {
    let rule: CiliumRule = serde_json::from_str(
        r#"{"endpointSelector":{},"enableDefaultDeny":{"ingress":false},
            "ingressDeny":[{"fromEndpoints":[{"matchLabels":{"app":"web"}}],"toPorts":[{"ports":[{"port":"22"}]}]}]}"#,
    )
    .unwrap();
    let name = PolicyName {
        namespace: "".into(),
        name: "no-ssh".into(),
    };
    let records = PolicyRecords {
        cilium: [(name, CiliumRules::from([rule]))].into(),
        subjects: [
            (300, subject("shop", &[("app", "db")])),
            (301, subject("shop", &[("app", "web")])),
        ]
        .into(),
        ..PolicyRecords::default()
    };
    let tables = records.compile(&[300].into(), ROOM, &HashMap::new()).tables;
    let attempt = |port| Attempt {
        direction: PolicyType::Ingress,
        own: 300,
        other: 301,
        protocol: 6,
        port,
    };
    assert!(passes(&tables, &attempt(80), ELSEWHERE));
    assert!(!passes(&tables, &attempt(22), ELSEWHERE));
    let denial = records.explain(&attempt(22));
    let names: Vec<String> = denial.policies.iter().map(ToString::to_string).collect();
    assert_eq!(names, ["CiliumClusterwideNetworkPolicy no-ssh"]);
    assert_eq!(
        denial.missing,
        "ingress from shop/app=web to TCP port 22 of shop/app=db, which a rule denies"
    );
}

#[test]
fn a_group_stands_for_its_ranges_by_name_and_by_labels() {
    let group: CidrGroupManifest = serde_json::from_str(
        r#"{"apiVersion":"cilium.io/v2","kind":"CiliumCIDRGroup","metadata":{"name":"bad","labels":{"list":"block"}},
            "spec":{"externalCIDRs":["192.0.2.0/24","198.51.100.7"]}}"#,
    )
    .unwrap();
    for set in [
        r#"{"cidrGroupRef":"bad","except":["192.0.2.8/32"]}"#,
        r#"{"cidrGroupSelector":{"matchLabels":{"list":"block"}},"except":["192.0.2.8/32"]}"#,
    ] {
        let rule = format!(
            r#"{{"endpointSelector":{{}},"enableDefaultDeny":{{"ingress":false}},"ingressDeny":[{{"fromCIDRSet":[{set}]}}]}}"#
        );
        let rule: CiliumRule = serde_json::from_str(&rule).unwrap();
        let mut records = PolicyRecords {
            cilium: [(name("shop/guard"), CiliumRules::from([rule]))].into(),
            subjects: [(300, subject("shop", &[("app", "db")]))].into(),
            ..PolicyRecords::default()
        };
        let attempt = Attempt {
            direction: PolicyType::Ingress,
            own: 300,
            other: IDENTITY_WORLD,
            protocol: 6,
            port: 80,
        };
        let found = |records: &PolicyRecords| {
            let tables = records.compile(&[300].into(), ROOM, &HashMap::new()).tables;
            ["192.0.2.1", "192.0.2.8", "198.51.100.7", "198.51.100.8"]
                .map(|address| passes(&tables, &attempt, address.parse().unwrap()))
        };
        assert_eq!(found(&records), [true; 4], "no such group");
        records.groups = Arc::new([("bad".into(), group.clone())].into());
        assert_eq!(found(&records), [false, true, false, true], "{set}");
    }
}

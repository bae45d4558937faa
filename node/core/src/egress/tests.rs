use clustermesh_api::manifest::{
    EgressGatewayPolicySpec, EgressGatewayPolicyStatus, Metadata, Object,
};

use super::*;
use crate::records::NodeRecord;
use crate::shared::SharedMap;

const BILLING: u32 = 65_537;
const OTHER: u32 = 65_538;

/// A policy `shop/NAME` for `app=billing`, with gateways `a/NODE`.
fn policy(name: &str, spec: &str, nodes: &[&str]) -> (PolicyName, Arc<StoredEgressGatewayPolicy>) {
    let mut spec: EgressGatewayPolicySpec = serde_json::from_str(spec).unwrap();
    spec.pod_selector
        .match_labels
        .insert("app".to_owned(), "billing".to_owned());
    let gateways = nodes.iter().map(|node| PlannedGateway {
        cluster: "a".to_owned(),
        node: (*node).to_owned(),
        ..PlannedGateway::default()
    });
    let stored = StoredEgressGatewayPolicy {
        object: Object {
            api_version: String::new(),
            kind: String::new(),
            metadata: Metadata::default(),
            spec,
        },
        status: EgressGatewayPolicyStatus {
            gateways: gateways.collect(),
            next: Vec::new(),
        },
    };
    let name = PolicyName {
        namespace: "shop".into(),
        name: name.into(),
    };
    (name, Arc::new(stored))
}

/// Node `n7` has index 7, `doubtful-7` and `unable-7`, too; `here` is this one, all others are dead.
fn see(_: &PolicyName, gateway: &PlannedGateway) -> Sight {
    let node = gateway.node.as_str();
    let ranks = [
        ("n", Rank::Good),
        ("doubtful-", Rank::Doubtful),
        ("unable-", Rank::Unable),
    ];
    let mut named = ranks.into_iter().filter_map(|(prefix, rank)| {
        let index = node.strip_prefix(prefix)?.parse().ok()?;
        let place = Place::Node(index);
        Some(Sight {
            place,
            rank,
            order: 0,
        })
    });
    let (here, dead) = ((Place::Here, Rank::Good), (Place::Nowhere, Rank::Dead));
    let (place, rank) = if node == "here" { here } else { dead };
    named.next().unwrap_or(Sight {
        place,
        rank,
        order: 0,
    })
}

struct World {
    policies: EgressPolicies,
    node: Option<PolicyNode>,
    inside: Vec<IpNetwork>,
    service: Service,
}

impl World {
    fn new(
        policies: impl IntoIterator<Item = (PolicyName, Arc<StoredEgressGatewayPolicy>)>,
    ) -> Self {
        Self {
            policies: policies.into_iter().collect(),
            node: None,
            inside: vec!["10.96.0.0/12".parse().unwrap()],
            service: Service {
                is_ready: true,
                ..Service::default()
            },
        }
    }

    fn compile(&self, entries_max: usize) -> Compiled {
        let subject = |app: &str| Subject::new("shop", [("app".to_owned(), app.to_owned())]);
        let subjects = SharedMap::from([(BILLING, subject("billing")), (OTHER, subject("other"))]);
        let records = Records {
            policies: &self.policies,
            subjects: &subjects,
            node: self.node.as_ref(),
            inside: &self.inside,
            service: &self.service,
        };
        compile(&records, see, entries_max)
    }

    /// Returns the gateway's index for an address, or why there is none.
    fn way(&self, identity: u32, address: &str) -> Result<u32, &'static str> {
        let compiled = self.compile(EGRESS_ENTRIES_WANTED_MAX);
        let Some((_, value)) = compiled.find(identity, address.parse().unwrap()) else {
            return Err("no policy");
        };
        match value.flags {
            flags if flags & EGRESS_EXCEPTION != 0 => Err("exception"),
            flags if flags & EGRESS_OPEN != 0 => Ok(value.node_index),
            _ => Err("no gateway"),
        }
    }
}

#[test]
fn selected_pods_have_the_first_gateway_that_lives() {
    let spec = r#"{"destinationCIDRs":["203.0.113.0/24"],"excludedCIDRs":["203.0.113.8/32"]}"#;
    let world = World::new([policy("p", spec, &["dead", "n2", "n3"])]);
    assert_eq!(world.way(BILLING, "203.0.113.9"), Ok(2));
    assert_eq!(world.way(BILLING, "203.0.113.8"), Err("exception"));
    assert_eq!(world.way(BILLING, "203.0.114.1"), Err("no policy"));
    assert_eq!(world.way(OTHER, "203.0.113.9"), Err("no policy"));
    let world = World::new([policy("p", spec, &["dead"])]);
    assert_eq!(world.way(BILLING, "203.0.113.9"), Err("no gateway"));
    let world = World::new([policy("p", spec, &[])]);
    assert_eq!(world.way(BILLING, "203.0.113.9"), Err("no gateway"));
}

#[test]
fn a_gateway_serves_also_while_another_one_is_preferred_and_only_when_it_is_ready() {
    let spec = r#"{"destinationCIDRs":["203.0.113.0/24"]}"#;
    let mut world = World::new([policy("p", spec, &["n2", "here"])]);
    let flags = |world: &World| {
        let compiled = world.compile(EGRESS_ENTRIES_WANTED_MAX);
        compiled.entries.values().next().unwrap().flags & !EGRESS_GROUP_MASK
    };
    assert_eq!(flags(&world), EGRESS_OPEN | EGRESS_SERVED);
    assert_eq!(world.way(BILLING, "203.0.113.9"), Ok(2));
    world.service.is_ready = false;
    assert_eq!(flags(&world), EGRESS_OPEN);
    let mut world = World::new([policy("p", spec, &["here", "n2"])]);
    assert_eq!(world.way(BILLING, "203.0.113.9"), Ok(NODE_INDEX_LOCAL));
    world.service.is_ready = false;
    assert_eq!(world.way(BILLING, "203.0.113.9"), Ok(2));
}

#[test]
fn gateways_that_are_in_doubt_serve_only_where_no_better_one_lives() {
    let spec = r#"{"destinationCIDRs":["203.0.113.0/24"]}"#;
    for (gateways, expected) in [
        (&["doubtful-1", "n2"][..], Ok(2)),
        (&["unable-1", "doubtful-2"], Ok(2)),
        (&["unable-1", "doubtful-2", "doubtful-3"], Ok(2)),
        (&["unable-1", "dead"], Ok(1)),
        (&["dead"], Err("no gateway")),
    ] {
        let world = World::new([policy("p", spec, gateways)]);
        assert_eq!(world.way(BILLING, "203.0.113.9"), expected, "{gateways:?}");
    }
}

#[test]
fn connections_know_their_gateways_again_in_any_order() {
    let planned = |nodes: &[&str]| policy("p", "{}", nodes).1.status.gateways.clone();
    let first = group(&planned(&["n1", "n2"]));
    assert_eq!(first, group(&planned(&["n2", "n1"])));
    assert_eq!(first & !EGRESS_GROUP_MASK, 0);
    for others in [&["n1"][..], &["n1", "n3"], &["n1", "n2", "n3"], &[]] {
        assert_ne!(first, group(&planned(others)), "{others:?}");
    }
}

#[test]
fn of_policies_that_overlap_the_most_specific_counts_and_exceptions_are_their_own() {
    let world = World::new([
        policy(
            "a-all",
            r#"{"destinationCIDRs":["0.0.0.0/0"],"excludedCIDRs":["203.0.113.0/24","198.51.100.0/24"]}"#,
            &["n1"],
        ),
        policy(
            "b-some",
            r#"{"destinationCIDRs":["203.0.0.0/16"]}"#,
            &["n2"],
        ),
        policy(
            "c-same",
            r#"{"destinationCIDRs":["203.0.0.0/16"]}"#,
            &["n3"],
        ),
        policy(
            "d-one",
            r#"{"destinationCIDRs":["203.0.113.9/32"]}"#,
            &["n4"],
        ),
    ]);
    let subject = Subject::new("shop", [("app".to_owned(), "billing".to_owned())]);
    let by = |address: &str| {
        let pods = (BILLING, &subject);
        let name = deciding(&world.policies, pods, None, address.parse().unwrap());
        name.map(|name| name.name.to_string())
    };
    for (address, expected) in [
        ("192.0.2.1", Some("a-all")),
        ("198.51.100.1", None),
        ("203.0.113.1", Some("b-some")),
        ("203.0.113.9", Some("d-one")),
    ] {
        assert_eq!(by(address).as_deref(), expected, "{address}");
    }
    for (address, expected) in [
        ("192.0.2.1", Ok(1)),
        ("198.51.100.1", Err("exception")),
        ("203.0.1.1", Ok(2)),
        ("203.0.113.1", Ok(2)),
        ("203.0.113.9", Ok(4)),
        // A service, and what belongs to the link.
        ("10.100.1.1", Err("exception")),
        ("169.254.169.254", Err("exception")),
        ("2001:db8::1", Err("no policy")),
    ] {
        assert_eq!(world.way(BILLING, address), expected, "{address}");
    }
}

#[test]
fn a_policy_of_the_whole_cluster_selects_pods_by_their_namespaces() {
    let way = |selectors: &str| {
        let spec = r#"{"selectors":SELECTORS,"destinationCIDRs":["203.0.113.0/24"]}"#;
        let (mut name, policy) = policy("p", &spec.replace("SELECTORS", selectors), &["n2"]);
        name.namespace = "".into();
        World::new([(name, policy)]).way(BILLING, "203.0.113.9")
    };
    let none = Err("no policy");
    for (selectors, expected) in [
        (
            r#"[{"podSelector":{"matchLabels":{"app":"billing"}}}]"#,
            Ok(2),
        ),
        (
            r#"[{"podSelector":{"matchLabels":{"app":"cart"}}},{}]"#,
            Ok(2),
        ),
        (
            r#"[{"podSelector":{"matchLabels":{"io.kubernetes.pod.namespace":"shop"}}}]"#,
            Ok(2),
        ),
        (
            r#"[{"podSelector":{"matchLabels":{"io.kubernetes.pod.namespace":"bank"}}}]"#,
            none,
        ),
        (
            r#"[{"namespaceSelector":{"matchLabels":{"kubernetes.io/metadata.name":"shop"}}}]"#,
            Ok(2),
        ),
        (
            r#"[{"namespaceSelector":{"matchLabels":{"team":"bank"}}}]"#,
            none,
        ),
        (r#"[{"identities":[65537]}]"#, Ok(2)),
        (r#"[{"identities":[65538]}]"#, none),
    ] {
        assert_eq!(way(selectors), expected, "{selectors}");
    }
}

/// A policy of the whole cluster for `app=billing` on the nodes of a rack, with a gateway here that gives this address.
fn of_rack(name: &str, rack: &str, address: &str) -> (PolicyName, Arc<StoredEgressGatewayPolicy>) {
    let spec = r#"{"destinationCIDRs":["203.0.113.0/24"],"selectors":[
        {"podSelector":{"matchLabels":{"app":"billing"}},"nodeSelector":{"matchLabels":{"rack":"RACK"}}}]}"#;
    let (mut name, policy) = policy(name, &spec.replace("RACK", rack), &["here"]);
    name.namespace = "".into();
    let mut policy = (*policy).clone();
    policy.status.gateways[0].addresses = vec![address.parse().unwrap()];
    (name, Arc::new(policy))
}

#[test]
fn a_gateway_serves_pods_of_other_nodes_though_the_policy_is_not_for_its_own() {
    const FIRST: &str = "198.51.100.1";
    const SECOND: &str = "198.51.100.2";
    let record = NodeRecord {
        labels: [("rack", "7")].into_iter().collect(),
        ..NodeRecord::default()
    };
    let flags = |policies: Vec<_>| {
        let mut world = World::new(policies);
        world.node = Some(PolicyNode::new("a", "here", &record, false, |_| true));
        let addresses = [FIRST, SECOND].map(|ip| vec![ip.parse().unwrap()]);
        world.service.numbers = addresses.into_iter().zip(1..).collect();
        let compiled = world.compile(EGRESS_ENTRIES_WANTED_MAX);
        let value = compiled.entries.values().next().unwrap();
        let is_clear = compiled.unclear.is_empty();
        (value.flags & !EGRESS_GROUP_MASK, is_clear)
    };
    let number = |number: u32| number << EGRESS_ADDRESS_SHIFT;
    let own = EGRESS_OPEN | EGRESS_SERVED | number(1);
    assert_eq!(flags(vec![of_rack("p", "7", FIRST)]), (own, true));
    let others = EGRESS_OTHERS | EGRESS_SERVED | number(2);
    assert_eq!(flags(vec![of_rack("p", "8", SECOND)]), (others, true));
    // Packets do not say from which rack they come.
    let both = vec![of_rack("p", "7", FIRST), of_rack("q", "8", SECOND)];
    assert_eq!(flags(both), (EGRESS_OPEN, false));
    let both = vec![of_rack("p", "7", FIRST), of_rack("q", "8", FIRST)];
    assert_eq!(flags(both), (own, true));
}

#[test]
fn a_policy_for_the_pods_of_a_named_node_also_holds_on_a_machine() {
    let spec = r#"{"destinationCIDRs":["203.0.113.0/24"],"selectors":[
        {"podSelector":{"matchLabels":{"app":"billing"}},"nodeSelector":{"matchLabels":{"kubernetes.io/hostname":"vm"}}}]}"#;
    let machine = NodeRecord {
        machine_key: Some("k1".into()),
        ..NodeRecord::default()
    };
    let is_dropped = |node| {
        let (mut name, policy) = policy("p", spec, &[]);
        name.namespace = "".into();
        let mut world = World::new([(name, policy)]);
        world.node = Some(PolicyNode::new("a", node, &machine, false, |_| true));
        world.way(BILLING, "203.0.113.9") == Err("no gateway")
    };
    assert_eq!(["vm", "other"].map(is_dropped), [true, false]);
}

#[test]
fn the_address_of_a_device_is_known_to_its_gateway() {
    let spec = r#"{"destinationCIDRs":["203.0.113.0/24"]}"#;
    let (name, policy) = policy("p", spec, &["here"]);
    let mut policy = (*policy).clone();
    policy.status.gateways[0].interface = Some("eth1".to_owned());
    let mut world = World::new([(name, Arc::new(policy))]);
    assert_eq!(world.way(BILLING, "203.0.113.9"), Err("no gateway"));
    let address: IpAddr = "198.51.100.1".parse().unwrap();
    let devices = [("eth1".to_owned(), vec![address])];
    world.service.devices = devices.into();
    world.service.numbers = [(vec![address], 3)].into();
    assert_eq!(world.way(BILLING, "203.0.113.9"), Ok(NODE_INDEX_LOCAL));
}

#[test]
fn all_of_ipv6_is_nothing_of_ipv4() {
    let all_v6 = policy("p", r#"{"destinationCIDRs":["::/0"]}"#, &["n6"]);
    let world = World::new([all_v6.clone()]);
    assert_eq!(world.way(BILLING, "2001:db8::1"), Ok(6));
    assert_eq!(world.way(BILLING, "203.0.113.9"), Err("exception"));
    let all_v4 = policy("q", r#"{"destinationCIDRs":["0.0.0.0/0"]}"#, &["n4"]);
    let world = World::new([all_v6, all_v4]);
    assert_eq!(world.way(BILLING, "2001:db8::1"), Ok(6));
    assert_eq!(world.way(BILLING, "203.0.113.9"), Ok(4));
}

#[test]
fn what_finds_no_room_lets_nothing_out() {
    let spec = r#"{"destinationCIDRs":["203.0.113.0/24","198.51.100.0/24","192.0.2.0/24"]}"#;
    let world = World::new([policy("p", spec, &["n2"])]);
    let compiled = world.compile(2);
    assert_eq!(compiled.too_large, BTreeSet::from([BILLING]));
    assert_eq!(compiled.entries.len(), 2);
    assert!(compiled.entries.values().all(|value| value.flags == 0));
}

use clustermesh_api::manifest::{
    EgressGatewayPolicySpec, EgressGatewayPolicyStatus, Metadata, Object, PlannedGateway,
    StoredEgressGatewayPolicy,
};
use clustermesh_ebpf::abi::{
    EGRESS_GROUP_MASK, EGRESS_OPEN, EGRESS_SERVED, NODE_INDEX_LOCAL, connection_way, v4_mapped,
};
use clustermesh_node_core::Observation;
use clustermesh_node_core::change::Change;
use clustermesh_node_core::health::reachability::{DeadNodes, NodeName};
use clustermesh_node_core::policy::{PolicyName, Subject};
use std::sync::Arc;

use super::*;
use crate::contract::feature::Feature as _;
use crate::fixture::Fixture;

const BILLING: u32 = 65_537;

/// Opens the feature as another run would find it in the same kernel and state directory.
fn again(fixture: &Fixture) -> EgressFeature {
    EgressFeature::take_over(fixture.node.clone(), &mut Registry::default()).unwrap()
}

fn apply(fixture: &Fixture, change: Change) {
    fixture.apply(change);
}

/// A policy for `app=billing` with gateways of cluster `a`.
fn policy(nodes: &[&str]) -> Change {
    let spec = r#"{"podSelector":{"matchLabels":{"app":"billing"}},"destinationCIDRs":["203.0.113.0/24"]}"#;
    let spec: EgressGatewayPolicySpec = serde_json::from_str(spec).unwrap();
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
    Change::EgressPolicy {
        policy: PolicyName {
            namespace: "shop".into(),
            name: "billing".into(),
        },
        record: Some(Arc::new(stored)),
    }
}

pub(super) fn apply_all(fixture: &Fixture, gateways: &[&str]) {
    let labels = [("app".to_owned(), "billing".to_owned())];
    let subject = Some(Box::new(Subject::new("shop", labels)));
    apply(
        fixture,
        Change::Identity {
            identity: BILLING,
            subject,
        },
    );
    apply(fixture, policy(gateways));
}

/// Makes this node the only gateway of the policy, with an address that gateways share.
fn apply_shared(fixture: &Fixture, address: IpAddr) {
    apply(
        fixture,
        Change::Node {
            cluster: "a".into(),
            name: "n1".into(),
            node: Some(Box::default()),
        },
    );
    let Change::EgressPolicy {
        policy: name,
        record: Some(record),
    } = policy(&["n1"])
    else {
        panic!("no policy");
    };
    let mut shared = (*record).clone();
    shared.object.spec.addresses = vec![address];
    shared.status.gateways[0].addresses = vec![address];
    apply(
        fixture,
        Change::EgressPolicy {
            policy: name,
            record: Some(Arc::new(shared)),
        },
    );
}

/// The only entry of the map.
pub(super) fn entry(fixture: &Fixture) -> EgressValue {
    let entries = fixture.maps.egress.entries().unwrap();
    let [(key, mut value)] = entries[..] else {
        panic!("{entries:?}");
    };
    assert_eq!(key.identity, BILLING);
    value.flags &= !EGRESS_GROUP_MASK;
    value
}

pub(super) fn index_of(fixture: &Fixture, number: u8) -> u32 {
    let nodes = fixture.maps.nodes.entries().unwrap();
    let endpoint = clustermesh_ebpf::abi::v4_mapped([192, 0, 2, number]);
    let found = nodes.iter().find(|(_, node)| node.endpoint == endpoint);
    found.unwrap().0
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_gateway_is_left_for_the_next_one_and_without_any_nothing_leaves() {
    let fixture = Fixture::new("");
    fixture.add_node(2);
    fixture.add_node(3);
    apply_all(&fixture, &["n2", "n3"]);
    assert!(fixture.round());
    let [n2, n3] = [2, 3].map(|number| index_of(&fixture, number));
    for (dead, expected) in [
        (&[][..], Some(n2)),
        (&["n2"], Some(n3)),
        (&["n2", "n3"], None),
        (&["n3"], Some(n2)),
    ] {
        let names = dead.iter().map(|node| NodeName {
            cluster: "a".into(),
            node: (*node).into(),
        });
        let dead: DeadNodes = names.collect();
        fixture.reconciler.observe(Observation::DeadNodes(dead));
        assert!(fixture.round());
        let value = entry(&fixture);
        let open = (value.flags & EGRESS_OPEN != 0).then_some(value.node_index);
        assert_eq!(open, expected);
        let is_closed = fixture.egress.metrics.policies_without_gateway.get() == 1;
        assert_eq!(is_closed, expected.is_none());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn this_node_is_a_gateway_once_its_host_translates() {
    let fixture = Fixture::new("");
    apply(
        &fixture,
        Change::Node {
            cluster: "a".into(),
            name: "n1".into(),
            node: Some(Box::default()),
        },
    );
    apply_all(&fixture, &["n1"]);
    assert!(fixture.round());
    assert_eq!(entry(&fixture).flags, 0);
    let egress = &fixture.egress;
    let duty = egress.duty.borrow().clone().unwrap();
    assert!(duty.is_gateway);
    egress.set_ready(&duty.addresses, true);
    let value = entry(&fixture);
    assert_eq!(value.flags, EGRESS_OPEN | EGRESS_SERVED);
    assert_eq!(value.node_index, NODE_INDEX_LOCAL);
    // A new store lacks the policy at first. The entries stay, and the node remains a gateway.
    fixture.lose_store();
    assert!(fixture.round());
    assert_eq!(entry(&fixture), value);
    assert_eq!(egress.duty.borrow().as_ref(), Some(&duty));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_that_is_cut_off_has_no_address_that_others_may_take() {
    let fixture = Fixture::new("");
    let address: IpAddr = "198.51.100.7".parse().unwrap();
    assert!(fixture.round() && !fixture.egress.needs_lease());
    apply_shared(&fixture, address);
    let egress = &fixture.egress;
    let given = || -> Vec<IpAddr> {
        assert!(fixture.round());
        let duty = egress.duty.borrow().clone().unwrap();
        assert!(duty.is_gateway);
        duty.addresses.into_keys().flatten().collect()
    };
    assert_eq!(given(), [address]);
    assert!(egress.needs_lease());
    assert!(egress.set_fenced(true) && !egress.set_fenced(true));
    assert_eq!(given(), [] as [IpAddr; 0]);
    // It still asks the server.
    assert!(egress.needs_lease());
    let next_run =
        || EgressFeature::take_over(fixture.node.clone(), &mut Registry::default()).unwrap();
    let restarted = next_run();
    assert!(restarted.lock().is_fenced && restarted.findings.has(&EGRESS_GATEWAY_FENCED));
    assert!(egress.set_fenced(false));
    assert_eq!(given(), [address]);
    assert!(!next_run().lock().is_fenced);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_that_is_cut_off_gives_up_shared_addresses_of_policies_that_a_new_store_lacks() {
    let fixture = Fixture::new("");
    let address: IpAddr = "198.51.100.7".parse().unwrap();
    apply_all(&fixture, &["n1"]);
    apply_shared(&fixture, address);
    assert!(fixture.round());
    let egress = &fixture.egress;
    let duty = || egress.duty.borrow().clone().unwrap();
    egress.set_ready(&duty().addresses, true);
    assert_ne!(entry(&fixture).flags & EGRESS_SERVED, 0);
    fixture.lose_store();
    for is_fenced in [false, true, false] {
        egress.set_fenced(is_fenced);
        assert!(fixture.round());
        let duty = duty();
        assert!(duty.is_gateway);
        assert_eq!(duty.addresses.is_empty(), is_fenced);
        assert!(!is_fenced || duty.policies.is_empty());
        assert!(egress.needs_lease());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_store_takes_no_duty_from_the_programs_of_an_earlier_layout() {
    let fixture = Fixture::new("");
    fixture.signals.is_taking_over.send_replace(true);
    fixture.lose_store();
    let duty = || {
        assert!(fixture.round());
        fixture.egress.duty.borrow().clone()
    };
    assert!(duty().is_none());
    fixture.know_all();
    fixture.reconciler.observe(Observation::Time(u64::MAX));
    assert!(duty().is_some_and(|duty| !duty.is_gateway));
}

/// An entry of the kernel's map for a pod's connection through a gateway.
fn flow(protocol: u8, gateway: u32, group: u32) -> (ConnectionKey, ConnectionValue) {
    let key = ConnectionKey {
        source: v4_mapped([10, 1, 1, 4]),
        destination: v4_mapped([203, 0, 113, 9]),
        source_port_be: [1, 1],
        destination_port_be: [0, 53],
        protocol,
        kind: 0,
        reserved: [0; 2],
    };
    let value = ConnectionValue {
        flags: 0,
        seen_seconds: 1,
        by_kind: connection_way(gateway, group),
        ..ConnectionValue::default()
    };
    (key, value)
}

#[tokio::test(flavor = "multi_thread")]
async fn datagrams_leave_a_dead_gateway_at_once_and_tcp_when_it_is_gone() {
    const UDP: u8 = 17;
    let fixture = Fixture::new("");
    fixture.add_node(2);
    fixture.add_node(3);
    apply_all(&fixture, &["n2", "n3"]);
    assert!(fixture.round());
    let n2 = index_of(&fixture, 2);
    let entries = fixture.maps.egress.entries().unwrap();
    let group = entries[0].1.flags & EGRESS_GROUP_MASK;
    let flows = &fixture.maps.connections;
    let both = [flow(UDP, n2, group), flow(PROTOCOL_TCP, n2, group)];
    flows.upsert(&both).unwrap();
    let have_ways = || {
        let entries = flows.entries().unwrap().into_iter();
        let mut found: Vec<(u8, bool)> = entries
            .map(|(key, value)| (key.protocol, value.egress_path() != 0))
            .collect();
        found.sort_unstable();
        found
    };
    let egress = &fixture.egress;
    egress.ask_for_sweep();
    egress.sweep(&HashSet::new()).unwrap();
    assert_eq!(have_ways(), [(PROTOCOL_TCP, true), (UDP, true)]);
    let dead = [NodeName {
        cluster: "a".into(),
        node: "n2".into(),
    }];
    fixture
        .reconciler
        .observe(Observation::DeadNodes(dead.into_iter().collect()));
    assert!(fixture.round());
    egress.sweep(&HashSet::new()).unwrap();
    assert_eq!(have_ways(), [(PROTOCOL_TCP, true), (UDP, false)]);
    egress.sweep(&HashSet::from([n2])).unwrap();
    assert_eq!(have_ways(), [(PROTOCOL_TCP, false), (UDP, false)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_reports_what_it_cannot_do_and_that_it_is_drained() {
    let fixture = Fixture::new("");
    let egress = &fixture.egress;
    let report = || fixture.egress.report.borrow().clone();
    assert_eq!(report(), None);
    egress.set_draining(true);
    assert!(report().unwrap().drains);
    // The next run reports the same.
    assert!(again(&fixture).is_draining());
    egress.set_draining(false);
    egress.set_faults(&Faults {
        policies: [("shop/billing".to_owned(), "no route".to_owned())].into(),
        ..Faults::default()
    });
    assert_eq!(report().unwrap().policies["shop/billing"], "no route");
    egress.set_faults(&Faults::default());
    assert_eq!(report(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_spread_over_the_gateways_where_the_policy_wants_it() {
    let mut chosen = std::collections::BTreeMap::<u8, u32>::new();
    let fixture = Fixture::new("");
    for number in 2..6 {
        fixture.add_node(number);
    }
    let names: Vec<String> = (2..6).map(|number| format!("n{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    apply_all(&fixture, &names);
    let Change::EgressPolicy {
        policy: name,
        record: Some(record),
    } = policy(&names)
    else {
        panic!("no policy");
    };
    let see = |node: &PlannedGateway| {
        let model = fixture.reconciler.snapshot();
        model.as_ref().unwrap().see_gateway(&name, node).order
    };
    assert!(record.status.gateways.iter().all(|of| see(of) == 0));
    let mut spread = (*record).clone();
    spread.object.spec.spread = true;
    apply(
        &fixture,
        Change::EgressPolicy {
            policy: name.clone(),
            record: Some(Arc::new(spread)),
        },
    );
    for gateway in &record.status.gateways {
        *chosen.entry(see(gateway).to_be_bytes()[0]).or_default() += 1;
    }
    assert!(chosen.len() > 1, "{chosen:?}");
}

#[test]
fn the_route_to_each_outside_network_is_looked_up_by_one_of_its_addresses() {
    let spec = r#"{"destinationCIDRs":["203.0.113.8/32","0.0.0.0/0","::/0","2001:db8::/32"]}"#;
    let found = super::duty::outside(&serde_json::from_str(spec).unwrap());
    let found: Vec<String> = found.iter().map(ToString::to_string).collect();
    assert_eq!(found, ["203.0.113.8", "1.0.0.1", "2000::1", "2001:db8::1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_boot_without_records_selected_pods_are_closed() {
    let fixture = Fixture::new("");
    fixture.add_node(2);
    apply_all(&fixture, &["n2"]);
    assert!(fixture.round());
    let held = entry(&fixture);
    assert_eq!(held.flags, EGRESS_OPEN);
    // Only the process ends; the kernel's entries stay.
    drop(again(&fixture));
    assert_eq!(entry(&fixture), held);
    let keys: Vec<_> = fixture
        .maps
        .egress
        .entries()
        .unwrap()
        .into_iter()
        .map(|(key, _)| key)
        .collect();
    fixture.maps.egress.delete(&keys).unwrap();
    drop(again(&fixture));
    assert_eq!(entry(&fixture).flags, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_connection_log_gets_the_policy_and_the_labels_of_a_pod() {
    let fixture = Fixture::new("");
    fixture.add_node(2);
    apply_all(&fixture, &["n2"]);
    let owner = |to: [u8; 4]| {
        fixture
            .egress
            .owner(BILLING, [10, 1, 1, 4].into(), to.into())
    };
    let found = owner([203, 0, 113, 9]).unwrap();
    assert_eq!(found.policy, "shop/billing");
    assert_eq!(found.pod["labels"]["app"], "billing");
    assert!(owner([192, 0, 2, 77]).is_none());
}

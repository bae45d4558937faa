//! A node needs the pod CIDR, the underlay address or the name of a machine.

use std::collections::BTreeSet;

use clustermesh_api::records::{AddressType, Node};
use clustermesh_rpc::v1::Hello;
use proptest::prelude::*;

use super::*;
use crate::allocate::is_preempted;
use crate::claims::{ClaimError, plan_hello_from};
use crate::test_support::hello;

const OF_MACHINE: &str = "192.0.2.7";
const BALANCER: &str = "203.0.113.1";

/// A cluster with four IPv4 blocks.
fn small() -> Lab {
    let mut lab = lab(100);
    lab.settings.pod_cidrs[0] = "10.1.0.0/22".parse().unwrap();
    lab
}

/// The same with the machine `db` in the last block.
fn joined() -> Lab {
    let mut lab = small();
    add_machine(&mut lab, "db", OF_MACHINE);
    lab.endpoint("db", "db", "10.1.3.253");
    lab
}

fn add_machine(lab: &mut Lab, name: &str, underlay: &str) {
    lab.now_unix_ms += 1;
    join(lab, &asked(name, name)).unwrap();
    lab.node(name, underlay);
    lab.connect(name);
}

fn lose_session(lab: &mut Lab, name: &str, at_unix_ms: i64) {
    let plan = plan_session(&lab.reader, name, SessionState::Stale, "run", 5, at_unix_ms);
    commit(&mut lab.reader, plan);
}

fn chained(name: &str, underlay: &str, block: &str) -> Hello {
    Hello {
        chained: true,
        pod_cidrs_held: vec![block.to_owned()],
        ..hello(name, underlay)
    }
}

/// Returns the granted IPv4 block.
fn greet_from(lab: &mut Lab, hello: &Hello, seen: &str) -> Result<String, ClaimError> {
    let plan = plan_hello_from(&lab.reader, &lab.settings, hello, seen.parse().ok())?;
    Ok(commit(&mut lab.reader, plan).v4.unwrap().to_string())
}

fn greet(lab: &mut Lab, hello: &Hello) -> Result<String, ClaimError> {
    greet_from(lab, hello, &hello.underlay_addresses[0])
}

fn record(lab: &Lab, name: &str) -> Option<Node> {
    let kv = lab.reader.get(&keys::node(&lab.settings.name, name))?;
    Some(Node::decode(&kv.value).unwrap())
}

fn has_yielded(lab: &Lab, name: &str) -> bool {
    is_preempted(&lab.reader, &lab.settings, name)
}

#[test]
fn a_chained_node_takes_its_block_and_the_machine_gets_another_one() {
    let mut lab = joined();
    let v6 = pod_cidrs(&lab.reader, "db").unwrap().v6;
    // Neither another machine takes it, nor a node that can use any block.
    join(&mut lab, &asked("other", "other")).unwrap();
    greet(&mut lab, &chained("other", "192.0.2.8", "10.1.3.0/24")).unwrap_err();
    let mut flexible = chained("n0", "192.0.2.1", "10.1.3.0/24");
    flexible.chained = false;
    assert_eq!(greet(&mut lab, &flexible).unwrap(), "10.1.0.0/24");
    assert!(!has_yielded(&lab, "db"));

    greet(&mut lab, &chained("n1", "192.0.2.2", "10.1.3.0/24")).unwrap();
    assert!(has_yielded(&lab, "db") && !has_yielded(&lab, "n1"));
    assert!(
        lab.reader
            .get(&keys::address([10, 1, 3, 253].into()))
            .is_none()
    );
    let mut returning = hello("db", OF_MACHINE);
    returning.pod_cidrs_held = vec!["10.1.3.252/30".to_owned()];
    assert_eq!(greet(&mut lab, &returning).unwrap(), "10.1.2.252/30");
    assert_eq!(pod_cidrs(&lab.reader, "db").unwrap().v6, v6);
    // A node takes one block, and none of another node.
    greet(&mut lab, &chained("n1", "192.0.2.2", "10.1.2.0/24")).unwrap_err();
    greet(&mut lab, &chained("n2", "192.0.2.3", "10.1.3.0/24")).unwrap_err();
    assert!(!has_yielded(&lab, "db"));
}

#[test]
fn in_a_full_range_dead_machines_yield_first_and_then_the_newest() {
    let mut lab = small();
    for number in 0..4 {
        let (name, underlay) = (format!("vm{number}"), format!("192.0.2.1{number}"));
        lab.now_unix_ms += 1;
        join(&mut lab, &asked(&name, &name)).unwrap();
        // Each fills a node's block, as those of earlier releases do.
        let mut asks = hello(&name, &underlay);
        asks.pod_cidrs_held = vec![format!("10.1.{number}.0/24")];
        greet(&mut lab, &asks).unwrap();
        lab.connect(&name);
    }
    lose_session(&mut lab, "vm2", 20);
    lose_session(&mut lab, "vm1", 10);
    for number in [1, 2, 3, 0] {
        let machine = format!("vm{number}");
        assert!(!has_yielded(&lab, &machine));
        lab.node(&format!("n{number}"), &format!("192.0.2.2{number}"));
        assert!(has_yielded(&lab, &machine) && !is_revoked(&lab.reader, &machine));
        greet(&mut lab, &hello(&machine, &format!("192.0.2.1{number}"))).unwrap_err();
    }
    greet(&mut lab, &hello("n4", "192.0.2.24")).unwrap_err();
}

#[test]
fn a_node_takes_the_address_of_a_machine_that_is_away_or_at_which_it_is_seen() {
    for (is_away, seen) in [(true, BALANCER), (false, OF_MACHINE)] {
        let mut lab = joined();
        if is_away {
            lose_session(&mut lab, "db", 0);
        }
        join(&mut lab, &asked("other", "other")).unwrap();
        greet(&mut lab, &hello("other", OF_MACHINE)).unwrap_err();
        greet_from(&mut lab, &hello("n1", OF_MACHINE), seen).unwrap();
        assert!(has_yielded(&lab, "db"));
        greet(&mut lab, &hello("db", OF_MACHINE)).unwrap_err();
        let block = greet(&mut lab, &hello("db", "192.0.2.8")).unwrap();
        assert_eq!(block, "10.1.3.252/30");
    }
}

#[test]
fn a_nodes_word_alone_takes_no_address_from_a_connected_machine() {
    let (mut lab, mut asks) = (joined(), hello("n1", OF_MACHINE));
    greet_from(&mut lab, &asks, BALANCER).unwrap_err();
    asks.underlay_addresses.push("2001:db8::1".to_owned());
    greet_from(&mut lab, &asks, BALANCER).unwrap();
    let node = record(&lab, "n1").unwrap();
    assert!(
        node.addresses_of(&AddressType::InternalIP)
            .all(|ip| ip.is_ipv6())
    );
    assert!(!has_yielded(&lab, "db"));
}

#[test]
fn a_known_nodes_word_takes_no_address_from_an_absent_machine() {
    let mut lab = joined();
    lab.node("n1", "192.0.2.1");
    lose_session(&mut lab, "db", 0);
    greet_from(&mut lab, &hello("n1", OF_MACHINE), BALANCER).unwrap_err();
    assert!(!has_yielded(&lab, "db"));
}

#[test]
fn only_a_nodes_certificate_takes_the_name_of_a_machine() {
    let mut lab = joined();
    let mut take = |key_sha256, is_machine| {
        let certificate = NodeCertificate {
            node: "db",
            key_sha256,
            is_machine,
        };
        let plan = plan_take_name(
            &lab.reader,
            &lab.settings,
            certificate,
            &hello("db", "192.0.2.1"),
            None,
        )
        .unwrap();
        let refused = plan_take_name(
            &lab.reader,
            &lab.settings,
            certificate,
            &hello("db", "no address"),
            None,
        );
        assert_eq!(
            refused.is_err(),
            plan.result,
            "a refused node revokes nobody"
        );
        commit(&mut lab.reader, plan)
    };
    assert!(!take("db", true) && !take("db", false) && !take("earlier", true));
    assert!(take("of-node", false));
    assert!(!take("of-node", false), "the records are the node's now");
    assert!(is_cut_off(&lab.reader, "db", "db"));
}

proptest! {
    #[test]
    fn every_node_starts_and_no_address_has_two_holders(
        is_chained: bool,
        steps in prop::collection::vec((0..3_u8, 0..4_u8, 0..8_u8), 0..30),
    ) {
        let mut lab = small();
        for (kind, number, place) in steps {
            let machine = format!("vm{number}");
            match kind {
                0 => {
                    let mut asks = chained(&format!("n{number}"), &format!("192.0.2.1{number}"), &format!("10.1.{number}.0/24"));
                    asks.chained = is_chained;
                    greet(&mut lab, &asks).unwrap();
                }
                1 => {
                    join(&mut lab, &asked(&machine, &machine)).unwrap();
                    if greet(&mut lab, &hello(&machine, &format!("192.0.2.1{place}"))).is_ok() {
                        lab.connect(&machine);
                    }
                }
                _ => lose_session(&mut lab, &machine, place.into()),
            }
            let mut held = BTreeSet::new();
            let names = (0..4).flat_map(|number| [format!("n{number}"), format!("vm{number}")]);
            for node in names.filter_map(|name| record(&lab, &name)) {
                let blocks = pod_cidrs(&lab.reader, &node.name).unwrap();
                prop_assert!(node.pod_cidrs().map(|cidr| cidr.0).eq(blocks.iter()));
                prop_assert!(node.ip_addresses.iter().all(|address| held.insert(address.ip)));
            }
        }
    }
}

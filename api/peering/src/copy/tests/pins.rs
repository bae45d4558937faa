//! A peer that announces addresses outside the ranges in which it was first seen.

use clustermesh_api::records::{Addressing, ClusterConfig, Node};

use super::*;
use crate::pins;

/// A store with the pins of a peer whose first node is in 172.30.0.0/20.
fn pinned() -> MapReader {
    let mut config = ClusterConfig::default();
    config.set_addressing(Some(Addressing {
        pod_cidrs: vec!["10.2.0.0/16".parse().unwrap()],
        ..Addressing::default()
    }));
    let (_, first) = node("n1", "172.30.2.1", "10.2.0.0/24");
    let mut first = Node::decode(&first.unwrap()).unwrap();
    first.extension = serde_json::from_value(json!({"nodeNetworks": [
        clustermesh_api::address::Cidr("172.30.0.0/20".parse().unwrap())
    ]}))
    .unwrap();
    let (config, first) = (config.encode(), [first.encode()]);
    let pins = Pins::default().completed(&config, first.iter()).unwrap();
    let (_, later) = node("n2", "172.31.0.1", "10.2.1.0/24");
    assert_eq!(pins.completed(&config, later.iter()), None);
    let mut reader = MapReader::new();
    reader.put(pins::key("c2"), pins.encode());
    reader
}

fn unaccepted(change: &PeerChange) -> Vec<String> {
    let node = Node::decode(change.value.as_ref().unwrap()).unwrap();
    let addresses = node.extension.unwrap_or_default().unaccepted_addresses;
    addresses.iter().map(ToString::to_string).collect()
}

#[test]
fn a_node_in_another_subnet_is_copied_without_its_address_until_that_is_accepted() {
    let (mut reader, mut owners) = (pinned(), CidrOwners::new(&example()));
    let (mut state, _) = PeerCopyState::restore(peer("c2", 2), &mut owners, &reader);
    let grown = state.ingest(&mut owners, &[node("n2", "172.30.15.9", "10.2.2.0/24")]);
    assert!(grown.refused.is_empty() && unaccepted(&grown.changes[0]).is_empty());

    let moved = state.ingest(&mut owners, &[node("n3", "172.30.16.50", "10.2.0.0/24")]);
    assert_eq!(unaccepted(&moved.changes[0]), ["172.30.16.50"]);
    let pod = state.ingest(&mut owners, &[ip("10.2.0.4", ID, "172.30.16.50")]);
    assert_eq!(pod.refused, [], "its pods stay reachable");
    let counts = BTreeMap::from([("address-not-accepted", 1)]);
    assert_eq!(state.refused_counts(), counts);

    reader.apply(moved.changes.into_iter().map(|of| (of.key, of.value)));
    let (next, changes) = PeerCopyState::restore(peer("c2", 2), &mut owners, &reader);
    assert_eq!((next.refused_counts(), changes), (counts, vec![]));
    let mut accepted = peer("c2", 2);
    accepted.ranges.accepted_node_cidrs = vec!["172.30.16.0/24".parse().unwrap()];
    let (next, changes) = PeerCopyState::restore(accepted, &mut owners, &reader);
    assert!(next.refused_counts().is_empty() && unaccepted(&changes[0]).is_empty());
}

#[test]
fn no_role_of_an_address_evades_the_pins() {
    for field in [
        "ExternalIP",
        "CiliumInternalIP",
        "Hostname",
        "IPv4HealthIP",
        "IPv4IngressIP",
    ] {
        let mut owners = CidrOwners::new(&example());
        let (mut state, _) = PeerCopyState::restore(peer("c2", 2), &mut owners, &pinned());
        let (key, value) = node("n2", "172.30.2.2", "10.2.0.0/24");
        let mut record: serde_json::Value = serde_json::from_slice(&value.unwrap()).unwrap();
        if field.starts_with("IPv4") {
            record[field] = json!("198.51.100.50");
        } else {
            let addresses = record["IPAddresses"].as_array_mut().unwrap();
            addresses.push(json!({"Type": field, "IP": "198.51.100.50"}));
        }
        let outcome = state.ingest(&mut owners, &[(key, Some(record.to_string().into()))]);
        assert_eq!(
            unaccepted(&outcome.changes[0]),
            ["198.51.100.50"],
            "{field}"
        );
    }
}

#[test]
fn a_pod_cidr_outside_the_first_ranges_needs_the_operator() {
    for (named, is_copied) in [(None, false), (Some("192.168.0.0/16"), true)] {
        let (mut peer, mut owners) = (peer("c2", 2), CidrOwners::new(&example()));
        peer.ranges.pod_cidrs = named.iter().flat_map(|cidr| cidr.parse()).collect();
        let (mut state, _) = PeerCopyState::restore(peer, &mut owners, &pinned());
        let outcome = state.ingest(&mut owners, &[node("n2", "172.30.2.2", "192.168.0.0/24")]);
        assert_eq!(outcome.changes[0].value.is_some(), is_copied);
    }
}

//! Machines and nodes that name each other's WireGuard keys.

use clustermesh_api::records::Node;
use clustermesh_rpc::v1::{Hello, WireguardKey, WireguardKeys};

use super::*;
use crate::claims::{ClaimError, plan_hello_from};
use crate::test_support::hello;

/// A valid key that begins with this letter.
fn key(letter: char) -> String {
    format!("{letter}{}=", "A".repeat(42))
}

fn naming(node: &str, current: &str, next: Option<&str>) -> Hello {
    let key = |text: &str, epoch| WireguardKey {
        public_key: text.to_owned(),
        port: 51_871,
        epoch,
        device_id: 0,
    };
    let host = node.bytes().map(u32::from).sum::<u32>() % 250;
    Hello {
        wireguard: Some(WireguardKeys {
            current: Some(key(current, 0)),
            next: next.map(|text| key(text, 1)),
            nodes: true,
        }),
        ..hello(node, &format!("192.0.2.{host}"))
    }
}

fn plan(lab: &Lab, hello: &Hello) -> Result<crate::Txn, ClaimError> {
    let seen = hello.underlay_addresses[0].parse().ok();
    Ok(plan_hello_from(&lab.reader, &lab.settings, hello, seen)?.txn)
}

fn says(lab: &mut Lab, node: &str, current: &str, next: Option<&str>) -> Result<(), ClaimError> {
    let txn = plan(lab, &naming(node, current, next))?;
    lab.reader.apply(txn.writes().clone());
    Ok(())
}

fn record(lab: &Lab, node: &str) -> Node {
    Node::decode(&lab.reader.get(&keys::node("c1", node)).unwrap().value).unwrap()
}

/// The machine `vm`, and node `n1` during a key rotation.
fn mesh() -> Lab {
    let mut lab = lab(1);
    join(&mut lab, &asked("vm", "k1")).unwrap();
    says(&mut lab, "n1", &key('B'), Some(&key('C'))).unwrap();
    lab
}

#[test]
fn nobody_names_the_current_or_next_key_of_another_node() {
    let mut lab = mesh();
    let own = key('D');
    // The last character has two unused bits, which Go's decoder ignores.
    let respelt = key('B').replace("A=", "B=");
    for thief in ["vm", "n2"] {
        for taken in [&key('B'), &key('C'), &respelt] {
            for (current, next) in [(taken, None), (&own, Some(taken.as_str()))] {
                let error = says(&mut lab, thief, current, next).unwrap_err();
                assert!(error.to_string().contains("node c1/n1"), "{error}");
            }
        }
    }
    // The rotation ends, and frees the first key.
    says(&mut lab, "n1", &key('C'), None).unwrap();
    says(&mut lab, "vm", &key('B'), None).unwrap();
    says(&mut lab, "n2", &key('B'), None).unwrap_err();
}

#[test]
fn of_two_concurrent_claims_of_a_key_only_one_is_committed() {
    let mut lab = mesh();
    lab.node("vm", &naming("vm", "", None).underlay_addresses[0]);
    let [first, second] = ["n1", "vm"].map(|node| plan(&lab, &naming(node, &key('D'), None)));
    lab.reader.apply(first.unwrap().writes().clone());
    assert!(!second.unwrap().holds(&lab.reader));
}

#[test]
fn a_machine_takes_no_key_from_a_peer_and_a_peer_none_from_us() {
    let mut lab = mesh();
    says(&mut lab, "vm", &key('D'), None).unwrap();
    for letter in ['D', 'E'] {
        let of_peer = Node {
            wireguard_pub_key: key(letter),
            ..Node::default()
        };
        let name = format!("cilium/cache/nodes/v1/c2/{}", letter.to_lowercase());
        lab.reader.put(name, of_peer.encode());
    }
    let error = says(&mut lab, "vm", &key('E'), None).unwrap_err();
    assert!(error.to_string().contains("node c2/e"), "{error}");
    says(&mut lab, "vm", &key('D'), None).unwrap();
    says(&mut lab, "n2", &key('E'), None).unwrap();
}

#[test]
fn a_machine_loses_a_nodes_key_that_an_earlier_release_let_it_name() {
    let mut lab = mesh();
    says(&mut lab, "vm", &key('D'), None).unwrap();
    assert_eq!(repair(&mut lab), [""; 0]);
    let earlier = Node {
        wireguard_pub_key: key('B'),
        ..record(&lab, "vm")
    };
    lab.reader.put(keys::node("c1", "vm"), earlier.encode());
    says(&mut lab, "n1", &key('B'), None).unwrap();
    assert_eq!(repair(&mut lab), ["vm"]);
    assert_eq!(record(&lab, "vm").wireguard_keys().count(), 0);
    says(&mut lab, "vm", &key('B'), None).unwrap_err();
}

#[test]
fn a_machine_loses_a_peers_key_only_if_an_earlier_release_let_it_name_it() {
    let mut lab = mesh();
    says(&mut lab, "vm", &key('D'), None).unwrap();
    let of_peer = Node {
        wireguard_pub_key: key('D'),
        ..Node::default()
    };
    lab.reader
        .put("cilium/cache/nodes/v1/c2/d", of_peer.encode());
    assert_eq!(repair(&mut lab), [""; 0]);

    let mut earlier = record(&lab, "vm");
    earlier.extension.as_mut().unwrap().machine = None;
    lab.reader.put(keys::node("c1", "vm"), earlier.encode());
    let error = says(&mut lab, "vm", &key('D'), None).unwrap_err();
    assert!(error.to_string().contains("node c2/d"), "{error}");
    assert_eq!(repair(&mut lab), ["vm"]);
    assert_eq!(record(&lab, "vm").wireguard_keys().count(), 0);
}

//! Claims of single addresses in a network that all nodes share, such as a VPC. The first claim wins.

use std::net::IpAddr;

use clustermesh_api::records::{AddressType, IpIdentityPair, Node};

use super::ClaimError;
use crate::keys;
use crate::members::stored_workload;
use crate::reader::Reader;
use crate::sessions::is_connected;

pub(super) fn contains(node: &Node, address: IpAddr) -> bool {
    node.pod_networks().any(|cidr| cidr.0.contains(address))
}

/// Refuses the address of a node, and that of another node's pod that may still run. The caller guards the address record.
///
/// A node that joins later with such an address needs no guard: agents prefer a node's claim to a pod's.
pub(super) fn check(reader: &dyn Reader, node: &Node, address: IpAddr) -> Result<(), ClaimError> {
    let has_address = |name: &String| {
        let stored = reader.get(&keys::node(&node.cluster, name));
        let other = stored.and_then(|kv| Node::decode(&kv.value).ok());
        other.is_some_and(|other| {
            other
                .addresses_of(&AddressType::InternalIP)
                .any(|ip| ip == address)
        })
    };
    let mut candidates = reader.nodes_at(&node.cluster, address).into_iter();
    if let Some(holder) = candidates.find(has_address) {
        return Err(ClaimError::AddressOfNode {
            node: node.name.clone(),
            address,
            holder,
        });
    }
    let stored = reader.get(&keys::address(address));
    if let Some(pair) = stored.and_then(|kv| IpIdentityPair::decode(&kv.value).ok())
        && let Some(holder) = pair.node().filter(|holder| *holder != node.name)
        && may_run(reader, holder, &pair)
    {
        return Err(ClaimError::HeldByOther {
            node: node.name.clone(),
            address,
            holder: holder.to_owned(),
        });
    }
    Ok(())
}

/// A connected node deletes its own records. A lost session alone proves nothing, because pods outlive their agent.
fn may_run(reader: &dyn Reader, holder: &str, pair: &IpIdentityPair) -> bool {
    is_connected(reader, holder)
        || stored_workload(reader, &pair.k8s_namespace, &pair.k8s_pod_name)
            .is_some_and(|stored| stored.object.spec.node.is_none_or(|node| node == holder))
}

#[cfg(test)]
mod tests {
    use clustermesh_api::records::SessionState;

    use super::*;
    use crate::claims::{NodeMemo, plan_hello, plan_session, plan_upsert};
    use crate::holders::Holders;
    use crate::test_support::{Lab, claim, commit, hello, with, workload};

    const POD: &str = "192.0.2.100";

    fn lab() -> Lab {
        let mut lab = Lab::new();
        lab.settings.pod_networks = vec!["192.0.2.0/24".parse().unwrap()];
        for (node, underlay) in [("n1", "192.0.2.1"), ("n2", "192.0.2.2")] {
            let mut asks = hello(node, underlay);
            asks.chained = true;
            let plan = plan_hello(&lab.reader, &lab.settings, &asks).unwrap();
            commit(&mut lab.reader, plan);
        }
        lab.apply(&[workload("old", &[]), workload("new", &[])]);
        lab
    }

    fn refusal(lab: &Lab, node: &str, address: &str) -> String {
        let (claim, mut memo) = (claim("new", &[address]), NodeMemo::default());
        let plan = plan_upsert(&lab.reader, &lab.settings, node, &mut memo, &claim);
        plan.err()
            .map(|error| error.to_string())
            .unwrap_or_default()
    }

    #[test]
    fn a_single_address_must_be_in_a_pod_network_and_no_nodes() {
        let mut lab = lab();
        lab.node("unchained", "192.0.2.3");
        assert_eq!(refusal(&lab, "n1", POD), "");
        for (node, address, reason) in [
            ("n1", "192.0.3.100", "192.0.2.0/24"),
            ("n1", "10.1.1.4", "its pod CIDRs are"),
            ("n1", "192.0.2.1", "address of node n1"),
            ("n1", "192.0.2.2", "address of node n2"),
            ("unchained", POD, "its pod CIDRs are"),
        ] {
            let said = refusal(&lab, node, address);
            assert!(said.contains(reason), "{address}: {said}");
        }
    }

    #[test]
    fn an_address_is_taken_over_only_if_its_node_and_its_pod_are_gone() {
        let mut lab = lab();
        lab.endpoint("n1", "old", POD);
        lab.ready("n1", POD, true);
        for (state, placed, is_held) in [
            (SessionState::Connected, "n1", true),
            (SessionState::Stale, "n1", true),
            (SessionState::Connected, "n9", true),
            (SessionState::Stale, "n9", false),
        ] {
            let plan = plan_session(&lab.reader, "n1", state, "i", 15, 1);
            commit(&mut lab.reader, plan);
            lab.apply(&[with(&workload("old", &[]), "/spec/node", placed.into())]);
            assert_eq!(
                refusal(&lab, "n2", POD).contains("held by node n1"),
                is_held
            );
        }
        let holders = |lab: &Lab| {
            Holders::read(&lab.reader, &claim("old", &[]).namespace, "old")
                .0
                .len()
        };
        assert_eq!(holders(&lab), 1);
        lab.endpoint("n2", "new", POD);
        assert_eq!(holders(&lab), 0);
        assert!(
            lab.reader
                .get(&keys::readiness("n1", POD.parse().unwrap()))
                .is_none()
        );
    }
}

//! The VMs' own records in the copy.
//!
//! A VM outlives its cluster's nodes, and may be unable to find a new store. With its node record and readiness, it is merely stale
//! there: peers keep it as a backend, and the servers know where to call it.

use std::net::IpAddr;

use clustermesh_api::connector::CONNECTOR_LABEL;
use clustermesh_api::records::{AddressType, Node};
use clustermesh_rpc::v1::UpsertEndpoint;

use super::Records;
use crate::Draft;
use crate::claims::upsert;
use crate::keys::OWN_NODES_PREFIX;
use crate::members::member;

/// Decodes a node record if it is a VM's. A connector is a pod, whose successor joins anew.
pub(super) fn decode(value: &[u8]) -> Option<Node> {
    Node::decode(value)
        .ok()
        .filter(|node| node.machine().is_some() && !node.labels.contains_key(CONNECTOR_LABEL))
}

/// The node records in a copy.
#[must_use]
pub fn copied_vms(records: &Records) -> Vec<Node> {
    let nodes = records
        .iter()
        .filter(|(key, _)| key.starts_with(OWN_NODES_PREFIX));
    nodes
        .filter_map(|(_, value)| decode(value.as_bytes()))
        .collect()
}

/// The address at which servers can call a VM; `None` behind NAT.
#[must_use]
pub fn call_address(vm: &Node) -> Option<IpAddr> {
    let is_hidden = vm.extension.as_ref()?.behind_nat;
    vm.addresses_of(&AddressType::InternalIP)
        .next()
        .filter(|_| !is_hidden)
}

/// Repeats the one claim that a VM can make.
pub(super) fn claim_itself(draft: &mut Draft<'_>, vm: &Node) {
    let Some(machine) = member(draft, &vm.name) else {
        return;
    };
    let claim = UpsertEndpoint {
        request_id: 0,
        namespace: machine.namespace,
        name: vm.name.clone(),
        addresses: vm
            .addresses_of(&AddressType::CiliumInternalIP)
            .map(|address| address.to_string())
            .collect(),
    };
    // The VM gets the same refusal when it returns, and reports it.
    drop(upsert(draft, vm, &claim));
}

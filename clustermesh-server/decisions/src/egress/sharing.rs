//! Gateways that share addresses: one of them has an address, and the others wait for it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use clustermesh_api::keys::{RecordKey, Tree};
use clustermesh_api::manifest::{
    EgressGatewayPolicyManifest, EgressGatewayPolicyStatus, PlannedGateway,
};
use clustermesh_api::records::Node;

use super::Name;
use crate::claims::{is_connected, is_stale};
use crate::keys;
use crate::reader::Reader;
use crate::settings::ClusterSettings;

/// Limit of the gateways that copy the connections of another one, to continue them.
const MAX_NEXT: usize = 8;

/// Addresses that gateways share. One gateway has such an address, for all policies that give it.
#[derive(Default)]
pub(super) struct Sharing {
    /// `NAMESPACE/NAME` of these policies.
    policies: BTreeMap<IpAddr, Vec<String>>,
    /// The gateway that has each address, by the policies planned so far.
    holders: BTreeMap<IpAddr, Name>,
}

impl Sharing {
    pub(super) fn add(&mut self, policy: &EgressGatewayPolicyManifest) {
        let name = format!("{}/{}", policy.namespace(), policy.metadata.name);
        for address in &policy.spec.addresses {
            let names = self.policies.entry(*address).or_default();
            names.push(name.clone());
        }
    }

    /// True if another gateway has one of its addresses.
    pub(super) fn is_elsewhere(&self, gateway: &PlannedGateway) -> bool {
        let addresses = gateway.addresses.iter();
        let mut holders = addresses.filter_map(|ip| self.holders.get(ip));
        holders.any(|(cluster, node)| *cluster != gateway.cluster || *node != gateway.node)
    }

    pub(super) fn settle(&mut self, gateways: &[PlannedGateway]) {
        for gateway in gateways {
            for address in &gateway.addresses {
                let name = (gateway.cluster.clone(), gateway.node.clone());
                self.holders.entry(*address).or_insert(name);
            }
        }
    }
}

/// Returns the gateways of a policy. If they share an address, returns only the one that has it, and the next ones: two
/// machines with one address would take answers from each other. That gateway keeps the address until it is dead, drained or cannot serve
/// a policy that gives the address. Then the next one in order has it. The first of several such policies decides for
/// all. A gateway that lives without a session keeps the address, because nobody can tell it to give that up.
pub(super) fn holder(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    policy: &EgressGatewayPolicyManifest,
    held: &[PlannedGateway],
    planned: Vec<PlannedGateway>,
    dead: &BTreeSet<Name>,
    sharing: &Sharing,
) -> EgressGatewayPolicyStatus {
    let addresses = &policy.spec.addresses;
    if addresses.is_empty() {
        return EgressGatewayPolicyStatus {
            gateways: planned,
            next: Vec::new(),
        };
    }
    let policies = addresses.iter().filter_map(|ip| sharing.policies.get(ip));
    let policies: BTreeSet<&String> = policies.flatten().collect();
    let is_alive = |gateway: &&PlannedGateway| {
        let name = (gateway.cluster.clone(), gateway.node.clone());
        !dead.contains(&name)
    };
    let is_fit = |gateway: &&PlannedGateway| {
        let node = read_node(reader, settings, gateway);
        let says = node.and_then(|node| node.extension?.egress);
        let is_able = says.is_none_or(|says| {
            !says.drains && policies.iter().all(|name| says.fault_of(name).is_none())
        });
        is_able && is_alive(gateway)
    };
    // Nodes that came after a gateway's death do not know of it.
    let is_connected =
        |of: &&PlannedGateway| of.cluster != settings.name || is_connected(reader, &of.node);
    let by_others = addresses.iter().find_map(|ip| sharing.holders.get(ip));
    let by_others = by_others.and_then(|(cluster, node)| find(&planned, cluster, node));
    let own = held.first();
    let own = own.and_then(|held| find(&planned, &held.cluster, &held.node));
    let is_deaf = |of: &&PlannedGateway| of.cluster == settings.name && is_stale(reader, &of.node);
    let chosen = by_others
        .filter(is_alive)
        .or_else(|| own.filter(is_deaf).filter(is_alive))
        .or_else(|| own.filter(is_fit))
        .or_else(|| {
            let mut gateways = planned.iter();
            gateways.find(|of| is_connected(of) && is_fit(of))
        })
        .or_else(|| planned.iter().find(is_fit))
        .or_else(|| own.filter(is_alive))
        .or_else(|| planned.iter().find(is_alive))
        .or(own)
        .or(planned.first());
    let with_addresses = |gateway: &PlannedGateway| PlannedGateway {
        addresses: addresses.clone(),
        ..gateway.clone()
    };
    let others = planned.iter().filter(|gateway| Some(*gateway) != chosen);
    EgressGatewayPolicyStatus {
        gateways: chosen.map(with_addresses).into_iter().collect(),
        next: others
            .map(|gateway| gateway.node.clone())
            .take(MAX_NEXT)
            .collect(),
    }
}

fn find<'a>(
    gateways: &'a [PlannedGateway],
    cluster: &str,
    node: &str,
) -> Option<&'a PlannedGateway> {
    let mut gateways = gateways.iter();
    gateways.find(|of| of.cluster == cluster && of.node == node)
}

fn read_node(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    gateway: &PlannedGateway,
) -> Option<Node> {
    let key = keys::bytes(&RecordKey::Node {
        tree: if gateway.cluster == settings.name {
            Tree::State
        } else {
            Tree::Cache
        },
        cluster: gateway.cluster.clone(),
        name: gateway.node.clone(),
    });
    Node::decode(&reader.get(&key)?.value).ok()
}

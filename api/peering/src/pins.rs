//! The ranges in which a peer was first seen: trust on first use. They apply where the operator has named none.
//!
//! Our pods' packets to a peer's address go to that peer. So a later claim of any address would take it from its real host.

use std::collections::BTreeSet;
use std::net::IpAddr;

use bytes::Bytes;
use clustermesh_api::keys::ALLOC_PREFIX;
use clustermesh_api::records::{ClusterConfig, Node};
use clustermesh_keyspace::Reader;
use clustermesh_keyspace::address::canonical;
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::settings::MAX_CIDRS_PER_CLUSTER;

/// The subnets of one peer's nodes.
const SUBNETS_MAX: usize = 4_096;

/// The pinned ranges of one peer. `None` until the peer has shown any.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Pins {
    /// The pod ranges of its configuration. Cilium publishes none.
    pub(super) pod_cidrs: Option<Vec<IpNetwork>>,
    /// The subnets of its first nodes.
    pub(super) node_cidrs: Option<BTreeSet<IpNetwork>>,
}

/// The key of a peer's pins. It is not part of the copy, which the peer can make us delete.
#[must_use]
pub fn key(peer: &str) -> String {
    format!("{ALLOC_PREFIX}peer-ranges/{peer}")
}

impl Pins {
    pub(super) fn stored(reader: &dyn Reader, peer: &str) -> Self {
        let value = reader.get(key(peer).as_bytes()).map(|kv| kv.value);
        serde_json::from_slice(&value.unwrap_or_default()).unwrap_or_default()
    }

    /// The stored form.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// Whether no node of the peer has been seen yet.
    #[must_use]
    pub const fn lack_nodes(&self) -> bool {
        self.node_cidrs.is_none()
    }

    /// Adds the missing pins from the peer's configuration and its node records. `None` if there is nothing to add.
    #[must_use]
    pub fn completed<'a>(
        &self,
        config: &[u8],
        nodes: impl Iterator<Item = &'a Bytes>,
    ) -> Option<Self> {
        let pods = self.pod_cidrs.is_none().then(|| pod_ranges(config));
        let nodes = self.lack_nodes().then(|| subnets(nodes));
        let (pods, nodes) = (pods.flatten(), nodes.flatten());
        (pods.is_some() || nodes.is_some()).then(|| Self {
            pod_cidrs: pods.or_else(|| self.pod_cidrs.clone()),
            node_cidrs: nodes.or_else(|| self.node_cidrs.clone()),
        })
    }

    /// Whether a node of the peer may have this address.
    pub(super) fn admit_node(&self, address: IpAddr) -> bool {
        self.node_cidrs.as_ref().is_none_or(|subnets| {
            let mut around = prefixes(address).flat_map(|bits| IpNetwork::new(address, bits));
            around.any(|subnet| subnets.contains(&canonical(subnet)))
        })
    }
}

fn pod_ranges(config: &[u8]) -> Option<Vec<IpNetwork>> {
    let config = ClusterConfig::decode(config).ok()?;
    let facts = config.addressing()?;
    let all = facts.pod_cidrs.iter().chain(&facts.pod_networks);
    let ranges = Vec::from_iter(all.take(MAX_CIDRS_PER_CLUSTER).copied());
    (!ranges.is_empty()).then_some(ranges)
}

/// The lengths of a pinned subnet. Some clouds give a node a /32, and a node can report any network as its own.
const fn prefixes(address: IpAddr) -> std::ops::RangeInclusive<u8> {
    if address.is_ipv4() { 16..=24 } else { 48..=64 }
}

fn subnets<'a>(nodes: impl Iterator<Item = &'a Bytes>) -> Option<BTreeSet<IpNetwork>> {
    let mut nodes = nodes.flat_map(|value| Node::decode(value)).peekable();
    nodes.peek()?;
    let mut found = BTreeSet::new();
    for node in nodes {
        let extension = node.extension.as_ref();
        let own = node.ip_addresses.iter().map(|address| address.ip);
        let own = own.filter(|ip| !node.pod_cidrs().any(|cidr| cidr.0.contains(*ip)));
        // A copy with tunnel addresses has the real one there.
        for address in own.chain(extension.and_then(|of| of.device_address)) {
            let mut networks = extension.into_iter().flat_map(|of| &of.node_networks);
            let network = networks.find(|network| network.0.contains(address));
            let (shortest, longest) = prefixes(address).into_inner();
            let bits = network.map_or(longest, |of| of.0.prefix().clamp(shortest, longest));
            if found.len() < SUBNETS_MAX && !is_tunnel_end(address) {
                found.extend(IpNetwork::new(address, bits).map(canonical));
            }
        }
    }
    Some(found)
}

/// Tunnel addresses come from a reserved range, in which no host has an address.
pub(super) const fn is_tunnel_end(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(v4) if v4.octets()[0] >= 240)
}

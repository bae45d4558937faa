//! Nodes of peers whose addresses lie in a network of this node.
//!
//! Either the clusters share that network, or the peer has one with the same numbers, and a host of ours may have the address. So the
//! address stays external, as before the clusters were connected, until any node of that peer has answered in that network.
//! That holds until the peer is disconnected, so a dead node never becomes `world`.
//!
//! Strict mode and node encryption cannot go by silence, which may be that of the peer's node. There the peer gets the address at once,
//! and loses it only while the host at that address shows that it is no node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use clustermesh_ebpf_abi::{NODE_ENCRYPTED, NODE_WITHHELD};
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::Model;
use super::sources::{OWN, SourceId};
use crate::encryption::mesh_prefixes::{MeshPrefix, PrefixKind};
use crate::kernel::tables::{host_key, ip};
use crate::records::NodeRecord;

/// A peer by its name, with a network of this node. Its id would not do, because the next peer may get it.
pub type SharedNetwork = (Box<str>, IpNetwork);

/// The results of probes in the networks of this node. They outlast restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalFacts {
    /// The networks in which peers have answered.
    shared: BTreeSet<SharedNetwork>,
    /// Addresses of peers' nodes at which a host that is no node has answered.
    pub(super) foreign: BTreeSet<IpAddr>,
}

impl LocalFacts {
    /// The peers that have answered in a network of this node, sorted.
    #[must_use]
    pub fn adjacent_peers(&self) -> Vec<String> {
        let mut peers = Vec::from_iter(self.shared.iter().map(|(peer, _)| peer.to_string()));
        peers.dedup();
        peers
    }
}

/// An address of a peer's node, in a network of this node in which that peer has not answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnprovenAddress {
    /// The node's index.
    pub index: u32,
    /// That address.
    pub address: IpAddr,
    /// Whether it is left to the local network.
    pub is_external: bool,
    /// The node's address for probes; `None` if an answer proves nothing.
    pub target: Option<IpAddr>,
    /// The fact that an answer proves.
    pub shares: SharedNetwork,
    /// The node's tunnel port (0: ours) and WireGuard port, if the address is external only while its host refuses them.
    pub ports: Option<[u16; 2]>,
}

#[derive(Clone, Copy, PartialEq)]
struct Unproven {
    address: IpAddr,
    network: IpNetwork,
    is_external: bool,
}

#[derive(Clone, Default, PartialEq)]
pub(super) struct LocalNetworks {
    /// `None`: peers get all their addresses.
    facts: Option<LocalFacts>,
    /// Nothing may go to an encrypted node's address in plaintext, whether or not the node answers.
    fails_closed: bool,
    /// The ids of the peers that have their addresses from an earlier release, until the listing has named them.
    inherited: BTreeSet<u16>,
    own: Vec<IpNetwork>,
    /// By node.
    unproven: BTreeMap<u32, Vec<Unproven>>,
}

impl LocalNetworks {
    pub(super) fn without_records(&self) -> Self {
        Self {
            own: Vec::new(),
            unproven: BTreeMap::new(),
            ..self.clone()
        }
    }

    pub(super) fn keeps(&self, index: u32, address: IpAddr) -> bool {
        let mut all = self.unproven.get(&index).into_iter().flatten();
        all.any(|of| of.is_external && of.address == address)
    }
}

impl Model {
    /// Turns the check on, with the facts of the last run. Without them, as after an upgrade, the kernel's peers keep their addresses.
    /// `fails_closed` is for strict mode and node encryption.
    pub fn guard_local_networks(&mut self, stored: Option<LocalFacts>, fails_closed: bool) {
        let ipcache = &self.actual.ipcache;
        let nodes = self.actual.nodes.values().filter(|_| stored.is_none());
        let nodes = nodes.filter(|node| ipcache.contains_key(&host_key(ip(&node.endpoint))));
        *self.nodes.local = LocalNetworks {
            inherited: nodes.map(|node| node.cluster_id).collect(),
            facts: Some(stored.unwrap_or_default()),
            fails_closed,
            ..LocalNetworks::default()
        };
    }

    /// The facts to store; `None` while the check is off.
    #[must_use]
    pub fn local_facts(&self) -> Option<&LocalFacts> {
        self.nodes.local.facts.as_ref()
    }

    fn change_local_facts(&mut self, change: impl FnOnce(&mut LocalFacts)) {
        let Some(mut facts) = self.nodes.local.facts.clone() else {
            return;
        };
        change(&mut facts);
        if self.local_facts() != Some(&facts) {
            self.nodes.local.facts = Some(facts);
            self.mesh_changed = true;
            let indexes = self.nodes.local.unproven.keys();
            let nodes = indexes.filter_map(|index| self.remote_node_at(*index));
            self.renew_named(nodes.map(|of| (of.source, of.name.into())).collect());
        }
    }

    pub(super) fn note_shared_network(&mut self, shared: SharedNetwork) {
        self.change_local_facts(|facts| _ = facts.shared.insert(shared));
        // The peer may have gone since it answered.
        self.forget_local_facts();
    }

    pub(super) fn set_foreign_hosts(&mut self, addresses: BTreeSet<IpAddr>) {
        self.change_local_facts(|facts| facts.foreign = addresses);
        self.forget_local_facts();
    }

    /// Call this when a cluster gets its id, before its nodes are placed.
    pub(super) fn inherit_local_networks(&mut self, source: SourceId) {
        let id = self.sources.cluster_id(source).filter(|_| source != OWN);
        if id.is_some_and(|id| self.nodes.local.inherited.contains(&id)) {
            let any = [
                IpAddr::from(Ipv4Addr::UNSPECIFIED),
                Ipv6Addr::UNSPECIFIED.into(),
            ];
            let networks = any.into_iter().flat_map(|any| IpNetwork::new(any, 0));
            let name = Box::<str>::from(self.sources.name(source));
            let everywhere = networks.map(|network| (name.clone(), network));
            self.change_local_facts(|facts| facts.shared.extend(everywhere));
        }
    }

    /// Forgets disconnected peers, and hosts whose addresses no peer claims any more.
    pub(super) fn forget_local_facts(&mut self) {
        if self.listing || self.nodes.local.facts.is_none() {
            return;
        }
        self.nodes.local.inherited.clear();
        let claimed = self.nodes.local.unproven.values().flatten();
        let claimed = BTreeSet::from_iter(claimed.map(|of| of.address));
        // One sign alone is no disconnect: a new store lacks the records at first, and replicas get new settings one by one.
        let is_gone = |peer: &str| {
            let id = self
                .sources
                .find(peer)
                .and_then(|of| self.sources.cluster_id(of));
            id.is_none() && self.has_cluster(peer) == Some(false)
        };
        let peers = self.local_facts().into_iter().flat_map(|of| &of.shared);
        let gone = BTreeSet::from_iter(peers.filter(|(peer, _)| is_gone(peer)).cloned());
        self.change_local_facts(|facts| {
            facts.shared.retain(|of| !gone.contains(of));
            facts.foreign.retain(|of| claimed.contains(of));
        });
    }

    /// The addresses to probe.
    pub fn unproven_addresses(&self) -> impl Iterator<Item = UnprovenAddress> {
        let nodes = self.nodes.local.unproven.iter();
        let nodes = nodes.filter_map(|(index, all)| Some((self.remote_node_at(*index)?, all)));
        nodes.flat_map(move |(node, all)| {
            let record = node.record;
            // An answer through a relay proves nothing about the node's further addresses.
            let target = self
                .probe_address(node)
                .filter(|_| !record.has_tunnel_address());
            // Without a key, the node itself has no WireGuard port.
            let key = record
                .keys
                .last()
                .filter(|_| self.fails_closed_to(node.index));
            all.iter().map(move |of| UnprovenAddress {
                index: node.index,
                address: of.address,
                is_external: of.is_external,
                target,
                shares: (node.cluster.into(), of.network),
                ports: key.map(|key| [record.tunnel_port, key.port]),
            })
        })
    }

    /// The addresses of peers' nodes that are left to the local network. Strict mode must not remember them.
    pub fn external_prefixes(&self) -> impl Iterator<Item = MeshPrefix> {
        let external = self.unproven_addresses().filter(|of| of.is_external);
        external.map(|of| MeshPrefix {
            cluster: of.shares.0,
            kind: PrefixKind::Node,
            prefix: of.address.into(),
        })
    }

    fn fails_closed_to(&self, index: u32) -> bool {
        let node = self.wanted.nodes.get(&index);
        self.nodes.local.fails_closed
            && node.is_some_and(|of| of.flags & (NODE_ENCRYPTED | NODE_WITHHELD) != 0)
    }

    pub(super) fn follow_own_networks(&mut self, own: Option<&NodeRecord>) {
        if let Some(own) = own
            && self.nodes.local.facts.is_some()
            && self.nodes.local.own != own.node_networks
        {
            self.nodes.local.own.clone_from(&own.node_networks);
            self.renew_nodes(|(source, _)| *source != OWN);
        }
    }

    /// Call this after a node has its value and before it claims its addresses, and without a record when it is gone.
    pub(super) fn note_local_addresses(
        &mut self,
        source: SourceId,
        index: u32,
        record: Option<&NodeRecord>,
    ) {
        // Cilium's nodes need not answer our probes.
        let record = record.filter(|of| source != OWN && of.is_ours);
        let after = record.map_or_else(Vec::new, |of| self.unproven_of(source, index, of));
        let held = self.nodes.local.unproven.get(&index);
        if held.map_or(&[][..], Vec::as_slice) == after {
            return;
        }
        let before = self.nodes.local.unproven.remove(&index).unwrap_or_default();
        if !after.is_empty() {
            self.nodes.local.unproven.insert(index, after.clone());
        }
        self.mesh_changed = true;
        for of in before.into_iter().chain(after) {
            self.resolve_address(host_key(of.address));
        }
    }

    fn unproven_of(&self, source: SourceId, index: u32, record: &NodeRecord) -> Vec<Unproven> {
        let Some(facts) = self.local_facts() else {
            return Vec::new();
        };
        let is_its_own = |address: IpAddr| {
            if record.has_tunnel_address() {
                return self.path_to(record).is_some_and(|(end, _)| end == address);
            }
            let (mut shared, name) = (facts.shared.iter(), self.sources.name(source));
            shared.any(|(peer, network)| **peer == *name && network.contains(address))
        };
        let unproven = record.underlay.iter().filter_map(|&address| {
            let network = *self
                .nodes
                .local
                .own
                .iter()
                .find(|of| of.contains(address))?;
            let is_foreign = facts.foreign.contains(&address) && !record.keys.is_empty();
            (!is_its_own(address)).then(|| Unproven {
                address,
                network,
                is_external: is_foreign || !self.fails_closed_to(index),
            })
        });
        unproven.collect()
    }
}

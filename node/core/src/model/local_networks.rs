//! Nodes of peers whose addresses lie in a network of this node.
//!
//! Either the clusters share that network, or the peer has one with the same numbers, and a host of ours may have the address. So the
//! address stays external, as before the clusters were connected, until any node of that peer has answered in that network.
//! That holds until the peer is disconnected, so a dead node never becomes `world`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use clustermesh_ebpf_abi::NodeValue;
use ipnetwork::IpNetwork;

use super::Model;
use super::sources::{OWN, SourceId};
use crate::kernel::tables::{host_key, ip};
use crate::records::NodeRecord;

/// The ids of peers, each with a network in which it has answered.
pub type SharedNetworks = BTreeSet<(u16, IpNetwork)>;

/// A node whose address is left to the local network until it answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnprovenNode {
    /// Its index.
    pub index: u32,
    /// That address.
    pub address: IpAddr,
    /// Its address for probes.
    pub target: IpAddr,
    /// The fact that an answer proves.
    pub shares: (u16, IpNetwork),
}

#[derive(Clone, Default, PartialEq)]
pub(super) struct LocalNetworks {
    /// `None`: peers get all their addresses.
    shared: Option<SharedNetworks>,
    own: Vec<IpNetwork>,
    /// By node: the addresses that it does not get, each with its network.
    left: BTreeMap<u32, Vec<(IpAddr, IpNetwork)>>,
}

impl LocalNetworks {
    pub(super) fn without_records(&self) -> Self {
        Self {
            shared: self.shared.clone(),
            ..Self::default()
        }
    }

    pub(super) fn keeps(&self, index: u32, address: IpAddr) -> bool {
        self.left
            .get(&index)
            .is_some_and(|all| all.iter().any(|(left, _)| *left == address))
    }
}

impl Model {
    /// Turns the check on, with the facts of the last run. Without them, as after an upgrade, the kernel's peers keep their addresses.
    pub fn guard_local_networks(&mut self, stored: Option<SharedNetworks>) {
        let has_address = |node: &&NodeValue| {
            self.actual
                .ipcache
                .contains_key(&host_key(ip(&node.endpoint)))
        };
        let ids = self
            .actual
            .nodes
            .values()
            .filter(has_address)
            .map(|node| node.cluster_id);
        let everywhere = ids.flat_map(|id| {
            let families = [
                IpAddr::from(Ipv4Addr::UNSPECIFIED),
                Ipv6Addr::UNSPECIFIED.into(),
            ];
            families
                .into_iter()
                .filter_map(move |any| Some((id, IpNetwork::new(any, 0).ok()?)))
        });
        let shared = stored.unwrap_or_else(|| everywhere.collect());
        self.set_shared_networks(shared);
    }

    pub(super) fn set_shared_networks(&mut self, shared: SharedNetworks) {
        self.nodes.local.shared = Some(shared);
        if !self.nodes.local.left.is_empty() {
            self.renew_nodes(|(source, _)| *source != OWN);
        }
    }

    /// The facts to keep: those of disconnected peers are left out. `None` while the check is off.
    #[must_use]
    pub fn shared_networks(&self) -> Option<SharedNetworks> {
        let mut shared = self.nodes.local.shared.clone()?;
        let peers = self.configured_peers.as_ref();
        if peers.is_some_and(|all| all.iter().all(|peer| self.is_complete(peer))) {
            shared.retain(|(id, _)| self.sources.name_of_id(*id).is_some());
        }
        Some(shared)
    }

    /// The nodes to probe.
    pub fn unproven_nodes(&self) -> impl Iterator<Item = UnprovenNode> {
        self.nodes.local.left.iter().filter_map(|(&index, left)| {
            let (cluster, name) = self.node_at(index)?;
            let source = self.sources.find(cluster)?;
            let record = &*self.nodes.get(source, name)?.record;
            let &(address, network) = left.first().filter(|_| !record.has_tunnel_address())?;
            let target = self.probe_address(super::nodes::RemoteNode {
                source,
                cluster,
                name,
                record,
                index,
            })?;
            Some(UnprovenNode {
                index,
                address,
                target,
                shares: (self.sources.cluster_id(source)?, network),
            })
        })
    }

    pub(super) fn follow_own_networks(&mut self, own: Option<&NodeRecord>) {
        if let Some(own) = own
            && self.nodes.local.shared.is_some()
            && self.nodes.local.own != own.node_networks
        {
            self.nodes.local.own.clone_from(&own.node_networks);
            self.renew_nodes(|(source, _)| *source != OWN);
        }
    }

    /// Call this before a node claims its addresses, and without a record when it is gone.
    pub(super) fn note_local_addresses(
        &mut self,
        source: SourceId,
        index: u32,
        record: Option<&NodeRecord>,
    ) {
        // Cilium's nodes need not answer our probes.
        let record = record.filter(|of| source != OWN && of.is_ours);
        let left = record.map_or_else(Vec::new, |of| self.addresses_to_leave(source, of));
        if self
            .nodes
            .local
            .left
            .get(&index)
            .map_or(&[][..], Vec::as_slice)
            == left
        {
            return;
        }
        let before = self.nodes.local.left.remove(&index).unwrap_or_default();
        if !left.is_empty() {
            self.nodes.local.left.insert(index, left.clone());
        }
        self.mesh_changed = true;
        for (address, _) in before.into_iter().chain(left) {
            self.resolve_address(host_key(address));
        }
    }

    fn addresses_to_leave(
        &self,
        source: SourceId,
        record: &NodeRecord,
    ) -> Vec<(IpAddr, IpNetwork)> {
        let (local, id) = (&self.nodes.local, self.sources.cluster_id(source));
        let is_its_own = |address: IpAddr| {
            // An answer through a relay proves nothing about the node's further addresses.
            if record.has_tunnel_address() {
                return self.path_to(record).is_some_and(|(end, _)| end == address);
            }
            let mut shared = local.shared.iter().flatten();
            shared.any(|(peer, network)| Some(*peer) == id && network.contains(address))
        };
        let left = record.underlay.iter().filter_map(|&address| {
            let network = local.own.iter().find(|of| of.contains(address))?;
            (!is_its_own(address)).then_some((address, *network))
        });
        left.collect()
    }
}

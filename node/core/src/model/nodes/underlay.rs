//! Addresses of nodes on the underlay: who claims them, and which ones get a place in the map.

use std::net::IpAddr;

use clustermesh_ebpf_abi::{Address, NODES_MAX, NodeAddressValue};

use crate::kernel::tables;
use crate::model::Model;
use crate::model::claims::Claim;
use crate::model::sources::{OWN, SourceId};
use crate::refused::{Item, Reason};

/// Addresses of nodes that are wanted at most: the rest of the map is room for those not removed yet.
pub const NODE_ADDRESSES_WANTED_MAX: usize = NODES_MAX as usize / 8 * 7;

/// Order in which addresses get a place. Tunnel ends go first, because a node without one is not heard at all. Within
/// each group our own cluster goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AddressRank {
    OwnTunnelEnd,
    PeersTunnelEnd,
    Own,
    Peers,
}

impl AddressRank {
    const ALL: [Self; 4] = [
        Self::OwnTunnelEnd,
        Self::PeersTunnelEnd,
        Self::Own,
        Self::Peers,
    ];
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct AddressClaim {
    pub(super) source: SourceId,
    pub(super) index: u32,
    pub(super) tunnel_end: bool,
}

impl AddressClaim {
    fn rank(&self) -> AddressRank {
        match (self.tunnel_end, self.source == OWN) {
            (true, true) => AddressRank::OwnTunnelEnd,
            (true, false) => AddressRank::PeersTunnelEnd,
            (false, true) => AddressRank::Own,
            (false, false) => AddressRank::Peers,
        }
    }
}

impl Claim for AddressClaim {
    fn source(&self) -> SourceId {
        self.source
    }
    fn same_claimant(&self, other: &Self) -> bool {
        self.index == other.index
    }
}

impl Model {
    pub(super) fn drop_underlay(&mut self, source: SourceId, ip: IpAddr, index: u32) {
        let claim = AddressClaim {
            source,
            index,
            tunnel_end: false,
        };
        self.nodes
            .address_claims
            .remove(&tables::address(ip), &claim);
        self.resolve_node_address(ip);
        if self.nodes.hosts.get(&(source, ip)) == Some(&index) {
            self.resolve_host(source, ip);
        }
    }

    /// Gives the pods whose records name this host to its first claimant.
    pub(super) fn resolve_host(&mut self, source: SourceId, ip: IpAddr) {
        let has_changed = match self.nodes.first_claimant(source, ip) {
            Some(index) => self.nodes.hosts.set((source, ip), index),
            None => self.nodes.hosts.remove(&(source, ip)).is_some(),
        };
        if has_changed {
            self.host_changed(source, ip);
        }
    }

    /// Gives the address the place that its claims are worth, and updates others that gain or lose theirs by it.
    pub(super) fn resolve_node_address(&mut self, ip: IpAddr) {
        let key = tables::address(ip);
        let winner = self.nodes.address_claims.of(&key).first();
        let rank = winner.map(AddressClaim::rank);
        let stale = AddressRank::ALL
            .into_iter()
            .filter(|held| rank != Some(*held));
        for rank in stale {
            if let Some((_, promoted)) = self.nodes.address_places.remove(&(rank, key)) {
                self.write_node_address(promoted);
            }
        }
        let most = self.scaled(NODE_ADDRESSES_WANTED_MAX);
        if let Some(rank) = rank
            && let Some((_, left_out)) = self.nodes.address_places.insert((rank, key), most)
        {
            self.write_node_address(left_out);
            if !self.listing {
                self.refuse_node_address(left_out);
            }
        }
        self.write_node_address(key);
    }

    fn write_node_address(&mut self, key: Address) {
        let winner = self.nodes.address_claims.of(&key).first();
        let placed =
            winner.filter(|claim| self.nodes.address_places.has_place(&(claim.rank(), key)));
        if placed.is_some() || winner.is_none() {
            self.refused.withdraw(&Item::NodeAddress(key));
        }
        let changed = match placed {
            Some(claim) => {
                let value = NodeAddressValue {
                    node_index: claim.index,
                };
                self.wanted.node_addresses.insert(key, value) != Some(value)
            }
            None => self.wanted.node_addresses.remove(&key).is_some(),
        };
        if changed {
            self.dirty.insert(tables::Key::NodeAddress(key));
            self.nodes_changed = true;
        }
    }

    /// Refuses the addresses that found no place. To be called when a listing is complete, because its order does not
    /// decide which ones stay.
    pub(in crate::model) fn refuse_unplaced_node_addresses(&mut self) {
        let waiting: Vec<_> = self.nodes.address_places.waiting().collect();
        // The newest refusals are the ones that are named: those first in line come last.
        for (_, key) in waiting.into_iter().rev() {
            self.refuse_node_address(key);
        }
    }

    fn refuse_node_address(&mut self, key: Address) {
        let claim = self.nodes.address_claims.of(&key).first().copied();
        let owner = claim.and_then(|claim| {
            let name = self.nodes.names.get(&claim.index)?;
            let cluster = self.sources.name(claim.source);
            Some(format!(" of node {cluster}/{name}"))
        });
        let owner = owner.unwrap_or_default();
        self.refuse(
            Item::NodeAddress(key),
            Reason::MapFull,
            format!("node address {}{owner}", tables::ip(&key)),
            format!(
                "{} addresses of nodes are taken, tunnel ends first: \
                 packets that the node sends from this one are dropped; raise the agent's map_scale", self.scaled(NODE_ADDRESSES_WANTED_MAX)
            ),
        );
    }
}

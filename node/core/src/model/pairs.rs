//! How two nodes with different settings talk. Each derives that from its own settings and the other's record.
//!
//! A node that must encrypt to another neither sends it clear text nor accepts any. The other node follows if it has a key,
//! and is cut off otherwise.
//!
//! Within a cluster, a pair keeps its old way until the new one works. The node map remembers the old way, because it outlives the
//! agent. That memory only ever delays a new protection, for one pair. No record can take back one that is in force, and after a
//! reboot the node's own settings apply at once. A peer has another operator, so nothing waits for it.

use std::net::IpAddr;

use clustermesh_ebpf_abi::{NODE_CLEAR_REFUSED, NODE_ENCRYPTED, NODE_HOST_CLEAR, NODE_WITHHELD};

use super::Model;
use super::encryption::Protection;
use super::nodes::RemoteNode;
use super::sources::{OWN, SourceId};
use crate::connector::CONNECTOR_LABEL;
use crate::health::reachability::SMALL_MESH_NODES_MAX;
use crate::kernel::tables;
use crate::records::NodeRecord;
use crate::settings::EncryptionSettings;

/// Why this node's encryption settings do not work as written towards another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mismatch {
    /// The pair stays in clear until its first handshake.
    AwaitsHandshake,
    /// The settings are new, and the pair stays in clear until that node has a key.
    AwaitsKey,
    /// This node still accepts that node's clear text, because its settings allow it to send some.
    SendsClear,
    /// That node is cut off, because it has no key.
    HasNoKey,
    /// That node of a peer is silent, and its settings exempt this cluster. An agent of 0.3.0 then sends clear text.
    ExemptsUs,
    /// That node cuts this one off, because this one has no key.
    DemandsKey,
    /// The same as [`Self::AwaitsKey`], on a VM.
    KeylessAtHome,
}

/// Encryption settings that this node might take.
#[derive(Clone, Debug)]
pub struct OwnProtection {
    /// Mode and strictness.
    pub settings: EncryptionSettings,
    /// It has a WireGuard device.
    pub has_key: bool,
    /// It has `encryption.nodes`.
    pub encrypts_host: bool,
}

/// No network knows mapped addresses, and a node with SRv6 takes no directly routed packets.
fn is_routable(record: &NodeRecord) -> bool {
    !record.has_stand_ins && record.srv6_block.is_none()
}

fn has_direct_routing(record: &NodeRecord) -> Option<bool> {
    Some(record.sending.as_ref()?.direct_routing)
}

impl Model {
    /// Says that this node has no eBPF programs. Call it before the first record.
    pub const fn set_reduced(&mut self) {
        self.nodes.is_reduced = true;
    }

    /// Says that this node has `encryption.nodes`. Call it before the first record.
    pub const fn set_host_encrypted(&mut self) {
        self.nodes.encrypts_host = true;
    }

    /// Says that the encryption settings are not new, so that they wait for no node any more. Call it before the first record.
    pub const fn set_strict_settled(&mut self) {
        self.nodes.is_strict_settled = true;
    }

    /// Every node accepts the tunnel, so a pair leaves it only if both ends want that. Cilium's nodes do not say.
    pub(super) fn agrees_on_direct(&self, record: &NodeRecord) -> bool {
        self.settings.direct_routing
            && is_routable(record)
            && has_direct_routing(record) != Some(false)
    }

    /// The setting of either end is enough, so it does not matter when the other end hears of a change.
    pub(super) fn accepts_directly(&self, record: &NodeRecord) -> bool {
        let own = &self.nodes;
        let can_check = !own.is_reduced && !own.is_chained && own.srv6_block.is_none();
        is_routable(record)
            && (self.settings.direct_routing
                || (can_check && has_direct_routing(record) == Some(true)))
    }

    /// The node's settings, if they encrypt its traffic to this node.
    pub(super) fn covering_settings<'a>(
        &self,
        source: SourceId,
        record: &'a NodeRecord,
    ) -> Option<&'a EncryptionSettings> {
        let settings = &record.sending.as_ref()?.encryption;
        settings
            .covers(&self.settings.cluster, source == OWN)
            .then_some(settings)
    }

    /// Whether the node drops this node's clear text without waiting for a handshake.
    pub(super) fn demands_encryption(&self, source: SourceId, record: &NodeRecord) -> bool {
        self.covering_settings(source, record)
            .is_some_and(|settings| settings.strict)
    }

    /// The flags that the kernel has for a node.
    pub(super) fn kernel_flags(&self, source: SourceId, record: &NodeRecord) -> Option<u16> {
        let (endpoint, _) = self.path_to(record)?;
        let (_, held) = self.actual.node_at(tables::address(endpoint))?;
        (self.sources.cluster_id(source) == Some(held.cluster_id)).then_some(held.flags)
    }

    /// The same, only for a node with a key and with published settings.
    fn flags_in_force(&self, source: SourceId, record: &NodeRecord) -> Option<u16> {
        if record.sending.is_none() || record.keys.is_empty() {
            return None;
        }
        self.kernel_flags(source, record)
    }

    /// Whether new settings wait for a node of this cluster without a key. The kernel must still talk to it in clear, so a node gains
    /// nothing by giving up its key.
    pub(super) fn may_await_key(&self, source: SourceId, record: &NodeRecord) -> bool {
        const PROTECTED: u16 = NODE_ENCRYPTED | NODE_WITHHELD | NODE_CLEAR_REFUSED;
        source == OWN
            && record.keys.is_empty()
            && record.sending.is_some()
            && !self.nodes.is_strict_settled
            && !self.needs_wireguard(record)
            && self
                .kernel_flags(source, record)
                .is_some_and(|flags| flags & PROTECTED == 0)
    }

    /// Whether a pair that must be encrypted may go on in clear until its first handshake. A large mesh cannot afford a
    /// handshake for each pair.
    pub(super) fn may_await_handshake(&self, source: SourceId, record: &NodeRecord) -> bool {
        source == OWN
            && !self.settings.encryption.strict
            && !self.demands_encryption(source, record)
            // A revoked VM may be behind a NAT, where its clear text would cross the internet.
            && !self.nodes.is_unlisted
            && !self.needs_wireguard(record)
            && self.actual.nodes.len() <= SMALL_MESH_NODES_MAX
            && self
                .flags_in_force(source, record)
                .is_some_and(|flags| flags & (NODE_ENCRYPTED | NODE_WITHHELD) == 0)
    }

    /// The flags by which this node refuses a node's clear text. Only strict mode also refuses that of the host.
    pub(super) fn refusal_flags(
        &self,
        source: SourceId,
        record: &NodeRecord,
        protection: Protection,
    ) -> u16 {
        if protection == Protection::Clear || !self.is_covered(source, record) {
            return 0;
        }
        let is_strict = self.settings.encryption.strict;
        let held = self.flags_in_force(source, record);
        let mut keys = record.keys.iter();
        if keys.any(|key| self.wireguard.switching.contains(&key.key))
            && held.is_some_and(|flags| flags & NODE_CLEAR_REFUSED == 0)
        {
            return 0;
        }
        let before = held
            .filter(|_| !self.nodes.is_strict_settled)
            .unwrap_or(NODE_CLEAR_REFUSED);
        let accepted_pods = before & NODE_CLEAR_REFUSED == 0;
        // Nodes follow a VM whatever their mode is, and its handshake shows that they have its record.
        let has_followed = self.is_vm() && !is_strict;
        if accepted_pods
            && source == OWN
            && !has_followed
            && !self.needs_wireguard(record)
            && self.covering_settings(source, record).is_none()
        {
            return 0;
        }
        // Without `nodes` the flag has no effect. It is there for the next run, which may have that setting.
        let accepted_host =
            accepted_pods || before & NODE_HOST_CLEAR != 0 || !self.nodes.encrypts_host;
        if !is_strict || (accepted_host && record.host_in_clear && record.sending.is_some()) {
            return NODE_CLEAR_REFUSED | NODE_HOST_CLEAR;
        }
        NODE_CLEAR_REFUSED
    }

    fn mismatch(&self, node: RemoteNode<'_>) -> Option<Mismatch> {
        let (source, record, is_strict) =
            (node.source, node.record, self.settings.encryption.strict);
        if self.wireguard.own_keys.is_empty() {
            // While that node answers, it waits for this one.
            return (self.covering_settings(source, record).is_some()
                && self.nodes.dead.contains(&node.index))
            .then_some(Mismatch::DemandsKey);
        }
        if !self.is_covered(source, record) {
            return None;
        }
        if self.may_await_key(source, record) {
            return Some(if self.is_vm() {
                Mismatch::KeylessAtHome
            } else {
                Mismatch::AwaitsKey
            });
        }
        if record.keys.is_empty() {
            return Some(Mismatch::HasNoKey);
        }
        let flags = self.wanted.nodes.get(&node.index)?.flags;
        if flags & (NODE_ENCRYPTED | NODE_WITHHELD) == 0 {
            return Some(Mismatch::AwaitsHandshake);
        }
        let exempts_us = source != OWN
            && record.sending.is_some()
            && !self.needs_wireguard(record)
            && self.covering_settings(source, record).is_none();
        if exempts_us && self.nodes.dead.contains(&node.index) {
            return Some(Mismatch::ExemptsUs);
        }
        let accepts_host = is_strict && self.nodes.encrypts_host && flags & NODE_HOST_CLEAR != 0;
        (flags & NODE_CLEAR_REFUSED == 0 || accepts_host).then_some(Mismatch::SendsClear)
    }

    /// Cluster and name of each node that holds up this node's encryption settings, or does not fit them.
    pub fn mismatches(&self) -> impl Iterator<Item = (Mismatch, &str, &str)> {
        self.remote_nodes()
            .filter_map(|node| Some((self.mismatch(node)?, node.cluster, node.name)))
    }

    /// Nodes to which packets are encrypted, but whose hosts send in clear, without an exemption.
    #[must_use]
    pub fn hosts_in_clear(&self) -> Vec<String> {
        self.names_of_nodes(|node| {
            node.record.host_in_clear
                && self.is_covered(node.source, node.record)
                && self.mismatch(*node) != Some(Mismatch::SendsClear)
        })
    }

    /// A node of this cluster that this VM would lose by a change of its settings. Other VMs and peers do not count, because their
    /// word must not keep this VM from encrypting.
    #[must_use]
    pub fn node_lost_by(&self, present: &OwnProtection, next: &OwnProtection) -> Option<&str> {
        let is_cut_off = |own: &OwnProtection, record: &NodeRecord| {
            if record.keys.is_empty() {
                return own.settings.covers(&self.settings.cluster, true);
            }
            if !own.has_key {
                return self.covering_settings(OWN, record).is_some() || self.nodes.is_behind_nat;
            }
            !own.encrypts_host && !record.host_in_clear && self.demands_encryption(OWN, record)
        };
        let mut nodes = self
            .remote_nodes()
            .filter(|node| node.source == OWN && node.record.machine_key.is_none());
        // Strict mode waits for no handshake, so it must follow the first one.
        let becomes_strict = next.settings.strict && !present.settings.strict;
        let lost = nodes.find(|node| {
            let is_unproven =
                !present.has_key || self.mismatch(*node) == Some(Mismatch::AwaitsHandshake);
            (becomes_strict && is_unproven && !self.demands_encryption(OWN, node.record))
                || (is_cut_off(next, node.record) && !is_cut_off(present, node.record))
        });
        lost.map(|node| node.name)
    }

    /// Name and endpoint of each node to which direct routing with these settings would send pods' packets unencrypted.
    pub fn natively_routed(&self, own: &EncryptionSettings) -> Vec<(&str, IpAddr)> {
        let native = self.remote_nodes().filter(|node| {
            let is_encrypted = own.covers(node.cluster, node.source == OWN);
            is_routable(node.record) && !is_encrypted && !self.needs_wireguard(node.record)
        });
        native
            .filter_map(|node| Some((node.name, self.path_to(node.record)?.0)))
            .collect()
    }

    /// The number of this cluster's connectors whose names sort before this node's.
    #[must_use]
    pub fn connectors_before(&self) -> usize {
        let before = self
            .nodes
            .of(OWN)
            .take_while(|(name, _)| **name < *self.settings.node);
        before
            .filter(|(_, node)| node.record.labels.get(CONNECTOR_LABEL).is_some())
            .count()
    }
}

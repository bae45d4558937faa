//! The ipcache: claims of addresses, checked against the claiming cluster's range.

use std::collections::BTreeSet;
use std::net::IpAddr;

use clustermesh_ebpf_abi::{
    IDENTITY_REMOTE_NODE, IPCACHE_ENTRIES_MAX, IpcacheKey, IpcacheValue, NODE_INDEX_LOCAL,
    RESERVED_IDENTITY_MAX,
};
use ipnetwork::IpNetwork;

use super::Model;
use super::claims::{Claim, Claims};
use super::nodes::RemoteNode;
use super::sources::{OWN, SourceId};
use crate::fair::by_namespace;
use crate::kernel::tables::{Key, addresses_in, host_key, ip, ipcache_key};
use crate::policy::{IDENTITY_ORPHAN, Subject};
use crate::records::AddressOwner;
use crate::refused::{Item, Reason};
use crate::shared::{Shared, SharedMap};

/// Entries that are wanted at most: the rest of the map is room for entries that are not removed yet.
pub const IPCACHE_WANTED_MAX: usize = IPCACHE_ENTRIES_MAX as usize / 8 * 7;

/// Dividing a full map looks at all entries, so it frees this part for newcomers at once.
const FREED_PART: usize = 256;

#[derive(Clone, Default)]
pub(super) struct Addresses {
    claims: Claims<IpcacheKey, AddressClaim>,
    /// Keys for which there is no room.
    waiting: Shared<BTreeSet<IpcacheKey>>,
    /// A key has begun to wait since the map was last divided.
    has_overflowed: bool,
    /// Keys that a new store gives to other labels than the kernel did.
    disputed: Shared<BTreeSet<IpcacheKey>>,
    /// The listing is known to be newer than the kernel, so it begins no dispute.
    pub(super) are_newer: bool,
    by_host: SharedMap<(SourceId, IpAddr), Vec<IpcacheKey>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The node itself, by index: its own address.
    Node(u32),
    /// An address record that names this host.
    Record(Option<IpAddr>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct AddressClaim {
    source: SourceId,
    identity: u32,
    origin: Origin,
    /// A node's overlay address. The first plugin may have given it to a pod since, whose record then counts.
    is_overlay: bool,
}

impl Claim for AddressClaim {
    fn source(&self) -> SourceId {
        self.source
    }
    fn same_claimant(&self, other: &Self) -> bool {
        self.source == other.source
            && match (self.origin, other.origin) {
                (Origin::Node(a), Origin::Node(b)) => a == b,
                (Origin::Record(_), Origin::Record(_)) => true,
                _ => false,
            }
    }
    fn rank(&self) -> u8 {
        match self.origin {
            Origin::Node(_) if self.is_overlay => 2,
            Origin::Node(_) => 0,
            Origin::Record(_) => 1,
        }
    }
}

impl Addresses {
    pub(super) fn keys_of(&self, source: SourceId) -> Vec<IpcacheKey> {
        self.claims.keys_of(source)
    }

    /// Whether a pod or node has this address, also if it is this node or one of its pods.
    pub(super) fn is_claimed(&self, address: IpAddr) -> bool {
        !self.claims.of(&host_key(address)).is_empty()
    }

    /// The indexes of the nodes that claim a prefix for themselves.
    pub(super) fn claiming_nodes(&self, key: &IpcacheKey) -> Vec<u32> {
        let node = |claim: &AddressClaim| match claim.origin {
            Origin::Node(index) => Some(index),
            Origin::Record(_) => None,
        };
        self.claims.of(key).iter().filter_map(node).collect()
    }

    /// The same for all single addresses in a prefix.
    pub(super) fn nodes_within(&self, prefix: &IpcacheKey) -> impl Iterator<Item = u32> {
        let (first, last) = addresses_in(prefix).into_inner();
        let keys = self
            .claims
            .keys_in(host_key(ip(&first))..=host_key(ip(&last)));
        keys.flat_map(|key| self.claiming_nodes(key))
    }

    fn unlink(&mut self, source: SourceId, host: Option<IpAddr>, key: &IpcacheKey) {
        let Some(host) = host else { return };
        if let Some(keys) = self.by_host.get_mut(&(source, host)) {
            if let Some(place) = keys.iter().position(|held| held == key) {
                keys.swap_remove(place);
            }
            if keys.is_empty() {
                self.by_host.remove(&(source, host));
            }
        }
    }
}

impl Model {
    pub(super) fn apply_address(
        &mut self,
        source: SourceId,
        prefix: IpNetwork,
        owner: Option<AddressOwner>,
    ) {
        let key = ipcache_key(prefix);
        if self.addresses.disputed.contains(&key) {
            self.addresses.disputed.remove(&key);
            self.resolve_address(key);
        }
        let Some(owner) = owner else {
            let before = self.wanted.ipcache.get(&key).map(|of| of.identity);
            self.drop_key(key, source, Origin::Record(None));
            // Another claim may keep the address alive, and a pod that is left out from now on has not ended.
            if before.is_some_and(|identity| !self.leaves_out(prefix.ip(), identity))
                && !self.wanted.ipcache.contains_key(&key)
            {
                self.note_deleted(prefix.ip());
            }
            return;
        };
        let claim = AddressClaim {
            source,
            identity: owner.identity,
            origin: Origin::Record(owner.host),
            is_overlay: false,
        };
        let replaced = self.addresses.claims.insert(key, claim);
        if replaced == Some(claim) {
            return;
        }
        if let Some(old) = replaced
            && let Origin::Record(host) = old.origin
        {
            self.addresses.unlink(source, host, &key);
        }
        if let Some(host) = owner.host {
            let keys = self
                .addresses
                .by_host
                .get_or_insert_with((source, host), Vec::new);
            keys.push(key);
        }
        self.resolve_address(key);
        // Own pods have no entry that would change, and only this record shows that the backend is local.
        let address = prefix.ip();
        if !self.listing
            && self.host_of(&claim) == Some(NODE_INDEX_LOCAL)
            && self.is_in_pod_network(address)
        {
            self.services.mark_backends(|backend| backend == address);
        }
    }

    /// A backup may give an address to a pod that has ended since. If the agent there is away, nobody corrects that record, and the
    /// address's present pod would get the earlier one's access. Either side may be outdated, so the address gets no workload's identity.
    pub(super) fn dispute_addresses(&mut self) {
        let is_disputed = |key: &IpcacheKey, listed: u32| {
            let claim = self.addresses.claims.of(key).first();
            claim.is_some_and(|of| of.source == OWN && matches!(of.origin, Origin::Record(_)))
                && self.actual.ipcache.get(key).is_some_and(|held| {
                    held.identity == IDENTITY_ORPHAN
                        || (!self.addresses.are_newer
                            && self.retained.had_other_labels(
                                held.identity,
                                &self.policies.records,
                                listed,
                            ))
                })
        };
        let all = self.wanted.ipcache.iter();
        let found = all.filter(|(key, of)| is_disputed(key, of.identity));
        for key in Vec::from_iter(found.map(|(key, _)| *key)) {
            self.addresses.disputed.insert(key);
            self.resolve_address(key);
        }
    }

    pub(super) fn end_disputes(&mut self) {
        let keys = std::mem::take(&mut self.addresses.disputed);
        for key in keys.iter() {
            self.resolve_address(*key);
        }
    }

    pub(super) fn claim_node_address(
        &mut self,
        source: SourceId,
        prefix: IpNetwork,
        identity: u32,
        index: u32,
    ) {
        let claim = AddressClaim {
            source,
            identity,
            origin: Origin::Node(index),
            is_overlay: false,
        };
        self.add_claim(ipcache_key(prefix), claim);
    }

    pub(super) fn claim_overlay_address(&mut self, address: IpAddr, index: u32) {
        let claim = AddressClaim {
            source: OWN,
            identity: IDENTITY_REMOTE_NODE,
            origin: Origin::Node(index),
            is_overlay: true,
        };
        self.add_claim(host_key(address), claim);
    }

    fn add_claim(&mut self, key: IpcacheKey, claim: AddressClaim) {
        self.remote_pods.note(&key);
        if self.addresses.claims.insert(key, claim) != Some(claim) {
            self.resolve_address(key);
        }
    }

    pub(super) fn drop_claim(&mut self, prefix: IpNetwork, source: SourceId, origin: Origin) {
        self.policies.note_reassigned(ipcache_key(prefix));
        self.drop_key(ipcache_key(prefix), source, origin);
    }

    fn drop_key(&mut self, key: IpcacheKey, source: SourceId, origin: Origin) {
        let claimant = AddressClaim {
            source,
            identity: 0,
            origin,
            is_overlay: false,
        };
        if let Some(removed) = self.addresses.claims.remove(&key, &claimant) {
            if let Origin::Record(host) = removed.origin {
                self.addresses.unlink(source, host, &key);
            }
            self.resolve_address(key);
        }
    }

    /// The node behind a host address came, moved or went.
    pub(super) fn host_changed(&mut self, source: SourceId, host: IpAddr) {
        let keys = self.addresses.by_host.get(&(source, host)).cloned();
        for key in keys.into_iter().flatten() {
            self.resolve_address(key);
        }
    }

    /// Sets the ipcache entry of a key from its claims. If that frees an entry, a waiting key gets it.
    pub(super) fn resolve_address(&mut self, key: IpcacheKey) {
        self.set_address(key);
        while self.wanted.ipcache.len() < self.divided_entries()
            && let Some(next) = self.addresses.waiting.pop_first()
        {
            self.set_address(next);
        }
    }

    fn divided_entries(&self) -> usize {
        let most = self.settings.ipcache_wanted_max;
        most - most / FREED_PART
    }

    /// Divides a full map by max-min fairness: among clusters, and within each among its namespaces. A cluster's nodes come
    /// first. Within a namespace, waiting addresses come last.
    pub(super) fn divide_addresses(&mut self) {
        if !self.addresses.has_overflowed {
            return;
        }
        let mut keys = Vec::from_iter(self.wanted.ipcache.keys().copied());
        keys.sort_unstable();
        keys.extend(self.addresses.waiting.iter().copied());
        let tenant = |key: &IpcacheKey| {
            let claim = self.addresses.claims.of(key).first();
            let of_pod = claim.filter(|of| matches!(of.origin, Origin::Record(_)));
            let subject = of_pod.map(|of| self.policies.records.subjects.get(&of.identity));
            (
                claim.map(|of| of.source),
                subject.map(|of| of.map_or("", Subject::namespace)),
            )
        };
        let all = Vec::from_iter(keys.into_iter().map(|key| (key, tenant(&key))));
        let all = by_namespace(all, |(_, of)| (*of, usize::from(of.1.is_some())));
        let all = by_namespace(all, |(_, of)| (of.0, 1));
        let keys = Vec::from_iter(all.into_iter().map(|(key, _)| key));
        for (place, key) in keys.into_iter().enumerate() {
            let has_room = place < self.divided_entries();
            if has_room != self.wanted.ipcache.contains_key(&key) {
                self.place_address(key, has_room);
            }
        }
        self.addresses.has_overflowed = false;
    }

    fn set_address(&mut self, key: IpcacheKey) {
        let placed = &self.wanted.ipcache;
        let has_room = placed.len() < self.settings.ipcache_wanted_max || placed.contains_key(&key);
        self.place_address(key, has_room);
    }

    fn place_address(&mut self, key: IpcacheKey, has_room: bool) {
        let address = ip(&key.address);
        self.refused.withdraw(&Item::Address(key));
        if let [first, later @ ..] = self.addresses.claims.of(&key)
            && let Some(rival) = later
                .iter()
                .find(|of| of.source != first.source && matches!(of.origin, Origin::Record(_)))
        {
            let object = format!(
                "address {address} of cluster {}",
                self.sources.name(rival.source)
            );
            let detail = format!("cluster {} has it", self.sources.name(first.source));
            self.refuse(Item::Address(key), Reason::AddressConflict, object, detail);
        }
        let had_route = self.has_own_route(&key);
        let changed = match self.winner(&key) {
            Some(value) if has_room => {
                if self.addresses.waiting.contains(&key) {
                    self.addresses.waiting.remove(&key);
                }
                self.wanted.ipcache.insert(key, value) != Some(value)
            }
            Some(_) => {
                self.addresses.has_overflowed |= self.addresses.waiting.insert(key);
                let most = self.settings.ipcache_wanted_max;
                let detail = format!(
                    "the ipcache takes {most} entries, and its cluster and namespace need the most; remove pods there, or raise the agent's map_scale"
                );
                self.refuse(
                    Item::Address(key),
                    Reason::MapFull,
                    format!("address {address}"),
                    detail,
                );
                self.wanted.ipcache.remove(&key).is_some()
            }
            None => {
                self.addresses.waiting.remove(&key);
                self.wanted.ipcache.remove(&key).is_some()
            }
        };
        if changed {
            self.pod_cidrs_changed |= had_route || self.has_own_route(&key);
            // A machine's router address gets the identity of its workload after the node is known.
            let mut claims = self.addresses.claims.of(&key).iter();
            if claims.any(|of| matches!(of.origin, Origin::Node(_))) {
                self.policies.have_nodes_changed = true;
                self.policies.note_reassigned(key);
            }
            self.dirty.insert(Key::Ipcache(key));
            self.services.mark_address(address);
            self.mark_if_ended(address);
            self.mark_backends_in(key);
        }
    }

    fn has_own_route(&self, key: &IpcacheKey) -> bool {
        let nodes = &self.nodes.routed_by_pod;
        !nodes.is_empty()
            && self
                .wanted
                .ipcache
                .get(key)
                .is_some_and(|of| nodes.contains_key(&of.node_index))
    }

    /// The addresses that a node's pods have in its pod networks, if each needs a route of the host.
    pub(super) fn single_pods(&self, node: RemoteNode<'_>) -> impl Iterator<Item = IpAddr> {
        let is_by_pod = self.nodes.routed_by_pod.contains_key(&node.index);
        let hosts = node.record.underlay.iter().filter(move |_| is_by_pod);
        let keys = hosts.filter_map(move |host| self.addresses.by_host.get(&(node.source, *host)));
        keys.flatten()
            .map(|key| ip(&key.address))
            .filter(move |address| {
                let entry = self.wanted.ipcache.get(&host_key(*address));
                // A route to a node's address would lead the tunnel into itself.
                entry.is_some_and(|of| of.node_index == node.index)
                    && !node.record.underlay.contains(address)
                    && node
                        .record
                        .pod_networks
                        .iter()
                        .any(|of| of.contains(*address))
            })
    }

    /// The addresses whose entry or host differs from `before`. For a node that stays as it is, [`Self::single_pods`] depends on nothing else.
    pub(super) fn changed_addresses(&self, before: &Self) -> Vec<IpAddr> {
        let mut keys = self.wanted.ipcache.changed_since(&before.wanted.ipcache);
        let (new, old) = (&self.addresses.by_host, &before.addresses.by_host);
        for host in new.changed_since(old) {
            let [new, old] = [new.get(host), old.get(host)]
                .map(|of| BTreeSet::from_iter(of.into_iter().flatten()));
            keys.extend(new.symmetric_difference(&old).copied());
        }
        keys.into_iter().map(|key| ip(&key.address)).collect()
    }

    /// Whether a record gives the address to a pod of this node.
    pub(super) fn is_own_pod(&self, address: IpAddr) -> bool {
        let mut claims = self.addresses.claims.of(&host_key(address)).iter();
        claims.any(|claim| self.host_of(claim) == Some(NODE_INDEX_LOCAL))
    }

    /// Whether the address is in a pod network of this node.
    fn is_in_pod_network(&self, address: IpAddr) -> bool {
        let own = self.nodes.get(OWN, &self.settings.node);
        own.is_some_and(|own| {
            own.record
                .pod_networks
                .iter()
                .any(|of| of.contains(address))
        })
    }

    /// The claim that counts: valid, and its node known. Addresses of this node's pods are
    /// not in the ipcache: the endpoint map has them, and a stale entry cannot contradict it.
    fn winner(&mut self, key: &IpcacheKey) -> Option<IpcacheValue> {
        let mut foreign = None;
        let mut found = None;
        for claim in self.addresses.claims.of(key) {
            let Some(cluster_id) = self.sources.cluster_id(claim.source) else {
                continue;
            };
            let node_index = match claim.origin {
                Origin::Node(index) => Some(index),
                Origin::Record(host) => {
                    // Reserved identities belong to the nodes' own addresses, which the nodes claim.
                    if claim.identity <= RESERVED_IDENTITY_MAX {
                        continue;
                    }
                    if self.settings.split.cluster_of(claim.identity) != u32::from(cluster_id) {
                        foreign = Some((claim.source, claim.identity));
                        continue;
                    }
                    host.and_then(|host| self.nodes.index_of_host(claim.source, host))
                }
            };
            match node_index {
                Some(NODE_INDEX_LOCAL) => return None,
                Some(index) if self.nodes.is_unaccepted(index, ip(&key.address)) => {}
                Some(index) if self.nodes.local.keeps(index, ip(&key.address)) => {}
                Some(node_index) => {
                    let workload = self.workload_of_node(key, claim, node_index);
                    found = Some(IpcacheValue {
                        identity: workload.unwrap_or(claim.identity),
                        node_index,
                    });
                    break;
                }
                None => {}
            }
        }
        if let Some(entry) = &mut found
            && self.addresses.disputed.contains(key)
        {
            entry.identity = IDENTITY_ORPHAN;
            self.refuse(
                Item::Address(*key),
                Reason::AddressConflict,
                format!("address {}", ip(&key.address)),
                "the new store gives it to another workload, so no selector matches it; start its node's agent, or restart its pod".to_owned(),
            );
        }
        if let Some((source, identity)) = foreign {
            let cluster = self.sources.name(source);
            self.refuse(
                Item::Address(*key),
                Reason::ForeignIdentity,
                format!("address {} of cluster {cluster}", ip(&key.address)),
                format!("identity {identity} is not in the cluster's range"),
            );
        }
        found
    }

    /// A machine outside Kubernetes is a workload itself: a record gives its own address the workload's identity.
    fn workload_of_node(&self, key: &IpcacheKey, node: &AddressClaim, index: u32) -> Option<u32> {
        if node.identity != IDENTITY_REMOTE_NODE || !matches!(node.origin, Origin::Node(_)) {
            return None;
        }
        let mut claims = self.addresses.claims.of(key).iter();
        let own = claims.find(|of| of.source == node.source && self.host_of(of) == Some(index));
        own.map(|claim| claim.identity)
    }

    /// The index of the node that an address record names; `None` unless the record is valid.
    fn host_of(&self, claim: &AddressClaim) -> Option<u32> {
        let Origin::Record(Some(host)) = claim.origin else {
            return None;
        };
        let cluster_id = u32::from(self.sources.cluster_id(claim.source)?);
        let is_valid = claim.identity > RESERVED_IDENTITY_MAX
            && cluster_id == self.settings.split.cluster_of(claim.identity);
        self.nodes
            .index_of_host(claim.source, host)
            .filter(|_| is_valid)
    }

    /// The cluster whose word about a pod's address counts, also where the pod is this node's.
    pub(super) fn source_of_pod(&self, address: IpAddr) -> Option<SourceId> {
        let mut claims = self.addresses.claims.of(&host_key(address)).iter();
        Some(claims.find(|claim| self.host_of(claim).is_some())?.source)
    }

    /// The other cluster whose store knows who has an address that the records leave out.
    #[must_use]
    pub fn cluster_of_left_out(&self, address: IpAddr) -> Option<&str> {
        let (key, entry) = self.entry_of(address)?;
        if key == host_key(address) {
            return None;
        }
        let cluster_id = self.wanted.nodes.get(&entry.node_index)?.cluster_id;
        let claims = self.addresses.claims.of(&key).iter();
        let mut sources = claims.map(|claim| claim.source);
        let source = sources.find(|source| self.sources.cluster_id(*source) == Some(cluster_id))?;
        (source != OWN).then(|| self.sources.name(source))
    }

    /// True if the address is in the ipcache by a claim of that cluster. If addresses are left out, the pod CIDR of one
    /// of its nodes will do. The own cluster's are always there, so that a pod without one has ended.
    pub(super) fn accepted_from(&self, source: SourceId, address: IpAddr) -> bool {
        let found = self.entry_of(address);
        let Some((key, entry)) =
            found.filter(|(key, _)| source != OWN || *key == host_key(address))
        else {
            return false;
        };
        let mut claims = self.addresses.claims.of(&key).iter();
        let node = self.wanted.nodes.get(&entry.node_index);
        claims.any(|claim| claim.source == source && claim.identity == entry.identity)
            && node.is_some_and(|node| Some(node.cluster_id) == self.sources.cluster_id(source))
    }
}

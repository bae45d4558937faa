//! Nodes: a stable index for each, its place in the node map, and its addresses.

mod duplicates;
mod overlay;
mod rekey;
mod unaccepted;
mod underlay;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_ebpf_abi::{
    Address, IDENTITY_HEALTH, IDENTITY_INGRESS, IDENTITY_REMOTE_NODE, IDENTITY_WORLD,
    NODE_INDEX_LOCAL, NODE_INDEXES_MAX, NODES_MAX, NodeValue,
};
use ipnetwork::IpNetwork;

use super::Model;
use super::addresses::Origin;
use super::claims::Claims;
use super::encryption::KeyHolders;
use super::places::Places;
use super::sources::{OWN, SourceId};
use crate::health::reachability::NodeName;
use crate::kernel::tables;
use crate::records::{ClusterConfig, ClusterName, NodeRecord, Zone};
use crate::refused::{Item, Reason};
use crate::settings::VpnDevice;
use crate::shared::{Shared, SharedMap};
pub use underlay::NODE_ADDRESSES_WANTED_MAX;
use underlay::{AddressClaim, AddressRank};

/// Shortest prefix of an IPv4 pod CIDR that is taken.
const POD_CIDR_V4_BITS_MIN: u8 = 8;
/// Shortest prefix of an IPv6 pod CIDR that is taken.
const POD_CIDR_V6_BITS_MIN: u8 = 16;

#[derive(Clone, Default)]
pub(super) struct Nodes {
    pub(super) by_name: SharedMap<(SourceId, Box<str>), Node>,
    /// Names of the nodes that have an index of their own.
    pub(super) names: SharedMap<u32, Box<str>>,
    /// The nodes that have each WireGuard key. Nodes with the same key cannot be told apart.
    pub(super) keys: KeyHolders,
    /// Underlay address, as the cluster's address records name it, to index.
    hosts: SharedMap<(SourceId, IpAddr), u32>,
    address_claims: Claims<Address, AddressClaim>,
    /// Addresses that are in the map if it cannot take all: the same ones on every machine, whatever came first.
    address_places: Places<(AddressRank, Address)>,
    duplicates: Shared<duplicates::Duplicates>,
    /// Nodes for which no index was free.
    waiting: Shared<BTreeSet<(SourceId, Box<str>)>>,
    /// Indexes of the nodes whose pods each need a route of the host.
    pub(super) routed_by_pod: SharedMap<u32, ()>,
    /// By node.
    unaccepted: SharedMap<u32, Vec<IpAddr>>,
    /// Indexes of the nodes with mapped addresses.
    pub(super) mapped: SharedMap<u32, ()>,
    /// Names of this cluster's other nodes that have further addresses.
    pub(super) with_further: SharedMap<Box<str>, ()>,
    /// Names of this cluster's other machines that the server suspects to be dead.
    pub(super) suspects: SharedMap<Box<str>, ()>,
    /// Indexes of dead nodes.
    pub(super) dead: Shared<HashSet<u32>>,
    /// This node itself is behind a NAT, by its own record.
    pub(super) is_behind_nat: bool,
    /// It comes by the entry point, by its own record.
    pub(super) is_relayed: bool,
    /// Address from which its connections come then.
    pub(super) nat_address: Option<IpAddr>,
    /// This node's own record names addresses of one family only: IPv4 or not.
    pub(super) only_ipv4: Option<bool>,
    /// This node's IPv4 pod CIDR, by its own record.
    pub(super) own_pod_cidr: Option<IpNetwork>,
    /// The spare tunnel addresses of this cluster's nodes, by the peer that has given them.
    pub(super) spares: Shared<BTreeMap<SourceId, clustermesh_api::stand_in::Spares>>,
    pub(super) local: Shared<super::local_networks::LocalNetworks>,
    pub(super) vpn_routes: Arc<BTreeMap<IpAddr, VpnDevice>>,
    /// This node's zone, by its own record.
    pub(super) own_zone: Zone,
    /// Another CNI plugin attaches this node's pods.
    pub(super) is_chained: bool,
    /// This node is a VM or connector.
    pub(super) is_machine: bool,
    /// It is one, and has had no record of its own since the last listing began. So it cannot know whether it is behind a NAT.
    pub(super) is_unlisted: bool,
    /// This node has no eBPF programs.
    pub(super) is_reduced: bool,
    /// This node has `encryption.nodes`.
    pub(super) encrypts_host: bool,
    /// The agent's last run had the same encryption settings.
    pub(super) is_strict_settled: bool,
    /// The nodes that have just answered a natively routed probe.
    pub(super) proven_routes: Shared<BTreeSet<NodeName>>,
    /// This node has an overlay address, by its own record.
    has_overlay: bool,
    /// This node routes by SRv6.
    pub(super) srv6_block: Option<ipnetwork::Ipv6Network>,
    next_index: u32,
}

#[derive(Clone, PartialEq)]
pub(super) struct Node {
    pub(super) record: Arc<NodeRecord>,
    /// `None` while the node cannot be used.
    pub(super) index: Option<u32>,
}

/// Another node that has an index in the eBPF maps.
#[derive(Clone, Copy)]
pub(super) struct RemoteNode<'a> {
    pub(super) source: SourceId,
    pub(super) cluster: &'a str,
    pub(super) name: &'a str,
    pub(super) record: &'a NodeRecord,
    pub(super) index: u32,
}

impl Nodes {
    /// Forgets what was learnt from records.
    pub(super) fn begin_listing(&mut self) {
        *self = Self {
            is_chained: self.is_chained,
            is_machine: self.is_machine,
            is_reduced: self.is_reduced,
            is_strict_settled: self.is_strict_settled,
            encrypts_host: self.encrypts_host,
            srv6_block: self.srv6_block,
            own_pod_cidr: self.own_pod_cidr,
            local: Shared::new(self.local.without_records()),
            vpn_routes: Arc::clone(&self.vpn_routes),
            ..Self::default()
        };
    }

    pub(super) fn get(&self, source: SourceId, name: &str) -> Option<&Node> {
        self.by_name.get(&(source, name.into()))
    }

    /// The nodes of one cluster, by name.
    pub(super) fn of(&self, source: SourceId) -> impl Iterator<Item = (&str, &Node)> {
        self.named_from(source, "")
    }

    /// The same, from this name on.
    pub(super) fn named_from<'a>(
        &'a self,
        source: SourceId,
        first: &str,
    ) -> impl Iterator<Item = (&'a str, &'a Node)> + use<'a> {
        let nodes = self.by_name.iter_from(&(source, first.into()));
        nodes.map_while(move |((of, name), node)| (*of == source).then_some((&**name, node)))
    }

    /// The other usable nodes of a cluster: those from `first` on, then those before it.
    pub(super) fn ring<'a>(
        &'a self,
        source: SourceId,
        first: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a Node)> {
        let all = self
            .named_from(source, first)
            .chain(self.of(source).take_while(move |(name, _)| *name < first));
        all.filter(|(_, node)| node.index.is_some_and(|index| index != NODE_INDEX_LOCAL))
    }

    fn insert(&mut self, name: (SourceId, Box<str>), record: Arc<NodeRecord>, index: Option<u32>) {
        self.by_name.set(name, Node { record, index });
    }

    fn note_further(&mut self, name: &str, record: Option<&NodeRecord>) {
        if record.is_none_or(|of| of.other_addresses.is_empty() && of.virtual_addresses.is_empty())
        {
            self.with_further.remove(&name.into());
        } else {
            self.with_further.set(name.into(), ());
        }
    }

    pub(super) fn index_of_host(&self, source: SourceId, host: IpAddr) -> Option<u32> {
        self.hosts.get(&(source, host)).copied()
    }

    /// The other node of a cluster that has named an underlay address first.
    fn first_claimant(&self, source: SourceId, host: IpAddr) -> Option<u32> {
        let mut claims = self.address_claims.of(&tables::address(host)).iter();
        Some(claims.find(|of| of.source == source)?.index)
    }
}

impl Model {
    /// The other nodes that can be used, those of this cluster first.
    pub(super) fn remote_nodes(&self) -> impl Iterator<Item = RemoteNode<'_>> {
        let nodes = self.nodes.by_name.iter();
        nodes.filter_map(|((source, name), node)| {
            Some(RemoteNode {
                index: node.index.filter(|index| *index != NODE_INDEX_LOCAL)?,
                source: *source,
                cluster: self.sources.name(*source),
                name,
                record: &node.record,
            })
        })
    }

    /// `CLUSTER/NODE` of some of them, sorted.
    pub(super) fn names_of_nodes(&self, which: impl Fn(&RemoteNode<'_>) -> bool) -> Vec<String> {
        let nodes = self.remote_nodes().filter(which);
        let mut names: Vec<_> = nodes
            .map(|of| format!("{}/{}", of.cluster, of.name))
            .collect();
        names.sort_unstable();
        names
    }

    /// The node of a cluster, whether or not it can be used.
    pub(super) fn node_named(&self, cluster: &str, name: &str) -> Option<&Node> {
        self.nodes.get(self.sources.find(cluster)?, name)
    }

    /// Says that another CNI plugin attaches this node's pods. Call it before the first record.
    pub const fn set_chained(&mut self) {
        self.nodes.is_chained = true;
    }

    /// Whether that plugin's network leads to the pods of a node. VMs and other clusters need the tunnel.
    pub(super) fn is_native(&self, source: SourceId, record: &NodeRecord) -> bool {
        self.nodes.is_chained && source == OWN && record.is_chained && record.machine_key.is_none()
    }

    /// Whether the host routes a node's pod CIDRs into the mesh. A VPC has no routes to the nodes' router addresses.
    pub(super) fn is_routed(&self, node: RemoteNode<'_>) -> bool {
        !self.is_native(node.source, node.record) || !node.record.pod_networks.is_empty()
    }

    /// Pod CIDRs of other nodes with the node's cluster, sorted: what the host must route into the mesh.
    /// A pod with an address of a pod network counts as a CIDR of its own.
    #[must_use]
    pub fn remote_pod_cidrs(&self) -> Vec<(IpNetwork, u16)> {
        let mut cidrs: Vec<(IpNetwork, u16)> = Vec::new();
        for node in self.remote_nodes().filter(|node| self.is_routed(*node)) {
            let value = self.wanted.nodes.get(&node.index);
            let mtu_bytes = value.map_or(0, |value| value.path_mtu_bytes);
            let ranges = node.record.routed().filter(routable);
            cidrs.extend(ranges.map(|cidr| (cidr, mtu_bytes)));
            cidrs.extend(self.single_pods(node).map(|ip| (ip.into(), mtu_bytes)));
        }
        // Of one that two nodes claim, the smaller size.
        cidrs.sort_unstable();
        cidrs.dedup_by_key(|(cidr, _)| *cidr);
        cidrs
    }

    /// The pod CIDRs of other nodes, each with its node as the maps have it. Routes need them where no program reads the
    /// maps.
    #[must_use]
    pub fn nodes_of_pod_cidrs(&self) -> Vec<(IpNetwork, NodeValue)> {
        let cidrs = self.remote_pod_cidrs().into_iter();
        let found = cidrs.filter_map(|(cidr, _)| {
            let owner = self.wanted.ipcache.get(&tables::ipcache_key(cidr))?;
            let node = self.wanted.nodes.get(&owner.node_index)?;
            Some((cidr, *node))
        });
        found.collect()
    }

    /// Cluster and name of the node that has this index in the kernel's maps.
    #[must_use]
    pub fn node_at(&self, index: u32) -> Option<(&str, &str)> {
        if index == NODE_INDEX_LOCAL {
            return self
                .has_node(&self.settings.node)
                .then_some((&*self.settings.cluster, &*self.settings.node));
        }
        let cluster = self
            .sources
            .name_of_id(self.wanted.nodes.get(&index)?.cluster_id)?;
        Some((cluster, &**self.nodes.names.get(&index)?))
    }

    /// True once after [`Model::remote_pod_cidrs`] may have changed.
    pub fn take_pod_cidrs_changed(&mut self) -> bool {
        std::mem::take(&mut self.pod_cidrs_changed)
    }

    pub(super) fn apply_cluster(&mut self, name: &ClusterName, config: Option<ClusterConfig>) {
        let Some(source) = self.source(name) else {
            return;
        };
        let slices_before = self.sources.has_slices(source);
        let id_before = self.sources.cluster_id(source);
        let changed = self.sources.set_config(source, config);
        for source in changed.iter().chain([&source]) {
            self.refused
                .withdraw(&Item::Cluster(self.sources.name(*source).into()));
        }
        if let Some(config) = config
            && source != OWN
            && self.sources.cluster_id(source).is_none()
        {
            self.refuse(
                Item::Cluster(Box::from(&**name)),
                Reason::ClusterIdConflict,
                format!("cluster {name}"),
                format!("cluster id {} is 0, ours, or another peer's", config.id),
            );
        }
        if config.is_none() {
            self.handled.forget(name);
        }
        if let Some(id) = id_before
            && self.sources.cluster_id(source) != Some(id)
        {
            self.give_up(id);
            self.release_protected();
        }
        let switched = slices_before != self.sources.has_slices(source);
        for source in &changed {
            self.inherit_local_networks(*source);
            let names = self.nodes.by_name.keys().filter(|(of, _)| of == source);
            for (_, name) in names.cloned().collect::<Vec<_>>() {
                if let Some(node) = self.withdraw_node(*source, &name) {
                    self.place_node(*source, name, node);
                }
            }
            for key in self.addresses.keys_of(*source) {
                self.resolve_address(key);
            }
            self.services.mark_source(*source);
        }
        if !changed.is_empty() {
            self.renew_disputed();
            self.forget_local_facts();
        }
        if switched {
            self.services.mark_source(source);
        }
    }

    pub(super) fn apply_node(
        &mut self,
        source: SourceId,
        name: Box<str>,
        node: Option<Arc<NodeRecord>>,
    ) {
        if source == OWN && name == self.settings.node {
            let own = node.as_deref();
            // A revoked VM loses its record but not its NAT, so it must go on encrypting.
            if let Some(own) = own {
                self.set_behind_nat(own.is_behind_nat, own.nat_address);
                self.set_relayed(own.is_relayed);
                self.set_unlisted(false);
            }
            self.follow_own_record(own);
            self.follow_own_networks(own);
            self.follow_own_pod_cidr(own);
            self.follow_own_overlay(own);
            self.set_own_zone(own.map(|of| of.zone).unwrap_or_default());
        } else if source == OWN {
            self.nodes.note_further(&name, node.as_deref());
            if node.as_ref().is_some_and(|record| record.is_suspect) {
                self.nodes.suspects.set(name.clone(), ());
            } else {
                self.nodes.suspects.remove(&name);
            }
        }
        let Some(record) = node else {
            self.mesh_changed = true;
            self.note_keys(source, &name, &[]);
            self.withdraw_node(source, &name);
            return;
        };
        self.note_keys(source, &name, &record.keys);
        if self.rekey_node(source, &name, &record) {
            return;
        }
        self.mesh_changed = true;
        let held = self.nodes.get(source, &name);
        if held.is_some_and(|held| *held.record == *record && held.index.is_some()) {
            return;
        }
        // The index is kept: only what differs reaches the dirty keys.
        let index = held.and_then(|held| held.index);
        if let Some(index) = index
            && index != NODE_INDEX_LOCAL
            && self.node_value(source, &name, &record).is_some()
            && self.rival_of(source, &record, Some(index)).is_none()
        {
            self.replace_node(source, name, record, index);
        } else {
            self.withdraw_node(source, &name);
            self.place_node(source, name, record);
        }
    }

    /// A known node with changed addresses: claims of the old record that the new one lacks go last.
    fn replace_node(
        &mut self,
        source: SourceId,
        name: Box<str>,
        record: Arc<NodeRecord>,
        index: u32,
    ) {
        let old = self.nodes.by_name.remove(&(source, name.clone()));
        self.install_node(source, name, record.clone(), index);
        if let Some(old) = old {
            let addresses = old.record.underlay.iter();
            for ip in addresses.filter(|ip| !record.underlay.contains(ip)) {
                self.drop_underlay(source, *ip, index);
            }
            let kept: Vec<IpNetwork> = possible_claims(&record).collect();
            for ip in possible_claims(&old.record).filter(|ip| !kept.contains(ip)) {
                self.drop_claim(ip, source, Origin::Node(index));
            }
        }
    }

    pub(super) fn place_node(&mut self, source: SourceId, name: Box<str>, record: Arc<NodeRecord>) {
        self.policies.have_nodes_changed = true;
        if source == OWN && name == self.settings.node {
            let own = self.settings.underlay.clone();
            for ip in record.underlay.iter().chain(&own) {
                self.nodes.hosts.insert((OWN, *ip), NODE_INDEX_LOCAL);
                self.host_changed(OWN, *ip);
            }
            // Claimed so that no other cluster can have them; local claims give no entry.
            for (ip, identity) in claimed(&record) {
                self.claim_node_address(OWN, ip, identity, NODE_INDEX_LOCAL);
            }
            for ip in record.overlay_addresses() {
                self.claim_node_address(OWN, ip.into(), IDENTITY_REMOTE_NODE, NODE_INDEX_LOCAL);
            }
            self.nodes
                .insert((source, name), record, Some(NODE_INDEX_LOCAL));
            self.services.mark_of_nodes();
            return;
        }
        if self.sources.cluster_id(source).is_some() && self.queue_duplicate(source, &name, &record)
        {
            return;
        }
        let Some(value) = self.node_value(source, &name, &record) else {
            if self.sources.cluster_id(source).is_some() {
                self.refuse(
                    Item::Node(source, name.clone()),
                    Reason::NoUnderlayFamily,
                    format!("node {}/{name}", self.sources.name(source)),
                    "no address of a family that this node has on the underlay".to_owned(),
                );
            }
            self.nodes.insert((source, name), record, None);
            return;
        };
        match self.allocate_index(&value) {
            Some(index) => self.install_node(source, name, record, index),
            None => {
                self.refuse(
                    Item::Node(source, name.clone()),
                    Reason::MapFull,
                    format!("node {}/{name}", self.sources.name(source)),
                    format!("the node map holds {} nodes: its pods are not reached until others go; raise the agent's map_scale", self.indexes_max()),
                );
                self.nodes.waiting.insert((source, name.clone()));
                self.nodes.insert((source, name), record, None);
            }
        }
    }

    pub(super) fn install_node(
        &mut self,
        source: SourceId,
        name: Box<str>,
        record: Arc<NodeRecord>,
        index: u32,
    ) {
        self.refused.withdraw(&Item::Node(source, name.clone()));
        let Some(value) = self.node_value(source, &name, &record) else {
            return;
        };
        if self.wanted.nodes.insert(index, value) != Some(value) {
            self.dirty.insert(tables::Key::Node(index));
        }
        self.policies.have_nodes_changed = true;
        self.nodes.names.set(index, name.clone());
        self.note_index(source, &name, index);
        self.note_unaccepted(index, &record.unaccepted_addresses);
        self.note_local_addresses(source, index, Some(&record));
        if record.has_stand_ins {
            self.nodes.mapped.insert(index, ());
        } else {
            self.nodes.mapped.remove(&index);
        }
        if record.pod_networks.is_empty() || self.is_native(source, &record) {
            self.nodes.routed_by_pod.remove(&index);
        } else {
            self.nodes.routed_by_pod.insert(index, ());
        }
        for (place, ip) in record.underlay.iter().enumerate() {
            let mut addresses = record.underlay.iter();
            let first_of_family = addresses.position(|held| held.is_ipv4() == ip.is_ipv4());
            let claim = AddressClaim {
                source,
                index,
                tunnel_end: first_of_family == Some(place),
            };
            self.nodes
                .address_claims
                .insert(tables::address(*ip), claim);
            self.resolve_node_address(*ip);
            if self.nodes.index_of_host(source, *ip) != Some(NODE_INDEX_LOCAL) {
                self.resolve_host(source, *ip);
            }
        }
        for (ip, identity) in claimed(&record) {
            let identity = self.claimed_identity(source, &record, identity);
            self.claim_node_address(source, ip, identity, index);
        }
        if source == OWN {
            self.claim_overlay_addresses(&record, index);
        }
        self.pod_cidrs_changed = true;
        self.nodes_changed = true;
        self.nodes.insert((source, name), record, Some(index));
    }

    /// Takes a node out of everything and gives its record back.
    pub(super) fn withdraw_node(
        &mut self,
        source: SourceId,
        name: &str,
    ) -> Option<Arc<NodeRecord>> {
        let named = (source, name.into());
        let node = self.nodes.by_name.remove(&named)?;
        self.policies.have_nodes_changed = true;
        let Some(index) = node.index else {
            self.refused.withdraw(&Item::Node(source, name.into()));
            self.nodes.waiting.remove(&named);
            self.dequeue(source, name, &node.record);
            return Some(node.record);
        };
        for ip in &node.record.underlay {
            self.drop_underlay(source, *ip, index);
        }
        for ip in possible_claims(&node.record) {
            self.drop_claim(ip, source, Origin::Node(index));
        }
        if index != NODE_INDEX_LOCAL {
            self.wanted.nodes.remove(&index);
            self.nodes.names.remove(&index);
            self.nodes.dead.remove(&index);
            self.note_unaccepted(index, &[]);
            self.note_local_addresses(source, index, None);
            self.nodes.mapped.remove(&index);
            self.nodes.routed_by_pod.remove(&index);
            self.dirty.insert(tables::Key::Node(index));
            self.pod_cidrs_changed = true;
            self.nodes_changed = true;
        }
        Some(node.record)
    }

    fn indexes_max(&self) -> u32 {
        (NODES_MAX * self.map_scale).min(NODE_INDEXES_MAX)
    }

    /// Gives addresses and indexes that have become free to nodes that wait for them.
    pub(super) fn place_waiting_nodes(&mut self) {
        self.promote_duplicates();
        // The search finds an index only after the kernel has released it.
        while self.wanted.nodes.len() < self.indexes_max() as usize - 1
            && let Some((source, name)) = self.nodes.waiting.first().cloned()
        {
            let node = self.nodes.get(source, &name);
            let record = node.map(|node| node.record.clone());
            if let Some(record) = record
                && let Some(value) = self.node_value(source, &name, &record)
            {
                let Some(index) = self.allocate_index(&value) else {
                    return;
                };
                self.install_node(source, name.clone(), record, index);
            }
            self.nodes.waiting.remove(&(source, name));
        }
    }

    /// The index that the kernel has for this endpoint already, else the next one that nothing in the kernel names.
    fn allocate_index(&mut self, value: &NodeValue) -> Option<u32> {
        if let Some((index, held)) = self.actual.node_at(value.endpoint)
            && held.cluster_id == value.cluster_id
            && !self.wanted.nodes.contains_key(&index)
        {
            return Some(index);
        }
        for _ in 1..self.indexes_max() {
            self.nodes.next_index = self.nodes.next_index % (self.indexes_max() - 1) + 1;
            let index = self.nodes.next_index;
            if !self.wanted.nodes.contains_key(&index) && !self.actual.nodes.contains_key(&index) {
                return Some(index);
            }
        }
        None
    }
}

/// A pod CIDR larger than any cluster needs would draw traffic that is not the mesh's.
pub(super) fn routable(cidr: &IpNetwork) -> bool {
    match cidr {
        IpNetwork::V4(v4) => v4.prefix() >= POD_CIDR_V4_BITS_MIN,
        IpNetwork::V6(v6) => v6.prefix() >= POD_CIDR_V6_BITS_MIN,
    }
}

/// The node's own addresses with the identity that they have for others, and its pod CIDRs. By these, a packet for a
/// pod that is new or gone finds the node, which delivers or refuses it.
fn claimed(record: &NodeRecord) -> impl Iterator<Item = (IpNetwork, u32)> + '_ {
    let with = |identity| move |ip: &IpAddr| (IpNetwork::from(*ip), identity);
    let own = record.underlay.iter().chain(&record.routers);
    let cidrs = record.pod_cidrs.iter().filter(|cidr| routable(cidr));
    own.map(with(IDENTITY_REMOTE_NODE))
        .chain(record.health.iter().map(with(IDENTITY_HEALTH)))
        .chain(record.ingress.iter().map(with(IDENTITY_INGRESS)))
        .chain(cidrs.map(|cidr| (*cidr, IDENTITY_WORLD)))
}

/// All prefixes that a node with this record may have claimed.
fn possible_claims(record: &NodeRecord) -> impl Iterator<Item = IpNetwork> + '_ {
    let overlay = record.overlay_addresses().map(IpNetwork::from);
    claimed(record).map(|(prefix, _)| prefix).chain(overlay)
}

//! Decides to which nodes packets are encrypted: by settings, by the keys in the records, and by the peers that this
//! node's WireGuard devices know.

use std::collections::BTreeSet;
use std::net::IpAddr;

use clustermesh_ebpf_abi::NODE_ENCRYPTED;
use ipnetwork::IpNetwork;
use smallvec::SmallVec;

use super::Model;
use super::nodes::RemoteNode;
use super::sources::{OWN, SourceId};
use crate::connector::CONNECTOR_LABEL;
use crate::kernel::tables;
use crate::records::{NodeKey, NodeRecord, WireguardKey};
use crate::refused::{Item, Reason};
use crate::shared::{Shared, SharedMap};

/// A peer's state in a WireGuard device of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerState {
    /// The device.
    pub ifindex: u32,
    /// A handshake with the peer was finished at some time.
    pub has_answered: bool,
}

/// Keys and peers of this node's WireGuard devices.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WireguardState {
    /// This node's own public keys.
    pub own_keys: BTreeSet<WireguardKey>,
    /// Epoch of the present one.
    pub epoch: u32,
    /// Peers that a device has.
    pub peers: SharedMap<WireguardKey, PeerState>,
    /// Peers that have awaited their first handshake until moments ago. They may not have seen it yet, and still send clear text.
    pub switching: BTreeSet<WireguardKey>,
}

/// How packets to a node travel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protection {
    /// As they are.
    Clear,
    /// Not at all: they must be encrypted, and cannot be yet.
    Withheld,
    /// Encrypted.
    Encrypted {
        /// Device that encrypts them.
        ifindex: u32,
    },
}

/// A key of another node. [`crate::encryption::pairing`] decides which of this node's WireGuard devices gets it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WireguardPeer {
    /// Cluster of the node.
    pub cluster: Box<str>,
    /// The node.
    pub node: Box<str>,
    /// Its key.
    pub key: NodeKey,
    /// Address of its device.
    pub endpoint: IpAddr,
    /// That address leads nowhere from here: the node is behind a NAT, and is answered where it was last heard.
    pub dials_in: bool,
    /// It needs keepalives: this node's NAT would forget the way back, or no traffic causes the first handshake.
    pub is_held_open: bool,
    /// It is of this cluster, and one of the two comes by the entry point. The forwarder then chooses their path.
    pub is_relayed: bool,
    /// Addresses that may come from it.
    pub allowed_ips: BTreeSet<IpNetwork>,
    /// How packets to the node travel now.
    pub protection: Protection,
    /// Index of the node in the kernel's maps.
    pub node_index: u32,
}

/// Another node that has no key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeylessNode {
    /// Cluster of the node.
    pub cluster: Box<str>,
    /// The node.
    pub node: Box<str>,
    /// How packets to the node travel now.
    pub protection: Protection,
    /// Index of the node in the kernel's maps.
    pub node_index: u32,
}

/// Other nodes, by cluster and name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WireguardNodes {
    /// One for each key.
    pub peers: Vec<WireguardPeer>,
    /// Those without a key.
    pub keyless: Vec<KeylessNode>,
}

/// Another node, as a proof of encryption needs it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProvableNode {
    /// Cluster of the node.
    pub cluster: Box<str>,
    /// The node.
    pub node: Box<str>,
    /// Its own addresses in the mesh, which answer an echo: of its router, then those for health.
    pub addresses: Vec<IpAddr>,
    /// Whether the settings want packets to it encrypted.
    pub is_covered: bool,
    /// They do not, one of the two is a VM of this cluster, and neither exempts the cluster by name.
    pub leaves_vm_in_clear: bool,
    /// How packets to it travel.
    pub protection: Protection,
    /// The WireGuard device into which the kernel sends them; `None`: into none.
    pub kernel_ifindex: Option<u32>,
    /// Its keys, and where its devices are.
    pub keys: Vec<NodeKey>,
    /// Address of its devices.
    pub endpoint: Option<IpAddr>,
}

/// The nodes that name each key, in the order of their claims.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyHolders(SharedMap<WireguardKey, Holders>);

type Holders = SmallVec<(SourceId, Box<str>), 1>;

impl KeyHolders {
    fn of<'a>(
        &'a self,
        key: &WireguardKey,
    ) -> impl Iterator<Item = &'a (SourceId, Box<str>)> + use<'a> {
        self.0.get(key).into_iter().flatten()
    }
}

impl Model {
    /// Takes what the node's WireGuard devices know now; nodes that this concerns are written anew.
    pub fn set_wireguard(&mut self, state: WireguardState) {
        if *self.wireguard == state {
            return;
        }
        let before = std::mem::replace(&mut self.wireguard, Shared::new(state));
        let after = &self.wireguard;
        if before.epoch != after.epoch {
            self.renew_nodes(|_| true);
            return;
        }
        let own = before.own_keys.symmetric_difference(&after.own_keys);
        let keys = after
            .peers
            .changed_since(&before.peers)
            .into_iter()
            .chain(own)
            .chain(before.switching.symmetric_difference(&after.switching));
        let mut touched =
            BTreeSet::from_iter(keys.flat_map(|key| self.nodes.keys.of(key).cloned()));
        // Most first handshakes change nothing.
        touched.retain(|(source, name)| {
            let node = self.nodes.get(*source, name);
            node.is_some_and(|node| {
                self.node_value(*source, name, &node.record).as_ref()
                    != node.index.and_then(|index| self.wanted.nodes.get(&index))
            })
        });
        self.renew_named(touched.into_iter().collect());
    }

    /// The state of the node's WireGuard devices, as it was last taken.
    #[must_use]
    pub fn wireguard(&self) -> &WireguardState {
        &self.wireguard
    }

    /// True once after [`Model::wireguard_peers`] may have changed.
    pub fn take_nodes_changed(&mut self) -> bool {
        std::mem::take(&mut self.nodes_changed)
    }

    /// The peers that the node's WireGuard devices should have, by cluster and node. Whatever the mode: a node that is
    /// sent to in clear may send encrypted. No key is there twice, and no prefix twice among keys of one epoch.
    #[must_use]
    pub fn wireguard_peers(&self) -> Vec<WireguardPeer> {
        self.wireguard_nodes().peers
    }

    /// The same, and the nodes without a key.
    #[must_use]
    pub fn wireguard_nodes(&self) -> WireguardNodes {
        self.wireguard_among(self.sorted_remote_nodes())
    }

    /// Those of them that claim one of these keys.
    pub fn wireguard_nodes_with(&self, keys: impl Iterator<Item = WireguardKey>) -> WireguardNodes {
        let mut names = BTreeSet::new();
        for key in keys {
            names.extend(self.holders_of(&key));
        }
        self.wireguard_among(
            names
                .into_iter()
                .filter_map(|(cluster, node)| self.remote_node(cluster, node)),
        )
    }

    /// Cluster and name of the nodes that claim a key.
    pub fn holders_of<'a>(
        &'a self,
        key: &WireguardKey,
    ) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
        self.nodes
            .keys
            .of(key)
            .map(|(source, name)| (self.sources.name(*source), &**name))
    }

    /// The nodes that may have changed, as they were `before` and as they are now; `None` if the caller must read all.
    #[must_use]
    pub fn wireguard_nodes_since(&self, before: &Self) -> Option<[WireguardNodes; 2]> {
        let (own, own_before) = (&self.wireguard.own_keys, &before.wireguard.own_keys);
        if !self.has_sources_of(before) || own.is_empty() != own_before.is_empty() {
            return None;
        }
        let (changed, both) = (self.changed_nodes(before)?, [before, self]);
        let mut names = BTreeSet::from_iter(changed.iter().map(|of| (&*of.cluster, &*of.node)));
        // One node's change may give its key, address or pod CIDR to another.
        let addresses = self
            .wanted
            .node_addresses
            .changed_since(&before.wanted.node_addresses);
        for of in both {
            // No other node may use a key of this one.
            let own_changed = own.symmetric_difference(own_before);
            names.extend(own_changed.flat_map(|key| of.holders_of(key)));
            let owners = addresses
                .iter()
                .filter_map(|address| of.wanted.node_addresses.get(*address));
            names.extend(owners.filter_map(|owner| of.node_at(owner.node_index)));
            for node in changed
                .iter()
                .filter_map(|name| of.node_named(&name.cluster, &name.node))
            {
                names.extend(
                    node.record
                        .keys
                        .iter()
                        .flat_map(|key| of.holders_of(&key.key)),
                );
                let rivals = node
                    .record
                    .pod_cidrs
                    .iter()
                    .flat_map(|cidr| of.addresses.claiming_nodes(&tables::ipcache_key(*cidr)));
                names.extend(rivals.filter_map(|index| of.node_at(index)));
            }
        }
        Some(both.map(|of| {
            of.wireguard_among(
                names
                    .iter()
                    .filter_map(|(cluster, node)| of.remote_node(cluster, node)),
            )
        }))
    }

    fn wireguard_among<'a>(&self, nodes: impl Iterator<Item = RemoteNode<'a>>) -> WireguardNodes {
        let (mut peers, mut keyless) = (Vec::new(), Vec::new());
        for node in nodes {
            let (source, record) = (node.source, node.record);
            if record.keys.is_empty() {
                keyless.push(KeylessNode {
                    cluster: node.cluster.into(),
                    node: node.name.into(),
                    protection: self.protection(source, node.name, record),
                    node_index: node.index,
                });
                continue;
            }
            let Some((endpoint, _)) = self.path_to(record) else {
                continue;
            };
            let allowed_ips = self.allowed_ips(record, node.index);
            let protection = self.protection(source, node.name, record);
            let awaits_handshake =
                protection == Protection::Clear && self.must_encrypt_to(source, record);
            // The relay reaches both at any time, and keepalives between all pairs would load the servers.
            let is_relayed = source == OWN && (record.is_relayed || self.nodes.is_relayed);
            let keys = record.keys.iter();
            let usable = keys.filter(|key| self.is_holder(source, node.name, record, &key.key));
            peers.extend(usable.map(|key| WireguardPeer {
                cluster: node.cluster.into(),
                node: node.name.into(),
                key: *key,
                endpoint: self.device_of(source, record).unwrap_or(endpoint),
                dials_in: record.is_behind_nat && !self.nodes.is_behind_nat,
                is_held_open: (self.nodes.is_behind_nat && !is_relayed) || awaits_handshake,
                is_relayed,
                allowed_ips: allowed_ips.clone(),
                protection,
                node_index: node.index,
            }));
        }
        peers.sort_unstable_by(|a, b| {
            (&a.cluster, &a.node, a.key.epoch).cmp(&(&b.cluster, &b.node, b.key.epoch))
        });
        WireguardNodes { peers, keyless }
    }

    fn sorted_remote_nodes(&self) -> impl Iterator<Item = RemoteNode<'_>> {
        let mut nodes: Vec<_> = self.remote_nodes().collect();
        nodes.sort_unstable_by_key(|node| (node.cluster, node.name));
        nodes.into_iter()
    }

    /// Whether this node is a connector, by its record.
    #[must_use]
    pub fn is_connector(&self) -> bool {
        let own = self.nodes.get(OWN, &self.settings.node);
        own.is_some_and(|node| node.record.labels.get(CONNECTOR_LABEL).is_some())
    }

    /// Whether there is such a cluster in the mesh; `None` while the server does not say.
    #[must_use]
    pub fn has_cluster(&self, name: &str) -> Option<bool> {
        let peers = self.configured_peers.as_ref()?;
        Some(*name == *self.settings.cluster || peers.contains(name))
    }

    /// Every other node that can be sent to, by cluster and name.
    #[must_use]
    pub fn provable_nodes(&self) -> Vec<ProvableNode> {
        let nodes = self.sorted_remote_nodes().map(|node| {
            let record = node.record;
            let held = self.actual.nodes.get(&node.index);
            let encrypted = held.filter(|value| value.flags & NODE_ENCRYPTED != 0);
            ProvableNode {
                cluster: node.cluster.into(),
                node: node.name.into(),
                // A machine's router address is a workload's, which policies may close.
                addresses: [&record.health[..], &record.routers].concat(),
                is_covered: self.is_covered(node.source, record),
                leaves_vm_in_clear: self.leaves_vm_in_clear(node.source, record),
                protection: self.protection(node.source, node.name, record),
                kernel_ifindex: encrypted.map(|value| value.egress_ifindex),
                keys: record.keys.clone(),
                endpoint: self
                    .path_to(record)
                    .map(|(endpoint, _)| self.device_of(node.source, record).unwrap_or(endpoint)),
            }
        });
        nodes.collect()
    }

    /// Prefixes that may come from the node. Tunnel packets come from the node's own addresses; with direct routing its
    /// pods send themselves. Only prefixes that the kernel's maps give to this node count, too: a disputed address has
    /// one owner.
    fn allowed_ips(&self, record: &NodeRecord, index: u32) -> BTreeSet<IpNetwork> {
        let is_own = |ip: &IpAddr| {
            let place = self.wanted.node_addresses.get(&tables::address(*ip));
            place.is_some_and(|place| place.node_index == index)
                && !self.settings.underlay.contains(ip)
        };
        let has_range = |cidr: &IpNetwork| {
            let entry = self.wanted.ipcache.get(&tables::ipcache_key(*cidr));
            self.accepts_directly(record) && entry.is_some_and(|entry| entry.node_index == index)
        };
        let addresses = record.underlay.iter().copied().filter(|ip| is_own(ip));
        let ranges = record.pod_cidrs.iter().copied().filter(|c| has_range(c));
        addresses.map(IpNetwork::from).chain(ranges).collect()
    }

    /// Whether packets to the node must be encrypted.
    pub(super) fn is_covered(&self, source: SourceId, record: &NodeRecord) -> bool {
        let (settings, cluster) = (&self.settings.encryption, self.sources.name(source));
        self.needs_wireguard(record)
            || settings.covers(cluster, source == OWN)
            || self.is_encrypting_vm(source, record)
    }

    /// The same, or the node would refuse this one's clear text.
    fn must_encrypt_to(&self, source: SourceId, record: &NodeRecord) -> bool {
        let is_demanded =
            self.nodes.is_unlisted || self.covering_settings(source, record).is_some();
        self.is_covered(source, record) || (is_demanded && self.have_devices(record))
    }

    /// A NAT between two nodes lets nothing but WireGuard through, so the settings count only where one of the two has no
    /// device. The server may also take its own load balancer for a NAT.
    pub(super) fn needs_wireguard(&self, record: &NodeRecord) -> bool {
        let has_nat = record.is_behind_nat || self.nodes.is_behind_nat;
        (has_nat && self.have_devices(record)) || record.has_tunnel_address()
    }

    pub(super) fn have_devices(&self, record: &NodeRecord) -> bool {
        !self.wireguard.own_keys.is_empty() && !record.keys.is_empty()
    }

    /// This node is behind a NAT now, behind another one, or no longer: that concerns the ways to all others.
    pub(super) fn set_behind_nat(&mut self, is_behind_nat: bool, address: Option<IpAddr>) {
        let is_news = std::mem::replace(&mut self.nodes.nat_address, address) != address;
        self.nodes_changed |= is_news;
        if std::mem::replace(&mut self.nodes.is_behind_nat, is_behind_nat) != is_behind_nat {
            self.nodes_changed = true;
            self.renew_nodes(|_| true);
        }
    }

    pub(super) const fn set_relayed(&mut self, is_relayed: bool) {
        self.nodes_changed |= self.nodes.is_relayed != is_relayed;
        self.nodes.is_relayed = is_relayed;
    }

    /// Whether this node comes by its cluster's entry point, by its record.
    #[must_use]
    pub const fn is_relayed(&self) -> bool {
        self.nodes.is_relayed
    }

    /// Says that this node is a VM or connector. Call it before the first record.
    pub const fn set_machine(&mut self) {
        self.nodes.is_machine = true;
    }

    pub(super) fn set_unlisted(&mut self, is_unlisted: bool) {
        if std::mem::replace(&mut self.nodes.is_unlisted, is_unlisted) != is_unlisted {
            self.renew_nodes(|_| true);
        }
    }

    /// Returns the address at which this node looks for the device of another one, if both are behind a NAT. In the
    /// same network, that is the other node's address there. Otherwise both begin at the outside address of the other's
    /// NAT, and many NATs let answers in. An address that belongs to a node is no NAT's: that node only passes on
    /// connections to the server.
    fn device_of(&self, source: SourceId, record: &NodeRecord) -> Option<IpAddr> {
        if record.has_tunnel_address() && !record.is_behind_nat {
            let is_over_ipv4 = self.path_to(record)?.0.is_ipv4();
            return record.device_address.filter(|_| is_over_ipv4);
        }
        if !record.is_behind_nat || !self.nodes.is_behind_nat {
            return None;
        }
        let passed_on = record
            .nat_address
            .is_some_and(|seen| self.nodes.index_of_host(source, seen).is_some());
        // Pods of one cluster reach each other, although each node may masquerade them to the server.
        let is_pod = source == OWN && record.labels.get(CONNECTOR_LABEL).is_some();
        if is_pod || passed_on || record.nat_address == self.nodes.nat_address {
            record.device_address
        } else {
            record.nat_address
        }
    }

    /// How packets to the node are to travel.
    pub(super) fn protection(
        &self,
        source: SourceId,
        name: &str,
        record: &NodeRecord,
    ) -> Protection {
        if !self.must_encrypt_to(source, record) {
            return Protection::Clear;
        }
        let is_usable = |key: &&NodeKey| self.is_holder(source, name, record, &key.key);
        let mut ready: Vec<(u32, PeerState)> = record
            .keys
            .iter()
            .filter(is_usable)
            .filter_map(|key| Some((key.epoch, *self.wireguard.peers.get(&key.key)?)))
            .collect();
        ready.sort_unstable_by_key(|(epoch, _)| *epoch);
        // A new key is used once its owner has answered under it; until then the old one is as good as before.
        let answered = ready.iter().rfind(|(_, state)| state.has_answered);
        // A node whose key another one has claimed can never answer, so that claim would keep the pair in clear.
        if answered.is_none()
            && self.may_await_handshake(source, record)
            && record.keys.iter().any(|key| is_usable(&key))
        {
            return Protection::Clear;
        }
        match answered.or(ready.first()) {
            Some((_, state)) => Protection::Encrypted {
                ifindex: state.ifindex,
            },
            None if self.may_await_key(source, record) => Protection::Clear,
            None => Protection::Withheld,
        }
    }

    /// Whether the key belongs to that node. Claims of our own cluster's nodes go before those of other clusters, then the
    /// earliest wins. The order is lost when the agent restarts, so servers refuse later claims, too.
    fn is_holder(
        &self,
        source: SourceId,
        name: &str,
        record: &NodeRecord,
        key: &WireguardKey,
    ) -> bool {
        if self.wireguard.own_keys.contains(key) {
            return false;
        }
        // A renamed machine keeps its key, which therefore goes with its address.
        let duplicates = self.duplicates_of(source, record);
        let holders = self.nodes.keys.of(key);
        let holders = holders.filter(|(of, name)| *of != source || !duplicates.contains(name));
        let accepted = holders.filter(|(source, _)| self.sources.cluster_id(*source).is_some());
        let first = accepted.min_by_key(|(source, _)| *source != OWN);
        first.is_some_and(|(holder, held)| *holder == source && **held == *name)
    }

    /// Looks anew at the nodes that share a key with another: who may speak for a cluster has changed.
    pub(super) fn renew_disputed(&mut self) {
        let shared = self.nodes.keys.0.values().filter(|of| of.len() > 1);
        self.renew_holders(&shared.flatten().cloned().collect());
    }

    fn renew_holders(&mut self, disputed: &BTreeSet<(SourceId, Box<str>)>) {
        if !disputed.is_empty() {
            self.nodes_changed = true;
            self.renew_named(disputed.iter().cloned().collect());
        }
    }

    /// Notes which keys a node has now, and what that means for others that have one of them.
    pub(super) fn note_keys(&mut self, source: SourceId, name: &str, keys: &[NodeKey]) {
        let node = (source, Box::<str>::from(name));
        let held = self.nodes.by_name.get(&node);
        let before: Vec<WireguardKey> = held
            .map(|node| node.record.keys.iter().map(|key| key.key).collect())
            .unwrap_or_default();
        let after: BTreeSet<WireguardKey> = keys.iter().map(|key| key.key).collect();
        let mut disputed = BTreeSet::new();
        for key in before.iter().filter(|key| !after.contains(*key)) {
            if let Some(holders) = self.nodes.keys.0.get_mut(key) {
                holders.retain(|holder| *holder != node);
                disputed.extend(holders.iter().cloned());
                if holders.len() < 2 {
                    self.refused.withdraw(&Item::WireguardKey(*key));
                }
                if holders.is_empty() {
                    self.nodes.keys.0.remove(key);
                }
            }
        }
        for key in after.iter().filter(|key| !before.contains(key)) {
            let holders = self.nodes.keys.0.get_or_insert_with(*key, SmallVec::new);
            holders.push(node.clone());
            if holders.len() > 1 {
                disputed.extend(holders.iter().cloned());
                let names: Vec<String> = holders
                    .iter()
                    .map(|(source, name)| format!("{}/{name}", self.sources.name(*source)))
                    .collect();
                self.refuse(
                    Item::WireguardKey(*key),
                    Reason::DuplicateKey,
                    format!("WireGuard keys of the nodes {}", names.join(" and ")),
                    "they have one key, so that nothing is sent to one of them: remove the file \
                     wireguard.key from the state directory of one and restart its agent"
                        .to_owned(),
                );
            }
        }
        disputed.remove(&node);
        self.renew_holders(&disputed);
    }
}

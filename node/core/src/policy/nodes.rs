//! Nodes that rules name by their labels. A node has no labels in the kernel, so such a rule means its addresses.

mod index;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_api::manifest::{LabelSelector, cilium_label_key};
use clustermesh_api::records::{CLUSTER_LABEL, HOST_NAME_LABEL};
use clustermesh_ebpf_abi::{
    IDENTITY_HEALTH, IDENTITY_HOST, IDENTITY_REMOTE_NODE, IDENTITY_WORLD, of_peer,
};
use ipnetwork::IpNetwork;

use super::{PolicyRecords, reaches};
use crate::labels::Labels;
use crate::records::NodeRecord;
use crate::shared::SharedMap;
use index::Prefixes;

/// The identity at an address that is a node's only by that node's word. It may as well be an external host's. So a connection
/// needs the permissions of both, and the denials of either apply. The number is reserved, and Cilium does not use it.
pub const IDENTITY_CLAIMED: u32 = 254;

/// A node as rules see it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyNode {
    cluster: Arc<str>,
    name: Arc<str>,
    /// A machine has chosen its name itself.
    is_machine: bool,
    labels: Labels,
    addresses: Arc<[HostAddress]>,
    /// The identity of the workload that a machine is.
    workload: Option<u32>,
    /// It is the node for which policies are compiled.
    is_local: bool,
    /// Its further addresses, if it enforces host policies.
    firewalled: Box<[IpAddr]>,
    /// See [`NodeRecord::claimed_addresses`].
    claimed: Box<[IpAddr]>,
    is_of_peer: bool,
    pod_ranges: Arc<[IpNetwork]>,
}

/// The hosts of the mesh, by cluster and name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyNodes {
    all: SharedMap<PolicyNode, ()>,
    /// This node, VMs, and nodes with further addresses. The others matter only to rules that name addresses or nodes.
    special: SharedMap<PolicyNode, ()>,
    index: Index,
}

/// The prefixes of all hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Index {
    own_pods: Prefixes,
    peer_pods: Prefixes,
    /// Addresses outside the pod CIDRs.
    hosts: Prefixes,
    /// All addresses of the hosts of peers.
    peer_hosts: Prefixes,
    /// Addresses that a host names although somebody else has them.
    disputed: Prefixes,
    /// Number of VMs and hosts of peers.
    guests: usize,
}

impl Index {
    fn count(&mut self, node: &PolicyNode, is_added: bool) {
        let pods = if node.is_of_peer {
            &mut self.peer_pods
        } else {
            &mut self.own_pods
        };
        pods.count(node.pod_ranges.iter().copied(), is_added);
        let outside = node
            .addresses
            .iter()
            .filter(|of| matches!(of.role, Role::Underlay | Role::Other));
        self.hosts
            .count(outside.map(|of| IpNetwork::from(of.ip)), is_added);
        if node.is_guest() {
            self.guests = self
                .guests
                .saturating_add_signed(if is_added { 1 } else { -1 });
        }
        let of_peer = node.own_addresses().filter(|_| node.is_of_peer);
        self.peer_hosts
            .count(of_peer.map(|of| IpNetwork::from(of.ip)), is_added);
        let disputed = node.addresses.iter().filter(|of| !of.is_its_own);
        self.disputed
            .count(disputed.map(|of| IpNetwork::from(of.ip)), is_added);
    }
}

impl PolicyNodes {
    /// Returns them in order.
    pub fn iter(&self) -> impl Iterator<Item = &PolicyNode> + Clone {
        self.all.keys()
    }

    /// Returns the special ones, or all.
    pub(super) fn special_or(&self, takes_all: bool) -> impl Iterator<Item = &PolicyNode> {
        if takes_all { &self.all } else { &self.special }.keys()
    }

    /// Returns the nodes that only one of the two has, with true for those that `before` lacks.
    pub(super) fn since<'a>(
        &'a self,
        before: &'a Self,
    ) -> impl Iterator<Item = (&'a PolicyNode, bool)> {
        let changed = self.all.changed_since(&before.all).into_iter();
        changed.map(|node| (node, self.all.contains_key(node)))
    }

    /// Returns the changed nodes as they were and as they are, each with the local node and the index of all nodes.
    ///
    /// `None` if more than these decide what rules make of them. That is so for the local node, and for a VM, which rules mean by
    /// its identity. It is also so for a node whose address another one names, because a denial of that one then includes it.
    pub(super) fn changed_alone(&self, before: &Self) -> Option<[Self; 2]> {
        let mut both = [before, self].map(|of| Self::from_iter(of.local().cloned()));
        for (node, is_added) in self.since(before) {
            let is_disputed = |ip: IpAddr| {
                let address = IpNetwork::from(ip);
                before.index.disputed.has_within(&address)
                    || self.index.disputed.has_within(&address)
            };
            if node.is_local || node.workload.is_some() || node.underlay().any(is_disputed) {
                return None;
            }
            both[usize::from(is_added)].insert(node.clone());
        }
        both[0].index = before.index.clone();
        both[1].index = self.index.clone();
        Some(both)
    }

    /// The pod ranges of all peers, or else of this cluster.
    pub(super) const fn pod_ranges(&self, of_peers: bool) -> &Prefixes {
        if of_peers {
            &self.index.peer_pods
        } else {
            &self.index.own_pods
        }
    }

    /// The addresses of all hosts outside their pod CIDRs.
    pub(super) const fn network_addresses(&self) -> &Prefixes {
        &self.index.hosts
    }

    pub(super) const fn has_guests(&self) -> bool {
        self.index.guests > 0
    }

    /// Whether a host of a peer has the address.
    pub(super) fn is_of_peer(&self, address: IpAddr) -> bool {
        self.index.peer_hosts.has_within(&address.into())
    }

    /// The identity by which entries name the other side of a connection. Flows and the ipcache do not tell a peer's host from ours.
    #[must_use]
    pub fn in_entries(&self, identity: u32, address: IpAddr) -> u32 {
        if of_peer(identity) != identity && self.is_of_peer(address) {
            return of_peer(identity);
        }
        identity
    }

    pub(super) fn has_special_of(&self, other: &Self) -> bool {
        self.special == other.special
    }

    pub(super) fn local(&self) -> impl Iterator<Item = &PolicyNode> {
        self.special.keys().filter(|node| node.is_local).take(1)
    }

    /// Returns the nodes of a cluster, from this name on.
    fn named_from<'a>(
        &'a self,
        cluster: &str,
        name: &str,
    ) -> impl Iterator<Item = &'a PolicyNode> + use<'a> {
        let first = PolicyNode {
            cluster: cluster.into(),
            name: name.into(),
            ..PolicyNode::default()
        };
        let nodes = self.all.iter_from(&first).map(|(node, ())| node);
        nodes.take_while(move |node| node.cluster == first.cluster)
    }

    pub(super) fn get(&self, cluster: &str, name: &str) -> Option<&PolicyNode> {
        self.named_from(cluster, name)
            .next()
            .filter(|node| *node.name == *name)
    }

    /// Replaces or removes a node. Returns whether that is a change.
    pub(crate) fn set(&mut self, cluster: &str, name: &str, new: Option<PolicyNode>) -> bool {
        let old = self.get(cluster, name).cloned();
        if old == new {
            return false;
        }
        if let Some(old) = old {
            self.all.remove(&old);
            self.special.remove(&old);
            self.index.count(&old, false);
        }
        if let Some(new) = new {
            self.insert(new);
        }
        true
    }

    fn insert(&mut self, mut node: PolicyNode) {
        if let Some(other) = self.named_from(&node.cluster, "").next() {
            node.cluster = Arc::clone(&other.cluster);
        }
        if node.is_local
            || node.workload.is_some()
            || node.addresses.iter().any(|of| of.role == Role::Other)
        {
            self.special.insert(node.clone(), ());
        }
        self.index.count(&node, true);
        self.all.insert(node, ());
    }
}

impl FromIterator<PolicyNode> for PolicyNodes {
    fn from_iter<I: IntoIterator<Item = PolicyNode>>(nodes: I) -> Self {
        let mut all = Self::default();
        for node in nodes {
            all.insert(node);
        }
        all
    }
}

impl<I: IntoIterator<Item = PolicyNode>> From<I> for PolicyNodes {
    fn from(nodes: I) -> Self {
        Self::from_iter(nodes)
    }
}

/// The use of an address of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Underlay,
    Router,
    /// See [`NodeRecord::overlay_addresses`].
    Overlay,
    Health,
    /// See [`NodeRecord::other_addresses`].
    Other,
}

/// An address of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HostAddress {
    pub(super) ip: IpAddr,
    pub(super) role: Role,
    /// The identity that the datapath finds for a receiver at it.
    pub(super) identity: u32,
    /// False if somebody else has it, too.
    is_its_own: bool,
}

impl HostAddress {
    /// Whether it has a node's identity although the ipcache lacks it.
    pub(super) fn is_further(&self) -> bool {
        self.role == Role::Other || (self.role == Role::Overlay && self.identity == IDENTITY_HOST)
    }

    /// Whether the host sends to pods from it.
    pub(super) const fn faces_pods(&self) -> bool {
        matches!(self.role, Role::Router | Role::Overlay)
    }
}

impl PolicyNode {
    /// By its record. `is_its_own` tells whether nobody else has an address. None of its addresses counts as external.
    #[must_use]
    pub fn new(
        cluster: &str,
        name: &str,
        record: &NodeRecord,
        is_of_peer: bool,
        is_its_own: impl Fn(IpAddr) -> bool,
    ) -> Self {
        let further = || {
            record
                .other_addresses
                .iter()
                .chain(&record.virtual_addresses)
                .copied()
        };
        let routed = [
            (&record.underlay, Role::Underlay),
            (&record.routers, Role::Router),
            (&record.health, Role::Health),
        ];
        let routed = routed
            .into_iter()
            .flat_map(|(ips, role)| ips.iter().map(move |ip| (*ip, role)));
        let others = further().filter(|ip| !record.overlay_addresses().any(|held| held == *ip));
        let overlay = record.overlay_addresses().filter(|_| !is_of_peer);
        let addresses = routed
            .chain(others.map(|ip| (ip, Role::Other)))
            .chain(overlay.map(|ip| (ip, Role::Overlay)))
            .map(|(ip, role)| HostAddress {
                ip,
                role,
                identity: match role {
                    Role::Health => IDENTITY_HEALTH,
                    _ => IDENTITY_REMOTE_NODE,
                },
                is_its_own: is_its_own(ip),
            });
        let firewalled = further().filter(|ip| record.has_host_firewall && is_its_own(*ip));
        let pod_ranges = record.pod_cidrs.iter().chain(&record.pod_networks);
        Self {
            firewalled: firewalled.collect(),
            claimed: record.claimed_addresses.as_slice().into(),
            cluster: cluster.into(),
            name: name.into(),
            is_machine: record.machine_key.is_some(),
            labels: record.labels.clone(),
            addresses: addresses.collect(),
            workload: None,
            is_local: false,
            is_of_peer,
            pod_ranges: pod_ranges.copied().collect(),
        }
    }

    /// The same host, for a node that believes further addresses only in `networks`.
    #[must_use]
    pub fn believed_within(mut self, networks: &[IpNetwork]) -> Self {
        for address in Arc::make_mut(&mut self.addresses)
            .iter_mut()
            .filter(|of| of.is_further())
        {
            if !networks.iter().any(|network| network.contains(address.ip)) {
                address.identity = IDENTITY_CLAIMED;
            }
        }
        self
    }

    /// The same host, as the one for which policies are compiled.
    pub(crate) fn into_local(mut self) -> Self {
        for address in Arc::make_mut(&mut self.addresses).iter_mut() {
            address.identity = IDENTITY_HOST;
        }
        Self {
            is_local: true,
            ..self
        }
    }

    /// The same host, as a machine that is a workload of this identity.
    pub(crate) fn into_workload(mut self, identity: u32) -> Self {
        for address in Arc::make_mut(&mut self.addresses).iter_mut() {
            if address.role == Role::Router {
                address.identity = identity;
            }
        }
        Self {
            workload: Some(identity),
            ..self
        }
    }

    pub(super) const fn is_local(&self) -> bool {
        self.is_local
    }

    /// Whether it is a VM, or a host of a peer.
    pub(super) const fn is_guest(&self) -> bool {
        self.is_machine || self.is_of_peer
    }

    pub(super) fn pod_ranges(&self) -> &[IpNetwork] {
        &self.pod_ranges
    }

    pub(super) fn firewalled(&self) -> &[IpAddr] {
        &self.firewalled
    }

    pub(super) const fn workload(&self) -> Option<u32> {
        self.workload
    }

    /// All its addresses, also those that somebody else claims.
    pub(super) fn all_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().map(|of| of.ip)
    }

    /// Those of them from which it sends beside the mesh, and those that it only claims.
    pub(super) fn beside_mesh(&self) -> impl Iterator<Item = IpAddr> {
        let outside = self
            .addresses
            .iter()
            .filter(|of| matches!(of.role, Role::Underlay | Role::Other));
        outside.map(|of| of.ip).chain(self.claimed.iter().copied())
    }

    /// Its further addresses that nobody else has, and those that it only claims.
    pub(super) fn reported(&self) -> impl Iterator<Item = IpAddr> {
        let further = self.own_addresses().filter(|of| of.role == Role::Other);
        further.map(|of| of.ip).chain(self.claimed.iter().copied())
    }

    /// All its addresses that nobody else has.
    pub(super) fn own_addresses(&self) -> impl Iterator<Item = &HostAddress> {
        self.addresses.iter().filter(|of| of.is_its_own)
    }

    /// Those of them on the underlay.
    pub(super) fn underlay(&self) -> impl Iterator<Item = IpAddr> {
        let underlay = self.own_addresses().filter(|of| of.role == Role::Underlay);
        underlay.map(|of| of.ip)
    }

    /// Addresses from which it sends as a node. `false`: somebody else may have this one.
    fn sources(&self) -> impl Iterator<Item = (IpAddr, bool)> + Clone {
        let addresses = self.addresses.iter();
        let sources =
            addresses.filter(|of| of.role == Role::Underlay || of.faces_pods() || of.is_further());
        sources.map(|of| (of.ip, of.is_its_own && of.identity != IDENTITY_CLAIMED))
    }

    /// Its name, if it belongs to that cluster.
    pub(super) fn name_in(&self, cluster: &str) -> Option<&str> {
        (*self.cluster == *cluster).then_some(&*self.name)
    }

    /// Its addresses that nobody else has.
    pub(super) fn prefixes(&self) -> impl Iterator<Item = IpNetwork> {
        let addresses = self.sources().filter(|(_, is_its_own)| *is_its_own);
        addresses.map(|(ip, _)| IpNetwork::from(ip))
    }

    /// Whether a policy that the node enforces on itself means it. A machine's name counts here: the machine could ignore the
    /// policy anyway, and without its name it would lose a restriction.
    pub(crate) fn is_subject_to(&self, selector: &LabelSelector) -> bool {
        self.matches(selector, true)
    }

    /// Whether a selector that grants something means it. A machine's name can exclude it, but not include it.
    fn is_selected(&self, selector: &LabelSelector) -> bool {
        self.matches(selector, true) && (!self.is_machine || self.matches(selector, false))
    }

    /// Whether the selector of a denial means it. A machine's name can include it, but not exclude it.
    fn is_denied(&self, selector: &LabelSelector) -> bool {
        self.matches(selector, true) || (self.is_machine && self.matches(selector, false))
    }

    fn matches(&self, selector: &LabelSelector, with_name: bool) -> bool {
        selector.matches(|key| {
            let key = cilium_label_key(key);
            if key == CLUSTER_LABEL {
                return Some(&*self.cluster);
            }
            let is_name = with_name && key == HOST_NAME_LABEL;
            self.labels
                .get(key)
                .or_else(|| is_name.then_some(&*self.name))
        })
    }
}

impl PolicyRecords {
    /// The addresses of all nodes that one of these selectors means. A denial also counts for addresses that two claim: nobody
    /// can escape it, or get a permission, by naming an address that is not its own.
    pub(super) fn addresses_of_nodes(
        &self,
        selectors: &[&LabelSelector],
        is_deny: bool,
    ) -> BTreeSet<IpAddr> {
        let means = if is_deny {
            PolicyNode::is_denied
        } else {
            PolicyNode::is_selected
        };
        let is_meant = |node: &&PolicyNode| {
            let (local, cluster) = (self.confinement(is_deny), Some(&*node.cluster));
            let mut selectors = selectors.iter().copied();
            selectors
                .any(|selector| reaches(local, Some(selector), cluster) && means(node, selector))
        };
        let addresses = self
            .nodes
            .iter()
            .take_while(|_| !selectors.is_empty())
            .filter(is_meant)
            .flat_map(PolicyNode::sources);
        let counting = addresses.filter(|(_, is_its_own)| is_deny || *is_its_own);
        counting.map(|(ip, _)| ip).collect()
    }

    /// The same as ranges without holes.
    pub(super) fn ranges_of_nodes(
        &self,
        selectors: &[&LabelSelector],
        is_deny: bool,
    ) -> Vec<(IpNetwork, Vec<IpNetwork>)> {
        let addresses = self.addresses_of_nodes(selectors, is_deny).into_iter();
        addresses
            .map(|ip| (IpNetwork::from(ip), Vec::new()))
            .collect()
    }

    /// All addresses of the nodes of `cluster` that have one of `hosts`. A node sends to pods from its router address. A machine
    /// gets no permission that way, because it names its addresses itself.
    pub(super) fn addresses_of_hosts(
        &self,
        cluster: Option<&str>,
        hosts: &BTreeSet<IpAddr>,
        is_deny: bool,
    ) -> Vec<IpAddr> {
        let mut found = Vec::new();
        for node in cluster
            .into_iter()
            .flat_map(|of| self.nodes.named_from(of, ""))
        {
            let addresses = node.sources();
            let counting =
                addresses.filter(|(_, is_its_own)| is_deny || (*is_its_own && !node.is_machine));
            let counting = counting.map(|(ip, _)| ip);
            if counting.clone().any(|ip| hosts.contains(&ip)) {
                found.extend(counting);
            }
        }
        found
    }

    /// The addresses of nodes that the ipcache lacks, with their identities. Those of the own node come first.
    pub(super) fn further_addresses(&self) -> impl Iterator<Item = (IpAddr, u32)> {
        let others = self.nodes.special_or(false).filter(|node| !node.is_local);
        let nodes = self.nodes.local().chain(others);
        let addresses = nodes.flat_map(PolicyNode::own_addresses);
        addresses
            .filter(|of| of.is_further())
            .map(|of| (of.ip, of.identity))
    }

    /// The firewalled addresses that pods reach without an egress gateway. A mere claim takes no destination off its gateway.
    #[must_use]
    pub fn beside_egress_gateways(&self) -> Vec<IpAddr> {
        let claimed = self
            .further_addresses()
            .filter(|of| of.1 == IDENTITY_CLAIMED);
        let claimed: BTreeSet<IpAddr> = claimed.map(|(ip, _)| ip).collect();
        let mut all = self.firewalled_addresses();
        all.retain(|ip| !claimed.contains(ip));
        all
    }

    /// The identity that the datapath gives a receiver that the ipcache lacks.
    #[must_use]
    pub fn further_identity(&self, address: IpAddr) -> u32 {
        let found = self.further_addresses().find(|(ip, _)| *ip == address);
        found.map_or(IDENTITY_WORLD, |(_, identity)| identity)
    }

    /// The host that has an address.
    pub(super) fn host_at(&self, ip: IpAddr) -> Option<&PolicyNode> {
        let has = |node: &&PolicyNode| node.own_addresses().any(|of| of.ip == ip);
        self.nodes.iter().find(has)
    }
}

//! The named sets of the host policies' tables. They follow the nodes one by one, while the rules stay.

use std::net::IpAddr;

use clustermesh_nftables::{Ip, Set};
use ipnetwork::IpNetwork;

use crate::addresses::Addresses;
use crate::encryption::mesh_prefixes::{MeshPrefix, PrefixKind};
use crate::intervals::Intervals;
use crate::policy::nodes::PolicyNodes;
use crate::policy::{PolicyNode, PolicyRecords};

/// The addresses of all nodes.
pub(super) const NODES: &str = "nodes";
/// This cluster's pods.
pub(super) const OWN: &str = "own";
/// The pods of all clusters.
const PODS: &str = "pods";
/// [`NODES`], and the underlay addresses that two nodes claim or that belong to an unusable one.
const HOSTS: &str = "hosts";
/// Everybody in the mesh is in one of these.
pub(super) const MESH: [&str; 2] = [PODS, HOSTS];
/// The nodes of peers.
pub(super) const PEERS: &str = "peers";
/// The addresses of VMs, and of all hosts of peers.
pub(super) const GUESTS: &str = "guests";
/// The pod ranges of those hosts.
pub(super) const GUEST_PODS: &str = "guest_pods";
/// The health addresses of other nodes. Only [`OwnTraffic::needs_health`](super::OwnTraffic::needs_health) needs it.
pub(super) const HEALTH: &str = "health";

pub(super) fn is_peer(node: &PolicyNode, cluster: &str) -> bool {
    node.name_in(cluster).is_none() && node.workload().is_none()
}

/// The elements, and what they were made from. Clones share their memory.
#[derive(Clone, Default)]
pub struct HostSets {
    nodes: Addresses,
    hosts: Addresses,
    peers: Addresses,
    guests: Addresses,
    health: Option<Addresses>,
    own: Intervals,
    pods: Intervals,
    guest_pods: Intervals,
    cluster: Box<str>,
    local_pods: Vec<IpNetwork>,
    known: PolicyNodes,
}

impl HostSets {
    /// Makes those of a node of `cluster` with these pod CIDRs. `mesh` has the prefixes of each other node.
    /// `health` has their health addresses, if the rules need them.
    pub fn new(
        records: &PolicyRecords,
        cluster: &str,
        pods: &[IpNetwork],
        mesh: impl IntoIterator<Item = MeshPrefix>,
        health: Option<Vec<(IpAddr, bool)>>,
    ) -> Self {
        let mut sets = Self {
            health: health.is_some().then(Addresses::default),
            cluster: cluster.into(),
            local_pods: pods.to_vec(),
            ..Self::default()
        };
        for prefix in pods {
            sets.own.count(*prefix, true);
            sets.pods.count(*prefix, true);
        }
        sets.count(
            records,
            mesh.into_iter().map(|prefix| (prefix, true)),
            health,
        );
        sets
    }

    /// Takes later records, and the changes of the mesh's prefixes and health addresses. Returns the elements that go and those that
    /// come; `None` if the caller needs [new](Self::new) sets.
    pub fn follow(
        &mut self,
        records: &PolicyRecords,
        pods: &[IpNetwork],
        mesh: Vec<(MeshPrefix, bool)>,
        health: Option<Vec<(IpAddr, bool)>>,
    ) -> Option<[Vec<Set>; 2]> {
        if self.local_pods != pods || self.health.is_some() != health.is_some() {
            return None;
        }
        let before = self.clone();
        self.count(records, mesh.into_iter(), health);
        Some([before.beyond(self), self.beyond(&before)])
    }

    fn count(
        &mut self,
        records: &PolicyRecords,
        mesh: impl Iterator<Item = (MeshPrefix, bool)>,
        health: Option<Vec<(IpAddr, bool)>>,
    ) {
        if let Some(held) = &mut self.health {
            for (address, is_added) in health.into_iter().flatten() {
                held.count(address, is_added);
            }
        }
        for (member, is_added) in mesh {
            match member.kind {
                PrefixKind::Pods => self.pods.count(member.prefix, is_added),
                PrefixKind::Node => self.hosts.count(member.prefix.ip(), is_added),
            }
            if member.kind == PrefixKind::Pods && member.cluster == self.cluster {
                self.own.count(member.prefix, is_added);
            }
        }
        let before = std::mem::replace(&mut self.known, records.nodes.clone());
        for (node, is_added) in records.nodes.since(&before) {
            for address in node.prefixes().map(|host| host.ip()) {
                self.nodes.count(address, is_added);
                self.hosts.count(address, is_added);
                if is_peer(node, &self.cluster) {
                    self.peers.count(address, is_added);
                }
            }
            if node.is_guest() {
                for address in node.own_addresses() {
                    self.guests.count(address.ip, is_added);
                }
                for range in node.pod_ranges() {
                    self.guest_pods.count(*range, is_added);
                }
            }
        }
    }

    /// The sets with all elements.
    #[must_use]
    pub fn sets(&self) -> Vec<Set> {
        let mut sets = Vec::new();
        for ip in Ip::BOTH {
            sets.extend(self.addresses().map(|(name, of)| of.set(name, ip)));
            sets.extend(self.ranges().map(|(name, of)| of.set(name, ip)));
        }
        sets
    }

    fn beyond(&self, other: &Self) -> Vec<Set> {
        let mut sets = Vec::new();
        for ip in Ip::BOTH {
            for ((name, of), (_, other)) in self.addresses().zip(other.addresses()) {
                sets.push(of.set_beyond(other, name, ip));
            }
            for ((name, of), (_, other)) in self.ranges().zip(other.ranges()) {
                sets.push(of.set_beyond(other, name, ip));
            }
        }
        sets
    }

    fn addresses(&self) -> impl Iterator<Item = (&'static str, &Addresses)> {
        [
            (NODES, &self.nodes),
            (HOSTS, &self.hosts),
            (PEERS, &self.peers),
            (GUESTS, &self.guests),
        ]
        .into_iter()
        .chain(self.health.as_ref().map(|of| (HEALTH, of)))
    }

    fn ranges(&self) -> impl Iterator<Item = (&'static str, &Intervals)> {
        [
            (OWN, &self.own),
            (PODS, &self.pods),
            (GUEST_PODS, &self.guest_pods),
        ]
        .into_iter()
    }
}

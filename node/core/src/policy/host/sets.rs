//! The named sets of the host policies' tables. They follow the nodes one by one, while the rules stay.

use clustermesh_nftables::{Ip, Set};
use ipnetwork::IpNetwork;

use crate::encryption::mesh_prefixes::{MeshPrefix, PrefixKind};
use crate::intervals::Intervals;
use crate::policy::nodes::PolicyNodes;
use crate::policy::{PolicyNode, PolicyRecords};

/// The addresses of all nodes.
pub(super) const NODES: &str = "nodes";
/// This cluster's pods.
pub(super) const OWN: &str = "own";
/// Everybody in the mesh.
pub(super) const MESH: &str = "mesh";
/// The nodes of peers. Only [`PolicyRecords::has_strict_peers`] needs it.
pub(super) const PEERS: &str = "peers";

pub(super) fn is_peer(node: &PolicyNode, cluster: &str) -> bool {
    node.name_in(cluster).is_none() && node.workload().is_none()
}

/// The elements, and what they were made from. Clones share their memory.
#[derive(Clone, Default)]
pub struct HostSets {
    nodes: Intervals,
    own: Intervals,
    mesh: Intervals,
    peers: Option<Intervals>,
    cluster: Box<str>,
    pods: Vec<IpNetwork>,
    known: PolicyNodes,
}

impl HostSets {
    /// Makes those of a node of `cluster` with these pod CIDRs. `mesh` has the prefixes of each other node.
    pub fn new(
        records: &PolicyRecords,
        cluster: &str,
        pods: &[IpNetwork],
        mesh: impl IntoIterator<Item = MeshPrefix>,
    ) -> Self {
        let mut sets = Self {
            peers: records.has_strict_peers.then(Intervals::default),
            cluster: cluster.into(),
            pods: pods.to_vec(),
            ..Self::default()
        };
        for prefix in pods {
            sets.own.count(*prefix, true);
            sets.mesh.count(*prefix, true);
        }
        sets.count(records, mesh.into_iter().map(|prefix| (prefix, true)));
        sets
    }

    /// Takes later records, and the changes of the mesh's prefixes. Returns the elements that go and those that come; `None` if the
    /// caller needs [new](Self::new) sets.
    pub fn follow(
        &mut self,
        records: &PolicyRecords,
        pods: &[IpNetwork],
        mesh: Vec<(MeshPrefix, bool)>,
    ) -> Option<[Vec<Set>; 2]> {
        if self.pods != pods || self.peers.is_some() != records.has_strict_peers {
            return None;
        }
        let before = self.clone();
        self.count(records, mesh.into_iter());
        Some([before.beyond(self), self.beyond(&before)])
    }

    fn count(&mut self, records: &PolicyRecords, mesh: impl Iterator<Item = (MeshPrefix, bool)>) {
        for (member, is_added) in mesh {
            self.mesh.count(member.prefix, is_added);
            if member.kind == PrefixKind::Pods && member.cluster == self.cluster {
                self.own.count(member.prefix, is_added);
            }
        }
        let before = std::mem::replace(&mut self.known, records.nodes.clone());
        for (node, is_added) in records.nodes.since(&before) {
            for prefix in node.prefixes() {
                self.nodes.count(prefix, is_added);
                self.mesh.count(prefix, is_added);
                if let Some(peers) = self.peers.as_mut().filter(|_| is_peer(node, &self.cluster)) {
                    peers.count(prefix, is_added);
                }
            }
        }
    }

    fn named(&self) -> impl Iterator<Item = (&'static str, Ip, &Intervals)> {
        Ip::BOTH.into_iter().flat_map(|ip| {
            let always = [
                (NODES, ip, &self.nodes),
                (OWN, ip, &self.own),
                (MESH, ip, &self.mesh),
            ];
            always
                .into_iter()
                .chain(self.peers.as_ref().map(|peers| (PEERS, ip, peers)))
        })
    }

    /// The sets with all elements.
    #[must_use]
    pub fn sets(&self) -> Vec<Set> {
        self.named()
            .map(|(name, ip, of)| of.set(name, ip))
            .collect()
    }

    fn beyond(&self, other: &Self) -> Vec<Set> {
        let pairs = self.named().zip(other.named());
        pairs
            .map(|((name, ip, of), (_, _, other))| of.set_beyond(other, name, ip))
            .collect()
    }
}

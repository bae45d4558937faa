//! The prefixes that the records name as the mesh's, and the clusters whose prefixes are complete.

use std::collections::BTreeSet;

use clustermesh_ebpf_abi::NODE_INDEX_LOCAL;
use clustermesh_nftables::{
    Chain, Direction, End, Hook, Ip, Protocol, Rule, Table, TableId, priority,
};
use ipnetwork::IpNetwork;

use super::Model;
use super::nodes::{Node, routable};
use super::sources::{OWN, SourceId};
use crate::encryption::mesh_prefixes::{MeshPrefix, PrefixKind};
use crate::records::ClusterName;
use crate::shared::Shared;

impl Model {
    /// The clusters that the store's server is configured to copy; `None` if it does not say.
    pub fn set_configured_peers(&mut self, peers: Option<BTreeSet<ClusterName>>) {
        self.configured_peers = peers.map(Shared::new);
        self.forget_local_facts();
        self.mesh_changed = true;
    }

    /// True once after [`Model::mesh_prefixes`] or [`Model::is_complete`] may have changed.
    pub fn take_mesh_changed(&mut self) -> bool {
        std::mem::take(&mut self.mesh_changed)
    }

    /// Pod CIDRs and addresses of all other nodes of accepted clusters, those too that cannot be reached from here.
    #[must_use]
    pub fn mesh_prefixes(&self) -> BTreeSet<MeshPrefix> {
        self.prefixes_of_nodes().collect()
    }

    /// The same, once for each node that has them.
    pub fn prefixes_of_nodes(&self) -> impl Iterator<Item = MeshPrefix> {
        self.nodes.by_name.iter().flat_map(|(name, node)| {
            self.prefixes_of(name, node)
                .map(|of| self.in_cluster(name.0, of))
        })
    }

    fn in_cluster(&self, source: SourceId, (kind, prefix): (PrefixKind, IpNetwork)) -> MeshPrefix {
        MeshPrefix {
            cluster: self.sources.name(source).into(),
            kind,
            prefix,
        }
    }

    fn prefixes_of(
        &self,
        (source, name): &(SourceId, Box<str>),
        node: &Node,
    ) -> impl Iterator<Item = (PrefixKind, IpNetwork)> {
        let is_self =
            (*source == OWN && *name == self.settings.node) || node.index == Some(NODE_INDEX_LOCAL);
        let counts = !is_self && self.sources.cluster_id(*source).is_some();
        let pods = node.record.pod_cidrs.iter().filter(|cidr| routable(cidr));
        let addresses = node.record.underlay.iter().filter(move |ip| {
            !node
                .index
                .is_some_and(|index| self.nodes.local.keeps(index, **ip))
        });
        pods.map(|cidr| (PrefixKind::Pods, *cidr))
            .chain(addresses.map(|ip| (PrefixKind::Node, IpNetwork::from(*ip))))
            .filter(move |_| counts)
    }

    /// Those prefixes alone, once for each node that has them.
    pub fn mesh_networks(&self) -> impl Iterator<Item = IpNetwork> {
        self.nodes
            .by_name
            .iter()
            .flat_map(|(name, node)| self.prefixes_of(name, node))
            .map(|(_, prefix)| prefix)
    }

    /// The changes of [`Self::prefixes_of_nodes`], with true for those that have come; `None` if the caller must read all.
    #[must_use]
    pub fn mesh_prefixes_since(&self, before: &Self) -> Option<Vec<(MeshPrefix, bool)>> {
        if !self.has_sources_of(before) || self.nodes.local != before.nodes.local {
            return None;
        }
        let mut changes = Vec::new();
        for name in self.nodes.by_name.changed_since(&before.nodes.by_name) {
            let [old, new] = [before, self].map(|of| {
                Vec::from_iter(
                    of.nodes
                        .by_name
                        .get(name)
                        .into_iter()
                        .flat_map(|node| of.prefixes_of(name, node)),
                )
            });
            if old != new {
                changes.extend(
                    new.into_iter()
                        .map(|of| (self.in_cluster(name.0, of), true)),
                );
                changes.extend(
                    old.into_iter()
                        .map(|of| (before.in_cluster(name.0, of), false)),
                );
            }
        }
        Some(changes)
    }

    /// Whether the records name everything of that cluster, so that all else is gone. They must have been listed in
    /// full. Besides, the cluster's copy must be complete, or the server must no longer copy that cluster.
    #[must_use]
    pub fn is_complete(&self, cluster: &str) -> bool {
        let peers = self.configured_peers.as_ref();
        let is_dropped = peers.is_some_and(|peers| !peers.contains(cluster));
        !self.listing && (self.sources.is_synced(cluster) || is_dropped)
    }

    /// The table by which strict mode keeps pods from the further addresses of this cluster's other nodes; `None` if it needs none.
    ///
    /// WireGuard does not carry those packets, because a node's word must not draw traffic to it. The API server stays open: it has
    /// TLS, and no cluster runs without it.
    #[must_use]
    pub fn plaintext_guard(&self, id: TableId) -> Option<Table> {
        let own = &self.nodes.get(OWN, &self.settings.node)?.record;
        // The policies' list of such nodes would not do: it is empty while there are no policies.
        let names = self.nodes.with_further.keys();
        let others = names.filter_map(|name| self.nodes.get(OWN, name));
        let further = others.flat_map(|of| {
            of.record
                .other_addresses
                .iter()
                .chain(&of.record.virtual_addresses)
        });
        let believed = further.filter(|ip| own.node_networks.iter().any(|of| of.contains(**ip)));
        let believed = BTreeSet::from_iter(believed.copied());
        if believed.is_empty() {
            return None;
        }
        let mut rules = Vec::new();
        for server in self
            .services
            .known_ports(|_, _| false)
            .iter()
            .flat_map(|of| &of.backends)
        {
            let rule = Rule::new().ports(&[Protocol::Tcp], End::Destination, &[server.port()]);
            // A VIP in front of it has the same port. Other servers have that of HTTPS, too.
            rules.push(match server.port() {
                443 => rule.address(End::Destination, server.ip()).accept(),
                _ => rule.accept(),
            });
        }
        for pods in &own.pod_cidrs {
            let from = Rule::new().address(End::Source, *pods);
            let to = from.address_in(
                End::Destination,
                Ip::of(pods.ip()),
                believed.iter().copied(),
            );
            rules.push(to.ct_direction(Direction::Original).counter().drop());
        }
        let chain = Chain::filter("forwarded", Hook::Forward, priority::FILTER);
        Some(Table {
            id,
            sets: Vec::new(),
            chains: vec![chain.with(rules)],
        })
    }
}

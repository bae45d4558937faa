//! The mesh as one node sees it.

use std::net::IpAddr;

use clustermesh_ebpf_abi::IdentitySplit;

use crate::world::{World, find};
use crate::{Name, Side};
use clustermesh_node_core::change::Change;
use clustermesh_node_core::kernel::tables::Tables;
use clustermesh_node_core::model::{IPCACHE_WANTED_MAX, Model, PeerState, WireguardState};
use clustermesh_node_core::policy::Sample;
use clustermesh_node_core::settings::{Settings, UnderlayPath};

/// A model of the node that sends, and the stores that were asked.
pub(super) struct View<'a> {
    pub(super) worlds: &'a [World],
    /// That of the node's cluster.
    pub(super) world: &'a World,
    pub(super) node: &'a str,
    /// The node's addresses on the underlay and in the mesh.
    pub(super) own: Vec<IpAddr>,
    pub(super) model: Model,
    /// IP protocol number.
    pub(super) protocol: u8,
    pub(super) request: Option<&'a Sample>,
}

impl<'a> View<'a> {
    pub(super) fn new(worlds: &'a [World], world: &'a World, node: &'a str, protocol: u8) -> Self {
        let record = world.own_node(node);
        let underlay = record.map_or_else(Vec::new, |record| record.underlay.clone());
        let mut own = underlay.clone();
        if let Some(record) = record {
            own.extend(record.routers.iter().chain(&record.health));
        }
        Self {
            worlds,
            world,
            node,
            own,
            model: model(world, node, underlay),
            protocol,
            request: None,
        }
    }

    /// The IPv4 side for which an address in the NAT64 prefix stands. Any other side stays as it is.
    pub(super) fn behind_prefix(&self, to: &Side) -> Side {
        let real = self.model.real_backend(to.address);
        let mut found = None;
        if to.address.is_ipv6() && real.is_ipv4() {
            found = find(self.worlds, &Name::Address(real), false).pop();
        }
        found.unwrap_or_else(|| to.clone())
    }
}

/// Builds the model that the node's agent would have. Its WireGuard devices are taken to know every key.
pub(super) fn model(world: &World, node: &str, underlay: Vec<IpAddr>) -> Model {
    let sending = world.reports.get(node).and_then(|of| of.sending.clone());
    let sending = sending.unwrap_or_default();
    // Of a node without a record every family is taken to be there.
    let has = |is_v4: bool| {
        underlay.is_empty() || underlay.iter().any(|address| address.is_ipv4() == is_v4)
    };
    let path = Some(UnderlayPath::default());
    let settings = Settings {
        cluster: world.cluster.clone(),
        cluster_id: world.cluster_id,
        node: node.into(),
        split: IdentitySplit::from_local_bits(world.split.local_bits())
            .unwrap_or(IdentitySplit::CLUSTERS_255),
        direct_routing: sending.direct_routing,
        path_v4: path.filter(|_| has(true)),
        path_v6: path.filter(|_| has(false)),
        ipcache_wanted_max: IPCACHE_WANTED_MAX,
        encryption: sending.encryption,
        underlay,
    };
    let mut model = Model::new(settings, Tables::default());
    if let Some(prefix) = sending.nat64 {
        model.set_nat64(prefix);
    }
    if let Some(block) = world.own_node(node).and_then(|own| own.srv6_block) {
        model.set_srv6(block);
    }
    // Across a NAT, two nodes with devices encrypt whatever their settings say.
    let own_keys = world.own_node(node).into_iter().flat_map(|own| &own.keys);
    let devices = WireguardState {
        own_keys: own_keys.map(|of| of.key).collect(),
        ..WireguardState::default()
    };
    model.set_wireguard(devices.clone());
    model.set_dead_nodes(&world.dead_nodes(node));
    for change in &world.changes {
        if !matches!(change, Change::Workload { .. }) {
            model.apply(change.clone());
        }
    }
    model.end_listing();
    let ready = PeerState {
        ifindex: 1,
        has_answered: true,
    };
    let peers = model.wireguard_peers().into_iter();
    model.set_wireguard(WireguardState {
        peers: peers.map(|peer| (peer.key.key, ready)).collect(),
        ..devices
    });
    model
}

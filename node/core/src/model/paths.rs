//! How each node is reached: device, largest packet, encrypted or not.

use std::collections::BTreeMap;
use std::net::IpAddr;

use clustermesh_ebpf_abi::{
    NODE_DIRECT, NODE_DIRECT_ACCEPTED, NODE_ENCRYPTED, NODE_GATEWAY, NODE_INDEX_LOCAL,
    NODE_LOCATOR, NODE_MACHINE, NODE_NARROW, NODE_NATIVE, NODE_PRESENT, NODE_SRV6, NODE_WITHHELD,
    NodeValue,
};

use super::Model;
use super::encryption::Protection;
use super::nodes::RemoteNode;
use super::sources::SourceId;
use crate::kernel::tables;
use crate::records::{ClusterName, NodeRecord};
use crate::settings::UnderlayPath;

/// A slot that is not in use.
pub const EMPTY_NODE: NodeValue = NodeValue {
    endpoint: [0; 16],
    cluster_id: 0,
    flags: 0,
    path_mtu_bytes: 0,
    tunnel_port_be: [0; 2],
    egress_ifindex: 0,
    srv6_node: 0,
    #[cfg(feature = "layout-next")]
    next_layout: 0,
};

/// A path that can be probed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathTarget {
    /// Cluster of the other node.
    pub cluster: ClusterName,
    /// The other node.
    pub node: Box<str>,
    /// An address of it that packets of pods would be sent to in the same way.
    pub address: IpAddr,
    /// Largest packet that the devices take, bytes.
    pub most_bytes: u16,
    /// Largest packet that is sent now, bytes.
    pub usable_bytes: u16,
}

/// Bytes that the tunnel to this endpoint adds to a packet.
const fn tunnel_bytes(endpoint: IpAddr) -> u16 {
    if endpoint.is_ipv4() { 50 } else { 70 }
}

impl Model {
    /// Addresses of other nodes to which this node's own packets are encrypted, each with the largest packet that
    /// leaves in one piece, bytes.
    #[must_use]
    pub fn encrypted_mtus(&self) -> BTreeMap<IpAddr, u32> {
        let mut sizes = BTreeMap::new();
        for (address, held) in &self.wanted.node_addresses {
            let Some(node) = self.wanted.nodes.get(&held.node_index) else {
                continue;
            };
            if node.flags & NODE_ENCRYPTED == 0 || node.path_mtu_bytes == 0 {
                continue;
            }
            // `path_mtu_bytes` leaves room for a tunnel, which the host's own packets do not take.
            let mut bytes = u32::from(node.path_mtu_bytes);
            if node.flags & NODE_DIRECT == 0 {
                bytes += u32::from(tunnel_bytes(tables::ip(&node.endpoint)));
            }
            sizes.insert(tables::ip(address), bytes);
        }
        sizes
    }

    /// The paths to all other nodes that packets may be sent to.
    #[must_use]
    pub fn path_targets(&self) -> Vec<PathTarget> {
        self.remote_nodes()
            .filter_map(|node| self.path_target(node))
            .collect()
    }

    pub(super) fn path_target(&self, node: RemoteNode<'_>) -> Option<PathTarget> {
        let most_bytes = self.device_mtu(node.source, node.name, node.record);
        Some(PathTarget {
            cluster: node.cluster.into(),
            node: node.name.into(),
            address: self.probe_address(node)?,
            most_bytes: most_bytes.filter(|most| *most != 0)?,
            usable_bytes: self.wanted.nodes.get(&node.index)?.path_mtu_bytes,
        })
    }

    /// The address at which a node answers probes.
    pub(super) fn probe_address(&self, node: RemoteNode<'_>) -> Option<IpAddr> {
        let addresses = node.record.health.iter().chain(&node.record.routers);
        self.first_routable(node, addresses.copied())
    }

    /// A direct route needs an address of the underlay's family; a tunnel takes both families.
    pub(super) fn first_routable(
        &self,
        node: RemoteNode<'_>,
        mut addresses: impl Iterator<Item = IpAddr>,
    ) -> Option<IpAddr> {
        let is_direct = self.wanted.nodes.get(&node.index)?.flags & NODE_DIRECT != 0;
        let (endpoint, _) = self.path_to(node.record)?;
        addresses.find(|ip| !is_direct || ip.is_ipv4() == endpoint.is_ipv4())
    }

    /// Probes have found what the path to a node takes.
    pub fn set_path_mtu(&mut self, cluster: &str, node: &str, bytes: u16) {
        let of_cluster = self.measured.entry(cluster.into()).or_default();
        if of_cluster.insert(node.into(), bytes) == Some(bytes) {
            return;
        }
        if let Some(source) = self.sources.find(cluster) {
            self.renew_named(vec![(source, node.into())]);
        }
    }

    /// Nobody probes: what an earlier run has found is not known to hold.
    pub fn forget_measured(&mut self) {
        self.measured.clear();
        self.keeps_measured = false;
    }

    /// The node is gone, and what was found of its path with it.
    pub fn forget_path_mtu(&mut self, cluster: &str, node: &str) {
        if let Some(of_cluster) = self.measured.get_mut(cluster) {
            of_cluster.remove(node);
            if of_cluster.is_empty() {
                self.measured.remove(cluster);
            }
        }
    }

    /// Returns the size that probes have found, or else the one that an earlier run has left in the kernel.
    fn measured(&self, source: SourceId, name: &str, endpoint: IpAddr) -> Option<u16> {
        let of_cluster = self.measured.get(self.sources.name(source));
        if let Some(bytes) = of_cluster.and_then(|nodes| nodes.get(name)) {
            return Some(*bytes);
        }
        if !self.keeps_measured {
            return None;
        }
        let (_, held) = self.actual.node_at(tables::address(endpoint))?;
        (held.flags & NODE_NARROW != 0).then_some(held.path_mtu_bytes)
    }

    /// Largest packet that the devices towards a node take, bytes; `None` if nothing is sent there.
    fn device_mtu(&self, source: SourceId, name: &str, record: &NodeRecord) -> Option<u16> {
        let by_srv6 = self.srv6_path(source, name, record);
        let (_, path) =
            by_srv6.or(self.sized_path(record, self.sends_directly(source, name, record)))?;
        match self.protection(source, name, record) {
            Protection::Clear => Some(path.mtu_bytes),
            Protection::Withheld => None,
            Protection::Encrypted { .. } => Some(path.encrypted_mtu_bytes),
        }
    }

    /// The node's own place on the underlay is another one now: paths to all other nodes follow.
    pub fn change_underlay(
        &mut self,
        underlay: Vec<IpAddr>,
        path_v4: Option<UnderlayPath>,
        path_v6: Option<UnderlayPath>,
    ) {
        self.settings.underlay = underlay;
        self.settings.path_v4 = path_v4;
        self.settings.path_v6 = path_v6;
        self.renew_nodes(|_| true);
    }

    /// Others drop what comes from an address that no record names. The server may have left out those of one family, if this is a
    /// machine that joined by a token.
    pub(super) fn follow_own_record(&mut self, record: Option<&NodeRecord>) {
        let mut families = record.iter().flat_map(|record| &record.underlay);
        let first = families.next().map(IpAddr::is_ipv4);
        let only = first.filter(|first| families.all(|ip| ip.is_ipv4() == *first));
        if std::mem::replace(&mut self.nodes.only_ipv4, only) != only {
            self.nodes_changed = true;
            self.renew_nodes(|_| true);
        }
    }

    /// Looks anew at how each of these nodes is reached.
    pub(super) fn renew_nodes(&mut self, which: impl Fn(&(SourceId, Box<str>)) -> bool) {
        let names = self.nodes.by_name.keys().filter(|name| which(name));
        self.renew_named(names.cloned().collect());
    }

    pub(super) fn renew_named(&mut self, names: Vec<(SourceId, Box<str>)>) {
        for (source, name) in names {
            let Some(node) = self.nodes.get(source, &name) else {
                continue;
            };
            let record = node.record.clone();
            match node.index {
                // The index is kept: one write for each node, none for what lives there.
                Some(index)
                    if index != NODE_INDEX_LOCAL
                        && self.node_value(source, &name, &record).is_some() =>
                {
                    self.install_node(source, name, record, index);
                }
                _ => {
                    self.withdraw_node(source, &name);
                    self.place_node(source, name, record);
                }
            }
        }
    }

    /// Other nodes whose end of the tunnel is taken to have the port of ours, as nothing says it.
    #[must_use]
    pub fn nodes_without_tunnel_port(&self) -> Vec<String> {
        self.names_of_nodes(|node| node.record.tunnel_port == 0)
    }

    /// Those of them to which tunnel packets go over IPv6: Cilium's nodes drop these.
    #[must_use]
    pub fn silent_nodes_over_ipv6(&self) -> Vec<String> {
        if self.settings.path_v6.is_none() {
            return Vec::new();
        }
        self.names_of_nodes(|node| {
            if node.record.tunnel_port != 0 {
                return false;
            }
            let value = self.wanted.nodes.get(&node.index);
            let tunnel = value.filter(|value| value.flags & NODE_DIRECT == 0);
            tunnel.is_some_and(|value| tables::ip(&value.endpoint).is_ipv6())
        })
    }

    /// The node map's value; `None` if the node cannot be reached or its cluster is not accepted.
    pub(super) fn node_value(
        &self,
        source: SourceId,
        name: &str,
        record: &NodeRecord,
    ) -> Option<NodeValue> {
        let cluster_id = self.sources.cluster_id(source)?;
        let by_srv6 = self.srv6_path(source, name, record);
        let is_direct = self.sends_directly(source, name, record);
        let (endpoint, path) = by_srv6.or(self.sized_path(record, is_direct))?;
        let (mut flags, mapped_pods) = self.mapping_to(record);
        flags |= NODE_PRESENT;
        if is_direct {
            flags |= NODE_DIRECT;
        } else if self.accepts_directly(record) {
            flags |= NODE_DIRECT_ACCEPTED;
        }
        if record.machine_key.is_some() {
            flags |= NODE_MACHINE;
        }
        if self.is_native(source, record) {
            flags |= NODE_NATIVE;
        }
        let (mut path_mtu_bytes, mut egress_ifindex) = (path.mtu_bytes, path.egress_ifindex);
        let protection = self.protection(source, name, record);
        flags |= self.refusal_flags(source, record, protection);
        let srv6_node = self.srv6_node(record);
        if srv6_node.is_some() {
            flags |= NODE_LOCATOR;
        }
        match protection {
            Protection::Clear if by_srv6.is_some() => flags |= NODE_SRV6,
            Protection::Clear => {}
            Protection::Withheld => flags |= NODE_WITHHELD,
            Protection::Encrypted { ifindex } => {
                flags |= NODE_ENCRYPTED;
                (path_mtu_bytes, egress_ifindex) = (path.encrypted_mtu_bytes, ifindex);
            }
        }
        if self.is_egress_gateway(source, name) || self.was_egress_gateway(endpoint) {
            flags |= NODE_GATEWAY;
        }
        let measured = self.measured(source, name, endpoint);
        if let Some(measured) = measured.filter(|bytes| *bytes < path_mtu_bytes) {
            path_mtu_bytes = measured;
            flags |= NODE_NARROW;
        }
        Some(NodeValue {
            endpoint: tables::address(endpoint),
            cluster_id,
            flags,
            path_mtu_bytes,
            egress_ifindex,
            tunnel_port_be: record.tunnel_port.to_be_bytes(),
            srv6_node: srv6_node.unwrap_or(mapped_pods),
            #[cfg(feature = "layout-next")]
            next_layout: 0,
        })
    }

    /// The address by which a node is reached, and the underlay of its family.
    pub(super) fn path_to(&self, record: &NodeRecord) -> Option<(IpAddr, UnderlayPath)> {
        let v4 = record.underlay.iter().find(|ip| ip.is_ipv4());
        let v6 = record.underlay.iter().find(|ip| ip.is_ipv6());
        let (mut path_v4, mut path_v6) = (self.settings.path_v4, self.settings.path_v6);
        if path_v4.is_some() && path_v6.is_some() {
            path_v4 = path_v4.filter(|_| self.nodes.only_ipv4 != Some(false));
            path_v6 = path_v6.filter(|_| self.nodes.only_ipv4 != Some(true));
        }
        match (v4, path_v4, v6, path_v6) {
            (Some(ip), Some(path), _, _) | (_, _, Some(ip), Some(path)) => Some((*ip, path)),
            _ => None,
        }
    }

    /// The same, with the device and the MTUs for that node.
    fn sized_path(&self, record: &NodeRecord, is_direct: bool) -> Option<(IpAddr, UnderlayPath)> {
        let (endpoint, mut path) = self.path_to(record)?;
        // The MTU of direct routing leaves no room for the tunnel.
        if self.settings.direct_routing && !is_direct {
            let tunnel_bytes = tunnel_bytes(endpoint);
            path.mtu_bytes = path.mtu_bytes.saturating_sub(tunnel_bytes);
            path.encrypted_mtu_bytes = path.encrypted_mtu_bytes.saturating_sub(tunnel_bytes);
        }
        if let Some(device) = self.nodes.vpn_routes.get(&endpoint).filter(|_| !is_direct) {
            path.egress_ifindex = device.ifindex;
            path.mtu_bytes = path
                .mtu_bytes
                .min(device.mtu_bytes.saturating_sub(tunnel_bytes(endpoint)));
        }
        Some((endpoint, path))
    }
}

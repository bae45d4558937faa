//! Nodes of peers that know this node by other addresses, or that have another id here.

use std::collections::HashSet;

use clustermesh_ebpf_abi::{NODE_RENUMBERED, NODE_STAND_IN, NODE_TUNNEL_ADDRESS};
use ipnetwork::IpNetwork;

use super::Model;
use crate::records::NodeRecord;

impl Model {
    /// The flags for the translation of packets to a node, and the first address of this node's pod CIDR as that node knows it.
    pub(super) fn mapping_to(&self, record: &NodeRecord) -> (u16, u32) {
        let flag = |is_set: bool, flag: u16| if is_set { flag } else { 0 };
        let Some(how) = &record.mapping else {
            return (flag(record.has_stand_ins, NODE_STAND_IN), 0);
        };
        let flags =
            flag(how.tunnel_addresses, NODE_TUNNEL_ADDRESS) | flag(how.renumbered, NODE_RENUMBERED);
        let own = self.nodes.own_pod_cidr;
        match own.map(|cidr| how.reader.network(cidr)) {
            Some(IpNetwork::V4(mapped)) if own != Some(IpNetwork::V4(mapped)) => {
                (flags | NODE_STAND_IN, mapped.network().to_bits())
            }
            _ => (flags, 0),
        }
    }

    /// Pods keep their addresses while this node has no record.
    pub(super) fn follow_own_pod_cidr(&mut self, own: Option<&NodeRecord>) {
        let cidr = own.and_then(|own| own.pod_cidrs.iter().copied().find(IpNetwork::is_ipv4));
        if cidr.is_some() && std::mem::replace(&mut self.nodes.own_pod_cidr, cidr) != cidr {
            let mapped = self
                .remote_nodes()
                .filter(|node| node.record.mapping.is_some());
            let sources: HashSet<_> = mapped.map(|node| node.source).collect();
            self.renew_nodes(|(source, _)| sources.contains(source));
        }
    }
}

//! Makes a node's egress policies for a peer's exported host hold for its Service, which leads to a port of that peer's nodes.

use clustermesh_api::manifest::{CiliumEntity, CiliumRule, CiliumSide, PolicyProtocol, PolicyType};
use clustermesh_nftables::End::Destination;
use clustermesh_nftables::Protocol::{Tcp, Udp};
use clustermesh_nftables::{Ip, Rule};

use super::{Host, has_port};
use crate::policy::{PeerHost, PolicyRecords};

impl PolicyRecords {
    /// The rules that deny those ports. They must precede the ones that accept all traffic to nodes.
    pub(super) fn denials_of_peer_hosts(
        &self,
        host: &Host<'_>,
        rules: &[&CiliumRule],
    ) -> Vec<Rule> {
        let mut sides = Vec::from_iter(rules.iter().flat_map(|rule| rule.sides()));
        sides.retain(|side| side.direction == PolicyType::Egress);
        let is_closed = rules
            .iter()
            .any(|rule| rule.is_default_deny(PolicyType::Egress));
        let mut denials = Vec::new();
        for exported in self.names.peer_hosts() {
            let (protocol, of_policy) = match exported.protocol == Tcp as u8 {
                true => (Tcp, PolicyProtocol::Tcp),
                false => (Udp, PolicyProtocol::Udp),
            };
            let names_it = |side: &CiliumSide<'_>| {
                has_port(side, of_policy, exported.port) && self.names_address(side, exported)
            };
            let is_denied = sides.iter().any(|side| side.is_deny && names_it(side));
            let is_allowed = sides.iter().any(|side| {
                let names_its_nodes =
                    has_port(side, of_policy, exported.router_port) && may_name_peers_nodes(side);
                !side.is_deny && (names_it(side) || names_its_nodes)
            });
            if is_denied || (is_closed && !is_allowed) {
                for ip in Ip::BOTH {
                    let to =
                        Rule::new().address_in(Destination, ip, exported.ranges.iter().copied());
                    let to = to.ports(&[protocol], Destination, &[exported.router_port]);
                    denials.extend(host.mode.deny(to, Rule::drop));
                }
            }
        }
        denials
    }

    fn names_address(&self, side: &CiliumSide<'_>, host: &PeerHost) -> bool {
        let mut entities = side.entities.unwrap_or_default().iter();
        let blocks = side.blocks().filter_map(|block| block.ranges());
        !side.names_peers()
            || entities.any(|of| matches!(of, CiliumEntity::All | CiliumEntity::World))
            || blocks
                .chain(self.ranges_of_groups(side))
                .any(|(whole, holes)| {
                    whole.contains(host.address)
                        && !holes.iter().any(|hole| hole.contains(host.address))
                })
    }
}

fn may_name_peers_nodes(side: &CiliumSide<'_>) -> bool {
    let mut entities = side.entities.unwrap_or_default().iter();
    entities.any(|of| matches!(of, CiliumEntity::RemoteNode | CiliumEntity::ClusterMesh))
}

//! Deny rules for the clients of NodePorts and external addresses whose backend is this host. SNAT hides their addresses, so
//! they count as `world`.

use std::collections::BTreeSet;

use clustermesh_api::manifest::{CiliumEntity, CiliumRule, CiliumSide, PolicyProtocol, PolicyType};
use clustermesh_nftables::End::{Destination, Source};
use clustermesh_nftables::Protocol::{Tcp, Udp};
use clustermesh_nftables::{Ip, Rule};

use super::sets::HEALTH;
use super::{Host, has_port, with_ports};
use crate::policy::{PolicyRecords, PolicyRef};

fn ingress_denials(rule: &CiliumRule) -> impl Iterator<Item = CiliumSide<'_>> {
    let sides = rule.sides().into_iter();
    sides.filter(|side| side.is_deny && side.direction == PolicyType::Ingress)
}

/// Whether the rule names all external addresses of a family.
fn names_world(side: &CiliumSide<'_>, ip: Ip) -> bool {
    let mut entities = side.entities.unwrap_or_default().iter();
    let mut blocks = side.blocks().filter_map(|block| block.ranges());
    !side.names_peers()
        || entities.any(|of| matches!(of, CiliumEntity::All | CiliumEntity::World))
        || blocks
            .any(|(all, holes)| all.prefix() == 0 && Ip::of(all.ip()) == ip && holes.is_empty())
}

/// Whether the rule names all external addresses of each family that it mentions.
fn needs_no_address(side: &CiliumSide<'_>) -> bool {
    let mut blocks = side.blocks().filter_map(|block| block.ranges());
    Ip::BOTH.into_iter().any(|ip| names_world(side, ip))
        && blocks.all(|(range, _)| names_world(side, Ip::of(range.ip())))
}

/// The rules that deny them. They must precede those that accept this node's pods, among which its SNAT address lies.
pub(super) fn denials(host: &Host<'_>, rules: &[&CiliumRule]) -> Vec<Rule> {
    let mesh = || Rule::new().iif(host.pod_devices);
    let here = host.pods.iter().map(|pods| pods.network());
    let here = here.map(|first| (Ip::of(first), mesh().address(Source, first)));
    let elsewhere = Ip::BOTH.map(|ip| (ip, mesh().in_set(Source, ip, HEALTH)));
    let mut denied = Vec::new();
    for (ip, clients) in here.chain(elsewhere) {
        for (protocol, ports) in &host.own_traffic.served {
            let clients = clients.clone().ports(&[*protocol], Destination, ports);
            let sides = rules.iter().flat_map(|rule| ingress_denials(rule));
            for side in sides.filter(|side| names_world(side, ip)) {
                let matches = with_ports(&clients, &side).into_iter();
                denied.extend(matches.flat_map(|of| host.mode.deny(of, Rule::drop)));
            }
        }
    }
    denied
}

impl PolicyRecords {
    /// The host policies of a node with a deny rule for this port that such clients escape.
    #[must_use]
    pub fn denials_lost_by_snat(
        &self,
        cluster: &str,
        node: &str,
        protocol: u8,
        port: u16,
    ) -> BTreeSet<PolicyRef> {
        let protocol = match protocol {
            _ if protocol == Tcp as u8 => PolicyProtocol::Tcp,
            _ if protocol == Udp as u8 => PolicyProtocol::Udp,
            _ => return BTreeSet::new(),
        };
        let is_lost =
            |side: CiliumSide<'_>| has_port(&side, protocol, port) && !needs_no_address(&side);
        let rules = self.selecting_node(cluster, node);
        let found = rules.filter(|(_, rule)| ingress_denials(rule).any(is_lost));
        found.map(|(name, _)| PolicyRef::of_cilium(name)).collect()
    }
}

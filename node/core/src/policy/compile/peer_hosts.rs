//! Makes the denials of an address hold for a host that a peer exports, although its clients connect to a port of that peer's nodes.
//!
//! Permissions do not carry over, because only the peer says which host is behind that port.

use std::net::IpAddr;

use clustermesh_api::manifest::ClusterPolicyAction;
use clustermesh_ebpf_abi::{IDENTITY_REMOTE_NODE, of_peer};

use super::Rule;
use super::cluster_ips::is_denied;
use super::tiers::Ranked;
use crate::policy::PolicyRecords;

/// A port of a host that a peer exports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerHost {
    /// The host's address.
    pub address: IpAddr,
    /// IP protocol number.
    pub protocol: u8,
    /// The port's number at the host.
    pub port: u16,
    /// Its number at each node of the peer.
    pub router_port: u16,
}

/// Returns the denials of the nodes' ports, each with the place in `ranked` of the rule from which it follows.
pub(super) fn denials(records: &PolicyRecords, ranked: &[Ranked<'_>]) -> Vec<(usize, Rule)> {
    let mut found = Vec::new();
    for host in records.names.peer_hosts() {
        let mut meant = Vec::from_iter(ranked.iter().copied().enumerate());
        meant.retain(|(_, of)| of.rule.means(host.address, host.protocol, host.port));
        if !is_denied(&meant) {
            continue;
        }
        for (place, of) in meant {
            if of.action == ClusterPolicyAction::Deny {
                // Every node forwards the port, so the rule names them by their identity.
                let rule = Rule {
                    is_deny: true,
                    others: vec![of_peer(IDENTITY_REMOTE_NODE)],
                    ..of.rule.without_peers()
                };
                found.push((place, rule.at_port(host.protocol, host.router_port)));
            }
        }
    }
    found
}

//! Makes the denials of an address hold for a host that a peer exports, although its clients connect to a port of that peer's nodes.
//!
//! Permissions do not carry over, because only the peer says which host is behind that port.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_api::manifest::ClusterPolicyAction;
use clustermesh_ebpf_abi::{IDENTITY_REMOTE_NODE, of_peer};
use ipnetwork::IpNetwork;

use super::Rule;
use super::cluster_ips::is_denied;
use super::tiers::Ranked;
use crate::policy::PolicyRecords;

/// A port of a host that a peer exports.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerHost {
    /// The host's address.
    pub address: IpAddr,
    /// IP protocol number.
    pub protocol: u8,
    /// The port's number at the host.
    pub port: u16,
    /// Its number at each node of the peer.
    pub router_port: u16,
    /// The ranges in which those nodes have their router addresses.
    pub ranges: Arc<[IpNetwork]>,
}

/// Returns the denials of the nodes' ports, each with the place in `ranked` of the rule from which it follows.
pub(super) fn denials(records: &PolicyRecords, ranked: &[Ranked<'_>]) -> Vec<(usize, Rule)> {
    let judged = records.names.peer_hosts().iter().map(|host| {
        let mut meant = Vec::from_iter(ranked.iter().copied().enumerate());
        meant.retain(|(_, of)| of.rule.means(host.address, host.protocol, host.port));
        (host, meant)
    });
    let (denied, others): (Vec<_>, Vec<_>) = judged.partition(|(_, meant)| is_denied(meant));
    let port_of = |host: &PeerHost| (host.protocol, host.router_port);
    let needed = BTreeSet::from_iter(others.iter().map(|(host, _)| port_of(host)));
    let mut found = Vec::new();
    for (host, meant) in denied {
        // Every node forwards the port, but the nodes of all peers have one identity. Peers that export the same Service
        // usually choose the same port, and then only addresses tell them apart.
        let is_shared = needed.contains(&port_of(host)) && !host.ranges.is_empty();
        for (place, of) in meant {
            if of.action == ClusterPolicyAction::Deny {
                let mut rule = of.rule.without_peers();
                rule.is_deny = true;
                if is_shared {
                    rule.blocks = Vec::from_iter(host.ranges.iter().map(|of| (*of, Vec::new())));
                } else {
                    rule.others = vec![of_peer(IDENTITY_REMOTE_NODE)];
                }
                found.push((place, rule.at_port(host.protocol, host.router_port)));
            }
        }
    }
    found
}

//! The addresses from which peers may use a port of an exported host.
//!
//! The DNAT sees only addresses. So a peer is listed by its ranges if all its members may pass, and otherwise member by member.
//! A pod of which this node has no record yet then stays out.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use clustermesh_ebpf_abi::{IDENTITY_REMOTE_NODE, of_peer};
use ipnetwork::IpNetwork;

use crate::policy::HostGuard;

/// Addresses and ranges.
pub type Senders = BTreeSet<IpNetwork>;

/// The members of another cluster.
#[derive(Clone, Debug, Default)]
pub struct Peer {
    /// The identities of its workloads, with the anonymous one.
    pub identities: Vec<u32>,
    /// The addresses from which its nodes send.
    pub nodes: Vec<IpAddr>,
    /// The pod CIDRs of its nodes and VMs.
    pub pod_cidrs: Vec<IpNetwork>,
    /// Networks in which its pods have addresses. Other clusters may share them.
    pub pod_networks: BTreeSet<IpNetwork>,
}

/// The senders that may use one port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Admission {
    /// Those that are known without the addresses of pods.
    pub senders: Senders,
    /// The identities whose pods may pass. Their addresses must still be judged.
    pub identities: BTreeSet<u32>,
}

/// `guard` is `None` if no policy restricts the port.
pub(crate) fn admit(
    peers: &BTreeMap<&str, Peer>,
    hidden_from: &[String],
    guard: Option<HostGuard<'_>>,
) -> Admission {
    let node = of_peer(IDENTITY_REMOTE_NODE);
    let by_address = guard.is_some_and(|guard| guard.names_addresses());
    let admits = |identity, address| guard.is_none_or(|guard| guard.admits(identity, address));
    let may_pass = |identity: &u32| by_address || admits(*identity, Ipv4Addr::UNSPECIFIED.into());
    let is_hidden = |name: &str| hidden_from.iter().any(|hidden| hidden == name);
    let (whole, partial): (Vec<_>, Vec<_>) = peers.iter().partition(|(name, peer)| {
        !is_hidden(name) && !by_address && peer.identities.iter().chain([&node]).all(may_pass)
    });
    let is_shared = |network: &IpNetwork| {
        let mut others = partial.iter().flat_map(|(_, peer)| &peer.pod_networks);
        others.any(|other| other.contains(network.ip()) || network.contains(other.ip()))
    };
    let mut admission = Admission::default();
    for (name, peer) in peers.iter().filter(|(name, _)| !is_hidden(name)) {
        let nodes = peer.nodes.iter().copied().filter(|ip| admits(node, *ip));
        admission.senders.extend(nodes.map(IpNetwork::from));
        if whole.iter().any(|(other, _)| *other == name) && !peer.pod_networks.iter().any(is_shared)
        {
            admission
                .senders
                .extend(peer.pod_cidrs.iter().chain(&peer.pod_networks));
        } else {
            admission
                .identities
                .extend(peer.identities.iter().copied().filter(may_pass));
        }
    }
    admission
}

/// Whether one of the ranges has the address.
#[must_use]
pub fn has(senders: &Senders, address: IpAddr) -> bool {
    let around = (0..=128).map_while(|prefix| {
        let first = IpNetwork::new(address, prefix).ok()?.network();
        IpNetwork::new(first, prefix).ok()
    });
    around.into_iter().any(|range| senders.contains(&range))
}

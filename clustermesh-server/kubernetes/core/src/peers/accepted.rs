//! Decides which pod ranges of a peer `connect` accepts with their real addresses.
//!
//! The server checks them against more, such as the nodes' subnets and VMs. Leaving out the known collisions here makes its choice the same after the loss of its store.

use std::collections::BTreeMap;

use ipnetwork::IpNetwork;

use super::{Facts, Peer, host};

/// The operator's wish for the addresses of a peer's pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodAddresses {
    /// Real ones, where they are free.
    Real,
    /// Mapped ones.
    Mapped,
}

/// Whether one of the `accepted` ranges contains all of `range`.
#[must_use]
pub fn covers(accepted: &[IpNetwork], range: IpNetwork) -> bool {
    accepted
        .iter()
        .any(|cidr| cidr.prefix() <= range.prefix() && cidr.contains(range.network()))
}

/// Returns the accepted ranges of `new`. `known` is its present entry, whose ranges change only with a `wish`.
#[must_use]
pub fn choose(
    own: &Facts,
    service_cidrs: &[IpNetwork],
    others: &BTreeMap<String, Peer>,
    new: &Facts,
    known: Option<&Peer>,
    wish: Option<PodAddresses>,
) -> Option<Vec<IpNetwork>> {
    let before = known.and_then(|peer| peer.accepted_pod_cidrs.clone());
    let decided: &[IpNetwork] = match (wish, known) {
        (Some(PodAddresses::Mapped), _) => return Some(Vec::new()),
        (Some(PodAddresses::Real), _) | (None, None) => &[],
        (None, Some(_)) if before.as_ref().is_none_or(Vec::is_empty) => return before,
        (None, Some(peer)) => &peer.pod_cidrs,
    };
    let before = before.unwrap_or_default();
    let mut used = used(own, others, new);
    used.extend(service_cidrs);
    let is_free = |range: IpNetwork| {
        !used
            .iter()
            .any(|cidr| cidr.contains(range.network()) || range.contains(cidr.network()))
    };
    let mut ranges = new.pod_cidrs.clone();
    ranges.retain(|range| {
        range.is_ipv4()
            && (covers(&before, *range) || (!decided.contains(range) && is_free(*range)))
    });
    Some(ranges)
}

/// Our pods and nodes, the servers that we dial, and the pods of other peers that are known to have real addresses.
fn used(own: &Facts, others: &BTreeMap<String, Peer>, new: &Facts) -> Vec<IpNetwork> {
    let mut used = own.pod_cidrs.clone();
    used.extend(own.nodes.iter().copied().map(IpNetwork::from));
    for (_, peer) in others.iter().filter(|(name, _)| **name != new.name) {
        let accepted = peer.accepted_pod_cidrs.as_deref().unwrap_or_default();
        used.extend(
            peer.pod_cidrs
                .iter()
                .filter(|range| !peer.allow_overlap || covers(accepted, **range)),
        );
        used.extend(
            peer.endpoints
                .iter()
                .filter_map(|url| host(url))
                .map(IpNetwork::from),
        );
    }
    used
}

#[cfg(test)]
mod tests {
    use super::PodAddresses::{Mapped, Real};
    use super::*;

    fn ranges(octets: &[u8]) -> Vec<IpNetwork> {
        octets
            .iter()
            .map(|octet| format!("10.{octet}.0.0/16").parse().unwrap())
            .collect()
    }

    fn facts(octets: &[u8]) -> Facts {
        Facts {
            pod_cidrs: ranges(octets),
            ..Facts::default()
        }
    }

    #[test]
    fn a_new_connection_accepts_the_free_ranges() {
        let own = Facts {
            nodes: vec!["10.2.0.9".parse().unwrap()],
            ..facts(&[1])
        };
        let hub = Peer {
            pod_cidrs: ranges(&[3, 4]),
            allow_overlap: true,
            accepted_pod_cidrs: Some(ranges(&[3])),
            endpoints: vec!["https://10.5.0.1:443".to_owned()],
            ..Peer::default()
        };
        let routed = Peer {
            pod_cidrs: ranges(&[6]),
            ..Peer::default()
        };
        let others = BTreeMap::from([("hub".to_owned(), hub), ("routed".to_owned(), routed)]);
        let new = facts(&[1, 2, 3, 4, 5, 6, 7, 8]);
        assert_eq!(
            choose(&own, &ranges(&[8]), &others, &new, None, None),
            Some(ranges(&[4, 7]))
        );
    }

    #[test]
    fn known_ranges_change_only_on_request() {
        let list = |octets: &[u8]| Some(ranges(octets));
        for (before, wish, expected) in [
            (None, None, None),
            (list(&[]), None, list(&[])),
            (list(&[2]), None, list(&[2, 4])),
            (None, Some(Real), list(&[2, 3, 4])),
            (list(&[2]), Some(Mapped), list(&[])),
        ] {
            let known = Peer {
                pod_cidrs: ranges(&[2, 3]),
                accepted_pod_cidrs: before,
                ..Peer::default()
            };
            let chosen = choose(
                &facts(&[1]),
                &[],
                &BTreeMap::new(),
                &facts(&[2, 3, 4]),
                Some(&known),
                wish,
            );
            assert_eq!(chosen, expected);
        }
    }
}

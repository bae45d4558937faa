//! The addresses and the id under which a cluster knows a peer whose own ones are taken.
//!
//! The reader chooses them, because only it knows its network and its other peers. It publishes its choice as [`Aliases`], and rewrites
//! its copy of the peer's records. Each node translates only its own addresses, and only their prefix, so it keeps no state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;

use ipnetwork::{IpNetwork, Ipv4Network};
use serde::{Deserialize, Serialize};

/// First octets of the default pool of mapped ranges. No network routes 240.0.0.0/4, so they take no address away.
pub const POOL_OCTETS: Range<u8> = 244..248;
/// That pool.
pub const POOL_DEFAULT: Ipv4Network =
    Ipv4Network::new_checked(Ipv4Addr::new(POOL_OCTETS.start, 0, 0, 0), 6).unwrap();
/// The number of tunnel addresses, which follow the pool and end before 255.0.0.0. It is odd, so that aligned subnets do not coincide.
const TUNNEL_ADDRESSES: u32 = 117_000_001;
/// For nodes whose [derived](tunnel_address) tunnel address is taken. No derived one lies here.
pub const SPARE_TUNNEL_ADDRESSES: Ipv4Network =
    Ipv4Network::new_checked(Ipv4Addr::new(254, 252, 0, 0), 14).unwrap();
const _: () = assert!((POOL_OCTETS.end as u32) << 24 <= 0xfefc_0000 - TUNNEL_ADDRESSES);
/// The spare tunnel addresses that the nodes of one peer can have.
pub const SPARES_PER_PEER_MAX: usize = 4_096;

/// Largest cluster id that has a [fixed range](StandIns::fixed).
const FIXED_ID_MAX: u8 = 63;
const FIXED_BITS: u8 = 16;
/// The prefix length of the smallest IPv4 pod CIDR that a node can have.
const POD_RANGE_BITS_MAX: u8 = 29;

/// Why an accepted range can cover no pod range of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AcceptedRangeError {
    /// It is not IPv4.
    #[error("{0} has no effect, because IPv6 pods always keep their addresses: remove it")]
    Ipv6(IpNetwork),
    /// It is smaller than any node's pod CIDR.
    #[error(
        "{0} is too small to cover a pod range: name the peer's whole range, such as 10.2.0.0/16"
    )]
    TooSmall(IpNetwork),
    /// The peer may have no pods there.
    #[error("{0} lies outside the peer's pod CIDRs: name one of those")]
    Outside(IpNetwork),
}

/// Checks the ranges in which a peer's pods keep their addresses. `pod_cidrs` confine the peer, unless there are none.
///
/// # Errors
/// The first range that can have no effect.
pub fn check_accepted(
    accepted: &[IpNetwork],
    pod_cidrs: &[IpNetwork],
) -> Result<(), AcceptedRangeError> {
    for &range in accepted {
        let overlaps =
            |cidr: &IpNetwork| cidr.contains(range.network()) || range.contains(cidr.network());
        if range.is_ipv6() {
            return Err(AcceptedRangeError::Ipv6(range));
        }
        if range.prefix() > POD_RANGE_BITS_MAX {
            return Err(AcceptedRangeError::TooSmall(range));
        }
        if !pod_cidrs.is_empty() && !pod_cidrs.iter().any(overlaps) {
            return Err(AcceptedRangeError::Outside(range));
        }
    }
    Ok(())
}

/// Why a cluster has no [fixed range](StandIns::fixed).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "it publishes no pod ranges yet. The fixed mapping takes only ids up to {FIXED_ID_MAX}, and one IPv4 pod range within a /{FIXED_BITS} outside 100.64.0.0/10: start its servers with this release"
)]
pub struct StandInError;

/// A cluster's pod ranges, each with the range of the same size under which another cluster knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StandIns(pub BTreeMap<Ipv4Network, Ipv4Network>);

/// The nodes of a cluster that another cluster knows by [spare tunnel addresses](SPARE_TUNNEL_ADDRESSES), by their real addresses.
pub type Spares = BTreeMap<Ipv4Addr, Ipv4Addr>;

/// The choices that a cluster has given up. Connections and policies may still name them, so new peers get them last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Retired {
    /// Cluster ids, oldest first.
    pub ids: Vec<u32>,
    /// Mapped ranges, oldest first.
    pub ranges: Vec<Ipv4Network>,
    /// The place of the next spare tunnel address in their range. They are given out in a circle.
    pub next_spare: u32,
}

/// A cluster's choice for one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Aliases {
    /// The id that the peer has for itself.
    pub real_id: u32,
    /// Its id here, and in its identities.
    pub id: u32,
    /// Its IPv4 pod ranges. One that was free maps to itself.
    pub ranges: StandIns,
    /// Its ranges of which `ranges` has only the blocks with nodes.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub in_blocks: BTreeSet<Ipv4Network>,
    /// Its nodes whose derived tunnel address was taken here. Their agents read this.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub spares: Spares,
    /// The ranges that the operator had accepted. A range moves when that changes, but not when a collision ends.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub accepted: BTreeSet<Ipv4Network>,
    /// No node had registered yet, so the next choice compares `accepted` with the nodes' networks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unchecked: bool,
}

/// In the copy of a node's record: how the reader's nodes translate packets to and from it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeMapping {
    /// The reader's pod ranges as that node knows them.
    pub reader: StandIns,
    /// Both ends know each other by their [`tunnel_address`].
    pub tunnel_addresses: bool,
    /// Its packets carry identities of another cluster id than the copy's.
    pub renumbered: bool,
}

impl StandIns {
    /// Maps the /16 around `pod_cidrs` to 100.(64 + `peer_id`).0.0/16. Connections that were stored before 0.2.0 keep this mapping.
    ///
    /// # Errors
    /// An id or the ranges do not fit that scheme.
    pub fn fixed(
        pod_cidrs: impl IntoIterator<Item = IpNetwork>,
        own_id: u32,
        peer_id: u32,
    ) -> Result<Self, StandInError> {
        let octet = |id| u8::try_from(id).ok().filter(|id| *id <= FIXED_ID_MAX);
        let id = octet(own_id).and(octet(peer_id)).ok_or(StandInError)?;
        let range = |first, second| {
            Ipv4Network::new_checked(Ipv4Addr::new(first, second, 0, 0), FIXED_BITS)
                .ok_or(StandInError)
        };
        let mut ranges = BTreeMap::new();
        for cidr in pod_cidrs {
            let IpNetwork::V4(cidr) = cidr else { continue };
            let [first, second, ..] = cidr.network().octets();
            if cidr.prefix() < FIXED_BITS || matches!((first, second), (100, 64..128)) {
                return Err(StandInError);
            }
            ranges.insert(range(first, second)?, range(100, 64 + id)?);
        }
        (ranges.len() == 1)
            .then_some(Self(ranges))
            .ok_or(StandInError)
    }

    /// Only the ranges that have other addresses.
    #[must_use]
    pub fn changed(&self) -> Self {
        let mut ranges = self.0.clone();
        ranges.retain(|real, mapped| real != mapped);
        Self(ranges)
    }

    /// The mapped address. One outside the ranges stays as it is.
    #[must_use]
    pub fn address(&self, address: IpAddr) -> IpAddr {
        self.network(address.into()).ip()
    }

    /// As [`Self::address`], for a part of a range.
    #[must_use]
    pub fn network(&self, cidr: IpNetwork) -> IpNetwork {
        let found = self
            .0
            .iter()
            .find_map(|(real, mapped)| moved(cidr, *real, *mapped));
        found.unwrap_or(cidr)
    }

    /// The reverse of [`Self::network`].
    #[must_use]
    pub fn real(&self, cidr: IpNetwork) -> IpNetwork {
        let found = self
            .0
            .iter()
            .find_map(|(real, mapped)| moved(cidr, *mapped, *real));
        found.unwrap_or(cidr)
    }
}

fn moved(cidr: IpNetwork, from: Ipv4Network, to: Ipv4Network) -> Option<IpNetwork> {
    let IpNetwork::V4(cidr) = cidr else {
        return None;
    };
    if from.prefix() != to.prefix() || cidr.prefix() < from.prefix() || !from.contains(cidr.ip()) {
        return None;
    }
    IpNetwork::new(
        (to.network() | (cidr.ip() & !to.mask())).into(),
        cidr.prefix(),
    )
    .ok()
}

/// The address of a node inside WireGuard, towards peers in other networks. Both clusters derive it, so it must never change.
///
/// It shifts all nodes of a cluster by one offset, so those of one private network never collide. Two clusters collide only if their
/// shifted subnets meet, which two /16 do once in 900 pairs of names. The later node then gets one of the [`Spares`].
/// The tunnel address of a VM stays as it is.
#[must_use]
pub fn tunnel_address(cluster: &str, address: Ipv4Addr) -> Ipv4Addr {
    if address.octets()[0] >= 240 {
        return address;
    }
    // FNV-1a
    let step = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
    let hash = cluster.bytes().fold(0x811c_9dc5, step);
    // Names that differ only in their last letter need this further mixing.
    let offset = (hash ^ (hash >> 15)).wrapping_mul(0x85eb_ca6b) % TUNNEL_ADDRESSES;
    let place = (address.to_bits() % TUNNEL_ADDRESSES + offset) % TUNNEL_ADDRESSES;
    Ipv4Addr::from_bits((u32::from(POOL_OCTETS.end) << 24) + place)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fixed(cidrs: &[&str], own_id: u32, peer_id: u32) -> Result<StandIns, StandInError> {
        StandIns::fixed(
            cidrs.iter().map(|cidr| cidr.parse().unwrap()),
            own_id,
            peer_id,
        )
    }

    #[test]
    fn only_the_prefix_of_a_mapped_range_changes() {
        let json = r#"{"10.16.0.0/12":"244.32.0.0/12","10.1.4.0/22":"244.0.8.0/22","10.9.0.0/16":"244.9.0.0/24"}"#;
        let all: StandIns = serde_json::from_str(json).unwrap();
        for (real, expected) in [
            ("10.31.5.7/32", "244.47.5.7/32"),
            ("10.1.5.0/24", "244.0.9.0/24"),
            ("10.1.8.0/24", "10.1.8.0/24"),
            ("10.0.0.0/8", "10.0.0.0/8"),
            ("10.9.0.1/32", "10.9.0.1/32"),
            ("fd01::/64", "fd01::/64"),
        ] {
            let found = all.network(real.parse().unwrap());
            assert_eq!(found.to_string(), expected);
            assert_eq!(all.real(found).to_string(), real);
        }
    }

    #[test]
    fn fixed_ranges_are_those_of_earlier_releases() {
        for (cidrs, own_id, peer_id) in [
            (&["10.1.0.0/16"][..], 64, 2),
            (&["10.1.0.0/16"], 1, 200),
            (&["10.0.0.0/8"], 1, 2),
            (&["10.1.0.0/17", "10.2.0.0/17"], 1, 2),
            (&["fd01::/48"], 1, 2),
            (&["100.66.0.0/16"], 1, 2),
        ] {
            assert_eq!(
                fixed(cidrs, own_id, peer_id),
                Err(StandInError),
                "{cidrs:?}"
            );
        }
        let all = fixed(&["10.1.0.0/17", "10.1.128.0/17", "fd01::/48"], 63, 2).unwrap();
        assert_eq!(all.address([10, 1, 5, 7].into()).to_string(), "100.66.5.7");
    }

    #[test]
    fn tunnel_addresses_are_stable_and_differ_between_clusters_of_one_template() {
        let address = tunnel_address("east", Ipv4Addr::new(10, 0, 0, 1));
        assert_eq!(address.to_string(), "250.226.48.87");
        assert_eq!(tunnel_address("east", address), address);
        let mut seen = std::collections::BTreeSet::new();
        for cluster in 0..50 {
            for host in 0..=255 {
                let address = tunnel_address(&format!("c{cluster}"), Ipv4Addr::new(10, 0, 0, host));
                assert!(seen.insert(address) && (248..255).contains(&address.octets()[0]));
            }
        }
    }
}

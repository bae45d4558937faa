//! Stand-in addresses: a cluster knows the pods of a peer that has the same pod range by addresses that nobody else has.
//!
//! Cluster N has the stand-ins 100.(64 + N).0.0/16. Only the first half of an address differs, so nothing has to be
//! remembered. Each node changes the addresses of its own pods, in packets that leave and in those that arrive.

use std::net::{IpAddr, Ipv4Addr};

use ipnetwork::{IpNetwork, Ipv4Network};

/// Largest cluster id that has stand-ins.
pub const STAND_IN_CLUSTER_ID_MAX: u32 = 63;

/// Bits of an address that are the same for all pods of a cluster with stand-ins.
const SHARED_BITS: u8 = 16;
/// The first half of 100.64.0.0/10. The cluster's id is added.
const POOL: u32 = (100 << 8) | 64;

/// Why a cluster cannot have stand-ins.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StandInError {
    /// There is no range for this id.
    #[error(
        "cluster id {0} has no mapped addresses: clusters whose pod ranges overlap need ids up to {STAND_IN_CLUSTER_ID_MAX}"
    )]
    ClusterId(u32),
    /// Two pods could have one stand-in.
    #[error(
        "the IPv4 pod range is not within one /{SHARED_BITS}: the mapped addresses of a cluster are a range of that size"
    )]
    PodRange,
    /// The cluster's own pods have such addresses.
    #[error("pod range {0} is within 100.64.0.0/10, from which pods get mapped addresses")]
    InPool(Ipv4Network),
}

/// The stand-ins of one peer's pods, as this cluster uses them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StandIns {
    /// First half of the addresses that pods of both clusters have.
    shared: u32,
    /// First half of the peer's stand-ins.
    instead: u32,
}

impl StandIns {
    /// The stand-ins of the peer `peer_id` in the cluster `own_id`, whose pods have `pod_cidrs`.
    ///
    /// # Errors
    /// One of the two clusters cannot have stand-ins.
    pub fn new(
        pod_cidrs: impl IntoIterator<Item = IpNetwork>,
        own_id: u32,
        peer_id: u32,
    ) -> Result<Self, StandInError> {
        first_half_of(own_id)?;
        let instead = first_half_of(peer_id)?;
        let mut shared = None;
        for cidr in pod_cidrs {
            let IpNetwork::V4(cidr) = cidr else { continue };
            let half = first_half(cidr.network());
            if cidr.prefix() < SHARED_BITS || shared.is_some_and(|known| known != half) {
                return Err(StandInError::PodRange);
            }
            if (POOL..=POOL + STAND_IN_CLUSTER_ID_MAX).contains(&half) {
                return Err(StandInError::InPool(cidr));
            }
            shared = Some(half);
        }
        let shared = shared.ok_or(StandInError::PodRange)?;
        Ok(Self { shared, instead })
    }

    /// The stand-in of a peer's address. Addresses that no pod of this cluster could have stay as they are.
    #[must_use]
    pub fn address(self, address: IpAddr) -> IpAddr {
        match address {
            IpAddr::V4(v4) if first_half(v4) == self.shared => IpAddr::V4(Ipv4Addr::from_bits(
                (self.instead << 16) | (v4.to_bits() & 0xffff),
            )),
            _ => address,
        }
    }

    /// As [`Self::address`], for all addresses of a range.
    #[must_use]
    pub fn network(self, cidr: IpNetwork) -> IpNetwork {
        if cidr.prefix() < SHARED_BITS {
            return cidr;
        }
        IpNetwork::new(self.address(cidr.ip()), cidr.prefix()).unwrap_or(cidr)
    }

    /// The reverse of [`Self::network`].
    #[must_use]
    pub fn real(self, cidr: IpNetwork) -> IpNetwork {
        let reversed = Self {
            shared: self.instead,
            instead: self.shared,
        };
        reversed.network(cidr)
    }
}

fn first_half(address: Ipv4Addr) -> u32 {
    address.to_bits() >> 16
}

fn first_half_of(cluster_id: u32) -> Result<u32, StandInError> {
    if cluster_id > STAND_IN_CLUSTER_ID_MAX {
        return Err(StandInError::ClusterId(cluster_id));
    }
    Ok(POOL + cluster_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(cidrs: &[&str], own_id: u32, peer_id: u32) -> Result<StandIns, StandInError> {
        let cidrs: Vec<IpNetwork> = cidrs.iter().map(|cidr| cidr.parse().unwrap()).collect();
        StandIns::new(cidrs, own_id, peer_id)
    }

    #[test]
    fn only_addresses_that_own_pods_could_have_get_stand_ins() {
        let all = of(&["10.1.0.0/16", "fd01::/48"], 1, 2).unwrap();
        for (real, expected) in [
            ("10.1.5.7", "100.66.5.7"),
            ("10.2.5.7", "10.2.5.7"),
            ("100.66.5.7", "100.66.5.7"),
            ("fd01::7", "fd01::7"),
        ] {
            let found = all.address(real.parse().unwrap());
            assert_eq!(found.to_string(), expected, "{real}");
        }
        for (real, expected) in [
            ("10.1.5.0/24", "100.66.5.0/24"),
            ("10.0.0.0/8", "10.0.0.0/8"),
            ("fd01::/64", "fd01::/64"),
        ] {
            let found = all.network(real.parse().unwrap());
            assert_eq!(found.to_string(), expected, "{real}");
        }
    }

    #[test]
    fn clusters_that_cannot_have_stand_ins_are_refused() {
        for (cidrs, own_id, peer_id, expected) in [
            (&["10.1.0.0/16"][..], 64, 2, StandInError::ClusterId(64)),
            (&["10.1.0.0/16"], 1, 200, StandInError::ClusterId(200)),
            (&["10.0.0.0/8"], 1, 2, StandInError::PodRange),
            (
                &["10.1.0.0/17", "10.2.0.0/17"],
                1,
                2,
                StandInError::PodRange,
            ),
            (&["fd01::/48"], 1, 2, StandInError::PodRange),
            (
                &["100.66.0.0/16"],
                1,
                2,
                StandInError::InPool("100.66.0.0/16".parse().unwrap()),
            ),
        ] {
            assert_eq!(of(cidrs, own_id, peer_id), Err(expected), "{cidrs:?}");
        }
        assert!(of(&["10.1.0.0/17", "10.1.128.0/17"], 63, 1).is_ok());
    }
}

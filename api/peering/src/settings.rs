//! Settings that the operator chose for this cluster: name, id and address ranges.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use clustermesh_api::IdentitySplit;
use clustermesh_api::validate::{ClusterError, check_cluster};
use clustermesh_keyspace::address::{Family, bounds, canonical, covers, family_bits, overlaps};
use clustermesh_rpc::v1::Hello;
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

/// Smallest host part of a node's block, bits. Smaller ones have no room for pods beside the network, router and health
/// addresses.
const MIN_NODE_HOST_BITS: u8 = 3;
/// Address ranges of each use and family that a cluster may have.
pub const MAX_CIDRS_PER_CLUSTER: usize = 64;

/// This cluster's settings, checked. VMs get them in a [record](crate::access), so the fields keep their names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterSettings {
    /// Cluster name.
    pub name: String,
    /// Cluster id within `split`.
    pub id: u32,
    /// How identities are divided among clusters.
    pub split: IdentitySplit,
    /// Ranges from which nodes get their pod CIDRs.
    pub pod_cidrs: Vec<IpNetwork>,
    /// Networks from which another CNI plugin gives pods single addresses. Nodes and other hosts have addresses there too.
    pub pod_networks: Vec<IpNetwork>,
    /// Prefix length of a node's IPv4 pod CIDR, bits.
    pub node_mask_v4: u8,
    /// Prefix length of a node's IPv6 pod CIDR, bits.
    pub node_mask_v6: u8,
    /// Ranges from which Services get their virtual addresses.
    pub service_cidrs: Vec<IpNetwork>,
    /// Networks of machines that joined by a token. An address from there counts also if the server sees them under another one.
    pub machine_networks: Vec<IpNetwork>,
    /// Peers whose pods may have the addresses of ours, as the operator says.
    pub overlapping_peers: BTreeSet<String>,
    /// Peers with `relay`. Their nodes are in another network.
    pub relayed_peers: BTreeSet<String>,
    /// The operator's pool for the mapped pod ranges of peers.
    pub mapped_pool: Option<ipnetwork::Ipv4Network>,
    /// Ranges of the hosts without an agent that global Services may export.
    pub exportable_ranges: Vec<IpNetwork>,
    /// Selectors in the rules of policies mean only this cluster, unless they name one.
    pub policy_default_local_cluster: bool,
    /// The ranges to which the operator confines a peer, by the peer's name.
    pub peer_ranges: BTreeMap<String, AgreedRanges>,
    /// The peers that the roster puts into this cluster's group, or into a linked one.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ties: BTreeMap<String, Tie>,
}

/// The meaning of a peer's group for this cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Tie {
    /// It is in our group. Its evacuation orders count only for that group.
    Group,
    /// It is in our group, and keeps the permissions of its `[[peers]]` entry.
    Adopted,
    /// It is in a linked group, and backs only the Services for which a ServiceImportPolicy names it.
    Linked,
}

impl Tie {
    /// Whether the groups let a peer with the tie `teller` evacuate another peer, which has the tie `evacuated`.
    #[must_use]
    pub fn lets_evacuate(teller: Option<Self>, evacuated: Option<Self>) -> bool {
        teller != Some(Self::Group) || matches!(evacuated, Some(Self::Group | Self::Adopted))
    }
}

/// The addresses that a peer may announce. In place of an empty list, its [pins](crate::pins) apply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AgreedRanges {
    /// Ranges of its nodes' pod CIDRs.
    pub pod_cidrs: Vec<IpNetwork>,
    /// Ranges of its nodes' own addresses.
    pub node_cidrs: Vec<IpNetwork>,
    /// Ranges of its nodes' addresses besides the pinned ones.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub accepted_node_cidrs: Vec<IpNetwork>,
    /// If set, its IPv4 pods may keep their real addresses only within these ranges. So an empty list accepts none.
    pub accepted_pod_cidrs: Option<Vec<IpNetwork>>,
}

impl AgreedRanges {
    /// Whether pods in `range` may keep their real addresses; `None` if the operator has not said. IPv6 is never mapped.
    #[must_use]
    pub fn accepts(&self, range: IpNetwork) -> Option<bool> {
        let accepted = self.accepted_pod_cidrs.as_ref()?;
        Some(range.is_ipv6() || accepted.iter().any(|cidr| covers(*cidr, range)))
    }
}

/// Settings that contradict each other.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// The name or id is not valid in a mesh.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// Two ranges share addresses.
    #[error("{0} and {1} overlap: pod and service CIDRs of a cluster must be apart")]
    Overlap(IpNetwork, IpNetwork),
    /// A pod CIDR cannot hold one node block.
    #[error(
        "pod CIDR {cidr} cannot hold node blocks of /{mask}: choose a mask of {shortest} to {longest}"
    )]
    NodeMask {
        /// The range.
        cidr: IpNetwork,
        /// The mask set for its family, bits.
        mask: u8,
        /// Shortest mask that fits, bits.
        shortest: u8,
        /// Longest mask that leaves room for pods, bits.
        longest: u8,
    },
    /// Too many ranges.
    #[error("{0} CIDRs are set, at most {MAX_CIDRS_PER_CLUSTER} are taken")]
    TooMany(usize),
}

impl ClusterSettings {
    /// The peers whose Services merge with ours unasked: all but those of linked groups.
    pub fn group(&self) -> impl Iterator<Item = &str> {
        let peers = self.peer_ranges.keys().map(String::as_str);
        peers.filter(|peer| self.tie(peer) != Some(Tie::Linked))
    }

    /// `None` for a peer that only `[[peers]]` connects.
    #[must_use]
    pub fn tie(&self, peer: &str) -> Option<Tie> {
        self.ties.get(peer).copied()
    }

    /// Checks that the parts fit together, and spells each CIDR without host bits.
    ///
    /// # Errors
    /// A bad name or id, overlapping ranges, or a node mask that does not fit its pod CIDR.
    pub fn checked(mut self) -> Result<Self, SettingsError> {
        check_cluster(&self.name, self.id, self.split)?;
        let total = self.pod_cidrs.len() + self.service_cidrs.len() + self.pod_networks.len();
        if total > MAX_CIDRS_PER_CLUSTER {
            return Err(SettingsError::TooMany(total));
        }
        for cidr in self
            .pod_cidrs
            .iter_mut()
            .chain(&mut self.service_cidrs)
            .chain(&mut self.pod_networks)
        {
            *cidr = canonical(*cidr);
        }
        let all: Vec<_> = self
            .pod_cidrs
            .iter()
            .chain(&self.service_cidrs)
            .chain(&self.pod_networks)
            .copied()
            .collect();
        for (index, a) in all.iter().enumerate() {
            if let Some(b) = all.iter().skip(index + 1).find(|b| overlaps(*a, **b)) {
                return Err(SettingsError::Overlap(*a, *b));
            }
        }
        for &cidr in &self.pod_cidrs {
            let family = Family::of(cidr.ip());
            let (mask, longest) = (
                self.node_mask(family),
                family_bits(family) - MIN_NODE_HOST_BITS,
            );
            if mask < cidr.prefix() || mask > longest {
                return Err(SettingsError::NodeMask {
                    cidr,
                    mask,
                    shortest: cidr.prefix(),
                    longest,
                });
            }
        }
        Ok(self)
    }

    /// Prefix length of a node's pod CIDR, bits.
    #[must_use]
    pub fn node_mask(&self, family: Family) -> u8 {
        match family {
            Family::IPv4 => self.node_mask_v4,
            Family::IPv6 => self.node_mask_v6,
        }
    }

    /// Whether the operator has named the address as one of machines that joined by a token.
    #[must_use]
    pub fn is_machines(&self, address: IpAddr) -> bool {
        let mut networks = self.machine_networks.iter();
        networks.any(|network| network.contains(address))
    }

    /// The pod networks of a node. One whose pods have addresses of a pod CIDR has none.
    #[must_use]
    pub fn pod_networks_of(&self, hello: &Hello) -> &[IpNetwork] {
        match hello.chained && hello.pod_cidrs_held.is_empty() {
            true => &self.pod_networks,
            false => &[],
        }
    }

    /// Pod CIDRs of one family, in the order of the settings.
    pub fn pod_cidrs(&self, family: Family) -> impl Iterator<Item = IpNetwork> + '_ {
        self.pod_cidrs
            .iter()
            .copied()
            .filter(move |cidr| Family::of(cidr.ip()) == family)
    }

    /// Service CIDRs of one family, in the order of the settings.
    pub fn service_cidrs(&self, family: Family) -> impl Iterator<Item = IpNetwork> + '_ {
        self.service_cidrs
            .iter()
            .copied()
            .filter(move |cidr| Family::of(cidr.ip()) == family)
    }

    /// Addresses of a range that may be given out: without the network address and IPv4's broadcast address.
    #[must_use]
    pub fn usable(cidr: IpNetwork) -> Option<(u128, u128)> {
        let (first, last) = bounds(cidr);
        if first == last {
            return Some((first, last));
        }
        let last = if cidr.is_ipv4() { last - 1 } else { last };
        (first < last).then_some((first + 1, last))
    }
}

/// The settings of a cluster `c1`, for tests.
#[cfg(any(test, feature = "test-support"))]
#[must_use]
#[expect(clippy::unwrap_used, reason = "its input is constant")]
pub fn example() -> ClusterSettings {
    ClusterSettings {
        name: "c1".into(),
        id: 1,
        split: IdentitySplit::Clusters255,
        pod_cidrs: vec!["10.1.0.0/16".parse().unwrap(), "fd01::/48".parse().unwrap()],
        pod_networks: Vec::new(),
        node_mask_v4: 24,
        node_mask_v6: 64,
        service_cidrs: vec![
            "10.96.1.0/24".parse().unwrap(),
            "fd00:96:1::/112".parse().unwrap(),
        ],
        machine_networks: Vec::new(),
        mapped_pool: None,
        exportable_ranges: Vec::new(),
        overlapping_peers: BTreeSet::new(),
        relayed_peers: BTreeSet::new(),
        policy_default_local_cluster: false,
        peer_ranges: Default::default(),
        ties: Default::default(),
    }
    .checked()
    .unwrap()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_ranges_are_refused_with_both_named() {
        let mut settings = example();
        settings.service_cidrs = vec!["10.1.5.0/24".parse().unwrap()];
        assert_eq!(
            settings.checked().unwrap_err().to_string(),
            "10.1.0.0/16 and 10.1.5.0/24 overlap: pod and service CIDRs of a cluster must be apart"
        );
    }

    #[test]
    fn node_mask_must_fit_the_pod_cidr() {
        for mask in [15, 30, 33] {
            let settings = ClusterSettings {
                node_mask_v4: mask,
                ..example()
            };
            assert!(
                matches!(settings.checked(), Err(SettingsError::NodeMask { .. })),
                "{mask}"
            );
        }
    }

    #[test]
    fn cluster_id_must_fit_the_split() {
        for id in [0, 256] {
            assert!(matches!(
                ClusterSettings { id, ..example() }.checked(),
                Err(SettingsError::Cluster(_))
            ));
        }
    }

    #[test]
    fn host_bits_are_dropped() {
        let settings = ClusterSettings {
            pod_cidrs: vec!["10.1.2.3/16".parse().unwrap()],
            ..example()
        };
        assert_eq!(
            settings.checked().unwrap().pod_cidrs,
            vec!["10.1.0.0/16".parse().unwrap()]
        );
    }
}

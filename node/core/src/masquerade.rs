//! The addresses of other nodes and their pods, as the elements of nftables sets that change one by one.
//!
//! Pod CIDRs are mostly adjacent, so they merge into few intervals. Addresses of nodes are scattered, so they get a hash set.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use clustermesh_nftables::{Ip, Set};
use ipnetwork::IpNetwork;

use crate::shared::SharedMap;

/// The name of the sets of CIDRs.
pub const RANGES: &str = "mesh";
/// The name of the sets of single addresses.
pub const ADDRESSES: &str = "nodes";

/// The elements. Clones share their memory.
#[derive(Clone, Default)]
pub struct Members {
    /// These two count the nodes that have each key.
    addresses: SharedMap<IpAddr, u32>,
    networks: SharedMap<(IpAddr, u8), u32>,
    /// The first address of each interval, by its last. None touches another.
    intervals: SharedMap<IpAddr, IpAddr>,
}

/// Stays within the family.
fn step(ip: IpAddr, by: i32) -> IpAddr {
    match ip {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits().saturating_add_signed(by)).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits().saturating_add_signed(by.into())).into(),
    }
}

fn network(&(first, bits): &(IpAddr, u8)) -> Option<IpNetwork> {
    IpNetwork::new(first, bits).ok()
}

impl Members {
    /// Notes that one more node has a prefix, or one less.
    pub fn count(&mut self, prefix: IpNetwork, is_added: bool) {
        if prefix == IpNetwork::from(prefix.ip()) {
            self.addresses.count(prefix.ip(), is_added);
        } else if self
            .networks
            .count((prefix.network(), prefix.prefix()), is_added)
        {
            if is_added {
                self.join(prefix)
            } else {
                self.cut(prefix)
            }
        }
    }

    fn join(&mut self, prefix: IpNetwork) {
        let (mut first, mut last) = (prefix.network(), prefix.broadcast());
        while let Some((end, start)) = self.reaching(step(first, -1))
            && start <= step(last, 1)
        {
            self.intervals.remove(&end);
            (first, last) = (first.min(start), last.max(end));
        }
        self.intervals.insert(last, first);
    }

    fn cut(&mut self, prefix: IpNetwork) {
        let (first, last) = (prefix.network(), prefix.broadcast());
        let Some((end, start)) = self.reaching(first) else {
            return;
        };
        self.intervals.remove(&end);
        self.intervals
            .extend((start < first).then(|| (step(first, -1), start)));
        self.intervals
            .extend((last < end).then(|| (end, step(last, 1))));
        // The claims of other nodes may overlap it.
        let around = (0..prefix.prefix()).filter_map(|bits| network(&(first, bits)));
        let around = around.filter(|of| self.networks.contains_key(&(of.network(), of.prefix())));
        let within = self
            .networks
            .range((first, 0)..=(last, u8::MAX))
            .filter_map(|(key, _)| network(key));
        for other in Vec::from_iter(around.chain(within)) {
            self.join(other);
        }
    }

    /// The first interval that does not end before this address.
    fn reaching(&self, ip: IpAddr) -> Option<(IpAddr, IpAddr)> {
        self.intervals
            .iter_from(&ip)
            .next()
            .map(|(end, start)| (*end, *start))
    }

    /// The sets with all elements.
    #[must_use]
    pub fn sets(&self) -> Vec<Set> {
        let ranges =
            Ip::BOTH.map(|ip| Set::networks(RANGES, ip, self.networks.keys().filter_map(network)));
        let addresses =
            Ip::BOTH.map(|ip| Set::addresses(ADDRESSES, ip, self.addresses.keys().copied()));
        ranges.into_iter().chain(addresses).collect()
    }

    /// The same sets, with only the elements that `other` lacks.
    #[must_use]
    pub fn sets_beyond(&self, other: &Self) -> Vec<Set> {
        let ends = self.intervals.changed_since(&other.intervals).into_iter();
        let intervals = ends.filter_map(|last| Some(*self.intervals.get(last)?..=*last));
        let changed = self.addresses.changed_since(&other.addresses).into_iter();
        let addresses = changed
            .copied()
            .filter(|ip| !other.addresses.contains_key(ip));
        let ranges = Ip::BOTH.map(|ip| Set::intervals(RANGES, ip, intervals.clone()));
        let addresses = Ip::BOTH.map(|ip| Set::addresses(ADDRESSES, ip, addresses.clone()));
        ranges.into_iter().chain(addresses).collect()
    }
}

impl FromIterator<IpNetwork> for Members {
    fn from_iter<I: IntoIterator<Item = IpNetwork>>(prefixes: I) -> Self {
        let mut members = Self::default();
        for prefix in prefixes {
            members.count(prefix, true);
        }
        members
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn changes_add_up_to_the_whole_sets(steps in prop::collection::vec((any::<bool>(), 192..=255_u8, 27..=32_u8), 40)) {
            let mut all = vec!["10.0.0.0/8".parse().unwrap(), "fd00::/64".parse().unwrap()];
            let mut members = Members::from_iter(all.clone());
            let mut sets = members.sets();
            for (is_added, last, bits) in steps {
                let before = members.clone();
                if is_added || all.len() == 2 {
                    all.push(IpNetwork::new([255, 255, 255, last].into(), bits).unwrap());
                    members.count(all[all.len() - 1], true);
                } else {
                    members.count(all.swap_remove(2 + usize::from(last) % (all.len() - 2)), false);
                }
                for (set, whole) in sets.iter_mut().zip(Members::from_iter(all.clone()).sets()) {
                    set.amend(&before.sets_beyond(&members), &members.sets_beyond(&before));
                    prop_assert_eq!(BTreeSet::from_iter(set.encoded_elements()), BTreeSet::from_iter(whole.encoded_elements()));
                }
            }
        }
    }
}

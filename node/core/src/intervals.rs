//! Prefixes that come and go, as the merged intervals of an nftables set.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use clustermesh_nftables::{Ip, Set};
use ipnetwork::IpNetwork;

use crate::shared::SharedMap;

/// Clones share their memory.
#[derive(Clone, Default)]
pub(crate) struct Intervals {
    /// Counts the holders of each prefix.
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

impl Intervals {
    /// Notes that a prefix has one more holder, or one less.
    pub(crate) fn count(&mut self, prefix: IpNetwork, is_added: bool) {
        if self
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

    /// The set with all elements.
    pub(crate) fn set(&self, name: &str, ip: Ip) -> Set {
        Set::networks(name, ip, self.networks.keys().filter_map(network))
    }

    /// The same set, with only the elements that `other` lacks.
    pub(crate) fn set_beyond(&self, other: &Self, name: &str, ip: Ip) -> Set {
        let ends = self.intervals.changed_since(&other.intervals).into_iter();
        Set::intervals(
            name,
            ip,
            ends.filter_map(|last| Some(*self.intervals.get(last)?..=*last)),
        )
    }
}

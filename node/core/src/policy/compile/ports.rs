//! Sets of protocols and ports.

use clustermesh_ebpf_abi::{POLICY_BASE_BITS, POLICY_PORT_BITS};

use super::PortPrefix;
use crate::policy::Ports;

/// Bits of a protocol and a port together, as the trie has them.
const BITS: u32 = POLICY_PORT_BITS - POLICY_BASE_BITS;

/// Ranges of numbers that have the protocol above the port: each one's first, and the one after its last. They are in order and
/// do not touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::policy) struct PortSet(Vec<(u32, u32)>);

impl PortSet {
    /// Every port of every protocol.
    pub(in crate::policy) fn all() -> Self {
        Self(vec![(0, 1 << BITS)])
    }

    /// The ports of some prefixes.
    pub(in crate::policy) fn of(prefixes: &[PortPrefix]) -> Self {
        let ranges = prefixes.iter().map(|prefix| {
            let first = number(prefix.protocol, prefix.port);
            let free_bits = POLICY_PORT_BITS.saturating_sub(prefix.prefix_len_bits);
            (first, first + (1 << free_bits.min(BITS)))
        });
        Self::merged(ranges.collect())
    }

    /// The ports of one protocol from `first` to `last`.
    pub(in crate::policy) fn range(protocol: u8, (first, last): Ports) -> Self {
        let (first, end) = (number(protocol, first), number(protocol, last) + 1);
        Self((first < end).then_some((first, end)).into_iter().collect())
    }

    /// The ranges of one protocol's ports, in order.
    pub(in crate::policy) fn ranges_of(&self, protocol: u8) -> Vec<Ports> {
        let port = |number: u32| {
            let [_, _, high, low] = number.to_be_bytes();
            u16::from_be_bytes([high, low])
        };
        let own = self
            .and(&Self::range(protocol, (0, u16::MAX)))
            .0
            .into_iter();
        own.map(|(first, end)| (port(first), port(end - 1)))
            .collect()
    }

    fn merged(mut ranges: Vec<(u32, u32)>) -> Self {
        ranges.sort_unstable();
        let mut merged: Vec<(u32, u32)> = Vec::new();
        for (first, end) in ranges {
            match merged.last_mut() {
                Some(held) if first <= held.1 => held.1 = held.1.max(end),
                _ => merged.push((first, end)),
            }
        }
        Self(merged)
    }

    /// Ports of either.
    pub(in crate::policy) fn union(&self, other: &Self) -> Self {
        Self::merged(self.0.iter().chain(&other.0).copied().collect())
    }

    /// Ports that the other set lacks.
    pub(in crate::policy) fn minus(&self, other: &Self) -> Self {
        let mut left = Vec::new();
        for (first, end) in &self.0 {
            let (mut next, end) = (*first, *end);
            for (taken, after) in &other.0 {
                if *after <= next {
                    continue;
                }
                if *taken >= end {
                    break;
                }
                if *taken > next {
                    left.push((next, *taken));
                }
                next = *after;
            }
            if next < end {
                left.push((next, end));
            }
        }
        Self(left)
    }

    /// Ports of both.
    pub(in crate::policy) fn and(&self, other: &Self) -> Self {
        self.minus(&self.minus(other))
    }

    /// The fewest prefixes that are together the set. One may stand for several protocols.
    pub(in crate::policy) fn prefixes(&self) -> Vec<PortPrefix> {
        let mut prefixes = Vec::new();
        for (first, end) in &self.0 {
            let mut next = *first;
            while next < *end {
                let mut free_bits = next.trailing_zeros().min(BITS);
                while next + (1 << free_bits) > *end {
                    free_bits -= 1;
                }
                let [_, protocol, high, low] = next.to_be_bytes();
                prefixes.push(PortPrefix {
                    prefix_len_bits: POLICY_PORT_BITS - free_bits,
                    protocol,
                    port: u16::from_be_bytes([high, low]),
                });
                next += 1 << free_bits;
            }
        }
        prefixes
    }
}

fn number(protocol: u8, port: u16) -> u32 {
    (u32::from(protocol) << u16::BITS) | u32::from(port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_are_the_same_after_a_way_through_prefixes() {
        let set = |ranges: &[(u32, u32)]| PortSet::merged(ranges.to_vec());
        let ssh = set(&[(0x06_0016, 0x06_0017)]);
        let others = PortSet::all().minus(&ssh);
        assert_eq!(others, set(&[(0, 0x06_0016), (0x06_0017, 1 << 24)]));
        assert_eq!(others.union(&ssh), PortSet::all());
        assert_eq!(others.and(&ssh), PortSet::default());
        assert_eq!(others.and(&set(&[(0x06_0010, 0x06_0020)])).0.len(), 2);
        for set in [
            PortSet::default(),
            PortSet::all(),
            ssh,
            others,
            set(&[(1, 4), (3, 9), (9, 12), (20, 21)]),
        ] {
            assert_eq!(PortSet::of(&set.prefixes()), set);
        }
        assert_eq!(PortSet::all().prefixes().len(), 1);
    }
}

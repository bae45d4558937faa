//! The addresses and pod ranges of all hosts in order, so that a question about a range reads no node.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::shared::SharedMap;

/// Shortest prefix to which pod ranges are aggregated.
const AGGREGATE_BITS_MIN: u8 = 8;

/// Prefixes by their first address and their length, each with the number of hosts that have it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::policy) struct Prefixes(SharedMap<(IpAddr, u8), u32>);

impl Prefixes {
    /// Counts each prefix once more, or once less.
    pub(super) fn count(&mut self, prefixes: impl Iterator<Item = IpNetwork>, is_added: bool) {
        for prefix in prefixes {
            self.0.count((prefix.network(), prefix.prefix()), is_added);
        }
    }

    /// Whether one of them begins in this range.
    pub(in crate::policy) fn begins_in(&self, range: &IpNetwork) -> bool {
        self.has_next_in(range, 0)
    }

    /// Whether all of one of them is in this range.
    pub(in crate::policy) fn has_within(&self, range: &IpNetwork) -> bool {
        self.has_next_in(range, range.prefix())
    }

    fn has_next_in(&self, range: &IpNetwork, bits: u8) -> bool {
        let next = self.0.iter_from(&(range.network(), bits)).next();
        next.is_some_and(|((first, _), _)| range.contains(*first))
    }

    /// Returns the widest range around each prefix that `fits`, or else the prefix itself. If a range fits, so must its parts.
    /// The other prefixes in such a range are skipped, so the cost is that of the result.
    pub(in crate::policy) fn widened(&self, fits: impl Fn(&IpNetwork) -> bool) -> Vec<IpNetwork> {
        let (mut found, mut rest) = (Vec::new(), self.0.iter());
        while let Some((&(first, length), _)) = rest.next() {
            let mut wider = (AGGREGATE_BITS_MIN..length).filter_map(|bits| {
                IpNetwork::new(IpNetwork::new(first, bits).ok()?.network(), bits).ok()
            });
            if let Some(range) = wider.find(&fits) {
                rest = self.0.iter_from(&(range.broadcast(), u8::MAX));
                found.push(range);
            } else {
                found.extend(IpNetwork::new(first, length));
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    fn around(address: IpAddr, bits: u8) -> IpNetwork {
        IpNetwork::new(IpNetwork::new(address, bits).unwrap().network(), bits).unwrap()
    }

    fn any_prefix() -> impl Strategy<Value = IpNetwork> {
        let byte = || select(vec![0_u8, 1, 255]);
        let bits = select(vec![8_u8, 15, 16, 24, 32]);
        (byte(), byte(), byte(), bits)
            .prop_map(|(a, b, c, bits)| around(IpAddr::from([10, a, b, c]), bits))
    }

    proptest! {
        #[test]
        fn answers_are_those_of_reading_every_prefix(
            all in prop::collection::vec(any_prefix(), 0..8),
            asked in any_prefix(),
        ) {
            let mut index = Prefixes::default();
            index.count(all.iter().copied().chain([asked]), true);
            index.count([asked].into_iter(), false);
            let begins = |of: &IpNetwork| asked.contains(of.network());
            prop_assert_eq!(index.begins_in(&asked), all.iter().any(begins));
            prop_assert_eq!(index.has_within(&asked), all.iter().any(|of| begins(of) && of.prefix() >= asked.prefix()));
            let fits = |range: &IpNetwork| !range.contains(asked.network());
            let widest = all.iter().map(|of| {
                let mut wider = (AGGREGATE_BITS_MIN..of.prefix()).map(|bits| around(of.ip(), bits));
                wider.find(fits).unwrap_or(*of)
            });
            prop_assert_eq!(BTreeSet::from_iter(index.widened(fits)), BTreeSet::from_iter(widest));
        }
    }

    #[test]
    fn the_prefixes_in_a_range_that_fits_are_not_read() {
        let mut index = Prefixes::default();
        index.count(
            (0..=u8::MAX).map(|n| around(IpAddr::from([10, 1, n, 0]), 24)),
            true,
        );
        assert_eq!(
            index.widened(|_| true),
            [around(IpAddr::from([10, 0, 0, 0]), 8)]
        );
    }
}

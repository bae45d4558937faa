//! Decides to which peer a packet goes, and from which it may come. The longest prefix wins (the paper, 2, cryptokey
//! routing).

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;

/// Prefixes that one device can hold.
pub const PREFIXES_MAX: usize = 1 << 20;

/// A prefix as a number and its length; IPv4 and IPv6 apart.
type Masked = (bool, u8, u128);

/// A prime, so that addresses at any usual stride spread over all.
const SHARDS: u8 = 251;

/// A table of prefixes. A look-up needs one step per prefix length in use.
///
/// Clones share the shards that neither has changed, so a change of one peer copies little.
#[derive(Clone, Debug)]
pub struct AllowedIps<T> {
    shards: Vec<Arc<HashMap<Masked, T>>>,
    /// The number of prefixes of each length, for IPv4 and IPv6.
    lengths: [BTreeMap<u8, usize>; 2],
}

impl<T> Default for AllowedIps<T> {
    fn default() -> Self {
        Self {
            shards: std::iter::repeat_n(Arc::default(), SHARDS.into()).collect(),
            lengths: Default::default(),
        }
    }
}

impl<T: Copy> AllowedIps<T> {
    #[cfg(test)]
    fn new(entries: impl IntoIterator<Item = (IpNetwork, T)>) -> Self {
        let mut table = Self::default();
        for (prefix, owner) in entries {
            table.set(prefix, Some(owner));
        }
        table
    }

    /// Gives a prefix to `owner`, or removes it.
    pub fn set(&mut self, prefix: IpNetwork, owner: Option<T>) {
        let key = key(prefix.ip(), prefix.prefix());
        let shard = Arc::make_mut(&mut self.shards[shard_of(key)]);
        let before = match owner {
            Some(owner) => shard.insert(key, owner),
            None => shard.remove(&key),
        };
        let lengths = &mut self.lengths[usize::from(prefix.is_ipv6())];
        let count = lengths.entry(prefix.prefix()).or_default();
        *count = *count + usize::from(owner.is_some()) - usize::from(before.is_some());
        if *count == 0 {
            lengths.remove(&prefix.prefix());
        }
    }

    /// The owner of the longest prefix that contains this address.
    #[must_use]
    #[inline]
    pub fn lookup(&self, address: IpAddr) -> Option<T> {
        let lengths = self.lengths[usize::from(address.is_ipv6())].keys();
        let mut keys = lengths.rev().map(|length| key(address, *length));
        keys.find_map(|key| self.shards[shard_of(key)].get(&key).copied())
    }
}

#[inline]
fn shard_of((.., bits): Masked) -> usize {
    usize::try_from(bits % u128::from(SHARDS)).unwrap_or(0)
}

#[inline]
fn key(address: IpAddr, length: u8) -> Masked {
    let (is_v6, bits, width) = match address {
        IpAddr::V4(address) => (false, u128::from(address.to_bits()), 32),
        IpAddr::V6(address) => (true, address.to_bits(), 128),
    };
    let host = width - u32::from(length).min(width);
    let masked = bits.checked_shr(host).unwrap_or(0);
    (is_v6, length, masked)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_longest_prefix_decides() {
        let prefix = |text: &str| text.parse::<IpNetwork>().unwrap();
        let table = AllowedIps::new([
            (prefix("0.0.0.0/0"), 1),
            (prefix("10.0.0.0/8"), 2),
            (prefix("10.1.2.3/32"), 3),
            (prefix("fd00::/64"), 4),
        ]);
        let lookup = |text: &str| table.lookup(text.parse().unwrap());
        let mut changed = table.clone();
        changed.set(prefix("10.1.2.3/32"), None);
        changed.set(prefix("11.0.0.0/8"), None);
        assert_eq!(changed.lookup([10, 1, 2, 3].into()), Some(2));
        assert_eq!(lookup("192.0.2.1"), Some(1));
        assert_eq!(lookup("10.9.9.9"), Some(2));
        assert_eq!(lookup("10.1.2.3"), Some(3));
        assert_eq!(lookup("fd00::1"), Some(4));
        assert_eq!(lookup("fd01::1"), None);
    }

    proptest! {
        #[test]
        fn a_lookup_finds_what_a_search_through_all_finds(
            prefixes in proptest::collection::vec((any::<bool>(), any::<u128>(), 0u8..=128), 0..40),
            near in any::<prop::sample::Index>(),
            flip in 0u32..128,
        ) {
            let prefixes: Vec<(IpNetwork, usize)> = prefixes.into_iter().enumerate().filter_map(|(owner, (is_v6, bits, length))| {
                let network = if is_v6 {
                    IpNetwork::new(IpAddr::V6(bits.into()), length).ok()?
                } else {
                    IpNetwork::new(IpAddr::V4(u32::try_from(bits >> 96).ok()?.into()), length % 33).ok()?
                };
                Some((network, owner))
            }).collect();
            prop_assume!(!prefixes.is_empty());
            let table = AllowedIps::new(prefixes.iter().copied());
            let address = match prefixes[near.index(prefixes.len())].0.ip() {
                IpAddr::V4(address) => IpAddr::V4((address.to_bits() ^ 1 << (flip % 32)).into()),
                IpAddr::V6(address) => IpAddr::V6((address.to_bits() ^ 1 << flip).into()),
            };
            let longest = prefixes.iter().rev().filter(|(prefix, _)| prefix.contains(address)).max_by(|left, right| {
                left.0.prefix().cmp(&right.0.prefix()).then(left.1.cmp(&right.1))
            });
            prop_assert_eq!(table.lookup(address), longest.map(|found| found.1));
        }
    }
}

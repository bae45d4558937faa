//! NAT46 and NAT64: the addresses under which each family sees the other.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use clustermesh_ebpf_abi::{
    ALIAS_ATTEMPTS_MAX, ALIAS_FIRST, ALIAS_PREFIX_BITS, ALIASES_MAX, AliasValue, alias_candidate,
    is_translatable,
};
use ipnetwork::{IpNetwork, Ipv4Network, Ipv6Network};
use serde::{Deserialize, Serialize};

const PREFIX_BITS: u8 = 96;
/// Time for which an idle alias stays: that of an established TCP connection (RFC 6146, 4).
const IDLE_SECONDS: u32 = 7_440;
/// The same while the map is nearly full: that of UDP.
const CROWDED_IDLE_SECONDS: u32 = 300;
const CROWDED_FROM: usize = ALIASES_MAX as usize / 4 * 3;
/// Aliases of backends. The rest of the map is for clients.
pub const BACKEND_ALIASES_MAX: usize = ALIASES_MAX as usize / 2;

/// The range of aliases.
pub const ALIAS_NETWORK: IpNetwork =
    match Ipv4Network::new_checked(Ipv4Addr::from_bits(ALIAS_FIRST), ALIAS_PREFIX_BITS) {
        Some(network) => IpNetwork::V4(network),
        None => panic!("the prefix length is valid"),
    };

/// The IPv6 prefix that contains all IPv4 addresses (RFC 6052).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Prefix(Ipv6Network);

/// A text that is no [`Prefix`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is no NAT64 prefix: write a unicast /96 whose bits 64 to 71 are zero, such as 64:ff9b:1::/96"
)]
pub struct InvalidPrefix(String);

impl Default for Prefix {
    /// A part of the range for local use (RFC 8215). The well-known prefix may belong to a NAT64 of the network.
    fn default() -> Self {
        const LOCAL: Ipv6Addr = Ipv6Addr::new(0x64, 0xff9b, 1, 0, 0, 0, 0, 0);
        const {
            match Ipv6Network::new_checked(LOCAL, PREFIX_BITS) {
                Some(network) => Self(network),
                None => panic!("the prefix length is valid"),
            }
        }
    }
}

impl FromStr for Prefix {
    type Err = InvalidPrefix;

    fn from_str(text: &str) -> Result<Self, InvalidPrefix> {
        let is_valid = |network: &Ipv6Network| {
            let first = network.ip();
            network.prefix() == PREFIX_BITS
                && first == network.network()
                && first.segments()[0] != 0
                && first.octets()[8] == 0
                && !first.is_multicast()
                && !first.is_unicast_link_local()
        };
        let network = text.parse().ok().filter(is_valid);
        network.map(Self).ok_or_else(|| InvalidPrefix(text.into()))
    }
}

impl TryFrom<String> for Prefix {
    type Error = InvalidPrefix;

    fn try_from(text: String) -> Result<Self, InvalidPrefix> {
        text.parse()
    }
}

impl From<Prefix> for String {
    fn from(prefix: Prefix) -> Self {
        prefix.to_string()
    }
}

impl fmt::Display for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Prefix {
    /// As a network.
    #[must_use]
    pub const fn network(self) -> IpNetwork {
        IpNetwork::V6(self.0)
    }

    /// As the eBPF programs compare it.
    #[must_use]
    pub fn words(self) -> [u32; 3] {
        let [a, b, c, _] = words(self.0.ip());
        [a, b, c]
    }

    /// The IPv6 address that stands for an IPv4 address.
    #[must_use]
    pub fn embed(self, address: Ipv4Addr) -> Ipv6Addr {
        Ipv6Addr::from_bits(self.0.ip().to_bits() | u128::from(address.to_bits()))
    }

    /// The addresses of the synthetic AAAA records for these A records.
    #[must_use]
    pub fn synthesize(self, addresses: &[IpAddr]) -> Vec<IpAddr> {
        let embed = |address: &IpAddr| match address {
            IpAddr::V4(v4) if is_translatable(v4.to_bits()) => Some(self.embed(*v4).into()),
            _ => None,
        };
        addresses.iter().filter_map(embed).collect()
    }

    /// The inverse of [`Self::embed`]. Any other address stays as it is.
    #[must_use]
    pub fn real(self, address: IpAddr) -> IpAddr {
        match address {
            IpAddr::V6(v6) if self.0.contains(v6) => {
                let [.., a, b, c, d] = v6.octets();
                IpAddr::from([a, b, c, d])
            }
            other => other,
        }
    }
}

fn words(address: Ipv6Addr) -> [u32; 4] {
    let bytes = address.octets();
    let (words, _) = bytes.as_chunks();
    std::array::from_fn(|place| u32::from_ne_bytes(words[place]))
}

/// The aliases that an address may have, in the order in which the eBPF programs try them.
pub fn alias_candidates(address: Ipv6Addr) -> impl Iterator<Item = Ipv4Addr> {
    (0..ALIAS_ATTEMPTS_MAX).map(move |attempt| alias_candidate(words(address), attempt).into())
}

/// The aliases among the kernel's `entries` that have been idle for too long. The next packet of their address makes them again.
pub fn idle_aliases(entries: &[(u32, AliasValue)], now_seconds: u32) -> impl Iterator<Item = u32> {
    let limit = if entries.len() < CROWDED_FROM {
        IDLE_SECONDS
    } else {
        CROWDED_IDLE_SECONDS
    };
    let is_idle = move |value: &AliasValue| now_seconds.saturating_sub(value.seen_seconds) > limit;
    let idle = entries.iter().filter(move |(_, value)| is_idle(value));
    idle.map(|(alias, _)| *alias)
}

/// The addresses under which frontends of one family name backends of the other.
#[derive(Clone, Debug)]
pub struct Translation {
    prefix: Prefix,
    aliases: HashMap<Ipv4Addr, Ipv6Addr>,
    /// Aliases that the kernel must get before a list names them.
    pub unwritten: Vec<(Ipv4Addr, Ipv6Addr)>,
}

impl Translation {
    /// Creates it without aliases.
    #[must_use]
    pub fn new(prefix: Prefix) -> Self {
        Self {
            prefix,
            aliases: HashMap::new(),
            unwritten: Vec::new(),
        }
    }

    /// A backend's address in the other family; `None` if no alias is free.
    pub fn translate(&mut self, address: IpAddr) -> Option<IpAddr> {
        let address = match (self.find(address), address) {
            (None, IpAddr::V6(v6)) => v6,
            (found, _) => return found,
        };
        let free = alias_candidates(address).find(|alias| !self.aliases.contains_key(alias));
        let alias = free.filter(|_| self.aliases.len() < BACKEND_ALIASES_MAX)?;
        self.aliases.insert(alias, address);
        self.unwritten.push((alias, address));
        Some(alias.into())
    }

    /// As [`Self::translate`], without making an alias.
    #[must_use]
    pub fn find(&self, address: IpAddr) -> Option<IpAddr> {
        match address {
            IpAddr::V4(v4) => Some(self.prefix.embed(v4).into()),
            IpAddr::V6(v6) => {
                let is_its = |alias: &Ipv4Addr| self.aliases.get(alias) == Some(&v6);
                alias_candidates(v6).find(is_its).map(IpAddr::V4)
            }
        }
    }

    /// The inverse of [`Self::translate`]. Any other address stays as it is.
    #[must_use]
    pub fn real(&self, address: IpAddr) -> IpAddr {
        match address {
            IpAddr::V4(alias) => self.aliases.get(&alias).map_or(address, |v6| (*v6).into()),
            IpAddr::V6(_) => self.prefix.real(address),
        }
    }

    /// The addresses under which the other family knows those of a range.
    #[must_use]
    pub fn ranges_of(&self, range: IpNetwork) -> Vec<IpNetwork> {
        match range {
            IpNetwork::V4(v4) => {
                let first = self.prefix.embed(v4.network()).into();
                Vec::from_iter(IpNetwork::new(first, PREFIX_BITS + v4.prefix()))
            }
            IpNetwork::V6(v6) => {
                let inside = self.aliases.iter().filter(|(_, real)| v6.contains(**real));
                inside.map(|(alias, _)| IpAddr::V4(*alias).into()).collect()
            }
        }
    }

    /// Whether any address has an alias.
    #[must_use]
    pub fn has_aliases(&self) -> bool {
        !self.aliases.is_empty()
    }

    /// Forgets all aliases but these.
    pub fn keep(&mut self, used: &HashSet<Ipv4Addr>) {
        self.aliases.retain(|alias, _| used.contains(alias));
        self.unwritten.retain(|(alias, _)| used.contains(alias));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_a_unicast_prefix_of_96_bits_is_taken() {
        for good in ["64:ff9b::/96", "64:ff9b:1::/96", "fd00:64::/96"] {
            assert_eq!(good.parse::<Prefix>().unwrap().to_string(), good);
        }
        for bad in [
            "64:ff9b::/64",
            "64:ff9b::1/96",
            "::ffff:0:0/96",
            "ff00::/96",
            "fe80::/96",
            "fd00:0:0:0:100::/96",
            "10.0.0.0/8",
        ] {
            assert!(bad.parse::<Prefix>().is_err(), "{bad}");
        }
    }

    #[test]
    fn aliases_expire_sooner_in_a_crowded_map() {
        let entries = |count: usize| {
            let value = AliasValue {
                address: [0; 16],
                seen_seconds: 100,
            };
            vec![(ALIAS_FIRST, value); count]
        };
        assert_eq!(idle_aliases(&entries(1), 100 + IDLE_SECONDS).count(), 0);
        assert_eq!(idle_aliases(&entries(1), 101 + IDLE_SECONDS).count(), 1);
        assert_eq!(idle_aliases(&entries(CROWDED_FROM), 50).count(), 0);
        assert_eq!(
            idle_aliases(&entries(CROWDED_FROM), 401).count(),
            CROWDED_FROM
        );
    }

    #[test]
    fn colliding_backends_get_different_aliases_up_to_the_limit() {
        let mut translation = Translation::new(Prefix::default());
        let backend = |number: usize| Ipv6Addr::from_bits((0xfd << 120) + number as u128);
        let mut collisions = 0;
        for address in (0..BACKEND_ALIASES_MAX).map(backend) {
            let alias = translation.translate(address.into()).unwrap();
            assert_eq!(translation.real(alias), address);
            collisions += usize::from(alias != alias_candidates(address).next().unwrap());
        }
        assert!((1..50).contains(&collisions), "{collisions}");
        let further = backend(BACKEND_ALIASES_MAX).into();
        assert_eq!(translation.translate(further), None);
        translation.keep(&HashSet::new());
        assert!(translation.translate(further).is_some());
    }

    proptest! {
        #[test]
        fn a_translated_address_has_the_other_family_and_leads_back(address: IpAddr) {
            let mut translation = Translation::new(Prefix::default());
            let other = translation.translate(address).unwrap();
            prop_assert!(ALIAS_NETWORK.contains(other) || Prefix::default().network().contains(other));
            prop_assert_ne!(other.is_ipv4(), address.is_ipv4());
            prop_assert_eq!(translation.real(other), address);
            prop_assert_eq!(translation.ranges_of(address.into()), [IpNetwork::from(other)]);
            prop_assert_eq!(translation.translate(address), Some(other));
            prop_assert_eq!(translation.unwritten.len(), usize::from(address.is_ipv6()));
        }
    }
}

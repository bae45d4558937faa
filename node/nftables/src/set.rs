//! Sets and their elements.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Duration;

use ipnetwork::IpNetwork;

use crate::attributes::{Attributes, NFTA_LIST_ELEM};
use crate::{Ip, octets};

const NFTA_SET_FLAGS: u16 = 3;
const NFTA_SET_KEY_TYPE: u16 = 4;
const NFTA_SET_KEY_LEN: u16 = 5;
const NFTA_SET_DATA_TYPE: u16 = 6;
const NFTA_SET_DATA_LEN: u16 = 7;
const NFTA_SET_DESC: u16 = 9;
const NFTA_SET_USERDATA: u16 = 13;
const NFTA_SET_DESC_SIZE: u16 = 1;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_SET_ELEM_DATA: u16 = 2;
const NFTA_SET_ELEM_FLAGS: u16 = 3;
const NFTA_SET_ELEM_TIMEOUT: u16 = 4;
const NFT_SET_ELEM_INTERVAL_END: u32 = 1;

/// Flags of a set. An anonymous one is also constant.
const ANONYMOUS: u32 = 0x3;
const INTERVAL: u32 = 0x4;
const MAP: u32 = 0x8;
const TIMEOUT: u32 = 0x10;

/// The kernel replaces `%d` by a free number.
const ANONYMOUS_SET: &str = "__set%d";
const ANONYMOUS_MAP: &str = "__map%d";

/// A data type of `nft`. The kernel checks only the length; `nft list` needs the rest to print elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Type {
    id: u32,
    bytes: u8,
    order: ByteOrder,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ByteOrder {
    /// Each field of a concatenation has its own.
    Mixed = 0,
    Host = 1,
    Network = 2,
}

impl Type {
    const INTEGER: Self = Self::new(4, 4, ByteOrder::Host);
    pub const PROTOCOL: Self = Self::new(12, 1, ByteOrder::Network);
    pub const PORT: Self = Self::new(13, 2, ByteOrder::Network);
    pub const MARK: Self = Self::new(19, 4, ByteOrder::Host);
    pub const IFNAME: Self = Self::new(41, 16, ByteOrder::Host);

    const fn new(id: u32, bytes: u8, order: ByteOrder) -> Self {
        Self { id, bytes, order }
    }

    pub const fn address(ip: Ip) -> Self {
        let id = match ip {
            Ip::V4 => 7,
            Ip::V6 => 8,
        };
        Self::new(id, ip.address_bytes(), ByteOrder::Network)
    }

    pub const fn icmp_type(ip: Ip) -> Self {
        let id = match ip {
            Ip::V4 => 14,
            Ip::V6 => 29,
        };
        Self::new(id, 1, ByteOrder::Network)
    }

    /// Each field takes six bits of the id, and whole registers of four bytes.
    fn concatenation(fields: &[Self]) -> Self {
        let id = fields.iter().fold(0, |id, field| id << 6 | field.id);
        let bytes = fields.iter().map(|field| field.bytes.next_multiple_of(4));
        Self::new(id, bytes.sum(), ByteOrder::Mixed)
    }
}

/// The packets from one address to one port of another.
#[derive(Clone, Copy, Debug)]
pub struct Flow {
    /// Source address.
    pub from: IpAddr,
    /// IP protocol number.
    pub protocol: u8,
    /// Destination address and port.
    pub to: SocketAddr,
}

/// A set with its elements.
///
/// A named set is for one IP version: its name gets the suffix `_ip` or `_ip6`, and it leaves out elements of the other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Set {
    pub(crate) name: String,
    flags: u32,
    key: Type,
    value: Option<Type>,
    capacity: Option<usize>,
    pub(crate) entries: BTreeSet<Entry>,
}

/// Items of the element list. Both ends of an interval are in one entry, so that no message ends between them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry(pub(crate) Attributes);

impl Ord for Entry {
    /// By key, so that the kernel gets intervals in the order in which `nft` sends them.
    fn cmp(&self, other: &Self) -> Ordering {
        /// The headers of the item, of its key, and of the key's value.
        const KEY_AT: usize = 12;
        let (one, two) = (self.0.as_bytes(), other.0.as_bytes());
        (one.get(KEY_AT..), one).cmp(&(two.get(KEY_AT..), two))
    }
}

impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Set {
    /// A set of single addresses.
    pub fn addresses(name: &str, ip: Ip, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        let addresses = addresses.into_iter().filter(|of| Ip::of(*of) == ip);
        let entries = addresses.map(|address| item(&key(&octets(address))));
        Self::new(full_name(name, ip), 0, Type::address(ip), entries.collect())
    }

    /// A set of CIDRs, which may overlap.
    pub fn networks(name: &str, ip: Ip, networks: impl IntoIterator<Item = IpNetwork>) -> Self {
        let entries = intervals(ip, networks);
        Self::new(full_name(name, ip), INTERVAL, Type::address(ip), entries)
    }

    /// Some of the merged intervals of such a set, for [`Self::amend`].
    pub fn intervals(
        name: &str,
        ip: Ip,
        intervals: impl IntoIterator<Item = RangeInclusive<IpAddr>>,
    ) -> Self {
        let intervals = intervals.into_iter().filter(|of| Ip::of(*of.start()) == ip);
        let entries = intervals.map(|of| interval(ip, number(*of.start()), number(*of.end())));
        Self::new(
            full_name(name, ip),
            INTERVAL,
            Type::address(ip),
            entries.collect(),
        )
    }

    /// Removes and adds the elements of the sets with its name, as [`Batch::amend`](crate::Batch::amend) does in the kernel.
    pub fn amend(&mut self, gone: &[Self], come: &[Self]) {
        for set in gone.iter().filter(|of| of.name == self.name) {
            for entry in &set.entries {
                self.entries.remove(entry);
            }
        }
        for set in come.iter().filter(|of| of.name == self.name) {
            self.entries.extend(set.entries.iter().cloned());
        }
    }

    /// A set of at most `capacity` flows. The kernel removes each one `timeout` after it was written.
    pub fn flows(
        name: &str,
        ip: Ip,
        capacity: usize,
        timeout: Duration,
        flows: impl IntoIterator<Item = Flow>,
    ) -> Self {
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let entry = |Flow { from, protocol, to }| {
            let [high, low] = to.port().to_be_bytes();
            let (from, to) = (octets(from), octets(to.ip()));
            let fields = [&from[..], &[protocol, 0, 0, 0], &to, &[high, low, 0, 0]];
            item(&key(&fields.concat()).bytes(NFTA_SET_ELEM_TIMEOUT, &timeout_ms.to_be_bytes()))
        };
        let fits = |flow: &Flow| Ip::of(flow.from) == ip && Ip::of(flow.to.ip()) == ip;
        let entries = flows.into_iter().filter(fits).take(capacity).map(entry);
        let address = Type::address(ip);
        let key = Type::concatenation(&[address, Type::PROTOCOL, address, Type::PORT]);
        Self {
            capacity: Some(capacity),
            ..Self::new(full_name(name, ip), TIMEOUT, key, entries.collect())
        }
    }

    /// Returns its name in the kernel.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns its elements as parts of a netlink list, the form in which the kernel also dumps them.
    pub fn encoded_elements(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.entries.iter().map(|entry| entry.0.as_bytes())
    }

    pub(crate) fn anonymous(kind: Type, keys: &BTreeSet<Vec<u8>>) -> Self {
        let entries = keys.iter().map(|bytes| item(&key(bytes))).collect();
        Self {
            // With a known size the kernel chooses a faster hash table.
            capacity: Some(keys.len()),
            ..Self::new(ANONYMOUS_SET.to_owned(), ANONYMOUS, kind, entries)
        }
    }

    pub(crate) fn anonymous_networks(ip: Ip, networks: Vec<IpNetwork>) -> Self {
        let (name, entries) = (ANONYMOUS_SET.to_owned(), intervals(ip, networks));
        Self::new(name, ANONYMOUS | INTERVAL, Type::address(ip), entries)
    }

    /// Maps 0 to the first address, 1 to the second, and so on.
    pub(crate) fn anonymous_map(ip: Ip, addresses: &[IpAddr]) -> Self {
        let entry = |(index, address): (u32, &IpAddr)| {
            item(&key(&index.to_ne_bytes()).data(NFTA_SET_ELEM_DATA, &octets(*address)))
        };
        let entries = (0..).zip(addresses).map(entry).collect();
        let name = ANONYMOUS_MAP.to_owned();
        Self {
            value: Some(Type::address(ip)),
            capacity: Some(addresses.len()),
            ..Self::new(name, ANONYMOUS | MAP, Type::INTEGER, entries)
        }
    }

    fn new(name: String, flags: u32, key: Type, entries: Vec<Attributes>) -> Self {
        Self {
            name,
            flags,
            key,
            value: None,
            capacity: None,
            entries: entries.into_iter().map(Entry).collect(),
        }
    }

    pub(crate) const fn is_map(&self) -> bool {
        self.value.is_some()
    }

    /// The attributes that define the set, apart from its name.
    pub(crate) fn definition(&self) -> Attributes {
        let mut all = Attributes::new()
            .number(NFTA_SET_FLAGS, self.flags)
            .number(NFTA_SET_KEY_TYPE, self.key.id)
            .number(NFTA_SET_KEY_LEN, self.key.bytes);
        if let Some(value) = self.value {
            all = all
                .number(NFTA_SET_DATA_TYPE, value.id)
                .number(NFTA_SET_DATA_LEN, value.bytes);
        }
        if let Some(capacity) = self.capacity {
            let size = u32::try_from(capacity).unwrap_or(u32::MAX);
            let description = Attributes::new().number(NFTA_SET_DESC_SIZE, size);
            all = all.nested(NFTA_SET_DESC, &description);
        }
        all.bytes(NFTA_SET_USERDATA, &self.user_data())
    }

    /// Every `nft` on the host parses this. It has only plain numbers, and none of the serialised `typeof` expressions on
    /// which other versions crash.
    fn user_data(&self) -> Vec<u8> {
        const KEY_BYTE_ORDER: u8 = 0;
        const VALUE_BYTE_ORDER: u8 = 1;
        const AUTO_MERGE: u8 = 2;
        let fields = [
            Some((KEY_BYTE_ORDER, self.key.order as u32)),
            self.value.map(|of| (VALUE_BYTE_ORDER, of.order as u32)),
            (self.flags == INTERVAL).then_some((AUTO_MERGE, 1)),
        ];
        let encode = |(kind, value): (u8, u32)| [kind, 4].into_iter().chain(value.to_ne_bytes());
        fields.into_iter().flatten().flat_map(encode).collect()
    }
}

pub(crate) fn full_name(name: &str, ip: Ip) -> String {
    format!("{name}_{ip}")
}

fn key(bytes: &[u8]) -> Attributes {
    Attributes::new().data(NFTA_SET_ELEM_KEY, bytes)
}

fn item(element: &Attributes) -> Attributes {
    Attributes::new().nested(NFTA_LIST_ELEM, element)
}

/// The kernel stores an interval as two elements: its first address, and an end marker at the address after its last.
/// An interval up to the highest address has no marker. As `nft` does, this also marks a gap at address 0.
fn intervals(ip: Ip, networks: impl IntoIterator<Item = IpNetwork>) -> Vec<Attributes> {
    let ranges = merged(networks.into_iter().filter(|of| Ip::of(of.ip()) == ip));
    let gap = ranges.first().filter(|(first, _)| *first != 0);
    let entries = ranges
        .iter()
        .map(|&(first, last)| interval(ip, first, last));
    gap.map(|_| end(ip, 0)).into_iter().chain(entries).collect()
}

fn interval(ip: Ip, first: u128, last: u128) -> Attributes {
    let start = item(&bound(ip, first));
    if last == u128::MAX >> (8 * (16 - ip.address_bytes())) {
        start
    } else {
        start.and(&end(ip, last + 1))
    }
}

fn bound(ip: Ip, address: u128) -> Attributes {
    key(&address.to_be_bytes()[usize::from(16 - ip.address_bytes())..])
}

fn end(ip: Ip, at: u128) -> Attributes {
    item(&bound(ip, at).number(NFTA_SET_ELEM_FLAGS, NFT_SET_ELEM_INTERVAL_END))
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// Returns first and last addresses in order. The kernel refuses intervals that overlap.
fn merged(networks: impl Iterator<Item = IpNetwork>) -> Vec<(u128, u128)> {
    let mut ranges: Vec<_> = networks
        .map(|of| (number(of.network()), number(of.broadcast())))
        .collect();
    ranges.sort_unstable();
    ranges.dedup_by(|(first, last), (_, end)| {
        let joins = *first <= end.saturating_add(1);
        if joins {
            *end = (*end).max(*last);
        }
        joins
    });
    ranges
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn an_amended_set_equals_the_whole_one_and_stays_in_order() {
        let cidrs = |texts: &[&str]| {
            Vec::from_iter(texts.iter().map(|of| of.parse::<IpNetwork>().unwrap()))
        };
        let part = |texts: &[&str]| {
            let ranges = cidrs(texts)
                .into_iter()
                .map(|of| of.network()..=of.broadcast());
            [Set::intervals("all", Ip::V4, ranges)]
        };
        let mut set = Set::networks(
            "all",
            Ip::V4,
            cidrs(&["10.1.0.0/16", "10.5.0.0/16", "255.0.0.0/8"]),
        );
        set.amend(
            &part(&["10.5.0.0/16"]),
            &part(&["10.4.0.0/15", "9.0.0.0/8"]),
        );
        let all = cidrs(&["9.0.0.0/8", "10.1.0.0/16", "10.4.0.0/15", "255.0.0.0/8"]);
        // The gap's marker and the interval without an end have other lengths than the rest.
        let sorted = intervals(Ip::V4, all.clone());
        assert!(
            set.encoded_elements()
                .eq(sorted.iter().map(Attributes::as_bytes))
        );
        assert_eq!(set, Set::networks("all", Ip::V4, all));
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(46),
            ..ProptestConfig::default()
        })]

        #[test]
        fn merged_ranges_are_apart_and_cover_exactly_the_networks(
            parts in prop::collection::vec((any::<u8>(), 0..=8_u8), 0..12),
            is_v4: bool,
        ) {
            let address = |top: u8| match is_v4 {
                true => IpAddr::from([top, 0, 0, 0]),
                false => IpAddr::from([u16::from(top) << 8, 0, 0, 0, 0, 0, 0, 0]),
            };
            let networks = parts.iter().map(|(top, bits)| IpNetwork::new(address(*top), *bits).unwrap());
            let ranges = merged(networks.clone());
            prop_assert!(ranges.windows(2).all(|pair| pair[0].1 + 1 < pair[1].0));
            for top in 0..=u8::MAX {
                let number = u128::from(top) << if is_v4 { 24 } else { 120 };
                let is_in = ranges.iter().any(|(first, last)| (*first..=*last).contains(&number));
                prop_assert_eq!(is_in, networks.clone().any(|of| of.contains(address(top))));
            }
        }
    }
}

//! Ports of policies as prefixes, which is how the kernel's trie has them.

use clustermesh_api::manifest::{PolicyPort, PolicyProtocol, PortNumberOrName};
use clustermesh_ebpf_abi::{POLICY_BASE_BITS, POLICY_PORT_BITS, PolicyKey};
use serde::{Deserialize, Serialize};

use super::PortSet;
use crate::policy::{ALL_PORTS, Attempt, Subject};

/// Ports as the trie has them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(in crate::policy) struct PortPrefix {
    pub(super) prefix_len_bits: u32,
    pub(super) protocol: u8,
    pub(super) port: u16,
}

impl PortPrefix {
    /// Every port of every protocol.
    pub(super) const ALL: Self = Self {
        prefix_len_bits: POLICY_BASE_BITS,
        protocol: 0,
        port: 0,
    };

    /// The ports that an entry is for.
    pub(in crate::policy) const fn of_key(key: &PolicyKey) -> Self {
        Self {
            prefix_len_bits: key.prefix_len_bits,
            protocol: key.protocol,
            port: u16::from_be_bytes(key.port_be),
        }
    }

    pub(super) const fn one(protocol: PolicyProtocol, port: u16) -> Self {
        Self {
            prefix_len_bits: POLICY_PORT_BITS,
            protocol: protocol.number(),
            port,
        }
    }
}

impl Subject {
    /// Whether an attempt goes to a port of these pods that a rule names.
    pub(in crate::policy) fn has_named_port(
        &self,
        ports: &[PolicyPort],
        attempt: &Attempt,
    ) -> bool {
        let asked = (attempt.protocol, attempt.port);
        self.ports_named(&names_of(ports))
            .any(|own| (own.protocol, own.port) == asked)
    }

    /// Its ports that have these names.
    pub(super) fn ports_named<'a>(
        &'a self,
        names: &'a [(PolicyProtocol, Box<str>)],
    ) -> impl Iterator<Item = PortPrefix> + 'a {
        let own = self.named_ports.iter();
        own.filter(|(name, protocol, _)| {
            let mut wanted = names.iter();
            wanted.any(|(other, named)| protocol == other && name == named)
        })
        .map(|(_, protocol, port)| PortPrefix::one(*protocol, *port))
    }
}

pub(super) fn names_of(ports: &[PolicyPort]) -> Vec<(PolicyProtocol, Box<str>)> {
    let names = ports.iter().filter_map(|port| match &port.port {
        Some(PortNumberOrName::Name(name)) => Some((port.protocol, name.as_str().into())),
        _ => None,
    });
    names.collect()
}

/// Ports with numbers as prefixes; no ports at all = every port of every protocol.
pub(super) fn port_prefixes(ports: &[PolicyPort]) -> Vec<PortPrefix> {
    if ports.is_empty() {
        return vec![PortPrefix::ALL];
    }
    let prefixes = |port: &PolicyPort| {
        let range = match port.port {
            None => ALL_PORTS,
            Some(PortNumberOrName::Number(first)) => {
                let last = port.end_port.map_or(first, i64::from);
                (u16::try_from(first).ok()?, u16::try_from(last).ok()?)
            }
            // See `names_of`.
            Some(PortNumberOrName::Name(_)) => return None,
        };
        Some(PortSet::range(port.protocol.number(), range).prefixes())
    };
    ports.iter().filter_map(prefixes).flatten().collect()
}

/// Types of ICMP messages, which the kernel's programs take for ports.
pub(in crate::policy) fn icmp_prefixes(types: &[(u8, u8)]) -> Vec<PortPrefix> {
    let prefix = |(protocol, kind): &(u8, u8)| PortPrefix {
        prefix_len_bits: POLICY_PORT_BITS,
        protocol: *protocol,
        port: (*kind).into(),
    };
    types.iter().map(prefix).collect()
}

/// Whole IP protocols.
pub(in crate::policy) fn protocol_prefixes(numbers: &[u8]) -> impl Iterator<Item = PortPrefix> {
    let whole = |number: &u8| PortSet::range(*number, ALL_PORTS).prefixes();
    numbers.iter().flat_map(whole)
}

/// Whether an attempt goes to one of these ports. Names count as none.
pub(in crate::policy) fn is_port_of(ports: &[PolicyPort], attempt: &Attempt) -> bool {
    let ranges = PortSet::of(&port_prefixes(ports)).ranges_of(attempt.protocol);
    ranges
        .iter()
        .any(|(first, last)| (*first..=*last).contains(&attempt.port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_of_ports_is_its_prefixes() {
        for (first, last) in [
            (1, 65535),
            (0, 65535),
            (80, 80),
            (1000, 2000),
            (65535, 65535),
        ] {
            let mut next = u32::from(first);
            for prefix in PortSet::range(6, (first, last)).prefixes() {
                assert_eq!((prefix.protocol, u32::from(prefix.port)), (6, next));
                next += 1 << (POLICY_PORT_BITS - prefix.prefix_len_bits);
            }
            assert_eq!(next, u32::from(last) + 1);
        }
    }
}

//! Egress policies as a node remembers them over a reboot, until it has the records again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use clustermesh_ebpf_abi::{EGRESS_EXCEPTION, EGRESS_OTHERS, EgressKey, EgressValue};
use serde::{Deserialize, Serialize};

/// Entries of selected identities, and the numbers of sets of addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownEgress {
    /// Sorted.
    pub entries: Vec<KnownEntry>,
    /// See [`super::Service::numbers`].
    pub numbers: Vec<KnownAddresses>,
    /// See [`super::Service::devices`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<String, Vec<IpAddr>>,
    /// Addresses that the machine has for its service as a gateway only.
    pub taken: BTreeSet<IpAddr>,
    /// Addresses that gateways share by policies that name this one.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub sharable: BTreeSet<IpAddr>,
    /// The gateway is being drained.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub drains: bool,
    /// The gateway has given up its shared addresses. Another one may have them, whatever the cached records say.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_fenced: bool,
}

/// An entry of the map, without its gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KnownEntry {
    identity: u32,
    address: Ipv6Addr,
    /// As the map counts them.
    bits: u32,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_exception: bool,
}

/// A set of addresses and its number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownAddresses {
    /// The addresses.
    pub addresses: Vec<IpAddr>,
    /// Their number.
    pub number: u8,
}

impl KnownEntry {
    /// Takes an entry without its gateway.
    #[must_use]
    pub fn of((key, value): (&EgressKey, &EgressValue)) -> Self {
        Self {
            identity: key.identity,
            address: key.address.into(),
            bits: key.prefix_len_bits,
            is_exception: value.flags & (EGRESS_EXCEPTION | EGRESS_OTHERS) != 0,
        }
    }

    /// Returns the entry without a gateway: it drops packets, unless it is an exception.
    #[must_use]
    pub fn closed(&self) -> (EgressKey, EgressValue) {
        let key = EgressKey {
            prefix_len_bits: self.bits,
            identity: self.identity,
            address: self.address.octets(),
        };
        let flags = if self.is_exception {
            EGRESS_EXCEPTION
        } else {
            0
        };
        (
            key,
            EgressValue {
                node_index: 0,
                flags,
            },
        )
    }
}

//! Typed nftables tables, and their encoding as nfnetlink batches. `clustermesh-netlink` sends them.
//!
//! The agent does not run the program `nft`, because that parses the tables of all other programs first. Versions before
//! 1.1.2 crash on the user data that later ones store with a set, and no one version suits every host.
//!
//! Rules compile to the expressions that `nft` would choose, so `nft list ruleset` shows them in its usual syntax. The tests
//! of `clustermesh-netlink` compare the two. Numbers are those of `linux/netfilter/nf_tables.h`.

mod attributes;
mod batch;
mod expression;
mod replies;
mod rule;
mod set;
mod table;

use std::fmt;
use std::net::IpAddr;

pub use batch::{Batch, table_query};
pub use rule::{Direction, End, Protocol, Rule, ct, tcp};
pub use set::{Flow, Set};
pub use table::{Chain, Hook, Table, TableId, priority};

/// An IP version. Tables of family `inet` see both, but each set and each address match is for one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ip {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Ip {
    /// Both versions.
    pub const BOTH: [Self; 2] = [Self::V4, Self::V6];

    /// The version of an address.
    #[must_use]
    pub const fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    const fn nfproto(self) -> u8 {
        match self {
            Self::V4 => 2,
            Self::V6 => 10,
        }
    }

    const fn address_bytes(self) -> u8 {
        match self {
            Self::V4 => 4,
            Self::V6 => 16,
        }
    }
}

impl fmt::Display for Ip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V4 => "ip",
            Self::V6 => "ip6",
        })
    }
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

//! Tables and chains.

use std::fmt;

use crate::{Rule, Set};

/// The priorities that `nft` has names for. Chains with a lower one run first.
pub mod priority {
    /// Before conntrack.
    pub const RAW: i32 = -300;
    /// After conntrack, before DNAT.
    pub const MANGLE: i32 = -150;
    /// After DNAT, before SNAT.
    pub const FILTER: i32 = 0;
}

const NFPROTO_INET: u8 = 1;
const NFPROTO_ARP: u8 = 3;
const NFPROTO_NETDEV: u8 = 5;

/// Family and name of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableId {
    pub(crate) family: u8,
    pub(crate) name: &'static str,
    pub(crate) is_owned: bool,
}

impl TableId {
    /// A table for IPv4 and IPv6.
    #[must_use]
    pub const fn inet(name: &'static str) -> Self {
        let family = NFPROTO_INET;
        Self {
            family,
            name,
            is_owned: false,
        }
    }

    /// A table for packets at devices.
    #[must_use]
    pub const fn netdev(name: &'static str) -> Self {
        let family = NFPROTO_NETDEV;
        Self {
            family,
            name,
            is_owned: false,
        }
    }

    /// A table for ARP. Its chains need [`Hook::ArpInput`].
    #[must_use]
    pub const fn arp(name: &'static str) -> Self {
        Self {
            family: NFPROTO_ARP,
            ..Self::inet(name)
        }
    }
}

impl TableId {
    /// The table belongs to the socket that writes it, and ends with it (`flags owner`, Linux 5.12). No other program can
    /// change it, and `flush ruleset` spares it.
    #[must_use]
    pub const fn owned(self) -> Self {
        Self {
            is_owned: true,
            ..self
        }
    }

    /// Returns the table that a saved `nft list ruleset` makes of this one. Versions before 0.9.9 omit the flag `owner`.
    #[must_use]
    pub const fn as_saved(self) -> Self {
        Self {
            family: self.family,
            name: self.name.trim_ascii_end(),
            is_owned: false,
        }
    }

    /// See [`Self::owned`].
    #[must_use]
    pub const fn is_owned(self) -> bool {
        self.is_owned
    }

    /// Its `NFPROTO_*` number.
    #[must_use]
    pub const fn family(self) -> u8 {
        self.family
    }

    /// Its name within the family.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.name
    }
}

impl fmt::Display for TableId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let family = match self.family {
            NFPROTO_NETDEV => "netdev",
            NFPROTO_ARP => "arp",
            _ => "inet",
        };
        write!(f, "{family} {}", self.name)
    }
}

/// The content of a table. A [`Batch`](crate::Batch) writes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    /// Its family and name.
    pub id: TableId,
    /// Its named sets.
    pub sets: Vec<Set>,
    /// Its chains, in any order.
    pub chains: Vec<Chain>,
}

impl Table {
    /// Returns the number of rules in all chains.
    #[must_use]
    pub fn rule_count(&self) -> usize {
        self.chains.iter().map(|chain| chain.rules.len()).sum()
    }

    /// Returns a table with copies of some chains, which run directly after their originals. Their rules must not use named sets.
    #[must_use]
    pub fn behind(&self, id: TableId, chains: &[&str]) -> Self {
        let named = self
            .chains
            .iter()
            .filter(|chain| chains.contains(&chain.name.as_str()));
        let mut chains: Vec<Chain> = named.cloned().collect();
        for base in chains.iter_mut().filter_map(|chain| chain.base.as_mut()) {
            base.priority += 1;
        }
        Self {
            id,
            sets: Vec::new(),
            chains,
        }
    }
}

/// The place at which a base chain sees packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    /// Received packets, before routing.
    Prerouting,
    /// Packets for this host.
    Input,
    /// Packets that this host forwards.
    Forward,
    /// Packets from this host.
    Output,
    /// Outgoing packets, after routing.
    Postrouting,
    /// Frames that leave by this device. It needs a `netdev` table and Linux 5.16.
    Egress(&'static str),
    /// ARP packets that arrive.
    ArpInput,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Base {
    pub kind: &'static str,
    pub hook: Hook,
    pub priority: i32,
}

/// A list of rules. Base chains accept the packets that no rule decides on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    pub(crate) name: String,
    pub(crate) base: Option<Base>,
    pub(crate) rules: Vec<Rule>,
}

impl Chain {
    /// A chain that only `jump` and `goto` reach.
    #[must_use]
    pub fn regular(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            base: None,
            rules: Vec::new(),
        }
    }

    /// A base chain that sees every packet.
    #[must_use]
    pub fn filter(name: &str, hook: Hook, priority: i32) -> Self {
        Self::base(name, "filter", hook, priority)
    }

    /// A base chain that sees the first packet of each connection, and may do NAT.
    #[must_use]
    pub fn nat(name: &str, hook: Hook, priority: i32) -> Self {
        Self::base(name, "nat", hook, priority)
    }

    /// A base chain for packets from this host. The kernel routes them again if their mark changes.
    #[must_use]
    pub fn route(name: &str, priority: i32) -> Self {
        Self::base(name, "route", Hook::Output, priority)
    }

    fn base(name: &str, kind: &'static str, hook: Hook, priority: i32) -> Self {
        Self {
            base: Some(Base {
                kind,
                hook,
                priority,
            }),
            ..Self::regular(name)
        }
    }

    /// Appends rules, except those that no packet can match.
    #[must_use]
    pub fn with(mut self, rules: impl IntoIterator<Item = Rule>) -> Self {
        self.rules.extend(rules.into_iter().filter(Rule::can_match));
        self
    }
}

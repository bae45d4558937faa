//! The work that policies give this gateway, and the parts of it that fail.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// Sets of source addresses, each with its number in packet marks.
pub type Numbers = BTreeMap<Vec<IpAddr>, u8>;

/// Tasks of this node as a gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Duty {
    /// Policies name this node.
    pub is_gateway: bool,
    /// Source addresses for outgoing packets.
    pub addresses: Numbers,
    /// Those among them that the machine has for itself. They are never taken.
    pub own: BTreeSet<IpAddr>,
    /// Addresses that this gateway has for now, and shares with others.
    pub shared: BTreeSet<IpAddr>,
    /// Needs of each policy, by its name.
    pub policies: BTreeMap<String, Needs>,
}

/// A policy's needs on its gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// Source addresses of outgoing packets; empty = any.
    pub addresses: Vec<IpAddr>,
    /// An address of each outside network.
    pub outside: Vec<IpAddr>,
    /// TCP ports there, one of which must answer; empty = none is checked.
    pub checks: Vec<SocketAddr>,
    /// Why this machine cannot fulfil them, if that is known already.
    pub refusal: Option<String>,
}

/// Parts of the duty that this node cannot fulfil, with the reasons.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    /// Reason why it can serve no policy at all; empty = it can.
    pub all: String,
    /// Reasons why it cannot serve single policies, by name.
    pub policies: BTreeMap<String, String>,
    /// Why it could not serve some that others serve now. That keeps them from coming back at once.
    pub past: BTreeMap<String, String>,
}

impl Faults {
    /// True if all is well now.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.all.is_empty() && self.policies.is_empty()
    }
}

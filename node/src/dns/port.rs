//! Leaves the DNS port to a server of the host that had it first.
//!
//! dnsmasq listens on all addresses by default, and does not start while the agent has the port on one of them. So the agent must
//! not take the port while that server restarts, or has yet to start after a boot.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use socket2::Type;

use super::listen::bind;

/// The addresses at which another program has had the port.
pub(super) const PORT_FILE: &str = "dns-port.json";
/// Time for which that program must be gone until the agent takes the port.
pub(super) const FREE_FOR_MS: u64 = 120_000;
/// The agent's own earlier sockets close within this time.
const OWN_CLOSE_MS: u64 = 5_000;

/// The socket that has a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Holder {
    Nobody,
    /// A socket on this address, as the agent's are.
    Specific,
    /// A socket on all addresses.
    Wildcard,
}

impl Holder {
    pub fn of(at: SocketAddr) -> Self {
        let is_taken = |ip| {
            [Type::STREAM, Type::DGRAM].into_iter().any(|kind| {
                let bound = bind(SocketAddr::new(ip, at.port()), kind, false);
                bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
            })
        };
        // No host has these addresses (RFC 5737, RFC 3849), so only a wildcard socket conflicts with them.
        let nobodys: IpAddr = match at {
            SocketAddr::V4(_) => Ipv4Addr::new(192, 0, 2, 255).into(),
            SocketAddr::V6(_) => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0).into(),
        };
        if !is_taken(at.ip()) {
            Self::Nobody
        } else if is_taken(nobodys) {
            Self::Wildcard
        } else {
            Self::Specific
        }
    }
}

/// Remembers who had the port. Times are milliseconds since the agent's start.
#[derive(Default)]
pub(super) struct PortGuard {
    taken_since: BTreeMap<SocketAddr, u64>,
    /// When another program was last seen.
    foreign: BTreeMap<SocketAddr, u64>,
}

impl PortGuard {
    /// `foreign` is what [`Self::foreign`] returned in an earlier run.
    pub fn new(foreign: &BTreeSet<SocketAddr>) -> Self {
        Self {
            taken_since: BTreeMap::new(),
            foreign: foreign.iter().map(|at| (*at, 0)).collect(),
        }
    }

    /// Returns whether the agent may listen at an address where it does not yet.
    pub fn may_take(&mut self, at: SocketAddr, holder: Holder, now_ms: u64) -> bool {
        if holder == Holder::Nobody {
            self.taken_since.remove(&at);
            self.foreign
                .retain(|_, seen_ms| now_ms < *seen_ms + FREE_FOR_MS);
            return !self.foreign.contains_key(&at);
        }
        let since_ms = *self.taken_since.entry(at).or_insert(now_ms);
        if holder == Holder::Wildcard || now_ms >= since_ms + OWN_CLOSE_MS {
            self.foreign.insert(at, now_ms);
        }
        false
    }

    /// Returns the addresses that are left to another program.
    pub fn foreign(&self) -> BTreeSet<SocketAddr> {
        self.foreign.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Holder::{Nobody, Specific, Wildcard};
    use super::*;

    const AT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 1, 0, 1)), 53);

    #[test]
    fn a_port_of_another_program_is_taken_only_after_it_has_been_free_for_long() {
        for holder in [Wildcard, Specific] {
            let mut guard = PortGuard::default();
            for now_ms in [0, OWN_CLOSE_MS] {
                assert!(!guard.may_take(AT, holder, now_ms));
            }
            assert!(!PortGuard::new(&guard.foreign()).may_take(AT, Nobody, 0));
            assert!(!guard.may_take(AT, Nobody, FREE_FOR_MS));
            assert!(guard.may_take(AT, Nobody, OWN_CLOSE_MS + FREE_FOR_MS));
            assert!(guard.foreign().is_empty());
        }
        // An earlier agent that has only just ended delays nothing.
        for (holder, expected) in [(Specific, true), (Wildcard, false)] {
            let mut guard = PortGuard::default();
            assert!(!guard.may_take(AT, holder, 0));
            assert_eq!(guard.may_take(AT, Nobody, 1_000), expected);
        }
    }

    #[test]
    fn the_holder_is_told_by_binding() {
        crate::netlink::test_support::in_own_namespace(async {
            assert_eq!(Holder::of(AT), Nobody);
            for (at, expected) in [(AT, Specific), (([0; 4], 53).into(), Wildcard)] {
                let _socket = bind(at, Type::DGRAM, false).unwrap();
                assert_eq!(Holder::of(AT), expected);
            }
        });
    }
}

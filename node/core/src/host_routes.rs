//! How a VM's routes into the mesh get along with those that the host has for other networks.
//!
//! An exception returns only addresses that no member has. The host's routes are not encrypted, and a packet does not show
//! whether a program has meant a pod or a host with the same address.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

/// Limit of entries in each list.
pub const ENTRIES_MAX: usize = 64;
/// Routes with a shorter prefix count as default routes. VPN clients use 0.0.0.0/1 and 128.0.0.0/1 for that.
const SPECIFIC_BITS_MIN: u8 = 8;

/// `[routes]` in a VM's configuration.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct RouteSettings {
    /// Parts of the cluster's pod ranges that stay with the host's routes.
    pub except: Vec<IpNetwork>,
    /// Routes of the host from which the mesh may take addresses without a warning.
    pub take_over: Vec<IpNetwork>,
}

/// A route of another program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostRoute {
    /// Its prefix.
    pub destination: IpNetwork,
    /// The outgoing device, if it has only one.
    pub device: Option<u32>,
    /// It is in the main table.
    pub is_main: bool,
}

/// The host's claim to addresses that the mesh takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// A route.
    Route(HostRoute),
    /// An entry of [`RouteSettings::except`].
    Exception(IpNetwork),
}

/// Whether the prefixes share an address.
#[must_use]
pub fn overlap(one: IpNetwork, other: IpNetwork) -> bool {
    one.contains(other.network()) || other.contains(one.network())
}

fn covers(outer: IpNetwork, inner: IpNetwork) -> bool {
    outer.prefix() <= inner.prefix() && outer.contains(inner.network())
}

fn halves(range: IpNetwork) -> impl Iterator<Item = IpNetwork> {
    [range.network(), range.broadcast()]
        .into_iter()
        .filter_map(move |end| {
            let half = IpNetwork::new(end, range.prefix() + 1).ok()?;
            IpNetwork::new(half.network(), half.prefix()).ok()
        })
}

impl RouteSettings {
    /// The fewest prefixes that have all addresses of `ranges` apart from the exceptions.
    #[must_use]
    pub fn without_exceptions(&self, ranges: &[IpNetwork]) -> Vec<IpNetwork> {
        let (mut open, mut parts) = (ranges.to_vec(), Vec::new());
        while let Some(part) = open.pop() {
            if !self.is_excepted(part) {
                parts.push(part);
            } else if !self.except.iter().any(|except| covers(*except, part)) {
                open.extend(halves(part));
            }
        }
        parts.sort_unstable();
        parts
    }

    /// Whether an exception has an address of this prefix.
    #[must_use]
    pub fn is_excepted(&self, prefix: IpNetwork) -> bool {
        self.except.iter().any(|except| overlap(*except, prefix))
    }

    /// The routes for the cluster's `ranges`, beside those for the `blocks` of members. The host keeps its own routes within a range.
    #[must_use]
    pub fn range_routes(
        &self,
        ranges: &[IpNetwork],
        blocks: &[IpNetwork],
        host: &[HostRoute],
    ) -> Vec<IpNetwork> {
        let is_within = |route: &IpNetwork| ranges.iter().any(|range| covers(*range, *route));
        let main = host.iter().filter(|route| route.is_main);
        let kept = Vec::from_iter(main.map(|route| route.destination).filter(is_within));
        let mut parts = self.without_exceptions(ranges);
        // A smaller part would win by its longer prefix.
        parts.retain(|part| !kept.iter().chain(blocks).any(|other| covers(*other, *part)));
        parts
    }

    /// The exceptions, and the host's routes within the cluster's `ranges`.
    #[must_use]
    pub fn left_to_host(&self, ranges: &[IpNetwork], host: &[HostRoute]) -> Vec<IpNetwork> {
        let routes = host.iter().map(|route| route.destination);
        let within = routes.filter(|route| ranges.iter().any(|range| covers(*range, *route)));
        within.chain(self.except.iter().copied()).collect()
    }

    /// Whether losing addresses of this route deserves a warning.
    #[must_use]
    pub fn guards(&self, route: &HostRoute) -> bool {
        let mut decided = self.take_over.iter().chain(&self.except);
        route.destination.prefix() >= SPECIFIC_BITS_MIN
            && !decided.any(|entry| covers(*entry, route.destination))
    }

    /// The host's claims that overlap one of the `taken` prefixes, each with such a prefix.
    #[must_use]
    pub fn conflicts(&self, taken: &[IpNetwork], host: &[HostRoute]) -> Vec<(Claim, IpNetwork)> {
        let start = |prefix: IpNetwork| (prefix.network(), prefix.prefix());
        let sorted = BTreeSet::from_iter(taken.iter().map(|prefix| start(*prefix)));
        // Pods of a VPC have single addresses in the VM's own subnet.
        let first_overlap = |claim: IpNetwork, has_singles: bool| {
            let around =
                (0..=claim.prefix()).filter_map(|bits| IpNetwork::new(claim.network(), bits).ok());
            let around = around.map(start).filter(|prefix| sorted.contains(prefix));
            let within = sorted.range(start(claim)..=(claim.broadcast(), u8::MAX));
            let within = within
                .filter(|(first, bits)| has_singles || *bits < IpNetwork::from(*first).prefix());
            let (first, bits) = around.chain(within.copied()).next()?;
            IpNetwork::new(first, bits).ok()
        };
        let exceptions = self
            .except
            .iter()
            .filter_map(|except| Some((Claim::Exception(*except), first_overlap(*except, true)?)));
        let routes = host.iter().filter(|route| self.guards(route));
        let routes = routes.filter_map(|route| {
            Some((
                Claim::Route(*route),
                first_overlap(route.destination, false)?,
            ))
        });
        exceptions.chain(routes).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn cidr(text: &str) -> IpNetwork {
        text.parse().unwrap()
    }

    fn route(destination: IpNetwork) -> HostRoute {
        HostRoute {
            destination,
            device: None,
            is_main: true,
        }
    }

    fn prefix(bits: std::ops::RangeInclusive<u8>) -> impl Strategy<Value = IpNetwork> {
        (any::<u8>(), bits).prop_map(|(last, bits)| {
            let any = IpNetwork::new([10, 1, 0, last].into(), bits).unwrap();
            IpNetwork::new(any.network(), bits).unwrap()
        })
    }

    #[test]
    fn default_routes_accepted_ones_and_single_pods_are_no_conflict() {
        let settings = RouteSettings {
            except: vec![cidr("fd01:0:0:7::/64")],
            take_over: vec![cidr("10.0.0.0/8")],
        };
        let taken = ["10.2.0.0/24", "100.66.0.0/24", "172.31.0.9/32"].map(cidr);
        let host = ["0.0.0.0/1", "10.2.0.0/16", "172.31.0.0/20", "100.66.0.7/32"];
        let host = host.map(cidr).map(route);
        let expected = [(Claim::Route(host[3]), taken[1])];
        assert_eq!(settings.conflicts(&taken, &host), expected);
        assert_eq!(settings.without_exceptions(&[cidr("fd01::/48")]).len(), 16);
    }

    proptest! {
        #[test]
        fn an_address_stays_with_the_host_only_by_an_exception_or_its_own_route(
            except in vec(prefix(23..=32), 0..4),
            blocks in vec(prefix(27..=30), 0..4),
            host in vec(prefix(22..=31), 0..4),
        ) {
            let (range, settings) = (cidr("10.1.0.0/24"), RouteSettings { except, ..RouteSettings::default() });
            let routes = Vec::from_iter(host.iter().copied().map(route));
            let parts = settings.range_routes(&[range], &blocks, &routes);
            for address in (0..=255).map(|last| IpAddr::from([10, 1, 0, last])) {
                let longest = |all: &[IpNetwork]| all.iter().filter(|cidr| cidr.contains(address)).map(|cidr| cidr.prefix()).max();
                // The blocks are in a table that comes first.
                if longest(&blocks).is_none() {
                    let is_kept = longest(&settings.except).is_some() || longest(&host) >= Some(24);
                    prop_assert_eq!(longest(&parts) > longest(&host), !is_kept, "{}", address);
                }
            }
            prop_assert!(parts.iter().all(|part| !host.contains(part)));
            let conflicts = settings.conflicts(&blocks, &routes);
            let claims = settings.except.iter().map(|cidr| (Claim::Exception(*cidr), *cidr));
            let guarded = routes.iter().filter(|route| settings.guards(route));
            for (claim, prefix) in claims.chain(guarded.map(|route| (Claim::Route(*route), route.destination))) {
                let named = conflicts.iter().find(|(found, _)| *found == claim);
                prop_assert_eq!(named.is_some(), blocks.iter().any(|block| overlap(*block, prefix)));
                prop_assert!(named.is_none_or(|(_, block)| overlap(*block, prefix)));
            }
        }
    }
}

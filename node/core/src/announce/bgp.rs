//! Turns a neighbor's advertisements into routes, and selects among the routes of routers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use clustermesh_api::bgp::{
    Attributes, Community, Drain, LearntRoute, Neighbor, SessionSettings, Transport,
};
use clustermesh_api::manifest::{
    BgpAdvertisement, BgpBfd, BgpLearn, BgpNeighborSpec, BgpRouteKind, IpFamily,
};
use ipnetwork::IpNetwork;

use super::Vip;
use crate::hashes::hash;
use crate::records::NodeRecord;
use crate::srv6::Locator;

/// The session stays down, instead of connecting without its password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this node does not have the password {0}; create that Secret or BGPPassword. VMs get no passwords"
)]
pub struct MissingPassword(pub String);

/// Returns the settings of a node's session, without the password.
pub(crate) fn settings(
    spec: &BgpNeighborSpec,
    name: &str,
    node: &NodeRecord,
) -> Option<SessionSettings> {
    let address = spec.socket_address()?;
    let ipv4 = node.underlay.iter().find_map(|ip| match ip {
        IpAddr::V4(v4) => Some(*v4),
        IpAddr::V6(_) => None,
    });
    Some(SessionSettings {
        address,
        asn: spec.asn,
        local_asn: spec.local_asn,
        // RFC 6286 allows any number but 0.
        router_id: spec
            .router_id
            .or(ipv4)
            .unwrap_or_else(|| Ipv4Addr::from_bits(hash([name]).max(1))),
        hold_seconds: spec.hold_seconds(),
        restart_seconds: spec.restart_seconds(),
        other_next_hop: node
            .underlay
            .iter()
            .copied()
            .find(|ip| ip.is_ipv4() != address.is_ipv4()),
        keepalive_seconds: spec.keepalive_time_seconds,
        transport: Transport {
            source: spec.source_address,
            ttl: spec.ebgp_multihop,
            password: None,
        },
        srv6: false,
    })
}

fn network(ip: IpAddr, bits: u8) -> Option<IpNetwork> {
    IpNetwork::new(IpNetwork::new(ip, bits).ok()?.network(), bits).ok()
}

fn has_family(of: &BgpAdvertisement, ip: IpAddr) -> bool {
    of.family.is_none_or(|family| family == IpFamily::of(ip))
}

/// Returns the route for a Service's address, if the advertisement selects it.
pub(crate) fn prefix_of(of: &BgpAdvertisement, vip: &Vip) -> Option<IpNetwork> {
    let has_source = match &vip.pool {
        Some(pool) => {
            of.kind == BgpRouteKind::LoadBalancerIp
                && (of.pools.is_empty() || of.pools.contains(pool))
        }
        None => of.kind == BgpRouteKind::ExternalIp,
    };
    let is_selected = has_source
        && has_family(of, vip.address)
        && of
            .service_selector
            .as_ref()
            .is_none_or(|selector| selector.matches(|key| vip.labels.get(key).map(String::as_str)));
    let bits = match vip.address {
        IpAddr::V4(_) => of.aggregation_length.unwrap_or(32),
        IpAddr::V6(_) => of.aggregation_length_v6.unwrap_or(128),
    };
    network(vip.address, bits).filter(|_| is_selected)
}

/// The routes of one session.
#[derive(Default)]
pub(crate) struct Routes(BTreeMap<IpNetwork, Attributes>);

impl Routes {
    /// A prefix that is added again gets all communities and the highest preference. It stays while any source needs it.
    pub(crate) fn add(
        &mut self,
        of: &BgpAdvertisement,
        prefixes: impl IntoIterator<Item = (IpNetwork, Drain)>,
    ) {
        let communities = Vec::from_iter(of.parsed_communities());
        for (prefix, drain) in prefixes
            .into_iter()
            .filter(|(prefix, _)| has_family(of, prefix.ip()))
        {
            let route = self.0.entry(prefix).or_insert_with(|| Attributes {
                drain,
                ..Attributes::default()
            });
            route.communities.extend(&communities);
            route.local_preference = route.local_preference.max(of.local_preference);
            route.drain = route.drain.min(drain);
        }
    }

    /// Gives the routes to these pod CIDRs their SIDs.
    pub(crate) fn add_sids(&mut self, locator: Locator, pod_cidrs: &[IpNetwork]) {
        for prefix in pod_cidrs {
            if let Some(route) = self.0.get_mut(prefix) {
                route.sid = Some(locator.sid(prefix.is_ipv4()));
            }
        }
    }

    pub(crate) fn into_neighbor(
        self,
        spec: &BgpNeighborSpec,
        settings: SessionSettings,
    ) -> Neighbor {
        let mut neighbor = Neighbor {
            shutdown_seconds: spec.shutdown_seconds(),
            bfd: spec.bfd.as_ref().map(BgpBfd::settings),
            learn: spec.learn.as_ref().map(BgpLearn::settings),
            ..Neighbor::new(settings)
        };
        for (prefix, mut route) in self.0 {
            if route.drain != Drain::No {
                route.communities.push(Community::GRACEFUL_SHUTDOWN);
                route.local_preference = Some(0);
            }
            route.communities.sort_unstable();
            route.communities.dedup();
            neighbor.prefixes.insert(prefix);
            if route != Attributes::default() {
                neighbor.attributes.insert(prefix, route);
            }
        }
        neighbor
    }
}

/// Returns the next hops for each learnt prefix: those with the highest preference, and then the shortest AS path.
///
/// Prefixes within `mesh` are left out. As more specific routes they would take the host's packets out of tunnel and encryption.
pub fn select<'a>(
    routes: impl IntoIterator<Item = (&'a IpNetwork, &'a LearntRoute)>,
    mesh: &BTreeSet<IpNetwork>,
) -> BTreeMap<IpNetwork, BTreeSet<IpAddr>> {
    let lengths = BTreeSet::from_iter(mesh.iter().map(IpNetwork::prefix));
    let mut ranked: BTreeMap<_, BTreeMap<_, BTreeSet<_>>> = BTreeMap::new();
    for (prefix, route) in routes {
        let mut outer = lengths
            .range(..=prefix.prefix())
            .filter_map(|bits| network(prefix.ip(), *bits));
        if !outer.any(|outer| mesh.contains(&outer)) {
            let rank = (Reverse(route.local_preference), route.path_length);
            ranked
                .entry(*prefix)
                .or_default()
                .entry(rank)
                .or_default()
                .insert(route.next_hop);
        }
    }
    ranked
        .into_iter()
        .filter_map(|(prefix, hops)| Some((prefix, hops.into_values().next()?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use clustermesh_api::bgp::covers;
    use proptest::prelude::*;

    use super::*;

    fn prefix() -> impl Strategy<Value = IpNetwork> {
        (any::<u8>(), 0_u8..4)
            .prop_map(|(first, bits)| network([first, 0, 0, 0].into(), bits).unwrap())
    }

    proptest! {
        #[test]
        fn a_route_is_used_unless_another_beats_it_or_the_mesh_covers_it(
            drawn in prop::collection::vec((prefix(), 0_u32..2, 0_u32..2), 0..20),
            mesh in prop::collection::btree_set(prefix(), 0..3),
        ) {
            let routes = Vec::from_iter(drawn.into_iter().zip(0_u8..).map(|((prefix, local_preference, path_length), host)| {
                (prefix, LearntRoute { next_hop: [192, 0, 2, host].into(), local_preference, path_length, sid: None })
            }));
            let selected = select(routes.iter().map(|(prefix, route)| (prefix, route)), &mesh);
            for (prefix, route) in &routes {
                let is_beaten = routes.iter().any(|(of, other)| {
                    of == prefix && (other.local_preference, route.path_length) > (route.local_preference, other.path_length)
                });
                let is_used = selected.get(prefix).is_some_and(|hops| hops.contains(&route.next_hop));
                prop_assert_eq!(is_used, !is_beaten && !mesh.iter().any(|outer| covers(outer, prefix)));
            }
        }
    }
}

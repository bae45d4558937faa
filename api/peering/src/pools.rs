//! Compares the peers' pod ranges with this cluster's pools of LoadBalancer and egress addresses.

use clustermesh_api::manifest::{
    AddressRange, EgressIpPoolManifest, KIND_EGRESS_IP_POOL, KIND_LOAD_BALANCER_POOL,
    LoadBalancerPoolManifest, ManifestKind,
};
use clustermesh_api::records::ClusterConfig;
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::settings::POOL_OVERLAPS_PEER;
use clustermesh_keyspace::address::{cidrs_of, overlaps};
use clustermesh_keyspace::reader::Reader;
use ipnetwork::IpNetwork;

use super::relay::config_of;
use crate::settings::MAX_CIDRS_PER_CLUSTER;

/// The ranges of all pools, each with its pool's kind and name.
fn ranges(reader: &dyn Reader) -> Vec<(String, AddressRange)> {
    let mut found = Vec::new();
    for kv in reader.list(ManifestKind::LoadBalancerPool.prefix().as_bytes()) {
        if let Ok(pool) = LoadBalancerPoolManifest::decode(&kv.value) {
            let object = format!("{KIND_LOAD_BALANCER_POOL} {}", pool.metadata.name);
            found.extend(pool.spec.ranges().map(|range| (object.clone(), range)));
        }
    }
    for kv in reader.list(ManifestKind::EgressIpPool.prefix().as_bytes()) {
        if let Ok(pool) = EgressIpPoolManifest::decode(&kv.value) {
            let object = format!("{KIND_EGRESS_IP_POOL} {}", pool.metadata.name);
            let hosts = pool.spec.cidrs.iter().copied().map(AddressRange::hosts);
            found.extend(hosts.map(|range| (object.clone(), range)));
        }
    }
    found
}

/// The IPv4 addresses of all pools. No new range of a peer gets them.
pub(super) fn networks(reader: &dyn Reader) -> Vec<IpNetwork> {
    let all = ranges(reader).into_iter().map(|(_, range)| range);
    all.filter(|range| range.first.is_ipv4())
        .flat_map(cidrs_of)
        .collect()
}

/// A peer's pod CIDRs as this cluster sees them.
fn pod_ranges(copy: &ClusterConfig) -> Vec<IpNetwork> {
    let mapped = || copy.rewritten().into_iter().flat_map(|how| &how.pods.0);
    let claimed = copy
        .addressing()
        .into_iter()
        .flat_map(|facts| &facts.pod_cidrs);
    claimed
        .take(MAX_CIDRS_PER_CLUSTER)
        .copied()
        .filter(|range| !mapped().any(|(real, _)| overlaps((*real).into(), *range)))
        .chain(mapped().map(|(_, here)| IpNetwork::V4(*here)))
        .collect()
}

/// Names the collisions that no mapping has avoided: the pool came later, or the peer lacks `allow_overlap`.
pub fn conditions<'a>(reader: &dyn Reader, peers: impl Iterator<Item = &'a str>) -> Vec<Condition> {
    let pools = ranges(reader);
    if pools.is_empty() {
        return Vec::new();
    }
    let found = peers.filter_map(|peer| {
        pod_ranges(&config_of(reader, peer)?)
            .into_iter()
            .find_map(|pods| {
                let whole = AddressRange::whole(pods);
                let (pool, range) = pools.iter().find(|(_, range)| range.overlaps(&whole))?;
                let cause =
                    format!("its pod range {pods} overlaps the addresses {range} of {pool}");
                Some(POOL_OVERLAPS_PEER.raise(format!("peer {peer}"), cause))
            })
    });
    found.collect()
}

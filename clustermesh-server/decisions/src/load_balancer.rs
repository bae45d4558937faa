//! Addresses for Services of type LoadBalancer.
//!
//! A claim without an address is stored with the reason. It is tried again when a pool changes or an address is released.

mod allocator;

use std::net::IpAddr;

use clustermesh_api::manifest::{
    API_VERSION, AddressRange, EgressIpPoolManifest, KIND_EGRESS_IP_POOL, KIND_LOAD_BALANCER_IP,
    KIND_LOAD_BALANCER_POOL, LoadBalancerIpManifest, LoadBalancerIpSpec, LoadBalancerPoolManifest,
    Manifest, ManifestKind, Metadata, ServiceManifest, StoredLoadBalancerIp, StoredService,
};
use clustermesh_rpc::v1::ObjectOutcome;

use crate::address::Family;
use crate::draft::{Draft, store};
use crate::egress::pool::mesh_ranges;
use crate::keys;
use crate::manifests::{ApplyError, apply_plain, object_name};
use crate::reader::Reader;
use crate::settings::ClusterSettings;
use allocator::{Allocator, set_holder};

/// Below it, each allocated address has `NAMESPACE/NAME` of its claims, separated by commas.
const HOLDERS: &str = "clustermesh.io/alloc/lbips/";
const CLAIMS: ManifestKind = ManifestKind::LoadBalancerIp;
const POOLS: ManifestKind = ManifestKind::LoadBalancerPool;

fn pools(draft: &mut Draft<'_>) -> Vec<LoadBalancerPoolManifest> {
    draft.guard_prefix(POOLS.prefix());
    let stored = draft.list(POOLS.prefix().as_bytes());
    let pools = stored
        .iter()
        .filter_map(|kv| LoadBalancerPoolManifest::decode(&kv.value).ok());
    pools.collect()
}

fn stored_claim(reader: &dyn Reader, key: &[u8]) -> Option<StoredLoadBalancerIp> {
    StoredLoadBalancerIp::decode(&reader.get(key)?.value).ok()
}

/// Copies a claim's addresses to the status of its Service, if that has the type.
fn publish(draft: &mut Draft<'_>, namespace: &str, name: &str, addresses: &[IpAddr]) {
    let key = keys::bytes(&ManifestKind::Service.key(namespace, name));
    let service = draft
        .get(&key)
        .and_then(|kv| StoredService::decode(&kv.value).ok());
    if let Some(mut service) = service.filter(|service| service.object.spec.service_type.is_some())
    {
        service.status.load_balancer_ips = addresses.to_vec();
        store(draft, key, service.encode());
    }
}

pub(crate) fn apply(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    claim: LoadBalancerIpManifest,
) -> ObjectOutcome {
    let (namespace, name) = (
        claim.metadata.namespace.clone(),
        claim.metadata.name.clone(),
    );
    let (action, addresses) = Allocator::new(draft, settings).assign(draft, claim);
    publish(draft, &namespace, &name, &addresses);
    ObjectOutcome {
        kind: KIND_LOAD_BALANCER_IP.to_owned(),
        namespace,
        name,
        action: action.into(),
        addresses: addresses.iter().map(IpAddr::to_string).collect(),
        ..ObjectOutcome::default()
    }
}

/// Whether the server writes a claim for the Service. A Service with an owner has its claim from that owner.
pub(crate) fn has_claim(service: &ServiceManifest) -> bool {
    let spec = &service.spec;
    spec.service_type.is_some()
        || (service.metadata.owner.is_none() && !spec.external_ips.is_empty())
}

/// Writes the claim of a Service that is being applied, or deletes the one that it had. Returns the addresses.
pub(crate) fn of_service(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    service: &ServiceManifest,
    cluster_ips: &[IpAddr],
    had_claim: bool,
) -> Vec<IpAddr> {
    let metadata = &service.metadata;
    if !has_claim(service) {
        if had_claim {
            delete(draft, &metadata.namespace, &metadata.name);
        }
        return Vec::new();
    }
    let requested = service.spec.load_balancer_ip.map(|ip| ip.to_string());
    let mut spec =
        LoadBalancerIpSpec::requesting(metadata, requested.as_deref(), &service.spec.selector);
    spec.ip_families = cluster_ips.iter().copied().map(Family::of).collect();
    spec.external_traffic_policy = service.spec.external_traffic_policy;
    for port in &service.spec.ports {
        spec.ports
            .entry(port.protocol.name().to_owned())
            .or_default()
            .insert(port.port);
    }
    spec.external_ips.clone_from(&service.spec.external_ips);
    if service.spec.service_type.is_none() {
        spec = spec.without_pools();
    }
    let claim = LoadBalancerIpManifest {
        api_version: API_VERSION.to_owned(),
        kind: KIND_LOAD_BALANCER_IP.to_owned(),
        metadata: Metadata {
            name: metadata.name.clone(),
            namespace: metadata.namespace.clone(),
            ..Metadata::default()
        },
        spec,
    };
    Allocator::new(draft, settings).assign(draft, claim).1
}

/// Deletes a claim and releases its addresses. Returns false if there was none.
pub(crate) fn delete(draft: &mut Draft<'_>, namespace: &str, name: &str) -> bool {
    let key = keys::bytes(&CLAIMS.key(namespace, name));
    if let Some(claim) = stored_claim(draft, &key) {
        for address in claim.status.addresses.keys() {
            set_holder(draft, *address, &claim.object.metadata, false);
        }
    }
    publish(draft, namespace, name, &[]);
    draft.guard(key.clone());
    draft.delete(key)
}

/// Decides again about stored claims. Those that a full transaction leaves out wait for the next occasion.
fn revisit(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    which: impl Fn(&StoredLoadBalancerIp) -> bool,
) {
    draft.guard_prefix(CLAIMS.prefix());
    let stored = draft.list(CLAIMS.prefix().as_bytes());
    let claims = stored
        .iter()
        .filter_map(|kv| StoredLoadBalancerIp::decode(&kv.value).ok());
    let mut claims: Vec<_> = claims.filter(which).collect();
    // A claim that takes any address must not get one that another claim names.
    claims.sort_by_key(|claim| {
        (
            claim.object.spec.published.is_empty(),
            claim.object.spec.requested.is_empty(),
        )
    });
    let allocator = Allocator::new(draft, settings);
    for StoredLoadBalancerIp { object, status } in claims {
        if draft.is_full_step() {
            return;
        }
        let (namespace, name) = (
            object.metadata.namespace.clone(),
            object.metadata.name.clone(),
        );
        let (_, addresses) = allocator.assign(draft, object);
        if !addresses.iter().eq(status.addresses.keys()) {
            publish(draft, &namespace, &name, &addresses);
        }
    }
}

/// Decides again about the claims that wait for an address.
pub(crate) fn retry_waiting(draft: &mut Draft<'_>, settings: &ClusterSettings) {
    revisit(draft, settings, |claim| claim.status.problem.is_some());
}

/// Gives the addresses that this plan releases to claims that wait.
pub(crate) fn reuse_released(draft: &mut Draft<'_>, settings: &ClusterSettings) {
    if draft.deletes_under(HOLDERS.as_bytes()) {
        retry_waiting(draft, settings);
    } else if draft.writes_under(CLAIMS.prefix().as_bytes()) {
        // A holder may have freed a port or agreed to share. The guard on all claims also keeps two plans from taking one port.
        revisit(draft, settings, |claim| {
            claim.status.problem.is_some() && claim.object.spec.sharing.is_some()
        });
    }
}

fn refuse_overlap(
    object: String,
    mut ranges: impl Iterator<Item = AddressRange>,
    others: &[(String, AddressRange)],
) -> Result<(), ApplyError> {
    let found = ranges.find_map(|range| {
        Some((
            range,
            others.iter().find(|(_, other)| other.overlaps(&range))?,
        ))
    });
    match found {
        Some((range, (other, _))) => Err(ApplyError::PoolOverlap {
            object,
            range,
            other: other.clone(),
        }),
        None => Ok(()),
    }
}

/// The ranges of all pools but `except`, each with its owner for a message.
fn pool_ranges(draft: &mut Draft<'_>, except: Option<&str>) -> Vec<(String, AddressRange)> {
    let pools = pools(draft);
    let others = pools
        .iter()
        .filter(|pool| Some(pool.metadata.name.as_str()) != except);
    others
        .flat_map(|pool| {
            std::iter::repeat(object_name(
                KIND_LOAD_BALANCER_POOL,
                "",
                &pool.metadata.name,
            ))
            .zip(pool.spec.ranges())
        })
        .collect()
}

/// Refuses an egress pool that overlaps a pool for Services.
pub(crate) fn check_egress_pool(
    draft: &mut Draft<'_>,
    pool: &EgressIpPoolManifest,
) -> Result<(), ApplyError> {
    let object = object_name(KIND_EGRESS_IP_POOL, "", &pool.metadata.name);
    let ranges = pool.spec.cidrs.iter().copied().map(AddressRange::hosts);
    refuse_overlap(object, ranges, &pool_ranges(draft, None))
}

pub(crate) fn apply_pool(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    pool: LoadBalancerPoolManifest,
) -> Result<ObjectOutcome, ApplyError> {
    let name = pool.metadata.name.clone();
    let mut others = pool_ranges(draft, Some(&name));
    for cidr in mesh_ranges(draft, settings) {
        others.push((
            format!("the pod or service CIDR {cidr}"),
            AddressRange::whole(cidr),
        ));
    }
    let of_egress = ManifestKind::EgressIpPool.prefix();
    draft.guard_prefix(of_egress);
    let stored = draft.list(of_egress.as_bytes());
    for egress in stored
        .iter()
        .filter_map(|kv| EgressIpPoolManifest::decode(&kv.value).ok())
    {
        let owner = object_name(KIND_EGRESS_IP_POOL, "", &egress.metadata.name);
        others.extend(
            egress
                .spec
                .cidrs
                .iter()
                .map(|cidr| (owner.clone(), AddressRange::hosts(*cidr))),
        );
    }
    refuse_overlap(
        object_name(KIND_LOAD_BALANCER_POOL, "", &name),
        pool.spec.ranges(),
        &others,
    )?;
    let ranges: Vec<AddressRange> = pool.spec.ranges().collect();
    let outcome = apply_plain(draft, &Manifest::LoadBalancerPool(pool));
    revisit(draft, settings, |claim| {
        let StoredLoadBalancerIp { object, status } = claim;
        let has_moved = |(ip, pool): (&IpAddr, &String)| {
            *pool != name && ranges.iter().any(|range| range.contains(*ip))
        };
        status.problem.is_some()
            || status.addresses.len() < object.spec.ip_families.len()
            || status.addresses.iter().any(has_moved)
    });
    Ok(outcome)
}

/// Deletes a pool. Its claims keep their addresses, so that creating it again restores them. Returns false if there was none.
pub(crate) fn delete_pool(draft: &mut Draft<'_>, settings: &ClusterSettings, name: &str) -> bool {
    let key = keys::bytes(&POOLS.key("", name));
    draft.guard(key.clone());
    let existed = draft.delete(key);
    revisit(draft, settings, |claim| {
        claim.status.addresses.values().any(|pool| pool == name)
    });
    existed
}

#[cfg(test)]
mod tests;

//! Addresses for Services of type LoadBalancer.
//!
//! For each family a claim gets the first of these that it can have:
//!
//! 1. the address that it requests;
//! 2. the address in its Service's status, so that a lost store or an earlier allocator moves nothing;
//! 3. the address that it holds, also if its pool has shrunk or is gone;
//! 4. the lowest free address of the first pool by name that has one.
//!
//! A claim without an address is stored with the reason. It is tried again when a pool changes or an address is released.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::net::IpAddr;

use bytes::Bytes;
use clustermesh_api::manifest::{
    API_VERSION, AddressRange, EgressIpPoolManifest, KIND_EGRESS_IP_POOL, KIND_LOAD_BALANCER_IP,
    KIND_LOAD_BALANCER_POOL, LoadBalancerIpManifest, LoadBalancerIpSpec, LoadBalancerIpStatus,
    LoadBalancerPoolManifest, Manifest, ManifestKind, Metadata, ServiceManifest,
    StoredLoadBalancerIp, StoredService,
};
use clustermesh_api::v1::ObjectOutcome;
use clustermesh_api::v1::object_outcome::Action;

use crate::address::{Family, first_free};
use crate::draft::Draft;
use crate::egress::pool::{GatewayAddresses, mesh_ranges};
use crate::keys;
use crate::manifests::{ApplyError, apply_plain, object_name, store};
use crate::reader::Reader;
use crate::settings::ClusterSettings;

/// Below it, each allocated address has `NAMESPACE/NAME` of its claim.
const HOLDERS: &str = "clustermesh.io/alloc/lbips/";
const CLAIMS: ManifestKind = ManifestKind::LoadBalancerIp;
const POOLS: ManifestKind = ManifestKind::LoadBalancerPool;

/// An address with the name of its pool.
type Allocated = (IpAddr, String);

fn holder_key(address: IpAddr) -> Bytes {
    format!("{HOLDERS}{address}").into()
}

/// The ranges of each pool, by its name.
fn pools(draft: &mut Draft<'_>) -> BTreeMap<String, Vec<AddressRange>> {
    draft.guard_prefix(POOLS.prefix());
    let stored = draft.list(POOLS.prefix().as_bytes());
    let pools = stored
        .iter()
        .filter_map(|kv| LoadBalancerPoolManifest::decode(&kv.value).ok());
    pools
        .map(|pool| (pool.metadata.name.clone(), pool.spec.ranges().collect()))
        .collect()
}

fn stored_claim(reader: &dyn Reader, key: &[u8]) -> Option<StoredLoadBalancerIp> {
    StoredLoadBalancerIp::decode(&reader.get(key)?.value).ok()
}

struct Allocator<'a> {
    settings: &'a ClusterSettings,
    pools: BTreeMap<String, Vec<AddressRange>>,
    /// Addresses of nodes and egress gateways. Most claims keep what they have, so this is read only when needed.
    of_nodes: OnceCell<GatewayAddresses>,
}

impl<'a> Allocator<'a> {
    fn new(draft: &mut Draft<'_>, settings: &'a ClusterSettings) -> Self {
        Self {
            settings,
            pools: pools(draft),
            of_nodes: OnceCell::new(),
        }
    }

    fn pool_of(&self, address: IpAddr) -> Option<&String> {
        let mut pools = self.pools.iter();
        let found = pools.find(|(_, ranges)| ranges.iter().any(|range| range.contains(address)));
        found.map(|(name, _)| name)
    }

    /// Names whoever has the address.
    fn holder(&self, reader: &dyn Reader, address: IpAddr) -> Option<String> {
        if let Some(kv) = reader.get(&holder_key(address)) {
            return Some(format!("Service {}", String::from_utf8_lossy(&kv.value)));
        }
        let of_nodes = self
            .of_nodes
            .get_or_init(|| GatewayAddresses::read(reader, self.settings));
        of_nodes.has(address).then(|| "a node".to_owned())
    }

    /// Decides about one family. `held` is the claim's present address. Problems go to `problems`.
    fn choose(
        &self,
        reader: &dyn Reader,
        spec: &LoadBalancerIpSpec,
        family: Family,
        held: Option<Allocated>,
        problems: &mut Vec<String>,
    ) -> Option<Allocated> {
        let of_family = |all: &[IpAddr]| all.iter().copied().find(|ip| Family::of(*ip) == family);
        let is_held = |address| held.as_ref().is_some_and(|(ip, _)| *ip == address);
        let mut may_be_new = spec.blocked.is_none();
        if let Some(address) = of_family(&spec.requested).filter(|_| may_be_new) {
            if is_held(address) {
                return held;
            }
            match (self.pool_of(address), self.holder(reader, address)) {
                (Some(pool), None) => return Some((address, pool.clone())),
                (None, _) => problems.push(format!(
                    "it requests {address}, which is in no {KIND_LOAD_BALANCER_POOL}"
                )),
                (_, Some(holder)) => {
                    problems.push(format!("it requests {address}, which {holder} has"))
                }
            }
            may_be_new = false;
        }
        if let Some(address) = of_family(&spec.published).filter(|ip| !is_held(*ip)) {
            let Some(pool) = self.pool_of(address) else {
                problems.push(format!(
                    "its status has {address}, which is in no {KIND_LOAD_BALANCER_POOL}, so it is left alone; add that \
                     address to a pool, or request another one"
                ));
                return None;
            };
            if self.holder(reader, address).is_none() {
                return Some((address, pool.clone()));
            }
        }
        if held.is_some() || !may_be_new {
            return held;
        }
        let allowed = self
            .pools
            .iter()
            .filter(|(name, _)| spec.pool.as_ref().is_none_or(|only| only == *name));
        let ranges =
            allowed.flat_map(|(name, ranges)| ranges.iter().map(move |range| (name, *range)));
        let mut full = Vec::new();
        for (name, range) in ranges.filter(|(_, range)| Family::of(range.first) == family) {
            match first_free(range, |ip| self.holder(reader, ip).is_some()) {
                Some(address) => return Some((address, name.clone())),
                None => full.push(name.as_str()),
            }
        }
        full.dedup();
        if !full.is_empty() {
            let (names, family) = (full.join(", "), family.name());
            problems.push(format!("{KIND_LOAD_BALANCER_POOL} {names} has no free {family} address; add addresses to it"));
        }
        None
    }

    /// Stores a claim with its addresses.
    fn assign(
        &self,
        draft: &mut Draft<'_>,
        object: LoadBalancerIpManifest,
    ) -> (Action, Vec<IpAddr>) {
        let (metadata, spec) = (&object.metadata, &object.spec);
        let key = keys::bytes(&CLAIMS.key(&metadata.namespace, &metadata.name));
        let before = stored_claim(draft, &key)
            .map(|claim| claim.status.addresses)
            .unwrap_or_default();
        let mut problems = Vec::from_iter(spec.blocked.clone());
        let mut addresses = BTreeMap::new();
        for family in &spec.ip_families {
            let held = before
                .clone()
                .into_iter()
                .find(|(ip, _)| Family::of(*ip) == *family);
            let Some((address, pool)) = self.choose(draft, spec, *family, held, &mut problems)
            else {
                continue;
            };
            let mut pool = self.pool_of(address).cloned().unwrap_or(pool);
            if !self.pools.contains_key(&pool) {
                // Otherwise a new pool of that name would announce an address that it does not contain.
                pool.clear();
                problems.push(format!(
                    "no node announces {address}, because its {KIND_LOAD_BALANCER_POOL} is gone; add the address to another one"
                ));
            }
            addresses.insert(address, pool);
        }
        for address in spec
            .requested
            .iter()
            .filter(|ip| !spec.ip_families.contains(&Family::of(**ip)))
        {
            problems.push(format!(
                "it requests {address}, but has no ClusterIP of that family"
            ));
        }
        if addresses.is_empty() && problems.is_empty() {
            let named = spec
                .pool
                .as_ref()
                .map(|name| format!(" named {name}"))
                .unwrap_or_default();
            problems.push(format!(
                "no {KIND_LOAD_BALANCER_POOL}{named} has addresses of its IP families; create one"
            ));
        }
        for address in before.keys().filter(|ip| !addresses.contains_key(ip)) {
            draft.delete(holder_key(*address));
        }
        for address in addresses.keys().filter(|ip| !before.contains_key(ip)) {
            store(
                draft,
                holder_key(*address),
                format!("{}/{}", metadata.namespace, metadata.name).into(),
            );
        }
        let list: Vec<IpAddr> = addresses.keys().copied().collect();
        let problem = (!problems.is_empty()).then(|| problems.join("; "));
        let status = LoadBalancerIpStatus { addresses, problem };
        (
            store(draft, key, StoredLoadBalancerIp { object, status }.encode()),
            list,
        )
    }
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

/// Writes the claim of a Service that is being applied, or deletes the one that it had. Returns the addresses.
pub(crate) fn of_service(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    service: &ServiceManifest,
    cluster_ips: &[IpAddr],
    had_claim: bool,
) -> Vec<IpAddr> {
    let metadata = &service.metadata;
    if service.spec.service_type.is_none() {
        if had_claim {
            delete(draft, &metadata.namespace, &metadata.name);
        }
        return Vec::new();
    }
    let requested = service.spec.load_balancer_ip.map(|ip| ip.to_string());
    let mut spec = LoadBalancerIpSpec::requesting(&metadata.annotations, requested.as_deref());
    spec.ip_families = cluster_ips.iter().copied().map(Family::of).collect();
    spec.external_traffic_policy = service.spec.external_traffic_policy;
    for port in &service.spec.ports {
        spec.ports
            .entry(port.protocol.name().to_owned())
            .or_default()
            .insert(port.port);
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
            draft.delete(holder_key(*address));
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

/// Gives the addresses that this plan releases to claims that wait.
pub(crate) fn reuse_released(draft: &mut Draft<'_>, settings: &ClusterSettings) {
    if draft.deletes_under(HOLDERS.as_bytes()) {
        revisit(draft, settings, |claim| claim.status.problem.is_some());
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
    let pools = pools(draft)
        .into_iter()
        .filter(|(name, _)| Some(name.as_str()) != except);
    let named = |(name, ranges): (String, Vec<AddressRange>)| {
        std::iter::repeat(object_name(KIND_LOAD_BALANCER_POOL, "", &name)).zip(ranges)
    };
    pools.flat_map(named).collect()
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

//! Chooses the addresses of one claim. For each family it gets the first of these that it can have:
//!
//! 1. the address that it requests;
//! 2. the address in its Service's status, so that a lost store or an earlier allocator moves nothing;
//! 3. the address that it holds, also if its pool has shrunk, no longer selects it, or is gone;
//! 4. an address that it can share;
//! 5. the address that it had before the store lost it;
//! 6. the lowest free address of the first pool that has one.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use bytes::Bytes;
use clustermesh_api::ledger::Owner;
use clustermesh_api::manifest::{
    AddressRange, KIND_LOAD_BALANCER_POOL, LoadBalancerIpManifest, LoadBalancerIpSpec,
    LoadBalancerIpStatus, LoadBalancerPoolManifest, Metadata, StoredLoadBalancerIp,
};
use clustermesh_rpc::v1::object_outcome::Action;

use super::{CLAIMS, HOLDERS, pools, stored_claim};
use crate::address::{Family, first_free};
use crate::allocate::reserved;
use crate::draft::{Draft, store};
use crate::egress::pool::GatewayAddresses;
use crate::keys;
use crate::reader::Reader;
use crate::settings::ClusterSettings;

/// Services with one address. Each change of one of them reads the others.
const SHARERS_MAX: usize = 256;

fn holder_key(address: IpAddr) -> Bytes {
    format!("{HOLDERS}{address}").into()
}

fn holder_name(claim: &Metadata) -> String {
    format!("{}/{}", claim.namespace, claim.name)
}

fn other_holders(reader: &dyn Reader, address: IpAddr, claim: &Metadata) -> BTreeSet<String> {
    let Some(kv) = reader.get(&holder_key(address)) else {
        return BTreeSet::new();
    };
    let (own, all) = (holder_name(claim), String::from_utf8_lossy(&kv.value));
    all.split(',')
        .filter(|name| *name != own)
        .map(str::to_owned)
        .collect()
}

/// Adds a claim to the holders of an address, or removes it.
pub(super) fn set_holder(draft: &mut Draft<'_>, address: IpAddr, claim: &Metadata, holds: bool) {
    let (key, mut holders) = (holder_key(address), other_holders(draft, address, claim));
    holders.extend(holds.then(|| holder_name(claim)));
    if holders.is_empty() {
        draft.guard(key.clone());
        draft.delete(key);
    } else {
        store(draft, key, Vec::from_iter(holders).join(",").into());
    }
}

/// Names a Service that has the address and cannot share it with this claim.
fn rival(reader: &dyn Reader, address: IpAddr, claim: &LoadBalancerIpManifest) -> Option<String> {
    let others = other_holders(reader, address, &claim.metadata);
    if others.len() >= SHARERS_MAX {
        return Some(format!(
            "{SHARERS_MAX} Services share, and that is the limit"
        ));
    }
    others.iter().find_map(|holder| {
        let (namespace, name) = holder.split_once('/').unwrap_or_default();
        let reason = match stored_claim(reader, &keys::bytes(&CLAIMS.key(namespace, name))) {
            Some(other) => claim.sharing_conflict(&other.object)?,
            None => "its record cannot be read".to_owned(),
        };
        Some(format!("Service {holder} has ({reason})"))
    })
}

/// Says why a pool gives no new address to this claim.
fn refusal(pool: &LoadBalancerPoolManifest, claim: &LoadBalancerIpSpec) -> Option<&'static str> {
    let selectors = &pool.spec.service_selectors;
    if pool.spec.disabled {
        Some("is disabled")
    } else if !selectors.is_empty() && !selectors.iter().any(|one| claim.is_selected_by(one)) {
        Some("does not select this Service")
    } else {
        None
    }
}

fn contains(pool: &LoadBalancerPoolManifest, address: IpAddr) -> bool {
    pool.spec.ranges().any(|range| range.contains(address))
}

pub(super) struct Allocator<'a> {
    settings: &'a ClusterSettings,
    /// In the order in which they are used.
    pools: Vec<LoadBalancerPoolManifest>,
    /// Addresses of nodes and egress gateways. Most claims keep what they have, so this is read only when needed.
    of_nodes: OnceCell<GatewayAddresses>,
}

impl<'a> Allocator<'a> {
    pub(super) fn new(draft: &mut Draft<'_>, settings: &'a ClusterSettings) -> Self {
        let mut pools = pools(draft);
        // The sort is stable, and the store lists by name.
        pools.sort_by_key(|pool| {
            (
                pool.spec.priority.unwrap_or(u32::MAX),
                pool.spec.service_selectors.is_empty(),
            )
        });
        Self {
            settings,
            pools,
            of_nodes: OnceCell::new(),
        }
    }

    fn pool_of(&self, address: IpAddr) -> Option<&LoadBalancerPoolManifest> {
        self.pools.iter().find(|pool| contains(pool, address))
    }

    fn is_of_node(&self, reader: &dyn Reader, address: IpAddr) -> bool {
        self.of_nodes
            .get_or_init(|| GatewayAddresses::read(reader, self.settings))
            .has(address)
    }

    /// Says why a claim cannot have an address that it names. The text follows "which".
    fn obstacle(
        &self,
        reader: &dyn Reader,
        address: IpAddr,
        claim: &LoadBalancerIpManifest,
    ) -> Option<String> {
        let Some(pool) = self.pool_of(address) else {
            return Some(format!("is in no {KIND_LOAD_BALANCER_POOL}"));
        };
        // Only an allocator writes a Service's status, so a published address is not a new one.
        if let Some(reason) =
            refusal(pool, &claim.spec).filter(|_| !claim.spec.published.contains(&address))
        {
            return Some(format!(
                "is in {KIND_LOAD_BALANCER_POOL} {}, and that {reason}",
                pool.metadata.name
            ));
        }
        rival(reader, address, claim).or_else(|| {
            self.is_of_node(reader, address)
                .then(|| "a node has".to_owned())
        })
    }

    /// Decides about one family. `held` is the claim's present address. Problems go to `problems`.
    fn choose(
        &self,
        reader: &dyn Reader,
        claim: &LoadBalancerIpManifest,
        family: Family,
        held: Option<IpAddr>,
        problems: &mut Vec<String>,
    ) -> Option<IpAddr> {
        let spec = &claim.spec;
        let of_family = |all: &[IpAddr]| all.iter().copied().find(|ip| Family::of(*ip) == family);
        // Holders agree with each other, so only an edit of this Service can end that. The others keep the address.
        let held = held.filter(|ip| rival(reader, *ip, claim).is_none());
        let mut may_be_new = spec.blocked.is_none();
        if let Some(address) = of_family(&spec.requested).filter(|_| may_be_new) {
            if held == Some(address) {
                return held;
            }
            match self.obstacle(reader, address, claim) {
                None => return Some(address),
                Some(reason) => problems.push(format!("it requests {address}, which {reason}")),
            }
            may_be_new = false;
        }
        if let Some(address) = of_family(&spec.published).filter(|ip| held != Some(*ip)) {
            if self.pool_of(address).is_none() {
                problems.push(format!(
                    "its status has {address}, which is in no {KIND_LOAD_BALANCER_POOL}, so it is left alone; add that \
                     address to a pool, or request another one"
                ));
                return None;
            }
            if self.obstacle(reader, address, claim).is_none() {
                return Some(address);
            }
        }
        // Another cluster might choose the same address for another Service.
        if held.is_some() || !may_be_new || spec.anycast.is_some() {
            return held;
        }
        self.choose_new(reader, claim, family, problems)
    }

    fn choose_new(
        &self,
        reader: &dyn Reader,
        claim: &LoadBalancerIpManifest,
        family: Family,
        problems: &mut Vec<String>,
    ) -> Option<IpAddr> {
        let spec = &claim.spec;
        let pools = self.pools.iter().filter(|pool| {
            let is_meant = match &spec.pool {
                Some(only) => *only == pool.metadata.name,
                None => pool.spec.auto_assign != Some(false),
            };
            is_meant && refusal(pool, spec).is_none()
        });
        if spec.sharing.is_some() {
            let held = reader.list(HOLDERS.as_bytes());
            let mut held = held.iter().filter_map(|kv| {
                str::from_utf8(&kv.key)
                    .ok()?
                    .strip_prefix(HOLDERS)?
                    .parse::<IpAddr>()
                    .ok()
            });
            let shared = held.find(|ip| {
                Family::of(*ip) == family
                    && pools.clone().any(|pool| contains(pool, *ip))
                    && rival(reader, *ip, claim).is_none()
            });
            if shared.is_some() {
                return shared;
            }
        }
        let mut ranges: Vec<(&LoadBalancerPoolManifest, AddressRange)> = Vec::new();
        for pool in pools {
            let own = pool
                .spec
                .ranges()
                .filter(|range| Family::of(range.first) == family);
            ranges.extend(own.map(|range| (pool, range)));
        }
        let is_taken = |pool: &LoadBalancerPoolManifest, ip: IpAddr| {
            let is_buggy = matches!(ip, IpAddr::V4(v4) if matches!(v4.octets(), [.., 0 | 255]));
            (is_buggy && pool.spec.avoid_buggy_ips)
                || reader.get(&holder_key(ip)).is_some()
                || self.is_of_node(reader, ip)
        };
        let found = reserved::choose::<IpAddr>(
            reader,
            Owner::LoadBalancer(&holder_name(&claim.metadata)),
            |ip| {
                ranges
                    .iter()
                    .any(|(pool, range)| range.contains(ip) && !is_taken(pool, ip))
            },
            |is_reserved| {
                ranges.iter().find_map(|(pool, range)| {
                    first_free(*range, |ip| is_taken(pool, ip) || is_reserved(ip))
                })
            },
        );
        if found.is_some() {
            return found;
        }
        let mut full = Vec::from_iter(ranges.iter().map(|(pool, _)| pool.metadata.name.as_str()));
        full.dedup();
        if !full.is_empty() {
            let (names, family) = (full.join(", "), family.name());
            problems.push(format!("{KIND_LOAD_BALANCER_POOL} {names} has no free {family} address; add addresses to it"));
        }
        None
    }

    /// Stores a claim with its addresses.
    pub(super) fn assign(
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
            let held = before.keys().copied().find(|ip| Family::of(*ip) == *family);
            let Some(address) = self.choose(draft, &object, *family, held, &mut problems) else {
                continue;
            };
            let pool = self.pool_of(address).map(|pool| &pool.metadata.name);
            let mut pool = pool.or(before.get(&address)).cloned().unwrap_or_default();
            if !self.pools.iter().any(|one| one.metadata.name == pool) {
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
        let is_external = spec.ip_families.is_empty() && !spec.external_ips.is_empty();
        if addresses.is_empty() && problems.is_empty() && !is_external {
            let named = spec
                .pool
                .as_ref()
                .map(|name| format!(" named {name}"))
                .unwrap_or_default();
            problems.push(format!(
                "no {KIND_LOAD_BALANCER_POOL}{named} has addresses of its IP families for this Service; create one, or check \
                 serviceSelectors, autoAssign and disabled"
            ));
        }
        for address in before.keys().filter(|ip| !addresses.contains_key(ip)) {
            set_holder(draft, *address, metadata, false);
        }
        for address in addresses.keys().filter(|ip| !before.contains_key(ip)) {
            if !spec.requested.contains(address) && !spec.published.contains(address) {
                draft.note_allocation();
            }
            set_holder(draft, *address, metadata, true);
        }
        let mut revoked = spec.published.clone();
        revoked.retain(|ip| !addresses.contains_key(ip) && draft.get(&holder_key(*ip)).is_some());
        let list: Vec<IpAddr> = addresses.keys().copied().collect();
        let problem = (!problems.is_empty()).then(|| problems.join("; "));
        let status = LoadBalancerIpStatus {
            addresses,
            problem,
            revoked,
        };
        (
            store(draft, key, StoredLoadBalancerIp { object, status }.encode()),
            list,
        )
    }
}

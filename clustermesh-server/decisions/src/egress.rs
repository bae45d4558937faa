//! Chooses the gateways of each egress policy, once for all nodes, and writes them to the policy's status.
//!
//! The list includes dead nodes. Each node finds out for itself which gateways are dead and uses the next one in the
//! list. So a gateway that only part of the mesh can reach still serves that part.

mod machines;
pub(crate) mod pool;
mod sharing;
mod subnets;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use bytes::Bytes;
use clustermesh_api::keys::{EGRESS_POLICIES_PREFIX, Kind, RecordKey, Tree};
use clustermesh_api::limits::{MAX_EGRESS_GATEWAYS, MAX_EGRESS_POLICIES_PER_NAMESPACE};
use clustermesh_api::manifest::{
    EgressGateway, EgressGatewayPolicyManifest, EgressGatewayPolicySpec, EgressGatewayPolicyStatus,
    EgressIpPoolManifest, EgressIpPoolSpec, KIND_EGRESS_IP_POOL, LabelSelector, PlannedGateway,
    StoredEgressGatewayPolicy,
};
use clustermesh_api::records::{HOST_NAME_LABEL, Node};
use clustermesh_rpc::v1::ObjectOutcome;
use clustermesh_rpc::v1::object_outcome::Action;
use ipnetwork::IpNetwork;

use crate::address::Family;
use crate::allocate::Plan;
use crate::draft::Draft;
use crate::keys;
use crate::manifests::{ApplyError, object_name};
use crate::reader::Reader;
use crate::settings::ClusterSettings;
use machines::NamedMachines;
use pool::GatewayAddresses;
use sharing::{Sharing, holder};
use subnets::Subnets;

/// A gateway: cluster and node.
type Name = (String, String);

/// A node as policies see it.
struct Labelled {
    name: String,
    labels: BTreeMap<String, String>,
    /// The key of a machine that has chosen its name itself.
    self_named: Option<String>,
}

impl Labelled {
    fn new(name: &str, node: Node) -> Self {
        let is_granted = node
            .labels
            .get(HOST_NAME_LABEL)
            .is_some_and(|label| label == name);
        let machine = node.machine().filter(|_| !is_granted);
        Self {
            name: name.to_owned(),
            self_named: machine.map(|machine| machine.key_sha256.clone()),
            labels: node.labels,
        }
    }

    /// Whether its name may make it a gateway.
    fn has_name(&self, cluster: &str, machines: &NamedMachines) -> bool {
        let key = self.self_named.as_ref();
        key.is_none_or(|key| machines.contains(cluster, &self.name, key))
    }

    /// A name that does not count can still exclude it.
    fn is_selected(&self, selector: &LabelSelector, has_name: bool) -> bool {
        let label = |key: &str| self.labels.get(key).map(String::as_str);
        let name = |key: &str| (key == HOST_NAME_LABEL).then_some(self.name.as_str());
        selector.matches(|key| label(key).or_else(|| name(key)))
            && (has_name || selector.matches(label))
    }
}

/// Policies that one call of [`plan_gateways`] writes at most: the rest has its turn with the next one.
pub const MAX_POLICIES_PER_PLAN: usize = 100;

/// Why a policy or a pool cannot be stored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EgressError {
    /// Two gateways with one address.
    #[error(
        "another policy gives the address {address} to the gateway {holder}; an address belongs to one machine"
    )]
    Address {
        /// The address.
        address: IpAddr,
        /// The gateway that has it.
        holder: String,
    },
    /// Each cluster chooses by itself who has the address.
    #[error(
        "gateways of several clusters cannot share an address: name those of one cluster, or give each gateway addresses of its own"
    )]
    Clusters,
    /// More than all nodes are to hold for one namespace.
    #[error(
        "the namespace has {MAX_EGRESS_POLICIES_PER_NAMESPACE} egress policies already: name more destinations in fewer of them"
    )]
    Quota,
    /// The owners of a namespace could otherwise replace the operator's policy, and then delete it.
    #[error("an operator has applied a policy of this name: choose another name")]
    OfOperator,
    /// No pool of this name was applied.
    #[error("there is no {KIND_EGRESS_IP_POOL} {0}: apply it first")]
    UnknownPool(String),
    /// The pool lacks a family of the policy's destinations. Their packets would leave from an unexpected address.
    #[error(
        "{KIND_EGRESS_IP_POOL} {pool} has no {family} addresses, but the policy has {family} destinations"
    )]
    PoolFamily {
        /// The pool.
        pool: String,
        /// The family that it lacks.
        family: &'static str,
    },
    /// All addresses are taken.
    #[error(
        "{KIND_EGRESS_IP_POOL} {pool} has no {family} address left for the gateway {gateway}: add a range"
    )]
    PoolIsEmpty {
        /// The pool.
        pool: String,
        /// The gateway that gets none.
        gateway: String,
        /// The family that is exhausted.
        family: &'static str,
    },
    /// The pool overlaps addresses of the mesh.
    #[error("{range} overlaps {inside}, which belongs to pods or services of the mesh")]
    PoolInside {
        /// The pool's range.
        range: IpNetwork,
        /// The range of the mesh.
        inside: IpNetwork,
    },
    /// The pool cannot be deleted because a policy uses it.
    #[error("egress policy {0} takes addresses from it: delete or change that first")]
    PoolInUse(String),
}

/// Stores a policy with its gateways.
pub(crate) fn apply(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    manifest: EgressGatewayPolicyManifest,
) -> Result<ObjectOutcome, ApplyError> {
    let kind = manifest.kind.clone();
    let (namespace, name) = (
        manifest.namespace().to_owned(),
        manifest.metadata.name.clone(),
    );
    let key = keys::egress_policy(&namespace, &name);
    draft.guard(key.clone());
    let named = &manifest.spec.gateways;
    for pool in named.iter().filter_map(|of| of.pool.as_ref()) {
        draft.guard(keys::egress_pool(pool));
    }
    let has_addresses = |of: &EgressGateway| of.pool.is_some() || !of.addresses.is_empty();
    if !manifest.spec.addresses.is_empty() || named.iter().any(has_addresses) {
        // Two policies at once must not give one address to two gateways.
        draft.guard_prefix(EGRESS_POLICIES_PREFIX);
    }
    let before = draft.get(&key);
    let existed = before.is_some();
    let before = before.and_then(|kv| StoredEgressGatewayPolicy::decode(&kv.value).ok());
    let machines = NamedMachines::plan(draft, settings, &manifest.spec, before.as_ref());
    let planned = plan_policy(draft, settings, &key, &manifest, &machines);
    let status = planned.map_err(|source| ApplyError::Egress {
        object: object_name(&kind, &namespace, &name),
        source,
    })?;
    let stored = StoredEgressGatewayPolicy {
        status,
        object: manifest,
    };
    machines.store(draft, &stored);
    let is_written = draft.put(key, stored.encode());
    Ok(outcome(kind, namespace, name, existed, is_written))
}

/// The gateways of a policy that is to be stored under `key`.
fn plan_policy(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    key: &Bytes,
    manifest: &EgressGatewayPolicyManifest,
    machines: &NamedMachines,
) -> Result<EgressGatewayPolicyStatus, EgressError> {
    let named = manifest.spec.gateways.iter();
    let mut clusters = named.map(|of| of.cluster.as_deref().unwrap_or(&settings.name));
    let first = clusters.next();
    if !manifest.spec.addresses.is_empty() && clusters.any(|cluster| Some(cluster) != first) {
        return Err(EgressError::Clusters);
    }
    let planned = gateways(
        draft,
        settings,
        &mut Memo::default(),
        &manifest.spec,
        machines,
        None,
    )?;
    let reader: &dyn Reader = &*draft;
    let stored = reader.get(key);
    let namespace = manifest.namespace();
    let of_namespace = format!("{EGRESS_POLICIES_PREFIX}{namespace}/");
    if stored.is_none()
        && !namespace.is_empty()
        && reader.list(of_namespace.as_bytes()).len() >= MAX_EGRESS_POLICIES_PER_NAMESPACE
    {
        return Err(EgressError::Quota);
    }
    let held = stored.and_then(|kv| StoredEgressGatewayPolicy::decode(&kv.value).ok());
    let is_operators = |held: &StoredEgressGatewayPolicy| held.object.metadata.owner.is_none();
    if !namespace.is_empty()
        && manifest.metadata.owner.is_some()
        && held.as_ref().is_some_and(is_operators)
    {
        return Err(EgressError::OfOperator);
    }
    let held = held.map_or_else(Vec::new, |stored| stored.status.gateways);
    let mut sharing = Sharing::default();
    if !manifest.spec.addresses.is_empty() {
        sharing.add(manifest);
        for (other, stored) in stored_policies(reader) {
            if other != *key {
                sharing.add(&stored.object);
                sharing.settle(&stored.status.gateways);
            }
        }
    }
    // The controller replaces one that is dead.
    let dead = BTreeSet::new();
    let planned = holder(reader, settings, manifest, &held, planned, &dead, &sharing);
    check_addresses(reader, key, &planned.gateways)?;
    Ok(planned)
}

/// Stores a pool. Gateways whose address it lacks from now on get another one, if there is one.
pub(crate) fn apply_pool(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    manifest: &EgressIpPoolManifest,
) -> Result<ObjectOutcome, ApplyError> {
    let name = manifest.metadata.name.clone();
    pool::check(draft, settings, &manifest.spec).map_err(|source| ApplyError::Egress {
        object: object_name(KIND_EGRESS_IP_POOL, "", &name),
        source,
    })?;
    let key = keys::egress_pool(&name);
    draft.guard(key.clone());
    let existed = draft.get(&key).is_some();
    let is_written = draft.put(key, manifest.encode());
    let kind = KIND_EGRESS_IP_POOL.to_owned();
    Ok(outcome(kind, String::new(), name, existed, is_written))
}

/// Deletes a pool that no policy needs. Returns false if there was none.
pub(crate) fn delete_pool(draft: &mut Draft<'_>, name: &str) -> Result<bool, ApplyError> {
    // If another policy is stored meanwhile, it may need the pool, so this must be planned again.
    draft.guard_prefix(EGRESS_POLICIES_PREFIX);
    for kv in draft.list(EGRESS_POLICIES_PREFIX.as_bytes()) {
        let Ok(stored) = StoredEgressGatewayPolicy::decode(&kv.value) else {
            continue;
        };
        let mut gateways = stored.object.spec.gateways.iter();
        if gateways.any(|gateway| gateway.pool.as_deref() == Some(name)) {
            let policy = format!(
                "{}/{}",
                stored.object.namespace(),
                stored.object.metadata.name
            );
            return Err(ApplyError::Egress {
                object: object_name(KIND_EGRESS_IP_POOL, "", name),
                source: EgressError::PoolInUse(policy),
            });
        }
    }
    let key = keys::egress_pool(name);
    draft.guard(key.clone());
    Ok(draft.delete(key))
}

fn outcome(
    kind: String,
    namespace: String,
    name: String,
    existed: bool,
    is_written: bool,
) -> ObjectOutcome {
    let action = match (existed, is_written) {
        (false, _) => Action::Created,
        (true, true) => Action::Configured,
        (true, false) => Action::Unchanged,
    };
    ObjectOutcome {
        kind,
        namespace,
        name,
        action: action.into(),
        ..ObjectOutcome::default()
    }
}

/// Refuses an address that another policy gives to a different machine.
fn check_addresses(
    reader: &dyn Reader,
    own_key: &[u8],
    gateways: &[PlannedGateway],
) -> Result<(), EgressError> {
    if gateways.iter().all(|gateway| gateway.addresses.is_empty()) {
        return Ok(());
    }
    for kv in reader.list(EGRESS_POLICIES_PREFIX.as_bytes()) {
        let Ok(other) = StoredEgressGatewayPolicy::decode(&kv.value) else {
            continue;
        };
        if kv.key == own_key {
            continue;
        }
        for held in &other.status.gateways {
            let is_same = |of: &&PlannedGateway| of.cluster == held.cluster && of.node == held.node;
            let others = gateways.iter().filter(|of| !is_same(of));
            let mut addresses = others.flat_map(|of| &of.addresses);
            if let Some(address) = addresses.find(|address| held.addresses.contains(address)) {
                return Err(EgressError::Address {
                    address: *address,
                    holder: format!("{}/{}", held.cluster, held.node),
                });
            }
        }
    }
    Ok(())
}

/// Deletes a policy; false if there was none.
pub(crate) fn delete(draft: &mut Draft<'_>, namespace: &str, name: &str) -> bool {
    draft.delete(machines::key(namespace, name));
    let key = keys::egress_policy(namespace, name);
    draft.guard(key.clone());
    draft.delete(key)
}

/// The result of [`plan_gateways`].
#[derive(Debug, Default)]
pub struct Followed {
    /// The policies whose gateways or machine keys changed.
    pub changed: Vec<String>,
    /// For each node that is no gateway because its pool has no address for it or its name does not count, a sentence that says so.
    pub left_out: BTreeSet<String>,
}

/// Updates the gateways of all policies to the present nodes. `dead` has the cluster and name of each node that has been dead
/// for long enough to have given up its addresses.
#[must_use]
pub fn plan_gateways(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    dead: &BTreeSet<(String, String)>,
) -> Plan<Followed> {
    let mut draft = Draft::new(reader);
    let mut changed = Vec::new();
    let (mut memo, mut sharing) = (Memo::default(), Sharing::default());
    let policies = stored_policies(reader);
    for (_, stored) in &policies {
        sharing.add(&stored.object);
    }
    for (key, mut stored) in policies {
        let (spec, held) = (&stored.object.spec, &stored.status.gateways);
        let machines = NamedMachines::read(reader, settings, &stored);
        // Without its pool the policy keeps the gateways that it has.
        let Ok(planned) = gateways(&mut draft, settings, &mut memo, spec, &machines, Some(held))
        else {
            continue;
        };
        let mut planned = holder(
            &draft,
            settings,
            &stored.object,
            &stored.status.gateways,
            planned,
            dead,
            &sharing,
        );
        // Policies with other gateways may give the same address: nothing leaves before two machines have it.
        planned
            .gateways
            .retain(|gateway| !sharing.is_elsewhere(gateway));
        sharing.settle(&planned.gateways);
        let has_adopted = machines.store(&mut draft, &stored);
        if planned == stored.status && !has_adopted {
            continue;
        }
        if let Some(holders) = &mut memo.holders
            && stored.object.spec.addresses.is_empty()
        {
            holders.note(&planned.gateways);
        }
        stored.status = planned;
        let metadata = &stored.object.metadata;
        changed.push(format!("{}/{}", metadata.namespace, metadata.name));
        draft.guard(key.clone());
        draft.put(key, stored.encode());
        if changed.len() == MAX_POLICIES_PER_PLAN {
            break;
        }
    }
    if !changed.is_empty() {
        // Another replica may store a policy with the same address meanwhile.
        draft.guard_prefix(EGRESS_POLICIES_PREFIX);
    }
    Plan {
        txn: draft.into_txn(),
        result: Followed {
            changed,
            left_out: memo.left_out,
        },
    }
}

/// All policies with their keys. One that cannot be read stays as it is.
fn stored_policies(reader: &dyn Reader) -> Vec<(Bytes, StoredEgressGatewayPolicy)> {
    let records = reader.list(EGRESS_POLICIES_PREFIX.as_bytes()).into_iter();
    let policies = records.filter_map(|kv| {
        let stored = StoredEgressGatewayPolicy::decode(&kv.value).ok()?;
        Some((kv.key, stored))
    });
    policies.collect()
}

/// Data of all nodes. A plan reads it once, not for each policy.
#[derive(Default)]
struct Memo {
    /// By the prefix of their records.
    nodes: BTreeMap<String, Vec<Labelled>>,
    holders: Option<GatewayAddresses>,
    subnets: Option<Subnets>,
    /// See [`Followed::left_out`].
    left_out: BTreeSet<String>,
}

/// The nodes that a policy names, in order of preference; one that is named twice has its first place.
///
/// `held` are the gateways of a stored policy. With them an empty pool is no error: a node without an address from it keeps the one that
/// it has, or is left out.
fn gateways(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    memo: &mut Memo,
    spec: &EgressGatewayPolicySpec,
    machines: &NamedMachines,
    held: Option<&[PlannedGateway]>,
) -> Result<Vec<PlannedGateway>, EgressError> {
    let reader: &dyn Reader = &*draft;
    let mut planned: Vec<PlannedGateway> = Vec::new();
    let mut candidates = Vec::from_iter(spec.gateways.iter().map(|gateway| {
        let cluster = gateway.cluster.as_deref().unwrap_or(&settings.name);
        let nodes = named(reader, settings, memo, cluster, gateway, machines);
        (gateway, cluster, nodes)
    }));
    let subnets = &*memo.subnets.get_or_insert_with(|| Subnets::read(reader));
    let mut own = Vec::new();
    for (gateway, cluster, nodes) in &mut candidates {
        if *cluster == settings.name {
            subnets.narrow(&mut [&mut *nodes], &gateway.addresses);
            own.push(nodes);
        }
    }
    subnets.narrow(&mut own, &spec.addresses);
    for (gateway, cluster, mut nodes) in candidates {
        let pool = match &gateway.pool {
            Some(name) => Some((name, read_pool(reader, name, spec)?)),
            None => None,
        };
        if !gateway.addresses.is_empty() {
            // The addresses belong to one machine.
            nodes.truncate(1);
        }
        for node in nodes {
            let is_there = |held: &PlannedGateway| held.cluster == cluster && held.node == node;
            if planned.len() >= MAX_EGRESS_GATEWAYS || planned.iter().any(is_there) {
                continue;
            }
            let given = match &pool {
                Some((name, pool)) => {
                    let part = match cluster == settings.name {
                        true => subnets.part_for(&node, pool),
                        false => Some(pool.clone()),
                    };
                    let Some(part) = part else {
                        memo.left_out.insert(format!(
                            "{KIND_EGRESS_IP_POOL} {name} has no addresses in the subnet of {node}: add a range of that subnet"
                        ));
                        continue;
                    };
                    memo.holders
                        .get_or_insert_with(|| GatewayAddresses::read(reader, settings))
                        .give(reader, name, &part, cluster, &node)
                }
                None => Ok(gateway.addresses.clone()),
            };
            let addresses = match (given, held) {
                (Ok(addresses), _) => addresses,
                (Err(error), None) => return Err(error),
                (Err(error), Some(held)) => match held.iter().find(|held| is_there(held)) {
                    Some(held) if !held.addresses.is_empty() => held.addresses.clone(),
                    _ => {
                        memo.left_out.insert(error.to_string());
                        continue;
                    }
                },
            };
            planned.push(PlannedGateway {
                cluster: cluster.to_owned(),
                node,
                addresses,
                interface: gateway.interface.clone(),
            });
        }
    }
    if memo.holders.as_ref().is_some_and(|of| of.has_allocated) {
        draft.note_allocation();
    }
    Ok(planned)
}

/// Reads a pool. Refuses it if it lacks a family of the policy's destinations.
fn read_pool(
    reader: &dyn Reader,
    name: &str,
    spec: &EgressGatewayPolicySpec,
) -> Result<EgressIpPoolSpec, EgressError> {
    let kv = reader.get(&keys::egress_pool(name));
    let pool = kv.and_then(|kv| EgressIpPoolManifest::decode(&kv.value).ok());
    let pool = pool.ok_or_else(|| EgressError::UnknownPool(name.to_owned()))?;
    for range in &spec.destination_cidrs {
        let family = Family::of(range.ip());
        let mut cidrs = pool.spec.cidrs.iter();
        if !cidrs.any(|range| Family::of(range.ip()) == family) {
            return Err(EgressError::PoolFamily {
                pool: name.to_owned(),
                family: family.name(),
            });
        }
    }
    Ok(pool.spec)
}

fn named(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    memo: &mut Memo,
    cluster: &str,
    gateway: &EgressGateway,
    machines: &NamedMachines,
) -> Vec<String> {
    let tree = if cluster == settings.name {
        Tree::State
    } else {
        Tree::Cache
    };
    match (&gateway.node, &gateway.node_selector) {
        (Some(name), _) => {
            let key = keys::bytes(&RecordKey::Node {
                tree,
                cluster: cluster.to_owned(),
                name: name.clone(),
            });
            let Some(node) = reader.get(&key).and_then(|kv| Node::decode(&kv.value).ok()) else {
                return Vec::new();
            };
            if !Labelled::new(name, node).has_name(cluster, machines) {
                memo.left_out.insert(joined_later(cluster, name));
                return Vec::new();
            }
            vec![name.clone()]
        }
        (None, Some(selector)) => {
            let prefix = Kind::Nodes.prefix(tree, cluster);
            let nodes = memo.nodes.entry(prefix);
            let nodes = nodes.or_insert_with_key(|prefix| labelled(reader, prefix));
            let mut meant = Vec::new();
            for node in nodes.iter().filter(|node| node.is_selected(selector, true)) {
                if node.has_name(cluster, machines) || node.is_selected(selector, false) {
                    meant.push(node.name.clone());
                } else {
                    memo.left_out.insert(joined_later(cluster, &node.name));
                }
            }
            meant
        }
        (None, None) => Vec::new(),
    }
}

fn joined_later(cluster: &str, name: &str) -> String {
    format!(
        "machine {cluster}/{name} joined after an egress policy named it: to accept it, delete the policy and \
         apply it again, or give the machine the label {HOST_NAME_LABEL}={name}"
    )
}

/// The nodes below a prefix, in order.
fn labelled(reader: &dyn Reader, prefix: &str) -> Vec<Labelled> {
    let nodes = reader.list(prefix.as_bytes()).into_iter().filter_map(|kv| {
        let node = Node::decode(&kv.value).ok()?;
        let name = std::str::from_utf8(kv.key.get(prefix.len()..)?).ok()?;
        Some(Labelled::new(name, node))
    });
    nodes.collect()
}

#[cfg(test)]
mod tests;

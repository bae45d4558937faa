//! Numbers that the store gives to one object, and a node's ledger to another.
//!
//! A backup brings back deleted objects, whose numbers may have passed on. Or the store has given a number out before any node
//! that knows it returned. The stored object then gets another number.
//!
//! One report suffices for an identity: it grants access, and pods take a new one while they run. An address needs two reports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use bytes::Bytes;
use clustermesh_api::keys::STORED_SERVICES_PREFIX;
use clustermesh_api::manifest::{
    ManifestKind, StoredEgressGatewayPolicy, StoredLoadBalancerIp, StoredService, StoredWorkload,
};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::mesh::ALLOCATED_TWICE;

use crate::allocate::reserved::{
    NOBODY, Reservations, owner_of, retire, scan_allocated, sole_witness,
};
use crate::allocate::{Plan, VIRTUAL_ADDRESS_QUARANTINE_MS, release_virtual_addresses, unlink};
use crate::claims::remove_node;
use crate::draft::Draft;
use crate::manifests::{apply_service, apply_workload};
use crate::reader::{Kv, Reader};
use crate::settings::ClusterSettings;
use crate::step::Step;
use crate::{egress, keys, load_balancer};

/// Identities that the word of one node renumbers.
const RENUMBERED_BY_ONE_MAX: usize = 64;

/// The stored object of a [`Conflict`].
#[derive(Clone, Debug)]
enum Holder {
    Labels(String),
    Node(String),
    Service(String),
    LoadBalancer(String),
    Egress(String),
}

impl Holder {
    fn of(kv: &Kv) -> Self {
        let key = String::from_utf8_lossy(&kv.key);
        let last = key.rsplit('/').next().unwrap_or_default().to_owned();
        if key.starts_with(keys::OWN_IDENTITIES_PREFIX) {
            Self::Labels(String::from_utf8_lossy(&kv.value).into_owned())
        } else if keys::is_of_node(&kv.key) {
            Self::Node(last)
        } else if let Some(name) = key.strip_prefix(STORED_SERVICES_PREFIX) {
            Self::Service(name.to_owned())
        } else if let Some(name) = key.strip_prefix(ManifestKind::LoadBalancerIp.prefix()) {
            Self::LoadBalancer(name.to_owned())
        } else {
            Self::Egress(last)
        }
    }
}

/// A number with two owners.
#[derive(Clone, Debug)]
pub struct Conflict {
    number: String,
    reported_owner: u64,
    /// `None` if several nodes have reported it.
    pub witness: Option<String>,
    holder: Holder,
    /// Services may share a LoadBalancer address, and policies a gateway's.
    records: Vec<Bytes>,
}

impl Conflict {
    /// Its line in `status`.
    #[must_use]
    pub fn condition(&self) -> Condition {
        let object = match &self.holder {
            Holder::Labels(labels) => format!("workloads with {labels}"),
            Holder::Node(name) => format!("node {name}"),
            Holder::Service(name) | Holder::LoadBalancer(name) => format!("service {name}"),
            Holder::Egress(name) => format!("egress policy {name}"),
        };
        let source = if self.witness.is_some() {
            "only this node reports"
        } else {
            "several nodes report"
        };
        let detail = format!(
            "{source} that {} had another owner before the store lost changes; if so, delete this object and create it again",
            self.number
        );
        ALLOCATED_TWICE.raise(object, detail)
    }
}

/// All conflicts, for as long as reservations bind.
#[must_use]
pub fn conflicts(reader: &dyn Reader) -> Vec<Conflict> {
    if !Reservations::read(reader).is_some_and(|all| all.is_binding) {
        return Vec::new();
    }
    let mut found = BTreeMap::<String, Conflict>::new();
    let (mut returned, mut nodes) = (BTreeSet::new(), BTreeSet::new());
    scan_allocated(reader, |number, owner, kv| {
        if keys::is_of_node(&kv.key) {
            nodes.insert(owner);
        }
        match owner_of(reader, &number) {
            None => {}
            Some(reported) if reported == owner => _ = returned.insert(number),
            Some(reported_owner) => {
                let conflict = found.entry(number.clone()).or_insert_with(|| Conflict {
                    witness: sole_witness(reader, &number),
                    number,
                    reported_owner,
                    holder: Holder::of(kv),
                    records: Vec::new(),
                });
                conflict.records.push(kv.key.clone());
            }
        }
    });
    // A node that has taken another block reports its stray pods itself.
    found.retain(|number, of| !returned.contains(number) && !nodes.contains(&of.reported_owner));
    found.into_values().collect()
}

/// The conflicts that the server ends itself after the ledger of `node`. `is_running` tells whether a node's agent has returned.
#[must_use]
pub fn repairable(
    mut all: Vec<Conflict>,
    node: &str,
    is_running: impl Fn(&str) -> bool,
) -> Vec<Conflict> {
    let mut renumbered = 0;
    all.retain(|of| match (&of.holder, &of.witness) {
        (Holder::Labels(_), None) => true,
        (Holder::Labels(_), Some(witness)) if witness == node => {
            renumbered += 1;
            renumbered <= RENUMBERED_BY_ONE_MAX
        }
        (Holder::Node(name), _) if is_running(name) => false,
        (_, witness) => witness.is_none() && of.reported_owner != NOBODY,
    });
    all
}

/// Plans one step that takes the number from its stored object. The conflict stays if the object names that number, or finds no other.
#[must_use]
pub fn plan_repair(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    conflict: &Conflict,
    now_unix_ms: i64,
) -> Plan<Step<(), ()>> {
    let mut draft = Draft::new(reader);
    let result = repair(&mut draft, settings, conflict, now_unix_ms).unwrap_or_else(|| {
        draft = Draft::new(reader);
        Step::Done(())
    });
    let mut txn = draft.into_txn();
    // The reporting node must not list the wrong owner, and its ledger is already reserved.
    txn.skip_settling();
    Plan { txn, result }
}

fn repair(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    conflict: &Conflict,
    now_unix_ms: i64,
) -> Option<Step<(), ()>> {
    let mut records = Vec::new();
    for key in &conflict.records {
        draft.guard(key.clone());
        records.push(draft.get(key)?);
    }
    let first = records.first()?;
    let address = conflict.number.parse::<IpAddr>().ok();
    match &conflict.holder {
        Holder::Labels(labels) => {
            let id = conflict.number.parse::<u32>().ok()?;
            unlink(draft, labels, id);
            let usage = draft.identity_usage();
            for key in usage.workloads_of(id) {
                if draft.is_full_step() {
                    return Some(Step::More(()));
                }
                let stored = StoredWorkload::decode(&draft.get(key)?.value).ok()?;
                let outcome = apply_workload(draft, settings, stored.object, now_unix_ms).ok()?;
                if outcome.identity == id {
                    return None;
                }
            }
            draft.delete(first.key.clone());
            retire(draft, &conflict.number);
        }
        Holder::Node(name) => {
            // The session is from the backup.
            draft.delete(keys::session(name));
            remove_node(draft, settings, name).ok()?;
        }
        Holder::Service(name) => {
            let mut stored = StoredService::decode(&first.value).ok()?;
            stored.status.cluster_ips.retain(|ip| Some(*ip) != address);
            draft.put(first.key.clone(), stored.encode());
            // Its quarantine has passed in the lost history.
            let freed_at = now_unix_ms.saturating_sub(VIRTUAL_ADDRESS_QUARANTINE_MS);
            release_virtual_addresses(draft, name, &[address?], freed_at).ok()?;
            apply_service(draft, settings, stored.object, now_unix_ms).ok()?;
        }
        Holder::LoadBalancer(_) => {
            let mut claims = Vec::new();
            for kv in &records {
                let claim = StoredLoadBalancerIp::decode(&kv.value).ok()?.object;
                load_balancer::delete(draft, &claim.metadata.namespace, &claim.metadata.name);
                claims.push(claim);
            }
            for claim in claims {
                load_balancer::apply(draft, settings, claim);
            }
            load_balancer::reuse_released(draft, settings);
        }
        Holder::Egress(_) => {
            let mut policies = Vec::new();
            for kv in &records {
                let mut stored = StoredEgressGatewayPolicy::decode(&kv.value).ok()?;
                for gateway in &mut stored.status.gateways {
                    gateway.addresses.retain(|ip| Some(*ip) != address);
                }
                draft.put(kv.key.clone(), stored.encode());
                policies.push(stored.object);
            }
            for policy in policies {
                egress::apply(draft, settings, policy).ok()?;
            }
        }
    }
    Some(Step::Done(()))
}

#[cfg(test)]
mod tests;

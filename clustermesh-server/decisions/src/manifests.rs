//! Apply and Delete of manifests: one transaction for the whole list, or a list of its errors.

use std::collections::BTreeSet;
use std::net::IpAddr;

use bytes::Bytes;
use clustermesh_api::keys::{HAS_LOCAL_WORKLOADS_KEY, STORED_SERVICES_PREFIX};
use clustermesh_api::limits::MAX_MANIFESTS_PER_APPLY;
use clustermesh_api::manifest::{
    AddressRange, KIND_EVACUATION, KIND_NODE, KIND_SERVICE, KIND_WORKLOAD, Manifest, ManifestError,
    ManifestKind, ServiceManifest, ServiceStatus, StoredService, StoredWorkload, WorkloadManifest,
    WorkloadStatus,
};
use clustermesh_api::records::{IdentityError, IpIdentityPair, LOCAL_LABEL};
use clustermesh_rpc::v1::object_outcome::Action;
use clustermesh_rpc::v1::{ObjectOutcome, ObjectRef};

use crate::allocate::{
    AllocateError, Plan, VirtualAddressRequest, identity, release_virtual_addresses, reserved,
    virtual_addresses,
};
use crate::claims::{ClaimError, remove_node};
use crate::draft::{Draft, store};
use crate::egress::EgressError;
use crate::holders::{Holders, clear_endpoints};
use crate::keys;
use crate::members::{is_displaced, is_of_pod, is_reserved};
use crate::reader::Reader;
use crate::settings::ClusterSettings;
use crate::step::{MAX_STEP_WRITES, Step};
use crate::{active_cluster, cloud, drill, egress, evacuation, exported_hosts, load_balancer};

/// Why one object of a list cannot be applied or deleted. Then the whole list is refused.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// More objects than one call may have.
    #[error("{0} objects in one call, at most {MAX_MANIFESTS_PER_APPLY} are taken: split the list")]
    TooMany(usize),
    /// The manifest itself is wrong.
    #[error("object {index}: {source}")]
    Manifest {
        /// Place in the list, from 0.
        index: usize,
        /// The cause.
        source: ManifestError,
    },
    /// Two manifests of one object.
    #[error("{object} occurs twice in the list")]
    Duplicate {
        /// Kind, namespace and name.
        object: String,
    },
    /// The server could not allocate an identity or address.
    #[error("{object}: {source}")]
    Allocate {
        /// Kind, namespace and name.
        object: String,
        /// The cause.
        source: AllocateError,
    },
    /// Labels that make no identity.
    #[error("{object}: {source}")]
    Identity {
        /// Kind, namespace and name.
        object: String,
        /// The cause.
        source: IdentityError,
    },
    /// The stored object cannot be read.
    #[error("{object}: the stored object is damaged: {reason}")]
    Damaged {
        /// Kind, namespace and name.
        object: String,
        /// Why it cannot be read.
        reason: String,
    },
    /// Objects of this kind cannot be deleted.
    #[error(
        "{object}: kind is not known, expected {} or {KIND_NODE}",
        known_kinds()
    )]
    Kind {
        /// Kind, namespace and name.
        object: String,
    },
    /// The cluster to evacuate is neither this one nor a peer that was ever connected.
    #[error(
        "{KIND_EVACUATION} {0}: no such cluster; `clustermesh status` lists this one and its peers"
    )]
    UnknownCluster(String),
    /// A decision about an active cluster.
    #[error("{object}: {source}")]
    Decision {
        /// Kind, namespace and name.
        object: String,
        /// The cause.
        source: active_cluster::DecisionError,
    },
    /// A drill that cannot start.
    #[error(transparent)]
    Drill(drill::DrillError),
    /// A policy or a pool for egress gateways.
    #[error("{object}: {source}")]
    Egress {
        /// Kind, namespace and name.
        object: String,
        /// The cause.
        source: EgressError,
    },
    /// A pool has addresses that serve another purpose.
    #[error("{object}: the addresses {range} overlap {other}; choose others")]
    PoolOverlap {
        /// Kind and name.
        object: String,
        /// The pool's range.
        range: AddressRange,
        /// The other owner of the addresses.
        other: String,
    },
    /// Connected agents are too old for the object.
    #[error(
        "{object}: {feature} needs agents of {version} or later, and those of {nodes} would ignore it: upgrade them first"
    )]
    OldAgents {
        /// Kind, namespace and name.
        object: String,
        /// The part of the object that they would ignore.
        feature: &'static str,
        /// The first release that has it.
        version: &'static str,
        /// Names of their nodes.
        nodes: String,
    },
    /// A machine has joined under the Workload's name.
    #[error(
        "{KIND_WORKLOAD} {namespace}/{name}: the name belongs to machine {name}; choose another one, or free it with `clustermesh vm revoke {name}`. To change the machine's labels, set spec.node to {name}"
    )]
    OfMachine {
        /// Namespace.
        namespace: String,
        /// Name.
        name: String,
    },
    /// A node that cannot be removed.
    #[error("{object}: {source}")]
    Node {
        /// Kind and name.
        object: String,
        /// The cause.
        source: ClaimError,
    },
}

fn known_kinds() -> String {
    let names = ManifestKind::api_kinds().map(|(_, kind)| kind.name);
    names.collect::<Vec<_>>().join(", ")
}

/// Plans Apply: each manifest (JSON) is validated, gets its identity or virtual addresses, and is stored.
///
/// # Errors
/// All errors of the list. Nothing is stored then.
pub fn plan_apply(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    manifests: &[Bytes],
    now_unix_ms: i64,
) -> Result<Plan<Vec<ObjectOutcome>>, Vec<ApplyError>> {
    let read = manifests.iter().map(|json| Manifest::from_json(json));
    plan_apply_parsed(reader, settings, read, now_unix_ms)
}

/// [`plan_apply`] for the results of [`Manifest::from_json`].
///
/// # Errors
/// As [`plan_apply`].
pub fn plan_apply_parsed(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    manifests: impl ExactSizeIterator<Item = Result<Manifest, ManifestError>>,
    now_unix_ms: i64,
) -> Result<Plan<Vec<ObjectOutcome>>, Vec<ApplyError>> {
    check_count(manifests.len())?;
    let mut draft = Draft::new(reader);
    let (mut outcomes, mut errors, mut seen) = (
        Vec::with_capacity(manifests.len()),
        Vec::new(),
        BTreeSet::new(),
    );
    for (index, parsed) in manifests.enumerate() {
        let manifest = match parsed {
            Ok(manifest) => manifest,
            Err(source) => {
                errors.push(ApplyError::Manifest { index, source });
                continue;
            }
        };
        let name = &manifest.metadata().name;
        let object = object_name(manifest.kind(), manifest.namespace(), name);
        if !seen.insert(object.clone()) {
            errors.push(ApplyError::Duplicate { object });
            continue;
        }
        let outcome = match manifest {
            Manifest::Service(service) => apply_service(&mut draft, settings, service, now_unix_ms),
            Manifest::Workload(workload) => check_not_reserved(&draft, &workload)
                .and_then(|()| apply_workload(&mut draft, settings, workload, now_unix_ms)),
            Manifest::EgressGatewayPolicy(policy) => egress::apply(&mut draft, settings, policy),
            Manifest::EgressIpPool(pool) => load_balancer::check_egress_pool(&mut draft, &pool)
                .and_then(|()| egress::apply_pool(&mut draft, settings, &pool)),
            Manifest::LoadBalancerPool(pool) => {
                load_balancer::apply_pool(&mut draft, settings, pool)
            }
            Manifest::LoadBalancerIp(claim) => {
                Ok(load_balancer::apply(&mut draft, settings, claim))
            }
            Manifest::Evacuation(order) => {
                let cluster = order.metadata.name.clone();
                evacuation::apply(&mut draft, settings, order, now_unix_ms)
                    .ok_or(ApplyError::UnknownCluster(cluster))
            }
            Manifest::ActiveCluster(command) => {
                active_cluster::apply(&mut draft, &settings.name, command)
                    .map_err(|source| ApplyError::Decision { object, source })
            }
            Manifest::Drill(order) => {
                drill::apply(&mut draft, settings, order, now_unix_ms).map_err(ApplyError::Drill)
            }
            Manifest::CloudNode(machine) => cloud::apply(&mut draft, settings, machine)
                .map_err(|source| ApplyError::Allocate { object, source }),
            view @ Manifest::PeerView(_) => {
                let outcome = apply_plain(&mut draft, &view);
                review_exports(&mut draft, settings);
                Ok(outcome)
            }
            plain => Ok(apply_plain(&mut draft, &plain)),
        };
        match outcome {
            Ok(outcome) => outcomes.push(outcome),
            Err(error) => errors.push(error),
        }
    }
    if errors.is_empty() {
        load_balancer::reuse_released(&mut draft, settings);
        Ok(Plan {
            txn: draft.into_txn(),
            result: outcomes,
        })
    } else {
        Err(errors)
    }
}

/// Plans Delete of Nodes and of objects that Apply stores. An object that does not exist is reported, but is
/// not an error.
///
/// # Errors
/// All errors of the list. Nothing is deleted then.
pub fn plan_delete(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    objects: &[ObjectRef],
    now_unix_ms: i64,
) -> Result<Plan<Vec<ObjectOutcome>>, Vec<ApplyError>> {
    check_count(objects.len())?;
    let mut draft = Draft::new(reader);
    let (mut outcomes, mut errors) = (Vec::with_capacity(objects.len()), Vec::new());
    for reference in objects {
        match delete(&mut draft, settings, reference, now_unix_ms) {
            Ok(existed) => outcomes.push(ObjectOutcome {
                kind: reference.kind.clone(),
                namespace: reference.namespace.clone(),
                name: reference.name.clone(),
                action: if existed {
                    Action::Deleted
                } else {
                    Action::NotFound
                }
                .into(),
                ..Default::default()
            }),
            Err(error) => errors.push(error),
        }
    }
    if errors.is_empty() {
        load_balancer::reuse_released(&mut draft, settings);
        Ok(Plan {
            txn: draft.into_txn(),
            result: outcomes,
        })
    } else {
        Err(errors)
    }
}

/// [`plan_delete`] in steps: deletes the endpoints of large nodes first. Each step checks the whole list
/// again.
///
/// # Errors
/// As [`plan_delete`].
pub fn plan_delete_step(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    objects: &[ObjectRef],
    now_unix_ms: i64,
) -> Result<Plan<Step<Vec<ObjectOutcome>, ()>>, Vec<ApplyError>> {
    let Plan { txn, result } = plan_delete(reader, settings, objects, now_unix_ms)?;
    if txn.writes().len() > MAX_STEP_WRITES {
        let mut draft = Draft::new(reader);
        for node in objects.iter().filter(|object| object.kind == KIND_NODE) {
            // The check found that the node is not connected; this must stay so.
            draft.guard(keys::session(&node.name));
            clear_endpoints(&mut draft, &node.name, MAX_STEP_WRITES);
        }
        if draft.writes() > 0 {
            return Ok(Plan {
                txn: draft.into_txn(),
                result: Step::More(()),
            });
        }
    }
    Ok(Plan {
        txn,
        result: Step::Done(result),
    })
}

/// Lets reservations age. Once they no longer bind, Services that wait for a LoadBalancer address may have one of them.
#[must_use]
pub fn plan_reservation_ageing(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    now_unix_ms: i64,
) -> Plan<()> {
    let mut draft = Draft::new(reader);
    if reserved::age(&mut draft, now_unix_ms) {
        load_balancer::retry_waiting(&mut draft, settings);
    }
    Plan {
        txn: draft.into_txn(),
        result: (),
    }
}

fn check_count(count: usize) -> Result<(), Vec<ApplyError>> {
    if count > MAX_MANIFESTS_PER_APPLY {
        Err(vec![ApplyError::TooMany(count)])
    } else {
        Ok(())
    }
}

pub(crate) fn object_name(kind: &str, namespace: &str, name: &str) -> String {
    if namespace.is_empty() {
        format!("{kind} {name}")
    } else {
        format!("{kind} {namespace}/{name}")
    }
}

/// Under a machine's name, only a Workload that names the machine as its node is meant for it.
fn check_not_reserved(reader: &dyn Reader, workload: &WorkloadManifest) -> Result<(), ApplyError> {
    let (namespace, name) = (&workload.metadata.namespace, &workload.metadata.name);
    let is_for_machine = workload.spec.node.is_some() && !is_of_pod(workload);
    if is_for_machine || !is_reserved(reader, namespace, name) {
        return Ok(());
    }
    Err(ApplyError::OfMachine {
        namespace: namespace.clone(),
        name: name.clone(),
    })
}

pub(crate) fn apply_workload(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    manifest: WorkloadManifest,
    now_unix_ms: i64,
) -> Result<ObjectOutcome, ApplyError> {
    let (namespace, name) = (
        manifest.metadata.namespace.clone(),
        manifest.metadata.name.clone(),
    );
    let object = || object_name(KIND_WORKLOAD, &namespace, &name);
    let labels = manifest
        .identity(&settings.name)
        .map_err(|source| ApplyError::Identity {
            object: object(),
            source,
        })?;
    let number =
        identity(draft, settings, &labels, now_unix_ms).map_err(|source| ApplyError::Allocate {
            object: object(),
            source,
        })?;
    if manifest.metadata.labels.contains_key(LOCAL_LABEL) {
        store(draft, HAS_LOCAL_WORKLOADS_KEY.into(), "true".into());
    }
    let stored = StoredWorkload {
        object: manifest,
        status: WorkloadStatus { identity: number },
    };
    let action = store(draft, keys::workload(&namespace, &name), stored.encode());
    if action != Action::Unchanged {
        rewrite_addresses(draft, &stored);
    }
    Ok(ObjectOutcome {
        kind: KIND_WORKLOAD.to_owned(),
        namespace,
        name,
        action: action.into(),
        addresses: Vec::new(),
        identity: number,
    })
}

/// Gives the Workload's existing endpoints its new identity in the same transaction.
fn rewrite_addresses(draft: &mut Draft<'_>, workload: &StoredWorkload) {
    let metadata = &workload.object.metadata;
    let holders = Holders::read(draft, &metadata.namespace, &metadata.name);
    for address in holders.addresses() {
        let key = keys::address(address);
        let Some(kv) = draft.get(&key) else { continue };
        let Ok(mut pair) = IpIdentityPair::decode(&kv.value) else {
            continue;
        };
        if pair.k8s_namespace != metadata.namespace || pair.k8s_pod_name != metadata.name {
            continue;
        }
        pair.id = workload.status.identity;
        pair.k8s_service_account = workload
            .object
            .spec
            .service_account
            .clone()
            .unwrap_or_default();
        draft.guard(key.clone());
        draft.put(key, pair.encode());
    }
}

pub(crate) fn apply_service(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    manifest: ServiceManifest,
    now_unix_ms: i64,
) -> Result<ObjectOutcome, ApplyError> {
    let (namespace, name) = (
        manifest.metadata.namespace.clone(),
        manifest.metadata.name.clone(),
    );
    let object = || object_name(KIND_SERVICE, &namespace, &name);
    let key = keys::bytes(&ManifestKind::Service.key(&namespace, &name));
    let before = stored_service(draft, &key, &object)?;
    let had_claim = before
        .as_ref()
        .is_some_and(|before| load_balancer::has_claim(&before.object));
    let status = before.map(|stored| stored.status).unwrap_or_default();
    let service = format!("{namespace}/{name}");
    let request = VirtualAddressRequest {
        service: &service,
        families: &manifest.spec.ip_families,
        current: &status.cluster_ips,
        given: &manifest.spec.cluster_ips,
    };
    let cluster_ips = if manifest.spec.is_headless() {
        release_virtual_addresses(draft, &service, &status.cluster_ips, now_unix_ms)
            .map(|()| Vec::new())
    } else {
        virtual_addresses(draft, settings, request, now_unix_ms)
    }
    .map_err(|source| ApplyError::Allocate {
        object: object(),
        source,
    })?;
    let load_balancer_ips =
        load_balancer::of_service(draft, settings, &manifest, &cluster_ips, had_claim);
    let addresses = cluster_ips.iter().chain(&load_balancer_ips);
    let addresses = addresses.map(IpAddr::to_string).collect();
    let mut stored = StoredService {
        object: manifest,
        status: ServiceStatus {
            cluster_ips,
            load_balancer_ips,
            ..status
        },
    };
    exported_hosts::decide(draft, settings, &mut stored);
    let action = store(draft, key, stored.encode());
    active_cluster::service_applied(draft, &stored.object).map_err(|source| {
        ApplyError::Decision {
            object: object(),
            source,
        }
    })?;
    Ok(ObjectOutcome {
        kind: KIND_SERVICE.to_owned(),
        namespace,
        name,
        action: action.into(),
        addresses,
        identity: 0,
    })
}

/// Stores a manifest about which the server decides nothing.
pub(crate) fn apply_plain(draft: &mut Draft<'_>, manifest: &Manifest) -> ObjectOutcome {
    let action = store(draft, keys::bytes(&manifest.key()), manifest.to_json());
    ObjectOutcome {
        kind: manifest.kind().to_owned(),
        namespace: manifest.namespace().to_owned(),
        name: manifest.metadata().name.clone(),
        action: action.into(),
        ..Default::default()
    }
}

/// Makes a changed PeerView hold for the exported hosts, also for those of a Service that is applied meanwhile.
fn review_exports(draft: &mut Draft<'_>, settings: &ClusterSettings) {
    draft.guard_prefix(STORED_SERVICES_PREFIX);
    exported_hosts::review(draft, settings);
}

fn stored_service(
    reader: &dyn Reader,
    key: &Bytes,
    object: &dyn Fn() -> String,
) -> Result<Option<StoredService>, ApplyError> {
    reader
        .get(key)
        .map(|kv| StoredService::decode(&kv.value))
        .transpose()
        .map_err(|error| ApplyError::Damaged {
            object: object(),
            reason: error.to_string(),
        })
}

fn delete(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    reference: &ObjectRef,
    now_unix_ms: i64,
) -> Result<bool, ApplyError> {
    let ObjectRef {
        kind,
        namespace,
        name,
    } = reference;
    let object = || object_name(kind, namespace, name);
    if kind == KIND_NODE {
        return remove_node(draft, settings, name).map_err(|source| ApplyError::Node {
            object: object(),
            source,
        });
    }
    let (of_type, kind) =
        ManifestKind::find(kind).ok_or_else(|| ApplyError::Kind { object: object() })?;
    let namespace = kind.namespace(namespace);
    let key = keys::bytes(&of_type.key(namespace, name));
    match of_type {
        // A Workload's endpoints keep their records until their node deletes them.
        ManifestKind::Workload
            if is_reserved(draft, namespace, name) && !is_displaced(draft, namespace, name) =>
        {
            return Err(ApplyError::OfMachine {
                namespace: namespace.to_owned(),
                name: name.clone(),
            });
        }
        ManifestKind::Service => {
            let Some(stored) = stored_service(draft, &key, &object)? else {
                return Ok(false);
            };
            if load_balancer::has_claim(&stored.object) {
                load_balancer::delete(draft, namespace, name);
            }
            let service = format!("{namespace}/{name}");
            release_virtual_addresses(draft, &service, &stored.status.cluster_ips, now_unix_ms)
                .map_err(|source| ApplyError::Allocate {
                    object: object(),
                    source,
                })?;
            draft.guard(key.clone());
            draft.delete(key);
            active_cluster::service_deleted(draft, &stored.object);
            return Ok(true);
        }
        ManifestKind::ActiveCluster => return Ok(active_cluster::delete(draft, namespace, name)),
        ManifestKind::EgressGatewayPolicy => return Ok(egress::delete(draft, namespace, name)),
        ManifestKind::EgressIpPool => return egress::delete_pool(draft, name),
        ManifestKind::LoadBalancerPool => {
            return Ok(load_balancer::delete_pool(draft, settings, name));
        }
        ManifestKind::LoadBalancerIp => return Ok(load_balancer::delete(draft, namespace, name)),
        ManifestKind::Evacuation => return Ok(evacuation::delete(draft, settings, name)),
        ManifestKind::PeerView => {
            draft.guard(key.clone());
            let existed = draft.delete(key);
            review_exports(draft, settings);
            return Ok(existed);
        }
        ManifestKind::CloudNode => {
            return cloud::delete(draft, settings, name).map_err(|source| ApplyError::Allocate {
                object: object(),
                source,
            });
        }
        _ => {}
    }
    draft.guard(key.clone());
    Ok(draft.delete(key))
}

#[cfg(test)]
mod tests;

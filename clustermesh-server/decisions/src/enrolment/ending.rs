//! The end of a machine: its operator revokes it, it leaves, or a node needs its name.

use std::net::IpAddr;

use clustermesh_api::records::Session;
use clustermesh_rpc::v1::Hello;

use super::ownership::{NodeCertificate, check_certificate};
use super::{EnrolmentError, write};
use crate::allocate::{Plan, release_pod_cidrs};
use crate::claims::{ClaimError, plan_hello_from};
use crate::cloud;
use crate::draft::Draft;
use crate::holders::clear_endpoints;
use crate::keys;
use crate::members::{is_displaced, machine, machine_key};
use crate::reader::Reader;
use crate::receipt::Removed;
use crate::settings::ClusterSettings;

/// Plans the end of a machine that leaves. `instance_id` is that of its last agent. False, and nothing is done, if the last session
/// of its name was another agent's: then one of the two machines is a copy of the other.
///
/// # Errors
/// As [`plan_revoke_machine`].
pub fn plan_leave(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    node: &str,
    instance_id: &str,
) -> Result<Plan<bool>, EnrolmentError> {
    let session = reader.get(&keys::session(node));
    let session = session.and_then(|kv| Session::decode(&kv.value).ok());
    // A session from the store's copy names no agent.
    let is_own =
        session.is_none_or(|session| ["", instance_id].contains(&session.instance_id.as_str()));
    plan_revoke_if(is_own, reader, settings, node)
}

/// Plans the end of the machine whose name a node's certificate has. The result is false if there is none.
///
/// An operator or Kubernetes has vouched for the node's name, whereas most machines choose their own.
///
/// # Errors
/// As [`plan_revoke_machine`], or the node's Hello from the address `seen` would be refused all the same.
pub fn plan_take_name(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    certificate: NodeCertificate<'_>,
    hello: &Hello,
    seen: Option<IpAddr>,
) -> Result<Plan<bool>, EnrolmentError> {
    let checked = check_certificate(reader, certificate);
    let is_taken = matches!(checked, Err(ClaimError::NameOfMachine(_)));
    let plan = plan_revoke_if(is_taken, reader, settings, certificate.node)?;
    if is_taken {
        let mut after = Draft::new(reader);
        after.absorb(plan.txn.clone());
        plan_hello_from(&after, settings, hello, seen)
            .map_err(|error| EnrolmentError::Invalid(error.to_string()))?;
    }
    Ok(plan)
}

pub(super) fn plan_revoke_if(
    is_wanted: bool,
    reader: &dyn Reader,
    settings: &ClusterSettings,
    node: &str,
) -> Result<Plan<bool>, EnrolmentError> {
    let txn = if is_wanted {
        plan_revoke_machine(reader, settings, node)?.txn
    } else {
        Draft::new(reader).into_txn()
    };
    Ok(Plan {
        txn,
        result: is_wanted,
    })
}

/// Plans the end of a machine, even while it is connected. Its records are deleted and it gets no more certificates.
///
/// # Errors
/// No such machine joined with a token, or bookkeeping is damaged.
pub fn plan_revoke_machine(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    node: &str,
) -> Result<Plan<()>, EnrolmentError> {
    let mut record =
        machine(reader, node).ok_or_else(|| EnrolmentError::UnknownMachine(node.to_owned()))?;
    let mut draft = Draft::new(reader);
    let key = machine_key(node);
    draft.guard(key.clone());
    // After an earlier revocation, records under its name are those of a node or a pod. A damaged record has no key.
    if !record.revoked || record.key_sha256.is_empty() {
        clear_records(&mut draft, settings, node, &record.namespace)?;
    }
    record.revoked = true;
    draft.put(key, write(&record));
    Ok(Plan {
        txn: draft.into_txn(),
        result: (),
    })
}

/// Plans an operator's revocation of a machine, which [outlasts a restore](crate::removals).
///
/// # Errors
/// As [`plan_revoke_machine`].
pub fn plan_expel_machine(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    node: &str,
) -> Result<Plan<()>, EnrolmentError> {
    let mut draft = Draft::new(reader);
    draft.absorb(plan_revoke_machine(reader, settings, node)?.txn);
    if let Some(record) = machine(reader, node) {
        Removed::Machine(&record.key_sha256).note(&mut draft);
    }
    Ok(Plan {
        txn: draft.into_txn(),
        result: (),
    })
}

/// Deletes all that the mesh knows of a machine, apart from its [`MachineRecord`](super::MachineRecord).
pub(super) fn clear_records(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    node: &str,
    namespace: &str,
) -> Result<(), EnrolmentError> {
    draft.delete(crate::agent_programs::key(node));
    let workload = keys::workload(namespace, node);
    draft.guard(workload.clone());
    if !is_displaced(draft, namespace, node) {
        draft.delete(workload);
    }
    clear_node_records(draft, settings, node)
}

/// Deletes the records that a machine's sessions have written.
pub(super) fn clear_node_records(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    node: &str,
) -> Result<(), EnrolmentError> {
    clear_endpoints(draft, node, usize::MAX);
    // The cloud may already deliver the block to a node of this name.
    if !cloud::exists(draft, node) {
        release_pod_cidrs(draft, node)
            .map_err(|error| EnrolmentError::Invalid(error.to_string()))?;
    }
    for key in [keys::session(node), keys::node(&settings.name, node)] {
        draft.guard(key.clone());
        draft.delete(key);
    }
    Ok(())
}

//! The owners of names. A machine shares the space of node names with nodes, and the space of Workload names with pods.
//!
//! The first owner keeps a name. A machine holds both of its names until it is revoked; after that its record only blocks its
//! own certificates.

use clustermesh_api::manifest::{StoredWorkload, WorkloadManifest};
use clustermesh_api::records::{HOST_NAME_LABEL, Node, NodeMachine, ZONE_LABEL};

use super::{MachineRecord, machine, machine_key, requests};
use crate::claims::ClaimError;
use crate::draft::Draft;
use crate::keys;
use crate::reader::Reader;

/// The certificate with which an agent calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeCertificate<'a> {
    /// The node that it names.
    pub node: &'a str,
    /// SHA-256 of its public key, in hex.
    pub key_sha256: &'a str,
    /// The server has issued it to a machine.
    pub is_machine: bool,
}

/// Checks that the holder of a valid certificate owns the name in it.
///
/// # Errors
/// The machine was revoked or has no record, or a machine with another key has the name.
pub fn check_certificate(
    reader: &dyn Reader,
    certificate: NodeCertificate<'_>,
) -> Result<(), ClaimError> {
    let node = || certificate.node.to_owned();
    let known = machine(reader, certificate.node);
    let found = known.map(|known| (known.revoked, known.key_sha256 == certificate.key_sha256));
    match (found, certificate.is_machine) {
        (Some((false, true)), _) | (None | Some((true, false)), false) => Ok(()),
        // Without this check, it would count as a node that runs pods.
        (None, true) => Err(ClaimError::UnknownMachine(node())),
        (Some((false, false)), false) => Err(ClaimError::NameOfMachine(node())),
        (Some(_), _) => Err(ClaimError::Revoked(node())),
    }
}

/// The machine that holds this node name now.
pub(crate) fn member(reader: &dyn Reader, node: &str) -> Option<MachineRecord> {
    machine(reader, node).filter(|machine| !machine.revoked)
}

/// Makes a plan depend on whether a machine holds this name.
pub(crate) fn guard_machine(draft: &mut Draft<'_>, name: &str) {
    draft.guard(machine_key(name));
}

/// Whether a machine holds this Workload name. A join writes the Workload, so a guard on that covers a concurrent one.
pub(crate) fn is_reserved(reader: &dyn Reader, namespace: &str, name: &str) -> bool {
    member(reader, name).is_some_and(|machine| machine.namespace == namespace)
}

/// Whether a stored Workload under a machine's name is a pod's. Earlier releases let a pod's Workload replace the machine's.
pub(crate) fn is_of_pod(workload: &WorkloadManifest) -> bool {
    let node = workload.spec.node.as_ref();
    workload.metadata.owner.is_some() || node.is_some_and(|node| *node != workload.metadata.name)
}

/// The Workload under a machine's name, whether it is the machine's or a pod's.
pub(crate) fn stored_workload(
    reader: &dyn Reader,
    namespace: &str,
    name: &str,
) -> Option<StoredWorkload> {
    StoredWorkload::decode(&reader.get(&keys::workload(namespace, name))?.value).ok()
}

/// Whether a pod's Workload has replaced the machine's.
pub(crate) fn is_displaced(reader: &dyn Reader, namespace: &str, name: &str) -> bool {
    stored_workload(reader, namespace, name).is_some_and(|stored| is_of_pod(&stored.object))
}

/// Makes a node record that of a machine. Selectors grant access by labels, so it has only those that the operator gave it.
pub(crate) fn mark_as_machine(reader: &dyn Reader, machine: &MachineRecord, record: &mut Node) {
    let declared = record.zone().map(str::to_owned);
    let workload = stored_workload(reader, &machine.namespace, &record.name);
    let own = workload.filter(|stored| !is_of_pod(&stored.object));
    record.labels = own
        .map(|stored| stored.object.metadata.labels)
        .unwrap_or_default();
    if machine.token == requests::PROOF {
        // An approval is for one name.
        let label = record.labels.entry(HOST_NAME_LABEL.to_owned());
        label.or_insert_with(|| record.name.clone());
    }
    let zone = declared.filter(|_| !record.labels.contains_key(ZONE_LABEL));
    record.extension.get_or_insert_default().machine = Some(Box::new(NodeMachine {
        key_sha256: machine.key_sha256.clone(),
        zone,
    }));
}

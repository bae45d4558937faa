//! The records of machines that have joined, and the names that they hold.

use bytes::Bytes;
use clustermesh_api::manifest::{StoredWorkload, WorkloadManifest};
use clustermesh_api::records::{HOST_NAME_LABEL, Node, NodeMachine, ZONE_LABEL};
use serde::{Deserialize, Serialize};

use crate::draft::Draft;
use crate::keys;
use crate::reader::Reader;

/// The keys of the machines' records begin with this.
pub const MACHINES_PREFIX: &str = "clustermesh.io/alloc/enrolment/machines/";
/// Proof of machines that an operator has approved.
pub(crate) const APPROVAL_PROOF: &str = "by-approval";
/// Begins the proof of a group's members. The group's name follows.
pub(crate) const GROUP_PROOF: &str = "member-of-";

/// A machine that joined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MachineRecord {
    /// Namespace of its Workload, whose name is the machine's.
    pub namespace: String,
    /// Id of the token with which it joined. Other proofs have names with a hyphen, which no id contains.
    pub token: String,
    /// SHA-256 of its public key, in hex.
    pub key_sha256: String,
    /// Time at which it joined, ms since 1970.
    pub joined_unix_ms: i64,
    /// End of the last certificate for its name, ms since 1970.
    pub certificate_expires_unix_ms: i64,
    /// It gets no more sessions or certificates.
    #[serde(default)]
    pub revoked: bool,
    /// When it lost its place in the mesh for its silence, ms since 1970; 0: it has one.
    #[serde(default, skip_serializing_if = "is_never")]
    pub removed_unix_ms: i64,
    /// It is revoked, or in a group removed, once it has had no session for so long; 0: never, if it had one.
    #[serde(default, skip_serializing_if = "is_never")]
    pub forget_after_seconds: u32,
    /// When a successor last asked for its name or address, ms since 1970; 0: never.
    #[serde(default, skip_serializing_if = "is_never")]
    pub successor_unix_ms: i64,
}

impl MachineRecord {
    /// Whether it has lost its place in the mesh, and may return.
    #[must_use]
    pub const fn is_removed(&self) -> bool {
        self.removed_unix_ms != 0 && !self.revoked
    }

    /// The name of its group.
    #[must_use]
    pub fn group(&self) -> Option<&str> {
        self.token.strip_prefix(GROUP_PROOF)
    }

    /// Whether this proof is that of its group. Each namespace has its own groups.
    pub(crate) fn is_in_group(&self, namespace: &str, proof: &str) -> bool {
        self.group().is_some() && self.token == proof && self.namespace == namespace
    }
}

pub(crate) fn is_never<T: Default + PartialEq>(time: &T) -> bool {
    *time == T::default()
}

pub(crate) fn machine_key(node: &str) -> Bytes {
    format!("{MACHINES_PREFIX}{node}").into()
}

/// The name of the machine whose record has this key.
#[must_use]
pub fn machine_name(key: &[u8]) -> Option<&str> {
    str::from_utf8(key.strip_prefix(MACHINES_PREFIX.as_bytes())?).ok()
}

/// The machine of this name. A damaged record counts as a revoked machine, so that it gives no access.
#[must_use]
pub fn machine(reader: &dyn Reader, node: &str) -> Option<MachineRecord> {
    let kv = reader.get(&machine_key(node))?;
    let record = serde_json::from_slice(&kv.value);
    Some(record.unwrap_or_else(|_| MachineRecord {
        namespace: String::new(),
        token: String::new(),
        key_sha256: String::new(),
        joined_unix_ms: 0,
        certificate_expires_unix_ms: i64::MAX,
        revoked: true,
        removed_unix_ms: 0,
        forget_after_seconds: 0,
        successor_unix_ms: 0,
    }))
}

/// The machine that holds this node name now.
pub(crate) fn member(reader: &dyn Reader, node: &str) -> Option<MachineRecord> {
    machine(reader, node).filter(|machine| !machine.revoked)
}

/// Whether this is the name of a machine that [is removed](MachineRecord::is_removed).
#[must_use]
pub fn is_removed(reader: &dyn Reader, node: &str) -> bool {
    machine(reader, node).is_some_and(|machine| machine.is_removed())
}

/// Ends a machine's removal.
pub(crate) fn note_return(draft: &mut Draft<'_>, node: &str, machine: &MachineRecord) {
    if machine.is_removed() {
        let returned = MachineRecord {
            removed_unix_ms: 0,
            ..machine.clone()
        };
        let value = serde_json::to_vec(&returned).unwrap_or_default();
        draft.put(machine_key(node), value);
    }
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
    if machine.token == APPROVAL_PROOF {
        // An approval is for one name.
        let label = record.labels.entry(HOST_NAME_LABEL.to_owned());
        label.or_insert_with(|| record.name.clone());
    }
    let zone = declared.filter(|_| !record.labels.contains_key(ZONE_LABEL));
    let suspect = record.machine().is_some_and(|own| own.suspect);
    record.extension.get_or_insert_default().machine = Some(Box::new(NodeMachine {
        key_sha256: machine.key_sha256.clone(),
        zone,
        suspect,
    }));
}

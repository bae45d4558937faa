//! The end of a machine: its operator revokes it, it leaves, a node needs its name, or it has been gone for too long.

use std::net::IpAddr;

use clustermesh_api::records::{Session, SessionState};
use clustermesh_api::v1::Hello;

use super::ownership::{NodeCertificate, check_certificate};
use super::{EnrolmentError, JOINING_KEPT_SECONDS, machines, write};
use crate::allocate::{Plan, release_pod_cidrs};
use crate::claims::{ClaimError, plan_hello_from};
use crate::cloud;
use crate::downtime::Downtime;
use crate::draft::Draft;
use crate::holders::clear_endpoints;
use crate::keys;
use crate::members::{MachineRecord, is_displaced, machine, machine_key};
use crate::reader::Reader;
use crate::settings::ClusterSettings;

/// The record of a revoked machine is kept this long after its last certificate ends, because a server's clock may be
/// behind. Without the record, a machine would count as a node that runs pods if its certificate is from a release that
/// did not mark them.
const REVOKED_MACHINE_KEPT_MS: i64 = 24 * 3600 * 1000;
/// A new machine has at least this long for its first session, because `join` waits as long for the agent's start.
pub(super) const FIRST_SESSION_SECONDS_MIN: u32 = 60;
/// Records of revoked machines that one plan deletes.
const FORGOTTEN_AT_ONCE_MAX: usize = 100;

/// Plans the deletion of some records of revoked machines. A group creates them for years without any command.
#[must_use]
pub fn plan_forget_revoked(reader: &dyn Reader, now_unix_ms: i64) -> Plan<()> {
    let mut draft = Draft::new(reader);
    forget_revoked(&mut draft, now_unix_ms);
    Plan {
        txn: draft.into_txn(),
        result: (),
    }
}

/// Deletes records of revoked machines that are no longer needed.
pub(super) fn forget_revoked(draft: &mut Draft<'_>, now_unix_ms: i64) {
    let mut old = machines(&*draft);
    old.retain(|(_, record)| {
        let kept_until = record
            .certificate_expires_unix_ms
            .saturating_add(REVOKED_MACHINE_KEPT_MS);
        record.revoked && kept_until < now_unix_ms
    });
    for (name, _) in old.iter().take(FORGOTTEN_AT_ONCE_MAX) {
        // A successor may take the name meanwhile.
        draft.guard(machine_key(name));
        draft.delete(machine_key(name));
    }
}

/// Machines that have had no session for too long, with the time that they had, in seconds: what their owner allows, or
/// [`JOINING_KEPT_SECONDS`]. Members of groups have a [`fate`](super::fate) instead.
#[must_use]
pub fn machines_to_forget(reader: &dyn Reader, now_unix_ms: i64) -> Vec<(String, u32)> {
    let downtime = Downtime::read(reader, now_unix_ms);
    let found = machines(reader).into_iter();
    found
        .filter(|(_, machine)| machine.group().is_none())
        .filter_map(|(node, machine)| {
            let kept_seconds = overdue(reader, &node, &machine, &downtime)?;
            Some((node, kept_seconds))
        })
        .collect()
}

/// The time that the machine had, in seconds, if that is over.
pub(super) fn overdue(
    reader: &dyn Reader,
    node: &str,
    machine: &MachineRecord,
    downtime: &Downtime,
) -> Option<u32> {
    if machine.revoked {
        return None;
    }
    let session = reader.get(&keys::session(node));
    let session = session.and_then(|kv| Session::decode(&kv.value).ok());
    let (gone_since_unix_ms, kept_seconds) = match session {
        Some(session) if session.state == SessionState::Connected => return None,
        Some(session) => (session.since_unix_ms, machine.forget_after_seconds),
        // Its `join` was cut off. One that renews its certificate is still trying.
        None if machine.forget_after_seconds == 0 => {
            let is_trying = downtime.uptime_ms_since(machine.certificate_expires_unix_ms) < 0;
            let kept_seconds = if is_trying { 0 } else { JOINING_KEPT_SECONDS };
            (machine.joined_unix_ms, kept_seconds)
        }
        None => {
            let kept_seconds = machine.forget_after_seconds.max(FIRST_SESSION_SECONDS_MIN);
            (machine.joined_unix_ms, kept_seconds)
        }
    };
    let gone_ms = downtime.uptime_ms_since(gone_since_unix_ms);
    (kept_seconds != 0 && gone_ms >= i64::from(kept_seconds) * 1_000).then_some(kept_seconds)
}

/// Plans the end of a machine of [`machines_to_forget`]. The result is false if it has come back.
///
/// # Errors
/// As [`plan_revoke_machine`].
pub fn plan_forget(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    node: &str,
    now_unix_ms: i64,
) -> Result<Plan<bool>, EnrolmentError> {
    let downtime = Downtime::read(reader, now_unix_ms);
    let is_due = machine(reader, node).is_some_and(|record| {
        record.group().is_none() && overdue(reader, node, &record, &downtime).is_some()
    });
    plan_revoke_if(is_due, reader, settings, node)
}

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

fn plan_revoke_if(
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

/// Deletes all that the mesh knows of a machine, apart from [`MachineRecord`].
pub(super) fn clear_records(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    node: &str,
    namespace: &str,
) -> Result<(), EnrolmentError> {
    clear_endpoints(draft, node, usize::MAX);
    // The cloud may already deliver the block to a node of this name.
    if !cloud::exists(draft, node) {
        release_pod_cidrs(draft, node)
            .map_err(|error| EnrolmentError::Invalid(error.to_string()))?;
    }
    let workload = keys::workload(namespace, node);
    draft.guard(workload.clone());
    if !is_displaced(draft, namespace, node) {
        draft.delete(workload);
    }
    for key in [keys::session(node), keys::node(&settings.name, node)] {
        draft.guard(key.clone());
        draft.delete(key);
    }
    Ok(())
}

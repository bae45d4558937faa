//! Groups of machines that replace each other, as those of an autoscaling group do.
//!
//! A group is a name within a namespace, and its grant is a token that does not expire. A member is never revoked on a timer alone:
//!
//! 1. It has no session, and is overdue or has a successor that asks for its name or address.
//! 2. The leader marks its node record as suspect, so that all nodes probe it.
//! 3. The leader revokes it once they get no answer. The successor's next attempt then succeeds.

use std::collections::BTreeSet;

use bytes::Bytes;
use clustermesh_api::records::{Node, Session, SessionState};
use serde::{Deserialize, Serialize};

use super::ending::{FIRST_SESSION_SECONDS_MIN, overdue};
use super::{
    EnrolmentError, TOKENS_PREFIX, TokenRecord, machines, plan_create_token, plan_revoke_machine,
    read, tokens, write,
};
use crate::allocate::Plan;
use crate::downtime::Downtime;
use crate::draft::Draft;
use crate::keys;
use crate::members::{GROUP_PROOF, guard_machine, machine_key, member};
use crate::reader::Reader;
use crate::sessions::is_connected;
use crate::settings::ClusterSettings;

/// Value: the [`LineKey`].
pub(super) const LINE_KEY: &str = "clustermesh.io/alloc/enrolment/line-key";
/// The expiry of a group's token: the end of the year 9999. Earlier releases overflow with a later one.
pub const GROUP_EXPIRES_UNIX_MS: i64 = 253_402_300_799_000;
/// Without another value, a group's member is overdue after this time without a session.
pub const GROUP_FORGET_AFTER_SECONDS: u32 = 3_600;
/// A group's token gets its uses back after this time. That bounds the records which one token can create.
const USES_PERIOD_MS: u64 = 24 * 3_600_000;
/// A successor counts as waiting for so long after its last attempt.
const SUCCESSOR_WAITS_MS: u64 = 60_000;

/// A whole group is gone after scaling to zero, but also while its way to the cluster is cut. Its members then have this many times
/// their `forget_after_seconds`.
const WHOLE_GROUP_FACTOR: u32 = 24;
/// After such a cut, the others have this long to follow the first member that returns.
const RETURN_SECONDS: u32 = 120;

/// The part of a token that makes it a group's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Group {
    /// Its name. Several tokens may have the same one, so that a line can be replaced.
    pub name: String,
    /// Start of the period in which the token's uses count, ms since 1970.
    pub counted_since_unix_ms: i64,
}

impl Group {
    /// The [`super::MachineRecord::token`] of its members.
    pub(super) fn proof(&self) -> String {
        format!("{GROUP_PROOF}{}", self.name)
    }
}

impl TokenRecord {
    /// Gives a group's token its uses back, once a day.
    pub fn refill(&mut self, now_unix_ms: i64) {
        if let Some(group) = &mut self.group
            && now_unix_ms.abs_diff(group.counted_since_unix_ms) >= USES_PERIOD_MS
        {
            group.counted_since_unix_ms = now_unix_ms;
            self.uses_left = self.uses;
        }
    }
}

/// The TLS key that the join lines of all groups pin. It is independent of the CA, so that a line outlasts any number of rotations.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LineKey {
    /// A self-signed certificate, PEM.
    pub certificate: String,
    /// PEM.
    pub private_key: String,
}

/// Reads the key. There is none before the first group, or after a forced rotation of the CA.
#[must_use]
pub fn line_key(reader: &dyn Reader) -> Option<LineKey> {
    read(&reader.get(LINE_KEY.as_bytes())?).ok()
}

/// Plans a group's token. The result is the key for its line: the present one while any line needs it, else `fresh`.
///
/// # Errors
/// As [`plan_create_token`].
pub fn plan_create_group(
    reader: &dyn Reader,
    id: &str,
    token: &TokenRecord,
    fresh: &LineKey,
    now_unix_ms: i64,
) -> Result<Plan<LineKey>, EnrolmentError> {
    let mut draft = Draft::new(reader);
    draft.absorb(plan_create_token(reader, id, token, now_unix_ms)?.txn);
    draft.guard(LINE_KEY);
    let is_pinned = tokens(reader)
        .iter()
        .any(|(_, other)| other.group.is_some());
    let key = line_key(reader).filter(|_| is_pinned).unwrap_or_else(|| {
        draft.guard_prefix(TOKENS_PREFIX);
        draft.put(LINE_KEY, write(fresh));
        fresh.clone()
    });
    Ok(Plan {
        txn: draft.into_txn(),
        result: key,
    })
}

/// Notes that a member of the holder's group waits for its name or address. A holder with a session stays as it is.
///
/// A successor of the name has shown its grant in [`EnrolmentError::Predecessor`].
#[must_use]
pub fn plan_await_name(reader: &dyn Reader, holder: &str, now_unix_ms: i64) -> Plan<()> {
    let mut draft = Draft::new(reader);
    if let Some(mut record) = member(reader, holder)
        && record.group().is_some()
        && !is_connected(reader, holder)
        && now_unix_ms.abs_diff(record.successor_unix_ms) >= SUCCESSOR_WAITS_MS / 4
    {
        record.successor_unix_ms = now_unix_ms;
        guard_machine(&mut draft, holder);
        draft.put(machine_key(holder), write(&record));
    }
    Plan {
        txn: draft.into_txn(),
        result: (),
    }
}

/// Notes that `successor` waits for the underlay address of `holder`. The result is false unless both are members of one group.
#[must_use]
pub fn plan_await_address(
    reader: &dyn Reader,
    successor: &str,
    holder: &str,
    now_unix_ms: i64,
) -> Plan<bool> {
    let both = member(reader, successor).zip(member(reader, holder));
    let is_sibling = both.is_some_and(|(new, old)| old.is_in_group(&new.namespace, &new.token));
    let txn = if is_sibling {
        plan_await_name(reader, holder, now_unix_ms).txn
    } else {
        Draft::new(reader).into_txn()
    };
    Plan {
        txn,
        result: is_sibling,
    }
}

/// The next step for a group's member without a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// Its node record gets the mark that makes nodes probe it.
    Suspected,
    /// Its node record loses that mark.
    Cleared,
    /// It is revoked for a successor.
    Replaced,
    /// It is revoked because it has been gone for too long.
    Forgotten,
}

/// The circumstances of a member without a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Absence {
    /// It answers no probe.
    pub is_silent: bool,
    /// No member of its group has a session that has lasted.
    pub is_of_whole_group: bool,
}

/// The members of groups that have no session, each with [`Absence::is_of_whole_group`].
#[must_use]
pub fn absent_members(reader: &dyn Reader, now_unix_ms: i64) -> Vec<(String, bool)> {
    let (mut absent, mut present) = (Vec::new(), BTreeSet::new());
    for (name, record) in machines(reader) {
        if record.revoked || record.group().is_none() {
            continue;
        }
        let session = reader.get(&keys::session(&name));
        let session = session.and_then(|kv| Session::decode(&kv.value).ok());
        let return_seconds = record.forget_after_seconds.min(RETURN_SECONDS);
        let group = (record.namespace, record.token);
        match session.filter(|session| session.state == SessionState::Connected) {
            Some(session) => {
                if now_unix_ms.abs_diff(session.since_unix_ms) >= u64::from(return_seconds) * 1_000
                {
                    present.insert(group);
                }
            }
            None => absent.push((name, group)),
        }
    }
    let absent = absent.into_iter();
    absent
        .map(|(name, group)| (name, !present.contains(&group)))
        .collect()
}

/// Whether the cluster has nodes, beside its machines.
#[must_use]
pub fn has_nodes(reader: &dyn Reader) -> bool {
    let records = reader.list(keys::OWN_NODES_PREFIX.as_bytes());
    let is_node = |value: &Bytes| Node::decode(value).is_ok_and(|node| node.machine().is_none());
    records.iter().any(|kv| is_node(&kv.value))
}

fn node_record(reader: &dyn Reader, settings: &ClusterSettings, node: &str) -> Option<Node> {
    Node::decode(&reader.get(&keys::node(&settings.name, node))?.value).ok()
}

/// Decides the next step for a machine.
#[must_use]
pub fn fate(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    node: &str,
    absence: Absence,
    now_unix_ms: i64,
) -> Option<Fate> {
    let mut machine = member(reader, node).filter(|machine| machine.group().is_some())?;
    if is_connected(reader, node) {
        return None;
    }
    if absence.is_of_whole_group {
        machine.forget_after_seconds = machine
            .forget_after_seconds
            .saturating_mul(WHOLE_GROUP_FACTOR);
    }
    let downtime = Downtime::read(reader, now_unix_ms);
    // Otherwise two new machines with one host name would revoke each other.
    let is_starting = reader.get(&keys::session(node)).is_none()
        && downtime.uptime_ms_since(machine.joined_unix_ms)
            < i64::from(FIRST_SESSION_SECONDS_MIN) * 1_000;
    let is_awaited = now_unix_ms.abs_diff(machine.successor_unix_ms) < SUCCESSOR_WAITS_MS;
    let end = if is_awaited && !is_starting {
        Some(Fate::Replaced)
    } else {
        overdue(reader, node, &machine, &downtime).map(|_| Fate::Forgotten)
    };
    // Without a block it has no address in the mesh at which it could answer.
    let record = node_record(reader, settings, node);
    let Some(record) = record.filter(|record| record.pod_cidrs().next().is_some()) else {
        return end;
    };
    match (end, record.machine()?.suspect) {
        (Some(end), _) if absence.is_silent => Some(end),
        (Some(_), false) => Some(Fate::Suspected),
        (None, true) => Some(Fate::Cleared),
        _ => None,
    }
}

/// Plans the step of [`fate`], which is also the result.
///
/// # Errors
/// As [`plan_revoke_machine`].
pub fn plan_fate(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    node: &str,
    absence: Absence,
    now_unix_ms: i64,
) -> Result<Plan<Option<Fate>>, EnrolmentError> {
    let fate = fate(reader, settings, node, absence, now_unix_ms);
    let mut draft = Draft::new(reader);
    match (fate, node_record(reader, settings, node)) {
        (Some(Fate::Replaced | Fate::Forgotten), _) => {
            draft.absorb(plan_revoke_machine(reader, settings, node)?.txn);
        }
        (Some(fate), Some(mut record)) => {
            let extension = record.extension.as_mut();
            if let Some(machine) = extension.and_then(|own| own.machine.as_mut()) {
                machine.suspect = fate == Fate::Suspected;
            }
            let key = keys::node(&settings.name, node);
            draft.guard(key.clone());
            draft.put(key, record.encode());
        }
        _ => {}
    }
    Ok(Plan {
        txn: draft.into_txn(),
        result: fate,
    })
}

//! Groups of machines that replace each other, as those of an autoscaling group do.
//!
//! A group is a name within a namespace, and its grant is a token that does not expire. A member never goes on a timer alone:
//!
//! 1. It has no session, and is overdue or has a successor that asks for its name or address.
//! 2. The leader marks its node record as suspect, so that all nodes probe it.
//! 3. Once they get no answer, the leader revokes it for the successor, or else removes it until it returns.

use bytes::Bytes;
use clustermesh_api::records::Node;
use serde::{Deserialize, Serialize};

use super::{EnrolmentError, TOKENS_PREFIX, TokenRecord, plan_create_token, read, tokens, write};
use crate::allocate::Plan;
use crate::draft::Draft;
use crate::keys;
use crate::members::{GROUP_PROOF, MachineRecord, guard_machine, machine_key, member};
use crate::reader::Reader;
use crate::sessions::is_connected;

/// Value: the [`LineKey`].
pub(super) const LINE_KEY: &str = "clustermesh.io/alloc/enrolment/line-key";
/// The expiry of a group's token: the end of the year 9999. Earlier releases overflow with a later one.
pub const GROUP_EXPIRES_UNIX_MS: i64 = 253_402_300_799_000;
/// Without another value, a group's member is overdue after this time without a session.
pub const GROUP_FORGET_AFTER_SECONDS: u32 = 3_600;
/// A group's token gets its uses back after this time. That bounds the records which one token can create.
const USES_PERIOD_MS: u64 = 24 * 3_600_000;
/// A successor counts as waiting for so long after its last attempt.
pub(super) const SUCCESSOR_WAITS_MS: u64 = 60_000;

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
    /// The [`MachineRecord::token`] of its members.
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

/// Whether a member's group still has a token.
pub(super) fn has_grant(reader: &dyn Reader, member: &MachineRecord) -> bool {
    tokens(reader).iter().any(|(_, token)| {
        let group = token.group.as_ref();
        group.is_some_and(|group| member.is_in_group(&token.namespace, &group.proof()))
    })
}

/// Whether the cluster has nodes, beside its machines.
#[must_use]
pub fn has_nodes(reader: &dyn Reader) -> bool {
    let records = reader.list(keys::OWN_NODES_PREFIX.as_bytes());
    let is_node = |value: &Bytes| Node::decode(value).is_ok_and(|node| node.machine().is_none());
    records.iter().any(|kv| is_node(&kv.value))
}

//! The steps that time brings to a machine without a session, and the agenda that says when to look for them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clustermesh_api::keys::{SESSIONS_PREFIX, WORKLOADS_PREFIX};
use clustermesh_api::records::{Node, Session, SessionState};

use super::ending::{clear_node_records, plan_revoke_if};
use super::groups::{SUCCESSOR_WAITS_MS, has_grant};
use super::{EnrolmentError, JOINING_KEPT_SECONDS, TOKENS_PREFIX, plan_revoke_machine, write};
use crate::allocate::Plan;
use crate::downtime::Downtime;
use crate::draft::Draft;
use crate::holders::HOLDERS_PREFIX;
use crate::keys;
use crate::members::{
    MACHINES_PREFIX, MachineRecord, guard_machine, is_removed, machine, machine_key,
};
use crate::reader::Reader;
use crate::settings::ClusterSettings;

/// The record of a revoked machine is kept this long after its last certificate ends, because a server's clock may be
/// behind. Without the record, a machine would count as a node that runs pods if its certificate is from a release that
/// did not mark them.
const REVOKED_KEPT_MS: i64 = 24 * 3600 * 1000;
/// A new machine has at least this long for its first session, because `join` waits as long for the agent's start.
const FIRST_SESSION_SECONDS_MIN: u32 = 60;
/// A removed member may return for so long.
const REMOVED_KEPT_SECONDS: u32 = 7 * 24 * 3600;
/// Beyond so many, the oldest are revoked earlier. Their records take room in the store's copy.
const REMOVED_MAX: usize = 5_000;

/// The next step for a machine without a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// Its node record gets the mark that makes nodes probe it.
    Suspected,
    /// Its node record loses that mark.
    Cleared,
    /// It is revoked for a successor.
    Replaced,
    /// A group's member loses its place in the mesh. It keeps its name and key, so its next session brings it back.
    Removed,
    /// It is revoked because it has been gone for too long.
    Expired {
        /// The time that it had.
        seconds: u32,
    },
    /// The record of a revoked machine is deleted.
    Forgotten,
}

/// The step that ends a machine's present state unless a record changes, and the least time until then in ms.
fn end(
    reader: &dyn Reader,
    node: &str,
    machine: &MachineRecord,
    now_unix_ms: i64,
) -> Option<(Fate, i64)> {
    let (joined, certified) = (machine.joined_unix_ms, machine.certificate_expires_unix_ms);
    if machine.revoked {
        let kept_until = certified.saturating_add(REVOKED_KEPT_MS);
        return Some((Fate::Forgotten, kept_until.saturating_sub(now_unix_ms)));
    }
    let session = reader.get(&keys::session(node));
    let lost_unix_ms = match session.and_then(|kv| Session::decode(&kv.value).ok()) {
        Some(session) if session.state == SessionState::Connected => return None,
        session => session.map(|session| session.since_unix_ms),
    };
    let downtime = Downtime::read(reader, now_unix_ms);
    let left_ms = |since_unix_ms: i64, seconds: u32| {
        (i64::from(seconds) * 1_000).saturating_sub(downtime.uptime_ms_since(since_unix_ms))
    };
    let is_of_group = machine.group().is_some();
    if is_of_group && now_unix_ms.abs_diff(machine.successor_unix_ms) < SUCCESSOR_WAITS_MS {
        // Otherwise two new machines with one host name would revoke each other.
        let starting = lost_unix_ms.map_or(left_ms(joined, FIRST_SESSION_SECONDS_MIN), |_| 0);
        return Some((Fate::Replaced, starting));
    }
    let (since_unix_ms, seconds) = match (lost_unix_ms, machine.forget_after_seconds) {
        (Some(_), 0) => return None,
        (Some(lost_unix_ms), seconds) => (lost_unix_ms, seconds),
        (None, _) if machine.is_removed() && has_grant(reader, machine) => {
            let seconds = REMOVED_KEPT_SECONDS;
            let kept_ms = left_ms(machine.removed_unix_ms, seconds);
            return Some((Fate::Expired { seconds }, kept_ms));
        }
        (None, _) if machine.is_removed() => return Some((Fate::Expired { seconds: 0 }, 0)),
        // Its `join` was cut off. One that renews its certificate is still trying.
        (None, 0) => {
            let seconds = JOINING_KEPT_SECONDS;
            let later_ms = left_ms(joined, seconds).max(left_ms(certified, 0));
            return Some((Fate::Expired { seconds }, later_ms));
        }
        (None, seconds) => (joined, seconds.max(FIRST_SESSION_SECONDS_MIN)),
    };
    let step = if is_of_group {
        Fate::Removed
    } else {
        Fate::Expired { seconds }
    };
    Some((step, left_ms(since_unix_ms, seconds)))
}

fn node_record(reader: &dyn Reader, settings: &ClusterSettings, node: &str) -> Option<Node> {
    Node::decode(&reader.get(&keys::node(&settings.name, node))?.value).ok()
}

/// Decides the next step for a machine. `is_silent` says that it answers no probe, which matters only in a group.
#[must_use]
pub fn fate(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    node: &str,
    is_silent: bool,
    now_unix_ms: i64,
) -> Option<Fate> {
    let machine = machine(reader, node)?;
    let (step, left_ms) = end(reader, node, &machine, now_unix_ms)?;
    let due = (left_ms <= 0).then_some(step);
    if machine.revoked || machine.group().is_none() {
        return due;
    }
    // Without a block it has no address in the mesh at which it could answer.
    let record = node_record(reader, settings, node);
    let Some(record) = record.filter(|record| record.pod_cidrs().next().is_some()) else {
        return due;
    };
    match (due, record.machine()?.suspect) {
        (Some(step), _) if is_silent => Some(step),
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
    is_silent: bool,
    now_unix_ms: i64,
) -> Result<Plan<Option<Fate>>, EnrolmentError> {
    let fate = fate(reader, settings, node, is_silent, now_unix_ms);
    let mut draft = Draft::new(reader);
    guard_machine(&mut draft, node);
    match fate.zip(machine(reader, node)) {
        None => {}
        Some((Fate::Replaced | Fate::Expired { .. }, _)) => {
            draft.absorb(plan_revoke_machine(reader, settings, node)?.txn);
        }
        Some((Fate::Removed, mut record)) => {
            clear_node_records(&mut draft, settings, node)?;
            record.removed_unix_ms = now_unix_ms;
            draft.put(machine_key(node), write(&record));
        }
        Some((Fate::Forgotten, _)) => _ = draft.delete(machine_key(node)),
        Some((step @ (Fate::Suspected | Fate::Cleared), _)) => {
            if let Some(mut record) = node_record(reader, settings, node) {
                let extension = record.extension.as_mut();
                if let Some(machine) = extension.and_then(|own| own.machine.as_mut()) {
                    machine.suspect = step == Fate::Suspected;
                }
                let key = keys::node(&settings.name, node);
                draft.guard(key.clone());
                draft.put(key, record.encode());
            }
        }
    }
    Ok(Plan {
        txn: draft.into_txn(),
        result: fate,
    })
}

/// Plans the end of a machine of [`Agenda::surplus`]. The result is false if it has come back.
///
/// # Errors
/// As [`plan_revoke_machine`].
pub fn plan_revoke_removed(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    node: &str,
) -> Result<Plan<bool>, EnrolmentError> {
    plan_revoke_if(is_removed(reader, node), reader, settings, node)
}

/// The machines without a session. One that has a session costs nothing. Times are in ms since 1970.
#[derive(Debug, Default)]
pub struct Agenda {
    next_looks: BTreeMap<String, i64>,
    removals: BTreeMap<String, i64>,
}

impl Agenda {
    /// Takes the keys that have changed; `None` stands for all. Returns the machines whose records they are.
    pub fn note(&mut self, reader: &dyn Reader, changed: Option<Vec<Bytes>>) -> Vec<String> {
        let changed = changed.unwrap_or_else(|| {
            let all = reader.list(MACHINES_PREFIX.as_bytes());
            all.into_iter().map(|kv| kv.key).collect()
        });
        let is_revoked_token =
            |key: &Bytes| key.starts_with(TOKENS_PREFIX.as_bytes()) && reader.get(key).is_none();
        if changed.iter().any(is_revoked_token) {
            self.next_looks
                .values_mut()
                .for_each(|time| *time = i64::MIN);
        }
        let names = BTreeSet::from_iter(changed.iter().filter_map(|key| name_in(key)));
        let machines = names
            .into_iter()
            .filter(|name| reader.get(&machine_key(name)).is_some());
        let machines = Vec::from_iter(machines.map(str::to_owned));
        let at_once = machines.iter().map(|name| (name.clone(), i64::MIN));
        self.next_looks.extend(at_once);
        machines
    }

    /// The machines that have a [`fate`] if they are silent. They stay due until it is carried out.
    pub fn due(
        &mut self,
        reader: &dyn Reader,
        settings: &ClusterSettings,
        now_unix_ms: i64,
    ) -> Vec<String> {
        let mut due = Vec::new();
        self.next_looks.retain(|node, time| {
            if *time > now_unix_ms {
                return true;
            }
            let known = machine(reader, node);
            match known.as_ref().filter(|known| known.is_removed()) {
                Some(known) => self.removals.insert(node.clone(), known.removed_unix_ms),
                None => self.removals.remove(node),
            };
            let Some((_, left_ms)) = known.and_then(|known| end(reader, node, &known, now_unix_ms))
            else {
                return false;
            };
            match fate(reader, settings, node, true, now_unix_ms) {
                Some(_) => due.push(node.clone()),
                None => *time = now_unix_ms.saturating_add(left_ms),
            }
            true
        });
        due
    }

    /// The oldest removed members beyond their limit, as of the last [`Self::due`].
    #[must_use]
    pub fn surplus(&self) -> Vec<String> {
        let count = self.removals.len().saturating_sub(REMOVED_MAX);
        if count == 0 {
            return Vec::new();
        }
        let mut oldest = Vec::from_iter(self.removals.iter().map(|(node, time)| (time, node)));
        oldest.sort_unstable();
        oldest.truncate(count);
        oldest.into_iter().map(|(_, node)| node.clone()).collect()
    }
}

/// The name of the machine that this record may belong to.
fn name_in(key: &[u8]) -> Option<&str> {
    let key = str::from_utf8(key).ok()?;
    let prefixes = [
        MACHINES_PREFIX,
        SESSIONS_PREFIX,
        WORKLOADS_PREFIX,
        HOLDERS_PREFIX,
        keys::OWN_NODES_PREFIX,
    ];
    let path = prefixes
        .iter()
        .find_map(|prefix| key.strip_prefix(prefix))?;
    path.rsplit('/').next()
}

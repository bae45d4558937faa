//! One identity number for one label set.
//!
//! A freed number waits for an hour, because the kernel of an absent node may still have its old meaning. Jobs with a label for
//! each run free numbers faster than that allows. Once half of all numbers are taken, two rules protect the rest:
//!
//! * A run reuses the oldest number of an earlier run, with the same namespace, service account and other labels. A stale kernel
//!   can then mistake a pod only for such a run.
//! * A namespace gets no further number while it holds seven times as many as are free.

use std::collections::BTreeSet;

use clustermesh_api::keys::WORKLOADS_PREFIX;
use clustermesh_api::ledger::Owner;
use clustermesh_api::limits::IDENTITY_QUARANTINE_MS;
use clustermesh_api::records::Identity;
use serde::{Deserialize, Serialize};

use super::{AllocateError, Plan, keys, plan, read_json, reserved, write_json};
use crate::draft::Draft;
use crate::identity_usage::{Quarantine, used_by};
use crate::keys as schema;
use crate::reader::Reader;
use crate::settings::ClusterSettings;

/// Identities that one release frees at most. One Apply can take nearly as many.
pub const IDENTITIES_PER_RELEASE: usize = 1_024;
/// Their labels, which must fit one log entry.
const RELEASE_BYTES_MAX: usize = 512 * 1024;
const HELD_PER_FREE_MAX: usize = 7;

/// The number that belongs, or last belonged, to a label set.
#[derive(Debug, Serialize, Deserialize)]
struct LabelSet {
    id: u32,
    labels: String,
}

/// Gives the label set its number, within a larger plan. The same labels get the same number until its quarantine has ended.
///
/// `now_unix_ms` ends quarantines.
///
/// # Errors
/// All numbers are taken or in quarantine, or the labels are not ones of this cluster.
pub fn identity(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    labels: &Identity,
    now_unix_ms: i64,
) -> Result<u32, AllocateError> {
    if labels.cluster() != Some(settings.name.as_str()) {
        return Err(AllocateError::ForeignLabels {
            labels: labels.to_string(),
            cluster: settings.name.clone(),
        });
    }
    let text = labels.to_string();
    let label_key = keys::label_set(&text);
    draft.guard(label_key.clone());
    if let Some(kv) = draft.get(&label_key) {
        let known: LabelSet = read_json(&kv.key, &kv.value)?;
        if known.labels != text {
            return Err(AllocateError::HashCollision { labels: text });
        }
        let record_key = schema::identity(known.id);
        let is_live = draft.get(&record_key).is_some();
        draft.guard(record_key.clone());
        draft.guard(keys::quarantined_identity(known.id));
        draft.delete(keys::quarantined_identity(known.id));
        if !is_live {
            draft.note_allocation();
        }
        // The cluster may have another id by now, or a lost history may have given the number to other labels.
        let (first, last) = number_range(settings)?;
        if is_live
            || ((first..=last).contains(&known.id)
                && !reserved::is_reserved(draft, &known.id, Owner::Labels(&text)))
        {
            draft.put(record_key, labels.encode());
            return Ok(known.id);
        }
    }

    let id = new_number(draft, settings, labels, Owner::Labels(&text), now_unix_ms)?;
    draft.note_allocation();
    end_quarantine(draft, id)?;
    draft.guard(schema::identity(id));
    link(draft, labels, id);
    Ok(id)
}

/// Records `id` as the number of these labels.
pub(crate) fn link(draft: &mut Draft<'_>, labels: &Identity, id: u32) {
    draft.put(schema::identity(id), labels.encode());
    let labels = labels.to_string();
    draft.put(
        keys::label_set(&labels),
        write_json(&LabelSet { id, labels }),
    );
}

/// Makes [`identity`] give these labels another number than `id`.
pub(crate) fn unlink(draft: &mut Draft<'_>, labels: &str, id: u32) {
    let key = keys::label_set(labels);
    draft.guard(key.clone());
    let known = draft
        .get(&key)
        .and_then(|kv| read_json::<LabelSet>(&key, &kv.value).ok());
    if known.is_some_and(|known| known.id == id) {
        draft.delete(key);
    }
}

fn end_quarantine(draft: &mut Draft<'_>, id: u32) -> Result<(), AllocateError> {
    let key = keys::quarantined_identity(id);
    draft.guard(key.clone());
    if let Some(kv) = draft.get(&key) {
        let old: Quarantine = read_json(&kv.key, &kv.value)?;
        draft.delete(keys::label_set(&old.labels));
        draft.delete(key);
    }
    Ok(())
}

fn new_number(
    draft: &mut Draft<'_>,
    settings: &ClusterSettings,
    labels: &Identity,
    owner: Owner<'_>,
    now_unix_ms: i64,
) -> Result<u32, AllocateError> {
    let ((first, last), capacity) = (number_range(settings)?, settings.split.max_local());
    let reader: &dyn Reader = &*draft;
    let is_unused =
        |id: u32| (first..=last).contains(&id) && reader.get(&schema::identity(id)).is_none();
    let usage = reader.identity_usage();
    if usage.is_scarce(capacity) {
        // The counts lack this transaction. Its numbers count as those of this series.
        let mut pending = 0_usize;
        reader.uncommitted(schema::OWN_IDENTITIES_PREFIX.as_bytes(), &mut |_, _| {
            pending += 1
        });
        let reused = usage.earlier_run(labels, pending, |id| {
            is_unused(id) && !reserved::is_reserved(reader, &id, owner)
        });
        if let Some(id) = reused {
            return Ok(id);
        }
        let namespace = labels.namespace().unwrap_or_default().to_owned();
        let held = usage.held_by(&namespace) + pending;
        let free =
            (capacity as usize).saturating_sub(usage.allocated() + usage.quarantined() + pending);
        if free > 0 && held >= HELD_PER_FREE_MAX * free {
            return Err(AllocateError::IdentityShare {
                namespace,
                held,
                free,
            });
        }
    }
    // Numbers are tried in a circle, starting after the last one given out. This keeps the search short and delays reuse.
    let cursor = reader
        .get(keys::IDENTITY_CURSOR.as_bytes())
        .and_then(|kv| str::from_utf8(&kv.value).ok()?.parse::<u32>().ok())
        .filter(|id| (first..last).contains(id));
    let start = cursor.map_or(first, |id| id + 1);
    let is_free = |id: u32| is_unused(id) && !is_quarantined(reader, id, now_unix_ms);
    let id = reserved::choose::<u32>(reader, owner, is_free, |is_reserved| {
        (start..=last)
            .chain(first..start)
            .find(|id| is_free(*id) && !is_reserved(*id))
    });
    let id = id.ok_or_else(|| AllocateError::IdentitiesExhausted {
        cluster: settings.name.clone(),
        capacity,
    })?;
    // A number that returns to its owner lies among the lost ones, from which the cursor must stay away.
    if !reserved::is_listed(reader, &id) {
        draft.put(keys::IDENTITY_CURSOR, id.to_string());
    }
    Ok(id)
}

const fn has_ended(freed_at_unix_ms: i64, now_unix_ms: i64) -> bool {
    now_unix_ms.saturating_sub(freed_at_unix_ms) >= IDENTITY_QUARANTINE_MS
}

/// A damaged record keeps its number in quarantine.
fn is_quarantined(reader: &dyn Reader, id: u32, now_unix_ms: i64) -> bool {
    reader
        .get(&keys::quarantined_identity(id))
        .is_some_and(|kv| {
            !read_json::<Quarantine>(&kv.key, &kv.value)
                .is_ok_and(|of| has_ended(of.freed_at_unix_ms, now_unix_ms))
        })
}

/// First and last number for label sets. Local number 0 is never given out.
pub(super) fn number_range(settings: &ClusterSettings) -> Result<(u32, u32), AllocateError> {
    let range = settings.split.identities_of(settings.id)?;
    Ok((range.start() + 1, *range.end()))
}

/// [`identity`] as a plan of its own.
///
/// # Errors
/// As [`identity`].
pub fn plan_identity(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    labels: &Identity,
    now_unix_ms: i64,
) -> Result<Plan<u32>, AllocateError> {
    plan(reader, |draft| {
        identity(draft, settings, labels, now_unix_ms)
    })
}

/// Outcome of one release.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Released {
    /// Numbers that went into quarantine.
    pub identities: Vec<u32>,
    /// More identities can be freed by the next plan.
    pub more: bool,
}

/// Frees identities of this cluster that no Workload and no address record uses any more, and deletes ended quarantines.
///
/// # Errors
/// Bookkeeping is damaged.
pub fn plan_release(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    now_unix_ms: i64,
) -> Result<Plan<Released>, AllocateError> {
    let (first, last) = number_range(settings)?;
    let usage = reader.identity_usage();
    let mut used_again = BTreeSet::<u32>::new();
    for prefix in [WORKLOADS_PREFIX, schema::OWN_ADDRESSES_PREFIX] {
        reader.uncommitted(prefix.as_bytes(), &mut |key, value| {
            used_again.extend(used_by(key, value))
        });
    }
    let unused = usage.unused().range(first..=last).copied();
    let ended = usage
        .by_age()
        .iter()
        .take_while(|(freed, _)| has_ended(*freed, now_unix_ms));
    plan(reader, |draft| {
        let (mut released, mut bytes) = (Released::default(), 0);
        for id in unused.filter(|id| !used_again.contains(id)) {
            if released.identities.len() == IDENTITIES_PER_RELEASE || bytes >= RELEASE_BYTES_MAX {
                released.more = true;
                break;
            }
            let Some(kv) = draft.get(&schema::identity(id)) else {
                continue;
            };
            bytes += kv.value.len();
            let quarantine = Quarantine {
                freed_at_unix_ms: now_unix_ms,
                labels: String::from_utf8_lossy(&kv.value).into_owned(),
            };
            // A Workload stored meanwhile may use it again. Address records need a Workload first.
            draft.guard_prefix(WORKLOADS_PREFIX);
            draft.guard(kv.key.clone());
            draft.delete(kv.key);
            draft.put(keys::quarantined_identity(id), write_json(&quarantine));
            released.identities.push(id);
        }
        for (_, id) in ended {
            if draft.is_full_step() {
                released.more = true;
                break;
            }
            end_quarantine(draft, *id)?;
        }
        Ok(released)
    })
}

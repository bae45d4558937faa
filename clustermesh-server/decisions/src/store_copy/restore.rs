//! Replaces a store's records by the copy.
//!
//! An older store is emptied rather than merged, because its records may contradict the copy: the addresses of a revoked VM, or an
//! identity that has passed on. It then recovers as an empty store does. Other programs' keys and the peers' records stay.

use std::collections::BTreeMap;

use bytes::Bytes;
use clustermesh_api::keys::{
    HEARTBEAT_KEY, OWN_PREFIX, RecordKey, SECRETS_PREFIX, SESSIONS_PREFIX, STATE_PREFIX,
    STORED_SERVICES_PREFIX, SYNCED_PREFIX, WORKLOADS_PREFIX,
};
use clustermesh_api::manifest::{StoredService, StoredWorkload};
use clustermesh_api::records::{Session, SessionState, Timestamp};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::store_copy::RESTORED;
use serde::{Deserialize, Serialize};

use super::{PREFIX, Records, STAMP_KEY, Stamp, WRITER_KEY, json, read, vms};
use crate::allocate::{hold, link};
use crate::downtime::heartbeat_at;
use crate::{Draft, MAX_STEP_WRITES, MapReader, Reader, Txn};

/// Value: [`Restored`].
const RESTORED_KEY: &str = "clustermesh.io/alloc/copy/restored";
const STEP_BYTES_MAX: usize = 512 << 10;
const WARNING_MS: u64 = 3_600_000;
const NODES_RETURN_MS: u64 = 30_000;

/// The last restore.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Restored {
    /// The stamp of the restored records.
    pub stamp: Stamp,
    /// They came from a backup or a snapshot, so they may lack revocations.
    pub is_backup: bool,
    /// The time of the restore.
    pub unix_ms: i64,
}

impl Restored {
    /// Adds this record to a plan.
    pub fn note(&self, txn: &mut Txn) {
        txn.put(RESTORED_KEY, json(self));
    }
}

fn restored_within(reader: &dyn Reader, ms: u64, now_unix_ms: i64) -> Option<Restored> {
    read::<Restored>(reader, RESTORED_KEY)
        .filter(|restored| restored.unix_ms.abs_diff(now_unix_ms) < ms)
}

pub(super) fn is_from_backup(reader: &dyn Reader) -> bool {
    read::<Restored>(reader, RESTORED_KEY).is_some_and(|restored| restored.is_backup)
}

/// Whether a node's record may be missing only because its agent has not returned since a restore.
#[must_use]
pub fn awaits_nodes(reader: &dyn Reader, now_unix_ms: i64) -> bool {
    restored_within(reader, NODES_RETURN_MS, now_unix_ms).is_some()
}

/// The condition of a store that has recently started from a backup.
#[must_use]
pub fn warning(reader: &dyn Reader, now_unix_ms: i64) -> Option<Condition> {
    let restored = restored_within(reader, WARNING_MS, now_unix_ms)?;
    let Timestamp(time) = Timestamp::from_unix_ms(restored.stamp.unix_ms);
    // Snapshots of 0.2.0 have no stamp.
    let age = if restored.stamp.sequence == 0 {
        String::new()
    } else {
        format!(" whose last change was at {time}")
    };
    let cause = format!("restored from a backup{age}, which lacks later revocations");
    restored.is_backup.then(|| RESTORED.raise("store", cause))
}

/// The records, and the bookkeeping that follows from them.
fn complete(
    cluster: &str,
    records: Records,
    restored: &Restored,
) -> BTreeMap<Bytes, Option<Bytes>> {
    let empty = MapReader::new();
    let mut draft = Draft::new(&empty);
    // A VM without a session would count as one whose `join` has failed, and be revoked.
    let session = Session {
        state: SessionState::Stale,
        since_unix_ms: restored.unix_ms,
        instance_id: String::new(),
        ttl_seconds: 0,
    };
    let copied_vms = vms::copied_vms(&records);
    for (key, value) in records {
        if key.starts_with(SESSIONS_PREFIX) {
            draft.put(key, session.encode());
            continue;
        }
        if key.starts_with(WORKLOADS_PREFIX)
            && let Ok(workload) = StoredWorkload::decode(value.as_bytes())
            && let Ok(labels) = workload.object.identity(cluster)
        {
            link(&mut draft, &labels, workload.status.identity);
        } else if let Some(name) = key.strip_prefix(STORED_SERVICES_PREFIX)
            && let Ok(service) = StoredService::decode(value.as_bytes())
        {
            for address in service.status.cluster_ips {
                hold(&mut draft, name, address);
            }
        }
        draft.put(key, value);
    }
    for vm in &copied_vms {
        vms::claim_itself(&mut draft, vm);
    }
    // The time since the copy is an outage, which counts against no VM.
    draft.put(HEARTBEAT_KEY, heartbeat_at(restored.stamp.unix_ms));
    draft.into_txn().into_parts().1
}

/// Plans the transactions of a restore, in order. No client may use the store meanwhile.
///
/// The first one voids the store's stamp, and the last one sets the copy's. So a restore that is cut off begins again.
#[must_use]
pub fn plan_restore(
    reader: &dyn Reader,
    cluster: &str,
    records: Records,
    restored: &Restored,
) -> Vec<Txn> {
    let mut writes = complete(cluster, records, restored);
    let canaries = format!("{SYNCED_PREFIX}{cluster}/");
    for prefix in [OWN_PREFIX, SECRETS_PREFIX, STATE_PREFIX, &canaries] {
        for kv in reader.list(prefix.as_bytes()) {
            let is_ours = prefix == OWN_PREFIX || RecordKey::parse(&kv.key).is_ok();
            if is_ours && !kv.key.starts_with(PREFIX.as_bytes()) {
                writes.entry(kv.key).or_insert(None);
            }
        }
    }
    let (mut steps, mut step, mut bytes) = (Vec::new(), Txn::new(), 0);
    step.put(STAMP_KEY, json(&Stamp::default()));
    step.delete(WRITER_KEY);
    for (key, value) in writes {
        if bytes >= STEP_BYTES_MAX || step.writes().len() >= MAX_STEP_WRITES {
            steps.push(std::mem::take(&mut step));
            bytes = 0;
        }
        bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        match value {
            Some(value) => step.put(key, value),
            None => step.delete(key),
        }
    }
    step.put(STAMP_KEY, json(&restored.stamp));
    restored.note(&mut step);
    steps.push(step);
    steps
}

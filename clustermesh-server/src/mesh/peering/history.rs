//! Detects a peer whose store has lost changes and kept its id, as after a disk rollback.
//!
//! Such a store uses revisions a second time, so the cursor alone cannot tell. Its heartbeat can: a server writes one when it
//! starts. We store the last one that we saw, and look for it in the peer's history before the copy resumes.

use std::time::Duration;

use clustermesh_api::etcd::mvcc::KeyValue;
use clustermesh_api::etcd::rpc::RangeRequest;
use clustermesh_api::keys::{ALLOC_PREFIX, HEARTBEAT_KEY};
use clustermesh_client::Client;
use clustermesh_decisions::Txn;
use tracing::warn;

use super::error::LinkError;
use crate::store::Store;

/// A peer's heartbeats cause at most one write of ours in this time.
pub(super) const NOTE_INTERVAL: Duration = Duration::from_secs(10);
/// Longer values are compared by their beginning.
const VALUE_BYTES_MAX: usize = 64;

fn key(peer: &str) -> String {
    format!("{ALLOC_PREFIX}peer-heartbeats/{peer}")
}

fn mark(heartbeat: &KeyValue) -> String {
    let value = &heartbeat.value[..];
    let value = value.get(..VALUE_BYTES_MAX).unwrap_or(value);
    format!("{} {}", heartbeat.mod_revision, value.escape_ascii())
}

fn noted(store: &Store, peer: &str) -> Option<String> {
    let kv = store.read(|state| state.get(key(peer).as_bytes()))?;
    String::from_utf8(kv.value.to_vec()).ok()
}

/// Stores the peer's newest heartbeat; `None` forgets it.
pub(super) async fn note(store: &Store, peer: &str, heartbeat: Option<&KeyValue>) {
    let mut txn = Txn::new();
    match heartbeat.map(mark) {
        same if same == noted(store, peer) => return,
        Some(mark) => txn.put(key(peer), mark),
        None => txn.delete(key(peer)),
    }
    if let Err(status) = store.txn_planned(txn.into_request()).await {
        warn!(
            peer,
            error = status.message(),
            "cannot store the peer's heartbeat; the next connection may read all its records again"
        );
    }
}

/// Whether the peer still has the history that we have copied up to `cursor`. Without a stored heartbeat, that is assumed.
pub(super) async fn continues(
    store: &Store,
    peer: &str,
    client: &Client,
    cursor: i64,
) -> Result<bool, LinkError> {
    let Some(noted) = noted(store, peer) else {
        return Ok(true);
    };
    let written = noted
        .split(' ')
        .next()
        .and_then(|text| text.parse::<i64>().ok());
    let request = RangeRequest {
        key: HEARTBEAT_KEY.into(),
        revision: cursor.max(written.unwrap_or(0)),
        ..RangeRequest::default()
    };
    let found = match client.range(request).await {
        // The revision is compacted, in the future, or refused. Only an unchanged heartbeat proves anything then.
        Err(error) if !error.is_transient() => client.get(HEARTBEAT_KEY).await?,
        response => response?.kvs.into_iter().next(),
    };
    Ok(found.is_some_and(|heartbeat| mark(&heartbeat) == noted))
}

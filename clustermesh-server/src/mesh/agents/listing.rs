//! Selects what an agent may see, and lists the complete state at one revision in bounded pages. Pure over [`State`].

use std::collections::BTreeSet;

use bytes::Bytes;
use clustermesh_api::etcd::mvcc::KeyValue;
use clustermesh_api::etcd::rpc::RangeRequest;
use clustermesh_api::keys::{
    ALLOC_PREFIX, CILIUM_PREFIX, HEARTBEAT_KEY, OWN_PREFIX, READINESS_PREFIX, SESSIONS_PREFIX,
};
use clustermesh_api::limits::STREAM_MESSAGE_TARGET_BYTES;
use clustermesh_api::manifest::{ManifestKind, Receivers};
use clustermesh_api::mutants::Fix;
use clustermesh_api::v1::{AgentWatchRequest, Listing};
use clustermesh_core::{KeyRange, KvError, State};
use clustermesh_mesh::prefix_end;

use super::node_view::have_slices_ended;

/// Keys read under one lock while listing.
const LISTING_PAGE_KEYS: i64 = 1_000;

/// Prefix of this cluster's service records, which only other clusters read. One of them names all backends of its
/// service and is written again whenever one changes. Our agents take the backends from endpoint slices.
const SERVICE_RECORDS_PREFIX: &str = "cilium/state/services/v1/";
/// Trees that agents read.
const TREES: [&str; 2] = [CILIUM_PREFIX, OWN_PREFIX];
/// Prefixes of records that no agent uses, apart from manifests. Sessions and readiness change with every node and pod.
const HIDDEN: [&str; 4] = [
    SERVICE_RECORDS_PREFIX,
    ALLOC_PREFIX,
    READINESS_PREFIX,
    SESSIONS_PREFIX,
];

/// The key ranges that agents see.
#[must_use]
pub fn visible_ranges() -> Vec<KeyRange> {
    let kinds = ManifestKind::ALL.iter().map(|kind| kind.descriptor());
    let of_servers = kinds.filter(|kind| kind.receivers == Receivers::Servers);
    let hidden: BTreeSet<&str> = of_servers.map(|kind| kind.prefix).chain(HIDDEN).collect();
    let mut ranges = Vec::new();
    for tree in TREES {
        let mut start = Bytes::from(tree);
        for prefix in hidden.iter().filter(|prefix| prefix.starts_with(tree)) {
            ranges.push(KeyRange::Between(start, Bytes::from(*prefix)));
            start = prefix_end(prefix.as_bytes());
        }
        ranges.push(KeyRange::Between(start, prefix_end(tree.as_bytes())));
    }
    ranges
}

/// Whether the store has lost changes that the agent holds, and has kept its id.
///
/// Each server writes the heartbeat when it starts. So two histories differ in it from the revision at which they part.
#[must_use]
pub fn is_rolled_back(state: &State, request: &AgentWatchRequest) -> bool {
    let (store_id, revision, heartbeat) = position(request);
    store_id == state.cluster_id()
        && revision > 0
        && (revision > state.revision()
            || has_same_heartbeat(state, revision, heartbeat) == Some(false))
}

/// Whether the agent holds changes that this store lacks, whatever its id.
#[must_use]
pub fn has_lost(state: &State, request: &AgentWatchRequest) -> bool {
    let (store_id, ..) = position(request);
    ![0, state.cluster_id()].contains(&store_id) || is_rolled_back(state, request)
}

/// Store, revision and heartbeat of the agent's records. One that has to list again still knows them by its ledger.
fn position(request: &AgentWatchRequest) -> (u64, i64, Option<&KeyValue>) {
    match &request.ledger {
        Some(of) if request.store_id == 0 => (of.store_id, of.revision, of.heartbeat.as_ref()),
        _ => (
            request.store_id,
            request.resume_after_revision,
            request.heartbeat.as_ref(),
        ),
    }
}

/// `None` if the agent names no heartbeat, or if its revision is compacted.
fn has_same_heartbeat(state: &State, revision: i64, held: Option<&KeyValue>) -> Option<bool> {
    let held = held.filter(|_| !Fix::Heartbeats.is_left_out())?;
    let then = state.range_page(&RangeRequest {
        key: HEARTBEAT_KEY.into(),
        revision,
        ..RangeRequest::default()
    });
    let is_same = |kv: &KeyValue| kv.mod_revision == held.mod_revision && kv.value == held.value;
    Some(then.ok()?.kvs.first().is_some_and(is_same))
}

/// Whether the stream can go on where the agent stopped: same history, nothing after that place compacted, and no record
/// needed that was left out before.
#[must_use]
pub fn can_resume(state: &State, request: &AgentWatchRequest) -> bool {
    request.store_id == state.cluster_id()
        && request.resume_after_revision > 0
        && request.resume_after_revision <= state.revision()
        && request.resume_after_revision + 1 >= state.compact_revision()
        && (request.heartbeat.is_none()
            || has_same_heartbeat(
                state,
                request.resume_after_revision,
                request.heartbeat.as_ref(),
            ) == Some(true))
        && !have_slices_ended(state, request.resume_after_revision)
}

/// A listing under way.
#[derive(Debug)]
pub struct ListingPlace {
    revision: i64,
    /// First key that was not listed yet.
    next: Bytes,
    /// Ranges that are not complete; the first one is being listed.
    rest: Vec<KeyRange>,
}

impl ListingPlace {
    /// Lists what `state` holds now.
    #[must_use]
    pub fn new(state: &State) -> Self {
        let mut rest = visible_ranges();
        rest.reverse();
        Self {
            revision: state.revision(),
            next: CILIUM_PREFIX.into(),
            rest,
        }
    }

    /// The same with one more range, which is listed last.
    #[must_use]
    pub fn with(mut self, range: Option<KeyRange>) -> Self {
        self.rest.splice(..0, range);
        self
    }

    /// Revision of the whole listing.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The next part; `None` after the last one.
    ///
    /// # Errors
    /// The listing's revision was compacted meanwhile.
    pub fn next(&mut self, state: &State) -> Result<Option<Listing>, KvError> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let mut kvs: Vec<KeyValue> = Vec::new();
        let mut bytes = 0;
        while let Some(KeyRange::Between(_, range_end)) = self.rest.last() {
            // `State::range` would count the rest of the range for each page.
            let page = state.range_page(&RangeRequest {
                key: self.next.clone(),
                range_end: range_end.clone(),
                limit: LISTING_PAGE_KEYS,
                revision: self.revision,
                ..RangeRequest::default()
            })?;
            let mut found = page.kvs.into_iter();
            for kv in found.by_ref() {
                bytes += kv.key.len() + kv.value.len();
                self.next = successor(&kv.key);
                kvs.push(kv);
                if bytes >= STREAM_MESSAGE_TARGET_BYTES {
                    break;
                }
            }
            if found.len() > 0 || page.more {
                break;
            }
            self.rest.pop();
            if let Some(range) = self.rest.last() {
                self.next = range.start().clone();
            }
        }
        Ok(Some(Listing {
            revision: self.revision,
            kvs,
            last: self.rest.is_empty(),
        }))
    }
}

/// The smallest key after `key`.
fn successor(key: &[u8]) -> Bytes {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next.into()
}

#[cfg(test)]
mod tests;

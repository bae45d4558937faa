//! Selects what an agent may see, and decides whether it needs a listing. Pure over [`State`].

use std::collections::BTreeSet;

use bytes::Bytes;
use clustermesh_api::etcd::mvcc::KeyValue;
use clustermesh_api::etcd::rpc::RangeRequest;
use clustermesh_api::keys::{
    ALLOC_PREFIX, CILIUM_PREFIX, COPIED_ADDRESSES_PREFIX, HEARTBEAT_KEY, OWN_PREFIX,
    READINESS_PREFIX, SECRETS_PREFIX, SESSIONS_PREFIX,
};
use clustermesh_api::manifest::{ManifestKind, Receivers};
use clustermesh_api::mutants::Fix;
use clustermesh_core::{KeyRange, State, Version};
use clustermesh_decisions::prefix_end;
use clustermesh_rpc::v1::AgentWatchRequest;

use super::node_view::have_slices_ended;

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

/// The same with the secrets, which only some agents get.
pub(super) fn fed_ranges() -> Vec<KeyRange> {
    let mut ranges = visible_ranges();
    ranges.push(KeyRange::Between(
        SECRETS_PREFIX.into(),
        prefix_end(SECRETS_PREFIX.as_bytes()),
    ));
    ranges
}

/// All records that any agent may get.
#[must_use]
pub fn fed_versions(state: &State) -> Vec<Version> {
    let ranges = fed_ranges();
    ranges
        .iter()
        .flat_map(|range| state.versions(range))
        .cloned()
        .collect()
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

/// Whether a listing leaves out addresses for an agent that takes `most` of other clusters' pods; 0 = all.
pub(super) fn may_leave_out(state: &State, most: u32) -> bool {
    let request = RangeRequest {
        key: COPIED_ADDRESSES_PREFIX.into(),
        range_end: prefix_end(COPIED_ADDRESSES_PREFIX.as_bytes()),
        count_only: true,
        ..RangeRequest::default()
    };
    // The newest revision can be neither compacted nor in the future.
    let count = state.range_page(&request).map_or(0, |found| found.count);
    most > 0 && count > i64::from(most)
}

#[cfg(test)]
mod tests;

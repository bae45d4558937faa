//! The replica's state as the planners read it.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use clustermesh_api::etcd::mvcc::KeyValue;
use clustermesh_api::etcd::rpc::RangeRequest;
use clustermesh_core::{EventKind, State};
use clustermesh_decisions::{BlockIndex, ClusterIndex, IdentityUsage, Kv, Reader, prefix_end};

use crate::store::Store;

/// One state, held for as long as the planner runs.
#[derive(Debug, Clone, Copy)]
pub struct StateReader<'a>(pub &'a State);

impl StateReader<'_> {
    fn range(&self, key: Bytes, range_end: Bytes) -> Vec<KeyValue> {
        let request = RangeRequest {
            key,
            range_end,
            ..RangeRequest::default()
        };
        // The newest revision can be neither compacted nor in the future; an empty key reads as nothing.
        self.0
            .range(&request)
            .map(|response| response.kvs)
            .unwrap_or_default()
    }
}

fn kv(kv: KeyValue) -> Kv {
    Kv {
        key: kv.key,
        value: kv.value,
        mod_revision: kv.mod_revision,
    }
}

impl Reader for StateReader<'_> {
    fn revision(&self) -> i64 {
        self.0.revision()
    }

    fn get(&self, key: &[u8]) -> Option<Kv> {
        self.0.get(key).map(kv)
    }

    fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(Kv) -> ControlFlow<()>) {
        for found in self.range(Bytes::copy_from_slice(prefix), prefix_end(prefix)) {
            if visit(kv(found)).is_break() {
                return;
            }
        }
    }
}

/// The newest state at each call. The state is locked only while records are copied, so a long reader does not hold up apply.
#[derive(Debug, Clone, Copy)]
pub struct LiveReader<'a>(pub &'a Store);

impl LiveReader<'_> {
    /// The first `limit` records below `prefix` whose names follow `after`; 0 is no limit. Also returns whether more follow.
    #[must_use]
    pub fn page(&self, prefix: &str, after: &str, limit: u32) -> (Vec<Kv>, bool) {
        let request = RangeRequest {
            key: format!("{prefix}{after}\0").into(),
            range_end: prefix_end(prefix.as_bytes()),
            limit: limit.into(),
            ..RangeRequest::default()
        };
        let found = self.0.read(|state| state.range_page(&request));
        let found = found.unwrap_or_default();
        (found.kvs.into_iter().map(kv).collect(), found.more)
    }
}

impl Reader for LiveReader<'_> {
    fn revision(&self) -> i64 {
        self.0.revision()
    }

    fn get(&self, key: &[u8]) -> Option<Kv> {
        self.0.read(|state| StateReader(state).get(key))
    }

    fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(Kv) -> ControlFlow<()>) {
        let found = self.0.read(|state| StateReader(state).list(prefix));
        let _ = found.into_iter().try_for_each(visit);
    }
}

/// A place in the store's history, for a task that would otherwise read all records in each round.
#[derive(Debug, Default)]
pub struct ChangedKeys {
    revision: i64,
}

impl ChangedKeys {
    /// The keys that were put or deleted since the last call. `None` at the first one, or if the history does not tell.
    pub fn take(&mut self, store: &Store) -> Option<Vec<Bytes>> {
        let groups = store.read(|state| {
            let since = std::mem::replace(&mut self.revision, state.revision());
            let is_known = (1..=state.revision()).contains(&since);
            is_known.then(|| state.history(since, usize::MAX).ok())?
        })?;
        let events = groups.iter().flat_map(|group| &group.events);
        let keys = events.map(|event| Bytes::copy_from_slice(event.key()));
        Some(keys.collect())
    }
}

/// A state with an index over it, which is brought up to the state's revision when a planner asks it.
#[derive(Debug)]
pub struct IndexedReader<'a> {
    state: StateReader<'a>,
    cluster: &'a str,
    index: RefCell<&'a mut ClusterIndex>,
}

impl<'a> IndexedReader<'a> {
    /// `index` is of cluster `cluster` and of an earlier revision of the same history.
    pub fn new(state: &'a State, cluster: &'a str, index: &'a mut ClusterIndex) -> Self {
        Self {
            state: StateReader(state),
            cluster,
            index: RefCell::new(index),
        }
    }

    fn asked<T>(&self, ask: impl FnOnce(&ClusterIndex) -> T) -> T {
        let mut index = self.index.borrow_mut();
        catch_up(&mut index, self.cluster, self.state);
        ask(&index)
    }
}

fn catch_up(index: &mut ClusterIndex, cluster: &str, reader: StateReader<'_>) {
    let StateReader(state) = reader;
    let revision = state.revision();
    if index.revision() == revision {
        return;
    }
    let history = (index.revision() > 0 && index.revision() < revision)
        .then(|| state.history(index.revision(), usize::MAX));
    let Some(Ok(groups)) = history else {
        // Never read, another history (a snapshot of a restored store), or compacted away.
        *index = ClusterIndex::of(cluster, &reader);
        return;
    };
    for event in groups.iter().flat_map(|group| &group.events) {
        let value = (event.kind() == EventKind::Put).then(|| event.kv().value_bytes());
        index.apply(event.key(), value);
    }
    index.advance(revision);
}

impl Reader for IndexedReader<'_> {
    fn revision(&self) -> i64 {
        self.state.revision()
    }

    fn get(&self, key: &[u8]) -> Option<Kv> {
        self.state.get(key)
    }

    fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(Kv) -> ControlFlow<()>) {
        self.state.scan(prefix, visit);
    }

    fn identity_usage(&self) -> Arc<IdentityUsage> {
        self.asked(ClusterIndex::identity_usage)
    }

    fn blocks(&self) -> Arc<BlockIndex> {
        self.asked(ClusterIndex::blocks)
    }

    fn addresses_of(&self, node: &str) -> BTreeSet<IpAddr> {
        self.asked(|index| index.addresses_of(node))
    }

    fn nodes_at(&self, cluster: &str, address: IpAddr) -> BTreeSet<String> {
        // The index is of this cluster's nodes only, and no other is planned for.
        debug_assert_eq!(cluster, self.cluster);
        self.asked(|index| index.nodes_at(address))
    }

    fn nodes_with_key(&self, key: &[u8; 32]) -> BTreeSet<Bytes> {
        self.asked(|index| index.nodes_with_key(key))
    }
}

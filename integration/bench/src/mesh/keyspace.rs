//! The store of a played cluster: what a reader may ask etcd for, and no more.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use clustermesh_api::etcd::mvcc::{Event, KeyValue};
use clustermesh_api::etcd::rpc::{RangeRequest, RangeResponse, ResponseHeader};
use tokio::sync::watch;

/// Events that are kept for readers that come back. Older ones count as compacted.
const HISTORY_EVENTS_MAX: usize = 10_000;
/// Revision of the first records.
const FIRST_REVISION: i64 = 1;

/// Records of one cluster with the events since its beginning.
#[derive(Debug)]
pub(super) struct Keyspace {
    store_id: u64,
    state: Mutex<State>,
    newest: watch::Sender<i64>,
}

#[derive(Debug)]
struct State {
    revision: i64,
    records: BTreeMap<Bytes, KeyValue>,
    /// In the order of their revisions.
    history: VecDeque<Event>,
    /// Events up to this revision are not in the history.
    forgotten: i64,
}

impl Keyspace {
    /// A store with these records.
    pub(super) fn new(store_id: u64, records: Vec<(Bytes, Bytes)>) -> Self {
        let records = records.into_iter().map(|(key, value)| {
            let record = KeyValue {
                key: key.clone(),
                value,
                create_revision: FIRST_REVISION,
                mod_revision: FIRST_REVISION,
                version: 1,
                lease: 0,
            };
            (key, record)
        });
        Self {
            store_id,
            state: Mutex::new(State {
                revision: FIRST_REVISION,
                records: records.collect(),
                history: VecDeque::new(),
                forgotten: FIRST_REVISION,
            }),
            newest: watch::Sender::new(FIRST_REVISION),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Id of the store.
    pub(super) const fn store_id(&self) -> u64 {
        self.store_id
    }

    /// Newest revision.
    pub(super) fn revision(&self) -> i64 {
        self.state().revision
    }

    /// Notifies readers of new revisions.
    pub(super) fn changes(&self) -> watch::Receiver<i64> {
        self.newest.subscribe()
    }

    /// The header of an answer.
    pub(super) fn header(&self, revision: i64) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.store_id,
            revision,
            ..ResponseHeader::default()
        }
    }

    /// Writes records in one revision. Those that are there already are left out.
    pub(super) fn put(&self, records: Vec<(Bytes, Bytes)>) {
        let mut state = self.state();
        let revision = state.revision + 1;
        for (key, value) in records {
            let old = state.records.get(&key);
            if old.is_some_and(|old| old.value == value) {
                continue;
            }
            let record = KeyValue {
                key: key.clone(),
                value,
                create_revision: old.map_or(revision, |old| old.create_revision),
                mod_revision: revision,
                version: old.map_or(1, |old| old.version + 1),
                lease: 0,
            };
            state.history.push_back(Event {
                kv: Some(record.clone()),
                ..Event::default()
            });
            state.records.insert(key, record);
            state.revision = revision;
        }
        while state.history.len() > HISTORY_EVENTS_MAX {
            let oldest = state.history.pop_front().and_then(|event| event.kv);
            state.forgotten = oldest.map_or(state.forgotten, |kv| kv.mod_revision);
        }
        let newest = state.revision;
        drop(state);
        self.newest.send_replace(newest);
    }

    /// Answers a Range request with the present records, also if it names an older revision. A reader that lists during
    /// a change gets the events afterwards.
    pub(super) fn range(&self, request: &RangeRequest) -> RangeResponse {
        let first = request.key.clone();
        let end = if request.range_end.is_empty() {
            let mut next = first.to_vec();
            next.push(0);
            Bytes::from(next)
        } else {
            // A range may not end before its beginning.
            request.range_end.clone().max(first.clone())
        };
        let limit = usize::try_from(request.limit).unwrap_or(0);
        let limit = if limit == 0 { usize::MAX } else { limit };
        let state = self.state();
        let found = state.records.range(first..end).map(|(_, record)| record);
        let mut found = found.filter(|record| record.mod_revision >= request.min_mod_revision);
        let header = Some(self.header(state.revision));
        if request.count_only {
            return RangeResponse {
                header,
                count: i64::try_from(found.count()).unwrap_or(i64::MAX),
                ..RangeResponse::default()
            };
        }
        let kvs: Vec<KeyValue> = found
            .by_ref()
            .take(limit)
            .map(|record| {
                let mut record = record.clone();
                if request.keys_only {
                    record.value.clear();
                }
                record
            })
            .collect();
        RangeResponse {
            header,
            count: i64::try_from(kvs.len()).unwrap_or(i64::MAX),
            more: found.next().is_some(),
            kvs,
        }
    }

    /// All events from a revision on, and the newest revision. `None` if some of them are forgotten.
    pub(super) fn since(&self, revision: i64) -> Option<(Vec<Event>, i64)> {
        let state = self.state();
        if revision <= state.forgotten {
            return None;
        }
        let is_new = |event: &&Event| {
            let kv = event.kv.as_ref();
            kv.is_some_and(|kv| kv.mod_revision >= revision)
        };
        let mut events: Vec<Event> = state
            .history
            .iter()
            .rev()
            .take_while(is_new)
            .cloned()
            .collect();
        events.reverse();
        Some((events, state.revision))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(key: &str, value: &str) -> (Bytes, Bytes) {
        (key.to_owned().into(), value.to_owned().into())
    }

    fn keys(response: &RangeResponse) -> Vec<&[u8]> {
        response.kvs.iter().map(|kv| &kv.key[..]).collect()
    }

    #[test]
    fn ranges_come_in_pages() {
        let store = Keyspace::new(
            7,
            vec![record("a/2", "x"), record("a/1", "x"), record("b", "x")],
        );
        let mut request = RangeRequest {
            key: "a/".into(),
            range_end: "a0".into(),
            limit: 1,
            ..RangeRequest::default()
        };
        let first = store.range(&request);
        assert_eq!((keys(&first), first.more), (vec![&b"a/1"[..]], true));
        assert_eq!(first.header.map(|header| header.cluster_id), Some(7));
        request.key = "a/1\0".into();
        let last = store.range(&request);
        assert_eq!((keys(&last), last.more), (vec![&b"a/2"[..]], false));
        let single = store.range(&RangeRequest {
            key: "b".into(),
            ..RangeRequest::default()
        });
        assert_eq!(keys(&single), [b"b"]);
    }

    #[test]
    fn a_reader_gets_the_events_after_what_it_has() {
        let store = Keyspace::new(7, vec![record("a", "1")]);
        store.put(vec![record("a", "1"), record("b", "1")]);
        store.put(vec![record("a", "2")]);
        let (events, revision) = store.since(2).unwrap();
        let seen = events.iter().filter_map(|event| event.kv.as_ref());
        let seen: Vec<_> = seen.map(|kv| (&kv.key[..], kv.mod_revision)).collect();
        assert_eq!(seen, [(&b"b"[..], 2), (&b"a"[..], 3)]);
        assert_eq!(revision, 3);
        assert!(store.since(4).unwrap().0.is_empty());
        assert!(store.since(1).is_none(), "the first records have no events");
    }
}

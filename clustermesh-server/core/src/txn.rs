//! Writes of one request under one main revision: puts, deletes and transactions, as etcd evaluates them.

use bytes::Bytes;
use clustermesh_api::etcd::rpc::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
    response_op::Response,
};
use smallvec::SmallVec;

use crate::{
    error::KvError,
    key_range::KeyRange,
    keyspace::{Added, Keyspace},
    lease::LeaseTable,
    range::Reader,
    version::{EventGroup, Revision, StoredEvent, Version},
};

/// Whether a transaction contains no write in any branch, so that it needs no log entry.
#[must_use]
pub fn is_read_only(request: &TxnRequest) -> bool {
    request
        .success
        .iter()
        .chain(&request.failure)
        .all(|op| match &op.request {
            Some(Request::RequestRange(_)) => true,
            Some(Request::RequestTxn(nested)) => is_read_only(nested),
            _ => false,
        })
}

/// A transaction whose comparisons are decided. All are decided before the first write, including nested ones.
pub(crate) struct Plan<'a> {
    succeeded: bool,
    ops: Vec<PlannedOp<'a>>,
}

enum PlannedOp<'a> {
    Range(&'a RangeRequest),
    Put(&'a PutRequest),
    Delete(&'a DeleteRangeRequest),
    Txn(Plan<'a>),
}

impl<'a> Plan<'a> {
    /// Decides the comparisons and checks the operations of the chosen branches against `reader`.
    pub(crate) fn new(
        reader: Reader<'_>,
        leases: &LeaseTable,
        request: &'a TxnRequest,
    ) -> Result<Self, KvError> {
        let plan = Self::decide(reader, request);
        plan.check(reader, leases)?;
        Ok(plan)
    }

    fn decide(reader: Reader<'_>, request: &'a TxnRequest) -> Self {
        let succeeded = request.compare.iter().all(|compare| holds(reader, compare));
        let ops = if succeeded {
            &request.success
        } else {
            &request.failure
        };
        Self {
            succeeded,
            ops: ops
                .iter()
                .filter_map(|op| {
                    Some(match op.request.as_ref()? {
                        Request::RequestRange(range) => PlannedOp::Range(range),
                        Request::RequestPut(put) => PlannedOp::Put(put),
                        Request::RequestDeleteRange(delete) => PlannedOp::Delete(delete),
                        Request::RequestTxn(txn) => PlannedOp::Txn(Self::decide(reader, txn)),
                    })
                })
                .collect(),
        }
    }

    fn check(&self, reader: Reader<'_>, leases: &LeaseTable) -> Result<(), KvError> {
        for op in &self.ops {
            match op {
                PlannedOp::Range(range) => {
                    if range.revision > reader.revision {
                        return Err(KvError::FutureRevision);
                    }
                    // Unlike in a plain range, a negative revision does not mean "now" here.
                    if range.revision != 0 && range.revision < reader.compact_revision {
                        return Err(KvError::Compacted);
                    }
                }
                PlannedOp::Put(put) => check_put(reader.keyspace, leases, put)?,
                PlannedOp::Delete(_) => {}
                PlannedOp::Txn(nested) => nested.check(reader, leases)?,
            }
        }
        Ok(())
    }

    /// Answers a transaction without writes.
    pub(crate) fn read(&self, reader: Reader<'_>) -> Result<TxnResponse, KvError> {
        let mut responses = Vec::with_capacity(self.ops.len());
        for op in &self.ops {
            responses.push(match op {
                PlannedOp::Range(range) => range_op(reader, range)?,
                PlannedOp::Txn(nested) => txn_op(nested.read(reader)?),
                // Callers check `is_read_only` first.
                PlannedOp::Put(_) | PlannedOp::Delete(_) => return Err(KvError::KeyNotFound),
            });
        }
        Ok(self.response(responses))
    }

    /// Runs the operations in order. Later ones see the writes of earlier ones.
    pub(crate) fn execute(&self, write: &mut WriteTxn<'_>) -> Result<TxnResponse, KvError> {
        let mut responses = Vec::with_capacity(self.ops.len());
        for op in &self.ops {
            responses.push(match op {
                PlannedOp::Range(range) => range_op(write.reader(), range)?,
                PlannedOp::Put(put) => {
                    let mut response = write.put(put)?;
                    response.header = header(write.revision());
                    ResponseOp {
                        response: Some(Response::ResponsePut(response)),
                    }
                }
                PlannedOp::Delete(delete) => {
                    let mut response = write.delete_range(delete);
                    response.header = header(write.reader().revision);
                    ResponseOp {
                        response: Some(Response::ResponseDeleteRange(response)),
                    }
                }
                PlannedOp::Txn(nested) => txn_op(nested.execute(write)?),
            });
        }
        Ok(self.response(responses))
    }

    const fn response(&self, responses: Vec<ResponseOp>) -> TxnResponse {
        TxnResponse {
            header: None,
            succeeded: self.succeeded,
            responses,
        }
    }
}

/// Headers inside a transaction contain only the revision.
#[expect(clippy::unnecessary_wraps, reason = "a message field is an Option")]
fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}

fn range_op(reader: Reader<'_>, request: &RangeRequest) -> Result<ResponseOp, KvError> {
    let mut response = reader.range(request)?;
    response.header = header(reader.revision);
    Ok(ResponseOp {
        response: Some(Response::ResponseRange(response)),
    })
}

/// A nested transaction has an empty header, as in etcd.
fn txn_op(mut response: TxnResponse) -> ResponseOp {
    response.header = Some(ResponseHeader::default());
    ResponseOp {
        response: Some(Response::ResponseTxn(response)),
    }
}

/// Checks a put against the state.
fn check_put(
    keyspace: &Keyspace,
    leases: &LeaseTable,
    request: &PutRequest,
) -> Result<(), KvError> {
    if request.lease != 0 && !leases.contains(request.lease) {
        return Err(KvError::LeaseNotFound);
    }
    if (request.ignore_value || request.ignore_lease) && keyspace.latest(&request.key).is_none() {
        return Err(KvError::KeyNotFound);
    }
    Ok(())
}

/// Whether a comparison is true for every key of its range.
fn holds(reader: Reader<'_>, compare: &Compare) -> bool {
    let range = KeyRange::new(&compare.key, &compare.range_end);
    let mut found = reader.keyspace.visible(&range, reader.revision).peekable();
    if found.peek().is_none() {
        // All numbers of an absent key are 0, but it has no value, not even an empty one.
        return compare.target != CompareTarget::Value as i32 && holds_for(compare, None);
    }
    found.all(|version| holds_for(compare, Some(version)))
}

fn holds_for(compare: &Compare, version: Option<&Version>) -> bool {
    let number = |of: fn(&Version) -> i64| version.map_or(0, of);
    let wanted = compare.target_union.as_ref();
    let order = match (CompareTarget::try_from(compare.target), wanted) {
        (Ok(CompareTarget::Version), Some(TargetUnion::Version(wanted))) => {
            number(Version::version).cmp(wanted)
        }
        (Ok(CompareTarget::Version), _) => number(Version::version).cmp(&0),
        (Ok(CompareTarget::Create), Some(TargetUnion::CreateRevision(wanted))) => {
            number(Version::create_revision).cmp(wanted)
        }
        (Ok(CompareTarget::Create), _) => number(Version::create_revision).cmp(&0),
        (Ok(CompareTarget::Mod), Some(TargetUnion::ModRevision(wanted))) => {
            number(Version::mod_revision).cmp(wanted)
        }
        (Ok(CompareTarget::Mod), _) => number(Version::mod_revision).cmp(&0),
        (Ok(CompareTarget::Lease), Some(TargetUnion::Lease(wanted))) => {
            number(Version::lease).cmp(wanted)
        }
        (Ok(CompareTarget::Lease), _) => number(Version::lease).cmp(&0),
        (Ok(CompareTarget::Value), wanted) => {
            let wanted = match wanted {
                Some(TargetUnion::Value(wanted)) => wanted.as_ref(),
                _ => &[],
            };
            version.map_or(&[][..], Version::value_bytes).cmp(wanted)
        }
        // etcd treats an unknown target as equal and an unknown result as true.
        (Err(_), _) => std::cmp::Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}

/// All writes of one request. Ends with [`WriteTxn::commit`] or [`WriteTxn::roll_back`].
pub(crate) struct WriteTxn<'a> {
    keyspace: &'a mut Keyspace,
    leases: &'a mut LeaseTable,
    /// Revision before this request.
    base_revision: i64,
    compact_revision: i64,
    events: SmallVec<StoredEvent, 1>,
    /// For each event, the previous lease of its key.
    leases_before: Vec<i64>,
}

impl<'a> WriteTxn<'a> {
    pub(crate) fn new(
        keyspace: &'a mut Keyspace,
        leases: &'a mut LeaseTable,
        base_revision: i64,
        compact_revision: i64,
    ) -> Self {
        Self {
            keyspace,
            leases,
            base_revision,
            compact_revision,
            events: SmallVec::new(),
            leases_before: Vec::new(),
        }
    }

    /// Revision that the writes get.
    const fn revision(&self) -> i64 {
        self.base_revision + 1
    }

    /// The reader that an operation at this position reads.
    fn reader(&self) -> Reader<'_> {
        Reader {
            keyspace: self.keyspace,
            revision: self.base_revision + i64::from(!self.events.is_empty()),
            compact_revision: self.compact_revision,
        }
    }

    /// Revision of the next write.
    fn next_revision(&self) -> Revision {
        Revision {
            main: self.revision(),
            sub: u32::try_from(self.events.len()).unwrap_or(u32::MAX),
        }
    }

    fn record(&mut self, added: Added, lease: i64) -> Option<Version> {
        let before = added.replaced.as_ref().map_or(0, |old| old.lease());
        self.leases.move_key(added.version.key(), before, lease);
        self.leases_before.push(before);
        self.events
            .push(StoredEvent::new(added.version, added.before_revision));
        added.replaced
    }

    pub(crate) fn put(&mut self, request: &PutRequest) -> Result<PutResponse, KvError> {
        check_put(self.keyspace, self.leases, request)?;
        // Most puts need no look-up, and searching the index is most of their cost here.
        let keeps = request.ignore_value || request.ignore_lease;
        let current = keeps.then(|| self.keyspace.latest(&request.key)).flatten();
        let (value, lease) = match current {
            Some(current) => (
                request.ignore_value.then(|| current.value()),
                request.ignore_lease.then(|| current.lease()),
            ),
            None => (None, None),
        };
        let replaced = self.put_value(
            &request.key,
            value.as_ref().unwrap_or(&request.value),
            lease.unwrap_or(request.lease),
        );
        Ok(PutResponse {
            header: None,
            prev_kv: replaced
                .filter(|_| request.prev_kv)
                .map(|old| old.to_key_value()),
        })
    }

    /// Writes a value and returns the live version that it replaced.
    pub(crate) fn put_value(&mut self, key: &[u8], value: &Bytes, lease: i64) -> Option<Version> {
        let added = self.keyspace.put(key, value, lease, self.next_revision());
        self.record(added, lease)
    }

    pub(crate) fn delete_range(&mut self, request: &DeleteRangeRequest) -> DeleteRangeResponse {
        let mut response = DeleteRangeResponse::default();
        let range = KeyRange::new(&request.key, &request.range_end);
        let found: Vec<Version> = self
            .keyspace
            .visible(&range, self.revision())
            .cloned()
            .collect();
        for version in found {
            if let Some(old) = self.delete_key(version.key()) {
                response.deleted += 1;
                if request.prev_kv {
                    response.prev_kvs.push(old.to_key_value());
                }
            }
        }
        response
    }

    /// Deletes a key and returns its last value; `None` if it does not exist.
    pub(crate) fn delete_key(&mut self, key: &[u8]) -> Option<Version> {
        let added = self.keyspace.delete(key, self.next_revision())?;
        self.record(added, 0)
    }

    /// The newest live version of a key.
    pub(crate) fn latest(&self, key: &[u8]) -> Option<&Version> {
        self.keyspace.latest(key)
    }

    /// Takes back all writes.
    pub(crate) fn roll_back(self) {
        for (event, before) in self.events.iter().zip(&self.leases_before).rev() {
            self.leases
                .move_key(event.key(), event.kv().lease(), *before);
            self.keyspace.take_back(event.key());
        }
    }

    /// Returns the events. If nothing was written, returns `None` and uses no revision.
    pub(crate) fn commit(mut self) -> Option<EventGroup> {
        // The events may stay as long as the history.
        self.events.shrink_to_fit();
        (!self.events.is_empty()).then_some(EventGroup {
            revision: self.base_revision + 1,
            events: self.events,
        })
    }
}

#[cfg(test)]
mod tests;

//! The thread that makes the log durable, and the layout of the log on disk.

mod disk;
mod earlier;
mod marks;
mod segments;

use std::{
    cmp::{max_by_key, min_by_key},
    collections::VecDeque,
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use openraft::{
    async_runtime::{AsyncRuntime, Oneshot, OneshotSender},
    storage::IOFlushed,
};
use parking_lot::{Condvar, Mutex};

use self::marks::Values;
pub use self::segments::entries_of;
pub(super) use self::{disk::Disk, segments::Map};
use super::tail::{TAIL_BYTES, Tail, index};
use crate::{
    error::DurableError,
    types::{Entry, LogId, Reply, TypeConfig, Vote},
};

/// Bytes of entries that wait for the disk. At this limit an append waits.
const MAX_QUEUE_BYTES: usize = 32 << 20;

/// After this many syncs the commit index is also written to sled, so that a lost log is noticed.
const MAX_SYNCS_BETWEEN_MARKS: u32 = 256;

/// Told once the write is durable or has failed.
pub(super) type Done<R> = <<R as AsyncRuntime>::Oneshot as Oneshot>::Sender<Result<(), io::Error>>;
type Room<R> = <<R as AsyncRuntime>::Oneshot as Oneshot>::Sender<()>;

/// One request to the writer.
pub(super) enum Op<R: AsyncRuntime, A: Reply> {
    Append {
        entries: Vec<Entry>,
        callback: IOFlushed<TypeConfig<R, A>>,
    },
    Vote {
        vote: Vote,
        done: Done<R>,
    },
    Truncate {
        keep: Option<LogId>,
        done: Done<R>,
    },
    Purge {
        upto: LogId,
        done: Done<R>,
    },
    /// A job that a test runs in the writer.
    #[cfg(test)]
    Run {
        job: Box<dyn Fn() + Send>,
        done: Done<R>,
    },
}

/// Committed and written positions of the entries on disk.
pub(super) struct Saved {
    /// The last committed index that was marked, and the number of syncs since then.
    marked: Option<LogId>,
    syncs: u32,
    /// The committed index that the files had when they were opened. It stays, so that a loss is noticed again.
    recovered: Option<LogId>,
    /// Last entry that was written. Entries that were only queued may be committed, but a crash loses them here.
    written: Option<LogId>,
}

impl Saved {
    /// State of a log that was just opened.
    pub(super) fn new(tail: &Tail) -> Self {
        Self {
            marked: None,
            syncs: 0,
            recovered: tail.committed,
            written: tail.last,
        }
    }
}

enum Ack<R: AsyncRuntime, A: Reply> {
    Append(IOFlushed<TypeConfig<R, A>>),
    Done(Done<R>),
}

impl<R: AsyncRuntime, A: Reply> Ack<R, A> {
    fn send(self, result: Result<(), io::Error>) {
        match self {
            Self::Append(callback) => callback.io_completed(result),
            // The caller may be gone; the write remains valid.
            Self::Done(done) => drop(done.send(result)),
        }
    }
}

struct QueueState<R: AsyncRuntime, A: Reply> {
    ops: VecDeque<Op<R, A>>,
    bytes: usize,
    waiting: Vec<Room<R>>,
    closed: bool,
    failed: Option<String>,
}

/// Requests in order. Their total size is limited.
pub(super) struct Queue<R: AsyncRuntime, A: Reply> {
    state: Mutex<QueueState<R, A>>,
    filled: Condvar,
}

impl<R: AsyncRuntime, A: Reply> Default for Queue<R, A> {
    fn default() -> Self {
        let state = QueueState {
            ops: VecDeque::new(),
            bytes: 0,
            waiting: Vec::new(),
            closed: false,
            failed: None,
        };
        Self {
            state: Mutex::new(state),
            filled: Condvar::new(),
        }
    }
}

impl<R: AsyncRuntime, A: Reply> Queue<R, A> {
    /// Adds a request of `bytes`, waiting while the queue is full.
    pub(super) async fn push(&self, op: Op<R, A>, bytes: usize) -> Result<(), io::Error> {
        loop {
            let room = {
                let mut state = self.state.lock();
                if let Some(reason) = &state.failed {
                    return Err(DurableError::Failed {
                        reason: reason.clone(),
                    }
                    .into());
                }
                if state.bytes < MAX_QUEUE_BYTES {
                    state.bytes += bytes;
                    state.ops.push_back(op);
                    self.filled.notify_one();
                    return Ok(());
                }
                let (told, room) = R::Oneshot::channel();
                state.waiting.push(told);
                room
            };
            // An error means that the writer is gone. The next loop notices that.
            drop(room.await);
        }
    }

    /// Accepts no more requests. Queued ones are still written.
    pub(super) fn close(&self) {
        self.state.lock().closed = true;
        self.filled.notify_one();
    }

    /// All queued requests; `None` once the queue is closed and empty.
    fn take(&self) -> Option<VecDeque<Op<R, A>>> {
        let mut state = self.state.lock();
        while state.ops.is_empty() {
            if state.closed {
                return None;
            }
            self.filled.wait(&mut state);
        }
        state.bytes = 0;
        let waiting = std::mem::take(&mut state.waiting);
        let ops = std::mem::take(&mut state.ops);
        drop(state);
        for told in waiting {
            // A waiter that is gone needs no room.
            let _gone = told.send(());
        }
        Some(ops)
    }

    fn fail(&self, reason: String) -> VecDeque<Op<R, A>> {
        let mut state = self.state.lock();
        state.failed = Some(reason);
        state.waiting.clear();
        std::mem::take(&mut state.ops)
    }
}

/// State of the writer thread.
pub(super) struct Writer<R: AsyncRuntime, A: Reply> {
    pub(super) disk: Disk,
    pub(super) saved: Saved,
    pub(super) tail: Arc<Mutex<Tail>>,
    pub(super) queue: Arc<Queue<R, A>>,
}

impl<R: AsyncRuntime, A: Reply> Writer<R, A> {
    pub(super) fn run(mut self) {
        while let Some(ops) = self.queue.take() {
            let mut acks = Vec::with_capacity(ops.len());
            // sled contains assertions on the path of votes and marks. A failed one must end the replica, not only this
            // thread.
            let written = catch_unwind(AssertUnwindSafe(|| self.write(ops, &mut acks)));
            let failed = |_| {
                Err(DurableError::Failed {
                    reason: "the log's writer has panicked".into(),
                })
            };
            match written.unwrap_or_else(failed) {
                Ok(durable_next) => {
                    if let Some(durable_next) = durable_next {
                        self.tail.lock().trim(durable_next, TAIL_BYTES);
                    }
                    acks.into_iter().for_each(|ack| ack.send(Ok(())));
                }
                Err(error) => {
                    tracing::error!(
                        %error,
                        "the log takes no more writes, this replica ends: free space on its disk or replace it, then start the server again"
                    );
                    let reason = error.to_string();
                    let unwritten = self.queue.fail(reason.clone());
                    acks.extend(unwritten.into_iter().map(Op::into_ack));
                    for ack in acks {
                        ack.send(Err(DurableError::Failed {
                            reason: reason.clone(),
                        }
                        .into()));
                    }
                    return;
                }
            }
        }
        // Shortens the wait for a leader at the next start. Not needed for safety.
        if let Err(error) = self.mark() {
            tracing::warn!(%error, "cannot save how much is committed; the next start may wait longer for a leader");
        }
    }

    /// The last written entry that is known to be committed.
    fn committed(&self) -> Option<LogId> {
        let known = self.tail.lock().committed;
        known.min(self.saved.written).max(self.saved.recovered)
    }

    /// Marks how much of the durable entries is committed, if that has changed.
    fn mark(&mut self) -> Result<(), DurableError> {
        let committed = self.committed();
        if self.saved.marked < committed {
            self.disk.mark(Values {
                committed,
                ..Values::default()
            })?;
            self.saved.marked = committed;
        }
        self.saved.syncs = 0;
        Ok(())
    }

    /// Writes entries that follow one another.
    fn append(&mut self, entries: &[Entry]) -> Result<(), DurableError> {
        let committed = self.tail.lock().committed;
        self.disk.append(entries, committed)?;
        if let Some(last) = entries.last() {
            self.saved.written = Some(last.log_id);
        }
        Ok(())
    }

    /// Handles all requests except appends.
    fn change(&mut self, op: &Op<R, A>) -> Result<(), DurableError> {
        match op {
            Op::Append { .. } => Ok(()),
            Op::Vote { vote, .. } => self.disk.mark(Values {
                vote: Some(*vote),
                committed: self.committed(),
                purged: None,
            }),
            Op::Truncate { keep, .. } => {
                self.disk.truncate_after(*keep, self.committed())?;
                self.saved.written = min_by_key(self.saved.written, *keep, index);
                Ok(())
            }
            Op::Purge { upto, .. } => {
                self.disk.purge(*upto, self.committed())?;
                self.saved.written = max_by_key(self.saved.written, Some(*upto), index);
                Ok(())
            }
            #[cfg(test)]
            Op::Run { job, .. } => {
                job();
                Ok(())
            }
        }
    }

    /// Writes `ops` and syncs once. Afterwards `acks` contains every request's `Ack`, also after an error.
    fn write(
        &mut self,
        ops: VecDeque<Op<R, A>>,
        acks: &mut Vec<Ack<R, A>>,
    ) -> Result<Option<u64>, DurableError> {
        let mut written = Ok(());
        let mut durable_next = None;
        let mut pending: Vec<Entry> = Vec::new();
        for op in ops {
            if written.is_ok() && !matches!(op, Op::Append { .. }) {
                written = self
                    .append(&std::mem::take(&mut pending))
                    .and_then(|()| self.change(&op));
            }
            if let Op::Truncate { keep, .. } = &op {
                let next = keep.map_or(0, |keep| keep.index + 1);
                durable_next = durable_next.min(Some(next));
            }
            acks.push(match op {
                Op::Append {
                    mut entries,
                    callback,
                } => {
                    durable_next = entries
                        .last()
                        .map(|entry| entry.log_id.index + 1)
                        .or(durable_next);
                    pending.append(&mut entries);
                    Ack::Append(callback)
                }
                other => other.into_ack(),
            });
        }
        written?;
        self.append(&pending)?;
        self.disk.sync()?;
        self.saved.syncs += 1;
        if self.saved.syncs >= MAX_SYNCS_BETWEEN_MARKS {
            self.mark()?;
        }
        Ok(durable_next)
    }
}

impl<R: AsyncRuntime, A: Reply> Op<R, A> {
    fn into_ack(self) -> Ack<R, A> {
        match self {
            Self::Append { callback, .. } => Ack::Append(callback),
            Self::Vote { done, .. } | Self::Truncate { done, .. } | Self::Purge { done, .. } => {
                Ack::Done(done)
            }
            #[cfg(test)]
            Self::Run { done, .. } => Ack::Done(done),
        }
    }
}

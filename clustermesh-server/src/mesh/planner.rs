//! Runs the pure planners: in one task, on the newest state, many plans in one transaction, again when a guard fails.

mod authored;

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clustermesh_core::pb::Author;
use clustermesh_decisions::allocate::{Plan, Start, plan_start};
use clustermesh_decisions::{ClusterIndex, ClusterSettings, Draft, Reader, Step, Txn};
use clustermesh_process::Tasks;
use tokio::sync::{mpsc, oneshot};
use tonic::{Code, Status};

use crate::mesh::reader::IndexedReader;
use crate::store::Store;

/// Attempts to make a plan while others change the records that it depends on.
pub const MAX_PLAN_ATTEMPTS: usize = 16;
/// Plans that wait for their turn; more wait at the sender.
pub const MAX_WAITING_PLANS: usize = 1_024;
/// Plans of one transaction.
const MAX_BATCH_PLANS: usize = 512;
/// A transaction takes no further plan once it writes so many keys.
const MAX_BATCH_KEYS: usize = 4_096;
/// Or once it has about so many bytes; one entry of the log takes four times that.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// Or once planning has taken so long. It holds the state's lock, for which Raft waits.
const MAX_BATCH_TIME: Duration = Duration::from_millis(20);
/// So many share a write to the disk, however slow they are.
const MIN_BATCH_PLANS: usize = 8;
/// A plan waits so long for [`Planner::settle`]. Agents give up on a Hello after ten seconds.
const PARKED_MAX: Duration = Duration::from_secs(8);
const PARKED_POLL: Duration = Duration::from_millis(50);

/// The one place from which planned transactions are proposed; clones share it.
#[derive(Debug, Clone)]
pub struct Planner {
    jobs: mpsc::Sender<Box<dyn Job>>,
    is_settled: Arc<AtomicBool>,
    author: Option<String>,
}

/// A plan that was carried out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Done<T> {
    /// Result that the planner promised.
    pub result: T,
    /// The revision at which it is true.
    pub revision: i64,
}

/// Why a plan was not carried out.
#[derive(Debug)]
pub enum CommitError<E> {
    /// The planner said no.
    Refused(E),
    /// The store could not commit.
    Store(Status),
}

impl<E: fmt::Display> From<CommitError<E>> for Status {
    fn from(error: CommitError<E>) -> Self {
        match error {
            CommitError::Refused(error) => Self::failed_precondition(error.to_string()),
            CommitError::Store(status) => status,
        }
    }
}

/// A plan with its planner's and its waiter's types erased.
trait Job: Send {
    /// Plans on `reader`; the outcome is kept until `finish` or `advance`.
    fn plan(&mut self, reader: &dyn Reader, now_unix_ms: i64) -> Txn;
    /// The client that has asked for the last plan, if the history records any of it.
    fn author(&self) -> Option<&Author> {
        None
    }
    /// Whether the job needs a further transaction. Then it keeps its place, and nobody overtakes it.
    fn has_more(&self) -> bool {
        false
    }
    /// The last plan is committed. The next `plan` goes on behind it.
    fn advance(&mut self) {}
    /// Answers the waiter.
    fn finish(self: Box<Self>, committed: Result<i64, Status>);
}

struct TypedJob<T, E, F> {
    plan: F,
    outcome: Option<Result<T, E>>,
    reply: oneshot::Sender<Result<Done<T>, CommitError<E>>>,
}

impl<T, E, F> Job for TypedJob<T, E, F>
where
    T: Send,
    E: Send,
    F: Fn(&dyn Reader, i64) -> Result<Plan<T>, E> + Send,
{
    fn plan(&mut self, reader: &dyn Reader, now_unix_ms: i64) -> Txn {
        match (self.plan)(reader, now_unix_ms) {
            Ok(Plan { txn, result }) => {
                self.outcome = Some(Ok(result));
                txn
            }
            Err(error) => {
                self.outcome = Some(Err(error));
                Txn::new()
            }
        }
    }

    fn finish(self: Box<Self>, committed: Result<i64, Status>) {
        let answer = match (committed, self.outcome) {
            (Ok(_), Some(Err(error))) => Err(CommitError::Refused(error)),
            (Ok(revision), Some(Ok(result))) => Ok(Done { result, revision }),
            (Err(status), _) => Err(CommitError::Store(status)),
            (Ok(_), None) => Err(CommitError::Store(Status::internal(
                "internal error: a change was committed without its plan",
            ))),
        };
        // The waiter may have given up.
        let _ = self.reply.send(answer);
    }
}

/// A job of several transactions, each on the state that the one before left.
struct SteppedJob<T, P, E, F> {
    plan: F,
    progress: P,
    outcome: Option<Result<Step<T, P>, E>>,
    reply: oneshot::Sender<Result<Done<T>, CommitError<E>>>,
}

impl<T, P, E, F> Job for SteppedJob<T, P, E, F>
where
    T: Send,
    P: Send,
    E: Send,
    F: Fn(&dyn Reader, i64, &P) -> Result<Plan<Step<T, P>>, E> + Send,
{
    fn plan(&mut self, reader: &dyn Reader, now_unix_ms: i64) -> Txn {
        match (self.plan)(reader, now_unix_ms, &self.progress) {
            Ok(Plan { txn, result }) => {
                self.outcome = Some(Ok(result));
                txn
            }
            Err(error) => {
                self.outcome = Some(Err(error));
                Txn::new()
            }
        }
    }

    fn has_more(&self) -> bool {
        matches!(self.outcome, Some(Ok(Step::More(_))))
    }

    fn advance(&mut self) {
        if let Some(Ok(Step::More(progress))) = self.outcome.take() {
            self.progress = progress;
        }
    }

    fn finish(self: Box<Self>, committed: Result<i64, Status>) {
        let answer = match (committed, self.outcome) {
            (Ok(_), Some(Err(error))) => Err(CommitError::Refused(error)),
            (Ok(revision), Some(Ok(Step::Done(result)))) => Ok(Done { result, revision }),
            (Err(status), _) => Err(CommitError::Store(status)),
            (Ok(_), Some(Ok(Step::More(_))) | None) => Err(CommitError::Store(Status::internal(
                "internal error: a change was committed without its plan",
            ))),
        };
        // The waiter may have given up.
        let _ = self.reply.send(answer);
    }
}

impl Planner {
    /// Starts the task that proposes to `store`; it ends with the last clone. [`plan_start`] precedes all other plans.
    #[must_use]
    pub fn start(store: Store, settings: ClusterSettings, start: Start, tasks: &Tasks) -> Self {
        let (jobs, queue) = mpsc::channel(MAX_WAITING_PLANS);
        let is_settled = Arc::new(AtomicBool::new(start.settle_ms == 0));
        tasks.spawn_finite(
            "planner",
            run(store, settings, start, Arc::clone(&is_settled), queue),
        );
        Self {
            jobs,
            is_settled,
            author: None,
        }
    }

    /// A handle whose plans the history attributes to `author`.
    #[must_use]
    pub fn by(&self, author: String) -> Self {
        Self {
            author: Some(author),
            ..self.clone()
        }
    }

    /// Lets plans pass that [allocate](Txn::allocates). Until then they wait, and others overtake them.
    pub fn settle(&self) {
        self.is_settled.store(true, Ordering::Release);
    }

    /// Queues a plan; plans are carried out in the order in which this returns, except as [`Self::settle`] says. The returned
    /// future waits for the outcome.
    ///
    /// # Errors
    /// `Unavailable` when the server stops.
    pub async fn submit<T, E, F>(
        &self,
        plan: F,
    ) -> Result<impl Future<Output = Result<Done<T>, CommitError<E>>> + Send + use<T, E, F>, Status>
    where
        T: Send + 'static,
        E: Send + 'static,
        F: Fn(&dyn Reader, i64) -> Result<Plan<T>, E> + Send + 'static,
    {
        let (reply, answer) = oneshot::channel();
        let job = TypedJob {
            plan,
            outcome: None,
            reply,
        };
        self.queue(Box::new(job)).await?;
        Ok(answered(answer))
    }

    /// [`Self::submit`] of a plan that may take several transactions. Plans behind it wait for its last one.
    ///
    /// # Errors
    /// `Unavailable` when the server stops.
    pub async fn submit_steps<T, P, E, F>(
        &self,
        plan: F,
    ) -> Result<
        impl Future<Output = Result<Done<T>, CommitError<E>>> + Send + use<T, P, E, F>,
        Status,
    >
    where
        T: Send + 'static,
        P: Default + Send + 'static,
        E: Send + 'static,
        F: Fn(&dyn Reader, i64, &P) -> Result<Plan<Step<T, P>>, E> + Send + 'static,
    {
        let (reply, answer) = oneshot::channel();
        let job = SteppedJob {
            plan,
            progress: P::default(),
            outcome: None,
            reply,
        };
        self.queue(Box::new(job)).await?;
        Ok(answered(answer))
    }

    async fn queue(&self, mut job: Box<dyn Job>) -> Result<(), Status> {
        if let Some(name) = self.author.clone() {
            let author = Author {
                name,
                keys: Vec::new(),
            };
            job = Box::new(authored::Authored { job, author });
        }
        self.jobs.send(job).await.map_err(|_| stopped())
    }

    /// [`Self::submit`] and wait. `plan` also gets the wall clock, ms since 1970.
    ///
    /// # Errors
    /// The planner's refusal, or why the store did not commit.
    pub async fn commit<T, E, F>(&self, plan: F) -> Result<Done<T>, CommitError<E>>
    where
        T: Send + 'static,
        E: Send + 'static,
        F: Fn(&dyn Reader, i64) -> Result<Plan<T>, E> + Send + 'static,
    {
        self.submit(plan).await.map_err(CommitError::Store)?.await
    }
}

fn stopped() -> Status {
    Status::unavailable("etcdserver: server stopped")
}

async fn answered<T, E>(
    answer: oneshot::Receiver<Result<Done<T>, CommitError<E>>>,
) -> Result<Done<T>, CommitError<E>> {
    answer
        .await
        .unwrap_or_else(|_| Err(CommitError::Store(stopped())))
}

async fn commit_start(
    store: &Store,
    settings: &ClusterSettings,
    start: Start,
    index: &mut ClusterIndex,
) -> Result<(), Status> {
    let (reply, answer) = oneshot::channel();
    let own = settings.clone();
    let mut job: Box<dyn Job> = Box::new(TypedJob {
        plan: move |reader: &dyn Reader, now: i64| plan_start(reader, &own, start, now),
        outcome: None,
        reply,
    });
    let (_, outcome) = commit_some(
        store,
        &settings.name,
        index,
        std::slice::from_mut(&mut job),
        true,
    )
    .await;
    job.finish(outcome);
    answered(answer).await?;
    Ok(())
}

async fn run(
    store: Store,
    settings: ClusterSettings,
    start: Start,
    is_settled: Arc<AtomicBool>,
    mut queue: mpsc::Receiver<Box<dyn Job>>,
) {
    let cluster = settings.name.clone();
    let mut has_started = false;
    let mut waiting: Vec<Box<dyn Job>> = Vec::new();
    let mut index = ClusterIndex::new(&cluster);
    let mut parked: VecDeque<(Instant, Box<dyn Job>)> = VecDeque::new();
    loop {
        if is_settled.load(Ordering::Acquire) {
            waiting.extend(parked.drain(..).map(|(_, job)| job));
        }
        let late = parked.partition_point(|(since, _)| since.elapsed() >= PARKED_MAX);
        let surplus = parked.len().saturating_sub(MAX_WAITING_PLANS);
        for (_, job) in parked.drain(..late.max(surplus)) {
            job.finish(Err(Status::unavailable(
                "the server has just started, and gives out new identities and addresses once its nodes are back or \
                 cluster.settle_seconds have passed; try again",
            )));
        }
        if waiting.is_empty() {
            tokio::select! {
                count = queue.recv_many(&mut waiting, MAX_BATCH_PLANS) => if count == 0 {
                    return;
                },
                () = tokio::time::sleep(PARKED_POLL), if !parked.is_empty() => continue,
            }
        }
        // An alarm stops all allocation, and the deletions that end it must pass.
        if !has_started && store.read(|state| state.alarms().next().is_none()) {
            if let Err(status) = commit_start(&store, &settings, start, &mut index).await {
                for job in waiting.drain(..) {
                    job.finish(Err(status.clone()));
                }
                continue;
            }
            has_started = true;
        }
        let may_allocate = is_settled.load(Ordering::Acquire);
        let (mut taken, outcome) =
            commit_some(&store, &cluster, &mut index, &mut waiting, may_allocate).await;
        if taken == 0 {
            parked.push_back((Instant::now(), waiting.remove(0)));
        }
        if outcome.is_ok()
            && let Some(last) = taken.checked_sub(1)
            && let Some(job) = waiting.get_mut(last).filter(|job| job.has_more())
        {
            job.advance();
            taken = last;
        }
        for job in waiting.drain(..taken) {
            job.finish(outcome.clone());
        }
    }
}

/// Commits the first plans of `jobs` in one transaction; how many, and its revision. None if the first must not allocate yet.
async fn commit_some(
    store: &Store,
    cluster: &str,
    index: &mut ClusterIndex,
    jobs: &mut [Box<dyn Job>],
    may_allocate: bool,
) -> (usize, Result<i64, Status>) {
    let mut most = jobs.len();
    // The state that is planned on must have everything that a client was told before.
    if let Err(status) = store.linearize().await {
        return (jobs.len(), Err(status));
    }
    for _ in 0..MAX_PLAN_ATTEMPTS {
        let now = clustermesh_raft::wall_clock();
        let (txn, taken, revision) = store.read(|state| {
            let (txn, taken) = plan_batch(
                &IndexedReader::new(state, cluster, index),
                jobs.get_mut(..most).unwrap_or_default(),
                now,
                may_allocate,
            );
            (txn, taken, state.revision())
        });
        if txn.is_empty() {
            return (taken, Ok(revision));
        }
        let authors = jobs
            .iter()
            .take(taken)
            .filter_map(|job| job.author().cloned())
            .collect();
        match store.txn_for(txn.into_request(), authors).await {
            Ok(response) if response.succeeded => {
                let revision = response.header.map_or(revision, |header| header.revision);
                return (taken, Ok(revision));
            }
            Ok(_) => {}
            // Together they are too large for one entry: one after the other.
            Err(status) if status.code() == Code::InvalidArgument && taken > 1 => most = 1,
            Err(status) => return (taken, Err(status)),
        }
    }
    let status = Status::aborted(format!(
        "other clients keep changing the same records; gave up after {MAX_PLAN_ATTEMPTS} attempts"
    ));
    (most.max(1).min(jobs.len()), Err(status))
}

/// Each plan is made on what the ones before it leave.
fn plan_batch(
    reader: &dyn Reader,
    jobs: &mut [Box<dyn Job>],
    now_unix_ms: i64,
    may_allocate: bool,
) -> (Txn, usize) {
    let mut draft = Draft::new(reader);
    let (mut taken, mut bytes, begun) = (0, 0, Instant::now());
    let mut authored = BTreeSet::new();
    for job in jobs {
        let txn = job.plan(&draft, now_unix_ms);
        if txn.allocates() && !may_allocate {
            break;
        }
        // Two changes of one object in one revision would be one entry of the history.
        if job
            .author()
            .is_some_and(|of| !of.keys.iter().all(|key| authored.insert(key.clone())))
        {
            break;
        }
        bytes += txn.approximate_bytes();
        draft.absorb(txn);
        taken += 1;
        if draft.writes() >= MAX_BATCH_KEYS
            || bytes >= MAX_BATCH_BYTES
            || (taken >= MIN_BATCH_PLANS && begun.elapsed() >= MAX_BATCH_TIME)
            || job.has_more()
        {
            break;
        }
    }
    (draft.into_txn(), taken)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use clustermesh_decisions::{Guard, MapReader};

    use super::*;

    fn counter(reply: oneshot::Sender<Result<Done<usize>, CommitError<String>>>) -> Box<dyn Job> {
        Box::new(TypedJob {
            plan: |reader: &dyn Reader, _| {
                let mut draft = Draft::new(reader);
                draft.guard("counter");
                let value = draft.get(b"counter").map_or(0, |kv| kv.value.len()) + 1;
                if value > 3 {
                    return Err("full".to_owned());
                }
                draft.put("counter", vec![b'x'; value]);
                Ok(Plan {
                    txn: draft.into_txn(),
                    result: value,
                })
            },
            outcome: None,
            reply,
        })
    }

    #[test]
    fn a_plan_of_several_steps_is_not_overtaken() {
        let (reply, mut answer) = oneshot::channel::<Result<Done<&str>, CommitError<String>>>();
        let stepped = SteppedJob {
            plan: |_: &dyn Reader, _, done: &usize| {
                let mut txn = Txn::new();
                txn.put(format!("step-{done}"), "x");
                let result = match done {
                    2 => Step::Done("all"),
                    _ => Step::More(done + 1),
                };
                Ok(Plan { txn, result })
            },
            progress: 0,
            outcome: None,
            reply,
        };
        let (other, _answer) = oneshot::channel();
        let mut jobs: Vec<Box<dyn Job>> = vec![Box::new(stepped), counter(other)];
        let mut reader = MapReader::new();
        for step in 0..2 {
            let (txn, taken) = plan_batch(&reader, &mut jobs, 0, true);
            assert_eq!((taken, txn.writes().len()), (1, 1), "step {step}");
            assert!(jobs[0].has_more());
            // Planned again, as after a failed guard, it is the same step.
            assert_eq!(plan_batch(&reader, &mut jobs, 0, true).0, txn);
            jobs[0].advance();
            reader.apply(txn.writes().clone());
        }
        let (txn, taken) = plan_batch(&reader, &mut jobs, 0, true);
        assert_eq!((taken, txn.writes().len()), (2, 2));
        jobs.remove(0).finish(Ok(7));
        assert!(matches!(
            answer.try_recv().unwrap(),
            Ok(Done {
                result: "all",
                revision: 7
            })
        ));
    }

    #[test]
    fn plans_of_one_batch_see_each_other_and_share_a_transaction_that_holds() {
        let mut reader = MapReader::new();
        reader.put("other", "1");
        let (mut jobs, mut answers) = (Vec::new(), Vec::new());
        for _ in 0..5 {
            let (reply, answer) = oneshot::channel();
            jobs.push(counter(reply));
            answers.push(answer);
        }
        let (txn, taken) = plan_batch(&reader, &mut jobs, 0, true);
        assert_eq!(taken, 5);
        assert!(txn.holds(&reader));
        assert!(txn.guards().iter().eq([&Guard::Absent("counter".into())]));
        assert_eq!(
            txn.writes()
                .get(&Bytes::from_static(b"counter"))
                .unwrap()
                .as_ref()
                .unwrap()
                .len(),
            3
        );
        for job in jobs {
            job.finish(Ok(9));
        }
        let results: Vec<_> = answers
            .iter_mut()
            .map(|answer| answer.try_recv().unwrap())
            .collect();
        assert!(matches!(
            &results[2],
            Ok(Done {
                result: 3,
                revision: 9
            })
        ));
        assert!(matches!(&results[3], Err(CommitError::Refused(reason)) if reason == "full"));
    }
}

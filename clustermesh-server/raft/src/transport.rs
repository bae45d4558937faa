//! Communication between replicas: the transport that a process provides, and the messages.

mod convert;
mod snapshots;

use std::{
    collections::{BTreeMap, BTreeSet},
    marker::PhantomData,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use clustermesh_durable::{Node, ReplicaId};
use futures_util::{future::BoxFuture, stream::BoxStream};
use openraft::async_runtime::{AsyncRuntime, Instant, Watch, WatchSender};
use parking_lot::Mutex;

use crate::wire::{
    AppendRequest, AppendResponse, CallRequest, CallResponse, Header, Refusal, SnapshotPart,
    call_request::Call, call_response::Answer, refusal::Reason,
};

pub(crate) use convert::{
    append_from_wire, append_result_from_wire, append_result_to_wire, append_to_wire,
    snapshot_from_wire, snapshot_to_wire, vote_answer_from_wire, vote_answer_to_wire,
    vote_from_wire, vote_to_wire,
};
pub(crate) use snapshots::Incoming;

/// Interval for logging that a replica does not take a snapshot for the same reason.
const UNDELIVERED_TOLD_INTERVAL: Duration = Duration::from_secs(60);

/// A replica to reach.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    /// Its id; 0 if only the address is known.
    pub id: ReplicaId,
    /// URL at which it listens, `https://host:port`.
    pub replica_url: String,
}

/// Why a message has no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// Nothing was delivered.
    #[error("cannot reach {url}: {reason}")]
    Unreachable {
        /// Address or id of the other replica.
        url: String,
        /// The cause.
        reason: String,
    },
    /// It may have been delivered.
    #[error("the connection to {url} broke: {reason}")]
    Broken {
        /// Address or id of the other replica.
        url: String,
        /// The cause.
        reason: String,
    },
}

/// Carries messages between replicas: over gRPC in the server, in memory in tests and simulations.
///
/// Dropping a future or stream ends its call. The other side passes what it receives to its
/// [`ReplicaHandler`](crate::ReplicaHandler).
pub trait Transport: Send + Sync + 'static {
    /// One question, one answer.
    fn call(
        &self,
        target: Target,
        request: CallRequest,
    ) -> BoxFuture<'static, Result<CallResponse, TransportError>>;

    /// A stream of entries, answered in order. Either end may close it.
    fn append(
        &self,
        target: Target,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxFuture<
        'static,
        Result<BoxStream<'static, Result<AppendResponse, TransportError>>, TransportError>,
    >;

    /// A snapshot in parts. Each part is taken only once the previous one is on its way.
    fn install_snapshot(
        &self,
        target: Target,
        parts: BoxStream<'static, SnapshotPart>,
    ) -> BoxFuture<'static, Result<CallResponse, TransportError>>;
}

/// Why another replica did not do what it was asked to.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(crate) enum CallError {
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error("refused: {}", .0.message)]
    Refused(Refusal),
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    #[error("the other replica closed the stream before it had answered everything")]
    Ended,
    #[error("the other replica sent the wrong kind of answer; run the same release on both")]
    Mismatch,
}

impl CallError {
    /// Whether certainly nothing was proposed.
    pub(crate) fn nothing_happened(&self) -> bool {
        match self {
            Self::Transport(TransportError::Unreachable { .. }) => true,
            Self::Refused(refusal) => !matches!(
                refusal.reason(),
                Reason::UnknownOutcome | Reason::Unspecified
            ),
            Self::Transport(TransportError::Broken { .. })
            | Self::Timeout(_)
            | Self::Ended
            | Self::Mismatch => false,
        }
    }
}

/// Why a message did not reach another replica's process.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AsideError {
    /// The group has no such replica.
    #[error("no replica of the group has this id")]
    Unknown,
    /// The other process refused it.
    #[error("refused: {0}")]
    Refused(String),
    /// It may have arrived or not.
    #[error("{0}")]
    Failed(String),
}

/// Replicas that this leader cannot reach, or that take no entries.
#[derive(Debug, Default)]
struct Outages(Mutex<BTreeSet<ReplicaId>>);

impl Outages {
    /// Records whether a replica was reached. Returns whether that has changed.
    fn is_news(&self, replica: ReplicaId, reached: bool) -> bool {
        let mut lost = self.0.lock();
        if reached {
            lost.remove(&replica)
        } else {
            lost.insert(replica)
        }
    }

    fn forget(&self) {
        self.0.lock().clear();
    }
}

/// Why replicas did not take a snapshot, and when that was logged. Raft retries many times a minute.
#[derive(Debug)]
struct Undelivered<I>(Mutex<BTreeMap<ReplicaId, (String, I)>>);

impl<I: Instant> Undelivered<I> {
    /// Whether the reason is new, or was logged long ago.
    fn is_news(&self, replica: ReplicaId, reason: &str, now: I) -> bool {
        let mut told = self.0.lock();
        let is_known = told.get(&replica).is_some_and(|(known, since)| {
            known == reason && now.saturating_duration_since(*since) < UNDELIVERED_TOLD_INTERVAL
        });
        if !is_known {
            told.insert(replica, (reason.to_owned(), now));
        }
        !is_known
    }
}

/// The sending end. It adds the sender to messages and notices if the group has removed this replica.
pub(crate) struct Links<R: AsyncRuntime> {
    transport: Arc<dyn Transport>,
    pub(crate) own: ReplicaId,
    cluster_id: Arc<AtomicU64>,
    removed: AtomicBool,
    removed_signal: Mutex<<R::Watch as Watch>::Sender<bool>>,
    outages: Outages,
    undelivered: Undelivered<R::Instant>,
    runtime: PhantomData<fn() -> R>,
}

impl<R: AsyncRuntime> Links<R> {
    pub(crate) fn new(
        transport: Arc<dyn Transport>,
        own: ReplicaId,
        cluster_id: Arc<AtomicU64>,
    ) -> Self {
        Self {
            transport,
            own,
            cluster_id,
            removed: AtomicBool::new(false),
            removed_signal: Mutex::new(R::Watch::channel(false).0),
            outages: Outages::default(),
            undelivered: Undelivered(Mutex::default()),
            runtime: PhantomData,
        }
    }

    pub(crate) fn transport(&self) -> &dyn Transport {
        &*self.transport
    }

    pub(crate) fn header(&self, to: ReplicaId) -> Header {
        Header {
            cluster_id: self.cluster_id.load(Ordering::Relaxed),
            from: self.own,
            to,
        }
    }

    /// The group has removed this replica.
    pub(crate) fn set_removed(&self) {
        self.removed.store(true, Ordering::Relaxed);
        self.removed_signal
            .lock()
            .send_if_modified(|removed| !std::mem::replace(removed, true));
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Relaxed)
    }

    pub(crate) fn removed(&self) -> <R::Watch as Watch>::Receiver<bool> {
        self.removed_signal.lock().subscribe()
    }

    /// Forgets earlier outages when a new leadership starts. Changes in between may have been missed, so they are
    /// logged again.
    pub(crate) fn forget_outages(&self) {
        self.outages.forget();
        self.undelivered.0.lock().clear();
    }

    #[cfg(test)]
    pub(crate) fn is_lost(&self, replica: ReplicaId) -> bool {
        self.outages.0.lock().contains(&replica)
    }

    /// Logs once that a replica takes no entries, and once that it does again. Raft retries many times a second.
    pub(crate) fn note_reached(&self, target: &Target, reached: Result<(), &CallError>) {
        if !self.outages.is_news(target.id, reached.is_ok()) {
            return;
        }
        let (replica, replica_url) = (format_args!("{:016x}", target.id), &target.replica_url);
        match reached {
            Ok(()) => tracing::info!(%replica, replica_url, "the replica can be reached again"),
            Err(error) => {
                tracing::warn!(%replica, replica_url, %error, "a replica cannot be reached or takes no entries");
            }
        }
    }

    /// Logs that a replica did not take a snapshot: at once for a new reason, otherwise once a minute.
    pub(crate) fn note_installed(&self, target: &Target, installed: Result<(), &CallError>) {
        let Err(error) = installed else {
            self.undelivered.0.lock().remove(&target.id);
            return;
        };
        let reason = error.to_string();
        if self
            .undelivered
            .is_news(target.id, &reason, R::Instant::now())
        {
            let replica = format_args!("{:016x}", target.id);
            tracing::warn!(%replica, error = reason, "the replica did not install a snapshot; sending it again");
        }
    }

    /// Checks whether a refusal concerns this replica itself.
    pub(crate) fn heed(&self, refusal: &Refusal) {
        if refusal.reason() == Reason::Removed {
            self.set_removed();
        }
    }

    pub(crate) async fn call(
        &self,
        target: &Target,
        call: Call,
        timeout: Duration,
    ) -> Result<Answer, CallError> {
        let request = CallRequest {
            header: Some(self.header(target.id)),
            call: Some(call),
        };
        let answered = R::timeout(timeout, self.transport.call(target.clone(), request)).await;
        let response = answered.map_err(|_| CallError::Timeout(timeout))??;
        self.answer(response)
    }

    /// Returns the answer in a response, or its refusal as an error.
    pub(crate) fn answer(&self, response: CallResponse) -> Result<Answer, CallError> {
        match response.answer {
            Some(Answer::Refusal(refusal)) => {
                self.heed(&refusal);
                Err(CallError::Refused(refusal))
            }
            Some(answer) => Ok(answer),
            None => Err(CallError::Mismatch),
        }
    }
}

pub(crate) fn target(id: ReplicaId, node: &Node) -> Target {
    Target {
        id,
        replica_url: node.replica_url.clone(),
    }
}

/// The transport of a group of one: every other replica is unreachable.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoTransport;

fn alone(target: Target) -> TransportError {
    TransportError::Unreachable {
        url: target.replica_url,
        reason: "this server runs a group of one".into(),
    }
}

impl Transport for NoTransport {
    fn call(
        &self,
        target: Target,
        _request: CallRequest,
    ) -> BoxFuture<'static, Result<CallResponse, TransportError>> {
        Box::pin(async move { Err(alone(target)) })
    }

    fn append(
        &self,
        target: Target,
        _requests: BoxStream<'static, AppendRequest>,
    ) -> BoxFuture<
        'static,
        Result<BoxStream<'static, Result<AppendResponse, TransportError>>, TransportError>,
    > {
        Box::pin(async move { Err(alone(target)) })
    }

    fn install_snapshot(
        &self,
        target: Target,
        _parts: BoxStream<'static, SnapshotPart>,
    ) -> BoxFuture<'static, Result<CallResponse, TransportError>> {
        Box::pin(async move { Err(alone(target)) })
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::{Mutex, Outages, Undelivered};

    #[test]
    fn an_undelivered_snapshot_is_news_once_a_minute_and_with_another_reason() {
        let (undelivered, start) = (Undelivered(Mutex::default()), Instant::now());
        let told = [
            (0, "away"),
            (1, "away"),
            (59, "away"),
            (60, "away"),
            (61, "refused"),
            (62, "refused"),
        ]
        .map(|(seconds, reason)| {
            let now = start + Duration::from_secs(seconds);
            undelivered.is_news(1, reason, now)
        });
        assert_eq!(told, [true, false, false, true, true, false]);
        // Each replica is tracked separately.
        assert!(undelivered.is_news(2, "refused", start));
    }

    #[test]
    fn an_outage_is_news_when_it_begins_and_when_it_ends() {
        let outages = Outages::default();
        let told = [true, false, false, true, true, false].map(|reached| {
            // Each replica is tracked separately.
            assert!(!outages.is_news(2, true));
            outages.is_news(1, reached)
        });
        assert_eq!(told, [false, true, false, true, false, true]);
    }

    #[test]
    fn an_outage_is_news_again_to_the_next_leadership() {
        let outages = Outages::default();
        assert!(outages.is_news(1, false));
        assert!(!outages.is_news(1, false));
        outages.forget();
        assert!(outages.is_news(1, false));
    }
}

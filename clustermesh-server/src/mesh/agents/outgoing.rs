//! Sends the messages of one agent's stream.

use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::limits::STREAM_MESSAGE_TARGET_BYTES;
use clustermesh_process::permits::Permits;
use clustermesh_rpc::v1::agent_watch_response::Message;
use clustermesh_rpc::v1::{Progress, StreamStart};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;

use super::audience::classify;
use super::catalog::{Page, parts};
use super::feed::{PROGRESS_INTERVAL, stopped};
use super::listing::fed_ranges;
use super::listing_queue::Turn;
use super::message::AgentMessage;
use super::node_view::{Batch, NeedsListing, NodeView};
use super::private_keys::KeyAccess;
use super::records::Records;
use crate::metrics::WatchMetrics;
use crate::store::Store;

/// So few streams need no pause.
const STREAMS_WITHOUT_PAUSE: usize = 16;
/// While changes follow each other, an agent gets them together after a pause. In a large cluster, most of the server's time
/// would otherwise go into small messages. The first change after a quiet time goes out at once.
///
/// Each pair is a pause for each open stream, and its limit. They allow a replica 2,000 messages a second, and 3,300 from 350
/// streams on.
const PAUSES: [(Duration, Duration); 2] = [
    (Duration::from_micros(500), Duration::from_millis(100)),
    (Duration::from_micros(300), Duration::from_millis(400)),
];
/// A stream that wakes up late has found the replica short of processor time, and so do commits. Its next pause grows by this
/// multiple of the delay, up to so many pauses. Timers themselves are late by less than the last value.
const BACKOFF: (u32, u32, Duration) = (20, 3, Duration::from_millis(2));
/// A listing keeps its records in memory, also those that were deleted since.
const LISTING_TIME_MAX: Duration = Duration::from_hours(1);
/// Streams that go on in one pass of the scheduler.
const STREAMS_AT_ONCE: usize = 32;

/// Lets the runtime's other tasks go between the streams. A commit takes many steps, and on a busy replica each of them would
/// otherwise queue behind thousands of streams.
#[derive(Clone, Debug)]
pub(super) struct Throttle(Arc<Semaphore>);

impl Default for Throttle {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(STREAMS_AT_ONCE)))
    }
}

impl Throttle {
    /// The permit is free again before the stream sends, so an agent that reads nothing holds up no other.
    async fn pass(&self) {
        let _permit = self.0.acquire().await;
        tokio::task::yield_now().await;
    }
}

pub(super) struct Outgoing {
    pub store: Store,
    pub records: watch::Receiver<Records>,
    pub view: NodeView,
    pub keys: KeyAccess,
    pub messages: mpsc::Sender<Result<AgentMessage, Status>>,
    pub metrics: WatchMetrics,
    /// Those of all streams.
    pub permits: Permits,
    pub throttle: Throttle,
}

impl Outgoing {
    pub(super) async fn run(
        mut self,
        start: StreamStart,
        listing: Option<(Turn, Vec<Arc<Page>>)>,
    ) -> Result<(), Status> {
        self.send(Message::Start(start)).await?;
        if let Some((turn, pages)) = listing {
            let listed = timeout(LISTING_TIME_MAX, turn.during(self.list(pages))).await;
            listed.map_err(|_| {
                Status::deadline_exceeded("the agent has not read its listing within an hour")
            })??;
        }
        let (mut sent_revision, mut progress_due) = (self.view.revision, Instant::now());
        let mut late = Duration::ZERO;
        loop {
            let (batch, newest) = self.next_batch().map_err(|cause| {
                Status::aborted(format!("{cause}; begin again with a full listing"))
            })?;
            if batch.has_gateways && !self.store.read(|state| self.keys.holds(state)) {
                return Err(Status::aborted(
                    "this node has begun or ceased to serve gateways; open the stream again",
                ));
            }
            let revision = self.view.revision;
            let has_news = !batch.changes.is_empty() || !batch.watermarks.is_empty();
            let is_sent = has_news || (revision > sent_revision && Instant::now() >= progress_due);
            if is_sent {
                self.forward(batch, sent_revision).await?;
                (sent_revision, progress_due) = (revision, Instant::now() + PROGRESS_INTERVAL);
            }
            if revision < newest {
                tokio::task::yield_now().await;
                continue;
            }
            let pause = pause_with(self.permits.taken());
            if is_sent && !pause.is_zero() {
                // Without jitter, streams that one change has woken would send in bursts from then on.
                let due =
                    Instant::now() + backed_off(pause, late).mul_f64(rand::random_range(0.9..1.0));
                sleep_until(due).await;
                late = due.elapsed();
                // The pauses have spread the streams, so this one needs no throttle.
                if self.records.has_changed().map_err(|_| stopped())? {
                    continue;
                }
            }
            tokio::select! {
                changed = self.records.changed() => changed.map_err(|_| stopped())?,
                () = sleep_until(progress_due), if revision > sent_revision => {}
            }
            if !pause.is_zero() {
                self.throttle.pass().await;
            }
        }
    }

    async fn list(&self, pages: Vec<Arc<Page>>) -> Result<(), Status> {
        let redaction = self.view.redaction.clone();
        for part in parts(pages, self.view.revision, redaction) {
            self.send(Message::Listing(part)).await?;
        }
        Ok(())
    }

    /// Also returns the revision of the shared records.
    fn next_batch(&mut self) -> Result<(Batch, i64), NeedsListing> {
        let records = self.records.borrow_and_update();
        let (batch, newest) = (self.view.advance(&records)?, records.revision);
        drop(records);
        if let Some(batch) = batch {
            return Ok((batch, newest));
        }
        let history = self
            .store
            .read(|state| state.history(self.view.revision, STREAM_MESSAGE_TARGET_BYTES));
        let (groups, ranges) = (history.map_err(NeedsListing::Compacted)?, fed_ranges());
        let is_fed = |key: &[u8]| ranges.iter().any(|range| range.contains(key));
        let mut changes = Vec::new();
        for group in &groups {
            changes.extend(classify(group.events.iter().filter(|of| is_fed(of.key()))));
        }
        let last = groups.last().map_or(newest, |group| group.revision);
        Ok((self.view.take(changes.iter(), last)?, newest))
    }

    async fn forward(&self, batch: Batch, sent_revision: i64) -> Result<(), Status> {
        let revision = batch.changes.revision;
        if !batch.changes.is_empty() {
            self.metrics.events_sent.inc_by(batch.changes.len() as u64);
            self.send(batch.changes).await?;
        } else if revision > sent_revision {
            self.send(Message::Progress(Progress { revision })).await?;
        }
        if !batch.watermarks.is_empty() {
            self.send(AgentMessage::Marks(batch.watermarks)).await?;
        }
        Ok(())
    }

    async fn send(&self, message: impl Into<AgentMessage>) -> Result<(), Status> {
        let sent = self.messages.send(Ok(message.into())).await;
        sent.map_err(|_| Status::cancelled("the agent is gone"))
    }
}

/// The pause after a message while so many streams are open.
fn pause_with(streams: usize) -> Duration {
    let streams = streams.saturating_sub(STREAMS_WITHOUT_PAUSE);
    let streams = u32::try_from(streams).unwrap_or(u32::MAX);
    let [few, many] = PAUSES.map(|(each, most)| each.saturating_mul(streams).min(most));
    few.max(many)
}

fn backed_off(pause: Duration, late: Duration) -> Duration {
    let (factor, pauses_max, usual) = BACKOFF;
    let more = late.saturating_sub(usual).saturating_mul(factor);
    pause.saturating_add(more).min(pause * pauses_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_many_agents_get_changes_together() {
        assert_eq!(pause_with(STREAMS_WITHOUT_PAUSE), Duration::ZERO);
        assert_eq!(pause_with(116), Duration::from_millis(50));
        assert_eq!(pause_with(300), Duration::from_millis(100));
        assert_eq!(pause_with(4_000), Duration::from_millis(400));
    }

    #[test]
    fn only_a_busy_replica_pauses_longer() {
        let after = |late_ms| backed_off(pause_with(4_000), Duration::from_millis(late_ms));
        assert_eq!(
            [1, 12, 60_000].map(after),
            [400, 600, 1_200].map(Duration::from_millis)
        );
    }

    #[tokio::test]
    async fn another_task_waits_for_few_streams() {
        let (throttle, mut streams) = (Throttle::default(), tokio::task::JoinSet::new());
        for _ in 0..1_000 {
            let throttle = throttle.clone();
            streams.spawn(async move { throttle.pass().await });
        }
        while !streams.is_empty() {
            tokio::spawn(async {}).await.unwrap();
            let passed = std::iter::from_fn(|| streams.try_join_next()).count();
            assert!(passed <= 4 * STREAMS_AT_ONCE, "{passed}");
            tokio::task::yield_now().await;
        }
    }
}

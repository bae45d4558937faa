//! Agents that the load generator plays: each follows the records and holds a session, like one on a node. No kernel
//! follows them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clustermesh_api::etcd::mvcc::event::EventType;
use clustermesh_client::{Client, ClientConfig, NodeSession};
use clustermesh_ebpf_abi::LAYOUT_VERSION;
use clustermesh_rpc::v1::agent_watch_response::Message;
use clustermesh_rpc::v1::session_request::Message as Request;
use clustermesh_rpc::v1::session_response::Message as Response;
use clustermesh_rpc::v1::{
    AgentWatchRequest, AgentWatchResponse, Heartbeat, Hello, ReportApplied, SourceRevision,
    Watermark,
};
use prost::Message as _;

use super::records::{Cluster, OWN_ID, moved_at_us};

/// A session is lost after this many seconds without a message.
const TTL_SECONDS: u32 = 30;
/// Pause before a new stream or session.
const RECONNECT_PAUSE: Duration = Duration::from_millis(200);
/// Shortest pause between two reports, for each cluster in them, like that of the agent.
const REPORT_EVERY_PER_CLUSTER: Duration = Duration::from_millis(2);
/// Shortest pause between two reports.
const REPORT_EVERY: Duration = Duration::from_millis(50);
/// Lags above this count as this one.
const LAG_MS_MAX: usize = 120_000;

/// Sums over all agents.
pub(super) struct Counts {
    /// The clock of all stamps.
    begun: Instant,
    /// Number of changes by their lag in milliseconds.
    lags: Vec<AtomicU32>,
    /// Bytes of all messages.
    bytes: AtomicU64,
    /// Streams that have begun.
    streams: AtomicU64,
    /// Those of them that listed everything.
    listings: AtomicU64,
}

impl Counts {
    pub(super) fn new() -> Self {
        Self {
            begun: Instant::now(),
            lags: (0..=LAG_MS_MAX).map(|_| AtomicU32::new(0)).collect(),
            bytes: AtomicU64::new(0),
            streams: AtomicU64::new(0),
            listings: AtomicU64::new(0),
        }
    }

    /// The present time, as records carry it.
    pub(super) fn now_us(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    fn saw(&self, moved_at_us: u64) {
        self.saw_at(self.now_us(), moved_at_us);
    }

    pub(super) fn saw_at(&self, now_us: u64, moved_at_us: u64) {
        let lag_ms = now_us.saturating_sub(moved_at_us) / 1_000;
        let place = usize::try_from(lag_ms).unwrap_or(LAG_MS_MAX);
        if let Some(count) = self.lags.get(place.min(LAG_MS_MAX)) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Number of changes that were seen, by all agents together.
    pub(super) fn seen(&self) -> u64 {
        let counts = self.lags.iter().map(|count| count.load(Ordering::Relaxed));
        counts.map(u64::from).sum()
    }

    /// The lag in milliseconds that `percent` of the changes did not exceed.
    pub(super) fn lag_ms(&self, percent: u64) -> Option<usize> {
        let rank = (self.seen() * percent).div_ceil(100).max(1);
        let mut sum = 0;
        self.lags.iter().position(|count| {
            sum += u64::from(count.load(Ordering::Relaxed));
            sum >= rank
        })
    }

    /// Bytes that all agents together have received.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Number of streams that have begun.
    pub(super) fn streams(&self) -> u64 {
        self.streams.load(Ordering::Relaxed)
    }

    /// Number of streams that listed everything.
    pub(super) fn listings(&self) -> u64 {
        self.listings.load(Ordering::Relaxed)
    }
}

/// One played agent.
pub(super) struct Agent {
    client: Client,
    hello: Hello,
    counts: Arc<Counts>,
    held: Mutex<Held>,
}

/// The place in the records that an agent has reached.
#[derive(Default)]
struct Held {
    store_id: u64,
    revision: i64,
    /// By cluster.
    applied: BTreeMap<String, SourceRevision>,
    /// There is something to report.
    has_news: bool,
    /// The last error of the stream or the session.
    problem: String,
}

impl Held {
    fn take(&mut self, mark: Watermark) {
        let source = SourceRevision {
            cluster: mark.cluster.clone(),
            store_id: mark.store_id,
            revision: mark.revision,
        };
        self.applied.insert(mark.cluster, source);
        self.has_news = true;
    }
}

impl Agent {
    /// The agent of the node with this number, from 0.
    ///
    /// # Errors
    /// When its certificate cannot be used.
    pub(super) fn new(
        number: u32,
        name: &str,
        config: &ClientConfig,
        counts: &Arc<Counts>,
    ) -> Result<Self> {
        Ok(Self {
            client: Client::new(config)?,
            hello: Hello {
                node: name.to_owned(),
                underlay_addresses: vec![
                    Cluster::new(OWN_ID, 0, 0).node_address(number).to_string(),
                ],
                agent_version: env!("CARGO_PKG_VERSION").to_owned(),
                map_layout_version: LAYOUT_VERSION,
                session_ttl_seconds: TTL_SECONDS,
                instance_id: "bench".to_owned(),
                ..Hello::default()
            },
            counts: Arc::clone(counts),
            held: Mutex::default(),
        })
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Follows the records and holds the session until it is dropped.
    pub(super) async fn run(self: Arc<Self>) {
        tokio::join!(self.keep_following(), self.keep_talking());
    }

    async fn keep_following(&self) {
        loop {
            if let Err(error) = self.follow().await {
                self.held().problem = format!("records: {error:#}");
            }
            tokio::time::sleep(RECONNECT_PAUSE).await;
        }
    }

    async fn keep_talking(&self) {
        loop {
            if let Err(error) = self.talk().await {
                self.held().problem = format!("session: {error:#}");
            }
            tokio::time::sleep(RECONNECT_PAUSE).await;
        }
    }

    /// Returns a sentence about the first of these revisions that the agent has not reached.
    pub(super) fn lacks(&self, targets: &[SourceRevision]) -> Option<String> {
        let held = self.held();
        let missing = targets.iter().find(|target| {
            let has = held.applied.get(&target.cluster);
            has.is_none_or(|has| has.store_id != target.store_id || has.revision < target.revision)
        })?;
        Some(format!(
            "agent {} has not got revision {} of cluster {}; its last problem: {:?}",
            self.hello.node, missing.revision, missing.cluster, held.problem
        ))
    }

    /// Lists everything once more, as an agent that takes so many pods of other clusters (0 = all). Returns the bytes.
    ///
    /// # Errors
    /// When the stream ends before.
    pub(super) async fn list_again(&self, remote_pods_max: u32) -> Result<usize> {
        let request = AgentWatchRequest {
            remote_pods_max,
            ..AgentWatchRequest::default()
        };
        let mut stream = self.client.watch_records(request).await?;
        let mut bytes = 0;
        while let Some(response) = stream.next().await? {
            bytes += response.encoded_len();
            if let Some(Message::Listing(listing)) = response.message
                && listing.last
            {
                return Ok(bytes);
            }
        }
        bail!("the server ended the stream during a listing")
    }

    async fn follow(&self) -> Result<()> {
        let (store_id, revision) = {
            let held = self.held();
            (held.store_id, held.revision)
        };
        let request = AgentWatchRequest {
            store_id,
            resume_after_revision: revision,
            takes_watermarks: true,
            ..AgentWatchRequest::default()
        };
        let mut stream = self.client.watch_records(request).await?;
        while let Some(response) = stream.next().await? {
            self.take(response);
        }
        bail!("the server ended the stream")
    }

    fn take(&self, response: AgentWatchResponse) {
        let bytes = u64::try_from(response.encoded_len()).unwrap_or(u64::MAX);
        self.counts.bytes.fetch_add(bytes, Ordering::Relaxed);
        let mut held = self.held();
        match response.message {
            Some(Message::Start(start)) => {
                self.counts.streams.fetch_add(1, Ordering::Relaxed);
                held.store_id = start.store_id;
                if start.full_listing {
                    self.counts.listings.fetch_add(1, Ordering::Relaxed);
                    held.revision = 0;
                    held.applied.clear();
                }
            }
            // Until the last part, a broken listing begins anew.
            Some(Message::Listing(listing)) if listing.last => held.revision = listing.revision,
            Some(Message::Events(events)) => {
                held.revision = events.revision;
                drop(held);
                for event in &events.events {
                    let kv = event
                        .kv
                        .as_ref()
                        .filter(|_| event.r#type() == EventType::Put);
                    if let Some(at_us) = kv.and_then(|kv| moved_at_us(&kv.key, &kv.value)) {
                        self.counts.saw(at_us);
                    }
                }
            }
            Some(Message::Progress(progress)) => held.revision = progress.revision,
            Some(Message::Watermarks(all)) => {
                all.watermarks.into_iter().for_each(|mark| held.take(mark));
            }
            Some(Message::Listing(_)) | None => {}
        }
    }

    /// Holds a session and reports like an agent whose kernel has everything at once.
    async fn talk(&self) -> Result<()> {
        let NodeSession {
            sender,
            mut responses,
        } = self.client.node_session(self.hello.clone()).await?;
        let first = responses.next().await?.and_then(|first| first.message);
        ensure!(
            matches!(first, Some(Response::Welcome(_))),
            "no Welcome but {first:?}"
        );
        let mut beats = tokio::time::interval(Duration::from_secs(u64::from(TTL_SECONDS) / 3));
        let mut next_report = tokio::time::Instant::now();
        loop {
            tokio::select! {
                answer = responses.next() => {
                    answer?.context("the server ended the session")?;
                }
                _ = beats.tick() => sender.send(Request::Heartbeat(Heartbeat::default())).await?,
                () = tokio::time::sleep_until(next_report) => {
                    let (report, pause) = self.report();
                    next_report = tokio::time::Instant::now() + pause;
                    if let Some(report) = report {
                        sender.send(Request::ReportApplied(report)).await?;
                    }
                }
            }
        }
    }

    /// The next report, if there is something new, and the pause after it.
    fn report(&self) -> (Option<ReportApplied>, Duration) {
        let mut held = self.held();
        let clusters = u32::try_from(held.applied.len()).unwrap_or(u32::MAX);
        let pause = REPORT_EVERY.max(REPORT_EVERY_PER_CLUSTER.saturating_mul(clusters));
        let report = std::mem::take(&mut held.has_news).then(|| ReportApplied {
            sources: held.applied.values().cloned().collect(),
            ..ReportApplied::default()
        });
        (report, pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_is_that_of_the_nearest_rank() {
        let counts = Counts::new();
        assert_eq!(counts.lag_ms(50), None);
        for (lag_ms, number) in [(2, 98), (40, 1), (900, 1)] {
            counts.lags[lag_ms].store(number, Ordering::Relaxed);
        }
        assert_eq!(counts.seen(), 100);
        let of = |percent| counts.lag_ms(percent);
        assert_eq!([of(50), of(99), of(100)], [Some(2), Some(40), Some(900)]);
        counts.saw(counts.now_us());
        assert_eq!(counts.seen(), 101);
    }
}

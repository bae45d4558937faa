//! Keeps history and the copies of peers from filling the quota.
//!
//! History may take half of the space that live data leaves. Past that, the leader compacts before the retention has ended.
//! Writers that outrun it must help: copies of peers first, this cluster's own records last. That is backpressure on the cause.

use std::sync::atomic::Ordering;
use std::time::Duration;

use clustermesh_api::etcd::rpc::{CompactionRequest, TxnRequest};
use clustermesh_core::limits::VERSION_OVERHEAD_BYTES;
use clustermesh_core::pb::{AlarmChange, AlarmKind, PeerCopy, Proposal, proposal::Command};
use clustermesh_core::{KvError, State};
use prost::Message as _;
use tonic::Status;
use tracing::{debug, info};

use super::Store;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Entries that one writer proposes to free space before it tries its write.
const STEPS_MAX: usize = 1_024;

/// The quota, and what this replica may do about it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quota {
    /// 0 for no limit.
    pub(super) bytes: u64,
    /// False where a client such as kube-apiserver manages the history.
    pub(super) compacts: bool,
}

/// A writer that frees space. The value is the share of history from which it does, in eighths of the space that live data leaves.
#[derive(Clone, Copy, Debug)]
enum Writer {
    Background = 4,
    Peer = 6,
    Own = 7,
}

impl Quota {
    /// The last twentieth is for this cluster's own records alone.
    const fn shared_bytes(self) -> u64 {
        self.bytes - self.bytes / 20
    }

    /// Copies of peers grow only up to here, and NOSPACE ends below it.
    const fn easy_bytes(self) -> u64 {
        self.bytes - self.bytes / 10
    }

    /// The revision of the compaction that must precede a write of `cost` bytes.
    fn compaction(self, state: &State, writer: Writer, cost: u64) -> Option<i64> {
        let history = state.approximate_bytes() - state.live_bytes();
        let space = self.shared_bytes().saturating_sub(state.live_bytes());
        // Listings and watches need some history, however full the store is.
        if history <= self.bytes / 64 || history + cost <= space / 8 * writer as u64 {
            return None;
        }
        let (oldest, newest) = (state.compact_revision(), state.revision());
        if state.is_compacting() {
            // This entry is refused, but each entry frees a part.
            return Some(oldest);
        }
        (oldest < newest).then_some(newest - (newest - oldest) / 2)
    }
}

impl Store {
    /// Compacts until `writer` has space for `cost` bytes, or no history is left. The write itself reports any failure.
    async fn make_space(&self, writer: Writer, cost: u64) {
        let quota = self.shared.quota;
        if quota.bytes == 0 || !quota.compacts {
            return;
        }
        for _ in 0..STEPS_MAX {
            let Some(revision) = self.read(|state| quota.compaction(state, writer, cost)) else {
                return;
            };
            let request = CompactionRequest {
                revision,
                physical: false,
            };
            let proposal = Proposal::system(Command::Compact(request));
            let answer = Box::pin(self.replica.propose(proposal)).await;
            match answer.map(|committed| committed.outcome) {
                Ok(Ok(_)) => {
                    debug!(revision, "history compacted early to stay below the quota");
                    self.shared
                        .early_compactions
                        .fetch_add(1, Ordering::Relaxed);
                }
                Ok(Err(KvError::Compacted)) => {}
                Ok(Err(_)) | Err(_) => return,
            }
        }
    }

    /// Makes space for this cluster's own records.
    pub(super) async fn admit_own(&self, request: &TxnRequest) {
        let overhead = request.success.len() as u64 * VERSION_OVERHEAD_BYTES;
        self.make_space(Writer::Own, request.encoded_len() as u64 + overhead)
            .await;
    }

    /// Makes space for a step of a peer's copy, and refuses one that would take this cluster's reserve.
    pub(super) async fn admit_copy(&self, copy: &PeerCopy) -> Result<(), Status> {
        let puts = copy.changes.iter();
        let sizes = puts.filter_map(|put| Some(put.key.len() + put.value.as_ref()?.len()));
        let cost: u64 = sizes.map(|size| size as u64 + VERSION_OVERHEAD_BYTES).sum();
        let quota = self.shared.quota;
        self.make_space(Writer::Peer, cost).await;
        if cost > 0
            && quota.bytes > 0
            && self.read(State::approximate_bytes) + cost > quota.shared_bytes()
        {
            return Err(Status::resource_exhausted(
                "the rest of the quota is reserved for this cluster's own records; compact the store, or raise quota_bytes",
            ));
        }
        Ok(())
    }

    /// Bytes of the quota that a peer's copy may take: four fifths of what all other live data leaves. So the largest copy
    /// stops growing first.
    #[must_use]
    pub fn share_of_peer(&self, cluster: &str) -> u64 {
        let quota = self.shared.quota;
        if quota.bytes == 0 {
            return u64::MAX;
        }
        let others = self.read(|state| {
            let copy = state.peer_usage(cluster);
            let own = copy.bytes + copy.records * VERSION_OVERHEAD_BYTES;
            state.live_bytes().saturating_sub(own)
        });
        quota.easy_bytes().saturating_sub(others) / 5 * 4
    }

    /// Compactions that this replica has proposed for lack of space.
    #[must_use]
    pub fn early_compactions(&self) -> u64 {
        self.shared.early_compactions.load(Ordering::Relaxed)
    }

    /// Compacts under pressure and disarms NOSPACE, while this replica leads. Never returns.
    pub async fn keep_space(self) {
        if !self.shared.quota.compacts {
            return std::future::pending().await;
        }
        let mut changes = self.changes(CHECK_INTERVAL);
        loop {
            changes.due().await;
            if self.is_leader() {
                let is_full =
                    self.read(|state| state.alarms().next().is_some() && !self.is_easy(state));
                let cost = if is_full {
                    self.shared.quota.bytes / 10
                } else {
                    0
                };
                self.make_space(Writer::Background, cost).await;
                self.disarm().await;
            }
        }
    }

    fn is_easy(&self, state: &State) -> bool {
        let quota = self.shared.quota;
        quota.bytes == 0 || state.approximate_bytes() <= quota.easy_bytes()
    }

    async fn disarm(&self) {
        let alarms: Vec<_> = self.read(|state| {
            let all = state.alarms().filter(|_| self.is_easy(state));
            all.filter(|alarm| alarm.kind() == AlarmKind::Nospace)
                .collect()
        });
        for alarm in alarms {
            // An alarm in another name than a replica's is an operator's.
            let id = alarm.member_id;
            if !self.members().iter().any(|member| member.id == id) {
                continue;
            }
            let change = AlarmChange {
                active: false,
                alarm: Some(alarm),
            };
            match self.propose_as_leader(Command::Alarm(change)).await {
                Ok(_) => info!("the store has space again; NOSPACE is disarmed"),
                Err(status) => debug!(error = status.message(), "cannot disarm NOSPACE; retrying"),
            }
        }
    }
}

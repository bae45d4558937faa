//! Runs the change history beside the replica. [`clustermesh_history`] has the design.

mod backfill;
mod copy;
mod events;
mod service;
pub mod survey;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_history::backup::RESTORED;
use clustermesh_history::{Feed, Journal};
use clustermesh_process::TaskGroup;
use clustermesh_raft::{OnApply, wall_clock};
use clustermesh_rpc::v1::history_server::HistoryServer;
use tonic::Status;
use tonic::service::RoutesBuilder;
use tracing::warn;

use crate::config::Config;
use crate::mesh::store_copy::Secrets;
use crate::metrics::{Flag, HistoryMetrics, Metrics};
use crate::store::Store;
pub(crate) use events::Events;

/// Below `data_dir`.
const DIRECTORY: &str = "history";
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// Longest wait of a call, or of the process's end, for the journal.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);

/// The history of this replica; clones share it.
#[derive(Clone)]
pub(crate) struct History {
    /// Apply takes this lock, so nobody holds it across I/O.
    feed: Arc<parking_lot::Mutex<Feed>>,
    journal: Arc<tokio::sync::Mutex<Journal>>,
    metrics: HistoryMetrics,
    failing: Flag,
}

impl std::fmt::Debug for History {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("History").finish_non_exhaustive()
    }
}

impl History {
    /// `None` if it is off, and for a plain store.
    pub fn new(config: &Config, metrics: &Metrics) -> Option<Self> {
        (config.history.enabled && config.cluster.is_some()).then(|| {
            #[cfg(target_env = "gnu")]
            crate::mallopt::map_large_allocations();
            let mut journal = Journal::new(
                config.data_dir.join(DIRECTORY),
                config.history.limits(),
                survey::chosen(),
            );
            if let Ok(archive) = std::fs::read(config.data_dir.join(RESTORED)) {
                journal.restore(&archive);
            }
            Self {
                feed: Arc::new(Feed::after(journal.position()).into()),
                journal: Arc::new(journal.into()),
                metrics: metrics.history.clone(),
                failing: metrics.history_failing.clone(),
            }
        })
    }

    pub fn on_apply(&self) -> OnApply {
        let feed = Arc::clone(&self.feed);
        Arc::new(move |batch, applied, state| feed.lock().applied(batch, applied, state))
    }

    /// Writes everything that is applied so far, and then calls `then` with the time.
    async fn with<T: Send + 'static>(
        &self,
        store: &Store,
        then: impl FnOnce(&mut Journal, i64) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let turn = tokio::time::timeout(TURN_TIMEOUT, Arc::clone(&self.journal).lock_owned()).await;
        let mut journal = turn.map_err(|_| {
            Status::deadline_exceeded(
                "the history is still being opened, or its disk is slow; try again",
            )
        })?;
        let has_room = store
            .replica()
            .disk_room()
            .is_none_or(|room| !room.is_short());
        if std::mem::replace(&mut journal.has_room, has_room) && !has_room {
            warn!(
                "the history pauses, so that the Raft log has the rest of the disk; free space in data_dir"
            );
        }
        let (now, metrics, failing) = (wall_clock(), self.metrics.clone(), self.failing.clone());
        let taken = store.read(|state| self.feed.lock().take(state, now));
        let done = tokio::task::spawn_blocking(move || {
            journal.write(taken, now);
            metrics
                .bytes
                .set(journal.bytes().try_into().unwrap_or(i64::MAX));
            metrics
                .gaps
                .set(journal.missing().len().try_into().unwrap_or(i64::MAX));
            failing.set(journal.is_failing());
            then(&mut journal, now)
        });
        done.await
            .map_err(|error| Status::internal(format!("the history has failed: {error}")))
    }

    /// If this fails, the changes stay in the feed.
    pub async fn write(&self, store: &Store) {
        let _ = self.with(store, |_, _| ()).await;
    }
}

/// Serves the history, and keeps it up to date.
pub(crate) fn start(
    history: Option<&History>,
    (config, secrets): (&Config, Option<Secrets>),
    (store, metrics): (&Store, &Metrics),
    routes: &mut RoutesBuilder,
    tasks: &mut TaskGroup,
) {
    routes.add_service(HistoryServer::new(service::Service {
        history: history.cloned(),
        store: store.clone(),
    }));
    let Some(history) = history.cloned() else {
        return;
    };
    if let Some(secrets) = secrets {
        let metrics = metrics.controllers.clone();
        let kept = copy::keep(history.clone(), store.clone(), secrets, metrics);
        tasks.spawn("history-copy", kept);
    }
    let store = store.clone();
    if config.replica.is_some() {
        tasks.spawn(
            "history-backfill",
            backfill::run(history.clone(), store.clone(), config.server_tls_paths()),
        );
    }
    tasks.spawn(
        "history",
        keep_writing(history, store, config.data_dir.join(RESTORED)),
    );
}

async fn keep_writing(history: History, store: Store, restored: PathBuf) {
    // The first write takes the entries of a backup. If it fails, the next start tries again.
    let _ = history
        .with(&store, move |journal, _| {
            (!journal.is_failing()).then(|| std::fs::remove_file(restored))
        })
        .await;
    let mut changes = store.changes(WRITE_INTERVAL);
    loop {
        changes.due().await;
        history.write(&store).await;
    }
}

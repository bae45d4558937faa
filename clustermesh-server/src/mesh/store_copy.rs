//! Keeps the records that only the store has in Secrets of Kubernetes, and starts a new store from them.
//!
//! [`clustermesh_decisions::store_copy`] decides. Any replica may write, because each write is a compare-and-swap: the one that answers
//! a command does so at once, and the leader copies all other changes.

mod awaited;
mod calls;
mod content;
mod copier;
mod secrets;

use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_client::WARNING_METADATA;
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::store_copy::PENDING;
use clustermesh_decisions::store_copy::layout::HEAD;
use clustermesh_decisions::store_copy::{Writer, warning};
use clustermesh_process::generation::Generation;
use clustermesh_process::{AdminServer, Backoff, LastFault, TaskGroup};
use http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::auth::{Caller, Role};
use crate::config::Config;
use crate::mesh::reader::LiveReader;
use crate::metrics::ControllerMetrics;
use crate::store::Store;
use copier::Copier;
use secrets::BYTES_MAX;
pub(crate) use secrets::Secrets;

/// The calls that are answered once the copy has their change.
const COMMANDS: [&str; 16] = [
    "Machines/ApproveMachine",
    "Machines/CreateToken",
    "Machines/DenyMachine",
    "Machines/RevokeMachine",
    "Machines/RevokeToken",
    "Mesh/Apply",
    "Mesh/Delete",
    "Roster/Edit",
    "Roster/Init",
    "Roster/Invite",
    "Roster/Join",
    "Roster/Leave",
    "Roster/Resign",
    "Roster/RevokeInvitation",
    "Trust/Revoke",
    "Trust/Rotate",
];
/// Begins the names of the controller's pods. Kubernetes has their objects already, and new pods wait for their calls.
const CONTROLLER: &str = "clustermesh-controller";
/// Clients give a call ten seconds.
const COMMAND_WAIT: Duration = Duration::from_secs(5);
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Each replica checks this often that the Secrets are intact.
const VERIFY_INTERVAL: Duration = Duration::from_secs(45);
/// Limits a replica's writes for which no command waits. With thousands of VMs, some certificate is always being renewed.
const BACKGROUND_BYTES_PER_SECOND: usize = 16 << 10;
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(100);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Attempts in a row that may lose against another replica.
const CONFLICTS_MAX: u64 = 8;

/// Why store and copy differ.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyError {
    #[error("the Kubernetes API fails: {0}")]
    Api(String),
    #[error("the store fails: {}", .0.message())]
    Store(#[from] tonic::Status),
    #[error("another replica is writing the copy")]
    Conflict,
    #[error(
        "the records exceed {BYTES_MAX} bytes after compression; move manifests from `clustermesh apply` to Kubernetes"
    )]
    TooLarge,
    #[error(
        "the copy is damaged: {0}. Restore all Secrets {HEAD}* from one backup, or delete Secret {HEAD} to go on without the copy"
    )]
    Damaged(String),
    #[error(
        "the copy is newer than the store, and only a starting leader restores it; if this lasts, delete all server pods at once"
    )]
    Behind,
    #[error(
        "a later group of replicas has taken the copy over; if that group is gone and this store is to count, delete Secret {HEAD}"
    )]
    Superseded,
    #[error("internal error: {0}")]
    Task(#[from] tokio::task::JoinError),
}

/// The outcome of the last attempt.
#[derive(Debug, Default)]
struct Attempt {
    /// It included the changes up to this one.
    revision: i64,
    fault: Option<String>,
}

#[derive(Debug)]
struct Shared {
    store: Store,
    wanted: Notify,
    attempt: watch::Sender<Attempt>,
    of_vms: Mutex<Vec<Condition>>,
}

/// The handle; clones share it. Without `[store_copy]` it does nothing.
#[derive(Clone, Debug)]
pub struct StoreCopy(Option<Arc<Shared>>);

impl StoreCopy {
    /// Returns once the store is at least as new as the copy. Nothing else may use the store before.
    pub(crate) async fn start(
        current: &watch::Receiver<Arc<Config>>,
        secrets: Option<Secrets>,
        store: &Store,
        metrics: &ControllerMetrics,
        tasks: &mut TaskGroup,
    ) -> Self {
        let config = Arc::clone(&current.borrow());
        let (Some(secrets), Some(section), Some(cluster)) =
            (secrets, &config.store_copy, &config.cluster)
        else {
            return Self(None);
        };
        let writer = Writer {
            cluster: format!("{}-{}", cluster.name, cluster.id),
            store_id: store.cluster_id(),
            generation: Generation::of_file(&config.tls.cert)
                .map_or(0, |generation| generation.number),
        };
        let is_chosen = section.snapshot_generation == Some(writer.generation);
        let mut copier = Copier::new(store.clone(), &cluster.name, writer, secrets, is_chosen);
        let opening = Box::pin(async {
            let (mut backoff, mut last) = (
                Backoff::new(RETRY_PAUSE_MIN, LOOK_INTERVAL),
                LastFault::default(),
            );
            while let Err(error) = copier.open().await {
                if last.raise(&error) {
                    warn!(%error, secret = HEAD, "the server waits for the store's copy in Kubernetes");
                }
                sleep(backoff.pause()).await;
            }
        });
        AdminServer::during(config.listen_admin, "store-copy", opening).await;
        let shared = Arc::new(Shared {
            store: store.clone(),
            wanted: Notify::new(),
            attempt: watch::Sender::default(),
            of_vms: Mutex::default(),
        });
        tasks.spawn(
            "store-copy",
            keep(Arc::clone(&shared), copier, metrics.clone()),
        );
        tasks.spawn(
            "awaited-nodes",
            awaited::publish(store.clone(), metrics.clone()),
        );
        tasks.spawn(
            "vm-calls",
            calls::keep_calling(
                Arc::clone(&shared),
                current.clone(),
                cluster.name.clone(),
                metrics.clone(),
            ),
        );
        Self(Some(shared))
    }

    /// Waits until the copy has all that this replica has applied. Otherwise returns why it is pending.
    pub async fn flush(&self) -> Option<String> {
        let shared = self.0.as_ref()?;
        let (revision, mut attempts) = (shared.store.revision(), shared.attempt.subscribe());
        shared.wanted.notify_one();
        let waited = timeout(
            COMMAND_WAIT,
            attempts.wait_for(|attempt| attempt.revision >= revision),
        )
        .await;
        match waited {
            Ok(Ok(attempt)) => attempt.fault.clone(),
            _ => Some(format!("it was not written within {COMMAND_WAIT:?}")),
        }
    }

    /// Whether the answer to this call must pass [`Self::confirm`].
    #[must_use]
    pub fn is_command(path: &str, caller: &Caller) -> bool {
        path.strip_prefix("/clustermesh.v1.")
            .is_some_and(|method| COMMANDS.contains(&method))
            && !matches!(caller.role(), Role::Operator { name } if name.starts_with(CONTROLLER))
    }

    /// Delays a successful answer until the copy has its change, or adds a warning to its `headers`.
    pub async fn confirm(&self, headers: &mut HeaderMap) {
        // Only a refusal has its status in the headers.
        if !headers.contains_key("grpc-status")
            && let Some(fault) = self.flush().await
        {
            let text = format!(
                "the change is in force, but its copy in Secret {HEAD} is pending, so it would be lost with all replicas: {fault}"
            );
            if let Ok(value) =
                HeaderValue::try_from(text.replace(|letter: char| !letter.is_ascii_graphic(), " "))
            {
                headers.insert(WARNING_METADATA, value);
            }
        }
    }

    /// The conditions of the copy, as this replica knows them.
    #[must_use]
    pub fn conditions(&self, now_unix_ms: i64) -> Vec<Condition> {
        let Some(shared) = &self.0 else {
            return Vec::new();
        };
        let fault = shared.attempt.borrow().fault.clone();
        // A lost quorum has a condition of its own.
        let fault = fault.filter(|_| shared.store.check_leader().is_ok());
        let pending = fault.map(|fault| PENDING.raise(format!("secret {HEAD}"), fault));
        pending
            .into_iter()
            .chain(warning(&LiveReader(&shared.store), now_unix_ms))
            .chain(shared.of_vms.lock().clone())
            .collect()
    }
}

/// Never returns.
async fn keep(shared: Arc<Shared>, mut copier: Copier, metrics: ControllerMetrics) {
    let (mut backoff, mut verified) =
        (Backoff::new(LOOK_INTERVAL, RETRY_PAUSE_MAX), Instant::now());
    let mut pause = LOOK_INTERVAL;
    loop {
        let is_wanted = timeout(pause, shared.wanted.notified()).await.is_ok();
        let verifies = !is_wanted && verified.elapsed() >= VERIFY_INTERVAL;
        let has_failed = shared.attempt.borrow().fault.is_some();
        if verifies {
            verified = Instant::now();
        } else if !is_wanted && !has_failed && !shared.store.is_leader() {
            continue;
        }
        let revision = shared.store.revision();
        let fault = update(&mut copier, verifies)
            .await
            .err()
            .map(|error| error.to_string());
        pause = if fault.is_some() {
            metrics.count_failure("store-copy");
            backoff.pause()
        } else {
            backoff.reset();
            LOOK_INTERVAL.max(Duration::from_secs(
                (copier.bytes / BACKGROUND_BYTES_PER_SECOND) as u64,
            ))
        };
        metrics
            .store_copy_bytes
            .set(i64::try_from(copier.bytes).unwrap_or(i64::MAX));
        shared.attempt.send_replace(Attempt { revision, fault });
    }
}

async fn update(copier: &mut Copier, verifies: bool) -> Result<(), CopyError> {
    for conflicts in 1..=CONFLICTS_MAX {
        match copier.update(verifies).await {
            Err(CopyError::Conflict) => {
                sleep(Duration::from_millis(rand::random_range(
                    0..25_u64 << conflicts,
                )))
                .await
            }
            updated => return updated,
        }
    }
    Err(CopyError::Conflict)
}

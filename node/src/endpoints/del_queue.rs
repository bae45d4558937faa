//! DELs that came while no agent answered. Each is one file. The agent handles them at its start and then periodically.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clustermesh_node_core::endpoints::ipam::Attachment;
use clustermesh_node_core::endpoints::locations::queued_del_file;
use clustermesh_process::Drain;
use clustermesh_process::step::{Purpose, Step};
use tracing::{info, warn};

use super::Endpoints;
use crate::base::ticks;

static WORK: Step = Step::new(
    Purpose::Task,
    "queued CNI DELs fail, so interfaces of ended pods stay",
);

/// Limit of files that one round reads.
const QUEUED_MAX: usize = 100_000;
/// Interval of rounds. A DEL that was queued while the agent started waits at most this long.
const WORKED_OFF_EVERY: Duration = Duration::from_secs(15);

/// The directory of queued DELs.
pub struct DelQueue {
    dir: PathBuf,
    /// Held from reading a file until its DEL is done.
    at_work: tokio::sync::Mutex<()>,
}

impl DelQueue {
    /// Opens the queue in `dir`, which need not exist.
    pub fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            at_work: tokio::sync::Mutex::default(),
        }
    }

    /// Carries out every queued DEL. One that fails stays for the next round.
    pub async fn work_off(&self, endpoints: &Endpoints) {
        let (paths, mut fault) = match self.queued() {
            Ok(paths) => (paths, None),
            Err(error) => (Vec::new(), Some(format!("{}: {error}", self.dir.display()))),
        };
        for path in paths {
            let _at_work = self.at_work.lock().await;
            // An ADD may have removed the file meanwhile.
            let Some(attachment) = read(&path) else {
                continue;
            };
            let container = &attachment.container_id;
            match endpoints.del(&attachment).await {
                Ok(()) => {
                    info!(container, "carried out a queued CNI DEL");
                    if let Err(error) = fs::remove_file(&path) {
                        warn!(path = %path.display(), %error, "cannot remove a queued CNI DEL that is done; it will run again");
                    }
                }
                Err(error) => fault = Some(format!("container {container}: {error}")),
            }
        }
        WORK.set(fault);
    }

    fn queued(&self) -> std::io::Result<Vec<PathBuf>> {
        match fs::read_dir(&self.dir) {
            Ok(entries) => Ok(entries
                .flatten()
                .map(|entry| entry.path())
                .filter(|path| path.extension().is_some_and(|e| e == "json"))
                .take(QUEUED_MAX)
                .collect()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Removes a queued DEL before an ADD of the same attachment, so that it does not detach the new one.
    pub async fn drop_before_add(&self, attachment: &Attachment) {
        let _at_work = self.at_work.lock().await;
        let path = queued_del_file(&self.dir, attachment);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                warn!(path = %path.display(), %error, "cannot remove a queued CNI DEL before the new ADD; it may detach the new pod");
            }
            _ => {}
        }
    }
}

/// Handles queued DELs until the drain.
pub async fn run(queue: Arc<DelQueue>, endpoints: Arc<Endpoints>, drain: Drain) {
    let mut rounds = ticks::every(WORKED_OFF_EVERY);
    loop {
        tokio::select! {
            () = rounds.tick() => queue.work_off(&endpoints).await,
            () = drain.draining() => return,
        }
    }
}

fn read(path: &Path) -> Option<Attachment> {
    match fs::read(path).map(|bytes| serde_json::from_slice(&bytes)) {
        Ok(Ok(attachment)) => Some(attachment),
        Ok(Err(error)) => {
            warn!(path = %path.display(), %error, "removed a damaged file of a queued CNI DEL; the interface of its pod may stay");
            let _ = fs::remove_file(path);
            None
        }
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            warn!(path = %path.display(), %error, "cannot read a queued CNI DEL; retrying");
            None
        }
    }
}

//! The thread that writes the state files. Only those who ask for it wait for the disk.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fs, io};

use clustermesh_process::files::{sync_directory_of, write_durably};
use clustermesh_process::step::{Purpose, Step};

use crate::base::threads;

/// Limit of requests in the queue. Further callers wait.
const REQUESTS_MAX: usize = 64;
const RETRY_AFTER: Duration = Duration::from_secs(2);

type Contents = Box<dyn Fn() -> io::Result<Vec<u8>> + Send>;
/// The latest contents of the files for which nobody waits. So a slow disk makes no queue grow.
type Behind = BTreeMap<PathBuf, Contents>;

/// The thread first writes all that is [`Behind`], so no awaited file overtakes an earlier one.
enum Request {
    Wake,
    Flush(SyncSender<io::Result<()>>),
    Write(PathBuf, Vec<u8>, SyncSender<io::Result<()>>),
    Stop,
}

pub(super) struct Writer {
    requests: SyncSender<Request>,
    behind: Arc<Mutex<Behind>>,
    thread: Option<JoinHandle<()>>,
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Writer").finish_non_exhaustive()
    }
}

impl Writer {
    pub(super) fn start() -> io::Result<Self> {
        let (requests, queue) = sync_channel(REQUESTS_MAX);
        let behind: Arc<Mutex<Behind>> = Arc::default();
        let shared = Arc::clone(&behind);
        let thread = Some(threads::spawn("state-writer", move || {
            run(&queue, &shared)
        })?);
        Ok(Self {
            requests,
            behind,
            thread,
        })
    }

    pub(super) fn write(&self, path: PathBuf, bytes: Vec<u8>) -> io::Result<()> {
        self.ask(|done| Request::Write(path, bytes, done))
    }

    pub(super) fn write_behind(&self, path: PathBuf, contents: Contents) {
        self.behind
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(path, contents);
        // A full queue wakes the thread, too.
        let _ = self.requests.try_send(Request::Wake);
    }

    pub(super) fn flush(&self) {
        // The thread logs the failures.
        let _ = self.ask(Request::Flush);
    }

    fn ask(&self, request: impl FnOnce(SyncSender<io::Result<()>>) -> Request) -> io::Result<()> {
        let (done, outcome) = sync_channel(1);
        threads::blocking(|| {
            drop(self.requests.send(request(done)));
            outcome.recv().map_err(io::Error::other)?
        })
    }
}

impl Drop for Writer {
    /// The directory's lock must outlast the last write.
    fn drop(&mut self) {
        let _ = self.requests.send(Request::Stop);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn run(queue: &Receiver<Request>, behind: &Mutex<Behind>) {
    let mut unwritten = Behind::new();
    let step = Step::new(
        Purpose::Store,
        "cannot store a state file; a restart would use older contents",
    );
    loop {
        let request = queue.recv_timeout(if unwritten.is_empty() {
            Duration::MAX
        } else {
            RETRY_AFTER
        });

        unwritten.append(&mut behind.lock().unwrap_or_else(PoisonError::into_inner));
        unwritten.retain(|path, contents| {
            let Err(error) = contents().and_then(|bytes| replace(path, &bytes)) else {
                return false;
            };
            step.fail(format_args!("{}: {error}", path.display()));
            true
        });
        if unwritten.is_empty() {
            step.clear();
        }
        match request {
            Ok(Request::Wake) | Err(RecvTimeoutError::Timeout) => {}
            Ok(Request::Flush(done)) => drop(done.send(Ok(()))),
            Ok(Request::Write(path, bytes, done)) => drop(done.send(replace(&path, &bytes))),
            Ok(Request::Stop) | Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    // On a full disk, the agent can continue as long as nothing changes.
    if fs::read(path).is_ok_and(|held| held == bytes) {
        sync_directory_of(path)
    } else {
        write_durably(path, bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_nobody_waits_for_is_retried_with_the_latest_contents() {
        let dir = tempfile::tempdir().unwrap();
        let (writer, path) = (Writer::start().unwrap(), dir.path().join("missing/file"));
        for number in 0..200 {
            writer.write_behind(path.clone(), Box::new(move || Ok(vec![number])));
        }
        writer.flush();
        fs::create_dir(dir.path().join("missing")).unwrap();
        writer.flush();
        assert_eq!(fs::read(path).unwrap(), [199]);
    }
}

//! The files of upgrades. They lie in the state directory, because the agent's sandbox lets it write nowhere else.

use std::fs::{self, File, TryLockError};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clustermesh_client::enrolment::program;
use clustermesh_node_core::upgrade::{Programs, Trial};
use clustermesh_process::files::{PRIVATE, install};
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

pub use crate::base::program::INSTALLED;
use crate::base::program::own_file;

const WATCHDOG_START_MAX: Duration = Duration::from_secs(30);
const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// Each download has a directory here, named by its hash.
const DOWNLOADS: &str = "/var/lib/clustermesh/vm/upgrades/programs";
const DIRECTORY: &str = "/var/lib/clustermesh/vm/upgrades";
const STATE_FILE: &str = "/var/lib/clustermesh/vm/upgrades/state.json";
/// The watchdog holds its lock for as long as it lives, and writes to it once it watches.
const WATCHDOG_FILE: &str = "/var/lib/clustermesh/vm/upgrades/watchdog.lock";
/// Exists on a machine that has joined with a release that has upgrades.
const ALLOWED_FILE: &str = "/var/lib/clustermesh/vm/upgrades/allowed-by-default";

/// Whether this process runs the download of an upgrade.
#[must_use]
pub fn is_upgraded() -> bool {
    runs_from(DOWNLOADS)
}

/// Whether it runs that, or the download of a join command.
#[must_use]
pub fn is_downloaded() -> bool {
    is_upgraded() || (runs_from(INSTALLED) && !Path::new(INSTALLED).is_symlink())
}

/// The kernel names the own file without symbolic links, and `/usr/local` or `/var` may be one.
fn runs_from(path: &str) -> bool {
    let both = std::env::current_exe()
        .ok()
        .zip(fs::canonicalize(path).ok());
    both.is_some_and(|(own, path)| own.starts_with(path))
}

/// The file of a download. Its name chooses the program, and `leave` knows the process by it.
#[must_use]
pub fn path_of(sha256: &str) -> PathBuf {
    Path::new(DOWNLOADS).join(sha256).join("clustermesh-vm")
}

/// Notes that this machine takes upgrades unless its owner forbids them.
///
/// # Errors
/// The file cannot be written.
pub fn allow_by_default() -> anyhow::Result<()> {
    install(Path::new(ALLOWED_FILE), b"", PRIVATE).context(ALLOWED_FILE)
}

pub(super) fn is_allowed_by_default() -> bool {
    Path::new(ALLOWED_FILE).exists()
}

/// The stored state. It is empty, which means the installed program, if it is unreadable or that program was replaced.
#[must_use]
pub fn read() -> Programs {
    let installed = fs::metadata(INSTALLED).map(|file| (file.len(), file.mtime()));
    let stamp = installed.unwrap_or_default();
    let stored = serde_json::from_slice::<Programs>(&fs::read(STATE_FILE).unwrap_or_default());
    match stored {
        Ok(programs) if programs.stamp == stamp => programs,
        _ => Programs {
            stamp,
            ..Programs::default()
        },
    }
}

/// Changes the stored state durably, one process at a time.
///
/// # Errors
/// It cannot be written.
pub fn update<T>(change: impl FnOnce(&mut Programs) -> T) -> anyhow::Result<T> {
    let lock = File::open(DIRECTORY).context(DIRECTORY)?;
    lock.lock().context(DIRECTORY)?;
    let mut programs = read();
    let before = programs.clone();
    let result = change(&mut programs);
    if programs != before {
        let bytes = serde_json::to_vec(&programs)?;
        install(Path::new(STATE_FILE), &bytes, PRIVATE).context(STATE_FILE)?;
    }
    Ok(result)
}

/// The state, with the hash of the installed program.
pub(super) fn hashed() -> anyhow::Result<Programs> {
    if read().installed.is_empty() {
        let sha256 = File::open(INSTALLED).and_then(|file| program::sha256(&file));
        let sha256 = sha256.context(INSTALLED)?;
        fs::create_dir_all(DIRECTORY).context(DIRECTORY)?;
        update(|programs| programs.installed = sha256)?;
        prune();
    }
    Ok(read())
}

/// Removes the downloads that the state does not name. The next call repeats what has failed.
pub fn prune() {
    let Programs {
        upgraded, trial, ..
    } = read();
    let kept = [upgraded, trial.map(|trial| trial.sha256)];
    for entry in fs::read_dir(DOWNLOADS).into_iter().flatten().flatten() {
        if !kept.contains(&entry.file_name().into_string().ok()) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

/// Rolls an open trial back, so that its watchdog does not start an agent that the owner is ending.
pub fn cancel() {
    if read().trial.is_some() {
        let _ = update(|programs| programs.roll_back("the owner has ended the agent"));
    }
}

/// Whether a watchdog lives.
#[must_use]
pub fn is_watched() -> bool {
    let file = File::open(WATCHDOG_FILE);
    file.is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Stores a trial, and returns once its watchdog watches. After an error there is no trial.
pub(super) async fn begin(trial: Trial, config_file: &Path) -> anyhow::Result<()> {
    let lock = File::create(WATCHDOG_FILE).context(WATCHDOG_FILE)?;
    lock.try_lock()
        .context("the watchdog of the last upgrade still runs")?;
    block_in_place(|| update(|programs| (programs.trial, programs.failure) = (Some(trial), None)))?;
    let program = own_file();
    let started = start_watchdog(&program, config_file, lock).await;
    if started.is_err() {
        block_in_place(|| update(|programs| programs.trial = None))?;
    }
    started.with_context(|| format!("cannot start {} as the watchdog", program.display()))
}

async fn start_watchdog(program: &Path, config_file: &Path, lock: File) -> anyhow::Result<()> {
    // The shell ends at once, so the watchdog is no child of the agent that it judges. It inherits the lock as its output.
    block_in_place(|| {
        Command::new("sh")
            .args(["-c", "\"$@\" &", "sh"])
            .arg(program)
            .arg("--config")
            .arg(config_file)
            .arg("watch-upgrade")
            .stdin(Stdio::null())
            .stdout(lock)
            .process_group(0)
            .status()
    })?;
    let watches = async {
        while fs::metadata(WATCHDOG_FILE)?.len() == 0 {
            ensure!(is_watched(), "it has ended; the agent's log has the reason");
            sleep(LOOK_INTERVAL).await;
        }
        anyhow::Ok(())
    };
    timeout(WATCHDOG_START_MAX, watches)
        .await
        .context("it hangs")?
}

//! Checks each segment in a child process before the server opens it, for the reason at [`survey`].

use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{OnceLock, mpsc};
use std::time::Duration;

use clustermesh_history::{Fault, Summary, Survey, survey};

/// The hidden subcommand.
pub const COMMAND: &str = "survey-history";
/// A survey that takes more processor time is in sled's endless loop. A slow disk does not count.
const STUCK_TICKS: u64 = 300;
const TICKS_PER_MIB: u64 = 50;
const LOOKS_MAX: usize = 300;
const LOOK_INTERVAL: Duration = Duration::from_millis(200);

static CHOSEN: OnceLock<Survey> = OnceLock::new();

/// Declares that this program has [`COMMAND`]. Tests that embed a server do not.
pub fn use_child_processes() {
    CHOSEN.get_or_init(|| in_child);
}

pub(super) fn chosen() -> Survey {
    CHOSEN.get().copied().unwrap_or(survey)
}

fn in_child(segment: &Path) -> Result<Summary, Fault> {
    // This path also works after an upgrade has replaced the file. The name chooses the program in the image.
    let ended = Command::new("/proc/self/exe")
        .arg0("clustermesh-server")
        .arg(COMMAND)
        .arg(segment)
        .output();
    let ended =
        ended.map_err(|error| Fault::Unavailable(format!("cannot start its check: {error}")))?;
    serde_json::from_slice(&ended.stdout).unwrap_or_else(|_| {
        let reason = format!("its check has ended with {}", ended.status);
        Err(match ended.status.signal() {
            Some(libc::SIGABRT | libc::SIGSEGV) => Fault::Damaged(reason),
            _ => Fault::Unavailable(reason),
        })
    })
}

/// This process's processor time in user mode, in hundredths of a second: `utime` of proc(5).
fn used_ticks() -> Option<u64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    stat.rsplit(") ").next()?.split(' ').nth(11)?.parse().ok()
}

/// The child's side: prints the result.
pub fn run(segment: PathBuf) {
    let mib = std::fs::metadata(segment.join("db")).map_or(0, |found| found.len() >> 20);
    let (sender, result) = mpsc::channel();
    std::thread::spawn(move || sender.send(survey(&segment)));
    let limit = STUCK_TICKS + mib * TICKS_PER_MIB;
    let found = (0..LOOKS_MAX).find_map(|_| {
        let stuck = || {
            (used_ticks()? > limit)
                .then(|| Err(Fault::Damaged("sled does not reach its end".to_owned())))
        };
        result.recv_timeout(LOOK_INTERVAL).ok().or_else(stuck)
    });
    let found =
        found.unwrap_or_else(|| Err(Fault::Unavailable("its check has timed out".to_owned())));
    println!("{}", serde_json::json!(found));
}

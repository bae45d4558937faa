//! Clocks of single processes: they can be set wrong, or skip time, while the process runs.

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use tokio::process::Command;

use super::host::run;
use super::node::Node;
use super::replica::Replica;

/// Source of the library that is preloaded.
const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/clock/step.rs");

/// A wall clock of its own for a process.
#[derive(Debug)]
pub struct WallClock {
    library: PathBuf,
    step: PathBuf,
}

impl WallClock {
    /// Makes a clock that shows the machine's time. Its files are in `folder`.
    ///
    /// # Errors
    /// When `rustc` fails or a file cannot be written.
    pub async fn new(folder: &Path, name: &str) -> Result<Self> {
        let library = folder.join(format!("{name}-clock.so"));
        let mut rustc = Command::new(std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
        rustc
            .args(["--edition=2024", "--crate-type=cdylib", "-Cpanic=abort"])
            .args(["-Copt-level=1", "-o"])
            .arg(&library)
            .arg(SOURCE);
        run(&mut rustc).await?;
        let step = folder.join(format!("{name}-clock.step"));
        std::fs::write(&step, [0; 16]).with_context(|| step.display().to_string())?;
        Ok(Self { library, step })
    }

    /// Gives this clock to the replica from its next start on.
    pub fn give_to(&self, replica: &mut Replica) {
        self.give(|name, value| replica.set_variable(name, value));
    }

    /// Gives this clock to the node's agent and its WireGuard device.
    pub fn give_to_node(&self, node: &mut Node) {
        self.give(|name, value| node.set_variable(name, value));
    }

    /// Names the environment variables that give this clock to a process.
    pub fn give(&self, mut set_variable: impl FnMut(&str, &Path)) {
        set_variable("LD_PRELOAD", &self.library);
        set_variable("CLOCK_STEP_FILE", &self.step);
    }

    /// Sets how far the clock is ahead of the machine's; negative: behind.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn set_ahead_seconds(&self, seconds: i64) -> Result<()> {
        self.write(seconds, 0)
    }

    /// Sets how much time has been skipped in all. This also moves the monotonic clock, so it must never decrease.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn set_skipped_seconds(&self, seconds: u32) -> Result<()> {
        self.write(seconds.into(), 8)
    }

    fn write(&self, seconds: i64, offset: u64) -> Result<()> {
        // Written in place, because the process has the file mapped.
        let file = std::fs::File::options().write(true).open(&self.step)?;
        file.write_all_at(&seconds.to_ne_bytes(), offset)?;
        Ok(())
    }
}

/// How far the wall clock of a process is ahead by the time in its newest log line, seconds.
#[must_use]
pub fn ahead_by_log(log: &str) -> Option<i64> {
    // The log has times like 2026-01-31T12:34:56.789012Z. Hours and minutes are enough to see half an hour.
    let time = |text: &str| {
        let clock = text.split_once('T')?.1;
        let mut parts = clock.split([':', '.']);
        let mut next = || parts.next()?.parse::<i64>().ok();
        Some((next()? * 60 + next()?) * 60 + next()?)
    };
    let last = log.lines().rev().find_map(time)?;
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now = i64::try_from(now.ok()?.as_secs()).ok()? % 86_400;
    // Midnight may have passed in between.
    Some((last - now + 43_200).rem_euclid(86_400) - 43_200)
}

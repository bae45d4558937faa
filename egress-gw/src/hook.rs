//! Runs the operator's hook. Clouds send packets for an address only to the machine that it is assigned to.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use tokio::process::Command;

/// Time limit for the hook, because clouds may be slow.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The same request is not repeated sooner, because clouds have rate limits.
const REPEAT_AFTER: Duration = Duration::from_secs(5);
/// Characters of its standard error that are kept.
const STDERR_CHARS_MAX: usize = 200;

/// The hook, with its recent calls by address.
pub struct Hook<'a> {
    /// Empty = there is none.
    program: &'a Path,
    recent: BTreeMap<IpAddr, Call>,
}

struct Call {
    verb: &'static str,
    at: Instant,
    outcome: Result<(), String>,
}

impl<'a> Hook<'a> {
    pub const fn new(program: &'a Path) -> Self {
        let recent = BTreeMap::new();
        Self { program, recent }
    }

    /// Runs the hook, or returns the outcome of the same call if that is recent.
    pub async fn call(&mut self, verb: &'static str, ip: IpAddr) -> anyhow::Result<()> {
        if self.program.as_os_str().is_empty() {
            return Ok(());
        }
        self.recent
            .retain(|_, call| call.at.elapsed() < REPEAT_AFTER);
        if let Some(call) = self.recent.get(&ip).filter(|call| call.verb == verb) {
            return call.outcome.clone().map_err(anyhow::Error::msg);
        }
        let ran = run(self.program, verb, ip).await;
        let outcome = ran.as_ref().copied().map_err(|error| format!("{error:#}"));
        let at = Instant::now();
        self.recent.insert(ip, Call { verb, at, outcome });
        ran
    }
}

async fn run(hook: &Path, verb: &str, ip: IpAddr) -> anyhow::Result<()> {
    let mut command = Command::new(hook);
    command.arg(verb).arg(ip.to_string()).kill_on_drop(true);
    let run = tokio::time::timeout(TIMEOUT, command.output());
    let name = || format!("{} {verb} {ip}", hook.display());
    let output = run.await.with_context(name)?.with_context(name)?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let stderr: String = stderr.trim().chars().take(STDERR_CHARS_MAX).collect();
    ensure!(
        output.status.success(),
        "{}: {}: {stderr}",
        name(),
        output.status
    );
    Ok(())
}

//! The check that the owner of a machine outside Kubernetes defines. While its command fails, services do not use the
//! machine.

use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_node_core::records::PROTOCOL_TCP;
use clustermesh_process::Drain;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::{AddressReadiness, BehindProxy, Prober};
use crate::base::config::MachineCheck;

/// Number of failures in a row after which services stop using the machine. The first result counts at once.
const FAILURES_MIN: u32 = 2;
/// Limit of characters that are shown of a command's error output.
const COMPLAINT_CHARACTERS_MAX: usize = 200;
/// Bytes that are kept of a command's error output, from its end.
const COMPLAINT_BYTES_MAX: usize = 4 << 10;

/// Reasons why ports that pass their probes are not ready.
#[derive(Debug, Default)]
pub(super) struct Objection {
    /// It holds for all ports of this machine.
    reason: Option<Box<str>>,
    behind_hung_proxy: BehindProxy,
    /// True until the change has been reported.
    has_changed: bool,
}

impl Objection {
    /// Sets the reason. Returns whether that changes anything for services.
    fn set(&mut self, reason: Option<String>) -> bool {
        let changes = self.reason.is_some() != reason.is_some();
        self.reason = reason.map(Into::into);
        self.has_changed |= changes;
        changes
    }

    /// Returns whether that is a change.
    pub(super) fn set_behind_hung_proxy(&mut self, ports: BehindProxy) -> bool {
        let changes = self.behind_hung_proxy != ports;
        self.behind_hung_proxy = ports;
        self.has_changed |= changes;
        changes
    }

    /// Returns true once after a change.
    pub(super) const fn take_changed(&mut self) -> bool {
        std::mem::replace(&mut self.has_changed, false)
    }

    /// Marks the ports to which a reason applies.
    pub(super) fn apply(&self, mut known: Vec<AddressReadiness>) -> Vec<AddressReadiness> {
        for port in known.iter_mut().flat_map(|(_, ports)| ports) {
            let target = port.target;
            if port.is_ready
                && target.protocol == PROTOCOL_TCP
                && let Some(behind) = self.behind_hung_proxy.get(&target.address)
                && behind.as_ref().is_none_or(|of| of.contains(&target.port))
            {
                (port.is_ready, port.hangs) = (false, true);
                port.problem = "the node's proxy hangs".into();
            }
        }
        if let Some(reason) = &self.reason {
            for port in known.iter_mut().flat_map(|(_, ports)| ports) {
                port.is_ready = false;
                port.hangs = false;
                port.problem.clone_from(reason);
            }
        }
        known
    }
}

/// Decides when results of the command take effect. Pure.
#[derive(Debug, Default)]
struct Verdicts {
    has_any: bool,
    failures: u32,
}

impl Verdicts {
    /// Returns the effect of a result: a new reason, the end of one, or none.
    fn take(&mut self, result: Result<(), String>) -> Option<Option<String>> {
        let is_first = !std::mem::replace(&mut self.has_any, true);
        match result {
            Ok(()) => {
                self.failures = 0;
                Some(None)
            }
            Err(complaint) => {
                self.failures = self.failures.saturating_add(1);
                (is_first || self.failures >= FAILURES_MIN).then_some(Some(complaint))
            }
        }
    }
}

/// Runs the command repeatedly until the drain.
pub async fn run(prober: Arc<Prober>, check: MachineCheck, drain: Drain) {
    let mut verdicts = Verdicts::default();
    let interval = Duration::from_secs(check.interval_seconds.max(1).into());
    loop {
        if let Some(reason) = verdicts.take(execute(&check).await)
            && prober.objection().set(reason.clone())
        {
            prober.changed.notify_one();
            match reason {
                Some(reason) => warn!(
                    reason,
                    "this machine's own check fails; services leave it out"
                ),
                None => info!("this machine's own check passes; services use it again"),
            }
        }
        tokio::select! {
            () = sleep(interval) => {}
            () = drain.draining() => return,
        }
    }
}

async fn execute(check: &MachineCheck) -> Result<(), String> {
    let Some((program, arguments)) = check.command.split_first() else {
        return Ok(());
    };
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .process_group(0)
        .kill_on_drop(true);
    let seconds = check.timeout_seconds.max(1);
    let mut child = command
        .spawn()
        .map_err(|error| format!("cannot run {program}: {error}"))?;
    let group = child.id().and_then(|id| i32::try_from(id).ok());
    let stderr = child.stderr.take();
    let ended = async { tokio::try_join!(child.wait(), end_of(stderr)) };
    let (status, said) = match timeout(Duration::from_secs(seconds.into()), ended).await {
        Err(_) => {
            // Programs that a script has started would stay, and more of them after each run.
            if let Some(group) = group {
                let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
            }
            return Err(format!("{program} has not ended after {seconds} s"));
        }
        Ok(Err(error)) => return Err(format!("cannot run {program}: {error}")),
        Ok(Ok((status, _))) if status.success() => return Ok(()),
        Ok(Ok(ended)) => ended,
    };
    let said = String::from_utf8_lossy(&said);
    let last = said.lines().last().unwrap_or_default().chars();
    let last: String = last.take(COMPLAINT_CHARACTERS_MAX).collect();
    Err(format!("{program}: {status}: {last}"))
}

/// Reads all, and keeps the last [`COMPLAINT_BYTES_MAX`].
async fn end_of(source: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut kept = Vec::with_capacity(2 * COMPLAINT_BYTES_MAX);
    let Some(mut source) = source else {
        return Ok(kept);
    };
    while source.read_buf(&mut kept).await? > 0 {
        let surplus = kept.len().saturating_sub(COMPLAINT_BYTES_MAX);
        kept.drain(..surplus);
    }
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(script: &str, timeout_seconds: u32) -> MachineCheck {
        MachineCheck {
            command: ["sh", "-c", script].map(str::to_owned).into(),
            interval_seconds: 1,
            timeout_seconds,
        }
    }

    #[test]
    fn the_first_result_counts_at_once_and_later_failures_in_pairs() {
        let mut verdicts = Verdicts::default();
        let fails = || Err("no".to_owned());
        assert_eq!(verdicts.take(fails()), Some(Some("no".to_owned())));
        assert_eq!(verdicts.take(Ok(())), Some(None));
        assert_eq!(verdicts.take(fails()), None);
        assert_eq!(verdicts.take(Ok(())), Some(None));
        assert_eq!(verdicts.take(fails()), None);
        assert_eq!(verdicts.take(fails()), Some(Some("no".to_owned())));
    }

    #[tokio::test]
    async fn what_a_script_has_started_ends_with_it() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("pid");
        let script = format!("sleep 600 & echo $! > {}; wait", file.display());
        execute(&check(&script, 5)).await.unwrap_err();
        let pid = std::fs::read_to_string(file).unwrap();
        // Nobody may wait for a process whose parent has ended: it stays, without a command line.
        let line = format!("/proc/{}/cmdline", pid.trim());
        let runs = || std::fs::read(&line).is_ok_and(|line| !line.is_empty());
        let begun = std::time::Instant::now();
        while runs() {
            assert!(begun.elapsed() < Duration::from_secs(60), "{pid}");
            sleep(Duration::from_millis(10)).await;
        }
    }

    #[tokio::test]
    async fn of_a_command_that_says_much_the_end_is_kept() {
        let mut all = vec![b'x'; 10 * COMPLAINT_BYTES_MAX];
        all.extend(b"standby");
        let kept = end_of(Some(&all[..])).await.unwrap();
        assert_eq!(kept.len(), COMPLAINT_BYTES_MAX);
        assert!(kept.capacity() < 4 * COMPLAINT_BYTES_MAX && kept.ends_with(b"standby"));
    }

    #[tokio::test]
    async fn a_command_that_fails_hangs_or_is_missing_says_so() {
        assert_eq!(execute(&check("exit 0", 60)).await, Ok(()));
        let said = execute(&check("echo standby >&2; exit 3", 60)).await;
        let said = said.unwrap_err();
        assert!(said.contains("standby") && said.contains('3'), "{said}");
        let said = execute(&check("exec sleep 60", 1)).await.unwrap_err();
        assert!(said.contains("after 1 s"), "{said}");
        let missing = MachineCheck {
            command: vec!["/nowhere/check".to_owned()],
            ..check("", 60)
        };
        let said = execute(&missing).await.unwrap_err();
        assert!(said.contains("/nowhere/check"), "{said}");
    }
}

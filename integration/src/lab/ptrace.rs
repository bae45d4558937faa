//! Stops a single thread of a lab's process, as a debugger would. So programs need no switch for such tests.
#![expect(
    unsafe_code,
    reason = "nix has ptrace only behind a feature that the product does without"
)]

use std::sync::mpsc::{Sender, channel};

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

use super::process::Process;

/// A thread that does not run until this is dropped.
#[derive(Debug)]
pub struct StoppedThread {
    _tracer: Sender<()>,
}

impl Process {
    /// Stops the thread of that name. Returns `None` unless it was asleep, because it might hold a lock of the allocator.
    ///
    /// # Errors
    /// When there is no such thread, or it cannot be traced.
    pub fn stop_thread(&self, name: &str) -> Result<Option<StoppedThread>> {
        let mut threads = std::fs::read_dir(format!("/proc/{}/task", self.pid()))?.flatten();
        let thread = threads.find(|of| {
            std::fs::read_to_string(of.path().join("comm")).is_ok_and(|comm| comm.trim() == name)
        });
        let thread = thread.with_context(|| format!("no thread is named {name}"))?;
        let id: i32 = thread.file_name().to_string_lossy().parse()?;
        let ((_tracer, released), (report, outcome)) = (channel(), channel());
        // The kernel resumes the thread when its tracer ends.
        std::thread::spawn(move || {
            let _ = report.send(stop(id));
            let _ = released.recv();
        });
        outcome.recv()?.context("trace the thread")?;
        let call = std::fs::read_to_string(thread.path().join("syscall"))?;
        Ok(call
            .starts_with(&format!("{} ", libc::SYS_futex))
            .then_some(StoppedThread { _tracer }))
    }
}

fn stop(thread: i32) -> nix::Result<()> {
    for request in [libc::PTRACE_SEIZE, libc::PTRACE_INTERRUPT] {
        // SAFETY: neither request reads or writes memory.
        Errno::result(unsafe { libc::ptrace(request, thread, 0_usize, 0_usize) })?;
    }
    waitpid(Pid::from_raw(thread), Some(WaitPidFlag::__WALL)).map(drop)
}

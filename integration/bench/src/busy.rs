//! Processor time that other programs take during a benchmark. It is sampled, because they can end before the benchmark does.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

/// A sample takes some milliseconds, so samples are rare.
const PERIOD: Duration = Duration::from_secs(2);
/// The unit of the times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;
/// Others may use this share of all processors on a machine that counts as quiet.
const QUIET_SHARE_MAX: f64 = 0.25;
/// The flag of kernel threads. Much of their work is for the benchmark.
const PF_KTHREAD: u64 = 0x0020_0000;
const INIT: u64 = 1;

/// A thread that takes samples until this is dropped.
pub(crate) struct Watch {
    stop: Sender<()>,
    thread: JoinHandle<f64>,
}

impl Watch {
    pub(crate) fn start() -> Self {
        let (stop, stopped) = channel::<()>();
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let capacity = move |time: Duration| time.as_secs_f64() * processors as f64;
        let thread = std::thread::spawn(move || {
            let begun = Instant::now();
            let (mut then, mut before, mut used) = (begun, sample(), 0.0);
            loop {
                let is_last = stopped.recv_timeout(PERIOD) != Err(RecvTimeoutError::Timeout);
                let (now, ticks) = (Instant::now(), sample());
                // The sum jumps when a process with a long past enters or leaves it.
                let seconds = ticks.saturating_sub(before) as f64 / TICKS_PER_SECOND;
                used += seconds.min(capacity(now - then));
                if is_last {
                    return used / capacity(now - begun);
                }
                (then, before) = (now, ticks);
            }
        });
        Self { stop, thread }
    }

    /// The share of all processors that others have used, if it is too large for a quiet machine.
    pub(crate) fn finish(self) -> Result<Option<f64>> {
        drop(self.stop);
        let share = self.thread.join();
        let share = share.map_err(|_| anyhow!("a thread panicked"))?;
        Ok((share > QUIET_SHARE_MAX).then_some(share))
    }
}

struct Process {
    parent: u64,
    ticks: u64,
    /// The ticks of its children that have ended.
    reaped: u64,
    /// Its network namespace is not the benchmark's.
    is_in_lab: bool,
}

/// The ticks of other programs and of the hypervisor's other guests so far.
fn sample() -> u64 {
    let netns = |process: &Path| std::fs::read_link(process.join("ns/net")).ok();
    let own = netns(Path::new("/proc/self"));
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = entries.filter_map(|entry| {
        let pid: u64 = entry.file_name().to_str()?.parse().ok()?;
        let stat = std::fs::read_to_string(entry.path().join("stat")).ok()?;
        Some((pid, parse(&stat, netns(&entry.path()) != own)?))
    });
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let stolen = stat.split_whitespace().nth(8);
    let stolen = stolen.and_then(|ticks| ticks.parse::<u64>().ok());
    foreign_ticks(&processes.collect(), std::process::id().into()) + stolen.unwrap_or(0)
}

/// Reads `proc_pid_stat(5)`. Returns `None` for a kernel thread.
fn parse(stat: &str, is_in_lab: bool) -> Option<Process> {
    // The command before the fields may contain anything.
    let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
    let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    (field(9)? & PF_KTHREAD == 0).then_some(Process {
        parent: field(4)?,
        ticks: field(14)? + field(15)?,
        reaped: field(16)? + field(17)?,
        is_in_lab,
    })
}

/// A process that ends stays in this sum, as part of its parent. The exception is a parent that can adopt the benchmark's orphans.
fn foreign_ticks(processes: &BTreeMap<u64, Process>, own: u64) -> u64 {
    let line = |pid: u64| {
        let parent = |pid: &u64| processes.get(pid).map(|process| process.parent);
        BTreeSet::from_iter(std::iter::successors(Some(pid), parent).take(processes.len()))
    };
    let (ancestors, mut sum) = (line(own), 0);
    for (pid, process) in processes {
        if !process.is_in_lab && !line(*pid).contains(&own) {
            let adopts = *pid == INIT || ancestors.contains(pid);
            sum += process.ticks + if adopts { 0 } else { process.reaped };
        }
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stat(parent: u64, flags: u64, ticks: u64, reaped: u64) -> String {
        format!("7 (a) b) R {parent} 7 7 0 -1 {flags} 90 0 0 0 {ticks} 0 0 {reaped} 20")
    }

    #[test]
    fn ended_children_of_others_count_and_the_benchmarks_processes_do_not() {
        // Process 3 is the benchmark, 5 a server that it has started, 6 an orphan of its lab, and 7 a build.
        let processes = [
            (1, 0, 1, 9_000),
            (2, 1, 2, 9_000),
            (3, 2, 9_000, 9_000),
            (4, 3, 9_000, 9_000),
            (5, 4, 9_000, 9_000),
            (6, 1, 9_000, 9_000),
            (7, 2, 40, 500),
        ];
        let processes = processes.map(|(pid, parent, ticks, reaped)| {
            let process = parse(&stat(parent, 0, ticks, reaped), pid == 6);
            (pid, process.unwrap())
        });
        assert_eq!(foreign_ticks(&BTreeMap::from(processes), 3), 543);
        assert!(parse(&stat(2, PF_KTHREAD, 1, 1), false).is_none());
    }
}

//! CPU time and memory of processes: figures that other work on the machine hardly moves.

use std::time::Duration;

use anyhow::{Context, Result};
use nix::sched::{CpuSet, sched_setaffinity};
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;

/// The CPUs of the two ends of measured traffic.
pub(super) const CLIENT_CPU: usize = 0;
pub(super) const SERVER_CPU: usize = 1;

/// Keeps the calling thread on one CPU.
pub(super) fn pin(cpu: usize) -> Result<()> {
    let mut set = CpuSet::new();
    set.set(cpu)?;
    sched_setaffinity(Pid::from_raw(0), &set).with_context(|| format!("CPU {cpu}"))
}

/// CPU time of all threads of a process so far, to the nanosecond.
///
/// # Errors
/// When the process is gone.
pub(super) fn time(process: Pid) -> Result<Duration> {
    let time = clock_getcpuclockid(process).and_then(|clock| clock.now());
    Ok(time.with_context(|| format!("process {process}"))?.into())
}

/// CPU time of the whole machine so far. Packets are handled in softirqs, which belong to no process.
///
/// # Errors
/// When `/proc/stat` cannot be read.
pub(super) fn of_machine() -> Result<Duration> {
    let stat = std::fs::read_to_string("/proc/stat").context("/proc/stat")?;
    busy(&stat).context("/proc/stat has an unknown format")
}

/// The first line of `/proc/stat` counts in hundredths of a second (proc_stat(5)).
fn busy(stat: &str) -> Option<Duration> {
    let words = stat.split_whitespace().skip(1);
    let ticks: Vec<u64> = words.map_while(|word| word.parse().ok()).collect();
    let [user, nice, system, _idle, _iowait, irq, softirq] = ticks.first_chunk()?;
    Some(Duration::from_millis(
        (user + nice + system + irq + softirq) * 10,
    ))
}

/// Resident memory of a process, MiB.
///
/// # Errors
/// When the process is gone.
pub(super) fn resident_mib(process: Pid) -> Result<f64> {
    status_mib(process, "VmRSS:")
}

/// A line of the process's status.
pub(super) fn status_mib(process: Pid, name: &str) -> Result<f64> {
    let path = format!("/proc/{process}/status");
    let status = std::fs::read_to_string(&path).with_context(|| path.clone())?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .with_context(|| format!("no {name} in {path}"))?;
    let kib = line.trim().trim_end_matches("kB").trim();
    let kib: u32 = kib.parse().with_context(|| line.to_owned())?;
    Ok(f64::from(kib) / 1024.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_and_stolen_time_are_not_the_machines_work() {
        let stat = "cpu  1 2 4 1000 2000 8 16 4000 0 0\ncpu0 1 2\n";
        assert_eq!(busy(stat), Some(Duration::from_millis(310)));
        assert_eq!(busy("cpu  1 2\ncpu0 1 2 3 4 5 6"), None);
    }

    #[test]
    fn a_process_that_works_uses_its_cpu() {
        let (before, begun) = (time(Pid::this()).unwrap(), std::time::Instant::now());
        while time(Pid::this()).unwrap() < before + Duration::from_millis(5) {
            assert!(begun.elapsed().as_secs() < 60, "its time stands still");
        }
    }
}

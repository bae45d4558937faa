//! Processor time that is not the lab's. A promised time that was missed beside much of it says nothing of the product.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Instant;

/// Unit of the times in /proc (`USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;
/// Others may use this share of all processors on a machine that counts as quiet.
const QUIET_SHARE_MAX: f64 = 0.25;
/// Stands for the hypervisor's other guests among process ids.
const STOLEN: u32 = 0;
/// Flag of kernel threads in `/proc/PID/stat`. Much of their work is for the lab.
const PF_KTHREAD: u64 = 0x0020_0000;

/// The times of everybody else at one moment.
pub struct ForeignLoad {
    begun: Instant,
    ticks: BTreeMap<u32, u64>,
}

impl ForeignLoad {
    /// Notes the present times.
    pub fn start() -> Self {
        Self {
            begun: Instant::now(),
            ticks: foreign_ticks(),
        }
    }

    /// The share of all processors that others have used since the start, if it is too large for a quiet machine.
    pub fn disturbance(&self) -> Option<f64> {
        let used = used_since(&self.ticks, &foreign_ticks());
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let available = self.begun.elapsed().as_secs_f64() * processors as f64;
        let share = used as f64 / TICKS_PER_SECOND / available;
        (share > QUIET_SHARE_MAX).then_some(share)
    }
}

fn used_since(before: &BTreeMap<u32, u64>, now: &BTreeMap<u32, u64>) -> u64 {
    let earlier = |pid| before.get(pid).copied().unwrap_or(0);
    let used = now
        .iter()
        .map(|(pid, ticks)| ticks.saturating_sub(earlier(pid)));
    used.sum()
}

/// Ticks of the other processes in this network namespace. Those of the lab have namespaces of their own.
fn foreign_ticks() -> BTreeMap<u32, u64> {
    let netns = |process: &Path| std::fs::read_link(process.join("ns/net")).ok();
    let own = netns(Path::new("/proc/self"));
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let others = processes.filter_map(|entry| {
        let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
        if pid == std::process::id() || netns(&entry.path()) != own {
            return None;
        }
        let stat = std::fs::read_to_string(entry.path().join("stat")).ok()?;
        Some((pid, user_process_ticks(&stat)?))
    });
    others
        .chain(stolen_ticks().map(|ticks| (STOLEN, ticks)))
        .collect()
}

/// `utime` and `stime` of proc_pid_stat(5); `None` for a kernel thread.
fn user_process_ticks(stat: &str) -> Option<u64> {
    // The command before it may contain anything.
    let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
    let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    (field(9)? & PF_KTHREAD == 0).then_some(field(14)? + field(15)?)
}

fn stolen_ticks() -> Option<u64> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    stat.split_whitespace().nth(8)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_threads_do_not_count_and_a_command_may_contain_brackets() {
        let stat = |flags: u64| format!("7 (a) b) R 1 7 7 0 -1 {flags} 90 0 0 0 30 12 500 500 20");
        assert_eq!(user_process_ticks(&stat(0x0040_0100)), Some(42));
        assert_eq!(user_process_ticks(&stat(0x0020_8040)), None);
    }

    #[test]
    fn a_new_process_counts_in_full_and_an_old_one_by_its_increase() {
        let before = BTreeMap::from([(1, 100), (2, 50)]);
        assert_eq!(used_since(&before, &BTreeMap::from([(1, 130), (3, 7)])), 37);
    }
}

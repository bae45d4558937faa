//! The cost of a host's daemons: processor time and memory of all their processes, and their eBPF maps.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clustermesh_integration::compare::Series;
use clustermesh_integration::lab::host::netns_path;
use nix::unistd::Pid;

use crate::cpu;

/// Hosts are idle after this time without traffic. A node stays in use for 90 s, and is probed meanwhile.
pub(crate) const IDLE_AFTER: Duration = Duration::from_secs(120);
/// The slowest periodic work of an idle daemon comes once a minute.
pub(crate) const WATCHED: Duration = Duration::from_secs(60);

/// The processes of one host.
#[derive(Debug)]
pub(crate) struct Daemons(Vec<Pid>);

impl Daemons {
    pub(crate) fn one(process: Pid) -> Self {
        Self(vec![process])
    }

    /// All processes of the product in a network namespace.
    pub(crate) fn in_netns(netns: &str) -> Result<Self> {
        let wanted = std::fs::metadata(netns_path(netns))?.ino();
        let is_ours = |pid: &Pid| {
            let program = std::fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
            let name = program.file_name().unwrap_or_default().to_string_lossy();
            name.starts_with("clustermesh-")
                && !name.starts_with("clustermesh-lab")
                && std::fs::metadata(format!("/proc/{pid}/ns/net"))
                    .is_ok_and(|found| found.ino() == wanted)
        };
        let all = std::fs::read_dir("/proc")?.flatten();
        let all = all.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let found = Vec::from_iter(all.map(Pid::from_raw).filter(is_ours));
        ensure!(!found.is_empty(), "no daemon runs in {netns}");
        Ok(Self(found))
    }

    /// Their processor time so far, with that of the commands that they have run.
    fn time(&self) -> Result<Duration> {
        let times = self.0.iter().map(|pid| -> Result<Duration> {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
            Ok(cpu::time(*pid)? + children_time(&stat).context("unknown format of stat")?)
        });
        times.sum()
    }

    /// Their proportional set size, or the part of it in that `line` of `smaps_rollup`, MiB. A page that several processes map counts once.
    pub(crate) fn pss_mib(&self, line: &str) -> Result<f64> {
        let sizes = self.0.iter().map(|pid| -> Result<f64> {
            let rollup = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
            Ok(f64::from(field(&rollup, line).context("no Pss in smaps_rollup")?) / 1024.0)
        });
        sizes.sum()
    }

    /// The kernel's memory for all eBPF maps that they have open, MiB.
    pub(crate) fn maps_mib(&self) -> Result<f64> {
        let mut bytes_by_id = BTreeMap::new();
        for pid in &self.0 {
            for entry in std::fs::read_dir(format!("/proc/{pid}/fdinfo"))? {
                // The descriptor may have been closed since.
                let info = std::fs::read_to_string(entry?.path()).unwrap_or_default();
                bytes_by_id.extend(field(&info, "map_id:").zip(field(&info, "memlock:")));
            }
        }
        let bytes: f64 = bytes_by_id.into_values().map(f64::from).sum();
        Ok(bytes / f64::from(1 << 20))
    }
}

/// Watches the hosts for [`WATCHED`]. Returns each one's processor time, in % of a core.
pub(crate) async fn busy_percent(hosts: &[Daemons]) -> Result<Series> {
    let times = || -> Result<Vec<Duration>> { hosts.iter().map(Daemons::time).collect() };
    let (begun, before) = (Instant::now(), times()?);
    tokio::time::sleep(WATCHED).await;
    let (watched, after) = (begun.elapsed().as_secs_f64(), times()?);
    let busy = before.iter().zip(&after).map(|(before, after)| {
        let worked = after.saturating_sub(*before).as_secs_f64();
        worked / watched * 100.0
    });
    Ok(busy.collect())
}

fn field(text: &str, name: &str) -> Option<u32> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

/// `cutime` and `cstime` are fields 16 and 17, in hundredths of a second (proc_pid_stat(5)).
fn children_time(stat: &str) -> Option<Duration> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(13);
    let mut ticks = || fields.next()?.parse::<u64>().ok();
    Some(Duration::from_millis((ticks()? + ticks()?) * 10))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_children_follows_the_own_time() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 9 9 0 0 100 200 3 4 20 0 1";
        assert_eq!(children_time(stat), Some(Duration::from_millis(70)));
    }
}

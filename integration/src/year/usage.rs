//! Whether memory, descriptors and disk level off.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::unistd::Pid;

/// Fewer samples show only how a process warms up.
const SAMPLES_MIN: usize = 30;

/// Something that a daemon can use up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// Anonymous resident memory.
    MemoryKib,
    /// Open files and sockets.
    Descriptors,
    /// Blocks of the state directory.
    DiskKib,
}

impl Resource {
    /// Growth from one third of the samples to the next that counts as level.
    const fn tolerance(self) -> u64 {
        match self {
            Self::MemoryKib | Self::DiskKib => 2_048,
            Self::Descriptors => 8,
        }
    }
}

/// Samples by daemon and resource.
#[derive(Debug, Default)]
pub struct Usage(BTreeMap<(String, Resource), Vec<(Pid, u64)>>);

impl Usage {
    /// Measures a daemon. Returns `None` if it has ended.
    pub fn sample(&mut self, name: &str, pid: Pid, state: &Path) -> Option<()> {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let memory = status.split_once("RssAnon:")?.1.split_whitespace().next()?;
        let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count();
        for (resource, value) in [
            (Resource::MemoryKib, memory.parse().ok()?),
            (Resource::Descriptors, descriptors as u64),
            (Resource::DiskKib, disk_kib(state)),
        ] {
            self.0
                .entry((name.to_owned(), resource))
                .or_default()
                .push((pid, value));
        }
        Some(())
    }

    /// Describes each resource that keeps growing: over the whole run, or between two restarts.
    pub fn growing(&self) -> impl Iterator<Item = (Resource, String)> {
        self.0.iter().filter_map(|((name, resource), samples)| {
            let medians = growth(samples, resource.tolerance())?;
            Some((*resource, format!("{name}: {medians:?}")))
        })
    }

    /// One line for each daemon, with the medians of the run's thirds.
    pub fn table(&self) -> String {
        let mut lines = BTreeMap::<&str, String>::new();
        for ((name, resource), samples) in &self.0 {
            if let Some(medians) = thirds(samples) {
                *lines.entry(name).or_default() += &format!("  {resource:?} {medians:6?}");
            }
        }
        lines
            .iter()
            .map(|(name, line)| format!("{name:4}{line}\n"))
            .collect()
    }
}

fn disk_kib(path: &Path) -> u64 {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let own = path.metadata().map_or(0, |found| found.blocks() / 2);
    own + entries.map(|entry| disk_kib(&entry.path())).sum::<u64>()
}

fn thirds(samples: &[(Pid, u64)]) -> Option<[u64; 3]> {
    let length = samples.len() / 3;
    let median = |third: usize| {
        let mut part = samples[third * length..][..length].to_vec();
        part.sort_unstable_by_key(|(_, value)| *value);
        part[length / 2].1
    };
    (samples.len() >= SAMPLES_MIN).then(|| [0, 1, 2].map(median))
}

fn growth(samples: &[(Pid, u64)], tolerance: u64) -> Option<[u64; 3]> {
    let lives = samples.chunk_by(|one, next| one.0 == next.0);
    let mut medians = lives.chain([samples]).filter_map(thirds);
    medians.find(|medians| medians.windows(2).all(|two| two[1] > two[0] + tolerance))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grows(life: u8, value: impl Fn(u64) -> u64) -> bool {
        let sample = |step: u8| (Pid::from_raw((step / life).into()), value(step.into()));
        growth(&(0..180).map(sample).collect::<Vec<_>>(), 10).is_some()
    }

    #[test]
    fn a_leak_is_found_whether_or_not_restarts_free_it() {
        assert!(grows(10, |step| step));
        assert!(grows(60, |step| step % 60));
    }

    #[test]
    fn files_that_stay_open_are_found() {
        let (folder, mut usage, mut files) =
            (tempfile::tempdir().unwrap(), Usage::default(), Vec::new());
        for _ in 0..SAMPLES_MIN {
            files.extend((0..10).map(|_| tempfile::tempfile().unwrap()));
            usage.sample("test", Pid::this(), folder.path()).unwrap();
        }
        assert!(
            usage
                .growing()
                .any(|(resource, _)| resource == Resource::Descriptors)
        );
    }

    #[test]
    fn warming_up_compaction_and_one_step_are_level() {
        assert!(!grows(180, |step| step.min(70) * 100));
        assert!(!grows(180, |step| step % 20 * 100));
        assert!(!grows(180, |step| step / 130 * 1_000));
    }
}

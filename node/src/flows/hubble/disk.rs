//! The history on disk, so that flows outlive the agent. Each part of it is one file. The newest file is written again
//! as it grows.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clustermesh_observer::{History, PACKED_BYTES_MAX, Packed, Unsaved};
use clustermesh_process::files::{PRIVATE, temporary_of, write_unsynced};
use clustermesh_process::step::{Purpose, Step};
use tokio::task::JoinHandle;
use tracing::{info, warn};

use super::observer::Observer;

/// Interval of writes. If the agent is killed, this much is lost. An orderly end writes everything.
const WRITTEN_EVERY: Duration = Duration::from_secs(5);
/// Flows name pods and addresses, so only root may read them.
const FOLDER_MODE: u32 = 0o700;

/// State of the files on disk.
#[derive(Debug)]
pub(super) struct Disk {
    folder: PathBuf,
    /// Numbers of the parts that have a file.
    files: BTreeSet<u64>,
    /// Parts before this number no longer change.
    done: u64,
    /// Number of the flow after the last one that was written.
    written: u64,
}

impl Disk {
    /// Reads the latest flows of earlier runs. Unreadable files are logged and left out.
    pub(super) fn open(folder: PathBuf, flows_max: usize) -> (Self, History) {
        let mut disk = Self {
            folder,
            files: BTreeSet::new(),
            done: 0,
            written: 0,
        };
        let parts = disk.read_all(flows_max).unwrap_or_else(|error| {
            warn!(%error, folder = %disk.folder.display(), "flows of earlier runs cannot be read; going on without them");
            Vec::new()
        });
        let history = History::restored(flows_max, parts);
        (disk.done, disk.written) = (history.next(), history.next());
        if history.kept() > 0 {
            info!(flows = history.kept(), "flows of earlier runs are known");
        }
        (disk, history)
    }

    fn read_all(&mut self, flows_max: usize) -> io::Result<Vec<Packed>> {
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(FOLDER_MODE);
        builder.create(&self.folder)?;
        for entry in fs::read_dir(&self.folder)? {
            let path = entry?.path();
            // Files of others stay, also those with a number for a name.
            match path
                .file_stem()
                .and_then(|stem| stem.to_str()?.parse().ok())
            {
                Some(number) if path == self.path(number) => _ = self.files.insert(number),
                Some(number) if path == temporary_of(&self.path(number)) => {
                    _ = fs::remove_file(path)
                }
                _ => {}
            }
        }
        let (mut parts, mut flows) = (Vec::new(), 0);
        for number in self.files.clone().into_iter().rev() {
            let path = self.path(number);
            if flows < flows_max {
                match read(&path, number) {
                    Ok(part) => {
                        flows += part.flows();
                        parts.push(part);
                        continue;
                    }
                    Err(error) => {
                        warn!(%error, path = %path.display(), "flows cannot be read; going on without them");
                    }
                }
            }
            self.files.remove(&number);
            if let Err(error) = fs::remove_file(&path) {
                warn!(%error, path = %path.display(), "flows that are not kept stay on disk; remove them by hand");
            }
        }
        parts.reverse();
        Ok(parts)
    }

    fn path(&self, number: u64) -> PathBuf {
        self.folder.join(file_name(number))
    }

    /// Writes new flows until the recorder has ended, and then the rest.
    pub(super) async fn follow(mut self, observer: Arc<Observer>, mut recorded: JoinHandle<()>) {
        let step = Step::new(
            Purpose::Store,
            "flows are not kept on disk and will be gone after a restart",
        );
        loop {
            let is_last = tokio::select! {
                _ = &mut recorded => true,
                () = tokio::time::sleep(WRITTEN_EVERY) => false,
            };
            let unsaved = {
                let history = observer.history();
                (history.next() != self.written).then(|| history.unsaved(self.done))
            };
            if let Some(unsaved) = unsaved {
                match tokio::task::block_in_place(|| self.write(unsaved)) {
                    Ok(()) => step.clear(),
                    Err(error) => step.fail(format_args!("{}: {error}", self.folder.display())),
                }
            }
            if is_last {
                return;
            }
        }
    }

    fn write(&mut self, unsaved: Unsaved) -> io::Result<()> {
        // The oldest go first: the disk may be full.
        while let Some(oldest) = self.files.first().copied()
            && oldest < unsaved.oldest
        {
            match fs::remove_file(self.path(oldest)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            self.files.remove(&oldest);
        }
        for part in &unsaved.packed {
            self.write_part(part)?;
            self.done = part.end();
        }
        let (first, open) = unsaved.open;
        if !open.is_empty() {
            self.write_part(&Packed::new(first, &open))?;
        }
        self.written = first + open.len() as u64;
        Ok(())
    }

    fn write_part(&mut self, part: &Packed) -> io::Result<()> {
        // After a power failure, the checksum shows missing data.
        write_unsynced(&self.path(part.first()), part.bytes(), PRIVATE)?;
        self.files.insert(part.first());
        Ok(())
    }
}

/// Names are in the order of the flows.
fn file_name(number: u64) -> String {
    format!("{number:020}")
}

fn read(path: &Path, number: u64) -> io::Result<Packed> {
    let invalid = |text: String| io::Error::new(io::ErrorKind::InvalidData, text);
    let size = fs::metadata(path)?.len();
    if size > PACKED_BYTES_MAX as u64 {
        return Err(invalid(format!("it has {size} bytes")));
    }
    let part = Packed::read(fs::read(path)?).map_err(|error| invalid(error.to_string()))?;
    if part.first() != number {
        return Err(invalid(format!("it begins with flow {}", part.first())));
    }
    Ok(part)
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf::abi::{FlowRecord, HOOK_FROM_POD, VERDICT_FORWARDED, v4_mapped};
    use clustermesh_observer::{End, FLOWS_PACKED_MAX, Seen};

    use super::*;

    fn seen(time_unix_ns: u64) -> Seen {
        Seen {
            l7: None,
            time_unix_ns,
            lost_before: 0,
            record: FlowRecord {
                time_ns: 0,
                source: v4_mapped([10, 1, 0, 4]),
                destination: v4_mapped([10, 1, 0, 5]),
                source_identity: 65_538,
                path_or_reason: 0,
                flags_or_type: 2,
                lost_before: 0,
                length_bytes: 60,
                source_port_be: [1, 2],
                destination_port_be: [3, 4],
                protocol: 6,
                hook: HOOK_FROM_POD,
                verdict: VERDICT_FORWARDED,
                policy_direction: 0,
                destination_identity: 65_539,
            },
            source: End::default(),
            destination: End::default(),
            is_reply: None,
        }
    }

    fn times(history: &History) -> Vec<u64> {
        let (mut times, mut from) = (Vec::new(), history.oldest());
        while from < history.next() {
            let part = history.piece(from).unpack();
            times.extend(part.flows.iter().map(|seen| seen.time_unix_ns));
            from = part.next;
        }
        times
    }

    #[test]
    fn flows_outlive_the_agent_and_old_ones_make_room() {
        const KEPT: u64 = 3 * FLOWS_PACKED_MAX as u64;
        const LAST: u64 = 10 * FLOWS_PACKED_MAX as u64 + 7;
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("flows");
        let open = || Disk::open(path.clone(), usize::try_from(KEPT).unwrap());
        let (mut disk, mut history) = open();
        for time in 0..LAST {
            history.push(seen(time));
            // Not every part is written here, because some are written only when they are full.
            if time % 700 == 0 {
                disk.write(history.unsaved(disk.done)).unwrap();
            }
        }
        disk.write(history.unsaved(disk.done)).unwrap();
        assert!(disk.files.len() <= 5, "{:?}", disk.files);
        let (mut disk, mut history) = open();
        assert_eq!(times(&history), Vec::from_iter(LAST - KEPT..LAST));
        history.push(seen(LAST));
        disk.write(history.unsaved(disk.done)).unwrap();
        let (disk, history) = open();
        assert_eq!(times(&history), Vec::from_iter(LAST + 1 - KEPT..=LAST));

        // A power failure may leave an empty file.
        let newest = disk.files.last().copied().unwrap();
        fs::write(disk.path(newest), "").unwrap();
        // Others may have put something there.
        fs::write(path.join("7"), "").unwrap();
        fs::create_dir(disk.path(newest + 1)).unwrap();
        let (_, history) = open();
        assert_eq!(times(&history).last(), Some(&(LAST - 1)));
        assert!(path.join("7").exists());
    }
}

//! Writes flows or process events as lines of JSON to a file, for log collectors. A full file is renamed with a number.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::hubble_json;
use clustermesh_process::step::{Purpose, Step};
use tokio::sync::mpsc;
use tracing::info;

use super::observer::Observer;
use super::otlp::Flows;
use crate::flows::config::Hubble;

/// Limit of lines that wait for the disk. Further flows wait in the history.
const LINES_WAITING_MAX: usize = 1_024;
/// Pause after an error, before the file is opened again.
pub(super) const RETRY_AFTER: Duration = Duration::from_secs(10);
/// Flows name pods and addresses, so only root may read them.
const FILE_MODE: u32 = 0o600;
/// Longest line that is looked for at the end of a file, bytes.
const LINE_BYTES_MAX: u64 = 1 << 16;

/// The file to which flows are written.
#[derive(Clone, Debug)]
pub(crate) struct Export {
    pub(crate) path: PathBuf,
    pub(crate) bytes_max: u64,
    /// Number of rotated files that are kept.
    pub(crate) files_max: u32,
}

impl Export {
    /// Returns the export to this file; `None` if the path is empty.
    pub(super) fn to(path: &Path, config: &Hubble) -> Option<Self> {
        (!path.as_os_str().is_empty()).then(|| Self {
            path: path.to_owned(),
            bytes_max: u64::from(config.export_mb) * 1_000_000,
            files_max: config.export_files,
        })
    }

    /// Writes flows until the drain.
    pub(super) async fn export_flows(self, observer: Arc<Observer>) -> io::Result<()> {
        let (sender, flows) = mpsc::channel(LINES_WAITING_MAX);
        tokio::select! {
            followed = observer.follow(&sender) => followed,
            written = self.write_all(flows) => written,
            () = observer.drain.draining() => Ok(()),
        }
    }

    /// Writes a line for each flow, until the queue is closed. While the disk refuses, flows wait in the history.
    async fn write_all(&self, mut queue: Flows) -> io::Result<()> {
        // A full disk lets the file open, and an idle node writes nothing. So each fault needs its own end.
        let steps = Arc::new(
            ["cannot open the file for flows", "flows are not written"]
                .map(|failure| Step::new(Purpose::Export, failure)),
        );
        loop {
            let (export, steps) = (self.clone(), Arc::clone(&steps));
            // Disks may be slow, so a separate thread writes.
            let writer =
                tokio::task::spawn_blocking(move || (export.write(&mut queue, &steps), queue));
            let (Err(_), rest) = writer.await? else {
                return Ok(());
            };
            queue = rest;
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    fn write(&self, queue: &mut Flows, [opening, writing]: &[Step; 2]) -> io::Result<()> {
        let path = self.path.display();
        let lines =
            Lines::open(self).inspect_err(|error| opening.fail(format_args!("{path}: {error}")))?;
        opening.clear();
        info!(%path, "flows are written");
        Self::append(lines, queue, writing)
            .inspect_err(|error| writing.fail(format_args!("{path}: {error}")))
    }

    fn append(mut lines: Lines<'_>, queue: &mut Flows, step: &Step) -> io::Result<()> {
        while let Some(message) = queue.blocking_recv() {
            if let Ok(flow) = message {
                lines.add(&hubble_json::response(&flow).to_string())?;
            }
            // Readers see each line at once, but many lines together are one write.
            if queue.is_empty() {
                lines.file.flush()?;
                step.clear();
            }
        }
        lines.file.flush()
    }

    /// Returns `PATH.NUMBER`.
    fn aside(&self, number: u32) -> PathBuf {
        let mut name: OsString = self.path.clone().into_os_string();
        name.push(format!(".{number}"));
        name.into()
    }

    /// Rotates the files: every file gets the next number, and the last one is deleted.
    fn put_aside(&self) -> io::Result<()> {
        let is_gone = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
        let ignore_gone = |moved: io::Result<()>| match moved {
            Err(error) if !is_gone(&error) => Err(error),
            _ => Ok(()),
        };
        if self.files_max == 0 {
            return ignore_gone(std::fs::remove_file(&self.path));
        }
        for number in (1..self.files_max).rev() {
            ignore_gone(std::fs::rename(self.aside(number), self.aside(number + 1)))?;
        }
        ignore_gone(std::fs::rename(&self.path, self.aside(1)))
    }
}

/// The open file.
pub(crate) struct Lines<'a> {
    export: &'a Export,
    file: BufWriter<File>,
    bytes: u64,
}

impl<'a> Lines<'a> {
    pub(crate) fn open(export: &'a Export) -> io::Result<Self> {
        let file = open(&export.path)?;
        let length = file.metadata()?.len();
        let bytes = whole_lines(&export.path, length)?;
        if bytes < length {
            file.set_len(bytes)?;
        }
        Ok(Self {
            export,
            bytes,
            file: BufWriter::new(file),
        })
    }

    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }

    pub(crate) fn add(&mut self, line: &str) -> io::Result<()> {
        let line_bytes = line.len() as u64 + 1;
        if self.bytes > 0 && self.bytes + line_bytes > self.export.bytes_max {
            self.file.flush()?;
            self.export.put_aside()?;
            self.file = BufWriter::new(open(&self.export.path)?);
            self.bytes = 0;
        }
        self.bytes += line_bytes;
        writeln!(self.file, "{line}")
    }
}

/// Length of a file without a last line that a full disk, or the end of the agent, has torn: readers of JSON would stop there.
fn whole_lines(path: &Path, length: u64) -> io::Result<u64> {
    if length == 0 {
        return Ok(0);
    }
    let begin = length.saturating_sub(LINE_BYTES_MAX);
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(begin))?;
    let mut end = Vec::new();
    file.take(length - begin).read_to_end(&mut end)?;
    let newline = end.iter().rposition(|byte| *byte == b'\n');
    // Without any it is somebody else's file.
    Ok(newline.map_or(length, |place| begin + place as u64 + 1))
}

fn open(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.create(true).append(true).mode(FILE_MODE);
    options.open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_file_is_put_aside_and_the_oldest_goes() {
        let folder = tempfile::tempdir().unwrap();
        let export = Export {
            path: folder.path().join("flows.json"),
            bytes_max: 10,
            files_max: 2,
        };
        let mut lines = Lines::open(&export).unwrap();
        for line in [
            "one",
            "two",
            "three",
            "four",
            "five",
            "six",
            "a longer line",
        ] {
            lines.add(line).unwrap();
        }
        lines.file.flush().unwrap();
        let read = |path: PathBuf| std::fs::read_to_string(path).unwrap();
        assert_eq!(read(export.path.clone()), "a longer line\n");
        assert_eq!(read(export.aside(1)), "six\n");
        assert_eq!(read(export.aside(2)), "four\nfive\n");
        assert!(!export.aside(3).exists());
        // Lines that an earlier run has written count towards the size.
        let mut lines = Lines::open(&export).unwrap();
        lines.add("new").unwrap();
        lines.file.flush().unwrap();
        assert_eq!(read(export.path.clone()), "new\n");
        assert_eq!(read(export.aside(1)), "a longer line\n");
        // The disk was full in the middle of a line.
        std::fs::write(&export.path, "whole\nto").unwrap();
        drop(Lines::open(&export).unwrap());
        assert_eq!(read(export.path.clone()), "whole\n");
    }
}

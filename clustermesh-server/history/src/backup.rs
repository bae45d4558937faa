//! The history in a backup. It follows the snapshot's last frame.
//!
//! ```text
//! snapshot | HistoryResponse | zeros | its length (8 bytes, big-endian) | MAGIC | SHA-256 of all that
//! ```

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use clustermesh_process::files;
use clustermesh_rpc::v1::{HistoryCategory as Category, HistoryGap, HistoryResponse};
use prost::Message as _;

use crate::gaps;

/// In `data_dir`, from a restore until the server has taken its entries.
pub const RESTORED: &str = "history.restored";
/// Limit of the entries in one backup.
pub const BYTES_MAX: u64 = 256 << 20;
const MAGIC: [u8; 8] = *b"history1";
const FOOTER_BYTES: usize = 16;
const DIGEST_BYTES: u64 = 32;
/// etcd's tools expect whole sectors before the digest.
const SECTOR_BYTES: usize = 512;

/// Collects the pages that go into a backup.
#[derive(Debug)]
pub struct Archive {
    /// Concatenated protobuf messages read as one.
    bytes: Vec<u8>,
    left_bytes: u64,
}

impl Archive {
    /// Takes entries up to this size.
    #[must_use]
    pub fn new(bytes_max: u64) -> Self {
        Self {
            bytes: Vec::new(),
            left_bytes: bytes_max.min(BYTES_MAX),
        }
    }

    /// Adds the next page of one category. Returns whether its older pages are wanted; otherwise they become a gap.
    pub fn add(&mut self, mut page: HistoryResponse) -> bool {
        let cut = page.entries.iter().position(|entry| {
            self.left_bytes = self.left_bytes.saturating_sub(entry.encoded_len() as u64);
            // Pods would fill each backup to the limit.
            self.left_bytes == 0 || entry.category() == Category::Pods
        });
        if let Some(entry) = cut.and_then(|cut| page.entries.drain(cut..).next()) {
            page.gaps.push(HistoryGap {
                evicted: true,
                ..gaps::between(
                    entry.category,
                    0,
                    entry.time_unix_ms,
                    "left out of the backup",
                )
            });
        }
        self.bytes.extend(page.encode_to_vec());
        cut.is_none() && !page.next_page.is_empty()
    }

    /// The bytes between the snapshot and the digest.
    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        let (length, mut bytes) = (self.bytes.len(), self.bytes);
        bytes.resize(padded(length), 0);
        bytes.extend((length as u64).to_be_bytes());
        bytes.extend(MAGIC);
        bytes
    }
}

fn padded(length: usize) -> usize {
    (length + FOOTER_BYTES).next_multiple_of(SECTOR_BYTES) - FOOTER_BYTES
}

/// Copies the history of a checked backup, if it has one, to [`RESTORED`].
///
/// # Errors
/// The backup cannot be read, or the file cannot be written.
pub fn restore(backup: &Path, data_dir: &Path) -> io::Result<()> {
    let file = File::open(backup)?;
    let end = file
        .metadata()?
        .len()
        .saturating_sub(DIGEST_BYTES + FOOTER_BYTES as u64);
    let mut footer = [[0; 8]; 2];
    file.read_exact_at(footer.as_flattened_mut(), end)?;
    let length = u64::from_be_bytes(footer[0]);
    if footer[1] != MAGIC {
        return Ok(());
    }
    // Gaps and framing come on top of the entries.
    if length > end.min(2 * BYTES_MAX) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
    let start = end.saturating_sub(padded(bytes.len()) as u64);
    file.read_exact_at(&mut bytes, start)?;
    files::install(&data_dir.join(RESTORED), &bytes, files::PRIVATE)
}

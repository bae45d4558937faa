//! Carries the tables of this host's policies over a boot, which empties nftables.

use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clustermesh_nftables::{Batch, Table, TableId};

use crate::base::state::StateFiles;
use crate::netlink;

/// The sets change with each node and named pod, and can be large. So they are stored at most this often.
const SETS_EVERY: Duration = Duration::from_secs(10);

/// Keeps the file equal to the table.
pub(super) struct Stored {
    file: &'static str,
    /// The rules in the file, and when they were stored.
    last: Option<(Option<Table>, Instant)>,
    has_older_sets: bool,
}

impl Stored {
    pub(super) const fn new(file: &'static str) -> Self {
        Self {
            file,
            last: None,
            has_older_sets: false,
        }
    }

    /// `rules` has empty sets, and is `None` if no policy selects the node. `whole` fills the sets.
    pub(super) fn follow(
        &mut self,
        files: &StateFiles,
        (rules, has_changed): (Option<&Table>, bool),
        whole: impl FnOnce(&Table) -> Table,
    ) {
        self.has_older_sets |= has_changed && rules.is_some();
        let is_current = self.last.as_ref().is_some_and(|(stored, at)| {
            stored.as_ref() == rules && !(self.has_older_sets && at.elapsed() >= SETS_EVERY)
        });
        if !is_current {
            files.store_bytes(
                self.file,
                rules.map_or_default(|rules| Batch::replace(&whole(rules)).encode()),
            );
            (self.last, self.has_older_sets) = (Some((rules.cloned(), Instant::now())), false);
        }
    }
}

/// Writes the stored rules, unless the table exists.
pub(super) fn restore(path: &Path, table: TableId) -> anyhow::Result<()> {
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    if !bytes.is_empty() && !netlink::has_table(table)? {
        netlink::commit_encoded(table, &bytes)
            .with_context(|| format!("cannot restore {}", path.display()))?;
    }
    Ok(())
}

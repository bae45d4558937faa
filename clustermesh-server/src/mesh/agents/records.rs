//! The records, latest changes and watermarks that all agents' streams of a replica share. Pure.

use std::collections::{BTreeMap, VecDeque};

use clustermesh_core::{PeerCursor, Version};
use clustermesh_rpc::v1::Watermark;

use super::audience::{Audience, Classified};
use super::catalog::{Catalog, bytes_of};
use super::message::Marks;

/// Size of the log. A stream that is further behind reads the store's history itself.
const LOG_BYTES_MAX: usize = 16 << 20;

#[derive(Debug, Default)]
pub(super) struct Records {
    /// All other fields are as of this revision.
    pub revision: i64,
    pub catalog: Catalog,
    /// Has all changes after the revision `log_after`.
    log: VecDeque<Classified>,
    log_after: i64,
    log_bytes: usize,
    /// The revision at the last call of [`Self::age`].
    aged_revision: i64,
    /// By cluster, with the `sequence` of the last change.
    watermarks: BTreeMap<String, (u64, Marks)>,
    /// Counts the changes of watermarks.
    pub sequence: u64,
}

fn weight(change: &Classified) -> usize {
    size_of::<Classified>() + change.event.encoded().len() + change.event.prev().map_or(0, bytes_of)
}

impl Records {
    pub(super) fn new(versions: &[Version], revision: i64, sequence: u64) -> Self {
        let mut catalog = Catalog::default();
        for version in versions {
            catalog.set(&Audience::of(version), version.key(), Some(version));
        }
        Self {
            revision,
            catalog,
            log_after: revision,
            sequence,
            ..Self::default()
        }
    }

    /// Takes the next change, which must not be uncertain.
    pub(super) fn apply(&mut self, change: Classified) {
        let key = change.event.key();
        if let Some(before) = change
            .before
            .as_ref()
            .filter(|_| change.before != change.now)
        {
            self.catalog.set(before, key, None);
        }
        if let Some(now) = &change.now {
            self.catalog.set(now, key, Some(change.event.kv()));
        }
        self.revision = change.revision;
        self.log_bytes += weight(&change);
        self.log.push_back(change);
        self.trim(0);
    }

    /// Forgets the changes from before the previous call. Otherwise heartbeats would fill the log for weeks.
    pub(super) fn age(&mut self) {
        self.trim(self.aged_revision);
        self.aged_revision = self.revision;
    }

    fn trim(&mut self, up_to_revision: i64) {
        while let Some(oldest) = self.log.pop_front_if(|oldest| {
            self.log_bytes > LOG_BYTES_MAX || oldest.revision <= up_to_revision
        }) {
            self.log_bytes -= weight(&oldest);
            self.log_after = oldest.revision;
        }
    }

    pub(super) fn set_cursor(&mut self, cluster: String, cursor: Option<PeerCursor>) {
        // Agents cannot rely on a copy that is under way.
        let Some(cursor) = cursor.filter(|of| of.synced) else {
            self.watermarks.remove(&cluster);
            return;
        };
        let watermark = Watermark {
            cluster: cursor.cluster,
            store_id: cursor.store_id,
            revision: cursor.revision,
        };
        self.sequence += 1;
        self.watermarks
            .insert(cluster, (self.sequence, Marks::of(watermark)));
    }

    /// `None` if the log does not reach back so far.
    pub(super) fn changes_after(&self, revision: i64) -> Option<impl Iterator<Item = &Classified>> {
        let first = self.log.partition_point(|of| of.revision <= revision);
        (revision >= self.log_after).then(|| self.log.range(first..))
    }

    pub(super) fn watermarks_after(&self, sequence: u64) -> Marks {
        let newer = self.watermarks.values().filter(|(at, _)| *at > sequence);
        Marks::joined(newer.map(|(_, marks)| marks))
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_api::keys::HEARTBEAT_KEY;

    use super::*;
    use crate::mesh::agents::audience::classify;
    use crate::mesh::agents::fixture::Changes;

    #[test]
    fn the_log_of_an_idle_cluster_keeps_one_period() {
        let (mut store, mut records) = (Changes::new(), Records::default());
        for _ in 0..5 {
            let before = records.revision;
            for change in classify([store.put(HEARTBEAT_KEY, "now")].iter()) {
                records.apply(change);
            }
            records.age();
            assert_eq!(records.changes_after(before).map(Iterator::count), Some(1));
            assert_eq!(records.log.len(), 1);
        }
    }
}

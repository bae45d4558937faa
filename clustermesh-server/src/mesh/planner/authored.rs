//! Tells the history who has asked for which keys of a shared transaction.

use clustermesh_core::pb::Author;
use clustermesh_decisions::{Reader, Txn};
use clustermesh_history::is_recorded;
use tonic::Status;

use super::Job;

pub(super) struct Authored {
    pub job: Box<dyn Job>,
    /// With the sorted keys of the last plan.
    pub author: Author,
}

impl Job for Authored {
    fn plan(&mut self, reader: &dyn Reader, now_unix_ms: i64) -> Txn {
        let txn = self.job.plan(reader, now_unix_ms);
        self.author.keys = txn
            .writes()
            .keys()
            .filter(|key| is_recorded(key))
            .cloned()
            .collect();
        txn
    }

    fn author(&self) -> Option<&Author> {
        Some(&self.author).filter(|author| !author.keys.is_empty())
    }

    fn has_more(&self) -> bool {
        self.job.has_more()
    }

    fn advance(&mut self) {
        self.job.advance();
    }

    fn finish(self: Box<Self>, committed: Result<i64, Status>) {
        self.job.finish(committed);
    }
}

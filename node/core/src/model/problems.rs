//! Everything in which the eBPF maps differ from the records: refused records, and entries that are retained against the store.

use std::collections::BTreeMap;

use clustermesh_api::facts::Problem;

use super::Model;
use crate::refused::{Item, Reason, Refusal};

/// Problems of one reason that are named.
const NAMED_MAX: usize = 16;
const RETAINED: &str = "retained";

impl Model {
    pub(super) fn refuse(&mut self, item: Item, reason: Reason, object: String, detail: String) {
        self.refused.record(
            item,
            Refusal {
                reason,
                object,
                detail,
            },
        );
    }

    /// Notes why the record at a key cannot be decoded, or that it can again.
    pub fn set_undecodable(&mut self, key: &[u8], refusal: Option<Refusal>) {
        let item = Item::Record(key.into());
        self.refused.withdraw(&item);
        if let Some(refusal) = refusal {
            self.refused.record(item, refusal);
        }
    }

    /// Whether [`Self::pass_time`] may bring a problem up.
    #[must_use]
    pub fn has_pending_problems(&self) -> bool {
        self.refused.awaits_time()
    }

    /// The number of problems by reason.
    #[must_use]
    pub fn problem_counts(&self) -> BTreeMap<String, u64> {
        let refused = self
            .refused
            .counts()
            .map(|(reason, count)| (reason.name(), count));
        let all = refused.chain([(RETAINED, self.kept_entries() as u64)]);
        all.filter(|(_, count)| *count > 0)
            .map(|(reason, count)| (reason.to_owned(), count))
            .collect()
    }

    /// Some problems of each reason.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        let refused = self.refused.some(NAMED_MAX);
        let refused = refused.map(|of| Problem::new(of.reason.name(), &of.object, &of.detail));
        let detail =
            "the new store lacks it; it goes after ten minutes, or once its peer is synced";
        let kept = self.kept_objects().take(NAMED_MAX);
        refused
            .chain(kept.map(|object| Problem::new(RETAINED, object, detail)))
            .collect()
    }
}

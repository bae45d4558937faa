//! Sums of the HTTP requests on an edge of the service map.

use crate::v1::{FlowPair, Requests};

impl Requests {
    /// Adds `more` to `sum`.
    pub fn add(sum: &mut Option<Self>, more: Option<Self>) {
        let Some(more) = more else { return };
        let sum = sum.get_or_insert_default();
        sum.count = sum.count.saturating_add(more.count);
        sum.errors = sum.errors.saturating_add(more.errors);
        sum.latency_sum_us = sum.latency_sum_us.saturating_add(more.latency_sum_us);
        sum.latency_max_us = sum.latency_max_us.max(more.latency_max_us);
        sum.seconds = sum.seconds.max(more.seconds);
    }
}

impl FlowPair {
    /// Its requests. Both sides may have counted the same ones, so the side that saw more is taken.
    #[must_use]
    pub fn requests(&self) -> Option<Requests> {
        let sides = self.server_requests.into_iter().chain(self.client_requests);
        sides.max_by_key(|side| side.count)
    }
}

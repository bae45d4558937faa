//! Answers a request by merging the segments, the newest entry first.

use std::collections::BTreeMap;

use clustermesh_rpc::v1::{HistoryRequest, HistoryResponse};
use prost::Message as _;

use super::{Journal, Name, TOO_OLD};
use crate::gaps::{self, CATEGORIES};
use crate::segment::{Fault, id, id_at};

/// Limits of one page. Writes wait for it.
const ENTRIES_MAX: u32 = 1_000;
const BYTES_MAX: usize = 2 << 20;
const SCANNED_MAX: usize = 20_000;
/// A request for exactly the limit of age, by a client with another clock, has no gap.
const CLOCK_SLACK_MS: i64 = 60_000;

fn wants(request: &HistoryRequest, category: i32) -> bool {
    request.categories.is_empty() || request.categories.contains(&category)
}

impl Journal {
    /// Returns one page. Restricted entries are included only if `is_operator`.
    pub fn list(
        &mut self,
        request: &HistoryRequest,
        is_operator: bool,
        now_ms: i64,
    ) -> HistoryResponse {
        let horizon = now_ms - self.limits.age_ms;
        let since = request.since_unix_ms.max(horizon);
        let until = if request.until_unix_ms == 0 {
            i64::MAX
        } else {
            request.until_unix_ms
        };
        // Each failure takes one segment out.
        let mut response = loop {
            match self.page(request, is_operator, since, until) {
                Ok(response) => break response,
                Err((name, fault)) => self.fail(name, &fault, now_ms),
            }
        };
        response.gaps.clone_from(&self.gaps);
        for (name, segment) in self.segments.iter().filter(|(_, of)| of.database.is_none()) {
            let reason = "the history's files cannot be opened; the server's log says why";
            response.gaps.push(gaps::between(
                name.0,
                segment.summary.first_ms,
                segment.summary.last_ms,
                reason,
            ));
        }
        if (1..horizon - CLOCK_SLACK_MS).contains(&request.since_unix_ms) {
            response
                .gaps
                .extend(CATEGORIES.map(|of| gaps::between(of.into(), 0, horizon, TOO_OLD)));
        }
        response.gaps.retain(|gap| {
            wants(request, gap.category) && gap.from_unix_ms <= until && since <= gap.to_unix_ms
        });
        response
    }

    fn page(
        &self,
        request: &HistoryRequest,
        is_operator: bool,
        since: i64,
        until: i64,
    ) -> Result<HistoryResponse, (Name, Fault)> {
        let (from, mut to) = (id_at(since), id_at(until.saturating_add(1)));
        if !request.page.is_empty() {
            to = to.min(request.page.to_vec());
        }
        let mut scans = Vec::new();
        for (name, segment) in &self.segments {
            if let Some(database) = &segment.database
                && wants(request, name.0)
                && segment.summary.overlaps(since, until)
            {
                scans.push((
                    *name,
                    database.scan(&request.kind, &request.name, [&from, &to]),
                ));
            }
        }
        let limit = if request.limit == 0 {
            ENTRIES_MAX
        } else {
            request.limit.min(ENTRIES_MAX)
        };
        let (mut response, mut heads) = (HistoryResponse::default(), BTreeMap::new());
        let (mut due, mut bytes) = (0..scans.len(), 0);
        for _ in 0..SCANNED_MAX {
            for index in due {
                let (name, next) = &mut scans[index];
                if let Some(entry) = next().map_err(|fault| (*name, fault))? {
                    heads.insert((id(&entry), index), entry);
                }
            }
            let Some(((id, index), entry)) = heads.pop_last() else {
                response.next_page.clear();
                break;
            };
            due = index..index + 1;
            // A segment that was closed for a while may have the same entry as another.
            let is_wanted = response.next_page != id
                && (is_operator || !entry.restricted)
                && (request.kind.is_empty() || request.kind == entry.kind)
                && (request.name.is_empty() || request.name == entry.name);
            if is_wanted {
                if response.entries.len() >= limit as usize || bytes >= BYTES_MAX {
                    break;
                }
                bytes += entry.encoded_len();
                response.entries.push(entry);
            }
            response.next_page = id.into();
        }
        Ok(response)
    }
}

//! Keeps the node's ledger of allocations in step with the stream, and on disk: a store and its agents often restart together.

use std::time::{Duration, Instant};

use clustermesh_api::etcd::mvcc::event::EventType;
use clustermesh_api::ledger::Ledger;
use clustermesh_rpc::v1::agent_watch_response::Message;
use clustermesh_rpc::v1::{AgentWatchResponse, LedgerReport};

use crate::base::state::StateFiles;

/// Shortest time between two writes while the stream runs. Its end causes one at once.
const STORED_EVERY: Duration = Duration::from_secs(30);

pub(super) struct KeptLedger {
    ledger: Ledger,
    /// The store of the present stream.
    store_id: u64,
    has_changed: bool,
    due: Instant,
}

impl KeptLedger {
    /// A missing or damaged file counts as empty: the other nodes know the same.
    pub(super) fn load(files: &StateFiles) -> Self {
        let stored = files.ledger().and_then(|bytes| Ledger::decode(&bytes));
        Self {
            ledger: stored.unwrap_or_default(),
            store_id: 0,
            has_changed: false,
            due: Instant::now(),
        }
    }

    pub(super) fn report(&self, has_allocations: bool) -> LedgerReport {
        self.ledger.report(has_allocations)
    }

    pub(super) fn note(&mut self, response: &AgentWatchResponse) {
        let revision = match &response.message {
            Some(Message::Start(start)) if start.full_listing => {
                self.store_id = start.store_id;
                return self.ledger.begin_listing();
            }
            Some(Message::Listing(listing)) => {
                for kv in &listing.kvs {
                    self.ledger.take(kv, true);
                }
                if !listing.last {
                    return;
                }
                self.due = Instant::now();
                listing.revision
            }
            Some(Message::Events(events)) => {
                for event in &events.events {
                    if let Some(kv) = &event.kv {
                        self.ledger.take(kv, event.r#type() == EventType::Put);
                    }
                }
                events.revision
            }
            _ => return,
        };
        self.ledger.reach(self.store_id, revision);
        self.has_changed = true;
    }

    pub(super) fn store(&mut self, files: &StateFiles) {
        if std::mem::take(&mut self.has_changed) {
            files.store_ledger(self.ledger.encode());
            self.due = Instant::now() + STORED_EVERY;
        }
    }

    pub(super) fn store_if_due(&mut self, files: &StateFiles) {
        if Instant::now() >= self.due {
            self.store(files);
        }
    }
}

//! One run of a server, on a disk that can be copied.

use clustermesh_api::keys::HEARTBEAT_KEY;
use clustermesh_core::State;
use clustermesh_core::limits::BATCH_FORMAT;
use clustermesh_core::pb::{self, proposal::Command};
use clustermesh_decisions::allocate::{Plan, Start, lost_allocations, plan_reserve, plan_start};
use clustermesh_decisions::downtime::heartbeat_at;
use clustermesh_decisions::{ClusterSettings, Step};
use clustermesh_rpc::v1::AgentWatchRequest;
use clustermesh_server::mesh::reader::StateReader;

pub(super) const SETTLE_MS: u64 = 30_000;

/// The log. A restore is an entry with the new store id.
#[derive(Clone)]
pub(super) enum Entry {
    Command(Box<Command>),
    Restore(u64),
}

pub(super) fn empty_disk(store_id: u64) -> Vec<Entry> {
    let bootstrap = pb::Bootstrap {
        cluster_id: store_id,
        ..pb::Bootstrap::default()
    };
    vec![Entry::Command(Box::new(Command::Bootstrap(bootstrap)))]
}

pub(super) struct Server {
    pub(super) state: State,
    pub(super) disk: Vec<Entry>,
    pub(super) is_settled: bool,
}

impl Server {
    pub(super) fn start(disk: Vec<Entry>, settings: &ClusterSettings, now_ms: i64) -> Self {
        let mut server = Self {
            state: State::new(),
            disk: Vec::new(),
            is_settled: true,
        };
        for entry in disk {
            server.append(entry);
        }
        // The worst luck: each start skips the same distance.
        let start = Start {
            settle_ms: SETTLE_MS,
            random: 0,
        };
        let mut plan = plan_start(&server.reader(), settings, start, now_ms).unwrap();
        plan.txn.put(HEARTBEAT_KEY, heartbeat_at(now_ms));
        server.commit(plan);
        server
    }

    pub(super) fn append(&mut self, entry: Entry) {
        match entry.clone() {
            Entry::Restore(store_id) => self.state.recover(store_id, 1_000_000).unwrap(),
            Entry::Command(command) => {
                let batch = pb::Batch {
                    format: BATCH_FORMAT,
                    proposals: vec![(*command).into()],
                    ..pb::Batch::default()
                };
                self.state.apply(&batch, 1).unwrap();
            }
        }
        self.disk.push(entry);
    }

    pub(super) fn reader(&self) -> StateReader<'_> {
        StateReader(&self.state)
    }

    /// `None` if the plan has to wait.
    pub(super) fn commit<T>(&mut self, plan: Plan<T>) -> Option<T> {
        if plan.txn.allocates() && !self.is_settled {
            return None;
        }
        assert!(plan.txn.holds(&self.reader()));
        if !plan.txn.is_empty() {
            self.append(Entry::Command(Box::new(Command::Txn(
                plan.txn.into_request(),
            ))));
        }
        Some(plan.result)
    }

    pub(super) fn reserve(&mut self, node: &str, request: &AgentWatchRequest, now_ms: i64) {
        let ledger = request.ledger.clone().unwrap();
        let lost = lost_allocations(&self.reader(), node, ledger.revision, ledger.allocations);
        let plan = plan_reserve(&self.reader(), &lost, 0, now_ms);
        assert!(matches!(self.commit(plan), Some(Step::Done(()))));
    }
}

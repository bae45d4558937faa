//! The thread that compiles policies. It works on snapshots, so no round waits for it.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard, OnceLock, PoisonError};
use std::thread::{self, Thread};
use std::time::Instant;

use clustermesh_node_core::model::PolicyInputs;
use clustermesh_node_core::policy::PolicyRecords;
use clustermesh_node_core::{Observation, Snapshot};
use tokio::sync::watch;

use super::PolicyFeature;
use crate::base::threads;
use crate::contract::feature::Round;
use crate::contract::reconciler::RETRY_AFTER;

/// The inputs that come from this node. Rounds lock them, so the compiler never does.
#[derive(Default)]
pub(super) struct Local {
    /// Identities of pods that are being added, with the number of these pods.
    pub held: HashMap<u32, usize>,
    pub has_proxy: bool,
    /// The ports of L7 visibility and audit mode on which the proxy listens.
    pub observed_ports: BTreeSet<u16>,
}

#[derive(Default)]
pub(super) struct Worker {
    thread: OnceLock<Thread>,
    /// The number of passes that tasks have asked for.
    asked: AtomicU64,
    /// That number at the start of the last finished pass.
    served: watch::Sender<u64>,
}

impl Worker {
    pub(super) fn wake(&self) {
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }
}

impl PolicyFeature {
    pub(super) fn local(&self) -> MutexGuard<'_, Local> {
        self.local.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells the model the inputs that are no records, if they have changed.
    pub(super) fn observe_inputs(&self, round: &mut Round<'_>) {
        // A pod becomes an endpoint before its identity is released, so this order cannot miss it.
        let local = self.local();
        let mut identities: BTreeSet<u32> = local.held.keys().copied().collect();
        for pod in self.node.pods.borrow().iter() {
            identities.insert(pod.identity);
            identities.extend(
                round
                    .snapshot
                    .workload(&pod.workload())
                    .and_then(|of| of.identity),
            );
        }
        let before = round.snapshot.policy_inputs();
        let (names, names_version) = match before {
            Some(before) if before.names_version == self.names.version() => {
                (Arc::clone(&before.names), before.names_version)
            }
            _ => self.names.known(),
        };
        let inputs = PolicyInputs {
            identities,
            names_version,
            names,
            has_proxy: local.has_proxy,
            observed_ports: local.observed_ports.clone(),
            is_enforced_for_node: self.node.config.policies_for_node,
            is_enforced_to_node: self.node.config.egress_policies_for_node,
        };
        if before != Some(&inputs) {
            round
                .observations
                .push(Observation::PolicyInputs(Box::new(inputs)));
        }
    }

    /// Waits until the compiler has handled all changes so far. During a listing it only finishes what it has begun.
    pub(crate) async fn catch_up(&self) {
        self.node.reconciler.round();
        let ticket = self.worker.asked.fetch_add(1, Ordering::SeqCst) + 1;
        self.worker.wake();
        let _ = self
            .worker
            .served
            .subscribe()
            .wait_for(|served| *served >= ticket)
            .await;
    }

    pub(crate) fn start_compiler(self: &Arc<Self>) -> io::Result<()> {
        let this = Arc::clone(self);
        let started = threads::spawn("policy-compiler", move || this.compile_forever())?;
        self.worker
            .thread
            .get_or_init(|| started.thread().clone())
            .unpark();
        Ok(())
    }

    fn compile_forever(&self) {
        let mut noted = None;
        loop {
            let ticket = self.worker.asked.load(Ordering::SeqCst);
            if let Some(snapshot) = self.next_snapshot(&mut noted) {
                let started = Instant::now();
                let mark = snapshot.policy_mark(self.enforce(&snapshot));
                self.metrics
                    .policy_seconds
                    .observe(started.elapsed().as_secs_f64());
                self.node
                    .reconciler
                    .observe(Observation::PoliciesWritten(mark));
            }
            self.worker.served.send_replace(ticket);
            // Waiting for the owner of the model may have used a wake-up.
            if ticket != self.worker.asked.load(Ordering::SeqCst)
                || self.node.reconciler.read(lags) == Some(true)
            {
                continue;
            }
            if self.lock().has_missed {
                thread::park_timeout(RETRY_AFTER);
            } else {
                thread::park();
            }
        }
    }

    /// Returns the snapshot to compile, if one is due. `noted` has the policies whose names the resolver knows.
    fn next_snapshot(&self, noted: &mut Option<[PolicyRecords; 2]>) -> Option<Snapshot> {
        loop {
            let snapshot = self.node.reconciler.read(Snapshot::clone);
            let snapshot = snapshot.filter(|of| lags(of) || self.lock().has_missed)?;
            let (policies, audited) = (snapshot.policies(), snapshot.audited_policies());
            let before = noted.replace([policies.clone(), audited.clone()]);
            if before.is_some_and(|[a, b]| a.has_rules_of(policies) && b.has_rules_of(audited)) {
                return Some(snapshot);
            }
            let version = self.names.version();
            self.note_dns_rules(policies);
            self.allow_names(policies, audited);
            if version == self.names.version() {
                return Some(snapshot);
            }
            // A new rule must begin with the addresses that pods already use.
            self.node.reconciler.round();
        }
    }
}

pub(super) fn lags(snapshot: &Snapshot) -> bool {
    snapshot.policies_written() < snapshot.policy_job().version
}

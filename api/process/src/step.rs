//! Steps that a process goes on without while they fail. Agent, server and their helpers on Kubernetes report each failing one as a condition.
//!
//! The list belongs to the process, as its log does. So a library or a thread needs no handle to add to it.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};

/// It has at most one entry for each [`Step`] that exists.
static FAILING: Mutex<BTreeMap<u64, (Purpose, String)>> = Mutex::new(BTreeMap::new());
/// The steps of [`fail_for`] by their failure, each with the end of its fault.
static RECENT: Mutex<BTreeMap<&'static str, (Step, Instant)>> = Mutex::new(BTreeMap::new());
static NEXT_ID: AtomicU64 = AtomicU64::new(0);
/// Whether this process reads the list. Otherwise the log has the only warning.
static IS_REPORTED: AtomicBool = AtomicBool::new(false);

/// The sidecar of an agent's pod lists the causes of its failing steps in this file of the state directory, one in each line.
pub const SIDECAR_FILE: &str = "sidecar-faults";

/// A step's purpose chooses the kind of its condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Writes flows, spans or events to a file or collector.
    Export,
    /// Stores state for the next start.
    Store,
    /// Uses an optional feature of the kernel.
    KernelFeature,
    /// Writes eBPF maps or routes that traffic needs.
    KernelWrite,
    /// Opens a port.
    Listen,
    /// Points a VM's resolver at its agent.
    Resolver,
    /// Copies connections between egress gateways.
    EgressSync,
    /// Fits objects into a limit.
    Limit,
    /// Reads certificate files.
    Certificate,
    /// Takes connections, up to a limit.
    Accept,
    /// Issues certificates to members.
    Enrol,
    /// Any other background work.
    Task,
}

/// One step. Its fault ends when it succeeds or is dropped, so a step that is tried only once is a `static`.
#[derive(Debug)]
pub struct Step {
    purpose: Purpose,
    failure: &'static str,
    /// Assigned at the first failure. Until then, a success takes no lock.
    id: OnceLock<u64>,
}

impl Step {
    /// `failure` says what does not work, and begins the condition's cause.
    #[must_use]
    pub const fn new(purpose: Purpose, failure: &'static str) -> Self {
        Self {
            purpose,
            failure,
            id: OnceLock::new(),
        }
    }

    /// Takes the outcome of an attempt.
    pub fn note<T>(&self, outcome: &Result<T, impl Display>) {
        match outcome {
            Ok(_) => self.clear(),
            Err(error) => self.fail(error),
        }
    }

    /// Takes the present fault, if any.
    pub fn set(&self, fault: Option<impl Display>) {
        self.note(&fault.map_or(Ok(()), Err));
    }

    /// Begins the fault, or changes its error. This logs the begin, because a brief fault never becomes a condition.
    pub fn fail(&self, error: impl Display) {
        let id = *self
            .id
            .get_or_init(|| NEXT_ID.fetch_add(1, Ordering::Relaxed));
        let cause = format!("{}: {error:#}", self.failure);
        let before = lock().insert(id, (self.purpose, cause.clone()));
        if before.is_none() {
            let line = cause.replace(char::is_control, " ");
            if IS_REPORTED.load(Ordering::Relaxed) {
                info!("{line}");
            } else {
                warn!("{line}");
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn current(&self) -> Option<String> {
        lock().get(self.id.get()?).map(|(_, cause)| cause.clone())
    }

    /// Ends the fault.
    pub fn clear(&self) {
        if let Some(id) = self.id.get() {
            lock().remove(id);
        }
    }
}

impl Drop for Step {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Reports a fault that no success ends, such as a refusal. It ends `lasts` after the last call with the same `failure`.
pub fn fail_for(lasts: Duration, purpose: Purpose, failure: &'static str, error: impl Display) {
    let (mut recent, end) = (recent(), Instant::now() + lasts);
    let new = || (Step::new(purpose, failure), end);
    let (step, until) = recent.entry(failure).or_insert_with(new);
    step.fail(error);
    *until = end;
}

/// Ends the faults whose time is over.
fn recent() -> MutexGuard<'static, BTreeMap<&'static str, (Step, Instant)>> {
    let mut recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
    recent.retain(|_, (_, until)| Instant::now() < *until);
    recent
}

/// The purpose and cause of each step that fails now.
#[must_use]
pub fn failing() -> Vec<(Purpose, String)> {
    IS_REPORTED.store(true, Ordering::Relaxed);
    drop(recent());
    lock().values().cloned().collect()
}

fn lock() -> MutexGuard<'static, BTreeMap<u64, (Purpose, String)>> {
    FAILING.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_is_listed_until_it_succeeds_or_is_dropped() {
        // Other tests of this process have steps too.
        let failing = || {
            Vec::from_iter(
                failing()
                    .into_iter()
                    .filter(|(purpose, _)| *purpose == Purpose::Export),
            )
        };
        let [first, second] = [(); 2].map(|()| Step::new(Purpose::Export, "cannot write"));
        first.fail("no space");
        second.fail("no space");
        second.note(&Err::<(), _>("read-only"));
        assert_eq!(failing().len(), 2);
        first.note(&Ok::<_, &str>(()));
        assert_eq!(
            failing(),
            [(Purpose::Export, "cannot write: read-only".to_owned())]
        );
        drop(second);
        assert!(failing().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_fault_without_a_success_lasts_while_it_recurs() {
        let lasts = Duration::from_secs(12);
        let is_listed = || failing().contains(&(Purpose::Task, "cannot count: no leader".into()));
        for _ in 0..3 {
            fail_for(lasts, Purpose::Task, "cannot count", "no leader");
            tokio::time::sleep(lasts / 2).await;
            assert!(is_listed());
        }
        tokio::time::sleep(lasts).await;
        assert!(!is_listed());
    }
}

//! When each piece of work may be tried again, and why it failed.

use std::collections::BTreeMap;
use std::net::IpAddr;

use clustermesh_cloud::{Error, ErrorKind, Extent};

/// The first pause. It doubles with each attempt.
const PAUSE_FIRST_MS: u64 = 1_000;
/// The longest pause after a fault that ends by itself.
const PAUSE_MAX_MS: u64 = 30_000;
/// The same for a fault that people must fix.
const PAUSE_LASTING_MAX_MS: u64 = 300_000;
/// The longest pause that a provider may ask for.
const PAUSE_ASKED_MAX_MS: u64 = 600_000;
/// A fault that should end by itself counts as lasting after so many attempts.
const ATTEMPTS_UNTIL_LASTING: u32 = 8;

/// A fault, as an event on the Node shows it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// One word.
    pub reason: &'static str,
    /// For people.
    pub message: String,
}

/// Work with a backoff of its own.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// All calls but failovers. This and the next two are gates: they have a backoff only during an outage.
    Cloud,
    /// Those of them that change something.
    Changes,
    /// Moves of all floating addresses. Traffic is lost while they wait, so the failures of other calls do not hold them up.
    Failovers,
    /// Calls for a node's pod CIDR.
    Node(String),
    /// Moves of a floating address.
    Address(IpAddr),
    /// Writes of a node's CloudNode.
    Record(String),
}

#[derive(Debug, Default)]
struct Retry {
    attempts: u32,
    not_before_ms: u64,
    problem: Option<Problem>,
    is_transient: bool,
    /// For a gate: the subject whose failure has raised it last.
    witness: Option<Subject>,
}

/// The subjects that have had an attempt and still need work.
#[derive(Debug, Default)]
pub(super) struct Retries(BTreeMap<Subject, Retry>);

/// Whether the cloud takes no calls, or none for this resource.
fn is_outage(error: &Error) -> bool {
    use ErrorKind::{Credentials, Throttled, Unavailable};
    matches!(error.kind, Throttled | Unavailable | Credentials)
}

/// Whether the fault ends by itself, and says nothing about what the machine has.
pub(super) fn is_transient(error: &Error) -> bool {
    is_outage(error) || matches!(error.kind, ErrorKind::Pending | ErrorKind::Conflict)
}

impl Retries {
    pub fn not_before_ms(&self, subject: &Subject) -> u64 {
        self.0.get(subject).map_or(0, |retry| retry.not_before_ms)
    }

    pub fn problem(&self, subject: &Subject) -> Option<&Problem> {
        self.0.get(subject)?.problem.as_ref()
    }

    /// Whether other work should stop waiting for the subject.
    pub fn is_stuck(&self, subject: &Subject) -> bool {
        self.0.get(subject).is_some_and(|retry| {
            retry.problem.is_some()
                && (!retry.is_transient || retry.attempts >= ATTEMPTS_UNTIL_LASTING)
        })
    }

    /// A call that succeeds counts too, because it may leave the same work to do.
    pub fn succeeded(&mut self, subject: Subject, gates: &[Subject], now_ms: u64) {
        self.open(gates);
        let retry = self.0.entry(subject).or_default();
        if retry.is_transient {
            *retry = Retry::default();
        }
        retry.pause(PAUSE_MAX_MS, now_ms);
    }

    /// `gates` are those that the call has passed, the widest first.
    pub fn failed(&mut self, subject: Subject, gates: &[Subject], error: &Error, now_ms: u64) {
        let problem = Problem {
            reason: error.kind.reason(),
            message: error.to_string(),
        };
        // The gate that the failure closes, and all that share the provider's limit.
        let (gate, limited): (_, &[Subject]) = match error.extent {
            Extent::All if is_outage(error) => {
                (gates.first(), &[Subject::Cloud, Subject::Failovers])
            }
            Extent::Changes if is_outage(error) => {
                (gates.last(), &[Subject::Changes, Subject::Failovers])
            }
            _ => (None, &[]),
        };
        // The call has got past the wider gates.
        let passed = gates.iter().take_while(|one| Some(*one) != gate).count();
        self.open(&gates[..passed]);
        if let Some(gate) = gate {
            let held = self.0.entry(gate.clone()).or_default();
            // Calls that were under way together count as one attempt. So do the repeated failures of one subject, which has its
            // own backoff, and may be the only one with the fault.
            if now_ms >= held.not_before_ms && held.witness.as_ref() != Some(&subject) {
                held.witness = Some(subject.clone());
                self.raise(gate.clone(), problem.clone(), true, now_ms);
            }
        }
        self.raise(
            subject.clone(),
            problem.clone(),
            is_transient(error),
            now_ms,
        );
        if let Some(asked) = error.retry_after.filter(|_| is_outage(error)) {
            let asked_ms = u64::try_from(asked.as_millis()).unwrap_or(u64::MAX);
            let until_ms = now_ms + asked_ms.min(PAUSE_ASKED_MAX_MS);
            for one in limited.iter().chain([&subject]) {
                let held = self.0.entry(one.clone()).or_default();
                held.not_before_ms = held.not_before_ms.max(until_ms);
                held.problem.get_or_insert_with(|| problem.clone());
            }
        }
    }

    fn open(&mut self, gates: &[Subject]) {
        for gate in gates {
            self.0.remove(gate);
        }
    }

    pub fn raise(&mut self, subject: Subject, problem: Problem, is_transient: bool, now_ms: u64) {
        let retry = self.0.entry(subject).or_default();
        // Providers put request IDs into their messages, and each new text would be another event.
        if retry
            .problem
            .as_ref()
            .is_none_or(|held| held.reason != problem.reason)
        {
            retry.problem = Some(problem);
        }
        retry.is_transient = is_transient;
        let max_ms = if is_transient {
            PAUSE_MAX_MS
        } else {
            PAUSE_LASTING_MAX_MS
        };
        retry.pause(max_ms, now_ms);
    }

    /// Forgets the subjects that need no more work. A gate lasts until its pause ends.
    pub fn retain(&mut self, now_ms: u64, has_work: impl Fn(&Subject) -> bool) {
        self.0.retain(|subject, retry| match subject {
            Subject::Cloud => true,
            Subject::Changes | Subject::Failovers if now_ms < retry.not_before_ms => true,
            _ => has_work(subject),
        });
    }
}

impl Retry {
    fn pause(&mut self, max_ms: u64, now_ms: u64) {
        let pause_ms = PAUSE_FIRST_MS.saturating_mul(2_u64.saturating_pow(self.attempts));
        self.not_before_ms = now_ms + pause_ms.min(max_ms);
        self.attempts = self.attempts.saturating_add(1);
    }
}

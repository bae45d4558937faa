//! Readiness of local endpoints' ports: what to probe, and what the outcomes mean.
//!
//! A port of a service that declares checks is ready when all of them pass, and nothing else is tried there. Every
//! other port is probed for itself. TCP: it must take connections. UDP: a program must have it.
//!
//! Either hangs if the queue of its program does not become shorter for [`HANGS_AFTER_MS`]. Such a backend is used only
//! while no other one is ready.

mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crate::records::{DeclaredCheck, Question};

pub use plan::{LocalEndpoint, Wanted, wanted};

/// Outcomes in a row that make a port not ready.
pub const FAILURE_THRESHOLD: u32 = 2;
/// Shortest interval between two probes of one port, milliseconds.
pub const INTERVAL_MS_MIN: u64 = 100;
/// Interval between two probes of one port unless configured, milliseconds.
pub const INTERVAL_MS_DEFAULT: u64 = 1_000;
/// Probed ports of one node.
pub const TARGETS_MAX: usize = 1 << 14;
/// A program that takes nothing of what waits for it hangs after this, milliseconds.
pub const HANGS_AFTER_MS: u64 = 2_000;
/// Probes that must find this, at least.
const HANGS_PROBES_MIN: u32 = 3;
/// The problem of a port whose program is bound to a loopback address.
pub const ONLY_LOCALHOST: &str =
    "connection refused, because the program listens only on localhost";
/// The problem that is reported for a port that hangs.
const HANGS: &str = "the program does not take what waits for it";

/// A port of a local endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Target {
    /// Address of the endpoint.
    pub address: IpAddr,
    /// Port.
    pub port: u16,
    /// IP protocol number.
    pub protocol: u8,
}

/// Something that is probed again and again.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Job {
    /// Address of the endpoint.
    pub address: IpAddr,
    /// The port or check to probe.
    pub look: Look,
}

/// A port, or a check that a service has declared.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Look {
    /// A port for itself.
    Port {
        /// Port.
        port: u16,
        /// IP protocol number.
        protocol: u8,
    },
    /// A TCP port of a Kubernetes pod. Its kubelet decides about readiness, so a listening socket is enough. A probe's resets would
    /// look like a fault of the network, which Kubernetes' tests watch for.
    Listener {
        /// Port.
        port: u16,
    },
    /// A check that a service has declared.
    Declared(Arc<DeclaredCheck>),
}

/// The result of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It answers.
    Answers {
        /// Connections, or bytes of datagrams, that the program has not taken yet; `None` = not known.
        waiting: Option<u32>,
    },
    /// It does not, for this reason.
    Fails(String),
}

/// The state of a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortHealth {
    /// The port.
    pub target: Target,
    /// It takes traffic.
    pub is_ready: bool,
    /// It takes connections, but its program does not.
    pub hangs: bool,
    /// Why it is not ready.
    pub problem: Box<str>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    Passes,
    Hangs,
    Fails(Box<str>),
}

/// Connections or bytes that wait for a program.
#[derive(Clone, Copy, Debug, Default)]
struct Queue {
    waiting: u32,
    since_ms: u64,
    probes: u32,
}

impl Queue {
    /// True if the program has taken nothing for too long: its queue has not become shorter.
    fn hangs(&mut self, waiting: Option<u32>, now_ms: u64) -> bool {
        let waiting = waiting.unwrap_or_default();
        if waiting == 0 || waiting < self.waiting || self.probes == 0 {
            self.probes = 0;
            self.since_ms = now_ms;
        }
        self.waiting = waiting;
        if waiting == 0 {
            return false;
        }
        self.probes = self.probes.saturating_add(1);
        self.probes >= HANGS_PROBES_MIN && now_ms.saturating_sub(self.since_ms) >= HANGS_AFTER_MS
    }
}

#[derive(Clone, Debug, Default)]
struct JobState {
    /// `None` until it was probed.
    verdict: Option<Verdict>,
    failures: u32,
    due_ms: u64,
    is_running: bool,
    queue: Queue,
}

impl JobState {
    /// True if the verdict is another one now.
    fn take(&mut self, outcome: Outcome, now_ms: u64) -> bool {
        let new = match outcome {
            Outcome::Answers { waiting } => {
                self.failures = 0;
                if self.queue.hangs(waiting, now_ms) {
                    Verdict::Hangs
                } else {
                    Verdict::Passes
                }
            }
            Outcome::Fails(problem) => {
                self.failures = self.failures.saturating_add(1);
                let counts = self.failures >= FAILURE_THRESHOLD || self.verdict.is_none();
                // The first reason stays: a port that fails in changing ways is not reported again and again.
                // One reason replaces it, once: a program binds its port only after the first probes.
                let is_known =
                    matches!(self.verdict, Some(Verdict::Fails(_))) && problem != ONLY_LOCALHOST;
                if !counts || is_known {
                    return false;
                }
                Verdict::Fails(problem.into())
            }
        };
        self.verdict.replace(new) != self.verdict
    }
}

#[derive(Clone, Debug, Default)]
struct Port {
    jobs: BTreeSet<Job>,
    /// The last result; it stays while new checks have not been tried yet.
    health: Option<PortHealth>,
}

/// Probes and readiness of all local ports. Times are a monotonic clock's milliseconds.
#[derive(Debug)]
pub struct Probes {
    interval_ms: u64,
    jobs: BTreeMap<Job, JobState>,
    ports: BTreeMap<Target, Port>,
    changed: BTreeSet<IpAddr>,
}

impl Probes {
    /// No targets yet; an interval below [`INTERVAL_MS_MIN`] is raised to it.
    #[must_use]
    pub fn new(interval_ms: u64) -> Self {
        Self {
            interval_ms: interval_ms.max(INTERVAL_MS_MIN),
            jobs: BTreeMap::new(),
            ports: BTreeMap::new(),
            changed: BTreeSet::new(),
        }
    }

    /// Replaces the set of targets. New jobs are due at once.
    pub fn set_targets(&mut self, wanted: Wanted, now_ms: u64) {
        let gone = self.ports.keys().filter(|held| !wanted.contains_key(*held));
        self.changed.extend(gone.map(|target| target.address));
        self.ports.retain(|held, _| wanted.contains_key(held));
        let jobs: BTreeSet<&Job> = wanted.values().flatten().collect();
        self.jobs.retain(|job, _| jobs.contains(job));
        for job in jobs {
            self.jobs.entry(job.clone()).or_insert_with(|| JobState {
                due_ms: now_ms,
                ..JobState::default()
            });
        }
        for (target, jobs) in wanted {
            let port = self.ports.entry(target).or_default();
            if port.jobs != jobs {
                port.jobs = jobs;
                self.evaluate(target);
            }
        }
    }

    /// The jobs to do now; each is not due again before its outcome is known.
    pub fn take_due(&mut self, now_ms: u64) -> Vec<Job> {
        let mut due = Vec::new();
        for (job, state) in &mut self.jobs {
            if !state.is_running && state.due_ms <= now_ms {
                state.is_running = true;
                due.push(job.clone());
            }
        }
        due
    }

    /// When the next job is due, if any is waiting.
    #[must_use]
    pub fn next_due_ms(&self) -> Option<u64> {
        let waiting = self.jobs.values().filter(|state| !state.is_running);
        waiting.map(|state| state.due_ms).min()
    }

    /// The outcome of a job. A failure is checked again after a quarter of the interval.
    pub fn outcome(&mut self, job: &Job, outcome: Outcome, now_ms: u64) {
        let interval_ms = match &job.look {
            Look::Declared(check) => check.interval_ms,
            Look::Port { .. } | Look::Listener { .. } => None,
        };
        let interval_ms = interval_ms.unwrap_or(self.interval_ms);
        let Some(state) = self.jobs.get_mut(job) else {
            return;
        };
        let has_changed = state.take(outcome, now_ms);
        state.is_running = false;
        let is_doubtful = state.failures > 0 && state.failures < FAILURE_THRESHOLD;
        let may_hang = state.failures == 0 && state.queue.probes > 0;
        let wait_ms = if is_doubtful {
            interval_ms / 4
        } else if may_hang && state.verdict != Some(Verdict::Hangs) {
            // While a busy program takes some, others come: a few probes do not tell it from one that hangs.
            interval_ms.min(HANGS_AFTER_MS / 8)
        } else {
            interval_ms
        };
        state.due_ms = now_ms.saturating_add(wait_ms);
        if has_changed {
            let ports = self.ports.range(range_of(job.address));
            let of_job = ports.filter(|(_, port)| port.jobs.contains(job));
            let targets: Vec<Target> = of_job.map(|(target, _)| *target).collect();
            for target in targets {
                self.evaluate(target);
            }
        }
    }

    /// Draws the conclusion for a port, once all its jobs were done.
    fn evaluate(&mut self, target: Target) {
        let Some(port) = self.ports.get_mut(&target) else {
            return;
        };
        let (mut hangs, mut problem) = (false, None);
        for job in &port.jobs {
            match self.jobs.get(job).and_then(|state| state.verdict.as_ref()) {
                None => return,
                Some(Verdict::Passes) => {}
                Some(Verdict::Hangs) => hangs = true,
                Some(Verdict::Fails(why)) => {
                    problem.get_or_insert_with(|| describe(job, why));
                }
            }
        }
        let health = PortHealth {
            target,
            is_ready: problem.is_none() && !hangs,
            hangs: problem.is_none() && hangs,
            problem: match problem {
                Some(problem) => problem.into(),
                None if hangs => HANGS.into(),
                None => "".into(),
            },
        };
        if port.health.as_ref() != Some(&health) {
            port.health = Some(health);
            self.changed.insert(target.address);
        }
    }

    /// Addresses with a port whose readiness changed since the last call, with all ports of each. Those with a port
    /// of which nothing is known yet wait: a report without it would take the endpoint out of services.
    pub fn take_changes(&mut self) -> Vec<(IpAddr, Vec<PortHealth>)> {
        let known = self.reports(&self.changed);
        for (address, _) in &known {
            self.changed.remove(address);
        }
        known
    }

    /// Everything that is known, to report it to a new session.
    #[must_use]
    pub fn all(&self) -> Vec<(IpAddr, Vec<PortHealth>)> {
        self.reports(&self.ports.keys().map(|target| target.address).collect())
    }

    /// Those of the addresses whose ports all have a result.
    fn reports(&self, addresses: &BTreeSet<IpAddr>) -> Vec<(IpAddr, Vec<PortHealth>)> {
        let report = |address: &IpAddr| {
            let ports = self.ports.range(range_of(*address));
            let health: Option<_> = ports.map(|(_, port)| port.health.clone()).collect();
            Some((*address, health?))
        };
        addresses.iter().filter_map(report).collect()
    }

    /// Known ports of one address.
    #[must_use]
    pub fn ports_of(&self, address: IpAddr) -> Vec<PortHealth> {
        let ports = self.ports.range(range_of(address));
        ports.filter_map(|(_, port)| port.health.clone()).collect()
    }
}

/// All targets of one address.
fn range_of(address: IpAddr) -> std::ops::RangeInclusive<Target> {
    let target = |port, protocol| Target {
        address,
        port,
        protocol,
    };
    target(0, 0)..=target(u16::MAX, u8::MAX)
}

/// Names the check, if a service has declared it, and the problem.
fn describe(job: &Job, why: &str) -> String {
    let Look::Declared(check) = &job.look else {
        return why.to_owned();
    };
    let port = check.port;
    match &check.question {
        Question::Tcp => format!("check TCP {port}: {why}"),
        Question::Http { path, .. } => format!("check HTTP {port}{path}: {why}"),
        Question::Grpc { service } => format!("check GRPC {port} {service}: {why}"),
    }
}

#[cfg(test)]
mod tests;

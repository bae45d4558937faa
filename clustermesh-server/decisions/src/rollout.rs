//! Upgrades of the machines' agents, batch by batch.
//!
//! The operator's command repeats [`plan_step`], so a rollout begins no batch once that command has ended. The store holds only the
//! present batch. All progress follows from what the machines say about their programs.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_rpc::v1::{AgentUpgrade, Machine, UpgradeMachinesRequest, UpgradeMachinesResponse};
use serde::{Deserialize, Serialize};

use crate::agent_programs::{self, Program};
use crate::allocate::Plan;
use crate::draft::Draft;
use crate::enrolment::machines;
use crate::members::machine;
use crate::reader::Reader;
use crate::sessions::is_connected;

/// The key of the present [`Batch`].
pub const BATCH_KEY: &str = "clustermesh.io/alloc/upgrades/batch";
/// Most machines in a batch.
pub const BATCH_MACHINES_MAX: u32 = 500;
/// Time for a batch: the longest download, and a trial.
const BATCH_MINUTES: i64 = 15;

/// SHA-256 of the agents that a server offers, by processor architecture.
pub type Offer = BTreeMap<String, String>;

/// The machines that upgrade now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Batch {
    rollout: u64,
    programs: Offer,
    machines: BTreeSet<String>,
    ends_unix_ms: i64,
}

impl Batch {
    /// The stored batch; an empty one if there is none. A machine that has joined since does not inherit its name's order.
    #[must_use]
    pub fn read(reader: &dyn Reader) -> Self {
        let stored = reader.get(BATCH_KEY.as_bytes());
        let batch = stored.and_then(|kv| serde_json::from_slice(&kv.value).ok());
        let mut batch: Self = batch.unwrap_or_default();
        let begun_unix_ms = batch.ends_unix_ms - BATCH_MINUTES * 60_000;
        batch.machines.retain(|name| {
            machine(reader, name).is_some_and(|record| record.joined_unix_ms <= begun_unix_ms)
        });
        batch
    }

    /// The same without machines if its time is over. A machine that returns late must not upgrade unwatched.
    #[must_use]
    pub fn in_force(reader: &dyn Reader, now_unix_ms: i64) -> Self {
        let mut batch = Self::read(reader);
        if now_unix_ms >= batch.ends_unix_ms {
            batch.machines.clear();
        }
        batch
    }

    /// Whether any machine must upgrade.
    #[must_use]
    pub fn has_machines(&self) -> bool {
        !self.machines.is_empty()
    }

    /// The order for this machine's session.
    #[must_use]
    pub fn order(&self, node: &str) -> Option<AgentUpgrade> {
        self.machines.contains(node).then(|| AgentUpgrade {
            rollout: self.rollout,
            programs: self.programs.clone(),
        })
    }

    /// Whether this machine has an order that it has neither carried out nor turned down.
    fn awaits(&self, node: &str, program: Option<&Program>) -> bool {
        self.machines.contains(node)
            && program.is_some_and(|program| program.failed_rollout != self.rollout)
            && standing(program, &self.programs).is_due()
    }
}

/// A machine's agent against an offer.
#[derive(Debug, PartialEq, Eq)]
enum Standing {
    Current,
    Outdated,
    Failed(String),
    Refused(String),
}

impl Standing {
    /// A machine that has failed gets an order even if it has the offered agent, because that ends its condition.
    const fn is_due(&self) -> bool {
        matches!(self, Self::Outdated | Self::Failed(_))
    }
}

fn standing(program: Option<&Program>, offer: &Offer) -> Standing {
    let Some(program) = program else {
        let reason = "its agent has not connected yet";
        return Standing::Refused(reason.to_owned());
    };
    match offer.get(&program.architecture) {
        _ if !program.refusal.is_empty() => Standing::Refused(program.refusal.clone()),
        None => Standing::Refused(format!(
            "the server offers no agent for {}",
            program.architecture
        )),
        _ if !program.failure.is_empty() => Standing::Failed(program.failure.clone()),
        Some(wanted) if *wanted == program.sha256 && !program.on_trial => Standing::Current,
        Some(_) => Standing::Outdated,
    }
}

/// Adds the state of its agent to a machine in the operator's list.
pub fn describe(reader: &dyn Reader, batch: &Batch, offer: &Offer, machine: &mut Machine) {
    let program = agent_programs::read(reader, &machine.name);
    let (state, reason) = match standing(program.as_ref(), offer) {
        _ if batch.awaits(&machine.name, program.as_ref()) => ("upgrading", String::new()),
        Standing::Current => ("current", String::new()),
        Standing::Outdated => ("outdated", String::new()),
        Standing::Failed(reason) => ("failed", reason),
        Standing::Refused(reason) => ("refused", reason),
    };
    let program = program.unwrap_or_default();
    (machine.upgrade, machine.upgrade_reason) = (state.to_owned(), reason);
    (machine.agent_version, machine.architecture) = (program.version, program.architecture);
}

/// Why a rollout takes no step.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RolloutError {
    /// A field is out of range.
    #[error("a rollout needs a number, and a batch of 1 to {BATCH_MACHINES_MAX} machines")]
    Request,
    /// No member has this name.
    #[error("no machine is called {0:?}: `clustermesh vm list` shows the machines")]
    UnknownMachine(String),
    /// Machines would get an agent that no first batch has tried.
    #[error(
        "the server's agent has changed during the rollout: upgrade all servers, then run the command again"
    )]
    OfferChanged,
}

/// A machine as a rollout sees it.
#[derive(Debug)]
pub struct Member {
    program: Option<Program>,
    is_connected: bool,
}

/// All machines that are not revoked. It takes too long for a plan, for which Raft waits. An outdated result only delays a step.
#[must_use]
pub fn members(reader: &dyn Reader) -> BTreeMap<String, Member> {
    let mut members = BTreeMap::new();
    for (name, record) in machines(reader) {
        if !record.revoked {
            let member = Member {
                program: agent_programs::read(reader, &name),
                is_connected: is_connected(reader, &name),
            };
            members.insert(name, member);
        }
    }
    members
}

/// Plans the next batch, if the last one has succeeded.
///
/// # Errors
/// See [`RolloutError`].
pub fn plan_step(
    reader: &dyn Reader,
    members: &BTreeMap<String, Member>,
    asked: &UpgradeMachinesRequest,
    offer: &Offer,
    now_unix_ms: i64,
) -> Result<Plan<UpgradeMachinesResponse>, RolloutError> {
    let mut batch = Batch::read(reader);
    let (before, mut draft) = (batch.clone(), Draft::new(reader));
    let result = step(&mut batch, members, asked, offer, now_unix_ms)?;
    if batch != before {
        draft.guard(BATCH_KEY);
        draft.put(BATCH_KEY, serde_json::to_vec(&batch).unwrap_or_default());
    }
    Ok(Plan {
        txn: draft.into_txn(),
        result,
    })
}

fn step(
    batch: &mut Batch,
    members: &BTreeMap<String, Member>,
    asked: &UpgradeMachinesRequest,
    offer: &Offer,
    now_unix_ms: i64,
) -> Result<UpgradeMachinesResponse, RolloutError> {
    if asked.rollout == 0 || !(1..=BATCH_MACHINES_MAX).contains(&asked.batch_size) {
        return Err(RolloutError::Request);
    }
    let is_own = batch.rollout == asked.rollout;
    if is_own && batch.programs != *offer {
        return Err(RolloutError::OfferChanged);
    }
    let named: BTreeSet<&String> = asked.names.iter().collect();
    // A machine may leave during the rollout.
    if !is_own && let Some(name) = named.iter().find(|name| !members.contains_key(**name)) {
        return Err(RolloutError::UnknownMachine((*name).clone()));
    }
    let (mut answer, mut due) = (UpgradeMachinesResponse::default(), Vec::new());
    for (name, member) in members {
        let (name, program) = (name.clone(), member.program.as_ref());
        let is_awaited = batch.awaits(&name, program);
        let has_failed = program.is_some_and(|program| program.failed_rollout == asked.rollout);
        match standing(program, offer) {
            // Also the batch of an interrupted command must end first.
            _ if is_awaited && now_unix_ms < batch.ends_unix_ms => answer.batch.push(name),
            _ if !named.is_empty() && !named.contains(&name) => {}
            _ if is_awaited && is_own => {
                let reason = format!("it has not reported back within {BATCH_MINUTES} minutes");
                answer.failures.insert(name, reason);
            }
            Standing::Failed(reason) if has_failed => drop(answer.failures.insert(name, reason)),
            Standing::Current => answer.current += 1,
            Standing::Refused(reason) => drop(answer.skipped.insert(name, reason)),
            _ if member.is_connected => due.push(name),
            _ => drop(answer.skipped.insert(name, "it is not connected".into())),
        }
    }
    if answer.batch.is_empty() && answer.failures.is_empty() {
        let size = if is_own { asked.batch_size } else { 1 };
        answer.batch = next_batch(&mut due, members, offer, size as usize);
        *batch = Batch {
            rollout: asked.rollout,
            programs: offer.clone(),
            machines: answer.batch.iter().cloned().collect(),
            ends_unix_ms: now_unix_ms + BATCH_MINUTES * 60_000,
        };
    }
    if !answer.batch.is_empty() && answer.failures.is_empty() {
        answer.skipped.clear();
    }
    answer.waiting = u32::try_from(due.len()).unwrap_or(u32::MAX);
    Ok(answer)
}

/// Takes the next machines out of `due`. One alone tries each processor's agent, until some machine runs that.
fn next_batch(
    due: &mut Vec<String>,
    members: &BTreeMap<String, Member>,
    offer: &Offer,
    size: usize,
) -> Vec<String> {
    let program = |name: &String| members.get(name)?.program.as_ref();
    let proven: BTreeSet<&String> = (members.keys().filter_map(program))
        .filter(|program| standing(Some(program), offer) == Standing::Current)
        .map(|program| &program.architecture)
        .collect();
    // A machine that always fails must not keep the others from their upgrade.
    due.sort_by_key(|name| program(name).is_some_and(|program| !program.failure.is_empty()));
    let (mut batch, mut tried) = (Vec::new(), BTreeSet::new());
    due.retain(|name| {
        let is_taken = batch.len() < size
            && program(name).is_some_and(|program| {
                proven.contains(&program.architecture) || tried.insert(&program.architecture)
            });
        if is_taken {
            batch.push(name.clone());
        }
        !is_taken
    });
    batch
}

#[cfg(test)]
mod tests;

//! The conditions of the store's replicas, as one of them sees them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::mesh::{
    ENROLMENT_REFUSED, HISTORY_FAILING, REPLICA_UNREACHABLE, SERVER_TASK_FAILS,
};
use clustermesh_conditions::catalogue::steps::PORT_FULL;
use clustermesh_conditions::servers::store_alarm;
use clustermesh_process::step::{self, Purpose};
use clustermesh_raft::ReplicaId;
use parking_lot::Mutex;

use crate::metrics::Flag;
use crate::store::Store;

/// Every message to another replica has them.
const TOLD_STEPS_MAX: usize = 16;

/// The gossip between the replicas keeps it current; clones share it.
#[derive(Clone, Debug, Default)]
pub struct ReplicaHealth {
    own_history_failing: Flag,
    faults: Arc<Mutex<BTreeSet<(ReplicaId, Fault)>>>,
    failing_steps: Arc<Mutex<BTreeMap<ReplicaId, Vec<Condition>>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    Unreachable,
    HistoryFailing,
}

impl ReplicaHealth {
    /// The history's task sets the flag.
    #[must_use]
    pub fn new(own_history_failing: Flag) -> Self {
        Self {
            own_history_failing,
            ..Self::default()
        }
    }

    pub(super) fn is_own_history_failing(&self) -> bool {
        self.own_history_failing.get()
    }

    pub(super) fn set(&self, replica: ReplicaId, fault: Fault, holds: bool) {
        let mut faults = self.faults.lock();
        if holds {
            faults.insert((replica, fault));
        } else {
            faults.remove(&(replica, fault));
        }
    }

    /// These conditions have no object yet.
    pub(super) fn own_failing_steps() -> Vec<Condition> {
        let raise = |(purpose, cause)| match purpose {
            Purpose::Accept => PORT_FULL.raise("", cause),
            Purpose::Enrol => ENROLMENT_REFUSED.raise("", cause),
            _ => SERVER_TASK_FAILS.raise("", cause),
        };
        let failing = step::failing().into_iter();
        failing.take(TOLD_STEPS_MAX).map(raise).collect()
    }

    pub(super) fn set_failing_steps(&self, replica: ReplicaId, steps: Vec<Condition>) {
        self.failing_steps.lock().insert(replica, steps);
    }

    /// Counts this replica, and the others that take its messages.
    pub(super) fn count_reachable(&self, store: &Store) -> usize {
        let (members, faults) = (store.members(), self.faults.lock());
        let is_lost = |id| faults.contains(&(id, Fault::Unreachable));
        members.iter().filter(|member| !is_lost(member.id)).count()
    }

    pub(super) fn conditions(&self, store: &Store) -> Vec<Condition> {
        self.set(
            store.member_id(),
            Fault::HistoryFailing,
            self.is_own_history_failing(),
        );
        let members = store.replica().status().members;
        let object = |id: ReplicaId| {
            let member = members.iter().find(|member| member.id == id)?;
            Some(format!("replica {}", member.node.name))
        };
        let mut found = Vec::new();
        let own = object(store.member_id()).unwrap_or_else(|| "server".to_owned());
        let mut add = |object: String, steps: &[Condition]| {
            found.extend(steps.iter().map(|step| Condition {
                object: object.clone(),
                ..step.clone()
            }));
        };
        add(own, &Self::own_failing_steps());
        self.failing_steps
            .lock()
            .retain(|replica, steps| object(*replica).map(|name| add(name, steps)).is_some());
        for alarm in store.read(|state| Vec::from_iter(state.alarms())) {
            // An alarm outlasts its replica, and etcd's clients may raise one for any id.
            let object = object(alarm.member_id).unwrap_or_else(|| "store".to_owned());
            let name = alarm.kind().as_str_name().trim_start_matches("ALARM_KIND_");
            found.push(store_alarm(&object, name));
        }
        self.faults.lock().retain(|(replica, fault)| {
            let Some(object) = object(*replica) else {
                return false;
            };
            found.push(match fault {
                Fault::Unreachable => {
                    REPLICA_UNREACHABLE.raise(object, "it takes no messages at its peer URL")
                }
                Fault::HistoryFailing => {
                    HISTORY_FAILING.raise(object, clustermesh_history::FAILING)
                }
            });
            true
        });
        found
    }
}

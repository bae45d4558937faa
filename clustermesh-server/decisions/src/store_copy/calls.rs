//! Decides when a server calls which VM, and what the answers mean.
//!
//! A VM without a session is called so that it finds this server. The others are called to learn beforehand whether that would work.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use clustermesh_api::records::{Session, SessionState};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::store_copy::{VM_NO_STABLE_ADDRESS, VM_NOT_RETURNED};
use clustermesh_conditions::list::merged;

use super::restore::is_from_backup;
use super::vms::{call_address, decode};
use crate::enrolment::machines;
use crate::{Reader, keys};

const CALLS_PER_ROUND_MAX: usize = 256;
/// After so many rounds, a VM is probably off, or behind a firewall.
const QUICK_CALLS: u32 = 120;
const SLOW_PAUSE: Duration = Duration::from_secs(30);
const CHECK_PAUSE: Duration = Duration::from_mins(10);

/// The result of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// No VM of this cluster has answered.
    Silent,
    /// The VM has answered.
    Answered {
        /// It has a session with some server.
        has_session: bool,
        /// This server's certificate names the address from which the VM saw the call come.
        can_verify: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Presence {
    Connected,
    Stale,
    /// It has had no session since the store started from its copy.
    NotReturned {
        is_backup: bool,
    },
}

/// The facts about a VM that decide its calls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vm {
    address: Option<IpAddr>,
    encrypts_host: bool,
    /// The entry point outlasts the servers.
    has_entry_point: bool,
    presence: Presence,
}

/// Reads all VMs that have had a session, by name. An entry point at the nodes' own addresses is lost with them.
#[must_use]
pub fn read_vms(
    reader: &dyn Reader,
    cluster: &str,
    is_entry_point_stable: bool,
) -> Vec<(String, Vm)> {
    let is_backup = is_from_backup(reader);
    let read = |name: String| {
        let record = decode(&reader.get(&keys::node(cluster, &name))?.value)?;
        let session = Session::decode(&reader.get(&keys::session(&name))?.value).ok()?;
        let presence = match session.state {
            SessionState::Connected => Presence::Connected,
            SessionState::Stale if session.instance_id.is_empty() => {
                Presence::NotReturned { is_backup }
            }
            SessionState::Stale => Presence::Stale,
        };
        Some((
            name,
            Vm {
                address: call_address(&record),
                encrypts_host: record.encryption_key != 0,
                has_entry_point: is_entry_point_stable
                    && record.extension.as_ref().is_some_and(|own| own.relayed),
                presence,
            },
        ))
    };
    machines(reader)
        .into_iter()
        .filter_map(|(name, _)| read(name))
        .collect()
}

#[derive(Debug)]
struct Entry {
    vm: Vm,
    outcome: Option<Outcome>,
    calls: u32,
    due: Duration,
}

impl Entry {
    /// Further calls would take VMs from the backup's original as soon as that restarts.
    const fn is_with_original(&self) -> bool {
        matches!(
            (self.vm.presence, self.outcome),
            (
                Presence::NotReturned { is_backup: true },
                Some(Outcome::Answered {
                    has_session: true,
                    ..
                })
            )
        )
    }

    /// Says why a new server's call would not bring this VM back.
    const fn obstacle(&self) -> Option<&'static str> {
        Some(match self.outcome {
            _ if self.vm.address.is_none() => "it is behind NAT",
            _ if self.vm.encrypts_host => {
                "with `encryption.nodes`, it accepts nothing from a node that it does not know"
            }
            Some(Outcome::Silent) => {
                "it does not answer the servers at TCP port 4247, which needs an open firewall"
            }
            Some(Outcome::Answered {
                can_verify: false, ..
            }) => "the servers' calls reach it from an address that is not in their certificates",
            _ => return None,
        })
    }

    fn condition(&self) -> Option<Condition> {
        match self.vm.presence {
            _ if self.is_with_original() => Some(Condition {
                remedy: "shut one of the two clusters down; if this one stays, delete its server pods, so that they call again".to_owned(),
                ..VM_NOT_RETURNED.raise("", "this cluster was restored from a backup, but the VM has a session with the original")
            }),
            Presence::NotReturned { .. } => {
                let reason = match (self.outcome, self.obstacle()) {
                    (Some(Outcome::Answered { has_session: true, .. }), _) => "it has a session with a replaced server, whose machine must be shut down".to_owned(),
                    (_, Some(obstacle)) => format!("it is off, or knows no address that leads to them; calls do not help, because {obstacle}"),
                    (_, None) => "it opens no session; run `clustermesh-vm doctor` there".to_owned(),
                };
                Some(VM_NOT_RETURNED.raise("", format!("the VM has not found the new servers: {reason}")))
            }
            Presence::Connected => {
                let cause = format!("the VM may not return after the loss of all nodes: {}", self.obstacle()?);
                Some(VM_NO_STABLE_ADDRESS.raise("", cause))
            }
            Presence::Stale => None,
        }
    }
}

/// One server's calls. Times count from its start.
#[derive(Debug, Default)]
pub struct Calls(BTreeMap<String, Entry>);

impl Calls {
    /// Takes the present VMs, and returns those to call now. With a stable address of the servers, connected VMs need no check.
    pub fn round(
        &mut self,
        vms: Vec<(String, Vm)>,
        has_stable_address: bool,
        now: Duration,
    ) -> Vec<(String, IpAddr)> {
        let mut before = std::mem::take(&mut self.0);
        for (name, vm) in vms {
            if !(has_stable_address || vm.has_entry_point) || vm.presence != Presence::Connected {
                let known = before.remove(&name).filter(|entry| entry.vm == vm);
                self.0.insert(
                    name,
                    known.unwrap_or(Entry {
                        vm,
                        outcome: None,
                        calls: 0,
                        due: now,
                    }),
                );
            }
        }
        let original_runs = self.0.values().any(Entry::is_with_original);
        let is_due = |entry: &Entry| {
            entry.due <= now
                && !(original_runs && matches!(entry.vm.presence, Presence::NotReturned { .. }))
        };
        let mut due = Vec::from_iter(self.0.iter().filter(|(_, entry)| is_due(entry)));
        due.sort_by_key(|(_, entry)| entry.due);
        let callable = due
            .into_iter()
            .filter_map(|(name, entry)| Some((name.clone(), entry.vm.address?)));
        callable.take(CALLS_PER_ROUND_MAX).collect()
    }

    /// Takes the result of a call.
    pub fn note(&mut self, name: &str, outcome: Outcome, now: Duration) {
        let Some(entry) = self.0.get_mut(name) else {
            return;
        };
        (entry.outcome, entry.calls) = (Some(outcome), entry.calls.saturating_add(1));
        entry.due = now;
        if entry.vm.presence == Presence::Connected && outcome != Outcome::Silent {
            (entry.calls, entry.due) = (0, now + CHECK_PAUSE);
        } else if entry.calls > QUICK_CALLS {
            entry.due += SLOW_PAUSE;
        }
    }

    /// Names the VMs that have not returned, and those that would not.
    #[must_use]
    pub fn conditions(&self) -> Vec<Condition> {
        merged(
            self.0
                .iter()
                .filter_map(|(name, entry)| Some((name.as_str(), entry.condition()?))),
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn vm(presence: Presence) -> Vm {
        Vm {
            address: Some([192, 0, 2, 1].into()),
            encrypts_host: false,
            has_entry_point: false,
            presence,
        }
    }

    #[test]
    fn answers_decide_the_condition_and_the_next_call() {
        let answered = |has_session, can_verify| Outcome::Answered {
            has_session,
            can_verify,
        };
        let (connected, lost) = (
            || vm(Presence::Connected),
            |is_backup| vm(Presence::NotReturned { is_backup }),
        );
        let (fine, silent) = (answered(true, true), Outcome::Silent);
        for (vm, is_stable, outcome, cause, is_called_again) in [
            (connected(), false, fine, None, false),
            (connected(), false, silent, Some("4247"), true),
            (connected(), true, silent, None, false),
            (
                connected(),
                false,
                answered(true, false),
                Some("certificates"),
                false,
            ),
            (
                Vm {
                    address: None,
                    ..connected()
                },
                false,
                fine,
                Some("NAT"),
                false,
            ),
            (
                Vm {
                    encrypts_host: true,
                    ..connected()
                },
                false,
                fine,
                Some("encryption.nodes"),
                false,
            ),
            (vm(Presence::Stale), true, silent, None, true),
            // Its session with the lost servers has not timed out yet.
            (lost(false), false, fine, Some("replaced server"), true),
            (
                lost(true),
                true,
                answered(false, true),
                Some("not found"),
                true,
            ),
            (lost(true), false, fine, Some("the original"), false),
        ] {
            let (mut calls, vms) = (Calls::default(), vec![("db".to_owned(), vm)]);
            for (name, _) in calls.round(vms.clone(), is_stable, Duration::ZERO) {
                calls.note(&name, outcome, Duration::ZERO);
            }
            assert_eq!(
                !calls.round(vms, is_stable, SLOW_PAUSE).is_empty(),
                is_called_again,
                "{calls:?}"
            );
            match (&calls.conditions()[..], cause) {
                ([], None) => {}
                ([found], Some(cause)) if found.cause.contains(cause) => {
                    assert_eq!(found.nodes, ["db"])
                }
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn one_vm_with_the_original_ends_the_calls_to_all() {
        let vms = ["a", "b"].map(|name| {
            (
                name.to_owned(),
                vm(Presence::NotReturned { is_backup: true }),
            )
        });
        let mut calls = Calls::default();
        assert_eq!(calls.round(vms.to_vec(), false, Duration::ZERO).len(), 2);
        calls.note(
            "a",
            Outcome::Answered {
                has_session: true,
                can_verify: true,
            },
            Duration::ZERO,
        );
        assert!(calls.round(vms.to_vec(), false, CHECK_PAUSE).is_empty());
    }

    proptest! {
        #[test]
        fn silent_vms_keep_no_other_from_its_call(count in 1..3 * CALLS_PER_ROUND_MAX) {
            let vms = Vec::from_iter((0..count).map(|number| (number.to_string(), vm(Presence::Stale))));
            let (mut calls, mut called) = (Calls::default(), BTreeSet::new());
            for second in 0..3 {
                let due = calls.round(vms.clone(), false, Duration::from_secs(second));
                prop_assert!(due.len() <= CALLS_PER_ROUND_MAX);
                for (name, _) in due {
                    calls.note(&name, Outcome::Silent, Duration::from_secs(second + 1));
                    called.insert(name);
                }
            }
            prop_assert_eq!(called.len(), count);
        }
    }
}

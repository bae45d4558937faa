//! Orders the rounds with the policy compiler, which works on snapshots and may lag.
//!
//! Each change of the compiler's input makes a new *version*. A new address waits until the policies of its version are in the
//! kernel, and backend lists leave it out meanwhile. Removals never wait, so a slow compilation cannot delay a failover.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use clustermesh_ebpf_abi::{BackendValue, FrontendKey, IpcacheKey, RESERVED_IDENTITY_MAX};

use super::Model;
use crate::kernel::tables::{Key, Tables, host_key, ip};
use crate::policy::{FqdnCache, IDENTITY_ORPHAN};
use crate::progress::Vector;
use crate::shared::Shared;

/// The inputs of the policy compiler that are no records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyInputs {
    /// The identities of this node's pods, and of those that are being added.
    pub identities: BTreeSet<u32>,
    /// A number that changes with `names`.
    pub names_version: u64,
    /// The addresses of the FQDNs that policies allow.
    pub names: Arc<FqdnCache>,
    /// See [`crate::policy::PolicyRecords::has_proxy`].
    pub has_proxy: bool,
    /// See [`crate::policy::PolicyRecords::observed_ports`].
    pub observed_ports: BTreeSet<u16>,
    /// See [`crate::policy::PolicyRecords::is_enforced_for_node`].
    pub is_enforced_for_node: bool,
    /// See [`crate::policy::PolicyRecords::is_enforced_to_node`].
    pub is_enforced_to_node: bool,
}

/// One version of the compiler's input, besides the records.
#[derive(Clone, Debug, Default)]
pub struct PolicyJob {
    /// It is 0 before the first one.
    pub version: u64,
    /// The identities to compile for.
    pub own: BTreeSet<u32>,
    /// Those of them that keep their old entries beside the new ones.
    pub kept: BTreeSet<u32>,
    is_distrusted: bool,
}

/// The result of one pass of the compiler.
#[derive(Clone, Debug, Default)]
pub struct PolicyMark {
    version: u64,
    /// The revisions of its snapshot; `None` if the kernel lacks some of their policies.
    revisions: Option<Vector>,
}

#[derive(Clone, Default)]
pub(super) struct Enforcement {
    inputs: Option<Shared<PolicyInputs>>,
    /// Identities that running pods are about to get.
    pub(super) next: BTreeSet<u32>,
    job: Shared<PolicyJob>,
    /// The first version after the last listing, or after the store became trusted. `None` until that version exists.
    baseline: Option<u64>,
    written: PolicyMark,
    has_news: bool,
    /// Entries of the ipcache, with the identity and the version for which each waits.
    addresses: Shared<HashMap<IpcacheKey, (u32, u64)>>,
    /// Frontends whose lists lack such addresses.
    frontends: Shared<HashSet<FrontendKey>>,
}

impl Enforcement {
    fn waits(&self, backend: &BackendValue) -> bool {
        self.addresses.contains_key(&host_key(ip(&backend.address)))
    }

    pub(super) fn begin_listing(&mut self) {
        (self.baseline, self.addresses, self.frontends) = Default::default();
    }
}

impl Model {
    pub(super) fn set_policy_inputs(&mut self, inputs: PolicyInputs) {
        self.enforcement.inputs = Some(Shared::new(inputs));
        self.policies.has_changed = true;
    }

    pub(super) fn note_policies_written(&mut self, mark: PolicyMark) {
        (self.enforcement.written, self.enforcement.has_news) = (mark, true);
    }

    /// The inputs that were observed last.
    #[must_use]
    pub fn policy_inputs(&self) -> Option<&PolicyInputs> {
        self.enforcement.inputs.as_deref()
    }

    /// The latest version for the compiler.
    #[must_use]
    pub fn policy_job(&self) -> &PolicyJob {
        &self.enforcement.job
    }

    /// The result of compiling this snapshot. New addresses go on even after an incomplete pass, but the revision does not.
    #[must_use]
    pub fn policy_mark(&self, is_complete: bool) -> PolicyMark {
        PolicyMark {
            version: self.enforcement.job.version,
            revisions: is_complete.then(|| self.planned.clone()),
        }
    }

    /// The version of the compiler's last pass.
    #[must_use]
    pub const fn policies_written(&self) -> u64 {
        self.enforcement.written.version
    }

    /// True once after a pass of the compiler.
    pub fn take_policies_written(&mut self) -> bool {
        std::mem::take(&mut self.enforcement.has_news)
    }

    /// Whether the kernel has all policies of the last listing. Later changes may still be on their way.
    #[must_use]
    pub fn has_policies_in_force(&self) -> bool {
        let Enforcement {
            written, baseline, ..
        } = &self.enforcement;
        written.revisions.is_some() && baseline.is_some_and(|first| first <= written.version)
    }

    /// Returns the revisions whose policies the kernel has, given that it has the last plan.
    pub(super) fn enforced_revisions(&mut self) -> Option<Vector> {
        if self.enforcement.inputs.is_some() && !self.has_policies_in_force() {
            return None;
        }
        let Enforcement {
            inputs,
            job,
            written,
            ..
        } = &mut self.enforcement;
        if inputs.is_none() || (written.version == job.version && written.revisions.is_some()) {
            written.revisions = Some(self.planned.clone());
        }
        written.revisions.clone()
    }

    /// Completes the policies' records, and makes a new version if anything has changed.
    pub(super) fn prepare_policies(&mut self) {
        let Some(inputs) = self.enforcement.inputs.clone() else {
            return;
        };
        let mut own = &inputs.identities | &self.enforcement.next;
        self.retain_policies(&own);
        // The identity is closed before any pod gets it.
        if !self.retained.reused().is_empty() {
            own.insert(IDENTITY_ORPHAN);
        }
        self.note_issuers();
        // Identities and nodes change most often, and no name or port depends on them.
        let has_new_names = self.policies.has_changed;
        let (has_changed, is_distrusted) = (self.take_policies_changed(), self.is_distrusted());
        let job = &self.enforcement.job;
        if !has_changed && job.own == own && job.is_distrusted == is_distrusted {
            return;
        }
        let version = job.version + 1;
        if self.enforcement.baseline.is_none() || job.is_distrusted != is_distrusted {
            self.enforcement.baseline = Some(version);
        }
        let records = &mut self.policies.records;
        records.has_proxy = inputs.has_proxy;
        records.observed_ports.clone_from(&inputs.observed_ports);
        records.is_enforced_for_node = inputs.is_enforced_for_node;
        records.is_enforced_to_node = inputs.is_enforced_to_node;
        if has_new_names {
            self.set_known_names(&inputs.names);
        }
        let kept = self.kept_identities(&own);
        self.enforcement.job = Shared::new(PolicyJob {
            version,
            own,
            kept,
            is_distrusted,
        });
    }

    /// Takes out the keys that must wait for the compiler, and adds those whose wait is over. Returns the tables to plan for.
    pub(super) fn hold_unenforced(&mut self, keys: &mut HashSet<Key>) -> Tables {
        let (state, actual, mut moved) = (&mut self.enforcement, &self.actual, Vec::new());
        let (version, written) = (state.job.version, state.written.version);
        // Egress rules wait for addresses that the records have left out, so those cannot wait for the rules.
        if written < version && !self.remote_pods.are_new {
            let has_policies = !self.policies.records.is_empty();
            keys.retain(|key| {
                let Key::Ipcache(key) = key else { return true };
                let (new, old) = (self.wanted.ipcache.get(key), actual.ipcache.get(key));
                let Some(new) = new.filter(|new| {
                    old.is_none_or(|old| old.identity != new.identity)
                        && (has_policies || new.identity > RESERVED_IDENTITY_MAX)
                }) else {
                    return true;
                };
                if state
                    .addresses
                    .get(key)
                    .is_none_or(|of| of.0 != new.identity)
                {
                    state.addresses.insert(*key, (new.identity, version));
                }
                // The address's earlier node may leave the maps meanwhile.
                let has_moved = old.is_some_and(|old| old.node_index != new.node_index);
                if has_moved {
                    moved.push(*key);
                }
                has_moved
            });
        }
        if state.has_news {
            let released = state
                .addresses
                .extract_if(|_, (_, version)| *version <= written);
            keys.extend(
                released
                    .map(|(key, _)| Key::Ipcache(key))
                    .filter(|key| self.wanted.contains(key)),
            );
            state.addresses.shrink_to_fit();
            for frontend in state.frontends.drain() {
                self.services.mark_frontend(&frontend);
            }
        }
        for key in keys.iter().filter(|_| !state.addresses.is_empty()) {
            if let Key::Frontend(frontend) = key
                && self
                    .wanted
                    .backends_of(frontend)
                    .iter()
                    .any(|of| state.waits(of))
            {
                self.services.mark_frontend(frontend);
            }
        }
        moved.retain(|key| state.addresses.contains_key(key));
        self.settle_services();
        // No record has changed since the version was made.
        self.policies.has_changed &= self.enforcement.inputs.is_none();
        keys.extend(std::mem::take(&mut self.dirty));
        let mut wanted = self.wanted.clone();
        for key in &moved {
            wanted.ipcache.remove(key);
        }
        wanted
    }

    /// Takes new backends out of a list while their addresses wait, unless no other would be left.
    pub(super) fn leave_out_unenforced(
        &mut self,
        frontend: &FrontendKey,
        list: &mut Vec<BackendValue>,
    ) {
        let state = &self.enforcement;
        if state.addresses.is_empty() {
            return;
        }
        let in_use = self.actual.backends_of(frontend);
        let waits = |backend: &BackendValue| state.waits(backend) && !in_use.contains(backend);
        if (1..list.len()).contains(&list.iter().filter(|of| waits(of)).count()) {
            list.retain(|of| !waits(of));
            self.enforcement.frontends.insert(*frontend);
        }
    }
}

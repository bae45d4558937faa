//! Gives each container its own plan, in pods with a `containerSelector`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use clustermesh_api::tetragon::Container;
use clustermesh_ebpf_runtime::hold::waiting_key;
use clustermesh_runtime_core::selection::Selection;

use super::{GRACE_TICKS, Tracer};
use crate::cgroups::Cgroup;
use crate::containers::describe;
use crate::datapath::monotonic_ns;

/// A pod whose containers can differ in their policies.
pub(super) struct Split {
    pub cgroup: Cgroup,
    pub sandbox: String,
    /// The plan with all of them.
    pub plan: u64,
    /// New containers wait for their plans even while this process is down.
    pub waits: bool,
    pub selection: Selection,
    /// By their cgroups.
    pub containers: BTreeMap<u64, Container>,
}

impl Tracer {
    /// Writes the plans of the pod's containers. Returns the ID of one that has no bundle.
    pub(super) fn split(&mut self, split: &mut Split, only_new: bool) -> Result<Option<String>> {
        self.datapath.set_holding(true)?;
        // This entry makes the kernel look for containers, and announce new ones.
        self.set_container([split.cgroup.id, split.plan], split.plan)?;
        if split.waits {
            self.set_container(waiting_key(split.cgroup.id, split.plan), split.plan)?;
        }
        let listed = self.hierarchy.containers(&split.cgroup, &mut self.found);
        split
            .containers
            .retain(|cgroup, _| listed.contains_key(cgroup));
        let mut unknown = None;
        for (cgroup, id) in listed {
            let container = split.containers.get(&cgroup).cloned();
            if only_new && container.is_some() {
                continue;
            }
            let container = container.unwrap_or_else(|| describe(&self.host_run, &id));
            if container.name.is_empty() {
                // A sandbox has no name. Only a bundle adds the runtime to the ID.
                if container.id == id && id != split.sandbox {
                    unknown = Some(id);
                }
                continue;
            }
            let plan = split.selection.plan(Some(&container));
            split.containers.insert(cgroup, container);
            self.datapath.add_table(&plan)?;
            self.set_container([cgroup, split.plan], plan.id)?;
            self.names.plans.insert(plan.id, plan);
        }
        Ok(unknown)
    }

    /// Gives new containers their plans, and lets them start. A fault shows again at the next full pass, which reports it.
    pub(super) fn admit_containers(&mut self) -> Result<()> {
        let waiting = self.datapath.hold.waiting()?;
        if waiting.has_new_containers {
            let mut splits = std::mem::take(&mut self.splits);
            for split in splits.values_mut() {
                self.has_garbage |= self.split(split, true).is_err();
            }
            self.splits = splits;
            self.found = None;
        }
        self.datapath.hold.release(waiting, monotonic_ns()?)
    }

    fn set_container(&mut self, key: [u64; 2], plan: u64) -> Result<()> {
        if self.containers.get(&key) != Some(&plan) {
            self.datapath.set_container(key, Some(plan))?;
            let before = self.containers.insert(key, plan);
            self.retired_tables
                .extend(before.map(|plan| (plan, GRACE_TICKS)));
        }
        Ok(())
    }

    /// Deletes the entries of ended containers and of replaced plans.
    pub(super) fn keep_containers(&mut self) -> Result<()> {
        self.found = None;
        self.splits.retain(|pod, _| self.traced.contains_key(pod));
        let mut kept = BTreeSet::new();
        for (pod, split) in &self.splits {
            kept.extend(split.waits.then_some(waiting_key(*pod, split.plan)));
            kept.extend(
                split
                    .containers
                    .keys()
                    .chain([pod])
                    .map(|cgroup| [*cgroup, split.plan]),
            );
        }
        for (key, plan) in self.containers.extract_if(.., |key, _| !kept.contains(key)) {
            self.datapath.set_container(key, None)?;
            self.retired_tables.insert(plan, GRACE_TICKS);
        }
        self.datapath.set_holding(!self.splits.is_empty())
    }
}

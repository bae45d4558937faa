//! Network policies while a new store may lack some. Nobody deleted those, so they stay in force.
//!
//! Map entries name identities by number, and a new store may number them differently. So the node retains records: the
//! policies, CIDR groups and labels that the store has not named. It compiles them together with the store's own, which always win.
//!
//! Rules also depend on Services and nodes, which the store may lack too. An identity therefore keeps its old
//! entries beside the new ones, but only until its labels or one of its policies change.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use clustermesh_api::mutants::Fix;

use super::{PolicyName, PolicyRecords, PolicyRef, PolicyTables, Subject};
use crate::shared::Shared;

/// Identity of a pod without a Workload whose number now means other labels. It gets and sends nothing. Cilium calls this
/// number `unmanaged`.
pub const IDENTITY_ORPHAN: u32 = 3;

/// The records that a node has from before the last listing.
#[derive(Clone, Debug, Default)]
pub struct Retained {
    /// Empty once the store is trusted.
    earlier: PolicyRecords,
    /// The last listing has been completed from `earlier`.
    is_merged: bool,
    policies: Shared<BTreeSet<PolicyRef>>,
    subjects: Shared<HashSet<u32>>,
    groups: BTreeSet<Box<str>>,
    /// Own identities whose old entries are void.
    revised: BTreeSet<u32>,
    /// Labels of the identities of this node's pods. These stay as long as the pods do.
    own: Shared<BTreeMap<u32, Subject>>,
    /// Those of them that the store has given to other labels.
    reused: BTreeSet<u32>,
}

impl Retained {
    /// Takes the records of the agent's last run.
    pub fn restore(&mut self, earlier: PolicyRecords, own: &BTreeSet<u32>) {
        self.own = labels_of(own, &earlier);
        self.earlier = earlier;
    }

    pub(crate) const fn earlier(&self) -> &PolicyRecords {
        &self.earlier
    }

    /// Returns the labels that `now` has although the store lacks them.
    pub(crate) fn lost_labels(&self, now: &PolicyRecords) -> PolicyRecords {
        let labels = |id: &u32| Some((*id, now.subjects.get(id)?.clone()));
        PolicyRecords {
            subjects: self.subjects.iter().filter_map(labels).collect(),
            ..PolicyRecords::default()
        }
    }

    pub(crate) fn begin_listing(&mut self, records: PolicyRecords) {
        // Otherwise `records` are part of a listing that broke off.
        if std::mem::take(&mut self.is_merged) {
            self.earlier = records;
        }
        self.policies.clear();
        self.subjects.clear();
        self.groups.clear();
    }

    pub(crate) fn forget_subject(&mut self, identity: u32) {
        self.subjects.remove(&identity);
    }

    pub(crate) fn forget_group(&mut self, name: &str) {
        self.groups.remove(name);
    }

    pub(crate) fn forget_policy(&mut self, policy: &PolicyRef) {
        self.policies.remove(policy);
    }

    /// Adds the retained records to `now`, or takes them out again. Returns whether that changed anything.
    pub(crate) fn update(
        &mut self,
        now: &mut PolicyRecords,
        audited: &PolicyRecords,
        own: &BTreeSet<u32>,
        is_distrusted: bool,
    ) -> bool {
        let is_new = !std::mem::replace(&mut self.is_merged, true);
        if is_new && is_distrusted {
            self.merge(now, audited);
        }
        let mut has_changed = !is_distrusted && self.release(now, own);
        for (identity, labels) in self.own.iter().filter(|(id, _)| own.contains(*id)) {
            match now.subjects.get(identity) {
                Some(known) if known == labels => {}
                Some(_) => _ = self.reused.insert(*identity),
                None => {
                    has_changed = true;
                    self.subjects.insert(*identity);
                    now.subjects.insert(*identity, labels.clone());
                }
            }
        }
        if own.len() != self.own.len()
            || own
                .iter()
                .any(|id| self.own.get(id) != now.subjects.get(id))
        {
            self.own = labels_of(own, now);
        }
        has_changed || is_new
    }

    fn merge(&mut self, now: &mut PolicyRecords, audited: &PolicyRecords) {
        let (old, names) = (&self.earlier, &mut self.policies);
        names.extend(
            fill(&mut now.policies, &old.policies, &audited.policies).map(PolicyRef::of_kubernetes),
        );
        names.extend(fill(&mut now.cilium, &old.cilium, &audited.cilium).map(PolicyRef::of_cilium));
        names.extend(fill(&mut now.tiers, &old.tiers, &audited.tiers).map(PolicyRef::in_tier));
        for (name, group) in old.groups.iter() {
            if !now.groups.contains_key(name) {
                Arc::make_mut(&mut now.groups).insert(name.clone(), group.clone());
                self.groups.insert(name.clone());
            }
        }
        for (identity, labels) in &old.subjects {
            now.subjects.get_or_insert_with(*identity, || {
                self.subjects.insert(*identity);
                labels.clone()
            });
        }
    }

    fn release(&mut self, now: &mut PolicyRecords, own: &BTreeSet<u32>) -> bool {
        if !self.earlier.is_empty() || !self.earlier.subjects.is_empty() {
            self.earlier = PolicyRecords::default();
        }
        self.revised.clear();
        let gone = std::mem::take(&mut self.policies);
        let mut has_changed = !gone.is_empty();
        if has_changed {
            now.policies
                .retain(|name, _| !gone.contains(&PolicyRef::of_kubernetes(name)));
            now.cilium
                .retain(|name, _| !gone.contains(&PolicyRef::of_cilium(name)));
            now.tiers
                .retain(|name, _| !gone.contains(&PolicyRef::in_tier(name)));
        }
        for name in std::mem::take(&mut self.groups) {
            has_changed |= Arc::make_mut(&mut now.groups).remove(&name).is_some();
        }
        for identity in self.subjects.extract_if(|id| !own.contains(id)) {
            has_changed |= now.subjects.remove(&identity).is_some();
        }
        has_changed
    }

    /// Returns the identities that keep their old entries.
    pub(crate) fn unchanged(&mut self, now: &PolicyRecords, own: &BTreeSet<u32>) -> BTreeSet<u32> {
        if Fix::Revision.is_left_out() {
            return own.clone();
        }
        let old = &self.earlier;
        let is_regrouped = old
            .groups
            .iter()
            .any(|(name, group)| now.groups.get(name).is_some_and(|new| new != group));
        let is_revised = |identity: &u32| {
            now.subjects.get(identity).is_some_and(|of| {
                is_regrouped || old.subjects.get(identity) != Some(of) || !old.selects_like(now, of)
            })
        };
        // If a change is undone, the kernel still has the entries from between.
        self.revised.extend(own.iter().copied().filter(is_revised));
        own - &self.revised
    }

    /// Whether old entries with this number may have meant other labels than it has `now`.
    #[must_use]
    pub fn is_relabelled(&self, now: &PolicyRecords, identity: u32) -> bool {
        let labels = now.subjects.get(&identity);
        labels.is_some()
            && labels != self.earlier.subjects.get(&identity)
            && !Fix::Revision.is_left_out()
    }

    /// Whether `held` is known to have meant other labels than `listed` means `now`.
    pub(crate) fn had_other_labels(&self, held: u32, now: &PolicyRecords, listed: u32) -> bool {
        let both = self
            .earlier
            .subjects
            .get(&held)
            .zip(now.subjects.get(&listed));
        both.is_some_and(|(before, after)| before != after && before.cluster() == after.cluster())
    }

    pub(crate) const fn is_merged(&self) -> bool {
        self.is_merged
    }

    /// Returns the kernel's tables without the entries that name such a number.
    #[must_use]
    pub fn valid(&self, now: &PolicyRecords, held: &PolicyTables) -> PolicyTables {
        let mut valid = held.clone();
        valid
            .entries
            .retain(|key, _| !self.is_relabelled(now, key.other));
        valid
    }

    /// Whether the records have every policy that the node had before.
    #[must_use]
    pub fn lacks_no_policy(&self) -> bool {
        self.is_merged && self.policies.is_empty()
    }

    /// The policies that are in force although the store lacks them.
    #[must_use]
    pub fn policies(&self) -> &BTreeSet<PolicyRef> {
        &self.policies
    }

    /// Identities of this node's pods that the store has given to other labels.
    #[must_use]
    pub const fn reused(&self) -> &BTreeSet<u32> {
        &self.reused
    }

    /// No pod has these identities in their old meaning any more.
    pub fn forget_reused(&mut self, done: &BTreeSet<u32>) {
        self.reused.retain(|identity| !done.contains(identity));
    }
}

fn labels_of(own: &BTreeSet<u32>, records: &PolicyRecords) -> Shared<BTreeMap<u32, Subject>> {
    let labels = |id: &u32| Some((*id, records.subjects.get(id)?.clone()));
    own.iter().filter_map(labels).collect()
}

/// Adds the `old` policies that the store has in neither mode, and returns their names.
fn fill<'a, R: Clone>(
    now: &mut BTreeMap<PolicyName, R>,
    old: &'a BTreeMap<PolicyName, R>,
    audited: &BTreeMap<PolicyName, R>,
) -> std::vec::IntoIter<&'a PolicyName> {
    let mut added = Vec::new();
    for (name, rules) in old {
        if !now.contains_key(name) && !audited.contains_key(name) {
            now.insert(name.clone(), rules.clone());
            added.push(name);
        }
    }
    added.into_iter()
}

//! Keeps entries of the kernel that a new store does not list, until their records are known to be gone.
//!
//! A store that was lost and made anew is empty at first. Nobody deleted the records that it lacks:
//!
//! * Entries of a peer stay until the new store's copy of that peer is complete. They go earlier if the new server is
//!   not configured with the peer, or no longer has its configuration.
//! * Own entries stay until [`ABSENCE_GRACE_MS`] has passed. In that time every node opens a session and claims its own
//!   again. On Kubernetes the store soon knows which nodes it still awaits, and then only their entries stay. Policies always get the
//!   whole grace: an operator who restores a cluster may create them last.
//!
//! Records that the new store has named once are deleted like any others.

use std::collections::{BTreeSet, HashMap, HashSet};

use clustermesh_ebpf_abi::{BackendValue, FRONTEND_STANDBY, FrontendKey, NODE_INDEX_LOCAL};

use super::Model;
use crate::change::Change;
use crate::kernel::tables::{Key, ip};
use crate::policy::{PolicyRecords, PolicyRef, Retained, Rules};
use crate::records::ClusterName;
use crate::shared::{Shared, SharedMap};

/// Own entries that a new store lacks stay so long, milliseconds.
pub const ABSENCE_GRACE_MS: u64 = 600_000;

/// Entries of the kernel that the store has never named.
#[derive(Clone, Default)]
pub(super) struct Absence {
    /// Nodes, their addresses and ipcache entries.
    keys: Shared<HashSet<Key>>,
    /// Frontends, each with the backends that the store has not named for it.
    frontends: Shared<HashMap<FrontendKey, HashSet<BackendValue>>>,
    /// The nodes' names before the listing, by index. The kernel has none.
    names: SharedMap<u32, Box<str>>,
    /// The nodes that the store awaits, until the entries of all others are given up.
    pub(super) awaited: Option<BTreeSet<String>>,
    own_until_ms: Option<u64>,
    /// The kernel's entries are from another store, and this one may not have everything yet.
    distrusted: bool,
}

impl Absence {
    /// Another listing decides anew; a grace that runs goes on.
    pub(super) fn begin_listing(&mut self, names: &SharedMap<u32, Box<str>>) {
        let earlier = std::mem::replace(&mut self.names, names.clone());
        for (index, name) in &earlier {
            if self.keys.contains(&Key::Node(*index)) {
                self.names.get_or_insert_with(*index, || name.clone());
            }
        }
        self.awaited = None;
        self.keys = Shared::default();
        self.frontends.clear();
    }

    /// The frontend was removed by its owner.
    pub(super) fn forget_frontend(&mut self, key: &FrontendKey) {
        self.frontends.remove(key);
    }

    /// Completes a frontend's list by the backends that the kernel has and the store has not named yet.
    pub(super) fn complete(&mut self, key: &FrontendKey, list: &mut Vec<BackendValue>) {
        if let Some(missing) = self.frontends.get_mut(key) {
            missing.retain(|backend| !list.contains(backend));
            list.extend(missing.iter());
        }
    }
}

impl Model {
    /// The running listing is from another store than the kernel's entries: entries that it lacks stay for now. To be
    /// called between [`Model::begin_listing`] and [`Model::end_listing`].
    pub fn distrust_absence(&mut self, now_ms: u64) {
        let actual = &self.actual;
        let is_of_service = |key: &Key| matches!(key, Key::Frontend(_) | Key::List(_));
        self.absence.keys = actual.keys().filter(|key| !is_of_service(key)).collect();
        let backends =
            |key: &FrontendKey| (*key, actual.backends_of(key).iter().copied().collect());
        let in_use = actual.frontends.keys();
        let in_use = in_use.filter(|key| key.reserved & FRONTEND_STANDBY == 0);
        self.absence.frontends = in_use.map(backends).collect();
        self.absence
            .own_until_ms
            .get_or_insert(now_ms.saturating_add(ABSENCE_GRACE_MS));
        self.absence.distrusted = true;
        // After a rollback, the store gives these revisions to other changes.
        self.applied = Default::default();
    }

    /// Completes the listed policies by the [`Retained`] ones. `own` are the identities of this node's pods.
    pub fn retain_policies(&mut self, own: &BTreeSet<u32>) {
        let (is_distrusted, reused) = (self.is_distrusted(), self.retained.reused().len());
        if self.awaits_own_records() && !self.retained.is_merged() {
            self.dispute_addresses();
        }
        let of = &mut self.policies;
        if self
            .retained
            .update(&mut of.records, &of.audited, own, is_distrusted)
        {
            of.together = Default::default();
            of.has_changed = true;
            self.egress.has_changed = true;
        }
        self.workloads_changed |= self.retained.reused().len() != reused;
    }

    /// A record that the store names is its own from then on.
    pub(super) fn end_retention(&mut self, change: &Change) {
        let named = match change {
            Change::Identity { identity, .. } => return self.retained.forget_subject(*identity),
            Change::CidrGroup { name, .. } => return self.retained.forget_group(name),
            Change::Policy { policy, .. } => PolicyRef::of_kubernetes(policy),
            Change::CiliumPolicy { policy, .. } => PolicyRef::of_cilium(policy),
            Change::ClusterPolicy { policy, .. } => PolicyRef::in_tier(policy),
            Change::AuditedPolicy { policy, rules } => match rules {
                Rules::Kubernetes(_) => PolicyRef::of_kubernetes(policy),
                Rules::Cilium(_) => PolicyRef::of_cilium(policy),
                Rules::InTier(_) => PolicyRef::in_tier(policy),
            },
            _ => return,
        };
        self.retained.forget_policy(&named);
    }

    /// Those of the `own` identities that keep their old policy entries beside the new ones. Call it for each compilation.
    pub fn kept_identities(&mut self, own: &BTreeSet<u32>) -> BTreeSet<u32> {
        if !self.is_distrusted() {
            return BTreeSet::new();
        }
        self.retained.unchanged(&self.policies.records, own)
    }

    /// Whether a new store has all policies and nodes that this node knew before.
    #[must_use]
    pub fn has_known_policies_and_nodes(&self) -> bool {
        let is_node = |key: &Key| matches!(key, Key::Node(_));
        self.retained.lacks_no_policy() && !self.absence.keys.iter().any(is_node)
    }

    /// The policies and labels from before the last listing.
    #[must_use]
    pub const fn retained(&self) -> &Retained {
        &self.retained
    }

    /// The policies and labels that the next run needs beside the cached records; `None` while a listing leaves that open.
    ///
    /// With a trusted store, those are only the labels of running pods whose identities it has lost.
    #[must_use]
    pub fn policies_for_next_run(&self) -> Option<PolicyRecords> {
        let now = &self.policies.records;
        let mut all = match (self.is_distrusted(), self.listing) {
            (true, true) => self.retained.earlier().clone(),
            (true, false) => now.clone(),
            (false, true) => return None,
            (false, false) => return Some(self.retained.lost_labels(now)),
        };
        // A large mesh has too many identities to store them after each change.
        let own = self.own_identities_in(&all);
        all.subjects = own.map(|(id, labels)| (id, labels.clone())).collect();
        Some(all)
    }

    /// True while a new store may still lack records of this cluster.
    #[must_use]
    pub fn awaits_own_records(&self) -> bool {
        self.absence.distrusted && self.absence.own_until_ms.is_some()
    }

    /// True from [`Model::distrust_absence`] on until the grace is over and every known peer's copy is complete.
    #[must_use]
    pub fn is_distrusted(&self) -> bool {
        self.absence.distrusted
            && (self.absence.own_until_ms.is_some() || self.sources.unsynced().next().is_some())
    }

    /// Takes all peers with which the store's server is configured. Entries of other clusters are given up once each of
    /// these peers has said its cluster id. Until then nobody knows whose entries are whose.
    pub fn peers_configured(&mut self, peers: &[ClusterName]) {
        let ids = peers.iter().map(|peer| self.sources.id_of(peer));
        let Some(mut ids) = ids.collect::<Option<HashSet<u16>>>() else {
            return;
        };
        ids.insert(self.settings.cluster_id);
        let of_nodes = self.actual.nodes.values().map(|node| node.cluster_id);
        let backends = self.absence.frontends.values().flatten();
        let kept: HashSet<u16> = of_nodes.chain(backends.map(|of| of.cluster_id)).collect();
        for id in &kept - &ids {
            self.give_up(id);
        }
    }

    /// Entries that stay although the store does not name them.
    #[must_use]
    pub fn kept_entries(&self) -> usize {
        let of_frontends = self.absence.frontends.iter().map(|(key, missing)| {
            let unnamed = !self.wanted.frontends.contains_key(key);
            missing.len() + usize::from(unnamed)
        });
        self.absence.keys.len() + of_frontends.sum::<usize>()
    }

    /// Those entries by their addresses, which is all that the kernel knows of them.
    pub(super) fn kept_objects(&self) -> impl Iterator<Item = String> {
        let frontends = self.absence.frontends.iter().filter_map(|(key, missing)| {
            let service = format!(
                "service {} port {}",
                ip(&key.address),
                u16::from_be_bytes(key.port_be)
            );
            if !self.wanted.frontends.contains_key(key) {
                return Some(service);
            }
            Some(format!(
                "backend {} of {service}",
                ip(&missing.iter().next()?.address)
            ))
        });
        frontends.chain(self.absence.keys.iter().filter_map(|key| match key {
            Key::Ipcache(key) => Some(format!("address {}", ip(&key.address))),
            Key::NodeAddress(address) => Some(format!("node address {}", ip(address))),
            Key::Node(index) => Some(format!(
                "node at {}",
                ip(&self.actual.nodes.get(index)?.endpoint)
            )),
            _ => None,
        }))
    }

    /// Time goes on: own entries that the store still does not name are given up when their grace is over.
    pub fn pass_time(&mut self, now_ms: u64) {
        self.refused.pass_time(now_ms);
        if !self.listing
            && let Some(awaited) = self.absence.awaited.take()
        {
            self.give_up_own(&self.indexes_of_awaited(&awaited));
        }
        if self.listing || self.absence.own_until_ms.is_none_or(|until| now_ms < until) {
            return;
        }
        self.absence.own_until_ms = None;
        self.end_disputes();
        self.give_up_own(&HashSet::new());
    }

    /// After a restart of the agent, a retained node has no name, and could be any of the awaited ones.
    fn indexes_of_awaited(&self, awaited: &BTreeSet<String>) -> HashSet<u32> {
        let is_awaited = |index: &u32| {
            if *index == NODE_INDEX_LOCAL {
                return awaited.contains(&*self.settings.node);
            }
            let name = self
                .nodes
                .names
                .get(index)
                .or_else(|| self.absence.names.get(index));
            name.map_or(!awaited.is_empty(), |name| awaited.contains(&**name))
        };
        let indexes = self.actual.nodes.keys().copied().chain([NODE_INDEX_LOCAL]);
        indexes.filter(is_awaited).collect()
    }

    /// Gives up the services that the store lacks, and own entries except those of the nodes with the `spared` indexes.
    fn give_up_own(&mut self, spared: &HashSet<u32>) {
        self.give_up_except(self.settings.cluster_id, spared);
        self.absence.frontends.retain(|key, missing| {
            let is_named = self.wanted.frontends.contains_key(key);
            if !is_named {
                let held = self.actual.frontends.get(key);
                self.dirty.insert(Key::Frontend(*key));
                self.dirty.extend(held.map(|held| Key::List(held.list_id)));
            }
            is_named && !missing.is_empty()
        });
    }

    /// The store has listed this cluster completely: entries that it lacks are given up.
    pub(super) fn give_up(&mut self, cluster_id: u16) {
        self.give_up_except(cluster_id, &HashSet::new());
    }

    fn give_up_except(&mut self, cluster_id: u16, spared: &HashSet<u32>) {
        let is_spared = |backend: &BackendValue| {
            !spared.is_empty()
                && self
                    .actual
                    .owner_of(ip(&backend.address))
                    .is_some_and(|owner| spared.contains(&owner.node_index))
        };
        let is_given_up = |key: &Key| {
            let owner = self.actual.cluster_of(key);
            owner.is_none_or(|owner| owner == cluster_id)
                && self
                    .actual
                    .node_index_of(key)
                    .is_none_or(|index| !spared.contains(&index))
        };
        let given_up = self.absence.keys.extract_if(is_given_up);
        self.dirty.extend(given_up);
        for (key, missing) in self.absence.frontends.iter_mut() {
            let before = missing.len();
            missing.retain(|backend| backend.cluster_id != cluster_id || is_spared(backend));
            if missing.len() != before {
                self.services.mark_frontend(key);
            }
        }
    }

    /// Takes out the keys by which a plan would remove an entry that the store has never named.
    pub(super) fn keep_absent(&mut self, keys: &mut HashSet<Key>) {
        let (absent, frontends) = (&mut self.absence.keys, &self.absence.frontends);
        if absent.is_empty() && frontends.is_empty() {
            return;
        }
        let (wanted, actual) = (&self.wanted, &self.actual);
        let lists: HashSet<u32> = frontends
            .keys()
            .filter(|key| !wanted.frontends.contains_key(key))
            .filter_map(|key| actual.frontends.get(key))
            .map(|value| value.list_id)
            .collect();
        keys.retain(|key| match key {
            key if wanted.contains(key) => {
                // The store has named it now.
                absent.remove(key);
                true
            }
            Key::Frontend(key) => !frontends.contains_key(key),
            Key::List(list_id) => !lists.contains(list_id),
            key => !absent.contains(key),
        });
    }
}

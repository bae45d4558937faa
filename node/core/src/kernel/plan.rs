//! The difference between wanted and actual maps, as ordered steps. Every prefix of them is safe.
//!
//! An entry is written before others refer to it, and removed after them. The order of writes is node, node address,
//! ipcache, backends, frontend; then that of removals is frontend, backends, ipcache, node address, node.

use std::collections::{HashMap, HashSet};
use std::hash::Hash;

use clustermesh_ebpf_abi::{
    Address, BackendKey, BackendValue, FrontendKey, FrontendValue, IpcacheKey, IpcacheValue,
    NodeAddressValue, NodeValue,
};

use self::Entries::{Delete, Upsert};
use crate::kernel::tables::{Key, Tables};
use crate::shared::SharedMap;

/// Entries that a step writes to its map or removes from it, sorted by key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entries<K, V> {
    /// Written.
    Upsert(Vec<(K, V)>),
    /// Removed.
    Delete(Vec<K>),
}

impl<K: Copy + Eq + Hash, V: Copy> Entries<K, V> {
    /// Number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            Upsert(entries) => entries.len(),
            Delete(keys) => keys.len(),
        }
    }

    /// True if there is nothing to do.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// As [`Self::commit`], for one of the [`Tables`].
    pub(crate) fn commit_shared(&self, map: &mut SharedMap<K, V>)
    where
        K: Ord,
    {
        match self {
            Upsert(entries) => map.extend(entries.iter().copied()),
            Delete(keys) => {
                for key in keys {
                    map.remove(key);
                }
            }
        }
    }

    /// Records in `map` that the kernel took them.
    pub fn commit(&self, map: &mut HashMap<K, V>) {
        match self {
            Upsert(entries) => map.extend(entries.iter().copied()),
            Delete(keys) => {
                for key in keys {
                    map.remove(key);
                }
            }
        }
    }
}

/// Both sides of a map, and the differences that were found between them.
struct Sides<'a, K, V> {
    wanted: &'a SharedMap<K, V>,
    actual: &'a SharedMap<K, V>,
    upserts: Vec<(K, V)>,
    deletes: Vec<K>,
}

impl<'a, K: Copy + Ord + Hash, V: Copy + PartialEq> Sides<'a, K, V> {
    fn new(wanted: &'a SharedMap<K, V>, actual: &'a SharedMap<K, V>) -> Self {
        Self {
            wanted,
            actual,
            upserts: Vec::new(),
            deletes: Vec::new(),
        }
    }

    fn compare(&mut self, key: K) {
        match (self.wanted.get(&key), self.actual.get(&key)) {
            (Some(want), have) if have != Some(want) => self.upserts.push((key, *want)),
            (None, Some(_)) => self.deletes.push(key),
            _ => {}
        }
    }

    fn changes(self) -> [Entries<K, V>; 2] {
        sorted(self.upserts, self.deletes)
    }
}

fn sorted<K: Copy + Ord, V>(mut upserts: Vec<(K, V)>, mut deletes: Vec<K>) -> [Entries<K, V>; 2] {
    upserts.sort_unstable_by_key(|(key, _)| *key);
    deletes.sort_unstable();
    [Upsert(upserts), Delete(deletes)]
}

/// Returns what makes a map equal to `wanted`: the entries to write, and those to remove.
#[must_use]
pub fn changes<K: Copy + Ord + Hash, V: Copy + PartialEq>(
    wanted: &HashMap<K, V>,
    actual: &HashMap<K, V>,
) -> [Entries<K, V>; 2] {
    let new = wanted
        .iter()
        .filter(|(key, value)| actual.get(*key) != Some(*value));
    let unwanted = actual.keys().filter(|key| !wanted.contains_key(*key));
    sorted(
        new.map(|(key, value)| (*key, *value)).collect(),
        unwanted.copied().collect(),
    )
}

/// One call on one of the maps that follow records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nodes by index.
    Nodes(Entries<u32, NodeValue>),
    /// Underlay addresses.
    NodeAddresses(Entries<Address, NodeAddressValue>),
    /// Address prefixes.
    Ipcache(Entries<IpcacheKey, IpcacheValue>),
    /// Backends.
    Backends(Entries<BackendKey, BackendValue>),
    /// VIPs and ports.
    Frontends(Entries<FrontendKey, FrontendValue>),
}

/// Steps in their order; none is empty.
pub type Plan = Vec<Step>;

impl Step {
    /// The map that the step writes, as its pin is called, and the number of entries.
    #[must_use]
    pub fn extent(&self) -> (&'static str, usize) {
        match self {
            Self::Nodes(entries) => ("nodes", entries.len()),
            Self::NodeAddresses(entries) => ("node_addresses", entries.len()),
            Self::Ipcache(entries) => ("ipcache", entries.len()),
            Self::Backends(entries) => ("backends", entries.len()),
            Self::Frontends(entries) => ("frontends", entries.len()),
        }
    }

    /// Whether the step is safe although `missed`, an earlier one, was not made or only in part. A step is safe if it
    /// removes entries to which nothing refers. So a full map does not prevent removals, which may free capacity.
    #[must_use]
    pub fn may_follow_missed(&self, missed: &Self) -> bool {
        use Step::{Backends, Frontends, Ipcache, NodeAddresses, Nodes};
        match missed {
            Nodes(Upsert(_)) | NodeAddresses(Upsert(_)) | Ipcache(Upsert(_)) => matches!(
                self,
                Frontends(Delete(_)) | Backends(Delete(_)) | Ipcache(Delete(_))
            ),
            Backends(Upsert(_)) | Frontends(Upsert(_)) => matches!(
                self,
                Frontends(Delete(_))
                    | Ipcache(Delete(_))
                    | NodeAddresses(Delete(_))
                    | Nodes(Delete(_))
            ),
            Backends(Delete(_)) => matches!(
                self,
                Ipcache(Delete(_)) | NodeAddresses(Delete(_)) | Nodes(Delete(_))
            ),
            _ => false,
        }
    }
}

/// Every key of either side.
pub(crate) fn all_keys(wanted: &Tables, actual: &Tables) -> impl Iterator<Item = Key> {
    let unwanted = actual.keys().filter(move |key| !wanted.contains(key));
    wanted.keys().chain(unwanted)
}

/// Returns the steps that make `actual` equal to `wanted` in these keys.
#[must_use]
pub fn plan(keys: HashSet<Key>, wanted: &Tables, actual: &Tables) -> Plan {
    let mut nodes = Sides::new(&wanted.nodes, &actual.nodes);
    let mut node_addresses = Sides::new(&wanted.node_addresses, &actual.node_addresses);
    let mut ipcache = Sides::new(&wanted.ipcache, &actual.ipcache);
    let mut frontends = Sides::new(&wanted.frontends, &actual.frontends);
    let mut lists = Vec::new();
    for key in keys {
        match key {
            Key::Node(key) => nodes.compare(key),
            Key::NodeAddress(key) => node_addresses.compare(key),
            Key::Ipcache(key) => ipcache.compare(key),
            Key::Frontend(key) => frontends.compare(key),
            Key::List(list_id) => lists.push(list_id),
        }
    }
    let maps = [
        nodes.changes().map(Step::Nodes),
        node_addresses.changes().map(Step::NodeAddresses),
        ipcache.changes().map(Step::Ipcache),
        compare_lists(lists, wanted, actual).map(Step::Backends),
        frontends.changes().map(Step::Frontends),
    ];
    // Writes in this order, then removals in the opposite one.
    let (writes, removals): (Vec<_>, Vec<_>) = maps
        .into_iter()
        .map(|[write, removal]| (write, removal))
        .unzip();
    let steps = writes.into_iter().chain(removals.into_iter().rev());
    steps.filter(|step| step.extent().1 > 0).collect()
}

/// Backends are compared by list: the number of a list is never given to other contents.
fn compare_lists(
    mut lists: Vec<u32>,
    wanted: &Tables,
    actual: &Tables,
) -> [Entries<BackendKey, BackendValue>; 2] {
    let (mut upserts, mut deletes) = (Vec::new(), Vec::new());
    lists.sort_unstable();
    for list_id in lists {
        let key = |slot| BackendKey { list_id, slot };
        let want = wanted.lists.get(&list_id).map_or(&[][..], |list| list);
        let have = actual.lists.get(&list_id).map_or(&[][..], |list| list);
        for (slot, backend) in (0u32..).zip(want) {
            if have.get(slot as usize) != Some(backend) {
                upserts.push((key(slot), *backend));
            }
        }
        let held = (0u32..).zip(have).map(|(slot, _)| key(slot));
        let loose = actual.loose_backends.range(key(0)..=key(u32::MAX));
        let all = held.chain(loose.copied());
        deletes.extend(all.filter(|key| key.slot as usize >= want.len()));
    }
    [Upsert(upserts), Delete(deletes)]
}

impl Tables {
    /// Keeps only one copy of the large maps that equal the `wanted` ones.
    pub(crate) fn share_with(&mut self, wanted: &Self) {
        self.nodes.share_with(&wanted.nodes);
        self.node_addresses.share_with(&wanted.node_addresses);
        self.ipcache.share_with(&wanted.ipcache);
    }

    /// Records that the kernel took a step.
    pub fn commit(&mut self, step: &Step) {
        match step {
            Step::Nodes(entries) => entries.commit_shared(&mut self.nodes),
            Step::NodeAddresses(entries) => entries.commit_shared(&mut self.node_addresses),
            Step::Ipcache(entries) => entries.commit_shared(&mut self.ipcache),
            Step::Backends(Upsert(entries)) => self.commit_backends(entries),
            Step::Backends(Delete(keys)) => self.uncommit_backends(keys),
            Step::Frontends(entries) => entries.commit_shared(&mut self.frontends),
        }
    }

    fn commit_backends(&mut self, entries: &[(BackendKey, BackendValue)]) {
        for run in entries.chunk_by(|(a, _), (b, _)| a.list_id == b.list_id) {
            let Some((first, _)) = run.first() else {
                continue;
            };
            let mut list = self
                .lists
                .remove(&first.list_id)
                .unwrap_or_default()
                .to_vec();
            for (key, value) in run {
                self.loose_backends.remove(key);
                let slot = key.slot as usize;
                if let Some(place) = list.get_mut(slot) {
                    *place = *value;
                } else {
                    list.push(*value);
                }
            }
            self.lists.insert(first.list_id, list.into());
        }
    }

    fn uncommit_backends(&mut self, keys: &[BackendKey]) {
        for run in keys.chunk_by(|a, b| a.list_id == b.list_id) {
            let Some(first) = run.first() else { continue };
            for key in run {
                self.loose_backends.remove(key);
            }
            let mut list = self
                .lists
                .remove(&first.list_id)
                .unwrap_or_default()
                .to_vec();
            list.truncate(first.slot as usize);
            if !list.is_empty() {
                self.lists.insert(first.list_id, list.into());
            }
        }
    }
}

#[cfg(test)]
mod tests;

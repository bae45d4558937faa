//! The identities that each node runs. They follow from the kernel's ipcache, so they stay and go with its entries.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_ebpf_abi::{
    IpcacheKey, IpcacheValue, NODE_IDENTITY_BITS, NodeIdentityKey, RESERVED_IDENTITY_MAX,
};

use super::plan::Entries;
use crate::shared::SharedMap;

type Ipcache = SharedMap<IpcacheKey, IpcacheValue>;

/// Pairs of a node and a workload's identity.
#[derive(Clone, Debug, Default)]
pub struct NodeIdentities {
    /// The number of addresses of each pair.
    counts: SharedMap<IpcacheValue, u32>,
    /// Pairs that have come or gone; `None` while the contents of their map are not known.
    changed: Option<BTreeSet<IpcacheValue>>,
}

/// The calls that bring the map of these pairs up to date.
#[derive(Debug, PartialEq, Eq)]
pub enum Update {
    /// All that the map is to hold.
    Whole(BTreeMap<NodeIdentityKey, u32>),
    /// Writes, then removals.
    Changes([Entries<NodeIdentityKey, u32>; 2]),
}

fn key(pair: &IpcacheValue) -> NodeIdentityKey {
    NodeIdentityKey {
        prefix_len_bits: NODE_IDENTITY_BITS,
        node_index: pair.node_index,
        identity: pair.identity,
    }
}

impl NodeIdentities {
    /// Those of an ipcache.
    #[must_use]
    pub fn of(ipcache: &Ipcache) -> Self {
        let mut all = Self::default();
        for pair in ipcache.values() {
            all.add(*pair);
        }
        all
    }

    /// Follows a step that the kernel took. `before` is the ipcache without it.
    pub fn commit(&mut self, step: &Entries<IpcacheKey, IpcacheValue>, before: &Ipcache) {
        match step {
            Entries::Upsert(entries) => {
                for (key, pair) in entries {
                    self.add(*pair);
                    self.remove(before.get(key));
                }
            }
            Entries::Delete(keys) => {
                for key in keys {
                    self.remove(before.get(key));
                }
            }
        }
    }

    fn add(&mut self, pair: IpcacheValue) {
        if pair.identity <= RESERVED_IDENTITY_MAX {
            return;
        }
        let count = self.counts.get_or_insert_with(pair, || 0);
        *count += 1;
        if let (1, Some(changed)) = (*count, &mut self.changed) {
            changed.insert(pair);
        }
    }

    fn remove(&mut self, pair: Option<&IpcacheValue>) {
        let Some((pair, count)) = pair.and_then(|pair| Some((*pair, self.counts.get_mut(pair)?)))
        else {
            return;
        };
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&pair);
            if let Some(changed) = &mut self.changed {
                changed.insert(pair);
            }
        }
    }

    /// Returns what has changed since the last write.
    #[must_use]
    pub fn update(&self) -> Update {
        let Some(changed) = &self.changed else {
            return Update::Whole(self.counts.keys().map(|pair| (key(pair), 1)).collect());
        };
        let is_there = |pair: &&IpcacheValue| self.counts.contains_key(*pair);
        let (come, gone): (Vec<_>, Vec<_>) = changed.iter().partition(is_there);
        Update::Changes([
            Entries::Upsert(come.into_iter().map(|pair| (key(pair), 1)).collect()),
            Entries::Delete(gone.into_iter().map(key).collect()),
        ])
    }

    /// Notes the outcome of a write. After a failure, the next update is the whole map.
    pub fn set_written(&mut self, is_written: bool) {
        self.changed = is_written.then(BTreeSet::new);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;
    use crate::kernel::tables::host_key;

    proptest! {
        #[test]
        fn the_map_holds_exactly_the_workloads_of_the_ipcache(
            steps in prop::collection::vec((0..6_u8, prop::option::of((1..3_u32, 0..3_usize)), 0..8_u8), 0..60),
        ) {
            let (mut ipcache, mut all) = (Ipcache::new(), NodeIdentities::default());
            let mut kernel = HashMap::new();
            for (host, owner, then) in steps {
                let address = host_key([10, 2, 0, host].into());
                let step = match owner {
                    Some((node_index, which)) => {
                        let identity = [6, 70_000, 70_001][which];
                        Entries::Upsert(vec![(address, IpcacheValue { identity, node_index })])
                    }
                    None => Entries::Delete(vec![address]),
                };
                all.commit(&step, &ipcache);
                step.commit_shared(&mut ipcache);
                match then {
                    0 => all = NodeIdentities::of(&ipcache),
                    1 => all.set_written(false),
                    2..=4 => {}
                    _ => {
                        match all.update() {
                            Update::Whole(whole) => kernel = whole.into_iter().collect(),
                            Update::Changes(steps) => steps.iter().for_each(|step| step.commit(&mut kernel)),
                        }
                        all.set_written(true);
                        let workloads = ipcache.values().filter(|pair| pair.identity != 6);
                        let wanted: HashMap<_, _> = workloads.map(|pair| (key(pair), 1)).collect();
                        prop_assert_eq!(&kernel, &wanted);
                    }
                }
            }
        }
    }
}

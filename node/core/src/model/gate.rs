//! Holds back removals: nothing of a peer is removed before its copy has been seen in full.

use std::collections::HashSet;

use clustermesh_ebpf_abi::FRONTEND_STANDBY;

use super::Model;
use crate::kernel::tables::Key;

impl Model {
    /// Takes out the keys by which a plan would remove something of a peer that is not in sync.
    pub(super) fn hold_protected(&mut self, keys: &mut HashSet<Key>) {
        let protected: HashSet<u16> = self.sources.unsynced().collect();
        if protected.is_empty() {
            return;
        }
        let (wanted, actual) = (&self.wanted, &self.actual);
        let is_losing = |key: &Key| match key {
            Key::Frontend(key) if key.reserved & FRONTEND_STANDBY != 0 => false,
            Key::Frontend(key) if wanted.frontends.contains_key(key) => {
                let (have, want) = (actual.backends_of(key), wanted.backends_of(key));
                have.iter()
                    .any(|b| protected.contains(&b.cluster_id) && want.binary_search(b).is_err())
            }
            key if wanted.contains(key) => false,
            key => {
                let cluster_id = actual.cluster_of(key);
                cluster_id.is_some_and(|id| protected.contains(&id))
            }
        };
        let losing: Vec<Key> = keys.extract_if(is_losing).collect();
        for key in losing {
            if let Key::Frontend(frontend) = &key {
                // It goes on with its present list, so the new one is not written yet.
                let values = [wanted, actual].map(|side| side.frontends.get(frontend));
                for value in values.into_iter().flatten() {
                    keys.remove(&Key::List(value.list_id));
                    self.held.insert(Key::List(value.list_id));
                }
            }
            self.held.insert(key);
        }
    }

    /// A peer became complete: what was held back is looked at again.
    pub(super) fn release_protected(&mut self) {
        let held = std::mem::take(&mut self.held);
        self.dirty.extend(held.iter());
    }
}

//! The mesh's prefixes as this node has learnt them. Strict mode guards them where no record names an address's owner.
//!
//! They are kept over restarts and reboots until a source with a complete copy no longer names them. A source that is
//! silent, or whose copy is not complete, removes nothing.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use clustermesh_ebpf_abi::{
    MESH_LISTED, MESH_NODES, MESH_PODS, MESH_PREFIXES_MAX, MESH_VIRTUAL, MeshKey, MeshValue,
};
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::kernel::tables;
use crate::settings::EncryptionSettings;

/// Prefixes that are learnt at most: the rest of the map is capacity for the operator's, and for those not removed yet.
pub const MESH_PREFIXES_LEARNT_MAX: usize = MESH_PREFIXES_MAX as usize / 8 * 7;
/// A prefix that complete records do not name stays so long, milliseconds.
pub const MESH_PREFIX_GRACE_MS: u64 = 600_000;

/// Kind of the addresses in a prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PrefixKind {
    /// Pods.
    Pods,
    /// A node itself.
    Node,
}

/// A prefix of the mesh, and the cluster that has it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MeshPrefix {
    /// The cluster.
    pub cluster: Box<str>,
    /// Kind of its addresses.
    pub kind: PrefixKind,
    /// The prefix.
    pub prefix: IpNetwork,
}

/// Prefixes that need not be learnt.
#[derive(Clone, Copy, Debug)]
pub struct FixedPrefixes<'a> {
    /// Own cluster.
    pub cluster: &'a str,
    /// Its pod CIDRs.
    pub ranges: &'a [IpNetwork],
    /// Its ranges of VIPs.
    pub services: &'a [IpNetwork],
    /// Prefixes that the operator lists.
    pub listed: &'a [IpNetwork],
    /// This node's addresses: what goes to the host itself does not leave.
    pub addresses: &'a [IpAddr],
}

/// The learnt prefixes, each with the time since when the records no longer name it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeshPrefixes {
    learnt: BTreeMap<MeshPrefix, Option<u64>>,
    left_out: usize,
    /// Capacity beyond [`MESH_PREFIXES_LEARNT_MAX`].
    more: usize,
    is_exact: bool,
}

impl MeshPrefixes {
    /// Takes the prefixes that an earlier run has learnt, as far as they fit at this map scale.
    #[must_use]
    pub fn restored(stored: impl IntoIterator<Item = MeshPrefix>, scale: u32) -> Self {
        let more = MESH_PREFIXES_LEARNT_MAX * scale.saturating_sub(1) as usize;
        Self {
            more,
            learnt: stored
                .into_iter()
                .take(MESH_PREFIXES_LEARNT_MAX + more)
                .map(|prefix| (prefix, None))
                .collect(),
            left_out: 0,
            is_exact: false,
        }
    }

    /// Takes the prefixes that the records name now. `is_complete` says whether the records name all prefixes of a
    /// cluster.
    ///
    /// Only then are missing ones removed, and only after [`MESH_PREFIX_GRACE_MS`]: a store that was made anew lacks
    /// prefixes that come back soon. True if prefixes came or went.
    pub fn learn(
        &mut self,
        named: BTreeSet<MeshPrefix>,
        is_complete: impl Fn(&str) -> bool,
        now_ms: u64,
    ) -> bool {
        let (before, named_count) = (self.learnt.len(), named.len());
        self.learnt.retain(|held, absent_since_ms| {
            if named.contains(held) || !is_complete(&held.cluster) {
                *absent_since_ms = None;
                return true;
            }
            let since_ms = *absent_since_ms.get_or_insert(now_ms);
            now_ms.saturating_sub(since_ms) < MESH_PREFIX_GRACE_MS
        });
        let mut has_changed = self.learnt.len() != before;
        self.left_out = 0;
        for prefix in named {
            if self.learnt.contains_key(&prefix) {
                continue;
            }
            if self.learnt.len() < MESH_PREFIXES_LEARNT_MAX + self.more {
                self.learnt.insert(prefix, None);
                has_changed = true;
            } else {
                self.left_out += 1;
            }
        }
        self.is_exact = self.learnt.len() + self.left_out == named_count;
        has_changed
    }

    /// Removes prefixes without a grace, because they are known not to be the mesh's. True if any went.
    pub fn forget(&mut self, external: impl Iterator<Item = MeshPrefix>) -> bool {
        let before = self.learnt.len();
        for prefix in external {
            self.learnt.remove(&prefix);
        }
        self.learnt.len() != before
    }

    /// Begins the grace of absent prefixes anew. The records were out of reach, so that their absence means nothing.
    pub fn restart_grace(&mut self, now_ms: u64) {
        for since_ms in self.learnt.values_mut().flatten() {
            *since_ms = now_ms;
        }
    }

    #[cfg(test)]
    fn has_absent(&self) -> bool {
        self.learnt.values().any(Option::is_some)
    }

    /// Whether it has exactly the prefixes that the records named last, so that only a change of these matters.
    #[must_use]
    pub const fn is_exact(&self) -> bool {
        self.is_exact
    }

    /// All learnt prefixes, sorted.
    pub fn iter(&self) -> impl Iterator<Item = &MeshPrefix> {
        self.learnt.keys()
    }

    /// Prefixes that found no place.
    #[must_use]
    pub fn left_out(&self) -> usize {
        self.left_out
    }

    /// The kernel's entries. Prefixes of clusters that are not to be encrypted are exceptions from shorter ones.
    #[must_use]
    pub fn entries(
        &self,
        settings: &EncryptionSettings,
        fixed: &FixedPrefixes<'_>,
    ) -> HashMap<MeshKey, MeshValue> {
        let mut entries: HashMap<MeshKey, MeshValue> = HashMap::new();
        let mut add = |prefix: IpNetwork, flags: u32| {
            let entry = entries.entry(mesh_key(prefix));
            entry.or_insert(MeshValue { flags: 0 }).flags |= flags;
        };
        for learnt in self.iter() {
            let flags = match learnt.kind {
                _ if !settings.covers(&learnt.cluster, *learnt.cluster == *fixed.cluster) => 0,
                PrefixKind::Pods => MESH_PODS,
                PrefixKind::Node => MESH_NODES,
            };
            add(learnt.prefix, flags);
        }
        if settings.covers(fixed.cluster, true) {
            for prefix in fixed.ranges {
                add(*prefix, MESH_PODS);
            }
        }
        // Whatever its backends' clusters do: a backend can be anywhere.
        for prefix in fixed.services {
            add(*prefix, MESH_VIRTUAL);
        }
        for prefix in fixed.listed {
            add(*prefix, MESH_LISTED);
        }
        for ip in fixed.addresses {
            entries.insert(mesh_key((*ip).into()), MeshValue { flags: 0 });
        }
        entries
    }
}

/// The map's key of a prefix.
#[must_use]
pub fn mesh_key(prefix: IpNetwork) -> MeshKey {
    MeshKey {
        prefix_len_bits: tables::prefix_bits(prefix),
        address: tables::address(prefix.network()),
    }
}

#[cfg(test)]
mod tests;

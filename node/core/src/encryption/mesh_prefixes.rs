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

/// The learnt prefixes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeshPrefixes {
    /// With the number of nodes that have each.
    learnt: BTreeMap<MeshPrefix, u32>,
    /// Those that no node has, with the time since when complete records say so.
    absent: BTreeMap<MeshPrefix, Option<u64>>,
    /// At least those of `learnt`, from the first [`Self::learn`] on.
    clusters: BTreeSet<Box<str>>,
    left_out: usize,
    /// Capacity beyond [`MESH_PREFIXES_LEARNT_MAX`].
    more: usize,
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
                .map(|prefix| (prefix, 0))
                .collect(),
            ..Self::default()
        }
    }

    /// Takes the prefixes that the records name now, once for each node. `is_complete` says whether the records name all
    /// prefixes of a cluster.
    ///
    /// Only then are missing ones removed, and only after [`MESH_PREFIX_GRACE_MS`]: a store that was made anew lacks
    /// prefixes that come back soon. True if prefixes came or went.
    pub fn learn(
        &mut self,
        named: impl IntoIterator<Item = MeshPrefix>,
        is_complete: impl Fn(&str) -> bool,
        now_ms: u64,
    ) -> bool {
        let mut counts = BTreeMap::new();
        for prefix in named {
            *counts.entry(prefix).or_insert(0_u32) += 1;
        }
        for (held, count) in &mut self.learnt {
            *count = counts.remove(held).unwrap_or(0);
            if *count == 0 {
                self.absent.entry(held.clone()).or_default();
            } else {
                self.absent.remove(held);
            }
        }
        let has_expired = !self.expire(is_complete, now_ms).is_empty();
        let taken = self.room().min(counts.len());
        self.left_out = counts.len() - taken;
        self.learnt.extend(counts.into_iter().take(taken));
        let clusters = BTreeSet::from_iter(self.learnt.keys().map(|of| &*of.cluster));
        self.clusters = clusters.into_iter().map(Into::into).collect();
        has_expired || taken > 0
    }

    /// As [`Self::learn`], for the changes since, with true for each prefix that a node has got. Returns the prefixes that came or
    /// went; `None` if capacity is short, and [`Self::learn`] must choose among all.
    pub fn follow(
        &mut self,
        changes: Vec<(MeshPrefix, bool)>,
        is_complete: impl Fn(&str) -> bool,
        now_ms: u64,
    ) -> Option<Vec<MeshPrefix>> {
        if changes.len() > self.room() || (self.left_out > 0 && !self.absent.is_empty()) {
            return None;
        }
        let mut changed = Vec::new();
        for (prefix, is_added) in changes {
            if !self.has(&prefix) {
                self.clusters.insert(prefix.cluster.clone());
                changed.push(prefix.clone());
            }
            let count = self.learnt.entry(prefix.clone()).or_default();
            *count = count.saturating_add_signed(if is_added { 1 } else { -1 });
            if *count == 0 {
                self.absent.entry(prefix).or_default();
            } else {
                self.absent.remove(&prefix);
            }
        }
        changed.extend(self.expire(is_complete, now_ms));
        Some(changed)
    }

    fn room(&self) -> usize {
        (MESH_PREFIXES_LEARNT_MAX + self.more).saturating_sub(self.learnt.len())
    }

    /// Removes and returns the absent prefixes whose grace is over.
    fn expire(&mut self, is_complete: impl Fn(&str) -> bool, now_ms: u64) -> Vec<MeshPrefix> {
        let mut expired = Vec::new();
        self.absent.retain(|held, since_ms| {
            *since_ms = is_complete(&held.cluster).then_some(since_ms.unwrap_or(now_ms));
            let stays = since_ms
                .is_none_or(|since_ms| now_ms.saturating_sub(since_ms) < MESH_PREFIX_GRACE_MS);
            if !stays {
                self.learnt.remove(held);
                expired.push(held.clone());
            }
            stays
        });
        expired
    }

    /// Removes prefixes without a grace, because they are known not to be the mesh's. True if any went.
    pub fn forget(&mut self, external: impl Iterator<Item = MeshPrefix>) -> bool {
        let before = self.learnt.len();
        for prefix in external {
            self.learnt.remove(&prefix);
            self.absent.remove(&prefix);
        }
        self.learnt.len() != before
    }

    /// Begins the grace of absent prefixes anew. The records were out of reach, so that their absence means nothing.
    pub fn restart_grace(&mut self, now_ms: u64) {
        for since_ms in self.absent.values_mut().flatten() {
            *since_ms = now_ms;
        }
    }

    #[cfg(test)]
    fn has_absent(&self) -> bool {
        self.absent.values().any(Option::is_some)
    }

    /// Whether it has learnt that prefix.
    #[must_use]
    pub fn has(&self, prefix: &MeshPrefix) -> bool {
        self.learnt.contains_key(prefix)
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
        Self::entries_of(self.iter(), settings, fixed)
    }

    /// Those of them that have the keys of these prefixes.
    #[must_use]
    pub fn entries_at(
        &self,
        prefixes: &[MeshPrefix],
        settings: &EncryptionSettings,
        fixed: &FixedPrefixes<'_>,
    ) -> HashMap<MeshKey, MeshValue> {
        let mut within = Vec::new();
        for prefix in prefixes.iter().map(|of| of.prefix) {
            // Several clusters may claim it, and records may spell it with host bits.
            let first = IpNetwork::new(prefix.network(), prefix.prefix()).unwrap_or(prefix);
            for cluster in &self.clusters {
                for kind in [PrefixKind::Pods, PrefixKind::Node] {
                    let at = |prefix| MeshPrefix {
                        cluster: cluster.clone(),
                        kind,
                        prefix,
                    };
                    let found = self.learnt.range(at(first)..=at(prefix.broadcast().into()));
                    within.extend(found.map(|(held, _)| held));
                }
            }
        }
        let all = Self::entries_of(within.into_iter(), settings, fixed);
        let keys = prefixes.iter().map(|of| mesh_key(of.prefix));
        keys.filter_map(|key| Some((key, *all.get(&key)?)))
            .collect()
    }

    fn entries_of<'a>(
        prefixes: impl Iterator<Item = &'a MeshPrefix>,
        settings: &EncryptionSettings,
        fixed: &FixedPrefixes<'_>,
    ) -> HashMap<MeshKey, MeshValue> {
        let mut entries: HashMap<MeshKey, MeshValue> = HashMap::new();
        let mut add = |prefix: IpNetwork, flags: u32| {
            let entry = entries.entry(mesh_key(prefix));
            entry.or_insert(MeshValue { flags: 0 }).flags |= flags;
        };
        for learnt in prefixes {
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

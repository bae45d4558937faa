//! Decides which addresses of other clusters' pods a node needs in a large mesh.
//!
//! A pod whose address is left out has the *anonymous* identity of its cluster, by its node's pod CIDR. Rules for everybody, for
//! whole clusters and for CIDRs match it, and rules for external addresses do not. So its verdict differs only if an entry names its
//! real identity, and the node needs the addresses of just those.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::limits::MAX_REMOTE_IDENTITIES;
use clustermesh_ebpf_abi::{
    DIRECTION_EGRESS, IdentitySplit, OTHER_IS_BLOCK, OTHER_IS_CLUSTER, POLICED_MTLS, PolicyKey,
    RESERVED_IDENTITY_MAX,
};

use super::{Grant, PolicyTables, Subject};
use crate::shared::SharedMap;

/// Pods of other clusters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum RemoteSet {
    /// All of them.
    #[default]
    All,
    /// Those with these identities.
    Of(BTreeSet<u32>),
}

impl RemoteSet {
    /// No pod.
    pub const EMPTY: Self = Self::Of(BTreeSet::new());

    /// The identities; none for [`Self::All`].
    pub fn identities(&self) -> impl Iterator<Item = u32> {
        let named = match self {
            Self::All => None,
            Self::Of(named) => Some(named),
        };
        named.into_iter().flatten().copied()
    }

    fn insert(&mut self, identity: u32) {
        if let Self::Of(named) = self
            && named.insert(identity)
            && named.len() > MAX_REMOTE_IDENTITIES
        {
            *self = Self::All;
        }
    }

    /// The union; [`Self::All`] if a stream cannot select so many.
    pub fn union<'a>(sets: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut all = Self::EMPTY;
        for set in sets {
            if *set == Self::All {
                return Self::All;
            }
            set.identities().for_each(|identity| all.insert(identity));
        }
        all
    }

    /// The intersection.
    #[must_use]
    pub fn and(&self, other: &Self) -> Self {
        match (self, other) {
            (Self::All, one) | (one, Self::All) => one.clone(),
            (Self::Of(a), Self::Of(b)) => Self::Of(a & b),
        }
    }

    /// Whether it has all pods of the other.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::All, _) => true,
            (Self::Of(_), Self::All) => false,
            (Self::Of(a), Self::Of(b)) => a.is_superset(b),
        }
    }
}

/// Tells the identities of other clusters from this cluster's.
#[derive(Clone, Copy, Debug)]
pub struct Numbering {
    /// Of the mesh.
    pub split: IdentitySplit,
    /// Of this cluster.
    pub cluster_id: u16,
}

impl Numbering {
    /// Returns a cluster's anonymous identity. Our servers never allocate it.
    #[must_use]
    pub fn anonymous(self, cluster_id: u16) -> u32 {
        u32::from(cluster_id) << self.split.local_bits()
    }

    /// Whether it is some cluster's anonymous identity.
    #[must_use]
    pub const fn is_anonymous(self, identity: u32) -> bool {
        identity != 0 && identity.is_multiple_of(1 << self.split.local_bits())
    }

    fn is_remote(self, other: u32) -> bool {
        other > RESERVED_IDENTITY_MAX
            && other & (OTHER_IS_BLOCK | OTHER_IS_CLUSTER) == 0
            && self.split.cluster_of(other) != u32::from(self.cluster_id)
            && !self.is_anonymous(other)
    }

    /// Returns the pods of other clusters among these identities.
    pub fn remote(self, identities: impl IntoIterator<Item = u32>) -> RemoteSet {
        let mut set = RemoteSet::EMPTY;
        for identity in identities.into_iter().filter(|of| self.is_remote(*of)) {
            set.insert(identity);
        }
        set
    }

    /// An entry for a whole cluster names half of its identities, and the anonymous one is in the lower half. The compiler adds
    /// that half, but the entries that a node keeps from an earlier release may lack it.
    fn misses_anonymous(self, key: &PolicyKey, tables: &PolicyTables) -> bool {
        self.split == IdentitySplit::CLUSTERS_255
            && key.other & (OTHER_IS_BLOCK | OTHER_IS_CLUSTER | 1) == OTHER_IS_CLUSTER | 1
            && (key.other ^ OTHER_IS_CLUSTER) / 2 != u32::from(self.cluster_id)
            && !tables.entries.contains_key(&PolicyKey {
                other: key.other - 1,
                ..*key
            })
    }

    /// Returns the pods that the rules of each own identity name. Ingress rules count if the node knows senders `by_address`,
    /// and not by the tunnel's header.
    #[must_use]
    pub fn named(
        self,
        tables: &PolicyTables,
        grants: &BTreeMap<u32, Vec<Grant>>,
        by_address: bool,
    ) -> BTreeMap<u32, RemoteSet> {
        // mTLS checks each certificate against the identity at its address.
        let members = tables
            .policed
            .iter()
            .filter(|(_, of)| of.flags & POLICED_MTLS != 0);
        let mut named = BTreeMap::from_iter(members.map(|(own, _)| (*own, RemoteSet::All)));
        for key in tables
            .entries
            .keys()
            .filter(|key| by_address || key.direction & DIRECTION_EGRESS != 0)
        {
            if self.is_remote(key.other) {
                named
                    .entry(key.own)
                    .or_insert(RemoteSet::EMPTY)
                    .insert(key.other);
            } else if self.misses_anonymous(key, tables) {
                named.insert(key.own, RemoteSet::All);
            }
        }
        for (own, grants) in grants {
            let peers = grants
                .iter()
                .filter(|of| by_address || of.is_egress)
                .flat_map(|of| &of.peers);
            for peer in peers.filter(|of| self.is_remote(**of)) {
                named.entry(*own).or_insert(RemoteSet::EMPTY).insert(*peer);
            }
        }
        named
    }
}

/// The pods that the agent's parts need, and those that its stream has. With both under one lock, the stream never drops a pod
/// for which a rule is being written.
#[derive(Debug, Default)]
pub struct Interest {
    needs: BTreeMap<&'static str, RemoteSet>,
    held: RemoteSet,
}

impl Interest {
    /// Replaces the need of a part.
    pub fn set(&mut self, part: &'static str, need: RemoteSet) {
        self.needs.insert(part, need);
    }

    /// Adds to the need of a part.
    pub fn add(&mut self, part: &'static str, more: &RemoteSet) {
        self.set(
            part,
            RemoteSet::union(self.needs.get(part).into_iter().chain([more])),
        );
    }

    /// The needs of all parts.
    #[must_use]
    pub fn needed(&self) -> RemoteSet {
        RemoteSet::union(self.needs.values())
    }

    /// The selection of the last accepted message. The kernel may not have it yet.
    #[must_use]
    pub const fn held(&self) -> &RemoteSet {
        &self.held
    }

    /// Takes the selection of a message, unless that would remove pods that are needed by now.
    pub fn accept(&mut self, next: &RemoteSet) -> bool {
        let is_safe = next.covers(&self.needed().and(&self.held));
        if is_safe {
            self.held.clone_from(next);
        }
        is_safe
    }
}

/// Decides whose new rules wait for addresses.
#[derive(Clone, Debug, Default)]
pub struct Awaited {
    /// The identities of the last pass.
    subjects: Option<SharedMap<u32, Subject>>,
    /// Identities that rules have named since they appeared, and whose addresses are missing.
    new: BTreeSet<u32>,
}

impl Awaited {
    /// Returns the own identities that must keep their entries for now.
    ///
    /// Nobody waits for a new identity, whose pods the kept entries would not know either. Otherwise a peer could hold back
    /// every change of a policy by making identities.
    pub fn waiting(
        &mut self,
        named: &BTreeMap<u32, RemoteSet>,
        present: &RemoteSet,
        subjects: &SharedMap<u32, Subject>,
    ) -> BTreeSet<u32> {
        let before = std::mem::take(self);
        let RemoteSet::Of(present) = present else {
            return BTreeSet::new();
        };
        let is_new = |identity: &u32| {
            before.new.contains(identity)
                || before
                    .subjects
                    .as_ref()
                    .is_some_and(|of| !of.contains_key(identity))
        };
        let all = named.values().flat_map(RemoteSet::identities);
        self.new = all
            .filter(|of| !present.contains(of) && is_new(of))
            .collect();
        self.subjects = Some(subjects.clone());
        let enough = RemoteSet::Of(present | &self.new);
        named
            .iter()
            .filter(|(_, need)| !enough.covers(need))
            .map(|(own, _)| *own)
            .collect()
    }
}

//! The records that are refused now. A refusal ends when its record is taken or deleted.

use std::collections::{BTreeMap, VecDeque};

use clustermesh_ebpf_abi::{Address, IpcacheKey};

use crate::records::WireguardKey;
use crate::shared::SharedMap;

/// A backend's slice and its address are two records, which come and go apart. Only a longer mismatch counts, milliseconds.
const FOREIGN_BACKEND_GRACE_MS: u64 = 5_000;
/// Newest refusals that are kept by name.
pub const REFUSALS_NAMED_MAX: usize = 64;

/// Why a record was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Reason {
    /// Key or value does not follow the schema.
    Malformed,
    /// Larger than the limit of its kind.
    TooLarge,
    /// The record contradicts its key, or speaks for another cluster.
    NotOwnName,
    /// An identity outside of the cluster's range.
    ForeignIdentity,
    /// An address that another cluster has already.
    AddressConflict,
    /// A cluster id that is 0, ours, or another peer's.
    ClusterIdConflict,
    /// A virtual address and port that another service has already.
    FrontendConflict,
    /// A backend whose address was not accepted from that cluster.
    ForeignBackend,
    /// A node without an address of a family that we have on the underlay.
    NoUnderlayFamily,
    /// A map has no room for more.
    MapFull,
    /// A list longer than the data path takes.
    TooManyBackends,
    /// A WireGuard key that another node has, too.
    DuplicateKey,
}

impl Reason {
    /// Label of the metric.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::TooLarge => "too-large",
            Self::NotOwnName => "not-own-name",
            Self::ForeignIdentity => "foreign-identity",
            Self::AddressConflict => "address-conflict",
            Self::ClusterIdConflict => "cluster-id-conflict",
            Self::FrontendConflict => "frontend-conflict",
            Self::ForeignBackend => "foreign-backend",
            Self::NoUnderlayFamily => "no-underlay-family",
            Self::MapFull => "map-full",
            Self::TooManyBackends => "too-many-backends",
            Self::DuplicateKey => "duplicate-key",
        }
    }
}

/// One refusal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// Why.
    pub reason: Reason,
    /// Key of the record, or the object that it speaks of.
    pub object: String,
    /// Description of the fault.
    pub detail: String,
}

/// The part of the model that a refusal is about.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Item {
    /// A key of the store.
    Record(Box<[u8]>),
    Cluster(Box<str>),
    /// By source and name.
    Node(u16, Box<str>),
    NodeAddress(Address),
    Address(IpcacheKey),
    WireguardKey(WireguardKey),
    Service(u32),
}

#[derive(Clone)]
struct Entry {
    refusal: Refusal,
    /// Start of its grace.
    since_ms: Option<u64>,
}

/// At most one refusal for each item and reason, so the records bound their number.
#[derive(Clone, Default)]
pub struct Refused {
    /// `None` has those that are still in their grace.
    standing: BTreeMap<Option<Reason>, SharedMap<Item, Entry>>,
    /// The refusals of the item that is being evaluated again. One that comes back is no news.
    withdrawn: Vec<(Item, Option<Reason>, Entry)>,
    newest: VecDeque<(Item, Reason)>,
}

impl Refused {
    fn get(&self, group: Option<Reason>, item: &Item) -> Option<&Entry> {
        self.standing.get(&group)?.get(item)
    }

    /// Refuses an item until [`Self::withdraw`].
    pub(crate) fn record(&mut self, item: Item, refusal: Refusal) {
        let reason = Some(refusal.reason);
        let first_group = reason.filter(|of| *of != Reason::ForeignBackend);
        if self
            .get(reason, &item)
            .or(self.get(first_group, &item))
            .is_some()
        {
            return;
        }
        let same = self
            .withdrawn
            .iter()
            .position(|of| of.0 == item && of.2.refusal == refusal);
        match same.map(|place| self.withdrawn.swap_remove(place)) {
            Some((_, group, entry)) => {
                _ = self.standing.entry(group).or_default().insert(item, entry)
            }
            None => self.add(
                first_group,
                item,
                Entry {
                    refusal,
                    since_ms: None,
                },
            ),
        }
    }

    fn add(&mut self, group: Option<Reason>, item: Item, entry: Entry) {
        self.newest
            .extend(group.map(|reason| (item.clone(), reason)));
        if self.newest.len() > REFUSALS_NAMED_MAX {
            self.newest.pop_front();
        }
        self.standing.entry(group).or_default().insert(item, entry);
    }

    /// Ends the refusals of an item. Call it before the item is evaluated again.
    pub(crate) fn withdraw(&mut self, item: &Item) {
        self.withdrawn.clear();
        self.standing.retain(|group, entries| {
            let entry = entries.remove(item);
            self.withdrawn
                .extend(entry.map(|entry| (item.clone(), *group, entry)));
            !entries.is_empty()
        });
    }

    /// Starts and ends graces.
    pub(crate) fn pass_time(&mut self, now_ms: u64) {
        for (item, entry) in &self.standing.remove(&None).unwrap_or_default() {
            let mut entry = entry.clone();
            let is_over =
                now_ms >= *entry.since_ms.get_or_insert(now_ms) + FOREIGN_BACKEND_GRACE_MS;
            self.add(is_over.then_some(entry.refusal.reason), item.clone(), entry);
        }
    }

    /// Whether a refusal is in its grace.
    pub(crate) fn awaits_time(&self) -> bool {
        self.standing.contains_key(&None)
    }

    /// Refusals by reason.
    pub fn counts(&self) -> impl Iterator<Item = (Reason, u64)> + '_ {
        let groups = self.standing.iter();
        groups.filter_map(|(reason, entries)| Some(((*reason)?, entries.len() as u64)))
    }

    /// At most `most` of each reason.
    pub(crate) fn some(&self, most: usize) -> impl Iterator<Item = &Refusal> {
        let groups = self.standing.iter().filter(|(reason, _)| reason.is_some());
        groups.flat_map(move |(_, entries)| entries.values().take(most).map(|of| &of.refusal))
    }

    /// The new ones since the last call that still stand, oldest first, at most [`REFUSALS_NAMED_MAX`].
    pub fn take_newest(&mut self) -> Vec<Refusal> {
        let newest = std::mem::take(&mut self.newest).into_iter();
        newest
            .filter_map(|(item, reason)| Some(self.get(Some(reason), &item)?.refusal.clone()))
            .collect()
    }
}

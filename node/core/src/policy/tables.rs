//! Policies as the kernel's maps hold them, and the way from one state to the next.
//!
//! Packets pass while the maps are written. Between two steps each packet is judged as before or as wanted, never by a
//! mixture that allows what neither does, or drops what both allow.

use std::collections::{HashMap, HashSet};

use clustermesh_ebpf_abi::{
    BLOCK_BASE_BITS, BlockKey, BlockValue, DIRECTION_DENIES, DIRECTION_DNS, OTHER_IS_BLOCK,
    POLICED_BLOCKS, POLICED_DENIES, POLICED_DNS, POLICED_DNS_OTHER_PORTS, POLICED_MTLS,
    POLICED_PEER_HOSTS, POLICED_PROXIED, PolicedValue, PolicyKey, PolicyValue,
};

use crate::kernel::plan::Entries::{self, Delete, Upsert};
use crate::kernel::plan::changes;
use crate::kernel::tables::masked;

/// The contents of the kernel's maps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyTables {
    /// Own identities that policies select.
    pub policed: HashMap<u32, PolicedValue>,
    /// Connections that are allowed or denied.
    pub entries: HashMap<PolicyKey, PolicyValue>,
    /// Ranges of addresses that entries name.
    pub blocks: HashMap<BlockKey, BlockValue>,
}

/// One call on one map. Made in order, each is safe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyStep {
    /// On the policed identities.
    Policed(Entries<u32, PolicedValue>),
    /// On the entries.
    Policies(Entries<PolicyKey, PolicyValue>),
    /// On the ranges.
    Blocks(Entries<BlockKey, BlockValue>),
}

impl PolicyStep {
    fn is_empty(&self) -> bool {
        match self {
            Self::Policed(entries) => entries.is_empty(),
            Self::Policies(entries) => entries.is_empty(),
            Self::Blocks(entries) => entries.is_empty(),
        }
    }
}

impl PolicyTables {
    /// Notes that the kernel has taken a step.
    pub fn commit(&mut self, step: &PolicyStep) {
        match step {
            PolicyStep::Policed(entries) => entries.commit(&mut self.policed),
            PolicyStep::Policies(entries) => entries.commit(&mut self.entries),
            PolicyStep::Blocks(entries) => entries.commit(&mut self.blocks),
        }
    }

    /// Adds what `before` has of identities that `stays` names.
    pub fn keep(&mut self, before: &Self, stays: impl Fn(u32) -> bool) {
        for (identity, value) in before.policed.iter().filter(|(own, _)| stays(**own)) {
            let wanted = self.policed.entry(*identity).or_insert(*value);
            wanted.flags |= value.flags;
        }
        for (key, value) in before.entries.iter().filter(|(key, _)| stays(key.own)) {
            self.entries.entry(*key).or_insert(*value);
        }
        for (key, value) in before.blocks.iter().filter(|(key, _)| stays(key.own)) {
            self.blocks.entry(*key).or_insert(*value);
        }
    }

    /// Returns the steps from this state to the `wanted` one.
    ///
    /// In between the kernel has the ranges of both states. A range of only one state gets the entries by which the
    /// other state judges its addresses. So adding or removing it changes no verdict. Denials come first and go last.
    #[must_use]
    pub fn steps_to(&self, wanted: &Self) -> Vec<PolicyStep> {
        let led = self.numbers();
        // Left over from a change that was cut off: the number may get another meaning now.
        let is_stray = |key: &PolicyKey| {
            key.other & OTHER_IS_BLOCK != 0 && !led.contains(&(key.own, key.other))
        };
        let strays = keys(&self.entries, is_stray);
        let (old, new) = (self.of_ranges(wanted), wanted.of_ranges(self));
        let is_held = |key: &PolicyKey, value: &PolicyValue| {
            old.contains_key(key) || (self.entries.get(key) == Some(value) && !is_stray(key))
        };
        let all = wanted.entries.iter().chain(&new);
        let (denied, allowed): (Vec<_>, Vec<_>) = all
            .filter(|(key, value)| !is_held(key, value))
            .map(|(key, value)| (*key, *value))
            .partition(|(key, _)| denies(key));
        let is_wanted = |key: &PolicyKey| wanted.entries.contains_key(key) || new.contains_key(key);
        let stale = |is_denial: bool| {
            let is_meant = |key: &PolicyKey| denies(key) == is_denial && !is_wanted(key);
            let mut stale = keys(&self.entries, |key| is_meant(key) && !is_stray(key));
            stale.extend(keys(&old, is_meant));
            stale
        };
        let between: HashMap<u32, PolicedValue> = self
            .policed
            .iter()
            .filter_map(|(own, before)| {
                let flags = between(before.flags, wanted.policed.get(own)?.flags);
                Some((*own, PolicedValue { flags }))
            })
            .collect();
        let [policed_between, released] = changes(&between, &self.policed);
        let [policed, _] = changes(&wanted.policed, &between);
        let [judged_before, _] = changes(&old, &HashMap::new());
        let [new_blocks, old_blocks] = changes(&wanted.blocks, &self.blocks);
        let steps = [
            PolicyStep::Policies(Delete(strays)),
            PolicyStep::Policed(policed_between),
            PolicyStep::Policed(released),
            PolicyStep::Policies(judged_before),
            PolicyStep::Blocks(new_blocks),
            PolicyStep::Policies(Upsert(sorted(denied))),
            PolicyStep::Policies(Upsert(sorted(allowed))),
            PolicyStep::Policies(Delete(stale(false))),
            PolicyStep::Policies(Delete(stale(true))),
            PolicyStep::Blocks(old_blocks),
            PolicyStep::Policies(Delete(keys(&new, |_| true))),
            PolicyStep::Policed(policed),
        ];
        steps.into_iter().filter(|step| !step.is_empty()).collect()
    }

    /// Returns steps that first remove unwanted entries, for maps without room for both states. Meanwhile too much is
    /// dropped: pods that get other denials, or lose a range, lose all that is allowed.
    ///
    /// The step that found no room may have been taken in part, which this state does not know. Its entries for ranges
    /// go first, because they would count as soon as the ranges' numbers are used again.
    #[must_use]
    pub fn steps_to_capacity_for(&self, wanted: &Self) -> Vec<PolicyStep> {
        let (old, new) = (self.of_ranges(wanted), wanted.of_ranges(self));
        let is_unknown = |key: &PolicyKey| !self.entries.contains_key(key);
        let mut partly = keys(&old, is_unknown);
        partly.extend(keys(&new, is_unknown));
        let lacks = |held: &Self, key: &PolicyKey| denies(key) && !held.entries.contains_key(key);
        let gone = self.entries.keys().filter(|key| lacks(wanted, key));
        let new = wanted.entries.keys().filter(|key| lacks(self, key));
        let ranges = self.blocks.keys();
        let ranges = ranges.filter(|key| !wanted.blocks.contains_key(key));
        let closed: HashSet<u32> = gone
            .chain(new)
            .map(|key| key.own)
            .chain(ranges.map(|key| key.own))
            .collect();
        let partly_added = Delete(keys(&wanted.blocks, |key| !self.blocks.contains_key(key)));
        let unwanted = Delete(keys(&self.blocks, |key| !wanted.blocks.contains_key(key)));
        let steps = [
            PolicyStep::Blocks(partly_added),
            PolicyStep::Policies(Delete(partly)),
            PolicyStep::Policies(Delete(keys(&self.entries, |key| {
                !denies(key) && (closed.contains(&key.own) || !wanted.entries.contains_key(key))
            }))),
            PolicyStep::Policies(Delete(keys(&self.entries, |key| {
                denies(key) && !wanted.entries.contains_key(key)
            }))),
            PolicyStep::Blocks(unwanted),
        ];
        steps.into_iter().filter(|step| !step.is_empty()).collect()
    }

    /// Own identities with the numbers of their ranges.
    fn numbers(&self) -> HashSet<(u32, u32)> {
        let blocks = self.blocks.iter();
        blocks.map(|(key, value)| (key.own, value.other)).collect()
    }

    /// For ranges that only `other` has: what this state says of their addresses, as entries of those ranges.
    fn of_ranges(&self, other: &Self) -> HashMap<PolicyKey, PolicyValue> {
        let mut within: HashMap<(u32, u32), Vec<u32>> = HashMap::new();
        let ranges = other.blocks.iter();
        for (key, value) in ranges.filter(|(key, _)| !self.blocks.contains_key(key)) {
            if let Some(around) = self.around(key) {
                let ranges = within.entry((key.own, around)).or_default();
                ranges.push(value.other);
            }
        }
        if within.is_empty() {
            return HashMap::new();
        }
        let mut entries = HashMap::new();
        for (key, value) in &self.entries {
            for other in within.get(&(key.own, key.other)).into_iter().flatten() {
                let other = *other;
                entries.insert(PolicyKey { other, ..*key }, *value);
            }
        }
        entries
    }

    /// Number of the smallest range that another one is in.
    pub(super) fn around(&self, range: &BlockKey) -> Option<u32> {
        let mut larger = (BLOCK_BASE_BITS..range.prefix_len_bits).rev();
        larger.find_map(|prefix_len_bits| {
            let address = masked(range.address, prefix_len_bits - BLOCK_BASE_BITS);
            let key = BlockKey {
                prefix_len_bits,
                address,
                ..*range
            };
            self.blocks.get(&key).map(|value| value.other)
        })
    }
}

/// Whether an entry restricts what it names: it drops it, requires mTLS, or has the resolver check it.
const fn denies(key: &PolicyKey) -> bool {
    key.direction & (DIRECTION_DENIES | DIRECTION_DNS) != 0
}

/// Flags while entries change: directions that both states judge, and the kinds of entries of either. Without such a
/// direction there are no flags, because the programs would take each packet for the first one of its connection.
const fn between(before: u32, after: u32) -> u32 {
    const KINDS: u32 = POLICED_PROXIED
        | POLICED_BLOCKS
        | POLICED_DENIES
        | POLICED_DNS
        | POLICED_DNS_OTHER_PORTS
        | POLICED_MTLS
        | POLICED_PEER_HOSTS;
    match before & after & !KINDS {
        0 => 0,
        directions => directions | ((before | after) & KINDS),
    }
}

fn keys<K: Copy + Ord, V>(of: &HashMap<K, V>, is_meant: impl Fn(&K) -> bool) -> Vec<K> {
    let mut keys: Vec<K> = of.keys().filter(|key| is_meant(key)).copied().collect();
    keys.sort_unstable();
    keys
}

fn sorted<K: Ord, V>(mut pairs: Vec<(K, V)>) -> Vec<(K, V)> {
    pairs.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
    pairs
}

//! The agent's part of the [conntrack quotas](QuotaUsage): a slot for each namespace, and its limit.
//!
//! A slot may take three quarters of the established entries that all others leave free. So one namespace can use most of the table,
//! and a newcomer always finds some of it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use clustermesh_ebpf_abi::{
    Address, ConnectionKey, ConnectionValue, KEPT_MAX, QUOTA_SLOT_FIRST, QUOTA_SLOT_NAT,
    QUOTA_SLOTS, QuotaUsage,
};

/// The established entries at one moment, beside the datapath's counts at that moment.
#[derive(Clone, Debug, Default)]
pub struct Census {
    entries: HashMap<u32, u32>,
    total: u32,
    usage: HashMap<u32, QuotaUsage>,
}

impl Census {
    /// Counts the established entries by slot.
    #[must_use]
    pub fn new(
        established: &[(ConnectionKey, ConnectionValue)],
        usage: impl IntoIterator<Item = (u32, QuotaUsage)>,
    ) -> Self {
        let mut census = Self {
            usage: usage.into_iter().collect(),
            ..Self::default()
        };
        for (key, value) in established {
            let slot = match key.is_pods() {
                true => value.tag,
                false => QUOTA_SLOT_NAT,
            };
            *census.entries.entry(slot).or_default() += 1;
            census.total += 1;
        }
        census
    }

    /// The established entries of a slot.
    #[must_use]
    pub fn entries(&self, slot: u32) -> u32 {
        self.entries.get(&slot).copied().unwrap_or(0)
    }

    /// The datapath's counts for a slot.
    #[must_use]
    pub fn usage(&self, slot: u32) -> QuotaUsage {
        self.usage.get(&slot).copied().unwrap_or_default()
    }

    /// How many established entries a slot may have.
    #[must_use]
    pub fn limit(&self, slot: u32) -> u32 {
        KEPT_MAX.saturating_sub(self.total - self.entries(slot)) / 4 * 3
    }

    /// The datapath's count at which a slot has reached its limit. 0 would mean that there is none.
    #[must_use]
    pub fn ceiling(&self, slot: u32) -> u32 {
        let error = self
            .usage(slot)
            .established
            .wrapping_sub(self.entries(slot));
        error.wrapping_add(self.limit(slot)).max(1)
    }

    /// Gives the namespaces of these pod addresses their slots. A namespace keeps the one that is `held` for one of its pods.
    #[must_use]
    pub fn slots<'a>(
        &self,
        pods: &[(&'a str, Address)],
        held: &HashMap<Address, u32>,
    ) -> BTreeMap<&'a str, u32> {
        let (mut slots, mut taken) = (BTreeMap::new(), BTreeSet::new());
        for (namespace, address) in pods {
            if let Some(slot) = held.get(address)
                && !slots.contains_key(namespace)
                && taken.insert(*slot)
            {
                slots.insert(*namespace, *slot);
            }
        }
        // Entries of a namespace that is gone stay for some minutes, and must not count against another.
        let is_free = |slot: &u32| !taken.contains(slot) && self.entries(*slot) == 0;
        let mut free = (QUOTA_SLOT_FIRST..QUOTA_SLOTS).filter(is_free);
        for (namespace, _) in pods {
            if !slots.contains_key(namespace) {
                slots.extend(free.next().map(|slot| (*namespace, slot)));
            }
        }
        slots
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf_abi::v4_mapped;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Slots from the first one on, with their entries and the datapath's counts.
    fn census(slots: &[(u32, u32)]) -> Census {
        let mut census = Census::default();
        for (slot, &(entries, established)) in (QUOTA_SLOT_FIRST..).zip(slots) {
            let usage = QuotaUsage {
                established,
                ..QuotaUsage::default()
            };
            census.entries.insert(slot, entries);
            census.usage.insert(slot, usage);
            census.total += entries;
        }
        census
    }

    #[test]
    fn a_namespace_keeps_its_slot_and_inherits_no_entries() {
        let at = |host| v4_mapped([10, 1, 0, host]);
        let first = QUOTA_SLOT_FIRST;
        let pods = [
            ("new", at(3)),
            ("shop", at(4)),
            ("shop", at(5)),
            ("bank", at(6)),
        ];
        // The last address was of `shop` before.
        let held = [(at(5), first + 1), (at(6), first + 1)].into();
        let slots = census(&[(9, 9)]).slots(&pods, &held);
        let expected = [("shop", first + 1), ("new", first + 2), ("bank", first + 3)];
        assert_eq!(slots, expected.into());
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(46),
            ..ProptestConfig::default()
        })]

        #[test]
        fn greedy_namespaces_leave_capacity_however_wrong_the_counts_are(
            mut slots in prop::collection::vec((0..1_000_u32, any::<u32>()), 1..5),
            turns in prop::collection::vec(any::<prop::sample::Index>(), 1..20),
        ) {
            for turn in turns {
                let (census, place) = (census(&slots), turn.index(slots.len()));
                let slot = QUOTA_SLOT_FIRST + u32::try_from(place).unwrap();
                let (mut usage, ceiling) = (census.usage(slot), census.ceiling(slot));
                if usage.is_below(ceiling) {
                    slots[place].0 += ceiling.wrapping_sub(usage.established);
                    usage.established = ceiling;
                    slots[place].1 = ceiling;
                    prop_assert!(slots[place].0.abs_diff(census.limit(slot)) <= 1);
                }
                prop_assert!(!usage.is_below(ceiling));
            }
            let newcomer = census(&slots).limit(QUOTA_SLOTS - 1);
            prop_assert!(newcomer > 100, "{newcomer}");
        }
    }
}

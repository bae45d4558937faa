//! The tables of Maglev, which choose the backend of an external connection (Eisenbud et al., "Maglev: A Fast and
//! Reliable Software Network Load Balancer", 3.4).
//!
//! Every node makes the same table of the same backends, in whatever order they stand. So a client that comes by
//! another node finds its backend again. When a backend comes or goes, few slots of the others change hands.

use std::collections::HashMap;

use clustermesh_ebpf_abi::{BackendValue, MAGLEV_ROOM, MAGLEV_SLOTS, MaglevValue};

/// A slot that nobody has yet.
const FREE: u16 = u16::MAX;

/// The order in which a backend wants the slots: from `next` on in steps that lead through all of them.
struct Permutation {
    next: u32,
    step: u32,
}

impl Permutation {
    /// `copy`: how many entries of the same backend stand before this one. Each copy has an order of its own.
    fn of(backend: &BackendValue, copy: u32) -> Self {
        let bytes = backend.address.iter().chain(&backend.port_be);
        let hash = spread(bytes.chain(&copy.to_be_bytes()));
        let [a, b, c, d, e, f, g, h] = hash.to_be_bytes();
        Self {
            next: u32::from_be_bytes([a, b, c, d]) % MAGLEV_SLOTS,
            step: u32::from_be_bytes([e, f, g, h]) % (MAGLEV_SLOTS - 1) + 1,
        }
    }

    fn take(&mut self) -> usize {
        let slot = self.next;
        self.next = (slot + self.step) % MAGLEV_SLOTS;
        slot as usize
    }
}

/// The table of a backend list: for each slot a place in the list. Backends take turns, so that each has as many slots
/// as any other, or one less. Of more than [`MAGLEV_SLOTS`] backends only so many get external connections.
#[must_use]
pub fn table(backends: &[BackendValue]) -> MaglevValue {
    let mut copies: HashMap<&BackendValue, u32> = HashMap::new();
    let mut turns: Vec<(u16, Permutation)> = (0..FREE)
        .zip(backends)
        .map(|(place, backend)| {
            let copy = copies.entry(backend).or_default();
            let permutation = Permutation::of(backend, *copy);
            *copy += 1;
            (place, permutation)
        })
        .collect();
    // Turns go by permutation, not by place: all places change when a backend comes.
    turns.sort_by_key(|(place, of)| (of.next, of.step, backends.get(usize::from(*place))));
    let mut slots = [FREE; MAGLEV_ROOM];
    let mut left = if turns.is_empty() { 0 } else { MAGLEV_SLOTS };
    while left > 0 {
        for (place, permutation) in turns.iter_mut().take(left as usize) {
            let mut slot = permutation.take();
            while slots.get(slot).is_some_and(|owner| *owner != FREE) {
                slot = permutation.take();
            }
            if let Some(owner) = slots.get_mut(slot) {
                *owner = *place;
            }
            left -= 1;
        }
    }
    for owner in slots.iter_mut().filter(|owner| **owner == FREE) {
        *owner = 0;
    }
    MaglevValue { slots }
}

/// FNV-1a, then the last steps of MurmurHash3: addresses that differ in one bit must want other slots. All nodes have
/// to make the same of a backend, whatever their version: this never changes.
fn spread<'a>(bytes: impl Iterator<Item = &'a u8>) -> u64 {
    let mut hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    for factor in [0xff51_afd7_ed55_8ccd_u64, 0xc4ce_b9fe_1a85_ec53] {
        hash = (hash ^ (hash >> 33)).wrapping_mul(factor);
    }
    hash ^ (hash >> 33)
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf_abi::v4_mapped;
    use proptest::prelude::*;

    use super::*;

    fn backend(number: u16) -> BackendValue {
        let [high, low] = number.to_be_bytes();
        BackendValue {
            frontend_tag: 7,
            address: v4_mapped([10, 1, high, low]),
            port_be: 8_080_u16.to_be_bytes(),
            cluster_id: 1,
        }
    }

    /// The backend of every slot.
    fn owners(backends: &[BackendValue]) -> Vec<BackendValue> {
        let table = table(backends);
        let (used, rest) = table.slots.split_at(MAGLEV_SLOTS as usize);
        assert!(rest.iter().all(|place| *place == 0));
        used.iter()
            .map(|place| backends[usize::from(*place)])
            .collect()
    }

    fn numbers(most: usize) -> impl Strategy<Value = Vec<u16>> {
        prop::collection::btree_set(any::<u16>(), 2..most)
            .prop_map(|set| set.into_iter().collect::<Vec<u16>>())
    }

    #[test]
    fn without_backends_there_is_an_empty_table() {
        assert_eq!(table(&[]).slots, [0; MAGLEV_ROOM]);
    }

    #[test]
    fn a_long_list_fills_the_table_and_ends() {
        let backends: Vec<_> = (0..4_096).map(backend).collect();
        let mut owners = owners(&backends);
        owners.sort_unstable();
        owners.dedup();
        assert_eq!(owners.len(), MAGLEV_SLOTS as usize);
    }

    #[test]
    fn a_backend_that_stands_twice_in_the_list_gets_twice_as_much() {
        let owners = owners(&[backend(1), backend(2), backend(2)]);
        let share = owners.iter().filter(|owner| **owner == backend(2)).count();
        assert!((680..=682).contains(&share), "{share}");
    }

    #[test]
    fn backends_with_the_same_permutation_take_turns_in_one_order() {
        let [first, second] = [2_357, 43_126].map(backend);
        let [one, other] = [first, second].map(|backend| Permutation::of(&backend, 0));
        assert_eq!((one.next, one.step), (other.next, other.step));
        assert!(owners(&[first, second]) == owners(&[second, first]));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn all_backends_get_the_same_share(list in numbers(200)) {
            let backends: Vec<_> = list.into_iter().map(backend).collect();
            let owners = owners(&backends);
            let least = MAGLEV_SLOTS as usize / backends.len();
            for backend in &backends {
                let share = owners.iter().filter(|owner| *owner == backend).count();
                prop_assert!(share == least || share == least + 1, "{share} of {least}");
            }
        }

        #[test]
        fn the_order_of_the_list_changes_nothing(list in numbers(100), turn in any::<prop::sample::Index>()) {
            let mut backends: Vec<_> = list.into_iter().map(backend).collect();
            let before = owners(&backends);
            let by = turn.index(backends.len());
            backends.rotate_left(by);
            prop_assert_eq!(before, owners(&backends));
        }

        #[test]
        fn when_a_backend_goes_few_connections_of_the_others_move(list in numbers(100), which in any::<prop::sample::Index>()) {
            let mut backends: Vec<_> = list.into_iter().map(backend).collect();
            let before = owners(&backends);
            let gone = backends.remove(which.index(backends.len()));
            let after = owners(&backends);
            let stayed = before.iter().filter(|owner| **owner != gone).count();
            let moved = before
                .iter()
                .zip(&after)
                .filter(|(before, after)| **before != gone && before != after)
                .count();
            // A hash modulo their number would move nearly all.
            prop_assert!(moved * 4 <= stayed, "{moved} of {stayed}");
        }
    }
}

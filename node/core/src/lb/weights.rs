//! Shares of clusters in a list of backends: one that gets more stands in it more often.

use std::collections::BTreeMap;

use clustermesh_ebpf_abi::BACKENDS_PER_LIST_MAX;

/// Fewest places of a list with weights. More places are more exact and take more capacity.
const PLACES_MIN: u64 = 128;
/// Most places, where there are many backends.
const PLACES_MAX: u64 = 2_048;
/// Places for each backend, to round by.
const PLACES_PER_BACKEND: u64 = 4;

/// The length that a list with shares aims at.
#[must_use]
pub fn places(backends: u64) -> u64 {
    (backends * PLACES_PER_BACKEND).clamp(PLACES_MIN, PLACES_MAX)
}

/// How often each backend of a cluster stands in the list, so that every cluster gets its share whatever the number of
/// its backends. `clusters` has the weight and the number of backends of each; no number may be 0.
#[must_use]
pub fn copies<K: Ord + Copy>(clusters: &BTreeMap<K, (u32, usize)>) -> BTreeMap<K, usize> {
    let clusters: BTreeMap<K, (u64, u64)> = clusters
        .iter()
        .map(|(key, (weight, count))| {
            let count = u64::try_from(*count).unwrap_or(u64::MAX).max(1);
            (*key, (u64::from(*weight).max(1), count))
        })
        .collect();
    let backends: u64 = clusters.values().map(|(_, count)| count).sum();
    let wanted = places(backends);
    let length = |copies: &BTreeMap<K, u64>| -> u64 {
        let pairs = clusters.values().zip(copies.values());
        pairs.map(|((_, count), copies)| count * copies).sum()
    };
    let copies = exact(&clusters)
        .filter(|copies| length(copies) <= wanted)
        .unwrap_or_else(|| rounded(&clusters, wanted));
    // Too many backends for shares: all alike.
    let fits = length(&copies) <= u64::from(BACKENDS_PER_LIST_MAX);
    let of = |copies: u64| usize::try_from(copies).ok().filter(|_| fits).unwrap_or(1);
    copies.into_iter().map(|(key, n)| (key, of(n))).collect()
}

/// The smallest numbers with exactly these shares; `None` if they are huge.
fn exact<K: Ord + Copy>(clusters: &BTreeMap<K, (u64, u64)>) -> Option<BTreeMap<K, u64>> {
    let multiple = clusters.values().try_fold(1_u64, |multiple, (_, count)| {
        (multiple / divisor(multiple, *count)).checked_mul(*count)
    })?;
    let copies = clusters.iter().map(|(key, (weight, count))| {
        let copies = weight.checked_mul(multiple / count)?;
        (copies <= PLACES_MAX * PLACES_MAX).then_some((*key, copies))
    });
    let mut copies: BTreeMap<K, u64> = copies.collect::<Option<_>>()?;
    let common = copies.values().copied().fold(0, divisor).max(1);
    copies.values_mut().for_each(|copies| *copies /= common);
    Some(copies)
}

/// About these shares in so many places; nobody with a weight gets nothing.
fn rounded<K: Ord + Copy>(clusters: &BTreeMap<K, (u64, u64)>, places: u64) -> BTreeMap<K, u64> {
    let total: u64 = clusters.values().map(|(weight, _)| weight).sum();
    let copies = clusters.iter().map(|(key, (weight, count))| {
        let whole = total * count;
        (*key, ((places * weight + whole / 2) / whole).max(1))
    });
    copies.collect()
}

/// The greatest common one.
const fn divisor(mut a: u64, mut b: u64) -> u64 {
    while b != 0 {
        (a, b) = (b, a % b);
    }
    a
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn of(clusters: &[(u32, usize)]) -> Vec<usize> {
        let clusters = clusters.iter().copied().enumerate().collect();
        copies(&clusters).into_values().collect()
    }

    #[test]
    fn clusters_of_one_weight_share_alike_whatever_they_have() {
        assert_eq!(of(&[(5, 3)]), [1]);
        assert_eq!(of(&[(1, 2), (1, 2)]), [1, 1]);
        assert_eq!(of(&[(1, 1), (1, 2)]), [2, 1]);
        assert_eq!(of(&[(3, 1), (1, 1)]), [3, 1]);
        assert_eq!(of(&[(1, 100), (1, 300)]), [3, 1]);
        // No list is so long.
        assert_eq!(of(&[(1, 3_000), (900, 1_000)]), [1, 1]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]
        #[test]
        fn shares_are_near_the_weights_and_lists_short(
            clusters in prop::collection::vec((1_u32..20, 1_usize..6), 1..5)
        ) {
            let copies = of(&clusters);
            let pairs = clusters.iter().zip(&copies);
            let places: Vec<usize> = pairs.map(|((_, count), copies)| count * copies).collect();
            let length: usize = places.iter().sum();
            prop_assert!(length <= 2 * 128);
            let total: u32 = clusters.iter().map(|(weight, _)| weight).sum();
            let float = |number: usize| f64::from(u32::try_from(number).unwrap());
            for ((weight, _), places) in clusters.iter().zip(&places) {
                let share = float(*places) / float(length);
                let wanted = f64::from(*weight) / f64::from(total);
                prop_assert!((share - wanted).abs() < 0.05, "{clusters:?}: {copies:?}");
            }
        }
    }
}

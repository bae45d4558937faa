//! The times for which entries may be missing. A merge may widen a gap, but never hides one.

use clustermesh_rpc::v1::{HistoryCategory as Category, HistoryGap};

pub(crate) const CATEGORIES: [Category; 4] = [
    Category::Changes,
    Category::Events,
    Category::Workloads,
    Category::Pods,
];
/// Beyond this, a gap is merged with the nearest one of its category and reason.
const SIMILAR_MAX: usize = 16;
/// Similar gaps that are so close count as one.
const NEAR_MS: i64 = 5_000;

/// The ends may come in any order, because leaders' clocks differ.
pub(crate) fn between(category: i32, one_ms: i64, other_ms: i64, reason: &str) -> HistoryGap {
    HistoryGap {
        category,
        from_unix_ms: one_ms.min(other_ms),
        to_unix_ms: one_ms.max(other_ms),
        reason: reason.to_owned(),
        evicted: false,
    }
}

/// Reasons are constants, so the list is bounded.
pub(crate) fn add(gaps: &mut Vec<HistoryGap>, new: HistoryGap) {
    let is_similar = |of: &HistoryGap| of.category == new.category && of.reason == new.reason;
    let distance = |of: &HistoryGap| {
        of.from_unix_ms
            .max(new.from_unix_ms)
            .saturating_sub(of.to_unix_ms.min(new.to_unix_ms))
    };
    let is_full = gaps.iter().filter(|of| is_similar(of)).count() >= SIMILAR_MAX;
    match gaps
        .iter_mut()
        .filter(|of| is_similar(of))
        .min_by_key(|of| distance(of))
    {
        Some(nearest) if is_full || distance(nearest) <= NEAR_MS => {
            nearest.from_unix_ms = nearest.from_unix_ms.min(new.from_unix_ms);
            nearest.to_unix_ms = nearest.to_unix_ms.max(new.to_unix_ms);
        }
        _ => gaps.push(new),
    }
}

/// The parts of `own` that another replica lacks, too.
#[must_use]
pub fn common(own: &HistoryGap, others: &[HistoryGap]) -> Vec<HistoryGap> {
    let parts = others
        .iter()
        .filter(|other| other.category == own.category)
        .map(|other| HistoryGap {
            from_unix_ms: own.from_unix_ms.max(other.from_unix_ms),
            to_unix_ms: own.to_unix_ms.min(other.to_unix_ms),
            ..own.clone()
        });
    parts
        .filter(|part| part.from_unix_ms <= part.to_unix_ms)
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_bounded_list_covers_every_loss(losses in prop::collection::vec((0..2, 0..9_000_000_i64, -9_000..9_000_i64), 0..99)) {
            let losses = losses.iter().map(|&(category, at, length)| between(category, at, at + length, "x"));
            let mut gaps = Vec::new();
            losses.clone().for_each(|loss| add(&mut gaps, loss));
            prop_assert!(gaps.len() <= 2 * SIMILAR_MAX);
            for loss in losses {
                prop_assert!(common(&loss, &gaps).contains(&loss));
            }
        }
    }
}

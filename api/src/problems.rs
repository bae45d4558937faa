//! The objects that a node refuses, retains or does not enforce, as its reports name them.

use std::collections::BTreeMap;

use crate::v1::Problem;

/// Limit of all texts in one node's problems. Thousands of nodes may have the same ones, and replicas exchange them all.
const PROBLEMS_BYTES_MAX: usize = 2_048;
const PROBLEMS_MAX: usize = 32;
/// Limit of one text. The longest namespace and name fit.
const TEXT_BYTES_MAX: usize = 384;

impl Problem {
    /// `detail` gives the consequence and the remedy.
    pub fn new(reason: &str, object: impl Into<String>, detail: impl Into<String>) -> Self {
        Self {
            reason: reason.to_owned(),
            object: object.into(),
            detail: detail.into(),
        }
    }

    /// Those that fit into a report. The reasons take turns, so that a frequent one hides no other.
    #[must_use]
    pub fn bounded(all: &[Self]) -> Vec<Self> {
        let mut turns = BTreeMap::<&str, usize>::new();
        let mut ordered = Vec::new();
        for problem in all {
            let turn = turns.entry(&problem.reason).or_default();
            *turn += 1;
            ordered.push((*turn, problem));
        }
        ordered.sort_by_key(|(turn, _)| *turn);
        let cut = |text: &str| text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
        let mut bytes = 0;
        let first = ordered.into_iter().take(PROBLEMS_MAX);
        first
            .map(|(_, of)| Self::new(&cut(&of.reason), cut(&of.object), cut(&of.detail)))
            .take_while(|of| {
                bytes += of.reason.len() + of.object.len() + of.detail.len();
                bytes <= PROBLEMS_BYTES_MAX
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_one_reason_is_cut_and_hides_no_other() {
        let long = format!("x{}", "€".repeat(9_000));
        let mut all = vec![Problem::new("map-full", "service shop/a", long); 500];
        all.push(Problem::new("retained", "policy shop/db", ""));
        let kept = Problem::bounded(&all);
        assert_eq!((kept.len(), kept.get(1)), (6, all.last()));
        assert_eq!(Problem::bounded(&kept), kept);
    }
}

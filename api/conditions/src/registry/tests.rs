use proptest::prelude::*;

use super::*;
use crate::catalogue::mesh::AGENT_DISCONNECTED;
use crate::list::merged;

/// The seconds of ten minutes in which a condition is raised. `away` numbers the nodes that have it. Its grace period is ten seconds.
fn raised<Nodes: IntoIterator<Item = u64>>(away: impl Fn(u64) -> Nodes) -> Vec<u64> {
    let mut registry = Registry::default();
    let is_raised = |second: &u64| {
        let nodes = Vec::from_iter(away(*second).into_iter().map(|number| format!("n{number}")));
        let found = merged(
            nodes
                .iter()
                .map(|node| (node.as_str(), AGENT_DISCONNECTED.raise("", "away"))),
        );
        let now = Now {
            monotonic: Duration::from_secs(*second),
            unix_ms: 1,
        };
        registry
            .update(found.into(), now)
            .entries
            .iter()
            .any(|entry| !entry.pending)
    };
    (0..600).filter(is_raised).collect()
}

#[test]
fn restarts_raise_nothing() {
    let few = raised(|second| (second < 30 && second % 10 < 9).then_some(1));
    let brief = raised(|second| (second % 10 == 0).then_some(1));
    let rolling = raised(|second| (second % 8 < 6).then_some(second / 8));
    let overlapping = raised(|second| [second / 4, second / 4 + 1]);
    for seconds in [few, brief, rolling, overlapping] {
        assert!(seconds.is_empty(), "{seconds:?}");
    }
}

#[test]
fn a_rolling_restart_hides_no_node_that_stays_away() {
    let seconds = raised(|second| {
        (second >= 101)
            .then_some(999)
            .into_iter()
            .chain([second / 4])
    });
    assert_eq!(seconds, Vec::from_iter(114..600));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn a_flapping_fault_is_raised_once_and_ends(bad in 3..10_u64, good in 1..6_u64) {
        let seconds = raised(|second| (second < 300 && second % (bad + good) < bad).then_some(1));
        let (first, last) = (seconds[0], seconds[seconds.len() - 1]);
        prop_assert!(first <= 100 && (300..=321).contains(&last), "{first} to {last}");
        prop_assert_eq!(seconds, Vec::from_iter(first..=last));
    }
}

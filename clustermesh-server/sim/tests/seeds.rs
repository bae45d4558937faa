//! Simulates a fixed number of seeds; `make sim SEEDS=1000` runs more.

mod bounded;

use std::collections::BTreeSet;

use bounded::{SEEDS, STEPS};
use clustermesh_sim::generations::{self, Safeguard};
use clustermesh_sim::run::{Options, run};

/// Seeds that are run twice. There are several, because not every seed shows a dependency on the
/// order of a hash map.
const TRACED: std::ops::Range<u64> = 1..7;
/// Seeds that once found a fault, which is now fixed.
const MENDED: [u64; 3] = [959, 3155, 4133];

fn all_hold(seeds: impl IntoIterator<Item = u64>) {
    for seed in seeds {
        let report = run(Options { seed, steps: STEPS });
        assert!(
            report.faults.is_empty(),
            "again: clustermesh-sim --seed {seed} --seeds 1 --steps {STEPS}\n{}",
            report.faults.join("\n")
        );
        assert!(report.answered > 20, "{report:?}");
    }
}

#[test]
fn the_same_seed_twice_gives_the_same_trace() {
    let traces = || -> Vec<u64> {
        let options = |seed| Options { seed, steps: STEPS };
        TRACED.map(|seed| run(options(seed)).trace).collect()
    };
    let first = traces();
    // In another thread, hash maps have other random states.
    let second = std::thread::spawn(traces).join();
    assert_eq!(Some(&first), second.as_ref().ok());
    let different: BTreeSet<u64> = first.iter().copied().collect();
    assert_eq!(different.len(), first.len());
}

#[test]
fn guarantees_hold_through_chaos() {
    all_hold(SEEDS[0].clone());
}

#[test]
fn guarantees_hold_through_more_chaos() {
    all_hold(SEEDS[1].clone());
}

#[test]
fn what_was_mended_stays_mended() {
    all_hold(MENDED);
}

fn faults_on_kubernetes(without: Option<Safeguard>) -> impl Iterator<Item = (u64, String)> {
    // The single seeds once found groups that never healed.
    (1..=100)
        .chain([274, 606, 1157, 2322])
        .flat_map(move |seed| {
            let faults = generations::run(Options { seed, steps: STEPS }, without);
            faults.into_iter().map(move |fault| (seed, fault))
        })
}

#[test]
fn generations_heal_any_loss_and_never_serve_a_client_in_turns() {
    assert_eq!(faults_on_kubernetes(None).next(), None);
}

#[test]
fn generations_fail_without_the_fence_or_the_compare_and_swap() {
    for (without, expected) in [
        (Safeguard::Fence, "returned to a replaced group"),
        (Safeguard::Fence, "do not become one group"),
        (Safeguard::CompareAndSwap, "the same generation"),
    ] {
        let mut faults = faults_on_kubernetes(Some(without));
        assert!(
            faults.any(|(_, fault)| fault.contains(expected)),
            "no seed says {expected:?}"
        );
    }
}

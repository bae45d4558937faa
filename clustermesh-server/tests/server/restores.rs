//! A seeded simulation of backups, restores, wipes, rollbacks and absent agents.
//!
//! Store, planners, the choice between resuming and listing, ledger, model and policy compiler are the real ones. The simulation
//! replaces the tasks that connect them. It assumes that one agent is present whenever the store loses changes.

mod agent;
mod server;
mod world;

use std::collections::BTreeSet;

use clustermesh_api::mutants::Fix;
use world::World;

/// A broken invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Violation {
    /// A kernel allows a pair that no version of the policy has allowed.
    Opened,
    /// A number of this kind has two owners.
    TwoOwners(&'static str),
    /// A node reports the store's revision, and does not enforce its policies.
    NotEnforced,
}

#[test]
fn no_lost_history_opens_a_policy_or_gives_a_number_twice() {
    let number = |name: &str| std::env::var(name).ok()?.parse::<u64>().ok();
    let first = number("SEED").unwrap_or(0);
    for seed in (0..number("SEEDS").unwrap_or(8)).map(|index| first.wrapping_add(index)) {
        let (violations, trace) = World::run(seed, &[]);
        assert!(violations.is_empty(), "SEED={seed}:\n{}", trace.join("\n"));
    }
}

#[track_caller]
fn assert_found(without: &'static [Fix], expected: &[Violation]) {
    let mut missing = BTreeSet::from_iter(expected.iter().copied());
    for seed in 0..200 {
        missing = &missing - &World::run(seed, without).0;
        if missing.is_empty() {
            return;
        }
    }
    panic!("without {without:?}, no seed shows {missing:?}");
}

#[test]
fn it_finds_policies_that_a_restore_opens() {
    assert_found(&[Fix::Ledgers, Fix::Revision], &[Violation::Opened]);
    assert_found(&[Fix::Revision], &[Violation::NotEnforced]);
}

#[test]
fn it_finds_numbers_that_a_restore_gives_twice() {
    let kinds = [
        "identity",
        "pod CIDR",
        "VIP",
        "LoadBalancer address",
        "egress address",
    ];
    assert_found(&[Fix::Ledgers], &kinds.map(Violation::TwoOwners));
    assert_found(&[Fix::Settling], &[Violation::TwoOwners("pod CIDR")]);
}

#[test]
fn it_finds_records_that_an_agent_misses_after_a_rollback() {
    assert_found(&[Fix::Heartbeats], &[Violation::NotEnforced]);
}

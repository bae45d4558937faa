//! Listings, restarts, and steps that failed.

use super::*;

#[test]
fn nothing_is_planned_before_the_listing_is_complete() {
    let mut model = model_of(Tables::default());
    for change in two_clusters() {
        model.apply(change);
    }
    assert!(model.plan().is_empty());
}

#[test]
fn a_restart_over_the_same_kernel_state_plans_nothing() {
    let mut first = listed(two_clusters(), Tables::default());
    settle(&mut first);
    let mut changes = two_clusters();
    changes.reverse();
    let mut again = listed(changes, first.actual().clone());
    assert_eq!(again.plan(), Plan::default());
}

#[test]
fn a_rejected_step_is_planned_again() {
    let mut model = listed(two_clusters(), Tables::default());
    let plan = model.plan();
    // The kernel has taken no step.
    model.compare_all();
    assert_eq!(model.plan(), plan);
}

#[test]
fn after_a_new_listing_lists_get_numbers_that_none_has_had() {
    let mut model = listed(two_clusters(), Tables::default());
    settle(&mut model);
    let number = |model: &Model| model.actual().list_of(&frontend("172.20.0.1")).unwrap().0;
    let before = number(&model);
    // The kernel has forgotten it.
    model.begin_listing();
    let mut model = list(model, vec![config("west", 2)]);
    settle(&mut model);
    assert!(model.actual().lists.is_empty());
    model.begin_listing();
    let mut model = list(model, two_clusters());
    settle(&mut model);
    assert!(number(&model) > before);
}

#[test]
fn a_provisional_listing_is_settled_only_by_the_next_one() {
    let mut model = model_of(Tables::default());
    model.observe(Observation::ListingBegins);
    model.observe(Observation::Provisional(true));
    model.observe(Observation::ListingEnds);
    assert!(model.is_listed() && !model.is_settled() && !model.is_trusted());
    model.observe(Observation::ListingBegins);
    model.observe(Observation::ListingEnds);
    assert!(model.is_trusted());
}

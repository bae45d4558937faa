//! A fault delays only the calls that it concerns.

use std::time::Duration;

use clustermesh_cloud::{Error, ErrorKind, Extent};
use clustermesh_kubernetes::cloud::plan::{Action, CALLS_MAX, Call};

use crate::{Model, Step, VIP};

fn fault(kind: ErrorKind, extent: Extent) -> Option<Error> {
    let mut error = Error::new(kind, "no");
    error.extent = extent;
    Some(error)
}

fn is_assignment(call: &Call) -> bool {
    matches!(call.action, Action::Assign(_))
}

fn has_moved(model: &Model) -> bool {
    model
        .cloud
        .contains_key(&std::net::IpAddr::from(VIP).into())
}

/// Runs `check` at each second of a whole pause, with n0 settled and `failing` nodes that have got the error for long.
fn during(error: Option<Error>, hits: fn(&Call) -> bool, failing: u8, check: impl Fn(Model)) {
    for seconds in 100..130 {
        let mut model = Model::with_nodes(1);
        (model.outage, model.hits) = (error.clone(), Some(hits));
        (1..=failing).for_each(|node| model.take(&Step::Join(node)));
        model.run(seconds);
        check(model);
    }
}

#[test]
fn faults_of_single_machines_do_not_delay_a_new_node() {
    for (error, failing) in [
        (fault(ErrorKind::Unavailable, Extent::All), 1),
        (fault(ErrorKind::Throttled, Extent::Resource), 2),
    ] {
        let hits = |call: &Call| is_assignment(call) && call.node != "n3";
        during(error, hits, failing, |mut model| {
            model.take(&Step::Join(3));
            model.run(10);
            assert_eq!(model.world.records["n3"].delivered(), (64, 64));
        });
    }
}

#[test]
fn a_failover_does_not_wait_for_the_faults_of_other_calls() {
    for extent in [Extent::All, Extent::Changes] {
        let error = fault(ErrorKind::Throttled, extent);
        during(error, is_assignment, 2, |mut model| {
            model.take(&Step::Elect(Some(0)));
            model.run(1);
            assert!(has_moved(&model));
        });
    }
}

#[test]
fn the_pause_of_throttled_changes_holds_for_failovers_but_not_for_reads() {
    let mut model = Model::with_nodes(1);
    let mut error = fault(ErrorKind::Throttled, Extent::Changes).unwrap();
    error.retry_after = Some(Duration::from_secs(90));
    model.outage = Some(error);
    model.hits = Some(is_assignment);
    model.take(&Step::Join(1));
    model.run(10);
    model.outage = None;
    model.take(&Step::Join(2));
    model.take(&Step::Elect(Some(0)));
    model.run(70);
    assert_eq!(model.world.records["n2"].delivered(), (0, 64));
    assert!(!has_moved(&model));
    model.run(30);
    model.assert_settled();
}

#[test]
fn a_failover_does_not_wait_for_slow_calls_of_new_nodes() {
    let mut model = Model::with_nodes(1);
    (1..=20).for_each(|node| model.take(&Step::Join(node)));
    model.plan(None);
    assert_eq!(model.running.len(), CALLS_MAX);
    model.take(&Step::Elect(Some(0)));
    model.plan(None);
    assert!(matches!(
        model.running[CALLS_MAX..],
        [Call {
            action: Action::Move(..),
            ..
        }]
    ));
}

//! Azure's route tables, which take one change at a time.

use std::time::Duration;

use clustermesh_cloud::{Delivery, ErrorKind, Provider};
use clustermesh_cloud_mocks::{Fault, MachineSpec};

use crate::{Lab, addresses, net};

const NODES: u8 = 8;

/// Waits until `count` requests have begun with `method` and ended with `end`.
async fn until_asked(lab: &Lab, method: &str, end: &str, count: usize) {
    let is_meant = |one: &&String| one.starts_with(method) && one.ends_with(end);
    while lab.mock.requests().iter().filter(is_meant).count() < count {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Eight new nodes queue behind a slow operation, and then an address fails over. Returns the changes that were asked for.
async fn rush(lab: &Lab) -> Vec<String> {
    let floating = lab.pods("9.9/32");
    lab.cloud
        .move_address(floating.ip(), &lab.n1, &[])
        .await
        .unwrap();
    let earlier = lab.mock.requests();
    let listings = earlier
        .iter()
        .filter(|one| one.ends_with("two/routes"))
        .count();
    lab.mock.set(Fault::OperationsHang, true);
    let join = async |number: u8| {
        let name = format!("new{number}");
        let id = lab.mock.add_machine(MachineSpec {
            forwards: Some(true),
            ..MachineSpec::new(&name, "nodes", [10, 0, 1, number].into())
        });
        let pods = lab.pods(&format!("{}.0/24", 10 + number));
        lab.assign(&id, pods).await;
        assert_eq!(lab.reaching(&name), addresses([pods]));
    };
    let id = lab.mock.add_machine(MachineSpec {
        forwards: Some(true),
        ..MachineSpec::new("taker", "nodes", [10, 0, 2, 1].into())
    });
    let queued = listings + usize::from(NODES);
    let fail_over = async {
        until_asked(lab, "GET", "two/routes", queued).await;
        lab.cloud
            .move_address(floating.ip(), &id, &[])
            .await
            .unwrap();
    };
    let release = async {
        until_asked(lab, "GET", "two/routes", queued + 1).await;
        lab.mock.set(Fault::OperationsHang, false);
    };
    tokio::join!(
        join(1),
        join(2),
        join(3),
        join(4),
        join(5),
        join(6),
        join(7),
        join(8),
        fail_over,
        release
    );
    assert_eq!(lab.reaching("taker"), addresses([floating]));
    let mut changes = lab.mock.requests().split_off(earlier.len());
    changes.retain(|one| !one.starts_with("GET"));
    changes
}

#[tokio::test]
async fn waiting_routes_share_one_operation() {
    let changes = rush(&Lab::new(Provider::Azure, Delivery::Routes)).await;
    // One by one, they are 20.
    assert!(changes.len() <= 8, "{changes:#?}");
}

#[tokio::test]
async fn without_the_permission_for_tables_a_failover_passes_new_nodes() {
    let lab = Lab::new(Provider::Azure, Delivery::Routes);
    lab.mock.set(Fault::TablesDenied, true);
    let changes = rush(&lab).await;
    let moved = changes.iter().rposition(|one| one.ends_with("-32"));
    assert!(moved.unwrap() < usize::from(NODES), "{changes:#?}");
}

#[tokio::test]
async fn a_move_is_one_operation_for_each_table_and_keeps_the_routes_of_others() {
    let lab = Lab::new(Provider::Azure, Delivery::Routes);
    let (floating, theirs) = (lab.pods("9.9/32"), net("10.1.200.1/32"));
    lab.assign(&lab.n2, lab.pods("1.0/24")).await;
    lab.cloud
        .move_address(floating.ip(), &lab.n1, &[])
        .await
        .unwrap();
    lab.mock.interfere_with_route(theirs);
    let changes = lab.mock.changes();
    lab.cloud
        .move_address(floating.ip(), &lab.n2, &[])
        .await
        .unwrap();
    assert_eq!(lab.mock.changes(), changes + 2);
    assert_eq!(
        lab.reaching("n2"),
        addresses([floating, lab.pods("1.0/24")])
    );
    let error = lab.cloud.move_address(theirs.ip(), &lab.n2, &[]).await;
    assert_eq!(error.unwrap_err().kind, ErrorKind::Taken);
}

#[tokio::test]
async fn a_refused_batch_gives_the_last_free_routes_to_some_of_its_nodes() {
    let lab = Lab::new(Provider::Azure, Delivery::Routes);
    for number in 0..48 {
        lab.mock
            .occupy_route(net(&format!("192.168.{number}.0/24")));
    }
    let assign = async |id: &str, pods: &str| {
        let assigned = lab.cloud.assign(id, &[lab.pods(pods)]).await.unwrap();
        assigned.shortfall.map(|error| error.kind)
    };
    let outcomes = tokio::join!(
        assign(&lab.n1, "1.0/24"),
        assign(&lab.n2, "2.0/24"),
        assign(&lab.n3, "3.0/24")
    );
    let mut outcomes = <[_; 3]>::from(outcomes);
    outcomes.sort();
    assert_eq!(outcomes, [None, None, Some(ErrorKind::Quota)]);
}

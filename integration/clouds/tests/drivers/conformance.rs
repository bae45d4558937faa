//! The promises of every driver. Each case runs for each provider and delivery, and the mock's network is the judge.

use clustermesh_cloud::{Delivery, ErrorKind, Extent, Provider};
use clustermesh_cloud_mocks::Fault;

use crate::{Lab, addresses, net};

macro_rules! for_every_driver {
    ($($case:ident),* $(,)?) => {$(
        mod $case {
            for_every_driver!(@ $case: aws_interfaces Aws Interfaces, aws_routes Aws Routes, gcp_interfaces Gcp Interfaces,
                gcp_routes Gcp Routes, azure_interfaces Azure Interfaces, azure_routes Azure Routes);
        }
    )*};
    (@ $case:ident: $($name:ident $provider:ident $delivery:ident),*) => {$(
        #[tokio::test]
        async fn $name() {
            super::$case(crate::Lab::new(super::Provider::$provider, super::Delivery::$delivery)).await;
        }
    )*};
}

for_every_driver!(
    addresses_come_and_go_and_repeats_change_nothing,
    a_call_returns_only_when_a_lagging_cloud_shows_its_change,
    another_machines_addresses_are_not_taken,
    a_floating_address_moves_and_pods_keep_theirs,
    a_deleted_machine_leaves_nothing,
    a_controller_that_dies_after_each_change_loses_nothing,
    faults_have_their_kinds_and_pass,
    a_rate_limit_says_which_calls_it_concerns,
    a_concurrent_change_survives,
    bad_input_causes_no_call,
);

async fn addresses_come_and_go_and_repeats_change_nothing(lab: Lab) {
    let (first, second) = (lab.pods("1.0/25"), lab.pods("2.0/28"));
    let machine = lab.assign(&lab.n1, first).await;
    assert_eq!(machine.interfaces[0].addresses, [net("10.0.0.11").ip()]);
    let subnets = lab.cloud.subnets().await.unwrap();
    assert_eq!(
        (&subnets[0].id, &subnets[0].cidrs[..]),
        (&machine.interfaces[0].subnet, &[net("10.0.0.0/16")][..])
    );
    assert!(
        subnets[0]
            .zone
            .as_ref()
            .is_none_or(|zone| *zone == machine.zone)
    );
    assert!(
        machine.interfaces[0]
            .mac
            .is_none_or(|mac| mac == lab.mock.interfaces("n1")[0].0)
    );
    assert_eq!(lab.reaching("n1"), addresses([first]));

    let changes = lab.mock.changes();
    assert_eq!(lab.assign(&lab.n1, first).await, machine);
    assert_eq!(lab.cloud.inspect(&lab.n1).await.unwrap(), machine);
    lab.cloud.unassign(&lab.n1, &[second]).await.unwrap();
    assert_eq!(lab.mock.changes(), changes);

    lab.assign(&lab.n1, second).await;
    lab.cloud.unassign(&lab.n1, &[first]).await.unwrap();
    assert_eq!(lab.reaching("n1"), addresses([second]));
    lab.cloud
        .unassign(&lab.n1, &[lab.pods("0.0/17")])
        .await
        .unwrap();
    assert_eq!(lab.mock.leftovers(), 0);
}

async fn a_call_returns_only_when_a_lagging_cloud_shows_its_change(lab: Lab) {
    let pods = lab.pods("1.0/25");
    lab.mock.set(Fault::Lagging, true);
    lab.assign(&lab.n1, pods).await;
    assert_eq!(lab.reaching("n1"), addresses([pods]));
    lab.cloud.unassign(&lab.n1, &[pods]).await.unwrap();
    assert_eq!(
        lab.cloud.inspect(&lab.n1).await.unwrap().prefixes().count(),
        0
    );
    assert_eq!(lab.mock.leftovers(), 0);
}

async fn another_machines_addresses_are_not_taken(lab: Lab) {
    let (theirs, free) = (lab.pods("1.0/28"), lab.pods("2.0/28"));
    lab.assign(&lab.n1, theirs).await;
    let assigned = lab.cloud.assign(&lab.n2, &[theirs, free]).await.unwrap();
    assert_eq!(assigned.shortfall.unwrap().kind, ErrorKind::Taken);
    assert_eq!(addresses(assigned.machine.prefixes()), addresses([free]));
    assert_eq!(lab.reaching("n2"), addresses([free]));
    lab.cloud.unassign(&lab.n2, &[theirs, free]).await.unwrap();
    assert_eq!(lab.reaching("n1"), addresses([theirs]));

    let foreign = lab.pods("3.7/32");
    match lab.delivery {
        Delivery::Interfaces => lab.mock.occupy(foreign.ip()),
        Delivery::Routes => lab.mock.occupy_route(foreign),
    }
    let changes = lab.mock.changes();
    let error = lab
        .cloud
        .move_address(foreign.ip(), &lab.n1, &[])
        .await
        .unwrap_err();
    assert_eq!(error.kind, ErrorKind::Taken, "{error}");
    lab.cloud.unassign(&lab.n1, &[foreign]).await.unwrap();
    assert_eq!(lab.mock.changes(), changes);
}

async fn a_floating_address_moves_and_pods_keep_theirs(lab: Lab) {
    let (floating, first, third) = (lab.pods("9.9/32"), lab.pods("1.0/25"), lab.pods("3.0/25"));
    lab.assign(&lab.n1, first).await;
    lab.assign(&lab.n3, third).await;
    // The mock lists n3, and the address's route, on the second page.
    for (id, name) in [(&lab.n3, "n3"), (&lab.n1, "n1")] {
        let machine = lab
            .cloud
            .move_address(floating.ip(), id, &[])
            .await
            .unwrap();
        assert!(machine.interfaces[0].prefixes.contains(&floating));
        let holders = lab
            .mock
            .delivered()
            .into_iter()
            .filter(|delivered| delivered.prefix == floating);
        assert_eq!(
            holders
                .map(|holder| (holder.machine, holder.index))
                .collect::<Vec<_>>(),
            [(name.into(), 0)]
        );
    }
    let changes = lab.mock.changes();
    lab.cloud
        .move_address(floating.ip(), &lab.n1, &[])
        .await
        .unwrap();
    // The former holder's late cleanup.
    lab.cloud.unassign(&lab.n3, &[floating]).await.unwrap();
    assert_eq!(lab.mock.changes(), changes);
    lab.cloud.unassign(&lab.n1, &[floating]).await.unwrap();
    assert_eq!(
        (lab.reaching("n1"), lab.reaching("n3")),
        (addresses([first]), addresses([third]))
    );
}

async fn a_deleted_machine_leaves_nothing(lab: Lab) {
    let pods = lab.pods("1.0/25");
    lab.assign(&lab.n3, pods).await;
    lab.mock.remove_machine("n3");
    assert_eq!(
        lab.cloud.inspect(&lab.n3).await.unwrap_err().kind,
        ErrorKind::NotFound
    );
    assert_eq!(
        lab.cloud.assign(&lab.n3, &[pods]).await.unwrap_err().kind,
        ErrorKind::NotFound
    );
    lab.cloud.unassign(&lab.n3, &[pods]).await.unwrap();
    assert_eq!(lab.mock.leftovers(), 0);
    lab.assign(&lab.n1, pods).await;
    lab.cloud.unassign(&lab.n3, &[pods]).await.unwrap();
    assert_eq!(lab.reaching("n1"), addresses([pods]));
}

async fn a_controller_that_dies_after_each_change_loses_nothing(mut lab: Lab) {
    let pods = lab.pods("1.0/25");
    let undisturbed = Lab::new(lab.settings().provider, lab.delivery);
    undisturbed.assign(&undisturbed.n1, pods).await;

    lab.mock.set(Fault::AnswersLost, true);
    let mut deaths = 0;
    while let Err(error) = lab.cloud.assign(&lab.n1, &[pods]).await {
        assert!(
            error.kind == ErrorKind::Unavailable && deaths < 10,
            "{error}"
        );
        deaths += 1;
        lab.restart();
    }
    assert_eq!(
        (deaths, lab.mock.changes()),
        (undisturbed.mock.changes(), deaths)
    );
    assert_eq!(lab.mock.delivered(), undisturbed.mock.delivered());
    while let Err(error) = lab.cloud.unassign(&lab.n1, &[pods]).await {
        assert!(
            error.kind == ErrorKind::Unavailable && deaths < 20,
            "{error}"
        );
        deaths += 1;
        lab.restart();
    }
    assert_eq!(lab.mock.leftovers(), 0);
}

async fn faults_have_their_kinds_and_pass(lab: Lab) {
    let pods = lab.pods("1.0/28");
    for (fault, kind, calls) in [
        (Fault::Throttled, ErrorKind::Throttled, Some(1)),
        (Fault::Down, ErrorKind::Unavailable, Some(1)),
        (Fault::Revoked, ErrorKind::Credentials, Some(2)),
        (Fault::Denied, ErrorKind::Denied, None),
    ] {
        lab.mock.set(fault, true);
        let before = lab.mock.calls();
        let error = lab.cloud.assign(&lab.n1, &[pods]).await.unwrap_err();
        assert_eq!(error.kind, kind, "{error}");
        assert!(
            calls.is_none_or(|calls| lab.mock.calls() == before + calls),
            "{fault:?}"
        );
        assert!(!format!("{error} {error:?}").contains("secret"), "{error}");
        let is_told = fault == Fault::Throttled && lab.settings().provider == Provider::Azure;
        assert_eq!(
            error.retry_after.map(|pause| pause.as_secs()),
            is_told.then_some(1)
        );
        // A failure must not pass for a machine that is gone.
        assert!(calls.is_none() || lab.cloud.unassign(&lab.n1, &[pods]).await.is_err());
        lab.mock.set(fault, false);
    }
    if lab.delivery == Delivery::Interfaces {
        lab.mock.set(Fault::SubnetFull, true);
        let assigned = lab.cloud.assign(&lab.n1, &[pods]).await.unwrap();
        assert_eq!(
            (
                assigned.shortfall.unwrap().kind,
                assigned.machine.prefixes().count()
            ),
            (ErrorKind::SubnetFull, 0)
        );
        lab.mock.set(Fault::SubnetFull, false);
    }
    let logins = lab.mock.logins().len();
    lab.mock.expire_credentials();
    lab.assign(&lab.n1, pods).await;
    assert_eq!(lab.mock.logins().len(), logins + 1);

    let Lab {
        mock, cloud, n1, ..
    } = lab;
    drop(mock);
    assert_eq!(
        cloud.inspect(&n1).await.unwrap_err().kind,
        ErrorKind::Unavailable
    );
}

async fn a_rate_limit_says_which_calls_it_concerns(lab: Lab) {
    let has_aliases =
        (lab.settings().provider, lab.delivery) == (Provider::Gcp, Delivery::Interfaces);
    let of_one = has_aliases.then_some((Fault::InstanceThrottled, Extent::Resource));
    let faults = [
        (Fault::Throttled, Extent::All),
        (Fault::ChangesThrottled, Extent::Changes),
    ];
    for (fault, extent) in faults.into_iter().chain(of_one) {
        lab.mock.set(fault, true);
        let error = lab
            .cloud
            .assign(&lab.n1, &[lab.pods("1.0/28")])
            .await
            .unwrap_err();
        assert_eq!((error.kind, error.extent), (ErrorKind::Throttled, extent));
        lab.mock.set(fault, false);
    }
}

async fn a_concurrent_change_survives(lab: Lab) {
    let (pods, theirs) = (lab.pods("1.0/28"), net("10.0.200.1/32"));
    lab.mock.interfere("n1", [10, 0, 200, 1].into());
    let machine = lab.assign(&lab.n1, pods).await;
    assert!(!machine.has(theirs), "it is outside the ranges");
    lab.cloud.unassign(&lab.n1, &[pods]).await.unwrap();
    assert_eq!(lab.reaching("n1"), addresses([theirs]));
}

async fn bad_input_causes_no_call(lab: Lab) {
    for prefix in ["10.0.128.0/24", "10.0.0.0/16", "10.0.1.1/24", "fd00::/80"].map(net) {
        assert_eq!(
            lab.cloud.assign(&lab.n1, &[prefix]).await.unwrap_err().kind,
            ErrorKind::Invalid
        );
        assert_eq!(
            lab.cloud
                .unassign(&lab.n1, &[prefix])
                .await
                .unwrap_err()
                .kind,
            ErrorKind::Invalid
        );
    }
    assert_eq!(
        lab.cloud
            .move_address([10, 0, 200, 1].into(), &lab.n1, &[])
            .await
            .unwrap_err()
            .kind,
        ErrorKind::Invalid
    );
    let elsewhere = lab
        .n1
        .replace("eu-west", "us-east")
        .replace("mock-project", "other")
        .replace("mc_nodes", "other");
    for id in [
        "",
        "kind://n1",
        &format!("{}/../n2", lab.n1),
        &lab.n1.replace("n1", ".."),
        &elsewhere,
    ] {
        assert_eq!(
            lab.cloud.inspect(id).await.unwrap_err().kind,
            ErrorKind::Invalid,
            "{id}"
        );
        assert_eq!(
            lab.cloud
                .unassign(id, &[lab.pods("1.0/24")])
                .await
                .unwrap_err()
                .kind,
            ErrorKind::Invalid,
            "{id}"
        );
    }
    assert_eq!((lab.mock.calls(), lab.mock.logins().len()), (0, 0));
}

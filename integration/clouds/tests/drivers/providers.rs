//! Features of single providers: limits, extra interfaces, secondary ranges and scale sets.

use clustermesh_cloud::{Cloud, Delivery, Environment, ErrorKind, Provider};
use clustermesh_cloud_mocks::{Fault, MachineSpec};

use crate::{Lab, PROVIDERS, addresses, net};

fn spec() -> MachineSpec {
    MachineSpec::new("n4", "nodes", [10, 0, 0, 14].into())
}

#[tokio::test]
async fn aws_creates_enis_in_the_pod_subnet_of_the_machines_zone() {
    let mut lab = Lab::new(Provider::Aws, Delivery::Interfaces);
    lab.mock.add_subnet("far", "b", &[net("10.1.128.0/17")]);
    let near = lab.mock.add_subnet("near", "a", &[net("10.1.0.0/17")]);
    lab.restart();
    let error = lab
        .cloud
        .assign(&lab.n1, &[net("10.1.129.0/24")])
        .await
        .unwrap_err();
    assert_eq!(error.kind, ErrorKind::Invalid);

    let machine = lab.assign(&lab.n1, net("10.1.1.0/24")).await;
    assert_eq!(
        machine
            .interfaces
            .iter()
            .map(|eni| eni.prefixes.len())
            .collect::<Vec<_>>(),
        [0, 9, 7]
    );
    for (eni, (mac, address)) in machine
        .interfaces
        .iter()
        .zip(lab.mock.interfaces("n1"))
        .skip(1)
    {
        assert_eq!(
            (eni.mac, &eni.addresses[..]),
            (Some(mac), &[address.into()][..])
        );
        assert_eq!(
            (&eni.subnet, eni.gateway),
            (&near, Some([10, 1, 0, 1].into()))
        );
    }
    // No controller is needed to free them.
    lab.mock.remove_machine("n1");
    assert_eq!(lab.mock.leftovers(), 0);
}

#[tokio::test]
async fn aws_without_nitro_gets_single_addresses_and_keeps_room_for_floating_ones() {
    let lab = Lab::new(Provider::Aws, Delivery::Interfaces);
    let id = lab.mock.add_machine(MachineSpec {
        nitro: false,
        ..spec()
    });
    let assigned = lab.cloud.assign(&id, &[net("10.0.1.0/26")]).await.unwrap();
    assert_eq!(assigned.shortfall.unwrap().kind, ErrorKind::MachineFull);
    assert_eq!(
        (
            assigned.machine.prefixes().count(),
            lab.reaching("n4").len()
        ),
        (7 + 9 + 9, 25)
    );
    for last in [1, 2] {
        lab.cloud
            .move_address([10, 0, 9, last].into(), &id, &[])
            .await
            .unwrap();
    }
    let error = lab
        .cloud
        .move_address([10, 0, 9, 3].into(), &id, &[])
        .await
        .unwrap_err();
    assert_eq!(error.kind, ErrorKind::MachineFull);
}

#[tokio::test]
async fn aws_and_azure_leave_out_only_the_taken_and_reserved_addresses() {
    for provider in [Provider::Aws, Provider::Azure] {
        let lab = Lab::new(provider, Delivery::Interfaces);
        lab.mock.occupy([10, 0, 1, 20]);
        let own = ["10.0.0.0/30", "10.0.0.11", "10.0.0.12", "10.0.0.13"]
            .map(net)
            .to_vec();
        for (id, name, pods, left_out) in [
            (&lab.n1, "n1", net("10.0.1.0/26"), vec![net("10.0.1.20")]),
            (&lab.n2, "n2", net("10.0.0.0/27"), own),
        ] {
            let assigned = lab.cloud.assign(id, &[pods]).await.unwrap();
            assert_eq!(assigned.shortfall.unwrap().kind, ErrorKind::Taken);
            assert_eq!(
                addresses(assigned.machine.prefixes()),
                &addresses([pods]) - &addresses(left_out)
            );
            assert_eq!(addresses(assigned.machine.prefixes()), lab.reaching(name));
            let changes = lab.mock.changes();
            assert_eq!(
                lab.cloud.assign(id, &[pods]).await.unwrap().machine,
                assigned.machine
            );
            assert_eq!(lab.mock.changes(), changes);
        }
    }
}

#[tokio::test]
async fn aws_creates_one_eni_although_the_answer_is_lost_and_the_listing_lags() {
    let mut lab = Lab::new(Provider::Aws, Delivery::Interfaces);
    lab.mock.add_subnet("pods", "a", &[net("10.1.0.0/16")]);
    lab.restart();
    let pods = net("10.1.1.0/28");
    lab.mock.set(Fault::AnswersLost, true);
    lab.cloud.assign(&lab.n1, &[pods]).await.unwrap_err();
    lab.mock.set(Fault::AnswersLost, false);
    lab.mock.hide_last_change(5);
    lab.assign(&lab.n1, pods).await;
    assert_eq!(lab.mock.leftovers(), 2, "one ENI and one prefix");
    // The same client token would now return the deleted ENI.
    lab.cloud.unassign(&lab.n1, &[pods]).await.unwrap();
    lab.assign(&lab.n1, pods).await;
}

#[tokio::test]
async fn aws_leaves_another_clusters_enis_alone() {
    let lab = Lab::new(Provider::Aws, Delivery::Interfaces);
    lab.assign(&lab.n1, net("10.0.1.0/25")).await;
    let east = Cloud::new(lab.settings(), "east", Environment::default()).unwrap();
    let machine = east
        .assign(&lab.n1, &[net("10.0.2.0/28")])
        .await
        .unwrap()
        .machine;
    assert_eq!(machine.interfaces[2].prefixes, [net("10.0.2.0/28")]);
    east.unassign(&lab.n1, &[net("10.0.0.0/17")]).await.unwrap();
    assert_eq!(lab.mock.interfaces("n1").len(), 2);
}

#[tokio::test]
async fn gcp_names_the_secondary_range_of_each_alias() {
    let lab = Lab::new(Provider::Gcp, Delivery::Interfaces);
    lab.mock.add_subnet(
        "gke",
        "b",
        &["10.1.0.0/20", "10.1.64.0/18", "10.1.128.0/18"].map(net),
    );
    let id = lab
        .mock
        .add_machine(MachineSpec::new("n4", "gke", [10, 1, 0, 4].into()));
    for pods in ["10.1.129.0/24", "10.1.1.0/24", "10.1.65.0/24"].map(net) {
        lab.assign(&id, pods).await;
    }
    assert_eq!(lab.reaching("n4").len(), 3 * 256);
    assert_eq!(
        lab.cloud
            .assign(&id, &[net("10.1.200.0/24")])
            .await
            .unwrap_err()
            .kind,
        ErrorKind::Invalid
    );
}

#[tokio::test]
async fn aws_names_the_subnet_outside_of_which_it_refuses_an_address() {
    let lab = Lab::new(Provider::Aws, Delivery::Interfaces);
    lab.mock.add_subnet("far", "b", &[net("10.1.0.0/20")]);
    let far = MachineSpec::new("n4", "far", [10, 1, 0, 4].into());
    let far = lab.mock.add_machine(far);
    let floating = lab.pods("9.9/32").ip();
    for (id, is_inside) in [(&far, false), (&lab.n1, true)] {
        let machine = lab.cloud.inspect(id).await.unwrap();
        let subnet = machine.interfaces[0].network.unwrap();
        assert_eq!(subnet.contains(floating), is_inside);
        let moved = lab.cloud.move_address(floating, id, &[]).await;
        assert_eq!(moved.is_ok(), is_inside);
    }
}

#[tokio::test]
async fn gcp_moves_an_address_during_the_outage_of_another_zone() {
    let lab = Lab::new(Provider::Gcp, Delivery::Interfaces);
    lab.mock.add_subnet("far", "b", &[net("10.1.0.0/20")]);
    let far = lab
        .mock
        .add_machine(MachineSpec::new("n4", "far", [10, 1, 0, 4].into()));
    let floating = lab.pods("9.9/32");
    lab.mock.set(Fault::ZoneDown, true);
    let listings = || {
        let requests = lab.mock.requests();
        requests
            .iter()
            .filter(|one| one.contains("aggregated"))
            .count()
    };
    // The caller knows no holder, then the right one, a wrong one, and one that does not answer.
    for (id, name, holders, needs_listing) in [
        (&lab.n1, "n1", vec![], true),
        (&lab.n2, "n2", vec![lab.n1.clone()], false),
        (&lab.n3, "n3", vec![lab.n1.clone()], true),
        (&lab.n1, "n1", vec![far.clone()], true),
    ] {
        let before = listings();
        lab.cloud
            .move_address(floating.ip(), id, &holders)
            .await
            .unwrap();
        assert_eq!(lab.reaching(name), addresses([floating]));
        assert_eq!(listings() > before, needs_listing);
    }
    // The lost zone may have a taken address, so that is no fault which people must fix.
    lab.mock.occupy([10, 0, 9, 10]);
    let error = lab
        .cloud
        .move_address([10, 0, 9, 10].into(), &lab.n1, &[])
        .await
        .unwrap_err();
    assert_eq!(error.kind, ErrorKind::Unavailable);
    assert!(error.to_string().contains("europe-west1-b"), "{error}");
}

#[tokio::test]
async fn an_azure_nic_takes_255_addresses() {
    let lab = Lab::new(Provider::Azure, Delivery::Interfaces);
    let assigned = lab
        .cloud
        .assign(&lab.n1, &[net("10.0.1.0/24")])
        .await
        .unwrap();
    assert_eq!(
        (assigned.shortfall.unwrap().kind, lab.reaching("n1").len()),
        (ErrorKind::MachineFull, 255)
    );
    // The holder keeps an address that cannot move.
    lab.cloud
        .move_address([10, 0, 9, 9].into(), &lab.n2, &[])
        .await
        .unwrap();
    let error = lab
        .cloud
        .move_address([10, 0, 9, 9].into(), &lab.n1, &[])
        .await
        .unwrap_err();
    assert_eq!(
        (error.kind, lab.reaching("n2").len()),
        (ErrorKind::MachineFull, 1)
    );
}

#[tokio::test]
async fn a_uniform_scale_set_takes_routes_but_no_addresses() {
    for delivery in [Delivery::Routes, Delivery::Interfaces] {
        let lab = Lab::new(Provider::Azure, delivery);
        let id = lab.mock.add_machine(MachineSpec {
            scale_set: true,
            ..spec()
        });
        let result = lab.cloud.assign(&id, &[lab.pods("1.0/28")]).await;
        assert_eq!(
            result.is_err_and(|error| error.to_string().contains("Uniform")),
            delivery == Delivery::Interfaces
        );
        assert_eq!(
            lab.reaching("n4").is_empty(),
            delivery == Delivery::Interfaces
        );
    }
}

#[tokio::test]
async fn a_machine_that_cannot_be_made_to_forward_gets_no_route() {
    for (provider, setting) in [
        (Provider::Gcp, "canIpForward"),
        (Provider::Azure, "enableIPForwarding"),
    ] {
        let lab = Lab::new(provider, Delivery::Routes);
        let id = lab.mock.add_machine(MachineSpec {
            scale_set: true,
            forwards: Some(false),
            ..spec()
        });
        let error = lab
            .cloud
            .assign(&id, &[lab.pods("1.0/24")])
            .await
            .unwrap_err();
        assert!(
            error.to_string().contains(setting) && lab.mock.changes() == 0,
            "{error}"
        );
    }
}

#[tokio::test]
async fn a_full_route_table_is_a_quota() {
    for provider in PROVIDERS {
        let lab = Lab::new(provider, Delivery::Routes);
        for number in 0..50 {
            lab.mock
                .occupy_route(net(&format!("192.168.{number}.0/24")));
        }
        let assigned = lab
            .cloud
            .assign(&lab.n1, &[lab.pods("1.0/24")])
            .await
            .unwrap();
        assert_eq!(
            (
                assigned.shortfall.unwrap().kind,
                assigned.machine.prefixes().count()
            ),
            (ErrorKind::Quota, 0)
        );
    }
}

#[tokio::test]
async fn a_missing_subnet_or_table_does_not_pass_for_a_deleted_machine() {
    for provider in PROVIDERS {
        let lab = Lab::new(provider, Delivery::Routes);
        let mut settings = lab.settings();
        for id in settings
            .subnets
            .iter_mut()
            .chain(&mut settings.route_tables)
        {
            id.push('x');
        }
        let cloud = Cloud::new(settings, "west", Environment::default()).unwrap();
        assert_eq!(cloud.subnets().await.unwrap_err().kind, ErrorKind::Invalid);
        if provider != Provider::Gcp {
            assert_eq!(
                cloud.inspect(&lab.n1).await.unwrap_err().kind,
                ErrorKind::Invalid
            );
        }
    }
}

#[tokio::test]
async fn the_addresses_of_a_failed_azure_nic_count_only_after_its_repair() {
    let lab = Lab::new(Provider::Azure, Delivery::Interfaces);
    let pods = lab.pods("1.0/28");
    lab.mock.occupy([10, 0, 1, 7]);
    lab.mock.set(Fault::UpdatesFail, true);
    assert_eq!(
        lab.cloud.assign(&lab.n1, &[pods]).await.unwrap_err().kind,
        ErrorKind::Unavailable
    );
    lab.mock.set(Fault::UpdatesFail, false);
    assert_eq!(
        lab.cloud.inspect(&lab.n1).await.unwrap().prefixes().count(),
        0
    );
    let assigned = lab.cloud.assign(&lab.n1, &[pods]).await.unwrap();
    assert_eq!(
        (
            assigned.shortfall.unwrap().kind,
            assigned.machine.prefixes().count()
        ),
        (ErrorKind::Taken, 15)
    );
    assert_eq!(addresses(assigned.machine.prefixes()), lab.reaching("n1"));
}

#[tokio::test]
async fn tasks_change_different_machines_at_once() {
    for provider in PROVIDERS {
        let lab = std::sync::Arc::new(Lab::new(provider, Delivery::Interfaces));
        let tasks = [(lab.n1.clone(), "1.0/25"), (lab.n2.clone(), "2.0/25")].map(|(id, pods)| {
            let lab = std::sync::Arc::clone(&lab);
            tokio::spawn(async move {
                lab.cloud.subnets().await.unwrap();
                lab.assign(&id, lab.pods(pods)).await;
                lab.cloud.unassign(&id, &[lab.pods(pods)]).await.unwrap();
            })
        });
        for task in tasks {
            task.await.unwrap();
        }
        assert_eq!((lab.mock.leftovers(), lab.mock.logins().len()), (0, 1));
    }
}

#[tokio::test]
async fn a_new_eni_gets_the_highest_free_address_also_if_the_listing_lags() {
    let mut lab = Lab::new(Provider::Aws, Delivery::Interfaces);
    lab.mock.add_subnet("pods", "a", &[net("10.1.0.0/24")]);
    lab.mock.add_subnet("tiny", "a", &[net("10.1.1.0/29")]);
    lab.restart();
    lab.mock.occupy([10, 1, 0, 254]);
    lab.mock.set(Fault::AnswersLost, true);
    lab.cloud
        .assign(&lab.n1, &[net("10.1.0.16/28")])
        .await
        .unwrap_err();
    lab.mock.set(Fault::AnswersLost, false);
    lab.mock.hide_last_change(7);
    lab.assign(&lab.n2, net("10.1.0.32/28")).await;
    assert_eq!(lab.mock.interfaces("n2")[1].1.octets(), [10, 1, 0, 252]);

    for last in 4..=6 {
        lab.mock.occupy([10, 1, 1, last]);
    }
    let assigned = lab
        .cloud
        .assign(&lab.n3, &[net("10.1.1.4/32")])
        .await
        .unwrap();
    assert_eq!(assigned.shortfall.unwrap().kind, ErrorKind::SubnetFull);
}

#[tokio::test]
async fn an_eni_without_an_address_only_takes_its_device_index() {
    let lab = Lab::new(Provider::Aws, Delivery::Interfaces);
    let pods = lab.pods("1.0/25");
    lab.mock.attach_efa("n1", 0);
    // While the listing lacks it, its device index is a passing conflict.
    lab.mock.hide_last_change(10);
    let error = lab.cloud.assign(&lab.n1, &[pods]).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Conflict, "{error}");
    let machine = lab.assign(&lab.n1, pods).await;
    assert_eq!(machine.interfaces.len(), 3);
}

#[tokio::test]
async fn an_eni_on_the_second_network_card_takes_no_device_index_of_the_first() {
    let lab = Lab::new(Provider::Aws, Delivery::Interfaces);
    lab.mock.attach_efa("n1", 1);
    lab.assign(&lab.n1, lab.pods("1.0/24")).await;
}

#[tokio::test]
async fn an_attachment_without_id_and_device_index_only_counts_towards_the_limit() {
    let lab = Lab::new(Provider::Aws, Delivery::Interfaces);
    lab.mock.occupy([10, 0, 200, 1]);
    lab.mock.attach_managed("n1", [10, 0, 200, 2].into());
    let pods = [lab.pods("1.0/24"), lab.pods("2.0/28")];
    let assigned = lab.cloud.assign(&lab.n1, &pods).await.unwrap();
    assert!(assigned.machine.has(pods[0]));
    assert_eq!(assigned.shortfall.unwrap().kind, ErrorKind::MachineFull);
    assert_eq!(lab.mock.leftovers(), 16 + 1, "the prefixes, and one ENI");
}

#[tokio::test]
async fn a_new_eni_gets_the_connection_tracking_timeouts_of_the_primary_one() {
    for timeouts in [[Some(432_000), Some(120), Some(45)], [None, Some(60), None]] {
        let lab = Lab::new(Provider::Aws, Delivery::Interfaces);
        let id = lab.mock.add_machine(MachineSpec { timeouts, ..spec() });
        lab.assign(&id, lab.pods("1.0/25")).await;
        assert_eq!(lab.mock.timeouts("n4"), [timeouts; 2]);
    }
}

#[tokio::test]
async fn aws_moves_an_address_back_while_the_listing_still_shows_it_there() {
    let lab = Lab::new(Provider::Aws, Delivery::Interfaces);
    let floating = lab.pods("9.9/32");
    for id in [&lab.n1, &lab.n2] {
        lab.cloud
            .move_address(floating.ip(), id, &[])
            .await
            .unwrap();
    }
    lab.mock.hide_last_change(3);
    lab.cloud
        .move_address(floating.ip(), &lab.n1, &[])
        .await
        .unwrap();
    assert_eq!(lab.reaching("n1"), addresses([floating]));
}

#[tokio::test]
async fn azure_changes_one_route_at_a_time_and_waits_for_others() {
    let lab = Lab::new(Provider::Azure, Delivery::Routes);
    lab.assign(&lab.n1, lab.pods("1.0/24")).await;
    lab.assign(&lab.n2, lab.pods("2.0/24")).await;
    lab.mock.set(Fault::Lagging, true);
    tokio::join!(
        lab.assign(&lab.n1, lab.pods("3.0/24")),
        lab.assign(&lab.n2, lab.pods("4.0/24")),
    );
    assert_eq!(lab.mock.conflicts(), 0);
    lab.mock.set(Fault::Lagging, false);
    // Someone else's operation outlasts the six calls of the listing.
    lab.mock.hide_last_change(8);
    lab.assign(&lab.n1, lab.pods("5.0/24")).await;
    assert!(lab.mock.conflicts() > 0);
}

#[tokio::test]
async fn an_azure_machine_does_not_inherit_routes_with_the_address_of_a_deleted_one() {
    let lab = Lab::new(Provider::Azure, Delivery::Routes);
    let (pods, floating) = (lab.pods("1.0/24"), lab.pods("9.9/32"));
    let in_set = |name: &str| MachineSpec {
        name: name.into(),
        scale_set: true,
        ..spec()
    };
    let old = lab.mock.add_machine(in_set("old"));
    lab.assign(&old, pods).await;
    lab.cloud
        .move_address(floating.ip(), &old, &[])
        .await
        .unwrap();
    lab.mock.remove_machine("old");
    let new = lab.mock.add_machine(in_set("new"));
    let machine = lab
        .cloud
        .move_address(floating.ip(), &new, &[])
        .await
        .unwrap();
    assert_eq!(Vec::from_iter(machine.prefixes()), [floating]);
    lab.cloud.unassign(&old, &[pods, floating]).await.unwrap();
    assert_eq!(lab.reaching("new"), addresses([floating]));
}

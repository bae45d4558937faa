use IpFamily::{IPv4, IPv6};

use super::*;

const BOTH: &[IpFamily] = &[IPv4, IPv6];

/// All clusters have the same IPv4 addresses.
fn cluster(id: u8, nodes: u8, families: &[IpFamily]) -> Cluster {
    let addresses = |host: u8| {
        let texts = families.iter().map(|family| match family {
            IPv4 => format!("10.1.0.{host}"),
            IPv6 => format!("fd0{id}::{host}"),
        });
        texts.map(|text| text.parse().unwrap()).collect()
    };
    Cluster {
        name: format!("c{id}"),
        neighbour: Pod {
            node: "n1".into(),
            addresses: addresses(1),
        },
        server: Pod {
            node: format!("n{nodes}"),
            addresses: addresses(2),
        },
        service: addresses(3),
        global_service: addresses(4),
        stand_ins: None,
    }
}

fn skipped(all: &[Planned]) -> Vec<String> {
    let skipped = all.iter().filter(|planned| planned.task.is_err());
    skipped.map(|planned| planned.kind.to_string()).collect()
}

#[test]
fn every_shape_of_mesh_lists_every_check_and_skips_only_for_a_true_reason() {
    let shapes = [1, 2]
        .map(|nodes| [&[IPv4][..], &[IPv6], BOTH].map(|families| (nodes, families)))
        .concat();
    for &(nodes, families) in &shapes {
        for other in shapes.iter().copied().map(Some).chain([None]) {
            let mut clusters = vec![cluster(1, nodes, families)];
            clusters.extend(other.map(|(nodes, families)| cluster(2, nodes, families)));
            let mut all = plan(&clusters, "test");
            all.retain(|planned| planned.from == "c1/n1");
            for kind in Kind::value_variants() {
                assert!(crate::connectivity::STAGES.concat().contains(kind));
                for family in families {
                    assert!(
                        all.iter()
                            .any(|planned| (planned.kind, planned.family) == (*kind, *family))
                    );
                }
            }
            for planned in all {
                let is_true = match planned
                    .task
                    .as_ref()
                    .map(|task| &task.probe)
                    .map_err(String::as_str)
                {
                    Ok(Probe::Resolve { family, .. }) => *family == planned.family,
                    Ok(
                        Probe::Reach { to, .. }
                        | Probe::Fill { to }
                        | Probe::Transfer { to, .. }
                        | Probe::Denied { to, .. },
                    ) => IpFamily::of(to.ip()) == planned.family,
                    Err(ONE_NODE) => nodes == 1,
                    Err(ONE_CLUSTER) => other.is_none(),
                    Err(_) => !other.unwrap().1.contains(&planned.family),
                };
                assert!(is_true, "{planned:?} in {clusters:?}");
            }
        }
    }
}

#[test]
fn one_node_passes_no_check_of_the_network_between_nodes() {
    let all = plan(&[cluster(1, 1, &[IPv4])], "test");
    assert_eq!(
        skipped(&all),
        [
            "pod-cross-node",
            "pod-cross-cluster",
            "global-service",
            "mtu",
            "encryption"
        ]
    );
}

#[test]
fn only_the_ipv4_pods_of_an_overlapping_peer_are_asked_at_mapped_addresses() {
    let mut clusters = [cluster(1, 2, BOTH), cluster(2, 2, BOTH)];
    clusters[0].stand_ins = StandIns::fixed(["10.1.0.0/16".parse().unwrap()], 1, 2).ok();
    let asked = plan(&clusters, "test").into_iter().filter_map(|planned| {
        match planned.task.unwrap().probe {
            Probe::Fill { to } if planned.from == "c1/n1" => Some(to.ip().to_string()),
            _ => None,
        }
    });
    assert_eq!(
        Vec::from_iter(asked),
        ["10.1.0.2", "100.66.0.2", "fd01::2", "fd02::2"]
    );
}

#[test]
fn a_failure_skips_only_its_dependents_on_the_same_path_and_family() {
    for (kind, expected) in [
        (
            Kind::PodCrossCluster,
            "global-service mtu encryption policy-deny policy-allow",
        ),
        (Kind::Mtu, "encryption"),
        (Kind::PolicyDeny, "policy-allow"),
        (Kind::Dns, ""),
    ] {
        let mut all = plan(&[cluster(1, 2, BOTH), cluster(2, 2, BOTH)], "test");
        let place = all.iter().position(|planned| planned.kind == kind).unwrap();
        all.remove(place).skip_dependents(&mut all);
        assert_eq!(skipped(&all).join(" "), expected);
    }
}

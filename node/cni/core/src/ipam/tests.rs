use std::collections::HashSet;

use proptest::prelude::*;

use super::*;

fn attachment(n: u32) -> Attachment {
    Attachment {
        container_id: format!("c{n}"),
        ifname: "eth0".to_owned(),
    }
}

fn ipam(v4: &str) -> Ipam {
    let mut ipam = Ipam::default();
    ipam.set_ranges(v4.parse().ok(), "fd00:1::/64".parse().ok());
    ipam
}

#[test]
fn the_first_pod_gets_the_fourth_address_and_the_node_the_first_two() {
    let mut ipam = ipam("10.1.0.0/24");
    let ips = ipam.allocate(&attachment(1), "w", 0).unwrap();
    let expected: [IpAddr; 2] = ["10.1.0.4".parse().unwrap(), "fd00:1::4".parse().unwrap()];
    assert_eq!(ips, expected);
    assert_eq!(ipam.routers()[0].to_string(), "10.1.0.1");
    assert_eq!(ipam.health()[1].to_string(), "fd00:1::2");
}

#[test]
fn the_same_attachment_keeps_its_addresses() {
    let mut ipam = ipam("10.1.0.0/24");
    let first = ipam.allocate(&attachment(1), "w", 0).unwrap();
    assert_eq!(ipam.allocate(&attachment(1), "w", 5).unwrap(), first);
}

#[test]
fn the_last_free_address_rests_for_five_seconds_of_wall_clock() {
    // .4, .5, .6 are pods' addresses.
    let mut ipam = ipam("10.1.0.0/29");
    for n in 0..3 {
        ipam.allocate(&attachment(n), "w", 0).unwrap();
    }
    let released = ipam.release(&attachment(1), 1_000);
    let text = serde_json::to_string(&ipam).unwrap();
    let mut ipam: Ipam = serde_json::from_str(&text).unwrap();
    let error = ipam.allocate(&attachment(9), "w", 5_999).unwrap_err();
    assert_eq!(
        error,
        IpamError::Exhausted {
            cidr: "10.1.0.0/29".parse().unwrap(),
            used: 2,
            resting: 1,
            stale: 0
        }
    );
    assert_eq!(
        ipam.allocate(&attachment(9), "w", 6_000).unwrap()[0],
        released[0]
    );
}

#[test]
fn a_clock_that_is_set_back_frees_no_address_early_and_holds_none_for_ever() {
    let mut ipam = ipam("10.1.0.0/29");
    for n in 0..3 {
        ipam.allocate(&attachment(n), "w", 0).unwrap();
    }
    ipam.release(&attachment(1), 10_000_000);
    assert!(ipam.allocate(&attachment(9), "w", 5_000).is_err());
    assert!(ipam.allocate(&attachment(9), "w", 9_999).is_err());
    assert!(ipam.allocate(&attachment(9), "w", 10_000).is_ok());
}

#[test]
fn a_node_without_a_range_says_so() {
    assert_eq!(
        Ipam::default().allocate(&attachment(1), "w", 0),
        Err(IpamError::NoRange)
    );
}

#[test]
fn a_full_node_starts_250_short_pods_a_minute_and_rests_addresses_as_long_as_it_can() {
    let mut ipam = ipam("10.1.0.0/24");
    for n in 0..110 {
        ipam.allocate(&attachment(n), "w", 0).unwrap();
    }
    let mut freed = BTreeMap::new();
    for n in 110..1_110 {
        let (now, name) = (u64::from(n) * 240, n.to_string());
        let ips = ipam.allocate(&attachment(n), &name, now).unwrap();
        assert!(freed.insert(ips[0], now).is_none_or(|at| now - at > 30_000));
        ipam.release(&attachment(n), now);
        ipam.mark_stale(&ips, &name);
        if n % 4 == 0 {
            ipam.mark_clean(&Vec::from_iter(ipam.stale()), now);
        }
    }
}

#[test]
fn a_stale_address_goes_only_to_the_workload_that_had_it() {
    let mut ipam = ipam("10.1.0.0/29");
    for n in 0..3 {
        ipam.allocate(&attachment(n), "w", 0).unwrap();
    }
    let ips = ipam.release(&attachment(1), 0);
    ipam.mark_stale(&ips, "w");
    let error = ipam.allocate(&attachment(9), "other", 1 << 40).unwrap_err();
    assert!(error.to_string().contains("1 of deleted pods"), "{error}");
    assert_eq!(
        ipam.allocate(&attachment(9), "w", 1 << 40).unwrap()[0],
        ips[0]
    );
}

proptest! {
    #[test]
    fn no_address_has_two_owners_or_returns_too_soon(
        steps in prop::collection::vec((0u32..12, 0..5, 0u64..8_000), 1..200)
    ) {
        let mut ipam = ipam("10.1.0.0/28");
        let mut now = 0;
        let (mut stale, mut rests_since) = (BTreeMap::new(), BTreeMap::new());
        for (n, kind, wait) in steps {
            now += wait;
            if kind < 2 {
                let ips = ipam.allocate(&attachment(n), &n.to_string(), now).unwrap_or_default();
                ipam.take_stale(&ips);
                for ip in ips {
                    prop_assert!(stale.remove(&ip).is_none_or(|last| last == n));
                    prop_assert!(rests_since.get(&ip).is_none_or(|at| now - at >= REST_MIN_MS));
                }
            } else if kind < 4 {
                let ips = ipam.release(&attachment(n), now);
                ipam.mark_stale(&ips, &n.to_string());
                stale.extend(ips.iter().map(|ip| (*ip, n)));
                rests_since.extend(ips.iter().map(|ip| (*ip, now)));
            } else {
                let ips = Vec::from_iter(stale.extract_if(.., |_, last| *last <= n).map(|(ip, _)| ip));
                ipam.mark_clean(&ips, now);
                rests_since.extend(ips.iter().map(|ip| (*ip, now)));
            }
            let all: Vec<IpAddr> = ipam.allocations().flat_map(|(_, ips)| ips.to_vec()).collect();
            prop_assert_eq!(all.iter().collect::<HashSet<_>>().len(), all.len());
            let text = serde_json::to_string(&ipam).unwrap();
            prop_assert_eq!(serde_json::from_str::<Ipam>(&text).unwrap(), ipam.clone());
        }
    }
}

#[test]
fn only_addresses_that_the_cloud_delivers_are_given_out() {
    let mut ipam = Ipam::default();
    ipam.set_ranges("10.1.0.0/24".parse().ok(), None);
    let mut add = |prefixes: &[&str], id: &str| {
        ipam.delivered = Some(Delivered {
            prefixes: prefixes.iter().map(|text| text.parse().unwrap()).collect(),
            cause: "the subnet is full".to_owned(),
        });
        let attachment = Attachment {
            container_id: id.to_owned(),
            ifname: "eth0".to_owned(),
        };
        let addresses = ipam.allocate(&attachment, id, 0);
        addresses.map_or_else(|error| error.to_string(), |ips| ips[0].to_string())
    };
    let (router, one) = ("10.1.0.0/30", "10.1.0.77/32");
    assert!(add(&[one], "a").ends_with("the subnet is full"));
    assert_eq!(add(&[router, one], "a"), "10.1.0.77");
    assert!(add(&[router, one], "b").ends_with("the subnet is full"));
}

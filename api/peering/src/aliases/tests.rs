use clustermesh_api::manifest::ManifestKind;
use clustermesh_api::records::Rewriting;
use clustermesh_keyspace::reader::MapReader;
use proptest::prelude::*;

use super::*;
use crate::settings::example;

mod mesh;

struct Hub(MapReader, ClusterSettings);

impl Hub {
    fn new() -> Self {
        let mut store = MapReader::new();
        store.put(config_key("c1"), ClusterConfig::default().encode());
        let node = r#"{"IPAddresses":[{"Type":"InternalIP","IP":"172.30.1.11"}]}"#;
        let mut node = Node::decode(node.as_bytes()).unwrap();
        node.extension.get_or_insert_default().node_networks =
            vec![clustermesh_api::address::Cidr(
                "172.30.1.0/24".parse().unwrap(),
            )];
        store.put("cilium/state/nodes/v1/c1/n1", node.encode());
        Self(store, example())
    }

    fn connect(&mut self, peer: &str, id: u32, range: &str) -> Result<Aliases, ConfigRefused> {
        self.1.overlapping_peers.insert(peer.to_owned());
        let mut theirs = ClusterConfig {
            id,
            ..ClusterConfig::default()
        };
        theirs.set_overlaps(["c1".to_owned()].into());
        // Ranges after the first are pod networks.
        let mut ranges = range.split(' ').map(|range| range.parse().unwrap());
        theirs.set_addressing(Some(Addressing {
            pod_cidrs: Vec::from_iter(ranges.next()),
            pod_networks: ranges.collect(),
            ..Addressing::default()
        }));
        let mut draft = Draft::new(&self.0);
        let (ids, needs) = Default::default();
        let chosen = choose(&mut draft, &self.1, peer, &theirs, &ids, &needs)?;
        let written = draft.get(&config_key("c1")).unwrap().value;
        self.0.put(config_key("c1"), written);
        Ok(chosen.unwrap())
    }

    /// Makes it a peer in another network, with this list of accepted ranges.
    fn accept(&mut self, peer: &str, ranges: Option<&str>) {
        self.1.relayed_peers.insert(peer.to_owned());
        self.1.overlapping_peers.insert(peer.to_owned());
        let parse = |list: &str| {
            list.split_whitespace()
                .map(|range| range.parse().unwrap())
                .collect()
        };
        self.1
            .peer_ranges
            .entry(peer.to_owned())
            .or_default()
            .accepted_pod_cidrs = ranges.map(parse);
    }

    fn is_real(&mut self, peer: &str, range: &str) -> bool {
        self.connect(peer, 2, range)
            .unwrap()
            .ranges
            .changed()
            .0
            .is_empty()
    }

    fn shown(&mut self, peer: &str, id: u32, range: &str) -> String {
        let chosen = self.connect(peer, id, range).unwrap();
        format!("{} {}", chosen.id, chosen.ranges.0.values().next().unwrap())
    }
}

#[test]
fn a_peer_keeps_what_is_free_and_gets_aliases_for_the_rest() {
    let mut hub = Hub::new();
    hub.1.relayed_peers.insert("far".to_owned());
    let mut of_earlier_release = ClusterConfig::default();
    of_earlier_release.set_stand_ins(true);
    hub.0.put(config_key("fixed"), of_earlier_release.encode());
    for (peer, id, range, expected) in [
        ("fixed", 2, "10.1.0.0/16", "2 100.66.0.0/16"),
        ("new", 16, "10.1.0.0/16", "16 244.0.0.0/16"),
        ("twin", 1, "10.1.0.0/16", "255 244.1.0.0/16"),
        ("free", 3, "10.3.0.0/16", "3 10.3.0.0/16"),
        ("third", 3, "10.3.0.0/20", "254 244.2.0.0/20"),
        ("large", 4, "10.0.0.0/8", "4 244.3.0.0/16"),
        ("our-nodes", 5, "172.30.0.0/16", "5 244.4.0.0/16"),
        ("far", 6, "10.6.0.0/16", "6 244.5.0.0/16"),
        ("tunnels", 7, "249.0.0.0/16", "7 244.6.0.0/16"),
        ("our-network", 8, "172.30.1.128/25", "8 244.2.16.0/25"),
    ] {
        assert_eq!(hub.shown(peer, id, range), expected, "{peer}");
    }
    hub.1.overlapping_peers.remove("new");
    assert_eq!(hub.shown("fixed", 2, "10.1.0.0/16"), "2 100.66.0.0/16");
    assert_eq!(hub.shown("twin", 1, "10.1.0.0/16"), "255 244.1.0.0/16");
    hub.1.pod_cidrs.push("10.3.0.0/16".parse().unwrap());
    assert_eq!(hub.shown("free", 3, "10.3.0.0/16"), "3 244.7.0.0/16");
}

#[test]
fn an_accepted_range_stays_real_unless_it_is_in_use() {
    let mut hub = Hub::new();
    hub.1.service_cidrs = vec!["10.96.0.0/16".parse().unwrap()];
    let service = r#"{"apiVersion": "clustermesh.io/v1", "kind": "Service", "metadata": {"namespace": "shop", "name": "db"}, "spec": {"ports": []},
        "status": {"clusterIPs": ["10.43.0.1"]}}"#;
    hub.0
        .put(format!("{STORED_SERVICES_PREFIX}shop/db"), service);
    hub.1.machine_networks = vec!["10.7.1.0/24".parse().unwrap()];
    hub.1.mapped_pool = "198.0.0.0/8".parse().ok();
    for (peer, range) in [
        ("first", "10.2.0.0/16"),
        ("second", "10.2.0.0/16"),
        ("pods", "10.1.0.0/16"),
        ("vips", "10.96.0.0/16"),
        ("nodes", "172.30.1.128/25"),
        ("cluster-ips", "10.43.0.0/16"),
        ("vms", "10.7.0.0/16"),
        ("pool", "198.200.0.0/16"),
        ("tunnels", "249.0.0.0/16"),
    ] {
        hub.accept(peer, Some(range));
        assert_eq!(hub.is_real(peer, range), peer == "first", "{peer}");
    }
    let grown = hub.connect("first", 2, "10.2.0.0/16 10.9.0.0/16").unwrap();
    let mapped: Vec<_> = grown
        .ranges
        .changed()
        .0
        .keys()
        .map(ToString::to_string)
        .collect();
    assert_eq!(mapped, ["10.9.0.0/16"]);

    hub.1.overlapping_peers.remove("first");
    assert!(!hub.is_real("second", "10.2.0.0/16"), "it moved by itself");
}

#[test]
fn a_range_with_a_pool_is_mapped_and_a_later_pool_is_reported() {
    for (kind, spec) in [
        (
            ManifestKind::LoadBalancerPool,
            r#"{"addresses": ["10.1.255.250-10.2.0.3"]}"#,
        ),
        (
            ManifestKind::EgressIpPool,
            r#"{"cidrs": ["10.2.200.0/28"]}"#,
        ),
    ] {
        for is_later in [false, true] {
            let mut hub = Hub::new();
            hub.accept("far", Some("10.2.0.0/16"));
            assert!(!is_later || hub.is_real("far", "10.2.0.0/16"));
            let pool = format!(
                r#"{{"apiVersion": "", "kind": "", "metadata": {{"name": "edge"}}, "spec": {spec}}}"#
            );
            hub.0.put(format!("{}edge", kind.prefix()), pool);
            let mapped = hub
                .connect("far", 2, "10.2.0.0/16")
                .unwrap()
                .ranges
                .changed();
            assert_eq!(mapped.0.is_empty(), is_later, "{spec}");

            let mut copy = ClusterConfig::default();
            copy.set_addressing(Some(Addressing {
                pod_cidrs: vec!["10.2.0.0/16".parse().unwrap()],
                ..Addressing::default()
            }));
            copy.set_rewritten(Some(Rewriting {
                pods: mapped,
                ..Rewriting::default()
            }));
            hub.0.put(config_key("far"), copy.encode());
            let found = pools::conditions(&hub.0, ["far"].into_iter());
            assert_eq!(found.len(), usize::from(is_later), "{found:?}");
            assert!(
                found.iter().all(|entry| entry.cause.ends_with("Pool edge")),
                "{found:?}"
            );
        }
    }
}

#[test]
fn addresses_follow_each_change_by_the_operator() {
    for is_routed in [false, true] {
        let mut hub = Hub::new();
        for (accepted, is_real) in [
            (None, is_routed),
            (Some("10.2.0.0/16"), true),
            (Some(""), false),
            (Some("10.2.0.0/17"), false),
            (Some("10.0.0.0/8"), true),
            (None, is_routed),
        ] {
            hub.accept("far", accepted);
            hub.1.relayed_peers.retain(|_| !is_routed);
            assert_eq!(hub.is_real("far", "10.2.0.0/16"), is_real, "{accepted:?}");
        }
    }
}

#[test]
fn an_empty_store_gives_a_range_to_the_peer_for_which_it_is_accepted() {
    for order in [["accepted", "old", "mapped"], ["mapped", "old", "accepted"]] {
        let mut hub = Hub::new();
        hub.accept("accepted", Some("10.2.0.0/16"));
        hub.accept("old", None);
        hub.accept("mapped", Some(""));
        for terms in hub.1.peer_ranges.values_mut() {
            terms.pod_cidrs = vec!["10.2.0.0/16".parse().unwrap()];
        }
        for peer in order {
            assert_eq!(hub.is_real(peer, "10.2.0.0/16"), peer == "accepted");
        }
    }
}

#[test]
fn a_choice_before_the_first_node_is_checked_again() {
    let mut hub = Hub(MapReader::new(), example());
    hub.0
        .put(config_key("c1"), ClusterConfig::default().encode());
    hub.accept("far", Some("172.30.0.0/16"));
    assert!(hub.is_real("far", "172.30.0.0/16"));
    let key = "cilium/state/nodes/v1/c1/n1";
    hub.0
        .put(key, Hub::new().0.get(key.as_bytes()).unwrap().value);
    assert!(!hub.is_real("far", "172.30.0.0/16"));
}

#[test]
fn the_copy_of_the_store_has_the_choices() {
    let mut hub = Hub::new();
    hub.shown("first", 1, "10.1.0.0/16");
    let before = hub.shown("second", 1, "10.1.0.0/16");
    let mut selection = clustermesh_decisions::store_copy::Selection::new("c1");
    for kv in hub.0.list(b"c") {
        selection.apply(&kv.key, Some(kv.value));
    }
    let records: clustermesh_decisions::store_copy::Records =
        serde_json::from_slice(&selection.encode()).unwrap();
    hub.0 = MapReader::new();
    for (key, value) in records {
        hub.0.put(key, value);
    }
    assert_eq!(hub.shown("second", 1, "10.1.0.0/16"), before);
}

#[test]
fn pod_networks_are_mapped_like_pod_cidrs_within_what_the_operator_agreed() {
    let mut hub = Hub::new();
    hub.1.pod_networks = vec!["192.168.0.0/16".parse().unwrap()];
    let mut changed = |peer: &str, id, ranges: &str, agreed: &[&str]| {
        let limits = hub.1.peer_ranges.entry(peer.to_owned()).or_default();
        limits.pod_cidrs = agreed.iter().map(|of| of.parse().unwrap()).collect();
        let chosen = hub.connect(peer, id, ranges).unwrap().ranges.changed();
        let pairs = chosen.0.iter().map(|(real, to)| format!("{real}={to}"));
        Vec::from_iter(pairs).join(" ")
    };
    assert_eq!(
        changed("calico", 2, "10.2.0.0/16 192.168.0.0/16 10.9.0.0/16", &[]),
        "192.168.0.0/16=244.0.0.0/16"
    );
    assert_eq!(
        changed("azure", 3, "10.3.0.0/16 10.1.0.0/16 10.9.0.0/16", &[]),
        "10.1.0.0/16=244.1.0.0/16 10.9.0.0/16=244.2.0.0/16"
    );
    assert_eq!(
        changed(
            "confined",
            4,
            "10.4.0.0/16 192.168.0.0/16",
            &["10.4.0.0/16"]
        ),
        ""
    );
}

#[test]
fn the_operator_limits_the_pool_and_the_claims() {
    let mut hub = Hub::new();
    // A pod network is mapped whole.
    assert!(hub.connect("greedy", 2, "12.0.0.0/16 10.0.0.0/7").is_err());
    hub.1.mapped_pool = "198.18.0.0/16".parse().ok();
    hub.1
        .peer_ranges
        .entry("greedy".to_owned())
        .or_default()
        .pod_cidrs = vec!["10.1.0.0/16".parse().unwrap()];
    assert_eq!(hub.shown("greedy", 2, "0.0.0.0/0"), "2 198.18.0.0/16");
    let refusal = hub.connect("late", 3, "10.1.0.0/24").unwrap_err();
    assert!(refusal.to_string().contains("cluster.mapped_pool"));
}

proptest! {
    #[test]
    fn choices_never_collide_and_never_move(peers in prop::collection::vec((1..4_u32, 0..4_u8, 12..24_u8, any::<bool>()), 1..12)) {
        let mut hub = Hub::new();
        let mut round = || Vec::from_iter(peers.iter().enumerate().map(|(n, (id, second, bits, is_accepted))| {
            if *is_accepted {
                hub.accept(&format!("p{n}"), Some("10.0.0.0/8"));
            }
            hub.connect(&format!("p{n}"), *id, &format!("10.{second}.0.0/{bits}")).unwrap()
        }));
        let chosen = round();
        prop_assert_eq!(&round(), &chosen);
        let (mut ids, mut taken) = (BTreeSet::from([1]), example().pod_cidrs);
        for one in chosen {
            prop_assert!(ids.insert(one.id));
            for (real, mapped) in one.ranges.0 {
                prop_assert!(real.prefix() == mapped.prefix() && is_free(mapped, &taken));
                taken.push(mapped.into());
            }
        }
    }
}

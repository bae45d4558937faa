use clustermesh_api::IdentitySplit;
use clustermesh_api::records::{ClusterService, Rewriting};
use clustermesh_api::stand_in::{NodeMapping, StandIns, tunnel_address};
use clustermesh_keyspace::reader::MapReader;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::Overlap;
use crate::settings::example;

mod imports;
mod pins;
mod refused;

fn peer(cluster: &str, cluster_id: u32) -> Peer {
    Peer {
        cluster: cluster.to_owned(),
        cluster_id,
        split: IdentitySplit::Clusters255,
        cached: false,
        synced_canaries: true,
        services: true,
        endpoint_slices: true,
        overlap: Overlap::Refused,
        rewriting: None,
        refused_bundle: None,
        tie: None,
        ranges: Default::default(),
    }
}

fn c2() -> (PeerCopyState, CidrOwners) {
    (
        PeerCopyState::new(peer("c2", 2)),
        CidrOwners::new(&example()),
    )
}

type Event = (Bytes, Option<Bytes>);

fn put(key: &str, value: serde_json::Value) -> Event {
    (key.to_owned().into(), Some(value.to_string().into()))
}

fn gone(key: &str) -> Event {
    (key.to_owned().into(), None)
}

fn node_of(cluster: &str, id: u32, name: &str, underlay: &str, cidr: &str) -> Event {
    let network = cidr.split('/').next().unwrap();
    put(
        &format!("cilium/state/nodes/v1/{cluster}/{name}"),
        json!({"Name": name, "Cluster": cluster, "ClusterID": id,
            "IPAddresses": [{"Type": "InternalIP", "IP": underlay}],
            "IPv4AllocCIDR": {"IP": network, "Mask": "////AA=="}, "IPv4HealthIP": network.replace(".0.0", ".0.2")}),
    )
}

fn node(name: &str, underlay: &str, cidr: &str) -> Event {
    node_of("c2", 2, name, underlay, cidr)
}

fn ip(address: &str, id: u32, host: &str) -> Event {
    put(
        &format!("cilium/state/ip/v1/default/{address}"),
        json!({"IP": address, "HostIP": host, "ID": id}),
    )
}

fn service(cluster: &str, backend: &str) -> Event {
    put(
        "cilium/state/services/v1/c2/shop/cart",
        json!({"cluster": cluster, "namespace": "shop", "name": "cart", "clusterID": 2,
            "backends": {backend: {"http": {"Protocol": "TCP", "Port": 80}}}}),
    )
}

fn keys_of(changes: &[PeerChange]) -> Vec<(String, bool)> {
    changes
        .iter()
        .map(|c| {
            (
                String::from_utf8(c.key.to_vec()).unwrap(),
                c.value.is_some(),
            )
        })
        .collect()
}

fn reasons(state: &PeerCopyState) -> Vec<&'static str> {
    state
        .refused()
        .map(|(_, refusal)| refusal.reason())
        .collect()
}

const ID: u32 = (2 << 16) + 1;

#[test]
fn accepted_records_are_copied_byte_for_byte() {
    let (mut state, mut owners) = c2();
    let events = [
        ip("10.2.0.4", ID, "192.0.2.21"),
        node("n1", "192.0.2.21", "10.2.0.0/24"),
        service("c2", "10.2.0.4"),
    ];
    let outcome = state.ingest(&mut owners, &events);
    assert_eq!(reasons(&state), [""; 0]);
    assert_eq!(
        keys_of(&outcome.changes),
        [
            ("cilium/cache/ip/v1/c2/10.2.0.4".to_owned(), true),
            ("cilium/cache/nodes/v1/c2/n1".to_owned(), true),
            ("cilium/cache/services/v1/c2/shop/cart".to_owned(), true),
        ]
    );
    assert_eq!(outcome.changes[0].value, events[0].1);
}

#[test]
fn reserved_identities_are_taken_on_the_addresses_of_their_role() {
    let (mut state, mut owners) = c2();
    state.ingest(&mut owners, &[node("n1", "192.0.2.21", "10.2.0.0/24")]);
    let events = [
        ip("192.0.2.21", 1, "192.0.2.21"),
        ip("10.2.0.2", 4, "192.0.2.21"),
    ];
    assert_eq!(state.ingest(&mut owners, &events).changes.len(), 2);
    assert_eq!(reasons(&state), [""; 0]);
}

#[test]
fn among_peers_the_earlier_holder_keeps_a_wireguard_key_also_after_a_restart() {
    let with_key = |(key, value): Event| {
        let mut node: serde_json::Value = serde_json::from_slice(&value.unwrap()).unwrap();
        node["WireguardPubKey"] = format!("{}=", "A".repeat(43)).into();
        (key, Some(Bytes::from(node.to_string())))
    };
    let (mut state, mut owners) = c2();
    let holder = with_key(node("n1", "192.0.2.21", "10.2.0.0/24"));
    let mut reader = MapReader::new();
    write(&mut reader, &state.ingest(&mut owners, &[holder]).changes);

    let mut owners = CidrOwners::new(&example());
    let (mut state, _) = PeerCopyState::restore(peer("c2", 2), &mut owners, &reader);
    let mut later = PeerCopyState::new(peer("c3", 3));
    let thief = with_key(node_of("c3", 3, "n1", "192.0.2.31", "10.3.0.0/24"));
    later.ingest(&mut owners, &[thief]);
    assert_eq!(reasons(&later), ["duplicate-key"]);
    state.ingest(&mut owners, &[node("n1", "192.0.2.21", "10.2.0.0/24")]);
    let copied = ("cilium/cache/nodes/v1/c3/n1".to_owned(), true);
    assert_eq!(keys_of(&later.reconsider(&mut owners)), [copied]);
}

#[test]
fn a_node_whose_next_key_is_taken_is_copied_without_it() {
    use clustermesh_api::records::{NextWireguardKey, Node};

    let text = |letter: char| format!("{letter}{}=", "A".repeat(42));
    let with_keys = |(key, value): Event, current, next: Option<char>| {
        let mut node = Node::decode(&value.unwrap()).unwrap();
        node.wireguard_pub_key = text(current);
        let extension = node.extension.get_or_insert_default();
        extension.wireguard.get_or_insert_default().next = next.map(|next| NextWireguardKey {
            pub_key: text(next),
            ..NextWireguardKey::default()
        });
        (key, Some(node.encode()))
    };
    let of_c2 = |key| with_keys(node("n1", "192.0.2.21", "10.2.0.0/24"), key, None);
    let of_c3 = |current, next| {
        let node = node_of("c3", 3, "n1", "192.0.2.31", "10.3.0.0/24");
        with_keys(node, current, next)
    };
    let (mut state, mut owners) = c2();
    state.ingest(&mut owners, &[of_c2('B')]);
    let mut later = PeerCopyState::new(peer("c3", 3));
    let outcome = later.ingest(&mut owners, &[of_c3('C', Some('B'))]);
    assert_eq!(outcome.changes[0].value, of_c3('C', None).1);
    assert_eq!(reasons(&later), ["duplicate-key"]);
    assert!(owners.holds("c3", "10.3.0.0/24".parse().unwrap()));

    state.ingest(&mut owners, &[of_c2('D')]);
    let changes = later.reconsider(&mut owners);
    assert_eq!(changes[0].value, of_c3('C', Some('B')).1);
    assert_eq!(reasons(&later), [""; 0]);

    let outcome = later.ingest(&mut owners, &[of_c3('D', Some('B'))]);
    assert_eq!(outcome.changes[0].value, None);
}

fn listing(events: &[Event]) -> Vec<(Bytes, Bytes)> {
    events
        .iter()
        .filter_map(|(key, value)| Some((key.clone(), value.clone()?)))
        .collect()
}

fn write(reader: &mut MapReader, changes: &[PeerChange]) {
    reader.apply(
        changes
            .iter()
            .map(|change| (change.key.clone(), change.value.clone())),
    );
}

const CANARY: &str = "cilium/synced/c2/cilium/state/nodes/v1";

#[test]
fn absence_deletes_only_after_the_peers_canary() {
    let (mut state, mut owners) = c2();
    let mut reader = MapReader::new();
    let full = [
        node("n1", "192.0.2.21", "10.2.0.0/24"),
        node("n2", "192.0.2.22", "10.2.1.0/24"),
    ];
    let outcome = state.replace(&mut owners, Kind::Nodes, &listing(&full), &reader, 0);
    assert_eq!(outcome.changes.len(), 2, "no canary of ours yet");
    write(&mut reader, &outcome.changes);
    let outcome = state.replace(&mut owners, Kind::Nodes, &listing(&full[..1]), &reader, 0);
    assert_eq!(outcome.changes, []);

    let outcome = state.ingest(&mut owners, &[(CANARY.into(), Some("then".into()))]);
    assert_eq!(outcome.completed, [Kind::Nodes]);
    let outcome = state.replace(&mut owners, Kind::Nodes, &listing(&full[..1]), &reader, 0);
    assert_eq!(
        keys_of(&outcome.changes),
        [
            ("cilium/cache/nodes/v1/c2/n2".to_owned(), false),
            ("cilium/synced/c2/cilium/cache/nodes/v1".to_owned(), true)
        ]
    );
    write(&mut reader, &outcome.changes);
    assert_eq!(
        state
            .replace(&mut owners, Kind::Nodes, &listing(&full[..1]), &reader, 0)
            .changes,
        []
    );
    owners
        .claim("c3", "n", &["10.2.1.0/24".parse().unwrap()])
        .unwrap();
}

#[test]
fn the_canary_of_another_store_permits_no_deletion() {
    let (mut state, mut owners) = c2();
    let mut reader = MapReader::new();
    let full = [node("n1", "192.0.2.21", "10.2.0.0/24")];
    state.ingest(&mut owners, &[(CANARY.into(), Some("then".into()))]);
    let outcome = state.replace(&mut owners, Kind::Nodes, &listing(&full), &reader, 0);
    write(&mut reader, &outcome.changes);
    state.begin_canaries();
    assert_eq!(
        state
            .replace(&mut owners, Kind::Nodes, &[], &reader, 0)
            .changes,
        []
    );
}

#[test]
fn changes_that_were_not_stored_are_listed_again() {
    let (mut state, mut owners) = c2();
    state.ingest(&mut owners, &[ip("10.2.0.4", ID, "192.0.2.21")]);
    let lost = state.ingest(&mut owners, &[node("n1", "192.0.2.21", "10.2.0.0/24")]);
    assert_eq!(lost.changes.len(), 2, "the node and the address");
    assert!(!state.needs_relist(&owners));
    state.changes_lost();
    assert!(state.needs_relist(&owners));
}

#[test]
fn a_kind_that_the_peer_does_not_export_is_drained_and_complete() {
    let mut state = PeerCopyState::new(Peer {
        endpoint_slices: false,
        ..peer("c2", 2)
    });
    let mut owners = CidrOwners::new(&example());
    let mut reader = MapReader::new();
    reader.put("cilium/cache/endpointslices/v1/c2/shop/old", "x");
    let outcome = state.replace(&mut owners, Kind::EndpointSlices, &[], &reader, 0);
    assert_eq!(
        keys_of(&outcome.changes),
        [
            (
                "cilium/cache/endpointslices/v1/c2/shop/old".to_owned(),
                false
            ),
            (
                "cilium/synced/c2/cilium/cache/endpointslices/v1".to_owned(),
                true
            ),
        ]
    );
}

#[test]
fn a_restored_copy_knows_its_nodes() {
    let (mut state, mut owners) = c2();
    let mut reader = MapReader::new();
    let changes = state
        .ingest(&mut owners, &[node("n1", "192.0.2.21", "10.2.0.0/24")])
        .changes;
    write(&mut reader, &changes);
    let mut owners = CidrOwners::new(&example());
    let (mut state, changes) = PeerCopyState::restore(peer("c2", 2), &mut owners, &reader);
    assert_eq!(changes, []);
    state.ingest(&mut owners, &[ip("10.2.0.4", ID, "192.0.2.21")]);
    assert_eq!(reasons(&state), [""; 0]);
}

#[test]
fn a_forgotten_peer_leaves_nothing() {
    let (mut state, mut owners) = c2();
    let mut reader = MapReader::new();
    let changes = state
        .ingest(&mut owners, &[node("n1", "192.0.2.21", "10.2.0.0/24")])
        .changes;
    write(&mut reader, &changes);
    reader.put("cilium/cluster-config/c2", "{}");
    reader.put("cilium/synced/c2/cilium/cache/nodes/v1", "t");
    reader.put("cilium/cache/nodes/v1/c22/n1", "other");
    let changes = forget("c2", &mut owners, &reader);
    write(&mut reader, &changes);
    assert_eq!(reader.list(b"cilium/").len(), 1);
    assert!(!owners.holds("c2", "10.2.0.4/32".parse().unwrap()));
}

proptest! {
    #[test]
    fn live_events_and_a_listing_give_the_same_copy(
        steps in prop::collection::vec((0_u8..3, 0_u8..6, any::<bool>(), 0_u8..4), 1..40),
    ) {
        let (mut live, mut owners) = c2();
        let mut copy = MapReader::new();
        let mut source: BTreeMap<Bytes, Bytes> = BTreeMap::new();
        live.ingest(&mut owners, &Kind::ALL.map(|kind| {
            (format!("cilium/synced/c2/cilium/state/{kind}/v1").into(), Some("t".into()))
        }));
        for (kind, index, present, variant) in steps {
            let event = match kind {
                // Variant 3 claims our range.
                0 => node(&format!("n{index}"), &format!("192.0.2.{index}"), &format!("10.{}.{index}.0/24", if variant == 3 { 1 } else { 2 })),
                1 => ip(&format!("10.2.{index}.9"), ID, &format!("192.0.2.{}", index % 5)),
                _ => service("c2", &format!("10.2.{index}.9")),
            };
            let event = if present { event } else { (event.0, None) };
            match &event.1 {
                Some(value) => source.insert(event.0.clone(), value.clone()),
                None => source.remove(&event.0),
            };
            let changes = live.ingest(&mut owners, &[event]).changes;
            write(&mut copy, &changes);
        }
        // A listing on top of the live copy must have the same result as one on top of an empty cache.
        let list = |state: &mut PeerCopyState, owners: &mut CidrOwners, reader: &mut MapReader| {
            for kind in [Kind::Nodes, Kind::Identities, Kind::Ip, Kind::EndpointSlices, Kind::Services] {
                let listing: Vec<_> = source.iter()
                    .filter(|(key, _)| RecordKey::parse(key).unwrap().kind() == Some(kind))
                    .map(|(key, value)| (key.clone(), value.clone()))
                    .collect();
                let changes = state.replace(owners, kind, &listing, reader, 0).changes;
                write(reader, &changes);
            }
        };
        list(&mut live, &mut owners, &mut copy);
        let (mut fresh, mut fresh_owners) = c2();
        fresh.ingest(&mut fresh_owners, &Kind::ALL.map(|kind| {
            (format!("cilium/synced/c2/cilium/state/{kind}/v1").into(), Some("t".into()))
        }));
        let mut scratch = MapReader::new();
        list(&mut fresh, &mut fresh_owners, &mut scratch);
        let pairs = |reader: &MapReader| reader.list(b"cilium/cache/").into_iter().map(|kv| (kv.key, kv.value)).collect::<Vec<_>>();
        prop_assert_eq!(pairs(&copy), pairs(&scratch));
        prop_assert_eq!(live.refused_counts(), fresh.refused_counts());
    }
}

#[test]
fn a_peer_does_not_get_the_underlay_address_of_our_own_node() {
    let (mut state, mut owners) = c2();
    owners.set_own_node("w1", &["192.0.2.1".parse().unwrap()]);
    state.ingest(&mut owners, &[node("n1", "192.0.2.1", "10.2.0.0/24")]);
    assert_eq!(reasons(&state), ["overlap"]);

    // If the peer had the address first, it loses it at the next restore.
    let outcome = state.ingest(&mut owners, &[node("n2", "192.0.2.2", "10.2.1.0/24")]);
    let mut reader = MapReader::new();
    reader.apply(
        outcome
            .changes
            .into_iter()
            .map(|change| (change.key, change.value)),
    );
    assert!(!state.is_outdated(&owners));
    owners.set_own_node("w2", &["192.0.2.2".parse().unwrap()]);
    assert!(state.is_outdated(&owners));
    let (state, changes) = PeerCopyState::restore(peer("c2", 2), &mut owners, &reader);
    assert_eq!(
        keys_of(&changes),
        [("cilium/cache/nodes/v1/c2/n2".to_owned(), false)]
    );
    assert!(!state.is_outdated(&owners) && state.needs_relist(&owners));
}

#[test]
fn of_a_service_with_backends_elsewhere_those_of_its_cluster_are_taken() {
    let (mut state, mut owners) = c2();
    let service = put(
        "cilium/state/services/v1/c2/shop/cart",
        json!({"cluster": "c2", "namespace": "shop", "name": "cart", "clusterID": 2,
            "backends": {"10.2.0.4": {}, "10.2.1.4": {}, "198.51.100.7": {}}}),
    );
    let mut taken = |events: &[Event]| {
        let outcome = state.ingest(&mut owners, events);
        let key = "cilium/cache/services/v1/c2/shop/cart";
        let change = outcome.changes.into_iter().find(|change| change.key == key);
        let service = ClusterService::decode(&change?.value.unwrap()).unwrap();
        Some(service.backends.into_keys().collect::<Vec<_>>())
    };
    let first = [node("n1", "192.0.2.21", "10.2.0.0/24"), service];
    assert_eq!(taken(&first).unwrap(), ["10.2.0.4"]);
    let other = node("n2", "192.0.2.22", "10.2.1.0/24");
    assert_eq!(taken(&[other]).unwrap(), ["10.2.0.4", "10.2.1.4"]);
    let without = node("n3", "192.0.2.23", "10.2.2.0/24");
    assert_eq!(taken(&[without]), None, "nothing has changed");
    assert_eq!(reasons(&state), ["not-owned"]);
}

#[test]
fn a_peers_pod_network_is_checked_like_a_pod_cidr() {
    let refusals = |network: &str, agreed: &str| {
        let (mut state, mut owners) = c2();
        if let Ok(agreed) = agreed.parse() {
            let mut confined = peer("c2", 2);
            confined.ranges.pod_cidrs = vec![agreed];
            state = PeerCopyState::new(confined);
        }
        let record = json!({"Name": "n1", "Cluster": "c2", "ClusterID": 2,
            "IPAddresses": [{"Type": "InternalIP", "IP": "192.0.2.21"}],
            "clustermesh.io": {"podNetworks": [{"IP": network, "Mask": "////AA=="}]}});
        let events = [
            put("cilium/state/nodes/v1/c2/n1", record),
            ip("192.0.2.100", ID, "192.0.2.21"),
        ];
        state.ingest(&mut owners, &events);
        reasons(&state).join(" ")
    };
    assert_eq!(refusals("192.0.2.0", "192.0.0.0/16"), "");
    assert_eq!(refusals("192.0.3.0", ""), "not-owned");
    assert!(refusals("192.0.2.0", "10.2.0.0/16").contains("not-agreed"));
    assert!(refusals("10.1.0.0", "").contains("overlap"));
}

#[test]
fn a_pod_network_that_we_have_too_is_copied_with_mapped_addresses() {
    let record = json!({"Name": "n1", "Cluster": "c2", "ClusterID": 2,
        "IPAddresses": [{"Type": "InternalIP", "IP": "192.0.2.21"}],
        "clustermesh.io": {"podNetworks": [{"IP": "10.1.0.0", "Mask": "////AA=="}]}});
    let events = [
        put("cilium/state/nodes/v1/c2/n1", record),
        ip("10.1.0.4", ID, "192.0.2.21"),
        service("c2", "10.1.0.4"),
    ];
    for nodes in [Some(NodeMapping::default()), None] {
        let can_translate = nodes.is_some();
        let mut twin = peer("c2", 2);
        twin.ranges.pod_cidrs = vec!["10.1.0.0/24".parse().unwrap()];
        twin.ranges.accepted_pod_cidrs = can_translate.then(Vec::new);
        twin.rewriting = Some(Rewriting {
            real_id: 2,
            pods: serde_json::from_value(json!({"10.1.0.0/24": "244.0.7.0/24"})).unwrap(),
            nodes,
            ..Rewriting::default()
        });
        let mut state = PeerCopyState::new(twin);
        let outcome = state.ingest(&mut CidrOwners::new(&example()), &events);
        let copies = outcome.changes.iter().filter_map(|of| of.value.as_ref());
        let mapped = copies.filter(|value| String::from_utf8_lossy(value).contains("244.0.7."));
        assert_eq!(mapped.count(), if can_translate { 3 } else { 0 });
        assert_eq!(reasons(&state).is_empty(), can_translate);
    }
}

#[test]
fn a_range_that_is_neither_accepted_nor_mapped_is_refused() {
    let record = json!({"Name": "n1", "Cluster": "c2", "ClusterID": 2,
        "IPAddresses": [{"Type": "InternalIP", "IP": "192.0.2.21"}],
        "clustermesh.io": {"podNetworks": [{"IP": "10.2.0.0", "Mask": "////AA=="}]}});
    let events = [put("cilium/state/nodes/v1/c2/n1", record)];
    for (accepted, copies) in [("10.2.0.0/16", 1), ("10.3.0.0/16", 0)] {
        let mut far = peer("c2", 2);
        far.ranges.accepted_pod_cidrs = Some(vec![accepted.parse().unwrap()]);
        let outcome = PeerCopyState::new(far).ingest(&mut CidrOwners::new(&example()), &events);
        let written = outcome
            .changes
            .iter()
            .filter(|change| change.value.is_some());
        assert_eq!(
            (written.count(), outcome.refused.len()),
            (copies, 1 - copies)
        );
    }
}

#[test]
fn pods_of_a_peer_with_the_same_range_are_known_by_stand_ins() {
    let all = StandIns::fixed(example().pod_cidrs, 1, 2).unwrap();
    let peer = Peer {
        rewriting: Some(Rewriting {
            real_id: 2,
            pods: all,
            ..Rewriting::default()
        }),
        ..peer("c2", 2)
    };
    let mut state = PeerCopyState::new(peer);
    let mut owners = CidrOwners::new(&example());
    let events = [
        node("n1", "192.0.2.21", "10.1.0.0/24"),
        ip("10.1.0.4", ID, "192.0.2.21"),
        service("c2", "10.1.0.4"),
    ];
    let outcome = state.ingest(&mut owners, &events);
    assert_eq!(reasons(&state), [""; 0]);
    let address = "cilium/cache/ip/v1/c2/100.66.0.4".to_owned();
    assert!(keys_of(&outcome.changes).contains(&(address.clone(), true)));
    assert_eq!(outcome.changes.len(), 3);
    for change in &outcome.changes {
        let value = String::from_utf8(change.value.clone().unwrap().to_vec()).unwrap();
        assert!(
            value.contains("100.66.0.") && !value.contains("\"10.1."),
            "{value}"
        );
    }
    // A listing of the peer finds the same, also if it takes the value from our copy.
    let mut reader = MapReader::new();
    let changes = outcome.changes.clone().into_iter();
    reader.apply(changes.map(|change| (change.key, change.value)));
    let key = Bytes::from("cilium/state/nodes/v1/c2/n1");
    let copied = reader.get(b"cilium/cache/nodes/v1/c2/n1").unwrap().value;
    for value in [events[0].1.clone().unwrap(), copied] {
        let listing = [(key.clone(), value)];
        let again = state.replace(&mut owners, Kind::Nodes, &listing, &reader, 0);
        assert_eq!(again.changes, []);
    }
    let outcome = state.ingest(&mut owners, &[gone("cilium/state/ip/v1/default/10.1.0.4")]);
    assert_eq!(keys_of(&outcome.changes), [(address, false)]);
}

#[test]
fn a_twin_is_copied_with_another_id_and_with_tunnel_addresses() {
    let mut twin = peer("c2", 255);
    twin.ranges.node_cidrs = vec!["192.0.2.0/24".parse().unwrap()];
    twin.rewriting = Some(Rewriting {
        real_id: 2,
        pods: serde_json::from_value(json!({"10.0.0.0/12": "198.16.0.0/12"})).unwrap(),
        pod_ranges: vec!["10.0.0.0/12".parse().unwrap()],
        nodes: Some(NodeMapping {
            tunnel_addresses: true,
            ..NodeMapping::default()
        }),
        ..Rewriting::default()
    });
    let mut state = PeerCopyState::new(twin.clone());
    let mut owners = CidrOwners::new(&example());
    owners.set_own_node("own", &[[192, 0, 2, 21].into()]);
    let end = tunnel_address("c2", [192, 0, 2, 21].into()).to_string();
    let identity = ((255 << 16) | (ID & 0xffff)).to_string();
    for (event, expected) in [
        (
            node("n1", "192.0.2.21", "10.1.0.0/24"),
            [end.as_str(), r#""deviceAddress":"192.0.2.21""#],
        ),
        (
            ip("10.1.0.4", ID, "192.0.2.21"),
            [end.as_str(), identity.as_str()],
        ),
        (service("c2", "10.1.0.4"), ["198.17.0.4", ":255"]),
        (service("c2", "192.0.2.21"), [end.as_str(), ":255"]),
    ] {
        let outcome = state.ingest(&mut owners, std::slice::from_ref(&event));
        assert_eq!(outcome.refused, []);
        let copy = outcome.changes[0].value.clone().unwrap();
        let text = String::from_utf8_lossy(&copy);
        assert!(expected.iter().all(|part| text.contains(part)), "{text}");
        let (_, again) = Rewriter::of(&twin).unwrap().event(&event.0, Some(&copy));
        assert_eq!(again, Some(copy));
    }
    state.ingest(&mut owners, &[node("n2", "198.51.100.1", "10.1.1.0/24")]);
    assert_eq!(reasons(&state), ["not-agreed"]);
    state.ingest(&mut owners, &[node("n2", "127.0.0.1", "10.1.1.0/24")]);
    assert_eq!(reasons(&state), ["unusable-range"]);
}

#[test]
fn no_peer_takes_the_future_mapped_addresses_of_another() {
    let mut other = peer("c3", 3);
    other.rewriting = Some(Rewriting {
        pods: serde_json::from_value(json!({"10.3.0.0/16": "244.0.0.0/16"})).unwrap(),
        ..Rewriting::default()
    });
    let (address, (mut state, mut owners)) = ("244.0.7.1", c2());
    drop(PeerCopyState::restore(
        other,
        &mut owners,
        &MapReader::new(),
    ));
    state.ingest(&mut owners, &[node("n9", address, "10.2.9.0/24")]);
    assert_eq!(reasons(&state), ["overlap"]);
    assert_eq!(owners.conflict("c3", address.parse().unwrap()), None);
    owners.release_cluster("c3");
    assert_eq!(owners.conflict("c2", address.parse().unwrap()), None);
}

#[test]
fn ciliums_link_local_router_and_new_kinds_are_left_out_without_a_word() {
    let (mut state, mut owners) = c2();
    let events = [
        put(
            "cilium/state/nodes/v1/c2/n1",
            json!({"Name": "n1", "Cluster": "c2", "ClusterID": 2, "IPAddresses": [
                {"Type": "InternalIP", "IP": "192.0.2.21"}, {"Type": "CiliumInternalIP", "IP": "169.254.0.9"}]}),
        ),
        put("cilium/state/serviceexports/v1/c2/shop/cart", json!({})),
    ];
    let outcome = state.ingest(&mut owners, &events);
    assert_eq!(outcome.refused, []);
    let [change] = outcome.changes.as_slice() else {
        panic!("{:?}", outcome.changes);
    };
    let node = String::from_utf8(change.value.clone().unwrap().to_vec()).unwrap();
    assert!(
        node.contains("192.0.2.21") && !node.contains("169.254"),
        "{node}"
    );
}

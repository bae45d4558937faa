use clustermesh_api::etcd::mvcc::event::EventType;
use clustermesh_api::etcd::mvcc::{Event, KeyValue};
use clustermesh_rpc::v1::agent_watch_response::Message;
use clustermesh_rpc::v1::{Events, Listing, Progress, StreamStart, Watermark};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::settings::AgreedRanges;
use crate::settings::example;

type Records = BTreeMap<Bytes, Bytes>;

const POD: u32 = (2 << 16) + 1;
const POLICY: &str = "clustermesh.io/networkpolicies/v1/shop/db";

fn record(key: String, value: &Value) -> (Bytes, Bytes) {
    (key.into(), value.to_string().into())
}

fn node(tree: &str, id: u32, number: u8, network: &str) -> (Bytes, Bytes) {
    let value = json!({"Name": format!("n{number}"), "Cluster": format!("c{id}"), "ClusterID": id,
        "IPAddresses": [{"Type": "InternalIP", "IP": format!("192.0.{id}.{number}")}],
        "IPv4AllocCIDR": {"IP": network, "Mask": "////AA=="}});
    record(format!("cilium/{tree}/nodes/v1/c{id}/n{number}"), &value)
}

fn pod(number: u8) -> (Bytes, Bytes) {
    let address = format!("10.2.{number}.4");
    let value = json!({"IP": address, "HostIP": format!("192.0.2.{number}"), "ID": POD, "K8sPodName": "web",
        "clustermesh.io": {"node": format!("n{number}")}});
    record(format!("cilium/state/ip/v1/default/{address}"), &value)
}

/// The export of c2 with a pod on each of these nodes.
fn export(nodes: &BTreeSet<u8>, revision: i64) -> Export {
    let of_node = |number: &u8| {
        [
            node("state", 2, *number, &format!("10.2.{number}.0")),
            pod(*number),
        ]
    };
    Export {
        position: Position {
            store_id: 7,
            revision,
        },
        config: Some(r#"{"id": 2}"#.into()),
        canaries: Vec::new(),
        records: nodes.iter().flat_map(of_node).collect(),
    }
}

/// A VM of c1, whose servers confine c2 to 10.2.0.0/15, and have given 10.3.1.0/24 to c3.
fn cached() -> Records {
    let mut settings = example();
    let ranges = AgreedRanges {
        pod_cidrs: vec!["10.2.0.0/15".parse().unwrap()],
        ..AgreedRanges::default()
    };
    settings.peer_ranges.insert("c2".to_owned(), ranges);
    let terms = PeerAccess {
        settings,
        ..PeerAccess::default()
    };
    Records::from([
        (access::key("c2").into(), terms.encode().into()),
        record(format!("{CLUSTER_CONFIG_PREFIX}c2"), &json!({"id": 2})),
        record(format!("{CLUSTER_CONFIG_PREFIX}c3"), &json!({"id": 3})),
        node("cache", 3, 1, "10.3.1.0"),
    ])
}

fn apply(records: &mut Records, changes: Vec<PeerChange>) {
    for PeerChange { key, value } in changes {
        match value {
            Some(value) => records.insert(key, value),
            None => records.remove(&key),
        };
    }
}

/// The records of an agent that has had only this listing.
fn listed(nodes: &BTreeSet<u8>) -> Records {
    let mut records = cached();
    let mut copies = DelegateCopies::new(cached(), None).unwrap();
    apply(&mut records, copies.list("c2", export(nodes, 1)).unwrap());
    records
}

fn has(records: &Records, key: &str) -> bool {
    records.contains_key(key.as_bytes())
}

#[test]
fn a_vm_obeys_the_import_policies() {
    let policy = json!({"apiVersion": "clustermesh.io/v1", "kind": "ServiceImportPolicy", "metadata": {"name": "a"},
        "spec": {"clusters": ["c2"], "services": ["cart"]}});
    let mut records = cached();
    records.extend([record(format!("{}shop/a", imports::PREFIX), &policy)]);
    let mut offered = export(&[1].into(), 1);
    offered.records.extend(["cart", "db"].map(|name| {
        let value = json!({"cluster": "c2", "namespace": "shop", "name": name, "clusterID": 2,
            "backends": {"10.2.1.4": {"http": {"Protocol": "TCP", "Port": 80}}}});
        record(format!("cilium/state/services/v1/c2/shop/{name}"), &value)
    }));
    let mut copies = DelegateCopies::new(records.clone(), None).unwrap();
    apply(&mut records, copies.list("c2", offered).unwrap());
    let has_backend = ["cart", "db"].map(|name| {
        let key = format!("cilium/cache/services/v1/c2/shop/{name}");
        String::from_utf8_lossy(&records[key.as_bytes()]).contains("10.2.1.4")
    });
    assert_eq!(has_backend, [true, false]);
}

#[test]
fn a_peer_gains_no_range_and_no_other_id() {
    let mut records = listed(&[1].into());
    let mut copies = DelegateCopies::new(records.clone(), None).unwrap();
    assert_eq!(copies.list("c2", export(&[1].into(), 2)), Ok(Vec::new()));
    for (network, reason) in [
        ("10.9.0.0", Some("not-agreed")),
        ("10.3.1.0", Some("overlap")),
        ("10.3.2.0", None),
    ] {
        let (key, value) = node("state", 2, 9, network);
        apply(&mut records, copies.ingest("c2", &[(key, Some(value))], 3));
        assert_eq!(copies.refusal("c2").map(Refusal::reason), reason);
        assert_eq!(
            has(&records, "cilium/cache/nodes/v1/c2/n9"),
            reason.is_none()
        );
    }
    let renumbered = Export {
        config: Some(r#"{"id": 3}"#.into()),
        ..export(&[1].into(), 4)
    };
    let refused = copies.list("c2", renumbered);
    assert_eq!(refused, Err(ExportRefused::Reconfigured("c2".to_owned())));
    assert_eq!(copies.ingest("c2", &[(pod(1).0, None)], 5), []);
}

#[test]
fn in_a_large_mesh_only_the_selected_pods_are_taken() {
    for held in [BTreeSet::new(), BTreeSet::from([POD])] {
        let (mut records, is_held) = (cached(), !held.is_empty());
        let mut copies = DelegateCopies::new(cached(), Some(held)).unwrap();
        apply(
            &mut records,
            copies.list("c2", export(&[1].into(), 1)).unwrap(),
        );
        assert!(has(&records, "cilium/cache/nodes/v1/c2/n1"));
        assert_eq!(has(&records, "cilium/cache/ip/v1/c2/10.2.1.4"), is_held);
    }
}

fn kv((key, value): (Bytes, Bytes)) -> KeyValue {
    KeyValue {
        key,
        value,
        ..KeyValue::default()
    }
}

fn events(from: &Records, to: &Records) -> Message {
    let gone = from.iter().filter(|(key, _)| !to.contains_key(*key));
    let all = gone.map(|record| (EventType::Delete, record));
    let all = all.chain(to.iter().map(|record| (EventType::Put, record)));
    let event = |(kind, (key, value)): (EventType, (&Bytes, &Bytes))| Event {
        r#type: kind.into(),
        kv: Some(kv((key.clone(), value.clone()))),
        prev_kv: None,
    };
    Message::Events(Events {
        events: all.map(event).collect(),
        ..Events::default()
    })
}

fn start(full_listing: bool, peers: &[&str]) -> Message {
    Message::Start(StreamStart {
        full_listing,
        peers_known: true,
        peers: peers.iter().map(ToString::to_string).collect(),
        ..StreamStart::default()
    })
}

fn watermark(store_id: u64, revision: i64) -> Message {
    Message::Watermarks(clustermesh_rpc::v1::Watermarks {
        watermarks: vec![Watermark {
            cluster: "c2".to_owned(),
            store_id,
            revision,
        }],
    })
}

/// Does what the agent does with a message.
fn take(records: &mut Records, handover: &mut Handover, mut message: Message, is_overdue: bool) {
    let following = handover.filter(&mut message, is_overdue);
    match message {
        Message::Listing(all) => {
            *records = all.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect()
        }
        Message::Events(all) => {
            let change = |event: Event| {
                let is_put = event.r#type() == EventType::Put;
                let KeyValue { key, value, .. } = event.kv.unwrap();
                let value = is_put.then_some(value);
                PeerChange { key, value }
            };
            apply(records, all.events.into_iter().map(change).collect());
        }
        _ => {}
    }
    apply(records, following);
}

proptest! {
    #[test]
    fn a_vm_follows_its_peer_and_never_returns_to_an_older_copy(
        [before, during, after] in prop::array::uniform3(prop::collection::btree_set(1..7_u8, 0..5)),
        by_events in any::<bool>(),
        ending in 0..4,
    ) {
        let mut records = listed(&before);
        let mut copies = DelegateCopies::new(records.clone(), None).unwrap();
        if by_events {
            apply(&mut records, copies.list("c2", export(&before, 10)).unwrap());
            let gone = export(&before, 0).records.into_iter().map(|(key, _)| (key, None));
            let come = export(&during, 0).records.into_iter().map(|(key, value)| (key, Some(value)));
            apply(&mut records, copies.ingest("c2", &Vec::from_iter(gone.chain(come)), 20));
        } else {
            apply(&mut records, copies.list("c2", export(&during, 20)).unwrap());
        }
        prop_assert_eq!(&records, &listed(&during));
        let pods = records.keys().filter(|key| key.starts_with(b"cilium/cache/ip/"));
        prop_assert_eq!(pods.count(), during.len());

        let with_policy = |nodes: &BTreeSet<u8>| {
            let mut all = listed(nodes);
            all.insert(POLICY.into(), "new".into());
            all
        };
        let (stale, mut handover) = (with_policy(&before), Handover::default());
        copies.hand_over(&mut handover);
        let kvs = stale.clone().into_iter().map(kv).collect();
        let listing = Message::Listing(Listing { kvs, last: true, ..Listing::default() });
        let caught_up = events(&stale, &with_policy(&after));
        for message in [start(true, &["c2"]), listing, watermark(7, 19), watermark(8, 99), caught_up] {
            take(&mut records, &mut handover, message, false);
        }
        prop_assert_eq!(&records, &with_policy(&during));
        match ending {
            0 => take(&mut records, &mut handover, watermark(7, 20), false),
            1 => take(&mut records, &mut handover, Message::Progress(Progress::default()), true),
            2 => apply(&mut records, handover.expire()),
            _ => take(&mut records, &mut handover, start(false, &[]), false),
        }
        prop_assert_eq!(&records, &with_policy(&after));
    }
}

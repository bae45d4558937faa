use std::collections::BTreeMap;

use bytes::Bytes;
use clustermesh_api::etcd::mvcc::event::EventType;
use clustermesh_api::manifest::ManifestKind;
use clustermesh_core::{KeyRange, StoredEvent};
use proptest::prelude::*;

use super::*;
use crate::mesh::agents::audience::classify;
use crate::mesh::agents::catalog::parts;
use crate::mesh::agents::fixture::Changes as Store;

const CART: &str = "clustermesh.io/workloads/v1/shop/cart-0";
const PUT: Option<EventType> = Some(EventType::Put);
const END: Option<EventType> = Some(EventType::Delete);

type Held = BTreeMap<Bytes, Bytes>;

fn view(remote_pods: RemotePods, revision: i64) -> NodeView {
    NodeView::new(
        Some("n1"),
        Grants::default(),
        remote_pods,
        &State::new(),
        revision,
    )
}

fn classified(event: &StoredEvent) -> Classified {
    classify(std::iter::once(event)).next().unwrap()
}

fn take(view: &mut NodeView, event: &StoredEvent) -> Result<Batch, NeedsListing> {
    view.take(std::iter::once(&classified(event)), 0)
}

fn told(view: &mut NodeView, event: &StoredEvent) -> Option<EventType> {
    let events = take(view, event).unwrap().changes.decoded().events;
    events.first().map(|of| of.r#type())
}

#[test]
fn routes_reach_only_the_streams_that_are_granted_them() {
    let mut changes = Store::new();
    let route = changes.put("clustermesh.io/proxyroutes/v1/pay/api", "{}");
    let mut view = view(RemotePods::UpTo(0), 0);
    assert_eq!(told(&mut view, &route), None);
    view.grants.has_routes = true;
    assert_eq!(told(&mut view, &route), PUT);
}

#[test]
fn a_vm_gets_no_annotations_of_other_tools_and_only_the_checks_that_it_runs() {
    use clustermesh_api::manifest::{StoredService, StoredWorkload};
    use serde_json::json;

    let service = |namespace: &str, app: &str| {
        let mut service = StoredService {
            object: serde_json::from_value(json!({"apiVersion": "v1", "kind": "Service",
                "metadata": {"namespace": namespace, "name": app,
                    "annotations": {"example.com/key": "FOREIGN", "service.cilium.io/global": "true"}},
                "spec": {"selector": {"app": app}, "ports": [{"port": 80}]}}))
            .unwrap(),
            status: Default::default(),
        };
        let check = json!({"type": "HTTP", "path": format!("/?token={namespace}-{app}")});
        service.object.spec.checks = vec![serde_json::from_value(check).unwrap()];
        let key = format!("clustermesh.io/services/v1/{namespace}/{app}");
        (key, String::from_utf8(service.encode().to_vec()).unwrap())
    };
    let workload = |app: &str| {
        let workload = StoredWorkload {
            object: serde_json::from_value(json!({"apiVersion": "clustermesh.io/v1", "kind": "Workload",
                "metadata": {"namespace": "shop", "name": "cart-0", "labels": {"app": app}}, "spec": {"node": "n1"}}))
            .unwrap(),
            status: Default::default(),
        };
        String::from_utf8(workload.encode().to_vec()).unwrap()
    };
    let (mut store, mut catalog) = (Store::new(), Catalog::default());
    let services = [
        service("shop", "cart"),
        service("shop", "web"),
        service("pay", "cart"),
    ];
    let mut events = Vec::from_iter(services.iter().map(|(key, value)| store.put(key, value)));
    events.push(store.put(CART, &workload("cart")));
    for event in &events {
        catalog.set(&Audience::of(event.kv()), event.key(), Some(event.kv()));
    }
    let mut vm = view(RemotePods::UpTo(0), store.state().revision());
    vm.grants.is_machine = true;
    assert!(vm.find_workloads(&catalog));

    let listed = |redaction| {
        let parts = parts(catalog.select(|_| true), 1, redaction);
        let records = parts.flat_map(|mut part| {
            part.unpack().unwrap();
            part.kvs
        });
        format!("{:?}", Vec::from_iter(records))
    };
    assert!(listed(None).contains("FOREIGN") && listed(None).contains("pay-cart"));
    let listing = listed(vm.redaction.clone());
    let told = events
        .iter()
        .map(|event| take(&mut vm, event).unwrap().changes.decoded());
    for text in [listing, format!("{:?}", Vec::from_iter(told))] {
        assert!(
            text.contains("shop-cart") && text.matches("cilium.io/global").count() == 3,
            "{text}"
        );
        assert!(
            ["FOREIGN", "shop-web", "pay-cart"]
                .iter()
                .all(|secret| !text.contains(secret)),
            "{text}"
        );
    }

    // Other labels need other checks, whether or not the VM was connected when they changed.
    let relabelled = take(&mut vm, &store.put(CART, &workload("web")));
    assert!(matches!(relabelled, Err(NeedsListing::Relabelled)));
    vm.revision = 1;
    assert!(!vm.find_workloads(&catalog));
}

#[test]
fn a_vm_gets_no_policies_of_other_namespaces_and_lists_again_in_a_new_one() {
    let workload = |namespace: &str| {
        let object = serde_json::json!({"apiVersion": "clustermesh.io/v1", "kind": "Workload",
            "metadata": {"namespace": namespace, "name": "cart-0"}, "spec": {"node": "n1"}});
        let workload = clustermesh_api::manifest::StoredWorkload {
            object: serde_json::from_value(object).unwrap(),
            status: Default::default(),
        };
        String::from_utf8(workload.encode().to_vec()).unwrap()
    };
    let (mut store, mut catalog) = (Store::new(), Catalog::default());
    let own = store.put(CART, &workload("shop"));
    catalog.set(&Audience::of(own.kv()), own.key(), Some(own.kv()));
    let [mut vm, mut node] = [(); 2].map(|()| view(RemotePods::UpTo(0), store.state().revision()));
    vm.grants.is_machine = true;
    assert!(vm.find_workloads(&catalog) && node.find_workloads(&catalog));

    let cilium = |rule: &str| {
        format!(
            r#"{{"apiVersion":"cilium.io/v2","kind":"CiliumNetworkPolicy","metadata":{{"name":"p"}},
                "spec":{{"endpointSelector":{{}},"ingress":[{{"fromEndpoints":[{{}}]{rule}}}]}}}}"#
        )
    };
    let (plain, mutual) = (
        cilium(""),
        cilium(r#","authentication":{"mode":"required"}"#),
    );
    for (kind, namespace, value, expected) in [
        (ManifestKind::NetworkPolicy, "shop", "{}", PUT),
        (ManifestKind::NetworkPolicy, "shopping", "{}", None),
        (ManifestKind::TracingPolicy, "pay", "{}", None),
        (ManifestKind::TracingPolicy, "", "{}", PUT),
        (ManifestKind::CiliumPolicy, "shop", &plain, PUT),
        (ManifestKind::CiliumPolicy, "", &plain, PUT),
        (ManifestKind::CiliumPolicy, "pay", &plain, None),
        (ManifestKind::CiliumPolicy, "pay", &mutual, PUT),
        (ManifestKind::CiliumPolicy, "pay", &plain, END),
    ] {
        let event = store.put(&kind.key(namespace, "p").to_string(), value);
        assert_eq!(told(&mut vm, &event), expected, "{kind:?} in {namespace}");
        assert_eq!(told(&mut node, &event), PUT);
    }
    let moved = store.put("clustermesh.io/workloads/v1/pay/cart-0", &workload("pay"));
    assert!(matches!(
        take(&mut vm, &moved),
        Err(NeedsListing::NewNamespace)
    ));
}

fn on(node: &str) -> String {
    format!(r#"{{"spec":{{"node":"{node}"}}}}"#)
}

fn pod(identity: u32) -> String {
    format!(r#"{{"ID":{identity},"K8sPodName":"p","clustermesh.io":{{"node":"w1"}}}}"#)
}

#[test]
fn a_node_hears_only_of_its_own_workloads_and_of_those_without_a_place() {
    let (mut node, mut store) = (view(RemotePods::UpTo(0), 0), Store::new());
    for (place, (event, expected)) in [
        (store.put(CART, &on("n2")), None),
        (store.put(CART, &on("n2")), None),
        (store.delete(CART), None),
        (store.put(CART, &on("n1")), PUT),
        (store.delete(CART), END),
        (store.put(CART, r#"{"spec":{}}"#), PUT),
        (store.put(CART, "damaged"), PUT),
        (store.put(CART, &on("n2")), END),
        (store.put(CART, &on("n2")), None),
        // The version before is unknown.
        (store.compact(), END),
        (store.delete(CART), None),
        (store.compact(), END),
        (store.put("cilium/state/x", &on("n2")), PUT),
    ]
    .into_iter()
    .enumerate()
    {
        assert_eq!(told(&mut node, &event), expected, "{place}");
    }
}

#[test]
fn a_node_hears_only_of_its_own_secrets_even_after_a_compaction() {
    let (mut node, mut store) = (view(RemotePods::UpTo(0), 0), Store::new());
    let [password, key] =
        [ManifestKind::BgpPassword, ManifestKind::ProxyCertificate].map(|kind| kind.prefix());
    assert_eq!(told(&mut node, &store.put(password, "x")), None);
    node.grants.secrets = Some(KeyRange::Between(
        password.into(),
        prefix_end(password.as_bytes()),
    ));
    assert_eq!(told(&mut node, &store.put(password, "x")), PUT);
    for event in [store.put(key, "x"), store.delete(key), store.compact()] {
        assert_eq!(told(&mut node, &event), None);
    }
}

#[test]
fn only_a_node_that_joins_or_leaves_a_gateway_checks_its_access() {
    let (mut node, mut store) = (view(RemotePods::UpTo(0), 0), Store::new());
    let key = "clustermesh.io/proxygateways/v1/shop/edge";
    for (nodes, expected) in [
        (["n2", "n3"], false),
        (["n1", "n2"], true),
        (["n1", "n3"], false),
    ] {
        let gateway = serde_json::json!({"apiVersion": "clustermesh.io/v1", "kind": "ProxyGateway",
            "metadata": {"name": "edge"}, "spec": {"nodes": nodes, "listeners": []}});
        assert_eq!(
            take(&mut node, &store.put(key, &gateway.to_string()))
                .unwrap()
                .has_gateways,
            expected
        );
    }
    for event in [store.delete(key), store.compact()] {
        assert!(take(&mut node, &event).unwrap().has_gateways);
    }
}

#[test]
fn service_records_come_only_from_clusters_without_slices() {
    let (mut node, mut store) = (view(RemotePods::UpTo(0), 0), Store::new());
    let service = store.put("cilium/cache/services/v1/c2/shop/cart", "x");
    let key = "cilium/cluster-config/c2";
    let [plain, sliced] = ["", "services-and-endpointslices"].map(|mode| {
        store.put(
            key,
            &format!(r#"{{"id":2,"capabilities":{{"endpointSlicesExportMode":"{mode}"}}}}"#),
        )
    });
    for (config, expected) in [(&plain, PUT), (&sliced, None), (&store.delete(key), None)] {
        take(&mut node, config).unwrap();
        assert_eq!(told(&mut node, &service), expected);
    }
    assert!(take(&mut node, &plain).is_err(), "its records are missing");
}

#[test]
fn a_listing_compresses_only_the_pages_that_have_changed() {
    let (mut store, mut records) = (Store::new(), Records::default());
    let mut write = |keys: std::ops::Range<u32>| {
        for key in keys {
            records.apply(classified(
                &store.put(&format!("cilium/{key}"), &"x".repeat(20_000)),
            ));
        }
        Vec::from_iter(
            parts(records.catalog.select(|_| true), 1, None).flat_map(|part| part.packed),
        )
    };
    let (first, second) = (write(0..50), write(7..8));
    let new = first
        .iter()
        .zip(&second)
        .filter(|(a, b)| a.as_ptr() != b.as_ptr());
    assert_eq!((first.len() > 5, new.count()), (true, 1));
}

#[test]
fn logs_and_messages_are_bounded() {
    let (mut store, mut records) = (Store::new(), Records::default());
    for key in 0..20 {
        let value = pod(7) + &" ".repeat(STREAM_MESSAGE_TARGET_BYTES);
        records.apply(classified(
            &store.put(&format!("cilium/cache/ip/v1/c2/{key}"), &value),
        ));
    }
    let next = |pods, behind: i64| view(pods, records.revision - behind).advance(&records);
    assert!(next(RemotePods::UpTo(20), 20).unwrap().is_none());
    let changes = next(RemotePods::UpTo(20), 5).unwrap().unwrap().changes;
    assert_eq!((changes.len(), changes.revision), (1, records.revision - 4));
    assert!(next(RemotePods::UpTo(19), 0).is_err());
    assert!(
        next(
            RemotePods::Of {
                held: [].into(),
                next: Some([7].into())
            },
            0
        )
        .is_err()
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn streams_and_listings_hold_exactly_the_selected_records(
        rounds in prop::collection::vec((prop::collection::vec((0..16_u8, 0..5_u32), 0..12), prop::collection::btree_set(1..4_u32, 0..3)), 8),
    ) {
        let (mut store, mut records) = (Store::new(), Records::default());
        let (mut all, mut agent, mut held) = (BTreeMap::new(), Held::new(), BTreeSet::new());
        for (writes, wanted) in rounds {
            let mut node = view(RemotePods::Of { held, next: Some(wanted.clone()) }, records.revision);
            for (host, identity) in writes {
                let key = format!("cilium/cache/ip/v1/c2/10.2.0.{host}");
                if identity > 0 {
                    // Everybody gets the unreadable ones, which fill several pages.
                    let value = if identity == 4 { "x".repeat(50_000) } else { pod(identity) };
                    records.apply(classified(&store.put(&key, &value)));
                    all.insert(key, (identity, value));
                } else if all.remove(&key).is_some() {
                    records.apply(classified(&store.delete(&key)));
                }
            }
            for event in node.advance(&records).unwrap().unwrap().changes.decoded().events {
                let (kind, kv) = (event.r#type(), event.kv.unwrap());
                match kind {
                    EventType::Put => agent.insert(kv.key, kv.value),
                    EventType::Delete => agent.remove(&kv.key),
                };
            }
            let selected = all.clone().into_iter().filter(|(_, (of, _))| *of == 4 || wanted.contains(of));
            let expected: Held = selected.map(|(key, (_, value))| (key.into(), value.into())).collect();
            prop_assert!(agent == expected);
            let mut listed = Held::new();
            for mut part in parts(records.catalog.select(|of| node.wants(of)), 1, None) {
                part.unpack().unwrap();
                for kv in part.kvs {
                    prop_assert!(listed.insert(kv.key, kv.value).is_none());
                }
            }
            prop_assert!(listed == expected);
            held = wanted;
        }
    }
}

use std::collections::BTreeMap;

use clustermesh_api::records::{ClusterService, PortReadiness};
use proptest::prelude::*;

use super::*;
use crate::reader::MapReader;
use crate::test_support::{Lab, service, with, workload};

const SHARED: &[(&str, &str)] = &[
    ("service.cilium.io/global", "true"),
    ("service.cilium.io/affinity", "local"),
    ("other", "x"),
];

fn lab() -> Lab {
    let mut lab = Lab::new();
    lab.apply(&[
        workload("cart-0", &[("app", "cart")]),
        service("cart", &[("app", "cart")], SHARED),
    ]);
    lab.node("n1", "192.0.2.1");
    lab.endpoint("n1", "cart-0", "10.1.0.4");
    lab
}

/// Publishes the lab's services with a new join. Returns the changes.
fn publish(lab: &mut Lab) -> (Vec<Change>, Vec<Change>) {
    let mut join = ServiceJoin::from_view(lab.settings.clone(), &lab.reader);
    let changes = (join.take_slices(), join.take_services(0));
    lab.reader.apply(
        changes
            .0
            .iter()
            .chain(&changes.1)
            .map(|change| (change.key.clone(), change.value.clone())),
    );
    changes
}

fn slice(reader: &MapReader, key: &str) -> Option<EndpointSlice> {
    reader
        .get(key.as_bytes())
        .map(|kv| EndpointSlice::decode(&kv.value).unwrap())
}

const SLICE: &str = "cilium/state/endpointslices/v1/c1/shop/cart-ipv4-0";
const LOCAL_SLICE: &str = "clustermesh.io/endpointslices/v1/shop/cart.local-ipv4-0";
const RECORD: &str = "cilium/state/services/v1/c1/shop/cart";

fn record(reader: &MapReader) -> Option<ClusterService> {
    reader
        .get(RECORD.as_bytes())
        .map(|kv| ClusterService::decode(&kv.value).unwrap())
}

#[test]
fn an_endpoint_takes_traffic_only_after_its_first_good_probe() {
    let mut lab = lab();
    publish(&mut lab);
    let found = slice(&lab.reader, SLICE).unwrap();
    assert_eq!(found.service_name(), Some("cart"));
    assert_eq!(found.endpoints[0].addresses, ["10.1.0.4"]);
    assert_eq!(found.endpoints[0].node_name.as_deref(), Some("n1"));
    assert_eq!(found.ports[0].port, Some(8080));
    assert_eq!(
        found.annotations.len(),
        2,
        "only the mesh's annotations: {:?}",
        found.annotations
    );
    assert!(!found.endpoints[0].is_ready());
    assert!(record(&lab.reader).unwrap().backends.is_empty());

    lab.ready("n1", "10.1.0.4", true);
    publish(&mut lab);
    assert!(slice(&lab.reader, SLICE).unwrap().endpoints[0].is_ready());
    let found = record(&lab.reader).unwrap();
    assert_eq!(found.backends["10.1.0.4"]["http"].port, 8080);
    assert_eq!(found.frontends["10.96.1.1"]["http"].port, 80);
    assert!(found.shared && found.include_external);

    lab.ready("n1", "10.1.0.4", false);
    publish(&mut lab);
    assert!(!slice(&lab.reader, SLICE).unwrap().endpoints[0].is_ready());
    assert!(record(&lab.reader).unwrap().backends.is_empty());
}

#[test]
fn an_export_shares_its_pods_and_those_that_are_not_ready_only_on_request() {
    for publishes in [false, true] {
        let mut lab = lab();
        let cart = service(
            "cart",
            &[("app", "cart")],
            &[("clustermesh.io/export", "{}")],
        );
        let mut cart: serde_json::Value = serde_json::from_slice(&cart).unwrap();
        cart["spec"]["publishNotReadyAddresses"] = publishes.into();
        lab.apply(&[cart.to_string().into()]);
        lab.ready("n1", "10.1.0.4", false);
        publish(&mut lab);
        let found = slice(&lab.reader, SLICE).unwrap();
        assert_eq!(found.endpoints[0].is_ready(), publishes);
        assert_eq!(found.ports.len(), 1);
        let backends = record(&lab.reader).unwrap().backends;
        assert_eq!(backends.contains_key("10.1.0.4"), publishes);
    }
}

#[test]
fn a_udp_port_needs_evidence_and_a_program_that_hangs_is_the_last_resort() {
    let port = |protocol: &str, ready, hangs| PortReadiness {
        port: 8080,
        protocol: protocol.to_owned(),
        ready,
        hangs,
        problem: String::new(),
    };
    for (protocol, ports, expected) in [
        ("UDP", vec![], (false, false)),
        ("UDP", vec![port("TCP", true, false)], (false, false)),
        ("UDP", vec![port("UDP", false, false)], (false, false)),
        ("UDP", vec![port("UDP", true, false)], (true, false)),
        ("UDP", vec![port("UDP", false, true)], (false, true)),
        ("TCP", vec![port("TCP", false, true)], (false, true)),
    ] {
        let mut lab = lab();
        let cart = service("cart", &[("app", "cart")], SHARED);
        lab.apply(&[with(&cart, "/spec/ports/0/protocol", protocol.into())]);
        let key = RecordKey::Readiness {
            node: "n1".to_owned(),
            address: "10.1.0.4".parse().unwrap(),
        };
        let value = Readiness { ports }.encode();
        lab.reader.apply([(key.to_bytes().into(), Some(value))]);
        publish(&mut lab);
        let endpoint = &slice(&lab.reader, SLICE).unwrap().endpoints[0];
        let found = (
            endpoint.is_ready(),
            endpoint.is_serving() && endpoint.is_terminating(),
        );
        assert_eq!(found, expected, "{protocol}");
    }
}

/// A shared service with the ports `http` and `admin`. Its two backends answer at these ports.
fn two_ports(open: [&[u16]; 2], is_headless: bool) -> Lab {
    let mut lab = lab();
    let ports = serde_json::json!([{"name": "http", "port": 80}, {"name": "admin", "port": 81}]);
    let mut cart = with(
        &service("cart", &[("app", "cart")], SHARED),
        "/spec/ports",
        ports,
    );
    if is_headless {
        cart = with(&cart, "/spec/clusterIP", "None".into());
    }
    lab.apply(&[cart]);
    lab.endpoint("n1", "cart-0", "10.1.0.5");
    for (address, open) in ["10.1.0.4", "10.1.0.5"].into_iter().zip(open) {
        let port = |port: u16| PortReadiness {
            port,
            protocol: "TCP".to_owned(),
            ready: open.contains(&port),
            ..PortReadiness::default()
        };
        let key = RecordKey::Readiness {
            node: "n1".to_owned(),
            address: address.parse().unwrap(),
        };
        let ports = vec![port(80), port(81)];
        let value = Readiness { ports }.encode();
        lab.reader.apply([(key.to_bytes().into(), Some(value))]);
    }
    publish(&mut lab);
    lab
}

/// The ports at which each of the two backends is ready. Slices and the service's record must agree.
fn ready_ports(lab: &Lab) -> [Vec<u16>; 2] {
    let slices = lab.reader.list(b"cilium/state/endpointslices/");
    let slices = slices
        .iter()
        .map(|kv| EndpointSlice::decode(&kv.value).unwrap());
    let slices: Vec<EndpointSlice> = slices.collect();
    let record = record(&lab.reader).unwrap();
    ["10.1.0.4", "10.1.0.5"].map(|address| {
        let all = slices
            .iter()
            .flat_map(|of| std::iter::repeat(of).zip(&of.endpoints));
        let found: Vec<_> = all.filter(|(_, of)| of.addresses == [address]).collect();
        let [(slice, endpoint)] = found[..] else {
            panic!("{address} is not in exactly one slice: {slices:?}")
        };
        assert_eq!(service_of_slice(&slice.name), "cart");
        let ports = slice.ports.iter().filter(|_| endpoint.is_ready());
        let ports: Vec<u16> = ports
            .map(|of| of.port.unwrap().try_into().unwrap())
            .collect();
        let in_record = record.backends.get(address).into_iter().flatten();
        let mut in_record: Vec<u16> = in_record.map(|(_, of)| of.port).collect();
        in_record.sort_unstable();
        assert_eq!(ports, in_record);
        ports
    })
}

#[test]
fn a_backend_is_ready_at_exactly_the_ports_at_which_it_answers() {
    let sets: [&[u16]; 4] = [&[], &[80], &[81], &[80, 81]];
    for open in sets
        .into_iter()
        .flat_map(|one| sets.map(|other| [one, other]))
    {
        assert_eq!(ready_ports(&two_ports(open, false)), open);
    }
}

#[test]
fn the_name_of_a_headless_service_prefers_backends_with_more_ports() {
    let ready = |open| ready_ports(&two_ports(open, true));
    assert_eq!(ready([&[80], &[80]]), [[80], [80]]);
    assert_eq!(ready([&[80], &[81]]), [[80], [81]]);
    assert_eq!(ready([&[81], &[80, 81]]), [vec![], vec![80, 81]]);
}

#[test]
fn a_service_that_is_not_shared_stays_out_of_the_exported_tree() {
    for annotations in [
        &[][..],
        &[
            ("service.cilium.io/global", "true"),
            ("service.cilium.io/shared", "false"),
        ],
    ] {
        let mut lab = lab();
        publish(&mut lab);
        lab.apply(&[service("cart", &[("app", "cart")], annotations)]);
        publish(&mut lab);
        assert!(slice(&lab.reader, SLICE).is_none() && record(&lab.reader).is_none());
        assert_eq!(slice(&lab.reader, LOCAL_SLICE).unwrap().endpoints.len(), 1);
    }
}

#[test]
fn a_service_that_names_workloads_has_no_others() {
    let mut lab = lab();
    for (name, is_backend) in [("cart-0", true), ("cart-1", false)] {
        let cart = service("cart", &[("app", "cart")], SHARED);
        lab.apply(&[with(&cart, "/spec/workloads", vec![name].into())]);
        publish(&mut lab);
        assert_eq!(slice(&lab.reader, SLICE).is_some(), is_backend, "{name}");
    }
}

#[test]
fn a_workload_takes_traffic_when_its_manifest_and_the_probe_agree() {
    let mut lab = lab();
    let cart = workload("cart-0", &[("app", "cart")]);
    for (fields, probe, ready, draining) in [
        (&[][..], true, true, false),
        (&[("ready", true)], true, true, false),
        (&[("ready", true)], false, false, false),
        (&[("ready", false)], true, false, false),
        (&[("ready", true), ("terminating", true)], true, false, true),
        (&[("terminating", true)], false, false, false),
        (
            &[("ready", false), ("terminating", true)],
            true,
            false,
            false,
        ),
    ] {
        let manifest = fields
            .iter()
            .fold(cart.clone(), |manifest, (field, value)| {
                with(&manifest, &format!("/spec/{field}"), (*value).into())
            });
        lab.apply(&[manifest]);
        lab.ready("n1", "10.1.0.4", probe);
        publish(&mut lab);
        let endpoint = &slice(&lab.reader, SLICE).unwrap().endpoints[0];
        let found = (
            endpoint.is_ready(),
            endpoint.is_terminating() && endpoint.is_serving(),
        );
        assert_eq!(found, (ready, draining), "{fields:?} {probe}");
        assert_eq!(
            record(&lab.reader).unwrap().backends.len(),
            usize::from(ready)
        );
    }
}

#[test]
fn an_address_on_the_node_that_a_workload_has_left_is_no_backend() {
    let mut lab = lab();
    lab.node("n2", "192.0.2.2");
    let cart = workload("cart-0", &[("app", "cart")]);
    for (node, expected) in [("n1", 1), ("n2", 0)] {
        lab.apply(&[with(&cart, "/spec/node", node.into())]);
        publish(&mut lab);
        let endpoints = slice(&lab.reader, SLICE).map_or(0, |slice| slice.endpoints.len());
        assert_eq!(endpoints, expected, "{node}");
    }
}

#[test]
fn the_backends_of_a_headless_service_are_published() {
    let mut lab = lab();
    let service = service("cart", &[("app", "cart")], SHARED);
    lab.apply(&[with(&service, "/spec/clusterIP", "None".into())]);
    lab.ready("n1", "10.1.0.4", true);
    publish(&mut lab);
    let endpoints = slice(&lab.reader, SLICE).unwrap().endpoints;
    assert_eq!(endpoints.len(), 1);
    assert_eq!(endpoints[0].hostname.as_deref(), Some("cart-0"));
    let record = record(&lab.reader).unwrap();
    assert!(record.frontends.is_empty());
    assert_eq!(record.hostnames["10.1.0.4"], "cart-0");
}

#[test]
fn an_export_travels_in_the_record_and_its_pods_have_their_names_of_kubernetes() {
    let export = clustermesh_api::manifest::EXPORT_ANNOTATION;
    let mut lab = lab();
    let service = service("cart", &[("app", "cart")], &[SHARED[0], (export, "{}")]);
    lab.apply(&[with(&service, "/spec/clusterIP", "None".into())]);
    lab.ready("n1", "10.1.0.4", true);
    for (hostname, expected) in [("a.cart", Some("a")), ("a.other", None), ("", None)] {
        let annotations = serde_json::json!({HOSTNAME_ANNOTATION: hostname});
        let pod = workload("cart-0", &[("app", "cart")]);
        lab.apply(&[with(&pod, "/metadata/annotations", annotations)]);
        publish(&mut lab);
        let found = slice(&lab.reader, SLICE).unwrap();
        assert_eq!(found.endpoints[0].hostname.as_deref(), expected);
        assert!(!found.annotations.contains_key(export));
    }
    assert_eq!(record(&lab.reader).unwrap().labels[export], "{}");
}

#[test]
fn nothing_is_written_twice() {
    let mut lab = lab();
    publish(&mut lab);
    assert_eq!(publish(&mut lab), (Vec::new(), Vec::new()));
}

#[test]
fn slices_hold_at_most_a_hundred_endpoints() {
    let mut lab = lab();
    for host in 5..=160 {
        lab.endpoint("n1", "cart-0", &format!("10.1.0.{host}"));
    }
    publish(&mut lab);
    assert_eq!(slice(&lab.reader, SLICE).unwrap().endpoints.len(), 100);
    assert_eq!(
        slice(
            &lab.reader,
            "cilium/state/endpointslices/v1/c1/shop/cart-ipv4-1"
        )
        .unwrap()
        .endpoints
        .len(),
        57
    );
}

#[test]
fn service_records_wait_for_their_interval_and_slices_do_not() {
    let mut lab = lab();
    let mut join = ServiceJoin::from_view(lab.settings.clone(), &lab.reader);
    join.take_slices();
    assert_eq!(join.take_services(10_000).len(), 1);
    lab.ready("n1", "10.1.0.4", true);
    let readiness = lab
        .reader
        .get(b"clustermesh.io/readiness/v1/n1/10.1.0.4")
        .unwrap();
    join.handle(&readiness.key, Some(&readiness.value));
    assert_eq!(join.take_slices().len(), 1);
    assert_eq!(join.take_services(10_999), []);
    assert_eq!(join.services_due_ms(), Some(11_000));
    assert_eq!(join.take_services(11_000).len(), 1);
    assert_eq!(join.services_due_ms(), None);
}

#[test]
fn failed_changes_are_made_again() {
    let mut lab = lab();
    let given = serde_json::json!([{"addresses": ["192.0.2.9"], "ports": [{"name": "http", "port": 6443}]}]);
    let outside = with(&service("outside-db", &[], &[]), "/spec/endpoints", given);
    lab.apply(&[outside, service("own", &[("app", "cart")], &[])]);
    let mut join = ServiceJoin::from_view(lab.settings.clone(), &lab.reader);
    let (slices, services) = (join.take_slices(), join.take_services(0));
    assert!(!slices.is_empty() && !services.is_empty());
    join.failed(&slices);
    join.failed(&services);
    assert_eq!(join.take_slices(), slices);
    assert_eq!(join.take_services(0), services);
}

#[test]
fn a_replica_that_leads_again_knows_what_others_have_published() {
    const MORE: &str = "cilium/state/endpointslices/v1/c1/shop/cart-ipv4-1";
    let mut lab = lab();
    publish(&mut lab);
    let mut join = ServiceJoin::from_view(lab.settings.clone(), &lab.reader);
    assert_eq!(join.take_slices(), []);
    let held = lab.reader.get(SLICE.as_bytes()).unwrap().value;
    lab.reader.put(MORE, held);
    lab.reader.put(RECORD, "{}");
    join.adopt_published(&lab.reader);
    let obsolete = Change {
        key: MORE.into(),
        value: None,
    };
    assert_eq!(join.take_slices(), [obsolete]);
    assert_eq!(join.take_services(0).len(), 1);
}

#[test]
fn slices_of_nobody_are_deleted() {
    let mut lab = Lab::new();
    lab.reader.put(SLICE, "garbage");
    lab.reader
        .put("cilium/state/services/v1/c1/shop/gone", "{}");
    let (slices, services) = publish(&mut lab);
    assert_eq!(
        slices,
        [Change {
            key: SLICE.into(),
            value: None
        }]
    );
    assert_eq!(services[0].value, None);
}

/// One random change of the store.
#[derive(Clone, Debug)]
enum Step {
    Workload(u8, u8, u8),
    Service(u8, u8, Option<u8>, bool),
    Address(u8, u8, u8),
    Readiness(u8, u8, Option<bool>),
    Zone(u8, Option<u8>),
    Delete(u8, u8),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        (0_u8..4, 0_u8..3, 0_u8..3).prop_map(|(w, a, b)| Step::Workload(w, a, b)),
        (0_u8..3, 0_u8..3, prop::option::of(0_u8..3), any::<bool>())
            .prop_map(|(s, a, b, g)| Step::Service(s, a, b, g)),
        (4_u8..9, 0_u8..4, 0_u8..2).prop_map(|(i, w, n)| Step::Address(i, w, n)),
        (4_u8..9, 0_u8..2, prop::option::of(any::<bool>()))
            .prop_map(|(i, n, r)| Step::Readiness(i, n, r)),
        (0_u8..2, prop::option::of(0_u8..2)).prop_map(|(n, z)| Step::Zone(n, z)),
        (0_u8..3, 0_u8..9).prop_map(|(k, i)| Step::Delete(k, i)),
    ]
}

fn change(step: &Step) -> (String, Option<Vec<u8>>) {
    let json = |value: serde_json::Value| Some(value.to_string().into_bytes());
    match *step {
        Step::Workload(w, a, b) => (
            format!("clustermesh.io/workloads/v1/shop/w{w}"),
            json(
                serde_json::json!({"apiVersion": "clustermesh.io/v1", "kind": "Workload",
                "metadata": {"name": format!("w{w}"), "namespace": "shop", "labels": {"a": a.to_string(), "b": b.to_string()}},
                "spec": {}, "status": {"identity": 65537}}),
            ),
        ),
        Step::Service(s, a, b, global) => {
            let mut selector = BTreeMap::from([("a", a.to_string())]);
            selector.extend(b.map(|b| ("b", b.to_string())));
            (
                format!("clustermesh.io/services/v1/shop/s{s}"),
                json(
                    serde_json::json!({"apiVersion": "clustermesh.io/v1", "kind": "Service",
                    "metadata": {"name": format!("s{s}"), "namespace": "shop",
                        "annotations": {"service.cilium.io/global": global.to_string()}},
                    "spec": {"selector": selector, "ports": [{"port": 80}]},
                    "status": {"clusterIPs": ["10.96.1.1"]}}),
                ),
            )
        }
        Step::Address(i, w, n) => (
            format!("cilium/state/ip/v1/default/10.1.0.{i}"),
            json(
                serde_json::json!({"IP": format!("10.1.0.{i}"), "ID": 65537, "K8sNamespace": "shop",
                "K8sPodName": format!("w{w}"), "clustermesh.io": {"node": format!("n{n}")}}),
            ),
        ),
        Step::Readiness(i, n, ready) => (
            format!("clustermesh.io/readiness/v1/n{n}/10.1.0.{i}"),
            ready.and_then(|ready| {
                json(
                    serde_json::json!({"ports": [{"port": 80, "protocol": "TCP", "ready": ready}]}),
                )
            }),
        ),
        Step::Zone(n, zone) => (
            format!("cilium/state/nodes/v1/c1/n{n}"),
            zone.and_then(|zone| {
                json(
                    serde_json::json!({"Name": format!("n{n}"), "Cluster": "c1", "ClusterID": 1,
                    "Labels": {"topology.kubernetes.io/zone": zone.to_string()}}),
                )
            }),
        ),
        Step::Delete(0, i) => (format!("clustermesh.io/workloads/v1/shop/w{i}"), None),
        Step::Delete(1, i) => (format!("clustermesh.io/services/v1/shop/s{i}"), None),
        Step::Delete(_, i) => (format!("cilium/state/ip/v1/default/10.1.0.{i}"), None),
    }
}

fn outputs(reader: &MapReader) -> BTreeMap<Bytes, Bytes> {
    [
        "cilium/state/endpointslices/",
        "cilium/state/services/",
        "clustermesh.io/endpointslices/",
    ]
    .iter()
    .flat_map(|prefix| reader.list(prefix.as_bytes()))
    .map(|kv| (kv.key, kv.value))
    .collect()
}

proptest! {
    #[test]
    fn the_incremental_result_equals_the_join_from_scratch(
        steps in prop::collection::vec((step(), any::<bool>()), 1..60),
    ) {
        let settings = crate::settings::example();
        let mut inputs = MapReader::new();
        let mut published = MapReader::new();
        let mut join = ServiceJoin::new(settings.clone());
        let mut now = 0;
        for (step, take) in steps {
            let (key, value) = change(&step);
            match &value {
                Some(value) => inputs.put(key.clone(), value.clone()),
                None => inputs.delete(key.as_bytes()),
            }
            join.handle(key.as_bytes(), value.as_deref());
            if take {
                now += 400;
                let changes = join.take_slices().into_iter().chain(join.take_services(now));
                published.apply(changes.map(|change| (change.key, change.value)));
            }
        }
        let changes = join.take_slices().into_iter().chain(join.take_services(now + SERVICE_RECORD_INTERVAL_MS));
        published.apply(changes.map(|change| (change.key, change.value)));

        let mut scratch = ServiceJoin::from_view(settings, &inputs);
        let mut expected = MapReader::new();
        let changes = scratch.take_slices().into_iter().chain(scratch.take_services(0));
        expected.apply(changes.map(|change| (change.key, change.value)));
        prop_assert_eq!(outputs(&published), outputs(&expected));
        prop_assert!(!join.slices_due() && join.services_due_ms().is_none());
    }
}

#[test]
fn only_connectors_back_services_of_other_namespaces() {
    let label = [(CONNECTOR_LABEL, "true")];
    let machine = workload("c-0", &[label[0], ("app", "cart")]);
    let pod = with(&machine, "/metadata/owner", "kubernetes".into());
    let key = "cilium/state/services/v1/c1/bank/cart";
    for (backend, selector, expected) in [
        (&machine, label, 1),
        (&machine, [("app", "cart")], 0),
        (&pod, label, 0),
    ] {
        let mut lab = Lab::new();
        let cart = service("cart", &selector, SHARED);
        lab.apply(&[
            backend.clone(),
            with(&cart, "/metadata/namespace", "bank".into()),
        ]);
        lab.node("n1", "192.0.2.1");
        lab.endpoint("n1", "c-0", "10.1.0.4");
        let mut join = ServiceJoin::from_view(lab.settings.clone(), &lab.reader);
        // The listing has the Service first. Then it is made anew, after the Workload.
        for now_ms in [0, SERVICE_RECORD_INTERVAL_MS] {
            let changes = join.take_services(now_ms).into_iter();
            lab.reader.apply(changes.map(|of| (of.key, of.value)));
            let record = lab.reader.get(key.as_bytes()).unwrap();
            let record = ClusterService::decode(&record.value).unwrap();
            assert_eq!(record.backends.len(), expected, "{selector:?}");
            let stored = format!("{STORED_SERVICES_PREFIX}bank/cart");
            let stored = lab.reader.get(stored.as_bytes()).unwrap();
            join.handle(&stored.key, None);
            join.handle(&stored.key, Some(&stored.value));
        }
    }
}

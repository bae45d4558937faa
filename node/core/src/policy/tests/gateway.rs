//! Policies that select gateways, from the manifest to the proxy's verdict.

use std::net::{Ipv4Addr, SocketAddr};

use clustermesh_api::manifest::{GATEWAY_NAME_LABEL, Protocol};
use clustermesh_proxy_core::route::GatewayPolicy;
use serde_json::{Value, from_value, json};

use super::published::{OP, WEB, records};
use super::*;
use crate::nat64::{Prefix, Translation};

const CLUSTERWIDE: &str = "CiliumClusterwideNetworkPolicy";
const HTTP: (u16, Protocol) = (24_000, Protocol::Tcp);
const HTTPS: (u16, Protocol) = (24_001, Protocol::Tcp);

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn backends() -> [SocketAddr; 3] {
    ["10.1.0.1:8080", "10.1.0.1:9090", "10.1.0.2:8080"].map(|of| of.parse().unwrap())
}

/// The first backend in the NAT64 prefix, and an alias that stands for nothing.
fn translated() -> [SocketAddr; 2] {
    ["[64:ff9b:1::10.1.0.1]:8080", "255.0.0.1:8080"].map(|of| of.parse().unwrap())
}

fn of_all_gateways(mut spec: Value) -> PolicyRecords {
    spec["endpointSelector"] =
        json!({"matchExpressions": [{"key": "reserved:ingress", "operator": "Exists"}]});
    records(CLUSTERWIDE, &spec)
}

/// The result for the gateway `edge` of a namespace.
fn evaluated(records: &PolicyRecords, namespace: &str) -> Option<GatewayPolicy> {
    let metadata = json!({"namespace": namespace, "name": "edge", "labels": {"tier": "public"}});
    let spec = json!({"nodes": [], "listeners": [
        {"name": "http", "protocol": "HTTP", "port": 80, "hostPort": HTTP.0},
        {"name": "https", "protocol": "HTTPS", "port": 443, "hostPort": HTTPS.0}]});
    let (metadata, spec) = (from_value(metadata).unwrap(), from_value(spec).unwrap());
    let rules = records.for_gateway("east", &metadata, &spec)?;
    let pods = [(ip("10.1.0.1"), WEB), (ip("10.1.0.2"), OP)];
    let identities = Identities::new(records.owners(&SharedMap::new(), pods.into_iter()));
    let backends = backends().into_iter().chain(translated());
    let translation = Translation::new(Prefix::default());
    Some(rules.evaluate(
        &identities,
        Some(&translation),
        backends.map(|of| (of, Protocol::Tcp)),
    ))
}

#[test]
fn only_a_selector_that_asks_for_a_gateway_selects_one() {
    for (labels, expected) in [
        (json!({}), false),
        (json!({"tier": "public"}), false),
        (json!({GATEWAY_NAME_LABEL: "other"}), false),
        (json!({GATEWAY_NAME_LABEL: "edge"}), true),
        (json!({GATEWAY_NAME_LABEL: "edge", "tier": "inner"}), false),
    ] {
        let selector = json!({"matchLabels": labels});
        let cilium = json!({"endpointSelector": selector, "ingress": [{}]});
        for (kind, spec) in [
            ("NetworkPolicy", json!({"podSelector": selector})),
            ("CiliumNetworkPolicy", cilium.clone()),
            (CLUSTERWIDE, cilium),
        ] {
            let records = records(kind, &spec);
            let found = ["shop", "bank"].map(|of| evaluated(&records, of).is_some());
            assert_eq!(
                found,
                [expected, expected && kind == CLUSTERWIDE],
                "{kind} {spec}"
            );
        }
    }
}

#[test]
fn clients_are_admitted_by_range_identity_and_the_port_of_the_listener() {
    let clients = [
        "192.0.2.1",
        "192.0.2.200",
        "2001:db8::1",
        "10.1.0.1",
        "10.1.0.2",
        "127.0.0.1",
    ];
    let office = json!({"cidr": "192.0.2.0/24", "except": ["192.0.2.128/25"]});
    for (rule, expected) in [
        (json!({"fromCIDRSet": [office]}), "192.0.2.1"),
        (json!({"fromCIDR": ["::/0", "10.0.0.0/8"]}), "2001:db8::1"),
        (
            json!({"fromEntities": ["world"]}),
            "192.0.2.1 192.0.2.200 2001:db8::1",
        ),
        (
            json!({"fromEntities": ["cluster"]}),
            "10.1.0.1 10.1.0.2 127.0.0.1",
        ),
        (
            json!({"fromEndpoints": [{"matchLabels": {"app": "op"}}]}),
            "10.1.0.2",
        ),
    ] {
        let mut rule = rule;
        rule["toPorts"] = json!([{"ports": [{"port": "443", "protocol": "TCP"}]}]);
        let policy = evaluated(&of_all_gateways(json!({"ingress": [rule]})), "shop").unwrap();
        let admitted = |port| {
            let admitted = clients.into_iter().filter(|of| policy.admits(port, ip(of)));
            Vec::from_iter(admitted).join(" ")
        };
        assert_eq!([admitted(HTTP), admitted(HTTPS)], ["", expected], "{rule}");
        assert_eq!(policy.backends, None);
    }
}

#[test]
fn backends_are_allowed_by_their_labels_and_ports() {
    let rule = json!({"toEndpoints": [{"matchLabels": {"app": "web"}}], "toPorts": [{"ports": [{"port": "8080"}]}]});
    let policy = evaluated(&of_all_gateways(json!({"egress": [rule]})), "bank").unwrap();
    let allowed = backends().map(|of| policy.allows(of, Protocol::Tcp));
    assert_eq!((allowed, policy.clients), ([true, false, false], None));
}

#[test]
fn a_translated_backend_has_the_identity_of_its_real_address() {
    let web = json!([{"toEndpoints": [{"matchLabels": {"app": "web"}}]}]);
    for (spec, expected) in [
        (json!({"egress": web}), true),
        (json!({"egress": [{"toEntities": ["world"]}]}), false),
        (
            json!({"egress": [{"toEntities": ["all"]}], "egressDeny": web}),
            false,
        ),
    ] {
        let policy = evaluated(&of_all_gateways(spec.clone()), "bank").unwrap();
        let allowed = translated().map(|of| policy.allows(of, Protocol::Tcp));
        assert_eq!(allowed, [expected, false], "{spec}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_client_needs_an_allowed_range_and_no_denied_one(
        ranges in prop::array::uniform2(prop::collection::vec((any::<u8>(), 24..=32_u8), 1..4)),
    ) {
        let address = |last| IpAddr::from(Ipv4Addr::new(192, 0, 2, last));
        let [allowed, denied] = ranges.map(|all| {
            Vec::from_iter(all.into_iter().map(|(last, bits)| {
                let range = ipnetwork::IpNetwork::new(address(last), bits).unwrap();
                ipnetwork::IpNetwork::new(range.network(), bits).unwrap()
            }))
        });
        let rules = |all: &[ipnetwork::IpNetwork]| {
            json!([{"fromCIDR": Vec::from_iter(all.iter().map(ToString::to_string))}])
        };
        let spec = json!({"ingress": rules(&allowed), "ingressDeny": rules(&denied)});
        let policy = evaluated(&of_all_gateways(spec), "shop").unwrap();
        for client in (0..=u8::MAX).map(address) {
            let [is_allowed, is_denied] =
                [&allowed, &denied].map(|all| all.iter().any(|of| of.contains(client)));
            prop_assert_eq!(policy.admits(HTTP, client), is_allowed && !is_denied, "{}", client);
        }
    }
}

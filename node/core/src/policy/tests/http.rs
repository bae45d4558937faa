//! The connections that HTTP rules redirect, beside plain rules, denials and tiers.

use clustermesh_api::manifest::CiliumRule;
use clustermesh_ebpf_abi::DIRECTION_PROXIED;
use serde_json::{Value, json};

use super::*;

pub(super) const API: u32 = 300;
pub(super) const WEB: u32 = 301;
pub(super) const ADMIN: u32 = 302;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Path {
    Dropped,
    Direct,
    Proxied,
}

pub(super) fn from(app: &str) -> Value {
    json!([{"matchLabels": {"app": app}}])
}

pub(super) fn with_http(port: &str) -> Value {
    json!([{"ports": [{"port": port}], "rules": {"http": [{"method": "GET"}]}}])
}

pub(super) fn records_with(mut rule: Value) -> PolicyRecords {
    rule["endpointSelector"] = json!({"matchLabels": {"app": "api"}});
    let rule: CiliumRule = serde_json::from_value(rule).unwrap();
    let (key, value) = port_name_label("http", PolicyProtocol::Tcp, 80);
    PolicyRecords {
        cilium: [(name("shop/api"), CiliumRules::from([rule]))].into(),
        subjects: [
            (API, subject("shop", &[("app", "api"), (&key, &value)])),
            (WEB, subject("shop", &[("app", "web")])),
            (ADMIN, subject("shop", &[("app", "admin")])),
        ]
        .into(),
        ..PolicyRecords::default()
    }
}

/// The paths of `web`, `admin` and the world to TCP port 80.
fn paths(records: &PolicyRecords) -> [Path; 3] {
    let tables = records.compile(&[API].into(), ROOM, &HashMap::new()).tables;
    let mut plain = tables.clone();
    plain
        .entries
        .retain(|key, _| key.direction & DIRECTION_PROXIED == 0);
    [WEB, ADMIN, IDENTITY_WORLD].map(|other| {
        let attempt = Attempt {
            direction: PolicyType::Ingress,
            own: API,
            other,
            protocol: 6,
            port: 80,
        };
        let passes = tables.passes(&attempt, ELSEWHERE);
        assert_eq!(
            records.judge(&attempt, ELSEWHERE, true).unwrap().allows(80),
            passes
        );
        match (plain.passes(&attempt, ELSEWHERE), passes) {
            (true, _) => Path::Direct,
            (false, true) => Path::Proxied,
            (false, false) => Path::Dropped,
        }
    })
}

#[test]
fn plain_rules_lift_http_rules_and_denials_beat_both() {
    use Path::{Direct, Dropped, Proxied};
    let everybody = json!({"toPorts": with_http("80")});
    for (rule, expected) in [
        (
            json!({"ingress": [{"fromEndpoints": from("web"), "toPorts": with_http("http")}]}),
            [Proxied, Dropped, Dropped],
        ),
        (
            json!({"ingress": [{"fromCIDR": ["198.51.100.0/24"], "toPorts": with_http("80")}]}),
            [Dropped, Dropped, Proxied],
        ),
        (
            json!({"ingress": [{"toPorts": with_http("81")}]}),
            [Dropped; 3],
        ),
        (
            json!({"ingress": [everybody, {"fromEndpoints": from("admin")}]}),
            [Proxied, Direct, Proxied],
        ),
        (
            json!({"ingress": [everybody], "ingressDeny": [{"fromEndpoints": from("web")}]}),
            [Dropped, Proxied, Proxied],
        ),
        (
            json!({"ingress": [{"toPorts": with_http("80"), "authentication": {"mode": "test-always-fail"}}]}),
            [Dropped; 3],
        ),
    ] {
        assert_eq!(paths(&records_with(rule.clone())), expected, "{rule}");
    }
}

#[test]
fn the_admin_tier_decides_before_http_rules() {
    let mut records = records_with(json!({"ingress": [{"toPorts": with_http("80")}]}));
    let rule = |action: &str, app: &str| json!({"action": action, "from": [{"pods": {"podSelector": from(app)[0]}}]});
    let guard = json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}},
        "ingress": [rule("Deny", "web"), rule("Accept", "admin")]});
    let guard = Arc::new(serde_json::from_value(guard).unwrap());
    records.tiers.insert(name("/guard"), guard);
    assert_eq!(
        paths(&records),
        [Path::Dropped, Path::Direct, Path::Proxied]
    );
}

#[test]
fn the_proxy_gets_identities_and_numbers_of_ports() {
    let records = records_with(
        json!({"ingress": [{"fromEndpoints": from("web"), "toPorts": with_http("http")}]}),
    );
    let grants = records
        .compile(&[API, WEB].into(), ROOM, &HashMap::new())
        .grants;
    let [grant] = &grants[&API][..] else {
        panic!("{grants:?}")
    };
    assert_eq!(
        (grants.len(), &grant.ports, &grant.peers),
        (1, &[80].into(), &[WEB].into())
    );
    assert_eq!(grant.requests[0].method, "GET");
}

#[test]
fn egress_rules_name_the_receivers_ports_and_denials_beat_them() {
    let mut records = records_with(json!({
        "egress": [{"toEndpoints": [{}], "toPorts": with_http("http")},
            {"toCIDR": ["198.51.100.0/24"], "toPorts": [{"ports": [{"port": "81"}], "serverNames": ["a.org"]}]}],
        "egressDeny": [{"toEndpoints": from("admin")}]}));
    let (key, value) = port_name_label("http", PolicyProtocol::Tcp, 81);
    for (identity, app) in [(WEB, "web"), (ADMIN, "admin")] {
        let labels = subject("shop", &[("app", app), (&key, &value)]);
        records.subjects.insert(identity, labels);
    }
    let compiled = records.compile(&[API].into(), ROOM, &HashMap::new());
    let mut plain = compiled.tables.clone();
    plain
        .entries
        .retain(|key, _| key.direction & DIRECTION_PROXIED == 0);
    for (other, port, passes) in [
        (WEB, 81, true),
        (WEB, 80, false),
        (ADMIN, 81, false),
        (IDENTITY_WORLD, 81, true),
    ] {
        let attempt = Attempt {
            direction: PolicyType::Egress,
            own: API,
            other,
            protocol: 6,
            port,
        };
        assert_eq!(
            compiled.tables.passes(&attempt, ELSEWHERE),
            passes,
            "{other} {port}"
        );
        assert!(!plain.passes(&attempt, ELSEWHERE), "{other} {port}");
    }
    let grants = &compiled.grants[&API];
    let for_web = grants
        .iter()
        .find(|grant| grant.peers.contains(&WEB))
        .unwrap();
    assert_eq!((for_web.is_egress, &for_web.ports), (true, &[81].into()));
}

#[test]
fn visibility_changes_no_verdict_and_needs_a_listening_proxy() {
    use clustermesh_ebpf_abi::{DIRECTION_OBSERVED, POLICED_EGRESS, POLICED_INGRESS};
    let mut records = records_with(json!({"ingress": [{"fromEndpoints": from("web")}]}));
    for (identity, app) in [(API, "api"), (WEB, "web")] {
        let labels = [("app", app), ("clustermesh.io/l7-visibility", "dns,80,81")];
        records.subjects.insert(identity, subject("shop", &labels));
    }
    let compile = |records: &PolicyRecords| records.compile(&[WEB].into(), ROOM, &HashMap::new());
    assert_eq!(compile(&records), Compiled::default());
    records.has_proxy = true;
    records.observed_ports = [80].into();
    assert_eq!(
        paths(&records),
        [Path::Direct, Path::Dropped, Path::Dropped]
    );
    let compiled = compile(&records);
    assert_eq!(compiled.observed_ports, [80, 81].into());
    assert_eq!(
        compiled.tables.policed[&WEB].flags & (POLICED_INGRESS | POLICED_EGRESS),
        0
    );
    let entries = compiled.tables.entries.keys();
    let observed = entries.filter(|key| key.direction & DIRECTION_OBSERVED != 0);
    let ports: Vec<_> = observed.map(|key| key.port_be).collect();
    assert_eq!(ports, [[0, 80]; 2]);
    assert!(compiled.dns.contains_key(&WEB));

    // Answers that the resolver sees would open their addresses.
    let names = json!({"egress": [{"toFQDNs": [{"matchName": "a.example"}]}]});
    records.cilium = records_with(names).cilium;
    let compiled = records.compile(&[API].into(), ROOM, &HashMap::new());
    assert!(compiled.dns.is_empty());
}

//! Requests to gateways.

use clustermesh_api::manifest::ManifestKind;
use serde_json::{Value, json};

use super::*;

fn record(kind: ManifestKind, own: &str, spec: Value) -> Change {
    let object = json!({"apiVersion": "clustermesh.io/v1", "kind": kind.descriptor().kinds[0].name,
        "metadata": {"namespace": "shop", "name": own}, "spec": spec});
    let record = kind.decode(object.to_string().as_bytes()).unwrap();
    Change::Routing {
        kind,
        name: name(own),
        record: Some(Arc::new(record)),
    }
}

fn explained(method: &str, url: &str, headers: &[(&str, &str)]) -> Result<UrlExplanation, Fault> {
    let gateway = |own, host: &str| {
        let listeners = json!([{"name": "http", "protocol": "HTTP", "port": 80, "hostPort": 24_000, "hostname": host},
            {"name": "https", "protocol": "HTTPS", "port": 443, "hostname": host}]);
        let spec = json!({"nodes": ["e1"], "listeners": listeners});
        record(ManifestKind::ProxyGateway, own, spec)
    };
    let backends = json!([{"port": 1}, {"service": {"name": "db"}, "port": 5432, "weight": 3}]);
    let rules = json!([
        {"hostnames": ["shop.example"], "matches": [{"path": {"exact": "/old"}}], "httpsOnly": true},
        {"name": "cart", "hostnames": ["shop.example"], "rewrite": {"path": {"prefix": "/v2"}}, "backends": backends,
            "matches": [{"path": {"prefix": "/cart"}, "method": "POST", "headers": {"x-canary": "1"}}]},
        {"hostnames": ["blog.example"], "backends": [{"service": {"name": "gone"}, "port": 80}]},
    ]);
    let route = json!({"parents": [{"gateway": {"name": "edge"}}], "rules": rules});
    let world = east(vec![
        gateway("edge", "*.example"),
        gateway("empty", "shop.example"),
        record(ManifestKind::ProxyRoute, "site", route),
    ]);
    let owned = |(name, value): &(&str, &str)| (name.to_string(), value.to_string());
    let question = UrlQuestion {
        url: url.to_owned(),
        method: method.to_owned(),
        headers: headers.iter().map(owned).collect(),
    };
    explain_url(&world, &question)
}

#[test]
fn a_url_leads_to_its_listener_rule_and_backends() {
    let found = explained(
        "POST",
        "http://Shop.example/a/../cart/7?x#y",
        &[("X-Canary", "1")],
    );
    let found = json!(found.unwrap());
    assert_eq!(found["notes"], json!([]), "{found}");
    let [answer] = &found["gateways"].as_array().unwrap()[..] else {
        panic!("{found}");
    };
    let names = ["gateway", "listener", "route", "rule", "text"].map(|field| &answer[field]);
    let forwarded = "POST /v2/7?x with Host Shop.example";
    assert_eq!(names, ["shop/edge", "http", "shop/site", "cart", forwarded]);
    let shares = &answer["backends"];
    assert_eq!([0, 1].map(|at| &shares[at]["sharePercent"]), [25, 75]);
    let pods = [0, 1].map(|at| &shares[1]["service"]["backends"][at]["side"]["name"]);
    assert_eq!(pods, ["shop/db-1", "shop/db-2"], "{found}");
}

#[test]
fn a_request_that_reaches_no_backend_is_told_why() {
    for (url, part) in [
        (
            "http://shop.example/old",
            "redirect to https://shop.example/old",
        ),
        ("http://shop.example/cart", r#""method":"POST""#),
        (
            "http://blog.example",
            "shop/gone port 80: it does not exist",
        ),
        ("https://blog.example/", "no certificate for blog.example"),
        ("http://other.example/", r#""otherRules":[]"#),
        ("http://shop.org/", "no listener is for http://shop.org:80"),
        ("http://shop.example:81/", "listens for http://*.example:80"),
    ] {
        let found = json!(explained("GET", url, &[]).unwrap()).to_string();
        assert!(found.contains(part), "{url}: {found}");
    }
    let found = explained("GET", "http://shop.example/cart", &[]).unwrap();
    let rules = found.gateways[0].other_rules.iter().map(|of| &of.rule);
    assert_eq!(Vec::from_iter(rules), ["0", "cart"]);
    for (method, url) in [
        ("GET", "ftp://shop.example/"),
        ("GET", "http://shop.example/a%00b"),
        ("G T", "http://shop.example/"),
    ] {
        assert!(matches!(
            explained(method, url, &[]),
            Err(Fault::Request(_))
        ));
    }
}

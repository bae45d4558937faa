//! Settings of classes, client certificates, passthrough, snippets and ExternalNames.

use std::sync::Arc;

use clustermesh_api::manifest::Protocol;
use clustermesh_proxy_core::route::{Handshake, VerifiedClient};

use super::access::opaque;
use super::*;

pub fn config(data: Value) -> Value {
    json!({"kind": "ConfigMap", "metadata": {"namespace": "mesh", "name": "clustermesh-gateway"}, "data": data})
}

fn site(annotations: &str) -> Value {
    ingress("site", annotations, &["a.example Prefix / web"])
}

#[test]
fn the_values_of_the_chart_reach_the_gateway_its_service_and_its_ingresses() {
    let values = "gateway: {enabled: true, externalTrafficPolicy: Local, config: {use-forwarded-headers: true, proxy-real-ip-cidr: 192.0.2.0/24,
        hsts-max-age: 60, ssl-protocols: TLSv1.3, default-ssl-certificate: blog/tls, proxy-body-size: 1k, enable-brotli: true}}";
    let chart = clustermesh_kubernetes_admin::chart::render(
        "mesh",
        values,
        &["gateway.config.disable-access-log=false".to_owned()],
    )
    .unwrap();
    let map = chart
        .split("---\n")
        .find(|of| of.contains("external-traffic-policy"))
        .unwrap();
    let mut edge = Edge::new([serde_saphyr::from_str(map).unwrap(), with_tls(site(""), "")]);
    edge.expect_events(&["clustermesh Ignored: these settings have no effect: enable-brotli"; 2]);
    assert_eq!(
        edge.ask("http://a.example/", &[("x-forwarded-proto", "https")], 0),
        "web / guarded"
    );
    assert_eq!(
        edge.router.certificates(443, "a.example"),
        ["certificate/blog/ingress.tls"]
    );
    let found = specs(&edge.plan, KIND_PROXY_GATEWAY)[0]["settings"].take();
    assert_eq!(
        json!([found["hsts"], found["tlsVersion"], found["accessLog"]]),
        json!(["max-age=60; includeSubDomains", "TLSv1.3", true])
    );
    edge.cluster.1 = Exposure::NodePort;
    edge.cluster.settle();
    assert_eq!(
        edge.cluster.find("Service", "ingress-")["spec"]["externalTrafficPolicy"],
        "Local"
    );
}

#[test]
fn access_control_in_the_settings_is_enforced_or_closes_the_class() {
    for (key, value, annotations, expected) in [
        ("whitelist-source-range", "10.0.0.0/8", "", "web / guarded"),
        ("whitelist-source-range", "office", "", "403"),
        ("global-auth-url", "https://sso.example", "", "403"),
        ("allow-snippet-annotations", "true", "", "web /"),
        ("use-forwarded-headers", "true", "", "web /"),
        (
            "use-forwarded-headers",
            "true",
            "whitelist-source-range: 10.0.0.0/8",
            "403",
        ),
    ] {
        Edge::new([config(json!({key: value})), site(annotations)])
            .expect(&[("a.example/", expected)]);
    }
}

#[test]
fn each_ingress_of_a_host_needs_the_handshake_of_that_host() {
    let ca = |name: &str| {
        opaque(
            name,
            "ca.crt",
            &rcgen::generate_simple_self_signed([name.to_owned()])
                .unwrap()
                .cert
                .pem(),
        )
    };
    let edge = Edge::new([
        ca("staff"),
        ca("others"),
        ingress("auth/sso", "", &["a.example Prefix /sso sso"]),
        site("auth-tls-secret: shop/staff\nauth-tls-match-cn: CN=(ann|bob)"),
        ingress(
            "other",
            "auth-tls-secret: others",
            &["b.example Prefix / api"],
        ),
        ingress("raw", "ssl-passthrough: true", &["c.example Prefix / next"]),
    ]);
    edge.expect_events(&[]);
    for (server_name, subject, expected) in [
        ("a", Some("CN=ann"), 200),
        ("a", Some("CN=eve"), 403),
        ("a", None, 400),
        ("b", Some("CN=ann"), 421),
        ("d", None, 421),
    ] {
        let name = format!("{server_name}.example");
        let mut request = Request::get("/sso")
            .header("host", "a.example")
            .body(())
            .unwrap();
        if let Some(validation) = edge
            .router
            .termination(443, &name)
            .unwrap()
            .client_validation
        {
            let client = subject.map(|of| VerifiedClient {
                subject: of.to_owned(),
                issuer: String::new(),
                base64: String::new(),
            });
            request.extensions_mut().insert(Arc::new(Handshake {
                validation,
                chain_length: client.iter().len(),
                client,
            }));
        }
        let arrival = Arrival {
            port: 443,
            client: [192, 0, 2, 9].into(),
            server_name: Some(name),
        };
        let status = match edge.router.decide(&arrival, &mut request, 0, 0) {
            Decision::Answer(answer) => answer.status().as_u16(),
            Decision::Forward { .. } => 200,
        };
        assert_eq!(status, expected, "{server_name} {subject:?}");
    }
    edge.expect(&[("a.example/sso", "400"), ("https://c.example/", "421")]);
    assert_eq!(
        edge.router
            .stream((443, Protocol::Tcp), "c.example", 0)
            .unwrap()
            .backends,
        "backends/shop/next:80"
    );
    // Earlier releases read only this field.
    assert!(
        ["sso", "site", "raw"]
            .iter()
            .all(|name| edge.rule(name)["status"] == 503)
    );
}

#[test]
fn a_snippet_is_served_only_if_it_does_nothing_but_set_headers() {
    let snippet = r#"configuration-snippet: more_set_headers "X-A: 'a'; \"b\"" 'X-B: $host'; proxy_set_header X-C $scheme; # deny all;"#;
    let edge = Edge::new([
        site(snippet),
        ingress(
            "host",
            "server-snippet: add_header X-D d always;",
            &["a.example Prefix /x api"],
        ),
    ]);
    edge.expect_events(&[]);
    let (Decision::Forward { plan, .. }, request) =
        edge.decide("http://a.example/", &[("x-c", "forged")], 0)
    else {
        panic!("refused")
    };
    let mut headers = request.headers().clone();
    plan.change_response(&mut headers, None);
    assert_eq!(
        ["x-a", "x-b", "x-c", "x-d"].map(|name| headers[name].to_str().unwrap()),
        ["'a'; \"b\"", "a.example", "http", "d"]
    );
    for text in [
        "add_header a b; deny all;",
        "add_header a b#; deny all;",
        "if ($a) { add_header a b; }",
        "add_header a b",
        "more_set_headers -s 404 'a: b';",
        "proxy_set_header a $cookie_b;",
        "proxy_set_header Content-Length 0;",
        "proxy_set_header Authorization a;\nauth-url: http://api.shop.svc/",
    ] {
        Edge::new([site(&format!("configuration-snippet: {text}"))])
            .expect(&[("a.example/", "403")]);
    }
}

/// The translation alone is tested: nothing is looked up, and nothing connects.
#[test]
fn an_external_name_leads_only_where_an_operator_or_the_owner_allows_it() {
    for (name, ranges, expected) in [
        ("files.example.", "198.51.100.0/24", "[\"198.51.100.4:80\"]"),
        ("files.example", "", "external-name-ranges"),
        ("files.example", "203.0.113.0/24", "external-name-ranges"),
        ("127.0.0.1", "0.0.0.0/0", "external-name-ranges"),
        ("unknown.example", "0.0.0.0/0", "has no address"),
        ("api.shop.svc.cluster.local", "", "10.96.0.6"),
        (
            "sso.auth.svc.cluster.local",
            "0.0.0.0/0",
            "external-name-from: shop",
        ),
        ("far.shop.svc", "", "another ExternalName"),
    ] {
        let service = json!({"kind": "Service", "metadata": {"namespace": "shop", "name": "far"}, "spec": {"type": "ExternalName", "externalName": name}});
        let edge = Edge::new([
            service,
            config(json!({"external-name-ranges": ranges})),
            ingress("site", "", &["- Prefix / far"]),
        ]);
        let mut state = edge.cluster.state();
        state.resolved.set(
            (String::new(), "files.example".to_owned()),
            Some(vec![[10, 0, 0, 1].into(), [198, 51, 100, 4].into()]),
        );
        let plan = state.plan(String::new()).unwrap();
        let found = format!("{} {}", specs(&plan, KIND_PROXY_ROUTE)[0], notes(&plan));
        assert!(found.contains(expected), "{name}: {found}");
    }
}

#[test]
fn annotations_give_a_route_source_ranges_and_limits_or_close_it() {
    for (name, value, field, expected) in [
        (
            "allowlist-source-range",
            "10.0.0.0/8",
            "/access/allow/0",
            json!("10.0.0.0/8"),
        ),
        (
            "limit-rps",
            "7",
            "/access/limits/rates/0/requests",
            json!(7),
        ),
        (
            "allowlist-source-ranges",
            "10.0.0.0/8",
            "/status",
            json!(403),
        ),
    ] {
        let (mut cluster, key) = (Cluster::new(EDGE), format!("clustermesh.io/{name}"));
        cluster.0.push(json!({"kind": "HTTPRoute", "metadata": {"namespace": "shop", "name": "a", "annotations": {key: value}},
            "spec": {"parentRefs": [{"name": "edge"}], "rules": [{}]}}));
        assert_eq!(
            specs(&cluster.settle(), KIND_PROXY_ROUTE)[0]["rules"][0].pointer(field),
            Some(&expected)
        );
    }
}

#[test]
fn a_snippet_that_only_tunes_nginx_closes_no_host() {
    let tuned = |snippet: &str| {
        Edge::new([
            ingress("a", snippet, &["a.example Prefix / web"]),
            ingress("b", "", &["a.example Prefix /api api"]),
        ])
    };
    let edge = tuned("server-snippet: underscores_in_headers on; gzip_types *;");
    edge.expect(&[("a.example/", "web /"), ("a.example/api", "api /api")]);
    edge.expect_events(&["gzip_types in server-snippet"]);
    tuned("server-snippet: gzip on; ssl_verify_client on;").expect(&[("a.example/api", "403")]);
}

#[test]
fn helm_values_may_be_booleans_and_lists() {
    let read = |data: Value| Settings::read(from_value(json!({"data": data})).unwrap());
    let values = json!({"proxy-request-buffering": true, "ssl-protocols": ["TLSv1.2", "TLSv1.3"], "hsts": null,
        "external-name-ranges": ["10.0.0.0/8", "192.0.2.0/24"]});
    let texts =
        json!({"proxy-request-buffering": "on", "external-name-ranges": "10.0.0.0/8,192.0.2.0/24"});
    assert_eq!(
        read(json!({"values.json": values.to_string()})),
        read(texts)
    );
}

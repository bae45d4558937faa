//! The annotations that route and change requests, in the shapes that public charts and manifests have.

use super::*;

#[test]
fn rewrite_target_replaces_the_path_with_the_groups_of_its_expression() {
    for (path, target, request, expected) in [
        ("Specific /app(/|$)(.*)", "/$2", "/app", "web /"),
        (
            "Specific /app(/|$)(.*)",
            "/$2",
            "/APP/a/b?c=d",
            "web /a/b?c=d",
        ),
        ("Specific /app(/|$)(.*)", "/$2", "/apple", "404"),
        (
            "Prefix /offer/api(/|$)(.*)",
            "/api/v1/$2",
            "/offer/api/7",
            "web /api/v1/7",
        ),
        ("Specific /?(.*)", "/$1", "/a", "web /a"),
        ("Specific /app(.*)", "$1", "/app", "web /"),
        (
            "Specific /u/([0-9]+)$",
            "/user?id=$1",
            "/u/7?a=b",
            "web /user?id=7&a=b",
        ),
        ("Specific /u/([0-9]+)$", "/user?id=$1", "/u/7/8", "404"),
        ("Prefix /", "/", "/a/b", "web /a/b"),
        ("Prefix /api", "/", "/api/b", "web /"),
        (
            "Specific /old/(.*)",
            "https://b.example/new/$1",
            "/old/a",
            "302 https://b.example/new/a",
        ),
        ("Specific /f(.*)", "/public/$1", "/f../secret", "400"),
        ("Prefix /f", "/public$request_uri", "/f", "500"),
    ] {
        let site = ingress(
            "site",
            &format!("rewrite-target: {target}"),
            &[&format!("a.example {path} web")],
        );
        Edge::new([site]).expect(&[(&format!("a.example{request}"), expected)]);
    }
}

/// The cases of "Ingress Path Matching" in ingress-nginx's documentation.
#[test]
fn one_regular_expression_makes_all_paths_of_its_host_such_and_the_longest_wins() {
    let plain = [
        "a.example Specific /foo/bar web",
        "a.example Specific /foo/bar/ api",
        "b.example Prefix /foo web",
    ];
    let regexes = [
        "a.example Specific /foo/bar/.+ next",
        "a.example Specific /(api|swagger/hubs) api",
        "a.example Specific /api/v1 web",
        "a.example Specific /(?!x) web",
    ];
    let edge = Edge::new([
        ingress("plain", "", &plain),
        ingress("regexes", "use-regex: true", &regexes),
    ]);
    edge.expect(&[
        ("a.example/foo/bar/1", "next /foo/bar/1"),
        ("a.example/foo/bar/", "api /foo/bar/"),
        ("a.example/FOO/barn", "web /FOO/barn"),
        ("a.example/api/v1", "api /api/v1"),
        ("b.example/FOO", "404"),
    ]);
    edge.expect_events(&["path /(?!x) is left out"]);
    Edge::new([ingress("site", "", &["a.example Specific /* web"])])
        .expect_events(&["needs the annotation use-regex"]);
}

#[test]
fn redirects_lead_where_ingress_nginx_leads() {
    for (annotations, url, expected) in [
        (
            "permanent-redirect: https://b.example",
            "a.example/x?y",
            "301 https://b.example",
        ),
        (
            "permanent-redirect: https://b.example$request_uri",
            "a.example/x?y",
            "301 https://b.example/x?y",
        ),
        (
            "permanent-redirect: $scheme://b.example:81$request_uri",
            "a.example/x",
            "301 http://b.example:81/x",
        ),
        (
            "permanent-redirect: /\npermanent-redirect-code: 308",
            "a.example/x",
            "308 /",
        ),
        (
            "temporal-redirect: https://b.example/?a#b",
            "a.example/x?y",
            "302 https://b.example/?a#b",
        ),
        (
            "permanent-redirect: https://b.example/$cookie_a",
            "a.example/x",
            "500",
        ),
        ("app-root: /app/#/home", "a.example/", "302 /app/#/home"),
        ("app-root: /app", "a.example/x", "web /x"),
        (
            "from-to-www-redirect: true",
            "www.a.example/x?y",
            "308 http://a.example/x?y",
        ),
    ] {
        Edge::new([ingress("site", annotations, &["a.example Prefix / web"])])
            .expect(&[(url, expected)]);
    }
}

#[test]
fn the_settings_of_a_chart_become_fields_and_only_the_unknown_ones_an_event() {
    let annotations = "proxy-body-size: 50M
        proxy-read-timeout: 3600s
        proxy-send-timeout: 600
        proxy-buffering: off
        proxy-request-buffering: off
        proxy-buffer-size: 16k
        backend-protocol: grpcs
        proxy-ssl-verify: off
        upstream-vhost: web.internal:8443
        affinity: cookie
        affinity-mode: persistent
        session-cookie-name: route
        session-cookie-expires: 172800
        session-cookie-max-age: 172800
        session-cookie-samesite: lax
        limit-rps: 10
        limit-connections: 20
        limit-whitelist: 10.0.0.0/8
        whitelist-source-range:
        rate-limit: 100";
    let edge = Edge::new([ingress("site", annotations, &["a.example Prefix /app web"])]);
    edge.expect_events(&["no effect: nginx.ingress.kubernetes.io/rate-limit"]);
    let rule = edge.rule("site");
    let limits = json!({"zone": "ingress.site", "rates": [{"requests": 10, "seconds": 1, "burst": 50}],
        "concurrent": 20, "exempt": ["10.0.0.0/8"], "status": 503});
    assert_eq!(
        rule["access"],
        json!({"bodyBytesMax": 50 << 20, "limits": limits})
    );
    assert_eq!(rule["idleTimeoutMs"], 3_600_000);
    assert_eq!(rule["timeoutMs"], 0);
    assert_eq!(
        rule["requestHeaders"],
        json!({"set": {"host": "web.internal:8443"}})
    );
    let backend = &rule["backends"][0];
    assert_eq!(
        json!([backend["protocol"], backend["tls"]]),
        json!(["HTTP2", {"insecureSkipVerify": true}])
    );
    let session = json!({"name": "route", "lifetimeSeconds": 172_800, "permanent": true,
        "cookieAttributes": "Path=/app; HttpOnly; SameSite=Lax"});
    assert_eq!(rule["session"], session);
}

#[test]
fn an_invalid_value_is_an_event_and_costs_no_path() {
    for annotations in [
        "proxy-body-size: 100Mi",
        "proxy-read-timeout: soon",
        "backend-protocol: FCGI",
        "limit-rps: -1",
        "affinity: cookie\nsession-cookie-name: a b",
        "enable-cors: true\ncors-allow-methods: GET POST",
        "upstream-vhost: $service_name",
    ] {
        let edge = Edge::new([ingress("site", annotations, &["a.example Prefix / web"])]);
        edge.expect(&[("a.example/", "web /")]);
        edge.expect_events(&["site Ignored"]);
    }
}

#[test]
fn cors_never_gives_credentials_to_every_origin() {
    let cors = |more: &str| {
        Edge::new([ingress(
            "site",
            &format!("enable-cors: true\n{more}"),
            &["- Prefix / web"],
        )])
    };
    let default = cors("").rule("site")["cors"].take();
    assert_eq!(
        json!([default["allowOrigins"], default["allowCredentials"]]),
        json!([["*"], null])
    );
    assert_eq!(
        json!([default["allowMethods"][4], default["maxAgeSeconds"]]),
        json!(["PATCH", 1_728_000])
    );
    let named = cors("cors-allow-origin: https://*.example:8443, b.example,http://c.example");
    named.expect_events(&["\"b.example\" must be"]);
    let found = named.rule("site")["cors"].take();
    let expected = json!([["https://*.example:8443", "http://c.example"], true]);
    assert_eq!(
        json!([found["allowOrigins"], found["allowCredentials"]]),
        expected
    );
}

#[test]
fn a_canary_is_chosen_by_header_then_cookie_then_weight_and_inherits_the_rest() {
    let main = "rewrite-target: /$1\nwhitelist-source-range: 192.0.2.0/24";
    let by_all = "canary-by-header: X-Canary\ncanary-by-cookie: beta\ncanary-weight: 20";
    let (header, cookie) = (|value| ("x-canary", value), |value| ("cookie", value));
    for (annotations, headers, percent) in [
        (by_all, vec![], 20),
        (by_all, vec![header("always"), cookie("beta=never")], 100),
        (by_all, vec![header("never"), cookie("beta=always")], 0),
        (
            by_all,
            vec![header("other"), cookie("a=b; beta=always")],
            100,
        ),
        (by_all, vec![cookie("beta=never")], 0),
        (
            "canary-by-header: x-canary\ncanary-by-header-value: v2",
            vec![header("v2")],
            100,
        ),
        (
            "canary-by-header: x-canary\ncanary-by-header-value: v2",
            vec![header("always")],
            0,
        ),
        (
            "canary-by-header: x-canary\ncanary-by-header-pattern: ^eu|-test",
            vec![header("us-test-1")],
            100,
        ),
        (
            "canary-by-header: x-canary\ncanary-by-header-pattern: ^eu|-test",
            vec![header("neu")],
            0,
        ),
        ("canary-weight: 5\ncanary-weight-total: 50", vec![], 10),
        ("canary-weight: 100", vec![], 100),
    ] {
        let canary = ingress(
            "canary",
            &format!("canary: true\n{annotations}"),
            &["a.example Specific /a/(.*) next"],
        );
        let edge = Edge::new([
            canary,
            ingress("main", main, &["a.example Specific /a/(.*) web"]),
        ]);
        edge.expect_events(&[]);
        let answers = Vec::from_iter(
            (0..100).map(|random| edge.ask("http://a.example/a/b", &headers, random)),
        );
        let count = |expected: &str| answers.iter().filter(|answer| *answer == expected).count();
        let counts = (count("next /b guarded"), count("web /b guarded"));
        assert_eq!(
            counts,
            (percent, 100 - percent),
            "{annotations} {headers:?}"
        );
    }
}

#[test]
fn a_canary_that_cannot_join_gets_no_requests() {
    let all = "canary: true\ncanary-weight: 100";
    let edge = Edge::new([
        ingress(
            "main",
            "",
            &["- Prefix /a web", "- Prefix /b web", "- Prefix /c web"],
        ),
        ingress(
            "first",
            all,
            &[
                "- Prefix /a next",
                "- Prefix /c missing",
                "- Prefix /d next",
            ],
        ),
        ingress("second", all, &["- Prefix /a api"]),
        ingress(
            "third",
            &format!("{all}\nwhitelist-source-range: 10.0.0.0/8"),
            &["- Prefix /b next"],
        ),
    ]);
    edge.expect(&[
        ("a/a", "next /a"),
        ("a/b", "web /b"),
        ("a/c", "web /c"),
        ("a/d", "404"),
    ]);
    edge.expect_events(&[
        "shop/missing",
        "/d: no other Ingress",
        "an older canary",
        "the same access control",
    ]);
}

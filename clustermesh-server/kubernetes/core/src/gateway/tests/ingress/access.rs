//! Access control is enforced, or its paths are closed.

use clustermesh_api::manifest::KIND_PROXY_PASSWORD_FILE;

use super::*;

const HASH: &str = "$apr1$abcdefgh$h9FWgUz3n9YxylKLlR5SQ/";

pub fn opaque(name: &str, key: &str, text: &str) -> Value {
    let data = json!({key: ByteString(text.into())});
    json!({"apiVersion": "v1", "kind": "Secret", "type": "Opaque", "metadata": {"namespace": "shop", "name": name}, "data": data})
}

#[test]
fn access_control_that_cannot_be_enforced_closes_its_paths_also_against_an_older_ingress() {
    for (annotations, reason) in [
        ("configuration-snippet: deny all;", "configuration-snippet"),
        ("auth-tls-verify-client: on", "auth-tls-verify-client"),
        ("proxy-ssl-verify: on", "proxy-ssl-verify"),
        (
            "traefik.ingress.kubernetes.io/router.middlewares: a",
            "router.middlewares",
        ),
        ("haproxy.org/allow-list: 10.0.0.1", "allow-list"),
        (
            "whitelist-source-range: 10.0.0.0/8, OFFICE",
            "must be addresses",
        ),
        ("whitelist-source-range: ,", "must be addresses"),
        ("auth-type: digest\nauth-secret: users", "must be basic"),
        ("auth-type: basic", "needs auth-secret"),
        ("auth-secret: users", "auth-secret"),
        ("auth-type: basic\nauth-secret: missing", "is no Secret"),
        ("auth-type: basic\nauth-secret: des", "no usable user"),
        (
            "auth-type: basic\nauth-secret: blog/users",
            "another namespace",
        ),
        ("auth-signin: https://sso.example", "auth-signin"),
        ("auth-url: api", "must be an HTTP URL"),
        ("auth-url: http://api.shop.svc/$cookie_a", "may use only"),
        (
            "auth-url: http://api.shop.svc/\nauth-snippet: a;",
            "auth-snippet",
        ),
        (
            "auth-url: http://api.shop.svc/\nauth-response-headers: Content-Length",
            "frame",
        ),
    ] {
        let mut edge = Edge::new([
            opaque("users", "auth", &format!("ann:{HASH}")),
            opaque("des", "auth", "ann:8Nk2529W92YDQ"),
            ingress(
                "public",
                "",
                &["a.example Prefix / web", "a.example Prefix /admin web"],
            ),
            ingress("admin", annotations, &["a.example Prefix /admin web"]),
        ]);
        edge.expect(&[("a.example/admin/x", "403"), ("a.example/x", "web /x")]);
        edge.expect_events(&[reason, "Ingress admin"]);
        assert!(edge.cluster.find("Ingress", "admin")["status"].is_null());
    }
}

#[test]
fn a_guarded_directory_wins_against_the_same_characters_without_a_slash() {
    for (path, itself) in [
        ("Specific /a/", "web /a"),
        ("Prefix /a/", "api /a guarded"),
        ("Prefix /a", "api /a guarded"),
    ] {
        let guarded = format!("a.example {path} api");
        let edge = Edge::new([
            ingress("public", "", &["a.example Specific /a web"]),
            ingress("admin", "whitelist-source-range: 192.0.2.0/24", &[&guarded]),
        ]);
        edge.expect(&[
            ("a.example/a/x", "api /a/x guarded"),
            ("a.example/a", itself),
            ("a.example/a.php", "web /a.php"),
        ]);
    }
}

#[test]
fn a_canary_does_not_lead_around_a_refused_ingress() {
    let edge = Edge::new([
        ingress("main", "auth-type: basic", &["a.example Prefix /a web"]),
        ingress("copy", "", &["a.example Prefix /a web"]),
        ingress(
            "canary",
            "canary: true\ncanary-by-header: x-canary",
            &["a.example Prefix /a next"],
        ),
    ]);
    for value in ["always", "never"] {
        assert_eq!(
            edge.ask("http://a.example/a", &[("x-canary", value)], 0),
            "403"
        );
    }
}

#[test]
fn a_closed_path_stays_closed_beside_the_same_path_of_any_type_with_a_canary() {
    let paths = ["Exact /a", "Prefix /a", "Prefix /a/", "Specific /a"];
    let refused = paths.map(|path| ("auth-type: basic", path));
    let unmatched = ("whitelist-source-range: 10.0.0.0/8", "Specific /a/(x|y)");
    let on =
        |name, annotations, path| ingress(name, annotations, &[&format!("a.example {path} web")]);
    let mut wrong = Vec::new();
    for (annotations, path) in refused.into_iter().chain([unmatched]) {
        let admin = on("admin", annotations, path);
        let alone = Edge::new([admin.clone()]);
        for older in paths {
            let public = [
                on("public", "", older),
                on("canary", "canary: true\ncanary-by-header: x-canary", older),
            ];
            let before = Edge::new(public.clone());
            let both = Edge::new(public.into_iter().chain([admin.clone()]));
            for target in ["/a", "/a/x", "/a.php"] {
                for header in ["always", "other"] {
                    let ask = |of: &Edge| {
                        of.ask(
                            &format!("http://a.example{target}"),
                            &[("x-canary", header)],
                            0,
                        )
                    };
                    let expected = ask(if ask(&alone) == "403" {
                        &alone
                    } else {
                        &before
                    });
                    if ask(&both) != expected {
                        wrong.push(format!("{path} beside {older}: {target}, {header}"));
                    }
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_refused_ingress_closes_a_path_only_in_its_namespace_and_says_so_there() {
    let admin = || ingress("admin", "auth-type: basic", &["a.example Prefix /a web"]);
    Edge::new([
        ingress("auth/sso", "", &["a.example Prefix /a sso"]),
        admin(),
    ])
    .expect(&[("a.example/a", "sso /a")]);
    Edge::new([ingress("public", "", &["a.example Prefix /a web"]), admin()])
        .expect_events(&["admin Refused", "public Refused: path /a gets status 403"]);
}

#[test]
fn a_guarded_path_that_cannot_be_matched_closes_its_directory() {
    for (regex, path) in [
        ("", "/b/(admin|ops)"),
        ("", "/b/café"),
        ("use-regex: true", "/b/(?!public)"),
    ] {
        let annotations = format!("whitelist-source-range: 10.0.0.0/8\n{regex}");
        let public = ingress("public", "", &["a.example Prefix / web"]);
        let edge = Edge::new([
            public,
            ingress(
                "admin",
                &annotations,
                &[&format!("a.example Specific {path} web")],
            ),
        ]);
        edge.expect(&[("a.example/b/admin", "403"), ("a.example/c", "web /c")]);
        edge.expect_events(&["closes /b with status 403"]);
    }
}

#[test]
fn only_the_used_hashes_reach_the_store_however_the_file_was_saved() {
    let line = format!("ann:{HASH}");
    for (key, text, events) in [
        ("auth", format!("{line}\n\n"), &[][..]),
        ("auth", format!("\u{feff}{line}\r\n"), &[]),
        (
            "auth",
            format!("# Staff\n  {line}:Ann Lee \nann:{{PLAIN}}later"),
            &[],
        ),
        (
            "auth",
            format!("bob:8Nk2529W92YDQ\n{line}"),
            &["cannot sign in (1)"],
        ),
        ("ann", format!("{HASH}\n"), &[]),
    ] {
        let form = if key == "auth" {
            "auth-file"
        } else {
            "auth-map"
        };
        let annotations = format!(
            "auth-type: basic\nauth-secret: shop/users\nauth-realm: Staff - only\nauth-secret-type: {form}"
        );
        let site = ingress("site", &annotations, &["a.example Prefix / web"]);
        let edge = Edge::new([
            opaque("users", key, &text),
            opaque("unused", key, &text),
            site,
        ]);
        edge.expect_events(events);
        assert_eq!(
            specs(&edge.plan, KIND_PROXY_PASSWORD_FILE),
            [json!({"users": {"ann": HASH}})],
            "{text}"
        );
        let rule = edge.rule("site");
        assert_eq!(rule["access"]["basic"]["realm"], "Staff - only");
        assert!(!format!("{rule} {:?}", edge.cluster.state().opaque_secrets).contains(HASH));
    }
}

#[test]
fn source_ranges_need_the_address_of_the_client() {
    let annotations = "whitelist-source-range: 10.0.0.0/8, 192.0.2.3,\ndenylist-source-range: 10.0.0.7\nsatisfy: any";
    let site = |more: &str| {
        ingress(
            "site",
            &format!("{annotations}\n{more}"),
            &["a.example Prefix / web"],
        )
    };
    let ranges = json!(["10.0.0.0/8", "192.0.2.3/32"]);
    let access = Edge::new([site("auth-url: http://api.shop.svc")]).rule("site")["access"].take();
    assert_eq!(
        json!([access["allow"], access["trusted"]]),
        json!([null, ranges])
    );
    let mut edge = Edge::new([site("")]);
    assert_eq!(
        edge.rule("site")["access"],
        json!({"allow": ranges, "deny": ["10.0.0.7/32"]})
    );
    edge.expect_events(&[]);
    edge.cluster.1 = Exposure::NodePort;
    assert!(notes(&edge.cluster.settle()).contains("gateway.externalTrafficPolicy=Local"));
    edge.cluster.find("Service", "ingress-")["spec"]["externalTrafficPolicy"] = json!("Local");
    assert_eq!(
        notes(&edge.cluster.state().plan(String::new()).unwrap()),
        ""
    );
}

#[test]
fn the_usual_set_ups_of_oauth2_proxy_authelia_and_authentik_find_their_service() {
    for (url, sign_in, expected) in [
        (
            "https://$host/oauth2/auth",
            "https://$host/oauth2/start?rd=$escaped_request_uri",
            [
                "$host",
                "/oauth2/auth",
                "https://$host/oauth2/start?rd=$escaped_request_uri",
            ],
        ),
        (
            "https://sso.example/oauth2/auth?allowed_groups=a%2Fb",
            "https://sso.example/oauth2/start",
            [
                "sso.example",
                "/oauth2/auth?allowed_groups=a%2Fb",
                "https://sso.example/oauth2/start?rd=$scheme://$http_host$escaped_request_uri",
            ],
        ),
        (
            "http://sso.auth.svc.cluster.local/api/authz/auth-request",
            "https://sso.example?rm=$request_method",
            [
                "sso.auth.svc.cluster.local",
                "/api/authz/auth-request",
                "https://sso.example?rm=$request_method&rd=$scheme://$http_host$escaped_request_uri",
            ],
        ),
    ] {
        let annotations = format!(
            "auth-url: {url}\nauth-signin: {sign_in}\nauth-response-headers: Set-Cookie, X-User"
        );
        let edge = Edge::new([
            ingress("site", &annotations, &["a.example Prefix / web"]),
            ingress(
                "auth/sso",
                "proxy-buffer-size: 16k",
                &["a.example Prefix /oauth2 sso", "sso.example Specific / sso"],
            ),
        ]);
        edge.expect_events(&[]);
        edge.expect(&[
            ("a.example/", "web / guarded"),
            ("a.example/oauth2/start", "sso /oauth2/start"),
        ]);
        let found = edge.rule("site")["access"]["external"].take();
        assert_eq!(
            found["backend"]["service"],
            json!({"namespace": "auth", "name": "sso"})
        );
        assert_eq!(
            json!([
                found["setHeaders"]["host"],
                found["target"],
                found["signIn"]
            ]),
            json!(expected)
        );
        assert_eq!(
            json!([found["method"], found["responseHeaders"]]),
            json!(["GET", ["Set-Cookie", "X-User"]])
        );
    }
}

/// The translation alone is tested: nothing connects to these URLs.
#[test]
fn auth_url_reaches_nothing_that_the_tenant_could_not_reach_anyway() {
    let edge = |url: &str, consent: &str| {
        let service = json!({"kind": "Service", "spec": {"clusterIP": "10.96.0.9", "ports": [{"port": 80}]},
            "metadata": {"namespace": "auth", "name": "inner", "annotations": {"clustermesh.io/auth-url-from": consent}}});
        Edge::new([
            service,
            ingress(
                "auth/sso",
                "",
                &["sso.example Prefix / sso", "- Prefix / sso"],
            ),
            ingress(
                "auth/admin",
                "whitelist-source-range: 10.0.0.0/8",
                &["sso.example Prefix /admin sso"],
            ),
            ingress("public", "", &["a.example Prefix / web"]),
            ingress(
                "site",
                &format!("auth-url: {url}"),
                &["a.example Prefix /x web"],
            ),
        ])
    };
    for (url, reason) in [
        ("http://192.0.2.1:8080/", "name a Service"),
        ("https://elsewhere.example/oauth2/auth", "name a Service"),
        ("https://$host/oauth2/auth", "path of its own"),
        ("https://sso.example/admin/users", "path of its own"),
        ("https://sso.example/a/../admin", "name a Service"),
        ("http://sso.auth.svc/admin/users", "auth-url-from: shop"),
        ("http://sso.auth.svc/a/%2e%2e/admin", "auth-url-from: shop"),
        ("http://sso.auth.svc$request_uri", "auth-url-from: shop"),
        ("http://sso.auth.svc:9090/", "auth-url-from: shop"),
        ("http://inner.auth.svc/", "auth-url-from: shop"),
        ("http://missing.shop.svc/", "does not exist"),
    ] {
        let edge = edge(url, "blog, shopping");
        edge.expect(&[("a.example/x", "403")]);
        edge.expect_events(&[reason]);
    }
    for consent in ["blog, shop", "*"] {
        edge("http://inner.auth.svc$request_uri", consent)
            .expect(&[("a.example/x", "web /x guarded")]);
    }
}

#[test]
fn access_control_of_a_host_closes_the_paths_of_all_its_ingresses() {
    for (annotations, is_of_host) in [
        ("auth-tls-secret: shop/ca", true),
        ("server-snippet: deny all;", true),
        (
            "ssl-passthrough: true\nwhitelist-source-range: 10.0.0.0/8",
            true,
        ),
        (
            "traefik.ingress.kubernetes.io/router.tls.options: mtls",
            true,
        ),
        (
            "nginx.org/mergeable-ingress-type: master\nnginx.org/basic-auth-secret: users",
            true,
        ),
        (
            "auth-tls-secret: shop/ca\nauth-tls-verify-client: off",
            false,
        ),
        ("ssl-passthrough: false", false),
        ("configuration-snippet: deny all;", false),
    ] {
        let guard = ingress("guard", annotations, &["a.example Exact / web"]);
        let without_paths = with(guard.clone(), "rules", json!([{"host": "a.example"}]));
        for guard in [guard, without_paths] {
            let edge = Edge::new([
                ingress(
                    "api",
                    "",
                    &["a.example Prefix /api api", "*.example Prefix / api"],
                ),
                ingress("auth/sso", "", &["a.example Exact /sso sso"]),
                guard,
            ]);
            let unless_closed = |open| if is_of_host { "403" } else { open };
            edge.expect(&[
                ("a.example/api", unless_closed("api /api")),
                ("a.example/sso", unless_closed("sso /sso")),
                ("a.example/x", unless_closed("404")),
                ("b.example/x", "api /x"),
            ]);
            let events = notes(&edge.plan);
            assert_eq!(
                events.contains("shop/guard protects the whole host"),
                is_of_host
            );
        }
    }
}

#[test]
fn tls_of_a_host_redirects_the_paths_of_all_its_ingresses() {
    for hosts in [json!(["a.example"]), json!(["*.example"]), Value::Null] {
        let site = ingress("site", "", &["a.example Prefix / web"]);
        Edge::new([
            opaque("users", "auth", &format!("ann:{HASH}")),
            ingress(
                "admin",
                "auth-type: basic\nauth-secret: users",
                &["a.example Prefix /admin api"],
            ),
            ingress(
                "plain",
                "ssl-redirect: false",
                &["a.example Prefix /plain api"],
            ),
            ingress("other", "", &["b.example Prefix / api"]),
            with(site, "tls", json!([{"hosts": hosts, "secretName": "tls"}])),
        ])
        .expect(&[
            ("a.example/admin", "308 https://a.example/admin"),
            ("https://a.example/admin", "api /admin guarded"),
            ("a.example/plain", "api /plain"),
            ("b.example/", "api /"),
        ]);
    }
}

#[test]
fn an_ingress_for_a_secure_entry_point_is_not_served_in_clear_text() {
    for (names, expected) in [
        ("websecure", "308 https://a.example/"),
        ("web, websecure", "web /"),
    ] {
        let annotation = format!("traefik.ingress.kubernetes.io/router.entrypoints: {names}");
        let edge = Edge::new([ingress("site", &annotation, &["a.example Prefix / web"])]);
        edge.expect(&[("a.example/", expected)]);
        let events = ["router.entrypoints", "has no certificate"];
        edge.expect_events(&events[..if names == "websecure" { 2 } else { 1 }]);
    }
}

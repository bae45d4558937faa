//! Ingresses, from their objects through the proxy's router to what a request gets.

mod access;
mod annotations;
mod changes;
mod settings;

use clustermesh_proxy_core::head;
use clustermesh_proxy_core::route::{Arrival, Decision, Item, Router};
use http::Request;

use super::*;

const SERVICES: &str = "
- {kind: Service, metadata: {namespace: shop, name: api}, spec: {clusterIP: 10.96.0.6, ports: [{port: 80}]}}
- {kind: Service, metadata: {namespace: shop, name: next}, spec: {clusterIP: 10.96.0.7, ports: [{port: 80}]}}
- {kind: Service, metadata: {namespace: auth, name: sso}, spec: {clusterIP: 10.96.0.8, ports: [{port: 80}, {port: 9090}]}}
";

/// `name` may have a namespace in front. `annotations` has a line `KEY: VALUE` for each, and keys without a domain are ingress-nginx's.
/// Each of `paths` is `HOST TYPE PATH SERVICE`, with `-` for no host.
fn ingress(name: &str, annotations: &str, paths: &[&str]) -> Value {
    let (namespace, name) = name.split_once('/').unwrap_or(("shop", name));
    let annotations = annotations.lines().map(|line| {
        let (key, value) = line.trim_start().split_once(':').unwrap();
        let domain = if key.contains('/') {
            ""
        } else {
            "nginx.ingress.kubernetes.io/"
        };
        (format!("{domain}{key}"), value)
    });
    let rules = paths.iter().map(|line| {
        let [host, kind, path, service] = Vec::from_iter(line.split(' '))[..] else {
            panic!("{line}")
        };
        let kind = kind.replace("Specific", "ImplementationSpecific");
        let path = json!({"path": path, "pathType": kind, "backend": to(service)});
        json!({"host": (host != "-").then_some(host), "http": {"paths": [path]}})
    });
    let annotations = Value::from_iter(annotations.map(|(key, value)| (key, value.trim())));
    json!({"kind": "Ingress", "metadata": {"namespace": namespace, "name": name, "annotations": annotations},
        "spec": {"ingressClassName": "clustermesh", "rules": Value::from_iter(rules)}})
}

fn to(service: &str) -> Value {
    json!({"service": {"name": service, "port": {"number": 80}}})
}

fn with(mut object: Value, field: &str, value: Value) -> Value {
    object["spec"][field] = value;
    object
}

/// A node that has the manifests for some objects.
struct Edge {
    cluster: Cluster,
    plan: Plan,
    router: Router,
}

impl Edge {
    /// The first object is the oldest.
    fn new(objects: impl IntoIterator<Item = Value>) -> Self {
        let mut cluster = Cluster::new(SERVICES);
        cluster.1 = Exposure::HostNetwork;
        for (place, mut object) in objects.into_iter().enumerate() {
            object["metadata"]["creationTimestamp"] =
                json!(format!("2026-01-01T00:{place:02}:00Z"));
            cluster.0.push(object);
        }
        let (plan, mut router) = (cluster.settle(), Router::default());
        for (key, manifest) in &plan.manifests {
            let manifest: Value = serde_json::from_slice(manifest).unwrap();
            let item = match key.kind {
                KIND_PROXY_ROUTE => json!({"Route": manifest}),
                KIND_PROXY_GATEWAY => {
                    json!({"Gateway": {"namespace": key.namespace, "name": key.name, "listeners": manifest["spec"]["listeners"],
                        "settings": manifest["spec"].get("settings").unwrap_or(&json!({}))}})
                }
                _ => continue,
            };
            router.set(
                &format!("{key:?}"),
                Some(&from_value::<Item>(item).unwrap()),
            );
        }
        Self {
            cluster,
            plan,
            router,
        }
    }

    fn decide(&self, url: &str, headers: &[(&str, &str)], random: u64) -> (Decision, Request<()>) {
        let mut request = Request::get(url);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let mut request = request.body(()).unwrap();
        head::canonicalise(&mut request).unwrap();
        let is_https = url.starts_with("https");
        let arrival = Arrival {
            port: if is_https { 443 } else { 80 },
            client: [192, 0, 2, 9].into(),
            server_name: is_https.then(|| head::host(&request).to_owned()),
        };
        (
            self.router.decide(&arrival, &mut request, random, 0),
            request,
        )
    }

    /// `STATUS [LOCATION]`, or `SERVICE TARGET [guarded]`.
    fn ask(&self, url: &str, headers: &[(&str, &str)], random: u64) -> String {
        match self.decide(url, headers, random) {
            (Decision::Answer(answer), _) => {
                let location = answer.headers().get("location");
                let location = location.map_or("", |value| value.to_str().unwrap());
                format!("{} {location}", answer.status().as_u16())
                    .trim_end()
                    .to_owned()
            }
            (Decision::Forward { rule, plan }, request) => {
                let service = plan.destination.backends.split(['/', ':']).nth(2).unwrap();
                let guarded = if rule.access.is_some() {
                    " guarded"
                } else {
                    ""
                };
                format!("{service} {}{guarded}", request.uri())
            }
        }
    }

    /// A URL without a scheme is in clear text.
    #[track_caller]
    fn expect(&self, cases: &[(&str, &str)]) {
        for (url, expected) in cases {
            let scheme = if url.starts_with("https://") {
                ""
            } else {
                "http://"
            };
            let found = self.ask(&format!("{scheme}{url}"), &[], 0);
            assert_eq!(found, *expected, "{url}\n{}", notes(&self.plan));
        }
    }

    /// The first rule of an Ingress.
    fn rule(&self, name: &str) -> Value {
        let mut all = self.plan.manifests.iter();
        let found = all
            .find(|(key, _)| key.kind == KIND_PROXY_ROUTE && key.name == format!("ingress.{name}"));
        serde_json::from_slice::<Value>(found.unwrap().1).unwrap()["spec"]["rules"][0].take()
    }

    /// Each text is part of one event, and there are no others.
    #[track_caller]
    fn expect_events(&self, texts: &[&str]) {
        let all = notes(&self.plan);
        assert!(texts.iter().all(|text| all.contains(text)), "{all}");
        assert_eq!(self.plan.notes.len(), texts.len(), "{all}");
    }
}

#[test]
fn an_ingress_is_served_without_gateway_api_and_gets_an_address() {
    let theirs = with(
        ingress("theirs", "", &["b.example Prefix / web"]),
        "ingressClassName",
        json!("nginx"),
    );
    let mut edge = Edge::new([
        ingress(
            "site",
            "cert-manager.io/issuer: ca",
            &["a.example Prefix / web"],
        ),
        theirs,
    ]);
    edge.expect(&[("a.example/", "web /"), ("b.example/", "404")]);
    edge.expect_events(&[]);
    let mut state = edge.cluster.state();
    state.classes.is_listed = false;
    assert_eq!(
        state.plan(String::new()).unwrap().manifests,
        edge.plan.manifests
    );
    let status = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    assert_eq!(edge.cluster.find("Ingress", "site")["status"], status);
    assert!(edge.cluster.find("Ingress", "theirs")["status"].is_null());
}

/// The cases of "Path types" in Kubernetes' documentation of Ingress.
#[test]
fn path_types_match_as_the_specification_says() {
    for (path, request, matches) in [
        ("Prefix /", "/any/thing", true),
        ("Exact /foo", "/foo", true),
        ("Exact /foo", "/bar", false),
        ("Exact /foo", "/foo/", false),
        ("Exact /foo/", "/foo", false),
        ("Exact /foo", "/FOO", false),
        ("Prefix /foo", "/foo/", true),
        ("Prefix /foo/", "/foo", true),
        ("Prefix /foo", "/FOO", false),
        ("Prefix /aaa/bb", "/aaa/bbb", false),
        ("Prefix /aaa/bbb", "/aaa/bbb/ccc", true),
        ("Prefix /aaa/bbb", "/aaa/bbbxyz", false),
        ("Specific /a.b", "/a.b.php", true),
        ("Specific /a.b", "/axb", false),
    ] {
        let expected = if matches {
            format!("web {request}")
        } else {
            "404".to_owned()
        };
        let edge = Edge::new([ingress("site", "", &[&format!("a.example {path} web")])]);
        assert_eq!(
            edge.ask(&format!("http://a.example{request}"), &[], 0),
            expected,
            "{path}"
        );
    }
    let old = ingress("old", "", &["- Prefix / web", "- Prefix /aaa api"]);
    let new = ingress(
        "new",
        "",
        &[
            "- Prefix /aaa/bbb next",
            "- Exact /aaa next",
            "- Prefix / next",
        ],
    );
    Edge::new([old, new]).expect(&[
        ("a.example/ccc", "web /ccc"),
        ("a.example/aaa/ccc", "api /aaa/ccc"),
        ("a.example/aaa/bbb", "next /aaa/bbb"),
        ("a.example/aaa", "next /aaa"),
    ]);
}

#[test]
fn a_wildcard_covers_one_label_and_a_default_backend_gets_the_rest() {
    let site = ingress(
        "site",
        "",
        &["*.foo.example Prefix / web", "a.foo.example Prefix /a api"],
    );
    Edge::new([site.clone()]).expect(&[
        ("bar.foo.example/", "web /"),
        ("BAR.foo.example:80/", "web /"),
        ("a.foo.example/a", "api /a"),
        ("baz.bar.foo.example/", "404"),
        ("foo.example/", "404"),
    ]);
    let own = with(
        ingress("own", "", &["b.example Exact /b web"]),
        "defaultBackend",
        to("api"),
    );
    let all = with(ingress("all", "", &[]), "defaultBackend", to("next"));
    Edge::new([all, own, site, ingress("any", "", &["- Prefix /any web"])]).expect(&[
        ("b.example/b", "web /b"),
        ("b.example/c", "api /c"),
        ("foo.example/", "next /"),
        ("foo.example/any", "web /any"),
    ]);
}

fn with_tls(object: Value, secret: &str) -> Value {
    with(
        object,
        "tls",
        json!([{"hosts": ["a.example"], "secretName": secret}]),
    )
}

#[test]
fn only_hosts_with_tls_are_redirected_unless_an_annotation_says_otherwise() {
    for (annotations, of_a, of_b) in [
        ("", "308 https://a.example/x?y", "web /"),
        ("ssl-redirect: False", "web /x?y", "web /"),
        (
            "force-ssl-redirect: true\nssl-redirect: false",
            "308 https://a.example/x?y",
            "308 https://b.example/",
        ),
    ] {
        let site = ingress(
            "site",
            annotations,
            &["a.example Prefix / web", "b.example Prefix / web"],
        );
        let cases = [
            ("a.example/x?y", of_a),
            ("b.example/", of_b),
            ("https://a.example/", "web /"),
        ];
        Edge::new([with_tls(site, "tls")]).expect(&cases);
    }
}

/// The proxy replaces a certificate between handshakes, so nothing else may change with it.
#[test]
fn a_renewed_secret_changes_only_its_certificate() {
    let mut edge = Edge::new([with_tls(
        ingress("site", "", &["a.example Prefix / web"]),
        "tls",
    )]);
    edge.cluster.find("Secret", "tls")["data"] = json!(secret(true))["data"].take();
    let renewed = edge.cluster.state().plan(String::new()).unwrap();
    assert!(renewed.actions.is_empty() && renewed.manifests.keys().eq(edge.plan.manifests.keys()));
    let changed = renewed
        .manifests
        .iter()
        .filter(|(key, json)| edge.plan.manifests[*key] != **json);
    assert_eq!(
        Vec::from_iter(changed.map(|(key, _)| key.kind)),
        [KIND_PROXY_CERTIFICATE]
    );
}

/// cert-manager writes an Ingress of its own, or with `http01-edit-in-place` a path into the site's. Its type is `Exact` since 1.18.
#[test]
fn the_challenge_of_cert_manager_is_served_in_clear_text_whatever_the_site_asks_for() {
    let path = "/.well-known/acme-challenge/VbgI-fnY7sOU_x";
    let name = "cm-acme-http-solver-x7k2p";
    let service = json!({"kind": "Service", "metadata": {"namespace": "shop", "name": name},
        "spec": {"type": "NodePort", "clusterIP": "10.96.0.9", "ports": [{"name": "http", "port": 8089}]}});
    let on_its_port = |mut object: Value| {
        object["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["port"]["number"] =
            json!(8089);
        object
    };
    for annotations in [
        "",
        "force-ssl-redirect: true\nrewrite-target: /$1\nbackend-protocol: HTTPS",
        "auth-type: basic\nauth-secret: missing",
        "auth-url: http://api.shop.svc/auth\nwhitelist-source-range: 10.0.0.0/8",
        "configuration-snippet: deny all;",
        "auth-tls-secret: shop/ca",
        "permanent-redirect: https://b.example",
    ] {
        for kind in ["Exact", "Specific"] {
            let (challenge, root) = (
                format!("a.example {kind} {path} {name}"),
                "a.example Prefix / web",
            );
            let own =
                "whitelist-source-range: 0.0.0.0/0,::/0\nkubernetes.io/ingress.class: clustermesh";
            let solver = with(
                on_its_port(ingress(name, own, &[&challenge])),
                "ingressClassName",
                Value::Null,
            );
            let site = with_tls(ingress("site", annotations, &[root]), "not-yet-issued");
            let edited = with_tls(
                on_its_port(ingress("site", annotations, &[&challenge, root])),
                "not-yet-issued",
            );
            for objects in [vec![site, solver], vec![edited]] {
                let edge = Edge::new(objects.into_iter().chain([service.clone()]));
                edge.expect(&[(&format!("a.example{path}"), &format!("{name} {path}"))]);
                let (decision, _) = edge.decide(&format!("http://a.example{path}"), &[], 0);
                assert!(
                    matches!(decision, Decision::Forward { plan, .. } if plan.destination.tls.is_none())
                );
                let other = edge.ask(&format!("http://a.example{path}x"), &[], 0);
                assert!(other.starts_with("308") || other == "403", "{other}");
                assert!(!notes(&edge.plan).contains(name), "{}", notes(&edge.plan));
            }
        }
    }
}

#[test]
fn the_examples_of_the_ingress_guide_are_served_in_full() {
    let guide = include_str!("../../../../../../docs/guides/ingress.md");
    let blocks = guide
        .split("```yaml\n")
        .skip(1)
        .map(|block| block.split("```").next().unwrap());
    let documents = blocks.flat_map(|block| block.split("---\n"));
    let objects = documents.map(|text| serde_saphyr::from_str::<Value>(text).unwrap());
    let mut certificate = json!(secret(true));
    certificate["metadata"] = json!({"namespace": "shop", "name": "shop-tls"});
    let service = json!({"kind": "Service", "metadata": {"namespace": "shop", "name": "oauth2-proxy"},
        "spec": {"clusterIP": "10.96.0.9", "ports": [{"port": 4180}]}});
    let edge = Edge::new(
        objects
            .filter(|of| of["kind"] == "Ingress")
            .chain([certificate, service]),
    );
    edge.expect_events(&[]);
    edge.expect(&[
        ("https://shop.example/", "web /"),
        ("https://shop.example/admin", "web /admin guarded"),
        (
            "https://shop.example/oauth2/start",
            "oauth2-proxy /oauth2/start",
        ),
    ]);
}

mod edge;
mod filters;

use clustermesh_api::manifest::{RouteMatch, RoutePath};
use proptest::prelude::*;
use serde_json::{Value, from_value, json};

use super::*;

fn router() -> Router {
    let listeners = json!([
        {"name": "http", "protocol": "HTTP", "port": 8080, "hostPort": 80},
        {"name": "any", "protocol": "HTTPS", "port": 443},
        {"name": "bank", "protocol": "HTTPS", "port": 443, "hostname": "*.bank.example", "certificates": [{"name": "bank"}]},
    ]);
    let gateway = json!({"Gateway": {"namespace": "shop", "name": "edge", "listeners": listeners}});
    let mut router = Router::default();
    router.set("edge", Some(&from_value(gateway).unwrap()));
    router
}

fn route(mut spec: Value) -> Item {
    if spec["parents"].is_null() {
        spec["parents"] = json!([{"gateway": {"name": "edge"}}]);
    }
    let metadata = json!({"name": "a", "namespace": "shop"});
    Item::Route(
        from_value(json!({"apiVersion": "", "kind": "", "metadata": metadata, "spec": spec}))
            .unwrap(),
    )
}

fn with(rules: Value) -> Router {
    let mut router = router();
    router.set("a", Some(&route(json!({"rules": rules}))));
    router
}

fn to(service: &str) -> Value {
    json!([{"service": {"name": service}, "port": 1}])
}

/// `line` is the method, the host with the target, and headers as `name=value`.
fn request(line: &str) -> Request<()> {
    let mut words = line.split(' ');
    let (method, url) = (words.next().unwrap(), words.next().unwrap());
    let (host, target) = url.split_at(url.find('/').unwrap());
    let mut request = Request::builder()
        .method(method)
        .uri(target)
        .header("host", host);
    for (name, value) in words.filter_map(|word| word.split_once('=')) {
        request = request.header(name, value.as_bytes());
    }
    request.body(()).unwrap()
}

fn arrival(server_name: Option<&str>) -> Arrival {
    Arrival {
        port: if server_name.is_some() { 443 } else { 80 },
        client: [192, 0, 2, 7].into(),
        server_name: server_name.map(str::to_owned),
    }
}

/// The Service, or the status with the location.
fn outcome(
    router: &Router,
    server_name: Option<&str>,
    request: &mut Request<()>,
    random: u64,
) -> String {
    match router.decide(&arrival(server_name), request, random, 0) {
        Decision::Forward { plan, .. } => plan
            .destination
            .backends
            .replace("backends/shop/", "")
            .replace(":1", ""),
        Decision::Answer(response) => match response.headers().get("location") {
            Some(location) => format!(
                "{} {}",
                response.status().as_u16(),
                location.to_str().unwrap()
            ),
            None => response.status().as_u16().to_string(),
        },
    }
}

fn ask(router: &Router, line: &str) -> String {
    outcome(router, None, &mut request(line), 0)
}

#[test]
fn the_most_specific_rule_wins_wherever_it_stands() {
    let router = with(json!([
        {"backends": to("default")},
        {"matches": [{"path": {"prefix": "/cart/"}}], "backends": to("prefix")},
        {"matches": [{"path": {"prefix": "/cart"}, "query": {"a": "b c"}}], "backends": to("query")},
        {"matches": [{"path": {"prefix": "/cart"}, "headers": {"X-Canary": "1"}}], "backends": to("header")},
        {"matches": [{"path": {"prefix": "/cart"}, "method": "PUT"}], "backends": to("method")},
        {"matches": [{"path": {"exact": "/cart"}}], "backends": to("exact")},
        {"hostnames": ["*.example"], "matches": [{"path": {"prefix": "/w"}}], "backends": to("wildcard")},
        {"hostnames": ["a.example"], "matches": [{"path": {"prefix": "/w/x"}}], "status": 403},
    ]));
    for (line, expected) in [
        ("GET h/carts", "default"),
        ("PUT h/cart", "exact"),
        ("GET h/cart/", "prefix"),
        ("GET h/cart/1?a=x&a=b+c", "prefix"),
        ("GET h/cart/1?z&%61=b%20c", "query"),
        ("GET h/cart/1?a=b+c x-canary=1", "header"),
        ("PUT h/cart/1 x-canary=1", "method"),
        ("GET example/w", "default"),
        ("GET b.a.example/w/x", "wildcard"),
        ("GET a.example/w/y", "wildcard"),
        ("GET A.example.:8080/cart/../w//%78", "403"),
        ("GET a.example/w%2Fx", "400"),
        ("CONNECT h/", "405"),
    ] {
        assert_eq!(ask(&router, line), expected, "{line}");
    }
}

#[test]
fn a_request_gets_only_the_routes_and_certificates_of_its_listener() {
    let mut router = router();
    let parents = json!([{"gateway": {"name": "edge"}, "listeners": ["any"]}]);
    let tls = json!([{"hostnames": ["*.example"], "certificate": {"name": "shop"}}]);
    let rules = json!([{"hostnames": ["*.example", "a.bank.example"], "backends": to("web")}]);
    let spec =
        json!({"parents": parents, "singleLabelWildcards": true, "tls": tls, "rules": rules});
    router.set("a", Some(&route(spec)));
    for (name, line, expected) in [
        (Some("a.example"), "GET a.example/", "web"),
        (Some("a.example"), "GET b.a.example/", "404"),
        (None, "GET a.example/", "404"),
        (Some("a.bank.example"), "GET a.bank.example/", "404"),
        (Some("a.example"), "GET a.bank.example/", "421"),
    ] {
        assert_eq!(
            outcome(&router, name, &mut request(line), 0),
            expected,
            "{name:?} {line}"
        );
    }
    assert_eq!(
        router.certificates(443, "a.example"),
        ["certificate/shop/shop"]
    );
    assert_eq!(
        router.certificates(443, "a.bank.example"),
        ["certificate/shop/bank"]
    );
    assert!(router.certificates(443, "b.a.example").is_empty());
}

#[test]
fn redirects_keep_what_they_do_not_name() {
    for (rule, expected) in [
        (json!({"httpsOnly": true}), "308 https://h/a/b?q"),
        (
            json!({"redirect": {"hostname": "new"}}),
            "302 http://new:8080/a/b?q",
        ),
        (
            json!({"redirect": {"protocol": "HTTPS", "port": 8443, "status": 301}}),
            "301 https://h:8443/a/b?q",
        ),
        (
            json!({"redirect": {"port": 80, "path": {"exact": "/z"}}}),
            "302 http://h/z?q",
        ),
    ] {
        assert_eq!(ask(&with(json!([rule])), "GET h:1/a/b?q"), expected);
    }
}

#[test]
fn backends_get_the_rewritten_request_and_no_claims_of_the_client() {
    for (prefix, new, path, expected) in [
        ("/a", "/x/", "/a/b?q", "/x/b?q"),
        ("/a/", "/", "/a", "/"),
        ("/a", "/", "/a/b", "/b"),
        ("/", "/x", "/b", "/x/b"),
    ] {
        let router = with(
            json!([{"matches": [{"path": {"prefix": prefix}}], "backends": to("web"),
            "rewrite": {"hostname": "inner", "path": {"prefix": new}},
            "requestHeaders": {"remove": ["Gone"], "set": {"Set": "new"}, "add": {"add": "new"}}}]),
        );
        let mut request = request(&format!(
            "GET h{path} gone=1 set=1 add=1 x-forwarded-for=10.0.0.1 forwarded=x client_cert=x x.real.ip=x api_key=k"
        ));
        assert_eq!(outcome(&router, None, &mut request, 0), "web");
        assert_eq!(request.uri(), expected);
        let values = |name| {
            Vec::from_iter(
                request
                    .headers()
                    .get_all(name)
                    .iter()
                    .map(|of| of.to_str().unwrap()),
            )
            .join(",")
        };
        let found = [
            "host",
            "gone",
            "set",
            "add",
            "x-forwarded-for",
            "x-forwarded-host",
            "forwarded",
        ]
        .map(values);
        assert_eq!(found, ["inner", "", "new", "1,new", "192.0.2.7", "h", ""]);
        assert_eq!(
            ["client_cert", "x.real.ip", "api_key"].map(values),
            ["", "", "k"]
        );
    }
}

#[test]
fn services_share_by_weight() {
    let backend = |name: Value, weight: u32| json!({"service": name, "port": 1, "weight": weight});
    let backends = [
        backend(json!({"name": "none"}), 0),
        backend(json!({"name": "a"}), 2),
        backend(Value::Null, 1),
    ];
    let router = with(json!([{"backends": backends}]));
    let found = [0, 1, 2].map(|random| outcome(&router, None, &mut request("GET h/"), random));
    assert_eq!(found, ["a", "a", "500"]);
}

/// A route with one rule: its order, hostname and match.
type Plain = (i64, &'static str, RouteMatch);

fn plain() -> impl Strategy<Value = Plain> {
    let hostname = prop::sample::select(&["", "*.c", "*.b.c", "a.b.c", "b.c"][..]);
    (0..2_i64, hostname, "(/[ab]){0,2}/", any::<[bool; 3]>()).prop_map(
        |(order, hostname, path, [exact, put, header])| {
            let conditions = RouteMatch {
                path: if exact {
                    RoutePath::Exact(path)
                } else {
                    RoutePath::Prefix(path)
                },
                method: put.then(|| "PUT".to_owned()),
                headers: header
                    .then(|| ("h".to_owned(), "1".to_owned()))
                    .into_iter()
                    .collect(),
                ..RouteMatch::default()
            };
            (order, hostname, conditions)
        },
    )
}

/// Gateway API's precedence, by comparing all routes.
fn by_the_book(routes: &BTreeMap<u8, Plain>, request: &Request<()>) -> String {
    let (host, path) = (head::host(request), request.uri().path());
    let ranked = routes.iter().filter_map(|(name, (order, hostname, of))| {
        let (is_exact, text) = match &of.path {
            RoutePath::Exact(text) => (true, text.as_str()),
            RoutePath::Prefix(text) | RoutePath::Regex(text) => (false, text.trim_end_matches('/')),
        };
        let has_host = hostname.is_empty()
            || host == *hostname
            || hostname
                .strip_prefix('*')
                .is_some_and(|end| host.ends_with(end));
        let has_path = path == text || (!is_exact && path.starts_with(&format!("{text}/")));
        let has_rest = (of.method.is_none() || request.method() == "PUT")
            && (of.headers.is_empty() || request.headers().contains_key("h"));
        let rank = (
            host == *hostname,
            hostname.len(),
            is_exact,
            text.len(),
            of.method.is_some(),
            of.headers.len(),
            -order,
            -i32::from(*name),
        );
        (has_host && has_path && has_rest).then_some((rank, name))
    });
    ranked
        .max()
        .map_or("404".to_owned(), |(_, name)| format!("s{name}"))
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn after_any_changes_the_index_agrees_with_a_comparison_of_all_routes(
        changes in prop::collection::vec((0..8_u8, prop::option::weighted(0.8, plain())), 0..24),
        lines in prop::collection::vec("(GET|PUT) (a\\.b\\.c|b\\.c|x\\.b\\.c|c)/([ab]/){0,2}[ab]?( h=1)?", 8),
    ) {
        let (mut router, mut routes) = (router(), BTreeMap::new());
        for (name, change) in changes {
            let item = change.as_ref().map(|(order, hostname, conditions)| {
                let hostnames = Vec::from_iter(Some(hostname).filter(|name| !name.is_empty()));
                let rule = json!({"hostnames": hostnames, "matches": [conditions], "backends": to(&format!("s{name}"))});
                route(json!({"order": order, "rules": [rule]}))
            });
            router.set(&name.to_string(), item.as_ref());
            routes.remove(&name);
            routes.extend(change.map(|route| (name, route)));
        }
        for line in lines {
            prop_assert_eq!(ask(&router, &line), by_the_book(&routes, &request(&line)), "{}", line);
        }
        routes.keys().for_each(|name| router.set(&name.to_string(), None));
        prop_assert!(router.index.is_empty());
    }
}

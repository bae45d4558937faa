//! Spellings of paths, and trusted proxies.

use super::*;

/// The Service and its path, or the status.
fn sent(router: &Router, path: &str) -> (String, String) {
    let mut request = request(&format!("GET h{path}"));
    (
        outcome(router, None, &mut request, 0),
        request.uri().path().to_owned(),
    )
}

fn guarded() -> Router {
    let access = json!({"allow": ["10.0.0.0/8"]});
    with(json!([
    {"backends": to("open")},
    {"matches": [{"path": {"prefix": "/p"}}], "backends": to("part")},
    {"matches": [{"path": {"prefix": "/r"}}], "rewrite": {"path": {"prefix": "/p"}}, "backends": to("part")},
    {"matches": [{"path": {"prefix": "/a"}}, {"path": {"prefix": "/p/a"}}, {"path": {"prefix": "/r/a"}}, {"path": {"prefix": "/:"}}], "access": access, "backends": to("guarded")},
    ]))
}

#[test]
fn a_path_arrives_as_it_was_sent_unless_that_gets_around_a_rule() {
    let (open, guarded) = (with(json!([{"backends": to("open")}])), guarded());
    for path in [
        "/x/group%2fapp",
        "/bucket//key",
        "/x/../y",
        "/%7Ex;v",
        "/x%5Cy",
    ] {
        for router in [&open, &guarded] {
            assert_eq!(sent(router, path), ("open".to_owned(), path.to_owned()));
        }
    }
    for (path, service, spelling) in [
        ("/a/x%2Fy//z", "guarded", "/a/x%2Fy//z"),
        ("/p/../a", "guarded", "/a"),
        ("/a/../x", "open", "/x"),
        ("/r//x%2Fy", "part", "/p/x%2Fy"),
    ] {
        assert_eq!(
            sent(&guarded, path),
            (service.to_owned(), spelling.to_owned())
        );
    }
    for path in [
        "/a%2Fx",
        "/a;v/x",
        "/x/%252e%252e/a",
        "/%3a",
        "/p/..%2Fx",
        "/x/..%5Ca",
        "/r/..%2Fr",
        "/x%00",
    ] {
        assert_eq!(sent(&guarded, path).0, "400", "{path}");
    }
}

/// A backend that takes some steps in some order. It shares no code with the proxy.
fn read_by(steps: &[u8], path: &str) -> String {
    steps.iter().fold(path.to_owned(), |path, step| match step {
        0 => path.replace("%2e", ".").replace("%61", "a"),
        1 => path.replace("%2f", "/").replace("%2F", "/"),
        2 => path.replace("%5C", "/"),
        3 => path
            .replace("%3A", ":")
            .replace("%3B", ";")
            .replace("%2e", ".")
            .replace("%61", "a"),
        4 => Vec::from_iter(path.split('/').map(|of| of.split(';').next().unwrap())).join("/"),
        5 => (0..4).fold(path, |path, _| path.replace("//", "/")),
        _ => path
            .split('/')
            .skip(1)
            .fold(String::new(), |done, segment| match segment {
                "." => done,
                ".." => done[..done.rfind('/').unwrap_or(0)].to_owned(),
                _ => format!("{done}/{segment}"),
            }),
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2048, rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn no_spelling_of_a_path_gets_past_access_control(
        path in "/((a|p|r|x|%61|%3A|\\.|\\.\\.|%2e%2e|)(|||;v|%3B)(/|/|%2f|%5C)){1,4}",
        steps in prop::collection::vec(0..7_u8, 0..12),
    ) {
        let (service, spelling) = sent(&guarded(), &path);
        let read = read_by(&steps, &spelling) + "/";
        if service == "open" || service == "part" {
            prop_assert!(!["/a/", "/p/a/", "/:/"].iter().any(|of| read.starts_with(of)), "{} as {}", spelling, read);
        }
        if service == "part" && crate::path::has_dots(&read_by(&[3, 1, 2, 4], &spelling)) {
            prop_assert!(read.starts_with("/p/"), "{} as {}", spelling, read);
        }
    }
}

#[test]
fn only_a_trusted_proxy_speaks_for_a_client() {
    let mut router = with(json!([{"httpsOnly": true, "backends": to("web")}]));
    for (trusted, hops, expected) in [
        (
            "192.0.2.0/24",
            "10.0.0.1,198.51.100.4,192.0.2.9",
            "198.51.100.4",
        ),
        ("192.0.2.0/24", "é,198.51.100.4:711", "198.51.100.4"),
        ("192.0.2.0/24", "10.0.0.1,unknown", "192.0.2.7"),
        ("203.0.113.0/24", "203.0.113.1", ""),
    ] {
        let settings = json!({"trustedProxies": [trusted], "clientHeader": "X-Forwarded-For", "forwardedHeaders": true});
        let listeners = json!([{"name": "http", "protocol": "HTTP", "port": 80}]);
        let gateway = json!({"Gateway": {"namespace": "shop", "name": "edge", "listeners": listeners, "settings": settings}});
        router.set("edge", Some(&from_value(gateway).unwrap()));
        let mut request = request(&format!(
            "GET h/ x-forwarded-for={hops} x-forwarded-proto=https"
        ));
        let found = outcome(&router, None, &mut request, 0);
        if expected.is_empty() {
            assert_eq!(found, "308 https://h/");
            continue;
        }
        let headers = ["x-forwarded-for", "x-forwarded-proto", "x-forwarded-port"]
            .map(|name| request.headers()[name].to_str().unwrap());
        assert_eq!(
            (found.as_str(), headers),
            ("web", [expected, "https", "443"])
        );
    }
}

#[test]
fn paths_stay_as_they_were_sent_unless_a_setting_normalises_them() {
    let mut router = router();
    let rules = json!([{"hostnames": ["*.example"], "backends": to("any")},
        {"hostnames": ["a.example"], "matches": [{"path": {"prefix": "/own"}}], "backends": to("own")}]);
    router.set(
        "a",
        Some(&route(
            json!({"singleLabelWildcards": true, "rules": rules}),
        )),
    );
    for (normalizes, keeps_paths) in [(None, true), (Some(false), true), (Some(true), false)] {
        let gateway = json!({"namespace": "shop", "name": "edge", "settings": {"normalizePaths": normalizes},
            "listeners": [{"name": "http", "protocol": "HTTP", "port": 80}]});
        router.set(
            "edge",
            Some(&from_value(json!({"Gateway": gateway})).unwrap()),
        );
        let ask = |line: &str| outcome(&router, None, &mut request(line), 0);
        assert_eq!(ask("GET a.example/own/a%2Fb") == "own", keeps_paths);
        assert_ne!(ask("GET a.example/other"), "any");
        let mut asked = request("GET a.example/own//b ssl-client-verify=SUCCESS");
        assert_eq!(outcome(&router, None, &mut asked, 0), "own");
        assert_eq!(asked.uri().path() == "/own//b", keeps_paths);
        assert!(!asked.headers().contains_key("ssl-client-verify"));
    }
}

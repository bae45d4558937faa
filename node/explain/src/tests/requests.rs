//! Ports under L7 rules.

use super::*;

/// Beside the plain rule for port 5432.
const RULES: &str = r#"{"endpointSelector":{"matchLabels":{"app":"db"}},"ingress":[{"toPorts":[
    {"ports":[{"port":"80"},{"port":"5432"}],"rules":{"http":[{"method":"GET"},{"path":"/in","headers":["X-Key: 7"]}]}}]}]}"#;

fn post(target: &str, key: &str) -> Sample {
    Sample::Http(HttpSample {
        method: "POST".to_owned(),
        host: String::new(),
        target: target.to_owned(),
        headers: Some(vec![("x-key".to_owned(), key.to_owned())]),
    })
}

pub(super) fn entering(world: World, destination: &str, request: Option<Sample>) -> Step {
    let question = Question {
        source: "shop/web-1".parse().unwrap(),
        destination: destination.parse().unwrap(),
        protocol: PROTOCOL_TCP,
        request,
    };
    let mut found = explain(&[world], &question).unwrap();
    found.ways[0].steps.pop().unwrap()
}

#[test]
fn a_request_gets_the_rule_that_allows_it_or_all_that_do_not() {
    use Verdict::{Allowed, Dropped, Partly};
    let all = ["method GET", "path /in, header X-Key: 7"];
    let tls = Sample::ServerName("db.example".to_owned());
    for (to, request, verdict, rules) in [
        ("shop/db-1:80", None, Partly, &all[..]),
        ("shop/db-1", None, Partly, &all[..]),
        (
            "shop/db-1:80",
            Some(post("/a/../in", "7")),
            Allowed,
            &all[1..],
        ),
        ("shop/db-1:80", Some(post("/in", "8")), Dropped, &all[..]),
        ("shop/db-1:80", Some(post("/a%2Fb", "7")), Dropped, &all[..]),
        ("shop/db-1:80", Some(tls), Dropped, &all[..]),
        ("shop/db-1:5432", Some(post("/in", "8")), Allowed, &all[..0]),
    ] {
        let step = entering(east(vec![cilium_policy(RULES)]), to, request);
        let listed = Vec::from_iter(step.rules.iter().map(|rule| rule.text.as_str()));
        assert_eq!((step.verdict, &*listed), (verdict, rules), "{step:?}");
        assert!(step.rules.iter().all(|rule| rule.ports == [80].into()));
    }
}

#[test]
fn without_a_proxy_such_a_port_is_closed() {
    let mut world = east(vec![cilium_policy(RULES)]);
    for report in world.reports.values_mut() {
        report.enforcement.lacks_proxy = true;
    }
    let step = entering(world, "shop/db-1:80", Some(post("/in", "7")));
    assert_eq!(step.verdict, Verdict::Dropped);
    assert!(step.text.contains("no working proxy"), "{}", step.text);
}

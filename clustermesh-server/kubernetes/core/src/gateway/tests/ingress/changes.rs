//! A change costs only the translations that depend on it, and gives the same plan as a fresh start.

use proptest::prelude::*;
use proptest::sample::select;

use super::*;

/// A controller that keeps running while the objects change.
struct Running {
    cluster: Cluster,
    state: State,
    planner: Planner,
    plan: Plan,
}

impl Running {
    fn new(objects: impl IntoIterator<Item = Value>) -> Self {
        let mut cluster = Cluster::new(&format!("{SERVICES}{EDGE}"));
        cluster.1 = Exposure::NodePort;
        cluster.0.extend(objects);
        Self {
            state: cluster.state(),
            cluster,
            planner: Planner::default(),
            plan: Plan::default(),
        }
    }

    /// Adds, replaces or deletes an object.
    fn put(&mut self, object: Value, exists: bool) {
        self.cluster.0.retain(|of| {
            of["kind"] != object["kind"] || of["metadata"]["name"] != object["metadata"]["name"]
        });
        self.cluster.0.extend(exists.then_some(object));
    }

    fn step(&mut self) -> Vec<Unit> {
        self.cluster.show(&mut self.state);
        self.planner
            .follow(&mut self.state, &mut self.plan)
            .unwrap_or_default()
    }

    /// The translations until all statuses are written.
    fn cost(&mut self) -> String {
        let mut units = self.step();
        for _ in 0..4 {
            if !self.plan.actions.is_empty() {
                self.cluster.perform(&self.plan);
                units.extend(self.step());
            }
        }
        assert_eq!(self.plan.actions, []);
        let names = units.iter().map(|unit| match unit {
            Unit::Classes => "classes",
            Unit::Gateway(name)
            | Unit::Ingress(name)
            | Unit::Route(_, name)
            | Unit::TlsPolicy(name) => name.1.as_str(),
        });
        Vec::from_iter(names).join(" ")
    }
}

fn object(kind: &str, name: &str, spec: &str) -> Value {
    let (namespace, name) = name.split_once('/').unwrap_or(("shop", name));
    let spec: Value = serde_saphyr::from_str(&format!("{{{spec}}}")).unwrap();
    json!({"kind": kind, "metadata": {"namespace": namespace, "name": name}, "spec": spec})
}

fn second_gateway() -> Value {
    object(
        "Gateway",
        "second",
        "gatewayClassName: clustermesh, listeners: [{name: http, port: 80, protocol: HTTP}]",
    )
}

fn service(name: &str, address: &str) -> Value {
    object(
        "Service",
        name,
        &format!("clusterIP: '{address}', ports: [{{port: 80}}]"),
    )
}

fn route(kind: &str, name: &str, parent: &str, backend: &str) -> Value {
    let rule = format!("backendRefs: [{{namespace: shop, name: {backend}, port: 80}}]");
    object(
        kind,
        name,
        &format!("parentRefs: [{{namespace: shop, {parent}}}], rules: [{{{rule}}}]"),
    )
}

#[test]
fn a_change_costs_the_same_among_few_and_many_routes() {
    let app = |name: &str, backend: &str| {
        let path = format!("a.example Specific /{name}(/|$)(.*) {backend}");
        ingress(name, "rewrite-target: /$2", &[&path])
    };
    let http = |name: &str, backend: &str| route("HTTPRoute", name, "name: edge", backend);
    for count in [3, 40] {
        let all = (0..count).flat_map(|at| {
            [
                app(&format!("i{at}"), "web"),
                http(&format!("r{at}"), "web"),
            ]
        });
        let refused = ingress("refused", "auth-type: basic", &["b.example Prefix / web"]);
        let mut running = Running::new(all.chain([refused, second_gateway()]));
        running.cost();
        assert_eq!(running.cost(), "", "a new listing");
        for (object, exists, expected) in [
            (service("other", "10.96.1.1"), true, ""),
            (service("mesh/server", "10.96.1.2"), true, ""),
            (
                json!({"kind": "Namespace", "metadata": {"name": "new", "labels": {}}}),
                true,
                "",
            ),
            (app("i1", "api"), true, "i1 i1"),
            (http("r1", "api"), true, "r1 r1"),
            (service("api", "10.96.1.3"), true, "i1 r1"),
            (app("new", "web"), true, "new new"),
            (app("i0", "web"), false, "i0"),
            (http("new", "web"), true, "new edge edge new"),
            (
                ingress("near", "use-regex: true", &["b.example Prefix /x web"]),
                true,
                "near refused near",
            ),
        ] {
            running.put(object.clone(), exists);
            assert_eq!(running.cost(), expected, "{object} among {count}");
        }
    }
}

fn any_ingress() -> impl Strategy<Value = Value> {
    let annotations = select(vec![
        "",
        "",
        "use-regex: true",
        "canary: true\ncanary-weight: 5",
        "from-to-www-redirect: true",
        "auth-type: basic",
        "auth-tls-secret: ca",
        "ssl-passthrough: true",
        "server-snippet: add_header a b;",
        "whitelist-source-range: 10.0.0.0/8",
        "auth-url: http://api.shop.svc/a",
        "auth-url: http://www.a.example/a",
    ]);
    let path = (
        select(vec![
            "a.example",
            "a.example",
            "www.a.example",
            "*.a.example",
            "-",
        ]),
        select(vec![
            "Prefix /",
            "Prefix /a",
            "Specific /a",
            "Specific /a/",
            "Specific /a/(?!x)",
        ]),
        select(vec!["web", "api"]),
    )
        .prop_map(|(host, path, service)| format!("{host} {path} {service}"));
    let ours = Some("clustermesh");
    (
        select(vec!["i1", "i2", "i3", "i4", "blog/i5"]),
        annotations,
        prop::collection::vec(path, 1..3),
        select(vec![ours, ours, ours, None, Some("nginx")]),
        any::<bool>(),
    )
        .prop_map(|(name, annotations, paths, class, has_tls)| {
            let paths = Vec::from_iter(paths.iter().map(String::as_str));
            let site = with(
                ingress(name, annotations, &paths),
                "ingressClassName",
                json!(class),
            );
            if has_tls { with_tls(site, "tls") } else { site }
        })
}

fn any_route() -> impl Strategy<Value = Value> {
    (
        select(vec!["HTTPRoute", "GRPCRoute"]),
        select(vec!["r1", "r2", "blog/r3"]),
        select(vec![
            "name: edge",
            "kind: ListenerSet, name: set",
            "group: '', kind: Service, name: web",
        ]),
        select(vec!["web", "api"]),
    )
        .prop_map(|(kind, name, parent, backend)| route(kind, name, parent, backend))
}

fn others() -> Vec<Value> {
    let listener = |port| format!("listeners: [{{name: l{port}, port: {port}, protocol: HTTP}}]");
    let gateway = "gatewayClassName: clustermesh, allowedListeners: {namespaces: {from: All}}";
    let tls = |name: &str, target: &str| {
        let validation = format!("hostname: {name}.example, wellKnownCACertificates: System");
        object(
            "BackendTLSPolicy",
            name,
            &format!("targetRefs: [{{name: {target}}}], validation: {{{validation}}}"),
        )
    };
    let mut class = object(
        "IngressClass",
        "/clustermesh",
        "controller: clustermesh.io/gateway",
    );
    class["metadata"]["annotations"] =
        json!({"ingressclass.kubernetes.io/is-default-class": "true"});
    let mut renewed = json!(secret(true));
    renewed["metadata"] = json!({"namespace": "shop", "name": "tls"});
    vec![
        class,
        renewed,
        second_gateway(),
        object(
            "ListenerSet",
            "set",
            &format!("parentRef: {{name: second}}, {}", listener(81)),
        ),
        settings::config(json!({"whitelist-source-range": "10.0.0.0/8", "use-gzip": "true"})),
        service("api", "10.96.1.1"),
        service("web", "None"),
        json!({"kind": "EndpointSlice", "addressType": "IPv4", "ports": [{"port": 80}], "endpoints": [{"addresses": ["10.1.0.1"]}],
            "metadata": {"namespace": "shop", "name": "web-1", "labels": {"kubernetes.io/service-name": "web"}}}),
        json!({"kind": "Namespace", "metadata": {"name": "blog", "labels": {}}}),
        object("Gateway", "edge", &format!("{gateway}, {}", listener(80))),
        object(
            "ListenerSet",
            "set",
            &format!("parentRef: {{name: edge}}, {}", listener(81)),
        ),
        object(
            "ReferenceGrant",
            "grant",
            "from: [{namespace: blog}], to: [{kind: Service}]",
        ),
        object(
            "AuthPolicy",
            "guard",
            "targetRef: {kind: HTTPRoute, name: r1}",
        ),
        object(
            "AuthPolicy",
            "guard",
            "targetRef: {kind: Gateway, name: edge}",
        ),
        object("AuthPolicy", "guard", "targetSelectors: [{kind: Service}]"),
        tls("p1", "web"),
        tls("p1", "api"),
        tls("p2", "api"),
    ]
}

/// An object, whether it exists, its age, and what else happens.
fn any_step() -> impl Strategy<Value = (Value, bool, u8, u8)> {
    let object = prop_oneof![3 => any_ingress(), 1 => any_route(), 2 => select(others())];
    (object, prop::bool::weighted(0.85), 0..4_u8, 0..8_u8)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn the_plan_after_any_changes_equals_one_from_scratch(steps in prop::collection::vec(any_step(), 1..60)) {
        let mut running = Running::new([]);
        for (mut object, exists, age, event) in steps {
            object["metadata"]["creationTimestamp"] = json!(format!("2026-01-01T00:00:0{age}Z"));
            running.put(object, exists);
            running.cluster.show(&mut running.state);
            if event == 0 {
                // The next change arrives before the translation.
                continue;
            } else if event == 1 {
                running.state.grants.is_listed = false;
                running.planner.follow(&mut running.state, &mut running.plan);
            }
            running.step();
            let fresh = running.cluster.state().plan(String::new()).unwrap();
            prop_assert_eq!(&running.plan.manifests, &fresh.manifests);
            prop_assert_eq!(&running.plan.notes, &fresh.notes);
            prop_assert_eq!(&running.plan.actions, &fresh.actions);
            if event > 4 {
                running.cluster.perform(&fresh);
            }
        }
    }
}

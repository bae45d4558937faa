//! The kinds beyond Gateway and HTTPRoute, and the fields that need them.

use super::*;

const BACKENDS: &str = "
- kind: Service
  metadata: {namespace: shop, name: api}
  spec:
    clusterIP: 10.96.0.6
    ports: [{name: a, port: 1, appProtocol: HTTPS}, {name: b, port: 2}, {name: dns, port: 53, protocol: UDP}]
";

/// A cluster with the Gateway `shop/edge`, and the ConfigMap `shop/ca`.
fn with_gateway(spec: &str, others: &str) -> Cluster {
    let gateway = format!(
        "- {{kind: Gateway, metadata: {{namespace: shop, name: edge}}, spec: {{gatewayClassName: clustermesh, {spec}}}}}"
    );
    let mut cluster = Cluster::new(&format!("{gateway}{BACKENDS}{others}"));
    let pem = rcgen::generate_simple_self_signed(["ca".to_owned()])
        .unwrap()
        .cert
        .pem();
    for (name, pem) in [("ca", pem.as_str()), ("broken", "text")] {
        let metadata = json!({"namespace": "shop", "name": name});
        cluster
            .0
            .push(json!({"kind": "ConfigMap", "metadata": metadata, "data": {"ca.crt": pem}}));
    }
    cluster.1 = Exposure::NodePort;
    cluster
}

/// A route of that Gateway with one rule.
fn route(kind: &str, name: &str, rule: &str) -> String {
    format!(
        "- {{kind: {kind}, metadata: {{namespace: shop, name: {name}}}, spec: {{parentRefs: [{{name: edge}}], rules: [{{{rule}}}]}}}}\n"
    )
}

fn of_each(list: &Value, read: impl Fn(&Value) -> Value) -> Value {
    list.as_array().unwrap().iter().map(read).collect()
}

const HTTP: &str = "listeners: [{name: http, port: 80, protocol: HTTP}]";

#[test]
fn each_kind_of_route_attaches_to_the_listeners_of_its_protocol() {
    let listeners = "listeners: [{name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: tls}]}}, \
        {name: tls, port: 443, protocol: TLS, hostname: a.example, tls: {mode: Passthrough}}, \
        {name: tcp, port: 53, protocol: TCP}, {name: udp, port: 53, protocol: UDP}]";
    let matches = "matches: [{method: {service: a.B, method: C}}, {method: {service: a.B}}, {method: {method: C}}]";
    let routes = [
        route(
            "GRPCRoute",
            "g",
            &format!("{matches}, backendRefs: [{{name: api, port: 2}}]"),
        ),
        route("TCPRoute", "t", "backendRefs: [{name: api, port: 53}]"),
        route("TLSRoute", "s", "backendRefs: [{name: api, port: 1}]"),
        route("UDPRoute", "u", "backendRefs: [{name: api, port: 53}]"),
    ];
    let mut cluster = with_gateway(listeners, &routes.concat());
    let routes = Value::from(specs(&cluster.settle(), KIND_PROXY_ROUTE));
    let found = of_each(&routes, |of| {
        let backend = &of["rules"][0]["backends"][0];
        json!([
            of["parents"][0]["listeners"],
            backend["port"],
            backend["protocol"],
            backend["service"].is_object()
        ])
    });
    assert_eq!(
        found,
        json!([
            [["https"], 2, "HTTP2", true],
            [["tcp"], 1, null, false],
            [["tls"], 1, null, true],
            [["udp"], 53, null, true]
        ])
    );
    assert_eq!(
        of_each(&routes[0]["rules"][0]["matches"], |of| of["path"].clone()),
        json!([{"exact": "/a.B/C"}, {"prefix": "/a.B"}, {"regex": "/(?:[^/]+)/(?:C)"}])
    );
    assert_eq!(
        reasons(&cluster.find("TCPRoute", "t")["status"]["parents"][0]),
        "Accepted !BackendNotFound"
    );
    let listeners = &cluster.find("Gateway", "edge")["status"]["listeners"];
    assert_eq!(
        of_each(listeners, |of| of["attachedRoutes"].clone()),
        json!([1, 1, 1, 1])
    );
    let ports = &cluster.find("Service", "gateway-")["spec"]["ports"];
    assert_eq!(
        of_each(ports, |of| json!([of["port"], of["protocol"]])),
        json!([[53, "TCP"], [53, "UDP"], [443, "TCP"]])
    );
}

#[test]
fn all_fields_of_a_rule_reach_the_manifest() {
    let rule = "name: all, timeouts: {backendRequest: 10m}, retry: {codes: [503], backoff: 1s}, \
        sessionPersistence: {sessionName: s, absoluteTimeout: 1h, cookieConfig: {lifetimeType: Permanent}}, \
        matches: [{headers: [{name: A, type: RegularExpression, value: 'x+'}, {name: a, value: second}]}], \
        filters: [{type: CORS, cors: {allowOrigins: ['*'], maxAge: 9}}, \
          {type: RequestMirror, requestMirror: {backendRef: {name: none, port: 80}}}, \
          {type: RequestMirror, requestMirror: {backendRef: {name: web, port: 80}, percent: 5}}], \
        backendRefs: [{name: web, port: 80, filters: [{type: RequestHeaderModifier, requestHeaderModifier: {remove: [b]}}]}]";
    let mut cluster = with_gateway(HTTP, &route("HTTPRoute", "r", rule));
    let web = json!({"service": {"namespace": "shop", "name": "web"}, "port": 80, "clusterIP": "10.96.0.5"});
    let mut backend = web.clone();
    merge_patch(
        &mut backend,
        &json!({"weight": 1, "filters": {"requestHeaders": {"remove": ["b"]}}}),
    );
    assert_eq!(
        specs(&cluster.settle(), KIND_PROXY_ROUTE)[0]["rules"][0],
        json!({"name": "all", "matches": [{"path": {"prefix": "/"}, "headerRegexes": {"a": "x+"}}],
            "cors": {"allowOrigins": ["*"], "maxAgeSeconds": 9}, "mirrors": [{"backend": web, "numerator": 5}],
            "timeoutMs": 0, "backendTimeoutMs": 600_000, "retry": {"codes": [503], "backoffMs": 1000},
            "session": {"name": "s", "lifetimeSeconds": 3600, "permanent": true}, "backends": [backend]})
    );
    assert_eq!(
        reasons(&cluster.find("HTTPRoute", "r")["status"]["parents"][0]),
        "Accepted !BackendNotFound"
    );
}

#[test]
fn a_rule_is_closed_unless_its_external_auth_works() {
    for (auth, expected) in [
        (
            "protocol: HTTP, backendRef: {name: web, port: 80}, http: {path: /check}",
            json!([null, "/check$request_uri"]),
        ),
        (
            "protocol: HTTP, backendRef: {name: none, port: 80}",
            json!([500, null]),
        ),
        (
            "protocol: GRPC, backendRef: {name: web, port: 80}",
            json!([500, null]),
        ),
    ] {
        let rule = format!(
            "filters: [{{type: ExternalAuth, externalAuth: {{{auth}}}}}], backendRefs: [{{name: web, port: 80}}]"
        );
        let plan = with_gateway(HTTP, &route("HTTPRoute", "r", &rule)).settle();
        let rule = &specs(&plan, KIND_PROXY_ROUTE)[0]["rules"][0];
        assert_eq!(
            json!([rule["status"], rule["access"]["external"]["target"]]),
            expected
        );
    }
}

#[test]
fn imports_and_headless_services_are_backends() {
    let others = "
- {kind: ServiceImport, metadata: {namespace: shop, name: web}, spec: {ips: [10.96.0.9], ports: [{port: 81, protocol: TCP}]}}
- {kind: Service, metadata: {namespace: shop, name: pods}, spec: {clusterIP: None, ports: [{name: p, port: 80}]}}
- kind: EndpointSlice
  metadata: {namespace: shop, name: pods-1, labels: {kubernetes.io/service-name: pods}}
  addressType: IPv4
  ports: [{name: p, port: 3000}, {name: other, port: 9}]
  endpoints:
    - {addresses: [10.1.0.1]}
    - {addresses: [10.1.0.2], conditions: {ready: false, serving: true, terminating: true}}
";
    let rule = "backendRefs: [{group: multicluster.x-k8s.io, kind: ServiceImport, name: web, port: 81}, {name: pods, port: 80}]";
    let mut cluster = with_gateway(HTTP, &(others.to_owned() + &route("HTTPRoute", "r", rule)));
    let backends = specs(&cluster.settle(), KIND_PROXY_ROUTE)[0]["rules"][0]["backends"].take();
    assert_eq!(
        of_each(&backends, |of| json!([
            of["service"]["name"],
            of["clusterIP"],
            of["endpoints"]
        ])),
        json!([
            ["clusterset-web", "10.96.0.9", null],
            ["pods", null, ["10.1.0.1:3000"]]
        ])
    );
}

#[test]
fn the_oldest_policy_of_a_port_applies_and_an_invalid_one_closes_it() {
    let policy = |name: &str, year: u32, section: &str, ca: &str| {
        format!(
            "- {{kind: BackendTLSPolicy, metadata: {{namespace: shop, name: {name}, creationTimestamp: '{year}-01-01T00:00:00Z'}}, \
             spec: {{targetRefs: [{{name: api, {section}}}], validation: {{hostname: {name}.example, caCertificateRefs: [{{name: {ca}}}]}}}}}}\n"
        )
    };
    let objects = [
        route(
            "HTTPRoute",
            "r",
            "backendRefs: [{name: api, port: 1}, {name: api, port: 2}]",
        ),
        policy("late", 2026, "sectionName: a", "ca"),
        policy("old", 2025, "sectionName: a", "ca"),
        policy("typo", 2025, "sectionName: z", "ca"),
        policy("whole", 2024, "kind: Service", "broken"),
    ];
    let spec = format!("{HTTP}, tls: {{backend: {{clientCertificateRef: {{name: tls}}}}}}");
    let mut cluster = with_gateway(&spec, &objects.concat());
    let route = specs(&cluster.settle(), KIND_PROXY_ROUTE).remove(0);
    assert_eq!(
        route["parents"][0]["clientCertificate"]["name"],
        "gateway.tls"
    );
    let backends = &route["rules"][0]["backends"];
    assert_eq!(backends[0]["tls"]["serverName"], "old.example");
    assert!(backends[1]["service"].is_null(), "{backends}");
    for (name, expected) in [
        ("late", "!Conflicted ResolvedRefs"),
        ("old", "Accepted ResolvedRefs"),
        ("typo", "!TargetNotFound ResolvedRefs"),
        ("whole", "!NoValidCACertificate !InvalidCACertificateRef"),
    ] {
        assert_eq!(
            reasons(&cluster.find("BackendTLSPolicy", name)["status"]["ancestors"][0]),
            expected
        );
    }
    cluster.0.retain(|of| of["kind"] != "BackendTLSPolicy");
    cluster.settle();
    assert_eq!(
        reasons(&cluster.find("HTTPRoute", "r")["status"]["parents"][0]),
        "Accepted !UnsupportedProtocol"
    );
}

#[test]
fn a_policy_of_older_crds_applies_and_gets_its_status_in_its_own_version() {
    for (version, spec) in [
        (
            "v1alpha3",
            "targetRefs: [{name: api}], validation: {hostname: a.example, caCertificateRefs: [{name: ca}]}",
        ),
        (
            "v1alpha2",
            "targetRef: {name: api}, tls: {hostname: a.example, caCertRefs: [{name: ca}]}",
        ),
        (
            "v1alpha2",
            "targetRef: {name: api}, tls: {hostname: a.example, wellKnownCACerts: System}",
        ),
    ] {
        let route = route("HTTPRoute", "r", "backendRefs: [{name: api, port: 1}]");
        let objects = format!(
            "{route}- {{apiVersion: gateway.networking.k8s.io/{version}, kind: BackendTLSPolicy, \
             metadata: {{namespace: shop, name: p}}, spec: {{{spec}}}}}\n"
        );
        let plan = with_gateway(HTTP, &objects)
            .state()
            .plan(String::new())
            .unwrap();
        let backend = &specs(&plan, KIND_PROXY_ROUTE)[0]["rules"][0]["backends"][0];
        assert_eq!(backend["tls"]["serverName"], "a.example", "{spec}");
        let status = plan.actions.iter().find(|of| of.name.1 == "p").unwrap();
        assert_eq!(status.resource.version, version);
    }
}

#[test]
fn a_port_whose_authority_is_invalid_is_not_served() {
    let listener = |port: u16| {
        format!(
            "{{name: p{port}, port: {port}, protocol: HTTPS, tls: {{certificateRefs: [{{name: tls}}]}}}}"
        )
    };
    let spec = format!(
        "listeners: [{}], tls: {{frontend: {{default: {{validation: {{caCertificateRefs: [{{name: ca}}]}}}}, \
         perPort: [{{port: 2, tls: {{validation: {{caCertificateRefs: [{{name: broken}}]}}}}}}, {{port: 3, tls: {{}}}}]}}}}",
        [1, 2, 3].map(listener).join(", ")
    );
    let mut cluster = with_gateway(&spec, "");
    let served = specs(&cluster.settle(), KIND_PROXY_GATEWAY)[0]["listeners"].take();
    let found = of_each(&served, |of| {
        json!([of["port"], of["clientValidation"]["ca"].is_string()])
    });
    assert_eq!(found, json!([[1, true], [3, false]]));
    assert_eq!(
        reasons(&cluster.find("Gateway", "edge")["status"]["listeners"][1]),
        "!NoValidCACertificate !Invalid !InvalidCACertificateRef !NoConflicts"
    );
}

#[test]
fn a_listener_set_needs_the_gateways_consent_and_cannot_displace_a_listener() {
    let set = |namespace: &str, name: &str, listeners: &str| {
        format!(
            "- {{kind: ListenerSet, metadata: {{namespace: {namespace}, name: {name}}}, spec: {{parentRef: {{namespace: shop, name: edge}}, listeners: [{listeners}]}}}}\n"
        )
    };
    let many =
        Vec::from_iter((0..600).map(|at| {
            format!("{{name: l{at}, port: 80, protocol: HTTP, hostname: h{at}.example}}")
        }));
    let objects = [
        set("blog", "foreign", "{name: http, port: 81, protocol: HTTP}"),
        set(
            "shop",
            "good",
            "{name: http, port: 80, protocol: HTTP, hostname: a.example}, {name: tcp, port: 80, protocol: TCP}",
        ),
        set(
            "shop",
            "late",
            "{name: http, port: 80, protocol: HTTP, hostname: a.example}",
        ),
        set("shop", "many", &many.join(", ")),
        route("HTTPRoute", "r", "").replace("{name: edge}", "{kind: ListenerSet, name: good}"),
    ];
    let mut cluster = with_gateway(
        &format!("{HTTP}, allowedListeners: {{namespaces: {{from: Same}}}}"),
        &objects.concat(),
    );
    let plan = cluster.settle();
    let served = specs(&plan, KIND_PROXY_GATEWAY)[0]["listeners"].take();
    assert_eq!(
        (served.as_array().unwrap().len(), &served[0]["name"]),
        (512, &json!("http"))
    );
    assert_eq!(
        specs(&plan, KIND_PROXY_ROUTE)[0]["parents"][0]["listeners"],
        json!([served[1]["name"]])
    );
    for (name, expected) in [
        ("foreign", "!NotAllowed !NotAllowed"),
        ("good", "ListenersNotValid Programmed"),
        ("late", "!ListenersNotValid !ListenersNotValid"),
    ] {
        assert_eq!(
            reasons(&cluster.find("ListenerSet", name)["status"]),
            expected
        );
    }
    assert_eq!(
        reasons(&cluster.find("ListenerSet", "good")["status"]["listeners"][1]),
        "!ProtocolConflict !ProtocolConflict ResolvedRefs ProtocolConflict"
    );
    let status = &cluster.find("Gateway", "edge")["status"];
    assert_eq!(
        (reasons(status).as_str(), &status["attachedListenerSets"]),
        ("Accepted Programmed", &json!(2))
    );
}

#[test]
fn a_gateway_is_programmed_only_with_the_address_that_it_asks_for() {
    let mut cluster = with_gateway(&format!("{HTTP}, addresses: [{{value: 203.0.113.7}}]"), "");
    cluster.1 = Exposure::LoadBalancer;
    cluster.settle();
    assert_eq!(
        cluster.find("Service", "gateway-")["spec"]["loadBalancerIP"],
        "203.0.113.7"
    );
    for (got, expected) in [
        ("203.0.113.9", "Accepted !AddressNotUsable"),
        ("203.0.113.7", "Accepted Programmed"),
    ] {
        cluster.find("Service", "gateway-")["status"] =
            json!({"loadBalancer": {"ingress": [{"ip": got}]}});
        cluster.settle();
        assert_eq!(
            reasons(&cluster.find("Gateway", "edge")["status"]),
            expected
        );
    }
    let features = &cluster.find("GatewayClass", "clustermesh")["status"]["supportedFeatures"];
    let names = Vec::from_iter(
        features
            .as_array()
            .unwrap()
            .iter()
            .map(|of| of["name"].as_str().unwrap()),
    );
    assert!(
        names.is_sorted() && names.contains(&"GatewayStaticAddresses"),
        "{names:?}"
    );
}

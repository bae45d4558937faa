mod foreign;
mod ingress;
mod kinds;
mod mesh;

use std::collections::BTreeMap;

use clustermesh_api::manifest::{KIND_PROXY_CERTIFICATE, KIND_PROXY_GATEWAY, KIND_PROXY_ROUTE};
use clustermesh_kubernetes_admin::certificates::check_pair;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, from_value, json};

use super::addresses::proxy;
use super::api::{Custom, RouteKind};
use super::authorities::bundle;
use super::names::Name;
use super::plan::{Plan, Verb};
use super::planner::{Planner, Unit};
use super::secrets::SecretParts;
use super::settings::Settings;
use super::slices::headless_slice;
use super::state::State;
use super::{CONTROLLER, Exposure};

const CLUSTER: &str = r#"
- {kind: Namespace, metadata: {name: blog, labels: {team: web}}}
- {kind: Service, metadata: {namespace: shop, name: web}, spec: {clusterIP: 10.96.0.5, ports: [{name: http, port: 80}]}}
- {kind: Pod, metadata: {namespace: mesh, name: p, labels: {app.kubernetes.io/name: clustermesh-proxy}}, spec: {nodeName: n1, containers: []},
   status: {hostIPs: [{ip: 192.0.2.1}], conditions: [{type: Ready, status: "True"}]}}
- {kind: IngressClass, metadata: {name: clustermesh}, spec: {controller: clustermesh.io/gateway}}
- {kind: GatewayClass, metadata: {name: clustermesh}, spec: {controllerName: clustermesh.io/gateway}}
"#;
const EDGE: &str = "
- kind: Gateway
  metadata: {namespace: shop, name: edge}
  spec:
    gatewayClassName: clustermesh
    listeners:
      - {name: http, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: Selector, selector: {matchLabels: {team: web}}}}}
      - {name: https, port: 443, protocol: HTTPS, hostname: '*.example', tls: {certificateRefs: [{name: tls}]}}
";

/// The objects of an API server.
struct Cluster(Vec<Value>, Exposure);

fn secret(has_own_key: bool) -> Secret {
    let made = rcgen::generate_simple_self_signed(["a.example".to_owned()]).unwrap();
    let key = if has_own_key {
        made.signing_key
    } else {
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()
    };
    let data = [
        ("tls.crt", made.cert.pem()),
        ("tls.key", key.serialize_pem()),
    ];
    Secret {
        data: Some(
            data.map(|(key, pem)| (key.to_owned(), ByteString(pem.into_bytes())))
                .into(),
        ),
        ..Secret::default()
    }
}

fn merge_patch(into: &mut Value, patch: &Value) {
    match patch.as_object() {
        Some(fields) => fields
            .iter()
            .for_each(|(key, value)| merge_patch(&mut into[key], value)),
        None => *into = patch.clone(),
    }
}

impl Planner {
    /// Brings `plan` up to date, as the writer and the events see it. Returns the units that were translated.
    fn follow(&mut self, state: &mut State, plan: &mut Plan) -> Option<Vec<Unit>> {
        let round = self.update(state, &plan.now)?;
        for (key, json) in round.update.manifests {
            plan.manifests.remove(&key);
            plan.manifests.extend(json.map(|json| (key, json)));
        }
        if round.has_new_notes {
            plan.notes = self.notes.clone();
        }
        plan.actions = self
            .actions()
            .chain(&self.gateways().actions)
            .cloned()
            .collect();
        Some(
            round
                .translated
                .iter()
                .map(|unit| Unit::clone(unit))
                .collect(),
        )
    }
}

impl State {
    /// Translates all objects from scratch.
    fn plan(mut self, now: String) -> Option<Plan> {
        let mut plan = Plan {
            now,
            ..Plan::default()
        };
        Planner::default().follow(&mut self, &mut plan)?;
        Some(plan)
    }
}

impl Cluster {
    fn new(yaml: &str) -> Self {
        let mut objects: Vec<Value> = serde_saphyr::from_str(&format!("{CLUSTER}{yaml}")).unwrap();
        for (namespace, name, is_valid) in [
            ("shop", "tls", true),
            ("shop", "mixed", false),
            ("blog", "tls", true),
        ] {
            let mut object = json!(secret(is_valid));
            object["metadata"] = json!({"namespace": namespace, "name": name});
            objects.push(object);
        }
        Self(objects, Exposure::LoadBalancer)
    }

    fn listed<K: serde::de::DeserializeOwned, T>(
        &self,
        kind: &str,
        read: fn(K) -> T,
    ) -> BTreeMap<Name, T> {
        let all = self
            .0
            .iter()
            .filter(|object| object["kind"] == kind)
            .map(|object| {
                let text = |key: &str| {
                    object["metadata"][key]
                        .as_str()
                        .unwrap_or_default()
                        .to_owned()
                };
                (
                    (text("namespace"), text("name")),
                    read(from_value(object.clone()).unwrap()),
                )
            });
        all.collect()
    }

    /// Lists all objects again.
    fn show(&self, state: &mut State) {
        state
            .namespaces
            .replace(self.listed("Namespace", |of: Value| {
                from_value(of["metadata"]["labels"].clone()).unwrap()
            }));
        let secrets = self
            .listed("Secret", |secret| SecretParts::read(secret, check_pair))
            .into_iter();
        state.opaque_secrets.replace(
            secrets
                .filter_map(|(name, read)| Some((name, read?)))
                .collect(),
        );
        state.services.replace(self.listed("Service", |of| of));
        state.secrets.is_listed = true;
        state
            .configs
            .replace(self.listed("ConfigMap", Settings::read));
        state.proxies.replace(self.listed("Pod", proxy));
        state
            .ingress_classes
            .replace(self.listed("IngressClass", |of| of));
        state.ingresses.replace(self.listed("Ingress", |of| of));
        state
            .classes
            .replace(self.listed("GatewayClass", Custom::read));
        state.gateways.replace(self.listed("Gateway", Custom::read));
        state
            .listener_sets
            .replace(self.listed("ListenerSet", Custom::read));
        state
            .grants
            .replace(self.listed("ReferenceGrant", Custom::read));
        state
            .tls_policies
            .replace(self.listed("BackendTLSPolicy", Custom::read));
        state.imports.replace(self.listed("ServiceImport", |of| of));
        let bundles = self.listed("ConfigMap", bundle).into_iter();
        state.bundles.replace(
            bundles
                .filter_map(|(name, read)| Some((name, read?)))
                .collect(),
        );
        state
            .slices
            .replace(self.listed("EndpointSlice", |of| headless_slice(of).unwrap()));
        state.foreign_kinds.is_listed = true;
        state
            .foreign
            .replace(self.0.iter().filter_map(foreign::read).collect());
        for kind in RouteKind::ALL {
            state.routes[kind as usize].replace(self.listed(kind.name(), Custom::read));
        }
    }

    fn state(&self) -> State {
        let mut state = State::new("mesh".to_owned(), self.1);
        self.show(&mut state);
        state
    }

    /// Carries plans out until one has nothing to write, although the time changes.
    fn settle(&mut self) -> Plan {
        for second in 0..4 {
            let plan = self
                .state()
                .plan(format!("2026-01-01T00:00:0{second}Z"))
                .unwrap();
            if plan.actions.is_empty() {
                return plan;
            }
            self.perform(&plan);
        }
        panic!("the controller writes for ever");
    }

    fn perform(&mut self, plan: &Plan) {
        for action in &plan.actions {
            let is_meant = |of: &Value| {
                of["kind"] == action.resource.kind && of["metadata"]["name"] == action.name.1
            };
            match &action.verb {
                Verb::Status(patch) => {
                    merge_patch(self.0.iter_mut().find(|of| is_meant(of)).unwrap(), patch)
                }
                Verb::Delete => self.0.retain(|of| !is_meant(of)),
                Verb::Apply(object) | Verb::Create(object) => {
                    self.0.retain(|of| !is_meant(of));
                    let mut object = object.clone();
                    object["metadata"]["namespace"] = json!(action.name.0);
                    self.0.push(object);
                }
            }
        }
    }

    fn find(&mut self, kind: &str, start: &str) -> &mut Value {
        let mut all = self.0.iter_mut();
        all.find(|of| {
            of["kind"] == kind && of["metadata"]["name"].as_str().unwrap().starts_with(start)
        })
        .unwrap()
    }
}

/// The reasons of all conditions, with `!` before the false ones.
fn reasons(of: &Value) -> String {
    let reason = |of: &Value| {
        format!(
            "{}{}",
            if of["status"] == "True" { "" } else { "!" },
            of["reason"].as_str().unwrap()
        )
    };
    Vec::from_iter(of["conditions"].as_array().unwrap().iter().map(reason)).join(" ")
}

fn specs(plan: &Plan, kind: &str) -> Vec<Value> {
    let of_kind = plan.manifests.iter().filter(|(key, _)| key.kind == kind);
    of_kind
        .map(|(_, json)| serde_json::from_slice::<Value>(json).unwrap()["spec"].take())
        .collect()
}

fn notes(plan: &Plan) -> String {
    Vec::from_iter(
        plan.notes
            .iter()
            .map(|note| format!("{} {}: {}", note.name, note.reason, note.message)),
    )
    .join("\n")
}

#[test]
fn programmed_waits_for_the_nodes_once_for_each_generation() {
    use super::applied::{Outcomes, hold_back};
    let mut cluster = Cluster::new(EDGE);
    cluster.1 = Exposure::NodePort;
    cluster.settle();
    cluster.find("Gateway", "edge")["status"] = json!({});
    let mut second = 0;
    // Returns the reasons of the Gateway, and the number of writes.
    let mut step = |cluster: &mut Cluster, outcome: Option<Result<(), String>>| {
        second += 1;
        let state = cluster.state();
        let plan = || {
            cluster
                .state()
                .plan(format!("2026-01-02T00:00:{second:02}Z"))
                .unwrap()
        };
        let awaited = hold_back(&state, &mut plan(), &Outcomes::new()).into_iter();
        let known = awaited.filter_map(|(key, json)| Some((key, (json, outcome.clone()?))));
        let mut plan = plan();
        hold_back(&state, &mut plan, &known.collect());
        let gateway = cluster.find("Gateway", "edge");
        for action in &plan.actions {
            if let Verb::Status(patch) = &action.verb {
                merge_patch(gateway, patch);
            }
        }
        let status = &gateway["status"];
        let listener = reasons(&status["listeners"][1]);
        assert_eq!(listener.contains("!Pending"), reasons(status).contains('!'));
        (reasons(status), plan.actions.len())
    };
    let (pending, done) = ("Accepted !Pending", "Accepted Programmed");
    let lags = || Some(Err("n1 lags".to_owned()));
    for (generation, outcome, expected, writes) in [
        (1, None, pending, 1),
        (1, lags(), pending, 1),
        (1, lags(), pending, 0),
        (1, Some(Ok(())), done, 1),
        (1, lags(), done, 0),
        (2, lags(), pending, 1),
        (2, Some(Ok(())), done, 1),
    ] {
        cluster.find("Gateway", "edge")["metadata"]["generation"] = json!(generation);
        assert_eq!(step(&mut cluster, outcome), (expected.to_owned(), writes));
    }
}

#[test]
fn one_value_of_the_chart_starts_the_proxy_and_grants_the_secrets() {
    for is_on in [false, true] {
        let chart = clustermesh_kubernetes_admin::chart::render(
            "mesh",
            "",
            &[format!("gateway.enabled={is_on}")],
        )
        .unwrap();
        for text in [
            "name: clustermesh-proxy",
            "--gateways=LoadBalancer",
            "resources: [secrets]\n    verbs: [list, watch]",
            CONTROLLER,
        ] {
            assert_eq!(chart.contains(text), is_on, "{text}");
        }
    }
}

#[test]
fn a_gateway_gets_the_address_of_its_service_and_keeps_its_ports() {
    let mut cluster = Cluster::new(EDGE);
    let plan = cluster.settle();
    assert_eq!(
        reasons(&cluster.find("Gateway", "edge")["status"]),
        "Accepted !AddressNotAssigned"
    );
    assert_eq!(
        specs(&plan, KIND_PROXY_CERTIFICATE).len(),
        1,
        "unused Secrets stay in Kubernetes"
    );
    let service = cluster.find("Service", "gateway-shop-edge-");
    for key in [
        "gateway.networking.k8s.io/gateway-name",
        "io.cilium.gateway/owning-gateway",
    ] {
        assert_eq!(service["metadata"]["labels"][key], "edge");
    }
    let gateway = &specs(&plan, KIND_PROXY_GATEWAY)[0];
    assert_eq!(gateway["nodes"], json!(["n1"]));
    assert_eq!(
        gateway["listeners"][1]["hostPort"],
        service["spec"]["ports"][1]["targetPort"]
    );
    service["spec"]["ports"][1]["targetPort"] = json!(24_001);
    assert_eq!(
        specs(&cluster.settle(), KIND_PROXY_GATEWAY)[0]["listeners"][1]["hostPort"],
        24_001
    );
    cluster.find("Service", "gateway-")["status"] =
        json!({"loadBalancer": {"ingress": [{"ip": "203.0.113.9"}]}});
    let gateway = &specs(&cluster.settle(), KIND_PROXY_GATEWAY)[0];
    assert_eq!(gateway["loadBalancerIPs"], json!(["203.0.113.9"]));
    let status = &cluster.find("Gateway", "edge")["status"];
    assert_eq!(reasons(status), "Accepted Programmed");
    assert_eq!(
        status["addresses"],
        json!([{"type": "IPAddress", "value": "203.0.113.9"}])
    );

    cluster.0.retain(|of| of["kind"] != "Gateway");
    let mut state = cluster.state();
    state.gateways.is_listed = false;
    assert!(
        state.plan(String::new()).unwrap().actions.is_empty(),
        "the Gateway may still exist"
    );
    assert!(cluster.settle().manifests.is_empty());
    assert_eq!(cluster.state().services.of("mesh").count(), 0);
}

#[test]
fn each_listener_says_what_is_wrong_and_the_others_are_served() {
    let mut cluster = Cluster::new(&format!(
        "{EDGE}
- kind: Gateway
  metadata: {{namespace: shop, name: late, creationTimestamp: '2026-01-01T00:00:00Z'}}
  spec:
    gatewayClassName: clustermesh
    listeners:
      - {{name: good, port: 1, protocol: HTTP}}
      - {{name: taken, port: 80, protocol: HTTP}}
      - {{name: sctp, port: 2, protocol: SCTP}}
      - {{name: missing, port: 3, protocol: HTTPS, tls: {{certificateRefs: [{{name: none}}]}}}}
      - {{name: mixed, port: 4, protocol: HTTPS, tls: {{certificateRefs: [{{name: mixed}}]}}}}
      - {{name: foreign, port: 5, protocol: HTTPS, tls: {{certificateRefs: [{{namespace: blog, name: tls}}]}}}}
      - {{name: mutual, port: 6, protocol: HTTPS, tls: {{certificateRefs: [{{name: tls}}], frontendValidation: {{a: b}}}}}}
"
    ));
    cluster.1 = Exposure::HostNetwork;
    let plan = cluster.settle();
    let status = &cluster.find("Gateway", "late")["status"];
    assert_eq!(reasons(status), "ListenersNotValid Programmed");
    assert_eq!(status["addresses"][0]["value"], "192.0.2.1");
    let expected = [
        "Accepted Programmed ResolvedRefs",
        "!PortUnavailable !Invalid ResolvedRefs",
        "!UnsupportedProtocol !Invalid ResolvedRefs",
        "Accepted !Invalid !InvalidCertificateRef",
        "Accepted !Invalid !InvalidCertificateRef",
        "Accepted !Invalid !RefNotPermitted",
        "!UnsupportedValue !Invalid ResolvedRefs",
    ];
    let found = status["listeners"].as_array().unwrap().iter().map(reasons);
    assert_eq!(
        Vec::from_iter(found),
        expected.map(|text| format!("{text} !NoConflicts"))
    );
    let served = json!([{"name": "good", "protocol": "HTTP", "port": 1, "hostPort": 1}]);
    assert_eq!(specs(&plan, KIND_PROXY_GATEWAY)[1]["listeners"], served);
    assert!(plan.manifests.keys().all(|key| key.namespace != "blog"));
}

#[test]
fn a_wildcard_listener_does_not_get_the_hostname_of_one_that_is_not_served() {
    let mut cluster = Cluster::new(&format!(
        "{EDGE}      - {{name: missing, port: 443, protocol: HTTPS, hostname: a.example, tls: {{certificateRefs: [{{name: none}}]}}}}
      - {{name: mutual, port: 443, protocol: HTTPS, hostname: b.example, tls: {{certificateRefs: [{{name: tls}}], frontendValidation: {{a: b}}}}}}
"
    ));
    let listeners = specs(&cluster.settle(), KIND_PROXY_GATEWAY)[0]["listeners"].take();
    let closed = listeners.as_array().unwrap()[2..].iter();
    assert_eq!(
        Value::from_iter(closed.map(|of| json!([of["name"], of["hostname"], of["certificates"]]))),
        json!([
            ["closed.2", "a.example", null],
            ["closed.3", "b.example", null]
        ])
    );
}

#[test]
fn a_route_of_another_namespace_needs_the_listeners_consent_and_a_grant() {
    let mut cluster = Cluster::new(&format!(
        "{EDGE}
- kind: HTTPRoute
  metadata: {{namespace: blog, name: posts}}
  spec:
    parentRefs:
      - {{namespace: shop, name: edge}}
      - {{namespace: shop, name: edge, sectionName: https}}
      - {{namespace: shop, name: edge, port: 81}}
      - {{name: theirs}}
    rules: [{{backendRefs: [{{namespace: shop, name: web, port: 80, weight: 3}}]}}]
  status: {{parents: [{{controllerName: other.example/x, parentRef: {{name: theirs}}, conditions: []}}]}}
"
    ));
    let route = specs(&cluster.settle(), KIND_PROXY_ROUTE).remove(0);
    assert_eq!(
        route["parents"],
        json!([{"gateway": {"namespace": "shop", "name": "gateway.edge"}, "listeners": ["http"]}])
    );
    assert_eq!(
        route["rules"][0]["backends"],
        json!([{"port": 1, "weight": 3}])
    );
    let parents = cluster.find("HTTPRoute", "posts")["status"]["parents"]
        .as_array_mut()
        .unwrap();
    let expected = [
        "",
        "Accepted !RefNotPermitted",
        "!NotAllowedByListeners !RefNotPermitted",
        "!NoMatchingParent !RefNotPermitted",
    ];
    assert_eq!(Vec::from_iter(parents.iter().map(reasons)), expected);
    // The other controller puts its entry last.
    parents.rotate_left(1);
    assert!(
        cluster
            .state()
            .plan(String::new())
            .unwrap()
            .actions
            .is_empty()
    );
    assert_eq!(
        cluster.find("Gateway", "edge")["status"]["listeners"][0]["attachedRoutes"],
        1
    );

    let from =
        json!([{"group": "gateway.networking.k8s.io", "kind": "HTTPRoute", "namespace": "blog"}]);
    cluster.0.push(
        json!({"kind": "ReferenceGrant", "metadata": {"namespace": "shop", "name": "g"},
        "spec": {"from": from, "to": [{"group": "", "kind": "Service"}]}}),
    );
    let route = specs(&cluster.settle(), KIND_PROXY_ROUTE).remove(0);
    assert_eq!(route["rules"][0]["backends"][0]["clusterIP"], "10.96.0.5");

    cluster.0.retain(|of| of["kind"] != "Gateway");
    cluster.settle();
    let parents = cluster.find("HTTPRoute", "posts")["status"]["parents"]
        .as_array()
        .unwrap();
    assert!(parents.len() == 1 && parents[0]["controllerName"] != CONTROLLER);
}

#[test]
fn a_rule_that_cannot_be_enforced_fails_and_the_others_are_served() {
    let mut cluster = Cluster::new(&format!(
        r#"{EDGE}
- kind: HTTPRoute
  metadata: {{namespace: shop, name: cart}}
  spec:
    parentRefs: [{{name: edge}}]
    hostnames: [a.example]
    rules:
      - matches: [{{path: {{type: RegularExpression, value: "("}}}}]
      - filters: [{{type: ExternalAuth}}]
      - filters: [{{type: RequestHeaderModifier, requestHeaderModifier: {{set: [{{name: a, value: "b\r\nc: d"}}]}}}}]
      - filters: [{{type: URLRewrite, urlRewrite: {{path: {{replacePrefixMatch: ""}}}}}}]
        timeouts: {{request: 1m30s, backendRequest: 0s}}
        novelty: 1
"#
    ));
    let plan = cluster.settle();
    let rules = specs(&plan, KIND_PROXY_ROUTE)[0]["rules"].take();
    let found = rules
        .as_array()
        .unwrap()
        .iter()
        .map(|rule| json!([rule["status"], rule["rewrite"], rule["timeoutMs"]]));
    assert_eq!(
        Value::from_iter(found),
        json!([[500, null, null], [500, null, null], [null, {"path": {"prefix": "/"}}, 90_000]])
    );
    let status = &cluster.find("HTTPRoute", "cart")["status"]["parents"][0];
    assert_eq!(reasons(status), "Accepted ResolvedRefs UnsupportedValue");
    let message = status["conditions"][2]["message"].as_str().unwrap();
    assert!(
        ["match 0", "ExternalAuth", "line break"]
            .iter()
            .all(|word| message.contains(word)),
        "{message}"
    );
    assert!(notes(&plan).contains("rule 3 is served without novelty"));
}

#[test]
fn an_invalid_match_of_a_rule_with_authentication_closes_its_directory() {
    let mut cluster = Cluster::new(&format!(
        r#"{EDGE}
- kind: HTTPRoute
  metadata: {{namespace: shop, name: cart}}
  spec:
    parentRefs: [{{name: edge}}]
    hostnames: [a.example]
    rules:
      - backendRefs: [{{name: web, port: 80}}]
      - matches: [{{path: {{type: RegularExpression, value: "/admin/(?!public)"}}}}]
        filters: [{{type: ExternalAuth}}]
"#
    ));
    let rules = specs(&cluster.settle(), KIND_PROXY_ROUTE)[0]["rules"].take();
    assert_eq!(rules[0]["matches"], json!([{"path": {"prefix": "/admin"}}]));
    assert_eq!(
        [&rules[0]["status"], &rules[1]["status"]],
        [&json!(500), &Value::Null]
    );
}

#[test]
fn the_examples_of_the_guide_are_served_in_full() {
    let guide = include_str!("../../../../../docs/guides/gateway.md");
    let mut cluster = Cluster::new("");
    cluster.1 = Exposure::HostNetwork;
    let mut own_secret = json!(secret(true));
    own_secret["metadata"] = json!({"namespace": "shop", "name": "shop-tls"});
    cluster.0.push(own_secret);
    for block in guide.split("```yaml\n").skip(1) {
        let documents = block.split("```").next().unwrap().split("---\n");
        let ours = documents.filter(|text| text.contains("networking.k8s.io/v1\n"));
        let objects = ours.map(|text| serde_saphyr::from_str::<Value>(text).unwrap());
        cluster.0.extend(objects);
    }
    let plan = cluster.settle();
    assert_eq!(notes(&plan), "");
    assert_eq!(specs(&plan, KIND_PROXY_GATEWAY).len(), 2);
    assert_eq!(specs(&plan, KIND_PROXY_ROUTE).len(), 2);
    let parent = &cluster.find("HTTPRoute", "site")["status"]["parents"][0];
    assert_eq!(reasons(parent), "Accepted ResolvedRefs");
}

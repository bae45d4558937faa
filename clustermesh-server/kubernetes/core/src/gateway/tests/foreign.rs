//! The policies of other implementations.

use kube_core::{ApiResource, GroupVersionKind};

use super::*;
use crate::gateway::foreign::kinds;
use crate::gateway::policy::{Policy, envoy};

const ROUTE: &str = "
- kind: HTTPRoute
  metadata: {namespace: shop, name: cart, labels: {tier: staff}}
  spec:
    parentRefs: [{name: edge}]
    rules:
      - {name: admin, matches: [{path: {value: /admin}}]}
      - backendRefs: [{name: web, port: 80}]
";
const OPEN: &str = "null null http https";
const CLOSED: &str = "403 403 http https";

pub fn read(object: &Value) -> Option<(Name, Policy)> {
    let kind = object["kind"]
        .as_str()
        .filter(|kind| kind.ends_with("Policy") && *kind != "BackendTLSPolicy")?;
    let group = object["group"].as_str().unwrap_or("a.example");
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", kind));
    let policy = Policy::read(&resource, &from_value(object.clone()).unwrap())?;
    Some((
        (kind.to_owned(), object["metadata"]["name"].to_string()),
        policy,
    ))
}

fn with_policy(kind: &str, namespace: &str, spec: &str) -> Cluster {
    let metadata = format!("{{namespace: {namespace}, name: p}}");
    Cluster::new(&format!(
        "{EDGE}{ROUTE}- {{kind: {kind}, metadata: {metadata}, spec: {{{spec}}}}}\n"
    ))
}

/// The fixed statuses of the rules, and the names of the listeners.
fn served(plan: &Plan) -> String {
    let mut words = Vec::<String>::new();
    for (kind, list, field) in [
        (KIND_PROXY_ROUTE, "rules", "status"),
        (KIND_PROXY_GATEWAY, "listeners", "name"),
    ] {
        let spec = specs(plan, kind).remove(0);
        words.extend(
            spec[list]
                .as_array()
                .into_iter()
                .flatten()
                .map(|of| of[field].to_string()),
        );
    }
    words.join(" ").replace('"', "")
}

#[test]
fn access_control_refuses_its_target_and_other_policies_become_events() {
    for (kind, settings, expected) in [
        (
            "SecurityPolicy",
            "authorization: {defaultAction: Deny}",
            CLOSED,
        ),
        ("SecurityPolicy", "cors: {}, novelty: {}", CLOSED),
        (
            "SecurityPolicy",
            "cors: {allowHeaders: [authorization]}",
            OPEN,
        ),
        ("AuthorizationPolicy", "rules: null", CLOSED),
        ("OIDCPolicy", "provider: {}", CLOSED),
        ("EnvoyExtensionPolicy", "lua: [{type: Inline}]", CLOSED),
        ("ClientTrafficPolicy", "tls: {clientValidation: {}}", CLOSED),
        (
            "ClientTrafficPolicy",
            "tls: {minVersion: '1.2'}, http3: {}",
            OPEN,
        ),
        ("RateLimitPolicy", "limits: {authenticated: {}}", OPEN),
        (
            "TrafficPolicy",
            "extAuth: {extensionRef: {name: sso}}",
            CLOSED,
        ),
        ("TrafficPolicy", "extAuth: {disable: {}}", OPEN),
        (
            "GCPBackendPolicy",
            "default: {iap: {enabled: true}}",
            CLOSED,
        ),
        ("GCPBackendPolicy", "default: {iap: {enabled: false}}", OPEN),
        ("AccessLogPolicy", "destinationArn: a", OPEN),
    ] {
        let spec = format!("targetRefs: [{{kind: HTTPRoute, name: cart}}], {settings}");
        let mut cluster = with_policy(kind, "shop", &spec);
        let plan = cluster.settle();
        assert_eq!(served(&plan), expected, "{kind} {settings}");
        let (event, conditions) = match expected {
            OPEN => ("cart Ignored", "Accepted ResolvedRefs"),
            _ => ("cart Refused", "!UnsupportedValue ResolvedRefs"),
        };
        let events = notes(&plan);
        assert!(
            events.contains(event) && events.contains(&format!("{kind} shop/p")),
            "{events}"
        );
        let parent = &cluster.find("HTTPRoute", "cart")["status"]["parents"][0];
        assert_eq!(reasons(parent), conditions);
    }
}

#[test]
fn each_form_of_target_closes_only_what_it_names() {
    for (target, expected) in [
        ("targetRef: {kind: HTTPRoute, name: other}", OPEN),
        ("targetRef: {kind: GRPCRoute, name: cart}", OPEN),
        (
            "targetRef: {kind: HTTPRoute, name: cart, sectionName: admin}",
            "403 null http https",
        ),
        (
            "targetRef: {kind: HTTPRoute, name: cart, sectionName: rule-2}",
            CLOSED,
        ),
        (
            "targetSelectors: [{kind: HTTPRoute, matchLabels: {tier: staff}}]",
            CLOSED,
        ),
        (
            "targetSelectors: [{kind: HTTPRoute, matchLabels: {tier: public}}]",
            OPEN,
        ),
        (
            "targetRef: {kind: Service, name: web}",
            "null 403 http https",
        ),
        (
            "targetRef: {kind: Gateway, name: edge, sectionName: https}",
            "null null http",
        ),
        ("targetSelectors: [{kind: Gateway}]", "null null"),
        (
            "targetRef: {kind: GatewayClass, name: clustermesh}",
            "null null",
        ),
        (
            "selector: {matchLabels: {istio.io/gateway-name: edge}}",
            "null null",
        ),
    ] {
        let mut cluster = with_policy("AuthPolicy", "shop", target);
        let plan = cluster.settle();
        assert_eq!(served(&plan), expected, "{target}");
        assert_eq!(notes(&plan).contains("Refused"), expected != OPEN);
        assert_eq!(cluster.state().services.of("mesh").count(), 1);
        let of_stranger = with_policy("AuthPolicy", "blog", target).settle();
        assert_eq!(served(&of_stranger), OPEN, "{target}");
    }
}

#[test]
fn a_policy_of_another_namespace_needs_a_grant() {
    let target = "targetRef: {kind: HTTPRoute, namespace: shop, name: cart}";
    let mut cluster = with_policy("AuthPolicy", "blog", target);
    assert_eq!(served(&cluster.settle()), OPEN);
    assert!(notes(&cluster.settle()).contains("cart NotEnforced"));
    let spec = json!({"from": [{"kind": "AuthPolicy", "namespace": "blog"}], "to": [{"kind": "HTTPRoute"}]});
    let grant = json!({"kind": "ReferenceGrant", "metadata": {"namespace": "shop", "name": "g"}, "spec": spec});
    cluster.0.push(grant);
    assert_eq!(served(&cluster.settle()), CLOSED);
}

const CART: &str = "targetRef: {kind: HTTPRoute, name: cart}";
const GATEWAY: &str = "targetRef: {kind: Gateway, name: edge}";
const ALLOW: &str = "{action: Allow, principal: {clientCIDRs: [10.0.0.0/8]}}";

/// Policies of Envoy Gateway, each as kind, target and settings. Clients keep their addresses.
fn with_envoy(policies: &[(&str, &str, &str)]) -> Cluster {
    let mut yaml = format!("{EDGE}{ROUTE}");
    for (place, (kind, target, settings)) in policies.iter().enumerate() {
        let (group, metadata) = (envoy::GROUP, format!("{{namespace: shop, name: p{place}}}"));
        yaml += &format!(
            "- {{group: {group}, kind: {kind}Policy, metadata: {metadata}, spec: {{{target}, {settings}}}}}\n"
        );
    }
    let mut cluster = Cluster::new(&yaml);
    cluster.1 = Exposure::HostNetwork;
    cluster
}

#[test]
fn envoys_policies_apply_from_the_most_specific_target() {
    let ranges = format!("mergeType: JSONMerge, authorization: {{rules: [{ALLOW}]}}");
    let plan = with_envoy(&[
        (
            "Security",
            GATEWAY,
            "cors: {allowOrigins: ['https://a.example'], maxAge: 1h}",
        ),
        (
            "ClientTraffic",
            GATEWAY,
            "path: {escapedSlashesAction: KeepUnchanged}",
        ),
        ("Security", CART, &ranges),
        (
            "Security",
            "targetRef: {kind: HTTPRoute, name: cart, sectionName: admin}",
            "extAuth: {http: {backendRefs: [{name: web, port: 80}], path: /a/}}",
        ),
        (
            "BackendTraffic",
            CART,
            "rateLimit: {local: {rules: [{limit: {requests: 9, unit: Minute}}]}}",
        ),
    ])
    .settle();
    assert_eq!([served(&plan), notes(&plan)], [OPEN, ""]);
    let route = specs(&plan, KIND_PROXY_ROUTE).remove(0);
    for (field, expected) in [
        ("0/access/external/target", json!("/a$request_uri")),
        ("0/access/allow", Value::Null),
        ("0/cors", Value::Null),
        ("1/access/external", Value::Null),
        ("1/access/allow", json!(["10.0.0.0/8"])),
        ("1/cors/maxAgeSeconds", json!(3600)),
        ("1/access/limits/rates/0/burst", json!(8)),
    ] {
        assert_eq!(
            json!(route.pointer(&format!("/rules/{field}"))),
            expected,
            "{field}"
        );
    }
    assert_eq!(
        specs(&plan, KIND_PROXY_GATEWAY)[0]["settings"],
        json!({"normalizePaths": false})
    );
}

#[test]
fn envoys_access_control_is_enforced_whole_or_closes_its_target() {
    let rules = |text: &str| format!("authorization: {{rules: [{text}]}}");
    let auth =
        |more: &str| format!("extAuth: {{http: {{backendRef: {{name: web, port: 80{more}}}}}}}");
    let deny = ALLOW.replace("Allow", "Deny");
    for (target, settings, expected) in [
        (CART, rules(&format!("{deny}, {ALLOW}")), OPEN),
        (CART, rules(&format!("{ALLOW}, {deny}")), CLOSED),
        (CART, rules(&deny), CLOSED),
        (
            CART,
            rules(&ALLOW.replace("clientCIDRs", "jwt: {}, clientCIDRs")),
            CLOSED,
        ),
        (CART, rules(ALLOW) + ", oidc: {}", CLOSED),
        (
            "targetRef: {kind: HTTPRoute, name: cart, sectionName: typo}",
            rules(ALLOW),
            CLOSED,
        ),
        (GATEWAY, rules(ALLOW), "null null"),
        (CART, auth(""), OPEN),
    ] {
        let plan = with_envoy(&[("Security", target, &settings)]).settle();
        assert_eq!(served(&plan), expected, "{target} {settings}");
    }
    let ranges = rules(ALLOW);
    let mut behind_nodes = with_envoy(&[("Security", CART, &ranges)]);
    behind_nodes.1 = Exposure::LoadBalancer;
    let behind_proxies = with_envoy(&[
        ("Security", CART, &ranges),
        ("ClientTraffic", GATEWAY, "clientIPDetection: {}"),
    ]);
    let foreign = with_envoy(&[("Security", CART, &auth(", namespace: blog"))]);
    let mut with_credential = with_envoy(&[("Security", CART, &auth(""))]);
    with_credential.find("HTTPRoute", "cart")["spec"]["rules"][0]["filters"] = json!([{"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": "Authorization", "value": "a"}]}}]);
    for (mut cluster, reason) in [
        (behind_nodes, "externalTrafficPolicy"),
        (behind_proxies, "proxy-real-ip-cidr"),
        (foreign, "ReferenceGrant"),
        (with_credential, "authorization"),
    ] {
        let plan = cluster.settle();
        assert!(
            !served(&plan).starts_with("null") && notes(&plan).contains(reason),
            "{reason}"
        );
    }
}

#[test]
fn tls_options_close_a_listener_unless_it_fulfils_them() {
    for (key, value, is_served) in [
        ("a.example/alpn-protocols", "h2, http/1.1", true),
        ("a.example/min-tls-version", "1.2", true),
        ("a.example/min-tls-version", "1.3", false),
        ("a.example/verify", "on", false),
    ] {
        let mut cluster = Cluster::new(&format!("{EDGE}{ROUTE}"));
        cluster.find("Gateway", "edge")["spec"]["listeners"][1]["tls"]["options"] =
            json!({key: value});
        assert_eq!(
            served(&cluster.settle()) == OPEN,
            is_served,
            "{key} {value}"
        );
    }
}

#[test]
fn extensions_and_plugins_are_refused_with_an_event() {
    let mut cluster = Cluster::new(&format!(
        "{EDGE}{ROUTE}        filters: [{{type: ExtensionRef}}]\n"
    ));
    assert!(notes(&cluster.settle()).contains("cart Refused: rule 1"));
    cluster.find("HTTPRoute", "cart")["metadata"]["annotations"] =
        json!({"konghq.com/plugins": "key"});
    assert_eq!(served(&cluster.settle()), CLOSED);
}

#[test]
fn the_chart_lets_the_controller_read_the_known_groups() {
    let chart = clustermesh_kubernetes_admin::chart::render(
        "mesh",
        "",
        &["gateway.enabled=true".to_owned()],
    )
    .unwrap();
    for group in kinds::GROUPS {
        assert!(chart.contains(&format!("- {group}\n")), "{group}");
    }
}

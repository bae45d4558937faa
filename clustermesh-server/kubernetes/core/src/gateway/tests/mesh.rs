//! Routes whose parent is a Service.

use clustermesh_api::manifest::{KIND_PROXY_ROUTE, Manifest};
use serde_json::{Value, json};

use super::{Cluster, notes, reasons, specs};
use crate::gateway::standalone;

const SERVICES: &str = "
- kind: Service
  metadata: {namespace: shop, name: echo}
  spec:
    clusterIP: 10.96.0.7
    clusterIPs: [10.96.0.7, 'fd00::7']
    ports:
      - {name: http, port: 80}
      - {name: grpc, port: 7070}
      - {name: https, port: 443}
      - {name: db, port: 5432, appProtocol: postgresql}
      - {name: dns, port: 53, protocol: UDP}
- {kind: Service, metadata: {namespace: shop, name: headless}, spec: {clusterIP: None, ports: [{port: 80}]}}
";

fn route(kind: &str, namespace: &str, parent: &str) -> String {
    format!(
        "- apiVersion: gateway.networking.k8s.io/v1
  kind: {kind}
  metadata: {{namespace: {namespace}, name: r}}
  spec:
    parentRefs: [{{kind: Service, {parent}}}]
    hostnames: [ignored.example]
    rules: [{{backendRefs: [{{namespace: shop, name: web, port: 80}}]}}]
"
    )
}

fn ports(spec: &Value) -> Vec<u64> {
    let parents = spec["parents"].as_array().unwrap().iter();
    Vec::from_iter(parents.map(|of| of["service"]["port"].as_u64().unwrap()))
}

#[test]
fn a_parent_means_the_ports_that_it_names_or_those_that_may_be_http() {
    for (parent, accepted, expected) in [
        ("group: '', name: echo", "Accepted", vec![80, 7070]),
        ("group: core, name: echo, port: 443", "Accepted", vec![443]),
        (
            "group: '', name: echo, sectionName: grpc",
            "Accepted",
            vec![7070],
        ),
        (
            "group: '', name: echo, sectionName: grpc, port: 80",
            "!NoMatchingParent",
            vec![],
        ),
        (
            "group: '', name: echo, port: 53",
            "!NoMatchingParent",
            vec![],
        ),
        ("group: '', name: missing", "!NoMatchingParent", vec![]),
        ("group: '', name: headless", "!UnsupportedValue", vec![]),
        ("name: echo", "!UnsupportedValue", vec![]),
    ] {
        let mut cluster =
            Cluster::new(&format!("{SERVICES}{}", route("HTTPRoute", "shop", parent)));
        let plan = cluster.settle();
        let status = &cluster.find("HTTPRoute", "r")["status"]["parents"][0];
        assert_eq!(
            reasons(status),
            format!("{accepted} ResolvedRefs"),
            "{parent}"
        );
        let found = Vec::from_iter(specs(&plan, KIND_PROXY_ROUTE).iter().flat_map(ports));
        assert_eq!(found, expected, "{parent}");
    }
}

#[test]
fn a_consumer_route_needs_no_grant_and_its_hostnames_have_no_effect() {
    let parent = "group: '', namespace: shop, name: echo, port: 80";
    let plan = Cluster::new(&format!("{SERVICES}{}", route("HTTPRoute", "blog", parent))).settle();
    let spec = &specs(&plan, KIND_PROXY_ROUTE)[0];
    let service = json!({"namespace": "shop", "name": "echo", "port": 80, "clusterIPs": ["10.96.0.7", "fd00::7"]});
    assert_eq!(spec["parents"], json!([{"service": service}]));
    assert_eq!(spec["rules"][0]["backends"][0]["service"]["name"], "web");
    assert_eq!(spec["rules"][0]["hostnames"], Value::Null);
    assert!(
        notes(&plan).contains("r Ignored: hostnames"),
        "{}",
        notes(&plan)
    );
}

#[test]
fn a_grpc_route_takes_its_ports_from_the_http_routes_of_its_namespace() {
    let echo = "group: '', namespace: shop, name: echo";
    for (namespace, port, accepted, expected) in [
        ("shop", "", "Accepted", vec![80]),
        ("shop", ", port: 7070", "!Conflicted", vec![]),
        ("blog", ", port: 7070", "Accepted", vec![7070]),
    ] {
        let grpc = route("GRPCRoute", "shop", &format!("{echo}, port: 7070"));
        let http = route("HTTPRoute", namespace, &format!("{echo}{port}"));
        let tcp = route("TCPRoute", "shop", echo);
        let mut cluster = Cluster::new(&format!("{SERVICES}{grpc}{http}{tcp}"));
        let mut all = specs(&cluster.settle(), KIND_PROXY_ROUTE);
        let mut reason = |kind| reasons(&cluster.find(kind, "r")["status"]["parents"][0]);
        assert_eq!(reason("HTTPRoute"), format!("{accepted} ResolvedRefs"));
        assert_eq!(reason("GRPCRoute"), "Accepted ResolvedRefs");
        assert_eq!(reason("TCPRoute"), "!UnsupportedValue ResolvedRefs");
        all.retain(|spec| spec["rules"][0]["backends"][0]["protocol"] != "HTTP2");
        assert_eq!(Vec::from_iter(all.iter().flat_map(ports)), expected);
    }
}

#[test]
fn without_kubernetes_a_route_is_translated_whole_or_refused() {
    let read = |kind: &str, change: (&str, &str)| {
        let text =
            route(kind, "shop", "group: '', name: echo, port: 80").replacen(change.0, change.1, 1);
        standalone(&serde_saphyr::from_str::<Vec<Value>>(&text).unwrap()[0])
    };
    let grpc = read("GRPCRoute", ("", "")).unwrap().unwrap();
    Manifest::from_json(grpc.manifest.to_string().as_bytes()).unwrap();
    let spec = &grpc.manifest["spec"];
    assert_eq!(
        spec["parents"],
        json!([{"service": {"name": "echo", "port": 80}}])
    );
    assert_eq!(spec["rules"][0]["backends"][0]["protocol"], "HTTP2");
    assert!(grpc.note.is_some() && read("TCPRoute", ("", "")).is_none());
    for (change, fault) in [
        (
            ("kind: Service, group: ''", "kind: Gateway"),
            "must be a Service",
        ),
        (("group: '', ", ""), "needs `group"),
        (("echo, port: 80", "echo, sectionName: http"), "sectionName"),
        (("web, port: 80", "web"), "backend web"),
        (
            ("web, port: 80", "web, port: '80'"),
            "spec.rules[0].backendRefs[0].port: invalid type",
        ),
        (
            ("echo, port: 80", "echo, port: '80'"),
            "spec.parentRefs[0].port: invalid type",
        ),
        (
            ("[{backendRefs", "[{matches: [{header: []}], backendRefs"),
            "unknown fields: rules.0.matches.0.header",
        ),
        (("backendRefs", "backends"), "without backends"),
        (
            (
                "[{backendRefs",
                "[{filters: [{type: ExtensionRef}], backendRefs",
            ),
            "ExtensionRef",
        ),
    ] {
        let faults = read("HTTPRoute", change).unwrap().unwrap_err().join("\n");
        assert!(faults.contains(fault), "{faults}");
    }
}

#[test]
fn a_backend_tls_policy_reports_to_the_parent_service() {
    let policy = "- {kind: BackendTLSPolicy, metadata: {namespace: shop, name: p}, \
        spec: {targetRefs: [{name: web}], validation: {hostname: a.example, caCertificateRefs: [{name: missing}]}}}";
    let route = route("HTTPRoute", "shop", "group: '', name: echo");
    let mut cluster = Cluster::new(&format!("{SERVICES}{route}{policy}"));
    cluster.settle();
    let entry = &cluster.find("BackendTLSPolicy", "p")["status"]["ancestors"][0];
    assert_eq!(
        entry["ancestorRef"],
        json!({"group": "", "kind": "Service", "namespace": "shop", "name": "echo"})
    );
    assert_eq!(
        reasons(entry),
        "!NoValidCACertificate !InvalidCACertificateRef"
    );
}

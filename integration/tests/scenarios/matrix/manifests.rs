//! Workloads, policies, Services and routes of the matrix.

use std::net::IpAddr;

use clustermesh_integration::scenario::NAMESPACE;
use clustermesh_integration::scenario::outside::NETWORKS;
use clustermesh_integration::traffic::requests::{
    DNS_IPV4_PORT, DNS_PORT, HTTP_PORT, IPV4_PORT, KNOWN_NAME,
};
use serde_json::{Value, json};

use super::cells::Trait::*;
use super::cells::{
    CONNECTOR, Cell, End, Family, Feature, IDENTITY_POD, NODE, Place, Plan, VM, WORLD, Way, pods,
};
use super::connector::{self, EXPORTED_HTTP_PORTS};
use super::oracle::survivors;

pub const PLAIN_PORT: u16 = 80;
pub const ROUTED_PORT: u16 = 81;
pub const INGRESS_PORT: u16 = 8080;
pub const EDGE_PORT: u16 = 8081;
/// The NodePort before the second gateway. Those of the other Services follow.
pub const EDGE_NODE_PORT: u16 = 30_000;
pub const EXTERNAL_NETWORKS: [&str; 2] = ["192.0.2.0/24", "2001:db8:1::/64"];
const GATEWAY_IDENTITY: &str = "clustermesh.io/gateway-identity";

fn object(kind: &str, name: &str, spec: Value) -> Value {
    let version = if kind.starts_with("Cilium") {
        "cilium.io/v2"
    } else if kind == "NetworkPolicy" {
        "networking.k8s.io/v1"
    } else {
        "clustermesh.io/v1"
    };
    let mut metadata = json!({"name": name});
    if !kind.contains("Clusterwide") {
        metadata["namespace"] = NAMESPACE.into();
    }
    json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec})
}

fn documents(objects: impl IntoIterator<Item = Value>) -> String {
    Vec::from_iter(objects.into_iter().map(|of| of.to_string())).join("\n---\n")
}

fn node_name(place: Place) -> String {
    format!("n{}", place.node() + 1)
}

pub fn labels(end: End) -> Vec<(&'static str, String)> {
    let name = end.to_string();
    let all = [
        (true, "app", name.as_str()),
        (true, "role", end.role),
        (end.has(Friend), "friend", "true"),
        (end.has(Permissive), "clustermesh.io/mtls", "permissive"),
        (end.has(Strict), "clustermesh.io/mtls", "strict"),
        (end == IDENTITY_POD, GATEWAY_IDENTITY, "edge"),
    ];
    let own = all.into_iter().filter(|(has, ..)| *has);
    own.map(|(_, key, value)| (key, value.to_owned())).collect()
}

pub fn workloads(cluster: usize) -> String {
    documents(
        pods()
            .filter(|pod| pod.place.cluster() == cluster)
            .map(|pod| {
                let spec = json!({"node": node_name(pod.place), "serviceAccount": pod.role});
                let mut workload = object("Workload", &pod.to_string(), spec);
                workload["metadata"]["labels"] = Value::from_iter(labels(pod));
                if pod.has(Visible) {
                    workload["metadata"]["annotations"] =
                        json!({"clustermesh.io/l7-visibility": "http"});
                }
                workload
            }),
    )
}

fn ports(numbers: &[u16], protocol: &str) -> Value {
    let ports = numbers
        .iter()
        .map(|port| json!({"port": port.to_string(), "protocol": protocol}));
    json!([{"ports": Value::from_iter(ports)}])
}

/// A selector for the workloads of all clusters that have these labels.
fn everywhere(labels: &Value) -> Value {
    json!({"matchLabels": labels, "matchExpressions": [{"key": "io.cilium.k8s.policy.cluster", "operator": "Exists"}]})
}

fn friends() -> Value {
    everywhere(&json!({"friend": "true"}))
}

fn http_ports(plan: Plan) -> Value {
    let mut numbers = vec![HTTP_PORT, IPV4_PORT];
    if plan.has(Feature::Connector) {
        numbers.extend(EXPORTED_HTTP_PORTS);
    }
    ports(&numbers, "TCP")
}

fn policy(plan: Plan, end: End) -> Option<Value> {
    let (mut web, mut dns) = (http_ports(plan), ports(&[DNS_PORT, DNS_IPV4_PORT], "ANY"));
    if end.has(HttpIn) || end.has(HttpOut) {
        web[0]["rules"] = json!({"http": [{"method": "GET"}]});
    }
    let mut spec = if end.has(Guarded) {
        json!({"ingress": [{"fromEntities": ["ingress"]}]})
    } else if end.has(HttpIn) {
        json!({"ingress": [{"fromEntities": ["all"], "toPorts": web}, {"toPorts": dns}]})
    } else if end.has(Named) {
        dns[0]["rules"] = json!({"dns": [{"matchPattern": "*"}]});
        json!({"egress": [
            {"toEndpoints": [everywhere(&json!({}))], "toPorts": dns},
            {"toEntities": ["cluster-mesh"], "toPorts": web},
            {"toEntities": ["host"], "toPorts": ports(&[INGRESS_PORT, EDGE_PORT], "TCP")},
            {"toFQDNs": [{"matchName": KNOWN_NAME}], "toPorts": web},
        ]})
    } else if end.has(HttpOut) {
        json!({"egress": [{"toEntities": ["all"], "toPorts": web}]})
    } else {
        return None;
    };
    spec["endpointSelector"] = json!({"matchLabels": {"app": end.to_string()}});
    Some(object("CiliumNetworkPolicy", &end.to_string(), spec))
}

pub fn policies(plan: Plan, cluster: usize) -> String {
    let own = pods()
        .chain([VM])
        .filter(|of| of.place.cluster() == cluster);
    let nodes = [Place::Near, Place::Far, Place::Remote].map(node_name);
    let hosts = json!({
        "nodeSelector": {"matchExpressions": [
            {"key": "kubernetes.io/hostname", "operator": "In", "values": nodes},
        ]},
        "ingress": [{"fromEndpoints": [friends()]}, {"toPorts": ports(&[INGRESS_PORT, EDGE_PORT], "TCP")}],
        "egress": [{"toPorts": http_ports(plan)}],
    });
    let hosts = object("CiliumClusterwideNetworkPolicy", "hosts", hosts);
    // Guarded servers admit friends by Kubernetes' kind. It cannot name gateways, so Cilium's does that.
    let guarded = json!({
        "podSelector": {"matchLabels": {"role": "guarded"}},
        "ingress": [{"from": [{"podSelector": friends()}]}],
    });
    documents(
        own.filter_map(|end| policy(plan, end))
            .chain([object("NetworkPolicy", "guarded", guarded)])
            .chain(plan.has(Feature::HostFirewall).then_some(hosts)),
    )
}

pub fn egress(gateways: &[Place]) -> String {
    let gateways = Value::from_iter(gateways.iter().map(|&place| {
        let cluster = ["a", "b"][place.cluster()];
        json!({"cluster": cluster, "node": node_name(place)})
    }));
    let spec = json!({"podSelector": {}, "destinationCIDRs": NETWORKS, "gateways": gateways});
    object("EgressGatewayPolicy", "all", spec).to_string()
}

/// The addresses of a node or of an outside host: IPv4, IPv6.
pub fn host_addresses(end: End) -> [IpAddr; 2] {
    let (network, node) = (end.place.cluster() + 1, end.place.node() + 11);
    let outside = if end == WORLD { 9 } else { 10 };
    let texts = match end.place {
        Place::Outside => [
            format!("203.0.113.{outside}"),
            format!("2001:db8:ffff::{outside}"),
        ],
        _ => [
            format!("172.30.{network}.{node}"),
            format!("fd30:{network}::{node}"),
        ],
    };
    texts.map(|text| text.parse().unwrap())
}

pub fn service_name(cell: Cell) -> String {
    let backends = match cell.is_balanced() {
        true => cell.server.role.to_owned(),
        false => cell.server.to_string(),
    };
    match (cell.way, cell.family) {
        (Way::LocalPort, _) => backends + "-local",
        (_, Family::Translated) => backends + "-ipv4",
        _ => backends,
    }
}

pub fn target_port(cell: Cell) -> u16 {
    if cell.family == Family::Translated {
        IPV4_PORT
    } else {
        HTTP_PORT
    }
}

pub struct Service {
    pub name: String,
    /// From 1.
    pub number: u16,
    pub node_port: u16,
    pub external: [IpAddr; 2],
    /// One of the cells that use it.
    pub cell: Cell,
}

impl Service {
    pub fn all(plan: Plan) -> Vec<Self> {
        let mut cells = plan.cells();
        cells.extend(plan.failures.iter().flat_map(|of| survivors(plan, *of)));
        cells.sort_by_cached_key(|cell| service_name(*cell));
        cells.dedup_by_key(|cell| service_name(*cell));
        let service = |(number, cell): (u16, Cell)| Self {
            name: service_name(cell),
            number,
            node_port: EDGE_NODE_PORT + number,
            external: ["192.0.2.", "2001:db8:1::"]
                .map(|start| format!("{start}{number}").parse().unwrap()),
            cell,
        };
        (1..).zip(cells).map(service).collect()
    }

    fn manifest(&self, plan: Plan, cluster: usize) -> Value {
        let (cell, target) = (self.cell, target_port(self.cell));
        let is_translated = cell.family == Family::Translated;
        let mut ports = vec![
            json!({"name": "plain", "port": PLAIN_PORT, "targetPort": target}),
            json!({"name": "routed", "port": ROUTED_PORT, "targetPort": target}),
        ];
        let mut spec = if cell.is_balanced() {
            json!({"selector": {"role": cell.server.role}})
        } else if cell.server.is_workload() {
            let target = if is_translated {
                DNS_IPV4_PORT
            } else {
                DNS_PORT
            };
            let dns = |of: &str| json!({"name": of.to_lowercase(), "protocol": of, "port": DNS_PORT, "targetPort": target});
            ports.extend(["UDP", "TCP"].map(dns));
            json!({"selector": {"app": cell.server.to_string()}})
        } else {
            let both = host_addresses(cell.server);
            let addresses = if is_translated { &both[..1] } else { &both[..] };
            let ports = ["plain", "routed"].map(|name| json!({"name": name, "port": target}));
            json!({"endpoints": [{"addresses": addresses, "ports": ports}]})
        };
        if cluster == 0 && plan.has(Feature::KubeProxyReplacement) {
            ports[0]["nodePort"] = self.node_port.into();
            spec["externalIPs"] = json!(self.external);
            if cell.way == Way::LocalPort {
                spec["externalTrafficPolicy"] = "Local".into();
            }
        }
        spec["ports"] = ports.into();
        if plan.has(Feature::Resets) {
            spec["failover"] = json!({"resetConnections": true});
        }
        let [own, other] = [cluster, 1 - cluster].map(|index| ["a", "b"][index]);
        let mut affinity = "none";
        match cell.server.role {
            _ if !plan.has(Feature::Affinity) || cell.server == CONNECTOR => {}
            _ if plan.has_active_cluster(cell) => {
                spec["clusters"] = json!({"active": "a", "passive": ["b"]});
            }
            "vault" => spec["clusters"] = json!({"order": [own, other]}),
            "http" => spec["clusters"] = json!({"weights": {own: 1}}),
            _ => affinity = "local",
        }
        if plan.has(Feature::Affinity) && cell.server.has(Guarded) {
            spec["trafficDistribution"] = "PreferSameNode".into();
        }
        let mut service = object("Service", &self.name, spec);
        service["metadata"]["annotations"] = json!({
            "service.cilium.io/global": cell.server.is_workload().to_string(),
            "service.cilium.io/affinity": affinity,
            "clustermesh.io/nat46x64": is_translated.to_string(),
        });
        service
    }
}

pub fn services(plan: Plan, services: &[Service], cluster: usize) -> String {
    if cluster == CONNECTOR.place.cluster() {
        let manifest = |service| connector::manifest(plan, service);
        return documents(services.iter().map(manifest));
    }
    let (mut objects, mut rules) = (Vec::new(), Vec::new());
    for service in services {
        objects.push(service.manifest(plan, cluster));
        let name = &service.name;
        let backends = |port: u16| json!([{"service": {"name": name}, "port": port}]);
        let route = json!({
            "parents": [{"service": {"name": name, "port": ROUTED_PORT}}],
            "rules": [{
                "matches": [{"path": {"prefix": "/"}}],
                "rewrite": {"path": {"prefix": "/routed/"}},
                "backends": backends(PLAIN_PORT),
            }],
        });
        objects.push(object("ProxyRoute", name, route));
        rules.push(
            json!({"hostnames": [format!("{name}.example")], "backends": backends(ROUTED_PORT)}),
        );
    }
    if cluster == 0 {
        for (name, port) in [("ingress", INGRESS_PORT), ("edge", EDGE_PORT)] {
            let listener = json!({"name": "http", "protocol": "HTTP", "port": port});
            let spec = json!({"nodes": [node_name(Place::Near)], "listeners": [listener]});
            let mut gateway = object("ProxyGateway", name, spec);
            if port == EDGE_PORT {
                gateway["metadata"]["labels"] = json!({GATEWAY_IDENTITY: name});
            }
            let route = json!({"parents": [{"gateway": {"name": name}}], "rules": rules});
            objects.extend([gateway, object("ProxyRoute", name, route)]);
        }
        let front = json!({
            "externalTrafficPolicy": "Local",
            "ports": [{"port": PLAIN_PORT, "nodePort": EDGE_NODE_PORT}],
            "endpoints": [{"addresses": host_addresses(NODE), "ports": [{"port": EDGE_PORT}]}],
        });
        objects.push(object("Service", "edge", front));
    }
    documents(objects)
}

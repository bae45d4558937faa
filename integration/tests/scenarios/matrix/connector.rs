//! Cluster `c` has no agent. One machine is its connector, and another one its application and its service proxy.

use std::net::SocketAddr;

use anyhow::Result;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{ip_batch, run};
use clustermesh_integration::scenario::NAMESPACE;
use clustermesh_integration::traffic::requests::{DNS_PORT, HTTP_PORT};
use serde_json::{Value, json};

use super::cells::{CONNECTOR, Cell, Feature, Plan};
use super::manifests::{PLAIN_PORT, ROUTED_PORT, Service, host_addresses};

/// The index of the application's machine. The connector has the first one.
pub const APPLICATION: usize = 1;
/// Name, protocol and number of each port of a Service.
const PORTS: [(&str, &str, u16); 4] = [
    ("plain", "TCP", PLAIN_PORT),
    ("routed", "TCP", ROUTED_PORT),
    ("udp", "UDP", DNS_PORT),
    ("tcp", "TCP", DNS_PORT),
];
const FIRST_PORT: u16 = 20_000;
/// The connector's ports for the HTTP ports of the export.
pub const EXPORTED_HTTP_PORTS: [u16; 2] = [FIRST_PORT, FIRST_PORT + 1];
const CLUSTER_IPS: &str = "10.96.0.0/24";

/// The export has the number 0.
fn number(service: &Service) -> u16 {
    if service.cell.server == CONNECTOR {
        0
    } else {
        service.number
    }
}

fn connector_ports(service: &Service) -> impl Iterator<Item = u16> {
    FIRST_PORT + 4 * number(service)..
}

/// The endpoint to which the service proxy leads a request for an import.
pub fn import_endpoint(service: &Service, cell: Cell) -> SocketAddr {
    let index = if cell.is_http() { 0 } else { 2 };
    let port = connector_ports(service).nth(index).unwrap();
    SocketAddr::new(host_addresses(CONNECTOR)[0], port)
}

/// The Service that the controller writes for an export or an import.
pub fn manifest(plan: Plan, service: &Service) -> Value {
    let (cell, name) = (service.cell, &service.name);
    let ports = PORTS.iter().zip(connector_ports(service));
    let ports = ports.map(|((name, protocol, port), target)| {
        json!({"name": name, "protocol": protocol, "port": port, "targetPort": target})
    });
    let cluster_ip = format!("10.96.0.{}", number(service) + 1);
    let mut spec = json!({"ports": Value::from_iter(ports), "clusterIPs": [cluster_ip]});
    let mut annotations = json!({"service.cilium.io/global": "true"});
    if cell.server == CONNECTOR {
        spec["selector"] = json!({"clustermesh.io/connector": "true"});
    } else {
        let served = json!({"plain": "plain", "udp": "udp"});
        let import = json!({"service": name, "clusters": {"a": served, "b": served}});
        annotations["clustermesh.io/import"] = import.to_string().into();
        annotations["service.cilium.io/shared"] = "false".into();
        spec["selector"] = json!({"imported": "true"});
        if plan.has(Feature::Resets) {
            spec["failover"] = json!({"resetConnections": true});
        }
        if plan.has_active_cluster(cell) {
            spec["clusters"] = json!({"active": "a", "passive": ["b"]});
        } else if plan.has(Feature::Affinity) {
            spec["clusters"] = json!({"order": ["a", "b"]});
        }
    }
    let metadata = json!({"namespace": NAMESPACE, "name": name, "annotations": annotations});
    json!({"apiVersion": "clustermesh.io/v1", "kind": "Service", "metadata": metadata, "spec": spec})
}

/// Leads all ClusterIPs to the application's ports, as kube-proxy would.
pub async fn add_service_proxy(cluster: &Cluster) -> Result<()> {
    let node = cluster.node(APPLICATION);
    let (address, _) = node.underlay_addresses();
    let route = format!("route add {CLUSTER_IPS} via {address}\n");
    ip_batch(Some(cluster.router_netns()), &route).await?;
    let rules = format!(
        "table ip services {{ chain arriving {{ type nat hook prerouting priority dstnat;
            ip daddr {CLUSTER_IPS} th dport {DNS_PORT} dnat to {address};
            ip daddr {CLUSTER_IPS} meta l4proto tcp dnat to {address}:{HTTP_PORT}; }}; }}"
    );
    run(node.command("nft".as_ref()).arg(rules)).await.map(drop)
}

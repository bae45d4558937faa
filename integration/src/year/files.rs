//! Configuration files and manifests. They have what the installation guide asks for, and the lab's paths.

use std::path::Path;

use super::facts::{
    ADMITTED, CLUSTER_BEHIND_NAT, CLUSTERS, FIRST_NODES, Fact, Facts, MEMBERS, NODES, Name,
    cluster_of,
};
use crate::lab::node::{Node, UPSTREAM_DNS_PORT};
use crate::scenario::{NAMESPACE, workload};
use crate::traffic::resident::{GUARDED_PORT, OPEN_PORT};

/// The DNS name of a cluster's server.
pub fn host_name(cluster: Name) -> String {
    format!("{cluster}.mesh.test")
}

pub fn peers_of(cluster: Name) -> impl Iterator<Item = Name> {
    CLUSTERS.into_iter().filter(move |peer| *peer != cluster)
}

pub fn server(cluster: Name, id: u8, address: &str, facts: &Facts) -> String {
    let host = host_name(cluster);
    let mut text = format!(
        r#"data_dir = "data"
client_urls = ["https://{address}:2379"]
listen_enrolment = "0.0.0.0:2381"
listen_entry = "0.0.0.0:443"
only_listed_peers = true

[cluster]
name = "{cluster}"
id = {id}
pod_cidr_v4 = "10.{id}.0.0/16"
service_cidr_v4 = "10.10{id}.0.0/16"
settle_seconds = 0

[tls]
ca = "pki/ca.crt"
cert = "pki/server.crt"
key = "pki/server.key"

[enrolment]
ca_cert = "pki/ca.crt"
ca_key = "pki/ca.key"
url = "https://{host}:2381"
agent_settings = "shared.toml"
program = "/usr/bin/true" # the VMs have their agent from a package
"#
    );
    for peer in peers_of(cluster).filter(|peer| !facts.is_unlisted((peer, cluster))) {
        let host = host_name(peer);
        let (endpoints, relay) = match (cluster, peer) {
            (_, CLUSTER_BEHIND_NAT) => (vec![], true),
            (CLUSTER_BEHIND_NAT, _) => (vec![format!("{host}:443")], true),
            _ => (
                vec![format!("{host}:2379")],
                facts.has(Fact::OffersRelay, cluster),
            ),
        };
        text += &format!(
            r#"
[[peers]]
name = "{peer}"
endpoints = {endpoints:?}
server_name = "{host}"
relay = {relay}
ca = "peer-{peer}/ca.crt"
cert = "peer-{peer}/remote.crt"
key = "peer-{peer}/remote.key"
"#
        );
    }
    text
}

/// The settings that nodes and VMs share. The text ends within `[encryption]`.
pub fn shared(cluster: Name, facts: &Facts) -> String {
    let choose = |fact, changed, usual| {
        if facts.has(fact, cluster) {
            changed
        } else {
            usual
        }
    };
    format!(
        "{}[encryption]\nmode = {:?}\n{}",
        choose(Fact::DirectRouting, "routing = \"direct\"\n", ""),
        choose(Fact::EncryptsAll, "all", "inter-cluster"),
        choose(Fact::Strict, "strict = true\n", ""),
    )
}

pub fn node(cluster: Name, node: &Node, facts: &Facts) -> String {
    let (name, host, shared) = (node.name(), host_name(cluster), shared(cluster, facts));
    let [folder, cgroup] = [node.folder(), node.cgroup()].map(Path::display);
    format!(
        r#"node = "{name}"
cluster = "{cluster}"
state_dir = "{folder}/state"
run_dir = "{folder}/run"
bpffs = "{folder}/bpf"
cgroup = "{cgroup}"
{shared}socket_dir = "{folder}/run/wireguard"

[dns]
upstreams = ["127.0.0.1:{UPSTREAM_DNS_PORT}"]

[server]
endpoints = ["https://{host}:2379"]

[server.tls]
ca = "pki/ca.crt"
cert = "pki/{name}.crt"
key = "pki/{name}.key"
"#
    )
}

fn service(name: &str, backend: Name, ports: &str) -> String {
    // An overloaded machine can silence a node for the ten seconds after which its connections are reset.
    let failover = if crate::promise::is_untimed() {
        ", failover: {resetConnections: false}"
    } else {
        ""
    };
    format!(
        "apiVersion: clustermesh.io/v1
kind: Service
metadata: {{namespace: {NAMESPACE}, name: {name}-{backend}, annotations: {{service.cilium.io/global: 'true'}}}}
spec: {{selector: {{app: {backend}}}, ports: [{ports}]{failover}}}
---
"
    )
}

/// The cluster's pods, a global Service for each member of the mesh, and the policy.
pub fn manifests(cluster: Name) -> String {
    let own = NODES.into_iter().filter(|node| cluster_of(node) == cluster);
    let workloads: String = own.map(|node| workload(node, node)).collect();
    let ports = format!(
        "{{name: tcp, port: {OPEN_PORT}}}, {{name: udp, port: {OPEN_PORT}, protocol: UDP}}, \
         {{name: guarded, port: {GUARDED_PORT}, protocol: UDP}}"
    );
    let services = MEMBERS.map(|member| service("to", member, &ports)).concat();
    let home = cluster_of(ADMITTED);
    // The open port admits strangers too. Otherwise the policy would hide a revocation that fails.
    format!(
        "{workloads}{services}apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {{namespace: {NAMESPACE}, name: guard}}
spec:
  endpointSelector: {{}}
  ingress:
  - fromEntities: [all]
    toPorts: [{{ports: [{{port: '{OPEN_PORT}', protocol: ANY}}]}}]
  - fromEndpoints: [{{matchLabels: {{app: {ADMITTED}, io.cilium.k8s.policy.cluster: {home}}}}}]
"
    )
}

/// Services with a new port. Clusters match ports by name, so a call needs the new records of both its clusters.
pub fn news(port: u16) -> String {
    let port = format!("{{name: p{port}, port: {port}, targetPort: {OPEN_PORT}}}");
    FIRST_NODES
        .map(|node| service("news", node, &port))
        .concat()
}

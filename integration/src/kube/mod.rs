//! `make demo-kube`: two real Kubernetes clusters on the machines of a lab, joined by the product.

mod api_server;
mod bandwidth;
mod chaining;
mod cloud;
pub mod cluster;
pub mod conformance;
mod connectivity;
mod connectors;
pub mod control_plane;
mod coredns;
mod dns;
mod egress;
mod enrolment;
mod etcd;
pub mod fake;
mod family;
pub mod foreign_crds;
mod gateway;
pub mod gateway_conformance;
pub mod git;
mod guides;
mod hosts;
mod http;
mod images;
mod install;
mod laptop;
mod lifecycle;
mod load_balancer;
pub mod machine;
mod manifests;
pub mod mcs;
mod memory;
mod modes;
mod mtls;
mod nat;
mod outside;
mod page;
mod ports;
mod released;
mod requests;
mod roster;
mod rows;
mod runtime;
mod scheduling;
mod spiffe;

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Result, bail};

use crate::demo::{Measured, Row};
use crate::lab::process::Process;
use crate::lab::{Lab, LabConfig};
use cluster::KubeCluster;
pub use images::TRAFFIC as TRAFFIC_IMAGE;

/// Paths of the programs and scripts that the lab runs.
#[derive(Clone, Debug)]
pub struct Tools {
    /// `integration/kube`.
    pub scripts: PathBuf,
    /// Programs that `build.sh` there has built.
    pub programs: PathBuf,
    /// Our own programs.
    pub binaries: PathBuf,
    /// Programs that `conformance/build.sh` there has built, for tests on the first cluster. With them it has DNS, and
    /// Helm installs the product there.
    pub tests: Option<PathBuf>,
    /// Directory of a CoreDNS that gives the clusters DNS without `tests`.
    pub dns: Option<PathBuf>,
}

impl Tools {
    /// A program that only conda-forge's Kubernetes comes with.
    fn prebuilt(&self, name: &str) -> Option<PathBuf> {
        Some(self.programs.join(name)).filter(|program| program.is_file())
    }

    fn coredns(&self) -> Option<PathBuf> {
        Some(self.tests.as_ref().or(self.dns.as_ref())?.join("coredns"))
    }

    fn helm(&self) -> Option<PathBuf> {
        let built = self.tests.as_ref().map(|tests| tests.join("helm"));
        built.or_else(|| self.prebuilt("helm"))
    }
}

/// Whether nodes run without kube-proxy, whose work the product then does. `node.sh` reads the same variable.
#[must_use]
pub fn without_kube_proxy() -> bool {
    std::env::var("WITHOUT_KUBE_PROXY").is_ok_and(|value| value == "1")
}

/// The lab with its clusters.
#[derive(Debug)]
pub struct Scene {
    /// The machines and the network between them.
    pub lab: Lab,
    /// The clusters are used afterwards, so the rows that damage them run only if they are named.
    pub is_kept: bool,
    tools: Tools,
    begun: Instant,
    clusters: Vec<KubeCluster>,
    /// On the nodes of the first cluster.
    etcds: Vec<Process>,
    before_chaining: Option<chaining::Before>,
}

/// All rows, in the order in which they are checked.
const ROWS: &[(&str, &str)] = &[
    (
        "up",
        "two Kubernetes clusters of two nodes, each kept in a clustermesh-server",
    ),
    (
        "first-plugin",
        "A has pods already, with `ptp` as its CNI plugin",
    ),
    (
        "install",
        "one manifest applied in each, in A beside kubeadm's etcd: every node Ready",
    ),
    (
        "enrolment",
        "an agent's pod gets no certificate with another audience, or for another node",
    ),
    (
        "connect",
        "`clustermesh connect`: each cluster has the other's records",
    ),
    (
        "declare",
        "the same connection as manifests: each controller accepts it, and the clusters stay in touch",
    ),
    (
        "attach",
        "Deployments up: pods attached through the CNI plugin",
    ),
    (
        "adopted",
        "A's pods of before are in the mesh, without a restart",
    ),
    (
        "bandwidth",
        "a pod with the annotation `kubernetes.io/ingress-bandwidth` is limited",
    ),
    (
        "services",
        "a pod asks an ordinary Service and the NodePort of every node: its own cluster answers",
    ),
    (
        "global-service",
        "a pod of A asks the global Service: both clusters answer",
    ),
    (
        "page",
        "the page as a Deployment shows that Service's clients in its service map",
    ),
    (
        "laptop",
        "a laptop that reaches only the API server runs the commands with a kubeconfig: a reader reads, an operator changes",
    ),
    (
        "connectivity",
        "`clustermesh connectivity test` passes between A and B, and cleans up",
    ),
    (
        "service-export",
        "B exports Services: A's pods reach them by their imports, and each port only where it is exported",
    ),
    (
        "hosts",
        "an EndpointSlice of A names two hosts without an agent: B's pods reach only the one within `cluster.exportableRanges`",
    ),
    (
        "policy",
        "a NetworkPolicy of A lets B's clients in, and B's other pods no more",
    ),
    (
        "api-server",
        "policies admit the API server by its own port, and a client of a Service with affinity and an unused port",
    ),
    (
        "dns",
        "a pod asks the cluster's DNS Service: toFQDNs opens the answer's address, and rules.dns hides other names",
    ),
    (
        "http-policy",
        "the chart's proxy enforces a policy's HTTP rules",
    ),
    (
        "proxy-replaced",
        "B's proxies replaced by a rollout, and then deleted, under load: no request fails",
    ),
    (
        "spiffe",
        "a pod gets the SVID of its service account from the Workload API, and a hostNetwork pod gets none",
    ),
    (
        "mtls",
        "B's namespace is labelled for strict mTLS: A's pods reach it only while theirs has the label, too",
    ),
    (
        "runtime",
        "a TracingPolicy stops the first process of a new pod, and of no other",
    ),
    (
        "runtime-rollout",
        "a Deployment with init containers and exec probes rolls out under an allowlist and a rule on /etc/passwd",
    ),
    (
        "egress",
        "a namespace's owner writes an EgressGatewayPolicy: it counts while an operator grants its gateway",
    ),
    (
        "gateway",
        "an Ingress and two Gateways serve HTTPS; their Secret is renewed, A's backends go, B answers: no request fails",
    ),
    (
        "agents-replaced",
        "A's agents replaced by a rollout under load: no request fails",
    ),
    (
        "server-away",
        "A's server is down: all backends replaced by a rollout, their ordinary Service answers",
    ),
    (
        "machine",
        "a machine outside Kubernetes joins A with one command, and answers a pod under an ordinary Service",
    ),
    (
        "ca-rotation",
        "`clustermesh ca rotate` in A: nodes and B follow, also after the servers' pods are replaced",
    ),
    (
        "upgrade",
        "`clustermesh upgrade` in A: wrong values are refused, a good one changes, the others stay, a deleted CRD returns; `connect --replace`, `disconnect` and `connect`",
    ),
    (
        "reinstall",
        "`clustermesh uninstall` cleans A's nodes; `install` chooses its values, and goes on after Ctrl-C; a node without its agent gets no pods",
    ),
    (
        "nodes-replaced",
        "every node of A is drained and deleted: the server keeps its data, and B finds it; three replicas would take three zones",
    ),
    ("failover", "A's backends scaled to zero: B answers"),
    (
        "memory",
        "each container of the chart has less memory than it requests",
    ),
    (
        "bgp",
        "BIRD learns B's pod CIDRs and the address of a LoadBalancer Service",
    ),
    (
        "foreign-pools",
        "MetalLB's manifests take effect when its pod is gone; Cilium's open a BGP session with a password",
    ),
    (
        "load-balancer",
        "a LoadBalancer Service gets an address from a pool; its node is cut off, and the other one answers",
    ),
    (
        "coredns",
        "CoreDNS runs in both clusters: pods reach a Service by its short name, and in `clusterset.local`",
    ),
    (
        "connectivity-faults",
        "`clustermesh connectivity test` passes with DNS and encryption, fails under sabotage, and cleans up after Ctrl-C; no row can follow",
    ),
    (
        "node-lost",
        "one of B's nodes loses its power: its pods leave the Service",
    ),
    (
        "rechained",
        "Clustermesh is removed from A and installed again over its data: a policy's allowed packets all arrive",
    ),
    (
        "unchained",
        "Clustermesh is removed from A: its nodes are as before, and no connection has broken",
    ),
    (
        "cloud",
        "`clustermesh install` with a mock of AWS: pods have addresses of the VPC; a node joins through faults, and one leaves",
    ),
    (
        "git",
        "`helm template | kubectl apply` alone connects clusters behind NAT, disconnects them, and cleans A's nodes",
    ),
    (
        "guides",
        "the guides of the four uses work as they are written, and print what they show",
    ),
    (
        "nat",
        "clusters behind NAT, with one TCP address: `install` and `connect` give a global Service, and nothing in clear on the WAN",
    ),
    (
        "nat64",
        "A has IPv4 and B IPv6: both answer a global Service, and B's pods reach an IPv4 host by DNS64 and a gateway",
    ),
    (
        "ports",
        "`clustermesh install` names a closed UDP port and a closed TCP port, and leaves nothing behind, also after Ctrl-C",
    ),
    (
        "released",
        "two clusters with the chart of the last release are upgraded one after the other, under load",
    ),
    (
        "roster",
        "three clusters behind NAT join by invitations: with `install`, later, and by a Helm value; one command removes one",
    ),
    (
        "srv6",
        "`clustermesh upgrade` to SRv6: BIRD learns the locators, and pods' packets go to SIDs",
    ),
    (
        "via",
        "two clusters that only dial out meet at a third; user-space WireGuard carries traffic without the agents",
    ),
    (
        "connectors",
        "A's CNI plugin has no hook: `install` chooses connectors, which export and import encrypted, also after one is killed; `uninstall` removes them",
    ),
    (
        "connectors-invited",
        "A has connectors and founds a mesh; B joins it by invitation from behind NAT",
    ),
];

/// The rows that all others need.
const SET_UP: [&str; 5] = ["up", "first-plugin", "install", "connect", "attach"];

/// The rows that leave a node off, or a cluster without Clustermesh or the demo's values.
const DAMAGING: [&str; 3] = ["node-lost", "rechained", "unchained"];

/// Names of all rows.
pub fn row_ids() -> impl Iterator<Item = &'static str> {
    ROWS.iter().chain(&lifecycle::ROWS).map(|(id, _)| *id)
}

impl Scene {
    /// Builds the machines for the rows in `only`, or for all; nothing runs yet.
    ///
    /// # Errors
    /// When this machine lacks something.
    pub async fn build(tools: Tools, only: &[String]) -> Result<Self> {
        let mut config = LabConfig {
            // The last one of each cluster stays outside Kubernetes.
            nodes_per_cluster: 3,
            ..LabConfig::two_by_two()?
        };
        if let Some(clusters) = modes::clusters_for(only) {
            let names = ('a'..).take(clusters);
            config.clusters = names.map(String::from).collect();
            // Six nodes whose probes cross unoptimised relays fill two slow cores, and then take each other for dead.
            if clusters > 2 {
                config.agents_per_cluster = 1;
            }
        }
        if only.iter().any(|row| row == "guides") {
            config.clusters = guides::CLUSTERS.map(String::from).into();
        }
        if lifecycle::is_named(only) {
            (config.nodes_per_cluster, config.agents_per_cluster) = (lifecycle::MACHINES, 1);
        }
        Self::build_as(config, tools).await
    }

    /// Builds the machines of one cluster; nothing runs yet.
    ///
    /// # Errors
    /// When this machine lacks something.
    pub async fn build_one(tools: Tools, nodes: usize) -> Result<Self> {
        Self::build_as(LabConfig::one_cluster(nodes)?, tools).await
    }

    async fn build_as(config: LabConfig, tools: Tools) -> Result<Self> {
        let begun = Instant::now();
        Ok(Self {
            lab: Lab::build(config).await?,
            is_kept: false,
            tools,
            begun,
            clusters: Vec::new(),
            etcds: Vec::new(),
            before_chaining: None,
        })
    }

    /// Checks the rows up to `until`. Each may need those before it, so checking ends with the first one that fails.
    /// If `only` names rows, all others are left out, except for those that set the clusters up.
    pub async fn check(
        &mut self,
        until: Option<&str>,
        only: &[String],
        progress: impl Fn(&str),
    ) -> Vec<Row> {
        if lifecycle::is_named(only) {
            return Box::pin(lifecycle::check(self, until, only, progress)).await;
        }
        let mut rows: Vec<Row> = Vec::with_capacity(ROWS.len());
        for &(id, text) in ROWS.iter().filter(|(id, _)| chaining::has_row(id)) {
            let is_optional = install::ROWS.contains(&id) || modes::clusters_for(&[id]).is_some();
            let is_unwanted = self.is_kept && DAMAGING.contains(&id) && until != Some(id);
            let needs_dns = self.is_kept && self.tools.tests.is_none();
            let is_optional = is_optional || id == "coredns" && !needs_dns;
            let is_default = only.is_empty() && !is_optional && !is_unwanted;
            let is_needed = SET_UP.contains(&id) && modes::clusters_for(only).is_none();
            if !(is_default || is_needed || only.iter().any(|row| row == id)) {
                continue;
            }
            let outcome = if rows.iter().all(|row| row.passed) {
                progress(text);
                self.check_one(id).await
            } else {
                Err(anyhow::anyhow!(
                    "not checked: it stands on a row that failed"
                ))
            };
            rows.push(Row::new(id, text, outcome));
            if until == Some(id) {
                break;
            }
        }
        rows
    }

    /// Checks one row, whatever has run before.
    ///
    /// # Errors
    /// When it fails.
    pub async fn check_one(&mut self, id: &str) -> Result<Measured> {
        match id {
            "up" => rows::up(self).await,
            "first-plugin" => chaining::first_plugin(self).await,
            "adopted" => chaining::adopted(self).await,
            "rechained" => chaining::rechained(self).await,
            "unchained" => chaining::unchained(self).await,
            "install" => rows::install(self).await,
            "enrolment" => enrolment::refused(self).await,
            "connect" => rows::connect(self).await,
            "declare" => rows::declare(self).await,
            "attach" => rows::attach(self).await,
            "bandwidth" => bandwidth::bandwidth(self).await,
            "services" => rows::services(self).await,
            "service-export" => rows::service_export(self).await,
            "hosts" => hosts::hosts(self).await,
            "policy" => rows::policy(self).await,
            "api-server" => api_server::api_server(self).await,
            "dns" => dns::dns(self).await,
            "coredns" => coredns::coredns(self).await,
            "http-policy" => http::http(self).await,
            "proxy-replaced" => http::proxy_replaced(self).await,
            "spiffe" => spiffe::spiffe(self).await,
            "mtls" => mtls::mtls(self).await,
            "runtime" => runtime::runtime(self).await,
            "runtime-rollout" => runtime::rollout(self).await,
            "egress" => egress::egress(self).await,
            "gateway" => gateway::gateway(self).await,
            "agents-replaced" => rows::agents_replaced(self).await,
            "global-service" => rows::global_service(self).await,
            "laptop" => laptop::laptop(self).await,
            "connectivity" => connectivity::passes(self).await,
            "connectivity-faults" => connectivity::faults(self).await,
            "page" => page::page(self).await,
            "server-away" => rows::server_away(self).await,
            "machine" => outside::machine(self).await,
            "ca-rotation" => install::ca_rotation(self).await,
            "upgrade" => install::upgrade(self).await,
            "reinstall" => install::reinstall(self).await,
            "nodes-replaced" => install::nodes_replaced(self).await,
            "failover" => rows::failover(self).await,
            "memory" => memory::memory(self).await,
            "bgp" => load_balancer::bgp(self).await,
            "foreign-pools" => load_balancer::foreign::pools(self).await,
            "load-balancer" => load_balancer::l2(self).await,
            "node-lost" => rows::node_lost(self).await,
            "cloud" => cloud::cloud(self).await,
            "git" => git::git(self).await,
            "guides" => Box::pin(guides::guides(self)).await,
            "nat" => nat::nat(self).await,
            "via" => nat::via(self).await,
            "roster" => roster::roster(self).await,
            "nat64" => modes::nat64(self).await,
            "ports" => ports::ports(self).await,
            "released" => released::released(self).await,
            "srv6" => modes::srv6(self).await,
            "connectors" => connectors::connectors(self).await,
            "connectors-invited" => connectors::invited(self).await,
            _ => bail!("there is no row {id}"),
        }
    }

    /// The clusters that run.
    #[must_use]
    pub fn clusters(&self) -> &[KubeCluster] {
        &self.clusters
    }

    /// The commands to enter each cluster, for people.
    #[must_use]
    pub fn how_to_enter(&self) -> String {
        self.clusters
            .iter()
            .map(KubeCluster::how_to_enter)
            .collect()
    }

    /// State and logs of the clusters, to find the cause of a failure.
    pub async fn report(&self) -> String {
        let mut text = String::new();
        for cluster in &self.clusters {
            text.push_str(&cluster.report().await);
        }
        text
    }

    /// Switches everything off and removes it. Returns what could not be removed.
    pub async fn remove(self) -> Vec<String> {
        for cluster in self.clusters {
            cluster.stop().await;
        }
        self.lab.remove().await
    }
}

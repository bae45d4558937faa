//! Builds the lab of a plan, and sends the requests of its cells.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use clustermesh_cni_core::chain::CONFLIST;
use clustermesh_integration::lab::host::{command_in, ip_batch, run};
use clustermesh_integration::lab::machine::{Machine, TOOLS};
use clustermesh_integration::lab::nat::{Nat, Ports};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::pod::conflist::{CONF_DIR, RESULTS_DIR};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig, RoutingMode};
use clustermesh_integration::scenario::behind_nat::nft;
use clustermesh_integration::scenario::mtls::issue_svids;
use clustermesh_integration::scenario::{NAMESPACE, roster, until};
use clustermesh_integration::traffic::requests::{DNS_PORT, Outcome, Request};
use futures_util::future::try_join_all;
use serde_json::json;
use tokio::process::Command;

use super::cells::Feature::*;
use super::cells::Place::{self, Far, Near, Outside};
use super::cells::{
    CLIENTS, CONNECTOR, Cell, End, Failure, Family, NODE, NODES, OPEN, Plan, Trait, UNNAMED, VM,
    WORLD, Way, pods, servers,
};
use super::connector;
use super::manifests::{self, Service, host_addresses, service_name};
use super::sweep::word;
use crate::machines::connectors;

/// The founder's entry point.
pub const ENTRY_PORT: u16 = 443;
/// Only the servers' TCP ports pass the WAN, so nodes have no path but the relay.
const CLOSED_WAN: &str = "table inet wan { chain pass { type filter hook forward priority 0;
    tcp dport { 443, 2379 } accept; tcp sport { 443, 2379 } accept; iifname wan0 drop; }; }";

/// Members of a roster otherwise see each other at mapped addresses, as with `Overlap`.
const REAL_ADDRESSES: &str =
    "\n[roster]\naccepted_pod_cidrs = { a = ['10.1.0.0/16'], b = ['10.2.0.0/16'] }\n";

/// A cluster's addresses of workloads or Services, by name.
type Addresses = HashMap<String, Vec<IpAddr>>;

pub struct Scene<'a> {
    pub lab: &'a mut Lab,
    pub plan: Plan,
    pub sites: HashMap<End, Process>,
    pods: HashMap<End, Pod>,
    vm: Machine,
    connector: Option<connectors::Connector>,
    services: Vec<Service>,
    endpoints: [Addresses; 2],
    cluster_ips: [Addresses; 2],
    processes: Vec<Process>,
}

pub fn config(plan: Plan) -> Result<LabConfig> {
    let clusters = &["a", "b", "c"][..2 + usize::from(plan.has(Connector))];
    Ok(LabConfig {
        clusters: clusters.iter().map(ToString::to_string).collect(),
        separate: plan.has(Roster),
        nodes_per_cluster: 3,
        // They start after the servers have their settings.
        agents_per_cluster: 0,
        same_pod_range: plan.has(Overlap),
        routing_mode: if plan.has(NativeRouting) {
            RoutingMode::Direct
        } else {
            RoutingMode::Tunnel
        },
        encryption: match (plan.has(WireGuard), plan.has(Chaining)) {
            (false, _) => "",
            (true, false) => "mode = \"all\"\nstrict = true",
            (true, true) => "mode = \"inter-cluster\"\nstrict = true",
        },
        ..LabConfig::two_by_two()?
    })
}

pub fn node(lab: &Lab, place: Place) -> &Node {
    lab.cluster(place.cluster()).node(place.node())
}

pub fn node_mut(lab: &mut Lab, place: Place) -> &mut Node {
    lab.cluster_mut(place.cluster()).node_mut(place.node())
}

fn settings(plan: Plan, place: Place) -> String {
    let is_node = NODES.contains(&place);
    let has_silence = plan
        .failures
        .iter()
        .any(|of| matches!(of, Failure::Silence(_)));
    let lines = [
        (
            is_node && plan.has(KubeProxyReplacement),
            "kube_proxy_replacement = true\n",
        ),
        (is_node && plan.has(Dsr), "load_balancer.mode = \"dsr\"\n"),
        (
            place == VM.place && plan.has(NativeRouting),
            "routing = \"direct\"\n",
        ),
        (
            place != CONNECTOR.place && plan.has(Nat64),
            "nat64.enabled = true\n",
        ),
        // drill.md: the VM's drill would end when its agent restarts for larger maps.
        (
            place == VM.place && plan.failures.contains(&Failure::Drilled),
            "map_scale = 2\n",
        ),
        // On an overloaded machine a living node would seem dead, which ends the requests to it.
        (!has_silence, "node_probe_interval_ms = 5000\n"),
        (
            has_silence && plan.has(Resets),
            "node_probe_interval_ms = 3000\n",
        ),
    ];
    lines
        .into_iter()
        .filter_map(|(is_set, line)| is_set.then_some(line))
        .collect()
}

fn with_same_id(config: String) -> String {
    config.replace("\nid = 2\n", "\nid = 1\n")
}

async fn start_servers(lab: &mut Lab, plan: Plan) -> Result<()> {
    for index in 0..lab.clusters().len() {
        let cluster = lab.cluster_mut(index);
        // A roster needs no setting for the relay.
        match (plan.has(Relay) && !plan.has(Roster), plan.has(Overlap)) {
            (true, true) => cluster.set_server_edit(|text| with_same_id(text) + "relay = true\n"),
            (true, false) => {
                cluster.set_server_edit(|text| text + "relay = true\nallow_overlap = false\n")
            }
            (false, true) => cluster.set_server_edit(with_same_id),
            (false, false) if plan.has(Roster) => cluster.set_server_sections(REAL_ADDRESSES),
            (false, false) => {}
        }
        if plan.has(Ipv6Only) {
            cluster.leave_out_ranges("_v4");
        } else if index == CONNECTOR.place.cluster() {
            cluster.leave_out_ranges("_v6");
        }
        if plan.has(Roster) && index == 0 {
            let entry = format!("{}:{ENTRY_PORT}", cluster.replica(0).address());
            cluster.add_server_keys(&format!(
                "listen_entry = '{entry}'\nadvertise.endpoints = ['{entry}']\n"
            ));
        }
        if plan.has(Relay) {
            nft(cluster, CLOSED_WAN).await?;
        }
    }
    lab.start().await?;
    for index in 0..2 {
        issue_svids(lab.cluster_mut(index), "").await?;
    }
    let (top, encryption) = (settings(plan, VM.place), lab.config().encryption);
    let of_vm =
        format!("{top}[encryption]\nprogram = \"{TOOLS}/clustermesh-wireguard\"\n{encryption}\n");
    lab.cluster_mut(0).open_enrolment().await?;
    lab.cluster_mut(0).set_agent_settings(&of_vm).await?;
    if plan.has(Connector) {
        let cluster = lab.cluster_mut(CONNECTOR.place.cluster());
        cluster.open_enrolment().await?;
        let shared = settings(plan, CONNECTOR.place);
        cluster.set_agent_settings(&shared).await?;
    }
    if plan.has(Roster) {
        roster::found(lab.clusters(), 1, "prod").await?;
    }
    Ok(())
}

/// Routes networks to the machine at a place.
async fn route(netns: &str, networks: &[impl ToString], to: Place) -> Result<()> {
    let mut lines = String::new();
    for network in networks.iter().map(ToString::to_string) {
        let via = host_addresses(NODE.at(to))[usize::from(network.contains(':'))];
        lines += &format!("route replace {network} via {via}\n");
    }
    ip_batch(Some(netns), &lines).await
}

/// Gives one node of cluster `a` the plugin `ptp`, and the other `bridge`.
async fn install_first_plugins(lab: &mut Lab, plan: Plan) -> Result<()> {
    for (place, other, plugin) in [(Near, Far, "ptp"), (Far, Near, "bridge")] {
        let (range, number) = (if plan.has(Overlap) { 50 } else { 1 }, place.node());
        let first = usize::from(plan.has(Ipv6Only));
        let cidrs = &[
            format!("10.{range}.{number}.0/24"),
            format!("fd0c:1:0:{number}::/64"),
        ][first..];
        let routes = &[json!({"dst": "0.0.0.0/0"}), json!({"dst": "::/0"})][first..];
        route(node(lab, other).netns(), cidrs, place).await?;
        let node = node_mut(lab, place);
        let [conf, results, data] =
            [CONF_DIR, RESULTS_DIR, "host-local"].map(|name| node.folder().join(name));
        let ranges = Vec::from_iter(cidrs.iter().map(|cidr| json!([{"subnet": cidr}])));
        let ipam =
            json!({"type": "host-local", "ranges": ranges, "routes": routes, "dataDir": data});
        let plugins = json!([{"type": plugin, "isGateway": true, "ipam": ipam}]);
        let list = json!({"cniVersion": "1.0.0", "name": "first", "plugins": plugins});
        std::fs::create_dir_all(&conf)?;
        std::fs::write(conf.join("10-first.conflist"), list.to_string())?;
        let chaining =
            format!("{{enabled = true, conf_dir = {conf:?}, results_dir = {results:?}}}");
        node.edit_config(|text| format!("pod_cidrs = {cidrs:?}\nchaining = {chaining}\n{text}"));
    }
    Ok(())
}

async fn add_pod(lab: &Lab, plan: Plan, end: End) -> Result<(End, Pod)> {
    let node = node(lab, end.place);
    let mut pod = node.prepare_pod(NAMESPACE, &end.to_string()).await?;
    if plan.is_chained(end.place) {
        let list = node.folder().join(CONF_DIR).join(CONFLIST);
        until("the chained list", || async {
            Ok(list.exists().then_some(()))
        })
        .await?;
        pod.attach_by_conflist().await?;
    } else {
        pod.attach().await?;
    }
    Ok((end, pod))
}

async fn join_vm(lab: &Lab) -> Result<Machine> {
    let host = node(lab, VM.place);
    // vms.md: native routing beyond the VM's own link needs forwarding.
    let forwarding = [
        "-qw",
        "net.ipv4.ip_forward=1",
        "net.ipv6.conf.all.forwarding=1",
    ];
    run(host.command(Path::new("sysctl")).args(forwarding)).await?;
    let vm = Machine::boot(host, &VM.to_string()).await?;
    let labels = manifests::labels(VM).into_iter();
    let labels = Vec::from_iter(labels.map(|(key, value)| format!("{key}={value}"))).join(",");
    let token = [
        "vm",
        "token",
        "create",
        "-n",
        NAMESPACE,
        "--service-account",
        VM.role,
        "--labels",
        &labels,
    ];
    let line = lab.cluster(0).run_cli(&token).await?;
    // The download of a debug build would take longer than all the rest.
    let (_, arguments) = line.rsplit_once(" join ").context("no join command")?;
    let arguments = arguments.split(')').next().unwrap_or_default();
    vm.paste(&format!("{TOOLS}/clustermesh-vm join {arguments}"))
        .await?;
    Ok(vm)
}

impl<'a> Scene<'a> {
    pub async fn start(lab: &'a mut Lab, plan: Plan) -> Result<Self> {
        start_servers(lab, plan).await?;
        if plan.has(Chaining) {
            install_first_plugins(lab, plan).await?;
        }
        for (index, cluster) in lab.clusters()[..2].iter().enumerate() {
            cluster.apply(&manifests::workloads(index)).await?;
        }
        let mut processes = Vec::new();
        for place in NODES {
            let node = node_mut(lab, place);
            // The lab's fast probes would keep a processor busy with so many backends.
            node.edit_config(|text| {
                settings(plan, place) + &text.replace("\nprobe_interval_ms = 200", "")
            });
            node.start_agent().await?;
            processes.push(node.start_proxy().await?);
        }
        if plan.has(VmBehindNat) {
            Nat::before(lab, node(lab, VM.place), Ports::Changed).await?;
        }
        let vm = join_vm(lab).await?;
        let mut proxy = vm.command(&format!("{TOOLS}/clustermesh-proxy"));
        processes.push(Process::start(
            "the VM's proxy",
            &mut proxy,
            &lab.folder().join("vm-proxy.log"),
        )?);
        // A CNI call has a timeout, which must not cover the work for all pods.
        let mut added = HashMap::new();
        for some in Vec::from_iter(pods()).chunks(3) {
            added.extend(try_join_all(some.iter().map(|&end| add_pod(lab, plan, end))).await?);
        }
        let mut connector = None;
        if plan.has(Connector) {
            let cluster = lab.cluster(CONNECTOR.place.cluster());
            connector::add_service_proxy(cluster).await?;
            connector = Some(connectors::Connector::start(cluster, 0).await);
        }
        let mut scene = Self {
            lab,
            plan,
            sites: HashMap::new(),
            pods: added,
            vm,
            connector,
            services: Service::all(plan),
            endpoints: Default::default(),
            cluster_ips: Default::default(),
            processes,
        };
        for index in 0..2 {
            scene.add_outside(index).await?;
            scene.endpoints[index] = until("all endpoints", || scene.read_endpoints(index)).await?;
        }
        scene.add_routes().await?;
        let has_site =
            |end: &End| end.place != Outside && (*end != CONNECTOR || plan.has(Connector));
        for end in servers().filter(has_site) {
            let site = scene.start_site(end, scene.traffic_command(end))?;
            scene.sites.insert(end, site);
        }
        for index in 0..2 {
            scene.apply(index).await?;
        }
        if plan.has(Connector) {
            let index = CONNECTOR.place.cluster();
            let manifests = manifests::services(plan, &scene.services, index);
            scene.lab.cluster(index).apply(&manifests).await?;
        }
        scene.converge().await?;
        Ok(scene)
    }

    pub async fn converge(&self) -> Result<()> {
        for cluster in self.lab.clusters() {
            cluster.wait_converged().await?;
        }
        Ok(())
    }

    async fn apply(&mut self, index: usize) -> Result<()> {
        let (plan, cluster) = (self.plan, self.lab.cluster(index));
        cluster.apply(&manifests::policies(plan, index)).await?;
        cluster
            .apply(&manifests::egress(&[plan.egress_gateway()]))
            .await?;
        cluster
            .apply(&manifests::services(plan, &self.services, index))
            .await?;
        for mut row in cluster.get("services").await? {
            if row["cluster"] == cluster.name() {
                let name = serde_json::from_value(row["name"].take())?;
                self.cluster_ips[index]
                    .insert(name, serde_json::from_value(row["addresses"].take())?);
            }
        }
        Ok(())
    }

    async fn read_endpoints(&self, cluster: usize) -> Result<Option<Addresses>> {
        let mut found = Addresses::new();
        for mut row in self.lab.cluster(cluster).get("endpoints").await? {
            let own = found
                .entry(serde_json::from_value(row["name"].take())?)
                .or_default();
            own.push(serde_json::from_value(row["address"].take())?);
        }
        let families = if self.plan.has(Ipv6Only) { 1 } else { 2 };
        for end in pods().chain([VM]) {
            let own = found.get(&end.to_string());
            ensure!(own.map(Vec::len) == Some(families), "{end} has {own:?}");
        }
        if let Some(connector) = &self.connector {
            let own = found.remove(&connector.name).context("no connector")?;
            found.insert(CONNECTOR.to_string(), own);
        }
        Ok(Some(found))
    }

    async fn add_routes(&self) -> Result<()> {
        let router = |place: Place| self.lab.cluster(place.cluster()).router_netns();
        if self.plan.has(NativeRouting) {
            for place in NODES {
                route(
                    router(place),
                    &node(self.lab, place).pod_cidrs().await?,
                    place,
                )
                .await?;
            }
            let status = self
                .vm
                .paste(&format!("{TOOLS}/clustermesh-vm status -o json"))
                .await?;
            let mut status: serde_json::Value = serde_json::from_str(&status)?;
            let cidrs: Vec<String> = serde_json::from_value(status["pod_cidrs"].take())?;
            route(router(VM.place), &cidrs, VM.place).await?;
        }
        route(router(Near), &manifests::EXTERNAL_NETWORKS, Near).await
    }

    fn outside_netns(&self, cluster: usize) -> String {
        format!("{}-outside{cluster}", self.lab.prefix())
    }

    /// Each router gets the same outside hosts, so a connection that misses its egress gateway shows by its source.
    async fn add_outside(&mut self, cluster: usize) -> Result<()> {
        let netns = self.outside_netns(cluster);
        ip_batch(None, &format!("netns add {netns}\n")).await?;
        let of_router = format!(
            "link add outside up type veth peer name eth0 netns {netns}\n\
             address add 203.0.113.1/24 dev outside\naddress add 2001:db8:ffff::1/64 dev outside nodad\n"
        );
        ip_batch(Some(self.lab.cluster(cluster).router_netns()), &of_router).await?;
        let [[v4, v6], [other_v4, other_v6]] = [WORLD, UNNAMED].map(host_addresses);
        let own = format!(
            "link set lo up\nlink set eth0 up\naddress add {v4}/24 dev eth0\naddress add {v6}/64 dev eth0 nodad\n\
             address add {other_v4}/24 dev eth0\naddress add {other_v6}/64 dev eth0 nodad preferred_lft 0\n\
             route add default via 203.0.113.1\nroute add default via 2001:db8:ffff::1\n"
        );
        ip_batch(Some(&netns), &own).await?;
        for end in [WORLD, UNNAMED] {
            let site = self.start_site(end, self.outside_command(cluster))?;
            self.processes.push(site);
        }
        Ok(())
    }

    fn start_site(&self, end: End, mut command: Command) -> Result<Process> {
        let (name, addresses) = (end.to_string(), self.addresses(end, end.place));
        command
            .args(["site", "--name", &name])
            .args(addresses.iter().map(ToString::to_string));
        Process::start(
            &name,
            &mut command,
            &self.lab.folder().join(format!("{name}.log")),
        )
    }

    fn outside_command(&self, cluster: usize) -> Command {
        let program = self.lab.config().binaries.join("clustermesh-lab-traffic");
        command_in(&self.outside_netns(cluster), None, &program)
    }

    fn application(&self) -> &Node {
        let cluster = self.lab.cluster(CONNECTOR.place.cluster());
        cluster.node(connector::APPLICATION)
    }

    pub fn traffic_command(&self, end: End) -> Command {
        match end.place {
            Outside => self.outside_command(0),
            Place::Third => self.application().traffic_command(),
            Place::Machine => self.vm.traffic_command(),
            _ if end.is_pod() => self.pods[&end].traffic_command(),
            place => node(self.lab, place).traffic_command(),
        }
    }

    /// Clusters with overlapping pod CIDRs see each other at mapped addresses.
    pub fn addresses(&self, end: End, seen_from: Place) -> Vec<IpAddr> {
        if seen_from == CONNECTOR.place {
            vec![self.application().underlay_addresses().0.parse().unwrap()]
        } else if end.is_workload() {
            self.endpoints[seen_from.cluster()][&end.to_string()].clone()
        } else {
            host_addresses(end).into()
        }
    }

    pub fn request(&self, cell: Cell) -> Request {
        let (name, from) = (service_name(cell), cell.client.place);
        let service = self.services.iter().find(|of| of.name == name).unwrap();
        let at = |addresses: &[IpAddr], port| {
            let fitting = addresses
                .iter()
                .find(|ip| ip.is_ipv4() == (cell.family == Family::V4));
            SocketAddr::new(*fitting.unwrap(), port)
        };
        let at_node = |place, port| at(&host_addresses(NODE.at(place)), port);
        let cluster_ips = || &self.cluster_ips[from.cluster()][&name];
        let port = if cell.is_http() {
            manifests::PLAIN_PORT
        } else {
            DNS_PORT
        };
        let to = match cell.way {
            _ if cell.client == CONNECTOR => connector::import_endpoint(service, cell),
            Way::Address if cell.family == Family::Translated => {
                let embedded = format!("64:ff9b:1::{}", host_addresses(cell.server)[0]);
                SocketAddr::new(embedded.parse().unwrap(), manifests::target_port(cell))
            }
            Way::Address => at(
                &self.addresses(cell.server, from),
                manifests::target_port(cell),
            ),
            Way::ClusterIp => at(cluster_ips(), port),
            Way::Route => at(cluster_ips(), manifests::ROUTED_PORT),
            Way::Ingress => at_node(Near, manifests::INGRESS_PORT),
            Way::Edge if from == Outside && self.plan.has(KubeProxyReplacement) => {
                at_node(Near, manifests::EDGE_NODE_PORT)
            }
            Way::Edge => at_node(Near, manifests::EDGE_PORT),
            Way::NodePort => at_node(Far, service.node_port),
            Way::LocalPort => at_node(cell.server.place, service.node_port),
            Way::ExternalIp => at(&service.external, port),
        };
        let resolver = || at(&self.addresses(OPEN.at(from), from), DNS_PORT);
        Request {
            to,
            message: cell.message,
            host: format!("{name}.example"),
            word: word(cell),
            resolver: cell.client.has(Trait::Named).then(resolver),
        }
    }

    /// All clients send at once. Each begins its next request after `gap_ms` at the latest.
    pub async fn send(
        &self,
        cells: &[Cell],
        gap_ms: u64,
        timeout_ms: u64,
    ) -> Result<Vec<(Cell, Outcome)>> {
        let of_client = |client: End| async move {
            let own = Vec::from_iter(cells.iter().copied().filter(|of| of.client == client));
            if own.is_empty() {
                return Ok(Vec::new());
            }
            let mut command = self.traffic_command(client);
            command.args([
                "requests",
                &format!("--gap-ms={gap_ms}"),
                &format!("--timeout-ms={timeout_ms}"),
            ]);
            command.args(
                own.iter()
                    .map(|cell| json!(self.request(*cell)).to_string()),
            );
            let output = command.output().await?;
            ensure!(output.status.success(), "{client}: {output:?}");
            let outcomes: Vec<Outcome> = serde_json::from_slice(&output.stdout)?;
            anyhow::Ok(Vec::from_iter(own.into_iter().zip(outcomes)))
        };
        Ok(try_join_all(CLIENTS.map(of_client))
            .await?
            .into_iter()
            .flatten()
            .collect())
    }
}

//! The first cluster of a lab in a cloud: a mock of the provider's API, a small API server, and the real controller.
//!
//! The router is the VPC. Each interface has a link of its own to it, and gets only what the mock has assigned. A strict
//! reverse path filter is the source check.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
pub use clustermesh_cloud::{Delivery, Provider};
pub use clustermesh_cloud_mocks::Fault;
use clustermesh_cloud_mocks::{MachineSpec, Mock};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::until;
use crate::kube::fake::{ApiServer, failure, kubeconfig, serve};
use crate::lab::cluster::Cluster;
use crate::lab::host::{command_in, ip_batch, netns_path, run};
use crate::lab::node::Node;
use crate::lab::process::Process;
use crate::lab::tap::in_netns;
use crate::lab::{Lab, LabConfig, RoutingMode};

/// The API server, in the router's namespace.
const API: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 8001);
const PODS: &str = "10.1.0.0/16";
/// On AWS, the pod subnet of the nodes' zone, and its router.
pub const ZONE_PODS: &str = "10.1.64.0/18";
const ZONE_GATEWAY: &str = "10.1.64.1";

/// The settings of a lab for [`Vpc::start`].
///
/// # Errors
/// As [`LabConfig::one_cluster`].
pub fn config(nodes: usize) -> Result<LabConfig> {
    Ok(LabConfig {
        agents_per_cluster: 0,
        routing_mode: RoutingMode::Direct,
        ..LabConfig::one_cluster(nodes)?
    })
}

/// A mock of the provider's API, and the network that follows it.
pub struct Model {
    /// The provider's API. It listens on the router's loopback address.
    pub mock: Arc<Mock>,
    /// The first three parts of the floating addresses, which end in 240 to 255.
    pub floating: &'static str,
    /// The chart's value `cloud`.
    pub values: Value,
    /// Those of the cluster's nodes.
    pub provider_ids: Vec<String>,
    network: JoinHandle<()>,
}

impl Drop for Model {
    fn drop(&mut self) {
        self.network.abort();
    }
}

impl Model {
    /// Gives each node of the lab's first cluster a machine in the cloud.
    ///
    /// # Errors
    /// When a command fails.
    pub async fn start(cluster: &Cluster, provider: Provider, delivery: Delivery) -> Result<Self> {
        let router = cluster.router_netns().to_owned();
        let bind = || Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?);
        let mock = Arc::new(Mock::start(
            provider,
            in_netns(&netns_path(&router), bind)?,
        )?);
        let (nodes, pods) = ("172.30.1.0/24".parse()?, PODS.parse()?);
        let (cidrs, floating) = match (provider, delivery) {
            (_, Delivery::Routes) => (vec![nodes], "198.51.100"),
            (Provider::Aws, _) => {
                mock.add_subnet("pods-a", "a", &["10.1.0.0/18".parse()?]);
                mock.add_subnet("pods-b", "b", &[ZONE_PODS.parse()?]);
                (vec![nodes], "172.30.1")
            }
            _ => (vec![nodes, pods], "172.30.1"),
        };
        mock.add_subnet("nodes", "b", &cidrs);
        let (mut provider_ids, mut machines) = (Vec::new(), Vec::new());
        for node in cluster.nodes() {
            let machine = MachineSpec {
                // A pod CIDR then needs two further ENIs.
                addresses_per_interface: 6,
                ..MachineSpec::new(node.name(), "nodes", node.underlay_addresses().0.parse()?)
            };
            let line = format!("link set eth0 address {}\n", mac_text(machine.mac));
            ip_batch(Some(node.netns()), &line).await?;
            provider_ids.push(mock.add_machine(machine));
            machines.push((node.name().to_owned(), node.netns().to_owned()));
        }
        let settings = mock.settings(delivery, &[]);
        let urls = settings.endpoints.context("the mock names no endpoints")?;
        let values = json!({
            "provider": provider, "delivery": delivery, "subnets": settings.subnets, "routeTables": settings.route_tables,
            "floatingCIDRs": [format!("{floating}.240/28")], "region": settings.region, "project": settings.project,
            "resourceGroup": settings.resource_group, "endpoints": {"api": urls.api, "token": urls.token, "metadata": urls.metadata},
        });
        let mut network = Network {
            mock: Arc::clone(&mock),
            router,
            machines,
            ports: BTreeMap::new(),
            routes: BTreeSet::new(),
        };
        network.sysctls("br0", 0).await?;
        network.follow().await?;
        Ok(Self {
            mock,
            floating,
            values,
            provider_ids,
            network: tokio::spawn(network.run()),
        })
    }
}

/// The cloud, and the Kubernetes around the cluster.
pub struct Vpc {
    /// The provider's API.
    pub mock: Arc<Mock>,
    /// As [`Model::floating`].
    pub floating: &'static str,
    model: Model,
    api: Arc<Api>,
    controller: Option<Process>,
}

impl Vpc {
    /// Starts the server and the controller. Each node has a machine in the cloud, but no Node and no agent yet.
    ///
    /// # Errors
    /// When a command fails or a process does not start.
    pub async fn start(lab: &mut Lab, provider: Provider, delivery: Delivery) -> Result<Self> {
        start_without_ipv6(lab).await?;
        let model = Model::start(lab.cluster(0), provider, delivery).await?;
        let mut this = Self {
            mock: Arc::clone(&model.mock),
            floating: model.floating,
            model,
            api: Api::start(lab.cluster(0)).await?,
            controller: None,
        };
        this.start_controller(lab)?;
        Ok(this)
    }

    /// Creates the Node of a machine, and gives its agent cloud addresses.
    pub fn add_node(&self, lab: &mut Lab, index: usize) {
        let node = lab.cluster_mut(0).node_mut(index);
        node.edit_config(|text| format!("cloud_addresses = true\n{text}"));
        let object = json!({
            "metadata": {"name": node.name(), "labels": {"kubernetes.io/hostname": node.name()}},
            "spec": {"providerID": self.model.provider_ids[index]},
            "status": {"addresses": [{"type": "InternalIP", "address": node.underlay_addresses().0}]},
        });
        self.api.change(|nodes| nodes.push(object));
    }

    /// Gives all Nodes the label that releases their addresses, or takes it away.
    pub fn label_for_release(&self, is_set: bool) {
        self.api.change(|nodes| {
            for node in nodes {
                let mut labels = json!({"kubernetes.io/hostname": node["metadata"]["name"]});
                if is_set {
                    labels["clustermesh.io/cloud-addresses"] = "release".into();
                }
                node["metadata"]["labels"] = labels;
            }
        });
    }

    /// Deletes a Node.
    pub fn delete_node(&self, node: &Node) {
        self.api
            .change(|nodes| nodes.retain(|of| of["metadata"]["name"] != node.name()));
    }

    /// Starts the controller, which knows nothing but the mock.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start_controller(&mut self, lab: &Lab) -> Result<()> {
        let (cluster, path) = (lab.cluster(0), lab.folder().join("kubeconfig"));
        std::fs::write(&path, kubeconfig(API))?;
        let program = cluster.binaries().join("clustermesh-kubernetes");
        let mut command = command_in(cluster.router_netns(), None, &program);
        command
            .args([
                "controller",
                "--cluster",
                "a",
                "--port",
                "2379",
                "--cloud-pod-cidr",
                PODS,
            ])
            .args(["--namespace", "clustermesh", "--name", "one", "--out"])
            .arg(lab.folder().join("controller"))
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .env("CLOUD", self.model.values.to_string())
            .env("KUBECONFIG", path);
        let log = lab.folder().join("controller.log");
        self.controller = Some(Process::start("controller", &mut command, &log)?);
        Ok(())
    }

    /// Kills the controller.
    ///
    /// # Errors
    /// When it does not run.
    pub async fn kill_controller(&mut self) -> Result<()> {
        let controller = self.controller.take().context("no controller runs")?;
        controller.stop(Signal::SIGKILL).await.map(drop)
    }

    /// The end of the controller's log.
    #[must_use]
    pub fn log_tail(&self) -> String {
        self.controller
            .as_ref()
            .map(Process::log_tail)
            .unwrap_or_default()
    }

    /// Waits for an event on a Node.
    ///
    /// # Errors
    /// When it does not come.
    pub async fn until_event(&self, node: &str, reason: &str) -> Result<()> {
        until(&format!("the event {reason} on {node}"), || async {
            let events = self.api.events.borrow();
            let is_it = |event: &Value| {
                let object = &event["involvedObject"];
                object["kind"] == "Node" && object["name"] == node && event["reason"] == reason
            };
            ensure!(events.iter().any(is_it), "{:?}", *events);
            Ok(Some(()))
        })
        .await
    }
}

/// Waits until a node can use its whole pod CIDR.
///
/// # Errors
/// When that does not happen in time.
pub async fn until_whole(node: &Node) -> Result<()> {
    until("the node can use its whole pod CIDR", || async {
        let is_whole = node
            .metrics()
            .await?
            .contains("clustermesh_node_cloud_addresses 128\n");
        ensure!(is_whole, "{}", node.agent_status().await?["conditions"]);
        Ok(Some(()))
    })
    .await
}

async fn start_without_ipv6(lab: &mut Lab) -> Result<()> {
    lab.start().await?;
    let cluster = lab.cluster_mut(0);
    cluster.stop_server(Signal::SIGTERM).await?;
    cluster.edit_server_config(|text| {
        let lines = text.lines().filter(|line| !line.contains("_cidr_v6"));
        let text = Vec::from_iter(lines).join("\n");
        text.replace("[cluster]\n", "[cluster]\nnode_mask_size_v4 = 25\n")
    })?;
    for index in 0..cluster.nodes().len() {
        let node = cluster.node_mut(index);
        let v6 = format!(", \"{}\"", node.underlay_addresses().1);
        node.edit_config(|text| text.replace(&v6, ""));
    }
    cluster.restart_server().await
}

fn mac_text(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Makes the router follow the mock.
struct Network {
    mock: Arc<Mock>,
    router: String,
    /// Names and network namespaces.
    machines: Vec<(String, String)>,
    /// The router's device for each interface, and the interface's address.
    ports: BTreeMap<[u8; 6], (String, Ipv4Addr)>,
    routes: BTreeSet<String>,
}

impl Network {
    async fn run(mut self) {
        while self
            .follow()
            .await
            .inspect_err(|error| eprintln!("the VPC stops: {error:#}"))
            .is_ok()
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn follow(&mut self) -> Result<()> {
        self.unplug().await?;
        let delivered = self.mock.delivered();
        for (name, netns) in &self.machines {
            for (index, (mac, address)) in self.mock.interfaces(name).into_iter().enumerate() {
                if self.ports.contains_key(&mac) {
                    continue;
                }
                let number = mac[5];
                let (port, gateway, mut lines) = match index {
                    0 => (
                        name.clone(),
                        "172.30.1.1",
                        format!("link set {name} nomaster\n"),
                    ),
                    // A hot-plugged ENI is down, and has no address.
                    _ => {
                        let peer = format!("ens{number} address {} netns {netns}", mac_text(mac));
                        let add = format!("link add eni{number} up type veth peer name {peer}\n");
                        (format!("eni{number}"), ZONE_GATEWAY, add)
                    }
                };
                write!(
                    lines,
                    "address add {gateway}/32 dev {port}\nroute replace {address} dev {port}\n"
                )?;
                ip_batch(Some(&self.router), &lines).await?;
                self.sysctls(&port, 1).await?;
                self.ports.insert(mac, (port, address));
            }
        }
        let routes = BTreeSet::from_iter(delivered.iter().filter_map(|one| {
            let (port, address) = self.ports.get(&one.mac)?;
            Some(format!("{} via {address} dev {port} onlink\n", one.prefix))
        }));
        let gone = self
            .routes
            .difference(&routes)
            .map(|route| format!("route delete {route}"));
        let new = routes
            .difference(&self.routes)
            .map(|route| format!("route add {route}"));
        let lines = String::from_iter(gone.chain(new));
        if !lines.is_empty() {
            ip_batch(Some(&self.router), &lines).await?;
        }
        self.routes = routes;
        Ok(())
    }

    /// Removes the devices of detached ENIs, and with them their routes.
    async fn unplug(&mut self) -> Result<()> {
        let machines = self.machines.iter();
        let attached =
            BTreeMap::from_iter(machines.flat_map(|(name, _)| self.mock.interfaces(name)));
        let is_gone = |mac: &[u8; 6], (port, _): &mut (String, Ipv4Addr)| {
            port.starts_with("eni") && !attached.contains_key(mac)
        };
        for (_, (port, _)) in Vec::from_iter(self.ports.extract_if(.., is_gone)) {
            self.routes
                .retain(|route| !route.contains(&format!(" dev {port} ")));
            ip_batch(Some(&self.router), &format!("link delete {port}\n")).await?;
        }
        Ok(())
    }

    async fn sysctls(&self, port: &str, rp_filter: u8) -> Result<()> {
        let mut sysctl = command_in(&self.router, None, Path::new("sysctl"));
        sysctl.arg("-qw").args([
            format!("net.ipv4.conf.{port}.rp_filter={rp_filter}"),
            format!("net.ipv4.conf.{port}.proxy_arp=1"),
            format!("net.ipv4.neigh.{port}.proxy_delay=0"),
        ]);
        run(&mut sysctl).await.map(drop)
    }
}

/// An API server with Nodes and events.
struct Api {
    /// With their version.
    nodes: watch::Sender<(u32, Vec<Value>)>,
    events: watch::Sender<Vec<Value>>,
    lease: watch::Sender<Option<Value>>,
    authority: Value,
    /// The Node of the cluster's server.
    server: Value,
}

impl Api {
    async fn start(cluster: &Cluster) -> Result<Arc<Self>> {
        let mut data = json!({});
        for name in ["ca.crt", "ca.key"] {
            let path = cluster.authority()?.join(name);
            let encoded = run(Command::new("base64").arg("--wrap=0").arg(path)).await?;
            data[name] = String::from_utf8(encoded.stdout)?.into();
        }
        let address = json!({"type": "InternalIP", "address": cluster.replica(0).address()});
        let api = Arc::new(Self {
            nodes: watch::Sender::new((1, Vec::new())),
            events: watch::Sender::default(),
            lease: watch::Sender::default(),
            authority: json!({"metadata": {"name": "clustermesh-ca"}, "data": data}),
            server: json!({"metadata": {"name": "s1"}, "status": {"addresses": [address]}}),
        });
        serve(cluster.router_netns(), API, Arc::clone(&api))?;
        Ok(api)
    }

    fn change(&self, edit: impl FnOnce(&mut Vec<Value>)) {
        self.nodes.send_modify(|(version, nodes)| {
            *version += 1;
            edit(nodes);
        });
    }
}

impl ApiServer for Api {
    /// A watch waits for the next change of Nodes, and then hears that its version is forgotten.
    async fn answer(&self, method: &str, url: &str, body: &[u8]) -> Option<(u16, Value)> {
        let (path, query) = url.split_once('?').unwrap_or((url, ""));
        let (version, nodes) = self.nodes.borrow().clone();
        let items = match path.rsplit('/').next()? {
            _ if path.contains("/leases") => {
                if method != "GET" {
                    let mut lease: Value = serde_json::from_slice(body).ok()?;
                    lease["metadata"]["resourceVersion"] = "1".into();
                    self.lease.send_replace(Some(lease));
                }
                return Some(
                    self.lease
                        .borrow()
                        .clone()
                        .map_or_else(|| failure(404), |lease| (200, lease)),
                );
            }
            "clustermesh-ca" if path.contains("/secrets/") => {
                return Some((200, self.authority.clone()));
            }
            "events" => {
                let event: Value = serde_json::from_slice(body).ok()?;
                self.events.send_modify(|events| events.push(event.clone()));
                return Some((201, event));
            }
            "nodes" if query.contains("labelSelector") => vec![self.server.clone()],
            "nodes" => nodes,
            "namespaces" | "pods" | "services" | "endpointslices" | "networkpolicies" => Vec::new(),
            _ => return Some(failure(404)),
        };
        if !query.contains("watch=true") {
            let metadata = json!({"resourceVersion": version.to_string()});
            return Some((
                200,
                json!({"apiVersion": "v1", "kind": "List", "metadata": metadata, "items": items}),
            ));
        }
        if query.contains(&format!("resourceVersion={version}")) {
            self.nodes
                .subscribe()
                .wait_for(|(now, _)| *now != version)
                .await
                .ok()?;
        }
        Some(failure(410))
    }
}

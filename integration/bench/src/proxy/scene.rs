//! Two nodes that are alike, each with a client and a backend. At first only one has a proxy, HTTP rules and a gateway.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_integration::lab::Lab;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::netns_path;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::tap::in_netns;
use clustermesh_integration::scenario::gateway::Certificate;
use clustermesh_integration::scenario::{NAMESPACE, workload};
use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::process::Command;

use super::Programs;
use super::load::SCRIPT;

// The configurations in this directory have the same ports.
pub(super) const HTTP1_PORT: u16 = 8000;
pub(super) const H2C_PORT: u16 = 8001;
pub(super) const UNPROXIED_PORT: u16 = 8002;
/// HAProxy's frontend for [`FOUR_BACKENDS`].
pub(super) const FOUR_BACKENDS_PORT: u16 = 8010;
pub(super) const TLS_PORT: u16 = 8443;
/// nginx's counters.
const STATUS_PORT: u16 = 8006;
/// The last one fails.
const FOUR_BACKENDS: [u16; 4] = [8002, 8003, 8004, 8005];

/// Manifests of one call.
const MANIFESTS: usize = 500;
/// Longest wait until the nodes have all routes.
const LOADED_SECONDS_MAX: u64 = 140;
/// The agent has taken all events when it counts no request for so long.
const REPORTS_END_AFTER: Duration = Duration::from_millis(50);

/// A proxy has a processor to itself, and so starts one worker. Client and backend share another one.
#[derive(Clone, Copy)]
pub(super) enum Processor {
    Load,
    Proxy,
}

impl Processor {
    /// Gives `taskset` its arguments, up to the program.
    pub(super) fn pin(self, mut taskset: Command) -> Command {
        let allowed = sched_getaffinity(Pid::this());
        let is_allowed = |number: &usize| allowed.is_ok_and(|set| set.is_set(*number) == Ok(true));
        let mut numbers = (0..CpuSet::count()).filter(is_allowed);
        let number = match self {
            Self::Load => numbers.next(),
            Self::Proxy => numbers.next_back(),
        };
        taskset.args(["--cpu-list", &number.unwrap_or(0).to_string()]);
        taskset
    }
}

/// The pods of one node.
pub(super) struct Side {
    node: usize,
    /// The name and the label of the backend, and the name of its policy, Service and gateway.
    pub name: &'static str,
    pub client: Pod,
    /// Address of the backend.
    pub backend: String,
    /// Address of the node.
    pub gateway: String,
    /// The file that has [`SCRIPT`].
    pub script: PathBuf,
    pub nginx: Process,
    pod: Pod,
}

/// Counters of an agent.
#[derive(PartialEq)]
pub(super) struct Reported {
    pub requests: f64,
    /// A request has two flows.
    pub lost_flows: f64,
}

pub(super) struct Scene<'a> {
    pub lab: &'a mut Lab,
    pub programs: &'a Programs,
    pub certificate: Certificate,
    pub first: Side,
    pub second: Side,
    /// The first node's.
    pub proxy: Process,
}

impl<'a> Scene<'a> {
    pub(super) async fn set(lab: &'a mut Lab, programs: &'a Programs) -> Result<Self> {
        lab.start().await?;
        for index in 0..2 {
            let node = lab.cluster_mut(0).node_mut(index);
            node.edit_config(|text| format!("{text}\n[hubble]\nenabled = true\n"));
            node.start_agent_of(&programs.agent).await?;
        }
        let cluster = lab.cluster(0);
        let scene = Self {
            certificate: Certificate::new("bench")?,
            first: Side::set(cluster, 0, "api", &programs.nginx).await?,
            second: Side::set(cluster, 1, "twin", &programs.nginx).await?,
            proxy: start_proxy(cluster.node(0), &programs.proxy).await?,
            programs,
            lab,
        };
        let Certificate { chain, key, .. } = &scene.certificate;
        let certificate = json!({"chain": chain, "privateKey": key});
        let manifests = [
            scene.first.policy(Some("/orders/.*")),
            scene.second.policy(None),
            object("ProxyCertificate", "tls", &certificate),
            scene.first.service("four", &FOUR_BACKENDS),
            scene.first.route("four", &rule("/four", "four")),
        ];
        scene.apply(&manifests).await?;
        scene.add_gateway(&scene.first, 1).await?;
        Ok(scene)
    }

    pub(super) fn node(&self, side: &Side) -> &Node {
        self.lab.cluster(0).node(side.node)
    }

    pub(super) async fn start_proxy(&self, side: &Side) -> Result<Process> {
        start_proxy(self.node(side), &self.programs.proxy).await
    }

    /// Applies manifests, and waits until the nodes have them.
    pub(super) async fn apply(&self, manifests: &[Value]) -> Result<()> {
        let cluster = self.lab.cluster(0);
        for part in manifests.chunks(MANIFESTS) {
            let documents: Vec<_> = part.iter().map(Value::to_string).collect();
            cluster.apply(&documents.join("\n---\n")).await?;
        }
        cluster.converged_within(LOADED_SECONDS_MAX).await
    }

    /// Adds a gateway on the side's node, with a route for each of so many hosts.
    pub(super) async fn add_gateway(&self, side: &Side, hosts: usize) -> Result<()> {
        let listeners = json!([
            {"name": "http", "protocol": "HTTP", "port": HTTP1_PORT},
            {"name": "https", "protocol": "HTTPS", "port": TLS_PORT, "certificates": [{"name": "tls"}]},
        ]);
        let gateway = json!({"nodes": [self.node(side).name()], "listeners": listeners});
        let mut manifests = vec![
            side.service(side.name, &[HTTP1_PORT]),
            object("ProxyGateway", side.name, &gateway),
        ];
        manifests.extend((1..=hosts).map(|number| {
            let mut rule = rule("/orders", side.name);
            rule["hostnames"] = json!([format!("site-{number}.example")]);
            side.route(&format!("{}-{number}", side.name), &rule)
        }));
        self.apply(&manifests).await
    }

    /// The counters, once the agent has taken all events of its proxy.
    pub(super) async fn reported(&self, side: &Side) -> Result<Reported> {
        let mut last = self.counters(side).await?;
        loop {
            tokio::time::sleep(REPORTS_END_AFTER).await;
            let now = self.counters(side).await?;
            if last == now {
                return Ok(now);
            }
            last = now;
        }
    }

    async fn counters(&self, side: &Side) -> Result<Reported> {
        let page = self.node(side).metrics().await?;
        let sum = |name: &str| {
            let lines = page.lines().filter(|line| line.starts_with(name));
            let values = lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
            values.sum()
        };
        Ok(Reported {
            requests: sum("clustermesh_node_proxy_requests_total"),
            lost_flows: sum("clustermesh_node_lost_flows_total"),
        })
    }
}

/// Starts a proxy that waits for its successor after SIGTERM, as in the chart.
pub(super) async fn start_proxy(node: &Node, program: &Path) -> Result<Process> {
    let mut command = Processor::Proxy.pin(node.command(Path::new("taskset")));
    command.arg(program).arg("--await-successor-seconds=60");
    command.arg("--run-dir").arg(node.folder().join("run"));
    Process::start_ready("the proxy", &mut command, &node.folder().join("proxy.log")).await
}

impl Side {
    async fn set(
        cluster: &Cluster,
        index: usize,
        name: &'static str,
        nginx: &Path,
    ) -> Result<Self> {
        let (node, client) = (cluster.node(index), format!("web-{name}"));
        let workloads = [workload(name, name), workload(&client, "web")];
        cluster.apply(&workloads.concat()).await?;
        let pod = node.add_pod(NAMESPACE, name).await?;
        let file = |name: &str| node.folder().join(name);
        std::fs::write(file("nginx.conf"), include_str!("nginx.conf"))?;
        std::fs::write(file("wrk.lua"), SCRIPT)?;
        let mut command = Processor::Load.pin(pod.command(Path::new("taskset")));
        command.arg(nginx).args(["-c", "nginx.conf", "-p"]);
        command.arg(node.folder());
        Ok(Self {
            node: index,
            name,
            client: node.add_pod(NAMESPACE, &client).await?,
            backend: pod.address(false)?.to_owned(),
            gateway: node.underlay_addresses().0,
            script: file("wrk.lua"),
            nginx: Process::start("nginx", &mut command, &file("nginx.log"))?,
            pod,
        })
    }

    /// The requests that have reached the backend. Each call of this is one of them.
    pub(super) fn served(&self) -> Result<u32> {
        in_netns(&netns_path(self.pod.netns()), || {
            let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, STATUS_PORT))?;
            let mut page = String::new();
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
            stream.read_to_string(&mut page)?;
            // The numbers follow their names: "accepts handled requests".
            let mut words = page.split_whitespace().skip_while(|of| *of != "requests");
            Ok(words.nth(3).context("nginx's status")?.parse()?)
        })
    }

    /// The backend's policy. With a `path`, the client's requests to two of its ports are under an HTTP rule.
    pub(super) fn policy(&self, path: Option<&str>) -> Value {
        let port = |number: u16| json!({"port": number.to_string(), "protocol": "TCP"});
        let app = |name: &str| json!({"matchLabels": {"app": name}});
        let mut checked = json!({"ports": [port(HTTP1_PORT), port(H2C_PORT)]});
        if let Some(path) = path {
            checked["rules"] = json!({"http": [{"method": "GET", "path": path}]});
        }
        let ingress = json!([
            {"fromEndpoints": [app("web")], "toPorts": [checked, {"ports": [port(UNPROXIED_PORT)]}]},
            {"fromEndpoints": [app("reference")]},
            {"fromEntities": ["ingress"]},
        ]);
        let spec = json!({"endpointSelector": app(self.name), "ingress": ingress});
        let mut policy = object("CiliumNetworkPolicy", self.name, &spec);
        policy["apiVersion"] = json!("cilium.io/v2");
        policy
    }

    /// A Service whose backends are these ports of the side's nginx.
    pub(super) fn service(&self, name: &str, ports: &[u16]) -> Value {
        let endpoint = |port| json!({"addresses": [self.backend], "ports": [{"port": port}]});
        let endpoints = Vec::from_iter(ports.iter().map(endpoint));
        let spec = json!({"ports": [{"port": 80}], "endpoints": endpoints});
        object("Service", name, &spec)
    }

    /// A route of the side's gateway.
    pub(super) fn route(&self, name: &str, rule: &Value) -> Value {
        let spec = json!({"parents": [{"gateway": {"name": self.name}}], "rules": [rule]});
        object("ProxyRoute", name, &spec)
    }
}

/// A route's rule from the prefix of a path to a Service.
pub(super) fn rule(prefix: &str, service: &str) -> Value {
    json!({"matches": [{"path": {"prefix": prefix}}], "backends": [{"service": {"name": service}, "port": 80}]})
}

fn object(kind: &str, name: &str, spec: &Value) -> Value {
    let metadata = json!({"namespace": NAMESPACE, "name": name});
    json!({"apiVersion": "clustermesh.io/v1", "kind": kind, "metadata": metadata, "spec": spec})
}

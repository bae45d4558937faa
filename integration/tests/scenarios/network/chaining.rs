//! Cluster A runs `ptp` on one node and `bridge` on the other. Clustermesh comes, serves its pods, and goes again.

mod installation;
mod late_policy;
mod proxy;
mod routed;
mod vpc;

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clustermesh_cni_core::chain::CONFLIST;
use clustermesh_cni_core::cni::code;
use clustermesh_integration::lab::host::{ip_batch, netns_path, run};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::pod::conflist::{CONF_DIR, RESULTS_DIR};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::tap::in_netns;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::{
    PORT, Streams, all_backends_answer, all_reach_all, serve, until_traffic,
};
use clustermesh_integration::scenario::{NAMESPACE, WAIT_SECONDS, until, workload};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::verdict::Drops;

const FIRST_FILE: &str = "10-first.conflist";
const SERVICE: &str = "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata: {namespace: shop, name: web, annotations: \
     {service.cilium.io/global: \"true\"}}\nspec: {selector: {app: web}, ports: [{name: http, port: 80, targetPort: 8080}]}\n";
pub const POLICY: &str = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {namespace: shop, name: web}\nspec: \
     {podSelector: {matchLabels: {app: web}}, ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]}\n---\n\
     apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {namespace: shop, name: mute}\nspec: \
     {podSelector: {matchLabels: {app: mute}}, policyTypes: [Egress]}\n";

/// Pod CIDRs of cluster A's node with this index. The server by itself would choose others.
fn pod_cidrs(index: usize) -> [String; 2] {
    [
        format!("10.1.{}.0/24", 7 + index),
        format!("fd0c:1:0:{}::/64", 7 + index),
    ]
}

fn write_first_plugin(node: &Node, index: usize, mtu: u32) -> Result<()> {
    let ranges = pod_cidrs(index).map(|subnet| [json!({"subnet": subnet})]);
    let ipam = json!({
        "type": "host-local", "ranges": ranges, "dataDir": node.folder().join("host-local"),
        "routes": [{"dst": "0.0.0.0/0"}, {"dst": "::/0"}],
    });
    let kind = ["ptp", "bridge"][index];
    let plugin = json!({"type": kind, "mtu": mtu, "isGateway": true, "ipam": ipam});
    let list = json!({"cniVersion": "1.0.0", "name": "first", "plugins": [plugin]});
    let dir = node.folder().join(CONF_DIR);
    std::fs::create_dir_all(&dir)?;
    Ok(std::fs::write(dir.join(FIRST_FILE), list.to_string())?)
}

pub async fn start_pod(node: &Node, name: &str) -> Result<Pod> {
    let mut pod = node.prepare_pod(NAMESPACE, name).await?;
    pod.attach_by_conflist().await?;
    Ok(pod)
}

/// Returns the client's and the server's end of a connection on which nobody sends.
fn idle_connection(client: &Pod, server: &Pod) -> Result<(TcpStream, TcpStream)> {
    idle_connection_by(client, server, false)
}

fn idle_connection_by(client: &Pod, server: &Pod, is_v6: bool) -> Result<(TcpStream, TcpStream)> {
    let own = SocketAddr::new(server.address(is_v6)?.parse()?, 0);
    let listener = in_netns(&netns_path(server.netns()), move || {
        Ok(TcpListener::bind(own)?)
    })?;
    let to = listener.local_addr()?;
    let near = in_netns(&netns_path(client.netns()), move || {
        Ok(TcpStream::connect(to)?)
    })?;
    near.set_read_timeout(Some(Duration::from_secs(WAIT_SECONDS.parse()?)))?;
    Ok((near, listener.accept()?.0))
}

/// All that Clustermesh could leave on a node.
async fn state_of(node: &Node) -> Result<String> {
    let script = "ip -o link | cut -d: -f2; ip -o address show scope global | cut -d' ' -f2-8; ip rule; ip -6 rule; \
         ip route show table all | grep -v -e fe80 -e '^multicast' -e '^anycast'; nft list tables; ls \"$0\"/net.d \"$0\"/bpf/clustermesh 2>/dev/null; true";
    let mut shell = node.command(Path::new("sh"));
    let output = run(shell.args(["-c", script]).arg(node.folder())).await?;
    Ok(String::from_utf8(output.stdout)?)
}

async fn until_status(node: &Node, what: &str, is_so: impl Fn(&Value) -> bool) -> Result<()> {
    until(what, || async {
        let status = node.agent_status().await?;
        ensure!(is_so(&status), "{status}");
        Ok(Some(()))
    })
    .await
}

pub async fn until_endpoints(node: &Node, count: usize) -> Result<()> {
    until_status(node, "the server has the node's pods", |status| {
        let all = status["endpoints"].as_array();
        all.is_some_and(|all| all.len() == count && all.iter().all(|of| of["registered"] == true))
    })
    .await
}

/// Gives cluster A its own network, and its agents the settings for that.
async fn install_first_plugin(lab: &mut Lab) -> Result<()> {
    for index in 0..2 {
        let (v4, v6) = lab.cluster(0).node(1 - index).underlay_addresses();
        let [to_v4, to_v6] = pod_cidrs(1 - index);
        let node = lab.cluster_mut(0).node_mut(index);
        write_first_plugin(node, index, 1_500)?;
        let routes = format!("route add {to_v4} via {v4}\nroute add {to_v6} via {v6}\n");
        ip_batch(Some(node.netns()), &routes).await?;
        // Duplicate address detection would cost each pod a second or two.
        let mut sysctl = node.command(Path::new("sh"));
        run(sysctl.args(["-c", "echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad"])).await?;
        let [conf, results] = [CONF_DIR, RESULTS_DIR].map(|name| node.folder().join(name));
        let chaining = json!({"conf": conf, "results": results, "cidrs": pod_cidrs(index)});
        node.edit_config(|text| {
            format!(
                "pod_cidrs = {}\nchaining = {{enabled = true, conf_dir = {}, results_dir = {}}}\n{text}",
                chaining["cidrs"], chaining["conf"], chaining["results"]
            )
        });
    }
    Ok(())
}

pub async fn policies_are_enforced(lab: &Lab, pods: &[Pod], strangers: &[Pod]) -> Result<()> {
    let a = lab.cluster(0);
    a.apply(POLICY).await?;
    a.wait_converged().await?;
    for (node, target) in a.nodes().iter().zip(pods) {
        let drops = Drops::at(node.bpffs());
        let to = format!("{}:{PORT}", target.address(false)?);
        for pod in &pods[..2] {
            drops.check_pod(pod, &to, true).await?;
        }
        for pod in strangers {
            drops.check_pod(pod, &to, false).await?;
        }
        drops.check(node.traffic_command(), &to, true).await?;
    }
    Ok(())
}

/// The copy follows the first plugin's file, and outlasts a damaged one. A new pod has its policy from the start.
pub async fn new_pods_are_chained(lab: &Lab, server: &Pod) -> Result<()> {
    let (a, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let dir = node.folder().join(CONF_DIR);
    // The agent sees this pod's result before the server knows the pod, and cannot enter its namespace.
    let hidden = node.folder().join(RESULTS_DIR).join("hidden");
    let cached = json!({
        "containerId": "hidden", "ifName": "eth0", "networkName": "first", "netns": node.folder().join("nowhere"),
        "cniArgs": [["K8S_POD_NAMESPACE", NAMESPACE], ["K8S_POD_NAME", "hidden"]],
        "result": {"ips": [{"address": "10.1.7.200/24"}]},
    });
    std::fs::write(&hidden, cached.to_string())?;
    std::fs::write(dir.join(FIRST_FILE), "{\"cniVer")?;
    until_status(node, "a warning names the file", |status| {
        status["conditions"].to_string().contains(FIRST_FILE)
    })
    .await?;
    ensure!(dir.join(CONFLIST).exists());
    write_first_plugin(node, 0, 1_400)?;
    until("the copy follows", || async {
        let copy: Value = serde_json::from_slice(&std::fs::read(dir.join(CONFLIST))?)?;
        Ok((copy["plugins"][0]["mtu"] == 1_400).then_some(()))
    })
    .await?;

    a.apply(&workload("hidden", "other")).await?;
    until_status(node, "a warning names the hidden pod", |status| {
        status["conditions"].to_string().contains("/hidden runs")
    })
    .await?;
    std::fs::remove_file(hidden)?;

    a.apply(&workload("mute", "mute")).await?;
    a.wait_converged().await?;
    let mut pod = node.prepare_pod(NAMESPACE, "mute").await?;
    for config in [json!({"chained": true}), json!({})] {
        let answer = pod.call_cni("ADD", config).await?;
        ensure!(
            answer
                .as_ref()
                .is_err_and(|error| error["code"] == code::INVALID_CONFIG),
            "{answer:?}"
        );
    }
    pod.attach_by_conflist().await?;
    let to = format!("{}:{PORT}", server.address(false)?);
    Drops::at(node.bpffs()).check_pod(&pod, &to, false).await?;
    pod.detach_by_conflist().await?;
    until_endpoints(node, 2).await
}

pub struct Scene {
    /// The Service's backends, one on each node.
    pub pods: Vec<Pod>,
    /// Pods that the policy does not admit, one on each node of cluster A.
    pub strangers: Vec<Pod>,
    servers: Vec<Process>,
    before: Vec<String>,
}

impl Scene {
    /// Starts cluster A's pods with the first plugin alone.
    pub async fn without_mesh(lab: &mut Lab) -> Result<Self> {
        install_first_plugin(lab).await?;
        let (mut pods, mut strangers, mut servers, mut before) = (vec![], vec![], vec![], vec![]);
        for node in lab.cluster(0).nodes() {
            pods.push(start_pod(node, &format!("a-{}", node.name())).await?);
            strangers.push(start_pod(node, &format!("other-{}", node.name())).await?);
            before.push(state_of(node).await?);
        }
        ensure!(
            pods[0].address(false)? == "10.1.7.2",
            "a node's health address elsewhere"
        );
        for pod in &pods {
            servers.push(serve(pod, "serve").await?);
        }
        Ok(Self {
            pods,
            strangers,
            servers,
            before,
        })
    }

    /// Starts Clustermesh, which adopts these pods and shares the Service with cluster B.
    pub async fn join(&mut self, lab: &mut Lab) -> Result<()> {
        lab.start().await?;
        let (a, b) = (lab.cluster(0), lab.cluster(1));
        for (pod, other) in self.pods.iter().zip(&self.strangers) {
            a.apply(&(workload(pod.name(), "web") + &workload(other.name(), "other")))
                .await?;
        }
        for node in b.nodes() {
            let name = format!("b-{}", node.name());
            b.apply(&workload(&name, "web")).await?;
            let pod = node.add_pod(NAMESPACE, &name).await?;
            self.servers.push(serve(&pod, "serve").await?);
            self.pods.push(pod);
        }
        for node in a.nodes() {
            until_endpoints(node, 2).await?;
        }
        for cluster in [a, b] {
            cluster.apply(SERVICE).await?;
            for node in cluster.nodes() {
                until_traffic(node, "encrypted", 2).await?;
            }
        }
        for cluster in [a, b] {
            cluster.wait_converged().await?;
        }
        // Strict mode drops whatever would cross between the clusters in clear.
        all_reach_all(&self.pods).await?;
        all_backends_answer(lab, &self.pods).await
    }

    /// Removes Clustermesh from cluster A's nodes, and checks that they are as before.
    pub async fn leave(&self, lab: &mut Lab) -> Result<()> {
        for (index, before) in self.before.iter().enumerate() {
            let node = lab.cluster_mut(0).node_mut(index);
            node.stop_agent(Signal::SIGTERM).await?;
            node.cleanup().await?;
            let after = state_of(node).await?;
            ensure!(after == *before, "before:\n{before}\nafter:\n{after}");
        }
        Ok(())
    }
}

async fn scenario(lab: &mut Lab) -> Result<()> {
    let mut scene = Scene::without_mesh(lab).await?;
    let streams = Streams::begin(&scene.pods).await?;
    let (mut watcher, mut watched) = idle_connection(&scene.pods[0], &scene.strangers[1])?;

    scene.join(lab).await?;
    let (a, pods, strangers) = (lab.cluster(0), &scene.pods, &scene.strangers);
    for (pod, resolver) in [(&pods[0], "10.1.7.1:53"), (&pods[0], "10.1.8.1:53")] {
        let name = "web.shop.svc.clusterset.local";
        let answers = pod
            .traffic(&[
                "lookup",
                "--to",
                resolver,
                "--name",
                name,
                "--by",
                "connected",
            ])
            .await?;
        let vip = a.service_address(NAMESPACE, "web", false).await?;
        ensure!(answers.to_string().contains(&vip), "{answers}");
    }
    let (from, to) = (pods[0].address(false)?, pods[1].address(false)?);
    let identity = a.workload_identity(NAMESPACE, pods[0].name()).await?;
    let is_wanted = |flow: &Value| flow["source"] == from && flow["source_identity"] == identity;
    let seconds = WAIT_SECONDS.parse()?;
    let ping = async || pods[0].ping_within(to, seconds).await.map(drop);
    a.node(1).flow_record(is_wanted, ping).await?;
    policies_are_enforced(lab, pods, strangers).await?;
    let to_v6 = format!("[{}]:{PORT}", pods[1].address(true)?);
    Drops::at(a.node(1).bpffs())
        .check_pod(&strangers[0], &to_v6, false)
        .await?;
    // The policy admits nothing from that server but replies.
    watched.write_all(b"!")?;
    let event = watcher.read_exact(&mut [0]);
    event.context("the server's first packet after the adoption")?;
    new_pods_are_chained(lab, &pods[2]).await?;

    let node = lab.cluster_mut(0).node_mut(1);
    node.stop_agent(Signal::SIGKILL).await?;
    node.start_agent().await?;
    let to = format!("{to}:{PORT}");
    Drops::at(node.bpffs())
        .check_pod(&strangers[0], &to, false)
        .await?;

    scene.leave(lab).await?;
    Drops::at(lab.cluster(1).node(0).bpffs())
        .check_pod(&strangers[0], &to, true)
        .await?;
    streams.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_pods_of_another_plugin_join_the_mesh_and_leave_it_without_a_broken_connection() {
    let config = LabConfig {
        selects_all_clusters: true,
        encryption: "mode = \"inter-cluster\"\nstrict = true",
        ..LabConfig::two_by_two().unwrap()
    };
    Lab::within(config, scenario).await.unwrap();
}

//! With `CHAINING=1`, cluster A has a network of its own before the product comes: `ptp`, `host-local` and routes.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clustermesh_cni_core::chain::{CONFLIST, Running};
use serde_json::json;
use tokio::process::Command;

use super::cluster::KubeCluster;
use super::images::TRAFFIC;
use super::manifests::{NAMESPACE, PORT};
use super::requests::{PRODUCT_NAMESPACE, REQUESTS, ask_until, service_address};
use super::{Scene, family, install};
use crate::demo::Measured;
use crate::lab::host::{command_in, ip_batch, run};
use crate::lab::pod::conflist::PLUGINS;
use crate::lab::process::Process;
use crate::scenario::until;

/// Rows that only such a lab has.
const OWN_ROWS: &[&str] = &["first-plugin", "adopted", "rechained", "unchained"];
/// Rows about features that a chained cluster lacks, or leaves to its first plugin. The last two expect nodes without a network.
const OTHER_ROWS: &[&str] = &[
    "connectivity-faults",
    "server-away",
    "bandwidth",
    "egress",
    "http-policy",
    "mtls",
    "proxy-replaced",
    "reinstall",
    "nodes-replaced",
];

/// Whether cluster A is chained.
pub(super) fn is_on() -> bool {
    std::env::var("CHAINING").is_ok_and(|value| value == "1")
}

/// Whether this lab has the row.
pub(super) fn has_row(id: &str) -> bool {
    !if is_on() { OTHER_ROWS } else { OWN_ROWS }.contains(&id)
}

/// A connection that began before the installation, and the nodes' state of then.
#[derive(Debug)]
pub(super) struct Before {
    stream: Process,
    nodes: Vec<String>,
}

/// A pod on each node, and a Service for the second one.
fn held(cluster: &KubeCluster) -> String {
    let mut text = format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{namespace: {NAMESPACE}, name: held}}\nspec: {{selector: {{app: held-1}}, ports: [{{port: {PORT}}}]}}\n"
    );
    for (index, node) in cluster.nodes().enumerate() {
        text += &format!(
            r#"---
apiVersion: v1
kind: Pod
metadata: {{namespace: {NAMESPACE}, name: held-{index}, labels: {{app: held-{index}}}}}
spec:
  nodeName: {node}
  containers: [{{name: held, image: "{TRAFFIC}", args: [serve, --name, held, --tcp, "{PORT}", --udp, "{PORT}"]}}]
"#
        );
    }
    text
}

/// Gives A's nodes their own network, and waits until they are ready.
pub(super) async fn give_first_plugin(scene: &Scene) -> Result<()> {
    let (a, lab) = (&scene.clusters[0], scene.lab.cluster(0));
    let mut cidrs = Vec::new();
    for node in a.nodes() {
        let field = "jsonpath={.spec.podCIDR}";
        a.wait(&format!("wait --for={field} node/{node}")).await?;
        cidrs.push(
            a.kubectl(&format!("get node {node} --output={field}"))
                .await?,
        );
    }
    let (ip, default) = match family::is_ipv6() {
        true => ("ip6", "::/0"),
        false => ("ip", "0.0.0.0/0"),
    };
    let roots = a.roots()?;
    for ((node, root), cidr) in lab.nodes().iter().zip(&roots).zip(&cidrs) {
        let others = lab.nodes().iter().zip(&cidrs).filter(|(_, of)| *of != cidr);
        let routes =
            others.map(|(other, of)| format!("route add {of} via {}\n", family::node(other)));
        ip_batch(Some(node.netns()), &routes.collect::<Vec<_>>().concat()).await?;
        // As kindnet and ip-masq-agent do it. Kubernetes' own tests need the pods' addresses at the control plane.
        let (pods, server) = (family::pods(lab.id()), family::control_plane(lab));
        let routed = match scene.tools.tests {
            Some(_) => format!("{pods}, {server}"),
            None => pods,
        };
        let table = format!(
            "table inet first {{ chain out {{ type nat hook postrouting priority 100; \
             {ip} saddr {cidr} {ip} daddr != {{ {routed} }} masquerade; }}; }}"
        );
        run(command_in(node.netns(), None, Path::new("nft")).arg(table)).await?;
        for plugin in ["ptp", "host-local"] {
            std::fs::copy(
                Path::new(PLUGINS).join(plugin),
                root.join("opt/cni/bin").join(plugin),
            )?;
        }
        let ipam = json!({"type": "host-local", "ranges": [[{"subnet": cidr}]], "routes": [{"dst": default}]});
        let portmap = json!({"type": "portmap", "capabilities": {"portMappings": true}});
        let list = json!({"cniVersion": "0.3.1", "name": "first", "plugins": [{"type": "ptp", "ipam": ipam}, portmap]});
        std::fs::write(
            root.join("etc/cni/net.d/10-first.conflist"),
            list.to_string(),
        )?;
    }
    a.wait("wait --for=condition=Ready nodes --all").await
}

pub(super) async fn first_plugin(scene: &mut Scene) -> Result<Measured> {
    give_first_plugin(scene).await?;
    let a = &scene.clusters[0];
    a.apply("held", &held(a)).await?;
    a.wait(&format!(
        "wait --for=condition=Ready pods --all --namespace={NAMESPACE}"
    ))
    .await?;
    let address = service_address(a, "held").await?;
    ask_until(a, "held-0", &address, |report| report["ok"] == REQUESTS).await?;

    let mut stream = traffic_of_held(scene)?;
    stream.args(["stream", "--every-ms", "50", "--to", &address]);
    let log = a.folder().join("held.log");
    let stream = Process::start_ready("the connection of before", &mut stream, &log).await?;
    let nodes = states(scene).await?;
    scene.before_chaining = Some(Before { stream, nodes });
    Ok(Measured::statement(
        "a connection through kube-proxy to the other node stays open".to_owned(),
    ))
}

/// The lab's traffic program in the network namespace of the pod `held-0`.
fn traffic_of_held(scene: &Scene) -> Result<Command> {
    let netns = netns_of(&scene.clusters[0].roots()?[0], "held-0")?;
    let mut command = Command::new("nsenter");
    command
        .arg(format!("--net={}", netns.display()))
        .arg(scene.tools.binaries.join("clustermesh-lab-traffic"))
        .kill_on_drop(true);
    Ok(command)
}

/// The network namespace of a pod, by containerd's own record.
fn netns_of(root: &Path, name: &str) -> Result<PathBuf> {
    let files = std::fs::read_dir(root.join("var/lib/cni/results"))?.flatten();
    let mut pods = files.filter_map(|file| Running::from_cache(&std::fs::read(file.path()).ok()?));
    let pod = pods
        .find(|pod| pod.name == name)
        .context("no result of that pod")?;
    // `/var/run` is a link, which would lead out of the node's root.
    Ok(root.join(pod.netns.trim_start_matches("/var/")))
}

/// For each node: what the product could leave there.
async fn states(scene: &Scene) -> Result<Vec<String>> {
    let script = "ip -o link | cut -d: -f2 | grep -v veth; ip rule; ip route show table all | grep -v -e veth -e fe80; \
         nft list tables | grep -v -e 'table ip '  -e 'table ip6 '; ls \"$0\"/etc/cni/net.d \"$0\"/sys/fs/bpf/clustermesh 2>/dev/null; true";
    let mut states = Vec::new();
    for (node, root) in scene
        .lab
        .cluster(0)
        .nodes()
        .iter()
        .zip(scene.clusters[0].roots()?)
    {
        let mut shell = command_in(node.netns(), None, Path::new("sh"));
        states.push(String::from_utf8(
            run(shell.args(["-c", script]).arg(root)).await?.stdout,
        )?);
    }
    Ok(states)
}

pub(super) async fn adopted(scene: &mut Scene) -> Result<Measured> {
    let a = &scene.clusters[0];
    let ask = format!(
        "exec clustermesh-server-0 --namespace={PRODUCT_NAMESPACE} -- clustermesh get endpoints --output json"
    );
    until("the server has the pods of before", || async {
        let endpoints = a.kubectl(&ask).await?;
        ensure!(
            endpoints.contains("held-0") && endpoints.contains("held-1"),
            "{endpoints}"
        );
        Ok(Some(()))
    })
    .await?;
    for root in a.roots()? {
        ensure!(
            root.join("etc/cni/net.d").join(CONFLIST).exists(),
            "no {CONFLIST}"
        );
    }
    let web = service_address(a, "web").await?;
    ask_until(a, "held-0", &web, |report| {
        report["failed"] == 0 && report["by_name"]["b"].as_u64() > Some(0)
    })
    .await?;
    Ok(Measured::statement(
        "both have an endpoint, and B answers one of them".to_owned(),
    ))
}

async fn until_denied(cluster: &KubeCluster, address: &str) -> Result<()> {
    let reach = format!(
        "exec deployment/client --namespace={NAMESPACE} -- clustermesh-lab-traffic reach --tcp {address}"
    );
    until("the policy denies another client", || async {
        Ok((!cluster.kubectl(&reach).await?.contains(address)).then_some(()))
    })
    .await
}

pub(super) async fn rechained(scene: &mut Scene) -> Result<Measured> {
    let (a, tools) = (&scene.clusters[0], &scene.tools);
    let policy = format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{namespace: {NAMESPACE}, name: held}}\n\
         spec: {{podSelector: {{matchLabels: {{app: held-1}}}}, ingress: [{{from: [{{podSelector: {{matchLabels: {{app: held-0}}}}}}]}}]}}\n"
    );
    a.apply("held-policy", &policy).await?;
    let ip = format!("get pod held-1 --namespace={NAMESPACE} --output=jsonpath={{.status.podIP}}");
    let address = SocketAddr::new(a.kubectl(&ip).await?.parse()?, PORT).to_string();
    until_denied(a, &address).await?;
    install::json(tools, a, "uninstall").await?;

    let mut command = traffic_of_held(scene)?;
    command.args(["udp", "--every-ms", "20", "--to", &address]);
    let log = a.folder().join("rechained.log");
    let datagrams = Process::start_ready("the datagrams", &mut command, &log).await?;
    let begun = Instant::now();
    install::json(tools, a, "install").await?;
    until_denied(a, &address).await?;
    let took = begun.elapsed().as_secs_f64();
    a.wait(&format!(
        r"wait --for=jsonpath={{.metadata.annotations.clustermesh\.io/installation}}=ended configmap/clustermesh-config --namespace={PRODUCT_NAMESPACE}"
    ))
    .await?;
    until_denied(a, &address).await?;
    let report = datagrams.finish().await?;
    ensure!(report["lost"] == 0, "the allowed datagrams: {report}");
    a.kubectl(&format!(
        "delete networkpolicy held --namespace={NAMESPACE}"
    ))
    .await?;
    let text = format!("{} datagrams in {took:.0} s", report["received"]);
    Ok(Measured::new(took, "s until the policy holds again", text))
}

pub(super) async fn unchained(scene: &mut Scene) -> Result<Measured> {
    let before = scene.before_chaining.take().context("no first plugin")?;
    let (a, begun) = (&scene.clusters[0], Instant::now());
    let mut uninstall = install::cli(&scene.tools, a);
    run(uninstall.args(["uninstall"])).await?;
    let took = begun.elapsed().as_secs_f64();
    let after = states(scene).await?;
    ensure!(
        after == before.nodes,
        "before:\n{}\nafter:\n{}",
        before.nodes.concat(),
        after.concat()
    );
    a.kubectl(&format!(
        "rollout restart deployment/client --namespace={NAMESPACE}"
    ))
    .await?;
    a.wait(&format!(
        "rollout status deployment/client --namespace={NAMESPACE}"
    ))
    .await?;
    let address = service_address(a, "held").await?;
    ask_until(a, "deployment/client", &address, |report| {
        report["ok"] == REQUESTS
    })
    .await?;
    let report = before.stream.finish().await?;
    ensure!(
        report["broken"] == false,
        "the connection of before: {report}"
    );
    let text = format!(
        "after {took:.0} s; the connection of before has had {} echoes",
        report["echoed"]
    );
    Ok(Measured::new(took, "s for the removal", text))
}

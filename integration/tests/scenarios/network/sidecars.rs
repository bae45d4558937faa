//! Pods beneath Istio and Linkerd. Their iptables rules are rebuilt here, and HAProxy stands in for their proxies.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Result, ensure};
use clustermesh_integration::judges::programs::tool;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, WAIT_MS, until, workload};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::process::Command;

use super::failover::resets::{Idle, only_these_end};
use crate::verdict::Drops;

/// The redirection of one product, for IPv4: HAProxy 2.6 cannot read the original destination of an IPv6 connection.
struct Redirection {
    name: &'static str,
    user: u16,
    outbound: u16,
    inbound: u16,
    rules: &'static str,
}

const PRODUCTS: [Redirection; 3] = [
    Redirection {
        name: "istio",
        user: 1337,
        outbound: 15001,
        inbound: 15006,
        rules: "
        nat PREROUTING -p tcp -m multiport ! --dports 15008,15020,15021,15090 -j REDIRECT --to-ports 15006
        nat OUTPUT -s 127.0.0.6 -o lo -j RETURN
        nat OUTPUT ! -d 127.0.0.1 -o lo -p tcp -m owner --uid-owner 1337 -j REDIRECT --to-ports 15006
        nat OUTPUT -o lo -j RETURN
        nat OUTPUT -m owner --uid-owner 1337 -j RETURN
        nat OUTPUT -p tcp -j REDIRECT --to-ports 15001",
    },
    Redirection {
        name: "linkerd",
        user: 2102,
        outbound: 4140,
        inbound: 4143,
        rules: "
        nat PREROUTING -p tcp -m multiport ! --dports 4190,4191 -j REDIRECT --to-ports 4143
        nat OUTPUT -m owner --uid-owner 2102 -j RETURN
        nat OUTPUT -o lo -j RETURN
        nat OUTPUT -p tcp -j REDIRECT --to-ports 4140",
    },
    // ztunnel sets this mark on its sockets.
    Redirection {
        name: "ambient",
        user: 1338,
        outbound: 15001,
        inbound: 15006,
        rules: "
        mangle OUTPUT -m owner --uid-owner 1338 -j MARK --set-mark 0x539
        nat PREROUTING -s 169.254.7.127 -p tcp -j ACCEPT
        nat PREROUTING ! -d 127.0.0.1 -p tcp ! --dport 15008 -m mark ! --mark 0x539/0xfff -j REDIRECT --to-ports 15006
        nat OUTPUT -d 169.254.7.127 -p tcp -j ACCEPT
        nat OUTPUT ! -d 127.0.0.1 -o lo -j ACCEPT
        nat OUTPUT ! -d 127.0.0.1 -p tcp -m mark ! --mark 0x539/0xfff -j REDIRECT --to-ports 15001",
    },
];

const PROBERS: [&str; 2] = ["169.254.7.127", "fd16:9254:7127:1337:ffff:ffff:ffff:ffff"];

/// No rule names a VIP or a prober.
const POLICIES: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {namespace: shop, name: clients}
spec:
  podSelector: {matchExpressions: [{key: app, operator: NotIn, values: [web, db]}]}
  policyTypes: [Ingress, Egress]
  egress: [{to: [{podSelector: {matchLabels: {app: web}}}], ports: [{port: 8080}, {port: 5353, protocol: UDP}]}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {namespace: shop, name: web}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{from: [{podSelector: {matchExpressions: [{key: app, operator: In, values: [istio, linkerd, ambient]}]}}]}]
";

fn service(name: &str) -> String {
    let ports = json!([{"name": "tcp", "port": 80, "targetPort": 8080}, {"name": "dns", "port": 53, "targetPort": 5353, "protocol": "UDP"}]);
    let metadata = json!({"namespace": NAMESPACE, "name": name, "annotations": {"service.cilium.io/global": "true"}});
    let spec = json!({"selector": {"app": name}, "ports": ports});
    let service = json!({"apiVersion": "clustermesh.io/v1", "kind": "Service", "metadata": metadata, "spec": spec});
    format!("{service}\n---\n")
}

/// As the controller writes it for a pod with a sidecar.
fn injected(name: &str) -> String {
    let annotations = "  annotations: {clustermesh.io/socket-lb: 'false'}\n  labels:";
    workload(name, name).replace("  labels:", annotations)
}

async fn vips(lab: &Lab, service: &str, port: u16) -> Result<[String; 2]> {
    let mut both = [String::new(), String::new()];
    for (vip, v6) in both.iter_mut().zip([false, true]) {
        let address = lab.cluster(0).service_address(NAMESPACE, service, v6);
        *vip = SocketAddr::new(address.await?.parse()?, port).to_string();
    }
    Ok(both)
}

async fn add_rules(mut shell: Command, program: &str, rules: &str) -> Result<()> {
    let mut script = String::from("set -e\n");
    for (table, rule) in rules.lines().filter_map(|line| line.trim().split_once(' ')) {
        script += &format!("{program} -t {table} -A {rule}\n");
    }
    run(shell.args(["-c", &script])).await.map(drop)
}

/// The sidecar passes a connection on to its original destination, but only if that is a VIP.
async fn start_sidecar(lab: &Lab, pod: &Pod, product: &Redirection) -> Result<Process> {
    let Redirection {
        name,
        user,
        outbound,
        inbound,
        rules,
    } = product;
    let config = format!(
        "global\n uid {user}\n nbthread 1\n maxconn 100\n\
         defaults\n mode tcp\n timeout connect 1m\n timeout client 5m\n timeout server 5m\n\
         listen outbound\n bind 127.0.0.1:{outbound}\n\
         tcp-request connection reject unless {{ dst_port 80 }}\n server original 0.0.0.0\n\
         listen inbound\n bind 0.0.0.0:{inbound}\n server original 0.0.0.0 source 127.0.0.6\n"
    );
    let path = lab.folder().join(format!("{name}.cfg"));
    std::fs::write(&path, config)?;
    add_rules(pod.command(Path::new("sh")), "iptables", rules).await?;
    // This refuses an IPv6 connection whose socket got a backend.
    let only_vips = "filter OUTPUT -p tcp --dport 8080 -j REJECT";
    add_rules(pod.command(Path::new("sh")), "ip6tables", only_vips).await?;
    let mut haproxy = pod.command(&tool("haproxy/usr/sbin/haproxy", "test")?);
    Process::start(
        name,
        haproxy.arg("-db").arg("-f").arg(&path),
        &path.with_extension("log"),
    )
}

async fn probe(from: &Pod, to: &str, attempts: &str) -> Result<Value> {
    from.traffic(&[
        "probe",
        "--patient",
        "--every-ms=1",
        "--attempts",
        attempts,
        "--to",
        to,
    ])
    .await
}

/// Waits until exactly these servers answer at an address.
async fn until_answered(from: &Pod, to: &str, names: &[&str]) -> Result<()> {
    until(
        &format!("{} reaches {names:?} at {to}", from.name()),
        || async {
            let report = probe(from, to, "12").await?;
            let answered = report["by_name"].as_object().into_iter().flatten();
            ensure!(
                report["failed"] == 0 && answered.map(|(name, _)| name).eq(names),
                "{report}"
            );
            Ok(Some(()))
        },
    )
    .await
}

async fn serve(pod: &Pod, name: &str) -> Result<[Process; 2]> {
    let names = [
        "names",
        "--listen",
        "[::]:5353",
        "--name",
        "example.org=192.0.2.7",
    ];
    Ok([
        pod.start("tcp", &["serve", "--name", name, "--tcp", "8080"])
            .await?,
        pod.start("dns", &names).await?,
    ])
}

async fn scenario(lab: &mut Lab) -> Result<()> {
    lab.start().await?;
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let mut manifests = [
        service("web"),
        service("db"),
        workload("near", "web"),
        workload("db", "db"),
    ]
    .concat();
    // Like a pod in a namespace that gets the label of ambient mode, the last one starts without the annotation.
    manifests.extend([
        injected("istio"),
        injected("linkerd"),
        workload("ambient", "ambient"),
    ]);
    manifests.extend(PRODUCTS.map(|product| service(product.name)));
    a.apply(&(manifests + POLICIES)).await?;
    b.apply(&(service("web") + &workload("far", "web"))).await?;
    let (mut pods, mut processes) = (Vec::new(), Vec::new());
    for (cluster, name) in [(a, "near"), (a, "db"), (b, "far")] {
        let pod = cluster.node(0).add_pod(NAMESPACE, name).await?;
        processes.extend(serve(&pod, name).await?);
        pods.push(pod);
    }
    let (web, dns) = (vips(lab, "web", 80).await?, vips(lab, "web", 53).await?);
    let (node, db) = (a.node(0), vips(lab, "db", 80).await?);
    for product in &PRODUCTS {
        let pod = node.add_pod(NAMESPACE, product.name).await?;
        processes.extend(serve(&pod, product.name).await?);
        processes.push(start_sidecar(lab, &pod, product).await?);
        if product.name == "ambient" {
            until(
                "the sidecar sees a backend, and closes the connection",
                || async {
                    let report = probe(&pod, &web[0], "1").await?;
                    let errors = report["errors"].to_string();
                    ensure!(
                        errors.contains("reset") || errors.contains("end of file"),
                        "{report}"
                    );
                    Ok(Some(()))
                },
            )
            .await?;
            a.apply(&injected("ambient")).await?;
        }
        let own = vips(lab, product.name, 80).await?;
        for family in 0..2 {
            until_answered(&pod, &web[family], &["far", "near"]).await?;
            until_answered(&pod, &own[family], &[product.name]).await?;
            let lookup = [
                "lookup",
                "--name=example.org",
                "--by=unconnected",
                "--to",
                &dns[family],
            ];
            let found = pod.traffic(&lookup).await?.to_string();
            ensure!(found.contains("192.0.2.7"), "{found}");
        }
        pods.push(pod);
    }
    for (pod, to) in [
        (&pods[3], &db[0]),
        (&pods[4], &db[1]),
        (
            &pods[1],
            &pods[3].address(false).map(|at| format!("{at}:8080"))?,
        ),
    ] {
        Drops::at(node.bpffs()).check_pod(pod, to, false).await?;
    }

    // Istio masquerades what the node's own processes send to a pod in ambient mode.
    let ambient = &pods[5];
    processes.push(
        ambient
            .start("probes", &["serve", "--name={address}", "--tcp=8081"])
            .await?,
    );
    for (prober, v6) in PROBERS.into_iter().zip([false, true]) {
        let rule = format!(
            "nat POSTROUTING -p tcp --dport 8081 -m owner --socket-exists -j SNAT --to-source {prober}"
        );
        let program = if v6 { "ip6tables" } else { "iptables" };
        add_rules(node.command(Path::new("sh")), program, &rule).await?;
        let to = SocketAddr::new(ambient.address(v6)?.parse()?, 8081).to_string();
        let mut kubelet = node.traffic_command();
        kubelet.args([
            "probe",
            "--attempts=1",
            "--timeout-ms",
            WAIT_MS,
            "--to",
            &to,
        ]);
        let report: Value = serde_json::from_slice(&run(&mut kubelet).await?.stdout)?;
        ensure!(report["by_name"][prober] == 1, "{report}");
    }

    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await?;
    node.start_agent().await?;
    let report = probe(&pods[3], &web[0], "4").await?;
    ensure!(report["ok"] == 4, "after a restart of the agent: {report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sidecars_see_vips_and_their_pods_have_global_services_and_policies() {
    let config = LabConfig {
        selects_all_clusters: true,
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two().unwrap()
    };
    Lab::within(config, scenario).await.unwrap();
}

async fn idle(client: &Pod, to: &str, backend: &str) -> Idle {
    let tool = || {
        let mut command = client.traffic_command();
        command.args(["idle", "--to", to]);
        command
    };
    Idle::to(tool, backend).await
}

async fn lose_a_node(lab: &mut Lab) -> Result<()> {
    lab.start().await?;
    let a = lab.cluster(0);
    let manifests = [
        service("web"),
        workload("near", "web"),
        workload("far", "web"),
        injected("istio"),
        injected("chooser"),
    ];
    a.apply(&manifests.concat()).await?;
    let istio = a.node(0).add_pod(NAMESPACE, "istio").await?;
    let _sidecar = start_sidecar(lab, &istio, &PRODUCTS[0]).await?;
    // It connects as a sidecar does that selects the pod itself.
    let chooser = a.node(0).add_pod(NAMESPACE, "chooser").await?;
    let near = a.node(0).add_pod(NAMESPACE, "near").await?;
    let far = a.node(1).add_pod(NAMESPACE, "far").await?;
    let _servers = [serve(&near, "near").await?, serve(&far, "far").await?];
    a.wait_converged().await?;
    let (mut kept, mut lost) = (Vec::new(), Vec::new());
    for (backend, connections) in [(&near, &mut kept), (&far, &mut lost)] {
        for vip in vips(lab, "web", 80).await? {
            connections.push(idle(&istio, &vip, backend.name()).await);
        }
        let address = format!("{}:8080", backend.address(false)?);
        connections.push(idle(&chooser, &address, backend.name()).await);
    }
    only_these_end(a, &mut lost, &mut kept).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_of_sidecars_to_a_dead_node_are_reset() {
    Lab::within(LabConfig::one_cluster(2).unwrap(), lose_a_node)
        .await
        .unwrap();
}

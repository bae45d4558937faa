//! The server moves to a node, as after a drain on Kubernetes. No DNS name follows it, and nobody edits a member's file.

use std::net::SocketAddr;
use std::time::SystemTime;

use clustermesh_client::enrolment::validity;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::ip_batch;
use clustermesh_integration::lab::machine::{Machine, START};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, until, until_both_reach, workload};
use clustermesh_process::clock::unix_seconds;
use nix::sys::signal::Signal;
use serde_json::Value;

const STATE: &str = "/var/lib/clustermesh/vm";
pub(super) const STOP: &str = "pid=$(cat /run/clustermesh-vm.pid); kill $pid; while [ -e /proc/$pid/exe ]; do sleep 0.05; done";
/// They close the node, except for a server on it, and the VMs.
const POLICIES: &str = "
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata: {name: nodes}
spec:
  nodeSelector: {matchLabels: {kubernetes.io/hostname: n1}}
  ingress: [{fromEntities: [all], toPorts: [{ports: [{port: '2379', protocol: TCP}]}]}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {namespace: shop, name: db}
spec: {podSelector: {matchLabels: {app: db}}, policyTypes: [Ingress, Egress]}
";

async fn status(machine: &Machine) -> anyhow::Result<Value> {
    let text = machine.paste("clustermesh-vm status -o json").await?;
    Ok(serde_json::from_str(&text)?)
}

/// Starts the stopped server with its data on a node. It had the address `from`.
pub(crate) async fn start_on_node(
    cluster: &Cluster,
    place: usize,
    from: &str,
) -> anyhow::Result<Process> {
    let (replica, node) = (cluster.replica(0), cluster.node(place));
    let (address, _) = node.underlay_addresses();
    let authority = cluster.authority()?.display().to_string();
    let names = ["--force", "--san", &address];
    cluster
        .issue(&authority, "server", replica.certificate(), &names)
        .await?;
    replica.edit_config(|config| config.replace(from, &address))?;
    let mut command = node.command(&cluster.binaries().join("clustermesh-server"));
    command.arg("--config").arg(replica.config_path());
    Process::start_ready(
        "moved server",
        &mut command,
        &node.folder().join("server.log"),
    )
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_and_vms_find_a_server_that_has_moved_to_another_node() {
    let config = LabConfig {
        clusters: vec!["a".to_owned()],
        nodes_per_cluster: 4,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two().unwrap()
    };
    let mut lab = Lab::running(config).await.unwrap();
    let a = lab.cluster_mut(0);
    a.open_enrolment().await.unwrap();
    a.apply(&workload("web-0", "web")).await.unwrap();
    let join = async |a: &Cluster, place, name| {
        let token = [
            "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=db",
        ];
        let line = a.run_cli(&token).await.unwrap();
        let machine = Machine::boot(a.node(place), name).await.unwrap();
        machine.paste(line.trim()).await.unwrap();
        machine
    };
    let (running, leaving) = tokio::join!(join(a, 1, "db-1"), join(a, 2, "db-2"));
    leaving.paste(STOP).await.unwrap();
    let written = running.paste("cat /etc/clustermesh/vm.toml").await.unwrap();

    // The third VM has the files of release 0.2.0, and is off until its certificate has expired.
    let short_life = "certificate_life_seconds = 15\n";
    a.edit_server_config(|config| config + short_life).unwrap();
    a.stop_server(Signal::SIGTERM).await.unwrap();
    a.restart_server().await.unwrap();
    let sleeping = join(a, 3, "db-3").await;
    let listed = a.machines().await.unwrap();
    let old = a.replica(0).address();
    let as_released =
        format!("{STOP}; cd {STATE}; rm membership.json; echo https://{old}:2381 > enrolment.url");
    sleeping.paste(&as_released).await.unwrap();

    a.stop_server(Signal::SIGTERM).await.unwrap();
    ip_batch(Some(a.server_netns()), "link set eth0 down\n")
        .await
        .unwrap();
    a.edit_server_config(|config| config.replace(short_life, ""))
        .unwrap();
    let server = start_on_node(a, 0, a.replica(0).address()).await.unwrap();

    let said = leaving.paste("clustermesh-vm leave 2>&1").await.unwrap();
    let log = std::fs::read_to_string(server.log()).unwrap();
    assert!(log.contains("machine revoked node=\"db-2\""), "{said}");
    let certificate = sleeping.root().join(&STATE[1..]).join("tls/node.crt");
    let (_, expiry) = validity(&certificate).unwrap();
    until("the certificate has expired", || async {
        Ok((unix_seconds(SystemTime::now()) > expiry).then_some(()))
    })
    .await
    .unwrap();
    sleeping.paste(START).await.unwrap();

    until("the node has found the server", || async {
        Ok((a.node(0).agent_status().await?["server_connected"] == true).then_some(()))
    })
    .await
    .unwrap();
    let web = a.node(0).add_pod(NAMESPACE, "web-0").await.unwrap();
    let serve = ["serve", "--name", "web-0", "--tcp", "80"];
    let _web_serves = web.start("serve", &serve).await.unwrap();
    let announced = format!("https://{}:2381", a.node(0).underlay_addresses().0);
    for (machine, row) in [(&running, &listed[0]), (&sleeping, &listed[2])] {
        let found = until(
            "the VM has a session, and has stored its record",
            || async {
                machine
                    .paste(&format!("grep -F {announced} {STATE}/membership.json"))
                    .await?;
                Ok((status(machine).await?["server_connected"] == true).then_some(()))
            },
        );
        assert!(found.await.is_ok(), "{}", machine.agent_log());
        let _serves = machine.serve(5432).unwrap();
        let address = row["addresses"][0].as_str().unwrap().parse().unwrap();
        until_both_reach(&web, 80, machine, SocketAddr::new(address, 5432))
            .await
            .unwrap();
    }

    let endpoint = format!(
        "--endpoint=https://{}:2379",
        a.node(0).underlay_addresses().0
    );
    let file = a.node(0).folder().join("policies.yaml");
    std::fs::write(&file, POLICIES).unwrap();
    for command in [
        &["apply", "-f", file.to_str().unwrap()][..],
        &["status", "--wait"],
    ] {
        a.run_cli(&[command, &[&endpoint]].concat()).await.unwrap();
    }

    // The next host is no member. The node hears of it as from Kubernetes, and the VM can only ask the node.
    server.stop(Signal::SIGTERM).await.unwrap();
    let [(known, _), (unknown, _)] = [0, 2].map(|place| a.node(place).underlay_addresses());
    let _server = start_on_node(a, 2, &known).await.unwrap();
    let seed = a.replica(0).address().to_owned();
    let node = a.node_mut(0);
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    node.edit_config(|config| config.replace(&seed, &unknown));
    node.start_agent().await.unwrap();
    let stored = format!("grep -F https://{unknown}:2381 {STATE}/membership.json");
    let referred = until("the VM has a session there", || async {
        running.paste(&stored).await.map(Some)
    });
    assert!(referred.await.is_ok(), "{}", running.agent_log());

    let file = running.paste("cat /etc/clustermesh/vm.toml").await.unwrap();
    assert_eq!(file, written);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

//! The address of a deleted pod is refused, rests, and goes to the next pod without the first one's rights.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::net::{TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clustermesh_cni_core::cni::code;
use clustermesh_ebpf::Maps;
use clustermesh_integration::lab::host::netns_path;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::tap::in_netns;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::{PORT, serve};
use clustermesh_integration::scenario::{NAMESPACE, WAIT_SECONDS, until, workload};
use nix::sys::signal::Signal;
use serde_json::json;

use crate::verdict::Drops;

/// Nobody may begin a connection to `client` or `new`. The policy of `web` makes the programs track its connections.
const MANIFESTS: &str = "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata: {namespace: shop, name: web}\nspec: \
     {selector: {app: web}, ports: [{name: http, port: 80, targetPort: 8080}]}\n---\n\
     apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {namespace: shop, name: closed}\nspec: \
     {podSelector: {}, policyTypes: [Ingress]}\n---\n\
     apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {namespace: shop, name: web}\nspec: \
     {podSelector: {matchLabels: {app: web}}, ingress: [{}]}\n";
pub const UDP_PORT: u16 = 7_000;

pub fn socket(pod: &Pod) -> Result<UdpSocket> {
    let own = format!("{}:{UDP_PORT}", pod.address(false)?);
    let socket = in_netns(&netns_path(pod.netns()), || Ok(UdpSocket::bind(own)?))?;
    socket.set_read_timeout(Some(Duration::from_secs(WAIT_SECONDS.parse()?)))?;
    Ok(socket)
}

pub fn ask_and_answer(client: &UdpSocket, server: &UdpSocket) -> Result<()> {
    for (from, to) in [(client, server), (server, client)] {
        from.send_to(b"!", to.local_addr()?)?;
        to.recv(&mut [0])?;
    }
    Ok(())
}

async fn reuse(lab: &mut Lab) -> Result<()> {
    lab.start().await?;
    let a = lab.cluster_mut(0);
    a.stop_server(Signal::SIGTERM).await?;
    // Each node has three addresses for pods.
    a.edit_server_config(|text| {
        text.replace("[cluster]\n", "[cluster]\nnode_mask_size_v4 = 29\n")
    })?;
    a.restart_server().await?;
    for index in 0..2 {
        a.node_mut(index).start_agent().await?;
    }
    let apps = [
        ("old", "web"),
        ("web", "web"),
        ("near", "client"),
        ("far", "client"),
        ("new", "new"),
    ];
    a.apply(&apps.map(|(name, app)| workload(name, app)).concat())
        .await?;
    a.apply(MANIFESTS).await?;
    let old = a.node(0).add_pod(NAMESPACE, "old").await?;
    let web = a.node(0).add_pod(NAMESPACE, "web").await?;
    let near = a.node(0).add_pod(NAMESPACE, "near").await?;
    let far = a.node(1).add_pod(NAMESPACE, "far").await?;
    let _servers = [serve(&old, "serve").await?, serve(&web, "serve").await?];
    let vip = format!("{}:80", a.service_address(NAMESPACE, "web", false).await?);
    let probe = ["probe", "--patient", "--to", &vip, "--attempts", "20"];
    until("the old pod is a backend", || async {
        Ok(far.traffic(&probe).await?["by_name"]["old"].as_u64())
    })
    .await?;
    a.wait_converged().await?;
    let (of_old, of_web, of_clients) = (
        socket(&old)?,
        socket(&web)?,
        [socket(&near)?, socket(&far)?],
    );
    ask_and_answer(&of_old, &of_web)?;
    for client in &of_clients {
        ask_and_answer(client, &of_old)?;
    }

    a.stop_server(Signal::SIGTERM).await?;
    old.cni("DEL").await?;
    for client in [&near, &far] {
        let to = format!("{}:{PORT}", old.address(false)?);
        let tried = in_netns(&netns_path(client.netns()), || Ok(TcpStream::connect(to)))?;
        ensure!(tried.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused));
    }
    until("the agent holds both addresses back", || async {
        Ok(a.node(0)
            .metrics()
            .await?
            .contains("stale_addresses 2\n")
            .then_some(()))
    })
    .await?;
    let mut new = a.node(0).prepare_pod(NAMESPACE, "new").await?;
    let answer = new.call_cni("ADD", json!({})).await?;
    ensure!(answer.is_err_and(|error| error["code"] == code::ADDRESSES_EXHAUSTED));

    a.restart_server().await?;
    until("the address has rested", || async {
        Ok(Some(new.cni("ADD").await?))
    })
    .await?;
    new.attach().await?;
    ensure!(new.address(false)? == old.address(false)?);
    until("the other node has dropped the flow", || async {
        let maps = Maps::open_pinned(&a.node(1).bpffs())?;
        let left = maps.connections_where(|key| key.source_port_be == UDP_PORT.to_be_bytes())?;
        Ok(left.is_empty().then_some(()))
    })
    .await?;
    let of_new = socket(&new)?;
    // Each of these datagrams was a reply before.
    for (from, to, node) in [
        (&of_web, &of_new, 0),
        (&of_new, &of_clients[0], 0),
        (&of_new, &of_clients[1], 1),
    ] {
        let drops = Drops::at(a.node(node).bpffs());
        let before = drops.denied()?;
        from.send_to(b"!", to.local_addr()?)?;
        drops.until_denied(before + 1).await?;
    }
    a.wait_converged().await?;
    let drops = Drops::at(a.node(0).bpffs());
    let before = drops.denied()?;
    let report = far.traffic(&probe).await?;
    ensure!(
        report["by_name"]["web"] == 20 && drops.denied()? == before,
        "{report}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_pod_at_an_address_inherits_no_flow_and_no_service() {
    let config = LabConfig {
        agents_per_cluster: 0,
        ..LabConfig::one_cluster(2).unwrap()
    };
    Lab::within(config, reuse).await.unwrap();
}

async fn churn(lab: &mut Lab) -> Result<()> {
    lab.start().await?;
    let a = lab.cluster(0);
    let names: Vec<String> = (0..300).map(|number| format!("job-{number}")).collect();
    a.apply(
        &names
            .iter()
            .map(|name| workload(name, "job"))
            .collect::<String>(),
    )
    .await?;
    a.wait_converged().await?;
    let (started, mut addresses) = (Instant::now(), HashSet::new());
    let mut starts = tokio::time::interval(Duration::from_millis(100));
    for name in &names {
        starts.tick().await;
        let pod = a.node(0).prepare_pod(NAMESPACE, name).await?;
        addresses.insert(pod.cni("ADD").await?["ips"][0]["address"].to_string());
        pod.delete().await?;
    }
    println!("{} pods in {:?}", names.len(), started.elapsed());
    ensure!(addresses.len() == 251, "{addresses:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_runs_more_short_pods_in_a_minute_than_it_has_addresses() {
    Lab::within(LabConfig::one_cluster(1).unwrap(), churn)
        .await
        .unwrap();
}

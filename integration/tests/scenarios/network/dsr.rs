//! Direct server return behind a router with ECMP. The first node has XDP and no backend, and the others use tc.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clustermesh_ebpf::Maps;
use clustermesh_integration::lab::Lab;
use clustermesh_integration::lab::capture::{Capture, PODS_IN_CLEAR};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{command_in, ip_batch, netns_path, run};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::tap::in_netns;
use clustermesh_integration::scenario::encrypted::{nothing_in_clear, until_traffic};
use clustermesh_integration::scenario::{
    NAMESPACE, WAIT, WAIT_SECONDS_MAX, announce, until, workload,
};
use nix::sys::signal::Signal;

const VIPS: [&str; 2] = ["198.51.100.7", "2001:db8:7::7"];
const SERVICE: &str = r#"apiVersion: v1
kind: Service
metadata:
  name: web
  namespace: shop
  annotations: {service.cilium.io/forwarding-mode: dsr}
spec:
  selector: {app: web}
  externalIPs: [198.51.100.7, "2001:db8:7::7"]
  ports:
    - {name: tcp, port: 80, targetPort: 8080}
    - {name: udp, port: 80, targetPort: 8080, protocol: UDP}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: only-the-router, namespace: shop}
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
  ingress:
    - from: [{ipBlock: {cidr: 172.30.1.1/32}}, {ipBlock: {cidr: "fd30:1::1/128"}}]
"#;

async fn lab(settings: &str) -> Result<Lab> {
    let mut lab = announce::lab(3).await?;
    for (index, acceleration) in ["native", "disabled", "disabled"].iter().enumerate() {
        let node = lab.cluster_mut(0).node_mut(index);
        node.edit_config(|text| {
            format!("{settings}\nload_balancer.acceleration = \"{acceleration}\"\n{text}")
        });
    }
    let cluster = lab.cluster(0);
    let on_router = |program| command_in(cluster.router_netns(), None, Path::new(program));
    // Unlike a wire, a veth leaves checksums unfinished, and takes frames of XDP only with GRO.
    run(on_router("ethtool").args(["-K", cluster.node(0).name(), "tx", "off", "gro", "on"]))
        .await?;
    let by_ports = [4, 6].map(|version| format!("net.ipv{version}.fib_multipath_hash_policy=1"));
    run(on_router("sysctl").args(by_ports)).await?;
    Ok(lab)
}

async fn route_via(cluster: &Cluster, nodes: &[usize]) -> Result<()> {
    let mut lines = VIPS.map(|vip| format!("route replace {vip}"));
    for index in nodes {
        let (v4, v6) = cluster.node(*index).underlay_addresses();
        lines[0] += &format!(" nexthop via {v4}");
        lines[1] += &format!(" nexthop via {v6}");
    }
    ip_batch(Some(cluster.router_netns()), &(lines.join("\n") + "\n")).await
}

/// Returns a connection and the name of its backend, which must see the client's own address.
fn greeted(vip: &str) -> Result<(TcpStream, String)> {
    let stream = TcpStream::connect((vip, 80))?;
    stream.set_read_timeout(Some(WAIT))?;
    let mut line = String::new();
    BufReader::new(&stream).read_line(&mut line)?;
    let (backend, client) = line.trim().split_once('@').context("no greeting")?;
    assert_eq!(client, stream.local_addr()?.ip().to_string());
    Ok((stream, backend.to_owned()))
}

/// Opens connections to both backends.
fn connect() -> Result<Vec<TcpStream>> {
    let (mut streams, mut backends) = (Vec::new(), BTreeSet::new());
    for vip in VIPS.repeat(16) {
        let (stream, backend) = greeted(vip)?;
        backends.insert(backend);
        streams.push(stream);
    }
    assert_eq!(backends.len(), 2);
    Ok(streams)
}

fn all_echo(streams: &[TcpStream]) -> Result<()> {
    let sent = b"full segments".repeat(2_000);
    for mut stream in streams {
        let mut echo = vec![0; sent.len()];
        stream.write_all(&sent)?;
        stream
            .read_exact(&mut echo)
            .with_context(|| format!("{stream:?}"))?;
        ensure!(echo == sent);
    }
    Ok(())
}

/// Its fragments are too big for the tunnel. The node splits those of IPv4, and refuses the first ones of IPv6.
fn large_datagram_echoes(vip: &str) -> Result<()> {
    let socket = UdpSocket::bind((if vip == VIPS[0] { "0.0.0.0" } else { "::" }, 0))?;
    socket.connect((vip, 80))?;
    socket.set_read_timeout(Some(Duration::from_secs(2)))?;
    let (sent, mut echo) = (b"fragments".repeat(500), [0; 8_192]);
    socket.send(&sent)?;
    let length = socket.recv(&mut echo).with_context(|| vip.to_owned())?;
    ensure!(echo[..length].ends_with(&sent));
    Ok(())
}

async fn has_used_xdp(node: &Node) -> Result<bool> {
    let metrics = node.metrics().await?;
    let count = metrics
        .lines()
        .find_map(|line| line.strip_prefix("clustermesh_node_xdp_packets_total "));
    Ok(count.context("no such metric")? != "0")
}

async fn serve(cluster: &Cluster) -> Result<Vec<(Process, Pod)>> {
    cluster.apply(SERVICE).await?;
    let mut backends = Vec::new();
    for node in &cluster.nodes()[1..] {
        cluster.apply(&workload(node.name(), "web")).await?;
        let pod = node.add_pod(NAMESPACE, node.name()).await?;
        let name = format!("{}@{{address}}", node.name());
        let serve = ["serve", "--name", &name, "--tcp", "8080", "--udp", "8080"];
        backends.push((pod.start("serve", &serve).await?, pod));
    }
    until(
        "both backends are ready for both ports and families",
        || async {
            let frontends = Maps::open_pinned(&cluster.node(0).bpffs())?
                .frontends
                .entries()?;
            Ok((frontends
                .iter()
                .filter(|(_, of)| of.backend_count == 2)
                .count()
                == 4)
                .then_some(()))
        },
    )
    .await?;
    cluster.wait_converged().await?;
    route_via(cluster, &[0, 1, 2]).await?;
    announce::until_reached(
        cluster,
        format!("{}:80", VIPS[0]).parse()?,
        WAIT_SECONDS_MAX,
    )
    .await?;
    Ok(backends)
}

async fn no_connection_breaks(lab: &mut Lab) -> Result<()> {
    let cluster = lab.cluster(0);
    let router = netns_path(cluster.router_netns());
    let _backends = serve(cluster).await?;
    let streams = in_netns(&router, connect)?;
    for nodes in [&[0, 1, 2][..], &[1, 2], &[2], &[1], &[0]] {
        route_via(cluster, nodes).await?;
        all_echo(&streams).with_context(|| format!("via {nodes:?}"))?;
    }
    for vip in VIPS {
        assert_eq!(cluster.node(0).drops("too-big").await?, 0);
        until("a large datagram returns", || async {
            in_netns(&router, move || large_datagram_echoes(vip)).map(Some)
        })
        .await?;
    }
    for index in 0..2 {
        let node = lab.cluster_mut(0).node_mut(index);
        node.stop_agent(Signal::SIGKILL).await?;
        all_echo(&streams).context("without the agent")?;
        node.start_agent().await?;
        all_echo(&streams).context("with the next agent")?;
    }
    let cluster = lab.cluster(0);
    cluster.set_line_of(0, false).await?;
    route_via(cluster, &[1, 2]).await?;
    all_echo(&streams).context("without the first node")
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_outlive_changes_of_ecmp_and_restarts() -> Result<()> {
    let mut lab = lab("load_balancer.mode_annotation = true").await?;
    lab.start().await?;
    no_connection_breaks(&mut lab).await?;
    assert!(has_used_xdp(lab.cluster(0).node(0)).await?);
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn with_direct_routing_segments_fit_the_tunnel() -> Result<()> {
    let mut lab = lab("load_balancer.mode = \"dsr\"").await?;
    for index in 0..3 {
        lab.cluster_mut(0)
            .node_mut(index)
            .edit_config(|text| text.replace("\"tunnel\"", "\"direct\""));
    }
    lab.start().await?;
    no_connection_breaks(&mut lab).await?;
    assert!(has_used_xdp(lab.cluster(0).node(0)).await?);
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn with_encryption_nothing_is_dispatched_in_clear() -> Result<()> {
    let mut lab = lab("load_balancer.mode = \"dsr\"").await?;
    for index in 0..3 {
        lab.cluster_mut(0)
            .node_mut(index)
            .set_encryption("mode = \"all\"\nstrict = true");
    }
    lab.start().await?;
    let cluster = lab.cluster(0);
    for node in cluster.nodes() {
        until_traffic(node, "encrypted", 2).await?;
    }
    let capture = Capture::open(&lab, cluster, cluster.node(1), PODS_IN_CLEAR).await?;
    no_connection_breaks(&mut lab).await?;
    nothing_in_clear(vec![capture]).await?;
    assert!(!has_used_xdp(lab.cluster(0).node(0)).await?);
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

/// No node can find that out, because the backend's agent is down and its policy admits no probe.
#[tokio::test(flavor = "multi_thread")]
async fn syns_leave_a_refusing_backend_and_keep_their_source() -> Result<()> {
    let mut lab = lab("load_balancer.mode = \"dsr\"").await?;
    lab.start().await?;
    let mut backends = serve(lab.cluster(0)).await?;
    lab.cluster_mut(0)
        .node_mut(1)
        .stop_agent(Signal::SIGKILL)
        .await?;
    let (server, refusing) = backends.remove(0);
    server.stop(Signal::SIGKILL).await?;
    let cluster = lab.cluster(0);
    let router = netns_path(cluster.router_netns());
    // By XDP, at the node of the refusing backend, and at that of the other one.
    for node in 0..3 {
        route_via(cluster, &[node]).await?;
        in_netns(&router, || {
            let clients = VIPS
                .repeat(8)
                .into_iter()
                .map(|vip| std::thread::spawn(move || greeted(vip)));
            Vec::from_iter(clients)
                .into_iter()
                .try_for_each(|client| client.join().unwrap().map(drop))
        })
        .with_context(|| format!("via {node}"))?;
    }
    drop((backends, refusing));
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

//! Connections on the fast path cost no conntrack entry, flow or routing rule. A later policy still knows who began them.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clustermesh_ebpf::Maps;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{ip_batch, run};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::{PORT, serve};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;

use super::{SERVICE, idle_connection_by, install_first_plugin, start_pod, until_endpoints};
use crate::policy::feeds::Feed;
use crate::verdict::Drops;

/// `web` may be called only by `client`, and may call only `other`.
const POLICY: &str = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {namespace: shop, name: web}\nspec: \
     {podSelector: {matchLabels: {app: web}}, policyTypes: [Ingress, Egress], ingress: [{from: [{podSelector: {matchLabels: {app: client}}}]}], \
     egress: [{to: [{podSelector: {matchLabels: {app: other}}}]}]}\n";
const NOTE: &str = "flows omit TCP and UDP within the cluster";

/// Silent connections of a pod that [`POLICY`] will select, each as the client's end and the server's.
struct Open {
    incoming: (TcpStream, TcpStream),
    outgoing: (TcpStream, TcpStream),
    denied: (TcpStream, TcpStream),
}

impl Open {
    fn new(node: &Node, pod: &Pod, client: &Pod, other: &Pod, is_v6: bool) -> Result<Self> {
        let open = Self {
            incoming: idle_connection_by(client, pod, is_v6)?,
            outgoing: idle_connection_by(pod, other, is_v6)?,
            denied: idle_connection_by(other, pod, is_v6)?,
        };
        let entries = Maps::open_pinned(&node.bpffs())?.begun.entries()?;
        for (near, _) in [&open.incoming, &open.outgoing, &open.denied] {
            let ports = [near.local_addr()?, near.peer_addr()?].map(|end| end.port().to_be_bytes());
            let has_entry = entries.iter().any(|(key, _)| {
                ports.contains(&key.source_port_be) && ports.contains(&key.destination_port_be)
            });
            ensure!(!has_entry, "{near:?} has a conntrack entry");
        }
        Ok(open)
    }

    /// Servers send first. Without an entry, the policy would take each of them for the client.
    async fn check(mut self, node: &Node) -> Result<()> {
        for (near, far) in [&mut self.incoming, &mut self.outgoing] {
            far.write_all(b"!")?;
            let reply = near.read_exact(&mut [0]);
            reply.with_context(|| format!("the server's first packet to {near:?}"))?;
        }
        let drops = Drops::at(node.bpffs());
        let before = drops.denied()?;
        let (mut near, mut far) = self.denied;
        far.write_all(b"!")?;
        near.write_all(b"?")?;
        drops.until_denied(before + 1).await?;
        far.set_nonblocking(true)?;
        let read = far.read(&mut [0]).map_err(|error| error.kind());
        ensure!(
            read == Err(ErrorKind::WouldBlock),
            "the denied connection goes on: {read:?}"
        );
        Ok(())
    }
}

/// Applies [`POLICY`] while UDP feeds run. It denies those that `web` serves to a pod and to an external host, and allows the one that `web` has subscribed to.
async fn feeds_follow_the_first_policy(cluster: &Cluster, web: &Pod, other: &Pod) -> Result<()> {
    let node = cluster.node(1);
    // kube-proxy turns the host's conntrack on.
    shell(node, "nft 'table inet proxy { chain forward { type filter hook forward priority 0; ct state invalid drop; }; }'").await?;
    let at = |pod: &Pod| anyhow::Ok(SocketAddr::new(pod.address(false)?.parse()?, 7000));
    let denied = Feed::open(other.netns(), web.netns(), at(web)?).await?;
    let route = format!(
        "route replace {} via {}\n",
        web.address(false)?,
        node.underlay_addresses().0
    );
    ip_batch(Some(cluster.router_netns()), &route).await?;
    let another_port = SocketAddr::new(at(web)?.ip(), 7001);
    let external = Feed::open(cluster.router_netns(), web.netns(), another_port).await?;
    let allowed = Feed::open(web.netns(), other.netns(), at(other)?).await?;
    let send = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(1));
        loop {
            ticks.tick().await;
            _ = [&denied, &external, &allowed].map(|feed| feed.server.send(b"x"));
        }
    };
    let apply = async {
        cluster.apply(POLICY).await?;
        cluster.wait_converged().await
    };
    tokio::select! {
        applied = apply => applied?,
        () = send => {}
    }
    allowed.flows().await?;
    for denied in [denied, external] {
        while denied.client.recv(&mut [0]).is_ok() {}
        let before = node.drops("policy-revoked").await?;
        until("the denied feed is dropped", || async {
            denied.server.send(b"x")?;
            Ok((node.drops("policy-revoked").await? > before).then_some(()))
        })
        .await?;
        ensure!(
            denied.client.recv(&mut [0]).is_err(),
            "the denied feed arrives"
        );
    }
    Ok(())
}

async fn shell(node: &Node, script: &str) -> Result<String> {
    let output = run(node.command(Path::new("sh")).args(["-c", script])).await?;
    Ok(String::from_utf8(output.stdout)?)
}

/// Connects until `flows` shows a connection of the pod to the server's port. Returns the command's notes.
async fn until_flow(cluster: &Cluster, from: &Pod, to: &str) -> Result<String> {
    let filter = format!("--from={NAMESPACE}/{}", from.name());
    until("`flows` shows the connection", || async {
        let drops = Drops::at(cluster.node(0).bpffs());
        drops.check_pod(from, to, true).await?;
        let output = cluster.try_cli(&["flows", &filter]).await?;
        let is_shown = String::from_utf8(output.stdout)?.contains(&format!(":{PORT} forwarded"));
        Ok(is_shown.then_some(String::from_utf8(output.stderr)?))
    })
    .await
}

async fn scenario(lab: &mut Lab) -> Result<()> {
    install_first_plugin(lab).await?;
    let mut pods = Vec::new();
    for (index, name) in [(0, "client"), (0, "other"), (1, "web"), (1, "plain")] {
        pods.push(start_pod(lab.cluster(0).node(index), name).await?);
    }
    let [client, other, web, plain] = &pods[..] else {
        anyhow::bail!("four pods");
    };
    let _servers = [serve(web, "serve").await?, serve(client, "serve").await?];
    for index in 0..2 {
        let node = lab.cluster_mut(0).node_mut(index);
        node.edit_config(|text| format!("{text}\n[hubble]\nenabled = true\n"));
    }
    lab.start().await?;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(1));
    let workloads = String::from_iter(pods.iter().map(|pod| workload(pod.name(), pod.name())));
    cluster.apply(&(workloads + SERVICE)).await?;
    for node in cluster.nodes() {
        until_endpoints(node, 2).await?;
    }
    cluster.wait_converged().await?;

    until("no rule or prerouting hook is ours", || async {
        let state = shell(node, "ip rule; ip -6 rule; nft list ruleset").await?;
        let is_bare = !state.contains("3000:") && !state.contains("hook prerouting");
        ensure!(is_bare, "{state}");
        Ok(Some(()))
    })
    .await?;
    ip_batch(Some(node.netns()), "rule add priority 5000 lookup 100\n").await?;
    until("our table precedes another program's", || async {
        let rules = shell(node, "ip rule").await?;
        Ok(rules.contains("lookup 88").then_some(()))
    })
    .await?;

    let vip = cluster.service_address(NAMESPACE, "web", false).await?;
    for from in [client, plain] {
        let notes = until_flow(cluster, from, &format!("{vip}:80")).await?;
        ensure!(notes.contains(NOTE), "{notes}");
    }

    let by_v4 = Open::new(node, web, client, other, false)?;
    let by_v6 = Open::new(node, web, client, other, true)?;
    feeds_follow_the_first_policy(cluster, web, other).await?;
    for open in [by_v4, by_v6] {
        open.check(node).await.context("after a first policy")?;
    }

    // This pod takes the fast path beside one with policies, until it gets that one's identity.
    let open = Open::new(node, plain, client, other, false)?;
    cluster.apply(&workload(plain.name(), "web")).await?;
    cluster.wait_converged().await?;
    open.check(node).await.context("after a new label")?;

    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGTERM).await?;
    node.edit_config(|text| text.replace("chaining = {", "chaining = {all_flows = true, "));
    node.start_agent().await?;
    let to = format!("{}:{PORT}", client.address(false)?);
    until_flow(lab.cluster(0), other, &to).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_policy_keeps_the_connections_that_it_allows_and_cuts_the_others() {
    Lab::within(LabConfig::one_cluster(2).unwrap(), scenario)
        .await
        .unwrap();
}

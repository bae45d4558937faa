//! Cluster A runs a model of aws-vpc-cni. Its pods share one subnet with its nodes, and with the server's host, which has no agent.

use clustermesh_integration::lab::capture::{Capture, PODS_IN_CLEAR, WIREGUARD};
use clustermesh_integration::lab::host::command_in;
use clustermesh_integration::lab::pod::conflist::BIN_DIR;
use clustermesh_integration::scenario::encrypted::{nothing_in_clear, reaches};

use super::*;
use crate::machines::hosts;

const PLUGIN: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/scenarios/network/chaining/aws-cni"
);
const NODE_PORT: u16 = 30_080;

async fn install_plugin(lab: &mut Lab) -> Result<()> {
    let router = lab.cluster(0).router_netns().to_owned();
    for index in 0..2 {
        let node = lab.cluster_mut(0).node_mut(index);
        let (netns, (own, _)) = (node.netns(), node.underlay_addresses());
        let eni =
            format!("link add eni{index} up master br0 type veth peer name eth1 netns {netns}\n");
        ip_batch(Some(&router), &eni).await?;
        run(node
            .command(Path::new(PLUGIN))
            .args([own.clone(), format!("172.30.1.2{index}")]))
        .await?;
        // As kube-proxy with `externalTrafficPolicy: Local`: only the connmark leads replies back to the first ENI.
        let node_port = format!(
            "table ip kube {{ chain ports {{ type nat hook prerouting priority -101; \
             ip daddr {own} tcp dport {NODE_PORT} dnat to 172.30.1.10{index}:{PORT}; }}; }}"
        );
        run(node.command(Path::new("nft")).arg(node_port)).await?;
        let [bin, conf, results] =
            [BIN_DIR, CONF_DIR, RESULTS_DIR].map(|name| node.folder().join(name));
        std::fs::create_dir_all(&bin)?;
        std::os::unix::fs::symlink(PLUGIN, bin.join("aws-cni"))?;
        let list = json!({"cniVersion": "0.4.0", "name": "aws-cni", "disableCheck": true, "plugins": [
            {"type": "aws-cni", "vethPrefix": "eni", "mtu": "1500"},
            {"type": "portmap", "capabilities": {"portMappings": true}},
        ]});
        std::fs::create_dir_all(&conf)?;
        std::fs::write(conf.join("10-aws.conflist"), list.to_string())?;
        node.edit_config(|text| {
            format!("chaining = {{enabled = true, conf_dir = {conf:?}, results_dir = {results:?}}}\n{text}")
        });
    }
    Ok(())
}

pub(super) async fn start_at(node: &Node, name: &str, address: &str, eni: u8) -> Result<Pod> {
    std::fs::write(
        node.folder().join(BIN_DIR).join("next"),
        format!("{address} {eni}\n"),
    )?;
    start_pod(node, name).await
}

/// Lets the other cluster accept a pod network that this one gets after their first connection.
pub(super) async fn accept_pod_network(lab: &mut Lab, index: usize, network: &str) -> Result<()> {
    let id = lab.cluster(index).id();
    let entry =
        format!("[[peers]]\npod_cidrs = ['10.{id}.0.0/16', 'fd0c:{id}::/48', '{network}']\n");
    let peer = lab.cluster_mut(1 - index);
    peer.stop_server(Signal::SIGTERM).await?;
    peer.edit_server_config(|text| text.replace("[[peers]]\n", &entry))?;
    peer.restart_server().await
}

async fn start_mesh(lab: &mut Lab) -> Result<()> {
    lab.start().await?;
    accept_pod_network(lab, 0, "172.30.1.0/24").await?;
    let a = lab.cluster_mut(0);
    a.stop_server(Signal::SIGTERM).await?;
    a.edit_server_config(|text| {
        text.replace(
            "[cluster]\n",
            "[cluster]\npod_networks = [\"172.30.1.0/24\"]\nexportable_ranges = [\"172.30.1.0/24\"]\n",
        )
    })?;
    a.restart_server().await?;
    for (cluster, node) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        lab.cluster_mut(cluster)
            .node_mut(node)
            .start_agent()
            .await?;
    }
    Ok(())
}

pub(super) fn connect(netns: &str, to: &str) -> Result<TcpStream> {
    let (address, limit) = (to.parse()?, Duration::from_secs(WAIT_SECONDS.parse()?));
    let connected = in_netns(&netns_path(netns), move || {
        Ok(TcpStream::connect_timeout(&address, limit)?)
    });
    connected.with_context(|| format!("from {netns} to {to}"))
}

/// The source that a host sees of a connection.
fn seen_by(host: &str, address: &'static str, client: &Pod) -> Result<String> {
    let listener = in_netns(&netns_path(host), move || {
        Ok(TcpListener::bind((address, 0))?)
    })?;
    let _open = connect(client.netns(), &listener.local_addr()?.to_string())?;
    Ok(listener.accept()?.1.ip().to_string())
}

/// The paths that the first plugin has made: to hosts within and outside the VPC, and through NodePorts.
fn the_vpc_works(lab: &Lab, pods: &[Pod], strangers: &[Pod]) -> Result<()> {
    let (inside, outside) = (lab.cluster(0).server_netns(), lab.cluster(1).server_netns());
    for ((node, pod), neighbour) in lab.cluster(0).nodes().iter().zip(pods).zip(strangers) {
        let own = node.underlay_addresses().0;
        for client in [pod, neighbour] {
            ensure!(seen_by(inside, "172.30.1.2", client)? == client.address(false)?);
            ensure!(seen_by(outside, "172.30.2.2", client)? == own);
        }
        connect(inside, &format!("{}:{PORT}", pod.address(false)?))?;
        for client in [inside, neighbour.netns()] {
            connect(client, &format!("{own}:{NODE_PORT}"))?;
        }
    }
    Ok(())
}

async fn the_mesh_works(lab: &Lab, pods: &[Pod]) -> Result<()> {
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    // Also WireGuard's datagrams with a port that SNAT has changed.
    let filter = format!(
        "{PODS_IN_CLEAR} or net 172.30.1.96/27 or ({WIREGUARD} and not src portrange 51871-51872)"
    );
    let filter = format!("({filter}) and not (src net 172.30.2.0/24 and dst net 172.30.2.0/24)");
    let tap = Capture::open(lab, b, b.node(0), &filter).await?;
    for (index, from) in pods.iter().enumerate() {
        let cluster = lab.cluster(index / 2);
        for to in pods.iter().filter(|to| to.name() != from.name()) {
            let reached = reaches(from, to, false).await;
            reached.with_context(|| format!("{} to {}", from.name(), to.name()))?;
            connect(
                cluster.node(index % 2).netns(),
                &format!("{}:{PORT}", to.address(false)?),
            )?;
        }
        let to = format!(
            "{}:80",
            cluster.service_address(NAMESPACE, "web", false).await?
        );
        until("every backend answers", || async {
            let report = from
                .traffic(&["probe", "--to", &to, "--attempts", "40"])
                .await?;
            ensure!(
                pods.iter()
                    .all(|pod| report["by_name"][pod.name()].is_u64()),
                "{report}"
            );
            Ok(Some(()))
        })
        .await?;
    }
    nothing_in_clear(vec![tap]).await?;
    // Nodes probe each other at these addresses, and CoreDNS forwards to them.
    let vip = a.service_address(NAMESPACE, "web", false).await?;
    for resolver in ["10.1.0.1:53", "10.1.1.1:53"] {
        connect(a.node(0).netns(), resolver)?;
        let name = "web.shop.svc.clusterset.local";
        let lookup = [
            "lookup",
            "--to",
            resolver,
            "--name",
            name,
            "--by",
            "connected",
        ];
        let answers = pods[0].traffic(&lookup).await?;
        ensure!(answers.to_string().contains(&vip), "{answers}");
    }
    // The peer's nodes still reach hosts of the VPC by their own routes.
    connect(b.node(0).netns(), "172.30.1.2:2379")?;
    let (from, to) = (pods[0].address(false)?, pods[1].address(false)?);
    let identity = a.workload_identity(NAMESPACE, pods[0].name()).await?;
    let is_wanted = |flow: &Value| flow["source"] == from && flow["source_identity"] == identity;
    let seconds = WAIT_SECONDS.parse()?;
    let ping = async || pods[0].ping_within(to, seconds).await.map(drop);
    a.node(1).flow_record(is_wanted, ping).await.map(drop)
}

/// The VPC gives an address to a pod of another node, with other labels.
async fn an_address_moves(lab: &Lab, pods: &[Pod]) -> Result<()> {
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    b.apply(POLICY).await?;
    for (index, app) in ["web", "other"].into_iter().enumerate() {
        let (node, name) = (a.node(index), format!("new-{app}"));
        a.apply(&workload(&name, app)).await?;
        a.wait_converged().await?;
        let pod = start_at(node, &name, "172.30.1.120", 1).await?;
        until_endpoints(node, 3).await?;
        for cluster in [a, b] {
            cluster.wait_converged().await?;
        }
        for (host, target) in [(a.node(1 - index), &pods[1 - index]), (b.node(0), &pods[2])] {
            let to = format!("{}:{PORT}", target.address(false)?);
            Drops::at(host.bpffs())
                .check_pod(&pod, &to, app == "web")
                .await?;
        }
        pod.detach_by_conflist().await?;
    }
    Ok(())
}

/// A peer's pod and node go on sending to a pod that is deleted. TCP to the other hosts of the VPC still works.
async fn nothing_follows_a_deleted_pod(lab: &Lab, far: &Pod) -> Result<()> {
    const GONE: &str = "172.30.1.122";
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    a.apply(&workload("gone", "other")).await?;
    a.wait_converged().await?;
    let pod = start_at(a.node(0), "gone", GONE, 1).await?;
    let listener = in_netns(&netns_path(pod.netns()), || {
        Ok(TcpListener::bind((GONE, PORT))?)
    })?;
    for cluster in [a, b] {
        cluster.wait_converged().await?;
    }
    let mut senders = Vec::new();
    for netns in [far.netns(), b.node(0).netns()] {
        let udp = in_netns(&netns_path(netns), || {
            Ok(std::net::UdpSocket::bind("0.0.0.0:0")?)
        })?;
        udp.connect((GONE, PORT))?;
        udp.send(b"secret")?;
        senders.push((connect(netns, &format!("{GONE}:{PORT}"))?, udp));
    }
    pod.detach_by_conflist().await?;
    for cluster in [a, b] {
        cluster.wait_converged().await?;
    }
    let tap = Capture::open(
        lab,
        b,
        b.node(0),
        &format!("dst host {GONE} and (udp or tcp)"),
    )
    .await?;
    for (tcp, udp) in &mut senders {
        // The kernel may refuse either at once.
        _ = (tcp.write_all(b"secret"), udp.send(b"secret"));
    }
    seen_by(a.server_netns(), "172.30.1.2", far)?;
    let leaked = tap.close().await?;
    ensure!(leaked.is_empty(), "{leaked:?}");
    drop(listener);
    Ok(())
}

/// The server's host backs a global Service. So does an address that the VPC then gives to a pod.
async fn a_host_of_the_vpc_is_exported(lab: &Lab, near: &Pod, far: &Pod) -> Result<()> {
    const RECYCLED: &str = "172.30.1.121";
    const OF_POD: &str = "belongs to a node or pod";
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let program = a.node(0).binaries().join("clustermesh-lab-traffic");
    let mut host = command_in(a.server_netns(), None, &program);
    let port = hosts::PORT.to_string();
    let serve_as = |name| ["serve", "--name", name, "--tcp", &port, "--udp", &port];
    host.args(serve_as("host/{address}"));
    let _host = Process::start_ready("host", &mut host, &lab.folder().join("host.log")).await?;
    let addresses = ["172.30.1.2", RECYCLED].map(str::to_owned);
    a.apply(&hosts::service("db", &addresses)).await?;
    b.apply(&hosts::service("db", &[])).await?;
    let there = format!("{}:80", b.service_address(NAMESPACE, "db", false).await?);
    let nodes = [0, 1].map(|index| a.node(index).underlay_addresses().0);
    let names = ["host".to_owned()];
    hosts::until_served(|| far.traffic_command(), &there, &names, &nodes).await?;
    let (member, own_pod) = (far.traffic_command(), near.traffic_command());
    hosts::only_members_reach(a.node(0), &addresses[0], member, own_pod).await?;

    a.apply(&workload("recycled", "other")).await?;
    a.wait_converged().await?;
    let pod = start_at(a.node(0), "recycled", RECYCLED, 1).await?;
    let server = pod.start("serve", &serve_as("pod")).await?;
    hosts::until_status(a, &["host-down", RECYCLED, OF_POD]).await?;
    hosts::until_served(|| far.traffic_command(), &there, &names, &nodes).await?;
    server.stop(Signal::SIGTERM).await?;
    pod.detach_by_conflist().await?;
    until("the nodes check that address again", || async {
        let said = String::from_utf8(a.try_cli(&["status"]).await?.stdout)?;
        ensure!(said.contains(RECYCLED) && !said.contains(OF_POD), "{said}");
        Ok(Some(()))
    })
    .await?;
    for cluster in [a, b] {
        cluster.run_cli(&["delete", "service", "shop/db"]).await?;
    }
    Ok(())
}

async fn scenario(lab: &mut Lab) -> Result<()> {
    install_plugin(lab).await?;
    let (mut pods, mut strangers, mut servers, mut before) = (vec![], vec![], vec![], vec![]);
    for (index, node) in lab.cluster(0).nodes().iter().enumerate() {
        pods.push(
            start_at(
                node,
                &format!("a-{index}"),
                &format!("172.30.1.10{index}"),
                1,
            )
            .await?,
        );
        strangers.push(
            start_at(
                node,
                &format!("other-{index}"),
                &format!("172.30.1.11{index}"),
                0,
            )
            .await?,
        );
        servers.push(serve(&pods[index], "serve").await?);
        before.push(state_of(node).await?);
    }
    the_vpc_works(lab, &pods, &strangers).context("without the mesh")?;
    let (mut watcher, mut watched) = idle_connection(&pods[0], &strangers[1])?;
    let mut is_still_open = || {
        watched
            .write_all(b"!")
            .and_then(|()| watcher.read_exact(&mut [0]))
    };

    start_mesh(lab).await?;
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    for (index, other) in strangers.iter().enumerate() {
        a.apply(&(workload(pods[index].name(), "web") + &workload(other.name(), "other")))
            .await?;
        let name = format!("b-{index}");
        b.apply(&workload(&name, "web")).await?;
        pods.push(b.node(index).add_pod(NAMESPACE, &name).await?);
        servers.push(serve(&pods[2 + index], "serve").await?);
        until_endpoints(a.node(index), 2).await?;
    }
    for cluster in [a, b] {
        cluster.apply(SERVICE).await?;
        for node in cluster.nodes() {
            until_traffic(node, "encrypted", 2).await?;
        }
        cluster.wait_converged().await?;
    }
    the_mesh_works(lab, &pods).await?;
    a_host_of_the_vpc_is_exported(lab, &pods[0], &pods[2]).await?;
    nothing_follows_a_deleted_pod(lab, &pods[2]).await?;
    the_vpc_works(lab, &pods, &strangers)?;

    let node = lab.cluster_mut(0).node_mut(1);
    node.stop_agent(Signal::SIGKILL).await?;
    node.start_agent().await?;
    policies_are_enforced(lab, &pods, &strangers).await?;
    is_still_open().context("after the adoption")?;
    an_address_moves(lab, &pods).await?;

    for (index, before) in before.iter().enumerate() {
        let node = lab.cluster_mut(0).node_mut(index);
        node.stop_agent(Signal::SIGTERM).await?;
        node.cleanup().await?;
        let after = state_of(node).await?;
        ensure!(after == *before, "before:\n{before}\nafter:\n{after}");
    }
    is_still_open().context("after the uninstallation")?;
    the_vpc_works(lab, &pods, &strangers)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_with_addresses_of_a_vpc_join_the_mesh_and_its_other_hosts_keep_working() {
    let config = LabConfig {
        selects_all_clusters: true,
        encryption: "mode = \"inter-cluster\"\nstrict = true",
        agents_per_cluster: 0,
        ..LabConfig::two_by_two().unwrap()
    };
    Lab::within(config, scenario).await.unwrap();
}

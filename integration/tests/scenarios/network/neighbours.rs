//! Other software on the same machines, as in real clusters: kube-proxy, flannel, Multus, tunnels of pods.

use std::net::SocketAddr;
use std::path::Path;

use clustermesh_integration::lab::host::{ip_batch, run};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::{PORT, serve};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;

/// A port of a node that leads to a pod on another node.
const NODE_PORT: u16 = 30_080;
const SERVICE_PORT: u16 = 80;
/// Enough for several segments under way. Both directions fit into the sockets' buffers.
const MESSAGE_BYTES: &str = "100000";
/// An echo takes longer than this if a segment was lost.
const ECHO_MS_MAX: f64 = 190.0;

/// One cluster with a pod on each node, which runs a server.
async fn cluster(nodes: usize) -> (Lab, Vec<Pod>, Vec<Process>) {
    let config = LabConfig::one_cluster(nodes).unwrap();
    let lab = Lab::running(config).await.unwrap();
    let (mut pods, mut servers) = (Vec::new(), Vec::new());
    for index in 0..nodes {
        let name = format!("pod{index}");
        let cluster = lab.cluster(0);
        cluster.apply(&workload(&name, &name)).await.unwrap();
        let pod = cluster.node(index).add_pod(NAMESPACE, &name).await.unwrap();
        servers.push(serve(&pod, "serve").await.unwrap());
        pods.push(pod);
    }
    lab.cluster(0).wait_converged().await.unwrap();
    (lab, pods, servers)
}

async fn reaches(from: &Pod, to: &Pod) {
    for v6 in [false, true] {
        let address = to.address(v6).unwrap();
        until(&format!("{} reaches {address}", from.name()), || async {
            Ok(from.ping(address).await.ok())
        })
        .await
        .unwrap();
    }
}

/// Sends large messages one after the other. Returns the longest time of an echo, milliseconds.
async fn longest_echo(from: &Pod, to: &str) -> f64 {
    let size = ["--bytes", MESSAGE_BYTES];
    let arguments = [&["stream", "--to", to, "--every-ms", "1"][..], &size].concat();
    let stream = from.start("messages", &arguments).await.unwrap();
    let report = stream.finish().await.unwrap();
    assert!(report["echoed"].as_u64() > Some(0), "{to}: {report}");
    report["echo_ms_max"].as_f64().unwrap()
}

/// Makes the node forward a port of its own to a pod, as kube-proxy does.
async fn lead_to(node: &Node, pod: &Pod) {
    let mut rules =
        "table inet proxy { chain services { type nat hook prerouting priority -100; ".to_owned();
    for (family, number, v6) in [("ip", 4, false), ("ip6", 6, true)] {
        let to = SocketAddr::new(pod.address(v6).unwrap().parse().unwrap(), PORT);
        rules += &format!("meta nfproto ipv{number} tcp dport {NODE_PORT} dnat {family} to {to}; ");
    }
    run(node.command(Path::new("nft")).arg(rules + "}; }"))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_port_leads_to_a_third_node_and_a_backend_sees_its_client() {
    let (lab, pods, servers) = cluster(3).await;
    let [client, _, far] = pods.as_slice() else {
        panic!("{pods:?}");
    };
    let cluster = lab.cluster(0);
    lead_to(cluster.node(1), far).await;
    let (v4, v6) = cluster.node(1).underlay_addresses();
    for address in [v4, v6] {
        let to = SocketAddr::new(address.parse().unwrap(), NODE_PORT).to_string();
        let echo_ms = longest_echo(client, &to).await;
        assert!(echo_ms < ECHO_MS_MAX, "{to}: {echo_ms}");
    }
    assert_eq!(
        cluster.node(1).drops("encapsulation-failed").await.unwrap(),
        0
    );

    // A service that other clusters do not get.
    let service = format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata:\n  namespace: {NAMESPACE}\n  name: plain\nspec:\n  \
         selector:\n    app: {}\n  ports:\n    - {{name: http, port: {SERVICE_PORT}, targetPort: {PORT}}}\n",
        far.name()
    );
    cluster.apply(&service).await.unwrap();
    for v6 in [false, true] {
        let address = cluster
            .service_address(NAMESPACE, "plain", v6)
            .await
            .unwrap();
        let to = SocketAddr::new(address.parse().unwrap(), SERVICE_PORT).to_string();
        let stream = until("the service answers", || async {
            Ok(client.start("stream", &["stream", "--to", &to]).await.ok())
        })
        .await
        .unwrap();
        let mut sockets = far.command(Path::new("ss"));
        let sockets = run(sockets.args(["-Htn", "state", "established"]))
            .await
            .unwrap();
        let sockets = String::from_utf8_lossy(&sockets.stdout).into_owned();
        let own = client.address(v6).unwrap();
        assert!(sockets.contains(own), "{own} is not in\n{sockets}");
        stream.stop(Signal::SIGTERM).await.unwrap();
    }
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// Adds flannel's device as flannel and k3s make it. It uses the same port as ours by default.
async fn add_flannel(node: &Node, number: u8, other: &Node) {
    let (own, remote) = (node.underlay_addresses().0, other.underlay_addresses().0);
    let (mac, peer) = (format!("02:00:00:00:01:0{number}"), 3 - number);
    let lines = format!(
        "link add flannel.1 address {mac} type vxlan id 1 local {own} dev eth0 dstport 8472 nolearning\n\
         address add 10.244.{number}.0/32 dev flannel.1\n\
         link set flannel.1 mtu 1450 up\n\
         neigh add 10.244.{peer}.0 lladdr 02:00:00:00:01:0{peer} dev flannel.1 nud permanent\n\
         route add 10.244.{peer}.0/24 via 10.244.{peer}.0 dev flannel.1 onlink\n"
    );
    ip_batch(Some(node.netns()), &lines).await.unwrap();
    let mut bridge = node.command(Path::new("bridge"));
    let entry = format!("fdb add 02:00:00:00:01:0{peer} dev flannel.1 dst {remote}");
    run(bridge.args(entry.split(' '))).await.unwrap();
}

async fn overlay_works(node: &Node) {
    let mut ping = node.command(Path::new("ping"));
    run(ping.args(["-c", "3", "-i", "0.05", "-W", "2", "10.244.2.0"]))
        .await
        .unwrap();
}

async fn conditions(node: &Node) -> String {
    node.agent_status().await.unwrap()["conditions"].to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn another_overlay_has_the_tunnels_port_and_both_work() {
    let (mut lab, pods, servers) = cluster(2).await;
    for index in 0..2 {
        let node = lab.cluster_mut(0).node_mut(index);
        node.stop_agent(Signal::SIGTERM).await.unwrap();
        ip_batch(Some(node.netns()), "link delete cm_gro\n")
            .await
            .unwrap();
    }
    let nodes = lab.cluster(0).nodes();
    add_flannel(&nodes[0], 1, &nodes[1]).await;
    add_flannel(&nodes[1], 2, &nodes[0]).await;
    overlay_works(&nodes[0]).await;
    for index in 0..2 {
        lab.cluster_mut(0)
            .node_mut(index)
            .start_agent()
            .await
            .unwrap();
    }
    overlay_works(lab.cluster(0).node(0)).await;
    reaches(&pods[0], &pods[1]).await;
    let first = || lab.cluster(0).node(0);
    until("the device is named", || async {
        Ok(conditions(first())
            .await
            .contains("flannel.1")
            .then_some(()))
    })
    .await
    .unwrap();

    // The nodes get another port, one after the other. Each learns the port of the other.
    let node = lab.cluster_mut(0).node_mut(0);
    node.edit_config(|text| format!("tunnel_port = 8223\n{text}"));
    node.stop_agent(Signal::SIGTERM).await.unwrap();
    node.start_agent().await.unwrap();
    reaches(&pods[0], &pods[1]).await;
    reaches(&pods[1], &pods[0]).await;
    let first = || lab.cluster(0).node(0);
    until("nothing is left to say", || async {
        Ok((conditions(first()).await == "[]").then_some(()))
    })
    .await
    .unwrap();
    overlay_works(first()).await;
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_has_a_second_interface_and_a_tunnel_of_its_own() {
    let (lab, pods, servers) = cluster(2).await;
    let [near, far] = pods.as_slice() else {
        panic!("{pods:?}");
    };
    let second = near.cni_of("net1", "ADD").await.unwrap();
    let addresses = second["ips"].as_array().unwrap().iter();
    let addresses: Vec<&str> = addresses
        .filter_map(|ip| ip["address"].as_str()?.split('/').next())
        .collect();
    assert_eq!(addresses.len(), 2, "{second}");
    for address in addresses {
        until("the second interface answers", || async {
            Ok(far.ping(address).await.ok())
        })
        .await
        .unwrap();
    }
    reaches(far, near).await;
    near.cni_of("net1", "DEL").await.unwrap();
    reaches(far, near).await;
    near.cni("CHECK").await.unwrap();

    for (number, pod, other) in [(1, near, far), (2, far, near)] {
        let (own, remote) = (pod.address(false).unwrap(), other.address(false).unwrap());
        let lines = format!(
            "link add ov0 type vxlan id 42 dstport 4789 local {own} remote {remote}\n\
             address add 192.168.77.{number}/24 dev ov0\nlink set ov0 mtu 1300 up\n"
        );
        ip_batch(Some(pod.netns()), &lines).await.unwrap();
    }
    let to = format!("192.168.77.2:{PORT}");
    let echo_ms = longest_echo(near, &to).await;
    assert!(echo_ms < ECHO_MS_MAX, "{echo_ms}");

    // CHECK must notice that the pod has lost its routes.
    ip_batch(Some(near.netns()), "route delete default\n")
        .await
        .unwrap();
    let error = near.cni("CHECK").await.unwrap_err().to_string();
    assert!(
        error.contains("0.0.0.0/0") && error.contains("101"),
        "{error}"
    );
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_pod_sends_and_receives_is_limited_as_the_runtime_says() {
    const BITS_PER_SECOND: u64 = 1_000_000;
    /// [`MESSAGE_BYTES`] take longer than this in one direction, even without the bytes that may pass at once.
    const ECHO_MS_MIN: f64 = 400.0;
    let (lab, pods, servers) = cluster(2).await;
    let to = SocketAddr::new(pods[1].address(false).unwrap().parse().unwrap(), PORT).to_string();
    for (name, rate) in [("sends", "egressRate"), ("receives", "ingressRate")] {
        let cluster = lab.cluster(0);
        cluster.apply(&workload(name, name)).await.unwrap();
        let mut pod = cluster.node(0).prepare_pod(NAMESPACE, name).await.unwrap();
        let limits = serde_json::json!({ rate: BITS_PER_SECOND });
        let more = serde_json::json!({"runtimeConfig": {"bandwidth": limits}});
        pod.attach_with(more).await.unwrap();
        let echo_ms = longest_echo(&pod, &to).await;
        assert!(echo_ms > ECHO_MS_MIN, "{name}: {echo_ms}");
    }
    assert_eq!(conditions(lab.cluster(0).node(0)).await, "[]");
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// systemd-networkd removes such routes and addresses from devices that it considers its own.
#[tokio::test(flavor = "multi_thread")]
async fn what_others_take_from_the_hosts_device_comes_back() {
    let (lab, pods, servers) = cluster(2).await;
    let node = lab.cluster(0).node(0);
    let host_reaches = async || {
        for pod in &pods {
            for v6 in [false, true] {
                let address = pod.address(v6).unwrap();
                until(&format!("the host reaches {address}"), || async {
                    let mut ping = node.command(Path::new("ping"));
                    ping.args(["-c", "1", "-W", "1", address]);
                    Ok(run(&mut ping).await.ok())
                })
                .await
                .unwrap();
            }
        }
    };
    host_reaches().await;
    for what in ["route", "address"] {
        for family in ["-4", "-6"] {
            let mut flush = node.command(Path::new("ip"));
            run(flush.args([family, what, "flush", "dev", "cm_host"]))
                .await
                .unwrap();
        }
        host_reaches().await;
    }
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

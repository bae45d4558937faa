//! UDP clients that connect once, as those of statsd and syslog do.

use std::process::Stdio;

use clustermesh_integration::scenario::{NAMESPACE, until};
use nix::sys::signal::Signal;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::Mutex;

use super::config;
use super::world::{UDP_PORT, World, serve};

/// Sends a datagram of three fragments for each line of input, and prints who has answered.
const CLIENT: &str = "
import socket, sys
to = (sys.argv[1], 8125)
s = socket.socket(socket.AF_INET6 if ':' in to[0] else socket.AF_INET, socket.SOCK_DGRAM)
s.connect(to)
s.settimeout(1)
for _ in sys.stdin:
    try:
        s.sendto(b'?', to)
        s.recv(9000)
        s.send(b'?' * 3000)
        answer, source = s.recvfrom(9000)
        assert source[:2] == s.getpeername()[:2] == to
        print(answer.split()[0].decode(), flush=True)
    except OSError as error:
        print(type(error).__name__, flush=True)
";

struct Client(String, Mutex<Child>);

impl Client {
    fn connect(place: &str, mut python: Command, vip: &str) -> Self {
        python.args(["-c", CLIENT, vip]).kill_on_drop(true);
        let child = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        Self(
            format!("the socket from {place} to {vip}"),
            Mutex::new(child.unwrap()),
        )
    }

    async fn ask(&self) -> String {
        let (mut child, mut line) = (self.1.lock().await, String::new());
        child
            .stdin
            .as_mut()
            .unwrap()
            .write_all(b"\n")
            .await
            .unwrap();
        BufReader::new(child.stdout.as_mut().unwrap())
            .read_line(&mut line)
            .await
            .unwrap();
        line.trim().to_owned()
    }
}

async fn all_get(clients: &[Client], expected: &str) {
    for client in clients {
        until(&format!("{} gets {expected}", client.0), || async {
            let answer = client.ask().await;
            anyhow::ensure!(answer == expected, "it gets {answer}");
            Ok(Some(()))
        })
        .await
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_socket_connects_before_the_first_backend_and_follows_each_rollout() {
    let mut world = World::new(config(), "none", &[]).await;
    let manifest = format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata:\n  namespace: {NAMESPACE}\n  name: statsd\n  annotations:\n    service.cilium.io/global: \"true\"\nspec:\n  selector:\n    app: web\n  ports:\n    - protocol: UDP\n      port: 8125\n      targetPort: {UDP_PORT}\n"
    );
    for cluster in world.lab.clusters() {
        cluster.apply(&manifest).await.unwrap();
    }
    let home = world.lab.cluster(0);
    let mut vips = Vec::new();
    for v6 in [false, true] {
        vips.push(home.service_address(NAMESPACE, "statsd", v6).await.unwrap());
    }
    vips.push(format!("::ffff:{}", vips[0]));
    home.wait_converged().await.unwrap();
    let python = std::path::Path::new("python3");
    let pod = home.node(0).add_pod(NAMESPACE, "client").await.unwrap();
    let mut clients = Vec::new();
    for vip in &vips {
        clients.push(Client::connect("a pod", pod.command(python), vip));
        clients.push(Client::connect("a node", home.node(0).command(python), vip));
    }
    all_get(&clients, "ConnectionRefusedError").await;

    let first = home.node(0).add_pod(NAMESPACE, "web-a1").await.unwrap();
    let server = serve(&first).await;
    all_get(&clients, "web-a1").await;
    for vip in &vips {
        clients.push(Client::connect("a later client", pod.command(python), vip));
        clients.push(Client::connect("the backend", first.command(python), vip));
    }
    all_get(&clients, "web-a1").await;

    let second = home.node(1).add_pod(NAMESPACE, "web-a2").await.unwrap();
    let successor = serve(&second).await;
    server.signal(Signal::SIGKILL).unwrap();
    all_get(&clients, "web-a2").await;

    // The last rollout leads to another cluster, and happens while the agent is down.
    let agent = world.lab.cluster_mut(0).node_mut(0);
    agent.stop_agent(Signal::SIGKILL).await.unwrap();
    all_get(&clients, "web-a2").await;
    let third = world
        .lab
        .cluster(1)
        .node(0)
        .add_pod(NAMESPACE, "web-b1")
        .await
        .unwrap();
    world.servers.push(serve(&third).await);
    drop(successor);
    second.delete().await.unwrap();
    world
        .lab
        .cluster_mut(0)
        .node_mut(0)
        .start_agent()
        .await
        .unwrap();
    all_get(&clients, "web-b1").await;
    drop((clients, server));
    world.remove().await;
}

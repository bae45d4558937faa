//! Source ports of a client whose connections pass the proxy twice: for its own rules, and for its server's.

use super::hang::SERVICE;
use super::*;

/// Leaves conntrack entries of the proxy's connections on ports all over its range. Then opens connections to the VIP, all at once, so
/// that the silent backend is still in use.
const MOVING: &str = "import socket, sys
from concurrent.futures import ThreadPoolExecutor
server, vip, seconds = sys.argv[1:]
def connect(address):
    socket.create_connection(address, int(seconds)).close()
with ThreadPoolExecutor(4) as pool:
    list(pool.map(connect, [(server, 8000)] * 3000))
with ThreadPoolExecutor(200) as pool:
    list(pool.map(connect, [(vip, 80)] * 200))";

/// Sends requests from the proxy's own range of ports. First it keeps its connections, so that dozens get the port of an open one of the
/// proxy. Then more than one in a hundred gets a port that the proxy has had.
const LOW_PORTS: &str = r"import http.client, sys
server, seconds = sys.argv[1:]
with open('/proc/sys/net/ipv4/ip_local_port_range', 'w') as ports:
    ports.write('1024 16383')
def ask(connection, **headers):
    connection.request('GET', '/orders/1', headers=headers)
    response = connection.getresponse()
    assert response.status == 200, response.status
    response.read()
def new():
    connection = http.client.HTTPConnection(server, 8000, int(seconds))
    connection.connect()
    connection.auto_open = False
    return connection
kept = [new() for _ in range(600)]
for connection in kept:
    ask(connection)
    ask(connection, Connection='close')
for _ in range(1500):
    ask(new(), Connection='close')";

#[tokio::test(flavor = "multi_thread")]
async fn a_moved_syn_gets_no_port_of_the_proxys_earlier_connections() {
    let lab = lab(RoutingMode::Tunnel).await;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let _proxy = node.start_proxy().await.unwrap();
    let (api, _server) = add_api(cluster, 0).await.unwrap();
    let (silent, web) = (
        pod(&lab, 0, "silent", "api").await,
        pod(&lab, 0, "web", "web").await,
    );
    let http = ["http", "--port", "8000"];
    let _silent_server = silent.start("http", &http).await.unwrap();
    // It still answers the agent's probes.
    let mut ip = silent.command(Path::new("ip"));
    ip.args(["route", "add", "blackhole", web.address(false).unwrap()]);
    run(&mut ip).await.unwrap();
    let egress = EGRESS.split("  - toFQDNs").next().unwrap();
    apply(&lab, &format!("{egress}---\n{POLICY}---\n{SERVICE}")).await;
    let is_served = || async { web.curl(&[&url(&api, false, "/orders/1")?]).await.map(Some) };
    until("the rules are served", is_served).await.unwrap();

    let vip = cluster.service_address(NAMESPACE, "api", false).await;
    let mut python = web.command(Path::new("python3"));
    python.args(["-c", MOVING, api.address(false).unwrap()]);
    python.args([vip.unwrap().to_string(), WAIT.as_secs().to_string()]);
    let client = python.output().await.unwrap();
    let said = String::from_utf8_lossy(&client.stderr);
    assert!(client.status.success(), "{said}");
    let metrics = node.metrics().await.unwrap();
    let name = "clustermesh_node_moved_syns_total ";
    let moved = metrics.lines().find_map(|line| line.strip_prefix(name));
    let moved: u64 = moved.unwrap().parse().unwrap();
    assert!(moved >= 50, "only {moved} SYNs have moved");
}

/// The NAT of a pod with a sidecar takes such ports, too.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_may_take_the_port_of_a_connection_of_the_proxy() {
    let lab = lab(RoutingMode::Tunnel).await;
    let cluster = lab.cluster(0);
    let _proxy = cluster.node(0).start_proxy().await.unwrap();
    let (api, _server) = add_api(cluster, 0).await.unwrap();
    let web = pod(&lab, 0, "web", "web").await;
    let egress = EGRESS.split("  - toFQDNs").next().unwrap();
    apply(&lab, &format!("{egress}---\n{POLICY}")).await;
    let is_served = || async { web.curl(&[&url(&api, false, "/orders/1")?]).await.map(Some) };
    until("the rules are served", is_served).await.unwrap();
    let mut python = web.command(Path::new("python3"));
    python.args(["-c", LOW_PORTS, api.address(false).unwrap()]);
    run(python.arg(WAIT.as_secs().to_string())).await.unwrap();
}

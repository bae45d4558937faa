//! Bad input, and the uses that have broken other meshes' proxies.

use tokio::net::TcpSocket;

use super::handover::until_counted;
use super::*;

const SLOW_CLIENTS: usize = 100;
/// The clients send five times as much.
const GROWTH_KIB_MAX: usize = 32 << 10;

/// The most that the process has had in memory.
fn peak_kib(process: &Process) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid())).unwrap();
    let mut words = status
        .split_whitespace()
        .skip_while(|word| *word != "VmHWM:");
    words.nth(1).unwrap().parse().unwrap()
}

/// HTTP/2's preface, and `GET /` followed by its cancellation on so many streams.
fn resets(streams: u32) -> Vec<u8> {
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    for stream in (0..streams).map(|number| (2 * number + 1).to_be_bytes()) {
        bytes.extend([&[0, 0, 3, 1, 5], &stream[..], &[0x82, 0x86, 0x84]].concat());
        bytes.extend([&[0, 0, 4, 3, 0], &stream[..], &[0, 0, 0, 8]].concat());
    }
    bytes
}

/// Sends until the proxy ends the connection, which it must do.
async fn until_closed(raw: Raw, bytes: &[u8]) {
    let (mut from, mut to) = raw.0.into_split();
    let mut sink = tokio::io::sink();
    let both = async { tokio::join!(to.write_all(bytes), tokio::io::copy(&mut from, &mut sink)) };
    // Either may fail by a reset.
    let _ = tokio::time::timeout(WAIT, both).await.unwrap();
}

/// Connects from a given port. The connection ends by a reset, so that the port is free again at once.
async fn open_from(client: &Pod, port: u16, api: &Pod) -> Raw {
    let namespace = open_namespace(netns_path(client.netns()).as_ref()).unwrap();
    let socket = inside(namespace, || async {
        TcpSocket::new_v4().map_err(|error| NetlinkError::other("socket", error))
    });
    let socket = socket.await.unwrap();
    socket.set_zero_linger().unwrap();
    socket.bind(([0; 4], port).into()).unwrap();
    let to = SocketAddr::new(api.address(false).unwrap().parse().unwrap(), PORT);
    let stream = tokio::time::timeout(WAIT, socket.connect(to)).await;
    Raw(stream.unwrap().unwrap())
}

/// The ports from which the pod has connections.
async fn client_ports(api: &Pod) -> Vec<u16> {
    let mut ss = api.command(Path::new("ss"));
    let listed = run(ss.args(["-Htn", "state", "established"]))
        .await
        .unwrap();
    let listed = String::from_utf8(listed.stdout).unwrap();
    let port = |line: &str| line.trim().rsplit(':').next()?.parse().ok();
    listed.lines().filter_map(port).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_is_refused_in_bounded_memory_and_spares_other_pods() {
    let lab = lab(RoutingMode::Tunnel).await;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let proxy = node.start_proxy().await.unwrap();
    let (api, _server) = add_api(cluster, 0).await.unwrap();
    let bad = pod(&lab, 0, "bad", "web").await;
    let good = pod(&lab, 1, "good", "web").await;
    apply(&lab, POLICY).await;

    for path in ["(a{1000}){1000}", &"a".repeat(2_000)] {
        let oversized = POLICY.replace("/orders/.*", &format!("'{path}'"));
        let refusal = format!("{:#}", cluster.apply(&oversized).await.unwrap_err());
        let is_clear = refusal.contains("http[0].path") && refusal.contains("too large");
        assert!(is_clear, "{refusal}");
    }
    cluster.wait_converged().await.unwrap();
    reads_only(&good, &api).await.unwrap();

    let before = peak_kib(&proxy);
    let head = |bytes| format!("GET /orders/1 HTTP/1.1\r\nA: {}", "a".repeat(bytes));
    let mut slow = Vec::new();
    for _ in 0..SLOW_CLIENTS {
        let mut raw = Raw::open(&bad, &api).await;
        raw.0.write_all(head(50_000).as_bytes()).await.unwrap();
        slow.push(raw);
    }
    let framings = "Content-Length: 5\r\nTransfer-Encoding: chunked";
    let both = GET.replace("api\r\n", &format!("api\r\n{framings}\r\n"));
    for (sent, reason) in [
        (both.into_bytes(), "malformed"),
        (head(4 * (GROWTH_KIB_MAX << 10)).into(), "head_too_large"),
        (resets(1_000_000), "flood"),
    ] {
        let refused = until_closed(Raw::open(&bad, &api).await, &sent);
        tokio::join!(refused, reads_only(&good, &api)).1.unwrap();
        until_counted(node, reason).await;
    }
    let growth = peak_kib(&proxy) - before;
    assert!(growth < GROWTH_KIB_MAX, "{growth} KiB");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_may_reuse_its_port_and_open_an_allowed_tunnel() {
    let lab = lab(RoutingMode::Tunnel).await;
    let _proxy = lab.cluster(0).node(0).start_proxy().await.unwrap();
    let (api, _server) = add_api(lab.cluster(0), 0).await.unwrap();
    let near = pod(&lab, 0, "near", "web").await;
    let far = pod(&lab, 1, "far", "web").await;
    let tunnels = "        - {method: CONNECT, host: 'db:5432'}\n";
    apply(&lab, &format!("{POLICY}{tunnels}")).await;

    for client in [&near, &far] {
        for _ in 0..20 {
            let mut raw = open_from(client, 40_000, &api).await;
            raw.exchange(GET, GOT).await.unwrap();
        }
        let mut open = open_from(client, 40_000, &api).await;
        open.exchange(GET, GOT).await.unwrap();
        let ports = client_ports(&api).await;
        assert!(!ports.is_empty() && !ports.contains(&40_000), "{ports:?}");
        // The client's connection then has the same addresses and ports as one of the proxy.
        for port in ports {
            let mut raw = open_from(client, port, &api).await;
            raw.exchange(GET, GOT).await.unwrap();
        }

        let connect = |to: &str| format!("CONNECT {to} HTTP/1.1\r\nHost: {to}\r\n\r\n");
        let mut raw = Raw::open(client, &api).await;
        raw.exchange(&connect("other:22"), "denied").await.unwrap();
        raw.exchange(&connect("db:5432"), "200 OK").await.unwrap();
        raw.exchange("any bytes", "any bytes").await.unwrap();
    }
}

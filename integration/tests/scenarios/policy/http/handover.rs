//! Replacements of the proxy under load, and the shares of workloads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anyhow::{Result, ensure};
use clustermesh_integration::lab::node::Node;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use nix::unistd::Pid;
use tokio::net::UnixDatagram;
use tokio::task::JoinHandle;

use super::*;

const GATEWAY_PORT: u16 = 8088;
/// Goes on after [`POLICY`].
const GATEWAY: &str = "        - {method: POST, path: /echo}
  - fromEntities: [ingress]
---
apiVersion: clustermesh.io/v1
kind: Service
metadata: {namespace: shop, name: api}
spec: {selector: {app: api}, ports: [{port: 80, targetPort: 8000}]}
---
apiVersion: clustermesh.io/v1
kind: ProxyRoute
metadata: {namespace: shop, name: api}
spec: {parents: [{gateway: {name: edge}}], rules: [{backends: [{service: {name: api}, port: 80}]}]}
---
apiVersion: clustermesh.io/v1
kind: ProxyGateway
metadata: {namespace: shop, name: edge}
spec: {nodes: [n1], listeners: [{name: http, protocol: HTTP, port: 8088}]}
";
/// A request whose body has not ended. The pod echoes `first`.
const UPLOAD: &str =
    "POST /echo HTTP/1.1\r\nHost: api\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n";
const LAST_CHUNK: &str = "0\r\n\r\n";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Style {
    KeptAlive,
    Http2,
    NewConnections,
}

#[derive(Default)]
struct Counts {
    answered: AtomicUsize,
    connections: AtomicUsize,
    must_stop: AtomicBool,
}

/// A client that sends one request after the other. It repeats only those that HTTP/2's GOAWAY has declared unprocessed.
struct Load {
    style: Style,
    counts: Arc<Counts>,
    failures: JoinHandle<Result<Vec<String>, NetlinkError>>,
}

impl Load {
    fn start(netns: &str, to: SocketAddr, style: Style) -> Self {
        let namespace = open_namespace(netns_path(netns).as_ref()).unwrap();
        let counts = Arc::<Counts>::default();
        let shared = Arc::clone(&counts);
        let failures = tokio::spawn(inside(namespace, move || async move {
            let mut failures = Vec::new();
            while !shared.must_stop.load(Ordering::Relaxed) {
                shared.connections.fetch_add(1, Ordering::Relaxed);
                if let Err(error) = use_connection(to, style, &shared).await {
                    failures.push(format!("{style:?} to {to}: {error:#}"));
                    pace().await;
                }
            }
            Ok(failures)
        }));
        Self {
            style,
            counts,
            failures,
        }
    }
}

/// Leaves processor time to the other tests.
async fn pace() {
    tokio::time::sleep(std::time::Duration::from_millis(3)).await;
}

async fn use_connection(to: SocketAddr, style: Style, counts: &Counts) -> Result<()> {
    let io = TokioIo::new(TcpStream::connect(to).await?);
    let get = |target| {
        let request = Request::get(target).header("host", "api");
        request.body(String::new())
    };
    let read = async |response: Response<Incoming>| {
        ensure!(response.status() == 200, "{response:?}");
        let body = response.into_body().collect().await?.to_bytes();
        ensure!(String::from_utf8_lossy(&body).contains("GET /orders/1"));
        counts.answered.fetch_add(1, Ordering::Relaxed);
        pace().await;
        Ok(!counts.must_stop.load(Ordering::Relaxed))
    };
    if style == Style::Http2 {
        io.inner().set_nodelay(true)?;
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), io).await?;
        tokio::spawn(connection);
        // An open stream shows whether the connection ends in order. Without one, hyper hides a cut between two requests.
        let (end_upload, upload_ends) = tokio::sync::oneshot::channel::<()>();
        let body = String::new().with_trailers(async {
            let _ = upload_ends.await;
            None
        });
        let upload = Request::post("http://api/echo").body(body.boxed_unsync())?;
        let echo = sender.send_request(upload).await?;
        loop {
            let request = get("http://api/orders/1")?.map(|empty| empty.boxed_unsync());
            let goes_on = match sender.try_send_request(request).await {
                Ok(response) => read(response).await?,
                Err(error) if error.message().is_some() => false,
                Err(error) if format!("{error:?}").contains("NO_ERROR, Remote") => false,
                Err(error) => return Err(error.into_error().into()),
            };
            if !goes_on {
                break;
            }
        }
        drop(end_upload);
        ensure!(echo.status() == 200, "{echo:?}");
        echo.into_body().collect().await?;
        return Ok(());
    }
    let (mut sender, connection) = http1::handshake(io).await?;
    tokio::spawn(connection);
    loop {
        sender.ready().await?;
        let response = sender.send_request(get("/orders/1")?).await?;
        let is_last = response.headers().contains_key("connection");
        if !read(response).await? || is_last || style == Style::NewConnections {
            return Ok(());
        }
    }
}

async fn until_all_are_answered(loads: &[Load]) {
    for load in loads {
        let answered = || load.counts.answered.load(Ordering::Relaxed);
        let wanted = answered() + 20;
        let more = || async { Ok((answered() >= wanted).then_some(())) };
        until("more requests are answered", more).await.unwrap();
    }
}

/// A proxy that another one has started. Dropping this kills it.
struct Reloaded(Pid);

impl Drop for Reloaded {
    fn drop(&mut self) {
        let _ = nix::sys::signal::kill(self.0, Signal::SIGKILL);
    }
}

async fn next_main_process(manager: &UnixDatagram) -> Reloaded {
    loop {
        let mut message = Vec::with_capacity(256);
        let received = tokio::time::timeout(WAIT, manager.recv_buf(&mut message));
        received.await.unwrap().unwrap();
        if let Some(pid) = String::from_utf8_lossy(&message).strip_prefix("MAINPID=") {
            return Reloaded(Pid::from_raw(pid.trim().parse().unwrap()));
        }
    }
}

pub(super) async fn until_counted(node: &Node, reason: &str) {
    let label = format!("reason=\"{reason}\"");
    let counted = || async { Ok(node.metrics().await?.contains(&label).then_some(())) };
    until(&label, counted).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn replacing_the_proxy_fails_no_request() {
    let lab = lab(RoutingMode::Tunnel).await;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let first = node.start_probed_proxy("first", &[]).await.unwrap();
    let (api, _server) = add_api(cluster, 0).await.unwrap();
    let web = pod(&lab, 1, "web", "web").await;
    let manifests = format!("{POLICY}{GATEWAY}");
    apply(&lab, &manifests).await;
    reads_only(&web, &api).await.unwrap();
    let at = |address: &str, port| SocketAddr::new(address.parse().unwrap(), port);
    let gateway = at(&node.underlay_addresses().0, GATEWAY_PORT);
    let mut loads = Vec::new();
    for style in [Style::KeptAlive, Style::Http2, Style::NewConnections] {
        let to = at(api.address(false).unwrap(), PORT);
        loads.push(Load::start(web.netns(), to, style));
        loads.push(Load::start(cluster.router_netns(), gateway, style));
    }
    until_all_are_answered(&loads).await;
    let (mut upload, mut unused) = (Raw::open(&web, &api).await, Raw::open(&web, &api).await);
    upload.exchange(UPLOAD, "first").await.unwrap();
    unused.exchange(GET, GOT).await.unwrap();

    // The chart's way: the old proxy gets SIGTERM when the new one is ready.
    let manager = UnixDatagram::bind(node.folder().join("second.notify")).unwrap();
    let second = node
        .start_probed_proxy("second", &["--drain-seconds=3"])
        .await
        .unwrap();
    until_all_are_answered(&loads).await;
    first.signal(Signal::SIGTERM).unwrap();
    let owns = || async { Ok(second.log_tail().contains("now opens").then_some(())) };
    until("the second proxy has the lock", owns).await.unwrap();
    // A draining proxy still follows the rules, and its successor opens new ports.
    let changed = manifests
        .replace("method: GET", "method: GET|DELETE")
        .replace("8088}", "8088}, {name: more, protocol: HTTP, port: 8089}");
    apply(&lab, &changed).await;
    unused.exchange(DELETE, "DELETE /orders/1").await.unwrap();
    let more = format!("http://{}:8089/", gateway.ip());
    assert_eq!(web.curl(&[&more]).await.unwrap().0, 200);
    upload.exchange(LAST_CHUNK, LAST_CHUNK).await.unwrap();
    drop((upload, unused));
    assert!(first.wait().await.unwrap().success());
    until_all_are_answered(&loads).await;

    // systemd's way. A request that outlasts the drain is cut, and counted.
    let mut endless = Raw::open(&web, &api).await;
    endless.exchange(UPLOAD, "first").await.unwrap();
    second.signal(Signal::SIGHUP).unwrap();
    let _third = next_main_process(&manager).await;
    assert!(second.wait().await.unwrap().success());
    until_counted(node, "cut_by_drain").await;
    until_all_are_answered(&loads).await;

    let mut failures = Vec::new();
    for load in loads {
        load.counts.must_stop.store(true, Ordering::Relaxed);
        failures.extend(load.failures.await.unwrap().unwrap());
        let connections = load.counts.connections.load(Ordering::Relaxed);
        let (style, answered) = (load.style, &load.counts.answered);
        println!("{style:?}: {answered:?} requests on {connections} connections");
        assert!(connections >= 3, "{style:?} has not met each proxy");
    }
    assert_eq!(failures, Vec::<String>::new());
    assert_eq!(node.proxy_fault().await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn status_misses_a_proxy_while_the_last_one_drains() {
    let lab = lab(RoutingMode::Tunnel).await;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let first = node.start_probed_proxy("first", &[]).await.unwrap();
    let (api, _server) = add_api(cluster, 0).await.unwrap();
    let web = pod(&lab, 1, "web", "web").await;
    apply(&lab, &format!("{POLICY}{GATEWAY}")).await;
    let mut upload = Raw::open(&web, &api).await;
    upload.exchange(UPLOAD, "first").await.unwrap();
    let second = node.start_probed_proxy("second", &[]).await.unwrap();
    first.signal(Signal::SIGTERM).unwrap();
    let owns = || async { Ok(second.log_tail().contains("now opens").then_some(())) };
    until("the second proxy has the lock", owns).await.unwrap();
    assert_eq!(node.proxy_fault().await.unwrap(), None);
    second.stop(Signal::SIGKILL).await.unwrap();
    let fault = until("status misses a proxy", || node.proxy_fault()).await;
    assert!(fault.unwrap().contains("none accepts connections"));
    upload.exchange(LAST_CHUNK, LAST_CHUNK).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_workload_at_its_limits_is_refused_and_others_are_served() {
    let lab = lab(RoutingMode::Tunnel).await;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let _proxy = node
        .start_probed_proxy("proxy", &["--workload-connections-max=2"])
        .await
        .unwrap();
    let (api, _server) = add_api(cluster, 0).await.unwrap();
    let (web, other) = (
        pod(&lab, 1, "web", "web").await,
        pod(&lab, 0, "other", "other").await,
    );
    let serve = ["http", "--port", "8000"];
    let _other = other.start("http", &serve).await.unwrap();
    let policy = format!("{POLICY}        - {{method: POST, path: /echo}}\n");
    let both = format!("{policy}---\n{}", policy.replace(": api", ": other"));
    apply(&lab, &both).await;
    let other_is_served = async || {
        let order = url(&other, false, "/orders/1").unwrap();
        assert_eq!(web.curl(&[&order]).await.unwrap().0, 200);
    };

    let mut open = [Raw::open(&web, &api).await, Raw::open(&web, &api).await];
    for raw in &mut open {
        raw.exchange(GET, GOT).await.unwrap();
    }
    let order = url(&api, true, "/orders/1").unwrap();
    let (status, text) = web.curl(&[&order]).await.unwrap();
    assert_eq!((status, text.contains("too many connections")), (503, true));
    until_counted(node, "workload_connection_limit").await;
    other_is_served().await;
    drop(open);

    // HTTP/2 gets no more requests than HTTP/1.1.
    let has_room = || async { Ok((web.curl(&[&order]).await?.0 == 200).then_some(())) };
    until("the workload has room", has_room).await.unwrap();
    let io = TokioIo::new(Raw::open(&web, &api).await.0);
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), io).await.unwrap();
    tokio::spawn(connection);
    let mut echoes = Vec::new();
    for status in [200, 200, 503] {
        let endless = String::new().with_trailers(std::future::pending());
        let upload = Request::post("http://api/echo").body(endless).unwrap();
        let echo = sender.send_request(upload).await.unwrap();
        assert_eq!(echo.status(), status);
        echoes.push(echo);
    }
    until_counted(node, "request_limit").await;
    other_is_served().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_reports_a_gateway_only_when_its_running_proxy_has_it() {
    let mut lab = lab(RoutingMode::Tunnel).await;
    let proxy = lab.cluster(0).node(0).start_probed_proxy("proxy", &[]);
    let proxy = proxy.await.unwrap();
    proxy.signal(Signal::SIGSTOP).unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    node.start_agent().await.unwrap();
    let cluster = lab.cluster(0);
    let (_, gateway) = GATEWAY.split_once("---\n").unwrap();
    cluster.apply(gateway).await.unwrap();
    assert!(cluster.converged_within(2).await.is_err());
    proxy.signal(Signal::SIGCONT).unwrap();
    cluster.wait_converged().await.unwrap();
}

//! HTTP rules, enforced by the node's proxy.

mod audit;
mod clients;
mod handover;
mod hang;
mod paths;
mod ports;
mod spares;
mod troubleshoot;
mod unusual;
mod vms;

use std::net::SocketAddr;
use std::path::Path;

use clustermesh_integration::lab::host::{command_in, netns_path, run};
use clustermesh_integration::lab::node::UPSTREAM_DNS_PORT;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::proxy::curl;
use clustermesh_integration::lab::{Lab, LabConfig, RoutingMode};
use clustermesh_integration::scenario::gateway::{Certificate, HOST};
use clustermesh_integration::scenario::http::{POLICY, PORT, add_api, flows_of, reads_only, url};
use clustermesh_integration::scenario::{
    NAMESPACE, WAIT, WAIT_SECONDS, WAIT_SECONDS_MAX, outside, until, workload,
};
use clustermesh_netlink::{NetlinkError, inside, open_namespace};
use nix::sys::signal::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::verdict::Drops;

pub(super) const GET: &str = "GET /orders/1 HTTP/1.1\r\nHost: api\r\n\r\n";
pub(super) const DELETE: &str = "DELETE /orders/1 HTTP/1.1\r\nHost: api\r\n\r\n";
/// The end of the answer to [`GET`].
pub(super) const GOT: &str = "GET /orders/1 HTTP/1.1";

/// Goes on after [`POLICY`].
const MORE_RULES: &str = "        - {method: POST, path: /echo, headers: ['X-Key: 7']}
  - fromCIDR: [172.30.1.0/24]
    toPorts: [{ports: [{port: '8000'}], rules: {http: [{path: /public}]}}]
";

/// These go on after [`POLICY`], in this order.
const ECHO: &str = "        - {method: POST, path: /echo}\n";
const BY_NAME: &str = "    - {ports: [{port: '443'}], serverNames: ['*.example']}\n";
/// A server name that no rule has.
const OTHER_HOST: &str = "other.test";

fn in_audit_mode(policy: &str) -> String {
    let annotated = "namespace: shop, annotations: {clustermesh.io/policy-mode: audit}}";
    policy.replace("namespace: shop}", annotated)
}

/// Starts a TLS server on port 443. `openssl` finds the file `pem` at the path `seen`.
fn serve_tls(mut openssl: Command, pem: &Path, seen: &Path) -> Process {
    let certificate = Certificate::new("server").unwrap();
    std::fs::write(pem, certificate.chain + &certificate.key).unwrap();
    openssl.args(["s_server", "-www", "-accept", "443", "-cert"]);
    Process::start("tls", openssl.arg(seen), &pem.with_extension("log")).unwrap()
}

/// Whether that server answers under a name. False if the proxy refuses the name.
async fn by_name(client: Command, name: &str, address: &str) -> anyhow::Result<bool> {
    let (place, url) = (format!("{name}:443:{address}"), format!("https://{name}/"));
    match curl(client, &["--insecure", "--resolve", &place, &url]).await {
        Err(error) if format!("{error:#}").contains("access denied") => Ok(false),
        got => Ok(got?.0 == 200),
    }
}

/// Checks that many packets of full size pass in both directions.
async fn echoes(client: Command, url: &str) {
    let body = "0123456789".repeat(10_000);
    let (status, echo) = curl(client, &["--data-binary", &body, url]).await.unwrap();
    assert!(status == 200 && echo == body, "{url}: {status}");
}

async fn lab(routing_mode: RoutingMode) -> Lab {
    let config = LabConfig {
        routing_mode,
        ..LabConfig::one_cluster(2).unwrap()
    };
    let mut lab = Lab::build(config).await.unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.edit_config(|text| format!("{text}\n[hubble]\nenabled = true\n"));
    lab.start().await.unwrap();
    lab
}

async fn pod(lab: &Lab, node: usize, name: &str, app: &str) -> Pod {
    let cluster = lab.cluster(0);
    cluster.apply(&workload(name, app)).await.unwrap();
    cluster.node(node).add_pod(NAMESPACE, name).await.unwrap()
}

async fn apply(lab: &Lab, policy: &str) {
    lab.cluster(0).apply(policy).await.unwrap();
    lab.cluster(0).wait_converged().await.unwrap();
}

/// A connection on which the test writes the bytes itself.
pub(super) struct Raw(TcpStream);

impl Raw {
    pub(super) async fn open(client: &Pod, api: &Pod) -> Self {
        Self::open_port(client, api, PORT).await
    }

    pub(super) async fn open_port(client: &Pod, api: &Pod, port: u16) -> Self {
        let to = SocketAddr::new(api.address(false).unwrap().parse().unwrap(), port);
        let namespace = open_namespace(netns_path(client.netns()).as_ref()).unwrap();
        let stream = inside(namespace, move || async move {
            std::net::TcpStream::connect_timeout(&to, WAIT)
                .map_err(|error| NetlinkError::other("connect", error))
        });
        let stream = stream.await.unwrap();
        stream.set_nonblocking(true).unwrap();
        Self(TcpStream::from_std(stream).unwrap())
    }

    /// Sends, and reads until `awaited` has come. The error has what came before the connection ended.
    pub(super) async fn exchange(&mut self, sent: &str, awaited: &str) -> Result<(), String> {
        let mut got = Vec::new();
        let talk = async {
            // A refusal may come before all is written.
            let _ = self.0.write_all(sent.as_bytes()).await;
            while !String::from_utf8_lossy(&got).contains(awaited) {
                self.0
                    .read_buf(&mut got)
                    .await
                    .ok()
                    .filter(|count| *count > 0)?;
            }
            Some(())
        };
        let ended = tokio::time::timeout(WAIT, talk).await;
        let got = String::from_utf8_lossy(&got).into_owned();
        ended
            .unwrap_or_else(|_| panic!("no {awaited:?} in {got:?}"))
            .ok_or(got)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn http_rules_judge_each_request_of_every_protocol() {
    let lab = lab(RoutingMode::Tunnel).await;
    let cluster = lab.cluster(0);
    let _proxy = cluster.node(0).start_proxy().await.unwrap();
    let (api, _server) = add_api(cluster, 0).await.unwrap();
    let (near, far) = (
        pod(&lab, 0, "near", "web").await,
        pod(&lab, 1, "far", "web").await,
    );
    let stranger = pod(&lab, 1, "stranger", "other").await;
    apply(&lab, &format!("{POLICY}{MORE_RULES}")).await;
    for client in [&near, &far] {
        reads_only(client, &api).await.unwrap();
    }
    let [response, denied] = flows_of(cluster, &far, &api, WAIT_SECONDS_MAX)
        .await
        .unwrap();
    assert_eq!(response["flow"]["source"]["pod_name"], "api");
    assert!(
        denied["flow"]["source"]["labels"]
            .to_string()
            .contains("k8s:app=web")
    );
    let to = format!("{}:{PORT}", api.address(false).unwrap());
    Drops::of(&lab)
        .check_pod(&stranger, &to, false)
        .await
        .unwrap();

    let upload = lab.folder().join("upload");
    let body = "0123456789abcdef".repeat(1 << 17);
    std::fs::write(&upload, &body).unwrap();
    let upload = format!("@{}", upload.display());
    for (v6, version, name) in [
        (false, "--http1.1", "HTTP/1.1"),
        (true, "--http2-prior-knowledge", "HTTP/2.0"),
    ] {
        let ask = async |target: &str, more: &[&str]| {
            let url = url(&api, v6, target).unwrap();
            far.curl(&[&[version, &url], more].concat()).await.unwrap()
        };
        let seen = format!("{} GET /orders/7 {name}", far.address(v6).unwrap());
        assert_eq!(ask("//admin/../%6frders/7", &[]).await, (200, seen));
        assert_eq!(ask("/orders/../admin", &[]).await.0, 403);
        assert_eq!(ask("/orders/..%2Fadmin", &[]).await.0, 400);
        assert_eq!(ask("/echo", &["-d", "x", "-H", "X-Key: 8"]).await.0, 403);
        let post = [
            "--data-binary",
            &upload,
            "-H",
            "X-Key: 7",
            "-H",
            "TE: trailers",
            "--dump-header",
            "/dev/stdout",
        ];
        let (status, echo) = ask("/echo", &post).await;
        assert_eq!(
            (status, echo.contains("x-end: reached")),
            (200, true),
            "{name}"
        );
        assert_eq!(
            ask("/echo", &post[..4]).await,
            (200, body.clone()),
            "{name}"
        );
    }

    // An external client comes by a port of the node, as with kube-proxy.
    let node = cluster.node(0);
    let dnat = format!(
        "table ip ports {{ chain nat {{ type nat hook prerouting priority -100; tcp dport 30080 dnat to {to}; }}; }}"
    );
    run(node.command(Path::new("nft")).arg(dnat)).await.unwrap();
    for (path, answer) in [
        ("public", "172.30.1.1 GET /public HTTP/1.1"),
        ("orders/7", "Access denied\r\n"),
    ] {
        let mut curl = command_in(cluster.router_netns(), None, Path::new("curl"));
        curl.args(["--silent", "--noproxy", "*", "--max-time", WAIT_SECONDS]);
        curl.arg(format!(
            "http://{}:30080/{path}",
            node.underlay_addresses().0
        ));
        assert_eq!(
            String::from_utf8_lossy(&run(&mut curl).await.unwrap().stdout),
            answer
        );
    }

    let mut raw = Raw::open(&far, &api).await;
    raw.exchange(GET, GOT).await.unwrap();
    raw.exchange(DELETE, "Access denied").await.unwrap();
    let chunked = "POST /echo HTTP/1.1\r\nHost: api\r\nX-Key: 7\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n";
    raw.exchange(chunked, "first").await.unwrap();
    raw.exchange("0\r\n\r\n", "0\r\n\r\n").await.unwrap();
    let upgrade = |to: &str| {
        GET.replace(
            "api\r\n",
            &format!("api\r\nConnection: Upgrade\r\nUpgrade: {to}\r\n"),
        )
    };
    raw.exchange(&upgrade("h2c"), GOT).await.unwrap();
    raw.exchange(&upgrade("websocket"), "HTTP/1.1 101")
        .await
        .unwrap();
    raw.exchange("any bytes", "any bytes").await.unwrap();
    for (headers, status) in [
        (format!("X-Long: {}", "a".repeat(70_000)), "HTTP/1.1 431"),
        (
            "Content-Length: 1\r\nContent-Length: 2".to_owned(),
            "HTTP/1.1 400",
        ),
        ("Host: other".to_owned(), "HTTP/1.1 400"),
    ] {
        let bad = GET.replace("api\r\n", &format!("api\r\n{headers}\r\n"));
        Raw::open(&near, &api)
            .await
            .exchange(&bad, status)
            .await
            .unwrap();
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn http_rules_fail_closed_without_a_proxy_and_hold_without_the_agent() {
    let mut lab = lab(RoutingMode::Direct).await;
    let (api, _server) = add_api(lab.cluster(0), 0).await.unwrap();
    let web = pod(&lab, 1, "web", "web").await;
    lab.cluster(0).wait_converged().await.unwrap();
    let mut earlier = Raw::open(&web, &api).await;
    earlier.exchange(DELETE, "DELETE /orders/1").await.unwrap();

    apply(&lab, POLICY).await;
    let is_dropped = async |lab: &Lab| {
        let node = lab.cluster(0).node(0);
        let fault = until("the status names the proxy", || node.proxy_fault())
            .await
            .unwrap();
        assert!(fault.contains("proxy.enabled"), "{fault}");
        let (before, order) = (
            node.drops("no-proxy").await.unwrap(),
            url(&api, false, "/orders/1").unwrap(),
        );
        let dropped = until("a drop", || async {
            Ok((node.drops("no-proxy").await? > before).then_some(()))
        });
        let arguments = [&*order];
        tokio::select! {
            dropped = dropped => dropped.unwrap(),
            answer = web.curl(&arguments) => panic!("{answer:?}"),
        }
    };
    is_dropped(&lab).await;
    let status = lab.cluster(0).run_cli(&["status"]).await.unwrap();
    assert!(
        status.contains("  n1 (") && status.contains("L7 rules"),
        "{status}"
    );
    let proxy = lab.cluster(0).node(0).start_proxy().await.unwrap();
    reads_only(&web, &api).await.unwrap();
    // A connection from before the rule must not escape it.
    assert_eq!(earlier.exchange(DELETE, "HTTP").await, Err(String::new()));

    let mut open = Raw::open(&web, &api).await;
    open.exchange(GET, GOT).await.unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    reads_only(&web, &api).await.unwrap();
    node.start_agent().await.unwrap();
    open.exchange(GET, GOT).await.unwrap();
    apply(&lab, &POLICY.replace("GET", "DELETE")).await;
    open.exchange(DELETE, "DELETE /orders/1").await.unwrap();
    open.exchange(GET, "Access denied").await.unwrap();

    apply(&lab, POLICY).await;
    proxy.stop(Signal::SIGKILL).await.unwrap();
    is_dropped(&lab).await;
    let proxy = lab.cluster(0).node(0).start_proxy().await.unwrap();
    reads_only(&web, &api).await.unwrap();
    assert!(proxy.stop(Signal::SIGTERM).await.unwrap().success());

    // A plain rule lifts the HTTP rules, so no proxy is needed.
    apply(
        &lab,
        &format!("{POLICY}  - fromEndpoints: [{{matchLabels: {{app: web}}}}]\n"),
    )
    .await;
    let mut direct = Raw::open(&web, &api).await;
    direct.exchange(DELETE, "DELETE /orders/1").await.unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

/// Pods with `app=web` may read from pods and from the outside host, and speak TLS with one of its names.
const EGRESS: &str = "\
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: web, namespace: shop}
spec:
  endpointSelector: {matchLabels: {app: web}}
  ingress: [{}]
  egress:
  - toEndpoints: [{matchLabels: {app: api}}]
    toPorts: [{ports: [{port: '8000'}], rules: {http: [{method: GET}, {method: POST, path: /echo}]}}]
  - toFQDNs: [{matchName: shop.example}]
    toPorts:
    - {ports: [{port: '8000'}], rules: {http: [{path: /public}]}}
    - {ports: [{port: '443'}], serverNames: ['*.example']}
";

#[tokio::test(flavor = "multi_thread")]
async fn egress_rules_check_requests_and_server_names_before_the_servers_own_rules() {
    let lab = lab(RoutingMode::Tunnel).await;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let _proxies = (
        node.start_proxy().await.unwrap(),
        cluster.node(1).start_proxy().await.unwrap(),
    );
    let (api, _server) = add_api(cluster, 1).await.unwrap();
    let (far, near) = (
        pod(&lab, 0, "far", "web").await,
        pod(&lab, 1, "near", "web").await,
    );
    apply(&lab, EGRESS).await;
    let (upload, body) = (
        lab.folder().join("upload"),
        "0123456789abcdef".repeat(1 << 16),
    );
    std::fs::write(&upload, &body).unwrap();
    let (upload, echo) = (
        format!("@{}", upload.display()),
        url(&api, false, "/echo").unwrap(),
    );
    for client in [&far, &near] {
        reads_only(client, &api).await.unwrap();
        let echoed = client
            .curl(&["--data-binary", &upload, &echo])
            .await
            .unwrap();
        assert!(echoed == (200, body.clone()), "{}", echoed.0);
    }
    flows_of(cluster, &far, &api, WAIT_SECONDS_MAX)
        .await
        .unwrap();

    // On the server's node, one proxy now checks a request twice.
    apply(&lab, POLICY).await;
    for client in [&far, &near] {
        // The new rule resets the connections that the client's proxy has pooled.
        let reads = || async { reads_only(client, &api).await.map(Some) };
        until("the client reads again", reads).await.unwrap();
        let refused =
            || async { Ok((client.curl(&["-d", "x", &echo]).await?.0 == 403).then_some(())) };
        until("the server's rules refuse", refused).await.unwrap();
        assert_eq!(client.curl(&["-X", "PUT", &echo]).await.unwrap().0, 403);
    }

    let _host = outside::open(&lab, cluster).await.unwrap();
    let file = |name: &str| lab.folder().join(name);
    let on_router = |program: &Path| command_in(cluster.router_netns(), None, program);
    let mut http = on_router(&node.binaries().join("clustermesh-lab-traffic"));
    http.args(["http", "--port", &PORT.to_string()]);
    let _http = Process::start_ready("http", &mut http, &file("http.log"))
        .await
        .unwrap();
    let pem = file("outside.pem");
    let _tls = serve_tls(on_router(Path::new("openssl")), &pem, &pem);
    let pem = pem.to_str().unwrap();
    let mut names = node.traffic_command();
    names.args(["names", &format!("--listen=127.0.0.1:{UPSTREAM_DNS_PORT}")]);
    names.args([HOST, "other.test"].map(|name| format!("--name={name}={}", outside::ADDRESSES[0])));
    let _names = Process::start_ready("names", &mut names, &file("names.log"))
        .await
        .unwrap();

    // The first request follows the DNS answer at once.
    for (path, status) in [("public", 200), ("orders/7", 403)] {
        let url = format!("http://{HOST}:{PORT}/{path}");
        assert_eq!(far.curl(&[&url]).await.unwrap().0, status);
    }
    let allowed = format!("https://{HOST}/");
    until("the TLS server answers", || async {
        Ok((far.curl(&["--cacert", pem, &allowed]).await?.0 == 200).then_some(()))
    })
    .await
    .unwrap();
    let refusal = far
        .curl(&["--insecure", "https://other.test/"])
        .await
        .unwrap_err();
    assert!(
        format!("{refusal:#}").contains("access denied"),
        "{refusal:#}"
    );
    let clear = format!("http://{HOST}:443/public");
    assert_eq!(far.curl(&[&clear]).await.unwrap().0, 403);
}

//! Routes between Services, from HTTPRoutes by `clustermesh apply`.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;

use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, WAIT, WAIT_SECONDS, until, workload};
use nix::sys::signal::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Child;

use crate::verdict::Drops;

/// `shop` has no backends of its own. `v2` is global, and has its backend in the other cluster.
const SERVICES: &str = "
{apiVersion: v1, kind: Service, metadata: {namespace: shop, name: shop}, spec: {selector: {app: none}, ports: [{port: 80}]}}
---
{apiVersion: v1, kind: Service, metadata: {namespace: shop, name: v1}, spec: {selector: {app: v1}, ports: [{port: 80, targetPort: 8080}]}}
---
apiVersion: v1
kind: Service
metadata: {namespace: shop, name: v2, annotations: {service.cilium.io/global: 'true'}}
spec: {selector: {app: v2}, ports: [{port: 80, targetPort: 8080}]}
---
";

const PRODUCER: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {namespace: shop, name: split}
spec:
  parentRefs: [{group: '', kind: Service, name: shop}, {group: '', kind: Service, name: v1, port: 80}]
  rules:
  - matches: [{path: {value: /next}}]
    filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}}]
    backendRefs: [{name: v2, port: 80}]
  - matches: [{path: {type: Exact, value: /split}}]
    backendRefs: [{name: v1, port: 80}, {name: v2, port: 80}]
  - matches: [{path: {value: /orders}}]
    backendRefs: [{name: v1, port: 80}]
  - {matches: [{path: {value: /brief/v1}}], backendRefs: [{name: v1, port: 80}], timeouts: {request: 200ms}}
  - {matches: [{path: {value: /brief/v2}}], backendRefs: [{name: v2, port: 80}], timeouts: {request: 200ms}}
";

const CONSUMER: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {namespace: team, name: own}
spec:
  parentRefs: [{group: '', kind: Service, namespace: shop, name: v2}]
  rules: [{backendRefs: [{namespace: shop, name: v1, port: 80}]}]
";

/// As the controller writes it for a Service whose backends only kube-proxy knows.
const BEHIND_KUBE_PROXY: &str = "
apiVersion: clustermesh.io/v1
kind: ProxyRoute
metadata: {namespace: shop, name: foreign}
spec:
  parents: [{service: {name: foreign, port: 81, clusterIPs: [10.96.0.9]}}]
  rules: [{rewrite: {path: {prefix: /once}}, backends: [{service: {name: foreign}, port: 81, clusterIP: 10.96.0.9}]}]
";

/// No rule names a VIP or the proxy. Only GET passes both ends, and `v2` cannot be reached.
const POLICIES: &str = "
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {namespace: shop, name: orders}
specs:
- endpointSelector: {matchLabels: {app: web}}
  egress:
  - toEndpoints: [{matchLabels: {app: v1}}]
    toPorts: [{ports: [{port: '8080'}], rules: {http: [{method: GET}, {method: DELETE}]}}]
- endpointSelector: {matchLabels: {app: v1}}
  ingress:
  - fromEndpoints: [{matchLabels: {app: web}}]
    toPorts: [{ports: [{port: '8080'}], rules: {http: [{method: GET}, {method: PUT}]}}]
";

async fn apply(cluster: &Cluster, manifests: &str) {
    cluster.apply(manifests).await.unwrap();
    cluster.wait_converged().await.unwrap();
}

async fn pod(cluster: &Cluster, namespace: &str, name: &str) -> Pod {
    let manifest = workload(name, name).replace(NAMESPACE, namespace);
    cluster.apply(&manifest).await.unwrap();
    cluster.node(0).add_pod(namespace, name).await.unwrap()
}

async fn backend(cluster: &Cluster, name: &str) -> (Pod, Process) {
    let pod = pod(cluster, NAMESPACE, name).await;
    let arguments = ["http", "--port", "8080", "--name", name];
    let server = pod.start("http", &arguments).await.unwrap();
    (pod, server)
}

/// The status, the backend's name, and what that has seen.
async fn ask(client: &Pod, vip: SocketAddr, target: &str, more: &[&str]) -> String {
    let url = format!("http://{vip}{target}");
    let arguments = [&["--include", &url], more].concat();
    let (status, text) = client.curl(&arguments).await.unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    let server = head.lines().find_map(|line| line.strip_prefix("server: "));
    format!("{status} {} {body}", server.unwrap_or("-"))
}

/// One connection of a pod, through its socket load balancing.
struct Open(Child);

impl Open {
    fn to(client: &Pod, vip: SocketAddr) -> Self {
        let script = format!(
            "exec 3<>/dev/tcp/{}/{}; cat <&3 & cat >&3; kill $!",
            vip.ip(),
            vip.port()
        );
        let mut command = client.command(Path::new("bash"));
        command.args(["-c", &script]);
        Self(
            command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap(),
        )
    }

    async fn get(&mut self, target: &str, seen: &str) {
        let request = format!("GET {target} HTTP/1.1\r\nHost: v1\r\n\r\n");
        let (to, from) = (
            self.0.stdin.as_mut().unwrap(),
            self.0.stdout.as_mut().unwrap(),
        );
        to.write_all(request.as_bytes()).await.unwrap();
        let (mut got, awaited) = (Vec::new(), format!("GET {seen} HTTP/1.1"));
        while !String::from_utf8_lossy(&got).contains(&awaited) {
            let read = tokio::time::timeout(WAIT, from.read_buf(&mut got)).await;
            let got = String::from_utf8_lossy(&got);
            assert!(matches!(read, Ok(Ok(1..))), "no {awaited} in {got:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_between_services_follow_their_routes_under_the_clients_identity() {
    let config = LabConfig {
        selects_all_clusters: true,
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two().unwrap()
    };
    let mut lab = Lab::build(config).await.unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.edit_config(|text| {
        format!("kube_proxy_replacement = true\n{text}\n[hubble]\nenabled = true\n")
    });
    lab.start().await.unwrap();
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    for cluster in [a, b] {
        cluster.apply(SERVICES).await.unwrap();
    }
    let ((first, _v1), _v2) = (backend(a, "v1").await, backend(b, "v2").await);
    let web = pod(a, NAMESPACE, "web").await;
    let vip = async |name, v6| {
        let address = a.service_address(NAMESPACE, name, v6).await.unwrap();
        SocketAddr::new(address.parse().unwrap(), 80)
    };
    let (shop, shop_v6) = (vip("shop", false).await, vip("shop", true).await);
    let (v1, v2) = (vip("v1", false).await, vip("v2", false).await);
    let seen = |backend: &str, client: &Pod, target: &str| {
        let address = client.address(false).unwrap();
        format!("200 {backend} {address} GET {target} HTTP/1.1")
    };
    for vip in [v1, v2] {
        until("the Service has its backend", || async {
            Ok(web.curl(&[&format!("http://{vip}")]).await.ok())
        })
        .await
        .unwrap();
    }
    let mut older = Open::to(&web, v1);
    older.get("/next/1", "/next/1").await;

    // Without a proxy a route is not skipped, and other Services work.
    apply(a, PRODUCER).await;
    let node = a.node(0);
    until("the status names the proxy", || node.proxy_fault())
        .await
        .unwrap();
    let dropped = until("a drop", || async {
        Ok((node.drops("no-proxy").await? > 0).then_some(()))
    });
    tokio::select! {
        dropped = dropped => dropped.unwrap(),
        answer = ask(&web, v1, "/orders", &[]) => panic!("{answer}"),
    }
    assert_eq!(ask(&web, v2, "/", &[]).await, seen("v2", &web, "/"));

    let _proxy = node.start_proxy().await.unwrap();
    assert_eq!(
        ask(&web, shop, "/next/7", &[]).await,
        seen("v2", &web, "/7")
    );
    let h2c = ask(&web, shop_v6, "/orders", &["--http2-prior-knowledge"]).await;
    assert!(
        h2c.starts_with("200 v1") && h2c.ends_with("HTTP/2.0"),
        "{h2c}"
    );
    assert!(ask(&web, v1, "/other", &[]).await.starts_with("404 -"));
    // All these requests share one connection.
    let url = format!("http://{shop}/split?[1-64]");
    let (_, split) = web
        .curl(&["--include", "--no-globoff", &url])
        .await
        .unwrap();
    assert!(
        split.contains("server: v1") && split.contains("server: v2"),
        "{split}"
    );
    assert_eq!(
        ask(&first, shop, "/orders", &[]).await,
        seen("v1", &first, "/orders")
    );
    older.get("/next/2", "/next/2").await;
    let mut host = node.command(Path::new("curl"));
    host.args(["--silent", "--noproxy", "*", "--max-time", WAIT_SECONDS]);
    let unrouted = run(host.arg(format!("http://{v1}/next/3")))
        .await
        .unwrap()
        .stdout;
    assert!(unrouted.ends_with(b"GET /next/3 HTTP/1.1"), "{unrouted:?}");
    until("the request is a flow", || async {
        let flows = a
            .run_cli(&["flows", "--protocol", "http", "--last", "1000"])
            .await?;
        let is_meant = |line: &str| {
            [
                "shop/web",
                "shop/v2",
                "/next/7",
                "route shop/mesh-httproute.split, rule 0",
            ]
            .iter()
            .all(|part| line.contains(part))
        };
        Ok(flows.lines().any(is_meant).then_some(()))
    })
    .await
    .unwrap();

    // The proxy's own connection to a VIP is not redirected again.
    let rules = format!(
        "table ip kube {{ chain services {{ type nat hook prerouting priority -100; ip daddr 10.96.0.9 tcp dport 81 dnat to {}:8080; }}; \
         chain back {{ type nat hook postrouting priority 100; ct status dnat masquerade; }}; }}",
        first.address(false).unwrap()
    );
    run(node.command(Path::new("nft")).arg(rules))
        .await
        .unwrap();
    apply(a, BEHIND_KUBE_PROXY).await;
    let answer = ask(&web, "10.96.0.9:81".parse().unwrap(), "/a", &[]).await;
    assert!(answer.ends_with(" GET /once/a HTTP/1.1"), "{answer}");

    // A consumer route counts from a pod's first request on, and other namespaces do not meet the proxy.
    apply(a, CONSUMER).await;
    let team = pod(a, "team", "client").await;
    assert_eq!(ask(&team, v2, "/", &[]).await, seen("v1", &team, "/"));
    assert_eq!(ask(&team, shop, "/next", &[]).await, seen("v2", &team, "/"));
    assert_eq!(
        ask(&web, v2, "/a/..;/b", &[]).await,
        seen("v2", &web, "/a/..;/b")
    );

    let mut routed = Open::to(&team, v1);
    routed.get("/next/4", "/4").await;
    let node = lab.cluster_mut(0).node_mut(0);
    node.stop_agent(Signal::SIGKILL).await.unwrap();
    assert_eq!(ask(&team, v2, "/", &[]).await, seen("v1", &team, "/"));
    node.start_agent().await.unwrap();
    let a = lab.cluster(0);
    a.wait_converged().await.unwrap();
    routed.get("/next/5", "/5").await;

    // An open connection outlives its route.
    let delete = ["delete", "proxyroute", "shop/mesh-httproute.split"];
    a.run_cli(&delete).await.unwrap();
    a.wait_converged().await.unwrap();
    routed.get("/next/6", "/next/6").await;
    assert_eq!(
        ask(&web, v1, "/a/..;/b", &[]).await,
        seen("v1", &web, "/a/..;/b")
    );

    apply(a, &format!("{PRODUCER}---{POLICIES}")).await;
    // A first HTTP rule resets the connections that the proxy has pooled.
    until("an allowed request passes", || async {
        let answer = ask(&web, shop, "/orders", &[]).await;
        Ok((answer == seen("v1", &web, "/orders")).then_some(()))
    })
    .await
    .unwrap();
    for method in ["PUT", "DELETE"] {
        let answer = ask(&web, shop, "/orders", &["--request", method]).await;
        assert_eq!(answer, "403 - Access denied\r\n", "{method}");
    }
    let drops = Drops::of(&lab);
    for (client, target) in [(&web, "/brief/v2"), (&team, "/brief/v1")] {
        let before = drops.denied().unwrap();
        let answer = ask(client, shop, target, &[]).await;
        assert!(answer.starts_with("504 -"), "{target}: {answer}");
        drops.until_denied(before + 1).await.unwrap();
    }
    for Open(mut shell) in [older, routed] {
        // This closes its input.
        shell.wait().await.unwrap();
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

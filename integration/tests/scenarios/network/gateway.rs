//! Gateways by `clustermesh apply`, with clients outside the mesh.

use std::net::SocketAddr;

use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{netns_path, run_unchecked};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::gateway::{Certificate, Client, HOST};
use clustermesh_integration::scenario::{NAMESPACE, WAIT, until, workload};
use clustermesh_netlink::{NetlinkError, inside, open_namespace};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// The guide's policy. Without its rule, nobody would reach the backends.
const POLICY: &str = "
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {namespace: shop, name: from-gateways}
spec:
  endpointSelector: {matchLabels: {app: web}}
  ingress: [{fromEntities: [ingress], toPorts: [{ports: [{port: '8080', endPort: 8081, protocol: TCP}]}]}]
";

fn manifest(kind: &str, name: &str, spec: Value) -> String {
    let annotations =
        json!({"service.cilium.io/global": "true", "service.cilium.io/affinity": "local"});
    let mut metadata = json!({"namespace": NAMESPACE, "name": name});
    if name == "web" {
        metadata["annotations"] = annotations;
    }
    let object = json!({"apiVersion": "clustermesh.io/v1", "kind": kind, "metadata": metadata, "spec": spec});
    format!("{object}\n---\n")
}

fn certificate(of: &Certificate) -> String {
    manifest(
        "ProxyCertificate",
        "tls",
        json!({"chain": of.chain, "privateKey": of.key}),
    )
}

async fn connect(netns: &str, to: SocketAddr) -> TcpStream {
    let namespace = open_namespace(netns_path(netns).as_ref()).unwrap();
    let stream = inside(namespace, move || async move {
        std::net::TcpStream::connect_timeout(&to, WAIT)
            .map_err(|error| NetlinkError::other("connect", error))
    });
    let stream = stream.await.unwrap();
    stream.set_nonblocking(true).unwrap();
    TcpStream::from_std(stream).unwrap()
}

/// Sends a text, and reads until `awaited` has come.
async fn exchange(stream: &mut TcpStream, sent: &str, awaited: &str) -> String {
    stream.write_all(sent.as_bytes()).await.unwrap();
    let mut got = Vec::new();
    loop {
        let read = tokio::time::timeout(WAIT, stream.read_buf(&mut got)).await;
        let text = String::from_utf8_lossy(&got);
        assert!(matches!(read, Ok(Ok(1..))), "{text}");
        if text.contains(awaited) {
            return text.into_owned();
        }
    }
}

/// Upgrades a connection, and checks that bytes come back through it.
async fn echoes_after_upgrade(netns: &str, to: SocketAddr) {
    let mut stream = connect(netns, to).await;
    let upgrade =
        "GET / HTTP/1.1\r\nHost: other\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    exchange(&mut stream, upgrade, "HTTP/1.1 101").await;
    exchange(&mut stream, "any bytes", "any bytes").await;
}

async fn an_open_connection_follows_an_evacuation(a: &Cluster, to: SocketAddr) {
    let mut stream = connect(a.router_netns(), to).await;
    for (command, expected) in [
        (&["status"][..], "a"),
        (&["evacuate", "a"], "b"),
        (&["evacuate", "a", "--undo"], "a"),
    ] {
        a.run_cli(command).await.unwrap();
        a.wait_converged().await.unwrap();
        for _ in 0..10 {
            let head = exchange(
                &mut stream,
                "HEAD / HTTP/1.1\r\nHost: other\r\n\r\n",
                "\r\n\r\n",
            )
            .await;
            assert!(
                head.contains(&format!("server: {expected}\r\n")),
                "after {command:?}: {head}"
            );
        }
    }
}

/// The hashes take the way of private keys, from the store through the agent to the proxy.
async fn a_route_asks_for_a_password(a: &Cluster, client: &Client, https: SocketAddr) {
    let web = json!({"service": {"name": "web"}, "port": 80});
    let access = json!({"basic": {"passwords": {"name": "staff"}}, "external": {"backend": web, "target": "/auth"}, "bodyBytesMax": 4});
    let rule = json!({"hostnames": [HOST], "matches": [{"path": {"prefix": "/staff"}}], "access": access, "backends": [web]});
    let route = json!({"parents": [{"gateway": {"name": "edge"}}], "rules": [rule]});
    let users = json!({"users": {"ann": "$apr1$abcdefgh$h9FWgUz3n9YxylKLlR5SQ/"}});
    let manifests =
        manifest("ProxyRoute", "staff", route) + &manifest("ProxyPasswordFile", "staff", users);
    a.apply(&manifests).await.unwrap();
    a.wait_converged().await.unwrap();
    let url = format!("https://{HOST}/staff");
    let status = async |user: &str, body: &str| {
        let arguments = [
            "--user",
            user,
            "--data",
            body,
            "--output",
            "/dev/null",
            "--write-out",
            "%{http_code}",
            &url,
        ];
        client.curl(https, &arguments).await.unwrap()
    };
    assert_eq!(status("ann:secret", "1234").await, "200");
    assert_eq!(status("ann:wrong", "1234").await, "401");
    assert_eq!(status("ann:secret", "12345").await, "413");
    a.run_cli(&["delete", "proxypasswordfile", "shop/staff"])
        .await
        .unwrap();
    a.wait_converged().await.unwrap();
    assert_eq!(status("ann:secret", "1234").await, "503");
}

/// Cilium's form of a policy for gateways. The client is the cluster's router, which is outside the mesh.
async fn policies_select_the_gateway(a: &Cluster, to: SocketAddr) {
    const HEAD: &str = "HEAD / HTTP/1.1\r\nHost: other\r\n\r\n";
    let mut open = connect(a.router_netns(), to).await;
    let client = open.local_addr().unwrap().ip();
    let own = format!("{client}/32");
    let apply = async |range: Value, app: &str| {
        let spec = json!({"endpointSelector": {"matchExpressions": [{"key": "reserved:ingress", "operator": "Exists"}]},
            "ingress": [{"fromCIDRSet": [range]}], "egress": [{"toEndpoints": [{"matchLabels": {"app": app}}]}]});
        let policy = json!({"apiVersion": "cilium.io/v2", "kind": "CiliumClusterwideNetworkPolicy",
            "metadata": {"name": "gateways"}, "spec": spec});
        a.apply(&policy.to_string()).await.unwrap();
        a.wait_converged().await.unwrap();
    };
    for (range, app, status) in [
        (json!({"cidr": own}), "other", " 403 "),
        (json!({"cidr": own}), "web", " 200 "),
        (
            json!({"cidr": "0.0.0.0/0", "except": [own]}),
            "web",
            " 403 ",
        ),
    ] {
        apply(range, app).await;
        let head = exchange(&mut open, HEAD, "\r\n\r\n").await;
        assert!(head.contains(status), "{app}, expected{status}: {head}");
    }
    let mut new = connect(a.router_netns(), to).await;
    let read = tokio::time::timeout(WAIT, new.read(&mut [0])).await;
    assert!(matches!(read, Ok(Ok(0))), "{read:?}");
    let ports = [&open, &new].map(|of| of.local_addr().unwrap().port());
    until("the denials are flows and a metric", || async {
        let arguments = ["flows", "--dropped", "--last", "100", "-o", "json"];
        let flows = a.run_cli(&arguments).await?;
        let has_flow = |port: &u16| flows.contains(&format!(r#""source_port":{port}"#));
        let is_counted = a.node(0).metrics().await?.contains("policy_denied");
        Ok((ports.iter().all(has_flow) && is_counted).then_some(()))
    })
    .await
    .unwrap();
    a.run_cli(&["delete", "ccnp", "gateways"]).await.unwrap();
    a.wait_converged().await.unwrap();
    exchange(&mut open, HEAD, "HTTP/1.1 200").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_renews_its_certificate_and_fails_over_without_a_failed_request() {
    let mut lab = Lab::build(LabConfig {
        selects_all_clusters: true,
        ..LabConfig::two_by_two().unwrap()
    })
    .await
    .unwrap();
    for index in 0..2 {
        let node = lab.cluster_mut(0).node_mut(index);
        node.edit_config(|text| format!("{text}\n[hubble]\nenabled = true\n"));
    }
    lab.start().await.unwrap();
    let web = json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]});
    let (mut pods, mut servers) = (Vec::new(), Vec::new());
    for cluster in lab.clusters() {
        let manifests = [
            workload("web", "web"),
            manifest("Service", "web", web.clone()),
            POLICY.to_owned(),
        ];
        cluster.apply(&manifests.concat()).await.unwrap();
        let pod = cluster.node(1).add_pod(NAMESPACE, "web").await.unwrap();
        let arguments = ["http", "--port", "8080", "--name", cluster.name()];
        servers.push(pod.start("http", &arguments).await.unwrap());
        pods.push(pod);
    }
    let (a, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let (old, new) = (
        Certificate::new("old").unwrap(),
        Certificate::new("new").unwrap(),
    );
    let backend = pods[0].address(false).unwrap();
    let endpoints =
        [8080, 8081].map(|port| json!({"addresses": [backend], "ports": [{"port": port}]}));
    let to = |service: &str| json!([{"service": {"name": service}, "port": 80}]);
    let rules = json!([
        {"hostnames": [HOST], "httpsOnly": true, "backends": to("web")},
        {"hostnames": [HOST], "matches": [{"path": {"prefix": "/half"}}], "rewrite": {"path": {"prefix": "/"}}, "backends": to("half")},
        {"hostnames": ["other"], "backends": to("web")},
    ]);
    let route = json!({"parents": [{"gateway": {"name": "edge"}}], "rules": rules});
    let half = manifest(
        "Service",
        "half",
        json!({"ports": [{"port": 80}], "endpoints": endpoints}),
    );
    a.apply(
        &[
            certificate(&old),
            half,
            manifest("ProxyRoute", "site", route),
            manifest("ProxyRoute", "bytes", json!({"parents": [{"gateway": {"name": "edge"}, "listeners": ["tls"]}], "rules": [{"backends": to("web")}]})),
        ]
        .concat(),
    )
    .await
    .unwrap();
    a.wait_converged().await.unwrap();

    // The key is older than the gateway, so the node must list again. And another program has one of the ports.
    let _proxy = node.start_proxy().await.unwrap();
    let mut other = node.traffic_command();
    other.args(["serve", "--name", "other", "--tcp", "80"]);
    let other = Process::start_ready("other", &mut other, &node.folder().join("other.log"))
        .await
        .unwrap();
    let listeners = json!([{"name": "http", "protocol": "HTTP", "port": 80},
        {"name": "https", "protocol": "HTTPS", "port": 443, "certificates": [{"name": "tls"}]},
        {"name": "tls", "protocol": "TLS", "port": 8443, "certificates": [{"name": "tls"}]}]);
    a.apply(&manifest(
        "ProxyGateway",
        "edge",
        json!({"nodes": [node.name()], "listeners": listeners}),
    ))
    .await
    .unwrap();
    a.wait_converged().await.unwrap();
    let (v4, v6) = node.underlay_addresses();
    let at = |address: &str, port| SocketAddr::new(address.parse().unwrap(), port);
    let (clear, https) = (at(&v4, 80), at(&v4, 443));
    let client = Client::new(a, lab.folder(), &[&old, &new]).unwrap();
    client
        .batch(https)
        .await
        .expect("a converged node listens and has the key");
    client.until_only(at(&v6, 443), "a").await.unwrap();
    client.until_only(at(&v4, 8443), "a").await.unwrap();
    let until_warned = async |expected: bool| {
        until("the warning about port 80 changes", || async {
            let status = node.agent_status().await?.to_string();
            let of_cluster = run_unchecked(&mut a.cli(&["status"])?).await?.stdout;
            let texts = [status, String::from_utf8(of_cluster)?];
            let warned = texts.map(|text| text.contains("cannot listen on port 80"));
            Ok((warned == [expected; 2]).then_some(()))
        })
        .await
    };
    until_warned(true).await.unwrap();
    other.stop(Signal::SIGTERM).await.unwrap();
    until_warned(false).await.unwrap();

    let url = format!("http://{HOST}/a?b");
    let redirect = client
        .curl(
            clear,
            &["--write-out", "%{http_code} %{redirect_url}", &url],
        )
        .await;
    assert_eq!(redirect.unwrap(), format!("308 https://{HOST}/a?b"));
    echoes_after_upgrade(a.router_netns(), clear).await;
    // One of the two backends refuses connections. The other must get each body whole.
    let url = format!("https://{HOST}/half/echo?[1-20]");
    for version in ["--http1.1", "--http2"] {
        let echoes = client.curl(https, &[version, "--data", "body", &url]).await;
        assert_eq!(echoes.unwrap(), "body".repeat(20), "{version}");
    }
    until("the metric counts the retries", || async {
        Ok(node
            .metrics()
            .await?
            .contains(r#"reason="retried""#)
            .then_some(()))
    })
    .await
    .unwrap();

    a_route_asks_for_a_password(a, &client, https).await;
    policies_select_the_gateway(a, clear).await;

    let of_new = Client::new(a, lab.folder(), &[&new]).unwrap();
    assert!(of_new.batch(https).await.is_err());
    let renewal = async {
        a.apply(&certificate(&new)).await?;
        a.wait_converged().await?;
        of_new.batch(https).await.map(drop)
    };
    client
        .without_failure(&[https], &["a"], renewal)
        .await
        .unwrap();
    let restart = async {
        lab.cluster(1).wait_converged().await?;
        let node = lab.cluster_mut(0).node_mut(0);
        node.stop_agent(Signal::SIGKILL).await?;
        node.start_agent().await?;
        let a = lab.cluster_mut(0);
        a.wait_converged().await?;
        // The cache lacks the key, which the proxy must keep.
        crate::cache::restart_alone(a).await?;
        client.batch(https).await?;
        a.restart_server().await?;
        a.wait_converged().await
    };
    client
        .without_failure(&[https], &["a"], restart)
        .await
        .unwrap();
    an_open_connection_follows_an_evacuation(lab.cluster(0), clear).await;
    let failover = async {
        servers.remove(0).stop(Signal::SIGKILL).await?;
        pods.remove(0).delete().await?;
        client.until_only(https, "b").await
    };
    client
        .without_failure(&[https], &["a", "b"], failover)
        .await
        .unwrap();

    let a = lab.cluster(0);
    a.run_cli(&["delete", "proxygateway", "shop/edge"])
        .await
        .unwrap();
    a.wait_converged().await.unwrap();
    assert!(client.batch(https).await.is_err());
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

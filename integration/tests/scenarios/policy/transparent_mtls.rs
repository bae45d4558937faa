//! Transparent mTLS between the nodes' proxies.

mod domains;
mod failover;

use std::net::SocketAddr;
use std::path::Path;

use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::proxy::curl;
use clustermesh_integration::lab::{Lab, LabConfig, RoutingMode};
use clustermesh_integration::scenario::http::{POLICY, PORT, reads_only, url};
use clustermesh_integration::scenario::mtls::{
    Wiretap, add_pod, issue_svids, lab_with_flows, until_flow, workload,
};
use clustermesh_integration::scenario::spiffe::id;
use clustermesh_integration::scenario::{NAMESPACE, until};
use nix::sys::signal::Signal;

use super::http::{GET, GOT, Raw};

const SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {namespace: shop, name: api}, \
     spec: {selector: {app: api}, ports: [{port: 80, targetPort: 8000}]}}";

/// Pods with `app=web` may use three ports.
const EGRESS: &str = "
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: web, namespace: shop}
spec:
  endpointSelector: {matchLabels: {app: web}}
  egress:
  - toPorts:
    - {ports: [{port: '8000'}], rules: {http: [{method: GET}, {method: DELETE}]}}
    - {ports: [{port: '8002'}, {port: '15008'}]}
";

/// Only the account `web` may connect, with mTLS.
const BY_ID: &str = "
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: api, namespace: shop}
spec:
  endpointSelector: {matchLabels: {app: api}}
  ingress:
  - fromEndpoints:
    - matchExpressions: [{key: clustermesh.io/spiffe-id, operator: In, values: ['spiffe://a/ns/shop/sa/web']}]
    toPorts: [{ports: [{port: '8000'}]}]
";

async fn apply(cluster: &Cluster, manifests: &str) {
    cluster.apply(manifests).await.unwrap();
    cluster.wait_converged().await.unwrap();
}

/// The counters that tell why a connection has failed.
async fn diagnosis(lab: &Lab) -> String {
    let mut text = String::new();
    for cluster in lab.clusters() {
        for node in &cluster.nodes()[..lab.config().agents_per_cluster] {
            // A scenario may have stopped the agent.
            let Ok((status, page)) = tokio::try_join!(node.agent_status(), node.metrics()) else {
                continue;
            };
            let lines = page
                .lines()
                .filter(|line| line.starts_with("clustermesh_node_mtls"));
            let lines: Vec<&str> = lines.collect();
            let (drops, faults) = (&status["drops"], &status["conditions"]);
            text += &format!("\n{}: {drops} {faults} {lines:?}", node.name());
        }
    }
    text
}

/// Checks that the server gets a request from the client's own address.
async fn reaches(lab: &Lab, client: &Pod, url: &str) {
    let (got, own) = (
        client.curl(&[url]).await,
        client.address(url.contains('[')).unwrap(),
    );
    if !matches!(&got, Ok((200, text)) if text.starts_with(&format!("{own} GET "))) {
        panic!(
            "{} to {url}: {got:?}{}",
            client.name(),
            diagnosis(lab).await
        );
    }
}

/// Checks that a node counts a drop, and that the client gets no answer.
async fn is_dropped(node: &Node, reason: &str, client: &Pod, url: &str) {
    let before = node.drops(reason).await.unwrap();
    let what = format!("a drop for {reason} of {url}");
    let dropped = until(&what, || async {
        Ok((node.drops(reason).await? > before).then_some(()))
    });
    let unanswered = async {
        // The client's proxy may reset the connection before the counter is read.
        let answer = client.curl(&[url]).await;
        assert!(answer.is_err(), "{url}: {answer:?}");
        std::future::pending::<()>().await;
    };
    tokio::select! {
        dropped = dropped => dropped.unwrap(),
        () = unanswered => {}
    }
}

async fn until_status(cluster: &Cluster, words: &str, is_there: bool) {
    until(&format!("{words:?} in the status: {is_there}"), || async {
        let status = cluster.run_cli(&["status"]).await?;
        anyhow::ensure!(status.contains(words) == is_there, "{status}");
        Ok(Some(()))
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn strict_pods_talk_through_tunnels_and_under_their_policies() {
    let mut lab = lab_with_flows(LabConfig::one_cluster(2).unwrap())
        .await
        .unwrap();
    lab.start().await.unwrap();
    let cluster = lab.cluster(0);
    let api = add_pod(cluster, 0, "api", "api", "strict").await.unwrap();
    let near = add_pod(cluster, 0, "near", "web", "strict").await.unwrap();
    let far = add_pod(cluster, 1, "far", "web", "strict").await.unwrap();
    let plain = add_pod(cluster, 1, "plain", "plain", "").await.unwrap();
    let open = add_pod(cluster, 0, "open", "open", "permissive")
        .await
        .unwrap();
    let http = ["http", "--port", "8000"];
    let _servers = tokio::try_join!(api.start("http", &http), open.start("http", &http)).unwrap();
    apply(cluster, SERVICE).await;
    let secret = url(&api, false, "/secret-word").unwrap();

    // It fails closed, and says why.
    is_dropped(cluster.node(1), "no-proxy", &far, &secret).await;
    until_status(cluster, "proxy.enabled", true).await;
    let proxies = tokio::try_join!(cluster.node(0).start_proxy(), cluster.node(1).start_proxy());
    let _proxies = proxies.unwrap();
    until_status(cluster, "issues no SVIDs", true).await;
    issue_svids(lab.cluster_mut(0), "").await.unwrap();
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    cluster.wait_converged().await.unwrap();
    until_status(cluster, "SVID", false).await;

    let wiretap = Wiretap::open(&lab, cluster, node).await.unwrap();
    for v6 in [false, true] {
        let vip = cluster.service_address(NAMESPACE, "api", v6).await.unwrap();
        let vip = SocketAddr::new(vip.parse().unwrap(), 80);
        for client in [&far, &near] {
            reaches(&lab, client, &url(&api, v6, "/secret-word").unwrap()).await;
            reaches(&lab, client, &format!("http://{vip}/secret-word")).await;
        }
    }
    let (body, echo) = (
        "secret-word ".repeat(10_000),
        url(&api, false, "/echo").unwrap(),
    );
    assert!(far.curl(&["--data-binary", &body, &echo]).await.unwrap() == (200, body));
    reaches(&lab, &far, &url(&open, false, "/secret-word").unwrap()).await;
    reaches(&lab, &plain, &url(&open, false, "/last-word").unwrap()).await;
    wiretap.never_saw("secret-word", "last-word").await.unwrap();
    let verified = format!("forwarded (mTLS {} -> {})", id("a", "web"), id("a", "api"));
    for words in [
        ["shop/far:", "shop/api:8000", &verified],
        ["shop/plain:", "shop/open:8000 audited", "mtls-required"],
    ] {
        until_flow(cluster, &words).await.unwrap();
    }

    is_dropped(node, "mtls-required", &plain, &secret).await;
    let probe = curl(node.command(Path::new("curl")), &[&secret]).await;
    assert_eq!(probe.unwrap().0, 200, "as the kubelet's");

    // The rules of both ends see the inner port.
    apply(cluster, &format!("{POLICY}---{EGRESS}")).await;
    for client in [&far, &near] {
        if let Err(error) = reads_only(client, &api).await {
            panic!("{error:#}{}", diagnosis(&lab).await);
        }
        assert_eq!(client.curl(&["-X", "PUT", &secret]).await.unwrap().0, 403);
    }
    let at = |port: u16| secret.replace(&format!(":{PORT}/"), &format!(":{port}/"));
    is_dropped(cluster.node(1), "policy-denied", &far, &at(8001)).await;
    is_dropped(cluster.node(1), "mtls-port", &far, &at(15_008)).await;
    is_dropped(node, "policy-denied", &far, &at(8002)).await;
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_turns_mtls_on_and_connections_outlast_labels_agents_and_proxies() {
    let config = LabConfig {
        routing_mode: RoutingMode::Direct,
        ..LabConfig::one_cluster(2).unwrap()
    };
    let mut lab = lab_with_flows(config).await.unwrap();
    lab.start().await.unwrap();
    issue_svids(lab.cluster_mut(0), "").await.unwrap();
    let cluster = lab.cluster(0);
    let proxies = tokio::try_join!(cluster.node(0).start_proxy(), cluster.node(1).start_proxy());
    let proxies = <[_; 2]>::from(proxies.unwrap());
    let api = add_pod(cluster, 0, "api", "api", "").await.unwrap();
    let web = add_pod(cluster, 1, "web", "web", "").await.unwrap();
    let cart = add_pod(cluster, 1, "cart", "cart", "").await.unwrap();
    let _server = api
        .start("http", &["http", "--port", "8000"])
        .await
        .unwrap();
    cluster.wait_converged().await.unwrap();
    let order = url(&api, false, "/orders/1").unwrap();
    let mut earlier = Raw::open(&web, &api).await;
    earlier.exchange(GET, GOT).await.unwrap();

    apply(cluster, BY_ID).await;
    assert_eq!(earlier.exchange(GET, GOT).await, Err(String::new()));
    for v6 in [false, true] {
        reaches(&lab, &web, &url(&api, v6, "/").unwrap()).await;
    }
    until_flow(cluster, &["forwarded (mTLS", &id("a", "web")])
        .await
        .unwrap();
    is_dropped(cluster.node(0), "policy-denied", &cart, &order).await;

    let mut open = Raw::open(&web, &api).await;
    open.exchange(GET, GOT).await.unwrap();
    for mode in ["permissive", "strict"] {
        let both =
            [(0, "api"), (1, "web")].map(|(at, app)| workload(cluster.node(at), app, app, mode));
        apply(cluster, &both.concat()).await;
        open.exchange(GET, GOT).await.unwrap();
    }
    for index in 0..2 {
        let node = lab.cluster_mut(0).node_mut(index);
        node.stop_agent(Signal::SIGKILL).await.unwrap();
        reaches(&lab, &web, &order).await;
        lab.cluster_mut(0)
            .node_mut(index)
            .start_agent()
            .await
            .unwrap();
        lab.cluster(0).wait_converged().await.unwrap();
        open.exchange(GET, GOT).await.unwrap();
    }

    // A policy that no longer allows the client ends its open connection, too.
    let cluster = lab.cluster(0);
    apply(cluster, &BY_ID.replace("sa/web", "sa/cart")).await;
    let before = cluster.node(0).drops("policy-denied").await.unwrap();
    let dropped = until("the open connection is dropped", || async {
        Ok((cluster.node(0).drops("policy-denied").await? > before).then_some(()))
    });
    tokio::select! {
        dropped = dropped => dropped.unwrap(),
        answer = open.exchange(GET, GOT) => panic!("{answer:?}"),
    }
    reaches(&lab, &cart, &order).await;

    // Pooled tunnels end with their proxy, and no new connection notices.
    let mut successors = Vec::new();
    for (index, proxy) in proxies.into_iter().enumerate() {
        proxy.stop(Signal::SIGKILL).await.unwrap();
        successors.push(cluster.node(index).start_proxy().await.unwrap());
        reaches(&lab, &cart, &order).await;
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

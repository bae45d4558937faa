//! Failover through the proxy, and gateways with identities of their own.

use clustermesh_integration::lab::host::run_unchecked;
use serde_json::{Value, json};

use super::*;

const IDENTITY: &str = "clustermesh.io/gateway-identity";
/// The exit code of curl for a refused connection. A reset has another one.
const REFUSED: i32 = 7;

fn object(kind: &str, name: &str, labels: Value, spec: Value) -> String {
    let metadata = json!({"namespace": NAMESPACE, "name": name, "labels": labels});
    let object = json!({"apiVersion": "clustermesh.io/v1", "kind": kind, "metadata": metadata, "spec": spec});
    format!("{object}\n---\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_and_gateways_of_strict_pods_pass_a_dead_backend_that_nobody_reports() {
    let mut lab = lab_with_flows(LabConfig::one_cluster(2).unwrap())
        .await
        .unwrap();
    lab.start().await.unwrap();
    issue_svids(lab.cluster_mut(0), "").await.unwrap();
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let _proxies = tokio::try_join!(node.start_proxy(), cluster.node(1).start_proxy()).unwrap();
    let web = add_pod(cluster, 0, "web", "web", "strict").await.unwrap();
    let live = add_pod(cluster, 0, "live", "api", "strict").await.unwrap();
    let dead = add_pod(cluster, 1, "dead", "api", "strict").await.unwrap();
    let http = ["http", "--port", "8000"];
    let (_server, dying) =
        tokio::try_join!(live.start("http", &http), dead.start("http", &http)).unwrap();
    // The client `web` passes four proxies: the rules and the tunnel's end, on both sides.
    let with_rules = BY_ID.replace("'8000'}]", "'8000'}], rules: {http: [{method: GET}]}");
    let mut manifests = format!("{SERVICE}\n---{EGRESS}---{with_rules}---\n");
    for (name, account, port) in [("edge", "web", 8080), ("other", "other", 8081)] {
        let listeners = json!([{"name": "http", "protocol": "HTTP", "port": port}]);
        let gateway = json!({"nodes": [node.name()], "listeners": listeners});
        let rules = json!([{"backends": [{"service": {"name": "api"}, "port": 80}]}]);
        let route = json!({"parents": [{"gateway": {"name": name}}], "rules": rules});
        let labels = json!({IDENTITY: name, "clustermesh.io/mtls": "strict"});
        let pod = json!({"node": node.name(), "serviceAccount": account});
        manifests += &object("ProxyGateway", name, json!({IDENTITY: name}), gateway);
        manifests += &object("ProxyRoute", name, json!({}), route);
        manifests += &object("Workload", name, labels, pod);
    }
    apply(cluster, &manifests).await;
    let ask = async |node: &Node, port: u16| {
        curl(
            node.command(Path::new("curl")),
            &[&format!("http://127.0.0.1:{port}/")],
        )
        .await
    };
    until_status(cluster, "no identity pod", true).await;
    assert_eq!(ask(node, 8080).await.unwrap().0, 503);
    let edge = node.add_pod(NAMESPACE, "edge").await.unwrap();
    let _other = node.add_pod(NAMESPACE, "other").await.unwrap();
    cluster.wait_converged().await.unwrap();
    let as_edge = format!("{} GET ", edge.address(false).unwrap());
    until("the gateway connects as its pod", || async {
        Ok(ask(node, 8080).await?.1.starts_with(&as_edge).then_some(()))
    })
    .await
    .unwrap();
    let refused = async {
        loop {
            assert!(!matches!(ask(node, 8081).await, Ok((200, _))));
        }
    };
    tokio::select! {
        () = refused => {}
        seen = until_flow(cluster, &["shop/other:", "policy-denied"]) => seen.unwrap(),
    }

    let vip = cluster
        .service_address(NAMESPACE, "api", false)
        .await
        .unwrap();
    let vip = format!("http://{vip}/");
    until("the second backend is in use", || async {
        web.curl(&[&vip]).await?;
        let flows = cluster.run_cli(&["flows", "--last", "2000"]).await?;
        Ok(flows
            .lines()
            .any(|line| line.contains("shop/web:") && line.contains("shop/dead:8000"))
            .then_some(()))
    })
    .await
    .unwrap();
    lab.cluster_mut(0)
        .node_mut(1)
        .stop_agent(Signal::SIGKILL)
        .await
        .unwrap();
    dying.stop(Signal::SIGKILL).await.unwrap();
    for v6 in [false, true] {
        let mut direct = web.command(Path::new("curl"));
        direct.args(["--noproxy", "*", "--globoff", &url(&dead, v6, "/").unwrap()]);
        assert_eq!(
            run_unchecked(&mut direct).await.unwrap().status.code(),
            Some(REFUSED)
        );
    }
    let node = lab.cluster(0).node(0);
    until("the client's node gives the backend up", || async {
        reaches(&lab, &web, &vip).await;
        assert_eq!(ask(node, 8080).await.unwrap().0, 200);
        let warnings = node.agent_status().await?["conditions"].to_string();
        Ok(warnings.contains("refuses connections").then_some(()))
    })
    .await
    .unwrap();
}

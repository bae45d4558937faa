//! A proxy that runs and does not answer.

use clustermesh_integration::lab::host::run_unchecked;
use clustermesh_integration::lab::node::Node;
use tokio::net::UnixDatagram;

use super::*;
use crate::policy::visibility::{annotated, flows};

pub(super) const SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {namespace: shop, name: api}, \
     spec: {selector: {app: api}, ports: [{port: 80, targetPort: 8000}]}}";
const HANGS: &str = "proxy hangs";
const BEHIND: &str = "the node's proxy hangs";

/// Waits until the agent, `/readyz`, `status` and `service status` all name the hang, or none does.
async fn until_reported(lab: &Lab, node: &Node, hangs: bool) {
    let cluster = lab.cluster(0);
    let agree = until("all reports agree", || async {
        let fault = node.proxy_fault().await?.unwrap_or_default();
        let page = ["http://127.0.0.1:9964/readyz"];
        let (_, ready) = curl(node.command(Path::new("curl")), &page).await?;
        let status = cluster.run_cli(&["status"]).await?;
        let service = cluster.run_cli(&["service", "status", "shop/api"]).await?;
        let found = [
            fault.contains(HANGS),
            ready.contains("clustermesh-proxy"),
            status.contains(HANGS),
            service.contains(BEHIND),
        ];
        anyhow::ensure!(found == [hangs; 4], "{fault}\n{ready}\n{status}\n{service}");
        Ok(Some(()))
    });
    agree.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_proxy_is_reported_and_avoided_and_its_rules_stay_closed() {
    let lab = lab(RoutingMode::Tunnel).await;
    let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let manager = node.folder().join("watchdog");
    let watchdog = UnixDatagram::bind(&manager).unwrap();
    let mut command = node.command(&node.binaries().join("clustermesh-proxy"));
    command.arg("--run-dir").arg(node.folder().join("run"));
    command.env("NOTIFY_SOCKET", manager);
    let proxy = Process::start("proxy", &mut command, &node.folder().join("proxy.log")).unwrap();
    let notified = async {
        let mut message = Vec::with_capacity(64);
        while message != b"WATCHDOG=1\n" {
            message.clear();
            watchdog.recv_buf(&mut message).await.unwrap();
        }
    };
    tokio::time::timeout(WAIT, notified).await.unwrap();
    drop(watchdog);
    let _other = cluster.node(1).start_proxy().await.unwrap();
    let (api, _server) = add_api(cluster, 0).await.unwrap();
    let (spare, web) = (
        pod(&lab, 1, "spare", "api").await,
        pod(&lab, 1, "web", "web").await,
    );
    let visible = annotated("seen", "seen", "true");
    cluster.apply(&visible).await.unwrap();
    let seen = node.add_pod(NAMESPACE, "seen").await.unwrap();
    let http = ["http", "--port", "8000"];
    let _servers = tokio::try_join!(spare.start("http", &http), seen.start("http", &http)).unwrap();
    apply(&lab, &format!("{POLICY}---\n{SERVICE}")).await;
    let is_served = || async { reads_only(&web, &api).await.map(Some) };
    until("the rules are served", is_served).await.unwrap();
    let is_seen = async |path: &str| {
        let found = until("the request has a flow", || async {
            web.curl(&[&url(&seen, false, path)?]).await?;
            Ok(flows(&lab, &["--http-path", path]).await?.pop())
        });
        found.await.unwrap();
    };
    is_seen("/before").await;
    until_reported(&lab, node, false).await;

    proxy.signal(Signal::SIGSTOP).unwrap();
    // The proxy confirms no change now, which must not hold the rest up.
    let changed = format!("{POLICY}{ECHO}");
    cluster.apply(&changed).await.unwrap();
    until_reported(&lab, node, true).await;
    let found = cluster.run_cli(&["troubleshoot"]).await.unwrap_err();
    assert!(format!("{found:#}").contains(HANGS), "{found:#}");
    // A retransmitted SYN bypasses the proxy in any case, and comes after a second.
    let address = url(&seen, false, "/").unwrap();
    let at_once = ["--connect-timeout", "0.9", &address];
    let is_bypassed = || async { web.curl(&at_once).await.map(Some) };
    until("the first SYN passes", is_bypassed).await.unwrap();
    let vip = cluster.service_address(NAMESPACE, "api", false).await;
    let order = format!("http://{}/orders/1", vip.unwrap());
    for _ in 0..10 {
        assert_eq!(web.curl(&[&order]).await.unwrap().0, 200);
    }
    let mut direct = web.command(Path::new("curl"));
    direct.args(["--noproxy", "*", "--max-time", "2", "-X", "DELETE"]);
    let direct = run_unchecked(direct.arg(url(&api, false, "/").unwrap()));
    assert!(!direct.await.unwrap().status.success());

    proxy.signal(Signal::SIGCONT).unwrap();
    until_reported(&lab, node, false).await;
    cluster.wait_converged().await.unwrap();
    reads_only(&web, &api).await.unwrap();
    is_seen("/after").await;
}

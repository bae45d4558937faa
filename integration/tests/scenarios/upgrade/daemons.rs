//! Upgrade from a release under traffic, with the proxy, mTLS, BGP and a runtime policy. Then the nodes go back.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clustermesh_integration::lab::host::command_in;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::proxy::curl;
use clustermesh_integration::lab::store::gone;
use clustermesh_integration::lab::{LabConfig, binaries_folder};
use clustermesh_integration::scenario::announce::{self, Bird, NODE_ASN, speaker};
use clustermesh_integration::scenario::http::{self, url};
use clustermesh_integration::scenario::mtls::{add_pod, issue_svids};
use clustermesh_integration::scenario::{runtime, until};
use nix::sys::signal::Signal;

use super::agents::{earlier_lab, upgrade_server};

const VIP: &str = "198.51.100.7";
const PACE: Duration = Duration::from_millis(50);
const PREFIXES: [&str; 2] = ["cilium/", "clustermesh.io/"];
const GATEWAY: &str = "apiVersion: clustermesh.io/v1
kind: ProxyGateway
metadata: {namespace: shop, name: edge}
spec: {nodes: [n1], listeners: [{name: http, protocol: HTTP, port: 8088}]}
---
apiVersion: clustermesh.io/v1
kind: ProxyRoute
metadata: {namespace: shop, name: front}
spec: {parents: [{gateway: {name: edge}}], rules: [{backends: [{service: {name: front}, port: 80}]}]}
---
";

/// Kinds that 0.1.2 has added. The runtime policy kills `forbidden` in pods with `app=web`.
pub fn manifests(forbidden: &str) -> String {
    [
        &announce::pool("routed", &format!("addresses: [{VIP}], l2: false")),
        &announce::neighbor("172.30.1.1", NODE_ASN, ""),
        &announce::service("front", http::PORT, ""),
        GATEWAY,
        http::POLICY,
        "---\n",
        &runtime::policy("forbidden", "web", runtime::forbidding(&[forbidden])),
    ]
    .concat()
}

/// The processes beside a node's agent.
struct Daemons {
    proxy: Process,
    speaker: Process,
    runtime: Process,
}

impl Daemons {
    async fn start(node: &Node) -> Result<Self> {
        Ok(Self {
            proxy: node.start_probed_proxy("proxy", &[]).await?,
            speaker: speaker(node)?,
            runtime: node.start_runtime().await?,
        })
    }

    /// As the chart does: only the proxy's successor starts first.
    async fn replace(self, node: &Node, name: &str) -> Result<Self> {
        let proxy = node.start_probed_proxy(name, &[]).await?;
        for process in [self.proxy, self.speaker, self.runtime] {
            process.stop(Signal::SIGTERM).await?;
        }
        Ok(Self {
            proxy,
            speaker: speaker(node)?,
            runtime: node.start_runtime().await?,
        })
    }
}

async fn until_established(router: &Bird) -> Result<()> {
    until("both BGP sessions", || async {
        let sessions = router.ask("show protocols").await?;
        ensure!(sessions.matches("Established").count() == 2, "{sessions}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_all_daemons_go_forward_and_back_without_a_failed_connection() -> Result<()> {
    let today = binaries_folder()?;
    let (earlier, mut lab) = earlier_lab(LabConfig::one_cluster(2)?).await;
    issue_svids(lab.cluster_mut(0), "").await?;
    let (mut daemons, mut neighbors) = (Vec::new(), Vec::new());
    for index in [0, 1] {
        let node = lab.cluster_mut(0).node_mut(index);
        node.edit_config(|text| format!("kube_proxy_replacement = true\n{text}"));
        node.set_runtime(true).await?;
        daemons.push(Daemons::start(node).await?);
        neighbors.push((node.underlay_addresses().0, NODE_ASN));
    }
    let cluster = lab.cluster(0);
    let router = Bird::start(&lab, cluster, &neighbors).await?;
    let web = add_pod(cluster, 0, "web", "web", "").await?;
    let api = add_pod(cluster, 1, "api", "api", "").await?;
    let till = add_pod(cluster, 0, "till", "till", "strict").await?;
    let vault = add_pod(cluster, 1, "vault", "vault", "strict").await?;
    let mut servers = Vec::new();
    for pod in [&web, &api, &till, &vault] {
        let port = http::PORT.to_string();
        servers.push(pod.start("http", &["http", "--port", &port]).await?);
    }
    let forbidden = runtime::copy_of(cluster.node(0), "touch", "forbidden").await?;
    cluster.apply(&manifests(&forbidden)).await?;

    let outside = cluster.router_netns().to_owned();
    let from_outside = async |host: &str| {
        let command = command_in(&outside, None, Path::new("curl"));
        let answer = curl(command, &[&format!("http://{host}/")]).await?;
        ensure!(answer.0 == 200, "{host}: {answer:?}");
        Ok(())
    };
    let round = async || {
        http::reads_only(&web, &api).await.context("HTTP rules")?;
        for (client, server) in [(&till, &vault), (&vault, &till)] {
            let answer = client.curl(&[&url(server, false, "/")?]).await;
            ensure!(matches!(answer, Ok((200, _))), "mTLS: {answer:?}");
        }
        from_outside(VIP).await?;
        from_outside(&format!("{}:8088", neighbors[0].0)).await?;
        ensure!(!runtime::runs(&web, &forbidden).await?, "{forbidden} ran");
        Ok(Some(()))
    };
    until_established(&router).await?;
    cluster.wait_converged().await?;
    until("everything works on the release", &round).await?;
    let before = cluster.store()?.made(&PREFIXES).await?;

    let (rounds, failures) = (Cell::new(0), RefCell::new(Vec::new()));
    let traffic = async {
        loop {
            let failure = round().await.err().map(|error| format!("{error:#}"));
            failures.borrow_mut().extend(failure);
            rounds.set(rounds.get() + 1);
            tokio::time::sleep(PACE).await;
        }
    };
    let none_failed = async |step: &str| {
        let wanted = rounds.get() + 3;
        until(step, || async {
            Ok((rounds.get() >= wanted).then_some(()))
        })
        .await?;
        ensure!(failures.borrow().is_empty(), "{step}: {failures:#?}");
        Ok(())
    };
    let rollout = async {
        let cluster = lab.cluster_mut(0);
        upgrade_server(cluster, &today).await;
        cluster.wait_converged().await?;
        none_failed("server").await?;
        for (way, programs) in [("forward", today.as_path()), ("back", earlier.path())] {
            cluster.set_programs(programs);
            for index in [0, 1] {
                let node = cluster.node_mut(index);
                node.stop_agent(Signal::SIGTERM).await?;
                node.start_agent().await?;
                cluster.wait_converged().await?;
                none_failed(&format!("agent {index} {way}")).await?;
                let replaced = daemons.remove(0).replace(cluster.node(index), way);
                daemons.push(replaced.await?);
                until_established(&router).await?;
                none_failed(&format!("daemons {index} {way}")).await?;
            }
        }
        cluster.store()?.made(&PREFIXES).await
    };
    tokio::select! {
        () = traffic => {}
        after = rollout => assert_eq!(gone(&before, &after?), Vec::<String>::new()),
    }
    Ok(())
}

//! The commands that install, upgrade and remove the product, and the replacement of all nodes.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::process::Command;

use super::cluster::KubeCluster;
use super::manifests::NAMESPACE;
use super::rows::{self, PRODUCT_NAMESPACE, clusters, connect_command, seconds};
use super::{Scene, Tools, scheduling};
use crate::demo::Measured;
use crate::lab::host::{run, run_unchecked};
use crate::lab::process::Process;
use crate::scenario::until;

/// Rows that run only if `--only` names them. They take minutes, and later rows need the cluster as it was.
pub(super) const ROWS: [&str; 8] = [
    "connectivity-faults",
    "foreign-pools",
    "proxy-replaced",
    "runtime-rollout",
    "ca-rotation",
    "upgrade",
    "reinstall",
    "nodes-replaced",
];

/// `clustermesh` for a cluster, with Helm in its PATH.
pub(super) fn cli(tools: &Tools, cluster: &KubeCluster) -> Command {
    let mut command = cluster.outside_command(&tools.binaries.join("clustermesh"));
    // Helm's cache is for this lab only.
    command
        .env("PATH", path(tools))
        .env("HOME", cluster.folder());
    command
}

/// This process's `PATH`, with Helm.
pub(super) fn path(tools: &Tools) -> String {
    let path = std::env::var("PATH").unwrap_or_default();
    match tools.helm().as_deref().and_then(std::path::Path::parent) {
        Some(directory) => format!("{}:{path}", directory.display()),
        None => path,
    }
}

pub(super) async fn json(tools: &Tools, cluster: &KubeCluster, line: &str) -> Result<Value> {
    let output = run(cli(tools, cluster)
        .args(line.split(' '))
        .arg("--output=json"))
    .await?;
    serde_json::from_slice(&output.stdout).with_context(|| format!("the output of `{line}`"))
}

/// The command and Helm's hook both stop before any workload is changed.
async fn wrong_values_are_refused(tools: &Tools, cluster: &KubeCluster) -> Result<()> {
    let generations = format!(
        "get statefulsets,daemonsets --namespace={PRODUCT_NAMESPACE} --output=jsonpath={{..generation}}"
    );
    let before = cluster.kubectl(&generations).await?;
    let mut helm = cluster.outside_command(&tools.helm().context("this row needs Helm")?);
    helm.args([
        "upgrade",
        "clustermesh",
        "--reset-then-reuse-values",
        "-n",
        PRODUCT_NAMESPACE,
    ])
    .arg(tools.scripts.join("../../deploy/kubernetes/chart"))
    .env("HOME", cluster.folder());
    for (mut command, line, expected) in [
        (
            cli(tools, cluster),
            "upgrade --dry-run --set node.config=dns.prot=53",
            "unknown field `prot`",
        ),
        (
            cli(tools, cluster),
            "upgrade --set cluster.podCIDR=10.77.0.0/16",
            "would lose their network",
        ),
        (
            helm,
            "--set server.config=drain_secs=1",
            "clustermesh-check",
        ),
    ] {
        let output = run_unchecked(command.args(line.split(' '))).await?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(
            !output.status.success() && said.contains(expected),
            "{line}: {said}"
        );
    }
    ensure!(
        cluster.kubectl(&generations).await? == before,
        "a workload has changed"
    );
    Ok(())
}

/// Gives A's entry for B another CA, so that B looks like a namesake of A's live peer.
async fn only_a_flag_replaces_a_live_peer(
    tools: &Tools,
    a: &KubeCluster,
    b: &KubeCluster,
) -> Result<()> {
    // Without its role, A's server does not see the edit, and stays connected.
    let bind = |account: &str| {
        let patch =
            serde_json::json!([{"op": "replace", "path": "/subjects/0/name", "value": account}]);
        format!(
            "patch rolebinding clustermesh-server -n {PRODUCT_NAMESPACE} --type=json --patch={patch}"
        )
    };
    a.kubectl(&bind("nobody")).await?;
    let secret = format!("secret clustermesh-peers -n {PRODUCT_NAMESPACE}");
    let read = format!("get {secret} --output=go-template={{{{.data.b|base64decode}}}}");
    let mut peer: Value = serde_json::from_str(&a.kubectl(&read).await?)?;
    let own = format!(
        r"get configmap clustermesh-ca -n {PRODUCT_NAMESPACE} --output=jsonpath={{.data.ca\.crt}}"
    );
    peer["ca"] = a.kubectl(&own).await?.into();
    let (edited, file) = (peer.to_string(), a.folder().join("namesake.json"));
    std::fs::write(
        &file,
        serde_json::json!({"stringData": {"b": edited}}).to_string(),
    )?;
    a.kubectl(&format!("patch {secret} --patch-file={}", file.display()))
        .await?;
    for (flags, replaces, expected) in [
        ("--dry-run", false, "server still answers"),
        ("--no-wait", false, "add --replace"),
        ("--no-wait --replace", true, "replaces that peer"),
    ] {
        let output = run_unchecked(connect_command(tools, a, b).args(flags.split(' '))).await?;
        let said = String::from_utf8_lossy(&output.stderr);
        let is_replaced = a.kubectl(&read).await? != edited;
        ensure!(
            output.status.success() == replaces
                && is_replaced == replaces
                && said.contains(expected),
            "connect {flags}: {said}"
        );
    }
    a.kubectl(&bind("clustermesh-server")).await.map(drop)
}

pub async fn upgrade(scene: &mut Scene) -> Result<Measured> {
    let ([a, b], tools, begun) = (clusters(scene)?, &scene.tools, Instant::now());
    wrong_values_are_refused(tools, a).await?;
    let crd = "crd/peerviews.clustermesh.io";
    a.kubectl(&format!("delete {crd}")).await?;
    let upgrade = "upgrade --set controller.resources.requests.memory=65Mi";
    let notes = json(tools, a, upgrade).await?["notes"].to_string();
    ensure!(notes == "[]", "{notes}");
    a.wait(&format!("wait --for=create {crd}")).await?;
    let controller = a
        .kubectl(&format!(
            "get deployment/clustermesh-controller --namespace={PRODUCT_NAMESPACE} --output=json"
        ))
        .await?;
    ensure!(
        controller.contains("65Mi") && controller.contains("--gateways"),
        "{controller}"
    );
    let versions = json(tools, a, "version").await?;
    ensure!(
        versions["chart"] == versions["client"] && versions["server"] == versions["client"],
        "{versions}"
    );
    only_a_flag_replaces_a_live_peer(tools, a, b).await?;
    let disconnect = format!("disconnect --to-kubeconfig {}", b.kubeconfig().display());
    for expected in ["disconnected", "not connected"] {
        let done = json(tools, a, &disconnect).await?;
        ensure!(done["action"] == expected, "{done}");
        let unrevoked = done["notRevoked"].as_array();
        ensure!(unrevoked.is_some_and(Vec::is_empty), "{done}");
    }
    for (cluster, other) in [(a, b), (b, a)] {
        until("the other cluster's records are gone", || async {
            let nodes = json(
                tools,
                cluster,
                &format!("get nodes --cluster {}", other.name()),
            )
            .await?;
            Ok(nodes.as_array().is_some_and(Vec::is_empty).then_some(()))
        })
        .await?;
    }
    run(&mut connect_command(tools, a, b)).await?;
    rows::global_service(scene).await?;
    Ok(seconds(begun, "s until both clusters answer again"))
}

pub async fn reinstall(scene: &mut Scene) -> Result<Measured> {
    let ([a, b], tools, begun) = (clusters(scene)?, &scene.tools, Instant::now());
    // B's controller takes half a minute to react, so A is reinstalled meanwhile.
    let down = b.nodes().last().context("no node")?;
    let broken = scheduling::break_agent(b, down).await?;
    scheduling::strand_node(a).await?;
    for expected in ["uninstalled", "not installed"] {
        let done = json(tools, a, "uninstall --yes").await?;
        ensure!(done["action"] == expected, "{done}");
    }
    scheduling::until_unavailable(a, &[]).await?;
    for root in a.roots()? {
        for path in [
            "etc/cni/net.d/05-clustermesh.conflist",
            "sys/class/net/cm_host",
        ] {
            ensure!(!root.join(path).exists(), "{path} is left on a node");
        }
        let former =
            r#"{"cniVersion": "0.3.1", "name": "cilium", "plugins": [{"type": "cilium-cni"}]}"#;
        std::fs::write(root.join("etc/cni/net.d/05-cilium.conflist"), former)?;
    }
    let log = a.folder().join("install.log");
    // B does not encrypt, so an encrypting A would cut it off.
    let install = "install --set=encryption.interCluster=false";
    let first = Process::start("install", cli(tools, a).args(install.split(' ')), &log)?;
    until("`install` applies the chart", || async {
        Ok(std::fs::read_to_string(&log)?
            .contains("applying chart")
            .then_some(()))
    })
    .await
    .with_context(|| first.log_tail())?;
    first.stop(Signal::SIGINT).await?;
    let said = std::fs::read_to_string(&log)?;
    for expected in [
        "cluster.name=a",
        "cluster.podCIDR=",
        "run the same command again",
    ] {
        ensure!(said.contains(expected), "{said}");
    }
    json(tools, a, install).await?;
    scheduling::until_unavailable(b, &[down]).await?;
    b.kubectl(&format!("delete {broken} -n {PRODUCT_NAMESPACE}"))
        .await?;
    b.wait(&format!(
        "rollout status daemonset/clustermesh-node -n {PRODUCT_NAMESPACE}"
    ))
    .await?;
    scheduling::until_unavailable(b, &[]).await?;
    run(&mut connect_command(tools, a, b)).await?;
    a.kubectl(&format!("delete pods --all --now --namespace={NAMESPACE}"))
        .await?;
    until_shop_works(scene).await?;
    Ok(seconds(begun, "s until both clusters answer again"))
}

pub async fn nodes_replaced(scene: &mut Scene) -> Result<Measured> {
    let begun = Instant::now();
    let Scene {
        lab,
        tools,
        clusters,
        ..
    } = &mut *scene;
    let a = clusters.first_mut().context("no cluster")?;
    // Kubernetes does not know this record, so only the server's own data can keep it.
    let mut evacuate = cli(tools, a);
    run(evacuate.args(["evacuate", "b"])).await?;
    let old = a.nodes().count();
    a.add_node(tools, lab.cluster(0), lab.prefix()).await?;
    for _ in 0..old {
        a.remove_node().await?;
        a.wait(&format!(
            "wait --for=condition=Ready pod/clustermesh-server-0 --namespace={PRODUCT_NAMESPACE}"
        ))
        .await?;
    }
    let status = json(tools, a, "status").await?;
    ensure!(
        status["evacuations"]
            .as_array()
            .is_some_and(|all| all.len() == 1),
        "the evacuation is lost: {status}"
    );
    let history = json(tools, a, "history").await?.to_string();
    ensure!(
        history.contains("Evacuation"),
        "the history is lost: {history}"
    );
    run(evacuate.arg("--undo")).await?;
    until_shop_works(scene).await?;
    let b = &scene.clusters[1];
    let address = rows::service_address(b, "web").await?;
    rows::ask_until(b, rows::CLIENT, &address, |report| {
        report["by_name"]["a"].as_u64() > Some(0)
    })
    .await?;
    let measured = seconds(begun, "s until B's pods reach those of A's new node");
    scheduling::replicas_spread(&scene.tools.binaries, b).await?;
    Ok(measured)
}

/// Rotates A's CA, and replaces the servers' pods, so that only the Secrets carry the result.
pub async fn ca_rotation(scene: &mut Scene) -> Result<Measured> {
    let (begun, tools, a) = (Instant::now(), &scene.tools, &scene.clusters[0]);
    let before = json(tools, a, "ca status").await?;
    let after = json(tools, a, "ca rotate").await?;
    let measured = seconds(begun, "s for the rotation");
    let (new, holders) = (
        &after["authorities"][0]["id"],
        after["holders"].as_array().context("holders")?,
    );
    ensure!(
        *new != before["authorities"][0]["id"]
            && after["authorities"][1].is_null()
            && ["server", "node", "peer"]
                .iter()
                .all(|kind| holders.iter().any(|holder| holder["kind"] == *kind))
            && holders.iter().all(|holder| holder["issuer"] == *new),
        "the old CA is still in use: {after}"
    );
    for cluster in &scene.clusters {
        cluster
            .wait(&format!(
                "delete pod/clustermesh-server-0 --namespace={PRODUCT_NAMESPACE}"
            ))
            .await?;
    }
    for cluster in &scene.clusters {
        cluster.wait(&format!("wait --for=condition=Ready pod/clustermesh-server-0 --namespace={PRODUCT_NAMESPACE}")).await?;
    }
    for cluster in &scene.clusters {
        // Traffic would also pass by the cached records.
        until("the cluster reads its peer", || async {
            let status = json(tools, cluster, "status").await?;
            ensure!(status["peers"][0]["state"] == "synced", "{status}");
            Ok(Some(()))
        })
        .await?;
        run(cli(tools, cluster).args(["status", "--wait", "--timeout=120s"])).await?;
    }
    let restarted = json(tools, a, "ca status").await?;
    ensure!(
        restarted["authorities"] == after["authorities"],
        "the new CA is lost: {restarted}"
    );
    until_shop_works(scene).await?;
    Ok(measured)
}

async fn until_shop_works(scene: &mut Scene) -> Result<()> {
    for app in ["web", "client"] {
        let ready = format!("rollout status deployment/{app} --namespace={NAMESPACE}");
        scene.clusters[0].wait(&ready).await?;
    }
    rows::global_service(scene).await.map(drop)
}

//! A founder with an entry point, and three clusters that join it in the three ways. Each is behind its own NAT.

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};

use super::cluster::KubeCluster;
use super::modes::{self, until_answered, with_values};
use super::rows::{self, CLIENT, PRODUCT_NAMESPACE, REQUESTS, ask_until, service_address};
use super::{Scene, Tools, install, nat};
use crate::demo::Measured;
use crate::lab::host::run;
use crate::scenario::until;

const SECRET: &str = "invitation";

pub(super) async fn roster(scene: &mut Scene) -> Result<Measured> {
    nat::up_behind_nat(scene).await?;
    Box::pin(join_all(scene)).await?;
    rows::attach(scene).await?;
    let ([hub, b, c, d], tools) = (four(scene)?, &scene.tools);
    for cluster in [hub, b, c, d] {
        let to = service_address(cluster, "web").await?;
        until_answered(cluster, &to, &["a", "b", "c", "d"]).await?;
    }
    // The test must ask the servers for the members' mapped addresses.
    let to_c = format!("--to-kubeconfig {}", c.kubeconfig().display());
    let test = format!("connectivity test --test pod-cross-cluster {to_c}");
    let report = install::json(tools, b, &test).await?;
    ensure!(report["ok"].as_u64() > Some(0), "{report}");
    let mut disconnect = install::cli(tools, b);
    nat::fails(disconnect.args(["disconnect", "c"]), "mesh remove").await?;

    install::json(tools, hub, "mesh remove d").await?;
    for (cluster, left) in [(b, &["a", "b", "c"][..]), (d, &["d"])] {
        until_peers(tools, cluster, left.len() - 1).await?;
        let is_wanted = |report: &Value| {
            let answers = left.iter().map(|name| report["by_name"][name].as_u64());
            answers.sum::<Option<u64>>() == Some(REQUESTS)
        };
        let to = service_address(cluster, "web").await?;
        ask_until(cluster, CLIENT, &to, is_wanted).await?;
    }
    let members = install::json(tools, d, "mesh members").await?;
    ensure!(members["state"] == "removed", "{members}");
    nat::until_no_pod(d, "forwarder").await?;
    Ok(Measured::statement(format!(
        "all four clusters answer {REQUESTS} requests of each; after `mesh remove`, D is alone and the others go on"
    )))
}

fn four(scene: &Scene) -> Result<[&KubeCluster; 4]> {
    match scene.clusters() {
        [hub, b, c, d] => Ok([hub, b, c, d]),
        _ => bail!("this row needs four clusters"),
    }
}

async fn join_all(scene: &Scene) -> Result<()> {
    let ([hub, b, c, d], tools) = (four(scene)?, &scene.tools);
    let entry = json!({"entryPoint": {"type": "LoadBalancer"}});
    tokio::try_join!(
        with_values(tools, hub, "install", entry),
        with_values(tools, c, "install", json!({}))
    )?;
    nat::provide_load_balancer(scene, hub, "tcp", 0).await?;
    install::json(tools, hub, "mesh init --group prod").await?;

    let token = invite(tools, hub, "b").await?;
    let line = format!("install --timeout=140s --output=json --join {token}");
    let said = run(&mut modes::command(tools, b, &line, json!({})).await?).await?;
    let said: Value = serde_json::from_slice(&said.stdout)?;
    check_ready(&said["mesh"], &["a"])?;

    let token = invite(tools, hub, "c").await?;
    let said = install::json(tools, c, &format!("mesh join {token}")).await?;
    check_ready(&said, &["a", "b"])?;

    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": PRODUCT_NAMESPACE}},
        {"apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": PRODUCT_NAMESPACE, "name": SECRET},
         "stringData": {"token": invite(tools, hub, "d").await?}},
    ]});
    d.apply(SECRET, &objects.to_string()).await?;
    let values = json!({"roster": {"joinSecret": SECRET}});
    with_values(tools, d, "install", values).await?;
    until_peers(tools, d, 3).await?;
    let open = install::json(tools, hub, "mesh invitations").await?;
    ensure!(open == json!([]), "a token can be used again: {open}");
    Ok(())
}

pub(super) async fn invite(tools: &Tools, founder: &KubeCluster, name: &str) -> Result<String> {
    let made = install::json(tools, founder, &format!("mesh invite {name} --group prod")).await?;
    Ok(made["token"].as_str().context("no token")?.to_owned())
}

/// `join` succeeds while some peers do not work, but names those.
fn check_ready(joined: &Value, peers: &[&str]) -> Result<()> {
    ensure!(
        joined["peers"] == json!(peers) && joined["pending"] == json!({}),
        "{joined}"
    );
    Ok(())
}

async fn until_peers(tools: &Tools, cluster: &KubeCluster, count: usize) -> Result<()> {
    until(&format!("{} has {count} peers", cluster.name()), || async {
        let status = install::json(tools, cluster, "status").await?;
        let peers = status["peers"].as_array().context("no list of peers")?;
        ensure!(peers.len() == count, "{peers:?}");
        Ok(Some(()))
    })
    .await
}

//! Upgrades, lost nodes and a restore, with a peer, a VM and traffic. Nobody repairs anything. The rows share one pair of clusters.

mod mesh;
mod rollout;

use std::cell::Cell;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::manifests::{NAMESPACE, PORT};
use super::rows::{PRODUCT_NAMESPACE, clusters, seconds};
use super::{Scene, install, modes};
use crate::demo::{Measured, Row};
use crate::lab::host::{run, run_unchecked};
use mesh::{Caller, Mesh, REPLICAS};

/// The first row sets the clusters up. Naming it runs all.
pub(super) const ROWS: [(&str, &str); 7] = [
    (
        "lifecycle",
        "A has three replicas behind node ports, and a VM; B has one behind a stable address; the relay carries their traffic",
    ),
    (
        "rolling-upgrade",
        "`clustermesh upgrade` replaces all pods of A, after `kubectl scale`: no request fails",
    ),
    (
        "majority-lost",
        "two of A's three nodes vanish: the third keeps its traffic, and the mesh returns on new ones",
    ),
    (
        "all-lost",
        "all nodes of A vanish, and it returns on new ones: B and the VM find it, and its store has lost nothing",
    ),
    (
        "only-server-lost",
        "B's only node vanishes: its server returns on a new one",
    ),
    (
        "scaled-to-zero",
        "B has no node until Kubernetes has collected its pods: its server returns on a new one",
    ),
    (
        "restored",
        "A is destroyed, and its objects are restored into a new cluster: B and the VM return, and `status` warns",
    ),
];
/// Machines of each cluster: all nodes that A ever has, and two VMs.
pub(super) const MACHINES: usize = 13;
/// Arguments of `kubectl` after a failure. The usual report has only the last lines of each log.
const DIAGNOSIS: [&str; 4] = [
    "get configmap clustermesh-ca --output=jsonpath={.data.group}",
    "get secret clustermesh-store --output=jsonpath={.metadata.annotations}",
    "logs --selector=app.kubernetes.io/name --all-containers --prefix --tail=200 --ignore-errors",
    "logs --selector=app.kubernetes.io/name=clustermesh-server --all-containers --prefix --tail=20 --ignore-errors --previous",
];

pub(super) fn is_named(only: &[String]) -> bool {
    ROWS.iter().any(|(id, _)| only.iter().any(|row| row == id))
}

/// A failed row prints the clusters' state. The next one runs all the same, because it replaces what may be broken.
pub(super) async fn check(
    scene: &mut Scene,
    until: Option<&str>,
    only: &[String],
    progress: impl Fn(&str),
) -> Vec<Row> {
    let [(first, text), others @ ..] = ROWS;
    progress(text);
    let mesh = match Mesh::start(scene).await {
        Ok(mesh) => mesh,
        Err(error) => return vec![Row::new(first, text, Err(error))],
    };
    let mut rows = vec![Row::new(
        first,
        text,
        Ok(seconds(scene.begun, "s until all reach each other")),
    )];
    let mut last = first;
    for (id, text) in others {
        if until == Some(std::mem::replace(&mut last, id)) {
            break;
        }
        if !only.iter().any(|row| row == id || row == first) {
            continue;
        }
        progress(text);
        let outcome = match id {
            "rolling-upgrade" => rolling_upgrade(scene, &mesh).await,
            "majority-lost" => majority_lost(scene, &mesh).await,
            "all-lost" => replace(scene, &mesh, 0, REPLICAS).await,
            "scaled-to-zero" => scale_to_zero(scene, &mesh).await,
            "only-server-lost" => replace(scene, &mesh, 1, 1).await,
            _ => restored(scene, &mesh).await,
        };
        if let Err(error) = &outcome {
            progress(&format!(
                "{id} FAILED: {error:#}\n{}",
                state(scene, &mesh).await
            ));
        }
        rows.push(Row::new(id, text, outcome));
    }
    rows
}

async fn state(scene: &Scene, mesh: &Mesh) -> String {
    let mut text = scene.report().await;
    for cluster in &scene.clusters {
        for line in DIAGNOSIS {
            let said = cluster
                .kubectl(&format!(
                    "{line} -n {PRODUCT_NAMESPACE} --request-timeout=10s"
                ))
                .await;
            text += &format!("{}: kubectl {line}\n", cluster.name());
            let said = said.unwrap_or_else(|error| format!("{error:#}"));
            for line in said
                .lines()
                .filter(|line| !line.contains(": connected endpoint="))
            {
                text.extend([line, "\n"]);
            }
        }
        if let Ok(status) = run_unchecked(install::cli(&scene.tools, cluster).arg("status")).await {
            text += &String::from_utf8_lossy(&[status.stdout, status.stderr].concat());
        }
    }
    text + "the VM:\n" + &mesh.vm.agent_log()
}

/// Makes the calls again and again during `work`. Returns its result and the number of requests; fails if one of those does.
async fn under_traffic<T>(
    calls: &[(Caller<'_>, String)],
    work: impl Future<Output = Result<T>>,
) -> Result<(T, u64)> {
    // Each batch costs a `kubectl exec`. One in which all requests time out must still end within the limit for commands.
    const BATCH: u64 = 70;
    let (is_done, asked, begun) = (&Cell::new(false), &Cell::new(0), Instant::now());
    let traffic = join_all(calls.iter().map(|(caller, to)| async move {
        let mut failures = Vec::new();
        while !is_done.get() {
            if let Err(error) = caller.ask(to, BATCH).await {
                failures.push(format!("after {:.0?}: {error:#}", begun.elapsed()));
            }
            asked.set(asked.get() + BATCH);
        }
        failures
    }));
    let work = async {
        let done = work.await;
        is_done.set(true);
        done
    };
    let (done, failures) = tokio::join!(work, traffic);
    let (done, failures) = (done?, failures.concat());
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok((done, asked.get()))
}

async fn rolling_upgrade(scene: &Scene, mesh: &Mesh) -> Result<Measured> {
    let ([a, _], begun) = (clusters(scene)?, Instant::now());
    a.kubectl(&format!(
        "scale deployment/clustermesh-controller --replicas=1 -n {PRODUCT_NAMESPACE}"
    ))
    .await?;
    let list =
        format!("get pods -n {PRODUCT_NAMESPACE} --output=jsonpath={{.items[*].metadata.uid}}");
    let before = a.kubectl(&list).await?;
    let upgrade = async {
        let values = json!({"logLevel": "info"});
        run(&mut modes::command(&scene.tools, a, "upgrade --no-wait", values).await?).await?;
        a.wait(&format!(
            "rollout status statefulsets,daemonsets,deployments -n {PRODUCT_NAMESPACE}"
        ))
        .await?;
        let rolled_out = Instant::now();
        mesh::within("all old pods are gone", rolled_out, || async {
            let now = a.kubectl(&list).await?;
            ensure!(
                !before.split(' ').any(|uid| now.contains(uid)),
                "one is left"
            );
            Ok(())
        })
        .await?;
        mesh::check_in_time(rolled_out)
    };
    rollout::weigh_clusters_equally(scene)?;
    let asked = match under_traffic(&mesh.calls(scene).await?, upgrade).await {
        Ok(((), asked)) => asked,
        Err(error) => anyhow::bail!("{error:#}\n{}", rollout::timeline(a).await),
    };
    mesh.until_whole(scene, Instant::now()).await?;
    Ok(seconds(
        begun,
        &format!("s; none of {asked} requests failed"),
    ))
}

async fn majority_lost(scene: &mut Scene, mesh: &Mesh) -> Result<Measured> {
    let [a, _] = clusters(scene)?;
    let survivor = a.nodes().last().context("no node")?;
    let pods = a
        .get(&format!("pods --field-selector=spec.nodeName={survivor}"))
        .await?;
    let address = pods["items"][0]["status"]["podIP"]
        .as_str()
        .context("no pod")?;
    let calls = [(Caller::Vm(&mesh.vm), format!("{address}:{PORT}"))];
    Ok(under_traffic(&calls, replace(scene, mesh, 0, REPLICAS - 1))
        .await?
        .0)
}

/// The oldest nodes of the cluster at `place` vanish, and as many new ones come.
async fn replace(scene: &mut Scene, mesh: &Mesh, place: usize, count: usize) -> Result<Measured> {
    scene.clusters[place]
        .lose_nodes(scene.lab.cluster(place), count)
        .await?;
    heal(scene, mesh, place, count).await
}

/// Unlike in the other rows, Kubernetes has collected the lost pods before new nodes come, as it has after a night.
async fn scale_to_zero(scene: &mut Scene, mesh: &Mesh) -> Result<Measured> {
    scene.clusters[1]
        .lose_nodes(scene.lab.cluster(1), 1)
        .await?;
    let [_, b] = clusters(scene)?;
    mesh::within("the lost pods are collected", Instant::now(), || async {
        let nodes = b
            .kubectl("get pods --all-namespaces --output=jsonpath={.items[*].spec.nodeName}")
            .await?;
        ensure!(nodes.trim().is_empty(), "pods are left on {nodes}");
        Ok(())
    })
    .await?;
    heal(scene, mesh, 1, 1).await
}

async fn heal(scene: &mut Scene, mesh: &Mesh, place: usize, count: usize) -> Result<Measured> {
    mesh.add_nodes(scene, place, count).await?;
    let begun = Instant::now();
    mesh.until_whole(scene, begun).await?;
    Ok(seconds(
        begun,
        "s from the new Nodes until all reach their pods",
    ))
}

/// Follows docs/operations/kubernetes-backup.md.
async fn restored(scene: &mut Scene, mesh: &Mesh) -> Result<Measured> {
    let [a, _] = clusters(scene)?;
    let listed = a
        .kubectl(&format!(
            "get secrets,configmaps -n {PRODUCT_NAMESPACE} --output=json"
        ))
        .await?;
    let mut backup: Value = serde_json::from_str(&listed)?;
    backup["items"].as_array_mut().context("no objects")?.retain_mut(|object| {
        let old = object["metadata"].take();
        object["metadata"] = json!({"name": old["name"], "labels": old["labels"], "annotations": old["annotations"]});
        let name = old["name"].as_str().unwrap_or_default();
        ["clustermesh-ca", "clustermesh-peers"].contains(&name) || name.starts_with("clustermesh-store")
    });
    let file = scene.lab.folder().join("backup.json");
    std::fs::write(&file, backup.to_string())?;

    let new = scene
        .clusters
        .remove(0)
        .rebuild(&scene.tools, scene.lab.cluster(0), scene.lab.prefix())
        .await?;
    scene.clusters.insert(0, new);
    mesh.add_nodes(scene, 0, REPLICAS).await?;
    let ([a, _], begun) = (clusters(scene)?, Instant::now());
    for namespace in [PRODUCT_NAMESPACE, NAMESPACE] {
        a.kubectl(&format!("create namespace {namespace}")).await?;
    }
    a.kubectl(&format!(
        "create -n {PRODUCT_NAMESPACE} --filename={}",
        file.display()
    ))
    .await?;
    mesh::install(scene, 0).await?;
    mesh.until_whole(scene, Instant::now()).await?;
    let status = install::json(&scene.tools, a, "status").await?.to_string();
    ensure!(status.contains("store-restored"), "no warning: {status}");
    Ok(seconds(
        begun,
        "s from the restore until all reach each other",
    ))
}

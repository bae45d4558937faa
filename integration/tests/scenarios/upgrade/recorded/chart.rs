//! Today's server pods start on the Secrets, ConfigMaps, Nodes and disks of two clusters that a release has set up and connected.
//!
//! `chart.tar.gz` has each cluster's objects and data directory. The test plays the API servers.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Result, ensure};
use clustermesh_integration::lab::host::sh;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::older;
use clustermesh_integration::scenario::until;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{pack, text};
use crate::kube::chart_servers::{MESH, Machine, Objects, kubernetes_of};
use crate::kube::generations::{apply, kubelet, until_healed};
use crate::releases::test_since;

/// Secrets whose keys nothing could replace.
const KEYS: [&str; 3] = ["ca", "spiffe-ca", "spiffe-jwt"];

fn config() -> Result<LabConfig> {
    Ok(LabConfig {
        nodes_per_cluster: 1,
        ..LabConfig::two_by_two()?
    })
}

fn clusters(lab: &Lab) -> [(Arc<Objects>, Machine<'_>); 2] {
    [0, 1].map(|place| {
        let (objects, mut machines) = kubernetes_of(lab.cluster(place), "--machines --spiffe");
        (objects, machines.remove(0))
    })
}

fn objects_file(machine: &Machine<'_>) -> PathBuf {
    machine.folder.join("objects.json")
}

fn secret(name: &str) -> String {
    format!("{MESH}/secrets/clustermesh-{name}")
}

async fn start_on_recording(version: &str, has_disks: bool) -> Result<()> {
    let lab = Lab::build(config()?).await?;
    let archive = older::recorded(version).join("chart.tar.gz");
    sh("tar", &["-xzf", text(&archive), "-C", text(lab.folder())]).await?;
    let clusters = clusters(&lab);
    let (mut pods, mut recorded) = (Vec::new(), Vec::new());
    for (objects, machine) in &clusters {
        let stored: BTreeMap<String, Value> =
            serde_json::from_slice(&std::fs::read(objects_file(machine))?)?;
        for (path, object) in &stored {
            objects.put(path, object.clone());
        }
        if !has_disks {
            std::fs::remove_dir_all(machine.folder.join("data"))?;
        }
        recorded.push(stored);
        pods.push(kubelet(objects, 0, machine));
    }
    for ((objects, machine), stored) in clusters.iter().zip(recorded) {
        until_healed(objects, std::slice::from_ref(machine)).await?;
        until("the recorded peer is connected", || async {
            let status: Value =
                serde_json::from_str(&machine.cli(&["status", "-o", "json"]).await?)?;
            ensure!(status["peers"][0]["state"] == "synced", "{status}");
            Ok(Some(()))
        })
        .await?;
        let today = objects.all();
        ensure!(stored.contains_key(&secret(KEYS[0])), "{:?}", stored.keys());
        for path in KEYS.map(secret) {
            let [before, after] =
                [&stored, &today].map(|of| of.get(&path).map(|secret| &secret["data"]));
            ensure!(before.is_none() || before == after, "{path} has changed");
        }
    }
    drop(pods);
    drop(clusters);
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

test_since!(V0_1_1, servers_keep_their_keys_store_and_peer, |version| {
    start_on_recording(version, true)
});
test_since!(V0_3_0, the_copy_in_secrets_replaces_lost_disks, |version| {
    start_on_recording(version, false)
});

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes the recordings of the last release"]
async fn record() -> Result<()> {
    let (lab, release) = (Lab::build(config()?).await?, older::programs().await?);
    let mut clusters = clusters(&lab);
    let mut servers = Vec::new();
    for ((objects, machine), cluster) in clusters.iter_mut().zip(lab.clusters()) {
        let data = json!({
            "version": older::LAST, "name": cluster.name(), "id": cluster.id().to_string(), "podCIDRs": format!("10.{}.0.0/16", cluster.id()),
            "port": "12379", "enrolmentPort": "12381", "acceptsPodCIDRs": "true",
        });
        let metadata = json!({"name": "clustermesh-config", "namespace": "mesh"});
        objects.put(
            &format!("{MESH}/configmaps/clustermesh-config"),
            json!({"metadata": metadata, "data": data}),
        );
        objects.put(
            "/apis/apps/v1/namespaces/mesh/statefulsets/clustermesh-server",
            json!({"metadata": {}, "status": {"replicas": 1, "readyReplicas": 1}}),
        );
        objects.schedule(0, machine.node);
        machine.programs.clone_from(&release);
        servers.push(machine.start().await);
        apply(machine, "kept").await?;
    }

    // The command then waits for the servers' pods, which nothing restarts here.
    let [(_, a), (_, b)] = &clusters;
    let mut connect = a.command("clustermesh");
    connect.args([
        "connect",
        "--namespace=mesh",
        "--to-kubeconfig",
        text(&b.kubeconfig),
    ]);
    let connect = Process::start("connect", &mut connect, &lab.folder().join("connect.log"))?;
    until("both clusters have their peer", || async {
        let has_peer =
            |(objects, _): &(Arc<Objects>, _)| !objects.below(&secret("peers")).is_empty();
        ensure!(clusters.iter().all(has_peer), "{}", connect.log_tail());
        Ok(Some(()))
    })
    .await?;

    let mut paths = Vec::new();
    for ((objects, machine), server) in clusters.iter().zip(servers) {
        server.stop(Signal::SIGTERM).await?;
        std::fs::write(
            objects_file(machine),
            format!("{:#}\n", json!(objects.all())),
        )?;
        paths.extend([objects_file(machine), machine.folder.join("data")]);
    }
    pack(
        &older::recorded(older::LAST).join("chart.tar.gz"),
        lab.folder(),
        &paths,
    )
    .await?;
    drop((connect, clusters));
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

//! The chart's servers lose their Nodes and disks, and heal by themselves. The test plays the API server and the kubelets.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use clustermesh_integration::kube::fake::ApiServer as _;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::until;
use futures_util::future::join_all;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::chart_servers::{MESH, Machine, NODES, Objects, POLICY, kubernetes};

const RESTART_PAUSE: Duration = Duration::from_millis(300);
const MAP: &str = "/api/v1/namespaces/mesh/configmaps/clustermesh-ca";

/// Runs a pod until the result is dropped. Its containers restart when they end, and a deleted pod returns to the same node.
pub(crate) fn kubelet(
    objects: &Arc<Objects>,
    replica: usize,
    machine: &Machine<'_>,
) -> JoinSet<Result<()>> {
    objects.schedule(replica, machine.node);
    let name = format!("clustermesh-server-{replica}");
    let path = format!("{MESH}/pods/{name}");
    let (objects, folder) = (Arc::clone(objects), machine.folder.clone());
    let pod = objects.below(&path).remove(0);
    let [mut setup, mut sidecar] = ["setup", "renew"].map(|verb| machine.of_pod(verb));
    setup.env("POD_NAME", &name);
    sidecar.env("POD_NAME", &name);
    let (mut server, mut task) = (machine.server(), JoinSet::new());
    task.spawn(async move {
        let log = folder.join("log");
        loop {
            _ = std::fs::remove_dir_all(folder.join("out"));
            while !Process::start("setup", &mut setup, &log)?
                .wait()
                .await?
                .success()
            {
                sleep(RESTART_PAUSE).await;
            }
            let _sidecar = Process::start("sidecar", &mut sidecar, &log)?;
            let mut running = Process::start("server", &mut server, &log)?;
            while !objects.below(&path).is_empty() {
                if running.has_ended()? {
                    running = Process::start("server", &mut server, &log)?;
                }
                sleep(RESTART_PAUSE).await;
            }
            objects.put(&path, pod.clone());
        }
    });
    task
}

fn kubelets(objects: &Arc<Objects>, homes: &[Machine<'_>]) -> Vec<JoinSet<Result<()>>> {
    homes
        .iter()
        .enumerate()
        .map(|(replica, home)| kubelet(objects, replica, home))
        .collect()
}

fn record(objects: &Objects) -> Result<Value> {
    let map = objects.below(MAP).pop().unwrap_or_default();
    Ok(serde_json::from_str(
        map["data"]["group"].as_str().unwrap_or_default(),
    )?)
}

fn node_path(machine: &Machine<'_>) -> String {
    format!("{NODES}/{}", machine.node.name())
}

fn log(machine: &Machine<'_>) -> String {
    std::fs::read_to_string(machine.folder.join("log")).unwrap_or_default()
}

fn tail(machine: &Machine<'_>) -> String {
    let log = log(machine);
    let lines = Vec::from_iter(log.lines());
    lines[lines.len().saturating_sub(25)..].join("\n")
}

async fn until_said(machine: &Machine<'_>, text: &str) -> Result<()> {
    until(text, || async {
        ensure!(log(machine).contains(text), "{}", tail(machine));
        Ok(Some(()))
    })
    .await
}

/// Waits until exactly these machines vote and have the policy. Returns their generation.
pub(crate) async fn until_healed(objects: &Objects, homes: &[Machine<'_>]) -> Result<u64> {
    until("the record has the voters", || async {
        let record = record(objects)?;
        for home in homes {
            ensure!(
                record["seats"][home.node.name()]["state"] == "Voter",
                "{record}\n{}",
                tail(home)
            );
            ensure!(
                home.cli(&["get", "networkpolicies"])
                    .await?
                    .contains("kept")
            );
        }
        let labelled = objects.list_nodes(true)["items"].as_array().unwrap().len();
        Ok((labelled == homes.len()).then_some(()))
    })
    .await?;
    homes[0].until_voters(&Vec::from_iter(homes)).await;
    Ok(record(objects)?["generation"].as_u64().unwrap())
}

pub(crate) async fn apply(machine: &Machine<'_>, name: &str) -> Result<()> {
    let manifest = machine.folder.join("policy.yaml");
    std::fs::write(&manifest, POLICY.replace("kept", name))?;
    until("the policy is applied", || async {
        machine
            .cli(&["apply", "-f", manifest.to_str().unwrap()])
            .await
            .map(|_| Some(()))
    })
    .await
}

fn has_data_aside(machine: &Machine<'_>) -> bool {
    let mut entries = std::fs::read_dir(machine.folder.join("data"))
        .unwrap()
        .flatten();
    entries.any(|entry| entry.path().join("identity").exists())
}

/// Adds or deletes the routes that cut `side` off from these addresses.
async fn blackhole(verb: &str, side: &[Machine<'_>], addresses: &[String]) -> Result<()> {
    for machine in side {
        for address in addresses {
            run(machine
                .node
                .command(Path::new("ip"))
                .args(["route", verb, "blackhole", address]))
            .await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_replaces_two_deleted_replicas_that_keep_their_quorum() -> Result<()> {
    let lab = Lab::build(LabConfig::one_cluster(5)?).await?;
    let (objects, machines) = kubernetes(&lab, 3);
    let (deleted, homes) = machines.split_at(2);
    let mut pods = kubelets(&objects, &machines[..3]);
    apply(&homes[0], "kept").await?;
    let first = until_healed(&objects, &machines[..3]).await?;

    let api = ["172.30.1.1".to_owned()];
    let others = Vec::from_iter(homes.iter().map(|home| home.node.underlay_addresses().0));
    blackhole("add", deleted, &[&api[..], &others].concat()).await?;
    apply(&deleted[0], "doomed").await?;
    // Neither the partition nor the loss of a minority starts a generation.
    objects.delete(&node_path(&deleted[0]));
    pods.push(kubelet(&objects, 0, &homes[1]));
    until_said(&homes[1], "no quorum").await?;
    assert_eq!(record(&objects)?["generation"], first);

    let node = objects.delete(&node_path(&deleted[1]));
    pods.push(kubelet(&objects, 1, &homes[2]));
    let second = until_healed(&objects, homes).await?;
    assert!(second > first && log(&homes[0]).contains("new group from this replica's data"));

    // A sidecar restores only a record that it has seen with all voters.
    for home in homes {
        until_said(
            home,
            &format!("generation {second} has a quorum; voters: 3"),
        )
        .await?;
    }
    objects.delete(MAP);
    until("the deleted ConfigMap is restored", || async {
        Ok(objects.below(MAP).pop())
    })
    .await?;

    // They never reach Kubernetes again, and their kubelets restart them.
    deleted[0].cli(&["get", "networkpolicies"]).await?;
    blackhole("del", deleted, &others).await?;
    for machine in deleted {
        until_said(machine, "has replaced").await?;
    }
    pods.drain(..2);
    let error = run(&mut deleted[0].server()).await.unwrap_err();
    assert!(format!("{error:#}").contains("has replaced"), "{error:#}");

    // One returns with its old data and label, and gets a pod.
    blackhole("del", deleted, &api).await?;
    objects.put(&node_path(&deleted[1]), node);
    pods.pop();
    objects.delete(&node_path(&homes[2]));
    pods.push(kubelet(&objects, 1, &deleted[1]));
    assert_eq!(until_healed(&objects, &machines[1..4]).await?, second);
    assert!(has_data_aside(&deleted[1]));
    assert!(
        !deleted[1]
            .cli(&["get", "networkpolicies"])
            .await?
            .contains("doomed")
    );
    drop(pods);
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_whose_nodes_get_new_addresses_stay_the_same_group() -> Result<()> {
    let lab = Lab::build(LabConfig::one_cluster(3)?).await?;
    let (objects, homes) = kubernetes(&lab, 3);
    let mut pods = kubelets(&objects, &homes);
    apply(&homes[0], "kept").await?;
    let generation = until_healed(&objects, &homes).await?;
    for (first, moved) in [(100, &homes[2..]), (110, &homes[..])] {
        let addresses =
            Vec::from_iter((first..first + moved.len()).map(|host| format!("172.30.1.{host}")));
        for (home, address) in moved.iter().zip(&addresses) {
            for change in ["flush".to_owned(), format!("add {address}/24")] {
                let line = format!("-4 address {change} dev eth0");
                run(home.node.command(Path::new("ip")).args(line.split(' '))).await?;
            }
            let patch =
                json!({"status": {"addresses": [{"type": "InternalIP", "address": address}]}});
            objects
                .answer("PATCH", &node_path(home), patch.to_string().as_bytes())
                .await;
        }
        // The machines restart.
        for replica in homes.len() - moved.len()..homes.len() {
            pods[replica].shutdown().await;
            pods[replica] = kubelet(&objects, replica, &homes[replica]);
        }
        for home in moved {
            until("the group has the new addresses", || async {
                let members = home.cli(&["member", "list"]).await?;
                ensure!(
                    addresses
                        .iter()
                        .all(|address| members.contains(address.as_str())),
                    "{members}\n{}",
                    tail(home)
                );
                Ok(Some(()))
            })
            .await?;
        }
        apply(&homes[2], &format!("after-{first}")).await?;
        assert_eq!(until_healed(&objects, &homes).await?, generation);
    }
    assert!(!homes.iter().any(has_data_aside));
    drop(pods);
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

/// The group loses all its Nodes, and then all its disks. With `released`, those programs have started it.
pub(crate) async fn lose_all(replicas: usize, released: Option<&Path>) -> Result<()> {
    let lab = Lab::build(LabConfig::one_cluster(2 * replicas)?).await?;
    let (objects, mut machines) = kubernetes(&lab, replicas);
    let (old, new) = machines.split_at_mut(replicas);
    for machine in old.iter_mut() {
        machine.programs = released.unwrap_or(machine.node.binaries()).to_owned();
    }
    let servers = join_all(old.iter().map(Machine::start)).await;
    apply(&old[0], "kept").await?;
    let mut pods = Vec::new();
    for (replica, server) in servers.into_iter().enumerate() {
        old[replica].until_voters(&Vec::from_iter(&*old)).await;
        server.stop(Signal::SIGTERM).await?;
        old[replica].programs = old[replica].node.binaries().to_owned();
        pods.push(kubelet(&objects, replica, &old[replica]));
    }
    let first = until_healed(&objects, old).await?;
    assert_ne!(first, 0);
    // It returns once the copy is written.
    apply(&old[0], "later").await?;

    drop(pods);
    for machine in &*old {
        assert!(!has_data_aside(machine));
        objects.delete(&node_path(machine));
    }
    let pods = kubelets(&objects, new);
    let second = until_healed(&objects, new).await?;

    for (mut pod, machine) in pods.into_iter().zip(&*new) {
        pod.shutdown().await;
        std::fs::rename(machine.folder.join("data"), machine.folder.join("lost"))?;
    }
    let pods = kubelets(&objects, new);
    assert!(first < second && second < until_healed(&objects, new).await?);

    // The copy alone shows that this is no first start.
    for mut pod in pods {
        pod.shutdown().await;
    }
    objects.delete(MAP);
    objects.delete(&format!("{MESH}/secrets/clustermesh-ca"));
    let error = run(&mut new[0].of_pod("setup")).await.unwrap_err();
    assert!(format!("{error:#}").contains("was deleted"), "{error:#}");
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_replica_or_three_return_from_the_copy() -> Result<()> {
    lose_all(1, None).await?;
    lose_all(3, None).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_replica_that_starts_without_a_quorum_joins_once_there_is_one() -> Result<()> {
    let lab = Lab::build(LabConfig::one_cluster(3)?).await?;
    let (objects, homes) = kubernetes(&lab, 3);
    let pods = kubelets(&objects, &homes);
    apply(&homes[0], "kept").await?;
    let generation = until_healed(&objects, &homes).await?;
    drop(pods);
    // Without sidecars, nothing notes the removal.
    let servers = join_all(homes[..2].iter().map(Machine::start)).await;
    until("the replica is removed", || async {
        homes[0]
            .cli(&["member", "remove", homes[2].node.name()])
            .await
            .map(Some)
    })
    .await?;
    drop(servers);
    std::fs::remove_file(homes[2].folder.join("log"))?;
    let removed = kubelet(&objects, 2, &homes[2]);
    until_said(&homes[2], "the server may start").await?;
    let pods = kubelets(&objects, &homes[..2]);
    assert_eq!(until_healed(&objects, &homes).await?, generation);
    assert!(has_data_aside(&homes[2]));
    drop((removed, pods));
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_programs_keys_move_with_a_drain_and_are_given_up_only_with_consent() -> Result<()> {
    let lab = Lab::build(LabConfig::one_cluster(3)?).await?;
    let (objects, machines) = kubernetes(&lab, 1);
    let etcd = async |machine: &Machine<'_>, call: &str, body: &str| {
        let mut curl = machine.node.command(Path::new("curl"));
        curl.current_dir(machine.folder.join("out"))
            .args(
                "--fail --noproxy * --cacert ca.crt --cert operator.crt --key operator.key"
                    .split(' '),
            )
            .args(["--data", body])
            .arg(format!("https://127.0.0.1:12379/v3/{call}"));
        anyhow::Ok(String::from_utf8(run(&mut curl).await?.stdout)?)
    };
    let pod = kubelet(&objects, 0, &machines[0]);
    apply(&machines[0], "kept").await?;
    let key = r#"{"key": "b3RoZXI="}"#;
    etcd(&machines[0], "kv/put", key).await?;
    let user = r#"{"name": "alice", "options": {"no_password": true}}"#;
    etcd(&machines[0], "auth/user/add", user).await?;
    objects.cordon(machines[0].node, true);
    let evicted = json!({"metadata": {"deletionTimestamp": "2020-01-01T00:00:00Z"}});
    objects.put(&format!("{MESH}/pods/clustermesh-server-0"), evicted);
    run(machines[0]
        .of_pod("hand-over")
        .env("POD_NAME", "clustermesh-server-0"))
    .await?;
    drop(pod);
    let pod = kubelet(&objects, 0, &machines[1]);
    let generation = until_healed(&objects, &machines[1..2]).await?;
    assert!(
        etcd(&machines[1], "kv/range", key)
            .await?
            .contains("b3RoZXI=")
    );

    drop(pod);
    objects.delete(&node_path(&machines[1]));
    let pod = kubelet(&objects, 0, &machines[2]);
    until_said(&machines[2], "waiting: all replicas have lost their data").await?;
    assert!(log(&machines[2]).contains("lacks etcd users and other programs' keys"));
    let consent = json!({"metadata": {"annotations": {"clustermesh.io/accept-data-loss": generation.to_string()}}});
    objects
        .answer("PATCH", MAP, consent.to_string().as_bytes())
        .await;
    until_healed(&objects, &machines[2..]).await?;
    drop(pod);
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

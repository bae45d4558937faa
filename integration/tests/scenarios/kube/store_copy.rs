//! The store's copy in Secrets, of an API server that the test plays.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::SystemTime;

use anyhow::{Result, ensure};
use clustermesh_ca::{Authority, CA_LIFE, Profile, Subject};
use clustermesh_integration::kube::fake::{ApiServer, failure, serve};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{ip_batch, run};
use clustermesh_integration::lab::machine::Machine as Vm;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::{self, Streams};
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use clustermesh_rpc::v1::HistoryResponse;
use nix::sys::signal::Signal;
use prost::Message as _;
use rand::distr::{Alphanumeric, SampleString as _};
use serde_json::{Value, json};
use tokio::process::Command;

use super::chart_servers::{Machine, Objects};
use crate::machines::moved_server::start_on_node;

const MESH: &str = "/api/v1/namespaces/mesh";
const HEAD: &str = "/api/v1/namespaces/mesh/secrets/clustermesh-store";
const HEADER: &str = "clustermesh.io/copy";

struct Api {
    objects: Objects,
    is_down: AtomicBool,
    /// Refuses the last call of a write.
    refuses_commits: AtomicBool,
    writes: AtomicUsize,
}

impl ApiServer for Api {
    async fn answer(&self, method: &str, url: &str, body: &[u8]) -> Option<(u16, Value)> {
        if self.is_down.load(SeqCst)
            || (self.refuses_commits.load(SeqCst) && String::from_utf8_lossy(body).contains(HEADER))
        {
            return Some(failure(503));
        }
        self.writes.fetch_add((method != "GET").into(), SeqCst);
        self.objects.answer(method, url, body).await
    }
}

fn header(objects: &Objects) -> Value {
    let head = objects.below(HEAD).remove(0);
    serde_json::from_str(head["metadata"]["annotations"][HEADER].as_str().unwrap()).unwrap()
}

/// Restarts the servers with a copy, as an upgrade does.
async fn enable(cluster: &mut Cluster) -> Result<Arc<Api>> {
    let api = Arc::new(Api {
        objects: Objects::of(&[]),
        is_down: false.into(),
        refuses_commits: false.into(),
        writes: 0.into(),
    });
    let address: SocketAddr = "172.30.1.1:8001".parse()?;
    serve(cluster.router_netns(), address, Arc::clone(&api))?;
    cluster.edit_server_config(|config| {
        let config = config.replace("settle_seconds = 0\n", "");
        format!("{config}\n[store_copy]\nurl = 'http://{address}'\nnamespace = 'mesh'\naccount_dir = ''\n")
    })?;
    cluster.open_enrolment().await?;
    Ok(api)
}

async fn lose_all_replicas(cluster: &mut Cluster) -> Result<()> {
    cluster.stop_server(Signal::SIGKILL).await?;
    for replica in cluster.replicas() {
        std::fs::remove_dir_all(replica.data())?;
    }
    Ok(())
}

/// The controller's manifest of a pod.
fn pod(name: &str) -> String {
    workload(name, name).replace("metadata:\n", "metadata:\n  owner: kubernetes\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn vms_revocations_and_traffic_outlast_an_empty_store_and_an_older_one() -> Result<()> {
    let mut lab = Lab::running(LabConfig {
        agents_per_cluster: 2,
        ..LabConfig::one_cluster(4)?
    })
    .await?;
    let snapshot = lab.folder().join("older.db").display().to_string();
    let a = lab.cluster_mut(0);
    let of_controller = pod("web-0") + &pod("web-1");
    a.apply(&(workload("own", "own") + &of_controller)).await?;
    let api = enable(a).await?;
    let (mut pods, mut servers, mut vms) = (Vec::new(), Vec::new(), Vec::new());
    let line = a
        .run_cli(&[
            "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=db", "--uses", "2",
        ])
        .await?;
    for place in 0..2 {
        pods.push(
            a.node(place)
                .add_pod(NAMESPACE, &format!("web-{place}"))
                .await?,
        );
        servers.push(encrypted::serve(&pods[place], "serve").await?);
        vms.push(Vm::boot(a.node(2 + place), &format!("db-{place}")).await?);
        vms[place].paste(line.trim()).await?;
        if place == 0 {
            a.run_cli(&["snapshot", "save", &snapshot]).await?;
        }
    }
    a.wait_converged().await?;
    let streams = Streams::begin(&pods).await?;
    a.run_cli(&["vm", "revoke", "db-0"]).await?;
    let state = async |a: &Cluster| {
        let workloads = a.store()?.list("clustermesh.io/workloads/").await?;
        let workloads = Vec::from_iter(workloads.into_iter().map(|kv| kv.value));
        anyhow::Ok((
            a.machines().await?,
            a.run_cli(&["vm", "token", "list", "-o", "json"]).await?,
            workloads,
        ))
    };
    let before = state(a).await?;
    let revocation = async |a: &Cluster| {
        let found = a.run_cli(&["history", "vm/db-0", "-o", "json"]).await?;
        let found: serde_json::Value = serde_json::from_str(&found)?;
        anyhow::Ok(
            found["entries"]
                .as_array()
                .into_iter()
                .flatten()
                .find(|of| of["action"] == "revoked")
                .cloned(),
        )
    };
    let recorded = until("the revocation's entry", || revocation(a)).await?;
    until("the history's copy has it", || async {
        let secret = api
            .objects
            .below(&format!("{HEAD}-history"))
            .pop()
            .unwrap_or_default();
        let stored = secret["data"]["entries.pb"].as_str().unwrap_or_default();
        let stored = base64::Engine::decode(&base64::engine::general_purpose::STANDARD, stored)?;
        let entries = HistoryResponse::decode(&*stored)?.entries;
        Ok(entries.into_iter().find(|of| of.action == "revoked"))
    })
    .await?;

    for has_snapshot in [false, true] {
        lose_all_replicas(a).await?;
        if has_snapshot {
            let data = a.replica(0).data().display().to_string();
            a.run_cli(&[
                "snapshot",
                "restore",
                &snapshot,
                "--data-dir",
                &data,
                "--name",
                "r1",
                "--cluster",
                "a",
            ])
            .await?;
        }
        a.restart_server().await?;
        assert_eq!(a.machines().await?[0]["state"], "revoked");
        assert_eq!(
            until("the history is back", || revocation(a)).await?,
            recorded
        );
        until("all is as before", || async {
            a.apply(&of_controller).await?;
            let now = state(a).await?;
            ensure!(now == before, "{now:?}, not {before:?}");
            Ok(Some(()))
        })
        .await?;
        a.wait_converged().await?;
        pods[0]
            .ping(before.0[1]["addresses"][0].as_str().unwrap())
            .await?;
    }
    streams.finish_without_outage().await?;
    assert_eq!(header(&api.objects)["lacks"], json!([]));
    drop((servers, vms));
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_serves_the_peer_until_a_server_on_an_unknown_host_calls_it_back() -> Result<()> {
    const FIREWALL: &str = "nft 'table inet closed { chain in { type filter hook input priority 0; tcp dport 4247 drop; }; }'";
    let mut lab = Lab::running(LabConfig {
        nodes_per_cluster: 3,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two()?
    })
    .await?;
    let a = lab.cluster_mut(0);
    let url = format!("https://{}:2379", a.replica(0).address());
    a.edit_server_config(|config| format!("client_urls = ['{url}']\n{config}"))?;
    let api = enable(a).await?;
    let vm = Vm::boot(a.node(1), "db-0").await?;
    let _serves = vm.serve(5432)?;
    vm.paste(FIREWALL).await?;
    let line = a
        .run_cli(&[
            "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=db",
        ])
        .await?;
    vm.paste(line.trim()).await?;
    let service = format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nspec: {{selector: {{app: db}}, ports: [{{name: sql, port: 5432}}]}}\n\
         metadata: {{namespace: {NAMESPACE}, name: db, annotations: {{service.cilium.io/global: 'true'}}}}\n"
    );
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    a.apply(&service).await?;
    b.apply(&service).await?;
    b.apply(&workload("web", "web")).await?;
    let client = b.node(0).add_pod(NAMESPACE, "web").await?;
    let to = format!("{}:5432", b.service_address(NAMESPACE, "db", false).await?);
    let ask = async || {
        let report = client
            .traffic(&[
                "probe",
                "--to",
                &to,
                "--attempts",
                "3",
                "--timeout-ms",
                "5000",
            ])
            .await?;
        ensure!(report["ok"] == 3, "{report}");
        Ok(())
    };
    until("the peer reaches the VM", || async {
        ask().await.map(Some)
    })
    .await?;
    let until_raised = async |a: &Cluster, host: &str, expected: &[&str]| {
        let endpoint = format!("--endpoint=https://{host}:2379");
        until("the VM has these conditions", || async {
            let status: Value =
                serde_json::from_str(&a.run_cli(&["status", "-o", "json", &endpoint]).await?)?;
            let all = status["conditions"].as_array().into_iter().flatten();
            let codes = all
                .filter(|found| found["nodes"] == json!(["db-0"]))
                .filter_map(|found| found["code"].as_str());
            ensure!(
                codes
                    .filter(|code| code.starts_with("vm-"))
                    .eq(expected.iter().copied()),
                "{status}"
            );
            Ok(Some(()))
        })
        .await
    };
    let (old, (new, _)) = (
        a.replica(0).address().to_owned(),
        a.node(2).underlay_addresses(),
    );
    until_raised(a, &old, &["vm-no-stable-address"]).await?;
    // This returns once the copy has the VM's readiness.
    a.apply(&service).await?;

    let a = lab.cluster_mut(0);
    lose_all_replicas(a).await?;
    a.node_mut(0).stop_agent(Signal::SIGKILL).await?;
    ip_batch(Some(a.server_netns()), "link set eth0 down\n").await?;
    a.edit_server_config(|config| {
        config.replace("[cluster]\n", "[cluster]\nsettle_seconds = 1\n")
    })?;
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let server = start_on_node(a, 2, &old).await?;
    until(
        "the peer has dropped the lost node, but not the VM",
        || async {
            let nodes = b.store()?.list("cilium/cache/nodes/v1/a/").await?;
            Ok((nodes.len() == 1).then_some(()))
        },
    )
    .await?;
    b.wait_converged().await?;
    until_raised(a, &new, &["vm-not-returned"]).await?;
    ask().await?;

    // A backup is restored elsewhere. With another CA and no peer, only the VM can tell it of the original.
    let (objects, restored) = site(a, 2)?;
    let ca = Authority::create("a", SystemTime::now())?;
    create_secret(
        &objects,
        "clustermesh-ca",
        &[("ca.crt", &ca.certificate), ("ca.key", &ca.key)],
    )
    .await?;
    create_secret(&objects, "clustermesh-peers", &[]).await?;
    let mut backup = api.objects.below(HEAD).remove(0);
    backup["metadata"]["uid"] = "restored".into();
    objects.put(HEAD, backup);
    assert_refused(&restored, "original-gone=true").await;

    vm.paste("nft delete table inet closed").await?;
    until_raised(a, &new, &[]).await?;
    vm.paste(&format!(
        "grep -F {new} /var/lib/clustermesh/vm/membership.json"
    ))
    .await?;
    ask().await?;
    assert_refused(&restored, "VM db-0 has a session").await;
    drop((server, vm));
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vanished_node_is_dropped_and_evacuations_stay() -> Result<()> {
    let mut lab = Lab::running(LabConfig::one_cluster(3)?).await?;
    let a = lab.cluster_mut(0);
    let of_controller = pod("web-0") + &pod("web-1");
    a.apply(&of_controller).await?;
    let (mut pods, mut servers) = (Vec::new(), Vec::new());
    for place in 0..2 {
        pods.push(
            a.node(place)
                .add_pod(NAMESPACE, &format!("web-{place}"))
                .await?,
        );
        servers.push(encrypted::serve(&pods[place], "serve").await?);
    }
    let api = enable(a).await?;
    let report_applied = async |a: &Cluster, unregistered: &str| {
        let value = format!(
            "{} {unregistered}",
            header(&api.objects)["stamp"]["writer"]["storeId"]
        );
        a.store()?
            .put("clustermesh.io/alloc/kubernetes-applied", value)
            .await
    };
    let choices = async |a: &Cluster| {
        let status: Value =
            serde_json::from_slice(&a.try_cli(&["status", "-o", "json"]).await?.stdout)?;
        ensure!(status["evacuations"][0].is_object(), "{status}");
        Ok(status["evacuations"].clone())
    };
    a.run_cli(&["evacuate", "a"]).await?;
    a.wait_converged().await?;
    let before = choices(a).await?;
    let streams = Streams::begin(&pods).await?;

    lose_all_replicas(a).await?;
    a.node_mut(2).stop_agent(Signal::SIGKILL).await?;
    a.restart_server().await?;
    a.apply(&of_controller).await?;
    report_applied(a, "n1 n2 n3").await?;
    until("only the third node is awaited", || async {
        let record = a.store()?.get("clustermesh.io/awaited-nodes").await?;
        let record = String::from_utf8(record.unwrap_or_default())?;
        Ok(record.split(' ').skip(1).eq(["n3"]).then_some(()))
    })
    .await?;
    a.until_wait_fails("retained").await?;
    // Its Node is deleted.
    report_applied(a, "").await?;
    until("nothing is retained", || async {
        a.wait_converged().await.map(Some)
    })
    .await?;
    assert_eq!(choices(a).await?, before);
    streams.finish_without_outage().await?;
    drop(servers);
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_copy_stays_whole_and_commands_say_when_it_is_pending() -> Result<()> {
    let mut lab = Lab::running(LabConfig {
        agents_per_cluster: 0,
        replicas: 3,
        ..LabConfig::one_cluster(1)?
    })
    .await?;
    let a = lab.cluster_mut(0);
    let api = enable(a).await?;
    let warning = async |a: &Cluster| {
        let output = a.try_cli(&["vm", "token", "create"]).await?;
        ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stderr)?.contains("is pending"))
    };
    let until_copied = async |a: &Cluster| {
        until("a command is confirmed", || async {
            Ok((!warning(a).await?).then_some(()))
        })
        .await
    };
    let tokens = async |a: &Cluster| a.run_cli(&["vm", "token", "list", "-o", "json"]).await;
    // The first pod waits until the store has settled, which is a change of its own.
    a.apply(&pod("web-0")).await?;
    until_copied(a).await?;
    let writes = api.writes.load(SeqCst);
    a.apply(&pod("web-1")).await?;
    assert_eq!(api.writes.load(SeqCst), writes);

    api.is_down.store(true, SeqCst);
    a.stop_server(Signal::SIGKILL).await?;
    a.restart_server().await?;
    assert!(warning(a).await?);
    until("status names the copy", || async {
        let output = a.try_cli(&["status", "-o", "json"]).await?;
        Ok(String::from_utf8(output.stdout)?
            .contains("store-copy-pending")
            .then_some(()))
    })
    .await?;
    api.is_down.store(false, SeqCst);

    let large = |number: u8| {
        let noise = Alphanumeric.sample_string(&mut rand::rng(), 190_000);
        workload(&format!("large-{number}"), "large").replace(
            "metadata:\n",
            &format!("metadata:\n  annotations: {{noise: x{noise}}}\n"),
        )
    };
    a.apply(&String::from_iter((0..6).map(large))).await?;
    a.store()?.put("/registry/other", "").await?;
    until_copied(a).await?;
    assert!(api.objects.below(HEAD).len() > 1);
    assert_eq!(
        header(&api.objects)["lacks"],
        json!(["other programs' keys"])
    );

    // A small change leaves the parts alone.
    let base = header(&api.objects)["baseWrite"].clone();
    until_copied(a).await?;
    assert!(base != "" && header(&api.objects)["baseWrite"] == base);

    // The replicas are lost between the parts of a write and its head.
    let confirmed = tokens(a).await?;
    api.refuses_commits.store(true, SeqCst);
    a.apply(&large(6)).await?;
    assert!(warning(a).await?);
    lose_all_replicas(a).await?;
    api.refuses_commits.store(false, SeqCst);
    a.restart_server().await?;
    assert_eq!(tokens(a).await?, confirmed);
    assert_eq!(a.store()?.list("clustermesh.io/workloads/").await?.len(), 6);
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

/// A Kubernetes cluster of one node.
fn site(cluster: &Cluster, place: usize) -> Result<(Arc<Objects>, Machine<'_>)> {
    let (name, id) = (cluster.name(), cluster.id());
    let address: SocketAddr = format!("172.30.{id}.1:800{place}").parse()?;
    let objects = Arc::new(Objects::of(&cluster.nodes()[place..=place]));
    serve(cluster.router_netns(), address, Arc::clone(&objects))?;
    let flags = format!("--cluster {name} --cluster-id {id} --pod-cidr 10.{id}.0.0/16");
    Ok((objects, Machine::new(cluster.node(place), address, &flags)))
}

async fn create(objects: &Objects, kind: &str, object: Value) {
    let answer = objects
        .answer(
            "POST",
            &format!("{MESH}/{kind}"),
            object.to_string().as_bytes(),
        )
        .await;
    assert_eq!(answer.unwrap().0, 201);
}

async fn create_secret(objects: &Objects, name: &str, entries: &[(&str, &str)]) -> Result<()> {
    let (mut data, file) = (json!({}), tempfile::NamedTempFile::new()?);
    for (key, text) in entries {
        std::fs::write(&file, text)?;
        let encoded = run(Command::new("base64").arg("--wrap=0").arg(file.path())).await?;
        data[*key] = String::from_utf8(encoded.stdout)?.into();
    }
    create(
        objects,
        "secrets",
        json!({"metadata": {"name": name}, "data": data}),
    )
    .await;
    Ok(())
}

async fn assert_refused(restored: &Machine<'_>, evidence: &str) {
    let error = format!(
        "{:#}",
        run(&mut restored.of_pod("setup")).await.unwrap_err()
    );
    assert!(
        error.contains("still running") && error.contains(evidence),
        "{error}"
    );
}

async fn until_synced(machine: &Machine<'_>) -> Result<()> {
    until("the peer is synced", || async {
        machine.cli(&["status", "--wait"]).await.map(|_| Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_objects_starts_in_a_new_cluster_but_not_beside_its_original() -> Result<()> {
    let lab = Lab::build(LabConfig::two_by_two()?).await?;
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let [(of_original, original), (of_new, new), (of_peer, peer)] =
        [site(a, 0)?, site(a, 1)?, site(b, 0)?];
    let mut entry = Value::Null;
    for (cluster, objects, other, of_other) in [
        (a, &of_original, "b", &of_peer),
        (b, &of_peer, "a", &of_original),
    ] {
        let (id, now) = (cluster.id(), SystemTime::now());
        let ca = Authority::create(cluster.name(), now)?;
        create_secret(
            objects,
            "clustermesh-ca",
            &[("ca.crt", &ca.certificate), ("ca.key", &ca.key)],
        )
        .await?;
        let issued = Authority::load(&ca)?.issue(
            None,
            Subject::new(Profile::Peer, other, other),
            now,
            CA_LIFE,
        )?;
        entry = json!({
            "id": id, "podCidrs": [format!("10.{id}.0.0/16")], "endpoints": [format!("https://{}:12379", cluster.node(0).underlay_addresses().0)],
            "ca": ca.certificate, "certificate": issued.certificate, "key": issued.key
        });
        create_secret(
            of_other,
            "clustermesh-peers",
            &[(cluster.name(), &entry.to_string())],
        )
        .await?;
    }
    let (server, peer_server) = tokio::join!(original.start(), peer.start());
    until_synced(&peer).await?;
    until_synced(&original).await?;
    let manifest = lab.folder().join("kept.yaml");
    std::fs::write(&manifest, workload("kept", "kept"))?;
    let snapshot = lab.folder().join("empty.db").display().to_string();
    original.cli(&["snapshot", "save", &snapshot]).await?;
    original
        .cli(&["apply", "-f", manifest.to_str().unwrap()])
        .await?;
    for kind in ["secrets", "configmaps"] {
        for mut object in of_original.below(&format!("{MESH}/{kind}/")) {
            let path = format!(
                "{MESH}/{kind}/{}",
                object["metadata"]["name"].as_str().unwrap()
            );
            object["metadata"]["uid"] = "restored".into();
            of_new.put(&path, object);
        }
    }

    let is_refused = async |evidence: &str| assert_refused(&new, evidence).await;
    is_refused("its server has answered").await;
    // Behind NAT, only the peer reaches the original.
    let mut hidden = header(&of_new);
    hidden["servers"] = json!(["https://127.0.0.1:1"]);
    let retry = json!({"metadata": {"annotations": {HEADER: hidden.to_string(), "clustermesh.io/original-seen": null}}}).to_string();
    of_new.answer("PATCH", HEAD, retry.as_bytes()).await;
    is_refused("peer b").await;
    // Only the copy knows where the peer is now.
    let peers = format!("{MESH}/secrets/clustermesh-peers");
    let connected = of_new.delete(&peers);
    entry["endpoints"] = json!(["https://127.0.0.1:1"]);
    create_secret(&of_new, "clustermesh-peers", &[("b", &entry.to_string())]).await?;
    of_new.answer("PATCH", HEAD, retry.as_bytes()).await;
    is_refused("peer b").await;
    // Every address in the backup is outdated.
    let route = |verb: &str| format!("route {verb} unreachable 172.30.{}.0/24\n", b.id());
    ip_batch(Some(a.node(1).netns()), &route("add")).await?;
    of_new.answer("PATCH", HEAD, retry.as_bytes()).await;
    is_refused("original-gone=true").await;
    let consent =
        json!({"metadata": {"annotations": {"clustermesh.io/original-gone": "true"}}}).to_string();
    of_new.answer("PATCH", HEAD, consent.as_bytes()).await;
    run(&mut new.of_pod("setup")).await?;
    // Consent does not overrule a peer.
    ip_batch(Some(a.node(1).netns()), &route("del")).await?;
    is_refused("peer b").await;
    of_new
        .answer("PATCH", HEAD, consent.replace("true", "false").as_bytes())
        .await;
    of_new.put(&peers, connected);
    server.stop(Signal::SIGKILL).await?;
    is_refused("peer b").await;

    of_new.answer("PATCH", HEAD, retry.as_bytes()).await;
    let server = new.start().await;
    assert!(new.cli(&["get", "identities"]).await?.contains("kept"));
    assert!(
        !of_new.below(HEAD)[0]["metadata"]["annotations"]["clustermesh.io/original-gone"]
            .is_string()
    );
    until_synced(&new).await?;
    until_synced(&peer).await?;
    assert!(
        new.cli(&["status"])
            .await?
            .contains("lacks later revocations")
    );

    // An operator undoes the change with a snapshot.
    server.stop(Signal::SIGKILL).await?;
    let data = new.folder.join("data").display().to_string();
    std::fs::remove_dir_all(&data)?;
    new.cli(&[
        "snapshot",
        "restore",
        &snapshot,
        "--data-dir",
        &data,
        "--name",
        "n2",
        "--cluster",
        "a",
    ])
    .await?;
    let server = new.start().await;
    assert!(!new.cli(&["get", "identities"]).await?.contains("kept"));
    until("the snapshot raises the warning", || async {
        Ok(new
            .cli(&["status"])
            .await?
            .contains("store-restored")
            .then_some(()))
    })
    .await?;
    drop((server, peer_server));
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

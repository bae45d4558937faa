//! Today's server and agent start on data that a release has stored: Raft log, snapshot, backup and state files.
//! Since 0.2.0 that includes the change history, and the agent's ledger and record cache.
//!
//! The data is recorded in `integration/older/VERSION/data.tar.gz`, so this builds no old program. The records in it are
//! also what servers send to agents and peers. Whether the old programs accept ours, only the live tests show.

mod chart;
mod vm;

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clustermesh_api::ledger::RESERVED_PREFIX;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::sh;
use clustermesh_integration::lab::{Lab, LabConfig, binaries_folder};
use clustermesh_integration::older;
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use clustermesh_rpc::v1::HistoryRequest;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::agents::earlier_lab;
use super::stores::{
    MANIFESTS, SNAPSHOT_LOG_BYTES, assert_password_works, assert_restores, checked, content, fill,
    service, until_known,
};
use crate::releases::test_since;

/// Kinds that 0.1.1 has added.
const LATER_MANIFESTS: &str = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web, namespace: shop}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{from: [{ipBlock: {cidr: 192.0.2.0/24}}], ports: [{port: 8080}]}]
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: api, namespace: shop}
spec:
  endpointSelector: {matchLabels: {app: web}}
  egress: [{toFQDNs: [{matchName: api.example.org}]}]
---
apiVersion: clustermesh.io/v1
kind: EgressGatewayPolicy
metadata: {name: web, namespace: shop}
spec:
  podSelector: {matchLabels: {app: web}}
  destinationCIDRs: [203.0.113.0/24]
  gateways: [{cluster: a, node: n1}]
";

/// Maps that an agent without a server can fill only from its record cache.
const CACHED_MAPS: [&str; 2] = ["nodes", "frontends"];

/// Two clusters of one node. Only the first one is recorded; it holds a copy of the other's records.
fn config() -> LabConfig {
    LabConfig {
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        encryption: "mode = \"all\"",
        ..LabConfig::two_by_two().unwrap()
    }
}

/// The state that an upgrade must keep. `revision` is the store's at the time of the recording.
async fn kept(cluster: &Cluster, revision: i64) -> Value {
    let content = content(&cluster.store().unwrap(), revision).await;
    let records = content.records.iter().map(|record| {
        let key = String::from_utf8_lossy(&record.key);
        (
            key.into_owned(),
            json!([record.mod_revision, record.value.len()]),
        )
    });
    let node = cluster.node(0);
    json!({
        "revision": revision,
        "hash": content.hash,
        "records": records.collect::<serde_json::Map<_, _>>(),
        "pod_cidrs": node.pod_cidrs().await.unwrap(),
        "public_key": node.encryption_status().await.unwrap()["devices"][0]["public_key"],
    })
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Archives paths below `root`.
async fn pack(archive: &Path, root: &Path, paths: &[PathBuf]) -> Result<()> {
    let mut arguments = vec!["--sparse", "-czf", text(archive), "-C", text(root)];
    for path in paths {
        arguments.push(text(path.strip_prefix(root)?));
    }
    sh("tar", &arguments).await.map(drop)
}

/// The change history, with one line for each entry.
async fn history(cluster: &Cluster) -> Result<Vec<String>> {
    let store = cluster.store()?;
    let asked =
        store.call(|client| async move { Ok(client.history(HistoryRequest::default()).await?) });
    let history = asked.await?;
    ensure!(
        history.next_page.is_empty(),
        "the history has a second page"
    );
    let lines = history.entries.iter().map(|entry| {
        let changes = entry.diff.iter();
        let changes =
            changes.map(|change| format!("{}: {} -> {}", change.path, change.before, change.after));
        format!(
            "{} {} {}/{} {} by {} [{}]",
            entry.time_unix_ms,
            entry.revision,
            entry.kind,
            entry.name,
            entry.action,
            entry.author,
            Vec::from_iter(changes).join(", ")
        )
    });
    Ok(lines.collect())
}

/// Most recorded entries are older than the snapshot, so a server cannot make them again from its Raft log.
async fn until_history_has(cluster: &Cluster, recorded: &Value) -> Result<()> {
    until("the recorded history", || async {
        let today = history(cluster).await?;
        for entry in recorded.as_array().unwrap() {
            ensure!(
                today.iter().any(|line| entry == line),
                "{entry} is not in {today:#?}"
            );
        }
        Ok(Some(()))
    })
    .await
}

/// Builds a lab with a release's data, and returns it with the facts that were recorded beside the data. No process runs yet.
async fn unpack(version: &str, config: LabConfig) -> Result<(Lab, Value)> {
    let recorded = older::recorded(version);
    let expected = serde_json::from_slice(&std::fs::read(recorded.join("data.json"))?)?;
    let mut lab = Lab::build(config).await?;
    let archive = recorded.join("data.tar.gz");
    // By the calendar, the record cache and the change history have expired. Old revisions are due for compaction, and the
    // WireGuard key for rotation.
    sh(
        "tar",
        &["--touch", "-xzf", text(&archive), "-C", text(lab.folder())],
    )
    .await?;
    let a = lab.cluster_mut(0);
    a.set_server_sections("[compaction]\nmode = \"off\"\n[history]\ndays = 3650\n");
    a.node_mut(0)
        .set_encryption("mode = \"all\"\nrotate_hours = 0");
    Ok((lab, expected))
}

test_since!(V0_1_0, data_opens_whole);

async fn data_opens_whole(version: &str) -> Result<()> {
    let (mut lab, expected) = unpack(version, config()).await?;
    let found = checked(&binaries_folder().unwrap(), &lab.cluster(0).server_data()).await;
    assert_eq!(found["good"], true, "{found}");
    assert_eq!(found["keys"], expected["keys"], "{found}");
    let snapshot = found["snapshots"][0]["lastIndex"].as_u64().unwrap();
    assert!(found["lastIndex"].as_u64().unwrap() > snapshot, "{found}");

    lab.start().await.unwrap();
    let a = lab.cluster(0);
    let revision = expected["kept"]["revision"].as_i64().unwrap();
    assert_eq!(kept(a, revision).await, expected["kept"]);
    let pod = a.node(0).add_pod(NAMESPACE, "web-0").await.unwrap();
    a.wait_converged().await.unwrap();
    let status = a.node(0).agent_status().await.unwrap();
    assert_eq!(status["refused_records"], json!({}), "{status}");
    assert_eq!(
        status["endpoints"][0]["identity"], expected["identity"],
        "{status}"
    );
    pod.delete().await.unwrap();
    for name in ["workloads.json", "identities.json", "policies.json"] {
        assert!(!a.node(0).state_folder().join(name).exists(), "{name}");
    }
    assert_password_works(&a.store().unwrap()).await;
    let backup = lab.folder().join("backup");
    assert_restores(&lab, text(&backup), &expected["keys"]).await;
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

test_since!(V0_2_0, history_record_cache_and_ledger_open);

/// A program that cannot read one of these goes on without it. So each step leaves it no other source.
async fn history_record_cache_and_ledger_open(version: &str) -> Result<()> {
    let config = LabConfig {
        agents_per_cluster: 0,
        ..config()
    };
    let (mut lab, expected) = unpack(version, config).await?;
    lab.start().await?;
    until_history_has(lab.cluster(0), &expected["history"]).await?;

    // The backup has a copy of the history.
    let restored =
        assert_restores(&lab, text(&lab.folder().join("backup")), &expected["keys"]).await;
    let a = lab.cluster_mut(0);
    a.stop_server(Signal::SIGTERM).await?;
    std::fs::remove_dir_all(a.server_data())?;
    std::fs::rename(restored, a.server_data())?;
    a.restart_server().await?;
    until_history_has(a, &expected["history"]).await?;

    // The node boots without its server.
    a.stop_server(Signal::SIGTERM).await?;
    a.node_mut(0).start_agent().await?;
    until("the cached records are in the eBPF maps", || async {
        let status = a.node(0).agent_status().await?;
        for map in CACHED_MAPS {
            ensure!(
                status["map_entries"][map] == expected["map_entries"][map],
                "{map}: {status}"
            );
        }
        ensure!(status["refused_records"] == json!({}), "{status}");
        Ok(Some(()))
    })
    .await?;

    // An empty store learns from the node's ledger who owns which identity and VIP.
    std::fs::remove_dir_all(a.server_data())?;
    a.restart_server().await?;
    let reservation = format!("{RESERVED_PREFIX}{}", expected["identity"]);
    until("the identity is reserved", || async {
        a.store()?.get(&reservation).await
    })
    .await?;
    a.apply(&workload("first", "first")).await?;
    a.apply(&service("first")).await?;
    a.apply(MANIFESTS).await?;
    assert_eq!(
        a.service_address(NAMESPACE, "web", false).await?,
        expected["vip"]
    );
    let pod = a.node(0).add_pod(NAMESPACE, "web-0").await?;
    let identity = until("the pod's record", || async {
        a.workload_identity(NAMESPACE, "web-0").await.map(Some)
    });
    assert_eq!(identity.await?, expected["identity"]);
    pod.delete().await?;
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes the recordings of the last release"]
async fn record_store_and_node() {
    let recorded = older::recorded(older::LAST);
    let (release, mut lab) = earlier_lab(config()).await;
    // See `opens_and_shares` for the order.
    for place in [0, 1] {
        let cluster = lab.cluster_mut(place);
        cluster.stop_server(Signal::SIGTERM).await.unwrap();
    }
    let small_log = |text| format!("snapshot_log_bytes = {SNAPSHOT_LOG_BYTES}\n{text}");
    lab.cluster(0).edit_server_config(small_log).unwrap();
    for place in [0, 1] {
        let cluster = lab.cluster_mut(place);
        cluster.restart_server().await.unwrap();
        cluster.apply(MANIFESTS).await.unwrap();
        cluster.node(0).add_pod(NAMESPACE, "web-0").await.unwrap();
    }
    let a = lab.cluster(0);
    fill(a).await;
    a.apply(LATER_MANIFESTS).await.unwrap();
    let manifests = super::daemons::manifests("/opt/forbidden");
    a.apply(&manifests).await.unwrap();
    until_known(a, "b", "web").await;
    a.wait_converged().await.unwrap();
    let identity = a.workload_identity(NAMESPACE, "web-0").await.unwrap();
    let mut expected = json!({"identity": identity});
    expected["history"] = history(a).await.unwrap().into();
    expected["vip"] = a
        .service_address(NAMESPACE, "web", false)
        .await
        .unwrap()
        .into();
    let status = a.node(0).agent_status().await.unwrap();
    for map in CACHED_MAPS {
        expected["map_entries"][map] = status["map_entries"][map].clone();
    }
    let backup = lab.folder().join("backup");
    a.run_cli(&["snapshot", "save", text(&backup)])
        .await
        .unwrap();
    expected["kept"] = kept(a, a.revision().await.unwrap()).await;
    let a = lab.cluster_mut(0);
    a.stop_server(Signal::SIGKILL).await.unwrap();
    a.node_mut(0).stop_agent(Signal::SIGTERM).await.unwrap();

    let a = lab.cluster(0);
    expected["keys"] = checked(release.path(), &a.server_data()).await["keys"].take();
    let archive = recorded.join("data.tar.gz");
    std::fs::create_dir_all(&recorded).unwrap();
    let paths = [a.server_data(), a.node(0).state_folder(), backup];
    pack(&archive, lab.folder(), &paths).await.unwrap();
    std::fs::write(recorded.join("data.json"), format!("{expected:#}\n")).unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

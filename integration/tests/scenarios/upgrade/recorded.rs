//! Today's server and agent start on data that a release has stored: Raft log, snapshot, backup and state files.
//!
//! The data is recorded in `integration/older/VERSION/data.tar.gz`, so this builds no old program. The records in it are
//! also what servers send to agents and peers. Whether the old programs accept ours, only the live tests show.

use std::path::Path;

use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::sh;
use clustermesh_integration::lab::{Lab, LabConfig, binaries_folder};
use clustermesh_integration::older;
use clustermesh_integration::scenario::NAMESPACE;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::agents::earlier_lab;
use super::stores::{
    MANIFESTS, SNAPSHOT_LOG_BYTES, assert_password_works, assert_restores, checked, content, fill,
    until_known,
};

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

async fn opens(version: &str) {
    let recorded = older::recorded(version);
    let expected = std::fs::read(recorded.join("data.json")).unwrap();
    let expected: Value = serde_json::from_slice(&expected).unwrap();
    let mut lab = Lab::build(config()).await.unwrap();
    let archive = recorded.join("data.tar.gz");
    sh("tar", &["-xzf", text(&archive), "-C", text(lab.folder())])
        .await
        .unwrap();
    let found = checked(&binaries_folder().unwrap(), &lab.cluster(0).server_data()).await;
    assert_eq!(found["good"], true, "{found}");
    assert_eq!(found["keys"], expected["keys"], "{found}");
    let snapshot = found["snapshots"][0]["lastIndex"].as_u64().unwrap();
    assert!(found["lastIndex"].as_u64().unwrap() > snapshot, "{found}");

    // By the calendar, the recorded history is due for compaction, and the lab's WireGuard key for rotation.
    let a = lab.cluster_mut(0);
    a.set_server_sections("[compaction]\nmode = \"off\"\n");
    a.node_mut(0)
        .set_encryption("mode = \"all\"\nrotate_hours = 0");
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
    assert_password_works(&a.store().unwrap()).await;
    let backup = lab.folder().join("backup");
    assert_restores(&lab, text(&backup), &expected["keys"]).await;
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_0_1_0_opens_whole() {
    opens(older::V0_1_0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_0_1_1_opens_whole() {
    opens(older::V0_1_1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_0_1_2_opens_whole() {
    opens(older::V0_1_2).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes the recording of each release that has none"]
async fn record() {
    for version in older::RELEASES {
        let recorded = older::recorded(version);
        if recorded.join("data.json").exists() {
            continue;
        }
        let (release, mut lab) = earlier_lab(version, config()).await;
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
        if version != older::V0_1_0 {
            a.apply(LATER_MANIFESTS).await.unwrap();
        }
        if version == older::V0_1_2 {
            let manifests = super::daemons::manifests("/opt/forbidden");
            a.apply(&manifests).await.unwrap();
        }
        until_known(a, "b", "web").await;
        a.wait_converged().await.unwrap();
        let identity = a.workload_identity(NAMESPACE, "web-0").await.unwrap();
        let backup = lab.folder().join("backup");
        a.run_cli(&["snapshot", "save", text(&backup)])
            .await
            .unwrap();
        let kept = kept(a, a.revision().await.unwrap()).await;
        let a = lab.cluster_mut(0);
        a.stop_server(Signal::SIGKILL).await.unwrap();
        a.node_mut(0).stop_agent(Signal::SIGTERM).await.unwrap();

        let a = lab.cluster(0);
        let keys = &checked(release.path(), &a.server_data()).await["keys"];
        let archive = recorded.join("data.tar.gz");
        std::fs::create_dir_all(&recorded).unwrap();
        let paths = [a.server_data(), a.node(0).state_folder(), backup];
        let paths = paths
            .each_ref()
            .map(|path| text(path.strip_prefix(lab.folder()).unwrap()));
        let pack = ["--sparse", "-czf", text(&archive), "-C", text(lab.folder())];
        sh("tar", &[&pack[..], &paths].concat()).await.unwrap();
        let expected = json!({"keys": keys, "identity": identity, "kept": kept});
        std::fs::write(recorded.join("data.json"), format!("{expected:#}\n")).unwrap();
        assert_eq!(lab.remove().await, Vec::<String>::new());
    }
}

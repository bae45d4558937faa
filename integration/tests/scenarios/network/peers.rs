//! Records that a peer may not send. They are refused and counted, and do not affect the others. Also clusters whose
//! clocks differ, and one whose certificate is revoked.

use std::path::Path;

use clustermesh_api::limits::{MAX_IDENTITY_LABELS_BYTES, MAX_VALUE_BYTES};
use clustermesh_integration::lab::clock::WallClock;
use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::{all_backends_answer, pods};
use clustermesh_integration::scenario::{
    ip_record, node_record, peer, until, until_peer, workload,
};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

/// First identity of cluster 1 that can be a workload's.
const IDENTITY: u32 = (1 << 16) + 256;
/// An identity of a cluster that is neither of the two.
const FOREIGN_IDENTITY: u32 = (7 << 16) + 256;

/// Difference between the clocks of two clusters.
const AHEAD_SECONDS: i64 = 3_600;

/// Two clusters with servers only.
async fn two_servers() -> Lab {
    let config = LabConfig {
        nodes_per_cluster: 1,
        agents_per_cluster: 0,
        ..LabConfig::two_by_two().unwrap()
    };
    let lab = Lab::running(config).await.unwrap();
    until_peer(lab.cluster(1), "a", |peer| peer["state"] == "synced")
        .await
        .unwrap();
    lab
}

async fn write(lab: &Lab, (key, value): (String, Value)) {
    let store = lab.cluster(0).store().unwrap();
    store.put(&key, value.to_string()).await.unwrap();
}

async fn refused(lab: &Lab, name: &str) -> Value {
    peer(lab.cluster(1), name).await.unwrap()["refusedRecords"].clone()
}

fn node(name: &str, host: u8, pod_network: &str) -> (String, Value) {
    node_record(
        "state",
        ("a", 1),
        name,
        &format!("172.30.1.{host}"),
        pod_network,
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_records_of_a_peer_are_refused_and_counted_and_good_ones_beside_them_copied() {
    let lab = two_servers().await;
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let (at_a, at_b) = (a.store().unwrap(), b.store().unwrap());
    let own_before = at_b.list("cilium/state/").await.unwrap();

    write(&lab, node("w1", 11, "10.1.1.0")).await;
    // Fields that this version does not know are kept, at any depth.
    let (key, mut newer) = ip_record("10.1.1.4", IDENTITY, "172.30.1.11", "web-1");
    newer["FromTheFuture"] = json!({"deep": [1, {"x": null}]});
    newer["clustermesh.io"] = json!({"alsoUnknown": true});
    at_a.put(&key, newer.to_string()).await.unwrap();

    // Values that are not JSON, JSON of another shape, and text that is not UTF-8.
    at_a.put("cilium/state/nodes/v1/a/w2", "{\"Name\":")
        .await
        .unwrap();
    at_a.put("cilium/state/ip/v1/default/10.1.1.5", "[1, 2]")
        .await
        .unwrap();
    at_a.put("cilium/state/services/v1/a/shop/cart", vec![0xff, 0xfe, 0])
        .await
        .unwrap();
    // A value that is too large for its kind.
    let labels = format!(
        "k8s:io.cilium.k8s.policy.cluster=a;k8s:app={};",
        "x".repeat(MAX_IDENTITY_LABELS_BYTES)
    );
    at_a.put(&format!("cilium/state/identities/v1/id/{IDENTITY}"), labels)
        .await
        .unwrap();
    // Identities of another cluster.
    write(
        &lab,
        ip_record("10.1.1.6", FOREIGN_IDENTITY, "172.30.1.11", "thief"),
    )
    .await;
    at_a.put(
        &format!("cilium/state/identities/v1/id/{FOREIGN_IDENTITY}"),
        "k8s:io.cilium.k8s.policy.cluster=a;k8s:app=thief;",
    )
    .await
    .unwrap();
    // Only this machine itself may have the host identity, whatever the address is.
    write(&lab, ip_record("10.1.1.7", 1, "172.30.1.11", "root")).await;
    // Pod CIDRs of this cluster, exactly and as a part. An address whose node does not exist, and one outside every pod
    // CIDR.
    write(&lab, node("w3", 12, "10.2.1.0")).await;
    write(&lab, ip_record("10.1.1.8", IDENTITY, "172.30.1.99", "lost")).await;
    write(
        &lab,
        ip_record("10.2.0.9", IDENTITY, "172.30.1.11", "thief"),
    )
    .await;
    // A record whose name differs from that in its key.
    let (_, misnamed) = node("w5", 14, "10.1.5.0");
    at_a.put("cilium/state/nodes/v1/a/w4", misnamed.to_string())
        .await
        .unwrap();
    // The last record is valid. Once it is there, all others have been checked.
    write(
        &lab,
        ip_record("10.1.1.200", IDENTITY, "172.30.1.11", "web-2"),
    )
    .await;

    let copied = until("the good records", || async {
        let copied = at_b.list("cilium/cache/ip/v1/a/").await?;
        Ok((copied.len() == 2).then_some(copied))
    })
    .await
    .unwrap();
    assert_eq!(
        copied[1].value,
        newer.to_string().into_bytes(),
        "byte for byte"
    );
    let nodes = at_b.list("cilium/cache/nodes/v1/a/").await.unwrap();
    assert_eq!(nodes.len(), 1, "{nodes:?}");
    for kind in ["identities", "services"] {
        let copied = at_b.list(&format!("cilium/cache/{kind}/v1/a/")).await;
        assert!(copied.unwrap().is_empty(), "{kind}");
    }
    assert_eq!(
        refused(&lab, "a").await,
        json!({
            "malformed": 4, "identity-range": 2, "reserved-identity": 1, "not-agreed": 1, "unknown-host": 1,
            "not-owned": 1, "key-mismatch": 1,
        })
    );
    let mut command = command_in(b.server_netns(), None, Path::new("curl"));
    let output = run(command.args(["-sf", "http://127.0.0.1:9962/metrics"])).await;
    let metrics = String::from_utf8_lossy(&output.unwrap().stdout).into_owned();
    assert!(
        metrics.lines().any(|line| line.contains("records_refused")
            && line.contains("cluster=\"a\"")
            && line.contains("reason=\"not-agreed\"")),
        "{metrics}"
    );
    let seen = peer(b, "a").await.unwrap();
    assert_eq!(
        (&seen["state"], &seen["lastError"]),
        (&json!("synced"), &json!(""))
    );
    // This cluster's own records are unchanged.
    let own: Vec<_> = at_b.list("cilium/state/").await.unwrap();
    let keys = |list: &[clustermesh_api::etcd::mvcc::KeyValue]| -> Vec<_> {
        list.iter().map(|record| record.key.clone()).collect()
    };
    assert_eq!(keys(&own), keys(&own_before));
    b.apply(&workload("still-works", "web")).await.unwrap();

    // Corrected records are accepted and no longer counted.
    write(&lab, node("w3", 12, "10.1.3.0")).await;
    at_a.delete("cilium/state/nodes/v1/a/w2").await.unwrap();
    until_peer(b, "a", |peer| {
        peer["refusedRecords"]["not-agreed"].is_null() && peer["refusedRecords"]["malformed"] == 3
    })
    .await
    .unwrap();
    let taken = at_b.get("cilium/cache/nodes/v1/a/w3").await.unwrap();
    assert!(taken.is_some());
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_beyond_the_limit_is_refused_where_it_is_written() {
    let lab = two_servers().await;
    let at_a = lab.cluster(0).store().unwrap();
    let key = "cilium/state/nodes/v1/a/big";
    let error = at_a
        .put(key, vec![b' '; MAX_VALUE_BYTES + 1])
        .await
        .unwrap_err();
    let text = format!("{error:#}");
    assert!(text.contains("request is too large"), "{text}");
    assert_eq!(at_a.get(key).await.unwrap(), None);
    at_a.put(key, vec![b' '; MAX_VALUE_BYTES / 2])
        .await
        .unwrap();
    // The value consists of blanks, so it is no node record. The other side reports that.
    until_peer(lab.cluster(1), "a", |peer| {
        peer["refusedRecords"] == json!({"malformed": 1})
    })
    .await
    .unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pod_cidr_of_one_peer_is_not_given_to_another_until_it_is_free() {
    let mut lab = two_servers().await;
    write(&lab, node("w1", 11, "10.1.1.0")).await;
    let at_b = lab.cluster(1).store().unwrap();
    until("the first owner's node", || async {
        at_b.get("cilium/cache/nodes/v1/a/w1").await
    })
    .await
    .unwrap();

    // A third cluster. The first one's store holds its records, as a hub would.
    let at_a = lab.cluster(0).store().unwrap();
    at_a.put(
        "cilium/cluster-config/c",
        r#"{"id":3,"capabilities":{"syncedCanaries":true,"cached":true}}"#,
    )
    .await
    .unwrap();
    let (key, claim) = node_record("cache", ("c", 3), "x1", "192.0.2.1", "10.1.1.0");
    at_a.put(&key, claim.to_string()).await.unwrap();
    let (key, honest) = node_record("cache", ("c", 3), "x2", "192.0.2.2", "10.3.2.0");
    at_a.put(&key, honest.to_string()).await.unwrap();
    lab.cluster(1)
        .edit_server_config(|text| {
            let peer_a = text.split("[[peers]]").nth(1).unwrap_or_default();
            let peer_c = peer_a
                .replace("name = \"a\"", "name = \"c\"")
                .replace("/b/remote.", "/a/admin.");
            format!("{text}\n[[peers]]{peer_c}")
        })
        .unwrap();
    let b = lab.cluster_mut(1);
    b.stop_server(Signal::SIGTERM).await.unwrap();
    b.restart_server().await.unwrap();
    let b = lab.cluster(1);
    until_peer(b, "c", |peer| peer["nodes"] == 1).await.unwrap();
    until_peer(b, "c", |peer| {
        peer["refusedRecords"] == json!({"overlap": 1})
    })
    .await
    .unwrap();
    let held = at_b.list("cilium/cache/nodes/v1/").await.unwrap();
    let held: Vec<String> = held
        .iter()
        .map(|record| String::from_utf8_lossy(&record.key).into_owned())
        .collect();
    assert_eq!(
        held,
        ["cilium/cache/nodes/v1/a/w1", "cilium/cache/nodes/v1/c/x2"]
    );
    assert_eq!(refused(&lab, "a").await, json!({}));

    // The present owner gives up the range, so the refused claim is checked again.
    at_a.delete("cilium/state/nodes/v1/a/w1").await.unwrap();
    until_peer(lab.cluster(1), "c", |peer| {
        peer["nodes"] == 2 && peer["refusedRecords"] == json!({})
    })
    .await
    .unwrap();

    // A cluster id that another peer already has.
    at_a.put(
        "cilium/cluster-config/c",
        r#"{"id":1,"capabilities":{"syncedCanaries":true,"cached":true}}"#,
    )
    .await
    .unwrap();
    let seen = until_peer(lab.cluster(1), "c", |peer| peer["state"] == "refused")
        .await
        .unwrap();
    let text = seen["lastError"].as_str().unwrap();
    assert!(
        text.contains("peer c has cluster id 1, which peer a has already"),
        "{text}"
    );
    // The peer may still be listing its records again, because its range became free.
    until_peer(lab.cluster(1), "a", |peer| peer["state"] == "synced")
        .await
        .unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_with_our_id_or_another_name_is_refused_with_the_remedy_and_its_copy_kept_out() {
    let mut lab = two_servers().await;
    write(&lab, node("w1", 11, "10.1.1.0")).await;
    let at_b = lab.cluster(1).store().unwrap();
    until("the node", || async {
        at_b.get("cilium/cache/nodes/v1/a/w1").await
    })
    .await
    .unwrap();
    let at_a = lab.cluster(0).store().unwrap();
    let config = "cilium/cluster-config/a";
    let good = at_a.get(config).await.unwrap().unwrap();

    at_a.put(
        config,
        r#"{"id":2,"capabilities":{"syncedCanaries":true,"maxConnectedClusters":255}}"#,
    )
    .await
    .unwrap();
    let seen = until_peer(lab.cluster(1), "a", |peer| peer["state"] == "refused")
        .await
        .unwrap();
    let text = seen["lastError"].as_str().unwrap();
    assert!(
        text.contains("peer a has cluster id 2, which is this cluster's")
            && text.contains("give every cluster its own id"),
        "{text}"
    );
    // The other cluster goes on, and reports that it does not have everything.
    lab.cluster(1).apply(&workload("w", "web")).await.unwrap();
    let wait = lab
        .cluster(1)
        .try_cli(&["status", "--wait", "--timeout", "5s"])
        .await
        .unwrap();
    let said = String::from_utf8_lossy(&wait.stderr).into_owned();
    assert!(!wait.status.success() && said.contains("peer a"), "{said}");

    at_a.put(config, good).await.unwrap();
    until_peer(lab.cluster(1), "a", |peer| peer["state"] == "synced")
        .await
        .unwrap();

    // The peer is configured under a name that differs from its own.
    lab.cluster(1)
        .edit_server_config(|text| text.replace("name = \"a\"", "name = \"other\""))
        .unwrap();
    let b = lab.cluster_mut(1);
    b.stop_server(Signal::SIGTERM).await.unwrap();
    b.restart_server().await.unwrap();
    let seen = until_peer(lab.cluster(1), "other", |peer| peer["state"] == "refused")
        .await
        .unwrap();
    let text = seen["lastError"].as_str().unwrap();
    assert!(
        text.contains("check that the peer's cluster name is really other"),
        "{seen}"
    );
    assert_eq!(seen["nodes"], 0, "{seen}");
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_hears_what_keeps_two_clusters_apart_and_packs_a_report_without_keys() {
    let lab = two_servers().await;
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let (good, wrong) = (file("good.toml"), file("wrong.toml"));
    lab.cluster(1)
        .edit_server_config(|text| {
            std::fs::write(&good, &text).unwrap();
            // Nothing listens on this port, because the server has only one replica.
            std::fs::write(&wrong, text.replace(":2379", ":2380")).unwrap();
            text
        })
        .unwrap();
    let socket = file("no-agent.sock");
    let troubleshoot = async |config: &str| {
        let arguments = ["troubleshoot", "a", "--server-config", config];
        let arguments = [&arguments[..], &["--socket", &socket, "-o", "json"]].concat();
        let asked = lab.cluster(1).try_cli(&arguments).await.unwrap();
        let report: Value = serde_json::from_slice(&asked.stdout).unwrap();
        assert_eq!(report["ok"], asked.status.success(), "{report}");
        report
    };
    let report = troubleshoot(&good).await;
    assert_eq!(report["ok"], true, "{report}");
    let checks = report["checks"].as_array().unwrap();
    for (place, check) in [
        ("server https://", "TLS"),
        ("server https://", "MTU"),
        ("server https://", "rights"),
        ("cluster b", "store"),
        ("peer a", "connection"),
        ("peer a https://", "clock"),
        ("peer a", "features"),
    ] {
        let is_there = checks.iter().any(|found| {
            let at = found["place"].as_str().unwrap();
            at.starts_with(place) && found["check"] == check
        });
        assert!(is_there, "{place} {check}");
    }
    let report = troubleshoot(&wrong).await;
    let checks = report["checks"].as_array().unwrap();
    let wrong: Vec<&Value> = checks.iter().filter(|check| check["ok"] == false).collect();
    assert_eq!(wrong.len(), 1, "{report}");
    assert_eq!(wrong[0]["check"], "TCP", "{report}");

    let dump = file("dump.tar.gz");
    let arguments = ["sysdump", &dump, "--socket", &socket];
    let made = lab.cluster(1).try_cli(&arguments).await.unwrap();
    assert!(made.status.success(), "{made:?}");
    let mut tar = tokio::process::Command::new("tar");
    let text = run(tar.arg("-xzOf").arg(&dump)).await.unwrap().stdout;
    let text = String::from_utf8(text).unwrap();
    for part in ["  status.json, ", "  nodes.json, ", "  metrics-1.txt, "] {
        assert!(text.contains(part), "{part}");
    }
    assert!(text.contains("\"cluster\": \"b\"") && !text.contains("PRIVATE KEY"));
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_whose_clocks_differ_by_an_hour_work_together_and_the_operator_is_told() {
    let config = LabConfig {
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two().unwrap()
    };
    let mut lab = Lab::build(config).await.unwrap();
    let clock = WallClock::new(lab.folder(), "b").await.unwrap();
    clock.set_ahead_seconds(AHEAD_SECONDS).unwrap();
    let b = lab.cluster_mut(1);
    clock.give_to(b.replica_mut(0));
    clock.give_to_node(b.node_mut(0));
    lab.start().await.unwrap();
    let (pods, servers) = pods(&lab).await.unwrap();
    all_backends_answer(&lab, &pods).await.unwrap();
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    for (cluster, peer) in [(a, "b"), (b, "a")] {
        let seen = until_peer(cluster, peer, |peer| peer["state"] == "synced");
        seen.await.unwrap();
        cluster.run_cli(&["evacuate", peer]).await.unwrap();
        cluster
            .run_cli(&["evacuate", peer, "--undo"])
            .await
            .unwrap();
    }

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("server.toml");
    a.edit_server_config(|text| {
        std::fs::write(&file, &text).unwrap();
        text
    })
    .unwrap();
    let (file, socket) = (file.to_str().unwrap(), folder.path().join("no-agent.sock"));
    let asked = ["troubleshoot", "b", "--server-config", file, "-o", "json"];
    let asked = [&asked[..], &["--socket", socket.to_str().unwrap()]].concat();
    let said = a.try_cli(&asked).await.unwrap();
    let report: Value = serde_json::from_slice(&said.stdout).unwrap();
    let checks = report["checks"].as_array().unwrap();
    let wrong: Vec<&Value> = checks.iter().filter(|check| check["ok"] == false).collect();
    assert!(!wrong.is_empty(), "{report}");
    for check in wrong {
        let place = check["place"].as_str().unwrap();
        assert!(place.starts_with("peer b"), "{report}");
        assert_eq!(check["check"], "clock", "{report}");
    }
    for server in servers {
        server.stop(Signal::SIGTERM).await.unwrap();
    }
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_whose_certificate_is_revoked_is_cut_off_until_it_has_a_new_one() {
    let lab = two_servers().await;
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    write(&lab, node("w1", 11, "10.1.1.0")).await;
    let at_b = b.store().unwrap();
    until("the node", || async {
        at_b.get("cilium/cache/nodes/v1/a/w1").await
    })
    .await
    .unwrap();
    let authority = a.authority().unwrap();
    let own = authority.join("b");
    let dev_ca = async |arguments: &[&str]| {
        let mut command = tokio::process::Command::new(a.binaries().join("clustermesh"));
        command.arg("dev-ca").args(arguments).arg("--dir");
        run(command.arg(&authority)).await.unwrap();
    };
    // The file that a's server trusts names the certificate. Its open connection ends, too.
    let certificate = own.join("remote.crt");
    dev_ca(&["revoke", certificate.to_str().unwrap()]).await;
    let seen = until_peer(b, "a", |peer| peer["state"] == "unreachable");
    seen.await.unwrap();
    write(&lab, node("w2", 12, "10.1.2.0")).await;
    let kept = at_b.list("cilium/cache/nodes/v1/a/").await.unwrap();
    assert_eq!(kept.len(), 1, "{kept:?}");
    let other = until_peer(a, "b", |peer| peer["state"] == "synced").await;
    other.unwrap();

    let out = own.to_str().unwrap();
    let issue = ["issue", "peer", "remote", "--cluster", "b", "--out", out];
    dev_ca(&[&issue[..], &["--force"]].concat()).await;
    until("the other node", || async {
        at_b.get("cilium/cache/nodes/v1/a/w2").await
    })
    .await
    .unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

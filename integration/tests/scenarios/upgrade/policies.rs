//! A NetworkPolicy and masqueraded connections of a release hold while server and agents are upgraded.

use anyhow::{Result, ensure};
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::{LabConfig, binaries_folder};
use clustermesh_integration::scenario::encrypted::{PORT, serve};
use clustermesh_integration::scenario::{NAMESPACE, WAIT_MS, outside, until, workload};
use nix::sys::signal::Signal;
use serde_json::json;

use super::agents::{earlier_lab, upgrade_server};

fn db_admits(app: &str) -> String {
    let of = |app: &str| json!({"matchLabels": {"app": app}});
    let rule = json!({"from": [{"podSelector": of(app)}], "ports": [{"port": PORT}]});
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"namespace": NAMESPACE, "name": "db"},
        "spec": {"podSelector": of("db"), "ingress": [rule]},
    });
    policy.to_string()
}

async fn until_answer(from: &Pod, to: &str, answer: &str) -> Result<()> {
    until(&format!("{to} answers {answer}"), || async {
        let seen = from.traffic(&["probe", "--to", to, "--attempts=3"]).await?;
        ensure!(seen["by_name"][answer] == 3, "{seen}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_network_policy_and_masquerading_hold_at_each_step() -> Result<()> {
    let today = binaries_folder()?;
    let (_earlier, mut lab) = earlier_lab(LabConfig::one_cluster(2)?).await;
    let cluster = lab.cluster(0);
    let workloads = ["db", "web", "other"].map(|name| workload(name, name));
    cluster.apply(&workloads.concat()).await?;
    let db = cluster.node(1).add_pod(NAMESPACE, "db").await?;
    let web = cluster.node(0).add_pod(NAMESPACE, "web").await?;
    let other = cluster.node(0).add_pod(NAMESPACE, "other").await?;
    let servers = [
        serve(&db, "serve").await?,
        outside::open(&lab, cluster).await?,
    ];
    let (to_db, to_outside) = (
        format!("{}:{PORT}", db.address(false)?),
        outside::server(false),
    );
    // The outside host answers with the address that it sees.
    let (node_address, _) = cluster.node(0).underlay_addresses();
    until_answer(&other, &to_db, "db").await?;
    until_answer(&web, &to_outside, &node_address).await?;
    cluster.apply(&db_admits("web")).await?;
    cluster.wait_converged().await?;

    let denied = ["probe", "--to", &to_db, "--timeout-ms=200"];
    let denied = other.start("denied", &denied).await?;
    let (mut probes, mut streams) = (Vec::new(), Vec::new());
    for (to, answer) in [
        (to_db.as_str(), "db"),
        (to_outside.as_str(), node_address.as_str()),
    ] {
        let probe = [
            "probe",
            "--to",
            to,
            "--every-ms=50",
            "--timeout-ms",
            WAIT_MS,
        ];
        probes.push((web.start(&format!("probe-{answer}"), &probe).await?, answer));
        let stream = ["stream", "--to", to, "--every-ms=50"];
        streams.push(web.start(&format!("stream-{answer}"), &stream).await?);
    }
    upgrade_server(lab.cluster_mut(0), &today).await;
    lab.cluster(0).wait_converged().await?;
    lab.cluster_mut(0).set_programs(&today);
    for index in 0..2 {
        let node = lab.cluster_mut(0).node_mut(index);
        node.stop_agent(Signal::SIGTERM).await?;
        node.start_agent().await?;
        lab.cluster(0).wait_converged().await?;
        until_answer(&web, &to_db, "db").await?;
        until_answer(&web, &to_outside, &node_address).await?;
    }
    let seen = denied.finish().await?;
    ensure!(seen["ok"] == 0 && seen["failed"] != 0, "{seen}");
    for (probe, answer) in probes {
        let seen = probe.finish().await?;
        ensure!(
            seen["by_name"][answer] == seen["ok"] && seen["failed"] == 0,
            "{seen}"
        );
    }
    for stream in streams {
        let seen = stream.finish().await?;
        ensure!(seen["broken"] == false, "{seen}");
    }

    // Today's agents have taken the release's rules over, so an edit replaces them.
    lab.cluster(0).apply(&db_admits("other")).await?;
    lab.cluster(0).wait_converged().await?;
    until_answer(&other, &to_db, "db").await?;
    let seen = web.traffic(&["handshake", "--to", &to_db]).await?;
    ensure!(seen["connected"] == false, "{seen}");
    drop((servers, db, web, other));
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

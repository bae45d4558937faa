//! `clustermesh history` across crashes, damage, a full disk, new and older replicas, and a restore.

use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use clustermesh_integration::lab::LabConfig;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::machine::Machine;
use clustermesh_integration::older;
use clustermesh_integration::scenario::http::add_api;
use clustermesh_integration::scenario::until;
use clustermesh_power::mount::PowerDisk;
use clustermesh_rpc::v1::{HistoryRequest, HistoryResponse};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::support::{ALL, in_lab, leader, other, others, scenario, scenario_config};

fn service(name: &str, port: u16) -> String {
    format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\n\
         metadata: {{namespace: shop, name: {name}, annotations: {{service.cilium.io/global: 'true'}}}}\n\
         spec: {{selector: {{app: api}}, ports: [{{name: http, port: {port}}}]}}\n---\n"
    )
}

async fn shown(cluster: &Cluster, object: &str) -> Result<Value> {
    Ok(serde_json::from_str(
        &cluster
            .run_cli(&[
                "history", object, "--since", "2h", "--last", "5000", "-o", "json",
            ])
            .await?,
    )?)
}

/// Waits for the entry, and returns it.
async fn recorded(cluster: &Cluster, object: &str, action: &str) -> Result<Value> {
    until(action, || async {
        let all = shown(cluster, object).await?;
        let found = all["entries"]
            .as_array()
            .context("entries")?
            .iter()
            .find(|of| of["action"] == action);
        Ok(Some(found.with_context(|| all.to_string())?.clone()))
    })
    .await
}

/// Waits until a replica has exactly so many entries of Services, and no gap.
async fn complete_at(cluster: &Cluster, replica: usize, count: usize) -> Result<HistoryResponse> {
    until("the whole history", || async {
        let request = HistoryRequest {
            kind: "Service".into(),
            ..HistoryRequest::default()
        };
        let found = cluster
            .store_at(replica)?
            .call(|client| async move { Ok(client.history(request).await?) })
            .await?;
        ensure!(
            found.entries.len() == count && found.gaps.is_empty() && !found.stale,
            "{found:?}"
        );
        Ok(Some(found))
    })
    .await
}

/// Overwrites some bytes in each segment, at this tenth of its length.
fn damage(data: &Path, tenth: u64) -> Result<()> {
    for entry in std::fs::read_dir(data.join("history"))? {
        if let Ok(file) = std::fs::File::options()
            .write(true)
            .open(entry?.path().join("db"))
        {
            file.write_all_at(&[0x5a; 512], file.metadata()?.len() * tenth / 10)?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_history_outlives_its_leader_and_is_repaired_from_the_others() -> Result<()> {
    scenario(async |cluster| {
        cluster.apply(&service("api", 80)).await?;
        recorded(cluster, "store", "history started").await?;
        let led = leader(cluster, &ALL).await?;
        complete_at(cluster, led, 1).await?;
        cluster.replica_mut(led).stop(Signal::SIGKILL).await?;
        leader(cluster, &others(led)).await?;
        cluster.apply(&service("api", 81)).await?;
        let entry = recorded(cluster, "service/shop/api", "changed").await?;
        ensure!(
            entry["diff"] == json!([{ "path": "spec.ports[0].port", "before": 80, "after": 81 }]),
            "{entry}"
        );
        ensure!(
            entry["author"]
                .as_str()
                .is_some_and(|by| by.starts_with("admin at ")),
            "{entry}"
        );
        let stored = cluster.store()?.list("clustermesh.io/services/").await?;
        ensure!(entry["revision"] == stored[0].mod_revision, "{entry}");
        recorded(cluster, "store", "leader changed").await?;

        damage(&cluster.replica(led).data(), 0)?;
        cluster.replica_mut(led).start().await?;
        ensure!(complete_at(cluster, led, 2).await? == complete_at(cluster, other(led), 2).await?);
        ensure!(
            cluster
                .replica(led)
                .log_text()?
                .contains("a part of the history cannot be used")
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_anywhere_is_harmless_or_a_gap_and_stops_no_write() -> Result<()> {
    in_lab(LabConfig::one_cluster(0)?, async |lab| {
        lab.start().await?;
        let cluster = lab.cluster_mut(0);
        let mut losses = 0;
        for tenth in 0..10 {
            cluster
                .apply(&String::from_iter(
                    (0..400).map(|number| service(&format!("s{number}"), 80 + tenth)),
                ))
                .await?;
            let before = shown(cluster, "service").await?;
            cluster.stop_server(Signal::SIGKILL).await?;
            damage(&cluster.server_data(), tenth.into())?;
            cluster.restart_server().await?;
            let after = until("an answer", || async {
                shown(cluster, "service").await.map(Some)
            })
            .await?;
            let list = |of: &Value, name: &str| of[name].as_array().cloned().unwrap_or_default();
            let (kept, gaps) = (list(&after, "entries"), list(&after, "gaps"));
            for lost in list(&before, "entries")
                .iter()
                .filter(|of| !kept.contains(of))
            {
                let covers = |gap: &Value| {
                    (gap["fromUnixMs"].as_i64()..=gap["toUnixMs"].as_i64())
                        .contains(&lost["timeUnixMs"].as_i64())
                };
                ensure!(gaps.iter().any(covers), "{lost} is in none of {gaps:?}");
                losses += 1;
            }
        }
        ensure!(losses > 0, "nothing was damaged");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_under_the_history_is_a_gap_and_stops_no_write() -> Result<()> {
    in_lab(LabConfig::one_cluster(0)?, async |lab| {
        lab.start().await?;
        let cluster = lab.cluster_mut(0);
        cluster.stop_server(Signal::SIGTERM).await?;
        let disk = PowerDisk::mount(&cluster.server_data().join("history"))?;
        cluster.restart_server().await?;
        cluster.apply(&service("before", 80)).await?;
        recorded(cluster, "service/shop/before", "created").await?;
        disk.set_capacity_bytes(disk.used_bytes());
        for port in 80..83 {
            cluster
                .apply(&String::from_iter(
                    (0..300).map(|number| service(&format!("s{number}"), port)),
                ))
                .await?;
        }
        let text = cluster.run_cli(&["history", "--last", "1"]).await?;
        ensure!(text.contains("the disk was full"), "{text}");
        for command in ["status", "troubleshoot"] {
            until(command, || async {
                cluster.apply(&service("more", 80)).await?;
                cluster.apply(&service("more", 81)).await?;
                let text = String::from_utf8(cluster.try_cli(&[command]).await?.stdout)?;
                Ok(text.contains("history cannot be written").then_some(()))
            })
            .await?;
        }
        until("the server's own condition", || async {
            let status = cluster.run_cli(&["status", "-o", "json"]).await?;
            let status: serde_json::Value = serde_json::from_str(&status)?;
            let mut entries = status["conditions"].as_array().into_iter().flatten();
            // The findings of a command have no start time.
            let is_raised = entries.any(|entry| {
                entry["code"] == "history-failing" && entry["sinceUnixMs"].is_number()
            });
            Ok(is_raised.then_some(()))
        })
        .await?;
        disk.set_capacity_bytes(1 << 30);
        until("a clean status", || async {
            Ok((!cluster.run_cli(&["status"]).await?.contains("history")).then_some(()))
        })
        .await?;
        recorded(cluster, "service/shop/before", "created").await?;
        cluster.apply(&service("after", 80)).await?;
        recorded(cluster, "service/shop/after", "created").await?;
        cluster.stop_server(Signal::SIGTERM).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_upgrade_and_rollback_keep_the_history() -> Result<()> {
    let older = older::programs().await?.join("clustermesh-server");
    in_lab(scenario_config()?, async |lab| {
        let newer = lab.config().binaries.join("clustermesh-server");
        lab.start().await?;
        let cluster = lab.cluster_mut(0);
        let steps = [&older, &newer]
            .into_iter()
            .flat_map(|program| ALL.map(|index| (program, index)));
        for (port, (program, index)) in (80..).zip(steps) {
            cluster.replica_mut(index).stop(Signal::SIGTERM).await?;
            cluster.replica_mut(index).set_program(program);
            cluster.replica_mut(index).start().await?;
            leader(cluster, &ALL).await?;
            cluster.apply(&service("api", port)).await?;
        }
        for index in ALL {
            complete_at(cluster, index, 6).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_mesh_s_own_events_are_recorded() -> Result<()> {
    let config = LabConfig {
        agents_per_cluster: 1,
        ..LabConfig::two_by_two()?
    };
    in_lab(config, async |lab| {
        lab.start().await?;
        lab.cluster_mut(0).open_enrolment().await?;
        let (a, b) = (lab.cluster(0), lab.cluster(1));
        for cluster in [a, b] {
            cluster.apply(&service("api", 8000)).await?;
        }
        a.wait_converged().await?;
        let (_pod, backend) = add_api(b, 0).await?;
        recorded(a, "service/shop/api", "backends ready in b").await?;
        recorded(a, "peer/b", "connected").await?;
        let node = format!("node/b/{}", b.node(0).name());
        lab.wan().cut();
        recorded(a, &node, "failover: unreachable").await?;
        recorded(a, "peer/b", "lost").await?;
        lab.wan().heal();
        recorded(a, "peer/b", "back").await?;
        recorded(a, &node, "failover ended").await?;
        backend.stop(Signal::SIGKILL).await?;
        recorded(a, "service/shop/api", "failover: no ready backend in b").await?;

        let backup = lab.folder().join("backup.db").display().to_string();
        a.run_cli(&["snapshot", "save", &backup]).await?;
        let machine = Machine::boot(a.node(1), "db").await?;
        machine
            .paste(
                a.run_cli(&["vm", "token", "create", "--labels", "app=db"])
                    .await?
                    .trim(),
            )
            .await?;
        recorded(a, "vm/db", "joined").await?;
        machine.paste("clustermesh-vm log-level unused=debug --for 1h && clustermesh-vm config | grep unused=debug").await?;
        a.run_cli(&["vm", "revoke", "db"]).await?;

        let (aside, a) = (lab.folder().join("aside"), lab.cluster_mut(0));
        a.stop_server(Signal::SIGTERM).await?;
        let data = a.server_data();
        std::fs::rename(&data, &aside)?;
        a.run_cli(&[
            "snapshot",
            "restore",
            &backup,
            "--cluster",
            "a",
            "--data-dir",
            &data.to_string_lossy(),
        ])
        .await?;
        std::fs::rename(aside.join("history"), data.join("history"))?;
        a.restart_server().await?;
        recorded(a, "store/a", "restored").await?;
        let revoked = recorded(a, "vm/db", "revoked").await?;
        ensure!(
            revoked["author"]
                .as_str()
                .is_some_and(|by| by.starts_with("admin")),
            "{revoked}"
        );
        println!("{}", a.run_cli(&["history"]).await?);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_history_outlives_its_disk_in_a_backup() -> Result<()> {
    in_lab(LabConfig::one_cluster(0)?, async |lab| {
        lab.start().await?;
        let backup = lab.folder().join("backup.db").display().to_string();
        let cluster = lab.cluster_mut(0);
        cluster.apply(&service("api", 80)).await?;
        let kept = recorded(cluster, "service", "created").await?;
        cluster.run_cli(&["snapshot", "save", &backup]).await?;
        cluster.apply(&service("api", 81)).await?;
        let lost = recorded(cluster, "service", "changed").await?;
        cluster.stop_server(Signal::SIGKILL).await?;
        std::fs::remove_dir_all(cluster.server_data())?;
        let data = format!("--data-dir={}", cluster.server_data().display());
        cluster
            .run_cli(&["snapshot", "restore", &backup, "--cluster=a", &data])
            .await?;
        for _ in 0..2 {
            cluster.restart_server().await?;
            recorded(cluster, "store", "restored").await?;
            let found = shown(cluster, "service").await?;
            let gap = &found["gaps"][0];
            let times = [
                &kept["timeUnixMs"],
                &gap["fromUnixMs"],
                &lost["timeUnixMs"],
                &gap["toUnixMs"],
            ];
            ensure!(
                found["entries"] == json!([kept]) && times.map(Value::as_i64).is_sorted(),
                "{found}"
            );
            cluster.stop_server(Signal::SIGKILL).await?;
        }
        Ok(())
    })
    .await
}

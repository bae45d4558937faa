//! The procedures for operators in docs/operations/store.md, with the commands that it names.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use clustermesh_api::etcd::rpc::alarm_request::AlarmAction;
use clustermesh_api::etcd::rpc::maintenance_client::MaintenanceClient;
use clustermesh_api::etcd::rpc::{AlarmRequest, AlarmType};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::scenario::until;
use nix::sys::signal::Signal;
use serde_json::Value;

use super::support::{ALL, finish, leader, load, logged, other, others, scenario};

/// The revision grows by this much in a group that is made from a lost one's data.
const REVISION_BUMP: i64 = 1_000_000_000;
/// Quota of a store, small enough to be reached soon.
const QUOTA_BYTES: usize = 3 << 20;
/// Size of the values that fill the store.
const FILLER_BYTES: usize = 300_000;

async fn members(cluster: &Cluster) -> Result<Vec<Value>> {
    let text = cluster.run_cli(&["member", "list", "-o", "json"]).await?;
    Ok(serde_json::from_str(&text)?)
}

/// Kind of the member with this URL.
async fn kind(cluster: &Cluster, url: &str) -> Result<Value> {
    let members = members(cluster).await?;
    let mut found = members.iter().filter(|member| member["peerUrls"][0] == url);
    let member = found.next().with_context(|| format!("{members:?}"))?;
    Ok(member["kind"].clone())
}

/// Names of the voters, as the operator's command lists them.
async fn voters(cluster: &Cluster) -> Result<Vec<String>> {
    let members = members(cluster).await?;
    let voters = members.iter().filter(|member| member["kind"] == "voter");
    let mut names: Vec<String> = voters
        .filter_map(|member| Some(member["name"].as_str()?.to_owned()))
        .collect();
    names.sort_unstable();
    Ok(names)
}

async fn until_voters(cluster: &Cluster, wanted: &[&str]) -> Result<()> {
    until(&format!("the voters {wanted:?}"), || async {
        Ok((voters(cluster).await? == wanted).then_some(()))
    })
    .await
}

/// Replaces replica `old` by a new one, with the operator's commands.
async fn replace(cluster: &mut Cluster, old: usize) -> Result<()> {
    let old_name = cluster.replica(old).name().to_owned();
    let new = cluster.add_joining_replica().await?;
    let new_url = cluster.replica(new).replica_url();
    let mut replace = cluster.cli(&["member", "replace", &old_name, &new_url])?;
    let replacing = tokio::spawn(async move { replace.output().await });
    cluster.replica_mut(new).start().await?;
    let output = replacing.await??;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "member replace: {said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn replace_a_replica_that_lives_by_the_operators_command() -> Result<()> {
    scenario(async |cluster| {
        let load = load(cluster).await?;
        // The leader is the hardest one to replace.
        let old = leader(cluster, &ALL).await?;
        replace(cluster, old).await?;
        // The old replica learns of it and ends. Its log says what to do with its folder.
        cluster.replica_mut(old).ended().await?;
        logged(
            cluster,
            old,
            &["removed from its group", "empty its data directory"],
        )
        .await?;
        load.goes_on(&others(old)).await?;
        finish(load, cluster, "replace").await?;
        ensure!(
            voters(cluster).await?.len() == 3,
            "{:?}",
            voters(cluster).await?
        );
        // It cannot come back with its old data.
        cluster.replica_mut(old).launch()?;
        let status = cluster.replica_mut(old).ended().await?;
        ensure!(!status.success(), "a removed replica ended with {status}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn replace_a_replica_whose_data_differs_while_the_alarm_stands() -> Result<()> {
    scenario(async |cluster| {
        let accused = leader(cluster, &ALL).await?;
        let store = cluster.store_at(other(accused))?;
        store.put("key", "before").await?;
        store
            .call(|client| async move {
                let status = client.store_status().await?;
                let request = AlarmRequest {
                    action: AlarmAction::Activate.into(),
                    member_id: status.leader,
                    alarm: AlarmType::Corrupt.into(),
                };
                MaintenanceClient::new(client.channel())
                    .alarm(request)
                    .await?;
                Ok(())
            })
            .await?;
        logged(cluster, accused, &["has stopped serving clients"]).await?;
        leader(cluster, &others(accused)).await?;
        let refused = store.put("key", "meanwhile").await;
        ensure!(refused.is_err(), "a write while the alarm stands");
        ensure!(store.get("key").await?.as_deref() == Some(b"before".as_slice()));

        replace(cluster, accused).await?;
        // The alarm was removed with the replica.
        store.put("key", "after").await?;
        ensure!(voters(cluster).await?.len() == 3);
        Ok(())
    })
    .await
}

/// Changes the configuration of a replica, so that it joins the group of `of` as a member.
fn configure_join(cluster: &Cluster, replica: usize, of: usize) -> Result<()> {
    let own = cluster.replica(replica).replica_url();
    let of = cluster.replica(of).replica_url();
    cluster.replica(replica).edit_config(|text| {
        let lines = text.lines().map(|line| match line.split_once(" = ") {
            Some(("initial_cluster", _)) => {
                format!("peer_url = {own:?}\njoin = [{of:?}]")
            }
            _ => line.to_owned(),
        });
        lines.collect::<Vec<_>>().join("\n")
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn replace_a_replica_whose_folder_is_lost() -> Result<()> {
    scenario(async |cluster| {
        let load = load(cluster).await?;
        let lost = other(leader(cluster, &ALL).await?);
        let name = cluster.replica(lost).name().to_owned();
        cluster.replica_mut(lost).stop(Signal::SIGKILL).await?;
        std::fs::remove_dir_all(cluster.replica(lost).data())?;
        // It must not come back as if nothing had happened.
        cluster.replica_mut(lost).launch()?;
        let status = cluster.replica_mut(lost).ended().await?;
        ensure!(!status.success(), "an emptied replica ended with {status}");
        logged(
            cluster,
            lost,
            &["must not come back under its old id", "member remove"],
        )
        .await?;

        cluster.run_cli(&["member", "remove", &name]).await?;
        let url = cluster.replica(lost).replica_url();
        cluster.run_cli(&["member", "add", &url]).await?;
        // It gets a vote once it has caught up.
        ensure!(kind(cluster, &url).await? == "learner");
        configure_join(cluster, lost, leader(cluster, &others(lost)).await?)?;
        cluster.replica_mut(lost).start().await?;
        until_voters(cluster, &["r1", "r2", "r3"]).await?;
        load.goes_on_everywhere().await?;
        finish(load, cluster, "lost_folder").await?;
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_quorum_is_mended_by_a_new_group_of_the_best_replicas_data() -> Result<()> {
    scenario(async |cluster| {
        // All writes go through the replica that is kept. It has applied every write that it acknowledged, so its log
        // has them.
        let kept = leader(cluster, &ALL).await?;
        for number in 0..50 {
            let store = cluster.store_at(kept)?;
            store.put(&format!("k{number}"), "x").await?;
        }
        let before = cluster.store_at(kept)?.revision().await?;
        for index in ALL {
            cluster.replica_mut(index).stop(Signal::SIGKILL).await?;
        }
        for index in others(kept) {
            std::fs::remove_dir_all(cluster.replica(index).data())?;
        }
        let new_group = ["--force-new-cluster"];
        cluster.replica_mut(kept).start_with(&new_group).await?;
        let store = cluster.store_at(kept)?;
        let after = store.revision().await?;
        ensure!(
            after >= before + REVISION_BUMP,
            "revision {before} before, {after} after"
        );
        for number in 0..50 {
            let key = format!("k{number}");
            ensure!(store.get(&key).await?.is_some(), "{key} is lost");
        }
        for index in others(kept) {
            configure_join(cluster, index, kept)?;
            cluster.replica_mut(index).start().await?;
        }
        until_voters(cluster, &["r1", "r2", "r3"]).await?;
        // It is a normal group now. The replica with which it began may stop, and returns without that flag.
        cluster.replica_mut(kept).stop(Signal::SIGTERM).await?;
        let led = leader(cluster, &others(kept)).await?;
        cluster.store_at(led)?.put("later", "y").await?;
        cluster.replica_mut(kept).start().await?;
        let value = until("what was written meanwhile", || async {
            cluster.store_at(kept)?.get("later").await
        })
        .await?;
        ensure!(value == b"y");
        // The flag works only for a lost group. Here the others are still running.
        cluster.replica_mut(kept).stop(Signal::SIGTERM).await?;
        let refused = cluster.replica_mut(kept).start_with(&new_group).await;
        ensure!(refused.is_err(), "a group that lives was left");
        logged(cluster, kept, &["belongs to the same group"]).await?;
        cluster.replica_mut(kept).start().await?;
        for index in ALL {
            let records = cluster.store_at(index)?.list("k").await?;
            ensure!(records.len() == 50, "{} records", records.len());
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn nospace_is_raised_at_the_quota_and_disarmed_when_there_is_room() -> Result<()> {
    scenario(async |cluster| {
        cluster.stop_server(Signal::SIGTERM).await?;
        cluster.edit_server_config(|text| format!("quota_bytes = {QUOTA_BYTES}\n{text}"))?;
        cluster.restart_server().await?;
        leader(cluster, &ALL).await?;
        let store = cluster.store()?;
        let mut fillers = 0;
        let refused = loop {
            let filler = vec![b'x'; FILLER_BYTES];
            match store.put(&format!("filler/{fillers}"), filler).await {
                Ok(_) => fillers += 1,
                Err(refused) => break refused.to_string(),
            }
            ensure!(fillers * FILLER_BYTES < 2 * QUOTA_BYTES, "no quota");
        };
        ensure!(
            refused.contains("etcdserver: mvcc: database space exceeded"),
            "{refused}"
        );
        let alarms = cluster.run_cli(&["alarm", "list"]).await?;
        ensure!(
            alarms.contains("NOSPACE") && alarms.contains("disarm"),
            "{alarms}"
        );
        for index in ALL {
            let store = cluster.store_at(index)?;
            let small = store.put("small", "x").await;
            ensure!(small.is_err(), "a write while the alarm stands");
            ensure!(store.get("filler/0").await?.is_some(), "reads go on");
        }
        // A server that starts within the second of the last heartbeat would have nothing to write.
        store.delete(clustermesh_api::keys::HEARTBEAT_KEY).await?;
        // A larger quota needs a restart. After it, operators must still reach the server to disarm the alarm.
        let first = leader(cluster, &ALL).await?;
        cluster.replica_mut(first).stop(Signal::SIGTERM).await?;
        cluster.replica_mut(first).start().await?;
        logged(
            cluster,
            first,
            &["an alarm stands", "clustermesh alarm list"],
        )
        .await?;
        // The same for a replica that finds no others at first.
        for index in ALL {
            cluster.replica_mut(index).stop(Signal::SIGTERM).await?;
        }
        let lonely = other(first);
        cluster.replica_mut(lonely).launch()?;
        logged(cluster, lonely, &["the server is ready later"]).await?;
        for index in others(lonely) {
            cluster.replica_mut(index).launch()?;
        }
        logged(cluster, lonely, &["an alarm stands"]).await?;
        leader(cluster, &ALL).await?;
        for number in 0..fillers {
            store.delete(&format!("filler/{number}")).await?;
        }
        until("the alarm ends by itself", || async {
            Ok(store.put("small", "x").await.ok().map(drop))
        })
        .await?;
        cluster.run_cli(&["alarm", "disarm"]).await?;
        let alarms = cluster.run_cli(&["alarm", "list", "-o", "json"]).await?;
        ensure!(!alarms.contains("NOSPACE"), "{alarms}");
        for index in ALL {
            cluster.store_at(index)?.put("small", "x").await?;
        }
        Ok(())
    })
    .await
}

/// Replaces a file by another one in one step, as a tool that renews certificates does.
fn replace_file(from: &Path, to: &Path) -> Result<()> {
    let new = to.with_extension("new");
    std::fs::copy(from, &new).with_context(|| from.display().to_string())?;
    std::fs::rename(&new, to)?;
    Ok(())
}

/// Waits until a replica has read its certificates again more than `before` times. It checks the files for new
/// connections.
async fn until_reloaded(cluster: &Cluster, replica: usize, before: usize) -> Result<()> {
    until("the files are read again", || async {
        // The old certificates may still refuse this connection.
        let _connected = cluster.store_at(replica)?.revision().await;
        Ok((reloads(cluster, replica)? > before).then_some(()))
    })
    .await
}

/// Number of times that a replica has read its certificates again.
fn reloads(cluster: &Cluster, replica: usize) -> Result<usize> {
    let log = cluster.replica(replica).log_text()?;
    Ok(log.matches("TLS material read again").count())
}

/// Breaks all connections between one replica and the others, so that new ones are made.
async fn reconnect(cluster: &Cluster, replica: usize) -> Result<()> {
    let mut command = clustermesh_integration::lab::host::command_in(
        cluster.replica(replica).netns(),
        None,
        Path::new("ss"),
    );
    command.args(["-K", "( sport = :2380 or dport = :2380 )"]);
    clustermesh_integration::lab::host::run(&mut command).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_rotation_to_a_new_authority_needs_no_restart() -> Result<()> {
    scenario(async |cluster| {
        let load = load(cluster).await?;
        let pki = cluster.authority()?;
        let renewed = pki.with_file_name("pki-new");
        cluster.make_authority(&renewed).await?;
        // All sides trust both authorities. Everybody in the lab uses the same files.
        let (old_ca, new_ca) = (pki.join("ca.crt"), renewed.join("ca.crt"));
        let only_old = pki.join("old-ca.crt");
        std::fs::copy(&old_ca, &only_old)?;
        let both = pki.join("both.crt");
        let text = [std::fs::read(&old_ca)?, std::fs::read(&new_ca)?].concat();
        std::fs::write(&both, text)?;
        replace_file(&both, &old_ca)?;
        for index in ALL {
            until_reloaded(cluster, index, 0).await?;
        }
        // The replicas get certificates of the new authority, one after the other.
        for index in ALL {
            let name = cluster.replica(index).certificate().to_owned();
            let before = reloads(cluster, index)?;
            cluster
                .issue_server_certificate_from(&renewed, cluster.replica(index))
                .await?;
            for end in ["crt", "key"] {
                let file = format!("{name}.{end}");
                let folder = |root: &Path| root.join(cluster.name()).join(&file);
                replace_file(&folder(&renewed), &folder(&pki))?;
            }
            until_reloaded(cluster, index, before).await?;
            reconnect(cluster, index).await?;
            load.goes_on_everywhere().await?;
        }
        cluster.issue_operator_certificate_from(&renewed).await?;
        for end in ["crt", "key"] {
            let file = format!("{}/admin.{end}", cluster.name());
            replace_file(&renewed.join(&file), &pki.join(&file))?;
        }
        // The old authority is removed.
        let before: Vec<usize> = ALL
            .into_iter()
            .map(|index| reloads(cluster, index))
            .collect::<Result<_>>()?;
        replace_file(&new_ca, &old_ca)?;
        for index in ALL {
            until_reloaded(cluster, index, before[index]).await?;
            reconnect(cluster, index).await?;
        }
        load.goes_on_everywhere().await?;
        finish(load, cluster, "certificate_rotation").await?;
        for index in ALL {
            ensure!(cluster.store_at(index)?.revision().await? > 0);
            let log = cluster.replica(index).log_text()?;
            // A replica may read its files between the replacement of the certificate and that of the key.
            let mut refusals = log.lines().filter(|line| line.contains("keeping the old"));
            ensure!(
                refusals.all(|line| line.contains("does not belong to certificate")),
                "{log}"
            );
        }
        // A client that trusts only the old authority must refuse all replicas.
        replace_file(&only_old, &old_ca)?;
        let refused = cluster.store()?.revision().await;
        ensure!(refused.is_err(), "a replica still shows an old certificate");
        Ok(())
    })
    .await
}

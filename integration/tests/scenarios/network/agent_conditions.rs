//! An agent's conditions in its status, log and gauges, and at its server.

use anyhow::{Context as _, Result, ensure};
use clustermesh_integration::lab::clock::WallClock;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::until;
use nix::sys::signal::Signal;

use super::underlay::on;

/// Waits for the gauge first, because a request for the status would itself make the agent collect.
async fn until_shown(node: &Node, code: &str, holds: bool) -> Result<()> {
    let line = format!(
        "clustermesh_node_conditions{{code=\"{code}\",severity=\"error\"}} {}",
        u8::from(holds)
    );
    until(&line, || async {
        Ok(node.metrics().await?.contains(&line).then_some(()))
    })
    .await?;
    let status = node.agent_status().await?;
    let conditions = status["conditions"].as_array().context("conditions")?;
    ensure!(
        conditions.iter().any(|entry| entry["code"] == code) == holds,
        "{conditions:?}"
    );
    let log = std::fs::read_to_string(node.agent()?.log())?;
    let word = if holds { "WARN" } else { "has ended" };
    ensure!(
        log.lines()
            .any(|line| line.contains(code) && line.contains(word)),
        "{log}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fault_of_the_host_begins_and_ends_in_every_view_also_without_a_server() -> Result<()> {
    Lab::within(LabConfig::one_cluster(2)?, async |lab| {
        lab.start().await?;
        let (cluster, node) = (lab.cluster(0), lab.cluster(0).node(0));
        cluster.wait_converged().await?;
        let status = node.agent_status().await?;
        ensure!(status["conditions"] == serde_json::json!([]), "{status}");
        let other = cluster.node(1).agent_status().await?;
        let pods = other["pod_cidrs"][0]
            .as_str()
            .context("pod CIDR")?
            .to_owned();
        let rule = |verb| ["rule", verb, "priority", "10", "to", &pods, "unreachable"];

        on(node, "ip", &rule("add")).await;
        until_shown(node, "pods-misrouted", true).await?;
        until("the server has the condition", || async {
            let conditions = cluster.status().await?["conditions"].to_string();
            Ok(conditions.contains("pods-misrouted").then_some(()))
        })
        .await?;

        lab.cluster_mut(0).stop_server(Signal::SIGKILL).await?;
        let node = lab.cluster(0).node(0);
        until_shown(node, "session-lost", true).await?;
        on(node, "ip", &rule("delete")).await;
        until_shown(node, "pods-misrouted", false).await?;
        lab.cluster_mut(0).restart_server().await?;
        until_shown(lab.cluster(0).node(0), "session-lost", false).await
    })
    .await
}

/// Waits until the server has raised exactly one condition, which has these words. Without words, until it has none.
async fn until_only(lab: &Lab, words: &[&str]) -> Result<()> {
    until(&format!("only the condition {words:?}"), || async {
        let status = lab.cluster(0).status().await?;
        let fits = match status["conditions"]
            .as_array()
            .context("conditions")?
            .as_slice()
        {
            [] => words.is_empty(),
            [entry] => {
                !words.is_empty()
                    && entry["pending"] == false
                    && words.iter().all(|word| entry.to_string().contains(word))
            }
            _ => false,
        };
        Ok(fits.then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_that_fails_on_all_nodes_is_one_condition_until_it_works() -> Result<()> {
    Lab::within(LabConfig::one_cluster(2)?, async |lab| {
        let folder = lab.folder().join("exports");
        std::fs::write(&folder, "a file is in the way")?;
        for index in 0..2 {
            let node = lab.cluster_mut(0).node_mut(index);
            node.edit_config(|text| {
                format!(
                    "{text}\n[hubble]\nenabled = true\nexport_file = \"{}/flows\"\n",
                    folder.display()
                )
            });
        }
        lab.start().await?;
        until_only(lab, &["export-fails", "exports/flows", "\"nodesTotal\":2"]).await?;
        std::fs::remove_file(&folder)?;
        std::fs::create_dir_all(&folder)?;
        until_only(lab, &[]).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unusable_key_is_a_condition_until_it_is_restored() -> Result<()> {
    Lab::within(LabConfig::one_cluster(1)?, async |lab| {
        lab.start().await?;
        until_only(lab, &[]).await?;
        let node = lab.cluster(0).node(0);
        let key = lab
            .folder()
            .join(format!("pki/{}/{}.key", node.cluster(), node.name()));
        let intact = std::fs::read(&key)?;
        std::fs::write(&key, "no key")?;
        until_only(lab, &["certificate-unusable"]).await?;
        std::fs::write(&key, intact)?;
        until_only(lab, &[]).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_ca_is_named_at_both_ends_and_an_operator_is_warned_of_expiry() -> Result<()> {
    Lab::within(LabConfig::one_cluster(1)?, async |lab| {
        lab.start().await?;
        until_only(lab, &[]).await?;
        let clock = WallClock::new(lab.folder(), "operator").await?;
        clock.set_ahead_seconds(360 * 86_400)?;
        let mut status = lab.cluster(0).cli(&["status"])?;
        clock.give(|name, value| _ = status.env(name, value));
        let text = String::from_utf8(status.output().await?.stdout)?;
        ensure!(text.contains("client (certificate-expiring)"), "{text}");

        let other = lab.folder().join("pki/other").display().to_string();
        lab.cluster(0)
            .run_cli(&["dev-ca", "init", "--dir", &other])
            .await?;
        let node = lab.cluster_mut(0).node_mut(0);
        node.stop_agent(Signal::SIGTERM).await?;
        node.edit_config(|text| text.replace("pki/ca.crt", "pki/other/ca.crt"));
        node.start_agent().await?;
        until_only(lab, &["agent-disconnected", "same CA"]).await?;
        let status = lab.cluster(0).node(0).agent_status().await?;
        ensure!(
            status["conditions"]
                .to_string()
                .contains("this cluster's `ca.crt`"),
            "{status}"
        );
        std::fs::copy(lab.folder().join("pki/ca.crt"), format!("{other}/ca.crt"))?;
        until_only(lab, &[]).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_clock_and_the_expiry_of_a_connected_peer_are_named() -> Result<()> {
    let config = LabConfig {
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two()?
    };
    Lab::within(config, async |lab| {
        let clock = WallClock::new(lab.folder(), "b").await?;
        clock.give_to(lab.cluster_mut(1).replica_mut(0));
        lab.start().await?;
        until_only(lab, &[]).await?;
        clock.set_ahead_seconds(360 * 86_400)?;
        until("both conditions of the peer", || async {
            let found = lab.cluster(0).status().await?["conditions"].to_string();
            Ok(
                (found.contains("360 days ahead") && found.contains("peer-certificate-expiring"))
                    .then_some(()),
            )
        })
        .await?;
        clock.set_ahead_seconds(0)?;
        until_only(lab, &[]).await
    })
    .await
}

//! Runtime security, enabled on a node whose pods already run.

use anyhow::{Context as _, Result, ensure};
use clustermesh_api::tetragon::GetEventsRequest;
use clustermesh_api::tetragon::fine_guidance_sensors_client::FineGuidanceSensorsClient;
use clustermesh_api::tetragon::get_events_response::Event;
use clustermesh_client::local;
use nix::sys::signal::Signal;

use super::report::Measured;
use super::scene::{NAMESPACE, Scene};
use crate::lab::process::Process;
use crate::scenario::runtime::{copy_of, events, forbidding, policy, runs, status_of};
use crate::scenario::{WAIT, until_after};

/// Two pods of the first node.
const WATCHED: &str = "side-a";
const OTHER: &str = "web-a";

async fn start(scene: &Scene) -> Result<Process> {
    let cluster = scene.lab.cluster(0);
    let runtime = cluster.node(0).start_runtime().await?;
    let converged = cluster.wait_converged().await;
    converged.with_context(|| runtime.log_tail())?;
    Ok(runtime)
}

/// Enables runtime security, which stays on for the next row.
pub async fn reported(scene: &mut Scene) -> Result<Measured> {
    scene
        .lab
        .cluster_mut(0)
        .node_mut(0)
        .set_runtime(true)
        .await?;
    let runtime = start(scene).await?;
    let outcome = exec_and_exit(scene).await;
    runtime.stop(Signal::SIGTERM).await?;
    outcome
}

async fn exec_and_exit(scene: &Scene) -> Result<Measured> {
    let cluster = scene.lab.cluster(0);
    let node = cluster.node(0);
    let (shell, binary) = (
        copy_of(node, "sh", "shell").await?,
        copy_of(node, "false", "job").await?,
    );
    let channel = local::connect(&node.tetragon_socket()).await;
    let mut client = FineGuidanceSensorsClient::new(channel.map_err(anyhow::Error::msg)?);
    let mut stream = client
        .get_events(GetEventsRequest::default())
        .await?
        .into_inner();
    // With sabotage, another pod runs it.
    let pod = scene.pod(if scene.sabotaged() { OTHER } else { WATCHED })?;
    status_of(
        pod,
        &format!("{shell} -c '{binary} --all \"two words\"; exit'"),
    )
    .await?;
    let flags = [
        "--pod",
        &format!("{NAMESPACE}/{WATCHED}"),
        "--binary",
        "/job$",
    ];
    let seen = until_after(scene.seconds_max(), "exec and exit", || async {
        Ok(Some(events(cluster, &flags).await?).filter(|seen| seen.len() == 2))
    })
    .await?;
    let (exec, exit) = (&seen[0]["process_exec"], &seen[1]["process_exit"]);
    let process = &exec["process"];
    ensure!(
        process["binary"] == binary
            && process["arguments"] == "--all \"two words\""
            && process["pod"]["namespace"] == NAMESPACE
            && process["pod"]["name"] == WATCHED
            && exec["parent"]["binary"] == shell
            && exit["process"]["exec_id"] == process["exec_id"]
            && exit["status"] == 1,
        "{seen:?}"
    );
    loop {
        let next = tokio::time::timeout(WAIT, stream.message()).await;
        let response = next.context("GetEvents lacks the exit")??;
        if let Some(Event::ProcessExit(exit)) =
            response.context("GetEvents has ended")?.decoded().event
            && exit
                .process
                .is_some_and(|of| process["exec_id"] == of.exec_id)
        {
            break;
        }
    }
    Ok(Measured::statement(format!(
        "{NAMESPACE}/{WATCHED}: job --all \"two words\", started by shell, status 1; also by Tetragon's GetEvents"
    )))
}

pub async fn stopped(scene: &mut Scene) -> Result<Measured> {
    let outcome = forbid(scene).await;
    scene
        .lab
        .cluster_mut(0)
        .node_mut(0)
        .set_runtime(false)
        .await?;
    let cluster = scene.lab.cluster(0);
    let name = format!("{NAMESPACE}/forbidden");
    cluster
        .run_cli(&["delete", "tracingpolicynamespaced", &name])
        .await?;
    cluster.wait_converged().await?;
    outcome
}

async fn forbid(scene: &Scene) -> Result<Measured> {
    let runtime = start(scene).await?;
    let cluster = scene.lab.cluster(0);
    let binary = copy_of(cluster.node(0), "touch", "forbidden").await?;
    // With sabotage the policy is for pods that do not exist.
    let app = if scene.sabotaged() { "nobody" } else { "side" };
    cluster
        .apply(&policy("forbidden", app, forbidding(&[&binary])))
        .await?;
    cluster.wait_converged().await?;
    let (watched, other) = (scene.pod(WATCHED)?, scene.pod(OTHER)?);
    ensure!(!runs(watched, &binary).await?, "it ran in {WATCHED}");
    ensure!(runs(other, &binary).await?, "it was killed in {OTHER}");
    until_after(scene.seconds_max(), "the policy's event", || async {
        let seen = events(cluster, &["--policy", "forbidden"]).await?;
        let is_kill = |event: &serde_json::Value| {
            event["process_kprobe"]["action"] == "KPROBE_ACTION_SIGKILL"
        };
        Ok(seen.iter().any(is_kill).then_some(()))
    })
    .await?;
    runtime.stop(Signal::SIGKILL).await?;
    ensure!(
        !runs(watched, &binary).await?,
        "it ran without clustermesh-runtime"
    );
    Ok(Measured::statement(format!(
        "killed in {WATCHED} before it wrote its file, also while clustermesh-runtime is dead; it runs in {OTHER}"
    )))
}

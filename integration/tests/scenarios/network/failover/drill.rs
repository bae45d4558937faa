//! `clustermesh drill b` in cluster `a`. The node `n1` takes part, and `n2` does not.

use anyhow::ensure;
use clustermesh_integration::lab::Lab;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::promise;
use clustermesh_integration::scenario::{NAMESPACE, until, workload};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::config;
use super::world::{CLUSTER_MS_MAX, World, service};

const BOTH: &[&str] = &["web-a2", "web-b1"];
const LOCAL: &[&str] = &["web-a2"];
const METRIC: &str = "clustermesh_node_drill_active{cluster=\"b\"} 1";

async fn world(settings: &str) -> World {
    let mut lab = Lab::build(config()).await.unwrap();
    let node = lab.cluster_mut(0).node_mut(0);
    node.edit_config(|text| format!("{settings}\n{text}\n[labels]\nrole = \"canary\"\n"));
    lab.start().await.unwrap();
    World::of(lab, "none", &[(0, 1), (1, 0)]).await
}

/// Waits until exactly these backends answer.
async fn answered_by(pod: &Pod, to: &str, names: &[&str]) {
    until("exactly these backends answer", || async {
        let seen = pod
            .traffic(&["probe", "--to", to, "--attempts", "40", "--every-ms", "1"])
            .await?;
        let by_name = seen["by_name"].as_object().cloned().unwrap_or_default();
        let has_all = names.iter().all(|name| by_name.contains_key(*name));
        ensure!(
            has_all && by_name.len() == names.len() && seen["failed"] == 0,
            "{seen}"
        );
        Ok(Some(()))
    })
    .await
    .unwrap();
}

/// Starts the command, and waits until it has printed `text`.
async fn start(world: &World, duration: &str, text: &str) -> Process {
    let a = world.lab.cluster(0);
    let words = [
        "drill",
        "b",
        "-l",
        "role=canary",
        "-o",
        "json",
        "--duration",
        duration,
    ];
    let log = a.node(0).folder().join("drill.log");
    std::fs::write(&log, "").unwrap();
    let command = Process::start("drill", &mut a.cli(&words).unwrap(), &log).unwrap();
    until_printed(&command, text).await;
    command
}

async fn until_printed(command: &Process, text: &str) {
    until(text, || async {
        let printed = std::fs::read_to_string(command.log())?;
        ensure!(printed.contains(text), "{printed}");
        Ok(Some(()))
    })
    .await
    .unwrap();
}

/// Presses Ctrl-C. Returns the exit code and the report.
async fn interrupt(command: Process) -> (Option<i32>, Value) {
    let log = command.log().to_owned();
    let code = command.stop(Signal::SIGINT).await.unwrap().code();
    let text = std::fs::read_to_string(log).unwrap();
    println!("{text}");
    let json = &text[text.find('{').unwrap()..=text.rfind('}').unwrap()];
    (code, serde_json::from_str(json).unwrap())
}

async fn exits_with(world: &World, line: &str, code: i32, text: &str) {
    let words = Vec::from_iter(line.split(' '));
    let output = world.lab.cluster(0).try_cli(&words).await.unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    println!("$ clustermesh {line}\n{printed}");
    assert_eq!(
        (output.status.code(), printed.contains(text)),
        (Some(code), true)
    );
}

async fn until_deleted(world: &World) {
    until("the server has deleted the drill", || async {
        let status = world.lab.cluster(0).status().await?;
        Ok(status["drill"].is_null().then_some(()))
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drill_moves_only_the_chosen_clients_and_ends_without_its_command() {
    let mut world = world("").await;
    let client = world.client(0, BOTH).await;
    let (a, web) = (world.lab.cluster(0), &client.services[0]);
    for (line, code, text) in [
        ("drill b --all --dry-run", 0, "n1, n2"),
        ("drill b", 2, "--all"),
        ("drill b --all --duration 31m", 2, "1s to 30m"),
        ("drill c --all", 1, "no peer c"),
        ("drill a --all", 1, "is this cluster"),
        ("drill b --node n1,n9", 1, "no node n9"),
        ("drill b -l role=none", 1, "labels role=none"),
    ] {
        exits_with(&world, line, code, text).await;
    }
    // Only cluster b has backends for these two.
    let remote = service("none", "---\n").replace("name: web", "name: ledger")
        + &service("none", "  clusterIP: None\n").replace("name: web", "name: queue");
    world.lab.cluster(1).apply(&remote).await.unwrap();
    a.apply(&(workload("other", "client") + &remote.replace("app: web", "app: none")))
        .await
        .unwrap();
    let other = a.node(1).add_pod(NAMESPACE, "other").await.unwrap();
    let ledger = format!(
        "{}:80",
        a.service_address(NAMESPACE, "ledger", false).await.unwrap()
    );
    answered_by(&client.pod, &ledger, &["web-b1"]).await;
    a.wait_converged().await.unwrap();
    exits_with(
        &world,
        "drill b --all --dry-run",
        3,
        ":\n  shop/ledger\n  shop/queue\nclustermesh:",
    )
    .await;

    let patient = client.patient().await;
    let command = start(&world, "30m", "1 of 1 nodes have failed over").await;
    for to in &client.services {
        answered_by(&client.pod, to, LOCAL).await;
        answered_by(&other, to, BOTH).await;
    }
    answered_by(&client.pod, &ledger, &["web-b1"]).await;
    exits_with(
        &world,
        "status",
        0,
        "DRILL: cluster b counts as dead on n1 ",
    )
    .await;
    exits_with(&world, "drill b --node n2", 1, "is running").await;
    let status = a.status().await.unwrap();
    assert_eq!(status["drill"]["activeNodes"], json!(["n1"]));
    assert_eq!(status["dead"]["nodes"], json!([]));
    assert!(a.node(0).metrics().await.unwrap().contains(METRIC));
    assert!(!a.node(1).metrics().await.unwrap().contains(METRIC));
    let (code, report) = interrupt(command).await;
    assert!(!a.node(0).metrics().await.unwrap().contains(METRIC));
    assert_eq!(code, Some(3));
    assert_eq!(
        report["strandedServices"],
        json!(["shop/ledger", "shop/queue"])
    );
    assert_eq!(report["nodes"][0]["movedServicesTotal"], 1);
    assert_eq!(report["nodes"][0]["leftEarly"], false);
    let recovery_ms = report["recoveryMs"].as_u64().unwrap();
    promise::check("recovery in a drill", recovery_ms, CLUSTER_MS_MAX).unwrap();
    answered_by(&client.pod, web, BOTH).await;

    let command = start(&world, "4s", "counts as dead").await;
    command.stop(Signal::SIGKILL).await.unwrap();
    until_deleted(&world).await;
    answered_by(&client.pod, web, BOTH).await;
    patient.none_fails_since(0).await;
    world.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drill_takes_as_long_as_the_probes_and_outlasts_no_failure() {
    let mut world = world("node_probe_interval_ms = 1000").await;
    let client = world.client(0, BOTH).await;
    let web = &client.services[0];
    exits_with(&world, "drill b --node n1 --duration 2s", 3, "only 0 of 1").await;
    exits_with(&world, "drill b --all --duration 10s", 0, "Time to recover").await;

    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        let command = start(&world, "30m", "1 of 1").await;
        answered_by(&client.pod, web, LOCAL).await;
        let node = world.lab.cluster_mut(0).node_mut(0);
        node.stop_agent(signal).await.unwrap();
        if signal == Signal::SIGTERM {
            answered_by(&client.pod, web, BOTH).await;
        }
        node.start_agent().await.unwrap();
        world.lab.cluster(0).wait_converged().await.unwrap();
        answered_by(&client.pod, web, BOTH).await;
        exits_with(&world, "status", 0, "active on 0 of 1").await;
        until_printed(&command, "has ended the drill on n1").await;
        let (code, report) = interrupt(command).await;
        assert_eq!(code, Some(0));
        assert_eq!(report["nodes"][0]["leftEarly"], true);
        assert!(report["recoveryMs"].as_u64().unwrap() > 2_500);
    }

    let command = start(&world, "25s", "1 of 1").await;
    command.stop(Signal::SIGKILL).await.unwrap();
    world
        .lab
        .cluster_mut(0)
        .stop_server(Signal::SIGKILL)
        .await
        .unwrap();
    answered_by(&client.pod, web, LOCAL).await;
    answered_by(&client.pod, web, BOTH).await;
    world.lab.cluster_mut(0).restart_server().await.unwrap();
    until_deleted(&world).await;

    // The last other backend really dies.
    world.lab.cluster(0).wait_converged().await.unwrap();
    let command = start(&world, "30m", "1 of 1").await;
    world.power_off_node(0, 1, 0).await;
    answered_by(&client.pod, web, &["web-b1"]).await;
    exits_with(&world, "delete drill b", 0, "deleted").await;
    command.wait().await.unwrap();
    world.remove().await;
}

//! Global services: spread over clusters, and failing over.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::report::Measured;
use super::scene::Scene;
use crate::lab::process::Process;
use crate::promise;
use crate::scenario::{self, WAIT};

/// Connections of the spread check.
const CONNECTIONS: u32 = 200;
/// Least share that each cluster must get of evenly spread connections, percent.
const SHARE_PERCENT_MIN: f64 = 30.0;
/// Longest that a service may need to change over.
const CHANGE_OVER_MS_MAX: u64 = 10_000;

pub async fn spread(scene: &mut Scene) -> Result<Measured> {
    if scene.sabotaged() {
        scene.stop_server("web-b", Signal::SIGKILL).await?;
        until_only(scene, "client-a", "cart", "web-a").await?;
    } else {
        until_both(scene, "client-a").await?;
        until_both(scene, "client-b").await?;
    }
    let result = spread_of_both(scene).await;
    if scene.sabotaged() {
        scene.start_server("web-b").await?;
        until_both(scene, "client-a").await?;
    }
    result
}

async fn spread_of_both(scene: &Scene) -> Result<Measured> {
    let mut figures = Vec::new();
    let mut least = 100.0_f64;
    for (cluster, client) in [(0, "client-a"), (1, "client-b")] {
        for v6 in [false, true] {
            let to = scene.service(cluster, "cart", v6).await?;
            let report = scene.probe(client, &to, CONNECTIONS).await?;
            ensure!(report["failed"] == 0, "{client} to {to}: {report}");
            let shares = ["web-a", "web-b"].map(|name| {
                report["by_name"][name].as_f64().unwrap_or(0.0) * 100.0 / f64::from(CONNECTIONS)
            });
            least = shares.into_iter().fold(least, f64::min);
            ensure!(
                least >= SHARE_PERCENT_MIN,
                "{client} to {to} is not spread: {report}"
            );
            if !v6 {
                let [a, b] = shares;
                figures.push(format!("{client}: a {a:.0} %, b {b:.0} %"));
            }
        }
    }
    let text = figures.join("; ");
    Ok(Measured::new(least, "% of connects, least share", text))
}

/// `client-a` runs on the node of the drill, and `side-a` on the other one.
pub async fn drill(scene: &mut Scene) -> Result<Measured> {
    until_both(scene, "client-a").await?;
    let nodes = if scene.sabotaged() { "n1,n2" } else { "n2" };
    let a = scene.lab.cluster(0);
    let to = scene.service(0, "cart", false).await?;
    let words = [
        "drill",
        "b",
        "--node",
        nodes,
        "--duration",
        "5m",
        "-o",
        "json",
    ];
    let log = a.node(0).folder().join("drill.log");
    std::fs::write(&log, "")?;
    let command = Process::start("drill", &mut a.cli(&words)?, &log)?;
    let done = format!("{0} of {0} nodes", nodes.split(',').count());
    let seen = async {
        scenario::until("the nodes have failed over", || async {
            Ok(std::fs::read_to_string(&log)?.contains(&done).then_some(()))
        })
        .await?;
        let chosen = scene.probe("client-a", &to, CONNECTIONS).await?;
        anyhow::Ok((chosen, scene.probe("side-a", &to, CONNECTIONS).await?))
    }
    .await;
    let ended = command.stop(Signal::SIGINT).await?;
    let printed = std::fs::read_to_string(&log)?;
    ensure!(ended.success(), "{printed}");
    let report: serde_json::Value =
        serde_json::from_str(&printed[printed.find('{').context("no report")?..])?;
    let (chosen, other) = seen?;
    ensure!(
        chosen["by_name"]["web-a"] == CONNECTIONS,
        "client-a: {chosen}"
    );
    let share = other["by_name"]["web-b"].as_f64().unwrap_or(0.0) * 100.0 / f64::from(CONNECTIONS);
    ensure!(
        share >= SHARE_PERCENT_MIN,
        "side-a has left cluster b: {other}"
    );
    until_both(scene, "client-a").await?;
    let ms = report["recoveryMs"]
        .as_f64()
        .context("no time to recover")?;
    let text = format!(
        "recovered after {ms:.0} ms; cluster b got 0 % from that node, {share:.0} % from the other"
    );
    Ok(Measured::new(ms, "ms to recover", text))
}

pub async fn failover_pod_deleted(scene: &mut Scene) -> Result<Measured> {
    before_failover(scene).await?;
    let begun = Instant::now();
    if !scene.sabotaged() {
        scene.delete_pod("web-a").await?;
    }
    let result = first_answer_of_b(scene, "failover from a deleted pod", begun).await;
    if !scene.sabotaged() {
        scene.add_pod("web-a").await?;
    }
    until_only(scene, "client-a", "pay", "web-a").await?;
    result
}

pub async fn failover_process_killed(scene: &mut Scene) -> Result<Measured> {
    before_failover(scene).await?;
    let begun = Instant::now();
    if !scene.sabotaged() {
        scene.stop_server("web-a", Signal::SIGKILL).await?;
    }
    let result = first_answer_of_b(scene, "failover from a killed backend", begun).await;
    if !scene.sabotaged() {
        scene.start_server("web-a").await?;
    }
    until_only(scene, "client-a", "pay", "web-a").await?;
    result
}

pub async fn failover_listener_closed(scene: &mut Scene) -> Result<Measured> {
    before_failover(scene).await?;
    let begun = Instant::now();
    if !scene.sabotaged() {
        scene.signal_server("web-a", Signal::SIGUSR1)?;
    }
    let result = first_answer_of_b(scene, "failover from a closed listener", begun).await;
    if !scene.sabotaged() {
        scene.stop_server("web-a", Signal::SIGKILL).await?;
        scene.start_server("web-a").await?;
    }
    until_only(scene, "client-a", "pay", "web-a").await?;
    result
}

/// Before the fault, the local backend alone answers.
async fn before_failover(scene: &Scene) -> Result<()> {
    until_only(scene, "client-a", "pay", "web-a").await
}

/// Connects until the other cluster's backend answers a first SYN, so until the failed one has left; the time since the fault.
async fn first_answer_of_b(scene: &Scene, what: &str, begun: Instant) -> Result<Measured> {
    let to = scene.service(0, "pay", false).await?;
    let (first, mut failed) = (moved_syns(scene).await?, 0);
    let mut moved = 0;
    let limit = Duration::from_secs(scene.seconds_max());
    while begun.elapsed() < limit {
        let probe = ["probe", "--to", &to, "--attempts=5", "--timeout-ms=15000"];
        let report = scene.pod("client-a")?.traffic(&probe).await?;
        let before = std::mem::replace(&mut moved, moved_syns(scene).await? - first);
        // No mesh can save a connection that the closing listener had accepted.
        let reset = report["errors"]["connection reset"].as_u64().unwrap_or(0);
        failed += reset;
        ensure!(
            report["failed"] == reset && failed <= 1,
            "connects failed: {report}"
        );
        if moved == before && report["by_name"]["web-b"] == 5 {
            promise::enforce(what, promise::ms(begun.elapsed()), CHANGE_OVER_MS_MAX)?;
            let ms = begun.elapsed().as_secs_f64() * 1e3;
            let text = format!(
                "the backend left after {ms:.0} ms; {moved} connects were moved before, {failed} failed"
            );
            return Ok(Measured::new(ms, "ms until it left", text));
        }
    }
    anyhow::bail!("cluster b did not answer within {} s", limit.as_secs())
}

/// SYNs that the nodes of cluster `a` have moved.
async fn moved_syns(scene: &Scene) -> Result<u64> {
    let mut sum = 0;
    for node in scene.lab.cluster(0).nodes() {
        let page = node.metrics().await?;
        let name = "clustermesh_node_moved_syns_total ";
        let value = page.lines().find_map(|line| line.strip_prefix(name));
        sum += value.context("no counter of moved SYNs")?.parse::<u64>()?;
    }
    Ok(sum)
}

async fn until_both(scene: &Scene, client: &str) -> Result<()> {
    until(scene, client, "cart", |a, b| a > 0 && b > 0).await
}

async fn until_only(scene: &Scene, client: &str, service: &str, name: &str) -> Result<()> {
    until(scene, client, service, |a, b| {
        if name == "web-a" {
            a > 0 && b == 0
        } else {
            a == 0 && b > 0
        }
    })
    .await
}

/// Waits until a service answers as wanted, for connects that all succeed.
async fn until(
    scene: &Scene,
    client: &str,
    service: &str,
    wanted: impl Fn(u64, u64) -> bool,
) -> Result<()> {
    let cluster = usize::from(client.ends_with("-b"));
    let to = scene.service(cluster, service, false).await?;
    let begun = Instant::now();
    let mut last = None;
    while begun.elapsed() < WAIT {
        let report = scene.poll(client, &to, 20).await?;
        let of = |name: &str| report["by_name"][name].as_u64().unwrap_or(0);
        if report["failed"] == 0 && wanted(of("web-a"), of("web-b")) {
            return Ok(());
        }
        last = Some(report);
    }
    anyhow::bail!(
        "{service} from {client} did not settle: {}",
        last.context("no probe ended")?
    )
}

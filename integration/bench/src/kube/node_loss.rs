//! A node with one of a Service's two backends loses its power. Two clients on the other node go through the same loss.
//!
//! One is a pod. The other runs outside the node's cgroups, so kube-proxy's rules choose its backend, with Kubernetes' default timeouts.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clustermesh_integration::compare::{Figure, Named, Series, Target};
use clustermesh_integration::kube::Scene;
use clustermesh_integration::lab::binaries_folder;
use clustermesh_integration::lab::host::command_in;
use clustermesh_integration::scenario::NAMESPACE;
use clustermesh_integration::traffic::dial::{Outcome, Outcomes, now_ms};
use clustermesh_integration::traffic::percentile;
use tokio::process::Command;

use super::Options;
use crate::paired::against;

pub const IDS: [&str; 3] = ["loss-failed", "loss-over", "loss-p99"];
const ROWS: [(&str, &str, Target); 3] = [
    (
        "a node is lost: failed connections in 70 s, at 50 a second with a timeout of 3 s",
        "conn",
        Target::AtMost(0.0),
    ),
    (
        "from the loss to the start of the last failed or slow connection, at most those 70 s",
        "ms",
        Target::AtMost(2_000.0),
    ),
    (
        "duration of the connections until then, p99",
        "ms",
        Target::AtMost(2_100.0),
    ),
];
const TRAFFIC: &str = "clustermesh-lab-traffic";
/// Kubernetes marks a node as not ready after 50 s, and looks every 5 s.
const DIAL: &str = "dial --every-ms 20 --timeout-ms 3000 --seconds 80 --to";
/// The clients must be undisturbed for so long before the loss.
const CALM: Duration = Duration::from_secs(5);
/// A connection that takes so long has had to retransmit its SYN.
const RETRANSMITTED_MS: u64 = 1_000;

pub async fn run_all(options: &Options, progress: &dyn Fn(&str)) -> Result<Vec<Figure>> {
    let mut rounds = Vec::new();
    for round in 1..=options.rounds {
        progress(&format!("node loss {round} of {}", options.rounds));
        let mut scene = Scene::build_one(options.tools()?, 2).await?;
        let measured = measure(&mut scene, options, progress).await;
        for failure in scene.remove().await {
            progress(&format!("clean-up: {failure}"));
        }
        rounds.push(measured?);
    }
    let figures =
        IDS.into_iter()
            .zip(ROWS)
            .enumerate()
            .map(|(place, (id, (row, unit, target)))| {
                let [ours, theirs] = [0, 1].map(|client| {
                    Series::from_iter(rounds.iter().map(|round| round[client][place]))
                });
                against(
                    Named { id, row, unit },
                    &ours,
                    "kube-proxy",
                    &theirs,
                    target,
                )
            });
    Ok(figures.collect())
}

/// The value of each row, for our client and for kube-proxy's.
async fn measure(
    scene: &mut Scene,
    options: &Options,
    progress: &dyn Fn(&str),
) -> Result<[[f64; 3]; 2]> {
    let rows = scene.check(Some("install"), &[], progress).await;
    if let Some(failed) = rows.iter().find(|row| !row.passed) {
        bail!("cannot set the cluster up: {}", failed.measured);
    }
    scene.check_one("attach").await?;
    let (cluster, machines) = (&scene.clusters()[0], scene.lab.cluster(0));
    let service = &cluster.get("service near").await?["spec"];
    let vip = service["clusterIP"].as_str().context("no ClusterIP")?;
    let to = format!("{vip}:{}", service["ports"][0]["port"]);
    let clients = cluster.get("pods --selector=app=client").await?;
    let lost = usize::from(clients["items"][0]["spec"]["nodeName"] == machines.node(0).name());

    let mut ours = cluster.outside_command(&options.kubernetes.join("kubectl"));
    ours.args([
        "exec",
        "deployment/client",
        "--namespace",
        NAMESPACE,
        "--",
        TRAFFIC,
    ]);
    let theirs = command_in(
        machines.node(1 - lost).netns(),
        None,
        &binaries_folder()?.join(TRAFFIC),
    );
    let loss = async {
        tokio::time::sleep(CALM * 2).await;
        let whole_ms = now_ms();
        machines.set_line_of(lost, false).await?;
        cluster.cut_power(machines.node(lost).name())?;
        Ok((whole_ms, now_ms()))
    };
    progress("cutting a node's power under both clients");
    let (ours, theirs, loss) = tokio::try_join!(dial(ours, &to), dial(theirs, &to), loss)?;
    let failed = |seconds: u64| theirs.since(loss.1 + seconds * 1_000).failed().count();
    let course = Vec::from_iter((0..14).map(|step| failed(step * 5) - failed(step * 5 + 5)));
    progress(&format!("kube-proxy's failures in each 5 s: {course:?}"));
    Ok([
        values(&ours, loss).context("our client")?,
        values(&theirs, loss).context("kube-proxy's client")?,
    ])
}

async fn dial(mut traffic: Command, to: &str) -> Result<Outcomes> {
    let output = traffic
        .args(DIAL.split(' '))
        .arg(to)
        .kill_on_drop(true)
        .output()
        .await?;
    serde_json::from_slice(&output.stdout)
        .with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

/// The node was lost between `whole_ms` and `lost_ms`. Nothing can save a connection that was under way then.
fn values(seen: &Outcomes, (whole_ms, lost_ms): (u64, u64)) -> Result<[f64; 3]> {
    let calm_ms = u64::try_from(CALM.as_millis())?;
    let is_hit = |one: &Outcome| one.answer.is_err() || one.lasted_ms >= RETRANSMITTED_MS;
    let mut before = seen.since(whole_ms - calm_ms).outcomes;
    before.retain(|one| one.begun_ms + RETRANSMITTED_MS < whole_ms);
    ensure!(
        !before.is_empty() && !before.iter().any(is_hit),
        "the Service did not work before the loss"
    );

    let after = seen.since(lost_ms);
    let last = after
        .outcomes
        .iter()
        .rposition(is_hit)
        .context("the lost backend was not in use")?;
    let over_ms = after.outcomes[last].begun_ms;
    let mut durations = Series::from_iter(
        after.outcomes[..=last]
            .iter()
            .map(|one| one.lasted_ms as f64),
    );
    durations.sort_by(f64::total_cmp);
    Ok([
        after.failed().count() as f64,
        (over_ms - lost_ms) as f64,
        percentile(&durations, 99),
    ])
}

//! A cluster dies under load.

use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use super::report::Measured;
use super::scene::{PODS, Scene};
use crate::lab::process::Process;
use crate::promise;
use crate::scenario::until_after;
use crate::traffic::dial::{Outcome, Outcomes, now_ms};

/// No new connection may go to a cluster later than this after it, or the link to it, has died.
const FAILURE_MS_MAX: u64 = 3_000;
/// No connection may take longer than this.
const CONNECT_MS_MAX: u64 = 3_000;
/// A connection that takes so long has had to retransmit its SYN.
const RETRANSMITTED_MS: u64 = 1_000;
/// How long the client goes on after that.
const AFTERWARDS: Duration = Duration::from_secs(2);
/// The client starts this long before the event.
const BEFORE: Duration = Duration::from_millis(500);

/// A client that opens a connection to a global service every 50 ms.
pub struct Load {
    dial: Process,
    pod: &'static str,
    to: String,
}

impl Load {
    pub async fn start(
        scene: &Scene,
        pod: &'static str,
        cluster: usize,
        service: &str,
    ) -> Result<Self> {
        let to = scene.service(cluster, service, false).await?;
        // The timeout only ends a hang: `judge` checks the time.
        let dial = ["dial", "--to", &to, "--timeout-ms", "15000"];
        let dial = scene.pod(pod)?.start("dial", &dial).await?;
        tokio::time::sleep(BEFORE).await;
        Ok(Self { dial, pod, to })
    }

    /// Goes on until `left` alone answers, then checks that this was so shortly after the event, and that no connection has failed.
    /// `event_ms` is when the failure was complete: no mesh can save a connection that is under way before.
    pub async fn judge(
        self,
        scene: &Scene,
        what: &str,
        event_ms: u64,
        left: &str,
    ) -> Result<Measured> {
        tokio::time::sleep(Duration::from_millis(FAILURE_MS_MAX) + AFTERWARDS).await;
        until_after(
            scene.seconds_max(),
            &format!("{left} alone answers"),
            || async {
                let report = scene.poll(self.pod, &self.to, 8).await?;
                ensure!(report["by_name"][left] == 8, "{report}");
                Ok(Some(()))
            },
        )
        .await?;
        let seen: Outcomes = serde_json::from_value(self.dial.finish().await?)?;
        let after = seen.since(event_ms);
        let (failed, all) = (Vec::from_iter(after.failed()), &after.outcomes);
        ensure!(
            failed.is_empty() && !all.is_empty(),
            "of {} connections after {event_ms}, these failed: {failed:?}",
            all.len()
        );
        let is_hit =
            |o: &&Outcome| o.lasted_ms >= RETRANSMITTED_MS || o.answer.as_deref() != Ok(left);
        let last_ms = all
            .iter()
            .rfind(is_hit)
            .map_or(0, |o| o.begun_ms - event_ms);
        promise::enforce(what, last_ms, FAILURE_MS_MAX)?;
        let slowest_ms = all.iter().map(|o| o.lasted_ms).max().unwrap_or(0);
        promise::enforce(
            "slowest connection in a failover",
            slowest_ms,
            CONNECT_MS_MAX,
        )?;
        let text = format!(
            "0 of {} connections failed; {} were moved, the last after {last_ms} ms; the slowest took {slowest_ms} ms",
            all.len(),
            all.iter().filter(is_hit).count(),
        );
        Ok(Measured::new(
            slowest_ms as f64,
            "ms for the slowest connection",
            text,
        ))
    }
}

pub async fn cluster_killed(scene: &mut Scene) -> Result<Measured> {
    let load = Load::start(scene, "client-a", 0, "cart").await?;
    if scene.sabotaged() {
        // Without this agent nothing notices the failure.
        let node = scene.lab.cluster_mut(0).node_mut(1);
        node.stop_agent(Signal::SIGKILL).await?;
    }
    let b = scene.lab.cluster(1);
    for node in 0..b.nodes().len() {
        b.set_line_of(node, false).await?;
    }
    let event_ms = now_ms();
    scene.lab.cluster_mut(1).power_off().await?;
    let result = load
        .judge(
            scene,
            "a dead cluster leaves the service",
            event_ms,
            "web-a",
        )
        .await;
    if scene.sabotaged() {
        scene.lab.cluster_mut(0).node_mut(1).start_agent().await?;
    }
    scene.lab.cluster_mut(1).power_on().await?;
    for (name, cluster, ..) in PODS {
        if cluster == 1 {
            scene.start_server(name).await?;
        }
    }
    for cluster in scene.lab.clusters() {
        cluster.wait_converged().await?;
    }
    result
}

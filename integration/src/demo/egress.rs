//! An egress gateway: the address that pods have outside, and the effects of the gateway's death.

use std::time::Duration;

use anyhow::{Result, bail, ensure};

use super::report::Measured;
use super::scene::{NAMESPACE, Scene};
use crate::lab::cluster::Cluster;
use crate::promise;
use crate::scenario::outside::{self, NETWORKS, server};
use crate::scenario::until;
use crate::traffic::dial::{Outcomes, now_ms};

/// How long clients go on after the death. The next gateway must serve before that.
const WATCHED_MS: u64 = 3_000;
/// Timeout of a client that waits for retransmitted SYNs.
const PATIENT_MS: u64 = 8_000;
const POLICY: &str = "shop/clients";

pub async fn gateway_dies(scene: &mut Scene) -> Result<Measured> {
    let mut hosts = Vec::new();
    for cluster in scene.lab.clusters() {
        hosts.push(outside::open(&scene.lab, cluster).await?);
    }
    // With sabotage the policy is for pods that do not exist.
    let app = if scene.sabotaged() {
        "nobody"
    } else {
        "client"
    };
    let networks = NETWORKS.map(|network| format!("\"{network}\"")).join(", ");
    let policy = format!(
        "apiVersion: clustermesh.io/v1\nkind: EgressGatewayPolicy\nmetadata:\n  namespace: {NAMESPACE}\n  name: clients\n\
         spec:\n  podSelector:\n    matchLabels:\n      app: {app}\n  destinationCIDRs: [{networks}]\n  gateways:\n  \
         - cluster: a\n    node: n1\n  - cluster: b\n    node: n1\n"
    );
    for cluster in scene.lab.clusters() {
        cluster.apply(&policy).await?;
    }
    for cluster in scene.lab.clusters() {
        cluster.wait_converged().await?;
    }
    let measured = measure(scene).await;
    // The rows that follow need every machine.
    scene.lab.cluster(0).set_line_of(0, true).await?;
    for cluster in scene.lab.clusters() {
        cluster
            .run_cli(&["delete", "egressgatewaypolicy", POLICY])
            .await?;
    }
    until("the gateway answers again", || async {
        let status = scene.lab.cluster(0).status().await?;
        let dead = status["dead"]["nodes"].as_array().map_or(0, Vec::len);
        Ok((dead == 0).then_some(()))
    })
    .await?;
    for cluster in scene.lab.clusters() {
        cluster.wait_converged().await?;
    }
    drop(hosts);
    measured
}

async fn measure(scene: &Scene) -> Result<Measured> {
    let address = |cluster: &Cluster| cluster.node(0).underlay_addresses().0;
    let [first, second] = [0, 1].map(|index| address(scene.lab.cluster(index)));
    let to = server(false);
    let client = scene.pod("client-a")?;
    until("the gateway serves", || async {
        let seen = client
            .traffic(&["probe", "--to", &to, "--attempts", "3"])
            .await?;
        ensure!(
            seen["by_name"][&first] == 3,
            "arrives as {}",
            seen["by_name"]
        );
        Ok(Some(()))
    })
    .await?;
    let mut dials = Vec::new();
    // One client gives up soon, which shows how long the gateway was away. The other one waits longer.
    for (label, timeout_ms) in [("hasty", 250), ("patient", PATIENT_MS)] {
        let timeout_ms = timeout_ms.to_string();
        let dial = [
            "dial",
            "--to",
            &to,
            "--every-ms",
            "20",
            "--timeout-ms",
            &timeout_ms,
        ];
        dials.push(client.start(label, &dial).await?);
    }
    let died_ms = now_ms();
    scene.lab.cluster(0).set_line_of(0, false).await?;
    let dead_ms = now_ms();
    tokio::time::sleep(Duration::from_millis(WATCHED_MS)).await;
    until("the second gateway serves", || async {
        let seen = client
            .traffic(&["probe", "--to", &to, "--attempts", "3"])
            .await?;
        Ok((seen["by_name"][&second] == 3).then_some(()))
    })
    .await?;
    let mut seen: Vec<Outcomes> = Vec::new();
    for dial in dials {
        seen.push(serde_json::from_value(dial.finish().await?)?);
    }
    let [hasty, patient] = &seen[..] else {
        bail!("two clients were started");
    };
    let missed_ms = hasty.last_failure_ms(died_ms).unwrap_or_default();
    let is_stray = |address: &String| *address != first && *address != second;
    let stray = patient
        .outcomes
        .iter()
        .find(|o| o.answer.as_ref().is_ok_and(is_stray));
    ensure!(stray.is_none(), "left by another way: {stray:?}");
    // A connection that was under way through the gateway may fail.
    let later = patient.since(dead_ms);
    let refused = later.failed().find(|outcome| !outcome.has_timed_out());
    ensure!(refused.is_none(), "{refused:?}");
    let what = "the next egress gateway serves";
    let waited_in_vain_ms = later.failed().next().map_or(0, |_| PATIENT_MS);
    promise::enforce(what, missed_ms.max(waited_in_vain_ms), WATCHED_MS)?;
    #[expect(clippy::cast_precision_loss, reason = "a few seconds")]
    let number = missed_ms as f64;
    Ok(Measured::new(
        number,
        "ms until the next gateway",
        format!(
            "{first}, then {second} in the other cluster after {missed_ms} ms; none of {} new connections with patience failed",
            patient.outcomes.len()
        ),
    ))
}

//! A machine outside Kubernetes joins by one pasted line, serves beside a pod, and dies. It has a lab of its own, where
//! nothing is encrypted.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::time::sleep;

use super::report::Measured;
use super::scene::{NAMESPACE, Scene, socket_address};
use crate::lab::machine::Machine;
use crate::lab::{Lab, LabConfig};
use crate::promise;
use crate::scenario::{WAIT, until, workload};
use crate::traffic::dial::{Outcomes, now_ms};

const DB_PORT: u16 = 5432;
/// From the pasted line to the first answer under the service's address.
const SERVES_MS_MAX: u64 = 30_000;
/// Clients are watched for this long before the machine dies, and after.
const WATCHED_BEFORE: Duration = Duration::from_secs(1);
const WATCHED_AFTER: Duration = Duration::from_secs(4);
/// New connections fail for less time than this after its death.
const DEAD_MS_MAX: u64 = 2_000;

pub async fn join(scene: &mut Scene) -> Result<Measured> {
    let config = LabConfig {
        clusters: vec!["m".to_owned()],
        agents_per_cluster: 1,
        ..LabConfig::two_by_two()?
    };
    let mut lab = Lab::build(config).await?;
    let result = join_in(&mut lab, scene.sabotaged()).await;
    let left = lab.remove().await;
    ensure!(left.is_empty(), "clean-up: {left:?}");
    result
}

async fn join_in(lab: &mut Lab, sabotaged: bool) -> Result<Measured> {
    lab.start().await?;
    lab.cluster_mut(0).open_enrolment().await?;
    let cluster = lab.cluster(0);
    let manifests = [workload("db-0", "db"), workload("client", "client")].concat();
    cluster.apply(&manifests).await?;
    let client = cluster.node(0).add_pod(NAMESPACE, "client").await?;
    let pod = cluster.node(0).add_pod(NAMESPACE, "db-0").await?;
    let port = DB_PORT.to_string();
    let serve = ["serve", "--name", "db-0", "--tcp", &port];
    let _pod_serves = pod.start("serve", &serve).await?;
    let expose = ["vm", "expose", "db", "-n", NAMESPACE, "--port", &port];
    cluster.run_cli(&expose).await?;

    let machine = Machine::boot(cluster.node(1), "db-1").await?;
    let _machine_serves = machine.serve(DB_PORT)?;
    let create = [
        "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=db",
    ];
    let line = cluster.run_cli(&create).await?;
    if sabotaged {
        let tokens = cluster
            .run_cli(&["vm", "token", "list", "-o", "json"])
            .await?;
        let tokens: serde_json::Value = serde_json::from_str(&tokens)?;
        let id = tokens[0]["id"].as_str().context("no token")?;
        cluster.run_cli(&["vm", "token", "revoke", id]).await?;
    }
    let begun = Instant::now();
    machine.paste(line.trim()).await?;
    let joined = begun.elapsed().as_secs_f64();
    let address = cluster.service_address(NAMESPACE, "db", false).await?;
    let to = socket_address(&address, DB_PORT);
    loop {
        let probe = ["probe", "--to", &to, "--attempts", "8", "--every-ms", "1"];
        let report = client.traffic(&probe).await?;
        if report["by_name"]["db-1"].is_u64() {
            break;
        }
        ensure!(begun.elapsed() < 2 * WAIT, "not a backend yet: {report}");
    }
    let serves = begun.elapsed();

    let dial = ["dial", "--to", &to, "--every-ms", "5"];
    let dial = client.start("dial", &dial).await?;
    sleep(WATCHED_BEFORE).await;
    let event_ms = now_ms();
    machine.kill().await?;
    sleep(WATCHED_AFTER).await;
    until("the pod alone answers", || async {
        let report = client
            .traffic(&["probe", "--to", &to, "--attempts", "8"])
            .await?;
        Ok((report["by_name"]["db-0"] == 8).then_some(()))
    })
    .await?;
    let seen: Outcomes = serde_json::from_value(dial.finish().await?)?;
    let failed_ms = seen.since(event_ms).last_failure_ms(event_ms).unwrap_or(0);
    promise::enforce("a new VM is a backend", promise::ms(serves), SERVES_MS_MAX)?;
    promise::enforce("a dead VM leaves its service", failed_ms, DEAD_MS_MAX)?;
    let serves = serves.as_secs_f64();
    let dead = Duration::from_millis(failed_ms).as_secs_f64();
    Ok(Measured::new(
        serves,
        "s until it serves",
        format!(
            "a member {joined:.1} s after the line was pasted, a backend beside a pod after {serves:.1} s, out of rotation \
             {dead:.1} s after its death"
        ),
    ))
}

//! Names that hold in every cluster, and taking traffic away from one.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;

use super::report::Measured;
use super::scene::{BACKEND_PORT, NAMESPACE, SERVICE_PORT, Scene};
use crate::lab::pod::Pod;
use crate::lab::{Lab, LabConfig};
use crate::promise;
use crate::scenario::{until, workload};

/// The service of the demo, as pods of every cluster call it.
const NAME: &str = "cart.shop.svc.clusterset.local:80";
/// Connections of one check.
const CONNECTIONS: u32 = 60;
/// Longest that new connections may go to an evacuated cluster.
const MOVED_MS_MAX: u64 = 2_000;

/// Backends that answer a pod under the name, sorted; each connection must succeed.
async fn answering(client: &Pod) -> Result<Vec<String>> {
    let attempts = CONNECTIONS.to_string();
    let probe = [
        "probe",
        "--to",
        NAME,
        "--attempts",
        &attempts,
        "--every-ms",
        "2",
    ];
    let report = client.traffic(&probe).await?;
    ensure!(
        report["failed"] == 0,
        "{} to {NAME}: {report}",
        client.name()
    );
    let by_name = report["by_name"].as_object();
    let mut names: Vec<String> = by_name
        .into_iter()
        .flatten()
        .map(|(name, _)| name.clone())
        .collect();
    names.sort_unstable();
    Ok(names)
}

pub async fn names(scene: &Scene) -> Result<Measured> {
    let mut slowest_us: f64 = 0.0;
    // With sabotage, a service that does not exist. Without their agent, pods would still resolve names.
    let (name, connections) = if scene.sabotaged() {
        (format!("no-{NAME}"), 2)
    } else {
        (NAME.to_owned(), CONNECTIONS)
    };
    for client in ["client-a", "client-b"] {
        let report = scene.probe(client, &name, connections).await?;
        let answered = report["by_name"].as_object().map_or(0, |names| names.len());
        ensure!(
            report["failed"] == 0 && answered == 2,
            "{client} to {name}: {report}"
        );
        slowest_us = slowest_us.max(report["p50_us"].as_f64().unwrap_or(0.0));
    }
    let text = format!("{NAME} answered by both clusters, look-up and connect {slowest_us:.0} µs");
    Ok(Measured::new(
        slowest_us,
        "µs to look up and connect, median",
        text,
    ))
}

/// Three clusters of one node each, in a lab of their own.
pub async fn evacuate(scene: &mut Scene) -> Result<Measured> {
    let config = LabConfig {
        clusters: ["a", "b", "c"].map(str::to_owned).to_vec(),
        nodes_per_cluster: 1,
        agents_per_cluster: 1,
        ..LabConfig::two_by_two()?
    };
    let mut lab = Lab::build(config).await?;
    let result = evacuate_in(&mut lab, scene).await;
    let left = lab.remove().await;
    ensure!(left.is_empty(), "clean-up: {left:?}");
    result
}

async fn evacuate_in(lab: &mut Lab, scene: &Scene) -> Result<Measured> {
    lab.start().await?;
    let port = BACKEND_PORT.to_string();
    // Pods and their servers run until the end.
    let (mut clients, mut backends) = (Vec::new(), Vec::new());
    for cluster in lab.clusters() {
        let web = format!("web-{}", cluster.name());
        let manifests = [
            workload(&web, "web"),
            workload("client", "client"),
            service(),
        ];
        cluster.apply(&manifests.concat()).await?;
        let node = cluster.node(0);
        let backend = node.add_pod(NAMESPACE, &web).await?;
        let serve = ["serve", "--name", &web, "--tcp", &port];
        let server = backend.start("serve", &serve).await?;
        backends.push((backend, server));
        clients.push(node.add_pod(NAMESPACE, "client").await?);
    }
    for client in &clients {
        until("all three clusters answer", || async {
            let names = answering(client).await?;
            ensure!(names == ["web-a", "web-b", "web-c"], "only {names:?}");
            Ok(Some(()))
        })
        .await?;
    }
    let probe = ["probe", "--patient", "--to", NAME, "--every-ms", "5"];
    let load = clients[0].start("evacuation", &probe).await?;
    let begun = Instant::now();
    let ordered = async {
        if scene.sabotaged() {
            return Ok(String::new());
        }
        lab.cluster(1).run_cli(&["evacuate", "b"]).await
    };
    let limit = Duration::from_secs(scene.seconds_max());
    let moved = clients.iter().map(|client| async {
        // When the last connections that cluster b answered had ended.
        let mut last = Duration::ZERO;
        while answering(client).await? != ["web-a", "web-c"] {
            last = begun.elapsed();
            ensure!(
                last < limit,
                "cluster b still gets connections after {last:.0?}"
            );
        }
        Ok(last)
    });
    let moved = async {
        let last = try_join_all(moved).await?.into_iter().max();
        anyhow::Ok((
            last.unwrap_or_default(),
            begun.elapsed().as_secs_f64() * 1e3,
        ))
    };
    let (ordered, moved) = tokio::join!(ordered, moved);
    let report = load.finish().await?;
    ordered?;
    let (last, ms) = moved?;
    ensure!(report["failed"] == 0, "under load: {report}");
    promise::enforce(
        "new connections leave an evacuated cluster",
        promise::ms(last),
        MOVED_MS_MAX,
    )?;
    let text = format!(
        "clients of all clusters use only a and c {ms:.0} ms after the order, {} connections under load, none failed",
        report["attempts"]
    );
    Ok(Measured::new(ms, "ms until no new connection", text))
}

/// The service that every cluster declares.
fn service() -> String {
    format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata:\n  namespace: {NAMESPACE}\n  name: cart\n  annotations:\n    \
         service.cilium.io/global: \"true\"\nspec:\n  selector:\n    app: web\n  ports:\n    - name: http\n      \
         protocol: TCP\n      port: {SERVICE_PORT}\n      targetPort: {BACKEND_PORT}\n"
    )
}

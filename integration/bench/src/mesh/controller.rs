//! The real controller and a real server, beside a mock API server with the Nodes and Pods of a large cluster.

mod api;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clustermesh_api::etcd::rpc::RangeRequest;
use clustermesh_api::manifest::ManifestKind;
use clustermesh_client::Client;
use clustermesh_integration::compare::{Figure, Named, Target, alone};
use clustermesh_integration::judges::group::own_addresses;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::traffic::percentile;
use nix::sys::signal::Signal;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::CONVERGED_WAIT;
use super::records::{Cluster, OWN_ID};
use super::site::{CLUSTER, Site, peak_mib};
use crate::cpu;
use crate::paired::against;
use api::Api;

const ROWS: [(&str, &str, &str, Target); 5] = [
    (
        "start",
        "the controller's processor time for each Pod of its start",
        "ms",
        Target::RatioAtMost(2.0),
    ),
    (
        "start-server",
        "the server's",
        "ms",
        Target::RatioAtMost(2.0),
    ),
    (
        "pod",
        "from a new Pod to its Workload, median",
        "ms",
        Target::Report,
    ),
    ("pod-worst", "the same, worst", "ms", Target::Report),
    (
        "rss",
        "most memory of the controller",
        "MiB",
        Target::Report,
    ),
];

/// Measures the rows for clusters of these sizes. Pods are made for `seconds`; a minute includes a comparison with the store.
///
/// # Errors
/// A program does not start, or the store lacks an object.
pub async fn run_all(
    sizes: &[u32],
    seconds: u32,
    programs: &Path,
    folder: &Path,
) -> Result<Vec<Figure>> {
    let (mut figures, mut first) = (Vec::new(), None);
    for &nodes in sizes {
        let values = measure(nodes, seconds, programs, &folder.join(nodes.to_string())).await?;
        let (base_nodes, base) = *first.get_or_insert((nodes, values));
        for (((id, row, unit, target), value), base) in ROWS.into_iter().zip(values).zip(base) {
            let (id, row) = (
                format!("scale-controller-{id}-{nodes}"),
                format!("{nodes} Nodes: {row}"),
            );
            let named = Named {
                id: &id,
                row: &row,
                unit,
            };
            figures.push(match target {
                Target::RatioAtMost(_) => against(
                    named,
                    &[value],
                    &format!("{base_nodes} Nodes"),
                    &[base],
                    target,
                ),
                _ => alone(named, &[value], target),
            });
        }
    }
    Ok(figures)
}

/// Waits until the store has so many objects of a kind.
async fn until_stored(
    store: &Client,
    controller: &mut Process,
    kind: ManifestKind,
    count: u32,
) -> Result<()> {
    let (begun, prefix) = (Instant::now(), kind.prefix());
    let request = RangeRequest {
        key: prefix.into(),
        range_end: format!("{prefix}~").into(),
        count_only: true,
        ..RangeRequest::default()
    };
    while store.range(request.clone()).await?.count != i64::from(count) {
        let is_running = !controller.has_ended()? && begun.elapsed() < CONVERGED_WAIT;
        ensure!(
            is_running,
            "the store has not got {count} of {kind:?}: {}",
            controller.log_tail()
        );
        sleep(begun.elapsed() / 50).await;
    }
    Ok(())
}

async fn measure(nodes: u32, seconds: u32, programs: &Path, folder: &Path) -> Result<[f64; 5]> {
    let addresses = own_addresses(3)?;
    let mut site = Site::make(
        programs,
        folder,
        addresses[..].try_into()?,
        Cluster::large(OWN_ID, nodes, api::PODS_PER_NODE),
    )?;
    site.configure(&[])?;
    site.start().await?;
    let (listener, mut tasks) = (TcpListener::bind("127.0.0.1:0").await?, JoinSet::new());
    let kubeconfig = json!({"current-context": "mock", "contexts": [{"name": "mock", "context": {"cluster": "mock"}}],
        "clusters": [{"name": "mock", "cluster": {"server": format!("http://{}", listener.local_addr()?)}}]});
    std::fs::write(folder.join("kubeconfig"), kubeconfig.to_string())?;
    let api = Arc::new(Api::new(&site, addresses[0]));
    tasks.spawn(Arc::clone(&api).serve(listener));
    let mut command = Command::new(programs.join("clustermesh-kubernetes"));
    command
        .args([
            "controller",
            "--cluster",
            CLUSTER,
            "--namespace=mesh",
            "--name=one",
            "--port=2379",
            "--admin=127.0.0.1:0",
            "--out",
        ])
        .arg(folder)
        .env_clear()
        .env("KUBECONFIG", folder.join("kubeconfig"));
    let mut controller =
        Process::start("controller", &mut command, &folder.join("controller.log"))?;
    let (store, pods, begun) = (site.operator(0)?, site.own.endpoints(), Instant::now());
    for (kind, count) in [
        (ManifestKind::Workload, pods),
        (ManifestKind::Service, nodes),
        (ManifestKind::NetworkPolicy, nodes),
    ] {
        until_stored(&store, &mut controller, kind, count).await?;
    }
    eprintln!(
        "bench: the store has {pods} Pods after {:.1?}",
        begun.elapsed()
    );
    let per_pod_ms = |pid| cpu::time(pid).map(|time| time.as_secs_f64() * 1e3 / f64::from(pods));
    let (start, of_server) = (per_pod_ms(controller.pid())?, per_pod_ms(site.pid()?)?);

    let (begun, mut waits) = (Instant::now(), Vec::new());
    while begun.elapsed().as_secs() < u64::from(seconds) {
        let made = Instant::now();
        until_stored(
            &store,
            &mut controller,
            ManifestKind::Workload,
            api.add_pod(),
        )
        .await?;
        waits.push(made.elapsed().as_secs_f64() * 1e3);
        sleep(Duration::from_millis(50)).await;
    }
    waits.sort_by(f64::total_cmp);
    let memory = peak_mib(controller.pid())?;
    controller.stop(Signal::SIGKILL).await?;
    site.kill().await?;
    Ok([
        start,
        of_server,
        percentile(&waits, 50),
        percentile(&waits, 100),
        memory,
    ])
}

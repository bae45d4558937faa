//! Compares healthy connections with those of the last release. Each build has a cluster with default settings.
//!
//! The release's agents are a debug build. Its eBPF programs are optimised, and the measured programs have real-time priority.

use anyhow::Result;

use super::lb::connection_rates;
use super::paired::{LIKE_ITSELF, against};
use super::policy::pods;
use super::services::BACKEND_PORT;
use super::tunnel::{Measure, Pair, start_servers, stop_servers, with_costs};
use super::{Turn, Wanted};
use clustermesh_integration::compare::{Figure, Named, Target};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::older;
use clustermesh_integration::scenario::{NAMESPACE, until};

/// Rows of this suite. The second half compares this build with itself, which shows the error of the first half.
pub const IDS: [&str; 8] = [
    "release-tcp",
    "release-pps-cpu",
    "release-lb",
    "release-rate",
    "self-tcp",
    "self-pps-cpu",
    "self-lb",
    "self-rate",
];

/// The measured server runs only during its turns. A health check on this port keeps its pod in the Service meanwhile.
const CHECKED_PORT: &str = "9000";

/// Measures the rows.
///
/// # Errors
/// When the release cannot be built, a lab does not start, or a measurement fails.
pub async fn run_all(
    rounds: usize,
    wanted: &Wanted,
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    progress("release: building the labs");
    let programs = tempfile::tempdir()?;
    older::lab_programs(older::RELEASES[0], programs.path()).await?;
    let released = LabConfig {
        binaries: programs.path().to_owned(),
        ..LabConfig::one_cluster(2)?
    };
    Lab::within(LabConfig::one_cluster(2)?, async |ours| {
        Lab::within(released, async |released| {
            Lab::within(LabConfig::one_cluster(2)?, async |twin| {
                measure([ours, released, twin], rounds, wanted, progress).await
            })
            .await
        })
        .await
    })
    .await
}

async fn measure(
    mut labs: [&mut Lab; 3],
    rounds: usize,
    wanted: &Wanted,
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    let [mut direct, mut local, mut remote] = [(); 3].map(|()| Vec::new());
    let mut checked = Vec::new();
    for (lab, name) in labs.iter_mut().zip(["ours", "release", "twin"]) {
        lab.start().await?;
        let (pair, [client, server]) = pods(lab.cluster(0), name).await?;
        direct.push(pair);
        for (pairs, backend) in [(&mut local, &client), (&mut remote, &server)] {
            let (address, process) = serve(lab.cluster(0), &client, backend).await?;
            pairs.push(Pair {
                address,
                cgroup: Some(client.cgroup().to_owned()),
                ..Pair::of_pods(name, &client, backend)?
            });
            checked.push(process);
        }
    }
    let servers = start_servers(labs[0], &direct).await?;
    let rounds = |place| wanted.rounds(&ids(place), rounds);
    let turn = Turn::Short;
    let (tcp, _) = with_costs(&direct, rounds(0), "TCP", progress, Measure::Tcp, turn).await?;
    let (_, udp) = with_costs(&direct, rounds(1), "UDP", progress, Measure::Udp64, turn).await?;
    stop_servers(servers).await;
    let local = connection_rates(labs[0].folder(), &local, rounds(2), progress, turn).await?;
    let remote = connection_rates(labs[0].folder(), &remote, rounds(3), progress, turn).await?;
    stop_servers(checked).await;
    let no_slower = Target::RatioAtLeast(0.98);
    let rows = [
        (
            "pod to pod over the tunnel, TCP, one stream",
            "Gbit/s",
            tcp,
            no_slower,
        ),
        (
            "the machine's processor time for a UDP packet of 64 B there",
            "ns",
            udp,
            Target::Report,
        ),
        (
            "connections to a VIP whose backend is the client's own pod",
            "conn/s",
            local,
            no_slower,
        ),
        (
            "the same with a backend on another node",
            "conn/s",
            remote,
            no_slower,
        ),
    ];
    let mut figures = Vec::new();
    for (place, (row, unit, series, target)) in rows.into_iter().enumerate() {
        let [released, itself] = ids(place).map(|id| Named { id, row, unit });
        figures.extend([
            against(released, &series[0], older::RELEASES[0], &series[1], target),
            against(
                itself,
                &series[0],
                "the same build",
                &series[2],
                LIKE_ITSELF,
            ),
        ]);
    }
    Ok(figures)
}

/// The two rows of one measurement.
const fn ids(place: usize) -> [&'static str; 2] {
    [IDS[place], IDS[IDS.len() / 2 + place]]
}

/// Makes a Service of one pod. Returns its VIP once the client reaches it, and the process that passes its health check.
async fn serve(cluster: &Cluster, client: &Pod, backend: &Pod) -> Result<(String, Process)> {
    let name = backend.name();
    let process = backend
        .start("checked", &["serve", "--name", name, "--tcp", CHECKED_PORT])
        .await?;
    let service = format!(
        "apiVersion: clustermesh.io/v1
kind: Service
metadata: {{namespace: {NAMESPACE}, name: {name}}}
spec:
  selector: {{app: {name}}}
  ports: [{{name: measured, port: {BACKEND_PORT}}}, {{name: checked, port: {CHECKED_PORT}}}]
  checks: [{{type: TCP, port: {CHECKED_PORT}}}]
"
    );
    cluster.apply(&service).await?;
    let address = until("the Service answers", || async {
        let address = cluster.service_address(NAMESPACE, name, false).await?;
        let to = format!("{address}:{CHECKED_PORT}");
        let report = client
            .traffic(&["probe", "--to", &to, "--attempts", "1"])
            .await?;
        Ok((report["ok"] == 1).then_some(address))
    });
    Ok((address.await?, process))
}

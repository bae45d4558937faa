//! Compares healthy connections with those of the last release. Each build has a cluster with default settings.
//!
//! The release's agents are a debug build. Its eBPF programs are optimised, and its agents record no flows.

use anyhow::{Result, ensure};

use super::Wanted;
use super::pair::{DATAGRAM_BYTES, GBIT, Pair, Protocol, connection_rates, throughput};
use super::paired::{LIKE_ITSELF, against};
use super::policy::pods;
use super::services::BACKEND_PORT;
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
    let (programs, ours) = (tempfile::tempdir()?, LabConfig::one_cluster(2)?);
    let mut configs = vec![ours.clone(), ours.clone()];
    if IDS[..IDS.len() / 2].iter().any(|id| wanted.has(id)) {
        older::lab_programs(programs.path()).await?;
        let binaries = programs.path().to_owned();
        configs.push(LabConfig { binaries, ..ours });
    }
    let mut labs = Vec::new();
    let measured = async {
        for config in configs {
            labs.push(Lab::build(config).await?);
        }
        measure(&mut labs, rounds, wanted, progress).await
    };
    let (measured, mut failures) = (measured.await, Vec::new());
    for lab in labs {
        failures.extend(lab.remove().await);
    }
    let figures = measured?;
    ensure!(failures.is_empty(), "clean-up: {}", failures.join("; "));
    Ok(figures)
}

async fn measure(
    labs: &mut [Lab],
    rounds: usize,
    wanted: &Wanted,
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    let [mut direct, mut local, mut remote] = [(); 3].map(|()| Vec::new());
    let mut checked = Vec::new();
    for (lab, name) in labs.iter_mut().zip(["ours", "twin", "release"]) {
        lab.start().await?;
        let (pair, [client, server]) = pods(lab.cluster(0), name).await?;
        direct.push(pair);
        for (pairs, backend) in [(&mut local, &client), (&mut remote, &server)] {
            let (address, process) = serve(lab.cluster(0), &client, backend).await?;
            pairs.push(Pair {
                address,
                ..Pair::of_pods(name, &client, backend)?
            });
            checked.push(process);
        }
    }
    let rounds = |place| wanted.rounds(&ids(place), rounds);
    let tcp = throughput(&direct, Protocol::Tcp, rounds(0), progress).await?;
    let udp = throughput(&direct, Protocol::Udp, rounds(1), progress).await?;
    let (tcp, udp) = (tcp.rates(GBIT), udp.costs(1e9 * DATAGRAM_BYTES as f64));
    let local = connection_rates(&local, rounds(2), progress).await?;
    let remote = connection_rates(&remote, rounds(3), progress).await?;
    let no_slower = Target::RatioAtLeast(0.98);
    let rows = [
        (
            "one TCP stream through the tunnel",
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
            "connections to a VIP whose backend is on another node",
            "conn/s",
            remote,
            no_slower,
        ),
    ];
    let mut figures = Vec::new();
    for (place, (row, unit, series, target)) in rows.into_iter().enumerate() {
        let [released, itself] = ids(place).map(|id| Named { id, row, unit });
        let (ours, twin) = (&series[0], &series[1]);
        figures.push(against(itself, ours, "the same build", twin, LIKE_ITSELF));
        let older = |theirs| against(released, ours, older::LAST, theirs, target);
        figures.extend(series.get(2).map(Vec::as_slice).map(older));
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

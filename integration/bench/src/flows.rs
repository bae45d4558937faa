//! Flow records: their cost for packets and for the agent, their size, and how fast many nodes answer.
//!
//! Two clusters of two nodes are alike, but only the first one records flows.

mod nodes;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clustermesh_api::hubble::observer::ServerStatusRequest;
use clustermesh_api::hubble::observer::observer_client::ObserverClient;
use nix::sys::signal::Signal;
use tonic::transport::{Channel, Endpoint};

use super::pair::{DATAGRAM_BYTES, GBIT, Pair, Protocol, throughput};
use super::paired::{against, few};
use super::policy::pods;
use super::{Wanted, cpu};
use clustermesh_integration::compare::{Figure, Named, Series, Target, alone};
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::{Lab, LabConfig};

/// Rows of this suite. The last one needs Cilium's programs (`integration/hubble/build.sh`), in the folder that the variable
/// `HUBBLE_PROGRAMS` names.
pub const IDS: [&str; 7] = [
    "flows-tcp",
    "flows-pps",
    "flows-cpu",
    "flows-lost",
    "flows-bytes",
    "flows-first",
    "flows-relay",
];
/// Rows that need no traffic, but many nodes.
const MANY_NODES: [&str; 2] = ["flows-first", "flows-relay"];

/// Flows that an agent keeps here.
const FLOWS_KEPT: u32 = 16_384;
/// Flows of one second while the agent is measured.
const FLOWS_PER_SECOND: u32 = 20_000;
/// Time before a measurement, so that the history is full, and its duration.
const WARM_UP: Duration = Duration::from_secs(3);
const MEASURED: Duration = Duration::from_secs(10);

/// Goals: share of the throughput and of the packet rate without records, processors, bytes, ms.
const TCP_RATIO_MIN: f64 = 0.97;
const PPS_RATIO_MIN: f64 = 0.90;
const CPUS_MAX: f64 = 0.3;
const FLOW_BYTES_MAX: f64 = 64.0;
const FIRST_ANSWER_MS_MAX: f64 = 1_000.0;

/// Measures the rows.
///
/// # Errors
/// When a lab does not start or a measurement fails.
pub async fn run_all(
    rounds: usize,
    wanted: &Wanted,
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    let mut of_traffic = IDS.iter().filter(|id| !MANY_NODES.contains(id));
    if of_traffic.any(|id| wanted.has(id)) {
        progress("flows: starting two clusters of two nodes");
        let measured = Lab::within(LabConfig::two_by_two()?, async |lab| {
            traffic(lab, rounds, wanted, progress).await
        });
        figures.extend(measured.await?);
    }
    if MANY_NODES.iter().any(|id| wanted.has(id)) {
        progress("flows: starting a server and 100 played nodes");
        let measured = Lab::within(LabConfig::one_cluster(0)?, async |lab| {
            first_answers(lab, few(rounds), wanted, progress).await
        });
        figures.extend(measured.await?);
    }
    Ok(figures)
}

async fn traffic(
    lab: &mut Lab,
    rounds: usize,
    wanted: &Wanted,
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    let settings = format!("\n[hubble]\nenabled = true\nflows_kept = {FLOWS_KEPT}\n");
    for index in 0..2 {
        let node = lab.cluster_mut(0).node_mut(index);
        node.edit_config(|text| format!("{text}{settings}"));
    }
    lab.start().await?;
    let (with, with_pods) = pods(lab.cluster(0), "with flow records").await?;
    let (without, without_pods) = pods(lab.cluster(1), "without").await?;
    let mut figures = Vec::new();
    if wanted.has("flows-tcp") || wanted.has("flows-pps") {
        figures.extend(packets(&[with, without], rounds, progress).await?);
    }
    if ["flows-cpu", "flows-lost", "flows-bytes"]
        .iter()
        .any(|id| wanted.has(id))
    {
        figures.extend(agent(lab, &with_pods, few(rounds), progress).await?);
    }
    drop((with_pods, without_pods));
    Ok(figures)
}

async fn packets(pairs: &[Pair], rounds: usize, progress: &dyn Fn(&str)) -> Result<Vec<Figure>> {
    let tcp = throughput(pairs, Protocol::Tcp, rounds, progress).await?;
    let udp = throughput(pairs, Protocol::Udp, rounds, progress).await?;
    let (tcp, pps) = (tcp.rates(GBIT), udp.rates(1e-3 / DATAGRAM_BYTES as f64));
    let rows = [
        (
            "flows-tcp",
            "pod to pod over the tunnel, TCP, one stream, with flow records",
            "Gbit/s",
            tcp,
            TCP_RATIO_MIN,
        ),
        (
            "flows-pps",
            "the same, UDP 64 B",
            "kpps",
            pps,
            PPS_RATIO_MIN,
        ),
    ];
    let figures = rows.into_iter().map(|(id, row, unit, series, least)| {
        let (named, target) = (Named { id, row, unit }, Target::RatioAtLeast(least));
        against(named, &series[0], "no flow records", &series[1], target)
    });
    Ok(figures.collect())
}

/// Sums of an agent since its start.
struct Sums {
    cpu: Duration,
    flows: u64,
    lost: u64,
}

/// Measures the agent of the client's node while that pod makes [`FLOWS_PER_SECOND`].
async fn agent(
    lab: &mut Lab,
    [client, server]: &[Pod; 2],
    rounds: usize,
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    let rate = FLOWS_PER_SECOND.to_string();
    let arguments = [
        "spread",
        "--to",
        server.address(false)?,
        "--per-second",
        &rate,
    ];
    let [mut cpus, mut lost, mut bytes] = [(); 3].map(|()| Series::new());
    for round in 1..=rounds {
        progress(&format!("flows: agent: round {round} of {rounds}"));
        let sender = client.start("spread", &arguments).await?;
        tokio::time::sleep(WARM_UP).await;
        let node = lab.cluster(0).node(0);
        let before = sums(node).await?;
        tokio::time::sleep(MEASURED).await;
        let after = sums(node).await?;
        sender.finish().await?;
        let flows = (after.flows - before.flows) as f64;
        ensure!(flows > 0.0, "the agent has recorded no flows");
        let busy = after.cpu.saturating_sub(before.cpu).as_secs_f64();
        // The machine may be too busy to send as many.
        cpus.push(busy / flows * f64::from(FLOWS_PER_SECOND));
        lost.push((after.lost - before.lost) as f64 / (flows / 1e6));
        let node = lab.cluster_mut(0).node_mut(0);
        // At its end the agent writes all that it keeps.
        node.stop_agent(Signal::SIGTERM).await?;
        let size_bytes = size(&node.state_folder().join("flows"))?;
        bytes.push(size_bytes as f64 / f64::from(FLOWS_KEPT));
        node.start_agent().await?;
    }
    let rows = [
        (
            "flows-cpu",
            "processors that an agent takes for 20,000 flows a second",
            "CPUs",
            cpus,
            Target::AtMost(CPUS_MAX),
        ),
        (
            "flows-lost",
            "records that it was too slow for, of a million flows",
            "flows",
            lost,
            Target::Report,
        ),
        (
            "flows-bytes",
            "bytes of a flow, in memory and on disk",
            "B",
            bytes,
            Target::AtMost(FLOW_BYTES_MAX),
        ),
    ];
    let figures = rows
        .into_iter()
        .map(|(id, row, unit, series, target)| alone(Named { id, row, unit }, &series, target));
    Ok(figures.collect())
}

async fn sums(node: &Node) -> Result<Sums> {
    let socket = node.folder().join("run/hubble.sock");
    let mut observer = ObserverClient::new(connect(&socket).await?);
    let status = observer.server_status(ServerStatusRequest {}).await?;
    let flows = status.into_inner().seen_flows;
    let page = node.metrics().await?;
    let lost = page
        .lines()
        .find_map(|line| line.strip_prefix("clustermesh_node_lost_flows_total "));
    Ok(Sums {
        cpu: cpu::time(node.agent()?.pid())?,
        flows,
        lost: lost
            .context("the agent does not count lost flows")?
            .parse()?,
    })
}

async fn connect(socket: &Path) -> Result<Channel> {
    let address = format!("unix://{}", socket.display());
    Ok(Endpoint::from_shared(address)?.connect().await?)
}

/// Bytes of all files in a folder.
fn size(folder: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(folder).with_context(|| folder.display().to_string())? {
        bytes += entry?.metadata()?.len();
    }
    Ok(bytes)
}

async fn first_answers(
    lab: &mut Lab,
    rounds: usize,
    wanted: &Wanted,
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    lab.start().await?;
    let cluster = lab.cluster(0);
    let played = nodes::play(cluster).await?;
    let mut figures = Vec::new();
    let figure = |id, row, series: Series| {
        let named = Named {
            id,
            row,
            unit: "ms",
        };
        alone(named, &series, Target::AtMost(FIRST_ANSWER_MS_MAX))
    };
    if wanted.has("flows-first") {
        let mut series = Series::new();
        for round in 1..=rounds {
            progress(&format!("flows: first answer: round {round} of {rounds}"));
            let begun = Instant::now();
            let output = cluster.try_cli(&["flows", "--last", "20"]).await?;
            series.push(begun.elapsed().as_secs_f64() * 1e3);
            let (flows, notes) = (&output.stdout, String::from_utf8_lossy(&output.stderr));
            let lines = flows.iter().filter(|byte| **byte == b'\n').count();
            ensure!(lines == 20, "{lines} flows; {notes}");
            // They have made the command wait, so the goal is missed.
            let silent = notes.lines().count();
            if silent > 0 {
                progress(&format!("flows: {silent} nodes did not answer in time"));
            }
        }
        let row = "`clustermesh flows` over 100 nodes, from its start to its end";
        figures.push(figure("flows-first", row, series));
    }
    let programs = std::env::var_os("HUBBLE_PROGRAMS");
    if !wanted.has("flows-relay") {
        return Ok(figures);
    }
    if let Some(programs) = programs {
        progress("flows: starting hubble-relay");
        let series = nodes::ask_relay(cluster, Path::new(&programs), rounds).await?;
        let row =
            "`hubble observe` through `hubble-relay` over 100 nodes, from its start to its end";
        figures.push(figure("flows-relay", row, series));
    } else {
        progress("flows: flows-relay is left out, because HUBBLE_PROGRAMS names no folder");
    }
    drop(played);
    Ok(figures)
}

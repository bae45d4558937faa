//! Three real replicas with a simulated agent for each node of a large cluster, beside 29 simulated peers.
//!
//! Of 33 nodes and of 33 changes, four are the own cluster's. Each agent has its own TLS connection, session and stream. It
//! claims its pods, selects a few remote identities, and paces its reports with the real agent's code.

mod agent;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use clustermesh_client::Client;
use clustermesh_integration::compare::{Figure, Named, Target, alone};
use clustermesh_integration::judges::group::own_addresses;
use clustermesh_integration::scenario::NAMESPACE;
use clustermesh_rpc::v1::{PeerStatus, peer_status};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use nix::unistd::Pid;
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{interval, sleep};

use super::agents::Counts;
use super::records::{Cluster, OWN_ID};
use super::site::{Site, peak_mib};
use super::{CONVERGED_WAIT, LOOK_PAUSE, Played};
use crate::cpu;
use agent::Agent;

const PEERS: u32 = 29;
const PODS_PER_NODE: u32 = 30;
const CHANGES_PER_SECOND: u32 = 300;
/// Nodes that join at a time.
const JOINING_MAX: usize = 200;

/// The state that all agents share.
struct Shared {
    own: Cluster,
    peers: Vec<Played>,
    counts: Counts,
    /// When each change was made: by peer and revision, and for the own cluster by the number of the pod.
    of_peers: Vec<Vec<AtomicU64>>,
    of_pods: Vec<AtomicU64>,
    may_list: watch::Sender<bool>,
    listed: AtomicU64,
    listed_bytes: AtomicU64,
    reports: AtomicU64,
}

/// Measures the rows for a mesh of so many nodes. `folder` gets data and certificates.
///
/// # Errors
/// A server does not start, a session or a stream breaks, or an agent misses a change.
pub async fn run_all(
    nodes: u32,
    seconds: u32,
    programs: &Path,
    folder: &Path,
) -> Result<Vec<Figure>> {
    clustermesh_process::raise_file_limit()?;
    let addresses = own_addresses(4)?;
    let (others, replicas) = addresses.split_first().context("no loopback address")?;
    let own = Cluster::large(OWN_ID, nodes / 33 * 4, PODS_PER_NODE);
    let mut site = Site::make(programs, folder, replicas.try_into()?, own.clone())?;
    // Real agents have processors of their own. With a fourth of this machine, the simulated ones would measure their own backlog.
    site.nice = 5;
    let (mut tasks, mut peers) = (JoinSet::new(), Vec::new());
    for number in 1..=PEERS {
        let cluster = Cluster::large(OWN_ID + number, nodes / 33, PODS_PER_NODE);
        let records = cluster.all()?;
        peers.push(Played::serve(&site, *others, cluster, records, &mut tasks).await?);
    }
    site.configure(&peers)?;
    // Each own pod ends only once.
    let rounds = (seconds * CHANGES_PER_SECOND / 33).min(own.endpoints() / 4);
    let stamps = |count: u32| Vec::from_iter((0..count).map(|_| AtomicU64::new(0)));
    let shared = Arc::new(Shared {
        of_peers: peers.iter().map(|_| stamps(rounds + 8)).collect(),
        of_pods: stamps(own.endpoints()),
        own,
        peers,
        counts: Counts::new(),
        may_list: watch::Sender::new(false),
        listed: AtomicU64::new(0),
        listed_bytes: AtomicU64::new(0),
        reports: AtomicU64::new(0),
    });
    site.start_group().await?;
    let measured = measure(&site, &shared, rounds, &mut tasks).await;
    tasks.shutdown().await;
    site.kill().await?;
    measured
}

async fn timed<T>(what: &str, work: impl Future<Output = Result<T>>) -> Result<(T, f64)> {
    let begun = Instant::now();
    let done = tokio::time::timeout(CONVERGED_WAIT, work)
        .await
        .context(what.to_owned())??;
    eprintln!("bench: {what} after {:.1?}", begun.elapsed());
    Ok((done, begun.elapsed().as_secs_f64()))
}

/// Fails as soon as an agent or a peer does.
async fn until(tasks: &mut JoinSet<Result<()>>, is_done: impl Fn() -> bool) -> Result<()> {
    while !is_done() {
        tasks.try_join_next().transpose()?.transpose()?;
        sleep(LOOK_PAUSE).await;
    }
    Ok(())
}

/// An application has a pod on each of 30 nodes, and every fourth one a Service.
async fn apply(operator: &Client, own: &Cluster) -> Result<()> {
    let workloads = (0..own.endpoints()).map(|pod| {
        json!({"apiVersion": "clustermesh.io/v1", "kind": "Workload", "spec": {"node": format!("w{}", pod % own.nodes), "ready": true},
            "metadata": {"namespace": NAMESPACE, "name": format!("pod-{pod}"), "labels": {"app": format!("a{}", pod / PODS_PER_NODE)}}})
    });
    let services = (0..own.nodes).step_by(4).map(|app| {
        json!({"apiVersion": "clustermesh.io/v1", "kind": "Service", "metadata": {"namespace": NAMESPACE, "name": format!("a{app}")},
            "spec": {"selector": {"app": format!("a{app}")}, "ports": [{"port": 80}]}})
    });
    let all = Vec::from_iter(
        services
            .chain(workloads)
            .map(|of| Bytes::from(of.to_string())),
    );
    for part in all.chunks(500) {
        operator.apply(part.to_vec(), false).await?;
    }
    Ok(())
}

async fn copied(operator: &Client) -> Result<()> {
    let is_copied = |peer: &&PeerStatus| peer.state() == peer_status::State::Synced;
    while operator
        .mesh_status()
        .await?
        .peers
        .iter()
        .filter(is_copied)
        .count()
        < PEERS as usize
    {
        sleep(10 * LOOK_PAUSE).await;
    }
    Ok(())
}

/// As `clustermesh status --wait`.
async fn converged(operator: &Client) -> Result<()> {
    let mut progress = operator.wait(Duration::from_secs(60)).await?;
    let mut laggard = None;
    while let Some(mut now) = progress.next().await? {
        if now.done {
            return Ok(());
        }
        laggard = now.laggards.pop();
    }
    bail!("not all agents have reported: {laggard:?}")
}

/// In each round, a pod of each peer changes and four own pods end. A change counts from the time at which it is due.
async fn churn(
    shared: &Shared,
    agents: &BTreeMap<u32, mpsc::Sender<u32>>,
    rounds: u32,
) -> Result<()> {
    let mut ticks = interval(Duration::from_secs(1) / CHANGES_PER_SECOND);
    for change in 0..rounds * 33 {
        let late_us = u64::try_from(ticks.tick().await.elapsed().as_micros())?;
        let (round, turn, due_us) = (change / 33, change % 33, shared.counts.now_us() - late_us);
        if let Some(peer) = shared.peers.get(turn as usize) {
            let revision = usize::try_from(peer.keyspace.revision() + 1)?;
            shared.of_peers[turn as usize][revision].store(due_us, Relaxed);
            peer.change(round, due_us);
        } else {
            // The prime spreads them over nodes and applications.
            let pod = (round * 4 + turn - PEERS) * 7_919 % shared.own.endpoints();
            shared.of_pods[pod as usize].store(due_us, Relaxed);
            // An agent that has failed says why when its task is joined.
            let _ = agents[&(pod % shared.own.nodes)].send(pod).await;
        }
    }
    Ok(())
}

async fn measure(
    site: &Site,
    shared: &Arc<Shared>,
    rounds: u32,
    tasks: &mut JoinSet<Result<()>>,
) -> Result<Vec<Figure>> {
    let (operator, nodes) = (site.operator(0)?, shared.own.nodes);
    timed("the peers are copied", copied(&operator)).await?;
    timed("the Workloads are applied", apply(&operator, &shared.own)).await?;
    let joined = stream::iter(0..nodes)
        .map(|number| Agent::join(site, Arc::clone(shared), number))
        .buffer_unordered(JOINING_MAX);
    let running = joined.map_ok(|agent| {
        let (ends, ending) = mpsc::channel(PODS_PER_NODE as usize);
        let number = agent.number;
        tasks.spawn(agent.run(ending));
        (number, ends)
    });
    let (agents, join) = timed(
        "all nodes have joined",
        running.try_collect::<BTreeMap<_, _>>(),
    )
    .await?;
    shared.may_list.send_replace(true);
    let listed = until(tasks, || shared.listed.load(Relaxed) == u64::from(nodes));
    let ((), listing) = timed("all agents have listed", listed).await?;
    converged(&operator).await?;

    let used = || -> Result<[f64; 3]> {
        let servers = site
            .pids()
            .into_iter()
            .map(cpu::time)
            .sum::<Result<Duration>>()?;
        Ok([
            servers.as_secs_f64(),
            cpu::time(Pid::this())?.as_secs_f64(),
            shared.reports.load(Relaxed) as f64,
        ])
    };
    let before = used()?;
    let waiting = async {
        sleep(Duration::from_secs(1) * rounds * 33 / CHANGES_PER_SECOND / 2).await;
        timed("all agents have reported", converged(&operator)).await
    };
    let churning = async {
        churn(shared, &agents, rounds).await?;
        used()
    };
    let ((after, seconds), ((), wait)) =
        tokio::try_join!(timed("the churn has ended", churning), waiting)?;
    let [servers, generator, reports] = [0, 1, 2].map(|of| (after[of] - before[of]) / seconds);
    let expected = u64::from(nodes) * u64::from(rounds) * 33;
    timed(
        "all changes have arrived",
        until(tasks, || shared.counts.seen() >= expected),
    )
    .await?;
    ensure!(
        shared.counts.seen() == expected,
        "an agent has got a change twice"
    );

    let lag = |percent| {
        shared
            .counts
            .lag_ms(percent)
            .map_or(f64::NAN, |ms| ms as f64)
    };
    let memory = site
        .pids()
        .into_iter()
        .try_fold(0.0_f64, |most, pid| peak_mib(pid).map(|mib| most.max(mib)))?;
    let listed_mb = shared.listed_bytes.load(Relaxed) as f64 / f64::from(nodes) / 1e6;
    let data_mib = operator.store_status().await?.db_size as f64 / 1_048_576.0;
    let rows = [
        (
            "lag",
            "from a change until an agent has it, 99th percentile",
            "ms",
            lag(99),
        ),
        ("lag-p50", "the same, median", "ms", lag(50)),
        ("wait", "`status --wait` meanwhile", "s", wait),
        ("reports", "reports meanwhile", "1/s", reports),
        (
            "server-cpu",
            "processor time of all replicas meanwhile",
            "cores",
            servers,
        ),
        (
            "load-cpu",
            "that of the simulated agents and peers",
            "cores",
            generator,
        ),
        ("join", "all nodes join and claim their pods", "s", join),
        ("listing", "all agents list at once", "s", listing),
        ("listing-bytes", "one listing on the wire", "MB", listed_mb),
        ("server-data", "data in the store", "MiB", data_mib),
        ("server-rss", "most memory of a replica", "MiB", memory),
    ];
    Ok(rows
        .map(|(id, row, unit, value)| {
            let target = if id == "lag" {
                Target::AtMost(500.0)
            } else {
                Target::Report
            };
            alone(
                Named {
                    id: &format!("scale-{id}"),
                    row: &format!("{nodes} agents: {row}"),
                    unit,
                },
                &[value],
                target,
            )
        })
        .into())
}

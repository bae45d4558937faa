//! One real agent and server among synthetic nodes.
//!
//! Of 33 nodes, four are of the own cluster, with 30 pods each and five policies. The others are of 29 peers, whose copies
//! are written straight into the store. They have 30 pods each, too.

mod nodes;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clustermesh_api::etcd::rpc::{PutRequest, RequestOp, TxnRequest, request_op::Request};
use clustermesh_ebpf::Maps;
use clustermesh_ebpf_abi::BackendKey;
use clustermesh_integration::compare::{Figure, Named, Target, alone};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{ip_batch, netns_path, sh};
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::tap::{in_netns, open_tun, poll_tap};
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, map_address, until_after, workload};
use clustermesh_integration::traffic::percentile;
use clustermesh_node_core::health::focus::IN_USE_MS;
use clustermesh_node_core::kernel::tables::frontend_key;
use futures_util::TryStreamExt as _;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cpu;
use crate::paired::against;
use nodes::{Record, Synthetic};

const PEERS: u32 = 29;
const PODS_PER_NODE: u32 = 30;
const BACKENDS: u32 = 20;
const ADDS: u32 = 20;
/// Each pod is added so many times. Its identity is new to the node each time.
const ADD_ROUNDS: u32 = 5;
/// Changes in a second, while their cost is measured.
const CHANGES: u32 = 4;
/// Nodes whose keys change between two messages of a busy replica.
const ROTATING_AT_ONCE: usize = 1_000;
const WAIT_SECONDS: u64 = 600;

const ROWS: [(&str, &str, &str, Target); 15] = [
    (
        "dead",
        "a dead node in use leaves a Service, under churn; worst of 3",
        "ms",
        Target::AtMost(2_000.0),
    ),
    (
        "node",
        "processor time for a new remote node",
        "ms",
        Target::RatioAtMost(2.0),
    ),
    (
        "identity",
        "processor time for a new remote identity",
        "ms",
        Target::RatioAtMost(2.0),
    ),
    (
        "cni",
        "CNI ADD under churn, 99th percentile of 100",
        "ms",
        Target::RatioAtMost(1.5),
    ),
    (
        "idle-bytes",
        "traffic of an idle node",
        "kB/s",
        Target::AtMost(10.0),
    ),
    (
        "idle-cpu",
        "its agent's processor time",
        "% of a core",
        Target::AtMost(1.0),
    ),
    (
        "series",
        "its metric series",
        "series",
        Target::AtMost(1_000.0),
    ),
    ("rss", "its agent's memory", "MiB", Target::AtMost(150.0)),
    (
        "failed",
        "connections that failed while those three nodes died",
        "connections",
        Target::AtMost(0.0),
    ),
    (
        "cni-median",
        "CNI ADD under churn, median",
        "ms",
        Target::Report,
    ),
    (
        "rss-peak",
        "the agent's most memory, while it starts",
        "MiB",
        Target::Report,
    ),
    (
        "device-cpu",
        "processor time of the idle WireGuard process",
        "% of a core",
        Target::Report,
    ),
    ("device-rss", "its memory", "MiB", Target::Report),
    (
        "rotation",
        "the agent's processor time for a new key of every node",
        "s",
        Target::Report,
    ),
    (
        "device-rotation",
        "that of the WireGuard processes",
        "s",
        Target::Report,
    ),
];

const HOST_POLICY: &str = "\
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata: {name: host}
spec:
  nodeSelector: {matchLabels: {kubernetes.io/hostname: n1}}
  ingress: [{fromEntities: [cluster, world]}]
";

/// The agent's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setup {
    /// WireGuard is off.
    Clear,
    /// WireGuard is on.
    Encrypted,
    /// So are the features that know every node: strict encryption, NAT64, and a host policy. The maps have the largest tested size.
    Full,
}

/// Measures the rows for meshes of these sizes.
///
/// # Errors
/// When something cannot be measured; a missed target is no error.
pub async fn run_all(sizes: &[u32], setup: Setup, seconds: u32) -> Result<Vec<Figure>> {
    let (mut figures, mut first) = (Vec::new(), None);
    for &size in sizes {
        eprintln!("bench: {size} nodes");
        let config = LabConfig {
            encryption: match setup {
                Setup::Clear => "",
                Setup::Encrypted => "mode = \"all\"",
                Setup::Full => "mode = \"all\"\nstrict = true",
            },
            ..LabConfig::one_cluster(1)?
        };
        let values = Lab::within(config, async |lab: &mut Lab| {
            measure(lab, size, setup, seconds).await
        })
        .await?;
        let (base_size, base) = *first.get_or_insert((size, values));
        for (((id, row, unit, target), value), base) in ROWS.into_iter().zip(values).zip(base) {
            let (id, row) = (format!("scale-{id}-{size}"), format!("{size} nodes: {row}"));
            let named = Named {
                id: &id,
                row: &row,
                unit,
            };
            figures.push(match target {
                Target::RatioAtMost(_) => against(
                    named,
                    &[value],
                    &format!("{base_size} nodes"),
                    &[base],
                    target,
                ),
                _ => alone(named, &[value], target),
            });
        }
    }
    Ok(figures)
}

async fn put(a: &Cluster, records: Vec<Record>) -> Result<()> {
    let operation = |(key, value): Record| RequestOp {
        request: Some(Request::RequestPut(PutRequest {
            key: key.into(),
            value: value.into(),
            ..PutRequest::default()
        })),
    };
    let all = Vec::from_iter(records.into_iter().map(operation));
    a.store()?
        .call(move |client| async move {
            let client = &client;
            let parts = futures_util::stream::iter(all.chunks(128).map(Ok));
            parts
                .try_for_each_concurrent(8, |part| async move {
                    client
                        .txn(TxnRequest {
                            success: part.to_vec(),
                            ..TxnRequest::default()
                        })
                        .await?;
                    anyhow::Ok(())
                })
                .await
        })
        .await
}

async fn fill(a: &Cluster, size: u32, has_keys: bool) -> Result<()> {
    let own = size / 33 * 4;
    for id in 1..=1 + PEERS {
        let config =
            json!({"id": id, "capabilities": {"cached": true, "maxConnectedClusters": 255}});
        let mut records = Vec::from_iter((id != 1).then(|| {
            (
                format!("cilium/cluster-config/{}", Synthetic(id, 0).cluster()),
                config.to_string(),
            )
        }));
        for node in (0..if id == 1 { own } else { size / 33 }).map(|number| Synthetic(id, number)) {
            records.extend([node.node(has_keys), node.identity()]);
            records.extend((0..PODS_PER_NODE).map(|pod| node.pod(pod)));
        }
        put(a, records).await?;
    }
    // Each own node hosts a backend.
    let services = (0..own / BACKENDS).map(|number| {
        let addresses = Vec::from_iter((0..BACKENDS).map(|place| Synthetic(1, number * BACKENDS + place).pod_address(0)));
        json!({"apiVersion": "clustermesh.io/v1", "kind": "Service", "metadata": {"namespace": NAMESPACE, "name": format!("s{number}")},
            "spec": {"ipFamilies": ["IPv4"], "ports": [{"port": 80}], "endpoints": [{"addresses": addresses, "ports": [{"port": 80}]}]}})
    });
    let policies = (0..own / 4 * 5).map(|number| {
        let namespace = if number < ADDS { NAMESPACE.to_owned() } else { format!("team-{}", number / ADDS) };
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"namespace": namespace, "name": format!("p{number}")},
            "spec": {"podSelector": {"matchLabels": {"app": format!("p{number}")}},
                "ingress": [{"from": [{"podSelector": {"matchLabels": {"app": format!("app-{number}")}}}]}]}})
    });
    let workloads = (0..ADDS)
        .map(|number| format!("p{number}"))
        .map(|name| workload(&name, &name));
    let manifests = Vec::from_iter(
        services
            .chain(policies)
            .map(|manifest| format!("# JSON is YAML\n{manifest}\n---\n"))
            .chain(workloads),
    );
    for part in manifests.chunks(200) {
        a.apply(&part.concat()).await?;
    }
    Ok(())
}

/// Each second: 20 own pods, five remote identities and a remote node.
async fn churn(a: &Cluster, peer: u32, has_keys: bool) -> Result<()> {
    for step in 0..3_000 {
        let mut records = Vec::from_iter((0..4).map(|pod| {
            let (node, round) = (Synthetic(1, step % BACKENDS), step / BACKENDS);
            let (key, value) = node.pod(PODS_PER_NODE + pod);
            // The address goes to a pod with another identity.
            let other = Synthetic(1, (peer + round) % BACKENDS).identity_number();
            (
                key,
                value.replace(&node.identity_number().to_string(), &other.to_string()),
            )
        }));
        records.push(Synthetic(peer, 1_000 + step).identity());
        records.extend((step % 5 == 0).then(|| Synthetic(peer, 1_000 + step).node(has_keys)));
        let (written, ()) = tokio::join!(put(a, records), sleep(Duration::from_millis(200)));
        written?;
    }
    Ok(())
}

async fn under_churn<T>(
    a: &Cluster,
    peer: u32,
    has_keys: bool,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    tokio::select! {
        measured = work => measured,
        ended = churn(a, peer, has_keys) => ended.and(Err(anyhow::anyhow!("the churn has ended first"))),
    }
}

/// Returns the pods, and the sorted times of their ADD calls.
async fn add_pods(a: &Cluster) -> Result<(Vec<Pod>, Vec<f64>)> {
    let (mut pods, mut adds) = (Vec::new(), Vec::new());
    for number in 0..ADDS {
        let pod = a
            .node(0)
            .prepare_pod(NAMESPACE, &format!("p{number}"))
            .await?;
        for round in 0..ADD_ROUNDS {
            if round > 0 {
                pod.cni("DEL").await?;
            }
            let begun = Instant::now();
            pod.cni("ADD").await?;
            adds.push(begun.elapsed().as_secs_f64() * 1e3);
        }
        pods.push(pod);
    }
    adds.sort_by(f64::total_cmp);
    Ok((pods, adds))
}

/// Returns the rows `dead` and `failed`.
async fn fail_over(a: &Cluster, client: &Pod, silent: &AtomicU32) -> Result<[f64; 2]> {
    let vip = a.service_address(NAMESPACE, "s0", false).await?;
    let probe = client
        .start(
            "probe",
            &[
                "probe",
                "--to",
                &format!("{vip}:80"),
                "--timeout-ms",
                "5000",
            ],
        )
        .await?;
    // By then each backend has had connections.
    sleep(Duration::from_secs(3)).await;
    let maps = Maps::open_pinned(&a.node(0).bpffs())?;
    let frontend = frontend_key(vip.parse()?, 80, 6);
    let mut slowest = Duration::ZERO;
    for victim in [0, 7, 14].map(|number| Synthetic(1, number)) {
        let address = map_address(IpAddr::V4(victim.pod_address(0)));
        let is_listed = || -> Result<bool> {
            let list = maps.frontends.get(&frontend)?.context("no frontend")?;
            for slot in 0..u32::from(list.backend_count) {
                // A list that has just been replaced shows nothing.
                if maps
                    .backends
                    .get(&BackendKey {
                        list_id: list.list_id,
                        slot,
                    })?
                    .is_none_or(|of| of.address == address)
                {
                    return Ok(true);
                }
            }
            Ok(false)
        };
        ensure!(is_listed()?, "a living node is not in the Service");
        silent.store(victim.underlay().to_bits(), Ordering::Relaxed);
        let begun = Instant::now();
        while is_listed()? {
            ensure!(
                begun.elapsed().as_secs() < 60,
                "a dead node stays in the Service"
            );
            sleep(Duration::from_millis(10)).await;
        }
        slowest = slowest.max(begun.elapsed());
    }
    silent.store(0, Ordering::Relaxed);
    let counts = probe.finish().await?;
    ensure!(
        counts["ok"].as_u64() > Some(100),
        "too few connections: {counts}"
    );
    Ok([
        slowest.as_secs_f64() * 1e3,
        counts["failed"].as_f64().context("no count of failures")?,
    ])
}

/// Unlike the sum over threads, this clock counts those that have ended.
fn cpu_ms(process: Pid) -> Result<f64> {
    Ok(Duration::from(nix::time::clock_getcpuclockid(process)?.now()?).as_secs_f64() * 1e3)
}

/// Returns the agent's processor time for one such record, beyond the `idle_ms` of each second.
async fn cost_ms(
    a: &Cluster,
    seconds: u32,
    idle_ms: f64,
    record: impl Fn(Synthetic) -> Record,
) -> Result<f64> {
    let (agent, count) = (a.node(0).agent()?.pid(), seconds * CHANGES);
    let (before, begun) = (cpu_ms(agent)?, Instant::now());
    for number in 0..count {
        let (written, ()) = tokio::join!(
            put(a, vec![record(Synthetic(3, 1_000 + number))]),
            sleep(Duration::from_secs(1) / CHANGES)
        );
        written?;
    }
    Ok((cpu_ms(agent)? - before - idle_ms * begun.elapsed().as_secs_f64()) / f64::from(count))
}

/// `status --wait` would also wait for the synthetic nodes.
async fn until_applied(a: &Cluster) -> Result<()> {
    let revision = a.store()?.revision().await?;
    until_after(
        WAIT_SECONDS,
        "the agent has applied all records",
        || async {
            let metrics = a.node(0).metrics().await?;
            let applied = metrics.lines().find_map(|line| {
                line.strip_prefix("clustermesh_node_applied_revision{source=\"a\"} ")
            });
            Ok((applied.unwrap_or("0").parse::<i64>()? >= revision).then_some(()))
        },
    )
    .await
}

/// Rewrites all nodes' records twice, as a key rotation does. Returns the processor time of the agent and of its WireGuard
/// processes, seconds.
async fn rotate(a: &Cluster, size: u32) -> Result<[f64; 2]> {
    let (node, mut all) = (a.node(0), Vec::new());
    for id in 1..=1 + PEERS {
        let count = size / 33 * if id == 1 { 4 } else { 1 };
        all.extend((0..count).map(|number| Synthetic(id, number)));
    }
    let used = || -> Result<[f64; 2]> {
        let devices = node.wireguard_pids()?.into_iter().map(cpu_ms);
        Ok([cpu_ms(node.agent()?.pid())?, devices.sum::<Result<f64>>()?])
    };
    let before = used()?;
    for is_over in [false, true] {
        for part in all.chunks(ROTATING_AT_ONCE) {
            let records = part
                .iter()
                .map(|of| of.rotating(is_over))
                .collect::<Result<_>>()?;
            let (written, ()) = tokio::join!(put(a, records), sleep(Duration::from_millis(400)));
            written?;
        }
        until_applied(a).await?;
    }
    let after = used()?;
    Ok([0, 1].map(|of| (after[of] - before[of]) / 1e3))
}

async fn measure(lab: &mut Lab, size: u32, setup: Setup, seconds: u32) -> Result<[f64; 15]> {
    lab.start().await?;
    let a = lab.cluster_mut(0);
    a.wait_converged().await?;
    let has_keys = setup != Setup::Clear;
    a.node_mut(0).stop_agent(Signal::SIGTERM).await?;
    let device = in_netns(&netns_path(a.router_netns()), || open_tun("nodes"))?;
    ip_batch(
        Some(a.router_netns()),
        &format!(
            "link set nodes up\nroute add {} dev nodes\n",
            nodes::UNDERLAY
        ),
    )
    .await?;
    let (silent, mut answering) = (Arc::new(AtomicU32::new(0)), JoinSet::new());
    answering.spawn(nodes::answer(
        poll_tap(device)?,
        has_keys,
        Arc::clone(&silent),
    ));
    let begun = Instant::now();
    let step = |what: &str| eprintln!("bench: {:>3} s: {what}", begun.elapsed().as_secs());
    fill(a, size, has_keys).await?;
    if setup == Setup::Full {
        a.apply(HOST_POLICY).await?;
        a.node_mut(0)
            .edit_config(|text| format!("map_scale = 8\nnat64.enabled = true\n{text}"));
    }
    step("the agent starts");
    a.node_mut(0).start_agent().await?;
    let (a, node) = (lab.cluster(0), lab.cluster(0).node(0));
    until_applied(a).await?;
    // An agent begins by probing the nodes of its cluster, unless that needs handshakes.
    sleep(Duration::from_millis(
        5_000 + IN_USE_MS * u64::from(!has_keys),
    ))
    .await;
    step("new pods");
    let (pods, adds) = under_churn(a, 2, has_keys, add_pods(a)).await?;
    until_applied(a).await?;
    sleep(Duration::from_secs(3)).await;
    step("idle");
    let (agent, device) = (node.agent()?.pid(), node.wireguard_pid().ok());
    let sent_kb = || async {
        let text = sh(
            "ip",
            &[
                "netns",
                "exec",
                node.netns(),
                "cat",
                "/sys/class/net/eth0/statistics/tx_bytes",
            ],
        )
        .await?;
        anyhow::Ok(text.trim().parse::<f64>()? / 1e3)
    };
    let counters = || async {
        anyhow::Ok([
            sent_kb().await?,
            cpu_ms(agent)?,
            device.map_or(Ok(0.0), cpu_ms)?,
        ])
    };
    let before = counters().await?;
    sleep(Duration::from_secs(seconds.into())).await;
    let after = counters().await?;
    let [traffic, idle_ms, device_ms] =
        [0, 1, 2].map(|at| (after[at] - before[at]) / f64::from(seconds));
    step("new identities");
    let identity = cost_ms(a, seconds.div_ceil(2), idle_ms, Synthetic::identity).await?;
    step("new nodes");
    let joined = cost_ms(a, seconds.div_ceil(2), idle_ms, |new| new.node(has_keys)).await?;
    step("dead nodes");
    let [dead, failed] = under_churn(a, 4, has_keys, fail_over(a, &pods[0], &silent)).await?;
    let series = node
        .metrics()
        .await?
        .lines()
        .filter(|line| !line.starts_with('#'))
        .count() as f64;
    let [rss, peak] = [cpu::resident_mib(agent)?, cpu::status_mib(agent, "VmHWM:")?];
    let device_rss = device.map_or(Ok(0.0), cpu::resident_mib)?;
    step("new keys");
    let [rotation, device_rotation] = if has_keys {
        rotate(a, size).await?
    } else {
        [0.0; 2]
    };
    Ok([
        dead,
        joined,
        identity,
        percentile(&adds, 99),
        traffic,
        idle_ms / 10.0,
        series,
        rss,
        failed,
        percentile(&adds, 50),
        peak,
        device_ms / 10.0,
        device_rss,
        rotation,
        device_rotation,
    ])
}

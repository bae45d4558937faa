//! One real agent and server among synthetic nodes.
//!
//! Of 33 nodes, four are of the own cluster, with 30 pods each and five policies. The others are of 29 peers, whose copies
//! are written straight into the store. Their pods are left out, as a large mesh leaves them out of an agent's stream.

mod nodes;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clustermesh_api::etcd::rpc::{PutRequest, RequestOp, TxnRequest, request_op::Request};
use clustermesh_ebpf::Maps;
use clustermesh_ebpf_abi::BackendKey;
use clustermesh_integration::compare::{Figure, Named, Target, against, alone};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{ip_batch, netns_path, sh};
use clustermesh_integration::lab::tap::{in_netns, open_tun, poll_tap};
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, map_address, until_after, workload};
use clustermesh_integration::traffic::percentile;
use clustermesh_node_core::kernel::tables::frontend_key;
use nix::sys::signal::Signal;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cpu;
use nodes::{Record, Synthetic};

const PEERS: u32 = 29;
const PODS_PER_NODE: u32 = 30;
const BACKENDS: u32 = 20;
const ADDS: u32 = 20;
const WAIT_SECONDS: u64 = 600;

const ROWS: [(&str, &str, &str, Target); 8] = [
    (
        "dead",
        "a dead node leaves a Service, under churn; worst of 3",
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
        "CNI ADD under churn, 99th percentile of 20",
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
];

/// Measures the rows for meshes of these sizes.
///
/// # Errors
/// When something cannot be measured; a missed target is no error.
pub async fn run_all(sizes: &[u32], is_encrypted: bool, seconds: u32) -> Result<Vec<Figure>> {
    let (mut figures, mut first) = (Vec::new(), None);
    for &size in sizes {
        eprintln!("bench: {size} nodes");
        let config = LabConfig {
            encryption: if is_encrypted { "mode = \"all\"" } else { "" },
            ..LabConfig::one_cluster(1)?
        };
        let values = Lab::within(config, async |lab: &mut Lab| {
            measure(lab, size, seconds).await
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
            for part in all.chunks(128) {
                client
                    .txn(TxnRequest {
                        success: part.to_vec(),
                        ..TxnRequest::default()
                    })
                    .await?;
            }
            Ok(())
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
            records.extend(
                (0..PODS_PER_NODE)
                    .filter(|_| id == 1)
                    .map(|pod| node.pod(pod)),
            );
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
async fn churn(a: &Cluster, has_keys: bool) -> Result<()> {
    for step in 0..3_000 {
        let mut records = Vec::from_iter((0..4).map(|pod| {
            Synthetic(1, step % BACKENDS).pod(PODS_PER_NODE + step / BACKENDS % 7 * 4 + pod)
        }));
        records.push(Synthetic(2, 1_000 + step).identity());
        records.extend((step % 5 == 0).then(|| Synthetic(2, 1_000 + step).node(has_keys)));
        let (written, ()) = tokio::join!(put(a, records), sleep(Duration::from_millis(200)));
        written?;
    }
    Ok(())
}

/// Returns the times of the rows `dead` and `cni`.
async fn under_churn(a: &Cluster, silent: &AtomicU32) -> Result<[f64; 2]> {
    let mut adds = Vec::new();
    for number in 0..ADDS {
        let pod = a
            .node(0)
            .prepare_pod(NAMESPACE, &format!("p{number}"))
            .await?;
        let begun = Instant::now();
        pod.cni("ADD").await?;
        adds.push(begun.elapsed().as_secs_f64() * 1e3);
    }
    adds.sort_by(f64::total_cmp);
    let maps = Maps::open_pinned(&a.node(0).bpffs())?;
    let frontend = frontend_key(
        a.service_address(NAMESPACE, "s0", false).await?.parse()?,
        80,
        6,
    );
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
    Ok([slowest.as_secs_f64() * 1e3, percentile(&adds, 99)])
}

/// Returns the agent's processor time for each second in which it gets one such record, milliseconds.
async fn cost_ms(
    a: &Cluster,
    seconds: u32,
    record: impl Fn(Synthetic) -> Option<Record>,
) -> Result<f64> {
    // Unlike the sum over threads, this clock counts those that have ended.
    let clock = nix::time::clock_getcpuclockid(a.node(0).agent()?.pid())?;
    let before = clock.now()?;
    for second in 0..seconds {
        let records = Vec::from_iter(record(Synthetic(3, 1_000 + second)));
        let (written, ()) = tokio::join!(put(a, records), sleep(Duration::from_secs(1)));
        written?;
    }
    Ok(Duration::from(clock.now()? - before).as_secs_f64() * 1e3 / f64::from(seconds))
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

async fn measure(lab: &mut Lab, size: u32, seconds: u32) -> Result<[f64; 8]> {
    lab.start().await?;
    let a = lab.cluster_mut(0);
    a.wait_converged().await?;
    let own = a
        .store()?
        .get("cilium/state/nodes/v1/a/n1")
        .await?
        .context("the node has no record")?;
    let key = clustermesh_api::records::Node::decode(&own)?
        .wireguard_keys()
        .next();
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
    answering.spawn(nodes::answer(poll_tap(device)?, key, Arc::clone(&silent)));
    fill(a, size, key.is_some()).await?;
    a.node_mut(0).start_agent().await?;
    let (a, node) = (lab.cluster(0), lab.cluster(0).node(0));
    until_applied(a).await?;
    until_after(WAIT_SECONDS, "the own nodes have answered", || async {
        let status = node.agent_status().await?;
        let answered = status["paths"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|of| of["cluster"] == "a" && of["answers"] == true);
        Ok((answered.count() >= (size / 33 * 4 * 9 / 10) as usize).then_some(()))
    })
    .await?;

    let [dead, cni] = tokio::select! {
        measured = under_churn(a, &silent) => measured?,
        ended = churn(a, key.is_some()) => return ended.and(Err(anyhow::anyhow!("the churn has ended first"))),
    };
    until_applied(a).await?;
    // After a death, the agent probes more for ten seconds.
    sleep(Duration::from_secs(12)).await;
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
    let before = sent_kb().await?;
    let idle_ms = cost_ms(a, seconds, |_| None).await?;
    let traffic = (sent_kb().await? - before) / f64::from(seconds);
    let identity = cost_ms(a, seconds, |new| Some(new.identity())).await? - idle_ms;
    let joined = cost_ms(a, seconds, |new| Some(new.node(key.is_some()))).await? - idle_ms;
    let series = node
        .metrics()
        .await?
        .lines()
        .filter(|line| !line.starts_with('#'))
        .count() as f64;
    Ok([
        dead,
        joined,
        identity,
        cni,
        traffic,
        idle_ms / 10.0,
        series,
        cpu::resident_mib(node.agent()?.pid())?,
    ])
}

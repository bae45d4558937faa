//! Network policies: their cost for packets, the time until a change is in force, and how fast a selected pod starts.
//!
//! Two clusters of two nodes are alike, but only the first one has policies, and 10,000 identities.

use std::fmt::Write as _;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use clustermesh_ebpf::Maps;
use clustermesh_ebpf_abi::{DIRECTION_INGRESS, IDENTITY_ANY, POLICY_PORT_BITS, PolicyKey};
use serde_json::json;

use super::pair::{GBIT, Pair, Protocol, connection_rates, throughput};
use super::paired::{against, few};
use super::propagate::percentile_ms;
use super::tunnel::start_alike;
use super::{Wanted, cpu};
use clustermesh_integration::compare::{Figure, Named, Series, Target, alone};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, map_address, workload};

/// Rows of this suite.
pub const IDS: [&str; 5] = [
    "policy-tcp",
    "policy-rate",
    "policy-change",
    "policy-start",
    "policy-rss",
];

/// Identities of the first cluster, beside those of the measured pods.
const IDENTITIES: usize = 10_000;
/// Its policies. One half is for the measured server, the other for the client.
const POLICIES: usize = 1_000;
/// Manifests of one call.
const MANIFESTS: usize = 100;
/// Longest wait until the load is in the kernels.
const LOADED_SECONDS_MAX: u64 = 120;
/// Changes of one round, one after the other. Each allows another port.
const CHANGES: u16 = 100;
/// First port that a change allows.
const FIRST_CHANGED_PORT: u16 = 20_000;
/// Longest that a change may take.
const CHANGE_MAX: Duration = Duration::from_secs(20);
/// Pause between two looks. A reader that spins would take a CPU from the measured processes.
const LOOK_PAUSE: Duration = Duration::from_micros(100);
/// Goal of `policy-change`, ms.
const CHANGE_MS_MAX: f64 = 100.0;

/// Measures the rows.
///
/// # Errors
/// When the lab does not start, a measurement fails, or a change does not arrive.
pub async fn run_all(
    rounds: usize,
    wanted: &Wanted,
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    let config = LabConfig {
        selects_all_clusters: true,
        ..LabConfig::two_by_two()?
    };
    Lab::within(config, async |lab| {
        measure(lab, rounds, wanted, progress).await
    })
    .await
}

async fn measure(
    lab: &mut Lab,
    rounds: usize,
    wanted: &Wanted,
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    progress("policy: starting two clusters of two nodes");
    start_alike(lab).await?;
    let (with, with_pods) = pods(lab.cluster(0), "with policies").await?;
    let (without, without_pods) = pods(lab.cluster(1), "without policies").await?;
    progress("policy: writing 10,000 workloads and 1,000 policies");
    load(lab.cluster(0)).await?;
    for cluster in lab.clusters() {
        cluster.converged_within(LOADED_SECONDS_MAX).await?;
    }

    let pairs = [with, without];
    let rounds_of = |ids: &[&str]| wanted.rounds(ids, rounds);
    let tcp = throughput(&pairs, Protocol::Tcp, rounds_of(&IDS[..1]), progress).await?;
    let tcp = tcp.rates(GBIT);
    let rate = connection_rates(&pairs, rounds_of(&IDS[1..2]), progress).await?;
    let rounds = few(rounds_of(&IDS[2..]));
    let [mut change, mut selected, mut free, mut rss] = [(); 4].map(|()| Series::new());
    for round in 1..=rounds {
        progress(&format!("policy: round {round} of {rounds}, changes"));
        let [_, server] = &with_pods;
        change.push(change_policy(lab.cluster(0), server).await?);
        progress(&format!("policy: round {round} of {rounds}, new pods"));
        selected.push(start_pod(lab.cluster(0), "job").await?);
        free.push(start_pod(lab.cluster(0), "free").await?);
        let agent = lab.cluster(0).node(1).agent()?;
        rss.push(cpu::resident_mib(agent.pid())?);
    }
    drop((with_pods, without_pods));
    let named = |id, row, unit| Named { id, row, unit };
    Ok(vec![
        against(
            named(
                "policy-tcp",
                "one TCP stream between two nodes, 1,000 policies for its pods",
                "Gbit/s",
            ),
            &tcp[0],
            "no policies",
            &tcp[1],
            Target::RatioAtLeast(0.98),
        ),
        against(
            named(
                "policy-rate",
                "new connections between the same pods",
                "conn/s",
            ),
            &rate[0],
            "no policies",
            &rate[1],
            Target::RatioAtLeast(0.98),
        ),
        alone(
            named(
                "policy-change",
                "a policy applied to in force on its pod's node, 10,000 identities, 1,000 policies, p99 of 100",
                "ms",
            ),
            &change,
            Target::AtMost(CHANGE_MS_MAX),
        ),
        against(
            named(
                "policy-start",
                "CNI ADD of a pod whose policy names 10,000 identities",
                "ms",
            ),
            &selected,
            "a pod without policies",
            &free,
            Target::RatioAtMost(1.1),
        ),
        alone(
            named(
                "policy-rss",
                "resident memory of an agent that knows 10,000 identities and 1,000 policies",
                "MiB",
            ),
            &rss,
            Target::Report,
        ),
    ])
}

/// A client and a server on the two nodes of a cluster.
pub(super) async fn pods(cluster: &Cluster, name: &'static str) -> Result<(Pair, [Pod; 2])> {
    let names = ["client", "server"];
    let manifests: String = names.iter().map(|name| workload(name, name)).collect();
    cluster.apply(&manifests).await?;
    let client = cluster.node(0).add_pod(NAMESPACE, names[0]).await?;
    let server = cluster.node(1).add_pod(NAMESPACE, names[1]).await?;
    for pod in [&client, &server] {
        widen_accept_queue(pod).await?;
    }
    cluster.wait_converged().await?;
    let pair = Pair::of_pods(name, &client, &server)?;
    Ok((pair, [client, server]))
}

/// The accept queue must hold what arrives while the server has lost its CPU.
pub(super) async fn widen_accept_queue(pod: &Pod) -> Result<()> {
    let settings = [
        "-qw",
        "net.core.somaxconn=65535",
        "net.ipv4.tcp_max_syn_backlog=65535",
    ];
    let mut sysctl = pod.command("sysctl".as_ref());
    clustermesh_integration::lab::host::run(sysctl.args(settings)).await?;
    Ok(())
}

/// Writes workloads, each with a label of its own, and policies for the measured pods.
async fn load(cluster: &Cluster) -> Result<()> {
    let mut manifests: Vec<String> = (0..IDENTITIES)
        .map(|number| workload(&format!("load-{number}"), &format!("load-{number}")))
        .collect();
    manifests.extend(["job", "free"].map(|name| workload(name, name)));
    manifests.extend((0..POLICIES).map(|number| {
        let peer = format!("{{podSelector: {{matchLabels: {{app: load-{number}}}}}}}");
        let port = 1_000 + number;
        policy(
            &format!("load-{number}"),
            number % 2 == 0,
            &format!("{{SIDE: [{peer}], ports: [{{port: {port}}}]}}"),
        )
    }));
    // These let the measured connections pass.
    for (is_for_server, app) in [(true, "client"), (false, "server")] {
        let rule = format!("{{SIDE: [{{podSelector: {{matchLabels: {{app: {app}}}}}}}]}}");
        manifests.push(policy(&format!("measured-{app}"), is_for_server, &rule));
    }
    let many = "{SIDE: [{podSelector: {}}], ports: [{port: 80}]}";
    manifests.push(policy("many", true, many).replace("app: server", "app: job"));
    for part in manifests.chunks(MANIFESTS) {
        cluster.apply(&part.concat()).await?;
    }
    Ok(())
}

/// A policy for what enters the server, or leaves the client. `SIDE` in its rule is the field for the other side.
pub(super) fn policy(name: &str, is_for_server: bool, rule: &str) -> String {
    let (app, kind, list, side) = if is_for_server {
        ("server", "Ingress", "ingress", "from")
    } else {
        ("client", "Egress", "egress", "to")
    };
    let rule = rule.replace("SIDE", side);
    let mut text = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n".to_owned();
    // Writing to a string does not fail.
    let _ = write!(
        text,
        "metadata: {{name: {name}, namespace: {NAMESPACE}}}\nspec:\n  podSelector: {{matchLabels: {{app: {app}}}}}\n  \
         policyTypes: [{kind}]\n  {list}: [{rule}]\n---\n"
    );
    text
}

/// Changes one policy again and again. Returns the 99th percentile of the times until the kernel of the pod's node had
/// each change, ms.
async fn change_policy(cluster: &Cluster, pod: &Pod) -> Result<f64> {
    let maps = Maps::open_pinned(&cluster.node(1).bpffs())?;
    let address: IpAddr = pod.address(false)?.parse()?;
    let endpoint = maps.endpoints.get(&map_address(address))?;
    let own = endpoint.context("the server's pod is in no map")?.identity;
    let work = move |client: clustermesh_client::Client| async move {
        let mut taken = Vec::new();
        for port in (FIRST_CHANGED_PORT..).take(CHANGES.into()) {
            let policy = json!({
                "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
                "metadata": {"name": "changing", "namespace": NAMESPACE},
                "spec": {"podSelector": {"matchLabels": {"app": "server"}}, "ingress": [{"ports": [{"port": port}]}]},
            });
            let key = PolicyKey {
                prefix_len_bits: POLICY_PORT_BITS,
                own,
                other: IDENTITY_ANY,
                direction: DIRECTION_INGRESS,
                protocol: 6,
                port_be: port.to_be_bytes(),
            };
            let (maps, begun) = (maps.clone(), Instant::now());
            let seen = tokio::task::spawn_blocking(move || wait_for(&maps, &key, begun));
            client
                .apply(vec![Bytes::from(policy.to_string())], false)
                .await?;
            taken.push(seen.await??);
        }
        taken.sort_unstable();
        Ok(percentile_ms(&taken, 99))
    };
    cluster.store()?.call(work).await
}

/// The time since `begun` at which the kernel has an entry.
fn wait_for(maps: &Maps, key: &PolicyKey, begun: Instant) -> Result<Duration> {
    loop {
        if maps.policies.get(key)?.is_some() {
            return Ok(begun.elapsed());
        }
        if begun.elapsed() > CHANGE_MAX {
            bail!("a changed policy was not in force after {CHANGE_MAX:?}");
        }
        // A fixed pause is right here: this reader looks from outside and gets no events.
        std::thread::park_timeout(LOOK_PAUSE);
    }
}

/// How long a new pod takes to be attached, ms. Afterwards it is deleted.
async fn start_pod(cluster: &Cluster, name: &str) -> Result<f64> {
    let mut pod = cluster.node(0).prepare_pod(NAMESPACE, name).await?;
    let begun = Instant::now();
    pod.attach().await?;
    let taken = begun.elapsed();
    pod.delete().await?;
    Ok(taken.as_secs_f64() * 1e3)
}

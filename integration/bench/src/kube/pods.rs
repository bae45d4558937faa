//! How long CNI ADD takes for a new pod, and how soon pods of another cluster reach it.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use crate::propagate::percentile_ms;
use clustermesh_integration::compare::{Figure, Named, Series, Target, alone};
use clustermesh_integration::lab::host::netns_path;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::tap::in_netns;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, workload};

/// Rows of this part.
pub(super) const IDS: [&str; 3] = ["cni-add", "pod-reached", "pod-reached-policy"];

/// Pods of one round, one after the other.
const PODS: usize = 100;
/// Port on which they serve.
const PORT: u16 = 8_080;
/// Longest wait for one connection. The first packets to a pod may be dropped, and TCP would repeat them after a second.
const ATTEMPT_MAX: Duration = Duration::from_millis(20);
/// Pause after an attempt that fails immediately.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(1);
/// Longest time until a pod is reached.
const REACHED_MAX: Duration = Duration::from_secs(20);
/// Goals, ms.
const ADD_MS_MAX: f64 = 50.0;
const REACHED_MS_MAX: f64 = 250.0;

/// The pod `careful` may only connect to pods that are labelled as the new ones. Its node must know them first.
const POLICY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: careful, namespace: shop}
spec:
  podSelector: {matchLabels: {app: careful}}
  policyTypes: [Egress]
  egress: [{to: [{podSelector: {matchLabels: {app: job}}}]}]
";

/// Measures the rows.
///
/// # Errors
/// When the lab does not start, or a pod is not reached.
pub(super) async fn run_all(rounds: usize, progress: &dyn Fn(&str)) -> Result<Vec<Figure>> {
    Lab::within(LabConfig::two_by_two()?, async |lab| {
        measure(lab, rounds, progress).await
    })
    .await
}

async fn measure(lab: &mut Lab, rounds: usize, progress: &dyn Fn(&str)) -> Result<Vec<Figure>> {
    progress("pods: starting two clusters of two nodes");
    lab.start().await?;
    let names: Vec<String> = (0..PODS).map(|number| format!("job-{number}")).collect();
    let jobs: String = names.iter().map(|name| workload(name, "job")).collect();
    lab.cluster(0).apply(&jobs).await?;
    let clients = ["free", "careful"].map(|name| workload(name, name));
    lab.cluster(1).apply(&(clients.concat() + POLICY)).await?;
    let node = lab.cluster(1).node(0);
    let free = node.add_pod(NAMESPACE, "free").await?;
    let careful = node.add_pod(NAMESPACE, "careful").await?;
    for cluster in lab.clusters() {
        cluster.wait_converged().await?;
    }

    let mut series = [(); IDS.len()].map(|()| Series::new());
    for round in 1..=rounds {
        progress(&format!("pods: round {round} of {rounds}"));
        let mut taken = [(); IDS.len()].map(|()| Vec::with_capacity(PODS));
        for name in &names {
            let of_pod = start(lab.cluster(0).node(0), name, [&free, &careful]).await?;
            for (taken, time) in taken.iter_mut().zip(of_pod) {
                taken.push(time);
            }
        }
        for (series, mut taken) in series.iter_mut().zip(taken) {
            taken.sort_unstable();
            series.push(percentile_ms(&taken, 99));
        }
    }
    let rows = [
        "CNI ADD of a new pod, p99 of 100",
        "from a new pod's address until a pod of another cluster has a connection, p99 of 100",
        "the same for a pod whose policy allows only such pods",
    ];
    let goals = [ADD_MS_MAX, REACHED_MS_MAX, REACHED_MS_MAX];
    let rows = IDS.into_iter().zip(rows).zip(goals).zip(&series);
    let figures = rows.map(|(((id, row), goal), series)| {
        let unit = "ms";
        alone(Named { id, row, unit }, series, Target::AtMost(goal))
    });
    Ok(figures.collect())
}

/// Starts a pod and removes it again. Returns how long CNI ADD took, and the time from then until each client had a
/// connection.
async fn start(node: &Node, name: &str, clients: [&Pod; 2]) -> Result<[Duration; IDS.len()]> {
    let mut pod = node.prepare_pod(NAMESPACE, name).await?;
    // It listens before it has a network: the start of a program is not measured.
    let port = PORT.to_string();
    let arguments = ["serve", "--name", name, "--tcp", &port];
    let server = pod.start("serve", &arguments).await?;
    let begun = Instant::now();
    pod.attach().await?;
    let known = Instant::now();
    let to = SocketAddr::new(pod.address(false)?.parse()?, PORT);
    let [free, careful] = clients.map(|client| {
        let netns = netns_path(client.netns());
        tokio::task::spawn_blocking(move || in_netns(&netns, move || connect(to, known)))
    });
    let (free, careful) = (free.await??, careful.await??);
    server.stop(Signal::SIGTERM).await?;
    pod.delete().await?;
    Ok([known - begun, free, careful])
}

/// Tries until there is a connection. Returns the time since `known`.
fn connect(to: SocketAddr, known: Instant) -> Result<Duration> {
    while TcpStream::connect_timeout(&to, ATTEMPT_MAX).is_err() {
        ensure!(
            known.elapsed() < REACHED_MAX,
            "{to} was not reached within {REACHED_MAX:?}"
        );
        std::thread::park_timeout(ATTEMPT_PAUSE);
    }
    Ok(known.elapsed())
}

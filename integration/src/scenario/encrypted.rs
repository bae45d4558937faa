//! Helpers of the scenarios of encryption: pods on every node, traffic of every kind between them, and captures of
//! unencrypted packets.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use nix::sys::signal::{Signal, kill};
use serde_json::Value;

use super::{NAMESPACE, WAIT_SECONDS, until, until_after, workload};
use crate::lab::Lab;
use crate::lab::capture::{Capture, PODS_IN_CLEAR, WIREGUARD};
use crate::lab::host::run;
use crate::lab::node::Node;
use crate::lab::pod::Pod;
use crate::lab::process::Process;
use crate::promise;

/// Longest time for a change of keys. It takes ten seconds by design, in which every node writes its keys to disk.
const KEYS_CHANGED_SECONDS_MAX: u64 = 90;
/// Port of the pods' servers.
pub const PORT: u16 = 8080;
/// Port of the service that has all these pods as backends.
const SERVICE_PORT: u16 = 80;
/// Bytes of an echo request that is sent in fragments.
const FRAGMENTED_BYTES: &str = "4000";
/// Connections to the service. They are enough to reach every backend.
const SERVICE_CONNECTIONS: &str = "40";
/// Longest time for one echo, milliseconds. It is far shorter than the silence of a broken connection.
pub const ECHO_MS_MAX: u64 = 5_000;
/// Time between two messages of a stream, milliseconds.
const EVERY_MS: u64 = 20;

/// ICMP "port unreachable" that quotes a datagram of WireGuard. A host without a device sends it.
const NO_WIREGUARD: &str = "(icmp[0:2] = 0x0303 and icmp[17] = 17 and icmp[30:2] >= 51871 and icmp[30:2] <= 51872) or \
     (icmp6 and ip6[40:2] = 0x0104 and ip6[54] = 17 and ip6[90:2] >= 51871 and ip6[90:2] <= 51872)";

/// Filter of a [`Capture`] for all unencrypted packets of pods and between nodes. Some packets are left out:
/// WireGuard's datagrams, ICMP errors about them, neighbour discovery, and connections to servers that run on nodes.
/// Later fragments of datagrams are left out, too, because only the first one shows the ports. Hosts cut WireGuard's
/// datagrams if these fill their device's packets.
#[must_use]
pub fn nodes_in_clear(lab: &Lab) -> String {
    let either = |way: &str| {
        let nodes = lab.clusters().iter().flat_map(|cluster| cluster.nodes());
        let hosts = nodes.map(|node| {
            let (v4, v6) = node.underlay_addresses();
            format!("{way} host {v4} or {way} host {v6}")
        });
        hosts.collect::<Vec<_>>().join(" or ")
    };
    let servers = if lab.config().servers_on_nodes {
        "and not tcp port 2379 and not tcp port 2380"
    } else {
        ""
    };
    format!(
        "({PODS_IN_CLEAR}) or (({}) and ({}) and not ({WIREGUARD}) and not ({NO_WIREGUARD}) and not arp and not \
         (icmp6 and ip6[40] >= 133 and ip6[40] <= 137) and not (ip proto 17 and ip[6:2] & 0x1fff != 0) {servers})",
        either("src"),
        either("dst")
    )
}

/// Ends all captures.
///
/// # Errors
/// When one has seen a packet.
pub async fn nothing_in_clear(taps: Vec<Capture>) -> Result<()> {
    for tap in taps {
        let seen = tap.close().await?;
        let first = &seen[..seen.len().min(10)];
        ensure!(
            seen.is_empty(),
            "{} packets in clear: {first:#?}",
            seen.len()
        );
    }
    Ok(())
}

/// Waits until packets from the node to this many other nodes travel as `traffic` says. Returns the status.
///
/// # Errors
/// When that does not happen in time; the message has status and log.
pub async fn until_traffic(node: &Node, traffic: &str, count: usize) -> Result<Value> {
    let what = format!("{count} nodes reached {traffic}");
    let seen = until(&what, || async {
        let status = node.encryption_status().await?;
        let peers = status["peers"].as_array().cloned().unwrap_or_default();
        let like = peers.iter().filter(|peer| peer["traffic"] == traffic);
        Ok((like.count() == count).then_some(status))
    });
    with_status(node, seen.await).await
}

/// Waits until the node uses keys of that epoch, and the device of the old keys is gone. Returns the status.
///
/// # Errors
/// When that does not happen in time; the message has status and log.
pub async fn until_epoch(node: &Node, epoch: u32) -> Result<Value> {
    let what = format!("keys of epoch {epoch} alone");
    let seen = until_after(KEYS_CHANGED_SECONDS_MAX, &what, || async {
        let status = node.encryption_status().await?;
        let devices = status["devices"].as_array().map_or(0, Vec::len);
        let is_done = devices == 1 && status["devices"][0]["epoch"] == epoch;
        Ok(is_done.then_some(status))
    });
    with_status(node, seen.await).await
}

async fn with_status(node: &Node, seen: Result<Value>) -> Result<Value> {
    match seen {
        Ok(status) => Ok(status),
        Err(error) => Err(error.context(format!(
            "{:?}; {}",
            node.encryption_status().await,
            node.agent()?.log_tail()
        ))),
    }
}

/// Kills the process of the node's WireGuard device, and waits until the agent has started another one.
///
/// # Errors
/// When none runs, or no other one in time.
pub async fn kill_device(node: &Node) -> Result<()> {
    let before = node.wireguard_pid()?;
    kill(before, Signal::SIGKILL)?;
    until("another device", || async {
        let pid = node.wireguard_pid()?;
        Ok((pid != before).then_some(()))
    })
    .await
}

/// Starts a pod with a server on every node. The first pod in the list is on the first node of the first cluster. Each
/// cluster also gets a service that has all of them as backends.
///
/// # Errors
/// When something is refused, or does not converge.
pub async fn pods(lab: &Lab) -> Result<(Vec<Pod>, Vec<Process>)> {
    let (mut pods, mut servers) = (Vec::new(), Vec::new());
    for cluster in lab.clusters() {
        for node in cluster.nodes() {
            let name = format!("{}-{}", cluster.name(), node.name());
            cluster.apply(&workload(&name, "web")).await?;
            let pod = node.add_pod(NAMESPACE, &name).await?;
            servers.push(serve(&pod, "serve").await?);
            pods.push(pod);
        }
        let service = format!(
            "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata:\n  namespace: {NAMESPACE}\n  name: web\n  \
             annotations:\n    service.cilium.io/global: \"true\"\nspec:\n  selector:\n    app: web\n  ports:\n    \
             - name: http\n      protocol: TCP\n      port: {SERVICE_PORT}\n      targetPort: {PORT}\n"
        );
        cluster.apply(&service).await?;
    }
    for cluster in lab.clusters() {
        cluster.wait_converged().await?;
    }
    Ok((pods, servers))
}

/// Starts the server of a pod, for TCP and UDP.
///
/// # Errors
/// When it does not get ready.
pub async fn serve(pod: &Pod, label: &str) -> Result<Process> {
    let port = PORT.to_string();
    let name = pod.name();
    let arguments = ["serve", "--name", name, "--tcp", &port, "--udp", &port];
    pod.start(label, &arguments).await
}

/// The address and port of a pod's server.
///
/// # Errors
/// When the pod lacks that family.
pub fn server_of(pod: &Pod, v6: bool) -> Result<String> {
    Ok(SocketAddr::new(pod.address(v6)?.parse()?, PORT).to_string())
}

/// Sends echo requests, whole and in fragments, and opens connections from every pod to every other, in both families.
/// Those of one pod run at the same time.
///
/// # Errors
/// When one is not answered.
pub async fn all_reach_all(pods: &[Pod]) -> Result<()> {
    for from in pods {
        let others = pods.iter().filter(|to| to.name() != from.name());
        let ways = others.flat_map(|to| [(to, false), (to, true)]);
        let reached = ways.map(|(to, v6)| async move {
            let reached = reaches(from, to, v6).await;
            reached.with_context(|| format!("{} to {} v6 {v6}", from.name(), to.name()))
        });
        try_join_all(reached).await?;
    }
    Ok(())
}

/// As [`all_reach_all`], for one pair of pods and one family.
///
/// # Errors
/// When something is not answered.
pub async fn reaches(from: &Pod, to: &Pod, v6: bool) -> Result<()> {
    let address = to.address(v6)?;
    // The first long request may be answered by "packet too big", because the path has become narrower.
    for (bytes, interval) in [("56", "0.01"), (FRAGMENTED_BYTES, "0.1")] {
        let mut ping = from.ping_command();
        ping.args(["-n", "-c", "3", "-i", interval, "-W", WAIT_SECONDS]);
        run(ping.args(["-s", bytes, address])).await?;
    }
    let server = server_of(to, v6)?;
    let arguments = ["probe", "--patient", "--to", &server, "--attempts", "5"];
    let report = from.traffic(&arguments).await?;
    ensure!(report["failed"] == 0, "{report}");
    Ok(())
}

/// Opens connections from every pod to the virtual address of its cluster, until each backend of the mesh has answered.
///
/// # Errors
/// When a backend has not answered in time.
pub async fn all_backends_answer(lab: &Lab, pods: &[Pod]) -> Result<()> {
    let per_cluster = pods.len() / lab.clusters().len();
    for (cluster, of_cluster) in lab.clusters().iter().zip(pods.chunks(per_cluster)) {
        for v6 in [false, true] {
            let address = cluster.service_address(NAMESPACE, "web", v6).await?;
            let to = SocketAddr::new(address.parse()?, SERVICE_PORT).to_string();
            for from in of_cluster {
                until("every backend answers at the virtual address", || async {
                    let arguments = ["probe", "--to", &to, "--attempts", SERVICE_CONNECTIONS];
                    let report = from.traffic(&arguments).await?;
                    let met = |pod: &Pod| report["by_name"][pod.name()].as_u64() > Some(0);
                    Ok((report["failed"] == 0 && pods.iter().all(met)).then_some(()))
                })
                .await?;
            }
        }
    }
    Ok(())
}

/// Sends echo requests from every node to the pods of all others, in both families.
///
/// # Errors
/// When one is not answered.
pub async fn nodes_reach_pods(lab: &Lab, pods: &[Pod]) -> Result<()> {
    for node in lab.clusters().iter().flat_map(|cluster| cluster.nodes()) {
        for to in pods {
            for v6 in [false, true] {
                let mut ping = node.command(Path::new("ping"));
                ping.args([
                    "-n",
                    "-c",
                    "2",
                    "-i",
                    "0.05",
                    "-W",
                    WAIT_SECONDS,
                    to.address(v6)?,
                ]);
                let pinged = run(&mut ping).await;
                pinged.with_context(|| format!("{} to {}", node.netns(), to.name()))?;
            }
        }
    }
    Ok(())
}

/// Opens all nodes to VMs and other clusters, to which they are closed by default.
///
/// # Errors
/// A server refuses the host policy, or an agent does not take it.
pub async fn open_nodes(lab: &Lab) -> Result<()> {
    let policy = "{apiVersion: cilium.io/v2, kind: CiliumClusterwideNetworkPolicy, metadata: {name: open-nodes},
        spec: {nodeSelector: {}, enableDefaultDeny: {ingress: false}, ingress: [{fromEntities: [cluster-mesh]}]}}";
    for cluster in lab.clusters() {
        cluster.apply(policy).await?;
        cluster.wait_converged().await?;
    }
    Ok(())
}

/// Sends echo requests from every pod to the addresses of all nodes but its own, whole and in fragments, in both
/// families.
///
/// # Errors
/// When one is not answered.
pub async fn pods_reach_nodes(lab: &Lab, pods: &[Pod]) -> Result<()> {
    open_nodes(lab).await?;
    let nodes: Vec<&Node> = lab
        .clusters()
        .iter()
        .flat_map(|cluster| cluster.nodes())
        .collect();
    for (place, from) in pods.iter().enumerate() {
        let others = nodes.iter().enumerate().filter(|(node, _)| *node != place);
        for (_, to) in others {
            let (v4, v6) = to.underlay_addresses();
            // With an IPv6 underlay, nodes announce only their IPv6 addresses.
            let announced = if lab.config().underlay_v6 {
                vec![v6]
            } else {
                vec![v4, v6]
            };
            for address in &announced {
                for bytes in ["56", FRAGMENTED_BYTES] {
                    let mut ping = from.ping_command();
                    ping.args([
                        "-n",
                        "-c",
                        "2",
                        "-i",
                        "0.05",
                        "-W",
                        WAIT_SECONDS,
                        "-s",
                        bytes,
                        address,
                    ]);
                    let pinged = run(&mut ping).await;
                    pinged.with_context(|| format!("{} to {address}", from.name()))?;
                }
            }
        }
    }
    Ok(())
}

/// Connections and datagrams that run until they are ended.
#[derive(Debug)]
pub struct Streams(Vec<(Process, String)>);

impl Streams {
    /// Starts a connection and datagrams in each family from each pod to the next.
    ///
    /// # Errors
    /// When one does not begin.
    pub async fn begin(pods: &[Pod]) -> Result<Self> {
        let mut streams = Vec::new();
        for (from, to) in pods.iter().zip(pods.iter().cycle().skip(1)) {
            for v6 in [false, true] {
                let server = server_of(to, v6)?;
                for tool in ["stream", "udp"] {
                    let label = format!("{tool}-{v6}");
                    let every = EVERY_MS.to_string();
                    let arguments = [tool, "--to", &server, "--every-ms", &every];
                    let stream = from.start(&label, &arguments).await?;
                    streams.push((stream, format!("{tool} from {} to {server}", from.name())));
                }
            }
        }
        Ok(Self(streams))
    }

    /// Ends them all. No connection may have broken or stood still for long. Datagrams show the latter without a clock:
    /// those of a path that was only slow have all arrived.
    ///
    /// # Errors
    /// When a connection has, or nothing came back.
    pub async fn finish(self) -> Result<()> {
        for (report, what) in self.reports(ECHO_MS_MAX).await? {
            let lost = report["lost_in_a_row_max"].as_u64().unwrap_or_default();
            ensure!(lost < ECHO_MS_MAX / EVERY_MS, "{what}: {report}");
        }
        Ok(())
    }

    /// As [`Self::finish`], for a change that promises no outage. Only the last echoes may be missing, which are still on their way.
    ///
    /// # Errors
    /// When more are.
    pub async fn finish_without_outage(self) -> Result<()> {
        const LOST_MAX: u64 = 10;
        for (report, what) in self.reports(ECHO_MS_MAX).await? {
            ensure!(
                report["lost"].as_u64() <= Some(LOST_MAX),
                "{what}: {report}"
            );
        }
        Ok(())
    }

    /// Ends them all after an outage. TCP waits about as long as the outage was before it tries again.
    ///
    /// # Errors
    /// When a connection has broken, or nothing came back.
    pub async fn finish_within(self, echo_ms_max: u64) -> Result<()> {
        self.reports(echo_ms_max).await.map(drop)
    }

    async fn reports(self, echo_ms_max: u64) -> Result<Vec<(Value, String)>> {
        let mut reports = Vec::new();
        for (stream, what) in self.0 {
            let report = stream.finish().await?;
            let echoed = report["echoed"].as_u64().or(report["received"].as_u64());
            ensure!(
                echoed > Some(0) && report["broken"] != true,
                "{what}: {report}"
            );
            reports.push((report, what));
        }
        let longest = reports
            .iter()
            .map(|(report, _)| longest_echo_ms(report))
            .max();
        let what = "longest echo on an established connection";
        promise::check(what, longest.unwrap_or_default(), echo_ms_max)?;
        Ok(reports)
    }
}

/// The longest wait for an echo in the report of a stream; 0 in that of another tool.
#[must_use]
pub fn longest_echo_ms(report: &Value) -> u64 {
    let ms = report["echo_ms_max"].as_f64().unwrap_or_default();
    promise::ms(Duration::from_secs_f64(ms / 1e3))
}

/// Waits until the first pod reaches all others by IPv4, and they reach it by IPv6.
///
/// # Errors
/// When they do not in time.
pub async fn until_first_reaches_all(pods: &[Pod]) -> Result<()> {
    let (first, others) = pods.split_first().context("a pod")?;
    until("every pod answers again", || async {
        for to in others {
            first.ping(to.address(false)?).await?;
            to.ping(first.address(true)?).await?;
        }
        Ok(Some(()))
    })
    .await
}

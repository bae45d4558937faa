//! Pod to pod across nodes: our tunnel and direct routing against the kernel's VXLAN and plain routing.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result};
use serde_json::Value;

use super::paired::{against, turns};
use super::{Turn, Wanted, cpu, real_time};
use clustermesh_integration::compare::{Figure, Named, Series, Target};
use clustermesh_integration::lab::host::{command_in, ip_batch, run, sh};
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig, RoutingMode};

/// Rows of this suite.
pub const IDS: [&str; 7] = [
    "tunnel-tcp",
    "tunnel-tcp-cpu",
    "tunnel-pps",
    "tunnel-pps-cpu",
    "tunnel-plain",
    "tunnel-nooffload",
    "direct-tcp",
];

/// Seconds of a long turn.
const LONG_SECONDS: &str = "3";
/// iperf3 counts only whole seconds, so a short turn has a size: bytes of TCP, or packets of UDP.
const SHORT_BYTES: &str = "384M";
const SHORT_PACKETS: &str = "20000";
/// Entries that the ipcache holds beside the two pods.
const IPCACHE_ENTRIES: u32 = 200_000;
/// Largest packet of every contender's pods, so that all carry the same segments.
const POD_MTU: u32 = 1_450;
/// Port of the measuring server.
const PORT: &str = "5201";

/// Two namespaces that one contender connects.
pub(super) struct Pair {
    pub(super) name: &'static str,
    pub(super) client: String,
    pub(super) server: String,
    /// Of the server.
    pub(super) address: String,
    /// Of a client that connects to a VIP.
    pub(super) cgroup: Option<PathBuf>,
}

impl Pair {
    /// Two pods of ours.
    pub(super) fn of_pods(name: &'static str, client: &Pod, server: &Pod) -> Result<Self> {
        Ok(Self {
            name,
            client: client.netns().to_owned(),
            server: server.netns().to_owned(),
            address: server.address(false)?.to_owned(),
            cgroup: None,
        })
    }
}

/// Measures every row of the tunnel.
///
/// # Errors
/// When a lab cannot be built or a measurement fails.
pub async fn run_all(
    rounds: usize,
    wanted: &Wanted,
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    let (direct, tunnel): (Vec<&str>, Vec<&str>) = IDS.iter().partition(|id| **id == "direct-tcp");
    if tunnel.iter().any(|id| wanted.has(id)) {
        progress("tunnel: building the lab");
        Lab::within(config(RoutingMode::Tunnel)?, async |lab| {
            tunnel_rows(lab, rounds, wanted, progress, &mut figures).await
        })
        .await?;
    }
    if direct.iter().any(|id| wanted.has(id)) {
        progress("direct routing: building the lab");
        Lab::within(config(RoutingMode::Direct)?, async |lab| {
            direct_row(lab, rounds, progress, &mut figures).await
        })
        .await?;
    }
    Ok(figures)
}

fn config(routing_mode: RoutingMode) -> Result<LabConfig> {
    Ok(LabConfig {
        agents_per_cluster: 2,
        routing_mode,
        ..LabConfig::one_cluster(4)?
    })
}

async fn tunnel_rows(
    lab: &mut Lab,
    rounds: usize,
    wanted: &Wanted,
    progress: &dyn Fn(&str),
    figures: &mut Vec<Figure>,
) -> Result<()> {
    lab.start().await?;
    let (pods, ours) = our_pods(lab).await?;
    for node in &lab.cluster(0).nodes()[..2] {
        super::preload::ipcache(&node.bpffs(), IPCACHE_ENTRIES)?;
    }
    let vxlan = bare_pair(lab, "vxlan").await?;
    let plain = bare_pair(lab, "plain").await?;
    let pairs = [ours, vxlan, plain];
    let servers = start_servers(lab, &pairs).await?;

    let take = async |count: usize, ids: &[&str], measure: Measure| {
        let rounds = wanted.rounds(ids, rounds);
        with_costs(
            &pairs[..count],
            rounds,
            ids[0],
            progress,
            measure,
            Turn::Short,
        )
        .await
    };
    let of_tcp = ["tunnel-tcp", "tunnel-tcp-cpu", "tunnel-plain"];
    let (tcp, tcp_cpu) = take(3, &of_tcp, Measure::Tcp).await?;
    let (pps, pps_cpu) = take(2, &["tunnel-pps", "tunnel-pps-cpu"], Measure::Udp64).await?;
    no_offload(lab).await?;
    let (slow, _) = take(2, &["tunnel-nooffload"], Measure::Tcp).await?;
    let named = |id, row, unit| Named { id, row, unit };
    let kernel = "kernel VXLAN, static";
    figures.push(against(
        named(
            "tunnel-tcp",
            "pod to pod over the tunnel, TCP, one stream, 200,000 ipcache entries",
            "Gbit/s",
        ),
        &tcp[0],
        kernel,
        &tcp[1],
        Target::RatioAtLeast(1.2),
    ));
    figures.push(against(
        named("tunnel-pps", "the same, UDP 64 B", "kpps"),
        &pps[0],
        kernel,
        &pps[1],
        Target::RatioAtLeast(1.35),
    ));
    figures.push(against(
        named(
            "tunnel-plain",
            "the same TCP against plain routing",
            "Gbit/s",
        ),
        &tcp[0],
        "plain kernel routing",
        &tcp[2],
        Target::RatioAtLeast(1.0),
    ));
    for (id, row, costs) in [
        (
            "tunnel-tcp-cpu",
            "the machine's processor time for a segment of that stream",
            tcp_cpu,
        ),
        (
            "tunnel-pps-cpu",
            "the same for a UDP packet of 64 B",
            pps_cpu,
        ),
    ] {
        figures.push(against(
            named(id, row, "ns"),
            &costs[0],
            kernel,
            &costs[1],
            Target::Report,
        ));
    }
    figures.push(against(
        named(
            "tunnel-nooffload",
            "UDP-tunnel segmentation off, receive GRO on",
            "Gbit/s",
        ),
        &slow[0],
        kernel,
        &slow[1],
        Target::RatioAtLeast(0.95),
    ));
    stop_servers(servers).await;
    drop(pods);
    Ok(())
}

async fn direct_row(
    lab: &mut Lab,
    rounds: usize,
    progress: &dyn Fn(&str),
    figures: &mut Vec<Figure>,
) -> Result<()> {
    lab.start().await?;
    let (pods, ours) = our_pods(lab).await?;
    for node in &lab.cluster(0).nodes()[..2] {
        super::preload::ipcache(&node.bpffs(), IPCACHE_ENTRIES)?;
    }
    // The same segments for both: direct routing would otherwise carry larger ones.
    for pod in &pods {
        let mtu = POD_MTU.to_string();
        sh(
            "ip",
            &["-n", pod.netns(), "link", "set", "eth0", "mtu", &mtu],
        )
        .await?;
    }
    let plain = bare_pair(lab, "plain").await?;
    let pairs = [ours, plain];
    let servers = start_servers(lab, &pairs).await?;
    let (tcp, _) = with_costs(
        &pairs,
        rounds,
        "direct TCP",
        progress,
        Measure::Tcp,
        Turn::Short,
    )
    .await?;
    figures.push(against(
        Named {
            id: "direct-tcp",
            row: "pod to pod by direct routing, TCP, one stream",
            unit: "Gbit/s",
        },
        &tcp[0],
        "plain kernel routing",
        &tcp[1],
        Target::RatioAtLeast(1.0),
    ));
    stop_servers(servers).await;
    drop(pods);
    Ok(())
}

/// Two pods of ours on the two nodes with agents.
async fn our_pods(lab: &Lab) -> Result<([Pod; 2], Pair)> {
    let cluster = lab.cluster(0);
    let workload = |name: &str| {
        format!(
            "apiVersion: clustermesh.io/v1\nkind: Workload\nmetadata:\n  namespace: bench\n  name: {name}\n  labels:\n    app: bench\n---\n"
        )
    };
    cluster
        .apply(&format!("{}{}", workload("client"), workload("server")))
        .await?;
    let client = cluster.node(0).add_pod("bench", "client").await?;
    let server = cluster.node(1).add_pod("bench", "server").await?;
    cluster.wait_converged().await?;
    let pair = Pair::of_pods("ours", &client, &server)?;
    Ok(([client, server], pair))
}

/// Two "pods" on the last two machines, which are bare, joined by the kernel: through its VXLAN device or by routes.
pub(super) async fn bare_pair(lab: &Lab, kind: &'static str) -> Result<Pair> {
    let nodes = lab.cluster(0).nodes();
    let nodes = &nodes[nodes.len() - 2..];
    let net = if kind == "vxlan" { 51 } else { 52 };
    let mut names = Vec::new();
    for (place, node) in nodes.iter().enumerate() {
        let (own, other) = (place + 1, 2 - place);
        let pod = format!("{}-{kind}", node.netns());
        sh("ip", &["netns", "add", &pod]).await?;
        let remote = nodes[1 - place].underlay_addresses().0;
        let way = if kind == "vxlan" {
            let local = node.underlay_addresses().0;
            format!(
                "link add vx0 type vxlan id 42 local {local} remote {remote} dstport 4789 dev eth0 noudpcsum\n\
                 addr add 10.50.0.{own}/24 dev vx0\nlink set vx0 up mtu {POD_MTU}\n\
                 route add 10.{net}.{other}.0/24 via 10.50.0.{other}\n"
            )
        } else {
            format!("route add 10.{net}.{other}.0/24 via {remote}\n")
        };
        ip_batch(
            Some(node.netns()),
            &format!(
                "link add {kind} type veth peer name eth0 netns {pod}\naddr add 10.{net}.{own}.1/24 dev {kind}\n\
                 link set {kind} up mtu {POD_MTU}\n{way}"
            ),
        )
        .await?;
        run(command_in(node.netns(), None, Path::new("sysctl"))
            .args(["-qw", "net.ipv4.ip_forward=1"]))
        .await?;
        ip_batch(
            Some(&pod),
            &format!(
                "link set lo up\naddr add 10.{net}.{own}.2/24 dev eth0\nlink set eth0 up mtu {POD_MTU}\n\
                 route add default via 10.{net}.{own}.1\n"
            ),
        )
        .await?;
        names.push(pod);
    }
    let server = names.pop().context("two machines")?;
    let client = names.pop().context("two machines")?;
    Ok(Pair {
        name: kind,
        client,
        server,
        address: format!("10.{net}.2.2"),
        cgroup: None,
    })
}

/// The underlay loses tunnel segmentation and keeps receive coalescing, as many network cards do.
///
/// A veth pair coalesces at the receiver only where the sending end cannot carry super-packets.
async fn no_offload(lab: &Lab) -> Result<()> {
    let cluster = lab.cluster(0);
    for node in cluster.nodes() {
        ethtool(node.netns(), "eth0", ["tx-udp_tnl-segmentation", "off"]).await?;
        ethtool(node.netns(), "eth0", ["gro", "on"]).await?;
    }
    let bridge = cluster.router_netns();
    let ports = sh("ip", &["-n", bridge, "-j", "link", "show", "master", "br0"]).await?;
    let ports: Value = serde_json::from_str(&ports)?;
    for port in ports.as_array().into_iter().flatten() {
        let name = port["ifname"].as_str().context("a port has a name")?;
        ethtool(bridge, name, ["tso", "off"]).await?;
    }
    Ok(())
}

async fn ethtool(netns: &str, device: &str, setting: [&str; 2]) -> Result<()> {
    let mut command = command_in(netns, None, Path::new("ethtool"));
    run(command.args(["-K", device]).args(setting))
        .await
        .map(drop)
}

pub(super) async fn start_servers(lab: &Lab, pairs: &[Pair]) -> Result<Vec<Process>> {
    let mut servers = Vec::new();
    for pair in pairs {
        let mut command = real_time(&pair.server, None, Path::new("iperf3"));
        command.args(["-s", "-p", PORT, "--forceflush"]);
        let log = lab.folder().join(format!("iperf3-{}.log", pair.name));
        let server = Process::start(&format!("iperf3 of {}", pair.name), &mut command, &log)?;
        listening(&pair.server).await?;
        servers.push(server);
    }
    Ok(servers)
}

/// Waits until the namespace has a listener on [`PORT`].
async fn listening(netns: &str) -> Result<()> {
    for _ in 0..500 {
        let sockets =
            run(command_in(netns, None, Path::new("ss"))
                .args(["-Hltn", &format!("sport = :{PORT}")]))
            .await?;
        if !sockets.stdout.is_empty() {
            return Ok(());
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    anyhow::bail!("iperf3 in {netns} does not listen")
}

pub(super) async fn stop_servers(servers: Vec<Process>) {
    for server in servers {
        // The namespaces are removed next, with every process that is left in them.
        let _ = server.stop(nix::sys::signal::Signal::SIGKILL).await;
    }
}

#[derive(Clone, Copy)]
pub(super) enum Measure {
    Tcp,
    Udp64,
}

pub(super) async fn interleave(
    pairs: &[Pair],
    rounds: usize,
    what: &str,
    progress: &dyn Fn(&str),
    measure: Measure,
) -> Result<Vec<Series>> {
    Ok(
        with_costs(pairs, rounds, what, progress, measure, Turn::Long)
            .await?
            .0,
    )
}

/// The rates of each pair, and the machine's processor time for each packet that arrived, ns.
pub(super) async fn with_costs(
    pairs: &[Pair],
    rounds: usize,
    what: &str,
    progress: &dyn Fn(&str),
    measure: Measure,
    turn: Turn,
) -> Result<(Vec<Series>, Vec<Series>)> {
    let mut rates = vec![Vec::new(); pairs.len()];
    let mut costs = rates.clone();
    for (round, place) in turns(rounds, pairs.len()) {
        let pair = &pairs[place];
        progress(&format!(
            "{what}: round {} of {rounds}, {}",
            round + 1,
            pair.name
        ));
        let before = cpu::of_machine()?;
        let (rate, packets) = measure_once(pair, measure, turn).await?;
        let busy = cpu::of_machine()?.saturating_sub(before);
        rates[place].push(rate);
        costs[place].push(busy.as_secs_f64() * 1e9 / packets);
    }
    Ok((rates, costs))
}

/// The rate, and the packets that arrived. TCP's are counted as the segments that a wire would carry.
async fn measure_once(pair: &Pair, measure: Measure, turn: Turn) -> Result<(f64, f64)> {
    let mut command = real_time(&pair.client, None, Path::new("iperf3"));
    command.args(["-c", &pair.address, "-p", PORT, "-J"]);
    command.args(match (turn, measure) {
        (Turn::Long, _) => ["-t", LONG_SECONDS],
        (Turn::Short, Measure::Tcp) => ["-n", SHORT_BYTES],
        (Turn::Short, Measure::Udp64) => ["-k", SHORT_PACKETS],
    });
    if turn == Turn::Short {
        command.args(["--affinity", "0,1"]);
    }
    if matches!(measure, Measure::Udp64) {
        command.args(["-u", "-b", "0", "-l", "64"]);
    }
    let output = run(command.stderr(Stdio::inherit())).await?;
    let report: Value = serde_json::from_slice(&output.stdout)?;
    let number = |path: &str| {
        let found = report.pointer(path).and_then(Value::as_f64);
        found.with_context(|| format!("iperf3's report of {} lacks {path}: {report}", pair.name))
    };
    Ok(match measure {
        Measure::Tcp => (
            number("/end/sum_received/bits_per_second")? / 1e9,
            number("/end/sum_received/bytes")? / number("/start/tcp_mss_default")?,
        ),
        Measure::Udp64 => {
            let packets = number("/end/sum/packets")? - number("/end/sum/lost_packets")?;
            (packets / number("/end/sum/seconds")? / 1e3, packets)
        }
    })
}

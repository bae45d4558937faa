//! Pod to pod across nodes: our tunnel and direct routing against the kernel's VXLAN and plain routing.

use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;

use super::Wanted;
use super::pair::{DATAGRAM_BYTES, GBIT, Pair, Protocol, throughput};
use super::paired::against;
use super::policy::pods;
use clustermesh_integration::compare::{Figure, Named, Target};
use clustermesh_integration::lab::host::{command_in, ip_batch, run, sh};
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

/// Entries that the ipcache holds beside the two pods.
const IPCACHE_ENTRIES: u32 = 200_000;
/// Largest packet of every contender's pods, so that all carry the same segments.
const POD_MTU: u32 = 1_450;
/// The payload of such a segment, after the headers of IPv4 and of TCP with timestamps.
const SEGMENT_BYTES: f64 = 1_398.0;

/// A machine that the kernel alone connects to another one.
pub(super) struct End {
    pub netns: String,
    /// Its address on the device that leads to the other one.
    pub address: String,
    pub device: String,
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
        let rows = async |lab: &mut Lab| tunnel_rows(lab, rounds, wanted, progress).await;
        figures.extend(Lab::within(config(RoutingMode::Tunnel)?, rows).await?);
    }
    if direct.iter().any(|id| wanted.has(id)) {
        progress("direct routing: building the lab");
        let row = async |lab: &mut Lab| direct_row(lab, rounds, progress).await;
        figures.push(Lab::within(config(RoutingMode::Direct)?, row).await?);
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

/// Starts a lab as on Kubernetes, where agents record flows by default.
///
/// The lab's nodes differ in their reverse path checks. Those cost time, so here all get the same.
pub(super) async fn start_alike(lab: &mut Lab) -> Result<()> {
    for cluster in 0..lab.clusters().len() {
        for index in 0..lab.cluster(cluster).nodes().len() {
            let node = lab.cluster_mut(cluster).node_mut(index);
            node.edit_config(|text| format!("{text}\n[hubble]\nenabled = true\n"));
            sysctl(node.netns(), "net.ipv4.conf.all.rp_filter=2").await?;
        }
    }
    lab.start().await
}

async fn sysctl(netns: &str, setting: &str) -> Result<()> {
    let mut command = command_in(netns, None, Path::new("sysctl"));
    run(command.args(["-qw", setting])).await.map(drop)
}

/// Starts the lab, with two pods on the two nodes that have agents.
async fn our_pair(lab: &mut Lab) -> Result<Pair> {
    start_alike(lab).await?;
    let (pair, _) = pods(lab.cluster(0), "ours").await?;
    for node in &lab.cluster(0).nodes()[..2] {
        super::preload::ipcache(&node.bpffs(), IPCACHE_ENTRIES)?;
    }
    Ok(pair)
}

async fn tunnel_rows(
    lab: &mut Lab,
    rounds: usize,
    wanted: &Wanted,
    progress: &dyn Fn(&str),
) -> Result<Vec<Figure>> {
    let pairs = [
        our_pair(lab).await?,
        bare_pair(lab, "vxlan").await?,
        bare_pair(lab, "plain").await?,
    ];
    let take = async |count: usize, ids: &[&str], protocol| {
        let rounds = wanted.rounds(ids, rounds);
        throughput(&pairs[..count], protocol, rounds, progress).await
    };
    let of_tcp = ["tunnel-tcp", "tunnel-tcp-cpu", "tunnel-plain"];
    let tcp = take(3, &of_tcp, Protocol::Tcp).await?;
    let udp = take(2, &["tunnel-pps", "tunnel-pps-cpu"], Protocol::Udp).await?;
    no_offload(lab).await?;
    let slow = take(2, &["tunnel-nooffload"], Protocol::Tcp).await?;
    let (datagram, least) = (DATAGRAM_BYTES as f64, Target::RatioAtLeast);
    #[rustfmt::skip]
    let rows = [
        ("one TCP stream from pod to pod through the tunnel, 200,000 ipcache entries", "Gbit/s", tcp.rates(GBIT), 1, least(1.3)),
        ("the machine's processor time for a segment of that stream", "ns", tcp.costs(1e9 * SEGMENT_BYTES), 1, Target::Report),
        ("UDP packets of 64 B through the tunnel", "kpps", udp.rates(1e-3 / datagram), 1, least(1.35)),
        ("the machine's processor time for such a packet", "ns", udp.costs(1e9 * datagram), 1, Target::Report),
        ("one TCP stream through the tunnel, against no tunnel", "Gbit/s", tcp.rates(GBIT), 2, least(1.0)),
        ("one TCP stream, segmentation offload off, receive offload on", "Gbit/s", slow.rates(GBIT), 1, least(0.95)),
    ];
    let rows = IDS.into_iter().zip(rows);
    let figures = rows.map(|(id, (row, unit, series, theirs, target))| {
        let (named, name) = (Named { id, row, unit }, pairs[theirs].name);
        against(named, &series[0], name, &series[theirs], target)
    });
    Ok(figures.collect())
}

async fn direct_row(lab: &mut Lab, rounds: usize, progress: &dyn Fn(&str)) -> Result<Figure> {
    let pairs = [our_pair(lab).await?, bare_pair(lab, "plain").await?];
    // The same segments for both: direct routing would otherwise carry larger ones.
    for pod in [&pairs[0].client, &pairs[0].server] {
        ip_batch(Some(pod), &format!("link set eth0 mtu {POD_MTU}\n")).await?;
    }
    let tcp = throughput(&pairs, Protocol::Tcp, rounds, progress).await?;
    let named = Named {
        id: "direct-tcp",
        row: "one TCP stream from pod to pod by native routing",
        unit: "Gbit/s",
    };
    let (tcp, target) = (tcp.rates(GBIT), Target::RatioAtLeast(1.0));
    Ok(against(named, &tcp[0], pairs[1].name, &tcp[1], target))
}

/// A [`kernel_pair`] on the last two machines, which have no agents.
pub(super) async fn bare_pair(lab: &Lab, kind: &str) -> Result<Pair> {
    let nodes = lab.cluster(0).nodes().last_chunk::<2>();
    let ends = nodes.context("two machines")?.each_ref().map(|node| End {
        netns: node.netns().to_owned(),
        address: node.underlay_addresses().0,
        device: "eth0".to_owned(),
    });
    kernel_pair(&ends, kind, POD_MTU).await
}

/// Two "pods" that the kernel joins: through its VXLAN device if `kind` is `vxlan`, otherwise by routes.
pub(super) async fn kernel_pair(ends: &[End; 2], kind: &str, mtu: u32) -> Result<Pair> {
    let (name, net) = match kind {
        "vxlan" => ("kernel VXLAN", 51),
        _ => ("plain routing", 52),
    };
    let pods = ends.each_ref().map(|end| format!("{}-{kind}", end.netns));
    for (place, (end, pod)) in ends.iter().zip(&pods).enumerate() {
        let (own, other) = (place + 1, 2 - place);
        sh("ip", &["netns", "add", pod]).await?;
        let (local, device, remote) = (&end.address, &end.device, &ends[1 - place].address);
        let way = if kind == "vxlan" {
            format!(
                "link add vx0 type vxlan id 42 local {local} remote {remote} dstport 4789 dev {device} noudpcsum\n\
                 addr add 10.50.0.{own}/24 dev vx0\nlink set vx0 up mtu {mtu}\n\
                 route add 10.{net}.{other}.0/24 via 10.50.0.{other}\n"
            )
        } else {
            format!("route add 10.{net}.{other}.0/24 via {remote}\n")
        };
        let of_node = format!(
            "link add {kind} type veth peer name eth0 netns {pod}\naddr add 10.{net}.{own}.1/24 dev {kind}\n\
             link set {kind} up mtu {mtu}\n{way}"
        );
        ip_batch(Some(&end.netns), &of_node).await?;
        sysctl(&end.netns, "net.ipv4.ip_forward=1").await?;
        let of_pod = format!(
            "link set lo up\naddr add 10.{net}.{own}.2/24 dev eth0\nlink set eth0 up mtu {mtu}\n\
             route add default via 10.{net}.{own}.1\n"
        );
        ip_batch(Some(pod), &of_pod).await?;
    }
    let address = format!("10.{net}.2.2");
    Ok(Pair::new(name, &pods[0], &pods[1], &address))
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

//! NAT64 at an egress gateway: against IPv4 on the same path, and against tayga behind the kernel's VXLAN.

use std::path::Path;

use anyhow::Result;
use clustermesh_integration::compare::{Figure, Named, Target};
use clustermesh_integration::lab::host::{command_in, ip_batch, run as execute, sh};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::outside::{self, ADDRESSES, NETWORKS};
use clustermesh_integration::scenario::routers::unpacked;
use clustermesh_integration::scenario::{NAMESPACE, until, workload};

use crate::pair::{GBIT, Pair, Protocol, throughput};
use crate::paired::against;
use crate::tunnel;

pub const IDS: [&str; 2] = ["nat64-tcp", "nat64-tayga"];

const PREFIX: &str = "64:ff9b:1::";
/// tayga 0.9.2 refuses ours as reserved.
const TAYGA_PREFIX: &str = "fd64:64::";

pub async fn run(rounds: usize, progress: &dyn Fn(&str)) -> Result<Vec<Figure>> {
    progress("NAT64: building the lab");
    // The first two have agents: the pod's node, and the gateway. The kernel connects the others.
    let config = LabConfig {
        agents_per_cluster: 2,
        ..LabConfig::one_cluster(4)?
    };
    Lab::within(config, async |lab| measure(lab, rounds, progress).await).await
}

async fn measure(lab: &mut Lab, rounds: usize, progress: &dyn Fn(&str)) -> Result<Vec<Figure>> {
    for node in 0..2 {
        let node = lab.cluster_mut(0).node_mut(node);
        node.edit_config(|text| format!("nat64.enabled = true\n{text}"));
    }
    tunnel::start_alike(lab).await?;
    let home = lab.cluster(0);
    let _host = outside::open(lab, home).await?;
    let policy = format!(
        "apiVersion: clustermesh.io/v1\nkind: EgressGatewayPolicy\nmetadata: {{name: bench, namespace: {NAMESPACE}}}\n\
         spec:\n  podSelector: {{}}\n  destinationCIDRs: [{}]\n  gateways: [{{node: n2}}]\n",
        NETWORKS[0]
    );
    home.apply(&(workload("client", "client") + &policy))
        .await?;
    let pod = home.node(0).add_pod(NAMESPACE, "client").await?;
    let translated = format!("{PREFIX}{}", ADDRESSES[0]);
    // Netfilter has the SNAT of a gateway's first connections, and its ports begin at 32,768.
    until("the gateway's eBPF programs do the SNAT", || async {
        let to = format!("[{translated}]:{}", outside::PORT);
        pod.traffic(&["probe", "--attempts=1", "--to", &to]).await?;
        let log = home
            .node(1)
            .state_folder()
            .join("egress-log/connections.json");
        let log = std::fs::read_to_string(log)?;
        Ok((log.contains("\"port\":1") || log.contains("\"port\":2")).then_some(()))
    })
    .await?;
    let (client, _tayga) = tayga(lab).await?;
    let pair = |name, client: &str, to: &str| Pair::new(name, client, home.router_netns(), to);
    let pairs = [
        pair("ours", pod.netns(), &translated),
        pair("routed", pod.netns(), ADDRESSES[0]),
        pair("tayga", &client, &format!("{TAYGA_PREFIX}{}", ADDRESSES[0])),
    ];
    let rates = throughput(&pairs, Protocol::Tcp, rounds, progress).await?;
    let rates = rates.rates(GBIT);
    let row = |place: usize, reference, least| {
        let named = Named {
            id: IDS[place],
            row: "IPv6 pod to an IPv4 host through a gateway, TCP, one stream",
            unit: "Gbit/s",
        };
        against(
            named,
            &rates[0],
            reference,
            &rates[place + 1],
            Target::RatioAtLeast(least),
        )
    };
    Ok(vec![
        row(0, "the same path with IPv4, without translation", 0.8),
        row(1, "kernel VXLAN, tayga and masquerading", 15.0),
    ])
}

/// Returns the namespace of an IPv6 client behind the third machine. The fourth one translates and masquerades its packets.
async fn tayga(lab: &Lab) -> Result<(String, Process)> {
    let client = tunnel::bare_pair(lab, "vxlan").await?.client;
    let [from, gateway] = [2, 3].map(|node| lab.cluster(0).node(node).netns());
    let config = lab.folder().join("tayga.conf");
    let text = format!(
        "tun-device nat64\nipv4-addr 10.64.0.1\nipv6-addr fd64::1\nprefix {TAYGA_PREFIX}/96\nmap 10.64.0.2 fd51::2\n"
    );
    std::fs::write(&config, text)?;
    let mut command = command_in(gateway, None, &unpacked("tayga/usr/sbin/tayga")?);
    sh(
        "ip",
        &["-n", gateway, "tuntap", "add", "nat64", "mode", "tun"],
    )
    .await?;
    for (netns, lines) in [
        (
            &*client,
            "addr add fd51::2/64 dev eth0 nodad\nroute add default via fd51::1\n".to_owned(),
        ),
        (
            from,
            format!(
                "addr add fd51::1/64 dev vxlan nodad\naddr add fd50::1/64 dev vx0 nodad\nroute add {TAYGA_PREFIX}/96 via fd50::2\n"
            ),
        ),
        (
            gateway,
            format!(
                "addr add fd50::2/64 dev vx0 nodad\nroute add fd51::/64 via fd50::1\nlink set nat64 up\n\
                 route add {TAYGA_PREFIX}/96 dev nat64\nroute add 10.64.0.0/24 dev nat64\n"
            ),
        ),
    ] {
        ip_batch(Some(netns), &lines).await?;
    }
    for netns in [from, gateway] {
        let setting = "net.ipv6.conf.all.forwarding=1";
        execute(command_in(netns, None, Path::new("sysctl")).args(["-qw", setting])).await?;
    }
    let rules = "add table ip bench; add chain ip bench out { type nat hook postrouting priority 100; }; \
                 add rule ip bench out ip saddr 10.64.0.0/24 masquerade";
    execute(command_in(gateway, None, Path::new("nft")).arg(rules)).await?;
    command.arg("--nodetach").arg("--config").arg(&config);
    let process = Process::start("tayga", &mut command, &lab.folder().join("tayga.log"))?;
    until("tayga translates", || async {
        let mut ping = command_in(&client, None, Path::new("ping"));
        execute(ping.args(["-c1", "-W1", &format!("{TAYGA_PREFIX}{}", ADDRESSES[0])]))
            .await
            .map(Some)
    })
    .await?;
    Ok((client, process))
}

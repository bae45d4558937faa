//! Pod to pod across two clusters, encrypted and under policies, beside the kernel's VXLAN over wireguard-go.
//!
//! Both ways cross the same two routers, and their pods have the same MTU.

use anyhow::Result;
use clustermesh_integration::compare::{Figure, Named, Target};
use clustermesh_integration::encryption::device::Maker;
use clustermesh_integration::encryption::{Pair as Machines, SIDES, Tunnel, Version};
use clustermesh_integration::lab::Lab;
use clustermesh_integration::lab::host::ip_batch;
use clustermesh_integration::scenario::behind_nat::config;
use clustermesh_integration::scenario::encrypted::until_traffic;
use clustermesh_integration::scenario::{NAMESPACE, until, workload};

use super::TURNS;
use super::relay::join_routers;
use crate::pair::{GBIT, Pair, Protocol, add_round};
use crate::paired::{Rounds, against};
use crate::policy::policy;
use crate::tunnel::{End, kernel_pair, start_alike};

pub const ID: &str = "wg-pods";

/// The MTUs of our pods and of our WireGuard devices on an underlay of 1,500 bytes.
const POD_MTU: u32 = 1_390;
const DEVICE_MTU: u32 = 1_440;

pub async fn row(rounds: usize, progress: &dyn Fn(&str)) -> Result<Figure> {
    progress("wg-pods: building two clusters");
    let rounds = rounds.div_ceil(2);
    let machines = Machines::new().await?;
    let measured = Lab::within(config(1)?, async |lab| {
        join_routers(lab).await?;
        start_alike(lab).await?;
        let (theirs, tunnel) = reference(lab, &machines).await?;
        let (pairs, mut taken) = ([ours(lab).await?, theirs], Rounds::new(2));
        for round in 1..=rounds {
            progress(&format!("wg-pods: round {round} of {rounds}"));
            add_round(&mut taken, &pairs, Protocol::Tcp, TURNS).await?;
        }
        tunnel.stop().await?;
        Ok(taken.rates(GBIT))
    });
    let measured = measured.await;
    machines.remove().await?;
    let named = Named {
        id: ID,
        row: "one TCP stream from pod to pod across clusters, encrypted, with policies",
        unit: "Gbit/s",
    };
    let (gbit, name) = (measured?, "kernel VXLAN over wireguard-go");
    let target = Target::RatioAtLeast(2.0);
    Ok(against(named, &gbit[0], name, &gbit[1], target))
}

/// A client in one cluster and a server in the other. A policy of each allows only the other one.
async fn ours(lab: &Lab) -> Result<Pair> {
    let mut pods = Vec::new();
    let names = [("client", "server"), ("server", "client")];
    for (cluster, (own, other)) in lab.clusters().iter().zip(names) {
        let rule = format!("{{SIDE: [{{podSelector: {{matchLabels: {{app: {other}}}}}}}]}}");
        let manifests = workload(own, own) + &policy(own, own == "server", &rule);
        cluster.apply(&manifests).await?;
        pods.push(cluster.node(0).add_pod(NAMESPACE, own).await?);
    }
    for cluster in lab.clusters() {
        cluster.wait_converged().await?;
        until_traffic(cluster.node(0), "encrypted", 1).await?;
    }
    let to = pods[1].address(false)?;
    until("the pods reach each other", || async {
        pods[0].ping(to).await.map(Some)
    })
    .await?;
    Pair::of_pods("ours", &pods[0], &pods[1])
}

/// Moves one of the machines into the network of each cluster, and gives each a pod.
async fn reference(lab: &Lab, machines: &Machines) -> Result<(Pair, Tunnel)> {
    let makers = [Maker::WireguardGo; 2];
    let tunnel = machines.tunnel(makers, Version::V4).await?;
    ip_batch(Some(&machines.netns(0)), "link del eth0\n").await?;
    for (side, cluster) in lab.clusters().iter().enumerate() {
        let (netns, id, device) = (machines.netns(side), cluster.id(), &tunnel.devices[side]);
        let port = format!(
            "link add go type veth peer name eth0 netns {netns}\nlink set go master br0 up\n"
        );
        ip_batch(Some(cluster.router_netns()), &port).await?;
        let lines = format!(
            "addr add 172.30.{id}.200/24 dev eth0\nlink set eth0 up\nroute add default via 172.30.{id}.1\n\
             link set {} mtu {DEVICE_MTU}\n",
            device.name()
        );
        ip_batch(Some(&netns), &lines).await?;
        let endpoint = format!("172.30.{id}.200:{}", device.port());
        let change = ["peer", device.public_key(), "endpoint", &endpoint];
        tunnel.devices[1 - side].wg(&change).await?;
    }
    let ends = SIDES.map(|side| End {
        netns: machines.netns(side),
        address: tunnel.address(side, Version::V4),
        device: tunnel.devices[side].name().to_owned(),
    });
    Ok((kernel_pair(&ends, "vxlan", POD_MTU).await?, tunnel))
}

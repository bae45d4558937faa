//! Two clusters, each behind its own NAT. One TCP port of the first router leads to that cluster's servers.

use std::path::Path;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use super::{WAIT_SECONDS, until};
use crate::lab::cluster::Cluster;
use crate::lab::host::{command_in, run};
use crate::lab::pod::Pod;
use crate::lab::process::Process;
use crate::lab::{Lab, LabConfig};

/// The first router's address on the WAN.
pub const ENTRY: &str = "172.30.0.1";
/// Payload of the pods' pings; `ping` takes 16 bytes at most.
const SECRET: &str = "only-for-pods";
/// Payload of the plaintext packet that ends a capture.
const LAST: &str = "end-of-capture";

/// Two clusters that encrypt to each other, with so many nodes each.
///
/// # Errors
/// As [`LabConfig::two_by_two`].
pub fn config(nodes: usize) -> Result<LabConfig> {
    Ok(LabConfig {
        nodes_per_cluster: nodes,
        agents_per_cluster: nodes,
        encryption: "mode = \"inter-cluster\"",
        ..LabConfig::two_by_two()?
    })
}

/// Runs nftables commands on the cluster's router. Its NAT is the table `inet edge`.
///
/// # Errors
/// When `nft` refuses them.
pub async fn nft(cluster: &Cluster, commands: &str) -> Result<()> {
    let mut command = command_in(cluster.router_netns(), None, Path::new("nft"));
    run(command.arg(commands)).await.map(drop)
}

/// Puts each cluster behind a NAT that admits only what the chain `entry` translates.
pub(crate) async fn hide(lab: &Lab) -> Result<()> {
    let nat = "table inet edge {
        chain entry { type nat hook prerouting priority -100; }
        chain leave { type nat hook postrouting priority 100; oifname wan0 masquerade fully-random; }
        chain pass { type filter hook forward priority 0; ct status dnat accept; iifname wan0 ct state != established drop; }
    }";
    for cluster in lab.clusters() {
        nft(cluster, nat).await?;
    }
    Ok(())
}

/// Sets up the NATs, starts the lab, and waits until all nodes talk through the relay.
///
/// # Errors
/// When they do not.
pub async fn start(lab: &mut Lab) -> Result<()> {
    hide(lab).await?;
    let replicas = lab.cluster(0).replicas().iter().enumerate();
    let targets: Vec<String> = replicas
        .map(|(number, replica)| format!("{number} : {}", replica.address()))
        .collect();
    let (count, targets) = (targets.len(), targets.join(", "));
    let balancer = format!(
        "add rule inet edge entry ip daddr {ENTRY} tcp dport 2379 dnat ip to numgen inc mod {count} map {{ {targets} }}"
    );
    nft(lab.cluster(0), &balancer).await?;
    lab.start().await?;
    for (own, endpoints) in [(0, String::new()), (1, format!("\"{ENTRY}:2379\""))] {
        let routed = format!("endpoints = {:?}", lab.cluster(1 - own).endpoints());
        // The certificates of all replicas have this name.
        let relayed =
            format!("endpoints = [{endpoints}]\nserver_name = \"127.0.0.1\"\nrelay = true");
        lab.cluster(own)
            .edit_server_config(|text| text.replace(&routed, &relayed))?;
    }
    until_path(lab, "relay").await
}

/// Waits until every node has a session on this path with every node of the other cluster.
///
/// # Errors
/// When one has not.
pub async fn until_path(lab: &Lab, path: &str) -> Result<()> {
    for node in lab.clusters().iter().flat_map(Cluster::nodes) {
        until(&format!("sessions on the path {path}"), || async {
            let status = node.encryption_status().await?;
            let peers = status["peers"].as_array().into_iter().flatten();
            let count = peers
                .filter(|peer| peer["cluster"] != node.cluster())
                .filter(|peer| peer["path"] == path && peer["session"] == "established")
                .count();
            ensure!(count == lab.config().nodes_per_cluster, "{status}");
            Ok(Some(()))
        })
        .await?;
    }
    Ok(())
}

/// Captures the WAN while all pods ping each other, and returns the capture's size in bytes. With `leaks`, a router also sends
/// the pings' payload in plaintext.
///
/// # Errors
/// When a ping fails, or the capture shows its payload.
pub async fn wan_hides_pings(lab: &Lab, pods: &[Pod], leaks: bool) -> Result<usize> {
    let pings = async {
        let pattern: Vec<String> = SECRET.bytes().map(|byte| format!("{byte:02x}")).collect();
        for from in pods {
            for to in pods {
                let mut ping = from.ping_command();
                ping.args(["-n", "-c", "3", "-i", "0.01", "-W", WAIT_SECONDS]);
                run(ping.args(["-s", "1000", "-p", &pattern.concat(), to.address(false)?])).await?;
            }
        }
        anyhow::Ok(())
    };
    let leaked = if leaks { SECRET } else { "" };
    let captured = capture_wan(lab, leaked, pings).await?;
    let is_readable = String::from_utf8_lossy(&captured).contains(SECRET);
    ensure!(!is_readable, "the pods' payload is on the WAN in plaintext");
    Ok(captured.len())
}

/// Returns a pcap file of the WAN during `work`. A router then sends `leaked` in plaintext.
pub(crate) async fn capture_wan(
    lab: &Lab,
    leaked: &str,
    work: impl Future<Output = Result<()>>,
) -> Result<Vec<u8>> {
    let (router, file) = (lab.cluster(1).router_netns(), lab.folder().join("wan.pcap"));
    let mut command = command_in(router, None, Path::new("tcpdump"));
    command.args(["-Z", "root", "-nU", "-s", "2000", "--immediate-mode"]);
    command.args(["-i", "wan0", "-w"]).arg(&file);
    let tcpdump = Process::start("tcpdump", &mut command, &file.with_extension("log"))?;
    until("tcpdump listens", || async {
        Ok(tcpdump.log_tail().contains("listening on").then_some(()))
    })
    .await?;
    work.await?;
    let send = format!("echo {leaked}{LAST} > /dev/udp/{ENTRY}/9");
    let captured = until("the last packet", || async {
        run(command_in(router, None, Path::new("bash")).args(["-c", &send])).await?;
        let bytes = std::fs::read(&file)?;
        let is_complete = String::from_utf8_lossy(&bytes).contains(LAST);
        Ok(is_complete.then_some(bytes))
    })
    .await?;
    tcpdump.stop(Signal::SIGINT).await?;
    Ok(captured)
}

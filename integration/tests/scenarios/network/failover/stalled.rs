//! A node dies while the agent's disk, and then its policy compiler, make no progress.

use std::path::Path;

use anyhow::{Result, ensure};
use clustermesh_ebpf::Maps;
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::run;
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, map_address, until, workload};

use super::world::{serve, service};

/// Only the tunnel is cut, so the records go on naming the backend.
const CUT: &str = "table netdev lab_cut { chain n2 { type filter hook ingress device n2 priority 0; udp dport 8472 drop; }; }";

fn policy(port: u16) -> String {
    format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{namespace: {NAMESPACE}, name: client}}\nspec: \
         {{podSelector: {{matchLabels: {{app: client}}}}, ingress: [{{ports: [{{port: {port}}}]}}]}}\n"
    )
}

async fn until_listed(maps: &Maps, backend: &Pod, is_listed: bool) -> Result<()> {
    let address = map_address(backend.address(false)?.parse()?);
    until(
        &format!("{} is a backend: {is_listed}", backend.name()),
        || async {
            let has = maps
                .backends
                .entries()?
                .iter()
                .any(|(_, of)| of.address == address);
            Ok((has == is_listed).then_some(()))
        },
    )
    .await
}

async fn fails_over(a: &Cluster, maps: &Maps, client: &Pod, far: &Pod) -> Result<()> {
    super::nft(a.router_netns(), CUT).await;
    until_listed(maps, far, false).await?;
    run(client
        .command(Path::new("getent"))
        .args(["ahosts", "web.shop.svc.clusterset.local."]))
    .await?;
    ensure!(a.node(0).agent_status().await?["server_connected"] == true);
    // The node must not claim a policy that is not in force, or not on disk.
    a.until_wait_fails("n1").await?;
    super::nft(a.router_netns(), "delete table netdev lab_cut").await;
    until_listed(maps, far, true).await
}

async fn stall(lab: &mut Lab) -> Result<()> {
    lab.start().await?;
    let (a, node) = (lab.cluster(0), lab.cluster(0).node(0));
    let workloads = [("client", "client"), ("near", "web"), ("far", "web")]
        .map(|(name, app)| workload(name, app));
    a.apply(&(workloads.concat() + &service("none", "")))
        .await?;
    let client = node.add_pod(NAMESPACE, "client").await?;
    let near = node.add_pod(NAMESPACE, "near").await?;
    let far = a.node(1).add_pod(NAMESPACE, "far").await?;
    let _servers = [serve(&near).await, serve(&far).await];
    let maps = Maps::open_pinned(&node.bpffs())?;
    until_listed(&maps, &near, true).await?;
    until_listed(&maps, &far, true).await?;
    a.wait_converged().await?;

    for (thread, port) in [("record-cache", 3), ("state-writer", 4)] {
        let stopped = until(&format!("{thread} is stopped"), || async {
            node.agent()?.stop_thread(thread)
        })
        .await?;
        a.apply(&policy(port)).await?;
        fails_over(a, &maps, &client, &far).await?;
        drop(stopped);
        a.wait_converged().await?;
    }

    let compiler = until("the compiler is stopped", || async {
        node.agent()?.stop_thread("policy-compiler")
    })
    .await?;
    let entries = maps.policies.entries()?;
    a.apply(&policy(2)).await?;
    fails_over(a, &maps, &client, &far).await?;
    ensure!(maps.policies.entries()? == entries);
    drop(compiler);
    a.wait_converged().await?;
    ensure!(maps.policies.entries()? != entries);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_waits_for_neither_the_disk_nor_the_policy_compiler() {
    Lab::within(LabConfig::one_cluster(2).unwrap(), stall)
        .await
        .unwrap();
}

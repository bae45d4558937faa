//! The first line and the exit code of `status`.

use std::path::Path;

use anyhow::{Result, ensure};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::host::{command_in, run};
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::until;
use nix::sys::signal::Signal;

const WAIT: &[&str] = &["status", "--wait", "--timeout=1s"];

async fn until_verdict(
    cluster: &Cluster,
    command: &[&str],
    verdict: &str,
    code: i32,
) -> Result<()> {
    until(&format!("{command:?} says {verdict}"), || async {
        let output = cluster.try_cli(command).await?;
        ensure!(
            output.stdout.starts_with(verdict.as_bytes()) && output.status.code() == Some(code),
            "{output:?}"
        );
        Ok(Some(()))
    })
    .await
}

async fn firewall(cluster: &Cluster, rules: &str) -> Result<()> {
    run(command_in(cluster.router_netns(), None, Path::new("nft")).arg(rules)).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn status_has_a_verdict_without_a_server_and_waits_for_a_cut_off_peer() -> Result<()> {
    let mut config = LabConfig::two_by_two()?;
    (config.nodes_per_cluster, config.agents_per_cluster) = (1, 1);
    let mut lab = Lab::running(config).await?;
    until_verdict(lab.cluster(0), WAIT, "OK", 0).await?;

    let closed = "table inet closed { chain forward { type filter hook forward priority 0; meta l4proto udp drop; }; }";
    firewall(lab.cluster(1), closed).await?;
    until_verdict(lab.cluster(0), WAIT, "FAILING: 1 critical", 1).await?;
    until_verdict(lab.cluster(0), &["status"], "FAILING", 0).await?;
    lab.cluster(0).wait_converged().await?;
    lab.cluster(0).run_cli(&["evacuate", "b"]).await?;
    lab.cluster(0).run_cli(&["status", "--wait"]).await?;
    lab.cluster(0).run_cli(&["evacuate", "b", "--undo"]).await?;
    lab.cluster(0).wait_converged().await?;
    lab.cluster(0).until_wait_fails("peer-cut-off").await?;
    firewall(lab.cluster(1), "delete table inet closed").await?;
    until_verdict(lab.cluster(0), WAIT, "OK", 0).await?;

    lab.cluster_mut(0).stop_server(Signal::SIGTERM).await?;
    until_verdict(lab.cluster(0), &["status"], "FAILING", 1).await?;
    until_verdict(lab.cluster(0), WAIT, "FAILING", 1).await?;
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

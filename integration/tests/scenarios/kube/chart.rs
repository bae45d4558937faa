//! Helm 3, Helm 4 and `kubectl apply` turn each switch of the chart on and off, against a real API server without nodes.
//! `install` and `upgrade` fail against one.
//!
//! The scripts in `chart/` do the work, so a change of them needs no build.

use anyhow::{Context as _, Result, ensure};
use clustermesh_integration::lab::binaries_folder;
use clustermesh_integration::lab::host::sh;
use tokio::process::Command;

#[tokio::test]
async fn upgrades_by_each_tool_equal_a_fresh_installation() -> Result<()> {
    run_script("switches.py").await
}

#[tokio::test]
async fn a_failed_install_or_upgrade_leaves_the_cluster_as_it_was() -> Result<()> {
    run_script("failures.py").await
}

async fn run_script(name: &str) -> Result<()> {
    let helm_3 = sh("../deploy/conda.sh", &["kubernetes-helm=3.19"]).await;
    let helm_3 = helm_3.context("this scenario needs micromamba")?;
    let kubernetes = sh("kube/build.sh", &["prebuilt"]).await?;
    // The servers get a network of their own, and end with the script.
    let status = Command::new("unshare")
        .args(["--net", "--pid", "--kill-child", "--mount-proc"])
        .args([
            "python3",
            "-B",
            &format!("tests/scenarios/kube/chart/{name}"),
        ])
        .args([kubernetes.trim(), helm_3.trim()])
        .arg(binaries_folder()?)
        .kill_on_drop(true)
        .status()
        .await?;
    ensure!(status.success(), "{name} has failed");
    Ok(())
}

//! A routed VM encrypts to its own cluster, although the nodes encrypt only to other clusters.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use clustermesh_integration::lab::capture::{Capture, PODS_IN_CLEAR};
use clustermesh_integration::lab::host::run_unchecked;
use clustermesh_integration::lab::machine::Machine;
use clustermesh_integration::lab::node::Node;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::{PORT, nothing_in_clear, serve};
use clustermesh_integration::scenario::{NAMESPACE, until, until_both_reach, workload};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::joining::line;

/// Waits until `encryption status --verify` on a node has this result for the VM, and the exit code that belongs to it.
async fn until_verified(node: &Node, expected: &str) -> Result<()> {
    until(&format!("the VM's row says {expected}"), || async {
        let mut command = node.command(&node.binaries().join("clustermesh"));
        command.args(["encryption", "status", "--verify", "-o", "json", "--socket"]);
        let output = run_unchecked(command.arg(node.socket())).await?;
        let report: Value = serde_json::from_slice(&output.stdout)?;
        let mut rows = report["nodes"].as_array().into_iter().flatten();
        let is_it = rows.any(|row| row["node"] == "db-1" && row["result"] == expected);
        let has_failed = !output.status.success();
        ensure!(is_it && has_failed == (expected == "failed"), "{report}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_encrypts_without_a_setting_and_verify_fails_if_it_does_not() -> Result<()> {
    let config = LabConfig {
        agents_per_cluster: 2,
        encryption: "mode = \"inter-cluster\"",
        ..LabConfig::one_cluster(3)?
    };
    Lab::within(config, async |lab| {
        lab.start().await?;
        lab.cluster_mut(0).open_enrolment().await?;
        let a = lab.cluster(0);
        a.apply(&workload("web", "web")).await?;
        let web = a.node(0).add_pod(NAMESPACE, "web").await?;
        let _web_serves = serve(&web, "serve").await?;
        let machine = Machine::boot(a.node(2), "db-1").await?;
        let _vm_serves = machine.serve(PORT)?;
        let tap = Capture::open(lab, a, a.node(2), PODS_IN_CLEAR).await?;
        machine.paste(&line(a, &[]).await).await?;
        let listed = a.machines().await?;
        let address = listed[0]["addresses"][0].as_str().context("no address")?;
        let to_vm = SocketAddr::new(address.parse()?, PORT);
        until_both_reach(&web, PORT, &machine, to_vm).await?;
        until_verified(a.node(0), "encrypted").await?;
        nothing_in_clear(vec![tap]).await?;
        let status = a.run_cli(&["status", "-o", "json"]).await?;
        ensure!(!status.contains("encryption-mixed"), "{status}");

        // The operator turns the VMs' encryption off. This is also the control of the capture.
        let a = lab.cluster_mut(0);
        a.set_agent_settings("[encryption]\nmode = \"off\"\n")
            .await?;
        let a = lab.cluster(0);
        until_verified(a.node(0), "failed").await?;
        let tap = Capture::open(lab, a, a.node(2), PODS_IN_CLEAR).await?;
        until_both_reach(&web, PORT, &machine, to_vm).await?;
        ensure!(!tap.close().await?.is_empty(), "the capture sees nothing");

        lab.cluster_mut(0)
            .set_agent_settings("[encryption]\nmode = \"inter-cluster\"\n")
            .await?;
        until_verified(lab.cluster(0).node(0), "encrypted").await?;

        let node = lab.cluster_mut(0).node_mut(1);
        node.stop_agent(Signal::SIGTERM).await?;
        node.set_encryption("");
        node.start_agent().await?;
        until("the VM names the node without a key", || async {
            let said = machine.paste("clustermesh-vm doctor || true").await?;
            ensure!(said.contains("encryption is off there"), "{said}");
            Ok(Some(()))
        })
        .await
    })
    .await
}

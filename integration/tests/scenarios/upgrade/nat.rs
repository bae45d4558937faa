//! Two VMs behind NAT have joined with a release. The first dials out by UDP, and the second has only a relay.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use clustermesh_integration::lab::machine::{ENCRYPTED, Machine};
use clustermesh_integration::lab::nat::{Nat, Ports};
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::{LabConfig, binaries_folder};
use clustermesh_integration::scenario::encrypted::{PORT, serve};
use clustermesh_integration::scenario::{NAMESPACE, until, until_both_reach, workload};
use nix::sys::signal::Signal;

use super::agents::{earlier_lab, upgrade_server};
use super::services::upgrade_vm;

const DEVICE: &str = "clustermesh-wireguard";

async fn until_all_reach_all(pod: &Pod, vms: &[Machine], servers: &[SocketAddr]) -> Result<()> {
    for (own, vm) in vms.iter().enumerate() {
        until_both_reach(pod, PORT, vm, servers[own]).await?;
        let other = servers[1 - own].to_string();
        until("one VM reaches the other", || async {
            let seen = vm
                .traffic(&["probe", "--to", &other, "--attempts=3"])
                .await?;
            ensure!(seen["ok"] == 3, "{seen}");
            Ok(Some(()))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn vms_behind_nat_and_their_relay_work_at_each_step() -> Result<()> {
    upgrade_in_order(["server", "relay", "db-1", "db-2"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn upgraded_vms_reach_a_node_and_relay_of_the_release() -> Result<()> {
    upgrade_in_order(["server", "db-2", "db-1", "relay"]).await
}

async fn upgrade_in_order(steps: [&str; 4]) -> Result<()> {
    let today = binaries_folder()?;
    let config = LabConfig {
        agents_per_cluster: 1,
        encryption: "mode = \"all\"\nstrict = true",
        ..LabConfig::one_cluster(3)?
    };
    let (earlier, mut lab) = earlier_lab(config).await;
    let a = lab.cluster_mut(0);
    let node = a.node_mut(0);
    let (address, _) = node.underlay_addresses();
    let relays = format!("\n[relay.servers]\n{} = \"{address}:443\"\n", node.name());
    node.stop_agent(Signal::SIGTERM).await?;
    node.edit_config(|text| format!("{text}\n[relay]\nlisten = \"0.0.0.0:443\"\n{relays}"));
    node.start_agent().await?;
    a.open_enrolment().await?;
    a.serve_machines_on_443().await?;
    let settings = format!("{ENCRYPTED}{relays}");
    a.set_agent_settings(&settings).await?;
    a.apply(&workload("web", "web")).await?;
    let web = a.node(0).add_pod(NAMESPACE, "web").await?;
    let mut processes = vec![serve(&web, "serve").await?];

    let (mut nats, mut vms) = (Vec::new(), Vec::new());
    for (place, ports) in [(1, Ports::Changed), (2, Ports::Closed)] {
        nats.push(Nat::before(&lab, lab.cluster(0).node(place), ports).await?);
        let a = lab.cluster_mut(0);
        // The VM mounts today's programs for its upgrade, and begins with the release's.
        a.set_programs(&today);
        let vm = Machine::boot(a.node(place), &format!("db-{place}")).await?;
        a.set_programs(earlier.path());
        let device = vm.root().join("usr/local/bin").join(DEVICE);
        std::fs::copy(earlier.path().join(DEVICE), device)?;
        let token = ["vm", "token", "create", "-n", NAMESPACE, "--labels=app=db"];
        vm.paste(a.run_cli(&token).await?.trim()).await?;
        processes.push(vm.serve(PORT)?);
        vms.push(vm);
    }
    let mut servers = Vec::new();
    for vm in lab.cluster(0).machines().await? {
        ensure!(vm["behindNat"] == true, "{vm}");
        let address = vm["addresses"][0].as_str().context("no address")?;
        servers.push(SocketAddr::new(address.parse()?, PORT));
    }
    until_all_reach_all(&web, &vms, &servers).await?;

    // The relayed VM loses contact while its relay restarts, so only the first one gets a connection to keep.
    let stream = ["stream", "--to", &servers[0].to_string(), "--every-ms=50"];
    let stream = web.start("stream", &stream).await?;
    for step in steps {
        println!("upgrading: {step}");
        let a = lab.cluster_mut(0);
        match step {
            "server" => upgrade_server(a, &today).await,
            "relay" => {
                a.set_programs(&today);
                a.node_mut(0).stop_agent(Signal::SIGTERM).await?;
                a.node_mut(0).start_agent().await?;
            }
            "db-1" => upgrade_vm(&vms[0]).await?,
            _ => upgrade_vm(&vms[1]).await?,
        }
        a.wait_converged().await?;
        until_all_reach_all(&web, &vms, &servers).await?;
    }
    let seen = stream.finish().await?;
    ensure!(seen["broken"] == false, "{seen}");

    // The node still follows a VM whose NAT gets another address.
    nats[0].move_to("99").await?;
    until_both_reach(&web, PORT, &vms[0], servers[0]).await?;
    drop((processes, vms, web));
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

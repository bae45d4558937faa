//! `clustermesh vm upgrade` under traffic.

use std::fs;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context as _, Result, ensure};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::machine::{Machine, START};
use clustermesh_integration::lab::nat::{Nat, Ports};
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{until, until_both_reach};
use serde_json::{Value, json};

use super::entry_point::{open_entry_point, web_pod};
use super::joining::line;

const DB_PORT: u16 = 5432;
const NAMES: [&str; 3] = ["db-1", "db-2", "db-3"];
/// It passes the check before its start, and then ends with the code after which systemd restarts nothing.
pub(super) const BROKEN: &str = "#!/bin/sh\ncase \"$*\" in *run) exit 64 ;; esac\n";
const HANGS: &str = "#!/bin/sh\ncase \"$*\" in *run) exec sleep 600 ;; esac\n";
/// Prints the files of the agent and its forwarder.
const RUNNING: &str = "for pid in $(cat /sys/fs/cgroup/cgroup.procs); do \
                       grep -qsx clustermesh-wir /proc/$pid/comm || readlink /proc/$pid/exe; done | grep clustermesh-vm";
/// Prints the files of its WireGuard devices.
const DEVICES: &str = "for pid in $(cat /sys/fs/cgroup/cgroup.procs); do \
                       ! grep -qsx clustermesh-wir /proc/$pid/comm || readlink /proc/$pid/exe; done";
/// A directory at this path keeps a second forwarder from starting.
const READY_SOCKET: &str = "/run/clustermesh/forwarder-ready.sock";
/// Ends the watchdog and the unconfirmed agent at once, as a power cut does.
const POWER_CUT: &str = "for pid in $(cat /sys/fs/cgroup/cgroup.procs); do \
                         ! grep -qsxz 'watch-upgrade' /proc/$pid/cmdline || kill -KILL $pid; done; \
                         kill -KILL $(cat /run/clustermesh-vm.pid)";

/// Replaces the download by a program that fails, as an agent could.
const SPOIL_DOWNLOAD: &str = "cd /var/lib/clustermesh/vm/upgrades/programs/*/ && rm clustermesh-vm && \
                              cp /bin/false clustermesh-vm";

/// Replaces the program that the server offers.
pub fn offer(cluster: &Cluster, program: &[u8]) -> Result<()> {
    Ok(fs::write(
        cluster.authority()?.join("clustermesh-vm-a"),
        program,
    )?)
}

/// Runs a rollout, and returns its report.
pub async fn upgrade(cluster: &Cluster, names: &[&str], succeeds: bool) -> Result<Value> {
    let arguments = [&["vm", "upgrade", "-o", "json"], names].concat();
    let output = cluster.try_cli(&arguments).await?;
    ensure!(output.status.success() == succeeds, "{output:?}");
    serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))
}

async fn states(cluster: &Cluster) -> Result<Value> {
    let listed = cluster.machines().await?;
    Ok(listed.iter().map(|vm| vm["upgrade"].clone()).collect())
}

async fn expect_states(cluster: &Cluster, expected: [&str; 3]) -> Result<()> {
    let found = states(cluster).await?;
    ensure!(found == json!(expected), "{found}, not {expected:?}");
    Ok(())
}

async fn rollouts(cluster: &Cluster, machines: &[Machine]) -> Result<()> {
    expect_states(cluster, ["current", "current", "refused"]).await?;
    let report = upgrade(cluster, &["db-3"], false).await?;
    ensure!(report["skipped"]["db-3"].is_string(), "{report}");
    for (value, state) in [(true, "current"), (false, "refused")] {
        let edit =
            format!("sed -i 's/^upgrades = .*/upgrades = {value}/' /etc/clustermesh/vm.toml");
        machines[2].paste(&edit).await?;
        until("the server follows the owner's word", || async {
            Ok((states(cluster).await?[2] == state).then_some(()))
        })
        .await?;
    }
    let mut program = fs::read(cluster.authority()?.join("clustermesh-vm-a"))?;
    program.push(b'\n');
    offer(cluster, &program)?;
    expect_states(cluster, ["outdated", "outdated", "refused"]).await?;
    machines[0].paste(&format!("mkdir {READY_SOCKET}")).await?;
    let report = upgrade(cluster, &[], false).await?;
    let reason = report["failed"]["db-1"].to_string();
    ensure!(reason.contains("the forwarder keeps"), "{report}");
    machines[0].paste(&format!("rmdir {READY_SOCKET}")).await?;
    let report = upgrade(cluster, &[], true).await?;
    let reason = report["skipped"]["db-3"].to_string();
    ensure!(
        report["current"] == 2 && reason.contains("forbids"),
        "{report}"
    );
    let upgraded = until("only the new program runs", || async {
        let running = machines[0].paste(RUNNING).await?;
        let is_new = |file: &str| file.contains("/upgrades/programs/");
        ensure!(running.lines().all(is_new), "{running}");
        ensure!(running.lines().count() >= 2, "{running}");
        Ok(running.lines().next().map(str::to_owned))
    })
    .await?;
    let untouched = machines[2].paste(RUNNING).await?;
    ensure!(!untouched.contains("/upgrades/"), "{untouched}");

    offer(cluster, BROKEN.as_bytes())?;
    let second = machines[1].agent_pid()?;
    let report = upgrade(cluster, &[], false).await?;
    let reason = report["failed"]["db-1"].to_string();
    ensure!(
        reason.contains("rolled back") && report["waiting"] == 1,
        "{report}"
    );
    expect_states(cluster, ["failed", "outdated", "refused"]).await?;
    ensure!(machines[1].agent_pid()? == second);
    until("status names the failure", || async {
        let status = cluster.try_cli(&["status", "-o", "json"]).await?.stdout;
        let status = String::from_utf8(status)?;
        Ok(status.contains("agent-upgrade-failed").then_some(()))
    })
    .await?;

    offer(cluster, HANGS.as_bytes())?;
    let reboot = async {
        until("the hanging agent runs", || async {
            let name = "cat /proc/$(cat /run/clustermesh-vm.pid)/comm";
            Ok((machines[0].paste(name).await?.trim() == "sleep").then_some(()))
        })
        .await?;
        machines[0].paste(POWER_CUT).await?;
        machines[0].paste(START).await
    };
    let (report, _) = tokio::try_join!(upgrade(cluster, &["db-1"], false), reboot)?;
    let reason = report["failed"]["db-1"].to_string();
    ensure!(reason.contains("reboot"), "{report}");
    let running = machines[0].paste(RUNNING).await?;
    ensure!(running.lines().all(|file| file == upgraded), "{running}");

    // With the working agent on offer again, a rollout only ends the failure.
    offer(cluster, &program)?;
    upgrade(cluster, &[], true).await?;
    expect_states(cluster, ["current", "current", "refused"]).await
}

/// The owner has deleted the running download. The installed program stands in, as watchdog too.
async fn upgrade_without_download(cluster: &Cluster, machine: &Machine) -> Result<()> {
    offer(cluster, BROKEN.as_bytes())?;
    let delete = "rm -r /var/lib/clustermesh/vm/upgrades/programs/* && chmod -x /usr/local/bin/clustermesh-vm";
    machine.paste(delete).await?;
    let report = upgrade(cluster, &["db-1"], false).await?;
    let reason = report["failed"]["db-1"].to_string();
    ensure!(reason.contains("as the watchdog"), "{report}");
    machine
        .paste("chmod +x /usr/local/bin/clustermesh-vm")
        .await?;
    let report = upgrade(cluster, &["db-1"], false).await?;
    let reason = report["failed"]["db-1"].to_string();
    ensure!(reason.contains("the new agent has ended"), "{report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_are_replaced_under_traffic_unless_they_are_broken_or_forbidden() -> Result<()> {
    let mut lab = Lab::running(LabConfig {
        agents_per_cluster: 1,
        encryption: "mode = \"inter-cluster\"",
        ..LabConfig::one_cluster(4)?
    })
    .await?;
    open_entry_point(lab.cluster_mut(0), "").await?;
    let a = lab.cluster(0);
    let (web, _web_serves) = web_pod(a).await?;
    // Only TCP 443 passes, so all traffic of the first VM needs its forwarder.
    let _nat = Nat::before(&lab, a.node(1), Ports::Closed).await?;
    let pasted = line(a, &["--uses", "3"]).await;
    let (mut machines, mut servers, mut addresses) = (Vec::new(), Vec::new(), Vec::new());
    for (place, name) in NAMES.into_iter().enumerate() {
        let machine = Machine::boot(a.node(place + 1), name).await?;
        if name == "db-3" {
            let other = pasted.replace("uname -m", "echo riscv64");
            let said = machine.paste_in_vain(&other).await?;
            ensure!(said.contains("no agent for riscv64"), "{said}");
            let forbidding = pasted.replace(" join ", " join --no-upgrades ");
            machine.paste(&forbidding).await?;
        } else {
            machine.paste(&pasted).await?;
        }
        servers.push(machine.serve(DB_PORT)?);
        let listed = a.machines().await?;
        let address = listed[place]["addresses"][0].as_str();
        let address = SocketAddr::new(address.context("no address")?.parse()?, DB_PORT);
        until_both_reach(&web, 80, &machine, address).await?;
        addresses.push(address.to_string());
        machines.push(machine);
    }

    let is_over = AtomicBool::new(false);
    let traffic = async |to: &str| {
        while !is_over.load(Relaxed) {
            let probe = [
                "probe",
                "--patient",
                "--to",
                to,
                "--every-ms=25",
                "--attempts=40",
            ];
            let report = web.traffic(&probe).await?;
            ensure!(report["ok"] == 40, "{to}: {report}");
        }
        anyhow::Ok(())
    };
    let steps = async {
        rollouts(a, &machines).await?;
        is_over.store(true, Relaxed);
        anyhow::Ok(())
    };
    tokio::try_join!(steps, traffic(&addresses[0]), traffic(&addresses[1]))
        .with_context(|| machines[0].agent_log())?;

    // Without WireGuard in the kernel, a device has a process.
    if !machines[0].paste(DEVICES).await?.is_empty() {
        a.node(0).rotate_keys().await?;
        until("the next key's device runs the new program", || async {
            let devices = machines[0].paste(DEVICES).await?;
            Ok(devices.contains("/upgrades/programs/").then_some(()))
        })
        .await?;
    }

    upgrade_without_download(a, &machines[0]).await?;
    let (_, arguments) = pasted.split_once(" join ").context("no join")?;
    let forbidding = format!("(clustermesh-vm join --no-upgrades {arguments}");
    let said = machines[1].paste_in_vain(&forbidding).await?;
    ensure!(said.contains("upgrades = false"), "{said}");
    machines[1].paste(SPOIL_DOWNLOAD).await?;
    for command in ["status", "guard", "--config /dev/null guard", "leave"] {
        machines[1]
            .paste(&format!("clustermesh-vm {command}"))
            .await?;
    }
    let left = "ls -d /usr/local/bin/* /var/lib/clustermesh 2>/dev/null || true";
    assert_eq!(machines[1].paste(left).await?, "");
    assert_eq!(lab.remove().await, Vec::<String>::new());
    Ok(())
}

//! The VM's packages in a root file system of Debian, below that release's own systemd.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use clustermesh_integration::lab::cluster::Cluster;
use clustermesh_integration::lab::machine::Machine;
use clustermesh_integration::older;
use clustermesh_integration::scenario::routers::unpacked;

use super::{VERSION, join_line, shell, until_reaches};

/// Prints the version of the program that the unit runs.
const RUNNING: &str = "/proc/$(systemctl show -P MainPID clustermesh-vm)/exe --version";

/// Boots Debian `release` on a bare node. Its agent must reach the pod at `web`.
pub(super) async fn packages_work(
    cluster: &Cluster,
    node: usize,
    release: u8,
    files: &Path,
    web: &str,
) -> Result<()> {
    let system = unpacked(&format!("debian-{release}")).context("run make setup-package")?;
    let name = format!("debian-{release}");
    let machine = Machine::boot_system(cluster.node(node), &name, &system).await?;
    let tmp = machine.root().join("tmp").display().to_string();
    // The release's own script packs its programs. It needs a licence beside its folder.
    let pack = format!(
        "if [ ! -d old ]; then
                cp -r {old}/tree old && cp clustermesh-{VERSION}-*/LICENSE old/
                old/deploy/deb.sh {old} old none
            fi
            cp old/*.deb {tmp}/old.deb",
        old = older::programs().await?.display(),
    );
    shell(files, &pack).await?;
    let copy = format!("cp *.deb {tmp}/new.deb && cp *.rpm {tmp}/new.rpm");
    shell(files, &copy).await?;
    let outcome = install_upgrade_and_remove(cluster, &machine, web).await;
    if outcome.is_err() {
        let journal = machine.paste("journalctl --no-pager --lines=60").await;
        eprintln!("{name}: {}", journal.unwrap_or_default());
    }
    outcome
}

async fn install_upgrade_and_remove(cluster: &Cluster, machine: &Machine, web: &str) -> Result<()> {
    let runs = async |version: &str| {
        let said = machine.paste(RUNNING).await?;
        ensure!(said.split_whitespace().nth(1) == Some(version), "{said}");
        until_reaches(machine, web).await
    };
    machine.paste("apt-get install -y /tmp/old.deb").await?;
    join(cluster, machine).await?;
    runs(older::LAST).await.context("the earlier package")?;
    // Until the next release has its number, both packages have the same one.
    machine
        .paste("apt-get install -y --reinstall /tmp/new.deb")
        .await?;
    machine
        .paste("cmp /proc/$(systemctl show -P MainPID clustermesh-vm)/exe /usr/bin/clustermesh-vm")
        .await?;
    runs(VERSION).await.context("after the upgrade")?;
    remove(machine, "apt-get remove -y clustermesh-vm").await?;

    // On Debian, rpm's database has no libraries.
    machine.paste("rpm -i --nodeps /tmp/new.rpm").await?;
    join(cluster, machine).await?;
    runs(VERSION).await.context("the RPM")?;
    remove(machine, "rpm -e clustermesh-vm").await?;
    a_newer_downloaded_agent_stays(machine).await
}

/// A script stands in for the agent of a later release.
async fn a_newer_downloaded_agent_stays(machine: &Machine) -> Result<()> {
    let script = r"set -e
        agent=/usr/local/bin/clustermesh-vm unit=/etc/systemd/system/clustermesh-vm.service
        printf '#!/bin/sh\necho clustermesh-vm 99.0.0\n' >$agent
        chmod +x $agent
        printf '[Service]\nExecStart=%s --config /etc/clustermesh/vm.toml run\n' $agent >$unit
        apt-get install -y /tmp/new.deb >/tmp/said 2>&1
        grep 'hides the program of the package' /tmp/said
        ls $agent $unit";
    machine.paste(script).await.map(drop)
}

async fn join(cluster: &Cluster, machine: &Machine) -> Result<()> {
    let line = join_line(cluster).await?;
    let (_, arguments) = line.split_once(" join ").context("no join command")?;
    let join = format!("clustermesh-vm join {}", arguments.trim_end_matches(')'));
    machine.paste(&join).await.map(drop)
}

/// Removing a package makes the VM leave.
async fn remove(machine: &Machine, command: &str) -> Result<()> {
    machine.paste(command).await?;
    let left = "ls -d /usr/bin/clustermesh-vm /etc/clustermesh/vm.toml /sys/class/net/cm_host 2>/dev/null || true";
    let left = machine.paste(left).await?;
    ensure!(left.is_empty(), "`{command}` has left {left}");
    Ok(())
}

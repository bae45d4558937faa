//! VMs follow the shared settings, and nobody logs in to them.

use anyhow::{Result, ensure};
use clustermesh_integration::lab::capture::{Capture, PODS_IN_CLEAR};
use clustermesh_integration::lab::machine::{ENCRYPTED, Machine, START};
use clustermesh_integration::lab::nat::{Nat, Ports};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::encrypted::{PORT, nothing_in_clear, serve, until_traffic};
use clustermesh_integration::scenario::{NAMESPACE, behind_nat, until, workload};

use super::{ALL, ALL_STRICT, encrypt, until_named};

const FILE: &str = "/etc/clustermesh/vm.toml";
const STOP: &str = "pid=$(cat /run/clustermesh-vm.pid); kill $pid; while [ -e /proc/$pid/exe ]; do sleep 0.05; done";

async fn join(lab: &Lab, place: usize, launcher: &str) -> Result<Machine> {
    let a = lab.cluster(0);
    let line = a
        .run_cli(&[
            "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=db",
        ])
        .await?;
    let machine = Machine::boot(a.node(place), &format!("db-{place}")).await?;
    machine
        .paste(&format!("{launcher} sh -c \"{}\"", line.trim()))
        .await?;
    Ok(machine)
}

/// Waits until the running agent has this key and value.
async fn until_set(machine: &Machine, setting: &str) -> Result<()> {
    let found = until(setting, || async {
        let config = machine
            .paste("clustermesh-vm config")
            .await?
            .replace(['"', ' '], "");
        Ok(config.contains(setting).then_some(()))
    });
    found
        .await
        .map_err(|error| error.context(machine.agent_log()))
}

async fn start(lab: &mut Lab) -> Result<()> {
    lab.start().await?;
    let a = lab.cluster_mut(0);
    a.open_enrolment().await?;
    a.set_agent_settings("[encryption]\nmode = \"off\"\nrotate_hours = 5\n")
        .await
}

fn config(machines: usize) -> Result<LabConfig> {
    Ok(LabConfig {
        agents_per_cluster: 1,
        ..LabConfig::one_cluster(1 + machines)?
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn vms_follow_into_strict_mode_also_after_being_off() -> Result<()> {
    Lab::within(config(3)?, async |lab| {
        start(lab).await?;
        lab.cluster(0).apply(&workload("web", "web")).await?;
        let web = lab.cluster(0).node(0).add_pod(NAMESPACE, "web").await?;
        let _server = serve(&web, "serve").await?;
        let to = format!("{}:{PORT}", web.address(false)?);
        let running = join(lab, 1, "env").await?;
        let reduced = join(lab, 2, "setpriv --bounding-set -sys_admin").await?;
        let sleeping = join(lab, 3, "env").await?;
        lab.cluster(0).wait_converged().await?;
        // It has the files of release 0.2.0.
        sleeping
            .paste(&format!(
                "{STOP}; rm /var/lib/clustermesh/vm/shared-settings.json"
            ))
            .await?;
        let written = running.paste(&format!("cat {FILE}")).await?;
        let mut streams = Vec::new();
        for (place, machine) in [&running, &reduced, &sleeping].into_iter().enumerate() {
            let mut command = machine.traffic_command();
            command.args(["udp", "--to", &to, "--every-ms", "20"]);
            streams.push(Process::start(
                "udp",
                &mut command,
                &lab.folder().join(format!("udp-{place}.log")),
            )?);
        }

        // The node has no key yet, so the VMs must wait.
        lab.cluster_mut(0).set_agent_settings(ENCRYPTED).await?;
        until_named(lab.cluster(0), "shared-settings-held", Some("from node n1")).await?;
        encrypt(lab, 0, ALL).await?;
        until_set(&running, "strict:true").await?;
        sleeping.paste(START).await?;
        until_set(&sleeping, "strict:true").await?;
        until_named(lab.cluster(0), "shared-settings-held", Some("db-2")).await?;
        until_traffic(lab.cluster(0).node(0), "encrypted", 3).await?;
        lab.cluster(0).wait_converged().await?;

        let taps = Capture::everywhere(lab, PODS_IN_CLEAR).await?;
        encrypt(lab, 0, ALL_STRICT).await?;
        lab.cluster_mut(0)
            .set_agent_settings(&format!("routing = \"direct\"\n{ENCRYPTED}"))
            .await?;
        until_set(&running, "routing:direct").await?;
        lab.cluster(0).wait_converged().await?;
        for (place, stream) in streams.into_iter().enumerate() {
            let report = stream.finish().await?;
            ensure!(
                report["received"].as_u64() > Some(0) && report["lost"].as_u64() <= Some(10),
                "VM {place}: {report}"
            );
        }
        ensure!(running.paste(&format!("cat {FILE}")).await? == written);
        nothing_in_clear(taps).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_wins_and_a_vm_reverts_settings_with_which_it_cannot_start() -> Result<()> {
    Lab::within(config(2)?, async |lab| {
        start(lab).await?;
        // A VM takes no settings that encrypt to a node without a key.
        encrypt(lab, 0, "mode = \"inter-cluster\"").await?;
        let (edited, unable) = (join(lab, 1, "env").await?, join(lab, 2, "env").await?);
        edited
            .paste(&format!(
                "{STOP}; sed -i 's/\"off\"/\"inter-cluster\"/' {FILE}"
            ))
            .await?;
        edited.paste(START).await?;
        let mut command = unable.traffic_command();
        command.args(["serve", "--name", "other", "--udp", "51871"]);
        let _holds_port = Process::start("serve", &mut command, &lab.folder().join("port.log"))?;
        until("WireGuard's port is taken", || async {
            unable.paste("ss -uln | grep 51871").await.map(Some)
        })
        .await?;

        lab.cluster_mut(0)
            .set_agent_settings(&format!("[encryption]\n{ALL}\nrotate_hours = 7\n"))
            .await?;
        until_set(&edited, "rotate_hours:7").await?;
        until_set(&edited, "mode:inter-cluster").await?;
        until_named(lab.cluster(0), "shared-settings-overridden", Some("db-1")).await?;
        until_named(
            lab.cluster(0),
            "shared-settings-held",
            Some("UDP port 51871 is taken"),
        )
        .await?;
        until_set(&unable, "rotate_hours:5").await?;
        // It must still find the agent, which has replaced its process.
        edited
            .paste("clustermesh-vm leave && test ! -e /var/lib/clustermesh/vm")
            .await
            .map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_vm_behind_nat_sends_no_clear_text_after_a_reboot() -> Result<()> {
    let encryption = "mode = \"inter-cluster\"";
    Lab::within(
        LabConfig {
            encryption,
            ..config(1)?
        },
        async |lab| {
            lab.start().await?;
            lab.cluster_mut(0).open_enrolment().await?;
            lab.cluster_mut(0)
                .set_agent_settings(&format!("[encryption]\n{encryption}\n"))
                .await?;
            let a = lab.cluster(0);
            let _nat = Nat::before(lab, a.node(1), Ports::Changed).await?;
            a.apply(&workload("web", "web")).await?;
            let web = a.node(0).add_pod(NAMESPACE, "web").await?;
            let ping = format!("ping -c1 -W1 {}", web.address(false)?);
            let vm = join(lab, 1, "env").await?;
            until("the VM reaches the pod", || async {
                vm.paste(&ping).await.map(Some)
            })
            .await?;

            let taps = Capture::everywhere(lab, PODS_IN_CLEAR).await?;
            a.run_cli(&["vm", "revoke", "db-1"]).await?;
            until("the VM is cut off", || async {
                Ok(vm.paste(&ping).await.err())
            })
            .await?;
            // A reboot empties the maps, so only the cached records keep the VM from sending in clear text.
            vm.paste(&format!("{STOP}; rm -r /sys/fs/bpf/clustermesh*"))
                .await?;
            vm.paste(START).await?;
            until("the agent uses its cache", || async {
                Ok(vm
                    .agent_log()
                    .contains("records of the last run")
                    .then_some(()))
            })
            .await?;
            for _ in 0..3 {
                ensure!(vm.paste(&ping).await.is_err());
            }
            nothing_in_clear(taps).await
        },
    )
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reduced_vm_reaches_a_relayed_peer() -> Result<()> {
    let config = LabConfig {
        agents_per_cluster: 2,
        ..behind_nat::config(1)?
    };
    Lab::within(config, async |lab| {
        behind_nat::start(lab).await?;
        let a = lab.cluster_mut(0);
        a.open_enrolment().await?;
        a.set_agent_settings("[encryption]\nmode = \"inter-cluster\"\n")
            .await?;
        lab.cluster(1).apply(&workload("web", "web")).await?;
        let web = lab.cluster(1).node(0).add_pod(NAMESPACE, "web").await?;
        let _server = web
            .start("serve", &["serve", "--name", "web", "--tcp", "8080"])
            .await?;
        let to = format!("{}:8080", web.address(false)?);
        let place = lab.add_bare_node(0).await?;
        let vm = join(lab, place, "setpriv --bounding-set -sys_admin").await?;
        until("the peer's pod answers", || async {
            let mut probe = vm.traffic_command();
            let output = probe
                .args(["probe", "--attempts", "3", "--to", &to])
                .output()
                .await?;
            let seen: serde_json::Value = serde_json::from_slice(&output.stdout)?;
            ensure!(seen["ok"] == 3, "{seen}");
            Ok(Some(()))
        })
        .await
    })
    .await
}

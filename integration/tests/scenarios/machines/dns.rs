//! Names on a machine that has containers, a `resolv.conf` with `rotate`, or a DNS server of its own.

use clustermesh_integration::lab::machine::{CONTAINER, Machine, START};
use clustermesh_integration::lab::process::Process;
use clustermesh_integration::lab::{Lab, LabConfig};
use clustermesh_integration::scenario::{NAMESPACE, until};
use nix::sys::signal::{Signal, kill};
use serde_json::Value;

const RESOLV_CONF: &str = "options timeout:2 rotate\nnameserver 127.0.0.2\n";
const LOOKUP: &str = "getent hosts resolver.clusterset.local.";

/// Starts a server that knows no name of the mesh.
async fn server(lab: &Lab, machine: &Machine, address: &str) -> Process {
    let mut command = machine.traffic_command();
    command.args(["names", &format!("--listen={address}:53")]);
    let log = lab.folder().join(format!("names-{address}.log"));
    let process = Process::start("names", &mut command, &log).unwrap();
    until("the machine's DNS server listens", || async {
        let listening = machine.paste("ss -Hltn sport = :53").await?;
        Ok(listening.contains(&format!("{address}:53")).then_some(()))
    })
    .await
    .unwrap();
    process
}

/// Waits until `doctor` finds this, or with `None` nothing wrong with names.
async fn until_doctor(machine: &Machine, fault: Option<&str>) {
    until(&format!("doctor finds {fault:?}"), || async {
        let said = machine
            .paste("clustermesh-vm doctor -o json || true")
            .await?;
        let checks: Vec<Value> = serde_json::from_str(&said)?;
        let names = checks.iter().find(|check| check["check"] == "names");
        let is_it = names.is_some_and(|check| check["ok"] == fault.is_none());
        anyhow::ensure!(is_it && said.contains(fault.unwrap_or_default()), "{said}");
        Ok(Some(()))
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_and_its_containers_resolve_names_or_doctor_says_why_not() {
    let config = LabConfig {
        agents_per_cluster: 1,
        ..LabConfig::one_cluster(2).unwrap()
    };
    let mut lab = Lab::running(config).await.unwrap();
    lab.cluster_mut(0).open_enrolment().await.unwrap();
    let machine = Machine::boot(lab.cluster(0).node(1), "db-1").await.unwrap();
    let file = machine.root().join("etc/resolv.conf");
    std::fs::write(&file, RESOLV_CONF).unwrap();
    let old = server(&lab, &machine, "127.0.0.2").await;
    let create = [
        "vm", "token", "create", "-n", NAMESPACE, "--labels", "app=db",
    ];
    let line = lab.cluster(0).run_cli(&create).await.unwrap();
    machine.paste(line.trim()).await.unwrap();
    until_doctor(&machine, None).await;

    machine.paste(CONTAINER).await.unwrap();
    until("the container resolves names of the mesh", || async {
        let lookup = format!("nsenter --net=/run/container {LOOKUP}");
        machine.paste(&lookup).await.map(Some)
    })
    .await
    .unwrap();

    // Somebody brings the option back.
    let joined = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, format!("{joined}options rotate\n")).unwrap();
    until_doctor(&machine, Some("`rotate`")).await;
    std::fs::write(&file, joined).unwrap();

    // The machine's own server has all addresses when the agent starts. It gets them again after a pause.
    old.stop(Signal::SIGTERM).await.unwrap();
    kill(machine.agent_pid().unwrap(), Signal::SIGKILL).unwrap();
    until("the port is free", || async {
        let listening = machine.paste("ss -Hltun sport = :53").await?;
        Ok(listening.is_empty().then_some(()))
    })
    .await
    .unwrap();
    let own = server(&lab, &machine, "0.0.0.0").await;
    machine.paste(START).await.unwrap();
    until_doctor(&machine, Some("another program listens")).await;
    own.stop(Signal::SIGTERM).await.unwrap();
    until_doctor(&machine, Some("another program has listened")).await;
    let own = server(&lab, &machine, "0.0.0.0").await;

    machine.paste("clustermesh-vm leave").await.unwrap();
    assert_eq!(std::fs::read_to_string(&file).unwrap(), RESOLV_CONF);
    own.stop(Signal::SIGTERM).await.unwrap();
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

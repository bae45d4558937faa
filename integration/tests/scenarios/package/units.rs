//! The units for systemd in `deploy/systemd`: required settings, and the check by `systemd-analyze verify`.

use std::path::{Path, PathBuf};
use std::process::Command;

use clustermesh_integration::lab::binaries_folder;
use clustermesh_integration::scenario::WAIT;

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/systemd")
}

fn unit(name: &str) -> String {
    std::fs::read_to_string(folder().join(name)).unwrap()
}

fn has(unit: &str, line: &str) -> bool {
    unit.lines().any(|found| found == line)
}

#[test]
fn the_agents_unit_ends_only_the_agent_and_waits_until_it_is_ready() {
    let unit = unit("clustermesh-node.service");
    for line in [
        "Type=notify",
        "KillMode=process",
        "OOMPolicy=continue",
        "Restart=always",
        "RestartPreventExitStatus=64",
        "StartLimitIntervalSec=0",
    ] {
        assert!(has(&unit, line), "{line}");
    }
    // If the agent had a mount namespace of its own, the machine would not see its pins and pods' namespaces.
    for setting in [
        "ProtectSystem=",
        "PrivateTmp=",
        "ProtectHome=",
        "PrivateMounts=",
        "PrivateDevices=",
    ] {
        assert!(
            !unit.lines().any(|line| line.starts_with(setting)),
            "{setting}"
        );
    }
}

#[test]
fn the_servers_unit_gives_it_its_folder_and_nothing_else() {
    let unit = unit("clustermesh-server.service");
    for line in [
        "Type=notify",
        "User=clustermesh-server",
        "StateDirectory=clustermesh/server",
        "CapabilityBoundingSet=",
        "RestartPreventExitStatus=64",
        "StartLimitIntervalSec=0",
    ] {
        assert!(has(&unit, line), "{line}");
    }
    assert!(self::unit("clustermesh-server.sysusers").starts_with("u clustermesh-server "));
}

#[test]
fn the_proxys_unit_restarts_one_that_hangs() {
    let unit = unit("clustermesh-proxy.service");
    for line in ["WatchdogSec=60", "NotifyAccess=all", "Restart=always"] {
        assert!(has(&unit, line), "{line}");
    }
}

#[test]
fn the_other_helpers_units_restart_one_that_hangs() {
    for (name, seconds) in [("bgp", 30), ("resolver", 30), ("runtime", 120)] {
        let unit = unit(&format!("clustermesh-{name}.service"));
        assert!(
            has(&unit, &format!("WatchdogSec={seconds}")) && has(&unit, "Restart=always"),
            "{name}"
        );
    }
}

/// Otherwise their units would kill them again and again.
#[tokio::test]
async fn speaker_and_resolver_keep_notifying_the_watchdog_without_an_agent() -> anyhow::Result<()> {
    for (program, arguments) in [
        ("clustermesh-bgp", "--run-dir"),
        ("clustermesh-node", "resolver --state-dir"),
    ] {
        let folder = tempfile::tempdir()?;
        let manager = folder.path().join("notify");
        let watchdog = tokio::net::UnixDatagram::bind(&manager)?;
        let mut command = tokio::process::Command::new("unshare");
        command
            .arg("--net")
            .arg(binaries_folder()?.join(program))
            .args(arguments.split(' '))
            .arg(folder.path());
        let _process = command
            .env("NOTIFY_SOCKET", &manager)
            .kill_on_drop(true)
            .spawn()?;
        for _ in 0..2 {
            let mut message = Vec::new();
            tokio::time::timeout(WAIT, watchdog.recv_buf(&mut message)).await??;
            assert_eq!(message, b"WATCHDOG=1\n", "{program}");
        }
    }
    Ok(())
}

#[test]
fn systemd_understands_the_units() {
    let dir = tempfile::tempdir().unwrap();
    for name in [
        "clustermesh-bgp.service",
        "clustermesh-node.service",
        "clustermesh-node-guard.service",
        "clustermesh-proxy.service",
        "clustermesh-resolver.service",
        "clustermesh-runtime.service",
        "clustermesh-server.service",
        "clustermesh-vm.service",
    ] {
        // The programs are not installed here, so another one takes their place.
        let text = unit(name)
            .replace("=/usr/bin/clustermesh-", "=/bin/true clustermesh-")
            .replace("=/usr/local/bin/clustermesh-", "=/bin/true clustermesh-");
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        let output = Command::new("systemd-analyze")
            .arg("verify")
            .arg(&path)
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        let about_it: Vec<&str> = said.lines().filter(|line| line.contains(name)).collect();
        assert!(
            output.status.success() && about_it.is_empty(),
            "{name}: {said}"
        );
    }
}

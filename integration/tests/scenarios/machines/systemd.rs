//! A VM with systemd that joins by the pasted command, and later gets the package.

mod networkd;

use anyhow::{Context as _, Result};
use clustermesh_integration::lab::machine::Machine;
use clustermesh_integration::scenario::routers::unpacked;
use clustermesh_integration::scenario::{NAMESPACE, until};

use super::joining::{lab, line, package};

/// Installs and starts systemd-resolved.
pub(super) async fn install_resolved(machine: &Machine) -> Result<()> {
    let package = unpacked("systemd-resolved.deb").context("run make setup-machines")?;
    std::fs::copy(package, machine.root().join("tmp/resolved.deb"))?;
    // The patch level may differ from that of this machine's systemd. D-Bus must reload to know the new user.
    let install = "dpkg --force-depends -i /tmp/resolved.deb && systemctl reload dbus && \
                   systemctl restart systemd-resolved";
    machine.paste(install).await.map(drop)
}

/// Asks for a name while the old agent has ended and the new one waits. Prints the answer's code.
const ASK_IN_A_RESTART: &str = r#"set -e
mkdir -p /run/systemd/system/clustermesh-vm.service.d
printf '[Service]\nExecStartPre=/bin/sh -c "until [ -e /run/asked ]; do sleep 0.1; done"\n' \
    >/run/systemd/system/clustermesh-vm.service.d/wait.conf
systemctl daemon-reload
systemctl restart --no-block clustermesh-vm
until [ "$(systemctl show -P SubState clustermesh-vm)" = start-pre ]; do sleep 0.1; done
python3 -c '
import socket, sys
agent = socket.socket(type=socket.SOCK_DGRAM)
agent.connect((open("/etc/resolv.conf").read().split("nameserver")[1].split()[0], 53))
name = b"".join(bytes([len(label)]) + label.encode() for label in sys.argv[1].split("."))
agent.send(b"\0\7\1\0\0\1\0\0\0\0\0\0" + name + b"\0\0\1\0\1")
open("/run/asked", "w")
print(agent.recv(512)[3] & 15)'"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_package_replaces_a_downloaded_agent_whose_restarts_lose_no_query() {
    let mut lab = lab(1).await;
    // The first attempt needs a device that the machine lacks.
    let settings = "[encryption]\nmode = \"all\"\nclusters.a = \"off\"\nbackend = \"userspace\"\n";
    let set = lab.cluster_mut(0).set_agent_settings(settings);
    set.await.unwrap();
    let a = lab.cluster(0);
    let service = format!(
        "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata: {{namespace: {NAMESPACE}, name: web, annotations: \
         {{service.cilium.io/global: \"true\"}}}}\nspec: {{selector: {{app: web}}, ports: [{{port: 80}}]}}\n"
    );
    a.apply(&service).await.unwrap();
    let machine = Machine::boot_systemd(a.node(1), "db-1").await.unwrap();
    let join = line(a, &["--group", "db"]).await;
    machine.paste("mount -t tmpfs none /dev/net").await.unwrap();
    let said = machine.paste_in_vain(&join).await.unwrap();
    assert_eq!(said.matches("modprobe tun").count(), 1, "{said}");
    machine.paste("umount /dev/net").await.unwrap();
    // systemd restarts the agent. The second attempt must still set up names.
    until("the agent comes up by itself", || async {
        machine.paste("clustermesh-vm is-member").await.map(Some)
    })
    .await
    .unwrap();
    machine.paste(&join).await.unwrap();

    let folder = tempfile::tempdir().unwrap();
    let package = package(folder.path()).await;
    std::fs::copy(package, machine.root().join("tmp/agent.deb")).unwrap();
    machine.paste("dpkg -i /tmp/agent.deb").await.unwrap();
    let running = "readlink /proc/$(systemctl show -P MainPID clustermesh-vm)/exe; \
                   realpath $(command -v clustermesh-vm) /etc/systemd/system/multi-user.target.wants/clustermesh-vm.service";
    assert_eq!(
        Vec::from_iter(machine.paste(running).await.unwrap().lines()),
        [
            "/usr/bin/clustermesh-vm",
            "/usr/bin/clustermesh-vm",
            "/usr/lib/systemd/system/clustermesh-vm.service"
        ]
    );

    let name = format!("web.{NAMESPACE}.svc.clusterset.local");
    until("the service's name is known", || async {
        Ok(machine.paste(&format!("getent hosts {name}")).await.ok())
    })
    .await
    .unwrap();
    let ask = format!("{ASK_IN_A_RESTART} {name}");
    assert_eq!(machine.paste(&ask).await.unwrap().trim(), "0");
    // A stopped agent must refuse queries, so that programs ask their next server at once.
    let stop = "systemctl stop clustermesh-vm && ss -Hlun sport = :53";
    assert_eq!(machine.paste(stop).await.unwrap(), "");

    let remove = "dpkg -r clustermesh-vm >/dev/null && find /etc/systemd -name 'clustermesh*'";
    let left = machine.paste(remove).await.unwrap();
    assert!(!left.contains("/etc/systemd"), "{left}");
    assert_eq!(lab.remove().await, Vec::<String>::new());
}

//! A machine with systemd and dpkg, as most machines have them. Both write to layers in memory above this machine's
//! files, or above another root file system.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::unistd::Pid;

use super::Machine;
use crate::lab::host::{command_in, run_unchecked, sh};
use crate::lab::node::Node;
use crate::lab::process::Process;
use crate::wait::WAIT;

/// Longest time until systemd answers.
const BOOT_SECONDS_MAX: u64 = 60;

/// Makes the root directory at the first boot, and becomes its first process. Arguments: directory of the disk, host name, directory of
/// the lab's tools.
const SET_UP: &str = r#"
set -eu
disk=$1 name=$2 tools=$3
root=$disk/root system=$(readlink "$disk/system")
mkdir -p "$root" "$disk/local/bin"
mount --bind "$root" "$root"
cd "$root"
mkdir -p usr etc/systemd/system var/lib/dpkg var/log run tmp root proc sys dev lab layers
for folder in usr var/lib/dpkg; do
  mkdir -p "layers/$folder" "layers/work/$folder"
  mount -t overlay -o "lowerdir=$system/$folder,upperdir=$root/layers/$folder,workdir=$root/layers/work/$folder" layer "$folder"
done
# It forbids packages to start their services, where this machine is a container.
rm -f usr/sbin/policy-rc.d
mount --bind "$disk/local" usr/local
if [ ! -e etc/passwd ]; then
  for folder in bin sbin lib lib32 lib64; do
    if [ -L "$system/$folder" ]; then cp -P "$system/$folder" .; fi
  done
  if [ "$system" = / ]; then
    cp /etc/passwd /etc/group /etc/nsswitch.conf etc/
    mkdir etc/systemd/network
  else
    tar -C "$system" --exclude=var/lib/dpkg -c etc var | tar -x
  fi
  touch etc/machine-id var/log/dpkg.log
  ln -s /usr/lib/systemd/system/multi-user.target etc/systemd/system/default.target
  # The kernel is that of the lab.
  for unit in binfmt modules-load pstore sysctl; do ln -sf /dev/null "etc/systemd/system/systemd-$unit.service"; done
fi
mount --bind "$tools" lab
mount -t tmpfs machine run
mount -t tmpfs machine dev
mkdir dev/pts dev/shm dev/net
for device in null zero full random urandom tty net/tun; do touch "dev/$device"; mount --bind "/dev/$device" "dev/$device"; done
mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
mount -t proc proc proc
# Only the settings of its network are the machine's own.
mount --bind proc/sys proc/sys
mount --bind proc/sys/net proc/sys/net
mount -o remount,bind,ro proc/sys
cat proc/sys/kernel/random/uuid >run/boot_id
mount --bind run/boot_id proc/sys/kernel/random/boot_id
mount -t sysfs sys sys
# This also tells systemd-networkd not to wait for udev.
mount -o remount,bind,ro sys
mount -t bpf bpf sys/fs/bpf
mount -t cgroup2 none sys/fs/cgroup
hostname "$name"
mkdir old
pivot_root . old
umount -l old
rmdir old
exec env -i container=lab PATH=/usr/bin:/usr/sbin /usr/lib/systemd/systemd --show-status=no
"#;

/// Replaces the network namespace `$0` by an empty one that has its `eth0`.
const RESET_NETWORK: &str = r#"
set -eu
ip netns add "$0-off"
ip -n "$0" link set eth0 netns "$0-off"
ip netns delete "$0"
ip netns add "$0"
ip -n "$0-off" link set eth0 netns "$0"
ip netns delete "$0-off"
"#;

impl Machine {
    /// Makes a machine of a node that runs no agent.
    ///
    /// # Errors
    /// When systemd does not get ready; it is in the package `systemd`.
    pub async fn boot_systemd(node: &Node, name: &str) -> Result<Self> {
        Self::boot_system(node, name, Path::new("/")).await
    }

    /// Does the same with the root file system in `system`, which stays unchanged.
    ///
    /// # Errors
    /// When its systemd does not get ready.
    pub async fn boot_system(node: &Node, name: &str, system: &Path) -> Result<Self> {
        let disk = node.folder().join("machine");
        std::fs::create_dir_all(&disk)?;
        sh(
            "mount",
            &["-t", "tmpfs", "machine", &disk.display().to_string()],
        )
        .await?;
        std::os::unix::fs::symlink(system, disk.join("system"))?;
        Self::start_systemd(node, name).await
    }

    /// Lets systemd shut the machine down, and boots it from its files alone. The machine must configure its network itself.
    ///
    /// # Errors
    /// When it does not end, or as [`Self::boot_system`].
    pub async fn reboot(self, node: &Node) -> Result<Self> {
        // The shutdown may end the command before its answer.
        run_unchecked(self.command("systemctl").arg("reboot")).await?;
        let ended = tokio::time::timeout(WAIT, self.holder.wait()).await;
        ended.context("systemd does not shut down")??;
        sh("sh", &["-c", RESET_NETWORK, node.netns()]).await?;
        Self::start_systemd(node, &self.name).await
    }

    async fn start_systemd(node: &Node, name: &str) -> Result<Self> {
        let mut command = command_in(node.netns(), Some(node.cgroup()), Path::new("unshare"));
        command
            .args(["--mount", "--uts", "--ipc", "--pid", "--cgroup"])
            .args(["--fork", "--kill-child", "--propagation", "private"])
            .args(["sh", "-c", SET_UP, "machine"])
            .arg(node.folder().join("machine"))
            .arg(name)
            .arg(node.binaries());
        let log = node.folder().join("machine.log");
        let holder = Process::start(&format!("machine {name}"), &mut command, &log)?;
        let begun = Instant::now();
        loop {
            if let Some(first) = first_process(&holder) {
                let machine = Self {
                    name: name.to_owned(),
                    netns: node.netns().to_owned(),
                    cgroup: node.cgroup().to_owned(),
                    folder: node.folder().to_owned(),
                    holder,
                    first,
                    more_namespaces: &["--ipc", "--pid", "--cgroup"],
                };
                let started = "systemctl is-system-running --wait || true";
                machine.paste(started).await.context("systemd")?;
                return Ok(machine);
            }
            let tail = holder.log_tail();
            ensure!(
                begun.elapsed() < Duration::from_secs(BOOT_SECONDS_MAX),
                "systemd does not start: {tail}"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Process id of the machine's first process, once it is systemd and listens.
fn first_process(holder: &Process) -> Option<Pid> {
    let holder = holder.pid();
    let children = std::fs::read_to_string(format!("/proc/{holder}/task/{holder}/children"));
    let first = children.ok()?.split_whitespace().next()?.parse().ok()?;
    let socket = format!("/proc/{first}/root/run/systemd/private");
    Path::new(&socket).exists().then_some(Pid::from_raw(first))
}

//! A machine outside Kubernetes: a bare node of the lab with its own root folder, which contains no file of ours.

mod systemd;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tokio::process::Command;

use super::cluster::Cluster;
use super::host::{command_in, ip_batch, netns_path, run, run_unchecked, sh};
use super::node::Node;
use super::process::Process;

/// Port of the servers' `listen_enrolment`.
const ENROLMENT_PORT: u16 = 2381;
/// Last part of a second address of a server, which nobody else in the lab has.
const SECOND_HOST: u8 = 98;
/// Folder of the lab's own tools on the machine.
pub const TOOLS: &str = "/lab";

/// Makes the root folder and stays in it. The system's programs are mounted there, read-only. Everything else is empty.
/// Arguments: root folder, cgroup, host name, folder of the lab's tools.
const SET_UP: &str = r#"
set -eu
root=$1 cgroup=$2 name=$3 tools=$4
mount -t tmpfs machine "$root"
cd "$root"
mkdir -p usr etc var/lib var/log run tmp root proc sys dev lab
mount --bind /usr usr
mount -o remount,bind,ro usr
mount -t tmpfs machine usr/local
mkdir usr/local/bin
for folder in bin sbin lib lib32 lib64; do
  if [ -L "/$folder" ]; then cp -P "/$folder" .
  elif [ -d "/$folder" ]; then mkdir "$folder"; mount --bind "/$folder" "$folder"; fi
done
mount --bind "$tools" lab
mount --rbind /dev dev
mount -t proc proc proc
mount -t sysfs sys sys
mount -t bpf bpf sys/fs/bpf
mount --bind "$cgroup" sys/fs/cgroup
hostname "$name"
touch run/machine-is-up
exec chroot . sleep infinity
"#;

/// Settings for [`Cluster::set_agent_settings`]: machines encrypt everything, and accept nothing in clear.
pub const ENCRYPTED: &str = "[encryption]\nmode = \"all\"\nstrict = true\n";

/// An operator whose nodes do not encrypt tells the VMs so. They would otherwise warn of each node.
const UNENCRYPTED: &str = "encryption.mode = \"off\"\n";
const AGENT_SETTINGS: &str = "agent_settings = ";

/// Starts the agent as at boot, on a machine without systemd.
pub const START: &str = "setsid sh -c 'echo $$ > /run/clustermesh-vm.pid; exec clustermesh-vm run' \
                     < /dev/null > /var/log/clustermesh-vm.log 2>&1 &";
/// A container on a bridge, as Docker makes it. It shares the machine's `resolv.conf`.
pub const CONTAINER: &str = "set -e; touch /run/container; unshare --net=/run/container true
    ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0
    ip link add veth0 up master docker0 type veth peer name eth0 netns /run/container
    nsenter --net=/run/container sh -ec 'ip address add 172.17.0.2/16 dev eth0; ip link set eth0 up
        ip route add default via 172.17.0.1'";

/// Prints everything that an agent could leave behind: files, devices, addresses, routes, rules, settings, programs,
/// processes.
const STATE: &str = r#"
find / /usr/local /sys/fs/bpf -xdev -path /tmp -prune -o -print | sort
cat /etc/resolv.conf
ip -o link | cut -d' ' -f2-
ip -o addr | cut -d' ' -f2-
for family in -4 -6; do ip $family route show table all; ip $family rule; done
nft list ruleset
tc qdisc show
for device in $(ls /sys/class/net); do tc filter show dev $device ingress; tc filter show dev $device egress; done
cat /proc/sys/net/ipv4/ip_forward
grep -r . /proc/sys/net/ipv4/conf /proc/sys/net/ipv6/conf 2>/dev/null | grep -v stable_secret | sort
for process in $(cat /sys/fs/cgroup/cgroup.procs); do cat /proc/$process/comm; done 2>/dev/null | grep clustermesh
true
"#;

/// A machine; its processes end with the lab.
#[derive(Debug)]
pub struct Machine {
    name: String,
    netns: String,
    cgroup: PathBuf,
    folder: PathBuf,
    /// Keeps the machine's mounts.
    holder: Process,
    /// The process whose namespaces are the machine's.
    first: Pid,
    /// Its own namespaces besides those for mounts and host name.
    more_namespaces: &'static [&'static str],
}

impl Cluster {
    /// Lets every replica enrol machines, and restarts it. They encrypt only if a node does.
    ///
    /// # Errors
    /// When a replica does not end or get ready.
    pub async fn open_enrolment(&mut self) -> Result<()> {
        let pki = self.authority()?;
        // Machines download the program as a release has it, without debug information.
        let program = pki.join(format!("clustermesh-vm-{}", self.name()));
        let program = program.display().to_string();
        let built = self.binaries().join("clustermesh-vm").display().to_string();
        sh("strip", &["-o", &program, &built]).await?;
        let mut shared = String::new();
        if !self.encrypts() {
            let file = pki.join("unencrypted.toml");
            std::fs::write(&file, UNENCRYPTED)?;
            shared = format!("{AGENT_SETTINGS}\"{}\"\n", file.display());
        }
        let pki = pki.display();
        for replica in self.replicas() {
            let url = format!("https://{}:{ENROLMENT_PORT}", replica.address());
            replica.edit_config(|config| {
                format!(
                    "listen_enrolment = \"0.0.0.0:{ENROLMENT_PORT}\"\n{config}\n[enrolment]\nca_cert = \"{pki}/ca.crt\"\n\
                     ca_key = \"{pki}/ca.key\"\nurl = \"{url}\"\nprogram = \"{program}\"\n{shared}"
                )
            })?;
        }
        self.stop_server(Signal::SIGTERM).await?;
        self.restart_server().await
    }

    /// Lets machines that join from now on use TCP 443 alone: for enrolment at a second address of the first replica, and for the
    /// store at its first one. The nodes keep their port, so the replica's firewall leads 443 to it. Restarts the server.
    ///
    /// # Errors
    /// When a command fails, or the replica does not end or get ready.
    pub async fn serve_machines_on_443(&mut self) -> Result<()> {
        let replica = self.replica(0);
        let first = replica.address();
        let (network, _) = first.rsplit_once('.').context("address of the server")?;
        let second = format!("{network}.{SECOND_HOST}");
        let add = format!("address add {second}/24 dev eth0\n");
        ip_batch(Some(replica.netns()), &add).await?;
        let rules = format!(
            "table ip ports {{ chain in {{ type nat hook prerouting priority dstnat; \
             ip daddr {first} tcp dport 443 redirect to :2379; }}; }}"
        );
        run(command_in(replica.netns(), None, Path::new("nft")).arg(rules)).await?;
        let authority = self.authority()?.display().to_string();
        let names = [
            "--force",
            "--san",
            first,
            "--san",
            "127.0.0.1",
            "--san",
            &second,
        ];
        self.issue(&authority, "server", replica.certificate(), &names)
            .await?;
        replica.edit_config(|config| {
            let enrolment = format!("{second}:443");
            let config = config
                .replace(&format!("0.0.0.0:{ENROLMENT_PORT}"), &enrolment)
                .replace(&format!("{first}:{ENROLMENT_PORT}"), &enrolment);
            format!("client_urls = [\"https://{first}:443\"]\n{config}")
        })?;
        self.stop_server(Signal::SIGTERM).await?;
        self.restart_server().await
    }

    /// Gives machines these shared settings, as TOML. Restarts the server.
    ///
    /// # Errors
    /// When a replica does not end or get ready.
    pub async fn set_agent_settings(&mut self, settings: &str) -> Result<()> {
        let file = self.authority()?.join("machines.toml");
        let is_mode = |line: &str| line.trim_start_matches("encryption.").starts_with("mode");
        let settings = if self.encrypts() || settings.lines().any(is_mode) {
            settings.to_owned()
        } else if settings.contains("[encryption]\n") {
            settings.replace("[encryption]\n", "[encryption]\nmode = \"off\"\n")
        } else {
            format!("{UNENCRYPTED}{settings}")
        };
        std::fs::write(&file, settings)?;
        let setting = format!("{AGENT_SETTINGS}\"{}\"\n", file.display());
        self.edit_server_config(|config| {
            let lines = config.split_inclusive('\n');
            String::from_iter(lines.filter(|line| !line.starts_with(AGENT_SETTINGS))) + &setting
        })?;
        self.stop_server(Signal::SIGTERM).await?;
        self.restart_server().await
    }

    fn encrypts(&self) -> bool {
        let mut nodes = self.nodes().iter();
        nodes.any(|node| node.config_text().contains("[encryption]"))
    }

    /// The machines that have joined, as the operator's command lists them.
    ///
    /// # Errors
    /// When it fails.
    pub async fn machines(&self) -> Result<Vec<Value>> {
        let text = self.run_cli(&["vm", "list", "-o", "json"]).await?;
        Ok(serde_json::from_str(&text)?)
    }
}

impl Machine {
    /// Makes a machine of a node that runs no agent.
    ///
    /// # Errors
    /// When its mounts cannot be made.
    pub async fn boot(node: &Node, name: &str) -> Result<Self> {
        let folder = node.folder().join("machine");
        std::fs::create_dir_all(&folder)?;
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net={}", netns_path(node.netns()).display()))
            .args(["unshare", "--mount", "--uts", "--propagation", "private"])
            .args(["sh", "-c", SET_UP, "machine"])
            .arg(&folder)
            .arg(node.cgroup())
            .arg(name)
            .arg(node.binaries());
        let log = node.folder().join("machine.log");
        let holder = Process::start(&format!("machine {name}"), &mut command, &log)?;
        let machine = Self {
            name: name.to_owned(),
            netns: node.netns().to_owned(),
            cgroup: node.cgroup().to_owned(),
            folder: node.folder().to_owned(),
            first: holder.pid(),
            more_namespaces: &[],
            holder,
        };
        let begun = Instant::now();
        while !machine.is_up() {
            let tail = machine.holder.log_tail();
            ensure!(begun.elapsed() < crate::wait::WAIT, "machine: {tail}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(machine)
    }

    fn is_up(&self) -> bool {
        // Before it has changed its root folder, it still has that of the lab.
        self.root().join("run/machine-is-up").exists()
    }

    /// A command on the machine, in its own root folder.
    #[must_use]
    pub fn command(&self, program: &str) -> Command {
        let mut command = command_in(&self.netns, Some(&self.cgroup), Path::new("nsenter"));
        command
            .args(["--target", &self.first.to_string()])
            // nsenter would open a named directory before it enters. Without a name it takes the first process's, the root.
            .args(["--mount", "--uts", "--root", "--wd"])
            .args(self.more_namespaces)
            .args(["--", program])
            .env_clear()
            .env("PATH", "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin");
        command
    }

    /// Runs a line as if a person pasted it into a shell of the machine. Returns its output.
    ///
    /// # Errors
    /// When it fails; the message has its output.
    pub async fn paste(&self, line: &str) -> Result<String> {
        let output = run(self.command("sh").args(["-c", line])).await?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Runs a line that is expected to fail. Returns its error output.
    ///
    /// # Errors
    /// When it succeeds.
    pub async fn paste_in_vain(&self, line: &str) -> Result<String> {
        let output = run_unchecked(self.command("sh").args(["-c", line])).await?;
        ensure!(!output.status.success(), "{line} succeeded");
        Ok(String::from_utf8_lossy(&output.stderr).into_owned())
    }

    /// Everything that an agent could leave behind, as text to compare.
    ///
    /// # Errors
    /// When the machine cannot tell.
    pub async fn state(&self) -> Result<String> {
        self.paste(STATE).await
    }

    /// Lines that were added since `before`, an earlier [`Machine::state`], and lines that are gone.
    ///
    /// # Errors
    /// When the machine cannot tell.
    pub async fn changes_since(&self, before: &str) -> Result<Vec<String>> {
        let after = self.state().await?;
        let lines = |text: &str| text.lines().map(str::to_owned).collect::<BTreeSet<_>>();
        let (old, new) = (lines(before), lines(&after));
        let come = new.difference(&old).map(|line| format!("+ {line}"));
        let gone = old.difference(&new).map(|line| format!("- {line}"));
        Ok(come.chain(gone).collect())
    }

    /// The machine's root folder, as the lab sees it.
    #[must_use]
    pub fn root(&self) -> PathBuf {
        format!("/proc/{}/root", self.first).into()
    }

    /// The lab's traffic tool on the machine, without arguments.
    #[must_use]
    pub fn traffic_command(&self) -> Command {
        self.command(&format!("{TOOLS}/clustermesh-lab-traffic"))
    }

    /// Runs a traffic tool of the lab to its end and returns its JSON report.
    ///
    /// # Errors
    /// When it fails or prints no JSON.
    pub async fn traffic(&self, arguments: &[&str]) -> Result<Value> {
        let output = run(self.traffic_command().args(arguments)).await?;
        let text = String::from_utf8_lossy(&output.stdout);
        let last = text.lines().last().context("no report")?;
        serde_json::from_str(last).with_context(|| format!("report: {text}"))
    }

    /// Starts a server that answers with the machine's name.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn serve(&self, port: u16) -> Result<Process> {
        let mut command = self.traffic_command();
        command.args(["serve", "--name", &self.name, "--tcp", &port.to_string()]);
        let log = self.folder.join("serve.log");
        Process::start(&format!("server on {}", self.name), &mut command, &log)
    }

    /// Ends every process of the machine at once and takes its network away, as a power cut does.
    ///
    /// # Errors
    /// When its network cannot be taken away.
    pub async fn kill(&self) -> Result<()> {
        let processes = std::fs::read_to_string(self.cgroup.join("cgroup.procs"))?;
        let mut command = command_in(&self.netns, None, Path::new("ip"));
        run(command.args(["link", "set", "eth0", "down"])).await?;
        if !self.more_namespaces.is_empty() {
            // All others end with the first process.
            return Ok(kill(self.first, Signal::SIGKILL)?);
        }
        for pid in processes.lines().filter_map(|line| line.parse().ok()) {
            // Some have already ended because others did.
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        Ok(())
    }

    /// Process id of the agent, on a machine without systemd.
    ///
    /// # Errors
    /// When it does not run.
    pub fn agent_pid(&self) -> Result<Pid> {
        let file = self.root().join("run/clustermesh-vm.pid");
        let text = std::fs::read_to_string(&file).with_context(|| file.display().to_string())?;
        Ok(Pid::from_raw(text.trim().parse()?))
    }

    /// The agent's log.
    #[must_use]
    pub fn agent_log(&self) -> String {
        let log = self.root().join("var/log/clustermesh-vm.log");
        std::fs::read_to_string(log).unwrap_or_default()
    }
}

//! A node of a Kubernetes cluster: a lab machine with containerd, kube-proxy and kubelet, and paths of its own.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::images::PAUSE;
use super::{Tools, family};
use crate::lab::host::command_in;
use crate::lab::node::Node;
use crate::lab::process::Process;

/// A running machine.
#[derive(Debug)]
pub struct Machine {
    name: String,
    process: Process,
}

impl Machine {
    /// Starts the machine of a lab's node. Its pods use `dns` as their DNS server, if there is one.
    ///
    /// # Errors
    /// When its files cannot be written or the script is not there.
    pub fn start(
        tools: &Tools,
        node: &Node,
        cgroup: &str,
        kubeconfig: &Path,
        images: &[PathBuf],
        dns: Option<&str>,
    ) -> Result<Self> {
        let folder = node.folder().join("kube");
        std::fs::create_dir_all(&folder)?;
        std::fs::copy(kubeconfig, folder.join("kubeconfig"))?;
        std::fs::write(folder.join("containerd.toml"), containerd_config())?;
        std::fs::write(folder.join("kubelet.yaml"), kubelet_config(dns))?;
        let mut command = command_in(node.netns(), None, &tools.scripts.join("node.sh"));
        command
            .args(["begin", cgroup, node.name(), &family::node(node)])
            .arg(&folder)
            .arg(&tools.programs)
            .args(images);
        let process = Process::start(node.name(), &mut command, &folder.join("machine.log"))?;
        Ok(Self {
            name: node.name().to_owned(),
            process,
        })
    }

    /// Process id of its first process, as the lab sees it.
    ///
    /// # Errors
    /// When it has ended; the message ends with its log.
    pub fn first_process(&self) -> Result<u32> {
        let pid = self.process.pid();
        let children = read_to_string(format!("/proc/{pid}/task/{pid}/children"));
        let children = children.unwrap_or_default();
        let first = children.split_whitespace().next();
        first
            .and_then(|pid| pid.parse().ok())
            .with_context(|| format!("{} has ended:\n{}", self.name, self.process.log_tail()))
    }

    /// Gives a kubelet without `clusterDNS` that setting, and kills it. `node.sh` starts it again.
    pub(super) fn use_dns(&self, address: &str) -> Result<()> {
        let path = self.process.log().with_file_name("kubelet.yaml");
        std::fs::write(&path, read_to_string(&path)? + &dns_config(address))?;
        let of = |pid: &str, file: &str| {
            read_to_string(format!("/proc/{pid}/task/{pid}/{file}")).unwrap_or_default()
        };
        // Each program of the node is the child of a shell that keeps it running.
        let shells = of(&self.first_process()?.to_string(), "children");
        let shells = shells.split_whitespace();
        let programs: String = shells.map(|shell| of(shell, "children")).collect();
        let mut programs = programs.split_whitespace();
        let kubelet = programs.find(|pid| of(pid, "comm") == "kubelet\n");
        let kubelet = kubelet.with_context(|| format!("{} runs no kubelet", self.name))?;
        Ok(kill(Pid::from_raw(kubelet.parse()?), Signal::SIGKILL)?)
    }

    /// Its name in the cluster.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Cuts its power.
    ///
    /// # Errors
    /// When it is off already.
    pub fn cut_power(&self) -> Result<()> {
        self.process.signal(Signal::SIGKILL)
    }

    /// Switches it off.
    pub async fn stop(self) {
        // Its first process shuts nothing down. The lab removes what is left.
        let _ = self.process.stop(Signal::SIGKILL).await;
    }
}

fn containerd_config() -> String {
    format!(
        r#"version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{PAUSE}"
  # Without CAP_SYS_RESOURCE runc may not lower the score that a pod asks for.
  restrict_oom_score_adj = true
"#
    )
}

fn dns_config(address: &str) -> String {
    format!("clusterDNS: [\"{address}\"]\nclusterDomain: cluster.local\n")
}

fn kubelet_config(dns: Option<&str>) -> String {
    format!("{KUBELET}{}", dns.map(dns_config).unwrap_or_default())
}

const KUBELET: &str = r#"apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: cgroupfs
failCgroupV1: false
failSwapOn: false
enforceNodeAllocatable: []
makeIPTablesUtilChains: false
evictionHard: {memory.available: 50Mi}
# No registry has what the lab has packed.
imageGCHighThresholdPercent: 100
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
nodeStatusUpdateFrequency: 2s
"#;

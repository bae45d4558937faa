//! One pod of the lab: a namespace attached to its node by the CNI plugin.

pub mod conflist;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use clustermesh_cni_core::cni::code;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::host::{command_beside, command_in, netns_path, run};
use super::process::Process;

/// CNI specification version that the lab speaks.
const CNI_VERSION: &str = "1.1.0";
/// How long ADD is repeated while the plugin asks for another attempt.
const ADD_REPEATED_MAX: Duration = Duration::from_secs(60);
/// Pause between two attempts.
const ADD_PAUSE: Duration = Duration::from_millis(100);

/// Namespaces, cgroups and folders for the pods of a node.
#[derive(Debug)]
pub(super) struct Place {
    /// Namespace of the node.
    pub(super) netns: String,
    /// Parent of the pods' cgroups.
    pub(super) cgroup: PathBuf,
    /// Folder of the node.
    pub(super) folder: PathBuf,
    /// The agent's socket.
    pub(super) socket: PathBuf,
    pub(super) binaries: PathBuf,
}

/// An attached pod.
#[derive(Debug)]
pub struct Pod {
    namespace: String,
    name: String,
    netns: String,
    container_id: String,
    cgroup: PathBuf,
    node: Place,
    addresses: Vec<String>,
    /// The file that ADD's result asks for; `None` if the result names no resolver.
    resolv_conf: Option<PathBuf>,
}

/// The text of a `resolv.conf`, as container runtimes write it from a CNI result.
fn resolv_conf(dns: &Value) -> String {
    let words = |key: &str| -> Vec<&str> {
        let values = dns[key].as_array().into_iter().flatten();
        values.filter_map(Value::as_str).collect()
    };
    let mut text: String = words("nameservers")
        .iter()
        .map(|address| format!("nameserver {address}\n"))
        .collect();
    for key in ["search", "options"] {
        text.push_str(&format!("{key} {}\n", words(key).join(" ")));
    }
    text
}

/// The UID of the pod with this network namespace.
fn uid_of(netns: &str) -> String {
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(netns);
    format!("{hash:032x}")
}

impl Pod {
    pub(super) async fn add(node: Place, namespace: &str, name: &str) -> Result<Self> {
        let mut pod = Self::prepare(node, namespace, name).await?;
        pod.attach().await?;
        Ok(pod)
    }

    pub(super) async fn prepare(node: Place, namespace: &str, name: &str) -> Result<Self> {
        let netns = format!("{}-{namespace}-{name}", node.netns);
        run(command_beside(&netns, "ip").args(["netns", "add", &netns])).await?;
        run(command_beside(&netns, "ip").args(["-n", &netns, "link", "set", "lo", "up"])).await?;
        // Named as kubelet does, so that runtime security finds it.
        let cgroup = node.cgroup.join(format!("pod{}", uid_of(&netns)));
        run(command_beside(&netns, "mkdir").arg("-p").arg(&cgroup)).await?;
        Ok(Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            container_id: netns.clone(),
            netns,
            cgroup,
            node,
            addresses: Vec::new(),
            resolv_conf: None,
        })
    }

    /// Attaches the pod by CNI ADD and returns the result. Like a container runtime, it tries again when the plugin
    /// asks for it: an agent without a session has no addresses yet.
    ///
    /// # Errors
    /// When the plugin refuses; its JSON error is in the message.
    pub async fn attach(&mut self) -> Result<Value> {
        self.attach_with(json!({})).await
    }

    /// As [`Self::attach`], with `more` in the plugin's configuration.
    ///
    /// # Errors
    /// As [`Self::attach`].
    pub async fn attach_with(&mut self, more: Value) -> Result<Value> {
        let begun = Instant::now();
        let result = loop {
            let answer = self.call_cni("ADD", more.clone()).await?;
            let is_told_to = |error: &Value| error["code"] == code::TRY_AGAIN_LATER;
            if !answer.as_ref().is_err_and(is_told_to) || begun.elapsed() > ADD_REPEATED_MAX {
                break self.result_of("ADD", answer)?;
            }
            tokio::time::sleep(ADD_PAUSE).await;
        };
        self.take_addresses(&result)?;
        if result["dns"]["nameservers"].is_array() {
            let name = format!("{}-{}.resolv.conf", self.namespace, self.name);
            let path = self.node.folder.join(name);
            std::fs::write(&path, resolv_conf(&result["dns"]))?;
            self.resolv_conf = Some(path);
        }
        Ok(result)
    }

    fn take_addresses(&mut self, result: &Value) -> Result<()> {
        self.addresses = result["ips"]
            .as_array()
            .context("the plugin's result has no ips")?
            .iter()
            .filter_map(|ip| ip["address"].as_str())
            .filter_map(|cidr| cidr.split('/').next())
            .map(str::to_owned)
            .collect();
        Ok(())
    }

    /// Calls the CNI plugin for this pod and returns its JSON result (null when it prints none).
    ///
    /// # Errors
    /// When the plugin fails; the message is its JSON error.
    pub async fn cni(&self, verb: &str) -> Result<Value> {
        let answer = self.call_cni(verb, json!({})).await?;
        self.result_of(verb, answer)
    }

    /// As [`Self::cni`], for another interface than `eth0`.
    ///
    /// # Errors
    /// As [`Self::cni`].
    pub async fn cni_of(&self, interface: &str, verb: &str) -> Result<Value> {
        let answer = self.call_cni_of(interface, verb, json!({})).await?;
        self.result_of(verb, answer)
    }

    fn result_of(&self, verb: &str, answer: std::result::Result<Value, Value>) -> Result<Value> {
        let (namespace, name) = (&self.namespace, &self.name);
        answer.map_err(|error| anyhow!("CNI {verb} of {namespace}/{name} failed: {error}"))
    }

    /// Calls the CNI plugin with `more` in its configuration. Returns its result or its error, both as JSON.
    ///
    /// # Errors
    /// When it cannot be started, or prints no JSON.
    pub async fn call_cni(
        &self,
        verb: &str,
        more: Value,
    ) -> Result<std::result::Result<Value, Value>> {
        self.call_cni_of("eth0", verb, more).await
    }

    async fn call_cni_of(
        &self,
        interface: &str,
        verb: &str,
        more: Value,
    ) -> Result<std::result::Result<Value, Value>> {
        let mut config = json!({
            "cniVersion": CNI_VERSION,
            "name": "clustermesh",
            "type": "clustermesh-cni",
            "socket": self.node.socket,
            "queueDir": self.queue_dir(),
        });
        if let (Some(config), Value::Object(more)) = (config.as_object_mut(), more) {
            config.extend(more);
        }
        let program = self.node.binaries.join("clustermesh-cni");
        self.call_plugin(&program, interface, verb, &config).await
    }

    async fn call_plugin(
        &self,
        program: &Path,
        interface: &str,
        verb: &str,
        config: &Value,
    ) -> Result<std::result::Result<Value, Value>> {
        let mut command = command_in(&self.node.netns, None, program);
        let mut child = command
            .env("CNI_COMMAND", verb)
            .env("CNI_CONTAINERID", &self.container_id)
            .env("CNI_NETNS", netns_path(&self.netns))
            .env("CNI_IFNAME", interface)
            .env("CNI_PATH", program.parent().unwrap_or(program))
            .env(
                "CNI_ARGS",
                format!(
                    "IgnoreUnknown=1;K8S_POD_NAMESPACE={};K8S_POD_NAME={};K8S_POD_UID={}",
                    self.namespace,
                    self.name,
                    uid_of(&self.netns)
                ),
            )
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("cannot start the CNI plugin")?;
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(config.to_string().as_bytes()).await?;
        }
        let output = child.wait_with_output().await?;
        let printed = String::from_utf8_lossy(&output.stdout);
        let value = if printed.trim().is_empty() {
            Value::Null
        } else {
            serde_json::from_str(&printed).with_context(|| printed.clone().into_owned())?
        };
        if output.status.success() {
            return Ok(Ok(value));
        }
        if value.is_null() {
            bail!(
                "CNI {verb} failed without an error in JSON ({}): {}",
                output.status,
                String::from_utf8_lossy(&output.stderr)
            );
        }
        Ok(Err(value))
    }

    /// Folder in which DELs wait while the agent does not run.
    #[must_use]
    pub fn queue_dir(&self) -> PathBuf {
        self.node.folder.join("state/cni-queue")
    }

    /// The container's id.
    #[must_use]
    pub fn container_id(&self) -> &str {
        &self.container_id
    }

    /// Uses the programs of another build, including the CNI plugin.
    pub fn set_programs(&mut self, folder: &Path) {
        folder.clone_into(&mut self.node.binaries);
    }

    /// Detaches the pod and removes its namespace.
    ///
    /// # Errors
    /// When the plugin or `ip` fails.
    pub async fn delete(self) -> Result<()> {
        self.cni("DEL").await?;
        run(command_beside(&self.netns, "ip").args(["netns", "del", &self.netns])).await?;
        Ok(())
    }

    /// Its cgroup.
    #[must_use]
    pub fn cgroup(&self) -> &Path {
        &self.cgroup
    }

    /// A command inside the pod, with the pod's own `resolv.conf`.
    #[must_use]
    pub fn command(&self, program: &Path) -> Command {
        let Some(resolv_conf) = &self.resolv_conf else {
            return command_in(&self.netns, Some(&self.cgroup), program);
        };
        let mut command = command_in(&self.netns, Some(&self.cgroup), Path::new("unshare"));
        let script = "mount --bind \"$0\" /etc/resolv.conf && exec \"$@\"";
        command.args(["--mount", "sh", "-c", script]);
        command.arg(resolv_conf).arg(program);
        command
    }

    /// `ping` inside the pod, without arguments. Scenarios start hundreds, so it does without the five processes that set
    /// up cgroup and resolver.
    #[must_use]
    pub fn ping_command(&self) -> Command {
        command_in(&self.netns, None, Path::new("ping"))
    }

    /// The lab's traffic tool inside the pod, without arguments.
    #[must_use]
    pub fn traffic_command(&self) -> Command {
        self.command(&self.node.binaries.join("clustermesh-lab-traffic"))
    }

    /// Starts a long-running program of the lab inside the pod, ready when it says so.
    ///
    /// # Errors
    /// When it does not get ready.
    pub async fn start(&self, label: &str, arguments: &[&str]) -> Result<Process> {
        let mut command = self.traffic_command();
        command.args(arguments);
        let log = self
            .node
            .folder
            .join(format!("{}-{}-{label}.log", self.namespace, self.name));
        Process::start_ready(&format!("{label} in {}", self.name), &mut command, &log).await
    }

    /// Runs a traffic tool to its end and returns its JSON report.
    ///
    /// # Errors
    /// When it fails or prints no JSON.
    pub async fn traffic(&self, arguments: &[&str]) -> Result<Value> {
        let mut command = self.traffic_command();
        let output = run(command.args(arguments)).await?;
        let text = String::from_utf8_lossy(&output.stdout);
        let last = text.lines().last().context("no report")?;
        serde_json::from_str(last).with_context(|| format!("report: {text}"))
    }

    /// Pings an address three times, fast. Returns the average round trip in microseconds.
    ///
    /// # Errors
    /// When no answer comes within two seconds.
    pub async fn ping(&self, address: &str) -> Result<f64> {
        self.ping_within(address, 2).await
    }

    /// As [`Self::ping`]. Outside a loop, a path through a process needs a limit that only ends a hang.
    ///
    /// # Errors
    /// When no answer comes within `seconds`.
    pub async fn ping_within(&self, address: &str, seconds: u64) -> Result<f64> {
        let seconds = seconds.to_string();
        let mut command = self.ping_command();
        let output =
            run(command.args(["-n", "-c", "3", "-i", "0.01", "-W", &seconds, address])).await?;
        parse_ping_micros(&String::from_utf8_lossy(&output.stdout))
    }

    /// The pod's address of that family.
    ///
    /// # Errors
    /// When it has none.
    pub fn address(&self, v6: bool) -> Result<&str> {
        self.addresses
            .iter()
            .find(|address| address.contains(':') == v6)
            .map(String::as_str)
            .with_context(|| {
                format!(
                    "pod {} has no IPv{} address",
                    self.name,
                    if v6 { 6 } else { 4 }
                )
            })
    }

    /// Name of the pod.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its network namespace.
    #[must_use]
    pub fn netns(&self) -> &str {
        &self.netns
    }
}

/// The average of `ping`'s summary, in microseconds.
///
/// # Errors
/// When the text is not `ping`'s.
pub fn parse_ping_micros(text: &str) -> Result<f64> {
    let summary = text
        .lines()
        .find(|line| line.starts_with("rtt "))
        .context("no summary line from ping")?;
    let average = summary
        .split(" = ")
        .nth(1)
        .and_then(|numbers| numbers.split('/').nth(1))
        .context("no average in ping's summary")?;
    Ok(average.parse::<f64>()? * 1_000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_average_of_a_ping_summary_is_read_in_microseconds() {
        let text = "3 packets transmitted, 3 received\nrtt min/avg/max/mdev = 0.043/0.050/0.061/0.007 ms\n";
        assert!((parse_ping_micros(text).unwrap() - 50.0).abs() < 1e-9);
        assert!(parse_ping_micros("nothing").is_err());
    }
}

//! Follows the first CNI plugin: keeps our copy of its configuration, and adopts the pods that started without ours.

mod wiring;

use std::collections::HashSet;
use std::io::{ErrorKind, Read as _};
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::agent::{CHAINING_INCOMPLETE, CHAINING_UNPROVEN};
use clustermesh_node_core::endpoints::chain::{
    CALICO_EBPF, CALICO_EBPF_DEVICE, CONFLIST, Running, WIRING, appended, first_file,
    keep_followers, known_addresses,
};
use clustermesh_node_core::endpoints::cni::CONFIG_BYTES_MAX;
use clustermesh_node_core::endpoints::ipam::Attachment;
use clustermesh_node_core::records::WorkloadName;
use clustermesh_process::Drain;
use clustermesh_process::files::install;
use clustermesh_rpc::v1::CniRequest;
use ipnetwork::IpNetwork;
use rtnetlink::Handle;
use tokio::task::block_in_place;
use tracing::info;

use super::cni::CniService;
use crate::base::config::Config;
use crate::base::ticks;
use crate::kernel::open_connections;
use crate::netlink;

/// Interval at which both directories are read.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// State of the task.
struct Follower {
    cni: CniService,
    handle: Handle,
    /// Name of the first plugin's network. Pods of other networks are left alone, unless they have the node's addresses.
    network: Option<String>,
    /// The first plugin is known to fit, so its pods need no check of their routes.
    is_known: bool,
    /// Files of results that need no further look. Each is written once.
    settled: HashSet<String>,
}

/// Runs until the drain.
pub async fn run(cni: CniService, drain: Drain) -> anyhow::Result<()> {
    let node = cni.node.clone();
    let mut synced = node.reconciler.synced.subscribe();
    // Before that, policies would take all other pods for strangers, and new pods would wait for the server.
    tokio::select! {
        _ = synced.wait_for(|synced| *synced) => {}
        () = drain.draining() => return Ok(()),
    }
    let mut follower = Follower {
        cni,
        handle: netlink::connect()?,
        network: None,
        is_known: true,
        settled: HashSet::new(),
    };
    let mut looks = ticks::every(LOOK_EVERY);
    let mut before = Vec::new();
    loop {
        tokio::select! {
            () = looks.tick() => {}
            () = drain.draining() => return Ok(()),
        }
        let faults = follower.look().await;
        // A pod that is starting or ending is between two states for a moment.
        let lasts = |fault: &&Condition| before.contains(*fault);
        node.findings
            .replace("chaining", faults.iter().filter(lasts).cloned());
        before = faults;
    }
}

impl Follower {
    /// Returns the faults.
    async fn look(&mut self) -> Vec<Condition> {
        let (mut found, mut faults) = (Vec::new(), Vec::new());
        let config = &self.cni.node.config;
        let pods = self.cni.node.pods.borrow().clone();
        let has_pod = |network: &str| pods.iter().any(|pod| pod.network == network);
        match block_in_place(|| keep_conflist(config, has_pod)) {
            Ok(first) => {
                if !first.is_copied {
                    found.push(CHAINING_UNPROVEN.raise("", format!("new pods start without network policies until a pod of the CNI network {} has been adopted. {WIRING}",
                        first.network)));
                }
                (self.network, self.is_known) = (Some(first.network), first.is_known);
            }
            // Without our copy, new pods would start without their policies.
            Err(error) => faults.push(format!(
                "cannot watch the first CNI plugin's configuration in {}; {CONFLIST} stays as it is: {error:#}",
                config.chaining.conf_dir.display()
            )),
        }
        if config.chaining.calico
            && let Ok(Some(_)) = netlink::link_by_name(&self.handle, CALICO_EBPF_DEVICE).await
        {
            faults.push(CALICO_EBPF.to_owned());
        }
        if let Err(error) = self.drop_ended().await {
            faults.push(format!("cannot remove pods that have ended: {error:#}"));
        }
        if let Err(error) = self.adopt_all(&mut faults).await {
            faults.push(format!(
                "cannot find running pods, so they may lack their policies: {error:#}"
            ));
        }
        found.extend(
            faults
                .into_iter()
                .map(|cause| CHAINING_INCOMPLETE.raise("", cause)),
        );
        found
    }

    /// Some runtimes call DEL with the configuration of the ADD, which lacks our plugin for an adopted pod.
    async fn drop_ended(&self) -> anyhow::Result<()> {
        let pods = self.cni.node.pods.borrow().clone();
        let interfaces = netlink::interfaces(&self.handle).await?;
        for pod in pods.iter().filter(|pod| !interfaces.contains(&pod.ifindex)) {
            self.cni.endpoints.del(&pod.attachment).await?;
        }
        Ok(())
    }

    async fn adopt_all(&mut self, faults: &mut Vec<String>) -> anyhow::Result<()> {
        let dir = self.cni.node.config.chaining.results_dir.clone();
        let names = block_in_place(|| names_in(&dir))?;
        if names.is_empty() && !self.cni.node.pods.borrow().is_empty() {
            anyhow::bail!(
                "pods run, but {} is empty. Set chaining.results_dir to the container runtime's cache of CNI results",
                dir.display()
            );
        }
        self.settled.retain(|name| names.contains(name));
        for name in names {
            if self.settled.contains(&name) {
                continue;
            }
            // The runtime may be writing or removing the file.
            let text = block_in_place(|| read(&dir.join(&name))).unwrap_or_default();
            let Some(mut pod) = Running::from_cache(&text) else {
                if serde_json::from_slice::<serde::de::IgnoredAny>(&text).is_ok() {
                    self.settled.insert(name);
                }
                continue;
            };
            if self.network.as_ref() != Some(&pod.network) && !self.has_own_addresses(&pod) {
                continue;
            }
            match self.adopt(&mut pod, &dir.join(&name)).await {
                Ok(true) => _ = self.settled.insert(name),
                Ok(false) => {}
                Err(reason) => faults.push(format!(
                    "pod {}/{} runs without network policies and global Services; retrying: {reason}",
                    pod.namespace, pod.name
                )),
            }
        }
        Ok(())
    }

    /// The first plugin may have renamed its network since the pod started.
    fn has_own_addresses(&self, pod: &Running) -> bool {
        let cidrs = &self.cni.node.config.pod_cidrs;
        let parsed = pod.addresses.iter().map(|text| text.parse::<IpNetwork>());
        parsed
            .flatten()
            .any(|own| cidrs.iter().any(|cidr| cidr.contains(own.ip())))
    }

    fn is_endpoint(&self, attachment: &Attachment) -> bool {
        let pods = self.cni.node.pods.borrow();
        pods.iter().any(|held| held.attachment == *attachment)
    }

    /// Returns whether the pod of the result in `file` needs no further look.
    async fn adopt(&self, pod: &mut Running, file: &Path) -> Result<bool, String> {
        let workload = WorkloadName {
            namespace: pod.namespace.as_str().into(),
            name: pod.name.as_str().into(),
        };
        if self.is_endpoint(&pod.attachment) {
            return Ok(true);
        }
        if pod.netns.is_empty()
            && let Some(netns) = wiring::namespace_of(&self.handle, pod).await
        {
            if block_in_place(|| wiring::is_outdated(pod, file)) {
                return Ok(true);
            }
            pod.netns = netns;
        }
        let is_known = self.cni.workloads.get(&workload).is_some();
        if !Path::new(&pod.netns).exists() {
            // The files outlive a reboot. Then the pod is gone, or has another sandbox.
            let pods = self.cni.node.pods.borrow();
            if !is_known || pods.iter().any(|held| held.workload() == workload) {
                // During an installation, the server learns of running pods after the first look.
                return Ok(is_known);
            }
            return Err(format!(
                "the agent cannot find its network namespace {:?}. Restart the pod",
                pod.netns
            ));
        }
        // ADD would wait for it, and so would all other pods.
        if !is_known {
            return Err("the server does not know it".to_owned());
        }
        if !self.is_known && !wiring::is_routed(&self.handle, pod).await {
            return Err(format!("the host reaches it in another way. {WIRING}"));
        }
        open_connections::note(&self.cni.node.maps, &workload, &pod.netns);
        let request = CniRequest {
            container_id: pod.attachment.container_id.clone(),
            ifname: pod.attachment.ifname.clone(),
            netns: pod.netns.clone(),
            namespace: pod.namespace.clone(),
            name: pod.name.clone(),
            network: pod.network.clone(),
            pod_uid: pod.pod_uid.clone(),
            chained_addresses: pod.addresses.clone(),
            ..CniRequest::default()
        };
        let attached = self.cni.attach(&request).await;
        attached.map(|_| true).map_err(|error| error.to_string())
    }
}

/// The first plugin's configuration.
struct First {
    network: String,
    is_known: bool,
    is_copied: bool,
}

/// Makes our copy equal to the first plugin's configuration with our plugin appended.
///
/// Behind a plugin that does not fit, no pod could start. So an unknown one must first have a network that `has_pod`.
fn keep_conflist(config: &Config, has_pod: impl Fn(&str) -> bool) -> anyhow::Result<First> {
    let dir = &config.chaining.conf_dir;
    let names = names_in(dir)?;
    let first = first_file(names.iter().map(String::as_str))?;
    let text = read(&dir.join(first)).with_context(|| format!("read {first}"))?;
    let [socket, queue] =
        [config.socket(), config.queue_dir()].map(|path| path.display().to_string());
    let mut list = appended(first, &text, &socket, &queue)?;
    let path = dir.join(CONFLIST);
    let held = read(&path).unwrap_or_default();
    keep_followers(&mut list, &held, |_| true);
    // Those plugins write the file in a form of their own.
    let held: serde_json::Value = serde_json::from_slice(&held).unwrap_or_default();
    let network = list["name"].as_str().unwrap_or_default().to_owned();
    let is_known = known_addresses(&list).is_some();
    let is_copied = is_known || held["plugins"][0] == list["plugins"][0] || has_pod(&network);
    if is_copied && held != list {
        install(&path, format!("{list:#}\n").as_bytes(), 0o644)
            .with_context(|| format!("write {CONFLIST}"))?;
        info!(first, path = %path.display(), "new pods get Clustermesh after the first CNI plugin");
    }
    Ok(First {
        network,
        is_known,
        is_copied,
    })
}

/// Removes our copy, so that the runtime uses the first plugin's configuration again.
pub(super) fn remove_conflist(config: &Config) -> anyhow::Result<()> {
    let path = config.chaining.conf_dir.join(CONFLIST);
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

/// A directory that is not there counts as empty.
fn names_in(dir: &Path) -> anyhow::Result<std::collections::BTreeSet<String>> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Default::default()),
        entries => entries.with_context(|| format!("list {}", dir.display()))?,
    };
    let names = entries
        .flatten()
        .map(|entry| entry.file_name().into_string());
    Ok(names.flatten().collect())
}

/// Reads one byte more than a configuration may have, at most.
fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut text = Vec::new();
    let mut file = std::fs::File::open(path)?.take(CONFIG_BYTES_MAX as u64 + 1);
    file.read_to_end(&mut text)?;
    Ok(text)
}

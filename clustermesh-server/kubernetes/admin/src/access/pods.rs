//! The state of the server's pods.

use std::fmt;
use std::net::IpAddr;

use futures_util::future::try_join_all;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};

use super::Installation;
use super::kubeconfig::ApiError;
use crate::cluster::{READER, SERVER};

/// Most replicas that the chart allows.
const REPLICAS_MAX: usize = 5;
/// The container that runs the server.
const CONTAINER: &str = "server";

#[derive(Clone, Debug)]
pub(super) struct ServerPod {
    pub name: String,
    pub addresses: Vec<IpAddr>,
    pub is_running: bool,
    pub is_ready: bool,
    /// In kubectl's words.
    state: String,
    node: Option<String>,
    /// Kubernetes has marked the pod as not ready, while its kubelet's last report says that it is.
    is_node_down: bool,
}

impl ServerPod {
    /// Says why the pod has given no answer. A node that is down is the cause of whatever `symptom` a call has.
    pub fn explain(&self, symptom: &str) -> String {
        let name = &self.name;
        match &self.node {
            Some(node) if self.is_node_down => {
                format!(
                    "{name}: its node {node} is down or cut off (`kubectl describe node {node}`)"
                )
            }
            Some(node) => format!("{name} on node {node}: {symptom}"),
            None => format!("{name}: {symptom}"),
        }
    }
}

impl fmt::Display for ServerPod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is {}", self.name, self.state)
    }
}

impl From<Pod> for ServerPod {
    fn from(pod: Pod) -> Self {
        let status = pod.status.unwrap_or_default();
        let containers = status.container_statuses.unwrap_or_default();
        let server = containers.iter().find(|one| one.name == CONTAINER);
        let state = server.and_then(|server| server.state.as_ref());
        let conditions = status.conditions.unwrap_or_default();
        let unmet = |kind: &str| {
            conditions
                .iter()
                .find(|one| one.type_ == kind && one.status != "True")
        };
        let all = status
            .init_container_statuses
            .iter()
            .flatten()
            .chain(server);
        let waiting = all
            .filter_map(|one| one.state.as_ref()?.waiting.as_ref()?.reason.clone())
            .next();
        let failure = status
            .init_container_statuses
            .iter()
            .flatten()
            .find_map(last_error);
        let addresses = status.pod_ips.into_iter().flatten();
        Self {
            name: pod.metadata.name.unwrap_or_default(),
            addresses: addresses.filter_map(|one| one.ip.parse().ok()).collect(),
            is_running: state.is_some_and(|state| state.running.is_some()),
            // After a node's death only the condition changes.
            is_ready: server.is_some_and(|server| server.ready) && unmet("Ready").is_none(),
            node: pod.spec.and_then(|spec| spec.node_name),
            is_node_down: unmet("Ready").is_some()
                && conditions
                    .iter()
                    .any(|one| one.type_ == "ContainersReady" && one.status == "True"),
            state: match unmet("PodScheduled").and_then(|one| one.message.as_ref()) {
                Some(reason) => format!("Pending ({reason})"),
                None => failure
                    .map(|error| format!("failing in its set-up ({error})"))
                    .or(waiting)
                    .or(status.phase)
                    .unwrap_or_else(|| "Pending".to_owned()),
            },
        }
    }
}

/// The last log line of an init container whose latest run has failed.
fn last_error(container: &ContainerStatus) -> Option<String> {
    let mut states = container.state.iter().chain(&container.last_state);
    let ended = states.find_map(|state| state.terminated.as_ref())?;
    let line = ended.message.as_ref()?.lines().next_back()?;
    (ended.exit_code != 0).then(|| line.to_owned())
}

/// The names that the server's pods can have.
pub(super) fn server_names() -> impl Iterator<Item = String> {
    (0..REPLICAS_MAX).map(|number| format!("{SERVER}-{number}"))
}

pub(super) fn describe(pods: &[ServerPod]) -> String {
    if pods.is_empty() {
        return format!("the StatefulSet {SERVER} has no pod");
    }
    let states: Vec<String> = pods.iter().map(ToString::to_string).collect();
    states.join("; ")
}

impl Installation {
    /// Says of each pod of the server that is not ready why. The disruption budget lets no drain evict another one meanwhile.
    ///
    /// # Errors
    /// The API server does not answer or refuses.
    pub async fn unready_servers(&self) -> anyhow::Result<Vec<String>> {
        let pods = self.server_pods().await?;
        let unready = pods.iter().filter(|pod| !pod.is_ready);
        let reasons = unready.map(|pod| match (&pod.node, pod.is_running) {
            (_, true) => pod.explain("it runs, but is not ready; see its log"),
            (Some(_), false) => pod.explain(&pod.state),
            (None, false) => format!(
                "{pod}. Each replica needs a schedulable node of its own: add or uncordon one"
            ),
        });
        Ok(reasons.collect())
    }

    /// Asks for each pod by name, because RBAC can limit that to these pods.
    pub(super) async fn server_pods(&self) -> Result<Vec<ServerPod>, ApiError> {
        let pods = self.api::<Pod>();
        let names: Vec<String> = server_names().collect();
        let mut asking = Vec::new();
        for name in &names {
            asking.push(self.call("get pods", name, Some(READER), pods.get_opt(name)));
        }
        let found = try_join_all(asking).await?;
        Ok(found.into_iter().flatten().map(ServerPod::from).collect())
    }
}

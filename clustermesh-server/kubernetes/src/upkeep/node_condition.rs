//! Keeps the nodes' condition NetworkUnavailable true to their agents.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_kubernetes_admin::cluster::{NODE, Said as _};
use clustermesh_kubernetes_admin::node_condition::{CONDITION, Network, set};
use futures_util::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::runtime::watcher::{Config, Event, watcher};
use kube::{Api, Client, ResourceExt as _};
use tokio::time::{MissedTickBehavior, interval};
use tracing::info;

/// An agent that only restarts is back sooner.
const DOWN_SECONDS: i64 = 30;
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// One fact about each node that has it, from a watch.
struct Facts<T> {
    by_node: BTreeMap<String, T>,
    is_listed: bool,
}

impl<T> Facts<T> {
    const fn new() -> Self {
        Self {
            by_node: BTreeMap::new(),
            is_listed: false,
        }
    }

    fn take<K>(&mut self, event: Event<K>, read: impl Fn(&K) -> (String, Option<T>)) {
        match event {
            Event::Init => *self = Self::new(),
            Event::InitDone => self.is_listed = true,
            Event::Delete(object) => drop(self.by_node.remove(&read(&object).0)),
            Event::Apply(object) | Event::InitApply(object) => match read(&object) {
                (node, Some(fact)) => drop(self.by_node.insert(node, fact)),
                (node, None) => drop(self.by_node.remove(&node)),
            },
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Host {
    network: Network,
    kubelet: Kubelet,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kubelet {
    /// Since this Unix time.
    Ready(i64),
    NotReady,
    Silent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Agent {
    Ready,
    /// It is not ready, but it starts pods without its server.
    Runs,
    /// Its pod has not been ready since this Unix time.
    InSetup(i64),
    Down(i64),
}

/// Ends only with an error.
pub(super) async fn keep(client: &Client, is_chained: bool) -> Result<()> {
    let api = Api::<Node>::all(client.clone());
    let selector = Config::default().labels(&format!("app.kubernetes.io/name={NODE}"));
    // Pods of other namespaces may have any label.
    let mut pods = watcher(Api::<Pod>::default_namespaced(client.clone()), selector).boxed();
    let mut nodes = watcher(api.clone(), Config::default()).boxed();
    let (mut hosts, mut agents) = (Facts::<Host>::new(), Facts::<Agent>::new());
    let mut looks = interval(LOOK_INTERVAL);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            event = nodes.try_next() => {
                let event = event?.context("the watch of nodes has ended")?;
                // A first plugin clears the condition when it starts, shortly before the node gets ready.
                if let Event::Apply(node) = &event
                    && matches!(agents.by_node.get(&node.name_any()), Some(Agent::InSetup(_) | Agent::Down(_)))
                {
                    looks.reset_immediately();
                }
                hosts.take(event, |node| (node.name_any(), host(node)));
            }
            event = pods.try_next() => {
                let event = event?.context("the watch of agents has ended")?;
                agents.take(event, |pod| (node_of(pod).unwrap_or_default(), agent(pod)));
            }
            _ = looks.tick(), if agents.is_listed => {
                // If no agent runs, no other node is better, and the chart may be about to be removed.
                let any_runs = agents.by_node.values().any(|agent| matches!(agent, Agent::Ready | Agent::Runs));
                for (node, host) in &mut hosts.by_node {
                    let agent = agents.by_node.get(node).copied().filter(|_| any_runs);
                    let network = wanted(*host, agent, is_chained, Timestamp::now().as_second());
                    if std::mem::replace(&mut host.network, network) != network {
                        let is_down = network == Network::AgentDown;
                        set(&api, node, is_down).await.said()?;
                        info!(node = node.as_str(), status = is_down, "changed the condition {CONDITION}");
                    }
                }
            }
        }
    }
}

fn wanted(host: Host, agent: Option<Agent>, is_chained: bool, now_unix_s: i64) -> Network {
    let is_ready = matches!(host.kubelet, Kubelet::Ready(_));
    let has_just_come = matches!(host.kubelet, Kubelet::Ready(since) if since.abs_diff(now_unix_s) < DOWN_SECONDS.unsigned_abs());
    // A rebooted node still has its CNI configuration, so it is ready before its agent. It is therefore marked while it is away.
    // At its return, the pod's status is still that of the last boot, except for its readiness.
    let stays_marked = host.network == Network::AgentDown
        && (has_just_come || !is_ready && agent == Some(Agent::Runs));
    if host.network != Network::Unavailable
        && agent.is_some_and(|agent| agent != Agent::Ready)
        && (host.kubelet == Kubelet::Silent || stays_marked)
    {
        return Network::AgentDown;
    }
    let since = match agent {
        Some(Agent::Down(since)) => Some(since),
        // Without chaining, a new node is not ready before its agent runs.
        Some(Agent::InSetup(since)) if is_ready || is_chained => Some(since),
        _ => None,
    };
    // The first plugin will make this node ready, and would then start pods without their policies.
    let is_joining = is_chained && !is_ready;
    match (host.network, since) {
        (Network::Unavailable, _) if is_chained => Network::Unavailable,
        (_, None) => Network::Available,
        (Network::Available, Some(since))
            if has_just_come || is_joining || since <= now_unix_s - DOWN_SECONDS =>
        {
            Network::AgentDown
        }
        // Both controllers do this, and their clocks may differ, so time never clears it.
        (network, Some(_)) => network,
    }
}

/// `None` for a node that cannot have an agent.
fn host(node: &Node) -> Option<Host> {
    let mut conditions = node
        .status
        .iter()
        .flat_map(|status| &status.conditions)
        .flatten();
    let is_linux = node
        .labels()
        .get("kubernetes.io/os")
        .is_none_or(|os| os == "linux");
    let ready = conditions.find(|condition| condition.type_ == "Ready");
    let since = ready.and_then(|ready| ready.last_transition_time.as_ref());
    is_linux.then(|| Host {
        network: Network::of(node),
        kubelet: match ready.map(|ready| ready.status.as_str()) {
            Some("True") => Kubelet::Ready(since.map_or(0, |time| time.0.as_second())),
            Some("Unknown") => Kubelet::Silent,
            _ => Kubelet::NotReady,
        },
    })
}

fn node_of(pod: &Pod) -> Option<String> {
    pod.spec.as_ref()?.node_name.clone()
}

fn agent(pod: &Pod) -> Option<Agent> {
    let status = pod.status.as_ref()?;
    let mut containers = status.container_statuses.iter().flatten();
    let Some(container) = containers.find(|container| container.name == "agent") else {
        // The pod is bound, and its kubelet has not reported on it yet.
        let created = pod.metadata.creation_timestamp.as_ref()?.0.as_second();
        return pod
            .metadata
            .deletion_timestamp
            .is_none()
            .then_some(Agent::InSetup(created));
    };
    if container.started == Some(true) {
        let mut conditions = status.conditions.iter().flatten();
        let is_ready =
            conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True");
        return Some(if is_ready { Agent::Ready } else { Agent::Runs });
    }
    let unready = status
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == "Ready" && condition.status != "True")?;
    let is_in_setup = status
        .init_container_statuses
        .iter()
        .flatten()
        .any(|setup| {
            let reason = setup
                .state
                .as_ref()
                .and_then(|state| state.waiting.as_ref()?.reason.as_ref());
            !setup.ready && !reason.is_some_and(|reason| reason.contains("Image"))
        });
    let since = unready.last_transition_time.as_ref()?.0.as_second();
    let agent = if is_in_setup {
        Agent::InSetup(since)
    } else {
        Agent::Down(since)
    };
    pod.metadata.deletion_timestamp.is_none().then_some(agent)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_without_its_agent_is_marked_and_a_first_plugins_mark_stays() {
        use Network::{AgentDown, Available, Unavailable};
        for (network, is_ready, agent, alone, chained) in [
            (Available, true, Agent::Down(0), AgentDown, AgentDown),
            (Available, true, Agent::Down(1), Available, Available),
            (AgentDown, true, Agent::Down(1), AgentDown, AgentDown),
            (AgentDown, true, Agent::Runs, Available, Available),
            (Unavailable, true, Agent::Runs, Available, Unavailable),
            (Unavailable, true, Agent::Down(0), Unavailable, Unavailable),
            (Available, true, Agent::InSetup(0), AgentDown, AgentDown),
            (
                Available,
                false,
                Agent::InSetup(DOWN_SECONDS),
                Available,
                AgentDown,
            ),
            (
                AgentDown,
                true,
                Agent::InSetup(DOWN_SECONDS),
                AgentDown,
                AgentDown,
            ),
            (
                Unavailable,
                false,
                Agent::InSetup(0),
                Available,
                Unavailable,
            ),
        ] {
            let kubelet = if is_ready {
                Kubelet::Ready(0)
            } else {
                Kubelet::NotReady
            };
            let host = Host { network, kubelet };
            let found =
                [false, true].map(|is_chained| wanted(host, Some(agent), is_chained, DOWN_SECONDS));
            assert_eq!(found, [alone, chained], "{host:?} {agent:?}");
        }
    }

    #[test]
    fn a_rebooted_node_is_marked_until_its_agent_is_back() {
        let (mut network, back) = (Network::Available, Kubelet::Ready(100));
        for (kubelet, agent, now, is_marked) in [
            (Kubelet::Silent, Agent::Runs, 50, true),
            (Kubelet::NotReady, Agent::Runs, 99, true),
            (back, Agent::Runs, 100, true),
            (back, Agent::InSetup(50), 102, true),
            (back, Agent::Ready, 105, false),
            // This reboot is too short for Kubernetes to notice, and the agent finds no server.
            (Kubelet::Ready(200), Agent::InSetup(200), 201, true),
            (Kubelet::Ready(200), Agent::Runs, 230, false),
        ] {
            network = wanted(Host { network, kubelet }, Some(agent), false, now);
            assert_eq!(network == Network::AgentDown, is_marked, "at {now}");
        }
    }

    #[test]
    fn the_controller_of_a_chained_cluster_may_set_the_condition() {
        let chart =
            clustermesh_kubernetes_admin::chart::render("mesh", "cni: {chaining: true}", &[])
                .unwrap();
        assert!(chart.contains("nodes/status") && chart.contains("SET_NETWORK_UNAVAILABLE"));
        assert!(!chart.contains("--clear-network-unavailable"));
    }

    #[test]
    fn only_an_agent_that_does_not_run_is_down() {
        for (has_started, ready, expected) in [
            (true, "True", Agent::Ready),
            (true, "False", Agent::Runs),
            (false, "False", Agent::Down(60)),
        ] {
            let pod = json!({"status": {
                "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": "1970-01-01T00:01:00Z"}],
                "containerStatuses": [{"name": "certificate", "started": true}, {"name": "agent", "started": has_started}],
            }});
            assert_eq!(agent(&serde_json::from_value(pod).unwrap()), Some(expected));
        }
    }
}

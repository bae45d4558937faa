//! Keeps the nodes' condition NetworkUnavailable true to their agents. It keeps new pods off a node, and evicts none.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_kubernetes_admin::cluster::{NODE, Said as _, unless_absent};
use futures_util::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::runtime::watcher::{Config, Event, watcher};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use tokio::time::{MissedTickBehavior, interval};
use tracing::info;

const CONDITION: &str = "NetworkUnavailable";
/// An agent that only restarts is back sooner.
const DOWN_SECONDS: i64 = 30;
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// One fact about each node that has it, from a watch.
#[derive(Default)]
struct Facts<T> {
    by_node: BTreeMap<String, T>,
    is_listed: bool,
}

impl<T> Facts<T> {
    fn take<K>(&mut self, event: Event<K>, read: impl Fn(&K) -> (String, Option<T>)) {
        match event {
            Event::Init => (self.by_node, self.is_listed) = (BTreeMap::new(), false),
            Event::InitDone => self.is_listed = true,
            Event::Delete(object) => drop(self.by_node.remove(&read(&object).0)),
            Event::Apply(object) | Event::InitApply(object) => match read(&object) {
                (node, Some(fact)) => drop(self.by_node.insert(node, fact)),
                (node, None) => drop(self.by_node.remove(&node)),
            },
        }
    }
}

/// Ends only with an error.
pub(super) async fn keep(client: &Client) -> Result<()> {
    let api = Api::<Node>::all(client.clone());
    let agents = Config::default().labels(&format!("app.kubernetes.io/name={NODE}"));
    // Pods of other namespaces may have any label.
    let mut pods = watcher(Api::<Pod>::default_namespaced(client.clone()), agents).boxed();
    let mut nodes = watcher(api.clone(), Config::default()).boxed();
    let (mut unavailable, mut down) = (Facts::<bool>::default(), Facts::<i64>::default());
    let mut running = Facts::<()>::default();
    let mut looks = interval(LOOK_INTERVAL);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            event = nodes.try_next() => {
                let event = event?.context("the watch of nodes has ended")?;
                unavailable.take(event, |node| (node.name_any(), is_unavailable(node)));
            }
            event = pods.try_next() => {
                let event = event?.context("the watch of agents has ended")?;
                running.take(event.clone(), |pod| (node_of(pod).unwrap_or_default(), has_started(pod).filter(|has| *has).map(drop)));
                down.take(event, |pod| (node_of(pod).unwrap_or_default(), down_since(pod)));
            }
            _ = looks.tick(), if down.is_listed => {
                let limit = Timestamp::now().as_second() - DOWN_SECONDS;
                for (node, is_set) in &mut unavailable.by_node {
                    // Both controllers do this, and their clocks may differ, so time never clears it.
                    let is_down = down.by_node.get(node).is_some_and(|since| *is_set || *since <= limit);
                    // If no agent runs, no other node is better, and the chart may be about to be removed.
                    let is_down = is_down && !running.by_node.is_empty();
                    if std::mem::replace(is_set, is_down) != is_down {
                        set(&api, node, is_down).await?;
                    }
                }
            }
        }
    }
}

async fn set(api: &Api<Node>, node: &str, is_down: bool) -> Result<()> {
    let (status, reason, message) = match is_down {
        true => (
            "True",
            "ClustermeshIsDown",
            "The Clustermesh agent is not running, so no pod can start",
        ),
        false => (
            "False",
            "ClustermeshIsUp",
            "Clustermesh provides the pod network",
        ),
    };
    let now = format!("{:.0}", Timestamp::now());
    let patch = Patch::Strategic(json!({"status": {"conditions": [{
        "type": CONDITION, "status": status, "reason": reason, "message": message, "lastHeartbeatTime": now, "lastTransitionTime": now,
    }]}}));
    unless_absent(api.patch_status(node, &PatchParams::default(), &patch))
        .await
        .said()?;
    info!(node, status, "changed the condition {CONDITION}");
    Ok(())
}

/// `None` for a node that cannot have an agent.
fn is_unavailable(node: &Node) -> Option<bool> {
    let mut conditions = node
        .status
        .iter()
        .flat_map(|status| &status.conditions)
        .flatten();
    let is_linux = node
        .labels()
        .get("kubernetes.io/os")
        .is_none_or(|os| os == "linux");
    is_linux.then(|| {
        conditions.any(|condition| condition.type_ == CONDITION && condition.status == "True")
    })
}

fn node_of(pod: &Pod) -> Option<String> {
    pod.spec.as_ref()?.node_name.clone()
}

fn has_started(pod: &Pod) -> Option<bool> {
    let mut containers = pod.status.as_ref()?.container_statuses.iter().flatten();
    Some(
        containers
            .find(|container| container.name == "agent")?
            .started
            == Some(true),
    )
}

/// Seconds since 1970. An agent that runs is not down, even if it is not ready: it starts pods without its server.
fn down_since(pod: &Pod) -> Option<i64> {
    let status = pod.status.as_ref()?;
    let unready = status
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == "Ready" && condition.status != "True")?;
    // The set-up may wait for a server, whose pod need not tolerate the condition's taint.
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
    let is_down = !has_started(pod)? && !is_in_setup && pod.metadata.deletion_timestamp.is_none();
    is_down.then_some(unready.last_transition_time.as_ref()?.0.as_second())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_agent_that_does_not_run_is_down() {
        for (has_started, ready, expected) in [
            (true, "True", None),
            (true, "False", None),
            (false, "False", Some(60)),
        ] {
            let pod = json!({"status": {
                "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": "1970-01-01T00:01:00Z"}],
                "containerStatuses": [{"name": "certificate", "started": true}, {"name": "agent", "started": has_started}],
            }});
            assert_eq!(down_since(&serde_json::from_value(pod).unwrap()), expected);
        }
    }
}

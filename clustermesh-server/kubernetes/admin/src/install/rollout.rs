//! Says how far the chart's pods are, and replaces those that block a rollout.

use anyhow::Result;
use clustermesh_kubernetes_core::multicluster::api::MANAGER;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::api::{DeleteParams, ListParams, LogParams, Preconditions};
use kube::{Api, ResourceExt as _};
use serde::Serialize;
use serde_json::Value;

use crate::access::{ApiError, Installation, NotReady};
use crate::cluster::{ACCESS, NODE, SERVER};

/// The label that has a workload's name, on itself and on its pods.
pub(super) const NAME_LABEL: &str = "app.kubernetes.io/name";
/// The label that has the revision of a StatefulSet's pod.
const REVISION_LABEL: &str = "controller-revision-hash";
/// The annotation of agents' pods with cloud addresses.
const CLOUD_ANNOTATION: &str = "clustermesh.io/cloud-addresses";
/// Pods that are searched for one that is in trouble.
const PODS_LOOKED_AT: u32 = 100;

/// Checks that all pods of the chart are up to date and ready.
///
/// # Errors
/// [`NotReady`] if they are not, or the API server refuses.
async fn check_rollout(cluster: &Installation) -> Result<()> {
    pending(cluster, "the rollout", unfinished(cluster).await)
}

/// As [`check_rollout`], after deleting the server's pods that block it.
///
/// Kubernetes updates one pod and waits until that is ready, which needs a quorum. So after a wrong image or setting, the corrected
/// values would never reach the other replicas.
pub(super) async fn advance(cluster: &Installation) -> Result<()> {
    let deleted = delete_stuck_servers(cluster).await;
    pending(cluster, "the rollout", deleted.map(|()| Vec::new()))?;
    check_rollout(cluster).await?;
    pending(cluster, "the rollout", missing_crds(cluster).await)
}

/// The controller is ready without the CRDs that it must create, but `kubectl apply` of a policy would fail.
async fn missing_crds(cluster: &Installation) -> Result<Vec<String>, ApiError> {
    let (name, deployments) = ("clustermesh-controller", cluster.api::<Deployment>());
    let controller = cluster
        .call("get deployments", name, None, deployments.get_opt(name))
        .await?;
    let pod = controller.and_then(|of| of.spec?.template.spec);
    let mut args = pod
        .iter()
        .flat_map(|of| &of.containers)
        .flat_map(|of| &of.args)
        .flatten();
    let is_missing =
        args.any(|arg| arg == "--cilium-crds") && super::policy_crd(cluster).await?.is_none();
    Ok(Vec::from_iter(is_missing.then(|| {
        format!("{name} has not created the CRDs of Cilium's kinds; its log says why")
    })))
}

/// The number of nodes that should have an agent; 0 without that DaemonSet, or if the user may not read it.
///
/// # Errors
/// [`NotReady`] if the API server does not answer.
pub async fn agents_wanted(cluster: &Installation) -> Result<usize, NotReady> {
    let sets = cluster.api::<DaemonSet>();
    let agents = cluster.call("get daemonsets", NODE, None, sets.get_opt(NODE));
    match agents.await {
        Ok(agents) => Ok(agents
            .and_then(|set| set.status?.desired_number_scheduled.try_into().ok())
            .unwrap_or(0)),
        Err(error) if error.is_refusal() => Ok(0),
        Err(error) => Err(cluster.pending("the API server", &error.to_string())),
    }
}

/// A note on the agents that a finished rollout has left as they were.
pub(super) async fn outdated_agents(cluster: &Installation) -> Result<Option<String>, ApiError> {
    let sets = cluster.api::<DaemonSet>();
    let agents = cluster
        .call("get daemonsets", NODE, None, sets.get_opt(NODE))
        .await?;
    Ok(agents.and_then(|agents| {
        let status = agents.status?;
        let present = status.current_number_scheduled;
        let outdated = present.saturating_sub(status.updated_number_scheduled.unwrap_or(0));
        let is_by_hand = agents.spec?.update_strategy?.type_? == "OnDelete";
        (is_by_hand && outdated > 0).then(|| format!(
            "note: {outdated} of {present} agents keep their earlier image and settings, because node.updateStrategy is OnDelete: delete their pods"
        ))
    }))
}

async fn delete_stuck_servers(cluster: &Installation) -> Result<(), ApiError> {
    let (pods, sets) = (cluster.api::<Pod>(), cluster.api::<StatefulSet>());
    let params = ListParams::default().labels(&format!("{NAME_LABEL}={SERVER}"));
    let listed = cluster.call("list pods", "*", None, pods.list(&params));
    let listed = listed.await?.items;
    let set = cluster.call("get statefulsets", SERVER, None, sets.get_opt(SERVER));
    let Some(revision) = set.await?.and_then(|set| set.status?.update_revision) else {
        return Ok(());
    };
    for pod in listed.iter().filter(|pod| is_stuck(pod, &revision)) {
        // The next pod has the same name.
        let params = DeleteParams::default().preconditions(Preconditions {
            uid: pod.uid(),
            resource_version: None,
        });
        let name = pod.name_any();
        let deleted = pods.delete(&name, &params);
        cluster.call("delete pods", &name, None, deleted).await?;
    }
    Ok(())
}

/// Whether a pod is outdated and runs no server, so that no quorum depends on it.
fn is_stuck(pod: &Pod, revision: &str) -> bool {
    let statuses = pod.status.iter().flat_map(|of| &of.container_statuses);
    let servers = statuses.flatten().filter(|one| one.name == "server");
    let mut states = servers.filter_map(|one| one.state.as_ref());
    let own = pod.labels().get(REVISION_LABEL);
    own.is_some_and(|own| own != revision)
        && pod.metadata.deletion_timestamp.is_none()
        && !states.any(|state| state.running.is_some())
}

/// Turns what is left to do into an error for waiting. An API server that is away for a moment is waited for, too.
pub(super) fn pending(
    cluster: &Installation,
    what: &'static str,
    left: Result<Vec<String>, ApiError>,
) -> Result<()> {
    match left {
        Ok(left) if left.is_empty() => Ok(()),
        Ok(left) => Err(cluster.pending(what, &left.join("; ")).into()),
        Err(error) if error.is_refusal() => Err(error.into()),
        Err(error) => Err(cluster.pending(what, &error.to_string()).into()),
    }
}

async fn unfinished(cluster: &Installation) -> Result<Vec<String>, ApiError> {
    let params = ListParams::default().labels(NAME_LABEL);
    let (servers, agents, others) = (
        cluster.api::<StatefulSet>(),
        cluster.api::<DaemonSet>(),
        cluster.api::<Deployment>(),
    );
    let (servers, agents, others) = tokio::try_join!(
        cluster.call("list statefulsets", "*", None, servers.list(&params)),
        cluster.call("list daemonsets", "*", None, agents.list(&params)),
        cluster.call("list deployments", "*", None, others.list(&params)),
    )?;
    let workloads = [
        as_json(&servers.items),
        as_json(&agents.items),
        as_json(&others.items),
    ];
    let (mut left, mut cause, mut of_cloud) = (Vec::new(), None, None);
    for workload in workloads.iter().flatten() {
        let name = workload["metadata"]["name"].as_str().unwrap_or_default();
        // The mesh works without the access pods, and a cluster may have no node that takes ordinary pods yet.
        let is_needed = name.starts_with("clustermesh-") && name != ACCESS;
        let Some(progress) = progress(workload).filter(|_| is_needed) else {
            continue;
        };
        left.push(format!("{name} {progress}"));
        if cause.is_none() {
            let (pods, params) = (
                cluster.api::<Pod>(),
                ListParams::default().limit(PODS_LOOKED_AT),
            );
            let params = params.labels(&format!("{NAME_LABEL}={name}"));
            let listed = cluster
                .call("list pods", "*", None, pods.list(&params))
                .await?;
            cause = first_trouble(cluster, &listed.items).await;
            if name == NODE {
                of_cloud = cloud_event(cluster, &listed.items).await;
            }
        }
    }
    left.extend(cause.or(of_cloud));
    Ok(left)
}

/// With cloud addresses, an agent is not ready until the controller has found its machine. An event of its Node says why not.
async fn cloud_event(cluster: &Installation, agents: &[Pod]) -> Option<String> {
    let waits = |pod: &&Pod| {
        let statuses = pod.status.iter().flat_map(|of| &of.container_statuses);
        pod.annotations().contains_key(CLOUD_ANNOTATION) && statuses.flatten().any(|of| !of.ready)
    };
    let node = agents
        .iter()
        .find(waits)?
        .spec
        .as_ref()?
        .node_name
        .as_ref()?;
    let fields = format!("involvedObject.kind=Node,involvedObject.name={node},source={MANAGER}");
    let params = ListParams::default().fields(&fields);
    let events = Api::<Event>::namespaced(cluster.client().clone(), "default");
    let listed = cluster
        .context()
        .call("list events", None, events.list(&params));
    let events = listed.await.ok()?.items.into_iter();
    let last = events.max_by_key(|event| event.last_timestamp.clone())?;
    Some(format!("node {node}: {}: {}", last.reason?, last.message?))
}

fn as_json(items: &[impl Serialize]) -> Vec<Value> {
    items
        .iter()
        .filter_map(|item| serde_json::to_value(item).ok())
        .collect()
}

/// How far a StatefulSet, DaemonSet or Deployment is; `None` when it is done.
fn progress(workload: &Value) -> Option<String> {
    let number = |paths: &[&str]| {
        paths
            .iter()
            .find_map(|path| workload.pointer(path)?.as_i64())
            .unwrap_or(0)
    };
    let wanted = number(&["/spec/replicas", "/status/desiredNumberScheduled"]);
    let present = number(&["/status/replicas", "/status/currentNumberScheduled"]);
    let updated = number(&["/status/updatedReplicas", "/status/updatedNumberScheduled"]);
    let ready = number(&["/status/readyReplicas", "/status/numberReady"]);
    if number(&["/status/observedGeneration"]) < number(&["/metadata/generation"]) {
        Some("is starting".to_owned())
    } else if updated < present && workload["spec"]["updateStrategy"]["type"] != "OnDelete" {
        Some(format!("{updated}/{present} updated"))
    } else {
        (ready < wanted).then(|| format!("{ready}/{wanted} ready"))
    }
}

/// Describes the first pod that cannot start, with the last words of a container that has failed.
pub(super) async fn first_trouble(cluster: &Installation, pods: &[Pod]) -> Option<String> {
    let (pod, (text, failed)) = pods
        .iter()
        .find_map(|pod| Some((pod.name_any(), trouble(pod)?)))?;
    let mut said = String::new();
    if failed.is_some() {
        let params = LogParams {
            container: failed,
            tail_lines: Some(1),
            ..LogParams::default()
        };
        let api = cluster.api::<Pod>();
        said = cluster
            .call("get pods/log", &pod, None, api.logs(&pod, &params))
            .await
            .unwrap_or_default();
    }
    Some(
        format!("{pod}: {text} {}", said.trim())
            .trim_end()
            .to_owned(),
    )
}

/// Why a pod cannot start, and the container whose log says more.
pub(super) fn trouble(pod: &Pod) -> Option<(String, Option<String>)> {
    let status = pod.status.as_ref()?;
    let mut conditions = status.conditions.iter().flatten();
    if let Some(unmet) = conditions.find(|one| one.type_ == "PodScheduled" && one.status != "True")
    {
        return Some((unmet.message.clone()?, None));
    }
    let containers = [&status.init_container_statuses, &status.container_statuses];
    containers
        .into_iter()
        .flatten()
        .flatten()
        .find_map(|container| {
            let waiting = container.state.as_ref()?.waiting.as_ref()?;
            match waiting.reason.as_deref()? {
                "PodInitializing" | "ContainerCreating" => None,
                "CrashLoopBackOff" => Some((
                    format!("{} fails:", container.name),
                    Some(container.name.clone()),
                )),
                reason @ ("ErrImagePull" | "ImagePullBackOff") => Some((
                    format!(
                        "{reason} for {}; check --image and imagePullSecrets",
                        container.image
                    ),
                    None,
                )),
                // The message names a Secret that is missing.
                "CreateContainerConfigError" => Some((waiting.message.clone()?, None)),
                reason => Some((reason.to_owned(), None)),
            }
        })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_outdated_pod_without_a_running_server_is_stuck() {
        for (revision, state, expected) in [
            ("old", "waiting", true),
            ("old", "running", false),
            ("new", "waiting", false),
        ] {
            let container = |name: &str, state: &str| json!({"name": name, "state": {state: {}}});
            let containers = [
                container("certificates", "running"),
                container("server", state),
            ];
            let pod = json!({"metadata": {"labels": {REVISION_LABEL: revision}}, "status": {"containerStatuses": containers}});
            let pod: Pod = serde_json::from_value(pod).unwrap();
            assert_eq!(is_stuck(&pod, "new"), expected, "{revision} {state}");
        }
    }

    #[test]
    fn a_rollout_is_over_when_only_new_pods_are_there_and_ready() {
        let of = |generation: i64, present: i64, updated: i64, ready: i64| {
            let status = json!({"observedGeneration": generation, "replicas": present, "updatedReplicas": updated, "readyReplicas": ready});
            progress(
                &json!({"metadata": {"generation": 3}, "spec": {"replicas": 2}, "status": status}),
            )
        };
        assert_eq!(of(3, 2, 2, 2), None);
        assert_eq!(of(2, 2, 2, 2).unwrap(), "is starting");
        assert_eq!(of(3, 3, 2, 2).unwrap(), "2/3 updated");
        assert_eq!(of(3, 0, 0, 0).unwrap(), "0/2 ready");
        let agents = json!({"status": {"desiredNumberScheduled": 2, "currentNumberScheduled": 2, "updatedNumberScheduled": 2, "numberReady": 1}});
        assert_eq!(progress(&agents).unwrap(), "1/2 ready");
        let status =
            json!({"desiredNumberScheduled": 2, "currentNumberScheduled": 2, "numberReady": 2});
        let by_hand = json!({"spec": {"updateStrategy": {"type": "OnDelete"}}, "status": status});
        assert_eq!(progress(&by_hand), None, "Kubernetes will update none");
    }
}

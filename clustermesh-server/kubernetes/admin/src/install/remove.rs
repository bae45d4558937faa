//! Removes the chart, and then what the agents have set up on their nodes.
//!
//! A cleanup pod for each node is created first, and cannot be scheduled while the agent's pod is there. So nodes are
//! cleaned even if this command is interrupted.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_kubernetes_core::multicluster::slices::SLICE_MANAGER_LABEL;
use clustermesh_kubernetes_core::names::CONNECTOR_MANAGER;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt as _};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::helm::Helm;
use super::rollout::{NAME_LABEL, first_trouble, pending};
use super::{RELEASE, check_may, find};
use crate::access::{ApiError, Context, Installation, Target, USUAL_NAMESPACE, wait_until_ready};
use crate::cluster::{self, ACCESS, NODE, PAGE_NODES, unless_absent};
use crate::coredns::restore_coredns;
use crate::node_condition::{self, CONDITION, Network};

const COREDNS_TIMEOUT: Duration = Duration::from_secs(30);
const CLEANUP: &str = "clustermesh-cleanup";
/// Pods that use the programs and maps of a node. The access pods cannot end without its CNI plugin.
const USERS: [&str; 7] = [
    ACCESS,
    NODE,
    "clustermesh-forwarder",
    "clustermesh-proxy",
    "clustermesh-resolver",
    "clustermesh-runtime",
    "clustermesh-wireguard",
];

/// An uninstallation that is checked, and has changed nothing yet.
pub struct Removal {
    cluster: Installation,
    helm: Helm,
}

fn named(name: &str) -> ListParams {
    ListParams::default().labels(&format!("{NAME_LABEL}={name}"))
}

impl Removal {
    /// Finds the chart, or what an interrupted uninstallation has left. `None`: the cluster has neither.
    ///
    /// # Errors
    /// The user lacks a permission, or Helm has not installed the chart.
    pub async fn find(target: &Target) -> Result<Option<Self>> {
        let context = Context::load(target).await?;
        let cluster = match find(&context, target.namespace.as_deref()).await? {
            Some(found) => found,
            None => {
                let (pods, params) = (
                    Api::<Pod>::all(context.client.clone()),
                    named(CLEANUP).limit(1),
                );
                let left = context
                    .call("list pods in all namespaces", None, pods.list(&params))
                    .await?;
                let Some(pod) = left.items.first() else {
                    return Ok(None);
                };
                Installation::empty(
                    context,
                    pod.metadata.namespace.as_deref().unwrap_or(USUAL_NAMESPACE),
                )
            }
        };
        check_may(&cluster, "delete").await?;
        let helm = Helm::new(target, &cluster)?;
        Ok(Some(Self { cluster, helm }))
    }

    /// The cluster.
    #[must_use]
    pub fn cluster(&self) -> &Installation {
        &self.cluster
    }

    /// Describes the removal's effect on the cluster's pods, as a sentence.
    #[must_use]
    pub fn effect(&self, cleans_nodes: bool) -> &'static str {
        let is_chained = self.cluster.setting("chaining") == Some("true");
        match (cleans_nodes, is_chained) {
            _ if self.cluster.setting("connectors") == Some("true") => {
                "Pods keep their network and their policies. Exported and imported Services end."
            }
            (false, _) => {
                "Running pods keep their network and their last policies. New pods cannot start until an agent runs again."
            }
            (true, true) => {
                "Pods keep the network of their first CNI plugin without a restart. No policy is enforced."
            }
            (true, false) if self.cluster.setting("cloud").is_some() => {
                "Pods have no network until you install a CNI plugin and restart them. Their addresses stay assigned in the cloud, \
                 unless you have released them first: see docs/reference/clouds.md."
            }
            (true, false) => {
                "Pods have no network until you install a CNI plugin and restart them."
            }
        }
    }

    /// Removes the chart. With `cleans_nodes` it also cleans the nodes, and waits up to `limit` for that. Returns notes for the user.
    ///
    /// # Errors
    /// Helm fails, or a node is not cleaned in time.
    pub async fn run(
        &self,
        cleans_nodes: bool,
        limit: Duration,
        say: impl Fn(&str),
    ) -> Result<Vec<String>> {
        let cluster = &self.cluster;
        self.helm.check_present().await?;
        self.helm.settle(false, &say).await?;
        if cleans_nodes {
            create_cleanup_pods(cluster).await?;
        } else {
            delete_cleanup_pods(cluster).await?;
        }
        say(&format!("removing the chart from {cluster}"));
        self.helm.uninstall().await?;
        let mut notes = Vec::new();
        if cluster.release.is_some() {
            notes.push(self.effect(cleans_nodes).to_owned());
        }
        if cluster.setting("connectors") == Some("true")
            && let Err(error) = delete_fronts(cluster).await
        {
            notes.push(format!(
                "Delete the EndpointSlices with the label {SLICE_MANAGER_LABEL}={}: {error}",
                CONNECTOR_MANAGER
            ));
        }
        if let Err(error) = release_nodes(cluster).await {
            notes.push(format!("A node whose agent was down may still have the condition {CONDITION}, which keeps pods off it: {error}"));
        }
        let restored = timeout(COREDNS_TIMEOUT, restore_coredns(cluster.client())).await;
        if let Err(error) = restored.context("the API server does not answer").flatten() {
            notes.push(format!(
                "CoreDNS may still forward clusterset.local: {error}"
            ));
        }
        let check = || async { pending(cluster, "the cleanup", not_cleaned(cluster).await) };
        let cleaned = wait_until_ready(limit, say, check).await;
        cleaned.context("the chart is removed. The same command waits again for the nodes, and --keep-nodes gives them up")?;
        delete_cleanup_pods(cluster).await?;
        notes.push(format!(
            "For a later installation, the CRDs, the server's data on its nodes, and the CA and peers in namespace {} stay.",
            cluster.namespace()
        ));
        let peers = cluster::peers(cluster.client(), cluster.namespace())
            .await
            .unwrap_or_default();
        let name = cluster.setting("name").unwrap_or("NAME");
        let advice = |peer| {
            format!(
                "Cluster {peer} may still have this one as a peer: run `clustermesh disconnect {name}` there."
            )
        };
        notes.extend(peers.keys().map(advice));
        Ok(notes)
    }
}

/// Clears the conditions that the controller has set. It has lost its role with the chart, so it can neither clear nor set one.
async fn release_nodes(cluster: &Installation) -> Result<(), ApiError> {
    let (context, nodes) = (
        cluster.context(),
        Api::<Node>::all(cluster.client().clone()),
    );
    let mut params = ListParams::default().limit(PAGE_NODES);
    loop {
        let page = context
            .call("list nodes", None, nodes.list(&params))
            .await?;
        for node in &page.items {
            if Network::of(node) == Network::AgentDown {
                let name = node.name_any();
                context
                    .call(
                        "patch nodes/status",
                        None,
                        node_condition::set(&nodes, &name, false),
                    )
                    .await?;
            }
        }
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(());
        }
    }
}

/// Otherwise the ClusterIPs of imports would lead to the pods that get the connectors' addresses next.
async fn delete_fronts(cluster: &Installation) -> Result<(), ApiError> {
    let (context, client) = (cluster.context(), || cluster.client().clone());
    let all = Api::<EndpointSlice>::all(client());
    let ours =
        ListParams::default().labels(&format!("{SLICE_MANAGER_LABEL}={}", CONNECTOR_MANAGER));
    let listed = context.call("list endpointslices", None, all.list_metadata(&ours));
    for slice in listed.await?.items {
        let (namespace, name) = (slice.namespace().unwrap_or_default(), slice.name_any());
        let slices = Api::<EndpointSlice>::namespaced(client(), &namespace);
        let params = DeleteParams::default();
        let deleted = unless_absent(slices.delete(&name, &params));
        context.call("delete endpointslices", None, deleted).await?;
    }
    Ok(())
}

async fn create_cleanup_pods(cluster: &Installation) -> Result<()> {
    let (pods, params) = (cluster.api::<Pod>(), named(NODE));
    let agents = cluster
        .call("list pods", "*", None, pods.list(&params))
        .await?;
    for agent in agents {
        let Some(pod) = cleanup_pod(&serde_json::to_value(&agent)?) else {
            continue;
        };
        let name = pod["metadata"]["name"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        let (params, patch) = (PatchParams::apply(RELEASE), Patch::Apply(pod));
        cluster
            .call(
                "create pods",
                &name,
                None,
                pods.patch(&name, &params, &patch),
            )
            .await?;
    }
    Ok(())
}

/// The pod that cleans the node of `agent`, with its image and its directories. `None` if the agent has never been set up.
fn cleanup_pod(agent: &Value) -> Option<Value> {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let is_set_up = |one: &Value| one["type"] == "Initialized" && one["status"] == "True";
    if !list(&agent["status"]["conditions"]).iter().any(is_set_up) {
        return None;
    }
    let spec = &agent["spec"];
    let own = list(&spec["containers"])
        .into_iter()
        .find(|one| one["name"] == "agent")?;
    // The others vanish with the chart.
    let mut volumes = list(&spec["volumes"]);
    volumes.retain(|volume| volume["hostPath"].is_object());
    let mut mounts = list(&own["volumeMounts"]);
    mounts.retain(|mount| {
        mount["name"] != "cni-conf" && volumes.iter().any(|volume| volume["name"] == mount["name"])
    });
    mounts.push(json!({"name": "cni-conf", "mountPath": "/host/etc/cni/net.d"}));
    let container = json!({
        "name": "uninstall", "command": ["clustermesh-kubernetes", "clean-node"], "image": own["image"],
        "imagePullPolicy": own["imagePullPolicy"], "securityContext": {"privileged": true}, "volumeMounts": mounts,
    });
    let name = agent["metadata"]["name"].as_str()?.replace(NODE, CLEANUP);
    let this_node = json!({"key": "metadata.name", "operator": "In", "values": [spec["nodeName"]]});
    let users = json!({"key": NAME_LABEL, "operator": "In", "values": USERS});
    Some(json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": {NAME_LABEL: CLEANUP}},
        "spec": {
            "restartPolicy": "OnFailure", "hostNetwork": true, "dnsPolicy": "Default", "automountServiceAccountToken": false,
            "imagePullSecrets": list(&spec["imagePullSecrets"]), "tolerations": [{"operator": "Exists"}], "volumes": volumes,
            "affinity": {
                "nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchFields": [this_node]}]}},
                "podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
                    {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchExpressions": [users]}},
                ]},
            },
            "containers": [container],
        },
    }))
}

/// The node that a cleanup pod is for.
fn node_of(pod: &Pod) -> Option<&String> {
    let affinity = pod
        .spec
        .as_ref()?
        .affinity
        .as_ref()?
        .node_affinity
        .as_ref()?;
    let required = affinity
        .required_during_scheduling_ignored_during_execution
        .as_ref()?;
    let fields = required
        .node_selector_terms
        .first()?
        .match_fields
        .as_ref()?;
    fields.first()?.values.as_ref()?.first()
}

async fn not_cleaned(cluster: &Installation) -> Result<Vec<String>, ApiError> {
    let (api, params) = (cluster.api::<Pod>(), named(CLEANUP));
    let mut pods = cluster
        .call("list pods", "*", None, api.list(&params))
        .await?
        .items;
    let (nodes, every) = (
        Api::<Node>::all(cluster.client().clone()),
        ListParams::default(),
    );
    let listed = cluster
        .context()
        .call("list nodes", None, nodes.list_metadata(&every));
    // An agent's pod outlives its deleted Node by a minute. Without the permission to list Nodes, all count.
    if let Ok(nodes) = listed.await {
        let names = BTreeSet::from_iter(nodes.iter().map(|node| node.name_any()));
        pods.retain(|pod| node_of(pod).is_none_or(|node| names.contains(node)));
    }
    let all = pods.len();
    pods.retain(|pod| {
        pod.status
            .as_ref()
            .and_then(|status| status.phase.as_deref())
            != Some("Succeeded")
    });
    let Some(next) = pods.first().map(|pod| pod.name_any()) else {
        return Ok(Vec::new());
    };
    let mut left = vec![format!("{}/{all} nodes are clean", all - pods.len())];
    // Pods without a node wait for their agent to end.
    pods.retain(|pod| {
        pod.spec
            .as_ref()
            .is_some_and(|spec| spec.node_name.is_some())
    });
    left.push(
        first_trouble(cluster, &pods)
            .await
            .unwrap_or(format!("{next} has not finished")),
    );
    Ok(left)
}

/// `install` and `upgrade` call this too. A pod that an interrupted uninstallation has left would clean its node when the agent restarts.
pub(super) async fn delete_cleanup_pods(cluster: &Installation) -> Result<()> {
    let (pods, params, which) = (
        cluster.api::<Pod>(),
        DeleteParams::default(),
        named(CLEANUP),
    );
    let deleted = pods.delete_collection(&params, &which);
    cluster
        .call("deletecollection pods", CLEANUP, None, deleted)
        .await?;
    Ok(())
}

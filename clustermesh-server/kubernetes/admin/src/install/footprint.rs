//! The objects that one run of `install` adds to a cluster, and their removal after a failure. Earlier objects stay.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::{Namespace, Secret};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt as _};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::RELEASE;
use super::helm::Helm;
use super::trial::Object;
use crate::access::Installation;
use crate::cluster::{CA, unless_absent};

/// Some clusters admit the agents' privileged pods only by this label.
const POD_SECURITY: &str = "pod-security.kubernetes.io/enforce";
/// Kubernetes begins to empty a deleted namespace after five seconds.
const NAMESPACE_WAIT: Duration = Duration::from_secs(15);
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Footprint {
    /// The release's objects that the cluster lacked.
    pub objects: Vec<Object>,
    has_new_namespace: bool,
    has_new_label: bool,
}

impl Footprint {
    pub async fn prepare_namespace(&mut self, cluster: &Installation) -> Result<()> {
        let (name, context) = (cluster.namespace(), cluster.context());
        let namespaces = Api::<Namespace>::all(cluster.client().clone());
        let before = context
            .call("get namespaces", None, namespaces.get_opt(name))
            .await?;
        self.has_new_namespace = before.is_none();
        self.has_new_label = before.is_none_or(|found| !found.labels().contains_key(POD_SECURITY));
        let labels = json!({POD_SECURITY: "privileged"});
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}});
        let (params, patch) = (PatchParams::apply(RELEASE), Patch::Apply(namespace));
        let applied = namespaces.patch(name, &params, &patch);
        context
            .call(&format!("patch namespaces {name}"), None, applied)
            .await?;
        Ok(())
    }

    /// For a release whose pods may run. Nodes may depend on those already, so the rest stays.
    pub async fn remove_load_balancer(
        &self,
        cluster: &Installation,
        say: impl Fn(&str),
    ) -> Result<()> {
        for service in self
            .objects
            .iter()
            .filter(|object| object.is_load_balancer())
        {
            service.delete(cluster).await?;
            say(&format!(
                "deleted {service}, so that no load balancer is left; the same command creates it again"
            ));
        }
        Ok(())
    }

    /// For a first installation that Helm has not completed.
    pub async fn remove(
        &self,
        helm: &Helm,
        cluster: &Installation,
        say: impl Fn(&str),
    ) -> Result<()> {
        let (secrets, records) = (cluster.api::<Secret>(), helm.records());
        let listed = cluster.call("list secrets", "*", None, secrets.list_metadata(&records));
        let mut listed = listed.await?.items;
        let status =
            |labels: &BTreeMap<String, String>| labels.get("status").cloned().unwrap_or_default();
        ensure!(
            !listed
                .iter()
                .any(|record| ["pending-install", "deployed"].contains(&&*status(record.labels()))),
            "another Helm works on the release, or has installed it"
        );
        listed.retain(|record| status(record.labels()) == "failed");
        if !self.objects.is_empty() {
            say("the installation has failed; removing what it has created");
        }
        // One refusal must not keep the others, such as the load balancer.
        let mut deleted = Ok(());
        for object in self.objects.iter().rev() {
            deleted = deleted.and(object.delete(cluster).await);
        }
        deleted?;
        let params = DeleteParams::default();
        for name in listed.iter().map(|record| record.name_any()) {
            let deleted = unless_absent(secrets.delete(&name, &params));
            cluster.call("delete secrets", &name, None, deleted).await?;
        }
        self.restore_namespace(cluster, say).await
    }

    async fn restore_namespace(&self, cluster: &Installation, say: impl Fn(&str)) -> Result<()> {
        let (name, secrets) = (cluster.namespace(), cluster.api::<Secret>());
        if self.has_new_namespace {
            let found = cluster.call("get secrets", CA, None, secrets.get_metadata_opt(CA));
            if found.await?.is_none() {
                let deleted = delete_namespace(cluster).await;
                return deleted.with_context(|| format!("cannot delete namespace {name}"));
            }
            say(&format!(
                "note: namespace {name} stays, because a server has started, and the data on its node needs the CA there"
            ));
        } else if self.has_new_label {
            let namespaces = Api::<Namespace>::all(cluster.client().clone());
            let patch = Patch::Merge(json!({"metadata": {"labels": {POD_SECURITY: null}}}));
            let params = PatchParams::default();
            let patched = namespaces.patch(name, &params, &patch);
            cluster
                .context()
                .call(&format!("patch namespaces {name}"), None, patched)
                .await?;
        }
        Ok(())
    }
}

/// Waits until it is gone, because the next `install` could create nothing in it.
async fn delete_namespace(cluster: &Installation) -> Result<()> {
    let (name, context) = (cluster.namespace(), cluster.context());
    let (namespaces, params) = (
        Api::<Namespace>::all(cluster.client().clone()),
        DeleteParams::default(),
    );
    context
        .call(
            "delete namespaces",
            None,
            unless_absent(namespaces.delete(name, &params)),
        )
        .await?;
    let begun = Instant::now();
    let mut left = loop {
        match context
            .call("get namespaces", None, namespaces.get_opt(name))
            .await?
        {
            Some(left) if left.metadata.deletion_timestamp.is_none() => return Ok(()),
            Some(left) if begun.elapsed() >= NAMESPACE_WAIT => break left,
            Some(_) => sleep(LOOK_INTERVAL).await,
            None => return Ok(()),
        }
    };
    // Such content is a load balancer that the cloud still deletes, or a pod that ends. Kubernetes then finishes by itself.
    let mut conditions = left.status.iter().flat_map(|of| &of.conditions).flatten();
    if conditions.any(|one| one.type_ == "NamespaceContentRemaining" && one.status == "True") {
        return Ok(());
    }
    // While an aggregated API is unavailable, as without a CNI plugin, Kubernetes empties the namespace but never finishes.
    left.spec = None;
    let params = PostParams::default();
    let finished = unless_absent(namespaces.replace_subresource("finalize", name, &params, &left));
    context
        .call("update namespaces/finalize", None, finished)
        .await?;
    Ok(())
}

//! Sends each object of a release to the API server as a dry run, so that admission refuses before anything is written.

use std::collections::{BTreeMap, HashMap};
use std::fmt;

use anyhow::{Context as _, Result, bail};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use k8s_openapi::api::core::v1::Namespace;
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, GroupVersionKind, Patch, PatchParams, PostParams,
};
use kube::discovery::{Scope, pinned_kind};
use kube::{Api, Error, ResourceExt as _};
use serde_json::Value;

use super::first_names;
use crate::access::{ApiError, Installation};
use crate::cluster::{CONFLICT, unless_absent};

const CALLS_AT_ONCE: usize = 8;
/// The API server takes no object for a missing namespace, not even in a dry run. This one always exists.
const STAND_IN: &str = "default";

/// An object of the release.
pub(super) struct Object {
    resource: ApiResource,
    body: DynamicObject,
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name) = (&self.resource.kind, self.body.name_any());
        match &self.body.metadata.namespace {
            Some(namespace) => write!(f, "{kind} {namespace}/{name}"),
            None => write!(f, "{kind} {name}"),
        }
    }
}

impl Object {
    pub fn is_load_balancer(&self) -> bool {
        self.resource.kind == "Service" && self.body.data["spec"]["type"] == "LoadBalancer"
    }

    fn api(&self, cluster: &Installation) -> Api<DynamicObject> {
        let client = cluster.client().clone();
        match &self.body.metadata.namespace {
            Some(namespace) => Api::namespaced_with(client, namespace, &self.resource),
            None => Api::all_with(client, &self.resource),
        }
    }

    pub async fn delete(&self, cluster: &Installation) -> Result<(), ApiError> {
        let (api, name) = (self.api(cluster), self.body.name_any());
        let (action, params) = (format!("delete {self}"), DeleteParams::background());
        let deleted = unless_absent(api.delete(&name, &params));
        cluster
            .context()
            .call(&action, None, deleted)
            .await
            .map(drop)
    }

    /// Returns whether the object is new, and the reason if the API server refuses it.
    async fn try_out(&self, cluster: &Installation) -> Result<(bool, Option<String>), ApiError> {
        let (api, name) = (self.api(cluster), self.body.name_any());
        let (context, action) = (cluster.context(), format!("try {self}"));
        let found = api.get_metadata_opt(&name);
        let found = context.call(&format!("get {self}"), None, found).await?;
        // As Helm's own manager, it also removes the fields that the chart no longer has.
        let (params, patch) = (
            PatchParams::apply("helm").force().dry_run(),
            Patch::Apply(&self.body),
        );
        let applied = refusal(api.patch(&name, &params, &patch));
        let (refused, found) = match (context.call(&action, None, applied).await?, found) {
            (Some(refused), Some(found)) => (refused, found),
            (refused, found) => return Ok((found.is_none(), refused)),
        };
        // Fields that Helm 3 has written stay in an apply, and may contradict the new ones. Helm itself would remove them.
        let mut whole = self.body.clone();
        whole.metadata.resource_version = found.metadata.resource_version;
        let params = PostParams {
            dry_run: true,
            ..PostParams::default()
        };
        let replaced = refusal(api.replace(&name, &params, &whole));
        let again = context.call(&action, None, replaced).await?;
        Ok((false, again.map(|_| refused)))
    }
}

/// A missing object is no refusal, because a binding's role is created only in the real run. Nor is a concurrent change.
async fn refusal<T>(call: impl Future<Output = Result<T, Error>>) -> Result<Option<String>, Error> {
    match unless_absent(call).await {
        Err(Error::Api(status)) => Ok((status.code != CONFLICT).then(|| status.message.clone())),
        outcome => outcome.map(|_| None),
    }
}

/// Returns the objects that the cluster does not have yet.
pub(super) async fn run(cluster: &Installation, manifests: Vec<Value>) -> Result<Vec<Object>> {
    let (own, namespaces) = (
        cluster.namespace(),
        Api::<Namespace>::all(cluster.client().clone()),
    );
    let found = cluster
        .context()
        .call("get namespaces", None, namespaces.get_opt(own));
    let place = found.await?.map_or(STAND_IN, |_| own);
    let objects = resolve(cluster, manifests, place).await?;
    let trials = Vec::from_iter(objects.iter().map(|object| object.try_out(cluster)));
    let outcomes: Vec<_> = stream::iter(trials)
        .buffered(CALLS_AT_ONCE)
        .try_collect()
        .await?;
    let (mut added, mut refused) = (Vec::new(), BTreeMap::<String, Vec<String>>::new());
    for (object, (is_new, reason)) in objects.into_iter().zip(outcomes) {
        if let Some(reason) = reason {
            // The message begins with the object, and one rule often refuses many.
            let prefix = format!("\"{}\" is forbidden: ", object.body.name_any());
            let rule = reason
                .split_once(&prefix)
                .map_or(&*reason, |(_, rule)| rule);
            refused
                .entry(rule.to_owned())
                .or_default()
                .push(object.to_string());
        }
        added.extend(is_new.then_some(object));
    }
    if refused.is_empty() {
        return Ok(added);
    }
    let lines = refused
        .iter()
        .map(|(rule, objects)| format!("\n  {}: {rule}", first_names(objects)));
    let caveat = match place == own {
        true => String::new(),
        false => format!(
            ". Namespace {own} does not exist, so {STAND_IN} stood in for it. If your rules tell them apart, create {own} and try again"
        ),
    };
    bail!(
        "its API server refuses these objects in a dry run:{}\nExempt them from those rules, or change the values: \
         docs/install/kubernetes.md#the-dry-run{caveat}",
        String::from_iter(lines)
    )
}

/// Asks the API server for each object's resource. Objects of the chart's namespace are put into `place`.
async fn resolve(
    cluster: &Installation,
    manifests: Vec<Value>,
    place: &str,
) -> Result<Vec<Object>> {
    let (mut kinds, mut objects) = (HashMap::new(), Vec::new());
    for manifest in manifests {
        let mut body: DynamicObject = serde_json::from_value(manifest)?;
        let types = body
            .types
            .as_ref()
            .context("an object of the chart has no kind")?;
        let kind = GroupVersionKind::try_from(types)?;
        let (resource, scope) = match kinds.get(&kind).cloned() {
            Some(known) => known,
            None => {
                let (action, found) = (
                    format!("look up {}", kind.kind),
                    pinned_kind(cluster.client(), &kind),
                );
                let (resource, abilities) = cluster.context().call(&action, None, found).await?;
                (resource, abilities.scope)
            }
        };
        let other = body
            .namespace()
            .filter(|named| named != cluster.namespace());
        body.metadata.namespace =
            (scope == Scope::Namespaced).then(|| other.unwrap_or_else(|| place.to_owned()));
        kinds.insert(kind, (resource.clone(), scope));
        objects.push(Object { resource, body });
    }
    Ok(objects)
}

//! Finds the chart in a cluster, and waits for its server.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use anyhow::{Result, bail};
use clustermesh_process::LastFault;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::ListParams;
use kube::{Api, Client, Resource, ResourceExt as _};
use tokio::time::{Instant, sleep};

use super::kubeconfig::{ApiError, Context, Target};
use super::pods;
use crate::cluster::{CONFIG, READER};

/// The namespace of the docs, which is tried first.
pub(crate) const USUAL_NAMESPACE: &str = "clustermesh";
/// Pause between two looks at a server that is not ready.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// A wait without news says this often that it goes on.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);

/// The chart in one cluster. Its objects have the same names in every Helm release.
#[derive(Clone)]
pub struct Installation {
    context: Context,
    namespace: String,
    /// The data of the chart's ConfigMap.
    settings: BTreeMap<String, String>,
    /// Name of its Helm release, if it has one.
    pub(crate) release: Option<String>,
}

/// The cluster has no chart.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NotInstalled(String);

/// The server does not answer, or other work is not finished. Waiting may help.
#[derive(Debug, thiserror::Error)]
#[error(
    "{what} of context {context} is not ready: {reason}; look at `kubectl {flags} get {objects}`"
)]
pub struct NotReady {
    what: &'static str,
    context: String,
    reason: String,
    flags: String,
    /// The kinds for `kubectl get`.
    pub(crate) objects: &'static str,
}

impl fmt::Display for Installation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "context {}", self.context.name)
    }
}

impl Installation {
    /// The namespaces that are not global, for people.
    ///
    /// # Errors
    /// The API server does not answer or forbids it.
    pub async fn local_namespaces(&self) -> Result<Vec<String>> {
        let api = kube::Api::<k8s_openapi::api::core::v1::Namespace>::all(self.client().clone());
        let params = kube::api::ListParams::default();
        let listed = match self
            .call("list namespaces", "*", None, api.list_metadata(&params))
            .await
        {
            Err(error) if error.is_forbidden() => {
                return Ok(vec!["any such namespace; you may not list them".to_owned()]);
            }
            listed => listed?,
        };
        let all = listed.items.into_iter().map(|namespace| namespace.metadata);
        let local = all.filter(clustermesh_kubernetes_core::translate::local_namespace::is_local);
        Ok(local
            .filter_map(|of| Some(format!("Namespace {}", of.name?)))
            .collect())
    }

    /// Reads the kubeconfig, and finds the chart.
    ///
    /// # Errors
    /// The kubeconfig or its credentials do not work, or the chart is in no namespace or in several.
    pub async fn find(target: &Target) -> Result<Self> {
        Self::find_in(Context::load(target).await?, target.namespace.as_deref()).await
    }

    pub(crate) async fn find_in(context: Context, namespace: Option<&str>) -> Result<Self> {
        let name = &context.name;
        let found = match namespace {
            Some(namespace) => match config_in(&context, namespace).await? {
                Some(found) => found,
                None => bail!(NotInstalled(format!(
                    "context {name} has no Clustermesh in namespace {namespace}: the ConfigMap {CONFIG} is not there"
                ))),
            },
            None => search(&context).await?,
        };
        Ok(Self {
            context,
            release: found
                .annotations()
                .get("meta.helm.sh/release-name")
                .cloned(),
            namespace: found.metadata.namespace.unwrap_or_default(),
            settings: found.data.unwrap_or_default(),
        })
    }

    /// A place where the chart is about to be, or has been.
    pub(crate) fn empty(context: Context, namespace: &str) -> Self {
        Self {
            context,
            namespace: namespace.to_owned(),
            settings: BTreeMap::new(),
            release: None,
        }
    }

    /// The name of its context in the kubeconfig.
    #[must_use]
    pub fn context_name(&self) -> &str {
        &self.context.name
    }

    pub(crate) fn context(&self) -> &Context {
        &self.context
    }

    /// An entry of the chart's ConfigMap, such as `name`, `version` or `image`.
    #[must_use]
    pub fn setting(&self, key: &str) -> Option<&str> {
        self.settings.get(key).map(String::as_str)
    }

    /// Namespace of the chart.
    #[must_use]
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// The flags by which kubectl gets there.
    #[must_use]
    pub fn flags(&self) -> String {
        format!("--context {} -n {}", self.context.name, self.namespace)
    }

    pub(crate) fn client(&self) -> &Client {
        &self.context.client
    }

    pub(super) fn port(&self, key: &str) -> Option<u16> {
        self.settings.get(key)?.parse().ok()
    }

    pub(crate) fn api<K>(&self) -> Api<K>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
    {
        Api::namespaced(self.context.client.clone(), &self.namespace)
    }

    /// Makes a call about an object in the chart's namespace. `action` is a verb and a resource of RBAC.
    pub(crate) async fn call<T>(
        &self,
        action: &str,
        object: &str,
        role: Option<&str>,
        call: impl Future<Output = Result<T, kube::Error>>,
    ) -> Result<T, ApiError> {
        let permission = format!("{action} {}/{object}", self.namespace);
        self.context.call(&permission, role, call).await
    }

    pub(super) fn not_ready(&self, reason: &str) -> NotReady {
        self.pending("the server", reason)
    }

    /// The error by which [`wait_until_ready`] waits for `what`.
    #[must_use]
    pub fn pending(&self, what: &'static str, reason: &str) -> NotReady {
        NotReady {
            what,
            context: self.context.name.clone(),
            reason: reason.to_owned(),
            flags: self.flags(),
            objects: "pods",
        }
    }

    /// The error for a server that has not started, with the state of its pods if the user may see it.
    pub(crate) async fn not_started(&self) -> NotReady {
        match self.server_pods().await {
            Ok(pods) => self.not_ready(&pods::describe(&pods)),
            Err(_) => self.not_ready("it has not started yet"),
        }
    }
}

async fn config_in(context: &Context, namespace: &str) -> Result<Option<ConfigMap>, ApiError> {
    let maps = Api::<ConfigMap>::namespaced(context.client.clone(), namespace);
    let permission = format!("get configmaps {namespace}/{CONFIG}");
    context
        .call(&permission, Some(READER), maps.get_opt(CONFIG))
        .await
}

/// Looks in the usual namespace, then in all. For a user who may not, the context's namespace is the last place.
async fn search(context: &Context) -> Result<ConfigMap> {
    match config_in(context, USUAL_NAMESPACE).await {
        Ok(Some(found)) => return Ok(found),
        Err(error) if !error.is_forbidden() => return Err(error.into()),
        _ => {}
    }
    // With this selector, a permission for the one name is enough.
    let params = ListParams::default().fields(&format!("metadata.name={CONFIG}"));
    let maps = Api::<ConfigMap>::all(context.client.clone());
    let permission = format!("list configmaps named {CONFIG} in all namespaces");
    let mut found = match context
        .call(&permission, Some(READER), maps.list(&params))
        .await
    {
        Ok(listed) => listed.items,
        Err(error) if error.is_forbidden() => {
            let own = config_in(context, context.client.default_namespace()).await;
            let Ok(Some(found)) = own else {
                bail!(
                    "{error}. If it is bound in one namespace only, name that with --chart-namespace"
                );
            };
            vec![found]
        }
        Err(error) => return Err(error.into()),
    };
    let name = &context.name;
    if found.len() > 1 {
        let namespaces: Vec<String> = found
            .into_iter()
            .filter_map(|map| map.metadata.namespace)
            .collect();
        bail!(
            "context {name} has a ConfigMap {CONFIG} in the namespaces {}: choose one with --chart-namespace",
            namespaces.join(", ")
        );
    }
    match found.pop() {
        Some(found) => Ok(found),
        None => bail!(NotInstalled(format!(
            "context {name} has no Clustermesh: no namespace has the ConfigMap {CONFIG}. Install it with `clustermesh install`, or \
             choose another cluster with --context"
        ))),
    }
}

/// Repeats `attempt` while it fails with [`NotReady`], for `limit` at most. `progress` gets lines for the user.
///
/// # Errors
/// That of the last attempt.
pub async fn wait_until_ready<T, F>(
    limit: Duration,
    progress: impl Fn(&str),
    attempt: impl Fn() -> F,
) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let (begun, mut last) = (Instant::now(), LastFault::default());
    let mut told = begun;
    loop {
        let error = match attempt().await {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        let Some(NotReady {
            what,
            context,
            reason,
            ..
        }) = error.downcast_ref::<NotReady>()
        else {
            return Err(error);
        };
        if begun.elapsed() >= limit {
            return Err(error.context(format!("gave up after {} s", limit.as_secs())));
        }
        if last.raise(reason) || told.elapsed() >= PROGRESS_INTERVAL {
            told = Instant::now();
            let seconds = begun.elapsed().as_secs();
            progress(&format!(
                "waiting for {what} of context {context} ({seconds} s): {reason}"
            ));
        }
        sleep(LOOK_INTERVAL).await;
    }
}

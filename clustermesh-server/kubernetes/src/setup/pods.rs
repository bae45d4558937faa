//! Tells the agent of pods of its node that no server has told it of. Server or controller may be away when a pod
//! starts.
//!
//! The API server is asked only then: for the pod, and for the policies that may select it.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use clustermesh_api::names::PODS_SOCKET;
use clustermesh_kubernetes_admin::cluster::{Said as _, unless_absent};
use clustermesh_kubernetes_core::labels::{self, Labels, Selected};
use clustermesh_kubernetes_core::{custom, translate};
use clustermesh_process::Listener;
use clustermesh_process::step::{Purpose, Step};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{DynamicObject, ListParams};
use kube::{Api, Client, ResourceExt as _};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::NodeArgs;

/// Names of a pod and its namespace are far shorter.
const REQUEST_BYTES_MAX: u64 = 512;
/// Questions that are answered at once; others wait.
const ANSWERS_MAX: usize = 16;
/// Time limit of one answer. The agent waits a little longer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);
/// Pause between two attempts to listen.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// The pods of a rollout share one listing of the policies.
const POLICIES_KEPT_FOR: Duration = Duration::from_secs(10);

/// The last listing, and its time.
type Policies = Mutex<Option<(Instant, Selected)>>;

/// Answers the agent. Does not end.
pub(super) async fn tell(client: &Client, args: &NodeArgs) {
    let path = args.state_dir.join(PODS_SOCKET);
    let step = Step::new(
        Purpose::Listen,
        "cannot report pods to the agent, so new ones wait while the server is down",
    );
    let socket = loop {
        match listen(&path) {
            Ok(socket) => break socket,
            Err(error) => step.fail(format_args!("{}: {error:#}", path.display())),
        }
        sleep(RETRY_PAUSE).await;
    };
    drop(step);
    let policies = Arc::new(Policies::default());
    let connection = |socket, _| {
        let policies = Arc::clone(&policies);
        let (client, node) = (client.clone(), args.node.clone());
        async move {
            let answered = timeout(ANSWER_TIMEOUT, answer(&client, &policies, &node, socket)).await;
            if let Err(error) = answered.context("no answer").flatten() {
                let error = format!("{error:#}");
                warn!(error, "cannot report a pod to the agent");
            }
        }
    };
    let listener = Listener::queueing("the socket for pods", socket, ANSWERS_MAX);
    listener.serve_until_dropped(connection).await;
}

/// An earlier run has left its socket.
fn listen(path: &Path) -> io::Result<UnixListener> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    UnixListener::bind(path)
}

async fn answer(
    client: &Client,
    policies: &Policies,
    node: &str,
    socket: UnixStream,
) -> Result<()> {
    let (asking, mut answering) = socket.into_split();
    let mut line = String::new();
    let mut request = BufReader::new(asking.take(REQUEST_BYTES_MAX));
    request.read_line(&mut line).await?;
    let (namespace, name) = line.trim_end().split_once('/').context("no pod's name")?;
    let pods = Api::<Pod>::namespaced(client.clone(), namespace);
    let pod = pods.get_opt(name).await.said()?;
    let namespaces = Api::<Namespace>::all(client.clone());
    if let Some(pod) = pod
        && let Some(namespace) = namespaces.get_opt(namespace).await.said()?
        && let Some(manifest) = manifest(
            kept_labels(client, policies, &pod).await?,
            pod,
            namespace,
            node,
        )
    {
        answering.write_all(&manifest).await?;
    }
    Ok(())
}

/// Without these, a pod that a policy singles out would start with the identity of its unprotected replicas.
async fn kept_labels(client: &Client, policies: &Policies, pod: &Pod) -> Result<Labels> {
    let optional = labels::optional(pod.labels());
    if optional.is_empty() {
        return Ok(Labels::new());
    }
    let mut last = policies.lock().await;
    let fresh = last
        .take()
        .filter(|(at, _)| at.elapsed() < POLICIES_KEPT_FOR);
    let (_, selected) = last.insert(match fresh {
        Some(fresh) => fresh,
        None => (Instant::now(), list_policies(client).await?),
    });
    Ok(selected.kept(&pod.namespace().unwrap_or_default(), &optional))
}

async fn list_policies(client: &Client) -> Result<Selected> {
    // The API server answers these from its cache.
    let (mut selected, cached) = (Selected::default(), ListParams::default().match_any());
    let policies = Api::<NetworkPolicy>::all(client.clone());
    for policy in policies.list(&cached).await.said()? {
        if let Some(policy) = translate::policy(&policy)
            .ok()
            .or_else(|| translate::closed_policy(&policy))
        {
            selected.add(&policy);
        }
    }
    let kinds: Vec<_> = Selected::CUSTOM_KINDS
        .into_iter()
        .flat_map(custom::sources)
        .collect();
    for kind in kinds {
        let policies =
            Api::<clustermesh_kubernetes_core::readable::Readable<DynamicObject>>::all_with(
                client.clone(),
                &custom::resource(kind),
            );
        let listed = unless_absent(policies.list(&cached)).await.said()?;
        for policy in listed.into_iter().flatten().map(|read| read.0) {
            if let Some(policy) = translate::custom(kind, &policy)
                .ok()
                .or_else(|| translate::closed_custom(kind, &policy))
            {
                selected.add(&policy);
            }
        }
    }
    Ok(selected)
}

/// The pod as the controller would write it, if it is one of this node.
fn manifest(kept: Labels, pod: Pod, namespace: Namespace, node: &str) -> Option<Bytes> {
    let mut workload = translate::workload(pod)?;
    workload.metadata.labels.extend(kept);
    if workload.spec.node.as_deref() != Some(node) {
        return None;
    }
    let visibility = translate::visibility::value(&namespace.metadata);
    let labels = namespace.metadata.labels.unwrap_or_default();
    let manifest = translate::in_namespace(workload, &labels, visibility.as_deref()).ok()?;
    Some(manifest.to_json())
}

#[cfg(test)]
mod tests {

    use http::{Request, Response};
    use kube::client::Body;
    use serde_json::{Value, json};

    use super::*;

    const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";

    /// An API server with one namespace and one pod, on node `n1`.
    fn client() -> Client {
        let service = tower::service_fn(|request: Request<Body>| {
            let body = match request.uri().path() {
                "/api/v1/namespaces/shop" => {
                    json!({"metadata": {"name": "shop", "labels": {"team": "a"}}})
                }
                "/api/v1/namespaces/shop/pods/cart-0" => json!({
                    "metadata": {"namespace": "shop", "name": "cart-0", "labels": {"app": "cart", POD_NAME: "cart-0", "controller-revision-hash": "1"}},
                    "spec": {"nodeName": "n1", "serviceAccountName": "cart", "containers": []}
                }),
                "/apis/networking.k8s.io/v1/networkpolicies" => json!({"metadata": {}, "items": [{
                    "metadata": {"namespace": "shop", "name": "first"},
                    "spec": {"podSelector": {"matchLabels": {POD_NAME: "cart-0"}}}
                }]}),
                _ => Value::Null,
            };
            let status = if body.is_null() { 404 } else { 200 };
            let response = Response::builder().status(status);
            let body = Body::from(body.to_string().into_bytes());
            async move { Ok::<_, !>(response.body(body).unwrap()) }
        });
        Client::new(service, "default")
    }

    #[tokio::test]
    async fn the_agent_is_told_of_its_own_pods_only() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(PODS_SOCKET);
        for (node, pod, is_told) in [
            ("n1", "cart-0", true),
            ("n2", "cart-0", false),
            ("n1", "cart-1", false),
        ] {
            let listener = listen(&path).unwrap();
            let mut socket = UnixStream::connect(&path).await.unwrap();
            let asked = format!("shop/{pod}\n");
            socket.write_all(asked.as_bytes()).await.unwrap();
            let (other, _) = listener.accept().await.unwrap();
            // The outcome does not matter: the test looks at the bytes that were sent.
            let _ = answer(&client(), &Policies::default(), node, other).await;
            let mut told = Vec::new();
            socket.read_to_end(&mut told).await.unwrap();
            assert_eq!(!told.is_empty(), is_told, "{node} {pod}");
            if is_told {
                let told: Value = serde_json::from_slice(&told).unwrap();
                let labels = &told["metadata"]["labels"];
                assert_eq!(labels["app"], "cart");
                assert_eq!(labels[POD_NAME], "cart-0");
                assert!(labels["controller-revision-hash"].is_null());
                assert_eq!(labels["io.cilium.k8s.namespace.labels.team"], "a");
                assert_eq!(told["spec"]["serviceAccount"], "cart");
            }
        }
    }
}
